use causeway_proto::name::{FEDERATION_PREFIX, is_reserved_key};
use causeway_proto::txn::TxnReply;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::feature;

const IDENTITY: &str = "causeway/federation/identity";

async fn apply(bench: &Bench, verb: Verb, key: &str) -> Result<bool, Status> {
    let request = ApplyRequest {
        verb: verb.into(),
        key: key.into(),
        ..ApplyRequest::default()
    };
    Ok(KvClient::new(bench.channel.clone())
        .apply(request)
        .await?
        .into_inner()
        .done)
}

async fn transact(bench: &Bench, ops: &[(&str, &str)]) -> Result<TxnReply, Status> {
    let ops = ops.iter().map(|(verb, key)| {
        let entry = Some(Entry {
            key: (*key).to_owned(),
            ..Entry::default()
        });
        txn::Op {
            op: Some(op::Op::Kv(KvOp {
                verb: (*verb).to_owned(),
                entry,
            })),
        }
    });
    TxnClient::new(bench.channel.clone())
        .apply(TxnRequest { ops: ops.collect() })
        .await
        .map(Response::into_inner)
}

/// A datacenter of this feature level whose gateway has written its identity.
async fn federated(level: u32) -> Bench {
    let bench = bench();
    bench.log.propose(feature::raise(level)).await.unwrap();
    assert!(apply(&bench, Verb::Cas, IDENTITY).await.unwrap());
    bench
}

async fn identity(bench: &Bench) -> Option<Entry> {
    KvClient::new(bench.channel.clone())
        .get(GetRequest {
            key: IDENTITY.into(),
        })
        .await
        .unwrap()
        .into_inner()
        .entry
}

#[tokio::test]
async fn a_recursive_deletion_removes_exactly_the_keys_of_users() {
    for seed in 0..40 {
        let mut random = StdRng::seed_from_u64(seed);
        let bench = federated(feature::FEDERATION_TABLE - u32::from(seed % 4 > 0)).await;
        let before = identity(&bench).await.unwrap();
        // Keys that leave the reserved prefix at any point, or end on the way.
        let mut keys = BTreeSet::new();
        while keys.len() < 30 {
            let stem = &FEDERATION_PREFIX[..random.random_range(0..FEDERATION_PREFIX.len())];
            let key = format!(
                "{stem}{}",
                ["", "a", "/x", "\0", "\u{7f}", "é", "日本"][random.random_range(0..7)]
            );
            keys.extend(Some(key).filter(|key| !key.is_empty() && !is_reserved_key(key)));
        }
        for key in &keys {
            apply(&bench, Verb::Set, key).await.unwrap();
        }

        let prefix = &FEDERATION_PREFIX
            [..random.random_range(0..FEDERATION_PREFIX.len()) * usize::from(seed % 5 > 0)];
        if seed % 3 == 0 {
            let reply = transact(
                &bench,
                &[("set", &format!("{prefix}ß")), ("delete-tree", prefix)],
            )
            .await
            .unwrap();
            assert_eq!(
                (reply.results.len(), reply.errors.len()),
                (1, 0),
                "seed {seed}"
            );
        } else {
            assert!(
                apply(&bench, Verb::DeleteTree, prefix).await.unwrap(),
                "seed {seed}"
            );
        }

        let left: Vec<String> = keys
            .into_iter()
            .filter(|key| !key.starts_with(prefix))
            .collect();
        assert_eq!(
            bench.log.store.state().kv_keys("", "").0,
            left,
            "seed {seed}"
        );
        assert_eq!(identity(&bench).await, Some(before), "seed {seed}");
    }
}

#[tokio::test]
async fn only_the_verbs_of_gateways_reach_the_state() {
    for level in [feature::FEDERATION_TABLE - 1, feature::FEDERATION_TABLE] {
        let bench = federated(level).await;
        let before = identity(&bench).await.unwrap();

        for verb in [
            Verb::Set,
            Verb::Lock,
            Verb::Unlock,
            Verb::Delete,
            Verb::DeleteTree,
        ] {
            let refused = apply(&bench, verb, IDENTITY).await.unwrap_err();
            assert_eq!(Reason::from_status(&refused), Reason::Denied, "{verb:?}");
        }
        for verb in [
            "get",
            "get-tree",
            "check-index",
            "set",
            "cas",
            "lock",
            "delete",
            "delete-cas",
            "delete-tree",
        ] {
            let refused = transact(&bench, &[(verb, IDENTITY)]).await.unwrap_err();
            assert_eq!(Reason::from_status(&refused), Reason::Denied, "{verb}");
        }
        assert_eq!(
            transact(&bench, &[("get-tree", "causeway/")])
                .await
                .unwrap()
                .results,
            []
        );

        // Errors have the positions of the caller's operations.
        let failed = transact(&bench, &[("get", "a"), ("delete-tree", ""), ("get", "b")])
            .await
            .unwrap();
        assert_eq!(
            failed
                .errors
                .iter()
                .map(|error| error.op_index)
                .collect::<Vec<_>>(),
            [0, 2]
        );
        assert_eq!(identity(&bench).await, Some(before));
    }
}
