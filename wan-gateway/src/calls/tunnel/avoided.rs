//! Remembers the paths that lead to an isolated gateway of another datacenter, so that flows take the
//! others.
//!
//! A gateway that hears from no leader cannot know whether it is cut off, or whether the servers are
//! down. It only says so in its responses. Its callers try each other path once, and use it all the
//! same if none is better.

use std::time::Duration;

use tokio::time::Instant;

use crate::link::ConnId;

/// The time for which a path is avoided after its last such response.
const AVOID_TIME: Duration = Duration::from_secs(60);

/// A way for a flow's stream out of this gateway.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum PathId {
    /// A connection for flows, by its number.
    Connection(u64),
    Link(ConnId),
    /// Another gateway of this datacenter, by its name.
    Sibling(String),
}

/// The avoided paths to one datacenter.
#[derive(Debug, Clone, Default)]
pub(super) struct Avoided(Vec<(PathId, Instant)>);

impl Avoided {
    /// Records the response on a path.
    pub(super) fn record(&mut self, now: Instant, path: PathId, is_isolated: bool) {
        self.0.retain(|(other, end)| now < *end && *other != path);
        self.0
            .extend(is_isolated.then_some((path, now + AVOID_TIME)));
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn has(&self, now: Instant, path: &PathId) -> bool {
        self.0
            .iter()
            .any(|(other, end)| other == path && now < *end)
    }
}
