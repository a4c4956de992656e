//! The datacenters under test, with access control, and what their servers use.

use std::net::SocketAddr;
use std::process::Command;
use std::time::{Duration, Instant};

use causeway_testkit::harness::{Federation, Node, NodeKind, http, wait};
use causeway_testkit::wan::Wan;
use serde_json::{Value, json};
use tokio::runtime::Runtime;

pub const TIMEOUT: Duration = Duration::from_secs(180);
pub const ROOT: &str = "9f2b7c1e-0000-4000-8000-000000000001";

/// Causeway or Consul. All data is in dc1.
pub struct Subject {
    pub federation: Federation,
    consul: Option<String>,
    /// The link of Causeway. That of Consul ends at the server's own port.
    wan: Option<Wan>,
}

/// The cost of some work to the servers of dc1.
pub struct Cost {
    pub seconds: f64,
    pub cpu_ms: f64,
    /// In both directions at their RPC ports, without the headers of TCP and IP.
    pub kb: f64,
    /// The same for the link to dc2.
    pub link_kb: f64,
}

impl Subject {
    /// Starts these numbers of servers, and so many agents in each datacenter.
    pub fn start(
        runtime: &Runtime,
        consul: Option<String>,
        servers: &[usize],
        agents: usize,
    ) -> Self {
        let mut federation = Federation::prepare_each("agents", servers);
        for dc in (1..=servers.len()).map(|n| format!("dc{n}")) {
            for n in 2..=agents {
                let node = Node::new(
                    &format!("{dc}-agent-{n}"),
                    &dc,
                    NodeKind::Agent,
                    &federation.dir.0,
                );
                let mut config = federation.agent(&dc).config();
                node.set_identity(&mut config);
                node.write_config(&config);
                federation.nodes.push(node);
            }
        }
        let tokens = json!({"master": ROOT, "agent": ROOT, "replication": ROOT});
        federation.configure(|_| {
            let acl = json!({"enabled": true, "default_policy": "deny", "enable_token_replication": true, "tokens": tokens});
            json!({"primary_datacenter": "dc1", "acl": acl, "retry_interval": "250ms", "enable_script_checks": false})
        });

        let mut wan = None;
        if consul.is_some() {
            federation
                .nodes
                .retain(|node| node.role != NodeKind::Gateway);
            let hub = format!("127.0.0.1:{}", federation.nodes[0].wan);
            for node in &federation.nodes {
                node.edit_config(|config| {
                    config["verify_outgoing"] = json!(true);
                    config["dns_config"] = json!({"use_cache": true});
                    config["performance"] = json!({"raft_multiplier": 1});
                    if node.role == NodeKind::Server {
                        config["ports"]["serf_wan"] = json!(node.wan);
                        config["retry_join_wan"] = json!([hub]);
                        config["retry_interval_wan"] = json!("250ms");
                    }
                });
            }
        } else if servers.len() > 1 {
            let hub = federation.node("dc1-gateway");
            let link =
                wan.insert(runtime.block_on(Wan::to(SocketAddr::from(([127, 0, 0, 1], hub.wan)))));
            hub.edit_config(|config| config["gateway"]["advertise"] = json!([link.addr]));
            federation.node("dc2-gateway").edit_config(|config| {
                config["gateway"]["listen"] = json!("none");
                config["gateway"]["peers"] = json!([link.addr]);
            });
        }
        for node in &mut federation.nodes {
            match &consul {
                Some(consul) => node.start_consul(consul, "err"),
                None => node.start_quietly(),
            }
        }

        let subject = Self {
            federation,
            consul,
            wan,
        };
        let rules = r#"service_prefix "" { policy = "read" } node_prefix "" { policy = "read" }"#;
        subject.put("/v1/acl/policy", &json!({"Name": "read", "Rules": rules}));
        let token = json!({"Token": subject.create_token()}).to_string();
        for node in &subject.federation.nodes {
            wait("an agent to read dc1", TIMEOUT, || {
                node.request("PUT", "/v1/agent/token/default", ROOT, &token)
                    .ok()?;
                let servers = node.get("/v1/health/service/consul?dc=dc1").json()?;
                servers.get(0).map(|_| ()).ok_or("no servers".to_owned())
            });
        }
        subject
    }

    /// The column in the table.
    pub fn kind(&self) -> &'static str {
        self.consul.as_ref().map_or("causeway", |_| "consul")
    }

    pub fn nodes(&self, dc: &str, role: NodeKind) -> Vec<&Node> {
        let nodes = self.federation.nodes.iter();
        nodes
            .filter(|node| node.dc == dc && node.role == role)
            .collect()
    }

    pub fn put(&self, path: &str, body: &Value) -> http::Answer {
        let server = &self.federation.nodes[0];
        wait(path, TIMEOUT, || {
            server.request("PUT", path, ROOT, &body.to_string()).ok()
        })
    }

    /// The index of a service. The tag keeps the response short.
    pub fn index(&self, service: &str) -> u64 {
        let path = format!("/v1/health/service/{service}?tag=none");
        wait(&path, TIMEOUT, || {
            self.federation.nodes[0]
                .request("GET", &path, ROOT, "")
                .ok()
        })
        .index()
    }

    /// Returns the secret of a new token that reads all services and nodes.
    pub fn create_token(&self) -> String {
        let token = self.put("/v1/acl/token", &json!({"Policies": [{"Name": "read"}]}));
        token.json().unwrap()["SecretID"]
            .as_str()
            .unwrap()
            .to_owned()
    }

    /// Registers an instance on a node of its own, or changes its check.
    pub fn register(&self, service: &str, instance: usize, is_healthy: bool) {
        let status = if is_healthy { "passing" } else { "critical" };
        let body = json!({
            "Node": format!("{service}-{instance}"), "Address": "192.0.2.1",
            "Service": {"ID": service, "Service": service, "Port": 8080, "Tags": ["production", "v1.2.3"]},
            "Check": {"CheckID": "http", "Name": "HTTP on port 8080", "ServiceID": service, "Status": status,
                      "Output": "HTTP GET http://192.0.2.1:8080/health: 200 OK Output: all dependencies are reachable"},
        });
        self.put("/v1/catalog/register", &body);
    }

    /// Restarts 500 instances one after the other, at 100 changes a second.
    pub fn rolling_restart(&self, service: &str) {
        let began = Instant::now();
        for step in 0..1000_u16 {
            let due = Duration::from_millis(10) * u32::from(step);
            std::thread::sleep(due.saturating_sub(began.elapsed()));
            self.register(service, usize::from(step / 2), step % 2 == 1);
        }
    }

    pub fn cost(&self, work: impl FnOnce()) -> Cost {
        let servers = self.nodes("dc1", NodeKind::Server);
        let sum =
            |metric: fn(&Node) -> f64| servers.iter().map(|server| metric(server)).sum::<f64>();
        let link = || self.wan.as_ref().map(|wan| wan.udp_bytes() as f64 / 1e3);
        let before = (sum(rpc_kb), link(), sum(cpu_ms), Instant::now());
        work();
        let (seconds, cpu_ms) = (before.3.elapsed().as_secs_f64(), sum(cpu_ms) - before.2);
        let kb = sum(rpc_kb) - before.0;
        let link_kb = link().zip(before.1).map_or(kb, |(now, then)| now - then);
        Cost {
            seconds,
            cpu_ms,
            kb,
            link_kb,
        }
    }

    /// The cost of one second in which nothing happens.
    pub fn idle(&self) -> Cost {
        let all = self.cost(|| std::thread::sleep(Duration::from_millis(4500)));
        Cost {
            seconds: 1.0,
            cpu_ms: all.cpu_ms / all.seconds,
            kb: all.kb / all.seconds,
            link_kb: all.link_kb / all.seconds,
        }
    }

    /// CPU milliseconds for creating a token, beyond the `idle` cost.
    pub fn token_cpu_ms(&self, idle: &Cost) -> f64 {
        let cost = self.cost(|| {
            for _ in 0..100 {
                self.create_token();
                std::thread::sleep(Duration::from_millis(20));
            }
        });
        (cost.cpu_ms - idle.cpu_ms * cost.seconds) / 100.0
    }
}

fn cpu_ms(node: &Node) -> f64 {
    causeway_testkit::usage::cpu(&[node.pid()]) * 1e3
}

/// The traffic of the open connections to a server.
fn rpc_kb(node: &Node) -> f64 {
    let filter = format!("sport = :{}", node.rpc);
    let output = Command::new("ss").args(["-tinH", &filter]).output();
    let text = String::from_utf8(output.expect("ss is missing: install iproute2").stdout).unwrap();
    let counts = ["bytes_acked:", "bytes_received:"]
        .into_iter()
        .flat_map(|name| text.split(name).skip(1));
    let counts = counts.filter_map(|rest| rest.split_whitespace().next()?.parse::<f64>().ok());
    counts.sum::<f64>() / 1e3
}

/// Calls `work` with each number below `count`, on several threads.
pub fn in_parallel<T: Send>(count: usize, work: impl Fn(usize) -> T + Sync) -> Vec<T> {
    const THREADS: usize = 16;
    let work = &work;
    std::thread::scope(|scope| {
        let part = |first| {
            scope.spawn(move || {
                (first..count)
                    .step_by(THREADS)
                    .map(work)
                    .collect::<Vec<_>>()
            })
        };
        let parts: Vec<_> = (0..THREADS).map(part).collect();
        parts
            .into_iter()
            .flat_map(|part| part.join().unwrap())
            .collect()
    })
}
