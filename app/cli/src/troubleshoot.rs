//! `troubleshoot ports`.

use std::net::{TcpStream, ToSocketAddrs};
use std::process::ExitCode;
use std::time::Duration;

use super::args::{Command, Input, Outcome, Rest, fail, flag, print_out};

/// `troubleshoot ports`.
pub static PORTS: Command = Command {
    name: "troubleshoot ports",
    operands: "",
    rest: Rest::Flags,
    about: "Show which ports of a server accept TCP connections",
    more: "`causeway federation doctor` checks the links to other datacenters.",
    flags: &[
        flag(
            "host",
            "name",
            "Host name or address of the server. Default: localhost.",
        ),
        flag(
            "ports",
            "number,number...",
            "Ports. Default: those of Consul's servers.",
        ),
    ],
    http: false,
    run: ports,
};

/// Default ports of Consul's servers.
const DEFAULT_PORTS: &str = "8600,8500,8501,8502,8503,8301,8302,8300";
/// Timeout for a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

fn ports(input: &Input) -> Outcome {
    let host = input.value("host").unwrap_or("localhost");
    let mut ports = Vec::new();
    for text in input
        .value("ports")
        .unwrap_or(DEFAULT_PORTS)
        .split(',')
        .map(str::trim)
    {
        match text.parse::<u16>() {
            Ok(port) if port > 0 => ports.push(port),
            _ => {
                return fail(&format!(
                    "invalid port {text:?} in -ports: write numbers from 1 to 65535, with commas between them"
                ));
            }
        }
    }
    for port in ports {
        let how = if is_open(host, port) {
            "open"
        } else {
            "closed, unreachable, or the connection timed out"
        };
        print_out(&format!("TCP: Port {port} on {host} is {how}.\n"));
    }
    Ok(ExitCode::SUCCESS)
}

fn is_open(host: &str, port: u16) -> bool {
    let mut addresses = (host, port).to_socket_addrs().into_iter().flatten();
    addresses.any(|address| TcpStream::connect_timeout(&address, CONNECT_TIMEOUT).is_ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn listening_ports_are_open() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        assert!(is_open("127.0.0.1", port));
        assert!(!is_open("127.0.0.1", 0));
    }
}
