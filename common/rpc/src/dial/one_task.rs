//! Runs everything that belongs to a client connection in one task.
//!
//! hyper has one future that takes calls, one that reads and writes, and one for each call. As separate
//! tasks, they wake a second thread for every call, and that thread may send a call's head before its
//! body is ready.

use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};

use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::task::AtomicWaker;
use parking_lot::Mutex;

/// The number of times that the futures are polled before other tasks get their turn.
const MAX_ROUNDS: usize = 8;

/// An executor for hyper. Only its own futures may add others once it [runs](Self::run).
#[derive(Clone, Default)]
pub(super) struct OneTask {
    added: Arc<Mutex<Vec<BoxFuture<'static, ()>>>>,
}

impl<F: Future<Output = ()> + Send + 'static> hyper::rt::Executor<F> for OneTask {
    fn execute(&self, future: F) {
        self.added.lock().push(Box::pin(future));
    }
}

/// Holds back the wakeups that arrive while the task runs. tokio would take them for a request to
/// yield, and wake another thread.
#[derive(Default)]
struct Wakeups {
    is_due: AtomicBool,
    /// Empty while the task runs.
    task: AtomicWaker,
}

impl Wake for Wakeups {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        self.is_due.store(true, Ordering::SeqCst);
        self.task.wake();
    }
}

impl OneTask {
    /// Completes when all futures have.
    pub(super) async fn run(self) {
        let mut running = FuturesUnordered::new();
        let wakeups = Arc::new(Wakeups::default());
        let waker = Waker::from(Arc::clone(&wakeups));
        poll_fn(|task| {
            for _ in 0..MAX_ROUNDS {
                drop(wakeups.task.take());
                wakeups.is_due.store(false, Ordering::SeqCst);
                running.extend(self.added.lock().drain(..));
                let mut context = Context::from_waker(&waker);
                while running.poll_next_unpin(&mut context) == Poll::Ready(Some(())) {}
                if !self.added.lock().is_empty() {
                    continue;
                }
                if running.is_empty() {
                    return Poll::Ready(());
                }
                // Registered before the flag is read, so that no wakeup falls between them.
                wakeups.task.register(task.waker());
                if !wakeups.is_due.load(Ordering::SeqCst) {
                    return Poll::Pending;
                }
            }
            task.waker().wake_by_ref();
            Poll::Pending
        })
        .await;
    }
}

#[cfg(test)]
#[allow(clippy::disallowed_methods, reason = "the test's tasks")]
mod tests {
    use hyper::rt::Executor;
    use tokio::sync::mpsc;

    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn no_wakeup_is_lost_between_threads_or_futures() {
        const CALLS: usize = 20_000;
        let (calls, mut arriving) = mpsc::channel(1);
        let (answers, mut answered) = mpsc::channel(1);
        let task = OneTask::default();
        let executor = task.clone();
        task.execute(async move {
            while let Some(call) = arriving.recv().await {
                let answers = answers.clone();
                executor.execute(async move { answers.send(call).await.unwrap() });
            }
        });
        let running = tokio::spawn(task.run());
        let all = async {
            for call in 0..CALLS {
                calls.send(call).await.unwrap();
                assert_eq!(answered.recv().await, Some(call));
            }
            drop(calls);
            running.await.unwrap();
        };
        let limit = std::time::Duration::from_secs(300);
        tokio::time::timeout(limit, all).await.unwrap();
    }
}
