//! Starts the agent: services and checks of this machine, views, DNS, and connections to other
//! datacenters.

use std::sync::Arc;

use causeway_agent::acl::Acls;
use causeway_agent::checks::{self, Checks};
use causeway_agent::coordinates;
use causeway_agent::events::Events;
use causeway_agent::registry::{ChangeError, Policy, RegisterError, Registry, Secret, Source};
use causeway_agent::resolver::runtime::Resolver;
use causeway_agent::servers::Servers;
use causeway_agent::sync::{self, AntiEntropy, NodeInfo, PauseGuard, VERSION_META};
use causeway_agent::views::{self, Views};
use causeway_config::options::{ConfigError, table as t};
use causeway_config::plan::Plan;
use causeway_config::version;
use causeway_dns::Dns;
use causeway_gateway::Gateway;
use causeway_gossip::{Event, Gossip};
use causeway_proto::access::{TokenKind, Tokens};
use causeway_proto::catalog::Check;
use causeway_proto::channel::Channel;
use causeway_proto::member::Members;
use causeway_rpc::bundle::{Scope, bundled};
use causeway_tunnel::{
    AdmissionParts, CallerRules, FileBudget, Tunnel, TunnelParts, TunnelServer, TunnelServerParts,
    admitting, vouching,
};
use tokio::sync::{broadcast, watch};

use super::checks::ChecksTls;
use super::error::StartError;
use super::shared::Shared;
use super::{calls, remote_exec, tunnel};

/// Settings that were validated before any component started.
pub(super) struct Settings {
    pub(super) dns: causeway_dns::Config,
    pub(super) coordinate_pace: coordinates::Pace,
}

/// The running components.
pub(super) struct Agent {
    pub(super) node: NodeInfo,
    pub(super) registry: Registry,
    pub(super) events: Events,
    pub(super) sync: Arc<AntiEntropy>,
    pub(super) checks_tls: Arc<ChecksTls>,
    /// Calls to servers of any datacenter.
    pub(super) channel: Channel,
    /// `None`: access control is off.
    pub(super) acls: Option<Acls>,
    pub(super) views: Views,
    pub(super) resolver: Resolver,
    /// Connections from this datacenter to services of others.
    pub(super) tunnel: Tunnel,
    /// Connections from other datacenters to services of this one.
    pub(super) services: TunnelServer,
    /// Admits connections of this datacenter to the gateway of this process; `None`: there is no
    /// gateway.
    pub(super) tunnel_admission: Option<Channel>,
    /// `None`: DNS is off.
    pub(super) dns: Option<Dns>,
    /// Pauses anti-entropy where the catalog is Consul's, which is only read.
    _read_only: Option<PauseGuard>,
}

/// The health that this agent knows without its servers.
struct OwnKnowledge {
    node: String,
    registry: Registry,
    members: watch::Receiver<Members>,
}

impl views::Observer for OwnKnowledge {
    fn node(&self) -> &str {
        &self.node
    }

    fn checks(&self, service_id: &str) -> Option<Vec<Check>> {
        let local = self.registry.peek();
        local.services.get(service_id)?;
        let checks = local.checks.values().map(|own| &own.check);
        Some(
            checks
                .filter(|check| check.service_id.is_empty() || check.service_id == service_id)
                .cloned()
                .collect(),
        )
    }

    fn members(&self) -> Members {
        self.members.borrow().clone()
    }

    fn changes(&self) -> futures::stream::BoxStream<'static, ()> {
        let both = (self.registry.changed(), self.members.clone());
        Box::pin(futures::stream::unfold(
            both,
            |(mut own, mut members)| async {
                let changed = tokio::select! {
                    changed = own.changed() => changed,
                    changed = members.changed() => changed,
                };
                changed.is_ok().then_some(((), (own, members)))
            },
        ))
    }
}

/// Starts all components except the HTTP API. `events`: those that gossip has received since its
/// start.
pub(super) async fn start(
    shared: &Shared,
    settings: Settings,
    servers: &Servers,
    (gossip, events): (&Gossip, broadcast::Receiver<Arc<Event>>),
    gateway: Option<&Arc<Gateway>>,
) -> Result<(Agent, Checks), StartError> {
    let plan = &shared.plan;
    let acl = &shared.acl;
    let stop = &shared.stop;
    let local_channel = shared.local_channel(servers);
    let as_agent = acl.with_token(local_channel.clone(), Tokens::agent);

    let policy = Policy {
        enable_script_checks: plan.settings.bool(&t::ENABLE_SCRIPT_CHECKS),
        enable_local_script_checks: plan.settings.bool(&t::ENABLE_LOCAL_SCRIPT_CHECKS),
        output_max_size: super::checks::output_max_size(plan)?,
    };
    let registry = Registry::open(plan.data_dir.clone(), &plan.node_name, policy)?;
    registry.set_discard_output(plan.settings.bool(&t::DISCARD_CHECK_OUTPUT));

    let events = Events::start(
        Arc::new(gossip.clone()),
        events,
        plan.node_name.clone(),
        registry.clone(),
        stop.clone(),
    );
    remote_exec::start(plan, as_agent.clone(), &events, stop, &shared.tasks);

    let node = node(plan, &shared.node_id);
    let sync_settings = sync::Settings {
        tokens: acl.tokens.clone(),
        check_update_interval: plan.settings.duration(&t::CHECK_UPDATE_INTERVAL),
        members: Some(gossip.members()),
    };
    let sync = AntiEntropy::start(
        local_channel.clone(),
        registry.clone(),
        node.clone(),
        sync_settings,
        stop.clone(),
    );
    let read_only = shared.consul.is_some().then(|| sync.pause());
    if read_only.is_none() {
        shared.tasks.spawn(coordinates::send_updates(
            as_agent,
            gossip.clone(),
            plan.node_name.clone(),
            node.token.clone(),
            settings.coordinate_pace,
            stop.clone(),
        ));
    }
    if read_only.is_some()
        && !(plan.definitions.services.is_empty() && plan.definitions.checks.is_empty())
    {
        tracing::warn!(
            "the services and checks in this configuration are not in the catalog, which is \
             Consul's: define them for its agent"
        );
    }

    let paused = sync.pause();
    register_definitions(&registry, plan)
        .await
        .map_err(|e| ConfigError::new("configuration", e.to_string()))?;
    let checks_settings = checks::Settings {
        channel: Some(acl.with_token(local_channel.clone(), |tokens| {
            tokens.get(TokenKind::Default)
        })),
        ca_files: plan.authorities.clone(),
        agent_tls: super::checks::agent_tls(plan, shared.materials.rpc.as_ref().map(|m| m.files())),
        output_max_size: policy.output_max_size,
        docker: super::checks::docker_socket(|name| std::env::var(name).ok()),
        ..checks::Settings::new(&plan.node_name)
    };
    let checks = Checks::start(registry.clone(), checks_settings, stop.clone())?;
    drop(paused);

    let acls = acl.agent(plan, local_channel.clone());
    // A server in this process calls the gateway itself, and checks permissions better.
    let channel = match gateway {
        Some(gateway) if !plan.server => {
            let channel = calls::route_via_gateway(
                gateway.channel(),
                local_channel.clone(),
                &plan.datacenter,
            );
            match &acls {
                Some(acls) => calls::guard_outgoing_tokens(
                    channel,
                    acls.clone(),
                    &plan.datacenter,
                    plan.primary_datacenter.as_deref(),
                ),
                None => channel,
            }
        }
        _ => local_channel.clone(),
    };

    let views = Views::start(
        bundled(channel.clone(), Scope::Local),
        plan.datacenter.clone(),
        views::Limits::default(),
        stop.clone(),
    );
    views.set_stale_limit(plan.settings.duration(&t::FEDERATION_STALE_IF_UNREACHABLE));
    views.set_token(acl.tokens.dns().map(|token| token.to_string()));
    if let Some(acls) = &acls {
        views.check_token_with(acls.clone());
    }
    if let Some(dir) = &plan.data_dir {
        views.save_in(dir.join("remote-views")).await;
    }
    if read_only.is_none() {
        views.observe_with(Arc::new(OwnKnowledge {
            node: plan.node_name.clone(),
            registry: registry.clone(),
            members: gossip.members(),
        }));
    }
    sync.set_views(views.clone());
    let resolver = Resolver::start(
        acl.with_token(channel.clone(), Tokens::dns),
        views.clone(),
        (&plan.node_name, plan.locality.clone()),
        plan.data_dir.as_ref().map(|dir| dir.join("resolver-rules")),
        stop.clone(),
    );

    let files = FileBudget::new(super::process_limits::FileShares::of(plan).tunnel);
    let parts = TunnelServerParts {
        files: files.clone(),
        node: plan.node_name.clone(),
        views: views.clone(),
        servers: local_channel.clone(),
        members: gossip.members(),
        registered: tunnel::registered(&registry),
    };
    let services = TunnelServer::start(parts, stop.clone());
    services.register_with_gateways(
        tunnel::local_services(&registry, gateway.is_some()),
        tunnel::other_gateways(
            gossip.members(),
            // Only a gateway's certificate lets it stand in for another gateway.
            super::gateway::own_dialer(shared).unwrap_or_else(|| shared.dialer.clone()),
            &plan.node_name,
            plan.detection.is_some(),
            &plan.datacenter,
        ),
    );

    let tunnel_admission = gateway
        .zip(plan.gateway.as_ref())
        .map(|(gateway, gateway_plan)| {
            let parts = AdmissionParts {
                gateway: gateway.channel(),
                tokens_checked_by: acls.is_some().then(|| channel.clone()),
                rules: CallerRules {
                    networks: gateway_plan.connect_from.clone(),
                },
                datacenter: plan.datacenter.clone(),
                address: plan.advertise,
                members: gossip.members(),
            };
            let admission = admitting(parts, shared.tasks.clone(), stop.clone());
            match acls.clone() {
                Some(acls) => vouching(
                    admission,
                    acls,
                    plan.datacenter.clone(),
                    shared.tasks.clone(),
                    stop.clone(),
                ),
                None => admission,
            }
        });

    let gateways = tunnel::gateways(
        gossip.members(),
        shared.dialer.clone(),
        tunnel_admission.clone(),
        &plan.datacenter,
    );
    let parts = TunnelParts {
        resolver: resolver.clone(),
        files,
        views: views.clone(),
        channel: channel.clone(),
        gateways: tunnel::with_token(gateways, acl.clone(), plan.node_name.clone()),
        members: gossip.members(),
        node: plan.node_name.clone(),
        routed: plan
            .settings
            .list(&t::FEDERATION_ROUTED)
            .iter()
            .map(|name| name.to_lowercase())
            .collect(),
        listeners: plan.listeners.iter().map(tunnel::listener).collect(),
        names_file: plan.data_dir.as_ref().map(|dir| dir.join("remote-names")),
        local_ports: Arc::new(tunnel::local_ports(&registry, plan.advertise)),
    };
    let domain = plan.domain.trim_end_matches('.');
    for listener in plan
        .listeners
        .iter()
        .filter(|listener| listener.datacenter.eq_ignore_ascii_case(domain))
    {
        tracing::warn!(
            service = listener.service, address = %listener.address,
            "the service of a listener ends in the domain; name its datacenter instead, as in db.service.dc2"
        );
    }
    let tunnel = Tunnel::start(parts, stop.clone());
    tunnel.listen_for_peers(registry.clone());

    let dns = match plan.dns.is_empty() && plan.encrypted_dns.is_none() {
        true => None,
        false => {
            let sources = causeway_dns::Sources {
                views: views.clone(),
                resolver: Some(resolver.clone()),
                tunnel: Some(tunnel.clone()),
                material: shared.materials.dns.clone(),
            };
            Some(Dns::start(settings.dns, sources, stop.clone())?)
        }
    };

    let sync = Arc::new(sync);
    let checks_tls = ChecksTls::follow(shared, checks.tls());
    let agent = Agent {
        node,
        registry,
        events,
        sync,
        checks_tls,
        channel,
        acls,
        views,
        resolver,
        tunnel,
        services,
        tunnel_admission,
        dns,
        _read_only: read_only,
    };
    Ok((agent, checks))
}

/// Explains why the services and checks in the configuration files could not be registered.
#[derive(Debug, thiserror::Error)]
pub(super) enum RegistrationError {
    #[error("service {0:?}: {1}")]
    Service(String, #[source] RegisterError),
    #[error("check {0:?}: {1}")]
    Check(String, #[source] RegisterError),
    /// Those that are no longer in the files could not be removed.
    #[error(transparent)]
    Remove(ChangeError),
}

/// Registers the services and checks in the configuration files, and removes those that are no
/// longer there.
pub(super) async fn register_definitions(
    registry: &Registry,
    plan: &Plan,
) -> Result<(), RegistrationError> {
    let definitions = &plan.definitions;
    let mut service_ids = Vec::new();
    let mut check_ids = Vec::new();
    for service in &definitions.services {
        let mut service = service.clone();
        service.complete();
        let id = service.id.clone();
        check_ids.extend(service.checks.iter().map(|check| check.id.clone()));
        // Keeps checks that are not part of the definition: maintenance, and those registered
        // separately.
        registry
            .add_service(service, Source::Config, false)
            .await
            .map_err(|e| RegistrationError::Service(id.clone(), e))?;
        service_ids.push(id);
    }
    let mistakes = plan.settings.mistakes().iter();
    let withheld = mistakes.flat_map(|mistake| &mistake.withheld);
    let known = registry.snapshot();
    let withheld = withheld.filter(|id| known.services.contains_key(*id));
    let holds = Vec::from_iter(withheld.map(|id| causeway_agent::registry::withholding(id)));
    for check in definitions.checks.iter().chain(&holds) {
        let id = if check.id.is_empty() {
            check.name.clone()
        } else {
            check.id.clone()
        };
        registry
            .add_check(check.clone(), Source::Config)
            .await
            .map_err(|e| RegistrationError::Check(id.clone(), e))?;
        check_ids.push(id);
    }
    registry
        .retain_config(&service_ids, &check_ids)
        .await
        .map_err(RegistrationError::Remove)
}

/// The node as it is registered in the catalog.
pub(super) fn node(plan: &Plan, node_id: &str) -> NodeInfo {
    let mut tagged = plan.tagged_addresses.clone();
    for (name, ip) in [("lan", plan.advertise), ("wan", plan.advertise_wan)] {
        tagged
            .entry(name.to_owned())
            .or_insert_with(|| ip.to_string());
        let family = if ip.is_ipv4() { "ipv4" } else { "ipv6" };
        tagged
            .entry(format!("{name}_{family}"))
            .or_insert_with(|| ip.to_string());
    }
    let mut meta = plan.node_meta.clone();
    meta.entry("consul-network-segment".to_owned()).or_default();
    meta.insert(VERSION_META.to_owned(), version::CONSUL.to_owned());
    NodeInfo {
        id: node_id.to_owned(),
        name: plan.node_name.clone(),
        address: plan.advertise.to_string(),
        tagged_addresses: tagged,
        meta,
        locality: plan.locality.clone(),
        token: Secret::default(),
    }
}

/// How often this node sends its network coordinate.
pub(super) fn coordinate_pace(plan: &Plan) -> Result<coordinates::Pace, ConfigError> {
    let s = &plan.settings;
    let text = s.string(&t::SYNC_COORDINATE_RATE_TARGET);
    let bad = || {
        s.error(
            &t::SYNC_COORDINATE_RATE_TARGET,
            format!("is {text:?}; write a number above 0, as 64"),
        )
    };
    let rate_target = text
        .parse::<f64>()
        .ok()
        .filter(|rate| rate.is_finite() && *rate > 0.0)
        .ok_or_else(bad)?;
    Ok(coordinates::Pace {
        rate_target,
        interval_min: s.duration(&t::SYNC_COORDINATE_INTERVAL_MIN),
    })
}
