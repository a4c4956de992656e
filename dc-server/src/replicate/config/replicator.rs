//! Replicates the primary datacenter's config entries, on the leader.
#![allow(clippy::disallowed_methods, reason = "this file reads the clock")]

use std::sync::Arc;
use std::time::{Duration, Instant};

use causeway_proto::command::Command;
use causeway_proto::config::config_client::ConfigClient;
use causeway_proto::config::{ApplyReply, ApplyRequest, Entry, ListRequest, Source};
use causeway_proto::jobs::Job;
use causeway_proto::meta::{Meta, ResponseMeta};
use causeway_proto::rejection::Reason;
use causeway_util::clock::millis;
use parking_lot::Mutex;
use tonic::Status;

use super::{changes, local_entries};
use crate::gateways::Gateways;
use crate::gateways::client::client;
use crate::replicate::follower::{
    Follower, RESPONSE_TIMEOUT, Round, blocking_read, consistent_read,
};

/// Timeout of a blocking query at the primary; so often an unchanged replica is confirmed.
const BLOCKING_QUERY_WAIT: Duration = Duration::from_secs(5);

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
            .filter(|(source, _)| source == primary)
            .map(|(_, at)| at);
        let age_ms = at.map_or(0, |at| millis(at.elapsed()));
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

/// Replicates until dropped; see [`Follower::run`].
pub(crate) async fn follow<F: Future>(
    follower: Follower<'_>,
    copy: &ConfigReplica,
    job: &Job,
    propose: &impl Fn(Command) -> F,
) {
    let (primary, follower) = (&follower.source(), &follower);
    copy.confirm(primary, None);
    let round = |after| async move {
        let meta = blocking_read(primary, after, BLOCKING_QUERY_WAIT);
        copy_once(follower, &meta, !copy.source(primary).known, propose).await
    };
    let report = |result: Result<&Round, &Status>| {
        if result.is_ok() {
            copy.confirm(primary, Some(Instant::now()));
        }
        let source = copy.source(primary);
        if source.known {
            metrics::gauge!("causeway_config_replication_age_seconds")
                .set(source.age_ms as f64 / 1000.0);
        }
    };
    follower.run(job, propose, round, report).await;
}

/// Makes the replica equal to the primary's entries once.
pub(crate) async fn catch_up<F: Future>(
    follower: Follower<'_>,
    propose: &impl Fn(Command) -> F,
) -> Result<Round, Status> {
    copy_once(
        &follower,
        &consistent_read(&follower.source()),
        false,
        propose,
    )
    .await
}

async fn copy_once<F: Future>(
    follower: &Follower<'_>,
    meta: &Meta,
    is_first: bool,
    propose: &impl Fn(Command) -> F,
) -> Result<Round, Status> {
    let primary = &follower.source();
    let within = meta.wait.unwrap_or_default() + RESPONSE_TIMEOUT;
    let read = follower.gateways.call(
        meta,
        within,
        ListRequest::default(),
        client!(ConfigClient::list),
    );
    let reply = read
        .await
        .map_err(|status| match Reason::from_status(&status) {
            Reason::Denied => Reason::Denied.status(format!(
                "{}. If {primary} has `exports`, a block must cover this datacenter. Without ACLs, it \
                 needs methods = [\"config\"]",
                status.message()
            )),
            _ => status,
        })?;

    let theirs = &reply.get_ref().entries;
    let ours = || follower.store().state().configs("", "").0;
    announce(primary, &ours(), theirs, is_first);
    follower
        .converge(|| changes(primary, &ours(), theirs), propose)
        .await?;
    Ok(Round::complete(ResponseMeta::from_response(&reply).index))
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
            "config entries of this datacenter are unknown to the primary and stay in effect; \
             write them there, or delete them"
        );
    }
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
