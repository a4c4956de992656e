//! `federation what-if`: prints what the loss of one datacenter would break, or rehearses it.

mod forecast;
mod rehearsal;
#[cfg(test)]
mod simulation;
mod state;

use std::collections::BTreeMap;
use std::process::ExitCode;

use causeway_api::documents::acl::PrimaryStatus;
use causeway_api::documents::federation::DoctorRow;
use causeway_api::documents::verdict::Finding;

use self::forecast::Forecast;
use self::rehearsal::Results;
use self::state::{Gaps, collect, members};
use crate::args::printable::cell;
use crate::args::{Command, Input, Outcome, Rest, fail, flag, is_terminal, print_out};
use crate::client::{self, Api, ApiError};

/// Number of findings that fit on one screen.
const MAX_LINES: usize = 24;
/// The titles of the sections that a forecast and a rehearsal share.
const UNKNOWN: &str = "Not known in full, so the following may be wrong";
const BROKEN: &str = "Failovers that would not work";
const DOUBTS: &str = "Obstacles that may be intended, or have no instance behind them";

pub static WHAT_IF: Command = Command {
    name: "federation what-if",
    operands: "DATACENTER",
    rest: Rest::Flags,
    about: "List what the loss or a drain of a datacenter would break, without changing anything",
    more: "It needs operator:read, and sees the services and nodes that the token may read. Exit \
           code 2 if a name would have no\nanswer, if a failover would not work, if datacenters \
           would lose their path or a quorum its majority, or if one of them is\nsilent or partly \
           hidden. With -connect, names without an answer, paths and quorums do not count.",
    flags: &[
        flag("all", "", "Print a long report in full on a terminal too."),
        flag(
            "connect",
            "",
            "Open and close one connection from the agent's machine for each service that would \
             move, 20 a second at most. Exit code 2 if one fails.",
        ),
    ],
    http: true,
    run,
};

pub(super) fn of_drain(api: &Api, drained: &str) -> Result<Forecast, ApiError> {
    let (federation, gaps) = collect(api, &members(api)?, drained)?;
    if let Some(error) = gaps.unknown.get(drained).or(gaps.unchecked.get(drained)) {
        eprintln!(
            "Warning: more services may stay in {drained}: {}",
            cell(error)
        );
    }
    Ok(federation.without(drained))
}

pub(super) fn advised(finding: &Finding) -> String {
    format!("{}. {}", finding.text(), finding.advice)
}

/// The duties that only this datacenter has.
fn roles(api: &Api, lost: &str) -> Vec<String> {
    let primary = api.read::<PrimaryStatus>("/v1/federation/primary");
    let is_primary =
        primary.map(|status| status.datacenters.iter().any(|view| view.primary == lost));
    let findings = api.read::<Vec<DoctorRow>>("/v1/federation/doctor/");
    let is_holder =
        |finding: &DoctorRow| finding.check == "single-ca-key" && finding.subject == lost;
    let has_key = findings.map(|findings| findings.iter().any(is_holder));

    let roles = [
        (
            is_primary,
            "the primary",
            "rules and tokens could not be written until `causeway federation promote -force`",
        ),
        (
            has_key,
            "the only holder of the CA key",
            "no certificate could be renewed, and no datacenter could join",
        ),
    ];
    let line = |(has_role, role, consequence)| match has_role {
        Ok(true) => Some(format!("it is {role}: {consequence}")),
        Ok(false) => None,
        Err(error) => Some(format!("it is not known whether it is {role}: {error}")),
    };
    roles.into_iter().filter_map(line).collect()
}

/// Writes the sections that have lines. Unless `is_whole`, long ones are cut to fit one screen.
fn report(sections: &[(&str, &Vec<String>)], is_whole: bool) -> String {
    let shown = |limit: usize| -> usize {
        sections
            .iter()
            .map(|(_, lines)| lines.len().min(limit))
            .sum()
    };
    let limit = (1..=MAX_LINES)
        .rfind(|limit| !is_whole && shown(*limit) <= MAX_LINES)
        .unwrap_or(usize::MAX);
    let mut text = String::new();
    for (title, lines) in sections.iter().filter(|(_, lines)| !lines.is_empty()) {
        text += &format!("{title}:\n");
        text.extend(
            lines
                .iter()
                .take(limit)
                .map(|line| format!("  {}\n", cell(line))),
        );
        if lines.len() > limit {
            text += &format!("  and {} more; -all lists them\n", lines.len() - limit);
        }
        text.push('\n');
    }
    text
}

fn lines(reasons: &BTreeMap<String, String>) -> Vec<String> {
    Vec::from_iter(
        reasons
            .iter()
            .map(|(name, reason)| format!("{name}: {reason}")),
    )
}

/// Returns the text of a forecast, and whether nothing would be lost.
fn describe(
    api: &Api,
    lost: &str,
    forecast: Forecast,
    gaps: &Gaps,
    is_whole: bool,
) -> (String, bool) {
    let unknown = lines(&gaps.unknown);
    let broken = Vec::from_iter(forecast.broken.values().map(|it| advised(it)));
    let unmoved = [forecast.unmoved, lines(&forecast.held)].concat();
    let losses = [
        (UNKNOWN, &unknown),
        ("Names that would have no answer", &forecast.unanswered),
        (BROKEN, &broken),
        ("Services that exist only there", &forecast.only_there),
        ("Paths that would be lost", &forecast.separated),
        ("Quorums that would have no majority", &forecast.quorums),
    ];
    let others = [
        ("Roles that would be lost", &roles(api, lost)),
        ("Services that a drain would not move", &unmoved),
        (DOUBTS, &Vec::from_iter(forecast.doubts)),
        ("Load that would move", &forecast.moved),
        (
            "Services without Listed, whose routes a clean stop would remove",
            &forecast.unlisted,
        ),
        (
            "Failovers whose exports and tokens were not checked",
            &lines(&gaps.unchecked),
        ),
    ];
    let is_safe = losses.iter().all(|(_, lines)| lines.is_empty());
    let verdict = match is_safe {
        true => "would keep all their names and paths",
        false => "might lose names or paths",
    };
    let text = report(&[&losses[..], &others].concat(), is_whole);
    (
        format!("{text}Without {lost}, the other datacenters {verdict}.\n"),
        is_safe,
    )
}

/// Returns the text of a rehearsal by the callers in `own`, and whether all is well.
fn describe_rehearsal(
    (lost, own): (&str, &str),
    forecast: &Forecast,
    results: &Results,
    gaps: &Gaps,
    is_whole: bool,
) -> (String, bool) {
    let unknown = lines(&gaps.unknown);
    let broken = Vec::from_iter(forecast.broken.values().map(|it| advised(it)));
    let faults = [
        (UNKNOWN, &unknown),
        ("Connections that failed", &results.failed),
        (BROKEN, &broken),
        (
            "Services whose other targets have no healthy instance, or are drained",
            &forecast.without_standby,
        ),
    ];
    let others = [
        ("Connections that prove less", &results.doubtful),
        (DOUBTS, &Vec::from_iter(forecast.doubts.iter().cloned())),
        (
            "Moves that only the callers' own datacenter can try",
            &forecast.untried,
        ),
    ];

    // Monitoring systems show only the first line.
    let tried = forecast.trials.len();
    let reasons = [
        unknown.first().cloned(),
        Some(results.failed.len())
            .filter(|it| *it > 0)
            .map(|failed| format!("{failed} of {tried} connections failed")),
        forecast.broken.values().next().map(|it| it.summary.clone()),
        forecast
            .without_standby
            .first()
            .map(|name| format!("{name} has no healthy standby")),
        (tried == 0 && !forecast.untried.is_empty())
            .then(|| format!("no lookup of {own} would move, so run it in {lost}")),
    ];
    let reason = reasons.into_iter().flatten().next();
    let summary = match &reason {
        Some(reason) => format!("failed in {own}: {}", cell(reason)),
        None => format!("passed in {own}: 0 of {tried} connections failed"),
    };
    let details = report(&[&faults[..], &others].concat(), is_whole);
    let text = format!("The rehearsal of the loss of {lost} has {summary}.\n\n{details}");
    (format!("{}\n", text.trim_end()), reason.is_none())
}

fn run(input: &Input) -> Outcome {
    let [lost] = input.operands.as_slice() else {
        return fail("Name one datacenter");
    };
    if input.value("datacenter").is_some() {
        return fail("-datacenter has no meaning here: the command asks every datacenter");
    }
    let lost = lost.to_lowercase();
    client::run(input, "Error reading the federation", |api| {
        let datacenters = members(api)?;
        if datacenters.iter().all(|one| one.datacenter != lost) {
            return fail(&format!(
                "There is no datacenter {lost:?}; `causeway federation list` shows them"
            ));
        }

        let (federation, gaps) = collect(api, &datacenters, &lost)?;
        let forecast = federation.without(&lost);
        // A program gets everything.
        let is_whole = input.bool("all") || !is_terminal();
        let (text, is_safe) = match input.bool("connect") {
            true => {
                let results = rehearsal::run(api, &forecast.trials).ok_or("This agent cannot rehearse, because it runs a release before 0.7.0. Upgrade it to 0.7.0 first")?;
                describe_rehearsal(
                    (&lost, &federation.own),
                    &forecast,
                    &results,
                    &gaps,
                    is_whole,
                )
            }
            false => describe(api, &lost, forecast, &gaps, is_whole),
        };
        print_out(&text);
        Ok(ExitCode::from(if is_safe { 0 } else { 2 }))
    })
}

#[cfg(test)]
mod tests {
    use super::report;

    #[test]
    fn a_long_report_fits_one_screen_and_keeps_its_short_sections() {
        let (many, few) = (vec!["web".to_owned(); 5000], vec!["db".to_owned()]);
        let sections = [("Many", &many), ("Few", &few)];
        let text = report(&sections, false);
        assert!(
            text.ends_with("and 4977 more; -all lists them\n\nFew:\n  db\n\n"),
            "{text}"
        );
        assert_eq!(report(&sections, true).matches("web").count(), 5000);
    }
}
