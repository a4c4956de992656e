//! Writes a message (RFC 1035, section 4) up to a size limit.
//!
//! `hickory-proto` also encodes messages, but compresses only the first names of each, since it
//! compares a name with all earlier ones. A response with thousands of records then takes twice the
//! space and time.

use hickory_proto::ProtoError;
use hickory_proto::op::{Edns, Header, HeaderCounts, Metadata, Query};
use hickory_proto::rr::{Name, RData, Record};
use hickory_proto::serialize::binary::{BinEncodable, BinEncoder, NameEncoding};

const HEADER_BYTES: usize = 12;
/// Mark of a compression pointer.
const POINTER_MARK: u16 = 0xc000;
/// Maximum offset that a compression pointer can hold.
const MAX_POINTER_OFFSET: u16 = 0x3fff;
/// Number of slots that are searched for a name.
const MAX_PROBES: usize = 8;

/// A message under construction.
#[derive(Debug)]
pub struct Writer {
    bytes: Vec<u8>,
    /// The OPT record. It comes last, and its space is reserved.
    opt: Vec<u8>,
    max_bytes: usize,
    /// Offsets of names, in slots by their hash (open addressing); 0: a free slot. Empty: names are
    /// not compressed.
    offsets: Vec<u16>,
    /// Buffer for the current name, without the root label.
    name: Vec<u8>,
    counts: HeaderCounts,
}

/// Sections of records.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Section {
    /// Answers to the question.
    Answer,
    /// Name servers that know more.
    Authority,
    /// Records that the client is likely to need next.
    Additional,
}

impl Writer {
    /// Begins a message of at most `max_bytes` bytes. `names`: approximate number of names; 0
    /// disables compression.
    pub fn new(max_bytes: usize, names: usize, edns: Option<&Edns>) -> Result<Self, ProtoError> {
        let opt = edns
            .map(BinEncodable::to_bytes)
            .transpose()?
            .unwrap_or_default();
        // Three new labels for each name, and free slots between them.
        let offsets = if names == 0 {
            0
        } else {
            (names * 4)
                .next_power_of_two()
                .clamp(32, usize::from(MAX_POINTER_OFFSET) + 1)
        };
        let bytes = Vec::with_capacity(max_bytes.min(512));
        let counts = HeaderCounts::default();
        let mut new = Self {
            bytes,
            opt,
            max_bytes,
            offsets: vec![0; offsets],
            name: Vec::new(),
            counts,
        };
        new.bytes.resize(HEADER_BYTES, 0);
        Ok(new)
    }

    /// Whether the message is within its limit.
    pub fn fits(&self) -> bool {
        self.bytes.len() + self.opt.len() <= self.max_bytes
    }

    /// Adds the question.
    pub fn question(&mut self, query: &Query) {
        self.name(&query.name, true);
        self.number(query.query_type.into());
        self.number(query.query_class.into());
        self.counts.queries += 1;
    }

    /// Adds a record, in the order of sections. Returns whether it fits. Fails if the record cannot
    /// be encoded.
    pub fn record(&mut self, section: Section, record: &Record) -> Result<bool, ProtoError> {
        self.name(&record.name, true);
        self.number(record.record_type().into());
        self.number(record.dns_class.into());
        self.bytes.extend_from_slice(&record.ttl.to_be_bytes());
        let length = self.bytes.len();
        self.number(0);
        self.data(&record.data)?;
        let long = ProtoError::Message("a record of more than 65535 bytes");
        let written = u16::try_from(self.bytes.len() - length - 2).map_err(|_| long)?;
        if let Some(offset) = self.bytes.get_mut(length..length + 2) {
            offset.copy_from_slice(&written.to_be_bytes());
        }
        let count = match section {
            Section::Answer => &mut self.counts.answers,
            Section::Authority => &mut self.counts.authorities,
            Section::Additional => &mut self.counts.additionals,
        };
        // Fewer records than that fit into 65,535 bytes.
        *count = count.saturating_add(1);
        Ok(self.fits())
    }

    /// Completes the message.
    pub fn finish(mut self, metadata: Metadata) -> Result<Vec<u8>, ProtoError> {
        self.counts.additionals += u16::from(!self.opt.is_empty());
        self.bytes.extend_from_slice(&self.opt);
        let header = Header {
            metadata,
            counts: self.counts,
        }
        .to_bytes()?;
        if let Some(offset) = self.bytes.get_mut(..HEADER_BYTES) {
            offset.copy_from_slice(&header);
        }
        Ok(self.bytes)
    }

    fn number(&mut self, number: u16) {
        self.bytes.extend_from_slice(&number.to_be_bytes());
    }

    /// Only types older than RFC 3597 may have compressed names in their data (section 4).
    fn data(&mut self, data: &RData) -> Result<(), ProtoError> {
        match data {
            RData::A(address) => self.bytes.extend_from_slice(&address.0.octets()),
            RData::AAAA(address) => self.bytes.extend_from_slice(&address.0.octets()),
            RData::CNAME(name) => self.name(&name.0, true),
            RData::NS(name) => self.name(&name.0, true),
            RData::PTR(name) => self.name(&name.0, true),
            RData::MX(mx) => {
                self.number(mx.preference);
                self.name(&mx.exchange, true);
            }
            RData::SOA(soa) => {
                self.name(&soa.mname, true);
                self.name(&soa.rname, true);
                let numbers = [
                    soa.serial,
                    soa.refresh.cast_unsigned(),
                    soa.retry.cast_unsigned(),
                ];
                for number in numbers
                    .into_iter()
                    .chain([soa.expire.cast_unsigned(), soa.minimum])
                {
                    self.bytes.extend_from_slice(&number.to_be_bytes());
                }
            }
            RData::SRV(srv) => {
                for number in [srv.priority, srv.weight, srv.port] {
                    self.number(number);
                }
                self.name(&srv.target, false);
            }
            other => {
                let mut bytes = Vec::new();
                let mut encoder = BinEncoder::new(&mut bytes);
                encoder.set_name_encoding(NameEncoding::Uncompressed);
                other.emit(&mut encoder)?;
                self.bytes.extend_from_slice(&bytes);
            }
        }
        Ok(())
    }

    /// Writes a name. `compress`: whether it may be compressed.
    fn name(&mut self, name: &Name, compress: bool) {
        let mut whole = std::mem::take(&mut self.name);
        whole.clear();
        for label in name.iter() {
            // `Name` allows at most 63.
            whole.push(u8::try_from(label.len()).unwrap_or(u8::MAX));
            whole.extend_from_slice(label);
        }
        self.labels(&whole, compress);
        self.name = whole;
    }

    /// Writes labels until the rest of the name is already in the message.
    fn labels(&mut self, mut rest: &[u8], compress: bool) {
        while let Some(length) = rest.first() {
            let (label, after) = rest
                .split_at_checked(usize::from(*length) + 1)
                .unwrap_or((rest, &[]));
            let here = u16::try_from(self.bytes.len())
                .ok()
                .filter(|here| *here <= MAX_POINTER_OFFSET);
            match self.offset(label, rest) {
                Some(Offset::Taken(offset)) if compress => {
                    return self.number(POINTER_MARK | offset);
                }
                Some(Offset::Free(slot)) => {
                    if let (Some(free), Some(here)) = (self.offsets.get_mut(slot), here) {
                        *free = here;
                    }
                }
                _ => {}
            }
            self.bytes.extend_from_slice(label);
            rest = after;
        }
        self.bytes.push(0);
    }

    /// Offset of a name in the message, or a free slot for it. `None`: its slots are taken, so it
    /// will be written in full again.
    fn offset(&self, label: &[u8], name: &[u8]) -> Option<Offset> {
        let last = self.offsets.len().checked_sub(1)?;
        // FNV-1a of the first label and the length of the name. Few names collide.
        let mix = |hash: usize, byte: &u8| (hash ^ usize::from(*byte)).wrapping_mul(0x0100_0193);
        let hash = label.iter().fold(0x811c_9dc5 ^ name.len(), mix);
        (0..MAX_PROBES)
            .map(|step| (hash ^ hash >> 15).wrapping_add(step) & last)
            .find_map(|slot| {
                let offset = *self.offsets.get(slot)?;
                match offset {
                    0 => Some(Offset::Free(slot)),
                    _ => is_at(&self.bytes, usize::from(offset), name)
                        .then_some(Offset::Taken(offset)),
                }
            })
    }
}

enum Offset {
    /// Offset in the message.
    Taken(u16),
    /// Index of a free slot.
    Free(usize),
}

/// Whether this name, without the root label, is at this offset of the message.
fn is_at(message: &[u8], mut offset: usize, mut name: &[u8]) -> bool {
    loop {
        let Some((length, after)) = message.get(offset..).and_then(<[u8]>::split_first) else {
            return false;
        };
        match (*length, after.first()) {
            (0, _) => return name.is_empty(),
            // Pointers lead back, so the loop ends.
            (high @ 0xc0.., Some(low)) => {
                offset = usize::from(u16::from_be_bytes([high, *low]) & MAX_POINTER_OFFSET)
            }
            _ => {
                let end = usize::from(*length) + 1;
                match (
                    message.get(offset..offset + end),
                    name.split_at_checked(end),
                ) {
                    (Some(there), Some((label, rest))) if there == label => {
                        (offset, name) = (offset + end, rest)
                    }
                    _ => return false,
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use hickory_proto::op::{Message, MessageType, OpCode};
    use hickory_proto::rr::rdata::{A, AAAA, CNAME, MX, NS, PTR, SOA, SRV, TXT};
    use hickory_proto::rr::{Name, RecordType};
    use rand::rngs::SmallRng;
    use rand::{RngExt, SeedableRng};

    use super::*;

    fn some_name(rng: &mut SmallRng) -> Name {
        let labels = [
            "a",
            "A",
            "web",
            "node",
            "service",
            "dc1",
            "consul",
            "a-long-label-that-fills-the-message-soon",
        ];
        let some = (0..rng.random_range(0..6)).map(|_| labels[rng.random_range(0..labels.len())]);
        Name::from_labels(some).unwrap()
    }

    fn some_data(rng: &mut SmallRng) -> RData {
        match rng.random_range(0..9) {
            0 => RData::A(A::new(10, 0, rng.random(), rng.random())),
            1 => RData::AAAA(AAAA::new(0xfd00, 0, 0, 0, 0, 0, 0, rng.random())),
            2 => RData::CNAME(CNAME(some_name(rng))),
            3 => RData::NS(NS(some_name(rng))),
            4 => RData::PTR(PTR(some_name(rng))),
            5 => RData::MX(MX::new(rng.random(), some_name(rng))),
            6 => RData::SOA(SOA::new(
                some_name(rng),
                some_name(rng),
                rng.random(),
                rng.random(),
                -1,
                7,
                rng.random(),
            )),
            7 => RData::SRV(SRV::new(rng.random(), 2, 3, some_name(rng))),
            _ => RData::TXT(TXT::try_new([&b"a=b"[..], b""].into_iter()).unwrap()),
        }
    }

    /// An independent parser reads every message as it was written. No message is longer than
    /// hickory's.
    #[test]
    fn what_is_written_can_be_read() {
        let mut whole = 0;
        'messages: for seed in 0..400 {
            let mut rng = SmallRng::seed_from_u64(seed);
            let compress = rng.random_bool(0.8);
            let mut edns = Edns::new();
            edns.set_max_payload(4096);
            let edns = rng.random_bool(0.5).then_some(edns);
            let mut message = Message::new(7, MessageType::Response, OpCode::Query);
            let mut writer =
                Writer::new(65535, if compress { 60 } else { 0 }, edns.as_ref()).unwrap();
            let query = Query::query(some_name(&mut rng), RecordType::ANY);
            writer.question(&query);
            message.add_query(query);
            // Some messages are longer than a pointer can reach.
            let max_bytes = if seed % 10 == 0 { 900 } else { 30 };
            for section in [Section::Answer, Section::Authority, Section::Additional] {
                for _ in 0..rng.random_range(0..max_bytes) {
                    let record =
                        Record::from_rdata(some_name(&mut rng), rng.random(), some_data(&mut rng));
                    if !writer.record(section, &record).unwrap() {
                        continue 'messages;
                    }
                    match section {
                        Section::Answer => message.add_answer(record),
                        Section::Authority => message.add_authority(record),
                        Section::Additional => message.add_additional(record),
                    };
                }
            }
            message.edns = edns;
            let bytes = writer.finish(message.metadata).unwrap();
            let read = Message::from_vec(&bytes).unwrap();
            // `Name` compares without case; its text does not.
            assert_eq!(format!("{read:?}"), format!("{message:?}"), "seed {seed}");
            if compress {
                assert!(
                    bytes.len() <= message.to_vec().unwrap().len(),
                    "seed {seed}"
                );
            }
            whole += 1;
        }
        assert!(whole > 360, "only {whole} fitted");
    }
}
