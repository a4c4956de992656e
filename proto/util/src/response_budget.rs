//! Limits the response bytes buffered for clients that do not read them: for each address or datacenter, and for all. A client's first
//! response is accepted whatever its size.

use std::hash::Hash;
use std::net::IpAddr;
use std::sync::Arc;

use bytes::Bytes;

use super::quota::{QuotaGuard, Quotas};

/// Smaller responses are not counted here: connections and calls are limited elsewhere.
const SMALL: usize = 64 * 1024;
/// Maximum bytes for each client, beyond its first response: a change may wake two hundred readers with a megabyte for each.
const EACH: usize = 256 * 1024 * 1024;
/// Maximum bytes for all clients, beyond the first response of each.
const ALL: usize = 1024 * 1024 * 1024;

/// Buffered bytes by client. Of the addresses `None` is this machine, over a UNIX socket.
#[derive(Debug)]
pub struct ResponseBudget<K = Option<IpAddr>> {
    each: usize,
    all: usize,
    shares: Arc<Quotas<K>>,
}

impl<K> Default for ResponseBudget<K> {
    fn default() -> Self {
        Self::new(EACH, ALL)
    }
}

/// A response whose reservation ends when its last part is dropped.
struct Debt<K: Eq + Hash> {
    bytes: Bytes,
    _held: QuotaGuard<K>,
}

impl<K: Eq + Hash> AsRef<[u8]> for Debt<K> {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl<K> ResponseBudget<K> {
    /// Limits in bytes: for each client, and for all.
    pub fn new(each: usize, all: usize) -> Self {
        Self { each, all, shares: Arc::default() }
    }
}

impl<K: Eq + Hash + Clone + Send + 'static> ResponseBudget<K> {
    /// Accounts for a response until all of it is dropped; `None`: the client, or all together, must first read earlier responses.
    pub fn reserve(&self, to: K, bytes: Bytes) -> Option<Bytes> {
        if bytes.len() < SMALL {
            return Some(bytes);
        }
        let counted = self.shares.take(to.clone(), bytes.len(), self.each, self.all);
        let held = counted.or_else(|| self.shares.first(to, bytes.len()))?;
        Some(Bytes::from_owner(Debt { bytes, _held: held }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_takes_nothing_gets_no_more_and_others_do() {
        let owed = ResponseBudget::new(1 << 20, 8 << 20);
        let of = |n: u8| Some(IpAddr::from([10, 0, 0, n]));
        let much = Bytes::from(vec![7; 900 << 10]);
        let first = owed.reserve(of(1), much.clone()).unwrap();
        assert!(owed.reserve(of(1), much.clone()).is_none(), "twice as much as one may be owed");
        assert!(owed.reserve(of(1), Bytes::from_static(b"small")).is_some());
        let held: Vec<_> = (2..11).map(|n| owed.reserve(of(n), much.clone()).unwrap()).collect();
        assert!(owed.reserve(of(20), much.clone()).is_some(), "a first answer is given");
        let part = first.slice(..9);
        drop(first);
        assert!(owed.reserve(of(1), much.clone()).is_none(), "some of it is still to be taken");
        drop((part, held));
        assert!(owed.reserve(of(1), much).is_some());
        assert_eq!(owed.shares.taken(), 0);
    }
}
