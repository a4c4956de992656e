//! Small building blocks that know nothing of Causeway's protocol.
//!
//! * Text formats that are compatible with Go and Consul: [`base64`], [`boolean`], [`duration`], [`filter`], [`hcl`], [`network`],
//!   [`percent`], [`redact`], [`text`], [`time`] and [`uuid`].
//! * Limits that callers share: [`backoff`], [`bound`], [`quota`], [`rate`] and [`response_budget`].
//! * The operating system: atomic [`files`], owned [`tasks`], Unix time ([`clock`]) and a clock that counts suspensions ([`boot_clock`]).

pub mod backoff;
pub mod base64;
pub mod boolean;
pub mod boot_clock;
pub mod bound;
pub mod clock;
pub mod duration;
pub mod files;
pub mod filter;
pub mod hcl;
pub mod network;
pub mod percent;
pub mod quota;
pub mod rate;
pub mod redact;
pub mod response_budget;
pub mod tasks;
#[cfg(test)]
mod testing;
pub mod text;
pub mod time;
pub mod uuid;
