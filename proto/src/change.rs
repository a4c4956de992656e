//! Relates the changes of the journal to services.

use crate::journal::Change;
use crate::journal::change::Change as What;

impl Change {
    /// Whether it concerns an instance of this service, or the health of any node.
    pub fn may_affect(&self, service: &str) -> bool {
        match &self.change {
            Some(What::Health(health)) => {
                health.service_id.is_empty() || health.service_name.eq_ignore_ascii_case(service)
            }
            Some(What::Registration(registration)) => {
                registration.service_name.eq_ignore_ascii_case(service)
            }
            _ => false,
        }
    }
}
