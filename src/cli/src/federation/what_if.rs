//! `federation what-if`: collects the state of the federation, and prints what the loss of one
//! datacenter would break.

mod forecast;
#[cfg(test)]
mod simulation;

use std::collections::BTreeMap;
use std::process::ExitCode;
use std::sync::Arc;

use causeway_agent::views::ServiceView;
use causeway_api::config_entry::config_entry;
use causeway_api::documents::acl::PrimaryStatus;
use causeway_api::documents::catalog::{ServiceHealth, ServiceTally};
use causeway_api::documents::exports::Exports;
use causeway_api::documents::federation::{DatacenterStatus, DoctorRow};
use causeway_api::documents::operator;
use causeway_proto::config::Drain;
use causeway_proto::imports::matches_any;
use causeway_proto::tunnel::CONNECT;
use causeway_util::percent;
use futures::StreamExt;
use serde_json::Value;

use self::forecast::{Federation, Forecast};
use crate::args::printable::cell;
use crate::args::{Command, Input, Rest, fail, flag, print_out};
use crate::client::{self, Answer, Api, ApiError, Document};

/// Maximum number of requests at the same time.
const MAX_PARALLEL: usize = 16;
/// Number of findings that fit on one screen.
const MAX_LINES: usize = 24;

/// The command.
pub static WHAT_IF: Command = Command {
    name: "federation what-if",
    operands: "DATACENTER",
    rest: Rest::Flags,
    about: "List what the loss or a drain of a datacenter would break, without changing anything",
    more: "It needs operator:read, and sees the services and nodes that the token may read. Exit \
           code 2 if a name would have no\nanswer, if datacenters would lose their path or a \
           quorum its majority, or if one of them is silent or partly hidden.",
    flags: &[flag(
        "all",
        "",
        "Print a long report in full on a terminal too.",
    )],
    http: true,
    run,
};

/// Reads the path of each key. Errors and incomplete responses are added to `unknown`, by
/// datacenter.
fn read_all<K, T: Document>(
    api: &Api,
    requests: impl Iterator<Item = (K, String, String)>,
    unknown: &mut BTreeMap<String, String>,
) -> Vec<(K, T)> {
    let read = |(key, datacenter, path): (K, String, String)| async move {
        let path = format!("{path}&dc={}", percent::encode(&datacenter, false));
        let answer = api.request_async("GET", &path, "").await;
        let is_filtered = answer.as_ref().is_ok_and(|answer| answer.is_filtered);
        (
            key,
            datacenter,
            is_filtered,
            answer.and_then(Answer::document::<T>),
        )
    };
    let answers = futures::stream::iter(requests.map(read)).buffer_unordered(MAX_PARALLEL);

    let mut found = Vec::new();
    for (key, datacenter, is_filtered, answer) in api.block_on(answers.collect::<Vec<_>>()) {
        if is_filtered {
            let reason = "the token may not read all its services and nodes";
            unknown.insert(datacenter.clone(), reason.to_owned());
        }
        match answer {
            Ok(value) => found.push((key, value)),
            Err(error) => drop(unknown.insert(datacenter, error.to_string())),
        }
    }
    found
}

/// Whether a datacenter accepts connections, but none from `caller` to this service. `is_whole`:
/// the rules are all that it has, and not only those for the datacenter that has asked.
fn withholds(exports: &Exports, is_whole: bool, caller: &str, service: &str) -> bool {
    let applies = |to: &str| to == "*" || to == caller;
    let connecting = || {
        exports
            .rules
            .iter()
            .filter(|rule| rule.operations.iter().any(|name| name == CONNECT))
    };
    connecting().any(|rule| !is_whole || applies(&rule.to))
        && !connecting().any(|rule| applies(&rule.to) && matches_any(&rule.services, service))
}

/// Returns the state, and the errors of the datacenters that did not answer.
fn collect(
    api: &Api,
    datacenters: &[DatacenterStatus],
    lost: &str,
) -> Result<(Federation, BTreeMap<String, String>), ApiError> {
    let mut unknown = BTreeMap::new();
    let entries: Vec<Value> = api.read("/v1/config/service-resolver?stale")?;
    let entries = entries
        .iter()
        .map(config_entry)
        .collect::<Result<Vec<_>, _>>();
    let entries = entries.map_err(|error| ApiError::Unreadable(error.to_string()))?;

    let drains: Vec<operator::Drain> = api.read("/v1/operator/drain?stale")?;
    let drains = drains
        .into_iter()
        .filter(|drain| drain.datacenter != lost)
        .map(|drain| Drain {
            datacenter: drain.datacenter,
            service: drain.service,
            keep_percent: drain.keep_percent,
            ..Drain::default()
        });
    let mut federation = Federation {
        links: datacenters
            .iter()
            .map(|one| (one.datacenter.clone(), one.neighbours.clone()))
            .collect(),
        entries,
        drains: drains.collect(),
        ..Federation::default()
    };

    let everywhere = |path: &'static str| {
        datacenters
            .iter()
            .map(move |one| (one, one.datacenter.clone(), path.to_owned()))
    };
    // A silent datacenter is reported below, and one that refuses this carries no connections.
    let exports: Vec<(_, Exports)> = read_all(
        api,
        everywhere("/v1/internal/exports?stale"),
        &mut BTreeMap::new(),
    );
    let catalogs: Vec<(_, Vec<ServiceTally>)> = read_all(
        api,
        everywhere("/v1/health/services?brief&stale"),
        &mut unknown,
    );
    for (at, tallies) in catalogs {
        let exports = exports
            .iter()
            .find(|(other, _)| other.datacenter == at.datacenter);
        for tally in tallies {
            let place = (at.datacenter.clone(), tally.name.to_lowercase());
            if exports.is_some_and(|(_, exports)| withholds(exports, at.local, lost, &place.1)) {
                federation.unexported.insert(place.clone());
            }
            federation.add(place, &tally);
        }
    }

    let requests = federation.with_subsets().into_iter().map(|place| {
        let path = format!(
            "/v1/health/service/{}?stale&subset=*",
            percent::encode(&place.1, true)
        );
        (place.clone(), place.0, path)
    });
    for (place, list) in read_all::<_, Vec<ServiceHealth>>(api, requests, &mut unknown) {
        let instances = list.into_iter().map(|one| Arc::new(one.into())).collect();
        federation
            .views
            .insert(place, Arc::new(ServiceView { instances }));
    }
    Ok((federation, unknown))
}

fn members(api: &Api) -> Result<Vec<DatacenterStatus>, ApiError> {
    let mut datacenters: Vec<DatacenterStatus> = api.read("/v1/federation/sites")?;
    datacenters.retain(|one| one.state != "left");
    Ok(datacenters)
}

/// The consequences of a drain.
pub(super) fn of_drain(api: &Api, drained: &str) -> Result<Forecast, ApiError> {
    let (federation, unknown) = collect(api, &members(api)?, drained)?;
    if let Some(error) = unknown.get(drained) {
        eprintln!(
            "Warning: more services may stay in {drained}: {}",
            cell(error)
        );
    }
    Ok(federation.without(drained))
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

fn run(input: &Input) -> ExitCode {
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
            return Ok(fail(&format!(
                "There is no datacenter {lost:?}; `causeway federation list` shows them"
            )));
        }

        let (federation, unknown) = collect(api, &datacenters, &lost)?;
        let Forecast {
            unanswered,
            only_there,
            mut unmoved,
            held,
            moved,
            unlisted,
            separated,
            quorums,
        } = federation.without(&lost);
        unmoved.extend(
            held.iter()
                .map(|(name, reason)| format!("{name}: {reason}")),
        );
        let unknown: Vec<String> = unknown
            .iter()
            .map(|(name, error)| format!("{name}: {error}"))
            .collect();
        let roles = roles(api, &lost);
        let sections = [
            ("Not known in full, so the following may be wrong", &unknown),
            ("Names that would have no answer", &unanswered),
            ("Services that exist only there", &only_there),
            ("Paths that would be lost", &separated),
            ("Quorums that would have no majority", &quorums),
            ("Roles that would be lost", &roles),
            ("Services that a drain would not move", &unmoved),
            ("Load that would move", &moved),
            (
                "Services without Listed, whose routes a clean stop would remove",
                &unlisted,
            ),
        ];
        // A program gets everything.
        let is_for_program = !std::io::IsTerminal::is_terminal(&std::io::stdout());
        let text = report(&sections, input.bool("all") || is_for_program);

        let is_safe = [unknown, unanswered, only_there, separated, quorums]
            .iter()
            .all(Vec::is_empty);
        let verdict = if is_safe {
            "would keep all their names and paths"
        } else {
            "might lose names or paths"
        };
        print_out(&format!(
            "{text}Without {lost}, the other datacenters {verdict}.\n"
        ));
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
