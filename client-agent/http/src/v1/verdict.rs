//! `/v1/health/verdict`: collects the findings that the servers of each datacenter compute, and adds
//! one for each datacenter that gives none.
#![allow(
    clippy::disallowed_methods,
    reason = "reads the clock to date findings"
)]

mod causes;
mod checks_only;

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, SystemTime};

use causeway_agent::acl::AclError;
use causeway_api::documents::verdict::{self as document, FailingCheck, UNLISTED, Verdict};
use causeway_proto::catalog::catalog_client::CatalogClient;
use causeway_proto::catalog::{Check, DatacentersRequest};
use causeway_proto::findings::{Kind, MAINTENANCE, STANDBY};
use causeway_proto::meta::Meta;
use causeway_proto::rejection::Reason;
use causeway_proto::verdict::verdicts_client::VerdictsClient;
use causeway_proto::verdict::{Finding, ReportReply, ReportRequest, Severity};
use causeway_rpc::transfer::Transfer;
use causeway_util::{clock, time};
use futures::StreamExt as _;
use http::StatusCode;
use tokio::time::{Instant, timeout_at};
use tonic::Code;

use self::causes::Outages;
use crate::call::{Call, MAX_RESPONSE_BYTES, call_once, timed_out};
use crate::message::failure::Failure;
use crate::message::params::CALL_TIMEOUT;
use crate::message::reply::Reply;

/// The number of datacenters that are asked at the same time.
const MAX_CONCURRENT_DATACENTERS: usize = 64;
/// Time for all datacenters together.
const TOTAL_TIMEOUT: Duration = Duration::from_secs(25);

/// The report of a datacenter, or the reason why it gave none.
type Answer = Result<Report, Failure>;

#[derive(Default)]
pub(super) struct Report {
    reply: ReportReply,
    /// Whether ACLs have refused the verdict, so that the reply has only health checks.
    is_denied: bool,
}

impl Report {
    /// The report on a datacenter that gives none itself.
    fn of(finding: &Finding) -> Self {
        let mut report = Self::default();
        report.reply.findings.push(finding.clone());
        report
    }
}

pub(crate) async fn answer(call: &Call<'_>) -> Result<Reply, Failure> {
    let request = ReportRequest {
        checks: call.params.flag("checks")?,
        failovers: call.params.flag("failovers")?,
        counts: false,
    };
    let answers = match call.params.get("dc").to_lowercase() {
        name if name.is_empty() => Box::pin(of_all(call, request)).await,
        name => Box::pin(of_one(call, name, request)).await,
    };
    // A caller who may see nothing anywhere is refused, as at other endpoints.
    if answers.values().all(Result::is_err)
        && let Some(Err(failure)) = answers.get(&call.ctx.info.datacenter)
        && failure.code == StatusCode::FORBIDDEN
    {
        return Err(failure.clone());
    }
    let mut denied = BTreeSet::new();
    let mut reports = BTreeMap::new();
    for (name, answer) in answers {
        let is_denied = match &answer {
            Ok(report) => report.is_denied,
            Err(failure) => failure.lacks_permission,
        };
        if is_denied {
            denied.insert(name.clone());
        }
        let report = or_finding(&name, answer);
        reports.insert(name, report);
    }
    note_scope(&call.ctx.info.datacenter, &denied, &mut reports);
    let now_ms = clock::unix_ms(SystemTime::now());
    for (name, report) in &mut reports {
        call.ctx.noticed.date(name, &mut report.findings, now_ms);
    }
    let outages = Outages::of(&reports);
    let mut verdicts = Vec::from_iter(
        reports
            .into_iter()
            .map(|(name, report)| verdict(name, report, &outages)),
    );
    verdicts.sort_by_key(|verdict| verdict.datacenter == UNLISTED);
    call.json(&verdicts)
}

/// Recognises the token of one datacenter's operators, from which all others are hidden by design.
fn note_scope(own: &str, denied: &BTreeSet<String>, reports: &mut BTreeMap<String, ReportReply>) {
    let Some(here) = reports.get(own) else {
        return;
    };
    if hides_something(here) {
        return;
    }
    let sees_another = reports
        .iter()
        .any(|(name, report)| name != own && report.has_leader && !denied.contains(name));
    if sees_another {
        return;
    }

    let note = Finding::new(
        Kind::Hidden,
        Severity::Note,
        "",
        format!("this token sees only {own}"),
    )
    .costs(
        "Failures inside the other datacenters are not shown",
        "To see them, use a global token with operator:read, node:read and service:read",
    );
    for report in reports.values_mut() {
        for finding in &mut report.findings {
            if finding.is(Kind::Hidden) {
                finding.clone_from(&note);
            }
        }
    }
}

/// Whether a report says that a part of its datacenter is hidden from the caller.
fn hides_something(report: &ReportReply) -> bool {
    report
        .findings
        .iter()
        .any(|finding| finding.is(Kind::Hidden))
}

/// Asks one datacenter with the caller's token.
pub(super) async fn ask(call: &Call<'_>, name: &str, request: ReportRequest) -> Answer {
    let answer = ask_servers(call, name, request).await;
    if name != call.ctx.info.datacenter {
        return answer;
    }
    let Some(finding) = call.ctx.own_finding.load_full() else {
        return answer;
    };
    // Servers that answer know better than this agent what is wrong with them.
    if finding.is(Kind::Servers) && !is_silent(&answer) {
        return answer;
    }
    let mut report = answer.unwrap_or_default();
    report.reply.findings.insert(0, Finding::clone(&finding));
    Ok(report)
}

async fn ask_servers(call: &Call<'_>, name: &str, request: ReportRequest) -> Answer {
    let is_remote = name != call.ctx.info.datacenter;
    let meta = Meta {
        datacenter: is_remote.then(|| name.to_owned()),
        ..call.meta()?
    };
    // On a thin line, a report with counts may take longer to arrive than to begin.
    let transfer = Transfer::default();
    let mut client = VerdictsClient::new(transfer.watch(call.channel()))
        .max_decoding_message_size(MAX_RESPONSE_BYTES);
    let pending = client.report(meta.request(request));
    let reply = transfer.timeout(CALL_TIMEOUT, pending).await;
    let status = match reply.map_err(|_| timed_out(CALL_TIMEOUT))? {
        Ok(reply) => {
            let mut report = reply.into_inner();
            if !is_remote && !call.ctx.info.server {
                let found = Box::pin(of_this_agent(call)).await;
                report.findings.extend(found);
            }
            return Ok(Report {
                reply: report,
                is_denied: false,
            });
        }
        Err(status) if status.code() == Code::Unimplemented => return Ok(too_old(name)),
        Err(status) => status,
    };

    let failure = Failure::from_status(&status, false);
    let limit = match Reason::from_status(&status) {
        // Only the gateway of a Consul datacenter refuses the method.
        Reason::Refused => Finding::new(
            Kind::Release,
            Severity::Note,
            name,
            format!("{name} runs Consul"),
        )
        .costs(
            "Only its leader and the health checks that its gateway may read and exports are known",
            "Monitor it with Consul's tools, too",
        ),
        Reason::Denied => Finding::hidden(&failure.text),
        _ => return Err(failure),
    };
    let is_denied = failure.lacks_permission;
    let report = Box::pin(checks_only::report(call, name, meta)).await?;
    let mut report = report.ok_or_else(|| match failure.code {
        StatusCode::FORBIDDEN => failure,
        _ => Failure::new(
            StatusCode::FORBIDDEN,
            "Permission denied: ACLs or exports hide all services",
        ),
    })?;
    report.findings.push(limit);
    if !request.checks {
        report.checks.clear();
    }
    Ok(Report {
        reply: report,
        is_denied,
    })
}

/// The report on a datacenter whose servers do not know the question.
fn too_old(name: &str) -> Report {
    let summary = format!("{name} runs a release before 0.7.0");
    let finding = Finding::new(Kind::Release, Severity::Unknown, name, summary).costs(
        "That release does not work together with this one",
        "Upgrade it to 0.7.0 first",
    );
    Report {
        reply: ReportReply {
            findings: vec![finding],
            // Its state is not known, which is no evidence of an outage.
            has_leader: true,
            ..ReportReply::default()
        },
        is_denied: false,
    }
}

/// Checks the DNS token of a client agent, which the servers do not know.
async fn of_this_agent(call: &Call<'_>) -> Option<Finding> {
    let token = call.ctx.tokens.as_ref()?.tokens.dns()?;
    let resolved = call.ctx.acls.as_ref()?.resolve(Some(&*token)).await;
    let node = &call.ctx.info.node_name;
    if !matches!(resolved, Err(AclError::NotFound)) {
        return None;
    }
    let finding = Finding::new(
        Kind::Lookups,
        Severity::Failure,
        node,
        format!("no name resolves on {node}"),
    )
    .because("its DNS token does not exist")
    .costs(
        "DNS finds no service with this token",
        "Set a valid token as \"acl.tokens.dns\", and run `systemctl reload causeway`",
    );
    Some(finding)
}

/// Whether a datacenter has given no answer, not even a refusal.
fn is_silent(answer: &Answer) -> bool {
    matches!(answer, Err(failure) if failure.code != StatusCode::FORBIDDEN)
}

/// The fault of the agent's own datacenter that can keep every other one from answering.
fn own_outage(own: &str, here: &Answer) -> Option<Finding> {
    if is_silent(here) {
        return Some(Finding::no_leader(own));
    }
    let report = here.as_ref().ok()?;
    let is_outage = |finding: &&Finding| {
        finding.severity() == Severity::Failure
            && (finding.is(Kind::Gateways) || finding.is(Kind::Servers))
    };
    report.reply.findings.iter().find(is_outage).cloned()
}

/// The answer that stands for a datacenter which cannot be asked, through no fault of its own.
fn not_known(name: &str, own: &str, outage: &Finding) -> Report {
    let (subject, summary) = match name {
        UNLISTED => ("", "the other datacenters are not known".to_owned()),
        name => (name, format!("the state of {name} is not known")),
    };
    let finding = Finding::new(Kind::Gateways, Severity::Unknown, subject, summary)
        .because(&outage.summary)
        .rooted_in(own)
        .since(outage.since_ms)
        .costs(
            "Failures there go unnoticed here",
            format!("Repair {own}, or ask in another datacenter"),
        );
    Report::of(&finding)
}

/// The answer that stands for a silent datacenter, if the caller may not see where the fault is.
fn unexplained(name: &str, own: &str, failure: &Failure) -> Report {
    let summary = format!("{name} cannot be reached from {own}");
    let finding = Finding::new(Kind::Link, Severity::Failure, name, summary)
        .because(&failure.text)
        .costs(
            "Failures there go unnoticed here",
            format!(
                "The fault may be in either datacenter. To see where, use a token with operator:read in {own}"
            ),
        );
    Report::of(&finding)
}

/// Replaces the silence of other datacenters by its cause, if the report of this one has it.
fn explain_silence(own: &str, here: &Answer, others: &mut BTreeMap<String, Answer>) {
    let outage = own_outage(own, here);
    let are_gateways_hidden = here.as_ref().is_ok_and(|report| report.is_denied);
    for (name, answer) in others {
        if !is_silent(answer) {
            continue;
        }
        if let Some(link) = lost_links(here).find(|link| link.subject == *name) {
            *answer = Ok(Report::of(link));
        } else if let Some(outage) = &outage {
            *answer = Ok(not_known(name, own, outage));
        } else if are_gateways_hidden
            && name != UNLISTED
            && let Err(failure) = &*answer
            && failure.reason != Some(Reason::NoLeader.as_str())
        {
            *answer = Ok(unexplained(name, own, failure));
        }
    }
}

fn lost_links(here: &Answer) -> impl Iterator<Item = &Finding> {
    let findings = here.iter().flat_map(|report| &report.reply.findings);
    findings.filter(|finding| finding.is(Kind::Link))
}

async fn of_one(call: &Call<'_>, name: String, request: ReportRequest) -> BTreeMap<String, Answer> {
    let own = &call.ctx.info.datacenter;
    let answer = Box::pin(ask(call, &name, request)).await;
    let needs_cause = name != *own && is_silent(&answer);
    let mut answers = BTreeMap::from([(name, answer)]);
    if needs_cause {
        let here = Box::pin(ask(call, own, ReportRequest::default())).await;
        explain_silence(own, &here, &mut answers);
    }
    answers
}

async fn of_all(call: &Call<'_>, request: ReportRequest) -> BTreeMap<String, Answer> {
    let own = &call.ctx.info.datacenter;
    let deadline = Instant::from_std(call.now) + TOTAL_TIMEOUT;
    let mut here = Box::pin(ask(call, own, request)).await;
    let mut answers = BTreeMap::new();
    let mut names = here
        .as_ref()
        .map(|report| report.reply.datacenters.clone())
        .unwrap_or_default();
    if names.is_empty() {
        // The catalog's list lacks the datacenters that were shut down or are long gone.
        let listed = in_catalog(call).await;
        names.extend(listed.iter().flatten().filter(|name| *name != own).cloned());
        let doubt = match listed {
            Err(failure) => Some(failure),
            Ok(_) if names.is_empty() => None,
            Ok(_) => Some(Failure::new(
                StatusCode::FORBIDDEN,
                format!("only the verdict of {own} lists the datacenters that are gone"),
            )),
        };
        if let Some(failure) = doubt {
            answers.insert(UNLISTED.to_owned(), Err(failure));
        }
    }
    for link in lost_links(&here) {
        answers.insert(link.subject.clone(), Ok(Report::of(link)));
    }
    let outage = own_outage(own, &here);
    if let Some(outage) = &outage
        && outage.is(Kind::Gateways)
    {
        // Each question would only wait for the same gateways.
        for name in &names {
            answers.insert(name.clone(), Ok(not_known(name, own, outage)));
        }
    }
    names.retain(|name| !answers.contains_key(name));

    let mut others = futures::stream::iter(names)
        .map(|name| async move {
            let answer = timeout_at(deadline, Box::pin(ask(call, &name, request))).await;
            (
                name,
                answer.unwrap_or_else(|_| Err(timed_out(TOTAL_TIMEOUT))),
            )
        })
        .buffer_unordered(MAX_CONCURRENT_DATACENTERS);
    while let Some((name, answer)) = others.next().await {
        answers.insert(name, answer);
    }
    // A gateway or a link may have failed since this datacenter has reported.
    if outage.is_none()
        && answers.values().any(is_silent)
        && let Ok(Ok(again)) = timeout_at(deadline, Box::pin(ask(call, own, request))).await
    {
        here = Ok(again);
    }
    explain_silence(own, &here, &mut answers);
    let unreachable = Vec::from_iter(lost_links(&here).map(|link| link.subject.clone()));
    let primary = here
        .as_ref()
        .map(|report| report.reply.primary.clone())
        .unwrap_or_default();
    answers.insert(own.clone(), here);

    let repairs = advice_of_standbys(&answers);
    for (name, answer) in &mut answers {
        let Ok(Report { reply: report, .. }) = answer else {
            continue;
        };
        for finding in &mut report.findings {
            if finding.is(Kind::Link)
                && let Some(advice) = repairs.get(&finding.subject)
            {
                finding.advice.clone_from(advice);
            }
        }
        // An unreachable datacenter is one finding, however many others miss it.
        report.findings.retain(|finding| {
            !finding.is(Kind::Link)
                || finding.subject == *name
                || !unreachable.contains(&finding.subject)
        });
        // The servers report a split themselves, but not primaries that never had a common past.
        let is_apart =
            !primary.is_empty() && !report.primary.is_empty() && report.primary != primary;
        if is_apart
            && report
                .findings
                .iter()
                .all(|finding| !finding.is(Kind::Primary))
        {
            let summary = format!(
                "{name} has the primary {}, and {own} has {primary}",
                report.primary
            );
            report.findings.push(
                Finding::new(Kind::Primary, Severity::Note, name, summary).costs(
                    "They share neither tokens nor config entries",
                    "If they should, repair what `causeway federation primary` reports. If it \
                     reports nothing, correct \"primary_datacenter\"",
                ),
            );
        }
    }
    answers
}

/// The advice of the standbys on their lost links, by the datacenter that is lost. Only a standby
/// knows that it is the one to promote.
fn advice_of_standbys(answers: &BTreeMap<String, Answer>) -> BTreeMap<String, String> {
    let mut advice = BTreeMap::new();
    for answer in answers.values() {
        if answer.as_ref().is_ok_and(|report| report.reply.is_standby) {
            for link in lost_links(answer) {
                advice.insert(link.subject.clone(), link.advice.clone());
            }
        }
    }
    advice
}

async fn in_catalog(call: &Call<'_>) -> Result<Vec<String>, Failure> {
    let meta = call.meta()?;
    let (reply, _) = call_once!(
        call,
        meta,
        CatalogClient<_>,
        datacenters,
        DatacentersRequest::default()
    )?;
    Ok(reply.datacenters)
}

/// Turns the lack of a report into a finding.
pub(super) fn or_finding(name: &str, answer: Answer) -> ReportReply {
    answer.map(|report| report.reply).unwrap_or_else(|failure| {
        let is_hidden = failure.code == StatusCode::FORBIDDEN;
        let finding = match name {
            UNLISTED if is_hidden => Finding {
                advice: "Follow the advice for the datacenter of the agent that you asked"
                    .to_owned(),
                ..Finding::hidden(failure.text)
            },
            _ if is_hidden => Finding::hidden(failure.text),
            UNLISTED => Finding::new(
                Kind::Gateways,
                Severity::Unknown,
                "",
                "the list of datacenters could not be read",
            )
            .because(failure.text)
            .costs(
                "Their failures go unnoticed here",
                "Repair this datacenter, or ask in another one",
            ),
            _ => {
                let mut finding = Finding::no_leader(name).because(failure.text);
                finding.advice = format!(
                    "Check the name and the link with `causeway federation doctor {name}`. {}",
                    finding.advice
                );
                finding
            }
        };
        ReportReply {
            findings: vec![finding],
            has_leader: is_hidden,
            ..ReportReply::default()
        }
    })
}

/// The worst of the reasons why a report may lack findings.
pub(super) fn why_incomplete(report: &ReportReply) -> Option<String> {
    let gaps = report.findings.iter().filter(|finding| {
        !report.has_leader || finding.severity() == Severity::Unknown || finding.is(Kind::Hidden)
    });
    let worst = gaps.min_by_key(|gap| gap.severity().rank())?;
    Some(finding(worst.clone()).text())
}

fn verdict(name: String, mut report: ReportReply, outages: &Outages) -> Verdict {
    report
        .findings
        .retain(|finding| finding.severity() != Severity::Pass);
    report
        .findings
        .sort_by_key(|finding| finding.severity().rank());
    // Failures come first, then warnings, and last the checks that are meant not to pass.
    report.checks.sort_by_key(|check| {
        (
            [MAINTENANCE, STANDBY].contains(&check.status.as_str()),
            check.status == "warning",
        )
    });
    let state = match report.findings.first().map(Finding::severity) {
        _ if !report.has_leader => "unavailable",
        Some(Severity::Failure | Severity::Warning) => "failing",
        Some(Severity::Unknown) => "hidden",
        _ if hides_something(&report) => "hidden",
        _ => "healthy",
    };
    let incomplete = why_incomplete(&report);
    let findings = report.findings.into_iter().map(|found| document::Finding {
        cause: outages.cause(&name, &found),
        ..finding(found)
    });
    Verdict {
        datacenter: name.clone(),
        state: state.to_owned(),
        primary: report.primary.clone(),
        incomplete,
        findings: findings.collect(),
        checks: report.checks.into_iter().map(check).collect(),
    }
}

fn date(unix_ms: u64) -> Option<String> {
    if unix_ms == 0 {
        return None;
    }
    Some(time::format(unix_ms.saturating_mul(1_000_000)))
}

pub(super) fn finding(finding: Finding) -> document::Finding {
    document::Finding {
        severity: finding.severity().word().to_owned(),
        application: finding.is_application(),
        name: finding.name,
        subject: finding.subject,
        summary: finding.summary,
        detail: finding.detail,
        impact: finding.impact,
        advice: finding.advice,
        since: date(finding.since_ms),
        cause: None,
        services: finding.services,
        served_by: finding.served_by,
    }
}

fn check(check: Check) -> FailingCheck {
    FailingCheck {
        status: check.status,
        node: check.node,
        service_name: check.service_name,
        service_id: check.service_id,
        check_id: check.id,
        since: date(check.status_time_ms),
        output: if check.output.is_empty() {
            check.notes
        } else {
            check.output
        },
    }
}
