//! The tokens of machines through rotations, removals, empty disks and restores.

use causeway_proto::access::ANONYMOUS;
use causeway_proto::acl::{Change, Link, Policy, Token};
use causeway_proto::snapshot::RestoreRequest;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::store::acl;
use crate::store::credentials::{ConfiguredSecret, FIRST_TOKEN};
use crate::store::restore::plan::{Circumstances, Saved, plan};

const NAMES: [&str; 3] = [FIRST_TOKEN, "dc1-servers", "dc2-replication"];

fn configuration(version: u32) -> Vec<ConfiguredSecret> {
    NAMES
        .map(|name| ConfiguredSecret {
            name: name.into(),
            secret: format!("{name} {version}"),
        })
        .into()
}

fn note(log: &mut Log, secrets: &[ConfiguredSecret]) {
    if let Some(note) = log.state().note_secrets(secrets) {
        log.ok(note.command.unwrap());
    }
}

/// Replaces all generated tokens by those of a configuration. `unique` goes into the IDs.
fn rotate(log: &mut Log, secrets: &[ConfiguredSecret], unique: u32) {
    let state = log.state();
    let mut change = Change::default();
    for token in state.acl_tokens().filter(|token| state.is_generated(token)) {
        change
            .delete
            .push(acl::reference(&acl::token(Token::clone(token))));
    }
    for ConfiguredSecret { name, secret } in secrets {
        let existing = state.acls.policy_names.get(name.to_lowercase().as_str());
        let id = existing.map_or(format!("{name} {unique}"), ToString::to_string);
        change.set.push(acl::policy(Policy {
            id: id.clone(),
            name: name.clone(),
            ..Policy::default()
        }));
        change.set.push(acl::token(Token {
            accessor_id: format!("{name} {unique}"),
            secret_id: secret.clone(),
            description: name.clone(),
            policies: vec![Link {
                id,
                name: String::new(),
            }],
            ..Token::default()
        }));
    }
    log.ok(command::Command::Acl(change));
    note(log, secrets);
}

fn empty() -> Log {
    Log {
        store: Store::of("dc1"),
        index: 0,
    }
}

fn bootstrap(secrets: &[ConfiguredSecret], unique: u32) -> Log {
    let mut log = empty();
    let anonymous = Token {
        accessor_id: ANONYMOUS.into(),
        create_time_ns: unique.into(),
        ..Token::default()
    };
    log.ok(command::Command::Acl(Change {
        set: vec![acl::token(anonymous)],
        ..Change::default()
    }));
    log.kv(kv(
        Verb::Cas,
        "causeway/federation/identity",
        &unique.to_string(),
    ));
    rotate(&mut log, secrets, unique);
    log
}

fn restore(log: &mut Log, saved: &[u8], with: &Circumstances) {
    let planned = plan(&log.state(), &Saved::read(saved, "dc1").unwrap(), with).unwrap();
    let request = RestoreRequest {
        id: "r".into(),
        bytes: bytes(&planned.state),
        last: true,
        ..RestoreRequest::default()
    };
    assert_eq!(
        log.apply(command::Command::Restore(request)).outcome.error,
        ""
    );
}

fn generated(version: u32) -> Circumstances {
    Circumstances {
        secrets: configuration(version),
        has_initial_tokens: true,
        ..Circumstances::default()
    }
}

/// The number of a configuration's secrets that have their token and its policy.
fn working(log: &Log, version: u32) -> usize {
    let state = log.state();
    let works = |it: &&ConfiguredSecret| {
        state.acl_by_secret(&it.secret).is_some_and(|token| {
            state
                .acl_policy(&token.policies[0].id)
                .is_some_and(|policy| policy.name == it.name)
        })
    };
    configuration(version).iter().filter(works).count()
}

#[test]
fn only_the_latest_secrets_work_after_any_restore() {
    for seed in 0..100 {
        let mut rng = SmallRng::seed_from_u64(seed);
        let mut version = 0;
        let mut log = bootstrap(&configuration(version), 0);
        let mut snapshots = vec![bytes(&log.state())];
        for step in 1..16 {
            let saved = snapshots[rng.random_range(0..snapshots.len())].clone();
            match rng.random_range(0..5) {
                0 => snapshots.push(bytes(&log.state())),
                1 => {
                    version += 1;
                    rotate(&mut log, &configuration(version), step);
                }
                2 => restore(&mut log, &saved, &generated(version)),
                3 => {
                    log = bootstrap(&configuration(version), step);
                    restore(&mut log, &saved, &generated(version));
                }
                _ => {
                    log = empty();
                    restore(
                        &mut log,
                        &saved,
                        &Circumstances {
                            is_startup: true,
                            ..generated(version)
                        },
                    );
                }
            }
            note(&mut log, &configuration(version));
            assert_eq!(
                working(&log, version),
                NAMES.len(),
                "seed {seed}, step {step}"
            );
            assert!(
                (0..version).all(|old| working(&log, old) == 0),
                "seed {seed}, step {step}"
            );
        }
    }
}

#[test]
fn a_configuration_that_is_older_than_the_snapshot_revives_nothing() {
    let mut log = bootstrap(&configuration(0), 0);
    rotate(&mut log, &configuration(1), 1);
    let mut rebuilt = bootstrap(&configuration(0), 2);
    restore(&mut rebuilt, &bytes(&log.state()), &generated(0));
    assert_eq!(
        [0, 1].map(|version| working(&rebuilt, version)),
        [0, NAMES.len()]
    );
    assert!(!rebuilt.state().is_new_secret(&configuration(0)[0].secret));
}

#[test]
fn a_test_cluster_accepts_its_own_first_token_and_that_of_production() {
    let production = bootstrap(&configuration(0), 0);
    let secrets = configuration(1)[..1].to_vec();
    let mut test = bootstrap(&secrets, 1);
    restore(
        &mut test,
        &bytes(&production.state()),
        &Circumstances {
            secrets,
            ..Circumstances::default()
        },
    );
    assert_eq!(
        [0, 1].map(|version| working(&test, version)),
        [NAMES.len(), 1]
    );
}

/// The tokens of a datacenter that has joined are in no configuration of the primary.
#[test]
fn a_rebuilt_primary_takes_joined_datacenters_from_the_latest_snapshot() {
    let mut log = bootstrap(&configuration(0), 0);
    let mut with_joined = configuration(0);
    with_joined.push(ConfiguredSecret {
        name: "dc4-servers".into(),
        secret: "joined".into(),
    });
    let mut history = log.state().history();
    history.begin_epoch(7, 0);
    log.ok(log.state().write_history(&history).command.unwrap());
    let monday = bytes(&log.state());
    rotate(&mut log, &with_joined, 1);

    let mut rebuilt = bootstrap(&configuration(0), 2);
    restore(&mut rebuilt, &monday, &generated(0));
    (0..20).for_each(|n| assert!(rebuilt.kv(kv(Verb::Set, "k", &n.to_string()))));
    for saved in [bytes(&log.state()), monday] {
        restore(&mut rebuilt, &saved, &generated(0));
        assert!(rebuilt.state().acl_by_secret("joined").is_some());
    }

    // The snapshot has no history, and a surviving gateway has written the same identity again.
    let mut log = bootstrap(&configuration(0), 0);
    rotate(&mut log, &with_joined, 1);
    let mut rebuilt = bootstrap(&configuration(0), 0);
    restore(&mut rebuilt, &bytes(&log.state()), &generated(0));
    assert!(rebuilt.state().acl_by_secret("joined").is_some());
}
