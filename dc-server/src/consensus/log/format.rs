//! Format of the write-ahead log. Pure: decodes and encodes bytes.
//!
//! A segment is a preallocated file of zeros. It begins with a header and is filled with records:
//!
//! ```text
//! header:  magic 8 | version u32 | sequence u64 | crc32 u32 of what is before it
//! record:  length u32 | batch u32 | kind u8 | 0 | check u16 | crc32 u32 | payload | 0xA5
//! ```
//!
//! Numbers are little endian. The header has 24 bytes, and a record has 16 bytes before its payload
//! and one after it.
//!
//! `check` is the low half of the CRC-32 of the sequence number and the record's first 10 bytes, so
//! that the length is verified before it is used; `crc32` covers the payload. `batch` counts writes
//! to the disk. A batch is written in one piece and synced before the next one begins, so a crash
//! can tear only the last batch. The last byte of a record is never zero, so that a record whose
//! end was not written is recognised as torn, not damaged.

/// First bytes of a segment.
pub const MAGIC: [u8; 8] = *b"CWAYWAL\n";
/// Version of the format.
pub const VERSION: u32 = 1;
/// Bytes of a segment's header.
pub const HEADER_BYTES: usize = 24;
/// Bytes of a record in addition to its payload.
pub const RECORD_OVERHEAD_BYTES: usize = 17;
/// Longest payload, bytes. A value is at most 512 KiB by default and a transaction 64 of them.
pub const MAX_PAYLOAD_BYTES: usize = 64 << 20;

const RECORD_HEAD_BYTES: usize = 16;
/// The CRC-32 polynomial, bits reversed.
const CRC32_POLYNOMIAL: u32 = 0xEDB8_8320;
const TRAILER: u8 = 0xA5;
/// Smallest unit that a disk writes atomically; a torn write leaves whole sectors unwritten.
const SECTOR_BYTES: usize = 512;

/// Kind of a record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// First record of each segment: vote, commit index and purge index so far.
    State,
    /// A log entry.
    Entry,
    /// A vote.
    Vote,
    /// The commit index.
    Committed,
    /// Entries up to this one are purged.
    Purge,
    /// Entries after this one are removed.
    Truncate,
    /// Last record of a full segment.
    Seal,
}

impl Kind {
    fn code(self) -> u8 {
        match self {
            Self::State => 1,
            Self::Entry => 2,
            Self::Vote => 3,
            Self::Committed => 4,
            Self::Purge => 5,
            Self::Truncate => 6,
            Self::Seal => 7,
        }
    }

    fn of(code: u8) -> Option<Self> {
        Some(match code {
            1 => Self::State,
            2 => Self::Entry,
            3 => Self::Vote,
            4 => Self::Committed,
            5 => Self::Purge,
            6 => Self::Truncate,
            7 => Self::Seal,
            _ => return None,
        })
    }
}

/// Encodes a segment's header.
pub fn header(sequence: u64) -> [u8; HEADER_BYTES] {
    let mut out = [0; HEADER_BYTES];
    let mut at = 0;
    for part in [&MAGIC[..], &VERSION.to_le_bytes(), &sequence.to_le_bytes()] {
        out[at..at + part.len()].copy_from_slice(part);
        at += part.len();
    }
    let crc = crc32fast::hash(&out[..at]);
    out[at..].copy_from_slice(&crc.to_le_bytes());
    out
}

/// Result of reading the start of a file.
#[derive(Debug, PartialEq, Eq)]
pub enum Header {
    /// A segment with this sequence number.
    Segment(u64),
    /// Only zeros, or shorter than a header: its creation was interrupted.
    Blank,
    /// A segment of another version of the format.
    Version(u32),
    /// Not a segment.
    Alien,
}

/// Whether all bytes are zero. Compares blocks, since the unused end of a segment has megabytes.
fn is_zero(bytes: &[u8]) -> bool {
    static ZEROS: [u8; 4096] = [0; 4096];
    bytes
        .chunks(ZEROS.len())
        .all(|block| ZEROS.starts_with(block))
}

/// Reads a segment's header.
pub fn read_header(bytes: &[u8]) -> Header {
    let Some(head) = bytes.get(..HEADER_BYTES) else {
        return if is_zero(bytes) || header(0).starts_with(bytes) {
            Header::Blank
        } else {
            Header::Alien
        };
    };
    if is_zero(head) {
        return Header::Blank;
    }
    if head[..8] != MAGIC || u32_at(head, 20) != crc32fast::hash(&head[..20]) {
        return Header::Alien;
    }
    match u32_at(head, 8) {
        VERSION => {
            Header::Segment(u64::from(u32_at(head, 12)) | (u64::from(u32_at(head, 16)) << 32))
        }
        other => Header::Version(other),
    }
}

/// Appends a record to a buffer.
pub fn put(out: &mut Vec<u8>, sequence: u64, batch: u32, kind: Kind, payload: &[u8]) {
    let start = out.len();
    // Callers limit payloads to MAX_PAYLOAD_BYTES, which fits.
    out.extend_from_slice(
        &u32::try_from(payload.len())
            .unwrap_or(u32::MAX)
            .to_le_bytes(),
    );
    out.extend_from_slice(&batch.to_le_bytes());
    out.push(kind.code());
    out.push(0);
    let check = head_check(sequence, &out[start..start + 10]);
    out.extend_from_slice(&check.to_le_bytes());
    out.extend_from_slice(&crc32fast::hash(payload).to_le_bytes());
    out.extend_from_slice(payload);
    out.push(TRAILER);
}

/// A decoded record.
#[derive(Debug, PartialEq, Eq)]
pub struct Record<'a> {
    /// Its kind.
    pub kind: Kind,
    /// Batch with which it was written.
    pub batch: u32,
    /// Its payload.
    pub payload: &'a [u8],
    /// Offset of the next record.
    pub next: usize,
}

/// Result of reading at an offset.
#[derive(Debug, PartialEq, Eq)]
pub enum RecordScan<'a> {
    /// A sound record.
    Record(Record<'a>),
    /// Only zeros from here on.
    End,
    /// Not a sound record. The offset is its end, if its head is sound.
    Bad(Option<usize>),
}

/// Reads the record at an offset of a segment.
pub fn read(segment: &[u8], at: usize, sequence: u64) -> RecordScan<'_> {
    let rest = segment.get(at..).unwrap_or_default();
    let Some(head) = rest.get(..RECORD_HEAD_BYTES) else {
        return if is_zero(rest) {
            RecordScan::End
        } else {
            RecordScan::Bad(None)
        };
    };
    if is_zero(head) {
        return if is_zero(rest) {
            RecordScan::End
        } else {
            RecordScan::Bad(None)
        };
    }
    match record(rest, sequence) {
        Ok((kind, batch, len)) => {
            let next = at + RECORD_HEAD_BYTES + len + 1;
            RecordScan::Record(Record {
                kind,
                batch,
                payload: &rest[RECORD_HEAD_BYTES..RECORD_HEAD_BYTES + len],
                next,
            })
        }
        Err(end) => RecordScan::Bad(end.map(|end| at + end)),
    }
}

/// Kind, batch and payload length of the first record in these bytes; else its end, if its head is
/// sound.
fn record(rest: &[u8], sequence: u64) -> Result<(Kind, u32, usize), Option<usize>> {
    let head = rest.get(..RECORD_HEAD_BYTES).ok_or(None)?;
    if u16::from_le_bytes([head[10], head[11]]) != head_check(sequence, &head[..10]) || head[9] != 0
    {
        return Err(None);
    }
    let len = u32_at(head, 0) as usize;
    let kind = Kind::of(head[8]).ok_or(None)?;
    if len > MAX_PAYLOAD_BYTES {
        return Err(None);
    }
    let end = RECORD_HEAD_BYTES + len + 1;
    let body = rest.get(RECORD_HEAD_BYTES..end).ok_or(Some(end))?;
    if body[len] != TRAILER || crc32fast::hash(&body[..len]) != u32_at(head, 12) {
        return Err(Some(end));
    }
    Ok((kind, u32_at(head, 4), len))
}

/// Meaning of an unreadable record in the last segment.
#[derive(Debug, PartialEq, Eq)]
pub enum TailState {
    /// A crash interrupted the last write: nothing from here on was ever acknowledged.
    Torn,
    /// The bytes were sound once.
    Damaged,
}

/// Classifies an unreadable record at `at` of the last segment. `batch`: batch of the sound record
/// before it. `end`: where the unreadable record ends, if its head is sound.
///
/// It is torn only if no sound record of a later write follows, more than one bit is wrong, and
/// part of it was never written: the file ends early, the zeros begin before the record's end, or a
/// whole sector outside of sound records is zero.
pub fn classify(
    segment: &[u8],
    at: usize,
    end: Option<usize>,
    sequence: u64,
    batch: u32,
) -> TailState {
    let written = segment.iter().rposition(|b| *b != 0).map_or(0, |i| i + 1);
    // A record with a damaged head belongs to the same write as the record before it, or to the
    // next one. A sound record of a later write proves that this place was synced. Counters are
    // compared by distance, since they wrap.
    let newest = match end {
        Some(_) => u32_at(segment, at + 4),
        None => batch.wrapping_add(1),
    };

    let mut sound = Vec::new();
    let mut start = end.unwrap_or(at + 1);
    while start < written {
        match record(&segment[start..], sequence) {
            Ok((_, found, _)) if found.wrapping_sub(newest) as i32 > 0 => {
                return TailState::Damaged;
            }
            Ok((_, _, len)) => {
                sound.push(start..start + len + RECORD_OVERHEAD_BYTES);
                start += len + RECORD_OVERHEAD_BYTES;
            }
            Err(_) => start += 1,
        }
    }

    if end.is_some_and(|end| end > segment.len()) || written < end.unwrap_or(at + RECORD_HEAD_BYTES)
    {
        return TailState::Torn;
    }

    let is_sound = |from: usize, to: usize| {
        sound
            .iter()
            .any(|record| record.start <= from && to <= record.end)
    };
    let hole = (at.div_ceil(SECTOR_BYTES)..written / SECTOR_BYTES)
        .map(|sector| (sector * SECTOR_BYTES, (sector + 1) * SECTOR_BYTES))
        .any(|(from, to)| is_zero(&segment[from..to]) && !is_sound(from, to));
    // The start of the write may be missing: its first sector is zero from `at` on.
    let lost_start = is_zero(&segment[at..written.min((at / SECTOR_BYTES + 1) * SECTOR_BYTES)]);
    if (hole || lost_start)
        && !has_single_bit_error(&segment[at..], end.map(|end| end - at), sequence)
    {
        TailState::Torn
    } else {
        TailState::Damaged
    }
}

/// Whether exactly one flipped bit keeps these bytes from beginning with a sound record. `end`: its
/// end, if its head is sound.
fn has_single_bit_error(rest: &[u8], end: Option<usize>, sequence: u64) -> bool {
    let Some(end) = end else {
        let mut head = rest.to_vec();
        return (0..(RECORD_HEAD_BYTES - 4) * 8).any(|bit| {
            head[bit / 8] ^= 1 << (bit % 8);
            let sound = record(&head, sequence).is_ok();
            head[bit / 8] ^= 1 << (bit % 8);
            sound
        });
    };

    let Some((payload, trailer)) = rest
        .get(RECORD_HEAD_BYTES..end)
        .and_then(|body| body.split_at_checked(end - RECORD_HEAD_BYTES - 1))
    else {
        return false;
    };
    let difference = crc32fast::hash(payload) ^ u32_at(rest, 12);
    let off = trailer.first().map_or(0, |b| b ^ TRAILER);
    match (difference.count_ones(), off.count_ones()) {
        (0, 1) | (1, 0) => return true,
        (_, 1..) => return false,
        _ => {}
    }

    // The effect of a flipped bit on a CRC depends only on the number of bits after it: tried from
    // the last to the first.
    let mut effect: u32 = 1;
    (0..payload.len() * 8).any(|_| {
        effect = (effect >> 1) ^ if effect & 1 == 1 { CRC32_POLYNOMIAL } else { 0 };
        effect == difference
    })
}

fn head_check(sequence: u64, head: &[u8]) -> u16 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&sequence.to_le_bytes());
    hasher.update(head);
    (hasher.finalize() & 0xFFFF) as u16
}

fn u32_at(bytes: &[u8], at: usize) -> u32 {
    let mut word = [0; 4];
    word.copy_from_slice(&bytes[at..at + 4]);
    u32::from_le_bytes(word)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn segment(payloads: &[(u32, &[u8])], size: usize) -> (Vec<u8>, Vec<usize>) {
        let mut out = header(7).to_vec();
        let mut starts = Vec::new();
        for (batch, payload) in payloads {
            starts.push(out.len());
            put(&mut out, 7, *batch, Kind::Entry, payload);
        }
        starts.push(out.len());
        out.resize(size, 0);
        (out, starts)
    }

    /// Reads all records. Returns their payloads, the offset behind them, the last batch, whether
    /// the end is clean, and the unreadable record's end.
    fn scan(segment: &[u8]) -> (Vec<Vec<u8>>, usize, u32, bool, Option<usize>) {
        let mut at = HEADER_BYTES;
        let mut batch = 0;
        let mut out = Vec::new();
        loop {
            match read(segment, at, 7) {
                RecordScan::Record(r) => {
                    out.push(r.payload.to_vec());
                    (at, batch) = (r.next, r.batch);
                }
                RecordScan::End => return (out, at, batch, true, None),
                RecordScan::Bad(end) => return (out, at, batch, false, end),
            }
        }
    }

    #[test]
    fn headers() {
        assert_eq!(read_header(&header(9)), Header::Segment(9));
        assert_eq!(read_header(&header(u64::MAX)), Header::Segment(u64::MAX));
        assert_eq!(read_header(&[0; 100]), Header::Blank);
        assert_eq!(read_header(&[]), Header::Blank);
        assert_eq!(read_header(b"something else entirely here"), Header::Alien);
        for bit in 0..HEADER_BYTES * 8 {
            let mut bytes = header(9);
            bytes[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(read_header(&bytes), Header::Alien, "bit {bit}");
        }
    }

    #[test]
    fn records_come_back() {
        let long = vec![3; 3000];
        let (bytes, _) = segment(&[(1, b"one"), (1, b""), (2, &long)], 8192);
        let (found, _, batch, clean, _) = scan(&bytes);
        assert_eq!(found, [b"one".to_vec(), vec![], long]);
        assert!(clean);
        assert_eq!(batch, 2);
    }

    #[test]
    fn a_cut_at_every_point_is_torn() {
        let (bytes, starts) = segment(
            &[(1, b"one"), (2, b"two with more text"), (3, &[9; 1500])],
            4096,
        );
        let last = starts[2];
        for cut in last + 1..starts[3] {
            for zeroed in [false, true] {
                let mut torn = bytes.clone();
                torn.truncate(cut);
                if zeroed {
                    torn.resize(4096, 0);
                }
                let (found, at, batch, clean, end) = scan(&torn);
                assert_eq!((found.len(), at), (2, last), "cut {cut} zeroed {zeroed}");
                // A cut within the length field of a small number leaves only zeros: a clean end.
                if !clean {
                    assert_eq!(
                        classify(&torn, at, end, 7, batch),
                        TailState::Torn,
                        "cut {cut} zeroed {zeroed}"
                    );
                }
            }
        }
    }

    #[test]
    fn a_write_whose_sectors_came_out_of_order_is_torn() {
        let (bytes, starts) = segment(&[(1, b"one"), (2, &[9; 3000]), (2, b"same batch")], 8192);
        for sector in 1..starts[3] / 512 {
            let mut torn = bytes.clone();
            torn[sector * 512..(sector + 1) * 512].fill(0);
            let (found, at, batch, clean, end) = scan(&torn);
            assert!(!clean && found.len() == 1, "sector {sector}");
            assert_eq!(
                classify(&torn, at, end, 7, batch),
                TailState::Torn,
                "sector {sector}"
            );
        }
        // The first sector of the batch is missing, the rest is there.
        let mut torn = bytes;
        torn[starts[1]..512].fill(0);
        let (_, at, batch, clean, end) = scan(&torn);
        assert!(!clean);
        assert_eq!(classify(&torn, at, end, 7, batch), TailState::Torn);
    }

    #[test]
    fn a_flipped_bit_is_damage_wherever_it_is() {
        let (bytes, starts) = segment(
            &[(1, b"one"), (2, b"two"), (3, &[7; 700]), (4, b"four")],
            4096,
        );
        for bit in starts[0] * 8..starts[4] * 8 {
            let mut bad = bytes.clone();
            bad[bit / 8] ^= 1 << (bit % 8);
            let (_, at, batch, clean, end) = scan(&bad);
            assert!(!clean, "bit {bit} went unseen");
            assert_eq!(
                classify(&bad, at, end, 7, batch),
                TailState::Damaged,
                "bit {bit}"
            );
        }
    }

    /// A sector of zeros in a value looks like one that was never written.
    #[test]
    fn a_flipped_bit_is_damage_in_a_write_with_zeros_of_its_own() {
        let zeros = vec![0; 1500];
        let mixed = [&[7; 600][..], &zeros, &[9; 5]].concat();
        for last in [
            vec![(2, &zeros[..])],
            vec![(2, &b"x"[..]), (2, &mixed), (2, &zeros)],
        ] {
            let (bytes, starts) = segment(&[vec![(1, &b"one"[..])], last].concat(), 8192);
            for bit in (starts[1] * 8..starts[starts.len() - 1] * 8).step_by(13) {
                let mut bad = bytes.clone();
                bad[bit / 8] ^= 1 << (bit % 8);
                let (_, at, batch, clean, end) = scan(&bad);
                assert!(!clean, "bit {bit} went unseen");
                assert_eq!(
                    classify(&bad, at, end, 7, batch),
                    TailState::Damaged,
                    "bit {bit}"
                );
            }
        }
    }

    /// More than one bit is wrong, but the next record is whole: its zeros are its own.
    #[test]
    fn zeros_of_a_sound_record_are_no_hole() {
        let (bytes, starts) = segment(&[(1, b"one"), (2, b"two"), (2, &[0; 2000])], 4096);
        for wrong in [starts[1] + RECORD_HEAD_BYTES, starts[1]] {
            let mut bad = bytes.clone();
            bad[wrong..wrong + 2].fill(0xFF);
            let (_, at, batch, _, end) = scan(&bad);
            assert_eq!(
                (at, classify(&bad, at, end, 7, batch)),
                (starts[1], TailState::Damaged)
            );
        }
    }

    /// The unreadable record's head says which write it belongs to: here to the one before the
    /// last.
    #[test]
    fn a_sound_record_of_the_next_write_proves_that_one_was_synced() {
        let (bytes, starts) = segment(&[(1, b"one"), (1, &[5; 2000]), (2, b"two")], 4096);
        let mut bad = bytes;
        bad[1024..1536].fill(0);
        let (_, at, batch, _, end) = scan(&bad);
        assert_eq!(
            (at, classify(&bad, at, end, 7, batch)),
            (starts[1], TailState::Damaged)
        );
    }

    #[test]
    fn a_lost_sector_in_the_middle_is_damage() {
        let (bytes, starts) = segment(
            &[(1, &[5; 2000]), (2, b"two"), (3, b"three"), (4, b"four")],
            4096,
        );
        let mut bad = bytes;
        bad[512..1024].fill(0);
        let (_, at, batch, _, end) = scan(&bad);
        assert_eq!(at, starts[0]);
        assert_eq!(classify(&bad, at, end, 7, batch), TailState::Damaged);
    }

    #[test]
    fn records_of_another_segment_are_not_taken() {
        let (bytes, _) = segment(&[(1, b"one")], 512);
        assert!(matches!(
            read(&bytes, HEADER_BYTES, 8),
            RecordScan::Bad(None)
        ));
    }
}
