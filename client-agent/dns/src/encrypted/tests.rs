//! Tests of the encrypted listeners over real sockets, with other implementations as clients:
//! hickory-net and quinn.
#![allow(clippy::disallowed_methods, reason = "a test's clock, tasks and files")]

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use causeway_agent::views::fake::{Fake, instance};
use causeway_agent::views::{Limits, Views};
use causeway_certs::material::{Files, Material};
use causeway_certs::tls_config::dns_server;
use futures::StreamExt;
use hickory_net::h2::HttpsClientStream;
use hickory_net::runtime::TokioRuntimeProvider;
use hickory_net::tls::tls_exchange;
use hickory_net::xfer::{DnsExchange, DnsHandle};
use hickory_proto::op::{
    DnsRequest, DnsRequestOptions, Edns, Message, MessageType, OpCode, Query, ResponseCode,
};
use hickory_proto::rr::rdata::{A, SOA};
use hickory_proto::rr::{LowerName, Name, RData, Record, RecordType};
use hickory_server::Server;
use hickory_server::store::in_memory::InMemoryZoneHandler;
use hickory_server::zone_handler::{AxfrPolicy, Catalog, ZoneType};
use quinn::crypto::rustls::QuicClientConfig;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpSocket, TcpStream, UdpSocket};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_rustls::rustls::pki_types::ServerName;
use tokio_rustls::rustls::{ClientConfig, RootCertStore};
use tokio_util::sync::CancellationToken;

use crate::config::TcpLimits;
use crate::zone_tests::zones;
use crate::{Config, Dns, Encrypted, Sources, TEST_TIMEOUT};

struct Stage {
    dns: Dns,
    material: Arc<Material>,
    dir: tempfile::TempDir,
    roots: RootCertStore,
}

/// Creates a certificate authority and a certificate for 127.0.0.1.
fn certify(dir: &tempfile::TempDir) -> RootCertStore {
    let mut authority = rcgen::CertificateParams::new(Vec::new()).unwrap();
    authority.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    authority
        .distinguished_name
        .push(rcgen::DnType::CommonName, "authority");
    let authority =
        rcgen::CertifiedIssuer::self_signed(authority, rcgen::KeyPair::generate().unwrap())
            .unwrap();
    let names = vec!["127.0.0.1".to_owned(), "dns.example.com".to_owned()];
    let key = rcgen::KeyPair::generate().unwrap();
    let cert = rcgen::CertificateParams::new(names)
        .unwrap()
        .signed_by(&key, &authority)
        .unwrap();
    std::fs::write(dir.path().join("ca.pem"), authority.pem()).unwrap();
    std::fs::write(dir.path().join("cert.pem"), cert.pem()).unwrap();
    std::fs::write(dir.path().join("key.pem"), key.serialize_pem()).unwrap();
    let mut roots = RootCertStore::empty();
    roots.add(authority.der().clone()).unwrap();
    roots
}

fn stage(change: impl FnOnce(&mut Config)) -> Stage {
    let dir = tempfile::tempdir().unwrap();
    let roots = certify(&dir);
    let files = Files {
        ca: vec![],
        cert: Some(dir.path().join("cert.pem")),
        key: Some(dir.path().join("key.pem")),
    };
    let material = Material::load(files, "consul").unwrap();
    let fake = Fake::new();
    for i in 0..40 {
        fake.put(
            "dc1",
            instance(&format!("n{i}"), &format!("10.0.0.{i}"), "w", "web", 80),
        );
    }
    fake.put("dc1", instance("s1", "10.0.9.1", "consul", "consul", 8300));
    fake.put("dc1", instance("h1", "www.example.com", "cn", "cn", 1));
    fake.put("dc2", instance("r1", "10.2.0.1", "w", "web", 80));
    let stop = CancellationToken::new();
    let views = Views::start(
        fake.channel(),
        "dc1".into(),
        Limits::default(),
        stop.clone(),
    );
    let any = || vec!["127.0.0.1:0".parse().unwrap()];
    let encrypted = Encrypted {
        tls: any(),
        https: any(),
        quic: any(),
        allow_from: vec![],
    };
    // Long timeouts for busy machines.
    let mut config = Config {
        listen: any(),
        encrypted,
        query_timeout: TEST_TIMEOUT,
        recursor_timeout: TEST_TIMEOUT,
        ..Config::default()
    };
    change(&mut config);
    let sources = Sources {
        views,
        resolver: None,
        tunnel: None,
        material: Some(material.clone()),
    };
    let dns = Dns::start(config, sources, stop).unwrap();
    Stage {
        dns,
        material,
        dir,
        roots,
    }
}

fn client(roots: &RootCertStore, protocol: &[u8]) -> ClientConfig {
    let provider = causeway_certs::verify::provider();
    let builder = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap();
    let mut config = builder
        .with_root_certificates(roots.clone())
        .with_no_client_auth();
    config.alpn_protocols = vec![protocol.to_vec()];
    config
}

fn query(name: &str, qtype: RecordType) -> Message {
    let mut message = Message::new(0, MessageType::Query, OpCode::Query);
    message.metadata.recursion_desired = true;
    message.add_query(Query::query(Name::from_ascii(name).unwrap(), qtype));
    message.set_edns(Edns::new());
    message
}

/// A client of one transport.
enum Client {
    Clear(SocketAddr),
    Exchange(
        DnsExchange<TokioRuntimeProvider>,
        #[expect(dead_code, reason = "owns the connection's task")] TokioRuntimeProvider,
    ),
    Quic(quinn::Connection),
}

impl Client {
    async fn tls(stage: &Stage) -> Self {
        let addr = stage.dns.encrypted().tls[0];
        let name = ServerName::try_from("127.0.0.1").unwrap();
        let tls = client(&stage.roots, b"dot");
        let provider = TokioRuntimeProvider::default();
        Self::Exchange(
            tls_exchange(addr, name, tls, TEST_TIMEOUT, None, provider.clone())
                .await
                .unwrap(),
            provider,
        )
    }

    async fn https(stage: &Stage) -> Self {
        let tls = Arc::new(client(&stage.roots, b"h2"));
        let provider = TokioRuntimeProvider::default();
        let builder = HttpsClientStream::builder(tls, provider.clone());
        let exchange = builder.exchange(
            stage.dns.encrypted().https[0],
            "127.0.0.1".into(),
            "/dns-query".into(),
        );
        Self::Exchange(exchange.await.unwrap(), provider)
    }

    async fn quic(stage: &Stage) -> Self {
        let endpoint = quic_client(&stage.roots);
        Self::Quic(
            endpoint
                .connect(stage.dns.encrypted().quic[0], "127.0.0.1")
                .unwrap()
                .await
                .unwrap(),
        )
    }

    async fn exchange_message(&self, query: &Message) -> Message {
        let bytes = query.to_vec().unwrap();
        let framed = [
            &u16::try_from(bytes.len()).unwrap().to_be_bytes()[..],
            &bytes,
        ]
        .concat();
        match self {
            Self::Clear(addr) => {
                let mut stream = TcpStream::connect(addr).await.unwrap();
                stream.write_all(&framed).await.unwrap();
                let mut answer = vec![0; usize::from(stream.read_u16().await.unwrap())];
                stream.read_exact(&mut answer).await.unwrap();
                Message::from_vec(&answer).unwrap()
            }
            Self::Exchange(exchange, _) => {
                let request = DnsRequest::new(query.clone(), DnsRequestOptions::default());
                exchange
                    .send(request)
                    .next()
                    .await
                    .unwrap()
                    .unwrap()
                    .into_message()
            }
            Self::Quic(connection) => {
                let (mut send, mut receive) = connection.open_bi().await.unwrap();
                send.write_all(&framed).await.unwrap();
                send.finish().unwrap();
                let answer = receive.read_to_end(65_537).await.unwrap();
                assert_eq!(
                    usize::from(u16::from_be_bytes([answer[0], answer[1]])),
                    answer.len() - 2
                );
                Message::from_vec(&answer[2..]).unwrap()
            }
        }
    }
}

fn quic_client(roots: &RootCertStore) -> quinn::Endpoint {
    let mut endpoint = quinn::Endpoint::client("127.0.0.1:0".parse().unwrap()).unwrap();
    let crypto = QuicClientConfig::try_from(client(roots, b"doq")).unwrap();
    endpoint.set_default_client_config(quinn::ClientConfig::new(Arc::new(crypto)));
    endpoint
}

/// A response without its ID, the order of its records and the serial number of its SOA record.
fn shape(message: &Message) -> (String, Vec<Vec<String>>) {
    let mut metadata = message.metadata;
    metadata.id = 0;
    let shown = |record: &Record| match &record.data {
        RData::SOA(soa) => format!(
            "{} {} SOA {} {}",
            record.name, record.ttl, soa.mname, soa.minimum
        ),
        _ => record.to_string(),
    };
    let sorted = |records: &[Record]| {
        let mut all: Vec<String> = records.iter().map(shown).collect();
        all.sort();
        all
    };
    let sections =
        [&message.answers, &message.authorities, &message.additionals].map(|s| sorted(s));
    (
        format!("{metadata:?} {:?} {:?}", message.queries, message.edns),
        sections.into(),
    )
}

#[tokio::test]
async fn a_hundred_queries_have_the_same_answers_over_each_transport() {
    let s = stage(|_| {});
    let names = [
        "web.service.consul.",
        "WEB.service.dc2.consul.",
        "none.web.service.consul.",
        "cn.service.consul.",
        "nope.service.consul.",
        "n7.node.consul.",
        "nope.node.dc1.consul.",
        "0a000001.addr.dc1.consul.",
        "service.consul.",
        "www.example.com.",
    ];
    use RecordType::{A, AAAA, ANY, AXFR, CNAME, MX, NS, SOA, SRV, TXT};
    let clear = Client::Clear(s.dns.local_addrs()[0]);
    let clients = [
        ("TLS", Client::tls(&s).await),
        ("HTTPS", Client::https(&s).await),
        ("QUIC", Client::quic(&s).await),
    ];
    let mut request = 0;
    for name in names {
        for qtype in [A, AAAA, ANY, AXFR, CNAME, MX, NS, SOA, SRV, TXT] {
            let query = query(name, qtype);
            let want = clear.exchange_message(&query).await;
            for (transport, client) in &clients {
                let got = tokio::time::timeout(TEST_TIMEOUT, client.exchange_message(&query))
                    .await
                    .expect(transport);
                assert_eq!(shape(&got), shape(&want), "{transport} {name} {qtype}");
            }
            request += 1;
        }
    }
    assert_eq!(request, 100);
    let all = clear
        .exchange_message(&query("web.service.consul.", A))
        .await;
    assert_eq!(all.answers.len(), 40, "they were answers");
}

/// Each listener gets 100 clients that stall in their handshake.
#[tokio::test]
async fn clients_that_stall_hold_up_no_other() {
    let s = stage(|config| config.tcp.per_client = 1000);
    let listeners = s.dns.encrypted().clone();
    let mut stalled = Vec::new();
    for addr in [listeners.tls[0], listeners.https[0]] {
        for n in 0..100 {
            let mut stream = TcpStream::connect(addr).await.unwrap();
            // No data, or the beginning of a ClientHello.
            stream
                .write_all(&[0x16, 3, 1, 2, 0, 1][..n % 7])
                .await
                .unwrap();
            stalled.push(stream);
        }
    }
    // The server gets only the first packet of each client, and the clients get no response.
    let endpoint = quic_client(&s.roots);
    let mut connecting = Vec::new();
    let mut relays = Vec::new();
    for _ in 0..100 {
        let relay = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        connecting.push(
            endpoint
                .connect(relay.local_addr().unwrap(), "127.0.0.1")
                .unwrap(),
        );
        let mut first = [0; 2048];
        let len = relay.recv(&mut first).await.unwrap();
        relay
            .send_to(&first[..len], listeners.quic[0])
            .await
            .unwrap();
        relays.push(relay);
    }
    let request = query("web.service.consul.", RecordType::A);
    let answered = async {
        for client in [
            Client::tls(&s).await,
            Client::https(&s).await,
            Client::quic(&s).await,
        ] {
            assert_eq!(client.exchange_message(&request).await.answers.len(), 40);
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, answered)
        .await
        .expect("an answer over each transport");
    drop((stalled, connecting, relays));
}

/// Connects from this local address, and completes the handshake.
async fn connect(
    stage: &Stage,
    at: SocketAddr,
    protocol: &[u8],
    from: &str,
) -> TlsStream<TcpStream> {
    let socket = TcpSocket::new_v4().unwrap();
    socket
        .bind(SocketAddr::new(from.parse().unwrap(), 0))
        .unwrap();
    let stream = socket.connect(at).await.unwrap();
    let connector = TlsConnector::from(Arc::new(client(&stage.roots, protocol)));
    connector
        .connect(ServerName::try_from("127.0.0.1").unwrap(), stream)
        .await
        .unwrap()
}

/// All transports share the limits, in total and for each client address. The connection that has
/// been idle for the longest time is closed.
#[tokio::test]
async fn connections_of_all_transports_are_limited() {
    let idle = Duration::from_secs(3600);
    let s = stage(|config| {
        config.tcp = TcpLimits {
            connections: 3,
            per_client: 2,
            per_trusted_client: 2,
            idle,
        }
    });
    let listeners = s.dns.encrypted();
    let closed = async |mut connection: TlsStream<TcpStream>, reason| {
        let _ = tokio::time::timeout(TEST_TIMEOUT, connection.read_to_end(&mut Vec::new()))
            .await
            .expect(reason);
    };
    let over_tls = connect(&s, listeners.tls[0], b"dot", "127.0.0.1").await;
    let over_https = connect(&s, listeners.https[0], b"h2", "127.0.0.1").await;
    let over_quic = Client::quic(&s).await;
    closed(over_tls, "an address has two").await;
    let _second_address = connect(&s, listeners.tls[0], b"dot", "127.0.0.2").await;
    let _third_address = connect(&s, listeners.https[0], b"h2", "127.0.0.3").await;
    closed(over_https, "there are three").await;
    assert_eq!(
        over_quic
            .exchange_message(&query("web.service.consul.", RecordType::A))
            .await
            .answers
            .len(),
        40
    );
}

#[tokio::test]
async fn a_renewed_certificate_is_shown_without_a_restart() {
    let mut s = stage(|_| {});
    let old = s.roots.clone();
    s.roots = certify(&s.dir);
    assert!(s.material.reload().unwrap());
    let request = query("n1.node.consul.", RecordType::A);
    for client in [
        Client::tls(&s).await,
        Client::https(&s).await,
        Client::quic(&s).await,
    ] {
        assert_eq!(client.exchange_message(&request).await.answers.len(), 1);
    }
    let refused = quic_client(&old)
        .connect(s.dns.encrypted().quic[0], "127.0.0.1")
        .unwrap()
        .await;
    assert!(refused.is_err(), "the old certificate is gone");
}

#[test]
fn networks_that_may_query() {
    let all = Encrypted::default();
    let allow_from = causeway_util::network::parse("10.0.0.0/8")
        .into_iter()
        .collect();
    let some = Encrypted {
        allow_from,
        ..Encrypted::default()
    };
    for (client, admitted) in [
        ("10.1.2.3", true),
        ("::ffff:10.1.2.3", true),
        ("11.0.0.1", false),
        ("::1", false),
    ] {
        let client = client.parse().unwrap();
        assert_eq!(
            (all.admits(client), some.admits(client)),
            (true, admitted),
            "{client}"
        );
    }
}

#[tokio::test]
async fn other_networks_are_turned_away() {
    let s = stage(|config| {
        config.encrypted.allow_from = causeway_util::network::parse("10.0.0.0/8")
            .into_iter()
            .collect()
    });
    let listeners = s.dns.encrypted();
    for addr in [listeners.tls[0], listeners.https[0]] {
        let mut stream = TcpStream::connect(addr).await.unwrap();
        let closed = tokio::time::timeout(TEST_TIMEOUT, stream.read(&mut [0]))
            .await
            .expect("it is closed");
        assert!(closed.is_err() || closed.is_ok_and(|read| read == 0));
    }
    let refused = quic_client(&s.roots)
        .connect(listeners.quic[0], "127.0.0.1")
        .unwrap();
    assert!(
        tokio::time::timeout(TEST_TIMEOUT, refused)
            .await
            .expect("an answer")
            .is_err()
    );
    let clear = Client::Clear(s.dns.local_addrs()[0])
        .exchange_message(&query("web.service.consul.", RecordType::A))
        .await;
    assert_eq!(
        clear.answers.len(),
        40,
        "DNS in clear has bounds of its own"
    );
}

/// An ID other than 0 is a protocol error (RFC 9250, section 4.2.1).
#[tokio::test]
async fn quic_streams_carry_no_id() {
    let s = stage(|_| {});
    let Client::Quic(connection) = Client::quic(&s).await else {
        panic!()
    };
    let mut request = query("web.service.consul.", RecordType::A);
    request.metadata.id = 7;
    let bytes = request.to_vec().unwrap();
    let (mut send, _receive) = connection.open_bi().await.unwrap();
    send.write_all(
        &[
            &u16::try_from(bytes.len()).unwrap().to_be_bytes()[..],
            &bytes,
        ]
        .concat(),
    )
    .await
    .unwrap();
    let closed = tokio::time::timeout(TEST_TIMEOUT, connection.closed())
        .await
        .unwrap();
    assert!(
        matches!(closed, quinn::ConnectionError::ApplicationClosed(reason) if reason.error_code == 2_u32.into())
    );
}

/// Starts another resolver with a zone of its own, for TLS and HTTPS at these addresses.
async fn upstream(
    material: &Arc<Material>,
    at: [SocketAddr; 2],
) -> (Server<Catalog>, [SocketAddr; 2]) {
    let origin = Name::from_ascii("example.net.").unwrap();
    let mut zone: InMemoryZoneHandler =
        InMemoryZoneHandler::empty(origin.clone(), ZoneType::Primary, AxfrPolicy::Deny);
    let soa = SOA::new(origin.clone(), origin.clone(), 1, 60, 60, 60, 60);
    zone.upsert_mut(Record::from_rdata(origin.clone(), 60, RData::SOA(soa)), 1);
    let www = Name::from_ascii("www.example.net.").unwrap();
    zone.upsert_mut(
        Record::from_rdata(www, 60, RData::A(A::new(192, 0, 2, 7))),
        1,
    );
    let mut catalog = Catalog::new();
    catalog.upsert(LowerName::new(&origin), vec![Arc::new(zone)]);
    let tls = TcpListener::bind(at[0]).await.unwrap();
    let https = TcpListener::bind(at[1]).await.unwrap();
    let at = [&tls, &https].map(|listener| listener.local_addr().unwrap());
    let mut server = Server::new(catalog);
    server
        .register_tls_listener_with_tls_config(tls, TEST_TIMEOUT, dns_server(material, &[b"dot"]))
        .unwrap();
    let config = dns_server(material, &[b"h2"]);
    let path = "/dns-query".to_owned();
    server
        .register_https_listener_with_tls_config(https, TEST_TIMEOUT, config, None, path)
        .unwrap();
    (server, at)
}

/// Queries reuse a connection, and open a new one after the upstream resolver restarted.
#[tokio::test]
async fn recursors_are_asked_over_tls_and_https() {
    let any = "127.0.0.1:0".parse().unwrap();
    let certified = stage(|_| {});
    let (mut server, at) = upstream(&certified.material, [any; 2]).await;
    let mut agents = Vec::new();
    for (recursor, code) in [
        (format!("tls://{}", at[0]), ResponseCode::NoError),
        (
            format!("tls://{}#dns.example.com", at[0]),
            ResponseCode::NoError,
        ),
        (
            format!("https://{}/dns-query#dns.example.com", at[1]),
            ResponseCode::NoError,
        ),
        (
            format!("tls://{}#other.example.com", at[0]),
            ResponseCode::ServFail,
        ),
        (
            format!("https://{}#other.example.com", at[1]),
            ResponseCode::ServFail,
        ),
    ] {
        let recursors = vec![recursor.parse().unwrap()];
        let ca = certified.dir.path().join("ca.pem");
        agents.push((
            recursor,
            code,
            stage(|config| (config.recursors, config.recursor_ca_file) = (recursors, Some(ca))),
        ));
    }
    let request = query("www.example.net.", RecordType::A);
    for round in ["the first", "the same", "a new one"] {
        if round == "a new one" {
            tokio::time::timeout(TEST_TIMEOUT, server.shutdown_gracefully())
                .await
                .unwrap()
                .unwrap();
            server = upstream(&certified.material, at).await.0;
        }
        for (recursor, code, agent) in &agents {
            let answer = Client::Clear(agent.dns.local_addrs()[0])
                .exchange_message(&request)
                .await;
            let answers = usize::from(*code == ResponseCode::NoError);
            assert_eq!(
                (answer.metadata.response_code, answer.answers.len()),
                (*code, answers),
                "{recursor}: {round}"
            );
        }
    }
}

#[tokio::test]
async fn a_cname_of_a_zone_is_resolved_over_each_encrypted_transport() {
    let s = stage(|config| {
        config.zones = zones(&[("corp.example", "db CNAME web.service.dc2.consul.")])
    });
    for client in [
        Client::tls(&s).await,
        Client::https(&s).await,
        Client::quic(&s).await,
    ] {
        let response = tokio::time::timeout(
            TEST_TIMEOUT,
            client.exchange_message(&query("db.corp.example.", RecordType::A)),
        )
        .await;
        let records: Vec<String> = response
            .unwrap()
            .answers
            .iter()
            .map(Record::to_string)
            .collect();
        assert_eq!(
            records,
            [
                "db.corp.example. 300 IN CNAME web.service.dc2.consul.",
                "web.service.dc2.consul. 0 IN A 10.2.0.1"
            ]
        );
    }
}
