//! Tests of reads while a datacenter is unreachable, and of equal reads at once.
#![allow(clippy::disallowed_methods, reason = "tests use tasks and clocks")]

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use causeway_agent::resolver::runtime::fake::{entry, stage};
use causeway_proto::channel::Channel;
use causeway_proto::meta::Meta;
use causeway_proto::rejection::{Reason, UNREACHABLE};
use http::{HeaderMap, Request};
use http_body_util::{BodyExt, Full};
use tokio::sync::Notify;
use tokio::task::JoinSet;

use super::Api;
use super::testing::{Servers, context};

const CHANGE_TIMEOUT: Duration = Duration::from_secs(300);

struct Answer {
    code: u16,
    headers: HeaderMap,
    text: String,
}

impl Answer {
    fn header(&self, name: &str) -> &str {
        self.headers.get(name).map_or("", |v| v.to_str().unwrap())
    }
}

async fn send_request(api: &Api, method: &str, path: &str) -> Answer {
    let request = Request::builder()
        .method(method)
        .uri(path)
        .body(Full::new(Bytes::from_static(b"x")))
        .unwrap();
    let (parts, body) = api.answer(request).await.into_parts();
    let body = body.collect().await.unwrap().to_bytes().to_vec();
    Answer {
        code: parts.status.as_u16(),
        headers: parts.headers,
        text: String::from_utf8(body).unwrap(),
    }
}

/// Adds the datacenter `dc2` with the same data, unreachable while `cut` is set.
fn with_dc2(servers: &Servers, cut: Arc<AtomicBool>) -> Channel {
    let channel = servers.channel();
    Channel::from_fn(move |mut request| {
        let channel = channel.clone();
        let cut = cut.clone();
        async move {
            let meta = Meta::read(request.headers());
            if meta.datacenter.is_some() {
                if cut.load(Ordering::SeqCst) {
                    return Ok(Reason::Unreachable.status(UNREACHABLE).into_http());
                }
                request
                    .headers_mut()
                    .remove(causeway_proto::meta::DATACENTER);
            }
            channel.call(request).await
        }
    })
}

#[tokio::test]
async fn stale_reads_of_a_datacenter_go_on_while_it_is_cut_off() {
    let servers = Servers::new();
    let cut = Arc::new(AtomicBool::new(false));
    let (mut context, _) = context(&servers);
    context.channel = with_dc2(&servers, cut.clone());
    let api = Api::new(context);
    send_request(&api, "PUT", "/v1/kv/k").await;
    let known = send_request(&api, "GET", "/v1/kv/k?dc=dc2&stale&raw").await;
    assert_eq!((known.code, known.text.as_str()), (200, "x"));
    let index = known.header("x-consul-index").to_owned();

    cut.store(true, Ordering::SeqCst);
    let current = send_request(&api, "GET", "/v1/kv/k?dc=dc2&raw").await;
    assert_eq!(
        (current.code, current.header("x-causeway-reason")),
        (500, "unreachable"),
        "it must be current"
    );
    assert_eq!(
        send_request(&api, "GET", "/v1/kv/never-read?dc=dc2&stale")
            .await
            .code,
        500
    );
    assert_eq!(
        send_request(&api, "GET", "/v1/kv/k?dc=dc2&max_stale=1ns&raw")
            .await
            .code,
        500,
        "that is too old"
    );
    let old = send_request(&api, "GET", "/v1/kv/k?dc=dc2&stale&raw").await;
    assert_eq!(
        (old.code, old.text.as_str(), old.header("x-consul-index")),
        (200, "x", index.as_str())
    );
    assert_eq!(
        (
            old.header("x-causeway-reason"),
            old.header("x-consul-knownleader")
        ),
        ("unreachable", "false")
    );

    // A blocking query waits as if nothing had changed.
    let waits = |wait| format!("/v1/kv/k?dc=dc2&stale&raw&index={index}&wait={wait}");
    let began = Instant::now();
    let same = send_request(&api, "GET", &waits("1500ms")).await;
    assert_eq!(
        (same.code, same.header("x-consul-index")),
        (200, index.as_str())
    );
    assert!(
        began.elapsed() >= Duration::from_millis(400),
        "it did not wait: {:?}",
        began.elapsed()
    );

    // It returns with the change once the datacenter is reachable again.
    let reader = api.clone();
    let path = waits("60s");
    let reader = tokio::spawn(async move { send_request(&reader, "GET", &path).await });
    send_request(&api, "PUT", "/v1/kv/k").await;
    cut.store(false, Ordering::SeqCst);
    let changed = tokio::time::timeout(CHANGE_TIMEOUT, reader)
        .await
        .expect("the change in time")
        .unwrap();
    assert_eq!(
        (changed.code, changed.header("x-causeway-reason")),
        (200, "")
    );
    assert_ne!(changed.header("x-consul-index"), index);
}

/// Regardless of the reader and of its consistency.
#[tokio::test]
async fn what_was_read_without_stale_is_known_to_stale_reads_of_a_datacenter_that_is_cut_off() {
    let servers = Servers::new();
    let cut = Arc::new(AtomicBool::new(false));
    let (mut context, _) = context(&servers);
    context.channel = with_dc2(&servers, cut.clone());
    let api = Api::new(context);
    send_request(&api, "PUT", "/v1/kv/k").await;
    assert_eq!(
        send_request(&api, "GET", "/v1/kv/k?dc=dc2&raw&consistent")
            .await
            .text,
        "x"
    );
    let nodes = send_request(&api, "GET", "/v1/catalog/nodes?dc=dc2").await;
    assert_eq!(
        (nodes.code, nodes.header("x-consul-effective-consistency")),
        (200, "leader")
    );

    cut.store(true, Ordering::SeqCst);
    assert_eq!(
        send_request(&api, "GET", "/v1/catalog/nodes?dc=dc2")
            .await
            .code,
        500,
        "it must be current"
    );
    assert_eq!(
        send_request(&api, "GET", "/v1/kv/k?dc=dc2&raw&stale")
            .await
            .text,
        "x"
    );
    let old = send_request(&api, "GET", "/v1/catalog/nodes?dc=dc2&stale").await;
    assert_eq!((old.code, &old.text), (200, &nodes.text));
    assert_eq!(
        (
            old.header("x-causeway-reason"),
            old.header("x-consul-effective-consistency")
        ),
        ("unreachable", "stale")
    );
}

#[tokio::test]
async fn equal_large_reads_at_once_are_made_once() {
    let servers = Servers::new();
    let go = Arc::new(Notify::new());
    let (mut context, _) = context(&servers);
    let channel = servers.channel();
    let release = go.clone();
    context.channel = Channel::from_fn(move |request| {
        let channel = channel.clone();
        let release = release.clone();
        async move {
            release.notified().await;
            channel.call(request).await
        }
    });
    let api = Api::new(context);
    let mut clients = JoinSet::new();
    for _ in 0..50 {
        let api = api.clone();
        clients.spawn(async move { send_request(&api, "GET", "/v1/catalog/nodes").await });
    }
    let end = Instant::now() + CHANGE_TIMEOUT;
    while api.waiting() < 50 {
        assert!(Instant::now() < end, "{} came", api.waiting());
        tokio::task::yield_now().await;
    }
    // One call for the leader, and one for the clients that joined while it was in flight.
    go.notify_one();
    while servers.seen.lock().unwrap().is_empty() {
        assert!(Instant::now() < end, "the first was not asked for");
        tokio::task::yield_now().await;
    }
    go.notify_one();
    while let Some(answer) = clients.join_next().await {
        let answer = answer.unwrap();
        assert_eq!(answer.code, 200);
        assert!(answer.text.contains("\"Node\":\"ext\""), "{}", answer.text);
    }
    assert_eq!(servers.seen.lock().unwrap().len(), 2);
}

/// The API of a client agent, whose first read gets its response only after `go`, though the
/// servers have answered it.
fn with_first_read_held(servers: &Servers, go: Arc<Notify>) -> Api {
    let (mut context, _) = context(servers);
    Arc::get_mut(&mut context.info).unwrap().server = false;
    let channel = servers.channel();
    let first = Arc::new(AtomicBool::new(true));
    context.channel = Channel::from_fn(move |request| {
        let is_delayed =
            request.uri().path().ends_with("/Get") && first.swap(false, Ordering::SeqCst);
        let channel = channel.clone();
        let go = go.clone();
        async move {
            let response = channel.call(request).await;
            if is_delayed {
                go.notified().await;
            }
            response
        }
    });
    Api::new(context)
}

#[tokio::test(start_paused = true)]
async fn equal_small_reads_share_a_call_that_is_made_after_they_arrived() {
    let servers = Servers::new();
    let go = Arc::new(Notify::new());
    let api = with_first_read_held(&servers, go.clone());
    let mut first = Box::pin(send_request(&api, "GET", "/v1/kv/k?raw"));
    assert!(futures::poll!(&mut first).is_pending());
    send_request(&api, "PUT", "/v1/kv/k").await;
    let mut later =
        futures::future::join_all((0..20).map(|_| send_request(&api, "GET", "/v1/kv/k?raw")));
    assert!(futures::poll!(&mut later).is_pending());
    go.notify_one();
    assert_eq!(first.await.code, 404);
    assert!(
        later.await.iter().all(|answer| answer.text == "x"),
        "they began after the write"
    );
    assert_eq!(
        servers.seen.lock().unwrap().len(),
        3,
        "the first read, the write, and one read for the rest"
    );
}

#[tokio::test]
async fn a_small_read_does_not_hang_with_an_equal_one() {
    let servers = Servers::new();
    let api = with_first_read_held(&servers, Arc::default());
    let mut first = Box::pin(send_request(&api, "GET", "/v1/kv/k"));
    assert!(futures::poll!(&mut first).is_pending());
    assert_eq!(send_request(&api, "GET", "/v1/kv/k").await.code, 404);
}

/// Without the header, a client would take the empty list for the end of the service.
#[tokio::test]
async fn an_empty_list_says_why_its_fallback_was_not_read() {
    for (refusal, header) in [(Some(Reason::Unreachable), "unreachable"), (None, "")] {
        let stage = stage();
        stage
            .resolver
            .define(&[entry("web", &["dc2"], false, "0s")]);
        stage.set("dc1", 81, "critical");
        stage.set("dc2", 82, "critical");
        stage.fake.refuse("dc2", refusal);
        let (mut context, _) = context(&Servers::new());
        context.resolver = Some(stage.resolver.clone());
        let api = Api::new(context);

        // Until the fallback has responded, the reason is another one.
        let end = Instant::now() + CHANGE_TIMEOUT;
        loop {
            let answer = send_request(&api, "GET", "/v1/health/service/web?passing&cached").await;
            assert_eq!((answer.code, answer.text.trim()), (200, "[]"));
            let reason = answer.header("x-causeway-reason");
            if reason == header {
                break;
            }
            assert!(
                !reason.is_empty() && Instant::now() < end,
                "{reason:?} for {refusal:?}"
            );
            tokio::task::yield_now().await;
        }
    }
}

#[tokio::test]
async fn a_lookup_whose_fallback_is_refused_by_a_limit_fails() {
    let stage = stage();
    stage
        .resolver
        .define(&[entry("web", &["dc2"], false, "0s")]);
    stage.set("dc1", 81, "critical");
    stage.fake.refuse("dc2", Some(Reason::Overloaded));
    let (mut context, _) = context(&Servers::new());
    context.resolver = Some(stage.resolver.clone());
    let api = Api::new(context);
    let answer = send_request(&api, "GET", "/v1/health/service/web?passing&cached").await;
    assert_eq!(answer.code, 429, "{}", answer.text);
    // A list that has local instances denies nothing.
    let answer = send_request(&api, "GET", "/v1/health/service/web?cached").await;
    assert_eq!(answer.code, 200, "{}", answer.text);
}
