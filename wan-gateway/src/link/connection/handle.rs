//! The handle to a link, and the events that links and dials report.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use causeway_proto::federation::v1::GossipFrame;
use causeway_util::clock::micros;
use prost::Message;
use tokio::sync::{Notify, mpsc, watch};

use super::message::{Inventory, Probe, Question, Report};
use crate::link::peer_limits::Bound;
use crate::link::{ConnId, State};
use crate::transport::connection::Transport;
use crate::transport::dialler::DialledTransport;
use crate::transport::fault::DialError;
use crate::transport::happy_eyeballs::race::Route;
use crate::transport::traffic::{Traffic, Urgency};
use crate::transport::{CloseCode, DisconnectReason};

/// Initial limit of concurrent calls from the peer. quinn allocates a table entry of some 90 bytes
/// for each in advance.
pub(crate) const INITIAL_MAX_STREAMS: u32 = 1024;
/// Cost of a hedged call, where each call earns 1: at most a tenth of all calls are sent twice, so
/// that a busy datacenter is not overloaded.
const HEDGE_COST: u64 = 10;
/// Limit of saved credit: ten hedged calls at once.
const MAX_HEDGE_CREDIT: u64 = 100;
/// Limit of the calls that are sent ahead of the greeting. The peer does not read them yet, so they
/// must leave room for the greeting in the connection's flow control window.
pub(crate) const MAX_EARLY_BYTES: usize = 64 << 10;

/// An established connection to a gateway of another datacenter.
///
/// The control loop creates it, and alone changes its state. Calls and the connection's task share
/// it: they count their work in its atomic fields, which the loop polls, and they send a
/// [`LinkEvent`] only for what cannot wait. It outlives its connection while a call holds it.
#[derive(Debug)]
pub(crate) struct Link {
    pub(crate) id: ConnId,
    pub(crate) datacenter: String,
    pub(crate) conn: Transport,
    /// The way by which we dialled it, unless it is relayed.
    pub(crate) route: Option<Route>,
    /// Notified when the peer says that it dials no connection for flows.
    pub(crate) flows_declined: Notify,
    /// Our calls in flight.
    pub(crate) busy: AtomicUsize,
    /// Our calls in total.
    pub(crate) calls: AtomicU64,
    /// Whether its datacenter is idle, so that the next call has to wake the control loop.
    pub(crate) is_idle: AtomicBool,
    /// The peer's calls in flight.
    pub(crate) serving: AtomicUsize,
    /// The peer's clock minus ours, in milliseconds; `i64::MIN`: unknown.
    skew_ms: AtomicI64,
    /// Progress of acknowledgements at the last look.
    pub(crate) acks: AtomicU64,
    /// When the unanswered probe was sent, in microseconds since `start`, or 0; and the last
    /// measured round trip.
    probe_sent_us: AtomicU64,
    sample_us: AtomicU64,
    start: Instant,
    /// When we sent the probe that was answered last, in Unix milliseconds.
    echo_ms: AtomicU64,
    /// Bytes sent and received.
    pub(crate) traffic: Arc<Traffic>,
    /// Notified when the link becomes doubtful.
    pub(crate) doubted: Notify,
    /// Progress of acknowledgements when it became doubtful; `u64::MAX`: it is not.
    doubt: AtomicU64,
    /// Credit for hedged calls.
    credit: AtomicU64,
    /// What remains of [`MAX_EARLY_BYTES`].
    early_bytes: AtomicUsize,
    /// Whether other gateways may answer at the peer's address.
    shares_address: AtomicBool,
    state: watch::Sender<State>,
    was_established: AtomicBool,
    events: mpsc::Sender<LinkEvent>,
}

impl Link {
    pub(crate) fn new(
        now: Instant,
        id: ConnId,
        datacenter: String,
        conn: Transport,
        events: mpsc::Sender<LinkEvent>,
    ) -> Self {
        Self {
            events,
            id,
            datacenter,
            conn,
            route: None,
            flows_declined: Notify::new(),
            busy: AtomicUsize::new(0),
            calls: AtomicU64::new(0),
            is_idle: AtomicBool::new(false),
            serving: AtomicUsize::new(0),
            skew_ms: AtomicI64::new(i64::MIN),
            acks: AtomicU64::new(0),
            probe_sent_us: AtomicU64::new(0),
            sample_us: AtomicU64::new(0),
            start: now,
            echo_ms: AtomicU64::new(0),
            traffic: Arc::default(),
            doubted: Notify::new(),
            doubt: AtomicU64::new(u64::MAX),
            credit: AtomicU64::new(MAX_HEDGE_CREDIT),
            early_bytes: AtomicUsize::new(MAX_EARLY_BYTES),
            shares_address: AtomicBool::new(false),
            state: watch::Sender::new(State::Greeting),
            was_established: AtomicBool::new(false),
        }
    }

    /// The time since its connection was established.
    pub(crate) fn age(&self, now: Instant) -> Duration {
        now.saturating_duration_since(self.start)
    }

    pub(crate) fn watch(&self) -> watch::Receiver<State> {
        self.state.subscribe()
    }

    pub(crate) fn state(&self) -> State {
        *self.state.borrow()
    }

    pub(crate) fn set_state(&self, state: State) {
        self.was_established
            .fetch_or(state == State::Up, Ordering::Release);
        self.state.send_replace(state);
    }

    /// Waits for the peer's greeting, and returns whether it established the link. It does only if
    /// the peer is the rightful holder of its datacenter's name. The state machine closes a link
    /// that has no greeting in time.
    pub(crate) async fn is_accepted(&self) -> bool {
        let was_established = || self.was_established.load(Ordering::Acquire);
        if !was_established() {
            // An error means that the link is closed.
            let _ = self.watch().wait_for(|s| *s != State::Greeting).await;
        }
        was_established()
    }

    /// Reserves room for a call that is sent ahead of the greeting. Returns whether there was room.
    pub(crate) fn reserve_early(&self, bytes: usize) -> bool {
        let rest = |left: usize| left.checked_sub(bytes);
        self.early_bytes
            .try_update(Ordering::Relaxed, Ordering::Relaxed, rest)
            .is_ok()
    }

    pub(crate) fn shares_address(&self) -> bool {
        self.shares_address.load(Ordering::Relaxed)
    }

    pub(crate) fn set_shares_address(&self, shares: bool) {
        self.shares_address.store(shares, Ordering::Relaxed);
    }

    /// The peer's clock minus ours, in milliseconds, once a probe has shown it.
    pub(crate) fn skew_ms(&self) -> Option<i64> {
        Some(self.skew_ms.load(Ordering::Relaxed)).filter(|skew| *skew != i64::MIN)
    }

    pub(crate) fn set_skew_ms(&self, skew: i64) {
        self.skew_ms.store(skew, Ordering::Relaxed);
    }

    pub(crate) fn close(&self, code: CloseCode) {
        self.conn.close(code);
    }

    /// Whether the peer acknowledged data since the last call of this function, which proves that
    /// both directions work.
    pub(crate) fn acknowledged(&self) -> bool {
        let acks = self.conn.progress();
        self.acks.swap(acks, Ordering::Relaxed) != acks
    }

    /// Raises the limit of concurrent calls from the peer, once it has sent its greeting.
    pub(crate) fn allow_calls(&self) {
        self.conn.allow_streams(INITIAL_MAX_STREAMS);
    }

    /// Marks the link as doubtful: an acknowledgement is overdue, so calls prefer other links until
    /// one arrives.
    pub(crate) fn doubt(&self, progress: u64) {
        if self.doubt.swap(progress, Ordering::Relaxed) != progress {
            self.doubted.notify_waiters();
            // If the queue is full, the link is probed at its normal interval.
            let _ = self.events.try_send(LinkEvent::Doubted(self.id));
        }
    }

    /// Whether the link is still doubtful.
    pub(crate) fn is_doubted(&self) -> bool {
        let doubt = self.doubt.load(Ordering::Relaxed);
        if doubt == u64::MAX || doubt == self.conn.progress() {
            return doubt != u64::MAX;
        }
        // If it became doubtful again at this moment, that stays.
        let _ = self
            .doubt
            .compare_exchange(doubt, u64::MAX, Ordering::Relaxed, Ordering::Relaxed);
        false
    }

    /// Counts a call on this link.
    pub(crate) fn count_call(&self, urgency: Urgency) {
        self.calls.fetch_add(1, Ordering::Relaxed);
        if urgency == Urgency::Foreground && self.is_idle.swap(false, Ordering::Relaxed) {
            // If the queue is full, the loop is awake anyway.
            let event = LinkEvent::LinkRequested(self.datacenter.clone(), urgency);
            let _ = self.events.try_send(event);
        }
        let _ = self
            .credit
            .try_update(Ordering::Relaxed, Ordering::Relaxed, |c| {
                (c < MAX_HEDGE_CREDIT).then_some(c + 1)
            });
    }

    /// Takes the credit for a hedged call; `false`: there is not enough.
    pub(crate) fn take_hedge(&self) -> bool {
        let taken = |credit: u64| credit.checked_sub(HEDGE_COST);
        self.credit
            .try_update(Ordering::Relaxed, Ordering::Relaxed, taken)
            .is_ok()
    }

    fn age_us(&self, now: Instant) -> u64 {
        micros(now.saturating_duration_since(self.start)).max(1)
    }

    /// Whether the peer has answered a probe that we sent at this time or later.
    pub(crate) fn has_answered_since(&self, unix_ms: u64) -> bool {
        self.echo_ms.load(Ordering::Relaxed) >= unix_ms
    }

    pub(super) fn probe_answered(&self, now: Instant, echo_ms: u64) {
        self.echo_ms.store(echo_ms, Ordering::Relaxed);
        self.conn.probe_answered();
        let sent_us = self.probe_sent_us.swap(0, Ordering::Relaxed);
        if sent_us > 0 {
            self.sample_us
                .store(self.age_us(now).saturating_sub(sent_us), Ordering::Relaxed);
        }
    }

    /// Round trip for the choice of paths: the smoothed one, or the last sample if that is longer.
    /// A path that became slow has to be left within a second, but smoothing needs ten samples to
    /// show it, and a lost probe is no sample.
    pub(crate) fn cost(&self) -> Duration {
        self.conn.rtt().max(Duration::from_micros(
            self.sample_us.load(Ordering::Relaxed),
        ))
    }

    pub(crate) fn probe(&self, now: Instant, unix_ms: u64, digest: u64) {
        let probe = Probe {
            digest,
            unix_ms,
            revision: causeway_proto::previous_release::PROBE_REVISION,
            ..Probe::default()
        };
        self.conn.probe_sent();
        self.probe_sent_us
            .store(self.age_us(now), Ordering::Relaxed);
        let bytes = probe.encode_to_vec();
        self.traffic.gossip.sent(bytes.len());
        self.conn.send_datagram(Bytes::from(bytes));
    }
}

/// An event of a connection or a dial, for the control loop.
#[derive(Debug)]
pub(crate) enum LinkEvent {
    Dialled {
        key: String,
        attempt: u64,
        result: Result<DialledTransport, DialError>,
    },
    Accepted(Transport),
    Relayed {
        target: String,
        attempt: u64,
        result: Result<Transport, DialError>,
    },
    /// A call needs a link to this datacenter.
    LinkRequested(String, Urgency),
    Frame(ConnId, GossipFrame),
    Answered {
        conn: ConnId,
        /// The peer's clock minus ours, if the answer shows it.
        skew_ms: Option<i64>,
    },
    /// A call on the link has waited for an answer longer than usual.
    Doubted(ConnId),
    Probed {
        conn: ConnId,
        digest: u64,
    },
    Inventory(ConnId, Inventory),
    Drain(ConnId),
    Renew(ConnId),
    Examine(ConnId, Question),
    Report(ConnId, Report),
    /// The peer cannot dial, and asks for a connection for flows to the gateway of this name.
    TunnelRequested(ConnId, Option<String>),
    /// The peer exceeded a limit.
    Refused(ConnId, Bound),
    Closed(ConnId, DisconnectReason),
}
