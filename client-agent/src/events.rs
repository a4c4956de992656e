//! User events: fired in this or another datacenter, spread by gossip. Each agent keeps the latest
//! [`ring::MAX_EVENTS`] that match it.
//!
//! The firing agent validates the [`filter`]s, so that the user sees mistakes. Each receiving agent
//! applies them to its own name and its current services. [`receiver::Events`] is the interface for
//! the rest of the agent.

pub mod filter;
pub mod receiver;
pub mod ring;

#[cfg(any(test, fuzzing, feature = "testing"))]
pub mod fake;
#[cfg(test)]
mod tests;

pub use causeway_gossip::{Event, FireError};
use causeway_proto::event::Event as Message;
use causeway_util::uuid;
pub use filter::{FilterError, Filters};
use futures::future::BoxFuture;
pub use receiver::Events;
pub use ring::Ring;

/// The supported version of the event format.
pub const VERSION: u8 = 1;
/// Consul's event for remote execution. It goes to [`crate::exec`] and is not listed.
const REMOTE_EXEC_EVENT: &str = "_rexec";

/// Broadcasts events to the datacenter: gossip, or a fake in tests.
pub trait EventBroadcaster: Send + Sync + 'static {
    /// Sends an event to all agents of the datacenter.
    fn fire(&self, event: Event) -> BoxFuture<'_, Result<(), FireError>>;
}

impl EventBroadcaster for causeway_gossip::Gossip {
    fn fire(&self, event: Event) -> BoxFuture<'_, Result<(), FireError>> {
        Box::pin(self.fire(event))
    }
}

/// Why an event was refused.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum EventError {
    /// The event has no name.
    #[error("User event missing name")]
    NoName,
    /// A filter is invalid.
    #[error(transparent)]
    Filter(#[from] FilterError),
    /// Gossip refused the event.
    #[error(transparent)]
    Fire(#[from] FireError),
    /// A message from another datacenter is invalid.
    #[error("the event has a bad {0}")]
    Bad(&'static str),
}

/// Encodes an event for another datacenter.
pub fn to_message(event: &Event) -> Message {
    Message {
        id: uuid::format(event.id),
        name: event.name.clone(),
        payload: event.payload.clone(),
        node_filter: event.node_filter.clone(),
        service_filter: event.service_filter.clone(),
        tag_filter: event.tag_filter.clone(),
        version: event.version.into(),
        ltime: event.ltime,
    }
}

/// Decodes an event from another datacenter.
pub fn from_message(message: Message) -> Result<Event, EventError> {
    Ok(Event {
        id: uuid::parse(&message.id).ok_or(EventError::Bad("id"))?,
        name: message.name,
        payload: message.payload,
        node_filter: message.node_filter,
        service_filter: message.service_filter,
        tag_filter: message.tag_filter,
        version: u8::try_from(message.version).map_err(|_| EventError::Bad("version"))?,
        ltime: 0,
    })
}
