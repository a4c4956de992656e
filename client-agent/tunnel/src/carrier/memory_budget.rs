//! Memory budget of flows: limits how far their windows grow, for each datacenter and in all.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;

/// Bytes that all flows of a process may buffer beyond their initial windows.
const TOTAL_BUDGET_BYTES: u64 = 256 << 20;
/// The part of them that the flows with one datacenter may use.
const DATACENTER_BUDGET_BYTES: u64 = TOTAL_BUDGET_BYTES / 4;

/// Memory budget for the flows with one datacenter, a part of the common budget.
#[derive(Debug)]
pub(crate) struct Budget {
    left: AtomicU64,
    all: Arc<AtomicU64>,
}

fn try_subtract(left: &AtomicU64, bytes: u64) -> bool {
    left.try_update(Ordering::Relaxed, Ordering::Relaxed, |left| {
        left.checked_sub(bytes)
    })
    .is_ok()
}

impl Budget {
    fn reserve(&self, bytes: u64) -> bool {
        let taken = try_subtract(&self.left, bytes);
        if taken && !try_subtract(&self.all, bytes) {
            self.left.fetch_add(bytes, Ordering::Relaxed);
            return false;
        }
        taken
    }

    fn release(&self, bytes: u64) {
        self.left.fetch_add(bytes, Ordering::Relaxed);
        self.all.fetch_add(bytes, Ordering::Relaxed);
    }
}

/// Budgets of all datacenters with flows.
#[derive(Debug)]
pub(crate) struct Budgets {
    all: Arc<AtomicU64>,
    each: Mutex<HashMap<String, Weak<Budget>>>,
}

impl Default for Budgets {
    fn default() -> Self {
        Self {
            all: Arc::new(AtomicU64::new(TOTAL_BUDGET_BYTES)),
            each: Mutex::default(),
        }
    }
}

impl Budgets {
    pub(crate) fn for_datacenter(&self, datacenter: &str) -> Arc<Budget> {
        let mut each = self.each.lock();
        if let Some(budget) = each.get(datacenter).and_then(Weak::upgrade) {
            return budget;
        }
        each.retain(|_, budget| budget.strong_count() > 0);
        let budget = Arc::new(Budget {
            left: AtomicU64::new(DATACENTER_BUDGET_BYTES),
            all: self.all.clone(),
        });
        each.insert(datacenter.to_owned(), Arc::downgrade(&budget));
        budget
    }
}

/// A flow's share of the budget; released on drop.
pub(crate) struct BudgetShare {
    budget: Arc<Budget>,
    taken: u64,
}

impl BudgetShare {
    pub(crate) fn new(budget: Arc<Budget>) -> Self {
        Self { budget, taken: 0 }
    }

    /// Reserves more bytes. Returns whether the budget has them.
    pub(crate) fn reserve(&mut self, bytes: u64) -> bool {
        let taken = self.budget.reserve(bytes);
        self.taken += if taken { bytes } else { 0 };
        taken
    }
}

impl Drop for BudgetShare {
    fn drop(&mut self) {
        self.budget.release(self.taken);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flows_with_one_datacenter_have_their_part_of_the_memory() {
        let budgets = Budgets::default();
        let greedy = budgets.for_datacenter("dc2");
        let other = budgets.for_datacenter("dc3");
        assert!(
            greedy.reserve(DATACENTER_BUDGET_BYTES)
                && !greedy.reserve(1)
                && !budgets.for_datacenter("dc2").reserve(1)
        );
        assert!(other.reserve(DATACENTER_BUDGET_BYTES));
        greedy.release(DATACENTER_BUDGET_BYTES);
        assert!(
            budgets
                .for_datacenter("dc2")
                .reserve(DATACENTER_BUDGET_BYTES)
        );
        // The sum is limited as well.
        let more: Vec<_> = ["dc4", "dc5", "dc6"]
            .iter()
            .map(|name| budgets.for_datacenter(name))
            .collect();
        assert_eq!(
            more.iter()
                .map(|budget| budget.reserve(DATACENTER_BUDGET_BYTES))
                .collect::<Vec<_>>(),
            [true, true, false]
        );
        assert!(
            !more[2].reserve(1),
            "what could not be had is not counted either"
        );
        greedy.release(DATACENTER_BUDGET_BYTES);
        assert!(more[2].reserve(DATACENTER_BUDGET_BYTES));
    }
}
