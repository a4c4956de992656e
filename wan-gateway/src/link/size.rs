//! The policy for small and large federations.
//!
//! A small federation buys the quickest reactions with work that grows with the square of its size.
//! A large one cannot afford that. Every such choice of a gateway follows one method below.

use std::time::Duration;

/// Most datacenters in a small federation.
const MAX_SMALL: usize = 12;
/// Most datacenters among which all pairs keep a direct link.
const MAX_FULL_MESH: usize = 20;

/// Number of datacenters, ours included. Only those count that have confirmed that they exist.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct FederationSize(pub usize);

impl FederationSize {
    /// Whether every datacenter counts as in use, and so has standbys, quick probes and a relayed
    /// link ahead of its first call. Otherwise one without calls is idle, and gets these on demand.
    pub fn keeps_all_in_use(self) -> bool {
        self.0 <= MAX_SMALL
    }

    /// Whether each change is announced at once, in a datagram, and a new gateway is sent the whole
    /// directory. Otherwise changes go in paced batches on streams.
    pub fn gossips_eagerly(self) -> bool {
        self.0 <= MAX_SMALL
    }

    /// Whether paths, routes and the status are rebuilt at least every second. Otherwise they are
    /// rebuilt after changes, at intervals that grow with the federation.
    pub fn recomputes_eagerly(self) -> bool {
        self.0 <= MAX_SMALL
    }

    /// Whether every gateway that can be dialled is dialled. Otherwise links follow the demand, and
    /// the gateways of a hub share its spokes.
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
