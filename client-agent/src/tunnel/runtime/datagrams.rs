//! UDP: each socket of a program has a session with one instance, whose datagrams travel on a
//! separate stream. Datagrams may be lost, but are never duplicated.

use std::collections::HashMap;
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use tokio::net::UdpSocket;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::sync::CancellationToken;

use super::accept_loop::AcceptLoop;
use super::metrics::Metrics;
use super::outcome::Outcome;
use super::tunnel_stream::{ChannelError, TunnelStream};
use super::{ACCEPT_RETRY_DELAY, MAX_FLOWS, MAX_FLOWS_PER_HOST};
use crate::tunnel::frame::{FlowId, Frame, HEADER_BYTES, Position, Target};

/// Idle timeout of a session, as in a NAT (RFC 4787, section 4.3).
const SESSION_IDLE_TIMEOUT: Duration = Duration::from_secs(300);
/// Capacity of a program's send queue, in bytes. It stands in for the receive buffer of a socket.
const SEND_QUEUE_BYTES: usize = 1 << 20;
/// The bytes that a queued datagram counts for besides its content.
const DATAGRAM_OVERHEAD_BYTES: usize = 256;
/// Minimum time between two checks whether a session's instance is still selected.
const INSTANCE_CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// Timeout for the other side to explain why it stopped reading.
const CLOSE_REASON_TIMEOUT: Duration = Duration::from_millis(500);
/// Largest datagram over IPv4.
const MAX_DATAGRAM_BYTES: usize = 65_507;
/// Number of sessions at which ended ones are removed. Afterwards it is twice the number of those
/// left, if that is more.
const MIN_SWEEP_SESSIONS: usize = 64;

/// The local side of a session: the program or the service.
pub(super) enum Local {
    /// A program, which shares the socket with others.
    Program {
        socket: Arc<UdpSocket>,
        at: SocketAddr,
        queue: mpsc::Receiver<Bytes>,
    },
    /// An instance to which the socket is connected.
    Service(UdpSocket),
}

impl Local {
    /// The next datagram; `None`: the socket failed or closed. Cancel safe.
    async fn next(&mut self) -> Option<Bytes> {
        match self {
            Self::Program { queue, .. } => queue.recv().await,
            Self::Service(socket) => loop {
                if socket.readable().await.is_err() {
                    return None;
                }
                // Allocated only while there is something to read, since thousands of sessions are
                // idle.
                let mut buffer = BytesMut::with_capacity(MAX_DATAGRAM_BYTES);
                match socket.try_recv_buf(&mut buffer) {
                    Ok(_) => return Some(Bytes::copy_from_slice(&buffer)),
                    Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                    // The service does not listen. The error comes once for each datagram sent.
                    Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => {}
                    Err(error) => {
                        tracing::debug!(%error, "the UDP socket to a service failed");
                        return None;
                    }
                }
            },
        }
    }

    /// Delivers a datagram. If the socket cannot take it now, it is lost, as on any network.
    async fn deliver(&self, datagram: &Bytes) {
        let _ = match self {
            Self::Program { socket, at, .. } => socket.send_to(datagram, at).await,
            Self::Service(socket) => socket.send(datagram).await,
        };
    }
}

/// Forwards datagrams in both directions until the session is idle for [`SESSION_IDLE_TIMEOUT`],
/// its channel is lost, or `is_gone` says that its instance is no longer selected. The program's
/// next datagram then starts another session.
pub(super) async fn exchange(
    tunnel_stream: TunnelStream,
    mut local: Local,
    metrics: &Metrics,
    is_gone: impl Fn() -> bool,
) -> Outcome {
    let TunnelStream { out, mut incoming } = tunnel_stream;
    let mut idle_at = Instant::now() + SESSION_IDLE_TIMEOUT;
    let mut check_at = Instant::now() + INSTANCE_CHECK_INTERVAL;
    // Once the other end has answered, its end of the session is regular, whichever side times out
    // first.
    let mut answered = matches!(local, Local::Service(_));
    let mut can_send = true;
    loop {
        // A datagram is read only when there is room for it, so that a burst waits in the socket.
        let outgoing = async { Some((out.reserve().await.ok()?, local.next().await)) };
        tokio::select! {
            outgoing = outgoing, if can_send => match outgoing {
                Some((permit, Some(datagram))) => {
                    let mut bytes = BytesMut::with_capacity(datagram.len() + HEADER_BYTES);
                    metrics.sent(datagram.len());
                    Frame::Datagram(datagram).encode(&mut bytes);
                    permit.send(bytes.freeze());
                }
                Some((_, None)) => return Outcome::Regular,
                None => {
                    can_send = false;
                    idle_at = Instant::now() + CLOSE_REASON_TIMEOUT;
                }
            },
            frame = incoming.next() => match frame {
                Ok(Frame::Datagram(datagram)) => {
                    answered = true;
                    metrics.received(datagram.len());
                    if Instant::now() >= check_at {
                        if is_gone() {
                            return Outcome::Regular;
                        }
                        check_at = Instant::now() + INSTANCE_CHECK_INTERVAL;
                    }
                    local.deliver(&datagram).await;
                }
                Ok(Frame::Refuse(refusal, text)) => return Outcome::Refused(refusal, text),
                Ok(_) => {
                    answered = true;
                    continue;
                }
                Err(ChannelError::Broken(_)) if answered => return Outcome::Regular,
                Err(error) => return Outcome::unconnected(Some(error)),
            },
            () = sleep_until(idle_at) => return match can_send {
                true => Outcome::Regular,
                false => Outcome::Lost("the gateway stopped reading".to_owned()),
            },
        }
        if can_send {
            idle_at = Instant::now() + SESSION_IDLE_TIMEOUT;
        }
    }
}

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
        let Some(Ok((service, selector))) = self.inner.destination(&self.host, self.port, true)
        else {
            return true;
        };
        *service != *target.service || selector.as_ref() != target.selector.as_deref()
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
        let tunnel_stream =
            TunnelStream::open(&channel, &self.host.datacenter, &target.service, &first);
        self.metrics.begin();
        let exchange = exchange(tunnel_stream, local, &self.metrics, || {
            self.is_outdated(target)
        });
        let ended = end
            .run_until_cancelled(exchange)
            .await
            .unwrap_or(Outcome::Regular);
        tracing::debug!(host = %self.host, port = self.port, ?ended, "UDP session ended");
        self.metrics.end(&ended);
    }
}

#[cfg(test)]
mod tests {
    use super::super::metrics::Side;
    use super::super::tunnel_stream::{Incoming, outgoing};
    use super::*;
    use crate::tunnel::host::{Host, Kind};

    #[tokio::test(start_paused = true)]
    async fn a_session_lives_for_five_minutes_without_a_datagram() {
        let socket = Arc::new(UdpSocket::bind("127.0.0.1:0").await.unwrap());
        let at = socket.local_addr().unwrap();
        let ((program, queue), (out, mut sent), (_answers, body)) =
            (mpsc::channel(1), mpsc::channel(1), outgoing());
        let tunnel_stream = TunnelStream {
            out,
            incoming: Incoming::from_body(body),
        };
        let session = tokio::spawn(async move {
            let metrics = Metrics::new(Side::Caller, &Host::new("dc2", Kind::Service, "log"));
            exchange(
                tunnel_stream,
                Local::Program { socket, at, queue },
                &metrics,
                || false,
            )
            .await
        });
        for _ in 0..2 {
            program.send(Bytes::from_static(b"a line")).await.unwrap();
            assert!(sent.recv().await.is_some());
            sleep(SESSION_IDLE_TIMEOUT - Duration::from_secs(1)).await;
        }
        assert!(!session.is_finished());
        sleep(Duration::from_secs(2)).await;
        assert_eq!(session.await.unwrap(), Outcome::Regular);
    }
}
