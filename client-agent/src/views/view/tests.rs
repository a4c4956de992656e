//! Tests of the state machine of one view.
#![allow(clippy::disallowed_methods, reason = "a test's clock")]
use std::collections::BTreeMap;

use causeway_proto::catalog::{Node, Service, ServiceHealth};
use causeway_proto::view::{Heartbeat, InstanceKey, NamesChange, NodeChange, ServiceHealthChange};
use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use super::*;

fn instance(node: &str, id: &str, port: i32) -> ServiceHealth {
    ServiceHealth {
        node: Some(Node {
            name: node.into(),
            ..Node::default()
        }),
        service: Some(Service {
            id: id.into(),
            port,
            ..Service::default()
        }),
        checks: Vec::new(),
    }
}
fn event(index: u64, reset: bool, complete: bool, change: Change) -> ViewEvent {
    ViewEvent {
        filtered: false,
        index,
        reset,
        complete,
        change: Some(change),
    }
}
fn upsert(node: &str, port: i32) -> Change {
    Change::ServiceHealth(ServiceHealthChange {
        upsert: vec![instance(node, "w", port)],
        remove: vec![],
    })
}
fn ports(m: &Machine<ServiceContent>) -> Vec<i32> {
    let state = m.state();
    let Some(view) = state.value.and_then(|stored| stored.get()) else {
        return vec![];
    };
    view.instances
        .iter()
        .map(|i| i.service.as_ref().unwrap().port)
        .collect()
}

#[test]
fn a_view_knows_that_it_is_filtered_until_a_whole_snapshot_replaces_it() {
    let (now, mut machine) = (Instant::now(), Machine::<ServiceContent>::new());
    for (reset, complete, filtered, expected) in [
        (true, true, false, false),
        (false, true, true, true),
        (false, true, false, true),
        (true, false, false, true),
        (false, true, false, false),
        (true, false, true, false),
        (false, true, false, true),
    ] {
        let event = ViewEvent {
            filtered,
            ..event(1, reset, complete, upsert("a", 1))
        };
        machine.handle(now, event).unwrap();
        assert_eq!(machine.state().filtered, expected);
    }
}

#[test]
fn snapshot_then_deltas() {
    let t = Instant::now();
    let mut m = Machine::<ServiceContent>::new();
    assert_eq!(
        m.handle(t, event(5, true, false, upsert("a", 1))),
        Ok(Effect::Quiet)
    );
    assert!(!m.has_content());
    assert_eq!(
        m.handle(t, event(5, false, true, upsert("b", 2))),
        Ok(Effect::Publish)
    );
    assert_eq!(ports(&m), [1, 2]);
    assert_eq!(
        m.handle(t, event(6, false, false, upsert("a", 3))),
        Ok(Effect::Publish)
    );
    let gone = InstanceKey {
        node: "b".into(),
        service_id: "w".into(),
    };
    let remove = Change::ServiceHealth(ServiceHealthChange {
        upsert: vec![],
        remove: vec![gone],
    });
    assert_eq!(
        m.handle(t, event(7, false, false, remove)),
        Ok(Effect::Publish)
    );
    assert_eq!((ports(&m), m.state().index), (vec![3], 7));
    assert_eq!(
        m.handle(
            t,
            event(9, false, false, Change::Heartbeat(Heartbeat::default()))
        ),
        Ok(Effect::Quiet)
    );
    assert_eq!(m.state().age(t), None);
}

#[test]
fn old_content_stays_until_the_new_snapshot_is_whole() {
    let t = Instant::now();
    let mut m = Machine::<ServiceContent>::new();
    m.handle(t, event(5, true, true, upsert("a", 1))).unwrap();
    assert_eq!(m.broken(Reason::Unreachable), Effect::Publish);
    assert_eq!(m.broken(Reason::Unreachable), Effect::Quiet);
    assert_eq!(
        m.state().age(t + Duration::from_secs(7)),
        Some(Duration::from_secs(7))
    );
    assert_eq!(
        m.handle(t, event(1, true, false, upsert("b", 2))),
        Ok(Effect::Quiet)
    );
    assert_eq!(ports(&m), [1]);
    assert!(!m.state().up);
    m.broken(Reason::Unreachable);
    // A partial snapshot is dropped with its stream.
    assert_eq!(
        m.handle(t, event(9, false, true, upsert("c", 3))),
        Err(Violation::NoSnapshot)
    );
    m.handle(t, event(1, true, true, upsert("d", 4))).unwrap();
    assert_eq!((ports(&m), m.state().index), (vec![4], 1));
}

#[test]
fn the_age_counts_from_the_last_confirmation() {
    let t = Instant::now();
    let at = |s| t + Duration::from_secs(s);
    let age = |m: &Machine<ServiceContent>, s| m.state().age(at(s)).map(|age| age.as_secs());
    let beat = || event(5, false, false, Change::Heartbeat(Heartbeat::default()));
    let mut m = Machine::<ServiceContent>::new();
    m.handle(t, event(5, true, true, upsert("a", 1))).unwrap();

    // Silent: not broken yet, but readers see an age.
    m.handle(at(3), beat()).unwrap();
    assert_eq!((m.silent(), m.silent()), (Effect::Publish, Effect::Quiet));
    assert!(m.state().up);
    assert_eq!((age(&m, 5), m.state().down), (Some(2), None));

    // Any event makes the content current again.
    assert_eq!(
        (m.handle(at(6), beat()), age(&m, 7)),
        (Ok(Effect::Publish), None)
    );
    // The server has lost its leader: the content is as old as the server's data.
    let cut_off = |ms| {
        event(
            5,
            false,
            false,
            Change::Heartbeat(Heartbeat {
                last_contact_ms: ms,
                ..Default::default()
            }),
        )
    };
    assert_eq!(
        (m.handle(at(7), cut_off(60_000)), age(&m, 8)),
        (Ok(Effect::Publish), Some(61))
    );
    assert_eq!(
        (m.handle(at(8), cut_off(61_010)), age(&m, 8)),
        (Ok(Effect::Quiet), Some(61))
    );

    // Another server has newer data. A third does not know the age of its data: the known age
    // stays.
    assert_eq!(
        (m.handle(at(8), cut_off(2000 + 1)), age(&m, 8)),
        (Ok(Effect::Publish), Some(2))
    );
    assert_eq!(
        (
            m.handle(at(8), cut_off(i64::MAX as u64 / 1_000_000)),
            age(&m, 8)
        ),
        (Ok(Effect::Quiet), Some(2))
    );
    // Broken, long after the last event.
    m.silent();
    m.broken(Reason::Unreachable);
    assert_eq!((age(&m, 11), m.silent()), (Some(5), Effect::Quiet));

    // Neither failed attempts to reconnect nor a partial snapshot lower the age.
    m.broken(Reason::Unreachable);
    m.handle(at(20), event(6, true, false, upsert("b", 2)))
        .unwrap();
    m.handle(at(21), beat()).unwrap();
    assert_eq!(m.broken(Reason::Draining), Effect::Publish);
    assert_eq!(age(&m, 31), Some(25));
    m.handle(at(40), event(6, true, true, upsert("b", 2)))
        .unwrap();
    assert_eq!(age(&m, 41), None);
}

/// Content of an unreachable datacenter, as a gateway last had it.
#[test]
fn content_that_is_old_from_the_start_says_so() {
    let t = Instant::now() + Duration::from_secs(3600);
    let old = Duration::from_secs(60);
    let mut m = Machine::<ServiceContent>::new();
    m.opened(t, old, Duration::ZERO);
    assert_eq!(
        m.handle(t, event(5, true, true, upsert("a", 1))),
        Ok(Effect::Publish)
    );
    assert_eq!((ports(&m), m.state().age(t)), (vec![1], Some(old)));
    m.broken(Reason::Unreachable);
    assert_eq!(
        (m.state().age(t), m.state().down),
        (Some(old), Some(Reason::Unreachable))
    );
    // The next stream is current.
    m.opened(t, Duration::ZERO, Duration::ZERO);
    m.handle(t, event(6, true, true, upsert("a", 2))).unwrap();
    assert_eq!((ports(&m), m.state().age(t)), (vec![2], None));
    let mut m = Machine::<NodeContent>::new();
    m.opened(t, old, Duration::ZERO);
    assert_eq!(
        m.handle(
            t,
            event(5, true, true, Change::Node(NodeChange { node: None }))
        ),
        Ok(Effect::Quiet)
    );
    assert!(!m.has_content() && !m.is_absent(), "there may be one now");
}

/// The first lookup is answered from the snapshot, before a heartbeat is read.
#[test]
fn a_snapshot_is_as_old_as_the_data_of_its_server() {
    let t = Instant::now() + Duration::from_secs(3600);
    let seconds = Duration::from_secs;
    for (age, contact, expected) in [
        (0, 1, None),
        (0, 60, Some(60)),
        (30, 60, Some(90)),
        (30, u64::MAX, Some(30)),
    ] {
        let mut m = Machine::<ServiceContent>::new();
        m.opened(t, seconds(age), seconds(contact));
        assert_eq!(
            m.handle(t, event(5, true, true, upsert("a", 1))),
            Ok(Effect::Publish)
        );
        assert_eq!(
            m.state().age(t),
            expected.map(seconds),
            "{age} s, {contact} s"
        );
    }
}

/// A server that was away applies what it missed step by step, and publishes each step.
#[test]
fn changes_from_a_server_that_catches_up_confirm_nothing() {
    let t = Instant::now() + Duration::from_secs(3600);
    let old = Duration::from_secs(60);
    let beat = |last_contact_ms| {
        event(
            5,
            false,
            false,
            Change::Heartbeat(Heartbeat {
                last_contact_ms,
                ..Default::default()
            }),
        )
    };
    let mut m = Machine::<ServiceContent>::new();
    m.handle(t, event(5, true, true, upsert("a", 1))).unwrap();
    m.handle(t, beat(60_000)).unwrap();
    assert_eq!(
        m.handle(t, event(6, false, true, upsert("a", 2))),
        Ok(Effect::Publish)
    );
    assert_eq!((ports(&m), m.state().age(t)), (vec![2], Some(old)));
    // A subscriber that is too slow for the changes gets a snapshot.
    assert_eq!(
        m.handle(t, event(7, true, true, upsert("a", 3))),
        Ok(Effect::Publish)
    );
    assert_eq!((ports(&m), m.state().age(t)), (vec![3], Some(old)));
    assert_eq!(m.handle(t, beat(10)), Ok(Effect::Publish));
    assert_eq!(m.state().age(t), None);
}

/// A process that was paused first reads the events that arrived before and during the pause.
#[test]
fn events_that_waited_through_a_pause_confirm_nothing() {
    let t = Instant::now();
    let woken = t + Duration::from_secs(60);
    let mut m = Machine::<ServiceContent>::new();
    m.opened(t, Duration::ZERO, Duration::ZERO);
    assert_eq!(
        m.handle(woken, event(5, true, true, upsert("a", 1))),
        Err(Violation::Late)
    );
    m.broken(Violation::Late.reason());
    assert!(!m.has_content());
    m.opened(t, Duration::ZERO, Duration::ZERO);
    m.handle(t, event(5, true, true, upsert("a", 1))).unwrap();
    let beat = event(5, false, false, Change::Heartbeat(Heartbeat::default()));
    assert_eq!(m.handle(woken, beat), Err(Violation::Late));
    assert_eq!(m.broken(Violation::Late.reason()), Effect::Publish);
    assert_eq!(
        (ports(&m), m.state().age(woken)),
        (vec![1], Some(Duration::from_secs(60)))
    );
    // The next stream is current.
    m.opened(woken, Duration::ZERO, Duration::ZERO);
    m.handle(woken, event(6, true, true, upsert("a", 2)))
        .unwrap();
    assert_eq!((ports(&m), m.state().age(woken)), (vec![2], None));
}

#[test]
fn foreign_changes_and_missing_snapshots_are_refused() {
    let t = Instant::now();
    let mut m = Machine::<ServiceContent>::new();
    assert_eq!(
        m.handle(t, event(1, false, false, upsert("a", 1))),
        Err(Violation::NoSnapshot)
    );
    let names = Change::Names(NamesChange::default());
    assert_eq!(
        m.handle(t, event(1, true, true, names)),
        Err(Violation::Topic)
    );
}

#[test]
fn names_ignore_case() {
    let t = Instant::now();
    let mut m = Machine::<NamesContent>::new();
    let names = |up: &[&str], down: &[&str]| {
        Change::Names(NamesChange {
            upsert: up.iter().map(|s| (*s).into()).collect(),
            remove: down.iter().map(|s| (*s).into()).collect(),
        })
    };
    m.handle(t, event(1, true, true, names(&["Web", "db"], &[])))
        .unwrap();
    let value = m.state().value.unwrap().get().unwrap();
    assert_eq!(value.find("web").map(|n| &**n), Some("Web"));
    assert_eq!(value.find("nope"), None);
    m.handle(t, event(1, false, false, names(&[], &["Web"])))
        .unwrap();
    assert_eq!(m.state().value.unwrap().get().unwrap().find("web"), None);
}

#[test]
fn a_node_that_is_not_there_is_absent() {
    let t = Instant::now();
    let mut m = Machine::<NodeContent>::new();
    m.handle(
        t,
        event(1, true, true, Change::Node(NodeChange { node: None })),
    )
    .unwrap();
    assert!(m.is_absent());
}

#[test]
fn backoff_is_bounded() {
    assert_eq!(backoff(1, 1.0), Duration::from_millis(50));
    assert_eq!(backoff(1, 0.0), Duration::from_millis(25));
    assert_eq!(backoff(u32::MAX, 1.0), Duration::from_secs(5));
}

/// After any order of snapshots, deltas and breaks, the view has the content of a simple model.
#[test]
fn model() {
    use rand::{RngExt, SeedableRng};
    for seed in 0..200_u64 {
        let mut rng = rand::rngs::StdRng::seed_from_u64(seed);
        let t = Instant::now();
        let mut m = Machine::<ServiceContent>::new();
        let mut model: Option<BTreeMap<String, i32>> = None;
        let mut up = false;

        for step in 0..60 {
            match rng.random_range(0..10) {
                0 => {
                    m.broken(Reason::Unreachable);
                    up = false;
                }
                1 => {
                    let mut new = BTreeMap::new();
                    let parts = rng.random_range(1..4);
                    for part in 0..parts {
                        let node = format!("n{}", rng.random_range(0..5));
                        let port = step * 10 + part;
                        new.insert(node.clone(), port);
                        m.handle(
                            t,
                            event(1, part == 0, part + 1 == parts, upsert(&node, port)),
                        )
                        .unwrap();
                    }
                    model = Some(new);
                    up = true;
                }
                _ if up => {
                    let node = format!("n{}", rng.random_range(0..5));
                    m.handle(t, event(1, false, false, upsert(&node, step)))
                        .unwrap();
                    model.as_mut().unwrap().insert(node, step);
                }
                _ => {}
            }

            m.check_invariants();
            let want: Vec<i32> = model.iter().flat_map(|m| m.values().copied()).collect();
            assert_eq!(
                (ports(&m), m.state().up),
                (want, up),
                "seed {seed} step {step}"
            );
        }
    }
}

/// Something that happens to a view.
#[derive(Debug, Clone)]
enum Input {
    Opened { age: Duration, contact: Duration },
    Event(ViewEvent),
    Silent,
    Broken,
}

/// Any input, whether or not a correct server would cause it.
fn any_input() -> impl Strategy<Value = Input> {
    let millis = || prop_oneof![3 => Just(0_u64), 1 => 0..10_000_u64];
    let change = prop_oneof![
        4 => (0..3_u8, 0..100_i32).prop_map(|(node, port)| upsert(&format!("n{node}"), port)),
        1 => Just(Change::ServiceHealth(ServiceHealthChange::default())),
        4 => millis().prop_map(|last_contact_ms| Change::Heartbeat(Heartbeat { last_contact_ms, ..Default::default() })),
        1 => Just(Change::Names(NamesChange::default())),
    ];
    let duration = || millis().prop_map(Duration::from_millis);

    prop_oneof![
        1 => (duration(), duration()).prop_map(|(age, contact)| Input::Opened { age, contact }),
        8 => (0..20_u64, prop::bool::weighted(0.3), any::<bool>(), change)
            .prop_map(|(index, reset, complete, change)| Input::Event(event(index, reset, complete, change))),
        1 => Just(Input::Silent),
        1 => Just(Input::Broken),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig {
        rng_seed: RngSeed::Fixed(1),
        failure_persistence: None,
        ..ProptestConfig::default()
    })]

    #[test]
    fn any_input_keeps_the_invariants_and_every_change_is_published(
        inputs in prop::collection::vec((0..4500_u64, any_input()), 0..60),
    ) {
        let mut now = Instant::now() + Duration::from_secs(3600);
        let mut machine = Machine::<ServiceContent>::new();
        let visible = |machine: &Machine<ServiceContent>| {
            let state = machine.state();
            (ports(machine), state.up, state.behind)
        };

        for (elapsed_ms, input) in inputs {
            now += Duration::from_millis(elapsed_ms);
            let before = visible(&machine);
            let effect = match input {
                Input::Opened { age, contact } => {
                    machine.opened(now, age, contact);
                    Effect::Quiet
                }
                Input::Event(event) => match machine.handle(now, event) {
                    Ok(effect) => effect,
                    Err(violation) => {
                        prop_assert_eq!(&visible(&machine), &before);
                        machine.broken(violation.reason())
                    }
                },
                Input::Silent => machine.silent(),
                Input::Broken => machine.broken(Reason::Unreachable),
            };

            machine.check_invariants();
            prop_assert!(effect == Effect::Publish || visible(&machine) == before);
        }
    }
}
