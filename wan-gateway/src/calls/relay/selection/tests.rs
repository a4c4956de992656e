use rand::SeedableRng;

use super::*;

impl Relays {
    fn step(
        &mut self,
        now: Instant,
        table: &Table,
        links: &[Relay],
        silent: &BTreeSet<String>,
    ) -> Vec<RelayAction> {
        self.track(now, table);
        self.next_actions(now, table, links, silent)
    }
}

fn ms(n: u64) -> Duration {
    Duration::from_millis(n)
}

#[allow(clippy::disallowed_methods, reason = "an instant to count from")]
fn start() -> Instant {
    Instant::now()
}

fn relays(own: &str) -> Relays {
    Relays::new(own, StdRng::seed_from_u64(1))
}

fn table(routes: &[(&str, u64, u32)]) -> Table {
    let route = |(via, cost, hops): &(&str, u64, u32)| Route {
        conn: 1,
        via: (*via).into(),
        cost: ms(*cost),
        hops: *hops,
    };
    Table::from([("m".to_owned(), routes.iter().map(route).collect())])
}

fn relay(conn: ConnId, via: &str, ours: bool, rtt: u64) -> Relay {
    let rtt = Some(ms(rtt));
    let hops = ours.then_some(3);
    let silent = false;
    Relay {
        conn,
        datacenter: "m".into(),
        gateway: "m1".into(),
        via: via.into(),
        ours,
        state: State::Up,
        rtt,
        idle: ms(0),
        hops,
        silent,
    }
}

fn nobody() -> BTreeSet<String> {
    BTreeSet::new()
}

fn dials(actions: &[RelayAction]) -> Vec<&str> {
    actions
        .iter()
        .filter_map(|d| {
            if let RelayAction::Dial { via, .. } = d {
                Some(via.as_str())
            } else {
                None
            }
        })
        .collect()
}

#[test]
fn the_lesser_dials_at_once_and_the_greater_only_when_that_does_not_come_about() {
    let now = start();
    let routes = table(&[("b", 20, 2), ("c", 40, 2)]);
    let mut has_lesser_name = relays("a");
    assert_eq!(
        dials(&has_lesser_name.step(now, &routes, &[], &nobody())),
        ["b"]
    );
    assert_eq!(
        has_lesser_name.step(now, &routes, &[], &nobody()),
        [],
        "one at a time"
    );
    let mut greater = relays("z");
    assert_eq!(greater.step(now, &routes, &[], &nobody()), []);
    assert_eq!(greater.next_wakeup(now), Some(now + PEER_DIALS_FIRST_DELAY));
    assert_eq!(
        dials(&greater.step(now + PEER_DIALS_FIRST_DELAY, &routes, &[], &nobody())),
        ["b"]
    );
}

#[test]
fn a_path_that_fails_is_passed_by_and_tried_again_later() {
    let mut now = start();
    let routes = table(&[("b", 20, 2), ("c", 40, 2)]);
    let mut a = relays("a");
    for round in 0..20 {
        let actions = a.step(now, &routes, &[], &nobody());
        for d in &actions {
            let RelayAction::Dial { attempt, via, .. } = d else {
                panic!("{d:?}")
            };
            a.failed(now, "m", *attempt, format!("{via} says no"));
        }
        if round == 0 {
            assert_eq!(dials(&actions), ["b"]);
        } else if round == 1 {
            assert_eq!(dials(&actions), ["c"]);
            assert_eq!(a.error(now, "m", "b"), Some("b says no"));
        } else {
            assert!(actions.len() <= 1);
        }
        now += ms(50);
    }
    assert_eq!(
        dials(&a.step(now + MAX_PATH_BACKOFF, &routes, &[], &nobody())),
        ["b"]
    );
}

#[test]
fn who_closes_links_before_they_work_is_dialled_ever_less_often() {
    let mut now = start();
    let routes = table(&[("b", 20, 2)]);
    let mut a = relays("a");
    let mut dialled = 0;
    for _ in 0..1000 {
        for actions in a.step(now, &routes, &[], &nobody()) {
            let RelayAction::Dial { attempt, .. } = actions else {
                panic!("{actions:?}")
            };
            assert_eq!(a.connected("m", attempt), Some(2));
            a.refused(now, "m", "b", "not with this certificate".into());
            dialled += 1;
        }
        now += ms(60);
    }
    assert!((8..=20).contains(&dialled), "{dialled} dials in a minute");
    // A working link resets the failures.
    assert_eq!(
        a.step(now, &routes, &[relay(1, "b", true, 20)], &nobody()),
        []
    );
    assert_eq!(dials(&a.step(now, &routes, &[], &nobody())), ["b"]);
}

#[test]
fn a_dial_that_was_too_slow_has_more_time_the_next_time() {
    let mut now = start();
    let routes = table(&[("b", 20, 2)]);
    let mut a = relays("a");
    let mut timeouts = Vec::new();
    for _ in 0..8 {
        let actions = a.step(now, &routes, &[], &nobody());
        let [
            RelayAction::Dial {
                attempt, deadline, ..
            },
        ] = actions.as_slice()
        else {
            panic!("{actions:?}")
        };
        timeouts.push(*deadline);
        a.failed(now, "m", *attempt, "no answer".into());
        now += MAX_PATH_BACKOFF;
    }
    assert!(
        timeouts[0] == BASE_DIAL_TIMEOUT + ms(80)
            && timeouts.is_sorted()
            && timeouts[7] == BASE_DIAL_TIMEOUT + MAX_EXTRA_DIAL_TIME,
        "{timeouts:?}"
    );
}

#[test]
fn a_broken_path_is_left_at_once_and_a_dear_one_when_it_pays() {
    let now = start();
    let mut a = relays("a");
    let both = table(&[("b", 20, 2), ("c", 40, 2)]);

    // The measured round trip decides, or the reported cost if that is higher.
    assert_eq!(
        a.step(now, &both, &[relay(1, "b", true, 22)], &nobody()),
        []
    );
    let near = table(&[("b", 20, 2), ("c", 33, 2)]);
    assert_eq!(
        a.step(now, &near, &[relay(1, "c", true, 33)], &nobody()),
        [],
        "within the margin"
    );

    let direct = Relay {
        hops: Some(2),
        ..relay(1, "b", true, 500)
    };
    assert_eq!(
        a.step(
            now,
            &table(&[("b", 20, 2), ("c", 490, 2)]),
            &[direct],
            &nobody()
        ),
        [],
        "b has no other way"
    );
    assert_eq!(
        dials(&a.step(now, &both, &[relay(1, "b", true, 500)], &nobody())),
        ["b"],
        "it may go another way behind b"
    );

    let mut a = relays("a");
    assert_eq!(
        dials(&a.step(
            now,
            &table(&[("c", 40, 2), ("b", 300, 2)]),
            &[relay(1, "b", true, 20)],
            &nobody()
        )),
        ["c"]
    );

    let mut a = relays("a");
    assert_eq!(
        dials(&a.step(
            now,
            &table(&[("c", 40, 2)]),
            &[relay(1, "b", true, 20)],
            &nobody()
        )),
        ["c"]
    );
    // Its state shows it too.
    let mut z = relays("z");
    let broken = Relay {
        state: State::Suspected,
        ..relay(1, "b", true, 20)
    };
    assert_eq!(dials(&z.step(now, &both, &[broken], &nobody())), ["b"]);
}

#[test]
fn changes_of_mind_become_rare() {
    let begin = start();
    let mut a = relays("a");
    let mut changes = 0;
    for tick in 0..1200_u64 {
        let now = begin + ms(250) * u32::try_from(tick).unwrap();
        // Each new path turns out to be expensive.
        let actions = a.step(
            now,
            &table(&[("c", 20, 2), ("b", 30, 2)]),
            &[relay(tick, "b", true, 400)],
            &nobody(),
        );
        for d in actions {
            if let RelayAction::Dial { attempt, .. } = d {
                changes += 1;
                a.connected("m", attempt);
            }
        }
    }
    assert!((5..=12).contains(&changes), "{changes} in five minutes");
}

#[test]
fn a_direct_link_that_lasts_ends_it_and_one_that_flaps_does_not() {
    let now = start();
    let mut a = relays("a");
    let link = [relay(1, "b", true, 20)];
    let direct = table(&[("m", 5, 1), ("b", 20, 2)]);
    let none = table(&[("b", 20, 2)]);
    assert_eq!(a.step(now, &direct, &link, &nobody()), []);
    assert_eq!(a.step(now + ms(2900), &none, &link, &nobody()), []);
    assert_eq!(a.step(now + ms(3100), &direct, &link, &nobody()), []);
    assert_eq!(
        a.step(now + ms(6200), &direct, &link, &nobody()),
        [RelayAction::Retire(1)]
    );
    assert_eq!(a.step(now + ms(6300), &direct, &[], &nobody()), []);
    // Only the other end closes its own links.
    let theirs = [relay(1, "b", false, 20)];
    assert_eq!(a.step(now + ms(9300), &direct, &theirs, &nobody()), []);
}

#[test]
fn of_several_links_one_stays_and_one_end_says_which() {
    for (theirs, ours) in [
        (20, 20),
        (20, 22),
        (22, 20),
        (20, 500),
        (500, 20),
        (100, 130),
        (130, 100),
        (40, 55),
    ] {
        let now = start();
        let reported_cost = theirs.min(ours);
        let routes = table(&[("b", reported_cost, 2), ("c", reported_cost, 2)]);
        let mut gone = Vec::new();
        for (own, mine, other) in [("a", ours, theirs), ("z", theirs, ours)] {
            let mut end = relays(own);
            let links = [
                relay(1, "b", own == "a", mine),
                relay(2, "c", own == "z", other),
            ];
            assert_eq!(end.step(now, &routes, &links, &nobody()), []);
            gone.extend(end.step(now + SURPLUS_LINK_DELAY, &routes, &links, &nobody()));
        }
        let goes = if cheaper(ms(theirs), ms(ours)) { 1 } else { 2 };
        assert_eq!(gone, [RelayAction::Retire(goes)], "{ours} {theirs}");
    }

    // The link whose path is gone is closed, however near it was.
    let now = start();
    let mut a = relays("a");
    let links = [
        relay(1, "b", true, 5),
        relay(2, "c", false, 60),
        relay(3, "c", false, 50),
    ];
    let routes = table(&[("c", 60, 2)]);
    a.step(now, &routes, &links, &nobody());
    assert_eq!(
        a.step(now + SURPLUS_LINK_DELAY, &routes, &links, &nobody()),
        [RelayAction::Retire(1), RelayAction::Retire(3)]
    );

    // A link that was given up neither counts nor is given up again.
    let draining = Relay {
        state: State::Draining,
        ..relay(1, "c", true, 5)
    };
    let mut z = relays("z");
    for i in 0..10 {
        assert_eq!(
            z.step(
                now + ms(500) * i,
                &routes,
                &[draining.clone(), relay(2, "c", false, 60)],
                &nobody()
            ),
            []
        );
    }
}

#[test]
fn each_gateway_of_the_other_datacenter_keeps_one_link() {
    let now = start();
    let routes = table(&[("b", 20, 2)]);
    let link = |conn, gateway: &str| Relay {
        gateway: gateway.into(),
        ..relay(conn, "b", false, 20)
    };
    let links = [link(1, "m1"), link(2, "m2"), link(3, "m3"), link(4, "m2")];
    let mut a = relays("a");
    assert_eq!(a.step(now, &routes, &links, &nobody()), []);
    assert_eq!(
        a.step(now + SURPLUS_LINK_DELAY, &routes, &links, &nobody()),
        [RelayAction::Retire(4)]
    );
    for turn in 2..6 {
        let later = now + SURPLUS_LINK_DELAY * turn;
        assert_eq!(a.step(later, &routes, &links[..3], &nobody()), []);
    }
}

#[test]
fn who_waits_for_the_other_end_sees_its_link_come() {
    let now = start();
    let routes = table(&[("b", 20, 2)]);
    let is_greeting = Relay {
        state: State::Greeting,
        ..relay(1, "b", false, 20)
    };
    assert_eq!(
        relays("z").step(
            now + PEER_DIALS_FIRST_DELAY,
            &routes,
            std::slice::from_ref(&is_greeting),
            &nobody()
        ),
        []
    );
    let mut z = relays("z");
    z.step(now, &routes, &[], &nobody());
    assert_eq!(
        z.step(
            now + PEER_DIALS_FIRST_DELAY,
            &routes,
            std::slice::from_ref(&is_greeting),
            &nobody()
        ),
        [],
        "nearly there"
    );
    assert_eq!(
        dials(&relays("a").step(now, &routes, &[is_greeting], &nobody())),
        ["b"],
        "one end waits for none"
    );
}

#[test]
fn a_datacenter_that_is_gone_is_forgotten() {
    let now = start();
    let mut a = relays("a");
    a.step(now, &table(&[("b", 20, 2)]), &[], &nobody());
    assert_eq!(a.step(now, &Table::new(), &[], &nobody()), []);
    assert!(a.targets.is_empty());
}

#[test]
fn of_many_datacenters_only_those_asked_for_are_linked() {
    let t0 = start();
    let mut relays = relays("z");
    let route = |dc: usize| {
        (
            format!("s{dc}"),
            vec![Route {
                conn: 1,
                via: "hub".into(),
                cost: ms(20),
                hops: 2,
            }],
        )
    };
    let few: Table = (0..MAX_EAGER_TARGETS).map(route).collect();
    assert_eq!(
        relays
            .step(t0 + PEER_DIALS_FIRST_DELAY, &few, &[], &nobody())
            .len(),
        0,
        "the other end has the lesser name"
    );
    assert_eq!(
        relays
            .step(t0 + PEER_DIALS_FIRST_DELAY * 2, &few, &[], &nobody())
            .len(),
        MAX_EAGER_TARGETS
    );

    let many: Table = (0..50).map(route).collect();
    let mut relays = super::Relays::new("z", StdRng::seed_from_u64(1));
    for i in 0..10 {
        assert!(
            relays
                .step(t0 + ms(i * 500), &many, &[], &nobody())
                .is_empty()
        );
    }
    let now = t0 + ms(5000);
    let promising: Vec<(&str, bool)> = relays.promising(now).collect();
    assert!(promising.len() == 50 && promising.iter().all(|(_, sound)| *sound));

    relays.request(now, "s7");
    let actions = relays.step(now, &many, &[], &nobody());
    let [
        RelayAction::Dial {
            target, attempt, ..
        },
    ] = actions.as_slice()
    else {
        panic!("{actions:?}")
    };
    assert_eq!(target, "s7", "at once, whoever has the lesser name");

    let attempt = *attempt;
    relays.failed(now, "s7", attempt, "no".into());
    assert_eq!(
        relays.promising(now).count(),
        50,
        "the next dial is waited for"
    );
    relays.step(now + ms(200), &many, &[], &nobody());
    relays.failed(now + ms(200), "s7", attempt + 1, "no".into());
    assert_eq!(
        relays.promising(now + ms(200)).count(),
        49,
        "nobody waits for what failed twice just now"
    );

    relays.step(now + ms(600), &many, &[], &nobody());
    relays.connected("s7", attempt + 2);
    // Either end's link stays while it is used, and for a while afterwards.
    let link = |idle| Relay {
        datacenter: "s7".into(),
        via: "hub".into(),
        idle,
        ..relay(9, "hub", true, 20)
    };
    assert!(
        relays
            .step(
                now + IDLE_TIMEOUT * 2,
                &many,
                &[link(IDLE_TIMEOUT / 2)],
                &nobody()
            )
            .is_empty()
    );
    assert_eq!(
        relays.step(
            now + IDLE_TIMEOUT * 3,
            &many,
            &[link(IDLE_TIMEOUT)],
            &nobody()
        ),
        [RelayAction::Retire(9)]
    );
}

#[test]
fn a_path_is_made_beside_what_is_silent_and_not_over_and_over() {
    let now = start();
    let both = table(&[("b", 20, 2), ("c", 40, 2)]);
    let silent = Relay {
        silent: true,
        ..relay(1, "b", true, 20)
    };
    let mut a = relays("a");
    assert_eq!(
        dials(&a.step(now, &both, std::slice::from_ref(&silent), &nobody())),
        ["c"]
    );

    let number = a.attempts;
    a.connected("m", number);
    let beside = [silent.clone(), relay(2, "c", true, 40)];
    assert_eq!(a.step(now + ms(100), &both, &beside, &nobody()), []);

    let back = [relay(1, "b", true, 20), relay(2, "c", true, 40)];
    assert_eq!(a.step(now + ms(200), &both, &back, &nobody()), []);
    assert_eq!(
        a.step(now + ms(1300), &both, &back, &nobody()),
        [RelayAction::Retire(2)]
    );
    assert_eq!(
        a.step(
            now + ms(1400),
            &both,
            std::slice::from_ref(&silent),
            &nobody()
        ),
        [],
        "rarer the more there were"
    );
    assert_eq!(
        dials(&a.step(
            now + ms(4400),
            &both,
            std::slice::from_ref(&silent),
            &nobody()
        )),
        ["c"]
    );

    // The relay's own link may be silent as well, and there may be no other.
    let b = BTreeSet::from(["b".to_owned()]);
    assert_eq!(
        dials(&relays("a").step(now, &both, &[relay(1, "b", true, 20)], &b)),
        ["c"]
    );
    assert_eq!(
        relays("a").step(now, &table(&[("b", 20, 2)]), &[silent], &nobody()),
        []
    );
    assert_eq!(
        relays("z").step(
            now,
            &both,
            &[Relay {
                silent: true,
                ..relay(1, "b", false, 20)
            }],
            &nobody()
        ),
        []
    );
}

#[test]
fn a_path_is_made_beside_a_direct_link_that_is_silent() {
    let now = start();
    let routes = table(&[("m", 20, 1), ("c", 40, 2)]);
    let m = BTreeSet::from(["m".to_owned()]);
    let mut a = relays("z");
    assert_eq!(a.step(now, &routes, &[], &nobody()), []);
    assert_eq!(dials(&a.step(now + ms(100), &routes, &[], &m)), ["c"]);
    let number = a.attempts;
    a.connected("m", number);
    let relayed = [relay(2, "c", true, 40)];
    assert_eq!(a.step(now + ms(200), &routes, &relayed, &m), []);
    assert_eq!(
        a.step(now + ms(3000), &routes, &relayed, &nobody()),
        [],
        "it must last"
    );
    assert_eq!(
        a.step(now + ms(3300), &routes, &relayed, &nobody()),
        [RelayAction::Retire(2)]
    );
}

/// Simulates one end for some minutes, while paths come and go, links fall silent or break, and
/// dials succeed, fail or get no result.
fn simulate(seed: u64, own: &str) {
    let mut rng = StdRng::seed_from_u64(seed);
    let mut machine = relays(own);
    let mut now = start();
    let mut routes = Table::new();
    let mut links: Vec<Relay> = Vec::new();
    let mut dial_count = 0;

    for step in 0..1000 {
        now += ms(rng.random_range(10..500));
        if rng.random_bool(0.1) {
            let mut paths = vec![
                ("b", rng.random_range(10..200), 2),
                ("c", rng.random_range(10..200), 3),
            ];
            paths.retain(|_| rng.random_bool(0.8));
            paths.sort_by_key(|(_, cost, _)| *cost);
            if rng.random_bool(0.2) {
                paths.insert(0, ("m", 5, 1));
            }
            routes = table(&paths);
        }
        links.retain(|_| rng.random_bool(0.97));
        if rng.random_bool(0.02) {
            links.push(relay(step * 2, "c", false, rng.random_range(10..200)));
        }
        for link in &mut links {
            link.silent = rng.random_bool(0.05);
        }
        let silent = ["b", "c", "m"]
            .into_iter()
            .filter(|_| rng.random_bool(0.05))
            .map(str::to_owned)
            .collect();

        let actions = machine.step(now, &routes, &links, &silent);
        machine.check_invariants();
        assert!(dials(&actions).len() <= 1, "seed {seed}: {actions:?}");

        for action in actions {
            match action {
                RelayAction::Dial { via, attempt, .. } => {
                    let is_relay = routes["m"]
                        .iter()
                        .any(|route| route.via == via && route.hops > 1);
                    assert!(is_relay, "seed {seed}: {via} does not relay");
                    assert_eq!(
                        machine.error(now, "m", &via),
                        None,
                        "seed {seed}: {via} is in backoff"
                    );
                    dial_count += 1;
                    match rng.random_range(0..4) {
                        0 => machine.failed(now, "m", attempt, "refused".into()),
                        1 => {}
                        _ => {
                            assert!(machine.connected("m", attempt).is_some(), "seed {seed}");
                            links.push(relay(step * 2 + 1, &via, true, rng.random_range(10..200)));
                        }
                    }
                }
                RelayAction::Retire(conn) => {
                    let link =
                        links.remove(links.iter().position(|link| link.conn == conn).unwrap());
                    assert!(
                        link.ours || own < "m",
                        "seed {seed}: the greater end closed a link of the other"
                    );
                }
            }
            machine.check_invariants();
        }
    }
    assert!(dial_count > 10, "seed {seed}: only {dial_count} dials");
}

#[test]
fn invariants_hold_while_paths_and_links_change_at_random() {
    for seed in 0..20 {
        simulate(seed, "a");
        simulate(seed, "z");
    }
}

#[test]
fn only_datacenters_in_use_count_towards_the_limit() {
    let now = start();
    let path = table(&[("b", 20, 2)]).remove("m").unwrap();
    let routes: Table = (0..1000)
        .map(|n| (format!("dc{n:03}"), path.clone()))
        .collect();
    let mut relays = relays("a");
    relays.set_size(FederationSize(1002));
    assert_eq!(relays.step(now, &routes, &[], &nobody()), []);
    assert_eq!(relays.promising(now).count(), 1000);

    relays.request(now, "dc999");
    assert_eq!(dials(&relays.step(now, &routes, &[], &nobody())), ["b"]);

    for name in routes.keys() {
        relays.request(now, name);
    }
    let actions = relays.step(now, &routes, &[], &nobody());
    assert_eq!(dials(&actions).len(), MAX_TARGETS - 1);
    assert_eq!(relays.promising(now).count(), MAX_TARGETS);
    relays.check_invariants();
}

#[test]
fn a_slow_link_of_the_other_end_is_replaced_only_if_its_path_got_shorter() {
    let now = start();
    let accepted = [relay(1, "b", false, 500)];
    let short = table(&[("b", 20, 2)]);
    assert_eq!(relays("a").step(now, &short, &accepted, &nobody()), []);

    let mut a = relays("a");
    assert_eq!(
        a.step(now, &table(&[("b", 500, 3)]), &accepted, &nobody()),
        []
    );
    assert_eq!(dials(&a.step(now, &short, &accepted, &nobody())), ["b"]);
}
