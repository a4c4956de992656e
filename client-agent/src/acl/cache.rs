//! Resolves tokens at the servers and caches their rights.
#![allow(clippy::disallowed_methods, reason = "this file reads the clock")]

mod watch;

use std::sync::Arc;
use std::time::{Duration, Instant};

use causeway_proto::access::{ResolvedToken, TokenKind, Tokens};
use causeway_proto::acl::acl_client::AclClient;
use causeway_proto::acl::{ReplicationRequest, ResolveReply, ResolveRequest};
use causeway_proto::channel::Channel;
use causeway_proto::meta::{Consistency, Meta};
use causeway_proto::rejection::{Reason, is_acl_not_bootstrapped};
use lru::LruCache;
use parking_lot::{Mutex, MutexGuard};
use ring::digest::{SHA256, digest};
use tonic::Status;

use super::{AclError, DownPolicy, Permissions, Settings, TokenIdentity, recovery};

/// Maximum number of cached tokens.
const MAX_TOKENS: usize = 4096;
/// How long an unknown token is cached.
const UNKNOWN_TTL: Duration = Duration::from_millis(250);
/// Minimum interval between checks of a token that a blocking query uses.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// Timeout of the servers.
const SERVER_TIMEOUT: Duration = Duration::from_secs(5);

/// Cache key of a secret: its digest, so that secrets are not stored.
fn key(secret: Option<&str>) -> [u8; 32] {
    let mut key = [0; 32];
    key.copy_from_slice(digest(&SHA256, secret.unwrap_or_default().as_bytes()).as_ref());
    key
}

/// A valid token.
#[derive(Clone)]
struct Known {
    /// Its permissions in this datacenter.
    identity: Arc<TokenIdentity>,
    token: Arc<ResolvedToken>,
}

struct CacheEntry {
    identity: Result<Known, AclError>,
    at: Instant,
    /// Expiry of the token.
    until: Option<Instant>,
}

struct Inner {
    channel: Channel,
    settings: Settings,
    recovery: Arc<TokenIdentity>,
    /// Identities by the digest of the secret.
    cache: Mutex<LruCache<[u8; 32], CacheEntry>>,
}

/// Resolves tokens. A cheap handle; clones share the cache.
#[derive(Clone)]
pub struct Acls(Arc<Inner>);

impl std::fmt::Debug for Acls {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Acls").finish_non_exhaustive()
    }
}

impl Acls {
    /// Creates a resolver. `channel` leads to the servers of the local datacenter.
    pub fn new(channel: Channel, settings: Settings) -> Self {
        let recovery = recovery(&settings.node);
        Self(Arc::new(Inner {
            channel,
            settings,
            recovery,
            cache: Mutex::new(LruCache::unbounded()),
        }))
    }

    /// The agent's tokens.
    pub fn tokens(&self) -> &Tokens {
        &self.0.settings.tokens
    }

    fn cache(&self) -> MutexGuard<'_, LruCache<[u8; 32], CacheEntry>> {
        self.0.cache.lock()
    }

    /// Resolves a token to its identity. While no server answers, only cached tokens can be valid.
    pub async fn resolve(&self, secret: Option<&str>) -> Result<Arc<TokenIdentity>, AclError> {
        let inner = &*self.0;
        let key = key(secret);
        // Compares digests, so that timing reveals nothing of the secret.
        let own = inner.settings.tokens.get(TokenKind::Recovery);
        if let (Some(own), Some(_)) = (own, secret)
            && digest(&SHA256, own.as_bytes()).as_ref() == key
        {
            return Ok(inner.recovery.clone());
        }
        self.lookup(secret, inner.settings.ttl)
            .await
            .map(|known| known.identity)
    }

    /// The identity that a token has while no server answers, as `acl.down_policy` allows.
    pub fn last_known(&self, secret: Option<&str>) -> Option<Arc<TokenIdentity>> {
        Some(self.known_without_servers(&key(secret))?.identity)
    }

    fn known_without_servers(&self, key: &[u8; 32]) -> Option<Known> {
        let settings = &self.0.settings;
        let cache = self.cache();
        let entry = cache.peek(key)?;
        let holds = (settings.down == DownPolicy::Extend || entry.at.elapsed() < settings.ttl)
            && entry.until.is_none_or(|until| until > Instant::now());
        if !holds {
            return None;
        }
        entry.identity.clone().ok()
    }

    /// The permissions with which a token reads this and other datacenters. The servers are asked
    /// if the cache is older than `max_age`, or than its TTL.
    pub async fn permissions(
        &self,
        secret: Option<&str>,
        max_age: Duration,
    ) -> Result<Permissions, AclError> {
        let max_age = max_age.min(self.0.settings.ttl);
        let here = self.lookup(secret, max_age).await?.token;
        let elsewhere = if here.is_local() {
            self.lookup(None, max_age).await?.token
        } else {
            Arc::clone(&here)
        };
        Ok(Permissions { here, elsewhere })
    }

    async fn lookup(&self, secret: Option<&str>, max_age: Duration) -> Result<Known, AclError> {
        let key = key(secret);
        let mut before = None;
        if let Some(entry) = self.cache().peek(&key) {
            if entry.until.is_some_and(|until| until <= Instant::now()) {
                return Err(AclError::NotFound);
            }
            let ttl = if entry.identity.is_ok() {
                max_age
            } else {
                UNKNOWN_TTL
            };
            if entry.at.elapsed() < ttl {
                return entry.identity.clone();
            }
            before = entry.identity.clone().ok();
        }

        let late = || Err(Reason::Deadline.status("no server says in time what this token may do"));
        match tokio::time::timeout(SERVER_TIMEOUT, self.resolve_at_servers(secret))
            .await
            .unwrap_or_else(|_| late())
        {
            Ok(reply) => {
                let now = Instant::now();
                let until = match reply.expires_in_ms {
                    0 => None,
                    ms => now.checked_add(Duration::from_millis(ms)),
                };
                let identity = self.identify(reply, before);
                self.remember(
                    key,
                    CacheEntry {
                        identity: identity.clone(),
                        at: now,
                        until,
                    },
                );
                identity
            }
            Err(status) if Reason::from_status(&status) == Reason::Denied => {
                let reason = if is_acl_not_bootstrapped(&status) {
                    AclError::NotBootstrapped
                } else {
                    AclError::NotFound
                };
                self.remember(
                    key,
                    CacheEntry {
                        identity: Err(reason.clone()),
                        at: Instant::now(),
                        until: None,
                    },
                );
                Err(reason)
            }
            // No server answered.
            Err(status) => {
                let cached = self.known_without_servers(&key);
                cached.ok_or_else(|| {
                    AclError::Unanswered(Reason::from_status(&status), status.message().to_owned())
                })
            }
        }
    }

    /// Completes when a token is revoked or changed, as soon as the agent notices: when its cache
    /// entry expires, at the latest.
    pub async fn revoked(&self, secret: Option<&str>, was: &TokenIdentity) {
        loop {
            let until = self
                .cache()
                .peek(&key(secret))
                .and_then(|entry| entry.until);
            let left = until.map(|until| until.saturating_duration_since(Instant::now()));
            let wait = self.0.settings.ttl.max(CHECK_INTERVAL);
            tokio::time::sleep(left.map_or(wait, |left| left.min(wait))).await;
            match self.resolve(secret).await {
                Ok(now) if *now == *was => {}
                _ => return,
            }
        }
    }

    /// The primary datacenter, which may have been moved; `None`: no server says.
    pub async fn primary(&self) -> Option<String> {
        let meta = Meta {
            consistency: Consistency::Stale,
            ..Meta::default()
        };
        let mut client = AclClient::new(self.0.channel.clone());
        let call = client.replication(meta.request(ReplicationRequest::default()));
        let reply = tokio::time::timeout(SERVER_TIMEOUT, call)
            .await
            .ok()?
            .ok()?
            .into_inner();
        Some(reply.primary).filter(|name| !name.is_empty())
    }

    async fn resolve_at_servers(&self, secret: Option<&str>) -> Result<ResolveReply, Status> {
        let meta = Meta {
            token: secret.map(str::to_owned),
            consistency: Consistency::Stale,
            ..Meta::default()
        };
        let mut client = AclClient::new(self.0.channel.clone());
        match client
            .resolve(meta.request(ResolveRequest::default()))
            .await
        {
            // A follower may not have a new token yet.
            Err(status) if Reason::from_status(&status) == Reason::Denied => {
                // If it was deleted instead, the cache must not stand in for a leader that does not
                // answer.
                if !is_acl_not_bootstrapped(&status) {
                    self.cache().pop(&key(secret));
                }
                let meta = Meta {
                    consistency: Consistency::Default,
                    ..meta
                };
                client
                    .resolve(meta.request(ResolveRequest::default()))
                    .await
                    .map(tonic::Response::into_inner)
            }
            answered => answered.map(tonic::Response::into_inner),
        }
    }

    /// `before`: the cached token, whose rules need not be parsed again if it is unchanged.
    fn identify(&self, reply: ResolveReply, before: Option<Known>) -> Result<Known, AclError> {
        if !reply.enabled {
            return Err(AclError::Disabled);
        }
        let token = ResolvedToken::new(reply);
        if let Some(unchanged) = before.filter(|before| before.token.version() == token.version()) {
            return Ok(unchanged);
        }

        let authorizer = token.authorizer(&self.0.settings.datacenter).map_err(|error| {
            tracing::error!(accessor = token.accessor(), %error, "cannot parse the rules of a token; refusing the token");
            AclError::NotFound
        })?;
        let identity = TokenIdentity {
            accessor: token.accessor().to_owned(),
            local: token.is_local(),
            authorizer,
        };
        Ok(Known {
            identity: Arc::new(identity),
            token: Arc::new(token),
        })
    }

    fn remember(&self, key: [u8; 32], new: CacheEntry) {
        let mut cache = self.cache();
        if cache.len() >= MAX_TOKENS {
            cache.retain(|_, entry| entry.identity.is_ok());
        }
        if cache.len() >= MAX_TOKENS && !cache.contains(&key) {
            // Unknown tokens do not evict valid ones.
            if new.identity.is_err() {
                return;
            }
            cache.pop_lru();
        }
        cache.put(key, new);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU8, AtomicUsize, Ordering};

    use causeway_proto::access::Access;
    use causeway_proto::acl::acl_server::{Acl, AclServer};
    use causeway_proto::acl::{
        BootstrapRequest, DeleteReply, DeleteRequest, GetRequest, ItemReply, ItemsReply,
        ListRequest, LoginRequest, LogoutReply, LogoutRequest, MoveReply, MoveRequest, OwnRequest,
        Policy, ReplicationReply, SetRequest,
    };
    use causeway_proto::rejection::acl_not_bootstrapped;
    use tonic::{Request, Response};

    use super::*;

    /// Servers that know a single token, `good`, unless they are down.
    #[derive(Default)]
    struct Servers {
        down: AtomicU8,
        requests: AtomicUsize,
    }

    /// A value of `down`: the token was deleted, and then the leader was lost.
    const DELETED_WITHOUT_LEADER: u8 = 2;

    /// A value of `down`: a request fails only after a wait.
    const SLOW: u8 = 3;

    struct Fake(Arc<Servers>);

    #[tonic::async_trait]
    impl Acl for Fake {
        async fn resolve(
            &self,
            request: Request<ResolveRequest>,
        ) -> Result<Response<ResolveReply>, Status> {
            self.0.requests.fetch_add(1, Ordering::SeqCst);
            if self.0.down.load(Ordering::SeqCst) == SLOW {
                tokio::task::yield_now().await;
            }
            if matches!(self.0.down.load(Ordering::SeqCst), 1 | SLOW) {
                return Err(Reason::Unreachable.status("down"));
            }

            let meta = Meta::read(request.metadata().as_ref());
            if self.0.down.load(Ordering::SeqCst) == DELETED_WITHOUT_LEADER {
                let reason = if meta.consistency == Consistency::Stale {
                    Reason::Denied
                } else {
                    Reason::NoLeader
                };
                return Err(reason.status(""));
            }

            let rules = match meta.token.as_deref() {
                Some("good") => "agent_prefix \"\" { policy = \"write\" }",
                None => "",
                Some("early") => return Err(acl_not_bootstrapped()),
                Some(_) => return Err(Reason::Denied.status("ACL not found")),
            };
            Ok(Response::new(ResolveReply {
                enabled: true,
                policies: vec![Policy {
                    rules: rules.into(),
                    ..Policy::default()
                }],
                ..ResolveReply::default()
            }))
        }

        async fn bootstrap(
            &self,
            _: Request<BootstrapRequest>,
        ) -> Result<Response<ItemReply>, Status> {
            Err(Status::unimplemented(""))
        }
        async fn set(&self, _: Request<SetRequest>) -> Result<Response<ItemReply>, Status> {
            Err(Status::unimplemented(""))
        }
        async fn delete(&self, _: Request<DeleteRequest>) -> Result<Response<DeleteReply>, Status> {
            Err(Status::unimplemented(""))
        }
        async fn get(&self, _: Request<GetRequest>) -> Result<Response<ItemReply>, Status> {
            Err(Status::unimplemented(""))
        }
        async fn own(&self, _: Request<OwnRequest>) -> Result<Response<ItemReply>, Status> {
            Err(Status::unimplemented(""))
        }
        async fn list(&self, _: Request<ListRequest>) -> Result<Response<ItemsReply>, Status> {
            Err(Status::unimplemented(""))
        }
        async fn login(&self, _: Request<LoginRequest>) -> Result<Response<ItemReply>, Status> {
            Err(Status::unimplemented(""))
        }
        async fn logout(&self, _: Request<LogoutRequest>) -> Result<Response<LogoutReply>, Status> {
            Err(Status::unimplemented(""))
        }
        async fn announce_primary(
            &self,
            _: Request<causeway_proto::acl::AnnounceRequest>,
        ) -> Result<Response<causeway_proto::acl::AnnounceReply>, Status> {
            Err(Status::unimplemented(""))
        }
        async fn describe_primary(
            &self,
            _: Request<causeway_proto::acl::DescribeRequest>,
        ) -> Result<Response<causeway_proto::acl::DescribeReply>, Status> {
            Err(Status::unimplemented(""))
        }
        async fn move_primary(
            &self,
            _: Request<MoveRequest>,
        ) -> Result<Response<MoveReply>, Status> {
            Err(Status::unimplemented(""))
        }
        async fn replication(
            &self,
            _: Request<ReplicationRequest>,
        ) -> Result<Response<ReplicationReply>, Status> {
            Err(Status::unimplemented(""))
        }
    }

    fn agent(down: DownPolicy, ttl: Duration) -> (Acls, Arc<Servers>) {
        let servers = Arc::new(Servers::default());
        let tokens = Tokens::default();
        tokens.set(TokenKind::Recovery, "mend");
        let settings = Settings {
            datacenter: "dc1".into(),
            node: "n1".into(),
            down,
            ttl,
            tokens,
        };
        (
            Acls::new(
                Channel::new(AclServer::new(Fake(servers.clone()))),
                settings,
            ),
            servers,
        )
    }

    #[tokio::test]
    async fn only_cached_tokens_work_while_the_servers_are_down() {
        let (acls, servers) = agent(DownPolicy::Extend, Duration::ZERO);
        assert!(
            acls.resolve(Some("good"))
                .await
                .unwrap()
                .authorizer
                .agent("n1", Access::Write)
        );
        servers.down.store(1, Ordering::SeqCst);
        assert!(acls.resolve(Some("good")).await.is_ok());
        let unanswered = Err(AclError::Unanswered(Reason::Unreachable, "down".into()));
        assert_eq!(
            acls.resolve(Some("made up")).await,
            unanswered,
            "at the first request, too"
        );
        let (acls, servers) = agent(DownPolicy::Deny, Duration::ZERO);
        assert!(acls.resolve(Some("good")).await.is_ok());
        servers.down.store(1, Ordering::SeqCst);
        assert_eq!(acls.resolve(Some("good")).await, unanswered);
    }

    #[tokio::test]
    async fn a_token_that_expires_while_the_servers_are_asked_is_refused() {
        let (acls, servers) = agent(DownPolicy::Extend, Duration::ZERO);
        assert!(acls.resolve(Some("good")).await.is_ok());
        servers.down.store(SLOW, Ordering::SeqCst);
        let mut asking = Box::pin(acls.resolve(Some("good")));
        assert!(futures::poll!(&mut asking).is_pending());
        acls.cache().get_mut(&key(Some("good"))).unwrap().until = Some(Instant::now());
        assert!(asking.await.is_err());
    }

    #[tokio::test]
    async fn a_token_that_a_follower_no_longer_has_is_not_extended() {
        let (acls, servers) = agent(DownPolicy::Extend, Duration::ZERO);
        assert!(acls.resolve(Some("good")).await.is_ok());
        servers.down.store(DELETED_WITHOUT_LEADER, Ordering::SeqCst);
        assert!(acls.resolve(Some("good")).await.is_err());
    }

    #[tokio::test]
    async fn a_token_that_came_before_the_first_one_is_told_so() {
        let (acls, _) = agent(DownPolicy::Extend, Duration::from_secs(30));
        for _ in 0..2 {
            assert_eq!(
                acls.resolve(Some("early")).await,
                Err(AclError::NotBootstrapped)
            );
        }
        assert_eq!(acls.resolve(Some("made up")).await, Err(AclError::NotFound));
    }

    #[tokio::test]
    async fn servers_are_asked_once_a_while() {
        let (acls, servers) = agent(DownPolicy::Extend, Duration::from_secs(30));
        for _ in 0..3 {
            assert!(acls.resolve(Some("good")).await.is_ok());
        }
        assert_eq!(servers.requests.load(Ordering::SeqCst), 1);
    }

    #[tokio::test]
    async fn the_last_token_is_remembered_however_many_came_before() {
        let (acls, servers) = agent(DownPolicy::Extend, Duration::from_secs(30));
        let identity = acls.lookup(Some("good"), Duration::ZERO).await.unwrap();
        acls.cache().clear();
        for n in 0..=MAX_TOKENS {
            let mut key = [0; 32];
            key[..8].copy_from_slice(&n.to_be_bytes());
            acls.remember(
                key,
                CacheEntry {
                    identity: Ok(identity.clone()),
                    at: Instant::now(),
                    until: None,
                },
            );
        }
        let before = servers.requests.load(Ordering::SeqCst);
        for _ in 0..10 {
            acls.resolve(Some("good")).await.unwrap();
        }
        assert_eq!(servers.requests.load(Ordering::SeqCst), before + 1);
        assert!(acls.cache().len() <= MAX_TOKENS);
    }

    #[tokio::test]
    async fn the_recovery_token_mends_this_agent_and_no_other() {
        let (acls, servers) = agent(DownPolicy::Deny, Duration::ZERO);
        servers.down.store(1, Ordering::SeqCst);
        let identity = acls.resolve(Some("mend")).await.unwrap();
        let may = &identity.authorizer;
        assert!(
            may.agent("n1", Access::Write)
                && !may.agent("n2", Access::Read)
                && may.node("n2", Access::Read)
        );
        assert!(!may.key("a", Access::Read) && !may.operator(Access::Read));
    }
}
