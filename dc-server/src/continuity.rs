//! Keeps replicas from following a source that has lost or forgotten their data.
//!
//! A replica sends its [`Progress`] with each read. The source's leader compares it with its
//! [lineage](crate::store::lineage), and either adds its own position to the response or refuses
//! the read. A refused replica *holds*: it keeps and serves its data, and asks again. Both sides
//! report that until an operator restores the source, promotes another datacenter, or accepts the
//! source as it is. Earlier releases ignore the headers, and replicate without this protection.
#![allow(
    clippy::disallowed_methods,
    reason = "has the default environment, and dates refusals"
)]

pub(crate) mod founding;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use causeway_proto::channel::Response;
use causeway_proto::command::Command;
use causeway_proto::rejection::Reason;
use causeway_util::clock::unix_ms;
use http::HeaderMap;
use parking_lot::Mutex;
use prost::Message;
use tokio::time::Instant;
use tonic::Status;
use tonic::metadata::MetadataValue;

use crate::store::Store;
use crate::store::history::{Position, Progress};
use crate::store::lineage::{Divergence, Relation, relate};

/// Has a [`Progress`] in a request, and a [`Position`] in a response.
const POSITION: &str = "causeway-position";
/// Marks the refusal after which a replica holds.
const HOLD: &str = "causeway-hold";
const MAX_HEADER_BYTES: usize = 2048;
/// A replica that holds asks again well within this time.
const HOLDER_TTL: Duration = Duration::from_secs(30);
/// Lists that are remembered for each datacenter that holds.
const MAX_HELD_LISTS: usize = 64;
/// A replica's generation is believed up to a century ahead, so that none can use up all numbers.
const MAX_GENERATION_LEAD_MS: u64 = 100 * 365 * 86_400_000;

/// Only data that is younger than a day may be that of a primary which came back empty.
const MAX_EMPTY_AGE_MS: u64 = 86_400_000;

/// Adds a progress to a request, or a position to a response.
pub(crate) fn write_header(headers: &mut HeaderMap, value: &impl Message) {
    if let Ok(value) = STANDARD_NO_PAD.encode(value.encode_to_vec()).try_into() {
        headers.insert(POSITION, value);
    }
}

/// Reads the value of [`write_header`].
pub(crate) fn read_header<M: Message + Default>(headers: &HeaderMap) -> Option<M> {
    let value = headers
        .get(POSITION)
        .filter(|value| value.len() <= MAX_HEADER_BYTES)?;
    M::decode(STANDARD_NO_PAD.decode(value).ok()?.as_slice()).ok()
}

/// Whether the source told the replica to hold.
pub(crate) fn is_hold(status: &Status) -> bool {
    status.metadata().contains_key(HOLD)
}

/// Explains a hold, and the ways out of it.
fn explain(source: &str, divergence: Divergence, is_primary: bool) -> String {
    let first = if is_primary {
        "Promote another datacenter (`causeway federation promote -force`) to keep the tokens and \
         rules that the replicas have, go"
    } else {
        "Go"
    };
    let snapshot = match divergence {
        Divergence::BeforePromotion => "a snapshot from after the promotion",
        Divergence::OtherData | Divergence::OlderData => "its last good snapshot",
    };
    format!(
        "{source} {divergence}. {first} back to {snapshot} (`causeway snapshot restore`), or run \
         `causeway federation accept` in {source} to see what its replicas would lose"
    )
}

fn hold(text: String) -> Status {
    let mut status = Reason::Refused.status(text);
    status
        .metadata_mut()
        .insert(HOLD, MetadataValue::from_static("1"));
    status
}

/// The hold for a primary whose data is from before its promotion.
fn forgot(primary: &str) -> Status {
    hold(format!(
        "{primary} has forgotten its promotion to the primary. Restore a snapshot from after the \
         promotion (`causeway snapshot restore`), or promote a datacenter that still follows it \
         (`causeway federation promote -force`)"
    ))
}

/// The wall clock and the randomness of replication and recovery. The default is the system's.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Environment {
    pub(crate) unix_ms: fn() -> u64,
    /// Draws a number between 0 and 1.
    pub(crate) jitter: fn() -> f64,
    pub(crate) random: fn() -> u64,
}

impl Environment {
    /// Draws the bits of an ID.
    pub(crate) fn id(&self) -> u128 {
        u128::from((self.random)()) << 64 | u128::from((self.random)())
    }
}

impl Default for Environment {
    fn default() -> Self {
        Self {
            unix_ms: || unix_ms(SystemTime::now()),
            jitter: rand::random,
            random: rand::random,
        }
    }
}

/// The epoch of this server's leadership.
#[derive(Debug, Clone, Copy)]
struct Leadership {
    raft_term: u64,
    epoch: u64,
    start: u64,
    /// Whether a replica was ahead of this very leadership, as after the memory of a virtual
    /// machine was rolled back. That begins another epoch, but only once.
    is_rewound: bool,
}

/// A replica in another datacenter that does not follow this one.
#[derive(Debug, Clone)]
pub(crate) struct Holder {
    pub(crate) datacenter: String,
    pub(crate) progress: Progress,
    divergence: Divergence,
}

/// The last refused read of each list, and its time.
type RefusedReads = BTreeMap<String, (Progress, Instant)>;

/// A server's knowledge of holds in both directions. Only the leader's is meaningful, and a new
/// leader rebuilds it from the next reads.
///
/// As a source, the router passes each read of a replica through [`Self::answer`]. As a replica,
/// each follower reports with [`Self::set_hold`]. [`Self::problem`] describes both to operators.
#[derive(Debug)]
pub struct Continuity {
    store: Arc<Store>,
    pub(crate) environment: Environment,
    leadership: Mutex<Option<Leadership>>,
    /// By datacenter.
    refused: Mutex<BTreeMap<String, RefusedReads>>,
    /// The term and the time of each datacenter's last accepted read from this one as its primary.
    followers: Mutex<BTreeMap<String, (u64, Instant)>>,
    /// The reasons for which this datacenter's own replicas hold, by list.
    holds: Mutex<BTreeMap<String, String>>,
    pub(crate) founding: Arc<founding::Remembered>,
}

impl Continuity {
    pub(crate) fn new(store: Arc<Store>, environment: Environment) -> Self {
        Self {
            store,
            environment,
            leadership: Mutex::default(),
            refused: Mutex::default(),
            followers: Mutex::default(),
            holds: Mutex::default(),
            founding: Arc::default(),
        }
    }

    pub(crate) fn store(&self) -> &Arc<Store> {
        &self.store
    }

    /// Makes sure that the history ends with the epoch of this leadership. The store must be
    /// current.
    pub(crate) async fn keep_epoch<F: Future>(
        &self,
        raft_term: u64,
        propose: impl Fn(Command) -> F,
    ) -> Result<(), Status> {
        let state = self.store.state();
        let own = {
            let mut leadership = self.leadership.lock();
            leadership.take_if(|earlier| earlier.raft_term != raft_term);
            *leadership.get_or_insert_with(|| Leadership {
                raft_term,
                epoch: (self.environment.random)(),
                start: state.replicated_index(),
                is_rewound: false,
            })
        };
        let mut history = state.history();
        if history.epoch() == Some(own.epoch) {
            return Ok(());
        }

        if history.identity.is_empty() {
            history.identity = format!("{:032x}", self.environment.id());
        }
        history.begin_epoch(own.epoch, own.start);
        propose(state.write_history(&history)).await;
        let is_written = self.store.state().history().epoch() == Some(own.epoch);
        if !is_written {
            return Err(
                Reason::NoLeader.status("the leader has not recorded its leadership yet; retry")
            );
        }
        Ok(())
    }

    /// Answers a replica's call of the method `path` with `read`, unless the replica must hold. The
    /// store must be current. `has_epoch` runs [`Self::keep_epoch`], and says whether that worked.
    /// `None`, also from `read`, means that the leadership has changed and the call must be retried.
    pub(crate) async fn answer<E: Future<Output = bool>>(
        &self,
        from: &str,
        path: &str,
        progress: &Progress,
        has_epoch: impl Fn() -> E,
        read: impl Future<Output = Result<Option<Response>, Status>>,
    ) -> Result<Option<Response>, Status> {
        let is_list = match path {
            "/causeway.acl.v1.Acl/List"
            | "/causeway.config.v1.Config/List"
            | "/causeway.query.v1.Queries/List" => true,
            path => path == "/causeway.kv.v1.Kv/List" && progress.term.is_none(),
        };
        if !is_list {
            self.may_vouch(from, progress)?;
            return read.await;
        }

        // This comes before the token is checked, which an empty datacenter may not know.
        if let Err(hold) = self.admit(from, progress) {
            // The refusal may have ended the current epoch.
            if self.store.state().history().epoch().is_some() && !has_epoch().await {
                return Ok(None);
            }
            return Err(hold);
        }

        let is_ok = |response: &Response| {
            Status::from_header_map(response.headers())
                .is_none_or(|status| status.code() == tonic::Code::Ok)
        };
        let mut response = match read.await? {
            Some(response) if is_ok(&response) => response,
            other => return Ok(other),
        };
        if !has_epoch().await {
            return Ok(None);
        }
        // A blocking query may have spanned a restore.
        write_header(response.headers_mut(), &self.admit(from, progress)?);
        // Only the announcements of a promotion need this, and they also end its entries.
        if let Some(term @ 1..) = progress.term {
            self.followers
                .lock()
                .insert(from.to_owned(), (term, Instant::now()));
        }
        Ok(Some(response))
    }

    /// Whether a datacenter has lately replicated from this one as the primary of this term.
    pub(crate) fn is_followed_by(&self, datacenter: &str, term: u64) -> bool {
        let followers = self.followers.lock();
        let last = followers.get(datacenter);
        last.is_some_and(|(theirs, at)| *theirs == term && at.elapsed() < HOLDER_TTL)
    }

    /// Forgets the datacenters that no longer replicate.
    pub(crate) fn expire_followers(&self) {
        self.followers
            .lock()
            .retain(|_, (_, at)| at.elapsed() < HOLDER_TTL);
    }

    /// Decides whether a replica in the datacenter `from` may follow, and returns the position that
    /// it reaches. The store must be current.
    fn admit(&self, from: &str, progress: &Progress) -> Result<Position, Status> {
        let state = self.store.state();
        let ours = state.lineage();
        let own = ours.datacenter;
        let is_of_primary = progress.term.is_some();
        let relation = relate(&ours, from, progress);
        if !matches!(relation, Relation::Diverged(_))
            && let Some(lists) = self.refused.lock().get_mut(from)
        {
            lists.remove(&progress.list);
        }

        Err(match relation {
            // A new replica would adopt the empty history, and then hold after the restore.
            Relation::Continues if is_of_primary && self.awaits_restore() => {
                hold(explain(own, Divergence::OtherData, true))
            }
            Relation::Continues => return Ok(ours.history.position(ours.index)),
            Relation::Diverged(divergence) => {
                let reason = explain(own, divergence, is_of_primary);
                self.record_refusal(from, progress, ours.index, &reason);
                hold(reason)
            }
            Relation::WeForgotPromotion => forgot(own),
            Relation::TheyForgotPromotion => forgot(from),
            Relation::PromotionPending => Reason::Refused.status(format!(
                "{own} is to be the primary datacenter, and has not taken over yet"
            )),
            Relation::Deposed(primary) => Reason::Refused.status(format!(
                "{own} is no longer the primary datacenter, and follows {primary}. If this lasts, \
                 `causeway federation primary` says what to do"
            )),
        })
    }

    /// Remembers a replica that holds. If it is ahead of the current epoch, that ends at `index`.
    fn record_refusal(&self, from: &str, progress: &Progress, index: u64, reason: &str) {
        if let Some(leadership) = self.leadership.lock().as_mut()
            && progress
                .position
                .as_ref()
                .is_some_and(|position| position.epoch == leadership.epoch)
            && !std::mem::replace(&mut leadership.is_rewound, true)
        {
            leadership.epoch = (self.environment.random)();
            leadership.start = index;
        }
        let mut refused = self.refused.lock();
        let lists = refused.entry(from.to_owned()).or_default();
        if lists.is_empty() {
            tracing::error!(
                replica = from,
                reason,
                "a replica does not follow this datacenter"
            );
        }
        if lists.len() >= MAX_HELD_LISTS {
            lists.pop_last();
        }
        lists.insert(progress.list.clone(), (progress.clone(), Instant::now()));
    }

    /// Decides whether a replica may rely on this datacenter's word about a token. Every linked
    /// datacenter may ask that, so the refusal leaves no trace.
    fn may_vouch(&self, from: &str, progress: &Progress) -> Result<(), Status> {
        let state = self.store.state();
        let own = state.datacenter();
        match relate(&state.lineage(), from, progress) {
            Relation::Diverged(divergence) => Err(hold(explain(own, divergence, true))),
            Relation::WeForgotPromotion | Relation::PromotionPending => Err(forgot(own)),
            Relation::Continues | Relation::TheyForgotPromotion | Relation::Deposed(_) => Ok(()),
        }
    }

    /// The replicas that were refused lately, and would be refused again.
    pub(crate) fn holders(&self) -> Vec<Holder> {
        let mut refused = self.refused.lock();
        refused.retain(|_, lists| {
            lists.retain(|_, (_, at)| at.elapsed() < HOLDER_TTL);
            !lists.is_empty()
        });
        if refused.is_empty() {
            return Vec::new();
        }

        let state = self.store.state();
        let ours = state.lineage();
        let mut holders = Vec::new();
        for (datacenter, lists) in refused.iter() {
            for (progress, _) in lists.values() {
                if let Relation::Diverged(divergence) = relate(&ours, datacenter, progress)
                    && progress
                        .term
                        .is_none_or(|term| term >= state.primary_term())
                {
                    holders.push(Holder {
                        datacenter: datacenter.clone(),
                        progress: progress.clone(),
                        divergence,
                    });
                }
            }
        }
        holders
    }

    /// Whether others remember a primary of this name, although this data is new and nobody has
    /// replicated it. After that, no claim of another datacenter can stop the primary's writes.
    pub(crate) fn awaits_restore(&self) -> bool {
        self.holders()
            .iter()
            .any(|holder| holder.progress.term.is_some())
            && self.is_new()
    }

    /// Whether this data began lately with an empty disk, and nobody has replicated or accepted it.
    pub(crate) fn is_new(&self) -> bool {
        let state = self.store.state();
        let history = state.history();
        let age_ms = state
            .founded_ms()
            .map_or(0, |at| (self.environment.unix_ms)().saturating_sub(at));
        age_ms < MAX_EMPTY_AGE_MS && history.epoch().is_none() && history.accepted == 0
    }

    /// The time for a new generation, which is later than those of all known replicas.
    pub(crate) fn next_generation(&self) -> u64 {
        let now = (self.environment.unix_ms)();
        let known = self
            .holders()
            .into_iter()
            .filter_map(|holder| holder.progress.position);
        known
            .map(|position| position.generation.min(now + MAX_GENERATION_LEAD_MS) + 1)
            .fold(now, u64::max)
    }

    /// Records why one of this datacenter's lists holds; `None`: it does not.
    pub(crate) fn set_hold(&self, list: &str, reason: Option<&str>) {
        let mut holds = self.holds.lock();
        match reason {
            Some(reason) => holds.insert(list.to_owned(), reason.to_owned()),
            None => holds.remove(list),
        };
    }

    /// The source of the first list of this datacenter that holds.
    pub(crate) fn held_source(&self) -> Option<String> {
        self.store
            .state()
            .source_of(self.holds.lock().keys().next()?)
    }

    /// Describes a hold that concerns this datacenter, and its repair.
    pub(crate) fn problem(&self) -> Option<String> {
        let holders = self.holders();
        let Some(first) = holders.first() else {
            let reason = self.holds.lock().values().next()?.clone();
            return Some(format!("its replicas hold, because {reason}"));
        };
        let datacenters: BTreeSet<&str> = holders
            .iter()
            .map(|holder| holder.datacenter.as_str())
            .collect();
        let is_primary = holders.iter().any(|holder| holder.progress.term.is_some());
        Some(format!(
            "its replicas in {} hold, because {}",
            Vec::from_iter(datacenters).join(", "),
            explain(
                self.store.state().datacenter(),
                first.divergence,
                is_primary
            )
        ))
    }
}

#[cfg(test)]
mod tests {
    use causeway_proto::acl::{Change, PrimaryRecord};
    use causeway_proto::command::command;
    use causeway_proto::kv::{ApplyRequest, Verb};

    use super::*;

    fn empty() -> Continuity {
        Continuity::new(Arc::new(Store::of("dc1")), Environment::default())
    }

    fn apply(source: &Continuity, command: &Command) {
        source
            .store
            .apply(source.store.state().index() + 1, command);
    }

    fn write(source: &Continuity, key: &str) {
        let request = ApplyRequest {
            verb: Verb::Set.into(),
            key: key.into(),
            ..ApplyRequest::default()
        };
        apply(
            source,
            &Command {
                call: None,
                command: Some(command::Command::Kv(request)),
            },
        );
    }

    async fn read(
        source: &Continuity,
        from: &str,
        position: Option<&Position>,
    ) -> Result<Position, Status> {
        let progress = Progress {
            term: Some(0),
            position: position.cloned(),
            ..Progress::default()
        };
        let propose = |command| async move { apply(source, &command) };
        let has_epoch = || async { source.keep_epoch(1, propose).await.is_ok() };
        let list = async { Ok(Some(Response::default())) };
        let response = source
            .answer(
                from,
                "/causeway.acl.v1.Acl/List",
                &progress,
                has_epoch,
                list,
            )
            .await?;
        Ok(read_header(response.unwrap().headers()).unwrap())
    }

    #[test]
    fn a_deposed_primary_gives_a_replica_without_a_position_only_the_later_record() {
        let deposed = empty();
        let record = PrimaryRecord {
            term: 2,
            datacenter: "dc2".into(),
            governs_all: true,
            ..PrimaryRecord::default()
        };
        let change = Change {
            primary_record: Some(record),
            yields: true,
            ..Change::default()
        };
        apply(
            &deposed,
            &Command {
                call: None,
                command: Some(command::Command::Acl(change)),
            },
        );

        for (from, list, term, is_admitted) in [
            ("dc3", Progress::CONFIG_ENTRIES, 1, false),
            ("dc3", Progress::ACLS, 2, false),
            ("dc3", Progress::ACLS, 1, true),
            // The successor catches up, and a new datacenter has nothing to lose.
            ("dc2", Progress::CONFIG_ENTRIES, 1, true),
            ("dc3", Progress::CONFIG_ENTRIES, 0, true),
        ] {
            let progress = Progress {
                list: list.into(),
                term: Some(term),
                ..Progress::default()
            };
            assert_eq!(
                deposed.admit(from, &progress).is_ok(),
                is_admitted,
                "{from} {list} {term}"
            );
        }
    }

    #[test]
    fn the_advice_for_a_snapshot_from_before_a_promotion_is_not_to_restore_it_again() {
        let advice = explain("dc2", Divergence::BeforePromotion, true);
        assert!(
            advice.contains("back to a snapshot from after the promotion"),
            "{advice}"
        );
    }

    #[tokio::test]
    async fn only_a_source_that_nobody_follows_waits_for_a_restore() {
        let position = read(&empty(), "dc2", None).await.unwrap();

        let wiped = empty();
        assert!(is_hold(
            &read(&wiped, "dc2", Some(&position)).await.unwrap_err()
        ));
        assert!(wiped.awaits_restore());
        assert!(is_hold(&read(&wiped, "dc3", None).await.unwrap_err()));

        let followed = empty();
        read(&followed, "dc3", None).await.unwrap();
        assert!(read(&followed, "dc2", Some(&position)).await.is_err());
        assert!(!followed.awaits_restore());
        assert!(followed.problem().unwrap().contains("in dc2 hold"));
    }

    #[tokio::test]
    async fn a_leader_whose_memory_was_rolled_back_does_not_catch_up_by_new_writes() {
        let source = empty();
        read(&source, "dc2", None).await.unwrap();
        let mut image = Vec::new();
        Store::write_snapshot(&source.store.state(), &mut image).unwrap();
        write(&source, "lost");
        let position = read(&source, "dc2", None).await.unwrap();

        source.store.restore(&mut image.as_slice()).unwrap();
        for key in ["a", "b", "c"] {
            assert!(is_hold(
                &read(&source, "dc2", Some(&position)).await.unwrap_err()
            ));
            write(&source, key);
        }
    }
}
