//! Simulated gossip, and the leader's duty to adapt the Raft configuration to it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use causeway_proto::member::MemberStatus;
use parking_lot::{Mutex, MutexGuard};

use super::lan;
use super::runtime::between;
use crate::consensus::types::Peer;
use crate::consensus::{Consensus, Leadership};
use crate::feature;
use crate::leader::peers::membership::{change, configuration};
use crate::leader::peers::{Candidate, Rules, Tracker};

/// Timeout for a change of the configuration.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(10);

/// What gossip tells all servers about each other, by Raft ID.
#[derive(Clone, Default)]
pub(super) struct Gossip(Arc<Mutex<BTreeMap<u64, Candidate>>>);

/// The server in this slot as Raft knows it.
pub(super) fn peer(slot: usize) -> Peer {
    Peer {
        node: format!("s{slot}"),
        uuid: String::new(),
        address: lan::address(slot).to_string(),
    }
}

impl Gossip {
    fn servers(&self) -> MutexGuard<'_, BTreeMap<u64, Candidate>> {
        self.0.lock()
    }

    pub(super) fn tell(&self, id: u64, slot: usize, status: MemberStatus) {
        let server = Candidate {
            id,
            peer: peer(slot),
            status,
            expect: 0,
            feature_level: feature::KNOWN,
        };
        self.servers().insert(id, server);
    }
}

/// Runs the leader's duty in a server's process.
pub(super) async fn keep(consensus: Arc<Consensus>, gossip: Gossip) {
    let mut tracker = Tracker::default();
    loop {
        tokio::time::sleep(Duration::from_millis(between(200, 1_000))).await;
        if !matches!(consensus.leadership(), Leadership::Here(_)) {
            tracker = Tracker::default();
            continue;
        }
        let servers: Vec<Candidate> = gossip.servers().values().cloned().collect();
        let alive = servers
            .iter()
            .filter(|server| server.status == MemberStatus::Alive);
        let rules = Rules {
            cleanup: true,
            max_trailing: 20,
            stable: alive.map(|server| server.id).collect(),
            ..Rules::default()
        };
        let now = tokio::time::Instant::now().into_std();
        if let Some(next) = tracker.next(
            now,
            consensus.id(),
            &servers,
            &configuration(&consensus),
            &rules,
        ) {
            // If it fails, the next round retries.
            let _ = tokio::time::timeout(CHANGE_TIMEOUT, change(&consensus, next)).await;
        }
    }
}
