//! The effect of a restore. Consul has no such document.

use serde::{Deserialize, Serialize};

/// The response of `/v1/snapshot/dry-run`, and of a restore with `?summary`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct RestoreSummary {
    /// The kinds of data that change.
    pub changes: Vec<RestoreChange>,
    /// The accessor IDs and descriptions of the tokens that become valid.
    pub revived_tokens: Vec<String>,
    /// Those of them that other datacenters cannot replicate, because the snapshot lacks their
    /// secrets.
    pub tokens_without_secrets: Vec<String>,
    /// The accessor IDs and descriptions of the tokens that stop working.
    pub deleted_tokens: Vec<String>,
    /// The datacenters whose replicas hold data that this one has lost. The other fields do not
    /// count that data.
    pub holding_datacenters: Vec<String>,
    /// The kinds and names of the snapshot's items that stay missing, because only the primary
    /// restores them.
    pub skipped_items: Vec<String>,
}

/// The effect on one kind of data.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct RestoreChange {
    /// The kind, such as `keys`.
    pub kind: String,
    /// The number of items that only the snapshot has.
    pub added: u64,
    /// The number of items that were written since.
    pub changed: u64,
    /// The number of items that the snapshot lacks.
    pub removed: u64,
}
