mod dialling;
mod idle;

use rand::{RngExt, SeedableRng};

use super::timeouts::SIMULTANEOUS_DIAL_WINDOW;
use super::*;
use crate::transport::End;

#[allow(clippy::disallowed_methods, reason = "an instant to count from")]
fn start() -> (Links, Instant) {
    (Links::new("a", StdRng::seed_from_u64(1)), Instant::now())
}

fn ms(n: u64) -> Duration {
    Duration::from_millis(n)
}

fn up(
    links: &mut Links,
    now: Instant,
    conn: ConnId,
    gateway: &str,
    dialled: Option<(String, u64)>,
) {
    links.handle(
        now,
        Event::Connected {
            conn,
            dialled,
            datacenter: "b".into(),
            kind: TransportKind::Quic,
        },
    );
    links.handle(
        now,
        Event::Greeting {
            conn,
            gateway: gateway.into(),
            incarnation: 0,
        },
    );
}

fn target(key: &str) -> Target {
    Target {
        key: key.into(),
        addresses: vec![key.into()],
        ..Target::default()
    }
}

/// Runs the clock to `until`, and passes each effect to `see`.
fn run(
    links: &mut Links,
    mut now: Instant,
    until: Instant,
    mut see: impl FnMut(&mut Links, Instant, Effect),
) {
    links.effects();
    while let Some(next) = links.next_wakeup().filter(|n| *n <= until) {
        now = next.max(now);
        links.handle(now, Event::Tick);
        links.check_invariants();
        for effect in links.effects() {
            see(links, now, effect);
            links.check_invariants();
        }
    }
}

#[test]
fn silence_is_suspected_then_lost_and_life_brings_it_back() {
    let (mut links, t0) = start();
    up(&mut links, t0, 1, "g", None);
    links.handle(
        t0,
        Event::ProbeAnswered {
            conn: 1,
            rtt: ms(10),
        },
    );
    let mut changes = Vec::new();
    run(&mut links, t0, t0 + ms(5000), |_, now, effect| {
        if let Effect::State(1, state) = effect {
            changes.push((state, now - t0));
        }
    });
    assert_eq!(
        changes,
        [(State::Suspected, ms(1300)), (State::Lost, ms(4300))]
    );
    // After a blackout of three seconds there is time for a probe, a round trip of 300 ms, and
    // retransmissions. A call with a deadline of five seconds still learns that the link is lost.
    let blackout = ms(3000) + SUSPECT_PROBE_INTERVAL + ms(300) * 2;
    assert!(blackout < changes[1].1 && changes[1].1 < ms(5000));
    links.handle(
        t0 + ms(5000),
        Event::ProbeAnswered {
            conn: 1,
            rtt: ms(10),
        },
    );
    assert_eq!(links.state(1), State::Up);
}

/// What the peers sent meanwhile is still to be read.
#[test]
fn a_pause_of_this_process_is_no_silence_of_the_peers() {
    let (mut links, t0) = start();
    up(&mut links, t0, 1, "g", None);
    links.handle(
        t0,
        Event::ProbeAnswered {
            conn: 1,
            rtt: ms(10),
        },
    );
    run(&mut links, t0, t0 + ms(1500), |_, _, _| {});
    assert_eq!(links.state(1), State::Suspected);
    let greeting = Event::Connected {
        conn: 2,
        dialled: None,
        datacenter: "c".into(),
        kind: TransportKind::Quic,
    };
    links.handle(t0 + ms(1500), greeting);
    let back = t0 + ms(1500) + GREETING_TIMEOUT + SUSPECT_TIMEOUT;
    links.handle(back, Event::Tick);
    assert_eq!(
        (links.state(1), links.state(2)),
        (State::Suspected, State::Greeting)
    );
    run(&mut links, back, back + GREETING_TIMEOUT, |_, _, _| {});
    assert_eq!(
        (links.state(1), links.state(2)),
        (State::Lost, State::Closed),
        "now they are silent"
    );
}

#[test]
fn a_slow_link_gets_three_round_trips() {
    let (mut links, t0) = start();
    up(&mut links, t0, 1, "g", None);
    links.handle(
        t0,
        Event::ProbeAnswered {
            conn: 1,
            rtt: ms(1000),
        },
    );
    run(&mut links, t0, t0 + ms(6000), |_, _, _| {});
    assert_eq!(links.state(1), State::Up);
    run(&mut links, t0 + ms(6000), t0 + ms(6500), |_, _, _| {});
    assert_eq!(links.state(1), State::Suspected);
}

/// As [`up`], over TCP.
fn tcp_up(links: &mut Links, now: Instant, conn: ConnId, gateway: &str) {
    links.handle(
        now,
        Event::Connected {
            conn,
            dialled: None,
            datacenter: "b".into(),
            kind: TransportKind::Tcp,
        },
    );
    links.handle(
        now,
        Event::Greeting {
            conn,
            gateway: gateway.into(),
            incarnation: 0,
        },
    );
}

#[test]
fn what_stands_by_is_lost_together_with_what_it_stands_by_for() {
    // A standby is probed every two seconds: whenever it was last heard, it gets no extra time.
    for before in [0, 500, 1100, 1900] {
        let (mut links, t0) = start();
        up(&mut links, t0, 1, "g", None);
        tcp_up(&mut links, t0, 2, "g");
        let dark = t0 + ms(10_000);
        let mut lost = Vec::new();
        run(
            &mut links,
            t0,
            dark + ms(6000),
            |links, now, effect| match effect {
                Effect::Probe(1) if now < dark => links.handle(
                    now,
                    Event::ProbeAnswered {
                        conn: 1,
                        rtt: ms(10),
                    },
                ),
                Effect::Probe(2) if now < dark - ms(before) => links.handle(
                    now,
                    Event::ProbeAnswered {
                        conn: 2,
                        rtt: ms(10),
                    },
                ),
                Effect::State(_, State::Lost) => lost.push(now - dark),
                _ => {}
            },
        );
        assert!(
            lost.len() == 2 && lost.iter().all(|at| *at <= ms(1300) + SUSPECT_TIMEOUT),
            "{before} ms: {lost:?}"
        );
    }
}

#[test]
fn a_link_that_was_heard_after_the_other_fell_silent_has_its_own_timeout() {
    let (mut links, t0) = start();
    up(&mut links, t0, 1, "g", None);
    tcp_up(&mut links, t0, 2, "g");
    // UDP fails at once, everything else two seconds after that was noticed.
    let mut lost = Vec::new();
    let mut known = None;
    run(
        &mut links,
        t0,
        t0 + ms(10_000),
        |links, now, effect| match effect {
            Effect::State(1, State::Suspected) => known = Some(now),
            Effect::Probe(2) if known.is_none_or(|known| now < known + ms(2000)) => {
                links.handle(
                    now,
                    Event::ProbeAnswered {
                        conn: 2,
                        rtt: ms(10),
                    },
                );
            }
            Effect::State(2, State::Lost) => lost.push(now - known.unwrap()),
            _ => {}
        },
    );
    assert!(
        lost.len() == 1 && lost[0] > ms(2000) + SUSPECT_TIMEOUT,
        "{lost:?}"
    );
}

#[test]
fn one_missed_probe_is_nothing() {
    let (mut links, t0) = start();
    up(&mut links, t0, 1, "g", None);
    let mut probes = 0;
    run(
        &mut links,
        t0,
        t0 + ms(60_000),
        |links, now, effect| match effect {
            Effect::Probe(1) => {
                probes += 1;
                if probes % 2 == 0 {
                    links.handle(
                        now,
                        Event::ProbeAnswered {
                            conn: 1,
                            rtt: ms(10),
                        },
                    );
                }
            }
            Effect::State(..) => panic!("{effect:?}"),
            _ => {}
        },
    );
    assert!(probes > 60, "{probes}");
}

#[test]
fn a_newer_connection_takes_the_place_of_the_old() {
    let (mut links, t0) = start();
    up(&mut links, t0, 1, "g", None);
    up(&mut links, t0, 2, "g", None);
    assert_eq!((links.state(1), links.state(2)), (State::Closed, State::Up));
    up(&mut links, t0, 3, "other", None);
    assert_eq!(links.up().count(), 2);
    let closes: Vec<_> = links
        .effects()
        .into_iter()
        .filter(|e| matches!(e, Effect::Close(..)))
        .collect();
    assert_eq!(closes, [Effect::Close(1, CloseCode::Superseded)]);
}

#[test]
fn a_connection_that_came_back_while_we_dialled_may_finish_its_calls() {
    let (mut links, t0) = start();
    links.handle(
        t0,
        Event::Targets(["b:1", "b:2", "b:3"].map(target).to_vec()),
    );
    for (conn, incarnation) in [(1, 7), (2, 7), (3, 8)] {
        let dialled = Some((format!("b:{conn}"), conn));
        links.handle(
            t0,
            Event::Connected {
                conn,
                dialled,
                datacenter: "b".into(),
                kind: TransportKind::Quic,
            },
        );
        links.handle(
            t0,
            Event::Greeting {
                conn,
                gateway: "g".into(),
                incarnation,
            },
        );
    }
    assert_eq!(
        (links.state(1), links.state(2), links.state(3)),
        (State::Draining, State::Closed, State::Up),
        "2 is of the same life as 1, 3 of a later one"
    );
}

#[test]
fn a_replaced_connection_finishes_its_transfers() {
    let secs = Duration::from_secs;
    for (lasts, closed) in [
        (secs(0), DRAIN_IDLE_TIMEOUT),
        (secs(45), secs(45) + DRAIN_IDLE_TIMEOUT),
        (secs(3600), MAX_DRAIN_TIME),
    ] {
        let (mut links, t0) = start();
        up(&mut links, t0, 1, "g", None);
        links.handle(t0, Event::Drain { conn: 1 });
        let mut now = t0;
        while links.state(1) == State::Draining {
            if now <= t0 + lasts {
                links.handle(now, Event::Transferring { conn: 1 });
            }
            // No call is counted any more once its response is written.
            links.handle(now, Event::Drained { conn: 1 });
            run(&mut links, now, now + secs(1), |_, _, _| {});
            now += secs(1);
        }
        assert_eq!(now - t0, closed, "a transfer of {lasts:?}");
    }
}

/// With a renewed certificate all targets are dialled at once, and two may lead to one gateway. The
/// greetings on the two connections cross.
#[test]
fn of_two_connections_that_were_dialled_at_once_both_ends_keep_the_same() {
    let (mut dialler, t0) = start();
    let (mut other, _) = start();
    dialler.handle(t0, Event::Targets(vec![target("b:1"), target("b:2")]));
    for (links, is_dialler, order) in [(&mut dialler, true, [1, 2]), (&mut other, false, [2, 1])] {
        for conn in order {
            let dialled = is_dialler.then(|| (format!("b:{conn}"), conn));
            let datacenter = "b".to_owned();
            let kind = TransportKind::Quic;
            links.handle(
                t0,
                Event::Connected {
                    conn,
                    dialled,
                    datacenter,
                    kind,
                },
            );
        }
        for conn in order {
            links.handle(
                t0,
                Event::Greeting {
                    conn,
                    gateway: "g".into(),
                    incarnation: 7,
                },
            );
        }
    }

    for effect in dialler.effects() {
        if let Effect::SendDrain(conn) = effect {
            other.handle(t0, Event::Drain { conn });
        }
    }

    for links in [&dialler, &other] {
        assert_eq!(
            (links.state(1), links.state(2)),
            (State::Draining, State::Up)
        );
    }

    // Later, a new connection means that the old one is broken at the other end.
    let later = t0 + SIMULTANEOUS_DIAL_WINDOW;
    let datacenter = "b".to_owned();
    other.handle(
        later,
        Event::Connected {
            conn: 3,
            dialled: None,
            datacenter,
            kind: TransportKind::Quic,
        },
    );
    other.handle(
        later,
        Event::Greeting {
            conn: 3,
            gateway: "g".into(),
            incarnation: 7,
        },
    );
    assert_eq!(
        (other.state(2), other.state(3)),
        (State::Draining, State::Up)
    );
}

/// The message that gives a connection up may overtake the greeting on its replacement.
#[test]
fn a_connection_that_is_given_up_is_used_until_its_successor_is_known() {
    for is_good in [true, false] {
        let (mut links, t0) = start();
        for conn in [1, 2] {
            let datacenter = "b".to_owned();
            let kind = TransportKind::Quic;
            links.handle(
                t0,
                Event::Connected {
                    conn,
                    dialled: None,
                    datacenter,
                    kind,
                },
            );
            if conn == 1 {
                links.handle(
                    t0,
                    Event::Greeting {
                        conn,
                        gateway: "g".into(),
                        incarnation: 7,
                    },
                );
            }
        }
        links.handle(t0, Event::Drain { conn: 1 });
        assert_eq!(links.state(1), State::Up);
        if is_good {
            links.handle(
                t0,
                Event::Greeting {
                    conn: 2,
                    gateway: "g".into(),
                    incarnation: 7,
                },
            );
            assert_eq!(links.state(2), State::Up);
        } else {
            links.handle(
                t0,
                Event::Closed {
                    conn: 2,
                    end: End::Gone,
                    reason: "lost".into(),
                },
            );
        }
        assert_eq!(links.state(1), State::Draining);
    }
}

#[test]
fn dialled_from_both_ends_at_once_both_stay() {
    let (mut links, t0) = start();
    links.handle(t0, Event::Targets(vec![target("b:1")]));
    up(&mut links, t0, 1, "g", None);
    up(&mut links, t0, 2, "g", Some(("b:1".into(), 1)));
    assert_eq!(links.up().count(), 2);
}

#[test]
fn a_gateway_whose_tcp_connection_broke_is_known_dead_soon() {
    let (mut links, t0) = start();
    up(&mut links, t0, 1, "g", None);
    links.handle(
        t0,
        Event::Connected {
            conn: 2,
            dialled: None,
            datacenter: "b".into(),
            kind: TransportKind::Tcp,
        },
    );
    links.handle(
        t0,
        Event::Greeting {
            conn: 2,
            gateway: "g".into(),
            incarnation: 0,
        },
    );
    let gone = |conn| Event::Closed {
        conn,
        end: End::Gone,
        reason: String::new(),
    };
    links.handle(t0 + ms(10), gone(2));

    // An answer sent before the break proves nothing, a later one does.
    links.handle(
        t0 + ms(50),
        Event::ProbeAnswered {
            conn: 1,
            rtt: ms(10),
        },
    );
    run(&mut links, t0 + ms(50), t0 + ms(350), |_, _, _| {});
    links.handle(
        t0 + ms(350),
        Event::ProbeAnswered {
            conn: 1,
            rtt: ms(10),
        },
    );
    run(&mut links, t0 + ms(350), t0 + ms(700), |_, _, _| {});
    assert_eq!(links.state(1), State::Up);

    links.handle(
        t0 + ms(700),
        Event::ProbeAnswered {
            conn: 1,
            rtt: ms(10),
        },
    );
    links.handle(
        t0 + ms(700),
        Event::Connected {
            conn: 3,
            dialled: None,
            datacenter: "b".into(),
            kind: TransportKind::Tcp,
        },
    );
    links.handle(
        t0 + ms(700),
        Event::Greeting {
            conn: 3,
            gateway: "g".into(),
            incarnation: 0,
        },
    );
    links.handle(t0 + ms(700), gone(3));
    run(&mut links, t0 + ms(700), t0 + ms(720), |_, _, _| {});
    links.handle(
        t0 + ms(720),
        Event::ProbeAnswered {
            conn: 1,
            rtt: ms(10),
        },
    );

    let mut changes = Vec::new();
    run(&mut links, t0 + ms(720), t0 + ms(2000), |_, now, effect| {
        if let Effect::State(1, state) = effect {
            changes.push((state, now - t0));
        }
    });
    assert_eq!(
        changes,
        [(State::Suspected, ms(1070)), (State::Lost, ms(1470))]
    );
}

/// The last packets of a gateway that died are acknowledgements, which are noticed late.
#[test]
fn an_acknowledgement_that_is_noticed_late_is_no_proof_of_life() {
    for (came, lives) in [(ms(0), false), (ms(200), true)] {
        let (mut links, t0) = start();
        up(&mut links, t0, 1, "g", None);
        tcp_up(&mut links, t0, 2, "g");
        links.handle(
            t0,
            Event::Closed {
                conn: 2,
                end: End::Gone,
                reason: String::new(),
            },
        );
        run(&mut links, t0, t0 + ms(290), |_, _, _| {});
        links.handle(
            t0 + ms(290),
            Event::Acknowledged {
                conn: 1,
                rtt: ms(80),
                since: t0 + came,
            },
        );
        run(&mut links, t0 + ms(290), t0 + ms(1400), |_, _, _| {});
        // A gateway that may be alive gets the normal patience.
        assert_eq!(links.state(1) == State::Lost, !lives, "{came:?}");
    }
}

#[test]
fn no_state_is_without_a_timer() {
    let (mut links, t0) = start();
    links.handle(
        t0,
        Event::Connected {
            conn: 1,
            dialled: None,
            datacenter: "b".into(),
            kind: TransportKind::Quic,
        },
    );
    up(&mut links, t0, 2, "g", None);
    links.handle(t0, Event::Drain { conn: 2 });
    let mut closed = BTreeSet::new();
    run(&mut links, t0, t0 + ms(30_000), |_, _, e| {
        if let Effect::Close(id, _) = e {
            closed.insert(id);
        }
    });
    assert_eq!(closed, BTreeSet::from([1, 2]));
}

#[test]
fn our_own_datacenter_is_not_linked() {
    let (mut links, t0) = start();
    links.handle(
        t0,
        Event::Connected {
            conn: 1,
            dialled: None,
            datacenter: "a".into(),
            kind: TransportKind::Quic,
        },
    );
    assert_eq!(links.effects(), [Effect::Close(1, CloseCode::OwnSite)]);
}

#[test]
fn who_is_doubted_is_asked_at_once_and_silent_once_that_is_overdue() {
    let (mut links, t0) = start();
    up(&mut links, t0, 1, "g", None);
    links.handle(
        t0,
        Event::ProbeAnswered {
            conn: 1,
            rtt: ms(10),
        },
    );
    links.handle(t0, Event::Tick);
    links.effects();
    let doubted = t0 + ms(20);
    links.handle(doubted, Event::Doubted { conn: 1 });
    assert_eq!(links.next_wakeup(), Some(doubted));

    links.handle(doubted, Event::Tick);
    assert_eq!(links.effects(), [Effect::Probe(1)]);
    // Already probed: another doubt changes nothing.
    links.handle(doubted + ms(10), Event::Doubted { conn: 1 });
    links.handle(doubted + ms(10), Event::Tick);
    assert_eq!(links.effects(), []);
    assert!(!links.silent(1));

    let overdue = doubted + PROBE_TIMEOUT;
    links.handle(overdue, Event::Tick);
    assert!(links.silent(1) && links.state(1) == State::Up);
    links.handle(
        overdue + ms(10),
        Event::ProbeAnswered {
            conn: 1,
            rtt: ms(10),
        },
    );
    assert!(!links.silent(1));
}

/// Runs an idle link for this time and returns how often it was suspected; panics if it was lost.
/// Probes are answered if both packets pass `passes`, and never retransmitted.
fn suspected(rtt: Duration, time: Duration, mut passes: impl FnMut(Duration) -> bool) -> u32 {
    let (mut links, t0) = start();
    up(&mut links, t0, 1, "g", None);
    links.handle(t0, Event::ProbeAnswered { conn: 1, rtt });
    let mut answers = std::collections::VecDeque::new();
    let mut now = t0;
    let mut probes = 0;
    let mut alarms = 0;

    while now < t0 + time {
        let next = [links.next_wakeup(), answers.front().copied()]
            .into_iter()
            .flatten()
            .min();
        now = next.expect("a link is asked again and again").max(now);
        while answers.front().is_some_and(|at| *at <= now) {
            answers.pop_front();
            links.handle(now, Event::ProbeAnswered { conn: 1, rtt });
        }
        links.handle(now, Event::Tick);

        for effect in links.effects() {
            match effect {
                Effect::Probe(1) => {
                    probes += 1;
                    let there = now - t0 + rtt / 2;
                    let back = now - t0 + rtt;
                    if passes(there) && passes(back) {
                        answers.push_back(now + rtt);
                    }
                }
                Effect::State(1, State::Suspected) => alarms += 1,
                Effect::State(1, State::Up) => {}
                other => panic!("after {:?} and {probes} probes: {other:?}", now - t0),
            }
        }
    }
    assert!(probes > time.as_secs() / 4, "{probes} probes in {time:?}");

    println!(
        "{time:?} at a round trip of {rtt:?}: {probes} probes, {alarms} times suspected, never lost"
    );
    alarms
}

/// A day over a satellite link. No other packets help.
#[test]
fn a_day_by_satellite_loses_no_link() {
    for seed in 0..3 {
        let mut rng = StdRng::seed_from_u64(seed);
        println!("seed {seed}");
        suspected(ms(1000), Duration::from_secs(86_400), |_| {
            !rng.random_bool(0.07)
        });
    }
}

/// Bursts of 20 lost packets, 10 % in all, at 100 packets a second each way, for ten minutes.
#[test]
fn ten_minutes_of_bursts_lose_no_link() {
    for seed in 0..10 {
        let mut rng = StdRng::seed_from_u64(seed);
        println!("seed {seed}");
        let mut bad = false;
        let mut at = Duration::ZERO;
        suspected(ms(300), Duration::from_secs(600), |when| {
            // Gilbert's model, a packet every 10 ms: 20 in a burst, 180 between two.
            while at < when {
                at += ms(10);
                bad = if bad {
                    !rng.random_bool(1.0 / 20.0)
                } else {
                    rng.random_bool(1.0 / 180.0)
                };
            }
            !bad
        });
    }
}

/// When a NAT has dropped its state, the kernel gives up old TCP connections minutes later, perhaps
/// during a blackout: suspected links keep their patience.
#[test]
fn a_link_that_the_kernel_gives_up_says_nothing_of_the_gateway() {
    for (end, lost) in [(End::Gone, true), (End::Silent, false)] {
        let (mut links, t0) = start();
        up(&mut links, t0, 1, "g", None);
        tcp_up(&mut links, t0, 2, "g");
        links.handle(
            t0,
            Event::ProbeAnswered {
                conn: 1,
                rtt: ms(10),
            },
        );
        run(&mut links, t0, t0 + ms(1500), |_, _, _| {});
        assert_eq!(links.state(1), State::Suspected);
        links.handle(
            t0 + ms(1500),
            Event::Closed {
                conn: 2,
                end,
                reason: "Connection timed out".into(),
            },
        );
        run(&mut links, t0 + ms(1500), t0 + ms(3400), |_, _, _| {});
        assert_eq!(links.state(1) == State::Lost, lost, "{end:?}");
    }
}

/// UDP was blocked for a while and works again just when a firewall cuts TCP: the QUIC link is
/// probed before it is given up.
#[test]
fn a_silent_link_is_asked_once_more_when_tcp_breaks() {
    for answers in [true, false] {
        let (mut links, t0) = start();
        up(&mut links, t0, 1, "g", None);
        tcp_up(&mut links, t0, 2, "g");
        links.handle(
            t0,
            Event::ProbeAnswered {
                conn: 1,
                rtt: ms(80),
            },
        );
        run(&mut links, t0, t0 + ms(2000), |links, now, effect| {
            if matches!(effect, Effect::Probe(2)) {
                links.handle(
                    now,
                    Event::ProbeAnswered {
                        conn: 2,
                        rtt: ms(80),
                    },
                );
            }
        });
        assert_eq!(links.state(1), State::Suspected);

        links.handle(
            t0 + ms(2000),
            Event::Closed {
                conn: 2,
                end: End::Gone,
                reason: "reset".into(),
            },
        );
        // QUIC's next retransmission may come only after as long as the silence lasted.
        run(&mut links, t0 + ms(2000), t0 + ms(2900), |_, _, _| {});
        assert_eq!(links.state(1), State::Suspected, "no time to answer");

        if answers {
            links.handle(
                t0 + ms(2900),
                Event::ProbeAnswered {
                    conn: 1,
                    rtt: ms(80),
                },
            );
        }
        run(
            &mut links,
            t0 + ms(2900),
            t0 + ms(4500),
            |links, now, effect| {
                if answers && matches!(effect, Effect::Probe(1)) {
                    links.handle(
                        now,
                        Event::ProbeAnswered {
                            conn: 1,
                            rtt: ms(80),
                        },
                    );
                }
            },
        );
        assert_eq!(
            links.state(1),
            if answers { State::Up } else { State::Lost }
        );
    }
}

/// All connections to a gateway fall silent at once. The standby is probed rarely, but is suspected
/// together with the main one. If that one has long been silent, the standby has to miss two
/// probes, as usual.
#[test]
fn what_stands_by_is_found_silent_with_what_it_stands_by_for() {
    for standby in [true, false] {
        let (mut links, t0) = start();
        up(&mut links, t0, 1, "g", None);
        tcp_up(&mut links, t0, 2, "g");
        let begin = t0 + ms(4000);
        run(&mut links, t0, begin, |links, now, effect| {
            if let Effect::Probe(conn) = effect
                && (conn == 2 || standby)
            {
                links.handle(now, Event::ProbeAnswered { conn, rtt: ms(40) });
            }
        });
        assert_eq!(links.state(1) == State::Up, standby);
        let mut silent = None;
        run(&mut links, begin, begin + ms(4000), |_, now, effect| {
            if effect == Effect::State(2, State::Suspected) {
                silent.get_or_insert(now - begin);
            }
        });
        let silent = silent.unwrap();
        let (least, max) = if standby {
            (ms(500), ms(1400))
        } else {
            (ms(1000), ms(1400))
        };
        assert!(least <= silent && silent <= max, "{standby} {silent:?}");
    }
}

fn learnt(datacenter: &str, gateway: &str) -> Target {
    Target {
        discovered: Some((datacenter.into(), gateway.into())),
        ..target(&format!("{datacenter}/{gateway}"))
    }
}

/// Returns the highest number of concurrent dials, in total and to one datacenter, and when each
/// began. No gateway answers.
fn dials(targets: Vec<Target>, time: Duration) -> (usize, usize, Vec<Duration>) {
    let (mut links, t0) = start();
    links.handle(t0, Event::Targets(targets));
    let mut ends: BTreeMap<Instant, Vec<(String, u64)>> = BTreeMap::new();
    let mut now = t0;
    let mut all = 0;
    let mut each = 0;
    let mut began = Vec::new();

    while now < t0 + time {
        let next = [links.next_wakeup(), ends.keys().next().copied()]
            .into_iter()
            .flatten()
            .min();
        now = next.expect("it is dialled again and again").max(now);
        while let Some(end) = ends.first_entry().filter(|end| *end.key() <= now) {
            for (key, attempt) in end.remove() {
                links.handle(
                    now,
                    Event::DialFailed {
                        key,
                        attempt,
                        reason: "no answer".into(),
                    },
                );
            }
        }
        links.handle(now, Event::Tick);
        for effect in links.effects() {
            if let Effect::Dial {
                key,
                attempt,
                deadline,
                ..
            } = effect
            {
                began.push(now - t0);
                ends.entry(now + deadline).or_default().push((key, attempt));
            }
        }
        let mut datacenters: BTreeMap<&str, usize> = BTreeMap::new();
        for (key, _) in ends.values().flatten() {
            *datacenters
                .entry(key.split('/').next().unwrap())
                .or_default() += 1;
        }
        all = all.max(datacenters.values().sum());
        each = each.max(datacenters.values().copied().max().unwrap_or(0));
    }
    (all, each, began)
}

#[test]
fn gateways_that_never_answer_are_dialled_a_few_at_a_time_and_ever_less_often() {
    let hour = Duration::from_secs(3600);
    // One datacenter with a hundred gateways; hundreds of datacenters with one.
    let one: Vec<Target> = (0..100).map(|n| learnt("b", &format!("g{n}"))).collect();
    let (all, each, began) = dials(one, hour);
    assert_eq!(
        (all, each),
        (MAX_DIALS_PER_DATACENTER, MAX_DIALS_PER_DATACENTER)
    );
    assert!(began.len() > 100, "each has its turn");
    let many: Vec<Target> = (0..300).map(|n| learnt(&format!("b{n}"), "g")).collect();
    assert_eq!(dials(many, ms(60_000)).0, MAX_UNPROVEN_DIALS);
    // A single one: soon at first, every few minutes in the end. A configured one is dialled on and
    // on.
    let (.., began) = dials(vec![learnt("b", "g")], hour);
    let pauses: Vec<Duration> = began.windows(2).map(|pair| pair[1] - pair[0]).collect();
    assert!(
        pauses[..5].iter().all(|backoff| *backoff < ms(6000)),
        "{pauses:?}"
    );
    assert!(
        pauses.last().unwrap() > &ms(100_000)
            && pauses.iter().all(|backoff| *backoff < ms(310_000)),
        "{pauses:?}"
    );
    assert!(dials(vec![target("b:1")], ms(600_000)).2.len() > 200);
}
