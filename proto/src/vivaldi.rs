//! Network coordinates, which estimate the round trip between any two nodes from few measurements.
//!
//! Vivaldi (Dabek and others, SIGCOMM 2004) with heights, with Serf's constants and extensions: an
//! adjustment by recent errors (Ledlie and others, NSDI 2007), a median filter for each node's
//! round trips, and gravity towards the origin against drift. Pure: the caller passes round trips
//! and random numbers.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use crate::coordinate::Coordinate;

/// Dimensions of the space, without the height.
pub const DIMENSIONS: usize = 8;
/// Maximum relative error, which means an unknown position.
const MAX_ERROR: f64 = 1.5;
/// Maximum weight of a measurement in the error.
const CE: f64 = 0.25;
/// Maximum weight of a measurement in the coordinate.
const CC: f64 = 0.25;
/// Number of measurements in the adjustment.
const ADJUSTMENT_WINDOW: usize = 20;
/// Minimum height in seconds.
const MIN_HEIGHT: f64 = 10e-6;
/// Number of round trips in the median filter of each node.
const LATENCY_FILTER_SIZE: usize = 3;
/// Gravity constant; larger is weaker.
const GRAVITY_RHO: f64 = 150.0;
/// Distances below this count as zero, in seconds.
const ZERO_THRESHOLD: f64 = 1e-6;
/// Longer round trips are rejected.
const MAX_RTT: Duration = Duration::from_secs(10);
/// Maximum number of nodes with a median filter.
const MAX_FILTERED_NODES: usize = 32_768;

/// Reason of a rejected measurement.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum CoordinateError {
    /// Different number of dimensions.
    #[error("the coordinate has other dimensions")]
    Dimensions,
    /// Infinite or not a number.
    #[error("the coordinate is not made of numbers")]
    Invalid,
    /// Round trip above the limit.
    #[error("a round trip of more than 10 s is no measurement")]
    TooLong,
}

/// Validates a coordinate.
pub fn check(coord: &Coordinate) -> Result<(), CoordinateError> {
    if coord.vec.len() != DIMENSIONS {
        return Err(CoordinateError::Dimensions);
    }
    let rest = [coord.error, coord.adjustment, coord.height];
    if coord.vec.iter().chain(&rest).all(|n| n.is_finite()) {
        Ok(())
    } else {
        Err(CoordinateError::Invalid)
    }
}

/// The initial coordinate, of unknown position.
pub fn unknown() -> Coordinate {
    Coordinate {
        vec: vec![0.0; DIMENSIONS],
        error: MAX_ERROR,
        adjustment: 0.0,
        height: MIN_HEIGHT,
    }
}

fn raw_distance(a: &Coordinate, b: &Coordinate) -> f64 {
    a.vec
        .iter()
        .zip(&b.vec)
        .map(|(a, b)| (a - b) * (a - b))
        .sum::<f64>()
        .sqrt()
        + a.height
        + b.height
}

/// The estimated round trip in seconds; `None`: different dimensions.
pub fn distance(a: &Coordinate, b: &Coordinate) -> Option<f64> {
    if a.vec.len() != b.vec.len() {
        return None;
    }
    let raw = raw_distance(a, b);
    let adjusted = raw + a.adjustment + b.adjustment;
    Some(if adjusted > 0.0 { adjusted } else { raw })
}

/// The coordinate of one node, updated by round trips to others.
#[derive(Debug, Clone)]
pub struct Vivaldi {
    coord: Coordinate,
    /// Ring buffer of recent estimation errors, in seconds.
    adjustment_samples: [f64; ADJUSTMENT_WINDOW],
    next_sample: usize,
    latencies: HashMap<Arc<str>, VecDeque<f64>>,
    resets: u64,
}

impl Default for Vivaldi {
    fn default() -> Self {
        Self {
            coord: unknown(),
            adjustment_samples: [0.0; ADJUSTMENT_WINDOW],
            next_sample: 0,
            latencies: HashMap::new(),
            resets: 0,
        }
    }
}

impl Vivaldi {
    /// The current coordinate.
    pub fn coordinate(&self) -> &Coordinate {
        &self.coord
    }

    /// Number of resets after a computation that was not finite.
    pub fn resets(&self) -> u64 {
        self.resets
    }

    /// Drops the median filters of other nodes.
    pub fn retain(&mut self, keep: impl Fn(&str) -> bool) {
        self.latencies.retain(|name, _| keep(name));
    }

    /// Applies a measured round trip to a node with this coordinate. `random` returns numbers from
    /// 0 to 1, for a direction if both are at the same point.
    pub fn update(
        &mut self,
        node: &Arc<str>,
        other: &Coordinate,
        rtt: Duration,
        mut random: impl FnMut() -> f64,
    ) -> Result<(), CoordinateError> {
        check(other)?;
        if rtt > MAX_RTT {
            return Err(CoordinateError::TooLong);
        }

        let rtt = self.filtered(node, rtt.as_secs_f64());
        self.update_position(other, rtt, &mut random);

        // The adjustment covers the error of the distance without adjustments.
        self.adjustment_samples[self.next_sample] = rtt - raw_distance(&self.coord, other);
        self.next_sample = (self.next_sample + 1) % ADJUSTMENT_WINDOW;
        self.coord.adjustment =
            self.adjustment_samples.iter().sum::<f64>() / (2.0 * ADJUSTMENT_WINDOW as f64);

        let origin = unknown();
        let away = distance(&origin, &self.coord).unwrap_or_default();
        self.apply_force(-(away / GRAVITY_RHO).powi(2), &origin, &mut random);

        if check(&self.coord).is_err() {
            self.resets += 1;
            self.coord = unknown();
            self.adjustment_samples = [0.0; ADJUSTMENT_WINDOW];
        }
        Ok(())
    }

    /// Median filter over the last round trips to a node.
    fn filtered(&mut self, node: &Arc<str>, rtt: f64) -> f64 {
        if self.latencies.len() >= MAX_FILTERED_NODES && !self.latencies.contains_key(node) {
            return rtt;
        }
        let last = self.latencies.entry(Arc::clone(node)).or_default();
        last.push_back(rtt);
        if last.len() > LATENCY_FILTER_SIZE {
            last.pop_front();
        }
        let mut sorted: Vec<f64> = last.iter().copied().collect();
        sorted.sort_by(f64::total_cmp);
        sorted.get(sorted.len() / 2).copied().unwrap_or(rtt)
    }

    fn update_position(&mut self, other: &Coordinate, rtt: f64, random: &mut impl FnMut() -> f64) {
        let estimate = distance(&self.coord, other).unwrap_or_default();
        let rtt = rtt.max(ZERO_THRESHOLD);
        let relative_error = (estimate - rtt).abs() / rtt;
        // The node with the smaller error moves less.
        let weight =
            self.coord.error / (self.coord.error + other.error.max(0.0)).max(ZERO_THRESHOLD);
        let error = CE * weight * relative_error + self.coord.error * (1.0 - CE * weight);
        self.coord.error = error.min(MAX_ERROR);
        self.apply_force(CC * weight * (rtt - estimate), other, random);
    }

    /// Moves away from the other node with this force, or towards it if negative.
    fn apply_force(&mut self, force: f64, other: &Coordinate, random: &mut impl FnMut() -> f64) {
        let mut away: Vec<f64> = self
            .coord
            .vec
            .iter()
            .zip(&other.vec)
            .map(|(a, b)| a - b)
            .collect();
        let length = |v: &[f64]| v.iter().map(|n| n * n).sum::<f64>().sqrt();
        let apart = length(&away);
        let mut size = apart;
        if apart <= ZERO_THRESHOLD {
            // At the same point: use a random direction.
            away = (0..DIMENSIONS).map(|_| random() - 0.5).collect();
            size = length(&away);
        }

        if size > ZERO_THRESHOLD {
            for (own, unit) in self.coord.vec.iter_mut().zip(&away) {
                *own += unit / size * force;
            }
        } else if let Some(first) = self.coord.vec.first_mut() {
            *first += force;
        }

        if apart > ZERO_THRESHOLD {
            let height = (self.coord.height + other.height) * force / apart + self.coord.height;
            self.coord.height = height.max(MIN_HEIGHT);
        }
    }
}

/// Computes coordinates of places from the round trips between them, in seconds. Deterministic.
/// Places without any round trip remain at the initial coordinate.
pub fn embed(places: usize, rtts: &[(usize, usize, f64)]) -> Vec<Coordinate> {
    let mut all = vec![Vivaldi::default(); places];
    let names: Vec<Arc<str>> = (0..places).map(|n| n.to_string().into()).collect();
    // A handful of places converges within a few hundred rounds, a hundred places within a few
    // dozen.
    let rounds = (100_000 / rtts.len().max(1)).clamp(20, 400);

    let mut seed = 0x9e37_79b9_7f4a_7c15_u64;
    let mut random = || {
        // xorshift64 is random enough for directions.
        seed ^= seed << 13;
        seed ^= seed >> 7;
        seed ^= seed << 17;
        (seed >> 11) as f64 / (1_u64 << 53) as f64
    };

    for _ in 0..rounds {
        for (a, b, rtt) in rtts {
            for (own, other) in [(*a, *b), (*b, *a)] {
                let Some(to) = all.get(other).map(|v| v.coord.clone()) else {
                    continue;
                };
                let (Some(place), Some(name)) = (all.get_mut(own), names.get(other)) else {
                    continue;
                };
                // Rejected measurements are ignored.
                let _ = place.update(
                    name,
                    &to,
                    Duration::try_from_secs_f64(*rtt).unwrap_or_default(),
                    &mut random,
                );
            }
        }
    }

    all.into_iter().map(|v| v.coord).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Dice(u64);

    impl Dice {
        fn roll(&mut self) -> f64 {
            self.0 = self
                .0
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1_442_695_040_888_963_407);
            (self.0 >> 11) as f64 / (1_u64 << 53) as f64
        }
    }

    /// Nodes on a plane, each behind an access link, with jitter on each round trip: the median
    /// error is small.
    #[test]
    fn a_grid_is_found_again() {
        for seed in 1..=8 {
            let mut dice = Dice(seed);
            let nodes: Vec<(f64, f64, f64)> = (0..25)
                .map(|n| {
                    (
                        f64::from(n % 5) * 0.01,
                        f64::from(n / 5) * 0.01,
                        0.000_2 + dice.roll() * 0.002,
                    )
                })
                .collect();
            let truth = |a: usize, b: usize| {
                let ((ax, ay, ah), (bx, by, bh)) = (nodes[a], nodes[b]);
                ((ax - bx).powi(2) + (ay - by).powi(2)).sqrt() + ah + bh
            };
            let mut all = vec![Vivaldi::default(); nodes.len()];
            let names: Vec<Arc<str>> = (0..nodes.len()).map(|n| n.to_string().into()).collect();
            for _ in 0..400 {
                for own in 0..nodes.len() {
                    let other = (dice.roll() * nodes.len() as f64) as usize;
                    if own == other {
                        continue;
                    }
                    let jitter = if dice.roll() < 0.02 {
                        3.0
                    } else {
                        1.0 + dice.roll() * 0.05
                    };
                    let to = all[other].coordinate().clone();
                    let rtt = Duration::from_secs_f64(truth(own, other) * jitter);
                    all[own]
                        .update(&names[other], &to, rtt, || dice.roll())
                        .unwrap();
                }
            }
            let mut relative_error = Vec::new();
            for a in 0..nodes.len() {
                for b in 0..a {
                    let estimate = distance(all[a].coordinate(), all[b].coordinate()).unwrap();
                    relative_error.push((estimate - truth(a, b)).abs() / truth(a, b));
                }
            }
            relative_error.sort_by(f64::total_cmp);
            let median = relative_error[relative_error.len() / 2];
            let p95 = relative_error[relative_error.len() * 95 / 100];
            println!("seed {seed}: median error {median:.3}, 95 % below {p95:.3}");
            assert!(
                median < 0.10 && p95 < 0.35,
                "seed {seed}: median error {median:.3}, 95 % {p95:.3}"
            );
            assert!(
                all.iter()
                    .all(|v| v.resets() == 0 && v.coordinate().error < 0.3),
                "seed {seed}"
            );
        }
    }

    /// Any input yields finite coordinates with valid heights.
    #[test]
    fn nothing_that_is_told_does_harm() {
        let mut dice = Dice(11);
        let mut own = Vivaldi::default();
        let strange = [
            0.0,
            -1.0,
            1e300,
            -1e300,
            1e-300,
            f64::NAN,
            f64::INFINITY,
            f64::MAX,
        ];
        for n in 0..100_000 {
            let mut number = || {
                let roll = dice.roll();
                if roll < 0.2 {
                    strange[(dice.roll() * 8.0) as usize]
                } else {
                    (roll - 0.5) * 4.0
                }
            };
            let other = Coordinate {
                vec: (0..DIMENSIONS).map(|_| number()).collect(),
                error: number(),
                adjustment: number(),
                height: number(),
            };
            let rtt = Duration::from_secs_f64(dice.roll() * 12.0);
            let _ = own.update(&format!("{}", n % 7).into(), &other, rtt, || dice.roll());
            assert_eq!(check(own.coordinate()), Ok(()), "{n}: {other:?}");
            assert!(own.coordinate().height >= MIN_HEIGHT && own.coordinate().error <= MAX_ERROR);
        }
    }

    #[test]
    fn distances_are_those_of_serf() {
        let at = |x: f64, adjustment: f64| {
            let mut coord = Coordinate {
                height: 0.001,
                adjustment,
                ..unknown()
            };
            coord.vec[0] = x;
            coord
        };
        let close = |a: &Coordinate, b: &Coordinate, expected: f64| {
            let found = distance(a, b).unwrap();
            assert!((found - expected).abs() < 1e-12, "{found} {expected}");
        };
        close(&at(0.1, 0.0), &at(0.5, 0.0), 0.402);
        close(&at(0.1, 0.0), &at(0.1, 0.0), 0.002);
        close(&at(0.1, 0.01), &at(0.5, 0.02), 0.432);
        // Adjustments never make an estimate negative.
        close(&at(0.1, -0.3), &at(0.5, -0.3), 0.402);
        assert_eq!(distance(&at(0.1, 0.0), &Coordinate::default()), None);
    }

    #[test]
    fn what_is_refused() {
        let mut own = Vivaldi::default();
        let ms = Duration::from_millis(1);
        let mut update = |coord: &Coordinate, rtt| own.update(&"a".into(), coord, rtt, || 0.3);
        assert_eq!(
            update(&Coordinate::default(), ms),
            Err(CoordinateError::Dimensions)
        );
        assert_eq!(
            update(
                &Coordinate {
                    height: f64::NAN,
                    ..unknown()
                },
                ms
            ),
            Err(CoordinateError::Invalid)
        );
        assert_eq!(
            update(&unknown(), Duration::from_secs(11)),
            Err(CoordinateError::TooLong)
        );
        assert_eq!(update(&unknown(), ms), Ok(()));
        assert_eq!(own.latencies.len(), 1);
        own.retain(|_| false);
        assert!(own.latencies.is_empty());
    }

    #[test]
    fn one_slow_answer_is_no_distance() {
        let mut own = Vivaldi::default();
        let name = "a".into();
        let taken: Vec<f64> = [0.01, 0.9, 0.011, 0.012, 5.0]
            .iter()
            .map(|rtt| own.filtered(&name, *rtt))
            .collect();
        assert_eq!(taken, [0.01, 0.9, 0.011, 0.012, 0.012]);
    }

    #[test]
    fn sites_are_put_where_their_round_trips_say() {
        // Two nearby places, a distant third, and a fourth without measurements.
        let rtts = [(0, 1, 0.010), (0, 2, 0.080), (1, 2, 0.085)];
        let coords = embed(4, &rtts);
        assert_eq!(embed(4, &rtts), coords, "the same anywhere");
        for (a, b, rtt) in rtts {
            let found = distance(&coords[a], &coords[b]).unwrap();
            assert!(
                (found - rtt).abs() < rtt * 0.1,
                "{a} {b}: {found} instead of {rtt}"
            );
        }
        assert_eq!(coords[3], unknown());
        assert!(embed(0, &[]).is_empty());
        let two = embed(2, &[(0, 1, 0.2)]);
        assert!((distance(&two[0], &two[1]).unwrap() - 0.2).abs() < 0.01);
    }
}
