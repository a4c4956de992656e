//! Remembers of which flows this node has taken the early bytes, and of which it never will.
//!
//! A caller that has lost its first stream asks the nodes that it had named. It sends the bytes
//! elsewhere only if each of them [renounces](EarlyBytes::renounce) them.

use std::collections::HashMap;
use std::time::Duration;

use tokio::time::Instant;

use crate::carrier::flow_task::OPEN_TIMEOUT;
use crate::frame::FlowId;

/// A caller gives up [`OPEN_TIMEOUT`] after its flow began, so it uses no answer about an older one.
/// The further second allows for clocks that run at different speeds.
const TAKEN_TIME: Duration = OPEN_TIMEOUT.saturating_add(Duration::from_secs(1));
/// The time for which a first stream may still be on its way, as in a gateway that stands still.
const RENOUNCED_TIME: Duration = Duration::from_secs(900);
/// Maximum number of flows of one datacenter that are remembered.
const MAX_FLOWS: usize = 200_000;

struct Entry {
    is_taken: bool,
    until: Instant,
}

#[derive(Default)]
pub(super) struct EarlyBytes {
    by_datacenter: HashMap<String, HashMap<FlowId, Entry>>,
}

impl EarlyBytes {
    /// Returns whether this node may deliver the early bytes of a flow.
    pub(super) fn take(&mut self, now: Instant, from: &str, id: FlowId) -> bool {
        let flows = self.by_datacenter.entry(from.to_owned()).or_default();
        if flows.len() >= MAX_FLOWS || flows.contains_key(&id) {
            return false;
        }
        let entry = Entry {
            is_taken: true,
            until: now + TAKEN_TIME,
        };
        flows.insert(id, entry);
        true
    }

    /// Returns whether this process has certainly not taken the early bytes of a flow, and never will.
    pub(super) fn renounce(&mut self, now: Instant, from: &str, id: FlowId) -> bool {
        let flows = self.by_datacenter.entry(from.to_owned()).or_default();
        if let Some(entry) = flows.get(&id) {
            return !entry.is_taken;
        }
        if flows.len() >= MAX_FLOWS {
            return false;
        }
        let entry = Entry {
            is_taken: false,
            until: now + RENOUNCED_TIME,
        };
        flows.insert(id, entry);
        true
    }

    pub(super) fn expire(&mut self, now: Instant) {
        self.by_datacenter.retain(|_, flows| {
            flows.retain(|_, entry| now < entry.until);
            !flows.is_empty()
        });
    }
}

#[cfg(test)]
#[allow(clippy::disallowed_methods, reason = "any instant will do")]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn early_bytes_are_either_taken_once_or_renounced() {
        let now = Instant::now();
        let (taken, late) = (FlowId([1; 16]), FlowId([2; 16]));
        let mut early = EarlyBytes::default();
        assert!(early.take(now, "dc1", taken));
        assert!(early.renounce(now, "dc1", late));
        early.expire(now + OPEN_TIMEOUT);
        assert!(!early.take(now + OPEN_TIMEOUT, "dc1", taken));
        assert!(!early.renounce(now + OPEN_TIMEOUT, "dc1", taken));
        assert!(early.renounce(now + OPEN_TIMEOUT, "dc1", late));

        let much_later = now + RENOUNCED_TIME - Duration::from_secs(1);
        early.expire(much_later);
        assert!(!early.take(much_later, "dc1", late));
        early.expire(now + RENOUNCED_TIME);
        assert!(early.by_datacenter.is_empty());
    }
}
