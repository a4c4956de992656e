//! Messages over TCP: states, packets that failed over UDP, claims to names, keyring operations.

use std::net::SocketAddr;
use std::sync::Arc;

use bytes::BufMut;
use causeway_proto::keyring::AuthorityChange;
use prost::Message;

use super::{
    Id, MAX_MEMBERS, Reader, Record, State, WireError, put_addr, put_event, put_id, put_name,
    put_record, state_code, state_of,
};
use crate::event::Event;
use crate::key::Key;
use crate::keyring::{BY_HAND, KeyringError, KeyringOperation, MAX_KEYS, Ring};
use crate::successor::MAX_SECRETS;

/// Maximum length of an instruction for operators, in bytes.
const MAX_TEXT_BYTES: usize = 8 << 10;

/// One member in a [`Frame::State`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MemberSnapshot {
    /// Identity.
    pub id: Arc<Id>,
    /// SWIM incarnation of this generation.
    pub incarnation: u16,
    /// Alive, suspect or down.
    pub state: State,
    /// Whether it is down because it was forced out.
    pub forced: bool,
    /// Seconds since it went down.
    pub age: u32,
    /// Its record, if known.
    pub record: Option<Arc<Record>>,
}

/// The whole state of a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Snapshot {
    /// Sender.
    pub from: Id,
    /// All members, including the sender.
    pub members: Vec<MemberSnapshot>,
    /// Lamport time of the latest event.
    pub clock: u64,
    /// Events of the last minutes.
    pub events: Vec<Arc<Event>>,
}

/// A node's claim to its name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Claim {
    /// The node.
    pub id: Id,
    /// Its generation at its start. Of two nodes with one name, the one that started first keeps
    /// it.
    pub started: u64,
}

/// A message on a TCP connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Frame {
    /// The sender's state. Answered with the receiver's state, or refused.
    State(Snapshot),
    /// Packets that failed over UDP. Answered with packets.
    Packets(Vec<Vec<u8>>),
    /// Asks which node has this address.
    WhoIs,
    /// Answer to [`Self::WhoIs`].
    IAm(Claim),
    /// Refusal, with the reason for people.
    Refused(String),
    /// Refusal: the sender's name belongs to another live node.
    Taken(Claim),
    /// A keyring operation.
    Keyring(KeyringOperation),
    /// A keyring operation to forward to another member, which did not answer the sender.
    ForwardKeyring(KeyringOperation, Arc<str>, SocketAddr),
    /// The operation succeeded. Contains the resulting keys.
    Keys(Ring),
    /// The operation failed.
    KeyringRefusal(KeyringError),
}

impl Reader<'_> {
    fn operation(&mut self) -> Result<KeyringOperation, WireError> {
        Ok(match self.u8()? {
            0 => KeyringOperation::List,
            1 => KeyringOperation::Install(self.key()?),
            2 => KeyringOperation::Use(self.key()?),
            3 => KeyringOperation::Remove(self.key()?),
            4 => KeyringOperation::Retire(self.key()?),
            5 => {
                let len = usize::from(self.u16()?);
                let change = AuthorityChange::decode(self.take(len)?)
                    .map_err(|_| WireError::Bad("authority"))?;
                KeyringOperation::Authority(Arc::new(change))
            }
            6 => {
                let count = usize::from(self.u16()?);
                if count > MAX_SECRETS {
                    return Err(WireError::Bad("number of tokens"));
                }
                KeyringOperation::Ending(
                    (0..count).map(|_| self.array()).collect::<Result<_, _>>()?,
                )
            }
            _ => return Err(WireError::Bad("errand")),
        })
    }

    /// A key preceded by its length.
    fn key(&mut self) -> Result<Key, WireError> {
        let len = usize::from(self.u8()?);
        Key::new(self.take(len)?).map_err(|_| WireError::Bad("key"))
    }
}

fn put_key(out: &mut Vec<u8>, key: &Key) {
    // A key has at most 32 bytes.
    out.put_u8(key.bytes().len() as u8);
    out.put_slice(key.bytes());
}

fn put_operation(out: &mut Vec<u8>, operation: &KeyringOperation) {
    let (code, key) = match operation {
        KeyringOperation::List => (0, None),
        KeyringOperation::Install(key) => (1, Some(key)),
        KeyringOperation::Use(key) => (2, Some(key)),
        KeyringOperation::Remove(key) => (3, Some(key)),
        KeyringOperation::Retire(key) => (4, Some(key)),
        KeyringOperation::Authority(change) => {
            let bytes = change.encode_to_vec();
            out.put_u8(5);
            // Larger ones are refused earlier.
            out.put_u16(bytes.len() as u16);
            out.put_slice(&bytes);
            return;
        }
        KeyringOperation::Ending(marks) => {
            let marks = marks.iter().take(MAX_SECRETS);
            out.put_u8(6);
            out.put_u16(marks.len() as u16);
            marks.for_each(|mark| out.put_slice(mark));
            return;
        }
    };

    out.put_u8(code);
    if let Some(key) = key {
        put_key(out, key);
    }
}

impl Frame {
    /// Encodes the frame.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        match self {
            Self::State(snapshot) => {
                out.put_u8(1);
                put_id(&mut out, &snapshot.from);
                out.put_u32(snapshot.members.len() as u32);
                for known in &snapshot.members {
                    put_id(&mut out, &known.id);
                    out.put_u16(known.incarnation);
                    out.put_u8(state_code(known.state));
                    out.put_u8(known.forced.into());
                    out.put_u32(known.age);
                    out.put_u8(known.record.is_some().into());
                    if let Some(record) = &known.record {
                        put_record(&mut out, record);
                    }
                }
                out.put_u64(snapshot.clock);
                out.put_u16(snapshot.events.len() as u16);
                for event in &snapshot.events {
                    put_event(&mut out, event);
                }
            }
            Self::Packets(packets) => {
                out.put_u8(2);
                for packet in packets {
                    out.put_u16(packet.len() as u16);
                    out.put_slice(packet);
                }
            }
            Self::WhoIs => out.put_u8(3),
            Self::IAm(claim) => {
                out.put_u8(4);
                put_id(&mut out, &claim.id);
                out.put_u64(claim.started);
            }
            Self::Taken(claim) => {
                out.put_u8(6);
                put_id(&mut out, &claim.id);
                out.put_u64(claim.started);
            }
            Self::Refused(reason) => {
                out.put_u8(5);
                out.put_slice(reason.as_bytes());
            }
            Self::Keyring(operation) => {
                out.put_u8(7);
                put_operation(&mut out, operation);
            }
            Self::ForwardKeyring(operation, name, addr) => {
                out.put_u8(8);
                put_operation(&mut out, operation);
                put_name(&mut out, name);
                put_addr(&mut out, *addr);
            }
            Self::Keys(ring) => {
                out.put_u8(9);
                let keys = ring.keys().iter().take(MAX_KEYS);
                out.put_u8(keys.len() as u8);
                for key in keys {
                    put_key(&mut out, key);
                }
            }
            Self::KeyringRefusal(reason) => {
                out.put_u8(10);
                out.put_u8(reason.code());
                if let KeyringError::ByHand(text) = reason {
                    let text = text.as_bytes();
                    let text = text.get(..MAX_TEXT_BYTES).unwrap_or(text);
                    out.put_u16(text.len() as u16);
                    out.put_slice(text);
                }
            }
        }
        out
    }

    /// Decodes a frame.
    pub fn decode(bytes: &[u8]) -> Result<Self, WireError> {
        let mut r = Reader(bytes);
        Ok(match r.u8()? {
            1 => {
                let from = r.id()?;
                let count = r.u32()?;
                // Plus the sender.
                if count > MAX_MEMBERS + 1 {
                    return Err(WireError::Bad("number of members"));
                }
                let mut members = Vec::new();
                for _ in 0..count {
                    let id = Arc::new(r.id()?);
                    let incarnation = r.u16()?;
                    let state = state_of(r.u8()?)?;
                    let forced = r.flag()?;
                    let age = r.u32()?;
                    let record = if r.flag()? {
                        Some(Arc::new(r.record()?))
                    } else {
                        None
                    };
                    members.push(MemberSnapshot {
                        id,
                        incarnation,
                        state,
                        forced,
                        age,
                        record,
                    });
                }
                let clock = r.u64()?;
                let mut events = Vec::new();
                for _ in 0..r.u16()? {
                    events.push(Arc::new(r.event()?));
                }
                Self::State(Snapshot {
                    from,
                    members,
                    clock,
                    events,
                })
            }
            2 => {
                let mut packets = Vec::new();
                while !r.0.is_empty() {
                    let len = usize::from(r.u16()?);
                    packets.push(r.take(len)?.to_vec());
                }
                Self::Packets(packets)
            }
            3 => Self::WhoIs,
            4 => Self::IAm(Claim {
                id: r.id()?,
                started: r.u64()?,
            }),
            5 => {
                let len = r.0.len();
                if len > 1024 {
                    return Err(WireError::Bad("length of refusal"));
                }
                Self::Refused(r.text(len)?.to_owned())
            }
            6 => Self::Taken(Claim {
                id: r.id()?,
                started: r.u64()?,
            }),
            7 => Self::Keyring(r.operation()?),
            8 => Self::ForwardKeyring(r.operation()?, r.name()?, r.addr()?),
            9 => {
                let count = usize::from(r.u8()?);
                if count > MAX_KEYS {
                    return Err(WireError::Bad("number of keys"));
                }
                Self::Keys(Ring::new(
                    (0..count).map(|_| r.key()).collect::<Result<_, _>>()?,
                ))
            }
            10 => Self::KeyringRefusal(match r.u8()? {
                BY_HAND => KeyringError::ByHand(String::from_utf8_lossy(r.block()?).into()),
                code => KeyringError::from_code(code).ok_or(WireError::Bad("reason"))?,
            }),
            _ => return Err(WireError::Bad("kind of message")),
        })
    }
}
