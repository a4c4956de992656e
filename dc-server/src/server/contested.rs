//! Finds the virtual addresses at which two exported services would share a port.
//!
//! Agents give such an address to neither of them. The older service cannot keep it, because the
//! catalog knows only the age of instances: the address would change hands in a deployment.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use causeway_proto::imports::matches_any;
use causeway_proto::status::ExportRule;
use causeway_proto::tunnel::{CONNECT, CONNECT_FROM_NODES};
use causeway_proto::virtual_address;
use imbl::OrdMap;
use parking_lot::Mutex;

use crate::store::State;

/// Caches the hashes, since every agent of other datacenters asks every few seconds.
#[derive(Default)]
pub(super) struct Contested(Mutex<Hashed>);

#[derive(Default)]
struct Hashed {
    names: OrdMap<Arc<str>, Arc<str>>,
    /// The addresses that several of them have.
    shared: BTreeMap<u32, Vec<Arc<str>>>,
}

impl Contested {
    /// The contested addresses among the services to which these rules allow connections.
    pub(super) fn addresses(
        &self,
        state: &State,
        datacenter: &str,
        rules: &[ExportRule],
    ) -> Vec<u32> {
        let connects = |rule: &&ExportRule| {
            rule.operations
                .iter()
                .any(|name| name == CONNECT || name == CONNECT_FROM_NODES)
        };
        let rules = Vec::from_iter(rules.iter().filter(connects));
        if rules.is_empty() {
            return Vec::new();
        }
        let (names, _) = state.service_names();
        let mut hashed = self.0.lock();
        if !hashed.names.ptr_eq(names) {
            let mut shared = BTreeMap::<_, Vec<_>>::new();
            for name in names.keys() {
                let address = virtual_address::hash("service", datacenter, name, &[]);
                shared.entry(address.into()).or_default().push(name.clone());
            }
            shared.retain(|_, names| names.len() > 1);
            *hashed = Hashed {
                names: names.clone(),
                shared,
            };
        }
        let share_a_port = |names: &[Arc<str>]| {
            let mut seen = BTreeSet::new();
            names
                .iter()
                .flat_map(|name| ports(state, name, &rules))
                .any(|port| !seen.insert(port))
        };
        hashed
            .shared
            .iter()
            .filter(|(_, names)| share_a_port(names))
            .map(|(address, _)| *address)
            .collect()
    }
}

/// The ports at which agents would listen for a service if all its instances were healthy.
fn ports(state: &State, name: &str, rules: &[&ExportRule]) -> BTreeSet<u32> {
    let mut rules = rules
        .iter()
        .filter(|rule| matches_any(&rule.services, name))
        .peekable();
    if rules.peek().is_none() {
        return BTreeSet::new();
    }
    let (instances, _) = state.service_nodes(name, &[], &BTreeMap::new());
    let services = instances.iter().flat_map(|one| &one.service);
    let own = services.flat_map(|service| {
        service
            .ports
            .iter()
            .map(|named| named.port)
            .chain([service.port])
    });
    let further = rules.flat_map(|rule| rule.ports.iter().chain(&rule.udp_ports));
    own.flat_map(u32::try_from)
        .chain(further.copied())
        .filter(|port| *port > 0)
        .collect()
}
