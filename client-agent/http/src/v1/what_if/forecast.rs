//! Works out what the loss of one datacenter would change, with the agents' own resolver.
#![allow(
    clippy::disallowed_methods,
    reason = "each of the resolver's machines takes one step, so any instant does"
)]

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Instant;

use causeway_agent::resolver::machine::{Availability, Machine};
use causeway_agent::resolver::{
    KnownDatacenter, Matcher, Request, Rules, Snapshot, Target, TargetId, resolve,
};
use causeway_agent::views::ServiceView;
use causeway_api::config_entry::routing::Routing;
use causeway_api::documents::catalog::ServiceTally;
use causeway_api::documents::verdict::Finding;
use causeway_proto::catalog::{Check, Node, Service, ServiceHealth};
use causeway_proto::config::{Drain, Entry};
use causeway_proto::drain::STAY_LOCAL_KEY;
use causeway_util::topology;

/// The service of the servers, which every datacenter has for itself.
const SERVERS_SERVICE: &str = "consul";

/// The reason why a service stays whatever the other datacenters have.
pub(super) const NO_RULE: &str = "it has no failover rule";

/// A datacenter and a service.
pub(super) type Place = (String, String);

#[derive(Default)]
pub(super) struct Federation {
    /// Each datacenter, with those that it has a direct link to.
    pub(super) links: BTreeMap<String, Vec<String>>,
    pub(super) entries: Vec<Entry>,
    /// The drains of other datacenters than the one in question.
    pub(super) drains: Vec<Drain>,
    /// The instances of all services. Those from [`Federation::add`] have nothing but their health.
    pub(super) views: BTreeMap<Place, Arc<ServiceView>>,
    /// The datacenter of the agent that is asked.
    pub(super) own: String,
    /// The round-trip times from each datacenter that has told them to the others.
    pub(super) rtts_us: BTreeMap<String, BTreeMap<String, u64>>,
    /// The targets that a datacenter's callers cannot use, each with the finding that says why.
    pub(super) obstacles: BTreeMap<String, BTreeMap<Place, Arc<Finding>>>,
    /// The faults of a datacenter that concern only some callers or instances.
    pub(super) reports: BTreeMap<String, Vec<Finding>>,
    /// The findings on what a promotion of a standby would leave broken, by the primary that it
    /// would replace.
    pub(super) standby_faults: BTreeMap<String, Vec<Finding>>,
    /// The datacenters whose catalog is not known in full.
    pub(super) unknown: BTreeSet<String>,
    /// The services that an unreachable datacenter had when this token last read its catalog.
    pub(super) last_seen: BTreeMap<String, BTreeSet<String>>,
    /// The services of which only one instance is meant to be healthy.
    pub(super) roles: BTreeSet<String>,
    /// The datacenters of each cluster, by the service under which its members reach each other.
    pub(super) clusters: BTreeMap<String, Vec<String>>,
}

/// The consequences of a loss, one line for each.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Loss {
    /// Names that have an answer now, and would have none.
    pub(super) unanswered: Vec<String>,
    /// Services that no other datacenter has.
    pub(super) only_there: Vec<String>,
    /// Services that would stay in the datacenter during a drain, with the reasons.
    pub(super) unmoved: BTreeMap<String, String>,
    /// Services that would stay although they have a healthy target elsewhere, with the reasons.
    pub(super) held: BTreeMap<String, String>,
    /// Services that no other target would take over, although their rule evidently counts on one.
    pub(super) without_standby: Vec<String>,
    /// The faults that would keep lookups from going elsewhere, by their text.
    pub(super) broken: BTreeMap<String, Arc<Finding>>,
    /// The obstacles that may be intended, and may have no instance behind them.
    pub(super) doubts: BTreeSet<String>,
    /// Services whose lookups would go elsewhere, with their targets.
    pub(super) moved: BTreeMap<String, String>,
    /// Services whose lookups go elsewhere already, with their targets.
    pub(super) away: BTreeMap<String, String>,
    /// The targets of the moves that the agent's own datacenter can try.
    pub(super) trials: BTreeSet<TargetId>,
    /// The moves that only other datacenters can try.
    pub(super) untried: Vec<String>,
    /// The datacenters on whose state these trials and their lack depend.
    pub(super) needed: BTreeSet<String>,
    /// Those of the moved services that would leave the datacenter's list of services when their instances stop.
    pub(super) unlisted: Vec<String>,
    /// Datacenters that would lose their path.
    pub(super) separated: Vec<String>,
    /// Clusters across datacenters that would have no majority.
    pub(super) quorums: Vec<String>,
}

/// The resolver's answer for a name in one datacenter.
struct Answer {
    /// The targets that get lookups and can be reached, with their numbers of healthy instances.
    serving: BTreeMap<TargetId, usize>,
    /// The targets that may get them instead, because distances change.
    equals: BTreeMap<TargetId, usize>,
    /// Whether an instance keeps the lookups in its datacenter.
    stays_local: bool,
    can_fail_over: bool,
    /// Whether the name has a failover rule of its own, or instances in a further target.
    expects_standby: bool,
    /// All targets that the rule lists; empty: it takes the nearest datacenter, whichever that is.
    listed: Vec<TargetId>,
    /// The targets that have instances, of which none is healthy.
    down: Vec<TargetId>,
}

/// What a rehearsal tries, and what stands in the way of the agent's own datacenter.
#[derive(Debug, Default)]
pub(super) struct Trials {
    pub(super) targets: BTreeSet<TargetId>,
    /// See [`Loss::without_standby`].
    pub(super) without_standby: BTreeSet<String>,
    /// See [`Loss::broken`].
    pub(super) broken: BTreeMap<String, Arc<Finding>>,
    /// See [`Loss::doubts`].
    pub(super) doubts: BTreeSet<String>,
    /// The datacenters that must be known in full. The outage of any other one changes nothing.
    pub(super) needed: BTreeSet<String>,
    /// The names that have a rule of their own, but no instance anywhere.
    pub(super) unused_rules: Vec<String>,
}

fn place(id: &TargetId) -> Place {
    (id.datacenter.to_string(), id.service.to_string())
}

fn joined<'a>(names: impl IntoIterator<Item = &'a str>) -> String {
    names.into_iter().collect::<Vec<_>>().join(", ")
}

impl Federation {
    /// Adds a service of which only the counts are known.
    pub(super) fn add(&mut self, place: Place, tally: &ServiceTally) {
        if !tally.peers.is_empty() {
            let members = tally
                .peers
                .split(',')
                .map(|name| name.trim().to_lowercase());
            self.clusters.insert(place.1.clone(), members.collect());
        }
        // Another spelling of the name may have been added before.
        let mut instances = self
            .views
            .get(&place)
            .map(|view| view.instances.clone())
            .unwrap_or_default();
        let counts = [
            ("passing", tally.passing),
            ("warning", tally.warning),
            ("critical", tally.critical),
        ];
        for (status, count) in counts.into_iter().filter(|(_, count)| *count > 0) {
            let mut service = Service::default();
            if tally.stays_local {
                service
                    .meta
                    .insert(STAY_LOCAL_KEY.to_owned(), "true".to_owned());
            }
            let instance = Arc::new(ServiceHealth {
                node: Some(Node::default()),
                service: Some(service),
                checks: vec![Check {
                    status: status.to_owned(),
                    ..Check::default()
                }],
            });
            instances.extend((0..count).map(|_| instance.clone()));
        }
        self.views
            .insert(place, Arc::new(ServiceView { instances }));
    }

    /// Adds one of a datacenter's findings on failovers.
    pub(super) fn add_finding(&mut self, caller: &str, finding: Finding) {
        if finding.services.is_empty() || !finding.served_by.is_empty() {
            let reports = self.reports.entry(caller.to_owned()).or_default();
            if finding.severity != "note" {
                reports.push(finding);
            }
            return;
        }
        let obstacles = self.obstacles.entry(caller.to_owned()).or_default();
        let finding = Arc::new(finding);
        for service in &finding.services {
            let place = (finding.subject.clone(), service.clone());
            obstacles.entry(place).or_insert_with(|| finding.clone());
        }
    }

    fn obstacle(&self, caller: &str, to: &TargetId) -> Option<&Arc<Finding>> {
        self.obstacles.get(caller)?.get(&place(to))
    }

    /// The services for which counts are not enough, because filters select their instances.
    pub(super) fn with_subsets(&self) -> Vec<Place> {
        let has_subsets =
            |entry: &&Entry| Routing::of(entry).is_ok_and(|routing| !routing.subsets.is_empty());
        let names: BTreeSet<String> = self
            .entries
            .iter()
            .filter(has_subsets)
            .map(|entry| entry.name.to_lowercase())
            .collect();
        self.views
            .keys()
            .filter(|(_, name)| names.contains(name) || names.contains("*"))
            .cloned()
            .collect()
    }

    /// The groups of datacenters that reach each other, directly or through relays.
    fn groups(&self, without: Option<&str>) -> Vec<BTreeSet<&str>> {
        topology::groups(&self.links, without)
    }

    fn view(&self, place: &Place) -> Arc<ServiceView> {
        self.views.get(place).cloned().unwrap_or_default()
    }

    /// The rules and the datacenters of an agent that reaches this group, or with `None` all.
    fn agent(
        &self,
        own: &str,
        group: Option<&BTreeSet<&str>>,
        is_drained: bool,
    ) -> (Arc<Rules>, Vec<KnownDatacenter>) {
        let mut rules = Rules::new(own, &self.entries, None);
        rules.drains.clone_from(&self.drains);
        if is_drained {
            rules.drains.push(Drain {
                datacenter: own.to_owned(),
                ..Drain::default()
            });
        }
        let rtts_us = self.rtts_us.get(own);
        let known = self.links.keys().map(|name| KnownDatacenter {
            datacenter: name.as_str().into(),
            rtt_us: rtts_us.and_then(|all| all.get(name)).copied(),
            linked: group.is_none_or(|group| group.contains(name.as_str())),
        });
        (Arc::new(rules), known.collect())
    }

    /// Asks the resolver; `None`: the rules refuse the name. The obstacles of `caller` apply.
    fn ask(
        &self,
        (rules, known): &(Arc<Rules>, Vec<KnownDatacenter>),
        name: &str,
        caller: Option<&str>,
    ) -> Option<Answer> {
        let plan = rules.plan(&Request::plain(name)).ok()?;
        let view =
            |target: &Target| match caller.and_then(|caller| self.obstacle(caller, &target.id)) {
                Some(_) => Arc::default(),
                None => self.view(&place(&target.id)),
            };
        let snapshot = |target: &Target| Some(Snapshot::of(view(target), true));
        let found = resolve(
            &plan,
            known,
            &mut Machine::default(),
            Instant::now(),
            snapshot,
        );
        let mut chosen: Vec<_> = found
            .split
            .parts()
            .iter()
            .map(|(target, _)| target)
            .collect();
        if chosen.is_empty() {
            chosen.push(&found.target);
        }

        let mut serving = BTreeMap::new();
        let mut equals = BTreeMap::new();
        for one in &found.considered {
            let count = || one.target.select(&view(&one.target)).count();
            if one.availability >= Some(Availability::Drained) && chosen.contains(&&one.target) {
                serving.insert(one.target.id.clone(), count());
            } else if one.availability == Some(Availability::Yes)
                && plan.is_by_distance()
                && plan.shares().is_empty()
            {
                equals.insert(one.target.id.clone(), count());
            }
        }
        let mut listed = Vec::new();
        let mut down = Vec::new();
        for one in &found.considered {
            if plan.can_fail_over() && !plan.is_by_distance() {
                listed.push(one.target.id.clone());
            }
            if one.is_down {
                down.push(one.target.id.clone());
            }
        }
        Some(Answer {
            listed,
            down,
            serving,
            equals,
            stays_local: plan.can_fail_over() && plan.stays_local(&view(&plan.first)),
            can_fail_over: plan.can_fail_over(),
            expects_standby: plan.can_fail_over()
                && (!plan.is_for_all() || found.considered.iter().skip(1).any(|one| one.is_down)),
        })
    }

    /// The obstacles before the targets that a caller would otherwise get.
    fn in_the_way(
        &self,
        agent: &(Arc<Rules>, Vec<KnownDatacenter>),
        name: &str,
        caller: &str,
    ) -> Vec<&Arc<Finding>> {
        if !self.obstacles.contains_key(caller) {
            return Vec::new();
        }
        let Some(ideal) = self.ask(agent, name, None) else {
            return Vec::new();
        };
        let targets = ideal.serving.keys().chain(ideal.equals.keys());
        targets.filter_map(|id| self.obstacle(caller, id)).collect()
    }

    /// All of a caller's obstacles before a service of this name, whether or not its instances can be seen.
    fn named_obstacles(
        &self,
        caller: &str,
        name: &str,
        datacenters: &BTreeSet<&String>,
    ) -> Vec<&Arc<Finding>> {
        let Some(obstacles) = self.obstacles.get(caller) else {
            return Vec::new();
        };
        datacenters
            .iter()
            .filter_map(|there| obstacles.get(&((*there).clone(), name.to_owned())))
            .collect()
    }

    /// The clusters of which no group would have a majority, with the numbers in words.
    fn without_majority(&self, groups: &[BTreeSet<&str>]) -> BTreeMap<&str, String> {
        let mut found = BTreeMap::new();
        for (peers, members) in &self.clusters {
            // The check of a quorum's member belongs to the service for its clients.
            let name = peers
                .strip_suffix("-peer")
                .filter(|name| name.starts_with("quorum-"))
                .unwrap_or(peers);
            let is_alive = |member: &&String| {
                let view = self.view(&((*member).clone(), name.to_owned()));
                Matcher::default().select(member, &view).next().is_some()
            };
            let alive = |group: &BTreeSet<&str>| {
                members
                    .iter()
                    .filter(is_alive)
                    .filter(|member| group.contains(member.as_str()))
                    .count()
            };
            let left = groups.iter().map(alive).max().unwrap_or(0);
            if 2 * left <= members.len() {
                found.insert(
                    name,
                    format!(
                        "{name}: {left} of {} members would be healthy and reach each other",
                        members.len()
                    ),
                );
            }
        }
        found
    }

    /// All names that a program could look up.
    fn names(&self) -> BTreeSet<String> {
        let mut names: BTreeSet<String> = self.views.keys().map(|(_, name)| name.clone()).collect();
        names.extend(self.entries.iter().map(|entry| entry.name.to_lowercase()));
        names.retain(|name| name != "*" && name != SERVERS_SERVICE);
        names
    }

    /// The datacenters that might serve a name for which no working target is left.
    fn possible_targets(&self, answer: &Answer, name: &str) -> Vec<String> {
        if !answer.can_fail_over {
            return Vec::new();
        }
        if !answer.listed.is_empty() {
            return Vec::from_iter(answer.listed.iter().map(|id| id.datacenter.to_string()));
        }
        // Any datacenter may be the nearest, unless it is known not to have had the service.
        let mut unknown = Vec::from_iter(self.unknown.iter().cloned());
        unknown.retain(|there| {
            self.last_seen
                .get(there)
                .is_none_or(|seen| seen.contains(name))
        });
        unknown
    }

    /// Whether a caller's rule counts on a target outside the lost datacenter, which has instances.
    fn has_reserve(&self, answer: &Answer, lost: &str) -> bool {
        let mut targets = answer.listed.iter().chain(&answer.down);
        targets.any(|id| *id.datacenter != *lost && self.views.contains_key(&place(id)))
    }

    /// Plans a rehearsal of the loss of one datacenter or, with `None`, of each one that serves the
    /// agent's own.
    pub(super) fn trials(&self, lost: Option<&str>) -> Trials {
        let mut trials = Trials::default();
        let mut losses = BTreeSet::from([lost.unwrap_or(&self.own).to_owned()]);
        let agent = self.agent(&self.own, None, false);
        for name in self.names() {
            let Some(usual) = self.ask(&agent, &name, Some(&self.own)) else {
                continue;
            };
            if !usual.can_fail_over {
                continue;
            }
            let is_registered = |id: &TargetId| self.views.contains_key(&place(id));
            let is_unused = usual.serving.is_empty()
                && usual.down.is_empty()
                && !usual.listed.iter().any(is_registered);
            if is_unused && agent.0.names().any(|ruled| ruled == name) {
                trials.unused_rules.push(name);
            }
            if lost.is_some() {
                continue;
            }
            // Callers that have no instance of their own depend on a failover all the time.
            for id in usual.serving.into_keys() {
                losses.insert(id.datacenter.to_string());
                if *id.datacenter != *self.own {
                    trials.targets.insert(id);
                }
            }
        }

        for lost in &losses {
            let forecast = self.for_callers(lost, |caller| caller == self.own);
            trials.targets.extend(forecast.trials);
            trials.without_standby.extend(forecast.without_standby);
            trials.broken.extend(forecast.broken);
            trials.doubts.extend(forecast.doubts);
            trials.needed.extend(forecast.needed);
        }
        trials
            .doubts
            .retain(|text| !trials.broken.contains_key(text));
        trials.needed.extend(losses);
        trials.needed.insert(self.own.clone());
        let tried = trials.targets.iter().map(|id| id.datacenter.to_string());
        trials.needed.extend(tried);
        trials
    }

    /// The consequences of losing a datacenter.
    pub(super) fn without(&self, lost: &str) -> Loss {
        self.for_callers(lost, |_| true)
    }

    /// The same for the lookups of some datacenters.
    fn for_callers(&self, lost: &str, is_caller: impl Fn(&str) -> bool) -> Loss {
        let mut forecast = Loss::default();
        let groups = self.groups(Some(lost));
        if let Some(before) = self.groups(None).iter().find(|group| group.contains(lost)) {
            let parts = groups.iter().filter(|group| group.is_subset(before));
            let parts: Vec<String> = parts.map(|group| joined(group.iter().copied())).collect();
            if parts.len() > 1 {
                forecast.separated.push(format!(
                    "these groups reach each other only through {lost}: {}",
                    parts.join(" | ")
                ));
            }
        }

        let (there, elsewhere): (Vec<_>, Vec<_>) = self
            .views
            .keys()
            .partition(|(datacenter, _)| datacenter == lost);
        let elsewhere: BTreeSet<&String> = elsewhere.into_iter().map(|(_, name)| name).collect();
        let only_there = there
            .into_iter()
            .map(|(_, name)| name)
            .filter(|name| !elsewhere.contains(name) && *name != SERVERS_SERVICE);
        forecast.only_there = only_there.cloned().collect();

        let broken = self.without_majority(&groups);
        forecast.quorums = broken.values().cloned().collect();

        // The programs of the lost datacenter matter only for a drain.
        let agents: Vec<_> = self
            .links
            .keys()
            .filter(|own| is_caller(own))
            .map(|own| {
                let group = groups.iter().find(|group| group.contains(own.as_str()));
                (
                    own.as_str(),
                    self.agent(own, None, false),
                    self.agent(own, group, own == lost),
                )
            })
            .collect();
        let is_there = |id: &TargetId| *id.datacenter == *lost;

        let mut movers = BTreeSet::<&str>::new();
        let blocked = self.obstacles.values().flat_map(BTreeMap::keys);
        let blocked = BTreeSet::from_iter(blocked.map(|(datacenter, _)| datacenter));
        for name in self.names() {
            let mut unanswered = Vec::new();
            let mut takers = BTreeMap::new();
            let mut gone = BTreeMap::new();
            let mut moves = BTreeMap::<_, Vec<TargetId>>::new();
            for (caller, before, after) in &agents {
                let Some(mut usual) = self.ask(before, &name, Some(caller)) else {
                    continue;
                };
                let is_registered = self.views.contains_key(&(lost.to_owned(), name.clone()));
                let is_at_home = *caller == lost && is_registered;
                let needs_standby = *caller == lost && !self.roles.contains(&name);
                // A rehearsal must not pass because the outage that it is about has begun.
                if usual.serving.is_empty() {
                    forecast.needed.extend(self.possible_targets(&usual, &name));
                    if is_at_home && needs_standby && usual.expects_standby {
                        forecast.without_standby.push(name.clone());
                    }
                    continue;
                }
                let has_left = usual.can_fail_over && !usual.serving.keys().any(is_there);
                if *caller == lost && has_left {
                    let targets = Vec::from_iter(usual.serving.keys().map(TargetId::to_string));
                    forecast.away.insert(name.clone(), targets.join(", "));
                }
                if is_at_home && has_left && self.own == lost {
                    forecast.trials.extend(usual.serving.keys().cloned());
                }
                usual.serving.retain(|id, _| is_there(id));
                let mut obstacles = Vec::new();
                if !usual.serving.is_empty() {
                    obstacles = self.in_the_way(after, &name, caller);
                }
                let afterwards = self.ask(after, &name, Some(caller));
                let afterwards = afterwards.filter(|answer| !answer.serving.is_empty());
                let stays = afterwards.as_ref().is_none_or(|answer| {
                    !answer.stays_local && answer.serving.keys().any(is_there)
                });
                // A hidden or misspelt target has no instances that could have been chosen.
                if stays && !usual.serving.is_empty() {
                    forecast.needed.extend(self.possible_targets(&usual, &name));
                    for finding in self.named_obstacles(caller, &name, &blocked) {
                        if matches!(finding.severity.as_str(), "warning" | "failure") {
                            obstacles.push(finding);
                        } else {
                            forecast.doubts.insert(finding.text());
                        }
                    }
                }
                // The verdict cannot know whether a hidden service exists, but this token sees it.
                let is_in_use = self
                    .views
                    .contains_key(&((*caller).to_owned(), name.clone()));
                for &finding in &obstacles {
                    let is_fault = match finding.severity.as_str() {
                        "note" => is_in_use,
                        severity => severity != "planned",
                    };
                    if is_fault {
                        forecast.broken.insert(finding.text(), Arc::clone(finding));
                    }
                }
                let Some(afterwards) = afterwards else {
                    unanswered.push(*caller);
                    let is_served_there = !usual.serving.is_empty();
                    // A role has one healthy instance by design, and a blocked target has a finding.
                    if is_served_there
                        && !self.roles.contains(&name)
                        && obstacles.is_empty()
                        && self.has_reserve(&usual, lost)
                    {
                        forecast.without_standby.push(name.clone());
                    }
                    continue;
                };
                let hold = if afterwards.stays_local {
                    Some(format!("it sets {STAY_LOCAL_KEY}"))
                } else {
                    obstacles.first().map(|finding| finding.detail.clone())
                };
                let is_still_there = afterwards.serving.keys().any(is_there);
                if is_still_there && let Some(reason) = hold {
                    forecast.held.insert(name.clone(), reason);
                } else if is_still_there {
                    let reason = if afterwards.can_fail_over {
                        "its other targets have no healthy instance, or are drained"
                    } else {
                        NO_RULE
                    };
                    forecast.unmoved.insert(name.clone(), reason.to_owned());
                    if afterwards.expects_standby && needs_standby {
                        forecast.without_standby.push(name.clone());
                    }
                } else if !usual.serving.is_empty() && !broken.contains_key(name.as_str()) {
                    if is_at_home && !after.0.is_listed(&name) {
                        forecast.unlisted.push(name.clone());
                    }
                    gone.extend(usual.serving);
                    moves.insert(*caller, Vec::from_iter(afterwards.serving.keys().cloned()));
                    takers.extend(afterwards.serving.into_iter().chain(afterwards.equals));
                }
            }

            if !unanswered.is_empty() {
                forecast
                    .unanswered
                    .push(format!("{name}, in {}", joined(unanswered)));
            }
            if !takers.is_empty() {
                match moves.get(&*self.own) {
                    Some(own) => forecast.trials.extend(own.iter().cloned()),
                    None => forecast
                        .untried
                        .push(format!("{name}, in {}", joined(moves.keys().copied()))),
                }
                movers.extend(moves.into_keys());
                let gone: usize = gone.values().sum();
                let takers: Vec<String> = takers
                    .into_iter()
                    .map(|(id, count)| format!("{count} in {id}"))
                    .collect();
                let text = format!("from {gone} healthy instances to {}", takers.join(", or "));
                forecast.moved.insert(name, text);
            }
        }
        forecast
            .doubts
            .retain(|text| !forecast.broken.contains_key(text));
        for caller in movers {
            for finding in self.reports.get(caller).into_iter().flatten() {
                forecast
                    .broken
                    .insert(finding.text(), Arc::new(finding.clone()));
            }
        }
        forecast
    }
}
