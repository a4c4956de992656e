//! Names and their holders: joining, leaving, returning at another address, and conflicts.

use super::*;

#[test]
fn a_leaving_member_is_left_everywhere_and_never_failed() {
    for seed in 0..20 {
        let mut world = World::cluster(seed, 0.05, 8);
        world.nodes.get_mut(&addr(4)).unwrap().begin_leave();
        world.effects(addr(4));
        world.run(Duration::from_millis(300));
        world.nodes.get_mut(&addr(4)).unwrap().leave();
        for _ in 0..6 {
            world.effects(addr(4));
            world.run(Duration::from_millis(50));
            world.nodes.get_mut(&addr(4)).unwrap().gossip();
        }

        world.effects(addr(4));
        world.nodes.remove(&addr(4));
        let took = world.until("n4", Some(Left), s(5));
        assert!(took < s(3), "seed {seed}: {took:?}");
        world.run(s(90));
        assert!(
            world.failures.is_empty(),
            "seed {seed}: {:?}",
            world.failures
        );
        world.until("n4", Some(Left), s(1));

        // It may return.
        world.start_at("n4", addr(4), 5000);
        world.exchange(addr(4), addr(1)).unwrap();
        world.until("n4", Some(Alive), s(3));
        world.run(s(3));
        world.assert_all_alive();
    }
}

#[test]
fn a_restart_is_known_at_once_under_its_new_address_and_tags() {
    for seed in 0..20 {
        let mut world = World::cluster(seed, 0.02, 6);
        // Returns under its name before its failure is detected, also with a clock that was set
        // back.
        let generation = if seed % 2 == 0 { 9000 } else { 3 };
        world.nodes.remove(&addr(2));
        world.start_at("n2", addr(77), generation);
        world.exchange(addr(77), addr(0)).unwrap();
        world.run(s(3));
        for at in world.nodes.keys() {
            let node = world.nodes[at].member("n2").unwrap();
            assert_eq!(
                (node.addr, node.status),
                (addr(77), Alive),
                "seed {seed} at {at}"
            );
        }
        world.assert_all_alive();
        world.run(s(60));
        world.assert_all_alive();
    }
}

#[test]
fn of_two_with_one_name_the_first_stays() {
    let mut world = World::cluster(1, 0.0, 4);
    world.start_at("n2", addr(50), 9000);
    for seed in [0, 1, 2] {
        let refused = world.exchange(addr(50), addr(seed)).unwrap_err();
        assert!(refused.contains("10.0.0.2"), "{refused}");
    }
    world.run(s(60));
    world.nodes.remove(&addr(50));
    assert!(world.failures.is_empty(), "{:?}", world.failures);
    world.assert_all_alive();
}

#[test]
fn of_two_with_one_node_id_the_first_stays_while_it_lives() {
    let mut world = World::cluster(1, 0.0, 4);
    let tags: BTreeMap<_, _> = [("id".to_owned(), "one".to_owned())].into();
    world
        .nodes
        .get_mut(&addr(2))
        .unwrap()
        .set_tags(tags.clone());
    world.effects(addr(2));
    world.run(s(3));
    world.start_at("new", addr(50), 9000);
    world
        .nodes
        .get_mut(&addr(50))
        .unwrap()
        .set_tags(tags.clone());
    for i in 0..4 {
        assert_eq!(
            world.exchange(addr(50), addr(i)),
            Err("the ID of n2".to_owned())
        );
    }
    assert_eq!(world.nodes[&addr(0)].members().len(), 4);
    // Accepted under its new name once the old one is dead.
    world.nodes.remove(&addr(50));
    world.nodes.remove(&addr(2));
    world.until("n2", Some(Failed), s(10));
    world.start_at("new", addr(50), 9001);
    world.nodes.get_mut(&addr(50)).unwrap().set_tags(tags);
    assert_eq!(world.exchange(addr(50), addr(0)), Ok(()));
    world.until("new", Some(Alive), s(5));
}

#[test]
fn two_with_one_name_that_meet_late_end_as_one() {
    for seed in 0..5 {
        let mut world = World::cluster(seed, 0.0, 3);
        for (name, i, generation) in [("x", 20, 9000), ("y", 21, 1), ("z", 22, 1)] {
            world.start_at(name, addr(i), generation);
            world.exchange(addr(i), addr(20)).unwrap();
        }
        world.start_at("x", addr(30), 8000);
        world.exchange(addr(30), addr(0)).unwrap();
        world.run(s(5));
        world.exchange(addr(21), addr(1)).unwrap();

        // They learn of each other when two members that know them exchange states: usually within
        // a minute, depending on chance.
        while !world.nodes[&addr(20)].is_silent() {
            assert!(
                world.now < s(1800),
                "seed {seed}: the younger one does not give up"
            );
            world.run(s(1));
        }
        world.run(s(60));
        assert!(
            !world.nodes[&addr(30)].is_silent(),
            "seed {seed}: the older one stays"
        );
        let node = world.nodes[&addr(21)].member("x").unwrap();
        assert_eq!((node.addr, node.status), (addr(30), Alive), "seed {seed}");
    }
}

#[test]
fn tags_spread() {
    for seed in 0..5 {
        let mut world = World::cluster(seed, 0.1, 10);
        let tags: BTreeMap<_, _> = [("at".to_owned(), "elsewhere".to_owned())].into();
        world.nodes.get_mut(&addr(3)).unwrap().set_tags(tags);
        world.effects(addr(3));
        world.run(s(3));
        for node in world.nodes.values() {
            let member = node.member("n3").unwrap();
            assert_eq!(member.tag("at"), "elsewhere", "seed {seed}");
        }
    }
}

#[test]
fn force_leave_marks_and_prunes_the_dead_and_spares_the_living() {
    let mut world = World::cluster(3, 0.0, 5);
    let now = world.now;
    let node = world.nodes.get_mut(&addr(0)).unwrap();
    assert_eq!(
        node.force_leave(now, "nobody", false),
        Err(ForceLeaveError::Unknown("nobody".to_owned()))
    );
    assert!(matches!(
        node.force_leave(now, "n0", false),
        Err(ForceLeaveError::Itself(_))
    ));
    assert_eq!(node.force_leave(now, "n1", false), Ok(()));
    world.run(s(2));
    world.assert_all_alive();
    world.nodes.remove(&addr(1));
    world.until("n1", Some(Failed), s(8));

    let now = world.now;
    world
        .nodes
        .get_mut(&addr(0))
        .unwrap()
        .force_leave(now, "n1", false)
        .unwrap();
    world.effects(addr(0));
    world.until("n1", Some(Left), s(3));
    let now = world.now;
    world
        .nodes
        .get_mut(&addr(2))
        .unwrap()
        .force_leave(now, "n1", true)
        .unwrap();
    world.effects(addr(2));
    world.until("n1", None, s(3));
    world.run(s(120));
    world.until("n1", None, s(1));
}

#[test]
fn failed_members_are_forgotten_in_the_end() {
    let mut world = World::cluster(4, 0.0, 3);
    world.nodes.remove(&addr(1));
    world.until("n1", Some(Failed), s(8));
    // Simulating days would take long, so the clock jumps.
    world.run(s(60));
    world.until("n1", Some(Failed), s(1));
    world.now += s(72 * 3600);
    world.run(s(5));
    world.until("n1", None, s(5));
    world.run(s(120));
    world.until("n1", None, s(1));
}

#[test]
fn a_node_of_another_datacenter_is_refused_with_the_reason() {
    let mut world = World::cluster(9, 0.0, 1);
    let in_dc =
        |dc: &str| -> BTreeMap<String, String> { [("dc".to_owned(), dc.to_owned())].into() };
    world.start_at("m0", addr(9), 1);
    world
        .nodes
        .get_mut(&addr(0))
        .unwrap()
        .set_tags(in_dc("dc1"));
    world
        .nodes
        .get_mut(&addr(9))
        .unwrap()
        .set_tags(in_dc("dc2"));
    assert_eq!(world.exchange(addr(9), addr(0)), Err("dc2".to_owned()));
    assert_eq!(world.nodes[&addr(0)].members().len(), 1);
}

/// A pruned member that rejoins does not learn of its earlier generation. With a clock that is
/// behind, it must not approach that generation one step at a time, notifying all members each
/// time.
#[test]
fn a_pruned_member_comes_back_with_a_clock_that_is_behind() {
    for behind in [10, 1000, 3_600_000] {
        let mut world = World::new(1, 0.0);
        for i in 0..5 {
            world.start_at(&format!("n{i}"), addr(i), 10_000_000);
            if i > 0 {
                world.exchange(addr(i), addr(0)).unwrap();
            }
        }

        world.run(s(5));
        world.nodes.remove(&addr(4));
        world.until("n4", Some(Failed), s(10));
        let now = world.now;
        world
            .nodes
            .get_mut(&addr(0))
            .unwrap()
            .force_leave(now, "n4", true)
            .unwrap();
        world.effects(addr(0));
        world.run(s(5));
        world.start_at("n4", addr(44), 10_000_000 - behind);
        world.exchange(addr(44), addr(0)).unwrap();

        let before = world.counter;
        world.until("n4", Some(Alive), s(3));
        world.run(s(3));
        assert!(
            world.counter - before < 1500,
            "{behind} ms: {} packets",
            world.counter - before
        );
        let now = world.nodes[&addr(1)].member("n4").unwrap();
        assert_eq!(
            (now.addr, now.tag("at")),
            (addr(44), "10.0.0.44:8301"),
            "its tags are those of this life"
        );
    }
}

/// Names that have been down for long are evicted. A member that finds no room in the meantime is
/// not told that it is dead.
#[test]
fn a_table_full_of_names_that_are_gone() {
    use crate::wire::{Frame, MAX_MEMBERS, MemberSnapshot, Snapshot, State};
    let mut world = World::cluster(3, 0.0, 2);
    let gone = |n: u32| MemberSnapshot {
        id: std::sync::Arc::new(Id {
            name: format!("gone-{n}").into(),
            generation: 5,
            addr: addr(999),
        }),
        incarnation: 0,
        state: State::Down,
        forced: false,
        age: 60 + n,
        record: None,
    };
    let members = (0..MAX_MEMBERS).map(gone).collect();
    let from = Id {
        name: "gone-0".into(),
        generation: 5,
        addr: addr(999),
    };
    let full = Snapshot {
        from,
        members,
        clock: 0,
        events: Vec::new(),
    };
    for i in 0..2 {
        let now = world.now;
        let node = world.nodes.get_mut(&addr(i)).unwrap();
        node.merge(now, &full);
        while node.poll_effect().is_some() {}
        assert!(
            Frame::decode(&Frame::State(node.snapshot(now)).encode()).is_ok(),
            "others can read what it knows"
        );
    }

    world.start_at("new", addr(50), 2000);
    let known = world.nodes[&addr(0)].snapshot(world.now);
    let members = known
        .members
        .iter()
        .filter(|known| known.state == State::Alive)
        .cloned()
        .collect();
    let now = world.now;
    world
        .nodes
        .get_mut(&addr(50))
        .unwrap()
        .merge(now, &Snapshot { members, ..known });
    let before = world.counter;
    world.run(s(2));
    assert!(
        world.counter - before < 2000,
        "{} packets",
        world.counter - before
    );
    world.run(s(60));
    world.exchange(addr(50), addr(0)).unwrap();
    world.until("new", Some(Alive), s(3));
}
