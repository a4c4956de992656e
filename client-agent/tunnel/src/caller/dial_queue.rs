//! Limits the flows that open streams concurrently. The most recently used flow goes first, so
//! that thousands of idle ones do not delay those that a program waits for.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{oneshot, watch};
use tokio::time::Instant;

/// A flow's failures, its last use, and the order of arrival. The greatest goes first.
type Priority = (Reverse<u32>, Instant, Reverse<u64>);

struct State {
    free: usize,
    arrived: u64,
    /// At most one entry for each flow.
    waiting: BTreeMap<Priority, oneshot::Sender<()>>,
}

/// A semaphore whose queue is ordered by last use.
pub(super) struct DialQueue(Mutex<State>);

/// A permit, or a place in the queue; released on drop.
pub(super) struct DialPermit<'a> {
    queue: &'a DialQueue,
    priority: Priority,
}

impl DialQueue {
    pub(super) fn new(count: usize) -> Self {
        Self(Mutex::new(State {
            free: count,
            arrived: 0,
            waiting: BTreeMap::new(),
        }))
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }

    /// Waits for a turn. A flow that is used meanwhile moves up. `failures`: attempts that failed
    /// while those of others succeeded; such flows go last, so that a machine that hangs does not
    /// take all turns.
    pub(super) async fn acquire(
        &self,
        failures: u32,
        used: &mut watch::Receiver<Instant>,
    ) -> DialPermit<'_> {
        loop {
            let (wake, woken) = oneshot::channel();
            let last_use = *used.borrow_and_update();
            let permit = {
                let mut state = self.state();
                state.arrived += 1;
                let permit = DialPermit {
                    queue: self,
                    priority: (Reverse(failures), last_use, Reverse(state.arrived)),
                };
                if state.free > 0 {
                    state.free -= 1;
                    return permit;
                }
                state.waiting.insert(permit.priority, wake);
                permit
            };

            tokio::select! {
                biased;
                _ = woken => return permit,
                Ok(()) = used.changed() => {}
            }
        }
    }
}

impl Drop for DialPermit<'_> {
    fn drop(&mut self) {
        let mut state = self.queue.state();
        if state.waiting.remove(&self.priority).is_some() {
            return;
        }
        match state.waiting.pop_last() {
            // If that flow gives up just now, its own drop passes the permit on.
            Some((_, wake)) => _ = wake.send(()),
            None => state.free += 1,
        }
    }
}

#[cfg(test)]
#[allow(clippy::disallowed_methods, reason = "a test reads the clock")]
mod tests {
    use std::time::Duration;

    use futures::FutureExt;

    use super::*;
    use crate::carrier::recency::LastUse;

    #[tokio::test]
    async fn the_most_recently_used_flow_goes_first() {
        let queue = DialQueue::new(1);
        let began = Instant::now();
        let at = |seconds| began + Duration::from_secs(seconds);
        let mut flows = [0, 1, 2, 3].map(|seconds| LastUse::new(at(seconds)));
        let [mut first, mut woken, mut idle, mut busy] = flows.each_mut().map(LastUse::watch);
        let permit = queue.acquire(0, &mut first).await;
        let [mut woken, mut idle, mut busy] =
            [&mut woken, &mut idle, &mut busy].map(|used| queue.acquire(0, used).boxed());
        assert!(
            [&mut woken, &mut idle, &mut busy]
                .into_iter()
                .all(|waits| waits.now_or_never().is_none())
        );
        drop(permit);
        let permit = busy.now_or_never().expect("an idle flow went first");
        flows[1].update(at(4), 1);
        flows[2].update(at(5), 0);
        assert!(
            (&mut woken).now_or_never().is_none() && (&mut idle).now_or_never().is_none(),
            "beyond the limit"
        );
        drop(permit);
        drop(
            woken
                .now_or_never()
                .expect("its program wrote, but it did not move up"),
        );
        assert!(idle.now_or_never().is_some());
    }

    #[tokio::test]
    async fn a_flow_that_keeps_failing_goes_last() {
        let queue = DialQueue::new(1);
        let now = Instant::now();
        let [mut idle, mut busy] =
            [now, now + Duration::from_secs(1)].map(|at| watch::channel(at).1);
        let permit = queue.acquire(0, &mut idle).await;
        let mut failing = queue.acquire(1, &mut busy).boxed();
        let mut idle = queue.acquire(0, &mut idle).boxed();
        assert!((&mut failing).now_or_never().is_none() && (&mut idle).now_or_never().is_none());
        drop(permit);
        assert!((&mut failing).now_or_never().is_none() && idle.now_or_never().is_some());
    }

    #[tokio::test]
    async fn flows_that_give_up_keep_no_turn() {
        let (queue, (_, used)) = (DialQueue::new(1), watch::channel(Instant::now()));
        let take = || async { queue.acquire(0, &mut used.clone()).await }.boxed();
        let permit = take().await;
        let mut before = take();
        let mut after = take();
        assert!((&mut before).now_or_never().is_none() && (&mut after).now_or_never().is_none());
        drop(before);
        drop(permit);
        // It was given the turn, and has not noticed yet.
        drop(after);
        let permit = take().now_or_never();
        assert!(permit.is_some() && take().now_or_never().is_none());
    }
}
