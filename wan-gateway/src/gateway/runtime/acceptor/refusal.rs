//! Answers the connections that the TCP port refuses.
//!
//! A reverse proxy takes a close without a response for a failure of the gateway, and then sends it
//! no request of any other caller. So every refused HTTP request gets a response.

use std::net::SocketAddr;
use std::time::Duration;

use http::StatusCode;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::Semaphore;
use tokio::time::timeout;

use super::log_failed_handshake;
use crate::transport::sockets::ByteStream;

/// The most bytes that are read of a refused connection.
const MAX_DISCARDED_BYTES: u64 = 64 << 10;
/// The most refused connections that stay open until their callers have read the response.
const MAX_LINGERING: usize = 256;
/// The longest time for which they do.
pub(super) const LINGER_TIME: Duration = Duration::from_secs(1);

/// Why a connection is not served.
pub(super) struct Refusal {
    pub(super) status: StatusCode,
    pub(super) reason: String,
}

impl Refusal {
    pub(super) fn new(status: StatusCode, reason: impl Into<String>) -> Self {
        Self {
            status,
            reason: reason.into(),
        }
    }

    pub(super) fn over_limit() -> Self {
        Self::new(
            StatusCode::TOO_MANY_REQUESTS,
            "this gateway has too many connections from your address; try again later",
        )
    }

    /// The response to an HTTP request.
    pub(super) fn response(&self) -> Vec<u8> {
        let Self { status, reason } = self;
        let length = reason.len();
        format!(
            "HTTP/1.1 {status}\r\nConnection: close\r\nContent-Type: text/plain\r\n\
             Content-Length: {length}\r\n\r\n{reason}"
        )
        .into_bytes()
    }

    /// Logs it, unless a limit or a timeout caused it, which floods do.
    pub(super) fn log(&self, from: SocketAddr) {
        match self.status {
            StatusCode::TOO_MANY_REQUESTS
            | StatusCode::REQUEST_TIMEOUT
            | StatusCode::BAD_GATEWAY => {
                tracing::debug!(%from, reason = self.reason, "refused a connection");
            }
            _ => log_failed_handshake(from, &self.reason),
        }
    }
}

/// Limits the connections that are open only to be refused.
pub(super) struct Lingering(pub(super) std::sync::Arc<Semaphore>);

impl Lingering {
    pub(super) fn new() -> Self {
        Self(Semaphore::new(MAX_LINGERING).into())
    }

    /// Sends a response, and closes the connection.
    pub(super) async fn close_with(&self, mut stream: impl ByteStream, response: &[u8]) {
        let work = async {
            stream.write_all(response).await?;
            stream.shutdown().await?;
            // Unread bytes would cause a reset, which may overtake the response.
            if let Ok(_permit) = self.0.try_acquire() {
                let mut rest = stream.take(MAX_DISCARDED_BYTES);
                tokio::io::copy(&mut rest, &mut tokio::io::sink()).await?;
            }
            std::io::Result::Ok(())
        };
        let _ = timeout(LINGER_TIME, work).await;
    }
}
