//! Table of gRPC methods. Routing, retries and admission look a method up by its path, without
//! reading the body.

/// Effect of a method on data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// A read: may be retried, and answered by any server if the caller allows stale reads.
    Read,
    /// A write, executed by the leader. Retried only with an idempotency key
    /// ([`super::meta::IdempotencyKey`]), or if it certainly had no effect.
    Write,
    /// A view: a stream of changes from any server.
    Stream,
    /// Answered by the called server itself, never forwarded to the leader.
    Local,
    /// Among the servers of one datacenter only: requires a server's certificate.
    Servers,
    /// Among gateways, or served by a gateway to its own datacenter.
    Gateways,
}

#[derive(Debug, Clone, Copy)]
pub struct Method {
    /// `/package.Service/Method`.
    pub path: &'static str,
    /// Its effect on data.
    pub kind: Kind,
    /// Whether it may be called in another datacenter.
    pub is_cross_datacenter: bool,
}

const fn row(path: &'static str, kind: Kind, crosses: bool) -> Method {
    Method {
        path,
        kind,
        is_cross_datacenter: crosses,
    }
}

/// Lists the datacenters and links that a gateway knows. Agents call it through a server; other
/// datacenters may call it too.
pub const LIST_DATACENTERS: &str = "/causeway.federation.v1.Directory/Sites";
/// Diagnoses links from a gateway; slow.
pub const EXAMINE: &str = "/causeway.federation.v1.Directory/Examine";
/// Renews a certificate; served by the gateways of every datacenter.
pub const RENEW: &str = "/causeway.federation.v1.Directory/Renew";
/// Replaces a datacenter's gossip key.
pub const ROTATE_GOSSIP: &str = "/causeway.keyring.v1.Keyrings/Rotate";
/// The methods that change a datacenter's gossip keys or its CA.
pub const ROTATIONS: [&str; 2] = ["/causeway.keyring.v1.Keyrings/Operate", ROTATE_GOSSIP];
/// The first call of a machine that joins, which has no certificate.
pub const GREET: &str = "/causeway.acl.v1.Machines/Greet";
/// Its second call.
pub const JOIN: &str = "/causeway.acl.v1.Machines/Join";
/// Starts or ends a drain. As a `stale` call, it needs no leader.
pub const SET_DRAIN: &str = "/causeway.operator.v1.Operator/SetDrain";

/// Reads the exports of a datacenter.
pub const EXPORTS: &str = "/causeway.status.v1.Status/Exports";
/// Tells a datacenter of a promotion.
pub const ANNOUNCE_PRIMARY: &str = "/causeway.acl.v1.Acl/AnnouncePrimary";
/// Asks a datacenter about its replication of ACLs, and which primary it follows.
pub const ACL_REPLICATION: &str = "/causeway.acl.v1.Acl/Replication";

/// Restores a snapshot. The call with the last chunk writes the whole state to the log.
pub const RESTORE: &str = "/causeway.snapshot.v1.Snapshots/Restore";
/// The longest time for that call.
pub const RESTORE_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(300);

/// All methods, sorted by path.
pub const TABLE: &[Method] = &[
    row(ANNOUNCE_PRIMARY, Kind::Write, true),
    row("/causeway.acl.v1.Acl/Bootstrap", Kind::Write, false),
    row("/causeway.acl.v1.Acl/Delete", Kind::Write, true),
    row("/causeway.acl.v1.Acl/DescribePrimary", Kind::Read, true),
    row("/causeway.acl.v1.Acl/Get", Kind::Read, true),
    row("/causeway.acl.v1.Acl/List", Kind::Read, true),
    row("/causeway.acl.v1.Acl/Login", Kind::Write, true),
    row("/causeway.acl.v1.Acl/Logout", Kind::Write, true),
    row("/causeway.acl.v1.Acl/MovePrimary", Kind::Write, true),
    row("/causeway.acl.v1.Acl/Own", Kind::Read, true),
    row(ACL_REPLICATION, Kind::Read, true),
    row("/causeway.acl.v1.Acl/Resolve", Kind::Read, true),
    row("/causeway.acl.v1.Acl/Set", Kind::Write, true),
    row("/causeway.acl.v1.Machines/CreateToken", Kind::Write, false),
    row(GREET, Kind::Read, false),
    row(JOIN, Kind::Write, false),
    row("/causeway.acl.v1.Machines/ListTokens", Kind::Read, false),
    row("/causeway.acl.v1.Machines/RevokeTokens", Kind::Write, true),
    row("/causeway.catalog.v1.Catalog/Changes", Kind::Read, true),
    row(
        "/causeway.catalog.v1.Catalog/Datacenters",
        Kind::Local,
        false,
    ),
    row("/causeway.catalog.v1.Catalog/Deregister", Kind::Write, true),
    row("/causeway.catalog.v1.Catalog/Inventory", Kind::Read, true),
    row("/causeway.catalog.v1.Catalog/ListNodes", Kind::Read, true),
    row(
        "/causeway.catalog.v1.Catalog/ListServices",
        Kind::Read,
        true,
    ),
    row(
        "/causeway.catalog.v1.Catalog/NodeServices",
        Kind::Read,
        true,
    ),
    row("/causeway.catalog.v1.Catalog/Register", Kind::Write, true),
    row(
        "/causeway.catalog.v1.Catalog/ServiceNodes",
        Kind::Read,
        true,
    ),
    row("/causeway.catalog.v1.Catalog/Summary", Kind::Read, false),
    row("/causeway.config.v1.Config/Apply", Kind::Write, true),
    row("/causeway.config.v1.Config/List", Kind::Read, true),
    row(
        "/causeway.coordinate.v1.Coordinates/Datacenters",
        Kind::Local,
        false,
    ),
    row(
        "/causeway.coordinate.v1.Coordinates/ListNodes",
        Kind::Read,
        true,
    ),
    row("/causeway.coordinate.v1.Coordinates/Node", Kind::Read, true),
    row(
        "/causeway.coordinate.v1.Coordinates/Update",
        Kind::Write,
        true,
    ),
    row("/causeway.event.v1.Events/Fire", Kind::Local, true),
    row(EXAMINE, Kind::Gateways, false),
    row(RENEW, Kind::Local, true),
    row(LIST_DATACENTERS, Kind::Local, true),
    row("/causeway.federation.v1.Gossip/Echo", Kind::Gateways, false),
    row(
        "/causeway.federation.v1.Gossip/Exchange",
        Kind::Gateways,
        false,
    ),
    row("/causeway.health.v1.Health/ChecksInState", Kind::Read, true),
    row("/causeway.health.v1.Health/NodeChecks", Kind::Read, true),
    row("/causeway.health.v1.Health/ServiceChecks", Kind::Read, true),
    row("/causeway.health.v1.Health/ServiceHealth", Kind::Read, true),
    row("/causeway.keyring.v1.Keyrings/Operate", Kind::Local, true),
    row("/causeway.keyring.v1.Keyrings/Replace", Kind::Local, true),
    // Runs on the leader, which deduplicates retries.
    row("/causeway.keyring.v1.Keyrings/Rotate", Kind::Write, true),
    row("/causeway.kv.v1.Kv/Apply", Kind::Write, true),
    row("/causeway.kv.v1.Kv/Get", Kind::Read, true),
    row("/causeway.kv.v1.Kv/Keys", Kind::Read, true),
    row("/causeway.kv.v1.Kv/List", Kind::Read, true),
    row(
        "/causeway.operator.v1.Operator/GetAutopilot",
        Kind::Read,
        true,
    ),
    row("/causeway.operator.v1.Operator/GetMove", Kind::Read, false),
    row("/causeway.operator.v1.Operator/Health", Kind::Read, true),
    row(
        "/causeway.operator.v1.Operator/ListDrains",
        Kind::Read,
        true,
    ),
    row(
        "/causeway.operator.v1.Operator/RaiseFeatureLevel",
        Kind::Write,
        true,
    ),
    row(
        "/causeway.operator.v1.Operator/RemovePeer",
        Kind::Write,
        true,
    ),
    row(
        "/causeway.operator.v1.Operator/SetAutopilot",
        Kind::Write,
        true,
    ),
    row("/causeway.operator.v1.Operator/SetDrain", Kind::Write, true),
    row("/causeway.operator.v1.Operator/SetMove", Kind::Write, false),
    row(
        "/causeway.operator.v1.Operator/TransferLeader",
        Kind::Write,
        true,
    ),
    row("/causeway.operator.v1.Operator/Usage", Kind::Read, true),
    row("/causeway.query.v1.Queries/Apply", Kind::Write, true),
    row("/causeway.query.v1.Queries/Execute", Kind::Read, true),
    row("/causeway.query.v1.Queries/ExecuteRemote", Kind::Read, true),
    row("/causeway.query.v1.Queries/Explain", Kind::Read, true),
    row("/causeway.query.v1.Queries/Get", Kind::Read, true),
    row("/causeway.query.v1.Queries/List", Kind::Read, true),
    row("/causeway.raft.v1.Raft/Append", Kind::Servers, false),
    row("/causeway.raft.v1.Raft/Appends", Kind::Servers, false),
    row("/causeway.raft.v1.Raft/Snapshot", Kind::Servers, false),
    row("/causeway.raft.v1.Raft/Transfer", Kind::Servers, false),
    row("/causeway.raft.v1.Raft/Vote", Kind::Servers, false),
    row("/causeway.session.v1.Sessions/Create", Kind::Write, true),
    row("/causeway.session.v1.Sessions/Destroy", Kind::Write, true),
    row("/causeway.session.v1.Sessions/Get", Kind::Read, true),
    row("/causeway.session.v1.Sessions/List", Kind::Read, true),
    row("/causeway.session.v1.Sessions/Renew", Kind::Write, true),
    // On separate connections: see `causeway_certs::agents`.
    row("/causeway.signing.v1.Signing/Sign", Kind::Local, false),
    row("/causeway.snapshot.v1.Snapshots/Restore", Kind::Write, true),
    row("/causeway.snapshot.v1.Snapshots/Save", Kind::Read, true),
    row(EXPORTS, Kind::Local, true),
    row("/causeway.status.v1.Status/Files", Kind::Servers, false),
    row("/causeway.status.v1.Status/Leader", Kind::Local, true),
    row("/causeway.status.v1.Status/Peers", Kind::Local, true),
    row(
        "/causeway.status.v1.Status/RaftConfiguration",
        Kind::Local,
        true,
    ),
    row("/causeway.status.v1.Status/Replication", Kind::Read, true),
    row("/causeway.status.v1.Status/Stats", Kind::Local, false),
    row("/causeway.txn.v1.Txn/Apply", Kind::Write, true),
    row("/causeway.txn.v1.Txn/Read", Kind::Read, true),
    row("/causeway.verdict.v1.Verdicts/Hash", Kind::Servers, false),
    row(
        "/causeway.verdict.v1.Verdicts/Inspect",
        Kind::Servers,
        false,
    ),
    row("/causeway.verdict.v1.Verdicts/Readiness", Kind::Read, true),
    row("/causeway.verdict.v1.Verdicts/Report", Kind::Local, true),
    row("/causeway.view.v1.Views/Subscribe", Kind::Stream, true),
];

/// Looks a method up by path. `None`: unknown, such as a newer peer's, to be answered with
/// `UNIMPLEMENTED`.
pub fn find(path: &str) -> Option<&'static Method> {
    TABLE
        .binary_search_by(|row| row.path.cmp(path))
        .ok()
        .map(|i| &TABLE[i])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_table_is_sorted_and_found() {
        assert!(TABLE.windows(2).all(|w| w[0].path < w[1].path));
        for row in TABLE {
            assert_eq!(find(row.path).map(|r| r.path), Some(row.path));
        }
        assert!(find("/causeway.kv.v1.Kv/Nothing").is_none());
    }

    /// Every method of every schema has its row, and no row is left over.
    #[test]
    #[allow(clippy::disallowed_methods, reason = "the schemas are files")]
    fn every_schema_method_has_a_row() {
        fn walk(dir: &std::path::Path, found: &mut Vec<String>) {
            for entry in std::fs::read_dir(dir).unwrap() {
                let path = entry.unwrap().path();
                if path.is_dir() {
                    walk(&path, found);
                    continue;
                }
                let text = std::fs::read_to_string(&path).unwrap();
                let mut package = String::new();
                let mut service = String::new();
                for line in text.lines().map(str::trim) {
                    if let Some(rest) = line.strip_prefix("package ") {
                        package = rest.trim_end_matches(';').to_owned();
                    } else if let Some(rest) = line.strip_prefix("service ") {
                        service = rest.trim_end_matches([' ', '{']).to_owned();
                    } else if let Some(rest) = line.strip_prefix("rpc ") {
                        let name = rest.split('(').next().unwrap();
                        found.push(format!("/{package}.{service}/{name}"));
                    }
                }
            }
        }
        let mut found = Vec::new();
        walk(
            &std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("schema"),
            &mut found,
        );
        found.sort();
        let rows: Vec<_> = TABLE.iter().map(|r| r.path.to_owned()).collect();
        assert_eq!(found, rows);
    }
}
