//! Handshakes of encrypted connections, and their queries in flight.
#![allow(clippy::disallowed_methods, reason = "owns connections and their time")]

mod https;
mod quic;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use causeway_certs::material::Material;
use causeway_certs::tls_config::dns_server;
use hickory_net::xfer::Protocol;
pub(crate) use https::serve as serve_https;
pub(crate) use quic::{accept as accept_quic, listen as listen_quic};
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;

use crate::server::shared::Shared;
use crate::server::tcp::WRITE_TIMEOUT;
use crate::server::tcp::connections::{Slot, serve_connection};

/// Timeout of a handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);

/// ALPN protocols of DNS over TLS. RFC 7858 defines none; clients that send one send this.
pub(crate) const TLS_ALPN: &[&[u8]] = &[b"dot"];
/// ALPN protocols of DNS over HTTPS.
pub(crate) const HTTPS_ALPN: &[&[u8]] = &[b"h2", b"http/1.1"];

/// Creates an acceptor that uses the current certificate for each handshake.
pub(crate) fn acceptor(material: &Arc<Material>, protocols: &[&[u8]]) -> TlsAcceptor {
    TlsAcceptor::from(dns_server(material, protocols))
}

/// Performs the handshake of a connection; `None`: it failed or timed out.
pub(crate) async fn handshake(
    acceptor: &TlsAcceptor,
    stream: TcpStream,
) -> Option<TlsStream<TcpStream>> {
    match timeout(HANDSHAKE_TIMEOUT, acceptor.accept(stream)).await {
        Ok(Ok(stream)) => Some(stream),
        Ok(Err(error)) => {
            tracing::debug!(%error, "TLS handshake of a DNS client failed");
            None
        }
        Err(_) => None,
    }
}

/// Serves a connection of DNS over TLS.
pub(crate) async fn serve_tls(
    stream: TlsStream<TcpStream>,
    from: SocketAddr,
    shared: &Shared,
    slot: &Slot,
) {
    let (reader, mut writer) = tokio::io::split(stream);
    serve_connection(reader, &mut writer, from, shared, slot, Protocol::Tls).await;
    // Tells the client that the data is complete (RFC 8446, section 6.1).
    let _ = timeout(WRITE_TIMEOUT, writer.shutdown()).await;
}

/// Queries in flight on a connection that multiplexes them.
struct Traffic {
    slot: Slot,
    in_flight: watch::Sender<usize>,
}

impl Traffic {
    fn new(slot: Slot) -> Arc<Self> {
        Arc::new(Self {
            slot,
            in_flight: watch::Sender::new(0),
        })
    }

    /// Counts a query as in flight until the guard is dropped.
    fn begin(self: &Arc<Self>) -> InFlight {
        self.in_flight.send_modify(|count| {
            *count += 1;
            self.slot.set_busy(true);
        });
        InFlight(self.clone())
    }

    /// Returns after the idle timeout without queries in flight.
    async fn idle(&self) {
        let mut in_flight = self.in_flight.subscribe();
        while in_flight.wait_for(|count| *count == 0).await.is_ok() {
            if timeout(self.slot.idle, in_flight.changed()).await.is_err() {
                return;
            }
        }
    }
}

/// Guard of a query in flight.
struct InFlight(Arc<Traffic>);

impl Drop for InFlight {
    fn drop(&mut self) {
        self.0.in_flight.send_modify(|count| {
            *count -= 1;
            if *count == 0 {
                self.0.slot.set_busy(false);
            }
        });
    }
}
