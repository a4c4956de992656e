//! Sends what a connection's task writes in one piece, when that task has nothing else to do.
//!
//! h2 flushes after a call's head, and after each frame of data. Each flush would cost a system call,
//! and often a wakeup of the peer. Larger frames would help only transfers, and on a slow line they
//! would delay the small calls beside them.
//!
//! The batches are made below TLS. Above it, the end of a frame would share a record with the next
//! frame, and take twice as long to become readable. Release 0.7.0 takes that for silence.

use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::pin::{Pin, pin};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Waker, ready};

use bytes::{Buf, BytesMut};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::AnyStream;

/// A batch is full with one frame of data while the socket is slow. Pings and small responses would
/// otherwise wait behind bytes that the line needs seconds for.
const MIN_BATCH_BYTES: usize = 16 << 10;
/// The two messages that a connection through the gateways queues.
const MAX_BATCH_BYTES: usize = 128 << 10;

/// Returns a stream, and the sender of its batches.
pub(super) fn batched(stream: AnyStream) -> (Batched, Sender) {
    let batch = Arc::new(Mutex::new(Batch {
        stream,
        is_driven: false,
        unsent: BytesMut::new(),
        limit: MIN_BATCH_BYTES,
        has_waited: false,
        writer: None,
    }));
    let sender = Sender(Arc::downgrade(&batch));
    (Batched(batch), sender)
}

/// It ignores flushes. Its bytes leave when a batch is full, at a shutdown, and by its [`Sender`].
/// Until that one runs, as during a handshake, they leave at once.
pub(crate) struct Batched(Arc<Mutex<Batch>>);

/// It does not keep the socket open.
pub(crate) struct Sender(Weak<Mutex<Batch>>);

struct Batch {
    stream: AnyStream,
    is_driven: bool,
    unsent: BytesMut,
    /// The batch is full from this size on.
    limit: usize,
    /// Whether the socket has made this batch wait.
    has_waited: bool,
    /// The writer that waits for room. The socket knows only one waker, which may be the sender's.
    writer: Option<Waker>,
}

impl Batch {
    fn poll_send(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.unsent.is_empty() {
            return Poll::Ready(Ok(()));
        }
        let is_full = self.unsent.len() >= self.limit;
        let Poll::Ready(result) = self.poll_write_all(context) else {
            self.has_waited = true;
            return Poll::Pending;
        };
        if std::mem::take(&mut self.has_waited) {
            self.limit = MIN_BATCH_BYTES;
        } else if is_full {
            self.limit = MAX_BATCH_BYTES.min(2 * self.limit);
        }
        Poll::Ready(result)
    }

    fn poll_write_all(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.unsent.is_empty() {
            match ready!(Pin::new(&mut self.stream).poll_write(context, &self.unsent))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                sent => self.unsent.advance(sent),
            }
        }
        // An idle connection keeps no buffer.
        self.unsent = BytesMut::new();
        Poll::Ready(Ok(()))
    }

    fn poll_send_for_writer(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let sent = self.poll_send(context);
        self.writer = sent.is_pending().then(|| context.waker().clone());
        sent
    }
}

impl Sender {
    /// Runs the future that writes to the stream, and sends its bytes whenever it waits.
    pub(crate) async fn drive<F: Future>(self, future: F) -> F::Output {
        if let Some(batch) = self.0.upgrade() {
            batch.lock().is_driven = true;
        }
        let mut future = pin!(future);
        poll_fn(|context| {
            let output = future.as_mut().poll(context);
            self.send(context);
            output
        })
        .await
    }

    fn send(&self, context: &mut Context<'_>) {
        let Some(batch) = self.0.upgrade() else {
            return;
        };
        let mut batch = batch.lock();
        // A broken socket also fails the next read or write, which ends the connection.
        if batch.poll_send(context).is_ready()
            && let Some(writer) = batch.writer.take()
        {
            writer.wake();
        }
    }
}

impl AsyncRead for Batched {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0.lock().stream).poll_read(context, buffer)
    }
}

impl AsyncWrite for Batched {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let mut batch = self.0.lock();
        if !batch.is_driven {
            return Pin::new(&mut batch.stream).poll_write_vectored(context, slices);
        }
        if batch.has_waited || batch.unsent.len() >= batch.limit {
            ready!(batch.poll_send_for_writer(context))?;
        }

        let offered: usize = slices.iter().map(|slice| slice.len()).sum();
        let before = batch.unsent.len();
        if offered >= MIN_BATCH_BYTES {
            // More frames will follow, for which the buffer would grow and be copied.
            let room = batch.limit - before;
            batch.unsent.reserve(room);
        }
        for slice in slices {
            let room = MAX_BATCH_BYTES - batch.unsent.len();
            batch
                .unsent
                .extend_from_slice(slice.get(..room).unwrap_or(slice));
        }
        Poll::Ready(Ok(batch.unsent.len() - before))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut batch = self.0.lock();
        ready!(batch.poll_send_for_writer(context))?;
        Pin::new(&mut batch.stream).poll_shutdown(context)
    }
}

#[cfg(test)]
#[allow(clippy::disallowed_methods, reason = "the tests' tasks and deadlines")]
mod tests {
    use std::time::Duration;

    use futures::stream::FuturesUnordered;
    use futures::{FutureExt, StreamExt};
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};
    use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};

    use super::*;

    #[tokio::test]
    async fn writes_leave_together_when_their_task_waits() {
        let (socket, mut peer) = duplex(1000);
        let (mut stream, sender) = batched(Box::new(socket));
        let mut arrived = [0; 100];
        stream.write_all(b"hello").await.unwrap();
        assert_eq!(peer.read(&mut arrived).now_or_never().unwrap().unwrap(), 5);

        let write = async {
            for piece in [b"head", b"body"] {
                stream.write_all(piece).await.unwrap();
                stream.flush().await.unwrap();
            }
            assert!(peer.read(&mut arrived).now_or_never().is_none());
            peer.read(&mut arrived).await.unwrap()
        };
        let length = sender.drive(write).await;
        assert_eq!(&arrived[..length], b"headbody");
        assert_eq!(stream.0.lock().unsent.capacity(), 0);
    }

    #[tokio::test]
    async fn a_slow_socket_has_one_frame_waiting_in_front_of_it() {
        const FRAME: [u8; MIN_BATCH_BYTES] = [0; MIN_BATCH_BYTES];
        let (socket, mut peer) = duplex(40 * FRAME.len());
        let (mut stream, sender) = batched(Box::new(socket));
        sender.drive(async {}).await;
        let fill =
            |stream: &mut Batched| while stream.write_all(&FRAME).now_or_never().is_some() {};
        fill(&mut stream);
        assert_eq!(stream.0.lock().limit, MAX_BATCH_BYTES);

        for _ in 0..20 {
            peer.read_exact(&mut FRAME.clone()).await.unwrap();
            fill(&mut stream);
        }
        assert_eq!(stream.0.lock().unsent.len(), FRAME.len());
    }

    /// The writer has a waker of its own, as in a client's task. The clock is paused, so a lost
    /// wakeup ends in the timeout at once.
    #[tokio::test(start_paused = true)]
    async fn all_bytes_arrive_in_order_through_any_socket() {
        let sent: Arc<[u8]> = (0..400_000).map(|at| (at % 251) as u8).collect();
        for seed in 0..30 {
            let mut random = StdRng::seed_from_u64(seed);
            let (socket, mut peer) = duplex(random.random_range(500..300_000));
            let (mut stream, sender) = batched(Box::new(socket));
            let bytes = Arc::clone(&sent);
            let write = async move {
                let mut rest = &bytes[..];
                while !rest.is_empty() {
                    let sizes = [9, 5000, MIN_BATCH_BYTES + 9, 2 * MAX_BATCH_BYTES];
                    let size = sizes[random.random_range(0..sizes.len())].min(rest.len());
                    stream.write_all(&rest[..size]).await.unwrap();
                    rest = &rest[size..];
                    if random.random_bool(0.3) {
                        tokio::task::yield_now().await;
                    }
                }
                stream.shutdown().await.unwrap();
            };
            tokio::spawn(sender.drive(FuturesUnordered::from_iter([write]).count()));

            let mut received = Vec::new();
            let read = peer.read_to_end(&mut received);
            let ended = tokio::time::timeout(Duration::from_secs(60), read).await;
            assert!(ended.is_ok() && received[..] == sent[..], "seed {seed}");
        }
    }
}
