//! `health`: prints the health verdict of all datacenters.

use std::collections::{BTreeMap, BTreeSet};
use std::process::ExitCode;
use std::time::SystemTime;

use causeway_api::documents::verdict::{Finding, UNLISTED, Verdict};
use causeway_proto::findings::{MAINTENANCE, STANDBY};
use causeway_util::{clock, time};
use serde_json::json;

use super::args::printable::cell;
use super::args::{Command, FORMAT, Input, Outcome, Rest, columns, fail, flag, print_out};
use super::client::{self, ApiError};
use super::federation::links::age;

pub static COMMAND: Command = Command {
    name: "health",
    operands: "",
    rest: Rest::Flags,
    about: "Show what is failing in all datacenters, and what to do",
    more: "Each datacenter is healthy, failing (it has a failure or a warning), unavailable (it \
           is unreachable or has no leader),\nor hidden (something could not be checked). Drains, \
           maintenance and notes are listed, but are not failures. -datacenter\nselects one \
           datacenter. With ACLs, the token needs operator:read, node:read and service:read in \
           every datacenter. The exit\ncode is 2 unless every datacenter is healthy. For a token \
           that sees only its own datacenter, that one and its links count.",
    flags: &[
        FORMAT,
        flag(
            "ignore-applications",
            "",
            "Let the exit code depend on Causeway alone, and not on the health checks of services and nodes.",
        ),
    ],
    http: true,
    run,
};

/// The number of characters of a check's output that the table shows.
const MAX_OUTPUT_CHARS: usize = 100;

fn run(input: &Input) -> Outcome {
    if !input.operands.is_empty() {
        return fail(
            "Usage: causeway health [-datacenter NAME] [-format json] [-ignore-applications]",
        );
    }
    if input.bool("stale") {
        return fail(
            "`causeway health` does not support -stale, because old data cannot show that a \
             datacenter is healthy. Remove the flag",
        );
    }
    let is_json = match input.value("format") {
        None | Some("pretty") => false,
        Some("json") => true,
        Some(other) => return fail(&format!("-format must be pretty or json, not {other:?}")),
    };
    client::run(input, "Error reading the health verdict", |api| {
        let reports = match api.read::<Vec<Verdict>>("/v1/health/verdict?checks") {
            Err(ApiError::Refused { code: 403, body }) => vec![Verdict {
                datacenter: input.value("datacenter").unwrap_or(UNLISTED).to_owned(),
                state: "hidden".to_owned(),
                incomplete: Some(body),
                ..Verdict::default()
            }],
            Err(ApiError::Refused { code: 404, .. }) => {
                return fail(
                    "This agent has no health verdict, because it runs Consul or a release \
                     before 0.7.0. Ask an upgraded agent, or use the agent's own executable",
                );
            }
            reports => reports?,
        };
        print_out(&if is_json {
            format!("{:#}\n", json!(reports))
        } else {
            describe(&reports, clock::unix_ms(SystemTime::now()))
        });
        let ignores_applications = input.bool("ignore-applications");
        let is_healthy = reports.iter().all(|report| {
            report.state == "healthy"
                || is_out_of_scope(report)
                || (ignores_applications && has_only_failing_applications(report))
        });
        Ok(ExitCode::from(if is_healthy { 0 } else { 2 }))
    })
}

/// Whether a datacenter is hidden, and its worst finding is only a note.
fn is_out_of_scope(report: &Verdict) -> bool {
    let worst = report.findings.first();
    report.state == "hidden" && worst.is_some_and(|finding| finding.severity == "note")
}

/// The findings that make a datacenter other than healthy.
fn faults(report: &Verdict) -> impl Iterator<Item = &Finding> {
    let all = report.findings.iter();
    all.filter(|finding| !["note", "planned"].contains(&finding.severity.as_str()))
}

fn has_only_failing_applications(report: &Verdict) -> bool {
    report.state != "unavailable"
        && faults(report).next().is_some()
        && faults(report).all(|finding| finding.application)
}

fn duration(since: Option<&str>, now_ms: u64) -> String {
    let since = since.and_then(time::parse);
    since
        .map(|ns| age(now_ms.saturating_sub(ns / 1_000_000)))
        .unwrap_or_default()
}

fn row(cells: &[&str]) -> Vec<String> {
    let cells = cells
        .iter()
        .map(|cell| if cell.is_empty() { "-" } else { cell });
    cells.map(str::to_owned).collect()
}

/// Formats the checks, the findings on applications, those on Causeway, and then the datacenters,
/// because a terminal shows the end of a long text.
fn describe(reports: &[Verdict], now_ms: u64) -> String {
    let mut checks = vec![row(&[
        "Datacenter",
        "Status",
        "For",
        "Node",
        "Service",
        "Check",
        "Output",
    ])];
    let mut datacenters = vec![row(&["Datacenter", "State", "Details"])];
    for report in reports {
        checks.extend(report.checks.iter().map(|check| {
            row(&[
                &report.datacenter,
                &check.status,
                &duration(check.since.as_deref(), now_ms),
                &check.node,
                &check.service_name,
                &check.check_id,
                &shorten(&check.output),
            ])
        }));
        datacenters.push(row(&[&report.datacenter, &report.state, &details(report)]));
    }
    // A table that has only its heading is left out.
    let mut tables = Vec::new();
    if checks.len() > 1 {
        tables.push(columns(&checks));
    }
    for (title, application) in [("Applications", true), ("Causeway itself", false)] {
        let table = findings(reports, application, now_ms);
        if table.lines().count() > 1 {
            tables.push(format!("{title}:\n{table}"));
        }
    }
    if datacenters.len() > 1 {
        tables.push(columns(&datacenters));
    }
    tables.join("\n")
}

/// The table of the findings on applications, or of the others.
fn findings(reports: &[Verdict], application: bool, now_ms: u64) -> String {
    let mut rows = vec![row(&[
        "Datacenter",
        "Severity",
        "For",
        "Finding",
        "Details",
    ])];
    let mut explained = BTreeSet::new();
    // The lines below each row.
    let mut below = vec![Vec::new()];
    for report in reports {
        for finding in &report.findings {
            // A finding with a cause is named below that cause.
            if finding.cause.is_some() || finding.application != application {
                continue;
            }
            rows.push(row(&[
                &report.datacenter,
                &finding.severity,
                &duration(finding.since.as_deref(), now_ms),
                &finding.name,
                &finding.text(),
            ]));
            let mut lines = Vec::from_iter(consequences(reports, finding));
            if !finding.advice.is_empty() && explained.insert((&finding.impact, &finding.advice)) {
                lines.insert(0, format!("{}.", finding.impact));
                lines.push(format!("-> {}.", finding.advice));
            }
            below.push(lines);
        }
    }
    let mut table = String::new();
    for (row, lines) in columns(&rows).lines().zip(below) {
        table.extend([row, "\n"]);
        table.extend(lines.iter().map(|line| format!("  {}\n", cell(line))));
    }
    table
}

/// The numbers of a datacenter's checks that do not pass, and the main reason for its state.
fn details(report: &Verdict) -> String {
    let mut parts = Vec::new();
    for status in ["critical", "warning", MAINTENANCE, STANDBY] {
        let count = report
            .checks
            .iter()
            .filter(|check| check.status == status)
            .count();
        if count > 0 {
            parts.push(format!("{count} {status}"));
        }
    }
    parts.extend(main_reason(report));
    let mut details = parts.join(", ");
    if has_only_failing_applications(report) {
        details.push_str(" (Causeway itself is healthy)");
    }
    details
}

/// The main reason for a datacenter's state. Faults of Causeway come before those of applications,
/// and causes before their consequences.
fn main_reason(report: &Verdict) -> Option<String> {
    if !["failing", "unavailable"].contains(&report.state.as_str()) {
        return report.incomplete.clone();
    }
    let worst = faults(report).min_by_key(|finding| (finding.application, finding.cause.is_some()));
    let Some(worst) = worst else {
        return report.incomplete.clone();
    };
    match &worst.cause {
        Some(cause) => Some(format!("because of {}", cause.datacenter)),
        None => Some(worst.summary.clone()),
    }
}

/// Names the findings that this one explains, and their datacenters.
fn consequences(reports: &[Verdict], outage: &Finding) -> Option<String> {
    let mut places: BTreeMap<Vec<&str>, Vec<&str>> = BTreeMap::new();
    for report in reports {
        let mut names = BTreeSet::new();
        for finding in &report.findings {
            if let Some(cause) = &finding.cause
                && cause.name == outage.name
                && cause.datacenter == outage.subject
            {
                names.insert(finding.name.as_str());
            }
        }
        if !names.is_empty() {
            places
                .entry(Vec::from_iter(names))
                .or_default()
                .push(&report.datacenter);
        }
    }
    if places.is_empty() {
        return None;
    }
    let mut parts = Vec::new();
    for (names, datacenters) in places {
        parts.push(format!(
            "findings named {} in {}",
            names.join(", "),
            datacenters.join(", ")
        ));
    }
    Some(format!(
        "It also explains the {}, which -format json shows.",
        parts.join("; the ")
    ))
}

fn shorten(output: &str) -> String {
    let output = output.trim();
    let line = output.lines().next().unwrap_or_default();
    let mut short: String = line.chars().take(MAX_OUTPUT_CHARS).collect();
    if short.len() < output.len() {
        short.push('…');
    }
    short
}
