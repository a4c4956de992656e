//! Finds out whether TCP works between the members and one address of this host.
//!
//! A connection from that address usually sends its packets the same ways as one to it, and needs no help
//! from the other side.

use std::net::IpAddr;
use std::time::Duration;

use causeway_config::plan::advertise::reach::{Finding, Probe};
use causeway_proto::member::Member;
use causeway_rpc::dial::connect_from;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use tokio::time::{sleep, timeout};

/// The timeout of a connection, which covers one lost packet.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(1500);
/// The head start of each member over the next, so that usually only one gets a connection.
const HEAD_START: Duration = Duration::from_millis(100);

/// Connects to the members' ports of gossip. `unreached`: the address at which no gossip arrives.
pub(super) async fn run(probe: &Probe, all: &[Member], unreached: Option<IpAddr>) -> Finding {
    let mut members = Vec::from_iter(
        all.iter()
            .filter(|member| probe.members.contains(&member.ip())),
    );
    // A member with the other version of IP cannot be probed from that address.
    members.retain(|member| member.addr.is_ipv4() == probe.source.is_ipv4());
    if any_accepts(Some(probe.source), &members).await {
        return Finding::Reached;
    }
    // A client may advertise a VPN that accepts only its own addresses, and reach this host another way.
    members.retain(|member| member.is_server());
    if unreached == Some(probe.source) || any_accepts(None, &members).await {
        return Finding::Unreached;
    }
    Finding::Unknown
}

async fn any_accepts(source: Option<IpAddr>, members: &[&Member]) -> bool {
    let mut attempts = FuturesUnordered::new();
    for (member, place) in members.iter().zip(0..) {
        attempts.push(async move {
            sleep(HEAD_START * place).await;
            let connected = timeout(CONNECT_TIMEOUT, connect_from(source, member.addr)).await;
            matches!(connected, Ok(Ok(_)))
        });
    }
    while let Some(is_accepted) = attempts.next().await {
        if is_accepted {
            return true;
        }
    }
    false
}
