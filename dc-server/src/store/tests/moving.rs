//! The move from Consul: who may write in each phase, and what the takeover leaves.

use causeway_proto::catalog::NodeInventory;
use causeway_proto::command::Call;
use causeway_proto::consul::{MIRROR_META, MIRRORED_SERF_HEALTH};
use causeway_proto::kv::Entry;
use causeway_proto::moving::change::Change;
use causeway_proto::moving::{
    self, End, Forward, Keys, Mirror, Phase, Source, TakeOver, Transition,
};
use causeway_proto::snapshot::RestoreRequest;

use super::*;

fn change(change: Change) -> command::Command {
    command::Command::Moving(moving::Change {
        change: Some(change),
    })
}

fn enter(from: Phase, to: Phase) -> command::Command {
    change(Change::Transition(Transition {
        from: from.into(),
        to: to.into(),
        ..Transition::default()
    }))
}

fn started() -> Log {
    let mut log = Log::new();
    log.ok(change(Change::Start(Source::default())));
    log
}

/// A move that holds writes, and has copies of these keys with the index 5,000.
fn holding(keys: &[&str]) -> Log {
    let mut log = started();
    log.ok(enter(Phase::Mirroring, Phase::Copying));
    log.ok(enter(Phase::Copying, Phase::Holding));
    let entry = |key: &&str| Entry {
        key: (*key).to_owned(),
        modify_index: 5000,
        ..Entry::default()
    };
    log.ok(change(Change::Keys(Keys {
        entries: keys.iter().map(entry).collect(),
        removed: Vec::new(),
    })));
    log
}

#[test]
fn keys_and_sessions_of_consul_cannot_be_written_here() {
    let mut log = started();
    log.ok(register(node("n"), None, vec![]));
    for command in [
        command::Command::Kv(kv(Verb::Set, "a", "1")),
        command::Command::Kv(kv(Verb::DeleteTree, "", "")),
        command::Command::SessionCreate(session(&uuid(1), "n")),
        command::Command::Restore(RestoreRequest::default()),
    ] {
        assert!(log.refused(command).contains("Consul"));
    }
    assert!(log.kv(kv(Verb::Set, "causeway/import/record", "1")));
}

#[test]
fn a_takeover_that_comes_after_writes_have_resumed_is_refused() {
    let mut log = holding(&[]);
    log.refused(change(Change::Forward(Forward {})));
    log.ok(enter(Phase::Holding, Phase::Mirroring));
    log.refused(change(Change::TakeOver(TakeOver::default())));

    let mut log = holding(&[]);
    log.ok(change(Change::TakeOver(TakeOver::default())));
    log.refused(enter(Phase::Holding, Phase::Mirroring));
    log.refused(enter(Phase::Finished, Phase::Mirroring));
    log.refused(change(Change::Start(Source::default())));
}

#[test]
fn the_retry_of_a_forwarded_write_has_an_unknown_outcome() {
    let log = started();
    let forward = Command {
        call: Some(Call {
            id: vec![7; 16],
            ..Call::default()
        }),
        command: Some(change(Change::Forward(Forward {}))),
    };
    assert!(log.store.apply(2, &forward).outcome.done);
    assert!(log.store.apply(3, &forward).outcome.unknown);
}

#[test]
fn the_takeover_keeps_locks_and_ends_the_sessions_of_failed_nodes() {
    let mut log = holding(&["kept", "failed", "gone"]);
    log.ok(register(
        node("up"),
        None,
        vec![check("serfHealth", "", "passing")],
    ));
    log.ok(register(
        node("down"),
        None,
        vec![check("serfHealth", "", "critical")],
    ));
    let holders = [
        (1, "up", "kept"),
        (2, "down", "failed"),
        (3, "left", "gone"),
    ];
    let take_over = TakeOver {
        sessions: Vec::from(holders.map(|(n, node, _)| Session {
            node_checks: vec!["serfHealth".into()],
            ..session(&uuid(n), node)
        })),
        locks: holders.map(|(n, _, key)| (key.to_owned(), uuid(n))).into(),
        consul_index: 5000,
    };

    // A server that starts from a snapshot in the middle of the move arrives at the same state.
    let other = Store::new();
    other.restore(&mut bytes(&log.state()).as_slice()).unwrap();
    let command = Some(change(Change::TakeOver(take_over)));
    let events = log.apply(command.clone().unwrap()).events;
    other.apply(
        log.index,
        &Command {
            call: None,
            command,
        },
    );
    assert_eq!(bytes(&other.state()), bytes(&log.state()));

    let state = log.state();
    state.check_invariants();
    let kept = state.kv_get("kept").0.unwrap();
    assert_eq!((&kept.session, kept.modify_index), (&uuid(1), 5000));
    for key in ["failed", "gone"] {
        assert_eq!(state.kv_get(key).0.unwrap().session, "");
        let delay = Event::LockDelay {
            key: key.into(),
            delay_ms: 15_000,
        };
        assert!(events.contains(&delay), "{events:?}");
    }
    assert!(state.kv_list("kept").1 > 5000);
    assert!(log.kv(kv(Verb::Set, "new", "1")));
    assert!(log.state().kv_get("new").1 > state.index());
}

#[test]
fn a_copy_never_replaces_or_removes_the_node_of_a_live_agent() {
    let mut log = holding(&["copied"]);
    let copy = |name: &str| NodeInventory {
        node: Some(Node {
            meta: [(MIRROR_META.to_owned(), "consul".to_owned())].into(),
            ..node(name)
        }),
        services: Vec::new(),
        checks: vec![check(MIRRORED_SERF_HEALTH, "", "passing")],
    };
    for (name, status) in [("up", "passing"), ("down", "critical")] {
        log.ok(register(
            node(name),
            None,
            vec![check("serfHealth", "", status)],
        ));
    }
    log.ok(change(Change::Mirror(Mirror {
        nodes: vec![copy("up"), copy("down")],
        removed: vec!["up".into()],
        consul_index: 0,
    })));
    let is_copy = |log: &Log, name| log.state().node(name).map(|row| row.is_mirrored());
    assert_eq!(
        [is_copy(&log, "up"), is_copy(&log, "down")],
        [Some(false), Some(true)]
    );

    log.ok(change(Change::End(End {
        from: Phase::Holding.into(),
    })));
    assert_eq!(
        [is_copy(&log, "up"), is_copy(&log, "down")],
        [Some(false), None]
    );
    assert!(log.state().kv_get("copied").0.is_none() && !log.state().is_moving());
}
