//! Replicates the primary datacenter's config entries, on the leader.
#![allow(
    clippy::disallowed_methods,
    reason = "this file reads the clock, and draws jitter for what it tries again"
)]

use std::sync::Arc;
use std::time::{Duration, Instant};

use causeway_proto::command::Command;
use causeway_proto::config::config_client::ConfigClient;
use causeway_proto::config::{ApplyReply, ApplyRequest, EntriesReply, Entry, ListRequest, Source};
use causeway_proto::jobs::Job;
use causeway_proto::meta::{Meta, ResponseMeta};
use causeway_proto::rejection::Reason;
use parking_lot::Mutex;
use tonic::Status;

use super::{changes, local_entries};
use crate::gateways::client::client;
use crate::gateways::{Gateways, query_delay};
use crate::replicate::{NOT_WRITTEN, consistent_read};
use crate::store::Store;

/// Timeout of a blocking query at the primary; so often an unchanged replica is confirmed.
const BLOCKING_QUERY_WAIT: Duration = Duration::from_secs(5);
/// Additional time for the response to such a query.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
/// Longest delay between retries.
const MAX_RETRY_DELAY: Duration = Duration::from_secs(5);

/// State of the replica of the primary's entries.
#[derive(Debug, Default)]
pub(crate) struct ConfigReplica {
    /// The datacenter whose entries it last equalled, and when.
    confirmed: Mutex<Option<(String, Instant)>>,
}

impl ConfigReplica {
    /// Its source and age, for responses.
    pub(crate) fn source(&self, primary: &str) -> Source {
        let confirmed = self.confirmed.lock();
        let at = confirmed
            .as_ref()
            .filter(|(of, _)| of == primary)
            .map(|(_, at)| at);
        let age_ms = at.map_or(0, |at| {
            u64::try_from(at.elapsed().as_millis()).unwrap_or(u64::MAX)
        });
        Source {
            datacenter: primary.to_owned(),
            age_ms,
            known: at.is_some(),
        }
    }

    fn confirm(&self, primary: &str, at: Option<Instant>) {
        *self.confirmed.lock() = at.map(|at| (primary.to_owned(), at));
    }
}

/// Replicates until dropped. `propose` writes a command to the log and returns once it is applied
/// or has failed. Reports each try to `job`.
pub(crate) async fn follow<F: Future<Output = ()>>(
    primary: &str,
    copy: &ConfigReplica,
    gateways: &Gateways,
    store: &Store,
    job: &Job,
    propose: impl Fn(Command) -> F,
) {
    copy.confirm(primary, None);
    let gateways = &gateways.for_repeated_read();
    let mut index = 0;
    let mut failures = 0_u32;
    let mut first = true;

    loop {
        let mut delay = Duration::ZERO;
        let meta = Meta {
            datacenter: Some(primary.to_owned()),
            min_index: index,
            wait: Some(BLOCKING_QUERY_WAIT),
            is_background: true,
            hops: 1,
            ..Meta::default()
        };

        match list(gateways, &meta, BLOCKING_QUERY_WAIT + RESPONSE_TIMEOUT).await {
            Ok((reply, answer)) => {
                let ours = store.state().configs("", "").0;
                let commands = changes(primary, &ours, &reply.entries);
                let changed = !commands.is_empty();
                announce(primary, &ours, &reply.entries, first);
                first = false;
                for command in commands {
                    propose(command).await;
                }
                // Failed writes show up as differences again.
                let whole = !changed || {
                    let ours = store.state().configs("", "").0;
                    changes(primary, &ours, &reply.entries).is_empty()
                };
                if changed {
                    tracing::info!(
                        primary,
                        entries = reply.entries.len(),
                        "replicated config entries"
                    );
                }
                if whole {
                    copy.confirm(primary, Some(Instant::now()));
                    job.record_success(Instant::now());
                } else {
                    job.record_failure(Instant::now(), NOT_WRITTEN);
                }
                delay = query_delay(index, answer.index);
                index = if whole { answer.index } else { 0 };
                failures = if whole { 0 } else { failures.saturating_add(1) };
            }
            Err(status) => {
                if failures == 0 && Reason::from_status(&status) == Reason::Denied {
                    tracing::warn!(
                        primary,
                        error = status.message(),
                        "cannot replicate config entries: the primary does not export them; add an exports block with methods = [\"config\"] for this datacenter there"
                    );
                }
                tracing::debug!(
                    primary,
                    error = status.message(),
                    "cannot replicate config entries; retrying"
                );
                job.record_failure(Instant::now(), status.message());
                failures = failures.saturating_add(1);
            }
        }

        let source = copy.source(primary);
        if source.known {
            metrics::gauge!("causeway_config_replication_age_seconds")
                .set(source.age_ms as f64 / 1000.0);
        }
        if failures > 0 {
            delay = causeway_util::backoff::delay(
                Duration::from_millis(200),
                MAX_RETRY_DELAY,
                failures,
                rand::random(),
            );
        }
        tokio::time::sleep(delay).await;
    }
}

/// Makes the replica equal to the primary's entries once.
pub(crate) async fn catch_up<F: Future<Output = ()>>(
    primary: &str,
    gateways: &Gateways,
    store: &Store,
    propose: impl Fn(Command) -> F,
) -> Result<(), Status> {
    let (reply, _) = list(gateways, &consistent_read(primary), RESPONSE_TIMEOUT).await?;
    let differ = || changes(primary, &store.state().configs("", "").0, &reply.entries);
    for command in differ() {
        propose(command).await;
    }
    differ()
        .is_empty()
        .then_some(())
        .ok_or_else(|| Reason::Internal.status(NOT_WRITTEN))
}

/// Logs what happens to entries that were written here, before it happens.
fn announce(primary: &str, ours: &[Arc<Entry>], theirs: &[Entry], first: bool) {
    let (replaced, stay) = local_entries(ours, theirs);
    for entry in replaced {
        let resolver = entry.resolver.clone().unwrap_or_default();
        let failover = resolver.failover.as_ref();
        // Logs the resolver's settings, since this is their last trace.
        tracing::warn!(
            primary,
            kind = entry.kind,
            name = entry.name,
            failover_datacenters = failover.map(|rule| rule.datacenters.join(",")),
            failover_nearest = failover.map(|rule| rule.nearest),
            hysteresis = resolver.hysteresis,
            only_passing = resolver.only_passing,
            connect_timeout = resolver.connect_timeout,
            "replaced a local config entry with that of the primary"
        );
    }
    if first && !stay.is_empty() {
        let names: Vec<String> = stay
            .iter()
            .map(|e| format!("{}/{}", e.kind, e.name))
            .collect();
        tracing::warn!(
            primary,
            entries = names.join(" "),
            "config entries of this datacenter are unknown to the primary and stay in effect; write them there, or delete them"
        );
    }
}

async fn list(
    gateways: &Gateways,
    meta: &Meta,
    within: Duration,
) -> Result<(EntriesReply, ResponseMeta), Status> {
    let reply = gateways
        .call(
            meta,
            within,
            ListRequest::default(),
            client!(ConfigClient::list),
        )
        .await?;
    let answer = ResponseMeta::from_response(&reply);
    Ok((reply.into_inner(), answer))
}

/// Forwards a write to the datacenter in `meta`.
pub(crate) async fn forward(
    gateways: &Gateways,
    meta: &Meta,
    request: ApplyRequest,
    within: Duration,
) -> Result<ApplyReply, Status> {
    gateways
        .call(meta, within, request, client!(ConfigClient::apply))
        .await
        .map(tonic::Response::into_inner)
}
