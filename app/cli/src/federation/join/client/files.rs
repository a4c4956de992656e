//! Changes several files of an agent's directory, or none of them.

use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::path::{Path, PathBuf};
use std::{fs, io};

use causeway_util::files;

use crate::federation::{FederationError, disk};

/// Replaces, creates or deletes a file. A new one gets the owner and the group of its directory, so
/// that a service can read what root has written.
fn set(path: &Path, contents: Option<&[u8]>) -> io::Result<()> {
    let Some(contents) = contents else {
        return fs::remove_file(path);
    };
    if path.exists() {
        return files::update(path, contents);
    }
    files::replace(path, contents, files::PRIVATE)?;
    give_to_service(path)
}

/// Gives a private file the owner and the group of its directory.
fn give_to_service(path: &Path) -> io::Result<()> {
    let directory = path.with_file_name(".").metadata()?;
    // Only root can give a file away. Another user keeps it, and runs the agent.
    let is_given = chown(path, Some(directory.uid()), Some(directory.gid())).is_ok();
    // The package's directory belongs to root, and is open to the service's group alone.
    if is_given && directory.mode() & 0o047 == 0o040 {
        fs::set_permissions(path, fs::Permissions::from_mode(0o640))?;
    }
    Ok(())
}

/// Closes an existing file to other users before it gets its first secrets, as if it were new. Later, an
/// open file is the operator's choice, on which the agent may depend, so it only causes a warning.
pub(super) fn protect(path: &Path, is_first_join: bool) -> Result<(), FederationError> {
    if !path.metadata().is_ok_and(|file| file.mode() & 0o007 != 0) {
        return Ok(());
    }
    if !is_first_join {
        let path = path.display();
        eprintln!("Warning: {path} has secrets, and is open to all users: run `chmod o= {path}`.");
        return Ok(());
    }
    fs::set_permissions(path, fs::Permissions::from_mode(files::PRIVATE))
        .and_then(|()| give_to_service(path))
        .map_err(disk(path))
}

/// Writes the files in their order, and deletes those without a text. If that or `confirm` fails, it
/// puts back what was there.
pub(super) fn change(
    directory: &Path,
    changes: &[(PathBuf, Option<String>)],
    confirm: impl FnOnce() -> Result<(), FederationError>,
) -> Result<(), FederationError> {
    let is_new = !directory.exists();
    let mut undo = Vec::new();
    let result = changes.iter().try_for_each(|(path, text)| {
        let before = path
            .exists()
            .then(|| fs::read(path))
            .transpose()
            .map_err(disk(path))?;
        set(path, text.as_deref().map(str::as_bytes)).map_err(disk(path))?;
        undo.push((path, before));
        Ok(())
    });
    let result = result.and_then(|()| confirm());
    if result.is_err() {
        for (path, before) in undo {
            if let Err(error) = set(path, before.as_deref()) {
                eprintln!("Warning: {} could not be put back: {error}", path.display());
            }
        }
        if is_new {
            // It may not have been created.
            let _ = fs::remove_dir(directory);
        }
    }
    result
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_change_leaves_the_files_as_they_were() {
        let temporary = tempfile::tempdir().unwrap();
        let directory = temporary.path();
        fs::write(directory.join("old"), "before").unwrap();
        let changes = ["old", "new", "old/below"]
            .map(|name| (directory.join(name), Some("after".to_owned())));
        assert!(change(directory, &changes, || Ok(())).is_err());
        assert_eq!(fs::read_dir(directory).unwrap().count(), 1);
        assert_eq!(fs::read_to_string(directory.join("old")).unwrap(), "before");
    }

    #[test]
    fn a_new_file_is_open_to_the_group_only_in_a_directory_that_others_cannot_enter() {
        for (of_directory, expected) in [(0o770, 0o640), (0o775, 0o600), (0o700, 0o600)] {
            let temporary = tempfile::tempdir().unwrap();
            fs::set_permissions(temporary.path(), fs::Permissions::from_mode(of_directory))
                .unwrap();
            let path = temporary.path().join("new");
            set(&path, Some(b"secret")).unwrap();
            assert_eq!(path.metadata().unwrap().mode() & 0o777, expected);
        }
    }
}
