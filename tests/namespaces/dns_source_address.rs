//! DNS on a machine with several addresses and a container bridge: responses come from the address
//! that was queried.

use std::net::UdpSocket;
use std::time::Duration;

use causeway_testkit::harness::{Dir, Node, NodeKind, TEST_TIMEOUT, wait};
use causeway_testkit::lab::{Space, cable};
use hickory_proto::op::{Message, MessageType, OpCode, Query};
use hickory_proto::rr::{Name, RecordType};
use serde_json::json;

/// Queries from the container over a connected socket, which receives packets of that address only.
fn query(requests: &str, port: u16, name: &str, timeout: Duration) -> Result<usize, String> {
    let any = if requests.contains(':') {
        "[::]:0"
    } else {
        "0.0.0.0:0"
    };
    let socket = UdpSocket::bind(any).map_err(|e| e.to_string())?;
    socket.set_read_timeout(Some(timeout)).unwrap();
    socket
        .connect((requests, port))
        .map_err(|e| e.to_string())?;
    let mut message = Message::new(7, MessageType::Query, OpCode::Query);
    message.add_query(Query::query(Name::from_ascii(name).unwrap(), RecordType::A));
    socket
        .send(&message.to_vec().unwrap())
        .map_err(|e| e.to_string())?;
    let mut buffer = [0; 512];
    let len = socket
        .recv(&mut buffer)
        .map_err(|e| format!("{requests}: {e}"))?;
    Ok(Message::from_vec(&buffer[..len]).unwrap().answers.len())
}

pub(crate) fn run() {
    let host = Space::new("host");
    let container = Space::new("container");
    for space in [&host, &container] {
        space
            .within(|| std::fs::write("/proc/sys/net/ipv6/conf/all/disable_ipv6", "0"))
            .unwrap();
    }
    cable(
        &host,
        "docker0",
        "172.17.0.1/16",
        &container,
        "eth0",
        "172.17.0.2/16",
    );

    // The bridge's second address, the machine's own, and a virtual IP as keepalived adds it.
    host.ip("addr add 172.17.0.3/16 dev docker0");
    host.ip("link add lan type veth peer name switch");
    host.ip("link set switch up");
    host.ip("addr add 10.77.0.1/24 dev lan");
    host.ip("link set lan up");
    host.ip("addr add 10.78.0.1/32 dev lo");
    for (space, address) in [
        (&host, "fd17::1/64 dev docker0"),
        (&host, "fd17::3/64 dev docker0"),
        (&host, "fd78::1/128 dev lo"),
    ] {
        space.ip(&format!("addr add {address} nodad"));
    }

    container.ip("addr add fd17::2/64 dev eth0 nodad");
    container.ip("route add default via 172.17.0.1");
    container.ip("route add default via fd17::1");

    let dir = Dir::new("addresses");
    let mut node = Node::new("one", "dc1", NodeKind::Server, &dir.0);
    node.write_config(&json!({
        "node_name": "one", "data_dir": node.dir.join("data"), "server": true, "bootstrap": true,
        "bind_addr": "10.77.0.1", "addresses": {"dns": "0.0.0.0 ::"},
        "ports": {"serf_lan": node.serf, "http": node.http, "dns": node.dns, "server": node.rpc},
    }));
    host.within(|| node.start());
    let addresses = [
        "172.17.0.1",
        "172.17.0.3",
        "10.77.0.1",
        "10.78.0.1",
        "fd17::1",
        "fd17::3",
        "fd78::1",
    ];

    // A query that comes before the port is open may get no reply at all: the kernel limits its
    // ICMP errors.
    wait(
        "an answer at the first address",
        TEST_TIMEOUT,
        || match container.within(|| {
            query(
                addresses[0],
                node.dns,
                "one.node.consul.",
                Duration::from_secs(1),
            )
        })? {
            1 => Ok(()),
            n => Err(format!("{n} answers")),
        },
    );

    for (n, requests) in addresses.iter().enumerate() {
        // A name in the agent's memory, and one that it has to look up first.
        for (name, answers) in [
            ("one.node.consul.".to_owned(), 1),
            (format!("none-{n}.node.consul."), 0),
        ] {
            let found =
                container.within(|| query(requests, node.dns, &name, Duration::from_secs(60)));
            assert_eq!(found, Ok(answers), "{name} at {requests}");
        }
    }
}
