//! Waits until a new agent listens, by the notification that it sends to systemd (`sd_notify(3)`).

use std::os::unix::net::UnixDatagram;
use std::path::PathBuf;
use std::process::{Child, Command};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Instant;

use super::{SOON, STEP};

/// The socket on which one process reports that it is ready.
pub struct Notice {
    socket: UnixDatagram,
    path: PathBuf,
}

impl Notice {
    /// Makes the command report to a new socket. A socket in the file system can be reached from every network namespace.
    pub fn request(command: &mut Command) -> Self {
        static NEXT: AtomicU32 = AtomicU32::new(0);
        let name = format!("causeway-ready-{}-{}", std::process::id(), NEXT.fetch_add(1, Ordering::Relaxed));
        let path = std::env::temp_dir().join(name);
        let _ = std::fs::remove_file(&path);

        let socket = UnixDatagram::bind(&path).unwrap();
        socket.set_read_timeout(Some(STEP)).unwrap();
        command.env("NOTIFY_SOCKET", &path);
        Self { socket, path }
    }

    /// Returns true when the process is ready, and false if it has exited instead. Release 0.1.0 sends no notification, so `listens`
    /// may report readiness in its place.
    pub fn wait(self, name: &str, child: &mut Child, listens: impl Fn() -> bool) -> bool {
        let began = Instant::now();
        let mut state = [0; 64];
        loop {
            if self.socket.recv(&mut state).is_ok_and(|length| state[..length].starts_with(b"READY=1")) || listens() {
                return true;
            }
            if child.try_wait().unwrap().is_some() {
                return false;
            }
            assert!(began.elapsed() < SOON, "{name} was not ready within {SOON:?}");
        }
    }
}

impl Drop for Notice {
    fn drop(&mut self) {
        let _ = std::fs::remove_file(&self.path);
    }
}
