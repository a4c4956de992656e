//! Repeated crashes on the same data: SIGKILL during writes, with a disk that loses unsynced data;
//! a flipped bit, a full or read-only disk, a lost directory. Acknowledged writes survive, damage
//! is reported, and a server that lost its log does not vote with its old identity.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use causeway_testkit::harness::{self, TEST_TIMEOUT, wait};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use serde_json::json;

use crate::datacenter::{Datacenter, Endpoint, FULL, Knob, READ_ONLY};

/// Autopilot removes a replaced server after 10 s.
const REJOIN_TIMEOUT: Duration = Duration::from_secs(300);

/// Acknowledged keys with their values.
type Acknowledged = Arc<Mutex<BTreeMap<String, Vec<u8>>>>;

/// Writes unique keys until `stop`, and records the acknowledged ones.
fn writer(
    endpoint: &Endpoint,
    name: &str,
    seed: u64,
    stop: &AtomicBool,
    acknowledged: &Acknowledged,
) {
    endpoint.enter();
    let mut rng = StdRng::seed_from_u64(seed);
    let mut http = endpoint.client(Duration::from_secs(3));
    for n in 0.. {
        if stop.load(Ordering::SeqCst) {
            return;
        }
        let key = format!("{name}/{n}");
        let len = if rng.random_range(0..4) == 0 {
            rng.random_range(500..6000)
        } else {
            rng.random_range(1..60)
        };
        let mut value = vec![0_u8; len];
        // Some values are zeros, which on disk look like unwritten space.
        if rng.random_range(0..4) > 0 {
            rng.fill(&mut value[..]);
        }
        match http.request("PUT", &format!("/v1/kv/{key}"), &value) {
            Ok(answer) if answer.code == 200 => {
                drop(acknowledged.lock().unwrap().insert(key, value))
            }
            _ => harness::poll_delay(),
        }
    }
}

/// Keys below a prefix, as returned by a server.
fn below(
    datacenter: &Datacenter,
    server: usize,
    prefix: &str,
) -> Result<BTreeMap<String, Vec<u8>>, String> {
    let path = format!("/v1/kv/{prefix}?recurse");
    let answer = datacenter.ask_within(server, Duration::from_secs(10), "GET", &path, b"")?;
    match answer.code {
        200 => {
            let json = answer.json();
            let entries = json.as_array().ok_or("no list")?.iter();
            let pair = |e: &serde_json::Value| {
                let value = e["Value"]
                    .as_str()
                    .map_or(Ok(Vec::new()), |v| BASE64.decode(v))
                    .map_err(|e| e.to_string())?;
                Ok((e["Key"].as_str().ok_or("no key")?.to_owned(), value))
            };
            entries.map(pair).collect()
        }
        404 => Ok(BTreeMap::new()),
        code => Err(format!("{code} {}", answer.text())),
    }
}

/// Asserts that every acknowledged key is there with its value.
pub fn verify(
    datacenter: &Datacenter,
    server: usize,
    prefix: &str,
    acknowledged: &BTreeMap<String, Vec<u8>>,
    after: &str,
) {
    let found = wait("a read of what was written", TEST_TIMEOUT, || {
        below(datacenter, server, prefix)
    });
    for (key, value) in acknowledged {
        let has = found.get(key);
        assert!(
            has == Some(value),
            "after {after}: {key} was acknowledged with {} bytes, and is {:?}; {} of {} keys are there; the log of {}:\n{}",
            value.len(),
            has.map(Vec::len),
            found.len(),
            acknowledged.len(),
            datacenter.node(server).name,
            datacenter.node(server).log(),
        );
    }
}

/// Keeps one value of a round for later checks, and deletes the others.
fn keep(
    datacenter: &Datacenter,
    server: usize,
    name: &str,
    acknowledged: &BTreeMap<String, Vec<u8>>,
    retained: &mut BTreeMap<String, Vec<u8>>,
) {
    let Some(value) = acknowledged.values().next() else {
        return;
    };
    let key = format!("kept/{name}");
    if datacenter
        .request(server, "PUT", &format!("/v1/kv/{key}"), value)
        .is_ok_and(|a| a.code == 200)
    {
        retained.insert(key, value.clone());
    }
    let _ = datacenter.request(server, "DELETE", &format!("/v1/kv/{name}/?recurse"), b"");
}

/// Length of a file without its trailing zeros.
pub fn used(bytes: &[u8]) -> usize {
    // By blocks first: a segment is 16 MB, nearly all of it zeros.
    const ZEROS: [u8; 4096] = [0; 4096];
    let blocks = bytes
        .chunks(ZEROS.len())
        .rposition(|block| *block != ZEROS[..block.len()])
        .map_or(0, |i| i + 1);
    let end = bytes.len().min(blocks * ZEROS.len());
    bytes[..end]
        .iter()
        .rposition(|b| *b != 0)
        .map_or(0, |i| i + 1)
}

pub fn files(dir: &Path, extension: &str) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(dir)
        .into_iter()
        .flatten()
        .flatten()
        .map(|e| e.path());
    let mut files: Vec<PathBuf> = entries
        .filter(|p| p.extension().is_some_and(|e| e == extension))
        .collect();
    files.sort();
    files
}

/// Flips one bit in the used part of the log or a snapshot. Returns the file, the position and the
/// former content. Every second time near the end of the log, where damage resembles a torn write.
fn flip(raft: &Path, rng: &mut StdRng) -> (PathBuf, usize, Vec<u8>) {
    let log = files(&raft.join("wal"), "wal");
    let newest = log.last().filter(|_| rng.random_range(0..2) == 0).cloned();
    let all = [log, files(&raft.join("snapshots"), "snap")].concat();
    let last = newest.is_some();
    let path = newest.unwrap_or_else(|| all.choose(rng).unwrap().clone());
    let good = std::fs::read(&path).unwrap();
    let used = used(&good);
    let at = rng.random_range(if last { used.saturating_sub(400) } else { 0 }..used);
    let mut bad = good.clone();
    bad[at] ^= 1 << rng.random_range(0..8);
    std::fs::write(&path, &bad).unwrap();
    (path, at, good)
}

/// Starts a server that may refuse. Returns its log, or `None` if it runs.
pub fn start(datacenter: &mut Datacenter, i: usize) -> Option<String> {
    datacenter.start(i);
    let refused = wait("a start, or its refusal", TEST_TIMEOUT, || {
        let child = datacenter.federation.nodes[i].child.as_mut().unwrap();
        if child.try_wait().unwrap().is_some() {
            return Ok(true);
        }
        match datacenter.request(i, "GET", "/v1/status/leader", b"") {
            Ok(answer) if answer.code == 200 => Ok(false),
            other => Err(format!("{other:?}")),
        }
    });
    refused.then(|| {
        datacenter.kill(i);
        datacenter.node(i).log()
    })
}

/// Whether a refusal names the file and, for the log, the byte.
fn is_named(refusal: &str, path: &Path) -> bool {
    let name = path.file_name().unwrap().to_string_lossy().into_owned();
    let snapshot = path.extension().is_some_and(|e| e == "snap");
    (refusal.contains(&name) || snapshot && refusal.contains("snapshots"))
        && (snapshot || refusal.contains("at byte"))
}

struct Stops<'a>(&'a AtomicBool);

impl Drop for Stops<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::SeqCst);
    }
}

pub fn write_for_a_while(
    datacenter: &Datacenter,
    name: &str,
    rng: &mut StdRng,
    then: impl FnOnce(),
) -> BTreeMap<String, Vec<u8>> {
    let acknowledged = Acknowledged::default();
    let stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        // Also on a panic in `then`, since the scope waits for its threads.
        let _stops = Stops(&stop);
        for w in 0..4 {
            let endpoint = datacenter.endpoint(w % datacenter.servers());
            let seed = rng.random();
            let acknowledged = &acknowledged;
            let stop = &stop;
            let name = format!("{name}/{w}");
            scope.spawn(move || writer(&endpoint, &name, seed, stop, acknowledged));
        }
        wait("a write", TEST_TIMEOUT, || {
            (!acknowledged.lock().unwrap().is_empty())
                .then_some(())
                .ok_or("none".to_owned())
        });
        harness::pace_until(Instant::now() + Duration::from_millis(rng.random_range(0..250)));
        then();
    });
    std::mem::take(&mut *acknowledged.lock().unwrap())
}

pub fn prepare(name: &str, servers: usize) -> Datacenter {
    let cut = json!({"raft_snapshot_threshold": 300, "raft_snapshot_interval": "0s", "raft_trailing_logs": 50});
    let mut datacenter = Datacenter::prepare(name, servers, &cut);
    for i in 0..servers {
        datacenter.turn(i, Knob::Lose, 1);
        datacenter.turn(i, Knob::Torn, 40);
        datacenter.turn(i, Knob::Slow, 2000);
        datacenter.start(i);
    }
    datacenter.settle(TEST_TIMEOUT);
    datacenter
}

/// Kills by process ID, since the writers share `datacenter`.
fn kill_now(datacenter: &Datacenter, servers: impl IntoIterator<Item = usize>) {
    for i in servers {
        if let Some(child) = &datacenter.node(i).child {
            harness::signal(child, "KILL");
        }
    }
}

fn seed() -> u64 {
    let configured = std::env::var("SEED").ok().and_then(|s| s.parse().ok());
    configured.unwrap_or_else(|| rand::random::<u32>().into())
}

fn rounds(short: usize, share: fn(usize) -> usize) -> usize {
    let configured = std::env::var("LENGTH")
        .ok()
        .and_then(|rounds| rounds.parse::<usize>().ok());
    configured.map_or(short, share)
}

/// A single server: its disk is the only copy.
#[test]
fn crash_alone() {
    let seed = seed();
    let rounds = rounds(7, |all| all * 4 / 5);
    println!("SEED={seed}: {rounds} rounds of one server");
    let mut rng = StdRng::seed_from_u64(seed);
    let mut datacenter = prepare("crash", 1);
    let raft = datacenter.node(0).dir.join("data/raft");
    let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
    let mut retained = BTreeMap::new();
    for round in 0..rounds {
        let name = format!("c{round}");
        let full = round % 7 == 5;
        let flipped = matches!(round % 7, 1 | 3 | 4);
        // Every second time all of the log is acknowledged, and nothing follows the damage that
        // would reveal it.
        let calm = flipped && rng.random_range(0..2) == 0;
        let acknowledged = write_for_a_while(&datacenter, &name, &mut rng, || {
            if full {
                // Some writes hit the full disk.
                datacenter.turn(0, Knob::Error, FULL);
                let refused = || {
                    datacenter
                        .request(0, "PUT", "/v1/kv/full", b"x")
                        .is_ok_and(|a| a.code == 200)
                };
                assert!(!refused(), "a write was acknowledged that no disk took");
            }
            if !calm && !full {
                kill_now(&datacenter, [0]);
            }
        });
        if full {
            // The server cannot trust its disk any more and exits with the reason.
            wait("a server without a disk to end", TEST_TIMEOUT, || {
                let child = datacenter.federation.nodes[0].child.as_mut().unwrap();
                child
                    .try_wait()
                    .unwrap()
                    .ok_or_else(|| "it runs".to_owned())
            });
            let log = datacenter.node(0).log();
            assert!(
                log.contains("cannot go on") && log.contains("No space left on device"),
                "{log}"
            );
        }
        datacenter.kill(0);
        datacenter.turn(0, Knob::Error, 0);
        let what = match round % 7 {
            _ if flipped => {
                let (path, at, good) = flip(&raft, &mut rng);
                let bad = std::fs::read(&path).unwrap();
                match start(&mut datacenter, 0) {
                    Some(refusal) => {
                        assert!(
                            is_named(&refusal, &path),
                            "byte {at} of {} was changed: {refusal}",
                            path.display()
                        );
                        assert!(
                            std::fs::read(&path).unwrap() == bad,
                            "a damaged file was changed"
                        );
                        std::fs::write(&path, good).unwrap();
                        "a flipped bit, refused"
                    }
                    // The damage hit an unacknowledged write or an old snapshot.
                    None => "a flipped bit where nothing was kept",
                }
            }
            6 => {
                datacenter.turn(0, Knob::Error, READ_ONLY);
                let refusal =
                    start(&mut datacenter, 0).expect("a start on a disk that cannot be written");
                assert!(
                    refusal.contains("Read-only file system") && refusal.contains("data"),
                    "{refusal}"
                );
                datacenter.turn(0, Knob::Error, 0);
                "a read-only disk"
            }
            _ if full => "a full disk",
            _ => "kill -9",
        };
        *counts.entry(what).or_default() += 1;
        if !datacenter.is_up(0)
            && let Some(refusal) = start(&mut datacenter, 0)
        {
            panic!("round {round}, {what}: it does not start again: {refusal}");
        }
        verify(
            &datacenter,
            0,
            &format!("{name}/"),
            &acknowledged,
            &format!("round {round}, {what}"),
        );
        keep(&datacenter, 0, &name, &acknowledged, &mut retained);
        if round % 20 == 19 || round + 1 == rounds {
            verify(&datacenter, 0, "kept/", &retained, "many rounds");
            println!("{:4} rounds: {counts:?}", round + 1);
        }
    }
}

/// Three servers: at least one has every acknowledged write.
#[test]
fn crash_of_three() {
    let seed = seed();
    let rounds = rounds(3, |all| all / 5);
    println!("SEED={seed}: {rounds} rounds of three servers");
    let mut rng = StdRng::seed_from_u64(seed);
    let mut datacenter = prepare("crash3", 3);
    let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
    let mut retained = BTreeMap::new();
    for round in 0..rounds {
        let name = format!("c{round}");
        let leader = wait("a leader", TEST_TIMEOUT, || {
            datacenter.leader().ok_or("none".to_owned())
        });
        let other = (leader + rng.random_range(1..3)) % 3;
        let (what, victims) = match round % 10 {
            0 | 5 => ("all killed", vec![0, 1, 2]),
            1 | 6 => ("the leader killed", vec![leader]),
            2 => ("a lost directory", vec![other]),
            3 | 7 => ("the leader's disk full", vec![leader]),
            4 => (
                "a flipped bit",
                vec![[leader, other][rng.random_range(0..2)]],
            ),
            8 => ("the leader's disk read-only", vec![leader]),
            _ => ("two killed", vec![leader, other]),
        };
        let error = if what.contains("full") {
            FULL
        } else if what.contains("read-only") {
            READ_ONLY
        } else {
            0
        };
        let acknowledged = write_for_a_while(&datacenter, &name, &mut rng, || {
            if error != 0 {
                datacenter.turn(leader, Knob::Error, error);
                // The others continue without it.
                wait("a write without the leader's disk", TEST_TIMEOUT, || {
                    let answer =
                        datacenter.request(other, "PUT", &format!("/v1/kv/{name}/on"), b"on")?;
                    if answer.code == 200 {
                        Ok(())
                    } else {
                        Err(answer.text())
                    }
                });
            }
            kill_now(&datacenter, victims.iter().copied());
        });
        victims.iter().for_each(|i| datacenter.kill(*i));
        victims
            .iter()
            .for_each(|i| datacenter.turn(*i, Knob::Error, 0));
        let raft = datacenter.node(victims[0]).dir.join("data/raft");
        let mut gone = what == "a lost directory";
        if what == "a flipped bit" {
            let (path, at, _) = flip(&raft, &mut rng);
            if let Some(refusal) = start(&mut datacenter, victims[0]) {
                assert!(
                    is_named(&refusal, &path),
                    "byte {at} of {} was changed: {refusal}",
                    path.display()
                );
                gone = true;
            }
        }
        if gone {
            // As the refusal advises: move the directory away.
            std::fs::remove_dir_all(&raft).unwrap();
        }
        for i in victims
            .iter()
            .copied()
            .filter(|i| what != "a flipped bit" || gone && *i == victims[0])
        {
            if let Some(refusal) = start(&mut datacenter, i) {
                panic!(
                    "round {round}, {what}: {} does not start again: {refusal}",
                    datacenter.node(i).name
                );
            }
        }
        datacenter.settle(TEST_TIMEOUT);
        if gone {
            taken_in_anew(&datacenter, victims[0], round);
        }
        *counts.entry(what).or_default() += 1;
        let reader = rng.random_range(0..3);
        verify(
            &datacenter,
            reader,
            &format!("{name}/"),
            &acknowledged,
            &format!("round {round}, {what}"),
        );
        keep(&datacenter, reader, &name, &acknowledged, &mut retained);
        if round % 20 == 19 || round + 1 == rounds {
            verify(&datacenter, reader, "kept/", &retained, "many rounds");
            println!("{:4} rounds of three: {counts:?}", round + 1);
        }
    }
}

/// Waits until a server that lost its log has caught up and is one of three voters, with its new
/// identity only.
fn taken_in_anew(datacenter: &Datacenter, i: usize, round: usize) {
    let key = format!("anew/{round}");
    wait("a write", TEST_TIMEOUT, || {
        let answer = datacenter.ask_within(
            i,
            Duration::from_secs(10),
            "PUT",
            &format!("/v1/kv/{key}"),
            b"x",
        )?;
        if answer.code == 200 {
            Ok(())
        } else {
            Err(answer.text())
        }
    });
    wait("it to have what was written since", TEST_TIMEOUT, || {
        let answer = datacenter.request(i, "GET", &format!("/v1/kv/{key}?stale"), b"")?;
        if answer.code == 200 {
            Ok(())
        } else {
            Err(answer.text())
        }
    });
    wait("three voters", REJOIN_TIMEOUT, || {
        let at = datacenter.leader().ok_or("no leader")?;
        let servers = datacenter
            .request(at, "GET", "/v1/operator/raft/configuration", b"")?
            .json()["Servers"]
            .clone();
        let servers = servers.as_array().cloned().unwrap_or_default();
        let names: BTreeSet<_> = servers
            .iter()
            .filter(|s| s["Voter"] == true)
            .map(|s| s["Node"].to_string())
            .collect();
        if servers.len() == 3 && names.len() == 3 {
            Ok(())
        } else {
            Err(format!("{servers:?}"))
        }
    });
}
