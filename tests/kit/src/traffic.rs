//! Sends requests through real programs while a service moves between two datacenters, and counts
//! those that fail or reach the wrong server.
//!
//! Each program runs twice: on the machine of dc1's client agent, and in a container there that has a
//! listener. `shop` runs on the server of each datacenter, with the same ID and port.

mod programs;
mod stream;

use std::cell::Cell;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use serde_json::{Value, json};

pub use self::programs::Program;
use self::programs::{PORT, SERVICES};
use self::stream::Stream;
use crate::company::READS_CATALOG;
use crate::deployment::{Daemon, Deployment, Machine, Options, PUBLIC, Uplink, container};
use crate::harness::{TEST_TIMEOUT, wait};

const HERE: &str = "dc1-server-1";
const THERE: &str = "dc2-server-1";
/// The machines between which `news` moves.
const NEWS: [&str; 2] = ["dc1-news-1", "dc1-news-2"];
/// The agent's address for the container.
const BRIDGE: &str = "172.17.0.1";

/// How dc2 is connected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Site {
    Routed,
    /// It only dials out, and a machine of dc1 has the address of its `shop`.
    DialsOut,
}

/// What one stream has seen during an event.
#[derive(Debug)]
pub struct Outcome {
    pub event: &'static str,
    pub stream: String,
    pub requests: usize,
    /// Whether the event takes the stream's instance away without notice.
    pub may_fail: bool,
    pub failed: Vec<String>,
    /// The names of the wrong servers that have answered.
    pub wrong: Vec<String>,
    /// The time from the start of the event to its last failed request.
    pub outage: Duration,
}

/// An event's name, whether requests for `shop` may fail during it, and its steps.
type Event = (&'static str, bool, fn(&Traffic));

const EVENTS: [Event; 8] = [
    ("a drain", false, |it| it.drain(&[], THERE)),
    ("its end", false, |it| it.drain(&["-undo"], HERE)),
    (CLEAN_STOP, false, |it| {
        it.drain(&[], THERE);
        it.put(HERE, "/v1/agent/service/deregister/shop", &Value::Null);
        it.deployment.machine(HERE).stop_listening("shop");
        it.await_targets("");
        // A program that follows this change has read the list of services again.
        it.move_news();
        it.await_all("shop", THERE);
        it.start_shop(HERE);
        it.drain(&["-undo"], HERE);
        it.await_targets(HERE);
    }),
    ("shares", false, |it| {
        it.write_rule(json!({"Shares": {"dc1": 50, "dc2": 50}}));
        it.move_news();
        it.write_rule(json!({"Shares": {"dc1": 0, "dc2": 100}}));
        it.await_all("shop", THERE);
        it.write_rule(json!({}));
        it.await_all("shop", HERE);
    }),
    ("a crash", true, |it| {
        it.deployment.machine(HERE).stop_listening("shop");
        it.await_all("shop", THERE);
    }),
    ("a cut link", true, |it| {
        it.deployment.cut("dc2");
        wait("the cut to be noticed", TEST_TIMEOUT, || {
            let answer = it
                .deployment
                .agent("dc1")
                .get("/v1/catalog/nodes?dc=dc2", "");
            (answer.header("x-causeway-reason") == Some("unreachable"))
                .then_some(())
                .ok_or(answer.text())
        });
        it.move_news();
    }),
    ("its repair", true, |it| {
        it.deployment.heal("dc2");
        it.await_all("shop", THERE);
    }),
    ("the return", false, |it| {
        it.deployment.machine(HERE).listen_at("shop", PORT);
        it.await_all("shop", HERE);
    }),
];
const CLEAN_STOP: &str = "a drain and a clean stop";

struct Traffic {
    streams: Vec<Stream>,
    programs: Vec<Daemon>,
    moves: Cell<usize>,
    deployment: Deployment,
}

/// Runs all events. It panics if a program does not follow one of them.
pub fn run(site: Site, programs: &[Program]) -> Vec<Outcome> {
    let mut traffic = Traffic {
        streams: Vec::new(),
        programs: Vec::new(),
        moves: Cell::new(0),
        deployment: deploy(site),
    };
    traffic.write_rule(json!({}));
    traffic.start_shop(HERE);
    traffic.start_shop(THERE);
    traffic.move_news();

    let host = traffic.deployment.agent("dc1");
    let mut guest = host.beside("container", 0);
    guest.space = Some(Arc::new(container(host, 17)));
    host.within(|| std::fs::write("/proc/sys/net/ipv4/ip_forward", "1"))
        .unwrap();
    host.space.as_ref().unwrap().nft(
        "add table ip bridged
         add chain ip bridged out { type nat hook postrouting priority 100; }
         add rule ip bridged out ip saddr 172.17.0.0/24 oifname eth0 masquerade",
    );
    for &program in programs {
        let token = traffic.deployment.create_token(READS_CATALOG).secret;
        for (machine, agent) in [(host, "127.0.0.1"), (&guest, BRIDGE)] {
            traffic.programs.push(program.start(machine, agent, &token));
            let services = SERVICES
                .into_iter()
                .filter(|name| *name == "shop" || program != Program::Prometheus);
            traffic
                .streams
                .extend(services.map(|name| Stream::start(machine, program, name)));
        }
    }
    traffic.await_all("shop", HERE);
    traffic.await_targets(HERE);
    traffic.move_news();
    traffic
        .streams
        .iter()
        .for_each(|stream| stream.responses.lock().clear());
    EVENTS
        .into_iter()
        .flat_map(|event| traffic.observe(event))
        .collect()
}

fn deploy(site: Site) -> Deployment {
    let mut deployment = Deployment::empty("traffic");
    let (first, bystander) = (Ipv4Addr::new(10, 1, 0, 1), Ipv4Addr::new(10, 1, 0, 2));
    let (second, uplinks, flags, routed) = match site {
        Site::Routed => (
            Ipv4Addr::new(10, 2, 0, 1),
            [Uplink::Routed, Uplink::Routed],
            String::new(),
            json!(["dc2"]),
        ),
        Site::DialsOut => (
            bystander,
            [Uplink::Forwarded(vec![first]), Uplink::DialsOut],
            format!("-public dc1={PUBLIC}"),
            json!([]),
        ),
    };
    deployment.add_datacenter("dc1", &[first], &uplinks[0]);
    deployment.add_datacenter("dc2", &[second], &uplinks[1]);
    for (name, host) in [("dc1-bystander", 2), (NEWS[0], 21), (NEWS[1], 22)] {
        deployment
            .add_machine(name, "dc1", Ipv4Addr::new(10, 1, 0, host))
            .listen_at("any", PORT);
    }
    let prepare = |machine: &Machine| {
        if machine.is_server() {
            machine.edit_config("exports.json", |config| {
                config["exports"]["listeners"] = true.into()
            });
        } else if machine.datacenter == "dc1" {
            machine.write_config("callers.json", &json!({
                "addresses": {"dns": "0.0.0.0", "http": "0.0.0.0"}, "ports": {"dns": 53},
                "federation": {"routed_datacenters": routed},
                "listeners": {"service": "shop.service.dc2", "address": format!("{BRIDGE}:{PORT}"), "allow_from": ["172.17.0.0/24"]},
            }));
        }
    };
    let options = Options {
        prepare: &prepare,
        ..Options::default()
    };
    deployment.create(
        &format!("causeway federation create {flags} dc1={first} dc2={second}"),
        &options,
    );
    deployment.start_agents(&options);
    deployment
}

fn tags(service: &str) -> Value {
    json!([format!(
        "traefik.http.routers.{service}.rule=Path(`/call/{service}`)"
    )])
}

impl Traffic {
    fn put(&self, machine: &str, path: &str, body: &Value) {
        let token = self.deployment.token("dc1");
        self.deployment
            .machine(machine)
            .put(path, &token, &body.to_string())
            .ok()
            .unwrap();
    }

    fn write_rule(&self, mut entry: Value) {
        entry["Kind"] = "service-resolver".into();
        entry["Name"] = "shop".into();
        entry["Failover"] = json!({"*": {"Nearest": true}});
        entry["Hysteresis"] = "1s".into();
        entry["Meta"] = json!({"causeway-listed": "true"});
        self.put(HERE, "/v1/config", &entry);
    }

    fn start_shop(&self, machine: &str) {
        let address = self.deployment.machine(machine).listen_at("shop", PORT);
        let check =
            json!({"HTTP": format!("http://{address}/health"), "Interval": "1s", "Timeout": "60s"});
        let service = json!({"Name": "shop", "Port": PORT, "Tags": tags("shop"), "Check": check});
        self.put(machine, "/v1/agent/service/register", &service);
    }

    /// Moves the local service to its other machine, and waits until all programs have followed.
    fn move_news(&self) {
        let machine = self
            .deployment
            .machine(NEWS[self.moves.replace(self.moves.get() + 1) % 2]);
        let service = json!({"Service": "news", "Address": machine.address, "Port": PORT, "Tags": tags("news")});
        self.put(
            HERE,
            "/v1/catalog/register",
            &json!({"Node": "news", "Address": "10.1.0.20", "Service": service}),
        );
        self.await_all("news", &machine.name);
    }

    fn drain(&self, flags: &[&str], serving: &str) {
        self.deployment
            .machine(HERE)
            .run(&[&["federation", "drain"], flags, &["dc1"]].concat());
        self.await_all("shop", serving);
    }

    fn await_all(&self, service: &str, machine: &str) {
        self.await_streams(machine, |stream| {
            stream.service == service && stream.program != Program::Prometheus
        });
    }

    fn await_targets(&self, machine: &str) {
        self.await_streams(machine, |stream| stream.program == Program::Prometheus);
    }

    fn await_streams(&self, machine: &str, is_meant: impl Fn(&&Stream) -> bool) {
        let since = Instant::now();
        wait(
            &format!("the requests to reach {machine:?}"),
            TEST_TIMEOUT,
            || {
                let streams = self.streams.iter().filter(&is_meant);
                let others =
                    Vec::from_iter(streams.filter_map(|stream| stream.is_at(machine, since).err()));
                others.is_empty().then_some(()).ok_or(others.join("\n"))
            },
        );
    }

    fn observe(&self, (event, may_fail, steps): Event) -> Vec<Outcome> {
        eprintln!("{event}");
        let began = Instant::now();
        steps(self);
        let outcome = |stream: &Stream| {
            let (right, may_fail) = match (stream.program, stream.service) {
                (Program::Prometheus, _) if event == CLEAN_STOP => ([HERE, ""], false),
                (Program::Prometheus, _) => ([HERE; 2], false),
                (_, "shop") => ([HERE, THERE], may_fail),
                _ => (NEWS, false),
            };
            let responses = std::mem::take(&mut *stream.responses.lock());
            let results = || responses.iter().map(|(_, result)| result.clone());
            let last_failure = responses.iter().rfind(|(_, result)| result.is_err());
            Outcome {
                event,
                stream: stream.name.clone(),
                requests: responses.len(),
                may_fail,
                failed: results().filter_map(Result::err).collect(),
                wrong: results()
                    .flatten()
                    .filter(|name| !right.contains(&&**name))
                    .collect(),
                outage: last_failure.map_or(Duration::ZERO, |(at, _)| *at - began),
            }
        };
        self.streams.iter().map(outcome).collect()
    }
}
