//! The systems under test: a datacenter of Causeway or Consul with three servers and several
//! agents.

use std::time::Duration;

use causeway_testkit::harness::{Dir, Federation, Node, NodeKind, wait};
use serde_json::json;

/// Timeout for starting all nodes.
const START_TIMEOUT: Duration = Duration::from_secs(90);

/// A datacenter with three servers and several agents.
pub struct Datacenter {
    federation: Federation,
    consul: Option<String>,
}

impl Datacenter {
    /// A Causeway datacenter.
    pub fn causeway(name: &str, agents: usize) -> Self {
        let mut federation = Federation::prepare(name, 1, 3);
        for n in 2..=agents {
            let node = Node::new(
                &format!("dc1-agent-{n}"),
                "dc1",
                NodeKind::Agent,
                &federation.dir.0,
            );
            let mut config = federation.agent("dc1").config();
            node.set_identity(&mut config);
            node.write_config(&config);
            federation.nodes.push(node);
        }
        federation.configure(|_| json!({"limits": {"http_max_conns_per_client": 19_000}}));
        Self {
            federation,
            consul: None,
        }
    }

    /// A Consul datacenter.
    pub fn consul(bin: &str, name: &str, agents: usize) -> Self {
        let dir = Dir::new(name);
        let mut nodes: Vec<Node> = (1..=3)
            .map(|n| Node::new(&format!("dc1-server-{n}"), "dc1", NodeKind::Server, &dir.0))
            .collect();
        nodes.push(Node::new("dc1-agent", "dc1", NodeKind::Agent, &dir.0));
        for n in 2..=agents {
            nodes.push(Node::new(
                &format!("dc1-agent-{n}"),
                "dc1",
                NodeKind::Agent,
                &dir.0,
            ));
        }
        let servers: Vec<String> = nodes
            .iter()
            .filter(|n| n.role == NodeKind::Server)
            .map(|n| format!("127.0.0.1:{}", n.serf))
            .collect();
        for node in &nodes {
            let mut config = json!({
                "node_name": node.name, "datacenter": "dc1", "data_dir": node.dir.join("data"), "bind_addr": "127.0.0.1",
                "retry_join": servers, "retry_interval": "250ms", "performance": {"raft_multiplier": 1}, "disable_update_check": true,
                "enable_script_checks": true, "limits": {"http_max_conns_per_client": 19_000},
                "ports": {"serf_lan": node.serf, "serf_wan": -1, "http": node.http, "dns": node.dns, "server": node.rpc, "grpc": -1},
            });
            if node.role == NodeKind::Server {
                config["server"] = json!(true);
                config["bootstrap_expect"] = json!(3);
            }
            node.write_config(&config);
        }
        Self {
            federation: Federation { nodes, dir },
            consul: Some(bin.to_owned()),
        }
    }

    /// The column in the table.
    pub fn kind(&self) -> &'static str {
        if self.consul.is_some() {
            "consul"
        } else {
            "causeway"
        }
    }

    /// Starts all processes, and waits until each node knows all others.
    pub fn start(&mut self) {
        let bin = self.consul.clone();
        for node in &mut self.federation.nodes {
            match &bin {
                None => node.start_quietly(),
                Some(bin) => node.start_consul(bin, "err"),
            }
        }
        let size = self.nodes().len();
        for node in self.nodes() {
            wait(&format!("{} to know all", node.name), START_TIMEOUT, || {
                let members = node.get("/v1/agent/members").ok()?.json()?;
                let alive = members
                    .as_array()
                    .map_or(0, |m| m.iter().filter(|m| m["Status"] == 1).count());
                let known = node
                    .get("/v1/catalog/nodes")
                    .ok()?
                    .json()?
                    .as_array()
                    .map_or(0, Vec::len);
                if alive == size && known == size {
                    Ok(())
                } else {
                    Err(format!("{alive} alive, {known} nodes"))
                }
            });
        }
    }

    /// Kills a server, deletes its data and starts it again.
    pub fn renew(&mut self, name: &str) {
        let bin = self.consul.clone();
        let node = self.federation.node_mut(name);
        node.kill();
        std::fs::remove_dir_all(node.dir.join("data")).unwrap();
        match &bin {
            None => node.start_quietly(),
            Some(bin) => node.start_consul(bin, "err"),
        }
    }

    /// All nodes.
    pub fn nodes(&self) -> &[Node] {
        &self.federation.nodes
    }

    /// The last agent, which is killed to measure failure detection.
    pub fn last_mut(&mut self) -> &mut Node {
        self.federation.nodes.last_mut().unwrap()
    }

    /// The first agent.
    pub fn agent(&self) -> &Node {
        self.federation.agent("dc1")
    }

    /// The leader.
    pub fn leader(&self) -> &Node {
        let name = self.federation.leader("dc1");
        self.federation.node(&name)
    }

    /// A follower.
    pub fn follower(&self) -> &Node {
        let leader = self.leader().name.clone();
        self.nodes()
            .iter()
            .find(|n| n.role == NodeKind::Server && n.name != leader)
            .unwrap()
    }

    /// The process IDs of the servers.
    pub fn server_pids(&self) -> Vec<u32> {
        self.nodes()
            .iter()
            .filter(|n| n.role == NodeKind::Server)
            .map(Node::pid)
            .collect()
    }
}
