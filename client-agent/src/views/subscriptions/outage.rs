//! Paces the retries of all views of a datacenter that does not answer, so that an outage costs the
//! same for one view as for thousands.

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use causeway_util::backoff;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until};

/// Time between two retries, of whichever views: at first, and at the longest. Jitter shortens it
/// by up to a half.
const MIN_RETRY_INTERVAL: Duration = Duration::from_millis(100);
pub(in super::super) const MAX_RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Mean time between the subscriptions of views that waited, once the datacenter answers.
const RESUBSCRIBE_SPACING: Duration = Duration::from_micros(500);

/// The outages that views wait for, by datacenter.
#[derive(Default)]
pub(super) struct Outages(Mutex<HashMap<String, Weak<Outage>>>);

impl Outages {
    /// The outage of a datacenter. It lasts as long as a view holds it.
    pub(super) fn of(&self, dc: &str) -> Arc<Outage> {
        let mut outages = self.0.lock();
        if let Some(outage) = outages.get(dc).and_then(Weak::upgrade) {
            return outage;
        }
        outages.retain(|_, outage| outage.strong_count() > 0);
        let outage = Arc::new(Outage {
            turns: Turns {
                taken: 0,
                next: Instant::now(),
            }
            .into(),
            answered: watch::Sender::new(0),
        });
        outages.insert(dc.to_owned(), Arc::downgrade(&outage));
        outage
    }
}

struct Turns {
    taken: u32,
    next: Instant,
}

/// The views that wait for one datacenter.
pub(super) struct Outage {
    /// The lock is fair, so views take turns: one that fails for a reason of its own does not hold
    /// up the others.
    turns: tokio::sync::Mutex<Turns>,
    /// Number of views that waited at the last answer.
    answered: watch::Sender<u32>,
}

impl Outage {
    /// Waits for a view's own `delay`, and then for its turn or for another view's answer. `jitter`
    /// is in 0..=1.
    pub(super) async fn wait(&self, delay: Duration, jitter: f64) {
        let mut answered = self.answered.subscribe();
        sleep(delay).await;
        let turn = async {
            let mut turns = self.turns.lock().await;
            sleep_until(turns.next).await;
            turns.taken = turns.taken.saturating_add(1);
            turns.next = Instant::now()
                + backoff::delay(MIN_RETRY_INTERVAL, MAX_RETRY_INTERVAL, turns.taken, jitter);
        };
        tokio::select! {
            biased;
            // The sender is part of `self`, so this does not fail.
            _ = answered.changed() => {}
            () = turn => return,
        }
        let waiting = *answered.borrow();
        sleep((RESUBSCRIBE_SPACING * waiting).mul_f64(jitter)).await;
    }

    /// A retry got newer content, or a refusal that is not about the outage: every view that waits
    /// has to ask for itself.
    pub(super) fn answered(&self) {
        self.answered
            .send_replace(u32::try_from(self.answered.receiver_count()).unwrap_or(u32::MAX));
    }
}

#[cfg(test)]
mod tests {
    use futures::future::join_all;

    use super::*;

    /// When each of 100 views of these datacenters in turn may retry.
    async fn retries(
        outages: &Outages,
        datacenters: &[&str],
        delay: Duration,
        jitter: fn(u8) -> f64,
    ) -> Vec<Duration> {
        // A view holds its outage while it retries.
        let _held: Vec<_> = datacenters.iter().map(|dc| outages.of(dc)).collect();
        let began = Instant::now();
        let retry = async |(n, dc): (u8, &&str)| {
            outages.of(dc).wait(delay, jitter(n)).await;
            began.elapsed()
        };
        let mut times = join_all((0..100).zip(datacenters.iter().cycle()).map(retry)).await;
        times.sort();
        times
    }

    #[tokio::test(start_paused = true)]
    async fn each_datacenter_is_asked_at_its_own_pace() {
        let outages = Outages::default();
        let times = retries(&outages, &["dc2", "dc3"], Duration::ZERO, |_| 1.0).await;
        let of_one = [0, 100, 300, 700]
            .into_iter()
            .chain((1500..).step_by(1000))
            .map(Duration::from_millis);
        assert_eq!(
            times,
            of_one
                .flat_map(|time| [time; 2])
                .take(100)
                .collect::<Vec<_>>()
        );
        let _other = outages.of("dc4");
        assert_eq!(
            outages.0.lock().len(),
            1,
            "outages that no view waits for are forgotten"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn an_answer_spreads_the_waiting_views_and_shortens_no_delay() {
        let outages = Outages::default();
        let delay = Duration::from_secs(1);
        let answer = async {
            sleep(delay / 2).await;
            outages.of("dc2").answered();
        };
        let (times, ()) = tokio::join!(
            retries(&outages, &["dc2"], delay, |n| f64::from(n) / 100.0),
            answer
        );
        assert_eq!(
            (times[0], times[50], times[98]),
            (
                delay,
                delay + RESUBSCRIBE_SPACING * 50,
                delay + RESUBSCRIBE_SPACING * 98
            )
        );
    }
}
