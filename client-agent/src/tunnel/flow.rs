//! One end of a flow: a TCP connection that survives the loss of the connection between the ends.
//!
//! Each end keeps unacknowledged bytes, and sends them again from the other end's position. Each direction has its own window, so
//! that a slow reader blocks only its writer. There are no timers: a flow may be idle for any time.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};

use super::frame::{Frame, MAX_DATA_BYTES, Position};
use super::window::WindowTuning;

/// Bytes that may be sent before the other end has announced its window.
// rename-later: INITIAL_WINDOW
pub const FIRST_WINDOW: u64 = 128 << 10;
/// Maximum window, and maximum number of unacknowledged bytes to keep.
pub const MAX_WINDOW: u64 = 4 << 20;
/// Initial number of unacknowledged bytes to keep.
const INITIAL_SEND_BUFFER_BYTES: u64 = 2 * FIRST_WINDOW;

/// Violation of the protocol by the other end, through a defect or a forged peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Violation {
    /// Data beyond the window, or after the end.
    #[error("the peer exceeded its flow control window")]
    Window,
    /// Acknowledged bytes that were never sent, or fewer bytes than before.
    #[error("the peer acknowledged bytes that were not sent")]
    Acknowledgement,
    /// A frame that is not allowed here.
    #[error("the peer sent an unexpected frame")]
    Frame,
}

/// Whether the flow was aborted, and which end knows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Reset {
    No,
    /// Aborted by this end. `reported`: reported on the current connection.
    Ours {
        reported: bool,
    },
    /// Aborted by the other end, which waits for the confirmation.
    Theirs,
    /// Both ends know.
    Over,
}

/// Bytes sent by this end's program.
#[derive(Debug, Default)]
struct SendHalf {
    /// Unacknowledged bytes. The first one has the offset `acked`.
    unacked: VecDeque<Bytes>,
    acked: u64,
    /// Offset after the last byte from the program.
    end: u64,
    finished: bool,
    /// Offset of the next byte to send, and its position in `unacked`.
    next: u64,
    chunk_index: usize,
    chunk_offset: usize,
    /// Highest offset ever sent.
    sent: u64,
    /// Offset up to which the other end accepts data.
    limit: u64,
    /// Last limit that was reported as used up.
    blocked: u64,
    /// Bytes beyond [`INITIAL_SEND_BUFFER_BYTES`] that may be kept.
    extra_buffer: u64,
}

impl SendHalf {
    fn buffer_limit(&self) -> u64 {
        INITIAL_SEND_BUFFER_BYTES + self.extra_buffer
    }

    // rename: capacity
    fn room(&self) -> usize {
        let limit = self.limit.min(self.acked.saturating_add(self.buffer_limit()));
        if self.finished { 0 } else { usize::try_from(limit.saturating_sub(self.end)).unwrap_or(usize::MAX) }
    }

    /// Doubles the bytes to keep, if only that limits the program.
    // rename: grow_buffer
    fn widen(&mut self, reserve: impl FnOnce(u64) -> bool) {
        let buffer_limit = self.buffer_limit();
        let is_full = !self.finished && self.end >= self.acked.saturating_add(buffer_limit) && self.limit > self.end;
        if is_full && buffer_limit < MAX_WINDOW && reserve(buffer_limit) {
            self.extra_buffer += buffer_limit;
        }
    }

    fn has_data(&self) -> bool {
        self.next < self.end.min(self.limit)
    }

    fn is_fin_due(&self) -> bool {
        self.finished && self.next == self.end
    }

    // rename: next_chunk
    fn take(&mut self, max_bytes: usize) -> Option<Bytes> {
        let allowed = usize::try_from(self.end.min(self.limit).saturating_sub(self.next)).unwrap_or(usize::MAX);
        let chunk = self.unacked.get(self.chunk_index).filter(|_| allowed > 0)?;
        let end = chunk.len().min(self.chunk_offset.saturating_add(max_bytes.min(allowed)));
        let taken = chunk.slice(self.chunk_offset..end);
        self.chunk_offset = end;
        if end == chunk.len() {
            (self.chunk_index, self.chunk_offset) = (self.chunk_index + 1, 0);
        }
        self.advance(taken.len() as u64);
        Some(taken)
    }

    /// Whether the limit is used up, and the other end has to be told.
    fn is_blocked(&self) -> bool {
        !self.finished && self.next == self.limit && self.blocked < self.limit
    }

    fn advance(&mut self, by: u64) {
        self.next += by;
        self.sent = self.sent.max(self.next);
    }

    /// The other end has received everything before this offset.
    fn acknowledge(&mut self, at: Position, sent: u64) -> Result<(), Violation> {
        if at.received < self.acked || at.received > sent {
            return Err(Violation::Acknowledgement);
        }
        let mut to_release =
            usize::try_from(at.received.min(self.end) - self.acked.min(self.end)).unwrap_or(usize::MAX);
        while let Some(first) = self.unacked.front_mut().filter(|_| to_release > 0) {
            if first.len() > to_release {
                first.advance(to_release);
                if self.chunk_index == 0 {
                    self.chunk_offset = self.chunk_offset.saturating_sub(to_release);
                }
                break;
            }
            to_release -= first.len();
            self.unacked.pop_front();
            self.chunk_index = self.chunk_index.saturating_sub(1);
        }
        self.acked = at.received;
        self.limit = self.limit.max(at.limit);
        Ok(())
    }

    /// Continues from the other end's position.
    fn resume(&mut self, at: Position) -> Result<(), Violation> {
        self.acknowledge(at, self.sent)?;
        (self.next, self.chunk_index, self.chunk_offset, self.blocked) = (at.received, 0, 0, 0);
        Ok(())
    }

    fn is_over(&self) -> bool {
        self.finished && self.acked > self.end
    }
}

/// Bytes received from the other end's program.
#[derive(Debug, Default)]
struct ReceiveHalf {
    /// Bytes not consumed by this end's program yet.
    inbox: VecDeque<Bytes>,
    received: u64,
    /// Number of bytes consumed by the program.
    consumed: u64,
    finished: bool,
    window: u64,
    /// Last position sent to the other end.
    announced: Position,
    tuning: WindowTuning,
}

impl ReceiveHalf {
    fn position(&self) -> Position {
        Position { received: self.received, limit: self.announced.limit.max(self.consumed + self.window) }
    }

    fn announce(&mut self) -> Position {
        let position = self.position();
        if position.limit > self.announced.limit {
            self.tuning.raise(self.announced.limit);
        }
        self.announced = position;
        position
    }

    fn receive(&mut self, data: Bytes) -> Result<(), Violation> {
        let end = self.received + data.len() as u64;
        if self.finished || end > self.announced.limit {
            return Err(Violation::Window);
        }
        self.received = end;
        self.tuning.receive(end);
        self.inbox.push_back(data);
        Ok(())
    }

    // rename: grow_window
    fn widen(&mut self, now: Duration, reserve: impl FnOnce(u64) -> bool) {
        let desired_window = self.tuning.desired_window(now, self.consumed).min(MAX_WINDOW);
        if desired_window > self.window && reserve(desired_window - self.window) {
            self.window = desired_window;
        }
    }

    /// Whether to send an update at once: the other end may run out of window, or waits for the end.
    fn is_urgent(&self) -> bool {
        let (now, step) = (self.position(), self.window / 8);
        let owes_ack = self.has_unacknowledged();
        owes_ack && self.finished
            || now.received >= self.announced.received + step
            || now.limit >= self.announced.limit + step
    }

    /// Whether there are unacknowledged bytes.
    fn has_unacknowledged(&self) -> bool {
        self.received > self.announced.received
    }
}

/// One end of a flow.
#[derive(Debug)]
pub struct Flow {
    send: SendHalf,
    receive: ReceiveHalf,
    reset: Reset,
    connected: bool,
}

impl Flow {
    /// A flow with this receive window: at least [`FIRST_WINDOW`], which the other end relies on.
    pub fn new(window: u64) -> Self {
        let receive = ReceiveHalf { window: window.clamp(FIRST_WINDOW, MAX_WINDOW), ..ReceiveHalf::default() };
        Self { send: SendHalf::default(), receive, reset: Reset::No, connected: false }
    }

    /// Starts the flow. Sending need not wait for the answer. Returns the position for the first frame.
    pub fn open(&mut self) -> Position {
        self.connected = true;
        self.send.limit = FIRST_WINDOW;
        self.receive.announce()
    }

    /// The position for a frame that resumes or accepts a connection.
    pub fn position(&mut self) -> Position {
        self.receive.announce()
    }

    /// A connection was established, with the other end at this position.
    pub fn connected(&mut self, at: Position) -> Result<(), Violation> {
        self.send.resume(at)?;
        // The round trip of the new path may be longer.
        self.receive.tuning = WindowTuning::default();
        self.connected = true;
        Ok(())
    }

    /// The connection was lost.
    pub fn disconnected(&mut self) {
        self.connected = false;
        if let Reset::Ours { reported } = &mut self.reset {
            *reported = false;
        }
    }

    /// Enlarges the receive window and the bytes to keep, if the path can use more. `now`: time since a fixed moment. `reserve`:
    /// reserves memory, and returns whether there is enough.
    // rename: grow_windows
    pub fn widen(&mut self, now: Duration, mut reserve: impl FnMut(u64) -> bool) {
        self.receive.widen(now, &mut reserve);
        self.send.widen(reserve);
    }

    /// Number of bytes from both programs so far.
    // rename-later: bytes_carried
    pub fn carried(&self) -> u64 {
        self.send.end + self.receive.received
    }

    /// Whether there is a connection.
    pub fn is_connected(&self) -> bool {
        self.connected
    }

    /// Number of bytes that the program may hand over now.
    // rename-later: send_capacity
    pub fn room(&self) -> usize {
        if self.reset == Reset::No { self.send.room() } else { 0 }
    }

    /// Takes bytes from the program.
    pub fn push(&mut self, data: Bytes) {
        if !data.is_empty() {
            self.send.end += data.len() as u64;
            self.send.unacked.push_back(data);
        }
    }

    /// The program closed its sending half.
    pub fn finish(&mut self) {
        self.send.finished = true;
    }

    /// Aborts the flow: the program reset its connection, or the flow is no longer allowed.
    pub fn abort(&mut self) {
        if self.reset == Reset::No {
            self.reset = Reset::Ours { reported: false };
            self.send.unacked.clear();
            self.receive.inbox.clear();
        }
    }

    /// Whether the other end aborted the flow.
    pub fn is_aborted_by_peer(&self) -> bool {
        self.reset == Reset::Theirs
    }

    /// Received bytes for the program, oldest first.
    pub fn inbox(&self) -> impl Iterator<Item = &Bytes> {
        self.receive.inbox.iter()
    }

    /// Whether there are received bytes for the program.
    pub fn has_inbox(&self) -> bool {
        !self.receive.inbox.is_empty()
    }

    /// The program consumed this number of bytes.
    pub fn consume(&mut self, mut taken: usize) {
        self.receive.consumed += taken as u64;
        while let Some(first) = self.receive.inbox.front_mut() {
            if first.len() > taken {
                first.advance(taken);
                return;
            }
            taken -= first.len();
            self.receive.inbox.pop_front();
        }
    }

    /// Whether the program has received everything from the other end's program.
    pub fn is_received(&self) -> bool {
        self.receive.finished && self.receive.inbox.is_empty()
    }

    /// Handles a frame. Frames that start or accept a connection must be handled by its owner.
    pub fn receive(&mut self, frame: Frame) -> Result<(), Violation> {
        match (frame, self.reset) {
            (Frame::Reset, Reset::No | Reset::Theirs) => {
                self.reset = Reset::Theirs;
                self.send.unacked.clear();
                self.receive.inbox.clear();
            }
            (Frame::Reset, _) => self.reset = Reset::Over,
            (Frame::Data(data), Reset::No) => self.receive.receive(data)?,
            (Frame::Fin, Reset::No) if self.receive.finished => return Err(Violation::Window),
            (Frame::Fin, Reset::No) => {
                self.receive.finished = true;
                self.receive.received += 1;
            }
            (Frame::Ack(at), Reset::No) => self.send.acknowledge(at, self.send.next)?,
            (Frame::Blocked, _) => self.receive.tuning.block(self.receive.received),
            // In flight when this end aborted.
            (Frame::Data(_) | Frame::Fin | Frame::Ack(_), _) => {}
            (
                Frame::Open(..)
                | Frame::Resume(..)
                | Frame::Holder(_)
                | Frame::Accept(_)
                | Frame::Refuse(..)
                | Frame::Datagram(_),
                _,
            ) => return Err(Violation::Frame),
        }
        Ok(())
    }

    /// Whether [`Flow::fill`] has something to send now.
    pub fn has_frames(&self) -> bool {
        self.connected
            && match self.reset {
                Reset::No => self.send.has_data() || self.send.is_fin_due() || self.receive.is_urgent(),
                Reset::Ours { reported } => !reported,
                Reset::Theirs => true,
                Reset::Over => false,
            }
    }

    /// Number of bytes from the program that may be sent now.
    // rename: sendable_bytes
    pub fn sendable(&self) -> usize {
        usize::try_from(self.send.end.min(self.send.limit).saturating_sub(self.send.next)).unwrap_or(usize::MAX)
    }

    /// Whether an acknowledgement is due, which may wait briefly to travel with data.
    pub fn owes_acknowledgement(&self) -> bool {
        self.connected && self.reset == Reset::No && self.receive.has_unacknowledged()
    }

    /// Appends frames of about this size; `flush_ack`: including acknowledgements that could wait.
    // rename-later: write_frames
    pub fn fill(&mut self, out: &mut BytesMut, max_bytes: usize, flush_ack: bool) {
        if !self.connected {
            return;
        }
        match self.reset {
            Reset::No => {}
            Reset::Ours { reported: true } | Reset::Over => return,
            Reset::Ours { reported: false } => {
                self.reset = Reset::Ours { reported: true };
                return Frame::Reset.encode(out);
            }
            Reset::Theirs => {
                self.reset = Reset::Over;
                return Frame::Reset.encode(out);
            }
        }
        let begin = out.len();
        while let Some(left) = max_bytes.checked_sub(out.len() - begin).filter(|left| *left > 0)
            && let Some(data) = self.send.take(left.min(MAX_DATA_BYTES))
        {
            Frame::Data(data).encode(out);
        }
        if self.send.is_blocked() {
            self.send.blocked = self.send.limit;
            Frame::Blocked.encode(out);
        }
        if self.send.is_fin_due() {
            self.send.advance(1);
            Frame::Fin.encode(out);
        }
        if self.receive.is_urgent() || self.receive.has_unacknowledged() && (flush_ack || out.len() > begin) {
            Frame::Ack(self.receive.announce()).encode(out);
        }
    }

    /// Whether both ends have received and acknowledged everything, or know of the abort.
    pub fn is_over(&self) -> bool {
        self.reset == Reset::Over
            || self.reset == Reset::No
                && self.send.is_over()
                && self.is_received()
                && !self.receive.has_unacknowledged()
    }

    /// The other end no longer knows this flow. `true`: it ended regularly and the last acknowledgement was lost, so only this
    /// program's data is left. `false`: the other end failed.
    // rename-later: peer_forgot
    pub fn forgotten(&mut self) -> bool {
        self.connected = false;
        if self.reset != Reset::No {
            self.reset = Reset::Over;
            return true;
        }
        let regular = self.receive.finished && self.send.finished && self.send.sent > self.send.end;
        if regular {
            self.send.unacked.clear();
            self.send.acked = self.send.end + 1;
            self.receive.announce();
        }
        regular
    }

    /// Number of bytes in memory for this flow.
    // rename-later: buffered_bytes
    pub fn held(&self) -> usize {
        self.send.unacked.iter().chain(&self.receive.inbox).map(Bytes::len).sum()
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::super::frame::Decoder;
    use super::*;

    fn joined() -> (Flow, Flow) {
        let (mut a, mut b) = (Flow::new(1 << 20), Flow::new(1 << 20));
        let at = a.open();
        b.connected(at).unwrap();
        let at = b.position();
        a.receive(Frame::Ack(at)).unwrap();
        (a, b)
    }

    /// Passes everything that one end can send now to the other.
    fn pass(from: &mut Flow, to: &mut Flow) {
        let mut bytes = BytesMut::new();
        from.fill(&mut bytes, 1 << 20, true);
        let (mut decoder, mut bytes) = (Decoder::default(), bytes.freeze());
        while let Some(frame) = decoder.next(&mut bytes).unwrap() {
            to.receive(frame).unwrap();
        }
    }

    #[test]
    fn each_direction_ends_by_itself() {
        let (mut a, mut b) = joined();
        a.push(Bytes::from_static(b"query"));
        a.finish();
        pass(&mut a, &mut b);
        assert_eq!(b.inbox().next().map(|b| &b[..]), Some(&b"query"[..]));
        b.consume(5);
        assert!(b.is_received() && !b.is_over() && b.room() > 0, "the other half is open");
        b.push(Bytes::from_static(b"answer"));
        pass(&mut b, &mut a);
        a.consume(6);
        assert!(!a.is_received() && !a.is_over());
        b.finish();
        pass(&mut b, &mut a);
        assert!(!b.is_over(), "nobody has acknowledged its end");
        pass(&mut a, &mut b);
        assert!(a.is_over() && b.is_over());
        assert_eq!((a.held(), b.held()), (0, 0));
    }

    /// Bytes of data in one network packet.
    const PACKET_BYTES: usize = 1200;

    /// Simulates a transfer of some seconds. Returns the final window, and the share of the path's capacity used in the second
    /// half.
    fn transfer(path: usize, loss: f64, reads: bool) -> (u64, f64) {
        let (mut a, mut b) = (Flow::new(0), Flow::new(2 * FIRST_WINDOW));
        let mut rng = StdRng::seed_from_u64(1);
        b.connected(a.open()).unwrap();
        a.receive(Frame::Ack(b.position())).unwrap();
        let (mut there, mut back) = (VecDeque::new(), VecDeque::new());
        let (mut free_at, mut arrives, mut decoders) = (0, 0, [Decoder::default(), Decoder::default()]);
        let (end, mut half) = (6000, 0);
        for now in 0..end {
            a.widen(Duration::from_millis(now as u64), |_| true);
            while a.room() > 0 {
                a.push(Bytes::from(vec![0; a.room().min(MAX_DATA_BYTES)]));
            }
            while a.has_frames() {
                let mut out = BytesMut::new();
                a.fill(&mut out, PACKET_BYTES, false);
                free_at = free_at.max(now * path) + out.len();
                // A lost packet arrives one round trip later, and delays those behind it.
                let again = if rng.random_bool(loss) { 85 } else { 0 };
                arrives = arrives.max(free_at / path + 40 + again);
                there.push_back((arrives, out.freeze()));
            }
            let mut out = BytesMut::new();
            b.fill(&mut out, MAX_DATA_BYTES, false);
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
            b.widen(Duration::from_millis(now as u64), |_| true);
            if now == end / 2 {
                half = b.receive.received;
            }
        }
        (b.receive.window, (b.receive.received - half) as f64 / (path * end / 2) as f64)
    }

    #[test]
    fn the_window_is_what_the_path_carries_and_not_much_more() {
        // The path's capacity is in bytes per millisecond, with a round trip of 80 ms.
        for (path, min, max) in [(1250, 1, 512 << 10), (12_500, 2_000_000, 3_000_000), (25_000, 4_000_000, MAX_WINDOW)]
        {
            let (window, share) = transfer(path, 0.0, true);
            assert!((min..=max).contains(&window) && share > 0.9, "{path}: {window}, {share}");
        }
        assert_eq!(transfer(12_500, 0.0, false).0, 2 * FIRST_WINDOW, "the program is what is slow");
    }

    #[test]
    fn a_path_that_loses_packets_is_used() {
        for loss in [0.001, 0.01] {
            let (window, share) = transfer(12_500, loss, true);
            assert!(share > 0.85, "loss {loss}: {share} with a window of {window}");
        }
    }

    #[test]
    fn without_memory_a_flow_goes_on_with_its_first_windows() {
        let (mut a, mut b) = joined();
        a.receive(Frame::Ack(Position { received: 0, limit: MAX_WINDOW })).unwrap();
        a.push(Bytes::from(vec![0; a.room()]));
        a.widen(Duration::ZERO, |_| false);
        assert_eq!((a.held() as u64, a.room()), (INITIAL_SEND_BUFFER_BYTES, 0));
        a.widen(Duration::ZERO, |_| true);
        assert_eq!(a.room() as u64, INITIAL_SEND_BUFFER_BYTES);
        pass(&mut a, &mut b);
        b.consume(1000);
        pass(&mut b, &mut a);
        assert!(a.room() as u64 > INITIAL_SEND_BUFFER_BYTES);
    }

    #[test]
    fn an_abort_reaches_the_other_end_on_the_next_connection_too() {
        let (mut a, mut b) = joined();
        a.push(Bytes::from_static(b"never read"));
        a.abort();
        a.fill(&mut BytesMut::new(), 1 << 20, true);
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
        let never_sent = Position { received: 1, limit: 0 };
        assert_eq!(a.receive(Frame::Ack(never_sent)), Err(Violation::Acknowledgement));
        assert_eq!(a.receive(Frame::Accept(never_sent)), Err(Violation::Frame));
        a.receive(Frame::Fin).unwrap();
        assert_eq!(a.receive(Frame::Fin), Err(Violation::Window));
        assert_eq!(a.receive(Frame::Data(Bytes::from_static(b"more"))), Err(Violation::Window));
        a.push(Bytes::from_static(b"12345"));
        a.fill(&mut BytesMut::new(), 1 << 20, true);
        a.receive(Frame::Ack(Position { received: 5, limit: 1 << 20 })).unwrap();
        a.disconnected();
        let forgot = Position { received: 2, limit: 0 };
        assert_eq!(a.connected(forgot), Err(Violation::Acknowledgement), "it had more before");
    }
}
