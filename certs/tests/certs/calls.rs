//! Dialers and listeners over real sockets.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use causeway_certs::Role;
use causeway_certs::certificates::Kind;
use causeway_certs::material::{Files, Material};
use causeway_proto::channel::Channel;
use causeway_proto::rejection::Reason;
use causeway_proto::status::status_client::StatusClient;
use causeway_proto::status::{LeaderRequest, PeersRequest, RaftConfigurationRequest, StatsRequest};
use causeway_rpc::dial::{CONNECT_TIMEOUT, Dialer, PING_INTERVAL, Timeouts};
use causeway_rpc::serve::{Limits, Tls, serve};
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::common::{
    TEST_TIMEOUT, authority, files, identity_service, material, subject, temp_dir, wait_until,
    write,
};

/// A listener that runs until stopped.
struct Server {
    addr: SocketAddr,
    stop: CancellationToken,
    task: tokio::task::JoinHandle<()>,
}

impl Server {
    async fn at(addr: SocketAddr, tls: Option<Tls>, limits: Limits) -> Self {
        let listener = TcpListener::bind(addr).await.unwrap();
        let addr = listener.local_addr().unwrap();
        let stop = CancellationToken::new();
        let task = tokio::spawn(serve(
            listener,
            tls,
            identity_service(),
            limits,
            stop.clone().cancelled_owned(),
        ));
        Self { addr, stop, task }
    }

    async fn start(tls: Option<Tls>) -> Self {
        Self::at("127.0.0.1:0".parse().unwrap(), tls, Limits::default()).await
    }

    async fn end(self) {
        self.stop.cancel();
        tokio::time::timeout(TEST_TIMEOUT, self.task)
            .await
            .unwrap()
            .unwrap();
    }
}

fn tls(material: &Arc<Material>, verify_incoming: bool) -> Option<Tls> {
    Some(Tls::new(material.clone(), verify_incoming))
}

/// A dialer with long timeouts for busy machines; other tests cover the timeouts.
fn dialer(tls: Option<Arc<Material>>) -> Dialer {
    Dialer::with_timeouts(
        tls,
        "dc1",
        "consul",
        Timeouts {
            connect: TEST_TIMEOUT,
            ping: TEST_TIMEOUT,
        },
    )
}

async fn leader(channel: &Channel) -> Result<String, tonic::Status> {
    let mut client = StatusClient::new(channel.clone());
    let reply = tokio::time::timeout(TEST_TIMEOUT, client.leader(LeaderRequest {}));
    reply
        .await
        .expect("an answer within the time")
        .map(|r| r.into_inner().address)
}

#[tokio::test]
async fn in_clear() {
    let server = Server::start(None).await;
    let channel = dialer(None).channel(server.addr, Role::Server);
    assert_eq!(leader(&channel).await.unwrap(), "false:");
    let refusal = StatusClient::new(channel)
        .raft_configuration(RaftConfigurationRequest {})
        .await
        .unwrap_err();
    assert_eq!(refusal.message(), "no, with trailers");
    server.end().await;
}

#[tokio::test]
async fn with_tls_the_peer_is_known() {
    let dir = temp_dir();
    let ours = authority();
    let server = Server::start(tls(&material(&dir, &ours, Kind::Server, "dc1"), true)).await;
    for (kind, name) in [
        (Kind::Client, "agent.dc1.consul"),
        (Kind::Gateway, "gateway.dc1.consul"),
    ] {
        let dialer = dialer(Some(material(&dir, &ours, kind, "dc1")));
        assert_eq!(
            leader(&dialer.channel(server.addr, Role::Server))
                .await
                .unwrap(),
            format!("true:{name}")
        );
    }
    server.end().await;
}

/// Each error names the address and the reason, and comes at once.
#[tokio::test]
async fn whom_we_do_not_want_we_do_not_call() {
    let dir = temp_dir();
    let ours = authority();
    let elsewhere = temp_dir();
    let other = authority();
    let agent = material(&dir, &ours, Kind::Client, "dc1");
    for (listener, needle) in [
        (
            material(&dir, &ours, Kind::Client, "dc1"),
            "server.dc1.consul is required",
        ),
        (
            material(&dir, &ours, Kind::Server, "dc2"),
            "server.dc1.consul is required",
        ),
        (
            material(&elsewhere, &other, Kind::Server, "dc1"),
            "UnknownIssuer",
        ),
    ] {
        let server = Server::start(tls(&listener, false)).await;
        let channel = dialer(Some(agent.clone())).channel(server.addr, Role::Server);
        let broken = channel
            .call(http::Request::new(tonic::body::Body::empty()))
            .await
            .unwrap_err();
        assert!(!broken.sent, "{broken}");
        let text = leader(&channel).await.unwrap_err().to_string();
        assert!(
            text.contains(needle) && text.contains(&server.addr.to_string()),
            "{text}"
        );
        server.end().await;
    }
}

/// Length of the preface that a client's HTTP/2 begins with (RFC 9113, 3.4).
const PREFACE: usize = 24;
const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;

/// The frames of HTTP/2 that begin in these bytes: the type of each, and where it ends (RFC 9113,
/// 4.1).
fn frames(bytes: &[u8]) -> impl Iterator<Item = (u8, usize)> {
    let mut at = 0;
    std::iter::from_fn(move || {
        let [a, b, c, kind, _, _, _, _, _, ..] = bytes.get(at..)? else {
            return None;
        };
        at += 9 + u32::from_be_bytes([0, *a, *b, *c]) as usize;
        Some((*kind, at))
    })
}

/// `TransportError::sent` decides whether a write may be retried elsewhere.
#[tokio::test]
async fn a_door_knows_whether_anything_was_sent() {
    let dir = temp_dir();
    let ours = authority();
    // Bound without listening: connections are refused, and no other process gets the port.
    let refuses = tokio::net::TcpSocket::new_v4().unwrap();
    refuses.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let closed = refuses.local_addr().unwrap();
    // Reads up to the HEADERS frame of the request, or the first bytes of TLS, and closes.
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let deaf = listener.local_addr().unwrap();
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            let mut received = Vec::new();
            let has_request = |received: &[u8]| {
                let in_tls = received.first() == Some(&0x16);
                in_tls
                    || frames(received.get(PREFACE..).unwrap_or_default())
                        .any(|(kind, _)| kind == HEADERS)
            };
            while !has_request(&received)
                && stream.read_buf(&mut received).await.is_ok_and(|n| n > 0)
            {}
        }
    });
    let with_tls = || Some(material(&dir, &ours, Kind::Client, "dc1"));
    for (tls, addr, sent) in [
        (None, closed, false),
        (with_tls(), closed, false),
        (with_tls(), deaf, false),
        (None, deaf, true),
    ] {
        let channel = dialer(tls).channel(addr, Role::Server);
        let request = http::Request::post("/status")
            .body(tonic::body::Body::empty())
            .unwrap();
        let broken = tokio::time::timeout(Duration::from_secs(90), channel.call(request))
            .await
            .unwrap()
            .unwrap_err();
        assert_eq!(broken.sent, sent, "{broken}");
    }
}

#[tokio::test]
async fn whom_we_do_not_want_cannot_call_us() {
    let dir = temp_dir();
    let ours = authority();
    let elsewhere = temp_dir();
    let other = authority();
    let server = Server::start(tls(&material(&dir, &ours, Kind::Server, "dc1"), true)).await;
    let stranger = files(
        &elsewhere,
        &other,
        &subject(Kind::Server, "dc1"),
        SystemTime::now(),
    );
    let both = write(
        &dir,
        "both.pem",
        format!("{}{}", ours.cert_pem(), other.cert_pem()),
    );
    let stranger = Material::load(
        Files {
            ca: vec![both],
            ..stranger
        },
        "consul",
    )
    .unwrap();
    let nameless = Material::load(
        Files {
            ca: vec![dir.path().join("ca.pem")],
            cert: None,
            key: None,
        },
        "consul",
    )
    .unwrap();
    for client in [stranger, nameless] {
        let channel = dialer(Some(client)).channel(server.addr, Role::Server);
        let text = leader(&channel).await.unwrap_err().to_string();
        assert!(text.contains(&server.addr.to_string()), "{text}");
    }
    server.end().await;
}

#[tokio::test]
async fn clear_text_and_tls_do_not_mix() {
    let dir = temp_dir();
    let ours = authority();
    let with_tls = Server::start(tls(&material(&dir, &ours, Kind::Server, "dc1"), false)).await;
    let text = leader(&dialer(None).channel(with_tls.addr, Role::Server))
        .await
        .unwrap_err()
        .to_string();
    assert!(
        text.contains("the peer may require TLS") && text.contains(&with_tls.addr.to_string()),
        "{text}"
    );

    let in_clear = Server::start(None).await;
    let agent = material(&dir, &ours, Kind::Client, "dc1");
    let text = leader(&dialer(Some(agent)).channel(in_clear.addr, Role::Server))
        .await
        .unwrap_err()
        .to_string();
    assert!(
        text.contains("without certificates") && text.contains(&in_clear.addr.to_string()),
        "{text}"
    );
    with_tls.end().await;
    in_clear.end().await;
}

#[tokio::test]
async fn a_server_that_restarts_is_found_again() {
    let dir = temp_dir();
    let ours = authority();
    let one = material(&dir, &ours, Kind::Server, "dc1");
    for tls in [None, tls(&one, true)] {
        let channel = dialer(tls.as_ref().map(|t| t.material.clone()));
        let server = Server::start(tls.clone()).await;
        let addr = server.addr;
        let channel = channel.channel(addr, Role::Server);
        leader(&channel).await.unwrap();
        server.end().await;
        let broken = channel
            .call(http::Request::new(tonic::body::Body::empty()))
            .await
            .unwrap_err();
        assert!(!broken.sent, "{broken}");
        assert!(broken.text.contains(&addr.to_string()), "{broken}");
        let server = Server::at(addr, tls, Limits::default()).await;
        // The very next call uses the new files.
        leader(&channel).await.unwrap();
        server.end().await;
    }
}

#[tokio::test]
async fn renewed_files_count_without_a_restart() {
    let dir = temp_dir();
    let ours = authority();
    let one = material(&dir, &ours, Kind::Server, "dc1");
    let server = Server::start(tls(&one, true)).await;
    let stop = CancellationToken::new();
    let watcher = tokio::spawn(
        one.clone()
            .watch(Duration::from_millis(20), stop.clone().cancelled_owned()),
    );
    let serial = || async {
        let agent = material(&dir, &ours, Kind::Client, "dc1");
        let expect = causeway_certs::Identity {
            role: Role::Server,
            datacenter: "dc1".to_owned(),
            domain: "consul".to_owned(),
        };
        let connector = tokio_rustls::TlsConnector::from(causeway_certs::tls_config::rpc_client(
            &agent, &expect,
        ));
        let tcp = TcpStream::connect(server.addr).await.unwrap();
        let stream = connector
            .connect("server.dc1.consul".try_into().unwrap(), tcp)
            .await
            .unwrap();
        let chain = stream.get_ref().1.peer_certificates().unwrap();
        x509_parser::parse_x509_certificate(&chain[0])
            .unwrap()
            .1
            .raw_serial_as_string()
    };
    let before = serial().await;
    assert_eq!(before, serial().await);
    // Invalid files change nothing.
    let good = std::fs::read(dir.path().join("dc1-server.pem")).unwrap();
    write(&dir, "dc1-server.pem", "rubbish");
    assert!(one.reload().unwrap_err().0.contains("dc1-server.pem"));
    assert_eq!(before, serial().await);
    write(&dir, "dc1-server.pem", &good);
    assert!(!one.reload().unwrap());
    files(
        &dir,
        &ours,
        &subject(Kind::Server, "dc1"),
        SystemTime::now(),
    );
    wait_until("the new certificate is shown", async || {
        serial().await != before
    })
    .await;
    stop.cancel();
    tokio::time::timeout(TEST_TIMEOUT, watcher)
        .await
        .unwrap()
        .unwrap();
    server.end().await;
}

/// A new revocation list closes open connections of revoked certificates, at either end, and no
/// others.
#[tokio::test]
async fn a_revoked_certificate_ends_its_connections_and_no_others() {
    let ours = authority();
    let dirs = [temp_dir(), temp_dir(), temp_dir()];
    let revoke = |at: &TempDir, whose: &TempDir, name: &str| {
        let cert = CertificateDer::from_pem_file(whose.path().join(name)).unwrap();
        let file = std::fs::read_to_string(at.path().join("ca.pem")).unwrap();
        write(
            at,
            "ca.pem",
            ours.revoke(&[cert], &file, SystemTime::now()).unwrap(),
        );
    };
    let shown = material(&dirs[0], &ours, Kind::Server, "dc1");
    let server = Server::start(tls(&shown, true)).await;
    let client_in = |dir: &TempDir| {
        let material = material(dir, &ours, Kind::Client, "dc1");
        (
            dialer(Some(material.clone())).channel(server.addr, Role::Server),
            material,
        )
    };
    let waits = |channel: &Channel| {
        let mut client = StatusClient::new(channel.clone());
        tokio::spawn(async move { client.stats(StatsRequest {}).await.map(drop) })
    };
    let ((one, _), (two, its)) = (client_in(&dirs[1]), client_in(&dirs[2]));
    leader(&one).await.unwrap();
    leader(&two).await.unwrap();
    let of_one = waits(&one);
    let of_two = waits(&two);
    revoke(&dirs[0], &dirs[1], "dc1-client.pem");
    assert!(shown.reload().unwrap());
    tokio::time::timeout(TEST_TIMEOUT, of_one)
        .await
        .unwrap()
        .unwrap()
        .unwrap_err();
    leader(&one).await.unwrap_err();
    leader(&two).await.unwrap();
    assert!(!of_two.is_finished());

    // The server's certificate is revoked at an agent.
    revoke(&dirs[2], &dirs[0], "dc1-server.pem");
    assert!(its.reload().unwrap());
    tokio::time::timeout(TEST_TIMEOUT, of_two)
        .await
        .unwrap()
        .unwrap()
        .unwrap_err();
    let refused = leader(&two).await.unwrap_err();
    assert!(refused.message().contains("Revoked"), "{refused}");
    server.end().await;
}

#[tokio::test]
async fn one_connection_serves_all_that_ask_for_an_address() {
    let server = Server::at(
        "127.0.0.1:0".parse().unwrap(),
        None,
        Limits {
            max_connections_per_ip: 1.into(),
            ..Limits::default()
        },
    )
    .await;
    let one = dialer(None);
    let calls: Vec<_> = (0..50)
        .map(|_| {
            let channel = one.clone().channel(server.addr, Role::Server);
            tokio::spawn(async move { leader(&channel).await })
        })
        .collect();
    for call in calls {
        call.await.unwrap().unwrap();
    }
    // Another role needs another connection, which exceeds the limit.
    leader(&one.channel(server.addr, Role::Gateway))
        .await
        .unwrap_err();
    // Dropping the channels closes the connection.
    one.retain(&[]);
    let other = dialer(None);
    wait_until("the place is free", async || {
        leader(&other.channel(server.addr, Role::Server))
            .await
            .is_ok()
    })
    .await;
    server.end().await;
}

/// Blocking queries do not delay other calls to the same server, however many there are.
#[cfg(target_os = "linux")]
#[tokio::test]
async fn who_waits_for_long_keeps_nobody_else_waiting() {
    let server = Server::start(None).await;
    let channel = dialer(None).channel(server.addr, Role::Server);
    let mut waiting = Vec::new();
    for call in 0..4_200 {
        let mut client = StatusClient::new(channel.clone());
        waiting.push(tokio::spawn(async move {
            client.stats(StatsRequest {}).await.map(|_| ())
        }));
        // A connection carries a thousand calls. The first one opens it; the others wait for that,
        // so that the connect timeout does not run while this process is busy with a thousand
        // calls.
        if call % 1000 == 0 {
            let expected = call / 1000 + 1;
            wait_until("one more connection", async || {
                connections(server.addr).await >= expected
            })
            .await;
        }
    }
    assert_eq!(leader(&channel).await.unwrap(), "false:");
    waiting.iter().for_each(tokio::task::JoinHandle::abort);
    wait_until("the spare ones to end", async || {
        connections(server.addr).await == 1
    })
    .await;
    assert_eq!(leader(&channel).await.unwrap(), "false:");
    server.end().await;
}

/// Established connections to an address, as the kernel counts them at the server's end.
#[cfg(target_os = "linux")]
async fn connections(to: SocketAddr) -> usize {
    let port = format!(":{:04X}", to.port());
    let table = tokio::fs::read_to_string("/proc/net/tcp")
        .await
        .unwrap_or_default();
    let fields = table
        .lines()
        .map(|line| line.split_whitespace().collect::<Vec<_>>());
    fields
        .filter(|f| f.len() > 3 && f[1].ends_with(&port) && f[3] == "01")
        .count()
}

#[tokio::test]
async fn a_panic_in_one_call_harms_no_other() {
    let server = Server::start(None).await;
    let channel = dialer(None).channel(server.addr, Role::Server);
    let waiting = tokio::spawn({
        let channel = channel.clone();
        async move { StatusClient::new(channel).stats(StatsRequest {}).await }
    });
    leader(&channel).await.unwrap();
    StatusClient::new(channel.clone())
        .peers(PeersRequest {})
        .await
        .unwrap_err();
    leader(&channel).await.unwrap();
    assert!(!waiting.is_finished());
    waiting.abort();
    server.end().await;
}

/// A stopping server waits for calls in flight. One without any does not wait: it ends first,
/// though it was stopped later.
#[tokio::test]
async fn stopping_ends_open_calls_after_a_while_and_idle_connections_at_once() {
    let busy = Server::start(None).await;
    let idle = Server::start(None).await;
    let to_busy = dialer(None).channel(busy.addr, Role::Server);
    let to_idle = dialer(None).channel(idle.addr, Role::Server);
    let mut client = StatusClient::new(to_busy.clone());
    let open = tokio::spawn(async move { client.stats(StatsRequest {}).await });
    // Sent after the open call, on the same connection.
    leader(&to_busy).await.unwrap();
    leader(&to_idle).await.unwrap();
    let _silent = TcpStream::connect(idle.addr).await.unwrap();
    let busy = tokio::spawn(busy.end());
    let idle = tokio::spawn(idle.end());
    busy.await.unwrap();
    assert!(idle.is_finished(), "an idle connection held up the stop");
    let ended = tokio::time::timeout(TEST_TIMEOUT, open)
        .await
        .unwrap()
        .unwrap();
    assert!(ended.is_err());
}

#[tokio::test]
async fn who_says_nothing_loses_its_place() {
    let limits = Limits {
        handshake_timeout: Duration::from_millis(200),
        ..Limits::default()
    };
    let dir = temp_dir();
    let ours = authority();
    for tls in [
        None,
        tls(&material(&dir, &ours, Kind::Server, "dc1"), false),
    ] {
        let server = Server::at("127.0.0.1:0".parse().unwrap(), tls, limits.clone()).await;
        for word in [
            &b""[..],
            b"PRI * HTTP",
            b"\x16\x03\x01",
            b"GET / HTTP/1.1\r\n\r\n",
        ] {
            let mut stream = TcpStream::connect(server.addr).await.unwrap();
            stream.write_all(word).await.unwrap();
            let mut rest = Vec::new();
            let closed = tokio::time::timeout(TEST_TIMEOUT, stream.read_to_end(&mut rest)).await;
            assert!(closed.is_ok(), "{word:?}");
        }
        server.end().await;
    }
}

/// All calls to a host that drops packets fail after one connect timeout, not one after the other:
/// the others fail before a timeout that starts when the first one ends.
#[tokio::test]
async fn a_host_that_is_silent_costs_one_timeout() {
    // A full accept queue: the kernel neither accepts nor refuses further connections.
    let socket = tokio::net::TcpSocket::new_v4().unwrap();
    socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let listener = socket.listen(1).unwrap();
    let addr = listener.local_addr().unwrap();
    let mut filling = Vec::new();
    let mut in_vain = 0;
    // A single connection may be pending only because this machine is slow.
    while in_vain < 3 {
        match tokio::time::timeout(Duration::from_millis(300), TcpStream::connect(addr)).await {
            Ok(Ok(stream)) => filling.push(stream),
            _ => in_vain += 1,
        }
    }
    let check_error = |outcome: Result<String, tonic::Status>| {
        let text = outcome.unwrap_err().to_string();
        assert!(
            text.contains("no answer within 1 s") && text.contains(&addr.to_string()),
            "{text}"
        );
    };
    let channel = Dialer::new(None, "dc1", "consul").channel(addr, Role::Server);
    let mut calls = tokio::task::JoinSet::new();
    for _ in 0..20 {
        let channel = channel.clone();
        calls.spawn(async move { leader(&channel).await });
    }
    check_error(calls.join_next().await.unwrap().unwrap());
    let another = Dialer::new(None, "dc1", "consul").channel(addr, Role::Server);
    tokio::select! {
        biased;
        rest = calls.join_all() => rest.into_iter().for_each(check_error),
        _ = leader(&another) => panic!("some wait for a second timeout"),
    }

    // A quick failure would tell the caller that the host refuses connections.
    let _ = tokio::time::timeout(CONNECT_TIMEOUT / 2, leader(&channel)).await;
    let began = tokio::time::Instant::now();
    check_error(leader(&channel).await);
    assert!(
        began.elapsed() >= CONNECT_TIMEOUT,
        "a call that joined an attempt failed early"
    );
}

/// Pings detect a peer that stops responding (its host is cut off), and its calls fail.
#[tokio::test]
async fn a_connection_that_falls_silent_is_given_up() {
    let server = Server::start(None).await;
    // A proxy that can stop forwarding bytes.
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = listener.local_addr().unwrap();
    let cut = CancellationToken::new();
    let between = tokio::spawn({
        let target = server.addr;
        let cut = cut.clone();
        async move {
            let (mut one, _) = listener.accept().await.unwrap();
            let mut two = TcpStream::connect(target).await.unwrap();
            tokio::select! {
                _ = tokio::io::copy_bidirectional(&mut one, &mut two) => {}
                () = cut.cancelled() => std::future::pending().await,
            }
        }
    });
    let timeouts = Timeouts {
        connect: TEST_TIMEOUT,
        ..Timeouts::default()
    };
    let channel =
        Dialer::with_timeouts(None, "dc1", "consul", timeouts).channel(addr, Role::Server);
    leader(&channel).await.unwrap();
    let waiting =
        tokio::spawn(async move { StatusClient::new(channel).stats(StatsRequest {}).await });
    cut.cancel();
    let ended = tokio::time::timeout(TEST_TIMEOUT, waiting)
        .await
        .expect("given up")
        .unwrap();
    assert!(ended.unwrap_err().to_string().contains(&addr.to_string()));
    between.abort();
    server.end().await;
}

/// On a slow line, a frame or a TLS record can take longer than a ping and its timeout together.
#[tokio::test]
async fn a_connection_on_which_bytes_trickle_is_kept() {
    /// The time between two bytes, and the number of bytes that arrive so slowly.
    const GAP: Duration = Duration::from_millis(500);
    const SLOW_BYTES: usize = 20;
    let server = Server::start(None).await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = listener.local_addr().unwrap();
    let target = server.addr;
    let between = tokio::spawn(async move {
        let (mut client, _) = listener.accept().await.unwrap();
        client.set_nodelay(true).unwrap();
        let mut server = TcpStream::connect(target).await.unwrap();
        let mut line = tokio::time::interval(GAP);
        for _ in 0..SLOW_BYTES {
            // The server sends its settings once it has the client's preface.
            let byte = loop {
                tokio::select! {
                    byte = client.read_u8() => server.write_u8(byte.unwrap()).await.unwrap(),
                    byte = server.read_u8() => break byte.unwrap(),
                }
            };
            line.tick().await;
            client.write_u8(byte).await.unwrap();
        }
        let _ = tokio::io::copy_bidirectional(&mut client, &mut server).await;
    });
    let timeouts = Timeouts {
        connect: TEST_TIMEOUT,
        // Long enough for a busy machine to pass on the next byte.
        ping: Duration::from_secs(8),
    };
    assert!(GAP * (SLOW_BYTES as u32 - 1) > PING_INTERVAL + timeouts.ping);
    let channel =
        Dialer::with_timeouts(None, "dc1", "consul", timeouts).channel(addr, Role::Server);
    leader(&channel).await.unwrap();
    between.abort();
    server.end().await;
}

/// Forwards whole HTTP/2 frames while `open` is set, and counts those of one type.
async fn pass(
    mut from: OwnedReadHalf,
    mut to: OwnedWriteHalf,
    (counted, count): (u8, watch::Sender<usize>),
    mut open: watch::Receiver<bool>,
) {
    let mut bytes = Vec::new();
    let mut whole = 0;
    loop {
        tokio::select! {
            read = from.read_buf(&mut bytes) => if !matches!(read, Ok(1..)) { return },
            changed = open.changed() => if changed.is_err() { return },
        }
        let left = bytes.len() - whole;
        let came: Vec<_> = frames(&bytes[whole..])
            .take_while(|(_, end)| *end <= left)
            .collect();
        whole += came.last().map_or(0, |(_, end)| *end);
        count.send_modify(|n| *n += came.iter().filter(|(kind, _)| *kind == counted).count());
        if *open.borrow_and_update() {
            if to.write_all(&bytes[..whole]).await.is_err() {
                return;
            }
            bytes.drain(..whole);
            whole = 0;
        }
    }
}

/// Many calls time out together at a slow server, whose late responses do not break the connection.
#[tokio::test]
async fn responses_to_thousands_of_calls_given_up_harm_no_others() {
    const CALLS: usize = 800;
    let server = Server::start(None).await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = listener.local_addr().unwrap();
    let open = watch::Sender::new(true);
    let always = watch::Sender::new(true);
    let responses = watch::Sender::new(0);
    let resets = watch::Sender::new(0);
    let mut responded = responses.subscribe();
    let mut reset = resets.subscribe();
    let between = tokio::spawn({
        let target = server.addr;
        let open = open.subscribe();
        let always = always.subscribe();
        async move {
            // Only one connection is accepted.
            let (mut from_client, to_client) = listener.accept().await.unwrap().0.into_split();
            let (from_server, mut to_server) =
                TcpStream::connect(target).await.unwrap().into_split();
            let mut preface = [0; PREFACE];
            from_client.read_exact(&mut preface).await.unwrap();
            to_server.write_all(&preface).await.unwrap();
            tokio::join!(
                pass(from_server, to_client, (DATA, responses), open),
                pass(from_client, to_server, (RST_STREAM, resets), always)
            );
            std::future::pending::<()>().await;
        }
    });
    // Pings are held back, too.
    let channel = dialer(None).channel(addr, Role::Server);
    for round in 1..=3 {
        leader(&channel).await.unwrap();
        open.send_replace(false);
        let calls = std::iter::repeat_with(|| {
            let channel = channel.clone();
            tokio::spawn(async move { leader(&channel).await })
        });
        let calls: Vec<_> = calls.take(CALLS).collect();
        let all = tokio::time::timeout(
            TEST_TIMEOUT,
            responded.wait_for(|n| *n >= round * (CALLS + 1)),
        );
        all.await.expect("responses that are held back").unwrap();
        calls.iter().for_each(tokio::task::JoinHandle::abort);
        let all = tokio::time::timeout(TEST_TIMEOUT, reset.wait_for(|n| *n >= round * CALLS));
        all.await.expect("calls that are given up").unwrap();
        open.send_replace(true);
    }
    leader(&channel).await.unwrap();
    between.abort();
    server.end().await;
}

#[tokio::test]
async fn a_deadline_is_kept() {
    let server = Server::start(None).await;
    let channel = dialer(None).channel(server.addr, Role::Server);
    let mut request = tonic::Request::new(StatsRequest {});
    request.set_timeout(Duration::from_millis(50));
    let refusal = StatusClient::new(channel).stats(request).await.unwrap_err();
    assert_eq!(Reason::from_status(&refusal), Reason::Deadline, "{refusal}");
    server.end().await;
}
