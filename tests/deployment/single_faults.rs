//! The test of every single fault: while any target of a failover works, no single fault keeps a
//! program's requests from arriving.
//!
//! [`topology`] runs the federation, [`faults`] generates the rows from it, and [`injection`] causes
//! and repairs each fault. Meanwhile, [`program`] sends requests. [`judge`] decides whether a row
//! holds, and [`figures`] measures it. `--nocapture` prints a line for each fault.
//!
//! | Variable | Effect |
//! |---|---|
//! | `FAULTS` | Selects the rows whose names contain one of its texts, which `;` separates. If it selects none, the test lists all names |
//! | `FAULTS_AT_ONCE` | Sets the number of federations that share the rows. An optimised `CAUSEWAY_BIN` allows five on two cores |
//! | `FAULT_SECONDS` | Limits the wait for requests to arrive again, so that a failing row costs less |
//! | `FAULT_REQUESTS` | Sets the number of consecutive requests that must arrive after each fault |

mod faults;
mod figures;
mod injection;
mod judge;
mod program;
mod topology;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Mutex;
use std::time::{Duration, Instant};

use causeway_testkit::deployment::Slot;
use causeway_testkit::harness::TEST_TIMEOUT;

use self::faults::Row;
use self::figures::Figures;
use self::judge::{Expectation, Judge, Violation};
use self::program::Program;
use self::topology::Topology;

/// The rows that run before every change. Each has caused an outage or a needless move.
const KNOWN_ROWS: [&str; 8] = [
    "drained: the servers of dc1 restart in turn",
    "drained: the LAN packets of dc2-external are dropped (external instance)",
    "drained: packets from dc2-server-1 to dc2-external are dropped (external instance)",
    "drained: packets from dc2-server-2 to dc2-external are dropped (external instance)",
    "failed over: the LAN packets of dc2-external are dropped (external instance)",
    "failed over: the LAN packets of dc2's busy gateway are dropped",
    "failed over: the export of dc2 lacks the service",
    "failed over: dc2 loses its quorum, then the instance in dc2 is killed",
];

#[test]
#[ignore = "needs root"]
fn requests_arrive_through_known_faults() {
    run_all(&select(KNOWN_ROWS.map(Row::named).into()), 40);
}

#[test]
#[ignore = "on request: .ci/nightly single_faults"]
fn requests_arrive_through_every_single_fault() {
    // These requests outlast the detection of a silent machine and the election after it.
    run_all(&select(faults::rows()), 150);
}

#[test]
fn each_known_row_is_generated_once() {
    for name in KNOWN_ROWS {
        assert_eq!(Row::named(name).to_string(), name);
    }
}

/// Keeps the rows that `FAULTS` selects.
fn select(rows: Vec<Row>) -> Vec<Row> {
    let texts = std::env::var("FAULTS").unwrap_or_default();
    let (selected, others): (Vec<Row>, Vec<Row>) = rows
        .into_iter()
        .partition(|row| texts.split(';').any(|text| row.to_string().contains(text)));
    let names: Vec<String> = others.iter().map(Row::to_string).collect();
    assert!(
        !selected.is_empty(),
        "FAULTS selects none of these {} rows:\n{}",
        names.len(),
        names.join("\n")
    );
    selected
}

fn number_from(variable: &str) -> Option<u32> {
    let number = std::env::var(variable).ok()?.parse();
    Some(number.unwrap_or_else(|error| panic!("{variable} must be a number: {error}")))
}

/// Runs the rows, and reports all that fail. After each fault, `observed` requests must arrive without
/// a failure between them.
fn run_all(rows: &[Row], observed: u32) {
    let observed = number_from("FAULT_REQUESTS").unwrap_or(observed) as usize;
    let patience =
        number_from("FAULT_SECONDS").map_or(TEST_TIMEOUT, |it| Duration::from_secs(it.into()));
    println!("{}", Figures::HEADING);
    let series = Mutex::new(rows.chunk_by(Row::is_continued_by));
    let share = || {
        let own = std::iter::from_fn(|| series.lock().unwrap().next());
        run_in_one_federation(own.flatten(), observed, patience)
    };
    let failures = std::thread::scope(|scope| {
        let further = 1..number_from("FAULTS_AT_ONCE").unwrap_or(1);
        let threads = Vec::from_iter(further.map(|_| scope.spawn(|| Slot::exempt(share))));
        let mut failures = share();
        failures.extend(threads.into_iter().flat_map(|it| it.join().unwrap()));
        failures
    });
    assert!(
        failures.is_empty(),
        "{} of {} rows failed:\n{}",
        failures.len(),
        rows.len(),
        failures.join("\n")
    );
}

/// Returns the rows that fail, each with its reasons.
fn run_in_one_federation<'a>(
    rows: impl Iterator<Item = &'a Row>,
    observed: usize,
    patience: Duration,
) -> Vec<String> {
    let mut failures = Vec::new();
    let mut reusable = None;
    for row in rows {
        let mut topology = reusable.take().unwrap_or_else(Topology::start);
        let began = Instant::now();
        let mut violations = Vec::new();
        // A federation that does not become as it was is dropped by the panic, which keeps its logs.
        let outcome = catch_unwind(AssertUnwindSafe(|| {
            run(row, &mut topology, observed, patience, &mut violations);
            topology
        }));
        match outcome {
            Ok(topology) => reusable = Some(topology),
            Err(panic) => {
                let message = panic.downcast_ref::<String>().cloned();
                violations.push(Violation::Aborted(message.unwrap_or_default()));
            }
        }

        let verdict = if violations.is_empty() {
            "ok"
        } else {
            "FAILED"
        };
        let reasons: String = violations.iter().map(|it| format!("\n    {it}")).collect();
        println!("{verdict} in {:.0?}: {row}{reasons}", began.elapsed());
        if !violations.is_empty() {
            failures.push(format!("{row}{reasons}"));
        }
    }
    failures
}

/// Applies and judges each fault of a row, repairs them, and waits until all is as before.
fn run(
    row: &Row,
    topology: &mut Topology,
    observed: usize,
    patience: Duration,
    violations: &mut Vec<Violation>,
) {
    let program = Program::start(topology.caller());
    topology.arrange(row.situation, row.placement, &program);
    let judge = Judge {
        program: &program,
        observed,
        patience,
    };

    for count in 1..=row.faults.len() {
        let so_far = row.beginning(count);
        let expectation = Expectation::of(&so_far);
        let usual = program.latest_address();
        let first = program.sent();
        injection::apply(row.faults[count - 1], topology, &program);
        violations.extend(judge.await_arrivals(&expectation, || topology.is_green()));

        let requests = program.finished_since(first);
        violations.extend(judge::check_moves(&expectation, usual, &requests));
        let figures = Figures::of(&expectation.working, usual, &requests);
        println!("{figures} {so_far} |");
        violations.extend(judge::check_warnings(&so_far, topology, patience));
    }

    for fault in row.faults.iter().rev() {
        injection::repair(*fault, topology);
    }
    topology.await_usual(&program);
    violations.extend(judge::check_servers(&program.finished_since(0)));
}
