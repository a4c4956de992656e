//! Fuzz target of gossip: arbitrary packets and frames to a member that knows two others.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use causeway_proto::member::tag;

use super::envelope::{Envelope, PLAIN, SEALED};
use super::key::Key;
use super::machine::{Effect, MAX_SENT_PACKET_BYTES, Machine, Timing};
use super::wire::{Frame, Id, Item, sender};

/// The key of sealed packets in the corpus.
const KEY: [u8; 16] = *b"a key of gossip.";
const START: Duration = Duration::from_secs(1_700_000_000);

fn member(name: &str, host: u8) -> Machine {
    let id = Id {
        name: name.into(),
        generation: 7,
        addr: SocketAddr::from(([10, 0, 0, host], 8301)),
    };
    let tags = BTreeMap::from([(tag::DC.to_owned(), "dc1".to_owned())]);
    Machine::new(id, tags, Timing::default(), u64::from(host), START)
}

/// Splits the input into chunks: kind, length in two bytes, and up to that many bytes.
fn chunks(mut data: &[u8]) -> impl Iterator<Item = (u8, &[u8])> {
    std::iter::from_fn(move || {
        let ([kind, a, b], rest) = data.split_first_chunk::<3>()?;
        let len = usize::from(u16::from_be_bytes([*a, *b])).min(rest.len());
        let (chunk, rest) = rest.split_at(len);
        data = rest;
        Some((*kind, chunk))
    })
}

/// A sequence of packets.
pub fn packets(data: &[u8]) {
    let sealed = Envelope::new(&Key::new(&KEY).into_iter().collect::<Vec<_>>(), true, true);
    let plain = Envelope::new(&[], true, true);
    let mut machine = member("a", 1);
    let mut now = START;
    for (host, name) in [(2, "b"), (3, "c")] {
        machine.merge(now, &member(name, host).snapshot(now));
    }

    let mut input_bytes = 0;
    for (kind, bytes) in chunks(data).take(64) {
        input_bytes += bytes.len();
        round_trips(bytes);
        match kind % 8 {
            0 => {
                let _ = machine.handle_packet(now, bytes);
            }
            1 => {
                if let Ok(answers) = machine.handle_packet_by_tcp(now, bytes) {
                    answers.iter().for_each(|packet| sound(packet));
                }
            }
            2 => frame(&mut machine, now, bytes),
            3 => {
                let open = plain.open(bytes);
                assert_eq!(open.is_ok(), bytes.first() == Some(&PLAIN));
                assert!(
                    bytes.first() == Some(&SEALED) || sealed.open(bytes).is_err(),
                    "plain, where keys are asked for"
                );
                if let Ok(packet) = open.or_else(|_| sealed.open(bytes)) {
                    let _ = machine.handle_packet(now, &packet);
                }
            }
            4 => {
                // A sealed message can be opened, and a modified one cannot.
                let packet = sealed.seal([7; 12], bytes);
                assert_eq!(sealed.open(&packet).as_deref(), Ok(bytes));
                let mut touched = packet;
                let at = input_bytes % touched.len();
                touched[at] ^= 1 << (input_bytes % 8);
                assert!(sealed.open(&touched).is_err(), "byte {at}");
            }
            5 => machine.refused(now, SocketAddr::from(([10, 0, 0, bytes.len() as u8], 8301))),
            6 => {
                now += Duration::from_millis(50 * (1 + bytes.len() as u64));
                machine.handle_timeout(now);
            }
            _ => machine.gossip(),
        }
        drain(&mut machine, input_bytes);
    }

    assert_eq!(machine.id().name.as_ref(), "a");
    // Each member takes at least ten bytes of a packet.
    assert!(
        machine.members().len() <= 3 + input_bytes / 10,
        "{} members of {input_bytes} bytes",
        machine.members().len()
    );
    let known = Frame::State(machine.snapshot(now));
    assert_eq!(
        Frame::decode(&known.encode()),
        Ok(known),
        "what we tell can be read"
    );
}

/// Input over TCP.
fn frame(machine: &mut Machine, now: Duration, bytes: &[u8]) {
    match Frame::decode(bytes) {
        Ok(Frame::State(snapshot)) => {
            let _ = machine.judge(&snapshot);
            machine.merge(now, &snapshot);
        }
        Ok(Frame::Packets(packets)) => {
            for packet in packets.iter().take(64) {
                let _ = machine.handle_packet_by_tcp(now, packet);
            }
        }
        Ok(Frame::Taken(claim)) => machine.release_name(now, &claim.id),
        Ok(Frame::IAm(claim)) => {
            machine.dispute(now, &claim);
        }
        _ => {}
    }
}

/// Decoded messages encode to the same bytes. Bytes are compared, since a number may be NaN.
fn round_trips(bytes: &[u8]) {
    if let Ok(frame) = Frame::decode(bytes) {
        let again = frame.encode();
        assert_eq!(Frame::decode(&again).map(|f| f.encode()), Ok(again));
    }
    if let Ok(item) = Item::decode(bytes) {
        let again = item.encode();
        assert_eq!(Item::decode(&again).map(|i| i.encode()), Ok(again));
    }
}

/// Checks a packet that the machine sends: it fits into a datagram, and our parser accepts it.
fn sound(packet: &[u8]) {
    assert!(
        packet.len() <= MAX_SENT_PACKET_BYTES,
        "{} bytes",
        packet.len()
    );
    assert!(sender(packet).is_some_and(|id| id.name.as_ref() == "a"));
}

fn drain(machine: &mut Machine, input_bytes: usize) {
    let mut sent = 0;
    while let Some(effect) = machine.poll_effect() {
        if let Effect::Send { packet, .. } | Effect::ByTcp { packet, .. } = effect {
            sound(&packet);
            sent += 1;
        }
    }
    assert!(
        sent <= 64 + input_bytes,
        "{sent} packets for {input_bytes} bytes"
    );
}

#[cfg(test)]
#[test]
fn corpus() {
    causeway_testkit::corpus::run("gossip", 10, packets);
}
