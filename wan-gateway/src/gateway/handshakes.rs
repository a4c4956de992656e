//! Limits concurrent handshakes fairly. When all slots are taken, the address with the most
//! handshakes loses its oldest to an address with fewer, so that a flood of unfinished handshakes
//! locks nobody else out.

use std::collections::{BTreeMap, VecDeque};
use std::net::{IpAddr, Ipv6Addr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

/// Age from which a handshake is slow: if each address has only one, the oldest slow one makes room
/// for a new one.
const SLOW_HANDSHAKE_AGE: Duration = Duration::from_secs(2);

/// Handshakes in flight, by address.
#[derive(Debug)]
pub(super) struct Handshakes {
    max_per_address: usize,
    max_total: usize,
    pending: Mutex<PendingHandshakes>,
}

#[derive(Debug, Default)]
struct PendingHandshakes {
    next: u64,
    count: usize,
    /// Oldest first; no queue is empty.
    by_address: BTreeMap<IpAddr, VecDeque<Handshake>>,
}

#[derive(Debug)]
struct Handshake {
    number: u64,
    started: Instant,
    displaced: CancellationToken,
}

/// The slot of one handshake; released on drop.
#[derive(Debug)]
pub(super) struct HandshakeSlot {
    handshakes: Arc<Handshakes>,
    from: IpAddr,
    number: u64,
    displaced: CancellationToken,
}

/// The unit that is limited: an IPv4 address or an IPv6 /64, which one machine can have to itself.
fn network(ip: IpAddr) -> IpAddr {
    match ip.to_canonical() {
        IpAddr::V6(ip) => Ipv6Addr::from(u128::from(ip) & (u128::MAX << 64)).into(),
        ip => ip,
    }
}

impl Handshakes {
    /// Allows `max_per_address` handshakes for one address and `max_total` in total.
    pub(super) fn new(max_per_address: usize, max_total: usize) -> Arc<Self> {
        Arc::new(Self {
            max_per_address,
            max_total,
            pending: Mutex::default(),
        })
    }

    /// Handshakes in flight.
    pub(super) fn count(&self) -> usize {
        self.pending.lock().count
    }

    /// Takes a slot for a handshake with this address; `None`: refused. `displaced` is cancelled if
    /// another address gets the slot.
    pub(super) fn take(
        self: &Arc<Self>,
        now: Instant,
        from: IpAddr,
        displaced: CancellationToken,
    ) -> Option<HandshakeSlot> {
        let from = network(from);
        let mut pending = self.pending.lock();
        let own = pending.by_address.get(&from).map_or(0, VecDeque::len);
        let is_full = pending.count >= self.max_total;

        if own >= self.max_per_address || is_full {
            // Either this handshake is refused or it displaces another.
            metrics::counter!("causeway_gateway_handshakes_refused_total").increment(1);
            causeway_rpc::serve::dropped_at_limit("gateway", "concurrent handshakes", Some(from));
        }
        if own >= self.max_per_address || (is_full && !pending.make_room(now, own)) {
            return None;
        }

        let number = pending.next;
        pending.next += 1;
        pending.count += 1;
        let handshake = Handshake {
            number,
            started: now,
            displaced: displaced.clone(),
        };
        pending
            .by_address
            .entry(from)
            .or_default()
            .push_back(handshake);
        drop(pending);
        Some(HandshakeSlot {
            handshakes: Arc::clone(self),
            from,
            number,
            displaced,
        })
    }
}

impl PendingHandshakes {
    /// Cancels a handshake in favour of an address that has `own` so far.
    fn make_room(&mut self, now: Instant, own: usize) -> bool {
        let oldest = |queue: &VecDeque<Handshake>| queue.front().map(|handshake| handshake.started);
        // Among addresses with equally many, the one with the oldest handshake.
        let busiest = self
            .by_address
            .iter()
            .max_by(|(_, a), (_, b)| (a.len(), oldest(b)).cmp(&(b.len(), oldest(a))));
        let Some((address, busiest)) = busiest else {
            return false;
        };
        let is_slow = oldest(busiest)
            .is_some_and(|started| now.saturating_duration_since(started) >= SLOW_HANDSHAKE_AGE);
        if busiest.len() <= own + 1 && (own > 0 || !is_slow) {
            return false;
        }

        let Some(number) = busiest.front().map(|handshake| handshake.number) else {
            return false;
        };
        let address = *address;
        if let Some(handshake) = self.remove(address, number) {
            handshake.displaced.cancel();
        }
        true
    }

    fn remove(&mut self, from: IpAddr, number: u64) -> Option<Handshake> {
        let theirs = self.by_address.get_mut(&from)?;
        let at = theirs
            .iter()
            .position(|handshake| handshake.number == number)?;
        let removed = theirs.remove(at);
        if theirs.is_empty() {
            self.by_address.remove(&from);
        }
        self.count -= 1;
        removed
    }
}

impl HandshakeSlot {
    /// Runs a handshake while it has the slot; `None`: it was displaced, or the gateway stops.
    pub(super) async fn run<T>(&self, handshake: impl Future<Output = T>) -> Option<T> {
        self.displaced.run_until_cancelled(handshake).await
    }
}

impl Drop for HandshakeSlot {
    fn drop(&mut self) {
        // A displaced handshake has been removed already.
        self.handshakes
            .pending
            .lock()
            .remove(self.from, self.number);
    }
}

#[cfg(test)]
#[allow(clippy::disallowed_methods, reason = "an instant to count from")]
mod tests {
    use super::*;

    fn address(last: u8) -> IpAddr {
        IpAddr::from([10, 0, 0, last])
    }

    #[test]
    fn greedy_addresses_leave_room_for_one_that_behaves() {
        let now = Instant::now();
        let handshakes = Handshakes::new(6, 8);
        let take = |last| handshakes.take(now, address(last), CancellationToken::new());
        let greedy = [1, 1, 1, 1, 1, 1, 2, 2].map(|last| take(last).unwrap());
        let displaced = || {
            greedy
                .iter()
                .map(|slot| slot.displaced.is_cancelled())
                .collect::<Vec<_>>()
        };
        assert!(take(1).is_none(), "it has its part");
        assert!(displaced().iter().all(|displaced| !displaced));
        let newcomer = take(3).unwrap();
        assert_eq!(
            displaced(),
            [true, false, false, false, false, false, false, false],
            "the oldest of the greediest"
        );
        let _more = [2, 3].map(|last| take(last).unwrap());
        assert_eq!(
            displaced(),
            [true, true, true, false, false, false, false, false]
        );
        assert!(
            [1, 2].into_iter().all(|last| take(last).is_none()),
            "all have as many"
        );
        assert!(!newcomer.displaced.is_cancelled());
        assert_eq!(handshakes.count(), 8);
        drop((greedy, newcomer));
        assert_eq!(
            (
                handshakes.count(),
                handshakes.pending.lock().by_address.len()
            ),
            (2, 2),
            "what ended is forgotten"
        );
    }

    #[test]
    fn a_network_counts_as_one_address() {
        let handshakes = Handshakes::new(1, 8);
        let take = |from: &str| {
            handshakes.take(
                Instant::now(),
                from.parse().unwrap(),
                CancellationToken::new(),
            )
        };
        let _slots = ["2001:db8::1", "2001:db8:0:1::1", "10.0.0.1"].map(|from| take(from).unwrap());
        assert!(
            ["2001:db8::2", "::ffff:10.0.0.1"]
                .into_iter()
                .all(|from| take(from).is_none())
        );
    }

    #[test]
    fn of_many_addresses_the_slowest_handshake_is_displaced() {
        let now = Instant::now();
        let handshakes = Handshakes::new(2, 3);
        let take = |last, at| handshakes.take(at, address(last), CancellationToken::new());
        let slots =
            [3, 2, 1].map(|last| take(last, now + SLOW_HANDSHAKE_AGE / u32::from(last)).unwrap());
        assert!(
            take(4, now + SLOW_HANDSHAKE_AGE).is_none(),
            "they are under way"
        );
        let _newcomer = take(4, now + SLOW_HANDSHAKE_AGE * 3 / 2).unwrap();
        assert_eq!(
            slots.each_ref().map(|slot| slot.displaced.is_cancelled()),
            [true, false, false]
        );
    }
}
