//! Congestion control of the kernel's TCP, for connections that share a queue with ours.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use super::MTU;

/// BBR version 1: keeps up to two bandwidth-delay products in flight, regardless of loss.
pub(super) struct Bbr {
    /// Highest rates by round, the highest first.
    rates: VecDeque<(u64, f64)>,
    /// Shortest round trip, and when it was measured.
    rtt: (Duration, Instant),
    delivered: u64,
    delivered_at: Instant,
    /// Send time of each packet, with the bytes delivered by then and the time of that delivery.
    sent: VecDeque<(Instant, u64, Instant)>,
    round: u64,
    round_ends: u64,
    /// Highest rate of the startup phase, and rounds without growth.
    full: (f64, u32),
    state: State,
    window: f64,
    pace: f64,
}

#[derive(Clone, Copy, PartialEq)]
enum State {
    Startup,
    Drain,
    Cycle(usize, Instant),
    /// Measuring the round trip, with the previous window.
    Rtt(Instant, f64),
}

impl Bbr {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            rates: VecDeque::new(),
            rtt: (Duration::from_secs(1), now),
            delivered: 0,
            delivered_at: now,
            sent: VecDeque::new(),
            round: 0,
            round_ends: 0,
            full: (0.0, 0),
            state: State::Startup,
            window: 10.0 * MTU as f64,
            pace: 1e12,
        }
    }

    pub(super) fn sent(&mut self, now: Instant) {
        if self.sent.back().is_none_or(|last| last.0 != now) {
            self.sent
                .push_back((now, self.delivered, self.delivered_at));
        }
    }

    pub(super) fn acknowledged(&mut self, now: Instant, sent: Instant, bytes: u64, in_flight: u64) {
        self.delivered += bytes;
        self.delivered_at = now;
        while self.sent.front().is_some_and(|first| first.0 < sent) {
            self.sent.pop_front();
        }
        let Some(&(_, delivered, delivered_at)) = self.sent.front() else {
            return;
        };
        let rtt = now - sent;
        if rtt <= self.rtt.0 {
            self.rtt = (rtt, now);
        }

        let new_round = delivered >= self.round_ends;
        if new_round {
            self.round += 1;
            self.round_ends = self.delivered;
        }
        let rate =
            (self.delivered - delivered) as f64 / (now - delivered_at).max(rtt).as_secs_f64();
        self.rates
            .retain(|(round, other)| round + 10 > self.round && *other > rate);
        self.rates.push_back((self.round, rate));

        let rate = self.rates[0].1;
        let product = rate * self.rtt.0.as_secs_f64();
        if let State::Startup = self.state
            && new_round
        {
            self.full = if rate > self.full.0 * 1.25 {
                (rate, 0)
            } else {
                (self.full.0, self.full.1 + 1)
            };
            if self.full.1 >= 3 {
                self.state = State::Drain;
            }
        }

        let in_flight = in_flight as f64;
        if self.state == State::Drain && in_flight <= product {
            self.state = State::Cycle(2, now);
        }
        if let State::Cycle(step, since) = self.state {
            let long = now - since > self.rtt.0;
            let over = match step {
                0 => long && in_flight >= 1.25 * product || now - since > self.rtt.0 * 3,
                1 => long || in_flight <= product,
                _ => long,
            };
            if over {
                self.state = State::Cycle((step + 1) % 8, now);
            }
        }

        if let State::Rtt(since, before) = self.state {
            if now - since > Duration::from_millis(200) + self.rtt.0 {
                self.window = before;
                self.state = State::Cycle(2, now);
                self.rtt.1 = now;
            }
        } else if now - self.rtt.1 > Duration::from_secs(10) && self.state != State::Startup {
            self.rtt = (rtt, now);
            self.state = State::Rtt(now, self.window);
        }

        let (pace, window) = match self.state {
            State::Startup => (2.89, 2.89),
            State::Drain => (0.35, 2.89),
            State::Cycle(0, _) => (1.25, 2.0),
            State::Cycle(1, _) => (0.75, 2.0),
            State::Cycle(..) => (1.0, 2.0),
            State::Rtt(..) => (1.0, 0.0),
        };

        self.pace = pace * rate;
        let least = 4.0 * MTU as f64;
        self.window = match self.state {
            State::Startup => self.window + bytes as f64,
            State::Rtt(..) => least,
            _ => (window * product + 3.0 * MTU as f64)
                .max(least)
                .min(self.window.max(least) + bytes as f64),
        };
    }

    pub(super) fn window(&self) -> f64 {
        self.window
    }

    pub(super) fn pace(&self) -> f64 {
        self.pace
    }
}

/// CUBIC (RFC 9438), which fills the queue until it overflows.
pub(super) struct Cubic {
    window: f64,
    slow_until: f64,
    /// Window before the last reduction.
    max_window: f64,
    cut_at: Option<Instant>,
    /// Start of the growth, and seconds until the window regains its former size.
    since: Option<(Instant, f64)>,
    /// Window of the Reno-friendly region.
    reno: f64,
    rtt: Duration,
}

impl Cubic {
    pub(super) fn new() -> Self {
        Self {
            window: 10.0,
            slow_until: f64::MAX,
            max_window: 0.0,
            cut_at: None,
            since: None,
            reno: 0.0,
            rtt: Duration::MAX,
        }
    }

    pub(super) fn acknowledged(&mut self, now: Instant, sent: Instant) {
        let rtt = now - sent;
        self.rtt = self.rtt.min(rtt);
        if self.window < self.slow_until {
            self.window += 1.0;
            // HyStart: a queue has begun.
            if rtt
                > self.rtt
                    + (self.rtt / 8).clamp(Duration::from_millis(4), Duration::from_millis(16))
            {
                self.slow_until = self.window;
            }
            return;
        }
        if self.since.is_none() {
            self.since = Some((now, 0.0));
            self.max_window = self.window;
        }

        let (since, k) = self.since.unwrap();
        let target = 0.4 * ((now - since + rtt).as_secs_f64() - k).powi(3) + self.max_window;
        self.reno += 0.53 / self.window;
        let target = target.clamp(self.window, self.window * 1.5);
        self.window += (target - self.window) / self.window;
        self.window = self.window.max(self.reno);
    }

    /// `sent`: send time of the lost packet.
    pub(super) fn lost(&mut self, now: Instant, sent: Instant) {
        if self.cut_at.is_some_and(|cut| sent < cut) {
            return;
        }
        self.cut_at = Some(now);
        self.max_window = if self.window < self.max_window {
            self.window * 0.85
        } else {
            self.window
        };
        self.since = Some((now, ((self.max_window - self.window * 0.7) / 0.4).cbrt()));
        self.window = (self.window * 0.7).max(2.0);
        self.slow_until = self.window;
        self.reno = self.window;
    }

    pub(super) fn window(&self) -> f64 {
        self.window * MTU as f64
    }
}
