//! Reads metrics of live links, and publishes them.
#![allow(
    clippy::disallowed_methods,
    reason = "reads live connections, sets metrics"
)]

use std::net::SocketAddr;

use super::{Change, LinkMetrics, Packets};
use crate::link::connection::handle::Link;
use crate::transport::TransportKind;

impl LinkMetrics {
    /// Reads the current values. `address_changes`: number of changes of the peer's address.
    pub(crate) fn read(link: &Link, address_changes: u64) -> Self {
        let counts = link.conn.counts();
        let remote = link.conn.remote();
        Self {
            remote: SocketAddr::new(remote.ip().to_canonical(), remote.port()).to_string(),
            rtt: link.conn.measured(),
            packets: counts.map(|c| Packets {
                sent: c.sent_packets,
                lost: c.lost_packets,
                congestion_events: c.congestion_events,
                black_holes: c.black_holes,
                cwnd: c.cwnd,
                mtu: c.mtu,
            }),
            loss_percent: None,
            migrations: counts.map(|c| c.proven_paths + address_changes),
            rpc: link.traffic.rpc.read(),
            gossip: link.traffic.gossip.read(),
            relay: link.traffic.relay.read(),
            skew_ms: link.skew_ms(),
            calls: link.calls.load(std::sync::atomic::Ordering::Relaxed),
        }
    }
}

type Labels = [(&'static str, String); 3];

fn labels(datacenter: &str, gateway: &str, kind: TransportKind) -> Labels {
    [
        ("datacenter", datacenter.to_owned()),
        ("gateway", gateway.to_owned()),
        ("path", kind.as_str().to_owned()),
    ]
}

/// Sets whether there is an established link with this transport. Without one, its other metrics
/// keep their last values.
pub(crate) fn up(datacenter: &str, gateway: &str, kind: TransportKind, up: bool) {
    metrics::gauge!(
        "causeway_gateway_link_up",
        &labels(datacenter, gateway, kind)
    )
    .set(if up { 1.0 } else { 0.0 });
}

/// Publishes the metrics of an established link.
#[allow(clippy::cast_precision_loss, reason = "gauges; exact to 2^53")]
pub(crate) fn gauges(datacenter: &str, gateway: &str, kind: TransportKind, values: &LinkMetrics) {
    let labels = labels(datacenter, gateway, kind);
    if let Some(rtt) = values.rtt {
        metrics::gauge!("causeway_gateway_link_rtt_seconds", &labels).set(rtt.as_secs_f64());
    }

    // Unknown values are not set: over TCP the kernel counts packets.
    if let Some(packets) = values.packets {
        metrics::gauge!("causeway_gateway_link_lost_packets", &labels).set(packets.lost as f64);
        metrics::gauge!("causeway_gateway_link_black_holes", &labels)
            .set(packets.black_holes as f64);
        metrics::gauge!("causeway_gateway_link_sent_packets", &labels).set(packets.sent as f64);
        metrics::gauge!("causeway_gateway_link_congestion_events", &labels)
            .set(packets.congestion_events as f64);
        metrics::gauge!("causeway_gateway_link_cwnd_bytes", &labels).set(packets.cwnd as f64);
        metrics::gauge!("causeway_gateway_link_mtu_bytes", &labels).set(packets.mtu as f64);
    }

    if let Some(migrations) = values.migrations {
        metrics::gauge!("causeway_gateway_link_migrations", &labels).set(migrations as f64);
    }
    if let Some(skew) = values.skew_ms {
        metrics::gauge!("causeway_gateway_link_clock_skew_seconds", &labels)
            .set(skew as f64 / 1000.0);
    }

    for (class, (sent, received)) in [
        ("rpc", values.rpc),
        ("gossip", values.gossip),
        ("relay", values.relay),
    ] {
        for (direction, bytes) in [("sent", sent), ("received", received)] {
            let mut labels = labels.to_vec();
            labels.push(("class", class.to_owned()));
            labels.push(("direction", direction.to_owned()));
            metrics::gauge!("causeway_gateway_link_bytes", &labels).set(bytes as f64);
        }
    }
    metrics::gauge!("causeway_gateway_link_calls", &labels).set(values.calls as f64);
}

/// Counts and logs a change of transport.
pub(crate) fn changed(datacenter: &str, gateway: &str, change: &Change) {
    match change {
        Change::Fallback(fallback) => {
            let labels = [
                ("datacenter", datacenter.to_owned()),
                ("gateway", gateway.to_owned()),
                ("from", fallback.from.as_str().to_owned()),
                ("to", fallback.to.as_str().to_owned()),
            ];
            metrics::counter!("causeway_gateway_fallbacks_total", &labels).increment(1);
            let from = fallback.from.as_str();
            let to = fallback.to.as_str();
            tracing::warn!(
                datacenter,
                gateway,
                from,
                to,
                why = fallback.reason,
                "calls fell back to a worse transport"
            );
        }
        Change::Return { from, to } => {
            let from = from.as_str();
            let to = to.as_str();
            tracing::info!(
                datacenter,
                gateway,
                from,
                to,
                "calls use the better transport again"
            );
        }
    }
}
