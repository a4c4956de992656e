//! Simulates federations in virtual time, by seed: the real control loop of every gateway, on a
//! network that delays, drops and reorders packets, and breaks. [`causeway_gateway::simulation`]
//! says which parts are models.
//!
//! `SEED=7` runs one seed, `SEEDS=5000` that many from `SEED` on. A failure names its seed.
#![allow(
    clippy::disallowed_methods,
    reason = "reads SEED and SEEDS, and says how long it took"
)]

mod paths;

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use causeway_gateway::link::{IDLE_TIMEOUT, STANDING_LINKS};
use causeway_gateway::simulation::{Cost, MAX_CLOCK_ERROR_MS, Plan, World};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

/// Time after the last fault within which all datacenters know each other.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(20);
/// A refusal is reported for a minute, and its name stays disputed for another.
const DISPUTE_TIMEOUT: Duration = Duration::from_secs(130);
/// Time within which all datacenters know that one died.
const FAILURE_DETECTION_TIMEOUT: Duration = Duration::from_secs(3);

fn plan(i: usize, peers: &[usize], dialable: bool) -> Plan {
    Plan {
        datacenter: format!("dc{i:02}"),
        gateway: "g".into(),
        rebuilds: 0,
        peers: peers.iter().map(usize::to_string).collect(),
        addresses: if dialable {
            vec![i.to_string()]
        } else {
            Vec::new()
        },
    }
}

/// Datacenters that only dial out, and one or two hubs that they dial.
fn hub(datacenters: usize, hubs: usize) -> Vec<Plan> {
    let all: Vec<usize> = (0..hubs).collect();
    (0..datacenters)
        .map(|i| {
            if i < hubs {
                plan(i, &all[..i], true)
            } else {
                plan(i, &all, false)
            }
        })
        .collect()
}

/// A random connected graph, dense or sparse, with walls between datacenters without an edge.
fn random(rng: &mut StdRng, datacenters: usize) -> (Vec<Plan>, BTreeSet<(usize, usize)>) {
    let mut walls = BTreeSet::new();
    let density = rng.random_range(0.0..1.0);
    let mut plans = Vec::new();
    for i in 0..datacenters {
        let parent = if i == 0 { 0 } else { rng.random_range(0..i) };
        let mut peers = Vec::new();
        for j in 0..i {
            if j == parent {
                peers.push(j);
            } else if !rng.random_bool(density) {
                walls.insert((j, i));
            }
        }
        plans.push(plan(i, &peers, rng.random_bool(0.7) || i == 0));
    }

    // Configured peers must have an address.
    for i in 0..datacenters {
        let dialled = plans.iter().any(|p| p.peers.contains(&i.to_string()));
        if dialled && plans[i].addresses.is_empty() {
            plans[i].addresses.push(i.to_string());
        }
    }
    (plans, walls)
}

fn settle(world: &mut World, within: Duration, when: &str) -> Duration {
    let began = world.now;
    let mut reason = None;
    let done = world.run(within, |w| {
        w.check_circles();
        reason = w.unsettled();
        reason.is_none()
    });
    assert!(
        done,
        "{}: not settled {within:?} after {when}: {}",
        world.at(),
        reason.unwrap_or_default()
    );
    world.now - began
}

fn fault(world: &mut World) {
    let n = world.gateways.len();
    let i = world.rng.random_range(0..n);
    let j = (i + world.rng.random_range(1..n)) % n;
    let mut time = |from: u64, to: u64| Duration::from_millis(world.rng.random_range(from..to));
    let short = time(200, 4000);
    let long = time(500, 12_000);

    match world.rng.random_range(0..16) {
        0 | 1 => world.kill(i, Some(short)),
        2 => world.kill(i, Some(long)),
        3 => world.stop(i, false, Some(short)),
        4 => world.stop(i, true, Some(short)),
        5 | 6 => world.cut(i, j, long),
        7 => world.block_udp(i, j, long),
        8 => world.storm(short),
        9 => {
            // Cuts off a whole datacenter.
            for other in (0..n).filter(|o| *o != i) {
                world.cut(i, other, short);
            }
        }
        10 if world.runs(i) => {
            let servers = world.rng.random_range(0..4);
            world.list_members(i, servers);
        }
        // Stops a process, which then continues as if nothing had happened.
        11 => world.pause(i, long),
        12 if world.runs(i) => world.renew_certificate(i),
        // The datacenter returns empty, and so with a new identity.
        13 => {
            world.kill(i, Some(short));
            world.gateways[i].plan.rebuilds += 1;
            world.gateways[i].disk.wipe();
        }
        // It returns from a backup that has its first identity.
        14 => {
            world.kill(i, Some(short));
            world.gateways[i].plan.rebuilds = 0;
        }
        // Lets the wall clock jump. Later incarnations have other numbers; nothing else may depend
        // on it.
        _ => {
            let error = world
                .rng
                .random_range(-MAX_CLOCK_ERROR_MS..MAX_CLOCK_ERROR_MS);
            world.gateways[i].set_clock(error);
        }
    }
}

/// Result of a seed.
struct SeedSummary {
    first: Duration,
    last: Duration,
    events: u64,
}

fn weather(seed: u64) -> SeedSummary {
    let mut rng = StdRng::seed_from_u64(seed ^ 0x5eed);
    let datacenters = rng.random_range(3..=9);
    let (plans, walls) = match seed % 4 {
        0 => (hub(datacenters, 1), BTreeSet::new()),
        1 => (hub(datacenters, 2), BTreeSet::new()),
        _ => random(&mut rng, datacenters),
    };
    run(
        seed,
        plans,
        walls,
        Duration::from_secs(rng.random_range(5..30)),
    )
}

fn run(
    seed: u64,
    plans: Vec<Plan>,
    walls: BTreeSet<(usize, usize)>,
    faults: Duration,
) -> SeedSummary {
    let mut world = World::new(seed, plans, walls);
    let first = settle(&mut world, CONVERGENCE_TIMEOUT, "the start");
    let mut next = world.now;
    world.run(faults, |w| {
        if w.now >= next {
            next = w.now + Duration::from_millis(w.rng.random_range(100..3000));
            fault(w);
        }
        w.check_circles();
        false
    });

    world.heal_all();
    let last = settle(&mut world, CONVERGENCE_TIMEOUT, "the last fault");
    // Connections broken by a fault may time out only now.
    let quiet = |w: &mut World| {
        w.check_circles();
        false
    };
    world.run(Duration::from_secs(8), quiet);
    settle(
        &mut world,
        CONVERGENCE_TIMEOUT,
        "what was broken was given up",
    );

    world.run(Duration::from_secs(3), quiet);
    assert_eq!(
        world.unsettled(),
        None,
        "{}: it did not stay settled",
        world.at()
    );
    assert_gossip_ends(&mut world);
    SeedSummary {
        first,
        last,
        events: world.count,
    }
}

/// Checks that no record changes without a cause. Lost packets are one, because they change round
/// trips. So is the dispute about the name of a rebuilt datacenter, which has to end.
fn assert_gossip_ends(world: &mut World) {
    world.loss = 0.0;
    world.run(Duration::from_secs(5), |_| false);
    let has_ended = world.run(DISPUTE_TIMEOUT, |world| {
        let mut records = world.gateways.iter().map(|it| it.directory().own());
        records.all(|it| it.contested.is_empty() && it.claims.is_empty() && it.question == 0)
    });
    assert!(has_ended, "{}: a name stays disputed", world.at());
    settle(world, CONVERGENCE_TIMEOUT, "the last dispute");

    let before = world.gateways[0].directory().all_records();
    world.run(Duration::from_secs(3), |_| false);
    let mut news = world.gateways[0].directory().all_records();
    assert_eq!(news.len(), before.len(), "{}", world.at());
    news.retain(|record| !before.contains(record));
    assert_eq!(news, [], "{}: news without a cause", world.at());
}

fn number(name: &str) -> Option<u64> {
    std::env::var(name).ok()?.parse().ok()
}

fn seeds(usual: u64) -> std::ops::Range<u64> {
    let (first, count) = number("SEED").map_or((0, usual), |seed| (seed, 1));
    first..first + number("SEEDS").unwrap_or(count)
}

#[test]
fn a_rebuilt_datacenter_whose_clock_is_behind_replaces_its_old_record() {
    for seed in seeds(3) {
        let mut world = World::new(seed, hub(3, 1), BTreeSet::new());
        let rebuilt = (seed % 3) as usize;
        for error_ms in [MAX_CLOCK_ERROR_MS, -MAX_CLOCK_ERROR_MS] {
            world.kill(rebuilt, Some(Duration::from_secs(1)));
            world.gateways[rebuilt].plan.rebuilds += 1;
            world.gateways[rebuilt].disk.wipe();
            world.gateways[rebuilt].set_clock(error_ms);
            assert!(world.run(CONVERGENCE_TIMEOUT, |world| world.runs(rebuilt)));
            settle(&mut world, CONVERGENCE_TIMEOUT, "the loss of a disk");
            // The next loss comes after every dispute about the name has ended.
            world.run(Duration::from_secs(90), |_| false);
        }
    }
}

#[test]
fn after_any_weather_everyone_knows_everyone() {
    let began = Instant::now();
    let mut first = Duration::ZERO;
    let mut last = Duration::ZERO;
    let mut events = 0;
    let mut n = 0;
    for seed in seeds(16) {
        let summary = weather(seed);
        first = first.max(summary.first);
        last = last.max(summary.last);
        events += summary.events;
        n += 1;
    }
    println!(
        "{n} seeds, {events} happenings in {:?}: settled within {first:?} of the start, {last:?} of the last fault",
        began.elapsed()
    );
}

#[test]
fn fifty_datacenters_on_a_hub() {
    for seed in seeds(1) {
        let began = Instant::now();
        let summary = run(seed, hub(50, 1), BTreeSet::new(), Duration::from_secs(15));
        println!(
            "seed {seed}: {} happenings in {:?}: settled within {:?} of the start, {:?} of the last fault",
            summary.events,
            began.elapsed(),
            summary.first,
            summary.last
        );
    }
}

/// All datacenters know within 3 s that one died, at 5 % loss, without links to it.
#[test]
fn a_death_is_known_everywhere_within_three_seconds() {
    let mut worst = Duration::ZERO;
    for seed in seeds(6) {
        let datacenters = if seed == 0 { 50 } else { 12 };
        let mut world = World::new(
            seed,
            hub(datacenters, 1 + usize::from(seed % 2 == 1)),
            BTreeSet::new(),
        );
        settle(&mut world, CONVERGENCE_TIMEOUT, "the start");
        world.loss = 0.05;
        world.run(Duration::from_secs(5), |_| false);
        let dead = world.rng.random_range(2..datacenters);
        world.kill(dead, None);
        let began = world.now;
        let known = world.run(FAILURE_DETECTION_TIMEOUT, |w| {
            w.gateways_reaching(dead).is_empty()
        });
        assert!(
            known,
            "{}: {:?} still have a way to {dead}",
            world.at(),
            world.gateways_reaching(dead)
        );
        worst = worst.max(world.now - began);
    }
    println!("known everywhere after {worst:?} at the latest");
}

/// Each gateway applies a removal as soon as it receives it, and the others continue without that
/// datacenter.
#[test]
fn a_removed_datacenter_has_no_link_and_no_path() {
    for seed in seeds(6) {
        let datacenters = 8;
        let mut world = World::new(
            seed,
            hub(datacenters, 1 + usize::from(seed % 2 == 1)),
            BTreeSet::new(),
        );
        settle(&mut world, CONVERGENCE_TIMEOUT, "the start");
        world.remove(datacenters - 1, 0);
        world.run(Duration::from_secs(10), |w| {
            w.check_removed();
            false
        });
        settle(&mut world, CONVERGENCE_TIMEOUT, "the removal");
        assert!(
            world.gateways_reaching(datacenters - 1).is_empty(),
            "{}: it is still reached",
            world.at()
        );
    }
}

/// At 5 % loss no datacenter is considered dead for an hour, or for `MINUTES`.
#[test]
fn nobody_is_falsely_dead_at_five_percent_loss() {
    let datacenters = usize::try_from(number("SITES").unwrap_or(6)).unwrap();
    let began = Instant::now();
    let mut world = World::new(
        number("SEED").unwrap_or(1),
        hub(datacenters, 1),
        BTreeSet::new(),
    );
    settle(&mut world, CONVERGENCE_TIMEOUT, "the start");
    world.loss = 0.05;
    let mut suspicions = 0;
    world.run(
        Duration::from_secs(60 * number("MINUTES").unwrap_or(60)),
        |w| {
            for i in 0..datacenters {
                let reached = w.gateways_reaching(i);
                suspicions += usize::from(reached.len() < datacenters - 1);
                assert_eq!(
                    reached.len(),
                    datacenters - 1,
                    "{}: {i} is thought dead by some",
                    w.at()
                );
            }
            false
        },
    );
    println!(
        "{datacenters} sites, {} happenings in {:?}, {suspicions} false deaths",
        world.count,
        began.elapsed()
    );
}

/// Twenty datacenters form a full mesh at 5 % loss. Five of them stop or start every two seconds,
/// among them the only configured peers.
#[test]
fn flapping_datacenters_disturb_no_links_of_the_others() {
    const COUNT: usize = 20;
    const FLAPPING: usize = 5;
    const RESTARTS: usize = 5;

    let assert_full_mesh = |world: &World, members: std::ops::Range<usize>| {
        for i in members.clone() {
            let neighbours = world.gateways[i].links().neighbours();
            for j in members.clone().filter(|j| *j != i) {
                assert!(
                    neighbours.contains(&world.gateways[j].plan.datacenter),
                    "{}: {i} has no link to {j}",
                    world.at()
                );
            }
        }
    };

    for seed in seeds(1) {
        let peers = |i: usize| (0..2).filter(|peer| *peer != i).collect::<Vec<_>>();
        let plans = (0..COUNT).map(|i| plan(i, &peers(i), true)).collect();
        let mut world = World::new(seed, plans, BTreeSet::new());
        world.loss = 0.05;
        world.run(Duration::from_secs(15), |_| false);
        assert_full_mesh(&world, 0..COUNT);

        let made_before = world.quic_connections_made();
        for _ in 0..RESTARTS {
            for i in 0..FLAPPING {
                world.kill(i, Some(Duration::from_secs(2)));
            }
            world.run(Duration::from_secs(4), |world| {
                assert_full_mesh(world, FLAPPING..COUNT);
                false
            });
        }
        let per_restart = (world.quic_connections_made() - made_before) / (FLAPPING * RESTARTS);
        assert!(
            per_restart < 3 * COUNT,
            "{}: {per_restart} connections for each restart",
            world.at()
        );

        world.run(Duration::from_secs(15), |_| false);
        world.loss = 0.0;
        world.run(Duration::from_secs(3), |_| false);
        assert_full_mesh(&world, 0..COUNT);
        assert_eq!(world.unsettled(), None, "{}", world.at());
        for i in 0..COUNT {
            let open = world.quic_connections_at(i);
            assert!(
                open <= 2 * COUNT + 2,
                "{}: {open} connections are open at {i}",
                world.at()
            );
        }
    }
}

/// Datacenters that can all be dialled, and that know only the address of the first.
fn all_reachable(datacenters: usize) -> Vec<Plan> {
    (0..datacenters)
        .map(|i| plan(i, if i == 0 { &[] } else { &[0] }, true))
        .collect()
}

fn wait(world: &mut World, seconds: usize) {
    world.run(Duration::from_secs(seconds as u64), |_| false);
}

/// Runs until the condition holds, which it must within this time.
fn expect(world: &mut World, what: &str, within: Duration, so: impl FnMut(&mut World) -> bool) {
    assert!(
        world.run(within, so),
        "{}: not within {within:?}: {what}",
        world.at()
    );
}

/// Whether each of the living datacenters has a path to all others.
fn is_connected(world: &mut World) -> bool {
    let living = world.gateways.iter().filter(|gateway| gateway.alive);
    let names: BTreeSet<String> = living.map(|g| g.plan.datacenter.clone()).collect();
    let mut living = world.gateways.iter().filter(|gateway| gateway.alive);
    living.all(|g| names.iter().filter(|dc| g.has_path(dc)).count() == names.len() - 1)
}

/// A federation once the links of its start have closed.
fn at_rest(seed: u64, plans: Vec<Plan>, walls: BTreeSet<(usize, usize)>) -> World {
    let mut world = World::new(seed, plans, walls);
    world.loss = 0.0;
    wait(&mut world, 60);
    assert!(is_connected(&mut world), "{}", world.at());
    world
}

/// Packets and bytes that an idle datacenter causes in a second, on average and with its share of
/// those of the hub.
fn idle_cost(plans: Vec<Plan>) -> (f64, f64) {
    const SECONDS: usize = 60;
    let datacenters = plans.len();
    let mut world = at_rest(1, plans, BTreeSet::new());
    // Each gateway visits the others once, one in two seconds.
    wait(&mut world, (2 * datacenters).saturating_sub(40));
    let start: usize = world.costs.iter().map(|cost| cost.bytes).sum();

    world.costs.fill(Cost::default());
    wait(&mut world, SECONDS);
    let sum = |metric: fn(&Cost) -> usize| world.costs.iter().map(metric).sum::<usize>();
    assert_eq!(
        sum(|cost| cost.records),
        0,
        "{}: records changed",
        world.at()
    );
    let each = |total: usize| total as f64 / (datacenters * SECONDS) as f64;
    let (packets, bytes) = (each(sum(|cost| cost.packets)), each(sum(|cost| cost.bytes)));
    let ends: usize = world.gateways.iter().map(|g| g.connections()).sum();
    println!(
        "{datacenters} datacenters, each: {packets:.1} packets and {bytes:.0} bytes a second, {:.1} connections, {} kB until then",
        ends as f64 / 2.0 / datacenters as f64,
        start / datacenters / 1000
    );
    (packets, bytes)
}

/// `SITES=150` sets the largest size.
#[test]
fn an_idle_datacenter_costs_the_same_in_a_federation_of_any_size() {
    let largest = usize::try_from(number("SITES").unwrap_or(50)).unwrap();
    let spokes: fn(usize) -> Vec<Plan> = |datacenters| hub(datacenters, 1);
    for (shape, plans) in [("on a hub", spokes), ("all reachable", all_reachable)] {
        println!("{shape}");
        let [small, middle, large] = [5, 25, largest].map(|size| idle_cost(plans(size)));
        assert!(large.0 <= 10.0 && large.1 <= 1000.0, "{shape}: {large:?}");
        for fewer in [small, middle] {
            assert!(
                large.0 <= fewer.0 * 1.5 && large.1 <= fewer.1 * 1.5,
                "{shape}: {fewer:?} grew to {large:?}"
            );
        }
    }
}

#[test]
fn a_call_opens_a_link_that_is_watched_closely_and_closed_when_idle() {
    let mut world = at_rest(1, all_reachable(24), BTreeSet::new());
    let callee = (2..24).find(|i| !world.is_linked(1, *i)).unwrap();
    let name = world.gateways[callee].plan.datacenter.clone();
    let call = |world: &mut World| world.call(1, &name);
    let links = |world: &World| {
        let links = world.gateways[1].status(&name).unwrap().links;
        links
            .iter()
            .filter(|link| link.state == "up" && link.transport != "relay")
            .count()
    };
    // The condition is checked every quarter of a second.
    let ms = |n: u64| Duration::from_millis(n + 1);

    let idle = world.gateways[1].status(&name).unwrap();
    assert_eq!(idle.path, "quic, when asked for");
    assert!(idle.rtt_us > 0);

    let began = world.now;
    assert_eq!(call(&mut world), Ok(callee));
    assert!(world.now - began < ms(500));
    expect(&mut world, "a link", ms(250), |w| links(w) > 0);
    expect(&mut world, "a standby", ms(4000), |w| links(w) == 2);

    world.cut(1, callee, Duration::from_secs(20));
    let healed = world.now + Duration::from_secs(20);
    expect(&mut world, "the cut is noticed", ms(1500), |w| {
        links(w) == 0
    });
    while world.now < healed {
        assert_eq!(call(&mut world), Ok(callee), "a relay stands in");
    }
    expect(&mut world, "the link is back", ms(1500), |w| links(w) > 0);

    world.run(IDLE_TIMEOUT - Duration::from_secs(10), |world| {
        assert!(links(world) > 0, "{}: closed too soon", world.at());
        false
    });
    expect(&mut world, "it is closed", ms(30_000), |w| {
        !w.is_linked(1, callee)
    });
    assert!(is_connected(&mut world));
}

#[test]
fn the_round_trip_to_a_datacenter_without_a_link_is_measured() {
    let mut world = at_rest(2, all_reachable(24), BTreeSet::new());
    wait(&mut world, 10);
    for (i, gateway) in world.gateways.iter().enumerate().skip(1) {
        let neighbours = gateway.links().neighbours().len();
        assert!(neighbours <= 1 + 5 * STANDING_LINKS, "{i} has {neighbours}");
        for (j, other) in world.gateways.iter().enumerate().filter(|(j, _)| *j != i) {
            let distance = gateway.links().distance(&other.plan.datacenter);
            // The probe and its answer are each up to 15 % late.
            let least = world.delays[i][j] * 2;
            let rtt = distance.expect("it was not measured").rtt;
            assert!(
                (least..=least.mul_f64(1.15)).contains(&rtt),
                "{i} to {j}: {rtt:?}"
            );
        }
    }
}

#[test]
fn a_large_federation_outlives_its_hub() {
    for seed in seeds(1) {
        let mut world = at_rest(seed, all_reachable(24), BTreeSet::new());
        world.kill(0, None);
        world.run(Duration::from_secs(10), |world| {
            assert!(is_connected(world), "{}", world.at());
            false
        });
    }
}

/// Two halves cannot dial each other, except for the hub and one pair.
#[test]
fn the_only_way_between_two_halves_is_found_and_kept() {
    let across = (1..12).flat_map(|a| (12..24).map(move |b| (a, b)));
    let walls: BTreeSet<(usize, usize)> = across.filter(|pair| *pair != (5, 17)).collect();
    for seed in seeds(1) {
        let mut world = at_rest(seed, all_reachable(24), walls.clone());
        world.kill(0, None);
        wait(&mut world, 4);
        expect(&mut world, "a way", Duration::from_secs(30), is_connected);
        world.run(Duration::from_secs(40), |world| {
            assert!(world.is_linked(5, 17), "{}", world.at());
            false
        });
    }
}

#[test]
fn a_large_federation_converges_after_random_faults() {
    for seed in seeds(1) {
        let mut world = at_rest(seed, all_reachable(24), BTreeSet::new());
        world.loss = 0.02;
        for _ in 0..20 {
            fault(&mut world);
            wait(&mut world, 1);
        }
        world.heal_all();
        wait(&mut world, 10);
        expect(&mut world, "all agree", CONVERGENCE_TIMEOUT, |w| {
            w.unsettled().is_none()
        });
    }
}

/// Here the spokes know the size of the federation too, so both ends of each link probe slowly.
#[test]
fn the_death_and_the_return_of_an_idle_datacenter_are_known_everywhere() {
    for seed in seeds(3) {
        let mut world = at_rest(seed, hub(25, 1), BTreeSet::new());
        world.loss = 0.05;
        wait(&mut world, 5);
        world.kill(7, None);
        expect(&mut world, "its death", FAILURE_DETECTION_TIMEOUT, |w| {
            w.gateways_reaching(7).is_empty()
        });
        world.revive(7);
        expect(
            &mut world,
            "its return",
            Duration::from_secs(5),
            is_connected,
        );
    }
}

#[test]
fn idle_spokes_do_not_dial_a_restarting_hub_all_at_once() {
    let mut world = at_rest(1, hub(50, 1), BTreeSet::new());
    world.stop(0, false, None);
    world.costs.fill(Cost::default());
    let dials = |world: &World| world.costs.iter().filter(|cost| cost.dials > 0).count();
    // The drain takes up to 90 ms to arrive, and a link in use is dialled 100 ms after that.
    world.run(Duration::from_millis(200), |_| false);
    assert!(dials(&world) < 25, "{} dial at once", dials(&world));

    wait(&mut world, 2);
    assert_eq!(dials(&world), 49);
    world.revive(0);
    expect(
        &mut world,
        "all are back",
        Duration::from_secs(5),
        is_connected,
    );
}

/// The kilobytes that a hub sends for each spoke: in ten idle seconds, for a new datacenter, for a
/// dead one, and after its own restart. The names are so long that 55 of them fill its record.
fn costs_of_a_hub(datacenters: usize) -> [f64; 4] {
    let mut plans = hub(datacenters, 1);
    for plan in &mut plans[1..] {
        plan.datacenter = format!("{:x>60}", plan.datacenter);
    }
    let last = datacenters - 1;
    let mut world = World::new(1, plans, BTreeSet::new());
    world.loss = 0.0;
    world.kill(last, None);
    wait(&mut world, 8);
    assert!(is_connected(&mut world), "{}", world.at());

    let mut cost_of = |what: &str,
                       event: &dyn Fn(&mut World),
                       is_known: &dyn Fn(&mut World) -> bool| {
        world.costs.fill(Cost::default());
        event(&mut world);
        let (began, window) = (world.now, Duration::from_secs(10));
        expect(&mut world, what, window, is_known);
        let took = world.now - began;
        world.run(window - took, |_| false);
        let kilobytes = world.costs[0].bytes as f64 / 1000.0 / last as f64;
        let records = world.costs[1].records;
        println!(
            "{datacenters} datacenters, {what}: known everywhere after {took:?}; {kilobytes:.1} kB and {records} records for each spoke"
        );
        assert!(records <= 10, "{what}: a spoke verified {records} records");
        kilobytes
    };
    let restart = |world: &mut World| {
        world.stop(0, false, None);
        wait(world, 2);
        world.revive(0);
    };
    [
        cost_of("no change", &|_| {}, &|_| true),
        cost_of("a new datacenter", &|w| w.revive(last), &is_connected),
        cost_of("a dead datacenter", &|w| w.kill(last, None), &|w| {
            w.gateways_reaching(last).is_empty()
        }),
        cost_of("a restart of the hub", &restart, &is_connected),
    ]
}

/// `SITES=1000` sets the larger size.
#[test]
fn a_hub_spreads_news_quickly_and_at_a_linear_cost() {
    let largest = usize::try_from(number("SITES").unwrap_or(120)).unwrap();
    let [fewer, more] = [60, largest].map(costs_of_a_hub);
    // A restart includes the inventories, which take eight bytes for each record.
    for (fewer, more) in fewer.iter().zip(more).take(3) {
        assert!(more <= fewer * 1.5, "{fewer} kB a spoke grew to {more}");
    }
}

#[test]
fn spokes_spread_over_the_gateways_of_a_hub_if_all_of_those_share_their_links() {
    const GATEWAYS: usize = 4;
    const SPOKES: usize = 24;
    let mut plans = hub(GATEWAYS + SPOKES, GATEWAYS);

    for (i, plan) in plans[..GATEWAYS].iter_mut().enumerate() {
        (plan.datacenter, plan.gateway) = ("hub".into(), format!("g{i}"));
        plan.peers.clear();
    }
    let mut world = World::new(1, plans, BTreeSet::new());
    world.loss = 0.0;

    (0..GATEWAYS).for_each(|i| world.list_members(i, 0));
    let links = |world: &World| -> Vec<Vec<usize>> {
        let gateways_linked_to = |spoke| {
            (0..GATEWAYS)
                .filter(|g| world.is_linked(spoke, *g))
                .collect()
        };
        (GATEWAYS..GATEWAYS + SPOKES)
            .map(gateways_linked_to)
            .collect()
    };
    let all_have = |count| {
        move |w: &mut World| {
            links(w)
                .iter()
                .all(|linked_gateways| linked_gateways.len() == count)
        }
    };
    let seconds = Duration::from_secs;

    wait(&mut world, 5);
    expect(&mut world, "two links each", seconds(60), all_have(2));
    let before = links(&world);
    for gateway in 0..GATEWAYS {
        let share = before
            .iter()
            .filter(|linked_gateways| linked_gateways.contains(&gateway))
            .count();
        assert!((6..=18).contains(&share), "g{gateway} has {share} spokes");
    }

    world.kill(0, None);
    expect(&mut world, "others stand in", seconds(10), all_have(2));
    for (before, after) in before.iter().zip(links(&world)) {
        assert!(before.iter().all(|g| *g == 0 || after.contains(g)));
    }
    world.revive(0);
    world.list_members(0, 0);
    expect(&mut world, "its spokes return", seconds(60), |w| {
        links(w) == before
    });

    world.gateways[0].is_lan_blocked = true;
    expect(
        &mut world,
        "all are dialled",
        seconds(30),
        all_have(GATEWAYS),
    );
}

#[test]
fn a_seed_decides_all_that_happens() {
    assert_eq!(weather(3).events, weather(3).events);
}

/// The links on the way are idle, so they have no standby and are probed rarely.
#[test]
fn a_first_call_between_idle_spokes_is_answered_also_right_after_udp_is_blocked() {
    let datacenters = number("SITES").unwrap_or(24) as usize;
    let mut times = Vec::new();
    for seed in seeds(2) {
        let mut world = at_rest(seed, hub(datacenters, 1), BTreeSet::new());
        for caller in (1..datacenters - 1).step_by(2).take(11) {
            let callee = caller + 1;
            for spoke in [caller, callee] {
                if world.rng.random_bool(0.75) {
                    world.block_udp(0, spoke, Duration::from_secs(20));
                }
            }
            let pause = Duration::from_millis(world.rng.random_range(0..3000));
            world.run(pause, |_| false);

            let began = world.now;
            let answer = world.call(caller, &format!("dc{callee:02}"));
            let (at, took) = (world.at(), world.now - began);
            assert_eq!(answer, Ok(callee), "{at}, after {pause:?}, in {took:?}");
            times.push(took);
        }
    }
    times.sort();
    println!(
        "{} calls: median {:?}, longest {:?}",
        times.len(),
        times[times.len() / 2],
        times[times.len() - 1]
    );
}

#[test]
fn a_first_call_gets_its_whole_wait_although_the_path_was_lost_before_it() {
    const STEP: Duration = Duration::from_millis(100);
    for seed in seeds(2) {
        let mut world = at_rest(seed, hub(24, 1), BTreeSet::new());
        let lost = (0..100).any(|_| {
            world.cut(0, 2, 2 * STEP);
            world.run(STEP, |world| !world.gateways[1].has_path("dc02"))
        });
        assert!(lost, "{}", world.at());

        world.cut(0, 2, Duration::from_millis(4600));
        wait(&mut world, 4);
        assert_eq!(world.call(1, "dc02"), Ok(2), "{}", world.at());
    }
}

#[test]
fn a_clone_takes_no_call_until_its_original_is_gone() {
    for seed in seeds(4) {
        let mut world = at_rest(seed, hub(4, 2), BTreeSet::new());
        let original = &world.gateways[3];
        let clone = world.add(original.plan.clone(), original.disk.clone());
        for round in 0..60 {
            assert_eq!(world.call(round % 3, "dc03"), Ok(3), "{}", world.at());
        }
        let shown = world.gateways[0].status("dc03").unwrap().name_taken;
        assert!(shown.contains("has a clone"), "{}: {shown}", world.at());

        world.kill(3, None);
        wait(&mut world, 45);
        for caller in 0..3 {
            assert_eq!(world.call(caller, "dc03"), Ok(clone), "{}", world.at());
        }
    }
}
