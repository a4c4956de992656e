//! Tests with real sockets on 127.0.0.1.

use causeway_proto::access::Secret;
use causeway_proto::channel::Channel;
use causeway_proto::keyring::keyrings_server::Keyrings;
use causeway_proto::keyring::{AuthorityChange, OperateRequest, RotateRequest, Verb};
use causeway_proto::meta::{IdempotencyKey, Meta};
use tonic::Request;

use super::super::key::Key;
use super::super::keyring::{KeyringError, KeyringOperation};
use super::super::retry_join::JoinSchedule;
use super::super::{Config, StartError};
use super::*;
use crate::TEST_TIMEOUT;
use crate::settings::SettingsError;

fn config(name: &str) -> Config {
    let local: SocketAddr = ([127, 0, 0, 1], 0).into();
    let mut config = Config::new(name, local, local);
    config.tags = [
        ("role".to_owned(), "node".to_owned()),
        ("id".to_owned(), format!("id of {name}")),
    ]
    .into();
    config
}

struct Node {
    gossip: Gossip,
    stop: CancellationToken,
}

impl Node {
    async fn start(config: Config) -> Self {
        let stop = CancellationToken::new();
        Self {
            gossip: Gossip::start(config, stop.clone()).await.unwrap(),
            stop,
        }
    }

    fn addr(&self) -> String {
        format!("127.0.0.1:{}", self.gossip.port())
    }

    async fn join(&self, other: &Node) -> Result<usize, JoinError> {
        self.gossip.join(&[other.addr()], TEST_TIMEOUT).await
    }

    /// Waits until this node lists `name` with this status.
    async fn sees(&self, name: &str, status: MemberStatus) {
        self.sees_that(name, |m| m.status == status).await;
    }

    async fn sees_that(
        &self,
        name: &str,
        condition: impl Fn(&causeway_proto::member::Member) -> bool,
    ) {
        let mut members = self.gossip.members();
        let found = timeout(
            TEST_TIMEOUT,
            members.wait_for(|all| all.iter().any(|m| m.name == name && condition(m))),
        )
        .await;
        let ok = found.is_ok();
        drop(found);
        assert!(ok, "{name}: {:?}", self.gossip.members().borrow());
    }

    async fn kill(self) {
        self.stop.cancel();
        timeout(TEST_TIMEOUT, self.gossip.stopped())
            .await
            .expect("all tasks end");
    }
}

/// A bound socket whose port refuses connections and cannot be given to another test.
fn refusing() -> tokio::net::TcpSocket {
    let socket = tokio::net::TcpSocket::new_v4().unwrap();
    socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
    socket
}

async fn cluster(n: usize) -> Vec<Node> {
    let mut nodes = vec![Node::start(config("n0")).await];
    for i in 1..n {
        let node = Node::start(config(&format!("n{i}"))).await;
        assert_eq!(node.join(&nodes[0]).await, Ok(1));
        assert_eq!(
            node.gossip.members().borrow().len(),
            i + 1,
            "a join is complete when it returns"
        );
        nodes.push(node);
    }
    for node in &nodes {
        for i in 0..n {
            node.sees(&format!("n{i}"), MemberStatus::Alive).await;
        }
    }
    nodes
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_is_killed_and_one_leaves() {
    let mut nodes = cluster(5).await;
    let killed = nodes.remove(4);
    let leaver = nodes.remove(3);
    killed.kill().await;
    for node in &nodes {
        node.sees("n4", MemberStatus::Failed).await;
    }

    timeout(TEST_TIMEOUT, leaver.gossip.leave())
        .await
        .expect("an end, though one of them does not answer");
    leaver.sees("n3", MemberStatus::Left).await;
    for node in &nodes {
        node.sees("n3", MemberStatus::Left).await;
    }
    leaver.kill().await;
    assert_eq!(nodes[0].gossip.force_leave("n4", false).await, Ok(()));
    for node in &nodes {
        node.sees("n4", MemberStatus::Left).await;
        let all = node.gossip.members().borrow().clone();
        let names: Vec<_> = all.iter().map(|m| m.name.as_str()).collect();
        assert_eq!(names, ["n0", "n1", "n2", "n3", "n4"]);
        assert!(
            all.iter().all(|m| m.id() == format!("id of {}", m.name)),
            "{all:?}"
        );
        assert!(
            all[..3].iter().all(|m| m.status == MemberStatus::Alive),
            "{all:?}"
        );
    }
    let stats = nodes[0].gossip.stats();
    assert_eq!(
        (stats["alive"].as_str(), stats["left"].as_str()),
        ("3", "2")
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tags_spread_and_a_restart_is_known_under_its_new_address() {
    let mut nodes = cluster(3).await;
    nodes[1]
        .gossip
        .set_tags([("role".to_owned(), "consul".to_owned())].into());
    for node in &nodes {
        node.sees_that("n1", |m| m.is_server()).await;
    }
    nodes.remove(2).kill().await;
    // Before any member has noticed its end, and with its old port closed.
    let again = Node::start(config("n2")).await;
    assert_eq!(again.join(&nodes[0]).await, Ok(1));
    let port = again.gossip.port();
    for node in &nodes {
        node.sees_that("n2", |m| m.addr.port() == port && m.is_alive())
            .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_name_in_use_is_refused_and_nobody_is_harmed() {
    let nodes = cluster(3).await;
    let second = Node::start(config("n2")).await;
    for node in &nodes {
        let error = second.join(node).await.unwrap_err().to_string();
        let expected = format!(
            "node name n2 is already used by {}; choose another node_name",
            nodes[2].addr()
        );
        assert!(error.contains(&expected), "{error}");
    }
    assert_eq!(second.gossip.members().borrow().len(), 1);
    for node in &nodes {
        let addr = nodes[2].addr();
        node.sees_that("n2", |m| m.addr.to_string() == addr && m.is_alive())
            .await;
    }
}

fn with_key(name: &str, byte: u8) -> Config {
    let mut config = config(name);
    config.keys = vec![Key::new(&[byte; 32]).unwrap()];
    config
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keys_must_fit() {
    let a = Node::start(with_key("a", 1)).await;
    let b = Node::start(with_key("b", 1)).await;
    let wrong = Node::start(with_key("wrong", 2)).await;
    let plain = Node::start(config("plain")).await;
    assert_eq!(b.join(&a).await, Ok(1));
    a.sees("b", MemberStatus::Alive).await;

    let text = wrong.join(&a).await.unwrap_err().to_string();
    assert!(
        text.contains("Failed to join 127.0.0.1: No installed keys could decrypt the message"),
        "{text}"
    );
    let text = plain.join(&a).await.unwrap_err().to_string();
    assert!(
        text.contains("Encryption is configured but remote state is not encrypted"),
        "{text}"
    );
    let text = wrong.join(&plain).await.unwrap_err().to_string();
    assert!(
        text.contains("Remote state is encrypted and encryption is not configured"),
        "{text}"
    );

    // Over UDP as well: dropped and counted.
    let udp = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let before: u64 = a.gossip.stats()["packets_undecryptable"].parse().unwrap();
    udp.send_to(&wrong.gossip.link().seal(b"hello").unwrap(), a.addr())
        .await
        .unwrap();
    let counted = async {
        while a.gossip.stats()["packets_undecryptable"]
            .parse::<u64>()
            .unwrap()
            == before
        {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    timeout(TEST_TIMEOUT, counted).await.unwrap();
    assert_eq!(a.gossip.members().borrow().len(), 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_address_says_why_it_failed() {
    let a = Node::start(config("a")).await;
    let refuses = refusing();
    let closed = refuses.local_addr().unwrap();
    let mute = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mute_addr = mute.local_addr().unwrap();
    let addrs = [
        closed.to_string(),
        mute_addr.to_string(),
        "no such host".to_owned(),
        "[::1".to_owned(),
    ];
    let error = timeout(TEST_TIMEOUT, a.gossip.join(&addrs, Duration::from_secs(1)))
        .await
        .expect("an end")
        .unwrap_err();
    let text = error.to_string();
    assert!(
        text.starts_with("4 errors occurred:\n\t* Failed to join 127.0.0.1: dial tcp"),
        "{text}"
    );
    assert!(
        text.contains(&format!("dial tcp {closed}: connect: connection refused")),
        "{text}"
    );
    assert!(
        text.contains(&format!("dial tcp {mute_addr}: i/o timeout")),
        "{text}"
    );
    assert!(
        text.contains("Failed to join [::1: not an address"),
        "{text}"
    );
    // One answer is enough.
    let b = Node::start(config("b")).await;
    assert_eq!(
        a.gossip
            .join(&[closed.to_string(), b.addr()], TEST_TIMEOUT)
            .await,
        Ok(1)
    );
}

#[tokio::test]
async fn a_taken_port_is_named_with_its_mend() {
    let a = Node::start(config("a")).await;
    let mut taken = config("b");
    taken.bind = a.addr().parse().unwrap();
    let error = Gossip::start(taken, CancellationToken::new())
        .await
        .unwrap_err();
    assert_eq!(
        error.to_string(),
        format!(
            "{} is in use by another process: stop it or set ports.serf_lan",
            a.addr()
        )
    );
    let mut elsewhere = config("c");
    elsewhere.bind = "192.0.2.1:0".parse().unwrap();
    let error = Gossip::start(elsewhere, CancellationToken::new())
        .await
        .unwrap_err();
    assert!(matches!(error, StartError::NotOurs(_)), "{error}");
    let mut anywhere = config("d");
    anywhere.advertise = "0.0.0.0:0".parse().unwrap();
    let error = Gossip::start(anywhere, CancellationToken::new())
        .await
        .unwrap_err();
    assert!(matches!(error, StartError::Advertise(_)), "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restart_finds_the_others_by_its_file() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("serf").join("local.snapshot");
    let a = Node::start(config("a")).await;
    let mut with_file = config("b");
    with_file.snapshot = Some(path.clone());
    let b = Node::start(with_file.clone()).await;
    assert_eq!(b.join(&a).await, Ok(1));
    b.kill().await;

    // A node that stops does not wait long for a slow disk.
    let saved = async |after: u64, peers: &[(SocketAddr, String)]| {
        let deadline = tokio::time::Instant::now() + TEST_TIMEOUT;
        loop {
            match file::load(&path) {
                Ok(saved) if saved.generation > after && saved.peers == peers => {
                    return saved.generation;
                }
                other => assert!(tokio::time::Instant::now() < deadline, "{other:?}"),
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };

    let known = [(a.addr().parse().unwrap(), "a".to_owned())];
    let first = saved(0, &known).await;
    let b = Node::start(with_file.clone()).await;
    b.sees("a", MemberStatus::Alive).await;
    a.sees_that("b", |m| m.is_alive() && m.addr.port() == b.gossip.port())
        .await;

    // A node that left does not rejoin by itself,
    b.gossip.leave().await;
    b.kill().await;
    let second = saved(first, &[]).await;
    // unless it is configured to.
    with_file.rejoin_after_leave = true;

    let b = Node::start(with_file.clone()).await;
    assert_eq!(b.join(&a).await, Ok(1));
    b.gossip.leave().await;
    b.kill().await;
    saved(second, &known).await;
    let b = Node::start(with_file).await;
    b.sees("a", MemberStatus::Alive).await;
    b.kill().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn retry_join_waits_for_the_other() {
    let a = Node::start(config("a")).await;
    let refuses = refusing();
    let free = refuses.local_addr().unwrap();
    let retry = |max| join::RetryJoin {
        tried: CancellationToken::new(),
        // Our own address in the list must not end the retries.
        addrs: vec![a.addr(), free.to_string()],
        interval: Duration::from_secs(1),
        max,
    };
    let stop = CancellationToken::new();
    let error = retry(2).run(&a.gossip, &stop).await.unwrap_err();
    assert_eq!(error.attempts, 2);
    drop(refuses);
    let mut late = config("late");
    late.bind = free;
    let (done, late) = tokio::join!(retry(0).run(&a.gossip, &stop), Node::start(late));
    assert!(done.is_ok());
    a.sees("late", MemberStatus::Alive).await;
    late.sees("a", MemberStatus::Alive).await;
}

/// Two new nodes find only each other, since the members of the real pool are unreachable just
/// then.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pools_that_formed_apart_find_each_other() {
    let a = Node::start(config("a")).await;
    let b = Node::start(config("b")).await;
    let refuses = refusing();
    let free = refuses.local_addr().unwrap();
    let addrs = vec![b.addr(), free.to_string()];
    // Attempts are limited only until the first join.
    let retry = join::RetryJoin {
        tried: CancellationToken::new(),
        addrs: addrs.clone(),
        interval: Duration::from_secs(1),
        max: 1,
    };
    retry.run(&a.gossip, &a.stop).await.unwrap();
    assert_eq!(a.gossip.members().borrow().len(), 2);
    drop(refuses);

    let mut back = config("back");
    back.bind = free;
    let back = Node::start(back).await;
    let far = Node::start(config("far")).await;
    assert_eq!(far.join(&back).await, Ok(1));
    b.sees("far", MemberStatus::Alive).await;
    far.sees("b", MemberStatus::Alive).await;

    // Once it has left, it contacts nobody.
    timeout(TEST_TIMEOUT, a.gossip.leave()).await.unwrap();
    let schedule = JoinSchedule::new(Duration::ZERO, 0);
    let rest = join::join_the_rest(a.gossip.link(), &addrs, schedule, Duration::ZERO);
    timeout(TEST_TIMEOUT, rest)
        .await
        .expect("an end, since the node has left");
    a.kill().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn garbage_on_the_sockets_does_no_harm() {
    use tokio::io::AsyncWriteExt as _;
    let nodes = cluster(2).await;
    let udp = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    for i in 0..2000_usize {
        let bytes = vec![(i % 256) as u8; i % 1900];
        udp.send_to(&bytes, nodes[0].addr()).await.unwrap();
    }
    for head in [[0xff; 4], [0, 0, 0, 0], [0, 0x7f, 0xff, 0xff]] {
        let mut tcp = tokio::net::TcpStream::connect(nodes[0].addr())
            .await
            .unwrap();
        tcp.write_all(&head).await.unwrap();
        let _ = tcp.write_all(&[0xC0, 9, 9, 9]).await;
    }
    let third = Node::start(config("n9")).await;
    assert_eq!(third.join(&nodes[0]).await, Ok(1));
    nodes[1].sees("n9", MemberStatus::Alive).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn another_datacenter_is_refused() {
    let config_in = |name: &str, dc: &str| {
        let mut config = config(name);
        config.tags.insert("dc".to_owned(), dc.to_owned());
        config
    };
    let a = Node::start(config_in("a", "dc1")).await;
    let b = Node::start(config_in("b", "dc2")).await;
    let text = b.join(&a).await.unwrap_err().to_string();
    assert!(
        text.contains("Member 'b' part of wrong datacenter 'dc2'"),
        "{text}"
    );
    assert_eq!(a.gossip.members().borrow().len(), 1);
    assert_eq!(b.gossip.members().borrow().len(), 1);
}

#[test]
fn what_callers_spawn_can_be_spawned() {
    fn sendable<T: Send>(_: impl FnOnce(&'static Gossip, &'static CancellationToken) -> T) {}
    sendable(|gossip, _| gossip.join(&[], Duration::ZERO));
    sendable(|gossip, _| gossip.leave());
    sendable(|gossip, _| gossip.force_leave("", false));
    sendable(|gossip, _| gossip.stopped());
    sendable(|gossip, stop| {
        join::RetryJoin {
            tried: CancellationToken::new(),
            addrs: Vec::new(),
            interval: Duration::ZERO,
            max: 0,
        }
        .run(gossip, stop)
    });
    sendable(|_, stop| Gossip::start(config("x"), stop.clone()));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_outside_the_allowed_networks_are_ignored() {
    let network = |text: &str| causeway_util::network::parse(text).unwrap();
    let closed = Node::start(Config {
        allowed: vec![network("10.0.0.0/8")],
        ..config("closed")
    })
    .await;
    let open = Node::start(Config {
        allowed: vec![network("10.0.0.0/8"), network("127.0.0.0/8")],
        ..config("open")
    })
    .await;
    let stranger = Node::start(config("stranger")).await;
    assert!(stranger.join(&closed).await.is_err());
    assert_eq!(closed.gossip.members().borrow().len(), 1);
    assert_eq!(closed.gossip.stats()["connections_refused"], "1");
    assert_eq!(stranger.join(&open).await, Ok(1));
    open.sees("stranger", MemberStatus::Alive).await;
}

/// A peer without a key is limited to the connections of one address, so that nodes can still join.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stranger_does_not_take_all_connections() {
    let node = Node::start(config("node")).await;
    let at: SocketAddr = node.addr().parse().unwrap();
    let mut connections = Vec::new();
    for _ in 0..2 * MAX_CONNECTIONS {
        let socket = tokio::net::TcpSocket::new_v4().unwrap();
        socket.bind("127.0.0.9:0".parse().unwrap()).unwrap();
        let mut stream = socket.connect(at).await.unwrap();
        // The start of a message that never completes.
        let _ = tokio::io::AsyncWriteExt::write_all(&mut stream, &[0, 0, 1, 0, 7]).await;
        connections.push(stream);
    }
    let newcomer = Node::start(config("newcomer")).await;
    assert_eq!(newcomer.join(&node).await, Ok(1));
    let refused = node.gossip.stats()["connections_refused"]
        .parse::<usize>()
        .unwrap();
    assert_eq!(refused, 2 * MAX_CONNECTIONS - MAX_CONNECTIONS_PER_ADDRESS);
}

/// Keys are sent only to peers that prove to have one, even if unencrypted connections are
/// accepted.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keys_do_not_travel_in_clear() {
    use crate::wire::Frame;
    let key = Key::new(&[7; 32]).unwrap();
    let lax = Config {
        keys: vec![key.clone()],
        encrypt_verify_incoming: false,
        ..config("lax")
    };
    let lax = Node::start(lax).await;
    let plain = Node::start(config("plain")).await;
    let addr = lax.addr().parse().unwrap();
    let reply = tcp::operation(
        plain.gossip.link(),
        addr,
        &Frame::Keyring(KeyringOperation::List),
    )
    .await;
    // The refusal itself is sealed, and unreadable without a key.
    assert!(reply.is_err(), "{reply:?}");
    let off = Config {
        keys: vec![key],
        encrypt_verify_incoming: false,
        encrypt_verify_outgoing: false,
        ..config("off")
    };
    let off = Node::start(off).await;
    let addr = off.addr().parse().unwrap();
    let reply = tcp::operation(
        plain.gossip.link(),
        addr,
        &Frame::Keyring(KeyringOperation::List),
    )
    .await
    .unwrap();
    assert_eq!(reply, Err(KeyringError::InClear));
    let report = off.gossip.keyring(KeyringOperation::List, 0).await;
    assert_eq!(
        (report.keys.len(), report.error.as_deref()),
        (0, Some("1/1 nodes reported failure"))
    );
    let report = plain.gossip.keyring(KeyringOperation::List, 0).await;
    assert_eq!(
        report.messages["plain"],
        "Keyring is empty (encryption not enabled)"
    );
}

/// Operations go to all members, and are relayed only to members that the relay knows.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn errands_reach_all_and_are_handed_on_to_members_only() {
    use crate::wire::Frame;
    let keyed = |name: &str| Config {
        keys: vec![Key::new(&[7; 16]).unwrap()],
        ..config(name)
    };
    let bind = |config: Config, ip: [u8; 4]| {
        let at: SocketAddr = (ip, 0).into();
        Config {
            bind: at,
            advertise: at,
            ..config
        }
    };
    let middle = Node::start(keyed("middle")).await;
    let own = Node::start(keyed("own")).await;
    let far = Node::start(bind(keyed("far"), [127, 0, 0, 3])).await;
    for node in [&own, &far] {
        assert_eq!(node.join(&middle).await, Ok(1));
    }

    own.sees("far", MemberStatus::Alive).await;
    let report = own
        .gossip
        .keyring(KeyringOperation::Install(Key::new(&[8; 16]).unwrap()), 1)
        .await;
    assert_eq!((report.nodes, report.error), (3, None));
    let report = own.gossip.keyring(KeyringOperation::List, 1).await;
    assert_eq!(report.keys.values().collect::<Vec<_>>(), [&3, &3]);
    assert_eq!(report.primary.values().collect::<Vec<_>>(), [&3]);

    // A relay refuses unknown members.
    let nobody = Frame::ForwardKeyring(
        KeyringOperation::List,
        "nobody".into(),
        ([127, 0, 0, 1], 1).into(),
    );
    let addr = middle.addr().parse().unwrap();
    let reply = tcp::operation(own.gossip.link(), addr, &nobody)
        .await
        .unwrap();
    assert_eq!(reply, Err(KeyringError::Stranger));
    let far_addr = format!("127.0.0.3:{}", far.gossip.port()).parse().unwrap();
    let handed = Frame::ForwardKeyring(KeyringOperation::List, "far".into(), far_addr);
    let reply = tcp::operation(own.gossip.link(), addr, &handed)
        .await
        .unwrap();
    assert_eq!(reply.unwrap().keys().len(), 2);
}

/// A machine's address changes while its agent runs: the other members learn it and reach the agent
/// there.
#[cfg(target_os = "linux")]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_moves() {
    let nodes = cluster(2).await;
    let mut config = config("mover");
    config.bind = ([0, 0, 0, 0], 0).into();
    let mover = Node::start(config).await;
    mover.join(&nodes[0]).await.unwrap();
    mover.gossip.move_to([127, 0, 0, 2].into()).await;
    for node in &nodes {
        node.sees_that("mover", |m| {
            m.is_alive() && m.ip() == IpAddr::from([127, 0, 0, 2])
        })
        .await;
    }
    // It lists itself with the new address and the same port.
    let moved = SocketAddr::from(([127, 0, 0, 2], mover.gossip.port()));
    mover.sees_that("mover", |m| m.addr == moved).await;
    mover.kill().await;
    for node in &nodes {
        node.sees("mover", MemberStatus::Failed).await;
    }
}

/// Settings without files.
struct NoFiles;

impl SettingsBackend for NoFiles {
    fn replace(&self, _: Vec<(Secret, Secret)>) -> BoxFuture<'_, Result<(), SettingsError>> {
        Box::pin(std::future::ready(Ok(())))
    }

    fn replace_gossip_key(&self, _: Secret, _: Secret) -> BoxFuture<'_, Result<(), SettingsError>> {
        Box::pin(std::future::ready(Ok(())))
    }

    fn change_authority(&self, _: Arc<AuthorityChange>) -> BoxFuture<'_, Result<(), KeyringError>> {
        Box::pin(std::future::ready(Err(KeyringError::Pending)))
    }

    fn secrets(&self) -> BoxFuture<'_, Vec<Secret>> {
        Box::pin(std::future::ready(Vec::new()))
    }

    fn servers(&self) -> Vec<(String, Channel)> {
        Vec::new()
    }

    fn gateways(&self) -> Vec<(String, Channel)> {
        Vec::new()
    }
}

/// A call is retried if its response is late. The retry must not start a second rotation.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_call_that_comes_twice_rotates_once() {
    let key = Key::new(&[7; 32]).unwrap();
    let nodes = [
        Node::start(Config {
            keys: vec![key.clone()],
            ..config("one")
        })
        .await,
        Node::start(Config {
            keys: vec![key.clone()],
            ..config("two")
        })
        .await,
    ];
    nodes
        .iter()
        .for_each(|node| node.gossip.set_settings(Arc::new(NoFiles)));
    assert_eq!(nodes[1].join(&nodes[0]).await, Ok(1));
    nodes[0].sees("two", MemberStatus::Alive).await;

    let gossip = &nodes[0].gossip;
    let rotate = |id: u128| {
        let meta = Meta {
            idempotency_key: Some(IdempotencyKey::new(id)),
            ..Meta::default()
        };
        async move {
            gossip
                .rotate(meta.request(RotateRequest::default()))
                .await
                .unwrap()
                .into_inner()
        }
    };
    let (first, second) = tokio::join!(rotate(1), rotate(1));
    assert_eq!((first.error.as_str(), &first), ("", &second));

    let keys = gossip.keyring(KeyringOperation::List, 0).await.keys;
    assert!(
        keys.len() == 1 && keys.values().eq([&2]) && !keys.contains_key(&key.base64()),
        "{}",
        keys.len()
    );
    rotate(1).await;
    assert_eq!(gossip.keyring(KeyringOperation::List, 0).await.keys, keys);
    rotate(2).await;
    assert_ne!(gossip.keyring(KeyringOperation::List, 0).await.keys, keys);
}

/// A stopped server returns with the old key and the old CA. Both stay until it is back or pruned.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_server_that_left_blocks_a_rotation_until_it_is_pruned() {
    let stays = Node::start(Config {
        keys: vec![Key::new(&[7; 32]).unwrap()],
        ..config("stays")
    })
    .await;
    stays.gossip.set_settings(Arc::new(NoFiles));
    let rotate = async || {
        stays
            .gossip
            .rotate(Request::new(RotateRequest::default()))
            .await
            .unwrap()
            .into_inner()
    };
    for (name, is_killed) in [("stopped", false), ("killed", true)] {
        let keys = stays.gossip.link().envelope.ring().keys().to_vec();
        let away = Node::start(Config {
            keys,
            ..config(name)
        })
        .await;
        away.gossip
            .set_tag(causeway_proto::member::tag::ROLE, "consul");
        assert_eq!(away.join(&stays).await, Ok(1));
        stays.sees_that(name, |member| member.is_server()).await;
        if !is_killed {
            timeout(TEST_TIMEOUT, away.gossip.leave()).await.unwrap();
        }
        away.kill().await;
        stays
            .sees(
                name,
                if is_killed {
                    MemberStatus::Failed
                } else {
                    MemberStatus::Left
                },
            )
            .await;
        let command = format!("causeway force-leave -prune {name}");
        let before = stays.gossip.keyring(KeyringOperation::List, 0).await.keys;
        let change = AuthorityChange {
            old: vec![1],
            new: vec![2],
            ..AuthorityChange::default()
        };
        let authority = OperateRequest {
            verb: Verb::Authority.into(),
            authority: Some(change),
            ..OperateRequest::default()
        };
        let authority = stays
            .gossip
            .operate(Request::new(authority))
            .await
            .unwrap()
            .into_inner();
        let list = OperateRequest {
            verb: Verb::List.into(),
            ..OperateRequest::default()
        };
        assert_eq!(
            stays
                .gossip
                .operate(Request::new(list))
                .await
                .unwrap()
                .into_inner()
                .away,
            [name]
        );
        for reply in [rotate().await, authority] {
            assert_eq!(reply.error, "1 of 2 members are down or have left");
            assert!(
                reply.messages.len() == 1 && reply.messages[name].contains(&command),
                "{:?}",
                reply.messages
            );
        }
        assert_eq!(
            stays.gossip.keyring(KeyringOperation::List, 0).await.keys,
            before
        );

        // After it was forced out it is listed as left, and still counts.
        assert_eq!(stays.gossip.force_leave(name, false).await, Ok(()));
        stays.sees(name, MemberStatus::Left).await;
        assert!(rotate().await.messages.contains_key(name));
        assert_eq!(stays.gossip.force_leave(name, true).await, Ok(()));
        let mut members = stays.gossip.members();
        timeout(TEST_TIMEOUT, members.wait_for(|all| all.len() == 1))
            .await
            .expect("it is forgotten")
            .unwrap();
        assert_eq!(rotate().await.error, "");
        assert_ne!(
            stays.gossip.keyring(KeyringOperation::List, 0).await.keys,
            before
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_program_of_retry_join_is_asked_again_when_its_nodes_are_replaced() {
    let (agent, old) = (
        Node::start(config("agent")).await,
        Node::start(config("old")).await,
    );
    let retry = |command: &str, max| join::RetryJoin {
        tried: CancellationToken::new(),
        addrs: vec![format!("exec={command}")],
        interval: Duration::from_secs(1),
        max,
    };
    for command in [
        "false secret",
        "true secret",
        "yes secret",
        "/nonexistent secret",
    ] {
        let error = retry(command, 1)
            .run(&agent.gossip, &agent.stop)
            .await
            .unwrap_err();
        assert!(!error.to_string().contains("secret"), "{error}");
    }

    let list = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(list.path(), old.addr()).unwrap();
    let command = format!("cat {}", list.path().display());
    retry(&command, 0)
        .run(&agent.gossip, &agent.stop)
        .await
        .unwrap();
    old.sees("agent", MemberStatus::Alive).await;

    let new = Node::start(config("new")).await;
    old.kill().await;
    std::fs::write(list.path(), new.addr()).unwrap();
    new.sees("agent", MemberStatus::Alive).await;
}
