//! Congestion control by a model of the path, a variant of BBR (draft-ietf-ccwg-bbr).
//!
//! The model measures the highest delivery rate and the shortest round trip of the recent past.
//! Their product is the bandwidth-delay product (BDP). The window stays near it, which keeps queues
//! in routers short; random loss does not shrink it. Unlike BBR, the model sets only the window:
//! quinn derives its pacing from that.
//!
//! [`Model`] is sans-IO. quinn drives it through the controller in the parent module, and the
//! simulation does so in virtual time: they report sent, acknowledged and lost packets, and read
//! [`Model::window`]. Time is counted in *rounds*, each of which ends when a packet is acknowledged
//! that was sent in it.
//!
//! # Phases
//!
//! ```text
//! Startup --> Hold --> ProbeBw <--> ProbeRtt
//!   ^  |                ^  |
//!   |  +----------------+  |
//!   +----------------------+
//! ```
//!
//! - **Startup.** The window begins with [`INITIAL_WINDOW`] packets, and doubles each round. If
//!   round trips show a queue, Hold follows. If the rate has not grown for
//!   [`STARTUP_PLATEAU_ROUNDS`], or a queue overflows, ProbeBw follows.
//! - **Hold.** The window goes back to what it was when the delayed packet was sent, and stays
//!   there for a whole round, to measure the rate.
//! - **ProbeBw.** In a cycle of [`CYCLE_ROUNDS`], one round probes for a higher rate with up to 125
//!   % of the BDP, the next drains the resulting queue with 90 %, and the others cruise at 100 %.
//!   Except while draining, there is headroom for aggregated acknowledgements and for a sender that
//!   wakes late. If a probe finds a much higher rate and no queue, Startup follows.
//! - **ProbeRtt.** Every [`PROBE_RTT_INTERVAL`], the window is 60 % of the BDP for one round. The
//!   times follow the wall clock, so that all connections through a queue let it run empty
//!   together, and each sees the shortest round trip.
//!
//! Rounds in which the application had too little data neither lower the rate nor advance the
//! phase, except that they end ProbeRtt.
//!
//! # Loss and competition
//!
//! - A queue has overflowed if a round loses [`OVERFLOW_LOSS_PERCENT`] of its packets while the
//!   round trip is raised, or [`SEVERE_LOSS_PERCENT`] in any case. Unless only a few packets were
//!   lost, the window then gets a ceiling of 85 % of its size, or half the BDP if that is more. The
//!   ceiling rises with each round until it no longer matters.
//! - If a probe causes loss, the queue is short, and the next probe is halved.
//! - After persistent congestion the path may be a different one, so the model starts anew.
//! - If the queue does not run empty in ProbeRtt, other senders fill it, and [`cross_traffic`] says
//!   how much to claim beside them.
//!
//! # Invariants
//!
//! The simulation calls `check_invariants`, which asserts these:
//!
//! - The window is at least [`MIN_WINDOW`] packets.
//! - The remembered bursts are in the order of their send times, by which acknowledgements find
//!   them.
//! - No burst or round refers to more bytes than were delivered.
//! - The step of the cycle, the size of the probe and the headroom stay within their bounds.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use super::cross_traffic::{self, Competitor, CrossTraffic};

/// Packets in the initial window. RFC 6928 has 10; gateways trust each other, and their links begin
/// with a snapshot.
const INITIAL_WINDOW: u64 = 32;
/// Smallest window, in packets.
const MIN_WINDOW: u64 = 4;
/// Rounds in a cycle: one probes, one drains, the others cruise.
const CYCLE_ROUNDS: usize = 8;
/// Percent of the bandwidth-delay product: added while probing (most and least), and kept while
/// draining. If probing causes loss, the queue is short, and the next probe is halved.
const MAX_PROBE_PERCENT: u64 = 25;
const MIN_PROBE_PERCENT: u64 = 3;
const DRAIN_PERCENT: u64 = 90;
/// Packets added to the bandwidth-delay product, so that a sender that wakes late leaves no gap,
/// and the slower of two connections can catch up. With ten connections they fill a queue, so they
/// are reduced when it overflows.
const MAX_HEADROOM_PACKETS: u64 = 20;
const MIN_HEADROOM_PACKETS: u64 = 3;
/// The longest queue that the headroom may cause. On a thin line, its packets alone would overflow a
/// router, which then drops new connections and the probes of links as well.
const MAX_HEADROOM_TIME: Duration = Duration::from_millis(100);
/// Most that may be added for a late sender, in bandwidth-delay products. When the delay ends, that
/// much can flood a queue for a round.
const MAX_UNPACED_BDPS: u64 = 4;
/// Percent kept in ProbeRTT, and its interval. All connections begin it at the same time, so that
/// the queue which they share runs empty and each sees the shortest round trip.
const PROBE_RTT_PERCENT: u64 = 60;
const PROBE_RTT_INTERVAL: Duration = Duration::from_secs(5);
/// Longest delay of the start of ProbeRTT.
const MAX_PROBE_RTT_DELAY: Duration = Duration::from_millis(100);
/// Packets that quinn sends at once.
const BURST_PACKETS: u64 = 10;
/// Against senders that fill the queue, only one ProbeRTT in this many is made: they take the
/// bandwidth that it frees.
const CONTENDED_PROBE_RTT_DIVISOR: u64 = 2;
/// Percent of the bandwidth-delay product beside senders that ignore loss: while probing, and else.
/// What exceeds the product makes up for the packets that they have the queue drop.
const CONTENDED_PROBE_PERCENT: u64 = 125;
const CONTENDED_CRUISE_PERCENT: u64 = 110;
/// Rounds for which the highest rate is remembered.
const MAX_FILTER_ROUNDS: u64 = 10;
/// Shortest time for which the shortest round trip is remembered, since the path may change.
const MIN_RTT_WINDOW: Duration = Duration::from_millis(2500);
/// Rounds without 25 % growth of the rate that end Startup.
const STARTUP_PLATEAU_ROUNDS: u32 = 3;
/// Excess over the shortest round trip that indicates a queue: an eighth of it, but at least this
/// and at most four times this.
const QUEUE_DELAY_THRESHOLD: Duration = Duration::from_millis(4);
/// Consecutive samples that must all exceed it to detect a queue within a round.
const QUEUE_DETECTION_SAMPLES: u32 = 8;
/// Percent of a round's packets whose loss indicates an overflowing queue: if the round trip grew
/// too, and in any case.
const OVERFLOW_LOSS_PERCENT: u64 = 2;
const SEVERE_LOSS_PERCENT: u64 = 15;

/// A burst of packets, with the state of delivery when it was sent.
#[derive(Debug, Clone, Copy)]
struct Burst {
    at: Instant,
    delivered: u64,
    delivered_at: Instant,
    /// Send time of the last burst acknowledged by then.
    acked_sent: Instant,
    window: u64,
}

/// Maximum over recent rounds.
#[derive(Debug, Clone, Copy, Default)]
struct MaxFilter {
    before: u64,
    now: u64,
    turned: u64,
}

impl MaxFilter {
    fn add(&mut self, round: u64, value: u64) {
        if round >= self.turned + MAX_FILTER_ROUNDS / 2 {
            self.before = self.now;
            self.now = 0;
            self.turned = round;
        }
        self.now = self.now.max(value);
    }

    fn get(&self) -> u64 {
        self.before.max(self.now)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    /// The window doubles each round. `flat`: rounds without growth of the rate.
    Startup { best: u64, flat: u32 },
    /// A queue has begun: the window stays constant for a whole round, to measure the rate.
    Hold { rounds: u32 },
    /// A round of [`CYCLE_ROUNDS`]. `best`: the rate before the last probe.
    ProbeBw { step: usize, best: u64 },
    /// The window is small for one round, so that the queue runs empty.
    ProbeRtt,
}

/// Measurements of the current round.
#[derive(Debug, Clone, Copy)]
struct Round {
    number: u64,
    /// The round ends with the acknowledgement of a packet that was sent after so many bytes had
    /// been delivered.
    ends_at: u64,
    delivered: u64,
    lost: u64,
    rtt: Duration,
    /// Highest number of bytes in flight.
    max_in_flight: u64,
}

impl Round {
    fn new(number: u64, ends_at: u64) -> Self {
        Self {
            number,
            ends_at,
            delivered: 0,
            lost: 0,
            rtt: Duration::MAX,
            max_in_flight: 0,
        }
    }
}

/// Model of one path.
#[derive(Debug, Clone)]
pub(super) struct Model {
    mtu: u64,
    bursts: VecDeque<Burst>,
    delivered: u64,
    delivered_at: Instant,
    acked_sent: Instant,
    /// The latest burst acknowledged in this batch, and the acknowledged bytes.
    sample: Option<Burst>,
    batch: u64,
    /// Delivery rate, in bytes a second.
    rate: MaxFilter,
    /// Bytes acknowledged at once, if the peer is busy or the network aggregates packets.
    ack_aggregation: MaxFilter,
    rtt_before: Duration,
    rtt: Duration,
    rtt_turned: Instant,
    epoch: Instant,
    next_probe_rtt: Instant,
    /// Window before ProbeRTT.
    window_before_probe_rtt: u64,
    cross_traffic: CrossTraffic,
    /// Shortest of the recent round trips, and their number.
    recent_rtts: (Duration, u32),
    round: Round,
    phase: Phase,
    window: u64,
    /// Part of the window left unused by pacing, as with a late sender on a busy machine. A larger
    /// window lets it catch up.
    unpaced: u64,
    /// Upper limit of the window after a queue overflowed.
    ceiling: u64,
    /// Percent to add in the next probe.
    probe_percent: u64,
    /// Packets to add to the bandwidth-delay product.
    headroom: u64,
    /// Whether a queue overflowed in this cycle.
    overflowed: bool,
}

impl Model {
    /// A moment of the past from which the ProbeRTT phases are counted, the same for all
    /// connections. `since_epoch`: `now` by the clock.
    pub(super) fn epoch(now: Instant, since_epoch: Duration) -> Instant {
        let cycle = PROBE_RTT_INTERVAL.as_nanos() * u128::from(CONTENDED_PROBE_RTT_DIVISOR);
        let passed = u64::try_from(since_epoch.as_nanos() % cycle).unwrap_or_default();
        now.checked_sub(Duration::from_nanos(passed)).unwrap_or(now)
    }

    /// Starts without knowledge of the path.
    pub(super) fn new(now: Instant, mtu: u16, epoch: Instant) -> Self {
        let mtu = u64::from(mtu);
        Self {
            mtu,
            bursts: VecDeque::new(),
            delivered: 0,
            delivered_at: now,
            acked_sent: now,
            sample: None,
            batch: 0,
            rate: MaxFilter::default(),
            ack_aggregation: MaxFilter::default(),
            rtt_before: Duration::MAX,
            rtt: Duration::MAX,
            rtt_turned: now,
            epoch,
            next_probe_rtt: epoch + PROBE_RTT_INTERVAL * (probe_rtt_count(epoch, now) + 1),
            window_before_probe_rtt: 0,
            cross_traffic: CrossTraffic::new(now),
            recent_rtts: (Duration::MAX, 0),
            round: Round::new(0, 0),
            unpaced: 0,
            phase: Phase::Startup { best: 0, flat: 0 },
            window: INITIAL_WINDOW * mtu,
            ceiling: u64::MAX,
            probe_percent: MAX_PROBE_PERCENT,
            headroom: MAX_HEADROOM_PACKETS,
            overflowed: false,
        }
    }

    /// Congestion window, in bytes.
    pub(super) fn window(&self) -> u64 {
        let fair = if self.phase == Phase::ProbeRtt {
            0
        } else {
            self.cross_traffic.least_window()
        };
        self.window
            .min(self.ceiling)
            .max(fair)
            .max(MIN_WINDOW * self.mtu)
    }

    /// Delivery rate of the path in bytes a second; 0: unknown.
    pub(super) fn rate(&self) -> u64 {
        self.rate.get()
    }

    /// Sets the packet size of the path.
    pub(super) fn set_mtu(&mut self, mtu: u16) {
        self.mtu = u64::from(mtu);
    }

    /// Notes that packets were sent.
    pub(super) fn sent(&mut self, now: Instant) {
        if self.bursts.back().is_some_and(|burst| burst.at == now) {
            return;
        }
        if self.bursts.is_empty() {
            // After an idle period, whose time says nothing about the path.
            self.delivered_at = now;
            self.acked_sent = now;
        }
        let delivered = self.delivered;
        let delivered_at = self.delivered_at;
        let acked_sent = self.acked_sent;
        self.bursts.push_back(Burst {
            at: now,
            delivered,
            delivered_at,
            acked_sent,
            window: self.window(),
        });
    }

    /// Notes the acknowledgement of a packet, with its send time.
    pub(super) fn acknowledged(&mut self, sent: Instant, bytes: u64) {
        self.delivered += bytes;
        self.batch += bytes;
        if let Ok(at) = self.bursts.binary_search_by(|burst| burst.at.cmp(&sent)) {
            self.sample = self
                .bursts
                .get(at)
                .copied()
                .filter(|new| self.sample.is_none_or(|old| old.at < new.at))
                .or(self.sample);
        }
    }

    /// Notes lost packets. `is_persistent`: persistent congestion.
    pub(super) fn lost(&mut self, bytes: u64, is_persistent: bool) {
        self.round.lost += bytes.max(1);
        if is_persistent {
            // Nothing was delivered for several round trips: the path is down, and may be a
            // different one afterwards.
            *self = Self {
                rtt_turned: self.rtt_turned,
                ..Self::new(
                    self.delivered_at,
                    u16::try_from(self.mtu).unwrap_or(u16::MAX),
                    self.epoch,
                )
            };
        }
    }

    /// Updates the model after all acknowledgements in a packet. `app_limited`: the application had
    /// no more data to send.
    pub(super) fn end_batch(&mut self, now: Instant, in_flight: u64, app_limited: bool) {
        let batch = std::mem::take(&mut self.batch);
        let Some(sample) = self.sample.take() else {
            return;
        };
        let rtt = now.saturating_duration_since(sample.at);
        self.measure_rtt(now, rtt);

        // The rate is measured over the longer of the times for sending and for acknowledging.
        let sending = sample.at.saturating_duration_since(sample.acked_sent);
        let interval = sending.max(now.saturating_duration_since(sample.delivered_at));
        self.delivered_at = now;
        self.acked_sent = sample.at;
        while self
            .bursts
            .front()
            .is_some_and(|burst| burst.at < sample.at)
        {
            self.bursts.pop_front();
        }
        if in_flight == 0 {
            self.bursts.clear();
        }

        if interval >= self.min_rtt() && !interval.is_zero() {
            let delivered = u128::from(self.delivered - sample.delivered);
            let rate =
                u64::try_from(delivered * 1_000_000_000 / interval.as_nanos()).unwrap_or(u64::MAX);
            // A low rate of the application does not lower that of the path.
            if !app_limited || rate > self.rate.get() {
                self.rate.add(self.round.number, rate);
            }
        }

        if !app_limited {
            self.ack_aggregation.add(self.round.number, batch);
        }
        self.round.delivered += batch;
        self.round.max_in_flight = self.round.max_in_flight.max(in_flight + batch);
        self.round.rtt = self.round.rtt.min(rtt);

        // In Startup the window grows with each acknowledgement, until a queue builds up.
        let queued = self.detect_queue(rtt);
        if let Phase::Startup { .. } = self.phase
            && !app_limited
        {
            self.window += batch;
            if queued {
                self.phase = Phase::Hold { rounds: 1 };
                // The growth since then did not fit.
                self.window = sample.window;
            }
        }

        if now >= self.next_probe_rtt && self.enter_probe_rtt(now, app_limited) {
            return;
        }
        if sample.delivered >= self.round.ends_at {
            self.end_round(now, app_limited);
        }
    }

    /// Begins ProbeRTT if there may be a queue.
    fn enter_probe_rtt(&mut self, now: Instant, app_limited: bool) -> bool {
        let is_late = now >= self.next_probe_rtt + MAX_PROBE_RTT_DELAY;
        if app_limited && !is_late {
            // The application may go on at once.
            return false;
        }

        let probe_rtt_count = probe_rtt_count(self.epoch, now);
        self.next_probe_rtt = self.epoch + PROBE_RTT_INTERVAL * (probe_rtt_count + 1);
        if app_limited {
            self.cross_traffic.rest();
            return false;
        }
        if is_late {
            return false;
        }

        let is_alone = self.cross_traffic.competitor() == Competitor::Alike;
        if !matches!(self.phase, Phase::ProbeBw { .. })
            || !is_alone && u64::from(probe_rtt_count) % CONTENDED_PROBE_RTT_DIVISOR != 0
        {
            return false;
        }

        self.window_before_probe_rtt = self.window();
        self.phase = Phase::ProbeRtt;
        // Small enough for a queue that only our connections fill to run empty.
        self.window = self
            .in_flight(self.cross_traffic.shortest())
            .saturating_mul(PROBE_RTT_PERCENT)
            / 100;
        self.round = Round::new(self.round.number, self.delivered);
        true
    }

    fn measure_rtt(&mut self, now: Instant, rtt: Duration) {
        self.cross_traffic
            .measure_rtt(now, rtt, self.phase == Phase::ProbeRtt);
        // Long enough for several cycles, each of which drains the queue.
        let rtt_window =
            MIN_RTT_WINDOW.max(self.min_rtt().saturating_mul(24).min(MIN_RTT_WINDOW * 4));
        if now.saturating_duration_since(self.rtt_turned) > rtt_window {
            self.rtt_before = self.rtt;
            self.rtt = rtt;
            self.rtt_turned = now;
        }
        self.rtt = self.rtt.min(rtt);
    }

    fn min_rtt(&self) -> Duration {
        let shortest = self.rtt.min(self.rtt_before);
        if shortest == Duration::MAX {
            Duration::ZERO
        } else {
            shortest
        }
    }

    /// Bandwidth-delay product: bytes in flight without a queue, or with that which others leave.
    fn bdp(&self) -> u64 {
        self.in_flight(self.min_rtt().max(self.cross_traffic.drained()))
    }

    fn in_flight(&self, rtt: Duration) -> u64 {
        u64::try_from(u128::from(self.rate.get()) * rtt.as_nanos() / 1_000_000_000)
            .unwrap_or(u64::MAX)
    }

    /// Whether a round trip indicates a queue.
    fn is_queued(&self, rtt: Duration) -> bool {
        let shortest = self.min_rtt();
        rtt != Duration::MAX
            && rtt
                > shortest + (shortest / 8).clamp(QUEUE_DELAY_THRESHOLD, QUEUE_DELAY_THRESHOLD * 4)
    }

    /// Whether the recent round trips indicate a queue.
    fn detect_queue(&mut self, rtt: Duration) -> bool {
        let (shortest, count) = self.recent_rtts;
        self.recent_rtts = (shortest.min(rtt), count + 1);
        if count + 1 < QUEUE_DETECTION_SAMPLES {
            return false;
        }
        self.recent_rtts = (Duration::MAX, 0);
        self.is_queued(shortest.min(rtt))
    }

    fn end_round(&mut self, now: Instant, app_limited: bool) {
        let round = self.round;
        self.round = Round::new(round.number + u64::from(!app_limited), self.delivered);
        let queued = self.is_queued(round.rtt);
        let loss_percent = round.lost * 100 / (round.lost + round.delivered).max(1);

        // Judge the other senders at the queue.
        if self.phase == Phase::ProbeRtt {
            let burst = Duration::from_secs(BURST_PACKETS * self.mtu)
                / u32::try_from(self.rate.get()).unwrap_or(u32::MAX).max(1);
            self.cross_traffic.end_drain(
                now,
                round.rtt,
                self.window_before_probe_rtt,
                self.mtu,
                burst,
            );
        } else if !app_limited {
            let Round {
                delivered,
                lost,
                rtt,
                ..
            } = round;
            self.cross_traffic.end_round(
                now,
                cross_traffic::Round {
                    delivered,
                    lost,
                    rtt,
                },
            );
        }

        // Lower the ceiling after an overflow, and otherwise raise it slowly until it no longer
        // matters.
        let competitor_ignores_loss = self.cross_traffic.competitor() == Competitor::IgnoresLoss;
        let overflowed = (loss_percent >= SEVERE_LOSS_PERCENT
            || loss_percent >= OVERFLOW_LOSS_PERCENT && queued)
            && !competitor_ignores_loss;
        let rate = self.rate.get();
        if overflowed && round.lost > MIN_WINDOW * self.mtu {
            // The highest rates of several connections add up to more than the path delivers.
            self.ceiling = (self.window().saturating_mul(85) / 100).max(self.bdp() / 2);
            self.overflowed = true;
        } else if self.ceiling != u64::MAX {
            self.ceiling = self.ceiling.saturating_add(self.ceiling / 32);
            if self.ceiling > self.bdp().saturating_mul(2) {
                self.ceiling = u64::MAX;
            }
        }

        // A drain ends in any case: what follows it is not to be judged as one.
        if app_limited && self.phase != Phase::ProbeRtt {
            return;
        }

        // Adapt the size of the next probe, and the additions to the window.
        if let Phase::ProbeBw { step: 1, best } = self.phase {
            // The loss caused by a probe is known a round later.
            self.probe_percent = match (
                loss_percent >= OVERFLOW_LOSS_PERCENT,
                rate > best + best * self.probe_percent / 200,
            ) {
                (true, _) => (self.probe_percent / 2).max(MIN_PROBE_PERCENT),
                (false, true) => (self.probe_percent * 2).min(MAX_PROBE_PERCENT),
                (false, false) => (self.probe_percent + 1).min(MAX_PROBE_PERCENT),
            };
        }
        if let Phase::ProbeBw { step: 2.., .. } = self.phase {
            let usual = self.ack_aggregation.get() + MAX_HEADROOM_PACKETS * self.mtu;
            self.unpaced = self
                .window()
                .saturating_sub(round.max_in_flight + usual)
                .min(self.bdp().saturating_mul(MAX_UNPACED_BDPS));
        }
        if matches!(self.phase, Phase::ProbeBw { step, .. } if step + 1 == CYCLE_ROUNDS) {
            let overflowed = std::mem::take(&mut self.overflowed);
            self.headroom = if overflowed {
                (self.headroom / 2).max(MIN_HEADROOM_PACKETS)
            } else {
                (self.headroom + 1).min(MAX_HEADROOM_PACKETS)
            };
        }

        // Enter the next phase.
        self.phase = match self.phase {
            Phase::Startup { best, flat } => {
                // If pacing leaves much of the window unused, the sender runs late and the
                // measurement is not that of the path: enlarge the window.
                let is_late = round.max_in_flight < self.window() / 4 * 3 && !overflowed;
                if is_late {
                    let max_window = self
                        .bdp()
                        .saturating_mul(1 + MAX_UNPACED_BDPS)
                        .saturating_add(INITIAL_WINDOW * self.mtu);
                    self.window = (self.window / 2 * 3).min(max_window);
                }
                let grew = rate >= best + best / 4 || is_late && rate >= best + best / 16;
                let flat = if grew { 0 } else { flat + 1 };
                if flat >= STARTUP_PLATEAU_ROUNDS || overflowed {
                    Phase::ProbeBw {
                        step: 1,
                        best: rate,
                    }
                } else {
                    Phase::Startup {
                        best: if grew { rate } else { best },
                        flat,
                    }
                }
            }
            Phase::Hold { rounds: 0 } => Phase::ProbeBw {
                step: 1,
                best: rate,
            },
            Phase::Hold { rounds } => Phase::Hold { rounds: rounds - 1 },
            Phase::ProbeRtt => Phase::ProbeBw {
                step: 2,
                best: rate,
            },
            // The probe found a much higher rate: return to Startup.
            Phase::ProbeBw { step: 2, best }
                if rate > best + best / 6 && !queued && !competitor_ignores_loss =>
            {
                Phase::Startup {
                    best: rate,
                    flat: 0,
                }
            }
            Phase::ProbeBw { step, .. } if step + 1 == CYCLE_ROUNDS => Phase::ProbeBw {
                step: 0,
                best: rate,
            },
            Phase::ProbeBw { step, best } => Phase::ProbeBw {
                step: step + 1,
                best,
            },
        };
        if competitor_ignores_loss {
            self.ceiling = u64::MAX;
            self.headroom = MAX_HEADROOM_PACKETS;
        }

        // In ProbeBW, the window follows the bandwidth-delay product.
        let percent = match self.phase {
            Phase::Startup { .. } | Phase::Hold { .. } | Phase::ProbeRtt => return,
            Phase::ProbeBw { step: 0, .. } if competitor_ignores_loss => CONTENDED_PROBE_PERCENT,
            Phase::ProbeBw { .. } if competitor_ignores_loss => CONTENDED_CRUISE_PERCENT,
            Phase::ProbeBw { step: 0, .. } => 100 + self.probe_percent,
            Phase::ProbeBw { step: 1, .. } => DRAIN_PERCENT,
            Phase::ProbeBw { .. } => 100,
        };
        let headroom = if percent < 100 {
            0
        } else {
            let most = self
                .in_flight(MAX_HEADROOM_TIME)
                .max(MIN_HEADROOM_PACKETS * self.mtu);
            most.min(self.ack_aggregation.get() + self.headroom * self.mtu) + self.unpaced
        };
        self.window = self.bdp().saturating_mul(percent) / 100 + headroom;
    }

    /// Panics if an invariant of the module comment is violated.
    #[cfg(test)]
    pub(super) fn check_invariants(&self) {
        assert!(
            self.window() >= MIN_WINDOW * self.mtu,
            "the window is too small: {self:?}"
        );

        let is_ordered = self
            .bursts
            .iter()
            .is_sorted_by(|a, b| a.at < b.at && a.delivered <= b.delivered);
        assert!(is_ordered, "the bursts are out of order: {self:?}");
        let last_burst = self.bursts.back().map_or(0, |burst| burst.delivered);
        assert!(
            last_burst.max(self.round.ends_at) <= self.delivered,
            "undelivered bytes are counted: {self:?}"
        );

        if let Phase::ProbeBw { step, .. } = self.phase {
            assert!(step < CYCLE_ROUNDS, "the cycle has no step {step}");
        }
        let Self {
            probe_percent,
            headroom,
            ..
        } = self;
        assert!(
            (MIN_PROBE_PERCENT..=MAX_PROBE_PERCENT).contains(probe_percent),
            "a probe adds {probe_percent} %"
        );
        assert!(
            (MIN_HEADROOM_PACKETS..=MAX_HEADROOM_PACKETS).contains(headroom),
            "the headroom is {headroom} packets"
        );
    }
}

/// ProbeRTT intervals since the epoch.
fn probe_rtt_count(epoch: Instant, now: Instant) -> u32 {
    u32::try_from(now.saturating_duration_since(epoch).as_secs() / PROBE_RTT_INTERVAL.as_secs())
        .unwrap_or(u32::MAX - 1)
}
