//! Client side of TCP: state exchanges, probes that failed over UDP, and keyring operations.
#![allow(
    clippy::disallowed_methods,
    reason = "owns sockets and reads the clock"
)]

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::oneshot;
use tokio::time::timeout;

use super::{Command, Link};
use crate::envelope::{OVERHEAD, OpenError};
use crate::keyring::{KeyringError, Ring};
use crate::wire::{Claim, Frame, MAX_FRAME_BYTES};

/// Longest lifetime of a connection.
pub(super) const CONNECTION_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for the holder of a name to prove that it is alive.
const NAME_HOLDER_TIMEOUT: Duration = Duration::from_secs(1);
/// First byte of a refusal in place of an envelope; an error code follows. It is not authenticated
/// and only serves as an explanation.
pub(super) const REFUSED: u8 = 0xC2;

/// Reason of a failed exchange. Users see the texts.
#[derive(Debug, thiserror::Error)]
pub(super) enum ExchangeError {
    #[error("dial tcp {0}: connect: {1}")]
    Connect(SocketAddr, String),
    #[error("dial tcp {0}: connect: connection refused")]
    NobodyListens(SocketAddr),
    #[error("dial tcp {0}: i/o timeout")]
    Timeout(SocketAddr),
    #[error("{0} closed the connection: {1}")]
    Io(SocketAddr, io::Error),
    #[error("{0}")]
    Open(#[from] OpenError),
    #[error("{0} does not speak Causeway's gossip: {1}")]
    Foreign(SocketAddr, String),
    #[error("{0}")]
    Refused(String),
    #[error("node name {0} is already used by {1}; choose another node_name")]
    Taken(String, SocketAddr),
    #[error("gossip has stopped: the agent is shutting down")]
    Stopped,
}

/// The node that answered an exchange.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Responder {
    /// The address that it advertises.
    pub(super) addr: SocketAddr,
    /// Whether it is this node.
    pub(super) is_own: bool,
}

fn explain(to: SocketAddr, error: &io::Error) -> ExchangeError {
    match error.kind() {
        io::ErrorKind::ConnectionRefused => ExchangeError::NobodyListens(to),
        io::ErrorKind::NetworkUnreachable => {
            ExchangeError::Connect(to, "network is unreachable".to_owned())
        }
        io::ErrorKind::HostUnreachable => ExchangeError::Connect(to, "no route to host".to_owned()),
        _ => ExchangeError::Connect(to, error.to_string()),
    }
}

pub(super) async fn write_frame(
    stream: &mut (impl AsyncWrite + Unpin),
    link: &Link,
    frame: &Frame,
) -> io::Result<()> {
    let body = link
        .seal(&frame.encode())
        .ok_or_else(|| io::Error::other("no random numbers"))?;
    let len = u32::try_from(body.len())
        .ok()
        .filter(|n| *n as usize <= MAX_FRAME_BYTES + OVERHEAD);
    let len = len.ok_or_else(|| io::Error::other("the state is too large for one message"))?;
    stream.write_all(&len.to_be_bytes()).await?;
    stream.write_all(&body).await?;
    stream.flush().await
}

/// Reads one envelope. The length is checked first, and memory grows only with the bytes received.
pub(super) async fn read_envelope(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<Vec<u8>> {
    let mut len = [0; 4];
    stream.read_exact(&mut len).await?;
    let len = u32::from_be_bytes(len) as usize;
    if len == 0 || len > MAX_FRAME_BYTES + OVERHEAD {
        return Err(io::Error::new(
            io::ErrorKind::InvalidData,
            format!("a message of {len} bytes"),
        ));
    }
    let mut body = Vec::with_capacity(len.min(16 << 10));
    stream.take(len as u64).read_to_end(&mut body).await?;
    if body.len() < len {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    Ok(body)
}

async fn read_answer(
    stream: &mut TcpStream,
    link: &Link,
    peer: SocketAddr,
) -> Result<Frame, ExchangeError> {
    let body = read_envelope(stream)
        .await
        .map_err(|e| ExchangeError::Io(peer, e))?;
    if let [REFUSED, code] = body[..] {
        return Err(OpenError::from_code(code)
            .unwrap_or(OpenError::Malformed)
            .into());
    }
    let plain = link.envelope.open(&body)?;
    Frame::decode(&plain).map_err(|e| ExchangeError::Foreign(peer, e.to_string()))
}

async fn call(link: &Link, to: SocketAddr, frame: &Frame) -> Result<Frame, ExchangeError> {
    let mut stream = TcpStream::connect(to).await.map_err(|e| explain(to, &e))?;
    let _ = stream.set_nodelay(true);
    write_frame(&mut stream, link, frame)
        .await
        .map_err(|e| ExchangeError::Io(to, e))?;
    read_answer(&mut stream, link, to).await
}

/// One request with a timeout.
async fn call_within(
    link: &Link,
    to: SocketAddr,
    frame: &Frame,
    deadline: Duration,
) -> Result<Frame, ExchangeError> {
    timeout(deadline, call(link, to, frame))
        .await
        .unwrap_or(Err(ExchangeError::Timeout(to)))
}

/// Exchanges the whole state with a node until both have the other's current identity.
pub(super) async fn exchange(
    link: &Link,
    to: SocketAddr,
    deadline: Duration,
) -> Result<Responder, ExchangeError> {
    let mut addr = to;
    // Another round is needed only if the other side had this node as failed, or knew a later
    // generation of it.
    for _ in 0..3 {
        let (tx, rx) = oneshot::channel();
        link.send(Command::State(tx)).await;
        let state = rx.await.map_err(|_| ExchangeError::Stopped)?;
        let sent = state.from.clone();
        match call_within(
            link,
            to,
            &Frame::State(state),
            deadline.min(CONNECTION_TIMEOUT),
        )
        .await?
        {
            Frame::State(theirs) if theirs.from == sent => {
                return Ok(Responder {
                    addr: sent.addr,
                    is_own: true,
                });
            }
            Frame::State(theirs) => {
                addr = theirs.from.addr;
                let (tx, rx) = oneshot::channel();
                link.send(Command::Merge(theirs, tx)).await;
                if rx.await.map_err(|_| ExchangeError::Stopped)? == sent {
                    break;
                }
            }
            Frame::Taken(claim) => {
                let name = claim.id.name.to_string();
                let addr = claim.id.addr;
                link.send(Command::Dispute(claim)).await;
                return Err(ExchangeError::Taken(name, addr));
            }
            Frame::Refused(reason) => return Err(ExchangeError::Refused(reason)),
            _ => {
                return Err(ExchangeError::Foreign(
                    to,
                    "an answer to another question".to_owned(),
                ));
            }
        }
    }
    Ok(Responder {
        addr,
        is_own: false,
    })
}

/// Sends a keyring operation to one member.
pub(super) async fn operation(
    link: &Link,
    to: SocketAddr,
    frame: &Frame,
) -> Result<Result<Ring, KeyringError>, ExchangeError> {
    match call(link, to, frame).await? {
        Frame::Keys(ring) => Ok(Ok(ring)),
        Frame::KeyringRefusal(reason) => Ok(Err(reason)),
        Frame::Refused(reason) => Err(ExchangeError::Refused(reason)),
        _ => Err(ExchangeError::Foreign(
            to,
            "an answer to another question".to_owned(),
        )),
    }
}

/// Sends a packet over TCP and passes the responses to the machine.
pub(super) async fn packet(link: &Link, to: SocketAddr, packet: Vec<u8>) {
    match call_within(link, to, &Frame::Packets(vec![packet]), CONNECTION_TIMEOUT).await {
        Ok(Frame::Packets(answers)) => link.send(Command::Packets(answers, None)).await,
        Ok(_) => {}
        Err(ExchangeError::NobodyListens(_)) => link.send(Command::Refused(to)).await,
        Err(error) => tracing::debug!(%to, %error, "probe by TCP"),
    }
}

/// Asks for the node of this name at its address. `None`: it is not alive there.
pub(super) async fn who_is(link: &Link, name: &str, at: SocketAddr) -> Option<Claim> {
    match call_within(link, at, &Frame::WhoIs, NAME_HOLDER_TIMEOUT).await {
        Ok(Frame::IAm(claim)) if *claim.id.name == *name => Some(claim),
        _ => None,
    }
}
