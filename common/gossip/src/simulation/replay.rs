//! Replayed packets change nothing, whatever their sender and destination.

use rand::seq::SliceRandom;

use super::*;

/// Runs the simulation and records all packets in flight.
fn tapped(world: &mut World, time: Duration, received: &mut Vec<Vec<u8>>) {
    let end = world.now + time;
    while world.now < end {
        world.run(Duration::from_millis(1));
        received.extend(world.events.values().filter_map(|event| match event {
            Event::Packet(_, packet) | Event::ByTcp(_, _, packet) => Some(packet.clone()),
            Event::Exchange(..) => None,
        }));
    }
}

#[test]
fn replayed_packets_change_nothing() {
    for seed in 0..4 {
        let mut world = World::cluster(seed, 0.0, 5);
        let mut tape = Vec::new();
        // The recording includes events, a member that dies and one that leaves, and both returning
        // at another address.
        world.fire(addr(1), 1, "once");
        tapped(&mut world, s(1), &mut tape);
        world.nodes.remove(&addr(4));
        tapped(&mut world, s(10), &mut tape);
        assert_eq!(world.status(addr(0), "n4"), Some(Failed), "seed {seed}");
        world.start_at("n4", addr(44), 9000);
        assert_eq!(world.exchange(addr(44), addr(0)), Ok(()));
        world.fire(addr(2), 2, "twice");
        tapped(&mut world, s(10), &mut tape);
        world.assert_all_alive();
        let failures = world.failures.len();
        let received = world.received.clone();
        let tags = |world: &World| world.nodes[&addr(0)].members();
        let before = tags(&world);
        tape.sort_unstable();
        tape.dedup();
        assert!(tape.len() > 200, "seed {seed}: {} packets", tape.len());

        // Replays everything to every member, its own packets included, in random order over half a
        // minute.
        tape.shuffle(&mut world.rng);
        for part in tape.chunks(tape.len().div_ceil(30)) {
            for packet in part {
                for to in world.nodes.keys().copied().collect::<Vec<_>>() {
                    world.push(Duration::ZERO, Event::Packet(to, packet.clone()));
                }
            }
            world.run(s(1));
            assert_eq!(
                world.failures.len(),
                failures,
                "seed {seed}: {:?}",
                world.failures.last()
            );
            world.assert_all_alive();
        }
        world.run(s(30));
        world.assert_all_alive();
        assert_eq!(
            world.failures.len(),
            failures,
            "seed {seed}: {:?}",
            world.failures.last()
        );
        assert_eq!(
            world.received, received,
            "seed {seed}: an event was heard again"
        );
        let names = |all: &[causeway_proto::member::Member]| {
            all.iter()
                .map(|m| (m.name.clone(), m.addr, m.status))
                .collect::<BTreeSet<_>>()
        };
        assert_eq!(names(&tags(&world)).len(), names(&before).len());
    }
}
