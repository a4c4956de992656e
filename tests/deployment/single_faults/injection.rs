//! Causes each fault in the running federation, and repairs it.

use std::process::Command;

use causeway_testkit::deployment::succeeded;
use causeway_testkit::harness::{TEST_TIMEOUT, wait};
use causeway_testkit::lab::Space;

use super::activity::Activity;
use super::events;
use super::faults::{Direction, Fate, Fault, Manner, Peer};
use super::program::Program;
use super::protocol::Response;
use super::shape::{Datacenter, Host, Situation};
use super::topology::{CHECK, FURTHER_NAMES, Topology};

/// The number of requests for which a blackout lasts. That is longer than a caller waits for a first answer.
const BLACKOUT_REQUESTS: usize = 40;

/// Makes sure that a fault of one separate gateway hits the one that carries the connections. Otherwise,
/// chance would decide what a row tests, and which of two releases gets the harder case.
pub(super) fn prepare(fault: Fault, topology: &Topology) {
    let (Fault::Process(victim @ Host::Gateway(_), _) | Fault::Blocked(victim)) = fault else {
        return;
    };
    for gateway in topology.shape.gateways(Datacenter::Dc2) {
        if gateway != victim {
            topology.machine(gateway).terminate();
            topology.await_arrivals();
            topology.machine(gateway).start();
        }
    }
}

/// Causes a fault. A restart or a blackout is over when this returns.
pub(super) fn apply(fault: Fault, topology: &mut Topology, program: &Program) {
    let shape = topology.shape;
    match fault {
        Fault::Harmless(event) => events::begin(event, topology, program),
        Fault::Process(host, Fate::Killed) => topology.machine(host).kill(),
        Fault::Process(host, Fate::Frozen) => topology.machine(host).signal("STOP"),
        Fault::Process(host, Fate::Restarted) => restart(topology, host),
        Fault::Instance(datacenter, Fate::Killed) => topology.stop_instances(datacenter),
        Fault::Instance(datacenter, Fate::Frozen) => topology.freeze_instances(datacenter),
        Fault::Instance(datacenter, Fate::Restarted) => restart_instance(topology, datacenter),
        Fault::RollingRestart(datacenter) => {
            for server in shape.servers(datacenter) {
                restart(topology, server);
                topology.await_health();
            }
        }
        Fault::Pair(host, peer, direction, manner) => {
            separate(topology, host, peer, direction, manner);
        }
        Fault::Isolated(host, manner) => isolate(topology, host, manner),
        Fault::BusyGatewayIsolated(manner) => {
            isolate(topology, busy_gateway(topology, program), manner);
        }
        Fault::Blocked(gateway) => {
            for instance in shape.instances(Datacenter::Dc2) {
                let peer = Peer::Host(instance);
                separate(
                    topology,
                    gateway,
                    peer,
                    Direction::Outbound,
                    Manner::Dropped,
                );
            }
        }
        Fault::NamesBlocked => block_names(topology),
        Fault::Blackout => {
            topology.routers().filter("dc2", r#"iifname "lan" drop"#);
            program.await_requests(BLACKOUT_REQUESTS);
            reconnect(topology, Datacenter::Dc2);
        }
        Fault::Quorum(datacenter) => {
            for server in &shape.servers(datacenter)[1..] {
                topology.machine(*server).kill();
            }
        }
        Fault::Link(datacenter) => topology.routers().filter(datacenter.name(), "drop"),
        Fault::Power(datacenter) => {
            // The link goes first, because a machine without power closes no connection.
            topology.routers().filter(datacenter.name(), "drop");
            for host in shape.members(datacenter) {
                topology.machine(host).kill();
            }
            topology.stop_instances(datacenter);
        }
        Fault::Missing(datacenter, setting) => topology.configure(datacenter, setting, true),
    }
}

pub(super) fn repair(fault: Fault, topology: &mut Topology) {
    match fault {
        Fault::Harmless(event) => events::end(event, topology),
        Fault::Process(host, Fate::Killed) => topology.machine(host).start(),
        Fault::Process(host, Fate::Frozen) => topology.machine(host).signal("CONT"),
        Fault::Instance(datacenter, Fate::Killed | Fate::Frozen) => {
            topology.start_instances(datacenter);
        }
        Fault::Process(_, Fate::Restarted)
        | Fault::Instance(_, Fate::Restarted)
        | Fault::RollingRestart(_)
        | Fault::Blackout => {}
        Fault::Pair(host, ..) | Fault::Isolated(host, _) | Fault::Blocked(host) => {
            reconnect(topology, host.datacenter());
        }
        Fault::BusyGatewayIsolated(_) => reconnect(topology, Datacenter::Dc2),
        Fault::NamesBlocked => {
            reconnect(topology, Datacenter::Dc2);
            topology.remove_further_names();
        }
        Fault::Quorum(datacenter) => start_members(topology, datacenter),
        Fault::Link(datacenter) => reconnect(topology, datacenter),
        Fault::Power(datacenter) => {
            reconnect(topology, datacenter);
            if datacenter != Datacenter::Dc1 || topology.situation != Situation::FailedOver {
                topology.start_instances(datacenter);
            }
            start_members(topology, datacenter);
        }
        Fault::Missing(datacenter, setting) => topology.configure(datacenter, setting, false),
    }
}

/// Lets further names fail over to dc2, each with a program of its own, and then cuts off the instances.
fn block_names(topology: &mut Topology) {
    topology.add_further_names();
    for name in FURTHER_NAMES {
        let client = topology.client.clone();
        let name = format!("{name}.service.consul");
        wait(&name, TEST_TIMEOUT, || {
            let request = topology.caller().within(|| client.request(&name));
            request.check_arrival(Datacenter::Dc2)
        });
        let program = Activity::repeat(topology.caller(), events::RETRY_INTERVAL, move || {
            client.request(&name);
        });
        topology.activities.push(program);
    }
    // The judge could not see a false claim if `health` had other words for a true one.
    wait(
        "dc2 to serve the further names",
        TEST_TIMEOUT,
        || match topology.claims_for_dc2() {
            claims if claims.len() >= FURTHER_NAMES.len() => Ok(()),
            claims => Err(format!("`health` has only {claims:?}")),
        },
    );
    for instance in topology.shape.instances(Datacenter::Dc2) {
        isolate(topology, instance, Manner::Dropped);
    }
}

fn restart(topology: &Topology, host: Host) {
    topology.machine(host).terminate();
    topology.machine(host).start();
}

/// Restarts an instance that fails its check first, and serves until the catalog knows that.
fn restart_instance(topology: &mut Topology, datacenter: Datacenter) {
    let machine = topology.machine(Host::Agent(datacenter));
    machine.set_healthy(CHECK, false);
    wait("a critical check", TEST_TIMEOUT, || {
        let checks = machine.get(
            &format!("/v1/health/checks/web?dc={datacenter}"),
            &topology.token(),
        );
        match checks.json()? {
            checks if checks[0]["Status"] == "critical" => Ok(()),
            checks => Err(checks.to_string()),
        }
    });
    topology.start_instances(datacenter);
}

pub(super) fn start_members(topology: &Topology, datacenter: Datacenter) {
    for host in topology.shape.members(datacenter) {
        if !topology.machine(host).is_running() {
            topology.machine(host).start();
        }
    }
}

pub(super) fn space(topology: &Topology, host: Host) -> &Space {
    topology.machine(host).space.as_ref().unwrap()
}

/// Stops packets at their receiver or at a router. A rule at the sender would give it an error.
fn separate(topology: &Topology, host: Host, peer: Peer, direction: Direction, manner: Manner) {
    let near = topology.shape.address(host).to_string();
    let far = match peer {
        Peer::Host(other) => topology.shape.address(other).to_string(),
        Peer::Datacenter(other) => public_network(topology, other),
    };
    let block = |from: &str, to: &str, receiver: Host| {
        for action in actions(manner) {
            let rule = format!("ip saddr {from} ip daddr {to} {action}");
            match peer {
                Peer::Host(_) => {
                    space(topology, receiver).nft(&format!("add rule ip fw faults {rule}"));
                }
                Peer::Datacenter(_) => topology.routers().filter(host.datacenter().name(), &rule),
            }
        }
    };
    if direction != Direction::Inbound {
        let receiver = if let Peer::Host(other) = peer {
            other
        } else {
            host
        };
        block(&near, &far, receiver);
    }
    if direction != Direction::Outbound {
        block(&far, &near, host);
    }
}

fn actions(manner: Manner) -> &'static [&'static str] {
    match manner {
        Manner::Dropped => &["drop"],
        // Resets and ICMP pass, or the rules of the other direction would swallow the rejections.
        Manner::Rejected => &[
            "tcp flags & rst == 0 reject with tcp reset",
            "meta l4proto udp reject",
        ],
    }
}

/// The network in which the other datacenters see all machines of this one.
fn public_network(topology: &Topology, datacenter: Datacenter) -> String {
    let mut command = Command::new("ip");
    command.args(["route", "show", "dev", datacenter.name()]);
    let routes = topology.routers().internet.within(|| command.output());
    let routes = succeeded(&routes.unwrap()).unwrap();
    routes.split(' ').next().unwrap().to_owned()
}

pub(super) fn isolate(topology: &Topology, host: Host, manner: Manner) {
    for other in topology.shape.hosts(host.datacenter()) {
        if other != host {
            separate(topology, host, Peer::Host(other), Direction::Both, manner);
        }
    }
}

pub(super) fn reconnect(topology: &Topology, datacenter: Datacenter) {
    topology.routers().clear_filters(datacenter.name());
    for host in topology.shape.hosts(datacenter) {
        space(topology, host).nft("flush chain ip fw faults");
    }
}

/// Finds the gateway of dc2 that carries the connections, by the bytes of one large request.
fn busy_gateway(topology: &Topology, program: &Program) -> Host {
    let received = |host: Host| space(topology, host).bytes("eth0")[0];
    let gateways = topology.shape.gateways(Datacenter::Dc2).into_iter();
    let before: Vec<(Host, u64)> = gateways.map(|host| (host, received(host))).collect();

    let endpoint = program.usual().endpoints[0];
    let send = || topology.client.send_large(endpoint, 256 * 1024);
    let response = topology.caller().within(send);
    assert!(matches!(response, Response::From(_)), "{response:?}");

    let growth = |(host, before): &(Host, u64)| received(*host) - before;
    before.into_iter().max_by_key(growth).unwrap().0
}
