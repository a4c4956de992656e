//! User events reach all live members once.

use super::*;

impl World {
    pub(super) fn fire(&mut self, at: SocketAddr, id: u128, name: &str) {
        let event = crate::Event {
            id,
            name: name.into(),
            payload: vec![7; 300],
            version: 1,
            ..Default::default()
        };
        let now = self.now;
        self.nodes.get_mut(&at).unwrap().fire(now, event).unwrap();
        self.effects(at);
    }

    fn assert_received(&self, n: u16, expected: &[&str]) {
        let mut received = self.received.get(&addr(n)).cloned().unwrap_or_default();
        received.sort();
        assert_eq!(received, expected, "seed {}: n{n}", self.seed);
    }
}

#[test]
fn every_live_member_receives_an_event_once() {
    for seed in 0..3 {
        // With so much packet loss some members miss an event, and get it in a state exchange.
        let mut world = World::cluster(seed, 0.3, 15);
        world.nodes.remove(&addr(14));
        // Two servers fire the same event, and a third one fires many.
        world.fire(addr(1), 1, "twice");
        world.fire(addr(2), 1, "twice");
        for i in 0..20 {
            world.fire(addr(3), 100 + i, &format!("many-{i:02}"));
        }

        world.run(s(120));
        let mut all: Vec<String> = (0..20).map(|i| format!("many-{i:02}")).collect();
        all.push("twice".to_owned());
        let all: Vec<&str> = all.iter().map(String::as_str).collect();
        for n in 0..14 {
            world.assert_received(n, &all);
        }

        // A member that joins later does not get the event, and does not fire with an outdated
        // Lamport time.
        world.start_at("late", addr(40), 9000);
        assert_eq!(world.exchange(addr(40), addr(5)), Ok(()));
        world.run(s(5));
        world.assert_received(40, &[]);
        world.received.clear();
        world.fire(addr(40), 2, "by the late one");
        world.run(s(120));
        for n in (0..14).chain([40]) {
            world.assert_received(n, &["by the late one"]);
        }
    }
}

#[test]
fn a_flood_of_events_is_bounded_and_nobody_fails_by_it() {
    let mut world = World::cluster(3, 0.0, 5);
    for round in 0..5_u128 {
        for i in 0..400 {
            world.fire(addr(1), 1 + round * 400 + i, "flood");
        }
        let backlog = world.nodes[&addr(1)].backlog();
        assert!(backlog <= 300, "{backlog}");
        world.run(Duration::from_millis(200));
    }
    world.run(s(90));
    world.assert_all_alive();
    assert_eq!(world.received[&addr(1)].len(), 2000);
    assert!(world.nodes.values().all(|n| n.backlog() == 0));
    world.fire(addr(2), u128::MAX, "after");
    world.run(s(5));
    for n in 0..5 {
        assert_eq!(
            world.received[&addr(n)]
                .iter()
                .filter(|name| *name == "after")
                .count(),
            1
        );
    }
}

#[test]
fn a_partitioned_member_receives_an_event_later_and_a_restarted_one_does_not() {
    let mut world = World::cluster(12, 0.0, 6);
    for n in 4..6 {
        world.sides.insert(addr(n), 1);
    }
    world.run(s(2));
    world.fire(addr(1), 1, "here");
    world.fire(addr(5), 2, "over there");
    world.run(s(20));
    world.assert_received(0, &["here"]);
    world.assert_received(4, &["over there"]);
    world.sides.clear();
    world.nodes.remove(&addr(2));
    world.received.remove(&addr(2));
    world.start_at("n2", addr(2), 5000);
    assert_eq!(world.exchange(addr(2), addr(0)), Ok(()));
    world.run(s(120));
    for n in [0, 1, 3, 4, 5] {
        world.assert_received(n, &["here", "over there"]);
    }
    let restarted = world.received.get(&addr(2)).cloned().unwrap_or_default();
    assert!(!restarted.contains(&"here".to_owned()), "{restarted:?}");
}
