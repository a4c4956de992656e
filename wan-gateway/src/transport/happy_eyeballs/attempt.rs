//! One attempt of a race: it connects over one route, and does the handshakes.
//!
//! The TLS server name is the host that was dialled, because that is what firewalls allow. Releases
//! up to 0.4.0 sent an internal name such as `gateway.dc1.consul`, which rules may still expect, and
//! by which their gateways choose among siblings. So an attempt tries the other name if the first
//! fails, and the next one begins with the name that worked. An IP address is no server name, and
//! begins with the internal one. The verifiers check the datacenter, whichever name was sent.
#![allow(
    clippy::disallowed_methods,
    reason = "dials, and reads the clock and the system's CAs"
)]

use std::sync::Arc;
use std::time::{Duration, Instant};

use causeway_certs::material::system_bundles;
use causeway_certs::tls_config::https_client_from_pem;
use futures::future::Either::{Left, Right};
use quinn::crypto::rustls::QuicClientConfig;
use rustls_pki_types::ServerName;
use socket2::SockRef;
use tokio::sync::Notify;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

use super::MAX_REMEMBERED;
use super::race::{Connection, Race, Route};
use crate::transport::address::Address;
use crate::transport::fault::{DialError, Fault};
use crate::transport::server_id::ServerId;
use crate::transport::sockets::{self, ByteStream};
use crate::transport::tls::{FLOWS_ALPN, TCP_ALPN};
use crate::transport::{quic, websocket};

/// The time that a handshake may be silent, beyond the time that its connection took, before the
/// other name is tried beside it. Some firewalls drop a connection for its name without a word.
const OTHER_NAME_DELAY: Duration = Duration::from_secs(1);
/// The time after which the usual name is tried first again.
const NAME_MEMORY: Duration = Duration::from_secs(600);

impl Race<'_> {
    /// Connects over a route, unless a proxy on it has just refused that.
    pub(super) async fn attempt(&self, route: &Route) -> Result<Connection, DialError> {
        if route.kind.is_quic() {
            return self.quic(route).await;
        }
        let key = (route.via, route.address.to_string());
        let refusals = &self.state.refusals;
        // The configured peers alone try a refused login again, also for the doctor.
        let is_configured = |address: &str| self.connector.guard.is_configured(address);
        if !is_configured(&key.1)
            && let Some(error) = refusals
                .lock()
                .login(Instant::now(), route.via, is_configured)
        {
            return Err(error.clone());
        }
        if !self.target.ignores_refusals {
            refusals.lock().admit(Instant::now(), &key)?;
        }

        let result = Box::pin(self.tcp(route)).await;
        match &result {
            _ if route.is_direct() => {}
            Ok(_) => refusals.lock().passed(&key),
            Err(error) if error.fault.is_temporary() && error.fault != Fault::Interrupted => {
                refusals.lock().passed(&key);
            }
            Err(error) => {
                if refusals.lock().refused(Instant::now(), key, error)
                    && !error.fault.is_temporary()
                {
                    tracing::warn!(
                        address = %route.address,
                        %error,
                        "a proxy refuses a link; retrying slowly, and at once after a reload"
                    );
                }
            }
        }
        result
    }

    /// The server names to try, each with whether it is the internal one.
    fn names(&self, address: &Address) -> Vec<(ServerName<'static>, bool)> {
        let domain = &self.connector.settings.domain;
        let general = match &self.target.expect {
            Some(datacenter) => format!("gateway.{datacenter}.{domain}"),
            None => format!("gateway.{domain}"),
        };
        let exact = self
            .target
            .gateway
            .iter()
            .map(|gateway| format!("{gateway}.{general}"));
        let mut internal = exact
            .chain([general.clone()])
            .flat_map(ServerName::try_from);
        let host = address.server_name().map(|name| (name, false));
        let mut names = Vec::from_iter(host);
        // No proxy reads the name inside a WebSocket.
        if !address.is_websocket() {
            names.extend(internal.next().map(|name| (name, true)));
        }
        let known = self
            .state
            .wants_internal_name
            .lock()
            .get(&address.authority())
            .copied();
        let known = known
            .filter(|(_, since)| since.elapsed() < NAME_MEMORY)
            .map(|(wants, _)| wants);
        if known.unwrap_or(address.ip().is_some()) {
            names.reverse();
        }
        names
    }

    async fn quic(&self, route: &Route) -> Result<Connection, DialError> {
        let connector = self.connector;
        let endpoint = connector.endpoint.as_ref().map_err(DialError::clone)?;
        let crypto = QuicClientConfig::try_from(Arc::clone(&self.tls.quic));
        let mut client = quinn::ClientConfig::new(Arc::new(crypto.map_err(DialError::other)?));
        let trace = match self.carries_flows() {
            true => None,
            false => connector.qlog.open(true, route.via).await,
        };
        client.transport_config(quic::endpoint::connection(&connector.settings, trace));
        if let Some(gateway) = &self.target.gateway {
            quic::endpoint::address_gateway(&mut client, gateway);
        }
        // Silence says nothing about the name here, so QUIC follows what TCP has learnt.
        let names = self.names(&route.address);
        let name = names
            .first()
            .map(|(name, _)| name.to_str())
            .unwrap_or_default();
        let connecting = endpoint.connect_with(client, route.via, &name);
        Ok(Connection::Quic(
            connecting.map_err(DialError::other)?.await?,
        ))
    }

    fn carries_flows(&self) -> bool {
        self.tls
            .tcp
            .alpn_protocols
            .iter()
            .any(|it| it == FLOWS_ALPN)
    }

    async fn tcp(&self, route: &Route) -> Result<Connection, DialError> {
        let mut names = self.names(&route.address).into_iter();
        let invalid = || DialError::new(Fault::Name, "the host is not valid for TLS");
        let name = names.next().ok_or_else(invalid)?;
        let began = Instant::now();
        let stream = self.open(route).await?;
        let first = Box::pin(self.handshake(stream, route, name));
        let Some(other) = names.next() else {
            return first.await;
        };

        let has_failed = Notify::new();
        let patience = match route.address.ip() {
            Some(_) => self.target.deadline,
            None => OTHER_NAME_DELAY + began.elapsed(),
        };
        let second = Box::pin(async {
            let _ = timeout(patience, has_failed.notified()).await;
            self.handshake(self.open(route).await?, route, other).await
        });
        let (first, second) = match futures::future::select(first, second).await {
            Left((Ok(connection), _)) | Right((Ok(connection), _)) => return Ok(connection),
            Left((Err(error), _)) if error.fault.is_of_gateway() => return Err(error),
            Left((Err(error), second)) => {
                self.note_stage(route, error.clone());
                has_failed.notify_one();
                (Err(error), second.await)
            }
            Right((second, first)) => (first.await, second),
        };
        match second {
            Err(error) if !error.fault.is_of_gateway() => first,
            second => first.or(second),
        }
    }

    /// Opens the stream of bytes that leads to the gateway.
    async fn open(&self, route: &Route) -> Result<Box<dyn ByteStream>, DialError> {
        let within = self.target.deadline;
        let stream = match self.proxy_for(route.kind) {
            Some(proxy) => {
                let silent = proxy.unreachable(format!("no answer within {within:?}"));
                self.note_stage(route, silent);
                let mut stream = sockets::connect(route.via)
                    .await
                    .map_err(|e| proxy.unreachable(e))?;
                let text = format!(
                    "the proxy {} does not reach it within {within:?}",
                    proxy.address()
                );
                self.note_stage(route, DialError::new(Fault::BeyondProxy, text));
                proxy
                    .open_tunnel(&mut stream, &route.address.authority())
                    .await?;
                stream
            }
            None => sockets::connect(route.via).await?,
        };
        let text = format!("connected, but no gateway answered within {within:?}");
        self.note_stage(route, DialError::new(Fault::Mute, text));

        if self.carries_flows() {
            sockets::tune_for_flows(&SockRef::from(&stream));
        }
        if !route.address.is_websocket() {
            return Ok(Box::new(stream));
        }
        let gateway = self.target.gateway.as_deref().map(ServerId::of);
        let tls = self.outer_tls().await?;
        Box::pin(websocket::connect(stream, &route.address, tls, gateway)).await
    }

    /// The TLS around a WebSocket. Its CAs are trusted for nothing else.
    async fn outer_tls(&self) -> Result<Arc<rustls::ClientConfig>, DialError> {
        let load = || async {
            let mut pem = self.state.egress.websocket_authorities.clone();
            for path in system_bundles() {
                match tokio::fs::read(&path).await {
                    Ok(bytes) => pem.extend(["\n", &String::from_utf8_lossy(&bytes)]),
                    Err(error) => {
                        tracing::warn!(path = %path.display(), %error, "cannot read CAs for wss:// addresses")
                    }
                }
            }
            https_client_from_pem(&pem, "", "").map_err(DialError::other)
        };
        self.state.outer_tls.get_or_try_init(load).await.cloned()
    }

    async fn handshake(
        &self,
        stream: Box<dyn ByteStream>,
        route: &Route,
        (name, is_internal): (ServerName<'static>, bool),
    ) -> Result<Connection, DialError> {
        let connector = TlsConnector::from(Arc::clone(&self.tls.tcp));
        let stream = connector.connect(name.clone(), stream).await;
        let stream = stream.map_err(|error| DialError::of_handshake(error, &name))?;
        let Some(protocol) = stream.get_ref().1.alpn_protocol() else {
            return Err(DialError::new(
                Fault::Protocol,
                "the server at this address is not a gateway",
            ));
        };

        let routes_by_name = protocol == TCP_ALPN && self.target.gateway.is_some();
        let mut wanted = self.state.wants_internal_name.lock();
        if wanted.len() >= MAX_REMEMBERED {
            wanted.pop_first();
        }
        let learnt = (is_internal || routes_by_name, Instant::now());
        let known = wanted.entry(route.address.authority()).or_insert(learnt);
        if known.0 != learnt.0 || routes_by_name || known.1.elapsed() >= NAME_MEMORY {
            *known = learnt;
        }
        Ok(Connection::Tls(Box::new(stream)))
    }
}
