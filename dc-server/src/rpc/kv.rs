//! Service `Kv`.

use std::sync::Arc;

use causeway_proto::channel::MAX_MESSAGE_BYTES;
use causeway_proto::command::command::Command;
use causeway_proto::kv::kv_server::Kv;
use causeway_proto::kv::{
    ApplyReply, ApplyRequest, Entry, GetReply, GetRequest, KeysReply, KeysRequest, ListReply,
    ListRequest, Verb,
};
use causeway_proto::name::{ReservedKey, is_reserved_key};
use causeway_proto::rejection::Reason;
use prost::Message;
use tonic::{Request, Response, Status};

use super::moving::Consul;
use super::{Handlers, Limits, Log, Service, call_id};
use crate::store::{KeyedWrite, MAX_KEY_BYTES, Topic};

/// Checks the size of a key and its value.
pub(super) fn check(limits: &Limits, key: &str, value: &[u8]) -> Result<(), Status> {
    if key.len() > MAX_KEY_BYTES {
        let text = format!(
            "Key is too large ({} > {MAX_KEY_BYTES} bytes); shorten it",
            key.len()
        );
        return Err(Reason::TooLarge.status(text));
    }
    if value.len() > limits.max_value {
        let text = format!(
            "Value for key {key:?} is too large ({} > {} bytes)",
            value.len(),
            limits.max_value
        );
        return Err(Reason::TooLarge.status(text));
    }
    Ok(())
}

/// Whether a key of the federation is closed to gateways too, which could otherwise admit machines
/// or change the exports.
fn is_of_servers(key: &str) -> bool {
    key.starts_with(crate::access::machines::PREFIX) || key == crate::store::SHARING_KEY
}

/// Copies entries into a response, if they fit.
fn copy_entries(prefix: &str, entries: &[Arc<Entry>], room: usize) -> Result<ListReply, Status> {
    // Includes the tag and length of each entry.
    let size: usize = entries.iter().map(|entry| entry.encoded_len() + 6).sum();
    if size > room {
        return Err(Reason::TooLarge.status(format!(
            "the keys below {prefix:?} have {} MiB, and an answer holds {}: read them by longer \
             prefixes, or their names with ?keys",
            size >> 20,
            room >> 20
        )));
    }
    Ok(ListReply {
        entries: entries.iter().map(|entry| Entry::clone(entry)).collect(),
    })
}

impl<L: Log> Handlers<L> {
    /// Writes a key, or deletes a tree.
    pub(crate) async fn kv_apply(
        &self,
        call: Option<KeyedWrite>,
        request: ApplyRequest,
    ) -> Result<ApplyReply, Status> {
        let verb = Verb::try_from(request.verb).unwrap_or(Verb::Unspecified);
        if request.key.is_empty() && verb != Verb::DeleteTree {
            return Err(Reason::Refused.status("Must provide key"));
        }
        check(&self.limits, &request.key, &request.value)?;
        if !is_reserved_key(&request.key) {
            self.may_write(&request.key, verb == Verb::DeleteTree)?;
        } else if !matches!(verb, Verb::Cas | Verb::DeleteCas) || is_of_servers(&request.key) {
            // Gateways use no other verb. The router has refused callers that cannot be one.
            return Err(Reason::Denied.status(ReservedKey(request.key).to_string()));
        }
        if self.store.state().is_key_in_consul(&request.key) {
            let request = &request;
            let write = |consul: Consul| async move { consul.apply(request).await };
            if let Some(done) = Box::pin(self.write_to_consul(call, write)).await? {
                // Consul does not tell the index of a write.
                return Ok(ApplyReply { done, index: 0 });
            }
        }
        if verb == Verb::Lock {
            return Box::pin(self.acquire(call, request)).await;
        }

        if verb == Verb::DeleteTree {
            self.spare_federation(&request.key).await?;
        }
        let outcome = self.write(call, Command::Kv(request)).await?;
        Ok(ApplyReply {
            done: outcome.done,
            index: outcome.index,
        })
    }
}

#[tonic::async_trait]
impl<L: Log> Kv for Service<L> {
    async fn apply(&self, request: Request<ApplyRequest>) -> Result<Response<ApplyReply>, Status> {
        let call = call_id(&request);
        Ok(Response::new(
            self.kv_apply(call, request.into_inner()).await?,
        ))
    }

    async fn get(&self, mut request: Request<GetRequest>) -> Result<Response<GetReply>, Status> {
        if self.store.state().is_key_in_consul(&request.get_ref().key) {
            let key = request.get_ref().key.clone();
            let read = |consul: Consul, meta| async move {
                let (entry, meta) = consul.get(&meta, &key).await?;
                Ok((GetReply { entry }, meta))
            };
            if let Some(response) = Box::pin(self.read_from_consul(&mut request, read)).await? {
                return Ok(response);
            }
        }
        let key = &request.get_ref().key;
        if is_of_servers(key) {
            return Err(Reason::Denied.status(ReservedKey(key.clone()).to_string()));
        }
        self.read_beside(
            &request,
            &[Topic::Key(key.as_str().into())],
            &|state| state.key_parent(key),
            |state| {
                let (entry, index) = if is_reserved_key(key) {
                    state.federation_get(key)
                } else {
                    state.kv_get(key)
                };
                (
                    GetReply {
                        entry: entry.map(|entry| Entry::clone(&entry)),
                    },
                    index,
                )
            },
        )
        .await
    }

    async fn list(&self, mut request: Request<ListRequest>) -> Result<Response<ListReply>, Status> {
        if self
            .store
            .state()
            .is_key_in_consul(&request.get_ref().prefix)
        {
            let prefix = request.get_ref().prefix.clone();
            let read = |consul: Consul, meta| async move {
                let (entries, meta) = consul.list(&meta, &prefix).await?;
                Ok((ListReply { entries }, meta))
            };
            if let Some(response) = Box::pin(self.read_from_consul(&mut request, read)).await? {
                return Ok(response);
            }
        }
        let prefix = &request.get_ref().prefix;
        let answer = self
            .read_beside(
                &request,
                &[Topic::Prefix(prefix.as_str().into())],
                &|state| state.prefix_parent(prefix),
                |state| {
                    let (entries, index) = if is_reserved_key(prefix) {
                        let (mut entries, index) = state.federation_list(prefix);
                        entries.retain(|entry| !is_of_servers(&entry.key));
                        (entries, index)
                    } else {
                        state.kv_list(prefix)
                    };
                    (copy_entries(prefix, &entries, MAX_MESSAGE_BYTES), index)
                },
            )
            .await?;
        let (meta, reply, extensions) = answer.into_parts();
        Ok(Response::from_parts(meta, reply?, extensions))
    }

    async fn keys(&self, mut request: Request<KeysRequest>) -> Result<Response<KeysReply>, Status> {
        if self
            .store
            .state()
            .is_key_in_consul(&request.get_ref().prefix)
        {
            let wanted = request.get_ref().clone();
            let read = |consul: Consul, meta| async move {
                let (keys, meta) = consul.keys(&meta, &wanted).await?;
                Ok((KeysReply { keys }, meta))
            };
            if let Some(response) = Box::pin(self.read_from_consul(&mut request, read)).await? {
                return Ok(response);
            }
        }
        let KeysRequest { prefix, separator } = request.get_ref();
        self.read_beside(
            &request,
            &[Topic::Prefix(prefix.as_str().into())],
            &|state| state.prefix_parent(prefix),
            |state| {
                let (keys, index) = state.kv_keys(prefix, separator);
                (KeysReply { keys }, index)
            },
        )
        .await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_that_no_answer_holds_is_refused_before_it_is_copied() {
        let entry = |n: usize| {
            Arc::new(Entry {
                key: format!("a/{n}"),
                value: vec![7; 1 << 20],
                ..Entry::default()
            })
        };
        let entries: Vec<_> = (0..3).map(entry).collect();
        let reply = copy_entries("a/", &entries, 4 << 20).unwrap();
        assert!(reply.entries.len() == 3 && reply.encoded_len() <= 4 << 20);
        let refused = copy_entries("a/", &entries, reply.encoded_len() - 1).unwrap_err();
        assert_eq!(Reason::from_status(&refused), Reason::TooLarge);
        assert!(refused.message().contains("longer prefixes"), "{refused}");
    }
}
