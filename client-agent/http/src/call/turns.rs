//! Computes the index of a response that can change without the catalog.
//!
//! The low bits of such an index are the catalog's index. The high bits number a *turn*: a period in
//! which the agent's part of the response stays the same. A turn ends when the resolver changes its
//! decision, and when the [`Variant`] of the request changes. A blocking query with an index of
//! another turn returns at once.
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
/// Number of distinct turns. Their ten bits have 64 more values, which [`turn_bits`] leaves out.
const TURN_COUNT: u64 = 960;
/// The indexes with a turn of release 0.6.0 and earlier are below this.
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
    /// The number of turns that this request is ahead of the resolver's.
    changes: u64,
    /// The resolver's turn in the last index that had one.
    resolver_turn: u64,
}

/// A request, and the resolver's decision about it.
#[derive(Debug, Clone, Default)]
pub(crate) struct Asked {
    /// The client's index, or 0.
    pub(crate) index: u64,
    pub(crate) turn: u64,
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
    /// The turn that indexes carry; `None`: they are the catalog's own.
    fn turn(&self, asked: &Asked) -> Option<u64> {
        // A client that has followed a failover keeps getting indexes with a turn, so that they do
        // not fall when the service comes back.
        let is_needed = asked.is_diverted
            || has_turn(asked.index)
            || self.last.corrections != 0
            // The first address is no change.
            || self.last.additions.is_some() && self.changes > 1;
        is_needed.then(|| asked.turn + self.changes)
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
        // The resolver's turn falls if a change of permissions gives the token decisions of its own,
        // which have not counted the earlier moves. The client's turn must still rise.
        if asked.turn < self.resolver_turn {
            next.changes += self.resolver_turn - asked.turn + 1;
            next.resolver_turn = asked.turn;
        }
        next
    }

    /// What the client's index stands for. It is valid only in the turn that it came from.
    pub(crate) fn seen(&self, asked: &Asked) -> Seen {
        let index = match self.with_decision(asked).turn(asked) {
            _ if self.last.is_unread => 0,
            Some(turn) if is_of_turn(asked.index, turn) => asked.index & INDEX_MASK,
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
        // Without a turn, the client sees the fall itself, as in Consul.
        let has_fallen = list.index < seen.index && seen.index != asked.index;
        let mut next = self.with_decision(asked).with(Variant {
            target: asked.target.clone(),
            corrections: list.corrections,
            additions: list.additions.or(self.last.additions),
            is_unread: list.is_unread,
            // All clients that wait for the same list count its fall once.
            falls: self.last.falls.max(seen.falls + u64::from(has_fallen)),
        });
        // The client has this turn from before a restart, when it may have stood for another variant.
        if self.changes == 0
            && next.changes > 0
            && is_of_turn(asked.index, asked.turn + next.changes)
        {
            next.changes += 1;
        }

        let turn = next.turn(asked).map(turn_bits);
        if turn.is_some() {
            next.resolver_turn = asked.turn;
        }
        let value = turn.map_or(list.index, |turn| {
            turn << INDEX_BITS | list.index & INDEX_MASK
        });
        let is_foreign = has_turn(asked.index) && turn < Some(asked.index >> INDEX_BITS);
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
pub(crate) fn has_turn(index: u64) -> bool {
    (1 << INDEX_BITS..EARLIER_INDEX_LIMIT).contains(&index)
}

fn is_of_turn(index: u64, turn: u64) -> bool {
    index >> INDEX_BITS == turn_bits(turn)
}

/// The high bits of a turn's indexes. They are never a multiple of 16, as they are in the catalog's
/// indexes, and in those of release 0.6.0 and earlier, whose turn begins at bit 40.
fn turn_bits(turn: u64) -> u64 {
    let turn = turn % TURN_COUNT;
    1 + turn + turn / 15
}

#[cfg(test)]
mod tests;
