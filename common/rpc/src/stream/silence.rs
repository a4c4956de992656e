//! A timer for hyper's pings, which counts only the time in which no byte arrives.
//!
//! By itself, hyper pings after a time without a whole frame, and closes the connection if the
//! response is late. On a slow line a frame takes that long, and the response waits behind the
//! transfer. A connection that makes progress would be closed.
#![allow(
    clippy::disallowed_methods,
    reason = "the clock of a connection's pings"
)]

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, Sleep, sleep};

/// Its sleeps begin anew whenever the connection receives a byte.
#[derive(Debug, Clone)]
pub(crate) struct SilenceTimer {
    last_heard: Arc<Mutex<Instant>>,
}

impl SilenceTimer {
    pub(crate) fn new() -> Self {
        Self {
            last_heard: Arc::new(Mutex::new(Instant::now())),
        }
    }

    pub(super) fn heard(&self) {
        *self.last_heard.lock() = Instant::now();
    }
}

impl hyper::rt::Timer for SilenceTimer {
    fn sleep(&self, duration: Duration) -> Pin<Box<dyn hyper::rt::Sleep>> {
        Box::pin(Silence {
            timer: self.clone(),
            duration,
            sleep: Box::pin(sleep(duration)),
        })
    }

    fn sleep_until(&self, deadline: std::time::Instant) -> Pin<Box<dyn hyper::rt::Sleep>> {
        self.sleep(deadline.saturating_duration_since(self.now()))
    }

    fn now(&self) -> std::time::Instant {
        Instant::now().into_std()
    }
}

struct Silence {
    timer: SilenceTimer,
    duration: Duration,
    sleep: Pin<Box<Sleep>>,
}

impl Future for Silence {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        loop {
            ready!(self.sleep.as_mut().poll(context));
            let end = *self.timer.last_heard.lock() + self.duration;
            if end <= self.sleep.deadline() {
                return Poll::Ready(());
            }
            self.sleep.as_mut().reset(end);
        }
    }
}

impl hyper::rt::Sleep for Silence {}

#[cfg(test)]
mod tests {
    use hyper::rt::Timer;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_sleep_ends_when_nothing_has_arrived_for_its_time() {
        const SECOND: Duration = Duration::from_secs(1);
        let timer = SilenceTimer::new();
        let began = Instant::now();
        let trickle = async {
            for _ in 0..10 {
                sleep(SECOND).await;
                timer.heard();
            }
        };
        tokio::join!(timer.sleep(2 * SECOND), trickle);
        assert_eq!(began.elapsed(), 12 * SECOND);

        timer.sleep(2 * SECOND).await;
        assert_eq!(began.elapsed(), 14 * SECOND);
    }
}
