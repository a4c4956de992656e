//! Follows one list of another datacenter.
//!
//! A follower repeats *rounds*. A round reads the source's list with a blocking query, compares it
//! with the store, and writes the differences to this datacenter's log. The module of each list
//! supplies that round. This module adds the positions, and decides what comes next:
//!
//! | The round | The next one |
//! |---|---|
//! | succeeded | waits for a change after the index of the response |
//! | succeeded in a new epoch of the source | compares everything unless it just has, since an index may now mean other data |
//! | was told to [hold](crate::continuity) | compares everything after a backoff; operators see the reason meanwhile |
//! | failed otherwise | compares everything after a backoff |
//!
//! The reason for a hold is shown until a round succeeds. A replica of tokens also reports a hold if
//! it has worked before and the source denies its replication token twice in a row.
//!
//! Only a complete response deletes anything. Nothing but the data and the position is stored, so a
//! new leader starts with a full comparison, which also completes a round that was cut short.
//!
//! [`crate::store::history`] defines positions and epochs. The position is stored before the data, so
//! that a replica never has data which a source could lack unnoticed. A *term* counts promotions of
//! the primary datacenter, and not Raft's elections.
#![allow(clippy::disallowed_methods, reason = "reads the clock")]

use std::sync::Arc;
use std::time::{Duration, Instant};

use causeway_proto::channel::{Channel, Request};
use causeway_proto::command::Command;
use causeway_proto::jobs::Job;
use causeway_proto::meta::{Consistency, Meta, NOT_EXPORTED};
use causeway_proto::rejection::Reason;
use causeway_util::backoff;
use parking_lot::Mutex;
use tonic::Status;

use crate::continuity::{Continuity, founding, is_hold, read_header, write_header};
use crate::gateways::{Gateways, query_delay};
use crate::store::Store;
use crate::store::history::{Position, Progress};

/// Time for a response, in addition to the wait of its blocking query.
pub(crate) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
const MIN_RETRY_DELAY: Duration = Duration::from_millis(200);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(5);

/// A blocking query that waits while the source's list has the index `after`.
pub(crate) fn blocking_read(source: &str, after: u64, wait: Duration) -> Meta {
    Meta {
        datacenter: Some(source.to_owned()),
        min_index: after,
        wait: Some(wait),
        is_background: true,
        hops: 1,
        ..Meta::default()
    }
}

/// A read that sees every write that the source has acknowledged.
pub(crate) fn consistent_read(source: &str) -> Meta {
    Meta {
        datacenter: Some(source.to_owned()),
        consistency: Consistency::Consistent,
        hops: 1,
        ..Meta::default()
    }
}

/// The result of one read and its writes.
#[derive(Debug, Default)]
pub(crate) struct Round {
    /// The source's index; 0: the next round compares everything without waiting for a change.
    pub(crate) index: u64,
    /// The least delay before the next round.
    pub(crate) pause: Duration,
    /// The parts that the replica omits, and the remedy; empty: none. The job reports them as a
    /// failure, but the next round follows as after a success.
    pub(crate) lacks: String,
}

impl Round {
    /// A round after which the replica equals its source at this index.
    pub(crate) fn complete(index: u64) -> Self {
        Self {
            index,
            ..Self::default()
        }
    }
}

/// The replica of one list from one source. A list of the primary is followed for one term, and a
/// prefix of keys has no term.
///
/// The leader owns it, and drops it when the source, the term or the leadership changes. A round
/// reads through [`Self::gateways`], which sends the stored position with each request, so that the
/// source can tell the replica to hold, and remembers the position of each response.
///
/// The round then calls [`Self::advance`] before its first write, which [`Self::converge`] does,
/// too. So the stored position is never behind the stored data, wherever the leader fails.
pub(crate) struct Follower<'a> {
    continuity: &'a Continuity,
    pub(crate) gateways: Gateways,
    /// Has the position of the last response.
    received: Arc<Mutex<Progress>>,
}

impl<'a> Follower<'a> {
    /// `term`: see [`Progress::term`].
    pub(crate) fn new(
        continuity: &'a Continuity,
        gateways: &Gateways,
        list: &str,
        source: &str,
        term: Option<u64>,
    ) -> Self {
        let store = Arc::clone(continuity.store());
        let received = Arc::new(Mutex::new(store.state().progress(list, source, term)));
        let (shared, remembered) = (Arc::clone(&received), Arc::clone(&continuity.founding));
        let gateways = gateways.for_repeated_read().with(move |channel| {
            let (store, received) = (Arc::clone(&store), Arc::clone(&shared));
            let remembered = Arc::clone(&remembered);
            Channel::from_fn(move |mut request: Request| {
                if term.is_some() {
                    founding::introduce(&store.state(), request.headers_mut());
                }
                let remembered = Arc::clone(&remembered);
                write_header(request.headers_mut(), &stored(&store, &received.lock()));
                let (channel, received) = (channel.clone(), Arc::clone(&received));
                async move {
                    let response = channel.call(request).await?;
                    received.lock().position = read_header(response.headers());
                    remembered.record(response.headers());
                    Ok(response)
                }
            })
        });
        Self {
            continuity,
            gateways,
            received,
        }
    }

    pub(crate) fn store(&self) -> &Store {
        self.continuity.store()
    }

    pub(crate) fn source(&self) -> String {
        self.received.lock().source.clone()
    }

    /// Stores the position of the last response. A source of an earlier release sends none.
    pub(crate) async fn advance<F: Future>(
        &self,
        propose: &impl Fn(Command) -> F,
    ) -> Result<(), Status> {
        let received = self.received.lock().clone();
        let is_stored =
            || received.position.is_none() || stored(self.store(), &received) == received;
        if !is_stored() {
            let command = self.store().state().write_progress(&received);
            propose(command).await;
        }
        is_stored().then_some(()).ok_or_else(not_written)
    }

    /// Writes the commands that `differences` computes from the store, and checks that none is left.
    pub(crate) async fn converge<F: Future>(
        &self,
        differences: impl Fn() -> Vec<Command>,
        propose: &impl Fn(Command) -> F,
    ) -> Result<(), Status> {
        let commands = differences();
        let count = commands.len();
        if count == 0 {
            return Ok(());
        }
        self.advance(propose).await?;
        for command in commands {
            propose(command).await;
        }

        let Progress { list, source, .. } = self.received.lock().clone();
        tracing::info!(list, source, count, "replicated changes");
        differences()
            .is_empty()
            .then_some(())
            .ok_or_else(not_written)
    }

    /// Runs rounds until it is dropped. `round` gets the index of the previous one, or 0 to compare
    /// everything, and `report` each result. `propose` writes a command to the log, and returns once
    /// that is applied or has failed.
    pub(crate) async fn run<F: Future, R: Future<Output = Result<Round, Status>>>(
        &self,
        job: &Job,
        propose: &impl Fn(Command) -> F,
        round: impl Fn(u64) -> R,
        report: impl Fn(Result<&Round, &Status>),
    ) {
        let Progress { list, source, .. } = self.received.lock().clone();
        let (mut after, mut failures, mut last_reason) = (0, 0_u32, None);
        loop {
            let mut result = Box::pin(round(after)).await;
            // The source forgets old epochs, so even a list that never changes has to keep up.
            let is_new_epoch = result.is_ok() && self.is_in_new_epoch();
            if is_new_epoch {
                result = self.advance(propose).await.and(result);
            }
            report(result.as_ref());

            let delay = match result {
                Ok(round) => {
                    self.continuity.set_hold(&list, None);
                    match round.lacks.as_str() {
                        "" => job.record_success(Instant::now()),
                        lacks => job.record_failure(Instant::now(), lacks),
                    }
                    let delay = query_delay(after, round.index).max(round.pause);
                    // After a restore, the same index may stand for other data.
                    after = if is_new_epoch && after > 0 {
                        0
                    } else {
                        round.index
                    };
                    (failures, last_reason) = (0, None);
                    delay
                }
                Err(status) => {
                    let error = status.message();
                    let reason = Some((Reason::from_status(&status), is_hold(&status)));
                    if is_hold(&status) {
                        self.continuity.set_hold(&list, Some(error));
                    } else if last_reason == reason && self.is_locked_out(&status) {
                        let text = format!(
                            "{source} no longer accepts its replication token, so revocations do \
                             not arrive. `causeway federation doctor` says how to replace the \
                             token"
                        );
                        self.continuity.set_hold(&list, Some(&text));
                    }
                    if last_reason != reason {
                        tracing::warn!(
                            list,
                            source,
                            error,
                            "cannot replicate; the replica keeps its data and retries"
                        );
                    }
                    job.record_failure(Instant::now(), error);
                    (after, failures, last_reason) = (0, failures.saturating_add(1), reason);
                    let jitter = (self.continuity.environment.jitter)();
                    backoff::delay(MIN_RETRY_DELAY, MAX_RETRY_DELAY, failures, jitter)
                }
            };
            tokio::time::sleep(delay).await;
        }
    }

    /// Whether a replica of tokens that has worked before is refused for its own token.
    fn is_locked_out(&self, status: &Status) -> bool {
        let progress = stored(self.store(), &self.received.lock());
        progress.list == Progress::ACLS
            && progress.position.is_some()
            && Reason::from_status(status) == Reason::Denied
            && !status.metadata().contains_key(NOT_EXPORTED.as_str())
    }

    fn is_in_new_epoch(&self) -> bool {
        let received = self.received.lock();
        let epoch = |position: &Position| (position.generation, position.epoch);
        received.position.as_ref().is_some_and(|new| {
            stored(self.store(), &received).position.as_ref().map(epoch) != Some(epoch(new))
        })
    }
}

impl Drop for Follower<'_> {
    fn drop(&mut self) {
        self.continuity.set_hold(&self.received.lock().list, None);
    }
}

/// The stored progress of the same list.
fn stored(store: &Store, like: &Progress) -> Progress {
    store.state().progress(&like.list, &like.source, like.term)
}

fn not_written() -> Status {
    Reason::Internal.status("cannot write all copies to the log; retrying")
}
