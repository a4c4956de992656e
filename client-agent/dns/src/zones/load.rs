//! Reads zone files from disk, and validates the names of zones.
#![allow(clippy::disallowed_methods, reason = "reads zone files")]

use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use hickory_proto::rr::Name;

use super::lexer::LineError;

/// Maximum size of a zone file in bytes, which is enough for about 100,000 records.
pub const MAX_FILE_BYTES: u64 = 4 << 20;

/// Why a zone cannot be loaded.
#[derive(Debug, thiserror::Error)]
pub enum ZoneError {
    /// The name of the zone is not a domain name.
    #[error("{0:?} is not the name of a zone: write a domain such as \"corp.example\"")]
    InvalidName(String),
    /// Another zone has the same name.
    #[error("the zone {0:?} is defined twice")]
    Duplicate(String),
    /// The zone lies in a domain of the agent.
    #[error(
        "the zone {zone:?} overlaps {domain:?}, which the agent serves as its domain or alt_domain"
    )]
    Overlap {
        /// Name of the zone.
        zone: String,
        /// The agent's domain.
        domain: String,
    },
    /// The file is missing or unreadable.
    #[error("cannot read the zone file {}: {source}", path.display())]
    Read {
        /// The absolute path, which shows where a relative one was looked for.
        path: PathBuf,
        /// The system's error.
        source: io::Error,
    },
    /// The file exceeds [`MAX_FILE_BYTES`].
    #[error("the zone file {} is larger than the limit of {} MiB", .0.display(), MAX_FILE_BYTES >> 20)]
    TooLarge(PathBuf),
    /// The content of the file is invalid.
    #[error("{}:{}: {}", path.display(), error.line, error.problem)]
    Invalid {
        /// The file.
        path: PathBuf,
        /// The line and its problem.
        error: LineError,
    },
}

/// Parses the name of a zone, with or without a trailing dot. Slashes occur in classless reverse
/// zones (RFC 2317).
pub(super) fn parse_origin(name: &str) -> Option<Name> {
    let name = name.strip_suffix('.').unwrap_or(name);
    if !name
        .bytes()
        .all(|byte| byte.is_ascii_alphanumeric() || b".-_/".contains(&byte))
    {
        return None;
    }
    Name::from_labels(name.split('.').map(str::as_bytes)).ok()
}

/// Reads a regular file of at most [`MAX_FILE_BYTES`].
pub(super) fn read_file(path: &Path) -> Result<Vec<u8>, ZoneError> {
    let unreadable = |source| ZoneError::Read {
        path: std::path::absolute(path).unwrap_or_else(|_| path.to_owned()),
        source,
    };
    // Opening a named pipe would block.
    if !path.metadata().map_err(unreadable)?.is_file() {
        return Err(unreadable(io::Error::other("it is not a regular file")));
    }

    let mut text = Vec::new();
    File::open(path)
        .and_then(|file| file.take(MAX_FILE_BYTES + 1).read_to_end(&mut text))
        .map_err(unreadable)?;
    if text.len() as u64 > MAX_FILE_BYTES {
        return Err(ZoneError::TooLarge(path.to_owned()));
    }
    Ok(text)
}
