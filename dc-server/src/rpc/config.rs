//! Service `Config`.

pub(crate) mod changes;
pub(crate) mod validate;

use std::time::Duration;

use causeway_proto::command::command::Command;
use causeway_proto::config::config_server::Config;
use causeway_proto::config::{
    ApplyReply, ApplyRequest, EntriesReply, Entry, Imports, ListRequest, Verb,
};
use causeway_proto::kinds;
use causeway_proto::meta::{FROM, INDEX, Meta};
use causeway_proto::rejection::Reason;
use causeway_util::hcl;
use futures::TryFutureExt as _;
use tonic::{Request, Response, Status};
use validate::{ConfigError, check, check_kind};

use super::{Log, Service, call_id, not_the_primary, time_left};
use crate::audit::record_failure;
use crate::store::{State, Topic};

/// Timeout for a write that is forwarded to the primary datacenter.
const FORWARD_TIMEOUT: Duration = Duration::from_secs(9);

fn refused(error: &ConfigError) -> Status {
    Reason::Refused.status(error.to_string())
}

/// Removes the notes and the settings for proxies, which a caller without a token must not read.
fn keep_routing_only(entry: &mut causeway_proto::config::Entry) {
    let parsed = hcl::parse(&std::mem::take(&mut entry.other));
    let mut document = parsed.unwrap_or_default().value;
    let Some(fields) = document.as_object_mut() else {
        return;
    };
    fields.retain(|name, _| kinds::ROUTING_FIELDS.contains(&name.as_str()));
    if !fields.is_empty() {
        entry.other = document.to_string();
    }
}

#[tonic::async_trait]
impl<L: Log> Config for Service<L> {
    async fn apply(&self, request: Request<ApplyRequest>) -> Result<Response<ApplyReply>, Status> {
        let headers = request.metadata().as_ref();
        let meta = Meta::read(headers);
        let call = call_id(&request);
        let left = time_left(headers).map_or(FORWARD_TIMEOUT, |left| left.min(FORWARD_TIMEOUT));
        let mut request = request.into_inner();
        let Some(entry) = &mut request.entry else {
            return Err(Reason::Invalid.status("a config entry is missing"));
        };
        let verb = request.verb.try_into().unwrap_or(Verb::Unspecified);
        match verb {
            Verb::Unspecified => {
                return Err(Reason::Invalid.status("Unknown config entry operation"));
            }
            Verb::Delete | Verb::DeleteCas => check_kind(&entry.kind).map_err(|e| refused(&e))?,
            Verb::Set | Verb::Cas => check(entry).map_err(|e| refused(&e))?,
        }
        for dc in entry
            .resolver
            .iter_mut()
            .filter_map(|r| r.failover.as_mut())
            .flat_map(|f| &mut f.datacenters)
        {
            *dc = dc.to_lowercase();
        }

        entry.origin.clear();
        let deletes = matches!(verb, Verb::Delete | Verb::DeleteCas);
        if !deletes && kinds::WITHOUT_EFFECT.contains(&entry.kind.as_str()) {
            tracing::info!(
                kind = entry.kind,
                name = entry.name,
                "stored a config entry of a kind that has no effect"
            );
        }

        let kind = entry.kind.clone();
        let name = entry.name.clone();
        if let Some(primary) = self.primary.as_ref().and_then(|primary| primary.source()) {
            if request.handed_on {
                return Err(not_the_primary(&self.datacenter, &primary));
            }
            self.check_token_reaches_primary(&meta, &primary)?;

            let meta = Meta {
                datacenter: Some(primary.clone()),
                hops: meta.hops + 1,
                ..meta
            };
            let own = ApplyRequest {
                verb: Verb::Delete.into(),
                cas_index: 0,
                ..request.clone()
            };
            request.handed_on = true;
            let reply = self
                .log
                .apply_config(&meta, request, left)
                .await
                .map_err(|status| match Reason::from_status(&status) {
                    reason @ (Reason::Unreachable
                    | Reason::OutcomeUnknown
                    | Reason::NoPath
                    | Reason::Deadline) => reason.status(format!(
                        "config entries are written in the primary datacenter {primary:?}, which \
                         cannot be reached: {}",
                        status.message()
                    )),
                    _ => status,
                })?;

            // Also delete an entry that was written here before there was a primary.
            let state = self.store.state();
            if deletes
                && reply.done
                && state
                    .configs(&kind, &name)
                    .0
                    .iter()
                    .any(|e| e.origin.is_empty() && !name.is_empty())
            {
                self.write(call, Command::Config(own)).await?;
            }
            return Ok(Response::new(reply));
        }

        let _turn = self.config_write.lock().await;
        if verb == Verb::DeleteCas {
            // Servers of version 0.1.0 do not know this command, and all must apply the log alike.
            // So the leader checks the condition, and writes a plain deletion.
            self.log.current().await?;
            let existing = self
                .store
                .state()
                .configs(&kind, &name)
                .0
                .into_iter()
                .find(|_| !name.is_empty());
            let holds = existing.is_some_and(|entry| entry.modify_index == request.cas_index);
            if !holds && !self.is_retry(call) {
                record_failure(&Command::Config(request), &self.store);
                return Ok(Response::new(ApplyReply { done: false }));
            }
            request.verb = Verb::Delete.into();
            request.cas_index = 0;
        }
        let outcome = self.write(call, Command::Config(request)).await?;
        Ok(Response::new(ApplyReply { done: outcome.done }))
    }

    async fn list(
        &self,
        mut request: Request<ListRequest>,
    ) -> Result<Response<EntriesReply>, Status> {
        // The router checks no token for this form of the request.
        if request.get_ref().known.is_some() && request.metadata().contains_key(FROM.as_str()) {
            return Err(Reason::Denied
                .status("only agents of this datacenter may watch its failover rules"));
        }

        let mut in_force = self.exports.watch();
        let mut held = self.drains.held_version();
        loop {
            let held_drains = *held.borrow_and_update();
            let current = in_force.borrow_and_update().imports.clone();
            if request.get_ref().known.as_ref().is_some_and(|known| {
                known.imports != current
                    || known.held_drains.is_some_and(|seen| seen != held_drains)
            }) {
                request.metadata_mut().remove(INDEX.as_str());
            }
            tokio::select! {
                response = self.entries(&request, current.clone()) => {
                    return Ok(response?.map(|reply| EntriesReply { held_drains, ..reply }));
                }
                Ok(()) = held.changed(), if request.get_ref().known.is_some() => {
                    request.metadata_mut().remove(INDEX.as_str());
                }
                // Answer the agents' blocking queries at once.
                Ok(()) = in_force.wait_for(|now| now.imports != current).map_ok(drop) => {
                    request.metadata_mut().remove(INDEX.as_str());
                }
            }
        }
    }
}

impl<L: Log> Service<L> {
    async fn entries(
        &self,
        request: &Request<ListRequest>,
        imports: Option<Imports>,
    ) -> Result<Response<EntriesReply>, Status> {
        let ListRequest { kind, name, .. } = request.get_ref();
        if !kind.is_empty() {
            check_kind(kind).map_err(|e| refused(&e))?;
        }

        let read = |state: &State| {
            let (reply, index) = match &request.get_ref().known {
                Some(known) if kind.is_empty() && name.is_empty() => {
                    self.resolver_changes.lock().since(state, known.version)
                }
                _ => {
                    let (entries, index) = state.configs(kind, name);
                    let reply = EntriesReply {
                        entries: entries.iter().map(|e| Entry::clone(e)).collect(),
                        ..EntriesReply::default()
                    };
                    (reply, index)
                }
            };
            let mut drains = self.drains.active(state);
            if request.get_ref().known.is_none() {
                drains.clear();
            }
            for drain in &mut drains {
                drain.reason.clear();
            }
            let may_await_restore = index <= 1
                && self
                    .primary
                    .as_ref()
                    .is_some_and(|primary| primary.may_await_restore());
            (
                EntriesReply {
                    drains,
                    may_await_restore,
                    ..reply
                },
                index,
            )
        };
        // Agents and other datacenters follow all entries, and need each index.
        let topics = [Topic::Configs];
        let mut response = if kind.is_empty() {
            self.read(request, &topics, read).await?
        } else {
            self.read_part(request, &topics, read).await?
        };

        if request.get_ref().known.is_some() {
            response
                .get_mut()
                .entries
                .retain(|entry| entry.kind == "service-resolver");
            response
                .get_mut()
                .entries
                .iter_mut()
                .for_each(keep_routing_only);
        }

        // Only the leader replicates from the primary.
        response.get_mut().source = match &self.primary {
            Some(primary) if self.log.contact().is_leader => primary.config_source(),
            _ => None,
        };
        // The imports only concern this datacenter.
        let is_from_elsewhere = request.metadata().contains_key(FROM.as_str());
        response.get_mut().imports = if is_from_elsewhere { None } else { imports };
        Ok(response)
    }
}
