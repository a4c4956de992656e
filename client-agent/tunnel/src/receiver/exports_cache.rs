//! Exports of this datacenter by importing datacenter, read from the servers and cached briefly.
//!
//! A node that reaches no server asks the gateways, since it alone may be cut off and have missed a
//! withdrawal. If they reach none either, the last known exports count for a limited time. They are
//! only kept in memory.
#![allow(clippy::disallowed_methods, reason = "reads the clock")]

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use causeway_proto::channel::{Channel, Request, Response};
use causeway_proto::meta::Meta;
use causeway_proto::rejection::Reason;
use causeway_proto::status::status_client::StatusClient;
use causeway_proto::status::{ExportsReply, ExportsRequest};
use causeway_proto::tunnel;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use http_body_util::{BodyExt, Full, Limited};
use parking_lot::Mutex;
use prost::Message;
use tokio::time::{Instant, sleep, timeout};
use tonic::body::Body;

use super::gateways::{GatewaysByName, post};
use crate::carrier::stream::refusal;
use crate::exports::{Exports, MAX_EXPORTS_BYTES, MAX_OUTAGE};

/// Maximum age of cached exports for a new flow, and the interval of checks of running flows.
pub(super) const EXPORTS_MAX_AGE: Duration = Duration::from_secs(2);
/// Time after which unused entries are evicted.
const CACHE_IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout of a request to the servers or to the gateways.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// The time that the servers have before the gateways are asked too.
const HEAD_START: Duration = Duration::from_millis(300);
/// The time that a gateway gives its servers on behalf of another node.
const RELAYED_TIMEOUT: Duration = Duration::from_millis(1500);
/// The time for which the finding counts that nobody reaches a server. A periodic check renews it.
const OUTAGE_MAX_AGE: Duration = Duration::from_secs(6);
/// The importer that stands for all others.
pub(super) const ALL: &str = "";

/// Why the exports are unknown.
#[derive(Debug, thiserror::Error)]
pub(super) enum ExportsError {
    #[error("cannot read the exports, because no server answers")]
    NoServer,
    #[error("cannot read the exports from the servers: {0}")]
    Refused(String),
}

/// Rights of a datacenter as reported by the servers.
struct CachedExports {
    at: Instant,
    exports: Arc<Exports>,
}

/// The exports of this datacenter, by importing datacenter.
pub(super) struct ExportsCache {
    servers: Channel,
    pub(super) gateways: OnceLock<GatewaysByName>,
    cached: Mutex<BTreeMap<String, CachedExports>>,
    /// When neither this node nor a gateway has last reached a server; `None`: one has answered since.
    outage_seen_at: Mutex<Option<Instant>>,
}

/// Asks a gateway to ask its servers.
async fn ask_gateway(gateway: Channel, from: &str) -> Result<ExportsReply, ExportsError> {
    let refused = |reason: &dyn ToString| ExportsError::Refused(reason.to_string());
    let mut request = post(tunnel::EXPORTS, Body::empty());
    let importer = http::HeaderValue::try_from(from).map_err(|error| refused(&error))?;
    request.headers_mut().insert(tunnel::IMPORTER, importer);
    let response = gateway.call(request).await;
    let response = response.map_err(|_| ExportsError::NoServer)?;
    if response.headers().contains_key(tunnel::ISOLATED) {
        return Err(ExportsError::NoServer);
    }
    // A gateway of an earlier release ends here, and may well reach a server.
    if let Some(status) = refusal(response.headers()) {
        return Err(refused(&status.message()));
    }
    if !response.headers().contains_key(tunnel::IMPORTER) {
        return Err(refused(&"a gateway does not pass the question on"));
    }
    let body = Limited::new(response.into_body(), MAX_EXPORTS_BYTES).collect();
    let body = body.await.map_err(|error| refused(&error))?;
    ExportsReply::decode(body.to_bytes()).map_err(|error| refused(&error))
}

impl ExportsCache {
    /// `servers`: where to read the exports.
    pub(super) fn new(servers: Channel) -> Self {
        Self {
            servers,
            gateways: OnceLock::new(),
            cached: Mutex::default(),
            outage_seen_at: Mutex::default(),
        }
    }

    /// The services that another datacenter may connect to. `age`: maximum age of a cached entry
    /// while a server answers.
    pub(super) async fn get(
        &self,
        from: &str,
        age: Duration,
    ) -> Result<Arc<Exports>, ExportsError> {
        if let Some(cached) = self
            .cached
            .lock()
            .get(from)
            .filter(|entry| entry.at.elapsed() < age)
        {
            return Ok(cached.exports.clone());
        }
        if !self.is_in_outage() {
            // Boxed to keep the future of a flow small.
            match Box::pin(self.refresh(from)).await {
                Err(ExportsError::NoServer) => {}
                answer => return answer,
            }
        }
        self.last_known(from).ok_or(ExportsError::NoServer)
    }

    /// Whether neither this node nor a gateway has reached a server lately.
    pub(super) fn is_in_outage(&self) -> bool {
        let seen_at = *self.outage_seen_at.lock();
        seen_at.is_some_and(|at| at.elapsed() < OUTAGE_MAX_AGE)
    }

    /// Finds out whether an outage goes on, so that no flow has to wait for that.
    pub(super) async fn review_outage(&self) {
        if self.is_in_outage() {
            let _ = self.refresh(ALL).await;
        }
    }

    /// The newer one of a datacenter's own entry and its part of the entry for all.
    fn last_known(&self, from: &str) -> Option<Arc<Exports>> {
        let cached = self.cached.lock();
        let both = [from, ALL].into_iter().filter_map(|key| cached.get(key));
        let newest = both.max_by_key(|entry| entry.at)?;
        if newest.at.elapsed() >= MAX_OUTAGE {
            return None;
        }
        if from == ALL {
            return Some(newest.exports.clone());
        }
        Some(Arc::new(newest.exports.to_datacenter(from)))
    }

    async fn refresh(&self, from: &str) -> Result<Arc<Exports>, ExportsError> {
        let at = Instant::now();
        let answer = self.ask_all(from).await;
        let is_outage = matches!(answer, Err(ExportsError::NoServer));
        let before = std::mem::replace(
            &mut *self.outage_seen_at.lock(),
            is_outage.then(Instant::now),
        );
        if is_outage
            && before.is_none()
            && self
                .last_known(ALL)
                .is_some_and(|exports| !exports.is_empty())
        {
            tracing::warn!(
                minutes = MAX_OUTAGE.as_secs() / 60,
                "no server answers; accepting connections that the last known exports allow, for a limited time"
            );
        }

        let exports = Arc::new(Exports::of(&answer?));
        let entry = CachedExports {
            at,
            exports: exports.clone(),
        };
        self.cached.lock().insert(from.to_owned(), entry);
        Ok(exports)
    }

    /// The first answer of the servers, directly or through a gateway.
    async fn ask_all(&self, from: &str) -> Result<ExportsReply, ExportsError> {
        let mut direct = std::pin::pin!(self.ask_servers(from, REQUEST_TIMEOUT));
        let first = timeout(HEAD_START, &mut direct).await;
        let is_pending = first.is_err();
        match first {
            Ok(Err(ExportsError::NoServer)) | Err(_) => {}
            Ok(answer) => return answer,
        }

        let gateways = self.gateways.get().map(|all| all()).unwrap_or_default();
        let asked = gateways.into_iter().map(|(_, it)| ask_gateway(it, from));
        let relayed = FuturesUnordered::from_iter(asked).take_until(sleep(REQUEST_TIMEOUT));
        let direct = futures::stream::once(direct).take(is_pending.into());
        let mut answers = std::pin::pin!(futures::stream::select(direct, relayed));
        let mut error = ExportsError::NoServer;
        while let Some(answer) = answers.next().await {
            match answer {
                Ok(reply) => return Ok(reply),
                Err(ExportsError::NoServer) => {}
                Err(refused) => error = refused,
            }
        }
        Err(error)
    }

    async fn ask_servers(
        &self,
        from: &str,
        within: Duration,
    ) -> Result<ExportsReply, ExportsError> {
        let meta = Meta {
            from: Some(from.to_owned()).filter(|from| from != ALL),
            ..Meta::default()
        };
        let mut client = StatusClient::new(self.servers.clone());
        let request = client.exports(meta.request(ExportsRequest::default()));
        match timeout(within, request).await {
            Ok(Ok(reply)) => Ok(reply.into_inner()),
            Ok(Err(status)) if Reason::from_status(&status) == Reason::Denied => {
                Err(ExportsError::Refused(status.message().to_owned()))
            }
            Ok(Err(_)) | Err(_) => Err(ExportsError::NoServer),
        }
    }

    /// Answers [`tunnel::EXPORTS`] at a gateway.
    pub(super) async fn relay(&self, request: Request) -> Response {
        let importer = request.headers().get(tunnel::IMPORTER);
        let Some((importer, from)) = importer.and_then(|value| Some((value, value.to_str().ok()?)))
        else {
            return Reason::Invalid
                .status("the request names no importer")
                .into_http();
        };
        let (mark, mut response) = match self.ask_servers(from, RELAYED_TIMEOUT).await {
            Ok(reply) => {
                let body = Full::new(bytes::Bytes::from(reply.encode_to_vec()));
                (tunnel::IMPORTER, Response::new(Body::new(body)))
            }
            Err(ExportsError::NoServer) => (tunnel::ISOLATED, Response::default()),
            Err(error) => return Reason::Refused.status(error.to_string()).into_http(),
        };
        response.headers_mut().insert(mark, importer.clone());
        response
    }

    /// Whether a datacenter may connect to anything. Without an answer from the servers this is
    /// assumed, so that allowed flows continue.
    pub(super) async fn may_connect(&self, from: &str) -> bool {
        let known = self
            .cached
            .lock()
            .get(from)
            .is_some_and(|cached| !cached.exports.is_empty());
        known
            || !self
                .get(from, EXPORTS_MAX_AGE)
                .await
                .is_ok_and(|exports| exports.is_empty())
    }

    /// Evicts entries that were not used lately, except for these datacenters. Those that an outage
    /// would need stay.
    pub(super) fn evict(&self, used: &[String]) {
        let mut cached = self.cached.lock();
        let for_all = cached.get(ALL).map(|entry| entry.at);
        cached.retain(|from, entry| {
            let is_last_known = for_all.is_none_or(|at| entry.at >= at);
            let lifetime = if is_last_known {
                MAX_OUTAGE
            } else {
                CACHE_IDLE_TIMEOUT
            };
            used.contains(from) || entry.at.elapsed() < lifetime
        });
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, Ordering};

    use causeway_proto::status::ExportRule;
    use tokio::time::advance;

    use super::*;

    fn exporting(services: &[(&str, &str)]) -> ExportsReply {
        let rule = |(datacenter, service): &(&str, &str)| ExportRule {
            datacenter: (*datacenter).to_owned(),
            services: vec![(*service).to_owned()],
            operations: vec![tunnel::CONNECT.to_owned()],
            ..ExportRule::default()
        };
        ExportsReply {
            rules: services.iter().map(rule).collect(),
            ..ExportsReply::default()
        }
    }

    fn without_servers() -> ExportsCache {
        ExportsCache::new(Channel::from_fn(|_| std::future::pending()))
    }

    /// A node whose servers have gone silent, and that has this one gateway.
    fn cut_off(gateway: Channel) -> ExportsCache {
        let cache = without_servers();
        let gateways = Arc::new(move || vec![("gw".to_owned(), gateway.clone())]);
        assert!(cache.gateways.set(gateways).is_ok());
        let known = CachedExports {
            at: Instant::now(),
            exports: Arc::new(Exports::of(&exporting(&[("dc1", "db"), ("dc3", "mail")]))),
        };
        cache.cached.lock().insert(ALL.to_owned(), known);
        cache
    }

    async fn allows(cache: &ExportsCache, service: &str) -> bool {
        let exports = cache.get("dc1", EXPORTS_MAX_AGE).await;
        exports.is_ok_and(|it| it.allow(service))
    }

    #[tokio::test(start_paused = true)]
    async fn the_last_known_exports_count_for_a_limited_time() {
        let gateway =
            Channel::from_fn(|request| async { Ok(without_servers().relay(request).await) });
        let cache = cut_off(gateway);
        assert!(allows(&cache, "db").await);
        let known_at = Instant::now();
        assert!(
            !allows(&cache, "mail").await,
            "it is for another datacenter"
        );
        assert_eq!(Instant::now(), known_at, "only the first flow waits");

        advance(MAX_OUTAGE - CACHE_IDLE_TIMEOUT).await;
        cache.evict(&[]);
        assert!(allows(&cache, "db").await);
        advance(CACHE_IDLE_TIMEOUT).await;
        assert!(!allows(&cache, "db").await);
    }

    #[tokio::test(start_paused = true)]
    async fn a_withdrawal_arrives_through_a_gateway_that_reaches_a_server() {
        let has_server = Arc::new(AtomicBool::new(false));
        let switch = has_server.clone();
        let cache = cut_off(Channel::from_fn(move |request| {
            let has_server = has_server.load(Ordering::Relaxed);
            async move {
                if !has_server {
                    return Ok(without_servers().relay(request).await);
                }
                let body = bytes::Bytes::from(exporting(&[("dc1", "web")]).encode_to_vec());
                let response = http::Response::builder().header(tunnel::IMPORTER, "dc1");
                Ok(response.body(Body::new(Full::new(body))).unwrap())
            }
        }));
        assert!(allows(&cache, "db").await);
        switch.store(true, Ordering::Relaxed);
        cache.review_outage().await;
        assert!(!allows(&cache, "db").await);
        assert!(allows(&cache, "web").await);
    }

    #[tokio::test(start_paused = true)]
    async fn a_gateway_that_cannot_tell_is_no_evidence_of_an_outage() {
        let earlier_release = Channel::closed(tonic::Status::unimplemented("no such method"));
        assert!(!allows(&cut_off(earlier_release), "db").await);
    }
}
