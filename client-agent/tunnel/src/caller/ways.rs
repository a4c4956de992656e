//! Judges whether a caller can use the addresses that a target would give it.
#![allow(clippy::disallowed_methods, reason = "reads the clock")]

use std::net::IpAddr;
use std::time::Instant;

use causeway_agent::resolver::Way;
use causeway_api::wan_address::{node_address, service_address};
use causeway_proto::catalog::ServiceHealth;
use causeway_proto::query::ExecuteReply;

use super::{Addressing, EXPORTS_TIMEOUT, Tunnel};

/// The kind of address that a lookup asks for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Family {
    /// Either kind.
    Any,
    /// IPv4.
    V4,
    /// IPv6.
    V6,
}

/// Where a caller runs. Callers with the same origin get the same addresses.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Origin {
    /// On the agent's machine, where virtual addresses work.
    ThisMachine,
    /// At this address, which a listener admits.
    Admitted(IpAddr),
    /// Anywhere else.
    Elsewhere,
}

impl Origin {
    /// The origin of a client with this address.
    pub fn of(tunnel: Option<&Tunnel>, is_local: bool, address: Option<IpAddr>) -> Self {
        match (tunnel, address) {
            (Some(_), _) if is_local => Self::ThisMachine,
            (Some(tunnel), Some(client)) if tunnel.has_listener_for(client) => {
                Self::Admitted(client)
            }
            _ => Self::Elsewhere,
        }
    }
}

/// The circumstances of one lookup.
#[derive(Debug, Clone, Copy)]
pub struct Asker<'a> {
    /// The agent's tunnel, even if the caller runs on another machine.
    pub tunnel: Option<&'a Tunnel>,
    /// The agent's datacenter.
    pub own: &'a str,
    /// The addresses that it asks for.
    pub family: Family,
    /// Where the caller runs.
    pub origin: Origin,
    /// Whether the answer has no port, so that the caller connects to the service's own.
    pub assumes_port: bool,
    /// Whether the lookup itself asks for passing instances, as `?passing` does.
    pub names_passing: bool,
    /// Whether `translate_wan_addrs` is set.
    pub translates: bool,
}

/// The answer that a target would give.
#[derive(Debug)]
pub struct Prospect<'a> {
    /// Its datacenter, in lower case.
    pub datacenter: &'a str,
    /// Its service, in lower case.
    pub service: &'a str,
    pub addressing: &'a Addressing,
    /// The healthy instances.
    pub instances: Vec<&'a ServiceHealth>,
}

/// The means that this machine has to reach a service.
#[derive(Debug, Clone, Copy)]
struct Means {
    /// The way to an address of the catalog.
    route: Way,
    may_connect: bool,
}

impl Asker<'_> {
    /// The way to an answer; `None`: its datacenter has not been asked for its exports yet, or this one
    /// for the service.
    pub fn cached_way(&self, to: &Prospect<'_>) -> Option<Way> {
        let is_needed =
            |tunnel: &&Tunnel| to.datacenter != self.own && !tunnel.has_route(to.datacenter);
        let Some(tunnel) = self.tunnel.filter(is_needed) else {
            return Some(self.judge(
                to,
                Means {
                    route: Way::Open,
                    may_connect: true,
                },
            ));
        };
        let exports = tunnel.0.published.load().get(to.datacenter)?.exports();
        let node = Some(tunnel.0.parts.node.as_str());
        let is_lost = |one: &&ServiceHealth| {
            tunnel.leads_to_neighbour(to.datacenter, one, self.translates) == Some(true)
        };
        let is_direct = *to.addressing == Addressing::Direct && !to.instances.is_empty();
        if is_direct && to.instances.iter().all(is_lost) {
            let instances = to.instances.iter().copied();
            let is_early =
                tunnel.awaits_local_view(to.datacenter, to.service, instances, self.translates);
            if is_early {
                return None;
            }
            return Some(Way::Closed);
        }
        let means = Means {
            route: match &exports {
                Some(exports) if exports.is_empty() => Way::Assumed,
                _ => Way::Doubtful,
            },
            may_connect: exports.is_some_and(|exports| exports.of_node(node).allow(to.service)),
        };
        Some(self.judge(to, means))
    }

    /// The way to an answer, after a short wait for the exports of its datacenter.
    pub async fn way(&self, to: &Prospect<'_>) -> Way {
        if let Some(way) = self.cached_way(to) {
            return way;
        }
        if let Some(tunnel) = self.tunnel {
            let deadline = Instant::now() + EXPORTS_TIMEOUT;
            tunnel.0.await_exports(to.datacenter, deadline, false).await;
            let instances = to.instances.iter().copied();
            if tunnel.awaits_local_view(to.datacenter, to.service, instances, self.translates) {
                tunnel.read_local_view(to.service).await;
            }
        }
        self.cached_way(to).unwrap_or(Way::Doubtful)
    }

    /// Whether the result of a prepared query stands: no drain has moved it, or the caller can follow.
    pub async fn accepts(&self, result: &ExecuteReply, addressing: &Addressing) -> bool {
        if !result.is_steered {
            return true;
        }
        let to = Prospect {
            datacenter: &result.datacenter.to_lowercase(),
            service: &result.service.to_lowercase(),
            addressing,
            instances: result.instances.iter().collect(),
        };
        // Boxed to keep the future of other queries small.
        Box::pin(self.way(&to)).await.is_usable()
    }

    fn judge(&self, to: &Prospect<'_>, means: Means) -> Way {
        let translates = self.translates && to.datacenter != self.own;
        // A host name may have addresses of both kinds.
        let has_family = |instance: &&&ServiceHealth| {
            !matches!(
                (address(instance, translates).parse::<IpAddr>(), self.family),
                (Ok(IpAddr::V4(_)), Family::V6) | (Ok(IpAddr::V6(_)), Family::V4)
            )
        };
        // A separate WAN address exists in order to be reached from other datacenters.
        let has_wan_address =
            |instance: &&ServiceHealth| address(instance, translates) != address(instance, false);
        let mut given = to.instances.iter().filter(has_family).peekable();
        match to.addressing {
            Addressing::Unavailable(_) | Addressing::Unknown(_) => Way::Closed,
            Addressing::Virtual(_) if !means.may_connect => Way::Closed,
            Addressing::Virtual(_) | Addressing::Listener(_) if self.family == Family::V6 => {
                Way::NoRecord
            }
            Addressing::Virtual(_) | Addressing::Listener(_) => Way::Open,
            Addressing::Direct if given.peek().is_none() => Way::NoRecord,
            Addressing::Direct if given.any(has_wan_address) => Way::Open,
            Addressing::Direct => means.route,
        }
    }
}

/// The address of an instance in an answer without the tunnel.
pub(super) fn address(instance: &ServiceHealth, translates: bool) -> &str {
    let own = instance
        .service
        .as_ref()
        .map(|service| service_address(service, translates).0);
    let of_node = instance
        .node
        .as_ref()
        .map(|node| node_address(node, translates));
    own.filter(|own| !own.is_empty())
        .or(of_node)
        .unwrap_or_default()
}

#[cfg(test)]
mod tests;
