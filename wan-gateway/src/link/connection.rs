//! Runs the connection of a link: receives gossip, answers probes, detects its end.
#![allow(
    clippy::disallowed_methods,
    reason = "runs connections, under deadlines"
)]

pub(crate) mod handle;
pub(crate) mod message;
#[cfg(test)]
mod recorded_tests;

use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use bytes::Bytes;
use causeway_util::clock::unix_ms;
use prost::Message;
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::sync::mpsc;

use self::handle::{Link, LinkEvent};
use self::message::{
    DRAIN, EXAMINE, FLOWS, FRAME, INVENTORY, Inventory, LinkMessage, Probe, Question, RENEW,
    REPORT, Report, decoded,
};
use super::peer_limits::{Bound, PeerBudget, cost_of_frame};
use super::{ConnId, State};
use crate::transport::sockets::nobody_listens;
use crate::transport::{CloseCode, DisconnectReason, ReceivedFrame};

/// Timeout for reading or writing a gossip frame.
const FRAME_TIMEOUT: Duration = Duration::from_secs(5);
/// Largest gossip frame, in bytes.
const MAX_FRAME_BYTES: usize = 4 << 20;
/// Bytes from which on a frame takes long to parse.
const LONG_FRAME_BYTES: usize = 32 << 10;
/// Interval at which the UDP port of a silent peer is probed, and timeout for an answer.
const PORT_PROBE_INTERVAL: Duration = Duration::from_millis(500);

/// Does work on gossip. If it may take long, calls get another thread meanwhile.
pub(crate) fn beside_calls<T>(may_be_long: bool, work: impl FnOnce() -> T) -> T {
    if may_be_long && Handle::current().runtime_flavor() == RuntimeFlavor::MultiThread {
        tokio::task::block_in_place(work)
    } else {
        work()
    }
}

/// Runs a connection until it is closed: receives gossip, answers probes. `calls` serves its calls,
/// and ends with it.
pub(crate) async fn run(
    link: Arc<Link>,
    budget: Arc<PeerBudget>,
    calls: impl Future<Output = DisconnectReason>,
    events: mpsc::Sender<LinkEvent>,
) {
    let error = tokio::select! {
        error = calls => error,
        error = receive_frames(&link, &budget, &events) => error,
        error = receive_datagrams(&link, &events) => error,
        error = port_closed(&link) => error,
    };
    // Fails when the gateway stops.
    let _ = events.send(LinkEvent::Closed(link.id, error)).await;
}

/// Completes once the link is silent and the peer's host reports the port closed: the gateway's
/// process is gone. Otherwise calls would wait as long as for a network outage. If gateways share
/// the address, the port may be that of another one, to which a load balancer still leads.
async fn port_closed(link: &Link) -> DisconnectReason {
    let mut state = link.watch();
    loop {
        // An error means that the link is closed.
        let _ = state
            .wait_for(|s| matches!(s, State::Suspected | State::Lost))
            .await;
        let Some(port) = link.conn.dialled_port() else {
            return std::future::pending().await;
        };
        let is_closed = !link.shares_address() && nobody_listens(port, PORT_PROBE_INTERVAL).await;
        if is_closed && matches!(*state.borrow(), State::Suspected | State::Lost) {
            link.close(CloseCode::Silent);
            return DisconnectReason::gone(format!(
                "no answer to probes, and nobody listens at {port}"
            ));
        }
        tokio::time::sleep(PORT_PROBE_INTERVAL).await;
    }
}

async fn receive_frames(
    link: &Link,
    budget: &PeerBudget,
    events: &mpsc::Sender<LinkEvent>,
) -> DisconnectReason {
    let mut wait = Duration::ZERO;
    loop {
        if !wait.is_zero() {
            tokio::time::sleep(wait).await;
        }
        let (event, cost) = match link
            .conn
            .receive_message(MAX_FRAME_BYTES, FRAME_TIMEOUT)
            .await
        {
            Ok(ReceivedFrame::Whole(bytes)) => {
                beside_calls(bytes.len() >= LONG_FRAME_BYTES, || {
                    read_message(link, &bytes)
                })
            }
            Ok(ReceivedFrame::TooLong) => (
                Some(LinkEvent::Refused(link.id, Bound::Frame)),
                MAX_FRAME_BYTES,
            ),
            Ok(ReceivedFrame::Broken) => (None, 0),
            Err(closed) => return closed,
        };

        wait = budget.gossip(Instant::now(), cost);
        if let Some(event) = event {
            let _ = events.send(event).await;
        }
    }
}

/// Returns the event for a message of the peer, and its cost for [`PeerBudget::gossip`].
pub(crate) fn read_message(link: &Link, bytes: &[u8]) -> (Option<LinkEvent>, usize) {
    link.traffic.gossip.received(bytes.len());
    if bytes == [message::NO_FLOWS] {
        link.flows_declined.notify_waiters();
    }
    let event = parse_message(link.id, bytes);
    let records = match &event {
        Some(LinkEvent::Frame(_, frame)) => frame.records.len() + frame.signed.len(),
        _ => 0,
    };
    (event, cost_of_frame(bytes.len(), records))
}

/// Parses a message from a one-way stream; `None`: unknown, as a newer peer may send.
fn parse_message(id: ConnId, bytes: &[u8]) -> Option<LinkEvent> {
    let (tag, body) = bytes.split_first()?;
    match *tag {
        FRAME => decoded(body).map(|frame| LinkEvent::Frame(id, frame)),
        DRAIN => Some(LinkEvent::Drain(id)),
        RENEW => Some(LinkEvent::Renew(id)),
        EXAMINE => Question::decode(body)
            .ok()
            .map(|question| LinkEvent::Examine(id, question)),
        REPORT => Report::decode(body)
            .ok()
            .map(|report| LinkEvent::Report(id, report)),
        INVENTORY => Inventory::decode(body)
            .ok()
            .map(|inventory| LinkEvent::Inventory(id, inventory)),
        FLOWS => {
            let is_valid = |name: &&str| causeway_proto::name::node(name).is_ok();
            let gateway = str::from_utf8(body).ok().filter(is_valid);
            Some(LinkEvent::TunnelRequested(id, gateway.map(str::to_owned)))
        }
        _ => None,
    }
}

async fn receive_datagrams(link: &Link, events: &mpsc::Sender<LinkEvent>) -> DisconnectReason {
    loop {
        let bytes = match link.conn.read_datagram().await {
            Ok(bytes) => bytes,
            Err(error) => return error,
        };
        if let Some(event) = read_datagram(link, &bytes, Instant::now(), unix_ms(SystemTime::now()))
        {
            // A busy control loop drops it, as the network may. The next probe makes up for that.
            let _ = events.try_send(event);
        }
    }
}

/// Returns the event for a datagram of the peer, and answers it if it is a probe. `our_ms` is the
/// Unix time.
pub(crate) fn read_datagram(
    link: &Link,
    bytes: &[u8],
    now: Instant,
    our_ms: u64,
) -> Option<LinkEvent> {
    if let Some((&FRAME, body)) = bytes.split_first() {
        link.traffic.gossip.received(bytes.len());
        return Some(LinkEvent::Frame(link.id, decoded(body)?));
    }

    let probe = Probe::decode(bytes).ok()?;
    if probe.reply {
        link.probe_answered(now, probe.echo_ms);
        return Some(LinkEvent::Answered {
            conn: link.id,
            skew_ms: probe.skew_ms(our_ms),
        });
    }

    let reply = Probe {
        reply: true,
        unix_ms: our_ms,
        echo_ms: probe.unix_ms,
        ..Probe::default()
    };
    link.conn.send_datagram(Bytes::from(reply.encode_to_vec()));
    Some(LinkEvent::Probed {
        conn: link.id,
        digest: probe.digest,
    })
}

/// Sends a message on a one-way stream; `wait_for_ack`: waits for the acknowledgement.
async fn send_message(link: Arc<Link>, bytes: Vec<u8>, wait_for_ack: bool) {
    link.traffic.gossip.sent(bytes.len());
    let sent =
        tokio::time::timeout(FRAME_TIMEOUT, link.conn.send_message(bytes, wait_for_ack)).await;
    if !matches!(sent, Ok(Ok(()))) {
        tracing::debug!(
            link = link.id,
            datacenter = link.datacenter,
            "cannot send gossip on a link"
        );
    }
}

/// Sends messages reliably, in order. With `wait_for_ack` it completes when the peer has them.
pub(crate) async fn send(link: Arc<Link>, messages: Vec<LinkMessage>, wait_for_ack: bool) {
    for message in messages {
        send_message(Arc::clone(&link), message.encode(), wait_for_ack).await;
    }
}

/// Sends an update as a datagram, if it fits: no other data delays it, and the digests of the next
/// probes show a loss. Returns `false` if it needs a stream, as all do over TCP.
pub(crate) fn send_as_datagram(link: &Link, update: &LinkMessage) -> bool {
    let bytes = update.encode();
    if link.conn.fits_datagram(bytes.len()) {
        link.traffic.gossip.sent(bytes.len());
        link.conn.send_datagram(Bytes::from(bytes));
        metrics::counter!("causeway_gateway_gossip_frames_total", "as" => "datagram").increment(1);
        true
    } else {
        metrics::counter!("causeway_gateway_gossip_frames_total", "as" => "stream").increment(1);
        false
    }
}

/// Asks the peer, which dialled this link, to dial a connection for flows to this gateway too.
pub(crate) async fn request_tunnel_connection(link: Arc<Link>, gateway: &str) {
    send_message(link, [&[FLOWS], gateway.as_bytes()].concat(), false).await;
}

/// Tells the peer not to wait for the connection that it has asked for.
pub(crate) async fn decline_tunnel_connection(link: Arc<Link>) {
    send_message(link, vec![message::NO_FLOWS], false).await;
}
