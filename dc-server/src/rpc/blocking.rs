//! Blocking queries: wait until their data changes or their wait time ends.

use std::pin::Pin;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use causeway_proto::meta::Meta;
use prost::Message;
use ring::digest::{SHA256, digest};
use tokio::time::Sleep;
use tokio_util::sync::CancellationToken;

use crate::store::{State, Store, Topic, Watch};

/// Upper bound on the blocking queries a second that a change to a neighbouring key wakes.
/// Otherwise ten thousand queries for missing keys would all respond to one write at once.
const WAKEUPS_PER_SECOND: f64 = 2000.0;

/// Returns an additional topic that wakes a query in the given state; for queries of data that does
/// not exist yet.
pub type WakeTopic<'a> = &'a (dyn Fn(&State) -> Option<Topic> + Send + Sync);

async fn changed_beside(neighbour: Option<&mut Watch>, jitter: f64) {
    let Some(neighbour) = neighbour else {
        return std::future::pending().await;
    };
    neighbour.changed().await;
    let waiting = u32::try_from(neighbour.waiting()).unwrap_or(u32::MAX);
    tokio::time::sleep(Duration::from_secs_f64(
        jitter * f64::from(waiting) / WAKEUPS_PER_SECOND,
    ))
    .await;
}

/// Time for which a server must stay behind a client's index before that index counts as one of
/// another history.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);

/// The index with which a blocking query responds now; `None`: it waits. `index`: of the current
/// result. `first`: of the result when the query arrived. `restored`: the index at which a snapshot
/// was last restored, or 0.
fn due(meta: &Meta, index: u64, first: Sighting, restored: u64) -> Option<u64> {
    let min_index = meta.min_index;
    if !meta.await_higher {
        return (index != min_index).then_some(index);
    }
    // A restore lowers the indexes of results. Its own index is above all earlier ones, so a client
    // that keeps its highest index is woken once by it, and then waits again.
    let missed_restore = restored != first.restored || index < min_index;
    if missed_restore && min_index < restored {
        return Some(index.max(restored));
    }
    (index > min_index || index < first.index || restored != first.restored).then_some(index)
}

/// The indexes that a blocking query found when it arrived.
#[derive(Debug, Clone, Copy)]
struct Sighting {
    /// Of the result.
    index: u64,
    /// Of the last restore.
    restored: u64,
}

/// Reads, and for a blocking query (`meta.min_index` above 0) waits until the result is [`due`] or
/// the wait time ends. The result is always read after the wait, because it may depend on the time.
///
/// `jitter` (0 to 1): jitter of the wait time, see [`Meta::wait_time`]. `limit`: upper bound on the
/// wait, from the call's deadline. `stop`: ends the wait with the current data when the server
/// shuts down. Dropping the future ends the registration.
#[allow(clippy::too_many_arguments, reason = "each is of another origin")]
pub async fn block<T>(
    store: &Store,
    meta: &Meta,
    topics: &[Topic],
    beside: WakeTopic<'_>,
    read: impl Fn(&State) -> (T, u64),
    limit: Option<Duration>,
    jitter: f64,
    stop: &CancellationToken,
) -> (T, u64) {
    if meta.min_index == 0 {
        return read(&store.state());
    }
    let wait = meta.wait_time(jitter);
    let wait = limit.map_or(wait, |limit| wait.min(limit));
    // Registered before the state is read, so that no later change is missed.
    let mut watch = store.watch(topics);
    let timeout = tokio::time::sleep(wait);
    tokio::pin!(timeout);
    let mut first = None;
    let mut catch_up = None;
    loop {
        let mut neighbour = beside(&store.state()).map(|topic| store.watch(&[topic]));
        let (value, index, restored) = {
            let state = store.state();
            let (value, index) = read(&state);
            (value, index, state.restored_at())
        };
        let first = *first.get_or_insert(Sighting { index, restored });
        if let Some(index) = due(meta, index, first, restored) {
            return (value, index);
        }
        drop(value);

        // Servers that were rebuilt from a snapshot may be far behind the indexes that clients got
        // before. Those clients must not miss changes until the log has caught up. A server that
        // only lags behind the leader reaches the client's index in a moment.
        let is_behind = || store.state().index() < meta.min_index;
        let may_be_rebuilt = restored > 0 && index != first.index && is_behind();
        tokio::select! {
            () = watch.changed() => {}
            () = changed_beside(neighbour.as_mut(), jitter) => {}
            () = caught_up(&mut catch_up, may_be_rebuilt) => if is_behind() {
                break;
            },
            () = &mut timeout => break,
            () = stop.cancelled() => break,
        }
    }
    read(&store.state())
}

/// Lets a blocking query wait on while its result stays what the client has, although its index rises.
pub struct Unchanged {
    /// The client's index.
    known_index: u64,
    /// The result when the query arrived; `None`: the client has another one.
    known: OnceLock<Option<Fingerprint>>,
    /// The true index of the last result.
    latest_index: AtomicU64,
}

#[derive(PartialEq, Eq)]
struct Fingerprint {
    /// Thousands of queries may wait, so none keeps its result.
    digest: Vec<u8>,
    /// A restore wakes every query.
    restored: u64,
}

impl Unchanged {
    pub fn new(known_index: u64) -> Self {
        Self {
            known_index,
            known: OnceLock::new(),
            latest_index: AtomicU64::new(0),
        }
    }

    /// The index that [`block`] is to see for a result.
    pub fn index_of(&self, result: &impl Message, index: u64, state: &State) -> u64 {
        self.latest_index.store(index, Ordering::Relaxed);
        let fingerprint = || Fingerprint {
            digest: digest(&SHA256, &result.encode_to_vec()).as_ref().to_vec(),
            restored: state.restored_at(),
        };
        if index == self.known_index {
            self.known.get_or_init(|| Some(fingerprint()));
            return index;
        }
        match self.known.get_or_init(|| None) {
            Some(known) if *known == fingerprint() => self.known_index,
            _ => index,
        }
    }

    /// The index of the response, given the one that [`block`] has returned. With the old one, the
    /// client's next query would return at once.
    pub fn true_index(&self, returned: u64) -> u64 {
        if returned == self.known_index {
            return self.latest_index.load(Ordering::Relaxed);
        }
        returned
    }
}

/// Completes [`CATCH_UP_TIMEOUT`] after the first call with `running`; never without it. The timer
/// is boxed, since few queries need one.
async fn caught_up(timer: &mut Option<Pin<Box<Sleep>>>, running: bool) {
    if !running {
        return std::future::pending().await;
    }
    timer
        .get_or_insert_with(|| Box::pin(tokio::time::sleep(CATCH_UP_TIMEOUT)))
        .await;
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::task::Poll;

    use causeway_proto::command::{Command, command};
    use causeway_proto::kv::{ApplyRequest, Verb};
    use causeway_proto::snapshot::RestoreRequest;
    use futures::FutureExt;

    use super::*;

    fn set(store: &Store, index: u64, key: &str) {
        let request = ApplyRequest {
            verb: Verb::Set.into(),
            key: key.into(),
            flags: index,
            ..ApplyRequest::default()
        };
        store.apply(
            index,
            &Command {
                call: None,
                command: Some(command::Command::Kv(request)),
            },
        );
    }

    fn meta(min_index: u64) -> Meta {
        Meta {
            min_index,
            await_higher: true,
            ..Meta::default()
        }
    }

    /// Restores a state whose key `k` has index 3, with the log entry `index`.
    fn restore(store: &Store, index: u64) {
        let source = Store::new();
        let mut bytes = Vec::new();
        set(&source, 3, "k");
        Store::write_snapshot(&source.state(), &mut bytes).unwrap();
        let chunk = RestoreRequest {
            id: "r".into(),
            offset: 0,
            bytes,
            last: true,
            ..RestoreRequest::default()
        };
        store.apply(
            index,
            &Command {
                call: None,
                command: Some(command::Command::Restore(chunk)),
            },
        );
    }

    /// The index that a blocking query of the key `k` responds with.
    async fn query_index(store: &Store, meta: Meta) -> u64 {
        let read = |state: &State| ((), state.kv_get("k").1);
        block(
            store,
            &meta,
            &[Topic::Key("k".into())],
            &|_| None,
            read,
            None,
            0.0,
            &CancellationToken::new(),
        )
        .await
        .1
    }

    #[tokio::test]
    async fn a_higher_index_waits_until_it_is_exceeded() {
        let store = Store::new();
        set(&store, 5, "k");
        let mut blocked = Box::pin(query_index(&store, meta(7)));
        for index in 6..=8 {
            assert!(futures::poll!(&mut blocked).is_pending(), "before {index}");
            set(&store, index, "k");
        }
        assert_eq!(futures::poll!(&mut blocked), Poll::Ready(8));

        let of_replication = Meta {
            min_index: 99,
            ..Meta::default()
        };
        assert_eq!(query_index(&store, of_replication).now_or_never(), Some(8));
    }

    #[tokio::test]
    async fn a_restore_wakes_each_client_once() {
        let store = Store::new();
        set(&store, 5, "k");
        let mut waiting = Box::pin(query_index(&store, meta(5)));
        assert!(futures::poll!(&mut waiting).is_pending());
        restore(&store, 9);
        assert_eq!(futures::poll!(&mut waiting), Poll::Ready(9));
        assert_eq!(
            query_index(&store, meta(5)).now_or_never(),
            Some(9),
            "a client that was between two queries"
        );

        // One client keeps its highest index, and one has read the key again.
        let mut both = [9, 3].map(|index| Box::pin(query_index(&store, meta(index))));
        for blocked in &mut both {
            assert!(futures::poll!(blocked).is_pending());
        }
        set(&store, 10, "k");
        for blocked in &mut both {
            assert_eq!(futures::poll!(blocked), Poll::Ready(10));
        }
    }

    #[tokio::test]
    async fn clients_that_are_ahead_of_rebuilt_servers_get_later_changes() {
        let store = Store::new();
        restore(&store, 9);
        let mut ahead = Box::pin(query_index(&store, meta(500)));
        let mut lagging = Box::pin(query_index(&store, meta(11)));
        assert!(
            futures::poll!(&mut ahead).is_pending() && futures::poll!(&mut lagging).is_pending()
        );
        set(&store, 10, "k");
        assert!(
            futures::poll!(&mut lagging).is_pending(),
            "it has newer data than this"
        );
        set(&store, 11, "k");
        assert_eq!(
            tokio::time::timeout(crate::TEST_TIMEOUT, ahead).await,
            Ok(11)
        );
        assert!(futures::poll!(&mut lagging).is_pending());
    }

    /// The change comes right after the first read, before anything is awaited.
    #[tokio::test]
    async fn a_change_between_reading_and_waiting_is_seen() {
        let store = Store::new();
        set(&store, 5, "k");
        let topics = [Topic::Key("k".into())];
        let reads = Cell::new(0);
        let read = |state: &State| {
            reads.set(reads.get() + 1);
            let index = state.kv_get("k").1;
            if reads.get() == 1 {
                set(&store, 6, "k");
            }
            ((), index)
        };
        let stop = CancellationToken::new();
        let meta = meta(5);
        let blocked = block(&store, &meta, &topics, &|_| None, read, None, 0.0, &stop);
        let ((), index) = tokio::time::timeout(crate::TEST_TIMEOUT, blocked)
            .await
            .expect("not lost");
        assert_eq!((index, reads.get()), (6, 2));
        assert_eq!(store.watched(), 0);
    }

    #[test]
    fn only_the_result_that_the_client_has_counts_as_unchanged() {
        let store = Store::new();
        let state = store.state();
        let index_of = |query: &Unchanged, result: &str, index| {
            query.index_of(&result.to_owned(), index, &state)
        };
        let current = Unchanged::new(7);
        assert_eq!(index_of(&current, "same", 7), 7);
        assert_eq!(index_of(&current, "same", 8), 7);
        assert_eq!(current.true_index(7), 8);
        assert_eq!(index_of(&current, "other", 9), 9);

        // A server that lags has never seen what the client has.
        let lagging = Unchanged::new(7);
        assert_eq!(index_of(&lagging, "same", 5), 5);
        assert_eq!(index_of(&lagging, "same", 8), 8);
    }

    #[tokio::test]
    async fn the_limit_of_the_call_bounds_the_wait() {
        let store = Store::new();
        set(&store, 5, "k");
        let read = |state: &State| ((), state.kv_get("k").1);
        let stop = CancellationToken::new();
        let topics = [Topic::Key("k".into())];
        let meta = meta(5);
        let blocked = block(
            &store,
            &meta,
            &topics,
            &|_| None,
            read,
            Some(Duration::from_millis(10)),
            1.0,
            &stop,
        );
        assert_eq!(
            tokio::time::timeout(crate::TEST_TIMEOUT, blocked).await,
            Ok(((), 5))
        );
    }

    /// A client that follows several prefixes, most without keys, learns of a change from whichever
    /// query it waits on.
    #[tokio::test]
    async fn a_read_of_what_is_not_there_is_woken_by_its_neighbours() {
        let stop = CancellationToken::new();
        // Existing keys, the awaited key, the written key, and whether the query responds.
        let cases: &[(&[&str], &str, &str, bool)] = &[
            (
                &["config/shop/a"],
                "config/application/",
                "config/shop/a",
                true,
            ),
            (
                &["config/shop/a"],
                "config/application/",
                "config/shop/b",
                true,
            ),
            (
                &["config/shop/a"],
                "config/application/",
                "config/application/x",
                true,
            ),
            (
                &["config/shop/a"],
                "config/application/",
                "zzz/other",
                false,
            ),
            (
                &["config/shop/a", "config/application"],
                "config/application/",
                "config/shop/a",
                false,
            ),
            (&["zzz/other"], "config/application/", "zzz/other", true),
            (&["config/ü"], "config/ö", "config/ü", true),
            (&["config/shop/a"], "config/shop/", "config/other", false),
            (&["config/shop/a"], "config/shop", "config/shop/a", true),
        ];

        for (there, awaited, written, answers) in cases {
            for list in [true, false] {
                let store = Store::new();
                there
                    .iter()
                    .zip(1..)
                    .for_each(|(key, index)| set(&store, index, key));
                let read = |state: &State| {
                    (
                        (),
                        if list {
                            state.kv_list(awaited).1
                        } else {
                            state.kv_get(awaited).1
                        },
                    )
                };
                let index = read(&store.state()).1;
                let own = [if list {
                    Topic::Prefix((*awaited).into())
                } else {
                    Topic::Key((*awaited).into())
                }];
                let beside = |state: &State| {
                    if list {
                        state.prefix_parent(awaited)
                    } else {
                        state.key_parent(awaited)
                    }
                };
                let meta = meta(index);
                let mut blocked =
                    Box::pin(block(&store, &meta, &own, &beside, read, None, 1.0, &stop));
                assert!(futures::poll!(&mut blocked).is_pending(), "{awaited}");
                set(&store, 9, written);
                if *answers {
                    let woken = tokio::time::timeout(crate::TEST_TIMEOUT, &mut blocked).await;
                    assert_eq!(
                        woken,
                        Ok(((), 9)),
                        "{awaited} after {written}, list: {list}"
                    );
                } else {
                    assert!(
                        futures::poll!(&mut blocked).is_pending(),
                        "{awaited} after {written}, list: {list}"
                    );
                }
            }
        }
    }
}
