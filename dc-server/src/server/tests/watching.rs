//! Counts what watching costs, in virtual time, with the real router and the real client of bundles.

use causeway_proto::access::DefaultPolicy;
use causeway_proto::acl::{self, item};
use causeway_proto::catalog::{Check, Node, NodeServicesRequest, RegisterRequest, Service};
use causeway_proto::command::{Command, command};
use causeway_proto::config;
use causeway_proto::config::config_client::ConfigClient;
use causeway_proto::health::NodeChecksRequest;
use causeway_proto::health::health_client::HealthClient;
use causeway_proto::meta::FROM;
use causeway_proto::peer::Peer;
use causeway_proto::view::view_event::Change;
use causeway_proto::view::views_client::ViewsClient;
use causeway_proto::view::{Batch, SubscribeRequest, TopicKind, ViewEvent};
use causeway_rpc::bundle::{BUNDLE, LINK, SUBSCRIBE, Scope, bundled};
use causeway_rpc::view::{Content, Decoder, MAY_BUNDLE_LATER, Update};
use futures::FutureExt;
use futures::future::join_all;
use http_body_util::{BodyExt, Full};
use tokio::time::{sleep, timeout};
use tonic::body::Body;
use tonic::{Status, Streaming};

use super::*;
use crate::access::frame;
use crate::store::Topic;

const SECOND: Duration = Duration::from_secs(1);

/// A server whose store the test changes directly, since a disk would not wait for virtual time.
struct Watched {
    server: Server,
    /// The size of every message that a client has received.
    messages: Arc<Mutex<Vec<usize>>>,
    _datacenter: Datacenter,
}

impl Watched {
    async fn start() -> Self {
        let mut datacenter = Datacenter::new(1, |config| {
            config.acl = Some(super::acl::access_control(DefaultPolicy::Allow));
        });
        datacenter.start(0, 1).await;
        datacenter.wait_leader().await;
        let running = datacenter.running.get_mut(&0).unwrap();
        running.server.tasks.shutdown().await;
        // After this write, the leader has nothing left to apply.
        datacenter.put(0, "last", "").await.unwrap();
        let server = datacenter.running.remove(&0).unwrap().server;
        tokio::time::pause();
        let watched = Self {
            server,
            messages: Arc::default(),
            _datacenter: datacenter,
        };
        watched.create_token("dns");
        watched
    }

    fn apply(&self, command: command::Command) -> u64 {
        let store = self.server.store();
        let index = store.state().index() + 1;
        let command = Command {
            call: None,
            command: Some(command),
        };
        assert_eq!(store.apply(index, &command).outcome.error, "");
        index
    }

    fn create_token(&self, name: &str) {
        let item = Some(item::Item::Token(acl::Token {
            accessor_id: name.into(),
            secret_id: name.into(),
            ..acl::Token::default()
        }));
        self.apply(command::Command::Acl(acl::Change {
            set: vec![acl::Item { item }],
            ..acl::Change::default()
        }));
    }

    /// Registers an instance whose tag and check have this text.
    fn register(&self, service: &str, node: &str, text: &str) -> u64 {
        self.apply(command::Command::Register(RegisterRequest {
            node: Some(Node {
                name: node.into(),
                address: "192.0.2.1".into(),
                ..Node::default()
            }),
            service: Some(Service {
                id: service.into(),
                name: service.into(),
                tags: vec![text.into()],
                ..Service::default()
            }),
            checks: vec![Check {
                node: node.into(),
                id: service.into(),
                status: "passing".into(),
                service_id: service.into(),
                output: text.into(),
                ..Check::default()
            }],
            ..RegisterRequest::default()
        }))
    }

    /// A channel with some latency that records its messages. `edit` does what the path would.
    fn wire(&self, edit: impl Fn(&mut Request) + Clone + Send + Sync + 'static) -> Channel {
        let (server, messages) = (self.server.channel(), self.messages.clone());
        Channel::from_fn(move |mut request| {
            edit(&mut request);
            let (server, messages) = (server.clone(), messages.clone());
            async move {
                sleep(SECOND / 100).await;
                Ok(server.call(request).await?.map(|body| {
                    Body::new(body.map_frame(move |frame| {
                        messages
                            .lock()
                            .extend(frame.data_ref().map(|data| data.len()));
                        frame
                    }))
                }))
            }
        })
    }

    fn agent(&self) -> Channel {
        bundled(self.wire(|_| {}), Scope::Local)
    }

    /// The gateway of dc2, whose calls arrive with the current value of `link`.
    fn gateway(&self, link: &Arc<Mutex<&'static str>>) -> Channel {
        let link = link.clone();
        let wire = self.wire(move |request| {
            request.headers_mut().insert(FROM, "dc2".parse().unwrap());
            request
                .headers_mut()
                .insert(LINK, link.lock().parse().unwrap());
        });
        bundled(wire, Scope::Local)
    }

    /// The number of messages in the time of ten heartbeats.
    async fn idle_messages(&self) -> usize {
        // The count starts between two heartbeats, so that none falls on its edge.
        self.messages.lock().clear();
        until("a heartbeat", || self.messages.lock().pop()).await;
        sleep(SECOND / 2).await;
        self.messages.lock().clear();
        sleep(9 * SECOND).await;
        let messages = self.messages.lock();
        assert!(messages.iter().all(|bytes| *bytes < 32), "{messages:?}");
        messages.len()
    }
}

fn meta(token: &str, min_index: u64) -> Meta {
    Meta {
        token: Some(token.into()),
        consistency: Consistency::Stale,
        min_index,
        ..Meta::default()
    }
}

fn subscription(service: &str) -> SubscribeRequest {
    SubscribeRequest {
        kind: TopicKind::ServiceHealth.into(),
        key: service.into(),
    }
}

type View = Streaming<ViewEvent>;

/// Opens a view, and reads its snapshot.
async fn open(channel: &Channel, token: &str, service: &str) -> Result<View, Status> {
    let request = meta(token, 0).request(subscription(service));
    let mut view = ViewsClient::new(channel.clone())
        .subscribe(request)
        .await?
        .into_inner();
    while !next_change(&mut view).await?.complete {}
    Ok(view)
}

async fn open_many(channel: &Channel, count: usize) -> Vec<View> {
    let one = async |n| open(channel, "dns", &format!("s{n}")).await.unwrap();
    join_all((0..count).map(one)).await
}

async fn next_change(view: &mut View) -> Result<ViewEvent, Status> {
    for _ in 0..100 {
        let event = view.message().await?.unwrap();
        if !matches!(event.change, Some(Change::Heartbeat(_))) {
            return Ok(event);
        }
    }
    panic!("only heartbeats arrive");
}

#[tokio::test]
async fn idle_views_share_one_heartbeat_and_end_when_they_are_dropped() {
    let watched = Watched::start().await;
    let unwatched = watched.server.store().watched();
    let mut views = open_many(&watched.agent(), 300).await;
    assert_eq!(watched.idle_messages().await, 10);
    for view in &mut views {
        for _ in 0..10 {
            let event = timeout(SECOND / 10, view.message()).await.unwrap();
            assert!(matches!(
                event.unwrap().unwrap().change,
                Some(Change::Heartbeat(_))
            ));
        }
    }

    let all = watched.server.store().watched();
    views.truncate(1);
    sleep(SECOND).await;
    assert_eq!(watched.server.store().watched(), all - 299);
    let index = watched.register("s0", "n", "");
    assert_eq!(next_change(&mut views[0]).await.unwrap().index, index);
    drop(views);
    sleep(SECOND).await;
    assert!(watched.server.store().watched() <= unwatched);
}

#[tokio::test]
async fn each_link_has_its_own_bundle_and_a_datacenter_keeps_its_limit() {
    let watched = Watched::start().await;
    let link = Arc::new(Mutex::new("60;a"));
    let gateway = watched.gateway(&link);
    let _first = open_many(&gateway, 30).await;
    *link.lock() = "60;b";
    let _second = open_many(&gateway, 30).await;
    assert_eq!(watched.idle_messages().await, 20);
    let refusal = open(&gateway, "dns", "more").await.unwrap_err();
    assert_eq!(Reason::from_status(&refusal), Reason::Overloaded);
}

/// Subscribes to `web` with a copy. Returns the content, and whether the view has its own stream.
async fn catch_up(
    channel: &Channel,
    token: &str,
    copy: &Content,
) -> Result<(Content, bool), Reason> {
    let body = Body::new(Full::new(frame::body(&subscription("web"))));
    let request = http::Request::post(SUBSCRIBE).extension(copy.digests());
    let mut request = request.body(body).unwrap();
    meta(token, 0).write(request.headers_mut());
    let (head, mut body) = channel.call(request).await.unwrap().into_parts();
    if let Some(refusal) = Status::from_header_map(&head.headers) {
        return Err(Reason::from_status(&refusal));
    }
    let mut decoder = Decoder::new(Some(Arc::new(copy.clone())));
    loop {
        match decoder.take().unwrap() {
            Some(Update::Snapshot(content, _)) => {
                return Ok((content, head.headers.contains_key(MAY_BUNDLE_LATER)));
            }
            Some(_) => {}
            None => decoder.push(body.frame().await.unwrap().unwrap().data_ref().unwrap()),
        }
    }
}

#[tokio::test]
async fn a_gateway_gets_only_what_its_copy_lacks_and_no_large_snapshot_in_a_bundle() {
    let watched = Watched::start().await;
    for n in 0..1000 {
        watched.register("web", &format!("n{n}"), "HTTP GET /health: 200 OK");
    }
    let gateway = watched.gateway(&Arc::new(Mutex::new("60;a")));
    let sent = || watched.messages.lock().drain(..).sum::<usize>();
    let _plain = open(&gateway, "dns", "web").await.unwrap();
    let whole = sent();

    let (copy, is_alone) = catch_up(&gateway, "dns", &Content::default())
        .await
        .unwrap();
    assert!(is_alone && sent() < whole / 4);
    assert!(catch_up(&gateway, "dns", &copy).await == Ok((copy.clone(), false)));
    assert!(sent() < 150);
    assert!(catch_up(&gateway, "unknown", &copy).await == Err(Reason::Denied));

    watched.register("web", "n7", "changed");
    let (newer, is_alone) = catch_up(&gateway, "dns", &copy).await.unwrap();
    assert!(!is_alone && sent() < 1000 && newer != copy);
    assert!(catch_up(&gateway, "dns", &Content::default()).await == Ok((newer, true)));
}

#[tokio::test]
async fn later_calls_ask_for_the_path_of_their_bundle() {
    let watched = Watched::start().await;
    let paths = Arc::new(Mutex::new(Vec::new()));
    let (wire, seen) = (watched.wire(|_| {}), paths.clone());
    let link = Channel::from_fn(move |request: Request| {
        seen.lock()
            .push(request.extensions().get::<char>().copied());
        let wire = wire.clone();
        async move {
            let mut response = wire.call(request).await?;
            response.extensions_mut().insert('a');
            Ok(response)
        }
    });
    let mut views = open_many(&bundled(link, Scope::Local), 2).await;
    views.pop();
    sleep(SECOND).await;
    assert_eq!(*paths.lock(), [None, Some('a'), Some('a')]);
}

#[tokio::test]
async fn earlier_releases_keep_a_heartbeat_on_each_stream() {
    let watched = Watched::start().await;
    let old_server = watched.wire(|request| drop(request.headers_mut().remove(BUNDLE)));
    let old_gateway = watched.gateway(&Arc::default());
    for channel in [
        watched.wire(|_| {}),
        bundled(old_server, Scope::Local),
        old_gateway,
    ] {
        for mut view in open_many(&channel, 3).await {
            let event = timeout(2 * SECOND, view.message()).await.unwrap();
            assert_eq!(
                event.unwrap().unwrap().index,
                1,
                "a bundle's heartbeat has no index"
            );
        }
    }
}

#[tokio::test]
async fn a_token_is_watched_once_and_its_views_end_with_it() {
    let watched = Watched::start().await;
    let agent = watched.agent();
    let views = open_many(&agent, 50).await;
    let store = watched.server.store();
    let mut own = store.watch(&[Topic::Token("dns".into()), Topic::Grants]);
    assert_eq!(
        (own.waiting(), store.watch(&[Topic::Acls]).waiting()),
        (2, 1)
    );
    watched.create_token("other");
    assert!(own.changed().now_or_never().is_none());

    let mut other = open(&agent, "other", "s0").await.unwrap();
    // This wakes the publisher before the task that watches the token.
    watched.register("s0", "n", "before the revocation");
    watched.apply(command::Command::Acl(acl::Change {
        delete: vec![acl::Ref {
            kind: acl::Kind::Token.into(),
            id: "dns".into(),
        }],
        ..acl::Change::default()
    }));
    let index = watched.register("s0", "n", "after the revocation");
    for mut view in views {
        let end = timeout(SECOND / 100, next_change(&mut view)).await.unwrap();
        assert_eq!(Reason::from_status(&end.unwrap_err()), Reason::Draining);
    }
    assert_eq!(next_change(&mut other).await.unwrap().index, index);
    let refusal = open(&agent, "dns", "s0").await.unwrap_err();
    assert_eq!(Reason::from_status(&refusal), Reason::Denied);
}

#[tokio::test]
async fn a_slow_reader_is_not_told_that_it_is_current_and_has_no_long_backlog() {
    let watched = Watched::start().await;
    let request = http::Request::post(SUBSCRIBE).header(BUNDLE, "7;");
    let body = Body::new(Full::new(frame::body(&subscription("web"))));
    let response = watched.wire(|_| {}).call(request.body(body).unwrap()).await;
    let mut bundle = response.unwrap().into_body();
    let mut next = async || -> Batch {
        let data = bundle.frame().await.unwrap().unwrap().into_data().unwrap();
        frame::message(&data).unwrap()
    };
    while next().await.parts.is_empty() {}
    let change = async |times| {
        for n in 0..times {
            watched.register("web", "n", &format!("{n:4000}"));
            sleep(SECOND / 20).await;
        }
    };

    change(50).await;
    let batch = next().await;
    assert_eq!((batch.heartbeat.is_some(), batch.behind), (true, vec![7]));

    change(200).await;
    let mut batch = next().await;
    assert_eq!((batch.parts.len(), batch.behind.len()), (1, 0));
    let event: ViewEvent = frame::message(&batch.parts.remove(0).events.into()).unwrap();
    assert!(event.reset && event.complete);
    assert_eq!(event.index, watched.server.store().state().index());
}

#[tokio::test]
async fn a_crowd_is_admitted_in_turns_and_gets_merged_changes() {
    let watched = Watched::start().await;
    let calls = Arc::new(AtomicUsize::new(0));
    let arrive = async |n: u32| {
        let calls = calls.clone();
        let wire = watched.wire(move |request| {
            calls.fetch_add(1, Ordering::Relaxed);
            request.extensions_mut().insert(Peer {
                addr: Some(((0x0a00_0000 + n).to_be_bytes(), 1).into()),
                identities: Vec::new(),
                verified: false,
            });
        });
        let agent = bundled(wire, Scope::Local);
        loop {
            match open(&agent, "dns", "web").await {
                Ok(view) => return view,
                Err(status) => assert_eq!(Reason::from_status(&status), Reason::Overloaded),
            }
            sleep(SECOND / 4).await;
        }
    };
    let views = timeout(6 * SECOND, join_all((0..300).map(arrive))).await;
    assert_eq!(
        calls.load(Ordering::Relaxed),
        300 + 44,
        "those beyond 256 ask twice"
    );

    let mut last = 0;
    for n in 0..100 {
        last = watched.register("web", "n", &n.to_string());
        sleep(SECOND / 1000).await;
    }
    for mut view in views.unwrap() {
        let mut events = 1;
        while next_change(&mut view).await.unwrap().index < last {
            events += 1;
        }
        assert!(events < 10, "{events}");
    }
}

#[tokio::test]
async fn a_change_of_a_large_service_costs_one_instance() {
    let watched = Watched::start().await;
    for n in 0..500 {
        watched.register("web", &format!("n{n}"), "");
    }
    let agent = watched.agent();
    let mut view = open(&agent, "dns", "web").await.unwrap();
    watched.messages.lock().clear();

    let index = watched.register("web", "n7", "changed");
    assert_eq!(next_change(&mut view).await.unwrap().index, index);
    assert!(watched.messages.lock().iter().sum::<usize>() < 500);
}

#[tokio::test]
async fn a_query_of_a_node_waits_for_that_node() {
    let watched = Watched::start().await;
    let meta = meta("dns", watched.register("web", "a", ""));
    let mut health = HealthClient::new(watched.agent());
    let mut catalog = CatalogClient::new(watched.agent());
    let mut checks =
        Box::pin(health.node_checks(meta.request(NodeChecksRequest { node: "A".into() })));
    let mut services =
        Box::pin(catalog.node_services(meta.request(NodeServicesRequest { node: "a".into() })));
    for round in 0..3 {
        assert!(timeout(SECOND, &mut checks).await.is_err());
        assert!(timeout(SECOND, &mut services).await.is_err());
        watched.register("web", "b", &round.to_string());
    }
    watched.register("db", "a", "");
    let checks = timeout(SECOND, checks).await.unwrap().unwrap();
    let services = timeout(SECOND, services).await.unwrap().unwrap();
    assert_eq!(
        (
            checks.get_ref().checks.len(),
            services.get_ref().services.len()
        ),
        (2, 2)
    );
}

#[tokio::test]
async fn an_agent_gets_only_the_resolvers_that_changed() {
    let watched = Watched::start().await;
    let write = |verb: config::Verb, name: &str| {
        watched.apply(command::Command::Config(config::ApplyRequest {
            verb: verb.into(),
            entry: Some(config::Entry {
                kind: "service-resolver".into(),
                name: name.into(),
                ..config::Entry::default()
            }),
            ..config::ApplyRequest::default()
        }));
    };
    let list = async |version| {
        let request = meta("dns", 0).request(config::ListRequest {
            known: Some(config::KnownImports {
                imports: None,
                held_drains: None,
                version,
            }),
            ..config::ListRequest::default()
        });
        let reply = ConfigClient::new(watched.agent()).list(request).await;
        reply.unwrap().into_inner()
    };
    (0..100).for_each(|n| write(config::Verb::Set, &format!("s{n}")));
    let first = list(0).await;
    write(config::Verb::Set, "new");
    write(config::Verb::Delete, "s7");

    let second = list(first.version).await;
    assert_eq!(second.changes.unwrap().names, ["new", "s7"]);
    assert_eq!(second.entries.len(), 1);
    assert!(list(second.version).await.entries.is_empty());
    for unknown in [0, 1] {
        let all = list(unknown).await;
        assert_eq!((all.entries.len(), all.changes), (100, None));
    }
}
