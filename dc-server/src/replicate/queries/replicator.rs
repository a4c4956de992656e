//! Replicates the primary datacenter's prepared queries, on the leader.
#![allow(
    clippy::disallowed_methods,
    reason = "this file reads the clock, waits, and draws jitter for retries"
)]

use std::time::{Duration, Instant};

use causeway_proto::command::Command;
use causeway_proto::jobs::Job;
use causeway_proto::member::servers_accept_derived_tokens;
use causeway_proto::meta::{Meta, ResponseMeta};
use causeway_proto::query::queries_client::QueriesClient;
use causeway_proto::query::{ListRequest, PreparedQuery, QueriesReply};
use causeway_proto::rejection::Reason;
use tonic::Status;

use super::{changes, derive, keep_known_token, lend};
use crate::gateways::client::client;
use crate::gateways::{Gateways, query_delay};
use crate::replicate::{NOT_WRITTEN, consistent_read};
use crate::store::{Store, Topic};

/// Timeout of a blocking query at the primary.
const BLOCKING_QUERY_WAIT: Duration = Duration::from_secs(10);
/// Additional time for the response to such a query.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
/// Longest delay between retries.
const MAX_RETRY_DELAY: Duration = Duration::from_secs(5);

/// Replicates until dropped; the copies stay while the primary is unreachable. `propose` writes a
/// command to the log and returns once it is applied or has failed. Reports each try to `job`.
pub(crate) async fn follow<F: Future<Output = ()>>(
    primary: &str,
    gateways: &Gateways,
    store: &Store,
    job: &Job,
    propose: impl Fn(Command) -> F,
) {
    let gateways = &gateways.for_repeated_read();
    let mut index = 0;
    let mut failures = 0_u32;
    // A name that is taken or freed here changes what can be copied.
    let mut local = store.watch(&[Topic::Queries]);

    loop {
        let meta = Meta {
            datacenter: Some(primary.to_owned()),
            min_index: index,
            wait: Some(BLOCKING_QUERY_WAIT),
            is_background: true,
            hops: 1,
            ..Meta::default()
        };

        // Servers of the previous release find tokens only by their secrets.
        let derived = servers_accept_derived_tokens(&gateways.members.borrow());
        let response = tokio::select! {
            response = list(gateways, &meta, BLOCKING_QUERY_WAIT + RESPONSE_TIMEOUT, derived) => response,
            () = local.changed() => {
                index = 0;
                continue;
            }
        };

        let mut delay = Duration::ZERO;
        match response {
            Ok((mut reply, answer)) => {
                if derived {
                    prepare_tokens(&mut reply.queries, store);
                }
                let differ = || changes(primary, &store.state().queries().0, &reply.queries);
                let commands = differ();
                let changed = !commands.is_empty();
                for command in commands {
                    propose(command).await;
                }
                if changed {
                    // Ignores the changes made by the copies themselves.
                    local = store.watch(&[Topic::Queries]);
                }
                // Failed writes show up as differences again.
                let whole = !changed || differ().is_empty();
                if changed {
                    tracing::info!(
                        primary,
                        queries = reply.queries.len(),
                        "replicated prepared queries"
                    );
                }
                if whole {
                    job.record_success(Instant::now());
                } else {
                    job.record_failure(Instant::now(), NOT_WRITTEN);
                }
                delay = query_delay(index, answer.index);
                index = if whole { answer.index } else { 0 };
                failures = if whole { 0 } else { failures.saturating_add(1) };
            }
            Err(status) => {
                tracing::debug!(
                    primary,
                    error = status.message(),
                    "cannot replicate prepared queries; retrying"
                );
                job.record_failure(Instant::now(), status.message());
                failures = failures.saturating_add(1);
            }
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

/// Makes the copies equal to the primary's queries once.
pub(crate) async fn catch_up<F: Future<Output = ()>>(
    primary: &str,
    gateways: &Gateways,
    store: &Store,
    propose: impl Fn(Command) -> F,
) -> Result<(), Status> {
    let (mut reply, _) = list(gateways, &consistent_read(primary), RESPONSE_TIMEOUT, true).await?;
    prepare_tokens(&mut reply.queries, store);
    let differ = || changes(primary, &store.state().queries().0, &reply.queries);
    for command in differ() {
        propose(command).await;
    }
    differ()
        .is_empty()
        .then_some(())
        .ok_or_else(|| Reason::Internal.status(NOT_WRITTEN))
}

/// Gives the primary's queries the tokens that their copies have here.
fn prepare_tokens(queries: &mut [PreparedQuery], store: &Store) {
    let state = store.state();
    for query in queries {
        let ours = state.query(&query.id).0;
        keep_known_token(query, ours.as_deref());
        // A primary of the previous release sends secrets, and a former primary has some.
        if query.lent.is_empty() {
            lend(query, state.datacenter(), &[]);
            derive(query, state.datacenter());
        }
    }
}

async fn list(
    gateways: &Gateways,
    meta: &Meta,
    within: Duration,
    copies: bool,
) -> Result<(QueriesReply, ResponseMeta), Status> {
    let reply = gateways
        .call(
            meta,
            within,
            ListRequest { copies },
            client!(QueriesClient::list),
        )
        .await?;
    let answer = ResponseMeta::from_response(&reply);
    Ok((reply.into_inner(), answer))
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicU64, Ordering};

    use causeway_proto::channel::{Channel, Request};
    use causeway_proto::jobs::job;
    use causeway_proto::member::Members;
    use causeway_proto::query::Verb;
    use tokio::sync::{Notify, watch};

    use super::super::command;
    use super::*;
    use crate::access::acl::resolver::filter::answer;
    use crate::access::frame::body;

    /// The primary's blocking query is still waiting, so only the local change can trigger the
    /// copy.
    #[tokio::test(start_paused = true)]
    async fn a_name_that_is_set_free_between_two_questions_is_copied() {
        let query = |n: u8| {
            let id = format!("0000000{n}-0000-0000-0000-000000000000");
            PreparedQuery {
                id,
                name: "a".into(),
                ..PreparedQuery::default()
            }
        };
        let store = Store::new();
        let index = AtomicU64::new(1);
        let theirs = query(1);
        let write = |command: &Command| {
            let applied = store.apply(index.fetch_add(1, Ordering::Relaxed), command);
            assert_eq!(applied.outcome.error, "");
        };
        let primary = Channel::from_fn(move |request: Request| {
            let mut reply = answer(body(&QueriesReply {
                queries: vec![theirs.clone()],
            }));
            ResponseMeta {
                index: 5,
                ..ResponseMeta::default()
            }
            .write(reply.headers_mut());
            async move {
                if Meta::read(request.headers()).min_index > 0 {
                    std::future::pending::<()>().await;
                }
                Ok(reply)
            }
        });

        let gateways = Gateways {
            members: watch::Sender::new(Members::default()).subscribe(),
            dial: Arc::new(|_| Channel::closed(Status::unavailable("there is one gateway"))),
            local: Some(primary),
        };
        write(&command(Verb::Create, query(2)));

        let copied = Notify::new();
        let job = job("query-replication-test", "", 0);
        let mut following = pin!(follow("dc1", &gateways, &store, &job, |command| {
            write(&command);
            copied.notify_one();
            std::future::ready(())
        }));

        // Time is paused: after the response the loop waits a moment before the next query.
        for _ in 0..10 {
            assert!(futures::poll!(&mut following).is_pending());
        }
        write(&command(Verb::Delete, query(2)));
        tokio::select! {
            () = &mut following => {}
            done = tokio::time::timeout(crate::TEST_TIMEOUT, copied.notified()) => done.expect("a copy"),
        }
        assert_eq!(
            store
                .state()
                .resolve_query("a")
                .map(|query| query.origin.clone())
                .as_deref(),
            Some("dc1")
        );
    }
}
