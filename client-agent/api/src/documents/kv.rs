//! Documents of the key-value store. [`crate::render::EntryJson`] writes them.

use base64::Engine as _;
use causeway_proto::kv;
use serde::Deserialize;

use super::nullable;

/// A key with its value: an entry of `/v1/kv`.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Entry {
    /// The key.
    pub key: String,
    /// The value in base64. The API writes an empty value as `null`.
    #[serde(deserialize_with = "nullable")]
    pub value: String,
    /// A number that clients store with the key.
    pub flags: u64,
    /// The number of times that its lock was acquired.
    pub lock_index: u64,
    /// The session that holds its lock; empty if there is none.
    pub session: String,
    /// The Raft index at which it was created.
    pub create_index: u64,
    /// The Raft index of its last change.
    pub modify_index: u64,
}

impl TryFrom<Entry> for kv::Entry {
    type Error = base64::DecodeError;

    fn try_from(entry: Entry) -> Result<Self, Self::Error> {
        Ok(Self {
            value: base64::engine::general_purpose::STANDARD.decode(&entry.value)?,
            key: entry.key,
            flags: entry.flags,
            lock_index: entry.lock_index,
            session: entry.session,
            create_index: entry.create_index,
            modify_index: entry.modify_index,
            modify_time_ms: 0,
        })
    }
}
