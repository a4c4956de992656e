//! Gateways behind one address.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use causeway_gateway_testkit::support::*;
use causeway_gateway_testkit::wan::Wan;
use causeway_proto::member::{Member, MemberStatus, tag};
use causeway_proto::tunnel;
use causeway_testkit::disturbance::assert_timely;
use causeway_testkit::manual::code_block;
use http_body_util::BodyExt;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

/// Member of the LAN gossip for a gateway that accepts links `at` this address and advertises
/// another one.
fn member(name: &str, at: SocketAddr, advertised: impl std::fmt::Display) -> Member {
    let tags = [
        (tag::GATEWAY, "1".to_owned()),
        (tag::GATEWAY_LINKS, at.to_string()),
    ];
    let tags = tags
        .into_iter()
        .chain([(tag::GATEWAY_WAN, advertised.to_string())]);
    let tags: BTreeMap<String, String> =
        tags.map(|(name, value)| (name.to_owned(), value)).collect();
    Member {
        name: name.to_owned(),
        addr: at,
        tags,
        status: MemberStatus::Alive,
    }
}

/// The first gateway receives packets and connections for the second one, and forwards them. The
/// other datacenter only dials out and knows the old address of the second gateway. It can learn
/// the new one from the first gateway only.
async fn one_that_moved_behind_the_address_of_another_is_reached(any: SocketAddr) {
    let federation = Federation::new(&["a", "b"]);
    let gateway = |name: &str| {
        federation
            .datacenter("a")
            .with(|c| (c.node_name, c.listen) = (name.to_owned(), Some(any)))
    };
    let first = gateway("g1").start().await;
    let second = gateway("g2").start().await;
    let shared = first.addr();
    let gossip = |second: &TestDatacenter, advertised: SocketAddr| {
        let all = Arc::new(vec![
            member("g1", shared, shared),
            member("g2", second.addr(), advertised),
        ]);
        first.members.send_replace(Arc::clone(&all));
        second.members.send_replace(all);
    };
    gossip(&second, second.addr());
    let b = federation
        .datacenter("b")
        .outbound_only()
        .dials(&[shared])
        .start()
        .await;
    let linked = |at: SocketAddr| {
        let datacenters = b.gateway().statuses();
        let datacenters = datacenters.borrow();
        let mut links = datacenters.iter().flat_map(|datacenter| &datacenter.links);
        links.any(|l| {
            l.gateway == "g2"
                && l.transport == "quic"
                && l.state == "up"
                && l.remote == at.to_string()
        })
    };
    until("a link to the second at its own address", || {
        linked(second.addr())
    })
    .await;

    let plan = second.kill().await;
    let second = plan
        .with(|c| (c.listen, c.advertise) = (Some(any), vec![shared.to_string()]))
        .start()
        .await;
    gossip(&second, shared);
    until("a link to the second at the address of the first", || {
        linked(shared)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_gateway_that_moved_behind_a_shared_address_is_reached() {
    one_that_moved_behind_the_address_of_another_is_reached("127.0.0.1:0".parse().unwrap()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs IPv6"]
async fn a_gateway_that_moved_behind_a_shared_ipv6_address_is_reached() {
    let any = "[::1]:0".parse().unwrap();
    UdpSocket::bind::<SocketAddr>(any).expect("this test needs IPv6");
    one_that_moved_behind_the_address_of_another_is_reached(any).await;
}

/// The load balancer leads to a gateway that was killed, whose host reports the port closed. That
/// says nothing of the other gateway.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_closed_port_is_not_taken_for_the_death_of_a_neighbour() {
    let end = Instant::now() + TEST_TIMEOUT;
    // QUIC ends links after six seconds of silence. If this machine stood still for as long, the
    // states tell nothing: look again.
    loop {
        let (states, silent_for) = states_beside_a_closed_port().await;
        if silent_for < Duration::from_secs(5) {
            return assert!(states == ["suspected"] || states == ["lost"], "{states:?}");
        }
        assert!(
            Instant::now() < end,
            "not once within five seconds: {states:?} after {silent_for:?}"
        );
    }
}

/// States of the QUIC links to a gateway a second after its neighbour at the same address was
/// killed, and the time since then.
async fn states_beside_a_closed_port() -> (Vec<String>, Duration) {
    let federation = Federation::new(&["a", "b"]);
    let first = federation
        .datacenter("a")
        .with(|c| c.node_name = "g1".into())
        .start()
        .await;
    let shared = first.addr();
    let plan = federation
        .datacenter("a")
        .with(|c| (c.node_name, c.advertise) = ("g2".to_owned(), vec![shared.to_string()]));
    let second = plan.start().await;
    let members = Arc::new(vec![
        member("g1", shared, shared),
        member("g2", second.addr(), shared),
    ]);
    first.members.send_replace(Arc::clone(&members));
    second.members.send_replace(members);

    let b = federation
        .datacenter("b")
        .outbound_only()
        .dials(&[shared])
        .start()
        .await;
    let states = |name: &str| -> Vec<String> {
        let datacenters = b.gateway().statuses();
        let datacenters = datacenters.borrow();
        let links = datacenters.iter().flat_map(|datacenter| &datacenter.links);
        links
            .filter(|l| l.gateway == name && l.transport == "quic")
            .map(|l| l.state.clone())
            .collect()
    };
    until("links to both", || {
        ["g1", "g2"].iter().all(|name| states(name) == ["up"])
    })
    .await;

    let killed = Instant::now();
    first.kill().await;
    until("silence of the second", || states("g2") != ["up"]).await;

    // Longer than the interval at which closed ports are looked for.
    tokio::time::sleep(Duration::from_secs(1)).await;
    (states("g2"), killed.elapsed())
}

/// Both gateways have one anycast address, and the router leads all packets to the first. What it
/// forwards is answered from that address.
#[cfg(target_os = "linux")]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn gateways_are_reached_at_an_anycast_address() {
    let federation = Federation::new(&["a", "b"]);
    // All of 127.0.0.0/8 is local. The kernel would answer from 127.0.0.1.
    let shared = SocketAddr::from(([127, 0, 0, 5], free_port(Ipv4Addr::UNSPECIFIED.into())));
    let start = async |name: &str, port: u16| {
        let name = name.to_owned();
        let listen = SocketAddr::from((Ipv4Addr::UNSPECIFIED, port));
        let advertise = vec![shared.to_string()];
        let plan = federation
            .datacenter("a")
            .with(|c| (c.node_name, c.listen, c.advertise) = (name, Some(listen), advertise));
        plan.start().await
    };
    let gateways = [start("g1", shared.port()).await, start("g2", 0).await];
    let members = gateways.each_ref().map(|datacenter| {
        let lan = SocketAddr::from((Ipv4Addr::LOCALHOST, datacenter.addr().port()));
        member(&datacenter.plan.config.node_name, lan, shared)
    });
    let members = Arc::new(Vec::from(members));
    for datacenter in &gateways {
        datacenter.members.send_replace(Arc::clone(&members));
    }

    let b = federation
        .datacenter("b")
        .outbound_only()
        .dials(&[shared])
        .start()
        .await;
    until("links to both by QUIC", || {
        let datacenters = b.gateway().statuses();
        let datacenters = datacenters.borrow();
        let up = |name: &str| {
            let mut links = datacenters.iter().flat_map(|datacenter| &datacenter.links);
            links.any(|l| l.gateway == name && l.transport == "quic" && l.state == "up")
        };
        up("g1") && up("g2")
    })
    .await;
}

/// The shared address leads to the first gateway. The second one has a flow for a datacenter that
/// only dials out, and would wait in vain for a connection that ends at the first.
async fn a_requested_connection_for_flows_arrives(host: &str, transport: &str) {
    const FLOW_BYTES: usize = 100_000;
    const CALL_BYTES: usize = 10_000;

    let federation = Federation::new(&["a", "b"]);
    let at = SocketAddr::from(([127, 0, 0, 1], free_port(Ipv4Addr::LOCALHOST.into())));
    let wan = Wan::to(at).await;
    wan.block_udp(transport == "tcp");
    let shared = format!("{host}:{}", wan.addr.port());
    let gateway = |name: &str| {
        federation
            .datacenter("a")
            .with(|c| (c.node_name, c.advertise) = (name.to_owned(), vec![shared.clone()]))
    };
    let first = gateway("g1").with(|c| c.listen = Some(at)).start().await;
    let second = gateway("g2").start().await;
    let members = Arc::new(vec![
        member("g1", at, &shared),
        member("g2", second.addr(), &shared),
    ]);
    first.members.send_replace(Arc::clone(&members));
    second.members.send_replace(members);
    let plan = federation.datacenter("b").outbound_only();
    let b = plan.with(|c| c.peers = vec![shared]).start().await;
    until("a link to the second", || second.path("b") == transport).await;

    let since = Instant::now();
    let channel = second.channel();
    let flow = channel.call(request(tunnel::OPEN, "b", vec![7; FLOW_BYTES]));
    let echo = flow.await.unwrap().into_body().collect().await.unwrap();
    assert_eq!(echo.to_bytes().len(), FLOW_BYTES);

    // A status that counts this call would count the flow too, if that had used a link.
    send_request(&channel, GET, "b", vec![7; CALL_BYTES])
        .await
        .unwrap();
    let sent = || {
        let datacenters = second.gateway().statuses();
        let datacenters = datacenters.borrow();
        let links = datacenters.iter().flat_map(|datacenter| &datacenter.links);
        let bytes: u64 = links.filter_map(|link| link.rpc).map(|rpc| rpc.sent).sum();
        usize::try_from(bytes).unwrap()
    };
    until("the call in the status", || sent() >= CALL_BYTES).await;
    assert_timely(
        sent() < FLOW_BYTES,
        has_stalled(since),
        format_args!("the flow used the link"),
    );

    b.channel()
        .call(request(tunnel::OPEN, "a", "x"))
        .await
        .unwrap();
    assert_timely(
        first.services.begun.load(Ordering::SeqCst) == 1,
        has_stalled(since),
        format_args!("a flow that any gateway can serve was forwarded"),
    );
}

#[test]
fn a_connection_for_flows_reaches_the_gateway_that_asked_over_quic() {
    repeat_if_stalled(async || a_requested_connection_for_flows_arrives("127.0.0.1", "quic").await);
}

/// With a host name in the address, the TLS server name does not name the gateway.
#[test]
fn a_connection_for_flows_reaches_the_gateway_that_asked_over_tcp() {
    repeat_if_stalled(async || a_requested_connection_for_flows_arrives("localhost", "tcp").await);
}

/// Behind a balancer that proxies TCP, all callers have one address.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn forwarded_connections_for_flows_leave_room_for_links() {
    causeway_testkit::usage::raise_file_limit();
    let federation = Federation::new(&["a"]);
    let plan = federation.datacenter("a");
    let first = plan.with(|c| c.node_name = "g1".into()).start().await;
    let second = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let shared = first.addr();
    first.members.send_replace(Arc::new(vec![
        member("g1", shared, shared),
        member("g2", second.local_addr().unwrap(), shared),
    ]));

    // A caller names a gateway by the first four bytes of its name's digest.
    let digest = ring::digest::digest(&ring::digest::SHA256, b"g2");
    let id = u32::from_be_bytes(*digest.as_ref().first_chunk().unwrap());
    let for_g2 = format!("causeway-gateway={id:08x}");
    // Returns both ends of a connection, if the first gateway forwards it.
    let forwarded = async |protocol: &str| {
        let mut config = causeway_certs::tls_config::https_client_unverified().unwrap();
        Arc::make_mut(&mut config).alpn_protocols = vec![protocol.into(), for_g2.clone().into()];
        let name = "hub.test".try_into().unwrap();
        let mut client = rustls::ClientConnection::new(config, name).unwrap();
        let mut hello = Vec::new();
        client.write_tls(&mut hello).unwrap();
        let mut near = TcpStream::connect(shared).await.unwrap();
        near.write_all(&hello).await.unwrap();
        tokio::select! {
            far = second.accept() => Some((near, far.unwrap())),
            _ = near.read_u8() => None,
        }
    };
    let test = async {
        // The first gateway has to learn of the second.
        while forwarded("causeway-wan-tcp/1").await.is_none() {}
        let mut flows = Vec::new();
        for _ in 0..300 {
            flows.extend(forwarded("causeway-flows/1").await);
        }
        assert_eq!(flows.len(), 256);
        assert!(forwarded("causeway-wan-tcp/1").await.is_some());
    };
    tokio::time::timeout(TEST_TIMEOUT, test).await.unwrap();
}

/// The configuration in this code block of the manual, for these gateways and a port of the
/// loopback interface.
fn documented(block: &str, port: u16, gateways: &[SocketAddr]) -> String {
    let mut text = code_block(block);
    for (n, gateway) in gateways.iter().enumerate() {
        let line = format!("10.1.0.{}:443", n + 1);
        assert!(text.contains(&line), "{text}");
        text = text.replace(&line, &gateway.to_string());
    }
    text.replace("listen 443", &format!("listen 127.0.0.1:{port}"))
        .replace("bind :443", &format!("bind 127.0.0.1:{port}"))
}

/// Load balancer process, killed when dropped.
struct Balancer(Child);

impl Drop for Balancer {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Asserts that each of three gateways gets a link through a load balancer over this transport.
async fn each_is_reached_behind(
    block: &str,
    transport: &str,
    command: impl Fn(&Path, &str) -> Command,
) {
    let federation = Federation::new(&["a", "b"]);
    let shared = SocketAddr::from(([127, 0, 0, 1], free_port(Ipv4Addr::LOCALHOST.into())));
    let mut gateways = Vec::new();
    for name in ["g1", "g2", "g3"] {
        let advertise = vec![shared.to_string()];
        gateways.push(
            federation
                .datacenter("a")
                .with(|c| (c.node_name, c.advertise) = (name.into(), advertise))
                .start()
                .await,
        );
    }
    let addresses: Vec<SocketAddr> = gateways.iter().map(TestDatacenter::addr).collect();
    let members = gateways
        .iter()
        .map(|datacenter| member(&datacenter.plan.config.node_name, datacenter.addr(), shared));
    let members = Arc::new(members.collect::<Vec<_>>());
    for datacenter in &gateways {
        datacenter.members.send_replace(Arc::clone(&members));
    }
    let mut command = command(
        &federation.dir.0,
        &documented(block, shared.port(), &addresses),
    );
    let log = federation.dir.0.join("balancer.log");
    let out = std::fs::File::create(&log).unwrap();
    command
        .stdin(Stdio::null())
        .stdout(out.try_clone().unwrap())
        .stderr(out);
    let _running = Balancer(command.spawn().unwrap());

    let b = federation
        .datacenter("b")
        .outbound_only()
        .dials(&[shared])
        .start()
        .await;
    let text = || std::fs::read_to_string(&log).unwrap_or_default();
    until("links to all three", || {
        let datacenters = b.gateway().statuses();
        let datacenters = datacenters.borrow();
        let links = datacenters
            .iter()
            .flat_map(|datacenter| &datacenter.links)
            .filter(|l| l.transport == transport && l.state == "up");
        let linked = links
            .map(|l| l.gateway.as_str())
            .collect::<std::collections::BTreeSet<_>>();
        assert!(
            !text().contains("emerg") && !text().contains("ALERT"),
            "{}",
            text()
        );
        linked.len() == 3
    })
    .await;
    assert_eq!(
        send_request(&b.channel(), GET, "a", "x").await.unwrap().0,
        "a"
    );
}

/// Path of a system program. If it is missing, the test fails and says how to install it.
fn program(name: &str, brings: &str) -> PathBuf {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let found = std::env::split_paths(&path)
        .chain(["/usr/sbin".into()])
        .map(|dir| dir.join(name))
        .find(|f| f.is_file());
    found.unwrap_or_else(|| {
        panic!("this test needs {name}: apt-get install {brings}, or .ci/clients")
    })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs clients"]
async fn gateways_are_reached_behind_nginx() {
    let nginx = program("nginx", "nginx libnginx-mod-stream");
    each_is_reached_behind("balancer-nginx", "quic", |dir, stream| {
        let module = Path::new("/usr/lib/nginx/modules/ngx_stream_module.so");
        let module = if module.exists() {
            format!("load_module {};\n", module.display())
        } else {
            String::new()
        };
        let file = dir.join("nginx.conf");
        let more =
            "daemon off;\nmaster_process off;\npid nginx.pid;\nerror_log stderr;\nevents {}\n";
        std::fs::write(&file, format!("{module}{more}{stream}")).unwrap();
        let mut command = Command::new(&nginx);
        command.arg("-p").arg(dir).arg("-c").arg(file);
        command
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs clients"]
async fn gateways_are_reached_behind_haproxy() {
    let haproxy = program("haproxy", "haproxy");
    each_is_reached_behind("balancer-haproxy", "tcp", |dir, config| {
        let file = dir.join("haproxy.cfg");
        std::fs::write(&file, config).unwrap();
        let mut command = Command::new(&haproxy);
        command.arg("-db").arg("-f").arg(file);
        command
    })
    .await;
}
