//! Certificates for agents that have none (`auto_encrypt`). Any server signs them, with an authority that the leader created and
//! the store replicates. They only authenticate agents: see [`causeway_certs::agents`].

pub mod signer;

use std::sync::Arc;
use std::time::{Duration, Instant};

/// Checks whether the second argument proves, for the first, that the sender knows a gossip key. Always true without gossip encryption.
pub type ProofCheck = Arc<dyn Fn(&[u8], &[u8]) -> bool + Send + Sync>;

/// Certificates a second, as Consul's `csr_max_per_second`; also the burst size.
const PER_SECOND: f64 = 50.0;

/// Rate limit for certificates.
#[derive(Debug)]
pub(crate) struct IssueRate {
    left: f64,
    at: Option<Instant>,
}

impl Default for IssueRate {
    fn default() -> Self {
        Self { left: PER_SECOND, at: None }
    }
}

impl IssueRate {
    /// Takes a permit; `false`: the limit is reached.
    pub(crate) fn take(&mut self, now: Instant) -> bool {
        let passed = self.at.map_or(Duration::ZERO, |at| now.saturating_duration_since(at));
        self.at = Some(now);
        self.left = (self.left + passed.as_secs_f64() * PER_SECOND).min(PER_SECOND);
        let may = self.left >= 1.0;
        if may {
            self.left -= 1.0;
        }
        may
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[allow(clippy::disallowed_methods, reason = "any instant does")]
    fn fifty_in_a_second() {
        let (mut pace, now) = (IssueRate::default(), Instant::now());
        assert_eq!((0..200).filter(|_| pace.take(now)).count(), 50);
        assert_eq!((0..200).filter(|_| pace.take(now + Duration::from_millis(500))).count(), 25);
        assert_eq!((0..200).filter(|_| pace.take(now + Duration::from_secs(60))).count(), 50);
    }
}
