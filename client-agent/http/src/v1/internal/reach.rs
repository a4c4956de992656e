//! `/v1/internal/reach`: services and nodes of other datacenters that programs of this machine
//! connect to.

use causeway_api::documents::exports::TunnelHost;
use causeway_tunnel::NameStatus;
use causeway_tunnel::host::{Host, Kind};

use crate::call::Call;
use crate::message::failure::Failure;
use crate::message::reply::Reply;

fn document(listed: NameStatus) -> TunnelHost {
    let counts = listed.counts;
    let selection = listed.host.describe_scope();
    let Host {
        datacenter,
        kind,
        name,
        ..
    } = listed.host;
    let (service, node) = match kind {
        Kind::Service => (name, String::new()),
        Kind::Node => (String::new(), name),
    };
    TunnelHost {
        datacenter,
        service,
        node,
        selection,
        address: listed.address.to_string(),
        ports: listed.ports,
        udp_ports: listed.udp_ports,
        failed: listed
            .failed
            .into_iter()
            .map(|(_, reason)| reason)
            .collect(),
        open: counts.open,
        total: counts.total,
        refused: counts.refused,
        sent: counts.sent,
        received: counts.received,
        last_error: counts.error.unwrap_or_default(),
    }
}

pub(crate) fn list(call: &Call<'_>) -> Result<Reply, Failure> {
    let listed = call
        .ctx
        .tunnel
        .as_ref()
        .map(causeway_tunnel::Tunnel::list)
        .unwrap_or_default();
    call.json(&listed.into_iter().map(document).collect::<Vec<_>>())
}
