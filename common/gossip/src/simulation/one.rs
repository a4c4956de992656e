//! Cost of a large datacenter for one member: joining, another state exchange, and a packet.
//!
//! ```text
//! MEMBERS=10000 cargo test --release -p causeway-gossip --lib one_of_many -- --nocapture
//! ```
#![allow(
    clippy::disallowed_methods,
    reason = "measures, and is told by the environment how many there are"
)]

use std::sync::Arc;
use std::time::Instant;

use super::*;
use crate::wire::{Frame, Header, Item, Message, Packet, Snapshot, State, Update};

fn member(n: u16) -> Machine {
    let tags = [
        ("role", "node"),
        ("dc", "dc1"),
        ("build", "1.8.7"),
        ("acls", "1"),
        ("segment", ""),
    ];
    let tags = tags
        .map(|(key, value)| (key.to_owned(), value.to_owned()))
        .into_iter();
    let tags = tags
        .chain([("id".to_owned(), format!("0f0e0d0c-0b0a-0908-0706-{n:012}"))])
        .collect();
    let id = Id {
        name: format!("agent-{n:05}").into(),
        generation: 1000,
        addr: addr(n),
    };
    Machine::new(id, tags, timing(), u64::from(n), s(1))
}

/// Runs the work and measures its duration.
fn timed<T>(work: impl FnOnce() -> T) -> (T, Duration) {
    let began = Instant::now();
    (work(), began.elapsed())
}

#[test]
fn one_of_many() {
    let many: u16 = std::env::var("MEMBERS")
        .ok()
        .and_then(|n| n.parse().ok())
        .unwrap_or(300);
    let members = (1..=many)
        .flat_map(|n| member(n).snapshot(s(1)).members)
        .collect();
    let all = Snapshot {
        from: member(1).id().clone(),
        members,
        clock: 0,
        events: Vec::new(),
    };
    let mut other = member(1);
    other.merge(s(1), &all);
    let bytes = Frame::State(other.snapshot(s(1))).encode();
    let read = || match Frame::decode(&bytes) {
        Ok(Frame::State(snapshot)) => snapshot,
        other => panic!("{other:?}"),
    };
    let mut one = member(0);
    let mut merge = |snapshot: Snapshot| {
        one.merge(s(1), &snapshot);
        std::iter::from_fn(|| one.poll_effect()).count()
    };
    let snapshot = read();
    let again = read();
    let (changes, joined) = timed(|| merge(snapshot));
    assert!(changes >= usize::from(many), "each is shown");

    let (changes, exchanged) = timed(|| merge(again));
    assert_eq!(changes, 0, "nothing was new");
    assert_eq!(one.members().len(), usize::from(many) + 1);

    // Each member reports that the next one is suspected.
    let packets = (1..many).map(|n| {
        let update = Update {
            id: Arc::new(member(n + 1).id().clone()),
            incarnation: 0,
            state: State::Suspect,
            left: false,
        };
        let from = member(n).id().clone();
        let to = one.id().clone();
        let header = Header {
            message: Message::Gossip,
            from,
            incarnation: 0,
            to,
        };
        [
            header.encode(),
            1_u16.to_be_bytes().to_vec(),
            update.encode(),
        ]
        .concat()
    });
    let packets: Vec<Vec<u8>> = packets.collect();
    let ((), packet_time) = timed(|| {
        packets
            .iter()
            .for_each(|packet| one.handle_packet(s(2), packet).unwrap())
    });
    println!(
        "one of {many}: joined with {} bytes of state in {joined:?}, another exchange \
         {exchanged:?}, a packet {:?}",
        bytes.len(),
        packet_time / u32::from(many)
    );
}

/// After a partition there are more updates than packets can carry within minutes.
#[test]
fn many_lives_do_not_keep_an_event_waiting() {
    let mut one = member(0);
    let known = |n: u16| member(n).snapshot(s(1)).members;
    for part in [1..=50, 51..=600] {
        let members = part.flat_map(known).collect();
        one.merge(
            s(1),
            &Snapshot {
                from: member(1).id().clone(),
                members,
                clock: 0,
                events: Vec::new(),
            },
        );
    }
    assert!(one.backlog() > 1000);
    while one.poll_effect().is_some() {}
    let event = crate::Event {
        id: 1,
        name: "deploy".into(),
        payload: vec![7; 300],
        version: 1,
        ..Default::default()
    };
    one.fire(s(2), event).unwrap();
    let sent = std::iter::from_fn(|| one.poll_effect()).filter_map(|effect| match effect {
        Effect::Send { packet, .. } => Some(Packet::decode(&packet).unwrap()),
        _ => None,
    });
    let sent: Vec<Packet> = sent.collect();
    let has_event = |packet: &&Packet| {
        packet
            .items
            .iter()
            .any(|item| matches!(item, Item::Event(_)))
    };
    assert!(
        sent.len() >= 2 && sent.iter().take(2).filter(has_event).count() == 1,
        "{}",
        sent.len()
    );
    assert!(sent.iter().all(|packet| !packet.updates.is_empty()));
}
