//! Limits connections of all transports, and serves queries over TCP and TLS.
#![allow(
    clippy::disallowed_methods,
    reason = "reads the clock for the deadlines of connections"
)]

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use hickory_net::xfer::Protocol;
use metrics::{Counter, Gauge, counter, gauge};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::time::{sleep_until, timeout};
use tokio_util::sync::CancellationToken;

use super::{
    ConnectionTable, MAX_BATCH_BYTES, MAX_IN_FLIGHT, QUERY_TIMEOUT, WRITE_TIMEOUT, next_query,
};
use crate::server::shared::{Shared, StreamOutcome};

/// Limits the connections of all listeners.
pub(crate) struct ConnectionLimit {
    table: Mutex<ConnectionTable<CancellationToken>>,
    open: Gauge,
    closed: Counter,
    refused: Counter,
}

impl std::fmt::Debug for ConnectionLimit {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("ConnectionLimit")
    }
}

impl Default for ConnectionLimit {
    fn default() -> Self {
        Self {
            table: Mutex::default(),
            open: gauge!("causeway_dns_tcp_connections"),
            closed: counter!("causeway_dns_tcp_closed_for_others_total"),
            refused: counter!("causeway_dns_tcp_refused_total"),
        }
    }
}

impl ConnectionLimit {
    /// Takes a slot for a connection; `None`: all slots are in use.
    pub(crate) fn admit(
        self: &Arc<Self>,
        shared: &Shared,
        ip: IpAddr,
        stop: &CancellationToken,
    ) -> Option<Slot> {
        let setup = shared.setup.load();
        let mut limits = setup.config.tcp;
        if setup.config.udp.trusts(ip) {
            limits.per_client = limits.per_trusted_client;
        }
        let end = stop.child_token();
        let mut table = self.table.lock();
        if let Some(limit) = table.limit_reached(ip, &limits) {
            // Either this connection is refused, or an idle one is closed for it.
            causeway_rpc::serve::dropped_at_limit("dns", limit, Some(ip));
        }
        let Some((id, evicted)) = table.admit(Instant::now(), ip, &limits, end.clone()) else {
            self.refused.increment(1);
            return None;
        };
        self.open.set(table.len() as f64);
        drop(table);
        self.closed.increment(evicted.len() as u64);
        for end in evicted {
            end.cancel();
        }
        Some(Slot {
            limit: self.clone(),
            id,
            end,
            idle: limits.idle,
        })
    }
}

/// The slot of a connection, released when dropped.
pub(crate) struct Slot {
    limit: Arc<ConnectionLimit>,
    id: u64,
    end: CancellationToken,
    /// Idle timeout of the connection.
    pub(crate) idle: Duration,
}

impl Slot {
    /// Cancelled when the connection loses its slot.
    pub(crate) fn end(&self) -> CancellationToken {
        self.end.clone()
    }

    /// Sets whether the client is waiting for a response.
    pub(crate) fn set_busy(&self, busy: bool) {
        self.limit
            .table
            .lock()
            .set_busy(Instant::now(), self.id, busy);
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        let mut table = self.limit.table.lock();
        table.remove(self.id);
        self.limit.open.set(table.len() as f64);
    }
}

/// Answers the queries of a connection until it is idle for too long or either side closes it.
pub(crate) async fn serve_connection(
    mut reader: impl AsyncRead + Unpin,
    mut writer: impl AsyncWrite + Unpin,
    client: SocketAddr,
    shared: &Shared,
    slot: &Slot,
    protocol: Protocol,
) {
    let mut read_buf: Vec<u8> = Vec::with_capacity(512);
    // Immediate responses are sent together: a system call for each would cost more than the
    // responses.
    let mut write_buf: Vec<u8> = Vec::new();
    let mut in_flight = FuturesUnordered::new();
    let mut since = Instant::now();
    let mut read_closed = false;

    loop {
        while in_flight.len() < MAX_IN_FLIGHT {
            let Ok(next) = next_query(&read_buf) else {
                return;
            };
            let Some((message, taken)) = next else { break };
            match shared.begin(message, client, protocol) {
                // After a message that gets no response, no further queries are read. Earlier ones
                // are still answered.
                StreamOutcome::Ignored => {
                    read_closed = true;
                    read_buf.clear();
                    break;
                }
                StreamOutcome::Answered(answer) => append(&mut write_buf, &answer.message),
                StreamOutcome::Waits(query) => in_flight.push(shared.finish(*query)),
            }
            read_buf.drain(..taken);
            since = Instant::now();
            if write_buf.len() > MAX_BATCH_BYTES {
                break;
            }
        }

        if !write_buf.is_empty() {
            slot.set_busy(true);
            let Ok(Ok(())) = timeout(WRITE_TIMEOUT, write(&mut writer, &write_buf)).await else {
                return;
            };
            write_buf.clear();
            if read_buf.is_empty() {
                since = Instant::now();
            }
            continue;
        }

        let waits = !in_flight.is_empty();
        slot.set_busy(waits);
        if read_closed && !waits {
            return;
        }

        // Waiting queries have timeouts of their own.
        let deadline = match (read_buf.is_empty(), waits) {
            (false, _) if in_flight.len() < MAX_IN_FLIGHT => Some(since + QUERY_TIMEOUT),
            (true, false) => Some(since + slot.idle),
            _ => None,
        };
        let begins = read_buf.is_empty();
        tokio::select! {
            biased;
            Some(answer) = in_flight.next(), if waits => match answer {
                Some(answer) => append(&mut write_buf, &answer.message),
                None => return,
            },
            read = reader.read_buf(&mut read_buf), if in_flight.len() < MAX_IN_FLIGHT && !read_closed => match read {
                Ok(0) => read_closed = true,
                // The timeout of a query starts with its first byte.
                Ok(_) if begins => since = Instant::now(),
                Ok(_) => {}
                Err(_) => return,
            },
            () = async { match deadline { Some(at) => sleep_until(at.into()).await, None => std::future::pending().await } } => return,
        }
    }
}

/// Appends a response with its length.
fn append(to: &mut Vec<u8>, answer: &[u8]) {
    // Never fails: responses are encoded within this limit.
    let Ok(length) = u16::try_from(answer.len()) else {
        return;
    };
    to.extend_from_slice(&length.to_be_bytes());
    to.extend_from_slice(answer);
}

async fn write(to: &mut (impl AsyncWriteExt + Unpin), answers: &[u8]) -> io::Result<()> {
    to.write_all(answers).await?;
    // TLS may have buffered data.
    to.flush().await
}
