//! The size of the federation, which decides how much a gateway spends on idle datacenters.

use std::time::Duration;

/// Most datacenters in a small federation.
const MAX_SMALL: usize = 12;
/// Most datacenters among which all pairs keep a direct link.
const MAX_FULL_MESH: usize = 20;

/// Number of datacenters, ours included. Only those count that have confirmed that they exist.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct FederationSize(pub usize);

impl FederationSize {
    /// Whether the federation is small enough to treat every datacenter as if it were in use.
    pub fn is_small(self) -> bool {
        self.0 <= MAX_SMALL
    }

    /// Whether every gateway that can be dialled is dialled.
    pub fn is_full_mesh(self) -> bool {
        self.0 <= MAX_FULL_MESH
    }

    /// `each` for every datacenter, but at most `max`. Work that grows with the federation costs
    /// the same at any size if it is done at such an interval.
    pub fn times(self, each: Duration, max: Duration) -> Duration {
        each.saturating_mul(u32::try_from(self.0).unwrap_or(u32::MAX))
            .min(max)
    }
}
