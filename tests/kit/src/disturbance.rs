//! Repeats a test in real time that the machine disturbed.
//!
//! Nodes rightly give up a peer that gets no processor time, so such a run proves nothing either
//! way. A test passes only with a run in which every assertion holds. It gets another run only
//! after [`assert_timely`] failed during a measured disturbance. Any other failure is final.

use std::fmt::Display;
use std::io::Write;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};

const MAX_RUNS: usize = 3;
/// The start of the message of a failure that [`repeat`] answers with another run.
const DISTURBED: &str = "failed while the machine was disturbed: ";

/// Asserts a condition that holds only if the nodes get processor time. It always fails if the
/// condition is false.
#[track_caller]
pub fn assert_timely(holds: bool, was_disturbed: bool, message: impl Display) {
    let prefix = if was_disturbed { DISTURBED } else { "" };
    assert!(holds, "{prefix}{message}");
}

/// Runs a test up to three times. Its argument says whether the run is a repetition.
pub fn repeat(mut test: impl FnMut(bool)) {
    for run in 1..=MAX_RUNS {
        let Err(failure) = catch_unwind(AssertUnwindSafe(|| test(run > 1))) else {
            return;
        };
        let message = failure.downcast_ref::<String>();
        if run == MAX_RUNS || !message.is_some_and(|text| text.starts_with(DISTURBED)) {
            resume_unwind(failure);
        }

        // Unlike `eprintln!`, this is shown even if the test passes.
        let thread = std::thread::current();
        let name = thread.name().unwrap_or_default();
        let _ = writeln!(
            std::io::stderr(),
            "REPEATED: run {run} of {name} was disturbed"
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_test_passes_only_with_a_run_that_holds() {
        for (failures, was_disturbed, expected) in [
            (0, true, (true, 1)),
            (1, false, (false, 1)),
            (2, true, (true, 3)),
            (3, true, (false, 3)),
        ] {
            let mut runs = 0;
            let outcome = catch_unwind(AssertUnwindSafe(|| {
                repeat(|_| {
                    runs += 1;
                    assert_timely(runs > failures, was_disturbed, "late");
                });
            }));
            assert_eq!((outcome.is_ok(), runs), expected);
        }
    }
}
