//! HTTP/2 ping checks (RFC 9113, section 6.7). The runner enforces the timeout.

use std::io;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

use super::Outcome;
use super::error::ConnectError;
use super::tls::Tls;
use crate::registry::Status;

const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
const SETTINGS: u8 = 4;
const PING: u8 = 6;
const GOAWAY: u8 = 7;
const ACK: u8 = 1;
const PING_PAYLOAD: &[u8; 8] = b"causeway";
/// Maximum number of frames before the answer. A server sends its settings and little else.
const MAX_FRAMES: usize = 32;
/// Maximum frame size, the default of HTTP/2.
const MAX_FRAME_BYTES: usize = 16_384;

/// Why a ping was not answered.
#[derive(Debug, thiserror::Error)]
enum PingError {
    #[error(transparent)]
    Connect(#[from] ConnectError),
    #[error(transparent)]
    Io(io::Error),
}

/// Passing if the ping is answered.
pub(super) async fn run(address: &str, tls: Option<(&Tls, bool)>, name: &str) -> Outcome {
    match connect_and_ping(address, tls, name).await {
        Ok(()) => Outcome::new(Status::Passing, "HTTP2 ping was successful"),
        Err(error) => Outcome::critical(format!("HTTP2 ping failed: {error}")),
    }
}

async fn connect_and_ping(
    address: &str,
    tls: Option<(&Tls, bool)>,
    name: &str,
) -> Result<(), PingError> {
    let tcp = super::address::connect(address)
        .await
        .map_err(|e| ConnectError::dial(address, e))?;
    match tls {
        None => ping(tcp).await.map_err(PingError::Io),
        Some((tls, skip_verify)) => {
            let name = tls.server_name(name, address).map_err(ConnectError::from)?;
            let io = tls
                .connector(skip_verify, true)
                .connect(name, tcp)
                .await
                .map_err(ConnectError::Handshake)?;
            ping(io).await.map_err(PingError::Io)
        }
    }
}

fn frame(kind: u8, flags: u8, payload: &[u8]) -> Vec<u8> {
    let length = u32::try_from(payload.len()).unwrap_or(0).to_be_bytes();
    let mut out = vec![length[1], length[2], length[3], kind, flags, 0, 0, 0, 0];
    out.extend_from_slice(payload);
    out
}

async fn ping(mut io: impl AsyncRead + AsyncWrite + Unpin) -> io::Result<()> {
    let mut hello = PREFACE.to_vec();
    hello.extend(frame(SETTINGS, 0, &[]));
    hello.extend(frame(PING, 0, PING_PAYLOAD));
    io.write_all(&hello).await?;
    io.flush().await?;

    for _ in 0..MAX_FRAMES {
        let mut head = [0; 9];
        io.read_exact(&mut head).await?;
        let [a, b, c, kind, flags, ..] = head;
        let length = usize::try_from(u32::from_be_bytes([0, a, b, c])).unwrap_or(usize::MAX);
        if length > MAX_FRAME_BYTES {
            return Err(io::Error::other("the answer is not HTTP/2"));
        }

        let mut payload = vec![0; length];
        io.read_exact(&mut payload).await?;
        match kind {
            PING if flags & ACK != 0 && payload == PING_PAYLOAD => return Ok(()),
            SETTINGS if flags & ACK == 0 => {
                io.write_all(&frame(SETTINGS, ACK, &[])).await?;
                io.flush().await?;
            }
            GOAWAY => return Err(io::Error::other("the server sent GOAWAY")),
            _ => {}
        }
    }
    Err(io::Error::other("the ping was not answered"))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::disallowed_methods, reason = "tests serve")]

    use std::convert::Infallible;

    use bytes::Bytes;
    use http_body_util::Full;
    use hyper_util::rt::{TokioExecutor, TokioIo};
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn a_server_of_http_2_and_others() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let server = async {
            let (stream, _) = listener.accept().await.unwrap();
            let service = hyper::service::service_fn(|_| async {
                Ok::<_, Infallible>(http::Response::new(Full::<Bytes>::default()))
            });
            let connection = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
            let _ = connection
                .serve_connection(TokioIo::new(stream), service)
                .await;
        };
        let (outcome, ()) = tokio::join!(run(&address, None, ""), server);
        assert_eq!(
            outcome,
            Outcome::new(Status::Passing, "HTTP2 ping was successful")
        );

        // An HTTP/1 server answers with text.
        let server = async {
            let (mut stream, _) = listener.accept().await.unwrap();
            stream
                .write_all(b"HTTP/1.1 400 Bad Request\r\n\r\n")
                .await
                .unwrap();
        };
        let (outcome, ()) = tokio::join!(run(&address, None, ""), server);
        assert_eq!(
            outcome,
            Outcome::critical("HTTP2 ping failed: the answer is not HTTP/2")
        );

        // Bound without listening. A closed listener may live on in a child of another test.
        let refuses = tokio::net::TcpSocket::new_v4().unwrap();
        refuses.bind(([127, 0, 0, 1], 0).into()).unwrap();
        let address = refuses.local_addr().unwrap().to_string();
        let outcome = run(&address, None, "").await;
        assert_eq!(
            outcome.output,
            format!("HTTP2 ping failed: dial tcp {address}: connect: connection refused")
        );
    }
}
