//! Sends the network coordinate of this node to the servers. [`causeway_gossip`] computes it from
//! the round trips of its probes.
//!
//! The agents of a datacenter share a rate limit, so that a large one does not overload its
//! servers.

mod sender;

use std::time::Duration;

pub use sender::send_updates;

/// Rate limits of coordinate updates.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Pace {
    /// Updates per second of all agents in the datacenter (`sync_coordinate_rate_target`).
    pub rate_target: f64,
    /// Minimum interval of one agent (`sync_coordinate_interval_min`).
    pub interval_min: Duration,
}

impl Default for Pace {
    fn default() -> Self {
        Self {
            rate_target: 64.0,
            interval_min: Duration::from_secs(15),
        }
    }
}

impl Pace {
    /// Time until the next update for this number of members. `jitter`, 0 to 1, adds jitter of up
    /// to the same time.
    pub fn next(&self, members: usize, jitter: f64) -> Duration {
        let shared = members as f64 / self.rate_target;
        // A rate of zero means no limit, as in Consul.
        let shared = if shared.is_finite() && self.rate_target > 0.0 {
            shared.min(86_400.0)
        } else {
            0.0
        };
        Duration::from_secs_f64(shared)
            .max(self.interval_min)
            .mul_f64(1.0 + jitter.clamp(0.0, 1.0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_members_send_coordinates_less_often() {
        let pace = Pace::default();
        let s = Duration::from_secs_f64;
        assert_eq!(
            [pace.next(3, 0.0), pace.next(3, 1.0), pace.next(960, 0.5)],
            [s(15.0), s(30.0), s(22.5)]
        );
        assert_eq!(
            [pace.next(6400, 0.0), pace.next(0, 0.0)],
            [s(100.0), s(15.0)]
        );
        for rate_target in [0.0, -1.0, f64::NAN] {
            assert_eq!(
                Pace {
                    rate_target,
                    ..pace
                }
                .next(1000, 0.0),
                s(15.0)
            );
        }
        assert!(
            Pace {
                rate_target: 1e-300,
                ..pace
            }
            .next(usize::MAX, 1.0)
                <= s(172_800.0)
        );
    }
}
