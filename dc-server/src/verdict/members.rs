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
use causeway_util::shell;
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
    let mut stale = BTreeSet::new();
    for (outcome, name) in members.iter().filter_map(Outcome::of) {
        if outcome == Outcome::Stale
            && others.iter().any(|other| other == name)
            && !links
                .iter()
                .any(|link| link.is(Kind::Link) && link.subject == name)
        {
            stale.insert(name);
        }
    }
    let leaderless = join_all(stale.iter().map(|name| has_no_leader(parts, name))).await;
    let mut sources = BTreeSet::new();
    for (name, is_leaderless) in stale.into_iter().zip(leaderless) {
        if !is_leaderless {
            sources.insert(name);
        }
    }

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
    let mut findings = Vec::new();
    for member in members {
        if let Some((outcome, reason)) = Outcome::of(member)
            && (outcome != Outcome::Stale || counts(reason))
        {
            findings.extend(outcome.finding(&member.name, reason));
        }
    }
    findings
}

/// The finding on a datacenter with fewer voters than expected. Autopilot removes a dead server, so
/// the remaining ones look complete. A server that has not joined yet knows no voters.
pub(super) fn missing_servers(own: &str, voters: usize, expected: usize) -> Option<Finding> {
    if voters == 0 || voters >= expected {
        return None;
    }
    let impact = match (voters - 1) / 2 {
        0 => "The next failure of a server stops all writes there",
        _ => "It tolerates fewer failures of servers than planned",
    };
    let summary = format!("{own} has {voters} of {expected} servers");
    let finding = Finding::new(Kind::Redundancy, Severity::Warning, own, summary);
    Some(finding.costs(
        impact,
        "Follow \"Replace a server\" in docs/operating.md. If fewer are intended, lower \
         \"bootstrap_expect\" on every server, and run `causeway reload` there",
    ))
}

/// Findings on dead gateways that are not servers, which have findings of their own.
pub(super) fn dead_gateways(members: &[Member]) -> impl Iterator<Item = Finding> {
    let dead = members.iter().filter(|member| {
        member.status == MemberStatus::Failed
            && member.gateway_addr().is_some()
            && !member.is_server()
    });
    dead.map(|Member { name, .. }| {
        let summary = format!("the gateway {name} is down");
        let quoted = shell::word(name);
        let finding = Finding::new(Kind::Redundancy, Severity::Warning, name, summary).costs(
            "Its datacenter tolerates one gateway failure less",
            format!(
                "Start it. If it is gone for good, run `causeway force-leave -prune {quoted}` and \
                 `causeway federation gateway remove {quoted}`"
            ),
        );
        Finding {
            node: name.clone(),
            ..finding
        }
    })
}

/// The release of a member, if it is before 0.7.0.
pub(super) fn old_release_of<'a>(members: &'a [Member], name: &str) -> Option<&'a str> {
    let member = members.iter().find(|member| member.name == name)?;
    member.unsupported_release()
}

/// The finding on a leader that gave no report because of its release. Without it, the datacenter
/// would seem to have no leader.
pub(super) fn old_leader(members: &[Member], leader: &str, own: &str) -> Option<Finding> {
    let release = old_release_of(members, leader)?;
    let summary = format!("{own} cannot be checked, because its leader runs release {release}");
    let finding = Finding::new(Kind::Release, Severity::Unknown, own, summary);
    Some(finding.costs("Its failures go unnoticed", "Upgrade the leader"))
}

/// One finding for all members that run a release before 0.7.0. A failed server counts too, because
/// its release may be the reason why it does not start.
pub(super) fn old_releases(members: &[Member], datacenter: &str) -> Option<Finding> {
    let old: Vec<(&str, &str)> = members
        .iter()
        .filter(|member| {
            member.is_alive() || (member.is_server() && member.status == MemberStatus::Failed)
        })
        .filter_map(|member| Some((member.name.as_str(), member.unsupported_release()?)))
        .collect();
    let impact = "That release does not work together with this one";
    match old.as_slice() {
        [] => None,
        [(name, release)] => {
            let summary = format!("{name} runs release {release}");
            let finding = Finding::new(Kind::Release, Severity::Warning, name, summary);
            Some(Finding {
                node: (*name).to_owned(),
                ..finding.costs(impact, "Upgrade it to 0.7.0 first")
            })
        }
        // Without names, which the reader's token may not be allowed to see.
        several => {
            let summary = format!("{} members run a release before 0.7.0", several.len());
            let advice = "Upgrade them to 0.7.0 first. `causeway members -release` names them";
            let finding = Finding::new(Kind::Release, Severity::Warning, datacenter, summary);
            Some(finding.costs(impact, advice))
        }
    }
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
            .filter(move |member| member.is_server() && member.status == status)
    };
    let failed = Vec::from_iter(servers(MemberStatus::Failed).map(|server| server.name.as_str()));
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

#[cfg(test)]
mod tests {
    use causeway_proto::member::tag;

    use super::*;

    fn member(name: &str, release: &str, status: MemberStatus) -> Member {
        Member {
            name: name.to_owned(),
            addr: ([10, 0, 0, 1], 8301).into(),
            tags: [(tag::BUILD.to_owned(), format!("1.8.7:causeway-{release}"))].into(),
            status,
        }
    }

    #[test]
    fn the_advice_on_a_dead_gateway_quotes_its_name() {
        let mut gateway = member("edge 1", "0.8.0", MemberStatus::Failed);
        gateway
            .tags
            .insert(tag::GATEWAY.to_owned(), "8444".to_owned());
        let finding = dead_gateways(&[gateway]).next().unwrap();
        assert_eq!(finding.summary, "the gateway edge 1 is down");
        assert_eq!(
            finding.advice,
            "Start it. If it is gone for good, run `causeway force-leave -prune 'edge 1'` and \
             `causeway federation gateway remove 'edge 1'`"
        );
    }

    #[test]
    fn an_old_leader_is_not_taken_for_none() {
        let members = [
            member("s1", "0.7.0", MemberStatus::Alive),
            member("s2", "0.1.0", MemberStatus::Alive),
        ];
        assert_eq!(old_leader(&members, "s1", "dc1"), None);
        let finding = old_leader(&members, "s2", "dc1").unwrap();
        assert_eq!(finding.severity(), Severity::Unknown);
        assert_eq!(
            finding.summary,
            "dc1 cannot be checked, because its leader runs release 0.1.0"
        );
    }

    #[test]
    fn a_failed_member_before_0_7_0_is_named_only_if_it_is_a_server() {
        let mut members = [member("s3", "0.1.0", MemberStatus::Failed)];
        assert_eq!(old_releases(&members, "dc1"), None);
        members[0]
            .tags
            .insert(tag::ROLE.to_owned(), "consul".to_owned());
        let finding = old_releases(&members, "dc1").unwrap();
        assert_eq!(finding.summary, "s3 runs release 0.1.0");
    }

    #[test]
    fn live_members_before_0_7_0_get_one_finding() {
        let mut members = vec![
            member("previous", "0.7.0+dev", MemberStatus::Alive),
            member("later", "0.10.0", MemberStatus::Alive),
            member("gone", "0.5.0", MemberStatus::Left),
        ];
        assert_eq!(old_releases(&members, "dc1"), None);

        members.push(member("web-1", "0.6.0", MemberStatus::Alive));
        let finding = old_releases(&members, "dc1").unwrap();
        assert_eq!(finding.summary, "web-1 runs release 0.6.0");
        assert_eq!(finding.advice, "Upgrade it to 0.7.0 first");

        members.push(member("web-2", "0.1.0", MemberStatus::Alive));
        let finding = old_releases(&members, "dc1").unwrap();
        assert_eq!(finding.summary, "2 members run a release before 0.7.0");
    }
}
