//! Each option of `gossip_lan` has its effect on a machine that knows twenty members, none of which
//! answers.

use super::*;
use crate::wire::{Item, Message, Packet};

/// Activity of a machine in its first ten seconds.
#[derive(Debug)]
struct Activity {
    pings: usize,
    /// Gossip rounds, and members contacted in each.
    rounds: usize,
    recipients: usize,
    /// Time from a probe until its fallback to TCP.
    otherwise: Duration,
    /// Time from a probe until its target is declared failed.
    failed: Duration,
    /// Transmissions of its own record.
    sent: usize,
}

fn watch(timing: Timing) -> Activity {
    let machine = |n: u16, timing: &Timing| {
        let id = Id {
            name: format!("n{n}").into(),
            generation: 7,
            addr: addr(n),
        };
        Machine::new(
            id,
            BTreeMap::new(),
            timing.clone(),
            u64::from(n),
            Duration::ZERO,
        )
    };
    let mut one = machine(0, &timing);
    for n in 1..=20 {
        one.merge(
            Duration::ZERO,
            &machine(n, &timing).snapshot(Duration::ZERO),
        );
    }

    one.set_tags([("new".to_owned(), "tag".to_owned())].into());
    let (mut probed, mut gossip) = (HashMap::new(), BTreeMap::<Duration, usize>::new());
    let mut otherwise = None;
    let mut failed = None;
    let mut sent = 0;
    let mut pings = 0;
    let mut now = Duration::ZERO;

    while now < s(14) {
        now += Duration::from_millis(5);
        one.handle_timeout(now);
        while let Some(effect) = one.poll_effect() {
            match effect {
                Effect::Send { to, packet } => {
                    let packet = Packet::decode(&packet).unwrap();
                    let ours =
                        |item: &Item| matches!(item, Item::Record(record) if *record.name == *"n0");
                    sent += packet.items.iter().filter(|item| ours(item)).count();
                    match packet.header.message {
                        Message::Ping(1..) => {
                            pings += usize::from(now <= s(10));
                            probed.entry(to).or_insert(now);
                        }
                        Message::Gossip => *gossip.entry(now).or_default() += 1,
                        _ => {}
                    }
                }
                Effect::ByTcp { to, .. } => {
                    otherwise = otherwise.or(probed.get(&to).map(|at| now - *at))
                }
                Effect::Changed(name) if one.listed(&name) == Some(Failed) => {
                    let member = one.member(&name).unwrap();
                    failed = failed.or(probed.get(&member.addr).map(|at| now - *at));
                }
                _ => {}
            }
        }
    }

    let recipients = *gossip.values().next().unwrap();
    let otherwise = otherwise.unwrap();
    let failed = failed.unwrap();
    Activity {
        pings,
        rounds: gossip.len(),
        recipients,
        otherwise,
        failed,
        sent,
    }
}

#[test]
fn each_timing_key_does_what_it_says() {
    let ms = Duration::from_millis;
    let plain = watch(timing());
    assert!(
        (9..=10).contains(&plain.pings) && plain.recipients == 3 && plain.sent == 12,
        "{plain:?}"
    );
    // Up to the time step of this simulation.
    let near = |a: Duration, b: Duration| a.abs_diff(b) <= ms(10);
    assert!(
        near(plain.otherwise, ms(500)) && near(plain.failed, ms(5500)),
        "{plain:?}"
    );
    let slow = watch(Timing {
        probe_interval: s(2),
        ..timing()
    });
    assert!(
        (4..=5).contains(&slow.pings) && near(slow.failed, ms(2000 + 4 * 2000 + 500)),
        "{slow:?}"
    );
    let patient = watch(Timing {
        probe_timeout: ms(800),
        ..timing()
    });
    assert!(
        near(patient.otherwise, ms(800)) && near(patient.failed, ms(1000 + 4 * 1000 + 800)),
        "{patient:?}"
    );
    let rare = watch(Timing {
        gossip_interval: s(1),
        ..timing()
    });
    assert!(rare.rounds * 2 < plain.rounds, "{rare:?} {plain:?}");
    let many = watch(Timing {
        gossip_nodes: 6,
        ..timing()
    });
    assert_eq!(many.recipients, 6);
    let lenient = watch(Timing {
        suspicion_mult: 8,
        ..timing()
    });
    assert!(
        near(lenient.failed, ms(1000 + 8 * 1000 + 500)),
        "{lenient:?}"
    );
    let often = watch(Timing {
        retransmit_mult: 10,
        ..timing()
    });
    assert_eq!(
        often.sent, 30,
        "ten times one more than the logarithm of so many"
    );
}
