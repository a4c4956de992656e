//! Connections to and from services of other datacenters: selects the gateways that carry them, and the agents that terminate them.

use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use causeway_agent::registry::Registry;
use causeway_agent::tunnel::{Gateways, GatewaysByName, LocalPorts, LocalServices, RegisteredService};
use causeway_proto::access::Tokens;
use causeway_proto::channel::Channel;
use causeway_proto::member::{Members, tag};
use causeway_proto::peer::Role;
use causeway_rpc::dial::Dialer;
use parking_lot::Mutex;
use tokio::sync::watch;

use super::acl::Acl;

/// Number of connections to each gateway over which flows are distributed, so that a bulk transfer does not delay the others.
const LANES: usize = 8;

/// Returns the gateways of this datacenter for a new flow: `own`, the one in this process, if there is one; otherwise all, round-robin.
pub(super) fn gateways(
    members: watch::Receiver<Members>,
    dialer: Dialer,
    own: Option<Channel>,
    datacenter: &str,
) -> Gateways {
    let (datacenter, turn) = (datacenter.to_owned(), AtomicUsize::new(0));
    let lanes: Mutex<HashMap<(SocketAddr, usize), Channel>> = Mutex::default();
    Arc::new(move || {
        if let Some(own) = &own {
            return vec![own.clone()];
        }
        let members = members.borrow().clone();
        let alive = members.iter().filter(|m| m.is_alive() && m.tag(tag::DC) == datacenter);
        let mut addrs: Vec<SocketAddr> = alive.filter_map(|m| m.gateway_addr()).collect();
        let turn = turn.fetch_add(1, Ordering::Relaxed);
        let first = turn % addrs.len().max(1);
        addrs.rotate_left(first);
        let mut lanes = lanes.lock();
        lanes.retain(|(addr, _), _| addrs.contains(addr));
        let lane = turn / addrs.len().max(1) % LANES;
        let channel = |addr| lanes.entry((addr, lane)).or_insert_with(|| dialer.separate(addr, Role::Gateway)).clone();
        addrs.into_iter().map(channel).collect()
    })
}

/// Adds the token with which the agent resolves names to its flows: whoever may look a service up may connect to it.
pub(super) fn with_token(gateways: Gateways, acl: Acl) -> Gateways {
    Arc::new(move || gateways().into_iter().map(|channel| acl.bearing(channel, Tokens::dns)).collect())
}

/// Distributes calls to a gateway over several connections, round-robin.
fn spread(dialer: &Dialer, addr: SocketAddr) -> Channel {
    let lanes: Arc<[Channel]> = (0..LANES).map(|_| dialer.separate(addr, Role::Gateway)).collect();
    let turn = Arc::new(AtomicUsize::new(0));
    Channel::from_fn(move |request| {
        let lane = lanes[turn.fetch_add(1, Ordering::Relaxed) % LANES].clone();
        async move { lane.call(request).await }
    })
}

/// Returns the other gateways of this datacenter.
pub(super) fn others(members: watch::Receiver<Members>, dialer: Dialer, own: &str, datacenter: &str) -> GatewaysByName {
    let (own, datacenter) = (own.to_owned(), datacenter.to_owned());
    let channels: Mutex<HashMap<SocketAddr, Channel>> = Mutex::default();
    Arc::new(move || {
        let members = members.borrow().clone();
        let alive = members.iter().filter(|m| m.is_alive() && m.tag(tag::DC) == datacenter && m.name != own);
        let mut channels = channels.lock();
        let mut channel = |addr| channels.entry(addr).or_insert_with(|| spread(&dialer, addr)).clone();
        alive.filter_map(|m| Some((m.name.clone(), channel(m.gateway_addr()?)))).collect()
    })
}

/// Returns ports and addresses of this agent's services; `own`: the address of services without one.
pub(super) fn local_ports(registry: &Registry, own: IpAddr) -> impl Fn() -> LocalPorts + Send + Sync + use<> {
    let registry = registry.clone();
    move || {
        let mut ports = LocalPorts::new();
        for service in registry.snapshot().services.values().map(|s| &s.service) {
            let at = service.address.parse().unwrap_or(own);
            let all = std::iter::once(service.port).chain(service.ports.iter().map(|port| port.port));
            for port in all.filter_map(|port| u16::try_from(port).ok()).filter(|port| *port > 0) {
                ports.entry(port).or_default().push(at);
            }
        }
        ports
    }
}

/// Looks up services in this agent's registry.
pub(super) fn registered(registry: &Registry) -> RegisteredService {
    let registry = registry.clone();
    Arc::new(move |id| registry.snapshot().services.get(id).map(|local| local.service.clone()))
}

/// Returns the names of this agent's services. `None` for gateways, which terminate flows for any service.
pub(super) fn local_services(registry: &Registry, is_gateway: bool) -> LocalServices {
    let registry = registry.clone();
    Arc::new(move || {
        let names = || registry.snapshot().services.values().map(|s| s.service.name.clone()).collect();
        (!is_gateway).then(names)
    })
}
