//! The test of every single fault: while any target of a failover works, no single fault keeps a
//! program's requests from arriving, and a harmless event moves nothing.
//!
//! A row has a [`shape`], a situation and a fault. [`faults`] generates all rows of the full shape,
//! [`sample`] draws small shapes with theirs, and [`cases`] lists some in which a release has failed.
//! [`trial`] runs each row in the federation of [`topology`]. [`injection`] and [`events`] cause and
//! repair its faults, while [`program`] sends requests. [`judge`] decides whether the row holds, and
//! [`figures`] measures it. [`comparison`] sets it against the previous release.
//! `--nocapture` prints a line for each fault.
//!
//! | Variable | Effect |
//! |---|---|
//! | `FAULTS` | Selects the rows whose names contain one of its texts, which `;` separates. If it selects none, the test lists all names |
//! | `FAULTS_AT_ONCE` | Sets the number of federations that share the rows. An optimised `CAUSEWAY_BIN` allows five on two cores |
//! | `FAULT_SECONDS` | Limits the wait for requests to arrive again, so that a failing row costs less |
//! | `FAULT_REQUESTS` | Sets the number of consecutive requests that must arrive after each fault |
//! | `SEED` | Draws another sample of shapes |
//! | `CAUSEWAY_OLD` | Names the previous release. The rows in which requests have failed then run with it too, for the seventh requirement |

mod activity;
mod cases;
mod comparison;
mod events;
mod faults;
mod figures;
mod injection;
mod installation;
mod judge;
mod lookup;
mod program;
mod protocol;
mod sample;
mod shape;
mod topology;
mod trial;

use std::collections::BTreeSet;
use std::time::Duration;

use causeway_testkit::harness::{TEST_TIMEOUT, causeway};

use self::faults::Row;
use self::trial::{Outcome, Trials};

/// The rows that run before every change. Each has caused an outage or a needless move.
const KNOWN_ROWS: [&str; 8] = [
    "drained: the LAN packets of dc2-external are dropped (external instance)",
    "drained: packets from dc2-server-1 to dc2-external are dropped (external instance)",
    "drained: packets from dc2-server-2 to dc2-external are dropped (external instance)",
    "failed over: the LAN packets of dc2-external are dropped (external instance)",
    "drained: the servers of dc1 restart in turn",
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
#[ignore = "needs root"]
fn requests_arrive_in_known_shapes() {
    run_all(&select(cases::quick()), 40);
}

#[test]
#[ignore = "on request: .ci/nightly shapes"]
fn requests_arrive_in_every_shape() {
    let sample = sample::rows(number_from("SEED").unwrap_or_default().into());
    let mut rows = [sample, cases::quick(), cases::slow()].concat();
    let mut names = BTreeSet::new();
    rows.retain(|row| names.insert(row.to_string()));
    // These requests outlast the time after which the instances of a silent datacenter count as old.
    run_all(&select(rows), 100);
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
    let seconds = number_from("FAULT_SECONDS");
    let trials = Trials {
        executable: causeway().into(),
        observed: number_from("FAULT_REQUESTS").unwrap_or(observed) as usize,
        patience: seconds.map_or(TEST_TIMEOUT, |it| Duration::from_secs(it.into())),
        federations: number_from("FAULTS_AT_ONCE").unwrap_or(1),
    };
    let mut outcomes = trials.run_all(rows);
    if let Some(previous) = std::env::var_os("CAUSEWAY_OLD") {
        let previous = Trials {
            executable: previous.into(),
            ..trials
        };
        comparison::judge(&mut outcomes, &trials, &previous);
    }
    let figures = Vec::from_iter(outcomes.iter().flat_map(|it| &it.figures));
    println!("{}", figures::summary(&figures));

    outcomes.retain(|it| !it.violations.is_empty());
    let reports = Vec::from_iter(outcomes.iter().map(Outcome::report));
    assert!(
        reports.is_empty(),
        "{} of {} rows failed:\n{}",
        reports.len(),
        rows.len(),
        reports.join("\n")
    );
}
