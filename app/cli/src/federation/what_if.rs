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
use causeway_proto::previous_release::too_old;

use self::forecast::{Federation, Forecast, Trials};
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

pub(super) fn of_drain(api: &Api, drained: &str) -> Result<Forecast, ApiError> {
    let (federation, gaps) = collect(api, &members(api)?, Some(drained))?;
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
    federation: &Federation,
    gaps: &Gaps,
    is_whole: bool,
) -> (String, bool) {
    let forecast = federation.without(lost);
    let standby_faults = federation.standby_faults.get(lost).into_iter().flatten();
    let promotions = Vec::from_iter(standby_faults.map(advised));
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
    /// The datacenter of the callers.
    own: &'a str,
    trials: Trials,
    results: Results,
    /// See [`Forecast::untried`].
    untried: Vec<String>,
}

impl Rehearsed<'_> {
    /// The first reason why it has failed. `unknown`: the needed datacenters that are not known.
    fn failure(&self, unknown: &[String]) -> Option<String> {
        let Self {
            own,
            trials,
            results,
            ..
        } = self;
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
        if let Some(finding) = trials.broken.values().next() {
            return Some(finding.summary.clone());
        }
        if let Some(name) = trials.without_standby.first() {
            return Some(format!("{name} has no healthy standby"));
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
    fn describe(&self, gaps: &Gaps, is_whole: bool) -> (String, bool) {
        let Self {
            own,
            trials,
            results,
            ..
        } = self;
        let mut needed = gaps.unknown.clone();
        let others = needed.extract_if(.., |name, _| !trials.needed.contains(name));
        let unneeded = lines(&others.collect());
        let unknown = lines(&needed);
        let sections = [
            (UNKNOWN, &unknown),
            ("Connections that failed", &results.failed),
            (
                BROKEN,
                &Vec::from_iter(trials.broken.values().map(|it| advised(it))),
            ),
            (
                "Services whose other targets have no healthy instance, are drained, or would be cut off",
                &Vec::from_iter(trials.without_standby.iter().cloned()),
            ),
            ("Connections that prove less", &results.doubtful),
            (DOUBTS, &Vec::from_iter(trials.doubts.iter().cloned())),
            (
                "Rules whose name has no known instance",
                &trials.unused_rules,
            ),
            (
                "Moves that only the callers' own datacenter can try",
                &self.untried,
            ),
            (
                "Not known in full, and not needed for these failovers",
                &unneeded,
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

fn rehearse<'a>(
    api: &Api,
    federation: &'a Federation,
    lost: Option<&'a str>,
) -> Result<Rehearsed<'a>, String> {
    let trials = federation.trials(lost);
    let Some(results) = rehearsal::run(api, &trials.targets) else {
        return Err(format!("Cannot rehearse: {}", too_old("this agent")));
    };
    Ok(Rehearsed {
        lost,
        own: &federation.own,
        trials,
        results,
        untried: lost.map_or_else(Vec::new, |lost| federation.without(lost).untried),
    })
}

fn run(input: &Input) -> Outcome {
    let lost = match input.operands.as_slice() {
        [lost] => Some(lost.to_lowercase()),
        [] if input.bool("connect") => None,
        _ => return fail("Name one datacenter, or rehearse all failovers with -connect"),
    };
    if input.value("datacenter").is_some() {
        return fail("-datacenter has no meaning here: the command asks every datacenter");
    }
    client::run(input, "Error reading the federation", |api| {
        let datacenters = members(api)?;
        if let Some(lost) = &lost
            && datacenters.iter().all(|one| one.datacenter != *lost)
        {
            return fail(&format!(
                "There is no datacenter {lost:?}; `causeway federation list` shows them"
            ));
        }

        let (federation, gaps) = collect(api, &datacenters, lost.as_deref())?;
        // A program gets everything.
        let is_whole = input.bool("all") || !is_terminal();
        let (text, is_safe) = match lost.as_deref() {
            Some(lost) if !input.bool("connect") => {
                describe(api, lost, &federation, &gaps, is_whole)
            }
            lost => match rehearse(api, &federation, lost) {
                Ok(rehearsed) => rehearsed.describe(&gaps, is_whole),
                Err(error) => return fail(&error),
            },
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
