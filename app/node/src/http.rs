//! Configures and starts the HTTP API: settings, listeners, and connections to other components.

pub(super) mod adapters;
mod debug;
pub(super) mod info;
pub(super) mod unix;
pub(super) mod web_ui;

use std::sync::Arc;

use ::http::header::ACCESS_CONTROL_ALLOW_ORIGIN;
use causeway_agent::metrics::Metrics;
use causeway_agent::servers::Servers;
use causeway_config::options::{ConfigError, table as t};
use causeway_config::plan::{Listen, Plan};
use causeway_gateway::Gateway;
use causeway_gossip::Gossip;
use causeway_http as api;
use causeway_http::call::backend::{
    Action, BodyLimits, FederationBackend, FollowLog, LogLevel, Notice, OwnFinding,
};
use causeway_http::message::access::Access;
use causeway_http::message::browser::{Browsers, names_of_agents};
use causeway_http::web_ui::WebUi;
use causeway_http::{Api, Context, Info, Listener, Reads};
use tokio::net::UnixListener;
use tokio::runtime::Handle;

use super::agent::Agent;
use super::error::{StartError, bind};
use super::rate_limits::{body_size, call_timeout};
use super::shared::Shared;
use super::{gateway, process_limits};

pub(super) fn follow_log(tap: crate::log::Tap) -> FollowLog {
    Arc::new(move |level, json| {
        let level = match level {
            LogLevel::Error => tracing::Level::ERROR,
            LogLevel::Warn => tracing::Level::WARN,
            LogLevel::Info => tracing::Level::INFO,
            LogLevel::Debug => tracing::Level::DEBUG,
            LogLevel::Trace => tracing::Level::TRACE,
        };
        tap.follow(level, json)
    })
}

pub(super) fn access(plan: &Plan) -> Result<Access, ConfigError> {
    let s = &plan.settings;
    let writers = s.networks(&t::HTTP_ALLOW_WRITE_FROM)?;
    let mut hosts = s.list(&t::HTTP_ALLOWED_HOSTS);
    hosts.push(plan.node_name.clone());
    let domains = [plan.domain.clone(), s.string(&t::ALT_DOMAIN)];
    let domains = domains
        .iter()
        .filter(|domain| !domain.trim_matches('.').is_empty());
    hosts.extend(domains.flat_map(|domain| names_of_agents(domain, &plan.datacenter)));
    let hosts = hosts
        .iter()
        .map(|host| host.trim_matches('.').to_ascii_lowercase())
        .filter(|host| !host.is_empty());
    let origin = response_headers(plan)?
        .into_iter()
        .find(|(name, _)| *name == ACCESS_CONTROL_ALLOW_ORIGIN);
    let origin = origin.and_then(|(_, value)| value.to_str().ok().map(str::to_owned));
    let browsers = Browsers {
        hosts: hosts.collect(),
        origin,
    };
    Ok(Access {
        blocked: s.list(&t::HTTP_BLOCK_ENDPOINTS),
        writers,
        browsers,
    })
}

pub(super) fn reads(plan: &Plan) -> Reads {
    let s = &plan.settings;
    Reads {
        use_cache: s.bool(&t::HTTP_USE_CACHE),
        use_streaming: s.bool(&t::USE_STREAMING_BACKEND),
        default_query_time: s.duration(&t::DEFAULT_QUERY_TIME),
        max_query_time: s.duration(&t::MAX_QUERY_TIME),
        discovery_max_stale: s.duration(&t::DISCOVERY_MAX_STALE),
        call_timeout: call_timeout(plan),
    }
}

pub(super) fn response_headers(
    plan: &Plan,
) -> Result<Vec<(::http::HeaderName, ::http::HeaderValue)>, ConfigError> {
    let mut out = Vec::new();
    for def in [&t::HTTP_API_RESPONSE_HEADERS, &t::HTTP_RESPONSE_HEADERS] {
        for (name, value) in plan.settings.map(def) {
            let bad = |_| {
                plan.settings.error(
                    def,
                    format!("holds the header {name:?}, which HTTP does not allow"),
                )
            };
            let header =
                ::http::HeaderName::try_from(name.as_str()).map_err(|e| bad(e.to_string()))?;
            out.push((
                header,
                ::http::HeaderValue::from_bytes(value.as_bytes())
                    .map_err(|e| bad(e.to_string()))?,
            ));
        }
    }
    Ok(out)
}

/// Maximum size of a request's headers, in bytes; 0 selects the default.
pub(super) fn max_header_bytes(plan: &Plan) -> Result<usize, ConfigError> {
    let max = plan
        .settings
        .integer_in(&t::HTTP_MAX_HEADER_BYTES, 0..=16 << 20)?;
    Ok(match usize::try_from(max).unwrap_or(0) {
        0 => api::Limits::default().max_header_bytes,
        // Go adds 4 KiB to the configured size; hyper needs at least 8 KiB.
        max => (max + 4096).max(8192),
    })
}

/// Components that the API uses.
pub(super) struct Parts {
    pub(super) agent: Arc<Agent>,
    pub(super) gossip: Gossip,
    pub(super) gateway: Option<Arc<Gateway>>,
    /// For in-process calls to the server of this process.
    pub(super) servers: Servers,
    pub(super) info: Arc<Info>,
    pub(super) metrics: Option<Arc<Metrics>>,
    pub(super) metrics_read: Arc<tokio::sync::Notify>,
    pub(super) tap: crate::log::Tap,
    pub(super) reload: Action<Option<String>>,
    pub(super) leave: Action,
    /// Notice of expiring certificates.
    pub(super) notice: Notice,
    pub(super) own_finding: OwnFinding,
    pub(super) large_reads: Handle,
}

/// Starts the API and its listeners.
pub(super) async fn start(shared: &Shared, parts: Parts) -> Result<Api, StartError> {
    let plan = &shared.plan;
    let agent = &parts.agent;
    let context = Context {
        channel: agent.channel.clone(),
        acls: agent.acls.clone(),
        tokens: Some(shared.acl.backend(&agent.views, &agent.sync)),
        // In-process calls bypass the rate limits of the channel.
        memory: (!shared.limits.counts_calls()).then_some(parts.servers),
        registry: Arc::new(adapters::RegistryAdapter {
            registry: agent.registry.clone(),
            sync: agent.sync.clone(),
        }),
        members: Arc::new(adapters::MembersAdapter(parts.gossip)),
        events: agent.events.clone(),
        resolver: Some(agent.resolver.clone()),
        tunnel: Some(agent.tunnel.clone()),
        federation: parts.gateway.map(|gateway| {
            Arc::new(gateway::GatewayAdapter(gateway)) as Arc<dyn FederationBackend>
        }),
        info: parts.info,
        reload: parts.reload,
        leave: parts.leave,
        metrics: parts.metrics,
        metrics_read: parts.metrics_read,
        prometheus: !plan
            .settings
            .duration(&t::TELEMETRY_PROMETHEUS_RETENTION_TIME)
            .is_zero(),
        translate_wan_addrs: plan.settings.bool(&t::TRANSLATE_WAN_ADDRS),
        reads: reads(plan),
        any_character: plan.settings.bool(&t::DISABLE_HTTP_UNPRINTABLE),
        response_headers: response_headers(plan)?,
        notice: parts.notice,
        own_finding: parts.own_finding,
        access: access(plan)?,
        monitor: Some(follow_log(parts.tap)),
        histories: Default::default(),
        responses: Default::default(),
        noticed: Default::default(),
        body_limits: BodyLimits {
            kv_max_value_size: body_size(plan, &t::LIMITS_KV_MAX_VALUE_SIZE),
            // A transaction may hold a value of the maximum size.
            txn_max_req_len: body_size(plan, &t::LIMITS_TXN_MAX_REQ_LEN)
                .max(body_size(plan, &t::LIMITS_KV_MAX_VALUE_SIZE)),
            other: body_size(plan, &t::LIMITS_HTTP_MAX_REQUEST_BODY_SIZE),
        },
        large_reads: Some(parts.large_reads),
        web_ui: web_ui::settings(plan)?.map(|settings| Arc::new(WebUi::new(&settings))),
    };

    let api = Api::new(context);
    listen(shared, api.clone()).await?;
    Ok(api)
}

async fn listen(shared: &Shared, router: Api) -> Result<(), StartError> {
    let plan = &shared.plan;
    let mut listeners = Vec::new();
    for listen in &plan.http {
        match listen {
            Listen::Tcp(addr) => {
                listeners.push(Listener::Tcp(bind(*addr, "HTTP (ports.http)").await?))
            }
            Listen::Unix(path) => {
                unix::remove_stale(path);
                let listener = UnixListener::bind(path).map_err(|source| StartError::Io {
                    what: format!(
                        "cannot listen on {} for HTTP (addresses.http)",
                        path.display()
                    ),
                    source,
                })?;
                unix::set_owner_and_mode(path, &plan.unix).map_err(|source| StartError::Io {
                    what: format!("unix_sockets cannot be applied to {}", path.display()),
                    source,
                })?;
                listeners.push(Listener::Unix(listener));
            }
        }
    }

    if let (Some(material), Some(current_rules)) =
        (&shared.materials.https, &shared.tls_rules.https)
    {
        for addr in &plan.https {
            let listener_material = material.clone();
            let current_rules = current_rules.clone();
            let current = Arc::new(move || {
                let (verify, rules) = &*current_rules.read();
                causeway_certs::tls_config::https_server_with(&listener_material, *verify, rules)
            });
            let tls = api::Tls {
                current,
                material: material.clone(),
            };
            listeners.push(Listener::Tls(
                bind(*addr, "HTTPS (ports.https)").await?,
                tls,
            ));
        }
    }

    let limits = api::Limits {
        max_connections_per_client: shared.limits.http_connections.clone(),
        max_connections: process_limits::FileShares::of(plan)
            .connections(api::Limits::default().max_connections),
        handshake_timeout: plan.settings.duration(&t::LIMITS_HTTPS_HANDSHAKE_TIMEOUT),
        max_header_bytes: max_header_bytes(plan)?,
        ..api::Limits::default()
    };
    let stop = shared.stop.clone();
    shared
        .tasks
        .spawn(async move { api::serve(listeners, router, limits, stop).await });
    Ok(())
}
