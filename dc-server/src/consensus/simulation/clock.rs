//! Clocks of the simulated machines: each has its own speed, and stops while its machine is
//! suspended.

use std::ops::{Add, AddAssign, Sub, SubAssign};
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant as True;

use super::runtime::Process;

/// Upper bound on timers.
const MAX_TIMER_DURATION: Duration = Duration::from_secs(365 * 24 * 3600);

/// Time on the clock of the current machine; outside of all machines, true time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[allow(unreachable_pub, reason = "a public type is configured with it")]
pub struct Instant(True);

impl openraft::Instant for Instant {
    fn now() -> Self {
        let now = True::now();
        Process::current().map_or(Self(now), |process| process.clock.read(now))
    }

    fn checked_add(&self, time: Duration) -> Option<Self> {
        self.0.checked_add(time).map(Self)
    }

    fn checked_sub(&self, time: Duration) -> Option<Self> {
        self.0.checked_sub(time).map(Self)
    }
}

impl Add<Duration> for Instant {
    type Output = Self;

    fn add(self, time: Duration) -> Self {
        Self(self.0 + time)
    }
}

impl AddAssign<Duration> for Instant {
    fn add_assign(&mut self, time: Duration) {
        self.0 += time;
    }
}

impl Sub<Duration> for Instant {
    type Output = Self;

    fn sub(self, time: Duration) -> Self {
        Self(self.0 - time)
    }
}

impl SubAssign<Duration> for Instant {
    fn sub_assign(&mut self, time: Duration) {
        self.0 -= time;
    }
}

impl Sub for Instant {
    type Output = Duration;

    fn sub(self, earlier: Self) -> Duration {
        self.0 - earlier.0
    }
}

/// A machine's clock.
#[derive(Debug)]
pub(super) struct Clock {
    began: True,
    /// Its seconds in a true one.
    speed: f64,
    stopped: Mutex<StoppedTime>,
}

/// Total time for which a clock was stopped, and since when it is.
#[derive(Debug, Default)]
struct StoppedTime {
    total: Duration,
    since: Option<True>,
}

impl Clock {
    pub(super) fn new(speed: f64) -> Self {
        Self {
            began: True::now(),
            speed,
            stopped: Mutex::default(),
        }
    }

    fn stopped(&self) -> MutexGuard<'_, StoppedTime> {
        self.stopped.lock()
    }

    fn read(&self, now: True) -> Instant {
        let stopped = self.stopped();
        let ran = stopped
            .since
            .unwrap_or(now)
            .saturating_duration_since(self.began)
            .saturating_sub(stopped.total);
        Instant(self.began + ran.mul_f64(self.speed))
    }

    /// Stops the clock: the machine is suspended.
    pub(super) fn stop(&self) {
        self.stopped().since.get_or_insert(True::now());
    }

    pub(super) fn go_on(&self) {
        let mut stopped = self.stopped();
        if let Some(since) = stopped.since.take() {
            stopped.total += since.elapsed();
        }
    }

    /// Whether the machine is suspended.
    pub(super) fn is_stopped(&self) -> bool {
        self.stopped().since.is_some()
    }

    /// Total time for which the machine was suspended.
    pub(super) fn suspended(&self) -> Duration {
        self.stopped().total
    }
}

/// Completes at a time of the waiting task's clock.
pub(super) type Sleep = Pin<Box<dyn Future<Output = ()> + Send>>;

pub(super) fn sleep(time: Duration) -> Sleep {
    sleep_until(<Instant as openraft::Instant>::now() + time.min(MAX_TIMER_DURATION))
}

pub(super) fn sleep_until(deadline: Instant) -> Sleep {
    use openraft::Instant as _;
    Box::pin(async move {
        loop {
            let left = deadline.saturating_duration_since(Instant::now());
            if left.is_zero() {
                return;
            }
            let speed = Process::current().map_or(1.0, |process| process.clock.speed);
            tokio::time::sleep(left.div_f64(speed)).await;
        }
    })
}

/// The timeout expired.
#[derive(Debug, thiserror::Error)]
#[error("deadline has elapsed")]
#[allow(unreachable_pub, reason = "a public type is configured with it")]
pub struct Elapsed;

/// A future with a timeout on the waiting task's clock.
#[allow(unreachable_pub, reason = "a public type is configured with it")]
pub struct Timeout<F> {
    pub(super) future: Pin<Box<F>>,
    pub(super) over: Sleep,
}

impl<F: Future> Future for Timeout<F> {
    type Output = Result<F::Output, Elapsed>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        if let Poll::Ready(output) = self.future.as_mut().poll(cx) {
            return Poll::Ready(Ok(output));
        }
        self.over.as_mut().poll(cx).map(|()| Err(Elapsed))
    }
}
