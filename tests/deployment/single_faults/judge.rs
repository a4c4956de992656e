//! The judge, which knows from the fault which targets can work, and never asks the product.
//!
//! It requires five things:
//!
//! 1. No request reaches a wrong server.
//! 2. If a target can work, requests arrive again without an operator.
//! 3. A fault that does not touch the path in use moves no traffic.
//! 4. While requests keep failing, `causeway health` does not exit with 0.
//! 5. Before an outage, `health` names a missing setting, and a rehearsal fails on a blocked path.

use std::fmt;
use std::net::Ipv4Addr;
use std::time::{Duration, Instant};

use causeway_testkit::deployment::printed;
use causeway_testkit::harness::poll_delay;

use super::faults::{Fate, Fault, Peer, Row};
use super::program::{Program, Request, STREAK};
use super::topology::Datacenter::{Dc1, Dc2};
use super::topology::{Datacenter, Host, Placement, Situation, Topology};

/// The consequences of a row's faults.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Expectation {
    /// The machines whose instances can serve the caller.
    pub(super) working: Vec<Host>,
    may_move: bool,
}

impl Expectation {
    pub(super) fn of(row: &Row) -> Self {
        let works = |instance: &Host| {
            let has_crashed = *instance == Host::CALLER && row.situation == Situation::FailedOver;
            !has_crashed && !row.faults.iter().any(|fault| breaks(*fault, *instance))
        };
        let instances = Datacenter::ALL.map(|datacenter| row.placement.instance(datacenter));
        let in_use = row.placement.instance(row.situation.target());
        Self {
            working: instances.into_iter().filter(works).collect(),
            may_move: row.faults.iter().any(|fault| touches(*fault, in_use)),
        }
    }
}

/// Whether a fault leaves the caller no way to the instance on this machine.
fn breaks(fault: Fault, instance: Host) -> bool {
    let target = instance.datacenter();
    let is_remote = target != Dc1;
    let is_only_gateway = |host: Host| target.servers() == [host];
    let is_needed = |host: Host| host == Host::CALLER || host == instance || is_only_gateway(host);
    match fault {
        Fault::Process(_, Fate::Restarted) | Fault::Instance(_, Fate::Restarted) => false,
        // The remaining gateways can carry the connections, and need no leader for that.
        Fault::RollingRestart(_) | Fault::BusyGatewayIsolated(_) | Fault::Quorum(_) => false,
        Fault::Process(host, _) => is_needed(host),
        Fault::Pair(gateway, ..) => is_only_gateway(gateway),
        Fault::Isolated(host, _) => is_remote && is_needed(host),
        Fault::Link(datacenter) => is_remote && [Dc1, target].contains(&datacenter),
        Fault::Power(datacenter) => [Dc1, target].contains(&datacenter),
        Fault::Instance(datacenter, _) | Fault::Missing(datacenter, _) => datacenter == target,
    }
}

/// Whether a fault may touch the path to the instance on this machine. Any gateway of the two
/// datacenters may be on that path.
fn touches(fault: Fault, instance: Host) -> bool {
    let target = instance.datacenter();
    let is_remote = target != Dc1;
    let is_crossed = |datacenter: Datacenter| is_remote && [Dc1, target].contains(&datacenter);
    let is_on_path = |host: Host| match host {
        Host::Server(datacenter, _) => is_crossed(datacenter),
        _ => host == Host::CALLER || host == instance,
    };
    match fault {
        // The maintenance of servers and gateways must move nothing, wherever they are.
        Fault::Process(Host::Server(..), Fate::Restarted) | Fault::RollingRestart(_) => false,
        Fault::Process(host, _) => is_on_path(host),
        Fault::Pair(gateway, Peer::Host(other), ..) => is_on_path(gateway) && is_on_path(other),
        Fault::Pair(gateway, Peer::Datacenter(other), ..) => {
            is_on_path(gateway) && is_crossed(other)
        }
        Fault::Isolated(host, _) => is_remote && is_on_path(host),
        Fault::BusyGatewayIsolated(_) => is_crossed(Dc2),
        Fault::Quorum(datacenter) | Fault::Link(datacenter) => is_crossed(datacenter),
        Fault::Power(datacenter) => [Dc1, target].contains(&datacenter),
        Fault::Instance(datacenter, _) | Fault::Missing(datacenter, _) => datacenter == target,
    }
}

/// A reason for which a row fails.
pub(super) enum Violation {
    WrongServer {
        count: usize,
        first: Request,
    },
    NoArrival {
        latest: Request,
    },
    Moved {
        count: usize,
        first: Request,
    },
    Green,
    /// This command should have warned, and has printed this instead.
    NoWarning(&'static str, String),
    /// The fault did not have the effect that the judge expects.
    UnexpectedArrival {
        latest: Request,
    },
    /// A step of the test panicked, such as the wait for the repaired federation.
    Aborted(String),
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::WrongServer { count, first } => {
                write!(
                    f,
                    "1. {count} requests reached a wrong server. At first, {first}"
                )
            }
            Self::NoArrival { latest } => {
                write!(
                    f,
                    "2. A target can work, but requests do not arrive. At last, {latest}"
                )
            }
            Self::Moved { count, first } => {
                write!(
                    f,
                    "3. {count} lookups moved without need. At first, {first}"
                )
            }
            Self::Green => f.write_str("4. Requests keep failing, but `health` exits with 0"),
            Self::NoWarning(command, text) => write!(f, "5. `{command}` does not warn:\n{text}"),
            Self::UnexpectedArrival { latest } => {
                write!(f, "The fault should stop these requests, but {latest}")
            }
            Self::Aborted(message) => write!(f, "The row was aborted: {message}"),
        }
    }
}

/// Checks the first requirement.
pub(super) fn check_servers(requests: &[Request]) -> Option<Violation> {
    let is_wrong = |it: &&Request| it.response.is_ok() && !it.succeeded();
    let wrong: Vec<&Request> = requests.iter().filter(is_wrong).collect();
    wrong.first().map(|first| Violation::WrongServer {
        count: wrong.len(),
        first: (*first).clone(),
    })
}

/// Checks the third requirement. `usual` is the address that the name had before the fault.
pub(super) fn check_moves(
    expectation: &Expectation,
    usual: Ipv4Addr,
    requests: &[Request],
) -> Option<Violation> {
    if expectation.may_move {
        return None;
    }
    let moved: Vec<&Request> = requests.iter().filter(|it| it.moved_from(usual)).collect();
    moved.first().map(|first| Violation::Moved {
        count: moved.len(),
        first: (*first).clone(),
    })
}

/// Checks the fifth requirement.
pub(super) fn check_warnings(
    row: &Row,
    topology: &Topology,
    patience: Duration,
) -> Option<Violation> {
    let ([fault], Situation::Local) = (&row.faults[..], row.situation) else {
        return None;
    };
    let working = Expectation::of(row).working;
    // The catalog shows every other broken path, so the failover would take the next target.
    let is_unchecked = row.placement == Placement::External && !working.contains(&Host::External);
    let (command, warning) = match fault {
        Fault::Missing(there, _) => (
            "health",
            format!("web cannot fail over from dc1 to {there}"),
        ),
        _ if is_unchecked || working == [Host::CALLER] => (
            "federation what-if -connect dc1",
            "dc1 has failed".to_owned(),
        ),
        _ => return None,
    };
    let (deadline, args) = (
        Instant::now() + patience,
        Vec::from_iter(command.split(' ')),
    );
    loop {
        let output = topology.caller().cli_as(&topology.token(), &args);
        let text = printed(&output);
        // An agent that reaches no server cannot even begin.
        let is_cut_off = matches!(fault, Fault::Isolated(Host::CALLER, _));
        if !output.status.success() && (is_cut_off || text.contains(&warning)) {
            return None;
        }
        if Instant::now() > deadline {
            return Some(Violation::NoWarning(command, text));
        }
        poll_delay();
    }
}

/// Watches the program while a fault lasts.
pub(super) struct Judge<'a> {
    pub(super) program: &'a Program,
    /// The number of consecutive requests that must arrive. A few could pass a sick gateway by luck.
    pub(super) observed: usize,
    /// The deadline for requests to arrive again, or for the verdict to change.
    pub(super) patience: Duration,
}

impl Judge<'_> {
    /// Checks the second and the fourth requirement, with the requests from now on.
    pub(super) fn await_arrivals(
        &self,
        expectation: &Expectation,
        is_green: impl Fn() -> bool,
    ) -> Vec<Violation> {
        let deadline = Instant::now() + self.patience;
        let first = self.program.sent();
        loop {
            poll_delay();
            let requests = self.program.finished_since(first);
            let outcome = if expectation.working.is_empty() {
                judge_outage(&requests, deadline, &is_green)
            } else {
                self.judge_recovery(&requests, &expectation.working, deadline, &is_green)
            };
            if let Some(violations) = outcome {
                return violations;
            }
        }
    }

    /// Judges the requests while a target can work. `None` means that it is too early to say.
    fn judge_recovery(
        &self,
        requests: &[Request],
        working: &[Host],
        deadline: Instant,
        is_green: impl Fn() -> bool,
    ) -> Option<Vec<Violation>> {
        let latest = &requests[requests.len().saturating_sub(self.observed)..];
        let Some(missed) = latest.iter().rfind(|it| !it.arrived_at(working)) else {
            return (latest.len() == self.observed).then(Vec::new);
        };
        if missed.ended < deadline {
            return None;
        }
        let latest = missed.clone();
        Some(if missed.succeeded() {
            vec![Violation::UnexpectedArrival { latest }]
        } else if is_green() {
            vec![Violation::NoArrival { latest }, Violation::Green]
        } else {
            vec![Violation::NoArrival { latest }]
        })
    }
}

/// Judges the requests while no target can work. `None` means that it is too early to say.
fn judge_outage(
    requests: &[Request],
    deadline: Instant,
    is_green: impl Fn() -> bool,
) -> Option<Vec<Violation>> {
    let latest = requests.last_chunk::<STREAK>()?;
    let violation = match latest.iter().rfind(|it| it.succeeded()) {
        Some(arrived) => Violation::UnexpectedArrival {
            latest: arrived.clone(),
        },
        None if is_green() => Violation::Green,
        None => return Some(Vec::new()),
    };
    (Instant::now() > deadline).then(|| vec![violation])
}

#[test]
fn the_judge_knows_the_consequences_of_faults() {
    use Datacenter::Dc3;

    for (name, working, may_move) in [
        ("local: dc1 loses its link", &[Dc1][..], false),
        ("local: dc1-agent is frozen", &[], true),
        ("local: dc2-server-1 is killed", &[Dc1, Dc2, Dc3], false),
        ("drained: dc1-server-2 restarts", &[Dc1, Dc2, Dc3], false),
        ("drained: dc1-server-2 is killed", &[Dc1, Dc2, Dc3], true),
        ("drained: the instance in dc1 is killed", &[Dc2, Dc3], false),
        ("drained: dc2 loses its power", &[Dc1, Dc3], true),
        ("failed over: dc1 loses its link", &[], true),
        ("failed over: dc3-server-1 is killed", &[Dc2], false),
        ("failed over: dc2-agent is killed", &[Dc3], true),
    ] {
        let working = working.iter().copied().map(Host::Agent).collect();
        let expected = Expectation { working, may_move };
        assert_eq!(Expectation::of(&Row::named(name)), expected, "{name}");
    }
}

#[test]
fn a_fault_that_breaks_the_path_in_use_may_move_traffic() {
    for row in super::faults::rows() {
        let expectation = Expectation::of(&row);
        let in_use = row.placement.instance(row.situation.target());
        assert!(
            expectation.may_move || expectation.working.contains(&in_use),
            "{row}"
        );
    }
}
