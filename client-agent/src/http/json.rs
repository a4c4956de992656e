//! JSON documents of Consul's API, and archives. The only part of [`super`] that checks, remote execution and watches import.

pub mod archive;
pub(crate) mod config_entry;
pub mod consul_registration;
pub(crate) mod content_hash;
pub(crate) mod decode;
pub(crate) mod docker;
pub(crate) mod exec_job;
pub(crate) mod filter_fields;
pub(crate) mod render;
pub mod watch;
