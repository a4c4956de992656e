//! Keeps the stale reads of a server's node from going back in time.
//!
//! Consul's servers answer such reads from their own data, which only moves forward. This node also
//! asks other servers, when its own is behind or slow. It must then not return to its own server
//! before that has what the others have answered. The exception is that the other server fails,
//! because a stale read prefers old data to none.

use std::net::SocketAddr;

use causeway_proto::in_process::Progress;
use tokio::time::Instant;

/// What other servers have answered to the stale reads of this node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Floor {
    /// The server to ask until the own one has caught up.
    pub(super) server: SocketAddr,
    /// Whether that server fails to answer, which suspends the floor.
    pub(super) is_silent: bool,
    /// The time of the last answer.
    at: Instant,
    /// The highest index of all answers.
    index: u64,
}

impl Floor {
    pub(super) fn new(server: SocketAddr, index: u64, at: Instant) -> Self {
        Self {
            server,
            is_silent: false,
            at,
            index,
        }
    }

    /// The floor after one more answer. A blocking query may end at a server that has fallen
    /// behind, so an answer without newer data only replaces a silent server.
    pub(super) fn raised(self, answer: Self) -> Self {
        let moves = self.is_silent || answer.index > self.index;
        Self {
            server: if moves { answer.server } else { self.server },
            index: self.index.max(answer.index),
            ..answer
        }
    }

    /// Whether a server has the data of all those answers. The index shows that sooner. The age
    /// also works for an index that is not from the log, such as Consul's during a move.
    pub(super) fn is_reached(&self, by: Progress, now: Instant) -> bool {
        by.index >= self.index || by.age < now.saturating_duration_since(self.at)
    }
}
