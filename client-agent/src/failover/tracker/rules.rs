//! Follows the failover rules and imports at the servers, and logs when that fails.

use std::sync::Arc;
use std::time::{Duration, Instant};

use causeway_proto::config::config_client::ConfigClient;
use causeway_proto::config::{EntriesReply, KnownImports, ListRequest};
use causeway_proto::meta::{Consistency, Meta, ResponseMeta};
use causeway_proto::rejection::Reason;
use causeway_util::backoff;
use tokio::time::{sleep, timeout};
use tonic::Status;

use super::{Inner, MAX_RESPONSE_BYTES, RPC_TIMEOUT, RulesState};

/// How long the servers hold a request for the rules.
const RULES_QUERY_WAIT: Duration = Duration::from_secs(300);
/// The same while servers of an earlier release hide some entries: they do not respond when the
/// token gets more permissions.
const FILTERED_RULES_QUERY_WAIT: Duration = Duration::from_secs(10);
/// How long requests may fail before that is logged. They do so at each start, until the agent has
/// found its servers.
const FAILURE_LOG_DELAY: Duration = Duration::from_secs(5);

impl Inner {
    pub(super) async fn follow_rules(self: Arc<Self>) {
        // A request to a silent server fails only after its whole timeout.
        let give_up = async {
            sleep(FAILURE_LOG_DELAY).await;
            self.stop_awaiting_rules();
        };
        self.stop
            .run_until_cancelled(async { tokio::join!(self.read_rules(), give_up) })
            .await;
    }

    async fn read_rules(&self) {
        let mut last = ResponseMeta::default();
        let mut known = KnownImports::default();
        let mut failures = 0_u32;
        let mut failing_since = None;
        let mut is_logged = false;

        loop {
            // After a failure it must not block, so that the end of the failure is noticed.
            let min_index = if failures == 0 { last.index } else { 0 };
            let wait = if last.filtered {
                FILTERED_RULES_QUERY_WAIT
            } else {
                RULES_QUERY_WAIT
            };
            match self.list(min_index, wait, &known).await {
                Ok((reply, answer)) => {
                    if std::mem::take(&mut is_logged) {
                        tracing::info!("the failover rules can be read again");
                    }
                    if answer.filtered && !last.filtered {
                        tracing::warn!(
                            "a server of an earlier release hides config entries from the token for DNS, and failover rules among them do not apply; upgrade the servers, or let that token read all services"
                        );
                    }
                    last = answer;
                    failures = 0;
                    failing_since = None;
                    known.imports.clone_from(&reply.imports);
                    self.define(&reply.entries, reply.imports);
                }
                // A datacenter that runs Consul has no rules for its gateway.
                Err(status) if Reason::from_status(&status) == Reason::Refused => {
                    failures = failures.saturating_add(1);
                    self.stop_awaiting_rules();
                }
                Err(status) => {
                    failures = failures.saturating_add(1);
                    let since = *failing_since.get_or_insert_with(Instant::now);
                    if !is_logged
                        && (since.elapsed() >= FAILURE_LOG_DELAY
                            || Reason::from_status(&status) == Reason::Denied)
                    {
                        is_logged = true;
                        self.stop_awaiting_rules();
                        tracing::warn!(
                            error = status.message(),
                            "cannot read the failover rules from the servers; only those that were read before apply; retrying"
                        );
                    }
                }
            }

            // Limits the request rate to a server that answers at once.
            let first = Duration::from_millis(50);
            let longest = match *self.rules_state.borrow() {
                RulesState::Awaited => Duration::from_millis(200),
                RulesState::Unavailable => Duration::from_secs(1),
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

    /// Lets lookups go on without the rules, if there never were any.
    fn stop_awaiting_rules(&self) {
        self.rules_state.send_if_modified(|state| {
            let is_awaited = *state == RulesState::Awaited;
            if is_awaited {
                *state = RulesState::Unavailable;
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
