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

use std::collections::HashMap;
use std::time::Duration;

use bytes::Bytes;
use causeway_proto::channel::{Request, Response};
use causeway_proto::member::Member;
use causeway_proto::peer::Peer;
use causeway_proto::rejection::Reason;
use causeway_proto::tunnel;
use causeway_util::tasks::Tasks;
use futures::future::join_all;
use http::HeaderMap;
use http_body_util::BodyExt;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::future::FutureExt;
use tokio_util::sync::CancellationToken;

use super::tickets::{self, Ticket, message, unhex};
use crate::carrier::stream::{TunnelStream, outgoing_with_capacity};
use crate::frame::Frame;

/// Maximum number of tickets that an agent has not read yet.
const MAX_UNREAD_TICKETS: usize = 64;
/// Timeout for an agent to fetch a stream.
const FETCH_TIMEOUT: Duration = Duration::from_secs(2);

/// How long the first flows to a node wait for its agent. Agents look for gateways every second.
const REGISTRATION_TIMEOUT: Duration = Duration::from_secs(2);
/// Interval at which such flows look for the agent.
const REGISTRATION_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Maximum number of nodes for which the end of that wait is remembered.
const MAX_AWAITED_AGENTS: usize = 65_536;

/// A stream that an agent has to fetch.
struct PendingStream {
    stream: TunnelStream,
    first: Frame,
    /// Dropped when it is fetched.
    _waits: oneshot::Sender<()>,
}

/// At a gateway: the registered agents, by the name of their node.
#[derive(Default)]
pub(crate) struct FlowAgents {
    agents: Mutex<HashMap<String, mpsc::Sender<Bytes>>>,
    waiting: Mutex<HashMap<Ticket, PendingStream>>,
    /// Nodes whose agents were missed, with the time until which flows wait for them.
    awaited: Mutex<HashMap<String, Instant>>,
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

    /// Tells every agent to end the flows of a datacenter that have lost their stream.
    pub(crate) async fn end_lost(&self, from: &str) {
        let agents: Vec<_> = self.agents().values().cloned().collect();
        let notifications = join_all(
            agents
                .iter()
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

    /// Whether an agent of this node was ever registered.
    pub(crate) fn was_registered(&self, node: &str) -> bool {
        self.agents().contains_key(&node.to_lowercase())
    }

    /// Registers an agent of this datacenter for flows. Its address must be the one that gossip has
    /// for its node.
    pub(crate) fn attach(&self, request: &Request, members: &[Member]) -> Response {
        let node = header_text(request.headers(), tunnel::NODE)
            .unwrap_or_default()
            .to_lowercase();
        let from = request
            .extensions()
            .get::<Peer>()
            .and_then(|peer| peer.addr)
            .map(|addr| addr.ip().to_canonical());
        let is_member = members
            .iter()
            .any(|m| m.name.eq_ignore_ascii_case(&node) && Some(m.ip().to_canonical()) == from);
        if !is_member {
            let text =
                format!("{node:?} is no member of this datacenter with the address that asks");
            return Reason::Denied.status(text).into_http();
        }
        let (tickets, body) = outgoing_with_capacity(MAX_UNREAD_TICKETS);
        tracing::debug!(node, "an agent registered to accept flows");
        self.awaited.lock().remove(&node);
        self.agents().insert(node, tickets);
        Response::new(body)
    }

    /// Lets the agent of a node fetch a stream. Returns the stream if there is no agent, or if it
    /// does not fetch it.
    pub(crate) async fn pass_on(
        &self,
        node: &str,
        from: &str,
        stream: TunnelStream,
        first: Frame,
    ) -> Result<(), (TunnelStream, Frame)> {
        let Some(agent) = self.agents().get(&node.to_lowercase()).cloned() else {
            return Err((stream, first));
        };
        let ticket: Ticket = rand::random();
        let (_waits, fetched) = oneshot::channel();
        self.waiting().insert(
            ticket,
            PendingStream {
                stream,
                first,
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
        let _ = timeout(FETCH_TIMEOUT, offered).await;
        match self.waiting().remove(&ticket) {
            Some(PendingStream { stream, first, .. }) => Err((stream, first)),
            None => Ok(()),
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
        let Some(PendingStream { stream, first, .. }) =
            ticket.and_then(|ticket| self.waiting().remove(&ticket))
        else {
            return Reason::NotFound.status("unknown flow ticket").into_http();
        };
        let TunnelStream { out, incoming } = stream;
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
        Response::new(incoming.into_body(&first))
    }

    /// Waits for the agent of a node to register, as it does soon after this gateway or its own
    /// service has started. An agent that does not come delays only the first flows.
    pub(crate) async fn wait_for(&self, node: &str) {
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
        while Instant::now() < until && !self.is_registered(node) {
            sleep(REGISTRATION_POLL_INTERVAL).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;
    use tonic::body::Body;

    use super::*;
    use crate::carrier::stream::{Incoming, outgoing};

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
        let burst = join_all(
            (0..4 * MAX_UNREAD_TICKETS)
                .map(|_| agents.pass_on("db-1", "dc2", stream(), Frame::Fin)),
        );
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
