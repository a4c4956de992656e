//! Settles the address that this node advertises, and announces a new one to the datacenter.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use causeway_agent::sync::AntiEntropy;
use causeway_config::options::table as t;
use causeway_config::plan::advertise::{self, Basis, Choice, Hints, MACHINE_FILE};
use causeway_config::plan::{Plan, sockaddr};
use causeway_gateway::Gateway;
use causeway_gossip::Gossip;
use causeway_gossip::runtime::join;
use causeway_proto::member::Member;
use causeway_util::files;
use futures::future::join_all;
use tokio::time::{sleep, timeout};

use super::{agent, datadir};

/// Interval at which the host's addresses are checked.
const ADDRESS_POLL_INTERVAL: Duration = Duration::from_secs(2);
/// A start waits this long for DNS. Gossip shows the members' addresses later.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);
/// The number of members whose routes are looked up.
const MAX_WITNESSES: usize = 7;

/// Completes the detection with the host names in the configuration, and logs a choice among several
/// addresses. Returns the hints for [`follow`]; `None`: the address is configured.
pub async fn settle(plan: &mut Plan) -> Option<Hints> {
    let Some(detection) = &mut plan.detection else {
        let (listen, advertised) = (plan.bind, plan.advertise);
        let is_elsewhere =
            !listen.is_unspecified() && !advertised.is_loopback() && listen != advertised;
        if is_elsewhere && advertise::is_own(advertised) {
            tracing::warn!(%listen, %advertised, "this node does not listen at the address that it advertises: remove bind_addr, or correct advertise_addr");
        }
        return None;
    };
    let has_choice = !detection.choice.others.is_empty();
    let names = detection.sources.host_names().filter(|_| has_choice);
    let lookups = names.map(|name| async move {
        let found = timeout(LOOKUP_TIMEOUT, join::find(std::slice::from_ref(name))).await;
        let mut found = found.unwrap_or_default();
        // A name with addresses of both families must not move a datacenter to IPv6.
        if found.iter().any(IpAddr::is_ipv4) {
            found.retain(IpAddr::is_ipv4);
        }
        (name.clone(), found)
    });
    let hints = detection
        .sources
        .hints(&BTreeMap::from_iter(join_all(lookups).await));
    if let Some(choice) = advertise::find(&hints) {
        detection.choice = choice;
    }

    let (address, others) = (detection.choice.ip, detection.choice.others.join(", "));
    let without_past = Hints {
        past: None,
        ..hints.clone()
    };
    match (detection.choice.basis, advertise::find(&without_past)) {
        (Basis::Guess, _) => {
            tracing::warn!(%address, others, "this host has several addresses, and nothing shows yet which one its datacenter reaches; to choose, set advertise_addr");
        }
        (Basis::Inherited, Some(better))
            if better.ip != address && better.basis >= Basis::Route =>
        {
            tracing::warn!(%address, better = %better.ip, "this node keeps the address that an earlier release chose, although it reaches its datacenter from another one; to change it, set advertise_addr");
        }
        (basis, _) if has_choice => {
            tracing::info!(%address, why = basis.reason(), others, "chose the address to advertise; advertise_addr overrides it");
        }
        _ => {}
    }
    let is_named = detection.choice.basis == Basis::Named;
    plan.advertise_at(address);
    // The plan did not know that a host name in the configuration is this address.
    if is_named
        && !plan.settings.is_set(&t::GATEWAY_ADVERTISE)
        && let Some(gateway) = &mut plan.gateway
        && let Some(listen) = gateway.listen.filter(|it| it.ip().is_unspecified())
        && (listen.is_ipv6() || plan.advertise_wan.is_ipv4())
    {
        gateway.advertise = vec![SocketAddr::new(plan.advertise_wan, listen.port()).to_string()];
    }
    Some(hints)
}

/// The addresses of the other servers, or of any other members while there are none. A failed member
/// counts, because the cause may be the loss of this host's route.
fn witnesses(members: &[Member], own: &str) -> Vec<IpAddr> {
    let of = |is_wanted: fn(&Member) -> bool| {
        let others = members.iter().filter(|it| it.name != own && is_wanted(it));
        Vec::from_iter(others.map(Member::ip).take(MAX_WITNESSES))
    };
    Some(of(Member::is_server))
        .filter(|servers| !servers.is_empty())
        .unwrap_or_else(|| of(Member::is_alive))
}

/// Whether a node gives up an address that it still has. Only better evidence moves it, so the loss of a
/// route does not.
fn outranks(new: &Choice, current: &Choice) -> bool {
    new.basis >= Basis::DefaultRoute && new.basis > current.basis
}

/// Moves the node when its host loses the address, or when a route shows a better one.
pub async fn follow(
    mut plan: Plan,
    mut hints: Hints,
    node_id: String,
    gossip: Gossip,
    sync: Arc<AntiEntropy>,
    gateway: Option<Arc<Gateway>>,
) {
    let Some(mut current) = plan.detection.take().map(|it| it.choice) else {
        return;
    };
    hints.is_ipv4_only = plan.bind.is_ipv4();
    // A floating address in `retry_join` that arrives later is not this node's own.
    hints.named.retain(|ip| *ip == current.ip);
    let configured = std::mem::take(&mut hints.members);
    let peers = plan.gateway.as_ref().map(|it| it.peers.clone());
    let mut outward = peers.as_deref().and_then(advertise::outward);
    loop {
        sleep(ADDRESS_POLL_INTERVAL).await;
        let mut hints = hints.clone();
        hints.members = witnesses(&gossip.members().borrow(), &plan.node_name);
        if hints.members.is_empty() {
            hints.members.extend(configured.iter().take(MAX_WITNESSES));
        }
        let (before, peers) = (current.clone(), peers.clone());
        let data_dir = plan.data_dir.clone();
        let survey = move || {
            let own = sockaddr::host(None);
            let is_own = |ip: &IpAddr| own.iter().any(|it| it.ip == *ip);
            // Routes to a member on this host, or to a floating address, say nothing.
            hints.members.retain(|ip| !is_own(ip));
            let is_gone = !is_own(&before.ip);
            let new = advertise::find(&hints).filter(|new| is_gone || outranks(new, &before));
            if let (Some(new), Some(directory)) = (&new, data_dir) {
                let text = datadir::machine_record(new.ip, Some(new.basis));
                if let Err(error) =
                    files::replace(&directory.join(MACHINE_FILE), text, files::PUBLIC)
                {
                    tracing::warn!(%error, "cannot save the address for the next start");
                }
            }
            let lost_outward = outward.filter(|ip| !is_own(ip));
            let new_outward = lost_outward.and_then(|_| advertise::outward(peers.as_deref()?));
            (is_gone, new, new_outward)
        };
        let Ok((is_gone, new, new_outward)) = tokio::task::spawn_blocking(survey).await else {
            continue;
        };

        let before = current.ip;
        current = new.unwrap_or(current);
        let lan_move = (is_gone && current.ip != before).then_some((before, current.ip));
        for (from, to) in outward.zip(new_outward).into_iter().chain(lan_move) {
            if let Some(gateway) = &gateway {
                // A reload may have changed the addresses of the plan.
                let all = gateway.advertised();
                let all = all.iter().map(|address| moved(address, from, to));
                gateway.move_to(all.collect()).await;
            }
        }
        outward = new_outward.or(outward);
        if current.ip != before {
            tracing::warn!(%before, now = %current.ip, "advertise address changed");
            gossip.move_to(current.ip).await;
            plan.advertise_at(current.ip);
            let node = agent::node(&plan, &node_id);
            sync.set_address(node.address, node.tagged_addresses);
        }
    }
}

/// Updates an address that other datacenters dial after this host moved. Configured ones stay.
fn moved(address: &str, from: IpAddr, to: IpAddr) -> String {
    match address.parse::<SocketAddr>() {
        Ok(addr) if addr.ip() == from => SocketAddr::new(to, addr.port()).to_string(),
        _ => address.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_gateway_moves_with_its_host_and_keeps_what_is_configured() {
        let (from, to) = (IpAddr::from([10, 0, 0, 1]), IpAddr::from([10, 0, 0, 2]));
        for (address, after) in [
            ("10.0.0.1:443", "10.0.0.2:443"),
            ("198.51.100.7:443", "198.51.100.7:443"),
            ("gw.example.net:443", "gw.example.net:443"),
        ] {
            assert_eq!(moved(address, from, to), after);
        }
    }
}
