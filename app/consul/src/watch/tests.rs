//! Watches against a mock of Consul that fails, lags or is restored.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};

use causeway_proto::view::view_event::Change as Event;
use causeway_proto::view::{SubscribeRequest, TopicKind};
use futures::{FutureExt as _, StreamExt as _};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

use super::*;
use crate::connections::{MAX_READS, Place};
use crate::view;

const TEST_TIMEOUT: Duration = Duration::from_secs(20);
const LIST: &str = "/v1/internal/ui/nodes";

/// The status, the index and the body of a response; `None`: the request is never answered.
type Reply = Option<(u16, u64, String)>;
type Script = Arc<dyn Fn(&str) -> Reply + Send + Sync>;

async fn respond(mut client: TcpStream, script: Script) {
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        if !client.read_buf(&mut head).await.is_ok_and(|read| read > 0) {
            return;
        }
    }
    let Some((status, index, body)) = script(&String::from_utf8_lossy(&head)) else {
        return std::future::pending().await;
    };
    let reply = format!(
        "HTTP/1.1 {status} X\r\nx-consul-index: {index}\r\nconnection: close\r\ncontent-length: {}\r\n\r\n{body}",
        body.len()
    );
    // This fails if the test has ended.
    let _ = client.write_all(reply.as_bytes()).await;
}

/// Starts an agent that answers the head of each request by a script.
async fn agent(
    script: impl Fn(&str) -> Reply + Send + Sync + 'static,
) -> (Arc<Watches>, JoinSet<()>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = format!("http://{}", listener.local_addr().unwrap());
    let script: Script = Arc::new(script);
    let mut task = JoinSet::new();
    task.spawn(async move {
        let mut clients = JoinSet::new();
        while let Ok((client, _)) = listener.accept().await {
            clients.spawn(respond(client, Arc::clone(&script)));
        }
    });
    let consul = Consul::new("dc9", &address, None).unwrap();
    (Arc::new(Watches::new(Arc::new(consul))), task)
}

/// Takes the connections for blocking queries of the catalog, so that watches depend on the list.
fn occupy(watches: &Watches) -> Vec<Place> {
    let connections = &watches.consul.connections;
    std::iter::from_fn(|| connections.for_blocking(&Subject::Catalog, "")).collect()
}

/// The highest staleness in the first five heartbeats of a view that has no connection.
async fn staleness(script: impl Fn(&str) -> Reply + Send + Sync + 'static) -> Duration {
    let (watches, _agent) = agent(script).await;
    let _places = occupy(&watches);
    let request = SubscribeRequest {
        kind: TopicKind::ServiceHealth.into(),
        key: "web".to_owned(),
    };
    let events = view::follow(watches, &request, None).await.unwrap();
    let heartbeats = events
        .into_inner()
        .filter_map(async |event| match event.unwrap().change {
            Some(Event::Heartbeat(beat)) => Some(beat.last_contact_ms),
            _ => None,
        });
    let reported = timeout(TEST_TIMEOUT, heartbeats.take(5).collect::<Vec<_>>()).await;
    Duration::from_millis(reported.unwrap().into_iter().max().unwrap())
}

#[tokio::test]
async fn heartbeats_report_the_time_in_which_a_change_would_have_been_missed() {
    let empty = || Some((200, 7, "[]".to_owned()));
    let reads = AtomicU64::new(0);
    let (listed, list_fails, read_hangs) = tokio::join!(
        staleness(move |head| empty().filter(|_| !head.contains("&index="))),
        staleness(move |head| if head.contains(LIST) {
            Some((500, 0, String::new()))
        } else {
            empty()
        }),
        staleness(
            move |head| empty().filter(|_| head.contains(LIST) || reads.fetch_add(1, Relaxed) == 0)
        ),
    );
    // Agents mark a view as stale above this.
    let threshold = Duration::from_secs(2);
    assert!(listed < threshold, "{listed:?}");
    assert!(list_fails > threshold, "{list_fails:?}");
    assert!(read_hangs > threshold, "{read_hangs:?}");
}

fn blocking(min_index: u64, wait: Duration) -> Meta {
    Meta {
        min_index,
        await_higher: true,
        wait: Some(wait),
        ..Meta::default()
    }
}

#[tokio::test]
async fn an_index_that_falls_ends_a_blocking_query() {
    // The snapshot is restored during the first query that waits.
    let (watches, _agent) = agent(|head| {
        let index = if head.contains("&wait=1ms") { 9 } else { 4 };
        Some((200, index, "[]".to_owned()))
    })
    .await;
    let meta = blocking(9, 2 * TEST_TIMEOUT);
    let found = timeout(TEST_TIMEOUT, watches.answer(Read::keys("a"), &meta)).await;
    assert_eq!(found.unwrap().unwrap().meta.index, 4);
}

#[tokio::test]
async fn an_index_that_stays_below_that_of_the_caller_is_no_change() {
    let (watches, _agent) = agent(|_| Some((404, 4, String::new()))).await;
    let (began, wait) = (Instant::now(), Duration::from_millis(500));
    let found = watches.answer(Read::keys("a"), &blocking(9, wait)).await;
    assert_eq!(found.unwrap().meta.index, 4);
    assert!(began.elapsed() >= wait);
}

#[tokio::test]
async fn a_change_is_read_again_if_the_server_did_not_have_it_yet() {
    let (reads, has_changed) = (AtomicU64::new(0), AtomicBool::new(false));
    let late_reads = AtomicU64::new(0);
    let (watches, _agent) = agent(move |head| {
        if !head.contains(LIST) {
            reads.fetch_add(1, Relaxed);
            // The first two reads after the change reach a server that lags.
            let is_new = has_changed.load(Relaxed) && late_reads.fetch_add(1, Relaxed) >= 2;
            return Some((200, if is_new { 8 } else { 7 }, "[]".to_owned()));
        }
        // The service changes when the watch has read it with the first list at hand.
        let index = if reads.load(Relaxed) >= 2 { 8 } else { 7 };
        has_changed.store(index == 8, Relaxed);
        let service = format!(r#"{{"Service": "web", "ModifyIndex": {index}}}"#);
        Some((
            200,
            index,
            format!(r#"[{{"Node": "a", "Services": [{service}]}}]"#),
        ))
    })
    .await;
    let _places = occupy(&watches);
    let read = Read::service("/v1/health/service/", "web");
    let meta = blocking(7, 2 * TEST_TIMEOUT);
    let found = timeout(TEST_TIMEOUT, watches.answer(read, &meta)).await;
    assert_eq!(found.unwrap().unwrap().meta.index, 8);
}

#[tokio::test]
async fn the_holder_of_a_lock_does_not_wait_behind_other_watchers() {
    let reads = AtomicU64::new(0);
    let (watches, _agent) = agent(move |_| match reads.fetch_add(1, Relaxed) {
        0 => Some((200, 7, r#"[{"Key":"a","Session":"s"}]"#.to_owned())),
        _ => Some((200, 8, r#"[{"Key":"a"}]"#.to_owned())),
    })
    .await;
    let connections = &watches.consul.connections;
    let _places = Vec::from_iter(std::iter::from_fn(|| {
        connections.for_blocking(&Subject::Keys, "")
    }));
    let _endless_queue = watches.poll_turn.lock().await;

    let meta = blocking(7, 2 * TEST_TIMEOUT);
    let found = timeout(TEST_TIMEOUT, watches.answer(Read::keys("a"), &meta)).await;
    assert_eq!(found.unwrap().unwrap().meta.index, 8);
}

#[tokio::test]
async fn renewals_reads_and_holders_of_locks_pass_a_burst_of_watchers() {
    let heads = Arc::new(Mutex::new(Vec::new()));
    let seen = Arc::clone(&heads);
    let (watches, _agent) = agent(move |head| {
        seen.lock().push(head.to_owned());
        Some((200, 8, r#"[{"Session":"s"}]"#.to_owned()))
    })
    .await;
    // The holder has a blocking query at first, and then loses that connection.
    let mut holder = watches.watch(Read::keys("lock"), Meta::default());
    holder.next(7, Duration::ZERO).await.unwrap();
    holder.last_start = None;
    heads.lock().clear();
    let consul = &watches.consul;
    let _blocking = Vec::from_iter(std::iter::from_fn(|| {
        consul.connections.for_blocking(&Subject::Keys, "")
    }));
    let mut places = Vec::from_iter(std::iter::from_fn(|| {
        consul.connections.for_read("").now_or_never()?.ok()
    }));

    let (meta, plain) = (blocking(7, TEST_TIMEOUT), Meta::default());
    let burst = (0..100).map(|_| Box::pin(watches.answer(Read::keys("burst"), &meta)));
    let mut burst = Vec::from_iter(burst);
    for watcher in &mut burst {
        assert!(futures::poll!(watcher).is_pending());
    }

    // With one connection, the requests arrive in the order of the queue.
    places.pop();
    tokio::try_join!(
        consul.send(http::Method::PUT, "/v1/session/renew/s", "".into()),
        watches.answer(Read::keys("plain"), &plain),
        holder.next(8, Duration::ZERO),
        futures::future::try_join_all(burst),
    )
    .unwrap();
    for target in ["/renew/s", "/kv/plain", "/kv/lock"] {
        let ahead = heads.lock().iter().position(|head| head.contains(target));
        assert!(ahead.unwrap() <= MAX_READS, "{target} is behind {ahead:?}");
    }
}
