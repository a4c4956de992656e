//! Reads what a forecast needs, with the caller's token: the rules, the drains, and the answer of each
//! datacenter.

use std::collections::BTreeMap;
use std::sync::Arc;

use causeway_agent::views::ServiceView;
use causeway_api::documents::catalog::ServiceTally;
use causeway_api::documents::federation::DatacenterStatus;
use causeway_proto::catalog::InventoryReply;
use causeway_proto::config::config_client::ConfigClient;
use causeway_proto::config::{Drain, Entry, ListRequest};
use causeway_proto::findings::Kind;
use causeway_proto::health::ServiceHealthRequest;
use causeway_proto::health::health_client::HealthClient;
use causeway_proto::operator::ListDrainsRequest;
use causeway_proto::operator::operator_client::OperatorClient;
use causeway_proto::previous_release;
use causeway_proto::rejection::Reason;
use causeway_proto::verdict::{ReportReply, ReportRequest, Severity};
use causeway_util::percent;
use futures::StreamExt;

use super::forecast::{Federation, Place};
use crate::call::{Call, read};
use crate::message::failure::Failure;
use crate::message::reply::{FILTERED, Reply};
use crate::v1::internal::tallies;
use crate::v1::{federation, verdict};

/// The number of datacenters, or of services with subsets, that are asked at the same time.
const MAX_PARALLEL: usize = 32;
/// The number of instances that one datacenter may claim. Each takes memory in the forecast.
const MAX_INSTANCES: u64 = 1_000_000;
const IS_FILTERED: &str = "the token may not read all its services and nodes; use one with those rights in every datacenter";

/// The parts that could not be read, by datacenter.
#[derive(Default)]
pub(super) struct Gaps {
    /// The reasons why services are not known.
    pub(super) unknown: BTreeMap<String, String>,
    /// The reasons why failovers were not checked.
    pub(super) unchecked: BTreeMap<String, String>,
}

/// Everything that one datacenter has answered.
struct Answer {
    name: String,
    /// The response of `/v1/health/services?brief`.
    tallies: Result<Reply, Failure>,
    /// `None`: it is unreachable.
    report: Option<ReportReply>,
}

fn stale_in(datacenter: &str) -> String {
    format!("stale&dc={}", percent::encode(datacenter, false))
}

/// Asks the leader of a datacenter. Its catalog is read only if that gives no numbers of instances:
/// there is no leader, it runs Consul or 0.7.0, or ACLs or exports hide a part.
async fn ask(call: &Call<'_>, status: &DatacenterStatus) -> Answer {
    let name = &status.datacenter;
    let mut report = None;
    let mut timeout = None;
    if status.state == "linked" {
        let request = ReportRequest {
            checks: false,
            failovers: true,
            counts: true,
        };
        let answer = Box::pin(verdict::ask(call, name, request)).await;
        if let Err(failure) = &answer
            && failure.reason == Some(Reason::Deadline.as_str())
        {
            timeout = Some(failure.clone());
        }
        report = Some(verdict::or_finding(name, answer));
    }

    let read = call.with_query(&format!("brief&{}", stale_in(name)));
    let outlook = report.as_mut().and_then(|report| report.outlook.as_mut());
    let counts = outlook.and_then(|outlook| outlook.counts.take());
    let reply = if counts.is_some() {
        let inventory = InventoryReply {
            counts,
            ..InventoryReply::default()
        };
        tallies::render(&read, inventory)
    } else if let Some(failure) = timeout {
        // The same servers would keep the forecast waiting once more.
        Err(failure)
    } else {
        Box::pin(tallies::list(&read)).await
    };
    // An unreachable datacenter is judged by what this token last saw there.
    let last = &call.ctx.responses;
    Answer {
        name: name.clone(),
        tallies: last.or_last(&read, "/v1/health/services", reply).await,
        report,
    }
}

fn decode(reply: &Reply) -> Result<Vec<ServiceTally>, String> {
    let tallies: Vec<ServiceTally> =
        serde_json::from_slice(&reply.body).map_err(|error| error.to_string())?;
    let counts = tallies
        .iter()
        .flat_map(|tally| [tally.passing, tally.warning, tally.critical]);
    if counts.map(u64::from).sum::<u64>() > MAX_INSTANCES {
        return Err(format!("it reports more than {MAX_INSTANCES} instances"));
    }
    Ok(tallies)
}

/// Adds the services of a datacenter. The error says why they are incomplete.
fn add_services(
    federation: &mut Federation,
    answer: &Answer,
    lost: Option<&str>,
) -> Result<(), String> {
    let name = &answer.name;
    let reply = answer.tallies.as_ref();
    let reply = reply.map_err(|failure| failure.text.clone())?;
    let tallies = decode(reply)?;
    let is_reached = answer.report.is_some();
    if is_reached || lost == Some(name) {
        for tally in &tallies {
            federation.add((name.clone(), tally.name.to_lowercase()), tally);
        }
    }
    if !is_reached {
        let names = tallies.iter().map(|tally| tally.name.to_lowercase());
        federation.last_seen.insert(name.clone(), names.collect());
        return Err("it is unreachable".to_owned());
    }
    if reply.headers.contains_key(FILTERED) {
        return Err(IS_FILTERED.to_owned());
    }
    Ok(())
}

/// Adds what the leader of a datacenter knows of its failovers. The error says why that is incomplete.
fn add_report(federation: &mut Federation, name: &str, report: ReportReply) -> Result<(), String> {
    let incomplete = verdict::why_incomplete(&report);
    let mut is_known = report.outlook.is_some();
    if let Some(outlook) = report.outlook {
        let rtts_us = outlook.rtts_us.into_iter().collect();
        federation.rtts_us.insert(name.to_owned(), rtts_us);
    }

    let mut is_hidden = false;
    let mut gaps = Vec::new();
    for finding in report.findings {
        let is_note = finding.severity() == Severity::Note && finding.services.is_empty();
        match finding.kind() {
            _ if previous_release::is_end_of_failovers(&finding, name) => is_known = true,
            Some(Kind::Hidden) => is_hidden = true,
            Some(Kind::Standby) => {
                let faults = federation.standby_faults.entry(report.primary.clone());
                faults.or_default().push(verdict::finding(finding));
            }
            Some(Kind::Role) => {
                federation.roles.insert(finding.subject.to_lowercase());
            }
            Some(Kind::Failover) if is_note => gaps.push(verdict::finding(finding).text()),
            Some(Kind::Failover) => federation.add_finding(name, verdict::finding(finding)),
            _ => {}
        }
    }
    if !is_known || is_hidden {
        let cause = "it runs Consul or a release before 0.7.0, or has no working gateway";
        return Err(incomplete.unwrap_or_else(|| cause.to_owned()));
    }
    if !gaps.is_empty() {
        return Err(gaps.join("; "));
    }
    Ok(())
}

async fn rules(call: &Call<'_>) -> Result<Vec<Entry>, Failure> {
    let mut options = call.with_query("stale").options()?;
    let request = ListRequest {
        kind: "service-resolver".to_owned(),
        ..ListRequest::default()
    };
    let (reply, _) = read!(call, &mut options, ConfigClient<_>, list, request)?;
    Ok(reply.entries)
}

async fn drains(call: &Call<'_>) -> Result<Vec<Drain>, Failure> {
    let mut options = call.with_query("stale").options()?;
    let request = ListDrainsRequest {};
    let (reply, _) = read!(call, &mut options, OperatorClient<_>, list_drains, request)?;
    // The forecast has no clock, so its drains have no end.
    let endless = reply.drains.into_iter().map(|drain| Drain {
        datacenter: drain.datacenter,
        service: drain.service,
        keep_percent: drain.keep_percent,
        ..Drain::default()
    });
    Ok(endless.collect())
}

/// The instances of a service, and whether ACLs hide some.
async fn instances(call: &Call<'_>, place: &Place) -> Result<(ServiceView, bool), Failure> {
    let (datacenter, service) = place;
    let mut options = call.with_query(&stale_in(datacenter)).options()?;
    let request = ServiceHealthRequest {
        service: service.clone(),
        ..ServiceHealthRequest::default()
    };
    let (reply, answer) = read!(call, &mut options, HealthClient<_>, service_health, request)?;
    let instances = reply.instances.into_iter().map(Arc::new).collect();
    Ok((ServiceView { instances }, answer.filtered))
}

/// Replaces the counts by the instances where the filters of subsets select among them.
async fn add_subsets(call: &Call<'_>, federation: &mut Federation, gaps: &mut Gaps) {
    let reads = federation
        .with_subsets()
        .into_iter()
        .map(|place| async move {
            let result = Box::pin(instances(call, &place)).await;
            (place, result)
        });
    let mut reads = futures::stream::iter(reads).buffer_unordered(MAX_PARALLEL);
    while let Some((place, result)) = reads.next().await {
        let gap = gaps.unknown.entry(place.0.clone());
        match result {
            Ok((view, is_filtered)) => {
                federation.views.insert(place, Arc::new(view));
                if is_filtered {
                    gap.or_insert_with(|| IS_FILTERED.to_owned());
                }
            }
            Err(failure) => {
                gap.or_insert(failure.text);
            }
        }
    }
}

/// Reads everything that a forecast of this loss needs. `None`: a rehearsal of all failovers.
pub(super) async fn collect(
    call: &Call<'_>,
    lost: Option<&str>,
) -> Result<(Federation, Gaps), Failure> {
    let known = federation::query_datacenters(call).await?.gateways;
    let mut members = Vec::from_iter(known.iter().filter_map(federation::status_document));
    members.retain(|status| status.state != "left");
    if let Some(lost) = lost
        && members.iter().all(|status| status.datacenter != lost)
    {
        return Err(Failure::bad(format!(
            "There is no datacenter {lost:?}; `causeway federation list` shows them"
        )));
    }

    let mut federation = Federation {
        own: call.ctx.info.datacenter.clone(),
        entries: rules(call).await?,
        drains: drains(call).await?,
        ..Federation::default()
    };
    // The forecast of a running drain lists what that drain has moved.
    federation
        .drains
        .retain(|drain| lost != Some(&drain.datacenter));
    let mut rtts_us = BTreeMap::new();
    for status in &members {
        let name = &status.datacenter;
        let neighbours = status.neighbours.clone();
        federation.links.insert(name.clone(), neighbours);
        if status.rtt_us > 0 {
            rtts_us.insert(name.clone(), status.rtt_us);
        }
    }
    federation.rtts_us.insert(federation.own.clone(), rtts_us);

    let mut gaps = Gaps::default();
    let questions = Vec::from_iter(members.iter().map(|status| ask(call, status)));
    let mut answers = futures::stream::iter(questions).buffered(MAX_PARALLEL);
    while let Some(answer) = answers.next().await {
        if let Err(reason) = add_services(&mut federation, &answer, lost) {
            gaps.unknown.insert(answer.name.clone(), reason);
        }
        if let Some(report) = answer.report
            && let Err(reason) = add_report(&mut federation, &answer.name, report)
        {
            gaps.unchecked.insert(answer.name, reason);
        }
    }
    add_subsets(call, &mut federation, &mut gaps).await;
    federation.unknown = gaps.unknown.keys().cloned().collect();
    Ok((federation, gaps))
}
