//! Replicates from whichever datacenter is the primary, on the leader.
#![allow(clippy::disallowed_methods, reason = "this file reads the clock")]

use std::sync::Arc;
use std::time::Instant;

use causeway_proto::acl::PrimaryRecord;
use causeway_proto::command::Command;
use causeway_proto::config::Entry;
use causeway_proto::jobs::Job;

use super::{Parts, Primary};
use crate::replicate::follower::Follower;
use crate::replicate::keys::replicator::HasToken;
use crate::replicate::keys::{ReplicatedPrefixes, Replicator};
use crate::replicate::{config, queries};
use crate::store::history::Progress;

impl Primary {
    /// A follower for one of the primary's lists.
    pub(super) fn follower(&self, list: &str, primary: &str) -> Follower<'_> {
        let term = self
            .parts
            .store
            .state()
            .promoted()
            .map_or(0, |record| record.term);
        Follower::new(
            &self.continuity,
            &self.parts.replication,
            list,
            primary,
            Some(term),
        )
    }

    /// The replicator of keys, which sends the replication token only to the current primary.
    pub(crate) fn key_replicator(&self, copies: ReplicatedPrefixes) -> Replicator {
        let acls = self.parts.acls.clone();
        Replicator {
            copies,
            continuity: Arc::clone(&self.continuity),
            gateways: self.parts.replication.clone(),
            datacenter: self.parts.datacenter.clone(),
            has_token_for: acls.map(|acls| -> HasToken { Arc::new(move |to| acls.is_primary(to)) }),
        }
    }

    /// Replicates the primary's tokens, policies and roles, and deletes expired tokens. With access
    /// control, it runs until dropped.
    pub(crate) async fn keep_acls<F: Future<Output = ()>>(
        &self,
        job: &Job,
        propose: impl Fn(Command) -> F + Copy,
    ) {
        let Some(acls) = &self.parts.acls else { return };
        let write = |command| self.write_replicated(command, propose);
        let copy = acls.copy(&self.continuity, &self.parts.replication, job, write);
        futures::future::join(copy, acls.maintain(self.continuity.environment, propose)).await;
    }

    /// Replicates the primary's config entries or, if this is the primary, writes those of the
    /// configuration files. Runs until dropped.
    pub(crate) async fn keep_configs<F: Future<Output = ()>>(
        &self,
        of_files: &[Entry],
        job: &Job,
        propose: impl Fn(Command) -> F,
    ) {
        let store = &self.parts.store;
        let write = |command| self.write_between_restores(command, &propose);
        loop {
            let record = self.record();
            if let Some(primary) = self.source() {
                let follower = self.follower(Progress::CONFIG_ENTRIES, &primary);
                let follow = config::replicator::follow(follower, &self.configs, job, &write);
                self.replicate(&record, job, follow).await;
                continue;
            }
            let missing = config::missing(&store.state().configs("", "").0, of_files);
            for command in missing {
                propose(command).await;
            }
            self.until_replaced(&record).await;
        }
    }

    /// Replicates the primary's prepared queries or, if replication is off, deletes the copies.
    /// Runs until dropped.
    pub(crate) async fn keep_queries<F: Future<Output = ()>>(
        &self,
        job: &Job,
        propose: impl Fn(Command) -> F,
    ) {
        let Parts {
            store,
            copies_queries,
            ..
        } = &self.parts;
        let write = |command| self.write_between_restores(command, &propose);
        loop {
            let record = self.record();
            if let Some(primary) = self.source().filter(|_| *copies_queries) {
                let follower = self.follower(Progress::QUERIES, &primary);
                let follow = queries::replicator::follow(follower, job, &write);
                self.replicate(&record, job, follow).await;
                continue;
            }
            let left_over = queries::changes("", &store.state().queries().0, &[]);
            if !left_over.is_empty() {
                tracing::info!(
                    queries = left_over.len(),
                    "deleted replicated prepared queries: replication is off"
                );
            }
            for command in left_over {
                propose(command).await;
            }
            self.until_replaced(&record).await;
        }
    }

    /// Runs a replication until the record is replaced, or a takeover begins.
    async fn replicate(&self, record: &PrimaryRecord, job: &Job, follow: impl Future<Output = ()>) {
        let work = async {
            // Before its takeover the new primary may lack items, which would be deleted here.
            while record.governs_all
                && !self.parts.store.state().has_followed_promotion()
                && !self.wait_for_takeover(record).await
            {
                let primary = &record.datacenter;
                let reason = match self.ask(primary, false).await {
                    Ok(_) => format!("{primary} has not taken over as the primary yet"),
                    Err(status) => format!(
                        "cannot ask {primary} whether it has taken over as the primary: {}",
                        status.message()
                    ),
                };
                job.record_failure(Instant::now(), &reason);
            }
            follow.await;
        };
        let paused = self.pause.notified();
        let _copying = self.copying.read().await;
        tokio::select! {
            biased;
            () = paused => {}
            () = self.until_replaced(record) => {}
            () = Box::pin(work) => {}
        }
    }
}
