//! Runs openraft's own storage test suite on our log and state machine.

use std::sync::Arc;
use std::time::Duration;

use openraft::StorageError;
use openraft::testing::log::{StoreBuilder, Suite};
use tempfile::TempDir;

use super::log::{Log, Options};
use super::machine::Machine;
use super::types::Types;
use crate::store::Store;

struct Builder;

impl StoreBuilder<Types, Log, Machine, TempDir> for Builder {
    async fn build(&self) -> Result<(TempDir, Log, Machine), StorageError<Types>> {
        let dir = TempDir::new().unwrap();
        let log = Log::open(
            &dir.path().join("wal"),
            Options {
                segment_bytes: 8192,
                memory_bytes: 600,
            },
        )
        .unwrap();
        let snapshots = dir.path().join("snapshots");
        let store = Arc::new(Store::new());
        let machine =
            Machine::open(&snapshots, None, store, Arc::new(|_| {}), Duration::ZERO).unwrap();
        Ok((dir, log, machine))
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn openraft_suite() {
    Suite::test_all(Builder).await.unwrap();
}
