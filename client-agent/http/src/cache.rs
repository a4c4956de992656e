//! Response cache for `?cached` on endpoints without a view. Services of a datacenter are refreshed
//! with every change ([`refresh`]); datacenters, which cannot be waited for, are at most a few
//! seconds old. Responses carry their age.

mod refresh;

use std::sync::Arc;
use std::time::{Duration, Instant};

use causeway_proto::catalog::ServicesReply;
use causeway_proto::meta::ResponseMeta;
use http::{HeaderMap, HeaderName, header};
use parking_lot::Mutex;

use self::refresh::{Fetch, Refreshed};
use super::message::failure::Failure;
use super::message::reply::Reply;

/// How long the list of datacenters is valid.
const RESPONSE_TTL: Duration = Duration::from_secs(3);
const CACHE: HeaderName = HeaderName::from_static("x-cache");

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

#[derive(Default, Clone)]
pub struct ResponseCache(Arc<Caches>);

#[derive(Default)]
struct Caches {
    services: Refreshed<ServicesReply>,
    datacenters: Mutex<Option<(Instant, Arc<Vec<String>>)>>,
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
        let max_age = max_age(headers).unwrap_or(RESPONSE_TTL).min(RESPONSE_TTL);
        if let Some((at, list)) = self.0.datacenters.lock().clone()
            && let age = now.saturating_duration_since(at)
            && age < max_age
        {
            return Ok((list, Some(age)));
        }
        let list = Arc::new(fetch.await?);
        *self.0.datacenters.lock() = Some((now, Arc::clone(&list)));
        Ok((list, None))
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

    #[tokio::test]
    #[allow(clippy::disallowed_methods, reason = "any instant will do")]
    async fn datacenters_are_kept_for_a_moment() {
        let (cache, began) = (ResponseCache::default(), Instant::now());
        let age_at = async |seconds, control| {
            let control = http::HeaderValue::from_static(control);
            let headers = HeaderMap::from_iter([(header::CACHE_CONTROL, control)]);
            let now = began + Duration::from_secs(seconds);
            let read = cache.datacenters(now, &headers, async { Ok(Vec::new()) });
            read.await.ok().unwrap().1.map(|age| age.as_secs())
        };
        assert_eq!(age_at(0, "").await, None);
        assert_eq!(age_at(2, "").await, Some(2));
        assert_eq!(age_at(2, "x, max-age=1").await, None);
        assert_eq!(age_at(4, "max-age=60").await, Some(2));
        assert_eq!(age_at(5, "max-age=60").await, None);
    }
}
