//! Documents about other datacenters and the links to them. Of these, Consul has only [`Peering`].

pub use causeway_proto::federation::{Candidate as CandidatePath, Gateway, LinkTraffic as Traffic};
use serde::{Deserialize, Serialize};

use super::nullable;

/// A datacenter as a gateway sees it: an entry of `/v1/federation/sites`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct DatacenterStatus {
    pub datacenter: String,
    /// Whether it is the gateway's own datacenter.
    pub local: bool,
    /// `linked`, `unreachable` or `left`.
    pub state: String,
    /// Milliseconds in this state.
    pub since_ms: u64,
    /// Round trip; 0: not measured.
    pub rtt_us: u64,
    /// Its clock minus the local one.
    pub clock_skew_ms: i64,
    /// How it is reached; empty if it is not.
    pub path: String,
    /// The last error in reaching it.
    pub last_error: String,
    #[serde(deserialize_with = "nullable")]
    pub gateways: Vec<Gateway>,
    #[serde(deserialize_with = "nullable")]
    pub servers: Vec<String>,
    /// Datacenters with a direct link to it.
    #[serde(deserialize_with = "nullable")]
    pub neighbours: Vec<String>,
    /// Summary of its catalog; absent: none has arrived yet.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub catalogue: Option<CatalogSummary>,
    /// Candidate paths, the chosen one first.
    #[serde(deserialize_with = "nullable")]
    pub candidates: Vec<CandidatePath>,
    #[serde(skip_serializing_if = "Vec::is_empty", deserialize_with = "nullable")]
    pub warnings: Vec<String>,
}

/// A summary of the catalog of a datacenter.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct CatalogSummary {
    /// Index of its last change, as in `X-Consul-Index`.
    pub index: u64,
    /// Equal if the names are equal, and the numbers of passing, warning and critical instances of
    /// each.
    pub digest: String,
    /// Number of names.
    pub services: u32,
    pub instances: u32,
    /// Number of passing instances.
    pub passing: u32,
    /// Number of instances with a warning.
    pub warning: u32,
    /// Number of critical instances.
    pub critical: u32,
}

/// The response of `/v1/federation/token`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct JoinToken {
    /// The token for `causeway federation join`.
    pub token: String,
    pub datacenter: String,
    /// The time at which it expires, in Unix seconds by the gateway's clock.
    pub expires: u64,
    /// The addresses at which it is redeemed.
    #[serde(deserialize_with = "nullable")]
    pub addresses: Vec<String>,
}

/// A join token in `/v1/federation/machine-tokens`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct MachineToken {
    /// The ID by which it is revoked.
    #[serde(rename = "ID")]
    pub id: String,
    /// The token for `causeway federation join`, which only its creator gets.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub token: String,
    /// The name of the machine, or a pattern with one `*`.
    pub node: String,
    /// The services that the machine may register.
    pub services: Vec<String>,
    /// The time of its creation, in Unix seconds.
    pub created: u64,
    /// The time at which it expires, in Unix seconds.
    pub expires: u64,
}

/// The response of a deletion there.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Revocation {
    /// The number of revoked join tokens.
    pub revoked: u32,
    /// The joined machines whose ACL tokens were deleted.
    pub machines: Vec<String>,
    /// The end of the former CA for `auto_encrypt`, in Unix seconds; 0: none was retired.
    #[serde(rename = "AgentsCAExpires")]
    pub agents_ca_expires: u64,
    /// The running machines that keep their ACL tokens, although a thief may have joined as them.
    pub spared: Vec<String>,
    /// Whether the machine that is locked out got its ACL token without a join token, and so keeps it.
    pub never_joined: bool,
    /// A server or gateway enforces the lock-out once its tag `lock_out` has reached this number.
    pub last_lock_out: u64,
}

/// The response of `/v1/federation/remove` and `/v1/federation/readmit`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct MembershipChange {
    /// Whether the change is signed with the key of the CA, and so valid at every gateway.
    /// Otherwise it is valid at this one only.
    pub everywhere: bool,
    /// After a readmission, certificates issued before this time (Unix seconds) are refused; absent
    /// if none is refused for its age.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub issued_after: Option<u64>,
}

/// A linked datacenter as Consul shows a cluster peer: an entry of `/v1/peerings`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Peering {
    #[serde(rename = "ID")]
    pub id: String,
    pub name: String,
    /// `ACTIVE`, or `FAILING` while it cannot be reached.
    pub state: String,
    /// The ID of the peering at the other end.
    #[serde(rename = "PeerID")]
    pub peer_id: String,
    #[serde(deserialize_with = "nullable")]
    pub peer_server_addresses: Vec<String>,
    /// The other end.
    #[serde(deserialize_with = "nullable")]
    pub remote: PeeringRemote,
}

/// The other end of a [`Peering`].
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct PeeringRemote {
    pub datacenter: String,
}

/// The response of `/v1/internal/federation`, without its history.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct FederationStatus {
    /// Node name of the gateway that answered; empty: there is none.
    pub gateway: String,
    #[serde(rename = "Sites", deserialize_with = "nullable")]
    pub datacenters: Vec<DatacenterLinks>,
}

/// A datacenter with the links of one gateway to it.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct DatacenterLinks {
    #[serde(flatten)]
    pub status: DatacenterStatus,
    /// Links; calls prefer the first.
    #[serde(deserialize_with = "nullable")]
    pub links: Vec<Link>,
}

/// A link between two gateways. Unknown values are absent, never 0: over TCP, the kernel does not
/// report packets, loss, windows and MTU.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Link {
    /// The number that the gateway's log uses.
    #[serde(rename = "ID")]
    pub id: u64,
    /// Node name of the remote gateway; empty: not known yet.
    pub gateway: String,
    /// `quic`, `tcp`, `proxy` or `relay`.
    pub transport: String,
    /// The datacenter that relays the link.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub via: String,
    /// Why this transport was chosen: the result of the race between transports, or the failure of
    /// a better one.
    pub reason: String,
    /// Remote `ip:port`; of the proxy or relay if there is one.
    pub remote: String,
    /// Whether the gateway that answers dialled; otherwise the remote one did.
    pub dialled: bool,
    /// `up`, `greeting`, `suspected`, `lost` or `draining`.
    pub state: String,
    /// Whether calls use it.
    pub chosen: bool,
    /// Why calls use it or not.
    pub standing: String,
    /// Milliseconds in this state.
    pub since_ms: u64,
    /// Milliseconds since its handshake.
    pub age_ms: u64,
    /// Smoothed round-trip time.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rtt_us: Option<u64>,
    /// Number of packets that were sent.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sent_packets: Option<u64>,
    /// Number of those that were lost.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lost_packets: Option<u64>,
    /// Number of times that the sender reduced its congestion window.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub congestion_events: Option<u64>,
    /// Number of times that large packets stopped getting through (MTU black holes).
    #[serde(skip_serializing_if = "Option::is_none")]
    pub black_holes: Option<u64>,
    /// Congestion window in bytes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cwnd_bytes: Option<u64>,
    /// Path MTU: bytes of UDP payload.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub mtu_bytes: Option<u64>,
    /// Number of address changes that the connection survived.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub migrations: Option<u64>,
    /// Bytes of bodies and frames, without the overhead of QUIC, TLS and IP.
    #[serde(deserialize_with = "nullable")]
    pub bytes: TrafficByClass,
    /// The remote clock minus the local one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub clock_skew_ms: Option<i64>,
    /// Calls sent over it.
    pub calls: u64,
    /// Number of times that calls to this gateway fell back to a worse transport, since this
    /// gateway started.
    pub fallbacks: u64,
    /// Reason of the last fallback.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub fallback_reason: String,
    /// Milliseconds since the last fallback.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub fallback_ms: Option<u64>,
    /// Last error in dialling the remote gateway.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub last_error: String,
}

/// The bytes that a link has carried, by their purpose.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct TrafficByClass {
    /// Calls between the two datacenters.
    #[serde(rename = "RPC", deserialize_with = "nullable")]
    pub rpc: Traffic,
    #[serde(deserialize_with = "nullable")]
    pub gossip: Traffic,
    /// Carried for other datacenters.
    #[serde(deserialize_with = "nullable")]
    pub relay: Traffic,
}

/// The result of one check: an entry of `/v1/federation/doctor`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct DoctorRow {
    /// The datacenter that ran the check.
    pub at: String,
    /// `PASS`, `NOTE`, `WARN`, `FAIL` or `SKIP`.
    pub verdict: String,
    /// What was checked, such as `udp` or `certificate`.
    pub check: String,
    /// The datacenter or address that was checked.
    pub subject: String,
    /// What was found.
    pub found: String,
    /// What to do; empty if nothing needs to be done.
    pub advice: String,
}

impl From<causeway_proto::verdict::Finding> for DoctorRow {
    fn from(finding: causeway_proto::verdict::Finding) -> Self {
        Self {
            verdict: finding.severity().result().to_owned(),
            at: finding.at,
            check: finding.name,
            subject: finding.subject,
            found: finding.summary,
            advice: finding.advice,
        }
    }
}
