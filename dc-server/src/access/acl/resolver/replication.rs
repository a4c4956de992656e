//! Replicates tokens, policies and roles from the primary datacenter, and deletes expired tokens.

use std::time::{Duration, Instant};

use causeway_proto::access::{ANONYMOUS_SECRET, GLOBAL_MANAGEMENT_ID};
use causeway_proto::acl::acl_client::AclClient;
use causeway_proto::acl::item::Item as Of;
use causeway_proto::acl::{
    Bootstrap, Change, Item, Kind, ListRequest, PrimaryRecord, ReplicationReply,
};
use causeway_proto::command::{Command, command};
use causeway_proto::jobs::Job;
use causeway_proto::member::{servers_accept_derived_tokens, servers_support_level};
use causeway_proto::meta::{Meta, ResponseMeta};
use causeway_proto::rejection::Reason;
use causeway_util::uuid::v4_from_bits;
use tonic::Status;

use super::super::copies::{TokenCopy, changes, have_legacy_secrets};
use super::super::copy_plan::CopyPlan;
use super::super::primary::{self, PrimaryStep};
use super::super::write;
use super::{Acls, MAINTENANCE_INTERVAL, ReplicationStatus, now_ms, now_ns, term};
use crate::feature;
use crate::gateways::client::client;
use crate::gateways::{Gateways, query_delay};
use crate::store::Topic;

/// Timeout of a blocking query at the primary; so often an unchanged replica is confirmed.
const BLOCKING_QUERY_WAIT: Duration = Duration::from_secs(2);
/// Additional time for the response to such a query.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
/// Longest delay between retries.
const MAX_RETRY_DELAY: Duration = Duration::from_secs(5);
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
    inputs: ComparisonInputs,
}

/// Everything else on which a comparison depends. If it is unchanged, the primary need not send its
/// items again.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct ComparisonInputs {
    /// Index of our own tables.
    own: u64,
    /// Our feature level, and whether all servers support the one from which nothing is omitted.
    level: u32,
    upgraded: bool,
    /// Whether tokens were requested with derived keys instead of secrets.
    derived: bool,
}

impl Acls {
    /// State of the replication from the primary, as the leader knows it.
    pub(crate) fn replication(&self) -> ReplicationReply {
        let state = self.0.store.state();
        let of = self.primary_of(&state);
        let own = &self.0.datacenter;
        let standing = ReplicationReply {
            primary: of.clone().unwrap_or_else(|| own.clone()),
            term: term(&state),
            ..ReplicationReply::default()
        };
        let Some(primary) = of else { return standing };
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
            lag_ms: u64::try_from(lag.as_millis()).unwrap_or(u64::MAX),
            with_secrets: have_legacy_secrets(&state),
            ..standing
        }
    }

    /// Replicates from the primary until dropped. `propose` writes a command to the log and returns
    /// once it is applied or has failed. `job` gets the result of each attempt.
    pub(crate) async fn copy<F: Future<Output = ()>>(
        &self,
        gateways: &Gateways,
        job: &Job,
        propose: impl Fn(Command) -> F,
    ) {
        let inner = &*self.0;
        *inner.copied.lock() = ReplicationStatus::default();
        let mut last = Comparison::default();
        let mut failures = 0_u32;
        let mut followed = None;
        let mut last_reason = None;
        // Every failure is followed by a complete comparison, which must not add to an overload.
        let gateways = &gateways.for_repeated_read();

        loop {
            let mut changes = inner.store.watch(&[Topic::Acls]);
            let primary = self.primary();
            if followed != primary {
                *inner.copied.lock() = ReplicationStatus::default();
                (last, failures) = (Comparison::default(), 0);
                followed.clone_from(&primary);
            }

            // Until another datacenter becomes the primary.
            let Some(primary) = &primary else {
                changes.changed().await;
                continue;
            };
            let mut delay = Duration::ZERO;
            let (error, reason) = match self.copy_once(primary, gateways, &last, &propose).await {
                Ok(comparison) => {
                    delay = query_delay(last.index, comparison.index);
                    (last, failures) = (comparison, 0);
                    (last.lacks.clone(), None)
                }
                Err(status) => {
                    (last, failures) = (Comparison::default(), failures.saturating_add(1));
                    (
                        status.message().to_owned(),
                        Some(Reason::from_status(&status)),
                    )
                }
            };
            let refused = reason == Some(Reason::Denied);
            // The text of such a refusal has numbers, which change with each attempt.
            let is_still_overloaded = [last_reason, reason] == [Some(Reason::Overloaded); 2];
            last_reason = reason;

            match error.as_str() {
                "" => job.record_success(Instant::now()),
                reason => job.record_failure(Instant::now(), reason),
            }
            {
                let mut copied = inner.copied.lock();
                if error.is_empty() {
                    (copied.index, copied.equal, copied.success_ms) =
                        (last.index, Some(Instant::now()), now_ms());
                } else {
                    if copied.error != error && !is_still_overloaded {
                        tracing::warn!(
                            primary,
                            error,
                            "cannot replicate tokens, policies and roles"
                        );
                    }
                    copied.error_ms = now_ms();
                }
                (copied.error, copied.refused) = (error, refused);
            }

            let lag = inner.copied.lock().equal.map(|at| at.elapsed());
            if let Some(lag) = lag {
                metrics::gauge!("causeway_acl_replication_lag_seconds").set(lag.as_secs_f64());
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

    /// Waits until the primary has changed since the last comparison, and applies the differences.
    pub(super) async fn copy_once<F: Future<Output = ()>>(
        &self,
        primary: &str,
        gateways: &Gateways,
        last: &Comparison,
        propose: &impl Fn(Command) -> F,
    ) -> Result<Comparison, Status> {
        let meta = Meta {
            datacenter: Some(primary.to_owned()),
            min_index: last.index,
            wait: Some(BLOCKING_QUERY_WAIT),
            is_background: true,
            hops: 1,
            ..Meta::default()
        };

        // Servers of the previous release find tokens only by their secrets.
        let may_derive = servers_accept_derived_tokens(&self.0.gateways.members.borrow());
        let list_items = |derived| {
            let unless_same = self.inputs(derived) == last.inputs;
            let request = ListRequest {
                copies: true,
                derived,
                unless_same,
                ..ListRequest::default()
            };
            gateways.call(
                &meta,
                BLOCKING_QUERY_WAIT + RESPONSE_TIMEOUT,
                request,
                client!(AclClient::list),
            )
        };
        let mut derived = may_derive && !have_legacy_secrets(&self.0.store.state());
        let mut reply = list_items(derived).await;
        let without_secrets = match &reply {
            Ok(reply) => reply.get_ref().redacted,
            Err(status) => Reason::from_status(status) == Reason::Denied,
        };
        if may_derive && !derived && without_secrets {
            derived = true;
            reply = list_items(derived).await;
        }

        let reply = reply?;
        let at = ResponseMeta::from_response(&reply).index;
        let mut reply = reply.into_inner();
        // While servers are being upgraded, the copies omit what earlier releases do not know, and
        // so until an operator rules out a downgrade; the use of such features elsewhere must not
        // do that. Once the log may contain them, all servers know them: a server of an earlier
        // release that appears later cannot join, and no longer affects the copies.
        let (may_go_back, primary_record) = {
            let state = self.0.store.state();
            (
                !derived && have_legacy_secrets(&state),
                state.acl_primary().cloned(),
            )
        };

        let mut inputs = self.inputs(derived);
        let mut lacking = 0;
        if inputs.level < feature::TEMPLATED_POLICIES_LEVEL && (!inputs.upgraded || may_go_back) {
            lacking = reply
                .items
                .iter()
                .filter(|item| feature::needs_feature_level_3(item))
                .count();
            reply.items.iter_mut().for_each(feature::as_first);
        }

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
                tracing::info!(
                    primary = primary_record.datacenter,
                    term = primary_record.term,
                    "another datacenter became the primary"
                );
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
            let text = "acl.tokens.replication may not see secrets: give it a policy with acl = \"write\" in the primary datacenter";
            return Err(Reason::Denied.status(text));
        }

        let keep = if derived && step == PrimaryStep::Copy {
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
        inputs.own = own_index;
        if !left.is_empty() {
            return Err(Reason::Internal.status(format!(
                "the servers of {own} did not write {}; the leader's log has the reason, and it tries again",
                left.describe_writes()
            )));
        }

        if let Some(tokens) = left.describe_conflicts() {
            let lacks = format!(
                "everything is replicated except tokens whose accessor ID or secret a local token of {own} has: {tokens}; delete one token of each pair"
            );
            return Ok(Comparison {
                index: at,
                lacks,
                inputs,
            });
        }

        // Reported as an error, so that this datacenter cannot become the primary: the omitted
        // parts would be lost everywhere.
        if lacking > 0 {
            let then = match inputs.upgraded {
                true => format!(
                    "when no server of {own} has to go back to an earlier release, run `causeway operator feature-level -raise`"
                ),
                false => format!("upgrade all servers of {own}"),
            };
            let lacks = format!(
                "{lacking} tokens and roles are copied without names and templated policies, which earlier releases do not know: {then}"
            );
            return Ok(Comparison {
                index: at,
                lacks,
                inputs,
            });
        }

        if let PrimaryStep::Take(primary_record) = &step {
            self.record_primary(primary_record, true, propose).await?;
            tracing::info!(
                before = primary,
                term = primary_record.term,
                "this datacenter became the primary"
            );
        }
        Ok(Comparison {
            index: at,
            lacks: String::new(),
            inputs,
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

    /// The current dependencies of a comparison.
    fn inputs(&self, derived: bool) -> ComparisonInputs {
        let state = self.0.store.state();
        let upgraded = servers_support_level(
            &self.0.gateways.members.borrow(),
            feature::TEMPLATED_POLICIES_LEVEL,
        );
        ComparisonInputs {
            own: state.acl_index(Kind::Unspecified),
            level: state.feature_level(),
            upgraded,
            derived,
        }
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
        let written = term(&self.0.store.state()) >= primary_record.term;
        written
            .then_some(())
            .ok_or_else(|| Reason::Internal.status("cannot record the primary datacenter"))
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
        for token in self.0.settings.initial_tokens.iter().filter(missing) {
            tracing::info!(
                name = token.name,
                "a token of acl.initial_tokens does not exist; they are created at bootstrap only: use `causeway acl token create`"
            );
        }
    }

    /// Creates missing built-in items if this is the primary, and deletes expired tokens.
    pub(crate) async fn maintain<F: Future<Output = ()>>(&self, propose: impl Fn(Command) -> F) {
        let inner = &*self.0;
        self.log_missing_tokens();
        loop {
            let state = inner.store.state();
            let mut change = Change {
                delete: state.acl_expired(now_ms()),
                term: term(&state),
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
                    && state.acl_by_secret(&secret.0).is_none()
                {
                    let accessor = v4_from_bits(rand::random());
                    change.set.push(write::management(
                        accessor,
                        secret.0.clone(),
                        "Initial Management Token",
                        now_ns(),
                    ));
                    // Prevents another bootstrap.
                    change.bootstrap = (state.acl_bootstrap() == 0).then(Bootstrap::default);
                    if change.bootstrap.is_some() {
                        let id = || v4_from_bits(rand::random());
                        let tokens = inner.settings.initial_tokens.iter();
                        change.set.extend(
                            tokens.flat_map(|token| write::initial(token, id(), id(), now_ns())),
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
            tokio::time::sleep(MAINTENANCE_INTERVAL).await;
        }
    }
}

/// Whether the primary's items of this kind apply everywhere. Auth methods and binding rules belong
/// to their own datacenter.
fn is_copied(item: &Item) -> bool {
    matches!(&item.item, Some(Of::Token(_) | Of::Policy(_) | Of::Role(_)))
}
