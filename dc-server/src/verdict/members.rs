//! Findings from what the members of this datacenter tell each other by gossip.

use causeway_proto::findings::Kind;
use causeway_proto::findings::trouble::{MAX_REPORTERS, Outcome};
use causeway_proto::member::{Member, MemberStatus};
use causeway_proto::verdict::{Finding, Severity};

/// The reports of agents on themselves. `others`: the other members of the federation.
pub(super) fn troubles(members: &[Member], own: &str, others: &[String]) -> Vec<Finding> {
    let reports = members.iter().filter_map(|member| {
        let (outcome, reason) = Outcome::of(member)?;
        // An agent keeps the views of a removed datacenter for a while.
        let counts =
            outcome != Outcome::Stale || reason == own || others.iter().any(|it| it == reason);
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
