//! Starts a node: validates everything first, then starts the components in order.

use std::sync::{Arc, OnceLock};

use causeway_agent::servers::Servers;
use causeway_config::options::table as t;
use causeway_config::plan::Plan;
use causeway_config::plan::sources::Sources;
use causeway_config::version;
use causeway_http::call::backend::OwnFinding;
use causeway_proto::member::tag;
use causeway_rpc::dial::Dialer;
use causeway_server::feature;
use causeway_server::server::Server;
use causeway_util::tasks::Tasks;
use tokio::runtime::Handle;
use tokio::sync::{Notify, mpsc};
use tokio_util::sync::CancellationToken;

use super::acl::Acl;
use super::calls::{DeferredChannel, route_via_gateway};
use super::certificate_notice::CertificateNotice;
use super::certificates::{self, Materials, TlsRules};
use super::consul_member::{self, ConsulMember};
use super::error::StartError;
use super::node::{Node, Signals, leave_action};
use super::rate_limits::{LimitSettings, RateLimits};
use super::reload::{self, Reloader};
use super::rotation::Rotation;
use super::shared::Shared;
use super::telemetry::sinks::Sinks;
use super::{
    address, agent, auto_encrypt, check, dns, gateway, gossip, http, machine, ports, renewal,
    server, systemd, telemetry, verdict, watches,
};
use crate::datadir;
use crate::log::Level;
use crate::secret_files::SecretFiles;

/// Starts all components. Returns when the API and DNS are listening.
pub(super) async fn start(
    mut plan: Plan,
    sources: Sources,
    level: Level,
    large_reads: &Handle,
) -> Result<(Node, Signals), StartError> {
    renewal::own_key::renew_untimely(&plan);

    // Checks without side effects.
    let address_hints = address::settle(&mut plan).await;
    let valid_files = reload::files(&sources.paths);
    let mut warnings = check::without_zones(&plan)?;
    warnings.extend(certificates::disable_rpc_tls_if_https_only(&mut plan));
    let mut data_dir = datadir::inspect(&plan)?;
    let materials = Materials::load(&plan, &mut warnings)?;
    let tls_rules = TlsRules::of(&plan)?;
    let mut acl = Acl::of(&plan)?;
    let naming = telemetry::naming(&plan)?;
    let sinks = Sinks::of(&plan.settings)?;
    let limit_settings = LimitSettings::of(&plan)?;
    let mut gossip_config = gossip::config(&plan, &data_dir.node_id)?;
    let joined = machine::Joined::of(&plan, &sources);
    gossip_config.rejoin_after_leave |=
        joined.is_some() && !plan.settings.is_set(&t::REJOIN_AFTER_LEAVE);
    let (dns, broken_zones) = dns::resolved(&plan).await?;
    warnings.extend(broken_zones.iter().map(|error| {
        format!("{error}; the zone answers SERVFAIL until you correct its file and reload")
    }));
    let agent_settings = agent::Settings {
        dns,
        coordinate_pace: agent::coordinate_pace(&plan)?,
    };
    let authority = plan
        .gateway
        .as_ref()
        .map(gateway::authority)
        .transpose()?
        .flatten();
    warnings.extend(plan.gateway.as_ref().and_then(gateway::missing_key_warning));
    ports::probe(&plan)?;

    // From here on files are written.
    data_dir.claim()?;
    address::forget_if_configured(&plan);
    if data_dir.is_in_consuls() {
        // Its persisted tokens may just have been taken over.
        acl = Acl::of(&plan)?;
    }

    let member = ConsulMember::of(&plan)?;
    let metrics = telemetry::install();
    crate::log::audit::start(&plan.settings)?;
    let shared = Arc::new(Shared {
        node_id: data_dir.node_id.clone(),
        dialer: Dialer::new(materials.rpc.clone(), &plan.datacenter, &plan.domain),
        limits: RateLimits::new(&limit_settings),
        consul: member.as_ref().map(|member| member.channel.clone()),
        secret_files: Arc::new(SecretFiles::new(sources.clone(), plan.clone())),
        failed_reload: Default::default(),
        has_mistakes: (!plan.settings.mistakes().is_empty()).into(),
        stop: CancellationToken::new(),
        tasks: Tasks::new(),
        materials,
        tls_rules,
        acl,
        plan,
    });
    let plan = &shared.plan;
    let stop = &shared.stop;

    // The server before gossip: with a damaged log this node must not join the datacenter.
    let server = server::start(&shared, large_reads).await?;
    log_start(&shared, &warnings);
    if let Some(server) = &server {
        gossip_config
            .tags
            .insert(tag::RAFT.to_owned(), server.server.raft_id().to_string());
        gossip_config
            .tags
            .insert(tag::FEATURE_LEVEL.to_owned(), feature::KNOWN.to_string());
    }
    let (server, to_server, neighbors) = match server {
        Some(server::RunningServer {
            server,
            from_gossip,
            neighbors,
        }) => (Some(server), Some(from_gossip), Some(neighbors)),
        None => (None, None, None),
    };

    let is_unchecked = plan
        .data_dir
        .as_deref()
        .is_some_and(causeway_agent::registry::absence::outdates_results);
    if is_unchecked {
        gossip_config
            .tags
            .insert(tag::UNCHECKED.to_owned(), "1".to_owned());
    }
    let (gossip, events) = gossip::start(&shared, gossip_config, to_server).await?;
    crate::routes::announce(plan, &gossip);
    if let Some(server) = &server {
        crate::notices::of_server(&shared, server, gossip.clone());
    }

    let own = server
        .as_ref()
        .map(|server| shared.limits.wrap(server.channel()));
    let servers = Servers::new(
        gossip.members(),
        shared.dialer.clone(),
        plan.datacenter.clone(),
        own,
        stop.clone(),
    );
    if let Some(server) = &server {
        servers.set_own(&plan.node_name, server.in_process());
    }
    let calls = server.is_none().then(|| servers.clone());
    shared.limits.set(&limit_settings, calls.as_ref());

    let services = DeferredChannel::default();
    let tunnel_admission = DeferredChannel::default();
    let gateway_servers = gateway::servers(&shared, &servers, &gossip);
    let gateway = gateway::start(
        &shared,
        authority,
        &gateway_servers,
        &gossip,
        (services.channel(), tunnel_admission.channel()),
    )
    .await?;
    if let (Some(member), Some(gateway)) = (&member, &gateway) {
        member.connect(&shared, &gossip, gateway.channel());
    }

    let (agent, checks) = agent::start(
        &shared,
        agent_settings,
        &servers,
        (&gossip, events),
        gateway.as_ref(),
    )
    .await?;
    if is_unchecked {
        shared.spawn(crate::notices::end_unchecked(
            agent.sync.clone(),
            gossip.clone(),
        ));
    }
    let agent = Arc::new(agent);
    services.set(agent.services.channel());
    if let Some(channel) = &agent.tunnel_admission {
        tunnel_admission.set(channel.clone());
    }
    if let Some(neighbors) = neighbors {
        neighbors.connect(
            gateway.as_ref().map(|gateway| gateway.channel()),
            agent.events.channel(),
            gossip.clone(),
        );
    }

    consul_member::start_external_sync(&shared, &agent.views)?;
    shared.materials.watch(&shared.tasks, stop);
    shared.spawn(shared.secret_files.clone().keep());
    auto_encrypt::start(&shared, &agent, &servers, &gossip);
    auto_encrypt::accept_agents(&shared, &servers, &gossip);
    let channel = match &gateway {
        // A Consul datacenter has no servers that could pass a renewal on.
        Some(gateway) if member.is_some() => gateway.channel(),
        Some(gateway) if !plan.server => {
            route_via_gateway(gateway.channel(), servers.channel(), &plan.datacenter)
        }
        _ => servers.channel(),
    };
    renewal::start(&shared, &channel);
    let certificate_notice = CertificateNotice::new(Arc::clone(&shared));
    let notice = Arc::clone(&certificate_notice.line);
    crate::trouble::start(&shared, agent.clone(), notice.clone(), gossip.clone());
    let announcer = address::Announcer::new(plan, gateway.clone());
    if let Some(hints) = address_hints {
        shared.spawn(address::follow(
            plan.clone(),
            hints,
            shared.node_id.clone(),
            gossip.clone(),
            agent.sync.clone(),
            announcer.clone(),
        ));
    }

    let tap = level.tap();
    let are_metrics_pushed = sinks.exist();
    let metrics = metrics.map(|handle| {
        let measured = (server.as_ref().map(Server::channel), gossip.members());
        telemetry::start(
            &shared,
            handle,
            naming.clone(),
            measured,
            tap.clone(),
            sinks,
        )
    });

    let info = Arc::new(http::info::info(plan, &shared.node_id));
    let reloader = Arc::new(Reloader {
        sources,
        shared: shared.clone(),
        agent: agent.clone(),
        level,
        agreement: server.as_ref().map(Server::agreement),
        consul_exports: member.map(|member| member.exports),
        copies: server.as_ref().map(Server::copies),
        gateway: gateway.clone(),
        metrics: metrics.clone(),
        naming,
        calls,
        meta: info.meta.clone(),
        key_recipients: info.key_recipients.clone(),
        expected_servers: Arc::new(shared.plan.bootstrap_expect.into()),
        announcer,
        watches: OnceLock::new(),
        turn: tokio::sync::Mutex::default(),
        valid_files: Some(valid_files).into(),
        waiting: Default::default(),
        certificate_notice,
    });
    shared.spawn(Arc::clone(&reloader).keep_notice_current());

    let metrics_read = Arc::new(Notify::new());
    if let Some(server) = &server {
        verdict::start(
            server.inspector(),
            &reloader,
            crate::failovers::Failovers::new(&shared, &agent, gossip.members()),
            notice.clone(),
            metrics_read.clone(),
            are_metrics_pushed,
        );
    }

    let (ended, ends) = mpsc::channel(4);
    let own_finding = OwnFinding::default();
    let parts = http::Parts {
        agent: agent.clone(),
        gossip: gossip.clone(),
        gateway: gateway.clone(),
        servers: servers.clone(),
        info,
        metrics,
        metrics_read,
        tap,
        reload: reload::action(reloader.clone()),
        leave: leave_action(ended, gossip.clone()),
        notice,
        own_finding: own_finding.clone(),
        large_reads: large_reads.clone(),
    };
    let api = http::start(&shared, parts).await?;
    let _ = reloader.watches.set(watches::start(plan, api));

    if plan.settings.bool(&t::AUTO_RELOAD_CONFIG) {
        shared.spawn(reload::follow_files(reloader.clone()));
    }
    gossip.set_settings(Arc::new(Rotation::new(
        reloader.clone(),
        gossip.members(),
        channel,
    )));
    if let Some(joined) = joined {
        shared.spawn(joined.keep(reloader.clone(), gossip.clone(), own_finding));
    }
    // Whoever learns that the node is ready may signal it at once, which would end it by default.
    let signals = Signals::listen();
    if let Some(path) = plan.settings.optional_string(&t::PID_FILE) {
        std::fs::write(&path, format!("{}\n", std::process::id())).map_err(|source| {
            StartError::Io {
                what: format!("pid_file {path:?} cannot be written"),
                source,
            }
        })?;
    }

    let (dns, http, https) = (listed(&plan.dns), listed(&plan.http), listed(&plan.https));
    tracing::info!(%dns, %http, %https, "ready");
    crate::log::queue::flush();
    systemd::notify(systemd::READY);
    let node = Node {
        shared,
        gossip,
        server,
        gateway,
        agent,
        checks,
        reloader,
        ends,
        data_dir,
    };
    Ok((node, signals))
}

fn log_start(shared: &Shared, warnings: &[String]) {
    let plan = &shared.plan;
    for warning in warnings {
        tracing::warn!(%warning, "check the configuration");
    }
    for mistake in plan.settings.mistakes() {
        let withheld = mistake.withheld.join(",");
        tracing::error!(error = %mistake.error, withheld, "starting despite a mistake in the configuration; correct it and reload");
    }
    tracing::info!(node = %plan.node_name, id = %shared.node_id, datacenter = %plan.datacenter, server = plan.server, gateway = plan.gateway.is_some(), version = version::CAUSEWAY, "starting");
    if plan.tls.is_none() {
        tracing::warn!(
            "RPC inside the datacenter is not encrypted: create certificates with `causeway tls`"
        );
    }
}

fn listed(addresses: &[impl ToString]) -> String {
    if addresses.is_empty() {
        return "none".to_owned();
    }
    Vec::from_iter(addresses.iter().map(ToString::to_string)).join(",")
}
