//! Checks drains before they are written, and reads them by this server's clock.
#![allow(clippy::disallowed_methods, reason = "a drain ends by the wall clock")]

use std::time::{Duration, SystemTime};

use causeway_proto::config::Drain;
use causeway_proto::drain::{MAX_DURATION, MAX_TEXT_BYTES};
use causeway_proto::name;
use causeway_proto::operator::SetDrainRequest;
use causeway_proto::rejection::Reason;
use causeway_util::clock::unix_ms;
use tonic::Status;

use crate::store::State;

/// The drains that are in effect now.
pub(super) fn active(state: &State) -> Vec<Drain> {
    state.drains(unix_ms(SystemTime::now()))
}

/// The command for a request, with normalized names and the time of this leader.
pub(super) fn command(request: SetDrainRequest) -> Result<SetDrainRequest, Status> {
    let refuse = |text: String| Reason::Invalid.status(text);
    let mut drain = request.drain.unwrap_or_default();
    drain.datacenter = name::own_datacenter(&drain.datacenter)
        .map_err(|error| refuse(format!("the drain needs a valid datacenter: {error}")))?;
    drain.service = drain.service.to_lowercase();

    if Duration::from_millis(drain.remaining_ms) > MAX_DURATION {
        let hours = MAX_DURATION.as_secs() / 3600;
        return Err(refuse(format!(
            "a drain lasts {hours}h at most; repeat it to prolong it"
        )));
    }
    if drain.keep_percent > 99 {
        return Err(refuse(
            "a drained datacenter can keep 0 to 99% of the lookups".to_owned(),
        ));
    }
    if drain.reason.len().max(drain.service.len()) > MAX_TEXT_BYTES {
        return Err(refuse(format!(
            "the reason and the service of a drain may have {MAX_TEXT_BYTES} bytes each"
        )));
    }
    Ok(SetDrainRequest {
        drain: Some(drain),
        now_ms: unix_ms(SystemTime::now()),
    })
}
