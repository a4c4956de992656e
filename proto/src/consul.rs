//! The interface through which servers use Consul while their datacenter moves away from it.
//!
//! The server decides and `causeway-consul` speaks HTTP, and neither depends on the other.

use std::collections::BTreeMap;
use std::sync::Arc;

use tonic::Status;

use crate::acl::Kind;
use crate::catalog::{DeregisterRequest, Node, NodeInventory, RegisterRequest};
use crate::kv::{ApplyRequest, Entry, KeysRequest};
use crate::meta::{Meta, ResponseMeta};
use crate::moving::{ConsulItem, Machine, Source};
use crate::session::Session;
use crate::txn::{TxnReply, TxnRequest};

/// The key of the metadata that marks a node as a copy. Its value names the product that has the
/// original.
pub const MIRROR_META: &str = "causeway-mirror";
/// The ID of `serfHealth` on a copy. Both products remove a node that has `serfHealth` and is not a
/// member of their gossip pool.
pub const MIRRORED_SERF_HEALTH: &str = "mirroredSerfHealth";
/// The prefix of the keys that hold the [`crate::moving::Manifest`]. The leader deletes the ACL items
/// that it names, so writing them needs `acl = "write"`.
pub const MANIFEST_PREFIX: &str = "causeway/import/manifest/";

/// The result of a read, with Consul's index.
pub type Indexed<T> = Result<(T, ResponseMeta), Status>;

/// Creates a client for the Consul datacenter of this name, without sending anything.
pub type Connect = fn(&str, &Source) -> Result<Arc<dyn ConsulServers>, Status>;

/// Consul's catalog and gossip pool.
#[derive(Debug, Clone, Default)]
pub struct ConsulCatalog {
    /// All nodes.
    pub nodes: Vec<NodeInventory>,
    /// All members, including those that have left.
    pub members: Vec<Machine>,
    /// The index of the nodes.
    pub index: u64,
}

/// Consul's ACL items, prepared queries and service-resolvers.
#[derive(Debug, Clone, Default)]
pub struct ConsulItems {
    /// The items of all kinds.
    pub items: Vec<ConsulItem>,
    /// The index of the last change among the ACL items of each kind.
    pub indexes: BTreeMap<Kind, u64>,
}

/// A selection of sessions.
#[derive(Debug, Clone, Copy)]
pub enum Sessions<'a> {
    /// All sessions.
    All,
    /// The sessions of this node.
    OfNode(&'a str),
    /// The session with this ID.
    WithId(&'a str),
}

/// The servers of a Consul datacenter. A read blocks if its [`Meta`] has an index. A write is sent
/// at most once.
#[tonic::async_trait]
pub trait ConsulServers: Send + Sync {
    /// Checks that they run Consul in the expected datacenter, and that the token may do everything.
    async fn verify(&self) -> Result<(), Status>;

    /// Lists the items that the commands of a move copy. It fails unless every list is complete.
    async fn items(&self, has_acls: bool) -> Result<ConsulItems, Status>;

    /// Reads the whole catalog.
    async fn catalog(&self) -> Result<ConsulCatalog, Status>;
    /// Writes to the catalog.
    async fn register(&self, request: &RegisterRequest) -> Result<(), Status>;
    /// Removes from the catalog.
    async fn deregister(&self, request: &DeregisterRequest) -> Result<(), Status>;
    /// Removes a node, unless it has changed since it was read.
    async fn remove_node(&self, node: &Node) -> Result<(), Status>;
    /// Removes a member that has failed or left from the gossip pool.
    async fn prune(&self, member: &str) -> Result<(), Status>;

    /// Reads a key.
    async fn get(&self, meta: &Meta, key: &str) -> Indexed<Option<Entry>>;
    /// Reads the entries with a prefix.
    async fn list(&self, meta: &Meta, prefix: &str) -> Indexed<Vec<Entry>>;
    /// Reads the keys with a prefix.
    async fn keys(&self, meta: &Meta, request: &KeysRequest) -> Indexed<Vec<String>>;
    /// Writes a key; `false`: the condition did not hold.
    async fn apply(&self, request: &ApplyRequest) -> Result<bool, Status>;
    /// Runs a transaction of operations on keys.
    async fn txn(&self, meta: &Meta, request: &TxnRequest) -> Indexed<TxnReply>;
    /// Whether a key cannot be locked yet, because the session of its last holder has just ended.
    async fn has_lock_delay(&self, key: &str) -> Result<bool, Status>;

    /// Reads sessions.
    async fn sessions(&self, meta: &Meta, which: Sessions<'_>) -> Indexed<Vec<Session>>;
    /// Creates a session, and returns its ID.
    async fn create_session(&self, session: &Session) -> Result<String, Status>;
    /// Renews a session; empty: it does not exist.
    async fn renew_session(&self, id: &str) -> Result<Vec<Session>, Status>;
    /// Ends a session.
    async fn destroy_session(&self, id: &str) -> Result<(), Status>;
}
