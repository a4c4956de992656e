//! Status of links: transport and its reason, fallbacks, round trip, loss, MTU, bytes by class, and
//! traces on demand.

use std::path::Path;
use std::time::{Duration, Instant};

use causeway_gateway_testkit::load::through;
use causeway_gateway_testkit::support::*;
use causeway_proto::federation::v1::{LinkStatus, LinkTraffic};

fn links(dc: &TestDatacenter, datacenter: &str) -> Vec<LinkStatus> {
    let datacenters = dc.gateway().statuses();
    let datacenters = datacenters.borrow();
    let status = datacenters.iter().find(|s| {
        s.record
            .as_ref()
            .is_some_and(|s| s.datacenter == datacenter)
    });
    status.map_or_else(Vec::new, |s| s.links.clone())
}

/// The link that carries calls.
fn chosen(dc: &TestDatacenter, datacenter: &str) -> Option<LinkStatus> {
    links(dc, datacenter).into_iter().find(|l| l.chosen)
}

async fn chosen_is(
    dc: &TestDatacenter,
    datacenter: &str,
    what: &str,
    so: impl Fn(&LinkStatus) -> bool,
) -> LinkStatus {
    let end = Instant::now() + TEST_TIMEOUT;
    while Instant::now() < end {
        if let Some(link) = chosen(dc, datacenter).filter(|l| so(l)) {
            return link;
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    panic!("never {what}: {:#?}", links(dc, datacenter));
}

fn bytes(traffic: Option<LinkTraffic>) -> (u64, u64) {
    traffic.map_or((0, 0), |t| (t.sent, t.received))
}

#[tokio::test(flavor = "multi_thread")]
async fn a_link_tells_its_transport_and_a_fallback_its_reason() {
    let (_federation, wan, one, two) = through(|wan| {
        wan.delay(Duration::from_millis(20), Duration::ZERO);
        // A busy machine may delay QUIC, and TCP would win.
        wan.block_tcp(true);
    })
    .await;
    let quic = chosen_is(
        &one,
        "dc2",
        "a large MTU, a round trip and a small skew",
        |l| {
            let skew = l.clock_skew_ms.is_some_and(|ms| ms.abs() < 1000);
            l.mtu.is_some_and(|mtu| mtu > 1200) && l.rtt_us.is_some() && skew
        },
    )
    .await;
    assert_eq!(
        (
            quic.transport.as_str(),
            quic.gateway.as_str(),
            quic.state.as_str()
        ),
        ("quic", "gw-dc2", "up")
    );
    assert!(
        quic.reason.starts_with("UDP answered first, in "),
        "{quic:?}"
    );
    assert!(
        quic.dialled && quic.remote == wan.addr.to_string(),
        "{quic:?}"
    );
    // The emulator adds 40 ms.
    assert!(quic.rtt_us.unwrap() >= 38_000, "{quic:?}");
    assert!(
        quic.sent_packets.is_some_and(|n| n > 0) && quic.cwnd.is_some_and(|n| n > 0),
        "{quic:?}"
    );
    assert!(
        quic.lost_packets.is_some()
            && quic.congestion_events.is_some()
            && quic.black_holes == Some(0),
        "{quic:?}"
    );
    assert_eq!(
        (quic.migrations, quic.fallbacks, quic.fallback_ms),
        (Some(0), 0, None)
    );

    // Bytes by class at both ends. Gossip grows by itself.
    let theirs = chosen_is(&two, "dc1", "up", |_| true).await;
    assert!(
        !theirs.dialled && theirs.reason == "the other gateway dialled it by quic",
        "{theirs:?}"
    );
    for _ in 0..10 {
        send_request(&one.channel(), GET, "dc2", vec![7; 1000])
            .await
            .unwrap();
    }
    let after = chosen_is(&one, "dc2", "10 kB of calls, both ways", |l| {
        let (sent, received) = bytes(l.rpc);
        sent >= 10_000 && received >= 10_000 && bytes(l.gossip).0 > bytes(quic.gossip).0
    })
    .await;
    assert_eq!((bytes(after.relay), after.calls), ((0, 0), 10));
    chosen_is(&two, "dc1", "the same at the other end", |l| {
        bytes(l.rpc).1 >= 10_000
    })
    .await;

    // A NAT rebinding: the link survives, and both ends count a migration.
    wan.rebind();
    chosen_is(&two, "dc1", "another address", |l| {
        l.id == theirs.id && l.migrations.is_some_and(|n| n > 0)
    })
    .await;
    chosen_is(&one, "dc2", "a path that was proven", |l| {
        l.id == quic.id && l.migrations.is_some_and(|n| n > 0)
    })
    .await;

    // The standby link, which then takes over.
    wan.block_tcp(false);
    until("a TCP link that stands by", || {
        links(&one, "dc2")
            .iter()
            .any(|l| l.transport == "tcp" && l.state == "up")
    })
    .await;
    let standby = links(&one, "dc2")
        .into_iter()
        .find(|l| l.transport == "tcp")
        .unwrap();
    assert!(
        !standby.chosen && standby.reason.starts_with("stands by for QUIC"),
        "{standby:?}"
    );
    assert_eq!(standby.standing, "stands by: a direct link by QUIC works");
    assert_eq!(
        (
            standby.lost_packets,
            standby.mtu,
            standby.cwnd,
            standby.migrations
        ),
        (None, None, None, None)
    );
    wan.block_udp(true);
    let tcp = chosen_is(&one, "dc2", "a fallback", |l| {
        l.transport == "tcp" && l.fallbacks == 1
    })
    .await;
    assert_eq!(
        (tcp.reason.as_str(), tcp.fallback_reason.as_str()),
        ("quic: no answer to probes", tcp.reason.as_str())
    );
    assert!(tcp.fallback_ms.is_some_and(|ms| ms > 0), "{tcp:?}");
    let theirs = chosen_is(&two, "dc1", "a fallback", |l| {
        l.transport == "tcp" && l.fallbacks == 1
    })
    .await;
    assert_eq!(theirs.fallback_reason, "quic: no answer to probes");
    // Back to QUIC; the fallback stays counted.
    wan.block_udp(false);
    let back = chosen_is(&one, "dc2", "QUIC again", |l| l.transport == "quic").await;
    assert_eq!(
        (back.fallbacks, back.fallback_reason.as_str()),
        (1, "quic: no answer to probes")
    );
    assert!(back.reason.starts_with("UDP answer"), "{back:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn where_udp_is_blocked_from_the_first_the_link_says_so() {
    let (_federation, _wan, one, _two) = through(|wan| wan.block_udp(true)).await;
    let tcp = chosen_is(&one, "dc2", "a fallback", |l| l.fallbacks == 1).await;
    assert_eq!(tcp.transport, "tcp");
    assert!(
        tcp.reason.starts_with("quic: no answer within ") && tcp.reason.contains("; tcp answered"),
        "{tcp:?}"
    );
    assert_eq!(tcp.fallback_reason, tcp.reason);
    // QUIC is retried, and the status shows why it fails.
    let tried = chosen_is(&one, "dc2", "an error of QUIC", |l| {
        !l.last_error.is_empty()
    })
    .await;
    assert!(tried.last_error.starts_with("quic: "), "{tried:?}");
}

/// Number of traces in a directory, and the size of the largest.
fn traces(dir: &Path) -> (usize, u64) {
    let sizes: Vec<u64> = std::fs::read_dir(dir)
        .into_iter()
        .flatten()
        .flatten()
        .filter(|e| e.file_name().to_string_lossy().ends_with(".sqlog"))
        .map(|e| e.metadata().unwrap().len())
        .collect();
    (sizes.len(), sizes.into_iter().max().unwrap_or(0))
}

#[tokio::test(flavor = "multi_thread")]
async fn connections_are_traced_on_demand() {
    let federation = Federation::new(&["dc1", "dc2"]);
    let here = federation.dir.0.join("here");
    let there = federation.dir.0.join("there");
    let from_start = there.clone();
    let two = federation
        .datacenter("dc2")
        .with(|c| c.qlog_dir = Some(from_start))
        .start()
        .await;
    let one = federation
        .datacenter("dc1")
        .outbound_only()
        .dials(&[two.addr()])
        .start()
        .await;
    one.linked("dc2").await;

    let old = chosen_is(&one, "dc2", "up", |l| l.transport == "quic").await;
    until("a trace of what came in", || traces(&there).1 > 500).await;
    assert_eq!(traces(&here), (0, 0));

    // Enabled on a live link: the link is replaced, and calls continue.
    one.gateway().set_qlog(Some(here.clone()));
    chosen_is(&one, "dc2", "another link", |l| {
        l.transport == "quic" && l.id != old.id
    })
    .await;
    send_request(&one.channel(), GET, "dc2", "x").await.unwrap();
    until("a trace of what was dialled", || traces(&here).1 > 2000).await;
    one.gateway().set_qlog(None);

    // A dial that lost its race leaves a short trace.
    let mut text = String::new();
    until("a trace whose last record is written", || {
        let files = std::fs::read_dir(&here)
            .unwrap()
            .map(|e| std::fs::read_to_string(e.unwrap().path()).unwrap());
        text = files.max_by_key(String::len).unwrap();
        text.ends_with('\n') && text.contains("recovery:metrics_updated")
    })
    .await;
    let mut records = text.split_terminator('\n');
    let first = records.next().unwrap();
    assert!(
        first.starts_with("\u{1e}{") && first.contains("\"qlog_version\""),
        "{first}"
    );
    assert!(records.clone().count() > 5, "{text}");
    assert!(
        records.all(|r| r.starts_with("\u{1e}{") && r.ends_with('}')),
        "{text}"
    );
    assert!(!text.contains("causeway.kv"), "no payload in traces");
}
