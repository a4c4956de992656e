//! Receives the datagrams of programs at a virtual address, and gives each sender a session.
#![allow(
    clippy::disallowed_methods,
    reason = "reads the clock and draws random numbers"
)]

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use tokio::net::UdpSocket;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use super::accept_loop::AcceptLoop;
use super::{ACCEPT_RETRY_DELAY, MAX_FLOWS, MAX_FLOWS_PER_HOST};
use crate::carrier::datagrams::{INSTANCE_CHECK_INTERVAL, Local, MAX_DATAGRAM_BYTES, exchange};
use crate::carrier::outcome::Outcome;
use crate::carrier::stream::TunnelStream;
use crate::frame::{FlowId, Frame, Position, Target};

/// Capacity of a program's send queue, in bytes. It stands in for the receive buffer of a socket.
const SEND_QUEUE_BYTES: usize = 1 << 20;
/// The bytes that a queued datagram counts for besides its content.
const DATAGRAM_OVERHEAD_BYTES: usize = 256;
/// Number of sessions at which ended ones are removed. Afterwards it is twice the number of those
/// left, if that is more.
const MIN_SWEEP_SESSIONS: usize = 64;

/// A datagram that holds its room in a queue until it is dropped.
struct Queued {
    content: Box<[u8]>,
    _room: OwnedSemaphorePermit,
}

impl AsRef<[u8]> for Queued {
    fn as_ref(&self) -> &[u8] {
        &self.content
    }
}

/// The queue from the shared socket to the session of one program.
struct SendQueue {
    sender: mpsc::Sender<Bytes>,
    room: Arc<Semaphore>,
    /// The target of the session, once it has one.
    target: Arc<OnceLock<Target>>,
    /// The time from which a datagram has that target checked again.
    check_at: Instant,
}

impl SendQueue {
    fn new() -> (Self, mpsc::Receiver<Bytes>) {
        let (sender, receiver) = mpsc::channel(SEND_QUEUE_BYTES / DATAGRAM_OVERHEAD_BYTES);
        (
            Self {
                sender,
                room: Arc::new(Semaphore::new(SEND_QUEUE_BYTES)),
                target: Arc::default(),
                check_at: Instant::now() + INSTANCE_CHECK_INTERVAL,
            },
            receiver,
        )
    }

    /// Whether the session may take another datagram. Dropping the queue ends it.
    fn is_usable(&mut self, is_outdated: impl Fn(&Target) -> bool) -> bool {
        let now = Instant::now();
        if now >= self.check_at {
            if self.target.get().is_some_and(is_outdated) {
                return false;
            }
            self.check_at = now + INSTANCE_CHECK_INTERVAL;
        }
        !self.sender.is_closed()
    }

    /// Queues a datagram, or drops it if the queue is full.
    fn push(&self, datagram: &[u8]) {
        let size = u32::try_from(datagram.len() + DATAGRAM_OVERHEAD_BYTES).unwrap_or(u32::MAX);
        if let Ok(_room) = self.room.clone().try_acquire_many_owned(size) {
            // Fails only if the session has just ended.
            let _ = self.sender.try_send(Bytes::from_owner(Queued {
                content: datagram.into(),
                _room,
            }));
        }
    }
}

impl AcceptLoop {
    /// Serves the programs that send to a virtual address.
    pub(super) async fn run_udp(self, socket: UdpSocket) {
        let this = Arc::new(self);
        let socket = Arc::new(socket);
        let mut sessions: HashMap<SocketAddr, SendQueue> = HashMap::new();
        let (mut buffer, mut sweep_at) = (vec![0; MAX_DATAGRAM_BYTES], MIN_SWEEP_SESSIONS);
        loop {
            let (len, program) = match socket.recv_from(&mut buffer).await {
                Ok(received) => received,
                Err(error) => {
                    tracing::warn!(%error, "cannot receive a datagram for another datacenter");
                    sleep(ACCEPT_RETRY_DELAY).await;
                    continue;
                }
            };

            let datagram = buffer.get(..len).unwrap_or_default();
            if let Some(session) = sessions.get_mut(&program)
                && session.is_usable(|target| this.is_outdated(target))
            {
                session.push(datagram);
                continue;
            }

            if sessions.len() >= sweep_at {
                sessions.retain(|_, session| !session.sender.is_closed());
                sweep_at = (2 * sessions.len()).max(MIN_SWEEP_SESSIONS);
            }

            let (session, queue) = SendQueue::new();
            session.push(datagram);
            let local = Local::Program {
                socket: socket.clone(),
                at: program,
                queue,
            };
            this.clone().spawn_session(local, session.target.clone());
            sessions.insert(program, session);
        }
    }

    /// Whether a new session would get another service or selector, since the rules have changed.
    fn is_outdated(&self, target: &Target) -> bool {
        let Some(Ok(now)) = self.inner.destination(&self.host, self.port, true) else {
            return true;
        };
        now.service != target.service || now.selector != target.selector
    }

    fn spawn_session(self: Arc<Self>, local: Local, chosen: Arc<OnceLock<Target>>) {
        let end = self.inner.stop.child_token();
        let place = self.inner.sessions.admit(
            self.host.clone(),
            MAX_FLOWS_PER_HOST,
            MAX_FLOWS,
            end.clone(),
        );
        let tasks = self.inner.tasks.clone();
        tasks.spawn(async move {
            self.session(local, &chosen, &end).await;
            drop(place);
        });
    }

    async fn session(&self, local: Local, chosen: &OnceLock<Target>, end: &CancellationToken) {
        let Local::Program { at, .. } = &local else {
            return;
        };
        let target = self.target(Some(*at), true, Instant::now());
        let Some(Some((channel, target))) = end.run_until_cancelled(target).await else {
            return;
        };
        let target = chosen.get_or_init(|| target);
        let first = Frame::Open(FlowId(rand::random()), target.clone(), Position::default());
        let stream = TunnelStream::open(&channel, &self.host.datacenter, &target.service, &first);
        self.metrics.begin();
        let exchange = exchange(stream, local, &self.metrics, || self.is_outdated(target));
        let ended = end
            .run_until_cancelled(exchange)
            .await
            .unwrap_or(Outcome::Regular);
        tracing::debug!(host = %self.host, port = self.port, ?ended, "UDP session ended");
        self.metrics.end(&ended);
    }
}
