//! Explains to operators which path to a datacenter was chosen, and why not the others.

use std::time::Duration;

use causeway_proto::federation::v1::Candidate;
use causeway_util::clock::micros;

use crate::directory::path::{MAX_FIRST_HOPS, Route};
use crate::link::State;
use crate::transport::TransportKind;
use crate::transport::path::relayed_path;

/// Paths shown for one datacenter.
const MAX_CANDIDATES: usize = 24;
/// The reason for a path to an idle datacenter.
const ON_DEMAND: &str = "dialled when a call needs it";

/// A link to the datacenter, direct or relayed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LinkSummary {
    /// Its transport.
    pub kind: TransportKind,
    /// Its path, as in `GatewayStatus.path`.
    pub path: String,
    /// Gateway at the other end; empty: not known yet.
    pub gateway: String,
    /// Neighbour that relays it; `None`: it is direct.
    pub via: Option<String>,
    pub state: State,
    /// Smoothed round trip.
    pub rtt: Duration,
}

/// Known paths to one datacenter.
#[derive(Debug, Clone, Default)]
pub struct KnownPaths<'a> {
    pub links: Vec<LinkSummary>,
    /// Relay paths, cheapest first, with their last error.
    pub routes: Vec<(&'a Route, Option<String>)>,
    /// Neighbours of this gateway.
    pub neighbours: Vec<&'a str>,
    /// Whether it advertises an address.
    pub dialable: bool,
    /// Why we reject the certificate with which it dials us.
    pub refused: Option<&'a str>,
    /// Last error of dialling it directly.
    pub direct_error: &'a str,
    /// Whether it is dialled only when a call needs it.
    pub is_on_demand: bool,
    /// Round trip of the last direct connection; zero: unknown.
    pub direct_rtt: Duration,
}

fn show(time: Duration) -> String {
    format!("{:.1} ms", time.as_secs_f64() * 1000.0)
}

/// The link that calls use.
fn chosen(links: &[LinkSummary]) -> Option<&LinkSummary> {
    let usable = |l: &&LinkSummary| l.state == State::Up;
    let class = links.iter().filter(usable).map(|l| l.kind.class()).min();
    links
        .iter()
        .filter(usable)
        .filter(|l| Some(l.kind.class()) == class)
        .min_by_key(|l| l.rtt)
}

/// For each link, whether calls use it, and the reason.
pub fn usage(links: &[LinkSummary]) -> Vec<(bool, String)> {
    let usable = links.iter().filter(|l| l.state == State::Up).count();
    let chosen = chosen(links);
    let standing = |link: &LinkSummary| {
        let is_chosen = chosen.is_some_and(|c| std::ptr::eq(c, link));
        let reason = match (link.state, chosen) {
            (State::Up, Some(c)) if is_chosen => match (c.kind, usable) {
                (TransportKind::Quic, 1) => "the direct link".to_owned(),
                (TransportKind::Quic, _) => "a direct link by QUIC, and the nearest".to_owned(),
                (TransportKind::Tcp | TransportKind::Proxy | TransportKind::WebSocket, _) => {
                    "a direct link; none by QUIC works".to_owned()
                }
                (TransportKind::Relay, _) => {
                    "no direct link works; this path has the lowest round-trip time".to_owned()
                }
            },
            (State::Up, Some(c))
                if c.kind.class() < link.kind.class() && c.kind == TransportKind::Quic =>
            {
                "stands by: a direct link by QUIC works".to_owned()
            }
            (State::Up, Some(c)) if c.kind.class() < link.kind.class() => {
                "stands by: a direct link works".to_owned()
            }
            (State::Up, Some(c)) if link.rtt > c.rtt + c.rtt / 4 + Duration::from_millis(2) => {
                format!("farther: {} against {}", show(link.rtt), show(c.rtt))
            }
            (State::Up, _) => "about as near: takes calls when the other is busy".to_owned(),
            (State::Greeting, _) => "being set up".to_owned(),
            (State::Draining, _) => "closing: calls in flight may finish".to_owned(),
            (State::Suspected | State::Lost | State::Closed, _) => "does not answer".to_owned(),
        };
        (is_chosen, reason)
    };
    links.iter().map(standing).collect()
}

/// All candidates, the chosen one first.
pub fn candidates(facts: &KnownPaths<'_>) -> Vec<Candidate> {
    let chosen = chosen(&facts.links);
    let mut out: Vec<Candidate> = Vec::new();
    for (link, (is_chosen, reason)) in facts.links.iter().zip(usage(&facts.links)) {
        let hops = facts
            .routes
            .iter()
            .find(|(r, _)| Some(&r.via) == link.via.as_ref())
            .map_or(2, |(r, _)| r.hops);
        out.push(Candidate {
            path: link.path.clone(),
            via: link.via.clone().unwrap_or_default(),
            gateway: link.gateway.clone(),
            rtt_us: micros(link.rtt),
            links: if link.via.is_some() { hops } else { 1 },
            chosen: is_chosen,
            reason,
        });
    }
    if facts.links.iter().all(|l| l.via.is_some()) {
        let reason = match (facts.refused, facts.dialable, facts.direct_error) {
            (Some(error), ..) => format!("it dials this gateway, and {error}"),
            (None, false, _) => {
                "it advertises no address, and has not connected to this gateway".to_owned()
            }
            (None, true, "") if facts.is_on_demand => ON_DEMAND.to_owned(),
            (None, true, "") => "not linked".to_owned(),
            (None, true, error) => error.to_owned(),
        };
        out.push(Candidate {
            path: "direct".to_owned(),
            rtt_us: micros(facts.direct_rtt),
            links: 1,
            reason,
            ..Candidate::default()
        });
    }

    for (route, error) in &facts.routes {
        if facts
            .links
            .iter()
            .any(|l| l.via.as_ref() == Some(&route.via))
        {
            continue;
        }
        let reason = match (error, chosen) {
            (Some(error), _) => format!("failed: {error}"),
            (None, Some(c)) if c.via.is_none() => "not dialled: a direct link works".to_owned(),
            (None, Some(c)) => format!("not dialled: {} against {}", show(route.cost), show(c.rtt)),
            (None, None) if facts.is_on_demand => ON_DEMAND.to_owned(),
            (None, None) => "being dialled".to_owned(),
        };
        out.push(Candidate {
            path: relayed_path(&route.via),
            via: route.via.clone(),
            rtt_us: micros(route.cost),
            links: route.hops,
            reason,
            ..Candidate::default()
        });
    }
    // If the routes may have been cut to the cheapest, nothing is known about other neighbours.
    let are_routes_complete = facts.routes.len() + 1 < MAX_FIRST_HOPS;
    for neighbour in facts.neighbours.iter().filter(|_| are_routes_complete) {
        if out.len() >= MAX_CANDIDATES {
            break;
        }
        let known = facts.routes.iter().any(|(r, _)| r.via == *neighbour)
            || facts
                .links
                .iter()
                .any(|l| l.via.as_deref() == Some(*neighbour));
        if !known {
            out.push(Candidate {
                path: relayed_path(neighbour),
                via: (*neighbour).to_owned(),
                reason: format!("{neighbour} has no route to it, or relaying is off"),
                ..Candidate::default()
            });
        }
    }

    out.sort_by_key(|c| !c.chosen);
    out.truncate(MAX_CANDIDATES);
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ms(n: u64) -> Duration {
        Duration::from_millis(n)
    }

    fn seen(kind: TransportKind, via: Option<&str>, state: State, rtt: u64) -> LinkSummary {
        let path = via.map_or_else(|| kind.as_str().to_owned(), relayed_path);
        LinkSummary {
            kind,
            path,
            gateway: "g".into(),
            via: via.map(str::to_owned),
            state,
            rtt: ms(rtt),
        }
    }

    #[test]
    fn every_path_has_a_reason_and_one_is_chosen() {
        let b = Route {
            conn: 1,
            via: "b".into(),
            cost: ms(20),
            hops: 2,
        };
        let c = Route {
            conn: 2,
            via: "c".into(),
            cost: ms(60),
            hops: 2,
        };
        let facts = KnownPaths {
            links: vec![seen(TransportKind::Relay, Some("b"), State::Up, 21)],
            routes: vec![(&b, None), (&c, None)],
            neighbours: vec!["b", "c", "d"],
            dialable: false,
            refused: None,
            direct_error: "",
            ..KnownPaths::default()
        };
        let refused = KnownPaths {
            refused: Some("we reject its certificate"),
            ..facts.clone()
        };
        let reason = candidates(&refused)
            .into_iter()
            .find(|c| c.path == "direct")
            .map(|c| c.reason);
        assert_eq!(
            reason.as_deref(),
            Some("it dials this gateway, and we reject its certificate")
        );

        let listed = candidates(&facts);
        let lines: Vec<_> = listed
            .iter()
            .map(|c| (c.path.as_str(), c.chosen, c.reason.as_str()))
            .collect();
        assert_eq!(
            lines,
            [
                (
                    "relay via b",
                    true,
                    "no direct link works; this path has the lowest round-trip time"
                ),
                (
                    "direct",
                    false,
                    "it advertises no address, and has not connected to this gateway"
                ),
                ("relay via c", false, "not dialled: 60.0 ms against 21.0 ms"),
                (
                    "relay via d",
                    false,
                    "d has no route to it, or relaying is off"
                ),
            ]
        );
    }

    #[test]
    fn direct_links_come_before_relayed_ones() {
        let b = Route {
            conn: 1,
            via: "b".into(),
            cost: ms(20),
            hops: 2,
        };
        let links = vec![
            seen(TransportKind::Relay, Some("b"), State::Up, 5),
            seen(TransportKind::Tcp, None, State::Up, 9),
            seen(TransportKind::Quic, None, State::Suspected, 9),
        ];
        let routes = vec![(&b, None)];
        let neighbours = vec!["b"];
        let facts = KnownPaths {
            links,
            routes,
            neighbours,
            dialable: true,
            refused: None,
            direct_error: "x",
            ..KnownPaths::default()
        };
        let listed = candidates(&facts);
        let lines: Vec<_> = listed
            .iter()
            .map(|c| (c.path.as_str(), c.reason.as_str()))
            .collect();
        assert_eq!(
            lines,
            [
                ("tcp", "a direct link; none by QUIC works"),
                ("relay via b", "stands by: a direct link works"),
                ("quic", "does not answer"),
            ]
        );
    }

    #[test]
    fn without_any_link_each_way_says_what_is_wrong() {
        let b = Route {
            conn: 1,
            via: "b".into(),
            cost: ms(20),
            hops: 2,
        };
        let facts = KnownPaths {
            routes: vec![(
                &b,
                Some("b carries no links of other sites (gateway.relay)".to_owned()),
            )],
            neighbours: vec!["b"],
            dialable: true,
            direct_error: "quic: timed out",
            ..KnownPaths::default()
        };
        let listed = candidates(&facts);
        assert!(listed.iter().all(|c| !c.chosen));
        assert_eq!(listed[0].reason, "quic: timed out");
        assert_eq!(
            listed[1].reason,
            "failed: b carries no links of other sites (gateway.relay)"
        );
    }
}
