//! Interfaces to the agent's other parts, as small traits, so that the HTTP API can be tested
//! alone. `app/node/src` implements them.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Arc, RwLock};
use std::time::Duration;

use arc_swap::ArcSwapOption;
use causeway_agent::acl::Acls;
use causeway_agent::events::Events;
use causeway_agent::metrics::Metrics;
use causeway_agent::registry::Local;
use causeway_agent::resolver::runtime::Resolver;
use causeway_agent::servers::Servers;
use causeway_api::definition::{CheckDefinition, Secret, ServiceDefinition, Status};
use causeway_api::render::Setting;
use causeway_proto::access::Tokens;
use causeway_proto::channel::Channel;
use causeway_proto::coordinate::Coordinate;
use causeway_proto::federation::DirectoryReply;
use causeway_proto::in_process::InProcess;
use causeway_proto::member::Members;
use causeway_proto::verdict::Finding;
use causeway_tunnel::Tunnel;
use futures::future::BoxFuture;
use http::HeaderValue;

pub use super::epochs::Histories;
pub use super::noticed::Noticed;
pub use super::responses::Responses;
use crate::message::access::Access;
use crate::message::params::Reads;
use crate::web_ui::WebUi;

/// Failure of another part of the agent. The text is for the user, in Consul's words where Consul
/// has them.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BackendError {
    /// Invalid request (HTTP 400).
    #[error("{0}")]
    Invalid(String),
    /// Not found (HTTP 404).
    #[error("{0}")]
    NotFound(String),
    /// Refused or failed (HTTP 500, as Consul answers).
    #[error("{0}")]
    Failed(String),
}

/// The registry of this agent. Refusals carry Consul's texts.
pub trait LocalRegistry: Send + Sync + 'static {
    /// The current content. Must neither block nor copy.
    fn snapshot(&self) -> Arc<Local>;
    /// Completes at the first change after this call.
    fn changed(&self) -> BoxFuture<'static, ()>;
    /// Registers a service by API, with its checks.
    fn add_service(
        &self,
        definition: ServiceDefinition,
        replace_existing_checks: bool,
    ) -> BoxFuture<'_, Result<(), BackendError>>;
    /// Removes a service and its checks; an unknown ID is no error.
    fn remove_service(&self, id: String) -> BoxFuture<'_, Result<(), BackendError>>;
    /// Registers a check by API.
    fn add_check(&self, definition: CheckDefinition) -> BoxFuture<'_, Result<(), BackendError>>;
    /// Removes a check; an unknown ID is no error.
    fn remove_check(&self, id: String) -> BoxFuture<'_, Result<(), BackendError>>;
    /// Sets the status of a TTL check.
    fn update_ttl(
        &self,
        id: String,
        status: Status,
        output: String,
    ) -> BoxFuture<'_, Result<(), BackendError>>;
    /// Runs a check now and returns status and output of this run.
    fn run_check(&self, id: String) -> BoxFuture<'_, Result<(Status, String), BackendError>>;
    /// Sets node maintenance: on, with a reason that may be empty, or off (`None`). `token` is for
    /// the update of the catalog.
    fn node_maintenance(
        &self,
        reason: Option<String>,
        token: Secret,
    ) -> BoxFuture<'_, Result<(), BackendError>>;
    /// Sets maintenance of a service, as [`Self::node_maintenance`] does. The service was in the
    /// snapshot.
    fn service_maintenance(
        &self,
        id: String,
        reason: Option<String>,
        token: Secret,
    ) -> BoxFuture<'_, Result<(), BackendError>>;
}

/// LAN gossip.
pub trait LocalMembers: Send + Sync + 'static {
    /// Members of the datacenter, by name, this node included. Must not block.
    fn members(&self) -> Members;
    /// Completes when the members differ from these.
    fn changed<'a>(&'a self, since: &'a Members) -> BoxFuture<'a, ()>;
    /// Joins the members at these addresses and returns how many answered. The error gives the
    /// cause for each address.
    fn join(
        &self,
        addresses: Vec<String>,
        deadline: Duration,
    ) -> BoxFuture<'_, Result<usize, BackendError>>;
    /// Marks a failed member as left; `prune` also removes it from the list.
    fn force_leave(&self, node: String, prune: bool) -> BoxFuture<'_, Result<(), BackendError>>;
    /// Network coordinate of this node; `None`: coordinates are off.
    fn coordinate(&self) -> Option<Coordinate>;
    /// Statistics for `agent/self`, under `serf_lan`.
    fn stats(&self) -> BTreeMap<String, String>;
}

/// Purpose of a join token.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum TokenPurpose {
    /// A new datacenter, whose name is not in use.
    #[default]
    Datacenter,
    /// Another gateway for an existing datacenter.
    Gateway,
    /// New certificates for an existing datacenter.
    Renewal,
}

/// One line for operators, such as a certificate that expires; `None`: nothing needs attention.
pub type Notice = Arc<ArcSwapOption<HeaderValue>>;

/// The reason why a joined machine cannot get back into its datacenter, which only its own agent knows.
pub type OwnFinding = Arc<ArcSwapOption<causeway_proto::verdict::Finding>>;

/// Request for a join token.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TokenRequest {
    /// Name of the datacenter that joins.
    pub datacenter: String,
    pub purpose: TokenPurpose,
    /// Whether the datacenter exists although no gateway has a record of it.
    pub forgotten: bool,
    /// Validity; `None`: 15 minutes.
    pub lifetime: Option<Duration>,
    /// `host:port` that the datacenter dials; empty: what the gateway advertises.
    pub addresses: Vec<String>,
    /// ACL tokens that the datacenter gets together with its certificates.
    pub tokens: Vec<Secret>,
}

/// A join token.
#[derive(Clone, PartialEq, Eq)]
pub struct CreatedToken {
    /// The text. A secret.
    pub token: String,
    /// Name of the datacenter that joins.
    pub datacenter: String,
    /// Expiry, in Unix seconds by the gateway's clock.
    pub expires: u64,
    /// Addresses that the datacenter dials.
    pub addresses: Vec<String>,
}

impl std::fmt::Debug for CreatedToken {
    /// Never shows the token.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("CreatedToken")
            .field("datacenter", &self.datacenter)
            .finish_non_exhaustive()
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReadmissionResult {
    /// `true`: all datacenters readmit it; `false`: only this gateway.
    pub everywhere: bool,
    /// Certificates issued before this time (Unix seconds) are refused; `None`: all are accepted.
    pub issued_after: Option<u64>,
}

/// The gateway of this process.
pub trait FederationBackend: Send + Sync + 'static {
    /// All known datacenters, the local one first. Must not block.
    fn list_gateways(&self) -> DirectoryReply;
    /// Channel to the gateway's directory: datacenters with their links, and changes of them.
    fn directory(&self) -> Channel;
    /// Creates a join token.
    fn create_token(
        &self,
        request: TokenRequest,
    ) -> BoxFuture<'_, Result<CreatedToken, BackendError>>;
    /// Removes a datacenter from the federation, or with `is_local` only at this gateway.
    fn remove(&self, datacenter: String, is_local: bool)
    -> BoxFuture<'_, Result<(), BackendError>>;
    /// Readmits a removed datacenter. `old_certificates` also accepts those that it had before,
    /// even if it was readmitted without them earlier.
    fn readmit(
        &self,
        datacenter: String,
        old_certificates: bool,
    ) -> BoxFuture<'_, Result<ReadmissionResult, BackendError>>;
    /// Removes a gateway of this datacenter that is gone, in every datacenter.
    fn remove_gateway(&self, name: String) -> BoxFuture<'_, Result<(), BackendError>>;
    /// Checks what links need, for all known datacenters or one.
    fn doctor(
        &self,
        datacenter: Option<String>,
    ) -> BoxFuture<'_, Result<Vec<Finding>, BackendError>>;
}

/// Identity and configuration of the agent.
#[derive(Debug, Clone, Default)]
pub struct Info {
    pub node_name: String,
    /// Node UUID.
    pub node_id: String,
    /// Local datacenter.
    pub datacenter: String,
    /// Whether a server runs in this process.
    pub server: bool,
    /// Version that clients see (`Config.Version`).
    pub version: String,
    /// Source revision; may be empty.
    pub revision: String,
    /// Build time (RFC 3339).
    pub build_date: String,
    /// Address that other nodes use.
    pub advertise: Option<IpAddr>,
    pub host_name: String,
    /// Node metadata; a reload may change it.
    pub meta: Arc<RwLock<BTreeMap<String, String>>>,
    /// The standbys to which a rotation sends the CA key; a reload may remove some.
    pub key_recipients: Arc<RwLock<Vec<String>>>,
    /// Whether this server bootstraps the cluster alone.
    pub bootstrap: bool,
    /// `DebugConfig`, in order.
    pub debug_config: Vec<(String, Setting)>,
    /// `acl.default_policy`; empty: access control is off.
    pub acl_default_policy: String,
    /// Whether the service mesh is switched off (`connect.enabled = false`). Requests for its roots
    /// and discovery chains are then refused.
    pub mesh_is_off: bool,
}

impl Info {
    /// A text in [`Self::debug_config`]; empty: it is not there.
    pub(crate) fn setting(&self, name: &str) -> &str {
        match self.debug_config.iter().find(|(key, _)| key == name) {
            Some((_, Setting::Text(text))) => text,
            _ => "",
        }
    }
}

/// Size limits of request bodies, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BodyLimits {
    /// A KV value (`limits.kv_max_value_size`).
    pub kv_max_value_size: usize,
    /// A transaction (`limits.txn_max_req_len`).
    pub txn_max_req_len: usize,
    /// Any other body.
    pub other: usize,
}

impl Default for BodyLimits {
    fn default() -> Self {
        Self {
            kv_max_value_size: 512 * 1024,
            txn_max_req_len: 512 * 1024,
            other: 2 * 1024 * 1024,
        }
    }
}

#[derive(Clone)]
pub struct TokenBackend {
    pub tokens: Tokens,
    /// Called after `PUT /v1/agent/token/` has set one: persists it if configured, and updates the
    /// parts that use it.
    pub changed: Action,
}

/// An operation of the agent. The error's text is for the user.
pub type Action<T = ()> = Arc<dyn Fn() -> BoxFuture<'static, Result<T, String>> + Send + Sync>;
/// Least severe level of the log lines that are followed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum LogLevel {
    /// What failed.
    Error,
    /// What may fail.
    Warn,
    /// What happened.
    Info,
    Debug,
    /// Every step.
    Trace,
}

/// Follows the log from now on, as text or (`true`) JSON; `None`: too many clients follow it. Ends
/// when the receiver is dropped.
pub type FollowLog =
    Arc<dyn Fn(LogLevel, bool) -> Option<tokio::sync::mpsc::Receiver<bytes::Bytes>> + Send + Sync>;

/// Dependencies of the HTTP API.
#[derive(Clone)]
pub struct Context {
    /// To the servers of this datacenter.
    pub channel: Channel,
    /// Offers in-process calls to the server in this process; `None`: all calls use the channel.
    pub memory: Option<Servers>,
    /// Services and checks of this agent.
    pub registry: Arc<dyn LocalRegistry>,
    /// LAN gossip.
    pub members: Arc<dyn LocalMembers>,
    pub events: Events,
    /// Chooses the datacenter that answers for a service, and has the views; `None`: the servers
    /// answer every read, for the datacenter that it names.
    pub resolver: Option<Resolver>,
    /// Connections to services of other datacenters.
    pub tunnel: Option<Tunnel>,
    /// The gateway in this process; `None`: there is none.
    pub federation: Option<Arc<dyn FederationBackend>>,
    /// Identity and configuration of the agent.
    pub info: Arc<Info>,
    pub reload: Action<Option<String>>,
    /// Leaves the datacenter gracefully and stops the agent. Must return before the process ends,
    /// so that the client gets its response.
    pub leave: Action,
    /// Metrics; `None`: they are off.
    pub metrics: Option<Arc<Metrics>>,
    /// Notified when a client reads them, so that those which take work to compute are updated.
    pub metrics_read: Arc<tokio::sync::Notify>,
    /// Whether metrics are also available in Prometheus' format
    /// (`telemetry.prometheus_retention_time` above 0).
    pub prometheus: bool,
    /// Whether nodes of other datacenters are shown with their WAN addresses
    /// (`translate_wan_addrs`).
    pub translate_wan_addrs: bool,
    /// Configured defaults of reads.
    pub reads: Reads,
    /// Whether paths may hold control characters (`disable_http_unprintable_char_filter`).
    pub any_character: bool,
    /// Added to every response (`http_config.response_headers`).
    pub response_headers: Vec<(http::HeaderName, http::HeaderValue)>,
    /// Warning for operators, such as a certificate that expires. Added to every response for the
    /// command line.
    pub notice: Notice,
    /// Added to the health verdict of this datacenter.
    pub own_finding: OwnFinding,
    /// Access control by tokens; `None`: it is off.
    pub acls: Option<Acls>,
    /// The agent's tokens, among them the default for clients without one; `None`: none was ever
    /// configured.
    pub tokens: Option<TokenBackend>,
    /// Configured access rules.
    pub access: Access,
    /// The log; `None`: it cannot be followed.
    pub monitor: Option<FollowLog>,
    /// What the agent remembers of its responses, to compute the index of the next ones.
    pub histories: Histories,
    /// The responses that serve `?cached`, or stand in for datacenters that are unreachable.
    pub responses: Arc<Responses>,
    /// The dates of the findings that this agent adds to the verdict.
    pub noticed: Arc<Noticed>,
    /// Size limits of request bodies.
    pub body_limits: BodyLimits,
    /// Runtime for large reads; `None`: the one of all other requests.
    pub large_reads: Option<tokio::runtime::Handle>,
    /// The web interface; `None`: it is not served.
    pub web_ui: Option<Arc<WebUi>>,
}

impl Context {
    /// The server in this process, if a call may try it before the channel.
    pub(crate) fn in_process(&self) -> Option<&dyn InProcess> {
        self.memory.as_ref()?.in_process()
    }
}

impl std::fmt::Debug for Context {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Context")
            .field("info", &self.info.node_name)
            .finish_non_exhaustive()
    }
}
