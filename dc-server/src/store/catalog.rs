//! Nodes and services.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};

use causeway_proto::catalog::{
    Check, DeregisterRequest, Node, RegisterRequest, Service, ServiceNode, StringList, SummaryReply,
};
use causeway_proto::journal::change::Change as JournalChange;
use causeway_proto::journal::{Action, RegistrationChange};
use causeway_proto::member::Member;
use imbl::{OrdMap, OrdSet};

use super::state::{
    Instance, Name, NameConflict, NodeRow, Refusal, ServiceRow, State, Writer, fold, has_meta,
};

/// Health check that follows a member's gossip status.
pub(crate) const SERF_CHECK: &str = "serfHealth";

impl State {
    /// A node by name (case-insensitive), with its services, checks and sessions.
    pub fn node(&self, name: &str) -> Option<&Arc<NodeRow>> {
        self.nodes.get(&*fold(name))
    }

    /// The gossip checks of the agents that gossip does not know. Gossip forgets its members at a
    /// restart. It finds the living ones again within seconds, and may never hear of the others.
    pub(crate) fn forgotten(&self, members: &[Member]) -> Vec<Check> {
        let known: BTreeSet<_> = members.iter().map(|member| fold(&member.name)).collect();
        self.nodes
            .values()
            .filter(|row| !known.contains(&fold(&row.node.name)))
            .flat_map(|row| row.checks())
            .filter(|check| check.id == SERF_CHECK && check.service_id.is_empty())
            .map(|check| Check::clone(check))
            .collect()
    }

    /// A node by name, else by UUID.
    pub fn node_or_id(&self, name_or_id: &str) -> Option<&Arc<NodeRow>> {
        self.node(name_or_id)
            .or_else(|| self.nodes.get(self.node_ids.get(name_or_id)?))
    }

    /// Nodes with all of this metadata, by name, and the index of the table.
    pub fn nodes(&self, meta: &BTreeMap<String, String>) -> (Vec<Arc<Node>>, u64) {
        let nodes = self
            .nodes
            .values()
            .filter(|row| has_meta(&row.node, meta))
            .map(|row| Arc::clone(&row.node));
        (nodes.collect(), self.indexes.nodes.max(1))
    }

    /// Service names with the union of their instances' tags, from nodes with all of this metadata.
    pub fn services(&self, meta: &BTreeMap<String, String>) -> (BTreeMap<String, StringList>, u64) {
        if meta.is_empty() {
            let tags = |row: &ServiceRow| StringList {
                values: row.tags.keys().map(|tag| tag.as_ref().to_owned()).collect(),
            };
            let services = self
                .services
                .values()
                .map(|row| (row.name.as_ref().to_owned(), tags(row)))
                .collect();
            return (services, self.indexes.services.max(1));
        }
        let mut services = BTreeMap::<String, StringList>::new();
        for row in self.nodes.values().filter(|row| has_meta(&row.node, meta)) {
            for service in row.services.values() {
                services
                    .entry(service.name.clone())
                    .or_default()
                    .values
                    .extend(service.tags.iter().cloned());
            }
        }
        for tags in services.values_mut() {
            tags.values.sort();
            tags.values.dedup();
        }
        (
            services,
            self.indexes.nodes.max(self.indexes.services).max(1),
        )
    }

    /// Counts and a digest of the catalog for other datacenters. Iterates over all of it.
    pub fn summary(&self) -> SummaryReply {
        let mut all = SummaryReply {
            index: self.indexes.services.max(self.indexes.checks).max(1),
            ..SummaryReply::default()
        };
        // FNV-1a.
        let mut digest: u64 = 0xcbf2_9ce4_8422_2325;
        let mut eat = |bytes: &[u8]| {
            digest = bytes.iter().fold(digest, |hash, b| {
                (hash ^ u64::from(*b)).wrapping_mul(0x0100_0000_01b3)
            });
        };

        for (name, row) in &self.services {
            let [mut passing, mut warning, mut critical] = [0_u32; 3];
            for instance in row.instances.values() {
                let worst = instance
                    .checks
                    .iter()
                    .map(|check| match check.status.as_str() {
                        "passing" => 0,
                        "warning" => 1,
                        _ => 2,
                    });
                match worst.max().unwrap_or(0) {
                    0 => passing += 1,
                    1 => warning += 1,
                    _ => critical += 1,
                }
            }

            eat(name.as_bytes());
            eat(&[0]);
            for count in [passing, warning, critical] {
                eat(&count.to_be_bytes());
            }
            all.services += 1;
            all.instances += passing + warning + critical;
            all.passing += passing;
            all.warning += warning;
            all.critical += critical;
        }
        all.digest = digest;
        all
    }

    /// Service names as spelled, by folded name, and the index of this set.
    pub fn service_names(&self) -> (&OrdMap<Arc<str>, Arc<str>>, u64) {
        (&self.names, self.indexes.names.max(1))
    }

    /// The instances of a service name, case-insensitive; `None`: it has none.
    pub fn service(&self, name: &str) -> Option<&Arc<ServiceRow>> {
        self.services.get(&*fold(name))
    }

    /// Index of a service's last change. For a service without instances: of the last time that any
    /// service lost its last one.
    pub fn service_index(&self, name: &str) -> u64 {
        self.service(name)
            .map_or(self.indexes.extinction, |row| row.index)
            .max(1)
    }

    /// Instances of a service with all of these tags (case-insensitive), on nodes with all of this
    /// metadata.
    pub fn service_nodes(
        &self,
        name: &str,
        tags: &[String],
        meta: &BTreeMap<String, String>,
    ) -> (Vec<ServiceNode>, u64) {
        let instances = self.matching(name, tags, meta);
        let message = |i: &Arc<Instance>| ServiceNode {
            node: Some(Node::clone(&i.node)),
            service: Some(Service::clone(&i.service)),
        };
        (instances.map(message).collect(), self.service_index(name))
    }

    /// The joined instances that match.
    pub(super) fn matching<'a>(
        &'a self,
        name: &str,
        tags: &'a [String],
        meta: &'a BTreeMap<String, String>,
    ) -> impl Iterator<Item = &'a Arc<Instance>> {
        let instances = self
            .service(name)
            .into_iter()
            .flat_map(|row| row.instances.values());
        instances.filter(move |i| has_tags(&i.service, tags) && has_meta(&i.node, meta))
    }

    /// Nodes with their services and checks, all or the one with this name or UUID, and the index
    /// of all three tables.
    pub fn inventory(&self, name_or_id: &str) -> (Vec<Arc<NodeRow>>, u64) {
        let rows = match name_or_id {
            "" => self.nodes.values().cloned().collect(),
            one => self.node_or_id(one).cloned().into_iter().collect(),
        };
        (rows, self.inventory_index())
    }

    /// The index of nodes, services and checks together.
    pub fn inventory_index(&self) -> u64 {
        let indexes = &self.indexes;
        indexes
            .nodes
            .max(indexes.services)
            .max(indexes.checks)
            .max(1)
    }

    /// A node by name or UUID with its services, and the index of both tables.
    pub fn node_services(&self, name_or_id: &str) -> (Option<Arc<NodeRow>>, u64) {
        (
            self.node_or_id(name_or_id).cloned(),
            self.indexes.nodes.max(self.indexes.services).max(1),
        )
    }
}

/// Whether a service has all of these tags.
fn has_tags(service: &Service, tags: &[String]) -> bool {
    tags.iter().all(|required| {
        service
            .tags
            .iter()
            .any(|tag| tag == required || tag.to_lowercase() == required.to_lowercase())
    })
}

/// Whether a registration may be refused after a part of it was applied. Not so if its service has
/// a name and its checks belong to that or to the node: then only the node can be refused, which
/// comes first.
pub(super) fn may_fail_partially(request: &RegisterRequest) -> bool {
    let node = request.node.as_ref().map_or("", |node| &node.name);
    let service = request.service.as_ref();
    let own = service.map_or("", |service| {
        if service.id.is_empty() {
            &service.name
        } else {
            &service.id
        }
    });
    let fits = |check: &causeway_proto::catalog::Check| {
        !check.id.is_empty()
            && (check.node.is_empty() || check.node == node)
            && (check.service_id.is_empty() || check.service_id == own)
    };
    service.is_some_and(|service| service.name.is_empty()) || !request.checks.iter().all(fits)
}

impl Writer<'_> {
    /// Registers a node, and the given service and checks on it.
    pub(super) fn register(&mut self, request: &RegisterRequest) -> Result<(), Refusal> {
        let node = request
            .node
            .as_ref()
            .filter(|n| !n.name.is_empty())
            .ok_or(Refusal::NodeWithoutName)?;
        if !request.skip_node_update || self.state.node(&node.name).is_none() {
            self.ensure_node(node)
                .map_err(|refusal| Refusal::InsertNode(Box::new(refusal)))?;
        }
        if let Some(service) = &request.service {
            self.ensure_service(&node.name, service)?;
        }
        for check in &request.checks {
            if !check.node.is_empty() && fold(&check.node) != fold(&node.name) {
                return Err(Refusal::CheckOfOtherNode {
                    check: check.node.clone(),
                    node: node.name.clone(),
                });
            }
            self.ensure_check(&node.name, check)
                .map_err(|cause| Refusal::Check {
                    cause: Box::new(cause),
                    node: node.name.clone(),
                })?;
        }
        Ok(())
    }

    pub(super) fn deregister(&mut self, request: &DeregisterRequest) {
        if !request.service_id.is_empty() {
            self.delete_service(&request.node, &request.service_id);
        } else if !request.check_id.is_empty() {
            self.delete_check(&request.node, &request.check_id);
        } else {
            self.delete_node(&request.node);
        }
    }

    pub(super) fn ensure_node(&mut self, node: &Node) -> Result<(), Refusal> {
        if node.name.is_empty() {
            return Err(Refusal::NodeWithoutName);
        }
        let key = fold(&node.name);
        let mut renamed = None;

        if !node.id.is_empty() {
            match self.state.node_ids.get(node.id.as_str()).cloned() {
                Some(owner) if owner == key => {}
                Some(owner) => {
                    // The machine was renamed: its old node goes with all that was on it.
                    self.name_is_free(node, &key, false)?;
                    renamed = self
                        .state
                        .nodes
                        .get(&owner)
                        .map(|row| row.node.create_index);
                    self.delete_node(&owner);
                }
                None => self.name_is_free(node, &key, true)?,
            }
        }

        let existing = self.state.nodes.get(&key);
        let action = if existing.is_some() {
            Action::Changed
        } else {
            Action::Added
        };
        let mut new = node.clone();
        if let Some(row) = existing {
            new.create_index = row.node.create_index;
            new.modify_index = row.node.modify_index;
            new.modify_time_ms = row.node.modify_time_ms;
            if *row.node == new {
                return Ok(());
            }
            new.modify_index = self.index;
            new.modify_time_ms = self.time_ms;
            self.state.lookup.remove_address(&key, &row.node.address);
            let old_id = row.node.id.clone();
            if !old_id.is_empty() && old_id != new.id {
                self.state.node_ids.remove(old_id.as_str());
            }
        } else {
            new.create_index = renamed.unwrap_or(self.index);
            new.modify_index = self.index;
            new.modify_time_ms = self.time_ms;
        }

        if !new.id.is_empty() {
            self.state
                .node_ids
                .insert(new.id.as_str().into(), Arc::clone(&key));
        }
        self.state.lookup.add_address(&key, &new.address);
        self.note_registration(action, &new.name, None);
        let new = Arc::new(new);

        if let Some(row) = self.state.nodes.get_mut(&key) {
            Arc::make_mut(row).node = new;
        } else {
            let row = NodeRow {
                node: new,
                services: OrdMap::new(),
                checks: OrdMap::new(),
                checks_of: OrdMap::new(),
                sessions: OrdSet::new(),
            };
            self.state.nodes.insert(Arc::clone(&key), Arc::new(row));
        }

        self.node_changed(&key);
        self.mark_services_dirty(&key);
        Ok(())
    }

    /// Refuses a name that belongs to another living node. A node whose gossip check is missing or
    /// critical may be replaced, and one without an ID may get one.
    fn name_is_free(&self, node: &Node, key: &Name, may_gain_id: bool) -> Result<(), Refusal> {
        let Some(row) = self
            .state
            .nodes
            .get(key)
            .filter(|row| row.node.id != node.id)
        else {
            return Ok(());
        };
        let alive = row
            .checks
            .get(SERF_CHECK)
            .is_some_and(|check| check.status != super::health::CRITICAL);
        if !alive || (row.node.id.is_empty() && may_gain_id) {
            return Ok(());
        }
        Err(Refusal::NameReserved(Box::new(NameConflict {
            id: node.id.clone(),
            address: if may_gain_id {
                String::new()
            } else {
                format!(" ({})", node.address)
            },
            name: node.name.clone(),
            owner: row.node.id.clone(),
            owner_name: row.node.name.clone(),
            owner_address: row.node.address.clone(),
        })))
    }

    pub(super) fn ensure_service(&mut self, node: &str, service: &Service) -> Result<(), Refusal> {
        if service.name.is_empty() {
            return Err(Refusal::ServiceWithoutName);
        }
        let key = fold(node);
        let row = self.state.nodes.get(&key).ok_or(Refusal::MissingNode)?;
        let id: Name = if service.id.is_empty() {
            service.name.as_str()
        } else {
            &service.id
        }
        .into();
        let existing = row.services.get(&id).cloned();
        let mut new = service.clone();
        new.id = id.as_ref().to_owned();
        if let Some(old) = &existing {
            new.create_index = old.create_index;
            new.modify_index = old.modify_index;
            new.modify_time_ms = old.modify_time_ms;
            if **old == new {
                return Ok(());
            }
        } else {
            new.create_index = self.index;
        }

        new.modify_index = self.index;
        new.modify_time_ms = self.time_ms;
        let action = if existing.is_some() {
            Action::Changed
        } else {
            Action::Added
        };
        let node = row.node.name.clone();
        self.note_registration(action, &node, Some(&new));
        if let Some(old) = &existing {
            self.state.lookup.remove_address(&key, &old.address);
        }
        self.state.lookup.add_address(&key, &new.address);
        if let Some(old) = existing.filter(|old| fold(&old.name) != fold(&new.name)) {
            self.remove_instance(&old.name, &key, &id);
        }
        if let Some(row) = self.state.nodes.get_mut(&key) {
            Arc::make_mut(row)
                .services
                .insert(Arc::clone(&id), Arc::new(new));
        }

        self.state.indexes.services = self.index;
        self.touched.service_table = true;
        self.touched.nodes.insert(Arc::clone(&key));
        self.dirty.insert((key, id));
        Ok(())
    }

    pub(super) fn delete_service(&mut self, node: &str, service_id: &str) -> bool {
        let key = fold(node);
        let Some(row) = self.state.nodes.get(&key) else {
            return false;
        };
        let Some(service) = row.services.get(service_id).cloned() else {
            return false;
        };
        let name = row.node.name.clone();
        let checks: Vec<Name> = row
            .checks_of
            .get(service_id)
            .into_iter()
            .flat_map(|ids| ids.iter().cloned())
            .collect();
        for check in checks {
            self.delete_check(&key, &check);
        }
        let id: Name = service_id.into();
        if let Some(row) = self.state.nodes.get_mut(&key) {
            Arc::make_mut(row).services.remove(service_id);
        }
        self.state.lookup.remove_address(&key, &service.address);
        self.remove_instance(&service.name, &key, &id);
        self.note_registration(Action::Removed, &name, Some(&service));
        self.state.indexes.services = self.index;
        self.touched.service_table = true;
        self.touched.nodes.insert(key);
        true
    }

    pub(super) fn delete_node(&mut self, node: &str) -> bool {
        let key = fold(node);
        let Some(row) = self.state.nodes.get(&key).cloned() else {
            return false;
        };
        for id in row.services.keys() {
            self.delete_service(&key, id);
        }
        for id in row
            .checks_of("")
            .map(|check| check.id.clone())
            .collect::<Vec<_>>()
        {
            self.delete_check(&key, &id);
        }
        for id in &row.sessions {
            self.session_destroy(id);
        }
        self.state.nodes.remove(&key);
        self.state.lookup.remove_address(&key, &row.node.address);
        self.note_registration(Action::Removed, &row.node.name, None);
        self.coordinates_forget(&key);
        if !row.node.id.is_empty() {
            self.state.node_ids.remove(row.node.id.as_str());
        }
        self.node_changed(&key);
        true
    }

    /// Records in the journal that a service, or a node itself, was registered or deregistered.
    fn note_registration(&mut self, action: Action, node: &str, service: Option<&Service>) {
        self.record_change(JournalChange::Registration(RegistrationChange {
            action: action.into(),
            node: node.to_owned(),
            service_id: service
                .map(|service| service.id.clone())
                .unwrap_or_default(),
            service_name: service
                .map(|service| service.name.clone())
                .unwrap_or_default(),
        }));
    }

    pub(super) fn node_changed(&mut self, key: &Name) {
        self.state.indexes.nodes = self.index;
        self.touched.node_table = true;
        self.touched.nodes.insert(Arc::clone(key));
    }

    /// Marks all services of a node, since the node itself or one of its checks changed.
    pub(super) fn mark_services_dirty(&mut self, key: &Name) {
        if let Some(row) = self.state.nodes.get(key) {
            self.dirty.extend(
                row.services
                    .keys()
                    .map(|id| (Arc::clone(key), Arc::clone(id))),
            );
        }
    }

    fn remove_instance(&mut self, name: &str, node: &Name, id: &Name) {
        let name = fold(name);
        let place = (Arc::clone(node), Arc::clone(id));
        self.dirty.remove(&place);
        let Some(row) = self.state.services.get_mut(&name) else {
            return;
        };
        let row = Arc::make_mut(row);
        let Some(old) = row.instances.remove(&place) else {
            return;
        };
        row.counts.take();
        count_tags(row, &old, false);
        row.index = self.index;
        if row.instances.is_empty() {
            self.state.services.remove(&name);
            self.state.names.remove(&name);
            self.state.indexes.extinction = self.index;
            self.state.indexes.names = self.index;
            self.touched.names = true;
        }
        self.touched.services.insert(name);
    }

    /// Rebuilds the instances that changed. Called once, at the end of a command.
    pub(super) fn flush(&mut self) {
        for (node, id) in std::mem::take(&mut self.dirty) {
            // Shares the tables' own copies of the names.
            let Some((node, row)) = self.state.nodes.get_key_value(&node) else {
                continue;
            };
            let Some((id, service)) = row.services.get_key_value(&id) else {
                continue;
            };
            let name = fold(&service.name);
            let joined = join(row, service);
            let place = (Arc::clone(node), Arc::clone(id));
            if !self.state.services.contains_key(&name) {
                let spelled: Name = service.name.as_str().into();
                self.state
                    .names
                    .insert(Arc::clone(&name), Arc::clone(&spelled));
                let instances = OrdMap::new();
                let tags = OrdMap::new();
                let row = ServiceRow {
                    name: spelled,
                    index: 0,
                    instances,
                    tags,
                    counts: OnceLock::new(),
                };
                self.state.services.insert(Arc::clone(&name), Arc::new(row));
                self.state.indexes.names = self.index;
                self.touched.names = true;
            }

            let Some(row) = self.state.services.get_mut(&name) else {
                continue;
            };
            if row.instances.get(&place).is_some_and(|old| **old == joined) {
                continue;
            }

            let row = Arc::make_mut(row);
            row.counts.take();
            let joined = Arc::new(joined);
            count_tags(row, &joined, true);
            if let Some(old) = row.instances.insert(place, joined) {
                count_tags(row, &old, false);
            }
            row.index = self.index;
            self.touched.services.insert(name);
        }
    }
}

fn join(row: &NodeRow, service: &Arc<Service>) -> Instance {
    Instance {
        node: Arc::clone(&row.node),
        service: Arc::clone(service),
        checks: row
            .checks_of("")
            .chain(row.checks_of(&service.id))
            .cloned()
            .collect(),
    }
}

fn count_tags(row: &mut ServiceRow, instance: &Instance, more: bool) {
    for tag in &instance.service.tags {
        let count = row.tags.get(tag.as_str()).copied().unwrap_or(0);
        let count = if more {
            count.saturating_add(1)
        } else {
            count.saturating_sub(1)
        };
        if count == 0 {
            row.tags.remove(tag.as_str());
        } else {
            row.tags.insert(tag.as_str().into(), count);
        }
    }
}
