//! Compares the states of the servers at one index. It only reports, and writes nothing to the log.
//!
//! The leader names an index, and each server hashes its state when it gets there. An idle
//! datacenter is there already. In a busy one, some server may have passed the index, so the leader
//! tries again further ahead.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use causeway_proto::findings::Kind;
use causeway_proto::verdict::verdicts_client::VerdictsClient;
use causeway_proto::verdict::{Finding, HashReply, HashRequest, Severity};
use futures::future::join_all;
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};
use tokio::time::timeout;

use super::{Peer, QUESTION_TIMEOUT, now_ms, peers};
use crate::consensus::{Consensus, Leadership};
use crate::store::{State, Store};

/// The distances from the leader's index that a round tries.
const LEADS: [u64; 4] = [0, 8, 128, 2048];
/// Time for a server to hash its state.
const HASH_TIMEOUT: Duration = Duration::from_secs(60);
/// Interval of rounds while nobody asks for the verdict.
const IDLE_INTERVAL: Duration = Duration::from_secs(900);
/// Shortest interval of rounds while somebody does.
const MIN_INTERVAL: Duration = Duration::from_secs(2);
/// A larger state lengthens that interval by a second for this many bytes.
const BYTES_PER_SECOND: u64 = 100_000;
/// After this many rounds in a row without a common index, the result counts as unknown.
const MAX_MISSED_ROUNDS: u32 = 5;

/// Hashes a state once it exists. The reply is empty if it does not come.
pub(super) async fn hash(state: oneshot::Receiver<Arc<State>>) -> HashReply {
    let Ok(Ok(state)) = timeout(QUESTION_TIMEOUT, state).await else {
        return HashReply::default();
    };
    tokio::task::spawn_blocking(move || state.hashes())
        .await
        .unwrap_or_default()
}

#[derive(Clone)]
struct Round {
    term: u64,
    ended: Instant,
    bytes: u64,
    missed: u32,
    finding: Option<Finding>,
}

#[derive(Default)]
pub(super) struct Comparison {
    /// Notified when somebody asks the leader for the verdict.
    pub(super) asked: Notify,
    last: Mutex<Option<Round>>,
}

impl Comparison {
    /// The result of the last round of this leadership.
    pub(super) fn finding(&self, term: u64) -> Option<Finding> {
        self.last
            .lock()
            .clone()
            .filter(|round| round.term == term)?
            .finding
    }

    pub(super) async fn run_if_due(
        &self,
        node: &str,
        consensus: &Consensus,
        store: &Store,
        is_asked: bool,
    ) {
        let Leadership::Here(term) = consensus.leadership() else {
            return;
        };
        let last = self.last.lock().clone().filter(|round| round.term == term);
        let is_due = last.as_ref().is_none_or(|last| {
            let paced = MIN_INTERVAL + Duration::from_secs(last.bytes / BYTES_PER_SECOND);
            last.ended.elapsed() >= IDLE_INTERVAL || (is_asked && last.ended.elapsed() >= paced)
        });
        if !is_due {
            return;
        }

        let (mut hashes, mut bytes) = (Vec::new(), 0);
        let is_complete =
            |all: &[(String, HashReply)]| all.iter().all(|(_, it)| !it.tables.is_empty());
        for lead in LEADS {
            hashes = collect(node, peers(consensus), store, store.state().index() + lead).await;
            bytes += hashes.iter().map(|(_, it)| it.bytes).max().unwrap_or(0);
            if is_complete(&hashes) {
                break;
            }
        }

        let (missed, earlier) = last.map_or((0, None), |last| (last.missed, last.finding));
        let missed = if is_complete(&hashes) { 0 } else { missed + 1 };
        let state = store.state();
        let own = state.datacenter();
        let finding = match difference(&hashes) {
            Some(detail) => {
                if earlier.is_none() {
                    tracing::error!(detail, "the servers hold different data at the same index");
                }
                let finding = Finding::new(
                    Kind::State,
                    Severity::Failure,
                    own,
                    format!("the servers of {own} hold different data"),
                );
                Some(
                    finding
                        .because(detail)
                        .since(earlier.map_or_else(now_ms, |it| it.since_ms))
                        .costs(
                            "Answers depend on the server that gives them, and change with the \
                             leader",
                            "Stop the server that differs from the majority, move `raft` out of \
                             its data directory for a bug report, and start it again",
                        ),
                )
            }
            None if missed == 0 => None,
            None => earlier.or_else(|| {
                let summary = format!("the data of the servers of {own} could not be compared");
                (missed >= MAX_MISSED_ROUNDS).then(|| {
                    Finding::new(Kind::State, Severity::Unknown, own, summary).costs(
                        "A difference would go unnoticed",
                        "Look for a server that is behind with `causeway operator autopilot state`",
                    )
                })
            }),
        };
        *self.last.lock() = Some(Round {
            term,
            ended: Instant::now(),
            bytes,
            missed,
            finding,
        });
    }
}

/// The hashes of the servers that answer. The others have findings of their own.
async fn collect(
    node: &str,
    peers: Vec<Peer>,
    store: &Store,
    index: u64,
) -> Vec<(String, HashReply)> {
    if peers.is_empty() {
        return Vec::new();
    }
    let ask = |peer: Peer| async move {
        let mut client = VerdictsClient::new(peer.channel);
        let reply = timeout(HASH_TIMEOUT, client.hash(HashRequest { index })).await;
        Some((peer.name, reply.ok()?.ok()?.into_inner()))
    };
    let (own, others) = tokio::join!(
        hash(store.state_at(index)),
        join_all(peers.into_iter().map(ask))
    );
    others
        .into_iter()
        .flatten()
        .chain([(node.to_owned(), own)])
        .collect()
}

/// Names the first table that differs, and the servers that agree with each other, the fewest first.
fn difference(hashes: &[(String, HashReply)]) -> Option<String> {
    let (_, model) = hashes.iter().max_by_key(|(_, it)| it.form)?;
    model.tables.keys().find_map(|table| {
        let mut groups: BTreeMap<_, Vec<&str>> = BTreeMap::new();
        for (server, reply) in hashes.iter().filter(|(_, it)| it.form == model.form) {
            groups
                .entry(reply.tables.get(table))
                .or_default()
                .push(server);
        }
        let mut groups = Vec::from_iter(groups.into_values());
        groups.sort_by_key(Vec::len);
        let groups = Vec::from_iter(groups.iter().map(|servers| servers.join(" and ")));
        (groups.len() > 1)
            .then(|| format!("the {table} of {}", groups.join(" differ from those of ")))
    })
}
