//! Counts of each service's instances and checks, for lists of all services.
//!
//! They are computed on demand and cached in the service's row until that changes. So a list of all
//! services costs as much as has changed since the last one.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use causeway_proto::catalog::{ServiceCount, ServiceCounts, Tally};

use super::state::{ServiceRow, State};

/// Counts of one service in progress.
#[derive(Default)]
struct Count<'a> {
    kind: &'a str,
    tags: BTreeSet<&'a str>,
    nodes: BTreeSet<&'a str>,
    external_sources: BTreeSet<&'a str>,
    instances: u32,
    passing: u32,
    warning: u32,
    critical: u32,
    modify_time_ms: u64,
    tally: Tally,
}

fn owned(names: BTreeSet<&str>) -> Vec<String> {
    names.into_iter().map(str::to_owned).collect()
}

impl ServiceRow {
    /// The counts, one for each spelling of the name.
    fn counts(&self) -> &Arc<[ServiceCount]> {
        self.counts.get_or_init(|| {
            let mut all: BTreeMap<&str, Count<'_>> = BTreeMap::new();
            for instance in self.instances.values() {
                let service = &*instance.service;
                let count = all.entry(&service.name).or_default();
                count.kind = &service.kind;
                count.tags.extend(service.tags.iter().map(String::as_str));
                count.nodes.insert(&instance.node.name);
                count
                    .external_sources
                    .extend(service.meta.get("external-source").map(String::as_str));
                count.instances += 1;
                count
                    .tally
                    .count(service, instance.checks.iter().map(|check| &**check));
                count.modify_time_ms = count.modify_time_ms.max(service.modify_time_ms);
                for check in &instance.checks {
                    match check.status.as_str() {
                        "passing" => count.passing += 1,
                        "warning" => count.warning += 1,
                        _ => count.critical += 1,
                    }
                }
            }
            let count = |(name, count): (&str, Count<'_>)| ServiceCount {
                name: name.to_owned(),
                kind: count.kind.to_owned(),
                tags: owned(count.tags),
                nodes: owned(count.nodes),
                external_sources: owned(count.external_sources),
                instances: count.instances,
                passing: count.passing,
                warning: count.warning,
                critical: count.critical,
                modify_time_ms: count.modify_time_ms,
                tally: Some(count.tally),
            };
            all.into_iter().map(count).collect()
        })
    }
}

impl State {
    /// The counts of all services by name, and the index of nodes, services and checks. With
    /// `is_brief`, they have only the name and the tally, so their size does not grow with the nodes.
    pub fn service_counts(&self, is_brief: bool) -> (ServiceCounts, u64) {
        let copy = |count: &ServiceCount| {
            if !is_brief {
                return count.clone();
            }
            ServiceCount {
                name: count.name.clone(),
                tally: count.tally.clone(),
                ..ServiceCount::default()
            }
        };
        let counts = self.services.values().flat_map(|row| row.counts().iter());
        let mut services = Vec::from_iter(counts.map(copy));
        services.sort_unstable_by(|a, b| a.name.cmp(&b.name));
        (ServiceCounts { services }, self.inventory_index())
    }
}

#[cfg(test)]
mod tests {
    use causeway_proto::catalog::{Check, DeregisterRequest, Node, RegisterRequest, Service};
    use causeway_proto::command::{Command, command};
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::*;
    use crate::store::Store;

    fn pick<'a>(rng: &mut StdRng, choices: &[&'a str]) -> &'a str {
        choices[rng.random_range(0..choices.len())]
    }

    /// Whatever is registered and removed, cached counts equal new ones.
    #[test]
    fn kept_counts_follow_the_catalog() {
        for seed in 0..40 {
            let store = Store::new();
            let mut rng = StdRng::seed_from_u64(seed);
            for index in 1..60 {
                let node = pick(&mut rng, &["a", "b", "c"]);
                let id = pick(&mut rng, &["1", "2", "3"]);
                let command = if rng.random_bool(0.25) {
                    let service_id = if rng.random_bool(0.8) {
                        id.to_owned()
                    } else {
                        String::new()
                    };
                    command::Command::Deregister(DeregisterRequest {
                        node: node.into(),
                        service_id,
                        check_id: String::new(),
                    })
                } else {
                    let service = Service {
                        id: id.into(),
                        name: pick(&mut rng, &["web", "Web", "db"]).into(),
                        tags: vec![pick(&mut rng, &["x", "y"]).into()],
                        ..Service::default()
                    };
                    let check = Check {
                        id: pick(&mut rng, &["c1", "c2"]).into(),
                        status: pick(&mut rng, &["passing", "warning", "critical"]).into(),
                        service_id: if rng.random_bool(0.5) {
                            id.into()
                        } else {
                            String::new()
                        },
                        ..Check::default()
                    };
                    command::Command::Register(RegisterRequest {
                        node: Some(Node {
                            name: node.into(),
                            address: "10.0.0.1".into(),
                            ..Node::default()
                        }),
                        service: Some(service),
                        checks: vec![check],
                        skip_node_update: false,
                    })
                };
                store.apply(
                    index,
                    &Command {
                        call: None,
                        command: Some(command),
                    },
                );

                let state = store.state();
                let mut anew = State::clone(&state);
                let names: Vec<_> = anew.services.keys().cloned().collect();
                for name in &names {
                    Arc::make_mut(anew.services.get_mut(name).unwrap())
                        .counts
                        .take();
                }
                assert_eq!(
                    state.service_counts(false),
                    anew.service_counts(false),
                    "seed {seed}, index {index}"
                );
            }
        }
    }
}
