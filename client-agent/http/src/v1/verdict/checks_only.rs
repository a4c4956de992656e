//! Reads the health checks of a datacenter that gives no report: one that runs Consul, or that
//! refuses the report to this caller.

use causeway_proto::catalog::ListServicesRequest;
use causeway_proto::catalog::catalog_client::CatalogClient;
use causeway_proto::findings::{Kind, MAINTENANCE, mark_maintenance};
use causeway_proto::health::ChecksInStateRequest;
use causeway_proto::health::health_client::HealthClient;
use causeway_proto::meta::{Consistency, Meta};
use causeway_proto::verdict::{Finding, ReportReply, Severity};

use crate::call::{Call, call_once};
use crate::message::failure::Failure;

/// `None`: the caller sees no service there.
pub(super) async fn report(
    call: &Call<'_>,
    name: &str,
    meta: Meta,
) -> Result<Option<ReportReply>, Failure> {
    let meta = Meta {
        consistency: Consistency::Consistent,
        ..meta
    };
    let (listed, _) = call_once!(
        call,
        meta,
        CatalogClient<_>,
        list_services,
        ListServicesRequest::default()
    )?;
    if listed.services.is_empty() {
        return Ok(None);
    }
    let mut report = ReportReply {
        has_leader: true,
        ..ReportReply::default()
    };
    // Exports filter silently, but the servers are always a service.
    let mut is_filtered = !listed.services.contains_key("consul");
    for state in ["critical", "warning"] {
        let request = ChecksInStateRequest {
            state: state.to_owned(),
            ..ChecksInStateRequest::default()
        };
        let (reply, answer) = call_once!(call, meta, HealthClient<_>, checks_in_state, request)?;
        // As elsewhere, a caller without a token does not learn whether something was filtered.
        is_filtered |= match meta.token {
            Some(_) => answer.filtered,
            None => call.ctx.acls.is_some(),
        };
        report.checks.extend(reply.checks);
    }
    mark_maintenance(&mut report.checks);

    let failing = report
        .checks
        .iter()
        .filter(|check| check.status != MAINTENANCE);
    if let Some(since) = failing.map(|check| check.status_time_ms).min() {
        let finding = Finding::new(
            Kind::Service,
            Severity::Failure,
            name,
            format!("health checks fail in {name}"),
        )
        .since(since)
        .costs(
            "Services have fewer healthy instances there, or none",
            "Repair what the checks report, which `causeway health` lists",
        );
        report.findings.push(finding);
    }
    if is_filtered {
        report
            .findings
            .push(Finding::hidden("ACLs or exports may hide checks"));
    }
    Ok(Some(report))
}
