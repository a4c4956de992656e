//! Works out what the loss of one datacenter would change, with the agents' own resolver.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use causeway_agent::resolver::{KnownDatacenter, Request, Rules, Target, TargetId};
use causeway_proto::config::Entry;
use causeway_proto::drain::STAY_LOCAL_KEY;

use crate::federation::topology;

/// The service of the servers, which every datacenter has for itself.
const SERVERS_SERVICE: &str = "consul";

/// The state of a federation.
#[derive(Default)]
pub(super) struct Federation {
    /// Each datacenter, with those that it has a direct link to.
    pub(super) links: BTreeMap<String, Vec<String>>,
    pub(super) entries: Vec<Entry>,
    /// The datacenters and names of all services.
    pub(super) registered: BTreeSet<(String, String)>,
    /// The numbers of healthy instances of [`Federation::targets_to_count`].
    pub(super) healthy: BTreeMap<TargetId, usize>,
    /// Those of them that keep the lookups of their own datacenter.
    pub(super) staying: BTreeSet<TargetId>,
    /// Those to which the datacenter in question needs a known route, because it cannot connect.
    pub(super) unexported: BTreeSet<TargetId>,
}

/// The consequences of a loss, one line for each.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Forecast {
    /// Names that have an answer now, and would have none.
    pub(super) unanswered: Vec<String>,
    /// Services that no other datacenter has.
    pub(super) only_there: Vec<String>,
    /// Services that would stay in the datacenter during a drain.
    pub(super) unmoved: Vec<String>,
    /// Services that would stay although they have a healthy target elsewhere, with the reasons.
    pub(super) held: BTreeMap<String, String>,
    /// Services whose lookups would go elsewhere.
    pub(super) moved: Vec<String>,
    /// Datacenters that would lose their path.
    pub(super) separated: Vec<String>,
}

/// A name as one datacenter looks it up.
struct Lookup<'a> {
    caller: &'a str,
    /// In the order of preference.
    targets: Vec<Arc<Target>>,
    /// The targets that `Shares` names.
    with_share: BTreeSet<TargetId>,
}

impl Lookup<'_> {
    /// Those of some healthy targets that have a share. They get all lookups, if there are any.
    fn sharing<'a>(&self, healthy: &[&'a TargetId]) -> Option<Vec<&'a TargetId>> {
        let mut sharing = healthy.to_vec();
        sharing.retain(|id| self.with_share.contains(id));
        (!sharing.is_empty()).then_some(sharing)
    }
}

type Lookups<'a> = BTreeMap<String, Vec<Lookup<'a>>>;

fn joined<'a>(names: impl IntoIterator<Item = &'a str>) -> String {
    names.into_iter().collect::<Vec<_>>().join(", ")
}

impl Federation {
    /// The lookups of each name that may lead to `lost`, or through it.
    fn lookups(&self, lost: &str) -> Lookups<'_> {
        let known: Vec<KnownDatacenter> = self
            .links
            .keys()
            .map(|name| KnownDatacenter {
                datacenter: name.as_str().into(),
                rtt_us: None,
                linked: true,
            })
            .collect();
        let is_separating = self.groups(Some(lost)).len() > 1;
        let services = self
            .registered
            .iter()
            .filter(|(datacenter, _)| is_separating || datacenter == lost);
        let mut names: BTreeSet<String> = services.map(|(_, name)| name.clone()).collect();
        names.extend(self.entries.iter().map(|entry| entry.name.to_lowercase()));
        names.retain(|name| name != "*" && name != SERVERS_SERVICE);

        let mut lookups = Lookups::new();
        for caller in self.links.keys() {
            let rules = Arc::new(Rules::new(caller, &self.entries, None));
            for name in &names {
                // A rule that leads nowhere has no answer to lose.
                let Ok(plan) = rules.plan(&Request::plain(name)) else {
                    continue;
                };
                let fallbacks = plan
                    .fallbacks(&known)
                    .0
                    .into_iter()
                    .map(|fallback| fallback.target);
                let targets: Vec<_> = std::iter::once(plan.first.clone())
                    .chain(fallbacks)
                    .collect();
                let with_share = targets.iter().filter(|target| plan.share_of(target) > 0);
                let with_share = with_share.map(|target| target.id.clone()).collect();
                lookups.entry(name.clone()).or_default().push(Lookup {
                    caller,
                    targets,
                    with_share,
                });
            }
        }
        lookups
    }

    /// The targets whose health matters, each with whether a warning excludes an instance.
    pub(super) fn targets_to_count(&self, lost: &str) -> BTreeMap<TargetId, bool> {
        let lookups = self.lookups(lost).into_values().flatten();
        lookups
            .flat_map(|lookup| lookup.targets)
            .filter(|target| {
                self.registered.contains(&(
                    target.id.datacenter.to_string(),
                    target.id.service.to_string(),
                ))
            })
            .map(|target| (target.id.clone(), target.matcher.selector().only_passing))
            .collect()
    }

    /// The groups of datacenters that reach each other, directly or through relays.
    fn groups(&self, without: Option<&str>) -> Vec<BTreeSet<&str>> {
        topology::groups(&self.links, without)
    }

    fn count(&self, id: &TargetId) -> usize {
        self.healthy.get(id).copied().unwrap_or(0)
    }

    /// Why a drain would not move the callers beside `first` to any of the other healthy targets.
    fn hold(&self, first: &TargetId, others: &[&TargetId]) -> Option<String> {
        if self.staying.contains(first) {
            return Some(format!("it sets {STAY_LOCAL_KEY}"));
        }
        let reason =
            "no export with \"connect\" was found, so only callers with a known route move";
        others
            .iter()
            .all(|id| self.unexported.contains(id))
            .then(|| reason.to_owned())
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
            .registered
            .iter()
            .partition(|(datacenter, _)| datacenter == lost);
        let elsewhere: BTreeSet<&String> = elsewhere.into_iter().map(|(_, name)| name).collect();
        let only_there = there
            .into_iter()
            .map(|(_, name)| name)
            .filter(|name| !elsewhere.contains(name) && *name != SERVERS_SERVICE);
        forecast.only_there = only_there.cloned().collect();

        for (name, lookups) in self.lookups(lost) {
            let mut unanswered = Vec::new();
            let mut takers = BTreeSet::new();
            let mut gone = BTreeSet::new();
            for lookup in &lookups {
                let Lookup {
                    caller, targets, ..
                } = lookup;
                let healthy: Vec<&TargetId> = targets
                    .iter()
                    .map(|target| &target.id)
                    .filter(|id| self.count(id) > 0)
                    .collect();
                let (there, elsewhere): (Vec<&TargetId>, Vec<&TargetId>) =
                    healthy.iter().partition(|id| *id.datacenter == *lost);
                let group = groups.iter().find(|group| group.contains(caller));
                let is_reachable =
                    |id: &&TargetId| group.is_none_or(|group| group.contains(&*id.datacenter));
                let left: Vec<&TargetId> = elsewhere.into_iter().filter(is_reachable).collect();

                let Some(first) = healthy.first() else {
                    continue;
                };
                let serving = lookup.sharing(&healthy).unwrap_or_else(|| vec![first]);
                if left.is_empty() && *caller != lost {
                    unanswered.push(*caller);
                } else if left.is_empty() {
                    let reason = if targets.len() == 1 {
                        "it has no failover rule"
                    } else {
                        "its other targets have no healthy instance"
                    };
                    forecast.unmoved.push(format!("{name}: {reason}"));
                } else if serving.iter().any(|id| there.contains(id)) {
                    if *caller == lost
                        && let Some(reason) = self.hold(first, &left)
                    {
                        forecast.held.insert(name.clone(), reason);
                    }
                    gone.extend(there);
                    takers.extend(lookup.sharing(&left).unwrap_or(left));
                }
            }

            if !unanswered.is_empty() {
                forecast
                    .unanswered
                    .push(format!("{name}, in {}", joined(unanswered)));
            }
            if !takers.is_empty() {
                let gone: usize = gone.into_iter().map(|id| self.count(id)).sum();
                let takers: Vec<String> = takers
                    .into_iter()
                    .map(|id| format!("{} in {id}", self.count(id)))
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
            registered: instances
                .iter()
                .map(|(datacenter, name)| ((*datacenter).to_owned(), (*name).to_owned()))
                .collect(),
            ..Federation::default()
        };
        federation.healthy = federation
            .targets_to_count(lost)
            .into_keys()
            .map(|id| (id, 2))
            .collect();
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
    fn the_loss_of_a_relay_cuts_names_off_that_it_does_not_serve() {
        let found = forecast(&[("dc2", "web")], "dc1");
        assert_eq!(
            found.separated,
            ["these groups reach each other only through dc1: dc2 | dc3"]
        );
        assert_eq!(found.unanswered, ["web, in dc3"]);
    }
}
