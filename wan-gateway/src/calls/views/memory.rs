//! Limits the memory of the views that a gateway shares.

use std::collections::HashMap;

use causeway_proto::rejection::Reason;
use parking_lot::Mutex;
use tonic::Status;

use crate::link::peer_limits::{self, Bound};

/// Divisor of the memory limit: share of the views of one datacenter, and of ended views.
pub(super) const MEMORY_SHARE_DIVISOR: usize = 4;

/// Memory for views, in bytes: for each datacenter, and in total.
#[derive(Debug, Default)]
pub(super) struct ViewMemory {
    pub(super) all: usize,
    each: HashMap<String, usize>,
}

impl ViewMemory {
    /// Updates the size of a view; returns an error if a limit is exceeded.
    fn change(
        &mut self,
        datacenter: &str,
        before: usize,
        now: usize,
        max: usize,
    ) -> Option<Status> {
        let each = self.each.entry(datacenter.to_owned()).or_default();
        *each = *each - before + now;
        self.all = self.all - before + now;
        let part = max / MEMORY_SHARE_DIVISOR;
        if *each > part {
            let limit = Bound::ViewBytes.as_str();
            return Some(Reason::Overloaded.status(format!(
                "{datacenter} has reached the limit {limit:?} of this gateway: views of \
                 {datacenter} take up the {} MiB that one datacenter may have",
                part >> 20
            )));
        }
        if *each == 0 {
            self.each.remove(datacenter);
        }
        (self.all > max).then(|| {
            Reason::Overloaded.status(format!(
                "views of other datacenters take up the {} MiB allowed",
                max >> 20
            ))
        })
    }
}

/// The memory that the views of one datacenter draw on.
#[derive(Clone, Copy)]
pub(super) struct Account<'a> {
    pub(super) memory: &'a Mutex<ViewMemory>,
    pub(super) max: usize,
    pub(super) datacenter: &'a str,
}

/// Counts the memory of a topic or of a stream until it is dropped.
pub(super) struct ByteCount<'a> {
    account: Account<'a>,
    bytes: usize,
}

impl<'a> ByteCount<'a> {
    pub(super) fn new(account: Account<'a>) -> Self {
        Self { account, bytes: 0 }
    }

    /// Updates the size. Only growth fails at a limit, so that a new view does not end the others.
    pub(super) fn set(&mut self, bytes: usize) -> Result<(), Status> {
        let Account {
            memory,
            max,
            datacenter,
        } = self.account;
        let before = std::mem::replace(&mut self.bytes, bytes);
        if bytes != before
            && let Some(refusal) = memory.lock().change(datacenter, before, bytes, max)
            && bytes > before
        {
            peer_limits::count(datacenter, Bound::ViewBytes);
            return Err(refusal);
        }
        Ok(())
    }
}

impl Drop for ByteCount<'_> {
    fn drop(&mut self) {
        let _ = self.set(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn views_of_one_datacenter_have_their_part_of_the_memory() {
        let mut memory = ViewMemory::default();
        let max = 8 << 20;
        assert!(memory.change("dc3", 0, 2 << 20, max).is_none());
        let refused = memory.change("dc3", 0, 1, max).unwrap();
        assert!(
            refused.message().contains("views of dc3 take up the 2 MiB"),
            "{refused}"
        );
        for other in ["dc2", "dc4"] {
            assert!(
                memory.change(other, 0, 2 << 20, max).is_none(),
                "{other} has its own"
            );
        }
        assert!(
            memory.change("dc3", 1, 0, max).is_none()
                && memory.change("dc3", 2 << 20, 1 << 20, max).is_none()
        );
        assert!(memory.change("dc5", 0, 2 << 20, max).is_none());
        assert!(
            memory.change("dc6", 0, (1 << 20) + 1, max).is_some(),
            "all there is"
        );
        for (datacenter, bytes) in [("dc2", 2), ("dc4", 2), ("dc3", 1), ("dc5", 2)] {
            memory.change(datacenter, bytes << 20, 0, max);
        }
        assert_eq!((memory.all, memory.each.len()), ((1 << 20) + 1, 1));
    }
}
