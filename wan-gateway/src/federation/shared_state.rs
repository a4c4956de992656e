//! State shared by the gateways of one datacenter, so that any of them can continue the work of
//! another: a few entries at its servers, addressed as keys below [`ROOT`] and changed by
//! compare-and-swap.
//!
//! Servers keep users away from these keys. Every server and gateway can change them, as could
//! users of earlier releases, so join tokens and removals are sealed or signed with the authority's
//! key.

pub(crate) mod store;

pub use store::SharedState;
pub(crate) use store::StoreError;

/// Prefix of the keys.
pub const ROOT: &str = causeway_proto::name::FEDERATION_PREFIX;

/// An entry that was read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct StoredEntry {
    pub(crate) key: String,
    pub(crate) value: Vec<u8>,
    /// Modify index, for compare-and-swap.
    pub(crate) index: u64,
}
