//! Tests of links in a large federation.

use super::*;

/// A large federation, in which the gateway `g` of the datacenter `b` can be dialled.
fn large() -> (Links, Instant) {
    let (mut links, t0) = start();
    links.set_size(FederationSize(50));
    let known = Target {
        discovered: Some(("b".into(), "g".into())),
        ..target("b/g")
    };
    links.handle(t0, Event::Targets(vec![known]));
    (links, t0)
}

/// The key and the attempt of the dial among the pending effects.
fn dial(links: &mut Links) -> Option<(String, u64)> {
    links.effects().into_iter().find_map(|e| match e {
        Effect::Dial { key, attempt, .. } => Some((key, attempt)),
        _ => None,
    })
}

/// Establishes connection 1 to the gateway `g`.
fn up_over_tcp(links: &mut Links, now: Instant, dialled: Option<(String, u64)>) {
    let connected = Event::Connected {
        conn: 1,
        dialled,
        datacenter: "b".into(),
        kind: TransportKind::Tcp,
    };
    links.handle(now, connected);
    let greeting = Event::Greeting {
        conn: 1,
        gateway: "g".into(),
        incarnation: 0,
    };
    links.handle(now, greeting);
}

#[test]
fn a_dormant_target_is_untried_until_its_first_attempt_has_a_result() {
    for answers in [false, true] {
        let (mut links, t0) = large();
        assert_eq!(links.untried().collect::<Vec<_>>(), ["b"]);
        links.note_use(t0, "b");
        let (key, attempt) = dial(&mut links).expect("no dial on demand");
        assert_eq!(links.untried().collect::<Vec<_>>(), ["b"]);
        if answers {
            up(&mut links, t0, 1, "g", Some((key, attempt)));
        } else {
            let reason = "refused".to_owned();
            links.handle(
                t0,
                Event::DialFailed {
                    key,
                    attempt,
                    reason,
                },
            );
        }
        assert_eq!(links.untried().count(), 0);
    }
}

#[test]
fn a_link_that_falls_silent_has_failed_and_one_that_is_drained_has_not() {
    for is_drained in [true, false] {
        let (mut links, t0) = large();
        up(&mut links, t0, 1, "g", None);
        if is_drained {
            links.handle(t0, Event::Drain { conn: 1 });
        }
        run(&mut links, t0, t0 + ms(30_000), |_, _, _| {});
        assert_eq!(links.state(1), State::Closed);
        assert_eq!(links.has_failed("b"), !is_drained);
        up(&mut links, t0 + ms(30_000), 2, "g", None);
        assert!(!links.has_failed("b"));
    }
}

#[test]
fn calls_wait_for_the_first_link_to_an_idle_datacenter_only_and_not_for_long() {
    for is_linked in [false, true] {
        let (mut links, t0) = large();
        // The second call finds the datacenter in use, and does not extend the wait.
        for now in [t0, t0 + ms(1000)] {
            links.await_first_link(now, "b");
            links.note_use(now, "b");
        }
        if is_linked {
            up(&mut links, t0 + ms(2000), 1, "g", None);
        }
        let until = links.redialled(t0 + ms(2000)).remove("b");
        // A new link may break before it has carried the answer.
        assert_eq!(until, Some(t0 + ms(4500)));
        assert!(links.redialled(t0 + ms(4500)).is_empty());
    }
}

#[test]
fn only_the_last_link_to_a_gateway_is_released_and_only_beyond_a_full_mesh() {
    for (size, expected) in [(50, [false, true]), (20, [false, false])] {
        let (mut links, t0) = large();
        links.set_size(FederationSize(size));
        up_over_tcp(&mut links, t0, None);
        up(&mut links, t0, 2, "g", None);
        up(&mut links, t0, 3, "sibling", None);
        let released = [1, 2].map(|conn| {
            links.handle(t0, Event::Drain { conn });
            links.is_released(conn)
        });
        assert_eq!((released, links.is_released(3)), (expected, false));
    }
}

#[test]
fn a_relayed_link_in_use_wakes_its_carrier_for_a_short_time() {
    let (mut links, t0) = large();
    links.note_relayed_use(t0, "b");
    assert!(dial(&mut links).is_some());
    links.review(t0 + ms(5000), &Reachable::new());
    assert!(!links.is_idle(t0 + ms(5000), "b"));
    links.review(t0 + ms(11_000), &Reachable::new());
    assert!(links.is_idle(t0 + ms(11_000), "b"));
}

#[test]
fn a_standby_is_not_drained_while_it_carries_a_relayed_link() {
    let (mut links, t0) = large();
    links.note_relayed_use(t0, "b");
    let dialled = dial(&mut links);
    up_over_tcp(&mut links, t0, dialled);
    up(&mut links, t0, 2, "g", None);
    for (has_streams, expected) in [(true, State::Up), (false, State::Draining)] {
        links.set_has_streams(1, has_streams);
        links.review(t0 + ms(60_000), &Reachable::new());
        assert_eq!(links.state(1), expected);
    }
}

#[test]
fn replication_keeps_a_datacenter_wanted_but_idle() {
    let (mut links, t0) = large();
    links.note_background_use(t0, "b");
    assert!(dial(&mut links).is_some());
    assert!(links.is_idle(t0, "b"));
    for (time, expected) in [(IDLE_TIMEOUT / 2, 1), (IDLE_TIMEOUT, 0)] {
        links.review(t0 + time, &Reachable::new());
        assert_eq!(links.used().count(), expected);
    }
}

#[test]
fn a_configured_peer_that_never_answers_is_dialled_rarely_while_another_link_works() {
    let dials_in_ten_minutes = |has_link: bool| {
        let (mut links, t0) = large();
        links.handle(t0, Event::Targets(vec![target("hidden:443")]));
        if has_link {
            up(&mut links, t0, 1, "g", None);
        }
        let mut dials = 0;
        for now in (1..=600).map(|second| t0 + ms(1000 * second)) {
            links.review(now, &Reachable::new());
            if let Some((key, attempt)) = dial(&mut links) {
                dials += 1;
                let reason = "timeout".to_owned();
                links.handle(
                    now,
                    Event::DialFailed {
                        key,
                        attempt,
                        reason,
                    },
                );
            }
        }
        dials
    };
    assert_eq!(dials_in_ten_minutes(false), 600);
    assert!((10..40).contains(&dials_in_ten_minutes(true)));
}

/// Adds a relayed link to the datacenter `c`, which awaits its greeting.
fn relayed(links: &mut Links, now: Instant, conn: ConnId) {
    let connected = Event::Connected {
        conn,
        dialled: Some(("relay/c".into(), 1)),
        datacenter: "c".into(),
        kind: TransportKind::Relay,
    };
    links.handle(now, connected);
}

#[test]
fn the_hub_of_a_large_federation_has_more_time_to_relay_a_greeting() {
    for ((mut links, t0), expected) in [(start(), 600), (large(), 1500)] {
        relayed(&mut links, t0, 1);
        let mut closed_after = None;
        run(&mut links, t0, t0 + ms(10_000), |_, now, effect| {
            if let Effect::Close(1, _) = effect {
                closed_after = Some(now - t0);
            }
        });
        assert_eq!(closed_after, Some(ms(expected)));
    }
}

#[test]
fn only_an_overloaded_gateway_waits_longer_for_a_link_in_use() {
    let time_to_suspect = |(mut links, t0): (Links, Instant), late: Duration| {
        links.note_use(t0, "b");
        up(&mut links, t0, 1, "g", None);
        let probed_at = t0 + PROBE_INTERVAL + late;
        let mut time = None;
        run(&mut links, probed_at, t0 + ms(10_000), |_, now, effect| {
            if let Effect::State(1, State::Suspected) = effect {
                time = Some(now - probed_at);
            }
        });
        time.unwrap()
    };
    let usual = PROBE_TIMEOUT * 2;
    assert_eq!(time_to_suspect(large(), ms(100)), usual);
    assert_eq!(time_to_suspect(large(), ms(300)), usual + ms(800));
    assert_eq!(time_to_suspect(large(), ms(2000)), usual, "after a pause");
    assert_eq!(time_to_suspect(start(), ms(300)), usual);
}

#[test]
fn waking_a_link_with_an_unanswered_probe_is_no_sign_of_overload() {
    let (mut links, t0) = large();
    up(&mut links, t0, 1, "g", None);
    links.review(t0, &Reachable::new());
    let woken_at = t0 + PROBE_INTERVAL + ms(400);
    run(&mut links, t0, woken_at, |_, _, _| {});

    links.note_use(woken_at, "b");
    let mut time = None;
    run(&mut links, woken_at, t0 + ms(10_000), |_, now, effect| {
        if let Effect::State(1, State::Suspected) = effect {
            time = Some(now - woken_at);
        }
    });
    assert_eq!(time, Some(PROBE_TIMEOUT * 2));
}

#[test]
fn a_slow_standby_that_is_suspected_late_is_no_sign_of_overload() {
    let (mut links, t0) = large();
    up_over_tcp(&mut links, t0, None);
    up(&mut links, t0, 2, "g", None);
    let rtt = ms(1000);
    links.handle(t0, Event::ProbeAnswered { conn: 1, rtt });
    run(&mut links, t0, t0 + ms(10_000), |links, now, effect| {
        assert!(links.next_wakeup() >= Some(now), "after {effect:?}");
    });
    assert_eq!(links.state(1), State::Lost);
}

#[test]
fn a_spoke_does_not_repeat_the_gossip_of_its_hub_over_relayed_links() {
    let (mut links, t0) = large();
    up(&mut links, t0, 1, "g", None);
    relayed(&mut links, t0, 2);
    assert!(links.share_gossip(1, 2));
    assert!(!links.share_gossip(2, 1));
}
