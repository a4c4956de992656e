//! Ring buffer of the latest events, with the index for blocking queries.

use std::collections::VecDeque;
use std::sync::Arc;

use super::Event;

/// Number of events kept, as in Consul.
pub const MAX_EVENTS: usize = 256;

/// The latest events for this agent, oldest first.
#[derive(Debug, Default)]
pub struct Ring(VecDeque<Arc<Event>>);

/// Consul's index of an event: the XOR of its UUID's halves. It identifies the event, but does not
/// increase.
pub fn index(event: &Event) -> u64 {
    (event.id >> 64) as u64 ^ event.id as u64
}

/// Makes an event's ID of random bits. Clients compute its [`index`] themselves, so the halves differ
/// only in their last 46 bits. That gives at most 14 digits, which Lua prints without rounding.
pub(super) fn new_id(random: u128) -> u128 {
    const LAST_BITS: u128 = (1 << 46) - 1;
    random >> 64 << 64 | (random >> 64) ^ (random & LAST_BITS)
}

impl Ring {
    /// Adds an event, in place of the oldest one if the buffer is full.
    pub fn push(&mut self, event: Arc<Event>) {
        if self.0.len() >= MAX_EVENTS {
            self.0.pop_front();
        }
        self.0.push_back(event);
    }

    /// The events of this name (empty: all), and the index of the last one; 1 if there is none.
    pub fn list(&self, name: &str) -> (Vec<Arc<Event>>, u64) {
        let named = |event: &&Arc<Event>| name.is_empty() || event.name == name;
        let list: Vec<_> = self.0.iter().filter(named).cloned().collect();
        let index = list.last().map_or(1, |event| index(event));
        (list, index)
    }
}
