//! Follows the permissions of one token with blocking queries, so that a change takes effect at
//! once and costs lookups nothing.

use std::sync::Arc;
use std::time::Duration;

use causeway_proto::access::ResolvedToken;
use causeway_proto::acl::acl_client::AclClient;
use causeway_proto::acl::{ResolveReply, ResolveRequest};
use causeway_proto::meta::Meta;
use causeway_proto::rejection::Reason;
use causeway_util::backoff;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tonic::Status;

use super::super::{Authorizers, DownPolicy, Permissions, TokenState};
use super::{Acls, SERVER_TIMEOUT};

/// How long the servers hold a request for a change.
const BLOCKING_QUERY_WAIT: Duration = Duration::from_secs(30);
/// Interval between requests that the servers do not hold: for a token that does not exist, and if
/// they run an earlier release.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// How long the first answer is awaited before `acl.down_policy` applies. An agent needs a moment
/// to find its servers.
const START_TIMEOUT: Duration = Duration::from_secs(5);

/// A token whose next change is awaited.
struct Watched<'a> {
    secret: Option<&'a str>,
    token: Arc<ResolvedToken>,
    wait: Duration,
}

impl Acls {
    /// Keeps `state` current for this token, until the future is dropped. It asks the leader, since
    /// a server that lags or has just started would take permissions away that exist.
    pub async fn watch(&self, secret: Option<&str>, state: &watch::Sender<TokenState>) {
        let settings = &self.0.settings;
        let publish = |new: TokenState| {
            state.send_if_modified(|old| std::mem::replace(old, new.clone()) != new)
        };
        let mut is_first = true;
        let mut began = Instant::now();
        loop {
            let mut answer = std::pin::pin!(self.ask_until_answered(secret));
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
                    answer.await
                }
            };

            let is_unknown = new == TokenState::Unknown;
            if !publish(new) {
                sleep_until(began + POLL_INTERVAL).await;
            } else if is_unknown {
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
                    tracing::debug!(error = status.message(), "cannot resolve the token for DNS")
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
        Self {
            secret,
            token: Arc::new(ResolvedToken::new(reply)),
            wait,
        }
    }
}
