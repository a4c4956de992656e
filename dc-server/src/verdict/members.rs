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

    let reports = members.iter().filter_map(|member| {
        let (outcome, reason) = Outcome::of(member)?;
        let counts = outcome != Outcome::Stale || reason == own || sources.contains(reason);
        counts.then(|| outcome.finding(&member.name, reason))
    });
    let mut findings = Vec::from_iter(reports);
    if findings.len() >= MAX_REPORTERS {
        let summary = format!(
            "more agents may be affected in {own}, because only some report the same fault"
        );
        findings.push(Finding::new(Kind::Agent, Severity::Note, own, summary));
    }
    findings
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
