//! The cost of a transfer to a service of another datacenter, on loopback.
//!
//! The bytes cross two agents and two gateways, or four HAProxies with mutual TLS on each step.

use std::io::{self, BufReader, Read, Write};
use std::net::{Ipv4Addr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::process::{Child, Command};

use causeway_testkit::harness::{Federation, Node, TEST_TIMEOUT, free_port, wait};
use causeway_testkit::table::Table;
use causeway_testkit::usage;
use hickory_proto::rr::{RData, RecordType};
use serde_json::json;

use crate::subject::Product;

const BYTES: u64 = 500_000_000;
const BLOCK_BYTES: usize = 1 << 20;
const SERVICE_IP: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 11);

/// A way to the service, and the processes that carry the bytes.
struct Way {
    column: &'static str,
    entry: SocketAddr,
    pids: Vec<u32>,
}

struct Proxy(Child);

impl Drop for Proxy {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Starts a service that reads all bytes and responds with their number. It ends with the process.
fn start_sink() -> SocketAddr {
    let address = SocketAddr::from((SERVICE_IP, free_port()));
    let listener = TcpListener::bind(address).unwrap();
    std::thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            let mut reader = BufReader::with_capacity(BLOCK_BYTES, &stream);
            let received = io::copy(&mut reader, &mut io::sink()).unwrap_or(0);
            let _ = (&stream).write_all(&received.to_be_bytes());
        }
    });
    address
}

pub fn measure(table: &mut Table, products: &[Product], rounds: usize) {
    let mut federations = Vec::new();
    let mut ways = Vec::new();
    for product in products {
        if !matches!(product, Product::Consul(_)) {
            let (federation, way) = start_gateways(product, start_sink());
            federations.push(federation);
            ways.push(way);
        }
    }
    let (_proxies, way) = start_proxies(&federations[0].dir.0.join("certs"), start_sink());
    ways.push(way);

    for way in ways.iter().cycle().take(rounds * ways.len()) {
        wait("a way to the service", TEST_TIMEOUT, || {
            send(way.entry, 1).map_err(|error| error.to_string())
        });
        let (sent, cpu) = usage::measured(&way.pids, || send(way.entry, BYTES));
        sent.unwrap();
        let cost = cpu * 1e9 / BYTES as f64;
        table.add("Bulk on loopback", "s per GB", false, way.column, cost);
    }
}

fn send(to: SocketAddr, bytes: u64) -> io::Result<()> {
    let mut stream = TcpStream::connect(to)?;
    stream.set_read_timeout(Some(TEST_TIMEOUT))?;
    let block = vec![0; BLOCK_BYTES];
    for start in (0..bytes).step_by(block.len()) {
        let left = usize::try_from(bytes - start).unwrap();
        stream.write_all(&block[..left.min(block.len())])?;
    }
    stream.shutdown(Shutdown::Write)?;
    let mut received = [0; 8];
    stream.read_exact(&mut received)?;
    assert_eq!(u64::from_be_bytes(received), bytes);
    Ok(())
}

fn start_gateways(product: &Product, service: SocketAddr) -> (Federation, Way) {
    let mut federation = Federation::prepare("bulk", 2, 1);
    let export = json!({"to": "dc1", "services": ["sink"], "operations": ["read", "connect"]});
    let server = federation.node("dc2-server-1");
    server.edit_config(|config| config["exports"] = json!([export]));
    let sink = json!({"name": "sink", "address": service.ip(), "port": service.port()});
    let agent = federation.agent("dc2");
    agent.edit_config(|config| config["services"] = json!([sink]));
    for node in &mut federation.nodes {
        product.launch(node);
    }
    let address = wait("a virtual address", TEST_TIMEOUT, || {
        let agent = federation.agent("dc1");
        let reply = agent.dig("sink.virtual.dc2.consul.", RecordType::A)?;
        match reply.answers.as_slice() {
            [RData::A(address)] => Ok(address.0),
            other => Err(format!("{other:?}")),
        }
    });
    let way = Way {
        column: product.column(),
        entry: SocketAddr::from((address, service.port())),
        pids: federation.nodes.iter().map(Node::pid).collect(),
    };
    (federation, way)
}

fn start_proxies(certs: &Path, service: SocketAddr) -> (Vec<Proxy>, Way) {
    let read = |name: &str| std::fs::read_to_string(certs.join(name)).unwrap();
    let both = read("dc1-server-consul-0.pem") + &read("dc1-server-consul-0-key.pem");
    std::fs::write(certs.join("both.pem"), both).unwrap();
    let tls = "ssl crt both.pem ca-file consul-agent-ca.pem verify required";

    let entry = SocketAddr::from((Ipv4Addr::LOCALHOST, free_port()));
    let mut hops = vec![entry.to_string()];
    hops.extend([(); 3].map(|()| format!("127.0.0.1:{} {tls}", free_port())));
    hops.push(service.to_string());
    let mut proxies = Vec::new();
    for (number, step) in hops.windows(2).enumerate() {
        let file = certs.join(format!("haproxy-{number}.cfg"));
        let config = format!(
            "listen bulk\n mode tcp\n timeout connect 60s\n timeout client 60s\n \
             timeout server 60s\n bind {}\n server next {}\n",
            step[0], step[1]
        );
        std::fs::write(&file, config).unwrap();
        let mut haproxy = Command::new("haproxy");
        let child = haproxy.arg("-f").arg(file).current_dir(certs).spawn();
        proxies.push(Proxy(child.expect("haproxy is installed")));
    }
    let way = Way {
        column: "haproxy",
        entry,
        pids: proxies.iter().map(|proxy| proxy.0.id()).collect(),
    };
    (proxies, way)
}
