//! Findings from what the members of this datacenter tell each other by gossip.

use std::collections::BTreeSet;

use causeway_proto::findings::Kind;
use causeway_proto::findings::trouble::{MAX_REPORTERS, Outcome};
use causeway_proto::member::{Member, MemberStatus};
use causeway_proto::meta::Meta;
use causeway_proto::rejection::Reason;
use causeway_proto::status::LeaderRequest;
use causeway_proto::status::status_client::StatusClient;
use causeway_proto::verdict::{Finding, Severity};
use futures::future::join_all;

use super::QUESTION_TIMEOUT;
use crate::gateways::client::client;
use crate::primary::Parts;

/// The reports of agents on themselves. `others`: the other members of the federation.
///
/// Old views of another datacenter are a fault here only while that datacenter could send current
/// ones. Otherwise it has a finding of its own, or it was removed.
pub(super) async fn troubles(
    parts: &Parts,
    members: &[Member],
    others: &[String],
    links: &[Finding],
) -> Vec<Finding> {
    let own = parts.datacenter.as_str();
    let stale = members.iter().filter_map(Outcome::of);
    let stale = stale.filter_map(|(outcome, name)| (outcome == Outcome::Stale).then_some(name));
    let mut sources = BTreeSet::from_iter(stale);
    sources.retain(|name| {
        let is_lost = |it: &Finding| it.is(Kind::Link) && it.subject == *name;
        others.iter().any(|it| it == name) && !links.iter().any(is_lost)
    });
    let leaderless = join_all(sources.iter().map(|name| has_no_leader(parts, name))).await;
    let mut leaderless = leaderless.into_iter();
    sources.retain(|_| leaderless.next() != Some(true));

    let mut findings = reports(members, |source| source == own || sources.contains(source));
    if findings.len() >= MAX_REPORTERS {
        let summary = format!(
            "more agents may be affected in {own}, because only some report the same fault"
        );
        findings.push(Finding::new(Kind::Agent, Severity::Note, own, summary));
    }
    findings
}

/// `counts`: whether old views of a datacenter are the agent's fault.
pub(super) fn reports(members: &[Member], counts: impl Fn(&str) -> bool) -> Vec<Finding> {
    let findings = members.iter().filter_map(|member| {
        let (outcome, reason) = Outcome::of(member)?;
        let finding = outcome.finding(&member.name, reason);
        finding.filter(|_| outcome != Outcome::Stale || counts(reason))
    });
    findings.collect()
}

/// The finding on a datacenter with fewer voters than expected. Autopilot removes a dead server, so
/// the remaining ones look complete. A server that has not joined yet knows no voters.
pub(super) fn missing_servers(own: &str, voters: usize, expected: usize) -> Option<Finding> {
    (1..expected).contains(&voters).then(|| {
        let impact = match (voters - 1) / 2 {
            0 => "The next failure of a server stops all writes there",
            _ => "It tolerates fewer failures of servers than planned",
        };
        let summary = format!("{own} has {voters} of {expected} servers");
        Finding::new(Kind::Redundancy, Severity::Warning, own, summary).costs(
            impact,
            "Follow \"Replace a server\" in docs/operating.md. If fewer are intended, lower \
             \"bootstrap_expect\" on every server, and run `causeway reload` there",
        )
    })
}

/// Findings on dead gateways that are not servers, which have findings of their own.
pub(super) fn dead_gateways(members: &[Member]) -> impl Iterator<Item = Finding> {
    let dead = members.iter().filter(|it| {
        it.status == MemberStatus::Failed && it.gateway_addr().is_some() && !it.is_server()
    });
    dead.map(|Member { name, .. }| {
        let summary = format!("the gateway {name} is down");
        let finding = Finding::new(Kind::Redundancy, Severity::Warning, name, summary).costs(
            "Its datacenter tolerates one gateway failure less",
            format!(
                "Start it. If it is gone for good, run `causeway force-leave -prune {name}` and \
                 `causeway federation gateway remove {name}`"
            ),
        );
        Finding {
            node: name.clone(),
            ..finding
        }
    })
}

/// Whether another datacenter says that it has no leader. Silence proves nothing, since a full line
/// causes it too.
async fn has_no_leader(parts: &Parts, datacenter: &str) -> bool {
    let meta = Meta {
        datacenter: Some(datacenter.to_owned()),
        is_background: true,
        hops: 1,
        ..Meta::default()
    };
    let leader = client!(StatusClient::leader);
    let call = (parts.gateways).call(&meta, QUESTION_TIMEOUT, LeaderRequest {}, leader);
    match Box::pin(call).await {
        Ok(reply) => reply.into_inner().address.is_empty(),
        Err(status) => Reason::from_status(&status) == Reason::NoLeader,
    }
}

/// The finding on a datacenter without a leader, with advice that fits the servers which run.
pub(super) fn no_leader(members: &[Member], own: &str, voters: usize) -> Finding {
    let servers = |status| {
        members
            .iter()
            .filter(move |it| it.is_server() && it.status == status)
    };
    let failed = Vec::from_iter(servers(MemberStatus::Failed).map(|it| it.name.as_str()));
    let mut finding = Finding::no_leader(own);
    if !failed.is_empty() {
        finding.advice = format!("Start {}", failed.join(" and "));
    } else if servers(MemberStatus::Alive).count() >= voters.max(3) {
        "All servers run, so check that they reach each other's \"ports.server\""
            .clone_into(&mut finding.advice);
    }
    finding.advice += ". If most have lost their disks, write peers.json as in \"Recover a \
                       datacenter that lost most servers\" in docs/disasters.md";
    finding
}
