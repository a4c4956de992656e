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
        let names = self.0.entry(address).or_default();
        let is_new = !names.contains_key(host);
        let mut taken = BTreeMap::new();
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
        ports.retain(|port| !taken.contains_key(port));
        if !ports.is_empty() {
            names.insert(host.clone(), Some(ports));
        }
        taken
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
