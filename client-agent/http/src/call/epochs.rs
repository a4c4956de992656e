//! Computes the index of a response that can change without the catalog.
//!
//! The low bits of such an index are the catalog's index. The high bits number an *epoch*: a period in
//! which the agent's part of the response stays the same. An epoch ends when the resolver changes its
//! decision, and when the [`Variant`] of the request changes. A blocking query with an index of
//! another epoch returns at once.
//!
//! An index has 46 bits, and thus at most 14 decimal digits, because Lua rounds longer numbers.

mod histories;

use std::hash::{DefaultHasher, Hash, Hasher};
use std::time::Duration;

use causeway_agent::resolver::TargetId;

pub use self::histories::Histories;
pub(crate) use self::histories::Watcher;

/// Low bits of an index that hold the catalog's index.
const INDEX_BITS: u32 = 36;
const INDEX_MASK: u64 = (1 << INDEX_BITS) - 1;
/// Number of distinct epochs. Their ten bits have 64 more values, which [`epoch_bits`] leaves out.
const EPOCH_COUNT: u64 = 960;
/// The indexes with an epoch of release 0.6.0 and earlier are below this.
const EARLIER_INDEX_LIMIT: u64 = 1 << 53;
/// Delay of the response to an index that is higher than this agent's, as after its restart. A client
/// that keeps its highest index must not spin.
const FOREIGN_INDEX_DELAY: Duration = Duration::from_millis(200);

/// The ways in which the response to one request differs from the usual one.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Variant {
    target: Option<TargetId>,
    corrections: u64,
    additions: Option<u64>,
    is_unread: bool,
    /// The number of times that the catalog's index has fallen, as after a restore.
    falls: u64,
}

/// What the agent remembers of its responses to one request.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct History {
    last: Variant,
    /// The number of epochs that this request is ahead of the resolver's.
    changes: u64,
    /// The resolver's epoch in the last index that had one.
    resolver_epoch: u64,
}

/// A request, and the resolver's decision about it.
#[derive(Debug, Clone, Default)]
pub(crate) struct Asked {
    /// The client's index, or 0.
    pub(crate) index: u64,
    pub(crate) epoch: u64,
    /// Whether the response has other data than the catalog that the request names.
    pub(crate) is_diverted: bool,
    /// The target of a client that cannot follow the decision.
    pub(crate) target: Option<TargetId>,
}

/// What the client has when its query begins.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Seen {
    /// The catalog's index to wait on; 0: the response is due.
    pub(crate) index: u64,
    /// See [`List::corrections`].
    pub(crate) corrections: u64,
    /// See [`List::additions`].
    pub(crate) additions: Option<u64>,
    falls: u64,
}

/// The content of a response.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct List {
    /// The catalog's index.
    pub(crate) index: u64,
    /// The fingerprint of the agent's corrections of health, or 0.
    pub(crate) corrections: u64,
    /// The fingerprint of what the agent adds: the address at which it offers another datacenter's
    /// instances, or the names of `Listed` entries. `None`: as in the last response.
    pub(crate) additions: Option<u64>,
    /// Whether the target could not be read, so that the local instances stand in for it.
    pub(crate) is_unread: bool,
}

/// The index of a response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Index {
    pub(crate) value: u64,
    /// The time for which the response is held back.
    pub(crate) delay: Duration,
}

impl History {
    /// The epoch that indexes carry; `None`: they are the catalog's own.
    fn epoch(&self, asked: &Asked) -> Option<u64> {
        // A client that has followed a failover keeps getting indexes with an epoch, so that they do
        // not fall when the service comes back.
        let is_needed = asked.is_diverted
            || has_epoch(asked.index)
            || self.last.corrections != 0
            // The first address is no change.
            || self.last.additions.is_some() && self.changes > 1;
        is_needed.then(|| asked.epoch + self.changes)
    }

    fn with(&self, last: Variant) -> Self {
        let changes = self.changes + u64::from(last != self.last);
        Self {
            last,
            changes,
            ..*self
        }
    }

    fn with_decision(&self, asked: &Asked) -> Self {
        let mut next = self.with(Variant {
            target: asked.target.clone(),
            ..self.last.clone()
        });
        // The resolver's epoch falls if a change of permissions gives the token decisions of its own,
        // which have not counted the earlier moves. The client's epoch must still rise.
        if asked.epoch < self.resolver_epoch {
            next.changes += self.resolver_epoch - asked.epoch + 1;
            next.resolver_epoch = asked.epoch;
        }
        next
    }

    /// What the client's index stands for. It is valid only in the epoch that it came from.
    pub(crate) fn seen(&self, asked: &Asked) -> Seen {
        let index = match self.with_decision(asked).epoch(asked) {
            _ if self.last.is_unread => 0,
            Some(epoch) if is_of_epoch(asked.index, epoch) => asked.index & INDEX_MASK,
            Some(_) => 0,
            None => asked.index,
        };
        Seen {
            index,
            corrections: self.last.corrections,
            additions: self.last.additions,
            falls: self.last.falls,
        }
    }

    /// The index of the next response, and the history after it.
    pub(crate) fn respond(&self, asked: &Asked, seen: Seen, list: List) -> (Self, Index) {
        // Without an epoch, the client sees the fall itself, as in Consul.
        let has_fallen = list.index < seen.index && seen.index != asked.index;
        let mut next = self.with_decision(asked).with(Variant {
            target: asked.target.clone(),
            corrections: list.corrections,
            additions: list.additions.or(self.last.additions),
            is_unread: list.is_unread,
            // All clients that wait for the same list count its fall once.
            falls: self.last.falls.max(seen.falls + u64::from(has_fallen)),
        });
        // The client has this epoch from before a restart, when it may have stood for another variant.
        if self.changes == 0
            && next.changes > 0
            && is_of_epoch(asked.index, asked.epoch + next.changes)
        {
            next.changes += 1;
        }

        let epoch = next.epoch(asked).map(epoch_bits);
        if epoch.is_some() {
            next.resolver_epoch = asked.epoch;
        }
        let value = epoch.map_or(list.index, |epoch| {
            epoch << INDEX_BITS | list.index & INDEX_MASK
        });
        let is_foreign = has_epoch(asked.index) && epoch < Some(asked.index >> INDEX_BITS);
        let delay = if is_foreign {
            FOREIGN_INDEX_DELAY
        } else {
            Duration::ZERO
        };
        (next, Index { value, delay })
    }
}

/// The catalog's index of a list that also has the local instances, which another target replaces. It
/// is the sum, so that a blocking query returns when either part changes.
pub(crate) fn index_of_parts(serving: u64, bypassed: Option<u64>) -> u64 {
    serving.max(1).saturating_add(bypassed.unwrap_or_default())
}

pub(crate) fn fingerprint(value: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}

/// Whether an agent has computed this index, and not the catalog.
pub(crate) fn has_epoch(index: u64) -> bool {
    (1 << INDEX_BITS..EARLIER_INDEX_LIMIT).contains(&index)
}

fn is_of_epoch(index: u64, epoch: u64) -> bool {
    index >> INDEX_BITS == epoch_bits(epoch)
}

/// The high bits of an epoch's indexes. They are never a multiple of 16, as they are in the catalog's
/// indexes, and in those of release 0.6.0 and earlier, whose epoch begins at bit 40.
fn epoch_bits(epoch: u64) -> u64 {
    let epoch = epoch % EPOCH_COUNT;
    1 + epoch + epoch / 15
}

#[cfg(test)]
mod tests;
