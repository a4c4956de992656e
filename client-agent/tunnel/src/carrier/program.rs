//! Moves bytes between a flow and the TCP connection of a program or service.
#![allow(clippy::disallowed_methods, reason = "reads the clock")]

use std::io::{self, ErrorKind, IoSlice};
use std::net::Shutdown;
use std::time::Duration;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncReadExt, AsyncWriteExt, Interest, Ready};
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout};

use super::metrics::Metrics;
use super::tcp_progress::TcpProgress;
use crate::flow::Flow;
use crate::frame::MAX_DATA_BYTES;

/// Maximum number of buffers per write to the program.
const MAX_WRITE_SLICES: usize = 16;
/// A reset within this time after a write answers that write. Keepalive probes begin later.
const WRITE_ANSWER_TIME: Duration = Duration::from_secs(10);
/// How long the bytes of a program that has gone wait for a reader that takes none of them. Linux
/// gives a closed connection less time.
pub(crate) const ORPHAN_TIMEOUT: Duration = Duration::from_secs(600);

/// Prepares the connection of a program or service. From now on it ends with a reset unless
/// [`close`] ends it, also if this process is killed. So a cut stream never looks complete.
pub(crate) fn set_socket_options(socket: &TcpStream, keepalive: &TcpKeepalive) {
    // These fail only if the connection has already ended.
    let socket = SockRef::from(socket);
    let _ = socket.set_linger(Some(Duration::ZERO));
    let _ = socket.set_tcp_nodelay(true);
    let _ = socket.set_tcp_keepalive(keepalive);
}

/// Closes a connection regularly. The kernel goes on delivering what was written.
pub(crate) fn close(socket: TcpStream) {
    let _ = SockRef::from(&socket).set_linger(None);
}

/// Resets a connection, so that its program notices the abort.
pub(crate) fn reset(socket: TcpStream) {
    let _ = SockRef::from(&socket).set_linger(Some(Duration::ZERO));
}

/// The state of a program's connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Health {
    Open,
    /// The program has reset it. The bytes that it wrote before can still be read, and they often
    /// say why.
    Draining,
    /// Those bytes have been read.
    Drained,
}

/// A program's connection.
pub(crate) struct Program {
    pub(crate) socket: TcpStream,
    pub(crate) health: Health,
    /// Whether it closed its sending half.
    finished: bool,
    /// Whether its receiving half was closed.
    write_shut_down: bool,
    has_written: bool,
    last_write: Option<Instant>,
    /// Whether it closed regularly, and its machine has since forgotten the connection.
    pub(crate) is_forgotten: bool,
}

impl Program {
    pub(crate) fn new(socket: TcpStream) -> Self {
        Self {
            socket,
            health: Health::Open,
            finished: false,
            write_shut_down: false,
            has_written: false,
            last_write: None,
            is_forgotten: false,
        }
    }

    /// Whether anything that needs an acknowledgement was written since the last call.
    pub(crate) fn has_written(&mut self) -> bool {
        std::mem::take(&mut self.has_written)
    }

    /// What the kernel knows of those acknowledgements, if it tells.
    pub(crate) fn progress(&self) -> Option<TcpProgress> {
        TcpProgress::of(&self.socket)
            .inspect_err(|error| tracing::debug!(%error, "cannot read the state of a connection"))
            .ok()
    }

    fn can_read(&self, flow: &Flow) -> bool {
        !self.finished && self.health != Health::Drained && flow.send_capacity() > 0
    }

    /// The events to wait for, if any.
    fn interest(&self, flow: &Flow) -> Option<Interest> {
        if self.health != Health::Open {
            return self.can_read(flow).then_some(Interest::READABLE);
        }
        if self.is_forgotten {
            // The socket would show its past error for ever. A write fails, and so ends the flow.
            if flow.has_inbox() {
                return Some(Interest::WRITABLE);
            }
            return self.can_read(flow).then_some(Interest::READABLE);
        }
        let mut interest = Interest::ERROR;
        if self.can_read(flow) {
            interest |= Interest::READABLE;
        }
        if flow.has_inbox() {
            interest |= Interest::WRITABLE;
        }
        Some(interest)
    }

    fn fail(&mut self, error: &io::Error) {
        tracing::trace!(%error, "a local program reset its connection");
        self.health = if self.finished {
            Health::Drained
        } else {
            Health::Draining
        };
    }

    /// Handles an error that the socket reports between reads and writes.
    fn note_error(&mut self, error: &io::Error) {
        // A machine forgets a closed connection after a minute, and answers the next keepalive
        // probe with a reset. Linux reports a reset that follows a regular end as a broken pipe.
        // The program's bytes are then complete, and a slow reader must still get all of them.
        let answers_write = self
            .last_write
            .is_some_and(|at| at.elapsed() < WRITE_ANSWER_TIME);
        if error.kind() == ErrorKind::BrokenPipe && !answers_write {
            self.is_forgotten = true;
            return;
        }
        self.fail(error);
    }

    /// Moves as much as possible without waiting.
    pub(crate) fn transfer(&mut self, ready: Ready, flow: &mut Flow, metrics: &Metrics) {
        if ready.is_error()
            && let Ok(Some(error)) | Err(error) = self.socket.take_error()
        {
            self.note_error(&error);
        }
        if ready.is_writable() || ready.is_write_closed() {
            self.write(flow, metrics);
        }
        if self.can_read(flow) && (ready.is_readable() || ready.is_read_closed()) {
            self.read(flow, metrics);
        }
    }

    /// Writes once, and returns whether the socket took anything.
    pub(crate) fn write(&mut self, flow: &mut Flow, metrics: &Metrics) -> bool {
        if self.health != Health::Open || !flow.has_inbox() {
            return false;
        }
        let mut slices = [IoSlice::new(&[]); MAX_WRITE_SLICES];
        let mut filled = 0;
        for (slice, bytes) in slices.iter_mut().zip(flow.inbox()) {
            *slice = IoSlice::new(bytes);
            filled += 1;
        }

        match self
            .socket
            .try_write_vectored(slices.get(..filled).unwrap_or_default())
        {
            Ok(taken) => {
                self.has_written = true;
                self.last_write = Some(Instant::now());
                flow.consume(taken);
                metrics.received(taken);
                return taken > 0;
            }
            Err(error) if error.kind() == ErrorKind::WouldBlock => {}
            Err(error) => self.fail(&error),
        }
        false
    }

    fn read(&mut self, flow: &mut Flow, metrics: &Metrics) {
        let room = flow.send_capacity().min(MAX_DATA_BYTES);
        let mut buffer = BytesMut::with_capacity(room);
        match self.socket.try_read_buf(&mut (&mut buffer).limit(room)) {
            Ok(0) if self.health == Health::Open => {
                self.finished = true;
                flow.finish();
            }
            Err(error) if error.kind() == ErrorKind::WouldBlock => {}
            // The socket reports a reset only after all bytes that came before it.
            Ok(0) | Err(_) => self.health = Health::Drained,
            Ok(taken) => {
                metrics.sent(taken);
                // Copies small reads, so that they do not hold a large buffer until they are
                // acknowledged.
                let small = taken < buffer.capacity() / 2;
                flow.push(if small {
                    Bytes::copy_from_slice(&buffer)
                } else {
                    buffer.freeze()
                });
            }
        }
    }

    /// Closes the receiving half once the other program has finished.
    pub(crate) fn close_half(&mut self, flow: &Flow) {
        if !self.write_shut_down && flow.is_received() {
            self.write_shut_down = true;
            self.has_written = true;
            // Fails if the program has gone. Its socket error then ends the flow.
            let _ = SockRef::from(&self.socket).shutdown(Shutdown::Write);
        }
    }
}

/// A program that has yet to get the last bytes of a flow that is over.
pub(crate) struct LastReader {
    pub(crate) socket: TcpStream,
    pub(crate) rest: Vec<Bytes>,
}

impl LastReader {
    /// Writes the rest and closes regularly. Returns `false` if it has reset the connection instead.
    pub(crate) async fn deliver(mut self, metrics: &Metrics) -> bool {
        let (mut reader, mut writer) = self.socket.split();
        // Nobody would read these bytes. As in TCP, they cause a reset, which also frees a program
        // that writes before it reads.
        let program_writes = async {
            if matches!(reader.read(&mut [0]).await, Ok(0)) {
                std::future::pending::<()>().await;
            }
        };
        let write_rest = async {
            for mut chunk in self.rest {
                while chunk.has_remaining() {
                    let taken = timeout(ORPHAN_TIMEOUT, writer.write_buf(&mut chunk)).await??;
                    metrics.received(taken);
                }
            }
            io::Result::Ok(())
        };
        let is_delivered = tokio::select! {
            biased;
            () = program_writes => false,
            written = write_rest => written.is_ok(),
        };
        if is_delivered {
            close(self.socket);
        } else {
            reset(self.socket);
        }
        is_delivered
    }
}

/// Waits for the program's socket; forever if there is none.
pub(crate) async fn program_ready(program: Option<&Program>, flow: &Flow) -> io::Result<Ready> {
    match program.and_then(|program| Some((program, program.interest(flow)?))) {
        Some((program, interest)) => program.socket.ready(interest).await,
        None => std::future::pending().await,
    }
}
