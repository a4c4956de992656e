//! Addresses for RPC and gossip, and advertised ones.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::Path;

use causeway_gossip::runtime::join::host_of;

use super::Plan;
use super::address::Checker;
use super::advertise::{self, Choice, Hints, Host};
use crate::options::{ConfigError, Def, Settings, table as t};

/// How the advertised address was found.
#[derive(Debug, Clone)]
pub struct Detection {
    pub choice: Choice,
    /// The evidence that was available.
    pub sources: HintSources,
}

/// The [`Hints`] as the configuration has them.
#[derive(Debug, Clone)]
pub struct HintSources {
    /// The hosts of `retry_join`.
    members: Vec<String>,
    /// The hosts that count only if they are this one.
    named: Vec<String>,
    is_ipv4_only: bool,
    /// The hints of earlier runs.
    saved: Hints,
}

impl Detection {
    fn new(s: &Settings, bind: IpAddr, join: &[String], data_dir: Option<&Path>) -> Option<Self> {
        let hosts = |all: &[String]| Vec::from_iter(all.iter().filter_map(|entry| host_of(entry)));
        let sources = HintSources {
            members: hosts(join),
            // A server that is alone has the argument of `federation create` only there.
            named: match join {
                [] => hosts(&s.list(&t::GATEWAY_ADVERTISE)),
                _ => hosts(join),
            },
            is_ipv4_only: s.is_set(&t::BIND_ADDR) && bind.is_ipv4(),
            saved: data_dir.map(advertise::records::load).unwrap_or_default(),
        };
        let choice = advertise::find(&sources.hints(&BTreeMap::new()))?;
        Some(Self { choice, sources })
    }
}

impl HintSources {
    /// The host names among the hints. A plan does not wait for DNS, so it ignores them.
    pub fn host_names(&self) -> impl Iterator<Item = &String> {
        self.named
            .iter()
            .filter(|host| host.parse::<IpAddr>().is_err())
    }

    /// The hints, given the addresses of those names.
    pub fn hints(&self, resolved: &BTreeMap<String, Vec<IpAddr>>) -> Hints {
        let addresses = |hosts: &[String]| {
            let of = |host: &String| match host.parse() {
                Ok(ip) => vec![ip],
                Err(_) => resolved.get(host).cloned().unwrap_or_default(),
            };
            hosts.iter().flat_map(of).collect()
        };
        Hints {
            is_ipv4_only: self.is_ipv4_only,
            named: addresses(&self.named),
            members: addresses(&self.members),
            ..self.saved.clone()
        }
    }
}

/// The address at which to listen in order to receive what is sent to `advertised`. `0.0.0.0` includes IPv6
/// only if it has to.
pub(super) fn receiving(listen: IpAddr, advertised: IpAddr) -> IpAddr {
    match listen.is_unspecified() && advertised.is_ipv6() {
        true => Ipv6Addr::UNSPECIFIED.into(),
        false => listen,
    }
}

/// The options for the address that is advertised to other datacenters.
const WAN_OPTIONS: [&Def; 3] = [
    &t::ADVERTISE_ADDR_WAN,
    &t::ADVERTISE_ADDR_WAN_IPV4,
    &t::ADVERTISE_ADDR_WAN_IPV6,
];

fn has_wan_address(s: &Settings) -> bool {
    WAN_OPTIONS.iter().any(|def| !s.string(def).is_empty())
}

/// The IP addresses among these `host:port`.
pub fn literal_addresses(all: &[String]) -> Vec<IpAddr> {
    let known = all.iter().flat_map(|text| text.parse::<SocketAddr>());
    known.map(|address| address.ip()).collect()
}

/// The address that a gateway announces by default. `detected`: the node's address, unless that is
/// configured.
pub(super) fn gateway_ip(s: &Settings, detected: Option<&Choice>, advertise_wan: IpAddr) -> IpAddr {
    let Some(choice) = detected else {
        return advertise_wan;
    };
    if has_wan_address(s) {
        return advertise_wan;
    }
    let peers = literal_addresses(&s.list(&t::GATEWAY_PEERS));
    advertise::for_gateway(choice, &peers, &Host::read(&peers))
}

impl Plan {
    /// Replaces the detected address, and all that follows from it.
    pub fn advertise_at(&mut self, choice: Choice) {
        let ip = choice.ip;
        if !has_wan_address(&self.settings) {
            self.advertise_wan = ip;
        }
        self.advertise = ip;
        self.bind = receiving(self.bind, ip);
        self.gossip_bind
            .set_ip(receiving(self.gossip_bind.ip(), ip));
        if let Some(gateway) = &mut self.gateway {
            gateway.advertise_at(gateway_ip(
                &self.settings,
                Some(&choice),
                self.advertise_wan,
            ));
        }
        if let Some(detection) = &mut self.detection {
            detection.choice = choice;
        }
    }
}

/// Addresses of a node, except those for clients.
pub(super) struct Network {
    /// Address for RPC.
    pub(super) bind: IpAddr,
    pub(super) gossip_bind: SocketAddr,
    /// Advertised to the datacenter.
    pub(super) advertise: IpAddr,
    /// `None`: `advertise` is configured.
    pub(super) detection: Option<Detection>,
    /// Advertised to other datacenters.
    pub(super) advertise_wan: IpAddr,
    pub(super) tagged_addresses: BTreeMap<String, String>,
    pub(super) rpc_port: u16,
}

pub(super) fn network(
    check: &Checker<'_>,
    join: &[String],
    data_dir: Option<&Path>,
) -> Result<Network, ConfigError> {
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
    let (advertise, detection) = match configured {
        Some(advertise) => (advertise, None),
        None if bind.is_unspecified() => {
            let text = "is not set, and this host has no address that others could reach: bring \
                        its network up, or name the address";
            let found = Detection::new(s, bind, join, data_dir);
            let found = found.ok_or_else(|| s.error(&t::ADVERTISE_ADDR, text))?;
            (found.choice.ip, Some(found))
        }
        None => (bind, None),
    };
    let bind = receiving(bind, advertise);

    let advertise_wan =
        advertised(check, WAN_OPTIONS, "wan", &mut tagged_addresses)?.unwrap_or(advertise);

    let gossip_ip = receiving(check.ip(&t::SERF_LAN)?.unwrap_or(bind), advertise);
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
        detection,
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
