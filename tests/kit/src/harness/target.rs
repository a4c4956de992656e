//! Single server as the target of floods and malformed input.

use std::net::{SocketAddr, TcpStream};

use hickory_proto::rr::RecordType;
use serde_json::json;

use super::{Dir, Node, NodeKind, TEST_TIMEOUT, wait};

/// A server and its memory at rest.
pub struct Target {
    pub node: Node,
    /// Resident memory before the test.
    pub resident_kib: u64,
    _dir: Dir,
}

/// Resident memory of a node's process; 0 where it is unknown.
pub fn resident_kib(node: &Node) -> u64 {
    let status =
        std::fs::read_to_string(format!("/proc/{}/status", node.pid())).unwrap_or_default();
    let line = status
        .lines()
        .find_map(|l| l.strip_prefix("VmRSS:"))
        .unwrap_or_default();
    line.trim().trim_end_matches(" kB").parse().unwrap_or(0)
}

impl Target {
    pub fn start(name: &str, encrypt: Option<&str>) -> Self {
        let more = encrypt.map_or_else(|| json!({}), |key| json!({ "encrypt": key }));
        Self::start_with(name, &more)
    }

    /// As [`Target::start`], with more configuration keys.
    pub fn start_with(name: &str, more: &serde_json::Value) -> Self {
        let dir = Dir::new(name);
        let mut node = Node::new("one", "dc1", NodeKind::Server, &dir.0);
        let mut config = json!({
            "node_name": "one", "data_dir": node.dir.join("data"), "server": true, "bootstrap": true,
            "bind_addr": "127.0.0.1", "client_addr": "127.0.0.1",
            "ports": {"serf_lan": node.serf, "http": node.http, "dns": node.dns, "server": node.rpc},
        });
        for (key, value) in more.as_object().into_iter().flatten() {
            config[key] = value.clone();
        }
        node.write_config(&config);
        node.start_quietly();
        let mut target = Self {
            node,
            resident_kib: 0,
            _dir: dir,
        };
        target.answers();
        target.resident_kib = resident_kib(&target.node);
        target
    }

    /// Waits until valid requests are answered on all ports.
    pub fn answers(&self) {
        wait("a write and a read", TEST_TIMEOUT, || {
            self.node.put("/v1/kv/alive", "yes").ok()?;
            let read = self.node.get("/v1/kv/alive?raw").ok()?;
            if read.body == b"yes" {
                Ok(())
            } else {
                Err(read.text())
            }
        });
        wait("the node by DNS", TEST_TIMEOUT, || {
            match self.node.dig("one.node.consul.", RecordType::A)? {
                reply if reply.answers.len() == 1 => Ok(()),
                reply => Err(format!("{reply:?}")),
            }
        });
        wait("the node among its members", TEST_TIMEOUT, || {
            let members = self.node.get("/v1/agent/members").json()?;
            if members.as_array().map(Vec::len) == Some(1) {
                Ok(())
            } else {
                Err(members.to_string())
            }
        });
    }

    /// Asserts that the process still runs, did not panic and answers, and that its memory returns
    /// to at most `more_mib` above the start.
    pub fn stands(&mut self, more_mib: u64) {
        assert!(
            matches!(
                self.node.child.as_mut().map(std::process::Child::try_wait),
                Some(Ok(None))
            ),
            "{}",
            self.node.log()
        );
        self.answers();
        assert!(!self.node.log().contains("panicked"), "{}", self.node.log());
        let before = self.resident_kib;
        // The allocator returns freed memory to the system with a delay.
        wait(
            "memory is given back",
            TEST_TIMEOUT,
            || match resident_kib(&self.node) {
                // Unknown on this system.
                0 => Ok(()),
                now if now <= before + (more_mib << 10) => Ok(()),
                now => Err(format!("{before} KiB before, {now} KiB now")),
            },
        );
    }

    pub fn tcp(&self, port: u16) -> TcpStream {
        let stream = TcpStream::connect(SocketAddr::from(([127, 0, 0, 1], port))).unwrap();
        stream.set_read_timeout(Some(TEST_TIMEOUT)).unwrap();
        stream.set_write_timeout(Some(TEST_TIMEOUT)).unwrap();
        stream
    }
}
