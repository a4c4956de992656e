//! Typed documents of the HTTP API's responses, shared by the API, the commands and the Consul
//! gateway.
//!
//! A document that derives `Serialize` is the type that the API writes, so its fields are in the
//! order of the response. The others are only read. Most of those are on hot paths (catalog,
//! health, KV, members), where [`crate::render`] writes the JSON straight from borrowed messages;
//! tests check that the documents read back what is written.
//!
//! Where a document has exactly the fields of a message, it is that message (`proto/build.rs`).
//!
//! Readers also talk to Consul from 1.8.7 on, and to earlier and later releases of Causeway. So a
//! missing field has its default, `null` (which Go writes for a nil slice, map or pointer) counts
//! as missing, and unknown fields are ignored. A client that prints a response, or writes it back,
//! must therefore keep the response itself and not only its document.
//!
//! Request bodies are read by [`crate::decode`] instead, since they need Go's rules and error
//! texts.

pub mod acl;
pub mod agent;
pub mod catalog;
pub mod changes;
pub mod coordinate;
pub mod exports;
pub mod federation;
pub mod forecast;
pub mod kv;
pub mod operator;
pub mod resolve;
pub mod snapshot;
#[cfg(test)]
mod tests;
pub mod verdict;

pub use causeway_proto::nullable;
