//! Property tests of the store: arbitrary commands give the same bytes whether they are applied one
//! by one, in batches, with retries, or across a snapshot and restore. The invariants of the state
//! are checked after every step.

use std::cell::Cell;

use causeway_proto::command::{Call, ReapTombstones};
use causeway_proto::kv::Entry;
use causeway_proto::txn::{self, KvOp, NodeOp, ServiceOp, TxnRequest, op};
use proptest::bool::weighted;
use proptest::collection::vec;
use proptest::option;
use proptest::prelude::{Strategy, any, prop_oneof, proptest};
use proptest::sample::{Index, Select, select};

use super::*;
use crate::proptest_config;

// There are few names, some of which differ only in case, so that commands often meet the same
// rows.
const NODES: [&str; 5] = ["a", "A", "b", "c", "d"];
const SERVICES: [&str; 4] = ["web", "Web", "db", "x"];
const SERVICE_IDS: [&str; 3] = ["1", "2", ""];
const CHECKS: [&str; 4] = ["serfHealth", "c1", "c2", "c3"];
const STATUSES: [&str; 3] = ["passing", "warning", "critical"];
const KEYS: [&str; 6] = ["a", "a/b", "a/b/c", "a/c", "b", "ä"];

fn one_of(values: &[&'static str]) -> Select<&'static str> {
    select(values.to_vec())
}

fn any_session_id() -> impl Strategy<Value = String> {
    (1..5_u32).prop_map(uuid)
}

fn any_node() -> impl Strategy<Value = Node> {
    (option::weighted(0.3, 1..4_u32), 0..3_u8, one_of(&NODES)).prop_map(|(id, host, name)| Node {
        id: id.map(uuid).unwrap_or_default(),
        address: format!("10.0.0.{host}"),
        ..node(name)
    })
}

fn any_service() -> impl Strategy<Value = Service> {
    let address = one_of(&["", "", "10.0.0.1", "10.0.0.9", "db.example"]);
    let fields = (
        one_of(&SERVICE_IDS),
        one_of(&SERVICES),
        0..=2_usize,
        address,
    );
    fields.prop_map(|(id, name, tags, address)| Service {
        address: address.to_owned(),
        ..service(id, name, &["t", "u"][..tags])
    })
}

fn any_registration() -> impl Strategy<Value = RegisterRequest> {
    let any_check = (
        one_of(&CHECKS),
        one_of(&["", "", "1", "2", "web"]),
        one_of(&STATUSES),
    )
        .prop_map(|(id, service, status)| check(id, service, status));
    (
        any_node(),
        option::weighted(0.7, any_service()),
        vec(any_check, 0..3),
        weighted(0.2),
    )
        .prop_map(
            |(node, service, checks, skip_node_update)| RegisterRequest {
                node: Some(node),
                service,
                checks,
                skip_node_update,
            },
        )
}

fn any_kv_request() -> impl Strategy<Value = ApplyRequest> {
    let index = (0..3_u64, 0..100_u64).prop_map(|(factor, index)| factor * index);
    (
        0..8_i32,
        index,
        0..2_u64,
        option::weighted(0.7, any_session_id()),
        one_of(&KEYS),
        one_of(&["1", "2"]),
    )
        .prop_map(|(verb, index, flags, session, key, value)| ApplyRequest {
            verb,
            index,
            flags,
            session: session.unwrap_or_default(),
            ..kv(Verb::Set, key, value)
        })
}

fn any_session() -> impl Strategy<Value = Session> {
    (
        any_session_id(),
        one_of(&NODES),
        one_of(&["", "release", "delete"]),
        option::of(one_of(&CHECKS)),
    )
        .prop_map(|(id, node, behavior, check)| Session {
            behavior: behavior.into(),
            node_checks: check.into_iter().map(String::from).collect(),
            ..session(&id, node)
        })
}

fn any_txn_op() -> impl Strategy<Value = txn::Op> {
    let kv_verb = one_of(&[
        "set",
        "lock",
        "unlock",
        "delete",
        "delete-tree",
        "get",
        "check-not-exists",
    ]);
    let catalog_verb = || one_of(&["set", "delete", "get"]);
    let kv_op = (kv_verb, one_of(&KEYS), any_session_id()).prop_map(|(verb, key, session)| {
        op::Op::Kv(KvOp {
            verb: verb.into(),
            entry: Some(Entry {
                key: key.into(),
                session,
                ..Entry::default()
            }),
        })
    });
    let node_op = (catalog_verb(), any_node()).prop_map(|(verb, node)| {
        op::Op::Node(NodeOp {
            verb: verb.into(),
            node: Some(node),
        })
    });
    let service_op =
        (catalog_verb(), one_of(&NODES), any_service()).prop_map(|(verb, node, service)| {
            op::Op::Service(ServiceOp {
                verb: verb.into(),
                node: node.into(),
                service: Some(service),
            })
        });
    prop_oneof![kv_op.boxed(), node_op.boxed(), service_op.boxed()]
        .prop_map(|op| txn::Op { op: Some(op) })
}

fn any_command() -> impl Strategy<Value = command::Command> {
    use command::Command as C;

    let deregistration = (
        one_of(&NODES),
        one_of(&["", "1", "2", "web"]),
        one_of(&["", "serfHealth", "c1"]),
    );
    prop_oneof![
        4 => any_kv_request().prop_map(C::Kv).boxed(),
        3 => any_registration().prop_map(C::Register).boxed(),
        1 => deregistration.prop_map(|(node, service, check)| deregister(node, service, check)).boxed(),
        1 => any_session().prop_map(C::SessionCreate).boxed(),
        1 => any_session_id().prop_map(|id| C::SessionDestroy(DestroyRequest { id })).boxed(),
        1 => vec(any_txn_op(), 1..4).prop_map(|ops| C::Txn(TxnRequest { ops })).boxed(),
        1 => (0..50_u64).prop_map(|through_index| C::ReapTombstones(ReapTombstones { through_index })).boxed(),
    ]
}

/// One entry of a generated log.
#[derive(Debug, Clone)]
struct Step {
    /// Selects an earlier entry to repeat in place of `command`, if there is one.
    retry: Option<Index>,
    /// The age of the idempotency key and the time since the previous command, in milliseconds.
    /// `None`: there is no key.
    times: Option<(u64, u64)>,
    command: command::Command,
}

impl Step {
    /// The idempotency key for this log index. Keys are distinct however a case shrinks, and do not
    /// sort like the log.
    fn call(&self, index: u64) -> Option<Call> {
        let id = u128::from(index)
            .wrapping_mul(0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835)
            .to_be_bytes()
            .to_vec();
        self.times.map(|(age_ms, elapsed_ms)| Call {
            id,
            age_ms,
            elapsed_ms,
            ..Call::default()
        })
    }

    fn retried<'a, T>(&self, earlier: &'a [T]) -> Option<&'a T> {
        self.retry
            .filter(|_| !earlier.is_empty())
            .map(|retry| retry.get(earlier))
    }
}

fn any_step(retry_probability: f64) -> impl Strategy<Value = Step> {
    let retry = option::weighted(retry_probability, any::<Index>());
    let times = option::weighted(0.6, (0..5_u64, 0..2000_u64));
    (retry, times, any_command()).prop_map(|(retry, times, command)| Step {
        retry,
        times,
        command,
    })
}

fn apply_checked(store: &Store, index: u64, command: &Command) -> Applied {
    let applied = store.apply(index, command);
    store.state().check_invariants();
    applied
}

/// A log with retried commands has the same effect as one without the retries.
#[test]
fn a_command_that_comes_again_does_nothing_and_gets_the_same_answer() {
    let retries = Cell::new(0);
    proptest!(proptest_config(64), |(steps in vec(any_step(0.3), 1..300))| {
        let with_retries = Store::new();
        let without_retries = Store::new();
        let mut first_attempts: Vec<(Command, Applied)> = Vec::new();

        for (index, step) in (1..).zip(steps) {
            if let Some((command, applied)) = step.retried(&first_attempts) {
                let repeated = apply_checked(&with_retries, index, command);
                assert_eq!(repeated.outcome, applied.outcome);
                assert!(repeated.events.is_empty());
                without_retries.advance(index);
                retries.set(retries.get() + 1);
                continue;
            }

            // A key of the wrong length counts as none.
            let call = step.call(index).unwrap_or_else(|| Call { id: vec![7; 15], ..Call::default() });
            let command = Command { call: Some(Call { elapsed_ms: 0, ..call }), command: Some(step.command) };
            let applied = apply_checked(&with_retries, index, &command);
            assert_eq!(apply_checked(&without_retries, index, &command), applied);
            if step.times.is_some() {
                first_attempts.push((command, applied));
            }
        }

        assert_eq!(bytes(&with_retries.state()), bytes(&without_retries.state()));
    });
    assert!(
        retries.get() > 1000,
        "only {} retries were generated",
        retries.get()
    );
}

proptest! {
    #![proptest_config(proptest_config(64))]

    #[test]
    fn the_same_commands_give_the_same_bytes(
        steps in vec(any_step(0.1), 1..150),
        batch_sizes in vec(any::<Index>(), 16),
        snapshot_at in any::<Index>(),
    ) {
        let mut commands: Vec<(u64, Command)> = Vec::new();
        for (index, step) in (1..).zip(steps) {
            let command = match step.retried(&commands) {
                Some((_, earlier)) => earlier.clone(),
                None => Command { call: step.call(index), command: Some(step.command) },
            };
            commands.push((index, command));
        }

        let one_by_one = Store::new();
        let applied: Vec<_> = commands.iter().map(|(index, command)| apply_checked(&one_by_one, *index, command)).collect();
        let expected = bytes(&one_by_one.state());

        let batched = Store::new();
        let mut from_batches = Vec::new();
        let mut batch_sizes = batch_sizes.iter();
        let mut rest = commands.as_slice();
        while !rest.is_empty() {
            let (batch, later) = rest.split_at(batch_sizes.next().map_or(rest.len(), |size| 1 + size.index(rest.len())));
            from_batches.extend(batched.apply_batch(batch));
            batched.state().check_invariants();
            rest = later;
        }
        assert_eq!(from_batches, applied, "outcomes and events of batches");
        assert_eq!(bytes(&batched.state()), expected, "the state after batches");

        let (early, late) = commands.split_at(snapshot_at.index(commands.len()));
        let saved = Store::new();
        saved.apply_batch(early);
        let restored = Store::new();
        restored.restore(&mut bytes(&saved.state()).as_slice()).unwrap();
        restored.state().check_invariants();
        let after: Vec<_> = late.iter().map(|(index, command)| apply_checked(&restored, *index, command)).collect();
        assert_eq!(after, applied[early.len()..], "outcomes after a restore");
        assert_eq!(bytes(&restored.state()), expected, "the state after a restore");
    }
}
