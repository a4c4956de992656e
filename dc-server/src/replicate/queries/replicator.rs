//! Replicates the primary datacenter's prepared queries, on the leader.

use std::time::Duration;

use causeway_proto::command::Command;
use causeway_proto::jobs::Job;
use causeway_proto::meta::{Meta, ResponseMeta};
use causeway_proto::query::queries_client::QueriesClient;
use causeway_proto::query::{ListRequest, PreparedQuery, QueriesReply};
use tonic::{Response, Status};

use super::{changes, derive, keep_known_token, lend};
use crate::gateways::client::client;
use crate::replicate::follower::{
    Follower, RESPONSE_TIMEOUT, Round, blocking_read, consistent_read,
};
use crate::store::{Store, Topic};

/// Timeout of a blocking query at the primary.
const BLOCKING_QUERY_WAIT: Duration = Duration::from_secs(10);

/// Replicates until dropped; see [`Follower::run`].
pub(crate) async fn follow<F: Future>(
    follower: Follower<'_>,
    job: &Job,
    propose: &impl Fn(Command) -> F,
) {
    let (primary, follower) = (&follower.source(), &follower);
    // A name that is taken or freed here changes what can be copied.
    let local = &tokio::sync::Mutex::new(follower.store().watch(&[Topic::Queries]));
    let round = |after| async move {
        let mut local = local.lock().await;
        let read = |after| list(follower, blocking_read(primary, after, BLOCKING_QUERY_WAIT));
        let reply = tokio::select! {
            biased;
            () = local.changed() => read(0).await,
            reply = read(after) => reply,
        };
        write(follower, reply?, propose).await
    };
    follower.run(job, propose, round, |_| ()).await;
}

/// Makes the copies equal to the primary's queries once.
pub(crate) async fn catch_up<F: Future>(
    follower: Follower<'_>,
    propose: &impl Fn(Command) -> F,
) -> Result<Round, Status> {
    let reply = list(&follower, consistent_read(&follower.source())).await?;
    write(&follower, reply, propose).await
}

async fn write<F: Future>(
    follower: &Follower<'_>,
    reply: Response<QueriesReply>,
    propose: &impl Fn(Command) -> F,
) -> Result<Round, Status> {
    let (primary, store) = (follower.source(), follower.store());
    let index = ResponseMeta::from_response(&reply).index;
    let mut theirs = reply.into_inner().queries;
    prepare_tokens(&mut theirs, store);
    follower
        .converge(
            || changes(&primary, &store.state().queries().0, &theirs),
            propose,
        )
        .await?;
    Ok(Round::complete(index))
}

/// Gives the primary's queries the tokens that their copies have here.
fn prepare_tokens(queries: &mut [PreparedQuery], store: &Store) {
    let state = store.state();
    for query in queries {
        let ours = state.query(&query.id).0;
        keep_known_token(query, ours.as_deref());
        // A former primary has secrets.
        if query.lent.is_empty() {
            lend(query, state.datacenter(), &[]);
            derive(query, state.datacenter());
        }
    }
}

async fn list(follower: &Follower<'_>, meta: Meta) -> Result<Response<QueriesReply>, Status> {
    let within = meta.wait.unwrap_or_default() + RESPONSE_TIMEOUT;
    follower
        .gateways
        .call(
            &meta,
            within,
            ListRequest { copies: true },
            client!(QueriesClient::list),
        )
        .await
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
    use crate::continuity::Continuity;
    use crate::gateways::Gateways;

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
        let store = Arc::new(Store::new());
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
        let propose = |command| {
            write(&command);
            copied.notify_one();
            std::future::ready(())
        };
        let continuity = Continuity::new(Arc::clone(&store), Default::default());
        let follower = Follower::new(&continuity, &gateways, "queries", "dc1", Some(0));
        let mut following = pin!(follow(follower, &job, &propose));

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
