//! Opens the QUIC endpoint, and configures its connections.
#![allow(
    clippy::disallowed_methods,
    reason = "opens the UDP socket, draws connection IDs"
)]

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use quinn::congestion::CubicConfig;
use quinn::crypto::rustls::{NoInitialCipherSuite, QuicServerConfig};
use quinn::{Endpoint, EndpointConfig, IdleTimeout, TransportConfig, VarInt};

use super::lan;
use super::lan::forwarder::Lan;
use super::socket::io::Socket;
use crate::transport::congestion::PathModel;
use crate::transport::congestion::acknowledged::Observed;
use crate::transport::server_id::{self, ServerId};
use crate::transport::tls::Tls;
use crate::transport::{Congestion, Settings};

/// Interval of QUIC keepalives.
pub(crate) const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(1);
/// Idle timeout of a connection; must outlast a blackout of three seconds.
const IDLE_TIMEOUT_MS: u32 = 6000;
/// Assumed round trip before the first measurement; lost first packets are retransmitted after
/// three times this.
const INITIAL_RTT: Duration = Duration::from_millis(100);
/// Streams that the peer may open before its greeting.
const MAX_STREAMS_BEFORE_GREETING: u32 = 128;
/// Gossip messages from the peer in flight.
const MAX_GOSSIP_STREAMS: u32 = 16;
/// Size of the UDP socket's buffers, in bytes; the kernel may limit it.
const SOCKET_BUFFER_BYTES: usize = 4 << 20;

/// Settings of a connection; `trace`: output for qlog.
pub(crate) fn connection(
    settings: &Settings,
    trace: Option<quinn::QlogStream>,
) -> Arc<TransportConfig> {
    let mut config = TransportConfig::default();
    config
        .keep_alive_interval(Some(KEEP_ALIVE_INTERVAL))
        .max_idle_timeout(Some(IdleTimeout::from(VarInt::from_u32(IDLE_TIMEOUT_MS))))
        .initial_rtt(INITIAL_RTT)
        .max_concurrent_bidi_streams(VarInt::from_u32(MAX_STREAMS_BEFORE_GREETING))
        .max_concurrent_uni_streams(VarInt::from_u32(MAX_GOSSIP_STREAMS))
        .stream_receive_window(VarInt::from_u32(settings.stream_window))
        .receive_window(VarInt::from_u32(settings.first_window()))
        .send_window(u64::from(settings.receive_window))
        .datagram_receive_buffer_size(Some(64 << 10))
        .datagram_send_buffer_size(64 << 10);
    config.congestion_controller_factory(Arc::new(Observed {
        factory: match settings.congestion {
            Congestion::Bbr => Arc::new(path_model()),
            Congestion::Cubic => Arc::new(CubicConfig::default()),
        },
        origin: Instant::now(),
    }));
    config.qlog_stream(trace);
    Arc::new(config)
}

fn path_model() -> PathModel {
    // Where the clocks of gateways differ, only the connections of each one drain at the same time.
    PathModel::new(
        Instant::now(),
        SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default(),
    )
}

fn socket(listen: Option<SocketAddr>) -> io::Result<std::net::UdpSocket> {
    // Not connected and bound to any address, so that links survive a change of our own address.
    let open = |addr: SocketAddr| {
        let socket = socket2::Socket::new(
            socket2::Domain::for_address(addr),
            socket2::Type::DGRAM,
            None,
        )?;
        if addr.is_ipv6() && addr.ip().is_unspecified() {
            socket.set_only_v6(false)?;
        }
        // The kernel may limit it.
        let _ = socket.set_recv_buffer_size(SOCKET_BUFFER_BYTES);
        let _ = socket.set_send_buffer_size(SOCKET_BUFFER_BYTES);
        socket.bind(&addr.into())?;
        Ok(socket.into())
    };
    let addr = listen.unwrap_or((Ipv6Addr::UNSPECIFIED, 0).into());
    open(addr).or_else(|error: io::Error| {
        // All addresses of a machine without IPv6 are those of IPv4.
        if addr.ip() == Ipv6Addr::UNSPECIFIED && error.kind() != io::ErrorKind::AddrInUse {
            return open((Ipv4Addr::UNSPECIFIED, addr.port()).into());
        }
        Err(error)
    })
}

/// Generates connection IDs that name the gateway. quinn's default generator recognises IDs of an
/// earlier process and drops their packets silently, where a stateless reset is needed.
#[derive(Debug)]
struct ConnectionIds(ServerId);

impl quinn::ConnectionIdGenerator for ConnectionIds {
    fn generate_cid(&mut self) -> quinn::ConnectionId {
        connection_id(self.0)
    }

    fn cid_len(&self) -> usize {
        server_id::LENGTH
    }

    fn cid_lifetime(&self) -> Option<Duration> {
        None
    }
}

fn connection_id(server: ServerId) -> quinn::ConnectionId {
    quinn::ConnectionId::new(&server.connection_id(rand::random()))
}

/// Puts the ID of this gateway into the first packet, so that another one behind the same address
/// forwards it.
pub(crate) fn address_gateway(client: &mut quinn::ClientConfig, gateway: &str) {
    let id = ServerId::of(gateway);
    client.initial_dst_cid_provider(Arc::new(move || connection_id(id)));
}

/// Settings for accepting connections.
pub(crate) fn server(
    settings: &Settings,
    tls: &Tls,
) -> Result<quinn::ServerConfig, NoInitialCipherSuite> {
    let crypto = QuicServerConfig::try_from(tls.quic_server())?;
    let mut server = quinn::ServerConfig::with_crypto(Arc::new(crypto));
    server
        .transport_config(connection(settings, None))
        .migration(true)
        .max_incoming(1024)
        .incoming_buffer_size(64 << 10)
        .incoming_buffer_size_total(8 << 20);
    Ok(server)
}

/// Opens the endpoint of the gateway `own`. `listen`: `None` for any port; `server`: `None` to
/// accept no connections.
pub(crate) fn endpoint(
    own: &str,
    listen: Option<SocketAddr>,
    server: Option<quinn::ServerConfig>,
    reset_key: &[u8; 32],
) -> io::Result<(Endpoint, Lan, Arc<Socket>)> {
    let own = ServerId::of(own);
    let key = ring::hmac::Key::new(ring::hmac::HMAC_SHA256, reset_key);
    let mut config = EndpointConfig::new(Arc::new(key));
    config.cid_generator(move || Box::new(ConnectionIds(own)));
    let runtime = Arc::new(quinn::TokioRuntime);
    let socket = Arc::new(Socket::new(socket(listen)?)?);
    let (shared, lan) = lan::forwarder::share(socket.clone(), own);
    Ok((
        Endpoint::new_with_abstract_socket(config, server, shared, runtime)?,
        lan,
        socket,
    ))
}
