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
        let is_out_of_scope = |it: &Verdict| {
            it.state == "hidden"
                && it
                    .findings
                    .first()
                    .is_some_and(|worst| worst.severity == "note")
        };
        let is_ignored =
            |it| input.bool("ignore-applications") && has_only_failing_applications(it);
        let is_healthy = reports
            .iter()
            .all(|it| it.state == "healthy" || is_out_of_scope(it) || is_ignored(it));
        Ok(ExitCode::from(if is_healthy { 0 } else { 2 }))
    })
}

/// The findings that make a datacenter other than healthy.
fn faults(report: &Verdict) -> impl Iterator<Item = &Finding> {
    let all = report.findings.iter();
    all.filter(|it| !["note", "planned"].contains(&it.severity.as_str()))
}

fn has_only_failing_applications(report: &Verdict) -> bool {
    report.state != "unavailable"
        && faults(report).next().is_some()
        && faults(report).all(|it| it.application)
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
    let titled = |title: &str, application| {
        let table = findings(reports, application, now_ms);
        (table.lines().count() > 1).then(|| format!("{title}:\n{table}"))
    };
    let tables = [
        (checks.len() > 1).then(|| columns(&checks)),
        titled("Applications", true),
        titled("Causeway itself", false),
        (datacenters.len() > 1).then(|| columns(&datacenters)),
    ];
    Vec::from_iter(tables.into_iter().flatten()).join("\n")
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
        let all = report.findings.iter();
        for finding in all.filter(|it| it.cause.is_none() && it.application == application) {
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
    let counts = ["critical", "warning", MAINTENANCE, STANDBY]
        .into_iter()
        .filter_map(|status| {
            let count = report
                .checks
                .iter()
                .filter(|it| it.status == status)
                .count();
            (count > 0).then(|| format!("{count} {status}"))
        });
    let worst = faults(report).min_by_key(|it| (it.application, it.cause.is_some()));
    let reason = match worst.filter(|_| ["failing", "unavailable"].contains(&report.state.as_str()))
    {
        Some(Finding {
            cause: Some(cause), ..
        }) => Some(format!("because of {}", cause.datacenter)),
        Some(finding) => Some(finding.summary.clone()),
        None => report.incomplete.clone(),
    };
    let details = Vec::from_iter(counts.chain(reason)).join(", ");
    match has_only_failing_applications(report) {
        true => format!("{details} (Causeway itself is healthy)"),
        false => details,
    }
}

/// Names the findings that this one explains, and their datacenters.
fn consequences(reports: &[Verdict], outage: &Finding) -> Option<String> {
    let mut places: BTreeMap<Vec<&str>, Vec<&str>> = BTreeMap::new();
    for report in reports {
        let follows = |it: &&Finding| {
            it.cause.as_ref().is_some_and(|cause| {
                cause.name == outage.name && cause.datacenter == outage.subject
            })
        };
        let names = report
            .findings
            .iter()
            .filter(follows)
            .map(|it| it.name.as_str());
        let names = BTreeSet::from_iter(names);
        if !names.is_empty() {
            places
                .entry(Vec::from_iter(names))
                .or_default()
                .push(&report.datacenter);
        }
    }
    let parts =
        Vec::from_iter(places.iter().map(|(names, at)| {
            format!("findings named {} in {}", names.join(", "), at.join(", "))
        }));
    (!parts.is_empty()).then(|| {
        format!(
            "It also explains the {}, which -format json shows.",
            parts.join("; the ")
        )
    })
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
