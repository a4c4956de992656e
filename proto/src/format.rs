//! Text formats of values, compatible with Go and Consul.

pub mod boolean;
pub mod duration;
pub mod hcl;
pub mod network;
pub mod percent;
pub mod redact;
pub mod text;
pub mod time;
pub mod uuid;
