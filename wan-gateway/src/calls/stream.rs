//! The two halves of a call's stream. Dropping one before its end cancels the call at the other
//! gateway.

use std::sync::Arc;

use bytes::Bytes;
use causeway_proto::frame::{Decoder, FrameError, Item};
use causeway_rpc::transfer::BULK_BYTES;

use crate::transport::ReadError;
use crate::transport::connection::{RecvHalf, SendHalf};
use crate::transport::traffic::Traffic;

/// Error while reading a call.
#[derive(Debug, thiserror::Error)]
pub(crate) enum StreamError {
    /// The other gateway cancelled the call.
    #[error("cancelled by the other gateway")]
    Reset,
    /// The connection was lost.
    #[error("{0}")]
    Link(String),
    /// The stream holds no valid call.
    #[error("{0}")]
    Frame(#[from] FrameError),
}

impl From<ReadError> for StreamError {
    fn from(error: ReadError) -> Self {
        match error {
            ReadError::Reset => Self::Reset,
            ReadError::Lost(reason) => Self::Link(reason),
        }
    }
}

/// The receiving half.
pub(crate) struct Incoming {
    stream: RecvHalf,
    decoder: Decoder,
    buffer: Bytes,
    open: bool,
    traffic: Arc<Traffic>,
}

impl Incoming {
    /// Reads calls from a stream, and counts their bytes.
    pub(crate) fn new(stream: RecvHalf, traffic: Arc<Traffic>) -> Self {
        Self {
            stream,
            decoder: Decoder::default(),
            buffer: Bytes::new(),
            open: true,
            traffic,
        }
    }

    /// The counters of the link that carries the stream.
    pub(crate) fn traffic(&self) -> &Arc<Traffic> {
        &self.traffic
    }

    /// Bytes of the current frame that were not read yet. The peer has them all, and is sending
    /// them.
    pub(crate) fn missing(&self) -> usize {
        self.decoder.missing()
    }

    /// Reads the next item; `None`: the end. Cancel-safe.
    pub(crate) async fn next(&mut self) -> Result<Option<Item>, StreamError> {
        loop {
            if let Some(item) = self.decoder.next(&mut self.buffer)? {
                return Ok(Some(item));
            }
            if !self.open {
                return Ok(None);
            }

            match self.stream.read().await {
                Ok(Some(bytes)) => {
                    self.traffic.rpc.received(bytes.len());
                    self.buffer = bytes;
                }
                Ok(None) => {
                    self.open = false;
                    self.decoder.end()?;
                    return Ok(None);
                }
                Err(error) => {
                    self.open = false;
                    return Err(error.into());
                }
            }
        }
    }
}

impl Drop for Incoming {
    fn drop(&mut self) {
        if self.open {
            self.stream.stop();
        }
    }
}

/// The sending half.
pub(crate) struct Outgoing {
    stream: SendHalf,
    /// Whether large writes give way to other streams.
    yields: bool,
    open: bool,
    traffic: Arc<Traffic>,
}

impl Outgoing {
    /// Writes calls to a stream, and counts their bytes.
    pub(crate) fn new(stream: SendHalf, priority: i32, traffic: Arc<Traffic>) -> Self {
        stream.set_priority(priority);
        Self {
            stream,
            yields: false,
            open: true,
            traffic,
        }
    }

    /// Changes the priority.
    pub(crate) fn with_priority(self, priority: i32) -> Self {
        self.stream.set_priority(priority);
        self
    }

    /// Lets other streams pass this one if it has much to send.
    pub(crate) fn yield_if_large(&mut self) {
        self.yields = true;
    }

    /// Writes all pieces; waits while the peer's flow control blocks.
    pub(crate) async fn write(&mut self, chunks: &mut [Bytes]) -> std::io::Result<()> {
        let size = chunks.iter().map(Bytes::len).sum();
        if self.yields && size > BULK_BYTES {
            Box::pin(self.stream.write_bulk(chunks)).await?;
        } else {
            self.stream.write(chunks).await?;
        }
        self.traffic.rpc.sent(size);
        Ok(())
    }

    /// Ends the stream regularly.
    pub(crate) fn finish(mut self) {
        self.open = false;
        self.stream.finish();
    }

    /// Completes once the peer stops reading, or the connection is lost.
    pub(crate) fn cancelled(&self) -> impl Future<Output = ()> + Send + 'static {
        self.stream.stopped()
    }
}

impl Drop for Outgoing {
    fn drop(&mut self) {
        if self.open {
            self.stream.reset();
        }
    }
}
