//! The federation under test: a caller in dc1, whose `web` fails over to dc2 and then to dc3.
//!
//! | Datacenter | Machines in the full shape | Uplink |
//! |---|---|---|
//! | dc1 | Three servers, the caller's agent with an instance, and the decoys | A load balancer at a public address |
//! | dc2 | Three servers and an agent. That or a machine without an agent has the instance | It dials out |
//! | dc3 | One server, and an agent with an instance | It dials out |
//!
//! Unless the shape has routes, all datacenters use 10.1.0.0/24, and dc1 has a decoy at the address of
//! each remote instance. A caller that gets a catalog's address therefore reaches a wrong server.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::path::Path;
use std::process::Stdio;
use std::time::{Duration, Instant};

use causeway_testkit::deployment::{
    Deployment, Machine, Namespaces, container, printed, succeeded,
};
use causeway_testkit::harness::{TEST_TIMEOUT, causeway, poll_delay, wait};
use causeway_testkit::lab::Space;
use serde_json::{Value, json};

use super::activity::Activity;
use super::installation;
use super::program::{Client, Program};
use super::protocol::Instance;
use super::shape::{Datacenter, Host, Interface, Shape, Situation, Way};

/// The time after which `causeway health` counts as hanging, as it does with a frozen agent.
const HEALTH_TIMEOUT: Duration = Duration::from_secs(30);
/// The program that answers an instance's check, and its port. The check can pass while the instance is dead.
pub(super) const CHECK: &str = "check";
pub(super) const CHECK_PORT: u16 = 8079;
/// The port of `db` in dc2, which is the other end of bulk transfers.
pub(super) const BULK_PORT: u16 = 5432;
/// The services that a fault may add beside `web`.
pub(super) const FURTHER_NAMES: [&str; 2] = ["api", "cache"];
/// The node in dc1 on which their instances have failed.
const STOPPED_NODE: &str = "dc1-stopped";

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
    pub(super) shape: Shape,
    pub(super) situation: Situation,
    pub(super) client: Client,
    /// The further programs of the current row.
    pub(super) activities: Vec<Activity>,
    pub(super) instances: Vec<(Host, Instance)>,
    /// The decoys, and the server of bulk transfers.
    other_servers: Vec<Instance>,
    containers: Vec<Space>,
    deployment: Deployment,
}

/// The name and the address of the interface that connects a member to a second network or a VPN.
pub(super) fn second_interface(shape: Shape, host: Host) -> Option<(&'static str, Ipv4Addr)> {
    match shape.interface {
        Interface::None | Interface::Bridge => None,
        Interface::SecondNetwork => Some(("eth1", Ipv4Addr::new(192, 168, 7, host.number()))),
        Interface::Vpn => Some(("wg0", Ipv4Addr::new(100, 101, 0, host.number()))),
    }
}

impl Topology {
    pub(super) fn start(shape: Shape, executable: &Path) -> Self {
        let mut topology = Self {
            shape,
            situation: Situation::Local,
            client: Client {
                shape,
                ledger: Default::default(),
            },
            activities: Vec::new(),
            instances: Vec::new(),
            other_servers: Vec::new(),
            containers: Vec::new(),
            deployment: installation::lay_out(shape),
        };
        topology.add_interfaces();
        topology.start_other_servers();
        for datacenter in Datacenter::ALL {
            topology.start_instances(datacenter);
        }
        installation::install(&topology.deployment, shape, executable);
        for host in shape.instances(Datacenter::Dc2) {
            if !shape.is_member(host) {
                topology.register_external(host, "web");
            }
        }
        topology.write_rules();
        topology.await_readiness();
        topology
    }

    fn add_interfaces(&mut self) {
        for host in Datacenter::ALL.map(|it| self.shape.members(it)).concat() {
            if self.shape.interface == Interface::Bridge {
                self.containers.push(container(self.machine(host), 17));
            }
            if let Some((device, address)) = second_interface(self.shape, host) {
                self.add_interface(host, device, address);
            }
        }
    }

    pub(super) fn add_interface(&self, host: Host, device: &str, address: Ipv4Addr) {
        let (datacenter, space) = (host.datacenter().name(), &self.machine(host).space);
        self.routers()
            .add_interface(datacenter, space.as_ref().unwrap(), device, address);
    }

    fn start_other_servers(&mut self) {
        let (shape, ledger) = (self.shape, &self.client.ledger);
        for (host, name) in installation::decoys(shape) {
            let machine = self.deployment.machine(&name);
            let decoy = Instance::start(machine, shape.port(host), shape.protocol, ledger);
            self.other_servers.push(decoy);
        }
        let bulk = Instance::of_bulk(self.deployment.agent("dc2"), BULK_PORT);
        self.other_servers.push(bulk);
    }

    fn register_external(&self, host: Host, service: &str) {
        let instance = json!({
            "Node": host.to_string(), "Address": self.shape.address(host),
            "NodeMeta": { "rack": self.shape.rack(host) },
            "Service": { "Service": service, "Port": self.shape.port(host) },
        });
        self.put(Datacenter::Dc2, "/v1/catalog/register", &instance);
    }

    /// Lets the DNS token read the catalog, with one policy for each right, and adds the failover.
    fn write_rules(&self) {
        for resource in RESOURCES {
            self.put(Datacenter::Dc1, "/v1/acl/policy", &policy(resource, None));
        }
        self.operate("acl token update -id anonymous -policy-name service -policy-name node");
        self.write_failover("web");
    }

    fn write_failover(&self, service: &str) {
        let rule = json!({
            "Kind": "service-resolver", "Name": service, "Hysteresis": "2s",
            "Failover": { "*": { "Datacenters": Datacenter::FALLBACKS.map(Datacenter::name) } },
        });
        self.put(Datacenter::Dc1, "/v1/config", &rule);
    }

    /// Adds services that have failed in dc1, and whose only other instance is dc2's external one.
    pub(super) fn add_further_names(&self) {
        for name in FURTHER_NAMES {
            self.register_external(Host::External, name);
            self.write_failover(name);
            let failed = json!({
                "Node": STOPPED_NODE, "Address": "10.1.0.99", "Service": { "Service": name },
                "Check": { "Name": name, "ServiceID": name, "Status": "critical" },
            });
            self.put(Datacenter::Dc1, "/v1/catalog/register", &failed);
        }
    }

    pub(super) fn remove_further_names(&self) {
        let path = "/v1/catalog/deregister";
        self.put(Datacenter::Dc1, path, &json!({ "Node": STOPPED_NODE }));
        for name in FURTHER_NAMES {
            self.operate(&format!(
                "config delete -kind service-resolver -name {name}"
            ));
            let instance = json!({ "Node": Host::External.to_string(), "ServiceID": name });
            self.put(Datacenter::Dc2, path, &instance);
        }
    }

    pub(super) fn machine(&self, host: Host) -> &Machine {
        self.deployment.machine(&host.to_string())
    }

    pub(super) fn caller(&self) -> &Machine {
        self.machine(Host::CALLER)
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
        let exports = installation::exports(self.shape, datacenter, is_missing.then_some(setting));
        for server in self.deployment.servers(datacenter.name()) {
            server.write_config("exports.json", &exports);
            server.run(&["reload"]);
        }
    }

    /// Starts the instance on a machine, and leaves its check as it is.
    pub(super) fn start_instance(&mut self, host: Host) {
        let (port, protocol) = (self.shape.port(host), self.shape.protocol);
        let instance = Instance::start(self.machine(host), port, protocol, &self.client.ledger);
        self.instances.push((host, instance));
    }

    /// Starts the instances of a datacenter anew, with passing checks.
    pub(super) fn start_instances(&mut self, datacenter: Datacenter) {
        self.stop_instances(datacenter);
        for host in self.shape.instances(datacenter) {
            self.start_instance(host);
            self.machine(host).listen_at(CHECK, CHECK_PORT);
        }
    }

    pub(super) fn stop_instances(&mut self, datacenter: Datacenter) {
        for host in self.shape.instances(datacenter) {
            self.machine(host).stop_listening(CHECK);
        }
        self.instances
            .retain(|(host, _)| host.datacenter() != datacenter);
    }

    pub(super) fn freeze_instances(&mut self, datacenter: Datacenter) {
        self.stop_instances(datacenter);
        for host in self.shape.instances(datacenter) {
            for port in [self.shape.port(host), CHECK_PORT] {
                let frozen = Instance::frozen(self.machine(host), port);
                self.instances.push((host, frozen));
            }
        }
    }

    pub(super) fn start_program(&self) -> Program {
        Program::start(self.machine(self.shape.program_host()), self.client.clone())
    }

    /// Brings the service into the state in which a row begins.
    pub(super) fn arrange(&mut self, situation: Situation) {
        if situation == self.situation {
            return;
        }
        match self.situation {
            Situation::Local => {}
            Situation::Drained => self.operate("federation drain -undo dc1"),
            Situation::FailedOver => self.start_instances(Datacenter::Dc1),
        }
        match situation {
            Situation::Local => {}
            Situation::Drained => self.operate("federation drain -for 72h dc1"),
            Situation::FailedOver => self.stop_instances(Datacenter::Dc1),
        }
        self.situation = situation;
    }

    /// Waits until every part of the federation works, as far as the shape allows.
    pub(super) fn await_readiness(&self) {
        self.await_arrivals();
        // The other ways deserve a warning.
        if matches!(self.shape.way, Way::Gateways | Way::DeclaredRoute) {
            self.await_health();
        }
    }

    /// Waits until each datacenter that should serve the caller does so.
    pub(super) fn await_arrivals(&self) {
        for datacenter in Datacenter::ALL {
            let has_crashed =
                datacenter == Datacenter::Dc1 && self.situation == Situation::FailedOver;
            self.await_instances(datacenter, has_crashed);
            if self.shape.reaches(datacenter) && !has_crashed {
                let name = format!("web.service.{datacenter}.consul");
                wait(&name, TEST_TIMEOUT, || {
                    let request = self.caller().within(|| self.client.request(&name));
                    request.check_arrival(datacenter)
                });
            }
        }
    }

    fn await_instances(&self, datacenter: Datacenter, have_crashed: bool) {
        let count = self.shape.instances(datacenter).len();
        let expected = if have_crashed { 0 } else { count };
        let path = format!("/v1/health/service/web?passing&dc={datacenter}");
        wait(&path, TEST_TIMEOUT, || {
            let rows = self.caller().get(&path, "").json()?;
            match rows.as_array().map_or(0, Vec::len) {
                passing if passing == expected => Ok(()),
                passing => Err(format!("{passing} instances pass, and not {expected}")),
            }
        });
    }

    /// The address of each node, by its name.
    pub(super) fn addresses_in_catalog(&self, datacenter: Datacenter) -> BTreeMap<String, String> {
        let server = self.deployment.server(datacenter.name());
        let nodes = wait("the nodes", TEST_TIMEOUT, || {
            server.get("/v1/catalog/nodes", &self.token()).json()
        });
        let text = |value: &Value| value.as_str().unwrap().to_owned();
        let nodes = nodes.as_array().unwrap().iter();
        nodes
            .map(|it| (text(&it["Node"]), text(&it["Address"])))
            .collect()
    }

    /// The lines in which `causeway health` says that dc2 serves a name.
    pub(super) fn claims_for_dc2(&self) -> Vec<String> {
        let args = ["health", "-format=json"];
        let text = printed(&self.caller().cli_as(&self.token(), &args));
        let claims = text.match_indices("dc2 serves it").map(|(at, _)| {
            let start = text[..at].rfind('"').unwrap_or_default();
            text[start..].lines().next().unwrap().to_owned()
        });
        claims.collect()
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
