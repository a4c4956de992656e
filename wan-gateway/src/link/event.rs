//! States of a connection, and the input and output of the link state machine.

use std::time::{Duration, Instant};

use super::ConnId;
use crate::transport::{CloseCode, DelayedTransport, End, TransportKind};

/// State of a connection. Callers rely on the order: the later a state, the less the connection can
/// be used.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum State {
    /// Established; calls may use it.
    Up,
    /// Waiting for the peer's first gossip frame, which names its gateway.
    Greeting,
    /// Closing: replaced, or the other gateway is stopping. Calls in flight may finish.
    Draining,
    /// Probes are unanswered; new calls avoid it.
    Suspected,
    /// Unanswered for too long: calls in flight fail.
    Lost,
    /// Closed.
    Closed,
}

impl State {
    /// Name in metrics and status.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Up => "up",
            Self::Greeting => "greeting",
            Self::Draining => "draining",
            Self::Suspected => "suspected",
            Self::Lost => "lost",
            Self::Closed => "closed",
        }
    }
}

/// A target to dial while it is not linked.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Target {
    /// Unique key.
    pub key: String,
    /// Addresses, `host:port`, dialled in parallel.
    pub addresses: Vec<String>,
    /// Datacenter and gateway, if known from gossip.
    pub discovered: Option<(String, String)>,
    /// Whether to delay the first dial, as the other end is to dial.
    pub peer_dials_first: bool,
    /// Whether another gateway of its datacenter reports it alive.
    pub seen: bool,
    /// Whether it uses the links of the other gateways of its datacenter.
    pub shares_links: bool,
}

/// [`Target::key`] of a gateway known from gossip.
pub fn discovered_key(datacenter: &str, gateway: &str) -> String {
    format!("{datacenter}/{gateway}")
}

/// Input of the state machine.
#[derive(Debug, Clone)]
pub enum Event {
    /// The full list of targets to keep linked.
    Targets(Vec<Target>),
    /// A dial failed.
    DialFailed {
        /// [`Target::key`].
        key: String,
        /// As in [`Effect::Dial`].
        attempt: u64,
        /// Cause, for operators.
        reason: String,
    },
    /// A handshake is done, and the peer's certificate belongs to a gateway of this datacenter.
    Connected {
        /// Its number.
        conn: ConnId,
        /// Target and attempt, if this end dialled.
        dialled: Option<(String, u64)>,
        /// Datacenter in the peer's certificate.
        datacenter: String,
        /// Its transport.
        kind: TransportKind,
    },
    /// The peer's first gossip frame arrived.
    Greeting {
        /// The connection.
        conn: ConnId,
        /// Node name of the peer.
        gateway: String,
        /// Incarnation of the peer; 0: unknown.
        incarnation: u64,
    },
    /// A call on the connection has waited for an answer longer than usual: probe it at once.
    Doubted {
        /// The connection.
        conn: ConnId,
    },
    /// The peer answered a probe.
    ProbeAnswered {
        /// The connection.
        conn: ConnId,
        /// Smoothed round trip.
        rtt: Duration,
    },
    /// A probe of the peer arrived.
    Probed {
        /// The connection.
        conn: ConnId,
    },
    /// The peer acknowledged data. Connections are polled for that, so it may have happened a while
    /// ago.
    Acknowledged {
        /// The connection.
        conn: ConnId,
        /// Smoothed round trip.
        rtt: Duration,
        /// The previous poll: the acknowledgement came later.
        since: Instant,
    },
    /// The peer is stopping, or has replaced the connection.
    Drain {
        /// The connection.
        conn: ConnId,
    },
    /// The connection was closed.
    Closed {
        /// The connection.
        conn: ConnId,
        /// How it ended.
        end: End,
        /// Cause, for operators.
        reason: String,
    },
    /// A certificate was renewed after the handshake: replace the connection. Only for connections
    /// dialled from here.
    Renew {
        /// The connection.
        conn: ConnId,
    },
    /// Our certificate was renewed: peers that rejected the old one are dialled again soon.
    Renewed,
    /// A draining connection carries no more calls in either direction.
    Drained {
        /// The connection.
        conn: ConnId,
    },
    /// The connection moves far more bytes than probes and gossip do, as for a snapshot.
    Transferring {
        /// The connection.
        conn: ConnId,
    },
    /// A timer is due.
    Tick,
}

/// Output of the state machine, for the control loop to carry out.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Effect {
    /// Dial these addresses, and report the result within the deadline.
    Dial {
        /// [`Target::key`].
        key: String,
        /// Number of the attempt, by which late results are ignored.
        attempt: u64,
        /// Addresses, `host:port`.
        addresses: Vec<String>,
        /// Datacenter that must answer; `None`: any.
        expect: Option<String>,
        /// Gateway that must answer, if several share an address; `None`: any.
        gateway: Option<String>,
        /// Transports to race, each with its delay.
        transports: Vec<DelayedTransport>,
        /// Timeout for the whole attempt.
        deadline: Duration,
    },
    /// A dial to this datacenter waits, since the limit for one datacenter is reached.
    Queued(String),
    /// Send a probe.
    Probe(ConnId),
    /// The state of a connection changed; precedes any [`Effect::Close`] that results.
    State(ConnId, State),
    /// Ask the peer for no new calls on this connection.
    SendDrain(ConnId),
    /// Close the connection.
    Close(ConnId, CloseCode),
}
