//! Tells a secondary that has lost its data from one that is new.
//!
//! With each read of a replica, a secondary says when its data began. The primary stores the first such time, and answers with it.
//! It stores another one only after a restore, an acceptance or a removal of that secondary.

use std::sync::atomic::{AtomicU64, Ordering};

use causeway_proto::command::Command;
use http::HeaderMap;

use crate::store::State;

/// Has a Unix time in milliseconds, which is only compared for equality.
const FOUNDED: &str = "causeway-founded";
/// Says that an operator has restored or accepted the data.
const SETTLED: &str = "causeway-settled";

fn founded(headers: &HeaderMap) -> Option<u64> {
    headers.get(FOUNDED)?.to_str().ok()?.parse().ok()
}

/// Whether an operator has restored or accepted this data.
pub(crate) fn is_settled(state: &State) -> bool {
    state.restored_at() > 0 || state.history().accepted > 0
}

/// Describes this datacenter's data in a request to the primary.
pub(crate) fn introduce(state: &State, request: &mut HeaderMap) {
    if let Some(time) = state.founded_ms() {
        request.insert(FOUNDED, time.into());
    }
    if is_settled(state) {
        request.insert(SETTLED, 1_u64.into());
    }
}

/// Answers such a request in the primary. Returns the command that stores a new time.
pub(crate) fn witness(
    state: &State,
    from: &str,
    request: &HeaderMap,
    response: &mut HeaderMap,
) -> Option<Command> {
    let (theirs, stored) = (founded(request)?, state.founding_of(from));
    let valid = stored
        .filter(|_| !request.contains_key(SETTLED))
        .unwrap_or(theirs);
    response.insert(FOUNDED, valid.into());
    (stored != Some(valid)).then(|| state.write_founding(from, valid))
}

/// The primary's last answer.
#[derive(Debug)]
pub(crate) struct Remembered(AtomicU64);

impl Default for Remembered {
    fn default() -> Self {
        Self(AtomicU64::new(u64::MAX))
    }
}

impl Remembered {
    pub(crate) fn record(&self, response: &HeaderMap) {
        if let Some(time) = founded(response) {
            self.0.store(time, Ordering::Relaxed);
        }
    }

    /// Whether the primary knew this datacenter with other data.
    pub(crate) fn differs_from(&self, state: &State) -> bool {
        let time = self.0.load(Ordering::Relaxed);
        time != u64::MAX && state.founded_ms() != Some(time)
    }
}
