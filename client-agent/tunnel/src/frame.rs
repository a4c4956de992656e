//! Wire format of a flow: frames of kind, length (big endian) and payload.
//!
//! Unknown kinds are skipped, so that later releases can add some.

use std::time::Duration;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use causeway_proto::selector::Selector;
use prost::Message;

/// Size of a frame's header, in bytes.
pub const HEADER_BYTES: usize = 5;
/// Maximum size of a payload other than data, in bytes.
const MAX_CONTROL_BYTES: usize = 4096;
/// Maximum size of a datagram, in bytes.
const MAX_DATAGRAM_BYTES: usize = 65_535;
/// Maximum size of the data frames that we send, in bytes.
pub const MAX_DATA_BYTES: usize = 64 << 10;
/// Maximum size of the frames in one envelope of [`early`], in bytes.
pub const MAX_EARLY_BYTES: usize = MAX_CONTROL_BYTES;

const OPEN: u8 = 1;
const RESUME: u8 = 2;
const ACCEPT: u8 = 3;
const REFUSE: u8 = 4;
const DATA: u8 = 5;
const ACK: u8 = 6;
const FIN: u8 = 7;
const RESET: u8 = 8;
const HOLDER: u8 = 9;
const BLOCKED: u8 = 10;
const DATAGRAM: u8 = 11;
const EARLY: u8 = 12;
const RECEIPT: u8 = 13;
const UPTIME: u8 = 14;

/// Identifies a flow. Random and known only to its two ends, since it is sufficient to resume the
/// flow.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct FlowId(pub [u8; 16]);

impl std::fmt::Debug for FlowId {
    /// Never shows the secret.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("FlowId")
    }
}

/// The bytes that an end has received, and its window. The end of a stream counts as one byte.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Position {
    /// Offset after the last byte received.
    pub received: u64,
    /// Offset up to which the other end may send.
    pub limit: u64,
}

/// Target of a new flow.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Target {
    /// Name of the service.
    #[prost(string, tag = "1")]
    pub service: String,
    /// Port that the program connected to.
    #[prost(uint32, tag = "2")]
    pub port: u32,
    /// The program's node.
    #[prost(string, tag = "3")]
    pub from_node: String,
    /// Required node, whatever its health; empty: any with a healthy instance.
    #[prost(string, tag = "4")]
    pub node: String,
    /// The program's source port, for the service's log.
    #[prost(uint32, tag = "5")]
    pub from_port: u32,
    /// Whether the program sends datagrams. Then only frames of [`Frame::Datagram`] follow.
    #[prost(bool, tag = "6")]
    pub udp: bool,
    /// The conditions on the instance. If it is absent, any healthy one will do.
    #[prost(message, optional, boxed, tag = "7")]
    pub selector: Option<Box<Selector>>,
    /// Nodes whose instances have refused this flow already.
    #[prost(string, repeated, tag = "8")]
    pub avoided_nodes: Vec<String>,
    /// Whether the calling gateway vouches for `from_node`. The receiving gateway sets this,
    /// whatever the caller has sent; one of release 0.2.0 drops it.
    #[prost(bool, tag = "9")]
    pub is_vouched: bool,
    /// The node whose instance the caller has drawn. It is tried first, if it is still eligible.
    #[prost(string, tag = "10")]
    pub drawn_node: String,
    /// The only nodes that may take the [`early`] frames of this stream.
    #[prost(string, repeated, tag = "11")]
    pub early_holders: Vec<String>,
    /// One of those nodes, after the first stream was lost. This stream goes to that node alone, and
    /// continues the flow if it is there.
    #[prost(string, tag = "12")]
    pub sought_holder: String,
    /// Whether only the instances of the drawn node are tried, all at once. A trial has further flows for
    /// the other nodes.
    #[prost(bool, tag = "13")]
    pub is_trial: bool,
}

/// What the holder of a new flow tells its caller.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Receipt {
    /// Whether it takes the [`early`] frames. Otherwise, the caller sends their content again.
    #[prost(bool, tag = "1")]
    pub takes_early_bytes: bool,
    /// The gateways of its datacenter, if it is one of them and stands in for the instance's agent.
    #[prost(string, repeated, tag = "2")]
    pub gateways: Vec<String>,
}

impl Target {
    /// The program's node, if its gateway vouches for the name.
    pub fn vouched_node(&self) -> Option<&str> {
        self.is_vouched.then_some(&self.from_node)
    }
}

#[derive(Clone, PartialEq, Message)]
struct OpenMessage {
    #[prost(bytes = "vec", tag = "1")]
    id: Vec<u8>,
    #[prost(message, optional, tag = "2")]
    target: Option<Target>,
    #[prost(uint64, tag = "3")]
    received: u64,
    #[prost(uint64, tag = "4")]
    limit: u64,
    #[prost(string, tag = "5")]
    holder: String,
    /// The port of a target with a narrow selector, whose own port is then 0. Release 0.2.0 drops
    /// the selector and this field, and refuses port 0 instead of choosing a wrong instance.
    #[prost(uint32, tag = "6")]
    selected_port: u32,
}

#[derive(Clone, PartialEq, Message)]
struct RefuseMessage {
    #[prost(uint32, tag = "1")]
    refusal: u32,
    #[prost(string, tag = "2")]
    text: String,
    /// The [`Miss`] of [`Refusal::NoInstance`].
    #[prost(uint32, tag = "3")]
    miss: u32,
}

/// Why no instance has got a flow.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Miss {
    /// The machine has refused the connection.
    Closed = 1,
    /// The machine has not answered. It may be dead, or the backlog of the port may be full.
    Silent = 2,
    /// No instance could be tried, the flow has never reached the sought holder, or the other side
    /// gives no reason.
    Untried = 0,
}

/// Why a flow was refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Refusal {
    /// The service is not exported with `connect`.
    NotExported,
    /// No instance has got the flow.
    NoInstance(Miss),
    /// The datacenter has reached its limit of flows.
    Limit,
    /// The flow has ended, or its end was restarted.
    Unknown,
    /// The caller's gateway does not allow this machine or its token to connect.
    Denied,
    /// Anything else.
    Other,
}

impl Refusal {
    const ALL: [Self; 8] = [
        Self::NotExported,
        Self::NoInstance(Miss::Closed),
        Self::NoInstance(Miss::Silent),
        Self::NoInstance(Miss::Untried),
        Self::Limit,
        Self::Unknown,
        Self::Denied,
        Self::Other,
    ];

    /// Name in metrics.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::NotExported => "not-exported",
            Self::NoInstance(_) => "no-instance",
            Self::Limit => "limit",
            Self::Unknown => "unknown-flow",
            Self::Denied => "denied",
            Self::Other => "other",
        }
    }

    fn code(self) -> u32 {
        match self {
            Self::NotExported => 1,
            Self::NoInstance(_) => 2,
            Self::Limit => 3,
            Self::Unknown => 4,
            Self::Denied => 5,
            Self::Other => 0,
        }
    }

    fn miss_code(self) -> u32 {
        match self {
            Self::NoInstance(miss) => miss as u32,
            _ => 0,
        }
    }

    /// Decodes a refusal. If `miss` is unknown, the result still has the kind that `code` names.
    fn from_codes(code: u32, miss: u32) -> Self {
        let of_kind = Self::ALL
            .into_iter()
            .filter(|refusal| refusal.code() == code);
        let closest = of_kind.max_by_key(|refusal| refusal.miss_code() == miss);
        closest.unwrap_or(Self::Other)
    }
}

/// One frame.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Frame {
    /// Starts a flow.
    Open(FlowId, Target, Position),
    /// Resumes a flow on a new stream. Names the node from [`Frame::Holder`].
    Resume(FlowId, Position, String),
    /// Names the node where the flow ends, before [`Frame::Accept`]. Before [`Frame::Refuse`], it
    /// names the node that failed, and says that instances on other nodes are left to try.
    Holder(String),
    /// Precedes the [`Frame::Holder`] of a new TCP flow.
    Receipt(Receipt),
    /// Precedes the [`Frame::Refuse`] of a sought holder that has not taken the early bytes. It speaks
    /// only for the time for which its process has run.
    Uptime(Duration),
    /// Accepts [`Frame::Open`] or [`Frame::Resume`].
    Accept(Position),
    /// Refuses them; nothing follows.
    Refuse(Refusal, String),
    /// Data of the program. A decoder returns it in chunks as it arrives.
    Data(Bytes),
    /// Acknowledges bytes and enlarges the window.
    Ack(Position),
    /// A complete datagram.
    Datagram(Bytes),
    /// The sender has used up its window.
    Blocked,
    /// The sender's program closed its sending half.
    Fin,
    /// Aborts the flow, or confirms that.
    Reset,
}

/// Why bytes are not valid frames.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum FrameError {
    /// The frame is too long.
    #[error("a frame of kind {0} with {1} bytes")]
    Long(u8, usize),
    /// The payload is invalid.
    #[error("a frame of kind {0} that cannot be read")]
    Payload(u8),
}

fn put_header(out: &mut BytesMut, kind: u8, len: usize) {
    out.put_u8(kind);
    out.put_u32(u32::try_from(len).unwrap_or(u32::MAX));
}

fn put_control(out: &mut BytesMut, kind: u8, message: &impl Message) {
    put_header(out, kind, message.encoded_len());
    // Fails only for lack of room, and the buffer grows.
    let _ = message.encode(out);
}

fn put_position(out: &mut BytesMut, kind: u8, at: Position) {
    put_header(out, kind, 16);
    out.put_u64(at.received);
    out.put_u64(at.limit);
}

/// Puts whole frames that precede the other end's answer into an envelope. A node skips it, as it
/// does any unknown kind, unless it has called [`Decoder::take_early_frames`].
pub fn early(frames: &[u8]) -> Bytes {
    let mut out = BytesMut::with_capacity(HEADER_BYTES + frames.len());
    put_header(&mut out, EARLY, frames.len());
    out.put_slice(frames);
    out.freeze()
}

impl Frame {
    /// The node to which a stream with this first frame must go, if it cannot start a flow.
    pub fn sought_holder(&self) -> Option<&str> {
        match self {
            Self::Resume(_, _, holder) => Some(holder),
            Self::Open(_, target, _) if !target.sought_holder.is_empty() => {
                Some(&target.sought_holder)
            }
            _ => None,
        }
    }

    /// Appends the encoded frame.
    pub fn encode(&self, out: &mut BytesMut) {
        match self {
            Self::Open(id, target, at) => {
                let mut target = target.clone();
                let is_narrow = target.selector.as_deref().is_some_and(Selector::is_narrow);
                let message = OpenMessage {
                    id: id.0.to_vec(),
                    selected_port: if is_narrow {
                        std::mem::take(&mut target.port)
                    } else {
                        0
                    },
                    target: Some(target),
                    received: at.received,
                    limit: at.limit,
                    holder: String::new(),
                };
                put_control(out, OPEN, &message);
            }
            Self::Resume(id, at, holder) => {
                let holder = holder.clone();
                let message = OpenMessage {
                    id: id.0.to_vec(),
                    target: None,
                    received: at.received,
                    limit: at.limit,
                    holder,
                    selected_port: 0,
                };
                put_control(out, RESUME, &message);
            }
            Self::Holder(node) => {
                put_header(out, HOLDER, node.len());
                out.put_slice(node.as_bytes());
            }
            Self::Receipt(receipt) => put_control(out, RECEIPT, receipt),
            Self::Uptime(time) => {
                let millis = u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
                put_control(out, UPTIME, &millis);
            }
            Self::Accept(at) => put_position(out, ACCEPT, *at),
            Self::Refuse(refusal, text) => {
                let max_len = text
                    .char_indices()
                    .nth(MAX_CONTROL_BYTES / 8)
                    .map_or(text.len(), |(at, _)| at);
                let text = text.get(..max_len).unwrap_or_default().to_owned();
                put_control(
                    out,
                    REFUSE,
                    &RefuseMessage {
                        refusal: refusal.code(),
                        text,
                        miss: refusal.miss_code(),
                    },
                );
            }
            Self::Data(bytes) => {
                put_header(out, DATA, bytes.len());
                out.put_slice(bytes);
            }
            Self::Datagram(bytes) => {
                put_header(out, DATAGRAM, bytes.len());
                out.put_slice(bytes);
            }
            Self::Ack(at) => put_position(out, ACK, *at),
            Self::Blocked => put_header(out, BLOCKED, 0),
            Self::Fin => put_header(out, FIN, 0),
            Self::Reset => put_header(out, RESET, 0),
        }
    }

    fn read(kind: u8, mut payload: Bytes) -> Result<Option<Self>, FrameError> {
        let bad = FrameError::Payload(kind);
        Ok(Some(match kind {
            OPEN | RESUME => {
                let message = OpenMessage::decode(payload).map_err(|_| bad)?;
                let id = FlowId(message.id.try_into().map_err(|_| bad)?);
                let at = Position {
                    received: message.received,
                    limit: message.limit,
                };
                match (kind, message.target) {
                    (OPEN, Some(mut target)) => {
                        target.port = target.port.max(message.selected_port);
                        Self::Open(id, target, at)
                    }
                    (RESUME, None) => Self::Resume(id, at, message.holder),
                    _ => return Err(bad),
                }
            }
            ACCEPT | ACK => {
                if payload.len() != 16 {
                    return Err(bad);
                }
                let at = Position {
                    received: payload.get_u64(),
                    limit: payload.get_u64(),
                };
                if kind == ACK {
                    Self::Ack(at)
                } else {
                    Self::Accept(at)
                }
            }
            REFUSE => {
                let message = RefuseMessage::decode(payload).map_err(|_| bad)?;
                let refusal = Refusal::from_codes(message.refusal, message.miss);
                Self::Refuse(refusal, message.text)
            }
            HOLDER => Self::Holder(String::from_utf8(payload.to_vec()).map_err(|_| bad)?),
            RECEIPT => Self::Receipt(Receipt::decode(payload).map_err(|_| bad)?),
            UPTIME => Self::Uptime(Duration::from_millis(
                u64::decode(payload).map_err(|_| bad)?,
            )),
            DATAGRAM => Self::Datagram(payload),
            BLOCKED => Self::Blocked,
            FIN => Self::Fin,
            RESET => Self::Reset,
            _ => return Ok(None),
        }))
    }
}

/// Decodes frames from bytes that are split anywhere.
#[derive(Debug, Default)]
pub struct Decoder {
    /// Kind of the current frame, and the number of its bytes still to come.
    frame: Option<(u8, usize)>,
    /// Header or payload received so far.
    partial: BytesMut,
    takes_early_frames: bool,
}

impl Decoder {
    /// Decodes the frames in the envelopes of [`early`] from now on.
    pub fn take_early_frames(&mut self) {
        self.takes_early_frames = true;
    }

    /// Consumes `input` up to the next frame; `None`: more bytes are needed.
    pub fn next(&mut self, input: &mut Bytes) -> Result<Option<Frame>, FrameError> {
        loop {
            let Some((kind, left)) = self.frame else {
                let take = input.len().min(HEADER_BYTES - self.partial.len());
                self.partial.extend_from_slice(&input.split_to(take));
                if self.partial.len() < HEADER_BYTES {
                    return Ok(None);
                }
                let kind = self.partial.get_u8();
                let len = self.partial.get_u32() as usize;
                self.partial.clear();
                let max_len = if kind == DATAGRAM {
                    MAX_DATAGRAM_BYTES
                } else {
                    MAX_CONTROL_BYTES
                };
                if kind != DATA && len > max_len {
                    return Err(FrameError::Long(kind, len));
                }
                // The frames of an envelope simply follow its header.
                let is_unwrapped = kind == EARLY && self.takes_early_frames;
                if !is_unwrapped {
                    self.frame = Some((kind, len));
                }
                continue;
            };

            if kind == DATA {
                if left == 0 {
                    self.frame = None;
                    continue;
                }
                if input.is_empty() {
                    return Ok(None);
                }
                let chunk = input.split_to(input.len().min(left));
                let left = left - chunk.len();
                self.frame = if left > 0 { Some((kind, left)) } else { None };
                return Ok(Some(Frame::Data(chunk)));
            }

            let chunk = input.split_to(input.len().min(left));
            let left = left - chunk.len();
            self.partial.extend_from_slice(&chunk);
            if left > 0 {
                self.frame = Some((kind, left));
                return Ok(None);
            }

            self.frame = None;
            // The buffer is released, so that idle flows hold none.
            if let Some(frame) = Frame::read(kind, std::mem::take(&mut self.partial).freeze())? {
                return Ok(Some(frame));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn decoded(bytes: &[u8], cut: usize) -> Result<Vec<Frame>, FrameError> {
        let mut decoder = Decoder::default();
        let mut out = Vec::new();
        for chunk in bytes.chunks(cut) {
            let mut chunk = Bytes::copy_from_slice(chunk);
            while let Some(frame) = decoder.next(&mut chunk)? {
                match (out.last_mut(), frame) {
                    (Some(Frame::Data(before)), Frame::Data(more)) => {
                        *before = [before.clone(), more].concat().into()
                    }
                    (_, frame) => out.push(frame),
                }
            }
        }
        Ok(out)
    }

    #[test]
    fn frames_survive_any_cut() {
        let (id, at) = (
            FlowId([7; 16]),
            Position {
                received: 1 << 40,
                limit: u64::MAX,
            },
        );
        let service = "db".into();
        let from_node = "app-1".into();
        let node = "db-1".into();
        let target = Target {
            service,
            port: 5432,
            from_node,
            node,
            from_port: 50_000,
            udp: true,
            selector: Some(Box::new(Selector {
                tags: vec!["primary".into()],
                ..Selector::default()
            })),
            avoided_nodes: vec!["db-2".into()],
            is_vouched: true,
            drawn_node: "db-1".into(),
            is_trial: true,
            early_holders: vec!["db-1".into()],
            sought_holder: "db-1".into(),
        };
        let frames = vec![
            Frame::Open(
                id,
                target,
                Position {
                    received: 0,
                    limit: 9,
                },
            ),
            Frame::Data(Bytes::from_static(b"select 1")),
            Frame::Ack(at),
            Frame::Datagram(Bytes::from(vec![7; 9000])),
            Frame::Blocked,
            Frame::Fin,
            Frame::Resume(id, at, "db-1".into()),
            Frame::Receipt(Receipt {
                takes_early_bytes: true,
                gateways: vec!["gateway-1".into()],
            }),
            Frame::Holder("db-1".into()),
            Frame::Uptime(Duration::from_millis(2500)),
            Frame::Accept(at),
            Frame::Refuse(Refusal::NoInstance(Miss::Silent), "nothing healthy".into()),
            Frame::Reset,
        ];

        let mut bytes = BytesMut::new();
        frames.iter().for_each(|frame| frame.encode(&mut bytes));
        for cut in [1, 2, 3, 7, 64, 4096] {
            assert_eq!(
                decoded(&bytes, cut).as_ref(),
                Ok(&frames),
                "cut every {cut}"
            );
        }
    }

    #[test]
    fn what_is_unknown_is_skipped_and_what_is_wrong_is_refused() {
        assert_eq!(
            decoded(&[99, 0, 0, 0, 2, 1, 2, FIN, 0, 0, 0, 0], 5),
            Ok(vec![Frame::Fin])
        );
        assert_eq!(
            decoded(&[ACK, 0, 1, 0, 0], 5),
            Err(FrameError::Long(ACK, 65_536))
        );
        assert_eq!(
            decoded(&[ACK, 0, 0, 0, 1, 0], 6),
            Err(FrameError::Payload(ACK))
        );
        assert_eq!(
            decoded(&[OPEN, 0, 0, 0, 0], 5),
            Err(FrameError::Payload(OPEN)),
            "without an identity"
        );
    }

    #[test]
    fn early_frames_reach_only_a_decoder_that_takes_them() {
        let order = Frame::Data(Bytes::from_static(b"order 1"));
        let mut frames = BytesMut::new();
        order.encode(&mut frames);
        let mut bytes = BytesMut::from(early(&frames));
        Frame::Fin.encode(&mut bytes);
        assert_eq!(decoded(&bytes, 3), Ok(vec![Frame::Fin]));

        let (mut decoder, mut input) = (Decoder::default(), bytes.freeze());
        decoder.take_early_frames();
        assert_eq!(decoder.next(&mut input), Ok(Some(order)));
        assert_eq!(decoder.next(&mut input), Ok(Some(Frame::Fin)));
    }

    #[test]
    fn refusals_keep_their_code() {
        for refusal in Refusal::ALL {
            let decoded = Refusal::from_codes(refusal.code(), refusal.miss_code());
            assert_eq!(decoded, refusal);
        }
        assert_eq!(
            Refusal::from_codes(77, 0),
            Refusal::Other,
            "of a later release"
        );
        assert!(
            !format!("{:?}", FlowId([7; 16])).contains('7'),
            "a flow's identity is a secret"
        );
    }

    #[test]
    fn an_earlier_release_finds_a_port_only_where_it_may_ignore_the_selector() {
        let port_seen = |selector: Selector| {
            let target = Target {
                port: 5432,
                selector: Some(Box::new(selector)),
                ..Target::default()
            };
            let mut bytes = BytesMut::new();
            Frame::Open(FlowId([1; 16]), target, Position::default()).encode(&mut bytes);
            OpenMessage::decode(&bytes[HEADER_BYTES..])
                .unwrap()
                .target
                .unwrap()
                .port
        };
        assert_eq!(
            port_seen(Selector {
                only_passing: true,
                ..Selector::default()
            }),
            5432
        );
        assert_eq!(
            port_seen(Selector {
                tags: vec!["primary".into()],
                ..Selector::default()
            }),
            0
        );
    }
}
