//! Finds other programs that listen in the network of virtual addresses, which the firewall rule
//! would cut off.

use std::collections::BTreeSet;
use std::fs;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddrV4};
use std::path::Path;

use causeway_tunnel::address::is_virtual;

/// The state of a listening socket in the kernel's table.
const LISTEN: &str = "0A";

/// Parses a line of `/proc/net/tcp` or `tcp6`. Returns the address and the inode of a listener in
/// the network of virtual addresses.
fn listener(line: &str) -> Option<(SocketAddrV4, &str)> {
    let fields: Vec<&str> = line.split_whitespace().collect();
    let (address, port) = fields.get(1)?.split_once(':')?;
    // The kernel prints each four bytes as a number in this machine's byte order.
    let word = |at: usize| {
        Some(
            u32::from_str_radix(address.get(at..at + 8)?, 16)
                .ok()?
                .to_ne_bytes(),
        )
    };
    let bytes = (0..address.len())
        .step_by(8)
        .map(word)
        .collect::<Option<Vec<_>>>()?
        .concat();
    let ip = match <[u8; 16]>::try_from(bytes) {
        Ok(bytes) => Ipv6Addr::from(bytes).to_ipv4_mapped()?,
        Err(bytes) => Ipv4Addr::from(<[u8; 4]>::try_from(bytes).ok()?),
    };

    let address = SocketAddrV4::new(ip, u16::from_str_radix(port, 16).ok()?);
    (*fields.get(3)? == LISTEN && is_virtual(ip)).then_some((address, *fields.get(9)?))
}

/// The sockets of the processes that run Causeway, as `socket:[INODE]`. Its executable may be
/// installed as `consul` as well.
fn sockets_of_agents() -> BTreeSet<String> {
    let name = |process: &Path| fs::read_to_string(process.join("comm")).unwrap_or_default();
    let own = name(Path::new("/proc/self"));
    let is_agent = |process: &Path| {
        let name = name(process);
        name == own || name.starts_with("causeway") || name.trim() == "consul"
    };

    let entries = |directory: &Path| {
        fs::read_dir(directory)
            .into_iter()
            .flatten()
            .flatten()
            .map(|entry| entry.path())
    };
    let agents = entries(Path::new("/proc")).filter(|process| is_agent(process));
    let files = agents.flat_map(|process| entries(&process.join("fd")).collect::<Vec<_>>());
    files
        .filter_map(|file| Some(fs::read_link(file).ok()?.to_str()?.to_owned()))
        .collect()
}

/// The addresses in the network of virtual addresses at which other programs listen.
pub(super) fn of_other_programs() -> BTreeSet<SocketAddrV4> {
    let tables = ["/proc/net/tcp", "/proc/net/tcp6"]
        .map(|file| fs::read_to_string(file).unwrap_or_default());
    let own = sockets_of_agents();
    let listeners = tables
        .iter()
        .flat_map(|table| table.lines())
        .filter_map(listener);
    let foreign = listeners.filter(|(_, inode)| !own.contains(&format!("socket:[{inode}]")));
    foreign.map(|(address, _)| address).collect()
}
