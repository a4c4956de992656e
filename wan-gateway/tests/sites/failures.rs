//! Gateways that crash, restart, have the wrong certificate or send garbage.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use causeway_gateway_testkit::load::one_link;
use causeway_gateway_testkit::support::*;
use causeway_proto::federation::v1::GatewayState;
use causeway_proto::rejection::Reason;
use quinn::crypto::rustls::QuicClientConfig;
use tokio::io::AsyncReadExt;

const UNREACHABLE: &str = "Remote DC has no server currently reachable: no link to dc2 for ";

/// Waits until a gateway shows why it has no link.
async fn is_refused(datacenter: &TestDatacenter) {
    until("a refusal", || {
        datacenter
            .gateway()
            .statuses()
            .borrow()
            .iter()
            .any(|s| !s.last_error.is_empty())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_killed_gateway_is_unreachable_and_calls_in_flight_end() {
    let (_federation, one, two) = linked_pair().await;
    let channel = one.channel();
    let under_way = tokio::spawn(async move { send_request(&channel, NEVER, "dc2", "").await });
    until("the call arrives", || {
        two.toy.begun.load(Ordering::SeqCst) > 0
    })
    .await;
    two.kill().await;
    one.state("dc2", Some(GatewayState::Unreachable), TEST_TIMEOUT)
        .await;
    // Calls wait while the link is only suspect. They are refused as soon as the host rejects
    // connections.
    assert_eq!(
        send_request(&one.channel(), GET, "dc2", "")
            .await
            .unwrap_err()
            .0,
        Reason::Unreachable
    );
    let refusal = send_request(&one.channel(), GET, "dc2", "")
        .await
        .unwrap_err();
    assert!(
        refusal.0 == Reason::Unreachable && refusal.1.starts_with(UNREACHABLE),
        "{refusal:?}"
    );
    let refusal = under_way.await.unwrap().unwrap_err();
    assert_eq!(refusal.0, Reason::Unreachable);
}

/// Each gateway of dc2 is killed while it has the write, after the next one has linked. Only the
/// sixth one answers.
#[tokio::test(flavor = "multi_thread")]
async fn a_call_outlasts_many_broken_links() {
    const LAST: usize = 5;
    let federation = Federation::new(&["dc1", "dc2"]);
    let hub = federation.datacenter("dc1").start().await;
    let start_gateway = async |number: usize| {
        let name = format!("gateway-{number}");
        let mut plan = federation
            .datacenter("dc2")
            .outbound_only()
            .dials(&[hub.addr()])
            .with(|c| c.node_name = name.clone());
        plan.toy = Some(Arc::new(StubServer {
            datacenter: "dc2".into(),
            mute: (number < LAST).into(),
            ..StubServer::default()
        }));
        let gateway = plan.start().await;
        until("a link", || hub.is_up(&name, "quic")).await;
        gateway
    };
    let mut current = start_gateway(0).await;

    let channel = hub.channel();
    let mut write = request(APPLY, "dc2", "value");
    write
        .headers_mut()
        .insert("grpc-timeout", http::HeaderValue::from_static("300S"));
    let call = tokio::spawn(async move { read(channel.call(write).await.unwrap()).await });
    for number in 1..=LAST {
        until("the write arrives", || {
            current.toy.arrivals.load(Ordering::SeqCst) > 0 || call.is_finished()
        })
        .await;
        let next = start_gateway(number).await;
        std::mem::replace(&mut current, next).kill().await;
    }

    assert_eq!(call.await.unwrap(), Ok(("dc2".to_owned(), "value".into())));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_gateway_without_room_for_another_link_says_so() {
    let federation = Federation::new(&["dc1", "dc2", "dc3"]);
    let two = federation.datacenter("dc2").start().await;
    let three = federation.datacenter("dc3").start().await;
    let one = federation
        .datacenter("dc1")
        .dials(&[two.addr(), three.addr()])
        .with(|c| c.limits.connections = 1);
    let one = one.start().await;
    until("the limit as the reason", || {
        let datacenters = one.gateway().statuses();
        let datacenters = datacenters.borrow();
        datacenters
            .iter()
            .any(|s| s.last_error.contains("as many links as it may have"))
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_acceptor_that_restarts_is_dialled_again() {
    let (_federation, one, two) = linked_pair().await;
    let plan = two.kill().await;
    one.state("dc2", Some(GatewayState::Unreachable), TEST_TIMEOUT)
        .await;
    // Enough time for some failed dials, so that the backoff is at its maximum.
    tokio::time::sleep(Duration::from_secs(2)).await;
    let two = plan.start().await;
    tokio::join!(answered(&one, "dc2"), answered(&two, "dc1"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_quick_restart_of_the_acceptor_is_noticed_too() {
    let (_federation, one, two) = linked_pair().await;
    let two = two.kill().await.start().await;
    tokio::join!(answered(&one, "dc2"), answered(&two, "dc1"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_quick_restart_with_a_data_directory_is_noticed() {
    let federation = Federation::new(&["dc1", "dc2"]);
    let dir = Dir::new();
    let two = federation
        .datacenter("dc2")
        .with(|c| c.data_dir = Some(dir.0.clone()))
        .start()
        .await;
    let one = federation
        .datacenter("dc1")
        .outbound_only()
        .dials(&[two.addr()])
        .start()
        .await;
    one.linked("dc2").await;
    two.linked("dc1").await;
    let two = two.kill().await.start().await;
    tokio::join!(answered(&one, "dc2"), answered(&two, "dc1"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dialler_that_restarts_is_linked_again() {
    let (_federation, one, two) = linked_pair().await;
    let one = one.kill().await.start().await;
    tokio::join!(answered(&one, "dc2"), answered(&two, "dc1"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_polite_stop_is_seen() {
    let (_federation, one, two) = linked_pair().await;
    two.stop().await;
    one.state("dc2", Some(GatewayState::Unreachable), TEST_TIMEOUT)
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_datacenter_that_leaves_is_no_path() {
    let (_federation, one, mut two) = linked_pair().await;
    two.gateway.take().unwrap().leave().await;
    one.state("dc2", Some(GatewayState::Left), TEST_TIMEOUT)
        .await;
    assert_eq!(
        send_request(&one.channel(), GET, "dc2", "")
            .await
            .unwrap_err()
            .0,
        Reason::NoPath
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn who_does_not_belong_is_refused() {
    let federation = Federation::new(&["dc1", "dc2"]);
    let stranger = Federation::new(&["dc3"]);
    let two = federation.datacenter("dc2").start().await;
    let wrong_role = Plan::new("dc1", federation.server_material("dc1"))
        .dials(&[two.addr()])
        .start()
        .await;
    let other_authority = stranger
        .datacenter("dc3")
        .dials(&[two.addr()])
        .start()
        .await;
    let one = federation
        .datacenter("dc1")
        .dials(&[two.addr()])
        .with(|c| c.node_name = "good".into())
        .start()
        .await;
    one.linked("dc2").await;
    two.linked("dc1").await;
    for bad in [&wrong_role, &other_authority] {
        is_refused(bad).await;
        assert_eq!(
            send_request(&bad.channel(), GET, "dc2", "")
                .await
                .unwrap_err()
                .0,
            Reason::NoPath
        );
    }
    let datacenters = two.gateway().statuses().borrow().clone();
    let known: Vec<_> = datacenters
        .iter()
        .filter_map(|s| s.record.as_ref().map(|s| s.datacenter.as_str()))
        .collect();
    assert_eq!(known, ["dc2", "dc1"]);
    let gateways = &datacenters[1].record.as_ref().unwrap().gateways;
    assert_eq!(gateways.len(), 1, "{gateways:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn nonsense_on_streams_does_no_harm() {
    let (federation, _wan, one, two) = one_link().await;
    // A gateway with a valid certificate that sends garbage.
    let tls = causeway_certs::tls_config::wan_client(&federation.material("dc1"), Some("dc2"));
    let client = quinn::ClientConfig::new(Arc::new(QuicClientConfig::try_from(tls).unwrap()));
    let endpoint = quinn::Endpoint::client("127.0.0.1:0".parse().unwrap()).unwrap();
    let dial = async || {
        endpoint
            .connect_with(client.clone(), two.addr(), "gateway.dc2.consul")
            .unwrap()
            .await
            .unwrap()
    };
    let mut conn = dial().await;

    for n in 0..50_u8 {
        let nonsense: Vec<u8> = (0..2000_u32)
            .map(|i| (i.wrapping_mul(31) as u8) ^ n)
            .collect();
        // The gateway closes connections that do not identify themselves in time.
        let ((mut send, _recv), mut uni) = loop {
            if let (Ok(call), Ok(uni)) = (conn.open_bi().await, conn.open_uni().await) {
                break (call, uni);
            }
            conn = dial().await;
        };
        let _ = send.write_all(&nonsense[usize::from(n)..]).await;
        let _ = uni.write_all(&nonsense[usize::from(n)..]).await;
        let _ = uni.finish();
        let _ = conn.send_datagram(nonsense[..usize::from(n)].to_vec().into());
    }
    assert!(send_request(&one.channel(), GET, "dc2", "x").await.is_ok());
    assert!(send_request(&two.channel(), GET, "dc1", "x").await.is_ok());
    assert_eq!(
        two.toy.begun.load(Ordering::SeqCst),
        1,
        "nonsense reached the server"
    );
}

/// A gateway with a valid certificate opens streams without sending requests, while clients without
/// one begin hundreds of handshakes.
#[tokio::test(flavor = "multi_thread")]
async fn a_flood_of_streams_and_handshakes_keeps_nobody() {
    let (federation, one, two) = linked_pair().await;
    let endpoint = quinn::Endpoint::client("127.0.0.1:0".parse().unwrap()).unwrap();
    let client = |tls| quinn::ClientConfig::new(Arc::new(QuicClientConfig::try_from(tls).unwrap()));
    let good = client(causeway_certs::tls_config::wan_client(
        &federation.material("dc1"),
        Some("dc2"),
    ));
    let conn = endpoint
        .connect_with(good, two.addr(), "gateway.dc2.consul")
        .unwrap()
        .await
        .unwrap();
    let mut open = Vec::new();

    // QUIC's stream limit holds up the next stream.
    while let Ok(Ok((mut send, recv))) =
        tokio::time::timeout(Duration::from_secs(1), conn.open_bi()).await
    {
        // The gateway closes connections that do not identify themselves in time.
        if send.write_all(&[1]).await.is_err() {
            break;
        }
        open.push((send, recv));
        assert!(open.len() < 20_000, "streams without end");
    }

    let mut unis = Vec::new();
    while let Ok(Ok(mut uni)) = tokio::time::timeout(Duration::from_secs(1), conn.open_uni()).await
    {
        if uni.write_all(&[1]).await.is_err() {
            break;
        }
        unis.push(uni);
        assert!(unis.len() < 20_000, "streams without end");
    }

    // The clients run on a thread of their own, so that their part of the handshakes does not delay
    // the gateway.
    let stranger = Federation::new(&["dc1"]);
    let bad = client(causeway_certs::tls_config::wan_client(
        &stranger.material("dc1"),
        Some("dc2"),
    ));
    let to = two.addr();
    let storm = std::thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .unwrap();
        runtime.block_on(async move {
            let endpoint = quinn::Endpoint::client("127.0.0.1:0".parse().unwrap()).unwrap();
            let attempts = (0..200).map(|_| {
                endpoint
                    .connect_with(bad.clone(), to, "gateway.dc2.consul")
                    .unwrap()
            });
            // With TLS 1.3 a client may briefly consider itself connected.
            tokio::time::timeout(TEST_TIMEOUT, futures::future::join_all(attempts))
                .await
                .is_ok()
        })
    });
    while !storm.is_finished() {
        for (channel, to) in [(one.channel(), "dc2"), (two.channel(), "dc1")] {
            let asked =
                tokio::time::timeout(TEST_TIMEOUT, send_request(&channel, GET, to, "x")).await;
            assert!(asked.expect("an answer in time").is_ok());
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    assert!(storm.join().unwrap(), "handshakes without end");
    assert!(send_request(&one.channel(), GET, "dc2", "x").await.is_ok());
}

/// Two addresses occupy all slots for TCP handshakes, and reoccupy each one that they lose.
#[tokio::test(flavor = "multi_thread")]
async fn handshakes_that_never_end_keep_no_other_address_out() {
    let federation = Federation::new(&["dc1", "dc2"]);
    let two = federation
        .datacenter("dc2")
        .with(|config| config.limits.handshakes = 4)
        .start()
        .await;
    let to = two.addr();
    let opened = Arc::<AtomicUsize>::default();
    let mut greedy = tokio::task::JoinSet::new();

    for n in 0..32_u8 {
        let opened = Arc::clone(&opened);
        greedy.spawn(async move {
            loop {
                let socket = tokio::net::TcpSocket::new_v4().unwrap();
                socket
                    .bind(SocketAddr::from(([127, 0, 0, 2 + n % 2], 0)))
                    .unwrap();
                let Ok(mut stream) = socket.connect(to).await else {
                    continue;
                };
                opened.fetch_add(1, Ordering::SeqCst);
                // Sends nothing until the gateway closes the connection.
                let _ = stream.read(&mut [0]).await;
                // Leaves processor time to other tests.
                tokio::time::sleep(Duration::from_millis(200)).await;
            }
        });
    }
    until("all places are taken", || {
        opened.load(Ordering::SeqCst) >= 64
    })
    .await;
    let mut tls = causeway_certs::tls_config::wan_client(&federation.material("dc1"), Some("dc2"))
        .as_ref()
        .clone();
    tls.alpn_protocols = vec![b"causeway-wan-tcp/1".to_vec()];
    let tls = tokio_rustls::TlsConnector::from(Arc::new(tls));
    let mut done = 0;
    let mut refused = 0;
    let shaken = async {
        while done < 10 {
            let started = Instant::now();
            let stream = tokio::net::TcpStream::connect(to).await.unwrap();
            let name = "gateway.dc2.consul".try_into().unwrap();
            match tls.connect(name, stream).await {
                Ok(_) => done += 1,
                // The time limit of a handshake is 5 s, which a busy machine may exceed. An earlier
                // failure means that there was no slot.
                Err(_) if started.elapsed() < Duration::from_secs(5) => refused += 1,
                Err(_) => {}
            }
            assert!(
                refused < 10,
                "{refused} handshakes were refused, {done} were done"
            );
        }
    };
    tokio::time::timeout(Duration::from_secs(300), shaken)
        .await
        .expect("ten handshakes to be done");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_gateway_that_lies_about_its_datacenter_is_cut() {
    let federation = Federation::new(&["dc1", "dc2"]);
    let two = federation.datacenter("dc2").start().await;
    // The certificate is for dc1, the record names dc7.
    let liar = Plan::new("dc7", federation.material("dc1"))
        .dials(&[two.addr()])
        .start()
        .await;
    let one = federation
        .datacenter("dc1")
        .dials(&[two.addr()])
        .start()
        .await;
    one.linked("dc2").await;
    is_refused(&liar).await;
    assert_eq!(
        send_request(&two.channel(), GET, "dc7", "")
            .await
            .unwrap_err()
            .0,
        Reason::NoPath
    );
}
