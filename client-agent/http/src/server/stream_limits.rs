//! Limits the requests in flight over HTTP/2, where the limit on connections no longer bounds their
//! memory.

use std::net::IpAddr;
use std::sync::Arc;

use causeway_rpc::serve::OPEN_FILES;
use causeway_util::bound::Bound;
use causeway_util::quota::{QuotaGuard, Quotas};

/// The setting from which the limits of a client follow.
pub(super) const PER_CLIENT: &str = "limits.http_max_conns_per_client";
/// Concurrent streams of one connection, as in Go's server. Every client may have at least this
/// many.
pub(super) const STREAMS_PER_CONNECTION: u32 = 250;
/// Streams for each connection that a client may have: 4,000 by default.
const STREAMS_PER_SLOT: usize = 20;
/// Streams of all clients for each connection that the listener may have.
const STREAMS_PER_LISTENER_SLOT: usize = 4;
/// Bytes of request bodies for each permitted connection. A longer body counts as this much, since
/// over HTTP/1 it takes one connection.
const BODY_BYTES_PER_SLOT: usize = 512 << 10;

/// The requests in flight on one listener, by client address.
#[derive(Clone)]
pub(super) struct StreamLimits {
    connections_per_client: Bound,
    connections: usize,
    streams: Arc<Quotas<Option<IpAddr>>>,
    body_bytes: Arc<Quotas<Option<IpAddr>>>,
}

/// A request's share of the limits, released when dropped.
pub(super) struct StreamSlot {
    _stream: QuotaGuard<Option<IpAddr>>,
    _body_bytes: Option<QuotaGuard<Option<IpAddr>>>,
}

impl StreamLimits {
    /// The limits that correspond to these limits on connections.
    pub(super) fn new(connections_per_client: Bound, connections: usize) -> Self {
        Self {
            connections_per_client,
            connections,
            streams: Arc::default(),
            body_bytes: Arc::default(),
        }
    }

    /// Admits a request whose body has this length, if that is known. The error is the name of the
    /// limit.
    pub(super) fn admit(
        &self,
        client: Option<IpAddr>,
        body: Option<u64>,
    ) -> Result<StreamSlot, &'static str> {
        let slots = self.connections_per_client.get();
        // Clients of this machine still get in when others use up the limit.
        let is_local = client.is_none_or(|ip| ip.is_loopback());
        let all_slots = if is_local {
            self.connections.saturating_mul(2)
        } else {
            self.connections
        };
        let take =
            |quotas: &Arc<Quotas<Option<IpAddr>>>, amount: usize, each: usize, all: usize| {
                let limit = || {
                    if quotas.total().saturating_add(amount) > all {
                        OPEN_FILES
                    } else {
                        PER_CLIENT
                    }
                };
                quotas
                    .try_reserve(client, amount, each, all)
                    .ok_or_else(limit)
            };

        let each = slots
            .saturating_mul(STREAMS_PER_SLOT)
            .max(STREAMS_PER_CONNECTION as usize);
        let stream = take(
            &self.streams,
            1,
            each,
            all_slots.saturating_mul(STREAMS_PER_LISTENER_SLOT),
        )?;

        let bytes = body
            .and_then(|bytes| usize::try_from(bytes).ok())
            .unwrap_or(usize::MAX)
            .min(BODY_BYTES_PER_SLOT);
        let [each, all] = [slots, all_slots].map(|slots| slots.saturating_mul(BODY_BYTES_PER_SLOT));
        let body_bytes = (bytes > 0)
            .then(|| take(&self.body_bytes, bytes, each, all))
            .transpose()?;

        Ok(StreamSlot {
            _stream: stream,
            _body_bytes: body_bytes,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn streams_and_bodies_are_limited_for_each_client_and_for_all() {
        let limits = StreamLimits::new(2.into(), 100);
        let [a, b] = [1, 2].map(|host| Some(IpAddr::from([10, 0, 0, host])));

        let bodies = [None, Some(1 << 30)].map(|length| limits.admit(a, length).unwrap());
        assert_eq!(limits.admit(a, Some(1)).err(), Some(PER_CLIENT));
        drop(bodies);

        let of_a: Vec<_> = (0..250)
            .map(|_| limits.admit(a, Some(100)).unwrap())
            .collect();
        assert_eq!(limits.admit(a, Some(0)).err(), Some(PER_CLIENT));
        let _of_b: Vec<_> = (0..150)
            .map(|_| limits.admit(b, Some(0)).unwrap())
            .collect();
        assert_eq!(limits.admit(b, Some(0)).err(), Some(OPEN_FILES));
        assert!(limits.admit(Some([127, 0, 0, 1].into()), Some(0)).is_ok());

        drop(of_a);
        assert!(limits.admit(b, Some(0)).is_ok());
    }
}
