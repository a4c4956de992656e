//! Tests a server with ACLs: reads in process, and tokens that the primary datacenter resolves.

use causeway_proto::access::{DefaultPolicy, Secret, Tokens};
use causeway_proto::acl::acl_client::AclClient;
use causeway_proto::catalog::{Node, RegisterRequest, Service};

use super::*;
use crate::access::acl;

pub(super) fn access_control(default: DefaultPolicy) -> acl::Settings {
    acl::Settings {
        default,
        down: acl::DownPolicy::Deny,
        ttl: Duration::ZERO,
        key_list: false,
        initial_management: Default::default(),
        initial_tokens: Default::default(),
        standbys: Vec::new(),
        reset_file: None,
        tokens: Tokens::default(),
        proxy: Default::default(),
    }
}

/// Filtered in process, so that the channel need not compute the response again.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn memory_answers_tokens_that_see_some_nodes() {
    const READER: &str = "9f2b7c1e-0000-4000-8000-000000000002";
    const ROOT: &str = "9f2b7c1e-0000-4000-8000-000000000001";
    let dir = TempDir::new().unwrap();
    let mut config = ServerConfig::new(
        "s0",
        &uuid(0),
        "dc1",
        dir.path().to_owned(),
        "127.0.0.1:1".parse().unwrap(),
    );
    config.bootstrap_expect = 1;
    let access = access_control(DefaultPolicy::Deny);
    access.initial_management.set(Some(ROOT.to_owned()));
    let reader = acl::InitialToken {
        name: "reader".into(),
        secret: Secret(READER.into()),
        rules: r#"service "web" { policy = "read" } node "n1" { policy = "read" }"#.into(),
        datacenters: Vec::new(),
    };
    config.acl = Some(acl::Settings {
        initial_tokens: Arc::new(arc_swap::ArcSwap::from_pointee(vec![reader])),
        ..access
    });
    let members = watch::Sender::new(Members::default());
    let world = Dependencies {
        members: members.subscribe(),
        dialer: Dialer::new(None, "dc1", "consul"),
        tried_joining: None,
        local_gateway: None,
        events: None,
        keyring: None,
        large_reads: None,
    };
    let server = Server::start(config, world).await.unwrap();
    until("the tokens", || {
        server.store().state().acl_by_secret(READER).map(drop)
    })
    .await;
    let with_token = |token: &str| Meta {
        token: Some(token.to_owned()),
        ..Meta::default()
    };
    for name in ["n1", "n2"] {
        let node = Node {
            name: name.into(),
            address: "192.0.2.1".into(),
            ..Node::default()
        };
        let service = Service {
            id: "web".into(),
            name: "web".into(),
            ..Service::default()
        };
        let request = RegisterRequest {
            node: Some(node),
            service: Some(service),
            ..RegisterRequest::default()
        };
        CatalogClient::new(server.channel())
            .register(with_token(ROOT).request(request))
            .await
            .unwrap();
    }
    let web = ServiceHealthRequest {
        service: "web".into(),
        ..ServiceHealthRequest::default()
    };
    let memory = server.in_process();
    for (token, seen) in [(ROOT, vec!["n1", "n2"]), (READER, vec!["n1"])] {
        let (reply, answer) = memory
            .service_health(&with_token(token), &web)
            .await
            .expect("it leads, and has the token");
        let nodes = reply
            .instances
            .iter()
            .filter_map(|i| Some(i.node.as_ref()?.name.as_str()));
        assert_eq!(
            (nodes.collect::<Vec<_>>(), answer.filtered),
            (seen, token == READER)
        );
    }

    // Datacenters that replicate tokens get them when something has changed.
    let list = async |min_index: u64, unless_same: bool| {
        let wait = Some(Duration::from_millis(1));
        let list_request = causeway_proto::acl::ListRequest {
            copies: true,
            unless_same,
            ..Default::default()
        };
        let reply = AclClient::new(server.channel())
            .list(
                Meta {
                    min_index,
                    wait,
                    ..with_token(ROOT)
                }
                .request(list_request),
            )
            .await
            .unwrap();
        let index = ResponseMeta::from_response(&reply).index;
        let reply = reply.into_inner();
        (index, reply.same, reply.items.is_empty())
    };
    let (index, same, empty) = list(0, true).await;
    assert!(!same && !empty);
    assert_eq!(
        [list(index, true).await, list(index, false).await],
        [(index, true, true), (index, false, false)]
    );
    assert_eq!(list(index - 1, true).await, (index, false, false));

    // A local token raises their index, and sends them nothing.
    let create = async |local| {
        let token = causeway_proto::acl::Token {
            local,
            ..Default::default()
        };
        let item = Some(causeway_proto::acl::item::Item::Token(token));
        let request = causeway_proto::acl::SetRequest {
            item: Some(causeway_proto::acl::Item { item }),
            create: true,
            handed_on: false,
        };
        let mut client = AclClient::new(server.channel());
        client.set(with_token(ROOT).request(request)).await.unwrap();
    };
    create(true).await;
    let (later, same, _) = list(index, true).await;
    assert!(later > index && same);
    create(false).await;
    create(true).await;
    assert!(!list(later, true).await.1);
    server.stop().await;
}

/// The primary datacenter may be slow to resolve a token. Large reads of others are answered
/// meanwhile.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_read_has_no_place_before_its_token_is_resolved() {
    let dir = TempDir::new().unwrap();
    let mut config = ServerConfig::new(
        "s0",
        &uuid(0),
        "dc2",
        dir.path().to_owned(),
        "127.0.0.1:1".parse().unwrap(),
    );
    config.bootstrap_expect = 1;
    config.primary_datacenter = Some("dc1".into());
    config.acl = Some(access_control(DefaultPolicy::Allow));
    let questions = Arc::new(AtomicUsize::new(0));
    let count = questions.clone();
    let silent = Channel::from_fn(move |request: Request| {
        count.fetch_add(
            usize::from(request.uri().path().ends_with("/Resolve")),
            Ordering::SeqCst,
        );
        std::future::pending()
    });
    let members = watch::Sender::new(Members::default());

    // Must not be dropped in an async context.
    let one_thread = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build()
        .unwrap();
    let world = Dependencies {
        members: members.subscribe(),
        dialer: Dialer::new(None, "dc2", "consul"),
        tried_joining: None,
        local_gateway: Some(silent),
        events: None,
        keyring: None,
        large_reads: Some(Box::leak(Box::new(one_thread)).handle().clone()),
    };

    let server = Server::start(config, world).await.unwrap();
    until("a leader", || server.status().is_leader.then_some(())).await;
    let list = |token: Option<&str>| {
        let meta = Meta {
            token: token.map(str::to_owned),
            ..Meta::default()
        };
        let mut client = CatalogClient::new(server.channel());
        async move {
            client
                .list_nodes(meta.request(ListNodesRequest::default()))
                .await
        }
    };
    let mut unknown = tokio::spawn(list(Some("of the primary datacenter")));
    until("its question", || {
        (questions.load(Ordering::SeqCst) > 0).then_some(())
    })
    .await;
    tokio::select! {
        answer = list(None) => assert!(answer.is_ok(), "{answer:?}"),
        answer = &mut unknown => panic!("the read that waits was answered first: {answer:?}"),
    }
    unknown.abort();
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_blocking_query_does_not_prolong_a_token() {
    use causeway_proto::access::ResolvedToken;
    use causeway_proto::acl::{Change, Item, ResolveRequest, Token, item};
    use causeway_proto::command::{Command, command};

    const SECRET: &str = "9f2b7c1e-0000-4000-8000-000000000003";
    const WAIT_MS: u64 = 200;
    let dir = TempDir::new().unwrap();
    let address = "127.0.0.1:1".parse().unwrap();
    let mut config = ServerConfig::new("s0", &uuid(0), "dc1", dir.path().to_owned(), address);
    config.bootstrap_expect = 1;
    config.acl = Some(access_control(DefaultPolicy::Deny));
    let members = watch::Sender::new(Members::default());
    let world = Dependencies {
        members: members.subscribe(),
        dialer: Dialer::new(None, "dc1", "consul"),
        tried_joining: None,
        local_gateway: None,
        events: None,
        keyring: None,
        large_reads: None,
    };
    let server = Server::start(config, world).await.unwrap();
    until("the leader's first writes", || {
        let state = server.store().state();
        state.acl_token(causeway_proto::access::ANONYMOUS).map(drop)
    })
    .await;
    let token = item::Item::Token(Token {
        accessor_id: uuid(7),
        secret_id: SECRET.into(),
        expiration_time_ms: acl::resolver::now_ms() + 3_600_000,
        ..Token::default()
    });
    let write = Command {
        call: None,
        command: Some(command::Command::Acl(Change {
            set: vec![Item { item: Some(token) }],
            ..Change::default()
        })),
    };
    server.node.consensus.propose(&write).await.unwrap();

    let resolve = async |known_version| {
        let meta = Meta {
            token: Some(SECRET.into()),
            min_index: 1,
            wait: Some(Duration::from_millis(WAIT_MS)),
            ..Meta::default()
        };
        let request = meta.request(ResolveRequest {
            known_version,
            ..ResolveRequest::default()
        });
        let mut client = AclClient::new(server.channel());
        client.resolve(request).await.unwrap().into_inner()
    };
    let before = resolve(0).await;
    let after = resolve(ResolvedToken::new(before.clone()).version()).await;
    let (before, after) = (before.expires_in_ms, after.expires_in_ms);
    assert!(after + WAIT_MS <= before, "{before} ms, then {after} ms");
    server.stop().await;
}
