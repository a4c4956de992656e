//! Redeems a join token, for a new datacenter.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use causeway_certs::requests::KeyRequest;
use causeway_util::clock::unix_ms;
use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use prost::Message;
use quinn::crypto::rustls::QuicClientConfig;
use quinn::{ConnectionError, Endpoint, VarInt};
use rustls_pki_types::ServerName;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use super::super::attempt_limit::Throttled;
use super::super::wire::{JoinReply, JoinRequest, Kind, Refusal};
use super::super::{JoinError, JoinGrant, Secret, Token};
use super::{read_message, write_message};
use crate::config::Access;
use crate::transport::TransportKind;
use crate::transport::happy_eyeballs::fault::{DialError, Fault};
use crate::transport::happy_eyeballs::race::{connect, connect_through_proxy};
use crate::transport::proxy::Proxy;

/// Timeout for one attempt.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for all attempts.
const TOTAL_TIMEOUT: Duration = Duration::from_secs(20);
/// Timeout for resolving a name.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(3);
/// Largest response, in bytes.
const MAX_RESPONSE_BYTES: usize = 256 << 10;
/// Delay between rounds over all addresses.
const ROUND_DELAY: Duration = Duration::from_millis(500);
/// Head starts in the first round: of QUIC over TCP, of both over a proxy, and of each address over
/// the next.
const TCP_DELAY: Duration = Duration::from_millis(300);
const PROXY_DELAY: Duration = Duration::from_millis(500);
const ADDRESS_DELAY: Duration = Duration::from_millis(150);
/// Most addresses tried.
const MAX_DIALLED_ADDRESSES: usize = 16;

/// Key requests of a new datacenter, in the order of [`Kind::ALL`], and then that of the command
/// line.
#[derive(Debug)]
pub struct Keys(pub Vec<KeyRequest>);

impl Keys {
    /// Generates keys, or reuses those of an attempt whose response was lost.
    pub fn new(saved: Option<&[String]>) -> Result<Self, JoinError> {
        let saved_key = |i: usize| saved.and_then(|k| k.get(i)).map(String::as_str);
        Ok(Self(
            (0..=Kind::ALL.len())
                .map(|i| KeyRequest::new(saved_key(i)))
                .collect::<Result<_, _>>()?,
        ))
    }

    /// The key of the command line.
    pub fn command_line(&self) -> Option<&KeyRequest> {
        self.0.get(Kind::ALL.len())
    }
}

enum RedeemError {
    /// Another address or transport may work, or this one later.
    Unreachable(String),
    /// Unreachable until an operator changes a setting.
    Hopeless(String),
    /// Retrying is useless.
    Final(JoinError),
}

fn unreachable(e: impl std::fmt::Display) -> RedeemError {
    RedeemError::Unreachable(e.to_string())
}

/// Parameters of all attempts.
struct RedeemAttempt {
    endpoint: std::io::Result<Endpoint>,
    quic: quinn::ClientConfig,
    tls: Arc<rustls::ClientConfig>,
    name: String,
    request: Vec<u8>,
}

type AttemptFuture<'a> = BoxFuture<
    'a,
    (
        TransportKind,
        String,
        Result<(JoinGrant, String), RedeemError>,
    ),
>;

/// Calls [`redeem_through`] without a proxy.
pub async fn redeem(token: &Token, datacenter: &str, keys: &Keys) -> Result<JoinGrant, JoinError> {
    Box::pin(redeem_through(token, datacenter, keys, None)).await
}

/// Has the keys signed by a gateway named in the token, over the first transport that works: QUIC,
/// TCP or the proxy. `datacenter`: name of this datacenter.
pub async fn redeem_through(
    token: &Token,
    datacenter: &str,
    keys: &Keys,
    proxy: Option<&Proxy>,
) -> Result<JoinGrant, JoinError> {
    let tls = causeway_certs::tls_config::join::client(token.pin()?, &token.issuer, &token.domain)
        .map_err(|e| JoinError::Answer(e.to_string()))?;
    let crypto = QuicClientConfig::try_from(Arc::clone(&tls))
        .map_err(|e| JoinError::Answer(e.to_string()))?;
    let mut quic = quinn::ClientConfig::new(Arc::new(crypto));
    let mut transport = quinn::TransportConfig::default();
    transport
        .max_concurrent_bidi_streams(VarInt::from_u32(0))
        .max_concurrent_uni_streams(VarInt::from_u32(0));
    quic.transport_config(Arc::new(transport));

    // TCP may work even without a UDP socket.
    let endpoint = Endpoint::client(SocketAddr::from((Ipv6Addr::UNSPECIFIED, 0)))
        .or_else(|_| Endpoint::client(SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0))));

    let request = JoinRequest {
        secret: token.secret().to_vec(),
        datacenter: datacenter.to_owned(),
        requests: keys
            .0
            .iter()
            .take(Kind::ALL.len())
            .map(|k| k.csr.clone())
            .collect(),
        cli_request: keys
            .command_line()
            .map(|k| k.csr.clone())
            .unwrap_or_default(),
    }
    .encode_to_vec();
    let setup = RedeemAttempt {
        endpoint,
        quic,
        tls,
        name: format!("gateway.{}.{}", token.issuer, token.domain),
        request,
    };

    let until = Instant::now() + TOTAL_TIMEOUT;
    let mut failed: BTreeMap<String, String> = BTreeMap::new();
    let mut first = true;
    while Instant::now() < until {
        failed.clear();
        let mut hopeless = false;
        match round(&setup, token, proxy, first, &mut failed, &mut hopeless).await {
            Ok(Some((mut granted, address))) => {
                if let Ok(endpoint) = &setup.endpoint {
                    endpoint.close(VarInt::from_u32(0), b"");
                    // Lets the last acknowledgement go out.
                    let _ = tokio::time::timeout(Duration::from_millis(300), endpoint.wait_idle())
                        .await;
                }

                // Gateways of one datacenter do not link to each other.
                if datacenter == token.issuer {
                    return Ok(granted);
                }
                if granted.peers.is_empty() {
                    granted.peers.clone_from(&token.addresses);
                }
                // The address that worked comes first.
                granted.peers.retain(|p| *p != address);
                granted.peers.insert(0, address);
                return Ok(granted);
            }
            Ok(None) if hopeless => break,
            Ok(None) => {}
            Err(error) => return Err(error),
        }

        first = false;
        tokio::time::sleep(ROUND_DELAY).await;
    }

    let all: Vec<String> = failed
        .into_iter()
        .map(|(what, reason)| format!("{what}: {reason}"))
        .collect();
    Err(JoinError::Unreachable(all.join("; ")))
}

/// Races all transports to all addresses, and returns the first result.
async fn round(
    setup: &RedeemAttempt,
    token: &Token,
    proxy: Option<&Proxy>,
    first: bool,
    failed: &mut BTreeMap<String, String>,
    hopeless: &mut bool,
) -> Result<Option<(JoinGrant, String)>, JoinError> {
    let mut resolved: Vec<(String, SocketAddr)> = Vec::new();
    for address in &token.addresses {
        match tokio::time::timeout(RESOLVE_TIMEOUT, tokio::net::lookup_host(address.as_str())).await
        {
            Ok(Ok(found)) => resolved.extend(found.map(|addr| (address.clone(), addr))),
            Ok(Err(e)) => {
                failed.insert(address.clone(), format!("the name is not known here ({e})"));
            }
            Err(_) => {
                failed.insert(address.clone(), "no answer from the resolver".to_owned());
            }
        }
    }

    let mut seen = std::collections::BTreeSet::new();
    resolved.retain(|(_, addr)| seen.insert(*addr));
    resolved.truncate(MAX_DIALLED_ADDRESSES);

    let delay = |head_start: Duration, i: usize| {
        let head_start = if first { head_start } else { Duration::ZERO };
        head_start + ADDRESS_DELAY * u32::try_from(i).unwrap_or(u32::MAX)
    };
    let mut attempts: FuturesUnordered<AttemptFuture<'_>> = FuturesUnordered::new();
    for (i, (address, addr)) in resolved.iter().enumerate() {
        attempts.push(attempt(
            delay(Duration::ZERO, i),
            TransportKind::Quic,
            address,
            setup.by_quic(*addr),
        ));
        attempts.push(attempt(
            delay(TCP_DELAY, i),
            TransportKind::Tcp,
            address,
            setup.by_tcp(*addr),
        ));
    }
    if let Some(proxy) = proxy {
        for (i, address) in token
            .addresses
            .iter()
            .filter(|a| proxy.serves(a))
            .enumerate()
        {
            attempts.push(attempt(
                delay(PROXY_DELAY, i),
                TransportKind::Proxy,
                address,
                setup.by_proxy(proxy, address),
            ));
        }
    }

    while let Some((path, address, result)) = attempts.next().await {
        match result {
            Ok(done) => return Ok(Some(done)),
            Err(failure) => {
                let (reason, is_hopeless) = match failure {
                    RedeemError::Final(error) => return Err(error),
                    RedeemError::Unreachable(reason) => (reason, false),
                    RedeemError::Hopeless(reason) => (reason, true),
                };
                *hopeless |= is_hopeless;
                failed.insert(format!("{address} by {}", path.as_str()), reason);
            }
        }
    }
    Ok(None)
}

fn attempt<'a>(
    after: Duration,
    path: TransportKind,
    address: &str,
    work: impl Future<Output = Result<JoinReply, RedeemError>> + Send + 'a,
) -> AttemptFuture<'a> {
    let address = address.to_owned();
    Box::pin(async move {
        tokio::time::sleep(after).await;
        let result = match tokio::time::timeout(ATTEMPT_TIMEOUT, work).await {
            Ok(result) => result
                .and_then(|reply| granted(reply, path))
                .map(|granted| (granted, address.clone())),
            Err(_) => Err(RedeemError::Unreachable(format!(
                "no answer within {} s",
                ATTEMPT_TIMEOUT.as_secs()
            ))),
        };
        (path, address, result)
    })
}

fn granted(reply: JoinReply, path: TransportKind) -> Result<JoinGrant, RedeemError> {
    match reply.refusal() {
        Refusal::None
            if reply.certificates.len() == Kind::ALL.len() && !reply.authorities.is_empty() =>
        {
            Ok(JoinGrant {
                certificates: reply.certificates,
                cli_certificate: Some(reply.cli_certificate).filter(|pem| !pem.is_empty()),
                authorities: reply.authorities,
                peers: reply.peers,
                path: path.as_str(),
                clock_skew_ms: (reply.unix_ms > 0).then(|| {
                    reply
                        .unix_ms
                        .cast_signed()
                        .saturating_sub(unix_ms(SystemTime::now()).cast_signed())
                }),
                access: (!reply.primary.is_empty()).then_some(Access {
                    primary: reply.primary,
                    default_policy: reply.default_policy,
                }),
                tokens: reply.tokens.into_iter().map(Secret).collect(),
            })
        }
        Refusal::None => Err(RedeemError::Final(JoinError::Answer(
            "certificates are missing in it".to_owned(),
        ))),
        Refusal::Busy => Err(RedeemError::Unreachable(reply.text)),
        refusal => Err(RedeemError::Final(JoinError::Refused {
            refusal,
            text: reply.text,
        })),
    }
}

fn decoded(bytes: &[u8]) -> Result<JoinReply, RedeemError> {
    JoinReply::decode(bytes).map_err(|e| RedeemError::Final(JoinError::Answer(e.to_string())))
}

impl RedeemAttempt {
    async fn by_quic(&self, addr: SocketAddr) -> Result<JoinReply, RedeemError> {
        let endpoint = self
            .endpoint
            .as_ref()
            .map_err(|e| unreachable(format!("no UDP socket can be opened: {e}")))?;
        let connecting = endpoint
            .connect_with(self.quic.clone(), addr, &self.name)
            .map_err(unreachable)?;
        let conn = connecting.await.map_err(|e| match &e {
            ConnectionError::TimedOut => unreachable("no response over UDP"),
            other => failed(other.clone().into()),
        })?;

        let (mut send, mut recv) = conn.open_bi().await.map_err(|e| closed(&e))?;
        send.write_all(&self.request).await.map_err(unreachable)?;
        send.finish().map_err(unreachable)?;
        let bytes = recv
            .read_to_end(MAX_RESPONSE_BYTES)
            .await
            .map_err(|e| match &e {
                quinn::ReadToEndError::Read(quinn::ReadError::ConnectionLost(lost)) => closed(lost),
                _ => unreachable(&e),
            })?;
        decoded(&bytes)
    }

    async fn by_tcp(&self, addr: SocketAddr) -> Result<JoinReply, RedeemError> {
        self.exchange(connect(addr).await.map_err(unreachable)?)
            .await
    }

    async fn by_proxy(&self, proxy: &Proxy, address: &str) -> Result<JoinReply, RedeemError> {
        let (stream, _) = connect_through_proxy(proxy, address)
            .await
            .map_err(failed)?;
        self.exchange(stream).await
    }

    async fn exchange(&self, stream: TcpStream) -> Result<JoinReply, RedeemError> {
        let name = ServerName::try_from(self.name.clone()).map_err(unreachable)?;
        let connector = TlsConnector::from(Arc::clone(&self.tls));
        let handshake = connector.connect(name, stream).await;
        let mut stream = handshake.map_err(|error| failed(error.into()))?;
        if stream.get_ref().1.alpn_protocol() != Some(causeway_certs::tls_config::join::JOIN_ALPN) {
            return Err(unreachable("the server at this address is not a gateway"));
        }

        write_message(&mut stream, &self.request)
            .await
            .map_err(unreachable)?;
        decoded(
            &read_message(&mut stream, MAX_RESPONSE_BYTES)
                .await
                .map_err(unreachable)?,
        )
    }
}

/// Classifies a failed dial, and says what to do.
fn failed(error: DialError) -> RedeemError {
    match error.fault {
        Fault::Protocol => RedeemError::Unreachable(
            "this gateway cannot admit datacenters: it has no \"gateway.ca_key_file\"".to_owned(),
        ),
        fault if fault.is_temporary() => RedeemError::Unreachable(error.text),
        _ => RedeemError::Hopeless(error.text),
    }
}

fn closed(error: &ConnectionError) -> RedeemError {
    let throttled = match error {
        ConnectionError::ApplicationClosed(close) => {
            Throttled::from_code(close.error_code.into_inner())
        }
        _ => None,
    };
    RedeemError::Unreachable(
        throttled.map_or_else(|| error.to_string(), |reason| reason.text().to_owned()),
    )
}
