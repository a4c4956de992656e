//! Reads whole files up to a limit, so that a wrong path cannot exhaust the memory.
#![allow(clippy::disallowed_methods, reason = "reads files")]

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

/// The size of the largest file that is read whole. It leaves room for a PEM revocation list with two
/// million entries of about 55 bytes, and for 8,192 saved selections of about 3 KB.
const MAX_BYTES: u64 = 128 << 20;

/// Reads a file or a pipe like [`std::fs::read`], but fails with [`io::ErrorKind::FileTooLarge`] beyond
/// 128 MiB. That error names the limit and, as with other I/O errors, the caller adds the path. Blocks.
pub fn read(path: impl AsRef<Path>) -> io::Result<Vec<u8>> {
    read_up_to(path.as_ref(), MAX_BYTES)
}

/// Reads UTF-8 like [`std::fs::read_to_string`], with the limit of [`read`]. Blocks.
pub fn read_text(path: impl AsRef<Path>) -> io::Result<String> {
    io::read_to_string(read(path)?.as_slice())
}

fn read_up_to(path: &Path, limit: u64) -> io::Result<Vec<u8>> {
    let file = File::open(path)?;
    if file.metadata()?.len() > limit {
        return Err(too_large(limit));
    }
    // A pipe or a device has no length, and a file may grow.
    let mut bytes = Vec::new();
    file.take(limit + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > limit {
        return Err(too_large(limit));
    }
    Ok(bytes)
}

fn too_large(limit: u64) -> io::Error {
    let text = format!("it is larger than the limit of {} MiB", limit >> 20);
    io::Error::new(io::ErrorKind::FileTooLarge, text)
}

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::os::fd::AsRawFd;

    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn a_file_is_read_up_to_the_limit() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("token");
        let file = File::create(&path).unwrap();
        file.set_len(MIB).unwrap();
        assert_eq!(read_up_to(&path, MIB).unwrap().len() as u64, MIB);

        file.set_len(MAX_BYTES + 1).unwrap();
        let error = read(&path).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::FileTooLarge);
        assert_eq!(error.to_string(), "it is larger than the limit of 128 MiB");
    }

    #[test]
    fn a_pipe_is_read_up_to_the_limit() {
        for (limit, expected) in [
            (6, Ok(b"secret".to_vec())),
            (5, Err(io::ErrorKind::FileTooLarge)),
        ] {
            let (reader, mut writer) = io::pipe().unwrap();
            writer.write_all(b"secret").unwrap();
            drop(writer);
            let path = format!("/dev/fd/{}", reader.as_raw_fd());
            let result = read_up_to(Path::new(&path), limit);
            assert_eq!(result.map_err(|error| error.kind()), expected);
        }
    }

    #[test]
    fn text_must_be_utf_8() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("node-id");
        std::fs::write(&path, "caf\u{e9}").unwrap();
        assert_eq!(read_text(&path).unwrap(), "caf\u{e9}");
        std::fs::write(&path, b"caf\xe9").unwrap();
        let error = read_text(&path).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::InvalidData);
    }
}
