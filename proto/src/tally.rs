//! Counts the instances of a service by their health.

use crate::catalog::{Check, Service, Tally};
use crate::drain::STAY_LOCAL_KEY;
use crate::selector::{Exclusion, PEERS_KEY, Selector};

impl Tally {
    /// Counts one instance. `checks` include those of its node.
    pub fn count<'a>(&mut self, service: &Service, checks: impl IntoIterator<Item = &'a Check>) {
        if let Some(peers) = service.meta.get(PEERS_KEY) {
            self.peers.clone_from(peers);
        }
        let strict = Selector {
            only_passing: true,
            ..Selector::default()
        };
        match strict.check_health(service, checks) {
            Ok(_) => self.passing += 1,
            Err(Exclusion::Warning(_)) => self.warning += 1,
            Err(_) => {
                self.critical += 1;
                return;
            }
        }
        self.stays_local |= service
            .meta
            .get(STAY_LOCAL_KEY)
            .is_some_and(|value| value == "true");
    }
}
