use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};

use super::*;

const NOW_MS: u64 = 1_800_000_000_000;

impl Directory {
    /// Merges records as if their signatures had been verified.
    fn learn(&mut self, now: Instant, records: Vec<GatewayRecord>) -> MergeResult {
        let signed = records.into_iter().map(|it| (it, SignedRecord::default()));
        self.merge_signed(now, NOW_MS, signed.collect())
    }
}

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
    b.learn(now, a.all_records());
    a.learn(now, b.all_records());
    let digest = a.digest();
    let before = a.own().clone();
    assert_eq!(digest, b.digest());

    a.catalog(CatalogSummary {
        index: 7,
        services: 3,
        ..CatalogSummary::default()
    });
    assert_eq!(a.digest(), digest);
    let reported = b.learn(now, vec![a.own().clone()]);
    assert!(
        reported.updates.len() == 1 && !reported.topology_changed,
        "{reported:?}"
    );
    assert_eq!(b.digest(), digest);
    assert_eq!(b.merged("a").unwrap().catalog.unwrap().index, 7);

    // A record that arrives again or late changes nothing, and our own earlier record does not
    // raise our incarnation.
    assert_eq!(
        b.learn(now, vec![a.own().clone(), before.clone()]),
        MergeResult::default()
    );
    assert_eq!(a.learn(now, vec![before.clone()]), MergeResult::default());

    // A new version includes the current catalog.
    a.update(Vec::new(), BTreeSet::from(["b".to_owned()]));
    let reported = b.learn(now, vec![a.own().clone()]);
    assert!(reported.updates.len() == 1 && reported.topology_changed);
    assert_eq!(b.merged("a").unwrap().catalog.unwrap().services, 3);

    // Of two gateways of a datacenter, the more recent summary counts.
    let catalog = Some(CatalogSummary {
        index: 9,
        number: 1,
        ..CatalogSummary::default()
    });
    b.learn(
        now,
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
            other.learn(now, vec![record]);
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
    first.learn(now, reported.clone());
    for _ in 0..20 {
        reported.shuffle(&mut rng);
        let mut other = Directory::new("own", "g", 1, vec![]);
        for chunk in reported.chunks(7) {
            other.learn(now, chunk.to_vec());
            other.check_invariants();
        }
        assert_eq!(other.all_records(), first.all_records(), "seed {seed}");
        assert_eq!(other.digest(), first.digest(), "seed {seed}");
    }
}

/// In the gateway simulation no signature is lost, so this test mixes all origins, with expiry.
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
                1 => _ = directory.restore(now, NOW_MS, vec![record]),
                2 => _ = directory.expire(now + TOMBSTONE_TTL, |_| false),
                3..10 => _ = directory.learn(now, vec![record]),
                _ => _ = directory.merge_unsigned(now, NOW_MS, peer, vec![record]),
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
        d.learn(now, vec![gateway_record("b", "g", 1, 1)])
            .updates
            .len(),
        1
    );
    assert_eq!(
        d.learn(now, vec![gateway_record("b", "g", 1, 1)])
            .updates
            .len(),
        0
    );
    assert_eq!(
        d.learn(now, vec![gateway_record("b", "g", 2, 1)])
            .updates
            .len(),
        1
    );
    assert_eq!(
        d.learn(now, vec![gateway_record("b", "g", 1, 9)])
            .updates
            .len(),
        0
    );
}

#[test]
fn nobody_speaks_for_us() {
    let now = Instant::now_for_tests();
    let mut d = Directory::new("own", "g", 5, vec!["1.2.3.4:1".into()]);
    let merged = d.learn(
        now,
        vec![GatewayRecord {
            left: true,
            ..gateway_record("own", "g", 9, 4)
        }],
    );
    assert!(merged.own && merged.updates.is_empty());
    assert!(!d.own().left && (d.own().incarnation, d.own().version) == (15, 1));
    assert!(!d.learn(now, vec![gateway_record("own", "g", 9, 5)]).own);
}

#[test]
fn two_lives_with_clocks_gone_back_raise_themselves_to_different_numbers() {
    let now = Instant::now_for_tests();
    let raised = |birth| {
        let mut d = Directory::new("own", "g", birth, vec![]);
        assert!(d.learn(now, vec![gateway_record("own", "g", 9000, 4)]).own);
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
    d.learn(
        now,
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
    assert_eq!(other.learn(now, vec![own.own().clone()]).updates.len(), 1);
    own.leave();
    assert_eq!(other.learn(now, vec![own.own().clone()]).updates.len(), 1);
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
    other.learn(now, vec![one.own().clone()]);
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
    other.learn(
        now,
        vec![
            Directory::new("a", "g2", 1, vec!["h3:1".into()])
                .own()
                .clone(),
        ],
    );
    assert_eq!(known(&other), ["g1 h1:1 false", "g2 h3:1 h2:1 true"]);

    // The colleague no longer sees it.
    assert!(one.set_colleagues(vec![]));
    other.learn(now, vec![one.own().clone()]);
    assert_eq!(known(&other), ["g1 h1:1 false", "g2 h3:1 false"]);

    // A third gateway with an older record makes no difference.
    let mut third = Directory::new("a", "g3", 1, vec!["h1:1".into()]);
    third.set_colleagues(vec![gateway("g2", "h9:1")]);
    other.learn(now, vec![third.own().clone()]);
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
    other.learn(now, vec![own.own().clone()]);
    assert!(own.set_addresses(vec!["h2:1".into()]) && !own.set_addresses(vec!["h2:1".into()]));
    other.learn(now, vec![own.own().clone()]);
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
    let before = NOW_MS - 1000;
    let hour = 3_600_000;
    let mut other = Directory::new("b", "g", 1, vec![]);
    let at = |d: &Directory| {
        d.dialable()
            .map(|found| found.addresses)
            .collect::<Vec<_>>()
    };
    other.learn(
        now,
        vec![
            Directory::new("a", "g", before, vec!["h1:1".into()])
                .own()
                .clone(),
        ],
    );
    let mut own = Directory::new("a", "g", before + 48 * hour, vec!["h2:1".into()]);
    assert!(other.learn(now, vec![own.own().clone()]).updates.is_empty());
    assert!(own.renumber(NOW_MS) && !own.renumber(NOW_MS));
    other.learn(now, vec![own.own().clone()]);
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
    d.learn(
        now,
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
    d.learn(
        now,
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
    d.learn(now, vec![record("double", 9, "", 7)]);
    assert_eq!(listed(&d), ["double"], "nobody else says who b is");
    d.learn(now, vec![record("g1", 1, "one", 7)]);
    assert_eq!(listed(&d), ["g1"]);
    assert_eq!(d.merged("b").unwrap().incarnation, 1);
}

#[test]
fn a_datacenter_left_when_all_its_gateways_did() {
    let now = Instant::now_for_tests();
    let mut d = Directory::new("own", "g", 5, vec![]);
    assert_eq!(d.known("b"), NameStatus::No);
    d.learn(
        now,
        vec![
            gateway_record("b", "g1", 1, 1),
            gateway_record("b", "g2", 1, 1),
        ],
    );
    d.learn(
        now,
        vec![GatewayRecord {
            left: true,
            ..gateway_record("b", "g1", 1, 2)
        }],
    );
    assert_eq!(d.known("b"), NameStatus::Yes);
    d.learn(
        now,
        vec![GatewayRecord {
            left: true,
            ..gateway_record("b", "g2", 1, 2)
        }],
    );
    assert_eq!(d.known("b"), NameStatus::Left);
    d.learn(now, vec![gateway_record("b", "g2", 2, 1)]);
    assert_eq!(d.known("b"), NameStatus::Yes, "it came back in a new life");
}

#[test]
fn records_expire() {
    let now = Instant::now_for_tests();
    let mut d = Directory::new("own", "g", 5, vec![]);
    d.learn(
        now,
        vec![
            gateway_record("b", "g", 1, 1),
            GatewayRecord {
                left: true,
                ..gateway_record("c", "g", 1, 1)
            },
        ],
    );
    assert!(
        !d.expire(now + 2 * UNSIGNED_RECORD_TTL, |_| false),
        "signed"
    );
    d.distrust(&BTreeSet::from([Vec::new()]));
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

/// The gateway itself could not replace such a record, since its number is the time of its start.
#[test]
fn a_made_up_number_neither_silences_a_gateway_nor_raises_it() {
    let now = Instant::now_for_tests();
    let mut d = Directory::new("own", "g", NOW_MS, vec![]);
    assert!(
        !d.learn(now, vec![gateway_record("own", "g", u64::MAX, u64::MAX)])
            .own
    );
    let left = GatewayRecord {
        left: true,
        ..gateway_record("b", "g", u64::MAX, u64::MAX)
    };
    d.learn(now, vec![left.clone()]);
    assert_eq!(d.known("b"), NameStatus::Left);
    d.learn(now, vec![gateway_record("b", "g", NOW_MS, 1), left]);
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
        directory.learn(Instant::now_for_tests(), records);
        let graph = directory.graph_without_failed();
        assert_eq!(graph.edges["hub"].keys().collect::<Vec<_>>(), expected);
    }
}

#[test]
fn an_unsigned_record_counts_only_from_its_own_datacenter_and_goes_no_further() {
    let now = Instant::now_for_tests();
    let mut d = Directory::new("own", "g", 5, vec![]);
    d.learn(now, vec![gateway_record("b", "g", 1, 1)]);
    let before = (d.digest(), d.inventory(), d.gossiped());

    let told = vec![
        GatewayRecord {
            left: true,
            ..gateway_record("b", "g", 9, 9)
        },
        gateway_record("b", "made-up", 1, 1),
        gateway_record("made-up", "g", 1, 1),
        gateway_record("hub", "g", 1, 1),
    ];
    d.merge_unsigned(now, NOW_MS, "hub", told);
    assert_eq!(
        d.datacenters(),
        BTreeMap::from([("b", NameStatus::Yes), ("hub", NameStatus::Yes)])
    );
    assert_eq!(d.size(), 2);
    assert_eq!((d.digest(), d.inventory(), d.gossiped()), before);
    assert_eq!(d.missing_from(&BTreeSet::new()), d.gossiped());
}

/// Its link is then shown as down, and it is still dialled.
#[test]
fn a_datacenter_stays_known_without_its_signature() {
    let now = Instant::now_for_tests();
    let other = Directory::new("b", "g", 1, vec!["h1:1".into()]);
    let mut expired = Directory::new("own", "g", 5, vec![]);
    let alone = expired.digest();
    expired.learn(now, vec![other.own().clone()]);
    assert!(expired.distrust(&BTreeSet::from([Vec::new()])));
    let mut upgraded = Directory::new("own", "g", 5, vec![]);
    upgraded.restore(now, NOW_MS, vec![other.own().clone()]);

    for mut d in [expired, upgraded] {
        assert_eq!(d.known("b"), NameStatus::Yes);
        assert_eq!(d.dialable().count(), 1);
        assert_eq!(d.digest(), alone, "peers would synchronise in vain");
        let signed = d.learn(now, vec![other.own().clone()]);
        assert_eq!(signed.updates, [other.own().clone()]);
        assert_ne!(d.digest(), alone);
    }
}

#[test]
fn a_datacenter_can_evict_only_its_own_gateways() {
    let mut now = Instant::now_for_tests();
    let mut d = Directory::new("own", "g", 5, vec![]);
    d.learn(now, vec![gateway_record("b", "g", 1, 1)]);
    for n in 0..MAX_GATEWAYS + 10 {
        now += Duration::from_secs(1);
        d.learn(now, vec![gateway_record("i", &format!("g{n}"), 1, 1)]);
    }
    assert_eq!(d.size(), MAX_GATEWAYS + 1);
    assert!(d.record("i", "g9").is_none() && d.record("i", "g10").is_some());

    let many = (0..MAX_RECORDS).map(|n| gateway_record(&format!("s{n}"), "g", 1, 1));
    assert_eq!(d.learn(now, many.collect()).full, MAX_GATEWAYS + 1);
    assert_eq!((d.size(), d.known("b")), (MAX_RECORDS, NameStatus::Yes));
}
