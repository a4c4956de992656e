//! Certificates and TLS: authorities, names in certificates, TLS configurations, and gRPC connections that use them.
//!
//! Every connection within a federation verifies the peer's name, `role.datacenter.domain` ([`causeway_proto::peer::Identity`]).
//!
//! [`material`] holds the certificate, key and trusted authorities of a process, and reloads them; [`tls_config`] builds a TLS configuration
//! for each kind of connection from it; [`verify`] has the rules for names and validity. [`authority`], [`certificates`] and [`requests`]
//! issue certificates. [`causeway_rpc::dial`] makes channels to other processes, [`causeway_rpc::serve`] accepts their calls.

mod error;
mod issue;
pub mod issue_time;
pub mod tls_command;
pub mod tls_config;
mod trust;
pub mod verify;

pub use causeway_proto::peer::{Identity, Peer, Role};
pub use issue::{authority, certificates, requests};
pub use trust::{agents, material, signed_statement, succession};
