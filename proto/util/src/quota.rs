//! Quotas for shared resources such as connections, calls or bytes: a limit for each holder, and one for all.

use std::collections::HashMap;
use std::hash::Hash;
use std::sync::Arc;

use parking_lot::Mutex;

/// Usage of a shared resource by each holder.
#[derive(Debug)]
pub struct Quotas<K>(Mutex<Sums<K>>);

#[derive(Debug)]
struct Sums<K> {
    all: usize,
    each: HashMap<K, usize>,
}

impl<K> Default for Quotas<K> {
    fn default() -> Self {
        Self(Mutex::new(Sums { all: 0, each: HashMap::new() }))
    }
}

/// A holder's usage; released when dropped.
#[derive(Debug)]
pub struct QuotaGuard<K: Eq + Hash> {
    shares: Arc<Quotas<K>>,
    who: K,
    amount: usize,
}

impl<K: Eq + Hash + Clone> Quotas<K> {
    /// Reserves an amount; `None` if the holder would exceed `each`, or all holders `all`.
    pub fn take(self: &Arc<Self>, who: K, amount: usize, each: usize, all: usize) -> Option<QuotaGuard<K>> {
        let mut held = QuotaGuard { shares: Arc::clone(self), who, amount: 0 };
        held.more(amount, each, all).then_some(held)
    }

    /// Reserves any amount for a holder that has nothing yet, whatever the limits; `None` for others.
    pub fn first(self: &Arc<Self>, who: K, amount: usize) -> Option<QuotaGuard<K>> {
        let mut sums = self.0.lock();
        if sums.each.contains_key(&who) {
            return None;
        }
        sums.all = sums.all.saturating_add(amount);
        sums.each.insert(who.clone(), amount);
        Some(QuotaGuard { shares: Arc::clone(self), who, amount })
    }

    /// Usage of all holders.
    pub fn taken(&self) -> usize {
        self.0.lock().all
    }
}

impl<K: Eq + Hash + Clone> QuotaGuard<K> {
    /// The reserved amount.
    pub fn amount(&self) -> usize {
        self.amount
    }

    /// Reserves more; `false`, without a change, if that would exceed a limit.
    pub fn more(&mut self, amount: usize, each: usize, all: usize) -> bool {
        let mut sums = self.shares.0.lock();
        let own = sums.each.get(&self.who).copied().unwrap_or(0).saturating_add(amount);
        let sum = sums.all.saturating_add(amount);
        if own > each || sum > all {
            return false;
        }
        sums.all = sum;
        sums.each.insert(self.who.clone(), own);
        self.amount += amount;
        true
    }
}

impl<K: Eq + Hash> Drop for QuotaGuard<K> {
    fn drop(&mut self) {
        let mut sums = self.shares.0.lock();
        sums.all = sums.all.saturating_sub(self.amount);
        if let Some(own) = sums.each.get_mut(&self.who) {
            *own = own.saturating_sub(self.amount);
            if *own == 0 {
                sums.each.remove(&self.who);
            }
        }
    }
}

/// Smaller requests are not counted here: the number of calls is limited elsewhere.
const SMALL: usize = 4 << 10;

/// Limits the bytes of requests in flight, for each sender and in all.
#[derive(Debug)]
pub struct RequestBytes<K> {
    shares: Arc<Quotas<K>>,
    each: usize,
    all: usize,
}

impl<K: Eq + Hash + Clone> RequestBytes<K> {
    /// Limits in bytes: for each sender, and for all.
    pub fn new(each: usize, all: usize) -> Self {
        Self { shares: Arc::default(), each, all }
    }

    /// Accounts for a request while it arrives: `size` is its length so far, `held` its reservation. `false`: over a limit.
    pub fn grow(&self, who: &K, size: usize, held: &mut Option<QuotaGuard<K>>) -> bool {
        if size < SMALL {
            return true;
        }
        match held {
            Some(held) => held.more(size.saturating_sub(held.amount()), self.each, self.all),
            None => {
                *held = self.shares.take(who.clone(), size, self.each, self.all);
                held.is_some()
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
        let (one, two) = ("dc3".to_owned(), "dc2".to_owned());
        let mut requests: Vec<Option<QuotaGuard<String>>> = (0..400).map(|_| None).collect();
        let taken = requests.iter_mut().filter_map(|held| bytes.grow(&one, 6 << 20, held).then_some(())).count();
        assert_eq!(taken, 5, "of 32 MiB");
        let mut other = None;
        assert!(bytes.grow(&two, SMALL - 1, &mut other) && other.is_none());
        assert!(bytes.grow(&two, 8 << 20, &mut other) && bytes.grow(&two, 32 << 20, &mut other));
        assert!(!bytes.grow(&two, (32 << 20) + 1, &mut other));
        drop(requests);
        assert!(bytes.grow(&one, 32 << 20, &mut None));
    }

    #[test]
    fn one_cannot_take_all_there_is() {
        let shares: Arc<Quotas<&str>> = Arc::default();
        let held: Vec<_> = (0..2).map(|_| shares.take("a", 1, 2, 3).unwrap()).collect();
        assert!(shares.take("a", 1, 2, 3).is_none());
        let mut other = shares.take("b", 1, 2, 3).unwrap();
        assert!(shares.take("c", 1, 2, 3).is_none() && !other.more(1, 2, 3), "all there is");
        drop(held);
        assert!(other.more(1, 2, 3) && !other.more(1, 2, 3));
        assert!(shares.take("a", 1, 2, 3).is_some() && shares.taken() == 2);
        drop(other);
        assert!(shares.taken() == 0 && shares.0.lock().each.is_empty(), "who left is forgotten");
    }
}
