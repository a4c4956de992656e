//! Documents of `/v1/changes`, which Consul does not have.

pub use causeway_proto::journal::Author;
use serde::{Deserialize, Serialize};

use super::nullable;

/// The changes of a datacenter. The API writes them from its messages; clients read [`Change`]s.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", bound(deserialize = "T: Deserialize<'de>"))]
pub struct Journal<T = Change> {
    /// Changes up to this index may be missing.
    #[serde(default)]
    pub complete_after: u64,
    /// The changes, the newest last.
    #[serde(default = "Vec::new", deserialize_with = "nullable")]
    pub changes: Vec<T>,
    /// Whether the changes have their authors. Absent for links, and if the agent or the server runs
    /// an earlier release.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub authors: Option<Authors>,
}

/// Whether the reader may see authors.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Authors {
    /// Each change has its author, if that was recorded.
    Shown,
    /// The reader may not read access control.
    Hidden,
}

/// A change of any kind. The fields that its kind does not have are empty.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Change {
    /// The index. Changes of links have indexes of their own.
    pub index: u64,
    /// The time in RFC 3339; empty if it is unknown.
    pub time: String,
    /// `health`, `registration`, `key`, `leader`, `acl`, `config`, `drain` or `link`. Later releases
    /// may add others.
    pub kind: String,
    /// What happened to the object: `added`, `changed` or `removed`.
    pub action: String,
    /// The name of the node.
    pub node: String,
    /// The ID of the check.
    #[serde(rename = "CheckID")]
    pub check_id: String,
    /// The name of the check.
    pub check_name: String,
    /// The ID of the service instance; empty if it concerns the node.
    #[serde(rename = "ServiceID")]
    pub service_id: String,
    /// The name of the service; empty if it concerns the node.
    pub service_name: String,
    /// The previous status of the check or state of the link; empty if it is new.
    pub was: String,
    /// The status of the check; empty if it was removed.
    pub status: String,
    /// The output of the check.
    pub output: String,
    /// The key that was written or deleted.
    pub key: String,
    /// The gateway that recorded the change of a link.
    pub gateway: String,
    /// The datacenter at the other end of the link, or the one that is drained.
    pub datacenter: String,
    /// The previous path of the link.
    pub was_path: String,
    /// The state of the link.
    pub state: String,
    /// The path of the link; empty if there is none.
    pub path: String,
    /// Why the link changed.
    pub reason: String,
    /// The type of the ACL object, or the kind of the config entry.
    pub r#type: String,
    /// The ID of the ACL object. That of a token is its accessor ID.
    #[serde(rename = "ID")]
    pub id: String,
    /// The name of the ACL object or config entry.
    pub name: String,
    /// The author, unless it is hidden or was not recorded.
    pub author: Option<Author>,
}
