//! Decides which server founds a cluster, and with which voters. Pure.
//!
//! Servers that see each other must agree on one founder. It has the smallest `bootstrap_expect` for
//! which there are enough servers, and among equals the lowest ID. A server without that setting
//! never founds a cluster, but makes up the founder's number. Nothing is founded while a server
//! belongs to a cluster or has not answered.

use std::collections::{BTreeMap, HashMap};

use causeway_proto::member::MemberStatus;

use super::{Candidate, Peer};

/// A server's answer about its Raft configuration.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Probe {
    /// It belongs to a cluster, which this server can join.
    Initialised,
    /// It has no configuration.
    Fresh,
    /// It has no configuration, but a snapshot from which to start the datacenter.
    HasSnapshot,
    /// It has no configuration, and waits for its earlier cluster. It counts for no new one.
    OnlyJoins,
    /// It belongs to a cluster with this feature level, which this release does not support.
    Newer(u32),
}

/// Decision of a server without a configuration.
#[derive(Debug, Clone, PartialEq)]
pub enum Bootstrap {
    /// Waits for the leader of an existing cluster to add it.
    Join,
    /// Waits, although none of the servers has a cluster.
    Wait(Awaited),
    /// Bootstraps a cluster with these voters.
    Begin(BTreeMap<u64, Peer>),
}

/// The reason why a datacenter has no first leader yet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Awaited {
    /// The thing that is missing.
    pub reason: String,
    /// The operator's next step.
    pub advice: String,
}

fn wait(reason: impl Into<String>, advice: impl Into<String>) -> Bootstrap {
    Bootstrap::Wait(Awaited {
        reason: reason.into(),
        advice: advice.into(),
    })
}

fn names(servers: &[&Candidate]) -> String {
    let mut names = Vec::from_iter(servers.iter().map(|server| server.peer.node.as_str()));
    names.sort_unstable();
    names.join(", ")
}

/// Decides whether the server `own`, which is among `servers`, bootstraps a cluster.
pub fn decide(own: u64, servers: &[Candidate], probes: &HashMap<u64, Probe>) -> Bootstrap {
    let probe = |server: &Candidate| probes.get(&server.id).copied();
    let mut alive = Vec::from_iter(
        servers
            .iter()
            .filter(|server| server.status == MemberStatus::Alive),
    );
    alive.sort_by_key(|server| (server.expect == 0, server.expect, server.id));

    let has_cluster =
        |server: &&Candidate| matches!(probe(server), Some(Probe::Initialised | Probe::Newer(_)));
    if alive.iter().any(has_cluster) || probes.get(&own) == Some(&Probe::OnlyJoins) {
        return Bootstrap::Join;
    }
    let mut silent = alive.clone();
    silent.retain(|server| server.id != own && probe(server).is_none());
    if !silent.is_empty() {
        return wait(
            format!(
                "the first election waits for an answer from {}",
                names(&silent)
            ),
            "Check that the servers reach each other's \"ports.server\", and accept each other's \
             certificates",
        );
    }

    alive.retain(|server| probe(server) != Some(Probe::OnlyJoins));
    let has_enough = |founder: &&&Candidate| {
        let counts = |server: &&&Candidate| server.expect == founder.expect || server.expect == 0;
        founder.expect > 0 && alive.iter().filter(counts).count() >= founder.expect
    };
    let first = alive.iter().find(has_enough).or(alive.first());
    let Some(&first) = first.filter(|server| server.expect > 0) else {
        return wait(
            format!(
                "the first election waits for a server with \"bootstrap_expect\", and has found \
                 only {}",
                names(&alive)
            ),
            "Start the other servers, and check \"retry_join\". If the datacenter is new, set \
             \"bootstrap_expect\" to the number of its servers, and restart them",
        );
    };
    let expect = first.expect;
    let has_snapshot = |server: &&Candidate| probe(server) == Some(Probe::HasSnapshot);
    let holder = alive.iter().copied().find(has_snapshot);
    if let Some(holder) = holder
        && holder.expect != expect
    {
        let name = &holder.peer.node;
        return wait(
            format!("the first election waits for {name}, which has the snapshot to start from"),
            format!("Set \"bootstrap_expect\" to {expect} on {name}, and restart it"),
        );
    }

    let (mut voters, others): (Vec<_>, Vec<_>) = alive
        .into_iter()
        .partition(|server| server.expect == expect);
    let (unset, different): (Vec<_>, Vec<_>) =
        others.into_iter().partition(|server| server.expect == 0);
    let missing = expect.saturating_sub(voters.len());
    voters.extend(unset.into_iter().take(missing));
    if voters.len() < expect {
        let reason = format!(
            "the first election waits for {expect} servers, as \"bootstrap_expect\" says, and has \
             found {}",
            names(&voters)
        );
        if different.is_empty() {
            return wait(reason, "Start the other servers, and check \"retry_join\"");
        }
        return wait(
            format!(
                "{reason}; the number is another one on {}",
                names(&different)
            ),
            "Give all servers the same \"bootstrap_expect\", and restart them",
        );
    }

    // A server with a snapshot begins alone, so that it is certain to lead.
    if let Some(holder) = holder {
        voters = vec![holder];
    }
    let founder = holder.unwrap_or(first);
    if founder.id != own {
        let name = &founder.peer.node;
        return wait(
            format!("the first election waits for {name} to begin it"),
            format!("If this lasts, read the log of {name}"),
        );
    }
    Bootstrap::Begin(
        voters
            .iter()
            .map(|voter| (voter.id, voter.peer.clone()))
            .collect(),
    )
}

#[cfg(test)]
mod tests {
    use super::super::tests::server;
    use super::Probe::{Fresh, HasSnapshot, Initialised, Newer, OnlyJoins};
    use super::*;

    /// The `bootstrap_expect` and the answer of each server. Their IDs begin at 1.
    type Setup = [(usize, Option<Probe>)];

    fn decisions(setup: &Setup) -> Vec<Bootstrap> {
        let (mut servers, mut probes) = (Vec::new(), HashMap::new());
        for (id, (expect, probe)) in (1..).zip(setup) {
            servers.push(Candidate {
                expect: *expect,
                ..server(id, MemberStatus::Alive)
            });
            probes.extend(probe.map(|probe| (id, probe)));
        }
        let decide = |own: &Candidate| decide(own.id, &servers, &probes);
        servers.iter().map(decide).collect()
    }

    /// Each server that founds a cluster, with its voters.
    fn founded(setup: &Setup) -> Vec<(u64, Vec<u64>)> {
        let begun = |(id, decision)| match decision {
            Bootstrap::Begin(voters) => Some((id, voters.into_keys().collect())),
            _ => None,
        };
        (1..).zip(decisions(setup)).filter_map(begun).collect()
    }

    fn fresh(expects: &[usize]) -> Vec<(usize, Option<Probe>)> {
        expects.iter().map(|it| (*it, Some(Fresh))).collect()
    }

    #[test]
    fn servers_without_a_number_make_up_that_of_the_founder() {
        for (expects, founder, voters) in [
            (&[3, 3, 3][..], 1, &[1, 2, 3][..]),
            (&[0, 0, 3], 3, &[1, 2, 3]),
            (&[0, 3, 3], 2, &[1, 2, 3]),
            (&[0, 3, 3, 3], 2, &[2, 3, 4]),
            (&[0, 1, 0], 2, &[2]),
            (&[3, 3, 3, 2], 1, &[1, 2, 3]),
            (&[3, 0, 0, 1], 4, &[4]),
        ] {
            let expected = [(founder, voters.to_vec())];
            assert_eq!(founded(&fresh(expects)), expected, "{expects:?}");
        }
        let holder = [(3, Some(Fresh)), (0, Some(Fresh)), (3, Some(HasSnapshot))];
        assert_eq!(founded(&holder), [(3, vec![3])]);
    }

    #[test]
    fn four_servers_never_found_two_clusters_or_one_beside_an_existing_one() {
        let answers = [Fresh, HasSnapshot, OnlyJoins, Initialised, Newer(9)];
        let kinds = Vec::from_iter((0..4).flat_map(|expect| answers.map(|it| (expect, Some(it)))));
        for number in 0..kinds.len().pow(4) {
            let setup = [0, 1, 2, 3].map(|at| kinds[number / kinds.len().pow(at) % kinds.len()]);
            let has = |probe| setup.iter().any(|it| it.1 == Some(probe));
            let clusters = founded(&setup);
            let existing = usize::from(has(Initialised) || has(Newer(9)));
            assert!(clusters.len() + existing <= 1, "{setup:?}");
            for voter in clusters.iter().flat_map(|it| &it.1) {
                let expected = if has(HasSnapshot) { HasSnapshot } else { Fresh };
                assert_eq!(setup[*voter as usize - 1].1, Some(expected), "{setup:?}");
            }
        }
    }

    #[test]
    fn a_server_says_what_it_waits_for() {
        let third = |expect, probe| vec![(3, Some(Fresh)), (0, Some(Fresh)), (expect, probe)];
        for (setup, expected) in [
            (fresh(&[0, 0, 0]), "has found only s1, s2, s3"),
            (
                fresh(&[3, 0]),
                "3 servers, as \"bootstrap_expect\" says, and has found s1, s2",
            ),
            (fresh(&[3, 0, 5]), "the number is another one on s3"),
            (fresh(&[0, 0, 3]), "waits for s3 to begin it"),
            (third(3, None), "waits for an answer from s3"),
            (third(3, Some(OnlyJoins)), "has found s1, s2"),
            (
                third(0, Some(HasSnapshot)),
                "which has the snapshot to start from",
            ),
        ] {
            let Bootstrap::Wait(awaited) = &decisions(&setup)[0] else {
                panic!("{setup:?}");
            };
            assert!(awaited.reason.ends_with(expected), "{awaited:?}");
        }
    }

    #[test]
    fn a_failed_server_does_not_count() {
        use MemberStatus::{Alive, Failed};
        let servers = [server(1, Alive), server(2, Failed), server(3, Alive)];
        let probes = [1, 2, 3].map(|id| (id, Fresh)).into();
        assert!(matches!(decide(1, &servers, &probes), Bootstrap::Wait(_)));
    }
}
