//! Replaces files atomically and durably.
#![allow(
    clippy::disallowed_methods,
    reason = "this is the file that replaces files"
)]

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt, fchown};
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};

/// Mode of a file that only its owner may read, such as a key.
pub const PRIVATE: u32 = 0o600;
/// Mode of a file that others may read.
pub const PUBLIC: u32 = 0o644;

/// Replaces a file atomically, or creates it and its parent directories. It is durable when this
/// returns; on an error the old file is unchanged. Blocks.
pub fn replace(path: &Path, contents: impl AsRef<[u8]>, mode: u32) -> io::Result<()> {
    write(path, contents.as_ref(), mode, None)
}

/// Replaces an existing file, and keeps its owner, group and mode. If the group cannot be kept, the
/// new one gets only the permissions of others. Refuses symbolic links, which other tools manage.
/// Blocks.
pub fn update(path: &Path, contents: impl AsRef<[u8]>) -> io::Result<()> {
    let existing = fs::symlink_metadata(path)?;
    if existing.is_symlink() {
        return Err(io::Error::other(
            "it is a symbolic link: change it where it comes from",
        ));
    }
    write(
        path,
        contents.as_ref(),
        existing.permissions().mode() & 0o777,
        Some([existing.uid(), existing.gid()]),
    )
}

fn write(path: &Path, contents: &[u8], mode: u32, owner: Option<[u32; 2]>) -> io::Result<()> {
    static NUMBER: AtomicU64 = AtomicU64::new(0);
    let Some(name) = path.file_name() else {
        return Err(io::Error::new(
            io::ErrorKind::InvalidInput,
            "the path names no file",
        ));
    };
    // Root could otherwise replace /dev/null.
    if fs::metadata(path).is_ok_and(|it| !it.is_file() && !it.is_dir()) {
        return Err(io::Error::other("it is not a regular file"));
    }
    fs::create_dir_all(parent_dir(path))?;

    // Unique, so that concurrent writers of one file do not share a temporary file.
    let mut temporary = name.to_os_string();
    temporary.push(format!(
        ".{}-{}.tmp",
        std::process::id(),
        NUMBER.fetch_add(1, Ordering::Relaxed)
    ));
    let temporary = path.with_file_name(temporary);

    // Private at first: a process that opened it before the group is set could read the contents
    // later.
    let initial_mode = if owner.is_some() { PRIVATE } else { mode };
    let written = OpenOptions::new().write(true).create_new(true).mode(initial_mode).open(&temporary).and_then(|mut file| {
        if let Some([user, group]) = owner {
            // Only root may change the owner, but members of the group may set the group. The
            // result is checked below.
            let _ = fchown(&file, Some(user), Some(group)).or_else(|_| fchown(&file, None, Some(group)));
            let has_group = file.metadata()?.gid() == group;
            if !has_group && for_another_group(mode) != mode {
                tracing::warn!(
                    path = %path.display(),
                    group,
                    "cannot keep the group of a file that was replaced, so that its group may not read it any more: add this user to the group, then set group and mode again"
                );
            }
            file.set_permissions(fs::Permissions::from_mode(if has_group { mode } else { for_another_group(mode) }))?;
        }
        file.write_all(contents)?;
        file.sync_all()?;
        rename(&temporary, path)
    });

    if written.is_err() {
        // It may not exist.
        let _ = fs::remove_file(&temporary);
    }
    written
}

/// The mode of a file whose group changed: the group gets the permissions of others.
fn for_another_group(mode: u32) -> u32 {
    mode & (0o707 | ((mode & 0o007) << 3))
}

/// Renames a file within its file system, durably. The contents must be synced before.
fn rename(from: &Path, to: &Path) -> io::Result<()> {
    fs::rename(from, to)?;
    File::open(parent_dir(to))?.sync_all()
}

/// The directory of a file; the current one for a bare name.
fn parent_dir(path: &Path) -> &Path {
    path.parent()
        .filter(|dir| !dir.as_os_str().is_empty())
        .unwrap_or(Path::new("."))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn another_group_gets_no_right_that_not_everybody_has() {
        let modes = [0o640, 0o660, 0o600, 0o644, 0o664, 0o604, 0o755];
        assert_eq!(
            modes.map(for_another_group),
            [0o600, 0o600, 0o600, 0o644, 0o644, 0o604, 0o755]
        );
    }

    #[test]
    fn a_special_file_is_left_alone() {
        let temp = tempfile::tempdir().unwrap();
        let path = temp.path().join("socket");
        let _socket = std::os::unix::net::UnixDatagram::bind(&path).unwrap();
        assert!(replace(&path, "", PRIVATE).is_err() && !path.is_file());
    }

    #[test]
    fn a_file_is_replaced_whole_or_not_at_all() {
        let temp = tempfile::tempdir().unwrap();
        let dir = temp.path();
        let path = dir.join("below/key.pem");
        for contents in ["first", "second"] {
            replace(&path, contents, PRIVATE).unwrap();
            assert_eq!(fs::read_to_string(&path).unwrap(), contents);
            assert_eq!(
                fs::metadata(&path).unwrap().permissions().mode() & 0o777,
                PRIVATE
            );
        }
        fs::set_permissions(&path, fs::Permissions::from_mode(0o640)).unwrap();
        update(&path, "third").unwrap();
        assert_eq!(fs::read_to_string(&path).unwrap(), "third");
        assert_eq!(
            fs::metadata(&path).unwrap().permissions().mode() & 0o777,
            0o640
        );
        assert!(
            update(&dir.join("below/other.pem"), "").is_err(),
            "it is not there"
        );
        // Replacing a directory by a file fails, and leaves no temporary file behind.
        assert!(replace(&dir.join("below"), "third", PRIVATE).is_err());
        assert!(replace(Path::new("/"), "", PRIVATE).is_err());
        let left = |dir: &Path| {
            fs::read_dir(dir)
                .unwrap()
                .map(|e| e.unwrap().file_name())
                .collect::<Vec<_>>()
        };
        assert_eq!(
            (left(dir), left(&dir.join("below"))),
            (vec!["below".into()], vec!["key.pem".into()])
        );
    }
}
