//! Settings and dependencies of a server.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use causeway_proto::channel::Channel;
use causeway_proto::config::Entry;
use causeway_proto::consul::Connect;
use causeway_proto::member::Members;
use causeway_proto::operator::Autopilot;
use causeway_rpc::dial::Dialer;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::access::acl;
use crate::access::exports::Sharing;
use crate::consensus::log::Options;
use crate::replicate::keys::ReplicatedPrefix;
use crate::route::Limits;
use crate::rpc;
use crate::store::autopilot;

/// Settings of a server.
#[derive(Debug, Clone)]
pub struct ServerConfig {
    /// Node name.
    pub node_name: String,
    /// Node UUID.
    pub node_uuid: String,
    /// Own datacenter.
    pub datacenter: String,
    /// The federation's domain.
    pub domain: String,
    /// Directory for the server's data, in `raft/`.
    pub data_dir: PathBuf,
    /// `ip:port` of its RPC for the other servers.
    pub rpc_addr: SocketAddr,
    /// Number of servers with the same value with which to bootstrap a cluster; 0: never.
    pub bootstrap_expect: usize,
    /// Factor for Raft's times, 1 to 10. At 1: heartbeats every 100 ms, an election 600 to 800 ms
    /// after the last one.
    pub raft_multiplier: u32,
    /// Log entries between snapshots.
    pub snapshot_threshold: u64,
    /// Time between snapshots, unless the log has grown by more than the size of the last one (at
    /// least 64 MiB).
    pub snapshot_interval: Duration,
    /// Log entries kept after a snapshot.
    pub trailing_logs: u64,
    /// Version of the executable.
    pub build: String,
    /// Whether the LAN RPC uses TLS: then Raft calls need a server certificate of this datacenter.
    pub tls: bool,
    /// Concurrency and size limits of calls.
    pub limits: Limits,
    /// Limits on writes and views.
    pub write_limits: rpc::Limits,
    /// Settings of the log.
    pub log: Options,
    /// Datacenter whose config entries apply everywhere; `None` or this one: it has its own.
    pub primary_datacenter: Option<String>,
    /// Whether its prepared queries are replicated, too.
    pub replicate_prepared_queries: bool,
    /// Config entries to create if they are missing, unless another datacenter is the primary.
    pub config_entries: Vec<Entry>,
    /// Initial configuration of autopilot.
    pub autopilot: Autopilot,
    /// The exports and imports in its files; reload them with [`super::Server::agreement`].
    pub sharing: Sharing,
    /// Prefixes replicated from other datacenters; change them with [`super::Server::copies`].
    pub replicate: Vec<ReplicatedPrefix>,
    /// Interval at which the leader writes coordinates.
    pub coordinate_period: Duration,
    /// Time after which a failed member is removed.
    pub reconnect_timeout: Duration,
    /// Access control; `None`: it is off.
    pub acl: Option<acl::Settings>,
    /// Validity of the certificates for agents; `None`: none are issued. See
    /// [`super::Server::signing`].
    pub sign_agents: Option<Duration>,
    /// Creates the client for a move from Consul; `None`: such a move is refused.
    pub consul: Option<Connect>,
}

impl ServerConfig {
    /// Default settings with the required values.
    pub fn new(
        node_name: &str,
        node_uuid: &str,
        datacenter: &str,
        data_dir: PathBuf,
        rpc_addr: SocketAddr,
    ) -> Self {
        Self {
            node_name: node_name.to_owned(),
            node_uuid: node_uuid.to_owned(),
            datacenter: datacenter.to_owned(),
            domain: "consul".into(),
            data_dir,
            rpc_addr,
            bootstrap_expect: 0,
            raft_multiplier: 1,
            snapshot_threshold: 16_384,
            snapshot_interval: Duration::from_secs(30),
            trailing_logs: 10_240,
            build: String::new(),
            tls: false,
            limits: Limits::default(),
            write_limits: rpc::Limits::default(),
            log: Options::default(),
            primary_datacenter: None,
            replicate_prepared_queries: true,
            config_entries: Vec::new(),
            autopilot: autopilot::defaults(),
            sharing: Sharing::default(),
            replicate: Vec::new(),
            coordinate_period: Duration::from_secs(5),
            reconnect_timeout: Duration::from_secs(72 * 3600),
            acl: None,
            sign_agents: None,
            consul: None,
        }
    }
}

/// Dependencies of a server.
pub struct Dependencies {
    /// LAN members, including this one.
    pub members: watch::Receiver<Members>,
    /// Is cancelled once `members` has the results of the first attempts to join. The server founds
    /// no cluster before that. `None`: there are no such attempts.
    pub tried_joining: Option<CancellationToken>,
    /// Connects to the other servers and gateways.
    pub dialer: Dialer,
    /// The gateway in this process.
    pub local_gateway: Option<Channel>,
    /// Service `Events` of the agent in this process; `None`: other datacenters cannot fire events
    /// here.
    pub events: Option<Channel>,
    /// Service `Keyrings` of that agent.
    pub keyring: Option<Channel>,
    /// Runtime for large reads; `None`: the runtime of everything else.
    pub large_reads: Option<Handle>,
}

/// Parts of [`Dependencies`] from the agent in this process.
#[derive(Default)]
pub(crate) struct Agent {
    pub(crate) tried_joining: Option<CancellationToken>,
    pub(crate) events: Option<Channel>,
    pub(crate) keyring: Option<Channel>,
    pub(crate) large_reads: Option<Handle>,
}
