//! Follows the permissions of one token with blocking queries, so that a change takes effect at
//! once and costs lookups nothing.

use std::sync::Arc;
use std::time::Duration;

use causeway_proto::access::ResolvedToken;
use causeway_proto::acl::acl_client::AclClient;
use causeway_proto::acl::{ResolveReply, ResolveRequest};
use causeway_proto::meta::{Consistency, Meta};
use causeway_proto::rejection::Reason;
use causeway_util::backoff;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tonic::Status;

use super::super::{AclError, Authorizers, DownPolicy, Permissions, TokenState};
use super::{Acls, SERVER_TIMEOUT};

/// How long the servers hold a request for a change.
const BLOCKING_QUERY_WAIT: Duration = Duration::from_secs(30);
/// Interval between requests that the servers do not hold, as for a token that does not exist.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// How long the first answer is awaited before `acl.down_policy` applies. An agent needs a moment
/// to find its servers.
const START_TIMEOUT: Duration = Duration::from_secs(5);

/// A token whose next change is awaited.
struct Watched<'a> {
    secret: Option<&'a str>,
    token: Arc<ResolvedToken>,
    wait: Duration,
    /// The token ends then, even if no leader says so.
    expiry: Option<Instant>,
}

impl Acls {
    /// Keeps `state` current for this token, until the future is dropped. It asks the leader, since
    /// a server that lags or has just started would take permissions away that exist.
    pub async fn watch(&self, secret: Option<&str>, state: &watch::Sender<TokenState>) {
        let settings = &self.0.settings;
        let publish = |new: TokenState| {
            state.send_if_modified(|old| std::mem::replace(old, new.clone()) != new)
        };
        let mut is_first = *state.borrow() == TokenState::Pending;
        let mut expiry = None;
        let mut began = Instant::now();
        loop {
            let expired = async {
                if let Some(at) = expiry {
                    sleep_until(at).await;
                    publish(TokenState::Unconfirmed);
                }
                std::future::pending().await
            };
            let mut answer = Box::pin(async {
                tokio::select! {
                    answer = self.ask_until_answered(secret) => answer,
                    never = expired => never,
                }
            });
            let limit = if is_first {
                START_TIMEOUT
            } else {
                settings.ttl.max(START_TIMEOUT)
            };
            let (new, watched) = match timeout(limit, &mut answer).await {
                Ok(answer) => answer,
                Err(_) => {
                    if settings.down == DownPolicy::Deny {
                        publish(TokenState::Unconfirmed);
                    } else if is_first {
                        publish(TokenState::Unchecked);
                    }
                    (&mut answer).await
                }
            };
            drop(answer);
            expiry = watched.first().and_then(|own| own.expiry);

            let is_unknown = new == TokenState::Unknown;
            if !publish(new) {
                sleep_until(began + POLL_INTERVAL).await;
            } else if is_unknown && secret == settings.tokens.dns().as_deref() {
                tracing::warn!(
                    "the token for DNS does not exist, so no copies of unreachable datacenters \
                     are served; set acl.tokens.dns or acl.tokens.default to a valid one"
                );
            }

            is_first = false;
            began = Instant::now();
            if !watched.is_empty() {
                futures::future::select_all(
                    watched
                        .iter()
                        .map(|watched| Box::pin(self.changed(watched))),
                )
                .await;
            }
        }
    }

    /// As [`Acls::watch`], for a client's token. Any server can give the first answer, and without
    /// one the token is never taken to be valid.
    pub(crate) async fn watch_client(
        &self,
        secret: Option<&str>,
        state: &watch::Sender<TokenState>,
    ) {
        state.send_replace(match self.permissions(secret, Duration::ZERO).await {
            Ok(all) => Authorizers::new(&all, &self.0.settings.datacenter)
                .map_or(TokenState::Unknown, |all| TokenState::Valid(Arc::new(all))),
            Err(AclError::Disabled) => TokenState::Unchecked,
            Err(AclError::Unanswered(..)) => TokenState::Unconfirmed,
            Err(_) => TokenState::Unknown,
        });
        self.watch(secret, state).await;
    }

    /// The version of a token at a server, without the cache.
    pub(crate) async fn version_of(
        &self,
        secret: Option<&str>,
        consistency: Consistency,
    ) -> Result<u64, Status> {
        let meta = Meta {
            token: secret.map(str::to_owned),
            consistency,
            ..Meta::default()
        };
        let mut client = AclClient::new(self.0.channel.clone());
        let reply = client
            .resolve(meta.request(ResolveRequest::default()))
            .await?;
        Ok(ResolvedToken::new(reply.into_inner()).version())
    }

    async fn ask_until_answered<'a>(
        &self,
        secret: Option<&'a str>,
    ) -> (TokenState, Vec<Watched<'a>>) {
        let mut failures = 0_u32;
        loop {
            match self.state_of(secret).await {
                Ok(answer) => return answer,
                Err(status) if Reason::from_status(&status) == Reason::Denied => {
                    return (TokenState::Unknown, Vec::new());
                }
                Err(status) => {
                    tracing::debug!(error = status.message(), "cannot resolve a token")
                }
            }
            failures = failures.saturating_add(1);
            sleep(backoff::delay(
                Duration::from_millis(50),
                POLL_INTERVAL,
                failures,
                rand::random(),
            ))
            .await;
        }
    }

    /// The state of a token, and the tokens on which it depends.
    async fn state_of<'a>(
        &self,
        secret: Option<&'a str>,
    ) -> Result<(TokenState, Vec<Watched<'a>>), Status> {
        let reply = self.ask_leader(secret, None).await?;
        if !reply.enabled {
            return Ok((TokenState::Unchecked, Vec::new()));
        }

        let mut watched = vec![Watched::new(secret, reply)];
        let here = Arc::clone(&watched[0].token);
        let mut elsewhere = Arc::clone(&here);
        if here.is_local() {
            let anonymous = Watched::new(None, self.ask_leader(None, None).await?);
            elsewhere = Arc::clone(&anonymous.token);
            watched.push(anonymous);
        }

        // A token whose rules cannot be parsed is refused, as it is everywhere else.
        let authorizers = Authorizers::new(
            &Permissions { here, elsewhere },
            &self.0.settings.datacenter,
        );
        Ok((
            authorizers.map_or(TokenState::Unknown, |all| TokenState::Valid(Arc::new(all))),
            watched,
        ))
    }

    /// Completes when the token may have changed. The next request finds out, also after an error.
    async fn changed(&self, watched: &Watched<'_>) {
        let _ = self
            .ask_leader(
                watched.secret,
                Some((watched.token.version(), watched.wait)),
            )
            .await;
    }

    /// `unless`: makes it a blocking query, for a known version and with a wait time.
    async fn ask_leader(
        &self,
        secret: Option<&str>,
        unless: Option<(u64, Duration)>,
    ) -> Result<ResolveReply, Status> {
        let (known_version, wait) = unless.unwrap_or_default();
        let meta = Meta {
            token: secret.map(str::to_owned),
            min_index: u64::from(unless.is_some()),
            wait: unless.map(|_| wait),
            ..Meta::default()
        };
        let mut client = AclClient::new(self.0.channel.clone());
        let call = client.resolve(meta.request(ResolveRequest {
            known_version,
            ..ResolveRequest::default()
        }));
        match timeout(wait + SERVER_TIMEOUT, call).await {
            Ok(reply) => reply.map(tonic::Response::into_inner),
            Err(_) => Err(Reason::Deadline.status("no server resolved the token in time")),
        }
    }
}

impl<'a> Watched<'a> {
    fn new(secret: Option<&'a str>, reply: ResolveReply) -> Self {
        let wait = if reply.expires_in_ms == 0 {
            BLOCKING_QUERY_WAIT
        } else {
            BLOCKING_QUERY_WAIT.min(Duration::from_millis(reply.expires_in_ms))
        };
        let left = (reply.expires_in_ms > 0).then(|| Duration::from_millis(reply.expires_in_ms));
        Self {
            expiry: left.and_then(|left| Instant::now().checked_add(left)),
            secret,
            token: Arc::new(ResolvedToken::new(reply)),
            wait,
        }
    }
}
