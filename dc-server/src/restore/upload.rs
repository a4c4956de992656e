//! Collects the chunks of a snapshot that an agent sends.

use std::time::{Duration, Instant};

use causeway_proto::snapshot::RestoreRequest;
use parking_lot::Mutex;
use tonic::Status;

use super::refused;
use crate::store::MAX_STATE_BYTES;

/// Time without a chunk after which an upload is dropped.
const IDLE_TIMEOUT: Duration = Duration::from_secs(120);

/// The one upload that a server holds in memory. The first chunk of another one replaces it.
#[derive(Default)]
pub(crate) struct Upload(Mutex<Option<Received>>);

struct Received {
    /// The IDs of a restore and of a dry run, of which one is empty.
    ids: (String, String),
    bytes: Vec<u8>,
    at: Instant,
}

impl Upload {
    /// Adds a chunk, and returns the whole state after the last one. A chunk may arrive twice.
    pub(crate) fn add(&self, chunk: &RestoreRequest) -> Result<Option<Vec<u8>>, Status> {
        let ids = (chunk.id.clone(), chunk.dry_run_id.clone());
        let mut upload = self.0.lock();
        if chunk.offset == 0 {
            *upload = Some(Received {
                ids: ids.clone(),
                bytes: Vec::new(),
                at: Instant::now(),
            });
        }
        let Some(received) = upload
            .as_mut()
            .filter(|it| it.ids == ids && chunk.offset <= it.bytes.len() as u64)
        else {
            return Err(refused(
                "another restore has started, or the leader has changed; start again",
            ));
        };
        if chunk.offset + chunk.bytes.len() as u64 > MAX_STATE_BYTES {
            *upload = None;
            return Err(refused(format!(
                "it is too large: {} MiB are allowed",
                MAX_STATE_BYTES >> 20
            )));
        }

        if chunk.offset == received.bytes.len() as u64 {
            received.bytes.extend_from_slice(&chunk.bytes);
        }
        received.at = Instant::now();
        Ok(upload.take_if(|_| chunk.last).map(|whole| whole.bytes))
    }

    /// Drops abandoned uploads, until it is dropped itself.
    pub(crate) async fn expire(&self) {
        loop {
            tokio::time::sleep(IDLE_TIMEOUT).await;
            self.0.lock().take_if(|it| it.at.elapsed() >= IDLE_TIMEOUT);
        }
    }
}
