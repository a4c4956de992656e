//! Failure detection: true and false positives, and detection times.

use std::sync::Arc;

use super::*;
use crate::wire::{Header, Item, Message, Packet, State, Update};

#[test]
fn a_join_is_complete_when_it_returns() {
    let mut world = World::new(1, 1.0);
    for i in 0..10 {
        world.start_at(&format!("n{i}"), addr(i), 1);
        if i > 0 {
            world.exchange(addr(i), addr(0)).unwrap();
            assert_eq!(world.nodes[&addr(i)].members().len(), usize::from(i) + 1);
            assert_eq!(world.nodes[&addr(0)].members().len(), usize::from(i) + 1);
        }
    }
}

/// Median and maximum time until all members know of a death.
fn detection(hosts_live: bool) -> (Duration, Duration) {
    let mut all = Vec::new();
    for seed in 0..24 {
        let n = [3, 5, 10, 30][seed as usize % 4];
        let mut world = World::cluster(seed, 0.01, n);
        world.hosts_live = hosts_live;
        world.assert_all_alive();
        let phase = world.rng.random_range(0..1000);
        world.run(Duration::from_millis(phase));
        world.nodes.remove(&addr(1));
        all.push(world.until("n1", Some(Failed), s(8)));
        world.run(s(10));
        let wrong: Vec<_> = world.failures.iter().filter(|f| f.2 != "n1").collect();
        assert!(wrong.is_empty(), "seed {seed}: {wrong:?}");
    }
    all.sort_unstable();
    println!("live hosts {hosts_live}: {all:?}");
    (all[all.len() / 2], all[all.len() - 1])
}

#[test]
fn a_killed_process_is_failed_everywhere_within_5_seconds() {
    let (median, longest) = detection(true);
    assert!(
        median < Duration::from_millis(3500) && longest < s(5),
        "{median:?} {longest:?}"
    );
}

#[test]
fn a_host_that_is_gone_is_failed_everywhere_in_about_6_seconds() {
    let (median, longest) = detection(false);
    assert!(
        median < Duration::from_millis(6500) && longest < s(8),
        "{median:?} {longest:?}"
    );
}

/// A hypervisor stops the kernel too, so no packet arrives and no connection is accepted.
#[test]
fn a_machine_that_stands_still_for_5_seconds_does_not_fail() {
    for seed in 0..24 {
        let mut world = World::cluster(seed, 0.01, [2, 3, 10, 30][seed as usize % 4]);
        let phase = world.rng.random_range(0..1000);
        world.run(Duration::from_millis(phase));
        world.paused.insert(addr(1), world.now + s(5));
        world.sides.insert(addr(1), 1);
        world.run(s(5));
        world.sides.clear();
        world.run(s(20));
        assert_eq!(world.failures, [], "seed {seed}");
    }
}

#[test]
fn a_member_that_announced_a_restart_has_time_to_return() {
    for seed in 0..12 {
        let mut world = World::cluster(seed, 0.01, [2, 3, 30][seed as usize % 3]);
        world.hosts_live = true;
        let tag = (crate::machine::RESTARTING_TAG.to_owned(), "1".to_owned());
        world
            .nodes
            .get_mut(&addr(1))
            .unwrap()
            .set_tags([tag].into());
        world.run(s(1));
        world.nodes.remove(&addr(1));
        world.run(s(14));
        assert!(
            world.failures.is_empty(),
            "seed {seed}: {:?}",
            world.failures
        );

        if seed % 2 == 0 {
            world.start_at("n1", addr(1), u64::from(u32::MAX));
            world.exchange(addr(1), addr(0)).unwrap();
            world.run(s(30));
            assert!(
                world.failures.is_empty(),
                "seed {seed}: {:?}",
                world.failures
            );
            // The announcement does not cover a later crash.
            world.nodes.remove(&addr(1));
        }
        world.until("n1", Some(Failed), s(8));
    }
}

#[test]
fn loss_makes_no_false_failure() {
    for seed in 0..6 {
        let mut world = World::cluster(seed, 0.2, 12);
        world.run(s(120));
        assert!(
            world.failures.is_empty(),
            "seed {seed}: {:?}",
            world.failures
        );
        world.assert_all_alive();
    }
}

/// An update may miss a member. If that probes the old generation of a restarted one, it must get
/// an answer.
#[test]
fn a_member_that_missed_a_new_generation_learns_it_by_probing_the_old_one() {
    let mut world = World::cluster(1, 0.0, 40);
    let id = |world: &World, n| world.nodes[&addr(n)].id().clone();
    let old = id(&world, 1);
    let by = id(&world, 0);
    let misses = id(&world, 2);
    let header = |message, from| {
        Header {
            message,
            from,
            incarnation: 0,
            to: old.clone(),
        }
        .encode()
    };
    let renew = Item::Renew {
        name: Arc::clone(&old.name),
        generation: old.generation,
    }
    .encode();
    let renew = [
        header(Message::Gossip, by),
        vec![0, 0],
        (renew.len() as u16).to_be_bytes().to_vec(),
        renew,
    ]
    .concat();
    world.sides.insert(addr(2), 1);
    world.push(Duration::ZERO, Event::Packet(addr(1), renew));
    world.run(s(2));
    world.sides.clear();

    let new = id(&world, 1);
    let known = |world: &World| {
        let members = world.nodes[&addr(2)].snapshot(world.now).members;
        members
            .iter()
            .find(|known| known.id.name == old.name)
            .map(|known| (*known.id).clone())
    };
    assert!(new.generation > old.generation);
    assert_eq!(known(&world), Some(old.clone()), "it missed the news");
    world.push(
        Duration::ZERO,
        Event::Packet(addr(1), header(Message::Ping(0), misses)),
    );
    world.run(Duration::from_millis(20));
    assert_eq!(known(&world), Some(new));

    // A sender that is not a member gets no answer: it may belong to another cluster that used this
    // address.
    let stranger = Id {
        name: "stranger".into(),
        generation: 1,
        addr: addr(99),
    };
    let node = world.nodes.get_mut(&addr(1)).unwrap();
    node.handle_packet(world.now, &header(Message::Ping(0), stranger))
        .unwrap();
    assert_eq!(node.poll_effect(), None);
}

/// A rack returns after a partition: its few members list many as failed that all others know to be
/// alive.
#[test]
fn few_that_were_cut_off_soon_list_all_again() {
    for seed in 0..2 {
        let mut world = World::cluster(seed, 0.01, 60);
        world.sides.extend([(addr(0), 1), (addr(1), 1)]);
        world.run(s(20));
        assert!(
            world.failures.iter().any(|(_, by, _)| *by == addr(0)),
            "seed {seed}"
        );
        world.sides.clear();
        world.run(s(15));
        world.assert_all_alive();
    }
}

#[test]
fn a_member_that_only_tcp_reaches_does_not_fail() {
    for seed in 0..5 {
        let mut world = World::cluster(seed, 0.0, 6);
        world.udp_blocked.insert(addr(2));
        world.run(s(120));
        assert!(
            world.failures.is_empty(),
            "seed {seed}: {:?}",
            world.failures
        );
        world.assert_all_alive();
    }
}

/// A firewall inside a datacenter: two segments without UDP between them.
#[test]
fn two_segments_that_only_tcp_links_hold_together() {
    for seed in 0..4 {
        let mut world = World::cluster(seed, 0.01, 10);
        for i in 0..10 {
            world.halls.insert(addr(i), (i % 2) as u8);
        }
        world.tcp_between_halls = true;
        world.run(s(120));
        assert!(
            world.failures.is_empty(),
            "seed {seed}: {:?}",
            world.failures
        );
        world.assert_all_alive();
        // Slower, but deaths, new tags and new members become known on the other side.
        world.nodes.remove(&addr(3));
        world.until("n3", Some(Failed), s(30));
        world.start_at("n3", addr(3), 9000);
        world.halls.insert(addr(3), 1);
        world.exchange(addr(3), addr(0)).unwrap();
        world.until("n3", Some(Alive), s(60));
        assert!(
            world.failures.iter().all(|f| f.2 == "n3"),
            "seed {seed}: {:?}",
            world.failures
        );
    }
}

#[test]
fn short_pauses_make_no_false_failure_and_the_paused_accuses_nobody() {
    for seed in 0..12 {
        let mut world = World::cluster(seed, 0.01, 7);
        for round in 0..10 {
            let pause = Duration::from_millis(world.rng.random_range(100..1500));
            world.paused.insert(addr(round % 7), world.now + pause);
            world.run(s(4));
        }
        assert!(
            world.failures.is_empty(),
            "seed {seed}: {:?}",
            world.failures
        );
        world.assert_all_alive();
    }
}

#[test]
fn a_long_pause_fails_and_comes_back_by_itself() {
    for seed in 0..20 {
        let mut world = World::cluster(seed, 0.01, 5);
        world.paused.insert(addr(3), world.now + s(20));
        world.until("n3", Some(Failed), s(8));
        world.run(s(20));
        world.until("n3", Some(Alive), s(40));
        let wrong: Vec<_> = world.failures.iter().filter(|f| f.2 != "n3").collect();
        assert!(wrong.is_empty(), "seed {seed}: {wrong:?}");
        world.assert_all_alive();
    }
}

#[test]
fn halves_of_a_partition_find_each_other_and_nobody_flaps() {
    for seed in 0..12 {
        let n = [2, 3, 6, 10][seed as usize % 4];
        let mut world = World::cluster(seed, 0.01, n);
        for i in 0..n / 2 {
            world.sides.insert(addr(i), 1);
        }
        world.run(s(60));
        assert_eq!(
            world.status(addr(0), &format!("n{}", n - 1)),
            Some(Failed),
            "seed {seed}"
        );
        assert_eq!(world.status(addr(n - 1), "n0"), Some(Failed), "seed {seed}");
        world.sides.clear();
        world.failures.clear();
        for i in 0..n {
            world.until(&format!("n{i}"), Some(Alive), s(120));
        }
        world.run(s(30));
        assert!(
            world.failures.is_empty(),
            "seed {seed}: {:?}",
            world.failures
        );
        world.assert_all_alive();
    }
}

/// Two halls of nodes with a round trip of 40 ms between them and 2 ms inside. The coordinates
/// distinguish near from far.
#[test]
fn round_trips_become_coordinates() {
    for (seed, loss) in [(1, 0.0), (2, 0.1), (3, 0.2)] {
        let mut world = World::new(seed, loss);
        world.between_halls = Duration::from_millis(20);
        for i in 0..12 {
            world.halls.insert(addr(i), (i % 2) as u8);
        }
        for i in 0..12 {
            world.start_at(&format!("n{i}"), addr(i), 1000 + u64::from(i));
            if i > 0 {
                assert_eq!(world.exchange(addr(i), addr(0)), Ok(()));
            }
        }

        world.run(s(240));
        world.assert_all_alive();
        let place = |i: u16| world.nodes[&addr(i)].coordinate().unwrap().clone();
        let mut wrong = Vec::new();
        for a in 0..12 {
            for b in 0..a {
                let rtt = vivaldi::distance(&place(a), &place(b)).unwrap();
                let truth = if a % 2 == b % 2 { 0.002 } else { 0.042 };
                assert_eq!(
                    rtt > 0.02,
                    truth > 0.02,
                    "seed {seed}: n{a} and n{b} are {rtt} s apart, not {truth}"
                );
                wrong.push((rtt - truth).abs());
            }
        }

        wrong.sort_by(f64::total_cmp);
        let median = wrong[wrong.len() / 2];
        println!(
            "seed {seed}, loss {loss}: median error {:.2} ms",
            median * 1000.0
        );
        assert!(median < 0.004, "seed {seed}: median error {median} s");
        assert!(
            world.nodes.values().all(|n| n.coordinate_resets() == 0),
            "seed {seed}"
        );
    }
}

#[test]
fn a_hundred_nodes_converge() {
    let mut world = World::cluster(5, 0.02, 100);
    world.run(s(30));
    world.assert_all_alive();
    world.nodes.remove(&addr(50));
    world.until("n50", Some(Failed), s(10));
    assert!(
        world.failures.iter().all(|f| f.2 == "n50"),
        "{:?}",
        world.failures
    );
}

#[test]
fn a_million_packets_of_garbage_change_nothing() {
    let mut world = World::cluster(6, 0.0, 3);
    let now = world.now;
    let mut samples = Vec::new();
    let node = world.nodes.get_mut(&addr(0)).unwrap();
    for _ in 0..5 {
        node.gossip();
        node.handle_timeout(now + s(1));
    }

    while let Some(effect) = node.poll_effect() {
        if let Effect::Send { packet, .. } = effect {
            samples.push(packet);
        }
    }
    assert!(!samples.is_empty());

    let mut rng = SmallRng::seed_from_u64(7);
    let node = world.nodes.get_mut(&addr(1)).unwrap();
    for i in 0..1_000_000 {
        let mut packet;
        if i % 10 == 0 {
            packet = samples[rng.random_range(0..samples.len())].clone();
            let at = rng.random_range(0..packet.len());
            packet[at] ^= 1 << rng.random_range(0..8);
        } else {
            packet = vec![0; rng.random_range(0..200)];
            rng.fill(&mut packet[..]);
        }
        let _ = node.handle_packet(now, &packet);
        while node.poll_effect().is_some() {}
    }
}

/// A machine that knows one other member, which never answers. Returns when that was declared
/// failed, the effects until then, and the health score.
fn alone_with_a_mute(jump_at: Duration, jump: Duration) -> (Duration, Vec<Effect>, u32) {
    let mut world = World::cluster(8, 0.0, 2);
    let start = world.now;
    let mut machine = world.nodes.remove(&addr(0)).unwrap();
    let mut now = start;
    let mut effects = Vec::new();
    let mut health = 0;
    let mut jumped = Duration::ZERO;
    while machine.members().iter().all(|m| m.status == Alive) {
        assert!(now < start + s(60));
        now += Duration::from_millis(10);
        if jumped.is_zero() && now >= start + jump_at {
            now += jump;
            jumped = jump;
        }
        machine.handle_timeout(now);
        health = health.max(machine.health());
        effects.extend(std::iter::from_fn(|| machine.poll_effect()));
    }
    (now - start - jumped, effects, health)
}

#[test]
fn a_probe_without_answer_is_tried_by_tcp() {
    let (_, effects, health) = alone_with_a_mute(s(50), Duration::ZERO);
    let first = effects.iter().find_map(|e| match e {
        Effect::ByTcp { to, packet } if *to == addr(1) => Some(packet),
        _ => None,
    });
    // An ordinary probe without updates. The challenge of a suspect contains an update, and follows
    // later.
    let first = first.unwrap();
    let packet = Packet::decode(first).unwrap();
    assert!(matches!(packet.header.message, Message::Ping(_)));
    assert!(first.ends_with(&[0, 0]), "{first:?}");
    assert_eq!(health, 0);
}

#[test]
fn time_in_which_we_did_not_run_does_not_count() {
    let (plain, _, _) = alone_with_a_mute(s(50), Duration::ZERO);
    // Frozen for ten seconds during a probe: the other member has at least its usual time.
    let (frozen, _, health) = alone_with_a_mute(Duration::from_millis(1200), s(10));
    assert!(frozen >= plain, "{frozen:?} {plain:?}");
    assert_eq!(health, 1);
}

/// A suspect can refute the suspicion only if it learns of it.
#[test]
fn a_suspect_is_notified() {
    let (_, effects, _) = alone_with_a_mute(s(50), Duration::ZERO);
    let tells = |packet: &[u8]| {
        let packet = Packet::decode(packet).unwrap();
        let first = packet.updates.first();
        first.is_some_and(|update| {
            update.state == State::Suspect
                && update.id.addr == addr(1)
                && *update.id == packet.header.to
        })
    };
    let udp = effects
        .iter()
        .any(|e| matches!(e, Effect::Send { packet, .. } if tells(packet)));
    let tcp = effects
        .iter()
        .any(|e| matches!(e, Effect::ByTcp { packet, .. } if tells(packet)));
    assert!(udp && tcp);
}

/// One machine knows a hundred others, none of which answers. Returns the time from the first probe
/// until its target is declared failed. `accused`: others suspect them as well.
fn respite(accused: bool) -> Duration {
    let mut now = s(1);
    let machine = |n: u16| {
        let id = Id {
            name: format!("n{n}").into(),
            generation: 7,
            addr: addr(n),
        };
        Machine::new(id, BTreeMap::new(), timing(), u64::from(n), s(1))
    };
    let mut one = machine(0);
    for n in 1..=100 {
        one.merge(now, &machine(n).snapshot(now));
    }

    if accused {
        let header = Header {
            message: Message::Gossip,
            from: machine(1).id().clone(),
            incarnation: 0,
            to: one.id().clone(),
        };
        let mut packet = [header.encode(), 99_u16.to_be_bytes().to_vec()].concat();
        for n in 2..=100 {
            let id = Arc::new(machine(n).id().clone());
            packet.extend(
                Update {
                    id,
                    incarnation: 0,
                    state: State::Suspect,
                    left: false,
                }
                .encode(),
            );
        }
        one.handle_packet(now, &packet).unwrap();
    }

    let mut probed = HashMap::new();
    loop {
        now += Duration::from_millis(10);
        one.handle_timeout(now);
        while let Some(effect) = one.poll_effect() {
            match effect {
                Effect::Send { to, packet } if to != addr(1) => {
                    if matches!(
                        Packet::decode(&packet).unwrap().header.message,
                        Message::Ping(1..)
                    ) {
                        probed.entry(to).or_insert(now);
                    }
                }
                Effect::Changed(name) if one.listed(&name) == Some(Failed) => {
                    if let Some(at) = one
                        .member(&name)
                        .and_then(|member| probed.get(&member.addr))
                    {
                        return now - *at;
                    }
                }
                _ => {}
            }
        }
        assert!(now < s(20));
    }
}

#[test]
fn a_suspect_in_a_large_pool_has_more_time_even_if_others_accuse_it() {
    for accused in [false, true] {
        let time = respite(accused);
        assert!(time > s(7) && time < s(8), "{accused}: {time:?}");
    }
}
