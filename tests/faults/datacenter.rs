//! Servers of a datacenter with fault injection. With root, each has its own network namespace
//! behind a router whose firewall cuts connections. With a C compiler, each has a disk that loses
//! unsynced data, and adjustable clocks.

use std::collections::BTreeSet;
use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use causeway_testkit::harness::{self, Federation, Node, NodeKind, wait};
use causeway_testkit::lab::{self, Space};
use serde_json::{Value, json};

use crate::http::{Answer, Client};

/// Drops packets between pairs of source and destination.
const FIREWALL: &str = "
table ip cut {
    set pairs { type ipv4_addr . ipv4_addr; }
    chain forward {
        type filter hook forward priority 0; policy accept;
        ip saddr . ip daddr @pairs drop
    }
}
";

/// Indexes of the control values of shim.c.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Knob {
    /// Offset of the wall clock, nanoseconds.
    Day = 0,
    /// Offset of the monotonic clock, nanoseconds.
    Monotonic = 1,
    /// 1: unsynced data is lost with the process.
    Lose = 2,
    /// Percentage of sectors that reach the file before a sync.
    Torn = 3,
    /// Longest additional duration of a sync, microseconds.
    Slow = 4,
    /// `errno` of all writes and syncs; 0: none.
    Error = 5,
}

/// `ENOSPC` and `EROFS` on Linux.
pub const FULL: i64 = 28;
pub const READ_ONLY: i64 = 30;

struct Net {
    hub: Space,
    spaces: Vec<Space>,
}

pub struct Datacenter {
    pub federation: Federation,
    net: Option<Net>,
    /// Number of starts of each server, shared with the clients.
    pub incarnations: Arc<Vec<AtomicUsize>>,
}

/// Address of a server for clients.
#[derive(Clone)]
pub struct Endpoint {
    pub server: usize,
    pub addr: SocketAddr,
    space: Option<String>,
    incarnations: Arc<Vec<AtomicUsize>>,
}

impl Endpoint {
    /// Moves the calling thread into the clients' namespace. Call it once.
    pub fn enter(&self) {
        if let Some(space) = &self.space {
            lab::enter(space);
        }
    }

    pub fn client(&self, timeout: Duration) -> Client {
        Client::new(self.addr, timeout)
    }

    /// Number of the server's starts.
    pub fn incarnation(&self) -> usize {
        self.incarnations[self.server].load(Ordering::SeqCst)
    }
}

/// Builds the library that injects faults between a server and the kernel.
pub fn shim(dir: &Path) -> Result<PathBuf, String> {
    if !cfg!(target_env = "gnu") {
        return Err("not glibc".into());
    }
    let library = dir.join("shim.so");
    let source = concat!(env!("CARGO_MANIFEST_DIR"), "/faults/shim.c");
    let made = Command::new("cc")
        .args(["-shared", "-fPIC", "-O1", "-o"])
        .arg(&library)
        .args([source, "-ldl", "-lpthread"])
        .output();
    match made {
        Ok(out) if out.status.success() => Ok(library),
        Ok(out) => Err(String::from_utf8_lossy(&out.stderr).into_owned()),
        Err(error) => Err(format!("cc: {error}")),
    }
}

impl Datacenter {
    /// Prepares this many servers without starting them.
    pub fn prepare(name: &str, servers: usize, more: &Value) -> Self {
        let mut federation = Federation::prepare(name, 1, servers);
        federation.nodes.retain(|n| n.role == NodeKind::Server);
        let shim = shim(&federation.dir.0).unwrap();
        // In its own namespace, a dead server's ports cannot be taken.
        let net = lab::unavailable_reason()
            .is_none()
            .then(|| Net::new(name, servers));
        let incarnations = Arc::new((0..servers).map(|_| AtomicUsize::new(0)).collect());
        let datacenter = Self {
            federation,
            net,
            incarnations,
        };
        let serfs: Vec<String> = datacenter
            .federation
            .nodes
            .iter()
            .enumerate()
            .map(|(i, n)| format!("{}:{}", datacenter.ip(i), n.serf))
            .collect();
        datacenter.federation.configure(|node| {
            let at = datacenter.federation.nodes.iter().position(|n| n.name == node.name).unwrap();
            let join: Vec<&String> = serfs.iter().enumerate().filter(|(i, _)| *i != at).map(|(_, s)| s).collect();
            let mut config = json!({
                "bind_addr": datacenter.ip(at), "client_addr": datacenter.ip(at), "retry_join": join, "session_ttl_min": "1s",
                "raft_snapshot_threshold": 60, "raft_snapshot_interval": "0s", "raft_trailing_logs": 5,
                "limits": {"http_max_conns_per_client": 5000},
                "autopilot": {"server_stabilization_time": "1s"},
            });
            config.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
            config
        });
        let mut datacenter = datacenter;

        for node in &mut datacenter.federation.nodes {
            let control = node.dir.join("control");
            fs::write(&control, [0; 48]).unwrap();
            for (name, value) in [
                ("LD_PRELOAD", shim.clone()),
                ("FAULTS_CONTROL", control),
                (
                    "FAULTS_DIR",
                    fs::canonicalize(&node.dir).unwrap().join("data"),
                ),
            ] {
                node.env
                    .push((name.to_owned(), value.to_string_lossy().into_owned()));
            }
        }
        datacenter
    }

    pub fn servers(&self) -> usize {
        self.federation.nodes.len()
    }

    pub fn node(&self, i: usize) -> &Node {
        &self.federation.nodes[i]
    }

    fn ip(&self, i: usize) -> String {
        if self.net.is_some() {
            format!("10.77.{}.2", i + 1)
        } else {
            "127.0.0.1".to_owned()
        }
    }

    pub fn endpoint(&self, i: usize) -> Endpoint {
        let addr = format!("{}:{}", self.ip(i), self.node(i).http)
            .parse()
            .unwrap();
        let space = self.net.as_ref().map(|net| net.hub.name.clone());
        Endpoint {
            server: i,
            addr,
            space,
            incarnations: Arc::clone(&self.incarnations),
        }
    }

    pub fn is_up(&self, i: usize) -> bool {
        self.node(i).child.is_some()
    }

    pub fn start(&mut self, i: usize) {
        self.incarnations[i].fetch_add(1, Ordering::SeqCst);
        let node = &mut self.federation.nodes[i];
        match &self.net {
            Some(net) => net.spaces[i].within(|| node.launch("info")),
            None => node.launch("info"),
        }
    }

    pub fn kill(&mut self, i: usize) {
        self.federation.nodes[i].kill();
    }

    pub fn pause(&self, i: usize, pause: bool) {
        if let Some(child) = &self.node(i).child {
            harness::signal(child, if pause { "STOP" } else { "CONT" });
        }
    }

    /// Drops all packets from one server to another.
    pub fn cut(&self, from: usize, to: usize) {
        self.change("add", &[(from, to)]);
    }

    /// Closes the RPC port of a server for good. It still gossips, and calls the others.
    pub fn block_rpc(&self, i: usize) {
        let (net, port) = (self.net.as_ref().expect("namespaces"), self.node(i).rpc);
        net.spaces[i].nft(&format!(
            "table ip rpc {{\nchain input {{\ntype filter hook input priority 0\ntcp dport {port} drop\n}}\n}}"
        ));
    }

    /// Changes the set of blocked directions atomically.
    fn change(&self, verb: &str, pairs: &[(usize, usize)]) {
        if let Some(net) = &self.net {
            let pairs: Vec<_> = pairs
                .iter()
                .map(|(from, to)| format!("{} . {}", self.ip(*from), self.ip(*to)))
                .collect();
            net.hub.nft(&format!(
                "{verb} element ip cut pairs {{ {} }}",
                pairs.join(", ")
            ));
        }
    }

    /// Cuts these servers off from the others: `out` drops what they send, `back` what is sent to
    /// them.
    pub fn part(&self, these: &[usize], out: bool, back: bool) {
        let others = (0..self.servers()).filter(|other| !these.contains(other));
        let sent: Vec<_> = others
            .flat_map(|other| these.iter().map(move |i| (*i, other)))
            .collect();
        let mut pairs = if out { sent.clone() } else { Vec::new() };
        pairs.extend(sent.iter().filter(|_| back).map(|(i, other)| (*other, *i)));
        self.change("add", &pairs);
    }

    /// Messages from the others reach this server again.
    pub fn heal_to(&self, i: usize) {
        let others: Vec<_> = (0..self.servers())
            .filter(|other| *other != i)
            .map(|other| (other, i))
            .collect();
        self.change("delete", &others);
    }

    /// Ends all cuts.
    pub fn heal(&self) {
        if let Some(net) = &self.net {
            net.hub.nft("flush set ip cut pairs");
        }
    }

    pub fn turn(&self, i: usize, knob: Knob, value: i64) {
        use std::os::unix::fs::FileExt as _;
        let file = fs::File::options()
            .write(true)
            .open(self.node(i).dir.join("control"))
            .unwrap();
        file.write_all_at(&value.to_ne_bytes(), knob as u64 * 8)
            .unwrap();
    }

    /// Adds to the value of a knob.
    pub fn advance(&self, i: usize, knob: Knob, more: i64) {
        let at = knob as usize * 8;
        let control = fs::read(self.node(i).dir.join("control")).unwrap_or_default();
        let now = control
            .get(at..at + 8)
            .map_or(0, |b| i64::from_ne_bytes(b.try_into().unwrap()));
        self.turn(i, knob, now + more);
    }

    /// Sends a request with a timeout of 1 s.
    pub fn request(
        &self,
        i: usize,
        method: &str,
        path: &str,
        body: &[u8],
    ) -> Result<Answer, String> {
        self.ask_within(i, Duration::from_secs(1), method, path, body)
    }

    /// As [`Datacenter::request`], with this timeout.
    pub fn ask_within(
        &self,
        i: usize,
        timeout: Duration,
        method: &str,
        path: &str,
        body: &[u8],
    ) -> Result<Answer, String> {
        let endpoint = self.endpoint(i);
        let send = || {
            endpoint.enter();
            endpoint
                .client(timeout)
                .request(method, path, body)
                .map_err(|e| format!("{e:?}"))
        };
        std::thread::scope(|scope| scope.spawn(send).join()).unwrap()
    }

    /// The leader according to most servers.
    pub fn leader(&self) -> Option<usize> {
        let mut votes = vec![0; self.servers()];
        for i in (0..self.servers()).filter(|i| self.is_up(*i)) {
            let response = self
                .request(i, "GET", "/v1/status/leader", b"")
                .map(|a| a.text())
                .unwrap_or_default();
            let response = response.trim().trim_matches('"').to_owned();
            let at = (0..self.servers())
                .find(|i| response == format!("{}:{}", self.ip(*i), self.node(*i).rpc));
            at.into_iter().for_each(|at| votes[at] += 1);
        }
        (0..self.servers())
            .max_by_key(|i| votes[*i])
            .filter(|i| votes[*i] * 2 > self.servers())
    }

    /// Waits until all running servers vote and a write succeeds. Returns the leader.
    pub fn settle(&self, within: Duration) -> usize {
        wait("a leader and all that run among its voters", within, || {
            let at = self.leader().ok_or("no leader")?;
            let answer = self
                .request(at, "GET", "/v1/operator/raft/configuration", b"")?
                .json();
            let voters: BTreeSet<String> = answer["Servers"]
                .as_array()
                .into_iter()
                .flatten()
                .filter(|s| s["Voter"] == true)
                .filter_map(|s| Some(s["Node"].as_str()?.to_owned()))
                .collect();
            let up: BTreeSet<String> = (0..self.servers())
                .filter(|i| self.is_up(*i))
                .map(|i| self.node(i).name.clone())
                .collect();
            if !up.is_subset(&voters) {
                return Err(format!("{up:?} run, {voters:?} vote"));
            }
            let written =
                self.ask_within(at, Duration::from_secs(10), "PUT", "/v1/kv/settled", b"yes")?;
            if written.code == 200 {
                Ok(at)
            } else {
                Err(written.text())
            }
        })
    }
}

impl Net {
    fn new(name: &str, servers: usize) -> Self {
        let hub = Space::router(&format!("{name}-hub"));
        hub.nft(FIREWALL);
        let spaces = (1..=servers)
            .map(|n| {
                let space = Space::new(&format!("{name}-{n}"));
                lab::cable(
                    &space,
                    "lan",
                    &format!("10.77.{n}.2/24"),
                    &hub,
                    &format!("s{n}"),
                    &format!("10.77.{n}.1/24"),
                );
                space.ip(&format!("route add default via 10.77.{n}.1"));
                space
            })
            .collect();
        Self { hub, spaces }
    }
}
