//! DNS over QUIC (RFC 9250): one stream for each query.

use std::io;
use std::net::{SocketAddr, UdpSocket};
use std::sync::Arc;

use causeway_certs::material::Material;
use causeway_certs::tls_config::dns_server;
use causeway_util::tasks::Tasks;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use hickory_net::xfer::Protocol;
use quinn::crypto::rustls::QuicServerConfig;
use quinn::{
    Connection, Endpoint, EndpointConfig, Incoming, RecvStream, SendStream, TransportConfig, VarInt,
};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::{HANDSHAKE_TIMEOUT, Traffic};
use crate::server::shared::Shared;
use crate::server::tcp::connections::ConnectionLimit;
use crate::server::tcp::{MAX_IN_FLIGHT, MAX_QUERY_BYTES, QUERY_TIMEOUT, WRITE_TIMEOUT};

const ALPN: &[&[u8]] = &[b"doq"];
/// The protocol of requests. hickory has a variant for QUIC only together with its own QUIC
/// transport, which is not built. Responses are the same as over TLS.
const PROTOCOL: Protocol = Protocol::Tls;
/// Maximum number of handshakes with clients that have not proven their address. Further clients
/// must prove it first, which takes a round trip.
const MAX_UNPROVEN_HANDSHAKES: usize = 64;

// Error codes of RFC 9250, section 4.3.
const NO_ERROR: VarInt = VarInt::from_u32(0);
const PROTOCOL_ERROR: VarInt = VarInt::from_u32(2);
const EXCESSIVE_LOAD: VarInt = VarInt::from_u32(4);

/// Creates the endpoint on a bound socket.
pub(crate) fn listen(socket: UdpSocket, material: &Arc<Material>) -> io::Result<Endpoint> {
    let crypto =
        QuicServerConfig::try_from(dns_server(material, ALPN)).map_err(io::Error::other)?;
    let mut transport = TransportConfig::default();
    transport
        .max_concurrent_bidi_streams(VarInt::from_u32(MAX_IN_FLIGHT as u32))
        .max_concurrent_uni_streams(VarInt::from_u32(0))
        .datagram_receive_buffer_size(None)
        .stream_receive_window(VarInt::from_u32(2 * MAX_QUERY_BYTES as u32))
        .send_window(256 << 10);
    let mut server = quinn::ServerConfig::with_crypto(Arc::new(crypto));
    server.transport_config(Arc::new(transport));
    Endpoint::new(
        EndpointConfig::default(),
        Some(server),
        socket,
        Arc::new(quinn::TokioRuntime),
    )
}

/// Accepts connections until `stop`. Each handshake has its own task, so that slow clients do not
/// block others.
pub(crate) async fn accept(
    endpoint: Endpoint,
    shared: Arc<Shared>,
    limit: Arc<ConnectionLimit>,
    tasks: Tasks,
    stop: CancellationToken,
) {
    let unproven = Arc::new(Semaphore::new(MAX_UNPROVEN_HANDSHAKES));
    while let Some(Some(incoming)) = stop.run_until_cancelled(endpoint.accept()).await {
        if !shared
            .setup
            .load()
            .config
            .encrypted
            .admits(incoming.remote_address().ip())
        {
            incoming.refuse();
            continue;
        }

        let permit = match unproven.clone().try_acquire_owned() {
            _ if incoming.remote_address_validated() => None,
            Ok(permit) => Some(permit),
            Err(_) => {
                // Fails only for clients with a token.
                let _ = incoming.retry();
                continue;
            }
        };

        let shared = shared.clone();
        let limit = limit.clone();
        let stop = stop.clone();
        tasks.spawn(Box::pin(connection(incoming, permit, shared, limit, stop)));
    }
    endpoint.close(NO_ERROR, b"");
}

/// Serves a connection, including its handshake. Only clients that have proven their address get a
/// slot: otherwise spoofed packets could use up all slots.
async fn connection(
    incoming: Incoming,
    unproven: Option<OwnedSemaphorePermit>,
    shared: Arc<Shared>,
    limit: Arc<ConnectionLimit>,
    stop: CancellationToken,
) {
    let client = incoming.remote_address();
    let early = match unproven {
        Some(_) => None,
        None => match limit.admit(&shared, client.ip(), &stop) {
            Some(slot) => Some(slot),
            None => return incoming.refuse(),
        },
    };

    let Ok(connecting) = incoming.accept() else {
        return;
    };
    let Some(Ok(Ok(connection))) = stop
        .run_until_cancelled(timeout(HANDSHAKE_TIMEOUT, connecting))
        .await
    else {
        return;
    };
    drop(unproven);

    let Some(slot) = early.or_else(|| limit.admit(&shared, client.ip(), &stop)) else {
        return connection.close(EXCESSIVE_LOAD, b"all connections are in use");
    };
    let end = slot.end();
    let code = end
        .run_until_cancelled(serve_connection(
            &connection,
            client,
            &shared,
            &Traffic::new(slot),
        ))
        .await;
    connection.close(code.unwrap_or(NO_ERROR), b"");
}

/// Answers the queries of a connection until it ends or has been idle for too long. Returns the
/// code to close it with.
async fn serve_connection(
    connection: &Connection,
    client: SocketAddr,
    shared: &Shared,
    traffic: &Arc<Traffic>,
) -> VarInt {
    let mut queries = FuturesUnordered::new();
    loop {
        tokio::select! {
            biased;
            Some(ended) = queries.next(), if !queries.is_empty() => if let Err(code) = ended {
                return code;
            },
            stream = connection.accept_bi() => match stream {
                Ok((send, receive)) => queries.push(exchange(send, receive, client, shared, traffic)),
                Err(_) => return NO_ERROR,
            },
            () = traffic.idle() => return NO_ERROR,
        }
    }
}

/// Handles one query. `Err`: the client violated the protocol, and the connection must be closed.
async fn exchange(
    mut send: SendStream,
    mut receive: RecvStream,
    client: SocketAddr,
    shared: &Shared,
    traffic: &Arc<Traffic>,
) -> Result<(), VarInt> {
    let Ok(query) = timeout(QUERY_TIMEOUT, read(&mut receive)).await else {
        // Dropping the stream resets it.
        return Ok(());
    };
    let Some(query) = query? else { return Ok(()) };
    // Streams identify queries, so IDs must be 0 (section 4.2.1).
    if query.get(..2) != Some(&[0, 0]) {
        return Err(PROTOCOL_ERROR);
    }
    let _in_flight = traffic.begin();
    let answer = shared
        .over_stream(&query, client, PROTOCOL)
        .await
        .ok_or(PROTOCOL_ERROR)?;
    let length = u16::try_from(answer.message.len()).unwrap_or_default();
    let bytes = [&length.to_be_bytes()[..], &answer.message].concat();
    // Fails if the client has disconnected.
    if timeout(WRITE_TIMEOUT, send.write_all(&bytes))
        .await
        .is_ok_and(|written| written.is_ok())
    {
        let _ = send.finish();
    }
    Ok(())
}

/// Reads the query of a stream; `None`: the client aborted it.
async fn read(from: &mut RecvStream) -> Result<Option<Vec<u8>>, VarInt> {
    let mut length = [0; 2];
    if from.read_exact(&mut length).await.is_err() {
        return Ok(None);
    }
    let length = usize::from(u16::from_be_bytes(length));
    if length > MAX_QUERY_BYTES {
        return Err(PROTOCOL_ERROR);
    }
    let mut query = vec![0; length];
    Ok(from.read_exact(&mut query).await.is_ok().then_some(query))
}
