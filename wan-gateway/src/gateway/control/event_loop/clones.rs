//! Keeps a copy of a gateway's machine from answering beside the original.
//!
//! A clone has the certificate, the name and the data of the original, and so has a gateway that
//! restarted. Only one thing tells them apart: after a restart, the earlier process no longer
//! answers. So the link of a new process waits while a link to an earlier one is up, and both are
//! probed. If the earlier process falls silent, the new one takes its place. If both answer, the
//! new one is refused.
//!
//! Each process says how long ago it had its first link, and that decides which is the earlier one.
//! So all gateways choose the same, whatever their clocks say, and also after their own restart.
//! A refused process starts that count anew, and stays refused for a while, so that it does not take
//! over when the original restarts or misses some probes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use causeway_proto::federation::v1::GossipFrame;
use prost::Message;

use super::connections::{ActiveLink, Connections, PeerProcess};
use super::context::Context;
use super::names::{NameGuard, describe_gateway};
use crate::link::{ConnId, Event, State};
use crate::transport::CloseCode;

/// Bytes of gossip that are kept for a waiting link. The digests of probes reveal what is dropped.
const MAX_WAITING_BYTES: usize = 256 << 10;
/// How long a clone stays refused after it last answered together with the original.
const REFUSAL_TIME: Duration = Duration::from_secs(30);

/// A link whose process may be a clone. It ends with the timeout for a greeting at the latest.
struct Waiting {
    /// Only probes from this time on show who is alive, in Unix milliseconds.
    since_ms: u64,
    frames: Vec<GossipFrame>,
    bytes: usize,
    is_known_clone: bool,
    is_refused: bool,
}

/// The links that wait until it is known whether their gateway has restarted.
pub(super) struct CloneGuard {
    context: Arc<Context>,
    waiting: BTreeMap<ConnId, Waiting>,
    /// The latest clone of each datacenter: its process, and until when it is refused.
    refused: BTreeMap<String, (u64, Instant)>,
}

/// The links to other processes that claim the same gateway as the link `id`.
fn rivals(id: ConnId, connections: &Connections) -> impl Iterator<Item = &ActiveLink> {
    let own = connections.active.get(&id);
    let own = own.and_then(|own| Some((&own.link.datacenter, own.gossip.process.as_ref()?)));
    connections.active.values().filter(move |other| {
        let both = own.zip(other.gossip.process.as_ref());
        both.is_some_and(|((datacenter, own), theirs)| {
            *datacenter == other.link.datacenter
                && own.gateway == theirs.gateway
                && own.id != theirs.id
        })
    })
}

/// Those of the [`rivals`] that are up, and whose process was linked first.
fn seniors(now: Instant, id: ConnId, connections: &Connections) -> Vec<&ActiveLink> {
    let age = |active: &ActiveLink| {
        let process = active.gossip.process.as_ref()?;
        Some(process.linked_for + now.saturating_duration_since(process.seen_at))
    };
    let own = connections.active.get(&id).and_then(age);
    rivals(id, connections)
        .filter(|rival| connections.links.state(rival.link.id) == State::Up && age(rival) >= own)
        .collect()
}

/// Closes the links to the process that the one of the link `id` replaces. If that is alive, it
/// dials again.
pub(super) fn dismiss_rivals(id: ConnId, connections: &mut Connections) {
    for rival in Vec::from_iter(rivals(id, connections).map(|rival| rival.link.id)) {
        if matches!(
            connections.links.state(rival),
            State::Up | State::Suspected | State::Lost
        ) {
            connections.links.dismiss(rival);
        }
    }
}

impl CloneGuard {
    pub(super) fn new(context: Arc<Context>) -> Self {
        Self {
            context,
            waiting: BTreeMap::new(),
            refused: BTreeMap::new(),
        }
    }

    /// Returns a frame if it may be applied now. Otherwise its link waits for [`Self::review`].
    pub(super) fn admit(
        &mut self,
        now: Instant,
        id: ConnId,
        frame: GossipFrame,
        connections: &mut Connections,
    ) -> Option<GossipFrame> {
        if frame.process != 0 && connections.links.state(id) == State::Greeting {
            let gossip = &mut connections.active.get_mut(&id)?.gossip;
            gossip.process.get_or_insert_with(|| PeerProcess {
                id: frame.process,
                gateway: frame.from_gateway.clone(),
                linked_for: Duration::from_millis(frame.linked_for_ms),
                seen_at: now,
            });
            let is_known_clone = self
                .refused
                .get(&frame.from_datacenter)
                .is_some_and(|(process, until)| *process == frame.process && now < *until);
            if is_known_clone || !seniors(now, id, connections).is_empty() {
                self.waiting.entry(id).or_insert_with(|| Waiting {
                    since_ms: self.context.unix_ms(),
                    frames: Vec::new(),
                    bytes: 0,
                    is_known_clone,
                    is_refused: false,
                });
            }
        }

        let Some(waiting) = self.waiting.get_mut(&id) else {
            return Some(frame);
        };
        let bytes = waiting.bytes + frame.encoded_len();
        if bytes <= MAX_WAITING_BYTES {
            waiting.bytes = bytes;
            waiting.frames.push(frame);
        }
        None
    }

    /// Refuses the clones among the waiting links. Returns the frames of the links whose gateway
    /// has restarted, which have to pass [`Self::admit`] again.
    pub(super) fn review(
        &mut self,
        now: Instant,
        connections: &mut Connections,
        names: &mut NameGuard,
    ) -> Vec<(ConnId, GossipFrame)> {
        let mut released = Vec::new();
        let mut unanswered = Vec::new();
        self.waiting.retain(|id, waiting| {
            let Some(newcomer) = connections.active.get(id) else {
                return false;
            };
            if waiting.is_refused {
                return true;
            }
            let seniors = seniors(now, *id, connections);
            if seniors.is_empty() && waiting.is_known_clone {
                waiting.is_refused = true;
                newcomer.link.close(CloseCode::Cloned);
                return true;
            }
            if seniors.is_empty() {
                released.extend(waiting.frames.drain(..).map(|frame| (*id, frame)));
                return false;
            }

            let since_ms = waiting.since_ms;
            match seniors
                .iter()
                .find(|senior| senior.link.has_answered_since(since_ms))
            {
                Some(original) if newcomer.link.has_answered_since(since_ms) => {
                    waiting.is_refused = true;
                    if let Some(process) = &newcomer.gossip.process {
                        self.refused.insert(
                            newcomer.link.datacenter.clone(),
                            (process.id, now + REFUSAL_TIME),
                        );
                    }
                    refuse(now, newcomer, original, &self.context, names);
                }
                Some(_) => {}
                None => unanswered.extend(seniors.iter().map(|senior| senior.link.id)),
            }
            true
        });
        for conn in unanswered {
            connections.links.handle(now, Event::Doubted { conn });
        }
        released
    }
}

/// Closes the link of a clone, and tells the operators here and the original.
fn refuse(
    now: Instant,
    clone: &ActiveLink,
    original: &ActiveLink,
    context: &Context,
    names: &mut NameGuard,
) {
    clone.link.close(CloseCode::Cloned);
    let notice = GossipFrame {
        has_refused_clone: true,
        ..context.frame(Vec::new())
    };
    context.send(&original.link, [notice]);

    let [refused, kept] = [clone, original].map(|active| {
        let process = active.gossip.process.as_ref();
        let conn = &active.link.conn;
        describe_gateway(
            process.map_or("", |process| &process.gateway),
            conn.remote(),
            conn.via(),
        )
    });
    let datacenter = &clone.link.datacenter;
    let found = format!(
        "a gateway of {datacenter} has a clone: {refused} is refused, because {kept} was linked first"
    );
    names.record_clone(now, datacenter, &found);
}
