//! The choice between direct and relayed links.

use std::collections::BTreeSet;
use std::time::Duration;

use causeway_gateway::simulation::{Disk, World};
use causeway_proto::federation::v1::{GatewayState, GatewayStatus};

use super::{CONVERGENCE_TIMEOUT, all_reachable, at_rest, expect, hub, is_connected, seeds, wait};

fn status(world: &World, at: usize, about: usize) -> GatewayStatus {
    world.gateways[at]
        .status(&world.gateways[about].plan.datacenter)
        .unwrap()
}

fn relayed_links(world: &World, from: usize, to: usize) -> usize {
    status(world, from, to)
        .links
        .iter()
        .filter(|link| link.transport == "relay")
        .count()
}

fn assert_answers(world: &mut World, from: usize, to: usize) {
    let name = world.gateways[to].plan.datacenter.clone();
    assert_eq!(world.call(from, &name), Ok(to), "{}", world.at());
}

#[test]
fn datacenters_that_a_third_has_introduced_do_without_it() {
    let mut world = at_rest(1, all_reachable(3), BTreeSet::new());
    world.kill(0, None);
    expect(&mut world, "its death", CONVERGENCE_TIMEOUT, |w| {
        w.gateways_reaching(0).is_empty()
    });
    assert_answers(&mut world, 1, 2);
    assert_answers(&mut world, 2, 1);
}

/// Only the hub's file has the signature: the gateway that made it is down, and no other was there.
#[test]
fn a_restarted_hub_still_tells_of_a_datacenter_that_is_down() {
    let mut plans = hub(3, 1);
    let late = plans.pop().unwrap();
    let mut world = at_rest(1, plans, BTreeSet::new());
    world.kill(1, None);
    world.kill(0, Some(Duration::from_secs(1)));
    wait(&mut world, 5);

    let late = world.add(late, Disk::default());
    expect(&mut world, "the news", CONVERGENCE_TIMEOUT, |w| {
        let directory = w.gateways[late].directory();
        directory
            .proof("dc01", &w.gateways[1].plan.gateway)
            .is_some()
    });
    assert_eq!(status(&world, late, 1).state(), GatewayState::Unreachable);
}

/// Both ends dial the link at once.
#[test]
fn each_pair_of_spokes_keeps_one_link_which_shows_the_whole_round_trip() {
    for seed in seeds(3) {
        let mut world = at_rest(seed, hub(6, 1), BTreeSet::new());
        for from in 1..6 {
            for to in (1..6).filter(|to| *to != from) {
                assert_answers(&mut world, from, to);
                assert_eq!(relayed_links(&world, from, to), 1, "{}", world.at());
                let shown = status(&world, from, to);
                assert_eq!(shown.path, "relay via dc00");
                let least = (world.delays[from][0] + world.delays[0][to]) * 2;
                assert!(u128::from(shown.rtt_us) >= least.as_micros(), "{shown:?}");
            }
        }
    }
}

/// A surplus link would be closed after a second.
#[test]
fn relayed_links_to_a_datacenter_with_several_gateways_last() {
    let mut plans = hub(5, 1);
    for (plan, name) in plans[2..].iter_mut().zip(["a", "b", "c"]) {
        (plan.datacenter, plan.gateway) = ("dc02".into(), name.into());
    }
    let mut world = at_rest(1, plans, BTreeSet::new());
    let links = status(&world, 1, 2).links;
    for i in 2..5 {
        let name = &world.gateways[i].plan.gateway;
        assert!(
            links
                .iter()
                .any(|link| link.gateway == *name && link.state == "up" && link.age_ms >= 30_000),
            "{links:?}"
        );
        assert_answers(&mut world, i, 1);
    }
    world.call(1, "dc02").unwrap();
}

#[test]
fn a_direct_link_replaces_the_relayed_one_after_each_cut() {
    for transport in ["quic", "tcp"] {
        let mut world = at_rest(1, all_reachable(3), BTreeSet::new());
        if transport == "tcp" {
            world.block_udp(1, 2, Duration::from_secs(600));
        }
        for _ in 0..2 {
            world.cut(1, 2, Duration::from_secs(20));
            wait(&mut world, 19);
            assert_eq!(status(&world, 1, 2).path, "relay via dc00");
            assert_answers(&mut world, 1, 2);

            expect(&mut world, transport, Duration::from_secs(4), |w| {
                status(w, 1, 2).path == transport
            });
            assert_answers(&mut world, 1, 2);
            expect(
                &mut world,
                "the relayed link closes",
                CONVERGENCE_TIMEOUT,
                |w| relayed_links(w, 1, 2) + relayed_links(w, 2, 1) == 0,
            );
        }
    }
}

#[test]
fn all_are_back_after_the_hub_is_killed_and_restarted() {
    let mut world = at_rest(1, hub(17, 1), BTreeSet::new());
    world.kill(0, None);
    world.revive(0);
    expect(
        &mut world,
        "all are back",
        CONVERGENCE_TIMEOUT,
        is_connected,
    );
    assert_answers(&mut world, 16, 0);
}
