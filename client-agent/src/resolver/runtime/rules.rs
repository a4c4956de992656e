//! Follows the failover rules, imports and drains at the servers, and logs when that fails.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant, SystemTime};

use causeway_proto::config::config_client::ConfigClient;
use causeway_proto::config::{EntriesReply, KnownImports, ListRequest};
use causeway_proto::meta::{Consistency, Meta, ResponseMeta};
use causeway_proto::rejection::Reason;
use causeway_util::backoff;
use causeway_util::clock::{millis, unix_ms};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tonic::Status;

use super::{Inner, MAX_RESPONSE_BYTES, RPC_TIMEOUT, rules_file};
use crate::resolver::Rules;

/// How long the servers hold a request for the rules.
const RULES_QUERY_WAIT: Duration = Duration::from_secs(300);
/// The same while the entries may await a restore: servers do not respond when an empty primary is
/// accepted.
const HELD_RULES_QUERY_WAIT: Duration = Duration::from_secs(10);
/// How long requests may fail before that is logged. They do so at each start, until the agent has
/// found its servers.
const FAILURE_LOG_DELAY: Duration = Duration::from_secs(5);
/// How long an agent that has just started waits for its servers before it uses the saved rules.
const SAVED_RULES_DELAY: Duration = Duration::from_millis(500);
/// Number of epochs that an agent can start at. Indexes have room for twice as many.
const STARTING_EPOCHS: u64 = 480;

/// How far the agent has come with reading the rules.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RulesState {
    /// The agent has none yet, and lookups wait.
    Awaited,
    /// The servers refuse to send any. Lookups go on without rules.
    Refused,
    /// The agent uses those that it saved before its restart.
    Saved,
    /// The servers have sent them.
    Loaded,
}

impl RulesState {
    pub(super) fn is_loaded(self) -> bool {
        self == Self::Loaded
    }
}

impl Inner {
    /// Applies new rules, and ends or renews the choices that hold the old ones.
    pub(super) fn define(&self, reply: EntriesReply, state: RulesState) {
        let entries = &reply.entries;
        let old = self.rules.load_full();
        let mut new = Rules::new(&self.own, entries, reply.imports);
        new.drains = reply.drains;
        new.drains
            .sort_by(|a, b| (&a.datacenter, &a.service).cmp(&(&b.datacenter, &b.service)));
        new.succeed(&old);
        let was_loaded = self.rules_state.borrow().is_loaded();
        if was_loaded && new == *old {
            return;
        }

        let last_epoch = self.last_epoch.load(Ordering::Acquire).max(old.first_epoch);
        let newest = entries.iter().map(|entry| entry.modify_index).max();
        new.first_epoch = if last_epoch > 0 || old.has_routing() {
            // A choice of the old rules may move once more before it is dropped.
            last_epoch + 2
        } else if new.has_routing() {
            // The entries may have changed while the agent was stopped, and clients keep their
            // epoch.
            newest.unwrap_or_default() % STARTING_EPOCHS
        } else {
            0
        };
        if was_loaded || !entries.is_empty() {
            tracing::info!(entries = entries.len(), "failover definitions reloaded");
        }
        if new.may_lead_elsewhere() {
            self.request_datacenters();
        }
        self.rules.store(Arc::new(new));

        self.replace_outdated(&mut self.choices.write(), Instant::now());
        self.rules_version.invalidate();
        self.rules_state.send_replace(state);
    }

    /// Follows the rules until the agent stops. `file` keeps them across restarts.
    pub(super) async fn follow_rules(self: Arc<Self>, file: Option<PathBuf>) {
        let (latest, to_apply) = watch::channel(None);
        let to_save = latest.subscribe();
        let save = async {
            if let Some(file) = &file {
                rules_file::keep_current(file.clone(), to_save).await;
            }
        };
        let apply = self.apply_rules(to_apply, file.as_deref());
        self.stop
            .run_until_cancelled(async {
                tokio::join!(self.read_rules(&latest, file.as_deref()), apply, save)
            })
            .await;
    }

    /// Applies the rules whenever they change or a drain ends, which needs no server. Until the
    /// servers have sent any, those in `file` apply.
    async fn apply_rules(
        &self,
        mut latest: watch::Receiver<Option<EntriesReply>>,
        file: Option<&Path>,
    ) {
        let _ = timeout(SAVED_RULES_DELAY, latest.changed()).await;
        let saved = match file {
            Some(file) if latest.borrow().is_none() => rules_file::read(file).await,
            _ => None,
        };

        let mut now_ms = unix_ms(SystemTime::now());
        loop {
            let loaded = latest.borrow_and_update().clone();
            let state = if loaded.is_some() {
                RulesState::Loaded
            } else {
                RulesState::Saved
            };
            let mut until_next_end = Duration::MAX;
            if let Some(mut reply) = loaded.or_else(|| saved.clone()) {
                reply.drains.retain(|drain| drain.until_ms > now_ms);
                // Without their times, the same drains are equal in every response.
                for drain in &mut reply.drains {
                    let left = Duration::from_millis(std::mem::take(&mut drain.until_ms) - now_ms);
                    until_next_end = until_next_end.min(left);
                }
                self.define(reply, state);
            }
            now_ms = match timeout(until_next_end, latest.changed()).await {
                Ok(Ok(())) => unix_ms(SystemTime::now()),
                Ok(Err(_)) => return,
                // The time of day may have been changed meanwhile.
                Err(_) => now_ms.saturating_add(millis(until_next_end)),
            };
        }
    }

    async fn read_rules(&self, latest: &watch::Sender<Option<EntriesReply>>, file: Option<&Path>) {
        let mut holds = false;
        let mut last = ResponseMeta::default();
        let mut known = KnownImports::default();
        let mut failures = 0_u32;
        let mut failing_since = None;
        let mut is_logged = false;

        loop {
            // After a failure it must not block, so that the end of the failure is noticed.
            let min_index = if failures == 0 { last.index } else { 0 };
            let wait = if holds {
                HELD_RULES_QUERY_WAIT
            } else {
                RULES_QUERY_WAIT
            };
            match self.list(min_index, wait, &known).await {
                // A wait that ends without a change must not prolong or revive a drain. Servers of
                // 0.7.0 and earlier then send the time that was left when the wait began.
                Ok((reply, answer))
                    if min_index > 0 && answer.index == min_index && !reply.drains.is_empty() =>
                {
                    last.index = 0;
                    continue;
                }
                Ok((mut reply, answer)) => {
                    if std::mem::take(&mut is_logged) {
                        tracing::info!("the failover rules can be read again");
                    }
                    last = answer;
                    failures = 0;
                    failing_since = None;
                    known.held_drains = Some(reply.held_drains);
                    known.imports.clone_from(&reply.imports);
                    known.version = std::mem::take(&mut reply.version);
                    if let (Some(changes), Some(before)) = (reply.changes.take(), &*latest.borrow())
                    {
                        let kept = before
                            .entries
                            .iter()
                            .filter(|entry| !changes.names.contains(&entry.name));
                        reply.entries.extend(kept.cloned());
                        reply
                            .entries
                            .sort_by_cached_key(|entry| entry.name.to_lowercase());
                    }
                    holds = std::mem::take(&mut reply.may_await_restore);
                    if holds {
                        let before = latest.borrow().clone();
                        let before = match file {
                            Some(file) if before.is_none() => rules_file::read(file).await,
                            _ => before,
                        };
                        reply.entries = before.unwrap_or_default().entries;
                        // Later changes would not be relative to these entries.
                        known.version = 0;
                        holds = !reply.entries.is_empty();
                    }
                    let now_ms = unix_ms(SystemTime::now());
                    for drain in &mut reply.drains {
                        drain.until_ms =
                            now_ms.saturating_add(std::mem::take(&mut drain.remaining_ms));
                    }
                    // The source has an age, which differs in every response.
                    let rules = Some(EntriesReply {
                        source: None,
                        ..reply
                    });
                    if *latest.borrow() != rules {
                        latest.send_replace(rules);
                    }
                }
                // A datacenter that runs Consul has no rules for its gateway.
                Err(status) if Reason::from_status(&status) == Reason::Refused => {
                    failures = failures.saturating_add(1);
                    self.stop_awaiting_rules();
                }
                Err(status) => {
                    failures = failures.saturating_add(1);
                    let since = *failing_since.get_or_insert_with(Instant::now);
                    let is_denied = Reason::from_status(&status) == Reason::Denied;
                    if is_denied {
                        self.stop_awaiting_rules();
                    }
                    if !is_logged && (is_denied || since.elapsed() >= FAILURE_LOG_DELAY) {
                        is_logged = true;
                        tracing::warn!(
                            error = status.message(),
                            "cannot read the failover rules from the servers; only those that \
                             were read before apply; retrying"
                        );
                    }
                }
            }

            // Limits the request rate to a server that answers at once.
            let first = Duration::from_millis(50);
            let longest = match *self.rules_state.borrow() {
                RulesState::Awaited => Duration::from_millis(200),
                RulesState::Refused | RulesState::Saved => Duration::from_secs(1),
                RulesState::Loaded => Duration::from_secs(5),
            };
            sleep(backoff::delay(
                first,
                longest,
                failures.saturating_add(1),
                rand::random(),
            ))
            .await;
        }
    }

    /// Lets lookups go on without rules, if there are none from an earlier response or the file.
    fn stop_awaiting_rules(&self) {
        self.rules_state.send_if_modified(|state| {
            let is_awaited = *state == RulesState::Awaited;
            if is_awaited {
                *state = RulesState::Refused;
            }
            is_awaited
        });
    }

    async fn list(
        &self,
        min_index: u64,
        wait: Duration,
        known: &KnownImports,
    ) -> Result<(EntriesReply, ResponseMeta), Status> {
        let meta = Meta {
            consistency: Consistency::Stale,
            min_index,
            wait: Some(wait),
            ..Meta::default()
        };
        let request = ListRequest {
            known: Some(known.clone()),
            ..ListRequest::default()
        };
        let mut client =
            ConfigClient::new(self.channel.clone()).max_decoding_message_size(MAX_RESPONSE_BYTES);
        let reply = timeout(
            meta.wait_time(1.0) + RPC_TIMEOUT,
            client.list(meta.request(request)),
        )
        .await;
        let reply = reply.map_err(|_| Reason::Deadline.status("the request timed out"))??;
        let answer = ResponseMeta::from_response(&reply);
        Ok((reply.into_inner(), answer))
    }
}
