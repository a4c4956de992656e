//! Simulates senders that share one queue, in virtual time.
#![allow(clippy::disallowed_methods, reason = "an instant to count from")]

mod neighbours;

use std::collections::{BTreeMap, BinaryHeap};
use std::ops::Range;
use std::time::{Duration, Instant};

use neighbours::{Bbr, Cubic};

use super::model::Model;

const MTU: u64 = 1200;

/// A small random number generator, with the same results on every platform.
struct Random(u64);

impl Random {
    fn next(&mut self) -> f64 {
        self.0 = self
            .0
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 11) as f64 / (1_u64 << 53) as f64
    }
}

/// A path with one router.
#[derive(Clone, Copy)]
struct Path {
    /// Bytes a second.
    rate: f64,
    /// Round trip without a queue.
    rtt: Duration,
    /// Capacity of the queue, as time.
    queue: Duration,
    /// Random loss, as a share of packets.
    loss: f64,
    /// Longest random interval between two runs of a sender, as on a busy machine.
    late: Duration,
    /// By how much the round trip is longer after half of the time.
    longer: Duration,
    /// Difference between the clocks of two senders that follow each other.
    apart: Duration,
}

/// Congestion control of a sender.
enum Control {
    Ours(Box<Model>),
    Bbr(Bbr),
    Cubic(Cubic),
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum Kind {
    Ours,
    Bbr,
    Cubic,
}

/// A sender. Ours sends as quinn does: paced at 1.25 windows a round trip, in bursts of 2 ms or 10
/// packets.
struct Sender {
    control: Control,
    /// When it has data to send.
    busy: Range<Duration>,
    next: u64,
    /// Packets in flight, with their send time.
    flight: BTreeMap<u64, Instant>,
    /// Acknowledgements not processed yet.
    inbox: Vec<u64>,
    runs_at: Duration,
    tokens: f64,
    filled: Duration,
    srtt: Duration,
    /// When the last acknowledgement came.
    last_ack: Duration,
}

/// Arrival of an acknowledgement: time, sender, packet.
type Event = std::cmp::Reverse<(Duration, usize, u64)>;

/// What happened in a second.
#[derive(Clone, Default)]
struct Second {
    /// Packets of each sender.
    sent: Vec<u32>,
    dropped: Vec<u32>,
    delivered: Vec<u32>,
    /// Times that packets waited in the queue.
    waits: Vec<Duration>,
}

struct Outcome {
    /// Packets that the link can deliver in a second.
    capacity: f64,
    seconds: Vec<Second>,
}

impl Outcome {
    /// Share of the link for each sender, from this second on.
    fn shares(&self, from: usize) -> Vec<f64> {
        let all = self.capacity * (self.seconds.len() - from) as f64;
        self.count(from, |second| &second.delivered)
            .iter()
            .map(|packets| f64::from(*packets) / all)
            .collect()
    }

    /// Share of sent packets that the queue dropped.
    fn dropped(&self, from: usize) -> f64 {
        let sum = |field: fn(&Second) -> &Vec<u32>| {
            f64::from(self.count(from, field).iter().sum::<u32>())
        };
        sum(|second| &second.dropped) / sum(|second| &second.sent)
    }

    /// 99th percentile of the time in the queue.
    fn waited(&self, from: usize) -> Duration {
        let mut waits: Vec<Duration> = self.seconds[from..]
            .iter()
            .flat_map(|second| &second.waits)
            .copied()
            .collect();
        waits.sort_unstable();
        waits
            .get(waits.len() * 99 / 100)
            .copied()
            .unwrap_or_default()
    }

    fn count(&self, from: usize, field: impl Fn(&Second) -> &Vec<u32>) -> Vec<u32> {
        let senders = self.seconds[0].sent.len();
        (0..senders)
            .map(|index| {
                self.seconds[from..]
                    .iter()
                    .map(|second| field(second)[index])
                    .sum()
            })
            .collect()
    }
}

impl std::fmt::Display for Outcome {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            f,
            "{:.3?} dropped {:.4} waited {:?}",
            self.shares(1),
            self.dropped(0),
            self.waited(1)
        )
    }
}

/// Jain's index.
fn fairness(shares: &[f64]) -> f64 {
    let (sum, squares): (f64, f64) = shares
        .iter()
        .fold((0.0, 0.0), |(a, b), s| (a + s, b + s * s));
    sum * sum / (shares.len() as f64 * squares)
}

fn run(path: Path, begins: &[f64], seconds: usize, seed: u64) -> Outcome {
    let ours: Vec<(Kind, Range<f64>)> = begins
        .iter()
        .map(|begin| (Kind::Ours, *begin..f64::MAX))
        .collect();
    run_beside(path, &ours, seconds, seed)
}

fn run_beside(path: Path, senders: &[(Kind, Range<f64>)], seconds: usize, seed: u64) -> Outcome {
    let zero = Instant::now();
    let mut random = Random(seed);
    let end = Duration::from_secs(seconds as u64);
    let sender = |(at, (kind, busy)): (usize, &(Kind, Range<f64>))| Sender {
        control: match kind {
            Kind::Ours => {
                let begin = zero + Duration::from_secs_f64(busy.start);
                Control::Ours(Box::new(Model::new(
                    begin,
                    MTU as u16,
                    zero + path.apart * at as u32,
                )))
            }
            Kind::Bbr => Control::Bbr(Bbr::new(zero + Duration::from_secs_f64(busy.start))),
            Kind::Cubic => Control::Cubic(Cubic::new()),
        },
        busy: Duration::from_secs_f64(busy.start)
            ..Duration::from_secs_f64(busy.end.min(seconds as f64)),
        next: 0,
        flight: BTreeMap::new(),
        inbox: Vec::new(),
        runs_at: Duration::ZERO,
        tokens: 0.0,
        filled: Duration::from_secs_f64(busy.start),
        srtt: path.rtt,
        last_ack: Duration::ZERO,
    };
    let mut senders: Vec<Sender> = senders.iter().enumerate().map(sender).collect();
    let none = vec![0; senders.len()];
    let second = Second {
        sent: none.clone(),
        dropped: none.clone(),
        delivered: none,
        waits: Vec::new(),
    };
    let mut seconds = vec![second; seconds];
    let mut acks: BinaryHeap<Event> = BinaryHeap::new();
    let mut idle_at = Duration::ZERO;
    let step = Duration::from_micros(250);
    let mut now = Duration::ZERO;
    while now + step < end {
        now += step;
        let second = &mut seconds[now.as_secs() as usize];
        let rtt = if now > end / 2 {
            path.rtt + path.longer
        } else {
            path.rtt
        };
        while acks.peek().is_some_and(|e| e.0.0 <= now) {
            let std::cmp::Reverse((_, index, packet)) = acks.pop().unwrap();
            senders[index].inbox.push(packet);
        }

        // Random order, so that no sender always gets a free slot first.
        let first = (random.next() * senders.len() as f64) as usize;
        for index in (first..senders.len()).chain(0..first) {
            let sender = &mut senders[index];
            if now < sender.runs_at {
                continue;
            }
            if !path.late.is_zero() && matches!(sender.control, Control::Ours(_)) {
                sender.runs_at = now + path.late.mul_f64(random.next());
            }

            let mut newest = None;
            for packet in &std::mem::take(&mut sender.inbox) {
                let Some(sent) = sender.flight.remove(packet) else {
                    continue;
                };
                let in_flight = sender.flight.len() as u64 * MTU;
                match &mut sender.control {
                    Control::Ours(model) => model.acknowledged(sent, MTU),
                    Control::Bbr(bbr) => bbr.acknowledged(zero + now, sent, MTU, in_flight),
                    Control::Cubic(cubic) => cubic.acknowledged(zero + now, sent),
                }
                sender.srtt = (sender.srtt * 7 + (zero + now).duration_since(sent)) / 8;
                newest = newest.max(Some(*packet));
                second.delivered[index] += 1;
            }
            if newest.is_some() || sender.flight.is_empty() {
                sender.last_ack = now;
            }
            if now > sender.last_ack + (3 * sender.srtt).max(Duration::from_secs(1)) {
                // All were lost. A probe would tell.
                newest = Some(sender.next + 2);
                sender.last_ack = now;
            }
            if let Some(newest) = newest {
                if let Control::Ours(model) = &mut sender.control {
                    model.end_batch(zero + now, sender.flight.len() as u64 * MTU, false);
                }
                let left = sender.flight.split_off(&newest.saturating_sub(2));
                let lost = std::mem::replace(&mut sender.flight, left);
                match &mut sender.control {
                    Control::Ours(model) if !lost.is_empty() => {
                        model.lost(lost.len() as u64 * MTU, false)
                    }
                    Control::Cubic(cubic) => {
                        lost.values().for_each(|sent| cubic.lost(zero + now, *sent))
                    }
                    Control::Ours(_) | Control::Bbr(_) => {}
                }
                if let Control::Ours(model) = &sender.control {
                    model.check_invariants();
                }
            }

            if !sender.busy.contains(&now) {
                continue;
            }
            let (window, pace) = match &sender.control {
                Control::Ours(model) => {
                    let window = model.window() as f64;
                    (window, 1.25 * window / sender.srtt.as_secs_f64())
                }
                Control::Bbr(bbr) => (bbr.window(), bbr.pace()),
                // Clocked by acknowledgements alone.
                Control::Cubic(cubic) => (cubic.window(), 1e12),
            };

            let least = if matches!(sender.control, Control::Ours(_)) {
                10.0
            } else {
                2.0
            };
            let capacity = (pace * 0.002).clamp(least * MTU as f64, 256.0 * MTU as f64);
            sender.tokens =
                (sender.tokens + pace * (now - sender.filled).as_secs_f64()).min(capacity);
            sender.filled = now;

            while sender.tokens >= MTU as f64
                && ((sender.flight.len() as u64 + 1) * MTU) as f64 <= window
            {
                sender.tokens -= MTU as f64;
                match &mut sender.control {
                    Control::Ours(model) => model.sent(zero + now),
                    Control::Bbr(bbr) => bbr.sent(zero + now),
                    Control::Cubic(_) => {}
                }
                sender.flight.insert(sender.next, zero + now);
                second.sent[index] += 1;
                let waits_for = idle_at.saturating_sub(now);
                if waits_for > path.queue {
                    second.dropped[index] += 1;
                } else {
                    idle_at = idle_at.max(now) + Duration::from_secs_f64(MTU as f64 / path.rate);
                    second.waits.push(waits_for);
                    if random.next() >= path.loss {
                        acks.push(std::cmp::Reverse((idle_at + rtt, index, sender.next)));
                    }
                }
                sender.next += 1;
            }
        }
    }
    Outcome {
        capacity: path.rate / MTU as f64,
        seconds,
    }
}

/// Times at which a sender has data.
const ALWAYS: Range<f64> = 0.0..f64::MAX;

const WAN: Path = Path {
    rate: 12_500_000.0,
    rtt: Duration::from_millis(80),
    queue: Duration::from_millis(50),
    loss: 0.0,
    late: Duration::ZERO,
    longer: Duration::ZERO,
    apart: Duration::ZERO,
};

#[test]
fn a_link_is_filled_whatever_it_loses_and_its_queue_is_not() {
    for (rate, rtt, queue, loss) in [
        (12_500_000.0, 80, 50, 0.0),
        (12_500_000.0, 80, 50, 0.001),
        (12_500_000.0, 80, 50, 0.01),
        (12_500_000.0, 80, 10, 0.0),
        (1_250_000.0, 30, 50, 0.0),
        (1_250_000.0, 200, 50, 0.01),
        (62_500_000.0, 20, 20, 0.001),
        (12_500_000.0, 250, 50, 0.0),
    ] {
        let rtt = Duration::from_millis(rtt);
        let queue = Duration::from_millis(queue);
        let path = Path {
            rate,
            rtt,
            queue,
            loss,
            ..WAN
        };
        // A fast link sends as many packets in less time.
        let seconds = if rate > 20_000_000.0 { 5 } else { 20 };
        let found = run(path, &[0.0], seconds, 1);
        println!("{rate} B/s {rtt:?} queue {queue:?} loss {loss}: {found}");
        assert!(
            found.shares(1)[0] > 0.9,
            "{rate} B/s, {rtt:?}, queue of {queue:?}, loss {loss}: {found}"
        );
        assert!(
            found.dropped(0) < 0.02,
            "{rate} B/s, {rtt:?}, queue of {queue:?}, loss {loss}: {found}"
        );
    }
}

/// On a busy machine quinn paces more slowly than requested.
#[test]
fn a_sender_that_runs_late_fills_its_link() {
    for (late, share) in [(5, 0.8), (10, 0.7), (20, 0.5)] {
        let found = run(
            Path {
                late: Duration::from_millis(late),
                ..WAN
            },
            &[0.0],
            10,
            1,
        );
        println!("late {late} ms: {found}");
        assert!(
            found.shares(1)[0] > share && found.dropped(0) < 0.02,
            "{late} ms: {found}"
        );
    }
}

#[test]
fn connections_share_a_link() {
    let found = run(WAN, &[0.0, 1.0, 2.0, 6.0], 40, 1);
    println!("{found}");
    assert!(
        found.shares(1).iter().sum::<f64>() > 0.9 && fairness(&found.shares(1)) > 0.95,
        "{found}"
    );
    assert!(found.dropped(0) < 0.02, "{found}");

    // Each connection has measured more than its share.
    let begins: Vec<f64> = (0..10).map(|n| f64::from(n) * 1.5).collect();
    let found = run(WAN, &begins, 30, 1);
    println!("{found}");
    assert!(
        found.dropped(0) < 0.02 && found.shares(1).iter().sum::<f64>() > 0.9,
        "{found}"
    );
    // They drain at the same times, so that each one sees the shortest round trip, and their shares
    // become alike.
    assert!(fairness(&found.shares(20)) > 0.95, "{:?}", found.shares(20));
}

/// CUBIC gets a good part of the link, and leaves one. BBR keeps the queue full, and takes more,
/// but not all.
#[test]
fn the_kernels_connections_share_a_link_with_ours() {
    for (other, late, least) in [
        (Kind::Cubic, 0, 0.2),
        (Kind::Cubic, 20, 0.2),
        (Kind::Bbr, 0, 0.2),
    ] {
        let path = Path {
            late: Duration::from_millis(late),
            ..WAN
        };
        let found = run_beside(path, &[(Kind::Ours, ALWAYS), (other, 1.5..f64::MAX)], 20, 1);
        println!("beside {other:?}, late {late} ms: {found}");
        assert!(
            found.shares(1).iter().all(|share| *share > least),
            "{other:?}, late {late} ms: {found}"
        );
    }
    for other in [Kind::Cubic, Kind::Bbr] {
        for (begin, others) in [(0.0, 1.5), (5.0, 0.0)] {
            let found = run_beside(
                WAN,
                &[(Kind::Ours, begin..f64::MAX), (other, others..f64::MAX)],
                40,
                1,
            );
            let shares = found.shares(25);
            println!("beside {other:?} from {others} s, later: {shares:.3?}");
            assert!(
                shares.iter().all(|share| *share > 0.25),
                "{other:?} from {others} s: {shares:?}"
            );
        }
    }
}

/// Connections that claimed their share from a sender that filled the queue leave the queue short
/// again after two drains.
#[test]
fn a_queue_is_short_again_after_others_filled_it() {
    for (other, queue) in [(Kind::Bbr, 50), (Kind::Cubic, 400)] {
        let path = Path {
            queue: Duration::from_millis(queue),
            ..WAN
        };
        let ours = [0.0, 1.0, 2.0].map(|begin| (Kind::Ours, begin..f64::MAX));
        let found = run_beside(
            path,
            &[ours.as_slice(), &[(other, 1.5..20.0)]].concat(),
            50,
            1,
        );
        println!(
            "after {other:?}: {:.3?} dropped {:.4} waited {:?}",
            found.shares(41),
            found.dropped(41),
            found.waited(41)
        );
        assert!(
            found.waited(41) < Duration::from_millis(45),
            "{other:?}: {:?}",
            found.waited(41)
        );
        assert!(
            found.dropped(41) < 0.001,
            "{other:?}: {}",
            found.dropped(41)
        );
    }
}

/// Gateways whose clocks differ take each other for senders of another kind, but never for one that
/// ignores loss.
#[test]
fn connections_share_a_link_if_clocks_differ() {
    let path = Path {
        apart: Duration::from_millis(700),
        ..WAN
    };
    let found = run(path, &[0.0, 0.2, 0.4, 0.6, 0.8, 1.0], 40, 1);
    println!("{found}");
    assert!(
        found.dropped(20) < 0.02 && found.shares(20).iter().all(|share| *share > 0.05),
        "{found}"
    );
}

#[test]
fn gateways_drain_at_the_same_times_whenever_they_started() {
    let now = Instant::now() + Duration::from_secs(60);
    let clock = Duration::from_millis(1_797_872_405_300);
    let first = Model::epoch(now, clock);
    for later in [1, 4_700, 5_000, 86_399_999].map(Duration::from_millis) {
        let apart = Model::epoch(now + later, clock + later) - first;
        assert!(
            apart.as_millis().is_multiple_of(10_000),
            "{later:?} later: {apart:?}"
        );
    }
}

#[test]
fn a_path_that_becomes_longer_is_filled_again() {
    let found = run(
        Path {
            longer: Duration::from_millis(80),
            ..WAN
        },
        &[0.0],
        40,
        1,
    );
    println!("{found}, later {:.3?}", found.shares(30));
    assert!(found.shares(30)[0] > 0.8, "{:?}", found.shares(30));
}

#[test]
fn a_thin_line_is_filled_without_filling_its_queue() {
    let path = Path {
        rate: 32_000.0,
        rtt: Duration::from_millis(100),
        queue: Duration::from_millis(600),
        loss: 0.0,
        late: Duration::ZERO,
        longer: Duration::ZERO,
        apart: Duration::ZERO,
    };
    for seed in 0..3 {
        let outcome = run(path, &[0.0], 90, seed);
        let (share, waited) = (outcome.shares(10)[0], outcome.waited(10));
        let dropped = outcome.dropped(10);
        let is_short = waited < path.queue / 2 && dropped == 0.0;
        assert!(share > 0.95 && is_short, "{share} {waited:?} {dropped}");
    }
}
