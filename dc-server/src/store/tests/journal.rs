use causeway_proto::acl;
use causeway_proto::command::Stamp;
use causeway_proto::journal::change::Change as JournalChange;
use causeway_proto::journal::{Action, Author, Change, Kind};

use super::*;
use crate::store::Entry;
use crate::store::journal::Journal;

/// Applies a command with the leader's time.
fn at(log: &mut Log, time_ms: u64, command: command::Command) {
    log.index += 1;
    let entry = Entry::Command(
        Command {
            call: None,
            command: Some(command),
        },
        Stamp {
            time_ms,
            author: Some(Author {
                accessor_id: format!("token-{time_ms}"),
                ..Author::default()
            }),
        },
    );
    let applied = log.store.apply_batch_after(&[(log.index, entry)], |_| ());
    assert_eq!(applied[0].outcome.error, "");
}

fn web(status: &str, output: &str) -> command::Command {
    let check = Check {
        output: output.into(),
        ..check("c", "w", status)
    };
    register(node("a"), Some(service("w", "web", &[])), vec![check])
}

fn shown(changes: &[Change]) -> Vec<String> {
    let action = |action: i32| {
        Action::try_from(action)
            .unwrap()
            .as_str_name()
            .replace("ACTION_", "")
            .to_lowercase()
    };
    let text = |change: &Change| match change.change.as_ref().unwrap() {
        JournalChange::Health(changed) => format!(
            "{} {}: {} to {} ({})",
            changed.node, changed.check_id, changed.was, changed.status, changed.output
        ),
        JournalChange::Registration(changed) => format!(
            "{} {}/{}",
            action(changed.action),
            changed.node,
            changed.service_name
        ),
        JournalChange::Key(changed) => format!("{} {}", action(changed.action), changed.key),
        JournalChange::Leader(changed) => format!("{} leads", changed.node),
        JournalChange::Acl(changed) | JournalChange::Config(changed) => {
            format!(
                "{} {} {}",
                action(changed.action),
                changed.r#type,
                changed.name
            )
        }
        JournalChange::Drain(changed) => {
            format!("{} drain {}", action(changed.action), changed.datacenter)
        }
    };
    changes
        .iter()
        .map(|change| format!("{} {}", change.time_ms, text(change)))
        .collect()
}

#[test]
fn items_tell_when_they_last_changed() {
    let mut log = Log::new();
    let times = |log: &Log| {
        let state = log.state();
        let row = state.node("a").unwrap();
        let check = row.checks().next().unwrap().clone();
        let service = row.services().next().unwrap().modify_time_ms;
        [
            row.node().modify_time_ms,
            service,
            check.modify_time_ms,
            check.status_time_ms,
        ]
    };
    at(&mut log, 10, web("passing", ""));
    at(&mut log, 20, web("passing", ""));
    assert_eq!(times(&log), [10, 10, 10, 10], "the same again is no change");
    at(&mut log, 30, web("passing", "fine"));
    at(&mut log, 40, web("critical", "gone"));
    assert_eq!(times(&log), [10, 10, 40, 40]);
    at(&mut log, 50, web("critical", "still gone"));
    assert_eq!(times(&log), [10, 10, 50, 40]);
    // Releases without timestamps write 0: then no time is shown instead of an old one.
    at(&mut log, 0, web("critical", "who knows"));
    assert_eq!(times(&log), [10, 10, 0, 40]);
    at(&mut log, 60, command::Command::Kv(kv(Verb::Set, "k", "v")));
    at(&mut log, 70, command::Command::Kv(kv(Verb::Set, "k", "v")));
    assert_eq!(log.state().kv_get("k").0.unwrap().modify_time_ms, 60);
}

#[test]
fn journal_has_what_changed_and_is_in_snapshots() {
    let mut log = Log::new();
    log.index += 1;
    log.store
        .apply_batch_after(&[(log.index, Entry::Leader("a".into()))], |_| ());
    at(&mut log, 10, web("passing", ""));
    at(&mut log, 20, web("critical", "gone"));
    let seen = log.index;
    at(
        &mut log,
        30,
        command::Command::Kv(kv(Verb::Set, "k", "secret")),
    );
    at(
        &mut log,
        40,
        command::Command::Kv(kv(Verb::Set, "k", "other")),
    );
    at(&mut log, 50, deregister("a", "w", ""));
    let all = [
        "10 a leads",
        "10 added a/",
        "10 added a/web",
        "20 a c: passing to critical (gone)",
    ];
    let later = [
        "40 changed k",
        "50 a c: critical to  (gone)",
        "50 removed a/web",
    ];
    let state = log.state();
    let (changes, complete_after, index) = state.changes(&[], 0, 0);
    assert_eq!(shown(&changes), [&all[..], &later].concat());
    assert_eq!((complete_after, index), (0, log.index));
    assert_eq!(shown(&state.changes(&[], seen, 0).0), later);
    assert_eq!(shown(&state.changes(&[], 0, 1).0), later[2..]);
    assert_eq!(
        shown(&state.changes(&[Kind::Health.into()], 0, 0).0),
        [all[3], later[1]]
    );
    let (keys, _, index) = state.changes(&[Kind::Key.into()], 0, 0);
    assert_eq!(
        (shown(&keys), index),
        (vec![later[0].to_owned()], log.index - 1)
    );

    // The changes of one command stay in order, whatever their kinds are.
    at(&mut log, 60, web("passing", ""));
    let gone = Check {
        output: "gone".into(),
        ..check("c", "w", "critical")
    };
    at(
        &mut log,
        70,
        register(node("a"), Some(service("w", "web", &["t"])), vec![gone]),
    );
    let state = log.state();
    assert_eq!(
        shown(&state.changes(&[], 0, 2).0),
        ["70 changed a/web", "70 a c: passing to critical (gone)"]
    );
    let other = Store::new();
    other.restore(&mut bytes(&state).as_slice()).unwrap();
    assert_eq!(other.state().changes(&[], 0, 0), state.changes(&[], 0, 0));
    // A snapshot of release 0.1.0 has no journal: earlier changes are missing, and reported as
    // missing.
    let mut earlier = State::clone(&state);
    earlier.journal = Journal::restore(None, 99);
    assert_eq!(earlier.changes(&[], 0, 0), (vec![], 99, 1));
}

/// Maintenance mode is a check that is critical from its creation to its removal.
#[test]
fn journal_has_maintenance_from_its_start_to_its_end() {
    let mut log = Log::new();
    at(&mut log, 10, web("passing", ""));
    at(
        &mut log,
        20,
        register(node("a"), None, vec![check("m", "w", "critical")]),
    );
    at(
        &mut log,
        30,
        register(node("a"), None, vec![check("m", "w", "critical")]),
    );
    at(&mut log, 40, deregister("a", "", "m"));
    at(&mut log, 50, deregister("a", "", "c"));
    let health = log.state().changes(&[Kind::Health.into()], 0, 0).0;
    assert_eq!(
        shown(&health),
        ["20 a m:  to critical ()", "40 a m: critical to  ()"]
    );
}

#[test]
fn many_keys_do_not_evict_an_outage() {
    let mut log = Log::new();
    at(&mut log, 10, web("passing", ""));
    at(&mut log, 20, web("critical", ""));
    for n in 0..3000 {
        at(
            &mut log,
            30,
            command::Command::Kv(kv(Verb::Set, &format!("k{n}"), "v")),
        );
    }
    let state = log.state();
    assert_eq!(state.changes(&[Kind::Health.into()], 0, 0).0.len(), 1);
    let (keys, complete_after, _) = state.changes(&[Kind::Key.into()], 0, 0);
    assert_eq!(
        (keys.len() as u64, keys[0].index),
        (log.index - complete_after, complete_after + 1)
    );
    assert!(keys.len() < 3000);
}

/// The journal is one record of a snapshot, whose size is limited.
#[test]
fn long_changes_are_left_out_and_said_to_be_missing() {
    let mut log = Log::new();
    for (time_ms, status) in [(10, "passing"), (20, "critical")] {
        let check = Check {
            service_name: "x".repeat(6000),
            ..check("c", "", status)
        };
        at(&mut log, time_ms, register(node("a"), None, vec![check]));
    }
    assert_eq!(
        log.state().changes(&[Kind::Health.into()], 0, 0),
        (vec![], log.index, 1)
    );
}

#[tokio::test]
async fn changes_wake_who_waits_for_them() {
    let mut log = Log::new();
    at(&mut log, 10, web("passing", ""));
    let mut watch = log.store.watch(&[crate::store::Topic::Journal]);
    at(&mut log, 20, web("critical", ""));
    tokio::time::timeout(crate::TEST_TIMEOUT, watch.changed())
        .await
        .unwrap();
}

/// A command that writes policies with these IDs, all with the same name.
fn policies(ids: &[&str]) -> command::Command {
    let policy = |id: &&str| acl::Item {
        item: Some(acl::item::Item::Policy(acl::Policy {
            id: (*id).to_owned(),
            name: "p".into(),
            ..acl::Policy::default()
        })),
    };
    command::Command::Acl(acl::Change {
        set: ids.iter().map(policy).collect(),
        ..acl::Change::default()
    })
}

#[test]
fn an_acl_write_that_fails_halfway_is_not_in_the_journal() {
    let store = Store::new();
    let command = Command {
        call: None,
        command: Some(policies(&["1", "2"])),
    };
    assert!(!store.apply(1, &command).outcome.done);
    assert_eq!(store.state().changes(&[Kind::Acl.into()], 0, 0).0, []);
}

#[test]
fn snapshots_keep_authors_and_say_what_an_earlier_release_did_not_record() {
    let mut log = Log::new();
    at(&mut log, 10, policies(&["1"]));
    at(&mut log, 20, policies(&["1"]));
    let store = Store::new();
    store.restore(&mut bytes(&log.state()).as_slice()).unwrap();
    let acls = [Kind::Acl.into()];
    let (changes, complete_after, _) = store.state().changes(&acls, 0, 0);
    assert_eq!(
        shown(&changes),
        ["10 added policy p", "20 changed policy p"]
    );
    assert_eq!(changes[1].author.as_ref().unwrap().accessor_id, "token-20");
    assert_eq!(complete_after, 0);
    assert_eq!(
        store.state().changes(&[], 0, 0).0,
        [],
        "an agent of release 0.2.0 cannot show them"
    );

    let earlier = include_bytes!("data/0.2.0.state");
    store.restore(&mut earlier.as_slice()).unwrap();
    assert_eq!(store.state().changes(&acls, 0, 0).1, store.state().index());
}
