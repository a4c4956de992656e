//! The task of one end of a flow: moves bytes between a program's TCP connection and the stream to
//! the other end, and replaces that stream when it breaks.
//!
//! [`crate::flow`] describes the protocol and the timeouts. Both ends run the same task, and differ
//! in their [`StreamSource`]: the caller's end dials streams, and the service's end waits for them.
#![allow(clippy::disallowed_methods, reason = "reads the clock")]

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures::future::BoxFuture;
use tokio::net::TcpStream;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::memory_budget::{Budget, BudgetShare};
use super::metrics::Metrics;
use super::outcome::Outcome;
use super::program::{Health, LastReader, ORPHAN_TIMEOUT, Program, close, program_ready, reset};
use super::recency::LastUse;
use super::silence::{SILENCE_TIMEOUT, Silence};
use super::stream::{StreamError, TunnelStream};
use crate::flow::{Flow, Violation};
use crate::frame::{self, Frame, MAX_EARLY_BYTES, Position, Receipt, Refusal};

/// Maximum number of bytes moved at once.
pub(crate) const MAX_BATCH_BYTES: usize = 64 << 10;
/// Room for frames without data, in bytes.
const CONTROL_FRAME_RESERVE_BYTES: usize = 64;
/// Delay of an acknowledgement, so that it can travel with data.
const ACK_DELAY: Duration = Duration::from_millis(40);
/// How long a flow survives without a stream; about as long as TCP retransmits by default.
const RESUME_TIMEOUT: Duration = Duration::from_secs(900);
/// Timeout for a new flow to be accepted or refused.
pub(crate) const OPEN_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for the other end's answer on one stream.
pub(crate) const ACCEPT_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a flow survives without a stream once its name has moved. The agent acknowledges the
/// program's packets, so the program's own keepalive never notices a dead datacenter.
const MOVED_TIMEOUT: Duration = Duration::from_secs(30);
/// Interval at which a flow without a stream asks again whether its name has moved.
const MOVED_INTERVAL: Duration = Duration::from_secs(5);
/// Timeout for a gateway to explain why it stopped reading.
const CLOSE_REASON_TIMEOUT: Duration = Duration::from_millis(500);
/// Timeout for the last frames, and for reporting an abort to the other end.
const LINGER_TIMEOUT: Duration = Duration::from_secs(5);

/// A replacement for a lost stream, with the position of the other end.
pub(crate) struct ReplacementStream {
    pub(crate) stream: TunnelStream,
    pub(crate) at: Position,
    /// This node's name, if the other end waits for this end's position.
    pub(crate) announce_as: Option<String>,
}

/// A stream that is being opened or waited for.
pub(crate) type NextStream = BoxFuture<'static, Result<ReplacementStream, Outcome>>;

pub(crate) trait StreamSource: Send {
    /// The next stream for a flow at position `at`. `accepted`: whether the other end ever
    /// answered.
    fn next(&mut self, at: Position, accepted: bool, last_use: &mut LastUse) -> NextStream;
    /// Whether the other end opens the streams, possibly while there is still one.
    fn is_passive(&self) -> bool;
    /// Reports the node where the flow ends.
    fn set_remote_node(&mut self, _node: String) {}
    /// Reports the answer to the first stream, unless that was refused or lost.
    fn set_receipt(&mut self, _receipt: &Receipt) {}
    /// Reports that the first stream has ended without delivering any of the program's bytes.
    fn set_undelivered(&mut self) {}
    /// Reports that the other end has refused the flow. Returns whether another instance may accept
    /// it on the next stream.
    fn try_another(&mut self, _refused: &Outcome) -> bool {
        false
    }
    /// The time from which a new flow without an answer is slow.
    fn slow_at(&self) -> Option<Instant> {
        None
    }
    /// Reports that this time has come.
    fn set_slow(&mut self) {}
    /// Reports that the other end has accepted the flow.
    fn set_accepted(&mut self) {}
    /// Reports the end of a flow that was never accepted.
    fn set_failed(&mut self, _ended: &Outcome) {}
    /// Whether the program has connected by a name that leads to another datacenter now.
    fn has_moved(&self) -> bool {
        false
    }
    /// Why the last attempt to open a stream failed, if that is known.
    fn last_error(&self) -> Option<StreamError> {
        None
    }
}

/// The last error from a stream whose other side stopped reading.
async fn read_close_reason(stream: &mut Option<TunnelStream>) -> StreamError {
    let close_reason = async {
        loop {
            // Skipped frames are sent again on the next stream.
            if let Err(reason) = next_frame(stream).await {
                return reason;
            }
        }
    };
    let silent = || StreamError::Broken("the gateway stopped reading".to_owned());
    tokio::time::timeout(CLOSE_REASON_TIMEOUT, close_reason)
        .await
        .unwrap_or_else(|_| silent())
}

async fn sleep_until_some(at: Option<Instant>) {
    match at {
        Some(at) => tokio::time::sleep_until(at).await,
        None => std::future::pending().await,
    }
}

async fn next_frame(stream: &mut Option<TunnelStream>) -> Result<Frame, StreamError> {
    match stream {
        Some(stream) => stream.incoming.next().await,
        None => std::future::pending().await,
    }
}

/// One end of a flow and its dependencies.
///
/// The task replaces a broken stream, and the program notices nothing. The flow fails if no stream
/// comes in time, if the other end or a gateway refuses it, if a frame breaks the protocol, or if
/// either end aborts it. The task then resets the program's connection, so that the program cannot
/// mistake the failure for the end of the data.
pub(crate) struct FlowTask<C> {
    pub(crate) flow: Flow,
    pub(crate) streams: C,
    /// Whether the other end has answered.
    pub(crate) accepted: bool,
    /// The time from which [`OPEN_TIMEOUT`] counts.
    pub(crate) started: Instant,
    /// Cancelled when the flow is no longer allowed.
    pub(crate) withdrawn: CancellationToken,
    /// Whether the flow has a stream.
    pub(crate) is_connected: Arc<AtomicBool>,
    pub(crate) budget: Arc<Budget>,
}

impl<C: StreamSource> FlowTask<C> {
    /// Runs until both programs have finished, or the flow fails.
    pub(crate) async fn run(
        mut self,
        socket: TcpStream,
        stream: TunnelStream,
        metrics: &Metrics,
    ) -> Outcome {
        let mut program = Some(Program::new(socket));
        let mut stream = Some(stream);
        let mut last_reader = None;
        let mut share = BudgetShare::new(self.budget.clone());
        let mut ended = self
            .relay(
                &mut program,
                &mut stream,
                &mut last_reader,
                &mut share,
                metrics,
            )
            .await;
        if let Some(reader) = last_reader {
            ended = match self
                .withdrawn
                .run_until_cancelled(reader.deliver(metrics))
                .await
            {
                Some(true) => Outcome::Regular,
                Some(false) => Outcome::Reset,
                None => Outcome::Withdrawn,
            };
        }
        drop(share);
        if !self.accepted {
            self.streams.set_failed(&ended);
        }

        if let Some(Program { socket, .. }) = program {
            match ended {
                Outcome::Regular => close(socket),
                _ => reset(socket),
            }
        }
        if let Some(TunnelStream { out, mut incoming }) = stream {
            // Keeps receiving until the other end closes as well, so that the last frames arrive.
            drop(out);
            let _ = tokio::time::timeout(LINGER_TIMEOUT, async move {
                while incoming.next().await.is_ok() {}
            })
            .await;
        }
        ended
    }

    async fn relay(
        &mut self,
        program: &mut Option<Program>,
        stream: &mut Option<TunnelStream>,
        last_reader: &mut Option<LastReader>,
        share: &mut BudgetShare,
        metrics: &Metrics,
    ) -> Outcome {
        let mut next_stream: Option<NextStream> = None;
        // The reason of an abort that the other end does not know yet.
        let mut aborted: Option<Outcome> = None;
        let began = Instant::now();
        let mut last_use = LastUse::new(began);
        let mut acknowledge_at: Option<Instant> = None;
        let mut give_up_at = if self.accepted {
            None
        } else {
            Some(self.started + OPEN_TIMEOUT)
        };
        let mut slow_at = self.streams.slow_at();
        let mut moved_at: Option<Instant> = None;
        // The time at which the program's reset is passed on, even if its last bytes were not.
        let mut reset_at: Option<Instant> = None;
        // The bytes that the other end had acknowledged when that time was last postponed.
        let mut acknowledged = 0;
        let mut receipt = Receipt::default();
        let mut silence = Silence::default();

        loop {
            match program {
                None => reset_at = None,
                Some(open) if open.health == Health::Open => open.close_half(&self.flow),
                // Until the flow is accepted, its early bytes may have to be repeated.
                Some(failed)
                    if failed.health == Health::Drained
                        && self.accepted
                        && !self.flow.has_unsent() =>
                {
                    self.abort(program, &mut aborted, &mut give_up_at, Outcome::Reset);
                    reset_at = None;
                }
                Some(_) => {
                    let latest = Instant::now() + LINGER_TIMEOUT;
                    reset_at = Some(reset_at.unwrap_or(latest).min(latest));
                }
            }
            if self.flow.is_aborted_by_peer()
                && let Some(Program { socket, .. }) = program.take()
            {
                reset(socket);
                aborted.get_or_insert(Outcome::Reset);
            }

            if self.flow.is_over() {
                return aborted.unwrap_or(Outcome::Regular);
            }
            if stream.is_none() && self.flow.is_aborted_by_peer() {
                // A later attempt to resume the flow is told that it has ended.
                return Outcome::Reset;
            }

            let now = Instant::now();
            last_use.update(now, self.flow.bytes_carried());
            if let Some(gone) = program
                && gone.is_forgotten
                && gone.health == Health::Open
            {
                if !self.flow.is_connected() {
                    // The reader is not to blame. An abort could also get lost, and would then look
                    // like a failure.
                    reset_at = None;
                } else if self.flow.is_acknowledged()
                    && !self.flow.has_inbox()
                    && !self.flow.is_received()
                {
                    // The other program might never close. If it has closed or written, the flow ends
                    // by itself.
                    self.abort(program, &mut aborted, &mut give_up_at, Outcome::Regular);
                    reset_at = None;
                } else if reset_at.is_none() || self.flow.bytes_acknowledged() > acknowledged {
                    acknowledged = self.flow.bytes_acknowledged();
                    reset_at = Some(now + ORPHAN_TIMEOUT);
                }
            }
            if next_stream.is_none() && (stream.is_none() || self.streams.is_passive()) {
                // If the other end opens the streams, it is told the position on arrival.
                let at = if self.streams.is_passive() {
                    Position::default()
                } else {
                    self.flow.position()
                };
                next_stream = Some(self.streams.next(at, self.accepted, &mut last_use));
            }

            self.flow
                .grow_windows(now - began, |bytes| share.reserve(bytes));
            if !self.flow.owes_acknowledgement() {
                acknowledge_at = None;
            } else if acknowledge_at.is_none() {
                acknowledge_at = Some(now + ACK_DELAY);
            }

            // A calling program is usually on this machine, and notices a dead agent by itself.
            if self.streams.is_passive() && program.as_mut().is_some_and(Program::has_written) {
                silence.watch(now);
            }

            let out = match stream.as_ref() {
                Some(stream) if self.flow.has_frames() => Some(stream.out.clone()),
                _ => None,
            };
            let mut lost = None;
            // All frames that have arrived go to the program in one write, and one chunk carries
            // all that follows from them. The windows limit what can precede a later branch.
            tokio::select! {
                biased;
                () = self.withdrawn.cancelled(), if aborted.is_none() => {
                    self.abort(program, &mut aborted, &mut give_up_at, Outcome::Withdrawn);
                }
                () = sleep_until_some(reset_at) => {
                    self.abort(program, &mut aborted, &mut give_up_at, Outcome::Reset);
                }
                () = sleep_until_some(silence.next_check()) => {
                    let progress = program.as_ref().and_then(Program::progress);
                    if silence.check(Instant::now(), progress) {
                        let text = format!("the instance has acknowledged nothing for {} s", SILENCE_TIMEOUT.as_secs());
                        self.abort(program, &mut aborted, &mut give_up_at, Outcome::Lost(text));
                    }
                }
                () = sleep_until_some(give_up_at) => {
                    let last = match stream {
                        None => self.streams.last_error(),
                        Some(_) => Some(StreamError::Broken(format!("no answer within {} s", OPEN_TIMEOUT.as_secs()))),
                    };
                    return aborted.unwrap_or_else(|| Outcome::unconnected(last));
                }
                () = sleep_until_some(slow_at), if !self.accepted => {
                    slow_at = None;
                    // The stream stays, since the line may only be busy. Gateways end one that is silent.
                    self.streams.set_slow();
                }
                () = sleep_until_some(moved_at), if stream.is_none() => {
                    if self.streams.has_moved() {
                        let text = "no connection to the other datacenter, and its name has moved";
                        return aborted.unwrap_or(Outcome::Lost(text.to_owned()));
                    }
                    moved_at = Some(Instant::now() + MOVED_INTERVAL);
                }
                replacement = async { match &mut next_stream { Some(next_stream) => next_stream.await, None => std::future::pending().await } } => {
                    next_stream = None;
                    match replacement {
                        Ok(replacement) => {
                            if let Err(error) = self.switch_stream(replacement, stream) {
                                return Outcome::Lost(error.to_string());
                            }
                            self.set_accepted();
                            if aborted.is_none() {
                                give_up_at = None;
                            }
                        }
                        Err(Outcome::Refused(Refusal::Unknown, _)) if self.flow.peer_forgot() => {
                            // Only the program's remaining data is left to deliver.
                            if self.flow.is_over() {
                                return aborted.unwrap_or(Outcome::Regular);
                            }
                            let withdrawn = self.withdrawn.clone();
                            let drain = self.drain_to_program(program, metrics);
                            return withdrawn.run_until_cancelled(drain).await.unwrap_or(Outcome::Withdrawn);
                        }
                        Err(refused) if !self.accepted && self.streams.try_another(&refused) => {}
                        Err(ended) => return aborted.unwrap_or(ended),
                    }
                }
                frame = next_frame(stream) => match frame {
                    Ok(Frame::Accept(at)) if !self.accepted => {
                        self.set_accepted();
                        if aborted.is_none() {
                            give_up_at = None;
                        }
                        if let Err(error) = self.continue_first_stream(at, &receipt) {
                            return Outcome::Lost(error.to_string());
                        }
                    }
                    Ok(Frame::Receipt(sent)) => receipt = sent,
                    Ok(Frame::Holder(node)) => self.streams.set_remote_node(node),
                    Ok(Frame::Reset) => {
                        // The bytes before the reset may say why.
                        while program.as_mut().is_some_and(|program| program.write(&mut self.flow, metrics)) {}
                        if self.flow.has_only_listened()
                            && let Some(Program { socket, .. }) = program.take_if(|program| program.health == Health::Open)
                        {
                            let rest = Vec::from_iter(self.flow.inbox().cloned());
                            *last_reader = Some(LastReader { socket, rest });
                        }
                        if let Err(error) = self.flow.receive(Frame::Reset) {
                            return Outcome::Lost(error.to_string());
                        }
                    }
                    Ok(Frame::Refuse(refusal, text)) => {
                        self.streams.set_undelivered();
                        let refused = Outcome::Refused(refusal, text.clone());
                        if self.accepted || !self.streams.try_another(&refused) {
                            return aborted.unwrap_or(refused);
                        }
                        lost = Some(StreamError::Broken(text));
                    }
                    Ok(frame) => if let Err(error) = self.flow.receive(frame) {
                        return Outcome::Lost(error.to_string());
                    },
                    Err(reason) => lost = Some(reason),
                },
                ready = program_ready(program.as_ref(), &self.flow) => match (ready, program.as_mut()) {
                    (Ok(ready), Some(program)) => program.transfer(ready, &mut self.flow, metrics),
                    _ => self.abort(program, &mut aborted, &mut give_up_at, Outcome::Reset),
                },
                permit = async { match &out { Some(out) => out.reserve().await, None => std::future::pending().await } } => {
                    match permit {
                        Ok(permit) => permit.send(self.encode_frames(false)),
                        Err(_) => lost = Some(read_close_reason(stream).await),
                    }
                }
                () = sleep_until_some(acknowledge_at) => {
                    acknowledge_at = None;
                    if let Some(stream) = stream {
                        // If the queue is full, the acknowledgement follows with the queued data.
                        if let Ok(permit) = stream.out.try_reserve() {
                            permit.send(self.encode_frames(true));
                        }
                    }
                }
            }

            match lost {
                Some(StreamError::Refused(text)) => {
                    return aborted.unwrap_or(Outcome::Refused(Refusal::Other, text));
                }
                Some(
                    StreamError::NoGateway(reason)
                    | StreamError::NoPath(reason)
                    | StreamError::Broken(reason),
                ) => {
                    tracing::debug!(
                        why = reason,
                        "a flow lost its connection and waits for another"
                    );
                    let is_unsent = stream
                        .take()
                        .is_some_and(|stream| stream.incoming.is_unsent());
                    if !self.accepted && (is_unsent || !self.flow.has_sent()) {
                        self.streams.set_undelivered();
                    }
                    self.is_connected.store(false, Ordering::Relaxed);
                    self.flow.disconnected();
                    give_up_at.get_or_insert(Instant::now() + RESUME_TIMEOUT);
                    moved_at = Some(Instant::now() + MOVED_TIMEOUT);
                }
                None => {}
            }
        }
    }

    fn set_accepted(&mut self) {
        if !std::mem::replace(&mut self.accepted, true) {
            self.streams.set_accepted();
        }
    }

    /// Goes on after the early bytes if the other end has taken them, and otherwise repeats them.
    fn continue_first_stream(&mut self, at: Position, receipt: &Receipt) -> Result<(), Violation> {
        self.streams.set_receipt(receipt);
        if receipt.takes_early_bytes {
            return self.flow.receive(Frame::Ack(at));
        }
        self.flow.disconnected();
        self.flow.connected(at)
    }

    /// Aborts the flow here, and reports that to the other end for a limited time.
    fn abort(
        &mut self,
        program: &mut Option<Program>,
        aborted: &mut Option<Outcome>,
        give_up_at: &mut Option<Instant>,
        reason: Outcome,
    ) {
        if let Some(Program { socket, .. }) = program.take() {
            reset(socket);
        }
        self.flow.abort();
        aborted.get_or_insert(reason);
        *give_up_at = Some(Instant::now() + LINGER_TIMEOUT);
    }

    fn switch_stream(
        &mut self,
        replacement: ReplacementStream,
        stream: &mut Option<TunnelStream>,
    ) -> Result<(), Violation> {
        self.flow.disconnected();
        self.flow.connected(replacement.at)?;
        if let Some(node) = replacement.announce_as {
            replacement.stream.accept(None, node, self.flow.position());
        }
        *stream = Some(replacement.stream);
        self.is_connected.store(true, Ordering::Relaxed);
        Ok(())
    }

    fn encode_frames(&mut self, flush_ack: bool) -> Bytes {
        let max_bytes = match self.accepted {
            true => MAX_BATCH_BYTES,
            false => MAX_EARLY_BYTES - CONTROL_FRAME_RESERVE_BYTES,
        };
        let mut bytes = BytesMut::with_capacity(
            self.flow.sendable_bytes().min(max_bytes) + CONTROL_FRAME_RESERVE_BYTES,
        );
        self.flow.write_frames(&mut bytes, max_bytes, flush_ack);
        match self.accepted {
            true => bytes.freeze(),
            false => frame::early(&bytes),
        }
    }

    /// Delivers the remaining data to the program without the other end.
    async fn drain_to_program(
        &mut self,
        program: &mut Option<Program>,
        metrics: &Metrics,
    ) -> Outcome {
        while let Some(open) = program.as_mut()
            && !self.flow.is_over()
        {
            let Ok(ready) = program_ready(Some(open), &self.flow).await else {
                return Outcome::Reset;
            };
            open.transfer(ready, &mut self.flow, metrics);
            if open.health != Health::Open {
                return Outcome::Reset;
            }
            open.close_half(&self.flow);
        }
        Outcome::Regular
    }
}

#[cfg(test)]
mod tests {
    use socket2::SockRef;
    use tokio::io::{AsyncReadExt, AsyncWriteExt, Interest};
    use tokio::net::{TcpListener, TcpSocket};
    use tokio::task::JoinHandle;

    use super::*;
    use crate::carrier::memory_budget::Budgets;
    use crate::carrier::metrics::Side;
    use crate::carrier::stream::{Incoming, outgoing};
    use crate::host::{Host, Kind};

    /// Has only the first stream.
    struct SingleStream;

    impl StreamSource for SingleStream {
        fn next(&mut self, _at: Position, _accepted: bool, _used: &mut LastUse) -> NextStream {
            Box::pin(std::future::pending())
        }

        fn is_passive(&self) -> bool {
            false
        }
    }

    /// One end of a flow that has been accepted.
    fn end_of(flow: Flow) -> FlowTask<SingleStream> {
        end_with(flow, SingleStream)
    }

    fn end_with<C>(flow: Flow, streams: C) -> FlowTask<C> {
        FlowTask {
            flow,
            streams,
            accepted: true,
            started: Instant::now(),
            withdrawn: CancellationToken::new(),
            is_connected: Arc::default(),
            budget: Budgets::default().for_datacenter("dc2"),
        }
    }

    /// Runs an end, and returns its program's connection.
    async fn start(
        end: FlowTask<SingleStream>,
        stream: TunnelStream,
    ) -> (TcpStream, JoinHandle<Outcome>) {
        let (program, socket) = connection().await;
        (program, spawn(end, socket, stream))
    }

    /// Both sockets of a connection.
    async fn connection() -> (TcpStream, TcpStream) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let program = TcpStream::connect(listener.local_addr().unwrap())
            .await
            .unwrap();
        let (socket, _) = listener.accept().await.unwrap();
        (program, socket)
    }

    fn spawn(
        end: FlowTask<SingleStream>,
        socket: TcpStream,
        stream: TunnelStream,
    ) -> JoinHandle<Outcome> {
        let metrics = Metrics::new(Side::Caller, &Host::new("dc2", Kind::Service, "db"));
        tokio::spawn(async move { end.run(socket, stream, &metrics).await })
    }

    /// Runs both ends of a flow between two sockets.
    fn carry(near_socket: TcpStream, far_socket: TcpStream) -> [JoinHandle<Outcome>; 2] {
        let ((near_out, near_body), (far_out, far_body)) = (outgoing(), outgoing());
        let mut near = Flow::new(0);
        let mut far = Flow::new(0);
        far.connected(near.open()).unwrap();
        near.receive(Frame::Ack(far.position())).unwrap();
        let stream = |out, body| TunnelStream {
            out,
            incoming: Incoming::from_body(body),
        };
        [
            spawn(end_of(near), near_socket, stream(near_out, far_body)),
            spawn(end_of(far), far_socket, stream(far_out, near_body)),
        ]
    }

    /// Small enough for the first window, and too large for the buffers of [`narrow_connection`].
    const RESPONSE_BYTES: usize = 60_000;

    /// Both sockets of a connection that holds few bytes for a program that does not read.
    async fn narrow_connection() -> (TcpStream, TcpStream) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let program = TcpSocket::new_v4().unwrap();
        program.set_recv_buffer_size(4096).unwrap();
        let program = program
            .connect(listener.local_addr().unwrap())
            .await
            .unwrap();
        let (socket, _) = listener.accept().await.unwrap();
        SockRef::from(&socket).set_send_buffer_size(4096).unwrap();
        // As in the product, a socket that is only dropped resets its connection.
        SockRef::from(&socket)
            .set_linger(Some(Duration::ZERO))
            .unwrap();
        (program, socket)
    }

    /// A caller that has read nothing, and its end of a flow. The service has responded and closed,
    /// and its machine has forgotten the connection.
    async fn caller_of_forgotten_service(response: &[u8]) -> (TcpStream, JoinHandle<Outcome>) {
        let (program, near_socket) = narrow_connection().await;
        let (mut service, far_socket) = connection().await;
        service.write_all(response).await.unwrap();
        service.shutdown().await.unwrap();
        while !far_socket
            .ready(Interest::READABLE)
            .await
            .unwrap()
            .is_read_closed()
        {
            tokio::task::yield_now().await;
        }
        // This stands for the answer to a keepalive probe.
        reset(service);
        far_socket.ready(Interest::ERROR).await.unwrap();

        let [near, far] = carry(near_socket, far_socket);
        let ended = tokio::time::timeout(Duration::from_secs(120), far).await;
        assert_eq!(
            ended
                .expect("the service's end must not wait for the caller")
                .unwrap(),
            Outcome::Regular
        );
        (program, near)
    }

    #[tokio::test]
    async fn a_flow_ends_with_its_service_although_the_caller_keeps_the_connection() {
        let (mut program, near) = caller_of_forgotten_service(b"response").await;
        assert_eq!(near.await.unwrap(), Outcome::Regular);
        let mut response = String::new();
        program.read_to_string(&mut response).await.unwrap();
        assert_eq!(response, "response");
    }

    #[tokio::test]
    async fn a_response_arrives_whole_after_its_sender_has_forgotten_the_connection() {
        let sent = vec![7; RESPONSE_BYTES];
        let (mut program, near) = caller_of_forgotten_service(&sent).await;
        let mut response = Vec::new();
        program.read_to_end(&mut response).await.unwrap();
        assert!(response == sent, "{} bytes arrived", response.len());
        assert_eq!(near.await.unwrap(), Outcome::Regular);
    }

    #[tokio::test]
    async fn a_caller_that_writes_instead_of_reading_the_last_bytes_is_reset() {
        let (mut program, near) = caller_of_forgotten_service(&vec![7; RESPONSE_BYTES]).await;
        program.write_all(b"request").await.unwrap();
        assert_eq!(near.await.unwrap(), Outcome::Reset);
    }

    #[tokio::test]
    async fn the_last_bytes_do_not_wait_for_ever() {
        let (mut program, near) = caller_of_forgotten_service(&vec![7; RESPONSE_BYTES]).await;
        tokio::time::pause();
        assert_eq!(near.await.unwrap(), Outcome::Reset);
        let error = program.read_to_end(&mut Vec::new()).await.unwrap_err();
        assert_eq!(error.kind(), std::io::ErrorKind::ConnectionReset);
    }

    /// Relays the response of a service that has gone, and returns the outcome and its time in minutes.
    async fn relay_for_forgotten_service(stream: TunnelStream) -> (Outcome, u64) {
        let (_service, socket) = connection().await;
        let mut program = Program::new(socket);
        program.is_forgotten = true;
        let mut flow = Flow::new(0);
        flow.connected(Flow::new(0).open()).unwrap();
        flow.push(vec![7; RESPONSE_BYTES].into());
        flow.finish();

        let mut end = end_of(flow);
        let metrics = Metrics::new(Side::Service, &Host::new("dc2", Kind::Service, "db"));
        let mut share = BudgetShare::new(end.budget.clone());
        let (mut program, mut stream) = (Some(program), Some(stream));
        tokio::time::pause();
        let start = Instant::now();
        let ended = end
            .relay(&mut program, &mut stream, &mut None, &mut share, &metrics)
            .await;
        (ended, start.elapsed().as_secs() / 60)
    }

    #[tokio::test]
    async fn the_last_bytes_wait_as_long_as_some_of_them_arrive() {
        let ((out, _sent), (far, body)) = (outgoing(), outgoing());
        let incoming = Incoming::from_body(body);
        let slow_line = async {
            for received in [10_000, 20_000, 30_000] {
                tokio::time::sleep(Duration::from_secs(9 * 60)).await;
                let mut frames = BytesMut::new();
                Frame::Ack(Position { received, limit: 0 }).encode(&mut frames);
                far.send(frames.freeze()).await.unwrap();
            }
        };
        let relay = relay_for_forgotten_service(TunnelStream { out, incoming });
        let (ended, ()) = tokio::join!(relay, slow_line);
        assert_eq!(ended, (Outcome::Reset, 3 * 9 + 10));
    }

    #[tokio::test]
    async fn the_last_bytes_wait_for_a_stream_as_long_as_any_others() {
        let ((out, _sent), (_, closed)) = (outgoing(), outgoing());
        let incoming = Incoming::from_body(closed);
        let (ended, minutes) = relay_for_forgotten_service(TunnelStream { out, incoming }).await;
        assert!(matches!(ended, Outcome::Lost(_)), "{ended:?}");
        assert_eq!(minutes, 15);
    }

    #[tokio::test]
    async fn the_first_write_to_a_service_that_has_closed_resets_the_connection() {
        let (mut program, near_socket) = connection().await;
        let (service, far_socket) = connection().await;
        let [near, _far] = carry(near_socket, far_socket);
        drop(service);
        assert_eq!(program.read(&mut [0]).await.unwrap(), 0);
        program.write_all(b"request").await.unwrap();
        assert_eq!(near.await.unwrap(), Outcome::Reset);
    }

    #[tokio::test(start_paused = true)]
    async fn a_connection_may_be_idle_for_a_month() {
        let (mut program, near_socket) = connection().await;
        let (mut service, far_socket) = connection().await;
        let [near, far] = carry(near_socket, far_socket);
        for _ in 0..3 {
            program.write_all(b"select 1").await.unwrap();
            service.read_exact(&mut [0; 8]).await.unwrap();
            tokio::time::sleep(Duration::from_secs(30 * 86_400)).await;
            service.write_all(b"1").await.unwrap();
            program.read_exact(&mut [0]).await.unwrap();
        }
        drop((program, service));
        assert_eq!(
            (near.await.unwrap(), far.await.unwrap()),
            (Outcome::Regular, Outcome::Regular)
        );
    }

    #[tokio::test(start_paused = true)]
    async fn a_flow_without_a_stream_ends_soon_only_if_its_name_has_moved() {
        struct MovesAt(Instant);

        impl StreamSource for MovesAt {
            fn next(&mut self, _at: Position, _accepted: bool, _used: &mut LastUse) -> NextStream {
                Box::pin(std::future::pending())
            }

            fn is_passive(&self) -> bool {
                false
            }

            fn has_moved(&self) -> bool {
                Instant::now() >= self.0
            }
        }

        for (moves_after, ends_after) in [(2, 30), (58, 60), (1000, 900)] {
            let start = Instant::now();
            let mut end = end_with(
                Flow::new(0),
                MovesAt(start + Duration::from_secs(moves_after)),
            );
            let metrics = Metrics::new(Side::Caller, &Host::new("dc2", Kind::Service, "db"));
            let ((out, _sent), (_, closed)) = (outgoing(), outgoing());
            let incoming = Incoming::from_body(closed);
            let mut stream = Some(TunnelStream { out, incoming });
            let mut share = BudgetShare::new(end.budget.clone());
            let ended = end
                .relay(&mut None, &mut stream, &mut None, &mut share, &metrics)
                .await;
            assert!(matches!(ended, Outcome::Lost(_)), "{ended:?}");
            assert_eq!(start.elapsed().as_secs(), ends_after);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_flow_that_is_accepted_after_its_abort_ends_soon() {
        let ((out, _sent), (far, body)) = (outgoing(), outgoing());
        let mut end = end_of(Flow::new(0));
        end.flow.open();
        end.accepted = false;
        end.withdrawn.cancel();
        let mut frames = BytesMut::new();
        Frame::Accept(Position::default()).encode(&mut frames);
        far.send(frames.freeze()).await.unwrap();

        let incoming = Incoming::from_body(body);
        let (_program, end) = start(end, TunnelStream { out, incoming }).await;
        let ended = tokio::time::timeout(3 * LINGER_TIMEOUT, end).await;
        assert_eq!(ended.unwrap().unwrap(), Outcome::Withdrawn);
    }

    #[tokio::test(start_paused = true)]
    async fn a_finished_flow_whose_program_does_not_read_ends_when_it_is_withdrawn() {
        /// The other end has finished, and no longer knows the flow.
        struct Forgotten;

        impl StreamSource for Forgotten {
            fn next(&mut self, _at: Position, _accepted: bool, _used: &mut LastUse) -> NextStream {
                Box::pin(async { Err(Outcome::Refused(Refusal::Unknown, String::new())) })
            }

            fn is_passive(&self) -> bool {
                false
            }
        }

        let mut flow = Flow::new(0);
        flow.open();
        flow.finish();
        flow.write_frames(&mut BytesMut::new(), MAX_BATCH_BYTES, true);
        flow.receive(Frame::Data(vec![0; 32 << 10].into())).unwrap();
        flow.receive(Frame::Fin).unwrap();

        // The buffers of the program's connection take only a part of that data.
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        SockRef::from(&listener).set_recv_buffer_size(1).unwrap();
        let address = listener.local_addr().unwrap();
        let socket = TcpStream::connect(address).await.unwrap();
        SockRef::from(&socket).set_send_buffer_size(1).unwrap();

        let mut end = end_with(flow, Forgotten);
        let withdrawn = end.withdrawn.clone();
        let metrics = Metrics::new(Side::Caller, &Host::new("dc2", Kind::Service, "db"));
        let (mut program, mut stream) = (Some(Program::new(socket)), None);
        let mut last_reader = None;
        let mut share = BudgetShare::new(end.budget.clone());
        let mut relay = Box::pin(end.relay(
            &mut program,
            &mut stream,
            &mut last_reader,
            &mut share,
            &metrics,
        ));
        let early = tokio::time::timeout(LINGER_TIMEOUT, &mut relay).await;
        assert_eq!(early.ok(), None);
        withdrawn.cancel();
        let ended = tokio::time::timeout(LINGER_TIMEOUT, relay).await;
        assert_eq!(ended.ok(), Some(Outcome::Withdrawn));
    }

    #[tokio::test]
    async fn data_that_arrives_with_a_reset_reaches_the_program() {
        let ((out, _sent), (far, body)) = (outgoing(), outgoing());
        let mut flow = Flow::new(0);
        flow.open();
        let (mut program, end) = start(
            end_of(flow),
            TunnelStream {
                out,
                incoming: Incoming::from_body(body),
            },
        )
        .await;
        for (text, resets) in [("hello", false), ("too many clients", true)] {
            let mut frames = BytesMut::new();
            Frame::Data(text.into()).encode(&mut frames);
            if resets {
                Frame::Reset.encode(&mut frames);
            }
            far.send(frames.freeze()).await.unwrap();
            let mut read = vec![0; text.len()];
            program.read_exact(&mut read).await.unwrap();
            assert_eq!(read, text.as_bytes());
        }
        drop(far);
        assert_eq!(end.await.unwrap(), Outcome::Reset);
    }
}
