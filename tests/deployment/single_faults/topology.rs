//! The federation under test: a caller in dc1, whose `web` fails over to dc2 and then to dc3.
//!
//! | Datacenter | Machines | Uplink |
//! |---|---|---|
//! | dc1 | Three servers, the caller's agent with an instance, and the decoys | A load balancer at a public address |
//! | dc2 | Three servers, an agent, and a machine without one. One of the last two has the instance | It dials out |
//! | dc3 | One server, and an agent with an instance | It dials out |
//!
//! All servers are gateways too. All datacenters use 10.1.0.0/24, and dc1 has a decoy at the address
//! of each remote instance. A caller that gets a catalog's address therefore reaches a wrong server.

use std::fmt;
use std::fs;
use std::net::{Ipv4Addr, TcpListener};
use std::process::Stdio;
use std::time::{Duration, Instant};

use causeway_testkit::deployment::{
    Deployment, Machine, Namespaces, Options, PUBLIC, Uplink, succeeded,
};
use causeway_testkit::harness::{TEST_TIMEOUT, causeway, poll_delay, wait};
use serde_json::{Value, json};

use super::program::{PORT, Program, request_once};

/// The time after which `causeway health` counts as hanging, as it does with a frozen agent.
const HEALTH_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Datacenter {
    Dc1,
    Dc2,
    Dc3,
}

impl Datacenter {
    pub(super) const ALL: [Self; 3] = [Self::Dc1, Self::Dc2, Self::Dc3];
    pub(super) const FALLBACKS: [Self; 2] = [Self::Dc2, Self::Dc3];

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Dc1 => "dc1",
            Self::Dc2 => "dc2",
            Self::Dc3 => "dc3",
        }
    }

    pub(super) fn servers(self) -> Vec<Host> {
        let count = if self == Self::Dc3 { 1 } else { 3 };
        (1..=count).map(|n| Host::Server(self, n)).collect()
    }

    /// The machines that run Causeway, with the servers first.
    pub(super) fn members(self) -> Vec<Host> {
        [self.servers(), vec![Host::Agent(self)]].concat()
    }

    /// All machines except the decoys.
    pub(super) fn hosts(self) -> Vec<Host> {
        let mut hosts = self.members();
        hosts.extend((self == Self::Dc2).then_some(Host::External));
        hosts
    }

    /// The datacenters with which this one has a link.
    pub(super) fn neighbours(self) -> &'static [Self] {
        match self {
            Self::Dc1 => &Self::FALLBACKS,
            Self::Dc2 | Self::Dc3 => &[Self::Dc1],
        }
    }
}

impl fmt::Display for Datacenter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// A machine that a fault can hit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Host {
    Server(Datacenter, u8),
    Agent(Datacenter),
    /// The machine in dc2 that has no agent, like a managed database.
    External,
}

impl Host {
    pub(super) const CALLER: Self = Self::Agent(Datacenter::Dc1);
    /// The machines on which an instance can run.
    pub(super) const WITH_INSTANCE: [Self; 4] = [
        Self::CALLER,
        Self::Agent(Datacenter::Dc2),
        Self::External,
        Self::Agent(Datacenter::Dc3),
    ];

    pub(super) fn datacenter(self) -> Datacenter {
        match self {
            Self::Server(datacenter, _) | Self::Agent(datacenter) => datacenter,
            Self::External => Datacenter::Dc2,
        }
    }

    pub(super) fn address(self) -> Ipv4Addr {
        // `Deployment::add_datacenter` puts the agent ten addresses after the first server.
        let number = match self {
            Self::Server(_, number) => number,
            Self::Agent(_) => 11,
            Self::External => 12,
        };
        Ipv4Addr::new(10, 1, 0, 20 * self.datacenter() as u8 + number)
    }
}

impl fmt::Display for Host {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Server(datacenter, number) => write!(f, "{datacenter}-server-{number}"),
            Self::Agent(datacenter) => write!(f, "{datacenter}-agent"),
            Self::External => f.write_str("dc2-external"),
        }
    }
}

/// The state of the service before a fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Situation {
    Local,
    /// dc1 is drained, and its instance is healthy.
    Drained,
    /// The instance in dc1 has crashed.
    FailedOver,
}

impl Situation {
    /// The datacenter that serves the caller.
    pub(super) fn target(self) -> Datacenter {
        match self {
            Self::Local => Datacenter::Dc1,
            Self::Drained | Self::FailedOver => Datacenter::Dc2,
        }
    }
}

/// The place of dc2's instance.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Placement {
    BesideAgent,
    /// The gateways connect to the instance themselves, and nothing checks its health.
    External,
}

impl Placement {
    /// The machine with the registered instance of a datacenter.
    pub(super) fn instance(self, datacenter: Datacenter) -> Host {
        match (self, datacenter) {
            (Self::External, Datacenter::Dc2) => Host::External,
            _ => Host::Agent(datacenter),
        }
    }
}

/// A setting of a fallback that a failover needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Setting {
    Export,
    Networks,
    /// The right of the DNS token to read `service` or `node` there.
    Right(&'static str),
}

/// The resources that the DNS token must be able to read.
pub(super) const RESOURCES: [&str; 2] = ["service", "node"];

/// The running federation.
pub(super) struct Topology {
    deployment: Deployment,
    pub(super) situation: Situation,
    pub(super) placement: Placement,
    /// The socket of a frozen instance, for which the kernel still accepts connections.
    pub(super) frozen_instance: Option<TcpListener>,
}

impl Topology {
    pub(super) fn start() -> Self {
        let mut deployment = Deployment::empty("single-faults");
        let mut command = format!("causeway federation create -public dc1={PUBLIC}");
        for datacenter in Datacenter::ALL {
            let servers = datacenter.servers().into_iter().map(Host::address);
            let servers: Vec<Ipv4Addr> = servers.collect();
            let uplink = match datacenter {
                Datacenter::Dc1 => Uplink::Forwarded(servers.clone()),
                Datacenter::Dc2 | Datacenter::Dc3 => Uplink::DialsOut,
            };
            deployment.add_datacenter(datacenter.name(), &servers, &uplink);
            let servers: Vec<String> = servers.iter().map(Ipv4Addr::to_string).collect();
            command += &format!(" {datacenter}={}", servers.join(","));
        }
        deployment
            .add_machine(&Host::External.to_string(), "dc2", Host::External.address())
            .listen_at("web", PORT);
        for host in Host::WITH_INSTANCE {
            if host != Host::CALLER {
                deployment
                    .add_machine(&format!("decoy-of-{host}"), "dc1", host.address())
                    .listen_at("web", PORT);
            }
        }
        for datacenter in Datacenter::ALL {
            for host in datacenter.hosts() {
                let space = deployment.machine(&host.to_string()).space.as_ref();
                space.unwrap().nft(FIREWALL);
            }
        }

        let options = Options {
            published: false,
            prepare: &prepare,
        };
        deployment.create(&command, &options);
        deployment.start_agents(&options);
        let topology = Self {
            deployment,
            situation: Situation::Local,
            placement: Placement::BesideAgent,
            frozen_instance: None,
        };
        topology.write_rules();
        topology
    }

    /// Lets the DNS token read the catalog, with one policy for each right, and adds the failover.
    fn write_rules(&self) {
        for resource in RESOURCES {
            self.put(Datacenter::Dc1, "/v1/acl/policy", &policy(resource, None));
        }
        self.operate("acl token update -id anonymous -policy-name service -policy-name node");
        let rule = json!({
            "Kind": "service-resolver", "Name": "web", "Hysteresis": "2s",
            "Failover": { "*": { "Datacenters": Datacenter::FALLBACKS.map(Datacenter::name) } },
        });
        self.put(Datacenter::Dc1, "/v1/config", &rule);
    }

    pub(super) fn machine(&self, host: Host) -> &Machine {
        self.deployment.machine(&host.to_string())
    }

    pub(super) fn caller(&self) -> &Machine {
        self.machine(Host::CALLER)
    }

    pub(super) fn instance(&self, datacenter: Datacenter) -> &Machine {
        self.machine(self.placement.instance(datacenter))
    }

    pub(super) fn routers(&self) -> &Namespaces {
        self.deployment.namespaces()
    }

    /// The token with all permissions.
    pub(super) fn token(&self) -> String {
        self.deployment.token("dc1")
    }

    /// Repeats a write to a datacenter until it succeeds.
    fn put(&self, datacenter: Datacenter, path: &str, body: &Value) {
        let server = self.deployment.server(datacenter.name());
        wait(path, TEST_TIMEOUT, || {
            server.put(path, &self.token(), &body.to_string()).ok()
        });
    }

    /// Repeats a command of dc1's operator until it succeeds.
    fn operate(&self, command: &str) {
        let args: Vec<&str> = command.split(' ').collect();
        wait(command, TEST_TIMEOUT, || {
            succeeded(&self.deployment.server("dc1").cli(&args))
        });
    }

    /// Takes a setting of a datacenter away, or gives it back.
    pub(super) fn configure(&self, datacenter: Datacenter, setting: Setting, is_missing: bool) {
        if let Setting::Right(resource) = setting {
            let path = format!("/v1/acl/policy/name/{resource}");
            let old = wait(&path, TEST_TIMEOUT, || {
                self.caller().get(&path, &self.token()).json()
            });
            let path = format!("/v1/acl/policy/{}", old["ID"].as_str().unwrap());
            let new = policy(resource, is_missing.then_some(datacenter));
            return self.put(Datacenter::Dc1, &path, &new);
        }
        for server in self.deployment.servers(datacenter.name()) {
            server.write_config("exports.json", &exports(is_missing.then_some(setting)));
            server.run(&["reload"]);
        }
    }

    /// Brings the service into the state in which a row begins.
    pub(super) fn arrange(
        &mut self,
        situation: Situation,
        placement: Placement,
        program: &Program,
    ) {
        if placement != self.placement {
            self.place(placement);
        }
        if situation != self.situation {
            match self.situation {
                Situation::Local => {}
                Situation::Drained => self.operate("federation drain -undo dc1"),
                Situation::FailedOver => drop(self.caller().listen_at("web", PORT)),
            }
            match situation {
                Situation::Local => {}
                Situation::Drained => self.operate("federation drain -for 72h dc1"),
                Situation::FailedOver => self.caller().stop_listening("web"),
            }
            self.situation = situation;
        }
        self.await_usual(program);
    }

    /// Registers one of dc2's instances, and deregisters the other.
    fn place(&mut self, placement: Placement) {
        let agent = self.machine(Host::Agent(Datacenter::Dc2));
        let used = agent.config_dir.join("web.json");
        let unused = agent.home.join("web.json");
        let node = Host::External.to_string();
        match placement {
            Placement::BesideAgent => {
                fs::rename(unused, used).unwrap();
                let removal = json!({ "Node": node });
                self.put(Datacenter::Dc2, "/v1/catalog/deregister", &removal);
            }
            Placement::External => {
                fs::rename(used, unused).unwrap();
                let instance = json!({
                    "Node": node, "Address": Host::External.address(),
                    "Service": { "Service": "web", "Port": PORT },
                });
                self.put(Datacenter::Dc2, "/v1/catalog/register", &instance);
            }
        }
        agent.signal("HUP");
        self.placement = placement;
    }

    /// Waits until the usual instance serves the program, and every part of the federation works.
    pub(super) fn await_usual(&self, program: &Program) {
        // This comes first, so that no other connection shows the agent that a target works again.
        let usual = self.placement.instance(self.situation.target());
        let first = program.sent();
        program.await_streak(first, usual);

        for datacenter in Datacenter::ALL {
            if datacenter != Datacenter::Dc1 || self.situation != Situation::FailedOver {
                let name = format!("web.service.{datacenter}.consul");
                let host = self.placement.instance(datacenter);
                wait(&name, TEST_TIMEOUT, || {
                    request_once(self.caller(), &name).check_arrival(host)
                });
            }
        }
        self.await_health();
        program.await_streak(first, usual);
    }

    /// Waits as an operator does between two steps of maintenance.
    pub(super) fn await_health(&self) {
        wait("a healthy federation", TEST_TIMEOUT, || {
            let args = ["health", "-ignore-applications"];
            succeeded(&self.caller().cli_as(&self.token(), &args))
        });
    }

    /// Whether `causeway health` exits with 0 on the caller's machine.
    pub(super) fn is_green(&self) -> bool {
        let caller = self.caller();
        let mut command = caller.command(causeway());
        command
            .arg("health")
            .envs(caller.environment())
            .env("CONSUL_HTTP_TOKEN", self.token())
            .stdout(Stdio::null())
            .stderr(Stdio::null());
        let mut child = caller.within(|| command.spawn()).unwrap();
        let began = Instant::now();
        while child.try_wait().unwrap().is_none() && began.elapsed() < HEALTH_TIMEOUT {
            poll_delay();
        }
        let _ = child.kill();
        child.wait().unwrap().success()
    }
}

/// The firewall of a machine. Faults fill its chain.
const FIREWALL: &str = "
table ip fw {
    chain faults {
        type filter hook input priority 10; policy accept;
    }
}
";

/// Narrows a server's export, or moves an agent's instance to the common port.
fn prepare(machine: &Machine) {
    if machine.is_server() {
        return machine.write_config("exports.json", &exports(None));
    }
    let address = machine.listen_at("web", PORT);
    machine.edit_config("web.json", |config| {
        config["service"]["port"] = json!(PORT);
        config["service"]["check"] =
            json!({ "http": format!("http://{address}/health"), "interval": "1s", "timeout": "3s" });
    });
}

fn exports(missing: Option<Setting>) -> Value {
    let mut export = json!({ "to": "*", "services": ["db", "web"], "operations": ["connect"] });
    if missing == Some(Setting::Export) {
        export["services"] = json!(["db"]);
    }
    if missing != Some(Setting::Networks) {
        export["networks"] = json!([format!("{}/32", Host::External.address())]);
    }
    json!({ "exports": export })
}

/// The policy that lets the DNS token read a resource in all datacenters, or in all but one.
fn policy(resource: &str, except: Option<Datacenter>) -> Value {
    let datacenters: Vec<&str> = Datacenter::ALL
        .into_iter()
        .filter(|datacenter| except.is_some_and(|except| except != *datacenter))
        .map(Datacenter::name)
        .collect();
    let rules = format!(r#"{resource}_prefix "" {{ policy = "read" }}"#);
    json!({ "Name": resource, "Rules": rules, "Datacenters": datacenters })
}
