//! Reads the state of the federation for a forecast: the rules, the drains, and each datacenter's catalog
//! and findings.

use std::collections::BTreeMap;
use std::sync::Arc;

use causeway_agent::views::ServiceView;
use causeway_api::config_entry::config_entry;
use causeway_api::documents::catalog::{ServiceHealth, ServiceTally};
use causeway_api::documents::federation::DatacenterStatus;
use causeway_api::documents::operator;
use causeway_api::documents::verdict::{Finding, Verdict};
use causeway_proto::config::Drain;
use causeway_proto::findings::Kind;
use causeway_util::percent;
use futures::StreamExt;
use serde_json::Value;

use super::forecast::Federation;
use crate::client::{Answer, Api, ApiError, Document};

/// Maximum number of requests at the same time.
const MAX_PARALLEL: usize = 16;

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
            let reason = "the token may not read all its services and nodes; pass a global one with -token-file";
            unknown.insert(datacenter.clone(), reason.to_owned());
        }
        match answer {
            Ok(value) => found.push((key, value)),
            Err(error) => drop(unknown.insert(datacenter, error.to_string())),
        }
    }
    found
}

fn is_reached(status: &DatacenterStatus) -> bool {
    status.local || status.state == "linked"
}

/// What could not be read, by datacenter.
#[derive(Default)]
pub(super) struct Gaps {
    /// The errors of the catalogs.
    pub(super) unknown: BTreeMap<String, String>,
    /// The reasons why failovers were not checked.
    pub(super) unchecked: BTreeMap<String, String>,
}

/// Adds the findings of a datacenter on its failovers. Returns why they are incomplete, if they are.
fn add_findings(federation: &mut Federation, verdict: Verdict) -> Option<String> {
    let is = |finding: &Finding, kind: Kind| finding.name == kind.name();
    let is_hidden = verdict.findings.iter().any(|it| is(it, Kind::Hidden));
    let standbys = verdict.findings.iter().filter(|it| is(it, Kind::Standby));
    let faults = federation.standby_faults.entry(verdict.primary.clone());
    faults.or_default().extend(standbys.cloned());
    let roles = verdict.findings.iter().filter(|it| is(it, Kind::Role));
    federation
        .roles
        .extend(roles.map(|it| it.subject.to_lowercase()));
    let (mut is_known, mut gaps) = (false, Vec::new());
    for finding in verdict
        .findings
        .into_iter()
        .filter(|it| is(it, Kind::Failover))
    {
        if finding.severity != "note" || !finding.services.is_empty() {
            federation.add_finding(&verdict.datacenter, finding);
        } else if finding.subject == verdict.datacenter {
            is_known = true;
        } else {
            gaps.push(finding.text());
        }
    }
    match is_known {
        true if !is_hidden => (!gaps.is_empty()).then(|| gaps.join("; ")),
        _ => verdict.incomplete.or(Some(
            "it has no working gateway, or a node runs a release before 0.7.0".to_owned(),
        )),
    }
}

/// Reads everything that a forecast of this loss needs. `None`: a rehearsal of all failovers.
pub(super) fn collect(
    api: &Api,
    datacenters: &[DatacenterStatus],
    lost: Option<&str>,
) -> Result<(Federation, Gaps), ApiError> {
    let mut gaps = Gaps::default();
    let entries: Vec<Value> = api.read("/v1/config/service-resolver?stale")?;
    let entries = entries
        .iter()
        .map(config_entry)
        .collect::<Result<Vec<_>, _>>();
    let entries = entries.map_err(|error| ApiError::Unreadable(error.to_string()))?;

    let drains: Vec<operator::Drain> = api.read("/v1/operator/drain?stale")?;
    let drains = drains
        .into_iter()
        .filter(|drain| Some(drain.datacenter.as_str()) != lost)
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
        own: datacenters
            .iter()
            .filter(|one| one.local)
            .map(|one| &*one.datacenter)
            .collect(),
        rtts_us: datacenters
            .iter()
            .filter(|one| one.rtt_us > 0)
            .map(|one| (one.datacenter.clone(), one.rtt_us))
            .collect(),
        ..Federation::default()
    };

    let everywhere = |path: &'static str| {
        datacenters
            .iter()
            .map(move |one| (one, one.datacenter.clone(), path.to_owned()))
    };
    let catalogs: Vec<(_, Vec<ServiceTally>)> = read_all(
        api,
        everywhere("/v1/health/services?brief&stale"),
        &mut gaps.unknown,
    );
    for (at, tallies) in catalogs {
        // Its last known instances have answered.
        if !is_reached(at) {
            gaps.unknown
                .insert(at.datacenter.clone(), "it is unreachable".to_owned());
            let names = tallies.iter().map(|tally| tally.name.to_lowercase());
            federation
                .last_seen
                .insert(at.datacenter.clone(), names.collect());
            if Some(at.datacenter.as_str()) != lost {
                continue;
            }
        }
        for tally in tallies {
            federation.add((at.datacenter.clone(), tally.name.to_lowercase()), &tally);
        }
    }
    // A silent datacenter would hold the command up again.
    let answering = everywhere("/v1/health/verdict?failovers").filter(|it| is_reached(it.0));
    for (_, verdicts) in read_all::<_, Vec<Verdict>>(api, answering, &mut gaps.unchecked) {
        for verdict in verdicts {
            let name = verdict.datacenter.clone();
            let gap = add_findings(&mut federation, verdict);
            gaps.unchecked.extend(gap.map(|reason| (name, reason)));
        }
    }

    let requests = federation.with_subsets().into_iter().map(|place| {
        let path = format!(
            "/v1/health/service/{}?stale&subset=*",
            percent::encode(&place.1, true)
        );
        (place.clone(), place.0, path)
    });
    for (place, list) in read_all::<_, Vec<ServiceHealth>>(api, requests, &mut gaps.unknown) {
        let instances = list.into_iter().map(|one| Arc::new(one.into())).collect();
        federation
            .views
            .insert(place, Arc::new(ServiceView { instances }));
    }
    federation.unknown = gaps.unknown.keys().cloned().collect();
    Ok((federation, gaps))
}

pub(super) fn members(api: &Api) -> Result<Vec<DatacenterStatus>, ApiError> {
    let mut datacenters: Vec<DatacenterStatus> = api.read("/v1/federation/sites")?;
    datacenters.retain(|one| one.state != "left");
    Ok(datacenters)
}
