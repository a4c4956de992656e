//! Clients on every server while leaders are killed, paused and cut off, disks fill up and clocks
//! jump. Afterwards the checkers judge the recorded histories.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use causeway_testkit::harness::{self, TEST_TIMEOUT, wait};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use serde_json::json;

use crate::check::stale::{Index, Sighting};
use crate::check::{locks, registers, stale, watch};
use crate::clients::{
    KeyClient, LOCK_DELAY, LOCKS, Last, LockId, PAIRS, PairId, Registers, SESSION_TTL, World,
    is_own, locker, shown, watcher,
};
use crate::datacenter::{Datacenter, FULL, Knob};

/// Tolerance for stale reads: a server has to apply what it knows to be committed, and may wait for
/// a processor.
const STALENESS_TOLERANCE: Duration = Duration::from_millis(1000);
/// Paths that are watched at each server.
const WATCHED: [&str; 6] = [
    "/v1/kv/watch/a",
    "/v1/kv/watch/a?stale",
    "/v1/kv/watch/?recurse&stale",
    "/v1/health/service/watched",
    "/v1/health/service/watched?stale",
    "/v1/health/service/watched?cached",
];

/// Faults of the leader unless named otherwise. With five servers, sometimes of another one as
/// well.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Fault {
    Kill,
    KillAll,
    KillFollower,
    Pause,
    PauseFollower,
    /// Cut off from the others, in both directions.
    Cut,
    /// Its messages are dropped.
    Mute,
    /// Messages to it are dropped.
    Deaf,
    /// Cut off from one other server, in both directions.
    Partial,
    CutFollower,
    Full,
    Slow,
    /// The wall clock jumps.
    Day,
    /// The monotonic clock jumps, as after a VM was suspended.
    Monotonic,
    Transfer,
    Nothing,
}

use Fault::*;

fn possible() -> Vec<Fault> {
    let mut faults = vec![
        Kill,
        KillAll,
        Pause,
        KillFollower,
        PauseFollower,
        Transfer,
        Nothing,
    ];
    faults.extend([Cut, Mute, Deaf, Partial, CutFollower]);
    faults.extend([Full, Slow, Day, Monotonic]);
    // Selects some.
    if let Ok(selected) = std::env::var("FAULTS") {
        faults.retain(|fault| selected.split(',').any(|name| name == format!("{fault:?}")));
    }
    assert!(
        !faults.is_empty(),
        "none of the wanted faults is possible here"
    );
    faults
}

/// Injects a fault. Returns the servers that must be restarted at its end.
fn begin(
    datacenter: &mut Datacenter,
    fault: Fault,
    leader: usize,
    rng: &mut StdRng,
    world: &World,
    jumps: &mut Vec<locks::Jump>,
) -> Vec<usize> {
    let others: Vec<usize> = (0..datacenter.servers()).filter(|i| *i != leader).collect();
    let other = others[rng.random_range(0..others.len())];
    // Always a minority.
    let with_another = datacenter.servers() > 3 && rng.random_range(0..2) == 0;
    let struck = if with_another {
        vec![leader, other]
    } else {
        vec![leader]
    };
    let mut dead = Vec::new();
    let mut again = Vec::new();
    match fault {
        Kill => dead = struck,
        KillFollower => dead.push(other),
        KillAll => dead.extend(0..datacenter.servers()),
        Pause => struck.iter().for_each(|i| datacenter.pause(*i, true)),
        PauseFollower => datacenter.pause(other, true),
        Cut => datacenter.part(&struck, true, true),
        CutFollower => datacenter.part(&[other], true, true),
        Mute => datacenter.part(&struck, true, false),
        Deaf => datacenter.part(&struck, false, true),
        Partial => {
            datacenter.cut(leader, other);
            datacenter.cut(other, leader);
        }
        Full => {
            struck
                .iter()
                .for_each(|i| datacenter.turn(*i, Knob::Error, FULL));
            // A running server does not trust a log again after a failed write.
            again = struck;
        }
        Slow => struck
            .iter()
            .for_each(|i| datacenter.turn(*i, Knob::Slow, 200_000)),
        Day => {
            let minutes =
                rng.random_range(10..50) * if rng.random_range(0..2) == 0 { 1 } else { -1 };
            datacenter.turn(leader, Knob::Day, minutes * 60_000_000_000);
        }
        // Less than the extra time that a session has beyond its TTL, which equals the TTL.
        Monotonic => {
            let from = world.now();
            let by = rng.random_range(200..1500) * 1_000_000_u32;
            datacenter.advance(leader, Knob::Monotonic, i64::from(by));
            jumps.push(locks::Jump {
                from,
                until: world.now(),
                by: by.into(),
            });
        }
        Transfer => {
            let _ = datacenter.request(other, "PUT", "/v1/operator/raft/transfer-leader", b"");
        }
        Nothing => {}
    }

    dead.iter().for_each(|i| datacenter.kill(*i));
    again.extend(dead);
    again
}

/// Ends all faults.
fn end(datacenter: &mut Datacenter, again: Vec<usize>) {
    datacenter.heal();
    (0..datacenter.servers()).for_each(|i| datacenter.pause(i, false));
    for i in 0..datacenter.servers() {
        datacenter.turn(i, Knob::Error, 0);
        datacenter.turn(i, Knob::Slow, 3000);
    }
    for i in again {
        datacenter.kill(i);
        datacenter.start(i);
    }
}

/// Writes to the watched keys and service through any server that accepts it; `None` after
/// `within`.
fn mark(datacenter: &Datacenter, name: &str, within: Duration) -> Option<()> {
    let began = Instant::now();
    let mut tries = 0;
    for path in ["/v1/kv/watch/a", "/v1/kv/watch/b", "/v1/catalog/register"] {
        loop {
            let server = tries % datacenter.servers();
            tries += 1;
            let mut text = format!("{name}.{tries}");
            if path.ends_with("register") {
                let service = json!({"Service": "watched", "Tags": [BASE64.encode(text)]});
                text = json!({"Node": "watched", "Address": "10.0.0.1", "Service": service})
                    .to_string();
            }
            if datacenter.is_up(server)
                && datacenter
                    .request(server, "PUT", path, text.as_bytes())
                    .is_ok_and(|a| a.code == 200)
            {
                break;
            }
            if began.elapsed() > within {
                return None;
            }
            harness::poll_delay();
        }
    }
    Some(())
}

fn await_mark(datacenter: &Datacenter, watchers: &[(String, Last)], name: &str) {
    // A prefix of the text that no other mark has, in whole base64 groups of three bytes.
    let text = format!("{name}.");
    let selected = BASE64.encode(&text.as_bytes()[..text.len() / 3 * 3]);
    let mentions = |text: &str| {
        !text.is_empty()
            && text
                .split_terminator(';')
                .all(|entry| entry.contains(&selected))
    };
    for (watcher, last) in watchers {
        wait(
            &format!("{watcher} to be told of {name}"),
            TEST_TIMEOUT,
            || {
                let last = last.lock().unwrap().clone();
                if mentions(&last) {
                    return Ok(());
                }
                // An older, unacknowledged mark may be applied after this one. Then write this one
                // again.
                let stands = |path| {
                    let answer = datacenter
                        .request(0, "GET", path, b"")
                        .ok()
                        .filter(|answer| answer.code == 200);
                    answer.is_none_or(|answer| mentions(&shown(&answer.json())))
                };
                if !(stands("/v1/kv/watch/?recurse&consistent")
                    && stands("/v1/health/service/watched?consistent"))
                {
                    mark(datacenter, name, TEST_TIMEOUT);
                }
                Err(last)
            },
        );
    }
}

#[derive(Default)]
struct Harvest {
    keys: Vec<Registers>,
    locks: Vec<(LockId, locks::Operation)>,
    watches: BTreeMap<(String, bool), Vec<Vec<watch::WatchResponse>>>,
    jumps: Vec<locks::Jump>,
}

/// One run. Panics with all violations.
pub fn run(servers: usize, length: Duration, seed: u64) {
    println!("SEED={seed} SERVERS={servers} LENGTH={}s", length.as_secs());
    let mut rng = StdRng::seed_from_u64(seed);
    let mut datacenter = Datacenter::prepare(&format!("linear{servers}"), servers, &json!({}));
    for i in 0..servers {
        datacenter.turn(i, Knob::Lose, 1);
        datacenter.turn(i, Knob::Torn, 30);
        datacenter.turn(i, Knob::Slow, 3000);
        datacenter.start(i);
    }

    datacenter.settle(TEST_TIMEOUT);
    mark(&datacenter, "m:begin", TEST_TIMEOUT).expect("a write to each watched key");

    let world = World::new();
    let mut keys = Vec::new();
    let mut lockers = Vec::new();
    let mut watchers = Vec::new();
    let mut lasts: Vec<(String, Last)> = Vec::new();
    for server in 0..servers {
        let endpoint = datacenter.endpoint(server);
        for n in 0..3 {
            let client = KeyClient::new(endpoint.clone(), Arc::clone(&world), server * 10 + n);
            let seed = rng.random();
            keys.push(std::thread::spawn(move || client.run(seed)));
        }
        let way_ = endpoint.clone();
        let world_ = Arc::clone(&world);
        let seed = rng.random();
        lockers.push(std::thread::spawn(move || {
            locker(&way_, &world_, server, seed)
        }));
        for path in WATCHED {
            let last = Last::new(Mutex::default());
            lasts.push((
                format!("{path} at {}", datacenter.node(server).name),
                Arc::clone(&last),
            ));
            let endpoint = endpoint.clone();
            let world = Arc::clone(&world);
            watchers.push((
                path,
                std::thread::spawn(move || watcher(&endpoint, &world, path, &last)),
            ));
        }
    }

    let began = Instant::now();
    let mut done: BTreeMap<Fault, (usize, Duration)> = BTreeMap::new();
    let mut turn: Vec<Fault> = Vec::new();
    let mut last_reads = Vec::new();
    let mut jumps = Vec::new();
    let rounds = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
        while began.elapsed() < length {
            let round = world.round.load(Ordering::SeqCst);
            if turn.is_empty() {
                turn = possible();
            }
            let leader = datacenter.leader().unwrap_or(0);
            let fault = turn.swap_remove(rng.random_range(0..turn.len()));
            harness::pace_until(Instant::now() + Duration::from_millis(rng.random_range(100..600)));
            println!(
                "{:7.3} round {round}: {fault:?} of {}",
                world.now() as f64 / 1e9,
                datacenter.node(leader).name
            );
            let dead = begin(&mut datacenter, fault, leader, &mut rng, &world, &mut jumps);
            let name = format!("m:{round:06}");
            // A mark during the fault: readers that miss it must receive it afterwards, without
            // another change.
            let timeout = Duration::from_secs(if dead.len() == servers { 0 } else { 5 });
            let marked = mark(&datacenter, &name, timeout).is_some();
            harness::pace_until(
                Instant::now() + Duration::from_millis(rng.random_range(100..1200)),
            );
            end(&mut datacenter, dead);
            let healed = Instant::now();
            datacenter.settle(TEST_TIMEOUT);
            let well = healed.elapsed();
            if !marked {
                mark(&datacenter, &name, TEST_TIMEOUT)
                    .expect("a write to each watched key after everything was put right");
            }
            await_mark(&datacenter, &lasts, &name);
            let entry = done.entry(fault).or_default();
            *entry = (entry.0 + 1, entry.1.max(well));
            // Read the results of this round from all servers.
            last_reads.extend((0..PAIRS).map(|pair| (round, pair)));
            world.round.fetch_add(1, Ordering::SeqCst);
            read_all(
                &datacenter,
                &world,
                (0..PAIRS).map(|pair| (round, pair)),
                &mut keys,
            );
        }
    }));
    if let Err(panic) = rounds {
        // Blocking readers may take long to end. The other histories may explain the panic.
        world.stop.store(true, Ordering::SeqCst);
        let keys = keys
            .into_iter()
            .map(|thread| thread.join().unwrap())
            .collect();
        println!(
            "{}",
            judge(&Harvest {
                keys,
                ..Harvest::default()
            })
            .join("\n\n")
        );
        std::panic::resume_unwind(panic);
    }

    // Everything acknowledged is still there.
    read_all(&datacenter, &world, last_reads.into_iter(), &mut keys);
    world.stop.store(true, Ordering::SeqCst);
    mark(&datacenter, "m:finished", TEST_TIMEOUT).expect("a last write to each watched key");
    let mut harvest = Harvest {
        keys: keys
            .into_iter()
            .map(|thread| thread.join().unwrap())
            .collect(),
        locks: lockers
            .into_iter()
            .flat_map(|thread| thread.join().unwrap())
            .collect(),
        jumps,
        ..Harvest::default()
    };
    for (path, thread) in watchers {
        let name = path.split('?').next().unwrap().to_owned();
        let own = is_own(path);
        harvest
            .watches
            .entry((name, own))
            .or_default()
            .push(thread.join().unwrap());
    }

    println!("faults, how often, and the longest until all was well: {done:?}");
    let wrong = judge(&harvest);
    assert!(
        wrong.is_empty(),
        "SEED={seed}: {} things that cannot have been:\n{}",
        wrong.len(),
        wrong[..wrong.len().min(5)].join("\n\n")
    );
}

/// Reads these pairs from the servers in turn, as another client.
fn read_all(
    datacenter: &Datacenter,
    world: &Arc<World>,
    pairs: impl Iterator<Item = PairId>,
    keys: &mut Vec<std::thread::JoinHandle<Registers>>,
) {
    let pairs: Vec<PairId> = pairs.collect();
    let endpoints = (0..datacenter.servers())
        .map(|i| datacenter.endpoint(i))
        .collect::<Vec<_>>();
    let world = Arc::clone(world);
    let id = 1000 + keys.len();
    let thread = std::thread::spawn(move || {
        endpoints[0].enter();
        let mut readers: Vec<KeyClient> = endpoints
            .into_iter()
            .map(|endpoint| KeyClient::new(endpoint, Arc::clone(&world), id).patient())
            .collect();
        for (n, pair) in pairs.into_iter().enumerate() {
            for slot in 0..2 {
                let at = n % readers.len();
                wait("a last read", TEST_TIMEOUT, || {
                    readers[at]
                        .read(pair, slot, "")
                        .0
                        .then_some(())
                        .ok_or("no answer".into())
                });
            }
        }
        let mut all = Registers::default();
        for reader in readers {
            all.history.extend(reader.log.history);
            all.indexes.extend(reader.log.indexes);
        }
        all
    });
    let read = thread.join().unwrap();
    keys.push(std::thread::spawn(move || read));
}

/// Returns all violations.
fn judge(harvest: &Harvest) -> Vec<String> {
    let mut wrong = Vec::new();
    let mut pairs: BTreeMap<PairId, Vec<registers::Operation>> = BTreeMap::new();
    let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
    for (pair, op) in harvest.keys.iter().flat_map(|log| &log.history) {
        pairs.entry(*pair).or_default().push(op.clone());
        let what = match op.answer {
            None => "unknown",
            Some(registers::Answer::Refused) => "refused",
            Some(_) => "answered",
        };
        *counts.entry(what).or_default() += 1;
    }

    println!(
        "operations on keys: {counts:?}, in {} histories",
        pairs.len()
    );
    for (pair, history) in &mut pairs {
        history.sort_by_key(|op| op.start);
        if let Err(reason) = registers::check(history) {
            wrong.push(format!("pair {pair:?}: {reason}"));
        }
    }

    // The index of each value's write, and when that was acknowledged.
    let mut indexes: BTreeMap<(PairId, usize), BTreeMap<Index, registers::Value>> = BTreeMap::new();
    for (at, index, value) in harvest.keys.iter().flat_map(|log| &log.indexes) {
        let known = indexes
            .entry(*at)
            .or_default()
            .entry(*index)
            .or_insert(*value);
        if known != value {
            wrong.push(format!(
                "{at:?}: index {index} was of {known} and of {value}"
            ));
        }
    }

    let mut sightings: BTreeMap<(PairId, usize), Vec<Sighting>> = BTreeMap::new();
    let mut count = 0;
    for (at, sighting, value) in harvest.keys.iter().flat_map(|log| &log.stale) {
        count += 1;
        sightings.entry(*at).or_default().push(sighting.clone());
        let written = |value| {
            pairs.get(&at.0).is_some_and(|ops| {
                ops.iter()
                    .any(|op| op.start <= sighting.end && op.call.writes().contains(&(at.1, value)))
            })
        };
        if let Some(value) = value.filter(|value| !written(*value)) {
            wrong.push(format!(
                "{at:?}: {value} was shown by {sighting:?}, and nobody had written it"
            ));
        }
    }

    let mut oldest = 0;
    for (at, sightings) in &sightings {
        let acked: BTreeMap<registers::Value, u64> = pairs[&at.0]
            .iter()
            .filter(|op| op.answer == Some(registers::Answer::Done(true)))
            .flat_map(|op| {
                op.call
                    .writes()
                    .into_iter()
                    .filter(|w| w.0 == at.1)
                    .map(|w| (w.1, op.end))
            })
            .collect();
        let known = indexes.get(at).into_iter().flatten();
        let acknowledged = known
            .filter_map(|(index, value)| Some((*index, *acked.get(value)?)))
            .collect();
        match stale::check(
            sightings,
            &acknowledged,
            u64::try_from(STALENESS_TOLERANCE.as_nanos()).unwrap(),
        ) {
            Ok(age) => oldest = oldest.max(age),
            Err(reason) => wrong.push(format!("stale, {at:?}: {reason}")),
        }
    }

    println!(
        "stale answers: {count}, the oldest {:.1} ms older than it said",
        oldest as f64 / 1e6
    );

    let mut by_lock: BTreeMap<LockId, Vec<locks::Operation>> = BTreeMap::new();
    for (lock, op) in &harvest.locks {
        by_lock.entry(*lock).or_default().push(op.clone());
    }
    let mut hold_counts = [0, 0];
    for (lock, history) in &mut by_lock {
        history.sort_by_key(|op| op.start);
        let expires = lock.1 == LOCKS;
        let nanos = |duration: Duration| u64::try_from(duration.as_nanos()).unwrap();
        match locks::exclusive(
            history,
            expires.then(|| nanos(SESSION_TTL)),
            nanos(LOCK_DELAY),
            &harvest.jumps,
        ) {
            Ok(count) => hold_counts[usize::from(expires)] += count,
            Err(reason) => wrong.push(format!("lock {lock:?}: {reason}")),
        }
        if !expires && let Err(reason) = locks::linearizable(history) {
            wrong.push(format!("lock {lock:?}: {reason}"));
        }
    }

    println!(
        "locks: {} operations; held {} times, with sessions that expire {} times",
        harvest.locks.len(),
        hold_counts[0],
        hold_counts[1]
    );

    let mut notifications = 0;
    for ((path, stale), readers) in &harvest.watches {
        let mut values = BTreeMap::new();
        for reader in readers {
            notifications += reader.len();
            if let Err(reason) = watch::check(reader, *stale, &mut values) {
                wrong.push(format!("watch of {path}: {reason}"));
            }
        }
    }
    println!("blocking readers were told {notifications} times");
    wrong
}

/// Parses `10m` or `90s`.
pub fn length(text: &str) -> Option<Duration> {
    let (number, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    let number: u64 = number.parse().ok()?;
    match unit {
        "s" => Some(Duration::from_secs(number)),
        "m" => Some(Duration::from_secs(number * 60)),
        "h" => Some(Duration::from_secs(number * 3600)),
        _ => None,
    }
}

#[test]
#[ignore = "needs root"]
fn linear() {
    causeway_testkit::lab::require();
    let var = |name: &str| std::env::var(name).ok();
    let seed = var("SEED")
        .and_then(|s| s.parse().ok())
        .unwrap_or_else(|| rand::random::<u32>().into());
    let servers = var("SERVERS").and_then(|s| s.parse().ok()).unwrap_or(3);
    let length = var("LENGTH")
        .and_then(|text| length(&text))
        .unwrap_or(Duration::from_secs(6));
    run(servers, length, seed);
}
