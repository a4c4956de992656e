//! Both ends of flows in one process, connected by a path that the test can break.
#![allow(
    clippy::disallowed_methods,
    reason = "reads the clock and starts tasks"
)]

mod churn;
mod lone_caller;
mod named_nodes;
mod opening;
mod selections;

use std::io::ErrorKind;
use std::net::Ipv4Addr;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};

use causeway_agent::views::fake::{Fake, instance};
use causeway_agent::views::{self, Views};
use causeway_proto::channel::Request;
use causeway_proto::member::{Member, MemberStatus, Members};
use causeway_proto::meta::Meta;
use causeway_proto::rejection::Reason;
use causeway_proto::status::status_server::{Status as StatusService, StatusServer};
use causeway_proto::status::*;
use causeway_proto::status::{FilesReply, FilesRequest};
use futures::FutureExt;
use http_body_util::{BodyExt, StreamBody};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::time::{sleep, timeout};
use tonic::body::Body;
use tonic::{Response, Status};

use super::published::exports_unknown;
use super::*;
use crate::carrier::stream::TunnelStream;
use crate::frame::{FlowId, Frame, Position, Refusal, Target};
use crate::host::Kind;
use crate::{TEST_TIMEOUT, TunnelServer, TunnelServerParts, address};

/// The servers of a datacenter, as far as flows call them.
#[derive(Clone, Default)]
struct Servers {
    silent: Arc<AtomicBool>,
    exported: Arc<AtomicBool>,
    further_port: Arc<AtomicU32>,
    udp_port: Arc<AtomicU32>,
}

/// Maximum number of connections from one node to one service.
const MAX_FLOWS_PER_CLIENT: usize = 3;

type Answer<T> = Result<Response<T>, Status>;

#[tonic::async_trait]
impl StatusService for Servers {
    async fn exports(&self, _: tonic::Request<ExportsRequest>) -> Answer<ExportsReply> {
        // As over a network, other tasks run before the answer.
        tokio::task::yield_now().await;
        if self.silent.load(Ordering::SeqCst) {
            return Err(Reason::Unreachable.status("test"));
        }

        let exported = self.exported.load(Ordering::SeqCst);
        let operations = vec![if exported { "connect" } else { "read" }.to_owned()];
        let rule = ExportRule {
            services: ["db", "db454", "db2729", "preview-*"]
                .map(str::to_owned)
                .into(),
            operations,
            ports: vec![self.further_port.load(Ordering::SeqCst)],
            flows_per_client: u32::try_from(MAX_FLOWS_PER_CLIENT).unwrap(),
            ..ExportRule::default()
        };
        let mail = ExportRule {
            services: vec!["mail".to_owned()],
            proxy_protocol: true,
            ports: vec![],
            udp_ports: vec![self.udp_port.load(Ordering::SeqCst)],
            ..rule.clone()
        };
        Ok(Response::new(ExportsReply {
            rules: vec![rule, mail],
            honours_selectors: true,
            ..ExportsReply::default()
        }))
    }
    async fn files(&self, _: tonic::Request<FilesRequest>) -> Answer<FilesReply> {
        Err(Status::unimplemented("test"))
    }
    async fn leader(&self, _: tonic::Request<LeaderRequest>) -> Answer<LeaderReply> {
        Err(Status::unimplemented("test"))
    }
    async fn peers(&self, _: tonic::Request<PeersRequest>) -> Answer<PeersReply> {
        Err(Status::unimplemented("test"))
    }
    async fn raft_configuration(
        &self,
        _: tonic::Request<RaftConfigurationRequest>,
    ) -> Answer<RaftConfigurationReply> {
        Err(Status::unimplemented("test"))
    }
    async fn stats(&self, _: tonic::Request<StatsRequest>) -> Answer<StatsReply> {
        Err(Status::unimplemented("test"))
    }
    async fn replication(&self, _: tonic::Request<ReplicationRequest>) -> Answer<ReplicationReply> {
        Err(Status::unimplemented("test"))
    }
}

/// A body that ends with an error when the path is cut.
fn cuttable(body: Body, cut: &watch::Sender<u64>) -> Body {
    let frames = futures::stream::unfold(Some((body, cut.subscribe())), |state| async move {
        let (mut body, mut cut) = state?;
        tokio::select! {
            biased;
            _ = cut.changed() => Some((Err(Status::unavailable("cut")), None)),
            frame = body.frame() => Some((frame?, Some((body, cut)))),
        }
    });
    Body::new(StreamBody::new(frames))
}

/// Gateways that connect callers in dc1 with the services in dc2.
fn gateways(services: Channel, cut: Arc<watch::Sender<u64>>) -> Gateways {
    let channel = Channel::from_fn(move |request: Request| {
        let services = services.clone();
        let cut = cut.clone();
        async move {
            let mut request = request.map(|body| cuttable(body, &cut));
            Meta {
                from: Some("dc1".to_owned()),
                ..Meta::default()
            }
            .write(request.headers_mut());
            Ok(services
                .call(request)
                .await?
                .map(|body| cuttable(body, &cut)))
        }
    });
    Arc::new(move || vec![channel.clone()])
}

/// The gateway, and the member that has the services. Both run on this machine.
fn members() -> watch::Receiver<Members> {
    let addr = "127.0.0.1:8301".parse().unwrap();
    let member = |name: &str| Member {
        name: name.to_owned(),
        addr,
        tags: BTreeMap::new(),
        status: MemberStatus::Alive,
    };
    watch::channel(Arc::new(vec![member("db-1"), member("gw-2")])).1
}

fn no_rules() -> Resolver {
    let stop = CancellationToken::new();
    let channel = Fake::new().channel();
    let views = Views::start(
        channel.clone(),
        "dc1".to_owned(),
        views::Limits::default(),
        stop.clone(),
    );
    Resolver::idle(channel, views, stop)
}

/// The demand of a current answer with this port.
fn demand(port: u16) -> Demand {
    Demand {
        ports: [port].into(),
        is_current: true,
    }
}

async fn echo(listener: TcpListener) {
    while let Ok((mut socket, _)) = listener.accept().await {
        tokio::spawn(async move {
            let (mut from, mut to) = socket.split();
            let _ = tokio::io::copy(&mut from, &mut to).await;
        });
    }
}

/// Waits until the listeners are as `holds` wants them.
#[track_caller]
fn until<'a>(
    tunnel: &'a Tunnel,
    holds: impl AsyncFn() -> bool + 'a,
) -> impl Future<Output = ()> + 'a {
    let caller = std::panic::Location::caller();
    let deadline = Instant::now() + TEST_TIMEOUT;
    async move {
        while !holds().await {
            assert!(Instant::now() < deadline, "{caller}: {:?}", tunnel.list());
            sleep(ACCEPT_RETRY_DELAY).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_connection_outlives_its_stream_and_ends_with_its_export() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    tokio::spawn(echo(listener));
    let stop = CancellationToken::new();
    let servers = Servers::default();
    let cut = Arc::new(watch::Sender::new(0));
    servers.exported.store(true, Ordering::SeqCst);

    let further = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let further_port = further.local_addr().unwrap().port();
    servers
        .further_port
        .store(u32::from(further_port), Ordering::SeqCst);
    let mail = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mail_port = mail.local_addr().unwrap().port();
    let log = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let udp_port = log.local_addr().unwrap().port();
    servers
        .udp_port
        .store(u32::from(udp_port), Ordering::SeqCst);

    let status = Channel::new(StatusServer::new(servers.clone()));
    let views_of = |own: &str, datacenter: &str| {
        let fake = Fake::new();
        // The fake serves requests without a datacenter as dc1.
        fake.put(
            datacenter,
            instance("db-1", "127.0.0.1", "db", "db", i32::from(port)),
        );
        fake.put(
            datacenter,
            instance("db-1", "127.0.0.1", "mail", "mail", i32::from(mail_port)),
        );
        Views::start(
            fake.channel(),
            own.to_owned(),
            views::Limits::default(),
            stop.clone(),
        )
    };
    let there = TunnelServerParts {
        node: "gw-2".to_owned(),
        views: views_of("dc2", "dc1"),
        servers: status.clone(),
        members: members(),
        registered: Arc::new(|_| None),
        files: FileBudget::new(1000),
    };

    let services = TunnelServer::start(there, stop.clone());
    let views = views_of("dc1", "dc2");
    let gateways = gateways(services.channel(), cut.clone());
    let local: Arc<Mutex<LocalPorts>> = Arc::default();
    // The service listens only on its own address, so the agent can use the same port.
    local.lock().insert(port, vec![Ipv4Addr::LOCALHOST.into()]);

    let local_ports = local.clone();
    let parts = TunnelParts {
        views: views.clone(),
        channel: status,
        gateways,
        node: "app-1".to_owned(),
        routed: vec!["dc9".to_owned()],
        listeners: Vec::new(),
        names_file: None,
        resolver: no_rules(),
        files: FileBudget::new(1000),
        members: tokio::sync::watch::channel(Arc::default()).1,
        local_ports: Arc::new(move || local_ports.lock().clone()),
    };
    let tunnel = Tunnel::start(parts, stop.clone());
    let host = |name| Host::new("dc2", Kind::Service, name);
    let deadline = std::time::Instant::now() + TEST_TIMEOUT;
    views.live_service("dc2", "db", deadline).await.unwrap();

    let Addressing::Virtual(at) = tunnel.decide(&host("db"), &demand(port), deadline).await else {
        panic!("{:?}", tunnel.list())
    };
    assert_eq!(
        tunnel.decide(&host("web"), &demand(port), deadline).await,
        Addressing::Direct,
        "not exported"
    );
    assert_eq!(
        tunnel.cached_addressing(&Host::new("dc9", Kind::Service, "db"), &demand(port)),
        Some(Addressing::Direct),
        "by a route"
    );

    let mut socket = TcpStream::connect((at, port)).await.unwrap();
    let sent: Vec<u8> = (0..3_000_000_u32)
        .map(|n| (n.wrapping_mul(2_654_435_761) >> 24) as u8)
        .collect();
    let (mut from, mut to) = socket.split();
    let write = async {
        for (n, chunk) in sent.chunks(200_000).enumerate() {
            to.write_all(chunk).await.unwrap();
            if n % 3 == 2 {
                cut.send_modify(|n| *n += 1);
            }
        }
    };

    let read = async {
        let mut received = vec![0; sent.len()];
        from.read_exact(&mut received).await.unwrap();
        received
    };
    let ((), received) = timeout(TEST_TIMEOUT, async { tokio::join!(write, read) })
        .await
        .unwrap();
    assert!(received == sent, "every byte, once and in order");

    // Bytes are counted after they were written to the program, which may have read them by then.
    until(&tunnel, async || {
        tunnel.list()[0].counts.received >= 3_000_000
    })
    .await;
    let counts = tunnel.list().remove(0).counts;
    assert_eq!((counts.open, counts.total, counts.refused), (1, 1, 0));
    assert_eq!((counts.sent, counts.received), (3_000_000, 3_000_000));

    // Members of a cluster are reached by name, on further ports, and can connect back to the
    // caller's address.
    let node = Host::new("dc2", Kind::Node, "db-1");
    let Addressing::Virtual(node_at) = tunnel.decide(&node, &Demand::default(), deadline).await
    else {
        panic!("{:?}", tunnel.list())
    };
    assert_ne!(node_at, at);
    let member = TcpStream::connect((node_at, further_port)).await.unwrap();
    let (_, caller) = timeout(TEST_TIMEOUT, further.accept())
        .await
        .unwrap()
        .unwrap();
    if cfg!(target_os = "linux") {
        assert_eq!(
            caller.ip(),
            address::of(&Host::new("dc1", Kind::Node, "app-1"))
        );
    }

    let mut other = TcpStream::connect((node_at, port)).await.unwrap();
    other.write_all(b"!").await.unwrap();
    assert_eq!(
        timeout(TEST_TIMEOUT, other.read_u8())
            .await
            .unwrap()
            .unwrap(),
        b'!'
    );
    assert!(
        TcpStream::connect((node_at, 1)).await.is_err(),
        "not exported"
    );

    // With the PROXY protocol, the service learns the caller before the program's first byte.
    let Addressing::Virtual(mail_at) = tunnel
        .decide(&host("mail"), &demand(mail_port), deadline)
        .await
    else {
        panic!("{:?}", tunnel.list())
    };
    let mut letter = TcpStream::connect((mail_at, mail_port)).await.unwrap();
    letter.write_all(b"HELO").await.unwrap();

    let (mut socket_of_mail, _) = timeout(TEST_TIMEOUT, mail.accept()).await.unwrap().unwrap();
    let mut head = [0; 32];
    timeout(TEST_TIMEOUT, socket_of_mail.read_exact(&mut head))
        .await
        .unwrap()
        .unwrap();
    let caller = address::of(&Host::new("dc1", Kind::Node, "app-1")).octets();
    let from_port = letter.local_addr().unwrap().port().to_be_bytes();
    assert_eq!(
        (&head[16..20], &head[24..26], &head[28..]),
        (&caller[..], &from_port[..], &b"HELO"[..])
    );

    // Datagrams arrive in both directions, each once.
    let program = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let mut buffer = [0; 2000];
    for sent in [[1; 1200], [2; 1200]] {
        program.send_to(&sent, (mail_at, udp_port)).await.unwrap();
        let (len, caller) = timeout(TEST_TIMEOUT, log.recv_from(&mut buffer))
            .await
            .unwrap()
            .unwrap();
        assert_eq!(buffer[..len], sent);
        log.send_to(&buffer[..7], caller).await.unwrap();
        let (len, from) = timeout(TEST_TIMEOUT, program.recv_from(&mut buffer))
            .await
            .unwrap()
            .unwrap();
        assert_eq!(
            (&buffer[..len], from),
            (&sent[..7], (mail_at, udp_port).into())
        );
    }

    // Reaches the limit of one node. The next connection is refused with the reason.
    // The reset may arrive before the connection is established.
    let one_more = async { TcpStream::connect((at, port)).await?.read_u8().await };
    let end = timeout(TEST_TIMEOUT, one_more).await.unwrap().unwrap_err();
    assert_eq!(end.kind(), ErrorKind::ConnectionReset);
    let is_limited = |status: &NameStatus| {
        status
            .counts
            .error
            .iter()
            .any(|reason| reason.contains("reached its limit"))
    };
    until(&tunnel, async || tunnel.list().iter().any(is_limited)).await;
    drop((member, other));

    // A local service that is about to start finds its port free.
    drop(further);
    local
        .lock()
        .insert(further_port, vec![Ipv4Addr::LOCALHOST.into()]);
    let is_left = |status: &NameStatus| {
        status
            .failed
            .iter()
            .any(|(_, reason)| reason.contains("is left to a service"))
    };
    until(&tunnel, async || tunnel.list().iter().any(is_left)).await;
    until(&tunnel, async || {
        TcpListener::bind((Ipv4Addr::UNSPECIFIED, further_port))
            .await
            .is_ok()
    })
    .await;

    servers.exported.store(false, Ordering::SeqCst);
    let end = timeout(TEST_TIMEOUT, socket.read_u8())
        .await
        .unwrap()
        .unwrap_err();
    assert_eq!(end.kind(), ErrorKind::ConnectionReset);
    until(&tunnel, async || {
        tunnel.cached_addressing(&Host::new("dc2", Kind::Service, "db"), &demand(port))
            == Some(Addressing::Direct)
    })
    .await;
    // The listener's own task closes it, which may be after the name has its real address again.
    let is_refused = |error: std::io::Error| error.kind() == ErrorKind::ConnectionRefused;
    until(&tunnel, async || {
        TcpStream::connect((at, port)).await.is_err_and(is_refused)
    })
    .await;
    stop.cancel();
}

#[tokio::test(start_paused = true)]
async fn nothing_is_known_of_a_datacenter_that_never_said_what_it_exports() {
    let stop = CancellationToken::new();
    let servers = Servers::default();
    let fake = Fake::new();
    servers.silent.store(true, Ordering::SeqCst);
    let parts = TunnelParts {
        views: Views::start(
            fake.channel(),
            "dc1".to_owned(),
            views::Limits::default(),
            stop.clone(),
        ),
        channel: Channel::new(StatusServer::new(servers.clone())),
        gateways: Arc::new(Vec::new),
        node: "app-1".to_owned(),
        routed: Vec::new(),
        listeners: Vec::new(),
        names_file: None,
        resolver: no_rules(),
        files: FileBudget::new(1000),
        members: tokio::sync::watch::channel(Arc::default()).1,
        local_ports: Arc::new(LocalPorts::new),
    };

    let tunnel = Tunnel::start(parts, stop.clone());
    let host = Host::new("dc2", Kind::Service, "db");
    let address = async || {
        tunnel
            .decide(
                &host,
                &demand(5432),
                std::time::Instant::now() + TEST_TIMEOUT,
            )
            .await
    };
    assert_eq!(address().await, exports_unknown("dc2"));
    assert_eq!(
        address().await,
        exports_unknown("dc2"),
        "a second lookup does not take the failure for an answer"
    );
    servers.silent.store(false, Ordering::SeqCst);

    let deadline = Instant::now() + TEST_TIMEOUT;
    while address().await != Addressing::Direct {
        assert!(Instant::now() < deadline, "not exported");
        sleep(ACCEPT_RETRY_DELAY).await;
    }
    servers.silent.store(true, Ordering::SeqCst);
    sleep(REFRESH_INTERVAL * 3).await;
    assert_eq!(
        address().await,
        Addressing::Direct,
        "what it said last holds"
    );
    stop.cancel();
}

#[tokio::test]
async fn of_two_names_with_one_address_the_second_gets_another() {
    let free = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = free.local_addr().unwrap().port();
    let stop = CancellationToken::new();
    let servers = Servers::default();
    let fake = Fake::new();
    servers.exported.store(true, Ordering::SeqCst);

    let views = Views::start(
        fake.channel(),
        "dc1".to_owned(),
        views::Limits::default(),
        stop.clone(),
    );
    let deadline = std::time::Instant::now() + TEST_TIMEOUT;
    let [first, second] = ["db454", "db2729"].map(|name| Host::new("dc2", Kind::Service, name));
    for name in [&first.name, &second.name] {
        fake.put(
            "dc2",
            instance("db-1", "192.0.2.1", name, name, i32::from(port)),
        );
        views.live_service("dc2", name, deadline).await.unwrap();
    }

    let parts = TunnelParts {
        views,
        channel: Channel::new(StatusServer::new(servers)),
        gateways: Arc::new(Vec::new),
        node: "app-1".to_owned(),
        routed: Vec::new(),
        listeners: Vec::new(),
        names_file: None,
        resolver: no_rules(),
        files: FileBudget::new(1000),
        members: tokio::sync::watch::channel(Arc::default()).1,
        local_ports: Arc::new(LocalPorts::new),
    };
    let tunnel = Tunnel::start(parts, stop.clone());
    // As with the firewall rule, where no listener stands in the way of the second name.
    tunnel.0.redirect_rule_detected.set(()).unwrap();
    tunnel.0.redirected.send_replace(true);
    tunnel.0.read_exports("dc2", false).await;

    let address = address::of(&second);
    assert_eq!(
        tunnel.decide(&first, &demand(port), deadline).await,
        Addressing::Virtual(address)
    );
    let moved = tunnel
        .decide(&second, &demand(port), deadline)
        .await
        .virtual_address()
        .unwrap();
    for (host, address) in [(&first, address), (&second, moved)] {
        let accepting = tunnel.0.accepting_at(SocketAddrV4::new(address, port));
        assert_eq!(*accepting.unwrap().host, *host);
    }
    let displaced = tunnel
        .list()
        .into_iter()
        .filter(|status| status.is_displaced);
    assert_eq!(
        Vec::from_iter(displaced.map(|status| status.host)),
        [second]
    );
    stop.cancel();
}

/// A caller without an answer opens its flow again, perhaps while the first attempt still waits for
/// the exports.
#[tokio::test]
async fn a_flow_that_is_opened_twice_connects_once() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    let stop = CancellationToken::new();
    let servers = Servers::default();
    let fake = Fake::new();
    servers.exported.store(true, Ordering::SeqCst);
    fake.put(
        "dc1",
        instance("db-1", "127.0.0.1", "db", "db", i32::from(port)),
    );

    let parts = TunnelServerParts {
        node: "gw-2".to_owned(),
        views: Views::start(
            fake.channel(),
            "dc2".to_owned(),
            views::Limits::default(),
            stop.clone(),
        ),
        servers: Channel::new(StatusServer::new(servers)),
        members: members(),
        registered: Arc::new(|_| None),
        files: FileBudget::new(1000),
    };
    let services = TunnelServer::start(parts, stop.clone());
    let channel = gateways(services.channel(), Arc::new(watch::Sender::new(0)))().remove(0);
    let target = Target {
        service: "db".to_owned(),
        port: u32::from(port),
        ..Target::default()
    };
    let first = Frame::Open(FlowId([3; 16]), target, Position::default());
    let open = async || {
        let mut stream = TunnelStream::open(&channel, "dc2", "db", &first);
        loop {
            match stream.incoming.next().await {
                Ok(Frame::Accept(_)) => return stream,
                Ok(_) => {}
                Err(error) => panic!("{error:?}"),
            }
        }
    };

    let _both = timeout(TEST_TIMEOUT, async { tokio::join!(open(), open()) })
        .await
        .unwrap();
    let _open = listener.accept().await.unwrap();
    assert!(
        listener.accept().now_or_never().is_none(),
        "a second connection to the service"
    );

    // The node has no service any more, but the gateways must still find its flow.
    let (registered, mut is_registered) = watch::channel(false);
    let gateway = Channel::from_fn(move |_| {
        registered.send_replace(true);
        async { Ok(Reason::Draining.status("it restarts").into_http()) }
    });
    services.register_with_gateways(
        Arc::new(|| Some(Vec::new())),
        Arc::new(move || vec![("gw-1".to_owned(), gateway.clone())]),
    );
    timeout(TEST_TIMEOUT, is_registered.changed())
        .await
        .unwrap()
        .unwrap();
    stop.cancel();
}

/// The caller makes up names of services and nodes.
#[tokio::test(start_paused = true)]
async fn whoever_may_not_connect_learns_nothing_and_makes_no_metrics() {
    let stop = CancellationToken::new();
    let servers = Servers::default();
    let fake = Fake::new();
    let there = Member {
        name: "db-1".to_owned(),
        addr: "10.0.0.1:8301".parse().unwrap(),
        tags: BTreeMap::new(),
        status: MemberStatus::Alive,
    };
    let parts = TunnelServerParts {
        node: "gw-2".to_owned(),
        views: Views::start(
            fake.channel(),
            "dc2".to_owned(),
            views::Limits::default(),
            stop.clone(),
        ),
        servers: Channel::new(StatusServer::new(servers.clone())),
        members: watch::channel(Arc::new(vec![there])).1,
        registered: Arc::new(|_| None),
        files: FileBudget::new(1000),
    };

    let services = TunnelServer::start(parts, stop.clone());
    let channel = gateways(services.channel(), Arc::new(watch::Sender::new(0)))().remove(0);
    let refused = async |first: Frame| {
        let mut stream = TunnelStream::open(&channel, "dc2", "db", &first);
        match stream.incoming.next().await {
            Ok(Frame::Refuse(refusal, text)) => (refusal, text),
            other => panic!("{first:?}: {other:?}"),
        }
    };

    let begin = |service: &str| {
        let target = Target {
            service: service.to_owned(),
            port: 1,
            ..Target::default()
        };
        Frame::Open(FlowId([1; 16]), target, Position::default())
    };
    let resume = |node: &str| Frame::Resume(FlowId([2; 16]), Position::default(), node.to_owned());
    let nothing = (
        Refusal::NotExported,
        "dc2 exports nothing to dc1 with the operation \"connect\"".to_owned(),
    );
    for first in [
        begin("db"),
        begin("made-up"),
        resume("db-1"),
        resume("nobody"),
    ] {
        assert_eq!(refused(first).await, nothing);
    }

    // A datacenter with access to one service learns nothing about others.
    servers.exported.store(true, Ordering::SeqCst);
    tokio::time::advance(Duration::from_secs(60)).await;
    for name in ["made-up-1", "made-up-2"] {
        assert_eq!(refused(begin(name)).await.0, Refusal::NotExported);
    }
    assert_eq!(
        refused(resume("db-1")).await,
        refused(resume("nobody")).await
    );
    assert_eq!(services.counted(), [("dc1".to_owned(), String::new())]);
    stop.cancel();
}

#[tokio::test]
async fn a_refused_stream_repeats_its_error() {
    let gateway =
        Channel::from_fn(|_| async { Ok(Reason::NoPath.status("it was removed").into_http()) });
    let first = Frame::Open(FlowId([3; 16]), Target::default(), Position::default());
    let mut stream = TunnelStream::open(&gateway, "dc2", "db", &first);
    for _ in 0..2 {
        let error = stream.incoming.next().await.unwrap_err();
        assert!(format!("{error:?}").contains("it was removed"));
    }
}

#[tokio::test]
async fn nodes_that_no_longer_exist_cost_few_requests_and_make_room() {
    let parts = TunnelParts {
        views: no_rules().views().clone(),
        channel: Fake::new().channel(),
        gateways: Arc::new(Vec::new),
        node: "app-1".to_owned(),
        routed: Vec::new(),
        listeners: Vec::new(),
        names_file: None,
        resolver: no_rules(),
        files: FileBudget::new(1000),
        members: tokio::sync::watch::channel(Arc::default()).1,
        local_ports: Arc::new(LocalPorts::new),
    };
    let Tunnel(caller) = Tunnel::start(parts, CancellationToken::new());
    let node = |number: usize| Host::new("dc2", Kind::Node, &format!("n{number}"));
    let db = || Some(vec![("db".into(), vec![5432])]);
    for host in (0..MAX_HOSTS).map(node) {
        let mut name = super::name::Name::new(&host, Instant::now());
        name.registered = db();
        caller.state.lock().hosts.insert(host, name);
    }
    assert!(!caller.listen(&node(MAX_HOSTS), db()), "all of them exist");

    (0..400).for_each(|number| assert!(caller.listen(&node(number), Some(Vec::new()))));
    assert_eq!(caller.names_to_refresh("dc2").len(), 34);
    assert!(caller.listen(&node(MAX_HOSTS), db()));
    assert!(!caller.state.lock().hosts.contains_key(&node(0)));
}
