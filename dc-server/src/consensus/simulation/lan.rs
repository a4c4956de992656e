//! The network between the simulated servers. Each call and each message of a stream has a latency.
//! Each direction can be cut by itself. Lost messages are retransmitted with exponential backoff,
//! as in TCP, so a message may arrive long after its path healed. A connection that is silent for
//! too long is closed, with everything in flight.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use causeway_proto::channel::{Channel, Request, Response, TransportError};
use http_body::Frame;
use http_body_util::{BodyExt as _, StreamBody};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;
use tonic::body::Body;

use super::runtime::{Process, between};

/// Messages of a stream that may be in flight.
const MAX_IN_FLIGHT: usize = 64;

/// First retransmission timeout (Linux: `TCP_RTO_MIN`); it doubles each time.
pub(super) const RETRANSMIT_TIMEOUT: Duration = Duration::from_millis(200);
/// Timeout after which the servers close a connection that does not answer pings.
const PING_TIMEOUT: Duration = Duration::from_secs(3);

/// A server that accepts calls.
#[derive(Clone)]
pub(super) struct Listener {
    pub(super) process: Arc<Process>,
    pub(super) channel: Channel,
}

#[derive(Default)]
struct State {
    listeners: BTreeMap<usize, Listener>,
    /// Cut paths, as sender and receiver.
    cut: BTreeSet<(usize, usize)>,
}

/// The simulated network.
#[derive(Default)]
pub(super) struct Lan(Mutex<State>);

/// The connection was closed.
struct Reset;

/// The address of a server.
pub(super) fn address(i: usize) -> SocketAddr {
    SocketAddr::from(([10, 0, 0, u8::try_from(i + 1).unwrap_or(u8::MAX)], 8300))
}

fn server(address: SocketAddr) -> usize {
    match address.ip() {
        std::net::IpAddr::V4(ip) => usize::from(ip.octets()[3]).saturating_sub(1),
        std::net::IpAddr::V6(_) => usize::MAX,
    }
}

enum Message {
    Frame(Instant, Frame<Bytes>),
    End,
}

impl Lan {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }

    /// Starts or stops accepting calls for a server.
    pub(super) fn listen(&self, i: usize, listener: Option<Listener>) {
        let mut state = self.state();
        match listener {
            Some(listener) => state.listeners.insert(i, listener),
            None => state.listeners.remove(&i),
        };
    }

    pub(super) fn cut(&self, directions: impl IntoIterator<Item = (usize, usize)>) {
        self.state().cut.extend(directions);
    }

    pub(super) fn heal(&self, directions: impl IntoIterator<Item = (usize, usize)>) {
        let mut state = self.state();
        for direction in directions {
            state.cut.remove(&direction);
        }
    }

    /// Returns once a message has got through.
    async fn pass(&self, from: usize, to: usize) -> Result<(), Reset> {
        let began = Instant::now();
        let mut delay = RETRANSMIT_TIMEOUT;
        while self.state().cut.contains(&(from, to)) {
            if began.elapsed() >= PING_TIMEOUT {
                return Err(Reset);
            }
            tokio::time::sleep(delay).await;
            delay *= 2;
        }
        Ok(())
    }

    async fn cross(&self, from: usize, to: usize) -> Result<(), Reset> {
        tokio::time::sleep(Duration::from_micros(between(100, 3_000))).await;
        self.pass(from, to).await
    }

    /// Carries a stream's messages, in order. They are read in the sender's process.
    fn carry(
        self: &Arc<Self>,
        from: usize,
        to: usize,
        process: &Arc<Process>,
        mut body: Body,
    ) -> Body {
        let (messages, arriving) = mpsc::channel(MAX_IN_FLIGHT);
        process.spawn(async move {
            while let Some(Ok(frame)) = body.frame().await {
                let due = Instant::now() + Duration::from_micros(between(100, 3_000));
                if messages.send(Message::Frame(due, frame)).await.is_err() {
                    return;
                }
            }
            let _ = messages.send(Message::End).await;
        });

        let lan = Arc::clone(self);
        let frames = futures::stream::unfold(Some(arriving), move |arriving| {
            let lan = Arc::clone(&lan);
            async move {
                let mut arriving = arriving?;
                let message = arriving.recv().await;
                if let Some(Message::Frame(due, _)) = &message {
                    tokio::time::sleep_until(*due).await;
                }
                match (lan.pass(from, to).await, message) {
                    (Ok(()), Some(Message::Frame(_, frame))) => Some((Ok(frame), Some(arriving))),
                    (Ok(()), Some(Message::End)) => None,
                    (Err(Reset), _) | (_, None) => {
                        Some((Err(std::io::Error::other("connection reset")), None))
                    }
                }
            }
        });
        Body::new(StreamBody::new(Box::pin(frames)))
    }

    /// The channel from one server to the server at this address.
    pub(super) fn channel(
        self: &Arc<Self>,
        from: usize,
        process: &Arc<Process>,
        to: SocketAddr,
    ) -> Channel {
        let lan = Arc::clone(self);
        let process = Arc::clone(process);
        let to = server(to);
        Channel::from_fn(move |request| {
            let lan = Arc::clone(&lan);
            let process = Arc::clone(&process);
            async move { lan.call(from, process, to, request).await }
        })
    }

    async fn call(
        self: Arc<Self>,
        from: usize,
        process: Arc<Process>,
        to: usize,
        request: Request,
    ) -> Result<Response, TransportError> {
        let reset = |Reset| TransportError::in_flight("connection reset");
        self.cross(from, to).await.map_err(reset)?;
        let listener = self.state().listeners.get(&to).cloned();
        let Some(listener) = listener else {
            self.cross(to, from).await.map_err(reset)?;
            return Err(TransportError::unsent("connection refused"));
        };
        let (head, body) = request.into_parts();
        let request = Request::from_parts(head, self.carry(from, to, &process, body));
        let (reply, answered) = oneshot::channel();
        let channel = listener.channel.clone();
        listener
            .process
            .spawn(async move { reply.send(channel.call(request).await) });

        let answer = answered.await;
        self.cross(to, from).await.map_err(reset)?;
        let response = answer.map_err(|_| reset(Reset))??;
        let (head, body) = response.into_parts();
        Ok(Response::from_parts(
            head,
            self.carry(to, from, &listener.process, body),
        ))
    }
}
