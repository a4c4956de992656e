//! Presents the findings of the health verdict as checks of `doctor`.

use causeway_proto::federation::{GatewayState, GatewayStatus};
use causeway_proto::findings::Kind;
use causeway_proto::verdict::{Finding, ReportReply, ReportRequest, Severity};
use futures::future::join_all;

use crate::call::Call;
use crate::v1::verdict;

/// In a larger federation, asking all datacenters would open links.
const MAX_ASKED_DATACENTERS: usize = 12;

/// The report of one datacenter. With `selected`, its links to all others are left out.
pub(super) async fn of(call: &Call<'_>, name: &str, selected: Option<&str>) -> ReportReply {
    let answer = Box::pin(verdict::ask(call, name, ReportRequest::default())).await;
    let mut report = verdict::or_finding(name, answer);
    let mut findings = std::mem::take(&mut report.findings);
    findings.retain(|it| {
        !it.is(Kind::Link) || selected.is_none_or(|name| name.eq_ignore_ascii_case(&it.subject))
    });
    let checks = findings.into_iter().map(|finding| {
        let severity = match (finding.severity(), finding.is_application()) {
            // The exit code of the doctor does not depend on users' programs.
            (Severity::Failure, true) | (Severity::Unknown, _) => Severity::Warning,
            (severity, _) => severity,
        };
        Finding {
            severity: severity.into(),
            summary: verdict::finding(finding.clone()).text(),
            ..finding.found_at(name)
        }
    });
    report.findings = checks.collect();
    report
}

/// The findings of the selected datacenter, or of all others in a small federation.
pub(super) async fn of_others(
    call: &Call<'_>,
    known: &[GatewayStatus],
    selected: Option<&str>,
) -> Vec<Finding> {
    let mut asked = Vec::new();
    for status in known
        .iter()
        .filter(|it| !it.local && it.state() == GatewayState::Linked)
    {
        let Some(record) = &status.record else {
            continue;
        };
        if selected.map_or(known.len() <= MAX_ASKED_DATACENTERS, |name| {
            name.eq_ignore_ascii_case(&record.datacenter)
        }) {
            asked.push(of(call, &record.datacenter, selected));
        }
    }
    let mut findings = Vec::from_iter(join_all(asked).await.into_iter().flat_map(|it| it.findings));
    // A datacenter's own token is enough for the doctor, although it shows nothing of the others.
    for finding in findings.iter_mut().filter(|it| it.is(Kind::Hidden)) {
        finding.set_severity(Severity::Unknown);
    }
    findings
}

/// Adds findings to the results of the probes. A probe that has failed for the same reason knows
/// more about it, and stays alone.
pub(super) fn merge(probes: &mut Vec<Finding>, mut findings: Vec<Finding>) {
    findings.retain(|it| {
        !probes.iter().any(|probe| {
            probe.severity() == Severity::Failure
                && (&probe.at, &probe.name, &probe.subject) == (&it.at, &it.name, &it.subject)
        })
    });
    probes.extend(findings);
}
