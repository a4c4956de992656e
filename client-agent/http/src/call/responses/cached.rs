//! Serves `?cached` on the endpoints that have no view. Responses carry their age.
//!
//! A blocking query refreshes the services of a datacenter while clients ask for them, as in Consul.
//! While it fails, they are still served, unless the read is denied. The list of datacenters cannot
//! be waited for, so it is kept for a few seconds.
#![allow(
    clippy::disallowed_methods,
    reason = "the clock, chance and tasks of responses that are refreshed"
)]

use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use causeway_agent::views::view::backoff;
use causeway_proto::catalog::ServicesReply;
use causeway_proto::meta::ResponseMeta;
use causeway_proto::rejection::Reason;
use futures::future::BoxFuture;
use http::{HeaderMap, HeaderName, header};
use tokio::time::sleep;
use tokio_util::task::AbortOnDropHandle;

use super::table::{Content, Entry, Responses, ServiceList};
use crate::call::coalesce::QueryKey;
use crate::message::failure::Failure;
use crate::message::reply::Reply;

const CACHE: HeaderName = HeaderName::from_static("x-cache");
/// The time for which a response that nothing refreshes is served.
const RESPONSE_TTL: Duration = Duration::from_secs(3);
/// A response that no client has requested for this long is dropped.
const IDLE_TIMEOUT: Duration = Duration::from_secs(600);
/// The pause between refreshes, for data that changes constantly.
const REFRESH_DELAY: Duration = Duration::from_millis(25);

/// Reads the services: at once if the index is 0, and otherwise as soon as they have a newer index.
pub(crate) type Fetch = Arc<
    dyn Fn(u64) -> BoxFuture<'static, Result<(ServicesReply, ResponseMeta), Failure>> + Send + Sync,
>;

/// The age that a request accepts by `Cache-Control: max-age=N`, up to a limit.
pub(crate) fn max_age(headers: &HeaderMap, limit: Duration) -> Duration {
    let control = headers.get(header::CACHE_CONTROL);
    let control = control.and_then(|value| value.to_str().ok());
    for part in control.unwrap_or_default().split(',') {
        if let Some(Ok(seconds)) = part.trim().strip_prefix("max-age=").map(str::parse) {
            return limit.min(Duration::from_secs(seconds));
        }
    }
    limit
}

/// Adds Consul's headers of a cached response. `age`: `None` if it has just been fetched.
pub(crate) fn headed(reply: Reply, age: Option<Duration>) -> Reply {
    match age {
        Some(age) => reply
            .header(CACHE, "HIT")
            .header(header::AGE, &age.as_secs().to_string()),
        None => reply.header(CACHE, "MISS"),
    }
}

impl Responses {
    /// A response that is younger than `max_age`, which it never is if that is zero.
    fn younger(
        &self,
        now: Instant,
        read: &QueryKey,
        max_age: Duration,
    ) -> Option<(Content, Duration)> {
        let found = self.cached.lock().get(now, read, None, max_age);
        found.filter(|(_, age)| *age < max_age)
    }

    /// The names of the last few seconds with their age, or else those of `fetch`.
    pub(crate) async fn recent(
        &self,
        now: Instant,
        read: QueryKey,
        headers: &HeaderMap,
        fetch: impl Future<Output = Result<Vec<String>, Failure>>,
    ) -> Result<(Arc<[String]>, Option<Duration>), Failure> {
        let max_age = max_age(headers, RESPONSE_TTL);
        if let Some((Content::Names(names), age)) = self.younger(now, &read, max_age) {
            return Ok((names, Some(age)));
        }
        let names: Arc<[String]> = fetch.await?.into();
        let entry = Entry::new(Content::Names(Arc::clone(&names)), None, now);
        self.cached.lock().keep(read, entry);
        Ok((names, None))
    }

    /// The kept services with their age, or else those of `fetch`, which are refreshed from then on.
    pub(crate) async fn services(
        self: &Arc<Self>,
        read: &QueryKey,
        max_age: Duration,
        fetch: &Fetch,
    ) -> Result<(ServiceList, Option<Duration>), Failure> {
        if let Some((Content::Services(list), age)) = self.younger(Instant::now(), read, max_age) {
            return Ok((list, Some(age)));
        }
        let list = Arc::new(fetch(0).await?);
        let content = Content::Services(Arc::clone(&list));
        // The lock also keeps a new task from looking for its entry before that exists.
        let mut table = self.cached.lock();
        let entry = match table.remove(read) {
            // Another request was first, or the refresh fails. Its task continues.
            Some(entry) => Entry { content, ..entry },
            None => {
                let task = refresh(Arc::downgrade(self), read.clone(), Arc::clone(fetch));
                Entry {
                    content,
                    permissions: None,
                    current_at: None,
                    requested_at: Instant::now(),
                    refresh: Some(AbortOnDropHandle::new(tokio::spawn(task))),
                }
            }
        };
        table.keep(read.clone(), entry);
        Ok((list, None))
    }

    /// The index that a refresh waits on; `None`: nobody asks any more, and the entry is dropped.
    fn index_to_await(&self, read: &QueryKey, now: Instant) -> Option<u64> {
        let mut table = self.cached.lock();
        let entry = table.peek(read)?;
        if let Content::Services(list) = &entry.content
            && now.saturating_duration_since(entry.requested_at) < IDLE_TIMEOUT
        {
            return Some(list.1.index);
        }
        table.remove(read);
        None
    }

    /// Records the result of a refresh, and returns whether it has succeeded.
    fn refreshed(&self, read: &QueryKey, result: Result<ServiceList, Failure>) -> bool {
        let mut table = self.cached.lock();
        let Some(mut entry) = table.remove(read) else {
            return false;
        };
        let has_succeeded = result.is_ok();
        match result {
            Ok(list) => {
                entry.content = Content::Services(list);
                entry.current_at = None;
            }
            // The next request gets the refusal itself.
            Err(failure) if failure.reason == Some(Reason::Denied.as_str()) => return false,
            Err(_) => entry.current_at = entry.current_at.or(Some(Instant::now())),
        }
        table.keep(read.clone(), entry);
        has_succeeded
    }
}

/// Runs until its entry is dropped. It holds the table weakly, because the table owns it.
async fn refresh(responses: Weak<Responses>, read: QueryKey, fetch: Fetch) -> Option<()> {
    let mut failures = 0;
    loop {
        let index = responses.upgrade()?.index_to_await(&read, Instant::now())?;
        let result = fetch(index).await.map(Arc::new);
        if responses.upgrade()?.refreshed(&read, result) {
            failures = 0;
            sleep(REFRESH_DELAY).await;
        } else {
            failures += 1;
            sleep(backoff(failures, rand::random())).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

    use tokio::sync::watch;

    use super::*;
    use crate::message::params::Params;

    fn read(name: usize) -> QueryKey {
        QueryKey::test("/v1/catalog/services", &name.to_string(), Params::default())
    }

    fn answer(index: u64) -> (ServicesReply, ResponseMeta) {
        let meta = ResponseMeta {
            index,
            known_leader: true,
            ..ResponseMeta::default()
        };
        (ServicesReply::default(), meta)
    }

    /// Answers the first read, and lets each refresh wait.
    fn unchanging() -> Fetch {
        Arc::new(|index| {
            Box::pin(async move {
                if index > 0 {
                    std::future::pending::<()>().await;
                }
                Ok(answer(7))
            })
        })
    }

    async fn until(what: &str, mut holds: impl AsyncFnMut() -> bool) {
        let end = Instant::now() + crate::TEST_TIMEOUT;
        while !holds().await {
            assert!(Instant::now() < end, "{what}");
            tokio::task::yield_now().await;
        }
    }

    #[tokio::test]
    async fn datacenters_are_kept_for_a_moment() {
        let (responses, began) = (Responses::default(), Instant::now());
        let age_at = async |seconds, control| {
            let control = http::HeaderValue::from_static(control);
            let headers = HeaderMap::from_iter([(header::CACHE_CONTROL, control)]);
            let now = began + Duration::from_secs(seconds);
            let names = responses.recent(now, read(0), &headers, async { Ok(Vec::new()) });
            names.await.unwrap().1.map(|age| age.as_secs())
        };
        assert_eq!(age_at(0, "").await, None);
        assert_eq!(age_at(2, "").await, Some(2));
        assert_eq!(age_at(2, "x, max-age=1").await, None);
        assert_eq!(age_at(4, "max-age=60").await, Some(2));
        assert_eq!(age_at(5, "max-age=60").await, None);
    }

    #[tokio::test]
    async fn what_is_kept_is_what_there_is() {
        let (change, now) = watch::channel(1_u64);
        let reads = Arc::new(AtomicUsize::new(0));
        let broken = Arc::new(AtomicBool::new(false));
        let fetch: Fetch = {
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
        let responses = Arc::new(Responses::default());
        let get_within = async |max_age| {
            let (list, age) = responses.services(&read(0), max_age, &fetch).await.ok()?;
            Some((list.1.index, age))
        };
        let get = async || get_within(Duration::MAX).await.unwrap();
        const CURRENT: Option<Duration> = Some(Duration::ZERO);
        assert_eq!(get().await, (1, None), "the first is no hit");
        assert_eq!(get().await, (1, CURRENT));
        change.send_replace(2);
        until("the change", async || get().await == (2, CURRENT)).await;
        assert_eq!(get_within(Duration::ZERO).await, Some((2, None)));
        // The first read, its refresh, the refresh after the change, and the one of `max-age=0`.
        until("the next wait", async || reads.load(Ordering::SeqCst) == 4).await;

        broken.store(true, Ordering::SeqCst);
        change.send_replace(3);
        until("an age", async || get().await.1 > CURRENT).await;
        assert_eq!(get().await.0, 2, "the last list is still served");
        assert_eq!(get_within(Duration::from_nanos(1)).await, None);
        broken.store(false, Ordering::SeqCst);
        until("the end of it", async || get().await == (3, CURRENT)).await;
    }

    #[tokio::test]
    async fn a_denied_refresh_ends_the_cached_response() {
        let fetch: Fetch = Arc::new(|index| {
            let denied = Failure::of(Reason::Denied, "no");
            let result = (index == 0).then(|| answer(1)).ok_or(denied);
            Box::pin(std::future::ready(result))
        });
        let responses = Arc::new(Responses::default());
        responses
            .services(&read(0), Duration::MAX, &fetch)
            .await
            .unwrap();
        until("its end", async || {
            responses.cached.lock().peek(&read(0)).is_none()
        })
        .await;
    }

    #[tokio::test]
    async fn a_refresh_ends_with_its_entry() {
        let fetch = unchanging();
        let responses = Arc::new(Responses::default());
        for name in 0..300 {
            responses
                .services(&read(name), Duration::MAX, &fetch)
                .await
                .unwrap();
        }
        assert!(responses.cached.lock().peek(&read(0)).is_none());
        // Each task holds the function.
        let tasks = || Arc::strong_count(&fetch) - 1;
        until("the tasks of evicted lists", async || tasks() == 256).await;
        drop(responses);
        until("the other tasks", async || tasks() == 0).await;
    }

    #[tokio::test]
    async fn cached_lists_and_last_answers_do_not_evict_each_other() {
        let responses = Arc::new(Responses::default());
        let keep_answer = |name| {
            let reply = Reply::empty().whole().unwrap();
            let entry = Entry::new(Content::Reply(reply), None, Instant::now());
            responses.last.lock().keep(read(name), entry);
        };
        keep_answer(1000);
        for name in 0..300 {
            let read = read(name);
            responses
                .services(&read, Duration::MAX, &unchanging())
                .await
                .unwrap();
        }
        assert!(responses.last.lock().peek(&read(1000)).is_some());
        (1000..6000).for_each(keep_answer);
        assert!(responses.cached.lock().peek(&read(299)).is_some());
    }

    #[tokio::test]
    async fn a_list_that_nobody_requests_is_dropped() {
        let responses = Arc::new(Responses::default());
        responses
            .services(&read(0), Duration::MAX, &unchanging())
            .await
            .unwrap();
        let now = Instant::now();
        let index_after = |time| responses.index_to_await(&read(0), now + time);
        assert_eq!(index_after(IDLE_TIMEOUT / 2), Some(7));
        assert_eq!(index_after(IDLE_TIMEOUT), None);
        assert!(responses.cached.lock().peek(&read(0)).is_none());
    }
}
