//! Decides which name has a port of a virtual address, since two names may have the same
//! [address](crate::address).
//!
//! The first name keeps its ports, also while nothing is healthy: programs that know its address
//! must never arrive at the other one.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::Ipv4Addr;

use crate::host::Host;

/// Ports by address and name. `None`: programs learnt the address before a restart, and its ports
/// are not known yet.
#[derive(Debug, Default)]
pub(super) struct Claims(HashMap<Ipv4Addr, BTreeMap<Host, Option<BTreeSet<u16>>>>);

impl Claims {
    /// Reserves an address for a name of the last run, until its ports are known.
    pub(super) fn restore(&mut self, address: Ipv4Addr, host: &Host) {
        self.0
            .entry(address)
            .or_default()
            .entry(host.clone())
            .or_default();
    }

    /// Frees the ports of a name that is forgotten.
    pub(super) fn release(&mut self, address: Ipv4Addr, host: &Host) {
        if let Some(names) = self.0.get_mut(&address) {
            names.remove(host);
            if names.is_empty() {
                self.0.remove(&address);
            }
        }
    }

    /// Gives a name those of these ports that are free, instead of its earlier ones. Returns the
    /// others, with their owners.
    pub(super) fn claim(
        &mut self,
        address: Ipv4Addr,
        host: &Host,
        mut ports: BTreeSet<u16>,
    ) -> BTreeMap<u16, Host> {
        let taken = self.taken(address, host, &ports);
        ports.retain(|port| !taken.contains_key(port));
        if !ports.is_empty() {
            self.0
                .entry(address)
                .or_default()
                .insert(host.clone(), Some(ports));
        }
        taken
    }

    /// Those of these ports that other names have, with their owners.
    pub(super) fn taken(
        &self,
        address: Ipv4Addr,
        host: &Host,
        ports: &BTreeSet<u16>,
    ) -> BTreeMap<u16, Host> {
        let mut taken = BTreeMap::new();
        let Some(names) = self.0.get(&address) else {
            return taken;
        };
        let is_new = !names.contains_key(host);
        for (other, theirs) in names.iter().filter(|(other, _)| *other != host) {
            let is_theirs = |port: &&u16| {
                theirs
                    .as_ref()
                    .map_or(is_new, |theirs| theirs.contains(port))
            };
            taken.extend(
                ports
                    .iter()
                    .filter(is_theirs)
                    .map(|port| (*port, other.clone())),
            );
        }
        taken
    }

    /// Whether no name has this address.
    pub(super) fn is_free(&self, address: Ipv4Addr) -> bool {
        !self.0.contains_key(&address)
    }

    /// The name that has this port.
    pub(super) fn owner(&self, address: Ipv4Addr, port: u16) -> Option<&Host> {
        let mut names = self.0.get(&address)?.iter();
        names.find_map(|(host, ports)| ports.as_ref()?.contains(&port).then_some(host))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host::Kind;

    /// The ports that are refused, with the names of their owners.
    fn claim(claims: &mut Claims, name: &str, ports: &[u16]) -> Vec<String> {
        let taken = claims.claim(
            Ipv4Addr::LOCALHOST,
            &host(name),
            ports.iter().copied().collect(),
        );
        taken
            .iter()
            .map(|(port, owner)| format!("{}:{port}", owner.name))
            .collect()
    }

    fn host(name: &str) -> Host {
        Host::new("dc2", Kind::Service, name)
    }

    #[test]
    fn the_first_name_keeps_its_ports_until_it_has_others() {
        let claims = &mut Claims::default();
        assert!(claim(claims, "web", &[80]).is_empty());
        assert_eq!(claim(claims, "api", &[80, 81]), ["web:80"]);
        assert_eq!(claim(claims, "web", &[80, 81]), ["api:81"]);
        assert!(claim(claims, "web", &[]).is_empty());
        assert_eq!(
            claim(claims, "api", &[80]),
            ["web:80"],
            "it may be healthy again"
        );
        assert!(claim(claims, "web", &[443]).is_empty() && claim(claims, "api", &[80]).is_empty());
    }

    #[test]
    fn names_of_the_last_run_come_first() {
        let claims = &mut Claims::default();
        claims.restore(Ipv4Addr::LOCALHOST, &host("web"));
        claims.restore(Ipv4Addr::LOCALHOST, &host("db"));
        assert!(claim(claims, "db", &[5432]).is_empty());
        for _ in 0..2 {
            assert_eq!(claim(claims, "api", &[81]), ["web:81"]);
        }
        assert!(claim(claims, "web", &[80]).is_empty() && claim(claims, "api", &[81]).is_empty());
    }
}
