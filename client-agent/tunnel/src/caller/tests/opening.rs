//! Flows that are not accepted at once: the search for their holder, and the trials that they start.

use causeway_agent::resolver::Request as Lookup;
use serde_json::json;
use tokio_util::sync::DropGuard;

use super::lone_caller::{Caller, define, member_check, next_flow, recording_gateway};
use super::*;
use crate::caller::outliers::Fate;
use crate::carrier::flow_task::OPEN_TIMEOUT;
use crate::frame::Miss;

/// The gateway of dc2, which has just started. It reaches one instance of `db` on `db-1`, and none on
/// `db-2`.
struct Receiver {
    channel: Channel,
    listener: TcpListener,
    members: watch::Sender<Members>,
    _stop: DropGuard,
}

impl Receiver {
    async fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port().into();
        let (stop, servers, fake) = (CancellationToken::new(), Servers::default(), Fake::new());
        servers.exported.store(true, Ordering::SeqCst);
        fake.put("dc1", instance("db-2", "127.0.0.2", "db", "db", port));
        for last in 3..9 {
            let mut dead = instance("db-1", "127.0.0.1", &format!("db{last}"), "db", port);
            dead.service.as_mut().unwrap().address = format!("127.0.0.{last}");
            fake.put("dc1", dead);
        }
        fake.put("dc1", instance("db-1", "127.0.0.1", "db", "db", port));
        let mut beside_agent = instance("db-1", "127.0.0.1", "mail", "mail", port);
        beside_agent.checks.push(member_check());
        fake.put("dc1", beside_agent);
        let members = watch::Sender::new(members().borrow().clone());
        let limits = views::Limits::default();
        let parts = TunnelServerParts {
            node: "gw-2".to_owned(),
            views: Views::start(fake.channel(), "dc2".to_owned(), limits, stop.clone()),
            servers: Channel::new(StatusServer::new(servers)),
            members: members.subscribe(),
            registered: Arc::new(|_| None),
            files: FileBudget::new(1000),
        };
        let services = TunnelServer::start(parts, stop.clone());
        Self {
            channel: gateways(services.channel(), Arc::new(watch::Sender::new(0)))().remove(0),
            listener,
            members,
            _stop: stop.drop_guard(),
        }
    }

    /// The frames with which it answers a flow to a service.
    async fn answer(&self, service: &str, target: Target) -> Vec<Frame> {
        let target = Target {
            service: service.to_owned(),
            from_node: "app-1".to_owned(),
            port: self.listener.local_addr().unwrap().port().into(),
            ..target
        };
        let first = Frame::Open(FlowId(rand::random()), target, Position::default());
        let mut stream = TunnelStream::open(&self.channel, "dc2", service, &first);
        let mut frames = Vec::new();
        while !matches!(frames.last(), Some(Frame::Accept(_) | Frame::Refuse(..))) {
            let frame = timeout(TEST_TIMEOUT, stream.incoming.next()).await;
            frames.push(frame.unwrap().unwrap());
        }
        frames
    }
}

#[tokio::test]
async fn a_connection_of_a_trial_tries_the_instances_of_its_drawn_node_and_no_others() {
    let rows = [
        ("db-2", false, true),
        ("db-2", true, false),
        ("db-1", true, true),
    ];
    // The order of the instances is random.
    for (drawn_node, is_trial, is_accepted) in rows.repeat(5) {
        let receiver = Receiver::start().await;
        let target = Target {
            drawn_node: drawn_node.to_owned(),
            is_trial,
            ..Target::default()
        };
        let frames = receiver.answer("db", target).await;
        match frames.last() {
            Some(Frame::Refuse(Refusal::NoInstance(_), _)) if !is_accepted => {}
            Some(Frame::Accept(_)) if is_accepted => {}
            _ => panic!("{drawn_node} with is_trial = {is_trial}: {frames:?}"),
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_flow_that_has_waited_for_a_crashed_agent_reaches_its_instance() {
    let receiver = Receiver::start().await;
    let notice_crash = async {
        sleep(Duration::from_secs(1)).await;
        let mut members = Vec::clone(&receiver.members.borrow());
        members[0].status = MemberStatus::Failed;
        receiver.members.send_replace(Arc::new(members));
    };
    let answer = async || receiver.answer("mail", Target::default()).await.pop();
    let (waited, ()) = tokio::join!(answer(), notice_crash);
    assert!(matches!(waited, Some(Frame::Accept(_))), "{waited:?}");
    let later = answer().await;
    let is_refused = matches!(later, Some(Frame::Refuse(Refusal::NoInstance(_), _)));
    assert!(is_refused, "{later:?}");
}

#[tokio::test(start_paused = true)]
async fn a_slow_connection_starts_no_trial_while_others_are_accepted() {
    let (resolver, (gateways, mut opened)) = (no_rules(), recording_gateway());
    let failover = json!({"*": {"Datacenters": ["dc2"]}});
    define(&resolver, json!({"Name": "db", "Failover": failover}));
    let plan = resolver.rules().plan(&Lookup::plain("db")).unwrap();
    let caller = Caller::start(resolver, 1000, gateways).await;
    let host = Host::new("dc2", Kind::Service, "db");
    caller.listen(&host).await;
    let record = |fate| {
        caller.tunnel.0.uses.record(&host, &plan);
        caller.tunnel.0.record_connection(&host, caller.port, fate);
    };

    let began = Instant::now();
    sleep(Duration::from_secs(1)).await;
    record(Fate::Accepted);
    record(Fate::Slow(began));
    sleep(OPEN_TIMEOUT).await;
    assert!(opened.is_empty(), "a trial has begun");

    record(Fate::Slow(Instant::now()));
    let (_stream, target) = next_flow(&mut opened).await;
    assert!(target.is_trial);
}

#[tokio::test]
async fn a_holder_that_has_just_started_says_for_how_long_it_has_not_had_a_flow() {
    let before = Instant::now();
    let target = Target {
        sought_holder: "gw-2".to_owned(),
        ..Target::default()
    };
    let frames = Receiver::start().await.answer("db", target).await;
    let [Frame::Uptime(uptime), Frame::Refuse(refusal, _)] = &frames[..] else {
        panic!("{frames:?}");
    };
    assert!(*uptime <= before.elapsed());
    assert_eq!(*refusal, Refusal::NoInstance(Miss::Untried));
}

#[tokio::test]
async fn early_bytes_are_sent_again_only_if_their_holder_is_older_than_the_flow() {
    for (uptime, is_sent_again) in [(TEST_TIMEOUT, true), (Duration::ZERO, false)] {
        let (gateways, mut opened) = recording_gateway();
        let caller = Caller::start(no_rules(), 1000, gateways).await;
        let host = Host::new("dc2", Kind::Service, "db");
        caller.listen(&host).await;
        until(&caller.tunnel, async || {
            let selected = caller.tunnel.0.selected(&host);
            selected.is_some_and(|it| it.evaluated().is_some())
        })
        .await;

        let address = (address::of(&host), caller.port);
        let mut program = TcpStream::connect(address).await.unwrap();
        program.write_all(b"order").await.unwrap();
        let (mut lost, target) = next_flow(&mut opened).await;
        assert_eq!(target.early_holders, ["db-1"]);
        lost.incoming.take_early_frames();
        while !matches!(lost.incoming.next().await.unwrap(), Frame::Data(_)) {}
        drop(lost);

        let (search, target) = next_flow(&mut opened).await;
        assert_eq!(target.sought_holder, "db-1");
        search.send_now(&Frame::Uptime(uptime));
        let untried = Refusal::NoInstance(Miss::Untried);
        search.send_now(&Frame::Refuse(untried, "test".to_owned()));

        let mut response = [0];
        let has_reopened = tokio::select! {
            (_, target) = next_flow(&mut opened) => target.sought_holder.is_empty(),
            _ = program.read(&mut response) => false,
        };
        assert_eq!(has_reopened, is_sent_again, "after {uptime:?}");
    }
}
