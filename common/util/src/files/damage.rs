//! Damage in the saved files that an agent can do without, because it learns their content again.
#![allow(clippy::disallowed_methods, reason = "reads and copies files")]

use std::fmt::Display;
use std::path::{Path, PathBuf};
use std::{fs, io};

/// The extension of a file that was set aside. The node reports such files as a finding.
pub const DAMAGED: &str = "damaged";

/// The place to which a damaged file is set aside.
pub fn aside(path: &Path) -> PathBuf {
    let mut aside = path.as_os_str().to_owned();
    aside.push(format!(".{DAMAGED}"));
    aside.into()
}

/// Sets a copy of a damaged file aside. The file stays until it is replaced, since a missing one
/// would look like a first start. Blocks.
pub fn keep_damaged(path: &Path) {
    if let Err(error) = fs::copy(path, aside(path)) {
        tracing::warn!(file = %path.display(), %error, "cannot keep a copy of a damaged file");
    }
}

/// Reads one item from each line; a missing file has none. Damaged lines are left out, and a copy
/// of their file is set aside. A file that is too large for [`super::read`] has none, and is not
/// copied, since that could fill the disk. Blocks.
pub fn read_lines<T>(path: &Path, parse: impl Fn(&str) -> Option<T>) -> Vec<T> {
    let warn = |error: &dyn Display| {
        tracing::warn!(file = %path.display(), %error, "cannot read all of a saved file; the agent learns its content again");
    };
    let bytes = match super::read(path) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Vec::new(),
        Err(error) => {
            warn(&error);
            if error.kind() != io::ErrorKind::FileTooLarge {
                keep_damaged(path);
            }
            return Vec::new();
        }
    };
    let text = String::from_utf8_lossy(&bytes);
    let items = Vec::from_iter(text.lines().filter_map(parse));
    if items.len() < text.lines().count() {
        warn(&"a line is damaged");
        keep_damaged(path);
    }
    items
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_file_with_a_damaged_line_is_set_aside() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("ports.txt");
        let read = || read_lines(&path, |line| line.parse::<u16>().ok());
        assert!(read().is_empty());
        fs::write(&path, "1\n2\n").unwrap();
        assert_eq!(read(), [1, 2]);
        assert!(!aside(&path).exists());

        fs::write(&path, b"1\n\xff\n3\n").unwrap();
        assert_eq!(read(), [1, 3]);
        let copy = fs::read(dir.path().join("ports.txt.damaged")).unwrap();
        assert_eq!(copy, fs::read(&path).unwrap());
    }

    #[test]
    fn a_huge_file_is_neither_read_nor_copied() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("known-servers");
        fs::File::create(&path).unwrap().set_len(600 << 20).unwrap();
        assert!(read_lines(&path, |line| Some(line.len())).is_empty());
        assert!(!aside(&path).exists());
    }
}
