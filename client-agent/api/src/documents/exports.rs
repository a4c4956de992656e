//! Documents about what datacenters share: exports, replicated keys and the tunnel. Consul has none
//! of them.

use causeway_proto::status::{ExportRule, PendingChange, Replication};
use causeway_proto::tunnel::{CONNECT, CONNECT_FROM_NODES};
use serde::{Deserialize, Serialize};

use super::nullable;

/// The response of `/v1/internal/exports`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Exports {
    /// The datacenter that grants the permissions.
    pub datacenter: String,
    /// Whether nothing is configured, so that linked datacenters have all rights.
    pub open: bool,
    /// The grants.
    #[serde(deserialize_with = "nullable")]
    pub rules: Vec<Export>,
    /// The changes that only some servers have in their files.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub pending: Vec<PendingChange>,
}

/// A grant of permissions to other datacenters.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Export {
    /// The datacenter that it is for, or a prefix that ends in `*`.
    pub to: String,
    /// Names or patterns of services.
    #[serde(deserialize_with = "nullable")]
    pub services: Vec<String>,
    /// Key prefixes; `*`: all keys.
    #[serde(rename = "KV", deserialize_with = "nullable")]
    pub kv: Vec<String>,
    /// Whether it covers sessions.
    pub sessions: bool,
    /// The allowed operations, such as `read` and `connect`.
    #[serde(deserialize_with = "nullable")]
    pub operations: Vec<String>,
    /// The families of methods that it is limited to; empty: all.
    #[serde(deserialize_with = "nullable")]
    pub methods: Vec<String>,
    /// Calls per second at each server; 0: unlimited.
    pub rate: u32,
    /// Further TCP ports that the tunnel may connect to.
    #[serde(deserialize_with = "nullable")]
    pub ports: Vec<u32>,
    /// Further UDP ports.
    #[serde(rename = "UDPPorts", deserialize_with = "nullable")]
    pub udp_ports: Vec<u32>,
    /// Further networks in which the tunnel may connect.
    #[serde(skip_serializing_if = "Vec::is_empty", deserialize_with = "nullable")]
    pub networks: Vec<String>,
    /// Maximum connections of one datacenter; 0: the default.
    pub flows: u32,
    /// Maximum connections of one node; 0: the default.
    pub flows_per_client: u32,
    /// Whether connections begin with a header of the PROXY protocol.
    pub proxy_protocol: bool,
    /// Whether agents may offer the services to whole networks.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub listeners: bool,
    /// Names or patterns of the nodes that may connect; empty: all.
    #[serde(skip_serializing_if = "Vec::is_empty", deserialize_with = "nullable")]
    pub from_nodes: Vec<String>,
    /// Whether the block has `replication = false`.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub withholds_replication: bool,
}

/// A replicated key prefix: an entry of `/v1/internal/replication`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Replica {
    /// The source datacenter.
    pub from: String,
    /// The prefix there.
    pub prefix: String,
    /// The prefix here.
    pub to_prefix: String,
    /// `starting`, `in-sync`, `behind`, `loop` or `refused`; `unknown` at a server that is not the
    /// leader.
    pub state: String,
    /// Milliseconds since the replica was last known to be equal; null: it never was.
    pub lag_ms: Option<u64>,
    /// The index of the source that the replica has reached.
    pub index: u64,
    /// Number of keys.
    pub keys: u64,
    /// Number of keys that were written.
    pub written: u64,
    /// Number of keys that were deleted.
    pub deleted: u64,
    /// The last error; empty if there is none.
    pub error: String,
}

/// A service or node that programs reach through the tunnel: an entry of `/v1/internal/reach`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct TunnelHost {
    /// The name of the datacenter.
    pub datacenter: String,
    /// The name of the service; empty for a node.
    pub service: String,
    /// The name of the node; empty for a service.
    pub node: String,
    /// The tags, filters and subset that select among the instances; empty for a plain name.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub selection: String,
    /// Its virtual address.
    pub address: String,
    /// TCP ports with a listener.
    #[serde(deserialize_with = "nullable")]
    pub ports: Vec<u16>,
    /// UDP ports with a listener.
    #[serde(rename = "UDPPorts", deserialize_with = "nullable")]
    pub udp_ports: Vec<u16>,
    /// Why other ports have none.
    #[serde(deserialize_with = "nullable")]
    pub failed: Vec<String>,
    /// Number of connections that are open now.
    pub open: u64,
    /// Number of connections that were made.
    pub total: u64,
    /// Number of connections that were refused or lost.
    pub refused: u64,
    /// Bytes from programs of this machine.
    pub sent: u64,
    /// Bytes to them.
    pub received: u64,
    /// Why the last connection was refused or lost.
    pub last_error: String,
}

impl From<&ExportRule> for Export {
    fn from(rule: &ExportRule) -> Self {
        Self {
            to: rule.datacenter.clone(),
            services: rule.services.clone(),
            kv: rule
                .kv
                .iter()
                .map(|prefix| {
                    if prefix.is_empty() {
                        "*"
                    } else {
                        prefix.as_str()
                    }
                    .to_owned()
                })
                .collect(),
            sessions: rule.sessions,
            operations: rule
                .operations
                .iter()
                .map(|name| name.replace(CONNECT_FROM_NODES, CONNECT))
                .collect(),
            methods: rule.methods.clone(),
            rate: rule.rate,
            ports: rule.ports.clone(),
            udp_ports: rule.udp_ports.clone(),
            networks: rule.networks.clone(),
            flows: rule.flows,
            flows_per_client: rule.flows_per_client,
            proxy_protocol: rule.proxy_protocol,
            listeners: rule.listeners,
            from_nodes: rule.from_nodes.clone(),
            withholds_replication: rule.withholds_replication,
        }
    }
}

impl From<&Replication> for Replica {
    fn from(copy: &Replication) -> Self {
        Self {
            from: copy.from.clone(),
            prefix: copy.source.clone(),
            to_prefix: copy.target.clone(),
            state: if copy.state.is_empty() {
                "unknown"
            } else {
                &copy.state
            }
            .to_owned(),
            lag_ms: (copy.index > 0).then_some(copy.lag_ms),
            index: copy.index,
            keys: copy.keys,
            written: copy.written,
            deleted: copy.deleted,
            error: copy.error.clone(),
        }
    }
}
