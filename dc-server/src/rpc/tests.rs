#![allow(
    clippy::disallowed_methods,
    reason = "tests start tasks to wait beside them"
)]
//! Calls the services in process, with a log that applies commands at once.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use causeway_proto::acl::RevokeTokensRequest;
use causeway_proto::acl::machines_client::MachinesClient;
use causeway_proto::catalog::catalog_client::CatalogClient;
use causeway_proto::catalog::{
    Check, DatacentersRequest, DeregisterRequest, InventoryRequest, ListNodesRequest,
    ListServicesRequest, Node, NodeServicesRequest, RegisterRequest, Service as Instance,
    ServiceNodesRequest, SummaryRequest,
};
use causeway_proto::channel::Channel;
use causeway_proto::config;
use causeway_proto::config::config_client::ConfigClient;
use causeway_proto::health::health_client::HealthClient;
use causeway_proto::health::{
    ChecksInStateRequest, NodeChecksRequest, ServiceChecksRequest, ServiceHealthRequest,
};
use causeway_proto::kv::kv_client::KvClient;
use causeway_proto::kv::{ApplyRequest, Entry, GetRequest, KeysRequest, ListRequest, Verb};
use causeway_proto::session::sessions_client::SessionsClient;
use causeway_proto::session::{self, CreateRequest, DestroyRequest, RenewRequest, Session};
use causeway_proto::txn::txn_client::TxnClient;
use causeway_proto::txn::{self, KvOp, TxnRequest, op};
use causeway_proto::view::view_event::Change;
use causeway_proto::view::views_client::ViewsClient;
use causeway_proto::view::{SubscribeRequest, TopicKind, ViewEvent};
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio_stream::StreamExt;
use tonic::Streaming;

use super::*;

mod locks;
mod promotion;
mod query;
mod reserved;
mod time_left;
mod views;

/// A command in the log, and the writer that waits for it.
type Unapplied = (command::Command, oneshot::Sender<Outcome>);

struct AtOnce {
    store: Arc<Store>,
    index: AtomicU64,
    /// If present, commands stay here until one of their writers is polled again.
    unapplied: Mutex<Option<Vec<Unapplied>>>,
    delayed: Mutex<BTreeSet<String>>,
    renewed: Mutex<Vec<String>>,
    /// Ends the next session to be renewed.
    ends: AtomicBool,
    gateways_answer: AtomicBool,
    /// Time since the last contact with a leader, milliseconds.
    contact_ms: AtomicU64,
    /// Datacenters in which a prepared query was executed, with the presented tokens.
    shown: Mutex<Vec<(String, String)>>,
}

impl AtOnce {
    fn over(store: &Arc<Store>) -> Arc<Self> {
        Arc::new(Self {
            store: Arc::clone(store),
            index: AtomicU64::new(0),
            unapplied: Mutex::default(),
            delayed: Mutex::default(),
            renewed: Mutex::default(),
            ends: AtomicBool::new(false),
            gateways_answer: AtomicBool::new(true),
            contact_ms: AtomicU64::new(3),
            shown: Mutex::default(),
        })
    }
}

impl Log for AtOnce {
    async fn propose(&self, command: command::Command) -> Result<Outcome, Status> {
        let apply = |command: &command::Command| {
            let index = self.index.fetch_add(1, Ordering::SeqCst) + 1;
            self.store.apply(index, command)
        };
        let (writer, outcome) = oneshot::channel();
        match &mut *self.unapplied.lock() {
            Some(unapplied) => unapplied.push((command, writer)),
            None => return Ok(apply(&command).outcome),
        }
        tokio::task::yield_now().await;
        let batch = self.unapplied.lock().replace(Vec::new());
        for (command, writer) in batch.unwrap() {
            let applied = apply(&command);
            for event in applied.events {
                if let store::Event::LockDelay { key, .. } = event {
                    self.delayed.lock().insert(key);
                }
            }
            let _ = writer.send(applied.outcome);
        }
        Ok(outcome.await.unwrap())
    }

    fn contact(&self) -> Contact {
        Contact {
            is_leader: true,
            known_leader: true,
            last_contact: Duration::from_millis(self.contact_ms.load(Ordering::SeqCst)),
        }
    }

    fn lock_delay(&self, key: &str) -> bool {
        self.delayed.lock().contains(key)
    }

    async fn renew_session(&self, id: &str) -> Result<(), Status> {
        self.renewed.lock().push(id.to_owned());
        if self.ends.swap(false, Ordering::SeqCst) {
            let end =
                command::command::Command::SessionDestroy(DestroyRequest { id: id.to_owned() });
            self.propose(command::Command {
                command: Some(end),
                ..command::Command::default()
            })
            .await?;
        }
        Ok(())
    }

    async fn datacenters(&self) -> Option<Vec<String>> {
        Some(vec!["dc1".to_owned(), "dc2".to_owned()])
    }

    async fn others(&self) -> Option<Vec<String>> {
        self.gateways_answer
            .load(Ordering::SeqCst)
            .then(|| ["dc2", "dc3", "dc4"].map(str::to_owned).to_vec())
    }

    /// `dc2` has no instances, `dc3` is unreachable, `dc4` has one instance of any service.
    async fn execute_remote(
        &self,
        meta: &Meta,
        request: ExecuteRemoteRequest,
        within: Duration,
    ) -> Result<ExecuteReply, Status> {
        assert!(within <= Duration::from_secs(2));
        let datacenter = meta.datacenter.clone().unwrap_or_default();
        self.shown
            .lock()
            .push((datacenter.clone(), meta.token.clone().unwrap_or_default()));
        let found = causeway_proto::catalog::ServiceHealth::default();
        match datacenter.as_str() {
            "dc2" => Ok(ExecuteReply::default()),
            "dc4" => Ok(ExecuteReply {
                service: request.query.unwrap().service.unwrap().service,
                instances: vec![found],
                datacenter,
                ..ExecuteReply::default()
            }),
            _ => Err(Reason::Unreachable.status("no way")),
        }
    }
}

struct Bench {
    log: Arc<AtOnce>,
    publishers: Arc<ViewPublishers>,
    channel: Channel,
}

fn bench() -> Bench {
    let store = Arc::new(Store::new());
    let log = AtOnce::over(&store);
    let handlers = Handlers::new(
        store,
        Arc::clone(&log),
        "dc1".to_owned(),
        CancellationToken::new(),
    );
    let publishers = Arc::clone(&handlers.publishers);
    Bench {
        log,
        publishers,
        channel: Channel::new(services(Arc::new(handlers))),
    }
}

impl Bench {
    async fn register(&self, node: &str, service: &str, checks: &[(&str, &str)]) {
        let request = RegisterRequest {
            node: Some(Node {
                name: node.into(),
                address: "10.0.0.1".into(),
                ..Node::default()
            }),
            service: (!service.is_empty()).then(|| Instance {
                name: service.into(),
                ..Instance::default()
            }),
            checks: checks
                .iter()
                .map(|(id, status)| Check {
                    id: (*id).into(),
                    status: (*status).into(),
                    ..Check::default()
                })
                .collect(),
            skip_node_update: false,
        };
        CatalogClient::new(self.channel.clone())
            .register(request)
            .await
            .unwrap();
    }

    async fn deregister(&self, node: &str, service: &str) {
        let request = DeregisterRequest {
            node: node.into(),
            service_id: service.into(),
            check_id: String::new(),
        };
        CatalogClient::new(self.channel.clone())
            .deregister(request)
            .await
            .unwrap();
    }

    async fn set(&self, key: &str, value: &str) {
        let request = ApplyRequest {
            verb: Verb::Set.into(),
            key: key.into(),
            value: value.into(),
            ..ApplyRequest::default()
        };
        assert!(
            KvClient::new(self.channel.clone())
                .apply(request)
                .await
                .unwrap()
                .into_inner()
                .done
        );
    }

    async fn view(&self, kind: TopicKind, key: &str) -> Streaming<ViewEvent> {
        let request = SubscribeRequest {
            kind: kind.into(),
            key: key.into(),
        };
        ViewsClient::new(self.channel.clone())
            .subscribe(request)
            .await
            .unwrap()
            .into_inner()
    }
}

async fn next(stream: &mut Streaming<ViewEvent>) -> Result<ViewEvent, Status> {
    tokio::time::timeout(crate::TEST_TIMEOUT, stream.next())
        .await
        .expect("an event")
        .expect("no end")
}

/// Follows a view as an agent does, until it is complete: collects the keys of instances, and
/// returns whether it was reset, and its index.
async fn follow(
    stream: &mut Streaming<ViewEvent>,
    seen: &mut BTreeMap<String, usize>,
) -> (bool, u64) {
    let mut reset = false;
    loop {
        let event = next(stream).await.unwrap();
        if event.reset {
            seen.clear();
            reset = true;
        }
        match event.change {
            Some(Change::ServiceHealth(change)) => {
                for key in change.remove {
                    seen.remove(&key.node);
                }
                for instance in change.upsert {
                    seen.insert(
                        instance.node.unwrap_or_default().name,
                        instance.checks.len(),
                    );
                }
            }
            Some(Change::Heartbeat(_)) => continue,
            other => panic!("{other:?}"),
        }
        if event.complete {
            return (reset, event.index);
        }
    }
}

fn refusal(status: &Status) -> (Reason, &str) {
    (Reason::from_status(status), status.message())
}

#[tokio::test]
async fn catalog_and_health() {
    let bench = bench();
    bench.register("a", "web", &[("n", "passing")]).await;
    let mut catalog = CatalogClient::new(bench.channel.clone());
    let mut health = HealthClient::new(bench.channel.clone());
    let nodes = catalog
        .list_nodes(ListNodesRequest::default())
        .await
        .unwrap();
    assert_eq!(
        ResponseMeta::from_response(&nodes),
        ResponseMeta {
            index: 1,
            known_leader: true,
            last_contact: Duration::from_millis(3),
            filtered: false,
            token_version: None,
        }
    );
    assert_eq!(nodes.into_inner().nodes.len(), 1);

    let services = catalog
        .list_services(ListServicesRequest::default())
        .await
        .unwrap()
        .into_inner()
        .services;
    assert!(services.contains_key("web"));
    let instances = catalog
        .service_nodes(ServiceNodesRequest {
            service: "WEB".into(),
            ..Default::default()
        })
        .await;
    assert_eq!(instances.unwrap().into_inner().instances.len(), 1);
    let node = catalog
        .node_services(NodeServicesRequest { node: "a".into() })
        .await
        .unwrap()
        .into_inner();
    assert_eq!((node.node.is_some(), node.services.len()), (true, 1));

    let node = catalog
        .node_services(NodeServicesRequest {
            node: "none".into(),
        })
        .await
        .unwrap()
        .into_inner();
    assert_eq!(node, causeway_proto::catalog::NodeServicesReply::default());
    for (name, found) in [("", 1), ("A", 1), ("none", 0)] {
        let all = catalog
            .inventory(InventoryRequest {
                node: name.into(),
                counts: false,
                ..InventoryRequest::default()
            })
            .await
            .unwrap();
        let index = ResponseMeta::from_response(&all).index;
        let nodes = all.into_inner().nodes;
        assert_eq!((nodes.len(), index), (found, 1), "{name:?}");
        assert!(
            nodes
                .iter()
                .all(|node| (node.services.len(), node.checks.len()) == (1, 1)),
            "{nodes:?}"
        );
    }

    let datacenters = catalog
        .datacenters(DatacentersRequest {})
        .await
        .unwrap()
        .into_inner()
        .datacenters;
    assert_eq!(datacenters, ["dc1", "dc2"]);
    let joined = health
        .service_health(ServiceHealthRequest {
            service: "web".into(),
            ..Default::default()
        })
        .await;
    assert_eq!(joined.unwrap().into_inner().instances[0].checks.len(), 1);
    let checks = health
        .node_checks(NodeChecksRequest { node: "a".into() })
        .await
        .unwrap()
        .into_inner();
    assert_eq!(checks.checks.len(), 1);

    let checks = health
        .service_checks(ServiceChecksRequest {
            service: "web".into(),
            ..Default::default()
        })
        .await;
    assert_eq!(checks.unwrap().into_inner().checks.len(), 0);
    let request = ChecksInStateRequest {
        state: "passing".into(),
        ..Default::default()
    };
    assert_eq!(
        health
            .checks_in_state(request)
            .await
            .unwrap()
            .into_inner()
            .checks
            .len(),
        1
    );
    bench.deregister("a", "").await;
    assert!(
        catalog
            .list_nodes(ListNodesRequest::default())
            .await
            .unwrap()
            .into_inner()
            .nodes
            .is_empty()
    );
}

#[tokio::test]
async fn registrations_are_checked_before_they_are_written() {
    let bench = bench();
    let mut catalog = CatalogClient::new(bench.channel.clone());
    let node = |name: &str, address: &str, id: &str| {
        Some(Node {
            name: name.into(),
            address: address.into(),
            id: id.into(),
            ..Node::default()
        })
    };
    for (node, text) in [
        (None, "Must provide node"),
        (node("", "1.1.1.1", ""), "Must provide node"),
        (
            node("a", "", ""),
            "Must provide address if SkipNodeUpdate is not set",
        ),
        (
            node("a", "1.1.1.1", "zz"),
            "Bad node ID: uuid string is wrong length",
        ),
        (
            node(&"a".repeat(600), "1.1.1.1", ""),
            "node name is 600 bytes long; 512 are allowed",
        ),
    ] {
        let status = catalog
            .register(RegisterRequest {
                node,
                ..Default::default()
            })
            .await
            .unwrap_err();
        assert_eq!(refusal(&status), (Reason::Refused, text));
    }

    let status = catalog
        .deregister(DeregisterRequest::default())
        .await
        .unwrap_err();
    assert_eq!(refusal(&status), (Reason::Refused, "Must provide node"));
    assert_eq!(
        bench.log.index.load(Ordering::SeqCst),
        0,
        "nothing was written"
    );
    // The store's own refusal is returned.
    let check = Check {
        id: "c".into(),
        service_id: "x".into(),
        ..Check::default()
    };
    let request = RegisterRequest {
        node: node("a", "::1", ""),
        checks: vec![check],
        ..Default::default()
    };
    let status = catalog.register(request).await.unwrap_err();
    let text = "failed inserting check: Missing service registration on node \"a\"";
    assert_eq!(refusal(&status), (Reason::Refused, text));
}

#[tokio::test]
async fn keys_and_values() {
    let bench = bench();
    let mut kv = KvClient::new(bench.channel.clone());
    bench.set("a/b", "1").await;
    bench.set("a/c", "2").await;
    let got = kv.get(GetRequest { key: "a/b".into() }).await.unwrap();
    assert_eq!(
        (
            ResponseMeta::from_response(&got).index,
            got.into_inner().entry.unwrap().value
        ),
        (1, b"1".to_vec())
    );
    assert_eq!(
        kv.get(GetRequest { key: "none".into() })
            .await
            .unwrap()
            .into_inner()
            .entry,
        None
    );
    assert_eq!(
        kv.list(ListRequest {
            prefix: "a/".into()
        })
        .await
        .unwrap()
        .into_inner()
        .entries
        .len(),
        2
    );

    let keys = kv
        .keys(KeysRequest {
            prefix: String::new(),
            separator: "/".into(),
        })
        .await
        .unwrap()
        .into_inner();
    assert_eq!(keys.keys, ["a/"]);
    let apply = |verb: Verb, key: &str, value: usize| ApplyRequest {
        verb: verb.into(),
        key: key.into(),
        value: vec![0; value],
        session: "0".repeat(36),
        ..ApplyRequest::default()
    };

    let text = "Value for key \"big\" is too large (524289 > 524288 bytes)";
    let status = kv
        .apply(apply(Verb::Set, "big", (512 << 10) + 1))
        .await
        .unwrap_err();
    assert_eq!(refusal(&status), (Reason::TooLarge, text));
    kv.apply(apply(Verb::Set, "big", 512 << 10)).await.unwrap();
    let status = kv
        .apply(apply(Verb::Set, &"k".repeat(4097), 0))
        .await
        .unwrap_err();
    assert_eq!(Reason::from_status(&status), Reason::TooLarge);

    let status = kv.apply(apply(Verb::Set, "", 0)).await.unwrap_err();
    assert_eq!(refusal(&status), (Reason::Refused, "Must provide key"));
    bench.log.delayed.lock().insert("l".into());
    assert!(
        !kv.apply(apply(Verb::Lock, "l", 0))
            .await
            .unwrap()
            .into_inner()
            .done,
        "not during the lock delay"
    );
    let status = kv.apply(apply(Verb::Lock, "free", 0)).await.unwrap_err();
    assert_eq!(
        Reason::from_status(&status),
        Reason::Refused,
        "no such session"
    );
    assert!(
        kv.apply(apply(Verb::DeleteTree, "", 0))
            .await
            .unwrap()
            .into_inner()
            .done
    );
}

#[tokio::test]
async fn a_blocking_read_waits_for_its_topic_and_no_longer_than_it_may() {
    let bench = bench();
    bench.set("k", "1").await;
    let get = |index, wait| {
        let mut kv = KvClient::new(bench.channel.clone());
        let meta = Meta {
            min_index: index,
            wait: Some(Duration::from_millis(wait)),
            ..Meta::default()
        };
        let request = meta.request(GetRequest { key: "k".into() });
        async move { ResponseMeta::from_response(&kv.get(request).await.unwrap()).index }
    };
    async fn within<T>(future: impl Future<Output = T>) -> Result<T, tokio::time::error::Elapsed> {
        tokio::time::timeout(crate::TEST_TIMEOUT, future).await
    }
    assert_eq!(within(get(0, 600_000)).await.unwrap(), 1, "not blocking");
    assert_eq!(
        within(get(9, 600_000)).await.unwrap(),
        1,
        "an index of another history"
    );
    assert_eq!(
        within(get(1, 30)).await.unwrap(),
        1,
        "the wait time is over"
    );

    let read = tokio::spawn(get(1, 600_000));
    while bench.log.store.watched() == 0 {
        tokio::task::yield_now().await;
    }
    bench.set("other", "1").await;
    bench.set("k", "2").await;
    assert_eq!(within(read).await.unwrap().unwrap(), 3);
    assert_eq!(bench.log.store.watched(), 0);

    // Dropping the call ends the wait.
    let read = tokio::spawn(get(3, 600_000));
    while bench.log.store.watched() == 0 {
        tokio::task::yield_now().await;
    }
    read.abort();

    let _ = read.await;
    assert_eq!(bench.log.store.watched(), 0);
    // So does stopping the server.
    let read = tokio::spawn(get(3, 600_000));
    while bench.log.store.watched() == 0 {
        tokio::task::yield_now().await;
    }
    bench.publishers.stop().await;
    assert_eq!(within(read).await.unwrap().unwrap(), 3);
}

#[test]
fn the_deadline_of_a_call_leaves_time_for_the_way_back() {
    let within = |text: &str| {
        let mut headers = HeaderMap::new();
        headers.insert(causeway_proto::meta::GRPC_TIMEOUT, text.parse().unwrap());
        time_left(&headers)
    };
    assert_eq!(within("10S"), Some(Duration::from_millis(9500)));
    assert_eq!(within("100m"), Some(Duration::from_millis(90)));
    assert_eq!(within("1H"), Some(Duration::from_millis(3_599_500)));
    assert_eq!(within("10"), None);
}

#[tokio::test]
async fn no_machine_loses_its_token_before_it_is_known_to_be_down() {
    let bench = bench();
    let mut machines = MachinesClient::new(bench.channel.clone());
    let all = || RevokeTokensRequest {
        all: true,
        ..RevokeTokensRequest::default()
    };
    bench.register("a", "", &[("serfHealth", "passing")]).await;
    let refusal = machines.revoke_tokens(all()).await.unwrap_err();
    assert!(refusal.message().contains("whether a is running"));

    bench.register("a", "", &[("serfHealth", "critical")]).await;
    machines.revoke_tokens(all()).await.unwrap();
}

#[tokio::test]
async fn sessions() {
    let bench = bench();
    bench.register("a", "", &[("serfHealth", "passing")]).await;
    let mut sessions = SessionsClient::new(bench.channel.clone());
    let create = |session| CreateRequest {
        session: Some(session),
    };
    let on_a = || Session {
        node: "a".into(),
        node_checks: vec!["serfHealth".into()],
        ttl_ms: 10_000,
        ..Session::default()
    };
    let id = sessions
        .create(create(on_a()))
        .await
        .unwrap()
        .into_inner()
        .id;
    assert_eq!((id.len(), id.as_bytes()[14]), (36, b'4'));

    let renewed = sessions
        .renew(RenewRequest { id: id.clone() })
        .await
        .unwrap()
        .into_inner()
        .sessions;
    assert_eq!(
        (renewed.len(), renewed[0].behavior.as_str()),
        (1, "release")
    );
    assert_eq!(*bench.log.renewed.lock(), [id.as_str()]);
    let unknown = "00000009-0000-4000-8000-000000000000".to_owned();
    assert!(
        sessions
            .renew(RenewRequest {
                id: unknown.clone()
            })
            .await
            .unwrap()
            .into_inner()
            .sessions
            .is_empty()
    );
    let brief = sessions
        .create(create(on_a()))
        .await
        .unwrap()
        .into_inner()
        .id;
    bench.log.ends.store(true, Ordering::SeqCst);
    assert!(
        sessions
            .renew(RenewRequest { id: brief })
            .await
            .unwrap()
            .into_inner()
            .sessions
            .is_empty()
    );

    let get = |id: &str| session::GetRequest { id: id.into() };
    assert_eq!(
        sessions
            .get(get(&id))
            .await
            .unwrap()
            .into_inner()
            .sessions
            .len(),
        1
    );
    assert!(
        sessions
            .get(get(&unknown))
            .await
            .unwrap()
            .into_inner()
            .sessions
            .is_empty()
    );
    let list = |node: &str| session::ListRequest { node: node.into() };
    assert_eq!(
        sessions
            .list(list(""))
            .await
            .unwrap()
            .into_inner()
            .sessions
            .len(),
        1
    );
    assert_eq!(
        sessions
            .list(list("b"))
            .await
            .unwrap()
            .into_inner()
            .sessions
            .len(),
        0
    );

    for (session, text) in [
        (
            Session {
                ttl_ms: 5000,
                ..on_a()
            },
            "Invalid Session TTL '5000000000', must be between [10s=24h0m0s]",
        ),
        (
            Session {
                ttl_ms: 90_000_000,
                ..on_a()
            },
            "Invalid Session TTL '90000000000000', must be between [10s=24h0m0s]",
        ),
        (
            Session {
                behavior: "x".into(),
                ..on_a()
            },
            "Invalid Behavior setting 'x'",
        ),
        (
            Session {
                node: "b".into(),
                ..on_a()
            },
            "Missing node registration",
        ),
        (
            Session {
                node_checks: vec!["x".into()],
                ..on_a()
            },
            "Missing check 'x' registration",
        ),
    ] {
        let status = sessions.create(create(session)).await.unwrap_err();
        assert_eq!(refusal(&status), (Reason::Refused, text));
    }

    let status = sessions.get(get("nosuch")).await.unwrap_err();
    let text = "failed session lookup: index error: UUID must be 36 characters";
    assert_eq!(refusal(&status), (Reason::Refused, text));
    sessions
        .destroy(DestroyRequest { id: id.clone() })
        .await
        .unwrap();
    assert!(
        sessions
            .get(get(&id))
            .await
            .unwrap()
            .into_inner()
            .sessions
            .is_empty()
    );
}

#[tokio::test]
async fn transactions() {
    let bench = bench();
    let mut client = TxnClient::new(bench.channel.clone());
    let op = |verb: &str, key: &str, value: usize| {
        let entry = Entry {
            key: key.into(),
            value: vec![0; value],
            ..Entry::default()
        };
        txn::Op {
            op: Some(op::Op::Kv(KvOp {
                verb: verb.into(),
                entry: Some(entry),
            })),
        }
    };
    let reply = client
        .apply(TxnRequest {
            ops: vec![op("set", "k", 1), op("get", "k", 0)],
        })
        .await
        .unwrap()
        .into_inner();
    assert_eq!(
        (reply.results.len(), reply.errors.len(), reply.index),
        (2, 0, 1)
    );

    let reply = client
        .apply(TxnRequest {
            ops: vec![op("get", "none", 0)],
        })
        .await
        .unwrap()
        .into_inner();
    assert_eq!(reply.errors[0].what, "key \"none\" doesn't exist");
    let read = client
        .read(TxnRequest {
            ops: vec![op("get", "k", 0)],
        })
        .await
        .unwrap();
    assert!(ResponseMeta::from_response(&read).known_leader);
    assert_eq!(read.into_inner().results.len(), 1);
    bench.log.delayed.lock().insert("l".into());

    let reply = client
        .apply(TxnRequest {
            ops: vec![op("set", "k", 0), op("lock", "l", 0)],
        })
        .await
        .unwrap()
        .into_inner();
    assert_eq!(
        (reply.errors[0].op_index, reply.errors[0].what.as_str()),
        (1, "failed to lock key \"l\" due to lock delay")
    );

    let status = client
        .apply(TxnRequest {
            ops: vec![op("set", "k", 0); 129],
        })
        .await
        .unwrap_err();
    assert_eq!(
        refusal(&status),
        (
            Reason::TooLarge,
            "Transaction contains too many operations (129 > 128)"
        )
    );
    let status = client
        .apply(TxnRequest {
            ops: vec![op("set", "k", 600_000)],
        })
        .await
        .unwrap_err();
    assert_eq!(Reason::from_status(&status), Reason::TooLarge);
}

#[tokio::test]
async fn a_write_with_a_name_is_done_once() {
    let bench = bench();
    bench.register("a", "", &[]).await;
    let meta = Meta {
        idempotency_key: Some(IdempotencyKey::new(0x1234)),
        ..Meta::default()
    };
    let mut sessions = SessionsClient::new(bench.channel.clone());
    let create = CreateRequest {
        session: Some(Session {
            node: "a".into(),
            ..Session::default()
        }),
    };
    let first = sessions
        .create(meta.request(create.clone()))
        .await
        .unwrap()
        .into_inner();
    let again = sessions
        .create(meta.request(create))
        .await
        .unwrap()
        .into_inner();
    assert_eq!(first, again);
    let all = sessions
        .list(session::ListRequest::default())
        .await
        .unwrap()
        .into_inner();
    assert_eq!(all.sessions.len(), 1);
    // A retry reports success, though the lock was lost since.
    let meta = Meta {
        idempotency_key: Some(IdempotencyKey::new(0x1235)),
        ..Meta::default()
    };
    let lock = ApplyRequest {
        verb: Verb::Lock.into(),
        key: "k".into(),
        session: first.id,
        ..ApplyRequest::default()
    };
    let mut kv = KvClient::new(bench.channel.clone());
    assert!(
        kv.apply(meta.request(lock.clone()))
            .await
            .unwrap()
            .into_inner()
            .done
    );
    bench.log.delayed.lock().insert("k".into());
    assert!(
        kv.apply(meta.request(lock.clone()))
            .await
            .unwrap()
            .into_inner()
            .done
    );
    assert!(
        !kv.apply(lock).await.unwrap().into_inner().done,
        "another one is delayed"
    );
}

/// Imports are not part of the log, so their changes have no index.
#[tokio::test]
async fn who_was_told_other_imports_does_not_wait_for_a_change() {
    let mut configs = ConfigClient::new(bench().channel);
    let first = configs.list(config::ListRequest::default()).await.unwrap();
    let index = ResponseMeta::from_response(&first).index;
    let meta = Meta {
        min_index: index,
        wait: Some(Duration::from_secs(600)),
        ..Meta::default()
    };
    let known = config::KnownImports {
        held_drains: None,
        version: 0,
        imports: Some(config::Imports::default()),
    };
    let request = config::ListRequest {
        known: Some(known),
        ..config::ListRequest::default()
    };
    let answer =
        tokio::time::timeout(Duration::from_secs(60), configs.list(meta.request(request))).await;
    assert_eq!(
        answer
            .expect("it is told at once")
            .unwrap()
            .get_ref()
            .imports,
        None
    );
}

#[tokio::test]
async fn a_config_entry_is_deleted_by_its_index_alone() {
    use causeway_proto::config::Verb;
    let mut configs = ConfigClient::new(bench().channel);
    let entry = |name: &str| causeway_proto::config::Entry {
        kind: "service-defaults".into(),
        name: name.into(),
        ..causeway_proto::config::Entry::default()
    };
    let mut apply = async |verb: Verb, name: &str, cas_index, id| {
        let request = ConfigRequest {
            verb: verb.into(),
            entry: Some(entry(name)),
            cas_index,
            handed_on: false,
        };
        let meta = Meta {
            idempotency_key: Some(IdempotencyKey::new(id)),
            ..Meta::default()
        };
        configs
            .apply(meta.request(request))
            .await
            .unwrap()
            .into_inner()
            .done
    };
    assert!(apply(Verb::Set, "web", 0, 1).await);
    for index in [0, 2] {
        assert!(!apply(Verb::DeleteCas, "Web", index, 2).await, "{index}");
    }
    assert!(apply(Verb::DeleteCas, "Web", 1, 3).await);
    assert!(
        apply(Verb::DeleteCas, "Web", 1, 3).await,
        "the same call again"
    );
    assert!(!apply(Verb::DeleteCas, "Web", 1, 4).await, "there is none");
}

#[tokio::test]
async fn a_summary_changes_with_what_it_counts() {
    let bench = bench();
    let query_at = |index| {
        let mut client = CatalogClient::new(bench.channel.clone());
        let meta = Meta {
            min_index: index,
            wait: Some(Duration::from_secs(5)),
            ..Meta::default()
        };
        async move {
            let reply = client
                .summary(meta.request(SummaryRequest {}))
                .await
                .unwrap();
            assert_eq!(
                ResponseMeta::from_response(&reply).index,
                reply.get_ref().index
            );
            reply.into_inner()
        }
    };

    let empty = query_at(0).await;
    bench.register("a", "web", &[("c", "passing")]).await;
    bench.register("b", "web", &[("c", "critical")]).await;
    let two = query_at(0).await;
    assert_eq!(
        (
            two.services,
            two.instances,
            two.passing,
            two.warning,
            two.critical
        ),
        (1, 2, 1, 0, 1)
    );
    assert!(two.digest != empty.digest && two.index > empty.index);

    let (waited, ()) = tokio::join!(
        query_at(two.index),
        bench.register("b", "web", &[("c", "warning")])
    );
    assert_eq!((waited.passing, waited.warning, waited.critical), (1, 1, 0));
    assert_ne!(waited.digest, two.digest);
    bench.set("k", "v").await;
    assert_eq!(query_at(0).await, waited, "a key is not of the catalogue");
    bench.register("b", "web", &[("c", "critical")]).await;
    assert_eq!(query_at(0).await.digest, two.digest);
}
