//! Tables of the store, and the writer that changes them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};

use causeway_proto::access::DerivedToken;
use causeway_proto::acl::{AuthMethod, BindingRule, Policy, PrimaryRecord, Role, Token};
use causeway_proto::catalog::{Check, Node, NodeInventory, Service, ServiceCount, ServiceHealth};
use causeway_proto::config::Entry as ConfigEntry;
use causeway_proto::coordinate::NodeCoordinate;
use causeway_proto::journal::{Author, Change, change};
use causeway_proto::kv::Entry;
use causeway_proto::name::FEDERATION_PREFIX;
use causeway_proto::operator::Autopilot;
use causeway_proto::query::PreparedQuery;
use causeway_proto::session::Session;
use causeway_proto::signing::Authority;
use imbl::{OrdMap, OrdSet};

use super::Event;
use super::dedup::DedupTable;
use super::journal::Journal;
use super::lookup::Lookup;
use crate::feature;

pub(crate) type Name = Arc<str>;

/// Folds a node or service name to its key. Consul compares these names case-insensitively
/// (measured on 1.8.7), so that DNS, which lowers names, finds them.
pub(crate) fn fold(name: &str) -> Name {
    if name
        .bytes()
        .any(|b| b.is_ascii_uppercase() || !b.is_ascii())
    {
        name.to_lowercase().into()
    } else {
        name.into()
    }
}

/// Whether a node has all of this metadata.
pub(super) fn has_meta(node: &Node, meta: &BTreeMap<String, String>) -> bool {
    meta.iter()
        .all(|(key, value)| node.meta.get(key) == Some(value))
}

/// Why a command was refused. The texts are Consul's.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// The log entry is of a newer version.
    #[error("unknown command; upgrade this server to the version of the leader")]
    UnknownCommand,
    /// The errors of the operations are in the transaction's reply.
    #[error("transaction refused")]
    Txn,
    /// The node is not registered.
    #[error("Missing node registration")]
    MissingNode,
    /// The service is not registered.
    #[error("Missing service registration")]
    MissingService,
    /// A check of a registration was refused.
    #[error("failed inserting check: {cause} on node {node:?}")]
    Check { cause: Box<Refusal>, node: String },
    #[error("failed inserting check: object missing primary index")]
    CheckWithoutId,
    /// A check belongs to another node than the registration.
    #[error("check node {check:?} does not match node {node:?}")]
    CheckOfOtherNode {
        /// The check's node.
        check: String,
        node: String,
    },
    #[error("Must provide node")]
    NodeWithoutName,
    /// A service ID without a service name.
    #[error("Must provide service name with ID")]
    ServiceWithoutName,
    /// The name belongs to a living node with another ID.
    #[error("failed inserting node: {0}")]
    InsertNode(Box<Refusal>),
    /// The name belongs to a living node with another ID; the text has no prefix, as in
    /// transactions.
    #[error("{0}")]
    NameReserved(Box<NameConflict>),
    /// A lock without a session.
    #[error("missing session")]
    MissingSession,
    /// A session that does not exist.
    #[error("invalid session {0:?}")]
    InvalidSession(String),
    #[error("failed session lookup: index error: UUID must be 36 characters")]
    SessionId,
    /// A session without an ID, which the leader generates before it writes the command.
    #[error("Missing session ID")]
    SessionWithoutId,
    /// The ID exists; the leader generates another one.
    #[error("session {0:?} already exists; retry")]
    SessionExists(String),
    /// Neither "release" nor "delete".
    #[error("Invalid session behavior: {0}")]
    Behavior(String),
    /// A check of the session is not registered.
    #[error("Missing check '{0}' registration")]
    MissingCheck(String),
    /// A check of the session is critical.
    #[error("Check '{0}' is in critical state")]
    CriticalCheck(String),
    /// No valid operation, or no entry.
    #[error("Invalid config entry operation")]
    ConfigVerb,
    /// A conflict between tokens, policies or roles; Consul's text.
    #[error("{0}")]
    Acl(String),
    /// The request has no configuration.
    #[error("an autopilot configuration is missing")]
    NoAutopilot,
    /// The datacenter follows as many drains as it can.
    #[error(
        "there are {} drains already; end one, or drain the whole datacenter",
        causeway_proto::drain::MAX_DRAINS
    )]
    TooManyDrains,
    /// The state of the move from Consul does not allow the command.
    #[error("{0}")]
    Move(&'static str),
    /// The request has no authority.
    #[error("a CA is missing")]
    NoAuthority,
    /// No valid operation.
    #[error("Invalid prepared query operation")]
    QueryVerb,
    /// A prepared query without an ID, which the leader generates before it writes the command.
    #[error("Missing prepared query ID")]
    QueryWithoutId,
    /// The prepared query does not exist.
    #[error("Cannot modify non-existent prepared query: '{0}'")]
    NoQuery(String),
    /// Another query has this name.
    #[error("name '{0}' aliases an existing query name")]
    QueryName(String),
    /// The name is another query's ID.
    #[error("name '{0}' aliases an existing query ID")]
    QueryNameIsId(String),
    /// Another template matches all names.
    #[error("a query template with an empty name already exists")]
    EmptyTemplate,
    /// An invalid session ID in a prepared query.
    #[error("invalid session: index error: UUID must be 36 characters")]
    QuerySession,
    /// No valid operation.
    #[error("Invalid KVS operation")]
    Verb,
    /// A saved state cannot be restored.
    #[error("the snapshot was not restored, and nothing changed: {0}")]
    Restore(String),
    /// An unknown verb in a transaction.
    #[error("unknown {family} verb {verb:?}")]
    UnknownVerb {
        /// "KV", "Node", ...
        family: &'static str,
        verb: String,
    },
    /// The condition of an operation in a transaction did not hold.
    #[error("{0}")]
    Op(String),
}

/// A conflict with the name of another living node.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "Error while renaming Node ID: {id:?}{address}: Node name {name} is reserved by node {owner} \
     with name {owner_name} ({owner_address})"
)]
pub struct NameConflict {
    /// ID of the node to be registered.
    pub id: String,
    /// Its address, in parentheses after a blank, if this ID is already registered under another
    /// name.
    pub address: String,
    pub name: String,
    pub owner: String,
    /// The name as the owner spells it.
    pub owner_name: String,
    pub owner_address: String,
}

/// A node with its services, checks and sessions.
#[derive(Debug, Clone)]
pub struct NodeRow {
    pub(super) node: Arc<Node>,
    pub(super) services: OrdMap<Name, Arc<Service>>,
    pub(super) checks: OrdMap<Name, Arc<Check>>,
    /// Check IDs by service ID, sorted; those of the node itself under the empty ID. Most have one
    /// or two, for which a tree would be larger than the check.
    pub(super) checks_of: OrdMap<Name, Arc<[Name]>>,
    pub(super) sessions: OrdSet<Name>,
}

impl NodeRow {
    pub fn node(&self) -> &Arc<Node> {
        &self.node
    }

    /// Converts it to a message.
    pub fn to_inventory(&self) -> NodeInventory {
        NodeInventory {
            node: Some(Node::clone(&self.node)),
            services: self
                .services()
                .map(|service| Service::clone(service))
                .collect(),
            checks: self.checks().map(|check| Check::clone(check)).collect(),
        }
    }

    /// Its services, by ID.
    pub fn services(&self) -> impl Iterator<Item = &Arc<Service>> {
        self.services.values()
    }

    /// Its checks and those of its services, by check ID.
    pub fn checks(&self) -> impl Iterator<Item = &Arc<Check>> {
        self.checks.values()
    }

    /// The checks of a service (empty ID: of the node itself), by check ID.
    pub fn checks_of<'a>(&'a self, service_id: &str) -> impl Iterator<Item = &'a Arc<Check>> {
        self.checks_of
            .get(service_id)
            .into_iter()
            .flat_map(|ids| ids.iter())
            .filter_map(|id| self.checks.get(id))
    }

    /// Adds a check to a service (empty: to the node itself).
    pub(super) fn link_check(&mut self, service_id: &str, id: &Name) {
        let before = self.checks_of.get(service_id);
        let Err(at) = before.map_or(Err(0), |ids| ids.binary_search(id)) else {
            return;
        };
        let (first, rest) = before.map_or((&[][..], &[][..]), |ids| ids.split_at(at));
        let ids: Arc<[Name]> = first.iter().chain([id]).chain(rest).cloned().collect();
        // Shares the ID of the service's own row, if there is one.
        let service = self
            .services
            .get_key_value(service_id)
            .map_or_else(|| service_id.into(), |(id, _)| Arc::clone(id));
        self.checks_of.insert(service, ids);
    }

    /// Removes a check from a service.
    pub(super) fn unlink_check(&mut self, service_id: &str, id: &Name) {
        let Some((service, ids)) = self.checks_of.get_key_value(service_id) else {
            return;
        };
        let service = Arc::clone(service);
        let rest: Arc<[Name]> = ids.iter().filter(|other| *other != id).cloned().collect();
        if rest.is_empty() {
            self.checks_of.remove(service_id);
        } else {
            self.checks_of.insert(service, rest);
        }
    }
}

/// A service instance joined with its node and checks, which it shares with the tables.
#[derive(Debug, Clone, PartialEq)]
pub struct Instance {
    pub node: Arc<Node>,
    pub service: Arc<Service>,
    /// The checks of the node, then those of the service.
    pub checks: Box<[Arc<Check>]>,
}

impl Instance {
    pub fn to_message(&self) -> ServiceHealth {
        ServiceHealth {
            node: Some(Node::clone(&self.node)),
            service: Some(Service::clone(&self.service)),
            checks: self
                .checks
                .iter()
                .map(|check| Check::clone(check))
                .collect(),
        }
    }
}

/// The instances of a service name.
#[derive(Debug, Clone)]
pub struct ServiceRow {
    /// The name as one of the instances spells it.
    pub(super) name: Name,
    /// Index of the last change of an instance.
    pub(super) index: u64,
    /// By node and service ID.
    pub(super) instances: OrdMap<(Name, Name), Arc<Instance>>,
    /// Number of instances for each tag.
    pub(super) tags: OrdMap<Name, u32>,
    /// Cached counts, dropped when the row changes.
    pub(super) counts: OnceLock<Arc<[ServiceCount]>>,
}

impl ServiceRow {
    /// The name as one of the instances spells it.
    pub fn name(&self) -> &Arc<str> {
        &self.name
    }

    /// Index of the last change.
    pub fn index(&self) -> u64 {
        self.index
    }

    /// The instances, by folded node name and service ID.
    pub fn instances(&self) -> &OrdMap<(Arc<str>, Arc<str>), Arc<Instance>> {
        &self.instances
    }
}

/// Index of the last change of each table.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Indexes {
    pub(super) nodes: u64,
    pub(super) services: u64,
    pub(super) checks: u64,
    /// When a service last lost its last instance.
    pub(super) extinction: u64,
    /// When a service name was last added or removed.
    pub(super) names: u64,
    pub(super) kv: u64,
    pub(super) tombstones: u64,
    pub(super) sessions: u64,
    pub(super) queries: u64,
    pub(super) configs: u64,
    pub(super) coordinates: u64,
    pub(super) acl_tokens: u64,
    pub(super) acl_policies: u64,
    pub(super) acl_roles: u64,
    pub(super) acl_methods: u64,
    pub(super) acl_rules: u64,
    /// When ACLs were last bootstrapped; 0: never.
    pub(super) acl_bootstrap: u64,
    pub(super) federation: u64,
}

/// A node's coordinates by segment. Agents write only the empty segment.
pub(super) type Coordinates = OrdMap<Name, Arc<NodeCoordinate>>;

/// The tables of access control.
#[derive(Debug, Clone, Default)]
pub(super) struct Acls {
    /// By accessor ID.
    pub(super) tokens: OrdMap<Name, Arc<Token>>,
    /// The datacenter of these tables; empty in tests.
    pub(super) datacenter: Name,
    /// Accessor IDs by the keys derived for this datacenter.
    pub(super) derived: OrdMap<DerivedToken, Name>,
    pub(super) policies: OrdMap<Name, Arc<Policy>>,
    /// IDs by folded name.
    pub(super) policy_names: OrdMap<Name, Name>,
    pub(super) roles: OrdMap<Name, Arc<Role>>,
    pub(super) role_names: OrdMap<Name, Name>,
    /// By folded name.
    pub(super) methods: OrdMap<Name, Arc<AuthMethod>>,
    /// By ID.
    pub(super) rules: OrdMap<Name, Arc<BindingRule>>,
    /// The primary datacenter, if it was ever moved.
    pub(super) primary: Option<Arc<PrimaryRecord>>,
    /// The last indexes of the tokens, if only local ones have changed since the first of them. It is
    /// not saved, because forgetting it only costs each replica one comparison.
    pub(super) local_changes: Option<std::ops::RangeInclusive<u64>>,
}

/// A restore in progress.
#[derive(Debug, Clone, Default)]
pub(super) struct PendingRestore {
    pub(super) id: String,
    pub(super) chunks: Vec<Arc<[u8]>>,
    pub(super) bytes: u64,
    /// Index of the last chunk.
    pub(super) index: u64,
}

/// The whole state at one index of the log. Immutable and cheap to clone.
#[derive(Debug, Clone, Default)]
pub struct State {
    pub(super) index: u64,
    /// Offset of indexes from the log's: a state of a longer log was restored here.
    pub(super) shift: u64,
    /// 0: never raised, which means the first level.
    pub(super) feature_level: u32,
    /// The restore in progress.
    pub(super) staged: Option<Arc<PendingRestore>>,
    /// Index at which a saved state was restored; 0: never.
    pub(super) restored: u64,
    pub(super) indexes: Indexes,
    pub(super) nodes: OrdMap<Name, Arc<NodeRow>>,
    /// Node key by UUID.
    pub(super) node_ids: OrdMap<Name, Name>,
    /// Nodes by address, and checks by status.
    pub(super) lookup: Lookup,
    pub(super) services: OrdMap<Name, Arc<ServiceRow>>,
    /// Service names as spelled, by folded name. Changes only when a name is added or removed.
    pub(super) names: OrdMap<Name, Name>,
    pub(super) kv: OrdMap<Name, Arc<Entry>>,
    /// Keys by the session that holds them.
    pub(super) locks: OrdMap<Name, OrdSet<Name>>,
    /// Indexes of deletions, by key.
    pub(super) tombstones: OrdMap<Name, u64>,
    /// Indexes of recursive deletions, by prefix.
    pub(super) trees: OrdMap<Name, u64>,
    pub(super) sessions: OrdMap<Name, Arc<Session>>,
    /// Prepared queries by UUID.
    pub(super) queries: OrdMap<Name, Arc<PreparedQuery>>,
    /// UUIDs of queries by folded name; a template may have the empty name.
    pub(super) query_names: OrdMap<Name, Name>,
    /// UUIDs of queries by the session to which they are bound.
    pub(super) session_queries: OrdMap<Name, OrdSet<Name>>,
    /// Config entries by kind and folded name.
    pub(super) configs: OrdMap<Name, Arc<ConfigEntry>>,
    /// Network coordinates by node.
    pub(super) coordinates: OrdMap<Name, Coordinates>,
    /// Tables of access control.
    pub(super) acls: Acls,
    /// Configuration of autopilot; `None`: no leader has written it yet.
    pub(super) autopilot: Option<Arc<Autopilot>>,
    /// The drains, including those that have ended since the last one was written.
    pub(super) drains: Arc<[causeway_proto::config::Drain]>,
    /// The move from Consul; `None`: none was started, or it was aborted.
    pub(super) moving: Option<Arc<causeway_proto::moving::Move>>,
    /// The authority that signs the agents' certificates; `None`: no leader has created it yet.
    pub(super) authority: Option<Arc<Authority>>,
    /// State of the gateways, from [`feature::FEDERATION_TABLE`] on.
    pub(super) federation: OrdMap<Name, Arc<Entry>>,
    /// Records by which retried writes are recognised.
    pub(super) calls: DedupTable,
    /// Recent changes.
    pub(super) journal: Journal,
}

impl State {
    /// The indexes that follow from the nodes' rows.
    pub(super) fn build_lookup(&self) -> Lookup {
        let mut lookup = Lookup::default();
        for (node, row) in &self.nodes {
            lookup.add_address(node, &row.node.address);
            for service in row.services() {
                lookup.add_address(node, &service.address);
            }
            for (id, check) in &row.checks {
                lookup.add_check(node, id, &check.status);
            }
        }
        lookup
    }

    /// An empty state of this datacenter.
    pub(super) fn of(datacenter: Name) -> Self {
        let mut state = Self::default();
        state.acls.datacenter = datacenter;
        state
    }

    /// The datacenter of this state; empty in tests.
    pub fn datacenter(&self) -> &str {
        &self.acls.datacenter
    }

    /// Index of the last applied log entry.
    pub fn index(&self) -> u64 {
        self.index
    }

    /// The datacenter's feature level: see [`feature`].
    pub fn feature_level(&self) -> u32 {
        self.feature_level.max(feature::FIRST)
    }

    /// Whether a write with this idempotency key and request was applied or refused.
    pub fn knows_write(&self, id: u128, digest: &[u8]) -> bool {
        self.calls.knows(id, digest)
    }

    /// Configuration of autopilot; `None`: no leader has written it yet.
    pub fn autopilot(&self) -> Option<&Arc<Autopilot>> {
        self.autopilot.as_ref()
    }

    /// The authority that signs the agents' certificates; `None`: no leader has created it yet.
    pub fn authority(&self) -> Option<&Arc<Authority>> {
        self.authority.as_ref()
    }

    /// The newest `limit` changes (0: all) of these kinds (empty: the first four) after an index, oldest
    /// first. Also returns the index up to which changes may be missing, and the index for the next
    /// blocking query.
    pub fn changes(&self, kinds: &[i32], after: u64, limit: usize) -> (Vec<Change>, u64, u64) {
        self.journal.changes(kinds, after, limit)
    }

    /// Numbers of nodes, service instances, checks, keys and sessions, for statistics. Iterates
    /// over the nodes.
    pub fn counts(&self) -> [(&'static str, usize); 6] {
        [
            ("nodes", self.nodes.len()),
            ("service_names", self.services.len()),
            (
                "services",
                self.nodes.values().map(|n| n.services.len()).sum(),
            ),
            ("checks", self.nodes.values().map(|n| n.checks.len()).sum()),
            (
                "keys",
                self.kv.len() - self.kv_with_prefix(FEDERATION_PREFIX).count(),
            ),
            ("sessions", self.sessions.len()),
        ]
    }
}

/// Everything that commands changed, for the watchers.
#[derive(Debug, Default)]
pub(super) struct ChangeSet {
    pub(super) nodes: BTreeSet<Name>,
    pub(super) services: BTreeSet<Name>,
    pub(super) keys: BTreeSet<Name>,
    pub(super) sessions: BTreeSet<Name>,
    /// The nodes of those sessions.
    pub(super) session_nodes: BTreeSet<Name>,
    /// The statuses that changed checks had or have.
    pub(super) statuses: BTreeSet<Name>,
    pub(super) tokens: BTreeSet<Name>,
    pub(super) node_table: bool,
    pub(super) service_table: bool,
    pub(super) names: bool,
    pub(super) checks: bool,
    pub(super) queries: bool,
    pub(super) configs: bool,
    pub(super) coordinates: bool,
    /// Access control, apart from the `tokens`.
    pub(super) acls: bool,
    pub(super) authority: bool,
    pub(super) journal: bool,
    /// The whole state was replaced.
    pub(super) everything: bool,
}

impl ChangeSet {
    pub(super) fn merge(&mut self, mut other: Self) {
        self.nodes.append(&mut other.nodes);
        self.services.append(&mut other.services);
        self.keys.append(&mut other.keys);
        self.sessions.append(&mut other.sessions);
        self.session_nodes.append(&mut other.session_nodes);
        self.statuses.append(&mut other.statuses);
        self.tokens.append(&mut other.tokens);
        self.node_table |= other.node_table;
        self.service_table |= other.service_table;
        self.names |= other.names;
        self.checks |= other.checks;
        self.queries |= other.queries;
        self.configs |= other.configs;
        self.coordinates |= other.coordinates;
        self.acls |= other.acls;
        self.authority |= other.authority;
        self.journal |= other.journal;
        self.everything |= other.everything;
    }
}

/// Applies the changes of one command.
pub(super) struct Writer<'a> {
    pub(super) state: &'a mut State,
    pub(super) index: u64,
    /// The leader's Unix time when it wrote the command, milliseconds; 0: unknown.
    pub(super) time_ms: u64,
    /// The author of the command; `None`: unknown.
    pub(super) author: Option<&'a Author>,
    pub(super) touched: ChangeSet,
    pub(super) events: Vec<Event>,
    /// Instances to rebuild at the end, by node and service ID: a registration with ten checks
    /// rebuilds once.
    pub(super) dirty: BTreeSet<(Name, Name)>,
    /// Number of changes recorded in the journal.
    pub(super) noted: u32,
}

impl<'a> Writer<'a> {
    pub(super) fn new(state: &'a mut State, index: u64, time_ms: u64) -> Self {
        let touched = ChangeSet::default();
        let events = Vec::new();
        let dirty = BTreeSet::new();
        Self {
            state,
            index,
            time_ms,
            author: None,
            touched,
            events,
            dirty,
            noted: 0,
        }
    }

    /// Records a change in the journal.
    pub(super) fn record_change(&mut self, change: change::Change) {
        let change = Change {
            index: self.index,
            time_ms: self.time_ms,
            change: Some(change),
            author: self.author.cloned().map(Box::new),
        };
        self.state.journal.record_change(self.noted, change);
        self.noted = self.noted.saturating_add(1);
        self.touched.journal = true;
    }
}
