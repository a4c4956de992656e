//! Decides whether a connection for flows has been silent for too long.

use std::time::Duration;

use tokio::time::Instant;

use crate::transport::quic::endpoint::KEEP_ALIVE_INTERVAL;

/// Interval at which connections are checked, and time without a sign of life after which one
/// is closed; its flows continue over another. Where only UDP is lost, [`is_dead`] tells sooner.
pub(super) const LIVENESS_INTERVAL: Duration = Duration::from_millis(250);
pub(super) const SILENCE_TIMEOUT: Duration = Duration::from_millis(2500);
/// A link over TCP works if it received something at this check or the last. Its state proves less:
/// in a blackout it stays up longer than one over UDP.
const MAX_WORKING_TCP_SILENCE: Duration = Duration::from_millis(375);

/// Measures for how long a counter has not grown.
pub(super) struct Silence {
    progress: u64,
    last_progress: Instant,
}

impl Silence {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            progress: 0,
            last_progress: now,
        }
    }

    pub(super) fn measure(&mut self, now: Instant, progress: u64) -> Duration {
        if progress > std::mem::replace(&mut self.progress, progress) {
            self.last_progress = now;
        }
        now.duration_since(self.last_progress)
    }
}

/// Whether a QUIC connection is dead that was silent for this time. If UDP is lost, a missing
/// answer to a keepalive is enough. `only_tcp`: the silence of the links over TCP, if no others are
/// up.
///
/// quinn postpones its keepalive whenever that of the peer arrives, so an idle connection may have
/// nothing to be acknowledged. A peer that sends keepalives but does not hear us closes it itself.
pub(super) fn is_dead(
    silence: Duration,
    without_ping: Duration,
    rtt: Duration,
    only_tcp: Option<Duration>,
) -> bool {
    let is_udp_lost = only_tcp.is_some_and(|silence| silence < MAX_WORKING_TCP_SILENCE);
    silence.min(without_ping) > SILENCE_TIMEOUT
        || silence > KEEP_ALIVE_INTERVAL + rtt * 3 && is_udp_lost
}
