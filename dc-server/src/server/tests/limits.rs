//! Tests that one client cannot use up a server's slots or memory.

use bytes::Bytes;
use causeway_proto::kv::ListRequest;
use http_body::Frame;
use http_body_util::{Full, StreamBody};
use tonic::body::Body;

use super::*;

/// A call that sends this many bytes, and then neither more nor an end.
fn half(path: &str, bytes: usize) -> Request {
    let begun = futures::stream::iter([Ok::<_, tonic::Status>(Frame::data(Bytes::from(vec![
            0;
            bytes
        ])))]);
    call(
        path,
        Body::new(StreamBody::new(futures::StreamExt::chain(
            begun,
            futures::stream::pending(),
        ))),
    )
}

fn call(path: &str, body: Body) -> Request {
    let mut request = Request::new(body);
    *request.method_mut() = http::Method::POST;
    *request.uri_mut() = path.parse().unwrap();
    request
        .headers_mut()
        .insert("content-type", "application/grpc".parse().unwrap());
    request
}

/// Makes these calls until `expected` of them are refused by the limits. The others stay open, and
/// their responses are not read.
async fn refused(
    what: &str,
    channel: &Channel,
    calls: Vec<Request>,
    expected: usize,
) -> impl Sized {
    let mut all = tokio::task::JoinSet::new();
    let mut refused = 0;
    let mut retained = Vec::new();
    for request in calls {
        let channel = channel.clone();
        all.spawn(async move { channel.call(request).await });
    }
    let end = tokio::time::Instant::now() + TEST_TIMEOUT;
    while refused < expected {
        let answer = tokio::time::timeout_at(end, all.join_next()).await;
        let Ok(Some(Ok(Ok(answer)))) = answer else {
            panic!("{what}: {refused} were refused, {expected} should be")
        };
        match tonic::Status::from_header_map(answer.headers()) {
            Some(status) if Reason::from_status(&status) == Reason::Overloaded => refused += 1,
            _ => retained.push(answer),
        }
    }
    (all, retained)
}

/// A client that makes many calls and then neither sends nor reads gets its share of a server's
/// slots and memory, but no more.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn calls_that_never_end_leave_room_for_others() {
    let mut datacenter = Datacenter::new(1, |config| config.limits.calls = 400);
    datacenter.start(0, 1).await;
    datacenter.wait_leader().await;
    let greedy = client().channel(datacenter.running[&0].addr, Role::Server);
    // In-process calls do not count towards that address.
    let mut other = KvClient::new(datacenter.running[&0].server.channel());
    let set = |key: String, bytes: usize| ApplyRequest {
        verb: Verb::Set.into(),
        key,
        value: vec![b'x'; bytes],
        ..ApplyRequest::default()
    };

    // More than the server's limit, of which one address gets a quarter.
    let calls = (0..500)
        .map(|_| half("/causeway.kv.v1.Kv/Get", 3))
        .collect();
    let open_calls = refused("calls that do not end", &greedy, calls, 400).await;
    other.apply(set("a".into(), 1)).await.unwrap();
    drop(open_calls);

    // Each has the largest value; one address may have 64 of them in flight.
    let calls = (0..90)
        .map(|_| half("/causeway.kv.v1.Kv/Apply", 512 << 10))
        .collect();
    let open_calls = refused("requests that do not end", &greedy, calls, 26).await;
    other.apply(set("b".into(), 500_000)).await.unwrap();
    drop(open_calls);

    // Unread responses of 8 MB, of which one address may have 32.
    for n in 0..16 {
        other
            .apply(set(format!("large/{n}"), 500_000))
            .await
            .unwrap();
    }
    let list = crate::access::frame::body(&ListRequest {
        prefix: "large/".into(),
    });
    let calls = (0..50).map(|_| {
        call(
            "/causeway.kv.v1.Kv/List",
            Body::new(Full::new(list.clone())),
        )
    });
    let open_calls = refused("answers that are not read", &greedy, calls.collect(), 15).await;
    assert!(
        other
            .get(GetRequest {
                key: "large/7".into()
            })
            .await
            .unwrap()
            .into_inner()
            .entry
            .is_some()
    );
    drop(open_calls);
}

/// A follower forwards many clients' calls. Without certificates it is recognised by its address,
/// and gets more than one client's share.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_server_without_a_certificate_is_no_greedy_client() {
    let mut datacenter = Datacenter::new(3, |config| config.limits.calls = 400);
    for i in 0..3 {
        datacenter.start(i, 3).await;
    }
    datacenter.wait_leader().await;
    datacenter.put(0, "a", "1").await.unwrap();
    let follower = client().channel(datacenter.running[&0].addr, Role::Server);
    let mut handed_on = tokio::task::JoinSet::new();
    for _ in 0..200 {
        let follower = follower.clone();
        handed_on.spawn(async move {
            follower
                .call(half("/causeway.kv.v1.Kv/Get", 3))
                .await
                .map(drop)
        });
    }
    // These do not end, and yet one more call is accepted.
    for _ in 0..20 {
        let found = KvClient::new(follower.clone())
            .get(GetRequest { key: "a".into() })
            .await
            .unwrap();
        assert!(found.into_inner().entry.is_some());
    }
}
