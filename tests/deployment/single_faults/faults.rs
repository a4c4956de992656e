//! The faults, which are generated from the topology, and the rows that apply them.
//!
//! Nobody chooses which server leads or carries the connections. A fault therefore hits the servers
//! of a datacenter in consecutive rows: a role stays with its server until that one is hit.

use std::fmt;
use std::mem::discriminant;

use super::topology::{Datacenter, Host, Placement, RESOURCES, Setting, Situation};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Fate {
    Killed,
    Frozen,
    Restarted,
}

/// The treatment of the packets that a firewall does not let through.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Manner {
    Dropped,
    Rejected,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Direction {
    Outbound,
    Inbound,
    Both,
}

/// The other end of a machine's traffic.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Peer {
    Host(Host),
    /// The gateways of another datacenter, which share one public address.
    Datacenter(Datacenter),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Fault {
    /// The fault of Causeway's process on a machine.
    Process(Host, Fate),
    Instance(Datacenter, Fate),
    RollingRestart(Datacenter),
    Pair(Host, Peer, Direction, Manner),
    /// A machine reaches no other of its datacenter. A gateway keeps its links.
    Isolated(Host, Manner),
    /// The same, for the gateway of dc2 that carries the program's connections.
    BusyGatewayIsolated(Manner),
    Quorum(Datacenter),
    Link(Datacenter),
    Power(Datacenter),
    Missing(Datacenter, Setting),
}

/// One trial. Most have one fault. A second one comes on top of the first, after that was judged.
#[derive(Debug, Clone)]
pub(super) struct Row {
    pub(super) situation: Situation,
    pub(super) placement: Placement,
    pub(super) faults: Vec<Fault>,
}

impl Row {
    /// The only row with this name.
    pub(super) fn named(name: &str) -> Self {
        let mut found = rows();
        found.retain(|row| row.to_string() == name);
        assert_eq!(found.len(), 1, "the number of rows named {name:?}");
        found.remove(0)
    }

    /// Whether the next row must run in the same federation, because it may hit the next server.
    pub(super) fn is_continued_by(&self, next: &Self) -> bool {
        let kind = |row: &Self| (row.situation, row.placement, discriminant(&row.faults[0]));
        kind(self) == kind(next)
    }

    /// The same row with only its first faults.
    pub(super) fn beginning(&self, count: usize) -> Self {
        Self {
            faults: self.faults[..count].to_vec(),
            ..*self
        }
    }
}

/// All rows, in an order that seldom changes the situation or the placement.
pub(super) fn rows() -> Vec<Row> {
    let mut rows = Vec::new();
    for situation in [Situation::Local, Situation::Drained, Situation::FailedOver] {
        for placement in [Placement::BesideAgent, Placement::External] {
            let singles = [processes(), networks(), datacenters(), settings()].concat();
            let singles = singles.into_iter().map(|fault| vec![fault]);
            for faults in singles.chain(sequences(situation)) {
                let is_possible = |fault: &Fault| fault.is_possible(situation, placement);
                let is_new = placement == Placement::BesideAgent || faults[0].meets_external();
                if is_new && faults.iter().all(is_possible) {
                    rows.push(Row {
                        situation,
                        placement,
                        faults,
                    });
                }
            }
        }
    }
    rows
}

fn processes() -> Vec<Fault> {
    let mut faults = Vec::new();
    for datacenter in Datacenter::ALL {
        for fate in [Fate::Killed, Fate::Frozen, Fate::Restarted] {
            let members = datacenter.members().into_iter();
            faults.extend(members.map(|host| Fault::Process(host, fate)));
            faults.push(Fault::Instance(datacenter, fate));
        }
    }
    faults
}

fn networks() -> Vec<Fault> {
    let mut faults = Vec::new();
    for manner in [Manner::Dropped, Manner::Rejected] {
        for datacenter in Datacenter::ALL {
            for direction in [Direction::Outbound, Direction::Inbound, Direction::Both] {
                let pairs = pairs(datacenter).into_iter();
                faults.extend(pairs.map(|(host, peer)| Fault::Pair(host, peer, direction, manner)));
            }
            let hosts = datacenter.hosts().into_iter();
            faults.extend(hosts.map(|host| Fault::Isolated(host, manner)));
        }
        faults.push(Fault::BusyGatewayIsolated(manner));
    }
    faults
}

/// The pairs that talk: each server with every other machine, and with each linked datacenter.
fn pairs(datacenter: Datacenter) -> Vec<(Host, Peer)> {
    let mut pairs = Vec::new();
    let servers = datacenter.servers();
    for host in datacenter.hosts() {
        let earlier = servers.iter().take_while(|server| **server != host);
        pairs.extend(earlier.map(|server| (*server, Peer::Host(host))));
    }
    for neighbour in datacenter.neighbours() {
        let peer = Peer::Datacenter(*neighbour);
        pairs.extend(servers.iter().map(|server| (*server, peer)));
    }
    pairs
}

fn datacenters() -> Vec<Fault> {
    let mut faults = Vec::new();
    for datacenter in Datacenter::ALL {
        // With one server, these two are faults of its process.
        if datacenter.servers().len() > 1 {
            faults.extend([Fault::RollingRestart(datacenter), Fault::Quorum(datacenter)]);
        }
        faults.extend([Fault::Link(datacenter), Fault::Power(datacenter)]);
    }
    faults
}

fn settings() -> Vec<Fault> {
    let mut faults = vec![Fault::Missing(Datacenter::Dc2, Setting::Networks)];
    for datacenter in Datacenter::FALLBACKS {
        faults.push(Fault::Missing(datacenter, Setting::Export));
        faults.extend(RESOURCES.map(|it| Fault::Missing(datacenter, Setting::Right(it))));
    }
    faults
}

/// Faults that do no harm until the instance in use crashes.
fn sequences(situation: Situation) -> Vec<Vec<Fault>> {
    let mut unnoticed = vec![Fault::Quorum(Datacenter::Dc2)];
    if situation == Situation::Local {
        unnoticed.extend(settings());
        unnoticed.push(Fault::Isolated(Host::External, Manner::Dropped));
    }
    let crash = Fault::Instance(situation.target(), Fate::Killed);
    unnoticed.into_iter().map(|it| vec![it, crash]).collect()
}

impl Fault {
    fn is_possible(self, situation: Situation, placement: Placement) -> bool {
        let is_external = placement == Placement::External;
        match self {
            Self::Instance(Datacenter::Dc1, _) => situation != Situation::FailedOver,
            // Without a check, only its callers can know that an instance accepts and then hangs,
            // and nobody can announce its restart.
            Self::Instance(Datacenter::Dc2, Fate::Frozen | Fate::Restarted) => !is_external,
            Self::Pair(_, Peer::Host(Host::External), ..)
            | Self::Isolated(Host::External, _)
            | Self::Missing(_, Setting::Networks) => is_external,
            Self::BusyGatewayIsolated(_) => situation != Situation::Local,
            _ => true,
        }
    }

    /// Whether the fault has other effects if dc2's gateways connect to the instance themselves.
    fn meets_external(self) -> bool {
        matches!(
            self,
            Self::Process(Host::Server(Datacenter::Dc2, _), _)
                | Self::Instance(Datacenter::Dc2, _)
                | Self::RollingRestart(Datacenter::Dc2)
                | Self::Pair(_, Peer::Host(Host::External), ..)
                | Self::Isolated(Host::Server(Datacenter::Dc2, _) | Host::External, _)
                | Self::BusyGatewayIsolated(_)
                | Self::Quorum(Datacenter::Dc2)
                | Self::Missing(Datacenter::Dc2, Setting::Export | Setting::Networks)
        )
    }
}

impl fmt::Display for Row {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let situation = match self.situation {
            Situation::Local => "local",
            Situation::Drained => "drained",
            Situation::FailedOver => "failed over",
        };
        let faults: Vec<String> = self.faults.iter().map(Fault::to_string).collect();
        let placement = match self.placement {
            Placement::BesideAgent => "",
            Placement::External => " (external instance)",
        };
        write!(f, "{situation}: {}{placement}", faults.join(", then "))
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Process(host, fate) => write!(f, "{host} {fate}"),
            Self::Instance(datacenter, fate) => write!(f, "the instance in {datacenter} {fate}"),
            Self::RollingRestart(datacenter) => {
                write!(f, "the servers of {datacenter} restart in turn")
            }
            Self::Pair(host, peer, direction, manner) => match direction {
                Direction::Outbound => write!(f, "packets from {host} to {peer} are {manner}"),
                Direction::Inbound => write!(f, "packets from {peer} to {host} are {manner}"),
                Direction::Both => write!(f, "packets between {host} and {peer} are {manner}"),
            },
            Self::Isolated(host, manner) => write!(f, "the LAN packets of {host} are {manner}"),
            Self::BusyGatewayIsolated(manner) => {
                write!(f, "the LAN packets of dc2's busy gateway are {manner}")
            }
            Self::Quorum(datacenter) => write!(f, "{datacenter} loses its quorum"),
            Self::Link(datacenter) => write!(f, "{datacenter} loses its link"),
            Self::Power(datacenter) => write!(f, "{datacenter} loses its power"),
            Self::Missing(datacenter, setting) => match setting {
                Setting::Export => write!(f, "the export of {datacenter} lacks the service"),
                Setting::Networks => write!(f, "the export of {datacenter} lacks networks"),
                Setting::Right(resource) => {
                    write!(f, "the DNS token lacks {resource}:read in {datacenter}")
                }
            },
        }
    }
}

impl fmt::Display for Fate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Killed => "is killed",
            Self::Frozen => "is frozen",
            Self::Restarted => "restarts",
        })
    }
}

impl fmt::Display for Manner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Dropped => "dropped",
            Self::Rejected => "rejected",
        })
    }
}

impl fmt::Display for Peer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Host(host) => host.fmt(f),
            Self::Datacenter(datacenter) => datacenter.fmt(f),
        }
    }
}
