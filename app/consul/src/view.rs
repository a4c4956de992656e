//! Views of a Consul datacenter: watches a topic, and sends its whole content
//! after each change.

use std::collections::VecDeque;
use std::hash::{BuildHasher as _, RandomState};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use causeway_api::documents::catalog as documents;
use causeway_proto::catalog::ServiceHealth;
use causeway_proto::meta::{Consistency, MAX_WAIT, Meta, ResponseMeta};
use causeway_proto::rejection::Reason;
use causeway_proto::view::view_event::Change;
use causeway_proto::view::{
    Heartbeat, NamesChange, NodeChange, ServiceHealthChange, SubscribeRequest, TopicKind, ViewEvent,
};
use causeway_util::clock::millis;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use parking_lot::Mutex;
use prost::Message as _;
use serde::de::IgnoredAny;
use tokio::time::{Instant, Interval, MissedTickBehavior};
use tonic::{Response, Status};

use super::client::{Consul, ConsulResponse, Found, Reserved};
use super::read::Read;
use super::watch::{Detector, Watch, Watches};

const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum size of an event in bytes, unless a single instance is larger.
const MAX_EVENT_BYTES: usize = 512 << 10;

/// The read that has the content of a topic.
fn read_of(request: &SubscribeRequest) -> Result<Read, Status> {
    let key = &request.key;
    match request.kind() {
        TopicKind::ServiceNames => Ok(Read::catalog("/v1/catalog/services")),
        TopicKind::Unspecified => Err(Reason::Invalid
            .status("this gateway does not know the kind of view; ask one of a newer version")),
        _ if key.is_empty() => {
            Err(Reason::Invalid.status("a view of a service or node needs its name in \"key\""))
        }
        TopicKind::ServiceHealth => Ok(Read::service("/v1/health/service/", key)),
        TopicKind::Node => Ok(Read::node("/v1/catalog/node/", key)),
    }
}

/// Splits the content of a topic into chunks.
fn changes(kind: TopicKind, consul: &Consul, body: Option<Bytes>) -> Result<Vec<Change>, Status> {
    Ok(match kind {
        TopicKind::ServiceHealth => health_chunks(
            consul
                .parse::<Vec<documents::ServiceHealth>>(body)?
                .into_iter()
                .map(Into::into),
        ),
        TopicKind::Node => {
            let node = consul
                .parse::<documents::NodeServices>(body)?
                .node
                .map(Into::into);
            vec![Change::Node(NodeChange { node })]
        }
        _ => {
            let names: std::collections::BTreeMap<String, IgnoredAny> = consul.parse(body)?;
            vec![Change::Names(NamesChange {
                upsert: names.into_keys().collect(),
                remove: Vec::new(),
            })]
        }
    })
}

fn health_chunks(instances: impl Iterator<Item = ServiceHealth>) -> Vec<Change> {
    let mut chunks = Vec::new();
    let mut chunk = ServiceHealthChange::default();
    let mut size = 0;
    for instance in instances {
        let more = instance.encoded_len() + 8;
        if size > 0 && size + more > MAX_EVENT_BYTES {
            chunks.push(Change::ServiceHealth(std::mem::take(&mut chunk)));
            size = 0;
        }
        size += more;
        chunk.upsert.push(instance);
    }
    chunks.push(Change::ServiceHealth(chunk));
    chunks
}

/// Events for the whole content: the first resets the view, the last completes it.
fn events(index: u64, changes: Vec<Change>) -> VecDeque<ViewEvent> {
    let last = changes.len().saturating_sub(1);
    let event = |(at, change)| ViewEvent {
        filtered: false,
        index,
        reset: at == 0,
        complete: at == last,
        change: Some(change),
    };
    changes.into_iter().enumerate().map(event).collect()
}

type PendingResponse = BoxFuture<'static, (Result<Found, Status>, Watch)>;

struct Follower {
    watches: Arc<Watches>,
    kind: TopicKind,
    /// The query in progress.
    pending: PendingResponse,
    heartbeat: Interval,
    /// Hash of the last response, in place of a copy for as long as the view is open.
    last_hash: Option<u64>,
    hasher: RandomState,
    index: u64,
    last_contact: Duration,
    detector: Arc<Mutex<Detector>>,
    /// The last time at which the content was known to be that of Consul's server.
    confirmed_at: Instant,
    due: VecDeque<ViewEvent>,
    /// Memory reserved for `due`.
    reserved: Reserved,
}

fn next_response(mut watch: Watch, index: u64) -> PendingResponse {
    Box::pin(async move { (watch.next(index, MAX_WAIT).await, watch) })
}

impl Follower {
    /// Queues the events of a response, and starts the next query.
    fn accept(&mut self, found: Found, watch: Watch) -> Result<(), Status> {
        let ConsulResponse {
            content,
            meta,
            reserved,
            ..
        } = found;
        // A lower index comes from another server or a restored state: start over, as Consul's
        // clients do.
        let next = if meta.index < self.index {
            0
        } else {
            meta.index.max(1)
        };
        (self.index, self.last_contact) = (meta.index, meta.last_contact);
        self.confirmed_at = Instant::now();
        self.pending = next_response(watch, next);
        let hash = Some(self.hasher.hash_one(&content));
        if self.last_hash != hash {
            self.due = events(
                self.index,
                changes(self.kind, &self.watches.consul, content)?,
            );
            (self.last_hash, self.reserved) = (hash, reserved);
        }
        Ok(())
    }

    /// The time by which the content may lag behind Consul's leader.
    fn staleness(&mut self, now: Instant) -> Duration {
        let detector = *self.detector.lock();
        if let Some(until) = self.watches.noticed_until(detector, now) {
            self.confirmed_at = self.confirmed_at.max(until);
        }
        let of_servers = self.last_contact.max(self.watches.last_contact());
        of_servers.saturating_add(now.saturating_duration_since(self.confirmed_at))
    }

    async fn next(&mut self) -> Result<ViewEvent, Status> {
        loop {
            if let Some(event) = self.due.pop_front() {
                return Ok(event);
            }

            self.reserved = Reserved::default();
            tokio::select! {
                biased;
                (answer, watch) = &mut self.pending => self.accept(answer?, watch)?,
                _ = self.heartbeat.tick() => {
                    let last_contact = self.staleness(Instant::now());
                    let last_contact_ms = millis(last_contact);
                    let change = Some(Change::Heartbeat(Heartbeat { last_contact_ms, ..Default::default() }));
                    return Ok(ViewEvent { filtered: false, index: self.index, reset: false, complete: false, change });
                }
            }
        }
    }
}

/// Streams the events of a view. Ends with an error if the agent is unreachable, so that readers
/// know that their copy is stale.
///
/// It returns only when it has the first snapshot, since callers take an open stream and its
/// heartbeats for proof that their copy is current.
pub(super) async fn follow(
    watches: Arc<Watches>,
    request: &SubscribeRequest,
    from: Option<String>,
) -> Result<Response<BoxStream<'static, Result<ViewEvent, Status>>>, Status> {
    // Stale reads state their age, and continue without a leader.
    let meta = Meta {
        consistency: Consistency::Stale,
        from,
        ..Meta::default()
    };
    let mut watch = watches.watch(read_of(request)?, meta);
    let first = watch.next(0, MAX_WAIT).await?;
    let head = ResponseMeta {
        known_leader: true,
        last_contact: first.meta.last_contact,
        ..ResponseMeta::default()
    };
    let mut heartbeat = tokio::time::interval(HEARTBEAT_INTERVAL);
    heartbeat.set_missed_tick_behavior(MissedTickBehavior::Delay);
    heartbeat.reset();

    let mut follower = Follower {
        pending: Box::pin(std::future::pending()),
        watches,
        kind: request.kind(),
        heartbeat,
        last_hash: None,
        hasher: RandomState::new(),
        index: 0,
        last_contact: Duration::ZERO,
        detector: Arc::clone(&watch.detector),
        confirmed_at: Instant::now(),
        due: VecDeque::new(),
        reserved: Reserved::default(),
    };
    follower.accept(first, watch)?;
    let stream: BoxStream<'static, _> = Box::pin(futures::stream::unfold(
        Some(follower),
        |follower| async move {
            let mut follower = follower?;
            match follower.next().await {
                Ok(event) => Some((Ok(event), Some(follower))),
                Err(status) => Some((Err(status), None)),
            }
        },
    ));
    Ok(head.response(stream))
}

#[cfg(test)]
mod tests {
    use causeway_proto::catalog::Service;

    use super::*;

    #[test]
    fn large_services_are_split_into_chunks() {
        let instance = |n: usize| ServiceHealth {
            service: Some(Service {
                id: format!("{n}{}", "x".repeat(200_000)),
                ..Service::default()
            }),
            ..ServiceHealth::default()
        };
        let events = events(7, health_chunks((0..5).map(instance)));
        let flags: Vec<_> = events
            .iter()
            .map(|event| (event.reset, event.complete))
            .collect();
        assert_eq!(flags, [(true, false), (false, false), (false, true)]);
        assert!(
            events
                .iter()
                .all(|event| event.encoded_len() < MAX_EVENT_BYTES + 1024 && event.index == 7)
        );
        let empty = super::events(1, health_chunks(std::iter::empty()));
        assert_eq!(
            (empty.len(), empty[0].reset, empty[0].complete),
            (1, true, true)
        );
    }
}
