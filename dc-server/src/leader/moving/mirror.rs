//! Compares the catalogs of Causeway and Consul, and decides which nodes are copied. Pure.
//!
//! Each node has one owner, and the other product has a marked copy of it:
//!
//! | the node | its owner |
//! |---|---|
//! | has a live agent in one product | that product |
//! | has a live agent in both, as for a moment after one was killed | each keeps its own |
//! | has no agent | the product that has it without the mark; Consul, if both do |
//!
//! The service `consul` is not copied: each product lists its own servers.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use causeway_proto::catalog::{
    Check, DeregisterRequest, Node, NodeInventory, RegisterRequest, Service, Weights,
};
use causeway_proto::consul::{ConsulCatalog, MIRROR_META, MIRRORED_SERF_HEALTH};
use causeway_proto::member::MemberStatus;
use causeway_proto::moving::Machine;
use causeway_proto::session::Session;

use crate::moving::some_of;
use crate::store::SERF_CHECK;

/// The ID of the service under which servers are registered.
const SERVERS: &str = "consul";
/// The ID of the check that a copy has while its original cannot be read.
const OUTDATED: &str = "mirrorOutdated";
/// Consul's limits for the metadata of a service.
const MAX_META_PAIRS: usize = 64;
const MAX_META_KEY_BYTES: usize = 128;
const MAX_META_VALUE_BYTES: usize = 512;

/// A write to Consul.
#[derive(Debug, Clone, PartialEq)]
pub(super) enum Push {
    Register(Box<RegisterRequest>),
    Deregister(DeregisterRequest),
    /// Removes a node, unless an agent has registered it meanwhile.
    Remove(Box<Node>),
    /// Removes a member that has failed or left. As long as Consul lists it, it keeps failing or
    /// removing the node of that name.
    Prune(String),
}

impl Push {
    /// The name of the node that it concerns.
    pub(super) fn node(&self) -> &str {
        match self {
            Self::Register(request) => request.node.as_ref().map_or("", |node| &node.name),
            Self::Deregister(request) => &request.node,
            Self::Remove(node) => &node.name,
            Self::Prune(member) => member,
        }
    }
}

/// The writes that bring both catalogs closer together.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Plan {
    /// New or changed copies of Consul's nodes.
    pub(super) copies: Vec<NodeInventory>,
    /// Copies here whose original is gone.
    pub(super) removed: Vec<String>,
    /// Nodes that an agent here has taken over, and that still have the check of the copy.
    pub(super) adopted: Vec<String>,
    /// The writes to Consul, in order for each node.
    pub(super) pushes: Vec<Vec<Push>>,
}

/// The part of a node in one catalog.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Role {
    Absent,
    Mirrored,
    External,
    Alive,
    Failed,
}

fn check<'a>(entry: &'a NodeInventory, id: &str) -> Option<&'a Check> {
    entry.checks.iter().find(|check| check.id == id)
}

fn role(entry: Option<&NodeInventory>) -> Role {
    let Some((entry, node)) = entry.and_then(|it| Some((it, it.node.as_ref()?))) else {
        return Role::Absent;
    };
    match check(entry, SERF_CHECK) {
        Some(serf) if serf.status == "critical" => Role::Failed,
        Some(_) => Role::Alive,
        None if node.meta.contains_key(MIRROR_META) => Role::Mirrored,
        None => Role::External,
    }
}

/// One product's nodes, by their names in lower case.
struct Nodes<'a> {
    by_name: BTreeMap<String, &'a NodeInventory>,
    names_by_id: BTreeMap<&'a str, &'a str>,
}

impl<'a> Nodes<'a> {
    fn of(entries: &'a [NodeInventory]) -> Self {
        let named = || {
            entries
                .iter()
                .filter_map(|it| Some((it.node.as_ref()?, it)))
        };
        Self {
            by_name: named()
                .map(|(node, entry)| (node.name.to_lowercase(), entry))
                .collect(),
            names_by_id: named().map(|(node, _)| (&*node.id, &*node.name)).collect(),
        }
    }

    /// The copy that these nodes should have of another product's node.
    fn copy_of(&self, original: &NodeInventory, owner: &str) -> NodeInventory {
        let mut copy = original.clone();
        copy.services.retain(|service| service.id != SERVERS);
        copy.checks
            .retain(|check| check.id != MIRRORED_SERF_HEALTH && check.service_id != SERVERS);
        for check in copy.checks.iter_mut().filter(|it| it.id == SERF_CHECK) {
            MIRRORED_SERF_HEALTH.clone_into(&mut check.id);
        }
        let node = copy.node.get_or_insert_default();
        node.meta.insert(MIRROR_META.to_owned(), owner.to_owned());
        // A known ID under a new name would remove the node that has it.
        let holder = self.names_by_id.get(node.id.as_str());
        if holder.is_some_and(|name| !name.eq_ignore_ascii_case(&node.name)) {
            node.id.clear();
        }
        comparable(copy)
    }
}

/// Adds the check that says that a copy's health is outdated; `None`: it has that check. Any status
/// but `passing` would empty load balancers whenever Consul's servers are down, although the
/// instances still run.
pub(super) fn outdated(mut copy: NodeInventory) -> Option<NodeInventory> {
    if check(&copy, OUTDATED).is_some() {
        return None;
    }
    copy.checks.push(Check {
        id: OUTDATED.to_owned(),
        name: "Mirror of Consul's catalog".to_owned(),
        status: "passing".to_owned(),
        output: "The servers cannot read Consul's catalog, so the other checks of this node show their last known status. Run `causeway move status`.".to_owned(),
        ..Check::default()
    });
    Some(copy)
}

/// Removes what each catalog generates itself.
fn comparable(mut entry: NodeInventory) -> NodeInventory {
    if let Some(node) = &mut entry.node {
        (node.create_index, node.modify_index, node.modify_time_ms) = (0, 0, 0);
    }
    for it in &mut entry.services {
        (it.create_index, it.modify_index, it.modify_time_ms) = (0, 0, 0);
        it.weights.get_or_insert(Weights {
            passing: 1,
            warning: 1,
        });
    }
    for it in &mut entry.checks {
        (it.create_index, it.modify_index) = (0, 0);
        (it.modify_time_ms, it.status_time_ms) = (0, 0);
        it.node.clear();
        it.service_name.clear();
        it.service_tags.clear();
    }
    entry.services.sort_by(|a, b| a.id.cmp(&b.id));
    entry.checks.sort_by(|a, b| a.id.cmp(&b.id));
    entry
}

/// Whether Consul accepts a pair of a service's metadata. Causeway's catalog accepts any.
fn is_valid_in_consul((key, value): &(String, String)) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'-' || byte == b'_';
    (1..=MAX_META_KEY_BYTES).contains(&key.len())
        && key.bytes().all(is_allowed)
        && !key.starts_with("consul-")
        && value.len() <= MAX_META_VALUE_BYTES
}

/// Removes what not every release of Consul stores, and what only the agent of a check needs.
fn portable(mut entry: NodeInventory) -> NodeInventory {
    entry.node.get_or_insert_default().locality = None;
    for service in &mut entry.services {
        service.locality = None;
        service.ports.clear();
        service.socket_path.clear();
        let pairs = std::mem::take(&mut service.meta).into_iter();
        service.meta = pairs
            .filter(is_valid_in_consul)
            .take(MAX_META_PAIRS)
            .collect();
    }
    for check in &mut entry.checks {
        check.definition = None;
    }
    entry
}

fn is_gone(member: &Machine) -> bool {
    [MemberStatus::Left, MemberStatus::Failed]
        .iter()
        .any(|status| member.status == status.as_str())
}

/// Compares the catalogs. `alive`: the live members of this datacenter, in lower case.
pub(super) fn plan(
    here: &[NodeInventory],
    alive: &BTreeSet<String>,
    consul: &ConsulCatalog,
) -> Plan {
    use Role::{Absent, Alive, External, Failed, Mirrored};
    let (ours, theirs) = (Nodes::of(here), Nodes::of(&consul.nodes));
    let members: BTreeMap<String, &Machine> = (consul.members.iter())
        .map(|member| (member.name.to_lowercase(), member))
        .collect();
    let names: BTreeSet<&String> = ours.by_name.keys().chain(theirs.by_name.keys()).collect();

    let mut plan = Plan::default();
    for name in names {
        let here = ours.by_name.get(name).copied();
        let there = theirs.by_name.get(name).copied();
        let node_there = there.and_then(|it| it.node.clone()).unwrap_or_default();
        let has_mirrored_check = |entry: Option<&NodeInventory>| {
            entry.is_some_and(|it| check(it, MIRRORED_SERF_HEALTH).is_some())
        };
        let member = members.get(name);
        let roles = match (role(here), role(there)) {
            // A registration in Consul has replaced the metadata of a copy.
            (role, External) if member.is_none() && has_mirrored_check(there) => (role, Mirrored),
            roles => roles,
        };

        let mut pushes = Vec::new();
        if !matches!(roles.0, Absent | Mirrored) && has_mirrored_check(here) {
            plan.adopted.push(name.clone());
        }
        if roles.1 == Alive && has_mirrored_check(there) {
            pushes.push(deregister(&node_there.name, "", MIRRORED_SERF_HEALTH));
        }

        match (roles, here, there) {
            // An agent has joined, and is about to register its node.
            ((Absent | Mirrored | External, _), ..) if alive.contains(name) => {}
            ((Mirrored, Absent | Mirrored), ..) => plan.removed.push(name.clone()),
            // The agent has gone back to Consul, and is about to register there.
            ((Absent, Mirrored), ..) if member.is_some_and(|it| !is_gone(it)) => {}
            ((Absent, Mirrored), ..) => pushes.push(Push::Remove(node_there.into())),
            (
                (Absent | Mirrored, _) | (External, External) | (Failed, Alive),
                _,
                Some(original),
            ) => {
                let copy = ours.copy_of(original, "consul");
                if here.cloned().map(comparable).as_ref() != Some(&copy) {
                    plan.copies.push(copy);
                }
            }
            ((role, other), Some(original), _) => match (member, other) {
                (Some(member), _) if role != Failed && is_gone(member) => {
                    pushes.push(Push::Prune(member.name.clone()));
                }
                (None, Failed) if role == Alive => pushes.push(Push::Remove(node_there.into())),
                (None, Absent | Mirrored) => {
                    let copy = portable(theirs.copy_of(original, "causeway"));
                    let found = there.cloned().map(comparable).map(portable);
                    pushes.extend(differences(copy, &found.unwrap_or_default()));
                }
                _ => {}
            },
            _ => {}
        }
        plan.pushes.extend((!pushes.is_empty()).then_some(pushes));
    }
    plan
}

fn deregister(node: &str, service_id: &str, check_id: &str) -> Push {
    Push::Deregister(DeregisterRequest {
        node: node.to_owned(),
        service_id: service_id.to_owned(),
        check_id: check_id.to_owned(),
    })
}

/// The writes that turn `found` into `wanted`. A service is written together with its checks, and
/// after those of its node, so that it never looks healthier than it is.
fn differences(wanted: NodeInventory, found: &NodeInventory) -> Vec<Push> {
    let node = wanted.node.unwrap_or_default();
    let mut services: BTreeMap<&str, &Service> =
        found.services.iter().map(|it| (&*it.id, it)).collect();
    let mut checks: BTreeMap<&str, &Check> = found.checks.iter().map(|it| (&*it.id, it)).collect();
    let mut changed: BTreeMap<String, Vec<Check>> = BTreeMap::new();
    for mut check in wanted.checks {
        if checks.remove(check.id.as_str()) != Some(&check) {
            check.node.clone_from(&node.name);
            let of_service = changed.entry(check.service_id.clone()).or_default();
            of_service.push(check);
        }
    }

    let mut pushes = Vec::new();
    let mut register = |service: Option<Service>, checks: Vec<Check>, is_same: bool| {
        if !is_same || !checks.is_empty() {
            pushes.push(Push::Register(Box::new(RegisterRequest {
                node: Some(node.clone()),
                skip_node_update: is_same || service.is_some(),
                service,
                checks,
            })));
        }
    };
    let of_node = changed.remove("").unwrap_or_default();
    register(None, of_node, found.node.as_ref() == Some(&node));
    for service in wanted.services {
        let is_same = services.remove(service.id.as_str()) == Some(&service);
        let checks = changed.remove(&service.id).unwrap_or_default();
        register(Some(service), checks, is_same);
    }

    pushes.extend(services.keys().map(|id| deregister(&node.name, id, "")));
    pushes.extend(checks.keys().map(|id| deregister(&node.name, "", id)));
    pushes
}

fn is_server(consul: &ConsulCatalog, node: &str) -> bool {
    let mut servers = consul.members.iter().filter(|it| it.is_server);
    servers.any(|it| it.name.eq_ignore_ascii_case(node) && it.status != MemberStatus::Left.as_str())
}

/// The reasons why the move cannot be finished. `force`: services of Consul's servers may be lost.
pub(super) fn obstacles(consul: &ConsulCatalog, force: bool) -> Vec<String> {
    let agents = |statuses: &[MemberStatus]| {
        let has = |it: &Machine| statuses.iter().any(|status| it.status == status.as_str());
        let found = consul.members.iter().filter(|it| !it.is_server && has(it));
        some_of(found.map(|it| it.name.as_str()))
    };
    let with_services = consul.nodes.iter().filter_map(|entry| {
        let name = entry.node.as_ref()?.name.as_str();
        let has_services = entry.services.iter().any(|it| it.id != SERVERS);
        (!force && has_services && is_server(consul, name)).then_some(name)
    });

    let running = agents(&[MemberStatus::Alive, MemberStatus::Leaving])
        .map(|names| format!("Consul agents still run on {names}; switch these machines"));
    let failed = agents(&[MemberStatus::Failed]).map(|names| {
        format!(
            "Consul agents have failed on {names}, and may come back; switch these machines, or remove them with `consul force-leave`"
        )
    });
    let serving = some_of(with_services).map(|names| {
        format!(
            "Consul's servers {names} have services, which would disappear; deregister them, or use -force"
        )
    });
    [running, failed, serving].into_iter().flatten().collect()
}

/// The obstacle that programs on Consul's servers hold sessions. They would keep their locks there.
pub(super) fn sessions_on_servers(consul: &ConsulCatalog, sessions: &[Session]) -> Option<String> {
    let nodes: BTreeSet<&str> = sessions.iter().map(|it| it.node.as_str()).collect();
    let names = some_of(nodes.into_iter().filter(|node| is_server(consul, node)))?;
    Some(format!(
        "Programs have sessions on Consul's servers {names}, and would go on using Consul; point them to an agent of Causeway"
    ))
}
