//! Joining over real sockets, with lost answers, strangers and floods.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use causeway_certs::authority::Authority;
use causeway_certs::material::{Files, Material};
use causeway_certs::tls_config::join::{client, fingerprint};
use causeway_certs::tls_config::wan_client;
use causeway_gateway::federation::join::{
    CreateError, JoinError, Keys, Purpose, Refusal, Secret, Token, redeem, redeem_through,
};
use causeway_gateway::federation::membership::RemoveError;
use causeway_gateway::{Access, Config, Dependencies, Extras, Gateway, Proxy, SharedState};
use causeway_gateway_testkit::support::{Federation, Plan, TEST_TIMEOUT, free_port, unary, until};
use causeway_proto::acl::{ItemReply, LogoutReply, ReplicationReply};
use causeway_proto::channel::{Channel, TransportError};
use causeway_proto::member::Members;
use causeway_proto::rejection::Reason;
use quinn::crypto::rustls::QuicClientConfig;
use quinn::{ConnectionError, Endpoint};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

const TOKEN_LIFETIME: Duration = Duration::from_secs(600);

struct Issuer {
    gateway: Gateway,
    authority: Arc<Authority>,
    _members: watch::Sender<Members>,
}

async fn issuer(federation: &Federation) -> Issuer {
    issuer_at(federation, "gw-a", "127.0.0.1:0", SharedState::memory()).await
}

async fn issuer_at(
    federation: &Federation,
    name: &str,
    listen: &str,
    shared_state: SharedState,
) -> Issuer {
    let change = |c: &mut Config| {
        c.node_name = name.to_owned();
        c.listen = Some(listen.parse().unwrap());
    };
    // Any call that reaches a server fails the test.
    let servers = Channel::from_fn(|request| async move {
        panic!("{} reached a server", request.uri());
        #[allow(unreachable_code, reason = "gives the type")]
        Err(TransportError::in_flight(""))
    });
    issuer_before(federation, change, servers, shared_state).await
}

async fn issuer_before(
    federation: &Federation,
    change: impl FnOnce(&mut Config),
    servers: Channel,
    shared_state: SharedState,
) -> Issuer {
    let read = |name: &str| std::fs::read(federation.dir.0.join(name)).unwrap();
    let pems = (read("consul-agent-ca.pem"), read("consul-agent-ca-key.pem"));
    let authority = Arc::new(Authority::from_pem(&pems.0, &pems.1).unwrap());
    let Plan {
        config, material, ..
    } = federation.datacenter("a").with(change);
    let (members, watch) = watch::channel(Members::default());
    let world = Dependencies {
        material,
        servers,
        members: watch,
    };
    let stop = CancellationToken::new();
    let extras = Extras {
        authority: Some(Arc::clone(&authority)),
        shared_state: Some(shared_state),
        ..Extras::default()
    };
    let gateway = Gateway::start_with(config, world, extras, stop)
        .await
        .unwrap();
    Issuer {
        gateway,
        authority,
        _members: members,
    }
}

impl Issuer {
    /// Token with another gateway address.
    async fn token_at(&self, datacenter: &str, address: impl ToString) -> Token {
        let created = self
            .gateway
            .create_token(
                datacenter.to_owned(),
                Purpose::Datacenter,
                TOKEN_LIFETIME,
                vec![address.to_string()],
                Vec::new(),
            )
            .await
            .unwrap();
        Token::parse(&created.text.0).unwrap()
    }

    async fn token(&self, datacenter: &str) -> Token {
        self.token_for(datacenter, Purpose::Datacenter)
            .await
            .unwrap()
    }

    async fn token_for(&self, datacenter: &str, purpose: Purpose) -> Result<Token, CreateError> {
        let created = self
            .gateway
            .create_token(
                datacenter.to_owned(),
                purpose,
                TOKEN_LIFETIME,
                Vec::new(),
                Vec::new(),
            )
            .await?;
        assert!(
            !format!("{created:?}").contains("causeway1."),
            "a token is not for logs"
        );
        Ok(Token::parse(&created.text.0).unwrap())
    }
}

fn refusal(error: &JoinError) -> Option<Refusal> {
    if let JoinError::Refused { refusal, .. } = error {
        Some(*refusal)
    } else {
        None
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn who_joins_is_told_the_primary_of_now_and_not_the_configured_one() {
    let federation = Federation::new(&["a"]);
    let moved = Arc::new(AtomicBool::new(false));
    let says = Arc::clone(&moved);
    let servers = Channel::from_fn(move |request| {
        let reply = ReplicationReply {
            primary: "c".into(),
            ..ReplicationReply::default()
        };
        let known = request.uri().path() == "/causeway.acl.v1.Acl/Replication"
            && says.load(Ordering::SeqCst);
        async move {
            if known {
                Ok(unary(&reply))
            } else {
                Err(TransportError::in_flight("not now"))
            }
        }
    });
    let access = Access {
        primary: "a".into(),
        default_policy: "deny".into(),
    };
    let issuer = issuer_before(
        &federation,
        |c| c.access = Some(access.clone()),
        servers,
        SharedState::memory(),
    )
    .await;
    let token = issuer.token("b").await;
    let keys = Keys::new(None).unwrap();
    let reported = redeem(&token, "b", &keys).await.unwrap().access;
    assert_eq!(reported, Some(access.clone()), "the servers do not tell");
    moved.store(true, Ordering::SeqCst);
    let reported = redeem(&token, "b", &keys).await.unwrap().access;
    assert_eq!(
        reported,
        Some(Access {
            primary: "c".into(),
            ..access
        })
    );
}

/// Servers of 0.1.0 delete tokens of logins only, and answer for others as if these did not exist.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn acl_tokens_of_an_unused_join_token_are_deleted_once_the_servers_can() {
    let federation = Federation::new(&["a"]);
    let is_upgraded = Arc::new(AtomicBool::new(false));
    let [saved, deleted] = [(); 2].map(|()| Arc::new(AtomicUsize::new(0)));
    let knows = Arc::clone(&is_upgraded);
    let reported = Arc::clone(&saved);
    let gone = Arc::clone(&deleted);
    let servers = Channel::from_fn(move |request| {
        let answer = match request.uri().path() {
            "/causeway.acl.v1.Acl/Logout" if knows.load(Ordering::SeqCst) => {
                gone.fetch_add(1, Ordering::SeqCst);
                Ok(unary(&LogoutReply {}))
            }
            "/causeway.acl.v1.Acl/Logout" => {
                Ok(Reason::Denied.status("Permission denied").into_http())
            }
            "/causeway.acl.v1.Acl/Own" => {
                reported.fetch_add(1, Ordering::SeqCst);
                Ok(unary(&ItemReply::default()))
            }
            _ => Err(TransportError::in_flight("not now")),
        };
        async move { answer }
    });
    let issuer = issuer_before(&federation, |_| (), servers, SharedState::memory()).await;
    let tokens = vec![Secret("9f2b7c1e-0000-4000-8000-000000000001".into())];
    let life = Duration::from_secs(1);
    let to = Vec::new();
    issuer
        .gateway
        .create_token("b".into(), Purpose::Datacenter, life, to, tokens)
        .await
        .unwrap();
    until("the servers to keep it", || {
        saved.load(Ordering::SeqCst) > 0
    })
    .await;
    is_upgraded.store(true, Ordering::SeqCst);
    until("it to be deleted", || deleted.load(Ordering::SeqCst) > 0).await;
}

/// Gateways of one datacenter are not linked, so the new gateway gets the addresses of the other
/// datacenters' gateways.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn another_gateway_of_the_issuers_datacenter_dials_the_others() {
    let federation = Federation::new(&["a", "b"]);
    let issuer = issuer(&federation).await;
    assert!(matches!(
        issuer.token_for("a", Purpose::Datacenter).await,
        Err(CreateError::Own(_))
    ));
    let b = federation
        .datacenter("b")
        .dials(&[issuer.gateway.local_addr()])
        .start()
        .await;
    let address = b.addr().to_string();
    until("the gateway to be told where b is", || {
        let datacenters = issuer.gateway.statuses();
        let datacenters = datacenters.borrow();
        let gateways = datacenters
            .iter()
            .filter_map(|s| s.record.as_ref())
            .flat_map(|s| &s.gateways);
        gateways
            .flat_map(|g| &g.addresses)
            .any(|reported| *reported == address)
    })
    .await;
    let token = issuer.token_for("a", Purpose::Gateway).await.unwrap();
    assert_eq!(token.purpose(), Purpose::Gateway);
    let granted = redeem(&token, "a", &Keys::new(None).unwrap())
        .await
        .unwrap();
    assert_eq!(
        (granted.peers, granted.certificates.len()),
        (vec![address], 3)
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_token_for_a_gateway_yields_no_certificate_of_a_server() {
    let federation = Federation::new(&["a"]);
    let issuer = issuer(&federation).await;
    for (purpose, is_whole) in [(Purpose::Gateway, false), (Purpose::Renewal, true)] {
        // The purpose in the token's text is only for `federation join`, and its holder can change
        // it.
        let mut token = issuer.token_for("a", purpose).await.unwrap();
        token.set_purpose(Purpose::Renewal);

        let granted = redeem(&token, "a", &Keys::new(None).unwrap())
            .await
            .unwrap();
        let issued: Vec<bool> = granted
            .certificates
            .iter()
            .map(|pem| !pem.is_empty())
            .collect();
        assert_eq!(
            (issued, granted.cli_certificate.is_some()),
            (vec![true, is_whole, true], is_whole),
            "{purpose:?}"
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lost_answer_is_given_again_to_the_same_keys_only() {
    let federation = Federation::new(&["a"]);
    let issuer = issuer(&federation).await;
    let token = issuer.token("b").await;
    let keys = Keys::new(None).unwrap();
    let first = redeem(&token, "b", &keys).await.unwrap();
    assert!(!first.peers.is_empty() && first.certificates.len() == 3);
    // As after a crash of the client, which kept its keys and repeats its requests.
    let saved: Vec<String> = keys.0.iter().map(|k| k.key_pem.clone()).collect();
    let again = redeem(&token, "b", &Keys::new(Some(&saved)).unwrap())
        .await
        .unwrap();
    assert_eq!(again.certificates, first.certificates);
    let other = redeem(&token, "b", &Keys::new(None).unwrap())
        .await
        .unwrap_err();
    assert_eq!(refusal(&other), Some(Refusal::Used));
    // The refusal advises to remove the datacenter. That works although it was never linked. A
    // datacenter that never had a token is unknown.
    let gateway = &issuer.gateway;
    assert!(matches!(
        gateway.remove("c".into()).await,
        Err(RemoveError::Unknown(_))
    ));
    gateway.remove("b".into()).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn refusals_spend_nothing() {
    let federation = Federation::new(&["a"]);
    let issuer = issuer(&federation).await;
    let token = issuer.token("b").await;
    let keys = Keys::new(None).unwrap();
    assert_eq!(
        refusal(&redeem(&token, "c", &keys).await.unwrap_err()),
        Some(Refusal::OtherName)
    );
    let mut forged = Token::new(
        [1; 32],
        fingerprint(issuer.authority.der()),
        token.addresses.clone(),
    );
    forged.issuer = "a".into();
    forged.domain = "consul".into();
    forged.datacenter = "b".into();
    assert_eq!(
        refusal(&redeem(&forged, "b", &keys).await.unwrap_err()),
        Some(Refusal::Unknown)
    );
    assert!(redeem(&token, "b", &keys).await.is_ok());
}

async fn dial(
    issuer: &Issuer,
    crypto: rustls::ClientConfig,
) -> Result<quinn::Connection, ConnectionError> {
    let config = quinn::ClientConfig::new(Arc::new(QuicClientConfig::try_from(crypto).unwrap()));
    let endpoint = Endpoint::client(SocketAddr::from((Ipv4Addr::LOCALHOST, 0))).unwrap();
    endpoint
        .connect_with(config, issuer.gateway.local_addr(), "gateway.a.consul")
        .unwrap()
        .await
}

async fn connect(issuer: &Issuer, expect: [u8; 32]) -> Result<quinn::Connection, ConnectionError> {
    dial(
        issuer,
        client(expect, "a", "consul").unwrap().as_ref().clone(),
    )
    .await
}

async fn closed(conn: &quinn::Connection) {
    tokio::time::timeout(TEST_TIMEOUT, conn.closed())
        .await
        .expect("the gateway closes it");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stranger_gets_nowhere() {
    let federation = Federation::new(&["a"]);
    let issuer = issuer(&federation).await;
    let right = fingerprint(issuer.authority.der());

    // The client refuses an authority with another fingerprint.
    assert!(connect(&issuer, [7; 32]).await.is_err());
    // A client without a certificate cannot use the protocol of links: the gateway closes the
    // connection and ignores the call.
    let nameless = Files {
        ca: vec![federation.dir.0.join("consul-agent-ca.pem")],
        cert: None,
        key: None,
    };
    let nameless = Material::load(nameless, "consul").unwrap();
    let conn = dial(&issuer, wan_client(&nameless, Some("a")).as_ref().clone())
        .await
        .unwrap();
    if let Ok((mut send, mut recv)) = conn.open_bi().await {
        let _ = send.write_all(b"\x00\x16/causeway.kv.v1.Kv/Get").await;
        assert!(recv.read_to_end(4096).await.is_err());
    }

    let ended = tokio::time::timeout(TEST_TIMEOUT, conn.closed())
        .await
        .unwrap();
    assert!(
        matches!(ended, ConnectionError::ApplicationClosed(_)),
        "{ended}"
    );
    // On the joining protocol, a call to a server is an invalid request, and no second stream is
    // accepted.
    let conn = connect(&issuer, right).await.unwrap();
    let (mut send, mut recv) = conn.open_bi().await.unwrap();
    send.write_all(b"\x00\x16/causeway.kv.v1.Kv/Get")
        .await
        .unwrap();
    send.finish().unwrap();

    let _ = recv.read_to_end(4096).await;
    closed(&conn).await;
    // Oversized request.
    let conn = connect(&issuer, right).await.unwrap();
    let (mut send, _recv) = conn.open_bi().await.unwrap();
    let _ = send.write_all(&vec![0; 64 << 10]).await;
    closed(&conn).await;

    // No request.
    let conn = connect(&issuer, right).await.unwrap();
    closed(&conn).await;

    // The gateway still serves others.
    let token = issuer.token("b").await;
    assert!(redeem(&token, "b", &Keys::new(None).unwrap()).await.is_ok());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn joining_over_tcp_where_udp_is_blocked() {
    let federation = Federation::new(&["a"]);
    let issuer = issuer(&federation).await;
    let wan = causeway_gateway_testkit::wan::Wan::to(issuer.gateway.local_addr()).await;
    wan.delay(Duration::from_millis(40), Duration::ZERO);
    let keys = Keys::new(None).unwrap();
    for (blocked, path) in [(false, "quic"), (true, "tcp")] {
        wan.block_udp(blocked);
        // The first answer wins, and a busy machine may delay either.
        wan.block_tcp(!blocked);
        let token = issuer.token_at("b", wan.addr).await;
        let granted = redeem(&token, "b", &keys).await.unwrap();
        assert_eq!(granted.path, path);
        assert!(granted.certificates.len() == 3 && granted.peers[0] == wan.addr.to_string());
        assert!(
            granted.clock_skew_ms.is_some_and(|ms| ms.abs() < 5000),
            "{:?}",
            granted.clock_skew_ms
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn joining_through_a_proxy_and_what_a_proxy_says() {
    let federation = Federation::new(&["a"]);
    let issuer = issuer(&federation).await;
    // Nothing listens there; the proxy ignores the address.
    let nowhere = "127.0.0.1:9";
    let by = |proxy| causeway_gateway::Egress {
        proxy: Some(proxy),
        ..Default::default()
    };
    let keys = Keys::new(None).unwrap();

    for (expected, user) in [(None, ""), (Some("am9lOnNAY3JldA=="), "joe:s%40cret@")] {
        let proxy = causeway_gateway_testkit::wan::ConnectProxy::start(
            expected,
            issuer.gateway.local_addr(),
        )
        .await;
        let token = issuer.token_at("b", nowhere).await;
        let through = Proxy::parse(&format!("http://{user}{}", proxy.addr), "").unwrap();
        let granted = redeem_through(&token, "b", &keys, &by(through))
            .await
            .unwrap();
        assert!(
            granted.path == "proxy" && granted.peers[0] == nowhere,
            "{granted:?}"
        );
        if expected.is_some() {
            let token = issuer.token_at("b", nowhere).await;
            let wrong = Proxy::parse(&format!("http://joe:wrongone@{}", proxy.addr), "").unwrap();
            let error = redeem_through(&token, "b", &keys, &by(wrong))
                .await
                .unwrap_err()
                .to_string();
            assert!(
                error.contains("(407)") && error.contains("refuses the user or password"),
                "{error}"
            );
            assert!(!error.contains("wrongone"), "{error}");
            // NO_PROXY bypasses the proxy.
            let except = Proxy::parse(&format!("http://{}", proxy.addr), "127.0.0.1").unwrap();
            assert!(!except.serves(nowhere));
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn who_opens_tls_on_the_way_is_named_and_gets_no_secret() {
    let federation = Federation::new(&["a"]);
    let issuer = issuer(&federation).await;
    // The middlebox issues certificates for any name from its own authority and speaks any
    // protocol.
    let other = Federation::new(&["a"]);
    let mut config = causeway_certs::tls_config::wan_server(&other.material("a"))
        .as_ref()
        .clone();
    config.alpn_protocols.clear();
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let acceptor = tokio_rustls::TlsAcceptor::from(Arc::new(config));
    let middle = tokio::spawn(async move {
        let (stream, _) = listener.accept().await.unwrap();
        acceptor
            .accept(stream)
            .await
            .map(drop)
            .map_err(|e| e.to_string())
    });
    let token = issuer.token_at("b", address).await;
    let error = redeem(&token, "b", &Keys::new(None).unwrap())
        .await
        .unwrap_err()
        .to_string();
    assert!(
        error.contains("inspects TLS") && error.contains("exempt this address"),
        "{error}"
    );
    assert!(
        middle.await.unwrap().is_err(),
        "the handshake was not finished"
    );
}

/// The same token for other addresses.
fn aimed(token: &Token, addresses: &[SocketAddr]) -> Token {
    let mut token = token.clone();
    token.addresses = addresses.iter().map(SocketAddr::to_string).collect();
    token
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn any_gateway_of_the_datacenter_redeems_a_token_and_all_of_them_once() {
    let federation = Federation::new(&["a"]);
    let shared_state = SharedState::memory();
    // This gateway restarts on the same port.
    let listen = format!("127.0.0.1:{}", free_port(Ipv4Addr::LOCALHOST.into()));
    let one = issuer_at(&federation, "gw-1", &listen, shared_state.clone()).await;
    let two = issuer_at(&federation, "gw-2", "127.0.0.1:0", shared_state.clone()).await;
    let addresses = [one.gateway.local_addr(), two.gateway.local_addr()];

    // Created at one gateway, redeemed at the other.
    let token = one.token_at("b", addresses[1]).await;
    let keys = Keys::new(None).unwrap();
    redeem(&token, "b", &keys).await.unwrap();
    let again = aimed(&token, &[addresses[0]]);
    assert!(
        redeem(&again, "b", &keys).await.is_ok(),
        "the same keys get the same answer anywhere"
    );

    let others = redeem(&again, "b", &Keys::new(None).unwrap())
        .await
        .unwrap_err();
    assert_eq!(refusal(&others), Some(Refusal::Used));
    // Concurrent redemptions with different keys: one wins. Each round has new gateways, as one
    // accepts ten failures per address and minute, and a client that tries QUIC and TCP may fail
    // twice.
    for _ in 0..3 {
        let shared_state = SharedState::memory();
        let one = issuer_at(&federation, "gw-1", "127.0.0.1:0", shared_state.clone()).await;
        let two = issuer_at(&federation, "gw-2", "127.0.0.1:0", shared_state).await;
        let addresses = [one.gateway.local_addr(), two.gateway.local_addr()];
        let token = two.token_at("c", addresses[0]).await;
        let tasks: Vec<_> = (0..4)
            .map(|i| {
                let token = aimed(&token, &[addresses[i % 2]]);
                tokio::spawn(async move {
                    redeem(&token, "c", &Keys::new(None).unwrap())
                        .await
                        .map(drop)
                })
            })
            .collect();
        let mut won = 0;
        for task in tasks {
            match task.await.unwrap() {
                Ok(()) => won += 1,
                Err(e) => assert_eq!(refusal(&e), Some(Refusal::Used), "{e}"),
            }
        }
        assert_eq!(won, 1);
    }

    // Used tokens survive a restart.
    let token = one.token_at("d", addresses[0]).await;
    one.gateway.stop().await;
    drop(one);
    until("the port to be free", || {
        std::net::UdpSocket::bind(addresses[0]).is_ok()
    })
    .await;
    let again = issuer_at(&federation, "gw-1", &addresses[0].to_string(), shared_state).await;
    redeem(&token, "d", &keys).await.unwrap();
    let others = redeem(&token, "d", &Keys::new(None).unwrap())
        .await
        .unwrap_err();
    assert_eq!(refusal(&others), Some(Refusal::Used));
    again.gateway.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs IPv6"]
async fn joining_and_linking_over_ipv6() {
    let federation = Federation::new(&["a", "b"]);
    let issuer = issuer_at(&federation, "gw-a", "[::1]:0", SharedState::memory()).await;
    let address = issuer.gateway.local_addr();
    assert!(address.is_ipv6());
    let token = issuer.token("b").await;
    let granted = redeem(&token, "b", &Keys::new(None).unwrap())
        .await
        .unwrap();
    assert_eq!(granted.peers, [address.to_string()]);
    // The first address of the token does not answer.
    let token = issuer.token("b").await;
    let token = aimed(&token, &["127.0.0.1:9".parse().unwrap(), address]);
    redeem(&token, "b", &Keys::new(None).unwrap())
        .await
        .unwrap();
    let b = federation
        .datacenter("b")
        .outbound_only()
        .dials(&[address])
        .start()
        .await;
    b.linked("a").await;
}
