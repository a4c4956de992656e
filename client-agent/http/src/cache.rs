//! Response cache for `?cached` on endpoints without a view. Services of a datacenter are refreshed
//! with every change ([`refresh`]); datacenters, which cannot be waited for, are at most a few
//! seconds old. Responses carry their age.

mod refresh;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use causeway_proto::catalog::ServicesReply;
use causeway_proto::meta::ResponseMeta;
use http::{HeaderMap, HeaderName, header};
use parking_lot::{Mutex, MutexGuard};

use self::refresh::{Fetch, Refreshed};
use super::message::failure::Failure;
use super::message::reply::Reply;

/// How long a cached response is valid.
const RESPONSE_TTL: Duration = Duration::from_secs(3);
/// Maximum number of cached responses for each endpoint.
const MAX_RESPONSES: usize = 64;
const CACHE: HeaderName = HeaderName::from_static("x-cache");

/// Responses of one endpoint, by request.
struct Entries<T>(Mutex<BTreeMap<String, (Instant, Arc<T>)>>);

impl<T> Default for Entries<T> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<T> Entries<T> {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, (Instant, Arc<T>)>> {
        self.0.lock()
    }

    /// The cached response and its age, if it is younger than `max_age`.
    fn get(&self, key: &str, now: Instant, max_age: Duration) -> Option<(Arc<T>, Duration)> {
        let entries = self.lock();
        let (at, value) = entries.get(key)?;
        let age = now.saturating_duration_since(*at);
        (age < max_age).then(|| (Arc::clone(value), age))
    }

    fn put(&self, key: String, now: Instant, value: T) -> Arc<T> {
        let value = Arc::new(value);
        let mut entries = self.lock();
        if entries.len() >= MAX_RESPONSES {
            entries.retain(|_, (at, _)| now.saturating_duration_since(*at) < RESPONSE_TTL);
        }
        if entries.len() < MAX_RESPONSES {
            entries.insert(key, (now, Arc::clone(&value)));
        }
        value
    }

    /// The cached response with its age, else the servers' response.
    async fn get_or_fetch<F>(
        &self,
        key: String,
        now: Instant,
        headers: &HeaderMap,
        fetch: F,
    ) -> Result<(Arc<T>, Option<Duration>), Failure>
    where
        F: Future<Output = Result<T, Failure>>,
    {
        if let Some((value, age)) = self.get(
            &key,
            now,
            max_age(headers).map_or(RESPONSE_TTL, |limit| RESPONSE_TTL.min(limit)),
        ) {
            return Ok((value, Some(age)));
        }
        Ok((self.put(key, now, fetch.await?), None))
    }
}

/// `Cache-Control: max-age=N` of the request.
fn max_age(headers: &HeaderMap) -> Option<Duration> {
    let control = headers
        .get(header::CACHE_CONTROL)
        .and_then(|v| v.to_str().ok())
        .unwrap_or_default();
    let named = control
        .split(',')
        .find_map(|part| part.trim().strip_prefix("max-age=")?.parse().ok());
    named.map(Duration::from_secs)
}

/// Caches of all endpoints.
#[derive(Default, Clone)]
pub struct ResponseCache(Arc<Caches>);

#[derive(Default)]
struct Caches {
    services: Refreshed<ServicesReply>,
    datacenters: Entries<Vec<String>>,
}

impl ResponseCache {
    /// Services of a datacenter, refreshed with every change.
    pub(super) async fn services(
        &self,
        key: String,
        headers: &HeaderMap,
        stale_limit: Option<Duration>,
        fetch: Fetch<ServicesReply>,
    ) -> Result<(Arc<(ServicesReply, ResponseMeta)>, Option<Duration>), Failure> {
        let max_age = max_age(headers).into_iter().chain(stale_limit).min();
        self.0.services.get(key, max_age, fetch).await
    }

    /// Known datacenters, at most [`RESPONSE_TTL`] old.
    pub(super) async fn datacenters<F>(
        &self,
        now: Instant,
        headers: &HeaderMap,
        fetch: F,
    ) -> Result<(Arc<Vec<String>>, Option<Duration>), Failure>
    where
        F: Future<Output = Result<Vec<String>, Failure>>,
    {
        self.0
            .datacenters
            .get_or_fetch(String::new(), now, headers, fetch)
            .await
    }
}

/// Adds Consul's headers of a cached response.
pub(super) fn headed(reply: Reply, age: Option<Duration>) -> Reply {
    match age {
        Some(age) => reply
            .header(CACHE, "HIT")
            .header(header::AGE, &age.as_secs().to_string()),
        None => reply.header(CACHE, "MISS"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[allow(clippy::disallowed_methods, reason = "any instant will do")]
    fn answers_are_kept_for_a_moment_and_not_without_end() {
        let entries = Entries::default();
        let now = Instant::now();
        entries.put("a".into(), now, 1);
        let later = now + Duration::from_secs(2);
        assert_eq!(
            entries
                .get("a", later, RESPONSE_TTL)
                .map(|(v, age)| (*v, age)),
            Some((1, Duration::from_secs(2)))
        );
        assert_eq!(entries.get("a", later, Duration::from_secs(1)), None);
        assert_eq!(entries.get("a", now + RESPONSE_TTL, RESPONSE_TTL), None);
        for n in 0..2 * MAX_RESPONSES {
            entries.put(n.to_string(), now, 1);
        }
        assert_eq!(entries.lock().len(), MAX_RESPONSES);
        entries.put("b".into(), now + RESPONSE_TTL, 2);
        assert_eq!(entries.lock().len(), 1);
        let headers = HeaderMap::from_iter([(
            header::CACHE_CONTROL,
            http::HeaderValue::from_static("x, max-age=1"),
        )]);
        assert_eq!(
            (max_age(&headers), max_age(&HeaderMap::new())),
            (Some(Duration::from_secs(1)), None)
        );
    }
}
