//! UNIX sockets: removal of stale ones, owner and mode (`unix_sockets`).

use std::io::{Error, ErrorKind, Result};
use std::os::unix::fs::{FileTypeExt as _, PermissionsExt as _, chown};
use std::os::unix::net::UnixStream;
use std::path::Path;

use causeway_config::plan::UnixPlan;

/// Removes a socket that a killed process left behind. Other files and sockets in use stay, and
/// binding reports them.
pub fn remove_stale(path: &Path) {
    let is_socket = std::fs::metadata(path).is_ok_and(|file| file.file_type().is_socket());
    if is_socket
        && UnixStream::connect(path)
            .is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused)
    {
        // Binding reports a socket that could not be removed.
        let _ = std::fs::remove_file(path);
    }
}

/// Resolves the configured user and group; fails if one does not exist.
pub fn owner(plan: &UnixPlan) -> Result<(Option<u32>, Option<u32>)> {
    Ok((
        id(&plan.user, "/etc/passwd", "user")?,
        id(&plan.group, "/etc/group", "group")?,
    ))
}

/// Sets the owner, group and mode of a socket.
pub fn set_owner_and_mode(path: &Path, plan: &UnixPlan) -> Result<()> {
    let (user, group) = owner(plan)?;
    if user.is_some() || group.is_some() {
        chown(path, user, group)?;
    }
    // After the owner, since chown clears the set-user-ID bits.
    if let Some(mode) = plan.mode {
        std::fs::set_permissions(path, std::fs::Permissions::from_mode(mode))?;
    }
    Ok(())
}

/// Resolves a user or group: a number, or a name in the system's file.
fn id(name: &str, file: &str, what: &str) -> Result<Option<u32>> {
    if name.is_empty() {
        return Ok(None);
    }
    if let Ok(id) = name.parse() {
        return Ok(Some(id));
    }
    let found = find(&std::fs::read_to_string(file)?, name);
    found
        .map(Some)
        .ok_or_else(|| Error::other(format!("{file} has no {what} {name:?}; give its number")))
}

/// Returns the third field of the line that starts with the name.
fn find(text: &str, name: &str) -> Option<u32> {
    text.lines().find_map(|line| {
        let mut fields = line.split(':');
        if fields.next() == Some(name) {
            fields.nth(1)?.parse().ok()
        } else {
            None
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_and_numbers() {
        let text = "root:x:0:0:root:/root:/bin/sh\nconsul:x:112:118::/:/bin/false\nodd\n";
        assert_eq!(
            (
                find(text, "consul"),
                find(text, "root"),
                find(text, "con"),
                find(text, "odd")
            ),
            (Some(112), Some(0), None, None)
        );
        assert_eq!(id("", "/nowhere", "user").unwrap(), None);
        assert_eq!(id("1000", "/nowhere", "user").unwrap(), Some(1000));
        assert!(
            id("nobody-of-this-name", "/etc/passwd", "user")
                .unwrap_err()
                .to_string()
                .contains("nobody-of-this-name")
        );
    }

    #[test]
    fn only_stale_sockets_are_removed() {
        let temp = tempfile::tempdir().unwrap();
        let path = temp.path().join("http.sock");
        std::fs::write(&path, "not a socket").unwrap();
        remove_stale(&path);
        assert_eq!(std::fs::read_to_string(&path).unwrap(), "not a socket");
        std::fs::remove_file(&path).unwrap();
        let listener = std::os::unix::net::UnixListener::bind(&path).unwrap();
        remove_stale(&path);
        assert!(path.exists(), "it is in use");
        drop(listener);
        remove_stale(&path);
        assert!(!path.exists());
    }

    #[test]
    fn a_socket_has_the_mode() {
        let temp = tempfile::tempdir().unwrap();
        let path = temp.path().join("http.sock");
        let listener = std::os::unix::net::UnixListener::bind(&path).unwrap();
        set_owner_and_mode(
            &path,
            &UnixPlan {
                mode: Some(0o702),
                ..UnixPlan::default()
            },
        )
        .unwrap();
        assert_eq!(
            std::fs::metadata(&path).unwrap().permissions().mode() & 0o7777,
            0o702
        );
        drop(listener);
    }
}
