//! Intervals of full comparisons, and backoff after failures.

use std::collections::BTreeSet;
use std::time::Duration;

use rand::RngExt;

/// Interval of full comparisons in a small cluster.
pub const FULL_SYNC_INTERVAL: Duration = Duration::from_secs(60);
/// Largest number of members for which [`FULL_SYNC_INTERVAL`] is not scaled.
const MAX_UNSCALED_MEMBERS: usize = 128;
/// First delay after a failure.
pub const MIN_RETRY_DELAY: Duration = Duration::from_millis(250);
/// Longest delay after failures, as in Consul.
pub const MAX_RETRY_DELAY: Duration = Duration::from_secs(15);
/// First delay while the catalog does not know this agent yet: its servers are probably starting,
/// too.
pub const MIN_JOIN_DELAY: Duration = Duration::from_millis(100);
/// Longest of those delays.
pub const MAX_JOIN_DELAY: Duration = Duration::from_secs(2);
/// Minimum time between two rounds. A change after a quiet period is sent at once; changes in quick
/// succession are batched.
pub const DEBOUNCE_INTERVAL: Duration = Duration::from_millis(10);

/// Interval of full comparisons: one minute up to 128 members, one more for each doubling (Consul's
/// table).
pub fn interval(members: usize) -> Duration {
    let mut steps = 1;
    let mut limit = MAX_UNSCALED_MEMBERS;
    while members > limit {
        limit = limit.saturating_mul(2);
        steps += 1;
    }
    FULL_SYNC_INTERVAL * steps
}

/// Time until the next full comparison: the interval plus jitter of up to the same length, so that
/// agents started together spread out.
pub fn next_full(members: usize, rng: &mut impl RngExt) -> Duration {
    let interval = interval(members);
    interval + interval.mul_f64(rng.random_range(0.0..1.0))
}

/// In a small cluster, agents compare within this time after a new server appears, as in Consul.
const NEW_SERVER_SYNC_DELAY: Duration = Duration::from_secs(3);

/// Time until the comparison after a new server, which may lack this agent's entries. Random, over
/// a period that grows with the cluster, so that the agents do not all call a starting server at
/// once.
pub fn after_server(members: usize, rng: &mut impl RngExt) -> Duration {
    let steps = interval(members).as_secs_f64() / FULL_SYNC_INTERVAL.as_secs_f64();
    NEW_SERVER_SYNC_DELAY.mul_f64(steps * rng.random_range(0.0..1.0))
}

/// Backoff of anti-entropy.
#[derive(Debug, Default)]
pub struct Retry {
    /// Consecutive failures.
    failures: u32,
    /// Whether the catalog was in sync at least once.
    joined: bool,
    /// Live servers, by name and identity.
    servers: BTreeSet<String>,
}

impl Retry {
    /// The catalog is in sync.
    pub fn succeeded(&mut self) {
        self.failures = 0;
        self.joined = true;
    }

    /// An attempt failed. Returns the delay before the next one: exponential, with jitter.
    pub fn failed(&mut self, rng: &mut impl RngExt) -> Duration {
        self.failures = self.failures.saturating_add(1);
        let (first, last) = if self.joined {
            (MIN_RETRY_DELAY, MAX_RETRY_DELAY)
        } else {
            (MIN_JOIN_DELAY, MAX_JOIN_DELAY)
        };
        causeway_util::backoff::delay(first, last, self.failures, rng.random())
    }

    /// Updates the live servers. Returns whether there is a new one, which is worth an immediate
    /// attempt. The backoff starts over as well, since the server may have no leader or listener
    /// yet.
    pub fn update_servers(&mut self, servers: BTreeSet<String>) -> bool {
        let more = !servers.is_subset(&self.servers);
        self.servers = servers;
        if more {
            self.failures = 0;
        }
        more
    }

    /// Consecutive failures.
    pub fn failures(&self) -> u32 {
        self.failures
    }
}

/// Delay of a change that concerns only output: half the interval plus jitter of up to one
/// (Consul's stagger).
pub fn output_delay(check_update_interval: Duration, rng: &mut impl RngExt) -> Duration {
    check_update_interval / 2 + check_update_interval.mul_f64(rng.random_range(0.0..1.0))
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;
    use rand::rngs::StdRng;

    use super::*;

    #[test]
    fn consuls_table() {
        for (members, minutes) in [
            (0, 1),
            (1, 1),
            (128, 1),
            (129, 2),
            (256, 2),
            (512, 3),
            (1024, 4),
            (1025, 5),
            (10_000, 8),
        ] {
            assert_eq!(interval(members), FULL_SYNC_INTERVAL * minutes, "{members}");
        }
        assert!(interval(usize::MAX) > Duration::ZERO, "it ends");
    }

    #[test]
    fn retries_grow_and_are_bounded() {
        let mut rng = StdRng::seed_from_u64(7);
        let mut retry = Retry::default();
        retry.succeeded();
        assert!(retry.failed(&mut rng) <= MIN_RETRY_DELAY);
        for failures in 2..100 {
            let delay = retry.failed(&mut rng);
            assert!(
                delay >= MIN_RETRY_DELAY && delay <= MAX_RETRY_DELAY,
                "{failures}: {delay:?}"
            );
        }
        assert!(retry.failed(&mut rng) > Duration::from_secs(7));
        retry.succeeded();
        assert!(retry.failed(&mut rng) <= MIN_RETRY_DELAY, "a new series");
    }

    fn servers(names: &[&str]) -> BTreeSet<String> {
        names.iter().map(|name| (*name).to_owned()).collect()
    }

    #[test]
    fn a_server_with_another_identity_is_a_new_one() {
        let mut retry = Retry::default();
        assert!(
            retry.update_servers(servers(&["a 1", "b 1"]))
                && !retry.update_servers(servers(&["a 1"]))
        );
        assert!(
            retry.update_servers(servers(&["a 2"])),
            "as many as before, and it lost its data"
        );
        assert!(!retry.update_servers(servers(&["a 2"])));
    }

    #[test]
    fn the_first_time_is_tried_quickly_and_a_new_server_at_once() {
        for seed in 0..50 {
            let mut rng = StdRng::seed_from_u64(seed);
            let mut retry = Retry::default();
            assert!(!retry.update_servers(servers(&[])));
            assert!(retry.failed(&mut rng) <= MIN_JOIN_DELAY, "seed {seed}");
            // However long there was no server, the catalog knows the agent soon after the first
            // one appears.
            let longest = (0..100).map(|_| retry.failed(&mut rng)).max().unwrap();
            assert!(
                longest <= MAX_JOIN_DELAY && longest > MAX_JOIN_DELAY / 2,
                "seed {seed}: {longest:?}"
            );
            // The server lives but has no leader yet: earlier failures do not count.
            assert!(
                retry.update_servers(servers(&["a"])) && !retry.update_servers(servers(&["a"])),
                "seed {seed}"
            );
            let five: Duration = (0..5).map(|_| retry.failed(&mut rng)).sum();
            assert!(
                five >= MIN_JOIN_DELAY && five <= Duration::from_millis(3100),
                "seed {seed}: {five:?}"
            );
            // A server that leaves triggers nothing, one that returns does.
            assert!(
                !retry.update_servers(servers(&[])) && retry.update_servers(servers(&["a"])),
                "seed {seed}"
            );
            // So does a new one during a later outage.
            retry.succeeded();
            (0..20).for_each(|_| _ = retry.failed(&mut rng));
            assert!(
                retry.update_servers(servers(&["a", "b"]))
                    && retry.failed(&mut rng) <= MIN_RETRY_DELAY,
                "seed {seed}"
            );
        }
    }

    #[test]
    fn agents_drift_apart() {
        let draws: Vec<_> = (0..100)
            .map(|seed| next_full(1, &mut StdRng::seed_from_u64(seed)))
            .collect();
        assert!(
            draws
                .iter()
                .all(|d| *d >= FULL_SYNC_INTERVAL && *d <= FULL_SYNC_INTERVAL * 2)
        );
        assert!(
            draws
                .iter()
                .max()
                .unwrap()
                .abs_diff(*draws.iter().min().unwrap())
                > FULL_SYNC_INTERVAL / 2
        );
    }
}
