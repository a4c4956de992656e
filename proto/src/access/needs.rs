//! The permission that each RPC method needs, and how its response is filtered. The servers enforce
//! this table.

use super::Access;

/// The permission that a method needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Need {
    /// None: as in Consul, or since it only concerns the token itself, or since certificates
    /// protect it.
    Open,
    /// Write the key.
    KvApply,
    /// Read the key.
    KvGet,
    /// List a prefix; unreadable entries are filtered.
    KvList,
    /// List a prefix; unreadable keys are filtered.
    KvKeys,
    /// The permissions of each operation.
    Txn,
    /// Write the node and the services.
    Register,
    /// Write the node or the service.
    Deregister,
    /// A valid token; the response is filtered.
    Sees(ReplyFilter),
    /// Read the node.
    CoordinateOf,
    /// Write the node.
    CoordinateUpdate,
    /// Write sessions of the node.
    SessionCreate,
    /// Write sessions of the session's node.
    SessionDestroy,
    /// Write sessions of the session's node.
    SessionRenew,
    /// Write the query's name.
    QueryApply,
    /// Read the query's name, if it has one.
    QueryGet,
    /// A valid token; the response is filtered.
    QueryList,
    /// Write the config entry's subject.
    ConfigApply,
    /// Read the config entry's subject.
    ConfigList,
    /// Write events of this name.
    Event,
    /// Read or write gossip keys.
    Keyring,
    /// Read the service whose readers are requested; without one, none.
    Readers,
    /// Access to the servers' operation.
    Operator(Access),
    /// Read the servers' operation; findings on unreadable nodes and services are filtered.
    Verdict,
    /// Read the servers' operation; drains of unreadable services are filtered, unless the token may end them.
    Drains,
    /// Write access control, since a snapshot contains everything.
    Snapshot,
    /// Access to access control.
    Acl(Access),
    /// Read access control; without write access, this filter hides the secrets.
    AclItems(ReplyFilter),
}

/// How a response is filtered.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReplyFilter {
    Nodes,
    Services,
    ServiceNodes,
    NodeServices,
    Inventory,
    Checks,
    Health,
    Coordinates,
    Sessions,
    Entries,
    Keys,
    /// Queries that were requested by ID or name.
    Queries,
    /// Queries without a name are only listed for tokens that may write access control, since their
    /// ID protects them.
    AllQueries,
    Execute,
    Explain,
    Configs,
    Txn,
    View,
    Changes,
    Verdict,
    Drains,
    /// Secrets are only shown to tokens that may write access control.
    Tokens,
    /// The same, for a single item.
    Token,
}

/// The permission of every method, sorted by path.
pub const TABLE: &[(&str, Need)] = &[
    // Authorised by the proof in the record, which a token with `acl:write` made.
    ("/causeway.acl.v1.Acl/AnnouncePrimary", Need::Open),
    // Open to the first caller: the store allows one bootstrap.
    ("/causeway.acl.v1.Acl/Bootstrap", Need::Open),
    ("/causeway.acl.v1.Acl/Delete", Need::Acl(Access::Write)),
    (
        "/causeway.acl.v1.Acl/DescribePrimary",
        Need::Acl(Access::Read),
    ),
    (
        "/causeway.acl.v1.Acl/Get",
        Need::AclItems(ReplyFilter::Token),
    ),
    (
        "/causeway.acl.v1.Acl/List",
        Need::AclItems(ReplyFilter::Tokens),
    ),
    // Login is authorised by the JWT and the auth method. Logout ends the call's own token, if a
    // login created it.
    ("/causeway.acl.v1.Acl/Login", Need::Open),
    ("/causeway.acl.v1.Acl/Logout", Need::Open),
    ("/causeway.acl.v1.Acl/MovePrimary", Need::Acl(Access::Write)),
    ("/causeway.acl.v1.Acl/Own", Need::Open),
    ("/causeway.acl.v1.Acl/Replication", Need::Open),
    ("/causeway.acl.v1.Acl/Resolve", Need::Open),
    ("/causeway.acl.v1.Acl/Set", Need::Acl(Access::Write)),
    // Whoever may write ACLs could create the same tokens by hand.
    (
        "/causeway.acl.v1.Machines/CreateToken",
        Need::Acl(Access::Write),
    ),
    // The first reveals only the CAs. The second is authorised by a join token or a machine key.
    ("/causeway.acl.v1.Machines/Greet", Need::Open),
    ("/causeway.acl.v1.Machines/Join", Need::Open),
    (
        "/causeway.acl.v1.Machines/ListTokens",
        Need::Acl(Access::Read),
    ),
    (
        "/causeway.acl.v1.Machines/RevokeTokens",
        Need::Acl(Access::Write),
    ),
    (
        "/causeway.catalog.v1.Catalog/Changes",
        Need::Sees(ReplyFilter::Changes),
    ),
    ("/causeway.catalog.v1.Catalog/Datacenters", Need::Open),
    ("/causeway.catalog.v1.Catalog/Deregister", Need::Deregister),
    (
        "/causeway.catalog.v1.Catalog/Inventory",
        Need::Sees(ReplyFilter::Inventory),
    ),
    (
        "/causeway.catalog.v1.Catalog/ListNodes",
        Need::Sees(ReplyFilter::Nodes),
    ),
    (
        "/causeway.catalog.v1.Catalog/ListServices",
        Need::Sees(ReplyFilter::Services),
    ),
    (
        "/causeway.catalog.v1.Catalog/NodeServices",
        Need::Sees(ReplyFilter::NodeServices),
    ),
    ("/causeway.catalog.v1.Catalog/Register", Need::Register),
    (
        "/causeway.catalog.v1.Catalog/ServiceNodes",
        Need::Sees(ReplyFilter::ServiceNodes),
    ),
    // Counts, for this datacenter's gateways, which have no token.
    ("/causeway.catalog.v1.Catalog/Summary", Need::Open),
    ("/causeway.config.v1.Config/Apply", Need::ConfigApply),
    ("/causeway.config.v1.Config/List", Need::ConfigList),
    (
        "/causeway.coordinate.v1.Coordinates/Datacenters",
        Need::Open,
    ),
    (
        "/causeway.coordinate.v1.Coordinates/ListNodes",
        Need::Sees(ReplyFilter::Coordinates),
    ),
    (
        "/causeway.coordinate.v1.Coordinates/Node",
        Need::CoordinateOf,
    ),
    (
        "/causeway.coordinate.v1.Coordinates/Update",
        Need::CoordinateUpdate,
    ),
    ("/causeway.event.v1.Events/Fire", Need::Event),
    (
        "/causeway.federation.v1.Directory/Examine",
        Need::Operator(Access::Read),
    ),
    // Authorised by the key of the certificate.
    ("/causeway.federation.v1.Directory/Renew", Need::Open),
    ("/causeway.federation.v1.Directory/Sites", Need::Open),
    ("/causeway.federation.v1.Gossip/Echo", Need::Open),
    ("/causeway.federation.v1.Gossip/Exchange", Need::Open),
    (
        "/causeway.health.v1.Health/ChecksInState",
        Need::Sees(ReplyFilter::Checks),
    ),
    (
        "/causeway.health.v1.Health/NodeChecks",
        Need::Sees(ReplyFilter::Checks),
    ),
    (
        "/causeway.health.v1.Health/ServiceChecks",
        Need::Sees(ReplyFilter::Checks),
    ),
    (
        "/causeway.health.v1.Health/ServiceHealth",
        Need::Sees(ReplyFilter::Health),
    ),
    ("/causeway.keyring.v1.Keyrings/Operate", Need::Keyring),
    (
        "/causeway.keyring.v1.Keyrings/Replace",
        Need::Acl(Access::Write),
    ),
    (
        "/causeway.keyring.v1.Keyrings/Rotate",
        Need::Acl(Access::Write),
    ),
    ("/causeway.kv.v1.Kv/Apply", Need::KvApply),
    ("/causeway.kv.v1.Kv/Get", Need::KvGet),
    ("/causeway.kv.v1.Kv/Keys", Need::KvKeys),
    ("/causeway.kv.v1.Kv/List", Need::KvList),
    (
        "/causeway.operator.v1.Operator/GetAutopilot",
        Need::Operator(Access::Read),
    ),
    (
        "/causeway.operator.v1.Operator/GetMove",
        Need::Operator(Access::Read),
    ),
    (
        "/causeway.operator.v1.Operator/Health",
        Need::Operator(Access::Read),
    ),
    ("/causeway.operator.v1.Operator/ListDrains", Need::Drains),
    (
        "/causeway.operator.v1.Operator/RaiseFeatureLevel",
        Need::Operator(Access::Write),
    ),
    (
        "/causeway.operator.v1.Operator/RemovePeer",
        Need::Operator(Access::Write),
    ),
    (
        "/causeway.operator.v1.Operator/SetAutopilot",
        Need::Operator(Access::Write),
    ),
    (
        "/causeway.operator.v1.Operator/SetDrain",
        Need::Operator(Access::Write),
    ),
    // Its source receives every key that is written, and decides what the catalog has.
    (
        "/causeway.operator.v1.Operator/SetMove",
        Need::Acl(Access::Write),
    ),
    (
        "/causeway.operator.v1.Operator/TransferLeader",
        Need::Operator(Access::Write),
    ),
    (
        "/causeway.operator.v1.Operator/Usage",
        Need::Operator(Access::Read),
    ),
    ("/causeway.query.v1.Queries/Apply", Need::QueryApply),
    (
        "/causeway.query.v1.Queries/Execute",
        Need::Sees(ReplyFilter::Execute),
    ),
    (
        "/causeway.query.v1.Queries/ExecuteRemote",
        Need::Sees(ReplyFilter::Execute),
    ),
    (
        "/causeway.query.v1.Queries/Explain",
        Need::Sees(ReplyFilter::Explain),
    ),
    ("/causeway.query.v1.Queries/Get", Need::QueryGet),
    ("/causeway.query.v1.Queries/List", Need::QueryList),
    ("/causeway.raft.v1.Raft/Append", Need::Open),
    ("/causeway.raft.v1.Raft/Appends", Need::Open),
    ("/causeway.raft.v1.Raft/Snapshot", Need::Open),
    ("/causeway.raft.v1.Raft/Transfer", Need::Open),
    ("/causeway.raft.v1.Raft/Vote", Need::Open),
    ("/causeway.session.v1.Sessions/Create", Need::SessionCreate),
    (
        "/causeway.session.v1.Sessions/Destroy",
        Need::SessionDestroy,
    ),
    (
        "/causeway.session.v1.Sessions/Get",
        Need::Sees(ReplyFilter::Sessions),
    ),
    (
        "/causeway.session.v1.Sessions/List",
        Need::Sees(ReplyFilter::Sessions),
    ),
    ("/causeway.session.v1.Sessions/Renew", Need::SessionRenew),
    // The port for this method is also open to callers without a certificate: the gossip key
    // authorises them.
    ("/causeway.signing.v1.Signing/Sign", Need::Open),
    ("/causeway.snapshot.v1.Snapshots/Restore", Need::Snapshot),
    ("/causeway.snapshot.v1.Snapshots/Save", Need::Snapshot),
    // Another datacenter only sees what concerns itself; the HTTP API requires operator:read.
    ("/causeway.status.v1.Status/Exports", Need::Readers),
    ("/causeway.status.v1.Status/Files", Need::Open),
    ("/causeway.status.v1.Status/Leader", Need::Open),
    ("/causeway.status.v1.Status/Peers", Need::Open),
    // Servers call this before there is a leader that could resolve tokens; the HTTP API requires
    // operator:read.
    ("/causeway.status.v1.Status/RaftConfiguration", Need::Open),
    (
        "/causeway.status.v1.Status/Replication",
        Need::Operator(Access::Read),
    ),
    ("/causeway.status.v1.Status/Stats", Need::Open),
    ("/causeway.txn.v1.Txn/Apply", Need::Txn),
    ("/causeway.txn.v1.Txn/Read", Need::Txn),
    ("/causeway.verdict.v1.Verdicts/Hash", Need::Open),
    ("/causeway.verdict.v1.Verdicts/Inspect", Need::Open),
    // The handler lists only what the token may read.
    ("/causeway.verdict.v1.Verdicts/Readiness", Need::Open),
    ("/causeway.verdict.v1.Verdicts/Report", Need::Verdict),
    (
        "/causeway.view.v1.Views/Subscribe",
        Need::Sees(ReplyFilter::View),
    ),
];
