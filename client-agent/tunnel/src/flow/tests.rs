//! Tests of the two ends of a flow, joined without sockets.

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::frame::Decoder;

fn joined() -> (Flow, Flow) {
    let mut a = Flow::new(1 << 20);
    let mut b = Flow::new(1 << 20);
    let at = a.open();
    b.connected(at).unwrap();
    let at = b.position();
    a.receive(Frame::Ack(at)).unwrap();
    (a, b)
}

/// Passes everything that one end can send now to the other.
fn pass(from: &mut Flow, to: &mut Flow) {
    let mut bytes = BytesMut::new();
    from.write_frames(&mut bytes, 1 << 20, true);
    let mut decoder = Decoder::default();
    let mut bytes = bytes.freeze();
    while let Some(frame) = decoder.next(&mut bytes).unwrap() {
        to.receive(frame).unwrap();
        to.check_invariants();
    }
    from.check_invariants();
}

#[test]
fn each_direction_ends_by_itself() {
    let (mut a, mut b) = joined();
    a.push(Bytes::from_static(b"query"));
    a.finish();
    pass(&mut a, &mut b);
    assert_eq!(b.inbox().next().map(|b| &b[..]), Some(&b"query"[..]));
    b.consume(5);
    assert!(
        b.is_received() && !b.is_over() && b.send_capacity() > 0,
        "the other half is open"
    );
    b.push(Bytes::from_static(b"answer"));
    pass(&mut b, &mut a);
    a.consume(6);
    assert!(!a.is_received() && !a.is_over());
    b.finish();
    pass(&mut b, &mut a);
    assert!(!b.is_over(), "nobody has acknowledged its end");
    pass(&mut a, &mut b);
    assert!(a.is_over() && b.is_over());
    assert_eq!((a.buffered_bytes(), b.buffered_bytes()), (0, 0));
}

/// Bytes of data in one network packet.
const PACKET_BYTES: usize = 1200;

/// Simulates a transfer of some seconds. Returns the final window, and the share of the path's
/// capacity used in the second half.
fn transfer(path: usize, loss: f64, reads: bool) -> (u64, f64) {
    let mut a = Flow::new(0);
    let mut b = Flow::new(2 * INITIAL_WINDOW);
    let mut rng = StdRng::seed_from_u64(1);
    b.connected(a.open()).unwrap();
    a.receive(Frame::Ack(b.position())).unwrap();
    let mut there = VecDeque::new();
    let mut back = VecDeque::new();
    let mut free_at = 0;
    let mut arrives = 0;
    let mut decoders = [Decoder::default(), Decoder::default()];
    let end = 6000;
    let mut half = 0;

    for now in 0..end {
        a.grow_windows(Duration::from_millis(now as u64), |_| true);
        while a.send_capacity() > 0 {
            a.push(Bytes::from(vec![0; a.send_capacity().min(MAX_DATA_BYTES)]));
        }
        while a.has_frames() {
            let mut out = BytesMut::new();
            a.write_frames(&mut out, PACKET_BYTES, false);
            free_at = free_at.max(now * path) + out.len();
            // A lost packet arrives one round trip later, and delays those behind it.
            let again = if rng.random_bool(loss) { 85 } else { 0 };
            arrives = arrives.max(free_at / path + 40 + again);
            there.push_back((arrives, out.freeze()));
        }

        let mut out = BytesMut::new();
        b.write_frames(&mut out, MAX_DATA_BYTES, false);
        back.push_back((now + 40, out.freeze()));
        for (flow, wire, decoder) in [(&mut b, &mut there, 0), (&mut a, &mut back, 1)] {
            while let Some((_, mut bytes)) = wire.front().filter(|(at, _)| *at <= now).cloned() {
                wire.pop_front();
                while let Some(frame) = decoders[decoder].next(&mut bytes).unwrap() {
                    flow.receive(frame).unwrap();
                }
            }
        }

        if reads {
            b.consume(b.inbox().map(Bytes::len).sum());
        }
        b.grow_windows(Duration::from_millis(now as u64), |_| true);
        a.check_invariants();
        b.check_invariants();
        if now == end / 2 {
            half = b.receive.received;
        }
    }
    (
        b.receive.window,
        (b.receive.received - half) as f64 / (path * end / 2) as f64,
    )
}

#[test]
fn the_window_is_what_the_path_carries_and_not_much_more() {
    // The path's capacity is in bytes per millisecond, with a round trip of 80 ms.
    for (path, min, max) in [
        (1250, 1, 512 << 10),
        (12_500, 2_000_000, 3_000_000),
        (25_000, 4_000_000, MAX_WINDOW),
    ] {
        let (window, share) = transfer(path, 0.0, true);
        assert!(
            (min..=max).contains(&window) && share > 0.9,
            "{path}: {window}, {share}"
        );
    }
    assert_eq!(
        transfer(12_500, 0.0, false).0,
        2 * INITIAL_WINDOW,
        "the program is what is slow"
    );
}

#[test]
fn a_path_that_loses_packets_is_used() {
    for loss in [0.001, 0.01] {
        let (window, share) = transfer(12_500, loss, true);
        assert!(
            share > 0.85,
            "loss {loss}: {share} with a window of {window}"
        );
    }
}

#[test]
fn without_memory_a_flow_goes_on_with_its_first_windows() {
    let (mut a, mut b) = joined();
    a.receive(Frame::Ack(Position {
        received: 0,
        limit: MAX_WINDOW,
    }))
    .unwrap();
    a.push(Bytes::from(vec![0; a.send_capacity()]));
    a.grow_windows(Duration::ZERO, |_| false);
    assert_eq!(
        (a.buffered_bytes() as u64, a.send_capacity()),
        (INITIAL_SEND_BUFFER_BYTES, 0)
    );
    a.grow_windows(Duration::ZERO, |_| true);
    assert_eq!(a.send_capacity() as u64, INITIAL_SEND_BUFFER_BYTES);
    pass(&mut a, &mut b);
    b.consume(1000);
    pass(&mut b, &mut a);
    assert!(a.send_capacity() as u64 > INITIAL_SEND_BUFFER_BYTES);
}

#[test]
fn an_abort_reaches_the_other_end_on_the_next_connection_too() {
    let (mut a, mut b) = joined();
    a.push(Bytes::from_static(b"never read"));
    a.abort();
    a.write_frames(&mut BytesMut::new(), 1 << 20, true);
    assert!(!a.is_over());
    // The frames were lost with the connection.
    for flow in [&mut a, &mut b] {
        flow.disconnected();
    }
    let at = (a.position(), b.position());
    b.connected(at.0).unwrap();
    a.connected(at.1).unwrap();
    pass(&mut a, &mut b);
    assert!(b.is_aborted_by_peer() && !b.has_inbox());
    pass(&mut b, &mut a);
    assert!(a.is_over() && b.is_over());
}

#[test]
fn a_peer_that_breaks_the_rules_is_found_out() {
    let (mut a, _) = joined();
    let much = Bytes::from(vec![0; (1 << 20) + 1]);
    assert_eq!(a.receive(Frame::Data(much)), Err(Violation::Window));
    let never_sent = Position {
        received: 1,
        limit: 0,
    };
    assert_eq!(
        a.receive(Frame::Ack(never_sent)),
        Err(Violation::Acknowledgement)
    );
    assert_eq!(a.receive(Frame::Accept(never_sent)), Err(Violation::Frame));
    a.receive(Frame::Fin).unwrap();
    assert_eq!(a.receive(Frame::Fin), Err(Violation::Window));
    assert_eq!(
        a.receive(Frame::Data(Bytes::from_static(b"more"))),
        Err(Violation::Window)
    );
    a.push(Bytes::from_static(b"12345"));
    a.write_frames(&mut BytesMut::new(), 1 << 20, true);
    a.receive(Frame::Ack(Position {
        received: 5,
        limit: 1 << 20,
    }))
    .unwrap();
    a.disconnected();
    let forgot = Position {
        received: 2,
        limit: 0,
    };
    assert_eq!(
        a.connected(forgot),
        Err(Violation::Acknowledgement),
        "it had more before"
    );
}
