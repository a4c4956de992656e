//! Runs rows in federations, and lets the judge watch each.

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::path::PathBuf;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use causeway_testkit::deployment::Slot;
use causeway_testkit::harness::TEST_TIMEOUT;

use super::faults::Row;
use super::figures::Figures;
use super::judge::{self, Expectation, Judge, Violation};
use super::program::{Program, STREAK};
use super::protocol::Transfer;
use super::shape::{Datacenter, Line};
use super::topology::Topology;
use super::{events, injection};

/// The number of requests in which a download fills a thin line, and the links measure its round trips.
const FILLING_REQUESTS: usize = 60;

/// The conditions under which rows run.
pub(super) struct Trials {
    pub(super) executable: PathBuf,
    /// The number of consecutive requests that must arrive after each fault.
    pub(super) observed: usize,
    /// The deadline for requests to arrive again, or for the verdict to change.
    pub(super) patience: Duration,
    pub(super) federations: u32,
}

pub(super) struct Outcome<'a> {
    pub(super) row: &'a Row,
    pub(super) violations: Vec<Violation>,
    /// The figures of each fault that was applied.
    pub(super) figures: Vec<Figures>,
}

impl Outcome<'_> {
    /// The number of failed requests. `None`: the row ended before its last fault.
    pub(super) fn failed(&self) -> Option<usize> {
        let is_complete = self.figures.len() == self.row.faults.len();
        is_complete.then(|| self.figures.iter().map(|it| it.failed).sum())
    }

    pub(super) fn report(&self) -> String {
        let reasons = self.violations.iter().map(|it| format!("\n    {it}"));
        format!("{}{}", self.row, String::from_iter(reasons))
    }
}

/// The payload of the panic that ends a federation in which a row has failed.
struct RowFailed;

impl Trials {
    pub(super) fn run_all<'a>(&self, rows: &'a [Row]) -> Vec<Outcome<'a>> {
        println!("{}", Figures::HEADING);
        let series = Mutex::new(rows.chunk_by(Row::is_continued_by));
        let share = || {
            let (mut reusable, mut outcomes) = (None, Vec::new());
            for own in std::iter::from_fn(|| series.lock().unwrap().next()) {
                outcomes.extend(self.run_series(own, &mut reusable));
            }
            outcomes
        };
        std::thread::scope(|scope| {
            let further = (1..self.federations).map(|_| scope.spawn(|| Slot::exempt(share)));
            let threads = Vec::from_iter(further);
            let mut outcomes = share();
            outcomes.extend(threads.into_iter().flat_map(|it| it.join().unwrap()));
            outcomes
        })
    }

    /// Runs rows that have the same shape and situation.
    fn run_series<'a>(&self, rows: &'a [Row], reusable: &mut Option<Topology>) -> Vec<Outcome<'a>> {
        reusable.take_if(|it| it.shape != rows[0].shape);
        let mut outcomes = Vec::new();
        let mut can_begin = true;
        for row in rows {
            let began = Instant::now();
            let mut outcome = Outcome {
                row,
                violations: Vec::new(),
                figures: Vec::new(),
            };
            if can_begin {
                can_begin = self.run_caught(&mut outcome, reusable);
            } else {
                let reason = "its shape fails without any fault".to_owned();
                outcome.violations.push(Violation::Aborted(reason));
            }
            let verdict = if outcome.violations.is_empty() {
                "ok"
            } else {
                "FAILED"
            };
            println!("{verdict} in {:.0?}: {}", began.elapsed(), outcome.report());
            outcomes.push(outcome);
        }
        outcomes
    }

    /// Runs one row, and returns whether it came as far as its first fault.
    fn run_caught(&self, outcome: &mut Outcome<'_>, reusable: &mut Option<Topology>) -> bool {
        let mut has_begun = false;
        // A federation in which a row fails is dropped by a panic, which keeps its logs.
        let result = catch_unwind(AssertUnwindSafe(|| {
            let start = || Topology::start(outcome.row.shape, &self.executable);
            let mut topology = reusable.take().unwrap_or_else(start);
            let program = topology.start_program();
            topology.arrange(outcome.row.situation);
            injection::prepare(outcome.row.faults[0], &topology);
            await_rest(outcome, &topology, &program, self.patience);
            has_begun = true;
            self.run(outcome, &mut topology, &program);
            topology
        }));
        match result {
            Ok(topology) => *reusable = Some(topology),
            Err(panic) if panic.is::<RowFailed>() => {}
            Err(panic) => {
                let message = panic.downcast_ref::<String>().cloned().unwrap_or_default();
                outcome.violations.push(Violation::Aborted(message));
            }
        }
        has_begun
    }

    /// Applies and judges each fault of a row, repairs them, and waits until all is as before.
    fn run(&self, outcome: &mut Outcome<'_>, topology: &mut Topology, program: &Program) {
        let (row, patience) = (outcome.row, self.patience);
        let judge = Judge {
            program,
            observed: self.observed,
            patience,
        };
        let (usual, beginning) = (program.usual(), program.sent());
        if row.shape.line == Line::Thin && row.shape.reaches(Datacenter::Dc2) {
            events::transfer(topology, Transfer::Download, 1);
            program.await_requests(FILLING_REQUESTS);
            // A release that has left dc2 for the download alone would never meet the fault.
            let requests = program.all_finished_since(beginning);
            let moved = judge::check_moves(&row.beginning(0), &usual, &requests);
            outcome.violations.extend(moved);
            end_if_failed(outcome, program);
        }

        for count in 1..=row.faults.len() {
            let so_far = row.beginning(count);
            let (usual, first) = (program.usual(), program.sent());
            injection::apply(row.faults[count - 1], topology, program);
            let violations = &mut outcome.violations;
            let expectation = Expectation::of(&so_far);
            let is_green = || topology.is_green();
            violations.extend(judge.await_arrivals(program.sent(), &expectation, is_green));

            let requests = program.finished_since(first);
            violations.extend(judge::check_moves(&so_far, &usual, &requests));
            violations.extend(judge::check_addresses(&so_far, topology));
            let figures = Figures::of(&so_far, &usual, &requests);
            println!("{figures}");
            outcome.figures.push(figures);
            violations.extend(judge::check_warnings(&so_far, topology, patience));
            violations.extend(judge::check_claims(&so_far, topology, patience));
        }
        end_if_failed(outcome, program);

        topology.activities.clear();
        for fault in row.faults.iter().rev() {
            injection::repair(*fault, topology);
        }
        // A target that has failed several times is on probation for longer than any gap should last.
        await_rest(outcome, topology, program, TEST_TIMEOUT.max(patience));
        // The end of a harmless event must move nothing either.
        if row.event().is_some() {
            let requests = program.finished_since(beginning);
            let violations = &mut outcome.violations;
            violations.extend(judge::check_moves(row, &usual, &requests));
            violations.extend(judge::check_addresses(row, topology));
        }
        end_if_failed(outcome, program);
    }
}

/// Waits until the usual target serves the program, and every part of the federation works.
fn await_rest(
    outcome: &mut Outcome<'_>,
    topology: &Topology,
    program: &Program,
    patience: Duration,
) {
    let expectation = Expectation::of(&outcome.row.beginning(0));
    let judge = Judge {
        program,
        observed: STREAK,
        patience,
    };
    // This comes first, so that no other connection shows the agent that a target works again.
    let first = program.sent();
    let mut await_streak = || {
        let found = judge.await_arrivals(first, &expectation, || topology.is_green());
        outcome.violations.extend(found);
        end_if_failed(outcome, program);
    };
    await_streak();
    topology.await_readiness();
    await_streak();
}

/// Judges the deliveries so far, and ends the row if it has any violation.
fn end_if_failed(outcome: &mut Outcome<'_>, program: &Program) {
    let requests = program.finished_since(0);
    outcome
        .violations
        .extend(judge::check_deliveries(&requests));
    if !outcome.violations.is_empty() {
        resume_unwind(Box::new(RowFailed));
    }
}
