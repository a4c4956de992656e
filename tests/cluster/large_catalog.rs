//! Lists of a large catalog, requested by many clients at once: the leader keeps its leadership,
//! writes and DNS continue.

use std::sync::atomic::{AtomicBool, Ordering};

use causeway_testkit::harness::http::Answer;
use causeway_testkit::harness::{Federation, Node, StopOnDrop, TEST_TIMEOUT, wait};
use hickory_proto::rr::RecordType;
use serde_json::{Value, json};

const NODES: usize = 60;
/// Instances on each node, each with one check.
const INSTANCES_PER_NODE: usize = 50;
const SERVICES: usize = 1000;
/// Concurrent clients of each list.
const CLIENTS: usize = 50;

/// Registers `NODES * EACH` instances of `SERVICES` services.
fn fill(server: &Node) {
    let txn = |ops: Vec<Value>| {
        server
            .put("/v1/txn", &Value::Array(ops).to_string())
            .ok()
            .unwrap()
    };
    for n in 0..NODES {
        let node = format!("node-{n}");
        let ids = (0..INSTANCES_PER_NODE).map(|i| format!("s{}", n * INSTANCES_PER_NODE + i));
        let service = |(i, id): (usize, String)| {
            let name = format!("service-{}", (n * INSTANCES_PER_NODE + i) % SERVICES);
            let service = json!({"ID": id, "Service": name, "Port": 80, "Tags": ["v1", "blue"], "Meta": {"team": "a"}});
            json!({"Service": {"Verb": "set", "Node": node, "Service": service}})
        };
        let check = |id: String| {
            let check = json!({
                "Node": node, "CheckID": format!("c-{id}"), "Name": "alive", "Status": "passing", "ServiceID": id,
                "Output": "HTTP GET http://127.0.0.1:80/health: 200 OK",
            });
            json!({"Check": {"Verb": "set", "Check": check}})
        };
        let address = format!("10.1.{}.{}", n / 250, n % 250 + 1);
        let own = json!({"Node": {"Verb": "set", "Node": {"Node": node, "Address": address}}});
        txn(std::iter::once(own)
            .chain(ids.clone().enumerate().map(service))
            .collect());
        txn(ids.map(check).collect());
    }
}

fn term(server: &Node) -> String {
    wait("the term", TEST_TIMEOUT, || {
        let all = server.get("/v1/agent/self").json()?;
        all["Stats"]["raft"]["term"]
            .as_str()
            .map(str::to_owned)
            .ok_or_else(|| all["Stats"].to_string())
    })
}

/// Sends all requests concurrently.
fn at_once(node: &Node, paths: &[String]) -> Vec<Answer> {
    std::thread::scope(|scope| {
        let requests: Vec<_> = paths
            .iter()
            .map(|path| scope.spawn(move || node.get(path)))
            .collect();
        requests
            .into_iter()
            .map(|answer| answer.join().unwrap())
            .collect()
    })
}

#[test]
fn lists_of_a_large_catalog_cost_nobody_the_leader() {
    let mut federation = Federation::prepare("lists", 1, 3);
    // Consul's default multiplier: it tolerates pauses of two seconds, so that only the lists could
    // cost the leadership.
    federation.configure(|_| json!({ "performance": { "raft_multiplier": 5 } }));
    federation.extend_rpc_timeouts();
    for node in &mut federation.nodes {
        node.start_quietly();
    }
    federation.settle();
    let leader = federation.leader("dc1");

    // The requests go to the leader itself, which serves them beside Raft.
    let server = federation.node(&leader);
    fill(server);
    assert_eq!(
        server
            .lookup("service-1.service.consul.", RecordType::A)
            .answers
            .len(),
        3
    );
    let before = term(server);
    let over = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let others = scope.spawn(|| {
            let mut rounds = 0;
            while !over.load(Ordering::Relaxed) || rounds == 0 {
                let written = server.put("/v1/kv/beside", "x");
                assert_eq!(
                    written.code,
                    200,
                    "a write beside the lists: {}",
                    written.text()
                );
                let named = server
                    .dig("service-1.service.consul.", RecordType::A)
                    .unwrap();
                assert_eq!(named.answers.len(), 3, "DNS beside the lists");
                rounds += 1;
                causeway_testkit::harness::poll_delay();
            }
        });
        let ends = StopOnDrop(&over);
        for path in [
            "/v1/internal/ui/services",
            "/v1/internal/ui/nodes",
            "/v1/internal/ui/catalog-overview",
            "/v1/catalog/services",
            "/v1/catalog/nodes",
            "/v1/health/state/any",
        ] {
            // Identical requests, which can be coalesced, then requests that all differ.
            let filtered = (0..4).map(|n| format!("{path}?stale&filter=Node%20!=%20none{n}"));
            let filtered: Vec<_> = filtered.filter(|_| path.ends_with("nodes")).collect();
            for paths in [vec![path.to_owned(); CLIENTS], filtered] {
                let mut answered = 0;
                for answer in at_once(server, &paths) {
                    match answer.code {
                        200 => answered += 1,
                        // Refused, with a reason.
                        429 | 500 => assert!(
                            answer.header("x-causeway-reason").is_some(),
                            "{path}: {}",
                            answer.text()
                        ),
                        code => panic!("{path}: {code} {}", answer.text()),
                    }
                }
                println!("{path}: {answered} of {} answered", paths.len());
            }
            assert_eq!(term(server), before, "{path} cost the leader its place");
        }
        drop(ends);
        others.join().unwrap();
    });
    assert_eq!(federation.leader("dc1"), leader);

    let counted = server.get("/v1/internal/ui/services").json().unwrap();
    let one = counted
        .as_array()
        .unwrap()
        .iter()
        .find(|s| s["Name"] == "service-7")
        .unwrap();
    assert_eq!(
        (&one["InstanceCount"], &one["ChecksPassing"]),
        (&json!(3), &json!(3)),
        "{one}"
    );
}
