//! Counts the changes of an answer that neither the catalog nor a decision knows of, so that its
//! index can rise with them.

use std::collections::HashMap;

use parking_lot::RwLock;

use crate::resolver::TargetId;

/// Beyond this number of requests, all are forgotten. Their indexes then fall once, as after a
/// restart.
const MAX_REQUESTS: usize = 65_536;

/// The ways in which the answer to one request differs from the usual one.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Variant {
    /// The target of a client that cannot follow the decision.
    pub target: Option<TargetId>,
    /// The fingerprint of the agent's corrections; see [`crate::views::Views::correct`].
    pub corrections: u64,
    /// The fingerprint of what the agent adds: the address at which it offers another datacenter's
    /// instances, or the names of `Listed` entries.
    pub additions: Option<u64>,
    /// Whether the target could not be read, so that the local instances stand in for it.
    pub is_unread: bool,
    /// The number of times that the index of the instances has fallen, as after a restore.
    pub falls: u64,
}

/// The last variant of each request that has had one, with the number of its changes. A request is
/// named by a hash, which is computed only if there is any variant.
#[derive(Debug, Default)]
pub struct Variants(RwLock<HashMap<u64, (Variant, u64)>>);

impl Variants {
    /// Changes the variant of a request, and returns it with the number of its changes.
    pub fn update(
        &self,
        request: impl Fn() -> u64,
        change: impl Fn(&mut Variant),
    ) -> (Variant, u64) {
        let last = Some(self.0.read())
            .filter(|all| !all.is_empty())
            .and_then(|all| all.get(&request()).cloned())
            .unwrap_or_default();
        let mut next = last.0.clone();
        change(&mut next);
        if next == last.0 {
            return last;
        }

        let mut all = self.0.write();
        if all.len() >= MAX_REQUESTS {
            all.clear();
        }
        let entry = all.entry(request()).or_default();
        change(&mut entry.0);
        entry.1 += 1;
        entry.clone()
    }
}
