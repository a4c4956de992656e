//! Simulates what operators do to a federation, in virtual time: restores, wiped, rolled-back and
//! cloned servers, promotions, token rotations and drains, in the middle of each other and of
//! partitions. dc1 is the first primary, dc2 its standby, and dc3 a branch.
//!
//! The services, the store, restores, the followers of all four lists, holds, promotions, the lookup
//! of tokens and the agents' resolver are the product's code. The rest are models, which keep a seed
//! cheap:
//!
//! | module | its models |
//! |---|---|
//! | [`process`] | one server in place of Raft and LAN gossip, the start of its leader, and the router |
//! | [`network`] | the gateways and their links |
//! | [`operator`] | the commands and the agents that carry their requests |
//! | [`lookups`] | the agents' views |
//!
//! Joins, removals and the CA belong to the gateways, and are left out. [`promises`] has the
//! invariants of every log entry, and [`repair`] those of the time after the last action.
//!
//! A seed decides the actions, the delays, the IDs and the order of the tasks, so it replays exactly.
//! `SEED=7` runs one seed, and `SEEDS=10000` that many on all cores, from `SEED` on. The test prints
//! the fewest actions that still fail, and their trace. `KEEP_GOING=1` does so for every failing seed.
#![allow(
    clippy::disallowed_methods,
    reason = "starts tasks, and reads the virtual clock"
)]

mod disk;
mod lookups;
mod network;
mod operator;
mod plan;
mod process;
mod promises;
mod repair;
mod runtime;
mod scenarios;
mod world;

use std::sync::LazyLock;

use futures::future::join_all;
use parking_lot::Mutex;

use self::disk::Disk;
use self::plan::Step;
use self::runtime::pause;
use self::world::World;

/// A datacenter, as an index of [`NAMES`].
type Dc = usize;

const NAMES: [&str; 3] = ["dc1", "dc2", "dc3"];
const FOUNDER: Dc = 0;
const STANDBY: Dc = 1;
const BRANCH: Dc = 2;
const ALL: [Dc; 3] = [FOUNDER, STANDBY, BRANCH];
/// The secret of the operators' token.
const ADMIN: &str = "aaaaaaaa-0000-4000-8000-000000000000";
const DEFAULT_SEEDS: u64 = 100;

/// The disks of a new federation, without and with replicas of prepared queries and keys.
static FOUNDED: LazyLock<[[Disk; 3]; 2]> = LazyLock::new(|| {
    [false, true].map(|has_all_lists| {
        let found = async |world: &World| {
            operator::found(world).await;
            repair::recover(world, false).await;
            ALL.map(|dc| world.server(dc).disk())
        };
        World::run(0, has_all_lists, ALL.map(Disk::empty), found)
            .unwrap_or_else(|failure| panic!("{failure}"))
    })
});

/// Runs these steps, and the repairs, and returns the trace. The error also names the broken promise.
fn run(seed: u64, steps: &[Step]) -> Result<Vec<String>, String> {
    let has_all_lists = seed.is_multiple_of(4);
    let disks = FOUNDED[usize::from(has_all_lists)].clone();
    World::run(seed, has_all_lists, disks, async |world: &World| {
        join_all(steps.iter().map(|step| async move {
            pause(step.at_ms).await;
            Box::pin(operator::perform(world, step.action)).await;
            lookups::check(world);
        }))
        .await;
        repair::recover(world, plan::may_need_repair(steps)).await;
        lookups::check(world);
        for disk in ALL.map(|dc| world.server(dc).disk()) {
            world.note(format!(
                "{} ends at {} in epoch {:?}",
                NAMES[disk.dc],
                disk.last_index,
                disk.state.history().epoch()
            ));
        }
        world.judge.lock().trace.clone()
    })
}

#[test]
fn a_seed_replays_exactly() {
    for seed in 0..number("SEEDS").unwrap_or(8) {
        let [first, second] = [(); 2].map(|()| run(seed, &plan::draw(seed)).unwrap());
        let difference = first.iter().zip(&second).find(|(one, other)| one != other);
        assert!(first == second, "SEED={seed}: {difference:#?}");
    }
}

/// Removes steps one by one while the run still fails, and describes the rest.
fn shrink(seed: u64, mut steps: Vec<Step>, mut failure: String) -> String {
    for index in (0..steps.len()).rev() {
        let mut fewer = steps.clone();
        fewer.remove(index);
        if let Err(still) = run(seed, &fewer) {
            (steps, failure) = (fewer, still);
        }
    }
    let actions = Vec::from_iter(steps.iter().map(|step| step.action));
    format!("SEED={seed} fails with {actions:?}: {failure}")
}

fn number(name: &str) -> Option<u64> {
    let text = std::env::var(name).ok()?;
    Some(
        text.parse()
            .unwrap_or_else(|_| panic!("{name} must be a number")),
    )
}

#[test]
fn no_fault_or_operation_in_one_datacenter_harms_another() {
    let (first, count) = number("SEED").map_or((0, DEFAULT_SEEDS), |seed| (seed, 1));
    let seeds = Mutex::new(first..first + number("SEEDS").unwrap_or(count));
    let failed = Mutex::new(Vec::new());
    let keeps_going = number("KEEP_GOING").is_some();
    let next = || {
        seeds
            .lock()
            .next()
            .filter(|_| keeps_going || failed.lock().is_empty())
    };

    std::thread::scope(|scope| {
        for _ in 0..std::thread::available_parallelism().map_or(1, usize::from) {
            scope.spawn(|| {
                while let Some(seed) = next() {
                    let steps = plan::draw(seed);
                    if let Err(failure) = run(seed, &steps) {
                        failed.lock().push(seed);
                        println!("{}\n", shrink(seed, steps, failure));
                    }
                }
            });
        }
    });
    assert_eq!(failed.into_inner(), [0_u64; 0], "these seeds fail");
}
