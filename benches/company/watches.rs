//! Measures load balancers that each watch every service.

use std::net::Ipv4Addr;
use std::thread::sleep;
use std::time::Duration;

use causeway_testkit::company::{Catalog, Company, Program, Readers, Size};
use causeway_testkit::deployment::{Daemon, Deployment, Machine, Uplink};
use causeway_testkit::{harness, usage};
use serde_json::json;

use super::{seconds_until, setting, start};

/// The time in which the views of the fallbacks open, and are saved.
const SETTLE_TIME: Duration = Duration::from_secs(20);

/// The catalog to watch. This also gives the watchers the files that they need.
fn size() -> Size {
    usage::raise_file_limit();
    Size {
        rules: 100,
        large: 10,
        ..Size::at_scale(setting("SERVICES", 500) as f64 / 500.0)
    }
}

struct Meter<'a> {
    deployment: &'a Deployment,
    readers: &'a Readers,
    watches: usize,
    /// The agent of the watchers, then the servers of dc1, then that of dc2.
    pids: Vec<u32>,
}

impl<'a> Meter<'a> {
    fn of(company: &'a Company, watches: usize) -> Self {
        let deployment = &company.deployment;
        let machines = [
            vec![deployment.agent("dc1")],
            deployment.servers("dc1"),
            deployment.servers("dc2"),
        ];
        let pids = machines.concat().into_iter().map(Machine::pid).collect();
        Self {
            deployment,
            readers: &company.readers,
            watches,
            pids,
        }
    }

    fn each(&self, measure: impl Fn(u32) -> f64) -> Vec<f64> {
        self.pids.iter().copied().map(measure).collect()
    }

    fn idle(&self, name: &str) {
        sleep(SETTLE_TIME);
        let cpu = || self.each(|pid| usage::cpu(&[pid]));
        let before = cpu();
        sleep(Duration::from_secs(20));
        let shares = cpu()
            .into_iter()
            .zip(before)
            .map(|(after, before)| (after - before) * 5.0);
        println!(
            "{name}, the agent and the servers: {:.1?} % of a core, {:.0?} MB",
            Vec::from_iter(shares),
            self.each(|pid| usage::status_kb(pid, "RssAnon") / 1e3)
        );
    }

    /// Makes a change, and waits until all watches have the instances of a datacenter.
    fn follow(&self, name: &str, datacenter: &str, change: impl FnOnce()) {
        let link_bytes = || {
            self.deployment
                .namespaces()
                .bytes("dc2")
                .iter()
                .sum::<u64>()
        };
        let served = || self.readers.served_by(datacenter);
        let (before, mut change) = (link_bytes(), Some(change));
        let cpu = || [self.pids[0], std::process::id()].map(|pid| usage::cpu(&[pid]));
        let [agent_before, clients_before] = cpu();
        let seconds = seconds_until(|| {
            if let Some(change) = change.take() {
                change();
            }
            served() == self.watches
        });
        let (bytes, wrong) = (
            (link_bytes() - before) / self.watches as u64,
            self.readers.wrong(),
        );
        println!(
            "{name}: {} of {} after {seconds:.1} s, {bytes} bytes on the link for each, {} wrong answers",
            served(),
            self.watches,
            wrong.len()
        );
        let [agent, clients] = cpu();
        println!(
            "the agent took {:.1} CPU-seconds for that, and the clients {:.1}",
            agent - agent_before,
            clients - clients_before
        );
        if let Some(one) = wrong.first().cloned().or(self.readers.error()) {
            println!("such as: {one}");
        }
    }

    fn disk(&self, remote: &Catalog) {
        let written = || -> u64 {
            let counters = std::fs::read_to_string(format!("/proc/{}/io", self.pids[0])).unwrap();
            let bytes = counters
                .lines()
                .find_map(|line| line.strip_prefix("write_bytes: "));
            bytes.unwrap().parse().unwrap()
        };
        let before = written();
        for _ in 0..60 {
            remote.move_service();
            sleep(Duration::from_secs(1));
        }
        println!(
            "one service changes each second: the agent writes {} kB a minute",
            (written() - before) / 1000
        );
    }
}

/// A failover rule applies to all services, among three datacenters.
pub(super) fn through_a_drain() {
    let (size, programs) = (size(), setting("PROGRAMS", 1));
    let company = start(size, &["dc3"]);
    let deployment = &company.deployment;
    Catalog::fill(
        deployment,
        "dc3",
        Size {
            instances: 1,
            large: 1,
            nodes: 10,
            ..size
        },
    );
    let drain = |flags: &[&str]| {
        deployment
            .server("dc1")
            .run(&[&["federation", "drain"], flags, &["dc1"]].concat());
    };
    let meter = Meter::of(&company, size.services * programs);
    meter.idle("without watches");
    meter.follow("the start", "dc1", || {
        company.watch("dc1", programs, size.services, false)
    });
    meter.idle("with watches");
    meter.follow("a drain", "dc2", || drain(&[]));
    meter.idle("while drained");
    meter.disk(&Catalog::of(deployment, "dc2", size));
    meter.follow("its end", "dc1", || drain(&["-undo"]));
    meter.idle("afterwards");
}

pub(super) fn without_a_rule() {
    let size = size();
    let company = start(size, &["dc3"]);
    company
        .catalog
        .operator
        .request("DELETE", "/v1/config/service-resolver/*", "")
        .ok()
        .unwrap();
    let meter = Meter::of(&company, size.services);
    meter.follow("the start", "dc1", || {
        company.watch("dc1", 1, size.services, false)
    });
    meter.idle("local watches");
}

/// Consul has no failover of plain names, so its watches name a datacenter. It runs without ACLs and
/// TLS, and with one server in each datacenter.
pub(super) fn on_consul() {
    let (size, mut deployment) = (size(), Deployment::empty("consul"));
    for (name, network) in [("dc1", 1), ("dc2", 2)] {
        deployment.add_datacenter(name, &[Ipv4Addr::new(10, network, 0, 1)], &Uplink::Routed);
    }
    let start = |machine: &Machine| {
        let mut config = json!({
            "node_name": machine.name, "datacenter": machine.datacenter, "data_dir": "data",
            "bind_addr": machine.address, "retry_join": [deployment.server(&machine.datacenter).address],
            "server": machine.is_server(), "bootstrap": machine.is_server(), "retry_interval": "1s",
            "disable_update_check": true, "limits": {"http_max_conns_per_client": 15_000},
        });
        if machine.is_server() {
            config["retry_join_wan"] = json!(["10.1.0.1"]);
        }
        machine.write_config("consul.json", &config);
        let mut command = machine.command(harness::consul());
        command
            .args(["agent", "-config-dir"])
            .arg(&machine.config_dir);
        Daemon::start(machine, command, "log")
    };
    let servers = ["dc1", "dc2"].map(|name| start(deployment.server(name)));
    let _remote_agent = start(deployment.agent("dc2"));
    for (datacenter, params) in [("dc1", ""), ("dc2", "&dc=dc2")] {
        let agent = start(deployment.agent("dc1"));
        Catalog::fill(&deployment, datacenter, size);
        let (readers, program) = (
            Readers::default(),
            Program::new(deployment.agent("dc1"), ""),
        );
        let pids = [&agent]
            .into_iter()
            .chain(&servers)
            .map(Daemon::pid)
            .collect();
        let meter = Meter {
            deployment: &deployment,
            readers: &readers,
            watches: size.services,
            pids,
        };
        meter.idle("Consul without watches");
        meter.follow("the start", datacenter, || {
            readers.watch_all(&program, size.services, params)
        });
        meter.idle(&format!("Consul with watches of {datacenter}"));
    }
}
