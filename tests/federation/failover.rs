//! An agent's choice of the datacenter that answers for a service: the product's rules and state
//! machine, fed with its views, and judged by what the datacenters had registered at the index of
//! each view.
//!
//! A model stands in for the resolver's tasks, and resolves again at every step.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use causeway_agent::resolver::machine::Machine;
use causeway_agent::resolver::{
    KnownDatacenter, Plan, Request, Rules, Snapshot, Target, TargetId, resolve, trusted_age,
};
use causeway_agent::views::ServiceView;
use causeway_agent::views::view::State;
use causeway_gateway_testkit::world::World;
use causeway_proto::config::{Entry, Failover as Rule, Import, Imports, ServiceResolver};

use crate::datacenter::{AGENT, Datacenter, SERVICE};
use crate::route::Route;
use crate::subscriber::Subscriber;
use crate::trace::Trace;

const HYSTERESIS: Duration = Duration::from_secs(1);

/// Whether a view is recent enough to rely on.
pub(crate) fn is_trusted(seen: &State<ServiceView>, now: Instant, follows_a_failure: bool) -> bool {
    seen.age(now)
        .is_none_or(|age| age < trusted_age(follows_a_failure))
}

/// One agent's failover state, and what the checks need to judge it.
pub(crate) struct Failover {
    own: usize,
    /// The datacenters that it may take answers from, and whether it prefers them in this order
    /// instead of by distance.
    imported: Vec<usize>,
    is_listed: bool,
    plan: Plan,
    /// Which start of the agent has this machine.
    incarnation: u64,
    machine: Machine<TargetId>,
    /// The datacenter that answers.
    chosen: usize,
    /// Since when each datacenter has had a healthy instance in a current view.
    healthy_since: BTreeMap<usize, Duration>,
    /// How often each datacenter has become unreachable, and whether it is now.
    path_failures: BTreeMap<usize, (u32, bool)>,
    trace: Trace,
}

impl Failover {
    /// The agent of a datacenter. The seed decides between the nearest datacenter and a list, and
    /// whether one is not imported.
    pub(crate) fn new(seed: u64, own: usize, datacenters: usize, trace: Trace) -> Self {
        let others: Vec<usize> = (1..datacenters).map(|n| (own + n) % datacenters).collect();
        let imported = others[usize::from(seed % 7 == 3)..].to_vec();
        let is_listed = seed % 4 >= 2;
        let names = |datacenters: &[usize]| {
            datacenters
                .iter()
                .map(|datacenter| format!("dc{datacenter}"))
                .collect::<Vec<_>>()
        };
        let rules = names(&imported)
            .into_iter()
            .map(|from| Import {
                from,
                services: vec![SERVICE.into()],
            })
            .collect();
        let resolver = ServiceResolver {
            failover: Some(Rule {
                datacenters: names(&others),
                nearest: !is_listed,
            }),
            hysteresis: format!("{}ms", HYSTERESIS.as_millis()),
            ..ServiceResolver::default()
        };
        let entry = Entry {
            kind: "service-resolver".into(),
            name: SERVICE.into(),
            resolver: Some(resolver),
            ..Entry::default()
        };
        let rules = Rules::new(&format!("dc{own}"), &[entry], Some(Imports { rules }));
        let plan = Arc::new(rules).plan(&Request::plain(SERVICE)).unwrap();
        let (machine, healthy_since) = Default::default();
        Self {
            own,
            imported,
            is_listed,
            plan,
            incarnation: 0,
            machine,
            chosen: own,
            healthy_since,
            path_failures: BTreeMap::new(),
            trace,
        }
    }

    /// Decides again, as the runtime does. `views`: the agent's, by datacenter.
    pub(crate) fn step(
        &mut self,
        (start, now): (Instant, Duration),
        views: &[Subscriber],
        datacenters: &[Datacenter],
        wan: &mut World,
    ) {
        if !datacenters[self.own].runs(AGENT) {
            return;
        }
        if self.incarnation != datacenters[self.own].incarnation(AGENT) {
            (self.incarnation, self.chosen) = (datacenters[self.own].incarnation(AGENT), self.own);
            (self.machine, self.healthy_since, self.path_failures) = Default::default();
        }

        let known = |datacenter: usize| {
            let rtt = Route::find(self.own, (datacenter, AGENT), datacenters, wan, 0.0)
                .map(|route| 2 * route.delay(wan));
            let rtt_us = rtt.map(|rtt| rtt.as_micros() as u64);
            KnownDatacenter {
                datacenter: datacenters[datacenter].name().into(),
                rtt_us,
                linked: rtt.is_some(),
            }
        };
        let known: Vec<KnownDatacenter> = (0..datacenters.len()).map(known).collect();
        let number = |name: &str| {
            datacenters
                .iter()
                .position(|datacenter| datacenter.name() == name)
                .expect("a known datacenter")
        };
        let is_trusted = |seen| is_trusted(seen, start + now, false);
        let view = |target: &Target| {
            let seen = views[number(&target.id.datacenter)].seen();
            Some(Snapshot::of(seen.value.as_ref()?.get()?, is_trusted(seen)))
        };
        let resolution = resolve(&self.plan, &known, &mut self.machine, start + now, view);
        let chosen = number(&resolution.target.id.datacenter);
        let before = std::mem::replace(&mut self.chosen, chosen);
        if before != chosen {
            self.trace.event(
                now,
                format_args!("dc{}: dc{chosen} answers for {SERVICE}", self.own),
            );
        }
        let had_one = |datacenter: usize| {
            views[datacenter].seen().value.is_some()
                && datacenters[datacenter].is_healthy_at(views[datacenter].seen().index)
        };
        let is_current = |datacenter: usize| {
            datacenter == self.own
                || is_trusted(views[datacenter].seen()) && known[datacenter].linked
        };
        for datacenter in 0..datacenters.len() {
            let (count, was_lost) = self.path_failures.entry(datacenter).or_default();
            let is_lost = had_one(datacenter) && !is_current(datacenter);
            *count += u32::from(is_lost && !*was_lost);
            *was_lost = is_lost;
        }
        let healthy = self
            .usable()
            .filter(|datacenter| had_one(*datacenter) && is_current(*datacenter));
        self.healthy_since = healthy
            .map(|datacenter| {
                (
                    datacenter,
                    self.healthy_since.get(&datacenter).copied().unwrap_or(now),
                )
            })
            .collect();
        self.check_choice(now, before, had_one(chosen));
    }

    /// In the order of the list.
    fn usable(&self) -> impl Iterator<Item = usize> {
        std::iter::once(self.own).chain(self.imported.iter().copied())
    }

    /// `before`: the choice until now. `had_one`: whether the view of the chosen datacenter,
    /// current or not, is of a healthy instance.
    fn check_choice(&self, now: Duration, before: usize, had_one: bool) {
        let own = self.own;
        let chosen = self.chosen;
        let healthy_for = |datacenter: usize| {
            self.healthy_since
                .get(&datacenter)
                .map(|since| now - *since)
        };
        // A datacenter that was lost more than once may be on probation for seven periods.
        let probation = |datacenter: usize| {
            let was_flapping = self
                .path_failures
                .get(&datacenter)
                .is_some_and(|(count, _)| *count > 1);
            HYSTERESIS * if was_flapping { 7 } else { 0 }
        };
        let mut preferred = self
            .usable()
            .take_while(|datacenter| *datacenter != chosen)
            .filter(|datacenter| self.is_listed || *datacenter == own);
        let wrong = if !self.usable().any(|datacenter| datacenter == chosen) {
            "which is not imported"
        } else if chosen != own && !had_one {
            "which has no healthy instance"
        } else if healthy_for(chosen).is_none() && !self.healthy_since.is_empty() {
            "though another is known to be healthy"
        } else if chosen != before
            && healthy_for(before) > Some(probation(before))
            && healthy_for(chosen) < Some(HYSTERESIS)
        {
            "before it was healthy for long enough"
        } else if preferred
            .any(|datacenter| healthy_for(datacenter) >= Some(probation(datacenter) + HYSTERESIS))
        {
            "though a preferred one is healthy again"
        } else {
            return;
        };
        panic!("dc{own} answers for {SERVICE} from dc{chosen}, {wrong}");
    }

    /// Why the answer does not come from where it should by what is registered now.
    pub(crate) fn unrecovered(&self, datacenters: &[Datacenter], wan: &World) -> Option<String> {
        let members = self
            .usable()
            .filter(|datacenter| !wan.removed.contains(datacenter));
        let healthy: Vec<usize> = members
            .filter(|datacenter| datacenters[*datacenter].is_healthy_at(u64::MAX))
            .collect();
        let is_right = if healthy.contains(&self.own) {
            self.chosen == self.own
        } else {
            healthy.is_empty() || healthy.contains(&self.chosen) || wan.removed.contains(&self.own)
        };
        (!is_right).then(|| {
            format!(
                "dc{} answers from dc{}, and {healthy:?} are healthy",
                self.own, self.chosen
            )
        })
    }
}
