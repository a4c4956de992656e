//! The program in dc0, and its agent's decisions.
//!
//! The views, the links, and the ranking of targets are the product's. Models stand in for the
//! agent's list of datacenters, and for the tunnel's judgement of failed connections.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use causeway_agent::resolver::machine::Machine;
use causeway_agent::resolver::{self, KnownDatacenter, Plan, Rules, Snapshot, Target, TargetId};
use causeway_gateway_testkit::world::World;
use causeway_proto::config::{Drain, Entry, Failover, ServiceResolver};

use super::rows::DATACENTERS;
use crate::datacenter::{AGENT, Datacenter, GATEWAYS, SERVICE};
use crate::failover::is_trusted;
use crate::route::Route;
use crate::simulation::{Federation, gateways};
use crate::trace::Trace;

/// The time after which a connection that is not accepted counts as failed.
const ACCEPT_TIMEOUT: Duration = Duration::from_secs(3);

pub(super) struct Request {
    pub(super) at: Duration,
    /// The datacenter to which the lookup led. `None`: the agent did not respond.
    pub(super) datacenter: Option<usize>,
    pub(super) has_arrived: bool,
}

pub(super) struct Program {
    plan: Plan,
    /// Which start of the agent has the following state.
    incarnation: u64,
    machine: Machine<TargetId>,
    /// The datacenters with a link, as a gateway has last reported them.
    linked: BTreeSet<usize>,
    /// Since when the connections to each fallback have failed.
    failing_since: BTreeMap<usize, Duration>,
    /// The datacenters whose instance has crashed, even if the catalog does not know that yet.
    stopped: BTreeSet<usize>,
    knows_all: bool,
    chosen: usize,
    trace: Trace,
}

fn number(target: &Target) -> usize {
    target.id.datacenter["dc".len()..].parse().unwrap()
}

impl Program {
    pub(super) fn new(is_drained: bool, trace: Trace) -> Self {
        let entry = Entry {
            kind: "service-resolver".into(),
            name: SERVICE.into(),
            resolver: Some(ServiceResolver {
                failover: Some(Failover {
                    datacenters: vec!["dc1".into(), "dc2".into()],
                    nearest: false,
                }),
                hysteresis: "2s".into(),
                ..ServiceResolver::default()
            }),
            ..Entry::default()
        };
        let mut rules = Rules::new("dc0", &[entry], None);
        rules.drains.extend(is_drained.then(|| Drain {
            datacenter: "dc0".into(),
            ..Drain::default()
        }));
        let lookup = resolver::Request::plain(SERVICE);
        Self {
            plan: Arc::new(rules).plan(&lookup).unwrap(),
            incarnation: 0,
            machine: Machine::default(),
            linked: BTreeSet::new(),
            failing_since: BTreeMap::new(),
            stopped: BTreeSet::new(),
            knows_all: false,
            chosen: 0,
            trace,
        }
    }

    pub(super) fn stop_instance(&mut self, datacenter: usize) {
        self.stopped.insert(datacenter);
    }

    /// Whether the agent has a link to every datacenter, and a current view of it.
    pub(super) fn knows_all(&self) -> bool {
        self.knows_all
    }

    /// Advances the federation by one step, looks the service up, and sends a request.
    pub(super) fn send(&mut self, federation: &mut Federation) -> Request {
        let (at, views, datacenters, wan) = federation.step();
        let (own, now) = (&datacenters[0], wan.start + at);
        if !own.runs(AGENT) {
            return Request {
                at,
                datacenter: None,
                has_arrived: false,
            };
        }
        if self.incarnation != own.incarnation(AGENT) {
            self.incarnation = own.incarnation(AGENT);
            (self.machine, self.linked, self.failing_since) = Default::default();
        }
        let known = self.ask_a_gateway(own, wan);
        let has_view =
            |i: usize| views[i].seen().value.is_some() && views[i].seen().age(now).is_none();
        self.knows_all = (0..DATACENTERS).all(|i| has_view(i) && known[i].linked);

        let mut has_failure = false;
        let view = |target: &Target| {
            let seen = views[number(target)].seen();
            let failing_since = self.failing_since.get(&number(target));
            let is_failing = failing_since.is_some_and(|since| at >= *since + ACCEPT_TIMEOUT);
            has_failure |= is_failing;
            Some(Snapshot {
                view: seen.value.as_ref()?.get()?,
                is_current: is_trusted(seen, now, has_failure),
                is_failing,
            })
        };
        let resolution = resolver::resolve(&self.plan, &known, &mut self.machine, now, view);
        let chosen = number(&resolution.target);
        if std::mem::replace(&mut self.chosen, chosen) != chosen {
            let all = resolution.considered.iter();
            let all = Vec::from_iter(all.map(|one| one.availability));
            self.trace.event(
                at,
                format_args!("the program's lookups lead to dc{chosen}: {all:?}"),
            );
        }

        // The agent's own trials go to the targets that have failed.
        let mut has_arrived = false;
        for target in BTreeSet::from_iter(self.failing_since.keys().copied().chain([chosen])) {
            let works = self.connects(target, datacenters, wan);
            has_arrived |= works && target == chosen;
            if works {
                self.failing_since.remove(&target);
            } else if target != 0 {
                self.failing_since.entry(target).or_insert(at);
            }
        }
        Request {
            at,
            datacenter: Some(chosen),
            has_arrived,
        }
    }

    /// The datacenters as the first gateway that answers knows them, or else as they were.
    fn ask_a_gateway(&mut self, own: &Datacenter, wan: &World) -> Vec<KnownDatacenter> {
        let answers = |(_, at): &(usize, usize)| own.passes(AGENT, *at) && own.passes(*at, AGENT);
        if let Some((gateway, _)) = gateways(wan, 0, DATACENTERS).find(answers) {
            let has_path = |i: &usize| wan.gateways[gateway].has_path(&format!("dc{i}"));
            self.linked = (1..DATACENTERS).filter(has_path).collect();
        }
        let known = |i: usize| KnownDatacenter {
            datacenter: format!("dc{i}").into(),
            rtt_us: None,
            linked: i == 0 || self.linked.contains(&i),
        };
        (0..DATACENTERS).map(known).collect()
    }

    /// Whether a connection reaches the instance of a datacenter, which runs beside its agent. Like
    /// the tunnel, this tries each gateway.
    fn connects(&self, target: usize, datacenters: &[Datacenter], wan: &mut World) -> bool {
        let passes = |first: usize| {
            let route = Route::starting_at(first, 0, (target, AGENT), datacenters, wan);
            route
                .is_some_and(|it| it.passes_out(datacenters, wan) && it.passes_in(datacenters, wan))
        };
        !self.stopped.contains(&target) && (0..GATEWAYS.len()).any(passes)
    }
}
