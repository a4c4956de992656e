//! Notifies systemd of startup and shutdown (`sd_notify(3)`), for units of `Type=notify`.

use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};

/// The API and DNS are listening.
pub(super) const READY: &str = "READY=1";
/// The agent is shutting down.
pub(super) const STOPPING: &str = "STOPPING=1";

/// Sends a state to the socket in `NOTIFY_SOCKET`, if set.
pub(super) fn notify(state: &str) {
    let Some(socket) = std::env::var_os("NOTIFY_SOCKET").filter(|socket| !socket.is_empty()) else {
        return;
    };
    if let Err(error) = send(&socket, state) {
        tracing::warn!(?socket, state, %error, "cannot notify systemd: a unit of Type=notify will time out");
    }
}

fn send(socket: &OsStr, state: &str) -> io::Result<()> {
    let from = UnixDatagram::unbound()?;
    // A supervisor that does not read must not delay startup or shutdown.
    from.set_nonblocking(true)?;
    from.send_to_addr(state.as_bytes(), &address(socket)?)
        .map(drop)
}

/// Parses a path, or after `@` a name in Linux' abstract namespace.
fn address(socket: &OsStr) -> io::Result<SocketAddr> {
    match socket.as_bytes() {
        #[cfg(target_os = "linux")]
        [b'@', name @ ..] => {
            use std::os::linux::net::SocketAddrExt;
            SocketAddr::from_abstract_name(name)
        }
        _ => SocketAddr::from_pathname(socket),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[cfg(target_os = "linux")]
    fn abstract_names_are_reached() {
        let name = format!("@causeway-notify-{}", std::process::id());
        let receiver = UnixDatagram::bind_addr(&address(OsStr::new(&name)).unwrap()).unwrap();
        send(OsStr::new(&name), READY).unwrap();
        let mut buffer = [0; 32];
        let length = receiver.recv(&mut buffer).unwrap();
        assert_eq!(&buffer[..length], READY.as_bytes());
        assert!(send(OsStr::new("/nonexistent/notify"), READY).is_err());
    }
}
