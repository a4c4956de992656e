//! Tests of dialling: backoff, limits, shared addresses and standby connections.

use super::*;

#[test]
fn a_suspected_link_is_dialled_anew_and_then_replaced() {
    let (mut links, t0) = start();
    links.handle(t0, Event::Targets(vec![target("b:1")]));
    let dial = |effects: Vec<Effect>| {
        effects.into_iter().find_map(|e| match e {
            Effect::Dial { key, attempt, .. } => Some((key, attempt)),
            _ => None,
        })
    };
    let mut first = dial(links.effects());
    run(&mut links, t0, t0 + ms(500), |_, _, e| {
        first = first.take().or_else(|| dial(vec![e]))
    });
    up(&mut links, t0 + ms(500), 1, "g", first);
    let mut second = None;
    run(&mut links, t0 + ms(500), t0 + ms(2600), |_, _, e| {
        second = second.take().or_else(|| dial(vec![e]))
    });
    assert_eq!(links.state(1), State::Suspected);
    up(
        &mut links,
        t0 + ms(2600),
        2,
        "g",
        Some(second.expect("no dial while suspected")),
    );
    assert_eq!((links.state(1), links.state(2)), (State::Closed, State::Up));
}

#[test]
fn a_silent_link_that_comes_back_stays_and_what_was_dialled_meanwhile_goes() {
    let (mut links, t0) = start();
    let known = Target {
        discovered: Some(("b".into(), "g".into())),
        ..target("b/g")
    };
    links.handle(t0, Event::Targets(vec![known]));
    up(&mut links, t0, 1, "g", Some(("b/g".into(), 1)));
    let mut dialled = None;
    run(&mut links, t0, t0 + ms(2000), |_, _, e| {
        if let Effect::Dial { key, attempt, .. } = e
            && key == "b/g"
        {
            dialled = dialled.take().or(Some((key, attempt)));
        }
    });
    assert_eq!(links.suspected(), BTreeSet::from(["b".to_owned()]));
    links.handle(
        t0 + ms(2000),
        Event::ProbeAnswered {
            conn: 1,
            rtt: ms(10),
        },
    );
    assert!(links.suspected().is_empty());
    links.effects();
    up(
        &mut links,
        t0 + ms(2010),
        2,
        "g",
        Some(dialled.expect("no dial while suspected")),
    );
    assert_eq!((links.state(1), links.state(2)), (State::Up, State::Closed));
    assert!(
        links
            .effects()
            .contains(&Effect::Close(2, CloseCode::Superseded))
    );
}

/// A firewall that takes over from another one resets TCP connections, and drops UDP for a moment.
#[test]
fn a_broken_tcp_connection_fails_no_call_before_a_dial_has_failed() {
    let (mut links, t0) = start();
    let key = discovered_key("b", "g");
    links.handle(t0, Event::Targets(vec![learnt("b", "g")]));
    up(&mut links, t0, 1, "g", Some((key.clone(), 0)));
    tcp_up(&mut links, t0, 2, "g");
    links.handle(
        t0,
        Event::Closed {
            conn: 2,
            end: End::Gone,
            reason: "reset".into(),
        },
    );
    let mut dial = None;
    run(&mut links, t0, t0 + ms(1800), |_, _, effect| match effect {
        Effect::Dial {
            key: dialled,
            attempt,
            ..
        } if dialled == key => dial = Some(attempt),
        _ => {}
    });
    assert_eq!(links.state(1), State::Suspected, "calls wait");
    links.handle(
        t0 + ms(1800),
        Event::DialFailed {
            key,
            attempt: dial.unwrap(),
            reason: "refused".into(),
        },
    );
    run(
        &mut links,
        t0 + ms(1800),
        t0 + ms(1800) + SUSPECT_PROBE_INTERVAL,
        |_, _, _| {},
    );
    assert_eq!(links.state(1), State::Lost);
}

/// Gateways behind one address forward TCP connections to each other. When one of them stops, those
/// of the others break with it, and QUIC is silent until the load balancer notices.
#[test]
fn a_broken_tcp_connection_says_nothing_of_a_gateway_behind_a_shared_address() {
    let shared = |gateway| Target {
        addresses: vec!["shared:443".into()],
        ..learnt("b", gateway)
    };
    let alone = |gateway: &str| Target {
        addresses: vec![format!("{gateway}:443")],
        ..learnt("b", gateway)
    };
    for (ours, theirs, keeps_timeout) in [
        (false, false, false),
        (true, false, true),
        (false, true, true),
    ] {
        let (mut links, t0) = start();
        links.set_shares_address(ours);
        let targets = ["g", "h"].map(|gateway| {
            if theirs {
                shared(gateway)
            } else {
                alone(gateway)
            }
        });
        links.handle(t0, Event::Targets(targets.to_vec()));
        let dialled = || theirs.then(|| (discovered_key("b", "g"), 0));
        up(&mut links, t0, 1, "g", dialled());
        let datacenter = "b".to_owned();
        let kind = TransportKind::Tcp;
        links.handle(
            t0,
            Event::Connected {
                conn: 2,
                dialled: dialled(),
                datacenter,
                kind,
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
        links.handle(
            t0,
            Event::ProbeAnswered {
                conn: 1,
                rtt: ms(1),
            },
        );
        links.handle(
            t0,
            Event::Closed {
                conn: 2,
                end: End::Gone,
                reason: "reset".into(),
            },
        );
        assert_eq!(
            links.redialled(t0).get("b"),
            keeps_timeout.then_some(&(t0 + REDIAL_TIMEOUT))
        );
        run(&mut links, t0, t0 + ms(3000), |links, now, effect| {
            if let Effect::Dial { key, attempt, .. } = effect {
                links.handle(
                    now,
                    Event::DialFailed {
                        key,
                        attempt,
                        reason: "refused".into(),
                    },
                );
            }
        });
        assert!(links.redialled(t0 + REDIAL_TIMEOUT).is_empty());
        assert_eq!(
            links.state(1) == State::Suspected,
            keeps_timeout,
            "{ours} {theirs}: {:?}",
            links.state(1)
        );
    }
}

#[test]
fn a_link_on_which_nothing_follows_the_handshake_is_dialled_anew_soon() {
    let (mut links, t0) = start();
    links.handle(t0, Event::Targets(vec![target("b:1")]));
    let mut dials = Vec::new();
    run(&mut links, t0, t0 + ms(5000), |links, now, e| match e {
        Effect::Dial { key, attempt, .. } => {
            dials.push(now - t0);
            let conn = dials.len() as ConnId;
            let dialled = Some((key, attempt));
            links.handle(
                now,
                Event::Connected {
                    conn,
                    dialled,
                    datacenter: "b".into(),
                    kind: TransportKind::Quic,
                },
            );
        }
        Effect::Close(_, code) => assert_eq!(code, CloseCode::Silent),
        _ => {}
    });
    assert!(
        dials.len() >= 3 && dials[1] - dials[0] < ms(1500),
        "{dials:?}"
    );
}

#[test]
fn in_an_outage_no_second_of_an_attempt_passes_without_a_first_packet() {
    let (mut links, t0) = start();
    links.handle(t0, Event::Targets(vec![target("b")]));
    let mut attempts = 0;
    let mut seen = Vec::new();
    run(&mut links, t0, t0 + ms(30_000), |links, now, effect| {
        if let Effect::Dial {
            key,
            attempt,
            transports,
            deadline,
            ..
        } = effect
        {
            attempts += 1;
            // QUIC resends the first packet after 0.3, 0.9 and 2.1 s, for as long as the attempt
            // lasts.
            let quic = transports.iter().filter(|w| w.kind.is_quic());
            let sent = quic
                .flat_map(|w| [0, 300, 900, 2100].map(|later| w.after + ms(later)))
                .filter(|at| *at < deadline);
            seen.extend(sent.map(|at| now + at).filter(|_| attempts > 1));
            links.handle(
                now + deadline,
                Event::DialFailed {
                    key,
                    attempt,
                    reason: "no answer".into(),
                },
            );
        }
    });
    seen.sort();
    let longest = seen.windows(2).map(|pair| pair[1] - pair[0]).max().unwrap();
    assert!(
        attempts > 8 && longest < ms(700),
        "{attempts} attempts, {longest:?}"
    );
}

#[test]
fn addresses_of_gateways_that_never_answered_are_dialled_in_turns() {
    let with_addresses = |gateway: &str| Target {
        addresses: (0..15).map(|n| format!("{gateway}-{n}:1")).collect(),
        ..learnt("b", gateway)
    };
    let many = (0..100).map(|n| with_addresses(&format!("g{n}"))).collect();
    assert_eq!(
        dials(many, ms(60_000)).1,
        1,
        "one attempt takes all addresses that a datacenter may have dialled"
    );

    let (mut links, t0) = start();
    links.handle(t0, Event::Targets(vec![with_addresses("g")]));
    let mut dialled = std::collections::BTreeSet::new();
    run(&mut links, t0, t0 + ms(10_000), |links, now, effect| {
        if let Effect::Dial {
            key,
            attempt,
            addresses,
            ..
        } = effect
        {
            assert_eq!(addresses.len(), dial::MAX_UNPROVEN_ADDRESSES);
            dialled.extend(addresses);
            links.handle(
                now,
                Event::DialFailed {
                    key,
                    attempt,
                    reason: "no answer".into(),
                },
            );
        }
    });
    assert_eq!(dialled.len(), 15);
}

/// A datacenter that was linked before is linked again as soon as it is back, whatever gateways
/// were invented meanwhile.
#[test]
fn made_up_gateways_keep_no_known_one_waiting() {
    let (mut links, t0) = start();
    let known = learnt("b", "g");
    links.handle(t0, Event::Targets(vec![known.clone()]));
    up(&mut links, t0, 1, "g", None);
    links.handle(
        t0,
        Event::ProbeAnswered {
            conn: 1,
            rtt: ms(10),
        },
    );
    let made_up = (0..300).map(|n| learnt(&format!("a{n}"), "g"));
    links.handle(
        t0 + ms(10),
        Event::Targets(made_up.chain([known]).collect()),
    );
    links.handle(t0 + ms(200), Event::Tick);
    links.handle(
        t0 + ms(200),
        Event::Closed {
            conn: 1,
            end: End::Gone,
            reason: "reset".into(),
        },
    );
    let mut dialled = None;
    run(&mut links, t0 + ms(200), t0 + ms(1000), |_, now, effect| {
        if matches!(&effect, Effect::Dial { key, .. } if key == "b/g") {
            dialled.get_or_insert(now - t0);
        }
    });
    assert!(dialled.is_some_and(|at| at < ms(400)), "{dialled:?}");
}

/// In TLS 1.3 the client finishes the handshake before the server has checked its certificate.
#[test]
fn who_refuses_us_after_the_handshake_is_dialled_ever_less_often() {
    let (mut links, t0) = start();
    links.handle(t0, Event::Targets(vec![target("b:1")]));
    let mut dials = Vec::new();
    run(&mut links, t0, t0 + ms(180_000), |links, now, e| {
        if let Effect::Dial { key, attempt, .. } = e {
            dials.push(now - t0);
            let conn = dials.len() as ConnId;
            let dialled = Some((key, attempt));
            links.handle(
                now,
                Event::Connected {
                    conn,
                    dialled,
                    datacenter: "b".into(),
                    kind: TransportKind::Quic,
                },
            );
            links.handle(now, Event::Tick);
            links.handle(
                now,
                Event::Closed {
                    conn,
                    end: End::Gone,
                    reason: "certificate expired".into(),
                },
            );
        }
    });
    let late = dials.iter().filter(|at| **at > ms(120_000)).count();
    assert!(
        (5..=13).contains(&late),
        "{late} of {} in the third minute",
        dials.len()
    );
}

/// The peer rejects the certificate until we show another one.
#[test]
fn who_rejects_our_certificate_is_dialled_once_a_minute_and_soon_when_it_is_renewed() {
    let (mut links, t0) = start();
    links.handle(t0, Event::Targets(vec![target("b:1")]));
    let mut dials = Vec::new();
    let mut reject = |links: &mut Links, now: Instant, effect| {
        if let Effect::Dial { key, attempt, .. } = effect {
            dials.push(now - t0);
            let conn = dials.len() as ConnId;
            let dialled = Some((key, attempt));
            // Over TCP the rejection may look like a broken connection.
            let (kind, end) = match conn % 2 {
                1 => (TransportKind::Quic, End::Distrusted),
                _ => (TransportKind::Tcp, End::Gone),
            };
            links.handle(
                now,
                Event::Connected {
                    conn,
                    dialled,
                    datacenter: "b".into(),
                    kind,
                },
            );
            links.handle(now, Event::Tick);
            links.handle(
                now,
                Event::Closed {
                    conn,
                    end,
                    reason: "it is too old".into(),
                },
            );
        }
    };
    run(&mut links, t0, t0 + ms(1_200_000), &mut reject);
    links.handle(t0 + ms(1_200_000), Event::Renewed);
    run(
        &mut links,
        t0 + ms(1_200_000),
        t0 + ms(1_201_000),
        &mut reject,
    );
    let late = dials
        .iter()
        .filter(|at| (ms(600_000)..ms(1_200_000)).contains(*at))
        .count();
    assert!((10..=20).contains(&late), "{late} dials in ten minutes");
    assert!(
        dials.iter().any(|at| *at >= ms(1_200_000)),
        "not dialled with the new certificate"
    );
}

#[test]
fn the_reason_of_a_refusal_outlives_refusals_without_one() {
    let (mut links, t0) = start();
    let key = discovered_key("b", "g");
    let mut expected = target("b:1");
    expected.key.clone_from(&key);
    expected.discovered = Some(("b".into(), "g".into()));
    links.handle(t0, Event::Targets(vec![expected]));
    let mut dials = 0;
    run(&mut links, t0, t0 + ms(60_000), |links, now, e| {
        if let Effect::Dial { key, attempt, .. } = e {
            dials += 1;
            let (kind, reason) = if dials == 2 {
                (TransportKind::Quic, "the certificate is too old")
            } else {
                (TransportKind::Tcp, "alert: certificate unknown")
            };
            let conn = dials;
            let dialled = Some((key, attempt));
            links.handle(
                now,
                Event::Connected {
                    conn,
                    dialled,
                    datacenter: "b".into(),
                    kind,
                },
            );
            links.handle(now, Event::Tick);
            links.handle(
                now,
                Event::Closed {
                    conn,
                    end: End::Gone,
                    reason: reason.into(),
                },
            );
            assert_eq!(
                links.last_error("b"),
                if dials < 2 {
                    reason
                } else {
                    "the certificate is too old"
                }
            );
        }
    });
    assert!(dials > 3, "{dials} dials");
}

#[test]
fn gateways_behind_one_address_are_not_dialled_in_circles() {
    let (mut links, t0) = start();
    let target = |gateway: &str| Target {
        key: discovered_key("b", gateway),
        addresses: vec!["shared:443".into()],
        discovered: Some(("b".into(), gateway.into())),
        ..Target::default()
    };
    links.handle(t0, Event::Targets(["g1", "g2", "g3"].map(target).to_vec()));

    // The first gateway answers all dials at first; later the others can be reached too.
    let back = t0 + ms(600_000);
    let mut next = 1;
    let mut dials = 0;
    let mut peer_is_draining = 0;
    run(
        &mut links,
        t0,
        back + ms(400_000),
        |links, now, effect| match effect {
            Effect::Dial {
                key,
                attempt,
                gateway,
                transports,
                ..
            } => {
                dials += u32::from(now < back);
                let conn = next;
                let gateway = if now < back {
                    "g1".to_owned()
                } else {
                    gateway.unwrap()
                };
                next += 1;
                let kind = transports[0].kind;
                links.handle(
                    now,
                    Event::Connected {
                        conn,
                        dialled: Some((key, attempt)),
                        datacenter: "b".into(),
                        kind,
                    },
                );
                links.handle(
                    now,
                    Event::Greeting {
                        conn,
                        gateway,
                        incarnation: 7,
                    },
                );
            }
            Effect::Probe(conn) => links.handle(now, Event::ProbeAnswered { conn, rtt: ms(10) }),
            Effect::State(_, State::Draining) => peer_is_draining += 1,
            _ => {}
        },
    );
    assert!((3..=30).contains(&dials), "{dials} dials in ten minutes");
    assert_eq!(
        peer_is_draining, 0,
        "no link was given up for another to the same gateway"
    );

    let mut up: Vec<&str> = links.up().map(|(_, _, gateway, _)| gateway).collect();
    up.sort_unstable();
    assert_eq!(
        up,
        ["g1", "g1", "g2", "g2", "g3", "g3"],
        "by QUIC and TCP each"
    );
}

/// Only its neighbours can tell that it is back: it can be dialled, but does not dial.
#[test]
fn a_gateway_behind_a_shared_address_is_dialled_soon_once_its_neighbours_see_it() {
    let (mut links, t0) = start();
    let target = |seen| Target {
        addresses: vec!["shared:443".into()],
        seen,
        ..learnt("b", "g2")
    };
    links.handle(t0, Event::Targets(vec![target(false)]));
    let back = t0 + ms(3_600_000);
    let mut next = 1;
    let mut dialled = Vec::new();
    let mut answer = |links: &mut Links, now: Instant, effect| match effect {
        Effect::Dial { key, attempt, .. } => {
            dialled.push(now);
            next += 1;
            let dialled = Some((key, attempt));
            let kind = TransportKind::Quic;
            links.handle(
                now,
                Event::Connected {
                    conn: next,
                    dialled,
                    datacenter: "b".into(),
                    kind,
                },
            );
            let gateway = if now < back { "g1" } else { "g2" }.to_owned();
            links.handle(
                now,
                Event::Greeting {
                    conn: next,
                    gateway,
                    incarnation: 7,
                },
            );
        }
        Effect::Probe(conn) => links.handle(now, Event::ProbeAnswered { conn, rtt: ms(10) }),
        _ => {}
    };
    run(&mut links, t0, back, &mut answer);
    links.handle(back, Event::Targets(vec![target(true)]));
    run(&mut links, back, back + ms(2_000), &mut answer);
    assert!(
        links.up().any(|(_, _, gateway, _)| gateway == "g2"),
        "not dialled: {:?}",
        dialled.last()
    );
}

#[test]
fn gateways_that_answered_before_a_restart_are_dialled_often() {
    let longest_backoff = |answered: bool| {
        let (mut links, t0) = start();
        if answered {
            links.remember(BTreeSet::from([discovered_key("b", "g")]));
        }
        let learnt = Some(("b".into(), "g".into()));
        let target = Target {
            key: discovered_key("b", "g"),
            addresses: vec!["h:1".into()],
            discovered: learnt,
            ..Target::default()
        };
        links.handle(t0, Event::Targets(vec![target]));
        let mut before = t0;
        let mut longest = Duration::ZERO;
        run(&mut links, t0, t0 + ms(1_200_000), |links, now, effect| {
            if let Effect::Dial { key, attempt, .. } = effect {
                longest = longest.max(now - before);
                before = now;
                links.handle(
                    now,
                    Event::DialFailed {
                        key,
                        attempt,
                        reason: "silent".into(),
                    },
                );
            }
        });
        longest
    };
    assert!(longest_backoff(false) > ms(60_000) && longest_backoff(true) < ms(10_000));
}

/// A peer's refusal after its greeting can look like a broken connection.
#[test]
fn a_peer_that_ends_each_link_at_once_is_dialled_less_often() {
    let (mut links, t0) = start();
    links.handle(t0, Event::Targets(vec![target("b:1")]));
    let reset = |conn| Event::Closed {
        conn,
        end: End::Gone,
        reason: "reset".into(),
    };
    let (mut refused, mut lasting) = (0, None);
    let (repaired, broken) = (t0 + ms(60_000), t0 + ms(70_000));
    run(&mut links, t0, broken, |links, now, effect| {
        if let Some(conn) = lasting {
            links.handle(now, Event::ProbeAnswered { conn, rtt: ms(10) });
        } else if let Effect::Dial { key, attempt, .. } = effect {
            up(links, now, attempt, "g", Some((key, attempt)));
            if now < repaired {
                refused += 1;
                links.handle(now, reset(attempt));
            } else {
                lasting = Some(attempt);
            }
        }
    });
    assert!((12..40).contains(&refused), "{refused} dials in a minute");

    // A link that has lasted is replaced at once.
    links.handle(broken, reset(lasting.expect("a link after the repair")));
    let mut is_dialled = false;
    run(&mut links, broken, broken + ms(100), |_, _, effect| {
        is_dialled |= matches!(effect, Effect::Dial { key, .. } if key == "b:1");
    });
    assert!(is_dialled);
}
