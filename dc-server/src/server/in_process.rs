//! Calls from the agent in the same process, without encoding, queues and timers.
//!
//! This is a second way into the server, beside [`Router::channel`]. The agent tries it first for
//! four frequent calls: reading a key, writing a key, listing a service's instances, and registering.
//! It does not while it prefers another server. Each call takes three steps:
//!
//! 1. The router checks the token against this server's own store, and never asks the primary.
//! 2. [`Router::admits`] or [`Router::write`] decides, as for any call, whether this server answers.
//! 3. A read goes straight to the store, and a write to its handler.
//!
//! A step that does not pass returns `None`, which means that nothing was done. The agent then sends
//! the call through the channel, which alone refuses tokens, forwards, waits for a leader and serves
//! blocking queries. A write whose outcome is unknown must not return `None`, because the agent would
//! repeat it as a new write. It is retried here with its idempotency key.
//!
//! **A new rule of the router does not apply here by itself.** If it concerns one of these calls,
//! return `None` in the cases that it covers.

use std::sync::Arc;

use causeway_proto::catalog::catalog_client::CatalogClient;
use causeway_proto::channel::Channel;
use causeway_proto::health::{ServiceHealthReply, ServiceHealthRequest};
use causeway_proto::in_process::{Attempt, InProcess, Progress};
use causeway_proto::kv::kv_client::KvClient;
use causeway_proto::meta::{Meta, ResponseMeta};
use causeway_proto::method::{self, Method};
use causeway_proto::{catalog, kv};
use tonic::Status;

use super::node::Node;
use crate::route::{Router, WriteOutcome, has_many_instances};
use crate::rpc::{self, Contact, Handlers};
use crate::store::KeyedWrite;

const KV_GET: &str = "/causeway.kv.v1.Kv/Get";
const KV_APPLY: &str = "/causeway.kv.v1.Kv/Apply";
const SERVICE_HEALTH: &str = "/causeway.health.v1.Health/ServiceHealth";
const REGISTER: &str = "/causeway.catalog.v1.Catalog/Register";

/// Serves the agent in this process.
pub(super) struct InProcessCalls {
    node: Arc<Node>,
    handlers: Arc<Handlers<Node>>,
    router: Arc<Router>,
    kv_get: Option<&'static Method>,
    service_health: Option<&'static Method>,
    kv_apply: Option<&'static Method>,
    register: Option<&'static Method>,
}

impl InProcessCalls {
    pub(super) fn new(node: Arc<Node>, handlers: Arc<Handlers<Node>>, router: Arc<Router>) -> Self {
        let [kv_get, service_health, kv_apply, register] =
            [KV_GET, SERVICE_HEALTH, KV_APPLY, REGISTER].map(method::find);
        Self {
            node,
            handlers,
            router,
            kv_get,
            service_health,
            kv_apply,
            register,
        }
    }

    /// Writes for an authorised caller. If the outcome is unknown, `again` retries through a
    /// channel with the same idempotency key.
    async fn write<Q, T, W, A>(
        &self,
        method: Option<&'static Method>,
        meta: &Meta,
        request: &Q,
        write: impl FnOnce(KeyedWrite) -> W,
        again: impl FnOnce(Channel, tonic::Request<Q>) -> A,
    ) -> Option<Result<T, Status>>
    where
        Q: prost::Message + Clone,
        W: Future<Output = Result<T, Status>>,
        A: Future<Output = Result<tonic::Response<T>, Status>>,
    {
        let method = method?;
        let written = self.router.write(method, meta, request, write).await?;
        tracing::debug!(method = method.path, "write served in process");
        Some(match written {
            WriteOutcome::Done(written) => written,
            WriteOutcome::Lost(call, doubt) => {
                let meta = Meta {
                    idempotency_key: Some(call),
                    ..meta.clone()
                };
                let channel = self.router.clone().retry_channel(Some(doubt));
                again(channel, meta.request(request.clone()))
                    .await
                    .map(tonic::Response::into_inner)
            }
        })
    }
}

impl InProcess for InProcessCalls {
    fn progress(&self) -> Progress {
        let consensus = &self.node.consensus;
        Progress {
            age: consensus.age(consensus.leadership()),
            index: self.node.store.state().index(),
        }
    }

    fn kv_get<'a>(
        &'a self,
        meta: &'a Meta,
        key: &'a str,
    ) -> Attempt<'a, (Option<Arc<kv::Entry>>, ResponseMeta)> {
        Box::pin(async move {
            // Refusals are left to the channel.
            if !self.router.may_read_key(meta, key) || !self.router.admits(self.kv_get?, meta).await
            {
                return None;
            }
            // Read before the store, so that the response never claims to be fresher than it is.
            let Contact {
                known_leader,
                last_contact,
                ..
            } = rpc::Log::contact(&*self.node);
            let state = self.node.store.state();
            if state.is_key_in_consul(key) {
                return None;
            }
            let (entry, index) = state.kv_get(key);
            tracing::debug!(method = KV_GET, index, "read served in process");
            Some((
                entry,
                ResponseMeta {
                    index,
                    known_leader,
                    last_contact,
                    filtered: false,
                    token_version: None,
                },
            ))
        })
    }

    fn service_health<'a>(
        &'a self,
        meta: &'a Meta,
        request: &'a ServiceHealthRequest,
    ) -> Attempt<'a, (ServiceHealthReply, ResponseMeta)> {
        Box::pin(async move {
            let name = &request.service;
            // Refusals are left to the channel, and large responses to the threads for large reads.
            if name.is_empty()
                || !self.router.may_see_service(meta, name)
                || has_many_instances(&self.node.store.state(), name)
                || !self.router.admits(self.service_health?, meta).await
            {
                return None;
            }
            // Read before the store, as above.
            let Contact {
                known_leader,
                last_contact,
                ..
            } = rpc::Log::contact(&*self.node);
            let (mut reply, index) = rpc::health::instances(&self.node.store.state(), request);
            let filtered = self.router.filter_instances(meta, &mut reply.instances)?;
            tracing::debug!(method = SERVICE_HEALTH, index, "read served in process");
            Some((
                reply,
                ResponseMeta {
                    index,
                    known_leader,
                    last_contact,
                    filtered,
                    token_version: None,
                },
            ))
        })
    }

    fn kv_apply<'a>(
        &'a self,
        meta: &'a Meta,
        request: &'a kv::ApplyRequest,
    ) -> Attempt<'a, Result<kv::ApplyReply, Status>> {
        Box::pin(async move {
            if !self.router.may_apply_kv(meta, request) {
                return None;
            }
            let write = |name| self.handlers.kv_apply(Some(name), request.clone());
            let again =
                |channel, request| async move { KvClient::new(channel).apply(request).await };
            self.write(self.kv_apply, meta, request, write, again).await
        })
    }

    fn register<'a>(
        &'a self,
        meta: &'a Meta,
        request: &'a catalog::RegisterRequest,
    ) -> Attempt<'a, Result<catalog::WriteReply, Status>> {
        Box::pin(async move {
            if !self.router.may_register(meta, request) {
                return None;
            }
            let write = |name| self.handlers.register(Some(name), request.clone());
            let again = |channel, request| async move {
                CatalogClient::new(channel).register(request).await
            };
            self.write(self.register, meta, request, write, again).await
        })
    }
}
