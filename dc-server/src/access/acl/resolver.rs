//! Resolves and caches tokens, and forwards changes of access control to the primary datacenter.
#![allow(
    clippy::disallowed_methods,
    reason = "this file reads the clock, and follows the streams of answers"
)]

pub(crate) mod filter;
mod lease;
mod replication;

use std::collections::{BTreeSet, HashMap};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use causeway_proto::access::{
    ANONYMOUS, Authorizer, DerivedToken, GLOBAL_MANAGEMENT_ID, NOT_FOUND, Ruleset, TokenKind,
};
use causeway_proto::acl::acl_client::AclClient;
use causeway_proto::acl::item::Item as AclItem;
use causeway_proto::acl::{
    Change, DeleteReply, DeleteRequest, GetRequest, ItemReply, Kind, LogoutReply, LogoutRequest,
    OwnRequest, ResolveRequest, SetRequest, Token,
};
use causeway_proto::channel::{Channel, Request};
use causeway_proto::meta::{Consistency, Meta};
use causeway_proto::rejection::{Reason, acl_not_bootstrapped};
use causeway_util::clock::since_epoch;
use lru::LruCache;
use parking_lot::{Mutex, RwLock};
use tokio::sync::Semaphore;
use tokio::time::Instant;
use tonic::Status;

use super::clock::Clock;
use super::{Credential, DownPolicy, Identity, Settings, identify, identify_remote, primary};
use crate::access::login::remote_keys::Keys;
use crate::continuity::write_header;
use crate::gateways::Gateways;
use crate::gateways::client::client;
use crate::store::credentials::{ConfiguredSecret, FIRST_TOKEN};
use crate::store::history::Progress;
use crate::store::{State, Store, Topic, Watch};

/// Upper bound on the cached identities, for each cache.
const MAX_IDENTITIES: usize = 4096;
/// How long a token unknown to the primary is cached.
const UNKNOWN_TOKEN_TTL: Duration = Duration::from_secs(1);
/// How often the primary is asked again about a token whose copy has not arrived. If the token is
/// deleted before that, replication never shows the deletion.
const TOKEN_RECHECK_INTERVAL: Duration = Duration::from_secs(2);
/// Timeout for a lookup at the primary.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout for a write that is forwarded to the primary.
const FORWARD_TIMEOUT: Duration = Duration::from_secs(9);
/// Interval at which the leader creates missing items and deletes expired ones.
const MAINTENANCE_INTERVAL: Duration = Duration::from_millis(500);
/// Concurrent lookups at the primary.
const MAX_LOOKUPS: usize = 64;
/// Upper bound on the datacenters for which derived keys are cached: those without copies of
/// tokens.
const MAX_DATACENTERS: usize = 16;

/// Unix time in nanoseconds.
pub(crate) fn now_ns() -> u64 {
    let since = since_epoch(SystemTime::now());
    u64::try_from(since.as_nanos()).unwrap_or(u64::MAX)
}

/// Unix time in milliseconds.
pub(crate) fn now_ms() -> u64 {
    now_ns() / 1_000_000
}

/// Reads the index that permits another bootstrap; 0: none.
pub(crate) async fn read_reset_index(file: Option<&Path>) -> u64 {
    let Some(file) = file else { return 0 };
    let text = tokio::fs::read_to_string(file).await.unwrap_or_default();
    text.trim().parse().unwrap_or(0)
}

/// Deletes that file after its use.
pub(crate) async fn delete_reset_file(file: Option<&Path>) {
    if let Some(file) = file
        && let Err(error) = tokio::fs::remove_file(file).await
        && error.kind() != std::io::ErrorKind::NotFound
    {
        tracing::warn!(%error, file = %file.display(), "cannot delete the bootstrap reset file; it has no effect any more");
    }
}

/// The primary's answer about a token.
struct PrimaryAnswer {
    /// `None`: the token does not exist.
    identity: Option<Arc<Identity>>,
    at: Instant,
    /// Index of our own tables at that time. A copy of this token may have come or gone since.
    index: u64,
    /// When the primary was last asked, with or without success.
    asked_at: Instant,
}

struct Inner {
    clock: Mutex<Clock>,
    settings: Settings,
    datacenter: String,
    /// The configured primary datacenter; `None`: this one.
    configured: Option<String>,
    store: Arc<Store>,
    gateways: Gateways,
    /// Identities by accessor ID, with the table index from which they were computed.
    own: RwLock<HashMap<String, (u64, Arc<Identity>)>>,
    /// The primary's answers by derived key.
    primary_answers: Mutex<LruCache<DerivedToken, PrimaryAnswer>>,
    /// Keys derived for other datacenters, by datacenter.
    derived: Mutex<HashMap<String, Accessors>>,
    /// Keys derived for the failover of copied prepared queries, by datacenter.
    lent: Mutex<HashMap<String, Accessors>>,
    leases: lease::Leases,
    lookup_slots: Semaphore,
    copied: Mutex<ReplicationStatus>,
    /// Cached keys of auth methods.
    keys: Keys,
}

/// Table index, and accessor IDs by the keys derived at that index.
type Accessors = (u64, HashMap<DerivedToken, String>);

/// State of the replication from the primary, on the leader.
#[derive(Debug, Clone, Default)]
struct ReplicationStatus {
    index: u64,
    equal: Option<Instant>,
    success_ms: u64,
    error_ms: u64,
    error: String,
    /// Whether the primary refused our token.
    refused: bool,
    /// The standbys that the primary has named.
    standbys: Vec<String>,
}

/// Access control of a server; clones share its caches.
///
/// Every server resolves tokens with it: from its store first, and otherwise at the primary. An
/// identity from the store is cached for one index of the ACL tables, so a revocation applies with
/// its log entry. The leader also runs [`Self::copy`] and [`Self::maintain`].
#[derive(Clone)]
pub struct Acls(Arc<Inner>);

impl std::fmt::Debug for Acls {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Acls")
            .field("primary", &self.primary())
            .finish_non_exhaustive()
    }
}

fn not_found() -> Status {
    Reason::Denied.status(NOT_FOUND)
}

impl Acls {
    /// `configured`: the primary datacenter in the configuration, if that is another one.
    pub fn new(
        settings: Settings,
        datacenter: String,
        configured: Option<String>,
        store: Arc<Store>,
        gateways: Gateways,
    ) -> Self {
        Self(Arc::new(Inner {
            clock: Mutex::default(),
            keys: Keys::new(settings.proxy.clone()),
            settings,
            datacenter,
            configured,
            store,
            gateways,
            own: RwLock::default(),
            primary_answers: Mutex::new(LruCache::unbounded()),
            derived: Mutex::default(),
            lent: Mutex::default(),
            leases: Mutex::default(),
            lookup_slots: Semaphore::new(MAX_LOOKUPS),
            copied: Mutex::default(),
        }))
    }

    /// Cached keys of auth methods.
    pub(crate) fn keys(&self) -> &Keys {
        &self.0.keys
    }

    pub fn settings(&self) -> &Settings {
        &self.0.settings
    }

    /// Whether a datacenter's replicas of tokens have their secrets.
    pub(crate) fn is_standby(&self, datacenter: &str) -> bool {
        self.0
            .settings
            .standbys
            .iter()
            .any(|name| name.eq_ignore_ascii_case(datacenter))
    }

    /// The datacenters that could replace the primary. A secondary that is none of them learns them
    /// by replication, so only its leader knows them.
    pub(crate) fn known_standbys(&self) -> BTreeSet<String> {
        let named_by_primary = self.0.copied.lock().standbys.clone();
        let all = self.0.settings.standbys.iter().chain(&named_by_primary);
        all.map(|name| name.to_lowercase()).collect()
    }

    /// The secrets in this server's configuration, named as `federation create` names their tokens.
    pub(crate) fn configured_secrets(&self) -> Vec<ConfiguredSecret> {
        let Inner {
            settings,
            datacenter,
            ..
        } = &*self.0;
        let named = |name: &str, secret: &str| ConfiguredSecret {
            name: name.to_owned(),
            secret: secret.to_owned(),
        };
        let first = settings
            .initial_management
            .get()
            .map(|secret| named(FIRST_TOKEN, &secret.0));
        let initial = settings.initial_tokens.load();
        let initial = initial
            .iter()
            // That secret is public, so no rotation or restore concerns it.
            .filter(|token| token.secret.0 != causeway_proto::access::ANONYMOUS_SECRET)
            .map(|token| named(&token.name, &token.secret.0));
        let own = [
            (TokenKind::Agent, "servers"),
            (TokenKind::Replication, "replication"),
        ]
        .into_iter()
        .filter_map(|(kind, role)| {
            Some(named(
                &format!("{datacenter}-{role}"),
                &settings.tokens.get(kind)?,
            ))
        });
        first.into_iter().chain(initial).chain(own).collect()
    }

    /// The primary datacenter, if that is another one.
    pub fn primary(&self) -> Option<String> {
        self.primary_of(&self.0.store.state())
    }

    /// Whether a datacenter is the primary, by its record or by our configuration. Replication of
    /// config entries follows the latter after a move by release 0.2.0, but not after a promotion.
    pub(crate) fn is_primary(&self, datacenter: &str) -> bool {
        let state = self.0.store.state();
        (state.promoted().is_none() && self.0.configured.as_deref() == Some(datacenter))
            || self.primary_of(&state).as_deref() == Some(datacenter)
    }

    /// Whether a secret belongs to a token that is valid only in this datacenter.
    pub(super) fn is_local(&self, secret: &str) -> bool {
        self.0
            .store
            .state()
            .acl_by_secret(secret)
            .is_some_and(|token| token.local)
    }

    /// The primary datacenter according to this state, if that is another one.
    pub(crate) fn primary_of(&self, state: &State) -> Option<String> {
        let inner = &*self.0;
        primary::primary(
            state.acl_primary().map(AsRef::as_ref),
            inner.configured.as_deref(),
            &inner.datacenter,
        )
    }

    /// Prepares a change for the log. Refuses changes to global items unless this datacenter is
    /// still the primary.
    pub(crate) fn with_term(&self, change: Change) -> Result<Change, Status> {
        let state = self.0.store.state();
        if !change.copied
            && change.primary_record.is_none()
            && let Some(primary) = self.primary_of(&state)
            && state.acl_is_for_all(&change)
        {
            return Err(
                Reason::Refused.status(format!("{primary} is the primary datacenter now; retry"))
            );
        }
        Ok(Change {
            term: state.primary_term(),
            ..change
        })
    }

    /// The identity of a token in this server's store; `None`: unknown or expired.
    pub fn local_identity(&self, credential: Credential<'_>) -> Option<Arc<Identity>> {
        let state = self.0.store.state();
        self.identity(&state, self.find(&state, credential)?)
    }

    /// The token for a credential, if this state has it and it has not expired.
    pub(crate) fn find<'a>(
        &self,
        state: &'a State,
        credential: Credential<'_>,
    ) -> Option<&'a Arc<Token>> {
        let token = credential.find(state)?;
        if self.clock(state).has_expired(token) {
            return None;
        }
        Some(token)
    }

    /// Whether a caller may see the secrets of global tokens that this datacenter stores. A standby
    /// has them for an emergency, and shows them only to those who could read them in the primary.
    pub(crate) fn shows_global_secrets(&self, state: &State, meta: &Meta) -> bool {
        let Some(primary) = self.primary_of(state) else {
            return true;
        };
        let caller = self
            .find(state, Credential::of(meta))
            .filter(|token| !token.local && meta.from.is_none());
        let there =
            caller.and_then(|token| identify(state, token, &primary, self.0.settings.default).ok());
        there.is_some_and(|identity| {
            identity
                .authorizer
                .acl(causeway_proto::access::Access::Write)
        })
    }

    fn clock(&self, state: &State) -> parking_lot::MutexGuard<'_, Clock> {
        let mut clock = self.0.clock.lock();
        clock.observe(now_ms(), std::time::Instant::now(), state.index());
        clock
    }

    fn identity(&self, state: &State, token: &Token) -> Option<Arc<Identity>> {
        let inner = &*self.0;
        let index = state.acl_index(Kind::Unspecified);
        let cache = inner.own.read();
        if let Some((at, identity)) = cache.get(&token.accessor_id)
            && *at == index
        {
            return Some(identity.clone());
        }
        drop(cache);
        let identity = identify(state, token, &inner.datacenter, inner.settings.default)
            .inspect_err(|error| tracing::error!(accessor = token.accessor_id, %error, "cannot parse the rules of a token; refusing the token"))
            .ok()?;
        let identity = Arc::new(identity);
        let mut cache = inner.own.write();
        if cache.len() >= MAX_IDENTITIES {
            cache.clear();
        }
        cache.insert(token.accessor_id.clone(), (index, identity.clone()));
        Some(identity)
    }

    /// Whether a secret belongs to a token that is valid here. `true` also if that cannot be found
    /// out now.
    pub(super) async fn may_be_valid(&self, secret: &str) -> bool {
        let began = Instant::now();
        match self.resolve(Credential::Secret(secret)).await {
            Err(status) if Reason::from_status(&status) == Reason::Denied => {}
            _ => return true,
        }
        let key = DerivedToken::new(secret, &self.0.datacenter);
        let is_unknown = |answer: &PrimaryAnswer| {
            answer.identity.is_none() && answer.at + UNKNOWN_TOKEN_TTL > began
        };
        self.primary().is_some()
            && !self
                .0
                .primary_answers
                .lock()
                .peek(&key)
                .is_some_and(is_unknown)
    }

    /// Resolves a credential. An unknown token is refused, whatever the reason that it cannot be
    /// resolved.
    pub async fn resolve(&self, credential: Credential<'_>) -> Result<Arc<Identity>, Status> {
        if let Some(identity) = self.local_identity(credential) {
            return Ok(identity);
        }
        // It exists, but has expired.
        if credential.find(&self.0.store.state()).is_some() {
            return Err(not_found());
        }
        let derived = match credential {
            Credential::Anonymous => return Ok(self.anonymous()),
            Credential::Secret(secret) => DerivedToken::new(secret, &self.0.datacenter),
            Credential::Derived(derived) => derived,
        };
        match self.primary() {
            Some(primary) => self.resolve_at_primary(&primary, credential, derived).await,
            None if self.awaits_first_token() => {
                let _ = tokio::time::timeout(LOOKUP_TIMEOUT, self.first_token()).await;
                self.local_identity(credential)
                    .ok_or_else(|| self.unknown_token())
            }
            None => Err(self.unknown_token()),
        }
    }

    /// Whether the leader is about to create the first token, which the configuration sets, and
    /// others with it. It creates them together with the built-in policies: if those exist without
    /// the token, the leader's configuration does not set it.
    fn awaits_first_token(&self) -> bool {
        let state = self.0.store.state();
        let has_begun =
            state.acl_bootstrap() != 0 || state.acl_policy(GLOBAL_MANAGEMENT_ID).is_some();
        !has_begun && self.0.settings.initial_management.get().is_some()
    }

    /// Waits until the leader has created that token.
    async fn first_token(&self) {
        loop {
            let mut changes = self.0.store.watch(&[Topic::Acls]);
            if !self.awaits_first_token() {
                return;
            }
            changes.changed().await;
        }
    }

    /// The refusal of a token that this primary does not know. Before the bootstrap, it says so,
    /// unless the leader does that itself.
    pub(crate) fn unknown_token(&self) -> Status {
        if self.awaits_first_token() {
            let text =
                "the leader has not created the token acl.tokens.initial_management yet; retry";
            return Reason::NoLeader.status(text);
        }
        if self.0.store.state().acl_bootstrap() == 0 {
            acl_not_bootstrapped()
        } else {
            not_found()
        }
    }

    /// Resolves a key that another datacenter derived from a secret, since it has no copy of the
    /// token.
    pub(crate) fn derived_for(
        &self,
        datacenter: &str,
        derived: &DerivedToken,
    ) -> Option<Arc<Identity>> {
        self.find_derived(&self.0.derived, datacenter, derived, |token| {
            let secret = Some(token.secret_id.as_str()).filter(|secret| !secret.is_empty())?;
            Some(DerivedToken::new(secret, datacenter))
        })
    }

    /// Resolves the key that the datacenter `to` presents when it executes its copy of a prepared
    /// query here.
    pub(crate) fn lent(&self, to: &str, credential: &DerivedToken) -> Option<Arc<Identity>> {
        let own = &self.0.datacenter;
        self.find_derived(&self.0.lent, to, credential, |token| {
            let derived = match token.secret_id.as_str() {
                "" => DerivedToken::from_bytes(&token.derived)?,
                secret => DerivedToken::new(secret, own),
            };
            // The gateway there derives a key from it again, as from any token.
            Some(DerivedToken::new(
                &derived.for_prepared_queries_of(to).to_text(),
                own,
            ))
        })
    }

    /// Finds the global token for which `derive` returns this key. `all`: cache of the derived
    /// keys, by datacenter.
    fn find_derived(
        &self,
        all: &Mutex<HashMap<String, Accessors>>,
        datacenter: &str,
        credential: &DerivedToken,
        derive: impl Fn(&Token) -> Option<DerivedToken>,
    ) -> Option<Arc<Identity>> {
        let state = self.0.store.state();
        let index = state.acl_index(Kind::Unspecified);
        let accessor = {
            let mut all = all.lock();
            if all
                .get(datacenter)
                .is_none_or(|(cached_at, _)| !state.acl_shared_unchanged_since(*cached_at))
            {
                if all.len() >= MAX_DATACENTERS {
                    all.clear();
                }
                let tokens = state.acl_tokens().filter(|token| !token.local);
                let found =
                    tokens.filter_map(|token| Some((derive(token)?, token.accessor_id.clone())));
                all.insert(datacenter.to_owned(), (index, found.collect()));
            }
            all.get(datacenter)?.1.get(credential)?.clone()
        };
        let token = state.acl_token(&accessor)?;
        self.identity(&state, token)
            .filter(|identity| !is_expired(identity))
    }

    /// The identity of anonymous callers if there is no anonymous token yet.
    fn anonymous(&self) -> Arc<Identity> {
        let authorizer = Arc::new(
            Authorizer::new(&Ruleset::default(), self.0.settings.default).with_accessor(ANONYMOUS),
        );
        Arc::new(Identity {
            accessor: ANONYMOUS.to_owned(),
            local: false,
            expires_ms: 0,
            deadline: None,
            authorizer,
            replicator: None,
            primary_reply: None,
        })
    }

    /// Resolves a token at the primary, or from its cached answer.
    async fn resolve_at_primary(
        &self,
        primary: &str,
        credential: Credential<'_>,
        key: DerivedToken,
    ) -> Result<Arc<Identity>, Status> {
        let inner = &*self.0;
        let (index, copies) = {
            let state = inner.store.state();
            // Only the primary creates this policy, so its presence shows that the tables are
            // copied.
            (
                state.acl_index(Kind::Unspecified),
                state.acl_policy(GLOBAL_MANAGEMENT_ID).is_some(),
            )
        };
        let mut before = None;
        let mut unexpired = None;
        if let Some(answer) = inner.primary_answers.lock().peek_mut(&key) {
            let holds = if answer.identity.is_some() {
                inner.settings.ttl
            } else {
                UNKNOWN_TOKEN_TTL
            };
            let same = answer.index == index;
            if answer.at.elapsed() < holds && (same || answer.identity.is_none()) {
                let identity = answer.identity.clone().filter(|cached| !is_expired(cached));
                let identity = identity.ok_or_else(not_found)?;
                if !copies || answer.asked_at.elapsed() < TOKEN_RECHECK_INTERVAL {
                    return Ok(identity);
                }
                // Only this request waits for the primary, and a failure does not shorten the TTL.
                answer.asked_at = Instant::now();
                unexpired = Some(identity);
            }
            // Otherwise the token's copy has come and gone since: it was deleted, so the cached
            // identity must not be used.
            if same || !copies {
                before = answer.identity.clone();
            }
        }

        let fall_back = |reason: &Status| {
            // The token may have expired while the primary was asked.
            let valid = unexpired.filter(|identity| !is_expired(identity));
            valid.map_or_else(|| self.without_primary(before, reason), Ok)
        };
        let Ok(_one) = inner.lookup_slots.try_acquire() else {
            return fall_back(
                &Reason::Overloaded.status("too many token lookups in the primary datacenter"),
            );
        };
        let (token, request) = match credential {
            Credential::Secret(secret) => (secret.to_owned(), ResolveRequest::default()),
            // An older release looks up the call's token, and will not find this one.
            _ => (
                key.to_text(),
                ResolveRequest {
                    derived: key.as_bytes().to_vec(),
                    ..ResolveRequest::default()
                },
            ),
        };
        let meta = Meta {
            datacenter: Some(primary.to_owned()),
            token: Some(token),
            hops: 1,
            ..Meta::default()
        };
        let gateways = self.lookup_gateways();
        match gateways
            .call(&meta, LOOKUP_TIMEOUT, request, client!(AclClient::resolve))
            .await
        {
            Ok(reply) => {
                let reply = reply.into_inner();
                let identity = identify_remote(
                    reply.clone(),
                    (now_ms(), Instant::now()),
                    &inner.datacenter,
                    inner.settings.default,
                );
                let identity = match identity {
                    Ok(identity) if reply.enabled => Some(Arc::new(identity)),
                    _ => None,
                };
                self.cache(key, index, identity.clone());
                identity.ok_or_else(not_found)
            }
            Err(status) if Reason::from_status(&status) == Reason::Denied => {
                self.cache(key, index, None);
                Err(not_found())
            }
            Err(status) => fall_back(&status),
        }
    }

    /// The result while the primary is unreachable: only cached identities may continue.
    fn without_primary(
        &self,
        before: Option<Arc<Identity>>,
        reason: &Status,
    ) -> Result<Arc<Identity>, Status> {
        let known = before
            .filter(|identity| !is_expired(identity) && self.0.settings.down == DownPolicy::Extend);
        tracing::debug!(
            error = reason.message(),
            known = known.is_some(),
            "cannot look up a token in the primary datacenter"
        );
        known.ok_or_else(not_found)
    }

    fn cache(&self, key: DerivedToken, index: u64, identity: Option<Arc<Identity>>) {
        let mut answers = self.0.primary_answers.lock();
        if answers.len() >= MAX_IDENTITIES {
            answers.retain(|_, answer| answer.identity.is_some());
        }
        if answers.len() >= MAX_IDENTITIES && !answers.contains(&key) {
            // Unknown tokens never evict known ones.
            if identity.is_none() {
                return;
            }
            answers.pop_lru();
        }
        answers.put(
            key,
            PrimaryAnswer {
                identity,
                at: Instant::now(),
                asked_at: Instant::now(),
                index,
            },
        );
    }

    /// The gateways for questions about tokens. They carry the replica's term and position, because a
    /// primary that has gone back would vouch for revoked tokens. The primary does not check those
    /// for a stale read, so no question may be one.
    fn lookup_gateways(&self) -> Gateways {
        let state = self.0.store.state();
        let primary = self.primary_of(&state).unwrap_or_default();
        let progress = state.progress(Progress::ACLS, &primary, Some(state.primary_term()));
        self.0.gateways.with(move |channel| {
            let progress = progress.clone();
            Channel::from_fn(move |mut request: Request| {
                write_header(request.headers_mut(), &progress);
                let channel = channel.clone();
                async move { channel.call(request).await }
            })
        })
    }

    /// The gateways, wrapped to remove tokens that are valid only in this datacenter.
    fn client_gateways(&self) -> Gateways {
        let acls = self.clone();
        self.0
            .gateways
            .with(move |channel| acls.for_clients(channel))
    }

    /// Forwards a write to the primary.
    pub(crate) async fn forward_set(
        &self,
        meta: &Meta,
        request: SetRequest,
    ) -> Result<ItemReply, Status> {
        let gateways = self.client_gateways();
        gateways
            .call(meta, FORWARD_TIMEOUT, request, client!(AclClient::set))
            .await
            .map(tonic::Response::into_inner)
    }

    /// Forwards a deletion to the primary.
    pub(crate) async fn forward_delete(
        &self,
        meta: &Meta,
        request: DeleteRequest,
    ) -> Result<DeleteReply, Status> {
        let gateways = self.client_gateways();
        gateways
            .call(meta, FORWARD_TIMEOUT, request, client!(AclClient::delete))
            .await
            .map(tonic::Response::into_inner)
    }

    /// Forwards a logout to the primary.
    pub(crate) async fn forward_logout(
        &self,
        meta: &Meta,
        request: LogoutRequest,
    ) -> Result<LogoutReply, Status> {
        let gateways = self.client_gateways();
        gateways
            .call(meta, FORWARD_TIMEOUT, request, client!(AclClient::logout))
            .await
            .map(tonic::Response::into_inner)
    }

    /// Asks the primary for the secret of a token that was copied without it; `None`: unavailable.
    pub(crate) async fn secret_of(&self, meta: &Meta, accessor: &str) -> Option<String> {
        let meta = Meta {
            datacenter: Some(self.primary()?),
            token: meta.token.clone(),
            hops: meta.hops + 1,
            ..Meta::default()
        };
        let request = GetRequest {
            kind: Kind::Token.into(),
            id: accessor.to_owned(),
            name: String::new(),
        };
        let gateways = self.client_gateways();
        let reply = gateways
            .call(&meta, LOOKUP_TIMEOUT, request, client!(AclClient::get))
            .await
            .ok()?
            .into_inner();
        match reply.item?.item? {
            AclItem::Token(token) => Some(token.secret_id),
            _ => None,
        }
    }

    /// Asks the primary for the call's own token.
    pub(crate) async fn forward_own(&self, meta: &Meta) -> Result<ItemReply, Status> {
        let meta = Meta {
            consistency: Consistency::Default,
            ..meta.clone()
        };
        let gateways = self.lookup_gateways();
        gateways
            .call(
                &meta,
                FORWARD_TIMEOUT,
                OwnRequest {},
                client!(AclClient::own),
            )
            .await
            .map(tonic::Response::into_inner)
    }

    /// Watches everything on which the permissions of a token depend. Resolve it afterwards.
    pub(crate) fn watch_token(&self, credential: Credential<'_>) -> Watch {
        let store = &self.0.store;
        match credential.find(&store.state()) {
            Some(token) => store.watch(&[
                Topic::Token(token.accessor_id.as_str().into()),
                Topic::Grants,
            ]),
            None => store.watch(&[Topic::Acls]),
        }
    }

    /// Completes when a token's identity or rights have changed.
    pub async fn until_changed(&self, credential: Credential<'_>, was: &Arc<Identity>) {
        loop {
            let mut changes = self.watch_token(credential);
            // Boxed, since the waiting takes far less room.
            match Box::pin(self.resolve(credential)).await {
                Ok(now) if Arc::ptr_eq(&now, was) || now.is(was) => {}
                _ => return,
            }
            let mut wait = Duration::from_secs(3600);
            if was.expires_ms > 0 {
                wait = wait.min(Duration::from_millis(
                    was.expires_ms.saturating_sub(now_ms()) + 1,
                ));
            }
            if self.local_identity(credential).is_none() {
                let ttl = self.0.settings.ttl.min(TOKEN_RECHECK_INTERVAL);
                wait = wait.min(ttl.max(UNKNOWN_TOKEN_TTL));
            }
            let _ = tokio::time::timeout(wait, changes.changed()).await;
        }
    }
}

/// Whether a token that the primary has vouched for has expired, by either clock.
pub(crate) fn is_expired(identity: &Identity) -> bool {
    (1..=now_ms()).contains(&identity.expires_ms)
        || identity.deadline.is_some_and(|at| at <= Instant::now())
}

#[cfg(test)]
mod tests;
