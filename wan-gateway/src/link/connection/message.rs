//! Messages between two linked gateways, other than calls.

use causeway_proto::federation::v1::GossipFrame;
use prost::Message;

/// First byte of a one-way stream or datagram with a gossip frame. No [`Probe`] begins with it.
pub(super) const FRAME: u8 = 1;
/// First byte of a one-way stream: the sender is stopping, or has replaced this link.
pub(super) const DRAIN: u8 = 2;
/// First byte of a one-way stream: the sender's certificate changed, dial this link anew.
pub(super) const RENEW: u8 = 3;
/// First byte of a one-way stream with a [`Question`].
pub(super) const EXAMINE: u8 = 4;
/// First byte of a one-way stream with a [`Report`].
pub(super) const REPORT: u8 = 5;

/// First byte of a one-way stream: dial a connection for flows beside this link. The sender's node
/// name follows. Releases up to 0.5.0 send none, and must not be dialled by name: 0.5.0 would not
/// set the socket options for flows on such a TCP connection.
pub(super) const FLOWS: u8 = 6;
/// First byte of a one-way stream with an [`Inventory`].
pub(super) const INVENTORY: u8 = 7;
/// First byte of a one-way stream: the connection that [`FLOWS`] asked for will not come.
pub(super) const NO_FLOWS: u8 = 8;

/// A datagram that asks for a sign of life, or answers.
#[derive(Clone, Copy, PartialEq, Message)]
pub(super) struct Probe {
    #[prost(bool, tag = "1")]
    pub(super) reply: bool,
    /// Digest of the sender's directory.
    #[prost(fixed64, tag = "2")]
    pub(super) digest: u64,
    /// The sender's clock, to detect skew.
    #[prost(uint64, tag = "3")]
    pub(super) unix_ms: u64,
    /// Only release 0.7.0 reads it; see [`causeway_proto::previous_release`].
    #[prost(uint32, tag = "4")]
    pub(super) revision: u32,
    /// In an answer: `unix_ms` of the probe.
    #[prost(uint64, tag = "5")]
    pub(super) echo_ms: u64,
}

impl Probe {
    /// The peer's clock minus ours in milliseconds, by this answer, which arrived at `our_ms`. The
    /// peer read its clock at some time during the round trip. The result is the smallest skew
    /// that agrees with that, so a delay in either direction never looks like a skew.
    pub(super) fn skew_ms(&self, our_ms: u64) -> Option<i64> {
        let ahead_of = |ms: u64| self.unix_ms.wrapping_sub(ms).cast_signed();
        let least = ahead_of(our_ms);
        let most = ahead_of(self.echo_ms);
        if self.echo_ms == 0 || least > most {
            return None;
        }
        Some(0.clamp(least, most))
    }
}

/// The records that the sender has. The receiver answers with those that it lacks.
#[derive(Clone, PartialEq, Eq, Message)]
pub(crate) struct Inventory {
    /// A hash for each record.
    #[prost(fixed64, repeated, tag = "1")]
    pub(crate) items: Vec<u64>,
    /// Whether it follows an inventory of the receiver, and so asks for none in return.
    #[prost(bool, tag = "2")]
    pub(crate) is_reply: bool,
}

/// Requests a connectivity check of the way between the two gateways.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub(crate) struct Question {
    #[prost(fixed64, tag = "1")]
    pub(crate) nonce: u64,
}

/// One finding of a [`Report`].
#[derive(Clone, PartialEq, Eq, Message)]
pub(crate) struct ReportedFinding {
    /// `PASS`, `FAIL` or `SKIP`.
    #[prost(string, tag = "1")]
    pub(crate) verdict: String,
    #[prost(string, tag = "2")]
    pub(crate) check: String,
    #[prost(string, tag = "3")]
    pub(crate) subject: String,
    #[prost(string, tag = "4")]
    pub(crate) found: String,
    #[prost(string, tag = "5")]
    pub(crate) advice: String,
}

/// The answer to a [`Question`].
#[derive(Clone, PartialEq, Eq, Message)]
pub(crate) struct Report {
    #[prost(fixed64, tag = "1")]
    pub(crate) nonce: u64,
    #[prost(message, repeated, tag = "2")]
    pub(crate) findings: Vec<ReportedFinding>,
    /// Why there are no findings.
    #[prost(string, tag = "3")]
    pub(crate) error: String,
}

/// A message to send on a one-way stream.
pub(crate) enum LinkMessage {
    Frame(Box<GossipFrame>),
    Inventory(Inventory),
    Question(Question),
    Report(Report),
    /// Asks the peer for no new calls on this link.
    Drain,
    /// Asks the peer, which dialled this link, to replace it.
    Renew,
}

impl From<GossipFrame> for LinkMessage {
    fn from(frame: GossipFrame) -> Self {
        Self::Frame(Box::new(frame))
    }
}

impl LinkMessage {
    pub(crate) fn encode(&self) -> Vec<u8> {
        match self {
            Self::Frame(frame) => encoded(frame),
            Self::Inventory(inventory) => tagged(INVENTORY, inventory),
            Self::Question(question) => tagged(EXAMINE, question),
            Self::Report(report) => tagged(REPORT, report),
            Self::Drain => vec![DRAIN],
            Self::Renew => vec![RENEW],
        }
    }
}

/// Decodes a gossip frame; `None`: invalid.
pub(super) fn decoded(body: &[u8]) -> Option<GossipFrame> {
    GossipFrame::decode(body)
        .ok()
        .filter(|frame| !frame.from_datacenter.is_empty())
}

pub(super) fn encoded(frame: &GossipFrame) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(1 + frame.encoded_len());
    bytes.push(FRAME);
    // Growing a vector does not fail.
    let _ = frame.encode(&mut bytes);
    bytes
}

pub(super) fn tagged(tag: u8, message: &impl Message) -> Vec<u8> {
    let mut bytes = vec![tag];
    // Growing a vector does not fail.
    let _ = message.encode(&mut bytes);
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_delay_is_no_skew() {
        // Our clock when the probe left, the peer's when it answered, and ours at the answer.
        for (echo_ms, unix_ms, our_ms, expected) in [
            (100_000, 119_000, 119_010, Some(0)),
            (100_000, 100_010, 119_000, Some(0)),
            (100_000, 160_010, 100_020, Some(59_990)),
            (100_000, 40_010, 100_020, Some(-59_990)),
            // An answer without clocks, and one after our clock was set back.
            (0, 0, 100_020, None),
            (100_000, 100_010, 50_000, None),
        ] {
            let answer = Probe {
                echo_ms,
                unix_ms,
                ..Probe::default()
            };
            assert_eq!(answer.skew_ms(our_ms), expected, "{answer:?} at {our_ms}");
        }
    }
}
