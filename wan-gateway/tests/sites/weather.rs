//! Links over a network that fails for a while: no call fails or hangs. `benches/outages` measures
//! latencies.

use std::net::{Ipv4Addr, SocketAddr};
use std::time::{Duration, Instant};

use causeway_gateway_testkit::load::*;
use causeway_gateway_testkit::scenes::{self, pass};
use causeway_gateway_testkit::support::*;
use causeway_gateway_testkit::wan::{Direction, Wan};
use causeway_proto::rejection::Reason;
use causeway_testkit::disturbance::assert_timely;
use http_body_util::BodyExt;

#[test]
fn a_blackout_of_three_seconds_fails_nothing_and_ends_no_view() {
    repeat_if_stalled(async || {
        scenes::blackout().await.assert_no_failures();
    });
}

#[test]
fn a_nat_that_forgets_fails_no_call() {
    repeat_if_stalled(async || {
        scenes::nat_forgets(5).await.assert_no_failures();
    });
}

#[test]
fn udp_that_dies_fails_no_call() {
    repeat_if_stalled(async || {
        scenes::udp_dies().await.0.assert_no_failures();
    });
}

/// The other end repeats its old acknowledgements until QUIC times out there.
#[test]
fn a_link_that_only_receives_is_suspected_before_the_other_end_times_out() {
    repeat_if_stalled(async || {
        let (_federation, wan, one, two) = one_link().await;
        let reads = Load::start(both(&one, &two), ms(20));
        pass(ms(500)).await;
        let started = Instant::now();
        wan.block_direction(Some(Direction::Out));
        until("a suspected link", || {
            !one.is_up(&two.plan.config.node_name, "quic")
        })
        .await;

        let statuses = two.gateway().statuses().borrow().clone();
        let is_open = statuses.iter().any(|status| !status.links.is_empty());
        assert_timely(
            is_open,
            has_stalled(started),
            "the other end timed out first",
        );
        reads.end().await;
    });
}

#[test]
fn bursts_of_loss_disconnect_nobody() {
    repeat_if_stalled(async || {
        let (_federation, wan, one, two) = pair_over_quic().await;
        wan.delay(ms(150), Duration::ZERO);
        pass(ms(1500)).await;
        let links = wan.handshakes();
        wan.burst_loss(100, 20.0);
        let mut view = two
            .channel()
            .call(request(SUBSCRIBE, "dc1", ""))
            .await
            .unwrap()
            .into_body();
        let load = Load::start(both(&one, &two), ms(20));
        let end = Instant::now() + watch_time(12);
        while Instant::now() < end {
            // Reads the view, as it would stall with full windows.
            let frame = tokio::time::timeout(TEST_TIMEOUT, view.frame())
                .await
                .expect("the view hangs");
            assert!(
                frame.expect("the view ended").unwrap().is_data(),
                "the view broke"
            );
        }
        let figures = load.end().await;
        figures.assert_no_failures();
        figures.assert_same_link(&wan, links);
    });
}

#[tokio::test(flavor = "multi_thread")]
async fn loss_during_the_handshake_never_wedges() {
    let federation = Federation::new(&["dc1", "dc2"]);
    let two = federation.hub().await;
    let wan = Wan::to(two.addr()).await;
    wan.delay(RTT / 2, Duration::ZERO);
    wan.block_tcp(true);
    wan.loss(300);
    let one = federation
        .datacenter("dc1")
        .outbound_only()
        .dials(&[wan.addr])
        .start()
        .await;
    one.linked("dc2").await;
    answered(&one, "dc2").await;
    wan.loss(0);
    answered(&two, "dc1").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn udp_that_is_half_blocked_or_too_narrow_is_left_for_tcp() {
    // UDP passes the first flight only, the whole handshake and a little more, or only packets
    // smaller than QUIC's first ones.
    for (passes, mtu) in [(3, 1500), (25, 1500), (1 << 40, 1220)] {
        let federation = Federation::new(&["dc1", "dc2"]);
        let two = federation.hub().await;
        let wan = Wan::to(two.addr()).await;
        wan.delay(RTT / 2, Duration::ZERO);
        wan.half_block_udp(passes);
        wan.mtu(mtu);
        let one = federation
            .datacenter("dc1")
            .outbound_only()
            .dials(&[wan.addr])
            .start()
            .await;
        until("TCP", || one.path("dc2") == "tcp").await;
        answered(&one, "dc2").await;
        answered(&two, "dc1").await;
    }
}

#[test]
fn a_narrow_path_without_icmp_carries_quic_and_tcp_segments_are_small() {
    repeat_if_stalled(async || {
        let (_federation, wan, one, two) = pair().await;
        wan.mtu(1280);
        let load = Load::start(both(&one, &two), ms(20));
        let big = vec![7_u8; 300_000];
        let (_, answer) = send_request(&one.channel(), GET, "dc2", big.clone())
            .await
            .unwrap();
        assert_eq!(answer.len(), big.len());
        pass(ms(500)).await;
        load.end().await.assert_no_failures();
        until("QUIC carries", || one.path("dc2") == "quic").await;
        // The listener at the peer's address sees the segment size that the gateway asks for.
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let plan = one.stop().await.dials(&[listener.local_addr().unwrap()]);
        let _one = plan.start().await;
        let (stream, _) = tokio::time::timeout(TEST_TIMEOUT, listener.accept())
            .await
            .unwrap()
            .unwrap();
        let segment = socket2::SockRef::from(&stream).tcp_mss().unwrap();
        assert!(segment <= 1160, "{segment}");
    });
}

#[test]
fn one_of_two_gateways_killed_fails_no_read() {
    repeat_if_stalled(async || {
        scenes::gateway_killed().await.assert_no_failures();
    });
}

#[test]
fn datacenters_that_dial_each_other_at_once_are_linked_and_stay_so() {
    repeat_if_stalled(async || {
        let federation = Federation::new(&["dc1", "dc2"]);
        let free = || SocketAddr::from(([127, 0, 0, 1], free_port(Ipv4Addr::LOCALHOST.into())));
        let here = free();
        let there = free();
        let to_one = Wan::to(here).await;
        let to_two = Wan::to(there).await;
        for wan in [&to_one, &to_two] {
            wan.delay(RTT / 2, Duration::ZERO);
        }

        let plan = |dc: &str, listen, out: &Wan, own: &Wan| {
            let advertise = vec![own.addr.to_string()];
            federation
                .datacenter(dc)
                .dials(&[out.addr])
                .with(|c| (c.listen, c.advertise) = (Some(listen), advertise))
        };
        let one = plan("dc1", here, &to_two, &to_one);
        let two = plan("dc2", there, &to_one, &to_two);
        let (one, two) = tokio::join!(one.start(), two.start());
        one.linked("dc2").await;
        two.linked("dc1").await;

        let load = Load::start(both(&one, &two), ms(20));
        // Links that keep replacing each other would cause dials without end.
        let dials = || to_one.handshakes() + to_two.handshakes();
        let mut last = dials();
        let mut since = Instant::now();
        until("no more dials", || {
            if dials() != last {
                last = dials();
                since = Instant::now();
            }
            since.elapsed() > Duration::from_secs(2)
        })
        .await;
        load.end().await.assert_no_failures();

        // One end crashes and returns while the other one still considers the old connection alive.
        let one = one.kill().await.start().await;
        answered(&one, "dc2").await;
        answered(&two, "dc1").await;
    });
}

#[tokio::test(flavor = "multi_thread")]
async fn a_gateway_that_was_killed_is_refused() {
    let (_federation, _wan, one, two) = pair().await;
    standby(&one, &two).await;
    two.kill().await;
    // The first call is in flight when the gateway notices the failure.
    for _ in 0..20 {
        assert_eq!(
            send_request(&one.channel(), GET, "dc2", "")
                .await
                .unwrap_err()
                .0,
            Reason::Unreachable
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn row21_a_link_heals_after_a_long_outage() {
    let (_federation, wan, one, two) = pair().await;
    wan.blackout(true);
    // QUIC times out after six seconds of silence.
    pass(ms(8300)).await;
    assert_eq!(
        send_request(&one.channel(), GET, "dc2", "")
            .await
            .unwrap_err()
            .0,
        Reason::Unreachable
    );
    wan.blackout(false);
    tokio::join!(answered(&one, "dc2"), answered(&two, "dc1"));
}

#[tokio::test(flavor = "multi_thread")]
async fn junk_disturbs_no_link() {
    let (_federation, _wan, one, two) = pair().await;
    let socket = tokio::net::UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let mut sent = 0_u32;
    for (channel, to) in both(&one, &two).into_iter().cycle().take(50) {
        // Invalid packets that begin like QUIC's first one, each with its own connection ID.
        for _ in 0..200 {
            let mut packet = [0_u8; 1200];
            packet[..6].copy_from_slice(&[0xc3, 0, 0, 0, 1, 8]);
            packet[6..10].copy_from_slice(&sent.to_be_bytes());
            packet[14] = 8;
            let _ = socket.send_to(&packet, two.addr()).await;
            sent += 1;
        }
        let answer = send_request(&channel, GET, to, "x").await;
        assert!(answer.is_ok(), "after {sent} packets of junk: {answer:?}");
    }
}
