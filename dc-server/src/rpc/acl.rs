//! Service `Acl`. The router has authorised the caller ([`crate::access::acl::authorize`]).

use causeway_proto::access::{
    ANONYMOUS_SECRET, DENIED, DerivedToken, HIDDEN, NOT_FOUND, ResolvedToken,
};
use causeway_proto::acl::acl_server::Acl;
use causeway_proto::acl::item::Item as AclItem;
use causeway_proto::acl::{
    AnnounceReply, AnnounceRequest, AuthMethod, Bootstrap, BootstrapRequest, Change, DeleteReply,
    DeleteRequest, DescribeReply, DescribeRequest, GetRequest, Item, ItemReply, ItemsReply, Kind,
    ListRequest, LoginRequest, LogoutReply, LogoutRequest, MoveReply, MoveRequest, OwnRequest, Ref,
    ReplicationReply, ReplicationRequest, ResolveReply, ResolveRequest, SetRequest,
};
use causeway_proto::command::command::Command;
use causeway_proto::meta::Meta;
use causeway_proto::rejection::{Reason, acl_disabled};
use causeway_util::uuid::v4_from_bits;
use tonic::{Request, Response, Status};

use super::{Log, Service, call_id, not_the_primary, time_left};
use crate::access::acl::copies::copy_for_datacenter;
use crate::access::acl::primary::published;
use crate::access::acl::resolver::{delete_reset_file, now_ms, now_ns, read_reset_index};
use crate::access::acl::write::{ItemSeed, WriteError};
use crate::access::acl::{Acls, Credential, describe, write};
use crate::access::login;
use crate::access::login::LoginError;
use crate::access::login::config::Config;
use crate::access::neighbour::Neighbour;
use crate::store::{Topic, acl_reference};

fn refused(error: &WriteError) -> Status {
    Reason::Refused.status(error.to_string())
}

fn not_found() -> Status {
    Reason::Denied.status(NOT_FOUND)
}

impl<L: Log> Service<L> {
    fn acls(&self) -> Result<&Acls, Status> {
        self.acls.as_ref().ok_or_else(acl_disabled)
    }

    /// Where to forward a write: to the primary datacenter for global items; `None`: written here.
    fn meta_for_primary(
        &self,
        local: bool,
        handed_on: bool,
        meta: &Meta,
    ) -> Result<Option<Meta>, Status> {
        let Some(primary) = self.acls()?.primary() else {
            return Ok(None);
        };
        if local {
            return Ok(None);
        }
        self.check_token_reaches_primary(meta, &primary)?;
        if handed_on {
            return Err(not_the_primary(&self.datacenter, &primary));
        }
        Ok(Some(Meta {
            datacenter: Some(primary),
            hops: meta.hops + 1,
            ..meta.clone()
        }))
    }

    /// Validates what depends on the environment: whether an auth method may create global tokens,
    /// and whether its keys can be fetched.
    async fn check_method(&self, method: &AuthMethod) -> Result<(), Status> {
        let acls = self.acls()?;
        let refused =
            |reason: &str| Reason::Refused.status(format!("Invalid Auth Method: {reason}"));
        if method.token_locality == "global" && acls.primary().is_some() {
            return Err(refused(
                "TokenLocality 'global' can only be used in the primary datacenter",
            ));
        }
        let config = Config::of(method).map_err(|e| refused(&e.to_string()))?;
        acls.keys()
            .check(&config)
            .await
            .map_err(|error| refused(&error.to_string()))
    }

    /// Whether an item is a token that is valid only in this datacenter.
    fn is_local(&self, kind: Kind, id: &str) -> bool {
        let item = if kind == Kind::Token {
            self.store.state().acl(kind, id, "").0
        } else {
            None
        };
        matches!(item.and_then(|item| item.item), Some(AclItem::Token(token)) if token.local)
    }

    /// Adds the secret to a copied token, which has none, by asking the primary on behalf of the
    /// caller.
    async fn add_secret(&self, meta: &Meta, item: &mut Item) {
        let Some(AclItem::Token(token)) = &mut item.item else {
            return;
        };
        let (Some(acls), "") = (&self.acls, token.secret_id.as_str()) else {
            return;
        };
        let needs_primary = matches!(Credential::of(meta), Credential::Secret(_));
        let secret = if needs_primary {
            acls.secret_of(meta, &token.accessor_id).await
        } else {
            None
        };
        token.secret_id = secret.unwrap_or_else(|| HIDDEN.to_owned());
    }

    /// The policies and identities of the token that a request asks about.
    async fn permissions(
        &self,
        acls: &Acls,
        meta: &Meta,
        request: &Request<ResolveRequest>,
    ) -> Result<ResolveReply, Status> {
        let identity = match request.get_ref().derived.as_slice() {
            [] => acls.resolve(Credential::of(meta)).await?,
            derived => {
                let remote_caller = request
                    .extensions()
                    .get::<Neighbour>()
                    .ok_or_else(not_found)?;
                let derived = DerivedToken::from_bytes(derived).ok_or_else(not_found)?;
                acls.derived_for(&remote_caller.datacenter, &derived)
                    .ok_or_else(not_found)?
            }
        };
        if identity.local && meta.from.is_some() {
            return Err(not_found());
        }

        let expires_in_ms = if identity.expires_ms == 0 {
            0
        } else {
            identity.expires_ms.saturating_sub(now_ms()).max(1)
        };
        Ok(ResolveReply {
            expires_in_ms,
            ..describe(&self.store.state(), &identity, acls.settings().default)
        })
    }

    /// The written item from the store: after a retry, the one that the first attempt created.
    fn read_back(&self, item: &Item) -> Result<Response<ItemReply>, Status> {
        let target = acl_reference(item);
        let (item, _) = self.store.state().acl(target.kind(), &target.id, "");
        if item.is_none() {
            return Err(Reason::OutcomeUnknown.status("the entry was written and deleted again"));
        }
        Ok(Response::new(ItemReply { item }))
    }
}

/// A token as returned to its holder, with the secret that was presented. A datacenter that
/// presented a derived key does not learn the secret.
fn for_holder(mut item: Item, credential: Credential<'_>) -> Item {
    if let Some(AclItem::Token(token)) = &mut item.item {
        token.secret_id = match credential {
            Credential::Secret(secret) => secret.to_owned(),
            Credential::Anonymous => ANONYMOUS_SECRET.to_owned(),
            Credential::Derived(_) => String::new(),
        };
    }
    item
}

fn clear_global_secret(item: &mut Item) {
    if let Some(AclItem::Token(token)) = &mut item.item
        && !token.local
    {
        token.secret_id.clear();
    }
}

fn digest(text: &str) -> u128 {
    let digest = ring::digest::digest(&ring::digest::SHA256, text.as_bytes());
    digest
        .as_ref()
        .iter()
        .take(16)
        .fold(0, |all, byte| all << 8 | u128::from(*byte))
}

/// Accessor ID for a bootstrap with this idempotency key, so that a retry returns the same token.
/// Hashed: otherwise a call whose key is an existing token's accessor ID would return that token.
fn bootstrap_accessor(call: u128) -> u128 {
    digest(&format!("bootstrap {call}"))
}

/// Accessor ID for a login with this idempotency key. Includes the JWT, so that only its holder can
/// get the token.
fn login_accessor(call: u128, method: &str, jwt: &str) -> u128 {
    digest(&format!("login {call} {method} {jwt}"))
}

fn no_login(error: &LoginError) -> Status {
    match error {
        LoginError::NoMethod | LoginError::Nothing => Reason::Denied.status(error.to_string()),
        _ => Reason::Refused.status(error.to_string()),
    }
}

#[tonic::async_trait]
impl<L: Log> Acl for Service<L> {
    async fn bootstrap(
        &self,
        mut request: Request<BootstrapRequest>,
    ) -> Result<Response<ItemReply>, Status> {
        let acls = self.acls()?;
        if let Some(primary) = acls.primary() {
            return Err(Reason::Refused.status(format!(
                "the bootstrap is done in the primary datacenter {primary:?}"
            )));
        }

        let meta = Meta::read(request.metadata().as_ref());
        let call = call_id(&request);
        if meta.from.is_some() {
            return Err(not_found());
        }
        if acls.settings().initial_management.get().is_some()
            && self.store.state().acl_bootstrap() == 0
        {
            // The leader is about to create the configured token.
            return Err(Reason::Denied
                .status("Permission denied: ACL bootstrap no longer allowed (reset index: 0)"));
        }

        let reset_file = acls.settings().reset_file.as_deref();
        let reset_index = read_reset_index(reset_file).await;
        let accessor =
            v4_from_bits(call.map_or_else(|| (self.random)(), |call| bootstrap_accessor(call.id)));
        let secret = match std::mem::take(&mut request.get_mut().secret) {
            none if none.is_empty() => v4_from_bits((self.random)()),
            provided => {
                // The store checks whether it is in use: so an installer that runs again learns
                // first that the bootstrap was done.
                write::may_be_secret(&self.store.state(), &provided, true)
                    .map_err(|e| refused(&e))?;
                provided
            }
        };

        let token = write::management(
            accessor,
            secret,
            "Bootstrap Token (Global Management)",
            now_ns(),
        );
        let change = Change {
            bootstrap: Some(Bootstrap { reset_index }),
            set: vec![token.clone()],
            ..Change::default()
        };
        self.write(call, Command::Acl(change)).await.map_err(
            |status| match Reason::from_status(&status) {
                Reason::Refused => {
                    tracing::warn!(
                        reason = status.message(),
                        file = reset_file.map(|path| path.display().to_string()),
                        "refused an ACL bootstrap; for another one the file must have the reset \
                         index here, at the leader"
                    );
                    Reason::Denied.status(format!("Permission denied: {}", status.message()))
                }
                _ => status,
            },
        )?;
        delete_reset_file(reset_file).await;
        self.read_back(&token)
    }

    async fn set(&self, request: Request<SetRequest>) -> Result<Response<ItemReply>, Status> {
        let meta = Meta::read(request.metadata().as_ref());
        let call = call_id(&request);
        let request = request.into_inner();
        let item = request
            .item
            .clone()
            .ok_or_else(|| Reason::Invalid.status("an item is missing"))?;
        let target = acl_reference(&item);
        let local = match &item.item {
            Some(AclItem::Token(token)) if request.create => token.local,
            // These always belong to their own datacenter.
            Some(AclItem::AuthMethod(_) | AclItem::BindingRule(_)) => true,
            _ => self.is_local(target.kind(), &target.id),
        };
        if let Some(meta) = self.meta_for_primary(local, request.handed_on, &meta)? {
            let acls = self.acls()?;
            return acls
                .forward_set(
                    &meta,
                    SetRequest {
                        handed_on: true,
                        ..request
                    },
                )
                .await
                .map(Response::new);
        }

        let state = self.store.state();
        let id = v4_from_bits(call.map_or_else(|| (self.random)(), |call| call.id));
        let drawn = ItemSeed {
            id,
            secret: v4_from_bits((self.random)()),
            now_ns: now_ns(),
        };
        let again = self.is_retry(call);
        let item =
            write::prepare(&state, item, request.create, drawn, again).map_err(|e| refused(&e))?;
        drop(state);
        if let Some(AclItem::AuthMethod(method)) = &item.item {
            self.check_method(method).await?;
        }

        let change = Change {
            set: vec![item.clone()],
            ..Change::default()
        };
        self.write(call, Command::Acl(change)).await?;
        self.read_back(&item)
    }

    async fn delete(
        &self,
        request: Request<DeleteRequest>,
    ) -> Result<Response<DeleteReply>, Status> {
        let meta = Meta::read(request.metadata().as_ref());
        let call = call_id(&request);
        let request = request.into_inner();
        let target = request.r#ref.clone().unwrap_or_default();
        let caller = self.acls()?.resolve(Credential::of(&meta)).await?;
        write::may_delete(target.kind(), &target.id, &caller.accessor).map_err(|e| refused(&e))?;
        let local = matches!(target.kind(), Kind::AuthMethod | Kind::BindingRule)
            || self.is_local(target.kind(), &target.id);
        if let Some(meta) = self.meta_for_primary(local, request.handed_on, &meta)? {
            let acls = self.acls()?;
            return acls
                .forward_delete(
                    &meta,
                    DeleteRequest {
                        handed_on: true,
                        ..request
                    },
                )
                .await
                .map(Response::new);
        }
        self.write(
            call,
            Command::Acl(Change {
                delete: vec![target],
                ..Change::default()
            }),
        )
        .await?;
        Ok(Response::new(DeleteReply {}))
    }

    async fn get(&self, request: Request<GetRequest>) -> Result<Response<ItemReply>, Status> {
        let acls = self.acls()?;
        let GetRequest { id, name, .. } = request.get_ref();
        let kind = request.get_ref().kind();
        if name.is_empty() && id.len() != 36 && kind != Kind::AuthMethod {
            let what = match kind {
                Kind::Token => "token",
                Kind::Role => "role",
                Kind::BindingRule => "binding rule",
                _ => "policy",
            };
            let text = format!("failed acl {what} lookup: index error: UUID must be 36 characters");
            return Err(Reason::Refused.status(text));
        }

        let mut reply = self
            .read_part(&request, &[Topic::Acls], |state| {
                let (item, index) = state.acl(kind, id, name);
                (ItemReply { item }, index)
            })
            .await?;
        if let Some(item) = &mut reply.get_mut().item {
            let meta = Meta::read(request.metadata().as_ref());
            if !acls.shows_global_secrets(&self.store.state(), &meta) {
                clear_global_secret(item);
            }
            self.add_secret(&meta, item).await;
        }
        Ok(reply)
    }

    async fn own(&self, request: Request<OwnRequest>) -> Result<Response<ItemReply>, Status> {
        let acls = self.acls()?;
        let meta = Meta::read(request.metadata().as_ref());
        let credential = Credential::of(&meta);
        if meta.token.is_none() {
            return Err(not_found());
        }

        let state = self.store.state();
        let from_elsewhere = meta.from.is_some();
        if let Some(token) = acls.find(&state, credential) {
            if token.local && from_elsewhere {
                return Err(not_found());
            }
            let (item, index) = state.acl(Kind::Token, &token.accessor_id, "");
            return Ok(self.answer(index).response(ItemReply {
                item: item.map(|item| for_holder(item, credential)),
            }));
        }

        if from_elsewhere {
            return Err(not_found());
        }
        match acls.primary() {
            Some(primary) if credential.find(&state).is_none() => {
                let forwarded = Meta {
                    datacenter: Some(primary),
                    hops: meta.hops + 1,
                    ..meta.clone()
                };
                let reply = acls
                    .forward_own(&forwarded)
                    .await
                    .map_err(|_| not_found())?;
                let item = reply.item.map(|item| for_holder(item, credential));
                Ok(self.answer(1).response(ItemReply { item }))
            }
            Some(_) => Err(not_found()),
            None => Err(acls.unknown_token()),
        }
    }

    async fn list(&self, request: Request<ListRequest>) -> Result<Response<ItemsReply>, Status> {
        let acls = self.acls()?;
        let ListRequest {
            policy,
            role,
            copies,
            auth_method,
            derived,
            unless_same,
            ..
        } = request.get_ref();
        let meta = Meta::read(request.metadata().as_ref());
        let known = meta.min_index;
        let kind = request.get_ref().kind();
        let remote_caller = request.extensions().get::<Neighbour>();
        if let Some(remote_caller) = remote_caller
            && *copies
            && !*derived
        {
            return Err(Reason::Denied.status(format!(
                "{} sends no secrets of tokens to {to}: upgrade all servers of {to}",
                self.datacenter,
                to = remote_caller.datacenter,
            )));
        }

        // A local token does not end a replica's wait. The reply still has its index, for those who
        // compare the replica's with that of the tokens.
        let latest = std::sync::atomic::AtomicU64::new(0);
        let mut reply = self
            .read(&request, &[Topic::Acls], |state| {
                if *copies {
                    let index = state.acl_index(Kind::Unspecified);
                    if *unless_same && state.acl_shared_unchanged_since(known) {
                        latest.store(index, std::sync::atomic::Ordering::Relaxed);
                        let primary_record = state.acl_primary().map(|record| published(record));
                        return (
                            ItemsReply {
                                primary_record,
                                same: true,
                                ..ItemsReply::default()
                            },
                            known,
                        );
                    }
                    let mut items = [Kind::Policy, Kind::Role, Kind::Token]
                        .map(|kind| state.acls(kind).0)
                        .concat();
                    items.retain(
                        |item| !matches!(&item.item, Some(AclItem::Token(token)) if token.local),
                    );
                    let primary_record = state.acl_primary().map(|record| published(record));
                    if let Some(remote_caller) = remote_caller {
                        // An operator chose this datacenter as the next primary or as a standby, so it
                        // needs the secrets.
                        let next = acls.is_standby(&remote_caller.datacenter)
                            || primary_record.as_ref().is_some_and(|primary_record| {
                                primary_record
                                    .datacenter
                                    .eq_ignore_ascii_case(&remote_caller.datacenter)
                            });
                        for item in &mut items {
                            if let Some(AclItem::Token(token)) = &mut item.item {
                                *token = copy_for_datacenter(
                                    std::mem::take(token),
                                    &remote_caller.datacenter,
                                    next,
                                );
                            }
                        }
                    }
                    return (
                        ItemsReply {
                            items,
                            primary_record,
                            ..ItemsReply::default()
                        },
                        index,
                    );
                }
                let (mut items, index) = state.acls(kind);
                if remote_caller.is_some() {
                    // Lists for other datacenters never contain secrets.
                    for item in &mut items {
                        if let Some(AclItem::Token(token)) = &mut item.item {
                            token.secret_id.clear();
                        }
                    }
                }
                let names = |links: &[causeway_proto::acl::Link], id: &str| {
                    id.is_empty() || links.iter().any(|link| link.id == id)
                };
                let by = |method: &str| {
                    auth_method.is_empty() || method.eq_ignore_ascii_case(auth_method)
                };
                items.retain(|item| match &item.item {
                    Some(AclItem::Token(it)) => {
                        names(&it.policies, policy) && names(&it.roles, role) && by(&it.auth_method)
                    }
                    Some(AclItem::BindingRule(it)) => by(&it.auth_method),
                    Some(AclItem::Role(it)) => names(&it.policies, policy),
                    _ => true,
                });
                (
                    ItemsReply {
                        items,
                        ..ItemsReply::default()
                    },
                    index,
                )
            })
            .await?;
        if *copies {
            reply.get_mut().standbys = acls.settings().standbys.clone();
        }
        if reply.get_ref().same {
            return Ok(self
                .answer(latest.into_inner())
                .response(reply.into_inner()));
        }
        if remote_caller.is_none() && !acls.shows_global_secrets(&self.store.state(), &meta) {
            reply
                .get_mut()
                .items
                .iter_mut()
                .for_each(clear_global_secret);
        }
        Ok(reply)
    }

    async fn resolve(
        &self,
        request: Request<ResolveRequest>,
    ) -> Result<Response<ResolveReply>, Status> {
        let Some(acls) = &self.acls else {
            return Ok(Response::new(ResolveReply::default()));
        };
        let meta = Meta::read(request.metadata().as_ref());
        let known = request.get_ref().known_version;
        if meta.min_index == 0 || known == 0 {
            return self
                .permissions(acls, &meta, &request)
                .await
                .map(Response::new);
        }

        let wait = meta.wait_time(0.0);
        let wait = time_left(request.metadata().as_ref()).map_or(wait, |left| wait.min(left));
        let mut timeout = std::pin::pin!(tokio::time::sleep(wait));
        loop {
            let mut changes = match request.get_ref().derived.as_slice() {
                [] => acls.watch_token(Credential::of(&meta)),
                _ => self.store.watch(&[Topic::Acls]),
            };
            let reply = self.permissions(acls, &meta, &request).await?;
            if ResolvedToken::new(reply.clone()).version() != known {
                return Ok(Response::new(reply));
            }
            tokio::select! {
                () = changes.changed() => {}
                () = &mut timeout => break,
                () = self.stop.cancelled() => break,
            }
        }
        // The token has less time left than before the wait.
        let reply = self.permissions(acls, &meta, &request).await?;
        Ok(Response::new(reply))
    }

    async fn login(&self, request: Request<LoginRequest>) -> Result<Response<ItemReply>, Status> {
        let acls = self.acls()?;
        let call = call_id(&request);
        let LoginRequest {
            auth_method,
            bearer_token,
            meta,
        } = request.into_inner();
        let method = self.store.state().acl_method(&auth_method).cloned();
        let method = method
            .ok_or(LoginError::NoMethod)
            .map_err(|e| no_login(&e))?;
        let config = Config::of(&method).map_err(|e| no_login(&e.into()))?;
        let now = now_ns();
        let seconds = i64::try_from(now / 1_000_000_000).unwrap_or(i64::MAX);
        if method.token_locality == "global"
            && let Some(primary) = acls.primary()
        {
            // This datacenter was the primary when the method was created.
            let text = format!(
                "auth method {:?} makes tokens for all datacenters: log in at the primary, \
                 {primary}",
                method.name
            );
            return Err(Reason::Refused.status(text));
        }

        let claims = acls
            .keys()
            .login(&config, &bearer_token, seconds)
            .await
            .map_err(|e| no_login(&e))?;
        let state = self.store.state();
        let token = login::token(&state, &method, &config, &claims, &meta, &self.datacenter)
            .map_err(|e| no_login(&e))?;
        let accessor = call.map(|call| login_accessor(call.id, &method.name, &bearer_token));
        let id = v4_from_bits(accessor.unwrap_or_else(|| (self.random)()));
        let drawn = ItemSeed {
            id,
            secret: v4_from_bits((self.random)()),
            now_ns: now,
        };
        let token = write::prepare_login(&state, token, drawn).map_err(|e| refused(&e))?;
        drop(state);
        let item = Item {
            item: Some(AclItem::Token(token)),
        };
        self.write(
            call,
            Command::Acl(Change {
                set: vec![item.clone()],
                ..Change::default()
            }),
        )
        .await?;
        self.read_back(&item)
    }

    async fn logout(
        &self,
        request: Request<LogoutRequest>,
    ) -> Result<Response<LogoutReply>, Status> {
        let acls = self.acls()?;
        let meta = Meta::read(request.metadata().as_ref());
        let call = call_id(&request);
        let request = request.into_inner();
        let credential = Credential::of(&meta);
        if meta.token.is_none() {
            return Err(not_found());
        }

        let from_elsewhere = meta.from.is_some();
        let state = self.store.state();
        let Some(token) = acls
            .find(&state, credential)
            .filter(|token| !(token.local && from_elsewhere))
        else {
            return match acls.primary() {
                Some(primary) if !from_elsewhere && credential.find(&state).is_none() => {
                    let meta = Meta {
                        datacenter: Some(primary),
                        hops: meta.hops + 1,
                        ..meta.clone()
                    };
                    acls.forward_logout(&meta, request).await.map(Response::new)
                }
                // A retry: the token is already deleted.
                _ if self.is_retry(call) => Ok(Response::new(LogoutReply {})),
                _ => Err(not_found()),
            };
        };
        if !write::may_log_out(token, request.any) {
            return Err(Reason::Denied.status(DENIED));
        }
        if let Some(meta) = self.meta_for_primary(token.local, from_elsewhere, &meta)? {
            return acls.forward_logout(&meta, request).await.map(Response::new);
        }

        let target = Ref {
            kind: Kind::Token.into(),
            id: token.accessor_id.clone(),
        };
        drop(state);
        self.write(
            call,
            Command::Acl(Change {
                delete: vec![target],
                ..Change::default()
            }),
        )
        .await?;
        Ok(Response::new(LogoutReply {}))
    }

    async fn move_primary(
        &self,
        request: Request<MoveRequest>,
    ) -> Result<Response<MoveReply>, Status> {
        Box::pin(self.promote(request)).await.map(Response::new)
    }

    async fn announce_primary(
        &self,
        request: Request<AnnounceRequest>,
    ) -> Result<Response<AnnounceReply>, Status> {
        Box::pin(self.receive_announcement(request)).await?;
        Ok(Response::new(AnnounceReply {}))
    }

    async fn describe_primary(
        &self,
        request: Request<DescribeRequest>,
    ) -> Result<Response<DescribeReply>, Status> {
        let reply = Box::pin(self.describe(&request)).await?;
        Ok(self.answer(1).response(reply))
    }

    async fn replication(
        &self,
        request: Request<ReplicationRequest>,
    ) -> Result<Response<ReplicationReply>, Status> {
        let ReplicationRequest { standing, baseline } = *request.get_ref();
        if !standing {
            return Ok(self.answer(1).response(self.acls()?.replication()));
        }
        let primary = self.primary()?;
        let caller = request.extensions().get::<Neighbour>();
        let caller = caller.map(|caller| caller.datacenter.as_str());
        let asker = if baseline { caller } else { None };
        let mut standing = primary.standing(asker.is_some());
        // The command for a handover runs in the old primary. Others learn nothing of third parties.
        if primary
            .record()
            .former
            .iter()
            .any(|name| Some(name.as_str()) == caller)
        {
            standing.announcements = primary.announcements();
        }
        standing.primary_record = standing
            .primary_record
            .map(|record| crate::primary::record::without_token(record, asker));
        Ok(self.answer(1).response(ReplicationReply {
            standing: Some(standing),
            ..self
                .acls
                .as_ref()
                .map(Acls::replication)
                .unwrap_or_default()
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bootstrap_of_a_tokens_name_does_not_give_that_token() {
        let accessor = 0x1234_5678_9abc_4def_8123_4567_89ab_cdef;
        assert_ne!(
            v4_from_bits(bootstrap_accessor(accessor)),
            v4_from_bits(accessor)
        );
        assert_eq!(
            bootstrap_accessor(accessor),
            bootstrap_accessor(accessor),
            "the same call again gives the same"
        );
    }
}
