//! Competition with senders of other kinds that keep a shared queue full.
//!
//! All our connections drain their queues at the same times. If the queue does not run empty then,
//! another sender fills it. One that reduces its window when packets are lost, such as CUBIC,
//! causes little loss: we claim as much as CUBIC would. If much is lost all the time, the sender
//! ignores loss, as BBR version 1 does, and would take whatever we yield.

use std::time::{Duration, Instant};

/// Shortest time for which the shortest round trip and the largest window are remembered.
const FILTER_WINDOW: Duration = Duration::from_secs(30);
/// Excess over the shortest round trip that indicates a queue: an eighth of it, but at least this
/// and at most twice this.
const QUEUE_DELAY_THRESHOLD: Duration = Duration::from_millis(8);
/// Percent of a round's packets whose loss indicates an overflowing queue rather than a bad line.
const OVERFLOW_LOSS_PERCENT: u64 = 5;
/// Packets lost in such rounds, in thousands of all between two drains, that indicate a sender that
/// ignores loss.
const IGNORED_LOSS_PER_MILLE: u64 = 25;
/// BBR pauses every ten seconds, and the queue runs empty. If it has not for this long, the others
/// are connections like ours, whose gateways' clocks differ: ignoring loss together, they would
/// lose a quarter of their packets.
const BBR_PAUSE_TIMEOUT: Duration = Duration::from_secs(11);

/// Percent of packets lost that ends ignoring loss: several connections do so, and some may be
/// ours. How long it stays ended.
const EXCESSIVE_LOSS_PERCENT: u64 = 25;
const RESTRAINT_DURATION: Duration = Duration::from_secs(60);

/// The strongest competitor.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Competitor {
    /// Only connections like ours, if any.
    Alike,
    /// Fills the queue until packets are lost, then reduces its window.
    YieldsToLoss,
    /// Keeps the queue full, regardless of loss.
    IgnoresLoss,
}

/// Packets of a round trip.
#[derive(Debug, Clone, Copy)]
pub(super) struct Round {
    pub(super) delivered: u64,
    pub(super) lost: u64,
    pub(super) rtt: Duration,
}

/// Judges the other senders at a queue.
#[derive(Debug, Clone)]
pub(super) struct CrossTraffic {
    competitor: Competitor,
    /// Whether the queue did not run empty in the last drain. Once may be chance.
    suspected: bool,
    /// Shortest round trip and largest window, of this period and the one before.
    rtt: Duration,
    rtt_before: Duration,
    window: u64,
    window_before: u64,
    turned: Instant,
    /// When the queue was last empty, except in our drains.
    emptied: Instant,
    /// Until when loss is not ignored.
    restrained: Instant,
    /// Shortest round trip in the last drain, beside a competitor.
    drained: Duration,
    /// Bytes since the last drain; the lost ones only of rounds with [`OVERFLOW_LOSS_PERCENT`].
    delivered: u64,
    lost: u64,
    cubic: Cubic,
}

impl CrossTraffic {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            competitor: Competitor::Alike,
            suspected: false,
            rtt: Duration::MAX,
            rtt_before: Duration::MAX,
            window: 0,
            window_before: 0,
            turned: now,
            emptied: now,
            restrained: now,
            drained: Duration::ZERO,
            delivered: 0,
            lost: 0,
            cubic: Cubic::new(now, 0, 0, 1),
        }
    }

    pub(super) fn competitor(&self) -> Competitor {
        self.competitor
    }

    /// Shortest round trip of the path, without a queue.
    pub(super) fn shortest(&self) -> Duration {
        self.rtt.min(self.rtt_before)
    }

    /// Shortest round trip that a competitor leaves; 0 without one.
    pub(super) fn drained(&self) -> Duration {
        self.drained
    }

    /// Least window that is fair beside the competitor, in bytes.
    pub(super) fn least_window(&self) -> u64 {
        if self.competitor == Competitor::YieldsToLoss {
            self.cubic.window()
        } else {
            0
        }
    }

    /// Notes a round trip. `drains`: we are draining the queue.
    pub(super) fn measure_rtt(&mut self, now: Instant, rtt: Duration, drains: bool) {
        if now.saturating_duration_since(self.turned) > FILTER_WINDOW {
            self.rtt_before = self.rtt;
            self.rtt = rtt;
            self.window_before = self.window;
            self.window = 0;
            self.turned = now;
        }
        self.rtt = self.rtt.min(rtt);
        if !drains && rtt <= self.shortest() + self.margin() / 4 {
            self.emptied = now;
        }
    }

    /// Excess over the shortest round trip that indicates a queue.
    fn margin(&self) -> Duration {
        (self.shortest() / 8).clamp(QUEUE_DELAY_THRESHOLD, QUEUE_DELAY_THRESHOLD * 2)
    }

    /// Notes a round in which the sender had enough data.
    pub(super) fn end_round(&mut self, now: Instant, round: Round) {
        self.delivered += round.delivered;
        if round.lost * 100 >= (round.lost + round.delivered) * OVERFLOW_LOSS_PERCENT {
            self.lost += round.lost;
        }
        if self.competitor == Competitor::Alike {
            self.window = self.window.max(round.delivered);
        } else {
            self.cubic.end_round(now, round);
        }
    }

    /// Judges the competitor after a drain, whose shortest round trip is `rtt`. `window`: that
    /// before it; `burst`: time in which the path delivers the packets that are sent at once.
    pub(super) fn end_drain(
        &mut self,
        now: Instant,
        rtt: Duration,
        window: u64,
        mtu: u64,
        burst: Duration,
    ) {
        // CUBIC leaves the queue almost empty at times.
        let margin = if self.competitor == Competitor::Alike {
            self.margin()
        } else {
            self.margin() / 4
        };
        let is_lossy = self.lost > 0
            && self.lost * 1000 >= (self.lost + self.delivered) * IGNORED_LOSS_PER_MILLE;
        if self.competitor == Competitor::IgnoresLoss
            && self.lost * 100 > (self.lost + self.delivered) * EXCESSIVE_LOSS_PERCENT
        {
            self.restrained = now + RESTRAINT_DURATION;
        }
        let pauses = now >= self.restrained
            && now.saturating_duration_since(self.emptied) < BBR_PAUSE_TIMEOUT;
        let is_filled = rtt > self.shortest() + margin.max(burst);
        let was_filled = std::mem::replace(&mut self.suspected, is_filled);
        let competitor = match (is_filled && was_filled, is_lossy && pauses) {
            (false, _) => Competitor::Alike,
            (true, false) => Competitor::YieldsToLoss,
            (true, true) => Competitor::IgnoresLoss,
        };
        if competitor == Competitor::YieldsToLoss && self.competitor != competitor {
            self.cubic = Cubic::new(now, window, self.window.max(self.window_before), mtu);
        }
        self.drained = if competitor == Competitor::Alike {
            Duration::ZERO
        } else {
            rtt
        };
        self.competitor = competitor;
        self.delivered = 0;
        self.lost = 0;
    }

    /// Forgets the competitor: the sender has too little data to fill a queue.
    pub(super) fn rest(&mut self) {
        self.competitor = Competitor::Alike;
        self.suspected = false;
        self.drained = Duration::ZERO;
        self.delivered = 0;
        self.lost = 0;
    }
}

/// Window that CUBIC (RFC 9438) would have, in packets.
#[derive(Debug, Clone)]
struct Cubic {
    mtu: u64,
    window: f64,
    /// Window before the last reduction, and the time that it takes to reach it again.
    max_window: f64,
    regained: f64,
    reduced: Instant,
}

impl Cubic {
    const GROWTH: f64 = 0.4;
    /// CUBIC has 0.7; our drains cost us the difference.
    const REDUCTION: f64 = 0.8;

    /// Begins with `window` as if it had been reduced from `max_window`; both in bytes.
    fn new(now: Instant, window: u64, max_window: u64, mtu: u64) -> Self {
        let packets = |bytes: u64| bytes as f64 / mtu as f64;
        let (window, max_window) = (packets(window), packets(max_window.max(window)));
        Self {
            mtu,
            window,
            max_window,
            regained: ((max_window - window) / Self::GROWTH).cbrt(),
            reduced: now,
        }
    }

    fn window(&self) -> u64 {
        self.window as u64 * self.mtu
    }

    fn end_round(&mut self, now: Instant, round: Round) {
        let passed = now.saturating_duration_since(self.reduced);
        if round.lost == 0 {
            if round.delivered < self.window() / 2 {
                // Something else limits the sender.
                return;
            }
            let target =
                Self::GROWTH * (passed.as_secs_f64() - self.regained).powi(3) + self.max_window;
            self.window = target.clamp(self.window, self.window * 1.5);
        } else if passed > round.rtt * 2 {
            // A window that did not reach the former one leaves room to others.
            self.max_window = if self.window < self.max_window {
                self.window * (1.0 + Self::REDUCTION) / 2.0
            } else {
                self.window
            };
            self.regained =
                ((self.max_window - self.window * Self::REDUCTION) / Self::GROWTH).cbrt();
            self.window *= Self::REDUCTION;
            self.reduced = now;
        }
    }
}
