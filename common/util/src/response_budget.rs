//! Limits the response bytes buffered for clients that do not read them: for each address or
//! datacenter, and for all. A client's first response is accepted whatever its size.

use std::hash::Hash;
use std::net::IpAddr;
use std::sync::Arc;

use bytes::Bytes;

use super::quota::{QuotaGuard, Quotas};

/// Smaller responses are not counted here: connections and calls are limited elsewhere.
const MIN_COUNTED_BYTES: usize = 64 * 1024;
/// Maximum bytes for each client, beyond its first response: a change may wake two hundred readers
/// with a megabyte for each.
const MAX_BYTES_PER_CLIENT: usize = 256 * 1024 * 1024;
/// Maximum bytes for all clients, beyond the first response of each.
const MAX_TOTAL_BYTES: usize = 1024 * 1024 * 1024;

/// Buffered bytes by client. Of the addresses `None` is this machine, over a UNIX socket.
#[derive(Debug)]
pub struct ResponseBudget<K = Option<IpAddr>> {
    max_per_client: usize,
    max_total: usize,
    quotas: Arc<Quotas<K>>,
}

impl<K> Default for ResponseBudget<K> {
    fn default() -> Self {
        Self::new(MAX_BYTES_PER_CLIENT, MAX_TOTAL_BYTES)
    }
}

/// A response whose reservation ends when its last part is dropped.
struct ReservedBytes<K: Eq + Hash> {
    bytes: Bytes,
    _guard: QuotaGuard<K>,
}

impl<K: Eq + Hash> AsRef<[u8]> for ReservedBytes<K> {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl<K> ResponseBudget<K> {
    /// Limits in bytes: for each client, and for all.
    pub fn new(max_per_client: usize, max_total: usize) -> Self {
        Self {
            max_per_client,
            max_total,
            quotas: Arc::default(),
        }
    }
}

impl<K: Eq + Hash + Clone + Send + 'static> ResponseBudget<K> {
    /// Accounts for a response until all of it is dropped; `None`: the client, or all together,
    /// must first read earlier responses.
    pub fn reserve(&self, client: K, bytes: Bytes) -> Option<Bytes> {
        if bytes.len() < MIN_COUNTED_BYTES {
            return Some(bytes);
        }
        let counted = self.quotas.try_reserve(
            client.clone(),
            bytes.len(),
            self.max_per_client,
            self.max_total,
        );
        let guard = counted.or_else(|| self.quotas.reserve_first(client, bytes.len()))?;
        Some(Bytes::from_owner(ReservedBytes {
            bytes,
            _guard: guard,
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_takes_nothing_gets_no_more_and_others_do() {
        let budget = ResponseBudget::new(1 << 20, 8 << 20);
        let client_ip = |n: u8| Some(IpAddr::from([10, 0, 0, n]));
        let large = Bytes::from(vec![7; 900 << 10]);
        let first = budget.reserve(client_ip(1), large.clone()).unwrap();
        assert!(
            budget.reserve(client_ip(1), large.clone()).is_none(),
            "twice as much as one may be owed"
        );
        assert!(
            budget
                .reserve(client_ip(1), Bytes::from_static(b"small"))
                .is_some()
        );
        let guard: Vec<_> = (2..11)
            .map(|n| budget.reserve(client_ip(n), large.clone()).unwrap())
            .collect();
        assert!(
            budget.reserve(client_ip(20), large.clone()).is_some(),
            "a first answer is given"
        );
        let part = first.slice(..9);
        drop(first);
        assert!(
            budget.reserve(client_ip(1), large.clone()).is_none(),
            "some of it is still to be taken"
        );
        drop((part, guard));
        assert!(budget.reserve(client_ip(1), large).is_some());
        assert_eq!(budget.quotas.total(), 0);
    }
}
