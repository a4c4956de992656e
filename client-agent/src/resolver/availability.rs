//! Says how available a target is. Failures, drains, shares, `resolve` and `what-if` all use
//! [`assess`], so that a rehearsal goes where the outage will go. The result is the same for all
//! callers. [`super::Steering`] then keeps each one from the targets that it cannot reach.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use causeway_proto::catalog::ServiceHealth;
use causeway_proto::findings::ROLE_KEY;

use super::{KnownDatacenter, Plan, Target};
use crate::views::ServiceView;
use crate::views::view::STREAM_TIMEOUT;

/// The longest probation, in periods of the hysteresis.
const MAX_PROBATION: u32 = 7;
/// The time without a path failure after which the earlier ones are forgotten, in the same periods.
const PATH_FAILURE_MEMORY: u32 = 30;

/// Availability of a service in a target, from worst to best.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Availability {
    /// Nothing is known yet, or no instance qualifies.
    No,
    /// An instance qualifies, but this agent's connections through the gateways do not reach it.
    Failing,
    /// An instance qualified when the target was last reachable and had a leader.
    Old,
    /// An instance qualifies, but the path to it has failed repeatedly, and works only since a moment.
    Recovering,
    /// An instance qualifies, but an operator has drained the target.
    Drained,
    /// An instance qualifies.
    Yes,
}

/// What an agent knows of a target.
#[derive(Debug, Clone)]
pub struct Snapshot {
    pub view: Arc<ServiceView>,
    /// Whether the view's instances are recent enough to rely on; see [`trusted_age`].
    pub is_current: bool,
    /// Whether connections to those instances fail.
    pub is_failing: bool,
}

impl Snapshot {
    /// A target to which no connection has failed.
    pub fn of(view: Arc<ServiceView>, is_current: bool) -> Self {
        Self {
            view,
            is_current,
            is_failing: false,
        }
    }
}

/// The age below which a view that is not confirmed still counts as current. A broken or silent stream
/// says nothing about its target, so this leaves the time to notice it, and to subscribe at another
/// server. Elections are shorter, too.
///
/// If connections to a preferred target fail as well, the agent is probably cut off from all of them.
/// Programs should then not try one after the other.
pub fn trusted_age(follows_a_failure: bool) -> Duration {
    STREAM_TIMEOUT * if follows_a_failure { 1 } else { 2 }
}

/// The state of one target.
#[derive(Debug, Clone)]
pub struct Assessment {
    pub target: Arc<Target>,
    /// `None`: its view has no content yet.
    pub availability: Option<Availability>,
    /// See [`Plan::strength`].
    pub(super) strength: f64,
    /// Whether its datacenter has a link, so that connections may work although its view is old.
    is_linked: bool,
    /// Whether it has instances that would qualify if they were healthy, and none that is. The standby
    /// of a role does not count.
    pub is_down: bool,
    /// The default port of one qualifying instance in another datacenter.
    pub port: Option<u16>,
}

impl Assessment {
    /// Whether connections to it work, or may work although its instances are old.
    pub(super) fn may_work(&self) -> bool {
        self.availability > Some(Availability::Old)
            || self.availability == Some(Availability::Old) && self.is_linked
    }
}

/// Judges a target. `has_last_resort`: whether failing local instances answer if nothing else does.
pub(super) fn assess(
    plan: &Plan,
    datacenters: &[KnownDatacenter],
    target: Arc<Target>,
    snapshot: Option<&Snapshot>,
    has_last_resort: bool,
) -> Assessment {
    let datacenter = &target.id.datacenter;
    let is_linked = datacenters
        .iter()
        .all(|known| known.linked || known.datacenter != *datacenter);
    let strength = snapshot.map_or(0.0, |snapshot| plan.strength(&target, &snapshot.view));
    let availability = snapshot.map(|snapshot| {
        // The servers of the agent's own datacenter may be down while its services are healthy.
        let is_old = !(plan.is_own(datacenter) || snapshot.is_current && is_linked);
        // A failing instance here is a better guess than one that cannot be reached.
        if strength <= 0.0 || is_old && has_last_resort {
            Availability::No
        } else if snapshot.is_failing {
            Availability::Failing
        } else if is_old {
            Availability::Old
        } else if plan.kept_percent(&target).is_some() {
            Availability::Drained
        } else {
            Availability::Yes
        }
    });
    let mut port = None;
    if let Some(snapshot) = snapshot
        && !plan.is_own(datacenter)
        && let Some(first) = target.select(&snapshot.view).next()
        && let Some(service) = &first.instance.service
    {
        port = u16::try_from(service.port).ok().filter(|port| *port > 0);
    }
    let should_serve = |one: &Arc<ServiceHealth>| {
        target.matcher.check_scope(datacenter, one).is_ok()
            && one
                .service
                .iter()
                .all(|service| !service.meta.contains_key(ROLE_KEY))
    };
    Assessment {
        is_down: strength <= 0.0
            && snapshot.is_some_and(|snapshot| snapshot.view.instances.iter().any(should_serve)),
        port,
        target,
        availability,
        strength,
        is_linked,
    }
}

/// The recent failures of the path to one target. A path has failed while the target is
/// [`Availability::Failing`] or [`Availability::Old`].
#[derive(Debug, Clone)]
struct PathFailures {
    count: u32,
    /// When the path was last seen broken.
    last: Instant,
    /// Since when it has worked; `None`: it does not.
    works_since: Option<Instant>,
}

/// Trusts a path that keeps failing later each time. The first path failure costs nothing, and the
/// next ones cost one, three and seven periods of the hysteresis.
#[derive(Debug, Clone)]
pub(super) struct Probation<T>(BTreeMap<T, PathFailures>);

impl PathFailures {
    /// The end of the probation of a path that began to work at `since`.
    fn end(&self, since: Instant, hysteresis: Duration) -> Instant {
        let periods = 2_u32.saturating_pow(self.count - 1) - 1;
        since + hysteresis * periods.min(MAX_PROBATION)
    }
}

impl<T> Default for Probation<T> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}

impl<T: Clone + Ord> Probation<T> {
    /// The end of a target's last probation, if its path works.
    pub(super) fn end(&self, target: &T, hysteresis: Duration) -> Option<Instant> {
        let failures = self.0.get(target)?;
        Some(failures.end(failures.works_since?, hysteresis))
    }

    /// Records the availability of a target. Returns the end of its probation, if it is on one.
    pub(super) fn observe(
        &mut self,
        now: Instant,
        hysteresis: Duration,
        target: &T,
        availability: Availability,
    ) -> Option<Instant> {
        let is_broken = matches!(availability, Availability::Failing | Availability::Old);
        let Some(failures) = self.0.get_mut(target) else {
            if is_broken {
                let first = PathFailures {
                    count: 1,
                    last: now,
                    works_since: None,
                };
                self.0.insert(target.clone(), first);
            }
            return None;
        };
        let is_forgotten = now >= failures.last + hysteresis * PATH_FAILURE_MEMORY;
        if is_forgotten && failures.works_since.is_some() {
            self.0.remove(target);
            return self.observe(now, hysteresis, target, availability);
        }
        if is_broken {
            // A failure during the probation does not count, because that probation was long enough.
            if let Some(since) = failures.works_since
                && now >= failures.end(since, hysteresis)
            {
                failures.count += 1;
            }
            failures.last = now;
            failures.works_since = None;
            return None;
        }
        if availability == Availability::No {
            return None;
        }
        if failures.works_since.is_none() {
            failures.last = now;
        }
        let since = *failures.works_since.get_or_insert(now);
        let end = failures.end(since, hysteresis);
        (now < end).then_some(end)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The path is broken for 4 of every 19 seconds, and later works for good.
    #[test]
    #[allow(clippy::disallowed_methods, reason = "any instant does")]
    fn a_path_that_keeps_failing_is_trusted_later_each_time() {
        let (start, hysteresis) = (Instant::now(), Duration::from_secs(10));
        let mut probation = Probation::default();
        let mut is_trusted = |second: u64, is_broken: bool| {
            let availability = if is_broken {
                Availability::Old
            } else {
                Availability::Yes
            };
            let now = start + Duration::from_secs(second);
            let end = probation.observe(now, hysteresis, &"dc2", availability);
            !is_broken && end.is_none()
        };
        let trusted_seconds = Vec::from_iter((0..6).map(|cycle| {
            let seconds = (0..19).filter(|second| is_trusted(cycle * 19 + second, *second < 4));
            seconds.count()
        }));
        assert_eq!(trusted_seconds, [15, 5, 0, 0, 0, 0]);
        assert_eq!(
            [128, 129].map(|second| is_trusted(second, false)),
            [false, true]
        );

        // Five quiet minutes forget the path failures.
        assert!(!is_trusted(500, true) && is_trusted(501, false));
    }
}
