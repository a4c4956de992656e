//! Lets failed connections move traffic. After a few consecutive failures to reach the instances of a
//! fallback, the resolver ranks it below every working target.
//!
//! The first failure starts trials: connections of the agent's own, at growing intervals. They confirm
//! the failure even if programs connect rarely, and they find its end, so that no program pays for
//! that. Any accepted connection ends the trials.
#![allow(
    clippy::disallowed_methods,
    reason = "reads the clock and draws random numbers"
)]

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use causeway_agent::resolver::runtime::Pool;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep_until, timeout};
use tokio_util::sync::CancellationToken;

use super::dial::{first_answer, path_error};
use super::selected::Planned;
use super::{Inner, Tunnel};
use crate::carrier::flow_task::OPEN_TIMEOUT;
use crate::carrier::outcome::Outcome;
use crate::carrier::stream::{StreamError, TunnelStream};
use crate::flow::Flow;
use crate::frame::{FlowId, Frame, Refusal, Target};
use crate::host::Host;

/// The number of consecutive failures at which a target is failing.
const MAX_FAILURES: u32 = 3;
/// The number of failures for which a trial counts, since it may reach any instance.
const TRIAL_WEIGHT: u32 = 2;
/// The delay of the first trial. Each further one doubles it, up to the limit.
const FIRST_TRIAL_DELAY: Duration = Duration::from_millis(250);
const MAX_TRIAL_DELAY: Duration = Duration::from_secs(16);

/// The maximum number of connections in one trial, each to other instances.
pub(super) const MAX_TRIAL_CONNECTIONS: usize = 3;

/// Consecutive failures of connections to one pool.
struct Streak {
    failures: u32,
    trials: CancellationToken,
    next_trial: Instant,
}

/// The pools whose last connection has failed. Each has a task that makes trials, and that removes it.
#[derive(Default)]
pub(super) struct Outliers(Mutex<BTreeMap<Pool, Streak>>);

impl Tunnel {
    /// The time until the next trial of a pool whose connections fail. It is zero during a trial.
    pub fn until_trial(&self, pool: &Pool) -> Option<Duration> {
        let at = self.0.outliers.0.lock().get(pool)?.next_trial;
        Some(at.saturating_duration_since(Instant::now()))
    }
}

impl Inner {
    /// Records whether a program's connection to a port of a name was accepted.
    pub(super) fn record_connection(self: &Arc<Self>, host: &Host, port: u16, error: Option<&str>) {
        if error.is_none() && self.outliers.0.lock().is_empty() || !self.uses.is_fallback(host) {
            return;
        }
        let Some(selected) = self.selected(host) else {
            return;
        };
        let planned = selected.planned(&self.parts.resolver);
        // Another port may be closed while the service works.
        let ports = planned.draw_ports(&self.parts.views, "", &mut rand::rng());
        if let Ok(target) = &planned.target
            && target.matcher.selector().port_name.is_empty()
            && ports.contains(&port)
        {
            // The other rows may work, which only a trial shows.
            let weight = u32::from(host.row().is_none());
            self.record(&Pool::of(target), &host.with_row(None), error, weight);
        }
    }

    fn record(self: &Arc<Self>, pool: &Pool, host: &Host, error: Option<&str>, weight: u32) {
        let mut all = self.outliers.0.lock();
        let Some(error) = error else {
            if let Some(streak) = all.remove(pool) {
                streak.trials.cancel();
                self.parts.resolver.set_failure(pool, None);
            }
            return;
        };
        let streak = all.entry(pool.clone()).or_insert_with(|| {
            let trials = self.stop.child_token();
            let run = self.clone().make_trials(pool.clone(), host.clone());
            self.tasks
                .spawn(trials.clone().run_until_cancelled_owned(run));
            Streak {
                failures: 0,
                trials,
                next_trial: Instant::now(),
            }
        });
        streak.failures = streak.failures.saturating_add(weight);
        if streak.failures >= MAX_FAILURES {
            self.parts.resolver.set_failure(pool, Some(error));
        }
    }

    /// Connects to a pool until that succeeds, or until nothing is left to connect to.
    async fn make_trials(self: Arc<Self>, pool: Pool, host: Host) {
        let mut delay = FIRST_TRIAL_DELAY;
        loop {
            let at = Instant::now() + delay.mul_f64(0.75 + rand::random::<f64>() / 4.0);
            if let Some(streak) = self.outliers.0.lock().get_mut(&pool) {
                streak.next_trial = at;
            }
            sleep_until(at).await;
            delay = MAX_TRIAL_DELAY.min(2 * delay);
            let ports = self.trial_ports(&pool, &host);
            if ports.is_empty() {
                return self.record(&pool, &host, None, 0);
            }
            let targets = ports
                .into_iter()
                .filter_map(|port| self.destination(&host, port, false)?.ok());
            match self.make_trial(&host.datacenter, targets).await {
                Some(Ok(())) => self.record(&pool, &host, None, 0),
                Some(Err(ended)) if path_error(&ended).is_some() => {
                    self.record(&pool, &host, path_error(&ended), TRIAL_WEIGHT);
                }
                _ => {}
            }
        }
    }

    /// The ports of the healthy instances, in random order. There are none if the name is gone, or
    /// stands for another pool by now.
    fn trial_ports(&self, pool: &Pool, host: &Host) -> Vec<u16> {
        let planned = self
            .selected(host)
            .map(|it| it.planned(&self.parts.resolver));
        let is_same = |it: &Arc<Planned>| {
            it.target
                .as_ref()
                .is_ok_and(|target| Pool::of(target) == *pool)
        };
        let planned = planned.filter(is_same);
        let drawn = planned.map(|it| it.draw_ports(&self.parts.views, "", &mut rand::rng()));
        let mut seen = BTreeSet::new();
        drawn
            .into_iter()
            .flatten()
            .filter(|port| seen.insert(*port))
            .collect()
    }

    /// Tries a few instances, since one may be dead while its check still passes. `None`: there is none.
    pub(super) async fn make_trial(
        &self,
        datacenter: &str,
        mut targets: impl Iterator<Item = Target>,
    ) -> Option<Result<(), Outcome>> {
        let (mut target, mut tries) = (targets.next()?, 0);
        loop {
            let mut holder = None;
            let Err(ended) = self
                .try_connection(datacenter, &target, |node| holder = Some(node))
                .await
            else {
                return Some(Ok(()));
            };
            tries += 1;
            let may_retry = tries < MAX_TRIAL_CONNECTIONS
                && matches!(ended, Outcome::Refused(Refusal::NoInstance, _));
            match holder {
                Some(node) if may_retry => target.avoided_nodes.push(node),
                _ => match targets.next().filter(|_| may_retry) {
                    Some(next) => target = next,
                    None => return Some(Err(ended)),
                },
            }
        }
    }

    /// Opens a flow and aborts it at once. `holder` gets the node that has refused it.
    async fn try_connection(
        &self,
        datacenter: &str,
        target: &Target,
        mut holder: impl FnMut(String),
    ) -> Result<(), Outcome> {
        let mut error = StreamError::NoGateway("none is a live member".to_owned());
        for gateway in (self.parts.gateways)() {
            let first = Frame::Open(FlowId(rand::random()), target.clone(), Flow::new(0).open());
            let mut stream = TunnelStream::open(&gateway, datacenter, &target.service, &first);
            stream.send_now(&Frame::Reset);
            let answer = first_answer(&mut stream, &mut holder).await;
            let has_arrived = stream.incoming.is_answered();
            if matches!(answer, Ok(Ok(_))) || answer.is_err() && has_arrived {
                // The other end keeps a flow whose stream is dropped, so this reads until it has closed.
                let drain = async move {
                    while stream.incoming.next().await.is_ok() {}
                    drop(stream);
                };
                let drain = self.stop.clone().run_until_cancelled_owned(drain);
                self.tasks.spawn(timeout(OPEN_TIMEOUT, drain));
            }
            error = match answer {
                Ok(answer) => return answer.map(drop),
                Err(error) => error,
            };
            // The gateways have done their part, so another one would change nothing.
            if has_arrived {
                break;
            }
        }
        Err(Outcome::unconnected(Some(error)))
    }
}
