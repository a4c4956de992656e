//! Entry point of `fuzz/` to the log: raw segments, records built from the input, and modified
//! records.

use super::log::format::{self, HEADER_BYTES, Header, Kind, RecordScan, TailState};
use super::log::memory::{EntryLocation, Memory};
use super::machine::file;

const SEQUENCE: u64 = 7;
const KINDS: [Kind; 7] = [
    Kind::State,
    Kind::Entry,
    Kind::Vote,
    Kind::Committed,
    Kind::Purge,
    Kind::Truncate,
    Kind::Seal,
];

/// Splits the input into records: a byte for the kind, a byte for the length, then the payload.
fn records(mut data: &[u8]) -> Vec<(Kind, &[u8])> {
    let mut out = Vec::new();
    while let Some(([kind, len], rest)) = data.split_first_chunk::<2>() {
        let (payload, rest) = rest.split_at(usize::from(*len).min(rest.len()));
        out.push((KINDS[usize::from(*kind) % KINDS.len()], payload));
        data = rest;
    }
    out
}

/// Reads a segment as a starting log does, and returns the payloads of its sound records.
fn read(segment: &[u8]) -> Vec<(Kind, Vec<u8>)> {
    let mut at = HEADER_BYTES;
    let mut batch = 0;
    let mut out = Vec::new();
    let mut memory = Memory::new(1 << 16);

    loop {
        match format::read(segment, at, SEQUENCE) {
            RecordScan::Record(record) => {
                assert!(
                    record.next > at && record.next <= segment.len(),
                    "it goes on and stays within the file"
                );
                let len = u32::try_from(record.payload.len()).unwrap_or(u32::MAX);
                let place = EntryLocation {
                    segment: SEQUENCE,
                    offset: at as u64,
                    len,
                };
                // An invalid record makes the start fail.
                if memory.replay(record.kind, record.payload, place).is_err() {
                    break;
                }
                memory.check_invariants();
                out.push((record.kind, record.payload.to_vec()));
                (at, batch) = (record.next, record.batch);
            }
            RecordScan::End => break,
            RecordScan::Bad(end) => {
                let _: TailState = format::classify(segment, at, end, SEQUENCE, batch);
                break;
            }
        }
    }

    if memory.check_complete().is_ok() {
        let first = memory.first().unwrap_or_default();
        let last = memory.last().map_or(0, |id| id.index);
        assert!(memory.range(first, last.saturating_add(1), 1 << 20).len() <= out.len());
    }
    out
}

/// First byte: a raw file (0), records written and read back (1), the same with a modified byte
/// (2), a snapshot's head (3).
pub fn log(data: &[u8]) {
    let Some(([kind, a, b], rest)) = data.split_first_chunk::<3>() else {
        return;
    };
    let place = usize::from(u16::from_be_bytes([*a, *b]));
    match kind % 4 {
        0 => {
            if let Header::Segment(sequence) = format::read_header(rest) {
                assert_eq!(rest[..HEADER_BYTES], format::header(sequence));
            }
            read(&[&format::header(SEQUENCE), rest].concat());
        }
        3 => {
            if let Some((prefix, head)) = rest.split_first_chunk::<{ file::PREFIX_BYTES }>()
                && let Ok((len, crc)) = file::read_prefix(prefix)
            {
                assert!(len <= file::MAX_HEAD_BYTES);
                let _ = file::read_head(head, crc);
            }
            // The same with a matching checksum.
            if let Ok(meta) = file::read_head(rest, crc32fast::hash(rest)) {
                let again = file::encode(&meta);
                let head = &again[file::PREFIX_BYTES..];
                assert_eq!(file::read_head(head, crc32fast::hash(head)), Ok(meta));
            }
        }
        kind => {
            let input = records(rest);
            let mut segment = format::header(SEQUENCE).to_vec();
            for (i, (kind, payload)) in input.iter().enumerate() {
                format::put(&mut segment, SEQUENCE, i as u32, *kind, payload);
            }
            let written = segment.len();
            segment.resize(written + place % 2048, 0);
            if kind == 2 && written > HEADER_BYTES {
                let at = HEADER_BYTES + place % (written - HEADER_BYTES);
                segment[at] ^= 1 << (place % 8);
            }
            let found = read(&segment);
            let same = found
                .iter()
                .zip(&input)
                .all(|((k, p), (kind, payload))| k == kind && p == payload);
            assert!(
                same && found.len() <= input.len(),
                "a record was read that was not written"
            );
        }
    }
}

#[cfg(test)]
#[test]
fn corpus() {
    causeway_testkit::corpus::run("log", 5, log);
}
