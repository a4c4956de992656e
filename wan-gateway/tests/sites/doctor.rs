//! The doctor tells causes apart: tests provoke each of them and read the advice.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use causeway_certs::authority::Authority;
use causeway_certs::certificates::{Issued, Kind, Subject};
use causeway_certs::material::{Files, Material};
use causeway_gateway::Proxy;
use causeway_gateway_testkit::rogue::{Rogue, both_transports};
use causeway_gateway_testkit::support::*;
use causeway_gateway_testkit::wan::Wan;
use causeway_proto::verdict::Severity;
use quinn::crypto::rustls::QuicServerConfig;
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use tokio::io::AsyncWriteExt;
use tokio::net::{TcpListener, TcpSocket, TcpStream, UdpSocket};

const HOUR: Duration = Duration::from_secs(3600);

/// Advice of the doctor of one datacenter about another.
async fn advice(datacenter: &TestDatacenter, about: &str) -> Vec<String> {
    advised(datacenter, Some(about)).await
}

/// Advice about one datacenter or about all.
async fn advised(datacenter: &TestDatacenter, about: Option<&str>) -> Vec<String> {
    let found = datacenter
        .gateway()
        .doctor(about.map(str::to_owned))
        .await
        .unwrap();
    let failed = found
        .into_iter()
        .filter(|f| f.severity() == Severity::Failure);
    failed
        .map(|f| format!("{} {}: {} -> {}", f.name, f.subject, f.summary, f.advice))
        .collect()
}

fn says(advice: &[String], check: &str, words: &str) {
    assert!(
        advice
            .iter()
            .any(|text| text.starts_with(check) && text.contains(words)),
        "{check} {words}: {advice:#?}"
    );
}

/// An address that never answers, as behind an unplugged cable: nothing reads UDP packets, and the
/// backlog for TCP connections is full.
async fn nowhere() -> (SocketAddr, impl Sized) {
    let (listener, socket) = loop {
        let tcp = TcpSocket::new_v4().unwrap();
        tcp.bind(SocketAddr::from(([127, 0, 0, 1], 0))).unwrap();
        let listener = tcp.listen(0).unwrap();
        if let Ok(socket) = UdpSocket::bind(listener.local_addr().unwrap()).await {
            break (listener, socket);
        }
    };
    let at = listener.local_addr().unwrap();
    let mut waiting = Vec::new();
    while let Ok(Ok(stream)) =
        tokio::time::timeout(Duration::from_secs(1), TcpStream::connect(at)).await
    {
        waiting.push(stream);
    }
    (at, (listener, socket, waiting))
}

/// Runs the doctor until its advice contains these words, and returns all of it. A link counts as
/// up until it has been silent for a moment.
async fn advised_of(
    datacenter: &TestDatacenter,
    about: &str,
    check: &str,
    words: &str,
) -> Vec<String> {
    advised_until(datacenter, Some(about), check, words).await
}

/// The same for one datacenter or for all.
async fn advised_until(
    datacenter: &TestDatacenter,
    about: Option<&str>,
    check: &str,
    words: &str,
) -> Vec<String> {
    let end = Instant::now() + TEST_TIMEOUT;
    loop {
        let advice = advised(datacenter, about).await;
        if advice
            .iter()
            .any(|text| text.starts_with(check) && text.contains(words))
        {
            return advice;
        }
        assert!(Instant::now() < end, "never {check} {words}: {advice:#?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pulled_cable_and_a_retired_gateway_are_no_firewall() {
    let federation = Federation::new(&["a", "b"]);
    let first = federation
        .datacenter("a")
        .with(|c| c.node_name = "g1".into())
        .start()
        .await;
    let wan = Wan::to(first.addr()).await;
    first.gateway().move_to(vec![wan.addr.to_string()]).await;
    let b = federation
        .datacenter("b")
        .outbound_only()
        .dials(&[wan.addr])
        .start()
        .await;
    b.linked("a").await;
    wan.block_udp(true);
    says(
        &advice(&b, "a").await,
        "udp",
        "ask the firewall's administrators: let UDP out",
    );
    wan.block_udp(false);
    let (nowhere, _full) = nowhere().await;
    first.gateway().move_to(vec![nowhere.to_string()]).await;
    until("b to know where a says it is", || {
        let datacenters = b.gateway().statuses();
        let datacenters = datacenters.borrow();
        let mut reported = datacenters
            .iter()
            .filter_map(|datacenter| datacenter.record.as_ref())
            .flat_map(|datacenter| &datacenter.gateways);
        reported.any(|gateway| gateway.addresses == [nowhere.to_string()])
    })
    .await;
    wan.blackout(true);
    advised_of(
        &b,
        "a",
        "line",
        "check this machine's own network first: cable",
    )
    .await;
    wan.blackout(false);

    // Its colleague no longer knows it.
    let second = federation
        .datacenter("a")
        .with(|c| c.node_name = "g2".into())
        .start()
        .await;
    let at = second.addr();
    let b = b.stop().await.dials(&[wan.addr, at]).start().await;
    until("links to both", || {
        let datacenters = b.gateway().statuses();
        let datacenters = datacenters.borrow();
        let up = |name: &str| {
            datacenters
                .iter()
                .flat_map(|datacenter| &datacenter.links)
                .any(|l| l.gateway == name && l.state == "up")
        };
        up("g1") && up("g2")
    })
    .await;
    second.kill().await;
    advised_of(&b, "a", "", "causeway federation gateway remove g2").await;
}

/// Neither its machine nor our own uplink is at fault: links to others are up.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_gateway_that_hangs_is_named() {
    let federation = Federation::new(&["a", "b", "c"]);
    let a = federation.datacenter("a").start().await;
    let c = federation.datacenter("c").start().await;
    let b = federation
        .datacenter("b")
        .outbound_only()
        .dials(&[a.addr(), c.addr()])
        .start()
        .await;
    b.linked("a").await;
    b.linked("c").await;
    let at = a.addr();
    a.kill().await;
    // The kernel still accepts connections, which no process handles.
    let _stopped = (
        TcpListener::bind(at).await.unwrap(),
        UdpSocket::bind(at).await.unwrap(),
    );
    let found = advised_of(
        &b,
        "a",
        "link a: none for",
        "does not answer, while links to c are up",
    )
    .await;
    says(
        &found,
        "link a",
        "Look in a whether its gateway hangs, and restart it",
    );
    assert!(
        !found
            .iter()
            .any(|text| text.starts_with("line") || text.contains("firewall")),
        "{found:#?}"
    );
}

/// Its host refuses TCP connections and does not answer over UDP.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_gateway_that_was_stopped_is_to_be_started() {
    let federation = Federation::new(&["a", "b"]);
    let a = federation.datacenter("a").start().await;
    let b = federation
        .datacenter("b")
        .outbound_only()
        .dials(&[a.addr()])
        .start()
        .await;
    b.linked("a").await;
    a.kill().await;
    let cure = "-> the host answers, and no gateway listens there: start it in a";
    let found = advised_of(&b, "a", "udp", cure).await;
    says(&found, "tcp", cure);
    assert!(
        !found
            .iter()
            .any(|text| text.contains("firewall") || text.contains("advertise")),
        "{found:#?}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_proxy_that_wants_ntlm_is_named() {
    let federation = Federation::new(&["a", "b"]);
    let a = federation.datacenter("a").start().await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let proxy = Proxy::parse(&format!("http://{}", listener.local_addr().unwrap()), "").unwrap();
    let serve = tokio::spawn(async move {
        while let Ok((mut client, _)) = listener.accept().await {
            // The client may have gone.
            let _ = client
                .write_all(b"HTTP/1.1 407 No\r\nProxy-Authenticate: NTLM\r\n\r\n")
                .await;
        }
    });
    let wan = Wan::to(a.addr()).await;
    wan.blackout(true);
    a.gateway().move_to(vec![wan.addr.to_string()]).await;
    let b = federation
        .datacenter("b")
        .outbound_only()
        .dials(&[wan.addr])
        .with(|c| c.egress.proxy = Some(proxy))
        .start()
        .await;
    let found = b.gateway().doctor(None).await.unwrap();
    let mut named = found
        .iter()
        .filter(|f| f.name == "proxy" && f.severity() == Severity::Failure);
    assert!(
        named.any(|f| f.advice.contains("speaks NTLM")),
        "{found:#?}"
    );
    serve.abort();
}

/// Operators often configure the same `gateway.peers` in all datacenters.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_gateway_of_our_own_datacenter_among_the_peers_is_no_fault() {
    let federation = Federation::new(&["a"]);
    let first = federation
        .datacenter("a")
        .with(|c| c.node_name = "g1".into())
        .start()
        .await;
    let second = federation
        .datacenter("a")
        .with(|c| c.node_name = "g2".into())
        .dials(&[first.addr()])
        .start()
        .await;
    let at = first.addr().to_string();
    let found = second.gateway().doctor(None).await.unwrap();
    let about = |check: &str| {
        found
            .iter()
            .find(|f| f.subject == at && f.name == check)
            .map(|f| f.severity())
    };
    assert_eq!(about("udp"), Some(Severity::Pass), "{found:#?}");
    // Over TCP the other end may close the connection before the gateway has read the answer.
    assert!(
        matches!(about("tcp"), Some(Severity::Pass | Severity::Unknown)),
        "{found:#?}"
    );
}

/// Certificate for a gateway of `a`, valid for a day and issued this long ago.
fn issued(federation: &Federation, ago: Duration) -> Issued {
    let read = |name: &str| std::fs::read(federation.dir.0.join(name)).unwrap();
    let authority = Authority::from_pem(
        &read("consul-agent-ca.pem"),
        &read("consul-agent-ca-key.pem"),
    )
    .unwrap();
    issued_by(&authority, ago)
}

fn issued_by(authority: &Authority, ago: Duration) -> Issued {
    let subject = Subject {
        kind: Kind::Gateway,
        datacenter: "a".into(),
        domain: "consul".into(),
        node: None,
        additional_dns: Vec::new(),
        additional_ips: Vec::new(),
    };
    authority
        .issue(&subject, 1, SystemTime::now() - ago)
        .unwrap()
}

/// Covers the certificate of the running gateway itself, and the one of a gateway that it dials.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_expired_certificate_is_named_at_both_ends() {
    let federation = Federation::new(&["a", "b"]);
    // Expired half an hour ago: other gateways tolerate that as clock skew.
    let own = issued(&federation, HOUR * 24 + HOUR / 2);
    let [cert, key] = ["cert.pem", "key.pem"].map(|name| federation.dir.0.join(name));
    std::fs::write(&cert, &own.cert_pem).unwrap();
    std::fs::write(&key, &own.key_pem).unwrap();
    let ca = vec![federation.dir.0.join("consul-agent-ca.pem")];
    let material = Material::load(
        Files {
            ca,
            cert: Some(cert),
            key: Some(key),
        },
        "consul",
    )
    .unwrap();
    let a = Plan::new("a", material).start().await;
    says(
        &advised(&a, None).await,
        "certificate a: it has expired",
        "issue a new one",
    );

    // Expired a day ago: all gateways refuse it.
    let over = issued(&federation, HOUR * 48);
    let chain = vec![CertificateDer::from_pem_slice(over.cert_pem.as_bytes()).unwrap()];
    let key = PrivateKeyDer::from_pem_slice(over.key_pem.as_bytes()).unwrap();
    let provider = causeway_certs::verify::provider();
    let versions = rustls::ServerConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&rustls::version::TLS13]);
    let mut tls = versions
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(chain, key)
        .unwrap();
    tls.alpn_protocols = [&b"causeway-wan/1"[..], b"causeway-wan-tcp/1"]
        .map(<[u8]>::to_vec)
        .to_vec();
    let tls = Arc::new(tls);
    let (listener, socket) = both_transports("127.0.0.1:0").await;
    let at = listener.local_addr().unwrap();
    let quic = quinn::ServerConfig::with_crypto(Arc::new(
        QuicServerConfig::try_from(Arc::clone(&tls)).unwrap(),
    ));
    let runtime = Arc::new(quinn::TokioRuntime);
    let endpoint = quinn::Endpoint::new(
        quinn::EndpointConfig::default(),
        Some(quic),
        socket.into_std().unwrap(),
        runtime,
    )
    .unwrap();
    let udp = tokio::spawn(async move {
        while let Some(incoming) = endpoint.accept().await {
            // The client refuses the certificate.
            let _ = incoming.await;
        }
    });
    let tcp = tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let _ = tokio_rustls::TlsAcceptor::from(Arc::clone(&tls))
                .accept(stream)
                .await;
        }
    });
    let b = federation
        .datacenter("b")
        .outbound_only()
        .dials(&[at])
        .start()
        .await;
    let words = "a certificate has expired, or a clock is wrong";
    let found = advised_until(&b, None, &format!("certificate {at}"), words).await;
    let reasons = found
        .iter()
        .filter(|text| text.contains("no longer valid"))
        .count();
    assert_eq!(reasons, 1, "it is told once: {found:#?}");
    udp.abort();
    tcp.abort();
}

/// A datacenter that was offline while the authority was rotated: the doctor must not suspect TLS
/// inspection.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rotated_authority_is_not_taken_for_inspection() {
    let federation = Federation::new(&["a", "b"]);
    let new = Authority::create(30, &[], SystemTime::now()).unwrap();
    let own = issued_by(&new, Duration::ZERO);
    let write = |name: &str, text: &str| {
        let path = federation.dir.0.join(name);
        std::fs::write(&path, text).unwrap();
        path
    };
    let cert = write("new-cert.pem", &own.cert_pem);
    let key = write("new-key.pem", &own.key_pem);
    let files = Files {
        ca: vec![write("new-ca.pem", new.cert_pem())],
        cert: Some(cert),
        key: Some(key),
    };
    let a = Plan::new("a", Material::load(files, "consul").unwrap())
        .start()
        .await;
    let b = federation
        .datacenter("b")
        .outbound_only()
        .dials(&[a.addr()])
        .start()
        .await;
    let found = advised_until(&b, None, "certificate", "have different CAs").await;
    assert!(
        !found.iter().any(|text| text.contains("inspection")),
        "{found:#?}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_wrong_clock_is_named() {
    let federation = Federation::new(&["a", "b"]);
    let a = federation.datacenter("a").start().await;
    let b = Rogue::link(&federation, "b", &a).await;
    until("the difference of the clocks", || {
        b.show_clock(Duration::from_secs(20 * 60));
        let datacenters = a.gateway().statuses();
        let datacenters = datacenters.borrow();
        datacenters.iter().any(|datacenter| {
            !datacenter.local && datacenter.rtt_us > 0 && datacenter.clock_skew_ms > 15 * 60_000
        })
    })
    .await;
    let found = advice(&a, "b").await;
    says(
        &found,
        "clock b",
        "set the clocks of both datacenters by NTP",
    );
    assert!(
        found.iter().any(|text| text.contains("ahead of ours")),
        "{found:#?}"
    );
}
