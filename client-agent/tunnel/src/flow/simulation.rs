//! Simulation of a flow whose streams break at random.
//!
//! Two programs write and read known bytes in chunks of random size. Frames are cut anywhere, and
//! those in flight are lost when the stream breaks. Every byte has to arrive once and in order,
//! the flow has to end, and [`Flow::check_invariants`] has to hold after every step. A failure
//! prints its seed.

use std::collections::VecDeque;

use bytes::{Bytes, BytesMut};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::{Flow, INITIAL_WINDOW, MAX_WINDOW};
use crate::frame::{Decoder, Frame, Position};

/// The byte that a program sends at this offset.
fn pattern(salt: u64, offset: u64) -> u8 {
    (offset.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 56) as u8 ^ salt as u8
}

/// A program and its end of the flow.
struct End {
    flow: Flow,
    salt: u64,
    to_send: u64,
    sent: u64,
    read: u64,
    /// Whether it reads only after it has sent everything, as in an upload.
    writes_first: bool,
    decoder: Decoder,
}

impl End {
    fn new(rng: &mut StdRng, salt: u64, writes_first: bool) -> Self {
        let window = INITIAL_WINDOW << rng.random_range(0..3);
        let to_send = if rng.random_bool(0.1) {
            0
        } else {
            rng.random_range(0..1_500_000)
        };
        Self {
            flow: Flow::new(window),
            salt,
            to_send,
            sent: 0,
            read: 0,
            writes_first,
            decoder: Decoder::default(),
        }
    }

    /// The program writes and reads as much as it can, in chunks of random size.
    fn run(&mut self, rng: &mut StdRng, peer: u64) {
        let max_bytes = self
            .flow
            .send_capacity()
            .min(usize::try_from(self.to_send - self.sent).unwrap());
        if max_bytes > 0 {
            let size = rng.random_range(1..=max_bytes.min(60_000)) as u64;
            let data: Vec<u8> = (self.sent..self.sent + size)
                .map(|at| pattern(self.salt, at))
                .collect();
            self.flow.push(Bytes::from(data));
            self.sent += size;
        }

        if self.sent == self.to_send {
            self.flow.finish();
        } else if self.writes_first {
            return;
        }

        let waiting: usize = self.flow.inbox().map(Bytes::len).sum();
        if waiting > 0 {
            let size = rng.random_range(1..=waiting);
            let bytes: Vec<u8> = self
                .flow
                .inbox()
                .flat_map(|b| b.iter().copied())
                .take(size)
                .collect();
            for byte in bytes {
                assert_eq!(byte, pattern(peer, self.read), "at offset {}", self.read);
                self.read += 1;
            }
            self.flow.consume(size);
        }
    }
}

fn run(seed: u64) {
    let rng = &mut StdRng::seed_from_u64(seed);
    let writes_first = rng.random_bool(0.3);
    let mut ends = [End::new(rng, 1, writes_first), End::new(rng, 2, false)];
    let breaks = rng.random_range(0.0..0.02);
    // Bytes in flight to each end.
    let mut wires: [VecDeque<Bytes>; 2] = Default::default();
    let at = ends[0].flow.open();
    ends[1].flow.connected(at).unwrap();

    let accept = ends[1].flow.position();
    let mut bytes = BytesMut::new();
    Frame::Ack(accept).encode(&mut bytes);
    wires[0].push_back(bytes.freeze());
    let mut down = 0_u32;
    for step in 0_u64.. {
        assert!(
            step < 200_000,
            "seed {seed}: the flow stands still: {:?}",
            ends.map(|e| e.flow)
        );
        for i in 0..2 {
            let peer = ends[1 - i].salt;
            ends[i].run(rng, peer);
            ends[i].flow.check_invariants();

            let mut out = BytesMut::new();
            let max_bytes = rng.random_range(1..100_000);
            let all = rng.random_bool(0.2);
            ends[i].flow.write_frames(&mut out, max_bytes, all);
            if !out.is_empty() {
                wires[1 - i].push_back(out.freeze());
            }
            ends[i].flow.check_invariants();
            assert!(
                ends[i].flow.buffered_bytes() as u64 <= 2 * MAX_WINDOW,
                "seed {seed}"
            );
        }
        for i in 0..2 {
            for _ in 0..rng.random_range(0..3) {
                let Some(mut bytes) = wires[i].pop_front() else {
                    break;
                };
                // Split at random: the rest arrives later, or never.
                let rest = bytes.split_off(rng.random_range(0..=bytes.len()));
                if !rest.is_empty() {
                    wires[i].push_front(rest);
                }
                while let Some(frame) = ends[i].decoder.next(&mut bytes).unwrap() {
                    ends[i]
                        .flow
                        .receive(frame)
                        .unwrap_or_else(|e| panic!("seed {seed}, end {i}: {e}"));
                    ends[i].flow.check_invariants();
                }
            }
        }
        if ends.iter().all(|end| end.flow.is_over()) {
            break;
        }
        if down == 0 && rng.random_bool(breaks) {
            down = rng.random_range(1..50);
            wires.iter_mut().for_each(VecDeque::clear);
            for end in &mut ends {
                end.flow.disconnected();
                end.decoder = Decoder::default();
            }
        } else if down > 0 {
            down -= 1;
            if down == 0 {
                // One end may have finished while the other still waits for the last
                // acknowledgement.
                if ends.iter().any(|end| end.flow.is_over()) {
                    for end in ends.iter_mut().filter(|end| !end.flow.is_over()) {
                        assert!(end.flow.peer_forgot(), "seed {seed}: cut short");
                        end.flow.check_invariants();
                    }
                    continue;
                }
                let positions: Vec<Position> =
                    ends.iter_mut().map(|end| end.flow.position()).collect();
                ends[0].flow.connected(positions[1]).unwrap();
                ends[1].flow.connected(positions[0]).unwrap();
                ends.iter().for_each(|end| end.flow.check_invariants());
            }
        }
    }

    for i in 0..2 {
        let all = ends[1 - i].to_send;
        assert_eq!(ends[i].read, all, "seed {seed}, end {i}: bytes are missing");
    }
}

#[test]
fn every_byte_arrives_once_and_in_order_whatever_breaks() {
    for seed in 0..40 {
        // Shown only if the test fails; an invariant does not know the seed.
        println!("seed {seed}");
        run(seed);
    }
}
