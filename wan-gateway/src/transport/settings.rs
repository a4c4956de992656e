//! Settings of connections for any purpose.

use super::Proxy;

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

/// Settings of connections.
#[derive(Debug, Clone)]
pub(crate) struct Settings {
    /// Domain of the federation, in which the certificates of gateways are.
    pub(crate) domain: String,
    /// HTTP CONNECT proxy.
    pub(crate) proxy: Option<Proxy>,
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
