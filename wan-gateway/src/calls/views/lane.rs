//! Limits the subscriptions in flight to one datacenter, and knows whether any makes progress.
//!
//! The limit follows the link: it rises while responses are quick, and falls while they are slow. So
//! a burst of subscriptions waits here, where the newest goes first, and not in the link's queues. A
//! program that has just asked for one name passes the hundreds of views that catch up after a cut.
#![allow(clippy::disallowed_methods, reason = "reads the clock")]

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

const MIN_LIMIT: usize = 4;
const INITIAL_LIMIT: usize = 8;
const MAX_LIMIT: usize = 256;
/// A response is slow if it takes this much longer than the quickest one.
const MAX_QUEUE_DELAY: Duration = Duration::from_millis(250);
/// A response within this time of the quickest one met no queue, so the line has room for many more.
const NO_QUEUE_DELAY: Duration = Duration::from_millis(50);
/// What such a response adds to the limit, which then grows eightfold in a round trip. Doubling would
/// make a burst of 200 names wait for five round trips.
const FAST_INCREASE: usize = 7;
/// Stands for the quickest response while all have waited in a queue.
const MAX_ROUND_TRIP: Duration = Duration::from_millis(750);

/// The lanes of the datacenters that have views.
#[derive(Default)]
pub(super) struct Lanes(Mutex<HashMap<String, Weak<Lane>>>);

impl Lanes {
    pub(super) fn of(&self, datacenter: &str) -> Arc<Lane> {
        let mut lanes = self.0.lock();
        if let Some(lane) = lanes.get(datacenter).and_then(Weak::upgrade) {
            return lane;
        }
        lanes.retain(|_, lane| lane.strong_count() > 0);
        let lane = Arc::new(Lane(Mutex::new(State {
            limit: INITIAL_LIMIT,
            quickest: MAX_ROUND_TRIP,
            ..State::default()
        })));
        lanes.insert(datacenter.to_owned(), Arc::downgrade(&lane));
        lane
    }
}

#[derive(Default)]
struct State {
    limit: usize,
    in_flight: usize,
    /// The turns that wait, by their numbers.
    waiting: BTreeMap<u64, Arc<Notify>>,
    last_number: u64,
    quickest: Duration,
    progressed_at: Option<Instant>,
}

impl State {
    fn admit(&mut self) {
        while self.in_flight < self.limit
            && let Some((_, newest)) = self.waiting.pop_last()
        {
            self.in_flight += 1;
            newest.notify_one();
        }
    }
}

/// The subscriptions to one datacenter.
pub(super) struct Lane(Mutex<State>);

impl Lane {
    /// Waits for the turn of a subscription.
    pub(super) async fn enter(&self) -> Turn<'_> {
        let admitted = Arc::new(Notify::new());
        let mut turn = {
            let mut state = self.0.lock();
            state.last_number += 1;
            let number = state.last_number;
            state.waiting.insert(number, Arc::clone(&admitted));
            state.admit();
            Turn {
                lane: self,
                number,
                beside: 0,
            }
        };
        admitted.notified().await;
        turn.beside = self.0.lock().in_flight;
        turn
    }

    /// Records that a part of a snapshot has arrived.
    pub(super) fn record_progress(&self) {
        self.0.lock().progressed_at = Some(Instant::now());
    }

    /// The time since then.
    pub(super) fn silence(&self) -> Duration {
        self.0
            .lock()
            .progressed_at
            .map_or(Duration::MAX, |at| at.elapsed())
    }
}

/// A place in a lane, until it is dropped.
pub(super) struct Turn<'a> {
    lane: &'a Lane,
    number: u64,
    /// The subscriptions that were in flight when it began.
    beside: usize,
}

impl Turn<'_> {
    /// Whether more subscriptions are in flight than the two of one lookup.
    pub(super) fn is_one_of_many(&self) -> bool {
        self.lane.0.lock().in_flight > 2
    }

    /// Ends the turn of a subscription whose first bytes took this long, or longer.
    pub(super) fn finish(self, time: Duration) {
        let mut state = self.lane.0.lock();
        state.quickest = state.quickest.min(time);
        if time > state.quickest + MAX_QUEUE_DELAY {
            // This many fill the line without a queue, and fewer would leave it idle.
            let enough = self.beside as f64 * state.quickest.div_duration_f64(time);
            if state.limit > MIN_LIMIT && state.limit as f64 > enough {
                state.limit -= 1;
            }
        } else if !state.waiting.is_empty() {
            let met_queue = time > state.quickest + NO_QUEUE_DELAY;
            let increase = if met_queue { 1 } else { FAST_INCREASE };
            state.limit = MAX_LIMIT.min(state.limit + increase);
        }
    }
}

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        let mut state = self.lane.0.lock();
        if state.waiting.remove(&self.number).is_none() {
            state.in_flight -= 1;
            state.admit();
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use futures::future::join_all;
    use tokio::time::{sleep, sleep_until};

    use super::*;

    const ROUND_TRIP: Duration = Duration::from_millis(80);

    #[tokio::test(start_paused = true)]
    async fn the_limit_rises_quickly_on_a_line_without_a_queue() {
        let (lane, began) = (Lanes::default().of("dc2"), Instant::now());
        let subscribe = async || {
            let turn = lane.enter().await;
            sleep(ROUND_TRIP).await;
            turn.finish(ROUND_TRIP);
        };
        join_all((0..200).map(|_| subscribe())).await;
        assert_eq!(began.elapsed(), 3 * ROUND_TRIP);
    }

    #[tokio::test(start_paused = true)]
    async fn a_burst_fills_any_line_and_a_later_lookup_passes_it() {
        // The time that the line needs for one response.
        for cost in [2, 60].map(Duration::from_millis) {
            let lane = Lanes::default().of("dc2");
            let (began, free_at) = (Instant::now(), Mutex::new(Instant::now()));
            let subscribe = async || {
                let asked = Instant::now();
                let turn = lane.enter().await;
                let sent = Instant::now();
                let leaves = sent.max(*free_at.lock()) + cost;
                *free_at.lock() = leaves;
                sleep_until(leaves + ROUND_TRIP).await;
                turn.finish(sent.elapsed());
                asked.elapsed()
            };
            let later = async {
                sleep(cost * 500).await;
                assert!(lane.enter().now_or_never().is_none(), "the lane is full");
                subscribe().await
            };
            let (_, waited) = tokio::join!(join_all((0..1000).map(|_| subscribe())), later);
            assert!(waited < 3 * MAX_QUEUE_DELAY, "{waited:?}");
            assert!(began.elapsed() < cost * 1200, "{:?}", began.elapsed());
            assert_eq!(lane.0.lock().in_flight, 0);
        }
    }
}
