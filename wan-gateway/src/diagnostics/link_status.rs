//! Status of links, and history of their transports, for operators. Read only: no decision depends
//! on it.

pub(crate) mod collector;
pub(crate) mod loss;
pub(crate) mod measured;

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use causeway_proto::federation::v1::{LinkStatus, LinkTraffic};
use causeway_util::clock::{micros, millis};

use crate::link::State;
use crate::transport::TransportKind;

/// Shortest use of a worse transport that counts as a fallback: when a gateway stops, its links end
/// one by one.
const MIN_FALLBACK_TIME: Duration = Duration::from_millis(500);
/// Gateways remembered; beyond that, those without a link are forgotten.
const MAX_GATEWAYS: usize = 4096;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LinkMetrics {
    /// Peer address, `ip:port`.
    pub remote: String,
    /// Smoothed round trip, once measured.
    pub rtt: Option<Duration>,
    /// Packet statistics; `None` over TCP.
    pub packets: Option<Packets>,
    /// The recent loss of packets, once it is known.
    pub loss_percent: Option<u32>,
    /// Address changes during the connection; `None` over TCP.
    pub migrations: Option<u64>,
    /// Bytes of calls, sent and received.
    pub rpc: (u64, u64),
    /// Bytes of gossip and probes, sent and received.
    pub gossip: (u64, u64),
    /// Relayed bytes, sent and received.
    pub relay: (u64, u64),
    /// The peer's clock minus ours, in milliseconds.
    pub skew_ms: Option<i64>,
    /// Number of our calls on it.
    pub calls: u64,
}

/// Packet statistics of a QUIC path.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Packets {
    pub sent: u64,
    /// Packets given up as lost.
    pub lost: u64,
    pub congestion_events: u64,
    /// Number of MTU black holes detected.
    pub black_holes: u64,
    /// Congestion window, in bytes.
    pub cwnd: u64,
    /// Largest UDP payload, in bytes.
    pub mtu: u64,
}

/// Data of a link from the control loop.
#[derive(Debug, Clone)]
pub struct LinkSnapshot<'a> {
    pub id: u64,
    /// Gateway at the other end; empty: not known yet.
    pub gateway: &'a str,
    /// Its transport.
    pub kind: TransportKind,
    /// Neighbour that relays it; `None`: it is direct.
    pub via: Option<&'a str>,
    /// Whether this end dialled it.
    pub ours: bool,
    pub state: State,
    /// Since when it is in that state.
    pub since: Instant,
    /// When its handshake was done.
    pub opened_at: Instant,
    /// Why this transport was used.
    pub origin: &'a str,
    /// Whether calls use it, and the reason.
    pub standing: (bool, String),
    /// Last error of dialling its gateway.
    pub last_error: &'a str,
    /// What was read from it.
    pub metrics: &'a LinkMetrics,
}

/// Calls to a gateway changed to a worse transport.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Fallback {
    /// Previous or expected transport.
    pub from: TransportKind,
    /// Current transport.
    pub to: TransportKind,
    pub reason: String,
    /// Time of the change.
    pub at: Instant,
}

/// A change of the transport for calls to a gateway.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Change {
    /// To a worse transport.
    Fallback(Fallback),
    /// Back to a better transport.
    Return {
        /// Previous transport.
        from: TransportKind,
        /// Current transport.
        to: TransportKind,
    },
}

#[derive(Debug, Default)]
struct GatewayHistory {
    /// Current or last transport of calls.
    kind: Option<TransportKind>,
    /// A fallback that has not lasted long enough to count.
    pending_fallback: Option<Fallback>,
    /// Why links of each transport ended.
    end_reasons: BTreeMap<TransportKind, String>,
    fallbacks: u64,
    last: Option<Fallback>,
    linked: bool,
    /// See [`TransportHistory::released`].
    is_released: bool,
}

/// Transports of calls to each gateway of other datacenters.
#[derive(Debug, Default)]
pub struct TransportHistory {
    gateways: BTreeMap<(String, String), GatewayHistory>,
    /// Whether QUIC is turned off, so that TCP is no fallback.
    pub without_quic: bool,
}

impl TransportHistory {
    fn of(&mut self, datacenter: &str, gateway: &str) -> &mut GatewayHistory {
        self.gateways
            .entry((datacenter.to_owned(), gateway.to_owned()))
            .or_default()
    }

    /// Notes that a link ended.
    pub fn ended(&mut self, datacenter: &str, gateway: &str, kind: TransportKind, reason: String) {
        self.of(datacenter, gateway)
            .end_reasons
            .entry(kind)
            .or_insert(reason);
    }

    /// Notes that the direct links to a gateway were closed on purpose. A relayed link is no
    /// fallback until there has been a direct link again.
    pub fn released(&mut self, datacenter: &str, gateway: &str) {
        self.of(datacenter, gateway).is_released = true;
    }

    /// Records the established links of a gateway, each with its origin; returns a change of
    /// transport.
    pub fn record(
        &mut self,
        now: Instant,
        datacenter: &str,
        gateway: &str,
        up: &[(TransportKind, &str)],
    ) -> Option<Change> {
        let tries_quic = !self.without_quic;
        let history = self.of(datacenter, gateway);
        history.linked = !up.is_empty();
        // The reason is kept until a link with this transport works again.
        history
            .end_reasons
            .retain(|kind, _| !up.iter().any(|(k, _)| k == kind));
        let counts = |(kind, _): &&(_, _)| !history.is_released || *kind != TransportKind::Relay;
        let Some((best, origin)) = up.iter().filter(counts).min() else {
            history.pending_fallback = None;
            return None;
        };
        history.is_released = false;

        let before = match history.kind {
            Some(kind) => kind,
            // A relayed link from the start is no fallback: the datacenter may be unreachable by
            // design.
            None if tries_quic && matches!(best, TransportKind::Tcp | TransportKind::Proxy) => {
                TransportKind::Quic
            }
            None => *best,
        };
        if best.class() <= before.class() {
            history.pending_fallback = None;
            history.kind = Some(*best);
            return (best.class() < before.class()).then_some(Change::Return {
                from: before,
                to: *best,
            });
        }

        let reason = history
            .end_reasons
            .get(&before)
            .map_or(*origin, String::as_str);
        let pending_fallback = match history.pending_fallback.take() {
            Some(pending_fallback) if pending_fallback.to == *best => pending_fallback,
            _ => Fallback {
                from: before,
                to: *best,
                reason: reason.to_owned(),
                at: now,
            },
        };
        if now.saturating_duration_since(pending_fallback.at) < MIN_FALLBACK_TIME {
            history.pending_fallback = Some(pending_fallback);
            return None;
        }
        history.kind = Some(*best);
        history.fallbacks += 1;
        history.last = Some(pending_fallback.clone());
        Some(Change::Fallback(pending_fallback))
    }

    /// Updates which gateways have no link.
    pub fn set_linked(&mut self, has_link: impl Fn(&str, &str) -> bool) {
        for ((datacenter, gateway), history) in &mut self.gateways {
            if !has_link(datacenter, gateway) {
                history.linked = false;
                history.pending_fallback = None;
            }
        }
    }

    /// Removes gateways of unknown datacenters.
    pub fn retain(&mut self, known: impl Fn(&str) -> bool) {
        let many = self.gateways.len() > MAX_GATEWAYS;
        self.gateways
            .retain(|(dc, _), t| known(dc) && (t.linked || !many));
    }

    /// Why calls use a link with this transport.
    fn reason<'a>(
        history: Option<&'a GatewayHistory>,
        kind: TransportKind,
        origin: &'a str,
    ) -> &'a str {
        let Some(history) = history else {
            return origin;
        };
        let fallen = match &history.pending_fallback {
            Some(pending_fallback) => Some(pending_fallback),
            None => history.last.as_ref().filter(|_| history.kind == Some(kind)),
        };
        fallen
            .filter(|f| f.to == kind)
            .map_or(origin, |f| f.reason.as_str())
    }

    pub fn status(&self, now: Instant, datacenter: &str, link: LinkSnapshot<'_>) -> LinkStatus {
        let history = self
            .gateways
            .get(&(datacenter.to_owned(), link.gateway.to_owned()));
        let metrics = link.metrics;
        let (chosen, standing) = link.standing;
        let reason = if chosen {
            Self::reason(history, link.kind, link.origin)
        } else {
            link.origin
        };
        let last = history.and_then(|t| t.last.as_ref());
        let packets = metrics.packets;
        let traffic = |(sent, received)| Some(LinkTraffic { sent, received });

        LinkStatus {
            id: link.id,
            gateway: link.gateway.to_owned(),
            transport: link.kind.as_str().to_owned(),
            via: link.via.unwrap_or_default().to_owned(),
            reason: reason.to_owned(),
            remote: metrics.remote.clone(),
            dialled: link.ours,
            state: link.state.as_str().to_owned(),
            chosen,
            standing,
            since_ms: millis(now.saturating_duration_since(link.since)),
            age_ms: millis(now.saturating_duration_since(link.opened_at)),
            rtt_us: metrics.rtt.map(micros),
            sent_packets: packets.map(|p| p.sent),
            lost_packets: packets.map(|p| p.lost),
            loss_percent: metrics.loss_percent,
            congestion_events: packets.map(|p| p.congestion_events),
            black_holes: packets.map(|p| p.black_holes),
            cwnd: packets.map(|p| p.cwnd),
            mtu: packets.map(|p| p.mtu),
            migrations: metrics.migrations,
            rpc: traffic(metrics.rpc),
            gossip: traffic(metrics.gossip),
            relay: traffic(metrics.relay),
            clock_skew_ms: metrics.skew_ms,
            calls: metrics.calls,
            fallbacks: history.map_or(0, |t| t.fallbacks),
            fallback_reason: last.map(|f| f.reason.clone()).unwrap_or_default(),
            fallback_ms: last.map(|f| millis(now.saturating_duration_since(f.at))),
            last_error: link.last_error.to_owned(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const QUIC: (TransportKind, &str) = (TransportKind::Quic, "UDP answered first");
    const TCP: (TransportKind, &str) = (TransportKind::Tcp, "stands by for QUIC");
    const RELAY: (TransportKind, &str) = (TransportKind::Relay, "through b");

    #[allow(clippy::disallowed_methods, reason = "an instant to count from")]
    fn start() -> Instant {
        Instant::now()
    }

    fn fallbacks(t: &TransportHistory) -> u64 {
        t.gateways.values().map(|t| t.fallbacks).sum()
    }

    fn reason<'a>(t: &'a TransportHistory, (kind, origin): (TransportKind, &'a str)) -> &'a str {
        TransportHistory::reason(t.gateways.values().next(), kind, origin)
    }

    #[test]
    fn a_fallback_is_counted_once_with_its_reason_and_left_again() {
        let t0 = start();
        let mut t = TransportHistory::default();
        let at = |s: f64| t0 + Duration::from_secs_f64(s);
        assert_eq!(t.record(at(0.0), "b", "g", &[QUIC]), None);
        assert_eq!(t.record(at(1.0), "b", "g", &[TCP, QUIC]), None);
        t.ended(
            "b",
            "g",
            TransportKind::Quic,
            "quic: no answer to 2 probes in a row".into(),
        );
        // Later errors are consequences, not the cause.
        t.ended("b", "g", TransportKind::Quic, "quic: timed out".into());
        assert_eq!(
            t.record(at(2.0), "b", "g", &[TCP]),
            None,
            "may be over in a moment"
        );
        assert_eq!(
            reason(&t, TCP),
            "quic: no answer to 2 probes in a row",
            "told at once"
        );
        let change = t.record(at(3.0), "b", "g", &[TCP]);
        let expected = Fallback {
            from: TransportKind::Quic,
            to: TransportKind::Tcp,
            reason: reason(&t, TCP).to_owned(),
            at: at(2.0),
        };
        assert_eq!(change, Some(Change::Fallback(expected)));
        assert_eq!(t.record(at(9.0), "b", "g", &[TCP]), None);
        assert_eq!(fallbacks(&t), 1);
        let back = Change::Return {
            from: TransportKind::Tcp,
            to: TransportKind::Quic,
        };
        assert_eq!(t.record(at(10.0), "b", "g", &[TCP, QUIC]), Some(back));
        assert_eq!(reason(&t, QUIC), "UDP answered first");
        assert_eq!(
            reason(&t, TCP),
            "stands by for QUIC",
            "the old reason is over"
        );
        assert_eq!(fallbacks(&t), 1);
    }

    #[test]
    fn what_ends_one_by_one_is_no_fallback_and_a_gap_hides_none() {
        let t0 = start();
        let mut t = TransportHistory::default();
        let at = |ms: u64| t0 + Duration::from_millis(ms);
        t.record(at(0), "b", "g", &[QUIC, TCP]);
        t.record(at(100), "b", "g", &[TCP]);
        t.record(at(110), "b", "g", &[]);
        t.record(at(5000), "b", "g", &[QUIC]);
        t.record(at(9000), "b", "g", &[QUIC]);
        assert_eq!(fallbacks(&t), 0);
        // No link for a while, and then TCP only.
        t.record(at(10_000), "b", "g", &[]);
        t.record(
            at(20_000),
            "b",
            "g",
            &[(TransportKind::Proxy, "quic: no answer within 0.3 s")],
        );
        let change = t.record(
            at(21_000),
            "b",
            "g",
            &[(TransportKind::Proxy, "quic: no answer within 0.3 s")],
        );
        assert!(
            matches!(change, Some(Change::Fallback(f)) if f.reason == "quic: no answer within 0.3 s")
        );
        // Then a relayed link.
        t.record(at(30_000), "b", "g", &[RELAY]);
        assert!(matches!(
            t.record(at(31_000), "b", "g", &[RELAY]),
            Some(Change::Fallback(_))
        ));
        assert_eq!(fallbacks(&t), 2);
    }

    #[test]
    fn a_relayed_link_after_an_unneeded_direct_one_is_no_fallback() {
        let t0 = start();
        let mut t = TransportHistory::default();
        t.record(t0, "b", "g", &[QUIC]);
        t.released("b", "g");
        for s in 1..4 {
            t.record(t0 + Duration::from_secs(s), "b", "g", &[RELAY]);
        }
        assert_eq!(fallbacks(&t), 0);
    }

    #[test]
    fn a_tcp_link_that_is_reopened_on_demand_is_no_new_fallback() {
        let t0 = start();
        let mut t = TransportHistory::default();
        for s in 0..8 {
            if s == 4 {
                t.released("b", "g");
            }
            t.record(t0 + Duration::from_secs(s), "b", "g", &[TCP]);
        }
        assert_eq!(fallbacks(&t), 1);
    }

    #[test]
    fn tcp_from_the_first_is_a_fallback_and_a_relayed_link_is_none() {
        let t0 = start();
        let mut t = TransportHistory::default();
        for s in 0..3 {
            t.record(
                t0 + Duration::from_secs(s),
                "b",
                "g",
                &[(TransportKind::Tcp, "quic: blocked; tcp answered")],
            );
            t.record(t0 + Duration::from_secs(s), "c", "g", &[RELAY]);
        }
        assert_eq!(fallbacks(&t), 1);
        assert_eq!(reason(&t, TCP), "quic: blocked; tcp answered");
        t.retain(|dc| dc == "c");
        assert_eq!(t.gateways.len(), 1);
    }

    #[test]
    fn what_is_not_known_is_missing() {
        let now = start();
        let t = TransportHistory::default();
        let metrics = LinkMetrics {
            rpc: (1, 2),
            ..LinkMetrics::default()
        };
        let link = LinkSnapshot {
            id: 7,
            gateway: "g",
            kind: TransportKind::Tcp,
            via: None,
            ours: true,
            state: State::Up,
            since: now,
            opened_at: now,
            origin: "o",
            standing: (true, "s".into()),
            last_error: "",
            metrics: &metrics,
        };
        let shown = t.status(now + Duration::from_secs(2), "b", link);
        assert_eq!(
            (
                shown.lost_packets,
                shown.mtu,
                shown.migrations,
                shown.rtt_us
            ),
            (None, None, None, None)
        );
        assert_eq!(
            (shown.clock_skew_ms, shown.fallback_ms, shown.age_ms),
            (None, None, 2000)
        );
        assert_eq!(
            shown.rpc,
            Some(LinkTraffic {
                sent: 1,
                received: 2
            })
        );
    }
}
