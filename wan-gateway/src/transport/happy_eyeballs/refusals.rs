//! Keeps a gateway from repeating what a proxy has refused.
//!
//! A refusal is not packet loss. Repeating it fills the proxy's log, and a repeated login locks a
//! directory account. Refusals count for one address at one proxy machine, because proxies also ask
//! for another login where only the address is forbidden.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use super::MAX_REMEMBERED;
use crate::transport::fault::{DialError, Fault};

/// The bounds of the pause after a refusal. Between them, it is half the age of the refusal.
const MIN_PAUSE: Duration = Duration::from_secs(1);
const MAX_PAUSE: Duration = Duration::from_secs(60);

/// The machine that was connected to, and the address of the gateway.
pub(super) type Key = (SocketAddr, String);

#[derive(Debug)]
struct Refusal {
    error: DialError,
    since: Instant,
    retry_at: Instant,
}

#[derive(Debug, Default)]
pub(super) struct Refusals(BTreeMap<Key, Refusal>);

impl Refusals {
    /// Returns the last refusal, unless it is time for one more attempt.
    pub(super) fn admit(&mut self, now: Instant, key: &Key) -> Result<(), DialError> {
        match self.0.get_mut(key) {
            Some(refusal) if now < refusal.retry_at => return Err(refusal.error.clone()),
            Some(refusal) => refusal.retry_at = now + MIN_PAUSE,
            None => {}
        }
        Ok(())
    }

    /// The refusal of a login at this proxy for one of these addresses.
    pub(super) fn login(
        &self,
        now: Instant,
        proxy: SocketAddr,
        counts: impl Fn(&str) -> bool,
    ) -> Option<&DialError> {
        let of_proxy = self.0.iter().filter(|((at, address), it)| {
            *at == proxy && counts(address) && now < it.retry_at + MIN_PAUSE * 5
        });
        of_proxy
            .map(|(_, refusal)| &refusal.error)
            .find(|error| error.fault == Fault::ProxyLogin)
    }

    /// Notes a refusal, and returns whether it is new.
    pub(super) fn refused(&mut self, now: Instant, key: Key, error: &DialError) -> bool {
        let known = self
            .0
            .remove(&key)
            .filter(|known| known.error.fault == error.fault);
        let since = known.as_ref().map_or(now, |known| known.since);
        // The other addresses are no longer dialled.
        self.0
            .retain(|_, other| now < other.retry_at + MAX_PAUSE * 10);
        if self.0.len() >= MAX_REMEMBERED {
            self.0.pop_first();
        }

        let pause = if error.fault == Fault::ProxyLogin {
            // All addresses together make about one attempt a minute.
            let others = self
                .0
                .values()
                .filter(|other| other.error.fault == Fault::ProxyLogin);
            others.fold(MAX_PAUSE, |pause, _| pause + MAX_PAUSE)
        } else if error.fault.is_temporary() {
            // A filter and a load balancer without a gateway look alike.
            (now.duration_since(since) / 10).min(2 * MIN_PAUSE)
        } else {
            (now.duration_since(since) / 2).clamp(MIN_PAUSE, MAX_PAUSE)
        };
        self.0.insert(
            key,
            Refusal {
                error: error.clone(),
                since,
                retry_at: now + pause,
            },
        );
        known.is_none()
    }

    /// Notes an attempt that was not refused. A login that works again does so for all addresses.
    pub(super) fn passed(&mut self, key: &Key) {
        let is_login = |refusal: &Refusal| refusal.error.fault == Fault::ProxyLogin;
        if self.0.remove(key).as_ref().is_some_and(is_login) {
            self.0.retain(|_, other| !is_login(other));
        }
    }
}

#[cfg(test)]
#[allow(clippy::disallowed_methods, reason = "an instant to count from")]
mod tests {
    use super::*;

    #[test]
    fn a_refused_login_is_repeated_once_a_minute_however_many_addresses_are_dialled() {
        for addresses in [1, 3, 10] {
            let key = |n| {
                (
                    SocketAddr::from(([192, 0, 2, 1], 3128)),
                    format!("hub{n}:443"),
                )
            };
            let error = DialError::new(Fault::ProxyLogin, "407");
            let (mut refusals, mut now) = (Refusals::default(), Instant::now());
            let (mut attempts, mut logged) = (0, 0);
            for _ in 0..3600 {
                now += Duration::from_secs(1);
                for key in (0..addresses).map(key) {
                    if refusals.admit(now, &key).is_ok() {
                        attempts += 1;
                        logged += i32::from(refusals.refused(now, key, &error));
                    }
                }
            }
            assert_eq!((attempts, logged), (59 + addresses, addresses));

            assert_eq!(refusals.admit(now, &key(addresses - 1)), Err(error));
            refusals.passed(&key(0));
            assert_eq!(refusals.admit(now, &key(addresses - 1)), Ok(()));
        }
    }
}
