#![allow(clippy::disallowed_methods, reason = "tests start from the present")]

use std::time::{Duration, Instant};

use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::registry::state::State;
use crate::registry::{CheckDefinition, Policy, ServiceDefinition, Source, Status};

fn node() -> catalog::Node {
    catalog::Node {
        id: "u".into(),
        name: "n1".into(),
        address: "10.0.0.1".into(),
        ..catalog::Node::default()
    }
}

fn ttl(id: &str, service: &str) -> CheckDefinition {
    CheckDefinition {
        id: id.into(),
        name: id.into(),
        service_id: service.into(),
        ttl: Duration::from_secs(10),
        ..CheckDefinition::default()
    }
}

fn service(id: &str, checks: Vec<CheckDefinition>) -> ServiceDefinition {
    ServiceDefinition {
        id: id.into(),
        name: "web".into(),
        checks,
        ..ServiceDefinition::default()
    }
}

fn state() -> State {
    State::new("n1".into(), Policy::default())
}

/// Compares everything.
fn diff(
    local: &Local,
    remote: &Remote,
    node: &catalog::Node,
    send_output: impl Fn(&str) -> bool,
) -> Diff {
    super::diff(local, remote, node, &Scope::all(local, remote), send_output)
}

fn add(state: &mut State, definition: ServiceDefinition) {
    state
        .add_service(definition, Source::Api, false, Instant::now())
        .unwrap();
}

/// Applies an action as a server does, and returns what the catalog then contains.
fn apply(remote: &mut Remote, action: &Action) {
    remote.done(action, &node());
    let services = remote.services.values().map(|k| match k {
        CatalogEntry::Ours(s) => s.service.clone(),
        CatalogEntry::Read(s) => s.clone(),
    });
    let checks = remote.checks.values().map(|k| match k {
        CatalogEntry::Ours(c) => c.check.clone(),
        CatalogEntry::Read(c) => c.clone(),
    });
    *remote = Remote::read(remote.node.clone(), services.collect(), checks.collect());
}

fn synced(state: &State) -> Remote {
    let mut remote = Remote::default();
    for action in diff(state.local(), &remote, &node(), |_| true).actions {
        remote.done(&action, &node());
    }
    remote
}

#[test]
fn an_empty_catalog_gets_node_then_services_with_their_checks() {
    let mut s = state();
    add(&mut s, service("a", vec![ttl("c", "")]));
    s.add_check(ttl("n", ""), Source::Api, Instant::now())
        .unwrap();
    let actions = diff(s.local(), &Remote::default(), &node(), |_| false).actions;
    assert_eq!(actions.len(), 3, "{actions:?}");
    assert_eq!(actions[0], Action::RegisterNode);
    assert!(matches!(&actions[1], Action::RegisterService { checks, .. } if checks.len() == 1));
    assert!(matches!(&actions[2], Action::RegisterCheck(c) if c.check.id == "n"));
    assert_eq!(
        diff(s.local(), &synced(&s), &node(), |_| true),
        Diff::default()
    );
}

#[test]
fn a_status_is_sent_and_output_alone_may_wait() {
    let mut s = state();
    add(&mut s, service("a", vec![ttl("c", "")]));
    let remote = synced(&s);
    s.set_status("c", Status::Critical, "first words", Instant::now())
        .unwrap();
    assert_eq!(
        diff(s.local(), &remote, &node(), |_| false).actions.len(),
        1
    );
    let remote = synced(&s);
    s.set_status("c", Status::Critical, "other words", Instant::now())
        .unwrap();
    let waiting = diff(s.local(), &remote, &node(), |_| false);
    assert_eq!(
        (waiting.actions.len(), waiting.output_only),
        (0, vec!["c".to_owned()])
    );
    assert_eq!(diff(s.local(), &remote, &node(), |_| true).actions.len(), 1);
    s.set_status("c", Status::Passing, "other words", Instant::now())
        .unwrap();
    let now = diff(s.local(), &remote, &node(), |_| false);
    assert!(matches!(&now.actions[..], [Action::RegisterCheck(c)] if c.status == Status::Passing));
}

#[test]
fn what_is_not_ours_goes_except_the_leaders() {
    let named = |id: &str| catalog::Service {
        id: id.into(),
        ..catalog::Service::default()
    };
    let check = |id: &str, service: &str| catalog::Check {
        id: id.into(),
        service_id: service.into(),
        ..catalog::Check::default()
    };
    let remote = Remote::read(
        Some(node()),
        vec![named("consul"), named("old")],
        vec![
            check("serfHealth", ""),
            check("old:1", "old"),
            check("loose", ""),
            check("of-none", "gone"),
        ],
    );
    let actions = diff(state().local(), &remote, &node(), |_| true).actions;
    assert_eq!(
        actions,
        [
            Action::DeregisterService("old".into()),
            Action::DeregisterCheck("loose".into()),
            Action::DeregisterCheck("of-none".into())
        ]
    );
}

#[test]
fn checks_with_another_token_travel_apart() {
    let mut s = state();
    add(&mut s, service("a", vec![]));
    s.add_check(
        CheckDefinition {
            token: "other".into(),
            ..ttl("c", "a")
        },
        Source::Api,
        Instant::now(),
    )
    .unwrap();
    let actions = diff(s.local(), &Remote::default(), &node(), |_| true).actions;
    assert!(matches!(&actions[1], Action::RegisterService { checks, .. } if checks.is_empty()));
    assert!(
        matches!(&actions[2], Action::RegisterCheck(_)),
        "after its service"
    );
}

#[test]
fn tags_changed_in_the_catalog_are_put_back_or_adopted() {
    for (tag_override, expected) in [(false, "RegisterService"), (true, "AdoptTags")] {
        let mut s = state();
        add(
            &mut s,
            ServiceDefinition {
                enable_tag_override: tag_override,
                ..service("a", vec![])
            },
        );
        let mut there = s.local().services["a"].service.clone();
        there.tags = vec!["new".into()];
        let remote = Remote::read(Some(node()), vec![there], vec![]);
        let actions = diff(s.local(), &remote, &node(), |_| true).actions;
        assert_eq!(actions.len(), 1);
        assert!(
            format!("{:?}", actions[0]).starts_with(expected),
            "{actions:?}"
        );
    }
}

#[test]
fn a_node_with_another_address_is_registered_again() {
    let there = catalog::Node {
        address: "10.0.0.9".into(),
        ..node()
    };
    let actions = diff(
        state().local(),
        &Remote::read(Some(there), vec![], vec![]),
        &node(),
        |_| true,
    )
    .actions;
    assert_eq!(actions, [Action::RegisterNode]);
    let there = catalog::Node {
        create_index: 5,
        modify_index: 6,
        ..node()
    };
    assert_eq!(
        diff(
            state().local(),
            &Remote::read(Some(there), vec![], vec![]),
            &node(),
            |_| true
        )
        .actions,
        []
    );
}

/// If the catalog matched before, comparing only the changes is enough.
#[test]
fn a_change_alone_gives_what_a_whole_comparison_does() {
    for seed in 0..300 {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut s = state();
        let now = Instant::now();
        for i in 0..50 {
            add(
                &mut s,
                service(&format!("s{i}"), vec![ttl(&format!("c{i}"), "")]),
            );
        }

        let remote = synced(&s);
        let before = s.local().clone();
        for _ in 0..rng.random_range(1..5) {
            let i = rng.random_range(0..60);
            match rng.random_range(0..4) {
                0 => add(
                    &mut s,
                    ServiceDefinition {
                        port: 7,
                        ..service(&format!("s{i}"), vec![])
                    },
                ),
                1 => drop(s.remove_service(&format!("s{i}"))),
                2 => drop(s.remove_check(&format!("c{i}"))),
                _ => drop(s.set_status(&format!("c{i}"), Status::Passing, "x", now)),
            }
        }

        let scope = Scope::between(&before, s.local());
        assert!(
            scope.services.len() + scope.checks.len() <= 10,
            "seed {seed}: {scope:?}"
        );
        let part = super::diff(s.local(), &remote, &node(), &scope, |_| true);
        assert_eq!(
            part,
            diff(s.local(), &remote, &node(), |_| true),
            "seed {seed}"
        );
    }
}

/// Whatever happened on both sides, one round of actions brings agreement, and a second has nothing
/// to do.
#[test]
fn one_round_brings_agreement() {
    for seed in 0..300 {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut s = state();
        let mut remote = Remote::default();
        let now = Instant::now();
        let ids = ["a", "b", "c", "consul2"];

        for _ in 0..20 {
            let id = *ids.choose(&mut rng).unwrap();
            match rng.random_range(0..6) {
                0 => add(
                    &mut s,
                    ServiceDefinition {
                        port: rng.random_range(0..3),
                        ..service(id, vec![])
                    },
                ),
                1 => add(
                    &mut s,
                    service(
                        id,
                        vec![ttl(&format!("{id}1"), ""), ttl(&format!("{id}2"), "")],
                    ),
                ),
                2 => drop(s.remove_service(id)),
                3 => drop(s.remove_check(&format!("{id}1"))),
                4 => drop(s.set_status(&format!("{id}2"), Status::Passing, "x", now)),
                _ => {
                    let actions = diff(s.local(), &remote, &node(), |_| true).actions;
                    // The round may fail at any point.
                    let done = rng.random_range(0..=actions.len());
                    actions
                        .iter()
                        .take(done)
                        .for_each(|a| apply(&mut remote, a));
                }
            }
        }

        for action in diff(s.local(), &remote, &node(), |_| true).actions {
            apply(&mut remote, &action);
        }
        assert_eq!(
            diff(s.local(), &remote, &node(), |_| true),
            Diff::default(),
            "seed {seed}"
        );
        assert!(
            remote.services.keys().eq(s.local().services.keys()),
            "seed {seed}"
        );
        assert!(
            remote.checks.keys().eq(s.local().checks.keys()),
            "seed {seed}"
        );
    }
}
