//! One interface to QUIC and TCP connections.
#![allow(
    clippy::disallowed_methods,
    reason = "sends and receives on connections"
)]

use std::io;
use std::net::SocketAddr;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use quinn::{Connection, ConnectionError, ReadToEndError, RecvStream, SendStream, VarInt};
use rustls_pki_types::CertificateDer;

use super::fault::{DialError, Fault};
use super::simulated::{Action, MAX_DATAGRAM_BYTES, Simulated};
pub(crate) use super::tcp::connection::{Tcp, TcpPeer};
use super::{
    BULK_PRIORITY, CloseCode, DisconnectReason, End, GOSSIP_PRIORITY, ReadError, SendError,
    TransportKind, quic, tcp,
};
use crate::transport::path::relayed_path;

/// Code with which a stream is reset or stopped: the caller cancelled the call, or the callee
/// cannot continue.
const CANCELLED: VarInt = VarInt::from_u32(1);
/// Most bytes read from a QUIC stream at once.
const MAX_CHUNK_BYTES: usize = 256 << 10;

/// The connection under a link.
#[derive(Debug)]
pub(crate) enum Transport {
    Quic(Connection),
    Tcp(Box<Tcp>),
    #[cfg_attr(not(feature = "simulation"), allow(dead_code))]
    Simulated(Box<Simulated>),
}

/// Statistics of a QUIC connection.
#[derive(Debug, Default, Clone, Copy)]
pub(crate) struct Counts {
    pub(crate) sent_packets: u64,
    pub(crate) lost_packets: u64,
    pub(crate) congestion_events: u64,
    pub(crate) black_holes: u64,
    /// Congestion window, in bytes.
    pub(crate) cwnd: u64,
    /// Largest UDP payload of the path, in bytes.
    pub(crate) mtu: u64,
    /// Path challenges received: the peer saw our address change, perhaps by a NAT.
    pub(crate) proven_paths: u64,
}

/// Certificate chain of a QUIC peer.
pub(crate) fn chain(conn: &Connection) -> Vec<CertificateDer<'static>> {
    let identity = conn
        .peer_identity()
        .and_then(|any| any.downcast::<Vec<CertificateDer<'static>>>().ok());
    identity.map_or_else(Vec::new, |chain| *chain)
}

impl From<ConnectionError> for DisconnectReason {
    fn from(error: ConnectionError) -> Self {
        if let ConnectionError::ApplicationClosed(close) = &error {
            return Self::by_peer(close.error_code.into_inner());
        }
        let DialError { fault, text } = error.into();
        let end = match fault {
            Fault::Distrusted => End::Distrusted,
            Fault::Untimely => End::Untimely,
            _ => End::Gone,
        };
        Self { end, reason: text }
    }
}

impl Transport {
    pub(crate) fn kind(&self) -> TransportKind {
        match self {
            Self::Quic(_) => TransportKind::Quic,
            Self::Tcp(tcp) => tcp.kind,
            Self::Simulated(end) => end.kind,
        }
    }

    /// Neighbour that relays the link.
    pub(crate) fn via(&self) -> Option<&str> {
        match self {
            Self::Quic(_) => None,
            Self::Tcp(tcp) => tcp.via.as_deref(),
            Self::Simulated(end) => end.via.as_deref(),
        }
    }

    /// The connection's path, as in `GatewayStatus.path`.
    pub(crate) fn path(&self) -> String {
        match self.via() {
            Some(via) => relayed_path(via),
            None => self.kind().as_str().to_owned(),
        }
    }

    /// Peer address; for a relayed link that of the neighbour.
    pub(crate) fn remote(&self) -> SocketAddr {
        match self {
            Self::Quic(conn) => quic::lan::client(conn.remote_address()),
            Self::Tcp(tcp) => tcp.remote,
            Self::Simulated(end) => end.remote,
        }
    }

    /// The UDP port that we dialled. `None` if the peer dialled, as its port may be a NAT's, open
    /// to us alone; and for TCP, where the kernel detects a closed port.
    pub(crate) fn dialled_port(&self) -> Option<SocketAddr> {
        match self {
            Self::Quic(conn) if conn.side().is_client() => Some(conn.remote_address()),
            _ => None,
        }
    }

    /// Address that can be dialled again; `None`: the peer dialled, or there is a proxy or relay in
    /// between.
    pub(crate) fn dialled(&self) -> Option<SocketAddr> {
        match self {
            Self::Quic(_) => self.dialled_port(),
            Self::Tcp(tcp) => (tcp.dialled && tcp.kind == TransportKind::Tcp).then_some(tcp.remote),
            Self::Simulated(_) => None,
        }
    }

    /// Certificate chain of the peer.
    pub(crate) fn chain(&self) -> Vec<CertificateDer<'static>> {
        match self {
            Self::Quic(conn) => chain(conn),
            Self::Tcp(tcp) => tcp.chain.clone(),
            Self::Simulated(end) => end.chain.clone(),
        }
    }

    /// Smoothed round trip.
    pub(crate) fn rtt(&self) -> Duration {
        match self {
            Self::Quic(conn) => conn.rtt(),
            Self::Tcp(tcp) => tcp.rtt(),
            Self::Simulated(end) => end.rtt,
        }
    }

    /// Smoothed round trip, once it has been measured.
    pub(crate) fn measured(&self) -> Option<Duration> {
        match self {
            Self::Quic(conn) => Some(conn.rtt()),
            Self::Tcp(tcp) => tcp.sampled().then(|| tcp.rtt()),
            Self::Simulated(end) => Some(end.rtt),
        }
    }

    /// A counter that grows with every proof that both directions work.
    pub(crate) fn progress(&self) -> u64 {
        match self {
            Self::Quic(conn) => super::congestion::acknowledged::progress(conn),
            Self::Tcp(tcp) => tcp.received(),
            Self::Simulated(end) => end.progress.load(Ordering::Relaxed),
        }
    }

    /// Bytes sent and received.
    pub(crate) fn bytes(&self) -> u64 {
        match self {
            Self::Quic(conn) => {
                let stats = conn.stats();
                stats.udp_tx.bytes + stats.udp_rx.bytes
            }
            Self::Tcp(tcp) => tcp.sent() + tcp.received(),
            Self::Simulated(_) => 0,
        }
    }

    /// UDP packets received so far.
    pub(crate) fn packets(&self) -> u64 {
        match self {
            Self::Quic(conn) => conn.stats().udp_rx.datagrams,
            Self::Tcp(_) | Self::Simulated(_) => 0,
        }
    }

    /// QUIC keepalives received so far.
    pub(crate) fn pings(&self) -> u64 {
        match self {
            Self::Quic(conn) => conn.stats().frame_rx.ping,
            Self::Tcp(_) | Self::Simulated(_) => 0,
        }
    }

    /// Statistics; `None` for TCP.
    pub(crate) fn counts(&self) -> Option<Counts> {
        match self {
            Self::Quic(conn) => {
                let stats = conn.stats();
                let path = stats.path;
                Some(Counts {
                    sent_packets: path.sent_packets,
                    lost_packets: path.lost_packets,
                    congestion_events: path.congestion_events,
                    black_holes: path.black_holes_detected,
                    cwnd: path.cwnd,
                    mtu: u64::from(path.current_mtu),
                    proven_paths: stats.frame_rx.path_challenge,
                })
            }
            Self::Tcp(_) | Self::Simulated(_) => None,
        }
    }

    pub(crate) fn close(&self, code: CloseCode) {
        match self {
            Self::Quic(conn) => conn.close(VarInt::from_u32(code as u32), b""),
            Self::Tcp(tcp) => tcp.close(code),
            Self::Simulated(end) => end.record(Action::Close(code)),
        }
    }

    /// Sets the limit of concurrent calls from the peer. HTTP/2 allocates nothing for it, and has a
    /// fixed limit.
    pub(crate) fn allow_streams(&self, streams: u32) {
        if let Self::Quic(conn) = self {
            conn.set_max_concurrent_bi_streams(VarInt::from_u32(streams));
        }
    }

    /// Whether the connection is open, as far as is known.
    pub(crate) fn is_open(&self) -> bool {
        match self {
            Self::Quic(conn) => conn.close_reason().is_none(),
            Self::Tcp(_) | Self::Simulated(_) => true,
        }
    }

    /// Sets the flow control window in both directions, in bytes.
    pub(crate) fn widen(&self, bytes: u32) {
        match self {
            Self::Quic(conn) => {
                conn.set_receive_window(VarInt::from_u32(bytes));
                conn.set_send_window(u64::from(bytes));
            }
            Self::Tcp(tcp) => tcp.widen(bytes),
            Self::Simulated(_) => {}
        }
    }

    /// Opens a stream for a call; waits while the peer's limit is reached.
    pub(crate) async fn open_bi(&self) -> Result<(SendHalf, RecvHalf), SendError> {
        match self {
            Self::Quic(conn) => {
                let (send, recv) = conn.open_bi().await?;
                Ok((SendHalf::Quic(send), RecvHalf::Quic(recv)))
            }
            Self::Tcp(tcp) => tcp
                .open_bi()
                .await
                .map(|(send, recv)| (SendHalf::Tcp(send), RecvHalf::Tcp(recv))),
            Self::Simulated(_) => Err(io::Error::from(io::ErrorKind::Unsupported).into()),
        }
    }

    /// Accepts the next call from the peer.
    pub(crate) async fn accept_bi(&self) -> Result<(SendHalf, RecvHalf), DisconnectReason> {
        match self {
            Self::Quic(conn) => {
                let (send, recv) = conn.accept_bi().await?;
                Ok((SendHalf::Quic(send), RecvHalf::Quic(recv)))
            }
            Self::Tcp(tcp) => tcp
                .accept_bi()
                .await
                .map(|(send, recv)| (SendHalf::Tcp(send), RecvHalf::Tcp(recv))),
            Self::Simulated(_) => std::future::pending().await,
        }
    }

    /// Sends a message on a stream of its own; `wait_for_ack`: waits until the peer has received
    /// it.
    pub(crate) async fn send_message(
        &self,
        bytes: Vec<u8>,
        wait_for_ack: bool,
    ) -> Result<(), SendError> {
        match self {
            Self::Quic(conn) => {
                let mut stream = conn.open_uni().await?;
                let _ = stream.set_priority(GOSSIP_PRIORITY);
                stream.write_all(&bytes).await?;
                // Dropping a finished stream does not cancel what was written.
                let _ = stream.finish();
                if wait_for_ack {
                    let _ = stream.stopped().await;
                }
                Ok(())
            }
            Self::Tcp(tcp) => tcp.send_message(bytes).await,
            Self::Simulated(_) => Err(io::Error::from(io::ErrorKind::Unsupported).into()),
        }
    }

    /// Receives the next message from the peer.
    pub(crate) async fn receive_message(
        &self,
        limit: usize,
        within: Duration,
    ) -> Result<super::ReceivedFrame, DisconnectReason> {
        match self {
            Self::Quic(conn) => {
                let mut stream = conn.accept_uni().await?;
                Ok(
                    match tokio::time::timeout(within, stream.read_to_end(limit)).await {
                        Ok(Ok(bytes)) => super::ReceivedFrame::Whole(bytes),
                        Ok(Err(ReadToEndError::TooLong)) => super::ReceivedFrame::TooLong,
                        Ok(Err(ReadToEndError::Read(_))) | Err(_) => super::ReceivedFrame::Broken,
                    },
                )
            }
            Self::Tcp(tcp) => tcp.receive_message(limit, within).await,
            Self::Simulated(_) => std::future::pending().await,
        }
    }

    /// Sends a datagram, unreliably; a closed connection is noticed elsewhere.
    pub(crate) fn send_datagram(&self, bytes: Bytes) {
        match self {
            Self::Quic(conn) => {
                let _ = conn.send_datagram(bytes);
            }
            Self::Tcp(tcp) => tcp.send_datagram(bytes),
            Self::Simulated(end) => end.record(Action::Datagram(bytes)),
        }
    }

    /// Whether a datagram of this size can be sent now. The limit follows the path's MTU. Over TCP,
    /// gossip uses streams, which drop nothing.
    pub(crate) fn fits_datagram(&self, size: usize) -> bool {
        match self {
            Self::Quic(conn) => {
                conn.max_datagram_size().is_some_and(|max| size <= max)
                    && conn.datagram_send_buffer_space() >= size
            }
            Self::Tcp(_) => false,
            Self::Simulated(end) => end.kind.is_quic() && size <= MAX_DATAGRAM_BYTES,
        }
    }

    pub(crate) async fn read_datagram(&self) -> Result<Bytes, DisconnectReason> {
        match self {
            Self::Quic(conn) => Ok(conn.read_datagram().await?),
            Self::Tcp(tcp) => tcp.read_datagram().await,
            Self::Simulated(_) => std::future::pending().await,
        }
    }

    /// Notes that a probe is being sent, to measure the round trip.
    pub(crate) fn probe_sent(&self) {
        match self {
            Self::Quic(_) => {}
            Self::Tcp(tcp) => tcp.probe_sent(),
            Self::Simulated(end) => end.record(Action::ProbeSent),
        }
    }

    /// Notes the answer to a probe.
    pub(crate) fn probe_answered(&self) {
        if let Self::Tcp(tcp) = self {
            tcp.probe_answered();
        }
    }
}

/// The sending half of a call's stream.
pub(crate) enum SendHalf {
    Quic(SendStream),
    Tcp(tcp::connection::SendHalf),
}

impl SendHalf {
    /// Sets the priority of the stream; without effect over TCP.
    pub(crate) fn set_priority(&self, priority: i32) {
        if let Self::Quic(stream) = self {
            // Fails on a closed stream, as the first write will.
            let _ = stream.set_priority(priority);
        }
    }

    /// Writes all pieces; waits while the peer's flow control blocks.
    pub(crate) async fn write(&mut self, chunks: &mut [Bytes]) -> io::Result<()> {
        match self {
            Self::Quic(stream) => stream
                .write_all_chunks(chunks)
                .await
                .map_err(io::Error::other),
            Self::Tcp(stream) => stream.write(chunks).await,
        }
    }

    /// As [`Self::write`], for a large response, which gives way to other streams.
    pub(crate) async fn write_bulk(&mut self, chunks: &mut [Bytes]) -> io::Result<()> {
        if let Self::Tcp(stream) = self {
            return stream.write_paced(chunks).await;
        }
        self.set_priority(BULK_PRIORITY);
        self.write(chunks).await
    }

    pub(crate) fn finish(&mut self) {
        match self {
            Self::Quic(stream) => {
                let _ = stream.finish();
            }
            Self::Tcp(stream) => stream.finish(),
        }
    }

    pub(crate) fn reset(&mut self) {
        match self {
            Self::Quic(stream) => {
                let _ = stream.reset(CANCELLED);
            }
            Self::Tcp(stream) => stream.reset(),
        }
    }

    /// Completes once the peer stops reading, or the connection is lost.
    pub(crate) fn stopped(&self) -> futures::future::BoxFuture<'static, ()> {
        match self {
            Self::Quic(stream) => {
                let stopped = stream.stopped();
                Box::pin(async move {
                    let _ = stopped.await;
                })
            }
            Self::Tcp(stream) => Box::pin(stream.stopped()),
        }
    }
}

/// The receiving half of a call's stream.
pub(crate) enum RecvHalf {
    Quic(RecvStream),
    Tcp(tcp::connection::RecvHalf),
}

impl RecvHalf {
    /// Reads the next bytes; `None`: the end. Cancel-safe.
    pub(crate) async fn read(&mut self) -> Result<Option<Bytes>, ReadError> {
        match self {
            Self::Quic(stream) => match stream.read_chunk(MAX_CHUNK_BYTES, true).await {
                Ok(chunk) => Ok(chunk.map(|c| c.bytes)),
                Err(quinn::ReadError::Reset(_)) => Err(ReadError::Reset),
                Err(error) => Err(ReadError::Lost(error.to_string())),
            },
            Self::Tcp(stream) => stream.read().await,
        }
    }

    /// Tells the peer to stop sending.
    pub(crate) fn stop(&mut self) {
        if let Self::Quic(stream) = self {
            // Fails on a closed stream, where nothing is left to cancel.
            let _ = stream.stop(CANCELLED);
        }
        // HTTP/2 resets the stream when both halves are dropped.
    }
}
