//! Redeems a join token, for a new datacenter.

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use causeway_certs::requests::KeyRequest;
use causeway_util::clock::unix_ms;
use prost::Message;
use quinn::{ConnectionError, Endpoint, VarInt};
use tokio::time::timeout;

use super::super::attempt_limit::Throttled;
use super::super::wire::{JoinReply, JoinRequest, Kind, Refusal};
use super::super::{JoinError, JoinGrant, Secret, Token};
use super::{read_message, write_message};
use crate::config::Access;
use crate::transport::address::{dial_timeout, is_websocket};
use crate::transport::fault::{DialError, Fault};
use crate::transport::happy_eyeballs::Guard;
use crate::transport::happy_eyeballs::race::{
    ClientTls, Connection, Connector, DialTarget, Failures, Route,
};
use crate::transport::network_request::network_request;
use crate::transport::qlog::writer::Qlog;
use crate::transport::{
    Congestion, DelayedTransport, Egress, Proxy, Settings, TransportKind, Transports,
};

/// Timeout for a dial, and for the request after it.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for all attempts.
const TOTAL_TIMEOUT: Duration = Duration::from_secs(20);
/// Largest response, in bytes.
const MAX_RESPONSE_BYTES: u32 = 256 << 10;
/// Delay between rounds over all addresses.
const ROUND_DELAY: Duration = Duration::from_millis(500);
/// The transports, and their delays in milliseconds.
const TRANSPORTS: [(TransportKind, u64); 3] = [
    (TransportKind::Quic, 0),
    (TransportKind::Tcp, 300),
    (TransportKind::Proxy, 500),
];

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
    /// Retrying is useless.
    Final(JoinError),
}

fn unreachable(e: impl std::fmt::Display) -> RedeemError {
    RedeemError::Unreachable(e.to_string())
}

/// Calls [`redeem_through`] without a proxy.
pub async fn redeem(token: &Token, datacenter: &str, keys: &Keys) -> Result<JoinGrant, JoinError> {
    Box::pin(redeem_through(token, datacenter, keys, &Egress::default())).await
}

/// Has the keys signed by a gateway named in the token, over the first transport that works.
/// `datacenter`: name of this datacenter.
pub async fn redeem_through(
    token: &Token,
    datacenter: &str,
    keys: &Keys,
    egress: &Egress,
) -> Result<JoinGrant, JoinError> {
    let tls = causeway_certs::tls_config::join::client(token.pin()?, &token.issuer, &token.domain)
        .map_err(|e| JoinError::Answer(e.to_string()))?;
    let tls = ClientTls {
        quic: Arc::clone(&tls),
        tcp: tls,
    };
    // TCP may work even without a UDP socket.
    let endpoint = Endpoint::client(SocketAddr::from((Ipv6Addr::UNSPECIFIED, 0)))
        .or_else(|_| Endpoint::client(SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0))))
        .map_err(|error| DialError::other(error).about("no UDP socket can be opened"));
    let settings = Arc::new(Settings {
        domain: token.domain.clone(),
        transports: Transports::default(),
        congestion: Congestion::Cubic,
        stream_window: MAX_RESPONSE_BYTES,
        receive_window: MAX_RESPONSE_BYTES,
    });
    let guard = Guard::new(&[], None, &token.addresses);
    let connector = Connector::new(
        endpoint.clone(),
        settings,
        egress.clone(),
        Qlog::new(datacenter, None),
        guard,
    );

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
    let (mut granted, route) = ask_until_answered(&connector, &tls, token, &request).await?;
    if let Ok(endpoint) = &endpoint {
        endpoint.close(VarInt::from_u32(0), b"");
        // Lets the last acknowledgement go out.
        let _ = timeout(Duration::from_millis(300), endpoint.wait_idle()).await;
    }

    // Gateways of one datacenter do not link to each other.
    if datacenter != token.issuer {
        if granted.peers.is_empty() {
            granted.peers.clone_from(&token.addresses);
        }
        // The address that worked comes first.
        let address = route.address.to_string();
        granted.peers.retain(|peer| *peer != address);
        granted.peers.insert(0, address);
    }
    Ok(granted)
}

async fn ask_until_answered(
    connector: &Connector,
    tls: &ClientTls,
    token: &Token,
    request: &[u8],
) -> Result<(JoinGrant, Route), JoinError> {
    let until = Instant::now() + TOTAL_TIMEOUT;
    let delayed = |(kind, ms)| DelayedTransport {
        kind,
        after: Duration::from_millis(ms),
    };
    let mut target = DialTarget {
        addresses: token.addresses.clone(),
        expect: Some(token.issuer.clone()),
        transports: TRANSPORTS.map(delayed).into(),
        deadline: dial_timeout(&token.addresses, ATTEMPT_TIMEOUT),
        ..DialTarget::default()
    };
    loop {
        let (error, may_pass) = match connector.connect(&target, tls).await {
            Ok(won) => {
                let reply = timeout(ATTEMPT_TIMEOUT, exchange(won.connection, request)).await;
                let reply =
                    reply.unwrap_or_else(|_| Err(unreachable("connected, but no response came")));
                let route = won.route;
                let reason = match reply.and_then(|reply| granted(reply, &route)) {
                    Ok(granted) => return Ok((granted, route)),
                    Err(RedeemError::Final(error)) => return Err(error),
                    Err(RedeemError::Unreachable(reason)) => reason,
                };
                // A route that only completes handshakes must not win every round.
                target
                    .addresses
                    .sort_by_key(|address| *address == route.address.to_string());
                for transport in &mut target.transports {
                    transport.after = if transport.kind == route.kind {
                        ATTEMPT_TIMEOUT / 3
                    } else {
                        Duration::ZERO
                    };
                }
                let reasons = format!("{} by {}: {reason}", route.address, route.kind.as_str());
                (
                    JoinError::Unreachable {
                        reasons,
                        advice: String::new(),
                    },
                    true,
                )
            }
            Err(failures) => (
                explain(&failures, token, connector.proxy().as_ref()),
                failures.0.values().all(|error| error.fault.is_temporary()),
            ),
        };
        if !may_pass || Instant::now() >= until {
            return Err(error);
        }
        tokio::time::sleep(ROUND_DELAY).await;
    }
}

/// Lists the failed dials, and says what to do about the address that asks least of a network.
fn explain(failures: &Failures, token: &Token, proxy: Option<&Proxy>) -> JoinError {
    let reasons = failures
        .0
        .iter()
        .map(|((kind, address), error)| format!("{address} by {}: {error}", kind.as_str()));
    let reasons = Vec::from_iter(reasons).join("; ");
    let websocket = token.addresses.iter().find(|address| is_websocket(address));
    let best = websocket.or(token.addresses.first());
    let of_best = failures
        .0
        .iter()
        .filter(|((_, address), _)| Some(address) == best);
    // The proxy is the last transport, and the one that a network with a proxy expects.
    let telling = of_best.max_by_key(|((kind, _), error)| (error.fault == Fault::Protocol, *kind));
    let advice = telling.and_then(|((kind, address), error)| {
        let proxy = proxy.filter(|_| *kind == TransportKind::Proxy);
        let advice = match error.fault {
            Fault::Protocol => {
                "Either no gateway answers there, or it has no \"gateway.ca_key_file\" and cannot \
                 admit datacenters."
            }
            Fault::OuterCertificate => {
                "Name the CA of the reverse proxy, or of TLS inspection, with -websocket-ca-file."
            }
            Fault::Authority => "If TLS must be inspected, give the hub a wss:// address.",
            Fault::ProxyLogin | Fault::ProxyDown => "Correct -proxy or HTTPS_PROXY.",
            Fault::ProxyProtocol => "Turn the PROXY protocol off at the hub's load balancer.",
            Fault::BeyondProxy | Fault::Refused => "Check that a gateway runs at this address.",
            Fault::Silent | Fault::NoRoute | Fault::Name if proxy.is_none() => {
                "Allow outgoing UDP or TCP to one of these addresses, or set a proxy (HTTPS_PROXY \
                 or -proxy)."
            }
            _ => "",
        };
        let request = network_request("", &address.parse().ok()?, proxy, error);
        let request = request.map(|text| format!("\n\nSend this to your network team:\n  {text}"));
        Some(format!(" {advice}").trim_end().to_owned() + &request.unwrap_or_default())
    });
    JoinError::Unreachable {
        reasons,
        advice: advice.unwrap_or_default(),
    }
}

fn granted(reply: JoinReply, route: &Route) -> Result<JoinGrant, RedeemError> {
    match reply.refusal() {
        Refusal::None
            if reply.certificates.len() == Kind::ALL.len() && !reply.authorities.is_empty() =>
        {
            Ok(JoinGrant {
                certificates: reply.certificates,
                cli_certificate: Some(reply.cli_certificate).filter(|pem| !pem.is_empty()),
                authorities: reply.authorities,
                peers: [reply.peers, reply.websocket_peers].concat(),
                path: route.transport().as_str(),
                used_proxy: route.kind == TransportKind::Proxy,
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

/// Sends the request, and reads the reply.
async fn exchange(connection: Connection, request: &[u8]) -> Result<JoinReply, RedeemError> {
    let limit = MAX_RESPONSE_BYTES as usize;
    let bytes = match connection {
        Connection::Quic(conn) => {
            let (mut send, mut recv) = conn.open_bi().await.map_err(|e| closed(&e))?;
            send.write_all(request).await.map_err(unreachable)?;
            send.finish().map_err(unreachable)?;
            recv.read_to_end(limit).await.map_err(|e| match &e {
                quinn::ReadToEndError::Read(quinn::ReadError::ConnectionLost(lost)) => closed(lost),
                _ => unreachable(&e),
            })?
        }
        Connection::Tls(mut stream) => {
            write_message(&mut stream, request)
                .await
                .map_err(unreachable)?;
            read_message(&mut stream, limit)
                .await
                .map_err(unreachable)?
        }
    };
    JoinReply::decode(&bytes[..]).map_err(|e| RedeemError::Final(JoinError::Answer(e.to_string())))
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
