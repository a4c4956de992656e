//! Causes each fault in the running federation, and repairs it.

use std::net::TcpListener;
use std::process::Command;

use causeway_testkit::deployment::succeeded;
use causeway_testkit::harness::{TEST_TIMEOUT, http, wait};
use causeway_testkit::lab::Space;

use super::faults::{Direction, Fate, Fault, Manner, Peer};
use super::program::{PORT, Program};
use super::topology::{Datacenter, Host, Situation, Topology};

/// Causes a fault. A restart is over when this returns.
pub(super) fn apply(fault: Fault, topology: &mut Topology, program: &Program) {
    match fault {
        Fault::Process(host, Fate::Killed) => topology.machine(host).kill(),
        Fault::Process(host, Fate::Frozen) => topology.machine(host).signal("STOP"),
        Fault::Process(host, Fate::Restarted) => restart(topology, host),
        Fault::Instance(datacenter, Fate::Killed) => {
            topology.instance(datacenter).stop_listening("web");
        }
        Fault::Instance(datacenter, Fate::Frozen) => {
            let machine = topology.instance(datacenter);
            machine.stop_listening("web");
            let socket = machine.within(|| TcpListener::bind((machine.address, PORT)));
            topology.frozen_instance = Some(socket.unwrap());
        }
        Fault::Instance(datacenter, Fate::Restarted) => restart_instance(topology, datacenter),
        Fault::RollingRestart(datacenter) => {
            for server in datacenter.servers() {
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
        Fault::Quorum(datacenter) => {
            for server in &datacenter.servers()[1..] {
                topology.machine(*server).kill();
            }
        }
        Fault::Link(datacenter) => topology.routers().filter(datacenter.name(), "drop"),
        Fault::Power(datacenter) => {
            // The link goes first, because a machine without power closes no connection.
            topology.routers().filter(datacenter.name(), "drop");
            for host in datacenter.members() {
                topology.machine(host).kill();
            }
            topology.instance(datacenter).stop_listening("web");
        }
        Fault::Missing(datacenter, setting) => topology.configure(datacenter, setting, true),
    }
}

pub(super) fn repair(fault: Fault, topology: &mut Topology) {
    match fault {
        Fault::Process(host, Fate::Killed) => topology.machine(host).start(),
        Fault::Process(host, Fate::Frozen) => topology.machine(host).signal("CONT"),
        Fault::Instance(datacenter, Fate::Killed | Fate::Frozen) => {
            topology.frozen_instance = None;
            topology.instance(datacenter).listen_at("web", PORT);
        }
        Fault::Process(_, Fate::Restarted)
        | Fault::Instance(_, Fate::Restarted)
        | Fault::RollingRestart(_) => {}
        Fault::Pair(host, ..) | Fault::Isolated(host, _) => reconnect(topology, host.datacenter()),
        Fault::BusyGatewayIsolated(_) => reconnect(topology, Datacenter::Dc2),
        Fault::Quorum(datacenter) => start_members(topology, datacenter),
        Fault::Link(datacenter) => reconnect(topology, datacenter),
        Fault::Power(datacenter) => {
            reconnect(topology, datacenter);
            if datacenter != Datacenter::Dc1 || topology.situation != Situation::FailedOver {
                topology.instance(datacenter).listen_at("web", PORT);
            }
            start_members(topology, datacenter);
        }
        Fault::Missing(datacenter, setting) => topology.configure(datacenter, setting, false),
    }
}

fn restart(topology: &Topology, host: Host) {
    topology.machine(host).terminate();
    topology.machine(host).start();
}

/// Restarts an instance that fails its check first, and serves until the catalog knows that.
fn restart_instance(topology: &Topology, datacenter: Datacenter) {
    let machine = topology.instance(datacenter);
    machine.set_healthy("web", false);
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
    machine.stop_listening("web");
    machine.listen_at("web", PORT);
}

fn start_members(topology: &Topology, datacenter: Datacenter) {
    for host in datacenter.members() {
        if !topology.machine(host).is_running() {
            topology.machine(host).start();
        }
    }
}

fn space(topology: &Topology, host: Host) -> &Space {
    topology.machine(host).space.as_ref().unwrap()
}

/// Stops packets at their receiver or at a router. A rule at the sender would give it an error.
fn separate(topology: &Topology, host: Host, peer: Peer, direction: Direction, manner: Manner) {
    let near = host.address().to_string();
    let far = match peer {
        Peer::Host(other) => other.address().to_string(),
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

fn isolate(topology: &Topology, host: Host, manner: Manner) {
    for other in host.datacenter().hosts() {
        if other != host {
            separate(topology, host, Peer::Host(other), Direction::Both, manner);
        }
    }
}

fn reconnect(topology: &Topology, datacenter: Datacenter) {
    topology.routers().clear_filters(datacenter.name());
    for host in datacenter.hosts() {
        space(topology, host).nft("flush chain ip fw faults");
    }
}

/// Finds the gateway of dc2 that carries the connections, by the bytes of one large request.
fn busy_gateway(topology: &Topology, program: &Program) -> Host {
    let received = |host: Host| space(topology, host).bytes("eth0")[0];
    let gateways = Datacenter::Dc2.servers().into_iter();
    let before: Vec<(Host, u64)> = gateways.map(|host| (host, received(host))).collect();

    let address = (program.latest_address(), PORT).into();
    let padding = "x".repeat(256 * 1024);
    let send = || {
        http::request_at(
            address,
            |tcp| tcp,
            "GET",
            "/",
            &[("Padding", &padding)],
            b"",
        )
    };
    topology.caller().within(send).ok().unwrap();

    let growth = |(host, before): &(Host, u64)| received(*host) - before;
    before.into_iter().max_by_key(growth).unwrap().0
}
