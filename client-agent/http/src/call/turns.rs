//! Indexes for answers that can change without the catalog. Their high bits number a *turn*: a period
//! in which the agent's part of the answer stays the same.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::time::{Duration, Instant};

use causeway_agent::resolver::runtime::{Resolver, Variant};
use causeway_proto::meta::Meta;

use super::Call;
use super::view::now;

/// Low bits of an index that hold the catalog's index. The bits above are the turn.
/// Together 53 bits, which JSON clients keep exactly.
const INDEX_BITS: u32 = 40;
/// Delay of the response to an index of a turn that this agent has not reached.
const FOREIGN_INDEX_DELAY: Duration = Duration::from_secs(1);
/// Number of distinct turns.
const TURN_COUNT: u64 = 1 << 13;

/// The catalog's index, if the client's index is from this turn.
pub(crate) fn inner_index(index: u64, turn: u64) -> Option<u64> {
    (index >> INDEX_BITS == turn_bits(turn)).then_some(index & ((1 << INDEX_BITS) - 1))
}

pub(crate) fn fingerprint(value: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}

/// Changes the variant that all requests of one watcher share, and returns it with the number of
/// its changes.
pub(crate) fn update_variant(
    call: &Call<'_>,
    meta: &Meta,
    shared: &Resolver,
    change: impl Fn(&mut Variant),
) -> (Variant, u64) {
    let key = || {
        let params = call.params.without(&["index", "wait"]);
        fingerprint((&call.rest, params, &meta.token, call.asker().origin))
    };
    shared.variants().update(key, change)
}

/// Delays the response to an index from another agent, or from before a restart. A client that keeps
/// its highest index must not spin.
pub(crate) async fn delay_if_foreign(index: u64, turn: u64, end: Instant) {
    if has_turn(index) && index >> INDEX_BITS > turn_bits(turn) {
        tokio::time::sleep_until(end.min(now() + FOREIGN_INDEX_DELAY).into()).await;
    }
}

/// Never 0: those bits are 0 in indexes of the local datacenter.
fn turn_bits(turn: u64) -> u64 {
    1 + turn % (TURN_COUNT - 1)
}

pub(crate) fn has_turn(index: u64) -> bool {
    (1..TURN_COUNT).contains(&(index >> INDEX_BITS))
}

/// Makes an index valid in this turn only, so that blocking queries with an index of another turn
/// or datacenter return at once.
pub(crate) fn outer_index(inner: u64, turn: u64) -> u64 {
    turn_bits(turn) << INDEX_BITS | (inner & ((1 << INDEX_BITS) - 1))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_index_is_of_one_turn() {
        for (turn, index) in [(0, 1), (1, 1), (1, 77), (8190, 5), (8191, 5)] {
            let outer = outer_index(index, turn);
            assert!(
                outer >> INDEX_BITS > 0 && outer < 1 << 53,
                "no index of our own"
            );
            assert_eq!(inner_index(outer, turn), Some(index));
            assert_eq!(inner_index(outer, turn + 1), None);
            assert_eq!(inner_index(index, turn), None);
        }
    }
}
