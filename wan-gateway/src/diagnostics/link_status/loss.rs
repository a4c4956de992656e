//! Measures the recent packet loss of a link. Its counters cover its whole life, which may be months.

use std::time::{Duration, Instant};

use causeway_proto::federation::GatewayStatus;
use causeway_proto::findings::Kind;
use causeway_proto::verdict::{Finding, Severity};

use super::Packets;

/// A period has at least this many packets, and at least this duration.
const MIN_PACKETS: u64 = 100;
const MIN_PERIOD: Duration = Duration::from_secs(30);
/// The loss from which a link gets a note. Congestion control causes less on a full line.
const NOTABLE_PERCENT: u32 = 10;

/// The counters of a link at the beginning of the last period, and of the current one.
#[derive(Debug)]
pub(crate) struct RecentLoss {
    marks: [Packets; 2],
    marked_at: Instant,
}

impl RecentLoss {
    pub(crate) fn new(now: Instant) -> Self {
        Self {
            marks: Default::default(),
            marked_at: now,
        }
    }

    /// The loss in both periods; `None`: the link has sent too few packets.
    pub(crate) fn percent(&mut self, now: Instant, packets: Packets) -> Option<u32> {
        let [_, current] = self.marks;
        if now >= self.marked_at + MIN_PERIOD && packets.sent >= current.sent + MIN_PACKETS {
            (self.marks, self.marked_at) = ([current, packets], now);
        }
        // The counters begin anew when the link moves to another address.
        if packets.sent < current.sent {
            *self = Self::new(now);
        }
        let [first, _] = self.marks;
        let sent = Some(packets.sent.saturating_sub(first.sent)).filter(|it| *it >= MIN_PACKETS)?;
        u32::try_from((100 * packets.lost.saturating_sub(first.lost) / sent).min(100)).ok()
    }
}

/// The note on a datacenter whose link in use loses many packets.
pub(crate) fn finding(own: &str, status: &GatewayStatus) -> Option<Finding> {
    let link = status.links.iter().find(|link| link.chosen)?;
    let percent = link.loss_percent.filter(|it| *it >= NOTABLE_PERCENT)?;
    let name = &status.record.as_ref()?.datacenter;
    let summary = format!("the link from {own} to {name} loses many packets");
    let finding = Finding::new(Kind::Line, Severity::Note, name, summary)
        .because(format!("{percent} % lately"))
        .costs(
            "Requests and connections to it are slower, and the link may break",
            "Have the line checked. `causeway federation status -detailed` shows the counters",
        );
    Some(finding)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[allow(clippy::disallowed_methods, reason = "any instant does")]
    fn a_long_past_hides_neither_a_new_loss_nor_its_end() {
        let start = Instant::now();
        let (mut loss, mut packets, mut second) = (RecentLoss::new(start), Packets::default(), 0);
        let mut run = |seconds, lost| {
            let step = |_| {
                (packets.sent, packets.lost, second) =
                    (packets.sent + 4, packets.lost + lost, second + 1);
                loss.percent(start + Duration::from_secs(second), packets)
            };
            Vec::from_iter((0..seconds).map(step)).pop().flatten()
        };
        assert_eq!(run(5, 1), None);
        assert_eq!(run(86_400, 0), Some(0));
        assert_eq!(run(60, 1), Some(25));
        assert_eq!(run(60, 0), Some(0));
    }
}
