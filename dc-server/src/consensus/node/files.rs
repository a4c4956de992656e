//! Opens and locks a server's Raft directory, and checks that it is complete.

use std::fs::File;
use std::path::Path;

use causeway_util::files;

use super::super::OpenError;
use super::super::log::{Log, Options};
use super::super::machine::{Machine, SnapshotError};
use super::super::types::{LogId, raft_id};

/// The open files of a running server.
pub(in crate::consensus) struct Files {
    pub(super) log: Log,
    /// Lock on the directory.
    pub(super) _lock: File,
}

/// Opens the Raft files of the node with this UUID, and returns its Raft ID.
///
/// The Raft ID is random, is created with the directory and is lost with it. A server that lost its
/// log has also forgotten its votes and acknowledgements: under its old ID it could help to elect a
/// leader that lacks acknowledged writes. So it rejoins under a new ID, and the old one is removed
/// like any dead server.
pub(super) fn open_files(
    dir: &Path,
    uuid: &str,
    options: Options,
    open_machine: impl FnOnce(&Path, Option<LogId>) -> Result<Machine, SnapshotError>,
) -> Result<(File, u64, Log, Machine), OpenError> {
    let io = |what, path: &Path| {
        let path = path.to_owned();
        move |source| OpenError::Io { what, path, source }
    };
    std::fs::create_dir_all(dir).map_err(io("create", dir))?;

    // The log and snapshots contain tokens: only this user may read them, whatever the umask is.
    #[cfg(unix)]
    {
        use std::os::unix::fs::PermissionsExt;
        std::fs::set_permissions(dir, std::fs::Permissions::from_mode(0o700))
            .map_err(io("protect", dir))?;
    }

    let path = dir.join("LOCK");
    let lock = File::options()
        .create(true)
        .truncate(false)
        .write(true)
        .open(&path)
        .map_err(io("open", &path))?;
    match lock.try_lock() {
        Ok(()) => {}
        Err(std::fs::TryLockError::WouldBlock) => return Err(OpenError::Locked { path }),
        Err(std::fs::TryLockError::Error(source)) => {
            return Err(OpenError::Io {
                what: "lock",
                path,
                source,
            });
        }
    }

    // Under another identity votes and entries are useless, and dangerous.
    let owner = dir.join("owner");
    let found = match std::fs::read(&owner) {
        Ok(bytes) => Some(read_owner(dir, &String::from_utf8_lossy(&bytes), uuid)?),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => None,
        Err(error) => return Err(io("read", &owner)(error)),
    };
    let wal = dir.join("wal");
    let snapshots = dir.join("snapshots");
    let not_whole = |missing| OpenError::NotWhole {
        dir: dir.to_owned(),
        missing,
    };
    let has_log = has_file(&wal, "wal").map_err(io("list", &wal))?;
    if found.is_some() && !has_log {
        return Err(not_whole("the log (wal)"));
    }

    // An interrupted first start leaves a log without votes, entries and owner.
    if found.is_none() && has_file(&snapshots, "snap").map_err(io("list", &snapshots))? {
        return Err(not_whole("its owner's name (owner)"));
    }

    let log = Log::open(&wal, options)?;
    if found.is_none() && !log.is_blank() {
        return Err(not_whole("its owner's name (owner)"));
    }

    let machine = open_machine(&snapshots, log.purged())?;
    if !log.has_committed(machine.applied()) {
        return Err(not_whole("the end of the log (wal), which was committed,"));
    }
    if let Some(id) = found {
        return Ok((lock, id, log, machine));
    }

    // Written after the log, so that an owner implies a log.
    let id = rand::random::<u64>().max(1);
    files::replace(&owner, encode_owner(id, uuid), files::PRIVATE).map_err(io("write", &owner))?;
    Ok((lock, id, log, machine))
}

/// Content of the file `owner`: Raft ID, UUID, and the CRC-32 of these two lines.
fn encode_owner(id: u64, uuid: &str) -> String {
    let text = format!("{id}\n{uuid}\n");
    format!("{text}{:08x}\n", crc32fast::hash(text.as_bytes()))
}

/// Reads the Raft ID from the file `owner`, if it belongs to the node with this UUID. Earlier
/// versions wrote no checksum; the earliest wrote only the Raft ID, derived from the UUID.
fn read_owner(dir: &Path, text: &str, uuid: &str) -> Result<u64, OpenError> {
    let mut words = text.split_whitespace();
    let id = words.next().and_then(|id| id.parse().ok());
    let owner_uuid = words.next();
    if words.next().is_some()
        && text != encode_owner(id.unwrap_or_default(), owner_uuid.unwrap_or_default())
    {
        return Err(OpenError::NotWhole {
            dir: dir.to_owned(),
            missing: "a sound name of its owner (owner)",
        });
    }
    let ours = owner_uuid.map_or_else(
        || id.is_some() && id == raft_id(uuid),
        |owner_uuid| owner_uuid == uuid,
    );
    match id.filter(|_| ours) {
        Some(id) => Ok(id),
        None => Err(OpenError::Identity {
            dir: dir.to_owned(),
            found: owner_uuid.unwrap_or_else(|| text.trim()).to_owned(),
            own: uuid.to_owned(),
        }),
    }
}

/// Whether a directory exists and has a file with this extension.
fn has_file(dir: &Path, extension: &str) -> std::io::Result<bool> {
    match std::fs::read_dir(dir) {
        Ok(entries) => Ok(entries
            .filter_map(Result::ok)
            .any(|e| e.path().extension().is_some_and(|e| e == extension))),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(false),
        Err(error) => Err(error),
    }
}
