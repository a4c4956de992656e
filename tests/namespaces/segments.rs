//! One datacenter in two network segments, with agents in both. The router between them silently
//! drops datagrams of more than 1280 bytes, as a tunnel does, and later all of UDP.

use std::time::{Duration, Instant};

use causeway_testkit::harness::{Federation, Node, NodeKind, TEST_TIMEOUT, pace_until, wait};
use causeway_testkit::lab::{Space, cable};
use serde_json::{Value, json};

/// How long UDP between the segments is blocked. Members exchange their full state over TCP about
/// twice a minute.
const UDP_BLOCK_DURATION: Duration = Duration::from_secs(30);
const AGENTS: usize = 6;
const ROUTER: &str = "
table ip fw {
    counter large { }
    chain forward {
        type filter hook forward priority 0; policy accept;
        ip protocol udp ip length > 1280 counter name large drop
    }
}
";

struct Datacenter {
    // First, so that the processes end before their namespaces are deleted.
    federation: Federation,
    segments: [Space; 2],
    router: Space,
}

impl Datacenter {
    fn new() -> Self {
        let segments = [1, 2].map(|n| Space::new(&format!("hall{n}")));
        let router = Space::router("halls");
        for (n, hall) in segments.iter().enumerate() {
            let net = format!("10.9.{}", n + 1);
            cable(
                hall,
                "lan",
                &format!("{net}.2/24"),
                &router,
                &format!("hall{n}"),
                &format!("{net}.1/24"),
            );
            hall.ip(&format!("route add default via {net}.1"));
        }

        router.nft(ROUTER);
        let mut federation = Federation::prepare("segments", 1, 1);
        let pattern = federation.agent("dc1").config();
        for n in 2..=AGENTS {
            let node = Node::new(
                &format!("agent-{n}"),
                "dc1",
                NodeKind::Agent,
                &federation.dir.0,
            );
            let mut config = pattern.clone();
            node.set_identity(&mut config);
            node.write_config(&config);
            federation.nodes.push(node);
        }

        let server = federation.node("dc1-server-1").serf;
        let mut datacenter = Self {
            federation,
            segments,
            router,
        };
        let places: Vec<usize> = (0..datacenter.federation.nodes.len())
            .map(|n| n % 2)
            .collect();
        let place = |node: &Node| {
            places[datacenter
                .federation
                .nodes
                .iter()
                .position(|n| n.name == node.name)
                .unwrap()]
        };
        datacenter.federation.configure(|node| {
            let own = format!("10.9.{}.2", place(node) + 1);
            json!({"bind_addr": own, "retry_join": [format!("10.9.1.2:{server}")]})
        });
        for n in 0..datacenter.federation.nodes.len() {
            datacenter.start(n);
        }
        datacenter
    }

    fn start(&mut self, n: usize) {
        let node = &mut self.federation.nodes[n];
        self.segments[n % 2].within(|| node.start());
    }

    fn get(&self, n: usize, path: &str) -> Result<Value, String> {
        self.segments[n % 2].within(|| self.federation.nodes[n].get(path).json())
    }

    /// Names and statuses of members, as this node reports them.
    fn members(&self, n: usize) -> Result<Vec<(String, u64)>, String> {
        let all = self.get(n, "/v1/agent/members")?;
        let all = all.as_array().into_iter().flatten();
        Ok(all
            .map(|m| {
                (
                    m["Name"].as_str().unwrap_or_default().to_owned(),
                    m["Status"].as_u64().unwrap_or(0),
                )
            })
            .collect())
    }

    fn running(&self) -> Vec<usize> {
        (0..self.federation.nodes.len())
            .filter(|n| self.federation.nodes[*n].child.is_some())
            .collect()
    }

    fn await_all_alive(&self, within: Duration) {
        for n in self.running() {
            wait(&format!("node {n} to see all"), within, || {
                let members = self.members(n)?;
                let alive = members.iter().filter(|(_, status)| *status == 1).count();
                if alive == self.federation.nodes.len() {
                    Ok(())
                } else {
                    Err(format!("{members:?}"))
                }
            });
        }
    }

    /// Fires `count` events of this name and waits until every node has received all of them.
    fn fire_events(&self, name: &str, count: usize, within: Duration) {
        for n in 0..count {
            let node = &self.federation.nodes[n % 2];
            let answer = self.segments[n % 2]
                .within(|| node.put(&format!("/v1/event/fire/{name}"), &"x".repeat(350)));
            assert_eq!(answer.code, 200, "{}", answer.text());
        }
        for n in self.running() {
            wait(&format!("{name} at node {n}"), within, || {
                let received = self
                    .get(n, &format!("/v1/event/list?name={name}"))?
                    .as_array()
                    .map_or(0, Vec::len);
                if received == count {
                    Ok(())
                } else {
                    Err(format!("{received} of {count}"))
                }
            });
        }
    }
}

pub(crate) fn run() {
    let mut datacenter = Datacenter::new();
    datacenter.await_all_alive(TEST_TIMEOUT);
    // Enough updates to fill gossip packets.
    datacenter.fire_events("small", 60, TEST_TIMEOUT);
    assert_eq!(
        datacenter.router.counted("large"),
        0,
        "datagrams that a path of 1280 bytes does not carry"
    );

    datacenter
        .router
        .nft("insert rule ip fw forward ip protocol udp drop");
    let blocked = Instant::now();
    while blocked.elapsed() < UDP_BLOCK_DURATION {
        for n in datacenter.running() {
            let members = datacenter.members(n).unwrap();
            assert!(
                members.iter().all(|(_, status)| *status == 1),
                "after {:?}: {members:?}",
                blocked.elapsed()
            );
        }
        pace_until(Instant::now() + Duration::from_millis(250));
    }

    datacenter.fire_events("by-tcp", 1, TEST_TIMEOUT);
    // A node's failure in one segment is detected in the other, and so is its return.
    let last = datacenter.federation.nodes.len() - 1;
    let name = datacenter.federation.nodes[last].name.clone();
    datacenter.federation.nodes[last].kill();
    let killed = Instant::now();
    for n in datacenter.running() {
        wait(
            &format!("node {n} to know of the death"),
            TEST_TIMEOUT,
            || {
                let members = datacenter.members(n)?;
                if members.contains(&(name.clone(), 4)) {
                    Ok(())
                } else {
                    Err(format!("{members:?}"))
                }
            },
        );
    }

    println!(
        "no UDP between the halls: a death is known in both after {:?}",
        killed.elapsed()
    );
    datacenter.start(last);
    datacenter.await_all_alive(TEST_TIMEOUT);
}
