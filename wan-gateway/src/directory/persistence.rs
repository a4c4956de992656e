//! Saves the known records, so that a restarted gateway finds the others even if its configured
//! peers are gone, and their signatures, so that it can still forward them.
#![allow(
    clippy::disallowed_methods,
    reason = "keeps last known addresses on disk"
)]

use std::collections::BTreeSet;
use std::io::{self, BufRead, BufReader, Read};
use std::path::{Path, PathBuf};

use causeway_proto::federation::v1::{CertificateChain, GatewayRecord, SignedRecord};
use causeway_proto::previous_release;
use causeway_util::files;
use prost::Message;

/// File in the data directory: an encoded [`File`].
const FILE_NAME: &str = "wan-sites.pb";
/// Field numbers in it.
const RECORDS_FIELD: u64 = 4;
const SIGNED_FIELD: u64 = 21;
const CHAINS_FIELD: u64 = 22;
const LINKED_FIELD: u64 = 40;
/// Largest record that is read, in bytes. Older releases saved longer ones unchecked, which are
/// skipped.
const MAX_SAVED_RECORD_BYTES: u64 = 1 << 20;
/// Total size of the records that are read, in bytes.
const MAX_FILE_BYTES: u64 = 64 << 20;

/// Content of the file. Its numbers are those of `causeway.federation.v1.GossipFrame`, which the
/// first release wrote. Releases up to 0.7.0 neither write nor read the signatures.
#[derive(Clone, PartialEq, Message)]
struct File {
    #[prost(message, repeated, tag = "4")]
    sites: Vec<GatewayRecord>,
    #[prost(message, repeated, tag = "21")]
    signed: Vec<SignedRecord>,
    #[prost(message, repeated, tag = "22")]
    chains: Vec<CertificateChain>,
    #[prost(string, repeated, tag = "40")]
    linked: Vec<String>,
}

/// The field that releases 0.2.0 to 0.7.0 added to each saved record.
#[derive(Clone, PartialEq, Message)]
struct Forwarders {
    /// The datacenters that forwarded the record, the latest last. That is the record's own if the
    /// record came from there or was signed, and an empty name if its certificate has expired.
    #[prost(string, repeated, tag = "17")]
    told_by: Vec<String>,
}

fn file(dir: &Path) -> PathBuf {
    dir.join(FILE_NAME)
}

/// Saved records.
#[derive(Debug, Clone, Default)]
pub(crate) struct SavedRecords {
    /// All records, so that their addresses outlast a signature that is no longer valid.
    pub(crate) records: Vec<GatewayRecord>,
    /// The signatures of those that have one, and the certificates that made them.
    pub(crate) signed: Vec<SignedRecord>,
    pub(crate) chains: Vec<CertificateChain>,
    /// Gateways that were ever linked, as `datacenter/gateway`.
    pub(crate) linked: BTreeSet<String>,
    /// Number of skipped records, too long or damaged.
    pub(crate) skipped: usize,
}

/// Loads the saved records. A missing file counts as empty. A damaged one is logged, and yields the
/// records before the damage.
pub(crate) fn load(dir: &Path) -> SavedRecords {
    let path = file(dir);
    let mut saved = SavedRecords::default();
    let read = match std::fs::File::open(&path) {
        Ok(file) => read(BufReader::new(file), &mut saved),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(error),
    };
    if let Err(error) = read {
        saved.skipped += 1;
        tracing::warn!(
            path = %path.display(),
            %error,
            read = saved.records.len(),
            "the file of known datacenters is damaged; the configured peers send the rest"
        );
        files::keep_damaged(&path);
    }
    saved
}

/// Reads an encoded [`File`] record by record, so that long ones can be skipped without being
/// read into memory.
fn read(mut input: impl BufRead, saved: &mut SavedRecords) -> io::Result<()> {
    let mut all = 0;
    while !input.fill_buf()?.is_empty() {
        let key = varint(&mut input)?;
        match key & 7 {
            0 => {
                varint(&mut input)?;
            }
            2 => {
                let length = varint(&mut input)?;
                let known = matches!(
                    key >> 3,
                    RECORDS_FIELD | SIGNED_FIELD | CHAINS_FIELD | LINKED_FIELD
                );
                if !known || length > MAX_SAVED_RECORD_BYTES || all + length > MAX_FILE_BYTES {
                    saved.skipped += usize::from(key >> 3 == RECORDS_FIELD);
                    if io::copy(&mut input.by_ref().take(length), &mut io::sink())? < length {
                        return Err(io::ErrorKind::UnexpectedEof.into());
                    }
                    continue;
                }
                all += length;
                let mut bytes = Vec::new();
                input.by_ref().take(length).read_to_end(&mut bytes)?;
                if (bytes.len() as u64) < length {
                    return Err(io::ErrorKind::UnexpectedEof.into());
                }
                if add(key >> 3, bytes, saved).is_err() {
                    saved.skipped += 1;
                }
            }
            _ => return Err(io::Error::other("not a file of known datacenters")),
        }
    }
    Ok(())
}

/// Adds the value of one field of the file.
fn add(field: u64, bytes: Vec<u8>, saved: &mut SavedRecords) -> Result<(), prost::DecodeError> {
    match field {
        // A damaged name matches no gateway.
        LINKED_FIELD => saved.linked.extend(String::from_utf8(bytes)),
        SIGNED_FIELD => saved.signed.push(Message::decode(bytes.as_slice())?),
        CHAINS_FIELD => saved.chains.push(Message::decode(bytes.as_slice())?),
        _ => {
            let record = GatewayRecord::decode(bytes.as_slice())?;
            let told_by = Forwarders::decode(bytes.as_slice())?.told_by;
            // What only a third datacenter has said may be invented.
            let is_believed = told_by
                .last()
                .is_none_or(|last| last.is_empty() || *last == record.datacenter);
            if is_believed {
                saved.records.push(record);
            }
        }
    }
    Ok(())
}

fn varint(input: &mut impl Read) -> io::Result<u64> {
    let mut value = 0;
    for shift in (0..64).step_by(7) {
        let mut byte = [0];
        input.read_exact(&mut byte)?;
        value |= u64::from(byte[0] & 0x7f) << shift;
        if byte[0] < 0x80 {
            return Ok(value);
        }
    }
    Err(io::Error::other("not a file of known datacenters"))
}

/// Saves the records atomically. Blocks.
pub(crate) fn save(dir: &Path, saved: SavedRecords) -> std::io::Result<()> {
    let releases = dir.join(previous_release::RELEASES_FILE);
    if !releases.try_exists()? {
        files::replace(&releases, b"", files::PRIVATE)?;
    }

    let content = File {
        sites: saved.records,
        signed: saved.signed,
        chains: saved.chains,
        linked: saved.linked.into_iter().collect(),
    };
    files::replace(&file(dir), content.encode_to_vec(), files::PRIVATE)
}

/// Loads or creates the key for QUIC stateless resets. With the same key after a restart, packets
/// for old connections are answered by valid resets, so that peers dial again at once.
pub(crate) fn reset_key(dir: &Path) -> std::io::Result<[u8; 32]> {
    let path = dir.join("wan-reset.key");
    match std::fs::read(&path) {
        Ok(bytes) => {
            if let Ok(key) = <[u8; 32]>::try_from(bytes.as_slice()) {
                return Ok(key);
            }
            files::keep_damaged(&path);
        }
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
        Err(error) => return Err(error),
    }
    let key: [u8; 32] = rand::random();
    files::replace(&path, key, files::PRIVATE)?;
    Ok(key)
}

#[cfg(test)]
mod tests {
    use causeway_proto::federation::v1::Server;

    use super::*;

    fn only(records: Vec<GatewayRecord>) -> SavedRecords {
        SavedRecords {
            records,
            ..SavedRecords::default()
        }
    }

    #[test]
    fn after_a_rollback_no_saved_datacenter_counts_as_old() {
        let dir = tempfile::tempdir().unwrap();
        let releases = dir.path().join("federation/releases");
        save(dir.path(), only(Vec::new())).unwrap();
        assert_eq!(std::fs::read(&releases).unwrap(), b"");

        std::fs::write(&releases, b"as 0.7.0 left it").unwrap();
        save(dir.path(), only(Vec::new())).unwrap();
        assert_eq!(std::fs::read(&releases).unwrap(), b"as 0.7.0 left it");
    }

    #[test]
    fn an_old_file_yields_all_but_what_only_a_third_datacenter_has_said() {
        for (told_by, is_kept) in [
            (&[][..], true),
            (&["b"], true),
            (&["hub", ""], true),
            (&["hub"], false),
            (&["b", "hub"], false),
        ] {
            let record = GatewayRecord {
                datacenter: "b".into(),
                ..GatewayRecord::default()
            };
            let forwarders = Forwarders {
                told_by: told_by.iter().map(|name| (*name).to_owned()).collect(),
            };
            let bytes = [record.encode_to_vec(), forwarders.encode_to_vec()].concat();
            let mut saved = SavedRecords::default();
            add(RECORDS_FIELD, bytes, &mut saved).unwrap();
            assert_eq!(saved.records == [record], is_kept, "{told_by:?}");
        }
    }

    #[test]
    fn kept_over_a_restart_and_damage_is_survived() {
        let temporary = tempfile::tempdir().unwrap();
        let dir = temporary.path().join("data");
        let record = |dc: &str| GatewayRecord {
            datacenter: dc.into(),
            gateway: "g".into(),
            incarnation: 4,
            ..GatewayRecord::default()
        };
        let records = vec![record("b"), record("c")];
        let loaded = || {
            let saved = load(&dir);
            (saved.records, saved.skipped)
        };
        assert_eq!(loaded(), (vec![], 0));

        let key = reset_key(&dir).unwrap();
        assert_eq!(reset_key(&dir).unwrap(), key);
        let all = SavedRecords {
            signed: vec![SignedRecord::default()],
            chains: vec![CertificateChain::default(); 2],
            linked: BTreeSet::from(["b/g".to_owned()]),
            ..only(records.clone())
        };
        save(&dir, all).unwrap();
        assert_eq!((load(&dir).signed.len(), load(&dir).chains.len()), (1, 2));
        assert_eq!(loaded(), (records.clone(), 0));
        assert_eq!(load(&dir).linked, BTreeSet::from(["b/g".to_owned()]));

        save(&dir, only(records.clone())).unwrap();
        let whole = std::fs::read(file(&dir)).unwrap();
        for cut in 1..whole.len() {
            std::fs::write(file(&dir), &whole[..cut]).unwrap();
            let (read, skipped) = loaded();
            assert!(
                records.starts_with(&read) && read.len() + skipped > 0,
                "{cut} bytes"
            );
        }
        std::fs::write(file(&dir), b"\xff\xff\xff").unwrap();
        assert_eq!(loaded(), (vec![], 1));

        save(&dir, only(records.clone())).unwrap();
        assert_eq!(loaded(), (records, 0));
    }

    /// An older release saved everything that peers had sent, of any length.
    #[test]
    fn records_that_are_too_long_are_passed_over_and_the_others_read() {
        let temporary = tempfile::tempdir().unwrap();
        let dir = temporary.path().join("data");
        let good = GatewayRecord {
            datacenter: "b".into(),
            gateway: "g".into(),
            ..GatewayRecord::default()
        };
        let server = Server {
            name: "x".repeat(9 << 20),
            address: String::new(),
        };
        let long = GatewayRecord {
            datacenter: "c".into(),
            servers: vec![server],
            ..good.clone()
        };
        save(
            &dir,
            only(vec![long.clone(), good.clone(), long.clone(), long]),
        )
        .unwrap();
        let saved = load(&dir);
        assert_eq!((saved.records, saved.skipped), (vec![good], 3));
    }
}
