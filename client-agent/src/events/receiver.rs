//! The task that receives events from gossip, and the creation of new events.
#![allow(clippy::disallowed_methods, reason = "owns a task and draws ids")]

use std::sync::Arc;

use causeway_proto::channel::Channel;
use causeway_proto::event::events_server::{Events as Service, EventsServer};
use causeway_proto::event::{FireReply, FireRequest};
use causeway_proto::rejection::Reason;
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::{broadcast, watch};
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status};

use super::{
    Event, EventBroadcaster, EventError, Filters, REMOTE_EXEC_EVENT, Ring, VERSION, from_message,
};
use crate::registry::Registry;

/// Capacity of the queue for remote execution. A slower receiver misses the oldest events.
const EXEC_QUEUE_CAPACITY: usize = 16;

/// Whether filters match this node and its current services.
pub type Services = Arc<dyn Fn(&Filters) -> bool + Send + Sync>;

struct Inner {
    air: Arc<dyn EventBroadcaster>,
    ring: watch::Sender<Ring>,
    calls: broadcast::Sender<Arc<Event>>,
}

/// The events of this agent. Cheap to clone; clones share the state.
#[derive(Clone)]
pub struct Events(Arc<Inner>);

impl std::fmt::Debug for Events {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Events")
    }
}

impl Events {
    /// Starts to collect events for this node. The task ends with `stop` or when gossip ends.
    pub fn start(
        air: Arc<dyn EventBroadcaster>,
        received: broadcast::Receiver<Arc<Event>>,
        node: String,
        registry: Registry,
        stop: CancellationToken,
    ) -> Self {
        Self::start_with(air, received, is_meant(node, registry), stop)
    }

    /// As [`Events::start`], with another way to match filters.
    pub(crate) fn start_with(
        air: Arc<dyn EventBroadcaster>,
        received: broadcast::Receiver<Arc<Event>>,
        meant: Services,
        stop: CancellationToken,
    ) -> Self {
        let events = Self(Arc::new(Inner {
            air,
            ring: watch::Sender::new(Ring::default()),
            calls: broadcast::Sender::new(EXEC_QUEUE_CAPACITY),
        }));
        let keeper = events.clone();
        tokio::spawn(async move {
            stop.run_until_cancelled(keeper.receive_events(received, meant))
                .await;
        });
        events
    }

    async fn receive_events(self, mut received: broadcast::Receiver<Arc<Event>>, meant: Services) {
        loop {
            let event = match received.recv().await {
                Ok(event) => event,
                Err(RecvError::Lagged(missed)) => {
                    tracing::warn!(
                        missed,
                        "user events dropped: they arrived faster than they were handled"
                    );
                    continue;
                }
                Err(RecvError::Closed) => return,
            };
            if event.version > VERSION {
                tracing::warn!(
                    name = event.name,
                    version = event.version,
                    "ignored a user event in a newer format; upgrade this agent"
                );
                continue;
            }

            match Filters::of(&event) {
                Ok(filters) if !meant(&filters) => continue,
                Ok(_) if event.name == REMOTE_EXEC_EVENT => {
                    // Fails if remote execution is off.
                    let _ = self.0.calls.send(event);
                    continue;
                }
                Ok(_) => {}
                Err(error) => {
                    tracing::warn!(name = event.name, %error, "ignored a user event with an invalid filter");
                    continue;
                }
            }

            tracing::debug!(
                name = event.name,
                id = causeway_util::uuid::format(event.id),
                "user event received"
            );
            metrics::counter!("causeway_events_received_total").increment(1);
            self.0.ring.send_modify(|ring| ring.push(event));
        }
    }

    /// A new event with a random ID.
    pub fn draft(name: String, payload: Vec<u8>) -> Event {
        Event {
            id: super::ring::new_id(rand::random()),
            name,
            payload,
            version: VERSION,
            ..Event::default()
        }
    }

    /// Validates an event, except for its size, which is checked where it is fired.
    pub fn check(event: &Event) -> Result<(), EventError> {
        if event.name.is_empty() {
            return Err(EventError::NoName);
        }
        Filters::of(event)?;
        Ok(())
    }

    /// Fires an event in this datacenter.
    pub async fn fire(&self, event: Event) -> Result<(), EventError> {
        Self::check(&event)?;
        self.0.air.fire(event).await?;
        metrics::counter!("causeway_events_fired_total").increment(1);
        Ok(())
    }

    /// The latest events, with notification of changes.
    pub fn watch(&self) -> watch::Receiver<Ring> {
        self.0.ring.subscribe()
    }

    /// Events for remote execution on this node.
    pub fn calls(&self) -> broadcast::Receiver<Arc<Event>> {
        self.0.calls.subscribe()
    }

    /// The service `Events`, for the server in this process: other datacenters fire events here.
    pub fn channel(&self) -> Channel {
        Channel::new(EventsServer::new(self.clone()))
    }
}

fn is_meant(node: String, registry: Registry) -> Services {
    Arc::new(move |filters| {
        let local = registry.snapshot();
        filters.take(
            &node,
            local
                .services
                .iter()
                .map(|(id, s)| (id.as_str(), s.service.tags.as_slice())),
        )
    })
}

#[tonic::async_trait]
impl Service for Events {
    async fn fire(&self, request: Request<FireRequest>) -> Result<Response<FireReply>, Status> {
        let message = request
            .into_inner()
            .event
            .ok_or_else(|| Reason::Invalid.status("an event is missing"))?;
        let event = from_message(message).map_err(|e| Reason::Invalid.status(e.to_string()))?;
        Events::fire(self, event)
            .await
            .map_err(|e| Reason::Refused.status(e.to_string()))?;
        Ok(Response::new(FireReply {}))
    }
}
