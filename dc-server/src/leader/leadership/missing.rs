//! Tracks the agents that were in the catalog, but not in gossip, when this server became the
//! leader. Gossip forgets its members at a restart, so they have probably died during an outage.

use std::collections::HashSet;
use std::time::Duration;

use causeway_proto::member::Member;

use crate::leader::peers::Configuration;
use crate::leader::reconcile::SERF_HEALTH;
use crate::store::State;

/// Time in which gossip finds the living members again after a restart. It exceeds the interval at
/// which they try to reach a failed server.
pub(super) const GRACE: Duration = Duration::from_secs(15);

pub(super) struct Missing {
    /// In lower case.
    names: HashSet<String>,
    restored_at: u64,
    /// Time for which such a node stays in the catalog, as a failed member does in gossip.
    retention: Duration,
}

impl Missing {
    /// Starts with all nodes but the servers that were taken out of Raft without having failed, as
    /// by `peers.json`.
    pub(super) fn new(state: &State, raft: &Configuration, retention: Duration) -> Self {
        let nodes = state.nodes(&Default::default()).0;
        let may_return = |name: &String| {
            super::catalog_node(state, name).is_some_and(|known| {
                known.server.is_none()
                    || known.serf.as_deref() == Some("critical")
                    || raft
                        .peers
                        .values()
                        .any(|it| it.node.eq_ignore_ascii_case(name))
            })
        };
        Self {
            names: nodes
                .iter()
                .map(|node| node.name.to_lowercase())
                .filter(may_return)
                .collect(),
            restored_at: state.restored_at(),
            retention,
        }
    }

    /// Drops the nodes that gossip knows, and those that have no agent or have failed long ago.
    pub(super) fn update(&mut self, members: &[Member], state: &State, now_ms: u64) {
        // A snapshot's nodes may have been retired since.
        if state.restored_at() != self.restored_at {
            self.names.clear();
        }
        if self.names.is_empty() {
            return;
        }
        for member in members {
            self.names.remove(&member.name.to_lowercase());
        }
        self.names.retain(|name| {
            state.node(name).is_some_and(|row| {
                row.checks().any(|check| {
                    let age = Duration::from_millis(now_ms.saturating_sub(check.status_time_ms));
                    check.id == SERF_HEALTH && (check.status != "critical" || age < self.retention)
                })
            })
        });
    }

    pub(super) fn names(&self) -> &HashSet<String> {
        &self.names
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::consensus::types::Peer;
    use crate::store::tests::{Log, check, node, register, service};

    #[test]
    fn a_server_is_awaited_while_it_is_in_raft_or_has_failed() {
        let mut log = Log::new();
        for (name, status) in [
            ("Voter", "passing"),
            ("failed", "critical"),
            ("removed", "passing"),
        ] {
            let server = service("consul", "consul", &[]);
            let checks = vec![check(SERF_HEALTH, "", status)];
            log.apply(register(node(name), Some(server), checks));
        }
        let voter = Peer {
            node: "Voter".into(),
            uuid: String::new(),
            address: String::new(),
        };
        let raft = Configuration {
            peers: [(1, voter)].into(),
            ..Configuration::default()
        };
        let missing = Missing::new(&log.store.state(), &raft, Duration::MAX);
        assert_eq!(missing.names, ["voter", "failed"].map(String::from).into());
    }

    #[test]
    fn a_failed_node_is_awaited_for_the_reconnect_timeout() {
        let mut log = Log::new();
        let checks = vec![check(SERF_HEALTH, "", "critical")];
        log.apply(register(node("web-1"), None, checks));
        let state = log.store.state();
        let failed_at = state.forgotten(&[])[0].status_time_ms;
        for hours in [8, 200] {
            let timeout_ms = hours * 3_600_000;
            let timeout = Duration::from_millis(timeout_ms);
            let mut missing = Missing::new(&state, &Configuration::default(), timeout);
            missing.update(&[], &state, failed_at + timeout_ms - 1);
            assert!(missing.names().contains("web-1"), "{hours} hours");
            missing.update(&[], &state, failed_at + timeout_ms);
            assert!(missing.names().is_empty(), "{hours} hours");
        }
    }
}
