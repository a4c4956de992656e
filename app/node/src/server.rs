//! Configures and starts the server of this process.

use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use causeway_config::options::{ConfigError, table as t};
use causeway_config::plan::Plan;
use causeway_config::version;
use causeway_gossip::Gossip;
use causeway_proto::channel::Channel;
use causeway_proto::operator::Autopilot;
use causeway_server::access::acl::Settings;
use causeway_server::access::login::remote_keys as login;
use causeway_server::access::machines::AgentSecrets;
use causeway_server::access::signing::ProofCheck;
use causeway_server::server::{Dependencies, Server, ServerConfig};
use futures::{FutureExt as _, StreamExt as _};
use tokio::runtime::Handle;

use super::calls::DeferredChannel;
use super::error::StartError;
use super::gossip::ToServer;
use super::rate_limits::{body_size, call_timeout};
use super::shared::Shared;

/// Components that the server calls. They need the server themselves, so they are connected after
/// all are built.
#[derive(Clone, Default)]
pub(super) struct Neighbors {
    gateway: DeferredChannel,
    events: DeferredChannel,
    keyring: DeferredChannel,
    gossip: Arc<OnceLock<Gossip>>,
}

impl Neighbors {
    /// Connects the server to the other components.
    pub(super) fn connect(&self, gateway: Option<Channel>, events: Channel, gossip: Gossip) {
        if let Some(gateway) = gateway {
            self.gateway.set(gateway);
        }
        self.events.set(events);
        self.keyring.set(gossip.keyring_channel());
        let _ = self.gossip.set(gossip);
    }
}

/// A running server, and its inputs.
pub(super) struct RunningServer {
    pub(super) server: Server,
    pub(super) from_gossip: ToServer,
    pub(super) neighbors: Neighbors,
}

/// Starts the server if the plan requires one. Fails on a damaged log, before this node joins the
/// datacenter.
pub(super) async fn start(
    shared: &Shared,
    large_reads: &Handle,
) -> Result<Option<RunningServer>, StartError> {
    let plan = &shared.plan;
    if !plan.server {
        return Ok(None);
    }

    let from_gossip = ToServer::default();
    let neighbors = Neighbors::default();
    let dependencies = Dependencies {
        members: from_gossip.members.subscribe(),
        tried_joining: Some(from_gossip.tried_joining.clone()),
        dialer: shared.dialer.clone(),
        local_gateway: plan.gateway.is_some().then(|| neighbors.gateway.channel()),
        events: Some(neighbors.events.channel()),
        keyring: Some(neighbors.keyring.channel()),
        large_reads: Some(large_reads.clone()),
    };
    let acl = shared.acl.server(plan).map(|acl| Settings {
        proxy: proxy(|name| std::env::var(name).ok()),
        ..acl
    });
    let server = Server::start(config(plan, &shared.node_id, acl), dependencies).await?;

    let materials = &shared.materials;
    let listeners = [&materials.rpc, &materials.https, &materials.gateway].map(Option::clone);
    shared.spawn(server.agents().for_each(move |roots| {
        for material in listeners.iter().flatten() {
            material.trust_agents(roots.clone());
        }
        std::future::ready(())
    }));

    let gossip = neighbors.gossip.clone();
    let proven: ProofCheck = Arc::new(move |message, proof| {
        gossip
            .get()
            .is_some_and(|gossip| gossip.proves(message, proof))
    });
    let gossip = neighbors.gossip.clone();
    let material = materials.rpc.clone();
    let domain = plan.domain.clone();
    let certificate_ttl = plan.agent_certificate_ttl;
    let secrets = Box::new(move || {
        Some(AgentSecrets {
            domain: domain.clone(),
            authorities: material.as_ref()?.authorities_pem(),
            gossip_key: gossip.get()?.primary_key(),
            certificate_ttl: certificate_ttl?,
        })
    });
    let channel = shared.limits.wrap(server.channel());
    let listen = (plan.rpc_port, "RPC (ports.server)");
    shared
        .serve(
            listen,
            shared.materials.rpc.as_ref(),
            channel,
            server.signing(proven, secrets),
        )
        .await?;
    Ok(Some(RunningServer {
        server,
        from_gossip,
        neighbors,
    }))
}

/// HTTP proxy for fetching the keys of auth methods; `env` reads an environment variable.
fn proxy(env: impl Fn(&str) -> Option<String>) -> login::Proxy {
    let found = causeway_gateway::Proxy::of_environment(env).and_then(|proxy| {
        proxy.inspect_err(|error| tracing::warn!(%error, "HTTPS_PROXY is not used for the keys of auth methods")).ok()
    });
    let Some(proxy) = found else {
        return login::Proxy::default();
    };
    login::Proxy::new(move |target| {
        let proxy = proxy.clone();
        let target = target.to_owned();
        if !proxy.serves(&target) {
            return None;
        }
        Some(async move { proxy.connect(&target).await }.boxed())
    })
}

/// Validates the config entries in the configuration files as a server does.
pub(super) fn check_entries(plan: &Plan) -> Result<(), ConfigError> {
    let invalid = |e| {
        plan.settings
            .error(&t::CONFIG_ENTRIES, format!("holds an invalid entry: {e}"))
    };
    plan.config_entries
        .iter()
        .try_for_each(|entry| causeway_server::check_config_entry(entry).map_err(invalid))
}

/// Converts the plan to the server's configuration.
fn config(plan: &Plan, node_id: &str, acl: Option<Settings>) -> ServerConfig {
    let s = &plan.settings;
    let count = |def| u64::try_from(s.integer(def)).unwrap_or(0);
    let data_dir = plan
        .data_dir
        .clone()
        .unwrap_or_else(|| temporary_data_dir(node_id));
    let rpc_addr = SocketAddr::new(plan.advertise, plan.rpc_port);

    let mut config = ServerConfig {
        domain: plan.domain.clone(),
        bootstrap_expect: plan.bootstrap_expect.max(plan.bootstrap.into()),
        raft_multiplier: u32::try_from(s.integer(&t::PERF_RAFT_MULTIPLIER)).unwrap_or(1),
        snapshot_threshold: count(&t::RAFT_SNAPSHOT_THRESHOLD),
        snapshot_interval: s.duration(&t::RAFT_SNAPSHOT_INTERVAL),
        trailing_logs: count(&t::RAFT_TRAILING_LOGS),
        build: version::CAUSEWAY.to_owned(),
        tls: plan.tls.is_some(),
        primary_datacenter: plan.primary_datacenter.clone(),
        replicate_prepared_queries: plan.settings.bool(&t::REPLICATE_PREPARED_QUERIES),
        config_entries: plan.config_entries.clone(),
        autopilot: autopilot(plan),
        sharing: plan.sharing.clone(),
        replicate: plan.kv_replication.clone(),
        reconnect_timeout: s.duration(&t::RECONNECT_TIMEOUT),
        acl,
        sign_agents: plan.agent_certificate_ttl,
        consul: Some(causeway_consul::moving::connect),
        // Fast updates in dev mode, as with Consul's -dev.
        coordinate_period: Duration::from_millis(if plan.data_dir.is_none() { 100 } else { 5000 }),
        ..ServerConfig::new(
            &plan.node_name,
            node_id,
            &plan.datacenter,
            data_dir,
            rpc_addr,
        )
    };

    config.limits.hold = s.duration(&t::PERF_RPC_HOLD_TIMEOUT);
    config.limits.call = call_timeout(plan);
    config.write_limits.max_value = body_size(plan, &t::LIMITS_KV_MAX_VALUE_SIZE);
    config.write_limits.session_ttl_only = s.bool(&t::SESSION_TTL_ONLY);
    config.limits.await_move = s.bool(&t::AWAIT_MOVE);
    let ttl = s.duration(&t::SESSION_TTL_MIN).as_millis();
    config.write_limits.session_ttl_min_ms =
        u64::try_from(ttl).unwrap_or(u64::MAX).clamp(1, 86_400_000);
    config
}

/// The configured autopilot settings.
fn autopilot(plan: &Plan) -> Autopilot {
    let s = &plan.settings;
    let nanos = |def| u64::try_from(s.duration(def).as_nanos()).unwrap_or(u64::MAX);
    let count = |def| u64::try_from(s.integer(def)).unwrap_or(0);
    Autopilot {
        cleanup_dead_servers: s.bool(&t::AUTOPILOT_CLEANUP_DEAD_SERVERS),
        last_contact_threshold_ns: nanos(&t::AUTOPILOT_LAST_CONTACT_THRESHOLD),
        max_trailing_logs: count(&t::AUTOPILOT_MAX_TRAILING_LOGS),
        min_quorum: count(&t::AUTOPILOT_MIN_QUORUM),
        server_stabilization_time_ns: nanos(&t::AUTOPILOT_SERVER_STABILIZATION_TIME),
        redundancy_zone_tag: s.string(&t::AUTOPILOT_REDUNDANCY_ZONE_TAG),
        disable_upgrade_migration: s.bool(&t::AUTOPILOT_DISABLE_UPGRADE_MIGRATION),
        upgrade_version_tag: s.string(&t::AUTOPILOT_UPGRADE_VERSION_TAG),
        ..Autopilot::default()
    }
}

/// Temporary directory for the log of a server without `data_dir` (`-dev`); removed at shutdown.
pub(super) fn temporary_data_dir(node_id: &str) -> std::path::PathBuf {
    std::env::temp_dir().join(format!("causeway-{node_id}"))
}

#[cfg(test)]
mod tests {
    use causeway_config::options::Settings;
    use causeway_config::plan;

    use super::*;

    #[test]
    fn what_servers_are_told_of_calls_and_sessions() {
        let config_of = |text: &str| {
            let mut settings = Settings::default();
            let text = format!("bind_addr = \"127.0.0.1\" {text}");
            settings.read_text("x.hcl", &text, true).unwrap();
            let config = config(
                &plan::plan(&settings).ok().unwrap(),
                "88133ad3-f8d9-e86f-d3f8-ea3a36ae09aa",
                None,
            );
            (
                config.limits.hold,
                config.limits.call,
                config.write_limits.session_ttl_min_ms,
            )
        };
        assert_eq!(
            config_of("data_dir = \"/d\" server = true"),
            (Duration::from_secs(7), Duration::from_secs(10), 10_000)
        );
        let own = "data_dir = \"/d\" server = true session_ttl_min = \"1s\" performance { \
                   rpc_hold_timeout = \"2s\" } limits { rpc_client_timeout = \"60s\" }";
        assert_eq!(
            config_of(own),
            (Duration::from_secs(2), Duration::from_secs(60), 1000)
        );
    }

    #[test]
    fn an_entry_that_servers_refuse_is_named_with_its_file() {
        let mut settings = Settings::default();
        let entry = format!(
            r#"{{"Kind":"service-defaults","Name":"{}"}}"#,
            "x".repeat(257)
        );
        let text = format!(
            r#"{{"data_dir":"/d","bind_addr":"127.0.0.1","config_entries":{{"bootstrap":[{entry}]}}}}"#
        );
        settings.read_text("x.json", &text, false).unwrap();
        let refused = check_entries(&plan::plan(&settings).ok().unwrap())
            .unwrap_err()
            .to_string();
        assert!(
            refused.starts_with("x.json: ") && refused.contains("Name is longer than 256 bytes"),
            "{refused}"
        );
    }
}
