//! Flows end beside their services: agents register with the gateways of their datacenter, which
//! forward the streams. So a gateway can restart without losing flows.
//!
//! An agent registers with each gateway ([`tunnel::ATTACH`]). For each flow to its node it receives
//! a ticket, and fetches the stream with it ([`tunnel::TAKE`]). The agent always dials, so it needs
//! no port of its own. This is the gateway's side, and the [receiver](crate::receiver) has the
//! agent's.
#![allow(
    clippy::disallowed_methods,
    reason = "reads the clock and draws random numbers"
)]

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use bytes::Bytes;
use causeway_proto::channel::{Request, Response};
use causeway_proto::member::Member;
use causeway_proto::peer::{Peer, Role};
use causeway_proto::rejection::Reason;
use causeway_proto::tunnel;
use causeway_util::tasks::Tasks;
use futures::future::join_all;
use http::{HeaderMap, HeaderName, HeaderValue};
use http_body_util::BodyExt;
use parking_lot::{Mutex, MutexGuard};
use rand::seq::IteratorRandom;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tokio_util::future::FutureExt;
use tokio_util::sync::CancellationToken;

use super::tickets::{self, Ticket, message, unhex};
use crate::carrier::stream::{TunnelStream, outgoing_with_capacity};
use crate::frame::Frame;

/// Maximum number of tickets that an agent has not read yet.
const MAX_UNREAD_TICKETS: usize = 64;
/// Timeout for an agent to fetch a stream. It begins with the first stream since its last fetch, so that
/// a frozen agent does not delay each flow anew.
const FETCH_TIMEOUT: Duration = Duration::from_secs(2);
/// The time that even such an agent gets, since it may run again.
const MIN_FETCH_TIME: Duration = Duration::from_millis(500);

/// How long the first flows to a node wait for its agent. Agents look for gateways every second.
const REGISTRATION_TIMEOUT: Duration = Duration::from_secs(2);
/// Interval at which such flows look for the agent.
const REGISTRATION_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Maximum number of nodes for which the end of that wait is remembered.
const MAX_AWAITED_AGENTS: usize = 65_536;

/// Header of a registration: the agent is a gateway that can be a deputy. Header of a fetched stream:
/// it is to be one.
pub(crate) const DEPUTY: HeaderName = HeaderName::from_static("causeway-flow-deputy");

/// The node to which a stream is passed.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Recipient<'a> {
    /// The flow ends there.
    Holder(&'a str),
    /// Another gateway, which chooses the node anew.
    Deputy(&'a str),
}

/// A stream that an agent has to fetch.
struct PendingStream {
    stream: TunnelStream,
    first: Frame,
    is_for_deputy: bool,
    /// Dropped when it is fetched.
    _waits: oneshot::Sender<()>,
}

/// At a gateway: the registered agents, by the name of their node.
#[derive(Default)]
pub(crate) struct FlowAgents {
    agents: Mutex<HashMap<String, mpsc::Sender<Bytes>>>,
    /// Those that offer to be deputies, each with whether it may be one.
    siblings: Mutex<BTreeMap<String, bool>>,
    waiting: Mutex<HashMap<Ticket, PendingStream>>,
    /// Nodes whose agents were missed, with the time until which flows wait for them.
    awaited: Mutex<HashMap<String, Instant>>,
    /// Registered agents that have not fetched a stream, with the time at which it was offered.
    unanswered: Mutex<HashMap<String, Instant>>,
}

fn header_text<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    headers.get(name).and_then(|value| value.to_str().ok())
}

impl FlowAgents {
    fn agents(&self) -> MutexGuard<'_, HashMap<String, mpsc::Sender<Bytes>>> {
        self.agents.lock()
    }

    fn waiting(&self) -> MutexGuard<'_, HashMap<Ticket, PendingStream>> {
        self.waiting.lock()
    }

    /// Tells the agents to end the flows of a datacenter that have lost their stream. Siblings pass
    /// that on to their own agents, so they do not get a notice that `is_repeated`.
    pub(crate) async fn end_lost(&self, from: &str, is_repeated: bool) {
        let siblings = self.siblings.lock().clone();
        let mut agents = self.agents().clone();
        agents.retain(|node, _| !is_repeated || !siblings.contains_key(node));
        let notifications = join_all(
            agents
                .values()
                .map(|agent| agent.send(message(tickets::END, from))),
        );
        // Tickets wait for less time. An agent that takes longer does not respond, and will soon be
        // disconnected.
        let _ = timeout(FETCH_TIMEOUT * 2, notifications).await;
    }

    /// Whether an agent of this node is registered.
    pub(crate) fn is_registered(&self, node: &str) -> bool {
        self.agents()
            .get(&node.to_lowercase())
            .is_some_and(|agent| !agent.is_closed())
    }

    /// One of the other gateways that are registered.
    pub(crate) fn draw_deputy(&self) -> Option<String> {
        let mut siblings = self.siblings.lock();
        siblings.retain(|node, _| self.is_registered(node));
        let allowed = siblings.iter().filter(|(_, is_allowed)| **is_allowed);
        let drawn = allowed.choose(&mut rand::rng());
        drawn.map(|(node, _)| node.clone())
    }

    /// The names of the other gateways that are registered.
    pub(crate) fn siblings(&self) -> Vec<String> {
        let mut names = Vec::from_iter(self.siblings.lock().keys().cloned());
        names.retain(|node| self.is_registered(node));
        names
    }

    /// Whether an agent of this node was ever registered.
    pub(crate) fn was_registered(&self, node: &str) -> bool {
        self.agents().contains_key(&node.to_lowercase())
    }

    /// Registers an agent of this datacenter for flows. Its address must be the one that gossip has
    /// for its node.
    pub(crate) fn attach(
        &self,
        request: &Request,
        datacenter: &str,
        members: &[Member],
    ) -> Response {
        let node = header_text(request.headers(), tunnel::NODE)
            .unwrap_or_default()
            .to_lowercase();
        let peer = request.extensions().get::<Peer>();
        let from = peer.and_then(|peer| Some(peer.addr?.ip().to_canonical()));
        let is_member = members.iter().any(|member| {
            member.name.eq_ignore_ascii_case(&node) && Some(member.ip().to_canonical()) == from
        });
        if !is_member {
            let text =
                format!("{node:?} is no member of this datacenter with the address that asks");
            return Reason::Denied.status(text).into_http();
        }
        let (tickets, body) = outgoing_with_capacity(MAX_UNREAD_TICKETS);
        tracing::debug!(node, "an agent registered to accept flows");
        self.awaited.lock().remove(&node);
        self.unanswered.lock().remove(&node);
        // A deputy gets the connections to every service, so a certificate must allow that.
        let roles = [Role::Gateway, Role::Server];
        let is_allowed = peer.is_some_and(|peer| {
            !peer.verified || roles.iter().any(|role| peer.has_role(*role, datacenter))
        });
        let offers_to_deputise = request.headers().contains_key(DEPUTY);
        let mut siblings = self.siblings.lock();
        siblings.remove(&node);
        if offers_to_deputise {
            siblings.insert(node.clone(), is_allowed);
        }
        self.agents().insert(node, tickets);
        Response::new(body)
    }

    /// Lets the agent of a node fetch a stream. Returns the stream if there is no agent, or if it
    /// does not fetch it in time. `deadline` shortens that time.
    #[expect(
        clippy::result_large_err,
        reason = "the error gives the stream back, and a box would cost an allocation"
    )]
    pub(crate) async fn pass_on(
        &self,
        to: Recipient<'_>,
        from: &str,
        (stream, first): (TunnelStream, Frame),
        deadline: Option<Instant>,
    ) -> Result<(), (TunnelStream, Frame)> {
        let (Recipient::Holder(node) | Recipient::Deputy(node)) = to;
        let node = node.to_lowercase();
        let now = Instant::now();
        let Some(agent) = self.agents().get(&node).cloned() else {
            return Err((stream, first));
        };
        let silent_since = *self.unanswered.lock().entry(node.clone()).or_insert(now);
        let usual = (silent_since + FETCH_TIMEOUT).max(now + MIN_FETCH_TIME);
        let ticket: Ticket = rand::random();
        let (_waits, fetched) = oneshot::channel();
        self.waiting().insert(
            ticket,
            PendingStream {
                stream,
                first,
                is_for_deputy: matches!(to, Recipient::Deputy(_)),
                _waits,
            },
        );

        // After a link broke, more flows arrive at once than the queue holds.
        let offered = async {
            if agent.send(message(ticket, from)).await.is_ok() {
                let _ = fetched.await;
            }
        };
        // Either way, the table tells whether it was fetched.
        let _ = timeout_at(deadline.unwrap_or(usual), offered).await;
        match self.waiting().remove(&ticket) {
            Some(PendingStream { stream, first, .. }) => Err((stream, first)),
            None => {
                self.unanswered.lock().remove(&node);
                Ok(())
            }
        }
    }

    /// Hands a stream to the agent that fetches it, and forwards its data.
    pub(crate) fn hand_out(
        &self,
        request: Request,
        tasks: &Tasks,
        stop: CancellationToken,
    ) -> Response {
        let ticket = header_text(request.headers(), tunnel::TICKET).and_then(unhex);
        let Some(pending) = ticket.and_then(|ticket| self.waiting().remove(&ticket)) else {
            // An agent that comes too late is slow, and not frozen.
            self.unanswered.lock().clear();
            return Reason::NotFound.status("unknown flow ticket").into_http();
        };
        let TunnelStream { out, incoming } = pending.stream;
        let mut back = request.into_body();
        let pass = async move {
            while let Some(Ok(frame)) = back.frame().await {
                if let Ok(data) = frame.into_data()
                    && out.send(data).await.is_err()
                {
                    return;
                }
            }
        };
        tasks.spawn(pass.with_cancellation_token_owned(stop));
        let mut response = Response::new(incoming.into_body(&pending.first));
        if pending.is_for_deputy {
            response
                .headers_mut()
                .insert(DEPUTY, HeaderValue::from_static("1"));
        }
        response
    }

    /// Waits for the agent of a node to register, as it does soon after this gateway or its own
    /// service has started. An agent that does not come delays only the first flows.
    pub(crate) async fn wait_for(&self, node: &str, deadline: Option<Instant>) {
        if self.is_registered(node) {
            return;
        }
        let until = {
            let mut awaited = self.awaited.lock();
            if awaited.len() >= MAX_AWAITED_AGENTS {
                awaited.clear();
            }
            *awaited
                .entry(node.to_lowercase())
                .or_insert_with(|| Instant::now() + REGISTRATION_TIMEOUT)
        };
        let until = deadline.map_or(until, |deadline| deadline.min(until));
        while Instant::now() < until && !self.is_registered(node) {
            sleep(REGISTRATION_POLL_INTERVAL).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;
    use causeway_proto::member::MemberStatus;
    use causeway_proto::peer::Identity;
    use tonic::body::Body;

    use super::*;
    use crate::carrier::stream::{Incoming, outgoing};

    #[test]
    fn a_deputy_offers_itself_and_has_no_certificate_of_another_role() {
        for (offers, certificate, is_deputy) in [
            (true, Some("gateway.dc1.consul"), true),
            (true, None, true),
            (true, Some("agent.dc1.consul"), false),
            (true, Some("gateway.dc2.consul"), false),
            (false, Some("server.dc1.consul"), false),
        ] {
            let member = Member {
                name: "other".into(),
                addr: ([10, 0, 0, 7], 8301).into(),
                tags: [].into(),
                status: MemberStatus::Alive,
            };
            let mut request = Request::new(Body::empty());
            let name = HeaderValue::from_static("other");
            request
                .headers_mut()
                .extend(offers.then(|| (DEPUTY, name.clone())));
            request.headers_mut().insert(tunnel::NODE, name);
            let identity = certificate.and_then(|name| Identity::parse(name, "consul"));
            request.extensions_mut().insert(Peer {
                addr: Some(member.addr),
                verified: identity.is_some(),
                identities: Vec::from_iter(identity),
            });

            let agents = FlowAgents::default();
            let registration = agents.attach(&request, "dc1", &[member]);
            assert_eq!(agents.draw_deputy().is_some(), is_deputy, "{certificate:?}");
            drop(registration);
            assert_eq!(agents.draw_deputy(), None);
        }
    }

    #[tokio::test]
    async fn a_repeated_notice_reaches_agents_and_no_sibling() {
        let agents = FlowAgents::default();
        let [mut agent, mut sibling] = ["agent", "sibling"].map(|node| {
            let (queue, notices) = mpsc::channel(2);
            agents.agents().insert(node.to_owned(), queue);
            notices
        });
        agents.siblings.lock().insert("sibling".to_owned(), false);
        for is_repeated in [false, true] {
            agents.end_lost("dc2", is_repeated).await;
            assert!(agent.try_recv().is_ok());
            assert_eq!(sibling.try_recv().is_ok(), !is_repeated);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn only_the_first_flow_waits_long_for_a_frozen_agent() {
        let (agents, (queue, _unread)) = (FlowAgents::default(), outgoing_with_capacity(8));
        agents.agents().insert("db-1".to_owned(), queue);
        let wait = async || {
            let stream = TunnelStream {
                out: outgoing().0,
                incoming: Incoming::from_body(Body::empty()),
            };
            let (to, began) = (Recipient::Holder("db-1"), Instant::now());
            let passed = agents.pass_on(to, "dc2", (stream, Frame::Fin), None).await;
            passed.err().map(|_| began.elapsed())
        };
        assert_eq!(wait().await, Some(FETCH_TIMEOUT));
        assert_eq!(wait().await, Some(MIN_FETCH_TIME));

        let fetch = async { agents.waiting().clear() };
        assert_eq!(futures::join!(wait(), fetch).0, None);
        assert_eq!(wait().await, Some(FETCH_TIMEOUT));

        let late = Request::new(Body::empty());
        agents.hand_out(late, &Tasks::new(), CancellationToken::new());
        assert_eq!(wait().await, Some(FETCH_TIMEOUT));
    }

    #[tokio::test(start_paused = true)]
    async fn an_agent_gets_all_flows_of_a_burst() {
        let (agents, (queue, mut registration)) = (
            FlowAgents::default(),
            outgoing_with_capacity(MAX_UNREAD_TICKETS),
        );
        agents.agents().insert("db-1".to_owned(), queue);
        let stream = || TunnelStream {
            out: outgoing().0,
            incoming: Incoming::from_body(Body::empty()),
        };
        let burst = join_all((0..4 * MAX_UNREAD_TICKETS).map(|_| {
            agents.pass_on(
                Recipient::Holder("db-1"),
                "dc2",
                (stream(), Frame::Fin),
                None,
            )
        }));
        let fetches = async {
            while let Some(Ok(frame)) = registration.frame().await {
                let (ticket, _) =
                    tickets::read(&mut BytesMut::from(frame.into_data().unwrap())).unwrap();
                agents.waiting().remove(&ticket).unwrap();
            }
        };
        tokio::select! {
            biased;
            passed = burst => assert_eq!(passed.iter().filter(|passed| passed.is_ok()).count(), 4 * MAX_UNREAD_TICKETS),
            () = fetches => panic!("the registration ended"),
        }
    }
}
