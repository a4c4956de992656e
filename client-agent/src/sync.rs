//! Anti-entropy: makes the catalog's entries of this node match the registry.

mod anti_entropy;
pub mod diff;
pub mod pace;

pub use anti_entropy::{AntiEntropy, NodeInfo, PauseGuard, Settings, Writer};

/// Key in a node's metadata that holds the version of its agent, as in Consul since 1.16.
pub const VERSION_META: &str = "consul-version";
