//! Schedule of checks and thresholds of their results. Takes the time as an argument.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant};

use rand::RngExt;

use super::Outcome;
use crate::registry::{CheckDefinition, CheckKind, Local, Status};

/// Interval for aliases of other nodes.
const ALIAS_INTERVAL: Duration = Duration::from_secs(10);

/// One version of a check. A redefined check gets another number, so that late results of the old
/// definition are ignored.
#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Run {
    /// ID of the check.
    pub id: String,
    /// Number of the definition.
    pub number: u64,
}

#[derive(Debug)]
struct Entry {
    definition: Arc<CheckDefinition>,
    number: u64,
    running: bool,
    /// Time from the first run to the second, if that is not an interval.
    second: Option<Duration>,
    passed: u32,
    failed: u32,
}

/// Update of a check's state after a run.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CheckUpdate {
    /// Report this result to the registry.
    Tell(Outcome),
    /// The threshold is not reached: the status does not change.
    Wait,
    /// The check was removed or redefined.
    Stale,
}

/// All checks of this agent, by the time they are due.
#[derive(Debug, Default)]
pub struct Schedule {
    entries: HashMap<String, Entry>,
    due: BinaryHeap<Reverse<(Instant, Run)>>,
    numbers: u64,
}

impl Schedule {
    /// Schedules the checks of a starting agent. All run at once, since their last status predates
    /// the restart. Their second runs are spread over the interval.
    pub fn start(&mut self, local: &Local, now: Instant, rng: &mut impl RngExt) {
        self.update(local, now, rng);
        let mut due: Vec<_> = std::mem::take(&mut self.due).into_vec();
        for Reverse((at, run)) in &mut due {
            if let Some(entry) = self
                .entries
                .get_mut(&run.id)
                .filter(|e| !matches!(e.definition.kind, CheckKind::Ttl))
            {
                entry.second = Some(at.saturating_duration_since(now));
                *at = now;
            }
        }
        self.due = due.into();
    }

    /// Applies the current definitions. Returns the runs to abort, of checks that were removed or
    /// redefined.
    pub fn update(&mut self, local: &Local, now: Instant, rng: &mut impl RngExt) -> Vec<Run> {
        let mut stopped = Vec::new();
        self.entries.retain(|id, entry| {
            let stays = local.checks.get(id).is_some_and(|c| {
                Arc::ptr_eq(&c.definition, &entry.definition) || c.definition == entry.definition
            });
            if !stays {
                stopped.push(Run {
                    id: id.clone(),
                    number: entry.number,
                });
            }
            stays
        });

        for (id, check) in &local.checks {
            let definition = &check.definition;
            if self.entries.contains_key(id) {
                continue;
            }

            let first = match &definition.kind {
                CheckKind::Maintenance => continue,
                CheckKind::Alias { node, .. } if node.is_empty() || *node == check.check.node => {
                    continue;
                }
                CheckKind::Ttl => check.ttl_deadline.unwrap_or(now + definition.ttl),
                // A random time within the interval, so that checks defined together do not all run
                // at once.
                _ => now + interval(definition).mul_f64(rng.random_range(0.0..1.0)),
            };

            self.numbers += 1;
            let number = self.numbers;
            let entry = Entry {
                definition: definition.clone(),
                number,
                running: false,
                second: None,
                passed: 0,
                failed: 0,
            };
            self.entries.insert(id.clone(), entry);
            self.due.push(Reverse((
                first,
                Run {
                    id: id.clone(),
                    number,
                },
            )));
        }
        stopped
    }

    /// Makes a check due now, unless it is running. Returns whether the agent runs it at all.
    pub fn run_now(&mut self, id: &str, now: Instant) -> bool {
        let Some(entry) = self
            .entries
            .get(id)
            .filter(|e| !matches!(e.definition.kind, CheckKind::Ttl))
        else {
            return false;
        };
        if !entry.running {
            let run = Run {
                id: id.to_owned(),
                number: entry.number,
            };
            self.due.retain(|Reverse((_, due))| *due != run);
            self.due.push(Reverse((now, run)));
        }
        true
    }

    /// When the next check is due.
    pub fn next_wakeup(&self) -> Option<Instant> {
        self.due.peek().map(|Reverse((at, _))| *at)
    }

    /// The next check that is due. It counts as running until [`Schedule::finished`] or
    /// [`Schedule::again`].
    pub fn pop_due(&mut self, now: Instant) -> Option<(Run, Arc<CheckDefinition>)> {
        while self.due.peek().is_some_and(|Reverse((at, _))| *at <= now) {
            let Reverse((_, run)) = self.due.pop()?;
            if let Some(entry) = self.entries.get_mut(&run.id)
                && entry.number == run.number
                && !entry.running
            {
                entry.running = true;
                return Some((run, entry.definition.clone()));
            }
        }
        None
    }

    /// Schedules the next look at a TTL check.
    pub fn again(&mut self, run: Run, at: Instant) {
        if let Some(entry) = self
            .entries
            .get_mut(&run.id)
            .filter(|e| e.number == run.number)
        {
            entry.running = false;
            self.due.push(Reverse((at, run)));
        }
    }

    /// Records the end of a run and schedules the next one. Returns whether the status changes,
    /// according to the thresholds.
    pub fn finished(&mut self, run: Run, outcome: Outcome, now: Instant) -> CheckUpdate {
        let Some(entry) = self
            .entries
            .get_mut(&run.id)
            .filter(|e| e.number == run.number)
        else {
            return CheckUpdate::Stale;
        };
        entry.running = false;
        let next = entry
            .second
            .take()
            .unwrap_or_else(|| interval(&entry.definition));
        self.due.push(Reverse((now + next, run)));
        if outcome.status == Status::Critical {
            entry.passed = 0;
            entry.failed = entry.failed.saturating_add(1);
            let critical = entry.definition.failures_before_critical;
            let warning = match entry.definition.failures_before_warning {
                0 => critical,
                n => n,
            };
            return if entry.failed >= critical {
                CheckUpdate::Tell(outcome)
            } else if entry.failed >= warning {
                CheckUpdate::Tell(Outcome {
                    status: Status::Warning,
                    ..outcome
                })
            } else {
                CheckUpdate::Wait
            };
        }

        entry.failed = 0;
        entry.passed = entry.passed.saturating_add(1);
        if entry.passed >= entry.definition.success_before_passing {
            CheckUpdate::Tell(outcome)
        } else {
            CheckUpdate::Wait
        }
    }

    /// Number of scheduled checks.
    pub fn len(&self) -> usize {
        self.entries.len()
    }

    /// Whether no check is scheduled.
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }
}

fn interval(definition: &CheckDefinition) -> Duration {
    if definition.interval.is_zero() {
        ALIAS_INTERVAL
    } else {
        definition.interval
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::disallowed_methods, reason = "tests start from the present")]

    use rand::SeedableRng;
    use rand::rngs::StdRng;

    use super::*;
    use crate::registry::state::State;
    use crate::registry::{CheckTls, Policy, Source};

    const SECOND: Duration = Duration::from_secs(1);

    fn tcp(id: &str) -> CheckDefinition {
        CheckDefinition {
            id: id.into(),
            name: id.into(),
            interval: 10 * SECOND,
            kind: CheckKind::Tcp {
                address: "a:1".into(),
                tls: CheckTls::default(),
            },
            ..CheckDefinition::default()
        }
    }

    fn state(checks: impl IntoIterator<Item = CheckDefinition>, now: Instant) -> State {
        let mut state = State::new("n".into(), Policy::default());
        for check in checks {
            state.add_check(check, Source::Api, now).unwrap();
        }
        state
    }

    fn outcome(status: Status) -> Outcome {
        Outcome::new(status, "")
    }

    #[test]
    fn a_check_that_is_run_now_goes_on_at_its_interval() {
        let t0 = Instant::now();
        let state = state([tcp("a")], t0);
        let mut schedule = Schedule::default();
        schedule.update(state.local(), t0, &mut StdRng::seed_from_u64(3));
        assert!(
            schedule.run_now("a", t0) && schedule.run_now("a", t0) && !schedule.run_now("b", t0)
        );
        let (run, _) = schedule.pop_due(t0).unwrap();
        assert!(schedule.run_now("a", t0), "the run under way counts");
        assert_eq!(schedule.pop_due(t0 + 60 * SECOND), None);
        schedule.finished(run, outcome(Status::Passing), t0);
        assert_eq!(schedule.next_wakeup(), Some(t0 + 10 * SECOND));
        assert!(schedule.pop_due(t0 + 10 * SECOND).is_some() && schedule.next_wakeup().is_none());
    }

    #[test]
    fn a_hundred_checks_do_not_run_together() {
        let t0 = Instant::now();
        let state = state((0..100).map(|i| tcp(&i.to_string())), t0);
        let mut schedule = Schedule::default();
        schedule.update(state.local(), t0, &mut StdRng::seed_from_u64(3));
        for second in 1..=10u32 {
            let n = std::iter::from_fn(|| schedule.pop_due(t0 + second * SECOND)).count();
            assert!((1..30).contains(&n), "second {second}: {n}");
        }
    }

    #[test]
    fn after_a_start_all_run_at_once_and_then_apart() {
        let t0 = Instant::now();
        let ttl = CheckDefinition {
            name: "t".into(),
            ttl: 7 * SECOND,
            ..CheckDefinition::default()
        };
        let state = state((0..100).map(|i| tcp(&i.to_string())).chain([ttl]), t0);
        let mut schedule = Schedule::default();
        schedule.start(state.local(), t0, &mut StdRng::seed_from_u64(3));
        let first: Vec<_> = std::iter::from_fn(|| schedule.pop_due(t0))
            .map(|(run, _)| run)
            .collect();
        assert_eq!(
            first.len(),
            100,
            "a TTL is not over because the agent starts"
        );
        for run in first {
            schedule.finished(run, outcome(Status::Passing), t0);
        }
        for second in 1..=10u32 {
            let runs = std::iter::from_fn(|| schedule.pop_due(t0 + second * SECOND));
            let n = runs.filter(|(run, _)| run.id != "t").count();
            assert!((1..30).contains(&n), "second {second}: {n}");
        }
    }

    #[test]
    fn a_check_never_overlaps_itself_and_runs_an_interval_after_its_end() {
        let t0 = Instant::now();
        let state = state([tcp("a")], t0);
        let mut schedule = Schedule::default();
        let mut rng = StdRng::seed_from_u64(3);
        schedule.update(state.local(), t0, &mut rng);
        let (run, _) = schedule.pop_due(t0 + 10 * SECOND).unwrap();
        schedule.update(state.local(), t0, &mut rng);
        assert_eq!(schedule.pop_due(t0 + 1000 * SECOND), None);
        let end = t0 + 30 * SECOND;
        assert_eq!(
            schedule.finished(run, outcome(Status::Passing), end),
            CheckUpdate::Tell(outcome(Status::Passing))
        );
        assert_eq!(schedule.next_wakeup(), Some(end + 10 * SECOND));
    }

    #[test]
    fn what_is_removed_or_defined_anew_is_stopped_and_its_outcome_ignored() {
        let t0 = Instant::now();
        let mut state = state([tcp("a"), tcp("b"), tcp("c")], t0);
        let mut schedule = Schedule::default();
        let mut rng = StdRng::seed_from_u64(3);
        schedule.update(state.local(), t0, &mut rng);
        let runs: Vec<_> = std::iter::from_fn(|| schedule.pop_due(t0 + 10 * SECOND))
            .map(|(run, _)| run)
            .collect();
        state.remove_check("a");
        state
            .add_check(
                CheckDefinition {
                    interval: 5 * SECOND,
                    ..tcp("b")
                },
                Source::Api,
                t0,
            )
            .unwrap();
        let mut stopped = schedule.update(state.local(), t0, &mut rng);
        stopped.sort();
        assert_eq!(
            stopped.iter().map(|r| r.id.as_str()).collect::<Vec<_>>(),
            ["a", "b"]
        );
        for run in runs {
            let stale =
                schedule.finished(run.clone(), outcome(Status::Passing), t0) == CheckUpdate::Stale;
            assert_eq!(stale, run.id != "c");
        }
    }

    #[test]
    fn thresholds() {
        use Status::{Critical as C, Passing as P, Warning as W};
        let t0 = Instant::now();
        let check = CheckDefinition {
            success_before_passing: 2,
            failures_before_critical: 3,
            ..tcp("a")
        };
        let state = state([check], t0);
        let mut schedule = Schedule::default();
        schedule.update(state.local(), t0, &mut StdRng::seed_from_u64(3));

        let mut now = t0;
        for (step, (status, counts)) in [
            (P, false),
            (C, false),
            (P, false),
            (W, true),
            (C, false),
            (C, false),
            (C, true),
            (C, true),
            (P, false),
            (P, true),
        ]
        .into_iter()
        .enumerate()
        {
            now += 10 * SECOND;
            let (run, _) = schedule.pop_due(now).unwrap();
            let reported = schedule.finished(run, outcome(status), now) != CheckUpdate::Wait;
            assert_eq!(reported, counts, "step {step}");
        }
    }

    #[test]
    fn failures_warn_first() {
        use Status::{Critical as C, Passing as P, Warning as W};
        let t0 = Instant::now();
        let check = CheckDefinition {
            failures_before_warning: 2,
            failures_before_critical: 4,
            ..tcp("a")
        };
        let state = state([check], t0);
        let mut schedule = Schedule::default();
        schedule.update(state.local(), t0, &mut StdRng::seed_from_u64(3));
        let mut now = t0;
        for (step, (status, reported)) in [
            (C, None),
            (C, Some(W)),
            (C, Some(W)),
            (C, Some(C)),
            (C, Some(C)),
            (P, Some(P)),
            (C, None),
            (C, Some(W)),
        ]
        .into_iter()
        .enumerate()
        {
            now += 10 * SECOND;
            let (run, _) = schedule.pop_due(now).unwrap();
            let verdict = schedule.finished(run, outcome(status), now);
            assert_eq!(
                verdict,
                reported.map_or(CheckUpdate::Wait, |s| CheckUpdate::Tell(outcome(s))),
                "step {step}"
            );
        }
    }

    #[test]
    fn ttl_checks_wait_for_their_deadline() {
        let t0 = Instant::now();
        let ttl = CheckDefinition {
            name: "t".into(),
            ttl: 7 * SECOND,
            ..CheckDefinition::default()
        };
        let state = state([ttl], t0);
        let mut schedule = Schedule::default();
        schedule.update(state.local(), t0, &mut StdRng::seed_from_u64(3));
        assert_eq!(schedule.next_wakeup(), Some(t0 + 7 * SECOND));
        let (run, _) = schedule.pop_due(t0 + 7 * SECOND).unwrap();
        schedule.again(run, t0 + 9 * SECOND);
        assert_eq!(schedule.next_wakeup(), Some(t0 + 9 * SECOND));
    }
}
