//! Reads the `host:port` of a check as Go does.
#![allow(clippy::disallowed_methods, reason = "reads the names of ports once")]

use std::io;
use std::sync::LazyLock;

use causeway_rpc::dial::target::THIS_MACHINE;
use tokio::net::TcpStream;

/// The host, without brackets, and the port. An empty host is this machine, and a port may have a
/// name from `/etc/services`.
pub(super) fn parse(address: &str) -> io::Result<(&str, u16)> {
    let invalid = |reason| io::Error::other(format!("{reason}: write HOST:PORT"));
    let (host, port) = address
        .rsplit_once(':')
        .ok_or_else(|| invalid("missing port in address"))?;
    let port = port
        .parse()
        .ok()
        .or_else(|| named_port(port))
        .filter(|port| *port > 0)
        .ok_or_else(|| invalid("invalid port"))?;
    match host.trim_matches(['[', ']']) {
        "" => Ok((THIS_MACHINE, port)),
        host if host.contains(['/', ' ']) => Err(invalid("invalid host")),
        host => Ok((host, port)),
    }
}

pub(super) async fn connect(address: &str) -> io::Result<TcpStream> {
    TcpStream::connect(parse(address)?).await
}

fn named_port(name: &str) -> Option<u16> {
    static SERVICES: LazyLock<String> =
        LazyLock::new(|| std::fs::read_to_string("/etc/services").unwrap_or_default());
    SERVICES
        .lines()
        .chain(["http 80", "https 443"])
        .find_map(|line| {
            let mut words = line.split('#').next()?.split_whitespace();
            words.clone().find(|word| word.eq_ignore_ascii_case(name))?;
            words.nth(1)?.split('/').next()?.parse().ok()
        })
}
