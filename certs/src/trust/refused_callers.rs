//! Remembers datacenters whose gateways were refused for their certificates. For datacenters that
//! only dial out, this is the only sign of the problem. Pure.

use std::time::Duration;

use lru::LruCache;
use parking_lot::Mutex;
use rustls::{CertificateError, Error};
use rustls_pki_types::UnixTime;

use crate::issue_time::BeforeReadmission;
use crate::verify::InvalidTime;

/// Retention; refused gateways dial again sooner.
const REFUSAL_RETENTION: Duration = Duration::from_secs(3600);
/// Maximum number of datacenters.
const MAX_DATACENTERS: usize = 1024;

/// Last refusal by datacenter, with its time since 1970.
#[derive(Debug)]
pub(crate) struct RefusedCallers(Mutex<LruCache<String, (Duration, Error)>>);

impl Default for RefusedCallers {
    fn default() -> Self {
        Self(Mutex::new(LruCache::unbounded()))
    }
}

/// Time at which a certificate refused for this reason verifies against our authority. `None`: it
/// may be of another authority, so its names prove nothing.
pub(crate) fn would_be_ours(reason: &Error, now: UnixTime) -> Option<UnixTime> {
    let Error::InvalidCertificate(reason) = reason else {
        return None;
    };
    match reason {
        CertificateError::Revoked => Some(now),
        CertificateError::Other(other) if other.0.is::<BeforeReadmission>() => Some(now),
        CertificateError::Other(other) => other.0.downcast_ref::<InvalidTime>()?.valid_at(),
        _ => None,
    }
}

impl RefusedCallers {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.lock().is_empty()
    }

    pub(crate) fn refused(&self, datacenter: String, now: Duration, reason: &Error) {
        let mut all = self.0.lock();
        all.put(datacenter, (now, reason.clone()));
        if all.len() > MAX_DATACENTERS {
            all.pop_lru();
        }
    }

    pub(crate) fn accepted(&self, datacenter: &str) {
        self.0.lock().pop(datacenter);
    }

    /// Reason of the last refusal, if it was recent.
    pub(crate) fn reason(&self, datacenter: &str, now: Duration) -> Option<Error> {
        let all = self.0.lock();
        all.peek(datacenter)
            .filter(|(at, _)| now.saturating_sub(*at) < REFUSAL_RETENTION)
            .map(|(_, reason)| reason.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_refusal_counts_until_a_certificate_is_accepted() {
        let all = RefusedCallers::default();
        let at = Duration::from_secs;
        let revoked = Error::from(CertificateError::Revoked);
        all.refused("dc3".into(), at(10), &revoked);
        assert_eq!(
            (all.reason("dc3", at(20)), all.reason("dc2", at(20))),
            (Some(revoked.clone()), None)
        );
        assert_eq!(all.reason("dc3", at(10) + REFUSAL_RETENTION), None);
        all.accepted("dc3");
        assert!(all.is_empty());
        for n in 0..=MAX_DATACENTERS as u64 {
            all.refused(format!("dc{n}"), at(n), &revoked);
        }
        assert_eq!(all.reason("dc0", at(1)), None, "the oldest made room");
        assert_eq!(all.0.lock().len(), MAX_DATACENTERS);
    }
}
