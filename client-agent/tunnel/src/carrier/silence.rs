//! Notices that the machine of an instance is dead.
//!
//! The caller's agent acknowledges a program's packets, so the program's own keepalive and timeouts
//! say nothing about the instance. The holder therefore resets a connection whose packets go
//! unanswered for [`SILENCE_TIMEOUT`]. The kernel does that for an idle connection
//! ([`INSTANCE_KEEPALIVE`]). For unacknowledged data it would take 15 minutes, and its option
//! `TCP_USER_TIMEOUT` also ends a connection whose reader only pauses, so [`Silence`] watches that.

use std::time::Duration;

use socket2::TcpKeepalive;
use tokio::time::Instant;

use super::tcp_progress::TcpProgress;

pub(crate) const SILENCE_TIMEOUT: Duration = Duration::from_secs(45);
const CHECK_INTERVAL: Duration = Duration::from_secs(3);

/// Its probes together take [`SILENCE_TIMEOUT`].
pub(crate) const INSTANCE_KEEPALIVE: TcpKeepalive = TcpKeepalive::new()
    .with_time(Duration::from_secs(15))
    .with_interval(Duration::from_secs(5))
    .with_retries(9);

/// Watches a connection for as long as it has unacknowledged data.
#[derive(Debug, Default)]
pub(crate) struct Silence {
    next_check: Option<Instant>,
    unanswered_since: Option<Instant>,
}

impl Silence {
    /// Reports that something was written.
    pub(crate) fn watch(&mut self, now: Instant) {
        self.next_check.get_or_insert(now + CHECK_INTERVAL);
    }

    pub(crate) fn next_check(&self) -> Option<Instant> {
        self.next_check
    }

    /// Returns whether the peer has been silent for too long. `None`: the kernel does not tell.
    pub(crate) fn check(&mut self, now: Instant, progress: Option<TcpProgress>) -> bool {
        let Some(progress) = progress.filter(|progress| !progress.is_done) else {
            *self = Self::default();
            return false;
        };
        self.next_check = Some(now + CHECK_INTERVAL);
        if !progress.is_unanswered {
            self.unanswered_since = None;
            return false;
        }
        // The last acknowledgement can be much older than the first unanswered packet.
        let waited = now - *self.unanswered_since.get_or_insert(now);
        waited.min(progress.since_last_ack) >= SILENCE_TIMEOUT
    }
}

#[cfg(test)]
#[allow(clippy::disallowed_methods, reason = "any instant will do")]
mod tests {
    use super::*;

    /// The second at which a connection ends, given for each second whether a packet is unanswered
    /// and how old the last acknowledgement is.
    fn ends_at(state: impl Fn(u64) -> (bool, u64)) -> Option<u64> {
        let (start, mut silence) = (Instant::now(), Silence::default());
        silence.watch(start);
        loop {
            let now = silence.next_check()?;
            let second = Some((now - start).as_secs()).filter(|it| *it < 3600)?;
            let (is_unanswered, since_last_ack) = state(second);
            let progress = TcpProgress {
                is_done: false,
                is_unanswered,
                since_last_ack: Duration::from_secs(since_last_ack),
            };
            if silence.check(now, Some(progress)) {
                return Some(second);
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn only_unanswered_packets_end_a_connection() {
        let dead = |second| (true, second);
        let dead_after_idling = |second| (true, second + 14);
        let dies_in_a_transfer = |second: u64| (true, second.saturating_sub(300));
        let paused = |second| (false, second % 120);
        let short_outages = |second| (true, second % 40);
        assert_eq!(ends_at(dead), Some(48));
        assert_eq!(ends_at(dead_after_idling), Some(48));
        assert_eq!(ends_at(dies_in_a_transfer), Some(345));
        assert_eq!(ends_at(paused), None);
        assert_eq!(ends_at(short_outages), None);
    }
}
