//! Format of snapshots: length-delimited records, beginning with a header and ending with their
//! count, then a CRC-32 of it all.

use std::io::{self, BufReader, Read, Write};
use std::sync::Arc;

use causeway_proto::catalog::{Check, Node, Service};
use causeway_proto::command::snapshot_record::Record;
use causeway_proto::command::{
    IndexRecord, NodeService, SnapshotEnd, SnapshotHeader, SnapshotRecord, Tombstone,
};
use causeway_proto::config::Entry as ConfigEntry;
use causeway_proto::coordinate::NodeCoordinate;
use causeway_proto::kv::Entry;
use causeway_proto::operator::Autopilot;
use causeway_proto::query::PreparedQuery;
use causeway_proto::session::Session;
use causeway_proto::signing::Authority;
use causeway_proto::snapshot::RestoreRequest;
use imbl::{OrdMap, OrdSet};
use prost::Message;

use super::journal::{self, Journal};
use super::state::{Name, NodeRow, State, Writer, fold};
use crate::feature::{FIRST, KNOWN};

/// Longest record, bytes; a longer one is damaged.
const MAX_RECORD_BYTES: usize = 64 << 20;
const _: () = assert!(
    journal::MAX_JOURNAL_BYTES < MAX_RECORD_BYTES,
    "the journal is one record"
);
/// Upper bound on indexes and shifts: twice [`super::restore::MAX_INDEX`], from which a log may
/// continue.
const MAX_INDEX: u64 = 1 << 62;
/// Name under which a pending restore's index is written.
const STAGED: &str = "staged";

/// Why a snapshot was refused. The store did not change.
#[derive(Debug, thiserror::Error)]
pub enum RestoreError {
    /// It could not be read.
    #[error("the snapshot cannot be read: {0}")]
    Io(#[from] io::Error),
    /// It is incomplete.
    #[error(
        "the snapshot is cut short after {records} records; take a complete copy, or another snapshot"
    )]
    Short {
        /// Records read before the end.
        records: u64,
    },
    /// Its checksum does not match.
    #[error(
        "the snapshot was altered or damaged (checksum); take another copy, or another snapshot"
    )]
    Checksum,
    /// A record is invalid.
    #[error(
        "record {record} of the snapshot is damaged: {reason}; take another copy, or another snapshot"
    )]
    Record {
        /// Number of the record, from 1.
        record: u64,
        /// What is wrong.
        reason: String,
    },
    /// It has a newer format.
    #[error(
        "the snapshot has format {found}; this version reads formats up to {KNOWN}: upgrade this server"
    )]
    Version {
        /// Its format.
        found: u32,
    },
}

struct RecordWriter<'a, W> {
    out: &'a mut W,
    crc: crc32fast::Hasher,
    buffer: Vec<u8>,
    bytes: u64,
    records: u64,
}

impl<W: Write> RecordWriter<'_, W> {
    fn put(&mut self, record: Record) -> io::Result<()> {
        self.buffer.clear();
        SnapshotRecord {
            record: Some(record),
        }
        .encode_length_delimited(&mut self.buffer)
        .map_err(io::Error::other)?;
        self.crc.update(&self.buffer);
        self.out.write_all(&self.buffer)?;
        self.bytes += self.buffer.len() as u64;
        self.records += 1;
        Ok(())
    }
}

pub(super) fn write(state: &State, out: &mut impl Write) -> io::Result<u64> {
    let mut out = RecordWriter {
        out,
        crc: crc32fast::Hasher::new(),
        buffer: Vec::new(),
        bytes: 0,
        records: 0,
    };
    out.put(Record::Header(SnapshotHeader {
        version: state.feature_level(),
        last_index: state.index,
        shift: state.shift,
        restored: state.restored,
        datacenter: state.datacenter().to_string(),
    }))?;

    let i = &state.indexes;
    let tables = [
        ("nodes", i.nodes),
        ("services", i.services),
        ("checks", i.checks),
        ("extinction", i.extinction),
        ("names", i.names),
        ("kv", i.kv),
        ("tombstones", i.tombstones),
        ("sessions", i.sessions),
        ("queries", i.queries),
        ("configs", i.configs),
        ("coordinates", i.coordinates),
        ("acl-tokens", i.acl_tokens),
        ("acl-policies", i.acl_policies),
        ("acl-roles", i.acl_roles),
        ("acl-auth-methods", i.acl_methods),
        ("acl-binding-rules", i.acl_rules),
        ("acl-bootstrap", i.acl_bootstrap),
    ];
    for (name, index) in tables {
        out.put(Record::Index(IndexRecord {
            name: format!("table/{name}"),
            index,
        }))?;
    }

    for row in state.nodes.values() {
        out.put(Record::Node(Node::clone(&row.node)))?;
        for service in row.services.values() {
            let service = Some(Service::clone(service));
            out.put(Record::Service(NodeService {
                node: row.node.name.clone(),
                service,
            }))?;
        }
        for check in row.checks.values() {
            out.put(Record::Check(Check::clone(check)))?;
        }
    }

    for row in state.services.values() {
        out.put(Record::Index(IndexRecord {
            name: format!("service/{}", row.name),
            index: row.index,
        }))?;
    }
    for session in state.sessions.values() {
        out.put(Record::Session(Session::clone(session)))?;
    }
    for query in state.queries.values() {
        out.put(Record::Query(PreparedQuery::clone(query)))?;
    }
    for entry in state.configs.values() {
        out.put(Record::Config(ConfigEntry::clone(entry)))?;
    }
    for item in state.acl_items() {
        out.put(Record::Acl(item))?;
    }
    if let Some(primary_record) = state.acl_primary() {
        out.put(Record::AclSeat(causeway_proto::acl::PrimaryRecord::clone(
            primary_record,
        )))?;
    }
    if let Some(autopilot) = &state.autopilot {
        out.put(Record::Autopilot(Autopilot::clone(autopilot)))?;
    }
    for drain in &*state.drains {
        out.put(Record::Drain(drain.clone()))?;
    }
    if let Some(moving) = &state.moving {
        out.put(Record::Moving((**moving).clone()))?;
    }
    if let Some(authority) = &state.authority {
        out.put(Record::Authority(Authority::clone(authority)))?;
    }
    for coordinate in state.coordinates.values().flat_map(OrdMap::values) {
        out.put(Record::Coordinate(NodeCoordinate::clone(coordinate)))?;
    }
    for entry in state.kv.values() {
        out.put(Record::Kv(Entry::clone(entry)))?;
    }

    // Earlier releases refuse an index of a table that they do not know.
    if state.has_federation_table() {
        out.put(Record::Index(IndexRecord {
            name: "table/federation".to_owned(),
            index: i.federation,
        }))?;
    }
    for entry in state.federation.values() {
        out.put(Record::Federation(Entry::clone(entry)))?;
    }
    for (key, index) in &state.tombstones {
        out.put(Record::Tombstone(Tombstone {
            key: key.as_ref().to_owned(),
            index: *index,
            tree: false,
        }))?;
    }
    for (key, index) in &state.trees {
        out.put(Record::Tombstone(Tombstone {
            key: key.as_ref().to_owned(),
            index: *index,
            tree: true,
        }))?;
    }

    if let Some(staged) = &state.staged {
        let mut offset = 0;
        for chunk in &staged.chunks {
            let bytes = chunk.to_vec();
            let len = bytes.len() as u64;
            out.put(Record::Staged(RestoreRequest {
                id: staged.id.clone(),
                offset,
                bytes,
                last: false,
                ..RestoreRequest::default()
            }))?;
            offset += len;
        }
        out.put(Record::Index(IndexRecord {
            name: STAGED.to_owned(),
            index: staged.index,
        }))?;
    }

    if let Some(time) = state.calls.time() {
        out.put(Record::CallTime(time))?;
    }
    for call in state.calls.records() {
        out.put(Record::Call(call))?;
    }

    let records = out.records + 1;
    out.put(Record::End(SnapshotEnd {
        records,
        journal: Some(state.journal.record()),
    }))?;
    let RecordWriter {
        out, crc, bytes, ..
    } = out;
    out.write_all(&crc.finalize().to_le_bytes())?;
    out.flush()?;
    Ok(bytes + 4)
}

/// Reads records and computes their checksum.
struct RecordReader<R> {
    input: BufReader<R>,
    crc: crc32fast::Hasher,
    buffer: Vec<u8>,
    records: u64,
}

impl<R: Read> RecordReader<R> {
    fn read_error(&self, error: io::Error) -> RestoreError {
        if error.kind() == io::ErrorKind::UnexpectedEof {
            return RestoreError::Short {
                records: self.records,
            };
        }
        RestoreError::Io(error)
    }

    fn damaged(&self, reason: impl Into<String>) -> RestoreError {
        RestoreError::Record {
            record: self.records,
            reason: reason.into(),
        }
    }

    fn record(&mut self) -> Result<Record, RestoreError> {
        let mut length = 0_u64;
        self.records += 1;
        for shift in (0..64).step_by(7) {
            let mut byte = [0];
            self.input
                .read_exact(&mut byte)
                .map_err(|e| self.read_error(e))?;
            self.crc.update(&byte);
            length |= u64::from(byte[0] & 0x7f) << shift;
            if byte[0] & 0x80 == 0 {
                break;
            }
        }
        let length = usize::try_from(length)
            .ok()
            .filter(|length| *length <= MAX_RECORD_BYTES);
        let length = length.ok_or_else(|| self.damaged("its length is impossible"))?;
        self.buffer.clear();
        // Grows with the bytes that are read, so that a damaged length allocates no memory.
        let read = (&mut self.input)
            .take(length as u64)
            .read_to_end(&mut self.buffer)?;
        if read < length {
            return Err(RestoreError::Short {
                records: self.records,
            });
        }
        self.crc.update(&self.buffer);
        let record = SnapshotRecord::decode(self.buffer.as_slice())
            .map_err(|e| self.damaged(e.to_string()))?;
        record
            .record
            .ok_or_else(|| self.damaged("it is of a kind that this version does not know"))
    }
}

/// The datacenter that saved a snapshot; `None`: the snapshot does not say.
pub(super) fn origin(input: &mut impl Read) -> Option<String> {
    let mut input = RecordReader {
        input: BufReader::new(input),
        crc: crc32fast::Hasher::new(),
        buffer: Vec::new(),
        records: 0,
    };
    let Ok(Record::Header(header)) = input.record() else {
        return None;
    };
    Some(header.datacenter).filter(|name| !name.is_empty())
}

/// Reads a state for this datacenter.
pub(super) fn read(input: &mut impl Read, datacenter: &Name) -> Result<State, RestoreError> {
    let mut input = RecordReader {
        input: BufReader::new(input),
        crc: crc32fast::Hasher::new(),
        buffer: Vec::new(),
        records: 0,
    };
    let Record::Header(header) = input.record()? else {
        return Err(input.damaged("the header is missing"));
    };
    if !(FIRST..=KNOWN).contains(&header.version) {
        return Err(RestoreError::Version {
            found: header.version,
        });
    }
    if header.last_index > MAX_INDEX || header.shift > MAX_INDEX {
        return Err(input.damaged("its index is one that no log gets to"));
    }

    let mut state = State {
        index: header.last_index,
        shift: header.shift,
        restored: header.restored.min(header.last_index),
        feature_level: header.version,
        ..State::of(datacenter.clone())
    };

    let mut indexes = Vec::new();
    loop {
        match input.record()? {
            Record::Index(record) => indexes.push(record),
            Record::Node(node) => add_node(&mut state, node),
            Record::Service(NodeService {
                node,
                service: Some(service),
            }) => {
                let row = state
                    .nodes
                    .get_mut(&*fold(&node))
                    .ok_or_else(|| input.damaged("its node is missing"))?;
                Arc::make_mut(row)
                    .services
                    .insert(service.id.as_str().into(), Arc::new(service));
            }
            Record::Check(check) => {
                let row = state
                    .nodes
                    .get_mut(&*fold(&check.node))
                    .ok_or_else(|| input.damaged("its node is missing"))?;
                let row = Arc::make_mut(row);
                let id = Name::from(check.id.as_str());
                row.link_check(&check.service_id, &id);
                row.checks.insert(id, Arc::new(check));
            }
            Record::Kv(entry) => add_entry(&mut state, entry),
            Record::Federation(entry) if state.has_federation_table() => {
                state
                    .federation
                    .insert(entry.key.as_str().into(), Arc::new(entry));
            }
            Record::Query(query) => state.link_query(query),
            Record::Config(entry) => state.link_config(entry),
            Record::Coordinate(coordinate) => {
                let set = state.coordinates.entry(fold(&coordinate.node)).or_default();
                set.insert(coordinate.segment.as_str().into(), Arc::new(coordinate));
            }
            Record::Acl(item) => state.link_acl(item),
            Record::AclSeat(primary_record) => state.acls.primary = Some(Arc::new(primary_record)),
            Record::Autopilot(config) => state.autopilot = Some(Arc::new(config)),
            Record::Drain(drain) => {
                let earlier = state
                    .drains
                    .iter()
                    .take(causeway_proto::drain::MAX_DRAINS)
                    .cloned();
                state.drains = earlier.chain([drain]).collect();
            }
            Record::Moving(moving) => state.moving = Some(Arc::new(moving)),
            Record::Authority(authority) => state.authority = Some(Arc::new(authority)),
            Record::Session(session) => {
                let id = Name::from(session.id.as_str());
                let row = state
                    .nodes
                    .get_mut(&*fold(&session.node))
                    .ok_or_else(|| input.damaged("its node is missing"))?;
                Arc::make_mut(row).sessions.insert(Arc::clone(&id));
                state.sessions.insert(id, Arc::new(session));
            }
            Record::Tombstone(Tombstone { key, index, tree }) => {
                let table = if tree {
                    &mut state.trees
                } else {
                    &mut state.tombstones
                };
                table.insert(key.into(), index);
            }
            Record::Staged(chunk) => {
                let staged = Arc::make_mut(state.staged.get_or_insert_default());
                staged.id = chunk.id;
                staged.bytes += chunk.bytes.len() as u64;
                staged.chunks.push(chunk.bytes.into());
            }
            Record::CallTime(time) => state.calls.restore_time(&time),
            Record::Call(call) => {
                if !state.calls.restore(call) {
                    return Err(input.damaged("a call without its name or answer"));
                }
            }
            Record::End(end) if end.records == input.records => {
                state.journal = Journal::restore(end.journal, state.index);
                break;
            }
            Record::End(_) => return Err(input.damaged("the count of records does not fit")),
            Record::Header(_) | Record::Service(_) | Record::Federation(_) => {
                return Err(input.damaged("it is out of place or empty"));
            }
        }
    }

    let mut crc = [0; 4];
    let records = input.records;
    input
        .input
        .read_exact(&mut crc)
        .map_err(|e| input.read_error(e))?;
    if u32::from_le_bytes(crc) != input.crc.clone().finalize() {
        return Err(RestoreError::Checksum);
    }
    if input.input.read(&mut [0])? != 0 {
        return Err(RestoreError::Record {
            record: records,
            reason: "there is more behind the end".to_owned(),
        });
    }

    join_all(&mut state);
    for record in &indexes {
        if !set_index(&mut state, record) {
            let reason = format!("index {:?} belongs to nothing in it", record.name);
            return Err(RestoreError::Record {
                record: records,
                reason,
            });
        }
    }
    Ok(state)
}

/// Rebuilds the rows of services and the indexes, which a snapshot does not contain, from nodes,
/// services and checks.
fn join_all(state: &mut State) {
    state.lookup = state.build_lookup();
    let index = state.index;
    let nodes: Vec<Name> = state.nodes.keys().cloned().collect();
    let mut writer = Writer::new(state, index, 0);
    for node in &nodes {
        writer.mark_services_dirty(node);
    }
    writer.flush();
}

fn set_index(state: &mut State, record: &IndexRecord) -> bool {
    if let Some(service) = record.name.strip_prefix("service/") {
        let Some(row) = state.services.get_mut(&*fold(service)) else {
            return false;
        };
        let row = Arc::make_mut(row);
        row.index = record.index;
        row.name = service.into();
        state.names.insert(fold(service), service.into());
        return true;
    }

    if record.name == STAGED {
        let Some(staged) = &mut state.staged else {
            return false;
        };
        Arc::make_mut(staged).index = record.index;
        return true;
    }

    let i = &mut state.indexes;
    let place = match record.name.as_str() {
        "table/nodes" => &mut i.nodes,
        "table/services" => &mut i.services,
        "table/checks" => &mut i.checks,
        "table/extinction" => &mut i.extinction,
        "table/names" => &mut i.names,
        "table/kv" => &mut i.kv,
        "table/tombstones" => &mut i.tombstones,
        "table/sessions" => &mut i.sessions,
        "table/queries" => &mut i.queries,
        "table/configs" => &mut i.configs,
        "table/coordinates" => &mut i.coordinates,
        "table/acl-tokens" => &mut i.acl_tokens,
        "table/acl-policies" => &mut i.acl_policies,
        "table/acl-roles" => &mut i.acl_roles,
        "table/acl-auth-methods" => &mut i.acl_methods,
        "table/acl-binding-rules" => &mut i.acl_rules,
        "table/acl-bootstrap" => &mut i.acl_bootstrap,
        "table/federation" => &mut i.federation,
        _ => return false,
    };
    *place = record.index;
    true
}

fn add_entry(state: &mut State, entry: Entry) {
    let key = Name::from(entry.key.as_str());
    if !entry.session.is_empty() {
        let mut keys = state
            .locks
            .get(entry.session.as_str())
            .cloned()
            .unwrap_or_default();
        keys.insert(Arc::clone(&key));
        state.locks.insert(entry.session.as_str().into(), keys);
    }
    state.kv.insert(key, Arc::new(entry));
}

fn add_node(state: &mut State, node: Node) {
    let key = fold(&node.name);
    if !node.id.is_empty() {
        state
            .node_ids
            .insert(node.id.as_str().into(), Arc::clone(&key));
    }
    let row = NodeRow {
        node: Arc::new(node),
        services: OrdMap::new(),
        checks: OrdMap::new(),
        checks_of: OrdMap::new(),
        sessions: OrdSet::new(),
    };
    state.nodes.insert(key, Arc::new(row));
}
