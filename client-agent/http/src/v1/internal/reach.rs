//! `/v1/internal/reach`: services and nodes of other datacenters that programs of this machine connect to.

use std::net::Ipv4Addr;

use causeway_agent::tunnel::ListenerStatus;
use causeway_agent::tunnel::host::{Host, Kind};
use serde::Serialize;

use crate::call::Call;
use crate::message::failure::Failure;
use crate::message::reply::Reply;

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct HostJson {
    datacenter: String,
    /// Empty for nodes.
    service: String,
    /// Empty for services.
    node: String,
    /// Its virtual address.
    address: Ipv4Addr,
    /// Ports with a listener.
    ports: Vec<u16>,
    #[serde(rename = "UDPPorts")]
    udp_ports: Vec<u16>,
    /// Why other ports have none.
    failed: Vec<String>,
    /// Connections: open now, made in total, and refused or lost.
    open: u64,
    total: u64,
    refused: u64,
    /// Bytes from and to programs of this machine.
    sent: u64,
    received: u64,
    /// Why the last connection was refused or lost.
    last_error: String,
}

impl From<ListenerStatus> for HostJson {
    fn from(listed: ListenerStatus) -> Self {
        let (counts, Host { datacenter, kind, name }) = (listed.counts, listed.host);
        let (service, node) = match kind {
            Kind::Service => (name, String::new()),
            Kind::Node => (String::new(), name),
        };
        Self {
            datacenter,
            service,
            node,
            address: listed.address,
            ports: listed.ports,
            udp_ports: listed.udp_ports,
            failed: listed.failed.into_iter().map(|(_, reason)| reason).collect(),
            open: counts.open,
            total: counts.total,
            refused: counts.refused,
            sent: counts.sent,
            received: counts.received,
            last_error: counts.error.unwrap_or_default(),
        }
    }
}

pub(crate) fn list(call: &Call<'_>) -> Result<Reply, Failure> {
    let listed = call.ctx.reach.as_ref().map(causeway_agent::tunnel::Reach::list).unwrap_or_default();
    call.json(&listed.into_iter().map(HostJson::from).collect::<Vec<_>>())
}
