//! Limits connections over TCP, TLS, HTTPS and QUIC.
//!
//! A connection costs memory and a file descriptor even if its client sends nothing. So their
//! number is limited, in total and for each client address. At a limit, the connection that has
//! been idle for the longest time is closed. A new connection is refused only if all others have
//! queries in flight. UDP is not affected.

pub(crate) mod connections;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::{IpAddr, Ipv6Addr};
use std::time::{Duration, Instant};

use crate::config::TcpLimits;

/// Maximum size of a query in bytes; real queries are much smaller.
pub(crate) const MAX_QUERY_BYTES: usize = 4096;
/// Maximum number of queries in flight on a connection.
pub(crate) const MAX_IN_FLIGHT: usize = 32;
/// Responses are sent together until they exceed this size in bytes.
pub(crate) const MAX_BATCH_BYTES: usize = 32 * 1024;
/// Timeout for receiving a query, from its first byte.
pub(crate) const QUERY_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout for sending a response.
pub(crate) const WRITE_TIMEOUT: Duration = Duration::from_secs(5);

/// A connection in the table.
#[derive(Debug)]
struct Connection<T> {
    client: IpAddr,
    /// Since when it is idle; `None`: it has queries in flight.
    idle: Option<Instant>,
    handle: T,
}

/// All connections. `T`: handle to close one.
#[derive(Debug)]
pub(crate) struct ConnectionTable<T> {
    next: u64,
    taken: BTreeMap<u64, Connection<T>>,
    by_client: HashMap<IpAddr, BTreeSet<u64>>,
    idle: BTreeSet<(Instant, u64)>,
}

impl<T> Default for ConnectionTable<T> {
    fn default() -> Self {
        Self {
            next: 0,
            taken: BTreeMap::new(),
            by_client: HashMap::new(),
            idle: BTreeSet::new(),
        }
    }
}

/// The client that an address belongs to: for IPv6, its /64 network.
fn client(ip: IpAddr) -> IpAddr {
    match ip.to_canonical() {
        IpAddr::V6(v6) => {
            let [a, b, c, d, ..] = v6.segments();
            Ipv6Addr::new(a, b, c, d, 0, 0, 0, 0).into()
        }
        v4 => v4,
    }
}

impl<T> ConnectionTable<T> {
    /// The setting that leaves no room for another connection of this address, if any.
    pub(crate) fn limit_reached(&self, ip: IpAddr, limits: &TcpLimits) -> Option<&'static str> {
        if self.by_client.get(&client(ip)).map_or(0, BTreeSet::len) >= limits.per_client.max(1) {
            return Some("dns_config.tcp_max_connections_per_client");
        }
        (self.taken.len() >= limits.connections.max(1)).then_some("dns_config.tcp_max_connections")
    }

    /// Adds a connection. Returns its ID and the handles of connections that must be closed for it.
    /// `None`: no idle one could be closed.
    pub(crate) fn admit(
        &mut self,
        now: Instant,
        ip: IpAddr,
        limits: &TcpLimits,
        handle: T,
    ) -> Option<(u64, Vec<T>)> {
        let client = client(ip);
        let mut evicted = Vec::new();
        // After a reload lowered the limit, several must be closed.
        while self.by_client.get(&client).map_or(0, BTreeSet::len) >= limits.per_client.max(1) {
            let of_this = self
                .by_client
                .get(&client)?
                .iter()
                .filter_map(|id| Some((self.taken.get(id)?.idle?, *id)));
            let (_, oldest) = of_this.min()?;
            evicted.extend(self.remove(oldest));
        }
        while self.taken.len() >= limits.connections.max(1) {
            let (_, oldest) = *self.idle.first()?;
            evicted.extend(self.remove(oldest));
        }
        let id = self.next;
        self.next += 1;
        self.taken.insert(
            id,
            Connection {
                client,
                idle: Some(now),
                handle,
            },
        );
        self.by_client.entry(client).or_default().insert(id);
        self.idle.insert((now, id));
        Some((id, evicted))
    }

    /// Sets whether the connection has queries in flight.
    pub(crate) fn set_busy(&mut self, now: Instant, id: u64, busy: bool) {
        let Some(connection) = self.taken.get_mut(&id) else {
            return;
        };
        match (connection.idle, busy) {
            (Some(since), true) => {
                self.idle.remove(&(since, id));
                connection.idle = None;
            }
            (None, false) => {
                self.idle.insert((now, id));
                connection.idle = Some(now);
            }
            _ => {}
        }
    }

    /// Removes a connection.
    pub(crate) fn remove(&mut self, id: u64) -> Option<T> {
        let connection = self.taken.remove(&id)?;
        if let Some(since) = connection.idle {
            self.idle.remove(&(since, id));
        }
        if let Some(of_this) = self.by_client.get_mut(&connection.client) {
            of_this.remove(&id);
            if of_this.is_empty() {
                self.by_client.remove(&connection.client);
            }
        }
        Some(connection.handle)
    }

    /// Number of connections.
    pub(crate) fn len(&self) -> usize {
        self.taken.len()
    }
}

/// The next complete query in the buffer, and the bytes that it takes with its length.
fn next_query(read_buf: &[u8]) -> Result<Option<(&[u8], usize)>, MessageTooLong> {
    let Some((length, rest)) = read_buf.split_first_chunk::<2>() else {
        return Ok(None);
    };
    let length = usize::from(u16::from_be_bytes(*length));
    if length > MAX_QUERY_BYTES {
        return Err(MessageTooLong);
    }
    Ok(rest.get(..length).map(|question| (question, length + 2)))
}

/// The message exceeds [`MAX_QUERY_BYTES`].
#[derive(Debug, PartialEq, Eq)]
struct MessageTooLong;

#[cfg(test)]
mod tests {
    #![allow(clippy::disallowed_methods, reason = "any instant does")]

    use super::*;

    fn ip(last: u8) -> IpAddr {
        IpAddr::from([10, 0, 0, last])
    }

    #[test]
    fn the_longest_idle_connection_is_evicted() {
        let start = Instant::now();
        let at = |s| start + Duration::from_secs(s);
        let limits = TcpLimits {
            connections: 3,
            per_client: 2,
            ..TcpLimits::default()
        };
        let mut table = ConnectionTable::default();
        let (a, _) = table.admit(at(0), ip(1), &limits, "a").unwrap();
        let (b, _) = table.admit(at(1), ip(1), &limits, "b").unwrap();
        // A client that got a response.
        table.set_busy(at(2), a, true);
        table.set_busy(at(3), a, false);
        let (c, evicted) = table.admit(at(4), ip(1), &limits, "c").unwrap();
        assert_eq!(evicted, ["b"], "of the same address");
        assert!(table.remove(b).is_none());
        let (_, evicted) = table.admit(at(5), ip(2), &limits, "d").unwrap();
        assert!(evicted.is_empty());
        table.set_busy(at(5), a, true);
        let (_, evicted) = table.admit(at(6), ip(3), &limits, "e").unwrap();
        assert_eq!(evicted, ["c"], "of all; a busy connection stays");
        assert!(table.remove(c).is_none());
        assert_eq!(table.len(), 3);
    }

    #[test]
    fn busy_connections_are_not_evicted() {
        let now = Instant::now();
        let limits = TcpLimits {
            connections: 2,
            per_client: 1,
            ..TcpLimits::default()
        };
        let mut table = ConnectionTable::default();
        let (a, _) = table.admit(now, ip(1), &limits, 1).unwrap();
        table.set_busy(now, a, true);
        assert!(
            table.admit(now, ip(1), &limits, 2).is_none(),
            "its address has its share"
        );
        assert!(
            table
                .admit(now, "::ffff:10.0.0.1".parse().unwrap(), &limits, 2)
                .is_none(),
            "in other words"
        );
        let (b, _) = table.admit(now, ip(2), &limits, 3).unwrap();
        table.set_busy(now, b, true);
        assert!(
            table.admit(now, ip(3), &limits, 4).is_none(),
            "all slots are in use"
        );
        assert_eq!(table.remove(a), Some(1));
        assert!(table.admit(now, ip(3), &limits, 5).is_some());
        for id in [b, b + 1] {
            table.remove(id);
        }
        assert!(
            table.taken.is_empty() && table.by_client.is_empty() && table.idle.is_empty(),
            "{table:?}"
        );
    }

    #[test]
    fn a_network_of_ipv6_is_one_client() {
        let now = Instant::now();
        let limits = TcpLimits {
            per_client: 1,
            ..TcpLimits::default()
        };
        let mut table = ConnectionTable::default();
        let v6 = |text: &str| text.parse::<IpAddr>().unwrap();
        table.admit(now, v6("2001:db8::1"), &limits, 1).unwrap();
        assert_eq!(
            table.admit(now, v6("2001:db8::2"), &limits, 2).unwrap().1,
            [1]
        );
        assert!(
            table
                .admit(now, v6("2001:db8:0:1::2"), &limits, 3)
                .unwrap()
                .1
                .is_empty()
        );
    }

    /// A limit that a reload lowered applies from the next connection on.
    #[test]
    fn a_lowered_limit_evicts_several_connections() {
        let now = Instant::now();
        let mut table = ConnectionTable::default();
        for n in 0..10 {
            table.admit(now, ip(n), &TcpLimits::default(), n).unwrap();
        }
        let (_, evicted) = table
            .admit(
                now,
                ip(99),
                &TcpLimits {
                    connections: 4,
                    ..TcpLimits::default()
                },
                99,
            )
            .unwrap();
        assert_eq!((evicted.len(), table.len()), (7, 4));
    }

    #[test]
    fn partial_queries_wait_for_more_bytes() {
        let read_buf = [0, 3, 1, 2, 3, 0, 1];
        assert_eq!(next_query(&read_buf), Ok(Some((&[1_u8, 2, 3][..], 5))));
        for short in [
            &read_buf[..0],
            &read_buf[..1],
            &read_buf[..4],
            &read_buf[5..],
        ] {
            assert_eq!(next_query(short), Ok(None));
        }
        assert_eq!(next_query(&[0x10, 0x01]), Err(MessageTooLong));
        assert_eq!(next_query(&[0, 0, 9]), Ok(Some((&[][..], 2))));
    }
}
