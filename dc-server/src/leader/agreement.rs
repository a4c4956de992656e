//! Makes all servers apply the same exports and imports, although each has its own files.
//!
//! The leader stores a policy once all live voters have it in their files. Every server applies the
//! stored one ([`crate::access::exports::in_force`]), so a single server's files change nothing.
//! The leader is one of those voters, and so asks the others only while its own files differ from
//! the stored policy.
#![allow(
    clippy::disallowed_methods,
    reason = "this file reads the clock, and asks other servers"
)]

mod survey;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use causeway_proto::jobs::Job;
use causeway_proto::member::{Member, MemberStatus, Members, is_build_before, tag};
use causeway_proto::status::status_client::StatusClient;
use causeway_proto::status::{FilesReply, FilesRequest, PendingChange, SharingPolicy};
use futures::future::join_all;
use tokio::sync::{Notify, watch};
use tokio::time::{sleep, timeout};
use tonic::Status;

use self::survey::{Answer, Survey};
use super::peers;
use crate::access::exports::Sharing;
use crate::access::exports::enforcer::Exports;
use crate::access::exports::in_force::Sources;
use crate::consensus::Consensus;
use crate::consensus::types::Peer;
use crate::store::{SHARING_KEY, Store, Topic};

/// The pause between two surveys of the leader. The last reload of a change waits that long.
const SURVEY_INTERVAL: Duration = Duration::from_millis(200);
/// The time for a server's answer, which it has in memory.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);
/// The time for the leader's write, and for which a reload waits for it. An election fits into it.
const WRITE_TIMEOUT: Duration = Duration::from_secs(3);

/// One server's part in the agreement. Every server runs [`Self::follow`], and the leader also runs
/// [`Self::keep_stored`].
pub struct Agreement {
    pub(crate) consensus: Arc<Consensus>,
    pub(crate) store: Arc<Store>,
    pub(crate) members: watch::Receiver<Members>,
    pub(crate) datacenter: String,
    pub(crate) exports: Exports,
    /// Whether the configuration says that the datacenter has further servers.
    pub(crate) expects_others: bool,
    /// Wakes the leader when its own files or the other servers' releases have changed.
    pub(crate) wake_leader: Notify,
}

/// Whether a member is a live server that applies its own files, as release 0.7.0 does.
fn is_old_server(member: &Member) -> bool {
    member.is_server() && member.is_alive() && is_build_before(member.tag(tag::BUILD), 8)
}

impl Agreement {
    /// Takes the files of a reload, and ends at once the grants that they withdraw.
    pub fn reload(&self, files: Sharing) {
        self.exports.reload(files);
        self.wake_leader.notify_one();
    }

    /// Whether no block that applies limits the requests of other datacenters.
    pub fn is_open(&self) -> bool {
        let sources = self.exports.sources();
        let applied = sources.stored.unwrap_or(sources.files);
        applied.sharing.to_message().open
    }

    /// Waits until this server's files apply, if only the leader's write is missing. Otherwise,
    /// returns a notice that says what they wait for.
    pub async fn await_files(&self) -> Option<String> {
        let mut changes = self.store.watch(&[Topic::Key(SHARING_KEY.into())]);
        let sources = self.exports.sources();
        if sources.stored.is_none() || sources.are_files_stored() {
            return None;
        }

        let survey = self.survey(FilesRequest::default()).await;
        let awaited = survey.awaited_by(&sources.files.digest);
        let mut notice = if awaited.is_empty() {
            // All live voters have these files, also if they have started with them. Without this,
            // a datacenter that has no leader could not end what a restart has withdrawn.
            self.exports.update(Sources::narrow);
            let stored = async {
                while !self.exports.sources().are_files_stored() {
                    changes.changed().await;
                }
            };
            if timeout(WRITE_TIMEOUT, stored).await.is_ok() {
                return None;
            }
            "the exports and imports in this server's files wait for a leader to store them"
                .to_owned()
        } else {
            format!(
                "the exports and imports in this server's files do not apply yet, and wait for {}. \
                 Give all servers the same blocks, and reload them",
                awaited.join(", ")
            )
        };
        if self.exports.sources().is_narrowed() {
            notice += ". Any grant that they withdraw has already ended on this server";
        } else {
            notice += ". Until then, this server also gives the grants that they lack";
        }
        Some(notice)
    }

    /// The files of servers that differ from the policy that applies.
    pub(crate) async fn pending(&self) -> Vec<PendingChange> {
        let survey = self.survey(FilesRequest::default()).await;
        let sources = self.exports.sources();
        survey.pending(&sources.stored.unwrap_or(sources.files).digest)
    }

    /// Answers another server's survey.
    pub(crate) fn own_files(&self, request: FilesRequest) -> FilesReply {
        let sources = self.exports.sources();
        FilesReply {
            policy: request
                .with_policy
                .then(|| sources.files.sharing.to_message()),
            is_narrowed: sources.is_narrowed(),
            digest: sources.files.digest,
        }
    }

    /// Applies each new stored policy, also to the calls that are open. Runs until dropped.
    pub(super) async fn follow(&self) {
        let mut members = self.members.clone();
        let mut changes = self.store.watch(&[Topic::Key(SHARING_KEY.into())]);
        loop {
            let has_old_server = members.borrow_and_update().iter().any(is_old_server);
            self.exports
                .update(|sources| sources.set_has_old_server(has_old_server));
            self.wake_leader.notify_one();
            tokio::select! {
                () = changes.changed() => {}
                changed = members.changed() => if changed.is_err() { return },
            }
        }
    }

    /// Stores each policy on which the live voters agree. Runs until dropped.
    pub(super) async fn keep_stored(&self, job: &Job) {
        loop {
            let sources = self.exports.sources();
            if sources.has_old_server || sources.are_files_stored() {
                self.wake_leader.notified().await;
                continue;
            }

            let is_first = sources.stored.is_none() || sources.is_in_doubt;
            let survey = self
                .survey(FilesRequest {
                    with_policy: is_first,
                })
                .await;
            let agreed = if is_first {
                survey.first_policy(self.expects_others).cloned()
            } else if survey.is_agreed(&sources.files.digest) {
                Some(sources.files.sharing.to_message())
            } else {
                None
            };
            if let Some(policy) = agreed {
                match timeout(WRITE_TIMEOUT, self.write(&policy)).await {
                    Ok(Ok(())) => {
                        tracing::info!("stored the exports and imports of the datacenter");
                        job.record_success(Instant::now());
                    }
                    Ok(Err(status)) => job.record_failure(Instant::now(), status.message()),
                    Err(_) => job.record_failure(Instant::now(), "the write took too long"),
                }
            }
            sleep(SURVEY_INTERVAL).await;
        }
    }

    async fn write(&self, policy: &SharingPolicy) -> Result<(), Status> {
        let _turn = self.store.restore_turn.read().await;
        let command = self.store.state().write_sharing(policy);
        self.consensus.propose(&command).await.map(drop)
    }

    /// Asks all servers of the Raft configuration about their files.
    async fn survey(&self, request: FilesRequest) -> Survey {
        let membership = self.consensus.membership();
        let voters = BTreeSet::from_iter(membership.voter_ids());
        let mut in_gossip = peers::servers(&self.members.borrow(), &self.datacenter);
        in_gossip.retain(|server| server.status == MemberStatus::Alive);

        let mut questions = Vec::new();
        for (id, peer) in membership.nodes() {
            let is_voter = voters.contains(id);
            let is_alive = in_gossip.iter().any(|server| server.id == *id);
            questions.push(async move {
                Answer {
                    server: peer.node.clone(),
                    is_voter,
                    is_alive,
                    files: self.ask(*id, peer, request).await,
                }
            });
        }
        Survey(join_all(questions).await)
    }

    async fn ask(&self, id: u64, peer: &Peer, request: FilesRequest) -> Option<FilesReply> {
        if id == self.consensus.id() {
            return Some(self.own_files(request));
        }
        let channel = self.consensus.network().channel(id, Some(peer))?;
        let mut client = StatusClient::new(channel);
        let reply = timeout(ANSWER_TIMEOUT, client.files(request)).await.ok()?;
        Some(reply.ok()?.into_inner())
    }
}
