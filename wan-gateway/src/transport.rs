//! Transports of links: a QUIC connection, or HTTP/2 in TLS over TCP, direct, through a proxy, in
//! a WebSocket, or relayed by other datacenters.
//!
//! Either end opens a stream for each call; gossip and probes are sent beside them.

pub mod address;
pub(crate) mod congestion;
pub(crate) mod connection;
pub(crate) mod dialler;
pub(crate) mod fault;
pub(crate) mod happy_eyeballs;
pub(crate) mod network_request;
pub(crate) mod path;
pub(crate) mod pki;
pub(crate) mod preface;
pub(crate) mod proxy;
pub(crate) mod qlog;
pub(crate) mod quic;
pub(crate) mod server_id;
pub(crate) mod settings;
#[cfg_attr(not(feature = "simulation"), allow(dead_code))]
pub(crate) mod simulated;
pub(crate) mod sockets;
pub(crate) mod tcp;
pub(crate) mod tls;
pub(crate) mod traffic;
pub(crate) mod websocket;

use std::time::Duration;

use fault::{DialError, Fault};
pub use proxy::{Proxy, ProxyError};
pub(crate) use settings::Settings;
pub use settings::{Congestion, Egress, Transports};

/// Stream priority of gossip, above all calls.
pub(crate) const GOSSIP_PRIORITY: i32 = 30;
/// Priority of large responses, relayed links and flows, which share what calls and views leave.
pub(crate) const BULK_PRIORITY: i32 = -10;

/// QUIC application close codes, known to both ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u32)]
pub enum CloseCode {
    /// The gateway is stopping, or has closed a drained link.
    Stopping = 0,
    /// A newer connection between the same two gateways replaced it.
    Superseded = 1,
    /// Both ends are of the same datacenter.
    OwnSite = 2,
    /// The peer's messages contradict its certificate.
    Identity = 3,
    /// No greeting, or no answer to probes.
    Silent = 4,
    /// Too many connections.
    Full = 5,
    /// The peer's datacenter was removed from the federation.
    Removed = 16,
    /// The peer's certificate is no longer trusted.
    Distrusted = 17,
    /// Another datacenter holds the name of the peer's.
    NameTaken = 18,
    /// Another process is linked as the peer's gateway.
    Cloned = 19,
}

/// How a connection ended, as far as it matters for the next dial.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum End {
    /// Closed, or the peer's port is; dial again soon.
    Gone,
    /// Timed out here. That points to the network, not to the peer.
    Silent,
    /// The peer has a newer connection to this gateway. Dial again later only, or the two would
    /// replace each other forever.
    Superseded,
    /// The peer is of our own datacenter, which is not linked.
    OwnSite,
    /// The peer refuses our datacenter: dial rarely.
    Refused,
    /// As [`End::Refused`], because another datacenter holds our name.
    NameTaken,
    /// As [`End::Refused`], because another process is linked as this gateway.
    Cloned,
    /// The peer rejects our certificate: dial less and less often until it is replaced.
    Distrusted,
    /// As [`End::Distrusted`], because the certificate is not valid at the time of the peer's
    /// clock.
    Untimely,
}

/// Error while reading a stream.
#[derive(Debug, Clone, thiserror::Error)]
pub(crate) enum ReadError {
    /// The peer cancelled the call.
    #[error("the other gateway reset the stream")]
    Reset,
    /// The connection is lost.
    #[error("{0}")]
    Lost(String),
}

/// Error while opening a stream, or sending a message on one.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SendError {
    /// The QUIC connection is closed.
    #[error(transparent)]
    QuicConnection(#[from] quinn::ConnectionError),
    /// The QUIC stream cannot be written.
    #[error(transparent)]
    QuicStream(#[from] quinn::WriteError),
    /// The HTTP/2 connection or stream failed.
    #[error(transparent)]
    Http2(#[from] h2::Error),
    /// The HTTP/2 request that opens the stream cannot be built.
    #[error(transparent)]
    Request(#[from] http::Error),
    /// The HTTP/2 stream cannot be written.
    #[error(transparent)]
    Io(#[from] std::io::Error),
}

/// Result of receiving a message.
#[derive(Debug)]
pub(crate) enum ReceivedFrame {
    /// The complete message.
    Whole(Vec<u8>),
    /// Longer than the limit.
    TooLong,
    /// Reset or timed out.
    Broken,
}

/// Transports of links, in order of preference.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum TransportKind {
    /// QUIC over UDP.
    Quic,
    /// TLS over TCP.
    Tcp,
    /// TLS over TCP through an HTTP CONNECT proxy.
    Proxy,
    /// TLS in a WebSocket, with or without an HTTP CONNECT proxy.
    WebSocket,
    /// TLS over a stream that other datacenters forward.
    Relay,
}

impl TransportKind {
    /// Name in `GatewayStatus.path`.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Quic => "quic",
            Self::Tcp => "tcp",
            Self::Proxy => "proxy",
            Self::WebSocket => "websocket",
            Self::Relay => "relay",
        }
    }

    /// Preference class: calls take the lowest class that works. One link of each class is kept to
    /// a gateway.
    pub fn class(self) -> u8 {
        match self {
            Self::Quic => 0,
            Self::Tcp | Self::Proxy | Self::WebSocket => 1,
            Self::Relay => 2,
        }
    }

    /// Whether the transport needs UDP.
    pub fn is_quic(self) -> bool {
        self == Self::Quic
    }
}

/// A transport to dial, and its delay within an attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DelayedTransport {
    /// Transport.
    pub kind: TransportKind,
    /// Delay from the start of the attempt.
    pub after: Duration,
}

/// Replaces rustls' text for a connection that ended without `close_notify`, which links to its
/// manual.
pub(crate) const BROKEN_OFF: &str = "the connection was reset by the peer or a middlebox";

/// Why a connection ended.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{reason}")]
pub(crate) struct DisconnectReason {
    /// Effect on the next dial.
    pub(crate) end: End,
    /// Cause, for operators.
    pub(crate) reason: String,
}

impl DisconnectReason {
    pub(crate) fn gone(reason: impl ToString) -> Self {
        Self {
            end: End::Gone,
            reason: reason.to_string(),
        }
    }

    /// A socket error. If the kernel gave up sending, the peer said nothing, which is
    /// [`End::Silent`].
    pub(crate) fn failed(error: std::io::Error) -> Self {
        use std::io::ErrorKind::{HostUnreachable, NetworkDown, NetworkUnreachable, TimedOut};
        let silent = matches!(
            error.kind(),
            TimedOut | HostUnreachable | NetworkUnreachable | NetworkDown
        );
        let DialError { fault, text } = error.into();
        let end = match fault {
            Fault::Distrusted => End::Distrusted,
            Fault::Untimely => End::Untimely,
            _ if silent => End::Silent,
            _ => End::Gone,
        };
        Self { end, reason: text }
    }

    /// The peer closed the connection with this code.
    pub(crate) fn by_peer(code: u64) -> Self {
        let (end, reason) = match code {
            c if c == CloseCode::Stopping as u64 => (
                End::Gone,
                "closed by the other gateway: it stops, or another link took its place",
            ),
            c if c == CloseCode::Superseded as u64 => (
                End::Superseded,
                "closed by the other gateway: it has a newer link with this one",
            ),
            c if c == CloseCode::OwnSite as u64 => (
                End::OwnSite,
                "closed by the other gateway: it is of the same datacenter",
            ),
            c if c == CloseCode::Identity as u64 => (
                End::Gone,
                "refused by the peer: this gateway's certificate names another datacenter or domain",
            ),
            c if c == CloseCode::Silent as u64 => (
                End::Gone,
                "closed by the other gateway: it heard nothing from this one for too long",
            ),
            c if c == CloseCode::Full as u64 => (
                End::Gone,
                "refused by the peer: it has too many links, altogether or with this datacenter",
            ),
            c if c == CloseCode::Removed as u64 => (
                End::Refused,
                "refused by the peer: this datacenter was removed from the federation",
            ),
            c if c == CloseCode::NameTaken as u64 => (
                End::NameTaken,
                "refused by the peer: another datacenter uses the name of this one",
            ),
            c if c == CloseCode::Cloned as u64 => (
                End::Cloned,
                "refused by the peer: another process is linked as this gateway",
            ),
            c if c == CloseCode::Distrusted as u64 => (
                End::Gone,
                "refused by the peer: our certificate is no longer valid",
            ),
            _ => return Self::gone(format!("closed by the other gateway (code {code})")),
        };
        Self {
            end,
            reason: reason.to_owned(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_close_code_names_a_cause() {
        let codes = [
            CloseCode::Stopping,
            CloseCode::Superseded,
            CloseCode::OwnSite,
            CloseCode::Identity,
            CloseCode::Silent,
            CloseCode::Full,
            CloseCode::Removed,
            CloseCode::Distrusted,
            CloseCode::NameTaken,
            CloseCode::Cloned,
        ];
        for code in codes {
            let reason = DisconnectReason::by_peer(code as u64).reason;
            assert!(!reason.contains("code"), "{code:?}: {reason}");
        }
        assert!(DisconnectReason::by_peer(99).reason.contains("code 99"));
    }
}
