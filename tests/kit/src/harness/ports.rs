//! Hands out ports that no other test uses.

use std::fs;
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::sync::Mutex;

use tokio::net::TcpSocket;

/// Blocks of ports below the system's ephemeral range.
const BLOCK_COUNT: u16 = 190;
const PORTS_PER_BLOCK: u16 = 100;

/// Ports reserved for this test process. It listens on the first port of each block, which keeps
/// other test processes out of that block.
struct Ports {
    reserved: Vec<TcpListener>,
    /// Not yet handed out.
    left: std::ops::Range<u16>,
}

static PORTS: Mutex<Ports> = Mutex::new(Ports {
    reserved: Vec::new(),
    left: 0..0,
});

impl Ports {
    fn next_block(&mut self) {
        let start = u16::try_from(std::process::id() % u32::from(BLOCK_COUNT)).unwrap();
        let blocks =
            (start..start + BLOCK_COUNT).map(|n| 11_000 + n % BLOCK_COUNT * PORTS_PER_BLOCK);
        let mut free = blocks.filter_map(|first| {
            Some((first, TcpListener::bind((Ipv4Addr::LOCALHOST, first)).ok()?))
        });
        let (first, reserved) = free.next().expect("a block of free ports");
        self.reserved.push(reserved);
        self.left = first + 1..first + PORTS_PER_BLOCK;
    }
}

/// A port that is free for TCP and UDP. Each is handed out once.
pub fn free_port() -> u16 {
    free_ports(1)
}

/// The first of `count` consecutive free ports; `count` is less than [`PORTS_PER_BLOCK`].
pub fn free_ports(count: u16) -> u16 {
    let free = |port: u16| is_port_free((Ipv4Addr::LOCALHOST, port).into());
    let mut ports = PORTS.lock().unwrap();
    loop {
        if ports.left.len() < usize::from(count) {
            ports.next_block();
        }
        let first = ports.left.start;
        ports.left.start += count;
        if (first..first + count).all(free) {
            return first;
        }
    }
}

/// As [`free_ports`]; the ports that lie `distance` higher, a multiple of [`PORTS_PER_BLOCK`], are
/// not handed out either.
pub fn free_ports_with_others_at(count: u16, distance: u16) -> u16 {
    loop {
        let first = free_ports(count);
        let mut ports = PORTS.lock().unwrap();
        match TcpListener::bind((
            Ipv4Addr::LOCALHOST,
            first - first % PORTS_PER_BLOCK + distance,
        )) {
            Ok(reserved) => ports.reserved.push(reserved),
            Err(_) => {
                ports.next_block();
                continue;
            }
        }
        return first;
    }
}

/// Whether a port is free for TCP and UDP.
///
/// The probe must not occupy the port even briefly. A process that another thread is starting has a
/// copy of every socket until it calls `exec`, and so would keep the port from its user.
pub fn is_port_free(address: SocketAddr) -> bool {
    let socket = match address {
        SocketAddr::V4(_) => TcpSocket::new_v4(),
        SocketAddr::V6(_) => TcpSocket::new_v6(),
    };
    // With this option, a socket that does not listen is in no listener's way.
    let socket = socket.unwrap();
    socket.set_reuseaddr(true).unwrap();
    socket.bind(address).is_ok() && !has_udp_socket(address.port())
}

fn has_udp_socket(port: u16) -> bool {
    let suffix = format!(":{port:04X}");
    ["udp", "udp6"].iter().any(|name| {
        // A kernel without IPv6 lacks the second table.
        let table = fs::read_to_string(format!("/proc/thread-self/net/{name}")).unwrap_or_default();
        table
            .lines()
            .filter_map(|row| row.split_whitespace().nth(1))
            .any(|local| local.ends_with(&suffix))
    })
}

#[cfg(test)]
mod tests {
    use std::net::UdpSocket;
    use std::process::Command;

    use super::*;

    fn free_address() -> SocketAddr {
        (Ipv4Addr::LOCALHOST, free_port()).into()
    }

    #[test]
    fn a_port_in_use_is_not_free() {
        let (tcp, udp) = (free_address(), free_address());
        let _sockets = (
            TcpListener::bind(tcp).unwrap(),
            UdpSocket::bind(udp).unwrap(),
        );
        assert!(!is_port_free(tcp));
        assert!(!is_port_free(udp));
    }

    #[test]
    fn a_free_port_can_be_bound_while_processes_start() {
        let user = std::thread::spawn(|| {
            for _ in 0..1_000 {
                let address = free_address();
                UdpSocket::bind(address).unwrap();
                TcpListener::bind(address).unwrap();
            }
        });
        while !user.is_finished() {
            Command::new("true").status().unwrap();
        }
        user.join().unwrap();
    }
}
