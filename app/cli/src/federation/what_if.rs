//! `federation what-if`: prints what the loss of one datacenter would break, or rehearses it.

mod rehearsal;

use std::collections::BTreeMap;
use std::process::ExitCode;

use causeway_api::documents::acl::PrimaryStatus;
use causeway_api::documents::federation::DoctorRow;
use causeway_api::documents::forecast::{Forecast, Trials};
use causeway_api::documents::verdict::Finding;
use causeway_util::percent;

use self::rehearsal::Results;
use crate::args::printable::cell;
use crate::args::{Command, Input, Outcome, Rest, fail, flag, is_terminal, print_out};
use crate::client::{self, Api, ApiError, Document};

/// Number of findings that fit on one screen.
const MAX_LINES: usize = 24;
/// The titles of the sections that a forecast and a rehearsal share.
const UNKNOWN: &str = "Not known in full, so the following may be wrong";
const BROKEN: &str = "Failovers that would not work";
const DOUBTS: &str = "Obstacles that may be intended, or have no instance behind them";

pub static WHAT_IF: Command = Command {
    name: "federation what-if",
    operands: "[DATACENTER]",
    rest: Rest::Flags,
    about: "List what the loss or a drain of a datacenter would break, without changing anything",
    more: "It needs operator:read, and sees the services and nodes that the token may read. Exit \
           code 2 if a name would have no\nanswer, if a failover or the promotion of the standby \
           would not work, if datacenters would lose their path or a quorum its\nmajority, or if \
           one of them is silent or partly hidden.\nWith -connect, only the failovers of the \
           agent's own datacenter count, and without DATACENTER it tries all of them. Exit\ncode 2 \
           if one would not work, or if there is no connection to try.",
    flags: &[
        flag("all", "", "Print a long report in full on a terminal too."),
        flag(
            "connect",
            "",
            "Open and close one connection from the agent's machine for each service that would \
             move, 20 a second at most.",
        ),
    ],
    http: true,
    run,
};

/// Asks the agent, which asks every datacenter.
fn ask<T: Document>(api: &Api, path: &str) -> Result<T, ApiError> {
    match api.read(path) {
        Err(ApiError::Refused { code: 404, .. }) => Err(ApiError::Settings(
            "the agent makes no forecasts, because it runs Consul or a release before 0.8.0. Ask \
             an upgraded agent, or use the agent's own executable"
                .to_owned(),
        )),
        result => result,
    }
}

/// The forecast for a datacenter, and for one service of it unless `service` is empty.
pub(super) fn forecast(api: &Api, lost: &str, service: &str) -> Result<Forecast, ApiError> {
    let lost = percent::encode(lost, false);
    let service = percent::encode(service, false);
    ask(
        api,
        &format!("/v1/internal/what-if/{lost}?service={service}"),
    )
}

fn advised(findings: &[Finding]) -> Vec<String> {
    findings.iter().map(Finding::with_advice).collect()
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
fn describe(api: &Api, lost: &str, forecast: &Forecast, is_whole: bool) -> (String, bool) {
    let promotions = advised(&forecast.promotions);
    let unknown = lines(&forecast.unknown);
    let broken = advised(&forecast.broken);
    let unmoved = [lines(&forecast.unmoved), lines(&forecast.held)].concat();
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
        (DOUBTS, &forecast.doubts),
        ("Load that would move", &lines(&forecast.moved)),
        (
            "Services without Listed, whose routes a clean stop would remove",
            &forecast.unlisted,
        ),
        (
            "Failovers whose exports and tokens were not checked",
            &lines(&forecast.unchecked),
        ),
    ];
    let keeps_names = losses.iter().all(|(_, lines)| lines.is_empty());
    let verdict = if !keeps_names {
        "might lose names or paths"
    } else if !promotions.is_empty() {
        "would keep all their names and paths, but its standby could not fully replace it"
    } else {
        "would keep all their names and paths"
    };
    let promotion = [("Obstacles to the promotion of a standby", &promotions)];
    let text = report(&[&losses[..], &promotion, &others].concat(), is_whole);
    (
        format!("{text}Without {lost}, the other datacenters {verdict}.\n"),
        keeps_names && promotions.is_empty(),
    )
}

/// A rehearsal that has ended.
struct Rehearsed<'a> {
    /// The datacenter whose loss was rehearsed; `None`: each one that serves the callers.
    lost: Option<&'a str>,
    trials: Trials,
    results: Results,
}

impl Rehearsed<'_> {
    /// The first reason why it has failed. `unknown`: the needed datacenters that are not known.
    fn failure(&self, unknown: &[String]) -> Option<String> {
        let Self {
            trials, results, ..
        } = self;
        let own = &trials.datacenter;
        let count = trials.targets.len();
        if let Some(line) = unknown.first() {
            return Some(line.clone());
        }
        if !results.failed.is_empty() {
            return Some(format!(
                "{} of {count} connections failed",
                results.failed.len()
            ));
        }
        if let Some(finding) = trials.broken.first() {
            return Some(finding.summary.clone());
        }
        if let Some(name) = trials.without_standby.first() {
            return Some(format!(
                "{name} has no standby that is healthy and not drained"
            ));
        }
        if count > results.untried {
            return None;
        }
        let cause = if count > 0 {
            "no target has a port".to_owned()
        } else if self.lost.is_some() {
            format!(
                "no lookup of {own} would move. Leave out the datacenter to try all failovers of {own}"
            )
        } else {
            format!("no failover rule leads the lookups of {own} to a healthy instance elsewhere")
        };
        Some(format!("no connection was tried, because {cause}"))
    }

    /// Returns its text, and whether it has passed.
    fn describe(&self, is_whole: bool) -> (String, bool) {
        let Self {
            trials, results, ..
        } = self;
        let own = &trials.datacenter;
        let unknown = lines(&trials.unknown);
        let sections = [
            (UNKNOWN, &unknown),
            ("Connections that failed", &results.failed),
            (BROKEN, &advised(&trials.broken)),
            (
                "Services whose other targets have no healthy instance, are drained, or would be cut off",
                &Vec::from_iter(trials.without_standby.iter().cloned()),
            ),
            ("Connections that prove less", &results.doubtful),
            (DOUBTS, &trials.doubts),
            (
                "Rules whose name has no known instance",
                &trials.unused_rules,
            ),
            (
                "Moves that only the callers' own datacenter can try",
                &trials.untried,
            ),
            (
                "Not known in full, and not needed for these failovers",
                &lines(&trials.unneeded),
            ),
        ];

        // Monitoring systems show only the first line.
        let subject = match self.lost {
            Some(lost) => format!("the loss of {lost}"),
            None => "all failovers".to_owned(),
        };
        let failure = self.failure(&unknown);
        let summary = match &failure {
            Some(reason) => format!("failed in {own}: {}", cell(reason)),
            None => format!(
                "passed in {own}: 0 of {} connections failed",
                trials.targets.len()
            ),
        };
        let details = report(&sections, is_whole);
        let text = format!("The rehearsal of {subject} has {summary}.\n\n{details}");
        (format!("{}\n", text.trim_end()), failure.is_none())
    }
}

fn rehearse<'a>(api: &Api, lost: Option<&'a str>) -> Result<Rehearsed<'a>, ApiError> {
    let name = percent::encode(lost.unwrap_or_default(), false);
    let trials: Trials = ask(api, &format!("/v1/internal/rehearsal/{name}"))?;
    let results = rehearsal::run(api, &trials.targets);
    Ok(Rehearsed {
        lost,
        trials,
        results,
    })
}

fn run(input: &Input) -> Outcome {
    let lost = match input.operands.as_slice() {
        [lost] => Some(lost.to_lowercase()),
        [] if input.bool("connect") => None,
        _ => return fail("Name one datacenter, or rehearse all failovers with -connect"),
    };
    if input.value("datacenter").is_some() {
        return fail("-datacenter has no meaning here: name the datacenter after the flags");
    }
    client::run(input, "Error reading the federation", |api| {
        // A program gets everything.
        let is_whole = input.bool("all") || !is_terminal();
        let (text, is_safe) = match lost.as_deref() {
            Some(lost) if !input.bool("connect") => {
                describe(api, lost, &forecast(api, lost, "")?, is_whole)
            }
            lost => rehearse(api, lost)?.describe(is_whole),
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
