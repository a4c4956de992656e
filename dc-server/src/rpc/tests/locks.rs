//! Acquisitions that are in the log together with the end of the holder's session.

use futures::FutureExt as _;
use futures::future::{join, join3};

use super::*;

/// A node with two sessions, whose log is applied only when a writer has waited for it.
async fn two_sessions() -> (Service<AtOnce>, String, String) {
    let bench = bench();
    bench.register("a", "", &[]).await;
    let create = async || {
        let session = Some(Session {
            node: "a".into(),
            lock_delay_ms: 15_000,
            ..Session::default()
        });
        let mut sessions = SessionsClient::new(bench.channel.clone());
        let created = sessions.create(CreateRequest { session }).await;
        created.unwrap().into_inner().id
    };
    let (holder, rival) = (create().await, create().await);
    *bench.log.unapplied.lock() = Some(Vec::new());
    let store = Arc::clone(&bench.log.store);
    let handlers = Handlers::new(store, bench.log, "dc1".into(), CancellationToken::new());
    (Service(Arc::new(handlers)), holder, rival)
}

async fn acquire(server: &Service<AtOnce>, session: &str) -> bool {
    let request = ApplyRequest {
        verb: Verb::Lock.into(),
        key: "k".into(),
        session: session.into(),
        ..ApplyRequest::default()
    };
    server.kv_apply(None, request).await.unwrap().done
}

async fn end(server: &Service<AtOnce>, session: &str) {
    let end = command::command::Command::SessionDestroy(DestroyRequest { id: session.into() });
    server.write(None, end).await.unwrap();
}

/// Runs a transaction of verbs with their sessions, and returns its errors.
async fn transact(server: &Service<AtOnce>, ops: &[(&str, &str)]) -> Vec<String> {
    let op = |(verb, session): &(&str, &str)| txn::Op {
        op: Some(op::Op::Kv(KvOp {
            verb: (*verb).into(),
            entry: Some(Entry {
                key: "k".into(),
                session: (*session).into(),
                ..Entry::default()
            }),
        })),
    };
    let ops = ops.iter().map(op).collect();
    let reply = txn::txn_server::Txn::apply(server, Request::new(TxnRequest { ops })).await;
    let errors = reply.unwrap().into_inner().errors;
    errors.into_iter().map(|error| error.what).collect()
}

#[tokio::test]
async fn an_acquisition_behind_the_end_of_the_holder_fails() {
    let (server, holder, rival) = two_sessions().await;
    assert!(acquire(&server, &holder).await);
    assert!(
        !join(end(&server, &holder), acquire(&server, &rival))
            .await
            .1
    );

    server.log.delayed.lock().clear();
    assert!(acquire(&server, &rival).await);
}

#[tokio::test]
async fn a_transaction_behind_the_end_of_the_holder_fails() {
    let (server, holder, rival) = two_sessions().await;
    assert!(acquire(&server, &rival).await);
    let handover = [("unlock", &*rival), ("lock", &*holder)];
    assert_eq!(transact(&server, &handover).await, [""; 0]);

    let lock = [("lock", &*rival)];
    let ((), errors) = join(end(&server, &holder), transact(&server, &lock)).await;
    assert_eq!(errors, ["failed to lock key \"k\", lock is already held"]);
}

#[tokio::test]
async fn a_holder_whose_acquisition_is_not_applied_yet_has_its_lock_delay() {
    let (server, holder, rival) = two_sessions().await;
    let (first, second) = (acquire(&server, &holder), acquire(&server, &rival));
    let all = join3(first, end(&server, &holder), second);
    assert_eq!(all.await, (true, (), false));
}

#[tokio::test]
async fn an_abandoned_acquisition_has_its_lock_delay() {
    let (server, holder, rival) = two_sessions().await;
    assert_eq!(acquire(&server, &holder).now_or_never(), None);
    assert!(
        !join(end(&server, &holder), acquire(&server, &rival))
            .await
            .1
    );
}
