//! Serves join requests.
#![allow(
    clippy::disallowed_methods,
    reason = "reads the clock, asks the servers, serves connections of those who join"
)]

pub(crate) mod redeem;

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use arc_swap::ArcSwap;
use causeway_certs::authority::{CurrentAuthority, IssueError};
use causeway_certs::certificates::{Kind as CertKind, Subject};
use causeway_certs::issue_time::after_readmission;
use causeway_certs::material::Material;
use causeway_certs::{requests, signed_statement};
use causeway_proto::acl::acl_client::AclClient;
use causeway_proto::acl::{LogoutRequest, OwnRequest, ReplicationRequest};
use causeway_proto::channel::Channel;
use causeway_proto::federation::v1::GatewayStatus;
use causeway_proto::member::{Members, tag};
use causeway_proto::meta::Meta;
use causeway_proto::rejection::{Reason, is_acl_disabled};
use causeway_util::clock::unix_ms;
use parking_lot::Mutex;
use prost::Message;
use quinn::{Connection, VarInt};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::{Semaphore, SemaphorePermit, watch};
use tokio_util::sync::CancellationToken;
use tonic::Status;

use super::attempt_limit::{AttemptLimit, Throttled};
use super::token::{self, Purpose, Token};
use super::token_record::{AclTokenCleanup, JoinDecision, TokenRecord};
use super::wire::{JoinReply, JoinRequest, Kind, Refusal};
use super::{CERTIFICATE_DAYS, CreateError, CreatedToken, MAX_LIFETIME, Secret, token_record};
use crate::config::Config;
use crate::federation::shared_state::{SharedState, StoreError};
use crate::transport::address::{Address, is_websocket};
use crate::transport::happy_eyeballs::{Guard, is_private};

/// Largest request, in bytes.
const MAX_REQUEST_BYTES: usize = 8 << 10;
/// Timeout for a request, including queries to the servers.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for receiving the request.
const RECEIVE_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for asking the servers for the primary datacenter.
const PRIMARY_QUERY_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for resolving our own names.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(1);
/// Concurrent join requests.
const MAX_CONCURRENT_REQUESTS: usize = 8;
/// Interval between checks for expired join tokens, unless one changes or expires earlier.
const CLEANUP_INTERVAL: Duration = Duration::from_secs(600);
/// Delay after the servers did not answer.
const CLEANUP_RETRY_DELAY: Duration = Duration::from_secs(10);
/// Attempts if another gateway redeems the same token at the same time.
const MAX_REDEEM_ATTEMPTS: usize = 4;
/// Close code after a request.
const CLOSE_CODE_DONE: u32 = 0;

/// Serves join requests.
pub(crate) struct JoinService {
    authority: CurrentAuthority,
    material: Arc<Material>,
    config: Arc<Config>,
    advertised: Arc<ArcSwap<Vec<String>>>,
    statuses: watch::Receiver<Arc<Vec<GatewayStatus>>>,
    members: watch::Receiver<Members>,
    removed: Arc<ArcSwap<BTreeSet<String>>>,
    servers: Channel,
    shared_state: SharedState,
    /// Locked only briefly.
    attempts: Mutex<AttemptLimit>,
    permits: Semaphore,
}

impl std::fmt::Debug for JoinService {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("JoinService").finish_non_exhaustive()
    }
}

/// Dependencies of a [`JoinService`].
pub(crate) struct JoinServiceParts {
    pub(crate) authority: CurrentAuthority,
    pub(crate) material: Arc<Material>,
    pub(crate) config: Arc<Config>,
    pub(crate) advertised: Arc<ArcSwap<Vec<String>>>,
    pub(crate) statuses: watch::Receiver<Arc<Vec<GatewayStatus>>>,
    pub(crate) members: watch::Receiver<Members>,
    pub(crate) removed: Arc<ArcSwap<BTreeSet<String>>>,
    pub(crate) servers: Channel,
    pub(crate) shared_state: SharedState,
}

/// Why the ACL tokens of an unused join token were not deleted.
#[derive(Debug, thiserror::Error)]
enum CleanupError {
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error(transparent)]
    Acl(Status),
    #[error(transparent)]
    Timeout(#[from] tokio::time::error::Elapsed),
    #[error("the servers keep an unused ACL token")]
    NotDeleted,
}

fn not_stored(error: StoreError) -> CreateError {
    CreateError::Servers(error.to_string())
}

fn unix_now() -> u64 {
    SystemTime::now()
        .duration_since(SystemTime::UNIX_EPOCH)
        .map_or(0, |d| d.as_secs())
}

impl JoinService {
    pub(crate) fn open(parts: JoinServiceParts) -> Self {
        let JoinServiceParts {
            authority,
            material,
            config,
            advertised,
            statuses,
            members,
            removed,
            servers,
            shared_state,
        } = parts;
        let attempts = Mutex::default();
        let permits = Semaphore::new(MAX_CONCURRENT_REQUESTS);
        Self {
            authority,
            material,
            config,
            advertised,
            statuses,
            members,
            removed,
            servers,
            shared_state,
            attempts,
            permits,
        }
    }

    /// Key that authenticates token records. It depends on the authority, as tokens do.
    fn seal(&self) -> ring::hmac::Key {
        signed_statement::derive_key(&self.authority.load(), token_record::PURPOSE)
    }

    /// Creates a token, and stores its record with the servers.
    pub(crate) async fn create(
        &self,
        datacenter: &str,
        purpose: Purpose,
        lifetime: Duration,
        addresses: Vec<String>,
        tokens: &[Secret],
    ) -> Result<CreatedToken, CreateError> {
        let datacenter = causeway_proto::name::own_datacenter(datacenter)?;
        if datacenter == self.config.datacenter && purpose == Purpose::Datacenter {
            return Err(CreateError::Own(datacenter));
        }
        if self.removed.load().contains(&datacenter) {
            return Err(CreateError::Removed(datacenter));
        }
        if lifetime < Duration::from_secs(1) || lifetime > MAX_LIFETIME {
            return Err(CreateError::Lifetime);
        }

        let mut addresses = if addresses.is_empty() {
            self.peers()
        } else {
            addresses
        };
        if addresses.is_empty() {
            return Err(CreateError::NoAddress);
        }
        if let Some(bad) = addresses
            .iter()
            .find(|a| a.parse::<Address>().is_err())
            .or(addresses.get(token::MAX_ADDRESSES))
        {
            return Err(CreateError::Address(bad.clone()));
        }

        // The new datacenter may have no DNS for these names.
        let numbers = tokio::time::timeout(RESOLVE_TIMEOUT, resolve(&addresses))
            .await
            .unwrap_or_default();
        addresses.extend(numbers);
        addresses.truncate(token::MAX_ADDRESSES);

        let now = unix_now();
        let expires = now.saturating_add(lifetime.as_secs());
        let secret = token_record::secret(purpose, rand::random());
        let join_token = Token {
            datacenter: datacenter.clone(),
            issuer: self.config.datacenter.clone(),
            domain: self.config.domain.clone(),
            expires,
            purpose: purpose.into(),
            ..Token::new(
                secret,
                causeway_certs::tls_config::join::fingerprint(self.authority.load().der()),
                addresses.clone(),
            )
        };

        self.make_room(now).await?;
        let seal = self.seal();
        let entry = TokenRecord::new(&secret, &datacenter, expires)
            .with_tokens(&secret, &seal, tokens)
            .seal(&seal);
        let is_stored = self
            .shared_state
            .put(&token_record::key_of(&secret), entry, 0)
            .await
            .map_err(not_stored)?;
        if !is_stored {
            return Err(CreateError::Servers("its place is taken".to_owned()));
        }

        tracing::info!(datacenter, expires, "created a join token");
        Ok(CreatedToken {
            text: Secret(join_token.render()),
            datacenter,
            expires,
            addresses,
        })
    }

    /// Deletes the ACL tokens of join tokens that expired unused, until stopped.
    pub(crate) async fn expire_unused(self: Arc<Self>, stop: CancellationToken) {
        let mut after = 0;
        let mut wait = Duration::ZERO;
        loop {
            let result = stop
                .run_until_cancelled(self.expire_acl_tokens(after, wait))
                .await;
            match result {
                None => return,
                Some(Ok(next)) => (after, wait) = next,
                Some(Err(error)) => {
                    tracing::debug!(
                        error = error.to_string(),
                        "cannot delete the ACL tokens of unused join tokens; retrying"
                    );
                    after = 0;
                    if stop
                        .run_until_cancelled(tokio::time::sleep(CLEANUP_RETRY_DELAY))
                        .await
                        .is_none()
                    {
                        return;
                    }
                }
            }
        }
    }

    /// Waits for a change of the join tokens since this index, and handles those that are due.
    /// Returns the next index and wait.
    async fn expire_acl_tokens(
        &self,
        after: u64,
        wait: Duration,
    ) -> Result<(u64, Duration), CleanupError> {
        let (entries, index) = self
            .shared_state
            .list(&token_record::prefix(), after, wait)
            .await?;
        let now = unix_now();
        let seal = self.seal();
        let mut wait = CLEANUP_INTERVAL;
        for stored in entries {
            let Some(entry) = TokenRecord::open(&stored.value, &seal) else {
                continue;
            };
            let next = match entry.acl_token_cleanup(now, &seal) {
                AclTokenCleanup::None => continue,
                AclTokenCleanup::Later(at) => {
                    wait = wait.min(Duration::from_secs(at.saturating_sub(now)));
                    continue;
                }
                AclTokenCleanup::Withdraw(next) => next,
                AclTokenCleanup::End(tokens, next) => {
                    for token in tokens {
                        self.delete_acl_token(token).await?;
                    }
                    tracing::info!("deleted the ACL tokens of a join token that expired unused");
                    next
                }
            };

            // If it was changed meanwhile, the next call sees that.
            self.shared_state
                .put(&stored.key, next.seal(&seal), stored.index)
                .await?;
        }

        // With an index or wait of zero the next call would not block.
        Ok((index.max(1), wait.max(Duration::from_secs(1))))
    }

    /// Deletes an ACL token.
    async fn delete_acl_token(&self, token: Secret) -> Result<(), CleanupError> {
        let mut client = AclClient::new(self.servers.clone());
        let meta = Meta {
            token: Some(token.0),
            ..Meta::default()
        };
        let is_denied = |status: &Status| Reason::from_status(status) == Reason::Denied;

        let work = async {
            match client
                .logout(meta.request(LogoutRequest { any: true }))
                .await
            {
                Ok(_) => return Ok(()),
                // Access control was switched off.
                Err(status) if is_acl_disabled(&status) => return Ok(()),
                Err(status) if !is_denied(&status) => return Err(CleanupError::Acl(status)),
                // It may have been deleted already, which the next call shows.
                Err(_) => {}
            }
            match client.own(meta.request(OwnRequest {})).await {
                Ok(_) => Err(CleanupError::NotDeleted),
                Err(status) if is_denied(&status) => Ok(()),
                Err(status) => Err(CleanupError::Acl(status)),
            }
        };
        tokio::time::timeout(REQUEST_TIMEOUT, work).await?
    }

    /// Whether a token for this datacenter was redeemed, as far as is known; `false` if the servers
    /// do not answer.
    pub(crate) async fn has_certified(&self, datacenter: &str) -> bool {
        let listed = self
            .shared_state
            .list(&token_record::prefix(), 0, Duration::ZERO)
            .await;
        let (entries, _) = listed
            .inspect_err(|error| {
                tracing::warn!(
                    error = error.to_string(),
                    "cannot read which join tokens were used"
                )
            })
            .unwrap_or_default();
        entries
            .iter()
            .filter_map(|stored| TokenRecord::open(&stored.value, &self.seal()))
            .any(|entry| entry.was_used_by(datacenter))
    }

    /// Deletes old token records, and invalid ones.
    async fn make_room(&self, now: u64) -> Result<(), CreateError> {
        let (entries, _) = self
            .shared_state
            .list(&token_record::prefix(), 0, Duration::ZERO)
            .await
            .map_err(not_stored)?;
        let mut open = 0;
        let mut finished = Vec::new();
        for stored in entries {
            match TokenRecord::open(&stored.value, &self.seal()) {
                Some(entry) if entry.is_open(now) => open += 1,
                Some(entry) => finished.push((entry.is_old(now), entry.end(), stored)),
                None => finished.push((true, 0, stored)),
            }
        }
        if open >= token_record::MAX_OPEN {
            return Err(CreateError::Full);
        }

        finished.sort_by_key(|(_, end, _)| *end);
        let excess = (open + finished.len() + 1).saturating_sub(token_record::MAX_STORED_TOKENS);
        for (i, (old, _, stored)) in finished.iter().enumerate() {
            if *old || i < excess {
                // Fails if it has changed; then it is no longer old.
                self.shared_state
                    .delete(&stored.key, stored.index)
                    .await
                    .map_err(not_stored)?;
            }
        }
        Ok(())
    }

    /// Addresses of our datacenter's gateways: public ones before private ones, and otherwise those
    /// of this one first.
    fn peers(&self) -> Vec<String> {
        let mut peers = self.advertised.load().to_vec();
        let statuses = self.statuses.borrow();
        let own = statuses
            .iter()
            .filter(|s| s.local)
            .filter_map(|s| s.record.as_ref());
        let announced = own
            .flat_map(|s| &s.gateways)
            .flat_map(|g| &g.addresses)
            .cloned();
        let members = self.members.borrow();
        let lan = members
            .iter()
            .filter(|m| m.is_alive())
            .flat_map(|m| m.tag(tag::GATEWAY_WAN).split(','));
        for address in announced.chain(lan.filter(|a| !a.is_empty()).map(str::to_owned)) {
            if !peers.contains(&address) {
                peers.push(address);
            }
        }

        // Public addresses must not be cut off by many private ones.
        peers.sort_by_key(|address| {
            address
                .parse::<SocketAddr>()
                .is_ok_and(|address| is_private(address.ip()))
        });
        peers.truncate(token::MAX_ADDRESSES);
        peers
    }

    /// Addresses for a gateway of this datacenter to dial: those of all hubs, or those of other
    /// datacenters if it is one of ours.
    fn peers_of(&self, datacenter: &str) -> Vec<String> {
        if datacenter != self.config.datacenter {
            let mut peers = self.peers();
            peers.extend(other_hubs(
                &self.statuses.borrow(),
                &peers,
                &self.config.peers,
                datacenter,
            ));
            return peers;
        }
        addresses_of_others(&self.statuses.borrow())
    }

    /// Issues the certificates that the request's token grants: those of [`Kind::ALL`], and that of
    /// the command line. Others are empty.
    fn certify(&self, request: &JoinRequest) -> Result<(Vec<String>, String), IssueError> {
        let now = after_readmission(
            SystemTime::now(),
            self.material.readmitted(&request.datacenter),
        );
        let is_for_gateway = token_record::is_for_gateway(&request.secret);
        let sign = |kind: CertKind, csr: &[u8]| {
            if csr.is_empty() || is_for_gateway && matches!(kind, CertKind::Server | CertKind::Cli)
            {
                return Ok(String::new());
            }
            let subject = Subject {
                kind,
                datacenter: request.datacenter.clone(),
                domain: self.config.domain.clone(),
                node: None,
                additional_dns: Vec::new(),
                additional_ips: Vec::new(),
            };
            self.authority
                .load()
                .sign(csr, &subject, CERTIFICATE_DAYS, now)
        };

        let kinds = [CertKind::Gateway, CertKind::Server, CertKind::Client];
        let roles = kinds
            .into_iter()
            .zip(&request.requests)
            .map(|(kind, csr)| sign(kind, csr));
        Ok((
            roles.collect::<Result<_, _>>()?,
            sign(CertKind::Cli, &request.cli_request)?,
        ))
    }

    /// Handles a request. Marks the token as used together with the certificates, and stores both
    /// before it responds.
    async fn answer(&self, from: IpAddr, request: &[u8]) -> JoinReply {
        let mut reply = self.decide(request).await;
        if !matches!(reply.refusal(), Refusal::None | Refusal::Busy) {
            self.record_failure(from);
        }
        reply.unix_ms = unix_ms(SystemTime::now());
        // Only with a valid token.
        if let (Some(access), Refusal::None) = (&self.config.access, reply.refusal()) {
            reply.primary = self
                .primary()
                .await
                .unwrap_or_else(|| access.primary.clone());
            access.default_policy.clone_into(&mut reply.default_policy);
        }
        reply
    }

    /// The current primary datacenter, which `causeway federation promote` may have changed since
    /// the configuration was written. `None`: the servers do not answer.
    async fn primary(&self) -> Option<String> {
        let mut client = AclClient::new(self.servers.clone());
        let call = client.replication(Meta::default().request(ReplicationRequest::default()));
        let reply = tokio::time::timeout(PRIMARY_QUERY_TIMEOUT, call)
            .await
            .ok()?;
        let reply = reply.inspect_err(|error| tracing::warn!(%error, "cannot read the primary datacenter; sending the configured one to a joining datacenter")).ok()?;
        Some(reply.into_inner().primary).filter(|primary| !primary.is_empty())
    }

    async fn decide(&self, request: &[u8]) -> JoinReply {
        let malformed = |reason: &str| {
            JoinReply::refused(
                Refusal::Malformed,
                format!("the request makes no sense: {reason}"),
            )
        };
        let Ok(request) = JoinRequest::decode(request) else {
            return malformed("it cannot be read");
        };
        if request.requests.len() != Kind::ALL.len() {
            return malformed("three keys are required, for gateway, server and agent");
        }

        let mut keys = Vec::new();
        for csr in &request.requests {
            match requests::public_key(csr) {
                Ok(key) => keys.extend(key),
                Err(e) => return malformed(&e.to_string()),
            }
        }
        let keys = token_record::hash(&keys);
        let entry_key = token_record::key_of(&request.secret);

        for _ in 0..MAX_REDEEM_ATTEMPTS {
            match self.redeem(&request, &keys, &entry_key).await {
                Ok(Some(reply)) => return reply,
                // Another gateway was faster: read its result.
                Ok(None) => {}
                Err(reason) => {
                    tracing::warn!(
                        datacenter = request.datacenter,
                        why = reason.to_string(),
                        "cannot admit a datacenter: the servers that keep join tokens do not \
                         answer"
                    );
                    return JoinReply::refused(
                        Refusal::Busy,
                        format!(
                            "the servers of {} do not answer its gateway now ({reason})",
                            self.config.datacenter
                        ),
                    );
                }
            }
        }
        JoinReply::refused(Refusal::Busy, "the token is being used by another request")
    }

    async fn redeem(
        &self,
        request: &JoinRequest,
        keys: &[u8],
        entry_key: &str,
    ) -> Result<Option<JoinReply>, StoreError> {
        let now = unix_now();
        let stored = self.shared_state.get(entry_key).await?;
        let found = stored.and_then(|stored| {
            Some((
                TokenRecord::open(&stored.value, &self.seal())?,
                stored.index,
            ))
        });
        let verdict = match &found {
            Some((entry, _)) => entry.decide(now, &request.secret, &request.datacenter, keys),
            None => token_record::unknown(),
        };
        let tokens = found
            .as_ref()
            .map(|(entry, _)| entry.tokens(&request.secret))
            .unwrap_or_default();

        let reply = match (verdict, found) {
            (JoinDecision::Refuse(refusal, text), _) => {
                tracing::warn!(
                    datacenter = request.datacenter,
                    refusal = text,
                    "refused a joining datacenter"
                );
                JoinReply::refused(refusal, text)
            }
            (JoinDecision::Again(answer), _) => match JoinReply::decode(answer.as_slice()) {
                Ok(reply) => reply,
                Err(e) => JoinReply::refused(
                    Refusal::Failed,
                    format!("the answer given before cannot be read: {e}"),
                ),
            },
            (JoinDecision::Issue, _) if self.removed.load().contains(&request.datacenter) => {
                JoinReply::refused(
                    Refusal::Unknown,
                    format!(
                        "{} was removed from the federation after the token was created",
                        request.datacenter
                    ),
                )
            }
            (JoinDecision::Issue, Some((entry, index))) => {
                let (certificates, cli_certificate) = match self.certify(request) {
                    Ok(certificates) => certificates,
                    Err(e) => {
                        let text = format!("the keys could not be signed: {e}");
                        return Ok(Some(JoinReply::refused(Refusal::Failed, text)));
                    }
                };
                let (websocket_peers, peers) = self
                    .peers_of(&request.datacenter)
                    .into_iter()
                    .partition(|address| is_websocket(address));
                let reply = JoinReply {
                    certificates,
                    cli_certificate,
                    authorities: self.authority.load().cert_pem().to_owned(),
                    peers,
                    websocket_peers,
                    ..JoinReply::default()
                };

                let spent = entry
                    .used(now, keys, reply.encode_to_vec())
                    .seal(&self.seal());
                if !self.shared_state.put(entry_key, spent, index).await? {
                    return Ok(None);
                }
                tracing::info!(
                    datacenter = request.datacenter,
                    "datacenter joined: signed its certificates"
                );
                reply
            }
            (JoinDecision::Issue, None) => return Ok(None),
        };

        Ok(Some(if reply.refusal() == Refusal::None {
            JoinReply { tokens, ..reply }
        } else {
            reply
        }))
    }

    fn allows(&self, from: IpAddr) -> bool {
        self.attempts.lock().allows(Instant::now(), from)
    }

    fn record_failure(&self, from: IpAddr) {
        self.attempts.lock().failed(Instant::now(), from);
    }

    /// Takes a permit for a request.
    fn admit(&self, from: IpAddr) -> Result<SemaphorePermit<'_>, Throttled> {
        let permit = permit(&self.permits, self.allows(from));
        if permit.is_err() {
            metrics::counter!("causeway_gateway_joins_refused_total").increment(1);
        }
        permit
    }
}

fn permit(permits: &Semaphore, is_allowed: bool) -> Result<SemaphorePermit<'_>, Throttled> {
    if is_allowed {
        permits.try_acquire().map_err(|_| Throttled::Gateway)
    } else {
        Err(Throttled::Address)
    }
}

/// Addresses for another gateway of our datacenter to dial: one of each other datacenter in turn,
/// linked ones first.
fn addresses_of_others(statuses: &[GatewayStatus]) -> Vec<String> {
    let mut found: Vec<((i32, usize), &String)> = Vec::new();
    for status in statuses.iter().filter(|status| !status.local) {
        let gateways = status.record.iter().flat_map(|site| &site.gateways);
        let addresses = gateways.flat_map(|gateway| &gateway.addresses).enumerate();
        found.extend(addresses.map(|(turn, address)| ((status.state, turn), address)));
    }
    // A stable sort keeps the nearest datacenter first in each turn.
    found.sort_by_key(|(order, _)| *order);
    let mut known = BTreeSet::new();
    let addresses = found
        .into_iter()
        .map(|(_, address)| address)
        .filter(|address| known.insert(*address));
    addresses.take(token::MAX_ADDRESSES).cloned().collect()
}

/// The addresses by which a new datacenter finds the federation if ours is lost. `own` are our
/// addresses, and `configured` our peers.
fn other_hubs(
    statuses: &[GatewayStatus],
    own: &[String],
    configured: &[String],
    newcomer: &str,
) -> Vec<String> {
    /// Links to configured peers never close, so a larger federation names only its chosen hubs.
    const MAX_FULL_MESH: usize = 20;

    let ip = |address: &String| address.parse::<Address>().ok()?.ip();
    let is_inside = |address: &String| ip(address).is_some_and(is_private);
    let is_hub = |address: &String, is_dialled: bool| {
        // The newcomer will dial its peers without a guard.
        let parsed = address.parse::<Address>();
        if !parsed.is_ok_and(|parsed| Guard::default().allows_by_proxy(&parsed.authority())) {
            return false;
        }
        let is_small = statuses.len() <= MAX_FULL_MESH;
        match ip(address) {
            // The newcomer reaches private networks only if it had to reach us in one.
            Some(ip) if is_private(ip) => configured.contains(address) && own.iter().all(is_inside),
            ip => configured.contains(address) || is_small && (ip.is_some() || is_dialled),
        }
    };
    let mut hubs = Vec::new();
    for status in statuses.iter().filter(|status| !status.local) {
        let is_dialled = status
            .links
            .iter()
            .any(|link| link.dialled && link.via.is_empty());
        let record = status
            .record
            .iter()
            .filter(|record| record.datacenter != newcomer);
        let addresses = record
            .flat_map(|record| &record.gateways)
            .flat_map(|gateway| &gateway.addresses);
        hubs.extend(addresses.filter(|address| is_hub(address, is_dialled)));
    }
    let mut known = BTreeSet::from_iter(own);
    let hubs = hubs.into_iter().filter(|address| known.insert(address));
    hubs.take(token::MAX_ADDRESSES).cloned().collect()
}

/// Resolves those addresses that are names.
async fn resolve(addresses: &[String]) -> Vec<String> {
    let mut out = Vec::new();
    for name in addresses
        .iter()
        .filter(|a| a.parse::<SocketAddr>().is_err() && !is_websocket(a))
    {
        if let Ok(found) = tokio::net::lookup_host(name.as_str()).await {
            // Loopback addresses are useless to other machines.
            out.extend(
                found
                    .filter(|a| !a.ip().is_loopback())
                    .map(|a| a.to_string()),
            );
        }
    }
    out
}

/// Serves one QUIC connection of a joining datacenter: one stream with one request, within
/// [`REQUEST_TIMEOUT`].
pub(crate) async fn serve(service: Arc<JoinService>, conn: Connection) {
    conn.set_max_concurrent_uni_streams(VarInt::from_u32(0));
    conn.set_max_concurrent_bi_streams(VarInt::from_u32(1));
    let from = conn.remote_address().ip().to_canonical();
    let _permit = match service.admit(from) {
        Ok(permit) => permit,
        Err(reason) => {
            return conn.close(VarInt::from_u32(reason.code()), reason.text().as_bytes());
        }
    };

    let work = async {
        let request = async {
            let (send, mut recv) = conn.accept_bi().await.ok()?;
            Some((send, recv.read_to_end(MAX_REQUEST_BYTES).await.ok()?))
        };
        let (mut send, bytes) = tokio::time::timeout(RECEIVE_TIMEOUT, request)
            .await
            .ok()??;
        let reply = service.answer(from, &bytes).await;
        send.write_all(&reply.encode_to_vec()).await.ok()?;
        send.finish().ok()?;
        // Wait until the response has arrived.
        let _ = send.stopped().await;
        Some(())
    };

    let done = tokio::time::timeout(REQUEST_TIMEOUT, work).await;
    if !matches!(done, Ok(Some(()))) {
        service.record_failure(from);
    }
    conn.close(VarInt::from_u32(CLOSE_CODE_DONE), b"");
}

/// Serves a request over TLS and TCP. Each message is preceded by its length (4 bytes, big endian).
pub(crate) async fn serve_stream<S: AsyncRead + AsyncWrite + Unpin>(
    service: Arc<JoinService>,
    mut stream: S,
    from: SocketAddr,
) {
    let from = from.ip().to_canonical();
    let _permit = match service.admit(from) {
        Ok(permit) => permit,
        Err(reason) => {
            let busy = JoinReply::refused(Refusal::Busy, reason.text());
            let _ = tokio::time::timeout(
                RECEIVE_TIMEOUT,
                write_message(&mut stream, &busy.encode_to_vec()),
            )
            .await;
            return;
        }
    };

    let work = async {
        let request = read_message(&mut stream, MAX_REQUEST_BYTES);
        let bytes = tokio::time::timeout(RECEIVE_TIMEOUT, request)
            .await
            .ok()?
            .ok()?;
        let reply = service.answer(from, &bytes).await;
        write_message(&mut stream, &reply.encode_to_vec())
            .await
            .ok()?;
        stream.shutdown().await.ok()
    };

    let done = tokio::time::timeout(REQUEST_TIMEOUT, work).await;
    if !matches!(done, Ok(Some(()))) {
        service.record_failure(from);
    }
}

/// Reads a message with its length.
pub(super) async fn read_message<S: AsyncRead + Unpin>(
    stream: &mut S,
    limit: usize,
) -> std::io::Result<Vec<u8>> {
    let length = usize::try_from(stream.read_u32().await?).unwrap_or(usize::MAX);
    if length > limit {
        return Err(std::io::Error::other("the message is too long"));
    }
    let mut bytes = vec![0; length];
    stream.read_exact(&mut bytes).await?;
    Ok(bytes)
}

/// Writes a message with its length.
pub(super) async fn write_message<S: AsyncWrite + Unpin>(
    stream: &mut S,
    bytes: &[u8],
) -> std::io::Result<()> {
    let length = u32::try_from(bytes.len()).map_err(std::io::Error::other)?;
    stream.write_u32(length).await?;
    stream.write_all(bytes).await?;
    stream.flush().await
}

#[cfg(test)]
mod tests {
    use causeway_proto::federation::v1::{Gateway, GatewayRecord, GatewayState};

    use super::*;

    #[test]
    fn too_many_requests_at_once_are_no_fault_of_the_address() {
        let permits = Semaphore::new(1);
        assert_eq!(permit(&permits, false).err(), Some(Throttled::Address));
        let first = permit(&permits, true);
        assert!(first.is_ok());
        assert_eq!(permit(&permits, true).err(), Some(Throttled::Gateway));
    }

    #[test]
    fn a_new_datacenter_learns_all_hubs() {
        let status = |(name, address): (&str, &str)| {
            let mut status = GatewayStatus::default();
            let record = status.record.insert(Default::default());
            record.datacenter = name.to_owned();
            record.gateways.push(Default::default());
            record.gateways[0].addresses.push(address.to_owned());
            status
        };
        let all = [
            ("hub", "hub.test:443"),
            ("joined", "wss://192.0.2.9"),
            ("branch", "10.3.0.1:443"),
            ("new", "192.0.2.8:443"),
            ("unproven", "db.test:5432"),
            ("link-local", "169.254.0.1:80"),
        ];
        let mut statuses = all.map(status).to_vec();
        let configured = ["hub.test:443", "10.3.0.1:443"].map(str::to_owned);
        let hubs =
            |statuses: &[_], own: &str| other_hubs(statuses, &[own.to_owned()], &configured, "new");
        assert_eq!(
            hubs(&statuses, "192.0.2.1:443"),
            ["hub.test:443", "wss://192.0.2.9"]
        );
        statuses.resize(21, GatewayStatus::default());
        assert_eq!(hubs(&statuses, "192.0.2.1:443"), ["hub.test:443"]);
        assert_eq!(hubs(&statuses, "10.1.0.1:443"), configured);
    }

    #[test]
    fn a_new_gateway_learns_addresses_of_many_datacenters_linked_ones_first() {
        let status = |datacenter: &str, state: GatewayState, count: usize| {
            let addresses = (1..=count)
                .map(|n| format!("{datacenter}-{n}:443"))
                .collect();
            let gateways = vec![Gateway {
                name: "g".into(),
                addresses,
            }];
            let record = GatewayRecord {
                datacenter: datacenter.into(),
                gateways,
                ..GatewayRecord::default()
            };
            GatewayStatus {
                record: Some(record),
                state: state.into(),
                ..GatewayStatus::default()
            }
        };
        let statuses = [
            GatewayStatus {
                local: true,
                ..status("own", GatewayState::Linked, 3)
            },
            status("z", GatewayState::Linked, 2),
            status("y", GatewayState::Linked, 1),
            status("a", GatewayState::Unreachable, 20),
            status("b", GatewayState::Unreachable, 1),
        ];
        let found = addresses_of_others(&statuses);
        assert_eq!(found.len(), token::MAX_ADDRESSES);
        assert_eq!(
            found[..6],
            [
                "z-1:443", "y-1:443", "z-2:443", "a-1:443", "b-1:443", "a-2:443"
            ]
        );
    }
}
