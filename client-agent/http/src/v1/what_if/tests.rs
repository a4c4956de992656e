//! Tests of the forecast in small federations.

use std::collections::BTreeMap;

use causeway_agent::resolver::TargetId;
use causeway_api::config_entry::config_entry;
use causeway_api::documents::catalog::ServiceTally;
use causeway_api::documents::verdict::Finding;
use serde_json::json;

use super::forecast::{Federation, Loss, Trials};

/// dc2 and dc3 are linked to dc1 only. Each pair of `instances` has two healthy ones.
fn federation(instances: &[(&str, &str)]) -> Federation {
    let entry = |name: &str, field: &str, value| {
        config_entry(&json!({"Kind": "service-resolver", "Name": name, field: value})).unwrap()
    };
    let links = [
        ("dc1", vec!["dc2", "dc3"]),
        ("dc2", vec!["dc1"]),
        ("dc3", vec!["dc1"]),
    ];
    let mut federation = Federation {
        links: links
            .map(|(name, to)| (name.to_owned(), to.into_iter().map(str::to_owned).collect()))
            .into(),
        entries: vec![
            entry("web", "Failover", json!({"*": {"Nearest": true}})),
            entry(
                "store",
                "Redirect",
                json!({"Service": "db", "Datacenter": "dc2"}),
            ),
        ],
        ..Federation::default()
    };
    for &(datacenter, name) in instances {
        let peers = if name.ends_with("-peer") {
            "dc1,dc2,dc3"
        } else {
            ""
        };
        let tally = ServiceTally {
            passing: 2,
            peers: peers.into(),
            ..ServiceTally::default()
        };
        federation.add((datacenter.into(), name.into()), &tally);
    }
    federation
}

fn lines(texts: &BTreeMap<String, String>) -> Vec<String> {
    Vec::from_iter(texts.iter().map(|(name, text)| format!("{name}: {text}")))
}

fn forecast(instances: &[(&str, &str)], lost: &str) -> Loss {
    federation(instances).without(lost)
}

#[test]
fn a_target_that_callers_could_not_reach_takes_no_load_and_gets_no_trial() {
    let mut federation = federation(&[("dc1", "web"), ("dc2", "web"), ("dc3", "web")]);
    federation.own = "dc2".into();
    let rtts_us = [("dc1".into(), 9_000), ("dc3".into(), 1_000)];
    federation.rtts_us.insert("dc2".into(), rtts_us.into());
    let trials = |it: &Loss| Vec::from_iter(it.trials.iter().map(TargetId::to_string));
    assert_eq!(trials(&federation.without("dc2")), ["web.service.dc3"]);
    assert_eq!(federation.without("dc3").untried, ["web, in dc3"]);
    assert_eq!(forecast(&[("dc2", "web")], "dc2").without_standby, ["web"]);

    let finding = |datacenter: &str, severity: &str| Finding {
        subject: datacenter.into(),
        summary: format!("not to {datacenter}"),
        detail: "no export".into(),
        severity: severity.into(),
        services: vec!["web".into()],
        ..Finding::default()
    };
    federation.add_finding("dc2", finding("dc3", "warning"));
    let found = federation.without("dc2");
    assert_eq!(
        lines(&found.moved),
        ["web: from 2 healthy instances to 2 in web.service.dc1"]
    );
    assert_eq!(trials(&found), ["web.service.dc1"]);

    federation.add_finding("dc2", finding("dc1", "planned"));
    let found = federation.without("dc2");
    assert_eq!((found.moved.len(), &*found.held["web"]), (0, "no export"));
    assert_eq!(
        Vec::from_iter(found.broken.keys()),
        ["not to dc3: no export"]
    );
    assert_eq!(federation.without("dc3").broken.len(), 0);
}

#[test]
fn a_service_that_is_down_already_is_rehearsed_too() {
    let down = ServiceTally {
        critical: 1,
        ..ServiceTally::default()
    };
    for (elsewhere, trials, without_standby) in [(&[("dc1", "web")][..], 1, 0), (&[], 0, 1)] {
        let mut federation = federation(elsewhere);
        federation.own = "dc2".into();
        federation.add(("dc2".into(), "web".into()), &down);
        // This one has no rule, and thus needs no standby.
        federation.add(("dc2".into(), "batch".into()), &down);
        let found = federation.without("dc2");
        assert_eq!([found.trials.len(), found.away.len()], [trials; 2]);
        assert_eq!(found.without_standby.len(), without_standby);
    }
}

/// dc3 is a branch. `api` fails over from the hub dc1 to its standby dc2, which dc3 also reaches.
fn branch(instances: &[(&str, &str)]) -> Federation {
    let mut federation = federation(instances);
    federation.own = "dc3".into();
    federation
        .links
        .insert("dc2".into(), vec!["dc1".into(), "dc3".into()]);
    federation
        .links
        .insert("dc3".into(), vec!["dc1".into(), "dc2".into()]);
    federation.links.insert("dc4".into(), vec!["dc1".into()]);
    let rule = json!({"Kind": "service-resolver", "Name": "api", "Failover": {"*": {"Datacenters": ["dc1", "dc2"]}}});
    federation.entries = vec![config_entry(&rule).unwrap()];
    federation
}

fn targets(trials: &Trials) -> Vec<String> {
    Vec::from_iter(trials.targets.iter().map(TargetId::to_string))
}

#[test]
fn a_branch_rehearses_the_targets_that_it_uses_and_their_successors() {
    let mut federation = branch(&[("dc1", "api"), ("dc2", "api"), ("dc4", "api")]);
    // The trouble of another branch is not that of this one.
    let finding = Finding {
        subject: "dc2".into(),
        severity: "warning".into(),
        services: vec!["api".into()],
        ..Finding::default()
    };
    federation.add_finding("dc4", finding);

    let all = federation.trials(None);
    assert_eq!(targets(&all), ["api.service.dc1", "api.service.dc2"]);
    assert_eq!(Vec::from_iter(&all.needed), ["dc1", "dc2", "dc3"]);
    assert!(all.broken.is_empty() && all.without_standby.is_empty());
    assert_eq!(
        targets(&federation.trials(Some("dc1"))),
        ["api.service.dc2"]
    );
    assert_eq!(targets(&federation.trials(Some("dc3"))), [""; 0]);
}

#[test]
fn a_branch_learns_of_a_standby_that_is_down_unknown_or_behind_the_hub() {
    let mut down = branch(&[("dc1", "api")]);
    let critical = ServiceTally {
        critical: 1,
        ..ServiceTally::default()
    };
    down.add(("dc2".into(), "api".into()), &critical);
    assert_eq!(Vec::from_iter(down.trials(None).without_standby), ["api"]);

    let mut relayed = branch(&[("dc1", "api"), ("dc2", "api")]);
    relayed.links.insert("dc2".into(), vec!["dc1".into()]);
    relayed.links.insert("dc3".into(), vec!["dc1".into()]);
    assert_eq!(
        Vec::from_iter(relayed.trials(None).without_standby),
        ["api"]
    );

    let unknown = branch(&[("dc1", "api")]).trials(None);
    assert!(unknown.without_standby.is_empty() && unknown.needed.contains("dc2"));
    assert_eq!(
        branch(&[("dc1", "apii")]).trials(None).unused_rules,
        ["api"]
    );
}

#[test]
fn an_unreachable_datacenter_is_needed_if_it_may_be_the_only_standby_of_a_name() {
    for (last_seen, has_other_standby, is_needed) in [
        (Some("web"), false, true),
        (None, false, true),
        (Some("till"), false, false),
        (Some("web"), true, false),
    ] {
        let instances = [("dc1", "web"), ("dc2", "web")];
        let mut federation = federation(&instances[..1 + usize::from(has_other_standby)]);
        federation.own = "dc1".into();
        federation.unknown.insert("dc3".into());
        if let Some(name) = last_seen {
            federation
                .last_seen
                .insert("dc3".into(), [name.to_owned()].into());
        }
        let needed = federation.trials(None).needed;
        assert_eq!(needed.contains("dc3"), is_needed, "{last_seen:?}");
    }
}

#[test]
fn a_fault_counts_even_if_it_hides_the_instances_behind_it() {
    for (severity, expected) in [("warning", [1, 1, 0]), ("note", [0, 0, 1])] {
        let mut federation = federation(&[("dc1", "web")]);
        let finding = Finding {
            subject: "dc22".into(),
            severity: severity.into(),
            services: vec!["web".into()],
            ..Finding::default()
        };
        federation.add_finding("dc1", finding);
        let found = federation.without("dc1");
        assert_eq!(
            [found.broken.len(), found.held.len(), found.doubts.len()],
            expected
        );
    }
}

#[test]
fn names_with_another_healthy_target_move_and_others_are_lost() {
    let found = forecast(&[("dc1", "web"), ("dc2", "web"), ("dc2", "db")], "dc2");
    assert_eq!(found.only_there, ["db"]);
    assert_eq!(found.unanswered, ["store, in dc1, dc3"]);
    assert_eq!(
        lines(&found.unmoved),
        [
            "db: it has no failover rule",
            "store: it has no failover rule"
        ]
    );
    assert_eq!(
        lines(&found.moved),
        ["web: from 2 healthy instances to 2 in web.service.dc1"]
    );
    assert_eq!(found.separated, [""; 0]);
}

#[test]
fn a_quorum_needs_a_majority_that_is_healthy_and_linked() {
    let all = [
        ("dc1", "quorum-a-peer"),
        ("dc1", "quorum-a"),
        ("dc3", "quorum-a"),
        ("dc2", "quorum-a"),
    ];
    let lost = ["quorum-a: 1 of 3 members would be healthy and reach each other"];
    assert_eq!(forecast(&all, "dc3").quorums, [""; 0]);
    assert_eq!(forecast(&all[..3], "dc3").quorums, lost);
    assert_eq!(forecast(&all, "dc1").quorums, lost);
}

#[test]
fn the_loss_of_a_relay_cuts_names_off_that_it_does_not_serve() {
    let found = forecast(&[("dc2", "web")], "dc1");
    assert_eq!(
        found.separated,
        ["these groups reach each other only through dc1: dc2 | dc3"]
    );
    assert_eq!(found.unanswered, ["web, in dc3"]);
}
