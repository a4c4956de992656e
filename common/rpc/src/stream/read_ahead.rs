//! Reads a socket in large pieces during a transfer, because rustls asks for 4 to 16 KiB at a time.

use std::io::{self, IoSlice};
use std::pin::{Pin, pin};
use std::task::{Context, Poll, ready};

use bytes::{Buf, BytesMut};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, ReadBuf};

use super::silence::SilenceTimer;

const BUFFER_BYTES: usize = 128 << 10;

/// Unlike a `BufReader`, it has a buffer only while data keeps arriving. A server has thousands of
/// idle connections.
pub(crate) struct ReadAhead<S> {
    socket: S,
    /// Only here, below TLS, is every byte seen when it arrives.
    timer: SilenceTimer,
    /// It begins to exist when a read fills the reader's own buffer, so that more has probably arrived.
    received: Option<BytesMut>,
}

impl<S> ReadAhead<S> {
    pub(super) fn new(socket: S, timer: &SilenceTimer) -> Self {
        Self {
            socket,
            timer: timer.clone(),
            received: None,
        }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for ReadAhead<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let Some(received) = &mut this.received else {
            ready!(Pin::new(&mut this.socket).poll_read(context, buffer))?;
            this.timer.heard();
            if buffer.remaining() == 0 {
                this.received = Some(BytesMut::new());
            }
            return Poll::Ready(Ok(()));
        };

        if received.is_empty() {
            received.reserve(BUFFER_BYTES);
            let Poll::Ready(read) = pin!(this.socket.read_buf(received)).poll(context) else {
                this.received = None;
                return Poll::Pending;
            };
            read?;
            this.timer.heard();
        }
        let length = received.len().min(buffer.remaining());
        buffer.put_slice(received.get(..length).unwrap_or_default());
        received.advance(length);
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for ReadAhead<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.socket).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.socket).poll_write_vectored(context, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.socket.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use tokio::io::{AsyncWriteExt, duplex};

    use super::*;

    #[tokio::test]
    async fn a_transfer_is_read_ahead_and_an_idle_socket_keeps_no_buffer() {
        let sent = Vec::from_iter((0..100_000).map(|at| (at % 251) as u8));
        let (socket, mut peer) = duplex(sent.len());
        let mut reader = ReadAhead::new(socket, &SilenceTimer::new());
        for _ in 0..2 {
            peer.write_all(&sent).await.unwrap();
            let mut received = vec![0; sent.len()];
            let (first, rest) = received.split_at_mut(8192);
            for piece in first.chunks_mut(4096) {
                reader.read_exact(piece).await.unwrap();
            }
            assert_eq!(reader.received.as_ref().unwrap().len(), rest.len());
            reader.read_exact(rest).await.unwrap();
            assert!(received == sent);

            assert!(reader.read(&mut [0]).now_or_never().is_none());
            assert!(reader.received.is_none());
        }
        peer.write_all(b"end").await.unwrap();
        drop(peer);
        reader.read_exact(&mut [0; 3]).await.unwrap();
        assert_eq!(reader.read(&mut [0]).await.unwrap(), 0);
    }
}
