//! Documents of `/v1/operator`: Raft, autopilot, usage, background jobs and gossip keys.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::nullable;

/// The response of `/v1/operator/raft/configuration`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct RaftConfiguration {
    #[serde(deserialize_with = "nullable")]
    pub servers: Vec<RaftServer>,
    pub index: u64,
}

/// A server in the Raft configuration.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct RaftServer {
    #[serde(rename = "ID")]
    pub id: String,
    pub node: String,
    /// The RPC address.
    pub address: String,
    pub leader: bool,
    /// The version of Consul's Raft protocol.
    pub protocol_version: String,
    pub voter: bool,
    /// The last index in its log; 0 if that is unknown.
    #[serde(skip_serializing_if = "is_zero")]
    pub last_index: u64,
}

/// The size of the catalog of a datacenter.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct DatacenterUsage {
    /// The number of service names.
    pub services: u64,
    pub service_instances: u64,
    /// The number of instances in the service mesh, by kind.
    #[serde(deserialize_with = "nullable")]
    pub connect_service_instances: BTreeMap<String, u64>,
    /// The number of instances that Consul Enterprise bills for.
    pub billable_service_instances: u64,
    pub nodes: u64,
}

/// The response of `/v1/operator/usage`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Usage {
    /// The usage by datacenter.
    #[serde(deserialize_with = "nullable")]
    pub usage: BTreeMap<String, DatacenterUsage>,
    /// The highest index of the responses.
    pub index: u64,
    /// The time since the last contact with the leader; 0 here.
    pub last_contact: u64,
    /// Whether every datacenter has a leader.
    pub known_leader: bool,
    /// The consistency mode of the reads.
    pub consistency_level: String,
    /// A field of Consul's query metadata; false here.
    pub not_modified: bool,
    /// A field of Consul's query metadata; 0 here.
    pub backend: u32,
    /// Whether ACLs hid a part of the result.
    #[serde(rename = "ResultsFilteredByACLs")]
    pub results_filtered_by_acls: bool,
}

/// A background job: an entry of `/v1/operator/jobs`, which Consul does not have.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct JobReport {
    pub name: String,
    /// What the job does.
    pub about: String,
    /// What it is doing now.
    pub state: String,
    pub runs: u64,
    /// The number of failed runs.
    pub failures: u64,
    /// Milliseconds since the last run.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_run_ms: Option<u64>,
    /// The error of the last failed run.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub last_error: String,
    /// Milliseconds since the last error.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_error_ms: Option<u64>,
    /// The number of waiting items.
    pub queue: u64,
    /// Limit of the queue; 0: there is no queue.
    pub bound: u64,
}

/// The response of `/v1/operator/autopilot/configuration`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct AutopilotConfig {
    /// Whether failed servers are removed once others have replaced them.
    pub cleanup_dead_servers: bool,
    /// The longest time since a healthy server heard from the leader, as a duration.
    pub last_contact_threshold: String,
    /// The number of log entries that a healthy server may lag behind.
    pub max_trailing_logs: u64,
    /// The number of voters below which no failed server is removed.
    pub min_quorum: u64,
    /// The duration for which a new server must be healthy before it votes.
    pub server_stabilization_time: String,
    /// A setting of Consul Enterprise, which is stored without effect.
    pub redundancy_zone_tag: String,
    /// A setting of Consul Enterprise, which is stored without effect.
    pub disable_upgrade_migration: bool,
    /// A setting of Consul Enterprise, which is stored without effect.
    pub upgrade_version_tag: String,
    /// The Raft index at which it was created.
    pub create_index: u64,
    /// The Raft index of its last change.
    pub modify_index: u64,
}

/// The response of `/v1/operator/autopilot/state`, as in later releases of Consul.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct AutopilotState {
    /// Whether all servers are healthy.
    pub healthy: bool,
    /// The number of voters that may fail without a loss of the quorum.
    pub failure_tolerance: u32,
    /// The same here; Consul Enterprise counts servers that could be promoted, too.
    pub optimistic_failure_tolerance: u32,
    /// The servers by node ID.
    #[serde(deserialize_with = "nullable")]
    pub servers: BTreeMap<String, AutopilotServer>,
    /// The node ID of the leader; empty if there is none.
    pub leader: String,
    /// The node IDs of the voters.
    #[serde(deserialize_with = "nullable")]
    pub voters: Vec<String>,
}

/// A server in the [`AutopilotState`].
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct AutopilotServer {
    #[serde(rename = "ID")]
    pub id: String,
    pub name: String,
    /// The RPC address.
    pub address: String,
    /// Its status in gossip.
    pub node_status: String,
    pub version: String,
    /// The time since its last contact with the leader, as a duration; `-1ns` if it is unknown.
    #[serde(deserialize_with = "nullable")]
    pub last_contact: String,
    /// The last term in its log.
    pub last_term: u64,
    /// The last index in its log.
    pub last_index: u64,
    pub healthy: bool,
    /// The time of the last change of its health, in RFC 3339.
    pub stable_since: String,
    /// `leader`, `voter` or `non-voter`.
    pub status: String,
    /// The metadata of the node; `null` here.
    pub meta: Option<BTreeMap<String, String>>,
    /// Its role in autopilot; always `voter` here.
    pub node_type: String,
}

/// The response of `/v1/operator/feature-level`, which Consul does not have.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct FeatureLevels {
    /// The feature level of the log.
    pub feature_level: u32,
    /// The level that each server supports.
    #[serde(deserialize_with = "nullable")]
    pub servers: Vec<ServerFeatureLevel>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ServerFeatureLevel {
    #[serde(rename = "ID")]
    pub id: String,
    pub name: String,
    /// The RPC address.
    pub address: String,
    /// The highest level that it supports.
    pub feature_level: u32,
}

/// The gossip keys of a datacenter: an entry of `/v1/operator/keyring`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Keyring {
    /// Whether these are the keys of Consul's WAN pool. Causeway has no gossip between datacenters.
    #[serde(rename = "WAN")]
    pub wan: bool,
    pub datacenter: String,
    /// The network segment of Consul Enterprise; empty here.
    pub segment: String,
    /// Errors by node name.
    #[serde(
        skip_serializing_if = "BTreeMap::is_empty",
        deserialize_with = "nullable"
    )]
    pub messages: BTreeMap<String, String>,
    /// The number of members that have each key.
    #[serde(deserialize_with = "nullable")]
    pub keys: BTreeMap<String, u32>,
    /// The number of members that encrypt with each key.
    #[serde(deserialize_with = "nullable")]
    pub primary_keys: BTreeMap<String, u32>,
    /// The number of members.
    pub num_nodes: u32,
    /// Why the list is incomplete; empty if it is complete.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub error: String,
    /// Not in Consul: members that are down or have left, and miss a change.
    #[serde(skip_serializing_if = "Vec::is_empty", deserialize_with = "nullable")]
    pub away: Vec<String>,
    /// Not in Consul: the clients among them that have left, for which no rotation waits.
    #[serde(skip_serializing_if = "Vec::is_empty", deserialize_with = "nullable")]
    pub left_clients: Vec<String>,
}

/// The response of `/v1/operator/rotate`, once all members or servers have completed a rotation.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Rotation {
    pub datacenter: String,
    /// The number of those members or servers.
    pub num_nodes: u32,
    /// The clients that have left, and miss the change.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub skipped: Vec<String>,
}

fn is_zero(index: &u64) -> bool {
    *index == 0
}

/// An order to avoid a datacenter: an entry of `/v1/operator/drain`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Drain {
    /// The datacenter that is avoided.
    pub datacenter: String,
    /// The service that it is avoided for; empty: all.
    pub service: String,
    pub reason: String,
    /// The percentage of the lookups that still go there.
    pub keep_percent: u32,
    /// Milliseconds until the drain ends.
    pub remaining_ms: u64,
    /// The connections that the gateways of the answering datacenter still carry into what is drained.
    /// It is absent if one of them does not say.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub open_connections: Option<u64>,
}

/// The phase of a move from Consul.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum MovePhase {
    /// No move was started, or it was aborted.
    #[default]
    None,
    /// The catalog is mirrored, and Consul owns the keys and sessions.
    Mirroring,
    /// The keys and sessions are being taken over.
    Finishing,
    /// This datacenter owns the keys and sessions.
    Finished,
    /// This datacenter's nodes are being removed from Consul.
    Aborting,
}

/// The response of `/v1/operator/move`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct MoveStatus {
    pub phase: MovePhase,
    /// The addresses of Consul's servers; empty once they are no longer needed.
    pub addresses: Vec<String>,
    /// Milliseconds since both catalogs last agreed; `None`: not yet under this leader.
    pub mirror_age_ms: Option<u64>,
    /// The error of the last comparison of the catalogs.
    pub error: String,
    /// The members of both products.
    pub machines: Vec<MoveMachine>,
    /// The reasons why the move cannot be finished yet.
    pub obstacles: Vec<String>,
    /// The reason why the last attempt to finish failed.
    pub failure: String,
    /// Milliseconds for which writes were held; `None` if another leader finished the move.
    pub held_ms: Option<u64>,
    /// Copies that are out of date, and switched machines that the catalog lacks.
    pub warnings: Vec<String>,
}

/// A machine in a move from Consul.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct MoveMachine {
    pub name: String,
    /// Whether it runs Consul rather than Causeway.
    pub runs_consul: bool,
    /// Whether it is a server or a gateway.
    pub server: bool,
    /// `alive`, `leaving` or `failed`.
    pub status: String,
}
