//! Tests of the API on real sockets: timeouts, limits and shutdown.

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream, UnixListener, UnixStream};
use tokio_util::sync::CancellationToken;

use super::*;
use crate::{Limits, Listener, serve};

/// An agent that serves a real socket.
struct Served {
    agent: Agent,
    addr: std::net::SocketAddr,
    stop: CancellationToken,
    task: tokio::task::JoinHandle<()>,
}

async fn served(limits: Limits) -> Served {
    let agent = Agent::new();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = listener.local_addr().unwrap();
    let stop = CancellationToken::new();
    let task = tokio::spawn(serve(
        vec![Listener::Tcp(listener)],
        agent.router.clone(),
        limits,
        stop.clone(),
    ));
    Served {
        agent,
        addr,
        stop,
        task,
    }
}

async fn to_end(stream: &mut (impl AsyncReadExt + Unpin)) -> String {
    let mut text = Vec::new();
    let _ = tokio::time::timeout(TEST_TIMEOUT, stream.read_to_end(&mut text))
        .await
        .expect("the answer ends");
    String::from_utf8_lossy(&text).into_owned()
}

#[tokio::test]
async fn a_blocked_read_ends_with_its_client() {
    let served = served(Limits::default()).await;
    let mut client = TcpStream::connect(served.addr).await.unwrap();
    client
        .write_all(b"GET /v1/kv/x?index=60&wait=300s HTTP/1.1\r\nHost: a\r\n\r\n")
        .await
        .unwrap();
    let blocked = Arc::clone(&served.agent.servers.blocked);
    until("the read blocks", || blocked.load(Ordering::SeqCst) == 1).await;
    drop(client);
    until("the read ends", || blocked.load(Ordering::SeqCst) == 0).await;
    served.stop.cancel();
}

#[tokio::test]
async fn a_blocked_read_returns_with_a_change() {
    let served = served(Limits::default()).await;
    let mut client = TcpStream::connect(served.addr).await.unwrap();
    client
        .write_all(
            b"GET /v1/kv/x?index=60&wait=300s HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n",
        )
        .await
        .unwrap();
    let blocked = Arc::clone(&served.agent.servers.blocked);
    until("the read blocks", || blocked.load(Ordering::SeqCst) == 1).await;
    served.agent.request("PUT", "/v1/kv/x", "v").await;
    let text = to_end(&mut client).await;
    assert!(
        text.contains("X-Consul-Index: 61") && text.contains("\"Value\":\"dg==\""),
        "{text}"
    );
    served.stop.cancel();
}

/// The next requests may arrive with a blocking query, or while it waits.
#[tokio::test]
async fn requests_around_blocked_reads_are_answered_in_order() {
    let leader = "GET /v1/status/leader HTTP/1.1\r\n\r\n";
    let watch = "GET /v1/kv/x?index=60&wait=300s HTTP/1.1\r\n\r\n";
    let last = "GET /v1/kv/x?index=1&raw HTTP/1.1\r\nConnection: close\r\n\r\n";
    let all = [leader, watch, leader, last].concat();
    let end_of_watch = leader.len() + watch.len();
    for cut in [end_of_watch, end_of_watch + 1, all.len() - 9, all.len()] {
        let served = served(Limits::default()).await;
        let mut client = TcpStream::connect(served.addr).await.unwrap();
        let (before, during) = all.as_bytes().split_at(cut);
        client.write_all(before).await.unwrap();
        let blocked = Arc::clone(&served.agent.servers.blocked);
        until("the read blocks", || blocked.load(Ordering::SeqCst) == 1).await;
        client.write_all(during).await.unwrap();
        served.agent.request("PUT", "/v1/kv/x", "v").await;

        let text = to_end(&mut client).await;
        let responses = Vec::from_iter(text.split("HTTP/1.1 200 OK\r\n").skip(1));
        let has_index = responses.iter().map(|one| one.contains("Index: 61"));
        assert_eq!(
            Vec::from_iter(has_index),
            [false, true, false, true],
            "{text}"
        );
        assert!(text.ends_with("\r\n\r\nv"), "{text}");
        served.stop.cancel();
    }
}

#[tokio::test]
async fn a_blocking_query_of_http_1_0_keeps_its_connection_only_if_it_asks() {
    let served = served(Limits::default()).await;
    served.agent.request("PUT", "/v1/kv/x", "v").await;
    let mut client = TcpStream::connect(served.addr).await.unwrap();
    let line = "GET /v1/kv/x?index=1 HTTP/1.0\r\n";
    let three = format!("{line}Connection: keep-alive\r\n\r\n{line}\r\n{line}\r\n");
    client.write_all(three.as_bytes()).await.unwrap();
    let text = to_end(&mut client).await;
    assert_eq!(text.matches("HTTP/1.0 200 OK").count(), 2, "{text}");
    served.stop.cancel();
}

#[tokio::test]
async fn a_read_that_returns_while_the_agent_stops_is_answered() {
    let served = served(Limits {
        drain: TEST_TIMEOUT,
        ..Limits::default()
    })
    .await;
    let mut client = TcpStream::connect(served.addr).await.unwrap();
    let watch = b"GET /v1/kv/x?index=60&wait=300s HTTP/1.1\r\n\r\n";
    client.write_all(watch).await.unwrap();
    let blocked = Arc::clone(&served.agent.servers.blocked);
    until("the read blocks", || blocked.load(Ordering::SeqCst) == 1).await;
    served.stop.cancel();
    served.agent.request("PUT", "/v1/kv/x", "v").await;
    let text = to_end(&mut client).await;
    assert!(
        text.contains("Index: 61") && text.contains("Connection: close"),
        "{text}"
    );
}

#[tokio::test]
async fn stopping_ends_blocked_reads() {
    let served = served(Limits {
        drain: Duration::from_millis(50),
        ..Limits::default()
    })
    .await;
    let mut client = TcpStream::connect(served.addr).await.unwrap();
    client
        .write_all(b"GET /v1/kv/x?index=60&wait=300s HTTP/1.1\r\nHost: a\r\n\r\n")
        .await
        .unwrap();
    let blocked = Arc::clone(&served.agent.servers.blocked);
    until("the read blocks", || blocked.load(Ordering::SeqCst) == 1).await;
    served.stop.cancel();
    tokio::time::timeout(TEST_TIMEOUT, served.task)
        .await
        .expect("the blocked read holds up the stop")
        .unwrap();
}

/// Between requests the idle timeout applies, not the one for heads.
#[tokio::test]
async fn idle_connections_end() {
    let header_timeout = Duration::from_millis(500);
    let idle_timeout = Duration::from_millis(1500);
    let served = served(Limits {
        header_timeout,
        idle_timeout,
        ..Limits::default()
    })
    .await;
    let mut stream = TcpStream::connect(served.addr).await.unwrap();
    let started = std::time::Instant::now();
    stream
        .write_all(b"GET /v1/status/leader HTTP/1.1\r\nHost: x\r\n\r\n")
        .await
        .unwrap();
    let answer = to_end(&mut stream).await;
    assert!(answer.starts_with("HTTP/1.1 200 OK\r\n"), "{answer}");
    let took = started.elapsed();
    assert!(took >= idle_timeout, "{took:?}");
    served.stop.cancel();
    served.task.await.unwrap();
}

#[tokio::test]
async fn slow_heads_are_cut_off_and_idle_connections_are_not() {
    let served = served(Limits {
        header_timeout: Duration::from_secs(1),
        ..Limits::default()
    })
    .await;
    let mut slow = TcpStream::connect(served.addr).await.unwrap();
    slow.write_all(b"GET /v1/status/leader HTTP/1.1\r\nHo")
        .await
        .unwrap();
    let mut idle = TcpStream::connect(served.addr).await.unwrap();
    idle.write_all(b"GET /v1/status/leader HTTP/1.1\r\nHost: a\r\n\r\n")
        .await
        .unwrap();
    let mut some = [0u8; 4096];
    assert!(idle.read(&mut some).await.unwrap() > 0);
    // The slow connection is closed after the timeout. By then the idle one has waited longer, and
    // still works.
    to_end(&mut slow).await;
    // The timeout applies to every request, not only to the first.
    let mut later = TcpStream::connect(served.addr).await.unwrap();
    later
        .write_all(b"GET /v1/status/leader HTTP/1.1\r\nHost: a\r\n\r\n")
        .await
        .unwrap();
    assert!(later.read(&mut some).await.unwrap() > 0);
    later.write_all(b"GET /v1/st").await.unwrap();
    to_end(&mut later).await;
    idle.write_all(b"GET /v1/status/leader HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n")
        .await
        .unwrap();
    assert!(to_end(&mut idle).await.contains("127.0.0.1:18300"));
    served.stop.cancel();
}

/// Clients that do not read their responses have a shorter timeout than idle ones.
#[tokio::test]
async fn who_takes_no_answer_is_cut_off() {
    let served = served(Limits {
        answer_timeout: Duration::from_millis(300),
        ..Limits::default()
    })
    .await;
    let client = TcpStream::connect(served.addr).await.unwrap();
    let requests = b"GET /v1/health/service/many HTTP/1.1\r\nHost: a\r\n\r\n".repeat(2000);
    let mut sent = 0;
    until("the client to be cut off", || {
        let rest = requests
            .get(sent..)
            .filter(|rest| !rest.is_empty())
            .unwrap_or(b"G");
        match client.try_write(rest) {
            Ok(n) => sent += n,
            Err(e) => return e.kind() != std::io::ErrorKind::WouldBlock,
        }
        false
    })
    .await;
    served.stop.cancel();
}

#[tokio::test]
async fn too_large_bodies_are_refused_before_they_are_kept() {
    let served = served(Limits::default()).await;
    let mut client = TcpStream::connect(served.addr).await.unwrap();
    client
        .write_all(b"PUT /v1/kv/big HTTP/1.1\r\nHost: a\r\nContent-Length: 600000\r\nConnection: close\r\n\r\n")
        .await
        .unwrap();
    client.write_all(&vec![b'x'; 600_000]).await.unwrap();
    let text = to_end(&mut client).await;
    assert!(text.starts_with("HTTP/1.1 413"), "{text}");
    assert!(text.ends_with("Request body(600000 bytes) too large, max size: 524288 bytes. See https://www.consul.io/docs/agent/options.html#kv_max_value_size."), "{text}");
    served.stop.cancel();
}

#[tokio::test]
async fn clients_have_a_limit_of_connections() {
    let served = served(Limits {
        max_connections_per_client: 1.into(),
        ..Limits::default()
    })
    .await;
    let mut first = TcpStream::connect(served.addr).await.unwrap();
    first
        .write_all(b"GET /v1/status/leader HTTP/1.1\r\nHost: a\r\n\r\n")
        .await
        .unwrap();
    let mut some = [0u8; 4096];
    assert!(first.read(&mut some).await.unwrap() > 0);
    let mut second = TcpStream::connect(served.addr).await.unwrap();
    assert!(to_end(&mut second).await.starts_with("HTTP/1.1 429"));
    drop(first);
    let addr = served.addr;
    let again = async {
        loop {
            let mut third = TcpStream::connect(addr).await.unwrap();
            let _ = third
                .write_all(
                    b"GET /v1/status/leader HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n",
                )
                .await;
            if to_end(&mut third).await.starts_with("HTTP/1.1 200") {
                break;
            }
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, again)
        .await
        .expect("the place is given back");
    served.stop.cancel();
}

#[tokio::test]
async fn a_socket_in_the_file_system() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("http.sock");
    let agent = Agent::new();
    let listener = UnixListener::bind(&path).unwrap();
    let stop = CancellationToken::new();
    let task = tokio::spawn(serve(
        vec![Listener::Unix(listener)],
        agent.router.clone(),
        Limits::default(),
        stop.clone(),
    ));
    let mut client = UnixStream::connect(&path).await.unwrap();
    client
        .write_all(b"GET /v1/status/leader HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n")
        .await
        .unwrap();
    assert!(to_end(&mut client).await.contains("127.0.0.1:18300"));
    stop.cancel();
    task.await.unwrap();
}
