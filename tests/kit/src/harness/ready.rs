//! Waits until a new agent listens, by the notification that it sends to systemd (`sd_notify(3)`).

use std::os::unix::net::UnixDatagram;
use std::process::{Child, Command};
use std::time::Instant;

use tempfile::TempDir;

use super::{POLL_INTERVAL, TEST_TIMEOUT};

/// The socket on which one process reports that it is ready.
pub struct Notice {
    socket: UnixDatagram,
    _dir: TempDir,
}

impl Notice {
    /// Makes the command report to a new socket. A socket in the file system can be reached from
    /// every network namespace.
    pub fn request(command: &mut Command) -> Self {
        let dir = TempDir::with_prefix("causeway-ready-").unwrap();
        let path = dir.path().join("socket");
        let socket = UnixDatagram::bind(&path).unwrap();
        socket.set_read_timeout(Some(POLL_INTERVAL)).unwrap();
        command.env("NOTIFY_SOCKET", &path);
        Self { socket, _dir: dir }
    }

    /// Returns true when the process is ready, and false if it has exited instead. Release 0.1.0
    /// sends no notification, so `listens` may report readiness in its place.
    pub fn wait(self, name: &str, child: &mut Child, listens: impl Fn() -> bool) -> bool {
        let began = Instant::now();
        let mut state = [0; 64];
        loop {
            if self
                .socket
                .recv(&mut state)
                .is_ok_and(|length| state[..length].starts_with(b"READY=1"))
                || listens()
            {
                return true;
            }
            if child.try_wait().unwrap().is_some() {
                return false;
            }
            assert!(
                began.elapsed() < TEST_TIMEOUT,
                "{name} was not ready within {TEST_TIMEOUT:?}"
            );
        }
    }
}
