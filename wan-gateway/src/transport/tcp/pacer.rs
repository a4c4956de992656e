//! Limits the bytes of large responses that are in flight on a TCP link.
//!
//! TCP has no priorities, and sockets, proxies and relays accept megabytes, behind which heartbeats
//! and revocations would wait for minutes on a thin line. So large responses are sent in rounds. Each
//! round begins with a ping of HTTP/2, which travels behind the bytes of the round before, and the
//! next round waits for its answer. The size of a round follows the rate that this measures.
#![allow(clippy::disallowed_methods, reason = "measures round trips")]

use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use h2::{Ping, PingPong};
use tokio::sync::Mutex;
use tokio::time::Instant;

const MIN_ROUND_BYTES: usize = 2 << 10;
const INITIAL_ROUND_BYTES: usize = 8 << 10;
const MAX_ROUND_BYTES: usize = 16 << 20;
/// A round should last for two round trips and this time.
const ROUND_MARGIN: Duration = Duration::from_millis(150);
/// A response takes this part of a round at a time, so that several of them take turns.
const PIECES_PER_ROUND: usize = 4;

/// The sizes of the last two rounds.
#[derive(Debug)]
struct Rounds {
    previous: usize,
    current: usize,
    round_trip: Duration,
}

impl Rounds {
    fn new() -> Self {
        Self {
            previous: INITIAL_ROUND_BYTES,
            current: INITIAL_ROUND_BYTES,
            round_trip: Duration::MAX,
        }
    }

    /// Sizes the next round. The ping of the current one took this time, behind the previous one.
    fn advance(&mut self, time: Duration) {
        // The smallest round causes no queue, so the path itself has become slower.
        if time < self.round_trip || self.previous == MIN_ROUND_BYTES {
            self.round_trip = time;
        }
        let target = 2 * self.round_trip + ROUND_MARGIN;
        let fitting = self.previous as u128 * target.as_micros() / time.as_micros().max(1);
        let next = usize::try_from(fitting)
            .unwrap_or(usize::MAX)
            .min(2 * self.current);
        self.previous = self.current;
        self.current = next.clamp(MIN_ROUND_BYTES, MAX_ROUND_BYTES);
    }
}

struct State {
    rounds: Rounds,
    /// The bytes that the current round still permits.
    left: usize,
    /// The answer to its ping, and when that was sent.
    pong: BoxFuture<'static, PingPong>,
    pinged_at: Instant,
}

/// Paces the large responses of one connection.
pub(super) struct Pacer(Mutex<State>);

impl std::fmt::Debug for Pacer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Pacer")
    }
}

impl Pacer {
    pub(super) fn new(pings: PingPong) -> Self {
        Self(Mutex::new(State {
            rounds: Rounds::new(),
            left: 0,
            pong: std::future::ready(pings).boxed(),
            pinged_at: Instant::now(),
        }))
    }

    /// Waits until some of these bytes may be sent, and returns their number. The end of the
    /// connection ends the wait. Cancel-safe.
    pub(super) async fn admit(&self, bytes: usize) -> usize {
        let state = &mut *self.0.lock().await;
        if state.left == 0 {
            // An answer that is there already has limited nothing, and measures nothing.
            let mut pings = match (&mut state.pong).now_or_never() {
                Some(pings) => pings,
                None => {
                    let pings = (&mut state.pong).await;
                    state.rounds.advance(state.pinged_at.elapsed());
                    pings
                }
            };
            state.left = state.rounds.current;
            state.pinged_at = Instant::now();
            state.pong = Box::pin(async move {
                // It fails with the connection, as the next write will.
                let _ = pings.ping(Ping::opaque()).await;
                pings
            });
            // The first poll sends the ping.
            if let Some(pings) = (&mut state.pong).now_or_never() {
                state.pong = std::future::ready(pings).boxed();
            }
        }
        let admitted = bytes
            .min(state.left)
            .min(state.rounds.current.div_ceil(PIECES_PER_ROUND));
        state.left -= admitted;
        admitted
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rounds_fill_any_line_and_keep_its_queue_short() {
        for (rate, round_trip) in [(32e3, 0.08), (32e3, 0.001), (250e3, 0.6), (12e6, 0.08)] {
            let mut rounds = Rounds::new();
            let (mut now, mut free_at) = (0.0_f64, 0.0_f64);
            for round in 0..100 {
                let answered = now.max(free_at) + round_trip;
                let was_busy = free_at >= now;
                free_at = now.max(free_at) + rounds.current as f64 / rate;
                if round >= 20 {
                    assert!(was_busy, "{rate}: {rounds:?}");
                    assert!(
                        free_at - now < 0.35 + 3.0 * round_trip,
                        "{rate}: {rounds:?}"
                    );
                }
                rounds.advance(Duration::from_secs_f64(answered - now));
                now = answered;
            }
        }
    }
}
