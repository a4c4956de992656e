//! Reads metrics of live links, and publishes them.
#![allow(
    clippy::disallowed_methods,
    reason = "reads live connections, sets metrics"
)]

use std::net::SocketAddr;

use super::measured::Measured;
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

/// Sets whether there is an established link with this transport. Without one, its other metrics
/// keep their last values.
pub(crate) fn up(peer: &mut Measured, kind: TransportKind, up: bool) {
    let series = peer.series("causeway_gateway_link_up", &[("path", kind.as_str())]);
    series.set(u8::from(up).into());
}

/// Publishes the metrics of an established link.
#[allow(clippy::cast_precision_loss, reason = "gauges; exact to 2^53")]
pub(crate) fn gauges(peer: &mut Measured, kind: TransportKind, values: &LinkMetrics) {
    let path = ("path", kind.as_str());
    let mut set = |name, value| peer.series(name, &[path]).set(value);
    if let Some(rtt) = values.rtt {
        set("causeway_gateway_link_rtt_seconds", rtt.as_secs_f64());
    }

    // Unknown values are not set: over TCP the kernel counts packets.
    if let Some(packets) = values.packets {
        set("causeway_gateway_link_lost_packets", packets.lost as f64);
        set(
            "causeway_gateway_link_black_holes",
            packets.black_holes as f64,
        );
        set("causeway_gateway_link_sent_packets", packets.sent as f64);
        set(
            "causeway_gateway_link_congestion_events",
            packets.congestion_events as f64,
        );
        set("causeway_gateway_link_cwnd_bytes", packets.cwnd as f64);
        set("causeway_gateway_link_mtu_bytes", packets.mtu as f64);
    }

    if let Some(migrations) = values.migrations {
        set("causeway_gateway_link_migrations", migrations as f64);
    }
    if let Some(skew) = values.skew_ms {
        set(
            "causeway_gateway_link_clock_skew_seconds",
            skew as f64 / 1000.0,
        );
    }
    set("causeway_gateway_link_calls", values.calls as f64);

    for (class, (sent, received)) in [
        ("rpc", values.rpc),
        ("gossip", values.gossip),
        ("relay", values.relay),
    ] {
        for (direction, bytes) in [("sent", sent), ("received", received)] {
            let labels = [path, ("class", class), ("direction", direction)];
            (peer.series("causeway_gateway_link_bytes", &labels)).set(bytes as f64);
        }
    }
}

/// Counts and logs a change of transport.
pub(crate) fn changed(peer: &mut Measured, datacenter: &str, gateway: &str, change: &Change) {
    match change {
        Change::Fallback(fallback) => {
            let from = fallback.from.as_str();
            let to = fallback.to.as_str();
            let labels = [("from", from), ("to", to)];
            (peer.series("causeway_gateway_fallbacks_total", &labels)).increment(1);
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
