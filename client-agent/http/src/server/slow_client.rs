//! Tracks the progress of a connection, to detect slow clients.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// Progress of a connection's requests.
#[derive(Debug, Default)]
pub(crate) struct Progress {
    /// Counts heads received and parts of responses sent.
    pub(crate) steps: AtomicUsize,
    /// Whether a part of a head has arrived.
    pub(crate) head: AtomicBool,
    /// Whether a request is being answered.
    pub(crate) serving: AtomicBool,
    /// Whether the client must read before more can be sent.
    pub(crate) full: AtomicBool,
}

/// Marks a connection as answering a request until it is dropped.
pub(crate) struct ServingGuard(Arc<Progress>);

impl ServingGuard {
    pub(crate) fn start(progress: &Arc<Progress>) -> Self {
        progress.serving.store(true, Ordering::Release);
        progress.head.store(false, Ordering::Release);
        progress.steps.fetch_add(1, Ordering::AcqRel);
        Self(Arc::clone(progress))
    }
}

impl Drop for ServingGuard {
    fn drop(&mut self) {
        self.0.serving.store(false, Ordering::Release);
    }
}

/// A connection whose progress is tracked.
pub(crate) struct TrackedIo<I> {
    pub(crate) io: I,
    pub(crate) progress: Arc<Progress>,
}

impl<I> TrackedIo<I> {
    fn written(&self, written: Poll<io::Result<usize>>) -> Poll<io::Result<usize>> {
        self.progress
            .full
            .store(written.is_pending(), Ordering::Release);
        if matches!(written, Poll::Ready(Ok(_))) {
            self.progress.steps.fetch_add(1, Ordering::AcqRel);
        }
        written
    }
}

impl<I: AsyncRead + Unpin> AsyncRead for TrackedIo<I> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buf.filled().len();
        let read = Pin::new(&mut self.io).poll_read(cx, buf);
        if buf.filled().len() > before && !self.progress.serving.load(Ordering::Acquire) {
            self.progress.head.store(true, Ordering::Release);
        }
        read
    }
}

impl<I: AsyncWrite + Unpin> AsyncWrite for TrackedIo<I> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.io).poll_write(cx, buf);
        self.written(written)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_shutdown(cx)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.io).poll_write_vectored(cx, bufs);
        self.written(written)
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }
}
