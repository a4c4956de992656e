//! Tests how drains, `MinHealthy` and `Shares` divide the lookups of a service.
#![allow(clippy::disallowed_methods, reason = "a test's clock")]

use causeway_api::config_entry::config_entry;
use causeway_proto::config::Drain;
use proptest::prelude::*;
use proptest::test_runner::{Config, RngSeed};
use serde_json::{Value, json};

use super::*;
use crate::views::fake::{check, instance};

const DATACENTERS: [&str; 3] = ["dc1", "dc2", "dc3"];

/// The percentages that the datacenters get from dc1. Each has ten instances, of which `healthy`
/// pass. `keep`: the percentage that a drain leaves to it.
fn percentages(mut entry: Value, healthy: [usize; 3], keep: [Option<u32>; 3]) -> [u32; 3] {
    entry["Kind"] = "service-resolver".into();
    entry["Name"] = "web".into();
    let mut rules = Rules::new("dc1", &[config_entry(&entry).unwrap()], None);
    for (datacenter, keep) in DATACENTERS.into_iter().zip(keep) {
        rules.drains.extend(keep.map(|keep_percent| Drain {
            datacenter: datacenter.into(),
            keep_percent,
            ..Drain::default()
        }));
    }

    let position = |target: &Target| {
        DATACENTERS
            .iter()
            .position(|name| **name == *target.id.datacenter)
            .unwrap()
    };
    let view = |target: &Target| {
        let one = |n: usize| {
            let mut one = instance("n1", "10.0.0.1", &n.to_string(), "web", 80);
            one.checks.push(check(if n < healthy[position(target)] {
                "passing"
            } else {
                "critical"
            }));
            Arc::new(one)
        };
        let view = Arc::new(ServiceView {
            instances: (0..10).map(one).collect(),
        });
        Some(Snapshot::of(view, true))
    };
    let plan = Arc::new(rules).plan(&Request::plain("web")).unwrap();
    let resolution = resolve(&plan, &[], &mut Machine::default(), Instant::now(), view);

    let mut counts = [0; 3];
    for step in 0..100 {
        let drawn = resolution.split.at((f64::from(step) + 0.5) / 100.0);
        counts[position(drawn.unwrap_or(&resolution.target))] += 1;
    }
    counts
}

fn failover(min_healthy: Value) -> Value {
    json!({"Failover": {"*": {"Datacenters": ["dc2", "dc3"], "MinHealthy": min_healthy}}})
}

#[test]
fn a_drain_moves_lookups_but_never_empties_an_answer() {
    let drained = |healthy, keep| percentages(failover(Value::Null), healthy, keep);
    assert_eq!(drained([10, 10, 10], [None; 3]), [100, 0, 0]);
    assert_eq!(drained([10, 10, 10], [Some(0), None, None]), [0, 100, 0]);
    assert_eq!(
        drained([10, 10, 10], [Some(10), Some(0), None]),
        [10, 0, 90]
    );
    assert_eq!(drained([0, 10, 10], [None, Some(0), None]), [0, 0, 100]);
    assert_eq!(drained([10, 0, 0], [Some(0), None, None]), [100, 0, 0]);
    assert_eq!(drained([0, 10, 0], [Some(0); 3]), [0, 100, 0]);
    assert_eq!(
        percentages(json!({}), [10; 3], [Some(0), None, None]),
        [100, 0, 0],
        "it has no rule"
    );
}

#[test]
fn a_weak_datacenter_spills_over_to_a_strong_one_only() {
    let spilled = |min: Value, healthy| percentages(failover(min), healthy, [None; 3]);
    assert_eq!(spilled(json!("50%"), [5, 10, 10]), [100, 0, 0]);
    assert_eq!(spilled(json!("50%"), [1, 10, 10]), [20, 80, 0]);
    assert_eq!(spilled(json!(4), [3, 2, 4]), [75, 0, 25]);
    assert_eq!(
        spilled(json!(4), [2, 2, 2]),
        [100, 0, 0],
        "weak ones would swap their load"
    );
    assert_eq!(spilled(json!(4), [0, 1, 10]), [0, 25, 75]);
}

#[test]
fn shares_hold_and_fail_over() {
    let entry = || json!({"Shares": {"dc1": 60, "dc2": 30, "dc3": 10}});
    assert_eq!(percentages(entry(), [10; 3], [None; 3]), [60, 30, 10]);
    assert_eq!(percentages(entry(), [0, 1, 1], [None; 3]), [0, 75, 25]);
    assert_eq!(
        percentages(entry(), [10; 3], [Some(20), None, None]),
        [12, 66, 22]
    );

    let standby = || json!({"Shares": {"dc1": 100, "dc2": 0}});
    assert_eq!(percentages(standby(), [10; 3], [None; 3]), [100, 0, 0]);
    assert_eq!(percentages(standby(), [0, 1, 1], [None; 3]), [0, 100, 0]);
    assert_eq!(
        percentages(standby(), [10; 3], [Some(0), None, None]),
        [0, 100, 0]
    );

    let elsewhere = || json!({"Shares": {"dc2": 1}, "Failover": {"*": {"Datacenters": ["dc3"]}}});
    assert_eq!(percentages(elsewhere(), [10; 3], [None; 3]), [0, 100, 0]);
    assert_eq!(
        percentages(elsewhere(), [10, 0, 10], [None; 3]),
        [100, 0, 0]
    );
    assert_eq!(percentages(elsewhere(), [0, 0, 10], [None; 3]), [0, 0, 100]);
}

proptest! {
    #![proptest_config(Config { rng_seed: RngSeed::Fixed(44), failure_persistence: None, ..Config::default() })]

    #[test]
    fn lookups_go_only_to_healthy_datacenters_and_to_drained_ones_last(
        healthy in prop::array::uniform3(0..4_usize),
        keep in prop::array::uniform3(prop::option::of(prop::sample::select(vec![0, 30]))),
        shares in prop::option::of(prop::array::uniform3(1..5_u32)),
        min_healthy in prop::option::of(1..4_u32),
    ) {
        let mut entry = failover(json!(min_healthy));
        entry["Shares"] = json!(shares.map(|[dc1, dc2, dc3]| json!({"dc1": dc1, "dc2": dc2, "dc3": dc3})));
        let found = percentages(entry, healthy, keep);
        let has_undrained = (0..3).any(|n| healthy[n] > 0 && keep[n].is_none());
        for n in (0..3).filter(|n| found[*n] > 0) {
            prop_assert!(healthy[n] > 0 || healthy == [0; 3], "{found:?}");
            prop_assert!(!has_undrained || found[n] <= keep[n].unwrap_or(100), "{found:?}");
        }
    }
}
