//! Compares the registry with the catalog's entries of this node.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use causeway_proto::catalog;
use causeway_proto::consul::MIRROR_META;
use imbl::ordmap::DiffItem;

use crate::registry::{Local, LocalCheck, LocalService};

/// ID of the service that the leader maintains for servers.
pub const LEADERS_SERVICE: &str = "consul";
/// ID of the check that the leader maintains for every node.
pub const LEADERS_CHECK: &str = "serfHealth";

/// An entry of the catalog, as this agent last wrote or read it.
#[derive(Debug, Clone, PartialEq)]
pub enum CatalogEntry<O, T> {
    /// Written by this agent.
    Ours(Arc<O>),
    /// Read from the catalog.
    Read(T),
}

/// The catalog's entries of this node, as last written or read.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Remote {
    /// The node, if it is registered.
    pub node: Option<catalog::Node>,
    /// Its services by ID.
    pub services: BTreeMap<String, CatalogEntry<LocalService, catalog::Service>>,
    /// Its checks by ID.
    pub checks: BTreeMap<String, CatalogEntry<LocalCheck, catalog::Check>>,
}

impl Remote {
    /// The entries as read from the catalog.
    pub fn read(
        node: Option<catalog::Node>,
        services: Vec<catalog::Service>,
        checks: Vec<catalog::Check>,
    ) -> Self {
        Self {
            node,
            services: services
                .into_iter()
                .map(|s| (s.id.clone(), CatalogEntry::Read(s)))
                .collect(),
            checks: checks
                .into_iter()
                .map(|c| (c.id.clone(), CatalogEntry::Read(c)))
                .collect(),
        }
    }

    /// Names of the services whose health an action changes. Call it before [`Remote::done`].
    pub fn names<'a>(&'a self, action: &'a Action) -> BTreeSet<&'a str> {
        let named = |id: &str| self.services.get(id).map(service_name);
        // A check of the node concerns every service on it.
        let by_id = |id: &str| match id {
            "" => self.services.values().map(service_name).collect(),
            id => named(id).into_iter().collect(),
        };
        match action {
            Action::RegisterService { service, .. } => named(&service.service.id)
                .into_iter()
                .chain([service.service.name.as_str()])
                .collect(),
            Action::DeregisterService(id) => named(id).into_iter().collect(),
            Action::RegisterCheck(check) => by_id(&check.check.service_id),
            Action::DeregisterCheck(id) => self
                .checks
                .get(id)
                .map(|check| by_id(service_of(check)))
                .unwrap_or_default(),
            Action::RegisterNode => by_id(""),
            Action::AdoptTags { .. } => BTreeSet::new(),
        }
    }

    /// Forgets these entries, so that they are sent again. Entries that are no longer registered
    /// here are kept, since they still have to be removed from the catalog.
    pub fn forget(&mut self, again: &ForcedUpdates, local: &Local) {
        self.services
            .retain(|id, _| !(again.services.contains(id) && local.services.contains_key(id)));
        self.checks.retain(|id, check| {
            let is_again = again.checks.contains(id) || again.services.contains(service_of(check));
            !(is_again && local.checks.contains_key(id))
        });
    }

    /// Records an action as done.
    pub fn done(&mut self, action: &Action, node: &catalog::Node) {
        match action {
            Action::RegisterNode => self.node = Some(node.clone()),
            Action::RegisterService { service, checks } => {
                self.services.insert(
                    service.service.id.clone(),
                    CatalogEntry::Ours(service.clone()),
                );
                for check in checks {
                    self.checks
                        .insert(check.check.id.clone(), CatalogEntry::Ours(check.clone()));
                }
            }
            Action::RegisterCheck(check) => {
                self.checks
                    .insert(check.check.id.clone(), CatalogEntry::Ours(check.clone()));
            }
            Action::DeregisterService(id) => {
                self.services.remove(id);
                self.checks.retain(|_, check| service_of(check) != id);
            }
            Action::DeregisterCheck(id) => {
                self.checks.remove(id);
            }
            Action::AdoptTags { .. } => {}
        }
    }
}

/// Services and checks that clients registered, changed or not. The catalog may have lost them
/// without this agent's knowledge, so they are sent in any case.
#[derive(Debug, Default, PartialEq)]
pub struct ForcedUpdates {
    /// Services by ID, with their checks.
    pub services: BTreeSet<String>,
    /// Checks by ID.
    pub checks: BTreeSet<String>,
}

/// One write that brings the catalog closer to the registry.
#[derive(Debug, Clone, PartialEq)]
pub enum Action {
    /// Register the node itself, before everything else.
    RegisterNode,
    /// Register a service together with those of its checks that the catalog lacks or has in
    /// another state.
    RegisterService {
        /// The service.
        service: Arc<LocalService>,
        /// Checks with the same token.
        checks: Vec<Arc<LocalCheck>>,
    },
    /// Register a check.
    RegisterCheck(Arc<LocalCheck>),
    /// Remove a service with its checks.
    DeregisterService(String),
    /// Remove a check.
    DeregisterCheck(String),
    /// Adopt a service's tags from the catalog.
    AdoptTags {
        /// The service's ID.
        service_id: String,
        /// The catalog's tags.
        tags: Vec<String>,
    },
}

/// Actions that make the catalog equal to the registry.
#[derive(Debug, Default, PartialEq)]
pub struct Diff {
    /// The node first, the others in any order.
    pub actions: Vec<Action>,
    /// Checks that differ only in their output, which may wait.
    pub output_only: Vec<String>,
}

/// IDs to compare.
#[derive(Debug, Default)]
pub struct Scope<'a> {
    services: BTreeSet<&'a str>,
    checks: BTreeSet<&'a str>,
}

impl<'a> Scope<'a> {
    /// Everything registered here or in the catalog.
    pub fn all(local: &'a Local, remote: &'a Remote) -> Self {
        let services = local.services.keys().chain(remote.services.keys());
        let checks = local.checks.keys().chain(remote.checks.keys());
        Self {
            services: services.map(String::as_str).collect(),
            checks: checks.map(String::as_str).collect(),
        }
    }

    /// Differences between two states of the registry. Costs only what changed, since the states
    /// share the rest.
    pub fn between(before: &'a Local, after: &'a Local) -> Self {
        let services = before.services.diff(&after.services).map(key).collect();
        Self {
            services,
            checks: before.checks.diff(&after.checks).map(key).collect(),
        }
    }

    /// Adds registrations by clients.
    pub fn with_again(mut self, local: &'a Local, again: &'a ForcedUpdates) -> Self {
        self.services
            .extend(again.services.iter().map(String::as_str));
        self.checks.extend(again.checks.iter().map(String::as_str));
        if !again.services.is_empty() {
            let of_these = local
                .checks
                .iter()
                .filter(|(_, check)| again.services.contains(&check.check.service_id));
            self.checks.extend(of_these.map(|(id, _)| id.as_str()));
        }
        self
    }

    /// The checks in the scope.
    pub fn checks(&self) -> impl Iterator<Item = &'a str> {
        self.checks.iter().copied()
    }

    /// Adds checks.
    pub fn with_checks(mut self, ids: impl IntoIterator<Item = &'a str>) -> Self {
        self.checks.extend(ids);
        self
    }
}

fn key<'a, V>(item: DiffItem<'a, 'a, String, V>) -> &'a str {
    match item {
        DiffItem::Add(key, _)
        | DiffItem::Remove(key, _)
        | DiffItem::Update { new: (key, _), .. } => key,
    }
}

/// Compares the entries in the scope. `send_output`: whether to send a check now that differs only
/// in its output.
pub fn diff(
    local: &Local,
    remote: &Remote,
    node: &catalog::Node,
    scope: &Scope<'_>,
    send_output: impl Fn(&str) -> bool,
) -> Diff {
    let mut diff = Diff::default();
    if !remote
        .node
        .as_ref()
        .is_some_and(|there| same_node(there, node))
    {
        diff.actions.push(Action::RegisterNode);
    }

    // The servers may remove the copy of a Consul agent's node at any moment before this agent has
    // registered, so its entries do not count as written.
    let is_copy = (remote.node.as_ref()).is_some_and(|it| it.meta.contains_key(MIRROR_META))
        && !node.meta.contains_key(MIRROR_META);

    let mut registers = BTreeMap::new();
    let mut gone = Vec::new();
    for id in &scope.services {
        match (local.services.get(*id), remote.services.get(*id)) {
            (Some(service), there) => match compare_service(service, there) {
                Service::Same if !is_copy => {}
                Service::Same | Service::Differs => {
                    _ = registers.insert(*id, (service, Vec::new()))
                }
                Service::Tags(tags) => {
                    diff.actions.push(Action::AdoptTags {
                        service_id: (*id).to_owned(),
                        tags: tags.to_vec(),
                    });
                }
            },
            (None, Some(_)) if *id != LEADERS_SERVICE => {
                gone.push(Action::DeregisterService((*id).to_owned()))
            }
            (None, _) => {}
        }
    }

    let mut apart = Vec::new();
    for id in &scope.checks {
        let there = remote.checks.get(*id);
        let Some(check) = local.checks.get(*id) else {
            // Removing a service removes its checks.
            let service = there.map(service_of).unwrap_or_default();
            let goes_with_it = service != LEADERS_SERVICE
                && remote.services.contains_key(service)
                && !local.services.contains_key(service);
            if there.is_some() && *id != LEADERS_CHECK && !goes_with_it {
                gone.push(Action::DeregisterCheck((*id).to_owned()));
            }
            continue;
        };

        match compare(check, there.filter(|_| !is_copy)) {
            Difference::Same => continue,
            Difference::Output if !send_output(id) => {
                diff.output_only.push((*id).to_owned());
                continue;
            }
            Difference::Output | Difference::Differs => {}
        }

        let with = registers.get_mut(check.check.service_id.as_str());
        match with.filter(|(service, _)| service.token == check.token) {
            Some((_, checks)) => checks.push(check.clone()),
            None => apart.push(Action::RegisterCheck(check.clone())),
        }
    }

    // Services precede checks that are sent separately, since a check needs its service.
    let services = registers.into_values();
    diff.actions
        .extend(services.map(|(service, checks)| Action::RegisterService {
            service: service.clone(),
            checks,
        }));
    diff.actions.extend(apart);
    diff.actions.extend(gone);
    diff
}

enum Service<'a> {
    Same,
    Differs,
    /// Only the tags differ, and the catalog's take precedence.
    Tags(&'a [String]),
}

fn compare_service<'a>(
    here: &Arc<LocalService>,
    there: Option<&'a CatalogEntry<LocalService, catalog::Service>>,
) -> Service<'a> {
    let service = &here.service;
    match there {
        Some(CatalogEntry::Ours(there))
            if Arc::ptr_eq(there, here) || there.service == *service =>
        {
            Service::Same
        }
        Some(CatalogEntry::Read(there)) if same_service(there, service) => Service::Same,
        Some(CatalogEntry::Read(there))
            if service.enable_tag_override
                && same_service(
                    &catalog::Service {
                        tags: service.tags.clone(),
                        ..there.clone()
                    },
                    service,
                ) =>
        {
            Service::Tags(&there.tags)
        }
        _ => Service::Differs,
    }
}

/// Names of the services whose health differs between two states of the registry.
pub fn names_changed<'a>(before: &'a Local, after: &'a Local) -> BTreeSet<&'a str> {
    let scope = Scope::between(before, after);
    let states = [before, after];
    let services = scope
        .services
        .iter()
        .flat_map(|id| states.map(|local| local.services.get(*id)));
    let mut names: BTreeSet<&str> = services
        .flatten()
        .map(|local| local.service.name.as_str())
        .collect();
    for check in scope
        .checks
        .iter()
        .flat_map(|id| states.map(|local| local.checks.get(*id)))
        .flatten()
    {
        if check.check.service_id.is_empty() {
            // A check of the node concerns every service on it.
            names.extend(
                after
                    .services
                    .values()
                    .map(|local| local.service.name.as_str()),
            );
        } else {
            names.insert(&check.check.service_name);
        }
    }
    names
}

fn service_name(service: &CatalogEntry<LocalService, catalog::Service>) -> &str {
    match service {
        CatalogEntry::Ours(service) => &service.service.name,
        CatalogEntry::Read(service) => &service.name,
    }
}

fn service_of(check: &CatalogEntry<LocalCheck, catalog::Check>) -> &str {
    match check {
        CatalogEntry::Ours(check) => &check.check.service_id,
        CatalogEntry::Read(check) => &check.service_id,
    }
}

enum Difference {
    Same,
    Output,
    Differs,
}

fn compare(
    check: &Arc<LocalCheck>,
    there: Option<&CatalogEntry<LocalCheck, catalog::Check>>,
) -> Difference {
    let there = match there {
        None => return Difference::Differs,
        Some(CatalogEntry::Ours(there)) if Arc::ptr_eq(there, check) => return Difference::Same,
        Some(CatalogEntry::Ours(there)) => &there.check,
        Some(CatalogEntry::Read(there)) => there,
    };

    let here = &check.check;
    let same = here.node == there.node
        && here.name == there.name
        && here.status == there.status
        && here.notes == there.notes
        && here.service_id == there.service_id
        && here.service_name == there.service_name
        && here.service_tags == there.service_tags
        && here.r#type == there.r#type;
    match (same, here.output == there.output) {
        (false, _) => Difference::Differs,
        // The first result does not wait, because it says why a new check fails.
        (true, false) if there.output.is_empty() && here.status != "passing" => Difference::Differs,
        (true, false) => Difference::Output,
        (true, true) => Difference::Same,
    }
}

fn same_node(there: &catalog::Node, here: &catalog::Node) -> bool {
    there.id == here.id
        && there.name == here.name
        && there.address == here.address
        && there.tagged_addresses == here.tagged_addresses
        && there.meta == here.meta
        && there.locality == here.locality
}

fn same_service(there: &catalog::Service, here: &catalog::Service) -> bool {
    // Absent weights are one each.
    let weights = |s: &catalog::Service| {
        s.weights.unwrap_or(catalog::Weights {
            passing: 1,
            warning: 1,
        })
    };
    there.name == here.name
        && there.tags == here.tags
        && there.address == here.address
        && there.port == here.port
        && there.ports == here.ports
        && there.tagged_addresses == here.tagged_addresses
        && there.meta == here.meta
        && weights(there) == weights(here)
        && there.enable_tag_override == here.enable_tag_override
        && there.kind == here.kind
        && there.socket_path == here.socket_path
        && there.locality == here.locality
}

#[cfg(test)]
mod tests;
