//! The systems under test: two datacenters of Causeway or Consul, in two network namespaces.

use std::net::{IpAddr, UdpSocket};
use std::time::Duration;

use causeway_testkit::bare::Bare;
use causeway_testkit::harness::{Dir, Federation, Node, NodeKind, causeway, signal, wait};
use causeway_testkit::lab::{Pair, Space};
use causeway_testkit::usage;
use serde_json::{Value, json};

use crate::reads;

/// The one-way latency of the link.
pub const ONE_WAY_DELAY: Duration = Duration::from_millis(40);
/// Timeout for starting, linking and recovering.
const START_TIMEOUT: Duration = Duration::from_secs(90);

/// A column of the table.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    Causeway,
    Consul,
}

impl Kind {
    /// The column header.
    pub fn name(self) -> &'static str {
        match self {
            Self::Causeway => "causeway",
            Self::Consul => "consul",
        }
    }
}

/// Two federated datacenters.
pub struct Subject {
    // Before `pair`, so that processes end before their network namespaces are removed.
    federation: Federation,
    pub pair: Pair,
    consul: Option<String>,
}

fn side(dc: &str) -> usize {
    usize::from(dc != "dc1")
}

impl Subject {
    /// Two Causeway datacenters with a server, an agent and several gateways each. The gateways in
    /// dc2 connect to those in dc1.
    pub fn causeway(name: &str, gateways: usize) -> Self {
        let mut federation = Federation::prepare(name, 2, 1);
        for dc in ["dc1", "dc2"] {
            for n in 2..=gateways {
                let node = Node::new(
                    &format!("{dc}-gateway-{n}"),
                    dc,
                    NodeKind::Gateway,
                    &federation.dir.0,
                );
                let mut config = federation.node(&format!("{dc}-gateway")).config();
                node.set_identity(&mut config);
                config["retry_join"] = json!([format!(
                    "127.0.0.1:{}",
                    federation.node(&format!("{dc}-server-1")).serf
                )]);
                config["gateway"]["lan_port"] = json!(node.lan);
                node.write_config(&config);
                federation.nodes.push(node);
            }
        }
        let gateways = || {
            federation
                .nodes
                .iter()
                .filter(|n| n.role == NodeKind::Gateway)
        };
        let at = |node: &Node| format!("{}:{}", Pair::ADDRESSES[side(&node.dc)], node.wan);
        let hubs: Vec<String> = gateways().filter(|n| n.dc == "dc1").map(at).collect();
        for node in gateways() {
            let mut config = node.config();
            config["gateway"]["listen"] = json!(at(node));
            config["gateway"]["peers"] = if node.dc == "dc1" {
                json!([])
            } else {
                json!(hubs)
            };
            node.write_config(&config);
        }
        Self {
            federation,
            pair: Pair::new(&format!("{name}-"), ONE_WAY_DELAY),
            consul: None,
        }
    }

    /// Two Consul datacenters: a server and an agent in dc1, several servers and an agent in dc2.
    /// The servers join a WAN pool.
    pub fn consul(bin: &str, name: &str, servers: usize) -> Self {
        let dir = Dir::new(name);
        let mut nodes = Vec::new();
        for (dc, servers) in [("dc1", 1), ("dc2", servers)] {
            for s in 1..=servers {
                nodes.push(Node::new(
                    &format!("{dc}-server-{s}"),
                    dc,
                    NodeKind::Server,
                    &dir.0,
                ));
            }
            nodes.push(Node::new(
                &format!("{dc}-agent"),
                dc,
                NodeKind::Agent,
                &dir.0,
            ));
        }

        for node in &nodes {
            let own = Pair::ADDRESSES[side(&node.dc)];
            let among = |own: bool| {
                nodes
                    .iter()
                    .filter(move |n| (n.dc == node.dc) == own && n.name != node.name)
            };
            let lan: Vec<String> = among(true).map(|n| format!("{own}:{}", n.serf)).collect();
            let mut config = json!({
                "node_name": node.name, "datacenter": node.dc, "data_dir": node.dir.join("data"), "bind_addr": own,
                "client_addr": "127.0.0.1", "retry_join": lan, "retry_interval": "250ms", "disable_update_check": true,
                "performance": {"raft_multiplier": 1}, "limits": {"http_max_conns_per_client": 1000},
                "ports": {"serf_lan": node.serf, "serf_wan": if node.role == NodeKind::Server { json!(node.wan) } else { json!(-1) },
                          "http": node.http, "dns": node.dns, "server": node.rpc, "grpc": -1},
            });
            if node.role == NodeKind::Server {
                let other = Pair::ADDRESSES[1 - side(&node.dc)];
                let wan: Vec<String> = among(false)
                    .filter(|n| n.role == NodeKind::Server)
                    .map(|n| format!("{other}:{}", n.wan))
                    .collect();
                config["server"] = json!(true);
                config["bootstrap_expect"] = json!(
                    nodes
                        .iter()
                        .filter(|n| n.dc == node.dc && n.role == NodeKind::Server)
                        .count()
                );
                config["retry_join_wan"] = json!(wan);
                config["retry_interval_wan"] = json!("250ms");
            }
            node.write_config(&config);
        }
        let pair = Pair::new(&format!("{name}-"), ONE_WAY_DELAY);
        Self {
            federation: Federation { nodes, dir },
            pair,
            consul: Some(bin.to_owned()),
        }
    }

    /// The column in the table.
    pub fn kind(&self) -> Kind {
        if self.consul.is_some() {
            Kind::Consul
        } else {
            Kind::Causeway
        }
    }

    fn space(&self, dc: &str) -> &Space {
        &self.pair.datacenters[side(dc)]
    }

    /// Runs a function in the network namespace of a datacenter.
    pub fn within<T: Send>(&self, dc: &str, work: impl FnOnce() -> T + Send) -> T {
        self.space(dc).within(work)
    }

    /// A node by name.
    pub fn node(&self, name: &str) -> &Node {
        self.federation.node(name)
    }

    /// Sets a key in the configuration of the servers of a datacenter. Call it before the start or
    /// a reload.
    pub fn configure(&self, dc: &str, key: &str, value: &Value) {
        for node in self
            .federation
            .nodes
            .iter()
            .filter(|n| n.dc == dc && n.role == NodeKind::Server)
        {
            let mut config = node.config();
            config[key] = value.clone();
            node.write_config(&config);
        }
    }

    /// Starts all processes, and waits until both datacenters list all nodes of each other.
    pub fn start(&mut self) {
        let names: Vec<String> = self
            .federation
            .nodes
            .iter()
            .map(|n| n.name.clone())
            .collect();
        for name in &names {
            self.launch(name);
        }
        self.await_links();
    }

    /// Starts a node without waiting for it.
    pub fn launch(&mut self, name: &str) {
        let bin = self.consul.clone();
        let node = self.federation.node_mut(name);
        let space = &self.pair.datacenters[side(&node.dc)];
        space.within(|| match bin {
            None => node.start_quietly(),
            Some(bin) => node.start_consul(&bin, "err"),
        });
    }

    /// Registers a service at the agent of a node, with a loopback address.
    pub fn register(&self, node: &str, name: &str, port: u16) {
        let node = self.node(node);
        let service = json!({"Name": name, "Address": "127.0.0.1", "Port": port}).to_string();
        self.within(&node.dc, || {
            node.put("/v1/agent/service/register", &service)
        })
        .ok()
        .unwrap();
    }

    /// Makes the servers of a datacenter reload their configuration.
    pub fn reload(&self, dc: &str) {
        for server in self
            .federation
            .nodes
            .iter()
            .filter(|n| n.dc == dc && n.role == NodeKind::Server)
        {
            self.within(dc, || server.put("/v1/agent/reload", ""))
                .ok()
                .unwrap();
        }
    }

    /// Revokes a certificate.
    pub fn revoke(&self, certificate: &str) {
        let mut command = std::process::Command::new(causeway());
        command
            .args(["tls", "cert", "revoke", certificate])
            .current_dir(self.federation.dir.0.join("certs"));
        assert!(
            command.output().unwrap().status.success(),
            "{certificate} is not revoked"
        );
    }

    /// Sends SIGTERM, and waits for the process to exit.
    pub fn terminate(&mut self, name: &str) {
        self.federation.node_mut(name).terminate();
    }

    /// Sends SIGKILL.
    pub fn kill(&mut self, name: &str) {
        self.federation.node_mut(name).kill();
    }

    /// Restarts a killed node, and waits until all links are up.
    pub fn restart(&mut self, name: &str) {
        self.launch(name);
        self.await_links();
    }

    /// Waits until both datacenters list all nodes of each other, and all gateways are linked.
    pub fn await_links(&self) {
        let nodes = &self.federation.nodes;
        for from in ["dc1", "dc2"] {
            let agent = self.federation.agent(from);
            for to in ["dc1", "dc2"] {
                let expected = nodes
                    .iter()
                    .filter(|n| n.dc == to && n.child.is_some())
                    .count();
                wait(
                    &format!("{} {from} to see all of {to}", self.kind().name()),
                    START_TIMEOUT,
                    || {
                        let found = self
                            .within(from, || agent.get(&format!("/v1/catalog/nodes?dc={to}")))
                            .json()?;
                        let own = |n: &Value| {
                            nodes
                                .iter()
                                .any(|own| Some(own.name.as_str()) == n["Node"].as_str())
                        };
                        match found
                            .as_array()
                            .map_or(0, |n| n.iter().filter(|n| own(n)).count())
                        {
                            n if n >= expected => Ok(()),
                            n => Err(format!("{n} of {expected}")),
                        }
                    },
                );
            }
        }
        for gateway in nodes.iter().filter(|n| n.role == NodeKind::Gateway) {
            wait(
                &format!("{} to be linked", gateway.name),
                START_TIMEOUT,
                || self.linked(gateway),
            );
        }
        for server in nodes
            .iter()
            .filter(|n| self.consul.is_some() && n.role == NodeKind::Server)
        {
            wait(
                &format!("{} to see all servers", server.name),
                START_TIMEOUT,
                || self.wan_alive(server),
            );
        }
    }

    fn linked(&self, gateway: &Node) -> Result<(), String> {
        let datacenters = self
            .within(&gateway.dc, || gateway.get("/v1/federation/sites"))
            .json()?;
        let other = if gateway.dc == "dc1" { "dc2" } else { "dc1" };
        let datacenter = datacenters
            .as_array()
            .and_then(|s| s.iter().find(|s| s["Datacenter"] == other));
        match datacenter.and_then(|s| s["State"].as_str()) {
            Some("linked") => Ok(()),
            state => Err(format!("{state:?}")),
        }
    }

    fn wan_alive(&self, server: &Node) -> Result<(), String> {
        let members = self
            .within(&server.dc, || server.get("/v1/agent/members?wan=1"))
            .json()?;
        let alive = members
            .as_array()
            .map_or(0, |m| m.iter().filter(|m| m["Status"] == 1).count());
        let all = self
            .federation
            .nodes
            .iter()
            .filter(|n| n.role == NodeKind::Server)
            .count();
        if alive == all {
            Ok(())
        } else {
            Err(format!("{alive} of {all} servers"))
        }
    }

    /// Whether dc1 has detected that dc2 is unreachable, by the gateway's list of datacenters or
    /// Consul's list of WAN members.
    pub fn knows_dead(&self) -> bool {
        match self.consul {
            None => self.linked(self.node("dc1-gateway")).is_err(),
            Some(_) => self.wan_alive(self.node("dc1-server-1")).is_err(),
        }
    }

    /// Sends SIGSTOP or SIGCONT to all processes of a datacenter.
    pub fn freeze(&self, dc: &str, on: bool) {
        for child in self
            .federation
            .nodes
            .iter()
            .filter(|n| n.dc == dc)
            .filter_map(|n| n.child.as_ref())
        {
            signal(child, if on { "STOP" } else { "CONT" });
        }
    }

    /// The memory of all processes of a datacenter, in MB.
    pub fn memory(&self, dc: &str) -> f64 {
        usage::rss_kb(&self.pids(dc)) / 1024.0
    }

    /// The running processes of a datacenter.
    pub fn pids(&self, dc: &str) -> Vec<u32> {
        self.federation
            .nodes
            .iter()
            .filter(|n| n.dc == dc && n.child.is_some())
            .map(Node::pid)
            .collect()
    }

    /// Registers services with one instance each in dc2.
    pub fn fill(&self, names: &[String]) {
        self.fill_in("dc2", names);
    }

    /// Registers services with one instance each in a datacenter.
    pub fn fill_in(&self, dc: &str, names: &[String]) {
        let server = self.node(&format!("{dc}-server-1"));
        let register = &|name: &str, node_too: bool| {
            let check = format!("c-{name}");
            let body = json!({
                "Node": "ext", "Address": "10.9.0.1", "SkipNodeUpdate": !node_too,
                "Service": {"ID": name, "Service": name, "Address": "10.9.0.2", "Port": 80},
                "Check": {"Node": "ext", "CheckID": check, "Name": "c", "Status": "passing", "ServiceID": name},
            });
            wait("a registration", START_TIMEOUT, || {
                server
                    .put("/v1/catalog/register", &body.to_string())
                    .ok()
                    .map(|_| ())
            });
        };
        self.within(dc, || {
            register(&names[0], true);
            std::thread::scope(|scope| {
                for part in names.chunks(names.len().div_ceil(8)) {
                    scope.spawn(move || part.iter().for_each(|name| register(name, false)));
                }
            });
        });
    }

    /// The current round trip of a UDP packet, in ms.
    pub fn round_trip(&self) -> f64 {
        self.through_relays(&["dc2"])
    }

    /// The same through bare processes in these datacenters, of which the last echoes the packet.
    pub fn through_relays(&self, dcs: &[&str]) -> f64 {
        let address = |dc: &str| Pair::ADDRESSES[side(dc)].parse::<IpAddr>().unwrap();
        let mut relays: Vec<Bare> = Vec::new();
        for dc in dcs.iter().rev() {
            let next = relays.last().map(|relay| relay.addr);
            relays.push(self.within(dc, || Bare::relay(address(dc), next)));
        }
        let near = self
            .within("dc1", || UdpSocket::bind((address("dc1"), 0)))
            .unwrap();
        near.connect(relays.last().unwrap().addr).unwrap();
        reads::echo(&near, 25)
    }

    /// The nodes to kill in row 22: gateways, or Consul's followers in dc2.
    pub fn victims(&self) -> Vec<String> {
        let nodes = self.federation.nodes.iter();
        if self.consul.is_none() {
            return nodes
                .filter(|n| n.role == NodeKind::Gateway)
                .map(|n| n.name.clone())
                .collect();
        }
        let leader = wait("a leader of dc2", START_TIMEOUT, || {
            let server = self.node("dc2-server-1");
            let summary = self
                .within("dc2", || server.get("/v1/status/leader"))
                .json()?;
            let port = summary
                .as_str()
                .and_then(|s| s.rsplit_once(':'))
                .and_then(|(_, p)| p.parse::<u16>().ok());
            port.ok_or_else(|| summary.to_string())
        });
        nodes
            .filter(|n| n.dc == "dc2" && n.role == NodeKind::Server && n.rpc != leader)
            .map(|n| n.name.clone())
            .collect()
    }
}
