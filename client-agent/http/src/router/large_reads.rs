//! Large reads: decoded and rendered on threads of their own, so that small requests, DNS and a
//! server in this process never wait behind them. Equal ones are coalesced ([`super::coalesce`]).
//!
//! Predicts which reads are large, and runs them.
#![allow(
    clippy::disallowed_methods,
    reason = "the clock and tasks of large reads"
)]

use std::time::{Duration, Instant};

use causeway_agent::views::expiring_cache::ExpiringCache;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio_util::task::AbortOnDropHandle;

use crate::message::failure::Failure;
use crate::message::reply::Reply;

/// Responses of this size or more are large.
const LARGE_RESPONSE_BYTES: usize = 128 << 10;

/// Maximum number of paths remembered as large, and for how long.
const MAX_PATHS: usize = 4096;
const PATH_TTL: Duration = Duration::from_secs(600);

/// Threads for large reads, and the paths whose responses were large.
pub(crate) struct LargeReads {
    threads: Option<Handle>,
    paths: Mutex<ExpiringCache<()>>,
}

impl LargeReads {
    /// Runs large reads on this runtime; `None`: on the caller's.
    pub(crate) fn new(threads: Option<Handle>) -> Self {
        Self {
            threads,
            paths: Mutex::new(ExpiringCache::new(MAX_PATHS)),
        }
    }

    /// Whether the last response of this path was large.
    pub(crate) fn expects(&self, path: &str) -> bool {
        self.paths.lock().get(Instant::now(), path).is_some()
    }

    /// Remembers the path if its response was large.
    pub(crate) fn learn(&self, path: &str, answer: &Result<Reply, Failure>) {
        if answer
            .as_ref()
            .is_ok_and(|reply| reply.body.len() >= LARGE_RESPONSE_BYTES)
        {
            self.paths.lock().insert(Instant::now(), path, (), PATH_TTL);
        }
    }

    /// Runs a read on the threads for large ones. Dropping the future aborts it.
    pub(crate) async fn run(
        &self,
        read: impl Future<Output = Result<Reply, Failure>> + Send + 'static,
    ) -> Result<Reply, Failure> {
        let Some(threads) = &self.threads else {
            return read.await;
        };
        let task = AbortOnDropHandle::new(threads.spawn(read));
        task.await.unwrap_or_else(|ended| {
            Err(Failure::internal(if ended.is_panic() {
                "internal error: see the log of this agent"
            } else {
                "this agent is shutting down; use another agent"
            }))
        })
    }
}
