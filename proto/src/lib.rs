//! Protocol of Causeway: messages, the method table, names, and rules that both ends of a call share.
//!
//! This crate does no I/O and knows no role. The prost messages serve as values in the store, in views and on the wire, so that there is
//! one conversion only, from and to JSON, in `client-agent/http/src`.
//!
//! A call carries its [`meta`] (datacenter, token, consistency, index, wait, deadline) in headers only, so that routers and gateways
//! never decode a body. A [`channel`] is anything that takes a request for a method.

pub mod access;
mod call;
pub mod imports;
pub mod jobs;
pub mod kinds;
pub mod member;
pub mod name;
pub mod registration;
pub mod tunnel;
pub mod vivaldi;

pub use call::{body_token, channel, in_process, meta, method, peer, rejection, services, trace};

macro_rules! package {
    ($name:ident, $path:literal, $doc:literal) => {
        #[doc = $doc]
        #[allow(missing_docs, clippy::all, clippy::pedantic, unreachable_pub)]
        pub mod $name {
            pub mod v1 {
                tonic::include_proto!($path);
            }
            pub use v1::*;
        }
    };
}

package!(acl, "causeway.acl.v1", "Tokens, policies and roles; service `Acl`.");
package!(catalog, "causeway.catalog.v1", "Nodes, services and checks; service `Catalog`.");
package!(health, "causeway.health.v1", "Service `Health`.");
package!(view, "causeway.view.v1", "Live copies of topics; service `Views`.");
package!(kv, "causeway.kv.v1", "Key/value entries; service `Kv`.");
package!(session, "causeway.session.v1", "Sessions; service `Sessions`.");
package!(signing, "causeway.signing.v1", "Certificates for agents; service `Signing`.");
package!(snapshot, "causeway.snapshot.v1", "Whole states, saved and put back; service `Snapshots`.");
package!(txn, "causeway.txn.v1", "Transactions; service `Txn`.");
package!(journal, "causeway.journal.v1", "The journal of a datacenter: what changed lately.");
package!(status, "causeway.status.v1", "Service `Status`.");
package!(query, "causeway.query.v1", "Prepared queries; service `Queries`.");
package!(config, "causeway.config.v1", "Definitions of the whole federation; service `Config`.");
package!(operator, "causeway.operator.v1", "Operation of the servers; service `Operator`.");
package!(coordinate, "causeway.coordinate.v1", "Network coordinates; service `Coordinates`.");
package!(keyring, "causeway.keyring.v1", "Keys of gossip; service `Keyrings`.");
package!(event, "causeway.event.v1", "User events; service `Events`.");
package!(raft, "causeway.raft.v1", "Raft between the servers of a datacenter; service `Raft`.");
package!(command, "causeway.command.v1", "Records of the replicated log and of snapshots.");
package!(federation, "causeway.federation.v1", "Between datacenters; services `Gossip` and `Directory`.");

impl std::fmt::Debug for acl::BootstrapRequest {
    /// Never shows the secret.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("BootstrapRequest").finish_non_exhaustive()
    }
}

impl std::fmt::Debug for acl::LoginRequest {
    /// Never shows the JWT.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("LoginRequest").field("auth_method", &self.auth_method).finish_non_exhaustive()
    }
}

impl std::fmt::Debug for signing::Authority {
    /// Never shows the key.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Authority").field("index", &self.index).finish_non_exhaustive()
    }
}
