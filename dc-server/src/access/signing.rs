//! Certificates for agents that have none (`auto_encrypt`). Any server signs them, with an
//! authority that the leader created and the store replicates. They only authenticate agents: see
//! [`causeway_certs::agents`].

pub mod signer;

use std::sync::Arc;

use causeway_util::rate::Rate;

/// Checks whether the second argument proves, for the first, that the sender knows a gossip key.
/// Always true without gossip encryption.
pub type ProofCheck = Arc<dyn Fn(&[u8], &[u8]) -> bool + Send + Sync>;

/// Rate limit for certificates, as Consul's `csr_max_per_second`.
const ISSUE_RATE: Rate = Rate {
    per_second: 50.0,
    burst: 50,
};

#[cfg(test)]
mod tests {
    use std::time::{Duration, Instant};

    use causeway_util::rate::Bucket;

    use super::*;

    #[test]
    #[allow(clippy::disallowed_methods, reason = "any instant does")]
    fn fifty_in_a_second() {
        let mut bucket = Bucket::new(ISSUE_RATE);
        let now = Instant::now();
        assert_eq!((0..200).filter(|_| bucket.try_acquire(now)).count(), 50);
        assert_eq!(
            (0..200)
                .filter(|_| bucket.try_acquire(now + Duration::from_millis(500)))
                .count(),
            25
        );
        assert_eq!(
            (0..200)
                .filter(|_| bucket.try_acquire(now + Duration::from_secs(60)))
                .count(),
            50
        );
    }
}
