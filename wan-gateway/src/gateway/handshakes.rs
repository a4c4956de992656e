//! Limits concurrent handshakes fairly. When all slots are taken, the address with the most handshakes loses its oldest to an address with
//! fewer, so that a flood of unfinished handshakes locks nobody else out.

use std::collections::{BTreeMap, VecDeque};
use std::net::{IpAddr, Ipv6Addr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

/// Age from which a handshake is slow: if each address has only one, the oldest slow one makes room for a new one.
const SLOW: Duration = Duration::from_secs(2);

/// Handshakes in flight, by address.
#[derive(Debug)]
pub(super) struct Handshakes {
    each: usize,
    all: usize,
    under_way: Mutex<PendingHandshakes>,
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
    begun: Instant,
    given_up: CancellationToken,
}

/// The slot of one handshake; released on drop.
#[derive(Debug)]
pub(super) struct HandshakeSlot {
    handshakes: Arc<Handshakes>,
    from: IpAddr,
    number: u64,
    given_up: CancellationToken,
}

/// The unit that is limited: an IPv4 address or an IPv6 /64, which one machine can have to itself.
fn network(ip: IpAddr) -> IpAddr {
    match ip.to_canonical() {
        IpAddr::V6(ip) => Ipv6Addr::from(u128::from(ip) & (u128::MAX << 64)).into(),
        ip => ip,
    }
}

impl Handshakes {
    /// Allows `each` handshakes for one address and `all` in total.
    pub(super) fn new(each: usize, all: usize) -> Arc<Self> {
        Arc::new(Self { each, all, under_way: Mutex::default() })
    }

    /// Handshakes in flight.
    pub(super) fn count(&self) -> usize {
        self.under_way.lock().count
    }

    /// Takes a slot for a handshake with this address; `None`: refused. `given_up` is cancelled if another address gets the slot.
    pub(super) fn take(
        self: &Arc<Self>,
        now: Instant,
        from: IpAddr,
        given_up: CancellationToken,
    ) -> Option<HandshakeSlot> {
        let from = network(from);
        let mut under_way = self.under_way.lock();
        let own = under_way.by_address.get(&from).map_or(0, VecDeque::len);
        let is_full = under_way.count >= self.all;

        if own >= self.each || is_full {
            // Either this handshake is refused or it displaces another.
            metrics::counter!("causeway_gateway_handshakes_refused_total").increment(1);
            causeway_rpc::serve::dropped_at_limit("gateway", "concurrent handshakes", Some(from));
        }
        if own >= self.each || (is_full && !under_way.make_room(now, own)) {
            return None;
        }

        let number = under_way.next;
        under_way.next += 1;
        under_way.count += 1;
        let handshake = Handshake { number, begun: now, given_up: given_up.clone() };
        under_way.by_address.entry(from).or_default().push_back(handshake);
        drop(under_way);
        Some(HandshakeSlot { handshakes: Arc::clone(self), from, number, given_up })
    }
}

impl PendingHandshakes {
    /// Cancels a handshake in favour of an address that has `own` so far.
    fn make_room(&mut self, now: Instant, own: usize) -> bool {
        let oldest = |of: &VecDeque<Handshake>| of.front().map(|handshake| handshake.begun);
        // Among addresses with equally many, the one with the oldest handshake.
        let most = self.by_address.iter().max_by(|(_, a), (_, b)| (a.len(), oldest(b)).cmp(&(b.len(), oldest(a))));
        let Some((address, most)) = most else { return false };
        let is_slow = oldest(most).is_some_and(|begun| now.saturating_duration_since(begun) >= SLOW);
        if most.len() <= own + 1 && (own > 0 || !is_slow) {
            return false;
        }

        let Some(number) = most.front().map(|handshake| handshake.number) else { return false };
        let address = *address;
        if let Some(handshake) = self.remove(address, number) {
            handshake.given_up.cancel();
        }
        true
    }

    fn remove(&mut self, from: IpAddr, number: u64) -> Option<Handshake> {
        let theirs = self.by_address.get_mut(&from)?;
        let at = theirs.iter().position(|handshake| handshake.number == number)?;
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
    pub(super) async fn run<T>(self, handshake: impl Future<Output = T>) -> Option<T> {
        self.given_up.run_until_cancelled(handshake).await
    }
}

impl Drop for HandshakeSlot {
    fn drop(&mut self) {
        // A displaced handshake has been removed already.
        self.handshakes.under_way.lock().remove(self.from, self.number);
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
        let given_up = || greedy.iter().map(|place| place.given_up.is_cancelled()).collect::<Vec<_>>();
        assert!(take(1).is_none(), "it has its part");
        assert!(given_up().iter().all(|given_up| !given_up));
        let newcomer = take(3).unwrap();
        assert_eq!(given_up(), [true, false, false, false, false, false, false, false], "the oldest of the greediest");
        let _more = [2, 3].map(|last| take(last).unwrap());
        assert_eq!(given_up(), [true, true, true, false, false, false, false, false]);
        assert!([1, 2].into_iter().all(|last| take(last).is_none()), "all have as many");
        assert!(!newcomer.given_up.is_cancelled());
        assert_eq!(handshakes.count(), 8);
        drop((greedy, newcomer));
        assert_eq!(
            (handshakes.count(), handshakes.under_way.lock().by_address.len()),
            (2, 2),
            "what ended is forgotten"
        );
    }

    #[test]
    fn a_network_counts_as_one_address() {
        let handshakes = Handshakes::new(1, 8);
        let take = |from: &str| handshakes.take(Instant::now(), from.parse().unwrap(), CancellationToken::new());
        let _held = ["2001:db8::1", "2001:db8:0:1::1", "10.0.0.1"].map(|from| take(from).unwrap());
        assert!(["2001:db8::2", "::ffff:10.0.0.1"].into_iter().all(|from| take(from).is_none()));
    }

    #[test]
    fn of_many_addresses_the_slowest_handshake_gives_way() {
        let now = Instant::now();
        let handshakes = Handshakes::new(2, 3);
        let take = |last, at| handshakes.take(at, address(last), CancellationToken::new());
        let places = [3, 2, 1].map(|last| take(last, now + SLOW / u32::from(last)).unwrap());
        assert!(take(4, now + SLOW).is_none(), "they are under way");
        let _newcomer = take(4, now + SLOW * 3 / 2).unwrap();
        assert_eq!(places.each_ref().map(|place| place.given_up.is_cancelled()), [true, false, false]);
    }
}
