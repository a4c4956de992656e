//! Replicates key prefixes on the leader, and reports their state.
#![allow(
    clippy::disallowed_methods,
    reason = "reads the clock for lag and pauses, and asks other datacenters"
)]

use std::collections::BTreeMap;
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use causeway_proto::command::{Command, Outcome, command};
use causeway_proto::jobs::Job;
use causeway_proto::kv::kv_client::KvClient;
use causeway_proto::kv::{Entry, ListRequest};
use causeway_proto::meta::{Meta, ResponseMeta};
use causeway_proto::rejection::Reason;
use causeway_proto::status::status_client::StatusClient;
use causeway_proto::status::{Replication, ReplicationReply, ReplicationRequest};
use causeway_util::clock::millis;
use causeway_util::series::Series;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;
use tokio::time::{Instant, timeout};
use tonic::Status;

use super::ReplicatedPrefix;
use super::changes::changes;
use super::loops::{Trace, overlap, trace};
use crate::continuity::{Continuity, is_hold};
use crate::gateways::Gateways;
use crate::gateways::client::client;
use crate::replicate::follower::{Follower, Round, blocking_read};

/// Timeout of a blocking query at the source. So the lag of an identical copy stays below this.
const BLOCKING_QUERY_WAIT: Duration = Duration::from_secs(5);
/// Additional time for the response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
/// Interval of the search for replication loops.
const LOOP_SEARCH_INTERVAL: Duration = Duration::from_secs(5);
/// Upper bound on the datacenters asked in one search.
const MAX_SEARCHED_DATACENTERS: usize = 32;
/// Advice for a replication without a token.
const TOKEN_HINT: &str = "acl.tokens.replication is sent to the primary datacenter only: where \
                          the source has access control, set kv_replication.token to a token of \
                          it with key_prefix read and operator read";

#[derive(Debug, Clone, Default)]
struct Report {
    state: &'static str,
    error: String,
    index: u64,
    synced: Option<Instant>,
    keys: u64,
    written: u64,
    deleted: u64,
    /// The gauges of its lag and of its index, which end with the replication.
    series: Option<Arc<[Series; 2]>>,
}

#[derive(Debug)]
struct Inner {
    prefixes: watch::Sender<Arc<Vec<ReplicatedPrefix>>>,
    reports: Mutex<BTreeMap<ReplicatedPrefix, Report>>,
}

/// The replicated prefixes, shared by the leader's task, the services and configuration reloads.
#[derive(Debug, Clone)]
pub struct ReplicatedPrefixes(Arc<Inner>);

impl ReplicatedPrefixes {
    pub fn new(prefixes: Vec<ReplicatedPrefix>) -> Self {
        Self(Arc::new(Inner {
            prefixes: watch::Sender::new(Arc::new(prefixes)),
            reports: Mutex::default(),
        }))
    }

    /// Replaces the prefixes. Keys that were copied below a removed one stay, as keys of this
    /// datacenter.
    pub fn set(&self, prefixes: Vec<ReplicatedPrefix>) {
        self.0.prefixes.send_if_modified(|current| {
            let changed = **current != prefixes;
            if changed {
                *current = Arc::new(prefixes);
            }
            changed
        });
    }

    fn reports(&self) -> MutexGuard<'_, BTreeMap<ReplicatedPrefix, Report>> {
        self.0.reports.lock()
    }

    /// The replication to whose target a write of this datacenter belongs. `tree`: the write
    /// affects all keys with this prefix.
    pub fn find(&self, key: &str, tree: bool) -> Option<ReplicatedPrefix> {
        let prefixes = self.0.prefixes.borrow();
        let prefix = prefixes.iter().find(|prefix| {
            key.starts_with(&prefix.target) || (tree && overlap(key, &prefix.target))
        })?;
        // A refused replication writes nothing, so it does not block writes.
        let idle = self
            .reports()
            .get(prefix)
            .is_some_and(|report| report.state == "loop");
        if idle {
            return None;
        }
        Some(prefix.clone())
    }

    /// State of each replication; beyond the configuration, only the leader knows it.
    pub fn status(&self, datacenter: &str) -> ReplicationReply {
        let prefixes = self.0.prefixes.borrow().clone();
        let reports = self.reports();
        let shown = |prefix: &ReplicatedPrefix| {
            let report = reports.get(prefix).cloned().unwrap_or_default();
            Replication {
                from: prefix.from.clone(),
                source: prefix.source.clone(),
                target: prefix.target.clone(),
                state: report.state.to_owned(),
                error: report.error,
                index: report.index,
                lag_ms: report.synced.map_or(0, |at| millis(at.elapsed())),
                keys: report.keys,
                written: report.written,
                deleted: report.deleted,
            }
        };
        ReplicationReply {
            datacenter: datacenter.to_owned(),
            copies: prefixes.iter().map(shown).collect(),
        }
    }
}

/// Whether calls to a datacenter get a token.
pub type HasToken = Arc<dyn Fn(&str) -> bool + Send + Sync>;

/// Replicates key prefixes while this server leads.
pub struct Replicator {
    pub copies: ReplicatedPrefixes,
    /// This server's store, and its knowledge of holds.
    pub continuity: Arc<Continuity>,
    /// Gateways to other datacenters.
    pub gateways: Gateways,
    /// Own datacenter.
    pub datacenter: String,
    /// Whether calls to a datacenter get a token if the prefix has none; `None`: access control is
    /// off.
    pub has_token_for: Option<HasToken>,
}

fn secret(prefix: &ReplicatedPrefix) -> Option<String> {
    prefix.token.get().map(str::to_owned)
}

impl Replicator {
    /// Whether calls of this prefix carry no token at all.
    fn lacks_token(&self, prefix: &ReplicatedPrefix) -> bool {
        prefix.token.get().is_none()
            && self
                .has_token_for
                .as_ref()
                .is_some_and(|has| !has(&prefix.from))
    }

    /// Runs while this server leads, until dropped. `propose` writes a command to the log. Reports
    /// each try to `duty`.
    pub async fn run<F>(&self, duty: &Job, propose: impl Fn(Command) -> F)
    where
        F: Future<Output = Result<Outcome, Status>>,
    {
        let mut prefixes = self.copies.0.prefixes.subscribe();
        loop {
            let current = prefixes.borrow_and_update().clone();
            self.copies.reports().clear();
            let follow = current
                .iter()
                .map(|prefix| self.follow(prefix, &current, duty, &propose));
            let follow = futures::future::join_all(follow);
            tokio::select! {
                biased;
                changed = prefixes.changed() => if changed.is_err() { return },
                _ = follow => if prefixes.changed().await.is_err() { return },
            }
        }
    }

    fn update_report(&self, prefix: &ReplicatedPrefix, change: impl FnOnce(&mut Report)) {
        let mut reports = self.copies.reports();
        let report = reports.entry(prefix.clone()).or_insert_with(|| Report {
            state: "starting",
            ..Report::default()
        });
        change(report);
        let lag = report
            .synced
            .map_or(f64::NAN, |at| at.elapsed().as_secs_f64());
        let labels = [("from", &prefix.from), ("prefix", &prefix.target)];
        let series = report.series.get_or_insert_with(|| {
            let names = [
                "causeway_replication_lag_seconds",
                "causeway_replication_index",
            ];
            Arc::new(names.map(|name| Series::new(name, &labels)))
        });
        series[0].set(lag);
        series[1].set(report.index as f64);
    }

    async fn follow<F>(
        &self,
        prefix: &ReplicatedPrefix,
        prefixes: &[ReplicatedPrefix],
        duty: &Job,
        propose: &impl Fn(Command) -> F,
    ) where
        F: Future<Output = Result<Outcome, Status>>,
    {
        // The checksum tells prefixes apart without showing the source the prefix that is used here.
        let checksum = crc32fast::hash(
            format!("{:?}", (&prefix.from, &prefix.source, &prefix.target)).as_bytes(),
        );
        let list = format!("keys {:.100} ({checksum:08x})", prefix.source);
        let follower = &Follower::new(&self.continuity, &self.gateways, &list, &prefix.from, None);
        let propose = &|command| async move {
            let late = || Reason::Deadline.status("writing the replicated keys timed out");
            timeout(RESPONSE_TIMEOUT, propose(command))
                .await
                .map_err(|_| late())?
        };
        self.update_report(prefix, |_| {});
        let lacks_token = self.lacks_token(prefix);
        if lacks_token {
            tracing::warn!(
                from = prefix.from,
                prefix = prefix.source,
                advice = TOKEN_HINT,
                "kv_replication has no token"
            );
        }

        // When a search last found no loop; `None`: it found one, or none has run.
        let searched = &Mutex::new(None::<Instant>);
        let round = |after| async move {
            if searched
                .lock()
                .is_none_or(|at| at.elapsed() >= LOOP_SEARCH_INTERVAL)
            {
                let found = self.find_loop(prefix, prefixes).await;
                *searched.lock() = found.is_none().then(Instant::now);
                if let Some(path) = found {
                    return Err(Reason::Refused.status(format!(
                        "replication loop for {} ({}): nothing is copied; remove one of the \
                         blocks from kv_replication",
                        prefix.target,
                        path.join(" <- ")
                    )));
                }
            }
            let result = self.replicate_once(follower, prefix, after, propose).await;
            result.map_err(|status| match Reason::from_status(&status) {
                Reason::Denied if lacks_token => {
                    Reason::Denied.status(format!("{} ({TOKEN_HINT})", status.message()))
                }
                _ => status,
            })
        };
        let report = |result: Result<&Round, &Status>| {
            let Err(status) = result else { return };
            let state = match Reason::from_status(status) {
                _ if searched.lock().is_none() => "loop",
                _ if is_hold(status) => "held",
                Reason::Denied => "refused",
                _ => "behind",
            };
            self.update_report(prefix, |report| {
                report.state = state;
                report.error = status.message().to_owned();
            });
        };
        follower.run(duty, propose, round, report).await;
    }

    /// Waits for a change of the source and applies it.
    async fn replicate_once<F>(
        &self,
        follower: &Follower<'_>,
        prefix: &ReplicatedPrefix,
        after: u64,
        propose: &impl Fn(Command) -> F,
    ) -> Result<Round, Status>
    where
        F: Future<Output = Result<Outcome, Status>>,
    {
        let meta = Meta {
            token: secret(prefix),
            ..blocking_read(&prefix.from, after, BLOCKING_QUERY_WAIT)
        };
        let list = ListRequest {
            prefix: prefix.source.clone(),
        };
        let answer = follower
            .gateways
            .call(
                &meta,
                BLOCKING_QUERY_WAIT + RESPONSE_TIMEOUT,
                list,
                client!(KvClient::list),
            )
            .await?;
        let at = ResponseMeta::from_response(&answer).index;
        let source: Vec<Entry> = answer.into_inner().entries;

        let received_at = Instant::now();
        let local = follower.store().state().kv_list(&prefix.target).0;
        let changes = changes(prefix, &source, &local);
        let rest = changes.throttle();
        if !changes.batches.is_empty() && after > 0 {
            self.update_report(prefix, |report| report.state = "behind");
        }

        for batch in changes.batches {
            follower.advance(propose).await?;
            let proposal = Command {
                call: None,
                command: Some(command::Command::Txn(batch)),
            };
            let outcome = propose(proposal).await?;
            let refused = outcome
                .txn
                .as_ref()
                .and_then(|txn| txn.errors.first())
                .map(|error| error.what.clone());
            let refused = refused.or_else(|| Some(outcome.error.clone()).filter(|e| !e.is_empty()));
            if let Some(what) = refused {
                return Err(
                    Reason::Refused.status(format!("cannot write the replicated keys: {what}"))
                );
            }
        }

        metrics::counter!("causeway_replication_writes_total", "from" => prefix.from.clone(), "prefix" => prefix.target.clone())
            .increment(changes.set + changes.deleted);
        self.update_report(prefix, |report| {
            report.state = "in-sync";
            report.error = match changes.skipped {
                0 => String::new(),
                n => format!(
                    "skipped {n} keys that are too long or reserved under {:?}",
                    prefix.target
                ),
            };
            report.index = at;
            report.synced = Some(received_at);
            report.keys = source.len() as u64 - changes.skipped;
            report.written += changes.set;
            report.deleted += changes.deleted;
        });
        // The time spent on writing counts towards the delay.
        Ok(Round {
            pause: rest.saturating_sub(received_at.elapsed()),
            ..Round::complete(at)
        })
    }

    /// The datacenters of the loop that this prefix would close.
    async fn find_loop(
        &self,
        prefix: &ReplicatedPrefix,
        prefixes: &[ReplicatedPrefix],
    ) -> Option<Vec<String>> {
        let mut known = BTreeMap::new();
        loop {
            match trace(&self.datacenter, prefix, prefixes, &known) {
                Trace::Clear => return None,
                Trace::Loop(path) => return Some(path),
                Trace::Query(dc) if known.len() < MAX_SEARCHED_DATACENTERS => {
                    let there = self.prefixes_of(&dc, prefixes).await;
                    known.insert(dc, there);
                }
                Trace::Query(_) => return None,
            }
        }
    }

    /// The replications of another datacenter; empty if it does not answer, since it is asked again
    /// soon. `prefixes`: ours, which may have a token for it.
    async fn prefixes_of(&self, dc: &str, prefixes: &[ReplicatedPrefix]) -> Vec<ReplicatedPrefix> {
        let token = prefixes
            .iter()
            .filter(|prefix| prefix.from == dc)
            .find_map(secret);
        let meta = Meta {
            datacenter: Some(dc.to_owned()),
            token,
            is_background: true,
            ..Meta::default()
        };
        let within = Duration::from_secs(5);
        match self
            .gateways
            .call(
                &meta,
                within,
                ReplicationRequest {},
                client!(StatusClient::replication),
            )
            .await
        {
            Ok(answer) => {
                let prefix = |r: Replication| ReplicatedPrefix {
                    from: r.from,
                    source: r.source,
                    target: r.target,
                    ..ReplicatedPrefix::default()
                };
                answer.into_inner().copies.into_iter().map(prefix).collect()
            }
            Err(_) => Vec::new(),
        }
    }
}
