//! Reads and writes shared state in the key/value store of our servers.
#![allow(
    clippy::disallowed_methods,
    reason = "asks the servers of the datacenter, under deadlines"
)]

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use causeway_proto::channel::Channel;
use causeway_proto::kv::kv_client::KvClient;
use causeway_proto::kv::{ApplyRequest, Entry, GetRequest, ListRequest, Verb};
use causeway_proto::meta::{Meta, ResponseMeta};
use parking_lot::Mutex;
use tokio::sync::watch;

use super::StoredEntry;

/// Timeout for a request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// Why the shared state could not be read or written.
#[derive(Debug, thiserror::Error)]
pub(crate) enum StoreError {
    /// The servers did not answer in time. A write may still have been applied.
    #[error("no answer within {} s", REQUEST_TIMEOUT.as_secs())]
    Timeout,
    /// The request failed.
    #[error("{}", describe(.0))]
    Request(#[from] tonic::Status),
}

#[derive(Default)]
struct Memory {
    entries: BTreeMap<String, (Vec<u8>, u64)>,
    index: u64,
}

#[derive(Clone)]
enum Backend {
    Servers(Channel),
    Memory(Arc<Mutex<Memory>>, watch::Sender<u64>),
}

/// Access to the shared state.
#[derive(Clone)]
pub struct SharedState(Backend);

impl std::fmt::Debug for SharedState {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("SharedState")
    }
}

fn stored_entry(entry: Entry) -> StoredEntry {
    StoredEntry {
        key: entry.key,
        value: entry.value,
        index: entry.modify_index,
    }
}

impl SharedState {
    /// Uses the store of the servers behind this channel.
    pub fn servers(channel: Channel) -> Self {
        Self(Backend::Servers(channel))
    }

    /// Keeps the state in memory, for this process only.
    pub fn memory() -> Self {
        Self(Backend::Memory(Arc::default(), watch::Sender::new(0)))
    }

    /// Reads an entry.
    pub(crate) async fn get(&self, key: &str) -> Result<Option<StoredEntry>, StoreError> {
        match &self.0 {
            Backend::Servers(channel) => {
                let mut client = KvClient::new(channel.clone());
                let call = client.get(Meta::default().request(GetRequest {
                    key: key.to_owned(),
                }));
                let reply = tokio::time::timeout(REQUEST_TIMEOUT, call)
                    .await
                    .map_err(|_| StoreError::Timeout)??;
                Ok(reply.into_inner().entry.map(stored_entry))
            }
            Backend::Memory(memory, _) => {
                let memory = memory.lock();
                let to_entry = |(value, index): &(Vec<u8>, u64)| StoredEntry {
                    key: key.to_owned(),
                    value: value.clone(),
                    index: *index,
                };
                Ok(memory.entries.get(key).map(to_entry))
            }
        }
    }

    /// Writes an entry if its index is unchanged (0: if it does not exist); `false`: it has
    /// changed, and nothing was written.
    pub(crate) async fn put(
        &self,
        key: &str,
        value: Vec<u8>,
        index: u64,
    ) -> Result<bool, StoreError> {
        self.apply(Verb::Cas, key, value, index).await
    }

    /// Deletes an entry if its index is unchanged.
    pub(crate) async fn delete(&self, key: &str, index: u64) -> Result<bool, StoreError> {
        self.apply(Verb::DeleteCas, key, Vec::new(), index).await
    }

    async fn apply(
        &self,
        verb: Verb,
        key: &str,
        value: Vec<u8>,
        index: u64,
    ) -> Result<bool, StoreError> {
        match &self.0 {
            Backend::Servers(channel) => {
                let mut client = KvClient::new(channel.clone());
                let request = ApplyRequest {
                    verb: verb.into(),
                    key: key.to_owned(),
                    value,
                    index,
                    ..ApplyRequest::default()
                };
                let call = client.apply(Meta::default().request(request));
                let reply = tokio::time::timeout(REQUEST_TIMEOUT, call)
                    .await
                    .map_err(|_| StoreError::Timeout)??;
                Ok(reply.into_inner().done)
            }
            Backend::Memory(memory, changes) => {
                let mut memory = memory.lock();
                if memory.entries.get(key).map_or(0, |(_, index)| *index) != index {
                    return Ok(false);
                }

                memory.index += 1;
                let now = memory.index;
                if verb == Verb::DeleteCas {
                    memory.entries.remove(key);
                } else {
                    memory.entries.insert(key.to_owned(), (value, now));
                }
                changes.send_replace(now);
                Ok(true)
            }
        }
    }

    /// Lists all entries with a prefix, and the index for the next call. With `after` above 0 it
    /// waits for a change after that index, or until `wait` has passed.
    pub(crate) async fn list(
        &self,
        prefix: &str,
        after: u64,
        wait: Duration,
    ) -> Result<(Vec<StoredEntry>, u64), StoreError> {
        match &self.0 {
            Backend::Servers(channel) => {
                let mut client = KvClient::new(channel.clone());
                let meta = Meta {
                    min_index: after,
                    wait: (after > 0).then_some(wait),
                    ..Meta::default()
                };
                let call = client.list(meta.request(ListRequest {
                    prefix: prefix.to_owned(),
                }));
                let limit = if after > 0 {
                    wait + wait / 8 + REQUEST_TIMEOUT
                } else {
                    REQUEST_TIMEOUT
                };
                let reply = tokio::time::timeout(limit, call)
                    .await
                    .map_err(|_| StoreError::Timeout)??;
                let index = ResponseMeta::from_response(&reply).index;
                Ok((
                    reply
                        .into_inner()
                        .entries
                        .into_iter()
                        .map(stored_entry)
                        .collect(),
                    index,
                ))
            }
            Backend::Memory(memory, changes) => {
                if after > 0 {
                    let mut receiver = changes.subscribe();
                    // Without a change, the current entries are returned.
                    let _ =
                        tokio::time::timeout(wait, receiver.wait_for(|index| *index > after)).await;
                }
                let memory = memory.lock();

                let found = memory
                    .entries
                    .range(prefix.to_owned()..)
                    .take_while(|(key, _)| key.starts_with(prefix));
                let to_entry = |(key, (value, index)): (&String, &(Vec<u8>, u64))| StoredEntry {
                    key: key.clone(),
                    value: value.clone(),
                    index: *index,
                };
                Ok((found.map(to_entry).collect(), memory.index.max(1)))
            }
        }
    }
}

fn describe(status: &tonic::Status) -> String {
    if status.message().is_empty() {
        status.code().to_string()
    } else {
        status.message().to_owned()
    }
}
