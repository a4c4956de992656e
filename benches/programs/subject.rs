//! Datacenters of Causeway or Consul with TLS and ACLs, and with instances and keys.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use causeway_testkit::harness::{
    Federation, Node, NodeKind, TEST_TIMEOUT, causeway, free_port, pace_until, wait,
};
use causeway_testkit::{recursor, usage};
use serde_json::{Value, json};

pub const MANAGEMENT_TOKEN: &str = "5e0b7a52-6d1c-4f0e-9a53-0d7a4b1f2c3d";
/// The default token of the agents, with which all measured requests are made.
pub const PROGRAM_TOKEN: &str = "0b1c6f0e-3f5d-4f7a-8a59-6c2d9e4b7a10";
const PROGRAM_RULES: &str = r#"
key_prefix "" { policy = "write" }
node_prefix "" { policy = "write" }
service_prefix "" { policy = "write" }
session_prefix "" { policy = "write" }
query_prefix "" { policy = "read" }
agent_prefix "" { policy = "read" }
"#;
pub const INSTANCES_PER_SERVICE: usize = 5;
pub const INSTANCES_PER_NODE: usize = 10;
/// Consul's limit.
pub const OPERATIONS_PER_TRANSACTION: usize = 64;
/// The time over which the use at rest is measured.
const REST: Duration = Duration::from_secs(4);

pub enum Product {
    Causeway,
    Consul(String),
    /// Another build of Causeway.
    Other(PathBuf),
}

impl Product {
    pub fn column(&self) -> &'static str {
        match self {
            Self::Causeway => "causeway",
            Self::Consul(_) => "consul",
            Self::Other(_) => "other",
        }
    }

    pub fn executable(&self) -> &Path {
        match self {
            Self::Causeway => Path::new(causeway()),
            Self::Consul(path) => Path::new(path),
            Self::Other(path) => path,
        }
    }

    pub fn launch(&self, node: &mut Node) {
        match self {
            Self::Causeway => node.start_quietly(),
            Self::Consul(path) => node.start_consul(path, "err"),
            Self::Other(path) => {
                node.program = Some(path.clone());
                node.start_quietly();
            }
        }
    }
}

pub struct Subject<'a> {
    pub product: &'a Product,
    pub column: &'static str,
    pub federation: Federation,
    /// The number of instances, and of keys, in the last datacenter.
    pub size: usize,
    /// The share of a core that all nodes use at rest.
    idle_load: f64,
}

impl<'a> Subject<'a> {
    /// Starts a datacenter for each number of servers. Each has a client agent.
    pub fn start(product: &'a Product, servers: &[usize], size: usize) -> Self {
        let mut federation = Federation::prepare_each("programs", servers);
        match product {
            Product::Consul(_) => configure_consul(&mut federation),
            _ => move_gateways_into_servers(&mut federation),
        }
        let recursor = format!("127.0.0.1:{}", free_port());
        recursor::start(&recursor);
        federation.configure(|_| {
            let token = MANAGEMENT_TOKEN;
            json!({"primary_datacenter": "dc1", "recursors": [recursor], "acl": {
                "enabled": true, "default_policy": "deny", "enable_token_replication": true,
                "tokens": {"master": token, "agent": token, "replication": token, "default": token},
            }})
        });
        for node in &mut federation.nodes {
            product.launch(node);
        }
        federation.settle();
        let mut subject = Self {
            product,
            column: product.column(),
            federation,
            size,
            idle_load: 0.0,
        };
        subject.fill(&format!("dc{}", servers.len()));
        let policy = json!({"Name": "program", "Rules": PROGRAM_RULES});
        subject.manage("/v1/acl/policy", &policy);
        let token = json!({"SecretID": PROGRAM_TOKEN, "Policies": [{"Name": "program"}]});
        subject.manage("/v1/acl/token", &token);
        subject.use_program_token();

        let before = usage::cpu(&subject.pids());
        pace_until(Instant::now() + REST);
        subject.idle_load = (usage::cpu(&subject.pids()) - before) / REST.as_secs_f64();
        subject
    }

    /// The agent that programs ask.
    pub fn agent(&self) -> &Node {
        self.federation.agent("dc1")
    }

    pub fn restart_agent(&mut self) {
        let agent = self.federation.node_mut("dc1-agent");
        agent.kill();
        self.product.launch(agent);
        self.use_program_token();
    }

    /// Runs a load of this many requests, and returns the CPU time of one in microseconds.
    pub fn cost(&self, requests: usize, load: impl FnOnce()) -> f64 {
        let began = Instant::now();
        let ((), cpu) = usage::measured(&self.pids(), load);
        let at_rest = self.idle_load * began.elapsed().as_secs_f64();
        (cpu - at_rest) * 1e6 / requests as f64
    }

    fn pids(&self) -> Vec<u32> {
        self.federation.nodes.iter().map(Node::pid).collect()
    }

    /// Sends a `PUT` with the management token.
    pub fn manage(&self, path: &str, body: &Value) -> Value {
        let body = body.to_string();
        let answer = wait(path, TEST_TIMEOUT, || {
            let agent = self.agent();
            agent.request("PUT", path, MANAGEMENT_TOKEN, &body).ok()
        });
        answer.json().unwrap_or_default()
    }

    fn use_program_token(&self) {
        self.manage("/v1/agent/token/default", &json!({"Token": PROGRAM_TOKEN}));
        let last = self.federation.nodes.last().unwrap();
        let path = format!("/v1/kv/keys/0?dc={}", last.dc);
        wait("a key of the last datacenter", TEST_TIMEOUT, || {
            self.agent().get(&path).ok()
        });
    }

    fn fill(&self, dc: &str) {
        let mut operations = Vec::new();
        for number in 0..self.size {
            let host = number / INSTANCES_PER_NODE;
            let node = format!("node-{host}");
            if number % INSTANCES_PER_NODE == 0 {
                let address = format!("10.1.{}.{}", host / 250, 1 + host % 250);
                let new = json!({"Node": node, "Address": address});
                operations.push(json!({"Node": {"Verb": "set", "Node": new}}));
            }
            let id = format!("instance-{number}");
            let service = json!({
                "ID": id, "Service": format!("service-{}", number / INSTANCES_PER_SERVICE),
                "Address": format!("10.2.{}.{}", number / 250, 1 + number % 250), "Port": 80,
            });
            operations.push(json!({"Service": {"Verb": "set", "Node": node, "Service": service}}));
            let check = json!({
                "Node": node, "CheckID": id, "Name": "alive", "ServiceID": id, "Status": "passing",
            });
            operations.push(json!({"Check": {"Verb": "set", "Check": check}}));
            operations.push(set_key(&format!("keys/{number}")));
        }
        // Consul's watch of a status that no check has is woken by every check.
        let check = json!({"Node": "node-0", "CheckID": "down", "ServiceID": "instance-0", "Name": "down", "Status": "critical"});
        operations.push(json!({"Check": {"Verb": "set", "Check": check}}));
        for batch in operations.chunks(OPERATIONS_PER_TRANSACTION) {
            let agent = self.federation.agent(dc);
            agent
                .put("/v1/txn", &json!(batch).to_string())
                .ok()
                .unwrap();
        }
        let query = json!({"Name": "query", "Service": {"Service": "service-1"}});
        let agent = self.federation.agent(dc);
        let created = agent.request("POST", "/v1/query", "", &query.to_string());
        created.ok().unwrap();
    }
}

/// The operation of a transaction that gives a key a value of 96 bytes.
pub fn set_key(key: &str) -> Value {
    json!({"KV": {"Verb": "set", "Key": key, "Value": "dmFs".repeat(32)}})
}

/// Lets the first server of each datacenter be its gateway, as `federation create` does.
fn move_gateways_into_servers(federation: &mut Federation) {
    for gateway in &federation.nodes {
        if gateway.role != NodeKind::Gateway {
            continue;
        }
        let own = gateway.config();
        let server = federation.node(&format!("{}-server-1", gateway.dc));
        server.edit_config(|config| {
            config["gateway"] = own["gateway"].clone();
            config["gateway"]["cert_file"] = own["cert_file"].clone();
            config["gateway"]["key_file"] = own["key_file"].clone();
        });
    }
    let nodes = &mut federation.nodes;
    nodes.retain(|node| node.role != NodeKind::Gateway);
}

fn configure_consul(federation: &mut Federation) {
    let nodes = &mut federation.nodes;
    nodes.retain(|node| node.role != NodeKind::Gateway);
    let servers = nodes.iter().filter(|node| node.role == NodeKind::Server);
    let wan = Vec::from_iter(servers.map(|node| format!("127.0.0.1:{}", node.wan)));
    for node in nodes {
        node.edit_config(|config| {
            config["verify_outgoing"] = json!(true);
            config["verify_server_hostname"] = json!(true);
            config["retry_interval"] = json!("1s");
            config["performance"] = json!({"raft_multiplier": 1});
            if node.role == NodeKind::Server {
                config["ports"]["serf_wan"] = json!(node.wan);
                config["retry_join_wan"] = json!(wan);
                config["retry_interval_wan"] = json!("1s");
            }
        });
    }
}
