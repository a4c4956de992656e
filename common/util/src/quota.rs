//! Quotas for shared resources such as connections, calls or bytes: a limit for each holder, and
//! one for all.

use std::collections::HashMap;
use std::hash::Hash;
use std::sync::Arc;

use parking_lot::Mutex;

/// Usage of a shared resource by each holder.
#[derive(Debug)]
pub struct Quotas<K>(Mutex<Usage<K>>);

#[derive(Debug)]
struct Usage<K> {
    total: usize,
    by_holder: HashMap<K, usize>,
}

impl<K> Default for Quotas<K> {
    fn default() -> Self {
        Self(Mutex::new(Usage {
            total: 0,
            by_holder: HashMap::new(),
        }))
    }
}

/// A holder's usage; released when dropped.
#[derive(Debug)]
pub struct QuotaGuard<K: Eq + Hash> {
    quotas: Arc<Quotas<K>>,
    holder: K,
    amount: usize,
}

impl<K: Eq + Hash + Clone> Quotas<K> {
    /// Reserves an amount; `None` if the holder would exceed `max_per_holder`, or all holders
    /// `max_total`.
    pub fn try_reserve(
        self: &Arc<Self>,
        holder: K,
        amount: usize,
        max_per_holder: usize,
        max_total: usize,
    ) -> Option<QuotaGuard<K>> {
        let mut guard = QuotaGuard {
            quotas: Arc::clone(self),
            holder,
            amount: 0,
        };
        guard
            .try_grow(amount, max_per_holder, max_total)
            .then_some(guard)
    }

    /// Reserves any amount for a holder that has nothing yet, whatever the limits; `None` for
    /// others.
    pub fn reserve_first(self: &Arc<Self>, holder: K, amount: usize) -> Option<QuotaGuard<K>> {
        let mut usage = self.0.lock();
        if usage.by_holder.contains_key(&holder) {
            return None;
        }
        usage.total = usage.total.saturating_add(amount);
        usage.by_holder.insert(holder.clone(), amount);
        Some(QuotaGuard {
            quotas: Arc::clone(self),
            holder,
            amount,
        })
    }

    /// Usage of each holder.
    pub fn by_holder(&self) -> HashMap<K, usize> {
        self.0.lock().by_holder.clone()
    }

    /// Usage of all holders.
    pub fn total(&self) -> usize {
        self.0.lock().total
    }
}

impl<K: Eq + Hash + Clone> QuotaGuard<K> {
    pub fn amount(&self) -> usize {
        self.amount
    }

    /// Reserves more; `false`, without a change, if that would exceed a limit.
    pub fn try_grow(&mut self, amount: usize, max_per_holder: usize, max_total: usize) -> bool {
        let mut usage = self.quotas.0.lock();
        let own = usage
            .by_holder
            .get(&self.holder)
            .copied()
            .unwrap_or(0)
            .saturating_add(amount);
        let sum = usage.total.saturating_add(amount);
        if own > max_per_holder || sum > max_total {
            return false;
        }
        usage.total = sum;
        usage.by_holder.insert(self.holder.clone(), own);
        self.amount += amount;
        true
    }
}

impl<K: Eq + Hash> Drop for QuotaGuard<K> {
    fn drop(&mut self) {
        let mut usage = self.quotas.0.lock();
        usage.total = usage.total.saturating_sub(self.amount);
        if let Some(own) = usage.by_holder.get_mut(&self.holder) {
            *own = own.saturating_sub(self.amount);
            if *own == 0 {
                usage.by_holder.remove(&self.holder);
            }
        }
    }
}

/// Smaller requests are not counted here: the number of calls is limited elsewhere.
const MIN_COUNTED_BYTES: usize = 4 << 10;

/// Limits the bytes of requests in flight, for each sender and in all.
#[derive(Debug)]
pub struct RequestBytes<K> {
    quotas: Arc<Quotas<K>>,
    max_per_holder: usize,
    max_total: usize,
}

impl<K: Eq + Hash + Clone> RequestBytes<K> {
    /// Limits in bytes: for each sender, and for all.
    pub fn new(max_per_holder: usize, max_total: usize) -> Self {
        Self {
            quotas: Arc::default(),
            max_per_holder,
            max_total,
        }
    }

    /// Accounts for a request while it arrives: `size` is its length so far, `guard` its
    /// reservation. `false`: over a limit.
    pub fn grow(&self, holder: &K, size: usize, guard: &mut Option<QuotaGuard<K>>) -> bool {
        if size < MIN_COUNTED_BYTES {
            return true;
        }
        match guard {
            Some(guard) => guard.try_grow(
                size.saturating_sub(guard.amount()),
                self.max_per_holder,
                self.max_total,
            ),
            None => {
                *guard = self.quotas.try_reserve(
                    holder.clone(),
                    size,
                    self.max_per_holder,
                    self.max_total,
                );
                guard.is_some()
            }
        }
    }
}

/// Limits for requests from other datacenters, which are not trusted.
impl Default for RequestBytes<String> {
    fn default() -> Self {
        Self::new(32 << 20, 256 << 20)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_datacenter_cannot_fill_the_memory_with_requests() {
        let bytes = RequestBytes::default();
        let one = "dc3".to_owned();
        let two = "dc2".to_owned();
        let mut requests: Vec<Option<QuotaGuard<String>>> = (0..400).map(|_| None).collect();
        let taken = requests
            .iter_mut()
            .filter_map(|guard| bytes.grow(&one, 6 << 20, guard).then_some(()))
            .count();
        assert_eq!(taken, 5, "of 32 MiB");
        let mut other = None;
        assert!(bytes.grow(&two, MIN_COUNTED_BYTES - 1, &mut other) && other.is_none());
        assert!(bytes.grow(&two, 8 << 20, &mut other) && bytes.grow(&two, 32 << 20, &mut other));
        assert!(!bytes.grow(&two, (32 << 20) + 1, &mut other));
        drop(requests);
        assert!(bytes.grow(&one, 32 << 20, &mut None));
    }

    #[test]
    fn one_cannot_take_all_there_is() {
        let quotas: Arc<Quotas<&str>> = Arc::default();
        let guard: Vec<_> = (0..2)
            .map(|_| quotas.try_reserve("a", 1, 2, 3).unwrap())
            .collect();
        assert!(quotas.try_reserve("a", 1, 2, 3).is_none());
        let mut other = quotas.try_reserve("b", 1, 2, 3).unwrap();
        assert!(
            quotas.try_reserve("c", 1, 2, 3).is_none() && !other.try_grow(1, 2, 3),
            "all there is"
        );
        drop(guard);
        assert!(other.try_grow(1, 2, 3) && !other.try_grow(1, 2, 3));
        assert!(quotas.try_reserve("a", 1, 2, 3).is_some() && quotas.total() == 2);
        drop(other);
        assert!(
            quotas.total() == 0 && quotas.0.lock().by_holder.is_empty(),
            "holders without usage are removed"
        );
    }
}
