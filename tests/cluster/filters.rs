//! The server that has the data applies `?filter=`.

use std::net::SocketAddr;

use causeway_testkit::harness::{Federation, Node, TEST_TIMEOUT, wait};
use causeway_testkit::wan::Wan;
use causeway_util::percent;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::{Value, json};

const ROWS: usize = 2000;

/// Registers instances with data that does not compress.
fn fill(agent: &Node) {
    let mut rng = StdRng::seed_from_u64(1);
    let mut noise = || format!("{:x}{:x}", rng.random::<u128>(), rng.random::<u128>());
    let rows = Vec::from_iter((0..ROWS).map(|number| {
        let node = format!("n{number}");
        [
            json!({"Node": {"Verb": "set", "Node": {"Node": node, "Address": "192.0.2.1", "Meta": {"a": noise()}}}}),
            json!({"Service": {"Verb": "set", "Node": node, "Service": {"ID": "web", "Service": "web", "Meta": {"a": noise()}}}}),
            json!({"Check": {"Verb": "set", "Check": {"Node": node, "CheckID": "c", "Name": "c", "ServiceID": "web", "Status": "passing", "Output": noise()}}}),
        ]
    }));
    for batch in rows.chunks(20) {
        let body = json!(batch.concat()).to_string();
        wait("a batch", TEST_TIMEOUT, || agent.put("/v1/txn", &body).ok());
    }
}

#[test]
fn only_the_selected_rows_cross_the_link() {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let mut federation = Federation::prepare("filters", 2, 1);
    let listen = SocketAddr::from(([127, 0, 0, 1], federation.node("dc1-gateway").wan));
    let wan = runtime.block_on(Wan::to(listen));
    wan.block_tcp(true);
    federation.configure(|node| match node.name.as_str() {
        "dc1-gateway" => {
            json!({"gateway": {"listen": listen, "lan_port": node.lan, "advertise": [wan.addr]}})
        }
        "dc2-gateway" => {
            json!({"gateway": {"listen": "none", "lan_port": node.lan, "peers": [wan.addr]}})
        }
        _ => json!({}),
    });
    federation.nodes.iter_mut().for_each(Node::start_quietly);
    federation.settle();
    fill(federation.agent("dc1"));

    let agent = federation.agent("dc2");
    let read = |path: &str, filter: &str| {
        let before = wan.udp_bytes();
        let path = format!("/v1/{path}dc=dc1&filter={}", percent::encode(filter, false));
        let list: Value = wait(&path, TEST_TIMEOUT, || agent.get(&path).json());
        let rows = list
            .as_array()
            .map_or_else(|| list.as_object().unwrap().len(), Vec::len);
        let bytes = wan.udp_bytes() - before;
        println!("{path}: {rows} rows, {bytes} bytes");
        (rows, bytes)
    };
    let before = wan.udp_bytes();
    for (path, filter) in [
        ("catalog/service/web?", "Node == n7"),
        (
            "health/service/web?",
            "Node.Node == n7 and Checks.Status == passing",
        ),
        ("catalog/nodes?", "Node == n7 and Datacenter == dc1"),
        ("catalog/services?", "Node == n7"),
        ("health/checks/web?", "Node matches `^n7$`"),
        ("health/state/any?", "not Node != n7"),
    ] {
        assert_eq!(read(path, filter).0, 1, "{path}");
    }
    let selected = wan.udp_bytes() - before;
    // Only the agent knows the datacenter's name.
    let (rows, whole) = read("health/service/web?", "Node.Datacenter == dc1");
    assert_eq!(rows, ROWS);
    assert!(selected < whole / 2, "{selected} of {whole} bytes");

    // A program that has read a list can still get it while the link is cut.
    wan.blackout(true);
    assert_eq!(
        read("health/service/web?stale&", "Node.Datacenter == dc1").0,
        ROWS
    );
}
