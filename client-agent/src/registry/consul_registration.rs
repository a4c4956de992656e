//! Turns the files in a Consul agent's data directory into registrations.

use std::time::Duration;

use causeway_api::consul_files::{self, TtlState};

use crate::registry::state::{NODE_MAINTENANCE, SERVICE_MAINTENANCE_PREFIX, SavedState};
use crate::registry::{CheckDefinition, CheckKind, Registration, Subdirectory};

/// The reason why a file of Consul holds no registration.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct InvalidFile(String);

/// Decodes one file of a directory. `unix`: the wall-clock time.
pub fn consul_registration(
    subdirectory: Subdirectory,
    bytes: &[u8],
    unix: Duration,
) -> Result<Registration, InvalidFile> {
    let decoded = match subdirectory {
        Subdirectory::Services => consul_files::service(bytes)
            .map(Box::new)
            .map(Registration::Service),
        Subdirectory::Checks => consul_files::check(bytes).map(check),
        Subdirectory::States => consul_files::ttl_state(bytes).map(|found| state(found, unix)),
    };
    decoded.map_err(|error| InvalidFile(error.0))
}

fn check(mut check: CheckDefinition) -> Registration {
    if check.id == NODE_MAINTENANCE || check.id.starts_with(SERVICE_MAINTENANCE_PREFIX) {
        check.kind = CheckKind::Maintenance;
    }
    Registration::Check(Box::new(check))
}

fn state(state: TtlState, unix: Duration) -> Registration {
    Registration::State(SavedState {
        check_id: state.check_id,
        status: state.status,
        output: state.output,
        left: state.expires.saturating_sub(unix),
        is_expired: false,
    })
}
