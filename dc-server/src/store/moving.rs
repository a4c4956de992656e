//! The record of a move from Consul, and the copies of Consul's nodes, keys and sessions.
//!
//! Until the takeover the store refuses every write of a key or session that Consul owns, so that a
//! server with an outdated view of the move cannot create a second holder of a lock.

use std::collections::BTreeSet;
use std::sync::Arc;

use causeway_proto::catalog::{Node, NodeInventory};
use causeway_proto::command::command::Command;
use causeway_proto::consul::{MIRROR_META, MIRRORED_SERF_HEALTH};
use causeway_proto::kv::Entry;
use causeway_proto::moving::change::Change;
use causeway_proto::moving::{Keys, Mirror, Move, Phase, Source, TakeOver};
use causeway_proto::name::{IMPORT_PREFIX, is_reserved_key};
use causeway_proto::txn::{Op, op};

use super::Event;
use super::catalog::SERF_CHECK;
use super::health::CRITICAL;
use super::state::{Name, NodeRow, Refusal, State, Writer, fold};

/// The response to the retry of a write that may have reached Consul, which cannot recognise
/// retries.
pub(super) const FORWARDED: &str =
    "the write was interrupted on its way to Consul; it may or may not have happened";
/// The distance by which the store's index is moved ahead of Consul's.
const INDEX_MARGIN: u64 = 1000;

/// Whether a key is one of Causeway's own, which stay here during a move.
pub(crate) fn is_own_key(key: &str) -> bool {
    is_reserved_key(key) || key.starts_with(IMPORT_PREFIX)
}

impl NodeRow {
    /// Whether this is the copy of a node in Consul.
    pub fn is_mirrored(&self) -> bool {
        self.node.meta.contains_key(MIRROR_META) && !self.checks.contains_key(SERF_CHECK)
    }

    /// Whether an agent has registered this node. The leader creates a bare one for every member, but
    /// only the agent adds its version and removes the mark of a copy.
    pub(crate) fn is_written_by_agent(&self) -> bool {
        self.node.meta.contains_key("consul-version") && !self.node.meta.contains_key(MIRROR_META)
    }

    /// Whether this is the copy of a node in Consul that has no agent.
    pub fn is_mirrored_external(&self) -> bool {
        self.is_mirrored() && !self.checks.contains_key(MIRRORED_SERF_HEALTH)
    }
}

/// Name of the fact that has the index of the takeover whose lock delays have ended.
const DELAYS_OVER: &str = "move-delays-over";

impl State {
    /// Whether the lock delays that Consul had at the takeover have ended.
    pub(crate) fn are_move_delays_over(&self) -> bool {
        let finished = self.moving().filter(|it| it.phase() == Phase::Finished);
        finished.is_some_and(|it| self.fact::<u64>(DELAYS_OVER) == Some(it.finished_at))
    }

    /// The command that records their end.
    pub(crate) fn end_move_delays(&self) -> causeway_proto::command::Command {
        self.write_fact(DELAYS_OVER, &self.moving().map_or(0, |it| it.finished_at))
    }

    /// The record of the move; `None`: none was started, or it was aborted.
    pub fn moving(&self) -> Option<&Arc<Move>> {
        self.moving.as_ref()
    }

    /// The state for a backup, which lacks the addresses and credentials for Consul. Servers that
    /// restored them elsewhere would remove this datacenter's nodes from Consul.
    pub(crate) fn without_move_source(mut self: Arc<Self>) -> Arc<Self> {
        if let Some(record) = &mut Arc::make_mut(&mut self).moving {
            Arc::make_mut(record).source = None;
        }
        self
    }

    /// The phase of the move.
    pub fn move_phase(&self) -> Phase {
        self.moving.as_ref().map_or(Phase::None, |it| it.phase())
    }

    /// Whether Consul owns the keys and sessions.
    pub fn is_moving(&self) -> bool {
        !matches!(self.move_phase(), Phase::None | Phase::Finished)
    }

    /// Whether a move has brought Consul's catalog, which always has the nodes of its servers.
    pub(crate) fn has_data_of_consul(&self) -> bool {
        self.move_phase() == Phase::Finished
            || self.is_moving() && self.nodes.values().any(|row| row.is_mirrored())
    }

    /// Whether Consul owns this key or prefix.
    pub fn is_key_in_consul(&self, key: &str) -> bool {
        self.is_moving() && !is_own_key(key)
    }

    /// Whether an operation concerns a key or session that Consul owns.
    pub fn is_op_in_consul(&self, op: &Op) -> bool {
        match &op.op {
            Some(op::Op::Kv(kv)) => {
                self.is_key_in_consul(kv.entry.as_ref().map_or("", |entry| &entry.key))
            }
            Some(op::Op::Session(_)) => self.is_moving(),
            _ => false,
        }
    }

    /// The entries of users. Before the takeover these are the copies of Consul's.
    pub(crate) fn user_entries(&self) -> impl Iterator<Item = &Arc<Entry>> {
        self.kv.values().filter(|entry| !is_own_key(&entry.key))
    }

    /// Whether a command would write what Consul owns.
    pub(super) fn is_for_consul(&self, command: &Command) -> bool {
        match command {
            Command::Kv(request) => self.is_key_in_consul(&request.key),
            Command::SessionCreate(_) | Command::SessionDestroy(_) => self.is_moving(),
            Command::Txn(request) => request.ops.iter().any(|op| self.is_op_in_consul(op)),
            _ => false,
        }
    }
}

impl Writer<'_> {
    /// Applies a change, or refuses it before anything has changed.
    pub(super) fn move_apply(&mut self, change: Option<&Change>) -> Result<(), Refusal> {
        use Phase::{Aborting, Copying, Holding, Mirroring};
        let phase = self.state.move_phase();
        let require = |allowed: &[Phase]| {
            let refusal = || Refusal::Move("the move has just entered another phase; try again");
            allowed.contains(&phase).then_some(()).ok_or_else(refusal)
        };

        match change.ok_or(Refusal::UnknownCommand)? {
            Change::Start(source) => self.start_move(source)?,
            Change::Transition(transition) => {
                require(&[Mirroring, Copying, Holding])?;
                require(&[transition.from()])?;
                self.edit_move(|it| {
                    it.phase = transition.to;
                    it.force = transition.force;
                    it.failure.clone_from(&transition.failure);
                });
            }
            Change::Forward(_) => require(&[Mirroring, Copying, Aborting])?,
            Change::Mirror(mirror) => {
                require(&[Mirroring, Copying, Holding])?;
                self.mirror(mirror);
            }
            Change::Keys(keys) => {
                require(&[Copying, Holding])?;
                self.copy_keys(keys);
            }
            Change::TakeOver(take_over) => {
                require(&[Holding])?;
                self.take_over(take_over);
            }
            Change::End(end) => {
                require(&[end.from()])?;
                self.end_move();
            }
        }
        Ok(())
    }

    fn edit_move(&mut self, edit: impl FnOnce(&mut Move)) {
        edit(Arc::make_mut(self.state.moving.get_or_insert_default()));
        // Those who wait for another phase watch the config entries, which change rarely.
        self.touched.configs = true;
    }

    fn start_move(&mut self, source: &Source) -> Result<(), Refusal> {
        let is_empty = self.state.sessions.is_empty() && self.state.user_entries().next().is_none();
        match self.state.move_phase() {
            Phase::Mirroring => {}
            Phase::None if is_empty => {}
            Phase::None => {
                return Err(Refusal::Move(
                    "this datacenter has keys or sessions of its own, which Consul's would \
                     replace; save the keys with `causeway kv export`, delete them, and end the \
                     sessions",
                ));
            }
            Phase::Finished => return Err(Refusal::Move("this datacenter has already moved")),
            Phase::Copying | Phase::Holding | Phase::Aborting => {
                return Err(Refusal::Move(
                    "the move is being finished or aborted; see `causeway move status`",
                ));
            }
        }
        self.edit_move(|it| {
            it.set_phase(Phase::Mirroring);
            it.source = Some(source.clone());
        });
        Ok(())
    }

    /// Continues above Consul's index, so that every change ends the blocking queries of clients
    /// that got their index from Consul.
    fn pass_index(&mut self, consul_index: u64) {
        if consul_index >= self.index {
            let target = consul_index.min(super::restore::MAX_INDEX) + INDEX_MARGIN;
            let ahead = target.saturating_sub(self.index);
            self.index += ahead;
            self.state.shift += ahead;
            self.state.index = self.state.index.max(self.index);
        }
    }

    fn mirror(&mut self, mirror: &Mirror) {
        self.pass_index(mirror.consul_index);
        for name in &mirror.removed {
            if self.state.node(name).is_some_and(|row| row.is_mirrored()) {
                self.delete_node(name);
            }
        }
        for copy in &mirror.nodes {
            if let Some(node) = &copy.node
                && self.may_replace(node, copy)
            {
                // Only a node, service or check without a name is refused, and Consul has none.
                let _ = self.replace_node(node, copy);
            }
        }
    }

    /// Whether a copy may take the place of the node of its name. An agent may have registered that
    /// node since the leader compared the catalogs.
    fn may_replace(&self, node: &Node, copy: &NodeInventory) -> bool {
        let Some(row) = self.state.node(&node.name).filter(|row| !row.is_mirrored()) else {
            return true;
        };
        let there = copy.checks.iter().find(|it| it.id == MIRRORED_SERF_HEALTH);
        match (row.checks.get(SERF_CHECK), there) {
            (None, None) => true,
            (Some(here), Some(there)) => here.status == CRITICAL && there.status != CRITICAL,
            _ => false,
        }
    }

    fn replace_node(&mut self, node: &Node, copy: &NodeInventory) -> Result<(), Refusal> {
        if let Some(row) = self.state.node(&node.name).cloned() {
            let services: BTreeSet<&str> = copy.services.iter().map(|it| &*it.id).collect();
            let checks: BTreeSet<&str> = copy.checks.iter().map(|it| &*it.id).collect();
            for gone in row.services().filter(|it| !services.contains(&*it.id)) {
                self.delete_service(&node.name, &gone.id);
            }
            for gone in row.checks().filter(|it| !checks.contains(&*it.id)) {
                self.delete_check(&node.name, &gone.id);
            }
        }

        self.ensure_node(node)?;
        for service in &copy.services {
            self.ensure_service(&node.name, service)?;
        }
        copy.checks
            .iter()
            .try_for_each(|check| self.ensure_check(&node.name, check))
    }

    fn copy_keys(&mut self, keys: &Keys) {
        for key in keys.removed.iter().filter(|key| !is_own_key(key)) {
            self.state.kv.remove(key.as_str());
        }
        for entry in keys.entries.iter().filter(|it| !is_own_key(&it.key)) {
            let copy = Entry {
                session: String::new(),
                ..entry.clone()
            };
            self.state.kv.insert(entry.key.as_str().into(), copy.into());
        }
    }

    fn mirrored_nodes(&self) -> Vec<Arc<NodeRow>> {
        let rows = self.state.nodes.values();
        rows.filter(|row| row.is_mirrored()).cloned().collect()
    }

    fn take_over(&mut self, take_over: &TakeOver) {
        self.pass_index(take_over.consul_index);
        for row in self.mirrored_nodes() {
            if row.is_mirrored_external() {
                let mut node = Node::clone(&row.node);
                node.meta.remove(MIRROR_META);
                // The node keeps its name and its ID, so nothing can refuse it.
                let _ = self.ensure_node(&node);
            } else {
                self.delete_node(&row.node.name);
            }
        }
        self.take_sessions(take_over);

        // Consul does not list its tombstones. This one wakes each watcher of a prefix once, so
        // that none misses a deletion.
        self.state.trees.insert("".into(), self.index);
        let indexes = &mut self.state.indexes;
        (indexes.kv, indexes.tombstones) = (self.index, self.index);
        indexes.sessions = self.index;
        self.touched.everything = true;

        let index = self.index;
        self.edit_move(|it| {
            it.set_phase(Phase::Finished);
            it.finished_at = index;
        });
    }

    fn take_sessions(&mut self, take_over: &TakeOver) {
        let mut ended = Vec::new();
        for session in &take_over.sessions {
            let id: Name = session.id.as_str().into();
            let row = self.state.nodes.get_mut(&fold(&session.node));
            let is_healthy = row.is_some_and(|row| {
                Arc::make_mut(row).sessions.insert(Arc::clone(&id));
                let mut checks = session.node_checks.iter().chain(&session.service_checks);
                checks.all(|id| {
                    let check = row.checks.get(id.as_str());
                    check.is_some_and(|check| check.status != CRITICAL)
                })
            });
            if !is_healthy {
                ended.push(&session.id);
            }
            self.state.sessions.insert(id, Arc::new(session.clone()));
            self.events.push(Event::SessionCreated {
                id: session.id.clone(),
                ttl_ms: session.ttl_ms,
            });
        }

        for (key, session) in &take_over.locks {
            if self.state.sessions.contains_key(session.as_str())
                && let Some(entry) = self.state.kv.get_mut(key.as_str())
            {
                Arc::make_mut(entry).session.clone_from(session);
                let keys = self.state.locks.entry(session.as_str().into());
                keys.or_default().insert(key.as_str().into());
            }
        }
        // Their node or check has failed here, and the mirror had not yet told Consul.
        for id in ended {
            self.session_destroy(id);
        }
    }

    fn end_move(&mut self) {
        if self.state.is_moving() {
            for row in self.mirrored_nodes() {
                self.delete_node(&row.node.name);
            }
            let removed = self.state.user_entries().map(|it| it.key.clone()).collect();
            self.copy_keys(&Keys {
                entries: Vec::new(),
                removed,
            });
            self.state.moving = None;
            self.touched.everything = true;
        } else if self.state.moving.is_some() {
            self.edit_move(|it| it.source = None);
        }
    }
}
