//! Links where UDP is blocked, from the start or later, and where only an HTTP proxy reaches the
//! outside.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use causeway_gateway::Proxy;
use causeway_gateway_testkit::load::{standby, through};
use causeway_gateway_testkit::support::*;
use causeway_gateway_testkit::wan::{ConnectProxy, ProxyBehaviour, Wan};
use causeway_testkit::disturbance::assert_timely;
use http_body_util::BodyExt;

async fn on(dc: &TestDatacenter, datacenter: &str, expected: &str) {
    until(&format!("{datacenter} by {expected}"), || {
        dc.path(datacenter) == expected
    })
    .await;
}

async fn both_ways(one: &TestDatacenter, two: &TestDatacenter) {
    for (from, to) in [(one, "dc2"), (two, "dc1")] {
        let answer = send_request(&from.channel(), GET, to, "x").await;
        assert!(matches!(&answer, Ok((by, _)) if by == to), "{answer:?}");
    }
}

/// Opens a flow to a datacenter, whose service sends back what it gets.
async fn flow(from: &TestDatacenter, to: &str) -> Result<(), String> {
    let flow = from
        .channel()
        .call(request(causeway_proto::tunnel::OPEN, to, "select 1"))
        .await
        .unwrap();
    let refusal = format!("{:?}", flow.headers().get("grpc-message"));
    let answer = flow
        .into_body()
        .collect()
        .await
        .map_err(|broken| broken.to_string())?;
    if answer.to_bytes() == "select 1" {
        Ok(())
    } else {
        Err(refusal)
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn where_udp_is_blocked_from_the_start_tcp_carries_all() {
    let federation = Federation::new(&["dc1", "dc2"]);
    let two = federation.hub().await;
    let wan = Wan::to(two.addr()).await;
    wan.block_udp(true);
    wan.delay(Duration::from_millis(20), Duration::ZERO);
    let one = federation
        .datacenter("dc1")
        .outbound_only()
        .dials(&[wan.addr])
        .start()
        .await;
    one.linked("dc2").await;
    two.linked("dc1").await;
    on(&one, "dc2", "tcp").await;
    on(&two, "dc1", "tcp").await;
    both_ways(&one, &two).await;
    // Six megabytes each way, more than the pipes and windows hold at once.
    let big = vec![7_u8; 6 << 20];
    let (_, answer) = send_request(&one.channel(), GET, "dc2", big.clone())
        .await
        .unwrap();
    assert!(answer == big, "{} bytes came back", answer.len());
    let (_, answer) = send_request(&two.channel(), GET, "dc1", big.clone())
        .await
        .unwrap();
    assert!(answer == big, "{} bytes came back", answer.len());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_call_given_up_over_tcp_is_given_up_at_the_far_end_too() {
    let (_federation, _wan, one, two) = through(|wan| wan.block_udp(true)).await;
    let mut view = one
        .channel()
        .call(request(SUBSCRIBE, "dc2", ""))
        .await
        .unwrap()
        .into_body();
    for _ in 0..5 {
        assert!(view.frame().await.unwrap().unwrap().is_data());
    }
    drop(view);
    until("the view's end at the server", || {
        two.toy.dropped.load(Ordering::SeqCst) == 1
    })
    .await;
    let channel = one.channel();
    let never = tokio::spawn(async move { send_request(&channel, NEVER, "dc2", "").await.is_ok() });
    until("the call at the server", || {
        two.toy.begun.load(Ordering::SeqCst) == 2
    })
    .await;
    never.abort();
    until("the call's end at the server", || {
        two.toy.dropped.load(Ordering::SeqCst) == 2
    })
    .await;
}

#[test]
fn udp_that_dies_fails_no_read_and_is_taken_up_again() {
    repeat_if_stalled(async || {
        let (_federation, wan, one, two) =
            through(|wan| wan.delay(Duration::from_millis(5), Duration::from_millis(2))).await;
        on(&one, "dc2", "quic").await;
        standby(&one, &two).await;
        let since = Instant::now();
        let mut failed = Vec::new();

        for n in 0..200 {
            if n == 50 {
                wan.block_udp(true);
            }
            let (channel, back) = if n % 2 == 0 {
                (one.channel(), "dc2")
            } else {
                (two.channel(), "dc1")
            };
            match tokio::time::timeout(TEST_TIMEOUT, send_request(&channel, GET, back, "x")).await {
                Ok(Ok(_)) => {}
                other => failed.push((n, format!("{other:?}"))),
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        assert_timely(
            failed.is_empty(),
            has_stalled(since),
            format_args!("{failed:?}"),
        );

        on(&one, "dc2", "tcp").await;
        // QUIC itself has given up by then, so that the gateway has to dial again.
        tokio::time::sleep(Duration::from_secs(7)).await;
        both_ways(&one, &two).await;
        flow(&one, "dc2").await.unwrap();
        wan.block_udp(false);
        on(&one, "dc2", "quic").await;
        on(&two, "dc1", "quic").await;
        both_ways(&one, &two).await;

        // The links have theirs: the next handshake is for flows.
        let handshakes = wan.handshakes();
        let end = Instant::now() + TEST_TIMEOUT;
        while wan.handshakes() == handshakes {
            assert!(Instant::now() < end, "flows stay on TCP");
            flow(&one, "dc2").await.unwrap();
        }
    });
}

/// The first connection of a program to the other datacenter, before the gateways know that UDP is
/// lost. Only dc1 can dial.
#[test]
fn a_flow_that_begins_as_udp_dies_is_carried_over_tcp() {
    repeat_if_stalled(async || {
        for from in ["dc1", "dc2"] {
            let (_federation, wan, one, two) = through(|_| {}).await;
            on(&one, "dc2", "quic").await;
            standby(&one, &two).await;
            let (datacenter, to) = if from == "dc1" {
                (&one, "dc2")
            } else {
                (&two, "dc1")
            };
            let since = Instant::now();
            wan.block_udp(true);
            let answer = tokio::time::timeout(TEST_TIMEOUT, flow(datacenter, to))
                .await
                .expect("an answer");
            assert_timely(
                answer.is_ok(),
                has_stalled(since),
                format_args!("from {from}: {answer:?}"),
            );
        }
    });
}

#[tokio::test(flavor = "multi_thread")]
async fn a_tcp_link_that_breaks_is_made_anew() {
    let (_federation, wan, one, two) = through(|wan| wan.block_udp(true)).await;
    let before = wan.tcp_connections();
    wan.cut_tcp();
    until("a new TCP connection", || wan.tcp_connections() > before).await;
    // The two ends adopt the new connection at different times.
    answered(&one, "dc2").await;
    answered(&two, "dc1").await;
    on(&one, "dc2", "tcp").await;
    on(&two, "dc1", "tcp").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn through_a_proxy_with_and_without_a_password() {
    let federation = Federation::new(&["dc1", "dc2"]);
    let two = federation.hub().await;
    for (expected, user) in [(None, ""), (Some("am9lOnNAY3JldA=="), "joe:s%40cret@")] {
        let proxy = ConnectProxy::start(expected, two.addr()).await;
        let url = format!("http://{user}{}", proxy.addr);
        let one = federation
            .datacenter("dc1")
            .outbound_only()
            // Nothing listens there; the proxy ignores the address.
            .with(|c| c.peers = vec!["127.0.0.1:9".into()])
            .with(|c| c.egress.proxy = Some(Proxy::parse(&url, "").unwrap()))
            .start()
            .await;
        one.linked("dc2").await;
        on(&one, "dc2", "proxy").await;
        // The other end may still show the gateway of the previous iteration.
        answered(&one, "dc2").await;
        answered(&two, "dc1").await;
        assert!(proxy.opened.load(Ordering::SeqCst) > 0);
        one.stop().await;
    }
}

/// Gateways wait for a proxy that takes a second to open a tunnel. Their tunnels also survive a
/// proxy with an idle timeout of five seconds, less than real proxies have, while there are no
/// calls.
#[tokio::test(flavor = "multi_thread")]
async fn a_slow_proxy_and_one_that_ends_idle_tunnels() {
    let federation = Federation::new(&["dc1", "dc2"]);
    let two = federation.hub().await;
    let manners = ProxyBehaviour {
        slow: Duration::from_secs(1),
        idle: Some(Duration::from_secs(5)),
    };
    let proxy = ConnectProxy::with(None, two.addr(), manners).await;
    let one = federation
        .datacenter("dc1")
        .outbound_only()
        .with(|c| c.peers = vec!["127.0.0.1:9".into()])
        .with(|c| {
            c.egress.proxy = Some(Proxy::parse(&format!("http://{}", proxy.addr), "").unwrap())
        })
        .start()
        .await;
    one.linked("dc2").await;
    two.linked("dc1").await;
    both_ways(&one, &two).await;
    let opened = proxy.opened.load(Ordering::SeqCst);
    tokio::time::sleep(Duration::from_secs(8)).await;
    assert_eq!(
        proxy.ended.load(Ordering::SeqCst),
        0,
        "an idle tunnel of ours was ended"
    );
    assert_eq!(
        proxy.opened.load(Ordering::SeqCst),
        opened,
        "and none was opened anew"
    );
    both_ways(&one, &two).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_wrong_password_is_named_and_not_shown() {
    let federation = Federation::new(&["dc1", "dc2"]);
    let proxy = ConnectProxy::start(Some("am9lOnNAY3JldA=="), "127.0.0.1:9".parse().unwrap()).await;
    let url = format!("http://joe:wrongone@{}", proxy.addr);
    let datacenter = federation
        .datacenter("dc1")
        .outbound_only()
        // Nothing listens there.
        .with(|c| c.peers = vec!["127.0.0.1:9".into()])
        .with(|c| c.egress.proxy = Some(Proxy::parse(&url, "").unwrap()))
        .start()
        .await;
    let mut datacenters = datacenter.gateway().statuses();
    let reported = tokio::time::timeout(
        TEST_TIMEOUT,
        datacenters.wait_for(|datacenters| {
            datacenters
                .iter()
                .any(|s| s.local && s.last_error.contains("refuses the user or password"))
        }),
    )
    .await;
    let listed = format!("{:?}", reported.expect("no word of the password").unwrap());
    assert!(!listed.contains("wrongone"), "{listed}");
    assert_eq!(proxy.opened.load(Ordering::SeqCst), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn either_end_can_turn_quic_off() {
    for at_hub in [false, true] {
        let federation = Federation::new(&["dc1", "dc2"]);
        let two = federation
            .datacenter("dc2")
            .with(|c| c.transports.quic = !at_hub)
            .start()
            .await;
        let one = federation
            .datacenter("dc1")
            .outbound_only()
            .dials(&[two.addr()]);
        let one = one.with(|c| c.transports.quic = at_hub).start().await;
        on(&one, "dc2", "tcp").await;
        answered(&two, "dc1").await;
        let found = one.gateway().doctor(None).await.unwrap();
        let udp = found.iter().find(|it| it.name == "udp").unwrap();
        let reason = if at_hub {
            "no answer"
        } else {
            "gateway.transports"
        };
        assert!(udp.summary.contains(reason), "{udp:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_websocket_opens_only_while_its_address_is_advertised() {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    let federation = Federation::new(&["dc1", "dc2"]);
    let hub = federation.hub().await;
    let request = "GET / HTTP/1.1\r\nHost: hub\r\nConnection: upgrade\r\nUpgrade: websocket\r\n\
                   Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\n\r\n";
    for (address, status) in [("hub.test:443", "501"), ("wss://hub.test", "101")] {
        hub.gateway().move_to(vec![address.to_owned()]).await;
        let mut stream = tokio::net::TcpStream::connect(hub.addr()).await.unwrap();
        stream.write_all(request.as_bytes()).await.unwrap();
        // The gateway also ends a WebSocket in which no handshake follows.
        let mut response = String::new();
        tokio::time::timeout(TEST_TIMEOUT, stream.read_to_string(&mut response))
            .await
            .unwrap()
            .unwrap();
        assert_eq!(response.split(' ').nth(1), Some(status));
    }
}
