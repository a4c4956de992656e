//! Snapshot archives: a gzipped tar file with `meta.json`, `state.bin` and `SHA256SUMS`, as
//! Consul's tools expect.

use std::io::Read;

use flate2::Compression;
use flate2::read::MultiGzDecoder;
use flate2::write::GzEncoder;
use ring::digest::{Context, SHA256, digest};
use serde::{Deserialize, Serialize};

/// Maximum size of the state in an archive, in bytes. A larger one is refused before it is in
/// memory.
pub const MAX_STATE_BYTES: u64 = 1 << 30;
/// Maximum size of each other file.
const MAX_FILE_BYTES: u64 = 1 << 20;
const META: &str = "meta.json";
const STATE: &str = "state.bin";
const SUMS: &str = "SHA256SUMS";
/// Prefix of the IDs of Causeway's snapshots.
const ID_PREFIX: &str = "causeway-";

/// Why an archive is refused.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum ArchiveError {
    /// It is not a gzipped tar file, or it is truncated.
    #[error("failed to read snapshot file: {0}; take another copy, or another snapshot")]
    Unreadable(String),
    /// A file is missing.
    #[error("failed to read snapshot file: the archive is missing {0:?}")]
    Missing(&'static str),
    /// A file that snapshots do not have.
    #[error("failed to read snapshot file: unexpected file {0:?} in snapshot")]
    Unexpected(String),
    /// A file is too large when unpacked.
    #[error("failed to read snapshot file: {0} is larger than allowed")]
    TooLarge(String),
    /// The contents do not match their checksums.
    #[error("failed checking integrity of snapshot: hash check failed for {0:?}")]
    Altered(&'static str),
    /// The state is another product's.
    #[error(
        "the snapshot is sound, but its state is Consul's ({0}): Causeway cannot read it; export \
         keys with \"kv export\""
    )]
    Foreign(String),
}

/// Content of `meta.json`, with Consul's fields.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Meta {
    /// Version of the layout; 1.
    pub version: u32,
    /// Made from term and index.
    #[serde(rename = "ID")]
    pub id: String,
    /// Index of the state.
    pub index: u64,
    /// Raft term at that index.
    pub term: u64,
    /// Unused, but Consul's tools expect it.
    #[serde(default)]
    pub peers: Option<String>,
    /// Unused, but Consul's tools expect it.
    #[serde(default)]
    pub configuration: serde_json::Value,
    /// Unused, but Consul's tools expect it.
    #[serde(default)]
    pub configuration_index: u64,
    /// Size of `state.bin` in bytes.
    pub size: u64,
    /// Causeway's own fields, which releases up to 0.3.0 do not write.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub origin: Option<Origin>,
}

/// The circumstances in which a snapshot was saved.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Origin {
    /// The time, as in RFC 3339.
    pub time: String,
    /// Tells clusters of the same name apart; empty: the datacenter never had a gateway.
    pub identity: String,
    /// The primary datacenter at that time.
    pub primary: String,
}

impl Meta {
    /// Describes a state of `size` bytes.
    pub fn new(index: u64, term: u64, size: u64) -> Self {
        Self {
            version: 1,
            id: format!("{ID_PREFIX}{term}-{index}"),
            index,
            term,
            peers: None,
            configuration: serde_json::json!({"Servers": []}),
            configuration_index: 0,
            size,
            origin: None,
        }
    }
}

fn sha256_hex(bytes: &[u8]) -> String {
    hex(digest(&SHA256, bytes).as_ref())
}

fn hex(sum: &[u8]) -> String {
    sum.iter().map(|b| format!("{b:02x}")).collect()
}

/// A file of an archive.
struct ArchiveFile {
    bytes: Vec<u8>,
    length: u64,
    sum: String,
}

impl ArchiveFile {
    /// Reads at most `max_bytes` bytes and one more piece; without `keep`, only their checksum.
    /// Memory grows with the data, regardless of the size in the header.
    fn read(mut from: impl Read, max_bytes: u64, keep: bool) -> std::io::Result<Self> {
        let mut context = Context::new(&SHA256);
        let mut bytes = Vec::new();
        let mut length = 0;
        let mut buffer = vec![0; 64 << 10];
        while length <= max_bytes {
            let read = match from.read(&mut buffer) {
                Ok(0) => break,
                Ok(read) => buffer.get(..read).unwrap_or_default(),
                Err(e) if e.kind() == std::io::ErrorKind::Interrupted => continue,
                Err(e) => return Err(e),
            };
            length += read.len() as u64;
            context.update(read);
            if keep {
                bytes.extend_from_slice(read);
            }
        }
        Ok(Self {
            bytes,
            length,
            sum: hex(context.finish().as_ref()),
        })
    }
}

/// Packs a state. Fails only if `meta` cannot be serialized.
pub fn pack(meta: &Meta, state: &[u8]) -> std::io::Result<Vec<u8>> {
    let meta = serde_json::to_vec(meta)?;
    let sums = format!(
        "{}  {META}\n{}  {STATE}\n",
        sha256_hex(&meta),
        sha256_hex(state)
    );
    let mut tar = tar::Builder::new(GzEncoder::new(
        Vec::with_capacity(state.len() / 4),
        Compression::fast(),
    ));
    for (name, bytes) in [
        (META, meta.as_slice()),
        (STATE, state),
        (SUMS, sums.as_bytes()),
    ] {
        let mut header = tar::Header::new_gnu();
        header.set_mode(0o600);
        header.set_size(bytes.len() as u64);
        header.set_cksum();
        tar.append_data(&mut header, name, bytes)?;
    }
    tar.into_inner()?.finish()
}

/// Unpacks an archive in memory and verifies it.
pub fn unpack(archive: impl Read) -> Result<(Meta, Vec<u8>), ArchiveError> {
    read(archive, true)
}

/// Verifies an archive. `keep`: also returns the state.
fn read(archive: impl Read, keep: bool) -> Result<(Meta, Vec<u8>), ArchiveError> {
    let unreadable = |e: std::io::Error| ArchiveError::Unreadable(e.to_string());
    let mut tar = tar::Archive::new(MultiGzDecoder::new(archive));
    let mut meta = None;
    let mut state = None;
    let mut sums = None;

    // Raw entries, since the library reads long names and extended headers into memory, however
    // large they are. Snapshots have none.
    for entry in tar.entries().map_err(unreadable)?.raw(true) {
        let entry = entry.map_err(unreadable)?;
        let name = String::from_utf8_lossy(&entry.path_bytes()).into_owned();
        let (slot, max_bytes) = match name.as_str() {
            META => (&mut meta, MAX_FILE_BYTES),
            STATE => (&mut state, MAX_STATE_BYTES),
            SUMS => (&mut sums, MAX_FILE_BYTES),
            _ => return Err(ArchiveError::Unexpected(name)),
        };

        let declared_size = entry.size();
        let found =
            ArchiveFile::read(entry, max_bytes, keep || name != STATE).map_err(unreadable)?;
        if found.length > max_bytes {
            return Err(ArchiveError::TooLarge(name));
        }
        if found.length < declared_size {
            return Err(ArchiveError::Unreadable(format!("{name} is cut short")));
        }
        if slot.replace(found).is_some() {
            return Err(ArchiveError::Unexpected(format!("{name} (twice)")));
        }
    }

    // Reads to the end, since the checksum of the compression comes last.
    std::io::copy(
        &mut tar.into_inner().take(MAX_FILE_BYTES),
        &mut std::io::sink(),
    )
    .map_err(unreadable)?;
    let meta = meta.ok_or(ArchiveError::Missing(META))?;
    let state = state.ok_or(ArchiveError::Missing(STATE))?;
    let sums = sums.ok_or(ArchiveError::Missing(SUMS))?;

    let sums = String::from_utf8_lossy(&sums.bytes);
    for (name, found) in [(META, &meta), (STATE, &state)] {
        let recorded_sum = sums
            .lines()
            .find_map(|line| line.split_once("  ").filter(|(_, n)| *n == name))
            .map(|(sum, _)| sum);
        if recorded_sum != Some(found.sum.as_str()) {
            return Err(ArchiveError::Altered(name));
        }
    }

    let meta: Meta = serde_json::from_slice(&meta.bytes)
        .map_err(|e| ArchiveError::Unreadable(format!("{META} says nothing sensible: {e}")))?;
    Ok((meta, state.bytes))
}

/// Unpacks a snapshot of Causeway's. Verifies it before keeping any of the state, so that a small
/// archive that unpacks to a gigabyte of garbage costs no memory.
pub fn unpack_ours(archive: &[u8]) -> Result<(Meta, Vec<u8>), ArchiveError> {
    let (meta, _) = read(archive, false)?;
    if !meta.id.starts_with(ID_PREFIX) {
        return Err(ArchiveError::Foreign(meta.id));
    }
    unpack(archive)
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;

    fn sample() -> (Meta, Vec<u8>, Vec<u8>) {
        let state: Vec<u8> = (0..100_000_u32).map(|i| (i % 251) as u8).collect();
        let meta = Meta::new(7, 2, state.len() as u64);
        let packed = pack(&meta, &state).unwrap();
        (meta, state, packed)
    }

    fn tarred(files: &[(&str, &[u8])]) -> Vec<u8> {
        let mut tar = tar::Builder::new(GzEncoder::new(Vec::new(), Compression::fast()));
        for (name, bytes) in files {
            let mut header = tar::Header::new_gnu();
            header.set_size(bytes.len() as u64);
            // Written directly, since a builder would refuse some of these names.
            header.as_gnu_mut().unwrap().name[..name.len()].copy_from_slice(name.as_bytes());
            header.set_cksum();
            tar.append(&header, *bytes).unwrap();
        }
        tar.into_inner().unwrap().finish().unwrap()
    }

    #[test]
    fn there_and_back() {
        let (meta, state, packed) = sample();
        assert_eq!(unpack_ours(packed.as_slice()), Ok((meta, state)));
    }

    #[test]
    fn cut_or_altered_ones_are_refused() {
        let (_, _, packed) = sample();
        for length in (0..packed.len())
            .step_by(97)
            .chain(packed.len() - 20..packed.len())
        {
            assert!(unpack(&packed[..length]).is_err(), "{length}");
        }
        for at in (10..packed.len() - 8).step_by(61) {
            let mut altered = packed.clone();
            altered[at] ^= 0x10;
            if let Ok(found) = unpack(altered.as_slice()) {
                assert_eq!(
                    found,
                    unpack(packed.as_slice()).unwrap(),
                    "byte {at} is of no consequence"
                );
            }
        }
        let (meta, mut state, _) = sample();
        let meta = serde_json::to_vec(&meta).unwrap();
        let sums = format!(
            "{}  meta.json\n{}  state.bin\n",
            sha256_hex(&meta),
            sha256_hex(&state)
        );
        state[5] ^= 1;
        let altered = tarred(&[(META, &meta), (STATE, &state), (SUMS, sums.as_bytes())]);
        assert_eq!(
            unpack(altered.as_slice()),
            Err(ArchiveError::Altered(STATE))
        );
    }

    #[test]
    fn strange_ones_are_refused() {
        let (_, _, packed) = sample();
        assert!(matches!(
            unpack(&b"nonsense"[..]),
            Err(ArchiveError::Unreadable(_))
        ));
        let missing = tarred(&[(META, b"{}")]);
        assert_eq!(
            unpack(missing.as_slice()),
            Err(ArchiveError::Missing(STATE))
        );
        for name in ["../state.bin", "/etc/passwd", "state.bin/"] {
            let error = unpack(tarred(&[(name, b"x")]).as_slice()).unwrap_err();
            assert!(
                matches!(error, ArchiveError::Unexpected(_)),
                "{name}: {error}"
            );
        }
        let twice = tarred(&[(META, b"{}"), (META, b"{}")]);
        assert!(matches!(
            unpack(twice.as_slice()),
            Err(ArchiveError::Unexpected(_))
        ));
        // A header with a wrong size.
        let mut bomb = GzEncoder::new(Vec::new(), Compression::best());
        let mut header = tar::Header::new_gnu();
        header.set_path(META).unwrap();
        header.set_size(1 << 40);
        header.set_cksum();
        bomb.write_all(header.as_bytes()).unwrap();
        bomb.write_all(&vec![0; 4 << 20]).unwrap();
        let bomb = bomb.finish().unwrap();
        assert_eq!(
            unpack(bomb.as_slice()),
            Err(ArchiveError::TooLarge(META.to_owned()))
        );
        // A valid snapshot of Consul's is recognised as such.
        let meta = br#"{"Version":1,"ID":"2-19-1606","Index":19,"Term":2,"Peers":"kQ==","Configuration":{"Servers":[]},"ConfigurationIndex":1,"Size":1}"#;
        let sums = format!(
            "{}  meta.json\n{}  state.bin\n",
            sha256_hex(meta),
            sha256_hex(b"x")
        );
        let consul = tarred(&[(META, meta), (STATE, b"x"), (SUMS, sums.as_bytes())]);
        assert_eq!(unpack(consul.as_slice()).unwrap().0.index, 19);
        assert_eq!(
            unpack_ours(consul.as_slice()),
            Err(ArchiveError::Foreign("2-19-1606".into()))
        );
        drop(packed);
    }
}
