//! Works out what the loss of one datacenter would change, with the agents' own resolver.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Instant;

use causeway_agent::resolver::machine::{Availability, Machine};
use causeway_agent::resolver::{
    KnownDatacenter, Matcher, Request, Rules, Snapshot, Target, TargetId, Way, resolve,
};
use causeway_agent::views::ServiceView;
use causeway_api::config_entry::routing::Routing;
use causeway_api::documents::catalog::ServiceTally;
use causeway_proto::catalog::{Check, Node, Service, ServiceHealth};
use causeway_proto::config::{Drain, Entry};
use causeway_proto::drain::STAY_LOCAL_KEY;

use crate::federation::topology;

/// The service of the servers, which every datacenter has for itself.
const SERVERS_SERVICE: &str = "consul";

/// Maximum number of instances in one state that a count stands for.
const MAX_INSTANCES: u32 = 100_000;

/// A datacenter and a service.
type Place = (String, String);

/// The state of a federation.
#[derive(Default)]
pub(super) struct Federation {
    /// Each datacenter, with those that it has a direct link to.
    pub(super) links: BTreeMap<String, Vec<String>>,
    pub(super) entries: Vec<Entry>,
    /// The drains of other datacenters than the one in question.
    pub(super) drains: Vec<Drain>,
    /// The instances of all services. Those from [`Federation::add`] have nothing but their health.
    pub(super) views: BTreeMap<Place, Arc<ServiceView>>,
    /// The services to which the datacenter in question needs a known route, because it cannot connect.
    pub(super) unexported: BTreeSet<Place>,
    /// The datacenters of each cluster, by the service under which its members reach each other.
    pub(super) clusters: BTreeMap<String, Vec<String>>,
}

/// The consequences of a loss, one line for each.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct Forecast {
    /// Names that have an answer now, and would have none.
    pub(super) unanswered: Vec<String>,
    /// Services that no other datacenter has.
    pub(super) only_there: Vec<String>,
    /// Services that would stay in the datacenter during a drain.
    pub(super) unmoved: Vec<String>,
    /// Services that would stay although they have a healthy target elsewhere, with the reasons.
    pub(crate) held: BTreeMap<String, String>,
    /// Services whose lookups would go elsewhere.
    pub(super) moved: Vec<String>,
    /// Those of them that would leave the datacenter's list of services when their instances stop.
    pub(crate) unlisted: Vec<String>,
    /// Datacenters that would lose their path.
    pub(super) separated: Vec<String>,
    /// Clusters across datacenters that would have no majority.
    pub(super) quorums: Vec<String>,
}

/// The resolver's answer for a name in one datacenter.
struct Answer {
    /// The targets that get lookups and can be reached, with their numbers of healthy instances.
    serving: BTreeMap<TargetId, usize>,
    /// The targets that may get them instead, because the distances of other callers are not known.
    equals: BTreeMap<TargetId, usize>,
    /// Why the lookups do not follow a drain to a healthy target.
    hold: Option<String>,
    can_fail_over: bool,
}

fn place(target: &Target) -> Place {
    (
        target.id.datacenter.to_string(),
        target.id.service.to_string(),
    )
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
            let meta = tally
                .stays_local
                .then(|| (STAY_LOCAL_KEY.to_owned(), "true".to_owned()));
            let instance = Arc::new(ServiceHealth {
                node: Some(Node::default()),
                service: Some(Service {
                    meta: meta.into_iter().collect(),
                    ..Service::default()
                }),
                checks: vec![Check {
                    status: status.to_owned(),
                    ..Check::default()
                }],
            });
            instances.extend((0..count.min(MAX_INSTANCES)).map(|_| instance.clone()));
        }
        self.views
            .insert(place, Arc::new(ServiceView { instances }));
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
        rules.drains.extend(is_drained.then(|| Drain {
            datacenter: own.to_owned(),
            ..Drain::default()
        }));
        let known = self.links.keys().map(|name| KnownDatacenter {
            datacenter: name.as_str().into(),
            rtt_us: None,
            linked: group.is_none_or(|group| group.contains(name.as_str())),
        });
        (Arc::new(rules), known.collect())
    }

    /// Asks the resolver; `None`: the name has no usable answer. `knows_ways`: whether the agent is
    /// in the datacenter for which [`Federation::unexported`] holds.
    fn ask(
        &self,
        (rules, known): &(Arc<Rules>, Vec<KnownDatacenter>),
        name: &str,
        knows_ways: bool,
    ) -> Option<Answer> {
        let plan = rules.plan(&Request::plain(name)).ok()?;
        let snapshot = |target: &Target| Some(Snapshot::of(self.view(&place(target)), true));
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

        let way = |to: &Arc<Target>| {
            let is_open = plan.is_own(&to.id.datacenter) || !self.unexported.contains(&place(to));
            Ok::<_, Infallible>(if is_open { Way::Open } else { Way::Doubtful })
        };
        let is_kept = |to: &&Arc<Target>| {
            found.steering.iter().any(|steering| {
                steering
                    .choose(to, way)
                    .is_ok_and(|to| plan.is_own(&to.id.datacenter))
            })
        };
        let hold = if plan.can_fail_over() && plan.stays_local(&self.view(&place(&plan.first))) {
            Some(format!("it sets {STAY_LOCAL_KEY}"))
        } else {
            let reason =
                "no export with \"connect\" was found, so only callers with a known route move";
            chosen.iter().any(is_kept).then(|| reason.to_owned())
        };

        if let Some(steering) = found.steering.as_ref().filter(|_| knows_ways) {
            for target in &mut chosen {
                let Ok(usable) = steering.choose(target, way);
                *target = usable;
            }
        }

        let (mut serving, mut equals) = (BTreeMap::new(), BTreeMap::new());
        for one in &found.considered {
            let count = || one.target.select(&self.view(&place(&one.target))).count();
            if one.availability >= Some(Availability::Drained) && chosen.contains(&&one.target) {
                serving.insert(one.target.id.clone(), count());
            } else if one.availability == Some(Availability::Yes)
                && (!knows_ways || way(&one.target) == Ok(Way::Open))
                && plan.is_by_distance()
                && plan.shares().is_empty()
            {
                equals.insert(one.target.id.clone(), count());
            }
        }
        (!serving.is_empty()).then(|| Answer {
            serving,
            equals,
            hold,
            can_fail_over: plan.can_fail_over(),
        })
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

    /// The consequences of losing a datacenter.
    pub(super) fn without(&self, lost: &str) -> Forecast {
        let mut forecast = Forecast::default();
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

        let mut names: BTreeSet<String> = self.views.keys().map(|(_, name)| name.clone()).collect();
        names.extend(self.entries.iter().map(|entry| entry.name.to_lowercase()));
        names.retain(|name| name != "*" && name != SERVERS_SERVICE);
        // The programs of the lost datacenter matter only for a drain.
        let agents: Vec<_> = self
            .links
            .keys()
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

        for name in names {
            let mut unanswered = Vec::new();
            let (mut takers, mut gone) = (BTreeMap::new(), BTreeMap::new());
            for (caller, before, after) in &agents {
                let Some(mut usual) = self.ask(before, &name, *caller == lost) else {
                    continue;
                };
                let Some(then) = self.ask(after, &name, *caller == lost) else {
                    unanswered.push(*caller);
                    continue;
                };
                usual.serving.retain(|id, _| is_there(id));
                if let Some(reason) = then.hold.filter(|_| *caller == lost) {
                    forecast.held.insert(name.clone(), reason);
                } else if then.serving.keys().any(is_there) {
                    let reason = if then.can_fail_over {
                        "its other targets have no healthy instance, or are drained"
                    } else {
                        "it has no failover rule"
                    };
                    forecast.unmoved.push(format!("{name}: {reason}"));
                } else if !usual.serving.is_empty() && !broken.contains_key(name.as_str()) {
                    let is_registered = self.views.contains_key(&(lost.to_owned(), name.clone()));
                    if *caller == lost && is_registered && !after.0.is_listed(&name) {
                        forecast.unlisted.push(name.clone());
                    }
                    gone.extend(usual.serving);
                    takers.extend(then.serving.into_iter().chain(then.equals));
                }
            }

            if !unanswered.is_empty() {
                forecast
                    .unanswered
                    .push(format!("{name}, in {}", joined(unanswered)));
            }
            if !takers.is_empty() {
                let gone: usize = gone.values().sum();
                let takers: Vec<String> = takers
                    .into_iter()
                    .map(|(id, count)| format!("{count} in {id}"))
                    .collect();
                forecast.moved.push(format!(
                    "{name}: from {gone} healthy instances to {}",
                    takers.join(", or ")
                ));
            }
        }
        forecast
    }
}

#[cfg(test)]
mod tests {
    use causeway_api::config_entry::config_entry;
    use serde_json::json;

    use super::*;

    /// dc2 and dc3 are linked to dc1 only. Each pair of `instances` has two healthy ones.
    fn forecast(instances: &[(&str, &str)], lost: &str) -> Forecast {
        let entry = |name: &str, field: &str, value| {
            config_entry(&json!({"Kind": "service-resolver", "Name": name, field: value})).unwrap()
        };
        let links = [
            ("dc1", vec!["dc2", "dc3"]),
            ("dc2", vec!["dc1"]),
            ("dc3", vec!["dc1"]),
        ];
        let mut federation = Federation {
            links: links
                .map(|(name, to)| (name.to_owned(), to.into_iter().map(str::to_owned).collect()))
                .into(),
            entries: vec![
                entry("web", "Failover", json!({"*": {"Nearest": true}})),
                entry(
                    "store",
                    "Redirect",
                    json!({"Service": "db", "Datacenter": "dc2"}),
                ),
            ],
            ..Federation::default()
        };
        for &(datacenter, name) in instances {
            let peers = if name.ends_with("-peer") {
                "dc1,dc2,dc3"
            } else {
                ""
            };
            let tally = ServiceTally {
                passing: 2,
                peers: peers.into(),
                ..ServiceTally::default()
            };
            federation.add((datacenter.into(), name.into()), &tally);
        }
        federation.without(lost)
    }

    #[test]
    fn names_with_another_healthy_target_move_and_others_are_lost() {
        let found = forecast(&[("dc1", "web"), ("dc2", "web"), ("dc2", "db")], "dc2");
        assert_eq!(found.only_there, ["db"]);
        assert_eq!(found.unanswered, ["store, in dc1, dc3"]);
        assert_eq!(
            found.unmoved,
            [
                "db: it has no failover rule",
                "store: it has no failover rule"
            ]
        );
        assert_eq!(
            found.moved,
            ["web: from 2 healthy instances to 2 in web.service.dc1"]
        );
        assert_eq!(found.separated, [""; 0]);
    }

    #[test]
    fn a_quorum_needs_a_majority_that_is_healthy_and_linked() {
        let all = [
            ("dc1", "quorum-a-peer"),
            ("dc1", "quorum-a"),
            ("dc3", "quorum-a"),
            ("dc2", "quorum-a"),
        ];
        let lost = ["quorum-a: 1 of 3 members would be healthy and reach each other"];
        assert_eq!(forecast(&all, "dc3").quorums, [""; 0]);
        assert_eq!(forecast(&all[..3], "dc3").quorums, lost);
        assert_eq!(forecast(&all, "dc1").quorums, lost);
    }

    #[test]
    fn the_loss_of_a_relay_cuts_names_off_that_it_does_not_serve() {
        let found = forecast(&[("dc2", "web")], "dc1");
        assert_eq!(
            found.separated,
            ["these groups reach each other only through dc1: dc2 | dc3"]
        );
        assert_eq!(found.unanswered, ["web, in dc3"]);
    }
}
