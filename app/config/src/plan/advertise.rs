//! Chooses the address to advertise if none is configured: the one at which the datacenter reaches this
//! host.
//!
//! An address is a guess until a member on another host has reached it while it was the source of the
//! route to that member. A guess follows the routes. A proven address is left only while the host does not
//! have it, or while the members fail to reach it. Nothing in this file does I/O.

mod host;
pub mod reach;
pub mod records;

use std::collections::BTreeMap;
use std::net::IpAddr;

use self::host::{Address, Kind};
pub use self::host::{Host, default_route_sources, is_own, outward};
use super::sockaddr;

/// The number of proven addresses that a node remembers. Each new lease of DHCP adds one.
const MAX_PROOFS: usize = 4;
/// Stands for the interface of an address that this run has not seen.
const UNKNOWN_INTERFACE: &str = "?";

/// The evidence for an address, with the weakest first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Basis {
    /// Another address of the host is just as likely.
    Guess,
    /// No other address of the host is of as good a kind.
    OnlyOfItsKind,
    /// It had one of the following bases before.
    Remembered,
    /// The members are reached by the default route, as they also would be if a network were missing.
    DefaultRoute,
    /// The members are reached by a route of their own.
    Route,
    /// A member has reached it.
    Proven,
    /// The configuration has it among the addresses of the datacenter.
    Named,
    /// A release before 0.7.0 has advertised it. Those took the default route.
    Inherited,
}

impl Basis {
    /// The evidence in words.
    pub fn reason(self) -> &'static str {
        match self {
            Self::Guess => "no address is more likely",
            Self::OnlyOfItsKind => "it is the only private address, or the only public one",
            Self::Remembered => "it has led to the datacenter before",
            Self::DefaultRoute => "the default route leads to the datacenter",
            Self::Route => "its route leads to the datacenter",
            Self::Proven => "the datacenter has reached it",
            Self::Named => "the configuration names it",
            Self::Inherited => "an earlier release chose it",
        }
    }
}

/// An address to advertise.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Choice {
    pub ip: IpAddr,
    /// The evidence for it.
    pub basis: Basis,
    /// Whether the host has lost it, and has nothing that is better than waiting.
    pub is_awaited: bool,
    /// The other addresses of the host, each with its interface.
    pub others: Vec<String>,
}

/// An address that a member has reached.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Proof {
    ip: IpAddr,
    /// The interface that had it, on which a renumbering would show.
    interface: String,
}

/// All that is known of the right address.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Hints {
    /// Whether the node listens on `0.0.0.0`, and so receives no IPv6.
    pub is_ipv4_only: bool,
    /// The address under a release before 0.7.0.
    pub inherited: Option<IpAddr>,
    /// Addresses in the configuration that count only if this host has them.
    pub named: Vec<IpAddr>,
    /// Those of them that the host did not have at the start. They may float between machines, so they
    /// yield to a proven address.
    pub named_late: Vec<IpAddr>,
    /// The proven addresses. Each was proven while those before it were absent.
    pub proofs: Vec<Proof>,
    /// An address that the members have failed to reach. It counts as absent. See [`reach`].
    pub unreached: Option<IpAddr>,
    /// The last choice that was no makeshift.
    pub previous: Option<(IpAddr, Basis)>,
    /// The addresses that the configuration says to join.
    pub members: Vec<IpAddr>,
    /// The addresses that servers advertise.
    pub servers: Vec<IpAddr>,
    /// The addresses that clients advertise. They count while no server on another host is known.
    pub clients: Vec<IpAddr>,
}

impl Hints {
    /// Reads the host, with its routes to the members and to these further addresses.
    pub fn read_host(&self, further: &[IpAddr]) -> Host {
        Host::read(&[&self.members, &self.servers, &self.clients, further].concat())
    }

    /// Notes the choice of a start.
    pub fn begin(&mut self, choice: &Choice, host: &Host) {
        self.named_late.clear();
        for ip in std::mem::take(&mut self.named) {
            if host.address(ip).is_some() {
                self.named.push(ip);
            } else {
                self.named_late.push(ip);
            }
        }
        // Release 0.7.0 saved no proofs, and its address may only come late in this boot.
        if let Some((ip, _)) = self.previous
            && self.proofs.is_empty()
            && host.address(ip).is_none()
        {
            let interface = UNKNOWN_INTERFACE.to_owned();
            self.proofs.push(Proof { ip, interface });
        }
        self.remember(choice, host);
    }

    /// The members whose routes count: the servers, or the clients while no server on another host is known.
    pub fn witnesses(&self, host: &Host) -> &[IpAddr] {
        if self.knows_other_server(host) {
            return &self.servers;
        }
        &self.clients
    }

    fn knows_other_server(&self, host: &Host) -> bool {
        self.servers.iter().any(|ip| host.address(*ip).is_none())
    }

    /// Chooses anew for a node that runs. `visitors`: the members whose packets have arrived at the current
    /// address since the last review.
    pub fn review(&mut self, current: &Choice, visitors: &[IpAddr], host: &Host) -> Choice {
        let mut choice = choose(self, host).unwrap_or_else(|| current.clone());
        // A stand-in gains nothing from the packets that came just before the lost address returned.
        let is_outranked = choice.ip != current.ip && choice.basis >= Basis::Proven;
        let mut sources = visitors.iter().filter_map(|ip| host.source_for(*ip));
        if let Some(reached) =
            sources.find(|source| source.ip == current.ip && !source.is_makeshift())
            && !is_outranked
        {
            self.prove(reached, host);
            choice = choose(self, host).unwrap_or_else(|| current.clone());
        }
        self.remember(&choice, host);
        choice
    }

    fn prove(&mut self, reached: &Address, host: &Host) {
        // Only the absent addresses that ranked higher keep their claim, so a stand-in is forgotten.
        for proof in std::mem::take(&mut self.proofs) {
            if proof.ip == reached.ip {
                break;
            }
            if host.address(proof.ip).is_none() || self.unreached == Some(proof.ip) {
                self.proofs.push(proof);
            }
        }
        self.proofs.push(Proof {
            ip: reached.ip,
            interface: reached.interface.clone(),
        });
        let excess = self.proofs.len().saturating_sub(MAX_PROOFS);
        self.proofs.drain(..excess);
    }

    fn remember(&mut self, choice: &Choice, host: &Host) {
        if let Some(address) = host.address(choice.ip)
            && !address.is_makeshift()
        {
            self.previous = Some((choice.ip, choice.basis));
        }
    }

    fn can_receive(&self, ip: IpAddr) -> bool {
        (ip.is_ipv4() || !self.is_ipv4_only) && self.unreached != Some(ip)
    }
}

/// Chooses among the addresses that this host has now.
pub fn find(hints: &Hints) -> Option<Choice> {
    choose(hints, &hints.read_host(&[]))
}

/// Chooses among the addresses of a host; `None`: it has none that others could reach.
pub fn choose(hints: &Hints, host: &Host) -> Option<Choice> {
    let mut candidates = Vec::from_iter(&host.addresses);
    candidates.retain(|address| hints.can_receive(address.ip));
    candidates.sort_by_key(|address| (rank(address), !address.is_default));
    let best = *candidates.first()?;

    let lost = hints
        .previous
        .filter(|(ip, _)| hints.can_receive(*ip) && candidate(&candidates, *ip).is_none());
    let allows_makeshift = best.is_makeshift() && lost.is_none();
    let routed = by_route(hints, host, allows_makeshift);
    // A VPN that leads to no server is no reason to stop waiting.
    let awaited = if best.kind != Kind::Stable && !best.is_default {
        lost
    } else {
        None
    };

    // The first rule that applies decides.
    let (ip, basis) = by_inheritance(hints, &candidates)
        .or_else(|| by_name(&hints.named, &candidates))
        .or_else(|| by_proof(&hints.proofs, routed, &candidates))
        .or_else(|| by_name(&hints.named_late, &candidates))
        .or(routed)
        .or(awaited)
        .or_else(|| unchanged(hints.previous?, best, &candidates))
        .unwrap_or_else(|| by_kind(best, &candidates));
    let others = candidates.iter().filter(|address| address.ip != ip);
    Some(Choice {
        ip,
        basis,
        is_awaited: candidate(&candidates, ip).is_none(),
        others: others
            .map(|address| format!("{} on {}", address.ip, address.interface))
            .collect(),
    })
}

/// Looks an IP address up among those that the node could advertise.
fn candidate<'a>(candidates: &[&'a Address], ip: IpAddr) -> Option<&'a Address> {
    candidates.iter().copied().find(|address| address.ip == ip)
}

/// The likeliest kind of address sorts first.
fn rank(address: &Address) -> (Kind, bool, bool) {
    let ip = address.ip;
    (address.kind, ip.is_ipv6(), !sockaddr::is_private(ip))
}

/// The address under a release before 0.7.0, if the host still has it.
fn by_inheritance(hints: &Hints, candidates: &[&Address]) -> Option<(IpAddr, Basis)> {
    let address = candidate(candidates, hints.inherited?)?;
    Some((address.ip, Basis::Inherited))
}

/// The first of the named addresses that this host has, and does not share with others.
fn by_name(named: &[IpAddr], candidates: &[&Address]) -> Option<(IpAddr, Basis)> {
    let mut own = named.iter().filter_map(|ip| candidate(candidates, *ip));
    let address = own.find(|address| address.kind != Kind::Shared)?;
    Some((address.ip, Basis::Named))
}

/// The first proven address that the host has, unless it only stands in for an interface that has since
/// been renumbered.
fn by_proof(
    proofs: &[Proof],
    routed: Option<(IpAddr, Basis)>,
    candidates: &[&Address],
) -> Option<(IpAddr, Basis)> {
    let kept = proofs
        .iter()
        .find_map(|proof| candidate(candidates, proof.ip))?;
    if let Some((ip, _)) = routed
        && let Some(new) = candidate(candidates, ip)
        && new.interface != kept.interface
    {
        let mut lost = proofs.iter().take_while(|proof| proof.ip != kept.ip);
        if lost.any(|proof| proof.interface == new.interface) {
            return None;
        }
    }
    Some((kept.ip, Basis::Proven))
}

/// The best of the sorted candidates, which is a guess if the second ranks the same.
fn by_kind(best: &Address, candidates: &[&Address]) -> (IpAddr, Basis) {
    match candidates.get(1) {
        Some(second) if rank(second) == rank(best) => (best.ip, Basis::Guess),
        _ => (best.ip, Basis::OnlyOfItsKind),
    }
}

/// The source of the routes to the datacenter.
fn by_route(hints: &Hints, host: &Host, allows_makeshift: bool) -> Option<(IpAddr, Basis)> {
    let with_tunnels = AllowedSources {
        tunnel: true,
        makeshift: allows_makeshift,
    };
    let configured = majority(&hints.members, with_tunnels, hints, host);
    // What the members advertise may be a guess, unlike an address that the operator has configured.
    if configured.is_some_and(|(_, basis)| basis == Basis::Route) {
        return configured;
    }
    if hints.knows_other_server(host) {
        return majority(&hints.servers, with_tunnels, hints, host).or(configured);
    }
    // The next client may not be on the VPN.
    let without_tunnels = AllowedSources {
        tunnel: false,
        ..with_tunnels
    };
    majority(&hints.clients, without_tunnels, hints, host).or(configured)
}

/// The kinds of addresses that count as the source of a route, besides stable ones.
#[derive(Clone, Copy)]
struct AllowedSources {
    tunnel: bool,
    makeshift: bool,
}

/// The source of most routes to the witnesses, so that one stale entry among them does not decide.
fn majority(
    witnesses: &[IpAddr],
    allowed: AllowedSources,
    hints: &Hints,
    host: &Host,
) -> Option<(IpAddr, Basis)> {
    let mut votes = BTreeMap::<(IpAddr, Basis), usize>::new();
    for source in witnesses.iter().filter_map(|ip| host.source_for(*ip)) {
        let counts = match source.kind {
            // The only way on which the members are known to answer is better than none.
            _ if hints.unreached.is_some() => true,
            Kind::Stable => true,
            Kind::Tunnel => allowed.tunnel || hints.previous.is_some_and(|(ip, _)| ip == source.ip),
            Kind::Temporary | Kind::Bridge | Kind::Shared => allowed.makeshift,
        };
        if !counts || !hints.can_receive(source.ip) {
            continue;
        }
        let basis = if source.is_default {
            Basis::DefaultRoute
        } else {
            Basis::Route
        };
        *votes.entry((source.ip, basis)).or_default() += 1;
    }
    let (winner, _) = votes
        .into_iter()
        .max_by_key(|((ip, basis), count)| (*count, ip.is_ipv4(), *basis))?;
    Some(winner)
}

/// The previous choice, which a new interface changes only if it was a poor one.
fn unchanged(
    (ip, basis): (IpAddr, Basis),
    best: &Address,
    candidates: &[&Address],
) -> Option<(IpAddr, Basis)> {
    let address = candidate(candidates, ip)?;
    let had_evidence = basis >= Basis::Remembered && !address.is_makeshift();
    if !had_evidence && address.kind != best.kind {
        return None;
    }
    Some((ip, basis.min(Basis::Remembered)))
}

/// The address that a gateway gives other datacenters by default. It is that of its node, unless that is a
/// private one which nobody asked for, and the host reaches them from a public one.
pub fn for_gateway(node: &Choice, peers: &[IpAddr], host: &Host) -> IpAddr {
    if node.basis >= Basis::Named || !sockaddr::is_private(node.ip) {
        return node.ip;
    }
    let is_public = |address: &&Address| {
        (address.kind == Kind::Stable || address.is_point_to_point_uplink())
            && !sockaddr::is_private(address.ip)
            && (address.ip.is_ipv4() || node.ip.is_ipv6())
    };
    let public = match host.outward(peers) {
        Some(source) => Some(source).filter(is_public),
        // The route may be gone only for a moment.
        None => host.addresses.iter().find(is_public),
    };
    public.map_or(node.ip, |address| address.ip)
}

#[cfg(test)]
mod tests;
