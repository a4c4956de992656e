//! Coalesces equal reads in flight: a leader asks the servers, and the other waiters get its
//! response.
#![allow(
    clippy::disallowed_methods,
    reason = "the clock and chance of readers that wait"
)]

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use causeway_proto::meta::Meta;
use causeway_util::backoff;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;

use super::{QueryKey, SHARE_TIMEOUT};
use crate::message::failure::Failure;
use crate::message::reply::{BufferedReply, Reply};

/// Retries after a response that came early and without a change: their number, the first and the
/// longest pause, and the time that must be left for one.
const MAX_RETRIES: u32 = 4;
const FIRST_RETRY_DELAY: Duration = Duration::from_millis(150);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(2);
const MIN_TIME_LEFT: Duration = Duration::from_secs(1);

/// A response shared by all waiters.
type SharedResponse = Result<BufferedReply, Failure>;

/// Reads in flight.
#[derive(Default)]
pub(crate) struct Coalescer(Mutex<HashMap<Arc<QueryKey>, Arc<InFlight>>>);

/// A read in flight, with its waiters.
struct InFlight {
    /// Waiters that have ever joined. Their numbers start at 1.
    joined: AtomicU64,
    /// Value of `joined` when the last leader asked.
    joined_at_last_query: AtomicU64,
    /// Waiters now. Changed only while the table is locked.
    waiting: AtomicUsize,
    /// Held by the leader, which asks the servers.
    leadership: tokio::sync::Mutex<()>,
    /// The last response, and the value of `joined` when it was requested.
    response: watch::Sender<(u64, Option<SharedResponse>)>,
}

/// One waiting client. Dropping it leaves the read.
pub(crate) struct Waiter<'a> {
    coalescer: &'a Coalescer,
    key: Arc<QueryKey>,
    in_flight: Arc<InFlight>,
    number: u64,
    /// The end of its `wait`.
    until: Instant,
    /// `until` with jitter, so that clients do not all return at once.
    deadline: Instant,
    /// Whether it waits beyond the deadline for a request that was made for it, which has a timeout
    /// of its own.
    is_small: bool,
}

/// The next step of a waiter.
pub(crate) enum Next<'a> {
    /// Return this response.
    Response(Result<Reply, Failure>),
    /// Ask the servers, for all waiters.
    Lead(Leader<'a>),
    /// Timed out without a change or a response: read the current state.
    TimedOut,
}

/// The waiter that asks the servers.
pub(crate) struct Leader<'a> {
    waiter: &'a Waiter<'a>,
    /// Value of [`InFlight::joined`] when it asked.
    joined: u64,
    _guard: tokio::sync::MutexGuard<'a, ()>,
}

impl Coalescer {
    fn lock(&self) -> MutexGuard<'_, HashMap<Arc<QueryKey>, Arc<InFlight>>> {
        self.0.lock()
    }

    /// Clients that have joined reads in flight.
    #[cfg(test)]
    pub(crate) fn joined(&self) -> u64 {
        self.lock()
            .values()
            .map(|in_flight| in_flight.joined.load(Ordering::SeqCst))
            .sum()
    }

    /// Joins the read with this key, or begins it.
    pub(crate) fn join(&self, key: QueryKey, wait: Duration) -> Waiter<'_> {
        let now = Instant::now();
        let longest = Meta {
            wait: Some(wait),
            ..Meta::default()
        }
        .wait_time(rand::random());
        let mut coalescer = self.lock();
        let (key, in_flight) = match coalescer.get_key_value(&key) {
            Some((key, in_flight)) => (Arc::clone(key), Arc::clone(in_flight)),
            None => {
                let in_flight = InFlight {
                    joined: AtomicU64::new(0),
                    joined_at_last_query: AtomicU64::new(0),
                    waiting: AtomicUsize::new(0),
                    leadership: tokio::sync::Mutex::default(),
                    response: watch::Sender::new((0, None)),
                };
                let key = Arc::new(key);
                let in_flight = Arc::new(in_flight);
                coalescer.insert(Arc::clone(&key), Arc::clone(&in_flight));
                (key, in_flight)
            }
        };
        let number = in_flight.joined.fetch_add(1, Ordering::SeqCst) + 1;
        in_flight.waiting.fetch_add(1, Ordering::SeqCst);
        let is_small = key.index == 0 && wait <= SHARE_TIMEOUT;
        Waiter {
            coalescer: self,
            key,
            in_flight,
            number,
            until: now + wait,
            deadline: now + longest,
            is_small,
        }
    }
}

impl Waiter<'_> {
    /// Returns once there is a response, the leader has given up, or the deadline has passed.
    pub(crate) async fn next(&self) -> Next<'_> {
        let mut response = self.in_flight.response.subscribe();
        let timed_out = async {
            tokio::time::sleep_until(self.deadline.into()).await;
            if self.is_small
                && self.in_flight.joined_at_last_query.load(Ordering::SeqCst) >= self.number
            {
                std::future::pending().await
            }
        };
        tokio::select! {
            // In this order: a new leader may find that the previous one has published a response.
            biased;
            Ok(response) = response.wait_for(|(joined, _)| *joined >= self.number) => match &response.1 {
                Some(answer) => Next::Response(answer.clone().map(Reply::from)),
                // Only the initial value, whose number no waiter has.
                None => Next::TimedOut,
            },
            guard = self.in_flight.leadership.lock() => {
                let joined = self.in_flight.joined.load(Ordering::SeqCst);
                self.in_flight.joined_at_last_query.store(joined, Ordering::SeqCst);
                Next::Lead(Leader { waiter: self, joined, _guard: guard })
            }
            () = timed_out => Next::TimedOut,
        }
    }

    /// The pause before a retry; `None`: the response is final. A server that shuts down ends
    /// blocking queries early, without a change, and another server takes over. After
    /// [`MAX_RETRIES`] retries such a response is final, unless it is a stored one of an
    /// unreachable datacenter.
    pub(crate) fn retry_delay(
        &self,
        answer: &Result<Reply, Failure>,
        tries: u32,
    ) -> Option<Duration> {
        let is_stored = answer.as_ref().is_ok_and(|reply| !reply.is_current());
        let early = (is_stored || tries < MAX_RETRIES)
            && self.left() > MIN_TIME_LEFT
            && !self.key.has_change(answer, false);
        if !early {
            return None;
        }
        Some(backoff::delay(
            FIRST_RETRY_DELAY,
            MAX_RETRY_DELAY,
            tries.saturating_add(1),
            rand::random(),
        ))
    }

    /// Whether this is a blocking query.
    pub(crate) fn is_blocking(&self) -> bool {
        self.key.index > 0
    }

    /// Time until `wait` ends.
    pub(crate) fn left(&self) -> Duration {
        self.until.saturating_duration_since(Instant::now())
    }
}

impl Leader<'_> {
    /// Publishes the response to the waiters. One without a change is not published, since other
    /// waiters may have longer timeouts.
    pub(crate) fn publish(self, answer: &Result<Reply, Failure>) {
        // Only the leader had joined when it asked: later waiters get a later response.
        if !self
            .waiter
            .key
            .has_change(answer, self.waiter.left() <= MIN_TIME_LEFT)
            || self.joined == 1
        {
            return;
        }
        let response = match answer {
            Ok(reply) => reply.whole().map(Ok),
            Err(failure) => Some(Err(failure.clone())),
        };
        if response.is_some() {
            self.waiter
                .in_flight
                .response
                .send_replace((self.joined, response));
        }
    }
}

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        let mut coalescer = self.coalescer.lock();
        if self.in_flight.waiting.fetch_sub(1, Ordering::SeqCst) == 1 {
            coalescer.remove(&self.key);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::message::params::Params;

    const LONG_TIMEOUT: Duration = Duration::from_secs(60);

    fn key(index: u64) -> QueryKey {
        QueryKey {
            index,
            ..QueryKey::test("/v1/kv/", "k", Params::default())
        }
    }

    fn answer(index: u64) -> Result<Reply, Failure> {
        Ok(Reply::text("x").header(crate::message::reply::INDEX, &index.to_string()))
    }

    async fn turn<'a>(waiter: &'a Waiter<'_>) -> Leader<'a> {
        match tokio::time::timeout(crate::TEST_TIMEOUT, waiter.next()).await {
            Ok(Next::Lead(turn)) => turn,
            Ok(Next::Response(answer)) => panic!("told {answer:?}"),
            Ok(Next::TimedOut) | Err(_) => panic!("neither told nor asked to ask"),
        }
    }

    #[tokio::test]
    async fn an_answer_is_for_those_who_were_there_when_it_was_asked_for() {
        let coalescer = Coalescer::default();
        let first = coalescer.join(key(5), LONG_TIMEOUT);
        let asks = turn(&first).await;
        let second = coalescer.join(key(5), LONG_TIMEOUT);
        let third = coalescer.join(key(5), LONG_TIMEOUT);
        // The response may be older than what these clients know.
        asks.publish(&answer(6));
        let asks = turn(&second).await;
        let fourth = coalescer.join(key(5), LONG_TIMEOUT);
        asks.publish(&answer(7));
        assert!(
            matches!(third.next().await, Next::Response(Ok(reply)) if reply.index() == Some(7))
        );
        drop(turn(&fourth).await);
        drop((first, second, third, fourth));
        assert!(coalescer.lock().is_empty());
    }

    #[tokio::test]
    async fn a_small_read_gives_up_on_an_earlier_request_and_not_on_its_own() {
        let coalescer = Coalescer::default();
        let [first, second] = [(); 2].map(|()| coalescer.join(key(0), SHARE_TIMEOUT));
        let asks = turn(&first).await;
        let third = coalescer.join(key(0), 2 * SHARE_TIMEOUT);
        assert!(matches!(third.next().await, Next::TimedOut));
        let mut waits = Box::pin(second.next());
        assert!(futures::poll!(&mut waits).is_pending());
        asks.publish(&answer(6));
        assert!(matches!(waits.await, Next::Response(Ok(_))));
    }

    /// A server that shuts down ends blocking queries without a change.
    #[test]
    fn an_answer_without_news_before_its_time_is_none() {
        let coalescer = Coalescer::default();
        let patient = coalescer.join(key(5), LONG_TIMEOUT);
        assert!(patient.retry_delay(&answer(5), 0).is_some());
        assert!(patient.retry_delay(&answer(6), 0).is_none());
        assert!(
            patient
                .retry_delay(&Err(Failure::internal("no")), 0)
                .is_none()
        );
        assert!(
            patient.retry_delay(&answer(5), MAX_RETRIES).is_none(),
            "it has an end"
        );
        assert!(
            coalescer
                .join(key(5), MIN_TIME_LEFT / 2)
                .retry_delay(&answer(5), 0)
                .is_none()
        );
    }

    /// A read survives a leader that disconnects or times out.
    #[tokio::test]
    async fn another_asks_where_the_first_has_enough() {
        let coalescer = Coalescer::default();
        let members: Vec<_> = (0..3)
            .map(|_| coalescer.join(key(5), LONG_TIMEOUT))
            .collect();
        drop(turn(&members[0]).await);
        turn(&members[1]).await.publish(&answer(5));
        turn(&members[2])
            .await
            .publish(&Err(Failure::internal("no")));
        assert!(
            matches!(members[0].next().await, Next::Response(Err(_))),
            "a refusal is an answer"
        );
        let other = coalescer.join(key(6), Duration::ZERO);
        let _held = turn(&other).await;
        let late = coalescer.join(key(6), Duration::from_millis(1));
        assert!(matches!(late.next().await, Next::TimedOut) && late.left().is_zero());
    }
}
