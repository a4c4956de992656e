//! Deadlines of reads from other datacenters, whose responses may need minutes on a thin line.
//!
//! The timeout of such a read limits the time until its response begins. From then on, the calling
//! gateway ends the response if it [stalls](is_stalled), and everybody else waits for that gateway.
//! A lost link or process ends a response as it ends any call.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use causeway_proto::channel::Channel;
use tokio::time::error::Elapsed;
use tokio::time::timeout;
use tonic::Status;

/// The longest time for one response. The largest message needs 35 minutes at 256 kbit/s.
pub const MAX_TRANSFER_TIME: Duration = Duration::from_secs(3600);
/// The longest time without any byte of a response, however busy its link is.
pub const MAX_SILENCE: Duration = Duration::from_secs(60);
/// The period over which the progress of a response is measured.
pub const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);
/// Responses above this size give way to smaller ones on a link.
pub const BULK_BYTES: usize = 4 << 10;

/// Whether a response is broken, by the bytes that it and all calls of its link have received in one
/// [`PROGRESS_INTERVAL`]. One that waits behind others is only late.
pub fn is_stalled(own_bytes: u64, link_bytes: u64) -> bool {
    own_bytes < 4 << 10 && link_bytes < 64 << 10
}

/// Notices when the response to a read begins.
#[derive(Debug, Default)]
pub struct Transfer {
    has_begun: Arc<AtomicBool>,
}

impl Transfer {
    /// The channel through which to make the read.
    pub fn watch(&self, channel: Channel) -> Channel {
        let has_begun = Arc::clone(&self.has_begun);
        Channel::from_fn(move |request| {
            let (channel, has_begun) = (channel.clone(), Arc::clone(&has_begun));
            async move {
                let response = channel.call(request).await?;
                // A refusal has its status in the headers.
                let has_body = !response.headers().contains_key(Status::GRPC_STATUS);
                has_begun.store(has_body, Ordering::Relaxed);
                Ok(response)
            }
        })
    }

    /// Waits for the read. It times out if no response has begun `within` this time.
    pub async fn timeout<F: Future>(
        &self,
        within: Duration,
        read: F,
    ) -> Result<F::Output, Elapsed> {
        let mut read = pin!(read);
        let result = timeout(within, &mut read).await;
        if result.is_ok() || !self.has_begun.load(Ordering::Relaxed) {
            return result;
        }
        drop(result);
        timeout(MAX_TRANSFER_TIME, read).await
    }
}
