//! Certificates and TLS configurations.
//!
//! Every connection within a federation that uses TLS verifies the peer's name,
//! `role.datacenter.domain` ([`causeway_proto::peer::Identity`]).
//!
//! * **TLS configurations.** [`tls_config`] builds the rustls configuration for each kind of
//!   connection. [`verify`] and [`issue_time`] have the rules for a peer's names and validity.
//! * **Certificates in use.** [`material`] holds the certificate, the key, the trusted certificate
//!   authorities (CAs) and the revocation lists of a process, and reloads them.
//! * **What is in force.** [`in_force`] replaces retired certificates, keys and tokens as files are read.
//! * **Issuing.** [`authority`] is the CA. It issues [`certificates`] for each role, signs
//!   certificate signing [`requests`], and renews and revokes certificates. [`agents`] has the
//!   rules for the certificates that servers issue to agents (`auto_encrypt`).
//! * **Signatures.** [`signed_statement`] signs and verifies data with these keys, and
//!   [`succession`] uses that for the rotation of the CA.
//! * **The `causeway tls` command.** [`tls_command`] creates the files of CAs and certificates.
//!
//! This crate opens no sockets. `causeway-rpc` and `causeway-gateway` make the connections.

mod error;
pub mod in_force;
mod issue;
pub mod issue_time;
pub mod tls_command;
pub mod tls_config;
mod trust;
pub mod verify;

pub use causeway_proto::peer::{Identity, Peer, Role};
pub use issue::{authority, certificates, requests};
pub use trust::{agents, material, signed_statement, succession};
