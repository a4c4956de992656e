//! Each kind of damage to a server's files. The server names the file and, for the log, the
//! position, changes nothing and does not run, so it does not vote. With the original files it
//! continues.

use std::fs;
use std::path::{Path, PathBuf};

use causeway_testkit::harness::{TEST_TIMEOUT, wait};
use rand::SeedableRng as _;
use rand::rngs::StdRng;

use crate::crash::{files, prepare, start, used, verify, write_for_a_while};

fn change(path: &Path, how: impl FnOnce(&mut Vec<u8>)) {
    let mut bytes = fs::read(path).unwrap();
    how(&mut bytes);
    fs::write(path, bytes).unwrap();
}

fn log(raft: &Path) -> PathBuf {
    files(&raft.join("wal"), "wal").pop().unwrap()
}

fn snapshots(raft: &Path) -> Vec<PathBuf> {
    files(&raft.join("snapshots"), "snap")
}

/// Name, change to the directory `raft`, and expected text of the refusal.
type Form = (&'static str, fn(&Path), &'static str);

const FORMS: [Form; 11] = [
    (
        "a flipped bit in the first record",
        |raft| change(&log(raft), |log| log[45] ^= 4),
        ".wal at byte 24:",
    ),
    (
        "a flipped bit in the last write",
        |raft| change(&log(raft), |log| *last(log) ^= 4),
        ".wal at byte ",
    ),
    (
        "another's sector in the log",
        |raft| change(&log(raft), |log| middle(log).fill(0xEE)),
        ".wal at byte ",
    ),
    (
        "half of the log",
        |raft| change(&log(raft), |log| log.truncate(used(log) / 2)),
        ".wal at byte ",
    ),
    (
        "no log",
        |raft| fs::remove_dir_all(raft.join("wal")).unwrap(),
        "the log (wal) is missing",
    ),
    (
        "a flipped bit in the newest snapshot",
        |raft| flip(snapshots(raft).last().unwrap()),
        ".snap: ",
    ),
    (
        "a flipped bit in each snapshot",
        |raft| snapshots(raft).iter().for_each(|path| flip(path)),
        ".snap: ",
    ),
    (
        "without the newest snapshot",
        |raft| fs::remove_file(snapshots(raft).last().unwrap()).unwrap(),
        "snapshots",
    ),
    (
        "no snapshots",
        |raft| fs::remove_dir_all(raft.join("snapshots")).unwrap(),
        "snapshots",
    ),
    (
        "another name of its own",
        |raft| change(&raft.join("owner"), |name| name[0] ^= 1),
        "(owner)",
    ),
    (
        "no name of its own",
        |raft| fs::remove_file(raft.join("owner")).unwrap(),
        "(owner)",
    ),
];

/// A byte of the last record, before its end marker.
fn last(log: &mut [u8]) -> &mut u8 {
    let at = used(log) - 2;
    &mut log[at]
}

fn middle(log: &mut [u8]) -> &mut [u8] {
    let at = used(log) / 2 / 512 * 512;
    &mut log[at..at + 512]
}

fn flip(path: &Path) {
    change(path, |bytes| {
        let at = bytes.len() / 2;
        bytes[at] ^= 1;
    });
}

/// Contents of the server's files.
fn file_contents(raft: &Path) -> Vec<(PathBuf, Vec<u8>)> {
    let all = [
        files(&raft.join("wal"), "wal"),
        snapshots(raft),
        vec![raft.join("owner")],
    ]
    .concat();
    all.into_iter()
        .filter_map(|path| Some((path.clone(), fs::read(path).ok()?)))
        .collect()
}

#[test]
fn damage_is_named() {
    let mut rng = StdRng::seed_from_u64(1);
    let mut datacenter = prepare("damage", 3);
    let leader = wait("a leader", TEST_TIMEOUT, || {
        datacenter.leader().ok_or("none".to_owned())
    });
    let victim = (leader + 1) % 3;
    let raft = datacenter.node(victim).dir.join("data/raft");

    // Two snapshots, and a log that starts after the first of them.
    let mut rounds = 0;
    wait("two snapshots", TEST_TIMEOUT, || {
        rounds += 1;
        write_for_a_while(&datacenter, &format!("d{rounds}"), &mut rng, || {});
        let found = snapshots(&raft).len();
        if found == 2 {
            Ok(())
        } else {
            Err(format!("{found}"))
        }
    });

    let acknowledged = write_for_a_while(&datacenter, "last", &mut rng, || {});
    // A follower that lags would be killed in the middle of a write, and damage to a torn write is
    // no reason to refuse.
    wait("the follower to have all writes", TEST_TIMEOUT, || {
        let answer =
            datacenter.ask_within(victim, TEST_TIMEOUT, "GET", "/v1/kv/last/?keys&stale", b"")?;
        let keys = answer.text();
        let lacking = acknowledged
            .keys()
            .filter(|key| !keys.contains(&format!("\"{key}\"")))
            .count();
        if lacking == 0 {
            Ok(())
        } else {
            Err(format!("{lacking} are not among {keys}"))
        }
    });

    datacenter.kill(victim);
    let good = file_contents(&raft);
    for (form, harm, message) in FORMS {
        harm(&raft);
        let bad = file_contents(&raft);
        assert!(bad != good, "{form}: nothing was done");
        let refusal = start(&mut datacenter, victim).unwrap_or_else(|| panic!("{form}: it runs"));
        assert!(
            refusal.contains(message),
            "{form} has to be told as {message:?}: {refusal}"
        );
        assert!(file_contents(&raft) == bad, "{form}: something was changed");
        println!("{form}: {}", refusal.lines().last().unwrap_or_default());
        for (path, bytes) in good.iter().filter(|file| !bad.contains(file)) {
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, bytes).unwrap();
        }
    }

    if let Some(refusal) = start(&mut datacenter, victim) {
        panic!("it does not start on what it had: {refusal}");
    }
    datacenter.settle(TEST_TIMEOUT);
    verify(
        &datacenter,
        victim,
        "last/",
        &acknowledged,
        "all that damage",
    );
}
