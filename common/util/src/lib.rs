//! Small building blocks that know nothing of Causeway's protocol. This crate depends on no other
//! crate of the workspace.
//!
//! * Parsers and formatters that are compatible with Go and Consul: [`base64`], [`boolean`],
//!   [`duration`], [`filter`] expressions, [`hcl`], CIDR notation ([`network`]),
//!   [`percent`]-encoding, RFC 3339 ([`time`]) and [`uuid`]. They do no I/O, and return an error
//!   for invalid input.
//! * Text for users: [`text`] decodes files, a [`document`] knows the keys that a text sets twice,
//!   [`redact`] removes secrets from URLs and options, and [`shell`] quotes a word of a command.
//! * Limits: exponential [`backoff`], a token bucket ([`rate`]), a [`quota`] for each holder of a
//!   resource, a [`response_budget`] for slow clients, and a limit that a reload can change
//!   ([`bound`]).
//! * Metric [`series`] that end with their subject.
//! * The operating system: atomic replacement of [`files`], tracked [`tasks`], Unix time
//!   ([`clock`]), and a clock that counts suspensions ([`boot_clock`]).

pub mod backoff;
pub mod base64;
pub mod boolean;
pub mod boot_clock;
pub mod bound;
pub mod clock;
pub mod document;
pub mod duration;
pub mod files;
pub mod filter;
pub mod hash;
pub mod hcl;
pub mod listen;
pub mod network;
pub mod pattern;
pub mod percent;
pub mod quota;
pub mod rate;
pub mod redact;
pub mod response_budget;
pub mod series;
pub mod shell;
pub mod tasks;
#[cfg(test)]
mod testing;
pub mod text;
pub mod time;
pub mod topology;
pub mod uuid;
