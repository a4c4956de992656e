//! Routes to other datacenters: the choice of gateways, and network distances.

pub(crate) mod client;
pub(crate) mod conditional;
pub(crate) mod distance;
pub(crate) mod rendezvous;

use std::time::Duration;

use causeway_proto::rejection::Reason;
pub use client::Gateways;

/// Minimum interval of blocking queries to a source that has changed each time.
const CHANGED_QUERY_INTERVAL: Duration = Duration::from_millis(20);
/// Minimum interval of blocking queries to a source that returns without a change, instead of
/// waiting for one.
const UNCHANGED_QUERY_INTERVAL: Duration = Duration::from_millis(250);

/// Delay before the next blocking query to a datacenter, so that it is never polled in a tight
/// loop. `after`, `index`: the index before and after the last one.
pub(crate) fn query_delay(after: u64, index: u64) -> Duration {
    if index == 0 || index == after {
        UNCHANGED_QUERY_INTERVAL
    } else {
        CHANGED_QUERY_INTERVAL
    }
}

/// Whether to try another gateway after this refusal. `repeat`: the call may be repeated.
pub(crate) fn may_try_another(reason: Reason, repeat: bool) -> bool {
    match reason {
        // The call was not forwarded.
        Reason::NoPath => true,
        Reason::Unreachable | Reason::OutcomeUnknown => repeat,
        _ => false,
    }
}

/// Priority of a refusal when several gateways refuse: an unknown outcome stays unknown whatever
/// the others say, and a datacenter that one of them knows exists.
pub(crate) fn priority(reason: Reason) -> u8 {
    match reason {
        Reason::OutcomeUnknown => 2,
        Reason::NoPath => 0,
        _ => 1,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_datacenter_that_always_answers_at_once_is_left_alone_for_a_moment() {
        assert_eq!(
            [query_delay(0, 7), query_delay(7, 8), query_delay(8, 7)],
            [CHANGED_QUERY_INTERVAL; 3]
        );
        assert_eq!(
            [query_delay(0, 0), query_delay(7, 0), query_delay(7, 7)],
            [UNCHANGED_QUERY_INTERVAL; 3]
        );
    }

    #[test]
    fn of_several_gateways_the_one_that_knows_more_is_believed() {
        for (reason, once, repeat) in [
            (Reason::NoPath, true, true),
            (Reason::Unreachable, false, true),
            (Reason::OutcomeUnknown, false, true),
            (Reason::Denied, false, false),
            (Reason::Overloaded, false, false),
        ] {
            assert_eq!(
                (
                    may_try_another(reason, false),
                    may_try_another(reason, true)
                ),
                (once, repeat),
                "{reason:?}"
            );
        }
        assert!(priority(Reason::OutcomeUnknown) > priority(Reason::Unreachable));
        assert!(priority(Reason::Unreachable) > priority(Reason::NoPath));
    }
}
