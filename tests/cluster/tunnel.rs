//! Connections to services of another datacenter, with unchanged programs and real sockets.

use std::io::{ErrorKind, Read, Write};
use std::net::{Ipv4Addr, Shutdown, TcpListener, TcpStream};
use std::process::Command;
use std::sync::mpsc;

use causeway_testkit::harness::{Federation, Node, NodeKind, TEST_TIMEOUT, causeway, wait};
use hickory_proto::rr::{RData, RecordType};
use serde_json::{Value, json};

/// Starts an echo service that sends "bye" after the client's end, and reports how each connection
/// ended.
fn service() -> (u16, mpsc::Receiver<Result<(), ErrorKind>>) {
    let listener = TcpListener::bind(("127.0.0.1", 0)).unwrap();
    let port = listener.local_addr().unwrap().port();
    let (ended, ends) = mpsc::channel();
    std::thread::spawn(move || {
        for stream in listener.incoming() {
            let mut stream = stream.unwrap();
            let ended = ended.clone();
            std::thread::spawn(move || {
                let mut from = stream.try_clone().unwrap();
                let result =
                    std::io::copy(&mut from, &mut stream).and_then(|_| stream.write_all(b"bye"));
                // The test may be over.
                let _ = ended.send(result.map_err(|e| e.kind()));
            });
        }
    });
    (port, ends)
}

fn export(federation: &Federation, exports: &Value) {
    for node in federation
        .nodes
        .iter()
        .filter(|n| n.dc == "dc2" && n.role == NodeKind::Server)
    {
        node.edit_config(|config| config["exports"] = exports.clone());
        node.put("/v1/agent/reload", "").ok().unwrap();
    }
}

fn address(node: &Node, name: &str) -> Result<Ipv4Addr, String> {
    match node.dig(name, RecordType::A)?.answers.as_slice() {
        [RData::A(a)] => Ok(a.0),
        other => Err(format!("{other:?}")),
    }
}

/// Waits until the name resolves to a virtual address, or to the real one.
fn resolved(node: &Node, name: &str, is_virtual: bool) -> Ipv4Addr {
    wait(
        &format!("{name}, virtual: {is_virtual}"),
        TEST_TIMEOUT,
        || match address(node, name)? {
            found if (found != Ipv4Addr::LOCALHOST) == is_virtual => Ok(found),
            found => Err(found.to_string()),
        },
    )
}

/// Connects, with retries: the agent refuses connections while the other datacenter takes seconds
/// to answer.
fn connect(at: Ipv4Addr, port: u16) -> TcpStream {
    let stream = wait("a connection", TEST_TIMEOUT, || {
        TcpStream::connect((at, port)).map_err(|e| e.to_string())
    });
    stream.set_read_timeout(Some(TEST_TIMEOUT)).unwrap();
    stream
}

fn echo(stream: &mut TcpStream, words: &[u8]) -> std::io::Result<()> {
    stream.write_all(words)?;
    let mut answer = vec![0; words.len()];
    stream.read_exact(&mut answer)?;
    assert_eq!(answer, words);
    Ok(())
}

#[test]
fn programs_connect_to_services_that_another_datacenter_exports() {
    let mut federation = Federation::start("reach", 2, 1);
    let ((port, ends), (further, _)) = (service(), service());
    for name in ["db", "web"] {
        let body = json!({"Name": name, "Address": "127.0.0.1", "Port": port});
        federation
            .agent("dc2")
            .put("/v1/agent/service/register", &body.to_string())
            .ok()
            .unwrap();
    }

    let near = federation.agent("dc1");
    assert_eq!(
        resolved(near, "db.service.dc2.consul.", false),
        Ipv4Addr::LOCALHOST,
        "as in Consul"
    );

    let connect_to = |name: &str| json!([{"to": "dc1", "services": [name], "operations": ["connect"], "ports": [further]}]);
    export(&federation, &connect_to("db"));
    let at = resolved(near, "db.service.dc2.consul.", true);
    assert_eq!(
        resolved(near, "web.service.dc2.consul.", false),
        Ipv4Addr::LOCALHOST,
        "not exported"
    );
    assert!(
        TcpStream::connect((at, port.wrapping_add(1))).is_err(),
        "only the service's own port"
    );
    assert_eq!(resolved(near, "db.virtual.dc2.consul.", true), at);
    assert!(
        address(near, "web.virtual.dc2.consul.").is_err(),
        "not exported"
    );

    for (path, key) in [
        ("health", "/0/Service/TaggedAddresses"),
        ("catalog", "/0/ServiceTaggedAddresses"),
    ] {
        wait("the virtual address by HTTP", TEST_TIMEOUT, || {
            let found = near.get(&format!("/v1/{path}/service/db?dc=dc2")).json()?;
            let tagged = found.pointer(key).unwrap_or(&Value::Null);
            let expected = json!({"Address": at.to_string(), "Port": port});
            if tagged["virtual"] == expected {
                Ok(())
            } else {
                Err(found.to_string())
            }
        });
    }

    // Half-close in both directions.
    let mut stream = connect(at, port);
    echo(&mut stream, b"select 1").unwrap();
    stream.shutdown(Shutdown::Write).unwrap();
    let mut rest = Vec::new();
    stream.read_to_end(&mut rest).unwrap();
    assert_eq!(
        (rest.as_slice(), ends.recv_timeout(TEST_TIMEOUT)),
        (&b"bye"[..], Ok(Ok(())))
    );

    // More than all buffers on the path hold, in both directions at once.
    let bulk: Vec<u8> = (0..12_000_000_u32)
        .map(|n| (n.wrapping_mul(2_654_435_761) >> 24) as u8)
        .collect();
    let mut stream = connect(at, port);
    let mut reader = stream.try_clone().unwrap();
    let received = std::thread::spawn(move || {
        let mut received = Vec::new();
        reader.read_to_end(&mut received).map(|_| received)
    });
    stream.write_all(&bulk).unwrap();
    stream.shutdown(Shutdown::Write).unwrap();
    let received = received.join().unwrap().unwrap();
    assert!(
        received
            .strip_suffix(b"bye")
            .is_some_and(|sent_back| sent_back == bulk),
        "{} bytes",
        received.len()
    );
    assert_eq!(ends.recv_timeout(TEST_TIMEOUT), Ok(Ok(())));

    // `reach list` shows name, address and traffic.
    let api = format!("-http-addr=127.0.0.1:{}", near.http);
    wait("`reach list` to show all of it", TEST_TIMEOUT, || {
        let listed = Command::new(causeway())
            .args(["reach", "list", &api])
            .output()
            .unwrap();
        let listed = String::from_utf8_lossy(&listed.stdout).into_owned();
        let row = listed
            .lines()
            .find(|line| line.starts_with("db.service.dc2 "))
            .unwrap_or_default();
        // Two connections succeeded; [`connect`] retried the refused ones.
        let is_whole = row.contains(&format!(" {at} ")) && row.trim_end().ends_with("12M");
        let counts: Vec<u32> = row
            .split_whitespace()
            .skip(4)
            .take(2)
            .filter_map(|n| n.parse().ok())
            .collect();
        let made = matches!(counts[..], [total, refused] if total == refused + 2);
        if is_whole && made {
            Ok(())
        } else {
            Err(listed)
        }
    });

    // A connection survives the restart of both datacenters' gateways.
    let mut stream = wait(
        "a flow that ends at the agent beside the service",
        TEST_TIMEOUT,
        || {
            let mut stream = connect(at, port);
            echo(&mut stream, b"before").unwrap();
            let figures = federation
                .agent("dc2")
                .get("/v1/agent/metrics?format=prometheus")
                .text();
            let open = figures
                .lines()
                .find(|line| line.starts_with("causeway_flows_open") && line.contains("service"));
            open.map(|_| stream).ok_or_else(|| "none".to_owned())
        },
    );
    for name in ["dc1-gateway", "dc2-gateway"] {
        let gateway = federation.node_mut(name);
        gateway.kill();
        stream.write_all(b"meanwhile").unwrap();
        gateway.start();
        let mut answer = [0; 9];
        stream.read_exact(&mut answer).unwrap();
        assert_eq!(&answer, b"meanwhile");
    }

    echo(&mut stream, b"after").unwrap();

    // A node has a virtual address of its own with all exported ports, and keeps it when the agent
    // restarts.
    let near = federation.agent("dc1");
    let node = resolved(near, "dc2-agent.node.dc2.consul.", true);
    resolved(near, "dc2-gateway.node.dc2.consul.", false);
    echo(&mut connect(node, port), b"select 1").unwrap();
    echo(&mut connect(node, further), b"join").unwrap();
    let near = federation.node_mut("dc1-agent");
    near.terminate();
    near.start();
    wait("the address to be served again", TEST_TIMEOUT, || {
        let mut stream = TcpStream::connect((node, further)).map_err(|e| e.to_string())?;
        stream.set_read_timeout(Some(TEST_TIMEOUT)).unwrap();
        echo(&mut stream, b"join again").map_err(|e| e.to_string())
    });

    let mut stream = wait("the service's address", TEST_TIMEOUT, || {
        let mut stream = TcpStream::connect((at, port)).map_err(|e| e.to_string())?;
        stream.set_read_timeout(Some(TEST_TIMEOUT)).unwrap();
        echo(&mut stream, b"select 1")
            .map_err(|e| e.to_string())
            .map(|()| stream)
    });

    // Withdrawn exports close open connections and refuse new ones.
    export(&federation, &connect_to("web"));
    let mut byte = [0];
    assert_eq!(
        stream.read(&mut byte).map_err(|e| e.kind()),
        Err(ErrorKind::ConnectionReset)
    );
    let near = federation.agent("dc1");
    wait(
        "the listener to close",
        TEST_TIMEOUT,
        || match TcpStream::connect((at, port)) {
            Err(error) if error.kind() == ErrorKind::ConnectionRefused => Ok(()),
            other => Err(format!("{other:?}")),
        },
    );

    resolved(near, "db.service.dc2.consul.", false);

    // Without a healthy instance, connections are refused at once instead of accepted and dropped.
    let web = resolved(near, "web.service.dc2.consul.", true);
    echo(&mut connect(web, port), b"GET /").unwrap();
    federation
        .agent("dc2")
        .put("/v1/agent/service/deregister/web", "")
        .ok()
        .unwrap();
    wait(
        "connections to be refused",
        TEST_TIMEOUT,
        || match TcpStream::connect((web, port)) {
            Err(error) if error.kind() == ErrorKind::ConnectionRefused => Ok(()),
            other => Err(format!("{other:?}")),
        },
    );
}

/// Agents may have certificates that the servers issued, of an authority that gateways have to
/// learn.
#[test]
fn agents_with_certificates_of_the_servers_reach_other_datacenters() {
    let mut federation = Federation::prepare("reach-issued", 2, 1);
    federation.configure(|node| match node.role {
        NodeKind::Agent => json!({"cert_file": "", "key_file": "", "auto_encrypt": {"tls": true}}),
        NodeKind::Server if node.dc == "dc1" => json!({"auto_encrypt": {"allow_tls": true}}),
        NodeKind::Server => json!({
            "auto_encrypt": {"allow_tls": true},
            "exports": [{"to": "dc1", "services": ["db"], "operations": ["connect"]}],
        }),
        NodeKind::Gateway => json!({}),
    });
    federation.nodes.iter_mut().for_each(Node::start);
    federation.settle();
    let (port, _ends) = service();
    let body = json!({"Name": "db", "Address": "127.0.0.1", "Port": port});
    federation
        .agent("dc2")
        .put("/v1/agent/service/register", &body.to_string())
        .ok()
        .unwrap();
    let at = resolved(federation.agent("dc1"), "db.service.dc2.consul.", true);
    wait("an answer of the service", TEST_TIMEOUT, || {
        let mut stream = TcpStream::connect((at, port)).map_err(|e| e.to_string())?;
        stream.set_read_timeout(Some(TEST_TIMEOUT)).unwrap();
        echo(&mut stream, b"select 1").map_err(|e| e.to_string())
    });
}
