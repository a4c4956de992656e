//! Settings of a gateway.

use std::net::SocketAddr;
use std::path::PathBuf;

use crate::transport::{Congestion, Egress, Settings, Transports};

/// Limits on the resources that other datacenters and our own servers can use in a gateway.
#[derive(Debug, Clone)]
pub struct Limits {
    /// Calls in flight to one datacenter; further ones are refused as overloaded. The watches of
    /// programs leave an eighth of them free.
    pub calls_out: usize,
    /// Calls in flight from one datacenter; further ones are refused as overloaded.
    pub calls_in: usize,
    /// Views that one datacenter may follow here; further ones are refused as overloaded.
    pub views_in: usize,
    /// Open streams of one datacenter, over all its links.
    pub streams_in: usize,
    /// Open streams of one datacenter for flows of the tunnel, over all connections that carry
    /// them.
    pub flow_streams: usize,
    /// Size of a request's body, in bytes.
    pub request_bytes: usize,
    /// Flow control window of a connection, in bytes.
    pub receive_window: u32,
    /// Flow control window of a stream, in bytes.
    pub stream_window: u32,
    /// Links, established or not.
    pub connections: usize,
    /// Streams of relayed links for one neighbour, through this gateway or to it; each holds at
    /// most two stream windows.
    pub relayed: usize,
    /// Bytes relayed for one neighbour in a second.
    pub relayed_rate: usize,
    /// Shared views of other datacenters; each further one gets a stream of its own.
    pub views: usize,
    /// Subscribers of all shared views; further ones are refused as overloaded.
    pub view_subscribers: usize,
    /// Memory for shared views, in bytes, a quarter of it for one datacenter; a view that does not
    /// fit is ended as overloaded. The last content of ended views takes up another quarter at
    /// most.
    pub view_bytes: usize,
    /// Handshakes in flight before clients must prove their address (QUIC Retry). One address may
    /// have twice as many, all together four times.
    pub handshakes: usize,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            calls_out: 8192,
            calls_in: 8192,
            views_in: 16_384,
            streams_in: 10_240,
            flow_streams: 65_536,
            request_bytes: 16 << 20,
            receive_window: 16 << 20,
            stream_window: 2 << 20,
            connections: 8192,
            relayed: 256,
            relayed_rate: 32 << 20,
            views: 32_768,
            view_subscribers: 131_072,
            view_bytes: 256 << 20,
            handshakes: 64,
        }
    }
}

/// Settings of a gateway.
#[derive(Debug, Clone)]
pub struct Config {
    /// Node name.
    pub node_name: String,
    /// Own datacenter.
    pub datacenter: String,
    /// Domain of the federation, without a trailing dot.
    pub domain: String,
    /// Address to accept links at, UDP and TCP; `None`: only dial out.
    pub listen: Option<SocketAddr>,
    /// Addresses at which other datacenters can dial this gateway. Empty: `listen`, unless that
    /// is a wildcard address.
    pub advertise: Vec<String>,
    /// Addresses of gateways of other datacenters to dial (`retry_join_wan`).
    pub peers: Vec<String>,
    /// Directory for state that survives a restart; `None`: nothing is saved.
    pub data_dir: Option<PathBuf>,
    /// Limits.
    pub limits: Limits,
    /// Congestion control.
    pub congestion: Congestion,
    /// Directory for qlog traces of QUIC connections, one file each; `None`: no traces.
    /// [`crate::Gateway::set_qlog`] changes it later.
    pub qlog_dir: Option<PathBuf>,
    /// Whether this gateway relays links between other datacenters. They are encrypted end to end.
    pub relay: bool,
    /// The transports that it dials and accepts.
    pub transports: Transports,
    /// The way out of this network. [`crate::Gateway::set_egress`] changes it later.
    pub egress: Egress,
    /// Settings of access control that joining datacenters receive; `None`: it is off.
    pub access: Option<Access>,
}

/// Access control of the federation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Access {
    /// The datacenter that keeps the tokens.
    pub primary: String,
    /// `acl.default_policy`.
    pub default_policy: String,
}

impl Config {
    /// Settings for connections.
    pub(crate) fn transport(&self) -> Settings {
        Settings {
            domain: self.domain.clone(),
            transports: self.transports,
            congestion: self.congestion,
            stream_window: self.limits.stream_window,
            receive_window: self.limits.receive_window,
        }
    }

    /// Addresses for other datacenters to dial. `bound`: address of the listening socket.
    pub(crate) fn advertised(&self, bound: SocketAddr) -> Vec<String> {
        if !self.advertise.is_empty() {
            return self.advertise.clone();
        }
        match self.listen {
            Some(listen) if !listen.ip().is_unspecified() => {
                vec![SocketAddr::new(listen.ip(), bound.port()).to_string()]
            }
            _ => Vec::new(),
        }
    }
}
