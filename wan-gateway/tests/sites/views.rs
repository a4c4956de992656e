//! Views of another datacenter: many subscribers, one stream.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use causeway_gateway::{Dependencies, Gateway};
use causeway_gateway_testkit::support::{
    Federation, Plan, StallMonitor, TEST_TIMEOUT, repeat_on_threads, until,
};
use causeway_gateway_testkit::wan::{Direction, Wan};
use causeway_proto::channel::Channel;
use causeway_proto::federation::v1::GatewayState;
use causeway_proto::member::Members;
use causeway_proto::meta::Meta;
use causeway_proto::rejection::Reason;
use causeway_proto::view::view_event::Change;
use causeway_proto::view::views_client::ViewsClient;
use causeway_proto::view::views_server::{Views, ViewsServer};
use causeway_proto::view::{Heartbeat, NamesChange, SubscribeRequest, TopicKind, ViewEvent};
use causeway_testkit::disturbance::assert_timely;
use futures::stream::BoxStream;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status, Streaming};

/// A server whose only topic is a growing list of names.
#[derive(Clone)]
struct Names {
    /// Number of names: `n0`, `n1` and so on.
    count: Arc<watch::Sender<usize>>,
    opened: Arc<AtomicUsize>,
    open: Arc<AtomicUsize>,
    padding: usize,
}

struct Open(Arc<AtomicUsize>);
impl Drop for Open {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::SeqCst);
    }
}

#[tonic::async_trait]
impl Views for Names {
    type SubscribeStream = BoxStream<'static, Result<ViewEvent, Status>>;

    async fn subscribe(
        &self,
        request: Request<SubscribeRequest>,
    ) -> Result<Response<Self::SubscribeStream>, Status> {
        if request.get_ref().key == "forbidden" {
            return Err(Reason::Denied.status("not for you"));
        }
        self.opened.fetch_add(1, Ordering::SeqCst);
        self.open.fetch_add(1, Ordering::SeqCst);
        let open = Open(Arc::clone(&self.open));
        let count = self.count.subscribe();
        let padding = self.padding;
        let stream = futures::stream::unfold(
            (None, count, open),
            move |(received, mut count, open)| async move {
                let beat = Duration::from_millis(500);
                let changed = match received {
                    None => true,
                    Some(received) => tokio::time::timeout(beat, count.wait_for(|n| *n > received))
                        .await
                        .is_ok(),
                };
                let now = *count.borrow_and_update();
                let event = |reset, change| ViewEvent {
                    filtered: false,
                    index: now as u64,
                    reset,
                    complete: true,
                    change: Some(change),
                };
                let event = if changed {
                    let name = |n| format!("n{n}{}", "-".repeat(padding));
                    let upsert = (received.unwrap_or(0)..now).map(name).collect();
                    event(
                        received.is_none(),
                        Change::Names(NamesChange {
                            upsert,
                            remove: vec![],
                        }),
                    )
                } else {
                    event(false, Change::Heartbeat(Heartbeat::default()))
                };
                Some((Ok(event), (Some(now), count, open)))
            },
        );
        Ok(Response::new(Box::pin(stream)))
    }
}

struct Pair {
    _federation: Federation,
    near: Gateway,
    far: Option<Gateway>,
    names: Names,
    wan: Wan,
}

/// dc1 dials dc2 over an emulated network.
async fn pair(padding: usize) -> Pair {
    let federation = Federation::new(&["dc1", "dc2"]);
    let names = Names {
        count: Arc::new(watch::Sender::new(3)),
        opened: Arc::default(),
        open: Arc::default(),
        padding,
    };
    let start = async |plan: Plan, servers: Channel| {
        let world = Dependencies {
            material: plan.material,
            servers,
            members: watch::channel(Members::default()).1,
        };
        Gateway::start(plan.config, world, CancellationToken::new())
            .await
            .unwrap()
    };
    let nowhere = vec!["127.0.0.1:1".into()];
    let far = federation.datacenter("dc2").with(|c| c.advertise = nowhere);
    let far = start(far, Channel::new(ViewsServer::new(names.clone()))).await;
    let wan = Wan::to(far.local_addr()).await;
    // With a standby link, a silent view would move there and be counted twice.
    wan.block_tcp(true);
    let plan = federation
        .datacenter("dc1")
        .outbound_only()
        .dials(&[wan.addr]);
    let near = start(
        plan,
        Channel::closed(Status::unimplemented("nobody asks dc1")),
    )
    .await;
    let pair = Pair {
        _federation: federation,
        near,
        far: Some(far),
        names,
        wan,
    };
    pair.state(GatewayState::Linked).await;
    pair
}

impl Pair {
    async fn state(&self, expected: GatewayState) {
        let mut datacenters = self.near.statuses();
        let is_expected = |datacenters: &Arc<
            Vec<causeway_proto::federation::v1::GatewayStatus>,
        >| {
            datacenters.iter().any(|s| {
                s.record.as_ref().is_some_and(|s| s.datacenter == "dc2") && s.state() == expected
            })
        };
        tokio::time::timeout(TEST_TIMEOUT, datacenters.wait_for(is_expected))
            .await
            .expect("the state of dc2")
            .unwrap();
    }

    async fn subscribe(&self, key: &str, token: Option<&str>) -> Result<View, Status> {
        let meta = Meta {
            datacenter: Some("dc2".into()),
            token: token.map(str::to_owned),
            ..Meta::default()
        };
        let ask = SubscribeRequest {
            kind: TopicKind::ServiceNames.into(),
            key: key.to_owned(),
        };
        let mut client = ViewsClient::new(self.near.channel());
        let stream = client.subscribe(meta.request(ask)).await?.into_inner();
        Ok(View {
            stream,
            seen: BTreeSet::new(),
            resets: 0,
        })
    }

    fn grow(&self, by: usize) -> usize {
        self.names.count.send_modify(|n| *n += by);
        *self.names.count.borrow()
    }
}

struct View {
    stream: Streaming<ViewEvent>,
    seen: BTreeSet<String>,
    resets: usize,
}

impl View {
    async fn read(&mut self) -> Result<(), Status> {
        let event = tokio::time::timeout(TEST_TIMEOUT, self.stream.message())
            .await
            .expect("an event or an end")?;
        let event = event.expect("a view has no end without a status");
        if event.reset {
            self.seen.clear();
            self.resets += 1;
        }
        if let Some(Change::Names(names)) = event.change {
            self.seen.extend(names.upsert);
        }
        Ok(())
    }

    async fn until(&mut self, count: usize) {
        while self.seen.len() != count {
            self.read().await.unwrap();
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn twenty_subscribers_cost_one_stream() {
    let pair = pair(0).await;
    let mut views = Vec::new();
    for _ in 0..20 {
        views.push(pair.subscribe("", None).await.unwrap());
    }
    for view in &mut views {
        view.until(3).await;
    }

    let now = pair.grow(2);
    for view in &mut views {
        view.until(now).await;
        assert_eq!(view.resets, 1);
    }

    // Later subscribers are served from memory.
    let mut late = pair.subscribe("", None).await.unwrap();
    late.until(now).await;
    assert_eq!(
        pair.names.opened.load(Ordering::SeqCst),
        1,
        "streams at the far site for 21 subscribers"
    );

    // Another topic or token needs its own stream.
    let other = pair.subscribe("x", None).await.unwrap();
    let token = pair.subscribe("", Some("t")).await.unwrap();
    until("three streams", || {
        pair.names.open.load(Ordering::SeqCst) == 3
    })
    .await;

    // All subscribers get the refusal in the other datacenter's words, and it is not cached.
    for _ in 0..2 {
        let refused = pair.subscribe("forbidden", None).await.err().unwrap();
        assert_eq!(
            (Reason::from_status(&refused), refused.message()),
            (Reason::Denied, "not for you")
        );
    }
    drop((other, token));
    until("one stream", || pair.names.open.load(Ordering::SeqCst) == 1).await;
    views.truncate(1);
    drop(late);
    pair.grow(1);
    views[0].until(now + 1).await;
    drop(views);
    until("no stream without subscribers", || {
        pair.names.open.load(Ordering::SeqCst) == 0
    })
    .await;
    assert_eq!(pair.names.opened.load(Ordering::SeqCst), 3);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_slow_subscriber_costs_nothing_and_misses_nothing() {
    // Each change is 1 kB, so that a few hundred exceed the log beside the snapshot.
    let pair = pair(1000).await;
    let mut slow = pair.subscribe("", None).await.unwrap();
    let mut quick = pair.subscribe("", None).await.unwrap();
    slow.until(3).await;
    let mut now = 3;
    for _ in 0..400 {
        now = pair.grow(1);
        quick.until(now).await;
    }
    slow.until(now).await;
    assert!(
        quick.resets == 1 && slow.resets > 1,
        "only a long backlog is replaced by a snapshot: {} {}",
        quick.resets,
        slow.resets
    );
    until("one stream", || pair.names.open.load(Ordering::SeqCst) == 1).await;
}

/// A gateway announces its shutdown: views move to another gateway of the datacenter without
/// interruption.
#[test]
fn a_view_moves_before_its_gateway_stops() {
    repeat_on_threads(1, async || {
        let federation = Federation::new(&["dc1", "dc2"]);
        let names = Names {
            count: Arc::new(watch::Sender::new(3)),
            opened: Arc::default(),
            open: Arc::default(),
            padding: 0,
        };
        let start = async |plan: Plan, servers: Channel| {
            let world = Dependencies {
                material: plan.material,
                servers,
                members: watch::channel(Members::default()).1,
            };
            Gateway::start(plan.config, world, CancellationToken::new())
                .await
                .unwrap()
        };

        let far = |name: &'static str| {
            federation
                .datacenter("dc2")
                .with(move |c| c.node_name = name.to_owned())
        };
        let channel = || Channel::new(ViewsServer::new(names.clone()));
        let one = start(far("one"), channel()).await;
        let near = federation.datacenter("dc1").dials(&[one.local_addr()]);
        let near = start(
            near,
            Channel::closed(Status::unimplemented("nobody asks dc1")),
        )
        .await;
        let gateways = || {
            let datacenters = near.statuses().borrow().clone();
            let dc = datacenters
                .iter()
                .find(|s| s.record.as_ref().is_some_and(|s| s.datacenter == "dc2"))
                .cloned();
            let up = dc
                .unwrap_or_default()
                .links
                .into_iter()
                .filter(|l| l.state == "up");
            up.map(|l| l.gateway).collect::<BTreeSet<String>>()
        };
        until("a link to one", || gateways().contains("one")).await;

        let meta = Meta {
            datacenter: Some("dc2".into()),
            ..Meta::default()
        };
        let ask = SubscribeRequest {
            kind: TopicKind::ServiceNames.into(),
            key: String::new(),
        };
        let stream = ViewsClient::new(near.channel())
            .subscribe(meta.request(ask))
            .await
            .unwrap()
            .into_inner();
        let mut view = View {
            stream,
            seen: BTreeSet::new(),
            resets: 0,
        };
        view.until(3).await;
        let two = start(far("two").dials(&[near.local_addr()]), channel()).await;
        until("a link to two", || gateways().contains("two")).await;

        let opened = || names.opened.load(Ordering::SeqCst);
        let before = opened();
        let pulse = StallMonitor::start();
        let since = Instant::now();
        one.stop().await;
        let after = opened();
        // The gateway waits for less than a second, so even a short stall matters.
        assert_timely(
            after == before + 1,
            pulse.longest_stall(since) > Duration::from_millis(100),
            format_args!(
                "the view was opened {} times at the other gateway",
                after - before
            ),
        );

        names.count.send_modify(|n| *n += 1);
        view.until(4).await;
        drop((view, two));
    });
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dead_link_ends_views_and_refuses_new_ones() {
    let mut pair = pair(0).await;
    let mut views = [
        pair.subscribe("", None).await.unwrap(),
        pair.subscribe("", None).await.unwrap(),
    ];
    for view in &mut views {
        view.until(3).await;
    }
    pair.far.take().unwrap().stop().await;

    for view in &mut views {
        let ended = loop {
            if let Err(status) = view.read().await {
                break status;
            }
        };
        assert!(
            matches!(
                Reason::from_status(&ended),
                Reason::Unreachable | Reason::Draining
            ),
            "{ended:?}"
        );
    }
    pair.state(GatewayState::Unreachable).await;

    let refused = pair.subscribe("", None).await.err().unwrap();
    assert_eq!(Reason::from_status(&refused), Reason::Unreachable);
    let text = refused.message();
    assert!(
        text.starts_with("Remote DC has no server currently reachable: no link to dc2 for "),
        "{text}"
    );

    // A new agent accepts stale data, and learns how old it is.
    let ask = SubscribeRequest {
        kind: TopicKind::ServiceNames.into(),
        key: String::new(),
    };
    let meta = Meta {
        datacenter: Some("dc2".into()),
        last_known: Some(TEST_TIMEOUT),
        ..Meta::default()
    };
    let answer = ViewsClient::new(pair.near.channel())
        .subscribe(meta.request(ask))
        .await
        .unwrap();
    let age = Meta::read(answer.metadata().as_ref()).last_known;
    assert!(age.is_some_and(|age| !age.is_zero()), "{age:?}");

    let mut old = View {
        stream: answer.into_inner(),
        seen: BTreeSet::new(),
        resets: 0,
    };
    old.until(3).await;
    let ended = old.read().await.unwrap_err();
    assert_eq!(
        ended.message().split(" for ").next(),
        text.split(" for ").next()
    );
}

/// Changes are pushed: one arrives while dc2 receives nothing from dc1.
#[tokio::test(flavor = "multi_thread")]
async fn a_change_takes_one_way_and_no_more() {
    let pair = pair(0).await;
    let mut view = pair.subscribe("", None).await.unwrap();
    view.until(3).await;
    pair.wan.block_direction(Some(Direction::Out));
    let now = pair.grow(1);
    view.until(now).await;
    pair.wan.block_direction(None);
}
