//! Connects the tunnel, which carries connections (flows) to and from services of other
//! datacenters: selects the gateways that carry the flows, and the agents that terminate them.

use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use causeway_agent::registry::{Registry, Source};
use causeway_agent::resolver::Matcher;
use causeway_config::plan::listeners;
use causeway_proto::access::Tokens;
use causeway_proto::channel::Channel;
use causeway_proto::member::{Members, tag};
use causeway_proto::peer::Role;
use causeway_rpc::dial::Dialer;
use causeway_tunnel::host::Host;
use causeway_tunnel::{
    Gateways, GatewaysByName, Listener, LocalPorts, LocalServices, RegisteredService, naming_caller,
};
use parking_lot::Mutex;
use tokio::sync::watch;

use super::acl::Acl;

/// Number of connections to each gateway over which flows are distributed, so that a bulk transfer
/// does not delay the others.
const CONNECTIONS_PER_GATEWAY: usize = 8;
/// The time after an unanswered flow in which a gateway is tried last. Gossip does not notice a
/// firewall between only two machines.
const SILENT_GATEWAY_TIME: Range<Duration> = Duration::from_secs(1)..Duration::from_secs(300);

/// Returns the gateways of this datacenter for a new flow: `own`, the one in this process, if there
/// is one; otherwise all, round-robin, with those last that leave a flow unanswered.
pub(super) fn gateways(
    members: watch::Receiver<Members>,
    dialer: Dialer,
    own: Option<Channel>,
    datacenter: &str,
) -> Gateways {
    let datacenter = datacenter.to_owned();
    let counter = AtomicUsize::new(0);
    let connections: Mutex<HashMap<(SocketAddr, usize), Channel>> = Mutex::default();
    let unanswered: Arc<Mutex<HashMap<SocketAddr, Instant>>> = Arc::default();
    Arc::new(move || {
        if let Some(own) = &own {
            return vec![own.clone()];
        }
        let members = members.borrow().clone();
        let alive = members
            .iter()
            .filter(|m| m.is_alive() && m.tag(tag::DC) == datacenter);
        let mut addrs: Vec<SocketAddr> = alive.filter_map(|m| m.gateway_addr()).collect();
        let counter = counter.fetch_add(1, Ordering::Relaxed);
        let first = counter % addrs.len().max(1);
        addrs.rotate_left(first);
        {
            let mut since = unanswered.lock();
            since.retain(|_, since| since.elapsed() < SILENT_GATEWAY_TIME.end);
            let is_silent = |since: &Instant| SILENT_GATEWAY_TIME.contains(&since.elapsed());
            addrs.sort_by_cached_key(|addr| since.get(addr).is_some_and(is_silent));
        }
        let mut connections = connections.lock();
        connections.retain(|(addr, _), _| addrs.contains(addr));
        let connection = counter / addrs.len().max(1) % CONNECTIONS_PER_GATEWAY;
        let channel = |addr| {
            connections
                .entry((addr, connection))
                .or_insert_with(|| {
                    let channel = dialer.dedicated_channel(addr, Role::Gateway);
                    noting_silence(channel, addr, unanswered.clone())
                })
                .clone()
        };
        addrs.into_iter().map(channel).collect()
    })
}

/// Keeps the time of a gateway's first call since its last response in `unanswered`.
fn noting_silence(
    channel: Channel,
    addr: SocketAddr,
    unanswered: Arc<Mutex<HashMap<SocketAddr, Instant>>>,
) -> Channel {
    Channel::from_fn(move |request| {
        let channel = channel.clone();
        let unanswered = unanswered.clone();
        async move {
            unanswered.lock().entry(addr).or_insert_with(Instant::now);
            let response = channel.call(request).await?;
            unanswered.lock().remove(&addr);
            Ok(response)
        }
    })
}

/// Adds the token with which the agent resolves names to its flows: whoever may look a service up
/// may connect to it. Also adds the proof of the node's name.
pub(super) fn with_token(gateways: Gateways, acl: Acl, node: String) -> Gateways {
    Arc::new(move || {
        gateways()
            .into_iter()
            .map(|channel| acl.with_token(channel, Tokens::dns))
            .map(|channel| naming_caller(channel, &node, acl.tokens.clone()))
            .collect()
    })
}

/// Distributes calls to a gateway over several connections, round-robin.
fn round_robin(dialer: &Dialer, source: Option<IpAddr>, addr: SocketAddr) -> Channel {
    let connections: Arc<[Channel]> = (0..CONNECTIONS_PER_GATEWAY)
        .map(|_| dialer.dedicated_channel_from(source, addr, Role::Gateway))
        .collect();
    let counter = Arc::new(AtomicUsize::new(0));
    Channel::from_fn(move |request| {
        let connection =
            connections[counter.fetch_add(1, Ordering::Relaxed) % CONNECTIONS_PER_GATEWAY].clone();
        async move { connection.call(request).await }
    })
}

/// Returns the other gateways of this datacenter.
///
/// They recognise a node by the address that it advertises, which need not be the source of its route to
/// them. So it dials from that address if it `is_detected`. A configured one may belong to a NAT.
pub(super) fn other_gateways(
    members: watch::Receiver<Members>,
    dialer: Dialer,
    own: &str,
    is_detected: bool,
    datacenter: &str,
) -> GatewaysByName {
    let own = own.to_owned();
    let datacenter = datacenter.to_owned();
    let channels: Mutex<HashMap<(Option<IpAddr>, SocketAddr), Channel>> = Mutex::default();
    Arc::new(move || {
        let members = members.borrow().clone();
        let alive = members
            .iter()
            .filter(|m| m.is_alive() && m.tag(tag::DC) == datacenter && m.name != own);
        let this_node = members.iter().find(|m| m.name == own);
        let source = if is_detected {
            this_node.map(|node| node.ip())
        } else {
            None
        };
        let mut channels = channels.lock();
        channels.retain(|(from, _), _| *from == source);
        let mut channel = |addr| {
            channels
                .entry((source, addr))
                .or_insert_with(|| round_robin(&dialer, source, addr))
                .clone()
        };
        alive
            .filter_map(|m| Some((m.name.clone(), channel(m.gateway_addr()?))))
            .collect()
    })
}

/// Returns ports and addresses of this agent's services; `own`: the address of services without
/// one.
pub(super) fn local_ports(
    registry: &Registry,
    own: IpAddr,
) -> impl Fn() -> LocalPorts + Send + Sync + use<> {
    let registry = registry.clone();
    move || {
        let mut ports = LocalPorts::new();
        for service in registry.snapshot().services.values().map(|s| &s.service) {
            let at = service.address.parse().unwrap_or(own);
            let all =
                std::iter::once(service.port).chain(service.ports.iter().map(|port| port.port));
            for port in all
                .filter_map(|port| u16::try_from(port).ok())
                .filter(|port| *port > 0)
            {
                ports.entry(port).or_default().push(at);
            }
        }
        ports
    }
}

/// Converts a block of `listeners`. Its name means what it means in DNS.
pub(super) fn listener(block: &listeners::Listener) -> Arc<Listener> {
    let tag = block.tag.as_deref();
    let subset = tag.and_then(|tag| tag.strip_suffix(".subset"));
    let plain_tag = if subset.is_some() { None } else { tag };
    let matcher = Matcher::of_dns(plain_tag, false);
    let host = Host::selection(
        &block.datacenter,
        &block.service,
        subset.unwrap_or_default(),
        matcher.selector().clone(),
    );
    Arc::new(Listener::new(host, block.address, block.allow_from.clone()))
}

/// Looks up services in this agent's registry.
pub(super) fn registered(registry: &Registry) -> RegisteredService {
    let registry = registry.clone();
    Arc::new(move |id| {
        let all = registry.snapshot();
        let own = all.services.get(id)?;
        // The files are the operator's, who may give one port several names.
        let others = all
            .services
            .values()
            .filter(|other| own.source == Source::Api && other.token != own.token);
        Some((
            own.service.clone(),
            others.map(|other| other.service.clone()).collect(),
        ))
    })
}

/// Returns the names of this agent's services. `None` for gateways, which terminate flows for any
/// service.
pub(super) fn local_services(registry: &Registry, is_gateway: bool) -> LocalServices {
    let registry = registry.clone();
    Arc::new(move || {
        let names = || {
            registry
                .snapshot()
                .services
                .values()
                .map(|s| s.service.name.clone())
                .collect()
        };
        (!is_gateway).then(names)
    })
}
