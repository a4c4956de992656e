//! Tests of the model of Raft by itself.

use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;
use std::time::Duration;

use causeway_testkit::raft_model::{Effect, Envelope, Flaw, Image, Raft};

use crate::catch_panic::catch_panic;

/// Sender, receiver, message.
type Sent = (usize, usize, Envelope<u64>);

/// Messages, syncs and crashes in random order: committed entries persist in the same order on all
/// servers, and reads see them. Returns the numbers of entries and reads.
fn run(seed: u64, flaw: Option<Flaw>) -> (u64, u64) {
    let mut reads = 0;
    let mut state = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15);
    let mut random = move || {
        // Xorshift.
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        (state >> 11) as f64 / (1_u64 << 53) as f64
    };

    // With some seeds there is a fourth server, which is a voter at times.
    let count = if seed.is_multiple_of(4) { 4 } else { 3 };
    let mut now = Duration::ZERO;
    let mut servers: Vec<Raft<u64>> = (0..count)
        .map(|id| Raft::new(id, Image::default(), now, random()).with(flaw))
        .collect();
    let mut stores = vec![Vec::<(u64, u64)>::new(); count];
    let mut letters: Vec<Sent> = Vec::new();

    // Messages that take as long as an election.
    let mut late: VecDeque<(u64, Sent)> = VecDeque::new();
    let mut syncs: Vec<(usize, u64)> = Vec::new();
    let mut log = BTreeMap::new();
    let mut leaders = BTreeMap::new();
    let mut pending_reads = BTreeMap::new();
    for step in 0..6000_u64 {
        // The server that bootstrapped the cluster may have died before any other heard of it.
        if servers
            .iter()
            .all(|server| server.members().voters.is_empty())
        {
            servers[0].bootstrap(now, (0..3).collect());
        }
        let calm = step > 5000;
        // For two seconds at a time, one server is cut off and receives only delayed messages. No
        // writes are proposed there, nor shortly before.
        let away = if calm {
            count
        } else {
            (step / 1000 % 4) as usize
        };
        now += Duration::from_millis(2);
        let at = (random() * count as f64) as usize;
        match (random() * 100.0) as u32 {
            0 if !calm => {
                let disk = servers[at].crash(random());
                stores[at] = decode(&disk.base.state);
                servers[at] = Raft::new(at, disk, now, random()).with(flaw);
                syncs.retain(|(syncing_server, _)| *syncing_server != at);
            }
            1..10 if at != away && step % 1000 < 800 => {
                let _ = servers[at].propose(now, Rc::new(step));
            }
            10..14 => {
                let acknowledged = log.keys().next_back().copied().unwrap_or(0_u64);
                if servers[at].read(now, step) {
                    pending_reads.insert((at, step), acknowledged);
                }
            }
            14 if servers[at].log_length() > 20 => {
                let state = encode(&stores[at]);
                servers[at].compact(state);
            }
            15..18 if count > 3 && step % 1000 < 800 => {
                for server in servers.iter_mut().filter(|server| server.id() != away) {
                    let mut members = server.members().clone();
                    if members.learners.remove(&3) {
                        members.voters.insert(3);
                    } else {
                        members.voters.remove(&3);
                        members.learners.insert(3);
                    }
                    server.change(now, members);
                }
            }
            _ => {}
        }
        (0..count).for_each(|id| servers[id].tick(now, random()));
        while late.front().is_some_and(|(at, _)| *at <= step) {
            if let Some((_, (from, to, letter))) = late.pop_front() {
                servers[to].handle(now, from, letter, random());
            }
        }
        for _ in 0..(random() * 8.0) as usize {
            if !letters.is_empty() {
                let place = if calm {
                    0
                } else {
                    (random() * letters.len() as f64) as usize
                };
                let (from, to, letter) = letters.remove(place);
                if from == away || to == away {
                    continue;
                }
                if !calm && random() < 0.05 {
                    late.push_back((step + 700, (from, to, letter)));
                    continue;
                }
                if !calm && random() < 0.1 {
                    letters.push((from, to, letter.clone()));
                }
                if calm || random() > 0.1 {
                    servers[to].handle(now, from, letter, random());
                }
            }
        }
        if !syncs.is_empty() && random() < 0.8 {
            let (at, write) = syncs.remove(0);
            servers[at].synced(write);
        }
        for id in 0..count {
            if servers[id].leads() {
                assert_eq!(
                    *leaders.entry(servers[id].term()).or_insert(id),
                    id,
                    "seed {seed}: two lead"
                );
            }
            for effect in servers[id].effects() {
                match effect {
                    Effect::Send(to, letter) => letters.push((id, to, letter)),
                    Effect::Sync(write) => syncs.push((id, write)),
                    Effect::Apply(index, entry) => {
                        let is = (entry.term, entry.command.as_deref().copied());
                        assert_eq!(
                            *log.entry(index).or_insert(is),
                            is,
                            "seed {seed}: entry {index}"
                        );
                        assert_eq!(
                            stores[id].last().map_or(0, |last| last.0) + 1,
                            index,
                            "seed {seed}"
                        );
                        stores[id].push((index, is.1.unwrap_or_default()));
                    }
                    Effect::Restore(snapshot) => stores[id] = decode(&snapshot.state),
                    Effect::Readable(number) => {
                        let has = stores[id].last().map_or(0, |last| last.0);
                        assert!(
                            has >= pending_reads[&(id, number)],
                            "seed {seed}: a read at {id} sees {has}"
                        );
                        reads += 1;
                    }
                    Effect::Heard { .. } => {}
                }
            }
        }
        // Drop the oldest messages beyond about a second's worth.
        let excess = letters.len().saturating_sub(200);
        letters.drain(..excess);
    }

    let last = log.keys().next_back().copied().unwrap_or(0);
    let has: Vec<usize> = stores.iter().map(Vec::len).collect();
    assert!(
        has.iter().all(|has| *has as u64 + 5 >= last && last > 5),
        "seed {seed}: of {last} entries they have {has:?}"
    );
    (last, reads)
}

#[test]
fn the_model_keeps_what_it_acknowledged() {
    let ran: Vec<(u64, u64)> = (1..20).map(|seed| run(seed, None)).collect();
    let (commits, reads): (u64, u64) = ran
        .iter()
        .fold((0, 0), |all, one| (all.0 + one.0, all.1 + one.1));
    assert!(commits > 0 && reads > 0, "{commits} entries, {reads} reads");
}

#[test]
fn each_flaw_of_the_model_is_found() {
    for flaw in Flaw::ALL {
        let found =
            (1..1000).find_map(|seed| Some((seed, catch_panic(|| run(seed, Some(flaw))).err()?)));
        let (seed, reason) = found.unwrap_or_else(|| panic!("{flaw:?} is not found by 1000 seeds"));
        println!("{flaw:?} is found by seed {seed}: {reason}");
    }
}

fn encode(store: &[(u64, u64)]) -> Vec<u8> {
    store
        .iter()
        .flat_map(|(index, value)| [index.to_le_bytes(), value.to_le_bytes()].concat())
        .collect()
}

fn decode(state: &[u8]) -> Vec<(u64, u64)> {
    let number = |bytes: &[u8]| u64::from_le_bytes(bytes.try_into().unwrap());
    state
        .chunks(16)
        .map(|pair| (number(&pair[..8]), number(&pair[8..])))
        .collect()
}
