//! Carries the bytes of a TCP link in the binary messages of a WebSocket (RFC 6455).
//!
//! Proxies may end the TLS around the WebSocket. The mutual TLS of the link is inside it.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use futures::{SinkExt, StreamExt};
use http::{HeaderValue, StatusCode, header};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::client::IntoClientRequest;
use tokio_tungstenite::tungstenite::error::ProtocolError;
use tokio_tungstenite::tungstenite::protocol::{Role, WebSocketConfig};
use tokio_tungstenite::tungstenite::{Error, Message};

use super::address::Address;
use super::fault::{DialError, Fault};
use super::server_id::ServerId;
use super::sockets::ByteStream;

/// The header that names one of several gateways behind a reverse proxy.
pub(crate) const GATEWAY_HEADER: &str = "causeway-gateway";
/// The status for a request that does not ask for a WebSocket.
pub(crate) const NO_UPGRADE: StatusCode = StatusCode::UPGRADE_REQUIRED;
/// The status of a gateway that advertises no `wss://` address.
pub(crate) const NOT_ADVERTISED: StatusCode = StatusCode::NOT_IMPLEMENTED;
/// The largest message in either direction.
const MAX_MESSAGE_BYTES: usize = 64 << 10;

fn config() -> WebSocketConfig {
    WebSocketConfig::default()
        // The library clears this many bytes before each read.
        .read_buffer_size(16 << 10)
        .write_buffer_size(0)
        .max_write_buffer_size(4 * MAX_MESSAGE_BYTES)
        .max_message_size(Some(MAX_MESSAGE_BYTES))
        .max_frame_size(Some(MAX_MESSAGE_BYTES))
}

/// Does the outer TLS handshake and the upgrade, on a connection to the reverse proxy.
pub(crate) async fn connect(
    stream: TcpStream,
    address: &Address,
    tls: Arc<rustls::ClientConfig>,
    gateway: Option<ServerId>,
) -> Result<Box<dyn ByteStream>, DialError> {
    let name = address.server_name();
    let name = name.ok_or_else(|| DialError::new(Fault::Name, "the host is not valid for TLS"))?;
    let stream = TlsConnector::from(tls).connect(name.clone(), stream).await;
    let stream = stream.map_err(|error| DialError::of_outer_handshake(error, &name))?;

    let mut request = address
        .to_string()
        .into_client_request()
        .map_err(DialError::other)?;
    let agent = HeaderValue::from_static(concat!("causeway/", env!("CARGO_PKG_VERSION")));
    request.headers_mut().insert(header::USER_AGENT, agent);
    if let Some(value) = gateway.and_then(|id| id.to_string().parse().ok()) {
        request.headers_mut().insert(GATEWAY_HEADER, value);
    }
    let stream: Box<dyn ByteStream> = Box::new(stream);
    match tokio_tungstenite::client_async_with_config(request, stream, Some(config())).await {
        Ok((socket, _)) => Ok(Messages::boxed(socket)),
        Err(Error::Http(response)) => Err(refusal(response.status())),
        Err(error) => Err(DialError::new(
            Fault::Interrupted,
            format!("the request for a WebSocket was cut off ({error})"),
        )),
    }
}

fn refusal(status: StatusCode) -> DialError {
    let (fault, text) = match status.as_u16() {
        _ if status == NO_UPGRADE => (
            Fault::Upgrade,
            "a proxy removes the header Upgrade, so no WebSocket opens",
        ),
        _ if status == NOT_ADVERTISED => (
            Fault::Protocol,
            "the gateway has no wss:// address in gateway.advertise",
        ),
        429 => (
            Fault::BeyondProxy,
            "a proxy or the gateway has too many requests from this address",
        ),
        408 | 500.. => (
            Fault::BeyondProxy,
            "a proxy answers, but cannot reach a gateway",
        ),
        404 => (
            Fault::Upgrade,
            "the reverse proxy passes this path to no gateway",
        ),
        _ => (Fault::Upgrade, "a proxy refuses the WebSocket"),
    };
    DialError::new(fault, format!("{text} ({})", status.as_u16()))
}

/// Answers the request for an upgrade, which the stream has yet to deliver. An invalid request gets
/// no response, so the caller keeps the stream to refuse it.
pub(crate) async fn accept(stream: &mut Box<dyn ByteStream>) -> io::Result<()> {
    // The library refuses bytes that follow the request, so none is lost with its buffer.
    let socket = tokio_tungstenite::accept_async_with_config(stream, Some(config())).await;
    socket.map(drop).map_err(io_error)
}

/// The messages that follow a successful [`accept`].
pub(crate) async fn accepted(stream: Box<dyn ByteStream>) -> Box<dyn ByteStream> {
    Messages::boxed(WebSocketStream::from_raw_socket(stream, Role::Server, Some(config())).await)
}

fn io_error(error: Error) -> io::Error {
    match error {
        Error::Io(error) => error,
        Error::Protocol(ProtocolError::ResetWithoutClosingHandshake) => {
            io::ErrorKind::UnexpectedEof.into()
        }
        other => io::Error::other(other),
    }
}

/// A WebSocket as a stream of bytes.
struct Messages {
    socket: WebSocketStream<Box<dyn ByteStream>>,
    unread: Bytes,
}

impl Messages {
    fn boxed(socket: WebSocketStream<Box<dyn ByteStream>>) -> Box<dyn ByteStream> {
        Box::new(Self {
            socket,
            unread: Bytes::new(),
        })
    }
}

impl AsyncRead for Messages {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        while self.unread.is_empty() {
            match ready!(self.socket.poll_next_unpin(cx))
                .transpose()
                .map_err(io_error)?
            {
                Some(Message::Binary(bytes)) => self.unread = bytes,
                // The library answers pings.
                Some(Message::Ping(_) | Message::Pong(_)) => {}
                Some(Message::Close(_)) | None => return Poll::Ready(Ok(())),
                Some(_) => return Poll::Ready(Err(io::Error::other("the WebSocket carries text"))),
            }
        }
        let length = self.unread.len().min(buf.remaining());
        buf.put_slice(&self.unread.split_to(length));
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Messages {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        ready!(self.socket.poll_ready_unpin(cx)).map_err(io_error)?;
        let part = buf.get(..MAX_MESSAGE_BYTES).unwrap_or(buf);
        let message = Message::Binary(Bytes::copy_from_slice(part));
        self.socket.start_send_unpin(message).map_err(io_error)?;
        Poll::Ready(Ok(part.len()))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.socket.poll_flush_unpin(cx).map_err(io_error)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.socket.poll_close_unpin(cx).map_err(io_error)
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    async fn pair(buffer: usize) -> (WebSocketStream<Box<dyn ByteStream>>, Box<dyn ByteStream>) {
        let (near, far) = tokio::io::duplex(buffer);
        let near: Box<dyn ByteStream> = Box::new(near);
        let client =
            tokio_tungstenite::client_async_with_config("wss://hub.test/", near, Some(config()));
        let mut far: Box<dyn ByteStream> = Box::new(far);
        let (client, upgrade) = tokio::join!(client, accept(&mut far));
        upgrade.unwrap();
        (client.unwrap().0, accepted(far).await)
    }

    #[tokio::test]
    async fn bytes_arrive_whole_however_they_are_divided() {
        for seed in 0..20 {
            let mut rng = StdRng::seed_from_u64(seed);
            let sent: Vec<u8> = (0..500_000).map(|_| rng.random()).collect();
            let (client, mut server) = pair(rng.random_range(300..100_000)).await;
            let mut client = Messages::boxed(client);
            let write = async {
                for part in sent.chunks(rng.random_range(100..300_000)) {
                    client.write_all(part).await.unwrap();
                }
                client.shutdown().await.unwrap();
            };
            let mut received = Vec::new();
            tokio::join!(write, server.read_to_end(&mut received))
                .1
                .unwrap();
            assert!(received == sent, "seed {seed}");
        }
    }

    #[tokio::test]
    async fn text_and_long_messages_end_the_stream() {
        for message in [
            Message::text("hello"),
            Message::binary(vec![0; MAX_MESSAGE_BYTES + 1]),
        ] {
            let (mut client, mut server) = pair(1 << 20).await;
            client.send(message).await.unwrap();
            assert!(server.read_u8().await.is_err());
        }
    }
}
