#![allow(
    clippy::disallowed_methods,
    reason = "measures and owns the tasks of large reads"
)]
//! Runs large reads on their own threads, with a concurrency limit and a queue.

use std::sync::Arc;
use std::time::{Duration, Instant};

use causeway_proto::rejection::Reason;
use parking_lot::{Mutex, MutexGuard};
use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio_util::task::AbortOnDropHandle;
use tonic::Status;

use super::Queue;

/// Threads for large reads, and their queue.
#[derive(Clone)]
pub(in crate::route) struct LargeReads(Option<Arc<Inner>>);

struct Inner {
    threads: Handle,
    /// One for each thread.
    places: Arc<Semaphore>,
    count: u32,
    queue: Mutex<Queue>,
}

impl Inner {
    fn queue(&self) -> MutexGuard<'_, Queue> {
        self.queue.lock()
    }
}

/// Counts a read as waiting while it exists.
struct QueuedRead<'a>(&'a Inner);

impl Drop for QueuedRead<'_> {
    fn drop(&mut self) {
        self.0.queue().waiting -= 1;
    }
}

impl LargeReads {
    /// Uses the threads of this runtime; `None`: those of the caller.
    pub(in crate::route) fn new(threads: Option<Handle>) -> Self {
        Self(threads.map(|threads| {
            let count = threads.metrics().num_workers().max(1);
            let places = Arc::new(Semaphore::new(count));
            let count = u32::try_from(count).unwrap_or(u32::MAX);
            Arc::new(Inner {
                threads,
                places,
                count,
                queue: Mutex::default(),
            })
        }))
    }

    /// Runs a read that computes at once. Refuses it if the queue is too long for it to end within
    /// `left`.
    pub(in crate::route) async fn run<T: Send + 'static>(
        &self,
        left: Duration,
        read: impl Future<Output = Result<T, Status>> + Send + 'static,
    ) -> Result<T, Status> {
        let Some(inner) = &self.0 else {
            return read.await;
        };
        let place = inner.place(left).await?;
        let began = Instant::now();
        let counted = Arc::clone(inner);
        self.spawn(async move {
            let answer = read.await;
            counted.queue().ended(began.elapsed());
            drop(place);
            answer
        })
        .await
    }

    /// Runs a blocking query. It takes no slot, since it first waits for a change.
    pub(in crate::route) async fn spawn<T: Send + 'static>(
        &self,
        read: impl Future<Output = Result<T, Status>> + Send + 'static,
    ) -> Result<T, Status> {
        let Some(inner) = &self.0 else {
            return read.await;
        };
        let task = AbortOnDropHandle::new(inner.threads.spawn(read));
        task.await.unwrap_or_else(|ended| {
            Err(if ended.is_panic() {
                Reason::Internal.status("internal error: see the log of this server")
            } else {
                Reason::Draining.status("this server is shutting down; use another server")
            })
        })
    }
}

impl Inner {
    async fn place(&self, left: Duration) -> Result<OwnedSemaphorePermit, Status> {
        let waiting = {
            let mut queue = self.queue();
            let expected = queue.expected(self.count);
            // With an empty queue a read is always admitted, so that the average can fall again.
            if queue.waiting > 0 && expected > left {
                metrics::counter!("causeway_route_large_refused_total").increment(1);
                return Err(Reason::Overloaded.status(format!(
                    "{} large reads are queued at this server, which would answer in {:.0} s: \
                     retry later, or request less",
                    queue.waiting,
                    expected.as_secs_f64().ceil()
                )));
            }
            queue.waiting += 1;
            QueuedRead(self)
        };
        let place = tokio::time::timeout(left, Arc::clone(&self.places).acquire_owned()).await;
        drop(waiting);
        match place {
            Ok(Ok(place)) => Ok(place),
            _ => Err(Reason::Deadline
                .status("timed out behind other large reads: retry later, or request less")),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    const TEST_TIMEOUT: Duration = Duration::from_secs(60);

    fn until(mut done: impl FnMut() -> bool) {
        let end = Instant::now() + TEST_TIMEOUT;
        while !done() {
            assert!(Instant::now() < end, "it never happened");
            std::thread::yield_now();
        }
    }

    /// The read blocks its thread. On the caller's runtime it would block everything else.
    #[test]
    fn a_large_read_blocks_nothing_else_and_a_long_queue_is_refused() {
        let build = || {
            tokio::runtime::Builder::new_multi_thread()
                .worker_threads(1)
                .enable_all()
                .build()
                .unwrap()
        };
        let own = build();
        let threads = build();
        let reads = LargeReads::new(Some(threads.handle().clone()));
        let inner = reads.0.clone().unwrap();
        let run = |read: std::pin::Pin<Box<dyn Future<Output = Result<u8, Status>> + Send>>| {
            let reads = reads.clone();
            own.spawn(async move { reads.run(TEST_TIMEOUT, read).await })
        };
        let (go, wait) = mpsc::channel();
        let first = run(Box::pin(async move {
            wait.recv().map_err(|_| Status::unknown("nobody sent"))
        }));
        until(|| inner.places.available_permits() == 0);
        let second = run(Box::pin(async { Ok(7) }));
        until(|| inner.queue().waiting == 1);
        inner.queue().ended(Duration::from_secs(2));
        let refused = own
            .block_on(reads.run(Duration::from_secs(1), async { Ok(()) }))
            .unwrap_err();
        assert_eq!(
            Reason::from_status(&refused),
            Reason::Overloaded,
            "{refused}"
        );
        go.send(5).unwrap();
        assert_eq!(own.block_on(first).unwrap().unwrap(), 5);
        assert_eq!(own.block_on(second).unwrap().unwrap(), 7);
        assert_eq!(inner.queue().waiting, 0);
    }
}
