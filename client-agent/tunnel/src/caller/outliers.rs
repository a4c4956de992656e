//! Lets failed connections move traffic, once a trial has confirmed them.
//!
//! A program's connection that fails or is slow only raises a suspicion, which starts [trials](super::trial)
//! at growing intervals. If a whole trial fails, the resolver ranks the target below every working one.
//! Any accepted connection ends the suspicion, and with it a trial that is under way. So one dead
//! instance moves nothing, and no program pays for finding the end of a fault.
//!
//! A row of a list that has no substitute is a suspect of its own, and leaves the list in the same way.
#![allow(
    clippy::disallowed_methods,
    reason = "reads the clock and draws random numbers"
)]

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use causeway_agent::resolver::runtime::Pool;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;

use super::trial::{Evidence, spread};
use super::{Inner, Tunnel};
use crate::carrier::outcome::Outcome;
use crate::frame::{Refusal, Target};
use crate::host::{Host, Row};
use crate::instances::Place;

/// The delay of the first trial after a refusal, in which other programs may get through. Each further
/// one doubles it, up to the limit.
const FIRST_TRIAL_DELAY: Duration = Duration::from_millis(250);
const MAX_TRIAL_DELAY: Duration = Duration::from_secs(16);
/// The head start of each connection of a trial. It is a part of the gap after a fault.
const HEAD_START: Duration = Duration::from_millis(200);

/// What has become of a program's connection.
#[derive(Debug, Clone, Copy)]
pub(super) enum Fate<'a> {
    Accepted,
    /// It began at this time, and has had no answer for longer than is usual.
    Slow(Instant),
    /// The flow to this target has found no instance.
    Failed(&'a Target, &'a Outcome),
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Suspect {
    Pool(Pool),
    /// One port of a row.
    Row(Host, u16),
}

struct Suspicion {
    trials: CancellationToken,
    next_trial: Instant,
    /// Whether a trial has failed.
    is_confirmed: bool,
}

/// The suspects. Each has a task that makes trials, and that removes it.
#[derive(Default)]
pub(super) struct Outliers(Mutex<BTreeMap<Suspect, Suspicion>>);

impl Outliers {
    /// The ports of the rows of a selection that refuse connections.
    pub(super) fn refusing_rows(&self, host: &Host) -> Vec<(Row, u16)> {
        let all = self.0.lock();
        let first = Suspect::Row(host.with_row(Some(Row::default())), 0);
        let mut found = Vec::new();
        for (suspect, suspicion) in all.range(first..) {
            let Suspect::Row(other, port) = suspect else {
                break;
            };
            let Some(row) = other.row() else {
                break;
            };
            if other.with_row(None) != *host {
                break;
            }
            if suspicion.is_confirmed {
                found.push((row.clone(), *port));
            }
        }
        found
    }
}

impl Tunnel {
    /// The time until the next trial of a pool whose connections fail. It is zero during a trial.
    pub fn until_trial(&self, pool: &Pool) -> Option<Duration> {
        let all = self.0.outliers.0.lock();
        let suspicion = all.get(&Suspect::Pool(pool.clone()))?;
        if !suspicion.is_confirmed {
            return None;
        }
        Some(
            suspicion
                .next_trial
                .saturating_duration_since(Instant::now()),
        )
    }
}

impl Inner {
    /// Records the fate of a program's connection to a port of a name.
    pub(super) fn record_connection(self: &Arc<Self>, host: &Host, port: u16, fate: Fate<'_>) {
        if matches!(fate, Fate::Accepted)
            && let Some(name) = self.state.lock().hosts.get_mut(&host.with_row(None))
        {
            name.accepted_at = Some(Instant::now());
        }
        // A success matters only if it can end a suspicion.
        if matches!(fate, Fate::Accepted) && self.outliers.0.lock().is_empty() {
            return;
        }
        if !self.uses.is_fallback(host) {
            return;
        }
        let Some((pool, places)) = self.pool_of(host) else {
            return;
        };
        // Another port may be closed while the service works, and so may an instance that is not healthy.
        if !places.iter().any(|place| place.port == port) {
            return;
        }

        let pool = Suspect::Pool(pool);
        let row = Suspect::Row(host.clone(), port);
        match fate {
            Fate::Accepted => {
                self.acquit(&pool);
                self.acquit(&row);
            }
            // Answers still arrive, so the line is only busy, and trials would add to its load.
            Fate::Slow(began) if self.accepted_at(host).is_some_and(|at| at > began) => {}
            Fate::Slow(_) => self.suspect(pool, host.with_row(None), Duration::ZERO),
            Fate::Failed(target, ended) => {
                let exports = self.exports_of(&host.datacenter).unwrap_or_default();
                let evidence = Evidence::of(ended.clone(), target, &exports);
                if !matches!(self.weigh(host, evidence), Evidence::Failed(_)) {
                    return;
                }
                self.suspect(pool, host.with_row(None), FIRST_TRIAL_DELAY);
                if host.row().is_some() && is_of_instance(ended) {
                    self.suspect(row, host.clone(), FIRST_TRIAL_DELAY);
                }
            }
        }
    }

    /// When any row of a name has last accepted a TCP connection.
    fn accepted_at(&self, host: &Host) -> Option<Instant> {
        let state = self.state.lock();
        state.hosts.get(&host.with_row(None))?.accepted_at
    }

    /// Counts a refusal at a UDP port as a failure if the name has accepted TCP before, since many
    /// services use one port for both protocols.
    fn weigh(&self, host: &Host, evidence: Evidence) -> Evidence {
        let uses_tcp = self.accepted_at(host).is_some();
        match evidence {
            Evidence::OnlyUdp(ended) if uses_tcp => Evidence::Failed(ended),
            other => other,
        }
    }

    /// The pool of a name, and the healthy instances that the name leads to, in random order.
    fn pool_of(&self, host: &Host) -> Option<(Pool, Vec<Place>)> {
        let planned = self.selected(host)?.planned(&self.parts.resolver);
        let target = planned.target.as_ref().ok()?;
        if !target.matcher.selector().port_name.is_empty() {
            return None;
        }
        let mut places = planned.draw_places(&self.parts.views, "", &mut rand::rng());
        places.retain(|place| host.row().is_none_or(|row| row.node == place.node));
        Some((Pool::of(target), places))
    }

    /// Starts the trials of a suspect, unless it has some. `host`: the name through which they go.
    fn suspect(self: &Arc<Self>, suspect: Suspect, host: Host, delay: Duration) {
        let mut all = self.outliers.0.lock();
        all.entry(suspect).or_insert_with_key(|suspect| {
            let trials = self.stop.child_token();
            let next_trial = Instant::now() + delay;
            let run = self
                .clone()
                .make_trials(suspect.clone(), host, trials.clone());
            let run = async move {
                sleep_until(next_trial).await;
                run.await;
            };
            self.tasks
                .spawn(trials.clone().run_until_cancelled_owned(run));
            Suspicion {
                trials,
                next_trial,
                is_confirmed: false,
            }
        });
    }

    /// Ends a suspicion and its trials. A suspect that was confirmed gets traffic again.
    fn acquit(&self, suspect: &Suspect) {
        let mut all = self.outliers.0.lock();
        let Some(suspicion) = all.remove(suspect) else {
            return;
        };
        suspicion.trials.cancel();
        if !suspicion.is_confirmed {
            return;
        }
        match suspect {
            Suspect::Pool(pool) => self.parts.resolver.set_failure(pool, None),
            Suspect::Row(host, port) => {
                drop(all);
                tracing::info!(%host, port, "an instance no longer refuses connections");
                self.renew_lists(host);
            }
        }
    }

    /// Applies a trial that has failed, unless a connection was accepted meanwhile.
    fn confirm(&self, suspect: &Suspect, trials: &CancellationToken, ended: &Outcome) {
        let mut all = self.outliers.0.lock();
        let Some(suspicion) = all.get_mut(suspect) else {
            return;
        };
        if trials.is_cancelled() {
            return;
        }
        let was_confirmed = std::mem::replace(&mut suspicion.is_confirmed, true);
        let reason = ended.reason().unwrap_or_default();
        match suspect {
            Suspect::Pool(pool) => self.parts.resolver.set_failure(pool, Some(reason)),
            Suspect::Row(..) if was_confirmed => {}
            Suspect::Row(host, port) => {
                drop(all);
                tracing::warn!(%host, port, reason, "an instance refuses connections; lists leave it out");
                self.renew_lists(host);
            }
        }
    }

    /// Wakes the blocking queries that list a row.
    fn renew_lists(&self, row: &Host) {
        self.view_version.invalidate();
        if let Some(name) = self.state.lock().hosts.get(row) {
            name.version.invalidate();
        }
    }

    /// Connects to a suspect until that succeeds, or until nothing is left to connect to.
    async fn make_trials(self: Arc<Self>, suspect: Suspect, host: Host, trials: CancellationToken) {
        let mut delay = FIRST_TRIAL_DELAY;
        loop {
            let exports = self.exports_of(&host.datacenter).unwrap_or_default();
            let targets = self.trial_targets(&suspect, &host);
            let evidence = self
                .make_trial(&host.datacenter, &exports, &targets, HEAD_START)
                .await;
            match evidence.map(|evidence| self.weigh(&host, evidence)) {
                None | Some(Evidence::Accepted | Evidence::OnlyUdp(_)) => {
                    return self.acquit(&suspect);
                }
                // A fault of the path is not the row's.
                Some(Evidence::Failed(ended))
                    if matches!(suspect, Suspect::Pool(_)) || is_of_instance(&ended) =>
                {
                    self.confirm(&suspect, &trials, &ended);
                }
                Some(Evidence::Failed(_) | Evidence::Inconclusive(_)) => {}
            }

            delay = MAX_TRIAL_DELAY.min(2 * delay);
            let at = Instant::now() + delay.mul_f64(0.75 + rand::random::<f64>() / 4.0);
            if let Some(suspicion) = self.outliers.0.lock().get_mut(&suspect) {
                suspicion.next_trial = at;
            }
            sleep_until(at).await;
        }
    }

    /// The flows of the next trial. There are none if the name is gone, or stands for another pool by now.
    fn trial_targets(&self, suspect: &Suspect, host: &Host) -> Vec<Target> {
        let Some((pool, mut places)) = self.pool_of(host) else {
            return Vec::new();
        };
        match suspect {
            Suspect::Pool(suspected) if *suspected != pool => return Vec::new(),
            Suspect::Pool(_) => {
                let refusing = self.outliers.refusing_rows(host);
                // Instances that are known to refuse come last.
                places.sort_by_cached_key(|place| {
                    refusing
                        .iter()
                        .any(|(row, port)| row.node == place.node && *port == place.port)
                });
            }
            Suspect::Row(_, port) => places.retain(|place| place.port == *port),
        }
        spread(places, |port| {
            let mut target = self.destination(host, port, false)?.ok()?;
            target.is_trial = true;
            Some(target)
        })
    }
}

/// Whether the other datacenter has tried an instance, in vain.
fn is_of_instance(ended: &Outcome) -> bool {
    matches!(ended, Outcome::Refused(Refusal::NoInstance(_), _))
}
