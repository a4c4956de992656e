//! The plan of a node: validated settings, with derived values for those that are not set.

mod address;
pub mod advertise;
mod agents;
pub mod definitions;
mod dns;
mod encryption;
pub mod exports;
mod gateway;
mod gossip;
mod identity;
pub mod listeners;
mod mistakes;
mod network;
pub mod ports;
mod reader;
pub mod sockaddr;
pub mod sources;
pub(crate) mod tls;
pub mod tokens;
pub mod watches;

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use causeway_certs::material::Files;
use causeway_certs::tls_config::HttpsRules;
use causeway_proto::catalog::Locality;
use causeway_proto::config::Entry;

use self::address::Checker;
pub use self::address::{expand, host_name};
pub use self::agents::CertificateRequest;
use self::definitions::Definitions;
pub use self::dns::EncryptedDns;
use self::exports::{ReplicatedPrefix, Sharing};
pub use self::gateway::{GatewayPlan, GatewayProxy};
use self::identity::Identity;
pub use self::identity::own_directory;
use self::network::Network;
pub use self::network::{Detection, literal_addresses};
use self::tokens::InitialToken;
use self::watches::WatchPlans;
use crate::options::{ConfigError, Def, Settings, table as t};

/// A listener of the HTTP API.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Listen {
    Tcp(SocketAddr),
    /// A UNIX socket.
    Unix(PathBuf),
}

impl std::fmt::Display for Listen {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Tcp(address) => address.fmt(f),
            Self::Unix(path) => write!(f, "unix://{}", path.display()),
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HttpsPlan {
    /// Certificate, key and authorities.
    pub files: Files,
    /// Versions and cipher suites.
    pub rules: HttpsRules,
}

/// Owner and mode of UNIX sockets.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct UnixPlan {
    /// User name or number; empty: the user of this process.
    pub user: String,
    /// Group name or number; empty: the group of this process.
    pub group: String,
    pub mode: Option<u32>,
}

/// All settings of a process, computed without side effects.
///
/// Its options have been checked against each other, but no port has been bound, so a start can
/// still fail. A reload computes a new plan from the same sources.
#[derive(Clone)]
pub struct Plan {
    /// The underlying settings, for components that read further options.
    pub settings: Settings,
    /// Services and checks in the files.
    pub definitions: Definitions,
    /// Watches in the files.
    pub watches: WatchPlans,
    pub datacenter: String,
    /// Datacenter that owns tokens, policies and config entries.
    pub primary_datacenter: Option<String>,
    /// Config entries in the files.
    pub config_entries: Vec<Entry>,
    pub node_name: String,
    /// The configured node UUID.
    pub node_id: Option<String>,
    /// Whether to derive the node's ID from the host's if none is configured.
    pub host_node_id: bool,
    pub node_meta: BTreeMap<String, String>,
    /// Location of this node.
    pub locality: Option<Locality>,
    /// Directory for state; `None`: no persistent state (`-dev`).
    pub data_dir: Option<PathBuf>,
    /// Whether this process runs a server.
    pub server: bool,
    /// Whether the server elects itself.
    pub bootstrap: bool,
    /// Number of servers for the first election.
    pub bootstrap_expect: usize,
    /// DNS domain, without leading and trailing dots.
    pub domain: String,
    /// Additional DNS domain.
    pub alt_domain: Option<String>,
    /// Address for RPC.
    pub bind: IpAddr,
    pub gossip_bind: SocketAddr,
    /// Address advertised to the datacenter.
    pub advertise: IpAddr,
    /// Set if [`Plan::advertise`] was detected, and must follow changes of the host's addresses.
    pub detection: Option<Detection>,
    /// Address advertised to other datacenters.
    pub advertise_wan: IpAddr,
    /// Additional tagged addresses, including configured ones such as `lan_ipv4`.
    pub tagged_addresses: BTreeMap<String, String>,
    /// Owner and mode of UNIX sockets.
    pub unix: UnixPlan,
    /// Listeners of DNS.
    pub dns: Vec<SocketAddr>,
    /// Encrypted DNS; `None`: off.
    pub encrypted_dns: Option<EncryptedDns>,
    /// Listeners of HTTP.
    pub http: Vec<Listen>,
    /// Listeners of HTTPS.
    pub https: Vec<SocketAddr>,
    /// RPC port of a server.
    pub rpc_port: u16,
    pub join: Vec<String>,
    /// Gossip keys; the first one encrypts.
    pub gossip_keys: Vec<Vec<u8>>,
    pub gossip: causeway_gossip::Timing,
    /// Certificates of RPC; `None`: not encrypted.
    pub tls: Option<Files>,
    /// Authorities trusted by checks and watches.
    pub authorities: Vec<PathBuf>,
    /// Settings of HTTPS; `None`: off.
    pub https_tls: Option<HttpsPlan>,
    /// Whether RPC requires client certificates.
    pub verify_incoming_rpc: bool,
    /// Whether HTTPS requires client certificates.
    pub verify_incoming_https: bool,
    /// Whether RPC may be unencrypted despite certificates: for a single server with HTTPS, if no
    /// option requires TLS for RPC.
    pub rpc_may_be_plaintext: bool,
    /// The certificate that this agent requests from the servers.
    pub certificate_request: Option<CertificateRequest>,
    /// Lifetime of the certificates that this server issues to agents.
    pub agent_certificate_ttl: Option<std::time::Duration>,
    /// Settings of the gateway; `None`: this process is none.
    pub gateway: Option<GatewayPlan>,
    /// The exports and imports.
    pub sharing: Sharing,
    /// Services of other datacenters that this agent offers at ordinary addresses.
    pub listeners: Vec<listeners::Listener>,
    /// Key prefixes replicated from other datacenters.
    pub kv_replication: Vec<ReplicatedPrefix>,
    /// Tokens to create together with the first one.
    pub initial_tokens: Vec<InitialToken>,
    /// Whether SIGTERM makes the node leave.
    pub leave_on_terminate: bool,
    /// Whether SIGINT makes the node leave.
    pub leave_on_interrupt: bool,
}

/// Validates the settings and derives the rest. Writes nothing.
pub fn plan(settings: &Settings) -> Result<Plan, ConfigError> {
    let settings = &settings.with_legacy_keys_applied();
    let s = settings;
    let check = Checker(s);
    let server = s.bool(&t::SERVER) || s.bool(&t::DEV_MODE);
    let Identity {
        datacenter,
        node_name,
        node_id,
        data_dir,
    } = identity::identity(s)?;
    let (bootstrap, bootstrap_expect) = self::bootstrap(s, server)?;
    s.integer_in(&t::PERF_RAFT_MULTIPLIER, 1..=10)?;
    refuse_idle_default_policy(s)?;

    let (join, not_joined) = gossip::join(s)?;
    let Network {
        bind,
        gossip_bind,
        advertise,
        detection,
        advertise_wan,
        tagged_addresses,
        rpc_port,
    } = network::network(&check, &join, data_dir.as_deref())?;
    let detected = detection.as_ref().map(|detection| &detection.choice);
    let gateway_ip = network::gateway_ip(s, detected, advertise_wan);
    let domain = self::domain(s, &t::DOMAIN)?.unwrap_or_else(|| "consul".to_owned());

    let mut warned = s.clone();
    let encryption = encryption::encryption(
        &check,
        server,
        (&datacenter, &domain),
        data_dir.as_ref(),
        &mut warned,
    )?;

    let primary_datacenter = s
        .optional_string(&t::PRIMARY_DATACENTER)
        .map(|dc| {
            causeway_proto::name::own_datacenter(&dc)
                .map_err(|e| s.error(&t::PRIMARY_DATACENTER, e))
        })
        .transpose()?;
    exports::servers_only(s, server)?;

    let definitions = definitions::read(s)?;
    for mistake in &definitions.mistakes {
        warned.tolerate(mistake.clone());
    }
    let config_entries = definitions::config_entries(s, &datacenter, &mut warned)?;
    mistakes::names(s, &mut warned)?;
    let mut warnings = definitions.warnings.clone();
    let exports = exports::exports(s, &datacenter)?;
    warnings.extend(
        not_joined
            .into_iter()
            .chain(encryption.warnings)
            .chain(script_checks_warning(s))
            .chain(standby_warning(s, server))
            .chain(exports::replication_warning(s, &exports))
            .chain(bootstrap_warning(s, server)),
    );
    for warning in warnings {
        warned.warn(warning);
    }

    Ok(Plan {
        primary_datacenter,
        config_entries,
        sharing: Sharing {
            exports,
            imports: exports::imports(s, &datacenter)?,
        },
        listeners: listeners::listeners(s, &datacenter)?,
        kv_replication: exports::kv_replication(s, &datacenter)?,
        initial_tokens: tokens::initial(s, &mut warned)?,
        definitions,
        watches: self::watches::read(s)?,
        host_node_id: !s.bool(&t::DISABLE_HOST_NODE_ID),
        node_meta: s.map(&t::NODE_META),
        locality: definitions::node_locality(s),
        server,
        bootstrap,
        bootstrap_expect,
        alt_domain: self::domain(s, &t::ALT_DOMAIN)?,
        domain,
        certificate_request: encryption.certificate_request,
        agent_certificate_ttl: encryption.agent_certificate_ttl,
        bind,
        gossip_bind,
        advertise,
        detection,
        advertise_wan,
        tagged_addresses,
        unix: unix(s)?,
        dns: check.sockets(&t::ADDRESSES_DNS, check.port(&t::PORTS_DNS)?)?,
        encrypted_dns: encryption.dns,
        http: check.listen(&t::ADDRESSES_HTTP, check.port(&t::PORTS_HTTP)?, true)?,
        https: encryption.https,
        rpc_port,
        join,
        gossip_keys: gossip::keys(s)?,
        gossip: gossip::timing(s)?,
        https_tls: encryption.https_tls,
        rpc_may_be_plaintext: encryption.rpc_may_be_clear,
        authorities: encryption.authorities,
        verify_incoming_rpc: encryption.verify_incoming_rpc,
        verify_incoming_https: encryption.verify_incoming_https,
        gateway: gateway::plan(s, gateway_ip, encryption.tls.as_ref())?,
        tls: encryption.tls,
        leave_on_terminate: s.optional_bool(&t::LEAVE_ON_TERMINATE).unwrap_or(!server),
        leave_on_interrupt: !s
            .optional_bool(&t::SKIP_LEAVE_ON_INTERRUPT)
            .unwrap_or(server),
        datacenter,
        node_name,
        node_id,
        data_dir,
        settings: warned,
    })
}

/// Whether the server elects itself, and the number of servers for the first election.
fn bootstrap(s: &Settings, server: bool) -> Result<(bool, usize), ConfigError> {
    let expect = usize::try_from(s.integer_in(&t::BOOTSTRAP_EXPECT, 0..=99)?).unwrap_or(0);
    if expect > 0 && !server {
        return Err(s.error(&t::BOOTSTRAP_EXPECT, "needs \"server\": true"));
    }
    if expect > 0 && s.bool(&t::BOOTSTRAP) {
        return Err(s.error(
            &t::BOOTSTRAP_EXPECT,
            "and \"bootstrap\" exclude each other: keep bootstrap_expect",
        ));
    }
    Ok((
        s.bool(&t::BOOTSTRAP) && server || s.bool(&t::DEV_MODE),
        expect,
    ))
}

/// Refuses a default policy that looks closed while everything is open.
fn refuse_idle_default_policy(s: &Settings) -> Result<(), ConfigError> {
    if s.is_set(&t::ACL_ENABLED) || s.string(&t::ACL_DEFAULT_POLICY) != "deny" {
        return Ok(());
    }
    Err(s.error(
        &t::ACL_DEFAULT_POLICY,
        "is \"deny\", but everything is allowed without \"acl.enabled\": set that to true, or to \
         false if access control is meant to be off",
    ))
}

/// Warns of `bootstrap` without a server. Consul refuses it, but release 0.1.0 did not, and files
/// that it read must go on working.
fn bootstrap_warning(s: &Settings, server: bool) -> Option<String> {
    if server || !s.bool(&t::BOOTSTRAP) {
        return None;
    }
    let text = "has no effect without \"server\": true";
    Some(s.error(&t::BOOTSTRAP, text).to_string())
}

/// Warns of a standby as release 0.3.0 generated it: a secondary with the CA key and no secrets.
fn standby_warning(s: &Settings, server: bool) -> Option<String> {
    let primary = s.optional_string(&t::PRIMARY_DATACENTER)?;
    s.optional_string(&t::GATEWAY_CA_KEY_FILE)?;
    let is_secondary = !primary.eq_ignore_ascii_case(&s.string(&t::DATACENTER));
    if !server || !is_secondary || !s.bool(&t::ACL_ENABLED) || s.is_set(&t::ACL_STANDBY_DATACENTERS)
    {
        return None;
    }
    let text = "makes this datacenter a standby, but a promotion by force would leave it without \
                the secrets of tokens; list it and the primary in \"acl.standby_datacenters\" on \
                the servers of both";
    Some(s.error(&t::GATEWAY_CA_KEY_FILE, text).to_string())
}

/// Warns if any client of the HTTP API can run commands.
fn script_checks_warning(s: &Settings) -> Option<String> {
    let is_restricted = s.bool(&t::ACL_ENABLED)
        || s.optional_string(&t::LEGACY_ACL_DATACENTER).is_some()
        || !s.list(&t::HTTP_ALLOW_WRITE_FROM).is_empty();
    if is_restricted || !s.bool(&t::ENABLE_SCRIPT_CHECKS) {
        return None;
    }
    let text = "without access control and without \"http_config.allow_write_http_from\" lets any \
                client of the HTTP API run commands on this machine; use \
                \"enable_local_script_checks\", which is for files alone";
    Some(s.error(&t::ENABLE_SCRIPT_CHECKS, text).to_string())
}

fn unix(s: &Settings) -> Result<UnixPlan, ConfigError> {
    let mode = s.optional_string(&t::UNIX_SOCKETS_MODE).map(|text| {
        let mode = u32::from_str_radix(&text, 8)
            .ok()
            .filter(|mode| *mode <= 0o7777);
        mode.ok_or_else(|| {
            s.error(
                &t::UNIX_SOCKETS_MODE,
                format!("is {text:?}; write it in octal, as \"0770\""),
            )
        })
    });
    Ok(UnixPlan {
        user: s.string(&t::UNIX_SOCKETS_USER),
        group: s.string(&t::UNIX_SOCKETS_GROUP),
        mode: mode.transpose()?,
    })
}

fn domain(s: &Settings, def: &Def) -> Result<Option<String>, ConfigError> {
    let Some(text) = s.optional_string(def) else {
        return Ok(None);
    };
    let name = text.trim_matches('.').to_ascii_lowercase();
    if !causeway_proto::name::is_dns(&name) {
        return Err(s.error(def, format!("is {text:?}, which is no domain name")));
    }
    Ok(Some(name))
}

#[cfg(test)]
mod tests;
