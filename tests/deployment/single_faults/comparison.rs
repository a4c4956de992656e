//! The seventh requirement: no row has clearly more failed requests than with the previous release.
//!
//! On a full line, chance decides which packets are dropped, so two runs of one release can differ by
//! more than the limit. A row that looks worse therefore runs again with both, and the means count.

use super::faults::Row;
use super::judge::{self, Expectation, Violation};
use super::trial::{Outcome, Trials};

/// The number of further runs with each release.
const REPETITIONS: usize = 3;

/// A row with many failed requests, and their number in each complete run of either release.
struct Suspect<'a, 'row> {
    outcome: &'a mut Outcome<'row>,
    now: Vec<usize>,
    before: Vec<usize>,
}

impl Suspect<'_, '_> {
    fn regression(&self) -> Option<Violation> {
        let mean = |runs: &[usize]| runs.iter().sum::<usize>().checked_div(runs.len());
        judge::check_regression(mean(&self.now)?, mean(&self.before)?)
    }

    fn is_doubtful(&self) -> bool {
        self.before.is_empty() || self.regression().is_some()
    }

    fn has_run(&self, run: &Outcome<'_>) -> bool {
        self.outcome.row.to_string() == run.row.to_string()
    }
}

/// Adds a violation to each row that is worse, or that fails in a further run with the current release.
pub(super) fn judge(outcomes: &mut [Outcome<'_>], current: &Trials, previous: &Trials) {
    let mut suspects = Vec::new();
    for outcome in outcomes {
        // Without a working target, the number of failures only says how long the judge has watched.
        let has_target = !Expectation::of(outcome.row).working.is_empty();
        if let Some(failed) = outcome.failed()
            && has_target
            && judge::may_be_worse(failed)
        {
            suspects.push(Suspect {
                outcome,
                now: vec![failed],
                before: Vec::new(),
            });
        }
    }
    // Rows of one shape share a federation if they follow each other.
    suspects.sort_by_key(|it| it.outcome.row.shape.differences());

    for times in [1, REPETITIONS] {
        let rows = rows_of(&suspects, times, Suspect::is_doubtful);
        println!(
            "The previous release runs {} rows. It need not pass them.",
            rows.len()
        );
        for run in previous.run_all(&rows) {
            let suspect = suspects.iter_mut().find(|it| it.has_run(&run)).unwrap();
            suspect.before.extend(run.failed());
        }
    }

    let rows = rows_of(&suspects, REPETITIONS, |it| it.regression().is_some());
    println!("The current release runs {} rows again.", rows.len());
    for run in current.run_all(&rows) {
        let suspect = suspects.iter_mut().find(|it| it.has_run(&run)).unwrap();
        suspect.now.extend(run.failed());
        suspect.outcome.violations.extend(run.violations);
    }

    for suspect in suspects {
        let (row, now, before) = (suspect.outcome.row, &suspect.now, &suspect.before);
        // A release that never gets through a row is no better.
        if before.is_empty() {
            println!("Not compared, because the previous release ended it early: {row}");
        } else {
            println!("Compared: {now:?} failed now, and {before:?} before: {row}");
        }
        let regression = suspect.regression();
        suspect.outcome.violations.extend(regression);
    }
}

/// The rows of the wanted suspects, each this many times.
fn rows_of<'a, 'row>(
    suspects: &[Suspect<'a, 'row>],
    times: usize,
    is_wanted: fn(&Suspect<'a, 'row>) -> bool,
) -> Vec<Row> {
    let wanted = suspects.iter().filter(|it| is_wanted(it));
    let rows = Vec::from_iter(wanted.map(|it| it.outcome.row.clone()));
    vec![rows; times].concat()
}
