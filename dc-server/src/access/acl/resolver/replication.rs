//! Replicates tokens, policies and roles from the primary datacenter, and deletes expired tokens.

use std::time::Duration;

use causeway_proto::access::{ANONYMOUS_SECRET, GLOBAL_MANAGEMENT_ID};
use causeway_proto::acl::acl_client::AclClient;
use causeway_proto::acl::item::Item as AclItem;
use causeway_proto::acl::{
    Bootstrap, Change, Item, Kind, ListRequest, PrimaryRecord, ReplicationReply,
};
use causeway_proto::command::{Command, command};
use causeway_proto::jobs::Job;
use causeway_proto::meta::ResponseMeta;
use causeway_proto::rejection::Reason;
use causeway_util::clock::millis;
use causeway_util::uuid::v4_from_bits;
use parking_lot::Mutex;
use tokio::time::Instant;
use tonic::Status;

use super::super::copies::{TokenCopy, changes};
use super::super::copy_plan::CopyPlan;
use super::super::primary::{self, PrimaryStep};
use super::super::write;
use super::{Acls, MAINTENANCE_INTERVAL, ReplicationStatus, now_ms, now_ns};
use crate::continuity::Continuity;
use crate::gateways::Gateways;
use crate::gateways::client::client;
use crate::replicate::follower::{Follower, RESPONSE_TIMEOUT, Round, blocking_read};
use crate::store::Topic;
use crate::store::credentials::FIRST_TOKEN;
use crate::store::history::Progress;

/// Timeout of a blocking query at the primary; so often an unchanged replica is confirmed.
const BLOCKING_QUERY_WAIT: Duration = Duration::from_secs(2);
/// Items in one log entry.
const MAX_BATCH_ITEMS: usize = 256;
/// Number of refused single writes after which a round ends.
const MAX_REFUSALS: usize = 16;

/// Result of comparing the replica with the primary.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Comparison {
    /// The primary's index.
    pub(super) index: u64,
    /// What the replica omits, and what an operator can do about it; empty: nothing.
    pub(super) lacks: String,
    /// The index of our own tables. While it is unchanged, the primary need not send its items
    /// again.
    own_index: u64,
}

impl Acls {
    /// State of the replication from the primary, as the leader knows it.
    pub(crate) fn replication(&self) -> ReplicationReply {
        let state = self.0.store.state();
        let source = self.primary_of(&state);
        let own = &self.0.datacenter;
        let standing = ReplicationReply {
            primary: source.clone().unwrap_or_else(|| own.clone()),
            term: state.primary_term(),
            ..ReplicationReply::default()
        };
        let Some(primary) = source else {
            return standing;
        };
        let copied = self.0.copied.lock().clone();
        let lag = copied.equal.map_or(Duration::ZERO, |at| at.elapsed());
        ReplicationReply {
            enabled: true,
            running: copied.equal.is_some(),
            source: primary,
            index: copied.index,
            role_index: copied.index,
            token_index: copied.index,
            success_ms: copied.success_ms,
            error_ms: copied.error_ms,
            error: copied.error,
            refused: copied.refused,
            lag_ms: millis(lag),
            ..standing
        }
    }

    /// Replicates from the primary until dropped. `propose` writes a command to the log and returns
    /// once it is applied or has failed. `job` gets the result of each attempt.
    pub(crate) async fn copy<F: Future<Output = ()>>(
        &self,
        continuity: &Continuity,
        gateways: &Gateways,
        job: &Job,
        propose: impl Fn(Command) -> F,
    ) {
        let store = &self.0.store;
        let source = || {
            let state = store.state();
            Some((self.primary_of(&state)?, state.primary_term()))
        };
        loop {
            *self.0.copied.lock() = ReplicationStatus::default();
            let mut changes = store.watch(&[Topic::Acls]);
            let followed = source();
            let Some((primary, term)) = &followed else {
                changes.changed().await;
                continue;
            };
            let follower =
                Follower::new(continuity, gateways, Progress::ACLS, primary, Some(*term));
            let moved = async {
                while source() == followed {
                    changes.changed().await;
                }
            };
            tokio::select! {
                biased;
                () = moved => tracing::info!(before = primary, primary = self.primary().as_ref().unwrap_or(&self.0.datacenter), "the primary datacenter has changed"),
                () = self.follow(&follower, job, &propose) => {}
            }
        }
    }

    async fn follow<F: Future<Output = ()>>(
        &self,
        follower: &Follower<'_>,
        job: &Job,
        propose: &impl Fn(Command) -> F,
    ) {
        let primary = &follower.source();
        let last = &Mutex::new(Comparison::default());
        // A write that is left out shows up as a difference.
        let write = &|command| async move {
            if follower.advance(propose).await.is_ok() {
                propose(command).await;
            }
        };
        let round = |after| async move {
            let before = if after == 0 {
                Comparison::default()
            } else {
                last.lock().clone()
            };
            let now = self
                .copy_once(primary, &follower.gateways, &before, write)
                .await?;
            if !now.lacks.is_empty() && now.lacks != before.lacks {
                tracing::warn!(
                    primary,
                    error = now.lacks,
                    "cannot replicate all tokens, policies and roles"
                );
            }
            *last.lock() = now.clone();
            Ok(Round {
                lacks: now.lacks,
                ..Round::complete(now.index)
            })
        };
        follower
            .run(job, propose, round, |result| self.report(result))
            .await;
    }

    fn report(&self, result: Result<&Round, &Status>) {
        let mut copied = self.0.copied.lock();
        match result {
            Ok(round) if round.lacks.is_empty() => {
                (copied.index, copied.equal, copied.success_ms) =
                    (round.index, Some(Instant::now()), now_ms())
            }
            _ => copied.error_ms = now_ms(),
        }
        copied.error = result.map_or_else(
            |status| status.message().to_owned(),
            |round| round.lacks.clone(),
        );
        copied.refused = result.is_err_and(|status| {
            Reason::from_status(status) == Reason::Denied
                && !causeway_proto::rejection::is_not_exported(status)
        });
        if let Some(at) = copied.equal {
            metrics::gauge!("causeway_acl_replication_lag_seconds").set(at.elapsed().as_secs_f64());
        }
    }

    /// Waits until the primary has changed since the last comparison, and applies the differences.
    pub(super) async fn copy_once<F: Future<Output = ()>>(
        &self,
        primary: &str,
        gateways: &Gateways,
        last: &Comparison,
        propose: &impl Fn(Command) -> F,
    ) -> Result<Comparison, Status> {
        let meta = blocking_read(primary, last.index, BLOCKING_QUERY_WAIT);
        let is_standby = self.is_standby(&self.0.datacenter);

        let unless_same = {
            let state = self.0.store.state();
            // Our own local tokens matter only while one of them keeps a copy out.
            if last.lacks.is_empty() {
                state.acl_shared_unchanged_since(last.own_index)
            } else {
                state.acl_index(Kind::Unspecified) == last.own_index
            }
        };
        let request = ListRequest {
            copies: true,
            derived: true,
            unless_same,
            ..ListRequest::default()
        };
        let within = BLOCKING_QUERY_WAIT + RESPONSE_TIMEOUT;
        let reply = gateways
            .call(&meta, within, request, client!(AclClient::list))
            .await?;
        let at = ResponseMeta::from_response(&reply).index;
        let reply = reply.into_inner();
        self.0.copied.lock().standbys.clone_from(&reply.standbys);
        let primary_record = self.0.store.state().acl_primary().cloned();

        let own = &self.0.datacenter;
        let step = primary::next_step(
            own,
            primary_record.as_deref(),
            reply.primary_record.as_ref(),
        );
        match &step {
            PrimaryStep::Copy | PrimaryStep::Take(_) => {}
            PrimaryStep::NotYet => {
                let text = format!(
                    "{primary} is to be the primary datacenter, and has not taken over yet"
                );
                return Err(Reason::Draining.status(text));
            }
            PrimaryStep::Follow(primary_record) => {
                self.record_primary(primary_record, false, propose).await?;
                return Ok(Comparison::default());
            }
        }

        if reply.same {
            return match &step {
                // The new primary needs the complete items, with secrets.
                PrimaryStep::Take(_) => Ok(Comparison::default()),
                _ => Ok(Comparison {
                    index: at,
                    ..last.clone()
                }),
            };
        }

        if reply.redacted {
            let text = "acl.tokens.replication may not see secrets: give it a policy with acl = \
                        \"write\" in the primary datacenter";
            return Err(Reason::Denied.status(text));
        }

        let keep = if step == PrimaryStep::Copy && !is_standby {
            TokenCopy::Derived(own)
        } else {
            TokenCopy::Secret
        };
        let plan = || {
            let state = self.0.store.state();
            let ours: Vec<Item> = state.acl_items().filter(is_copied).collect();
            let (delete, set) = changes(primary, keep, &ours, &reply.items);
            (
                state.acl_index(Kind::Unspecified),
                CopyPlan::new(&state, delete, set),
            )
        };
        let term = primary_record
            .as_ref()
            .map_or(0, |primary_record| primary_record.term);
        let (own_index, left) = self.write_copies(primary, term, plan, propose).await;
        if !left.is_empty() {
            return Err(Reason::Internal.status(format!(
                "the servers of {own} did not write {}; the leader's log has the reason, and it \
                 tries again",
                left.describe_writes()
            )));
        }

        if let Some(tokens) = left.describe_conflicts() {
            let lacks = format!(
                "everything is replicated except tokens whose accessor ID or secret a local token \
                 of {own} has: {tokens}; delete one token of each pair"
            );
            return Ok(Comparison {
                index: at,
                lacks,
                own_index,
            });
        }

        if let PrimaryStep::Take(primary_record) = &step {
            self.record_primary(primary_record, true, propose).await?;
        }
        Ok(Comparison {
            index: at,
            lacks: String::new(),
            own_index,
        })
    }

    /// Writes the differences to the log. `plan` computes them from the current state, and also
    /// returns the index of its tables. Returns its result after the last write.
    async fn write_copies<F: Future<Output = ()>>(
        &self,
        primary: &str,
        term: u64,
        plan: impl Fn() -> (u64, CopyPlan),
        propose: &impl Fn(Command) -> F,
    ) -> (u64, CopyPlan) {
        let write = |change: Change| {
            propose(Command {
                call: None,
                command: Some(command::Command::Acl(Change { term, ..change })),
            })
        };
        let table_index = || self.0.store.state().acl_index(Kind::Unspecified);

        let (index, desired) = plan();
        if desired.is_empty() {
            return (index, desired);
        }
        for change in desired.batches(MAX_BATCH_ITEMS) {
            write(change).await;
        }

        // A batch is refused as a whole, also if only one of its items is at fault.
        let (mut index, mut left) = plan();
        if !left.is_empty() {
            let mut refusals = 0;
            for change in left.single_writes() {
                let before = table_index();
                write(change).await;
                refusals += usize::from(table_index() == before);
                if refusals == MAX_REFUSALS {
                    break;
                }
            }
            (index, left) = plan();
        }

        let count = desired.len().saturating_sub(left.len());
        if count > 0 {
            tracing::info!(primary, count, "replicated tokens, policies and roles");
        }
        (index, left)
    }

    /// Records the new primary in the log. `taken`: it is this datacenter.
    async fn record_primary<F: Future<Output = ()>>(
        &self,
        primary_record: &PrimaryRecord,
        taken: bool,
        propose: &impl Fn(Command) -> F,
    ) -> Result<(), Status> {
        let change = Change {
            primary_record: Some(primary_record.clone()),
            taken,
            ..Change::default()
        };
        propose(Command {
            call: None,
            command: Some(command::Command::Acl(change)),
        })
        .await;
        let written = self.0.store.state().primary_term() >= primary_record.term;
        if !written {
            return Err(Reason::Internal.status("cannot record the primary datacenter"));
        }
        Ok(())
    }

    /// Logs which configured tokens are missing. They are not created again, since they may have
    /// been deleted on purpose.
    fn log_missing_tokens(&self) {
        let state = self.0.store.state();
        if state.acl_bootstrap() == 0 || self.primary_of(&state).is_some() {
            return;
        }
        let missing =
            |token: &&super::super::InitialToken| state.acl_by_secret(&token.secret.0).is_none();
        for token in self.0.settings.initial_tokens.load().iter().filter(missing) {
            tracing::info!(
                name = token.name,
                "a token of acl.initial_tokens does not exist; they are created at bootstrap \
                 only: use `causeway acl token create`"
            );
        }
    }

    /// Creates missing built-in items if this is the primary, and deletes expired tokens.
    pub(crate) async fn maintain<F: Future<Output = ()>>(
        &self,
        environment: crate::continuity::Environment,
        propose: impl Fn(Command) -> F,
    ) {
        let inner = &*self.0;
        self.log_missing_tokens();
        let mut noted = (0, Vec::new());
        loop {
            let state = inner.store.state();
            let mut change = Change {
                delete: {
                    let clock = self.clock(&state);
                    state.acl_expired(|token| clock.has_expired(token))
                },
                term: state.primary_term(),
                ..Change::default()
            };
            let primary = self.primary_of(&state);
            if primary.is_none() {
                if state.acl_policy(GLOBAL_MANAGEMENT_ID).is_none() {
                    change.set.push(write::global_management());
                }
                // A policy with that name may have been created by a user.
                if state
                    .acl(Kind::Policy, "", write::GLOBAL_READ_ONLY)
                    .0
                    .is_none()
                {
                    change.set.push(write::global_read_only());
                }
                if state.acl_by_secret(ANONYMOUS_SECRET).is_none() {
                    change.set.push(write::anonymous(now_ns()));
                }

                if let Some(secret) = inner.settings.initial_management.get()
                    && state.is_new_secret(&secret.0)
                {
                    let accessor = v4_from_bits(environment.id());
                    change.set.push(write::management(
                        accessor,
                        secret.0.clone(),
                        FIRST_TOKEN,
                        now_ns(),
                    ));
                    // Prevents another bootstrap.
                    change.bootstrap = (state.acl_bootstrap() == 0).then(Bootstrap::default);
                    if change.bootstrap.is_some() {
                        let id = || v4_from_bits(environment.id());
                        let tokens = inner.settings.initial_tokens.load();
                        change.set.extend(
                            tokens
                                .iter()
                                .flat_map(|token| write::initial(token, id(), id(), now_ns())),
                        );
                    }
                }
            }

            drop(state);
            if !(change.delete.is_empty() && change.set.is_empty()) {
                propose(Command {
                    call: None,
                    command: Some(command::Command::Acl(change)),
                })
                .await;
            }
            let state = inner.store.state();
            let inputs = (state.acl_index(Kind::Token), self.configured_secrets());
            if noted != inputs {
                match state.note_secrets(&inputs.1) {
                    Some(command) => propose(command).await,
                    None => noted = inputs,
                }
            }
            drop(state);
            tokio::time::sleep(MAINTENANCE_INTERVAL).await;
        }
    }
}

/// Whether the primary's items of this kind apply everywhere. Auth methods and binding rules belong
/// to their own datacenter.
fn is_copied(item: &Item) -> bool {
    matches!(
        &item.item,
        Some(AclItem::Token(_) | AclItem::Policy(_) | AclItem::Role(_))
    )
}
