//! Calls between datacenters over real sockets.

use std::sync::atomic::Ordering;
use std::time::Instant;

use bytes::Bytes;
use causeway_gateway::link::DRAIN_IDLE_TIMEOUT;
use causeway_gateway_testkit::load::{one_link, standby};
use causeway_gateway_testkit::support::*;
use causeway_gateway_testkit::wan::Wan;
use causeway_proto::access::DerivedToken;
use causeway_proto::channel::{Channel, Request};
use causeway_proto::rejection::Reason;
use futures::StreamExt;
use http::HeaderValue;
use http_body::Frame;
use http_body_util::{BodyExt, BodyStream, StreamBody};
use tonic::body::Body;

#[tokio::test(flavor = "multi_thread")]
async fn calls_both_ways_over_one_connection() {
    let (_federation, one, two) = linked_pair().await;
    let from_one = one.channel();
    let from_two = two.channel();
    assert_eq!(
        send_request(&from_one, GET, "dc2", "hello").await.unwrap(),
        ("dc2".into(), "hello".into())
    );
    assert_eq!(
        send_request(&from_two, GET, "dc1", "back").await.unwrap(),
        ("dc1".into(), "back".into())
    );
    assert!(gateway_of(&two.toy, "dc1") && gateway_of(&one.toy, "dc2"));
    assert!(!gateway_of(&two.toy, "dc2"));
}

#[tokio::test(flavor = "multi_thread")]
async fn headers_cross_and_hops_count() {
    let (_federation, one, two) = linked_pair().await;
    let mut call = request(GET, "dc2", "x");
    let trace = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";
    call.headers_mut()
        .insert("traceparent", HeaderValue::from_static(trace));
    call.headers_mut()
        .insert("causeway-token", HeaderValue::from_static("secret"));
    call.headers_mut()
        .insert("causeway-hops", HeaderValue::from_static("1"));
    read(one.channel().call(call).await.unwrap()).await.unwrap();
    let headers = two.toy.last_headers.lock().unwrap().clone();
    assert_eq!(headers["traceparent"], trace);
    assert_eq!(
        headers["causeway-token"],
        DerivedToken::new("secret", "dc2").to_text()
    );
    assert_eq!(headers["causeway-hops"], "2");
}

#[tokio::test(flavor = "multi_thread")]
async fn large_bodies_both_ways() {
    let (_federation, one, _two) = linked_pair().await;
    for size in [0, 1, 1 << 20, 9 << 20] {
        let body = Bytes::from((0..size).map(|i| (i % 251) as u8).collect::<Vec<_>>());
        let (_, back) = send_request(&one.channel(), GET, "dc2", body.clone())
            .await
            .unwrap();
        assert!(back == body, "{size} bytes came back as {}", back.len());
    }
    let refused = send_request(&one.channel(), GET, "dc2", vec![0; (16 << 20) + 1]).await;
    assert!(refused.is_err(), "over the limit");
}

/// Pieces of a slow response: together they take longer than an idle link is kept once it is
/// replaced.
const CHUNK_COUNT: usize = 120;
static CHUNK: [u8; 32 << 10] = [7; 32 << 10];

/// Servers that send their answers to reads slowly, as a thin line does.
fn slowly(servers: Channel, _: &str) -> Channel {
    Channel::from_fn(move |request: Request| {
        let servers = servers.clone();
        async move {
            let is_read = request.uri().path() == GET;
            let (head, mut body) = servers.call(request).await?.into_parts();
            if is_read {
                let chunks = futures::stream::iter(0..CHUNK_COUNT).then(|_| async {
                    tokio::time::sleep(DRAIN_IDLE_TIMEOUT * 12 / 10 / CHUNK_COUNT as u32).await;
                    Ok(Frame::data(Bytes::from_static(&CHUNK)))
                });
                body = Body::new(StreamBody::new(chunks.chain(BodyStream::new(body))));
            }
            Ok(http::Response::from_parts(head, body))
        }
    })
}

#[tokio::test(flavor = "multi_thread")]
async fn a_long_response_outlives_the_replacement_of_its_link() {
    let federation = Federation::new(&["dc1", "dc2"]);
    let two = Plan {
        wrap: Some(slowly),
        ..federation.datacenter("dc2")
    }
    .start()
    .await;
    let one = federation
        .datacenter("dc1")
        .outbound_only()
        .dials(&[two.addr()])
        .start()
        .await;
    until("a link over QUIC", || one.is_up("gw-dc2", "quic")).await;
    let response = one.channel().call(request(GET, "dc2", "")).await.unwrap();
    // Links are replaced to be traced.
    one.gateway()
        .set_qlog(Some(federation.dir.0.join("traces")));
    let (_, body) = read(response).await.unwrap();
    assert_eq!(body.len(), CHUNK_COUNT * CHUNK.len());
}

#[tokio::test(flavor = "multi_thread")]
async fn two_hundred_calls_at_once() {
    let (_federation, one, two) = linked_pair().await;
    let mut calls = tokio::task::JoinSet::new();
    for n in 0..200_u32 {
        let (channel, dc) = if n % 2 == 0 {
            (one.channel(), "dc2")
        } else {
            (two.channel(), "dc1")
        };
        calls.spawn(async move {
            (
                n,
                send_request(&channel, GET, dc, Bytes::copy_from_slice(&n.to_be_bytes())).await,
            )
        });
    }
    while let Some(done) = calls.join_next().await {
        let (n, answer) = done.unwrap();
        assert_eq!(answer.unwrap().1, Bytes::copy_from_slice(&n.to_be_bytes()));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_view_streams_and_its_end_is_seen_at_the_far_end() {
    let (_federation, _wan, one, two) = one_link().await;
    let response = one
        .channel()
        .call(request(SUBSCRIBE, "dc2", ""))
        .await
        .unwrap();
    let mut body = response.into_body();
    let mut got = Vec::new();
    while got.len() < 40 {
        got.extend_from_slice(&body.frame().await.unwrap().unwrap().into_data().unwrap());
    }
    assert_eq!(&got[..12], &[0, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0, 2]);
    assert_eq!(two.toy.dropped.load(Ordering::SeqCst), 0);
    drop(body);
    until("the stream is dropped at the far end", || {
        two.toy.dropped.load(Ordering::SeqCst) == 1
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_call_that_is_dropped_before_its_answer_is_dropped_at_the_far_end() {
    let (_federation, _wan, one, two) = one_link().await;
    let channel = one.channel();
    let call = tokio::spawn(async move { channel.call(request(NEVER, "dc2", "")).await });
    until("the call arrives", || {
        two.toy.begun.load(Ordering::SeqCst) == 1
    })
    .await;
    call.abort();
    until("the call is dropped at the far end", || {
        two.toy.dropped.load(Ordering::SeqCst) == 1
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deadline_ends_a_call_at_both_ends() {
    let (_federation, _wan, one, two) = one_link().await;
    let started = || two.toy.begun.load(Ordering::SeqCst);
    let dropped = || two.toy.dropped.load(Ordering::SeqCst);
    // A call may time out before it arrives.
    let end = Instant::now() + TEST_TIMEOUT;
    while started() == 0 {
        assert!(Instant::now() < end, "no call gets there");
        let mut call = request(NEVER, "dc2", "");
        call.headers_mut()
            .insert("grpc-timeout", HeaderValue::from_static("100m"));
        let refusal = read(one.channel().call(call).await.unwrap())
            .await
            .unwrap_err();
        assert!(matches!(refusal.0, Reason::Deadline), "{refusal:?}");
    }
    until("dropped at the far end", || started() == dropped()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn what_does_not_cross_and_where_there_is_no_path() {
    let (_federation, one, two) = linked_pair().await;
    let channel = one.channel();
    let refusal = |path: &'static str, dc: &'static str| {
        let channel = channel.clone();
        async move { send_request(&channel, path, dc, "").await.unwrap_err() }
    };
    assert_eq!(
        refusal(GET, "dc9").await,
        (Reason::NoPath, "No path to datacenter".into())
    );
    assert_eq!(
        refusal("/causeway.raft.v1.Raft/Vote", "dc2").await.0,
        Reason::Refused
    );
    assert_eq!(
        refusal("/causeway.federation.v1.Gossip/Exchange", "dc2")
            .await
            .0,
        Reason::Refused
    );
    assert_eq!(refusal(GET, "dc1").await.0, Reason::Invalid);
    let started = two.toy.begun.load(Ordering::SeqCst);
    assert_eq!(started, 0, "nothing of that may reach the other site");
}

#[tokio::test(flavor = "multi_thread")]
async fn too_many_calls_to_one_datacenter_are_refused_and_others_are_not_harmed() {
    let federation = Federation::new(&["dc1", "dc2", "dc3"]);
    let two = federation.hub().await;
    let three = federation.datacenter("dc3").start().await;

    // A single link.
    let wan = Wan::to(two.addr()).await;
    wan.block_tcp(true);
    let one = federation
        .datacenter("dc1")
        .outbound_only()
        .dials(&[wan.addr, three.addr()]);
    let one = one.with(|c| c.limits.calls_out = 8).start().await;
    one.linked("dc2").await;
    one.linked("dc3").await;

    let mut open = tokio::task::JoinSet::new();
    for _ in 0..8 {
        let (channel, mut watch) = (one.channel(), request(NEVER, "dc2", ""));
        watch
            .headers_mut()
            .insert(causeway_proto::meta::INDEX, 1.into());
        open.spawn(async move { channel.call(watch).await });
    }
    // One watch is refused, which leaves room for another call.
    until("one watch has ended", || open.try_join_next().is_some()).await;
    let channel = one.channel();
    open.spawn(async move { channel.call(request(NEVER, "dc2", "")).await });
    until("eight calls wait", || {
        two.toy.begun.load(Ordering::SeqCst) == 8
    })
    .await;
    assert_eq!(
        send_request(&one.channel(), GET, "dc2", "")
            .await
            .unwrap_err()
            .0,
        Reason::Overloaded
    );
    assert!(send_request(&one.channel(), GET, "dc3", "").await.is_ok());

    open.abort_all();
    until("their end is seen", || {
        two.toy.dropped.load(Ordering::SeqCst) == 8
    })
    .await;
    assert!(send_request(&one.channel(), GET, "dc2", "").await.is_ok());
}

/// A call without an early answer is hedged over the standby link. A refusal of the second attempt
/// for lack of capacity does not end the first.
#[tokio::test(flavor = "multi_thread")]
async fn a_second_try_that_is_turned_away_does_not_end_the_first() {
    let federation = Federation::new(&["dc1", "dc2"]);
    let two = federation
        .datacenter("dc2")
        .with(|c| c.limits.calls_in = 1)
        .start()
        .await;
    let one = federation
        .datacenter("dc1")
        .outbound_only()
        .dials(&[two.addr()])
        .start()
        .await;
    standby(&one, &two).await;
    two.toy.slow_ms.store(1000, Ordering::SeqCst);
    let answer = send_request(&one.channel(), APPLY, "dc2", "x").await;
    assert_eq!(answer, Ok(("dc2".into(), "x".into())));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_other_end_bounds_calls_too() {
    let federation = Federation::new(&["dc1", "dc2"]);
    let two = federation
        .datacenter("dc2")
        .with(|c| c.advertise = vec!["127.0.0.1:1".into()]);
    let two = two.with(|c| c.limits.calls_in = 4).start().await;
    // A single link.
    let wan = Wan::to(two.addr()).await;
    wan.block_tcp(true);
    let one = federation
        .datacenter("dc1")
        .outbound_only()
        .dials(&[wan.addr])
        .start()
        .await;
    one.linked("dc2").await;
    let mut open = tokio::task::JoinSet::new();
    for _ in 0..4 {
        let channel = one.channel();
        open.spawn(async move { channel.call(request(NEVER, "dc2", "")).await });
    }
    until("four calls wait", || {
        two.toy.begun.load(Ordering::SeqCst) == 4
    })
    .await;
    assert_eq!(
        send_request(&one.channel(), GET, "dc2", "")
            .await
            .unwrap_err()
            .0,
        Reason::Overloaded
    );
}
