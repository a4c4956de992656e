//! Authorises the calls that this server answers: by `exports` for other datacenters, by token for
//! all.

use std::sync::Arc;

use causeway_proto::access::{self, Access, Authorizer, DENIED};
use causeway_proto::catalog::{RegisterRequest, ServiceHealth};
use causeway_proto::kv;
use causeway_proto::meta::{Meta, direct_caller};
use causeway_proto::method::{Kind, Method};
use causeway_proto::rejection::Reason;
use tokio::sync::watch;
use tokio::time::timeout_at;
use tonic::Status;

use super::body::hold_until_sent;
use super::call::{Attempt, Call, classify, refusal, timed_out};
use super::{Router, filter, replication};
use crate::access::RightsChanged;
use crate::access::acl::authorize::{AccessDecision, Need, ReplyFilter};
use crate::access::acl::{self, Acls, Credential, Identity, confinement};
use crate::access::exports::enforcer::{filtered, follow};
use crate::access::exports::in_force::InForce;
use crate::access::exports::{Rights, authorize};
use crate::route::decide::{Proof, is_long};

impl Router {
    /// Whether a caller in this process may read the key. Also `false` if this server does not know
    /// the token; the channel then resolves it.
    pub(crate) fn may_read_key(&self, meta: &Meta, key: &str) -> bool {
        self.is_allowed(meta, |identity| identity.authorizer.key(key, Access::Read))
    }

    /// Whether a caller in this process may read the service. [`Self::filter_instances`] still
    /// filters its instances.
    pub(crate) fn may_see_service(&self, meta: &Meta, name: &str) -> bool {
        self.is_allowed(meta, |identity| {
            identity.authorizer.service(name, Access::Read)
        })
    }

    /// Removes the instances that a caller in this process may not read, and returns whether there
    /// were any. `None`: this server no longer knows the token.
    pub(crate) fn filter_instances(
        &self,
        meta: &Meta,
        instances: &mut Vec<ServiceHealth>,
    ) -> Option<bool> {
        let Some(acls) = &self.acls else {
            return Some(false);
        };
        let identity = acls.local_identity(Credential::new(meta.token.as_deref(), false))?;
        Some(acl::authorize::filter_instances(
            &identity.authorizer,
            instances,
        ))
    }

    /// Whether a caller in this process may write the key or tree.
    pub(crate) fn may_apply_kv(&self, meta: &Meta, request: &kv::ApplyRequest) -> bool {
        self.is_allowed(meta, |identity| {
            acl::authorize::may_apply(&identity.authorizer, request)
        })
    }

    /// Whether a caller in this process may make the registration.
    pub(crate) fn may_register(&self, meta: &Meta, request: &RegisterRequest) -> bool {
        self.is_allowed(meta, |identity| {
            acl::authorize::register(&identity.authorizer, request, &self.store.state()).is_ok()
        })
    }

    fn is_allowed(&self, meta: &Meta, allowed: impl FnOnce(&Identity) -> bool) -> bool {
        let Some(acls) = &self.acls else { return true };
        acls.local_identity(Credential::new(meta.token.as_deref(), false))
            .is_some_and(|identity| allowed(&identity))
    }

    /// Resolves a call's token, if need be by asking the primary datacenter. `None`: the call needs
    /// no token.
    pub(super) async fn identity(&self, call: &Call) -> Option<Result<Arc<Identity>, Status>> {
        let acls = self.acls.as_ref()?;
        if acl::authorize::need_of(call.method.path, &call.body)
            .is_none_or(|need| need == Need::Open)
        {
            return None;
        }
        let (token, foreign) = self.token_of(call);
        Some(resolve(acls, call, Credential::new(token.as_deref(), foreign)).await)
    }

    /// The token that applies to a call, and whether it comes from another datacenter (see
    /// [`Credential::new`]).
    fn token_of(&self, call: &Call) -> (Option<String>, bool) {
        match acl::authorize::captured(call.method.path, &call.body, &self.store.state()) {
            Some((token, copied)) => (Some(token), copied),
            None => (call.meta.token.clone(), call.meta.from.is_some()),
        }
    }

    /// Checks the token of a call that a gateway will answer.
    pub(super) async fn check_token(&self, call: &Call) -> Result<(), Status> {
        let need = acl::authorize::need_of(call.method.path, &call.body);
        let (Some(identity), Some(need)) = (self.identity(call).await, need) else {
            return Ok(());
        };
        let identity = identity?;
        if identity.authorizer.allows_everything() {
            return Ok(());
        }
        acl::authorize::authorize(
            need,
            &identity.authorizer,
            &call.body,
            &self.store.state(),
            false,
        )
        .map(drop)
    }

    /// Refuses another datacenter's call before its body is read, if `exports` allows the method
    /// for no body at all.
    pub(super) fn precheck_exports(&self, method: &Method, from: &str) -> Result<(), Status> {
        // Its files alone must decide nothing, and the server that answers checks the call.
        if !self.consensus.has_data() {
            return Ok(());
        }
        let mut rights = self.exported(&self.exports.in_force(), method, from);
        if self.acls.is_some() && replication::may_be_replication(method) {
            rights = rights.for_replication(true);
        }
        authorize::precheck(method.path, &rights)
            .map_err(|status| self.not_exported(method, from, status))
    }

    /// The rights of another datacenter's ordinary calls of a method.
    fn exported(&self, in_force: &InForce, method: &Method, from: &str) -> Rights {
        let rights = in_force.rights(from, &self.datacenter);
        rights.behind_tokens(self.needs_token(method))
    }

    /// Counts a refusal by `exports`, and completes it. The label is the name in the certificate,
    /// since callers could invent any number of others.
    fn not_exported(&self, method: &Method, from: &str, status: Status) -> Status {
        metrics::counter!("causeway_exports_refused_total", "from" => direct_caller(from).to_owned())
            .increment(1);
        tracing::debug!(from, why = status.message(), "not exported");
        self.with_advice(method, from, status)
    }

    /// Whether access control keeps callers without a token from a method. A default policy of
    /// `allow` grants them the permissions of an operator, though never those on tokens.
    fn needs_token(&self, method: &Method) -> bool {
        let is_for_operators = ["/causeway.operator.", "/causeway.verdict."]
            .iter()
            .any(|package| method.path.starts_with(package));
        self.acls.as_ref().is_some_and(|acls| {
            !is_for_operators
                || acls.settings().default == causeway_proto::access::DefaultPolicy::Deny
        })
    }

    /// Answers a call as far as `exports` and the token allow, with the rows that it asks for.
    pub(super) async fn answer(&self, call: &Call, proof: Proof) -> Result<Attempt, Status> {
        let attempt = match &call.meta.from {
            None if self.acls.is_none() => Box::pin(self.execute(call, proof, None)).await?,
            None => Box::pin(self.with_token(call, proof)).await?,
            Some(from) => Box::pin(self.with_exports(call, from, proof)).await?,
        };
        Ok(match (attempt, &call.meta.filter) {
            (Attempt::Answer(response), Some(text)) if refusal(&response).is_none() => {
                Attempt::Answer(Box::pin(filter::apply(call.method.path, text, response)).await?)
            }
            (attempt, _) => attempt,
        })
    }

    /// Checks another datacenter's call against the newest `exports`.
    fn admit(
        &self,
        call: &Call,
        from: &str,
        exports: &mut watch::Receiver<Arc<InForce>>,
    ) -> Result<(Rights, authorize::Admission), Status> {
        let mut rights = self.exported(&exports.borrow_and_update(), call.method, from);
        if !rights.is_open() {
            rights = self.with_replication(rights, call, from);
        }
        match authorize::authorize(call.method.path, &rights, &call.body, &self.store.state()) {
            Ok(admitted) => Ok((rights, admitted)),
            Err(status) => Err(self.not_exported(call.method, from, status)),
        }
    }

    /// Answers another datacenter's call, as far as `exports` allows.
    pub(super) async fn with_exports(
        &self,
        call: &Call,
        from: &str,
        proof: Proof,
    ) -> Result<Attempt, Status> {
        self.check_has_data(call.method)?;
        let mut has_changed = false;
        loop {
            let mut changes = self.exports.watch();
            let (mut rights, mut admitted) = self.admit(call, from, &mut changes)?;

            let mut inner = Call {
                body: admitted.body.clone(),
                ..call.clone()
            };
            inner.meta.filter = None;
            if has_changed {
                inner.parts.extensions.insert(RightsChanged);
            }
            let attempt = if call.method.kind == Kind::Read {
                let mut query = std::pin::pin!(self.with_position(&inner, from, proof));
                let answered = loop {
                    tokio::select! {
                        attempt = &mut query => break Some(attempt?),
                        Ok(()) = changes.changed() => {}
                    }
                    (rights, admitted) = self.admit(call, from, &mut changes)?;
                    // A reload grants nothing until the servers have agreed on it. A new start of the
                    // query might use up the index that is to bring the caller those grants.
                    if !changes.borrow().awaits_agreement() || admitted.body != inner.body {
                        break None;
                    }
                };
                let Some(attempt) = answered else {
                    has_changed = true;
                    continue;
                };
                attempt
            } else {
                self.with_token(&inner, proof).await?
            };
            let response = match attempt {
                Attempt::Retry | Attempt::InDoubt(_) => return Ok(attempt),
                Attempt::Answer(response) if refusal(&response).is_some() => {
                    return Ok(Attempt::Answer(response));
                }
                Attempt::Answer(response) => response,
            };

            let reader = self
                .exports
                .register_reader(from, call.method.path, &admitted.body);
            let response = if call.method.kind == Kind::Stream {
                follow(response, admitted, rights, changes, self.store.clone())
            } else {
                let visible = filtered(response, &admitted, &rights, &self.store).await?;
                self.replicas
                    .shorten(from, &call.parts.headers, visible)
                    .await?
            };
            return Ok(Attempt::Answer(match reader {
                Some(reader) => response.map(|body| hold_until_sent(body, reader)),
                None => response,
            }));
        }
    }

    /// The permissions that a token has in this call.
    fn rights_for<'a>(
        &self,
        call: &Call,
        acls: &Acls,
        identity: &'a Identity,
    ) -> &'a Arc<Authorizer> {
        let is_source = || {
            let state = self.store.state();
            acls.primary().is_none()
                || state
                    .acl_primary()
                    .is_some_and(|record| confinement::was_primary(record, &self.datacenter))
        };
        if let Some(replicator) = &identity.replicator
            && confinement::is_replication(call.method.path, &call.body, is_source)
        {
            return replicator;
        }
        &identity.authorizer
    }

    /// Answers a call as far as its token allows.
    pub(super) async fn with_token(&self, call: &Call, proof: Proof) -> Result<Attempt, Status> {
        let Some(acls) = &self.acls else {
            return self.execute(call, proof, None).await;
        };
        let path = call.method.path;
        let need = acl::authorize::need_of(path, &call.body)
            .ok_or_else(|| Reason::Denied.status(DENIED))?;
        if need == Need::Open {
            return self.execute(call, proof, None).await;
        }
        let mut has_changed = false;
        loop {
            let mut marked = None;
            if has_changed {
                let copy = marked.insert(Box::new(call.clone()));
                copy.parts.extensions.insert(RightsChanged);
            }
            let call = marked.as_deref().unwrap_or(call);
            let (token, foreign) = self.token_of(call);
            let credential = Credential::new(token.as_deref(), foreign);
            let identity = match &call.identity {
                Some(known) => known.clone()?,
                None => resolve(acls, call, credential).await?,
            };

            let rights = self.rights_for(call, acls, &identity);
            let entry = if rights.allows_everything() {
                AccessDecision::Whole
            } else {
                let state = self.store.state();
                let entry = acl::authorize::authorize(
                    need,
                    rights,
                    &call.body,
                    &state,
                    acls.settings().key_list,
                );
                entry.inspect_err(|status| {
                    metrics::counter!("causeway_acl_refused_total").increment(1);
                    tracing::debug!(
                        accessor = identity.accessor,
                        path,
                        why = status.message(),
                        "refused"
                    );
                })?
            };
            if let AccessDecision::Answer(message) = entry {
                self.audit_denied_txn(call, &message);
                return Ok(Attempt::Answer(acl::resolver::filter::answer(message)));
            }

            let itemized;
            let call = match entry {
                AccessDecision::Part(ReplyFilter::Txn) => {
                    match acl::authorize::txn::with_hidden_keys_optional(rights, &call.body) {
                        Some(body) => {
                            itemized = Call {
                                body,
                                ..call.clone()
                            };
                            &itemized
                        }
                        None => call,
                    }
                }
                AccessDecision::Part(ReplyFilter::Inventory) if !sees_catalog(rights) => {
                    itemized = Call {
                        body: authorize::itemized(&call.body)?,
                        ..call.clone()
                    };
                    &itemized
                }
                _ => call,
            };
            // A handler may filter early only if nothing is hidden from the caller.
            let mut unfiltered = None;
            if call.meta.filter.is_some() && !sees_catalog(rights) {
                unfiltered.insert(Box::new(call.clone())).meta.filter = None;
            }
            let call = unfiltered.as_deref().unwrap_or(call);

            let attempt = if call.method.kind == Kind::Read && is_long(call.method, &call.meta) {
                tokio::select! {
                    attempt = self.execute(call, proof, Some(&identity)) => attempt?,
                    // The token's rights changed: authorise the blocking query again.
                    () = acls.until_changed(credential, &identity) => {
                        has_changed = true;
                        continue;
                    }
                }
            } else {
                self.execute(call, proof, Some(&identity)).await?
            };

            let reply_filter = if let AccessDecision::Part(reply_filter) = entry {
                Some(reply_filter)
            } else {
                None
            };
            return Ok(match (attempt, reply_filter) {
                (attempt @ (Attempt::Retry | Attempt::InDoubt(_)), _) => attempt,
                (Attempt::Answer(response), _) if refusal(&response).is_some() => {
                    Attempt::Answer(response)
                }
                (Attempt::Answer(response), reply_filter) if call.method.kind == Kind::Stream => {
                    Attempt::Answer(acl::resolver::filter::follow(
                        response,
                        reply_filter,
                        identity.clone(),
                        (token, foreign),
                        acls,
                    ))
                }
                (Attempt::Answer(response), Some(reply_filter)) => Attempt::Answer(
                    acl::resolver::filter::filtered(response, reply_filter, rights).await?,
                ),
                (attempt, None) => attempt,
            });
        }
    }

    pub(super) async fn execute(
        &self,
        call: &Call,
        proof: Proof,
        identity: Option<&Identity>,
    ) -> Result<Attempt, Status> {
        if proof != Proof::None {
            match timeout_at(
                call.deadline,
                self.consensus.make_current(proof == Proof::Quorum),
            )
            .await
            {
                Ok(Ok(())) => {}
                Ok(Err(_)) => return Ok(Attempt::Retry),
                Err(_) => return Err(timed_out()),
            }
        }

        let long = proof != Proof::None && is_long(call.method, &call.meta);
        let response = tokio::select! {
            response = timeout_at(call.deadline, self.call_as_author(call, identity)) => response.map_err(|_| timed_out())??,
            // A deposed leader learns of no changes: retry the blocking query with the new one.
            () = self.consensus.deposed(), if long => return Ok(Attempt::Retry),
        };

        if long {
            let current = timeout_at(call.deadline, self.consensus.make_current(false)).await;
            if current.map_err(|_| timed_out())?.is_err() {
                return Ok(Attempt::Retry);
            }
        }
        Ok(classify(call, response, true))
    }
}

fn sees_catalog(rights: &Authorizer) -> bool {
    rights.can_read_all(access::Kind::Node) && rights.can_read_all(access::Kind::Service)
}

/// Resolves a call's token. A datacenter that executes its copy of a prepared query presents a
/// secret derived from the query's token.
async fn resolve(
    acls: &Acls,
    call: &Call,
    credential: Credential<'_>,
) -> Result<Arc<Identity>, Status> {
    if let (Credential::Derived(derived), Some(from)) = (&credential, &call.meta.from)
        && acl::authorize::executes_copy(call.method.path)
        && let Some(identity) = acls.lent(direct_caller(from), derived)
    {
        return Ok(identity);
    }
    acls.resolve(credential).await
}
