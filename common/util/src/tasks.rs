//! Tracks the tasks of a component, to wait for them when it stops.

use std::future::Future;
use std::ops::Deref;

use futures::FutureExt;
use tokio::task::JoinHandle;
use tokio_util::task::TaskTracker;

/// A tracker that boxes its tasks, so that the code for running one is compiled once in a crate and
/// not for each task: that was an eighth of the gateway's code. Clones track the same tasks.
#[derive(Debug, Clone, Default)]
pub struct Tasks(TaskTracker);

impl Tasks {
    /// An empty tracker.
    pub fn new() -> Self {
        Self::default()
    }

    /// Spawns a task.
    pub fn spawn<F>(&self, work: F) -> JoinHandle<()>
    where
        F: Future + Send + 'static,
    {
        // Not an async block, which would hold the future twice: as its capture, and while it
        // awaits it.
        self.0.spawn(work.map(drop).boxed())
    }
}

/// Gives access to closing and waiting.
impl Deref for Tasks {
    type Target = TaskTracker;

    fn deref(&self) -> &TaskTracker {
        &self.0
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicU32, Ordering};

    use super::*;

    #[tokio::test]
    async fn all_tasks_are_waited_for() {
        let tasks = Tasks::new();
        let done = Arc::new(AtomicU32::new(0));
        for _ in 0..3 {
            let done = done.clone();
            tasks.clone().spawn(async move {
                tokio::task::yield_now().await;
                done.fetch_add(1, Ordering::SeqCst)
            });
        }
        tasks.close();
        tasks.wait().await;
        assert_eq!(done.load(Ordering::SeqCst), 3);
    }
}
