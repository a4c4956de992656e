//! Resolves the tokens of other datacenters' calls at the primary datacenter, and caches the
//! results.
#![allow(clippy::disallowed_methods, reason = "reads the clock")]

use std::sync::Arc;
use std::time::{Duration, Instant};

use causeway_proto::access::{DefaultPolicy, DerivedToken, NOT_FOUND};
use causeway_proto::acl::acl_client::AclClient;
use causeway_proto::acl::{ReplicationRequest, ResolveReply, ResolveRequest};
use causeway_proto::meta::{Meta, direct_caller};
use causeway_proto::rejection::Reason;
use lru::LruCache;
use parking_lot::{Mutex, MutexGuard};
use tonic::Status;

use super::Settings;
use crate::access::acl::resolver::{is_expired, now_ms};
use crate::access::acl::{Credential, DownPolicy, Identity, identify_remote};

/// The time for which a result is used without asking again, which is the delay of a revocation.
pub(super) const CACHE_TTL: Duration = Duration::from_secs(2);
/// The timeout of a lookup, which may take three requests.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);
/// The maximum number of cached results.
const MAX_CACHED_RESULTS: usize = 4096;

/// The identity of a token; `None`: ACLs are disabled.
pub(super) type Caller = Option<Arc<Identity>>;

/// The datacenter that is asked first, and the token (`None`: anonymous).
type Key = (String, Option<DerivedToken>);

/// Results with the time of their lookup.
type Cache = LruCache<Key, (Instant, Caller)>;

pub(super) struct Tokens {
    settings: Settings,
    cache: Mutex<Cache>,
}

impl Tokens {
    pub(super) fn new(settings: Settings) -> Self {
        Self {
            settings,
            cache: Mutex::new(LruCache::unbounded()),
        }
    }

    fn key(&self, call: &Meta) -> Key {
        let token = match Credential::of(call) {
            Credential::Anonymous => None,
            Credential::Secret(secret) => {
                Some(DerivedToken::new(secret, &self.settings.datacenter))
            }
            Credential::Derived(derived) => Some(derived),
        };
        let caller =
            || direct_caller(call.from.as_deref().unwrap_or_default()).to_ascii_lowercase();
        (self.settings.primary.clone().unwrap_or_else(caller), token)
    }

    /// The accessor ID of a call's token, if that has been looked up.
    pub(super) fn known_accessor(&self, call: &Meta) -> Option<String> {
        let key = self.key(call);
        Some(self.cache().get(&key)?.1.as_ref()?.accessor.clone())
    }

    fn cache(&self) -> MutexGuard<'_, Cache> {
        self.cache.lock()
    }

    /// Whether ACLs are enabled, and the calling datacenter cannot vouch for its own tokens.
    pub(super) async fn are_verified(&self, call: &Meta) -> Result<bool, Status> {
        Ok(self.settings.primary.is_some() && self.resolve(call).await?.is_some())
    }

    /// Resolves the token of a call from another datacenter. While the primary is unreachable, only
    /// known tokens may continue.
    pub(super) async fn resolve(&self, call: &Meta) -> Result<Caller, Status> {
        let key = self.key(call);
        let is_valid =
            |caller: &Caller| caller.as_ref().is_none_or(|identity| !is_expired(identity));
        let cached = self
            .cache()
            .get(&key)
            .cloned()
            .filter(|(_, caller)| is_valid(caller));
        if let Some((at, caller)) = &cached
            && at.elapsed() < CACHE_TTL
        {
            return Ok(caller.clone());
        }

        let found = tokio::time::timeout(LOOKUP_TIMEOUT, self.look_up(&key.0, key.1)).await;
        match found.unwrap_or_else(|_| Err(Reason::Deadline.status("the lookup timed out"))) {
            Ok(caller) => {
                let mut cache = self.cache();
                cache.put(key, (Instant::now(), caller.clone()));
                if cache.len() > MAX_CACHED_RESULTS {
                    cache.pop_lru();
                }
                Ok(caller)
            }
            Err(status) if Reason::from_status(&status) == Reason::Denied => {
                self.cache().pop(&key);
                Err(Reason::Denied.status(NOT_FOUND))
            }
            Err(status) => match cached {
                Some((_, caller)) if self.settings.down == DownPolicy::Extend => {
                    // Not every call waits for the timeout.
                    if let Some((at, _)) = self.cache().get_mut(&key) {
                        *at = Instant::now();
                    }
                    Ok(caller)
                }
                _ => Err(Reason::Unreachable.status(format!(
                    "the gateway of {}, which runs Consul, cannot look up the token in {}: {}; \
                     check its primary_datacenter and its link",
                    self.settings.datacenter,
                    key.0,
                    status.message()
                ))),
            },
        }
    }

    /// Asks a datacenter, and then the primary that it names, since a secondary lacks the secrets
    /// from which keys are derived.
    async fn look_up(&self, first: &str, token: Option<DerivedToken>) -> Result<Caller, Status> {
        let reply = match self.resolve_at(first, token).await {
            Err(unknown) if Reason::from_status(&unknown) == Reason::Denied => {
                let mut client = AclClient::new(self.settings.gateway.clone());
                let primary = client
                    .replication(to(first).request(ReplicationRequest::default()))
                    .await?
                    .into_inner()
                    .primary;
                if primary.is_empty() || primary == first {
                    return Err(unknown);
                }
                self.resolve_at(&primary, token).await?
            }
            reply => reply?,
        };
        if !reply.enabled {
            return Ok(None);
        }

        let default = if reply.default_allow {
            DefaultPolicy::Allow
        } else {
            DefaultPolicy::Deny
        };
        let identity = identify_remote(
            reply,
            (now_ms(), Instant::now().into()),
            &self.settings.datacenter,
            default,
        );
        identity
            .map(|identity| Some(Arc::new(identity)))
            .map_err(|error| Reason::Denied.status(error.to_string()))
    }

    async fn resolve_at(
        &self,
        datacenter: &str,
        token: Option<DerivedToken>,
    ) -> Result<ResolveReply, Status> {
        // Release 0.1.0 ignores `derived`. It then fails to find the call's token, instead of
        // answering for the anonymous one.
        let meta = Meta {
            token: token.map(|token| token.to_text()),
            ..to(datacenter)
        };
        let derived = token
            .map(|token| token.as_bytes().to_vec())
            .unwrap_or_default();
        let request = ResolveRequest {
            derived,
            ..ResolveRequest::default()
        };
        Ok(AclClient::new(self.settings.gateway.clone())
            .resolve(meta.request(request))
            .await?
            .into_inner())
    }
}

fn to(datacenter: &str) -> Meta {
    Meta {
        datacenter: Some(datacenter.to_owned()),
        hops: 1,
        ..Meta::default()
    }
}
