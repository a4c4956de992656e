//! Settings of connections for any purpose.

use super::{Proxy, TransportKind};

/// Congestion control of QUIC links.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Congestion {
    /// By a model of the path, like BBR: keeps its rate under random loss, and queues in routers
    /// short.
    #[default]
    Bbr,
    /// Fairer to TCP; for links with hardly any loss.
    Cubic,
}

/// The transports that a gateway dials and accepts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Transports {
    /// QUIC over UDP.
    pub quic: bool,
    /// TCP, also through a proxy or in a WebSocket.
    pub tcp: bool,
}

impl Default for Transports {
    fn default() -> Self {
        Self {
            quic: true,
            tcp: true,
        }
    }
}

impl Transports {
    pub(crate) fn allow(self, kind: TransportKind) -> bool {
        if kind.is_quic() { self.quic } else { self.tcp }
    }
}

/// The settings that dials need to leave a strict network.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Egress {
    /// The HTTP CONNECT proxy.
    pub proxy: Option<Proxy>,
    /// CAs in PEM format that are trusted for the TLS around a WebSocket, beside those of the system.
    pub websocket_authorities: String,
}

/// Settings of connections.
#[derive(Debug, Clone)]
pub(crate) struct Settings {
    /// Domain of the federation, in which the certificates of gateways are.
    pub(crate) domain: String,
    pub(crate) transports: Transports,
    /// Congestion control of QUIC.
    pub(crate) congestion: Congestion,
    /// Flow control window of a stream, in bytes.
    pub(crate) stream_window: u32,
    /// Flow control window of a connection, in bytes, once it is widened.
    pub(crate) receive_window: u32,
}

impl Settings {
    /// Initial flow control window of a connection; a single stream may fill it.
    pub(crate) fn first_window(&self) -> u32 {
        self.receive_window.min(self.stream_window)
    }
}
