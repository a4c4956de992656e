//! Watches the address of this host, and announces a new one to the datacenter.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use causeway_agent::sync::AntiEntropy;
use causeway_config::plan;
use causeway_config::plan::Plan;
use causeway_gateway::Gateway;
use causeway_gossip::Gossip;
use tokio_util::sync::CancellationToken;

use super::agent;

/// Interval at which the host's addresses are checked.
const ADDRESS_POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Runs until stopped. Only for nodes whose address was detected; a configured one does not change.
pub async fn follow(
    plan: Plan,
    node_id: String,
    gossip: Gossip,
    sync: Arc<AntiEntropy>,
    gateway: Option<Arc<Gateway>>,
    stop: CancellationToken,
) {
    let mut advertised = plan.advertise;
    while stop
        .run_until_cancelled(tokio::time::sleep(ADDRESS_POLL_INTERVAL))
        .await
        .is_some()
    {
        let bind = plan.bind;
        let detect = move || plan::changed_address(advertised, bind);
        let Ok(Some(new)) = tokio::task::spawn_blocking(detect).await else {
            continue;
        };
        tracing::warn!(before = %advertised, now = %new, "advertise address changed");
        if let Some(gateway) = &gateway {
            // A reload may have changed the addresses of the plan.
            gateway
                .move_to(
                    gateway
                        .advertised()
                        .iter()
                        .map(|address| moved(address, advertised, new))
                        .collect(),
                )
                .await;
        }
        gossip.move_to(new).await;
        let node = agent::node(&with_address(&plan, new), &node_id);
        sync.set_address(node.address, node.tagged_addresses);
        advertised = new;
    }
}

/// Updates an address that other datacenters dial after this host moved. Configured ones stay.
fn moved(address: &str, from: IpAddr, to: IpAddr) -> String {
    match address.parse::<SocketAddr>() {
        Ok(addr) if addr.ip() == from => SocketAddr::new(to, addr.port()).to_string(),
        _ => address.to_owned(),
    }
}

/// The plan with another address of the node.
fn with_address(plan: &Plan, address: IpAddr) -> Plan {
    let advertise_wan = if plan.advertise_wan == plan.advertise {
        address
    } else {
        plan.advertise_wan
    };
    Plan {
        advertise: address,
        advertise_wan,
        ..plan.clone()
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
