//! Addresses for RPC and gossip, and advertised ones.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use super::address::Checker;
use super::advertise;
use crate::options::{ConfigError, Def, table as t};

/// Addresses of a node, except those for clients.
pub(super) struct Network {
    /// Address for RPC.
    pub(super) bind: IpAddr,
    /// Address for gossip.
    pub(super) gossip_bind: SocketAddr,
    /// Advertised to the datacenter.
    pub(super) advertise: IpAddr,
    /// Whether `advertise` was detected.
    pub(super) finds_address: bool,
    /// Advertised to other datacenters.
    pub(super) advertise_wan: IpAddr,
    pub(super) tagged_addresses: BTreeMap<String, String>,
    pub(super) rpc_port: u16,
}

pub(super) fn network(check: &Checker<'_>) -> Result<Network, ConfigError> {
    let s = check.0;
    let bind = bind(check)?;

    let mut tagged_addresses = s.map(&t::TAGGED_ADDRESSES);
    let lan = [
        &t::ADVERTISE_ADDR,
        &t::ADVERTISE_ADDR_IPV4,
        &t::ADVERTISE_ADDR_IPV6,
    ];
    let configured = advertised(check, lan, "lan", &mut tagged_addresses)?;
    // The address of the other family is an additional one, at which this node does not listen itself.
    let is_main = |ip: &IpAddr| {
        s.is_set(&t::ADVERTISE_ADDR) || bind.is_unspecified() || ip.is_ipv4() == bind.is_ipv4()
    };
    let configured = configured.filter(is_main).or(check
        .of_kind(&t::ADVERTISE_ADDR_IPV6, false)?
        .filter(is_main));
    let advertise = match configured {
        Some(advertise) => advertise,
        None if bind.is_unspecified() => {
            let wildcard = s.is_set(&t::BIND_ADDR).then_some(bind);
            advertise::find(wildcard).map_err(|e| s.error(&t::ADVERTISE_ADDR, e))?
        }
        None => bind,
    };
    let finds_address = configured.is_none() && bind.is_unspecified();

    // A socket on 0.0.0.0 would not receive packets to an advertised IPv6 address.
    let bind = match advertise {
        IpAddr::V6(_) if bind.is_unspecified() && !s.is_set(&t::BIND_ADDR) => {
            IpAddr::V6(Ipv6Addr::UNSPECIFIED)
        }
        _ => bind,
    };

    let wan = [
        &t::ADVERTISE_ADDR_WAN,
        &t::ADVERTISE_ADDR_WAN_IPV4,
        &t::ADVERTISE_ADDR_WAN_IPV6,
    ];
    let advertise_wan = advertised(check, wan, "wan", &mut tagged_addresses)?.unwrap_or(advertise);

    let gossip_ip = check.ip(&t::SERF_LAN)?.unwrap_or(bind);
    let serf_port = check.port(&t::PORTS_SERF_LAN)?.ok_or_else(|| {
        s.error(
            &t::PORTS_SERF_LAN,
            "cannot be -1: members find each other there",
        )
    })?;

    Ok(Network {
        bind,
        gossip_bind: SocketAddr::new(gossip_ip, serf_port),
        advertise,
        finds_address,
        advertise_wan,
        tagged_addresses,
        rpc_port: check.port(&t::PORTS_SERVER)?.unwrap_or(8300),
    })
}

/// The address to listen on.
fn bind(check: &Checker<'_>) -> Result<IpAddr, ConfigError> {
    let s = check.0;
    let bind = match check.ips(&t::BIND_ADDR)?.as_slice() {
        [] => IpAddr::V4(Ipv4Addr::UNSPECIFIED),
        [ip] => *ip,
        several => {
            let several: Vec<String> = several.iter().map(IpAddr::to_string).collect();
            return Err(s.error(
                &t::BIND_ADDR,
                format!("names {}; it must be one address", several.join(", ")),
            ));
        }
    };
    let is_local = s.bool(&t::DEV_MODE) && !s.is_set(&t::BIND_ADDR);
    Ok(if is_local {
        IpAddr::V4(Ipv4Addr::LOCALHOST)
    } else {
        bind
    })
}

/// The configured address to advertise, from the options for any family, IPv4 and IPv6. The last
/// two also become tagged addresses, such as `lan_ipv4`.
fn advertised(
    check: &Checker<'_>,
    [any, of_v4, of_v6]: [&Def; 3],
    name: &str,
    tagged_addresses: &mut BTreeMap<String, String>,
) -> Result<Option<IpAddr>, ConfigError> {
    let own = check.ip(any)?;
    let v4 = check.of_kind(of_v4, true)?;
    let v6 = check.of_kind(of_v6, false)?;
    for (def, ip) in [(any, own), (of_v4, v4), (of_v6, v6)] {
        if ip.is_some_and(|ip| ip.is_unspecified()) {
            let text = "cannot be 0.0.0.0: name the address that others reach this node at";
            return Err(check.0.error(def, text));
        }
    }
    for (kind, ip) in [("ipv4", v4), ("ipv6", v6)] {
        if let Some(ip) = ip {
            tagged_addresses.insert(format!("{name}_{kind}"), ip.to_string());
        }
    }
    Ok(own.or(v4).or(v6))
}
