//! Concurrency limit for each remote datacenter (bulkhead): one that accepts calls and never
//! answers must not exhaust the slots for local calls.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Callers choose the names. Beyond this number, datacenters without calls in flight are evicted.
const MAX_DATACENTERS: usize = 256;

#[derive(Debug)]
struct DatacenterSlots {
    calls: Arc<Semaphore>,
    waits: Arc<Semaphore>,
}

/// Call slots of each remote datacenter.
#[derive(Debug)]
pub(super) struct RemoteLimits {
    calls: usize,
    waits: usize,
    slots: Mutex<HashMap<String, DatacenterSlots>>,
}

impl RemoteLimits {
    /// Limits each datacenter to `calls` short calls and `waits` long ones.
    pub(super) fn new(calls: usize, waits: usize) -> Self {
        Self {
            calls: calls.max(1),
            waits: waits.max(1),
            slots: Mutex::default(),
        }
    }

    /// Takes a slot for a call; `None`: the datacenter has reached its limit.
    pub(super) fn enter(&self, datacenter: &str, long: bool) -> Option<OwnedSemaphorePermit> {
        let mut slots = self.slots.lock();
        if !slots.contains_key(datacenter) {
            if slots.len() >= MAX_DATACENTERS {
                let calls = self.calls;
                let waits = self.waits;
                slots.retain(|_, r| {
                    r.calls.available_permits() < calls || r.waits.available_permits() < waits
                });
                if slots.len() >= MAX_DATACENTERS {
                    return None;
                }
            }
            let new = DatacenterSlots {
                calls: Arc::new(Semaphore::new(self.calls)),
                waits: Arc::new(Semaphore::new(self.waits)),
            };
            slots.insert(datacenter.to_owned(), new);
        }
        let slots = slots.get(datacenter)?;
        Arc::clone(if long { &slots.waits } else { &slots.calls })
            .try_acquire_owned()
            .ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_room_leaves_the_others_alone() {
        let limits = RemoteLimits::new(2, 1);
        let slots: Vec<_> = (0..2)
            .map(|_| limits.enter("dc2", false).unwrap())
            .collect();
        assert!(limits.enter("dc2", false).is_none());
        assert!(limits.enter("dc2", true).is_some() && limits.enter("dc3", false).is_some());
        drop(slots);
        assert!(limits.enter("dc2", false).is_some());
    }

    #[test]
    fn names_nobody_uses_are_forgotten() {
        let limits = RemoteLimits::new(1, 1);
        let slots = limits.enter("dc2", false).unwrap();
        for i in 0..10 * MAX_DATACENTERS {
            drop(limits.enter(&format!("x{i}"), false).unwrap());
            assert!(limits.slots.lock().len() <= MAX_DATACENTERS);
        }
        assert!(limits.enter("dc2", false).is_none());
        drop(slots);
    }
}
