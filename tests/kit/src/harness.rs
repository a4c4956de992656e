//! Test harness: processes of the built executable, each with its own ports, in a directory that is
//! removed with the test. Every wait is for a condition, with a deadline.

pub mod dns;
mod executables;
pub mod http;
pub(crate) mod logs;
mod ports;
pub mod ready;
pub mod target;

use std::fs;
use std::net::{Ipv4Addr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Output, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use causeway_certs::tls_command::{self, CaOptions, CertOptions, Kind};
use hickory_proto::op::ResponseCode;
use hickory_proto::rr::RecordType;
use serde_json::{Value, json};
use tempfile::TempDir;

pub use self::executables::{causeway, consul, earlier_release, write_script};
pub use self::logs::wait_for_log;
pub use self::ports::{free_port, free_ports, free_ports_with_others_at, is_port_free};

/// Whether a gateway shows the link of another gateway in this status of a datacenter, since it has
/// none of its own.
pub fn is_borrowed(status: &Value) -> bool {
    let mut candidates = status["Candidates"].as_array().into_iter().flatten();
    candidates.any(|path| {
        path["Reason"]
            .as_str()
            .is_some_and(|reason| reason.starts_with("through the gateway "))
    })
}

/// Deadline for every wait: catches hangs, does not measure speed. Build the tests with
/// `WAIT_SECONDS=30` to see a failure sooner.
pub const TEST_TIMEOUT: Duration = Duration::from_secs(match option_env!("WAIT_SECONDS") {
    None => 300,
    Some(text) => match u64::from_str_radix(text, 10) {
        Ok(seconds) => seconds,
        Err(_) => panic!("WAIT_SECONDS must be a number of seconds"),
    },
});

/// Polls `probe` until it returns a value; panics after `within` with the last error. The polling
/// interval grows with the time waited, to leave the processor to the processes under test.
pub fn wait<T>(what: &str, within: Duration, mut probe: impl FnMut() -> Result<T, String>) -> T {
    let began = Instant::now();
    loop {
        let last = match probe() {
            Ok(value) => return value,
            Err(last) => last,
        };
        let waited = began.elapsed();
        assert!(
            waited <= within,
            "{what}: not within {within:?}; at last: {last}"
        );
        pace_until(Instant::now() + (waited / 32).clamp(POLL_INTERVAL, 16 * POLL_INTERVAL));
    }
}

/// Polling interval; no test depends on its length.
const POLL_INTERVAL: Duration = Duration::from_millis(15);

/// One step of a polling loop that a test writes itself.
pub fn poll_delay() {
    pace_until(Instant::now() + POLL_INTERVAL);
}

/// As [`poll_delay`], for loops that measure when a condition became true.
pub fn short_poll_delay() {
    pace_until(Instant::now() + Duration::from_millis(1));
}

/// Paces a load generator: returns when the next request is due. Never use it between an action and
/// the check of its effect.
pub fn pace_until(due: Instant) {
    // The end of a scoped thread, as in `Space::within`, makes the next park return at once.
    while let Some(left) = due
        .checked_duration_since(Instant::now())
        .filter(|left| !left.is_zero())
    {
        std::thread::park_timeout(left);
    }
}

/// Waits until a process has exited; `what` names it in the failure.
pub fn wait_for_exit(what: &str, child: &mut Child) -> ExitStatus {
    wait(what, TEST_TIMEOUT, || {
        child
            .try_wait()
            .unwrap()
            .ok_or_else(|| "still running".to_owned())
    })
}

/// Runs a command of the executable that needs no agent, or names one itself.
pub fn run_cli(args: &[&str]) -> Output {
    Command::new(causeway())
        .args(args)
        .env_remove("CONSUL_HTTP_ADDR")
        .output()
        .unwrap()
}

/// The standard output and the standard error of a command.
pub fn printed(output: &Output) -> String {
    format!(
        "{}{}",
        String::from_utf8_lossy(&output.stdout),
        String::from_utf8_lossy(&output.stderr)
    )
}

/// Sets the flag when dropped, also when a test panics, so that background threads end and joining
/// them does not hang.
pub struct StopOnDrop<'a>(pub &'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::SeqCst);
    }
}

/// Temporary directory, removed on drop unless the test failed. A panic in a log fails the test.
pub struct Dir(pub PathBuf, TempDir);

impl Dir {
    pub fn new(name: &str) -> Self {
        let dir = TempDir::with_prefix(format!("causeway-{name}-")).unwrap();
        Self(dir.path().to_owned(), dir)
    }

    /// The panics that agents have written to logs below this directory; empty: none.
    pub fn panics(&self) -> String {
        let found = Command::new("grep")
            .args([
                "-rsaF",
                "-B4",
                "--include=log",
                "--include=log.*",
                "--include=*.log",
                "--exclude-dir=raft",
            ])
            .arg("This panic is a defect of Causeway")
            .arg(&self.0)
            .output();
        printed(&found.expect("grep"))
    }
}

impl Drop for Dir {
    fn drop(&mut self) {
        let panics = self.panics();
        if std::thread::panicking() || !panics.is_empty() {
            self.1.disable_cleanup(true);
            eprintln!(
                "{panics}the files of the failed test are in {}",
                self.0.display()
            );
            assert!(std::thread::panicking(), "a task of an agent panicked");
        }
    }
}

/// Role of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NodeKind {
    Server,
    Gateway,
    Agent,
}

/// A node and, while it runs, its process.
pub struct Node {
    pub name: String,
    pub dc: String,
    pub role: NodeKind,
    pub dir: PathBuf,
    pub http: u16,
    pub dns: u16,
    pub serf: u16,
    pub rpc: u16,
    pub lan: u16,
    pub wan: u16,
    pub child: Option<Child>,
    /// Executable to run instead of [`causeway`], such as an earlier release.
    pub program: Option<PathBuf>,
    /// Additional environment variables.
    pub env: Vec<(String, String)>,
    pub starts: usize,
}

/// Reads a configuration file and expands `{{ ConfigDir }}`, for a process whose own file is in
/// another directory.
pub fn read_expanded_config(written: &Path) -> Value {
    let dir = written.parent().unwrap().display().to_string();
    serde_json::from_str(
        &fs::read_to_string(written)
            .unwrap()
            .replace("{{ ConfigDir }}", &dir),
    )
    .unwrap()
}

impl Node {
    pub fn new(name: &str, dc: &str, part: NodeKind, dir: &Path) -> Self {
        let dir = dir.join(name);
        fs::create_dir_all(&dir).unwrap();
        Self {
            name: name.to_owned(),
            dc: dc.to_owned(),
            role: part,
            dir,
            http: free_port(),
            dns: free_port(),
            serf: free_port(),
            rpc: free_port(),
            lan: free_port(),
            wan: free_port(),
            child: None,
            program: None,
            env: Vec::new(),
            starts: 0,
        }
    }

    pub fn config_path(&self) -> PathBuf {
        self.dir.join("config.json")
    }

    /// Reads the configuration file.
    pub fn config(&self) -> Value {
        serde_json::from_slice(&fs::read(self.config_path()).expect("a configuration file"))
            .unwrap()
    }

    /// Changes the configuration file.
    pub fn edit_config(&self, edit: impl FnOnce(&mut Value)) {
        let mut config = self.config();
        edit(&mut config);
        self.write_config(&config);
    }

    /// Puts this node's name, data directory and ports into a copy of another node's configuration.
    pub fn set_identity(&self, config: &mut Value) {
        config["node_name"] = json!(self.name);
        config["data_dir"] = json!(self.dir.join("data"));
        config["ports"] =
            json!({"serf_lan": self.serf, "http": self.http, "dns": self.dns, "server": self.rpc});
    }

    pub fn write_config(&self, config: &Value) {
        fs::write(
            self.config_path(),
            serde_json::to_string_pretty(config).unwrap(),
        )
        .unwrap();
    }

    /// Process ID; 0 while the node is stopped.
    pub fn pid(&self) -> u32 {
        self.child.as_ref().map_or(0, Child::id)
    }

    pub fn start(&mut self) {
        self.launch("debug");
    }

    /// As [`Node::start`], but logs warnings only: for measurements.
    pub fn start_quietly(&mut self) {
        self.launch("warn");
    }

    /// Starts the agent with this log level, and waits until it listens or has exited.
    pub fn launch(&mut self, level: &str) {
        let mut command = Command::new(self.program.as_deref().unwrap_or(Path::new(causeway())));
        command
            .args(["agent", "-log-level", level])
            .env("CAUSEWAY_END_WITH_STDIN", "1")
            .stdin(Stdio::piped());
        let notice = ready::Notice::request(&mut command);
        self.spawn(command);
        let listens = || {
            self.program.is_some() && TcpStream::connect((Ipv4Addr::LOCALHOST, self.http)).is_ok()
        };
        notice.wait(&self.name, self.child.as_mut().unwrap(), listens);
    }

    /// Starts the real Consul with the same configuration file, and its update check switched off.
    pub fn start_consul(&mut self, binary: &str, level: &str) {
        let mut command = Command::new(binary);
        command.args([
            "agent",
            "-log-level",
            level,
            "-hcl",
            "disable_update_check = true",
        ]);
        command.env_remove("CONSUL_HTTP_ADDR").stdin(Stdio::null());
        self.spawn(command);
    }

    fn spawn(&mut self, mut command: Command) {
        self.starts += 1;
        let log = fs::File::create(self.dir.join(format!("log.{}", self.starts))).unwrap();
        command.envs(self.env.iter().map(|(name, value)| (name, value)));
        command
            .arg("-config-file")
            .arg(self.config_path())
            .stdout(log.try_clone().unwrap())
            .stderr(log);
        self.child = Some(command.spawn().unwrap());
    }

    /// Starts a process of a datacenter that joined, with the configuration that `federation join`
    /// wrote and ports of its own. `more` is merged into it; `join` is the gossip port of a member.
    pub fn start_joined(&mut self, written: &Path, join: u16, more: &Value) {
        let mut config = read_expanded_config(written);
        let own = json!({
            "node_name": self.name, "data_dir": self.dir.join("data"), "bind_addr": "127.0.0.1",
            "client_addr": "127.0.0.1", "retry_join": [format!("127.0.0.1:{join}")], "leave_on_terminate": false,
            "ports": {"serf_lan": self.serf, "http": self.http, "dns": self.dns, "server": self.rpc},
            "limits": {"http_max_conns_per_client": 1000},
        });
        for (key, value) in own
            .as_object()
            .unwrap()
            .iter()
            .chain(more.as_object().unwrap())
        {
            match (config[key].as_object_mut(), value.as_object()) {
                (Some(old), Some(new)) => old.extend(new.clone()),
                _ => config[key] = value.clone(),
            }
        }
        self.write_config(&config);
        self.start();
    }

    /// Sends SIGKILL.
    pub fn kill(&mut self) {
        if let Some(mut child) = self.child.take() {
            child.kill().unwrap();
            child.wait().unwrap();
        }
    }

    /// Sends SIGTERM and waits for the exit.
    pub fn terminate(&mut self) {
        if let Some(mut child) = self.child.take() {
            signal(&child, "TERM");
            wait_for_exit("the exit after SIGTERM", &mut child);
        }
    }

    /// Number of calls of this method in the node's log. Each is logged before it is answered.
    pub fn calls(&self, method: &str) -> usize {
        self.log()
            .lines()
            .filter(|line| line.contains("call routed") && line.contains(method))
            .count()
    }

    pub fn log(&self) -> String {
        let file = self.dir.join(format!("log.{}", self.starts));
        logs::read(&file, self.child.as_ref().map(Child::id))
    }

    pub fn get(&self, path: &str) -> http::Answer {
        http::request(self.http, "GET", path, b"")
    }

    pub fn put(&self, path: &str, body: &str) -> http::Answer {
        http::request(self.http, "PUT", path, body.as_bytes())
    }

    /// Sends a request with a token; an empty one is not sent.
    pub fn request(&self, method: &str, path: &str, token: &str, body: &str) -> http::Answer {
        let headers = [("X-Consul-Token", token)];
        let headers = &headers[..usize::from(!token.is_empty())];
        http::request_with(self.http, method, path, headers, body.as_bytes())
    }

    /// Runs a command against this node, which a trailing `-http-addr` names. Returns the exit code
    /// and all output.
    pub fn cli(&self, args: &[&str]) -> (Option<i32>, String) {
        let address = format!("-http-addr=127.0.0.1:{}", self.http);
        let output = run_cli(&[args, &[address.as_str()]].concat());
        (output.status.code(), printed(&output))
    }

    /// As [`Node::cli`], with arguments that are separated by spaces.
    pub fn cli_line(&self, line: &str) -> (Option<i32>, String) {
        self.cli(&line.split(' ').collect::<Vec<_>>())
    }

    /// As [`Node::cli`], and returns whether the command succeeded instead of its exit code.
    pub fn try_cli(&self, args: &[&str]) -> (bool, String) {
        let (code, output) = self.cli(args);
        (code == Some(0), output)
    }

    /// Sends one DNS query. An agent answers for names that it knows at once, also while its
    /// servers are down.
    pub fn dig(&self, name: &str, kind: RecordType) -> Result<dns::Reply, String> {
        dns::query(self.dns, name, kind)
    }

    /// Queries a name that may be new to the agent. Retries on SERVFAIL, as clients do: the agent
    /// sends it if the servers do not answer in time.
    pub fn lookup(&self, name: &str, kind: RecordType) -> dns::Reply {
        wait(
            &format!("an answer for {name}"),
            TEST_TIMEOUT,
            || match self.dig(name, kind)? {
                reply if reply.code == ResponseCode::ServFail => Err(format!("{reply:?}")),
                reply => Ok(reply),
            },
        )
    }

    /// Waits until the agent has found a server that answers, and the leader has registered the
    /// agent's gossip check, which sessions need. `token` needs the right to read nodes; an empty
    /// one is not sent.
    pub fn wait_until_serving(&self, token: &str) {
        let path = format!("/v1/health/node/{}", self.name);
        wait(
            &format!("{} to be registered", self.name),
            TEST_TIMEOUT,
            || {
                let checks = self.request("GET", &path, token, "").json()?.to_string();
                checks.contains("serfHealth").then_some(()).ok_or(checks)
            },
        );
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        if let Some(mut child) = self.child.take() {
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

pub fn signal(child: &Child, name: &str) {
    let status = Command::new("kill")
        .arg(format!("-{name}"))
        .arg(child.id().to_string())
        .status()
        .unwrap();
    assert!(status.success());
}

/// Datacenters on this machine that are linked by their gateways.
pub struct Federation {
    pub nodes: Vec<Node>,
    pub dir: Dir,
}

impl Federation {
    /// Starts `datacenters` datacenters, each with `servers` servers, a gateway and an agent, and
    /// waits until they are linked and settled.
    pub fn start(name: &str, datacenters: usize, servers: usize) -> Self {
        let mut federation = Self::prepare(name, datacenters, servers);
        for node in &mut federation.nodes {
            node.start();
        }
        federation.settle();
        federation
    }

    /// As [`Federation::start`], but logs warnings only: for tests with many requests.
    pub fn start_quietly(name: &str, datacenters: usize, servers: usize) -> Self {
        let mut federation = Self::prepare(name, datacenters, servers);
        federation.nodes.iter_mut().for_each(Node::start_quietly);
        federation.settle();
        federation
    }

    /// Adds keys to the configuration of every node. Call it before the start.
    pub fn configure(&self, more: impl Fn(&Node) -> Value) {
        for node in &self.nodes {
            let mut config = node.config();
            if let (Some(config), Value::Object(more)) = (config.as_object_mut(), more(node)) {
                config.extend(more);
            }
            node.write_config(&config);
        }
    }

    /// Has calls wait for a leader and for answers as long as a busy machine may need, for tests in
    /// which no read may fail. Call it before the start. With `DEFAULT_TIMEOUTS=1` it changes
    /// nothing: `.ci/nightly timeouts` runs these tests so, one at a time.
    pub fn extend_rpc_timeouts(&self) {
        if std::env::var_os("DEFAULT_TIMEOUTS").is_some() {
            return;
        }
        for node in &self.nodes {
            let mut config = node.config();
            config["limits"]["rpc_client_timeout"] = json!("120s");
            config["performance"]["rpc_hold_timeout"] = json!("60s");
            node.write_config(&config);
        }
    }

    /// Reduces each datacenter to one process: its first server, which is its gateway as well.
    /// `gateway` adds keys to that block. Call it before the start.
    pub fn one_process_each(&mut self, gateway: impl Fn(&Node) -> Value) {
        self.nodes
            .retain(|node| node.name == format!("{}-server-1", node.dc));
        let certs = self.dir.0.join("certs");
        self.configure(|node| {
            let file = |end: &str| certs.join(format!("{}-gateway-consul-0{end}.pem", node.dc));
            let mut block =
                json!({"lan_port": node.lan, "cert_file": file(""), "key_file": file("-key")});
            if let (Some(block), Value::Object(more)) = (block.as_object_mut(), gateway(node)) {
                block.extend(more);
            }
            json!({"gateway": block, "retry_join": []})
        });
    }

    /// As [`Federation::start`], without starting the processes.
    pub fn prepare(name: &str, datacenters: usize, servers: usize) -> Self {
        Self::prepare_each(name, &vec![servers; datacenters])
    }

    /// As [`Federation::prepare`], with a number of servers for each datacenter.
    pub fn prepare_each(name: &str, servers: &[usize]) -> Self {
        let dir = Dir::new(name);
        let certs = dir.0.join("certs");
        fs::create_dir_all(&certs).unwrap();
        // Does what `tls ca create` and `tls cert create` do, without starting processes.
        tls_command::create_ca(&certs, &CaOptions::default()).unwrap();
        let mut nodes = Vec::new();
        for (i, count) in (1..).zip(servers) {
            let dc = format!("dc{i}");
            for kind in [Kind::Server, Kind::Gateway, Kind::Client] {
                tls_command::create_cert(
                    &certs,
                    &CertOptions {
                        datacenter: dc.clone(),
                        ..CertOptions::new(kind)
                    },
                )
                .unwrap();
            }
            for s in 1..=*count {
                nodes.push(Node::new(
                    &format!("{dc}-server-{s}"),
                    &dc,
                    NodeKind::Server,
                    &dir.0,
                ));
            }
            if servers.len() > 1 {
                nodes.push(Node::new(
                    &format!("{dc}-gateway"),
                    &dc,
                    NodeKind::Gateway,
                    &dir.0,
                ));
            }
            nodes.push(Node::new(
                &format!("{dc}-agent"),
                &dc,
                NodeKind::Agent,
                &dir.0,
            ));
        }

        let federation = Self { nodes, dir };
        let key = STANDARD.encode(rand::random::<[u8; 32]>());
        for node in &federation.nodes {
            node.write_config(&federation.config(node, &key, &certs));
        }
        federation
    }

    fn config(&self, node: &Node, key: &str, certs: &Path) -> Value {
        let join: Vec<String> = self
            .nodes
            .iter()
            .filter(|n| n.dc == node.dc && n.name != node.name)
            .map(|n| format!("127.0.0.1:{}", n.serf))
            .collect();
        let kind = match node.role {
            NodeKind::Server => "server",
            NodeKind::Gateway => "gateway",
            NodeKind::Agent => "client",
        };
        let mut config = json!({
            "node_name": node.name, "datacenter": node.dc, "data_dir": node.dir.join("data"),
            "bind_addr": "127.0.0.1", "client_addr": "127.0.0.1", "encrypt": key, "retry_join": join,
            "ca_file": certs.join("consul-agent-ca.pem"),
            "cert_file": certs.join(format!("{}-{kind}-consul-0.pem", node.dc)),
            "key_file": certs.join(format!("{}-{kind}-consul-0-key.pem", node.dc)),
            "verify_incoming_rpc": true, "leave_on_terminate": false, "skip_leave_on_interrupt": true,
            "enable_script_checks": true, "limits": {"http_max_conns_per_client": 1000},
            "telemetry": {"prometheus_retention_time": "60s"},
            "ports": {"serf_lan": node.serf, "http": node.http, "dns": node.dns, "server": node.rpc},
        });

        match node.role {
            NodeKind::Server => {
                config["server"] = json!(true);
                let servers = self
                    .nodes
                    .iter()
                    .filter(|n| n.dc == node.dc && n.role == NodeKind::Server);
                config["bootstrap_expect"] = json!(servers.count());
            }
            NodeKind::Gateway => {
                // Each datacenter dials only those before it, so that calls in both directions show
                // that it does not matter which side dialled.
                let peers: Vec<String> = self
                    .nodes
                    .iter()
                    .filter(|n| n.role == NodeKind::Gateway && n.dc < node.dc)
                    .map(|n| format!("127.0.0.1:{}", n.wan))
                    .collect();
                config["gateway"] = json!({"listen": format!("127.0.0.1:{}", node.wan), "lan_port": node.lan, "peers": peers});
            }
            NodeKind::Agent => {}
        }
        config
    }

    /// Adds a second gateway to a datacenter, such as `dc1-gateway-2`, with the configuration of
    /// the first. It is not started.
    pub fn add_gateway(&mut self, dc: &str) {
        let first = self.node(&format!("{dc}-gateway"));
        let second = Node::new(
            &format!("{dc}-gateway-2"),
            dc,
            NodeKind::Gateway,
            &self.dir.0,
        );
        let mut config = first.config();
        second.set_identity(&mut config);
        config["gateway"]["listen"] = format!("127.0.0.1:{}", second.wan).into();
        config["gateway"]["lan_port"] = second.lan.into();
        second.write_config(&config);
        self.nodes.push(second);
    }

    /// Waits until each node sees all members of its datacenter, and each agent reads the full
    /// catalog of every datacenter.
    pub fn settle(&self) {
        for node in &self.nodes {
            let size = self.nodes.iter().filter(|n| n.dc == node.dc).count();
            wait(
                &format!("{} to see its members", node.name),
                TEST_TIMEOUT,
                || {
                    let members = node.get("/v1/agent/members").json()?;
                    let alive = members
                        .as_array()
                        .map_or(0, |m| m.iter().filter(|m| m["Status"] == 1).count());
                    if alive == size {
                        Ok(())
                    } else {
                        Err(format!("{alive} of {size} members"))
                    }
                },
            );
        }

        let names: Vec<String> = self
            .nodes
            .iter()
            .filter(|n| n.role == NodeKind::Agent)
            .map(|n| n.dc.clone())
            .collect();
        for agent in self.nodes.iter().filter(|n| n.role == NodeKind::Agent) {
            let size = self.nodes.iter().filter(|n| n.dc == agent.dc).count();
            wait(&format!("{} to settle", agent.dc), TEST_TIMEOUT, || {
                for dc in &names {
                    let nodes = agent
                        .get(&format!("/v1/catalog/nodes?dc={dc}"))
                        .ok()?
                        .json()?;
                    let expected = self.nodes.iter().filter(|n| n.dc == *dc).count();
                    let found = nodes.as_array().map_or(0, Vec::len);
                    if found != expected {
                        return Err(format!(
                            "{found} of {expected} nodes of {dc} in the catalog"
                        ));
                    }
                }
                // An agent registers itself before the leader marks it as passing. Sessions need
                // the second.
                let passing = agent.get("/v1/health/state/passing").ok()?.json()?;
                let living = passing.as_array().map_or(0, |all| {
                    all.iter().filter(|c| c["CheckID"] == "serfHealth").count()
                });
                if living < size {
                    return Err(format!("{living} of {size} nodes live in the catalog"));
                }
                Ok(())
            });
        }
    }

    pub fn node(&self, name: &str) -> &Node {
        self.nodes
            .iter()
            .find(|n| n.name == name)
            .unwrap_or_else(|| panic!("no node {name}"))
    }

    pub fn node_mut(&mut self, name: &str) -> &mut Node {
        self.nodes
            .iter_mut()
            .find(|n| n.name == name)
            .unwrap_or_else(|| panic!("no node {name}"))
    }

    pub fn agent(&self, dc: &str) -> &Node {
        self.node(&format!("{dc}-agent"))
    }

    /// Name of the datacenter's current leader.
    pub fn leader(&self, dc: &str) -> String {
        wait(&format!("a leader in {dc}"), TEST_TIMEOUT, || {
            for server in self
                .nodes
                .iter()
                .filter(|n| n.dc == dc && n.role == NodeKind::Server && n.child.is_some())
            {
                let answer = server.get("/v1/status/leader").json()?;
                let addr = answer.as_str().unwrap_or_default();
                let port = addr
                    .rsplit_once(':')
                    .and_then(|(_, p)| p.parse::<u16>().ok());
                if let Some(leader) = self
                    .nodes
                    .iter()
                    .find(|n| Some(n.rpc) == port && n.child.is_some())
                {
                    return Ok(leader.name.clone());
                }
            }
            Err("none known".into())
        })
    }
}
