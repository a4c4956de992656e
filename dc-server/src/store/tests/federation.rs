//! The files in `data` are the states in snapshots of the earlier releases. Each was saved in a
//! datacenter `dc1` with the keys `app/name` and `causeway/other`, an unused join token for dc2, a
//! used one for dc3, and the removal of dc3.

use causeway_proto::command::FeatureLevel;
use causeway_proto::journal::Kind;
use causeway_proto::kv::Entry;
use causeway_proto::name::FEDERATION_PREFIX;
use causeway_proto::snapshot::RestoreRequest;

use super::*;
use crate::feature::FEDERATION_TABLE;

const IDENTITY: &str = "causeway/federation/identity";
/// The saved states, and the number of the federation's entries in each. Release 0.1.0 has no
/// identity.
const RELEASES: [(&[u8], usize); 2] = [
    (include_bytes!("data/0.1.0.state"), 3),
    (include_bytes!("data/0.2.0.state"), 4),
];

fn log_of(datacenter: &str) -> Log {
    Log {
        store: Store::of(datacenter),
        index: 0,
    }
}

fn raise(log: &mut Log, level: u32) {
    assert!(
        log.apply(command::Command::FeatureLevel(FeatureLevel { level }))
            .outcome
            .done
    );
}

fn restore(log: &mut Log, saved: &[u8]) {
    let request = RestoreRequest {
        id: "r".into(),
        offset: 0,
        bytes: saved.to_vec(),
        last: true,
        ..RestoreRequest::default()
    };
    assert_eq!(
        log.apply(command::Command::Restore(request)).outcome.error,
        ""
    );
}

fn federation(state: &State) -> Vec<Arc<Entry>> {
    state.federation_list(FEDERATION_PREFIX).0
}

fn assert_hidden(state: &State) {
    assert_eq!(state.kv_keys("", "").0, ["app/name", "causeway/other"]);
    assert_eq!(state.kv_keys("causeway/", "/").0, ["causeway/other"]);
    assert_eq!(state.kv_list("causeway").0.len(), 1);
    assert!(state.kv_list(FEDERATION_PREFIX).0.is_empty() && state.kv_get(IDENTITY).0.is_none());
    assert!(state.counts().contains(&("keys", 2)));
    let journal = format!("{:?}", state.changes(&[Kind::Key.into()], 0, 0).0);
    assert!(!journal.contains(FEDERATION_PREFIX), "{journal}");
}

#[test]
fn data_of_earlier_releases_moves_when_the_level_is_raised_and_not_before() {
    for (saved, count) in RELEASES {
        let mut log = log_of("dc1");
        log.store.restore(&mut &saved[..]).unwrap();
        log.index = log.state().index();
        raise(&mut log, FEDERATION_TABLE - 1);
        let before = federation(&log.state());
        assert_eq!(before.len(), count);
        assert_hidden(&log.state());

        // A server of release 0.2.0 finds the entries among the keys, and no record that it does
        // not know.
        assert_eq!(log.state().kv_with_prefix(FEDERATION_PREFIX).count(), count);
        assert!(log.state().federation.is_empty());
        assert!(
            !bytes(&log.state())
                .windows(16)
                .any(|part| part == b"table/federation")
        );

        raise(&mut log, FEDERATION_TABLE);
        assert_eq!(log.state().kv_with_prefix(FEDERATION_PREFIX).count(), 0);
        assert_eq!(federation(&log.state()), before);
        assert_hidden(&log.state());

        log.kv(kv(Verb::DeleteTree, "", ""));
        let saved = bytes(&log.state());
        let restarted = Store::of("dc1");
        restarted.restore(&mut saved.as_slice()).unwrap();
        assert_eq!(
            (federation(&restarted.state()), bytes(&restarted.state())),
            (before, saved)
        );
    }
}

#[test]
fn a_snapshot_of_an_earlier_release_is_migrated_when_it_is_restored() {
    for (saved, count) in RELEASES {
        let mut log = log_of("dc1");
        raise(&mut log, FEDERATION_TABLE);
        log.kv(kv(Verb::Cas, "causeway/federation/tokens/later", "x"));
        let index = log.state().federation_list(FEDERATION_PREFIX).1;

        restore(&mut log, saved);
        let state = log.state();
        assert_eq!(
            (
                federation(&state).len(),
                state.kv_with_prefix(FEDERATION_PREFIX).count()
            ),
            (count, 0)
        );
        assert!(
            state.federation_list(FEDERATION_PREFIX).1 > index,
            "blocking queries of gateways return"
        );
        assert_hidden(&state);
    }
}

#[test]
fn a_snapshot_of_another_datacenter_does_not_bring_its_identity() {
    let mut log = log_of("dc2");
    raise(&mut log, FEDERATION_TABLE);
    log.kv(kv(Verb::Cas, IDENTITY, "of dc2"));
    let own = federation(&log.state());

    restore(&mut log, RELEASES[1].0);
    assert_eq!(federation(&log.state()), own);
    assert_hidden(&log.state());
}

#[test]
fn a_gateway_that_read_before_the_migration_writes_after_it() {
    let mut log = Log::new();
    log.ok(register(node("n"), None, vec![]));
    log.ok(command::Command::SessionCreate(Session {
        behavior: "delete".into(),
        ..session(&uuid(1), "n")
    }));
    // As a user of an earlier release could.
    log.kv(ApplyRequest {
        session: uuid(1),
        ..kv(Verb::Lock, IDENTITY, "first")
    });
    let read = log.state().federation_get(IDENTITY).0.unwrap().modify_index;

    raise(&mut log, FEDERATION_TABLE);
    assert!(log.state().locks.is_empty());
    log.destroy(&uuid(1));

    let at = |verb, index| ApplyRequest {
        index,
        ..kv(verb, IDENTITY, "second")
    };
    assert!(!log.kv(at(Verb::Cas, 0)) && log.kv(at(Verb::Cas, read)));
    let (entry, index) = log.state().federation_get(IDENTITY);
    assert_eq!(
        (entry.unwrap().value.as_slice(), index),
        (&b"second"[..], log.index)
    );
    assert!(
        !log.kv(at(Verb::Cas, read))
            && !log.kv(at(Verb::DeleteCas, read))
            && log.kv(at(Verb::DeleteCas, index))
    );
    assert_eq!(log.state().federation_get(IDENTITY), (None, log.index));
}
