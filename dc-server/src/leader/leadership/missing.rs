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
/// Time for which such a node stays in the catalog, as a failed member does by default.
const RETENTION_MS: u64 = 72 * 3600 * 1000;

pub(super) struct Missing {
    /// In lower case.
    names: HashSet<String>,
    restored_at: u64,
}

impl Missing {
    /// Starts with all nodes but the servers that were taken out of Raft without having failed, as
    /// by `peers.json`.
    pub(super) fn new(state: &State, raft: &Configuration) -> Self {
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
                    check.id == SERF_HEALTH
                        && (check.status != "critical"
                            || now_ms.saturating_sub(check.status_time_ms) < RETENTION_MS)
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
        let missing = Missing::new(&log.store.state(), &raft);
        assert_eq!(missing.names, ["voter", "failed"].map(String::from).into());
    }
}
