//! Two datacenters of three machines each, as `federation create` sets them up: every machine is a
//! server and a gateway. Each is restarted, then killed, in turn, while clients in all datacenters
//! read from all datacenters. No read may fail. `SITES=3` sets the number of datacenters.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use causeway_testkit::harness::{
    Federation, Node, NodeKind, TEST_TIMEOUT, http, is_borrowed, pace_until, wait,
};
use serde_json::{Value, json};

/// Interval between the reads of one client.
const READ_INTERVAL: Duration = Duration::from_millis(200);

/// Starts machines that are server and gateway, and an agent in each datacenter.
fn machines(datacenters: usize) -> Federation {
    let mut federation = Federation::prepare("turns", datacenters, 3);
    federation
        .nodes
        .retain(|node| node.role != NodeKind::Gateway);
    let certs = federation.dir.0.join("certs");
    let gateways = |is_wanted: &dyn Fn(&Node) -> bool| -> Vec<String> {
        let servers = federation
            .nodes
            .iter()
            .filter(|node| node.role == NodeKind::Server && is_wanted(node));
        servers
            .map(|node| format!("127.0.0.1:{}", node.wan))
            .collect()
    };
    federation.configure(|node| {
        let colleagues = federation.nodes.iter().filter(|other| other.dc == node.dc && other.name != node.name);
        let join: Vec<String> = colleagues.map(|other| format!("127.0.0.1:{}", other.serf)).collect();
        if node.role != NodeKind::Server {
            return json!({ "retry_join": join });
        }
        let file = |suffix: &str| certs.join(format!("{}-gateway-consul-0{suffix}.pem", node.dc));
        let gateway = json!({
            "listen": format!("127.0.0.1:{}", node.wan),
            "lan_port": node.lan,
            "peers": gateways(&|other| other.dc != node.dc),
            "cert_file": file(""),
            "key_file": file("-key"),
        });
        json!({ "retry_join": join, "autopilot": { "server_stabilization_time": "1s" }, "gateway": gateway })
    });
    federation.extend_rpc_timeouts();
    federation.nodes.iter_mut().for_each(Node::start_quietly);
    federation.settle();
    federation
}

/// Waits until three servers of a datacenter are healthy voters, and each is linked to all other
/// datacenters.
fn well(federation: &Federation, datacenter: &str) {
    wait(
        &format!("three healthy servers in {datacenter}"),
        TEST_TIMEOUT,
        || {
            let answer = federation
                .agent(datacenter)
                .get("/v1/operator/autopilot/health");
            let health: Value = serde_json::from_str(&answer.text()).map_err(|e| e.to_string())?;
            let servers = health["Servers"].as_array().into_iter().flatten();
            let healthy = servers
                .filter(|server| server["Voter"] == true && server["Healthy"] == true)
                .count();
            if healthy == 3 {
                Ok(())
            } else {
                Err(health.to_string())
            }
        },
    );
    for node in federation
        .nodes
        .iter()
        .filter(|node| node.role == NodeKind::Server && node.dc == datacenter)
    {
        wait(&format!("{} to be linked", node.name), TEST_TIMEOUT, || {
            let datacenters = node.get("/v1/federation/sites").json()?;
            let is_direct = |dc: &Value| matches!(dc["Path"].as_str(), Some("quic" | "tcp"));
            let linked = |dc: &Value| dc["Local"] == true || is_direct(dc) && !is_borrowed(dc);
            if datacenters
                .as_array()
                .is_some_and(|all| all.iter().all(linked))
            {
                Ok(())
            } else {
                Err(datacenters.to_string())
            }
        });
    }
}

/// Starts clients that read from each datacenter through each agent.
fn readers(
    federation: &Federation,
    stop: &Arc<AtomicBool>,
) -> Vec<JoinHandle<(usize, Vec<String>)>> {
    let agents: Vec<(String, u16)> = federation
        .nodes
        .iter()
        .filter(|node| node.role == NodeKind::Agent)
        .map(|node| (node.dc.clone(), node.http))
        .collect();
    let pairs = agents
        .iter()
        .flat_map(|from| agents.iter().map(move |to| (from.clone(), to.0.clone())));
    let start = |((from, port), to): ((String, u16), String)| {
        let stop = Arc::clone(stop);
        std::thread::spawn(move || {
            let path = format!("/v1/kv/there?raw&dc={to}");
            let mut reads = 0;
            let mut failed = Vec::new();
            while !stop.load(Ordering::SeqCst) {
                let began = Instant::now();
                let answer = http::request(port, "GET", &path, b"");
                reads += 1;
                if answer.code != 200 || answer.body != b"value" {
                    failed.push(format!(
                        "{from} in {to}, after {:?}: {} {}",
                        began.elapsed(),
                        answer.code,
                        answer.text()
                    ));
                }
                pace_until(began + READ_INTERVAL);
            }
            (reads, failed)
        })
    };
    pairs.map(start).collect()
}

/// Stops and starts a machine, and waits until it follows a leader: the other servers may still
/// report its state from before.
fn restart(machine: &mut Node, killed: bool) {
    if killed {
        machine.kill()
    } else {
        machine.terminate()
    }
    machine.start_quietly();
    wait("the machine to follow a leader", TEST_TIMEOUT, || {
        let answer = machine.get("/v1/kv/there?raw&stale").ok()?;
        if answer.header("x-consul-knownleader") == Some("true") {
            Ok(())
        } else {
            Err(answer.text())
        }
    });
}

#[test]
fn machines_are_restarted_and_killed_in_turn_and_no_read_fails() {
    let datacenters = std::env::var("SITES").map_or(2, |text| text.parse().unwrap());
    let mut federation = machines(datacenters);
    let names: Vec<String> = (1..=datacenters).map(|n| format!("dc{n}")).collect();
    for datacenter in &names {
        wait("a value to read", TEST_TIMEOUT, || {
            federation
                .agent(datacenter)
                .put("/v1/kv/there", "value")
                .ok()
                .map(|_| ())
        });
        well(&federation, datacenter);
    }
    let stop = Arc::new(AtomicBool::new(false));
    let readers = readers(&federation, &stop);
    for killed in [false, true] {
        for datacenter in &names {
            for n in 1..=3 {
                restart(
                    federation.node_mut(&format!("{datacenter}-server-{n}")),
                    killed,
                );
                well(&federation, datacenter);
            }
        }
    }
    stop.store(true, Ordering::SeqCst);
    let (reads, failed): (Vec<usize>, Vec<Vec<String>>) = readers
        .into_iter()
        .map(|reader| reader.join().unwrap())
        .unzip();
    let failed = failed.concat();
    assert!(
        failed.is_empty(),
        "{} of {} reads failed: {failed:#?}",
        failed.len(),
        reads.iter().sum::<usize>()
    );
    println!("{} reads, none failed", reads.iter().sum::<usize>());
}
