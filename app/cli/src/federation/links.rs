//! Formats links for `federation status -detailed`.

use causeway_api::documents::federation::{DatacenterLinks, Link, Traffic};

use crate::args::columns;
use crate::args::printable::cell;

fn number(value: Option<u64>) -> String {
    value.map_or_else(|| "-".to_owned(), |n| n.to_string())
}

/// Formats microseconds as milliseconds; `-`: unknown.
pub fn milliseconds(us: u64) -> String {
    match us {
        0 => "-".to_owned(),
        us => format!("{}.{} ms", us / 1000, us % 1000 / 100),
    }
}

/// Formats an age in milliseconds.
pub fn age(ms: u64) -> String {
    let seconds = ms / 1000;
    match seconds {
        0..120 => format!("{seconds}s"),
        120..7200 => format!("{}m", seconds / 60),
        7200..172_800 => format!("{}h", seconds / 3600),
        _ => format!("{}d", seconds / 86_400),
    }
}

/// Formats packet loss: percentage and count.
fn loss(link: &Link) -> String {
    match (link.lost_packets, link.sent_packets) {
        (Some(lost), Some(sent)) => {
            let per_mille = lost.saturating_mul(1000) / sent.max(1);
            format!("{}.{} % ({lost})", per_mille / 10, per_mille % 10)
        }
        _ => "-".to_owned(),
    }
}

/// Formats a number of bytes with a unit.
pub fn bytes(n: u64) -> String {
    match n {
        0..10_000 => n.to_string(),
        10_000..10_000_000 => format!("{}k", n / 1000),
        10_000_000..10_000_000_000 => format!("{}M", n / 1_000_000),
        _ => format!("{}G", n / 1_000_000_000),
    }
}

fn both_directions(traffic: &Traffic) -> String {
    format!("{} / {}", bytes(traffic.sent), bytes(traffic.received))
}

fn transport(link: &Link) -> String {
    let Link { transport, via, .. } = link;
    if via.is_empty() {
        transport.clone()
    } else {
        format!("{transport} via {via}")
    }
}

/// Formats tables of all links, with the reasons for each; `datacenters`: from
/// `/v1/internal/federation`.
pub fn tables(datacenters: &[DatacenterLinks]) -> String {
    let head = |names: &[&str]| vec![names.iter().map(|n| (*n).to_owned()).collect::<Vec<_>>()];
    let mut lines = head(&[
        "Link",
        "Datacenter",
        "Gateway",
        "Transport",
        "State",
        "Use",
        "Dialled by",
        "Far end",
        "Up for",
        "RTT",
        "Lost",
        "MTU",
        "Migrations",
        "Fallbacks",
        "Skew",
    ]);
    let mut volume = head(&[
        "Link",
        "Datacenter",
        "Transport",
        "Calls",
        "Calls' bytes sent / received",
        "Gossip",
        "Relayed",
        "Packets",
        "Congestion",
        "Window",
        "Black holes",
    ]);
    let mut reasons = String::new();
    let mut explain = |line: String| reasons.extend([&*cell(&line), "\n"]);

    for DatacenterLinks { status, links } in datacenters {
        let datacenter = &status.datacenter;
        for link in links {
            let id = link.id.to_string();
            lines.push(vec![
                id.clone(),
                datacenter.clone(),
                link.gateway.clone(),
                transport(link),
                link.state.clone(),
                if link.chosen { "calls" } else { "-" }.to_owned(),
                if link.dialled { "us" } else { "them" }.to_owned(),
                link.remote.clone(),
                age(link.age_ms),
                milliseconds(link.rtt_us.unwrap_or(0)),
                loss(link),
                number(link.mtu_bytes),
                number(link.migrations),
                link.fallbacks.to_string(),
                link.clock_skew_ms
                    .map_or_else(|| "-".to_owned(), |ms| format!("{ms} ms")),
            ]);
            volume.push(vec![
                id.clone(),
                datacenter.clone(),
                transport(link),
                link.calls.to_string(),
                both_directions(&link.bytes.rpc),
                both_directions(&link.bytes.gossip),
                both_directions(&link.bytes.relay),
                number(link.sent_packets),
                number(link.congestion_events),
                link.cwnd_bytes.map_or_else(|| "-".to_owned(), bytes),
                number(link.black_holes),
            ]);

            let Link {
                reason, standing, ..
            } = link;
            explain(format!(
                "  {id}  {datacenter}, {}: {reason} ({standing})",
                transport(link)
            ));
            if link.fallbacks > 0 {
                let reason = &link.fallback_reason;
                let ago = age(link.fallback_ms.unwrap_or(0));
                explain(format!("     last fallback {ago} ago: {reason}"));
            }
            let error = &link.last_error;
            if !error.is_empty() {
                explain(format!("     last error: {error}"));
            }
        }
    }

    if lines.len() == 1 {
        return "no links\n".to_owned();
    }
    format!("{}\n{}\nWhy:\n{reasons}", columns(&lines), columns(&volume))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::client::document;

    #[test]
    fn what_is_not_known_is_a_dash() {
        let quic = json!({"ID": 1, "Gateway": "g", "Transport": "quic", "State": "up", "Chosen": true, "Dialled": true,
            "Remote": "10.0.0.1:443", "AgeMs": 5000, "RttUs": 20_500, "LostPackets": 15, "SentPackets": 1000, "MtuBytes": 1452,
            "Migrations": 0, "Fallbacks": 0, "ClockSkewMs": -3, "Reason": "UDP answered first, in 3 ms",
            "Standing": "the direct link", "Bytes": {"RPC": {"Sent": 12_345, "Received": 7}}});
        let tcp = json!({"ID": 2, "Gateway": "g", "Transport": "tcp", "State": "up", "Fallbacks": 2, "FallbackMs": 600_000,
            "FallbackReason": "quic: no answer to probes", "Reason": "r", "Standing": "s", "LastError": "closed by peer: \u{1b}[2J"});
        let text =
            tables(&[document(&json!({"Datacenter": "dc2", "Links": [quic, tcp]})).unwrap()]);
        let line = |n: usize| {
            text.lines()
                .nth(n)
                .unwrap()
                .split_whitespace()
                .collect::<Vec<_>>()
                .join(" ")
        };
        assert_eq!(
            line(1),
            "1 dc2 g quic up calls us 10.0.0.1:443 5s 20.5 ms 1.5 % (15) 1452 0 0 -3 ms"
        );
        assert_eq!(line(2), "2 dc2 g tcp up - them 0s - - - - 2 -");
        assert!(text.contains("12k / 7"), "{text}");
        assert!(
            text.contains("last fallback 10m ago: quic: no answer to probes"),
            "{text}"
        );
        assert!(
            text.contains("last error: closed by peer: \\x1b[2J\n"),
            "{text}"
        );
        assert_eq!(
            tables(&[document(&json!({"Datacenter": "dc1", "Links": []})).unwrap()]),
            "no links\n"
        );
    }
}
