//! Advice for a failure to listen, which depends on the system's error.

use std::io::{Error, ErrorKind};

/// What the user should do. `port` and `address` name the options that set them.
pub fn advice(error: &Error, port: &str, address: &str) -> String {
    match error.kind() {
        ErrorKind::AddrInUse => format!("stop the process that uses it, or set {port}"),
        ErrorKind::AddrNotAvailable => format!(
            "no network interface of this machine has that address: start the agent after the \
             interface is up, or correct {address}"
        ),
        ErrorKind::PermissionDenied => format!(
            "this process may not use that port: give it the capability CAP_NET_BIND_SERVICE, or \
             set {port} to a port above 1023"
        ),
        _ => format!("check {address} and {port}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_port_in_use_is_blamed_on_another_process() {
        for (kind, expected) in [
            (
                ErrorKind::AddrInUse,
                "stop the process that uses it, or set PORT",
            ),
            (
                ErrorKind::AddrNotAvailable,
                "interface is up, or correct ADDRESS",
            ),
            (ErrorKind::PermissionDenied, "set PORT to a port above 1023"),
            (ErrorKind::Unsupported, "check ADDRESS and PORT"),
        ] {
            let text = advice(&kind.into(), "PORT", "ADDRESS");
            assert!(text.ends_with(expected), "{text}");
        }
    }
}
