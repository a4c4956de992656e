//! HAProxy and rathole as tunnels between the datacenters, configured as documented.

use std::fs;
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Instant;

use causeway_testkit::harness::{Dir, causeway, poll_delay};
use causeway_testkit::lab::Pair;

use super::{FLOW_TIMEOUT, PORT, Route, is_selected};
use crate::subject::Subject;

/// The ports in dc1 on which the tunnels listen.
const HAPROXY: u16 = 15_432;
const RATHOLE: u16 = 25_432;

struct Peer {
    name: &'static str,
    port: u16,
    ends: Vec<Child>,
}

impl Peer {
    fn end(&mut self) {
        for end in &mut self.ends {
            let _ = end.kill();
            let _ = end.wait();
        }
    }
}

/// The tunnels that are installed; the processes are killed on drop.
pub(super) struct Peers {
    running: Vec<Peer>,
    _dir: Dir,
}

impl Drop for Peers {
    fn drop(&mut self) {
        self.running.iter_mut().for_each(Peer::end);
    }
}

fn found(variable: &str, program: &str) -> Option<PathBuf> {
    let named = std::env::var_os(variable).map(PathBuf::from);
    let path = std::env::var_os("PATH").unwrap_or_default();
    let places = std::env::split_paths(&path)
        .chain(["/usr/sbin".into()])
        .map(|place| place.join(program));
    named.into_iter().chain(places).find(|file| file.is_file())
}

/// Four proxies with mutual TLS on each step, since a connection also crosses two agents and two
/// gateways. Returns the datacenter and the configuration of each.
fn haproxy(dir: &Path) -> Vec<(&'static str, String)> {
    for kind in ["-server", "-client"] {
        let out = Command::new(causeway())
            .args(["tls", "cert", "create", kind, "-dc", "dc2"])
            .current_dir(dir)
            .output();
        assert!(out.unwrap().status.success());
        let name = dir.join(format!("dc2{kind}-consul-0"));
        let part = |end: &str| fs::read(format!("{}{end}", name.display())).unwrap();
        fs::write(
            dir.join(format!("haproxy{kind}.pem")),
            [part(".pem"), part("-key.pem")].concat(),
        )
        .unwrap();
    }
    let ca = dir.join("consul-agent-ca.pem");
    let far = Pair::ADDRESSES[1];
    let common = "global\n  maxconn 9000\ndefaults\n  mode tcp\n  timeout connect 10s\n  timeout client 1h\n  timeout server 1h\n";
    let tls = |kind: &str| {
        format!(
            "crt {} ca-file {} verify required",
            dir.join(format!("haproxy{kind}.pem")).display(),
            ca.display()
        )
    };
    let steps = [
        format!("127.0.0.1:{}", HAPROXY + 1),
        format!("{far}:{HAPROXY}"),
        format!("127.0.0.1:{}", HAPROXY + 2),
    ];
    let mut listeners = vec![format!("127.0.0.1:{HAPROXY}")];
    let mut targets = Vec::new();
    for step in steps {
        listeners.push(format!("{step} ssl {}", tls("-server")));
        targets.push(format!("{step} ssl {}", tls("-client")));
    }
    targets.push(format!("127.0.0.1:{PORT}"));
    let mut proxies = Vec::new();
    for (number, dc) in ["dc1", "dc1", "dc2", "dc2"].into_iter().enumerate() {
        let (bind, next) = (&listeners[number], &targets[number]);
        let config = format!("{common}listen db\n  bind {bind}\n  server next {next}\n");
        proxies.push((dc, config));
    }
    proxies
}

fn rathole() -> Vec<(&'static str, String)> {
    let near = Pair::ADDRESSES[0];
    let token = "default_token = \"benchmark\"";
    let server = format!(
        "[server]\nbind_addr = \"{near}:2333\"\n{token}\n[server.services.db]\nbind_addr = \"127.0.0.1:{RATHOLE}\"\n"
    );
    let client = format!(
        "[client]\nremote_addr = \"{near}:2333\"\n{token}\n[client.services.db]\nlocal_addr = \"127.0.0.1:{PORT}\"\n"
    );
    vec![("dc1", server), ("dc2", client)]
}

impl Peers {
    pub(super) fn start(subject: &Subject) -> Self {
        let dir = Dir::new("peers");
        let ca = Command::new(causeway())
            .args(["tls", "ca", "create"])
            .current_dir(&dir.0)
            .output()
            .unwrap();
        assert!(ca.status.success());
        let mut running = Vec::new();
        for (name, variable, program, port) in [
            ("HAProxy", "HAPROXY_BIN", "haproxy", HAPROXY),
            ("rathole", "RATHOLE_BIN", "rathole", RATHOLE),
        ] {
            if !is_selected("WAYS", name) {
                continue;
            }
            let Some(bin) = found(variable, program) else {
                println!("SKIP {name}: not on this machine; {variable} may name it");
                continue;
            };
            let files = if name == "HAProxy" {
                haproxy(&dir.0)
            } else {
                rathole()
            };
            let ends = files.into_iter().enumerate().map(|(number, (dc, text))| {
                let path = dir.0.join(format!("{name}-{number}.conf"));
                fs::write(&path, text).unwrap();
                let log = fs::File::create(path.with_extension("log")).unwrap();
                let mut command = Command::new(&bin);
                if name == "HAProxy" {
                    command.args(["-db", "-f"]);
                }
                command
                    .arg(&path)
                    .stdin(Stdio::null())
                    .stdout(log.try_clone().unwrap())
                    .stderr(log);
                subject.within(dc, || command.spawn()).unwrap()
            });
            let ends = ends.collect();
            let carries = || {
                let at = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
                subject.within("dc1", || {
                    let mut stream = TcpStream::connect(at)?;
                    stream.set_read_timeout(Some(FLOW_TIMEOUT))?;
                    super::load::round_trip(&mut stream).map(drop)
                })
            };
            let mut peer = Peer { name, port, ends };
            let began = Instant::now();
            match std::iter::repeat_with(carries)
                .inspect(|_| poll_delay())
                .find(|c| c.is_ok() || began.elapsed() > FLOW_TIMEOUT)
            {
                Some(Ok(())) => running.push(peer),
                other => {
                    println!("SKIP {name}: it carries no connection: {other:?}");
                    peer.end();
                }
            }
        }
        Self { running, _dir: dir }
    }

    pub(super) fn routes(&self) -> impl Iterator<Item = Route> {
        self.running.iter().map(|peer| Route {
            name: peer.name,
            at: (Ipv4Addr::LOCALHOST, peer.port).into(),
            pids: peer.ends.iter().map(Child::id).collect(),
        })
    }
}
