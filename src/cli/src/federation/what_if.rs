//! `federation what-if`: collects the state of the federation, and prints what the loss of one
//! datacenter would break.

mod forecast;
#[cfg(test)]
mod simulation;

use std::collections::{BTreeMap, BTreeSet};
use std::process::ExitCode;

use causeway_agent::resolver::{TargetId, UNRESOLVED};
use causeway_api::config_entry::config_entry;
use causeway_api::documents::acl::PrimaryStatus;
use causeway_api::documents::exports::Exports;
use causeway_api::documents::federation::{DatacenterStatus, Finding};
use causeway_proto::drain::STAY_LOCAL_KEY;
use causeway_proto::imports::matches_any;
use causeway_proto::tunnel::CONNECT;
use causeway_util::percent;
use futures::StreamExt;
use serde_json::Value;

use self::forecast::{Federation, Forecast};
use crate::args::printable::cell;
use crate::args::{Command, Input, Rest, fail, print_out};
use crate::client::{self, Answer, Api, ApiError};

/// Maximum number of requests at the same time.
const MAX_PARALLEL: usize = 16;

/// The command.
pub static WHAT_IF: Command = Command {
    name: "federation what-if",
    operands: "DATACENTER",
    rest: Rest::Flags,
    about: "List what the loss or a drain of a datacenter would break, without changing anything",
    more: "It needs operator:read, and sees the services and nodes that the token may read. Exit code 2 if a name would have no\n\
           answer, if datacenters would lose their path to each other, or if one of them is silent or partly hidden.",
    flags: &[],
    http: true,
    run,
};

/// Reads the path of each key. Errors and incomplete responses are added to `unknown`, by
/// datacenter.
fn read_all<K>(
    api: &Api,
    requests: impl Iterator<Item = (K, String, String)>,
    unknown: &mut BTreeMap<String, String>,
) -> Vec<(K, Value)> {
    let read = |(key, datacenter, path): (K, String, String)| async move {
        let path = format!("{path}&dc={}", percent::encode(&datacenter, false));
        let answer = api.request_async("GET", &path, "").await;
        let is_filtered = answer.as_ref().is_ok_and(|answer| answer.is_filtered);
        (key, datacenter, is_filtered, answer.and_then(Answer::json))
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

/// The instances in a response of `/v1/health/service` that have no critical check.
fn healthy(list: &Value) -> impl Iterator<Item = &Value> {
    let is_healthy = |instance: &&Value| {
        let mut checks = instance["Checks"].as_array().into_iter().flatten();
        checks.all(|check| check["Status"] == "passing" || check["Status"] == "warning")
    };
    list.as_array().into_iter().flatten().filter(is_healthy)
}

/// Whether a datacenter accepts connections, but none from `caller` to this service.
fn withholds(exports: &Exports, caller: &str, service: &str) -> bool {
    let connecting = || {
        exports
            .rules
            .iter()
            .filter(|rule| rule.operations.iter().any(|name| name == CONNECT))
    };
    connecting().next().is_some()
        && !connecting().any(|rule| {
            ["*", caller].contains(&rule.to.as_str()) && matches_any(&rule.services, service)
        })
}

/// Returns the state, and the errors of the datacenters that did not answer.
fn collect(
    api: &Api,
    datacenters: Vec<DatacenterStatus>,
    lost: &str,
) -> Result<(Federation, BTreeMap<String, String>), ApiError> {
    let mut unknown = BTreeMap::new();
    let entries: Vec<Value> = api.read("/v1/config/service-resolver")?;
    let entries = entries
        .iter()
        .map(config_entry)
        .collect::<Result<Vec<_>, _>>();
    let entries = entries.map_err(|error| ApiError::Unreadable(error.to_string()))?;

    let names = datacenters.iter().map(|one| &one.datacenter);
    let catalogs = names.map(|name| {
        (
            name.clone(),
            name.clone(),
            "/v1/catalog/services?stale".to_owned(),
        )
    });
    let mut registered = BTreeSet::new();
    for (datacenter, services) in read_all(api, catalogs, &mut unknown) {
        let names = services
            .as_object()
            .into_iter()
            .flat_map(|services| services.keys());
        registered.extend(names.map(|name| (datacenter.clone(), name.to_lowercase())));
    }

    let mut federation = Federation {
        links: datacenters
            .into_iter()
            .map(|one| (one.datacenter, one.neighbours))
            .collect(),
        entries,
        registered,
        ..Federation::default()
    };
    let requests = federation.targets_to_count(lost).into_iter().map(
        |(id, only_passing): (TargetId, bool)| {
            let subset = if id.subset.is_empty() {
                UNRESOLVED
            } else {
                &id.subset
            };
            let service = percent::encode(&id.service, true);
            let path = format!(
                "/v1/health/service/{service}?stale&subset={subset}&passing={only_passing}"
            );
            let datacenter = id.datacenter.to_string();
            (id, datacenter, path)
        },
    );
    let lists = read_all(api, requests, &mut unknown);
    let requests = federation.links.keys().map(|name| {
        (
            name.clone(),
            name.clone(),
            "/v1/internal/exports?stale".to_owned(),
        )
    });
    // A silent datacenter is reported already, and one that refuses this carries no connections.
    let exports: BTreeMap<String, Exports> = read_all(api, requests, &mut BTreeMap::new())
        .into_iter()
        .filter_map(|(name, value)| Some((name, serde_json::from_value(value).ok()?)))
        .collect();
    for (id, list) in lists {
        if healthy(&list).any(|instance| instance["Service"]["Meta"][STAY_LOCAL_KEY] == "true") {
            federation.staying.insert(id.clone());
        }
        if exports
            .get(&*id.datacenter)
            .is_some_and(|exports| withholds(exports, lost, &id.service))
        {
            federation.unexported.insert(id.clone());
        }
        federation.healthy.insert(id, healthy(&list).count());
    }
    Ok((federation, unknown))
}

fn members(api: &Api) -> Result<Vec<DatacenterStatus>, ApiError> {
    let mut datacenters: Vec<DatacenterStatus> = api.read("/v1/federation/sites")?;
    datacenters.retain(|one| one.state != "left");
    Ok(datacenters)
}

/// The services that stay in a drained datacenter despite a healthy target elsewhere, with the
/// reasons.
pub(super) fn held_in(api: &Api, drained: &str) -> Result<BTreeMap<String, String>, ApiError> {
    let (federation, _) = collect(api, members(api)?, drained)?;
    Ok(federation.without(drained).held)
}

/// The duties that only this datacenter has.
fn roles(api: &Api, lost: &str) -> Vec<String> {
    let primary = api.read::<PrimaryStatus>("/v1/federation/primary");
    let is_primary =
        primary.map(|status| status.datacenters.iter().any(|view| view.primary == lost));
    let findings = api.read::<Vec<Finding>>("/v1/federation/doctor/");
    let is_holder = |finding: &Finding| finding.check == "single-ca-key" && finding.subject == lost;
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

fn section(title: &str, lines: &[String]) -> String {
    let lines: String = lines
        .iter()
        .map(|line| format!("  {}\n", cell(line)))
        .collect();
    if lines.is_empty() {
        lines
    } else {
        format!("{title}:\n{lines}\n")
    }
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

        let (federation, unknown) = collect(api, datacenters, &lost)?;
        let Forecast {
            unanswered,
            only_there,
            mut unmoved,
            held,
            moved,
            separated,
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
        let text = [
            section("Not known in full, so the following may be wrong", &unknown),
            section("Names that would have no answer", &unanswered),
            section("Services that exist only there", &only_there),
            section("Paths that would be lost", &separated),
            section("Roles that would be lost", &roles),
            section("Services that a drain would not move", &unmoved),
            section("Load that would move", &moved),
        ];

        let is_safe = [unknown, unanswered, only_there, separated]
            .iter()
            .all(Vec::is_empty);
        let verdict = if is_safe {
            "would keep all their names and paths"
        } else {
            "might lose names or paths"
        };
        print_out(&format!(
            "{}Without {lost}, the other datacenters {verdict}.\n",
            text.concat()
        ));
        Ok(ExitCode::from(if is_safe { 0 } else { 2 }))
    })
}
