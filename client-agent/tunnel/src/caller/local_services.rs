//! Decides which ports the agent leaves to the services of its own machine.
//!
//! A listener at a virtual address would keep a service from starting on all addresses. So the port of
//! a stopped service is reserved, unless that service was seen to run on an address of its own. The
//! remote instances are needed most while it is down, so the agent learns that early, and saves it.
#![allow(clippy::disallowed_methods, reason = "uses the disk")]

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::net::{IpAddr, UdpSocket};
use std::path::Path;

use causeway_util::files;

use super::{LocalPorts, sockets};
use crate::address::PROBE_ADDRESS;

/// State of the local services that are registered with a port.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum UsedBy {
    /// None is registered at an address of this machine.
    Nobody,
    /// One listens on its own address.
    OneAddress,
    /// One listens on all addresses.
    AllAddresses,
    /// One is registered, but not running.
    Stopped,
}

/// Binds a port at an address, and releases it again.
type Probe = fn(IpAddr, u16) -> Result<(), ErrorKind>;

fn probe_tcp(ip: IpAddr, port: u16) -> Result<(), ErrorKind> {
    sockets::open(ip, port)
        .map(drop)
        .map_err(|error| error.kind())
}

fn probe_udp(ip: IpAddr, port: u16) -> Result<(), ErrorKind> {
    UdpSocket::bind((ip, port))
        .map(drop)
        .map_err(|error| error.kind())
}

fn used_by(local: &LocalPorts, port: u16, probe: Probe) -> UsedBy {
    let is_used_everywhere = || probe(PROBE_ADDRESS.into(), port) == Err(ErrorKind::AddrInUse);
    let mut by = UsedBy::Nobody;
    for ip in local.get(&port).into_iter().flatten() {
        match probe(*ip, port) {
            Ok(()) => return UsedBy::Stopped,
            Err(ErrorKind::AddrInUse) if is_used_everywhere() => {
                by = UsedBy::AllAddresses;
            }
            Err(ErrorKind::AddrInUse) => by = UsedBy::OneAddress,
            // Usually not an address of this machine.
            Err(_) => {}
        }
    }
    by
}

/// A registration does not name its protocol, so a service has stopped only if it has neither port.
fn used_by_any_protocol(local: &LocalPorts, port: u16) -> UsedBy {
    match used_by(local, port, probe_tcp) {
        UsedBy::Stopped => used_by(local, port, probe_udp),
        by => by,
    }
}

/// The ports whose local services have last run on addresses of their own.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct SharedPorts(BTreeSet<u16>);

impl SharedPorts {
    /// Whether a local service may need this port on all addresses when it starts.
    pub(super) fn is_reserved(&mut self, local: &LocalPorts, port: u16) -> bool {
        self.record(port, used_by(local, port, probe_tcp))
    }

    /// The same for a UDP port.
    pub(super) fn is_reserved_for_udp(&mut self, local: &LocalPorts, port: u16) -> bool {
        self.record(port, used_by_any_protocol(local, port))
    }

    /// Whether the agent could take datagrams at this port of a virtual address.
    pub(super) fn can_offer_udp(&mut self, local: &LocalPorts, port: u16) -> bool {
        !self.is_reserved_for_udp(local, port) && probe_udp(PROBE_ADDRESS.into(), port).is_ok()
    }

    /// Looks at all local services, and forgets those that are gone.
    pub(super) fn observe(&mut self, local: &LocalPorts) {
        self.0.retain(|port| local.contains_key(port));
        for port in local.keys() {
            self.record(*port, used_by_any_protocol(local, *port));
        }
    }

    /// Returns whether the port is reserved.
    fn record(&mut self, port: u16, by: UsedBy) -> bool {
        match by {
            UsedBy::Nobody | UsedBy::AllAddresses => self.0.remove(&port),
            UsedBy::OneAddress => self.0.insert(port),
            UsedBy::Stopped => return !self.0.contains(&port),
        };
        false
    }

    /// Reads one port from each line. Blocking. Without the file, the agent learns them again.
    pub(super) fn read(path: &Path) -> Self {
        let ports = files::read_lines(path, |line| line.parse().ok());
        Self(BTreeSet::from_iter(ports))
    }

    /// Blocking.
    pub(super) fn write(&self, path: &Path) -> std::io::Result<()> {
        let text = String::from_iter(self.0.iter().map(|port| format!("{port}\n")));
        files::replace(path, text, files::PRIVATE)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_udp_service_on_its_own_address_frees_its_port_for_a_failover() {
        let service = UdpSocket::bind("127.0.0.1:0").unwrap();
        let at = service.local_addr().unwrap();
        let local = LocalPorts::from([(at.port(), vec![at.ip()])]);
        let mut shared = SharedPorts::default();
        shared.observe(&local);
        assert!(!shared.record(at.port(), UsedBy::Stopped));
    }

    #[test]
    fn a_stopped_service_keeps_its_port_unless_it_has_last_run_on_its_own_address() {
        use UsedBy::{AllAddresses, Nobody, OneAddress, Stopped};

        for (before, is_reserved) in [
            (&[][..], true),
            (&[AllAddresses], true),
            (&[OneAddress], false),
            (&[OneAddress, Stopped], false),
            (&[OneAddress, AllAddresses], true),
            // Another service has the port now.
            (&[OneAddress, Nobody], true),
        ] {
            let mut shared = SharedPorts::default();
            for by in before {
                assert!(!shared.record(5432, *by), "{before:?}");
            }
            assert_eq!(shared.record(5432, Stopped), is_reserved, "{before:?}");
        }
    }
}
