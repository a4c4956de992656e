//! Compares the forecast with a cut, in seeded random federations. The gateways' own state machines
//! link the datacenters and choose the paths, in virtual time, and the agents' own resolver answers
//! the names. The servers are left out: a view has what its datacenter had when it was last
//! reached.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use causeway_agent::resolver::machine::Machine;
use causeway_agent::resolver::{
    KnownDatacenter, Request, Rules, Snapshot, Target, TargetId, resolve,
};
use causeway_agent::views::ServiceView;
use causeway_agent::views::fake::{check, instance};
use causeway_api::config_entry::config_entry;
use causeway_api::documents::catalog::ServiceTally;
use causeway_gateway_testkit::world::{Plan, World};
use causeway_proto::config::{Drain, Entry};
use rand::RngExt;
use rand::rngs::StdRng;
use serde_json::{Value, json};

use super::forecast::Federation;

const SERVICES: [&str; 4] = ["api", "cache", "db", "web"];
/// Virtual time in which gateways make all links that they can, or notice a cut.
const SETTLE_TIME: Duration = Duration::from_secs(20);

/// The health and the version of each instance, by datacenter and service.
type Catalog = BTreeMap<(String, String), Vec<(&'static str, u8)>>;

fn name(datacenter: usize) -> String {
    format!("dc{datacenter}")
}

/// Gateways of which some accept links, with firewalls between some pairs. Each has a path to the
/// first.
fn linked_gateways(seed: u64, count: usize, rng: &mut StdRng) -> World {
    let accepts: Vec<bool> = (0..count)
        .map(|at| at == 0 || rng.random_bool(0.5))
        .collect();
    let mut walls = BTreeSet::new();
    let mut plans = Vec::new();
    for at in 0..count {
        let peer = (at > 0).then(|| {
            (0..=rng.random_range(0..at))
                .rfind(|peer| accepts[*peer])
                .unwrap()
        });
        let walled = (0..at).filter(|other| Some(*other) != peer && rng.random_bool(0.4));
        walls.extend(walled.map(|other| (other, at)));
        plans.push(Plan {
            datacenter: name(at),
            gateway: format!("gateway-{at}"),
            peers: peer.iter().map(usize::to_string).collect(),
            rebuilds: 0,
            addresses: accepts[at].then(|| at.to_string()).into_iter().collect(),
        });
    }
    let mut world = World::new(seed, plans, walls);
    world.loss = 0.0;
    world.run(SETTLE_TIME, |_| false);
    assert_eq!(world.unsettled(), None, "seed {seed}");
    world
}

fn random_entries(count: usize, rng: &mut StdRng) -> Vec<Entry> {
    let mut entries = Vec::new();
    for service in SERVICES.into_iter().chain(["*"]) {
        let first = rng.random_range(0..count);
        let [one, two] = [first, (first + rng.random_range(1..count)) % count].map(name);
        let nearest = json!({"*": {"Nearest": true}});
        let mut entry: Value = match rng.random_range(0..9) {
            0 => json!({"Failover": nearest}),
            1 => json!({"Failover": {"*": {"Datacenters": [one, two]}}}),
            2 if service != "*" => {
                json!({"Failover": {"*": {"Nearest": true, "MinHealthy": 2}}, "OnlyPassing": true})
            }
            3 if service != "*" => json!({"Shares": {one: 80, two: 20}}),
            4 if service != "*" => json!({"Redirect": {"Service": "web", "Datacenter": one}}),
            5 if service != "*" && service != "db" => {
                json!({"Failover": {"*": {"Targets": [{"Service": "db"}, {"Datacenter": one}]}}})
            }
            6 if service != "*" => json!({
                "DefaultSubset": "v1", "Subsets": {"v1": {"Filter": "Service.Meta.version == 1"}}, "Failover": nearest,
            }),
            _ => continue,
        };
        (entry["Kind"], entry["Name"]) = ("service-resolver".into(), service.into());
        entries.push(config_entry(&entry).unwrap());
    }
    entries
}

fn random_catalog(count: usize, rng: &mut StdRng) -> Catalog {
    let mut catalog = Catalog::new();
    for service in SERVICES {
        for _ in 0..rng.random_range(1..=count + 1) {
            let status = ["passing", "passing", "warning", "critical"][rng.random_range(0..4)];
            let place = (name(rng.random_range(0..count)), service.to_owned());
            catalog
                .entry(place)
                .or_default()
                .push((status, rng.random_range(1..=2)));
        }
    }
    catalog
}

fn instances<'a>(catalog: &'a Catalog, id: &TargetId) -> &'a [(&'static str, u8)] {
    let place = (id.datacenter.to_string(), id.service.to_string());
    catalog.get(&place).map_or(&[], Vec::as_slice)
}

fn view(catalog: &Catalog, id: &TargetId) -> ServiceView {
    let records = instances(catalog, id)
        .iter()
        .enumerate()
        .map(|(n, (status, version))| {
            let mut record = instance(
                &format!("node-{n}"),
                "10.0.0.1",
                &id.service,
                &id.service,
                80,
            );
            record
                .service
                .as_mut()
                .unwrap()
                .meta
                .insert("version".into(), version.to_string());
            record.checks.push(check(status));
            Arc::new(record)
        });
    ServiceView {
        instances: records.collect(),
    }
}

/// The state as an agent collects it at the first datacenter.
fn collect(world: &World, entries: &[Entry], catalog: &Catalog) -> Federation {
    let records = world.gateways[0].directory().all_records().into_iter();
    let mut federation = Federation {
        links: records
            .map(|record| (record.datacenter, record.neighbours))
            .collect(),
        entries: entries.to_vec(),
        ..Federation::default()
    };
    for (place, instances) in catalog {
        let [passing, warning, critical] = ["passing", "warning", "critical"].map(|status| {
            instances
                .iter()
                .map(|one| u32::from(one.0 == status))
                .sum::<u32>()
        });
        federation.add(
            place.clone(),
            &ServiceTally {
                passing,
                warning,
                critical,
                ..ServiceTally::default()
            },
        );
    }
    for place in federation.with_subsets() {
        let id = TargetId {
            datacenter: place.0.as_str().into(),
            service: place.1.as_str().into(),
            subset: Arc::default(),
        };
        federation.views.insert(place, Arc::new(view(catalog, &id)));
    }
    federation
}

/// For each datacenter, all datacenters as its gateway reaches them.
fn paths(world: &mut World) -> Vec<Vec<KnownDatacenter>> {
    let count = world.gateways.len();
    let path = |from, to| {
        let (hops, arrives) = world.follow(from, &name(to));
        let delay: Duration = hops
            .windows(2)
            .map(|hop| world.delays[hop[0]][hop[1]])
            .sum();
        KnownDatacenter {
            datacenter: name(to).into(),
            rtt_us: arrives.then(|| 2 * u64::try_from(delay.as_micros()).unwrap()),
            linked: arrives && hops.windows(2).all(|hop| world.passes(hop[0], hop[1])),
        }
    };
    (0..count)
        .map(|from| (0..count).map(|to| path(from, to)).collect())
        .collect()
}

/// The datacenters that get the lookups of a name; `None`: some or all lookups lead to no instance.
fn answers(
    rules: Rules,
    service: &str,
    known: &[KnownDatacenter],
    catalog: &Catalog,
    (machine, world): (&mut Machine<TargetId>, &World),
) -> Option<BTreeSet<String>> {
    let plan = Arc::new(rules).plan(&Request::plain(service)).ok()?;
    let is_reached = |target: &Target| {
        known
            .iter()
            .any(|one| one.datacenter == target.id.datacenter && one.linked)
    };
    let resolution = resolve(&plan, known, machine, world.now, |target| {
        Some(Snapshot::of(
            Arc::new(view(catalog, &target.id)),
            is_reached(target),
        ))
    });
    let mut targets: Vec<&Target> = resolution
        .split
        .parts()
        .iter()
        .map(|(target, _)| &**target)
        .collect();
    if targets.is_empty() {
        targets.push(&resolution.target);
    }
    let answering = |target: &Target| {
        let has_instance = target.select(&view(catalog, &target.id)).next().is_some();
        (has_instance && is_reached(target)).then(|| target.id.datacenter.to_string())
    };
    targets.into_iter().map(answering).collect()
}

/// The groups of the other datacenters that reach each other, as the forecast writes them.
fn groups(paths: &[Vec<KnownDatacenter>], lost: &str) -> BTreeSet<String> {
    let group = |known: &Vec<KnownDatacenter>| {
        let reached = known
            .iter()
            .filter(|one| one.linked)
            .map(|one| &*one.datacenter);
        reached.collect::<Vec<_>>().join(", ")
    };
    paths
        .iter()
        .map(group)
        .filter(|group| group != lost)
        .collect()
}

fn subjects(texts: &BTreeMap<String, String>) -> BTreeSet<&str> {
    texts.keys().map(String::as_str).collect()
}

/// Cuts one datacenter off, and compares the forecasts for many rules and catalogs. Returns how
/// many lines they had about lost names, lost paths, services that stay, and services that move.
fn compare(seed: u64) -> [usize; 4] {
    let mut rng: StdRng = rand::SeedableRng::seed_from_u64(seed);
    // In a larger federation, `Nearest` follows only eight datacenters, and the forecast does not
    // know which.
    let count = rng.random_range(2..=9);
    let mut world = linked_gateways(seed, count, &mut rng);
    let victim = rng.random_range(0..count);
    let lost = name(victim);
    let cases: Vec<_> = (0..10)
        .map(|_| {
            let (entries, catalog) = (
                random_entries(count, &mut rng),
                random_catalog(count, &mut rng),
            );
            let forecast = collect(&world, &entries, &catalog).without(&lost);
            (entries, catalog, forecast)
        })
        .collect();

    let before = paths(&mut world);
    for other in (0..count).filter(|other| *other != victim) {
        world.cut(victim, other, 2 * SETTLE_TIME);
    }
    world.run(SETTLE_TIME, |_| false);
    let after = paths(&mut world);
    let groups = Vec::from_iter(groups(&after, &lost));
    let separated = (groups.len() > 1).then(|| {
        format!(
            "these groups reach each other only through {lost}: {}",
            groups.join(" | ")
        )
    });

    let mut lines = [0; 4];
    for (entries, catalog, forecast) in cases {
        let (mut unanswered, mut unmoved, mut moved) =
            (Vec::new(), BTreeSet::new(), BTreeSet::new());
        for service in SERVICES {
            let mut callers = Vec::new();
            for caller in 0..count {
                let rules = || Rules::new(&name(caller), &entries, None);
                let mut machine = Machine::default();
                let mut ask = |rules, known: &[KnownDatacenter]| {
                    answers(rules, service, known, &catalog, (&mut machine, &world))
                };
                let Some(usual) = ask(rules(), &before[caller]) else {
                    continue;
                };
                // The programs of the lost datacenter matter only for a drain.
                let now = if caller == victim {
                    let mut drained = rules();
                    drained.drains.push(Drain {
                        datacenter: lost.clone(),
                        ..Drain::default()
                    });
                    ask(drained, &before[caller])
                } else {
                    ask(rules(), &after[caller])
                };
                match now {
                    None => callers.push(name(caller)),
                    Some(now) if now.contains(&lost) => drop(unmoved.insert(service)),
                    Some(_) => moved.extend(usual.contains(&lost).then_some(service)),
                }
            }
            unanswered.extend(
                (!callers.is_empty()).then(|| format!("{service}, in {}", callers.join(", "))),
            );
        }

        let case = format!("seed {seed}, without {lost}: {forecast:#?}\n{catalog:?}\n{entries:?}");
        assert_eq!(forecast.unanswered, unanswered, "{case}");
        assert_eq!(forecast.separated, separated.as_slice(), "{case}");
        assert_eq!(subjects(&forecast.unmoved), unmoved, "{case}");
        assert_eq!(subjects(&forecast.moved), moved, "{case}");
        let found = [
            unanswered.len(),
            forecast.separated.len(),
            unmoved.len(),
            moved.len(),
        ];
        lines = std::array::from_fn(|kind| lines[kind] + found[kind]);
    }
    lines
}

#[test]
fn the_forecast_is_what_a_cut_does() {
    let found: Vec<[usize; 4]> = (0..40).map(compare).collect();
    let totals: [usize; 4] =
        std::array::from_fn(|kind| found.iter().map(|lines| lines[kind]).sum());
    assert!(
        totals.iter().all(|total| *total >= 40),
        "too few cases of some kind: {totals:?}"
    );
}
