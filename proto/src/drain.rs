//! Drains: orders to avoid a datacenter for a while. Each datacenter stores those that it follows
//! in its own log, so they work without the primary and without the drained datacenter.

use std::time::Duration;

use crate::catalog::ServiceHealth;
use crate::config::Drain;

/// Maximum duration of a drain. A forgotten one must end by itself.
pub const MAX_DURATION: Duration = Duration::from_secs(72 * 3600);
/// Maximum number of drains in one datacenter. Every agent receives all of them.
pub const MAX_DRAINS: usize = 256;
/// Maximum length of a reason or of a service's name, in bytes.
pub const MAX_TEXT_BYTES: usize = 256;
/// The key in a service's metadata with which a healthy instance keeps the lookups of its own
/// datacenter there.
pub const STAY_LOCAL_KEY: &str = "causeway-stay-local";

/// Whether an instance sets [`STAY_LOCAL_KEY`].
pub fn stays_local(instance: &ServiceHealth) -> bool {
    let service = instance.service.as_ref();
    service
        .and_then(|service| service.meta.get(STAY_LOCAL_KEY))
        .is_some_and(|value| value == "true")
}

/// The percentage of a service's lookups that a datacenter keeps; `None`: it is not drained. A
/// drain of that service goes before one of all services.
pub fn kept_percent(drains: &[Drain], datacenter: &str, service: &str) -> Option<u32> {
    let applies = |drain: &&Drain| {
        drain.datacenter.eq_ignore_ascii_case(datacenter)
            && (drain.service.is_empty() || drain.service.eq_ignore_ascii_case(service))
    };
    let drain = drains
        .iter()
        .filter(applies)
        .max_by_key(|drain| drain.service.len())?;
    Some(drain.keep_percent)
}
