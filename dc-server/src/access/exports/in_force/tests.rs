//! Tests which policy applies after starts, reloads and writes of the leader.

use causeway_proto::config::Import;
use causeway_proto::imports::{is_imported, matches_any};
use causeway_util::network;
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::{select, subsequence};

use super::*;
use crate::access::exports::replication::{accepts_promotion, serves_replica};
use crate::access::exports::{Family, Op, Rule};

/// Files that export these services to dc2.
fn exporting(services: &[&str]) -> Sharing {
    let rule = Rule {
        datacenter: "dc2".into(),
        services: Vec::from_iter(services.iter().map(|name| (*name).to_owned())),
        read: true,
        ..Rule::default()
    };
    Sharing {
        exports: Policy {
            rules: Some(vec![rule]),
            connect: Vec::new(),
        },
        imports: None,
    }
}

fn store(sources: &mut Sources, index: u64, sharing: &Sharing) {
    sources.set_stored(Some(&Entry {
        value: sharing.to_message().encode_to_vec(),
        modify_index: index,
        ..Entry::default()
    }));
}

/// The services among `a`, `b` and `c` that dc2 may look up.
fn visible(sources: &Sources) -> String {
    let rights = sources.in_force().rights("dc2", "dc1");
    let all = ["a", "b", "c"].into_iter();
    all.filter(|name| rights.service(Family::View, Op::Read, name))
        .collect()
}

#[test]
fn a_start_and_an_unrelated_reload_change_nothing() {
    for files in [Sharing::default(), exporting(&["a", "c"])] {
        let mut sources = Sources::new(files.clone());
        store(&mut sources, 1, &exporting(&["a", "b"]));
        assert_eq!(visible(&sources), "ab");
        sources.reload(files);
        assert_eq!(visible(&sources), "ab");
    }
}

#[test]
fn a_reload_withdraws_at_once_and_grants_only_with_the_others() {
    let mut sources = Sources::new(exporting(&["a", "b"]));
    store(&mut sources, 1, &exporting(&["a", "b"]));
    sources.reload(exporting(&["b", "c"]));
    assert_eq!(visible(&sources), "b");
    // The agreement on an earlier reload does not bring back what a later one has withdrawn.
    sources.reload(exporting(&["c"]));
    store(&mut sources, 2, &exporting(&["b", "c"]));
    assert_eq!(visible(&sources), "c");

    // Once they were stored, these files are just an old copy when the others move on.
    store(&mut sources, 3, &exporting(&["c"]));
    store(&mut sources, 4, &exporting(&["a"]));
    assert_eq!(visible(&sources), "a");
}

#[test]
fn a_policy_from_before_a_rollback_never_applies_again() {
    let mut sources = Sources::new(exporting(&["a"]));
    let before = exporting(&["a", "b"]);
    store(&mut sources, 1, &before);
    sources.set_has_old_server(true);
    assert_eq!(visible(&sources), "a");
    sources.set_has_old_server(false);
    store(&mut sources, 1, &before);
    assert_eq!(visible(&sources), "a");
    store(&mut sources, 2, &exporting(&["c"]));
    assert_eq!(visible(&sources), "c");
}

#[test]
fn a_server_that_has_run_the_previous_release_brings_no_withdrawn_grant_back() {
    let mut sources = Sources::new(exporting(&["b", "c"]));
    store(&mut sources, 1, &exporting(&["a", "b"]));
    sources.doubt_stored();
    assert_eq!(visible(&sources), "b");
    store(&mut sources, 2, &exporting(&["a"]));
    assert_eq!(visible(&sources), "a");
}

#[test]
fn replication_is_implied_for_covered_datacenters_unless_a_block_withholds_it() {
    let block = |datacenter: &str, methods: &[Family], withholds_replication| Rule {
        datacenter: datacenter.into(),
        read: true,
        methods: methods.to_vec(),
        withholds_replication,
        ..Rule::default()
    };
    let both = [Family::Acl, Family::Config];
    for (rules, replicates, promotes) in [
        (None, true, true),
        (Some(vec![]), false, false),
        (Some(vec![block("dc*", &[], false)]), true, true),
        (Some(vec![block("dc3", &[], false)]), false, false),
        (Some(vec![block("*", &both, false)]), true, true),
        (
            Some(vec![block("*", &[], false), block("dc2", &[], true)]),
            false,
            false,
        ),
        (Some(vec![block("dc2", &both, true)]), true, false),
    ] {
        // A block for connections covers nothing.
        let connect = vec![Connect {
            datacenter: "dc2".into(),
            services: vec!["web".into()],
            ..Connect::default()
        }];
        let in_force = InForce::from(Policy { rules, connect });
        let reply = in_force.to_reply("dc1", Some("dc2"));
        assert_eq!(serves_replica(&reply, "dc2"), replicates, "{in_force:?}");
        let rights = in_force.rights("dc2", "dc1");
        assert_eq!(accepts_promotion(&rights), promotes, "{in_force:?}");
    }
}

const PATTERNS: [&str; 6] = ["*", "a*", "ab*", "a", "AB", "b"];
const NAMES: [&str; 5] = ["a", "ab", "abc", "b", "c"];
const FAMILIES: [Family; 4] = [Family::Acl, Family::Config, Family::Kv, Family::View];

fn pattern() -> impl Strategy<Value = String> {
    select(&PATTERNS[..]).prop_map(str::to_owned)
}

prop_compose! {
    fn rule()(
        datacenter in pattern(),
        services in vec(pattern(), 0..3),
        kv in vec(select(vec!["", "a", "ab"]).prop_map(str::to_owned), 0..2),
        methods in subsequence(&FAMILIES[..], 0..3),
        [write, sessions, withholds_replication] in any::<[bool; 3]>(),
        rate in 0..3_u32,
    ) -> Rule {
        Rule { datacenter, services, kv, sessions, read: true, write, methods, rate, withholds_replication }
    }
}

prop_compose! {
    fn connect()(
        datacenter in pattern(),
        services in vec(pattern(), 1..3),
        from_nodes in vec(pattern(), 0..2),
        ports in vec(1..3_u16, 0..2),
        udp_ports in vec(1..3_u16, 0..2),
        networks in subsequence(vec!["10.0.0.0/8", "10.1.0.0/16", "192.0.2.0/24"], 0..3),
        [listeners, proxy_protocol] in any::<[bool; 2]>(),
        [flows, flows_per_client, rate] in [0..3_u32, 0..3, 0..3],
    ) -> Connect {
        let networks = Vec::from_iter(networks.into_iter().filter_map(network::parse));
        Connect {
            datacenter, services, ports, udp_ports, networks, flows, flows_per_client, rate,
            proxy_protocol, listeners, from_nodes,
        }
    }
}

prop_compose! {
    fn sharing()(
        rules in proptest::option::of(vec(rule(), 0..3)),
        connect in vec(connect(), 0..3),
        imports in proptest::option::of(vec((pattern(), vec(pattern(), 0..3)), 0..3)),
    ) -> Sharing {
        let import = |(from, services)| Import { from, services };
        Sharing {
            exports: Policy { rules, connect },
            imports: imports.map(|all| Imports { rules: all.into_iter().map(import).collect() }),
        }
    }
}

/// The answers to many questions of the kind "may this datacenter do that with this name?".
fn permissions(in_force: &InForce) -> Vec<bool> {
    let mut all = vec![in_force.shows_catalog(), in_force.is_open()];
    for datacenter in NAMES {
        let rights = in_force.rights(datacenter, "own");
        all.push(rights.shows_config_entries());
        all.push(accepts_promotion(&rights));
        for (family, op) in FAMILIES.into_iter().zip([Op::Read, Op::Write].repeat(2)) {
            all.push(rights.named(family, op));
            all.push(rights.named_where_limited(family, op));
            all.push(rights.sessions(family, op));
        }
        for name in NAMES {
            all.push(rights.service(Family::View, Op::Read, name));
            all.push(rights.key(Family::Kv, Op::Write, name));
            all.push(!rights.is_protected(name));
            all.push(is_imported(in_force.imports.as_ref(), datacenter, name));
            for node in NAMES {
                all.extend(connections(in_force, datacenter, name, node));
            }
        }
    }
    all
}

/// What one node may do with one service, by the blocks that the agents are sent.
fn connections(in_force: &InForce, datacenter: &str, service: &str, node: &str) -> [bool; 6] {
    let reply = in_force.to_reply("own", Some(datacenter));
    let mut blocks = Policy::from_shown(reply.open, &reply.rules).connect;
    blocks.retain(|block| {
        matches_any(&block.services, service)
            && (block.from_nodes.is_empty() || matches_any(&block.from_nodes, node))
    });
    let has_network = |address: &str| {
        let address: std::net::IpAddr = address.parse().unwrap();
        let mut networks = blocks.iter().flat_map(|block| &block.networks);
        networks.any(|network| network.contains(&address))
    };
    [
        !blocks.is_empty(),
        blocks.iter().any(|block| block.listeners),
        blocks.iter().any(|block| block.ports.contains(&1)),
        blocks.iter().any(|block| block.udp_ports.contains(&2)),
        has_network("10.1.0.1"),
        has_network("10.2.0.1"),
    ]
}

proptest! {
    #![proptest_config(crate::proptest_config(256))]

    #[test]
    fn a_reload_allows_exactly_what_both_policies_allow(stored in sharing(), files in sharing()) {
        let [of_stored, of_files] = [&stored, &files].map(|it| permissions(&InForce::of(it)));
        let both = Vec::from_iter(of_stored.iter().zip(of_files).map(|(a, b)| *a && b));
        prop_assert_eq!(permissions(&InForce::of_both(&stored, &files)), both);
    }

    #[test]
    fn a_policy_is_stored_whole_and_compared_without_its_order(one in sharing(), other in sharing()) {
        prop_assert_eq!(&Sharing::from_message(one.to_message()), &one);

        let mut reversed = one.clone();
        reversed.exports.connect.reverse();
        for rule in reversed.exports.rules.iter_mut().flatten() {
            rule.services.reverse();
        }
        if let Some(imports) = &mut reversed.imports {
            imports.rules.reverse();
        }
        prop_assert_eq!(reversed.digest(), one.digest());
        if permissions(&InForce::of(&one)) != permissions(&InForce::of(&other)) {
            prop_assert_ne!(one.digest(), other.digest());
        }
    }
}
