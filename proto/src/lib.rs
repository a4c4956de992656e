//! The protocol of Causeway: its messages, and the rules that both ends of a call share.
//!
//! This crate does no I/O and depends on no role (server, agent or gateway). The prost messages
//! serve as values in the store, in views and on the wire, so that there is only one conversion,
//! from and to JSON, in `causeway-api`.
//!
//! * **Messages.** Each protobuf package in `schema/` is a module with its gRPC client and server,
//!   such as [`catalog`], [`kv`] and [`federation`].
//! * **Calls.** A [`channel`] takes gRPC requests, whether they go to this process, to a server or
//!   to a gateway. A call carries its metadata ([`meta`]: datacenter, token, consistency, index,
//!   wait, deadline) and its [`trace`] context in headers only, and the [`method`] table classifies
//!   it by its path, so that routers and gateways forward a body without decoding it. [`rejection`]
//!   has the errors, and [`peer`] the identity of the caller. [`tunnel`] has the paths and headers
//!   with which the tunnel carries connections between datacenters.
//! * **Shared rules.** [`access`] has the ACL rules and tokens, [`name`] the valid names,
//!   [`selector`] the conditions on the instances of a service, [`rows`] the fields that servers filter by,
//!   [`imports`] the datacenters that may answer for a service, [`drain`] those to avoid,
//!   [`member`] the gossip tags, [`findings`] the parts of the health verdict,
//!   [`kinds`] the kinds of config entries, [`registration`] the feature level of a registration,
//!   and [`vivaldi`] the network coordinates.
//! * **Joining.** [`join_token`] has the text of join tokens, and [`machines`] the proofs with which
//!   a machine joins.
//! * **Upgrades.** [`previous_release`] has what nodes of release 0.7.0 still need.
//! * **Consul.** [`consul`] is the interface through which servers use Consul during a move.
//! * **Background jobs.** Every role reports the state of its jobs to the registry in [`jobs`].
//! * **Audit log.** Every role reports writes, refusals and connections to [`audit`].

pub mod access;
pub mod audit;
mod call;
mod change;
pub mod consul;
pub mod drain;
pub mod findings;
pub mod imports;
pub mod jobs;
pub mod join_token;
pub mod kinds;
pub mod machines;
pub mod member;
pub mod name;
pub mod previous_release;
pub mod registration;
pub mod rows;
pub mod selector;
mod tally;
pub mod tunnel;
pub mod virtual_address;
pub mod vivaldi;

pub use call::{
    body_token, channel, frame, in_process, meta, method, peer, rejection, services, trace,
};

macro_rules! package {
    ($name:ident, $path:literal, $doc:literal) => {
        #[doc = $doc]
        #[allow(clippy::all, clippy::pedantic, unreachable_pub)]
        pub mod $name {
            pub mod v1 {
                tonic::include_proto!($path);
            }
            pub use v1::*;
        }
    };
}

package!(
    acl,
    "causeway.acl.v1",
    "Tokens, policies and roles; service `Acl`."
);
package!(
    catalog,
    "causeway.catalog.v1",
    "Nodes, services and checks; service `Catalog`."
);
package!(health, "causeway.health.v1", "Service `Health`.");
package!(
    view,
    "causeway.view.v1",
    "Live copies of topics; service `Views`."
);
package!(kv, "causeway.kv.v1", "Key/value entries; service `Kv`.");
package!(
    session,
    "causeway.session.v1",
    "Sessions; service `Sessions`."
);
package!(
    signing,
    "causeway.signing.v1",
    "Certificates for agents; service `Signing`."
);
package!(
    snapshot,
    "causeway.snapshot.v1",
    "Whole states, saved and put back; service `Snapshots`."
);
package!(txn, "causeway.txn.v1", "Transactions; service `Txn`.");
package!(
    journal,
    "causeway.journal.v1",
    "The journal of a datacenter: what changed lately."
);
package!(
    verdict,
    "causeway.verdict.v1",
    "The health verdict; service `Verdicts`."
);
package!(status, "causeway.status.v1", "Service `Status`.");
package!(
    query,
    "causeway.query.v1",
    "Prepared queries; service `Queries`."
);
package!(
    config,
    "causeway.config.v1",
    "Definitions of the whole federation; service `Config`."
);
package!(
    operator,
    "causeway.operator.v1",
    "Operation of the servers; service `Operator`."
);
package!(
    moving,
    "causeway.moving.v1",
    "The move of a datacenter from Consul."
);
package!(
    coordinate,
    "causeway.coordinate.v1",
    "Network coordinates; service `Coordinates`."
);
package!(
    keyring,
    "causeway.keyring.v1",
    "Keys of gossip; service `Keyrings`."
);
package!(event, "causeway.event.v1", "User events; service `Events`.");
package!(
    raft,
    "causeway.raft.v1",
    "Raft between the servers of a datacenter; service `Raft`."
);
package!(
    command,
    "causeway.command.v1",
    "Records of the replicated log and of snapshots."
);
package!(
    federation,
    "causeway.federation.v1",
    "Between datacenters; services `Gossip` and `Directory`."
);

impl std::fmt::Debug for acl::BootstrapRequest {
    /// Never shows the secret.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("BootstrapRequest").finish_non_exhaustive()
    }
}

impl std::fmt::Debug for acl::LoginRequest {
    /// Never shows the JWT.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("LoginRequest")
            .field("auth_method", &self.auth_method)
            .finish_non_exhaustive()
    }
}

impl std::fmt::Debug for acl::JoinRequest {
    /// Never shows the secrets.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("JoinRequest")
            .field("node", &self.node)
            .finish_non_exhaustive()
    }
}

impl std::fmt::Debug for acl::JoinReply {
    /// Never shows the gossip key.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("JoinReply").finish_non_exhaustive()
    }
}

impl std::fmt::Debug for acl::CreateTokenReply {
    /// Never shows the token.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("CreateTokenReply").finish_non_exhaustive()
    }
}

impl std::fmt::Debug for moving::Source {
    /// Never shows the token or the key.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Source")
            .field("addresses", &self.addresses)
            .finish_non_exhaustive()
    }
}

impl std::fmt::Debug for signing::Authority {
    /// Never shows the key.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Authority")
            .field("index", &self.index)
            .finish_non_exhaustive()
    }
}

/// Reads a field of JSON, or a whole response, and takes `null` for the default value.
pub fn nullable<'de, D, T>(from: D) -> Result<T, D::Error>
where
    D: serde::Deserializer<'de>,
    T: serde::Deserialize<'de> + Default,
{
    serde::Deserialize::deserialize(from).map(Option::unwrap_or_default)
}
