//! Starts a new choice where it would be if the agent had followed the service all along, so that
//! all agents return from a failover together.

use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use causeway_util::clock::unix_ms;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::{FIRST_LOOKUP_TIMEOUT, Inner, RPC_TIMEOUT};
use crate::resolver::machine::Machine;
use crate::resolver::recovery::{healthy_since, last_recovery};
use crate::resolver::{Plan, Target, TargetId};
use crate::views::ServiceView;

/// Upper bound on the concurrent reads of the journal.
const MAX_REPLAYS: usize = 64;

fn age(time_ms: u64) -> Duration {
    Duration::from_millis(unix_ms(SystemTime::now()).saturating_sub(time_ms))
}

/// A target that can serve.
struct Healthy {
    target: Arc<Target>,
    view: Arc<ServiceView>,
    /// Whether it may have been healthy for less than the hysteresis.
    is_young: bool,
    has_leader: bool,
}

impl Inner {
    /// The healthy targets with open views, in the order of preference.
    fn healthy_targets(&self, plan: &Plan) -> Vec<Healthy> {
        let (fallbacks, _) = plan.fallbacks(&self.datacenters.load().list);
        let healthy = |target: Arc<Target>| {
            let live = self.cached_view(&target)?;
            // Without a server, there is no journal to ask.
            let is_young = age(healthy_since(&target, &live.value)?) < plan.hysteresis && live.up;
            let can_serve = plan.kept_percent(&target).is_none()
                && (live.up || plan.is_own(&target.id.datacenter));
            can_serve.then_some(Healthy {
                target,
                has_leader: live.up && !live.behind,
                view: live.value,
                is_young,
            })
        };
        std::iter::once(plan.first.clone())
            .chain(fallbacks.into_iter().map(|fallback| fallback.target))
            .filter_map(healthy)
            .collect()
    }

    /// Whether the first decision of a plan needs [`Inner::resume`].
    pub(super) fn may_have_just_recovered(&self, plan: &Plan) -> bool {
        self.healthy_targets(plan)
            .first()
            .is_some_and(|best| best.is_young)
    }

    /// The time of a target's recovery, if the hysteresis has not passed since.
    async fn recovered_at(&self, plan: &Plan, one: &Healthy) -> Option<Instant> {
        if !one.is_young {
            return None;
        }
        let TargetId {
            datacenter,
            service,
            ..
        } = &one.target.id;
        let changes = self
            .views
            .history(
                (datacenter, service),
                one.has_leader,
                Instant::now() + RPC_TIMEOUT,
            )
            .await;
        let changes = changes.inspect_err(|error| {
            tracing::debug!(%service, %datacenter, %error, "cannot read when a service recovered; using it at once");
        }).ok()?;
        let recovery = last_recovery(&one.target, &one.view, &changes)?;
        // A new rule must not move lookups because of an outage that was over before.
        if plan.is_own(datacenter) && recovery.index < plan.rule_index {
            return None;
        }
        Instant::now()
            .checked_sub(Some(age(recovery.time_ms)).filter(|age| *age < plan.hysteresis)?)
    }

    /// Gives the choice of a plan its history. A lookup waits only briefly for that, since it has an
    /// answer already.
    pub(super) async fn resume(self: &Arc<Self>, plan: Arc<Plan>, deadline: Instant) {
        if !self.may_have_just_recovered(&plan) {
            return;
        }
        if let Some(done) = self.start_replay(plan) {
            let left = deadline.saturating_duration_since(Instant::now());
            let _ = timeout((left / 2).min(FIRST_LOOKUP_TIMEOUT), done.cancelled()).await;
        }
    }

    /// Starts the one task that serves all lookups of a request; `None`: too many are running.
    fn start_replay(self: &Arc<Self>, plan: Arc<Plan>) -> Option<CancellationToken> {
        let mut resuming = self.resuming.lock();
        if resuming.contains_key(&plan.request) || resuming.len() >= MAX_REPLAYS {
            return resuming.get(&plan.request).cloned();
        }
        let done = CancellationToken::new();
        resuming.insert(plan.request.clone(), done.clone());

        let (inner, guard) = (self.clone(), done.clone().drop_guard());
        self.tasks.spawn(async move {
            let found = inner.stop.run_until_cancelled(inner.replay(&plan)).await;
            if let Some(machine) = found.flatten() {
                let (choice, _) = inner.choice_for(plan.clone(), Instant::now());
                if choice.plan.fails_over_like(&plan) {
                    *choice.machine.lock() = machine;
                    choice.control.invalidate();
                }
            }
            inner.resuming.lock().remove(&plan.request);
            drop(guard);
        });
        Some(done)
    }

    /// The machine for a new choice; `None`: no target waits for the hysteresis.
    async fn replay(&self, plan: &Plan) -> Option<Machine<TargetId>> {
        let id = |one: &Healthy| Some(one.target.id.clone()).filter(|id| *id != plan.first.id);

        let best = self.healthy_targets(plan).into_iter().next()?;
        let mut waiting = vec![(id(&best), self.recovered_at(plan, &best).await?)];
        self.query_fallbacks(plan, Instant::now() + RPC_TIMEOUT)
            .await;
        let mut others = self.healthy_targets(plan);
        others.retain(|one| one.target.id != best.target.id);
        for one in others {
            match self.recovered_at(plan, &one).await {
                Some(at) => waiting.push((id(&one), at)),
                None => return Some(Machine::resumed(id(&one), waiting.into_iter().collect())),
            }
        }
        // All were down, so the first one to recover has taken the lookups.
        let (current, _) = waiting.iter().min_by_key(|(_, at)| *at)?.clone();
        Some(Machine::resumed(current, waiting.into_iter().collect()))
    }
}
