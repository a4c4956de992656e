//! Accepts connections of DNS over TCP, TLS and HTTPS.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use causeway_util::tasks::Tasks;
use hickory_net::xfer::Protocol;
use tokio::net::{TcpListener, TcpStream};
use tokio::time::sleep;
use tokio_rustls::TlsAcceptor;
use tokio_util::sync::CancellationToken;

use crate::encrypted::connections::{handshake, serve_https, serve_tls};
use crate::server::shared::Shared;
use crate::server::tcp::connections::{ConnectionLimit, Slot, serve_connection};

/// Delay after a failed accept, most likely at the limit of open files.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(50);

/// Protocol of a listener.
#[derive(Clone)]
pub(super) enum Transport {
    /// DNS over TCP, unencrypted.
    Clear,
    /// DNS over TLS.
    Tls(TlsAcceptor),
    /// DNS over HTTPS.
    Https(TlsAcceptor),
}

/// Accepts connections until `stop`.
pub(super) async fn accept(
    listener: TcpListener,
    transport: Transport,
    shared: Arc<Shared>,
    limit: Arc<ConnectionLimit>,
    tasks: Tasks,
    stop: CancellationToken,
) {
    loop {
        let accepted = tokio::select! {
            () = stop.cancelled() => return,
            accepted = causeway_rpc::serve::accept(&listener) => accepted,
        };
        match accepted {
            Ok((stream, from)) => {
                let clear = matches!(transport, Transport::Clear);
                if !clear && !shared.setup.load().config.encrypted.admits(from.ip()) {
                    continue;
                }
                if let Some(slot) = limit.admit(&shared, from.ip(), &stop) {
                    let transport = transport.clone();
                    let shared = shared.clone();
                    let own = tasks.clone();
                    tasks.spawn(async move {
                        let end = slot.end();
                        end.run_until_cancelled(serve(stream, transport, from, shared, slot, own))
                            .await;
                    });
                }
            }
            Err(error) => {
                tracing::debug!(%error, "cannot accept a DNS connection");
                let _ = stop.run_until_cancelled(sleep(ACCEPT_RETRY_DELAY)).await;
            }
        }
    }
}

/// Serves one connection, including its handshake.
async fn serve(
    mut stream: TcpStream,
    transport: Transport,
    from: SocketAddr,
    shared: Arc<Shared>,
    slot: Slot,
    tasks: Tasks,
) {
    let _ = stream.set_nodelay(true);
    match transport {
        Transport::Clear => {
            let (reader, writer) = stream.split();
            serve_connection(reader, writer, from, &shared, &slot, Protocol::Tcp).await;
        }
        Transport::Tls(acceptor) => {
            if let Some(stream) = Box::pin(handshake(&acceptor, stream)).await {
                Box::pin(serve_tls(stream, from, &shared, &slot)).await;
            }
        }
        Transport::Https(acceptor) => {
            if let Some(stream) = Box::pin(handshake(&acceptor, stream)).await {
                Box::pin(serve_https(stream, from, shared, slot, tasks)).await;
            }
        }
    }
}
