//! Recognises log paths that lead to a standard stream of this process, such as `/dev/stdout`.

use std::fs::File;
use std::io::{self, Write};
use std::os::fd::{AsFd, BorrowedFd};
use std::path::Path;

use super::rotate::is_same_file;

/// A standard stream. It is never opened by its path, which fails for the socket that systemd
/// provides.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Stream {
    Output,
    Error,
}

impl Stream {
    /// The stream that `path` is a link to. A plain file stays a prefix of log files, even if a
    /// stream is redirected to it.
    pub(super) fn behind(path: &str) -> Option<Self> {
        let path = Path::new(path);
        let target = path.metadata().ok().filter(|_| path.is_symlink())?;
        let is_target = |stream: BorrowedFd<'_>| {
            stream
                .try_clone_to_owned()
                .and_then(|stream| File::from(stream).metadata())
                .is_ok_and(|stream| is_same_file(&stream, &target))
        };
        if is_target(io::stdout().as_fd()) {
            Some(Self::Output)
        } else {
            is_target(io::stderr().as_fd()).then_some(Self::Error)
        }
    }

    /// A writer that shares the stream's lock with the rest of the process, so lines do not mix.
    pub(super) fn writer(self) -> Box<dyn Write + Send> {
        match self {
            Self::Output => Box::new(io::stdout()),
            Self::Error => Box::new(io::stderr()),
        }
    }
}
