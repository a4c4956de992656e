//! The UDP socket, with moderated wakeups.
//!
//! A WAN delivers the packets of a bulk transfer one by one. Waking up for each, acknowledging it
//! and passing it on costs several times as much as decrypting it. So during such a transfer the
//! socket is read at intervals, as network cards moderate their interrupts. The peer gets one
//! acknowledgement for each interval, and so wakes up as seldom.

pub(crate) mod io;

use std::time::{Duration, Instant};

/// Pause between two reads. Timers round up to the next millisecond, which makes the interval about
/// 2 ms, that of quinn's bursts.
const READ_PAUSE: Duration = Duration::from_millis(1);
/// Shortest round trip to which pauses at both ends add a tenth at most.
const MIN_MODERATED_RTT: Duration = Duration::from_millis(40);
/// Packets a second from which pauses save wakeups.
const MIN_MODERATED_RATE: u64 = 1500;
/// Period over which the rate is measured.
const RATE_PERIOD: Duration = Duration::from_millis(25);
/// Time for which the receive buffer must hold the packets that arrive: a pause, and a late wakeup.
const MIN_BUFFER_TIME: Duration = Duration::from_millis(10);
/// Bytes of the receive buffer that a packet takes, with the kernel's overhead.
const BUFFER_BYTES_PER_PACKET: usize = 2304;

/// Packets a second.
fn rate(packets: u64, time: Duration) -> u64 {
    u64::try_from(u128::from(packets) * 1_000_000 / time.as_micros().max(1)).unwrap_or(u64::MAX)
}

/// Whether a connection that received so many packets in this time gains by pauses.
pub(crate) fn is_bulk(packets: u64, time: Duration) -> bool {
    rate(packets, time) >= MIN_MODERATED_RATE
}

/// Whether all links can afford pauses. They share the socket, and one neighbour's transfer must
/// not slow down the calls of a near one.
pub(crate) fn are_far(round_trips: impl Iterator<Item = Duration>) -> bool {
    round_trips
        .min()
        .is_some_and(|nearest| nearest >= MIN_MODERATED_RTT)
}

/// Decides whether to pause between reads.
#[derive(Debug)]
struct Moderation {
    /// Highest rate that the receive buffer allows.
    max_rate: u64,
    allowed_until: Instant,
    /// Start of this period, and its packets.
    began: Instant,
    packets: u64,
    /// Rate of the last period.
    rate: u64,
}

impl Moderation {
    /// `buffer`: size of the receive buffer, in bytes.
    fn new(now: Instant, buffer: usize) -> Self {
        Self {
            max_rate: rate((buffer / BUFFER_BYTES_PER_PACKET) as u64, MIN_BUFFER_TIME),
            allowed_until: now,
            began: now,
            packets: 0,
            rate: 0,
        }
    }

    fn allow(&mut self, until: Instant) {
        self.allowed_until = self.allowed_until.max(until);
    }

    fn received(&mut self, packets: usize) {
        self.packets += packets as u64;
    }

    /// The socket is empty. Returns when to read again; `None`: when a packet arrives.
    fn next_read(&mut self, now: Instant) -> Option<Instant> {
        let passed = now.saturating_duration_since(self.began);
        if passed >= RATE_PERIOD {
            self.rate = rate(std::mem::take(&mut self.packets), passed);
            self.began = now;
        }
        (now < self.allowed_until && (MIN_MODERATED_RATE..=self.max_rate).contains(&self.rate))
            .then(|| now + READ_PAUSE)
    }
}
