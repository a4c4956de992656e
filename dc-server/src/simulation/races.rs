//! Races with so short a window that few seeds hit them.

use std::ops::Range;

use super::plan::Action::{self, Force, Partition, Restore, RollBack, Rotate, Wipe, Write};
use super::plan::Step;
use super::{BRANCH, FOUNDER, STANDBY, run};

/// Runs the actions once for each of these times, in milliseconds.
fn sweep<const N: usize>(
    seed: u64,
    times: Range<u64>,
    actions: impl Fn(u64) -> [(u64, Action); N],
) {
    for time in times {
        let steps = actions(time).map(|(at_ms, action)| Step { at_ms, action });
        run(seed, &steps).unwrap_or_else(|failure| panic!("at {time} ms: {failure}"));
    }
}

#[test]
fn a_restore_overwrites_no_revocation_that_is_still_in_the_log() {
    sweep(1, 120..126, |time| {
        [(100, Rotate(FOUNDER)), (time, Restore(FOUNDER))]
    });
}

#[test]
fn a_primary_that_forgot_its_promotion_by_force_does_not_take_over_again() {
    sweep(335, 422..428, |time| {
        [
            (69, Write(STANDBY)),
            (
                345,
                Force {
                    at: BRANCH,
                    to: STANDBY,
                },
            ),
            (
                time,
                Partition {
                    dc: FOUNDER,
                    from: None,
                    ms: 265,
                },
            ),
            (451, RollBack(STANDBY)),
            (482, Write(STANDBY)),
            (635, Wipe(BRANCH)),
        ]
    });
}

#[test]
fn a_replica_without_a_position_does_not_copy_from_a_deposed_primary() {
    sweep(4316, 317..323, |time| {
        [
            (
                277,
                Force {
                    at: STANDBY,
                    to: FOUNDER,
                },
            ),
            (time, Wipe(FOUNDER)),
        ]
    });
}
