use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};

use super::*;

const HUB: Source<'_> = Source {
    datacenter: "hub",
    unix_ms: 1_800_000_000_000,
    signs: false,
};

fn gateway_record(dc: &str, gw: &str, incarnation: u64, version: u64) -> GatewayRecord {
    GatewayRecord {
        datacenter: dc.into(),
        gateway: gw.into(),
        incarnation,
        version,
        ..GatewayRecord::default()
    }
}

#[test]
fn a_catalog_is_an_update_that_keeps_the_digest() {
    let now = Instant::now_for_tests();
    let mut a = Directory::new("a", "g", 5, vec![]);
    let mut b = Directory::new("b", "g", 6, vec![]);
    b.merge(now, HUB, a.all_records());
    a.merge(now, HUB, b.all_records());
    let digest = a.digest();
    let before = a.own().clone();
    assert_eq!(digest, b.digest());

    a.catalog(CatalogSummary {
        index: 7,
        services: 3,
        ..CatalogSummary::default()
    });
    assert_eq!(a.digest(), digest);
    let reported = b.merge(now, HUB, vec![a.own().clone()]);
    assert!(
        reported.updates.len() == 1 && !reported.topology_changed,
        "{reported:?}"
    );
    assert_eq!(b.digest(), digest);
    assert_eq!(b.merged("a").unwrap().catalog.unwrap().index, 7);

    // A record that arrives again or late changes nothing, and our own earlier record does not
    // raise our incarnation.
    assert_eq!(
        b.merge(now, HUB, vec![a.own().clone(), before.clone()]),
        MergeResult::default()
    );
    assert_eq!(
        a.merge(now, HUB, vec![before.clone()]),
        MergeResult::default()
    );

    // A new version includes the current catalog.
    a.update(Vec::new(), BTreeSet::from(["b".to_owned()]));
    let reported = b.merge(now, HUB, vec![a.own().clone()]);
    assert!(reported.updates.len() == 1 && reported.topology_changed);
    assert_eq!(b.merged("a").unwrap().catalog.unwrap().services, 3);

    // Of two gateways of a datacenter, the more recent summary counts.
    let catalog = Some(CatalogSummary {
        index: 9,
        number: 1,
        ..CatalogSummary::default()
    });
    b.merge(
        now,
        HUB,
        vec![GatewayRecord {
            catalog,
            ..gateway_record("a", "h", 1, 1)
        }],
    );
    assert_eq!(b.merged("a").unwrap().catalog.unwrap().index, 9);
}

/// Catalogs converge in whatever order they arrive.
#[test]
fn catalogs_agree_in_any_order() {
    let now = Instant::now_for_tests();
    for seed in 0..50 {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut author = Directory::new("a", "g", 1, vec![]);
        let mut reported = Vec::new();
        for step in 0..40 {
            if rng.random_bool(0.7) {
                author.catalog(CatalogSummary {
                    index: rng.random_range(1..9),
                    ..CatalogSummary::default()
                });
            } else {
                author.update(Vec::new(), BTreeSet::from([format!("n{step}")]));
            }
            reported.push(author.own().clone());
        }
        reported.shuffle(&mut rng);
        let mut other = Directory::new("b", "g", 1, vec![]);
        for record in reported {
            other.merge(now, HUB, vec![record]);
        }
        assert_eq!(other.merged("a"), author.merged("a"), "seed {seed}");
    }
}

#[test]
fn the_higher_record_wins_in_any_order() {
    let now = Instant::now_for_tests();
    let seed = 3;
    let mut rng = StdRng::seed_from_u64(seed);
    let mut reported: Vec<GatewayRecord> = Vec::new();

    for _ in 0..200 {
        let i = rng.random_range(1..4);
        let v = rng.random_range(1..4);
        reported.push(GatewayRecord {
            // Equal (incarnation, version) always means equal content.
            neighbours: vec![format!("n{i}{v}")],
            ..gateway_record(
                &format!("dc{}", rng.random_range(1..6)),
                &format!("g{}", rng.random_range(1..3)),
                i,
                v,
            )
        });
    }
    let mut first = Directory::new("own", "g", 1, vec![]);
    first.merge(now, HUB, reported.clone());
    for _ in 0..20 {
        reported.shuffle(&mut rng);
        let mut other = Directory::new("own", "g", 1, vec![]);
        for chunk in reported.chunks(7) {
            other.merge(now, HUB, chunk.to_vec());
            other.check_invariants();
        }
        assert_eq!(other.all_records(), first.all_records(), "seed {seed}");
        assert_eq!(other.digest(), first.digest(), "seed {seed}");
    }
}

/// The gateway simulation has no signatures, so this test mixes all origins, with expiry and
/// removal.
#[test]
fn invariants_hold_for_records_of_any_origin() {
    let now = Instant::now_for_tests();
    for seed in 0..20 {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut directory = Directory::new("own", "g0", 1, vec![]);
        for step in 0..300 {
            let mut any_datacenter = || ["own", "a", "b", "c"][rng.random_range(0..4)];
            let datacenter = any_datacenter();
            let peer = any_datacenter();
            let gateway = format!("g{}", rng.random_range(0..2));
            let record = GatewayRecord {
                left: rng.random_bool(0.2),
                neighbours: vec![format!("n{step}")],
                until: rng.random_range(0..2),
                catalog: Some(CatalogSummary {
                    number: step,
                    ..CatalogSummary::default()
                }),
                ..gateway_record(datacenter, &gateway, 1, step / 10 + rng.random_range(1..5))
            };

            match rng.random_range(0..20) {
                0 => _ = directory.distrust(&BTreeSet::from([Vec::new()])),
                1 => _ = directory.forget_hearsay_from(&BTreeSet::from([peer.to_owned()])),
                2 => _ = directory.expire(now + TOMBSTONE_TTL, |_| false),
                3..6 => {
                    _ = directory.merge_signed(
                        now,
                        HUB.unix_ms,
                        vec![(record, SignedRecord::default())],
                    )
                }
                _ => {
                    _ = directory.merge(
                        now,
                        Source {
                            datacenter: peer,
                            ..HUB
                        },
                        vec![record],
                    )
                }
            }

            // Fills the cache if the step cleared it, so that a step that wrongly keeps it is
            // noticed.
            directory.digest();
            directory.check_invariants();
        }
    }
}

#[test]
fn an_update_is_reported_once() {
    let now = Instant::now_for_tests();
    let mut d = Directory::new("own", "g", 1, vec![]);
    assert_eq!(
        d.merge(now, HUB, vec![gateway_record("b", "g", 1, 1)])
            .updates
            .len(),
        1
    );
    assert_eq!(
        d.merge(now, HUB, vec![gateway_record("b", "g", 1, 1)])
            .updates
            .len(),
        0
    );
    assert_eq!(
        d.merge(now, HUB, vec![gateway_record("b", "g", 2, 1)])
            .updates
            .len(),
        1
    );
    assert_eq!(
        d.merge(now, HUB, vec![gateway_record("b", "g", 1, 9)])
            .updates
            .len(),
        0
    );
}

#[test]
fn nobody_speaks_for_us() {
    let now = Instant::now_for_tests();
    let mut d = Directory::new("own", "g", 5, vec!["1.2.3.4:1".into()]);
    let merged = d.merge(
        now,
        HUB,
        vec![GatewayRecord {
            left: true,
            ..gateway_record("own", "g", 9, 4)
        }],
    );
    assert!(merged.own && merged.updates.is_empty());
    assert!(!d.own().left && (d.own().incarnation, d.own().version) == (15, 1));
    assert!(
        !d.merge(now, HUB, vec![gateway_record("own", "g", 9, 5)])
            .own
    );
}

#[test]
fn two_lives_with_clocks_gone_back_raise_themselves_to_different_numbers() {
    let now = Instant::now_for_tests();
    let raised = |birth| {
        let mut d = Directory::new("own", "g", birth, vec![]);
        assert!(
            d.merge(now, HUB, vec![gateway_record("own", "g", 9000, 4)])
                .own
        );
        d.own().incarnation
    };
    assert_ne!(raised(50), raised(51));
}

#[test]
fn two_gateways_of_a_datacenter_do_not_overwrite_each_other() {
    let now = Instant::now_for_tests();
    let mut d = Directory::new("own", "g", 5, vec![]);
    let gateway = |n: &str| {
        vec![Gateway {
            name: n.into(),
            addresses: vec![format!("{n}:1")],
        }]
    };
    d.merge(
        now,
        HUB,
        vec![
            GatewayRecord {
                gateways: gateway("g1"),
                neighbours: vec!["x".into()],
                ..gateway_record("b", "g1", 1, 1)
            },
            GatewayRecord {
                gateways: gateway("g2"),
                neighbours: vec!["y".into()],
                ..gateway_record("b", "g2", 7, 7)
            },
        ],
    );
    let b = d.merged("b").unwrap();
    assert_eq!(b.neighbours, ["x", "y"]);
    assert_eq!(b.gateways.len(), 2);
    assert_eq!(d.dialable().count(), 2);
}

#[test]
#[allow(clippy::disallowed_methods, reason = "an instant to count from")]
fn what_a_datacenter_says_when_it_leaves_is_taken_up() {
    let now = Instant::now();
    let mut own = Directory::new("a", "g", 1, vec![]);
    own.update(vec![], BTreeSet::from(["b".to_owned()]));
    own.set_round_trips(
        now,
        &BTreeMap::from([("b".to_owned(), Duration::from_millis(20))]),
    );
    let mut other = Directory::new("b", "g", 1, vec![]);
    assert_eq!(
        other.merge(now, HUB, vec![own.own().clone()]).updates.len(),
        1
    );
    own.leave();
    assert_eq!(
        other.merge(now, HUB, vec![own.own().clone()]).updates.len(),
        1
    );
}

#[test]
#[allow(clippy::disallowed_methods, reason = "an instant to count from")]
fn a_gateway_is_learned_of_from_another_of_its_datacenter() {
    let now = Instant::now();
    let gateway = |name: &str, at: &str| Gateway {
        name: name.into(),
        addresses: vec![at.into()],
    };
    let mut one = Directory::new("a", "g1", 1, vec!["h1:1".into()]);
    assert!(one.set_colleagues(vec![gateway("g2", "h2:1"), gateway("g1", "h9:1")]));
    assert!(!one.set_colleagues(vec![gateway("g2", "h2:1")]));

    let mut other = Directory::new("b", "g", 1, vec![]);
    other.merge(now, HUB, vec![one.own().clone()]);
    let known = |d: &Directory| -> Vec<String> {
        d.dialable()
            .map(|found| {
                format!(
                    "{} {} {}",
                    found.gateway,
                    found.addresses.join(" "),
                    found.seen
                )
            })
            .collect()
    };
    assert_eq!(known(&other), ["g1 h1:1 false", "g2 h2:1 true"]);

    // Its own address comes first. The one seen by its colleague counts too, as it may have moved
    // since it last announced itself.
    other.merge(
        now,
        HUB,
        vec![
            Directory::new("a", "g2", 1, vec!["h3:1".into()])
                .own()
                .clone(),
        ],
    );
    assert_eq!(known(&other), ["g1 h1:1 false", "g2 h3:1 h2:1 true"]);

    // The colleague no longer sees it.
    assert!(one.set_colleagues(vec![]));
    other.merge(now, HUB, vec![one.own().clone()]);
    assert_eq!(known(&other), ["g1 h1:1 false", "g2 h3:1 false"]);

    // A third gateway with an older record makes no difference.
    let mut third = Directory::new("a", "g3", 1, vec!["h1:1".into()]);
    third.set_colleagues(vec![gateway("g2", "h9:1")]);
    other.merge(now, HUB, vec![third.own().clone()]);
    other.linked(now + Duration::from_secs(1), "a", "g1");
    assert_eq!(
        known(&other),
        ["g1 h1:1 false", "g2 h3:1 false", "g3 h1:1 false"]
    );
}

#[test]
fn a_gateway_that_moved_is_dialled_where_it_is() {
    let now = Instant::now_for_tests();
    let mut own = Directory::new("a", "g", 1, vec!["h1:1".into()]);
    let mut other = Directory::new("b", "g", 1, vec![]);
    other.merge(now, HUB, vec![own.own().clone()]);
    assert!(own.set_addresses(vec!["h2:1".into()]) && !own.set_addresses(vec!["h2:1".into()]));
    other.merge(
        now,
        Source {
            datacenter: "a",
            ..HUB
        },
        vec![own.own().clone()],
    );
    assert_eq!(
        other
            .dialable()
            .map(|found| found.addresses)
            .collect::<Vec<_>>(),
        [["h2:1".to_owned()]]
    );
}

#[test]
fn a_gateway_that_restarts_with_its_clock_ahead_is_heard() {
    let now = Instant::now_for_tests();
    let before = HUB.unix_ms - 1000;
    let hour = 3_600_000;
    let from_a = Source {
        datacenter: "a",
        ..HUB
    };
    let mut other = Directory::new("b", "g", 1, vec![]);
    let at = |d: &Directory| {
        d.dialable()
            .map(|found| found.addresses)
            .collect::<Vec<_>>()
    };
    other.merge(
        now,
        from_a,
        vec![
            Directory::new("a", "g", before, vec!["h1:1".into()])
                .own()
                .clone(),
        ],
    );
    let mut own = Directory::new("a", "g", before + 48 * hour, vec!["h2:1".into()]);
    assert!(
        other
            .merge(now, from_a, vec![own.own().clone()])
            .updates
            .is_empty()
    );
    assert!(own.renumber(HUB.unix_ms) && !own.renumber(HUB.unix_ms));
    other.merge(now, from_a, vec![own.own().clone()]);
    assert_eq!(at(&other), [["h2:1".to_owned()]]);
}

#[test]
fn retired_gateways_and_two_clusters_of_one_name_are_noticed() {
    let now = Instant::now_for_tests();
    let gateway = |name: &str| Gateway {
        name: name.into(),
        addresses: vec![format!("{name}:1")],
    };
    let record = |name: &str, knows: &[&str], server: &str| GatewayRecord {
        gateways: std::iter::once(name)
            .chain(knows.iter().copied())
            .map(gateway)
            .collect(),
        servers: vec![Server {
            name: server.into(),
            address: String::new(),
        }],
        ..gateway_record("b", name, 1, 1)
    };
    let mut d = Directory::new("own", "g", 5, vec![]);
    let of_b = Source {
        datacenter: "b",
        ..HUB
    };
    d.merge(
        now,
        of_b,
        vec![
            record("g1", &["g2"], "s1"),
            record("g2", &["g1"], "s1"),
            record("g3", &[], "s1"),
        ],
    );
    let linked = |_: &str, gateway: &str| gateway != "g3";
    let found = d.anomalies(linked);
    assert_eq!(
        found.retired,
        BTreeSet::from([("b".to_owned(), "g3".to_owned())])
    );
    assert!(found.split.is_empty());
    assert_eq!(
        d.anomalies(|_, _| false),
        Anomalies::default(),
        "nobody can tell"
    );
    d.merge(
        now,
        of_b,
        vec![GatewayRecord {
            version: 2,
            ..record("g2", &[], "s9")
        }],
    );
    assert_eq!(d.anomalies(linked).split["b"], "g1 (s1), g2 (s9)");
}

/// A copied cluster that ran for a moment uses this datacenter's name until it learns its own
/// identity.
#[test]
fn a_gateway_that_never_knew_its_identity_is_not_listed_with_those_that_do() {
    let now = Instant::now_for_tests();
    let record = |name: &str, incarnation, identity: &str, until| GatewayRecord {
        gateways: vec![Gateway {
            name: name.into(),
            addresses: vec![format!("{name}:1")],
        }],
        identity: identity.into(),
        until,
        ..gateway_record("b", name, incarnation, 1)
    };
    let mut d = Directory::new("own", "g", 5, vec![]);
    let listed = |d: &Directory| {
        d.merged("b")
            .unwrap()
            .gateways
            .into_iter()
            .map(|g| g.name)
            .collect::<Vec<_>>()
    };
    d.merge(now, HUB, vec![record("double", 9, "", 7)]);
    assert_eq!(listed(&d), ["double"], "nobody else says who b is");
    d.merge(
        now,
        HUB,
        vec![
            record("g1", 1, "one", 7),
            record("of-an-older-release", 1, "", 0),
        ],
    );
    assert_eq!(listed(&d), ["g1", "of-an-older-release"]);
    assert_eq!(d.merged("b").unwrap().incarnation, 1);
}

#[test]
fn a_datacenter_left_when_all_its_gateways_did() {
    let now = Instant::now_for_tests();
    let mut d = Directory::new("own", "g", 5, vec![]);
    assert_eq!(d.known("b"), NameStatus::No);
    d.merge(
        now,
        HUB,
        vec![
            gateway_record("b", "g1", 1, 1),
            gateway_record("b", "g2", 1, 1),
        ],
    );
    d.merge(
        now,
        HUB,
        vec![GatewayRecord {
            left: true,
            ..gateway_record("b", "g1", 1, 2)
        }],
    );
    assert_eq!(d.known("b"), NameStatus::Yes);
    d.merge(
        now,
        HUB,
        vec![GatewayRecord {
            left: true,
            ..gateway_record("b", "g2", 1, 2)
        }],
    );
    assert_eq!(d.known("b"), NameStatus::Left);
    d.merge(now, HUB, vec![gateway_record("b", "g2", 2, 1)]);
    assert_eq!(d.known("b"), NameStatus::Yes, "it came back in a new life");
}

#[test]
fn records_expire() {
    let now = Instant::now_for_tests();
    let mut d = Directory::new("own", "g", 5, vec![]);
    d.merge(
        now,
        HUB,
        vec![
            gateway_record("b", "g", 1, 1),
            GatewayRecord {
                left: true,
                ..gateway_record("c", "g", 1, 1)
            },
        ],
    );
    assert!(!d.expire(now + TOMBSTONE_TTL / 2, |_| false));
    d.linked(now + TOMBSTONE_TTL, "b", "g");
    assert!(d.expire(now + TOMBSTONE_TTL, |_| false));
    assert_eq!(
        (d.known("b"), d.known("c")),
        (NameStatus::Yes, NameStatus::No)
    );
    assert!(!d.expire(now + UNSIGNED_RECORD_TTL, |_| false));
    assert!(d.expire(now + UNSIGNED_RECORD_TTL + TOMBSTONE_TTL, |_| false));
}

/// The search for paths reads all of them.
#[test]
fn neighbours_that_one_datacenter_tells_of_others_have_a_limit() {
    let now = Instant::now_for_tests();
    let mut d = Directory::new("own", "g", 5, vec![]);
    let names: Vec<String> = (0..300).map(|n| format!("s{n}")).collect();
    for version in 1..4 {
        let linked = |name: &String| GatewayRecord {
            neighbours: names.clone(),
            ..gateway_record(name, "g", 1, version)
        };
        let merged = d.merge(now, HUB, names.iter().map(linked).collect());
        assert_eq!(
            (merged.updates.len(), merged.full),
            (300, 300 - MAX_HEARSAY_EDGES / 300)
        );
        assert_eq!(
            d.all_records()
                .iter()
                .map(|s| s.neighbours.len())
                .sum::<usize>(),
            MAX_HEARSAY_EDGES
        );
    }
}

#[test]
fn one_datacenter_has_a_part_of_the_directory() {
    let mut now = Instant::now_for_tests();
    let mut d = Directory::new("own", "g", 5, vec![]);
    let from = |datacenter| Source { datacenter, ..HUB };
    let made_up = |by: &str| {
        (0..MAX_RECORDS)
            .map(|n| gateway_record(&format!("{by}-{n}"), "g", 1, 1))
            .collect::<Vec<_>>()
    };
    let merged = d.merge(now, from("c"), made_up("c"));
    assert_eq!(
        (merged.updates.len(), merged.full),
        (MAX_SECOND_HAND, MAX_RECORDS - MAX_SECOND_HAND)
    );

    // Another datacenter still has room, for itself and for others.
    assert_eq!(
        d.merge(
            now,
            from("hub"),
            vec![
                gateway_record("hub", "g", 1, 1),
                gateway_record("b", "g", 1, 1)
            ]
        )
        .updates
        .len(),
        2
    );
    for by in ["e", "f", "h"] {
        d.merge(now, from(by), made_up(by));
    }
    assert_eq!(d.all_records().len(), MAX_RECORDS + 1);
    assert_eq!(
        d.merge(now, from("i"), vec![gateway_record("j", "g", 1, 1)])
            .full,
        1
    );
    assert_eq!(
        d.merge(now, from("i"), vec![gateway_record("i", "g", 1, 1)])
            .updates
            .len(),
        1,
        "who speaks for itself is heard"
    );
    assert_eq!(d.all_records().len(), MAX_RECORDS + 1);

    // Of one datacenter's gateways, the latest are kept.
    for n in 0..MAX_GATEWAYS + 10 {
        now += Duration::from_secs(1);
        d.merge(
            now,
            from("i"),
            vec![gateway_record("i", &format!("g{n}"), 1, 1)],
        );
    }
    assert_eq!(d.of("i").count(), MAX_GATEWAYS);
    assert!(
        d.of("i")
            .any(|s| s.gateway == format!("g{}", MAX_GATEWAYS + 9))
    );
}

/// A signing neighbour forwards gateways of the previous release, which do not sign, during an
/// upgrade: all to which it was linked itself, and a few known by hearsay. Invented datacenters
/// must not take their room.
#[test]
fn no_more_unsigned_records_are_passed_on_than_are_taken() {
    let now = Instant::now_for_tests();
    let mut hub = Directory::new("hub", "g", 5, vec![]);
    let mut other = Directory::new("own", "g", 5, vec![]);
    let made_up = (0..1000)
        .map(|n| gateway_record(&format!("a-{n}"), "g", 1, 1))
        .collect();
    hub.merge(
        now,
        Source {
            datacenter: "liar",
            ..HUB
        },
        made_up,
    );
    let signed = (0..100).map(|n| {
        (
            gateway_record(&format!("signed-{n}"), "g", 1, 1),
            SignedRecord::default(),
        )
    });
    hub.merge_signed(now, HUB.unix_ms, signed.collect());

    let mut reported = |hub: &Directory| {
        let reported = hub.unsigned_to_forward();
        let is_told = |record: &GatewayRecord| {
            reported.contains(&(record.datacenter.clone(), record.gateway.clone()))
        };
        let merged = other.merge(
            now,
            Source { signs: true, ..HUB },
            hub.all_records().into_iter().filter(is_told).collect(),
        );
        assert_eq!(merged.full, 0);
        assert_eq!(other.all_records().len(), 1 + reported.len());
        (reported.len(), other.known("old-299"))
    };
    assert_eq!(reported(&hub), (MAX_UNSIGNED, NameStatus::No));

    for old in (0..300).map(|n| format!("old-{n}")) {
        hub.merge(
            now,
            Source {
                datacenter: &old,
                ..HUB
            },
            vec![gateway_record(&old, "g", 1, 1)],
        );
    }
    assert_eq!(
        reported(&hub),
        (MAX_UNSIGNED + 300, NameStatus::Yes),
        "all of the release before are known"
    );
    assert_eq!(reported(&hub), (MAX_UNSIGNED + 300, NameStatus::Yes));

    // Regardless of what a neighbour sends.
    let merged = other.merge(now, Source { signs: true, ..HUB }, hub.all_records());
    assert!(
        merged.full > 0 && other.all_records().len() == 2 + MAX_UNSIGNED + 400,
        "{} {}",
        merged.full,
        other.all_records().len()
    );
}

/// Its link is then shown as down, and not in its last state.
#[test]
fn a_datacenter_stays_proven_when_its_certificate_ends() {
    let now = Instant::now_for_tests();
    let mut d = Directory::new("own", "g", 5, vec![]);
    d.merge(now, HUB, vec![gateway_record("heard-of", "g", 1, 1)]);
    d.merge_signed(
        now,
        HUB.unix_ms,
        vec![(gateway_record("b", "g", 1, 1), SignedRecord::default())],
    );
    assert!(d.distrust(&BTreeSet::from([Vec::new()])));
    assert_eq!(d.proven(), BTreeSet::from(["b"]));
    d.merge(now, HUB, vec![gateway_record("b", "g", 1, 2)]);
    assert_eq!(d.proven(), BTreeSet::from(["b"]), "others tell more of it");
}

/// The previous release saved no sources. A datacenter that is unreachable during the upgrade is
/// shown as such.
#[test]
fn a_datacenter_of_an_older_file_stays_proven_whatever_others_tell() {
    let now = Instant::now_for_tests();
    let mut d = Directory::new("own", "g", 5, vec![]);
    d.restore(now, HUB.unix_ms, vec![gateway_record("b", "g", 1, 1)]);
    for version in 2..4 {
        d.merge(
            now,
            HUB,
            vec![
                gateway_record("b", "g", 1, version),
                gateway_record("heard-of", "g", 1, version),
            ],
        );
        assert_eq!(d.proven(), BTreeSet::from(["b"]));
        let kept = d.saved();
        d = Directory::new("own", "g", 5, vec![]);
        d.restore(now, HUB.unix_ms, kept);
        assert_eq!(d.proven(), BTreeSet::from(["b"]), "after a restart");
    }
}

#[test]
fn gateways_that_others_tell_of_replace_nothing() {
    let now = Instant::now_for_tests();
    let mut d = Directory::new("own", "g", 5, vec![]);
    let server = |name: &str| {
        vec![Server {
            name: name.into(),
            address: String::new(),
        }]
    };
    d.merge(
        now,
        Source {
            datacenter: "b",
            ..HUB
        },
        vec![GatewayRecord {
            servers: server("s1"),
            ..gateway_record("b", "g", 1, 1)
        }],
    );
    d.merge_signed(
        now,
        HUB.unix_ms,
        vec![(gateway_record("signs", "g", 1, 1), SignedRecord::default())],
    );

    let further = |dc: &str| GatewayRecord {
        servers: server("made-up"),
        ..gateway_record(dc, "made-up", 9, 9)
    };
    d.merge(now, HUB, ["b", "signs", "made-up"].map(further).into());
    assert_eq!(d.merged("b").unwrap().servers, server("s1"));
    assert_eq!(
        (d.of("b").count(), d.of("signs").count()),
        (2, 1),
        "of one that signs nothing is to be told"
    );
    assert_eq!(
        d.counted(&BTreeSet::new()).into_keys().collect::<Vec<_>>(),
        ["b", "signs"]
    );
    assert!(
        d.gossiped()
            .iter()
            .all(|record| record.datacenter != "made-up")
    );

    // Its only signing gateway leaves; the remaining one does not sign yet.
    let gone = GatewayRecord {
        left: true,
        ..gateway_record("signs", "g", 1, 2)
    };
    d.merge_signed(now, HUB.unix_ms, vec![(gone, SignedRecord::default())]);
    d.merge(now, HUB, vec![gateway_record("signs", "older", 1, 1)]);
    assert_eq!(d.known("signs"), NameStatus::Yes);
}

/// The gateway itself could not replace such a record, since its number is the time of its start.
#[test]
fn a_made_up_number_neither_silences_a_gateway_nor_raises_it() {
    let now = Instant::now_for_tests();
    let mut d = Directory::new("own", "g", HUB.unix_ms, vec![]);
    assert!(
        !d.merge(
            now,
            HUB,
            vec![gateway_record("own", "g", u64::MAX, u64::MAX)]
        )
        .own
    );
    let left = GatewayRecord {
        left: true,
        ..gateway_record("b", "g", u64::MAX, u64::MAX)
    };
    d.merge(now, HUB, vec![left.clone()]);
    assert_eq!(d.known("b"), NameStatus::Left);
    d.merge(
        now,
        HUB,
        vec![gateway_record("b", "g", HUB.unix_ms, 1), left],
    );
    assert_eq!(d.known("b"), NameStatus::Yes);
}

/// Provides an instant to count from.
trait ForTests {
    fn now_for_tests() -> Instant;
}
impl ForTests for Instant {
    #[allow(clippy::disallowed_methods, reason = "an instant to count from")]
    fn now_for_tests() -> Instant {
        Instant::now()
    }
}

#[test]
fn the_links_of_a_gateway_that_its_sibling_gave_up_are_no_paths() {
    let record = |name: &str, listed: &[&str], neighbour: &str| GatewayRecord {
        gateways: listed
            .iter()
            .map(|name| Gateway {
                name: (*name).to_owned(),
                addresses: vec!["192.0.2.1:443".to_owned()],
            })
            .collect(),
        neighbours: vec![neighbour.to_owned()],
        ..gateway_record("hub", name, 1, 1)
    };
    for (by_h1, by_h2, expected) in [
        (&["h1", "h2"][..], &["h2", "h1"][..], &["b", "dead"][..]),
        (&["h1"], &["h2", "h1"], &["b"]),
        (&["h1"], &["h2"], &["b", "dead"]),
    ] {
        let mut directory = Directory::new("a", "g", 1, vec![]);
        let records = vec![record("h1", by_h1, "b"), record("h2", by_h2, "dead")];
        directory.merge(Instant::now_for_tests(), HUB, records);
        let graph = directory.graph_without_failed();
        assert_eq!(graph.edges["hub"].keys().collect::<Vec<_>>(), expected);
    }
}

/// Nobody has the signature any longer, so peers that do not know the gateway refuse its record.
#[test]
fn a_dead_gateway_that_only_a_file_remembers_does_not_keep_digests_apart() {
    let now = Instant::now_for_tests();
    let learn = |directory: &mut Directory, record: &GatewayRecord| {
        let signed = vec![(record.clone(), SignedRecord::default())];
        directory.merge_signed(now, HUB.unix_ms, signed);
    };
    let dead = GatewayRecord {
        until: HUB.unix_ms / 1000,
        ..gateway_record("b", "dead", 1, 1)
    };
    let mut before = Directory::new("hub", "g", 5, vec![]);
    learn(&mut before, &dead);
    let mut restarted = Directory::new("hub", "g", 6, vec![]);
    restarted.restore(now, HUB.unix_ms, before.saved());
    let mut other = Directory::new("c", "g", 7, vec![]);
    learn(&mut other, restarted.own());
    learn(&mut restarted, other.own());
    assert_ne!(restarted.digest(), other.digest(), "it would learn of b");

    let mut successor = Directory::new("b", "new", 2, vec![]);
    successor.renew(dead.until);
    for directory in [&mut restarted, &mut other] {
        learn(directory, successor.own());
        learn(&mut successor, directory.own());
    }
    for directory in [&mut other, &mut successor] {
        directory.merge(now, HUB, restarted.missing_from(&directory.inventory()));
        assert_eq!(directory.digest(), restarted.digest());
    }
    assert_eq!(
        [&restarted, &other, &successor].map(Directory::size),
        [3, 2, 3]
    );

    // A peer that has the signature has something to send.
    learn(&mut other, &dead);
    assert_ne!(restarted.digest(), other.digest());
    learn(&mut restarted, &dead);
    assert_eq!(restarted.digest(), other.digest());
}
