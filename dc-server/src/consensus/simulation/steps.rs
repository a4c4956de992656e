//! Records what the real servers do, step by step, in the terms of the
//! [model](causeway_testkit::raft_model).
//!
//! A step has a server's state before and after one request, so each server gets one request at a
//! time, also those of a stream. openraft orders leaders by term and then by ID, and may have several
//! in a term: each is a term of the model. Its first index is 0, the model's 1.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use causeway_proto::channel::{Channel, Request, Response, TransportError};
use causeway_proto::raft as wire;
use causeway_proto::raft::append_reply::Outcome;
use http_body_util::{BodyExt as _, Full};
use openraft::EntryPayload;
use parking_lot::{Mutex, MutexGuard};
use tonic::body::Body;

use super::disk::Log;
use super::one_by_one;
use crate::access::frame::message;
use crate::consensus::node::Consensus;
use crate::consensus::types::{LogId, log_id_out, vote_out};

/// More than any Raft ID in a simulation.
const RAFT_ID_LIMIT: u64 = 1000;

/// Index and term of an entry; `(0, 0)`: none.
pub(super) type Position = (u64, u64);

/// What a server has on its disk, synced or not.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct State {
    pub(super) term: u64,
    /// The last purged entry, and the terms of those after it.
    pub(super) base: Position,
    pub(super) terms: Vec<u64>,
    pub(super) committed: u64,
}

/// What a server can know from earlier requests: how far its log matches that of the leader it
/// follows, and the highest commit index.
#[derive(Debug, Clone, Copy)]
pub(super) struct Known {
    pub(super) matched: u64,
    pub(super) sent_commit: u64,
}

/// A request to a server, and its response.
#[derive(Debug, Clone)]
pub(super) enum Exchange {
    Append {
        before: Position,
        terms: Vec<u64>,
        committed: u64,
        outcome: Outcome,
    },
    /// A vote that was granted. openraft also refuses votes during a leader's lease, which to the
    /// model is a lost message.
    Vote { last: Position },
}

/// Something that a server did.
#[derive(Debug, Clone)]
pub(super) enum Step {
    /// It answered the leader or candidate of this term. `is_synced`: whether its disk had
    /// everything by then.
    Answered {
        before: State,
        known: Known,
        term: u64,
        exchange: Exchange,
        after: State,
        is_synced: bool,
    },
    /// It leads, with the votes of at most these others.
    Elected {
        id: u64,
        voters: BTreeSet<u64>,
        granted: BTreeSet<u64>,
    },
    /// As leader, it committed an entry of its term when servers had synced at most up to these
    /// indexes.
    Committed {
        id: u64,
        voters: BTreeSet<u64>,
        index: u64,
        synced: BTreeMap<u64, u64>,
    },
}

#[derive(Default)]
struct Recorded {
    steps: Vec<Step>,
    servers: BTreeMap<u64, (Log, Arc<Consensus>)>,
    /// By term: who voted, and up to which index each follower has acknowledged the log.
    granted: BTreeMap<u64, BTreeSet<u64>>,
    acknowledged: BTreeMap<u64, BTreeMap<u64, u64>>,
    /// By server, the highest commit index that it can know of.
    sent_commit: BTreeMap<u64, u64>,
    /// By term, the last commit index that was looked at.
    committed: BTreeMap<u64, u64>,
}

/// Records the steps of all servers of a cluster.
#[derive(Clone, Default)]
pub(super) struct Recorder(Arc<Mutex<Recorded>>);

fn term(leader: Option<wire::LeaderId>) -> u64 {
    leader.map_or(0, |leader| leader.term * RAFT_ID_LIMIT + leader.node)
}

fn position(id: Option<wire::LogId>) -> Position {
    id.map_or((0, 0), |id| (id.index + 1, term(id.leader)))
}

fn position_of(id: Option<LogId>) -> Position {
    position(id.as_ref().map(log_id_out))
}

fn state(log: &Log) -> State {
    let positions = log.positions();
    State {
        term: term(positions.vote.and_then(|vote| vote_out(&vote).leader)),
        base: position_of(positions.purged),
        terms: log
            .entries(0, u64::MAX)
            .iter()
            .map(|entry| position_of(Some(entry.log_id)).1)
            .collect(),
        committed: position_of(positions.committed).0,
    }
}

async fn collect_body(body: Body) -> Result<(Bytes, Option<http::HeaderMap>), TransportError> {
    let all = body
        .collect()
        .await
        .map_err(|status| TransportError::in_flight(status.message()))?;
    let trailers = all.trailers().cloned();
    Ok((all.to_bytes(), trailers))
}

impl Recorder {
    fn recorded(&self) -> MutexGuard<'_, Recorded> {
        self.0.lock()
    }

    /// Ends the recording.
    pub(super) fn take(&self) -> Vec<Step> {
        std::mem::take(&mut *self.recorded()).steps
    }

    /// Puts the recorder in front of a server's channel.
    pub(super) fn channel(
        &self,
        log: &Log,
        consensus: &Arc<Consensus>,
        channel: Channel,
    ) -> Channel {
        let id = consensus.id();
        self.recorded()
            .servers
            .insert(id, (log.clone(), Arc::clone(consensus)));
        let server = Arc::new(tokio::sync::Mutex::new((
            self.clone(),
            log.clone(),
            channel,
        )));
        let recorded = Channel::from_fn(move |request: Request| {
            let server = Arc::clone(&server);
            async move {
                let (head, body) = request.into_parts();
                let (append_or_vote, _) = collect_body(body).await?;
                let (recorder, log, channel) = &*server.lock().await;
                let path = head.uri.path().to_owned();
                let before = state(log);
                let (head, body) = channel
                    .call(Request::from_parts(
                        head,
                        Body::new(Full::new(append_or_vote.clone())),
                    ))
                    .await?
                    .into_parts();
                let (answer, trailers) = collect_body(body).await?;
                // Without a message, the server has refused the call.
                if !answer.is_empty() {
                    recorder.recorded().answered(
                        (id, log),
                        before,
                        &path,
                        (&append_or_vote, &answer),
                    );
                }
                let body = Full::new(answer).with_trailers(std::future::ready(trailers.map(Ok)));
                Ok(Response::from_parts(head, Body::new(body)))
            }
        });
        one_by_one::without_streams(recorded)
    }
}

impl Recorded {
    fn answered(
        &mut self,
        (id, log): (u64, &Log),
        before: State,
        path: &str,
        (append_or_vote, answer): (&Bytes, &Bytes),
    ) {
        let matched = self
            .acknowledged
            .get(&before.term)
            .and_then(|by_server| by_server.get(&id))
            .copied()
            .unwrap_or_default();
        let known = Known {
            matched,
            sent_commit: self.sent_commit.get(&id).copied().unwrap_or_default(),
        };
        let (term, exchange) = if path.ends_with("/Append") {
            let (append_or_vote, answer): (wire::AppendRequest, wire::AppendReply) =
                (message(append_or_vote).unwrap(), message(answer).unwrap());
            let term = term(append_or_vote.vote.and_then(|vote| vote.leader));
            let before = position(append_or_vote.prev);
            let terms: Vec<u64> = append_or_vote
                .entries
                .iter()
                .map(|entry| position(entry.log_id).1)
                .collect();
            self.sent_commit
                .insert(id, known.sent_commit.max(position(append_or_vote.commit).0));
            // Before this response counts: the leader has not seen it.
            self.look_at_leader(term);
            if answer.outcome() == Outcome::Success {
                let acknowledged = self
                    .acknowledged
                    .entry(term)
                    .or_default()
                    .entry(id)
                    .or_default();
                *acknowledged = (before.0 + terms.len() as u64).max(*acknowledged);
                // A leader may commit this just before it is deposed, and write that down only
                // later.
                let sent_commit = self.sent_commit.entry(term % RAFT_ID_LIMIT).or_default();
                *sent_commit = (*acknowledged).max(*sent_commit);
            }
            (
                term,
                Exchange::Append {
                    before,
                    terms,
                    committed: position(append_or_vote.commit).0,
                    outcome: answer.outcome(),
                },
            )
        } else if path.ends_with("/Vote") {
            let (append_or_vote, answer): (wire::VoteRequest, wire::VoteReply) =
                (message(append_or_vote).unwrap(), message(answer).unwrap());
            if append_or_vote.pre_vote || !answer.granted {
                return;
            }
            let term = term(append_or_vote.vote.and_then(|vote| vote.leader));
            self.granted.entry(term).or_default().insert(id);
            (
                term,
                Exchange::Vote {
                    last: position(append_or_vote.last_log),
                },
            )
        } else {
            return;
        };

        let after = state(log);
        // What the server did by itself meanwhile would mix with the step: it led, stood for
        // election, or purged its log.
        let is_own = |term: u64| term % RAFT_ID_LIMIT == id;
        let entries = |state: &State| {
            state
                .terms
                .iter()
                .filter(|term| **term == before.term)
                .count()
        };
        let led = is_own(before.term)
            && (entries(&after) > entries(&before) || after.committed > before.committed);
        if !led && (after.term == before.term || !is_own(after.term)) && after.base == before.base {
            self.steps.push(Step::Answered {
                before,
                known,
                term,
                exchange,
                after,
                is_synced: log.unsynced() == (0, false),
            });
        }
    }

    /// Records the election of this term's leader and its last commit, if it still leads.
    fn look_at_leader(&mut self, term: u64) {
        let id = term % RAFT_ID_LIMIT;
        let Some((log, consensus)) = self.servers.get(&id) else {
            return;
        };
        let leader = state(log);
        let in_log = log
            .entries(0, u64::MAX)
            .into_iter()
            .rev()
            .find_map(|entry| match entry.payload {
                EntryPayload::Membership(membership) => Some((Some(entry.log_id), membership)),
                _ => None,
            });
        let purged = consensus.membership();
        let (since, membership) =
            in_log.unwrap_or_else(|| (*purged.log_id(), purged.membership().clone()));
        let (since, (index, committed_term)) =
            (position_of(since), position_of(log.positions().committed));
        if leader.term != term {
            return;
        }

        let seen = self.committed.insert(term, index);
        let mut synced = self.acknowledged.get(&term).cloned().unwrap_or_default();
        synced.insert(
            id,
            leader.base.0 + leader.terms.len() as u64 - log.unsynced().0,
        );
        // The model changes one voter at a time. A joint quorum is one in each half; a leader of
        // the model is a voter.
        for voters in membership
            .get_joint_config()
            .iter()
            .filter(|voters| voters.contains(&id))
        {
            if seen.is_none() && since.1 < term {
                let granted = self.granted.get(&term).cloned().unwrap_or_default();
                self.steps.push(Step::Elected {
                    id,
                    voters: voters.clone(),
                    granted,
                });
            }
            if seen != Some(index) && committed_term == term && since.0 <= index {
                self.steps.push(Step::Committed {
                    id,
                    voters: voters.clone(),
                    index,
                    synced: synced.clone(),
                });
            }
        }
    }
}
