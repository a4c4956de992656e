//! Announces a promotion until every datacenter knows of it, on the leader.
#![allow(
    clippy::disallowed_methods,
    reason = "this file reads the clock, and waits"
)]

use std::collections::BTreeMap;
use std::time::Duration;

use causeway_proto::acl::PrimaryRecord;
use causeway_proto::jobs::Job;
use causeway_proto::rejection::{Reason, is_not_exported};
use futures::StreamExt as _;
use tokio::time::Instant;
use tonic::Status;

use super::Primary;
use super::peers::MAX_CONCURRENT_CALLS;
use super::record::{is_news, is_related, two_primaries};
use crate::store::Topic;

/// Interval of announcements to a datacenter that does not answer. A returning primary accepts
/// writes for about this long after its link is up.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Interval at which a datacenter that has answered is asked again: it may have been started from
/// an older copy of its data, or have been upgraded.
const RECHECK_INTERVAL: Duration = Duration::from_secs(20);

impl Primary {
    /// Runs until dropped. The primary tells all others; during a handover, these tell only the new
    /// primary, which starts its takeover.
    pub(crate) async fn keep_announcing(&self, job: &Job) {
        let store = &self.parts.store;
        loop {
            let mut changes = store.watch(&[Topic::Acls]);
            let record = self.record();
            if !record.governs_all {
                changes.changed().await;
                continue;
            }
            self.refusals.lock().clear();
            self.settled.lock().clear();
            self.followed.lock().clear();
            tokio::select! {
                biased;
                () = self.until_replaced(&record) => {}
                () = self.announce_forever(&record, job) => {}
            }
        }
    }

    /// Completes when the record is no longer the current one.
    pub(super) async fn until_replaced(&self, record: &PrimaryRecord) {
        loop {
            let mut changes = self.parts.store.watch(&[Topic::Acls]);
            if self.record() != *record {
                return;
            }
            changes.changed().await;
        }
    }

    /// The reason for which a datacenter refused the last announcement.
    fn refusal_of(&self, datacenter: &str) -> Option<String> {
        self.refusals.lock().get(datacenter).cloned()
    }

    /// The result of the last announcement to each datacenter that has answered: its refusal, or an
    /// empty text.
    pub(crate) fn announcements(&self) -> BTreeMap<String, String> {
        let mut results = self.refusals.lock().clone();
        for datacenter in self.settled.lock().iter() {
            results.entry(datacenter.clone()).or_default();
        }
        results
    }

    /// Remembers a promotion that this datacenter does not follow.
    pub(crate) fn note_rival(&self, record: &PrimaryRecord) {
        let record = PrimaryRecord {
            term: record.term,
            datacenter: record.datacenter.clone(),
            ..PrimaryRecord::default()
        };
        *self.rival.lock() = Some((record, Instant::now()));
    }

    /// Describes a disagreement about the primary, and its repair.
    pub(crate) fn split(&self) -> Option<String> {
        let ours = self.record();
        let rival = self.rival.lock().clone().filter(|(rival, at)| {
            at.elapsed() < 3 * RECHECK_INTERVAL
                && rival.term >= ours.term
                && rival.datacenter != ours.datacenter
        });
        rival.map(|(rival, _)| two_primaries(&ours.datacenter, &rival.datacenter))
    }

    /// As [`Self::split`], for a datacenter that refuses to follow the promotion which this one has.
    pub(crate) fn dissent(&self) -> Option<String> {
        let ours = self.record().datacenter;
        let followed = self.followed.lock().clone();
        let (_, theirs) = followed
            .iter()
            .find(|(name, theirs)| **theirs != ours && self.refusal_of(name).is_some())?;
        Some(two_primaries(&ours, theirs))
    }

    async fn announce_forever(&self, record: &PrimaryRecord, job: &Job) {
        let began = Instant::now();
        // The times at which the datacenters that have answered are asked again.
        let mut answered: BTreeMap<String, Instant> = BTreeMap::new();
        loop {
            answered.retain(|_, at| Instant::now() < *at);
            self.continuity.expire_followers();
            let listed = match self.source() {
                // A primary that has lost its data must not take over a second time.
                Some(_) if self.parts.store.state().is_promotion_complete() => Ok(Vec::new()),
                Some(primary) => Ok(vec![primary]),
                None => self.others().await,
            };
            let mut failure = listed
                .as_ref()
                .err()
                .map(|status| status.message().to_owned());
            let mut due = listed.unwrap_or_default();
            if failure.is_none() {
                self.refusals
                    .lock()
                    .retain(|datacenter, _| due.contains(datacenter));
                self.settled
                    .lock()
                    .retain(|datacenter| due.contains(datacenter));
            }
            due.retain(|datacenter| !answered.contains_key(datacenter));

            let tell = |datacenter: String| async move {
                let result = self.tell(&datacenter, record).await;
                (datacenter, result)
            };
            let mut results = futures::stream::iter(due)
                .map(tell)
                .buffer_unordered(MAX_CONCURRENT_CALLS);
            while let Some((datacenter, result)) = results.next().await {
                let Err(status) = result else {
                    self.refusals.lock().remove(&datacenter);
                    self.settled.lock().insert(datacenter.clone());
                    answered.insert(datacenter, Instant::now() + RECHECK_INTERVAL);
                    continue;
                };
                let error = status.message();
                failure = Some(format!("{datacenter}: {error}"));
                if matches!(
                    Reason::from_status(&status),
                    Reason::Denied | Reason::Refused
                ) {
                    if self
                        .refusals
                        .lock()
                        .insert(datacenter.clone(), error.to_owned())
                        .as_deref()
                        != Some(error)
                    {
                        tracing::warn!(
                            datacenter,
                            error,
                            "a datacenter does not accept the new primary"
                        );
                    }
                    // A refusal fails the verdict, and one that comes soon after a promotion seldom lasts.
                    let delay = RECHECK_INTERVAL.min(began.elapsed() / 4);
                    answered.insert(datacenter, Instant::now() + delay);
                }
            }

            let refusal = self
                .refusals
                .lock()
                .first_key_value()
                .map(|(datacenter, error)| format!("{datacenter}: {error}"));
            match failure.or(refusal) {
                Some(reason) => job.record_failure(Instant::now().into_std(), &reason),
                None => job.record_success(Instant::now().into_std()),
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    /// Announces the record to a datacenter, unless that has it or is not concerned.
    async fn tell(&self, datacenter: &str, record: &PrimaryRecord) -> Result<(), Status> {
        let standing = match self.ask(datacenter, false).await {
            Ok((standing, _)) => standing,
            Err(status) if is_not_exported(&status) => {
                return self.tell_unasked(datacenter, record).await;
            }
            Err(status) => return Err(status),
        };
        let theirs = standing.primary_record.unwrap_or_default();
        if is_related(record, &theirs)
            && theirs.term >= record.term
            && theirs.datacenter != record.datacenter
        {
            self.note_rival(&theirs);
        }
        if !is_related(record, &theirs) || !is_news(record, &theirs) {
            self.followed.lock().remove(datacenter);
            return Ok(());
        }
        self.followed
            .lock()
            .insert(datacenter.to_owned(), theirs.datacenter);
        self.announce_own(datacenter).await
    }

    /// The same for a datacenter whose exports refuse the question. One that has lost its data may
    /// not know the replication token, and can still verify the proof.
    async fn tell_unasked(&self, datacenter: &str, record: &PrimaryRecord) -> Result<(), Status> {
        // A replica learns of a handover from the old primary, whatever it exports.
        if self.continuity.is_followed_by(datacenter, record.term) {
            return Ok(());
        }
        match self.announce_own(datacenter).await {
            // It has a primary of its own.
            Err(status) if Reason::from_status(&status) == Reason::NotFound => Ok(()),
            result => result,
        }
    }

    async fn announce_own(&self, datacenter: &str) -> Result<(), Status> {
        let record = self.standing(true).primary_record;
        self.announce(datacenter, record.unwrap_or_default()).await
    }
}
