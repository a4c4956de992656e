//! Tracks which datacenters read this datacenter's services, for operators. Does not affect access.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use bytes::Bytes;
use causeway_proto::catalog::ServiceNodesRequest;
use causeway_proto::health::{ServiceChecksRequest, ServiceHealthRequest};
use causeway_proto::query::ExecuteRemoteRequest;
use causeway_proto::status::Reader;
use causeway_proto::view::{SubscribeRequest, TopicKind};
use causeway_util::clock::millis;

use super::authorize::ABSENT;
use crate::access::frame::message;

/// Upper bound on the tracked pairs of service and datacenter.
const MAX_READERS: usize = 10_000;
/// Upper bound on the length of both names, bytes, since a request may have megabytes.
const MAX_NAMES_BYTES: usize = 512;
/// How long a reader is kept after its last read: the longest blocking query.
const READER_TTL: Duration = Duration::from_secs(600);
/// Interval at which expired readers are evicted while the table is full.
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);

/// The service of a request, in lower case; `None`: none, or not exported.
pub(super) fn service(path: &str, body: &Bytes) -> Option<String> {
    let name = match path.strip_prefix("/causeway.")? {
        "catalog.v1.Catalog/ServiceNodes" => message::<ServiceNodesRequest>(body).ok()?.service,
        "health.v1.Health/ServiceHealth" => message::<ServiceHealthRequest>(body).ok()?.service,
        "health.v1.Health/ServiceChecks" => message::<ServiceChecksRequest>(body).ok()?.service,
        "query.v1.Queries/ExecuteRemote" => {
            message::<ExecuteRemoteRequest>(body)
                .ok()?
                .query?
                .service?
                .service
        }
        "view.v1.Views/Subscribe" => {
            let decoded = message::<SubscribeRequest>(body).ok()?;
            Some(decoded)
                .filter(|decoded| decoded.kind() == TopicKind::ServiceHealth)?
                .key
        }
        _ => return None,
    };
    Some(name.to_lowercase()).filter(|name| !name.is_empty() && name != ABSENT)
}

#[derive(Debug)]
struct Reads {
    /// Responses in progress, mostly views.
    open: usize,
    last: Instant,
}

/// Readers by service and datacenter.
#[derive(Debug, Default)]
pub(super) struct Readers {
    reads: HashMap<(String, String), Reads>,
    /// Last eviction of expired readers.
    swept: Option<Instant>,
}

impl Readers {
    /// Records the start of a response to a datacenter.
    pub(super) fn begin(&mut self, now: Instant, service: &str, datacenter: &str) {
        if service.len() + datacenter.len() > MAX_NAMES_BYTES {
            return;
        }
        let is_due = |at: Instant| now.saturating_duration_since(at) >= SWEEP_INTERVAL;
        if self.reads.len() >= MAX_READERS && self.swept.is_none_or(is_due) {
            self.reads.retain(|_, reads| reads.is_recent(now));
            self.swept = Some(now);
        }
        let key = (service.to_owned(), datacenter.to_owned());
        if self.reads.len() < MAX_READERS || self.reads.contains_key(&key) {
            let reads = self
                .reads
                .entry(key)
                .or_insert(Reads { open: 0, last: now });
            reads.open += 1;
            reads.last = now;
        }
    }

    /// Records the end of a response.
    pub(super) fn end(&mut self, now: Instant, service: &str, datacenter: &str) {
        if let Some(reads) = self
            .reads
            .get_mut(&(service.to_owned(), datacenter.to_owned()))
        {
            reads.open = reads.open.saturating_sub(1);
            reads.last = now;
        }
    }

    /// Datacenters that read a service now, or did recently.
    pub(super) fn of(&self, now: Instant, service: &str) -> Vec<Reader> {
        let service = service.to_lowercase();
        let found = self
            .reads
            .iter()
            .filter(|((name, _), reads)| *name == service && reads.is_recent(now));
        let reader = |((_, datacenter), reads): (&(String, String), &Reads)| Reader {
            datacenter: datacenter.clone(),
            follows: reads.open > 0,
            ago_ms: millis(now.saturating_duration_since(reads.last)),
        };
        merged(found.map(reader))
    }
}

impl Reads {
    fn is_recent(&self, now: Instant) -> bool {
        self.open > 0 || now.saturating_duration_since(self.last) < READER_TTL
    }
}

/// Merges the readers seen by several servers, one for each datacenter.
pub(crate) fn merged(all: impl IntoIterator<Item = Reader>) -> Vec<Reader> {
    let mut found: Vec<Reader> = Vec::new();
    for reader in all {
        match found
            .iter_mut()
            .find(|known| known.datacenter == reader.datacenter)
        {
            Some(known) => {
                known.follows |= reader.follows;
                known.ago_ms = known.ago_ms.min(reader.ago_ms);
            }
            None => found.push(reader),
        }
    }
    found.sort_by(|a, b| a.datacenter.cmp(&b.datacenter));
    found
}

#[cfg(test)]
#[allow(clippy::disallowed_methods, reason = "any instant does")]
mod tests {
    use super::*;
    use crate::access::frame::body;

    #[test]
    fn who_reads_a_service_is_known_for_a_while() {
        let mut readers = Readers::default();
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        readers.begin(at(0), "web", "dc2");
        readers.begin(at(1), "web", "dc3");
        readers.end(at(2), "web", "dc3");
        readers.begin(at(3), "db", "dc2");
        let listed = |readers: &Readers, now| -> Vec<(String, bool, u64)> {
            readers
                .of(now, "Web")
                .into_iter()
                .map(|r| (r.datacenter, r.follows, r.ago_ms))
                .collect()
        };
        assert_eq!(
            listed(&readers, at(4)),
            [("dc2".into(), true, 4000), ("dc3".into(), false, 2000)]
        );
        assert_eq!(listed(&readers, at(603)), [("dc2".into(), true, 603_000)]);
        readers.end(at(604), "web", "dc2");
        assert_eq!(listed(&readers, at(1300)), []);
    }

    #[test]
    fn names_fill_no_memory() {
        let mut readers = Readers::default();
        let now = Instant::now();
        readers.begin(now, &"s".repeat(MAX_NAMES_BYTES), "dc2");
        assert_eq!(readers.reads.len(), 0);
        for n in 0..MAX_READERS + 10 {
            readers.begin(now, &format!("s{n}"), "dc2");
        }
        assert_eq!(readers.reads.len(), MAX_READERS);
        for n in 0..MAX_READERS {
            readers.end(now, &format!("s{n}"), "dc2");
        }
        readers.begin(now + READER_TTL, "web", "dc2");
        assert_eq!(readers.reads.len(), 1);
    }

    #[test]
    fn requests_name_their_service() {
        let view = |kind: TopicKind| {
            body(&SubscribeRequest {
                kind: kind.into(),
                key: "Web".into(),
            })
        };
        let path = "/causeway.view.v1.Views/Subscribe";
        assert_eq!(
            service(path, &view(TopicKind::ServiceHealth)).as_deref(),
            Some("web")
        );
        assert_eq!(service(path, &view(TopicKind::Node)), None);
        let hidden = ServiceHealthRequest {
            service: ABSENT.into(),
            ..ServiceHealthRequest::default()
        };
        assert_eq!(
            service("/causeway.health.v1.Health/ServiceHealth", &body(&hidden)),
            None
        );
    }
}
