//! Names, ports, directories and configuration files of `causeway dev`.

use std::net::{Ipv4Addr, TcpListener, UdpSocket};
use std::path::{Path, PathBuf};

use causeway_certs::tls_command::{DevFiles, issue_for_dev};
use serde_json::{Value, json};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// One of three servers.
    Server,
    Gateway,
    Agent,
}

/// A node. Unused ports are 0.
#[derive(Debug, Clone)]
pub struct Node {
    pub name: String,
    pub datacenter: String,
    /// Its directory: `config.json`, `data/`, `log`.
    pub dir: PathBuf,
    pub role: Role,
    /// Port of LAN gossip.
    pub serf: u16,
    /// Port of the HTTP API.
    pub http: u16,
    pub dns: u16,
    /// Port of DNS over TLS and QUIC.
    pub dns_tls: u16,
    /// Port of DNS over HTTPS.
    pub dns_https: u16,
    /// RPC port of a server.
    pub rpc: u16,
    /// LAN RPC port of a gateway.
    pub lan: u16,
    /// Port of a gateway for links.
    pub wan: u16,
}

#[derive(Debug)]
pub struct Datacenter {
    pub name: String,
    /// Three servers, a gateway, an agent.
    pub nodes: Vec<Node>,
}

impl Datacenter {
    pub fn agent(&self) -> &Node {
        &self.nodes[4]
    }
}

#[derive(Debug)]
pub struct Layout {
    pub datacenters: Vec<Datacenter>,
    dir: PathBuf,
}

/// Number of ports reserved for each datacenter.
const PORTS_PER_DATACENTER: u16 = 40;

/// The exports of every datacenter. Without access control, a drain needs a block with `operator`.
/// That block limits other datacenters to what is listed, so the rest is listed, too.
fn exports() -> Value {
    let networks = ["0.0.0.0/0", "::/0", "127.0.0.0/8"];
    json!([
        {"to": "*", "services": ["*"], "operations": ["connect"], "networks": networks},
        {"to": "*", "services": ["*"], "kv": ["*"], "sessions": true, "operations": ["read", "write"]},
        {"to": "*", "methods": ["operator"], "operations": ["read", "write"]},
        {"to": "*", "methods": ["acl", "config", "status"], "operations": ["read"]},
    ])
}

impl Layout {
    /// Assigns names and ports for this many datacenters.
    pub fn make(
        count: usize,
        dir: &Path,
        port_base: u16,
        http: u16,
        dns: u16,
    ) -> Result<Self, String> {
        let last_port = port_base as usize + count * usize::from(PORTS_PER_DATACENTER);
        if last_port > usize::from(u16::MAX) {
            return Err(format!(
                "flag -port-base {port_base} leaves no room for {count} datacenters"
            ));
        }

        let datacenter = |i: usize| {
            let i = u16::try_from(i).unwrap_or(0);
            let name = format!("dc{}", i + 1);
            let mut next = port_base + i * PORTS_PER_DATACENTER;
            let mut port = || {
                next += 1;
                next - 1
            };

            let mut nodes = Vec::new();
            for (role, label) in [
                (Role::Server, "server-1"),
                (Role::Server, "server-2"),
                (Role::Server, "server-3"),
                (Role::Gateway, "gateway"),
                (Role::Agent, "agent"),
            ] {
                let node_name = format!("{name}-{label}");
                let is_agent = role == Role::Agent;
                let is_gateway = role == Role::Gateway;
                nodes.push(Node {
                    dir: dir.join(&name).join(&node_name),
                    name: node_name,
                    datacenter: name.clone(),
                    role,
                    serf: port(),
                    http: if is_agent { http + i } else { port() },
                    dns: if is_agent { dns + i } else { 0 },
                    dns_tls: if is_agent { port() } else { 0 },
                    dns_https: if is_agent { port() } else { 0 },
                    rpc: if role == Role::Server { port() } else { 0 },
                    lan: if is_gateway { port() } else { 0 },
                    wan: if is_gateway { port() } else { 0 },
                });
            }
            Datacenter { name, nodes }
        };
        Ok(Self {
            datacenters: (0..count).map(datacenter).collect(),
            dir: dir.to_owned(),
        })
    }

    /// All nodes.
    pub fn nodes(&self) -> impl Iterator<Item = &Node> {
        self.datacenters.iter().flat_map(|s| &s.nodes)
    }

    /// Names of all datacenters.
    pub fn names(&self) -> Vec<String> {
        self.datacenters.iter().map(|s| s.name.clone()).collect()
    }

    /// Writes directories, certificates, gossip keys and configuration files. Keeps certificates
    /// and keys of an earlier run.
    pub fn write(&self) -> Result<(), String> {
        let certs = self.dir.join("certs");
        let names = self.names();
        let missing: Vec<&str> = names
            .iter()
            .map(String::as_str)
            .filter(|n| !certs.join(format!("{n}-client-consul-0.pem")).exists())
            .collect();
        let made = issue_for_dev(&certs, "consul", &missing).map_err(|e| e.to_string())?;

        for datacenter in &self.datacenters {
            let dc_dir = self.dir.join(&datacenter.name);
            std::fs::create_dir_all(&dc_dir).map_err(|e| format!("{}: {e}", dc_dir.display()))?;
            let key_file = dc_dir.join("gossip.key");
            let key = match std::fs::read_to_string(&key_file) {
                Ok(key) => key.trim().to_owned(),
                Err(_) => {
                    let key = crate::keygen::key()?;
                    causeway_util::files::replace(&key_file, &key, causeway_util::files::PRIVATE)
                        .map_err(|e| format!("{}: {e}", key_file.display()))?;
                    key
                }
            };

            let files = made.iter().find(|f| f.datacenter == datacenter.name);
            for node in &datacenter.nodes {
                std::fs::create_dir_all(&node.dir)
                    .map_err(|e| format!("{}: {e}", node.dir.display()))?;
                let config = self.config(datacenter, node, &key, &certs, files);
                let text = serde_json::to_string_pretty(&config).map_err(|e| e.to_string())?;
                let path = node.config_path();
                causeway_util::files::replace(&path, text, causeway_util::files::PRIVATE)
                    .map_err(|e| format!("{}: {e}", path.display()))?;
            }
        }
        Ok(())
    }

    fn config(
        &self,
        datacenter: &Datacenter,
        node: &Node,
        key: &str,
        certs: &Path,
        made: Option<&DevFiles>,
    ) -> Value {
        let kind = match node.role {
            Role::Server => "server",
            Role::Gateway => "gateway",
            Role::Agent => "client",
        };

        let file = |end: &str| {
            certs
                .join(format!("{}-{kind}-consul-0{end}.pem", datacenter.name))
                .display()
                .to_string()
        };
        let mut cert = file("");
        let mut key_file = file("-key");
        if let Some(made) = made {
            let files = match node.role {
                Role::Server => &made.server,
                Role::Gateway => &made.gateway,
                Role::Agent => &made.agent,
            };
            if let (Some(c), Some(k)) = (&files.cert, &files.key) {
                (cert, key_file) = (c.display().to_string(), k.display().to_string());
            }
        }

        let port = |p: u16| if p == 0 { json!(-1) } else { json!(p) };
        let join: Vec<String> = datacenter
            .nodes
            .iter()
            .filter(|n| n.name != node.name)
            .map(|n| format!("127.0.0.1:{}", n.serf))
            .collect();
        let mut config = json!({
            "node_name": node.name,
            "datacenter": node.datacenter,
            "data_dir": node.dir.join("data"),
            "bind_addr": "127.0.0.1",
            "client_addr": "127.0.0.1",
            "encrypt": key,
            "retry_join": join,
            "ca_file": certs.join("consul-agent-ca.pem"),
            "cert_file": cert,
            "key_file": key_file,
            "verify_incoming_rpc": true,
            "leave_on_terminate": false,
            "skip_leave_on_interrupt": true,
            "telemetry": {"prometheus_retention_time": "60s"},
            "ports": {"serf_lan": node.serf, "http": port(node.http), "dns": port(node.dns), "server": if node.rpc == 0 { json!(8300) } else { json!(node.rpc) }},
        });

        match node.role {
            Role::Server => {
                config["server"] = json!(true);
                config["bootstrap_expect"] = json!(3);
                config["exports"] = exports();
            }
            Role::Gateway => {
                let peers: Vec<String> = self
                    .datacenters
                    .iter()
                    .filter(|s| s.name != datacenter.name)
                    .filter_map(|s| s.nodes.iter().find(|n| n.role == Role::Gateway))
                    .map(|n| format!("127.0.0.1:{}", n.wan))
                    .collect();
                config["gateway"] = json!({
                    "listen": format!("127.0.0.1:{}", node.wan),
                    "lan_port": node.lan,
                    "peers": peers,
                });
            }
            Role::Agent => {
                config["ports"]["dns_tls"] = json!(node.dns_tls);
                config["ports"]["dns_quic"] = json!(node.dns_tls);
                config["ports"]["dns_https"] = json!(node.dns_https);
            }
        }
        config
    }
}

impl Node {
    /// Path of its configuration file.
    pub fn config_path(&self) -> PathBuf {
        self.dir.join("config.json")
    }

    /// Checks that its ports are free, to report a conflict before ten processes start.
    pub fn check_ports(&self) -> Result<(), String> {
        let busy = |kind: &str, port: u16, e: std::io::Error| {
            format!(
                "port {port} ({kind}), which {} needs, cannot be had: {e}; {}",
                self.name,
                causeway_util::listen::advice(
                    &e,
                    "-port-base, -http-port or -dns-port",
                    "the loopback interface"
                )
            )
        };
        for port in [
            self.serf,
            self.http,
            self.dns,
            self.dns_tls,
            self.dns_https,
            self.rpc,
            self.lan,
        ]
        .into_iter()
        .filter(|p| *p > 0)
        {
            TcpListener::bind((Ipv4Addr::LOCALHOST, port)).map_err(|e| busy("TCP", port, e))?;
        }
        for port in [self.serf, self.dns, self.dns_tls, self.wan]
            .into_iter()
            .filter(|p| *p > 0)
        {
            UdpSocket::bind((Ipv4Addr::LOCALHOST, port)).map_err(|e| busy("UDP", port, e))?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_port_is_used_twice() {
        let layout = Layout::make(9, Path::new("/x"), 21_000, 8500, 8600).unwrap();
        let mut seen = std::collections::BTreeSet::new();
        for node in layout.nodes() {
            let ports = [
                node.serf,
                node.http,
                node.dns,
                node.dns_tls,
                node.dns_https,
                node.rpc,
                node.lan,
                node.wan,
            ];
            for port in ports.into_iter().filter(|p| *p > 0) {
                assert!(seen.insert(port), "{port} of {}", node.name);
            }
        }
        assert_eq!(layout.datacenters[1].agent().dns, 8601);
        assert!(Layout::make(9, Path::new("/x"), 65_400, 8500, 8600).is_err());
    }
}
