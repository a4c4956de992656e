//! State machine that decides which target serves a service: it leaves a failed target at
//! once, and returns to a preferred one only when that has been stable for a while.
//!
//! [`Machine`] is sans-I/O. The agent has one for each kind of lookup of a service. It
//! calls [`Machine::step`] with the time and all [`Candidate`]s whenever one of them may have
//! changed, and again at the time that `step` returned.
//!
//! # The order of candidates
//!
//! [`Availability`] counts first. Then comes the first target, and then the
//! lowest cost, which is the place in a configured list or the round-trip time. Round-trip times
//! fluctuate, so one counts as better only if it wins by a tenth and a millisecond. Within that
//! margin, the target that serves the other lookups of the service wins ([`Machine::share`]).
//!
//! # States and transitions
//!
//! The state is the current target, and a timer for each available target that is preferred
//! to it.
//!
//! | event | result |
//! |---|---|
//! | the first step | the best candidate serves |
//! | the current one has no instance, or is no longer a candidate | the best one takes over at once |
//! | another one is more available than the current one | the best one takes over at once |
//! | no candidate has an instance | the first target serves, and reports that |
//! | a preferred one is `Yes` | its timer starts |
//! | it is no longer `Yes`, or no longer preferred | its timer is discarded |
//! | a timer reaches the hysteresis | the best of those that are due takes over |
//!
//! The last transition keeps the timers of targets that are better still, so that a move
//! between two other targets does not delay the return to the first one.
//!
//! # Invariants
//!
//! [`Machine::check_invariants`] asserts them after a step.
//!
//! - The current target is a candidate, and none is more available. If none has an instance,
//!   the first one serves.
//! - Only candidates that are `Yes` have a timer, and no timer starts in the future.
//! - The current target has no timer, and nobody has one while the first target serves.
//!
//! # Timeouts and failures
//!
//! The only timeout is the hysteresis of the service's rule, 10 s by default. It keeps a flapping
//! service from moving its clients back and forth, and never delays the move away from a failure.
//! The machine itself cannot fail: a target of which nothing is known counts as `No`.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::fmt::Debug;
use std::time::{Duration, Instant};

pub use super::availability::Availability;
use super::availability::Probation;

/// A target that may serve the service.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Candidate<T> {
    /// The target; `None`: the first.
    pub target: Option<T>,
    /// Whether it has a suitable instance.
    pub availability: Availability,
    /// Lower is preferred. The first target precedes all others.
    pub cost: u64,
}

/// The choice for a service, or for one kind of lookup of it.
#[derive(Debug, Clone)]
pub struct Machine<T> {
    /// The target that serves; `None`: the first.
    current: Option<T>,
    has_decided: bool,
    /// The target that serves other lookups of the same service.
    shared: Option<T>,
    /// Since when preferred targets have been available.
    better_since: BTreeMap<Option<T>, Instant>,
    /// The last result of [`Machine::spill_over`].
    spill: Option<Option<T>>,
    /// The recent failures of the paths to the targets.
    pub(super) probation: Probation<T>,
}

/// Whether the round-trip time `a_us` is shorter than `b_us` by a tenth and a millisecond. Without
/// that margin, targets at similar distances would alternate.
pub(crate) fn is_clearly_nearer(a_us: u64, b_us: u64) -> bool {
    a_us.saturating_add(a_us / 10).saturating_add(1000) < b_us
}

/// Whether `a` is preferred to `b`.
fn is_better<T>(a: &Candidate<T>, b: &Candidate<T>, measured: bool) -> bool {
    match (&a.target, &b.target) {
        (_, None) => false,
        (None, Some(_)) => true,
        (Some(_), Some(_)) if measured => is_clearly_nearer(a.cost, b.cost),
        (Some(_), Some(_)) => a.cost < b.cost,
    }
}

impl<T> Default for Machine<T> {
    fn default() -> Self {
        Self {
            current: None,
            has_decided: false,
            shared: None,
            better_since: BTreeMap::new(),
            spill: None,
            probation: Probation::default(),
        }
    }
}

impl<T: Clone + Ord + Debug> Machine<T> {
    /// The state of a machine that has failed over to `current`, and has seen the preferred targets
    /// recover at these times.
    pub fn resumed(current: Option<T>, better_since: BTreeMap<Option<T>, Instant>) -> Self {
        Self {
            current,
            has_decided: true,
            better_since,
            ..Self::default()
        }
    }

    /// The target that serves; `None`: the first.
    pub fn current(&self) -> Option<&T> {
        self.current.as_ref()
    }

    /// Whether the first target has recovered, and waits for the hysteresis.
    pub fn awaits_return(&self) -> bool {
        self.better_since.contains_key(&None)
    }

    /// When the hysteresis of a preferred target ends, or else its probation.
    pub fn waits_until(&self, target: &T, is_first: bool, hysteresis: Duration) -> Option<Instant> {
        let since = self.better_since.get(&(!is_first).then(|| target.clone()));
        let due = since.map(|since| *since + hysteresis);
        due.or_else(|| self.probation.end(target, hysteresis))
    }

    /// Sets the target that serves other lookups of the service. It wins over one at a similar
    /// distance, so that DNS and HTTP agree.
    pub fn share(&mut self, target: Option<T>) {
        self.shared = target;
    }

    /// Updates the choice. If the current target becomes unavailable, another one takes over at
    /// once. A preferred one takes over only after it has been available for `hysteresis`. Returns
    /// when to call this again without a change.
    pub fn step(
        &mut self,
        now: Instant,
        hysteresis: Duration,
        measured: bool,
        candidates: &[Candidate<T>],
    ) -> Option<Instant> {
        let order = |c: &&Candidate<T>| (Reverse(c.availability), c.target.is_some(), c.cost);
        let best = candidates
            .iter()
            .filter(|c| c.availability != Availability::No)
            .min_by_key(order)
            .map(|best| {
                let shared = candidates.iter().find(|c| {
                    c.target.is_some()
                        && c.target == self.shared
                        && c.availability == best.availability
                });
                shared
                    .filter(|shared| best.target.is_some() && !is_better(best, shared, measured))
                    .unwrap_or(best)
            });

        let current = candidates.iter().find(|c| c.target == self.current);
        let stays = match current {
            _ if !self.has_decided => None,
            // A drained target, or old data, is used only if there is nothing better.
            Some(c) if best.is_some_and(|best| best.availability == c.availability) => Some(c),
            _ => None,
        };

        self.has_decided = true;
        let Some(current) = stays else {
            self.better_since.clear();
            self.current = best.and_then(|c| c.target.clone());
            // Starts the hysteresis of preferred targets.
            let current = candidates.iter().find(|c| c.target == self.current)?;
            return self.track_preferred(now, hysteresis, measured, candidates, current);
        };

        let wakeup = self.track_preferred(now, hysteresis, measured, candidates, current);
        let due = |c: &&Candidate<T>| {
            let since = self.better_since.get(&c.target);
            since.is_some_and(|since| now.saturating_duration_since(*since) >= hysteresis)
        };
        if let Some(next) = candidates.iter().filter(due).min_by_key(order) {
            self.current = next.target.clone();
            return self.track_preferred(now, hysteresis, measured, candidates, next);
        }

        wakeup
    }

    /// Chooses the candidate that takes the lookups which a weak target passes on. The last one stays
    /// until another is clearly better.
    pub fn spill_over<'a>(
        &mut self,
        measured: bool,
        strong: impl Iterator<Item = &'a Candidate<T>> + Clone,
    ) -> Option<&'a Candidate<T>>
    where
        T: 'a,
    {
        let best = strong
            .clone()
            .min_by_key(|c| (c.target.is_some(), c.cost))?;
        let last = strong
            .into_iter()
            .find(|c| Some(&c.target) == self.spill.as_ref());
        let chosen = last
            .filter(|last| !is_better(best, last, measured))
            .unwrap_or(best);
        self.spill = Some(chosen.target.clone());
        Some(chosen)
    }

    /// Records since when preferred targets have been available. Returns when the first one may
    /// take over.
    fn track_preferred(
        &mut self,
        now: Instant,
        hysteresis: Duration,
        measured: bool,
        candidates: &[Candidate<T>],
        current: &Candidate<T>,
    ) -> Option<Instant> {
        let better: Vec<_> = candidates
            .iter()
            .filter(|c| c.availability == Availability::Yes && is_better(c, current, measured))
            .map(|c| &c.target)
            .collect();
        self.better_since
            .retain(|target, _| better.contains(&target));
        for target in better {
            self.better_since.entry(target.clone()).or_insert(now);
        }
        self.better_since
            .values()
            .min()
            .map(|since| *since + hysteresis)
    }

    /// Panics if an invariant of this module does not hold after a step with these arguments. For
    /// simulations and tests; the product never calls it.
    pub fn check_invariants(&self, now: Instant, candidates: &[Candidate<T>]) {
        let availability_of = |target: &Option<T>| {
            candidates
                .iter()
                .find(|candidate| candidate.target == *target)
                .map(|candidate| candidate.availability)
        };

        match candidates
            .iter()
            .map(|candidate| candidate.availability)
            .max()
        {
            None | Some(Availability::No) => {
                assert_eq!(
                    self.current, None,
                    "another target serves, though none has an instance"
                );
            }
            best => assert_eq!(
                availability_of(&self.current),
                best,
                "{:?} is not the most available",
                self.current
            ),
        }

        for (target, since) in &self.better_since {
            assert!(
                self.current.is_some(),
                "{target:?} is preferred to the first target"
            );
            assert_ne!(
                *target, self.current,
                "the current target waits to take over"
            );
            assert_eq!(
                availability_of(target),
                Some(Availability::Yes),
                "{target:?} has a timer"
            );
            assert!(
                *since <= now,
                "the timer of {target:?} starts in the future"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::disallowed_methods, reason = "a test's clock")]
    use std::sync::Arc;

    use rand::rngs::SmallRng;
    use rand::{RngExt, SeedableRng};

    use super::*;

    type Candidate = super::Candidate<Arc<str>>;
    type Machine = super::Machine<Arc<str>>;

    const HYSTERESIS: Duration = Duration::from_secs(10);

    fn s(n: u64) -> Duration {
        Duration::from_secs(n)
    }

    fn candidates(own: Availability, others: &[(&str, Availability, u64)]) -> Vec<Candidate> {
        let others = others.iter().map(|(dc, fit, cost)| Candidate {
            target: Some(Arc::from(*dc)),
            availability: *fit,
            cost: *cost,
        });
        std::iter::once(Candidate {
            target: None,
            availability: own,
            cost: 0,
        })
        .chain(others)
        .collect()
    }

    fn at(machine: &Machine) -> &str {
        machine.current().map_or("own", |dc| dc)
    }

    #[test]
    fn falls_over_at_once_and_comes_back_after_a_while() {
        let mut m = Machine::default();
        let t = Instant::now();
        let others = [
            ("dc2", Availability::Yes, 2_000),
            ("dc3", Availability::Yes, 80_000),
        ];
        let mut step = |after: u64, own| {
            let wakeup = m.step(t + s(after), HYSTERESIS, true, &candidates(own, &others));
            (at(&m).to_owned(), wakeup.map(|w| w - t))
        };
        assert_eq!(step(0, Availability::Yes), ("own".into(), None));
        assert_eq!(step(1, Availability::No), ("dc2".into(), None));
        assert_eq!(step(2, Availability::Yes), ("dc2".into(), Some(s(12))));
        // Fails again too early: the hysteresis starts over.
        assert_eq!(step(9, Availability::No), ("dc2".into(), None));
        assert_eq!(step(10, Availability::Yes), ("dc2".into(), Some(s(20))));
        assert_eq!(step(19, Availability::Yes), ("dc2".into(), Some(s(20))));
        assert_eq!(step(20, Availability::Yes), ("own".into(), None));
    }

    #[test]
    fn the_nearest_of_three_by_round_trip() {
        let mut m = Machine::default();
        let t = Instant::now();
        let step =
            |m: &mut Machine, after: u64, dc2: (Availability, u64), dc3: (Availability, u64)| {
                m.step(
                    t + s(after),
                    HYSTERESIS,
                    true,
                    &candidates(
                        Availability::No,
                        &[("dc2", dc2.0, dc2.1), ("dc3", dc3.0, dc3.1)],
                    ),
                );
                at(m).to_owned()
            };
        assert_eq!(
            step(
                &mut m,
                0,
                (Availability::Yes, 80_000),
                (Availability::Yes, 9_000)
            ),
            "dc3"
        );

        // At a similar distance: no change. Clearly nearer: only after the hysteresis.
        assert_eq!(
            step(
                &mut m,
                30,
                (Availability::Yes, 8_000),
                (Availability::Yes, 9_000)
            ),
            "dc3"
        );
        assert_eq!(
            step(
                &mut m,
                60,
                (Availability::Yes, 2_000),
                (Availability::Yes, 9_000)
            ),
            "dc3"
        );
        assert_eq!(
            step(
                &mut m,
                71,
                (Availability::Yes, 2_000),
                (Availability::Yes, 9_000)
            ),
            "dc2"
        );
        // Unreachable: current data wins over old data, however near.
        assert_eq!(
            step(
                &mut m,
                72,
                (Availability::Old, 2_000),
                (Availability::Yes, 9_000)
            ),
            "dc3"
        );

        // All unreachable: the current datacenter's last known state stays valid.
        assert_eq!(
            step(
                &mut m,
                73,
                (Availability::Old, 2_000),
                (Availability::Old, 9_000)
            ),
            "dc3"
        );
        assert_eq!(
            step(
                &mut m,
                74,
                (Availability::Old, 2_000),
                (Availability::No, 9_000)
            ),
            "dc2"
        );
        // Available nowhere: back to the own datacenter, which reports that.
        assert_eq!(
            step(
                &mut m,
                75,
                (Availability::No, 2_000),
                (Availability::No, 9_000)
            ),
            "own"
        );
    }

    #[test]
    fn of_two_about_as_far_the_one_that_answers_already() {
        let far = |dc2, dc3| {
            candidates(
                Availability::No,
                &[
                    ("dc2", Availability::Yes, dc2),
                    ("dc3", Availability::Yes, dc3),
                ],
            )
        };
        let first = |shared: Option<&str>, measured, candidates: &[Candidate]| {
            let mut m = Machine::default();
            m.share(shared.map(Arc::from));
            m.step(Instant::now(), HYSTERESIS, measured, candidates);
            at(&m).to_owned()
        };
        assert_eq!(first(None, true, &far(9_000, 8_900)), "dc3");
        assert_eq!(first(Some("dc2"), true, &far(9_000, 8_900)), "dc2");
        assert_eq!(
            first(Some("dc2"), true, &far(80_000, 8_900)),
            "dc3",
            "a nearer one goes first"
        );
        assert_eq!(
            first(Some("dc2"), false, &far(1, 0)),
            "dc3",
            "a list is in its order"
        );
        assert_eq!(first(Some("gone"), true, &far(9_000, 8_900)), "dc3");
    }

    #[test]
    fn a_list_is_in_its_order() {
        let mut m = Machine::default();
        let t = Instant::now();
        m.step(
            t,
            HYSTERESIS,
            false,
            &candidates(
                Availability::No,
                &[("b", Availability::No, 0), ("a", Availability::Yes, 1)],
            ),
        );

        assert_eq!(at(&m), "a");
        m.step(
            t,
            HYSTERESIS,
            false,
            &candidates(
                Availability::No,
                &[("b", Availability::Yes, 0), ("a", Availability::Yes, 1)],
            ),
        );

        assert_eq!(at(&m), "a");
        m.step(
            t + HYSTERESIS,
            HYSTERESIS,
            false,
            &candidates(
                Availability::No,
                &[("b", Availability::Yes, 0), ("a", Availability::Yes, 1)],
            ),
        );
        assert_eq!(at(&m), "b");
    }

    #[test]
    fn a_move_between_others_does_not_delay_the_return() {
        use Availability::{No, Yes};
        let mut m = Machine::default();
        let t = Instant::now();
        let mut step = |after: u64, own, first| {
            m.step(
                t + s(after),
                HYSTERESIS,
                false,
                &candidates(own, &[("a", first, 0), ("b", Yes, 1)]),
            );
            at(&m).to_owned()
        };
        assert_eq!(
            [step(0, No, No), step(1, No, Yes), step(5, Yes, Yes)],
            ["b"; 3]
        );
        assert_eq!([step(11, Yes, Yes), step(15, Yes, Yes)], ["a", "own"]);
    }

    #[test]
    fn without_hysteresis_the_best_always() {
        let mut m = Machine::default();
        let t = Instant::now();
        m.step(
            t,
            s(0),
            true,
            &candidates(Availability::No, &[("dc2", Availability::Yes, 5)]),
        );
        assert_eq!(at(&m), "dc2");
        m.step(
            t,
            s(0),
            true,
            &candidates(Availability::Yes, &[("dc2", Availability::Yes, 5)]),
        );
        assert_eq!(at(&m), "own");
    }

    /// In any sequence of events, an unavailable datacenter never serves while another is
    /// available; the own datacenter never takes over too early; and after everything has been
    /// healthy for the hysteresis, it serves.
    #[test]
    fn seeded() {
        for seed in 0..300_u64 {
            let mut rng = SmallRng::seed_from_u64(seed);
            let mut m = Machine::default();
            let mut now = Instant::now();
            let measured = rng.random_bool(0.5);
            let fits = [Availability::No, Availability::Old, Availability::Yes];
            let mut well_since: Option<Instant> = None;

            for step in 0..80 {
                now += Duration::from_millis(rng.random_range(0..4000));
                let own = fits[rng.random_range(0..3)];
                let others = [
                    (
                        "a",
                        fits[rng.random_range(0..3)],
                        rng.random_range(0..100_000),
                    ),
                    (
                        "b",
                        fits[rng.random_range(0..3)],
                        rng.random_range(0..100_000),
                    ),
                ];
                let view = candidates(own, &others);
                let before = m.current().cloned();
                let wakeup = m.step(now, HYSTERESIS, measured, &view);
                m.check_invariants(now, &view);

                let chosen = view
                    .iter()
                    .find(|s| s.target.as_ref() == m.current())
                    .unwrap();
                let best = view.iter().map(|s| s.availability).max().unwrap();
                assert!(
                    chosen.availability == best || best == Availability::No,
                    "seed {seed} step {step}: {chosen:?} of {view:?}"
                );

                let before_fit = view
                    .iter()
                    .find(|s| s.target == before)
                    .unwrap()
                    .availability;
                let came_home = step > 0
                    && before.is_some()
                    && m.current().is_none()
                    && before_fit == Availability::Yes;
                if came_home {
                    assert!(
                        well_since.is_some_and(|since| now - since >= HYSTERESIS),
                        "seed {seed} step {step}: too soon"
                    );
                }
                well_since = if own == Availability::Yes {
                    well_since.or(Some(now))
                } else {
                    None
                };
                assert!(
                    wakeup.is_none_or(|w| w > now),
                    "seed {seed} step {step}: a wake-up in the past"
                );
            }

            let all = candidates(
                Availability::Yes,
                &[("a", Availability::Yes, 1), ("b", Availability::Yes, 2)],
            );
            m.step(now, HYSTERESIS, measured, &all);
            m.check_invariants(now, &all);
            m.step(now + HYSTERESIS, HYSTERESIS, measured, &all);
            m.check_invariants(now + HYSTERESIS, &all);
            assert_eq!(at(&m), "own", "seed {seed}");
        }
    }
}
