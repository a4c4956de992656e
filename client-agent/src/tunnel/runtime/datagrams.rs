//! UDP: each socket of a program has a session with one instance, whose datagrams travel on a
//! separate stream. Datagrams may be lost, but are never duplicated.

use std::collections::HashMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use tokio::net::UdpSocket;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, sleep_until};

use super::accept_loop::AcceptLoop;
use super::metrics::Metrics;
use super::outcome::Outcome;
use super::tunnel_stream::{ChannelError, TunnelStream};
use super::{ACCEPT_RETRY_DELAY, MAX_FLOWS, MAX_FLOWS_PER_HOST};
use crate::tunnel::frame::{FlowId, Frame, Position};

/// Idle timeout of a session, as in a NAT (RFC 4787, section 4.3).
const SESSION_IDLE_TIMEOUT: Duration = Duration::from_secs(300);
/// Capacity of a program's send queue, in datagrams.
const SEND_QUEUE_CAPACITY: usize = 64;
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

/// Forwards datagrams in both directions until the session is idle for [`SESSION_IDLE_TIMEOUT`] or
/// its channel is lost.
pub(super) async fn exchange(
    mut tunnel_stream: TunnelStream,
    mut local: Local,
    metrics: &Metrics,
) -> Outcome {
    let mut idle_at = Instant::now() + SESSION_IDLE_TIMEOUT;
    // Once the other end has answered, its end of the session is regular, whichever side times out
    // first.
    let mut answered = matches!(local, Local::Service(_));
    loop {
        tokio::select! {
            datagram = local.next() => {
                let Some(datagram) = datagram else { return Outcome::Regular };
                let mut bytes = BytesMut::with_capacity(datagram.len() + super::super::frame::HEADER_BYTES);
                metrics.sent(datagram.len());
                Frame::Datagram(datagram).encode(&mut bytes);
                // A full queue drops the datagram.
                if let Err(mpsc::error::TrySendError::Closed(_)) = tunnel_stream.out.try_send(bytes.freeze()) {
                    return Outcome::Lost("the gateway stopped reading".to_owned());
                }
            }
            frame = tunnel_stream.incoming.next() => match frame {
                Ok(Frame::Datagram(datagram)) => {
                    answered = true;
                    metrics.received(datagram.len());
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
            () = sleep_until(idle_at) => return Outcome::Regular,
        }
        idle_at = Instant::now() + SESSION_IDLE_TIMEOUT;
    }
}

impl AcceptLoop {
    /// Serves the programs that send to a virtual address.
    pub(super) async fn run_udp(self, socket: UdpSocket) {
        let this = Arc::new(self);
        let socket = Arc::new(socket);
        let mut sessions: HashMap<SocketAddr, mpsc::Sender<Bytes>> = HashMap::new();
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

            let mut datagram = Bytes::copy_from_slice(buffer.get(..len).unwrap_or_default());
            if let Some(session) = sessions.get(&program) {
                match session.try_send(datagram) {
                    Ok(()) | Err(mpsc::error::TrySendError::Full(_)) => continue,
                    Err(mpsc::error::TrySendError::Closed(back)) => datagram = back,
                }
            }

            if sessions.len() >= sweep_at {
                sessions.retain(|_, session| !session.is_closed());
                sweep_at = (2 * sessions.len()).max(MIN_SWEEP_SESSIONS);
            }

            let (session, queue) = mpsc::channel(SEND_QUEUE_CAPACITY);
            // The queue is empty, so this succeeds.
            let _ = session.try_send(datagram);
            if this.clone().spawn_session(Local::Program {
                socket: socket.clone(),
                at: program,
                queue,
            }) {
                sessions.insert(program, session);
            }
        }
    }

    /// Starts a session unless the limits are reached.
    fn spawn_session(self: Arc<Self>, local: Local) -> bool {
        let Some(place) =
            self.inner
                .flows
                .try_reserve(self.host.clone(), 1, MAX_FLOWS_PER_HOST, MAX_FLOWS)
        else {
            self.metrics.refuse(
                "limit",
                "too many connections are carried already".to_owned(),
            );
            return false;
        };
        let tasks = self.inner.tasks.clone();
        tasks.spawn(async move {
            let stop = self.inner.stop.clone();
            let _ = stop.run_until_cancelled(self.session(local)).await;
            drop(place);
        });
        true
    }

    async fn session(&self, local: Local) {
        let Local::Program { at, .. } = &local else {
            return;
        };
        let Some((channel, target)) = self.target(Some(*at), true) else {
            return;
        };
        let first = Frame::Open(FlowId(rand::random()), target.clone(), Position::default());
        let tunnel_stream = TunnelStream::open_with(
            &channel,
            &self.host.datacenter,
            &target.service,
            &first,
            SEND_QUEUE_CAPACITY,
        );
        self.metrics.begin();
        let ended = exchange(tunnel_stream, local, &self.metrics).await;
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
