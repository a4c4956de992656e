//! The time that a refusal takes does not tell whether a token or a key exists.

use std::time::{Duration, Instant};

use rand::rngs::SmallRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};
use serde_json::json;

use super::{KEY, start_datacenter_at};
use crate::acl::token;

const ROUNDS: usize = 100;

/// Standard deviations; chance exceeds them once in two million comparisons.
const MAX_DEVIATIONS: f64 = 5.0;

/// Compares two series of latencies taken in pairs: how often one value is more than 1.5 times the
/// other, minus the reverse, in standard deviations. Load on the machine affects both alike, so
/// that equal distributions give about 0 ± 1.
fn longer(one: &[Duration], other: &[Duration]) -> f64 {
    let more = |a: &[Duration], b: &[Duration]| {
        a.iter()
            .zip(b)
            .filter(|(a, b)| **a > b.mul_f64(1.5))
            .count() as f64
    };
    let (one, other) = (more(one, other), more(other, one));
    (one - other) / (one + other).sqrt().max(1.0)
}

#[test]
fn a_longer_time_is_found_on_a_busy_machine_and_chance_is_not() {
    let mut rng = SmallRng::seed_from_u64(7);
    // Half of the requests wait for a processor, up to ten times their own duration.
    let mut series = |own: f64| -> Vec<Duration> {
        let waits = |rng: &mut SmallRng| {
            if rng.random_bool(0.5) {
                rng.random_range(0.0..10.0)
            } else {
                0.0
            }
        };
        (0..ROUNDS)
            .map(|_| {
                Duration::from_secs_f64(1e-3 * (own * rng.random_range(0.9..1.1) + waits(&mut rng)))
            })
            .collect()
    };
    let mut found = 0;
    for _ in 0..200 {
        let same = series(1.0);
        let too = series(1.0);
        let more = series(2.5);
        assert!(longer(&same, &too).abs() < MAX_DEVIATIONS);
        found += usize::from(longer(&more, &same) > 2.0);
    }
    assert!(found > 150, "{found} of 200");
    // An idle machine leaves no doubt.
    let (one, twice) = (
        vec![Duration::from_millis(1); ROUNDS],
        vec![Duration::from_millis(2); ROUNDS],
    );
    assert!(longer(&twice, &one) > MAX_DEVIATIONS);
}

/// Timing side channel: the latency of a refusal does not reveal whether a key or a token exists.
#[test]
fn refusals_take_alike_long() {
    let (federation, root) = start_datacenter_at("warn", "gates-times", &json!({}));
    let server = federation.node("dc1-server-1");
    server
        .request("PUT", &format!("/v1/kv/{KEY}"), &root, &"v".repeat(400_000))
        .ok()
        .unwrap();
    let (_, useless) = token(
        server,
        &root,
        "useless",
        "key \"other\" { policy = \"read\" }",
        &json!({}),
    );
    let made_up = "9f2b7c1e-0000-4000-8000-00000000000d";
    let cases = [
        ("a useless token for a key", useless.as_str(), KEY),
        ("a useless token for no key", &useless, "top/nothing"),
        ("no token for a key", made_up, KEY),
        ("no token for no key", made_up, "top/nothing"),
    ];
    let mut rng = SmallRng::seed_from_u64(1);

    for node in [server, federation.agent("dc1")] {
        for method in ["GET", "PUT"] {
            let mut took: [Vec<Duration>; 4] = Default::default();
            for _ in 0..ROUNDS {
                // Shuffled, so that no case always follows the same other one.
                let mut order = [0, 1, 2, 3];
                order.shuffle(&mut rng);
                for case in order {
                    let (_, secret, key) = cases[case];
                    let path = format!("/v1/kv/{key}");
                    let began = Instant::now();
                    assert_eq!(node.request(method, &path, secret, "").code, 403);
                    took[case].push(began.elapsed());
                }
            }
            for (one, other) in [(0, 1), (0, 2), (0, 3), (1, 2), (1, 3), (2, 3)] {
                let by = longer(&took[one], &took[other]);
                let what = format!(
                    "{method} at {}: {}, against {}",
                    node.name, cases[one].0, cases[other].0
                );
                println!("{what}: {by:+.1} standard deviations");
                assert!(
                    by.abs() < MAX_DEVIATIONS,
                    "one of these takes longer: {what}: {by:+.1} standard deviations"
                );
            }
        }
    }
}
