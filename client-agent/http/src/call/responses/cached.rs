//! Refreshes cached responses in the background while clients ask for them, as Consul's cache does:
//! a blocking read waits for the next change. While it fails, the cached response is still served,
//! with its age, unless the read is denied.
#![allow(
    clippy::disallowed_methods,
    reason = "the clock, chance and tasks of answers that are renewed"
)]

use std::sync::Arc;
use std::time::{Duration, Instant};

use causeway_agent::views::view::backoff;
use causeway_proto::meta::ResponseMeta;
use causeway_proto::rejection::Reason;
use futures::future::BoxFuture;
use lru::LruCache;
use parking_lot::{Mutex, MutexGuard};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::sleep;

use crate::message::failure::Failure;

/// A response that no client requested for this long is no longer refreshed.
const IDLE_TIMEOUT: Duration = Duration::from_secs(600);
/// Maximum number of refreshed responses. The one not requested for the longest time is evicted.
const MAX_RESPONSES: usize = 64;
/// Pause between refreshes, for data that changes constantly.
const REFRESH_DELAY: Duration = Duration::from_millis(25);

/// Reads the response: at once if the index is 0, else as soon as the data has a newer index.
pub(crate) type Fetch<T> =
    Arc<dyn Fn(u64) -> BoxFuture<'static, Result<(T, ResponseMeta), Failure>> + Send + Sync>;

struct CachedResponse<T> {
    value: Arc<(T, ResponseMeta)>,
    /// Since when refreshing it has failed.
    failing_since: Option<Instant>,
    /// When a client last requested it.
    last_requested: Instant,
    task: Option<AbortHandle>,
}

struct Entries<T>(Mutex<LruCache<String, CachedResponse<T>>>);

impl<T> Entries<T> {
    fn lock(&self) -> MutexGuard<'_, LruCache<String, CachedResponse<T>>> {
        self.0.lock()
    }

    /// The cached response and how long refreshing it has failed; `None`: nothing is cached, or it
    /// is too old.
    fn get(
        &self,
        key: &str,
        now: Instant,
        max_age: Option<Duration>,
    ) -> Option<(Arc<(T, ResponseMeta)>, Duration)> {
        let mut entries = self.lock();
        let entry = entries.get_mut(key)?;
        entry.last_requested = now;
        let age = entry.failing_since.map_or(Duration::ZERO, |failing_since| {
            now.saturating_duration_since(failing_since)
        });
        // `max-age=0` bypasses the cache.
        max_age
            .is_none_or(|max_age| age < max_age)
            .then(|| (Arc::clone(&entry.value), age))
    }

    /// The index to wait on; `None`: no client has requested the response for [`IDLE_TIMEOUT`], and
    /// it is dropped.
    fn index_to_await(&self, key: &str, now: Instant) -> Option<u64> {
        let mut entries = self.lock();
        let entry = entries.peek(key)?;
        if now.saturating_duration_since(entry.last_requested) < IDLE_TIMEOUT {
            return Some(entry.value.1.index);
        }
        entries.pop(key);
        None
    }

    fn renewed(&self, key: &str, answer: Result<Arc<(T, ResponseMeta)>, Instant>) {
        let mut entries = self.lock();
        let Some(entry) = entries.peek_mut(key) else {
            return;
        };
        match answer {
            Ok(value) => (entry.value, entry.failing_since) = (value, None),
            Err(now) => entry.failing_since = entry.failing_since.or(Some(now)),
        }
    }
}

/// Responses of one endpoint, by request, refreshed in the background.
pub(crate) struct Refreshed<T> {
    entries: Arc<Entries<T>>,
    /// Aborted when this is dropped.
    tasks: Mutex<JoinSet<()>>,
}

impl<T> Default for Refreshed<T> {
    fn default() -> Self {
        Self {
            entries: Arc::new(Entries(Mutex::new(LruCache::unbounded()))),
            tasks: Mutex::default(),
        }
    }
}

impl<T: Send + Sync + 'static> Refreshed<T> {
    /// The cached response if it is not older than `max_age`, with its age; otherwise a response
    /// from `fetch`, which is cached and refreshed from then on.
    pub(crate) async fn get(
        &self,
        key: String,
        max_age: Option<Duration>,
        fetch: Fetch<T>,
    ) -> Result<(Arc<(T, ResponseMeta)>, Option<Duration>), Failure> {
        if let Some((value, age)) = self.entries.get(&key, Instant::now(), max_age) {
            return Ok((value, Some(age)));
        }
        let value = Arc::new(fetch(0).await?);
        self.keep(key, Arc::clone(&value), fetch);
        Ok((value, None))
    }

    fn keep(&self, key: String, value: Arc<(T, ResponseMeta)>, fetch: Fetch<T>) {
        let now = Instant::now();
        let mut entries = self.entries.lock();
        if let Some(entry) = entries.get_mut(&key) {
            // Another request cached it first, or refreshing it fails: its task continues.
            (entry.value, entry.last_requested) = (value, now);
            return;
        }
        if entries.len() >= MAX_RESPONSES
            && let Some((_, oldest)) = entries.pop_lru()
            && let Some(task) = oldest.task
        {
            task.abort();
        }
        let mut tasks = self.tasks.lock();
        while tasks.try_join_next().is_some() {}
        let task = tasks.spawn(renew(Arc::clone(&self.entries), key.clone(), fetch));
        entries.put(
            key,
            CachedResponse {
                value,
                failing_since: None,
                last_requested: now,
                task: Some(task),
            },
        );
    }
}

async fn renew<T>(entries: Arc<Entries<T>>, key: String, fetch: Fetch<T>) {
    let mut failures = 0;
    while let Some(index) = entries.index_to_await(&key, Instant::now()) {
        match fetch(index).await {
            Ok(answer) => {
                failures = 0;
                entries.renewed(&key, Ok(Arc::new(answer)));
                sleep(REFRESH_DELAY).await;
            }
            // The next request gets the refusal itself.
            Err(failure) if failure.reason == Some(Reason::Denied.as_str()) => {
                entries.lock().pop(&key);
                return;
            }
            Err(_) => {
                failures += 1;
                entries.renewed(&key, Err(Instant::now()));
                sleep(backoff(failures, rand::random())).await;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

    use tokio::sync::watch;

    use super::*;

    fn answer(index: u64) -> (u64, ResponseMeta) {
        (
            index,
            ResponseMeta {
                index,
                known_leader: true,
                ..ResponseMeta::default()
            },
        )
    }

    async fn until<F: Future<Output = bool>>(what: &str, mut good: impl FnMut() -> F) {
        let end = Instant::now() + crate::TEST_TIMEOUT;
        while !good().await {
            assert!(Instant::now() < end, "{what}");
            tokio::task::yield_now().await;
        }
    }

    #[tokio::test]
    async fn what_is_kept_is_what_there_is() {
        let (change, now) = watch::channel(1_u64);
        let reads = Arc::new(AtomicUsize::new(0));
        let broken = Arc::new(AtomicBool::new(false));
        let fetch: Fetch<u64> = {
            let reads = Arc::clone(&reads);
            let broken = Arc::clone(&broken);
            Arc::new(move |index| {
                let mut now = now.clone();
                let reads = Arc::clone(&reads);
                let broken = Arc::clone(&broken);
                Box::pin(async move {
                    reads.fetch_add(1, Ordering::SeqCst);
                    let found = now.wait_for(|now| *now > index).await.map(|now| *now);
                    match found {
                        Ok(index) if !broken.load(Ordering::SeqCst) => Ok(answer(index)),
                        _ => Err(Failure::internal("no")),
                    }
                })
            })
        };
        let cache = Refreshed::default();
        let get = |max_age| cache.get("k".into(), max_age, Arc::clone(&fetch));
        assert!(
            matches!(get(None).await.unwrap(), (value, None) if value.0 == 1),
            "the first is no hit"
        );
        assert!(
            matches!(get(None).await.unwrap(), (value, Some(age)) if value.0 == 1 && age.is_zero())
        );
        change.send_replace(2);
        until("the change", || async {
            matches!(get(None).await.unwrap(), (value, Some(_)) if value.0 == 2)
        })
        .await;
        assert!(
            matches!(get(Some(Duration::ZERO)).await.unwrap(), (value, None) if value.0 == 2),
            "max-age=0 asks"
        );
        // The first read, its refresh, the refresh after the change, and the one that `max-age=0`
        // made.
        until("the next wait", || async {
            reads.load(Ordering::SeqCst) == 4
        })
        .await;

        broken.store(true, Ordering::SeqCst);
        change.send_replace(3);
        until("an age", || async {
            get(None).await.unwrap().1.is_some_and(|age| !age.is_zero())
        })
        .await;
        assert_eq!(
            get(None).await.unwrap().0.0,
            2,
            "what was known goes on being given"
        );
        assert!(
            get(Some(Duration::from_nanos(1))).await.is_err(),
            "but not to whom it is too old"
        );
        broken.store(false, Ordering::SeqCst);
        until("the end of it", || async {
            matches!(get(None).await.unwrap(), (value, Some(age)) if value.0 == 3 && age.is_zero())
        })
        .await;
    }

    #[tokio::test]
    async fn a_denied_refresh_ends_the_cached_response() {
        let fetch: Fetch<u64> = Arc::new(|index| {
            let denied = Failure::of(Reason::Denied, "no");
            Box::pin(std::future::ready(
                (index == 0).then(|| answer(1)).ok_or(denied),
            ))
        });
        let cache = Refreshed::default();
        cache.get("k".into(), None, fetch).await.unwrap();
        until("its end", || async { cache.entries.lock().is_empty() }).await;
    }

    #[tokio::test]
    async fn there_is_a_bound() {
        let fetch: Fetch<u64> = Arc::new(|index| {
            Box::pin(async move {
                if index > 0 {
                    std::future::pending::<()>().await;
                }
                Ok(answer(1))
            })
        });
        let cache = Refreshed::default();
        for n in 0..MAX_RESPONSES + 3 {
            cache
                .get(format!("{n:03}"), None, Arc::clone(&fetch))
                .await
                .unwrap();
        }
        assert_eq!(cache.entries.lock().len(), MAX_RESPONSES);
        assert!(
            !cache.entries.lock().contains("000"),
            "the one asked for longest ago went"
        );
        until("their tasks went", || async {
            let mut tasks = cache.tasks.lock();
            while tasks.try_join_next().is_some() {}
            tasks.len() == MAX_RESPONSES
        })
        .await;
    }

    #[tokio::test]
    async fn nobody_asks_any_more() {
        let entries = Entries(Mutex::new(LruCache::unbounded()));
        let last_requested = Instant::now();
        entries.lock().put(
            "k".into(),
            CachedResponse {
                value: Arc::new(answer(7)),
                failing_since: None,
                last_requested,
                task: None,
            },
        );
        assert_eq!(
            entries.index_to_await("k", last_requested + IDLE_TIMEOUT / 2),
            Some(7)
        );
        assert_eq!(
            entries.index_to_await("k", last_requested + IDLE_TIMEOUT),
            None
        );
        assert!(entries.lock().is_empty());
    }
}
