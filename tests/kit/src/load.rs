//! Load for DNS, and Knot as its peer.

use std::fs;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use crate::harness::{Dir, dns as dig, free_port, wait};

/// Whether a program is installed.
pub fn have(program: &str) -> bool {
    Command::new("sh")
        .args(["-c", &format!("command -v {program}")])
        .stdout(Stdio::null())
        .status()
        .is_ok_and(|s| s.success())
}

/// The results of dnsperf.
pub struct DnsperfResult {
    /// Responses per second.
    pub rate: f64,
    /// Queries without a response.
    pub lost: f64,
    /// Mean latency in seconds.
    #[allow(dead_code, reason = "not every benchmark reads it")]
    pub latency: f64,
}

/// Runs dnsperf with these queries (`name type`), duration and additional options. Panics if there
/// are error responses.
pub fn dnsperf(port: u16, questions: &[String], seconds: u32, options: &[&str]) -> DnsperfResult {
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(
        &file,
        questions
            .iter()
            .map(|n| format!("{n}\n"))
            .collect::<String>(),
    )
    .unwrap();
    let out = Command::new("dnsperf")
        .args([
            "-s",
            "127.0.0.1",
            "-p",
            &port.to_string(),
            "-c",
            "16",
            "-q",
            "100",
            "-l",
            &seconds.to_string(),
        ])
        .args(options)
        .arg("-d")
        .arg(file.path())
        .output()
        .unwrap();
    let text = String::from_utf8_lossy(&out.stdout).into_owned();
    let figure = |label: &str| {
        let found = text.lines().find_map(|l| {
            l.trim()
                .strip_prefix(label)?
                .split_whitespace()
                .next()?
                .parse()
                .ok()
        });
        found.unwrap_or_else(|| panic!("{text}"))
    };
    let codes = text
        .lines()
        .find(|l| l.contains("Response codes:"))
        .unwrap_or_default();
    assert!(
        codes.contains("NOERROR") && !codes.contains("FAIL") && !codes.contains("NXDOMAIN"),
        "{text}"
    );
    DnsperfResult {
        rate: figure("Queries per second:"),
        lost: figure("Queries lost:"),
        latency: figure("Average Latency (s):"),
    }
}

/// Queries the A records of these names over UDP; returns responses per second. Panics if more than
/// 0.1 % of the queries are lost.
pub fn dns(port: u16, names: &[String], seconds: u32) -> f64 {
    let questions: Vec<String> = names.iter().map(|n| format!("{n} A")).collect();
    let result = dnsperf(port, &questions, seconds, &[]);
    assert!(
        result.lost <= result.rate * f64::from(seconds) / 1000.0,
        "{} questions were lost",
        result.lost
    );
    result.rate
}

/// A Knot DNS server whose zone has the same names and addresses.
pub struct Knot {
    child: Child,
    /// The DNS port.
    pub port: u16,
    _dir: Dir,
}

impl Knot {
    /// Returns `None` if Knot is not installed.
    pub fn start() -> Option<Self> {
        if !have("knotd") {
            println!("knotd is not installed: its column stays empty");
            return None;
        }
        let dir = Dir::new("knot");
        let port = free_port();
        let mut zone = String::from(
            "$ORIGIN consul.\n@ 0 SOA ns hostmaster 1 3600 600 86400 0\n@ 0 NS ns\nns 0 A 127.0.0.1\n",
        );
        for service in 0..20 {
            for instance in 0..10 {
                zone.push_str(&format!(
                    "bench-{service}.service 0 A 10.{service}.0.{instance}\n"
                ));
            }
        }

        let path = |name: &str| -> PathBuf { dir.0.join(name) };
        fs::write(path("consul.zone"), zone).unwrap();
        let config = format!(
            "server:\n  listen: 127.0.0.1@{port}\n  rundir: {d}\n  udp-workers: 1\n  tcp-workers: 1\n  background-workers: 1\ndatabase:\n  storage: {d}\nzone:\n  - domain: consul\n    file: {d}/consul.zone\n",
            d = dir.0.display()
        );
        fs::write(path("knot.conf"), config).unwrap();
        let child = Command::new("knotd")
            .arg("-c")
            .arg(path("knot.conf"))
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .ok()?;
        let knot = Self {
            child,
            port,
            _dir: dir,
        };
        wait("knot", Duration::from_secs(10), || {
            let reply = dig::query(
                port,
                "bench-1.service.consul.",
                hickory_proto::rr::RecordType::A,
            )?;
            if reply.answers.len() == 10 {
                Ok(())
            } else {
                Err(format!("{reply:?}"))
            }
        });
        Some(knot)
    }

    /// The process ID.
    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// The names in the zone.
    pub fn names(&self) -> Vec<String> {
        (0..20)
            .map(|i| format!("bench-{i}.service.consul"))
            .collect()
    }
}

impl Drop for Knot {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
