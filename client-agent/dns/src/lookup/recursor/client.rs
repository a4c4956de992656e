//! Sends queries to upstream resolvers.
#![allow(
    clippy::disallowed_methods,
    reason = "reads the clock, draws ids, opens sockets"
)]

mod encrypted;

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::{Duration, Instant};

pub use encrypted::Connections;
use hickory_proto::op::{Message, Query, ResponseCode};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, UdpSocket};
use tokio::time::timeout_at;

use super::{Dnssec, RecursorReply, classify, order, question};
use crate::config::Config;

/// Asks the recursors in order; `None`: none has answered.
pub async fn forward(
    config: &Config,
    connections: &Connections,
    query: &Query,
    payload: Option<u16>,
    dnssec: Dnssec,
    tcp: bool,
) -> Option<Message> {
    let recursors = order(config, &mut rand::rng());
    for recursor in recursors {
        let timeout = config
            .recursor_timeout
            .clamp(Duration::from_millis(1), Duration::from_secs(30));
        let deadline = Instant::now() + timeout;
        let request = question(rand::random(), query, payload, dnssec);
        let answer = async {
            if recursor.is_encrypted() {
                let answer = connections
                    .forward(&recursor, &request, timeout)
                    .await
                    .map_err(io::Error::other)?;
                let refused = matches!(
                    answer.metadata.response_code,
                    ResponseCode::ServFail | ResponseCode::Refused
                );
                return Ok((!refused && answer.queries == request.queries).then_some(answer));
            }
            exchange_unencrypted(recursor.addr, &request, tcp).await
        };

        match timeout_at(deadline.into(), answer).await {
            Ok(Ok(Some(answer))) => return Some(answer),
            Ok(Ok(None)) => {
                tracing::debug!(%recursor, "recursor refused the query; trying the next")
            }
            Ok(Err(error)) => {
                tracing::debug!(%recursor, %error, "recursor failed; trying the next")
            }
            Err(_) => tracing::debug!(%recursor, "recursor timed out; trying the next"),
        }
    }
    None
}

async fn exchange_unencrypted(
    recursor: SocketAddr,
    request: &Message,
    tcp: bool,
) -> io::Result<Option<Message>> {
    let bytes = request.to_vec().map_err(io::Error::other)?;
    if !tcp {
        // A new socket for each query: the system chooses a random port, and a connected socket
        // receives only from this recursor.
        let any: SocketAddr = if recursor.is_ipv4() {
            (Ipv4Addr::UNSPECIFIED, 0).into()
        } else {
            (Ipv6Addr::UNSPECIFIED, 0).into()
        };
        let socket = UdpSocket::bind(any).await?;
        socket.connect(recursor).await?;
        socket.send(&bytes).await?;
        let mut buffer = vec![0; usize::from(u16::MAX)];
        loop {
            let len = socket.recv(&mut buffer).await?;
            match classify(buffer.get(..len).unwrap_or_default(), request, false) {
                RecursorReply::Take(answer) => return Ok(Some(*answer)),
                RecursorReply::Next => return Ok(None),
                RecursorReply::Tcp => break,
                RecursorReply::Ignore => {}
            }
        }
    }

    let mut stream = TcpStream::connect(recursor).await?;
    let len = u16::try_from(bytes.len()).map_err(io::Error::other)?;
    stream
        .write_all(&[&len.to_be_bytes(), bytes.as_slice()].concat())
        .await?;
    let len = stream.read_u16().await?;
    let mut buffer = vec![0; usize::from(len)];
    stream.read_exact(&mut buffer).await?;
    match classify(&buffer, request, true) {
        RecursorReply::Take(answer) => Ok(Some(*answer)),
        RecursorReply::Next | RecursorReply::Tcp | RecursorReply::Ignore => Ok(None),
    }
}
