//! A connection over TLS and TCP.
#![allow(
    clippy::disallowed_methods,
    reason = "runs TCP connections and measures their round trips"
)]

use std::future::poll_fn;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::task::{Poll, ready};
use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use causeway_util::clock::micros;
use causeway_util::tasks::Tasks;
use h2::client::{ResponseFuture, SendRequest};
use h2::server::SendResponse;
use h2::{Reason, RecvStream, SendStream};
use parking_lot::Mutex;
use rustls_pki_types::CertificateDer;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader, DuplexStream};
use tokio::sync::{mpsc, watch};
use tokio_util::sync::{CancellationToken, DropGuard};

use super::pacer::Pacer;
use super::{
    ACCEPTOR, CLOSE, DATAGRAM, DIALLER, MAX_CHUNK_BYTES, MAX_PAYLOAD_BYTES, PREFIX, parse, prefix,
};
use crate::transport::{
    CloseCode, DisconnectReason, ReadError, ReceivedFrame, SendError, Settings, TransportKind,
};

/// Buffer between HTTP/2 and the framing, in bytes.
const PIPE_BUFFER_BYTES: usize = 128 << 10;
/// Concurrent calls from the peer.
const MAX_STREAMS: u32 = 8192;
/// Largest HTTP/2 header list, in bytes. It holds hardly anything, since calls carry their headers
/// in frames. h2's default is 16 MiB.
const MAX_HEADER_BYTES: u32 = 16 * 1024;
/// Streams that the peer may reset before they are accepted. More end the connection, as protection
/// against HTTP/2 rapid reset (CVE-2023-44487). Hedged calls cause many resets at once.
const MAX_PENDING_RESET_STREAMS: usize = 1024;
/// How long h2 keeps a stream that was reset here, and drops late responses to it. Longer than the
/// longest round trip.
const RESET_STREAM_DURATION: Duration = Duration::from_secs(10);
/// Received gossip frames waiting to be read.
const MAX_QUEUED_FRAMES: usize = 16;
/// Queued datagrams; further ones are dropped, as with QUIC.
const MAX_QUEUED_DATAGRAMS: usize = 64;
/// Send buffer of a stream, in bytes.
const SEND_BUFFER_BYTES: usize = 1 << 20;
/// Headers, trailers and prefixes do not wait for a turn of the pacer.
const MAX_UNPACED_BYTES: usize = 512;
/// Time to send the last frame.
const CLOSE_FRAME_TIMEOUT: Duration = Duration::from_millis(300);
/// Assumed round trip before the first measurement.
const INITIAL_RTT: Duration = Duration::from_millis(100);
const CALL_URI: &str = "http://gateway/call";
const MESSAGE_URI: &str = "http://gateway/say";

type Inbox<T> = tokio::sync::Mutex<mpsc::Receiver<T>>;

/// A connection over TCP or a relayed stream; closed when the last handle is dropped.
#[derive(Debug)]
pub(crate) struct Tcp {
    pub(crate) remote: SocketAddr,
    pub(crate) kind: TransportKind,
    /// Whether this end dialled.
    pub(crate) dialled: bool,
    pub(crate) via: Option<Arc<str>>,
    pub(crate) chain: Vec<CertificateDer<'static>>,
    requests: SendRequest<Bytes>,
    calls: Inbox<(SendHalf, RecvHalf)>,
    frames: Inbox<(RecvStream, SendResponse<Bytes>)>,
    datagrams: Inbox<Bytes>,
    out: mpsc::Sender<Bytes>,
    shared: Arc<Shared>,
    /// Flow control window of the connection, in bytes.
    window: watch::Sender<u32>,
    end: watch::Receiver<Option<DisconnectReason>>,
    _guard: DropGuard,
}

#[derive(Debug)]
struct Shared {
    close: CancellationToken,
    code: AtomicU32,
    /// Bytes received on streams.
    received: AtomicU64,
    /// Bytes of frames sent.
    sent: AtomicU64,
    rtt_us: AtomicU64,
    /// Whether a probe has measured `rtt_us`.
    sampled: AtomicBool,
    probe_sent_at: Mutex<Option<Instant>>,
    /// Whether the last sample was more than three times the value before.
    was_leap: AtomicBool,
}

/// Returns the new round trip in microseconds, and whether the sample was a leap. The value rises
/// at once and falls slowly, so that packets behind a long transfer do not count as lost. After a
/// leap it also falls at once: a blackout may have caused it, and a long round trip would delay the
/// detection of the next one by seconds.
fn smoothed(old: u64, new: u64, first: bool, was_leap: bool) -> (u64, bool) {
    let leap = new > old.saturating_mul(3);
    let rtt = if first || was_leap || new > old {
        new
    } else {
        old - (old - new) / 2
    };
    (rtt, leap)
}

/// Properties of a new TCP connection.
pub(crate) struct TcpPeer {
    pub(crate) remote: SocketAddr,
    pub(crate) kind: TransportKind,
    /// Neighbour that relays the link.
    pub(crate) via: Option<Arc<str>>,
    pub(crate) dialler: bool,
    /// Duration of the handshake, if it indicates the round trip.
    pub(crate) handshake_time: Option<Duration>,
    pub(crate) chain: Vec<CertificateDer<'static>>,
}

impl Tcp {
    /// Starts the connection after its TLS handshake.
    pub(crate) async fn start<S>(
        io: S,
        peer: TcpPeer,
        settings: &Settings,
        tasks: &Tasks,
        stop: &CancellationToken,
    ) -> Result<Self, h2::Error>
    where
        S: AsyncRead + AsyncWrite + Send + 'static,
    {
        let (client, client_far) = tokio::io::duplex(PIPE_BUFFER_BYTES);
        let (server, server_far) = tokio::io::duplex(PIPE_BUFFER_BYTES);
        let mut builder = h2::client::Builder::new();
        builder
            .enable_push(false)
            .initial_window_size(settings.stream_window)
            .initial_connection_window_size(settings.first_window())
            .initial_max_send_streams(MAX_STREAMS as usize)
            // By default h2 keeps 50 reset streams for a second, and closes the connection after
            // 1,024 responses to forgotten ones. Both ends are authenticated, and many calls that
            // time out together are no attack.
            .max_concurrent_reset_streams(MAX_STREAMS as usize)
            .reset_stream_duration(RESET_STREAM_DURATION)
            .max_local_error_reset_streams(None)
            .max_send_buffer_size(SEND_BUFFER_BYTES);
        let (requests, mut connection) = builder.handshake(client).await?;

        let (window, mut wider) = watch::channel(settings.first_window());
        let wider_too = wider.clone();
        let close = stop.child_token();
        let over = CancellationToken::new();
        let shared = Arc::new(Shared {
            close: close.clone(),
            code: AtomicU32::new(CloseCode::Stopping as u32),
            received: AtomicU64::new(0),
            sent: AtomicU64::new(0),
            rtt_us: AtomicU64::new(
                u64::try_from(peer.handshake_time.unwrap_or(INITIAL_RTT).as_micros()).unwrap_or(0),
            ),
            sampled: AtomicBool::new(false),
            probe_sent_at: Mutex::new(None),
            was_leap: AtomicBool::new(false),
        });

        let (calls_tx, calls) = mpsc::channel(MAX_STREAMS as usize);
        let (frames_tx, frames) = mpsc::channel(MAX_QUEUED_FRAMES);
        let (in_tx, datagrams) = mpsc::channel(MAX_QUEUED_DATAGRAMS);
        let (out, out_rx) = mpsc::channel(MAX_QUEUED_DATAGRAMS);
        let (end_tx, end) = watch::channel(None);
        let ended = over.clone();
        tasks.spawn(async move {
            loop {
                tokio::select! {
                    // Every stream reports the end of the connection.
                    _ = &mut connection => return,
                    () = ended.cancelled() => return,
                    Ok(()) = wider.changed() => connection.set_target_window_size(*wider.borrow_and_update()),
                }
            }
        });

        let mut serve = h2::server::Builder::new();
        serve
            .initial_window_size(settings.stream_window)
            .initial_connection_window_size(settings.first_window())
            .max_concurrent_streams(MAX_STREAMS)
            .max_header_list_size(MAX_HEADER_BYTES)
            .max_concurrent_reset_streams(MAX_STREAMS as usize)
            .reset_stream_duration(RESET_STREAM_DURATION)
            .max_local_error_reset_streams(None)
            .max_pending_accept_reset_streams(MAX_PENDING_RESET_STREAMS)
            .max_send_buffer_size(SEND_BUFFER_BYTES);
        let ended = over.clone();
        tasks.spawn(async move {
            tokio::select! {
                _ = incoming(serve, server, calls_tx, frames_tx, wider_too) => {}
                () = ended.cancelled() => {}
            }
        });

        let (mine, theirs) = if peer.dialler {
            (DIALLER, ACCEPTOR)
        } else {
            (ACCEPTOR, DIALLER)
        };
        let pump = Pump {
            mine,
            theirs,
            shared: Arc::clone(&shared),
            datagrams: in_tx,
        };
        tasks.spawn(async move {
            let closed = Box::pin(pump.run(io, client_far, server_far, out_rx)).await;
            end_tx.send_replace(Some(closed));
            over.cancel();
        });

        let TcpPeer {
            remote,
            kind,
            via,
            chain,
            dialler: dialled,
            ..
        } = peer;
        Ok(Self {
            remote,
            kind,
            dialled,
            via,
            chain,
            requests,
            calls: Inbox::new(calls),
            frames: Inbox::new(frames),
            datagrams: Inbox::new(datagrams),
            out,
            shared,
            window,
            end,
            _guard: close.drop_guard(),
        })
    }

    async fn closed(&self) -> DisconnectReason {
        let mut end = self.end.clone();
        let closed = match end.wait_for(Option::is_some).await {
            Ok(closed) => closed.clone(),
            Err(_) => None,
        };
        closed.unwrap_or_else(|| DisconnectReason::gone("the gateway stops"))
    }

    /// Sets the flow control window of the connection, in bytes.
    pub(crate) fn widen(&self, bytes: u32) {
        self.window.send_replace(bytes);
    }

    /// Opens a stream for a call.
    pub(crate) async fn open_bi(&self) -> Result<(SendHalf, RecvHalf), SendError> {
        let (answer, send) = self.request(CALL_URI).await?;
        Ok((
            SendHalf(Arc::new(Mutex::new(send)), None),
            RecvHalf::Requested(answer),
        ))
    }

    async fn request(
        &self,
        uri: &'static str,
    ) -> Result<(ResponseFuture, SendStream<Bytes>), SendError> {
        let mut requests = self.requests.clone().ready().await?;
        let request = http::Request::post(uri).body(())?;
        Ok(requests.send_request(request, false)?)
    }

    /// Accepts the next call from the peer.
    pub(crate) async fn accept_bi(&self) -> Result<(SendHalf, RecvHalf), DisconnectReason> {
        let next = async { self.calls.lock().await.recv().await };
        match next.await {
            Some(call) => Ok(call),
            None => Err(self.closed().await),
        }
    }

    /// Sends a message; completes when the peer has received it.
    pub(crate) async fn send_message(&self, bytes: Vec<u8>) -> Result<(), SendError> {
        let (answer, send) = self.request(MESSAGE_URI).await?;
        let send = SendHalf(Arc::new(Mutex::new(send)), None);
        send.write(&mut [Bytes::from(bytes)]).await?;
        send.finish();
        answer.await?;
        Ok(())
    }

    /// Receives the next message from the peer.
    pub(crate) async fn receive_message(
        &self,
        limit: usize,
        within: Duration,
    ) -> Result<ReceivedFrame, DisconnectReason> {
        let Some((mut body, mut respond)) = self.frames.lock().await.recv().await else {
            return Err(self.closed().await);
        };
        let read = async {
            let mut bytes = Vec::new();
            while let Some(chunk) = body.data().await {
                let Ok(chunk) = chunk else {
                    return ReceivedFrame::Broken;
                };
                // Fails only for more bytes than were received.
                let _ = body.flow_control().release_capacity(chunk.len());
                if bytes.len() + chunk.len() > limit {
                    return ReceivedFrame::TooLong;
                }
                bytes.extend_from_slice(&chunk);
            }
            ReceivedFrame::Whole(bytes)
        };
        let frame = tokio::time::timeout(within, read)
            .await
            .unwrap_or(ReceivedFrame::Broken);
        if matches!(frame, ReceivedFrame::Whole(_)) {
            // Fails if the peer no longer waits.
            let _ = respond.send_response(http::Response::new(()), true);
        }
        Ok(frame)
    }

    /// Sends a datagram; dropped if the connection cannot keep up.
    pub(crate) fn send_datagram(&self, bytes: Bytes) {
        let _ = self.out.try_send(bytes);
    }

    pub(crate) async fn read_datagram(&self) -> Result<Bytes, DisconnectReason> {
        match self.datagrams.lock().await.recv().await {
            Some(bytes) => Ok(bytes),
            None => Err(self.closed().await),
        }
    }

    /// Notes that a probe is being sent.
    pub(crate) fn probe_sent(&self) {
        self.shared
            .probe_sent_at
            .lock()
            .get_or_insert_with(Instant::now);
    }

    /// Updates the round trip after the answer to a probe.
    pub(crate) fn probe_answered(&self) {
        let Some(sent_at) = self.shared.probe_sent_at.lock().take() else {
            return;
        };
        let new = micros(sent_at.elapsed()).max(1);
        let old = self.shared.rtt_us.load(Ordering::Relaxed);
        let first = !self.shared.sampled.swap(true, Ordering::Relaxed);
        let (rtt, leap) = smoothed(
            old,
            new,
            first,
            self.shared.was_leap.load(Ordering::Relaxed),
        );
        self.shared.rtt_us.store(rtt, Ordering::Relaxed);
        self.shared.was_leap.store(leap, Ordering::Relaxed);
    }

    pub(crate) fn rtt(&self) -> Duration {
        Duration::from_micros(self.shared.rtt_us.load(Ordering::Relaxed))
    }

    /// Whether a probe has measured the round trip.
    pub(crate) fn sampled(&self) -> bool {
        self.shared.sampled.load(Ordering::Relaxed)
    }

    /// Bytes received on streams. TCP delivers new ones only while our acknowledgements arrive.
    pub(crate) fn received(&self) -> u64 {
        self.shared.received.load(Ordering::Relaxed)
    }

    /// Bytes sent.
    pub(crate) fn sent(&self) -> u64 {
        self.shared.sent.load(Ordering::Relaxed)
    }

    pub(crate) fn close(&self, code: CloseCode) {
        self.shared.code.store(code as u32, Ordering::Relaxed);
        self.shared.close.cancel();
    }
}

/// Accepts the streams that the peer opens.
async fn incoming(
    builder: h2::server::Builder,
    io: DuplexStream,
    calls: mpsc::Sender<(SendHalf, RecvHalf)>,
    frames: mpsc::Sender<(RecvStream, SendResponse<Bytes>)>,
    mut wider: watch::Receiver<u32>,
) -> Result<(), h2::Error> {
    let mut connection = builder.handshake::<_, Bytes>(io).await?;
    let pacer = connection.ping_pong().map(Pacer::new).map(Arc::new);
    loop {
        let stream = tokio::select! {
            stream = connection.accept() => stream,
            Ok(()) = wider.changed() => {
                connection.set_target_window_size(*wider.borrow_and_update());
                continue;
            }
        };
        let Some(stream) = stream else { return Ok(()) };

        let (request, mut respond) = stream?;
        // A stream is dropped if the queue is full, which resets it.
        match request.uri().path() {
            "/call" => {
                // Fails if the stream was cancelled meanwhile, which does not concern the others.
                let Ok(send) = respond.send_response(http::Response::new(()), false) else {
                    continue;
                };
                let _ = calls.try_send((
                    SendHalf(Arc::new(Mutex::new(send)), pacer.clone()),
                    RecvHalf::Open(request.into_body()),
                ));
            }
            "/say" => {
                let _ = frames.try_send((request.into_body(), respond));
            }
            _ => respond.send_reset(Reason::REFUSED_STREAM),
        }
    }
}

/// Multiplexes HTTP/2 connections and datagrams over the TLS connection.
struct Pump {
    mine: u8,
    theirs: u8,
    shared: Arc<Shared>,
    datagrams: mpsc::Sender<Bytes>,
}

impl Pump {
    async fn run<S>(
        &self,
        io: S,
        client: DuplexStream,
        server: DuplexStream,
        out: mpsc::Receiver<Bytes>,
    ) -> DisconnectReason
    where
        S: AsyncRead + AsyncWrite,
    {
        let (read, write) = tokio::io::split(io);
        let (client_in, client_out) = tokio::io::split(client);
        let (server_in, server_out) = tokio::io::split(server);
        tokio::select! {
            closed = self.inward(read, client_out, server_out) => closed.unwrap_or_else(DisconnectReason::failed),
            closed = self.outward(write, client_in, server_in, out) => closed.unwrap_or_else(DisconnectReason::failed),
            () = async { self.shared.close.cancelled().await; tokio::time::sleep(CLOSE_FRAME_TIMEOUT).await } => DisconnectReason::gone("closed"),
        }
    }

    async fn inward(
        &self,
        read: impl AsyncRead + Unpin,
        mut client: impl AsyncWrite + Unpin,
        mut server: impl AsyncWrite + Unpin,
    ) -> io::Result<DisconnectReason> {
        let mut read = BufReader::with_capacity(MAX_PAYLOAD_BYTES, read);
        let mut buffer = vec![0; MAX_PAYLOAD_BYTES];
        loop {
            let mut head = [0; PREFIX];
            read.read_exact(&mut head).await?;
            let Some((channel, length)) = parse(head) else {
                return Ok(DisconnectReason::gone(
                    "the other gateway sends what is no frame",
                ));
            };
            let Some(payload) = buffer.get_mut(..length) else {
                return Ok(DisconnectReason::gone("a frame too long"));
            };
            read.read_exact(payload).await?;
            match channel {
                DATAGRAM => {
                    // Dropped if the reader cannot keep up.
                    let _ = self.datagrams.try_send(Bytes::copy_from_slice(payload));
                    continue;
                }
                CLOSE => {
                    let code = payload
                        .first_chunk::<4>()
                        .map_or(0, |code| u32::from_be_bytes(*code));
                    return Ok(DisconnectReason::by_peer(u64::from(code)));
                }
                channel if channel == self.mine => client.write_all(payload).await?,
                _ => server.write_all(payload).await?,
            }
            self.shared
                .received
                .fetch_add(length as u64, Ordering::Relaxed);
        }
    }

    async fn outward(
        &self,
        mut write: impl AsyncWrite + Unpin,
        mut client: impl AsyncRead + Unpin,
        mut server: impl AsyncRead + Unpin,
        mut out: mpsc::Receiver<Bytes>,
    ) -> io::Result<DisconnectReason> {
        let (mut first, mut second) = (vec![0; MAX_CHUNK_BYTES], vec![0; MAX_CHUNK_BYTES]);
        let mut frame = BytesMut::with_capacity(MAX_CHUNK_BYTES + PREFIX);
        loop {
            let (channel, payload) = tokio::select! {
                () = self.shared.close.cancelled() => (CLOSE, None),
                datagram = out.recv() => match datagram {
                    Some(bytes) => {
                        frame.clear();
                        frame.extend_from_slice(&prefix(DATAGRAM, bytes.len()));
                        frame.extend_from_slice(&bytes);
                        (DATAGRAM, None)
                    }
                    None => (CLOSE, None),
                },
                n = client.read(&mut first) => (self.mine, first.get(..n?)),
                n = server.read(&mut second) => (self.theirs, second.get(..n?)),
            };

            match (channel, payload) {
                (DATAGRAM, _) => {}
                (CLOSE, _) => {
                    let code = self.shared.code.load(Ordering::Relaxed).to_be_bytes();
                    frame.clear();
                    frame.extend_from_slice(&prefix(CLOSE, code.len()));
                    frame.extend_from_slice(&code);
                    write.write_all(&frame).await?;
                    write.flush().await?;
                    write.shutdown().await?;
                    return Ok(DisconnectReason::gone("closed"));
                }
                (_, Some([]) | None) => return Ok(DisconnectReason::gone("HTTP/2 broke off")),
                (channel, Some(bytes)) => {
                    frame.clear();
                    frame.extend_from_slice(&prefix(channel, bytes.len()));
                    frame.extend_from_slice(bytes);
                }
            }

            write.write_all(&frame).await?;
            write.flush().await?;
            self.shared
                .sent
                .fetch_add(frame.len() as u64, Ordering::Relaxed);
        }
    }
}

/// The sending half of a call's stream. That of a response has the pacer of its connection.
#[derive(Debug)]
pub(crate) struct SendHalf(Arc<Mutex<SendStream<Bytes>>>, Option<Arc<Pacer>>);

fn refused_by_peer() -> io::Error {
    io::Error::new(io::ErrorKind::BrokenPipe, "refused by the other gateway")
}

impl SendHalf {
    pub(crate) async fn write(&self, chunks: &mut [Bytes]) -> io::Result<()> {
        for chunk in chunks {
            let mut rest = std::mem::take(chunk);
            while !rest.is_empty() {
                poll_fn(|cx| {
                    let mut stream = self.0.lock();
                    stream.reserve_capacity(rest.len());
                    while stream.capacity() == 0 {
                        match ready!(stream.poll_capacity(cx)) {
                            Some(Ok(_)) => {}
                            Some(Err(error)) => return Poll::Ready(Err(io::Error::other(error))),
                            None => return Poll::Ready(Err(refused_by_peer())),
                        }
                    }
                    let size = stream.capacity().min(rest.len());
                    Poll::Ready(
                        stream
                            .send_data(rest.split_to(size), false)
                            .map_err(io::Error::other),
                    )
                })
                .await?;
            }
        }
        Ok(())
    }

    /// Writes no faster than the peer receives, so that other streams find no long queue.
    pub(crate) async fn write_paced(&self, chunks: &mut [Bytes]) -> io::Result<()> {
        let Some(pacer) = &self.1 else {
            return self.write(chunks).await;
        };
        for rest in chunks {
            while !rest.is_empty() {
                let size = match rest.len() {
                    size @ ..=MAX_UNPACED_BYTES => size,
                    size => pacer.admit(size).await,
                };
                self.write(&mut [rest.split_to(size)]).await?;
            }
        }
        Ok(())
    }

    pub(crate) fn finish(&self) {
        // Fails on a closed stream.
        let _ = self.0.lock().send_data(Bytes::new(), true);
    }

    pub(crate) fn reset(&self) {
        self.0.lock().send_reset(Reason::CANCEL);
    }

    /// Completes once the peer has reset the stream. Poll it in the task that writes, since HTTP/2
    /// wakes only one task.
    pub(crate) fn stopped(&self) -> impl Future<Output = ()> + Send + 'static {
        let stream = Arc::clone(&self.0);
        poll_fn(move |cx| stream.lock().poll_reset(cx).map(|_| ()))
    }
}

/// The receiving half of a call's stream.
#[derive(Debug)]
pub(crate) enum RecvHalf {
    /// The peer has not accepted the stream yet.
    Requested(ResponseFuture),
    /// The peer has accepted the stream.
    Open(RecvStream),
}

fn cut(error: h2::Error) -> ReadError {
    if error.is_reset() {
        ReadError::Reset
    } else {
        ReadError::Lost(error.to_string())
    }
}

impl RecvHalf {
    /// Reads the next bytes; `None`: the end. Cancel-safe.
    pub(crate) async fn read(&mut self) -> Result<Option<Bytes>, ReadError> {
        loop {
            match self {
                Self::Requested(answer) => {
                    *self = Self::Open(answer.await.map_err(cut)?.into_body())
                }
                Self::Open(body) => match body.data().await {
                    Some(Ok(bytes)) => {
                        // Fails only for more bytes than were received.
                        let _ = body.flow_control().release_capacity(bytes.len());
                        if !bytes.is_empty() {
                            return Ok(Some(bytes));
                        }
                    }
                    Some(Err(error)) => return Err(cut(error)),
                    None => return Ok(None),
                },
            }
        }
    }
}

#[cfg(test)]
mod tests;
