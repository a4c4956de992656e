//! One end of a flow: a reliable byte sequence that survives the loss of the stream between its
//! ends.
//!
//! A stream delivers frames in order, but may break at any byte, and whatever was in flight is
//! then lost. So each end keeps the bytes of its program until the other end acknowledges them, and
//! sends them again on the next stream. Neither program notices the change.
//!
//! [`Flow`] is a sans-I/O state machine. [`crate::carrier::flow_task`] gives it the
//! program's bytes and the received frames, and takes frames and bytes out of it. That task also
//! handles the frames that open, accept and refuse a stream. The simulation beside this module
//! drives two ends with streams that break at random.
//!
//! # Offsets and windows
//!
//! Each direction numbers its bytes from 0. The end of the data (`Fin`) counts as one more byte,
//! so it is acknowledged and repeated like data. An end reports its [`Position`] in every
//! acknowledgement and at the start of every stream: how much it has received, and up to which
//! offset the other may send.
//!
//! ```text
//! 0             acked               next                   end               limit
//! | acknowledged | sent, still kept  | from the program,    | what the other  |
//! | and released | for a new stream | not sent yet         | end would take  |
//! ```
//!
//! Each direction has its own window, which advances when the *program* consumes bytes. So a slow
//! reader blocks only its own writer, and never the stream. The window and the send buffer grow up
//! to [`MAX_WINDOW`] while the path can use more ([`window`]) and the memory budget allows it.
//!
//! # States
//!
//! A flow has a stream or has none. [`Flow::open`] and [`Flow::connected`] give it one, and the
//! latter moves `next` back to what the other end has received. After [`Flow::disconnected`] it
//! sends nothing, while its program goes on reading and writing as far as the buffers allow.
//!
//! Independently of that, each direction ends with its own `Fin`, and the flow is over when both
//! are acknowledged and the program has read everything. Or one end aborts it ([`Reset`]):
//!
//! | from | event | to |
//! |---|---|---|
//! | `No` | [`Flow::abort`] | `Ours`, which sends `Reset` once on every stream |
//! | `No` | `Reset` arrives | `Theirs` |
//! | `Ours` | `Reset` arrives | `Over` |
//! | `Theirs` | the confirming `Reset` is sent | `Over` |
//! | `Ours`, `Theirs` | the other end has forgotten the flow | `Over` |
//!
//! # Invariants
//!
//! [`Flow::check_invariants`] asserts them.
//!
//! - Nothing is acknowledged that was not sent, and no data is sent beyond the other end's limit.
//! - The send buffer holds exactly the unacknowledged data, and stays within its limit.
//! - The inbox holds exactly the data that was received and not consumed.
//! - No data is accepted beyond the announced limit, which is at most a window ahead of the
//!   program.
//! - An aborted flow holds no bytes.
//!
//! # Timeouts
//!
//! The machine has none, so a flow may be idle for any time. Its task has these:
//!
//! | constant | value | reason |
//! |---|---|---|
//! | `ACK_DELAY` | 40 ms | an acknowledgement can usually travel with the reply |
//! | `OPEN_TIMEOUT` | 10 s | the program has to learn that nobody accepts its flow |
//! | `RESUME_TIMEOUT` | 15 min | without a stream, a flow lasts about as long as TCP retransmits |
//! | `LINGER_TIMEOUT` | 5 s | the last frames, or an abort, need time to reach the other end |
//! | `ORPHAN_TIMEOUT` | 10 min | the bytes of a program that has gone do not wait for ever for a reader |
//!
//! # A program that has closed
//!
//! `Fin` does not say whether a program still reads. Its end learns that it has gone when its machine
//! forgets the connection, and aborts the flow as soon as the `Fin` is acknowledged. The other end
//! then has a complete stream ([`Flow::has_only_listened`]). It delivers the rest of it and closes
//! regularly, since a reset would discard what the kernel has not delivered yet.
//!
//! # Failures
//!
//! A frame that breaks the rules is a [`Violation`]; the task then resets its program's connection.
//! If a new stream finds that the other end no longer knows the flow, [`Flow::peer_forgot`] tells
//! a lost last acknowledgement, after which the program still gets its data, from a restart of the
//! other end.

#[cfg(test)]
mod simulation;
mod window;

use std::collections::VecDeque;
use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};

use self::window::WindowTuning;
use crate::frame::{Frame, MAX_DATA_BYTES, Position};

/// Bytes that may be sent before the other end has announced its window.
pub const INITIAL_WINDOW: u64 = 128 << 10;
/// Maximum window, and maximum number of unacknowledged bytes to keep.
pub const MAX_WINDOW: u64 = 4 << 20;
/// Initial number of unacknowledged bytes to keep.
const INITIAL_SEND_BUFFER_BYTES: u64 = 2 * INITIAL_WINDOW;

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
    /// Aborted by this end. `reported`: reported on the current stream.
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

    fn capacity(&self) -> usize {
        let limit = self
            .limit
            .min(self.acked.saturating_add(self.buffer_limit()));
        if self.finished {
            0
        } else {
            usize::try_from(limit.saturating_sub(self.end)).unwrap_or(usize::MAX)
        }
    }

    /// Doubles the bytes to keep, if only that limits the program.
    fn grow_buffer(&mut self, reserve: impl FnOnce(u64) -> bool) {
        let buffer_limit = self.buffer_limit();
        let is_full = !self.finished
            && self.end >= self.acked.saturating_add(buffer_limit)
            && self.limit > self.end;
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

    fn next_chunk(&mut self, max_bytes: usize) -> Option<Bytes> {
        let allowed = usize::try_from(self.end.min(self.limit).saturating_sub(self.next))
            .unwrap_or(usize::MAX);
        let chunk = self.unacked.get(self.chunk_index).filter(|_| allowed > 0)?;
        let end = chunk
            .len()
            .min(self.chunk_offset.saturating_add(max_bytes.min(allowed)));
        let taken = chunk.slice(self.chunk_offset..end);
        self.chunk_offset = end;
        if end == chunk.len() {
            self.chunk_index += 1;
            self.chunk_offset = 0;
        }
        self.advance(taken.len() as u64);
        Some(taken)
    }

    /// Whether the limit is used up, and the other end does not know that yet.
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
        let mut to_release = usize::try_from(at.received.min(self.end) - self.acked.min(self.end))
            .unwrap_or(usize::MAX);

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

    fn check_offsets(&self) {
        let Self {
            acked,
            next,
            sent,
            end,
            limit,
            ..
        } = *self;
        assert!(
            acked <= sent,
            "{acked} bytes are acknowledged, but only {sent} were sent"
        );
        assert!(
            next <= sent,
            "sending continues at {next}, but only {sent} bytes were sent"
        );
        assert!(
            acked <= next || self.is_over(),
            "sending continues at {next}, before the acknowledged {acked}"
        );
        assert!(
            sent <= end + u64::from(self.finished),
            "{sent} bytes were sent, but the program wrote {end}"
        );
        assert!(
            sent.min(end) <= limit,
            "{sent} bytes were sent, beyond the other end's limit of {limit}"
        );
    }

    fn check_buffer(&self) {
        // The end of the stream has an offset, but no place in the buffer.
        let first = self.acked.min(self.end);
        let buffered = total_len(self.unacked.iter());
        assert_eq!(
            buffered,
            self.end - first,
            "the send buffer does not hold the unacknowledged data"
        );
        assert!(
            buffered <= self.buffer_limit(),
            "{buffered} bytes exceed the limit of the send buffer"
        );
        assert!(
            self.buffer_limit() <= MAX_WINDOW,
            "the limit of the send buffer grew beyond the maximum"
        );

        if !self.is_over() {
            let cursor =
                total_len(self.unacked.iter().take(self.chunk_index)) + self.chunk_offset as u64;
            assert_eq!(
                first + cursor,
                self.next.min(self.end),
                "the buffer's cursor is not at the next byte to send"
            );
        }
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
        Position {
            received: self.received,
            limit: self.announced.limit.max(self.consumed + self.window),
        }
    }

    fn announce(&mut self) -> Position {
        let position = self.position();
        if position.limit > self.announced.limit {
            self.tuning.on_limit_raised(self.announced.limit);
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
        self.tuning.on_received(end);
        self.inbox.push_back(data);
        Ok(())
    }

    fn grow_window(&mut self, now: Duration, reserve: impl FnOnce(u64) -> bool) {
        let desired_window = self
            .tuning
            .desired_window(now, self.consumed)
            .min(MAX_WINDOW);
        if desired_window > self.window && reserve(desired_window - self.window) {
            self.window = desired_window;
        }
    }

    /// Whether to send an update at once: the other end may run out of window, or waits for the
    /// end.
    fn is_urgent(&self) -> bool {
        let now = self.position();
        let step = self.window / 8;
        let owes_ack = self.has_unacknowledged();
        owes_ack && self.finished
            || now.received >= self.announced.received + step
            || now.limit >= self.announced.limit + step
    }

    /// Whether there are unacknowledged bytes.
    fn has_unacknowledged(&self) -> bool {
        self.received > self.announced.received
    }

    /// Number of bytes of data received, without the end of the stream.
    fn data_received(&self) -> u64 {
        self.received - u64::from(self.finished)
    }

    fn check_offsets(&self) {
        let Position {
            received: acknowledged,
            limit,
        } = self.announced;
        assert!(
            acknowledged <= self.received,
            "bytes were acknowledged that did not arrive"
        );
        assert!(
            self.data_received() <= limit,
            "data was accepted beyond the announced limit of {limit}"
        );
        assert!(
            limit <= self.consumed + self.window,
            "the limit {limit} is more than a window ahead of the program"
        );
        assert!(
            (INITIAL_WINDOW..=MAX_WINDOW).contains(&self.window),
            "the window {} is out of range",
            self.window
        );
    }

    fn check_inbox(&self) {
        let waiting = total_len(self.inbox.iter());
        assert_eq!(
            self.consumed + waiting,
            self.data_received(),
            "the inbox does not hold the unconsumed data"
        );
    }
}

fn total_len<'a>(chunks: impl Iterator<Item = &'a Bytes>) -> u64 {
    chunks.map(|chunk| chunk.len() as u64).sum()
}

/// One end of a flow.
///
/// One task owns it. The caller's end begins with [`Flow::open`], and the service's end with
/// [`Flow::connected`]. The task then serves both directions until [`Flow::is_over`].
///
/// Outwards, it gives [`Flow::push`] at most [`Flow::send_capacity`] bytes, and calls
/// [`Flow::finish`] after the last. While [`Flow::has_frames`], it sends what
/// [`Flow::write_frames`] produces. Inwards, it passes frames to [`Flow::receive`], writes
/// [`Flow::inbox`] to the program, and reports the written bytes to [`Flow::consume`], which lets
/// the other end send more.
#[derive(Debug)]
pub struct Flow {
    send: SendHalf,
    receive: ReceiveHalf,
    reset: Reset,
    connected: bool,
    /// The number of bytes that this end's program had written when the other end's `Fin` arrived.
    written_before_fin: Option<u64>,
}

impl Flow {
    /// A flow with this receive window: at least [`INITIAL_WINDOW`], which the other end relies on.
    pub fn new(window: u64) -> Self {
        let receive = ReceiveHalf {
            window: window.clamp(INITIAL_WINDOW, MAX_WINDOW),
            ..ReceiveHalf::default()
        };
        Self {
            send: SendHalf::default(),
            receive,
            reset: Reset::No,
            connected: false,
            written_before_fin: None,
        }
    }

    /// Starts the flow. Sending need not wait for the answer. Returns the position for the first
    /// frame.
    pub fn open(&mut self) -> Position {
        self.connected = true;
        self.send.limit = INITIAL_WINDOW;
        self.receive.announce()
    }

    /// The position for a frame that resumes or accepts a stream.
    pub fn position(&mut self) -> Position {
        self.receive.announce()
    }

    /// A stream was established, with the other end at this position.
    pub fn connected(&mut self, at: Position) -> Result<(), Violation> {
        self.send.resume(at)?;
        // The round trip of the new path may be longer.
        self.receive.tuning = WindowTuning::default();
        self.connected = true;
        Ok(())
    }

    /// The stream was lost.
    pub fn disconnected(&mut self) {
        self.connected = false;
        if let Reset::Ours { reported } = &mut self.reset {
            *reported = false;
        }
    }

    /// Enlarges the receive window and the bytes to keep, if the path can use more. `now`: time
    /// since a fixed moment. `reserve`: reserves memory, and returns whether there is enough.
    pub fn grow_windows(&mut self, now: Duration, mut reserve: impl FnMut(u64) -> bool) {
        self.receive.grow_window(now, &mut reserve);
        self.send.grow_buffer(reserve);
    }

    /// Number of bytes from both programs so far.
    pub fn bytes_carried(&self) -> u64 {
        self.send.end + self.receive.received
    }

    /// Number of the program's bytes that the other end has acknowledged.
    pub fn bytes_acknowledged(&self) -> u64 {
        self.send.acked
    }

    /// Whether there is a stream.
    pub fn is_connected(&self) -> bool {
        self.connected
    }

    /// Number of bytes that the program may hand over now.
    pub fn send_capacity(&self) -> usize {
        if self.reset == Reset::No {
            self.send.capacity()
        } else {
            0
        }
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

    /// Whether the other end's data has arrived completely, and this end's program has written
    /// nothing since. A `Reset` is then no answer to a write of that program.
    pub fn has_only_listened(&self) -> bool {
        self.reset == Reset::No && self.written_before_fin == Some(self.send.end)
    }

    /// Whether the other end has acknowledged all bytes of the program, and their end.
    pub fn is_acknowledged(&self) -> bool {
        self.send.is_over()
    }

    /// Handles a frame. Frames that start or accept a stream must be handled by its owner.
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
                self.written_before_fin = Some(self.send.end);
            }
            (Frame::Ack(at), Reset::No) => self.send.acknowledge(at, self.send.next)?,
            (Frame::Blocked, _) => self.receive.tuning.on_blocked(self.receive.received),
            // In flight when this end aborted.
            (Frame::Data(_) | Frame::Fin | Frame::Ack(_), _) => {}
            (
                Frame::Open(..)
                | Frame::Resume(..)
                | Frame::Receipt(_)
                | Frame::Holder(_)
                | Frame::Uptime(_)
                | Frame::Accept(_)
                | Frame::Refuse(..)
                | Frame::Datagram(_),
                _,
            ) => return Err(Violation::Frame),
        }
        Ok(())
    }

    /// Whether [`Flow::write_frames`] has something to send now.
    pub fn has_frames(&self) -> bool {
        self.connected
            && match self.reset {
                Reset::No => {
                    self.send.has_data() || self.send.is_fin_due() || self.receive.is_urgent()
                }
                Reset::Ours { reported } => !reported,
                Reset::Theirs => true,
                Reset::Over => false,
            }
    }

    /// Number of bytes from the program that may be sent now.
    pub fn sendable_bytes(&self) -> usize {
        usize::try_from(
            self.send
                .end
                .min(self.send.limit)
                .saturating_sub(self.send.next),
        )
        .unwrap_or(usize::MAX)
    }

    /// Whether bytes of the program, or their end, were ever sent.
    pub fn has_sent(&self) -> bool {
        self.send.sent > 0
    }

    /// Whether bytes of the program, or their end, have not been sent on the current stream.
    pub fn has_unsent(&self) -> bool {
        self.send.next < self.send.end + u64::from(self.send.finished)
    }

    /// Whether an acknowledgement is due, which may wait briefly to travel with data.
    pub fn owes_acknowledgement(&self) -> bool {
        self.connected && self.reset == Reset::No && self.receive.has_unacknowledged()
    }

    /// Appends frames of about this size; `flush_ack`: including acknowledgements that could wait.
    pub fn write_frames(&mut self, out: &mut BytesMut, max_bytes: usize, flush_ack: bool) {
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
        while let Some(left) = max_bytes
            .checked_sub(out.len() - begin)
            .filter(|left| *left > 0)
            && let Some(data) = self.send.next_chunk(left.min(MAX_DATA_BYTES))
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

        if self.receive.is_urgent()
            || self.receive.has_unacknowledged() && (flush_ack || out.len() > begin)
        {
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

    /// The other end no longer knows this flow. `true`: it ended regularly and the last
    /// acknowledgement was lost, so only this program's data is left. `false`: the other end
    /// failed.
    pub fn peer_forgot(&mut self) -> bool {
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
    pub fn buffered_bytes(&self) -> usize {
        self.send
            .unacked
            .iter()
            .chain(&self.receive.inbox)
            .map(Bytes::len)
            .sum()
    }

    /// Panics if an invariant of this module does not hold. For simulations and tests; the product
    /// never calls it.
    pub fn check_invariants(&self) {
        self.send.check_offsets();
        self.receive.check_offsets();

        if self.reset == Reset::No {
            self.send.check_buffer();
            self.receive.check_inbox();
        } else {
            assert_eq!(self.buffered_bytes(), 0, "an aborted flow holds bytes");
        }
    }
}

#[cfg(test)]
mod tests;
