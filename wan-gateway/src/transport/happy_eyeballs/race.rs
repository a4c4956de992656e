//! Races the transports and addresses of a gateway, with staggered starts (Happy Eyeballs).
#![allow(clippy::disallowed_methods, reason = "times the attempts")]

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use tokio::net::TcpStream;
use tokio::sync::OnceCell;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::Guard;
use super::lookups::Lookups;
use super::refusals::Refusals;
use crate::transport::address::Address;
use crate::transport::fault::{DialError, Fault};
use crate::transport::qlog::writer::Qlog;
use crate::transport::sockets::{self, ByteStream};
use crate::transport::{DelayedTransport, Egress, Proxy, Settings, TransportKind};

/// Delay between dials of several addresses of one target.
const CONNECTION_ATTEMPT_DELAY: Duration = Duration::from_millis(150);
/// Most addresses that are dialled for one name, and for a target that a peer has advertised.
const MAX_DIALLED_ADDRESSES: usize = 8;

/// A gateway to dial, and the transports to race.
#[derive(Default)]
pub(crate) struct DialTarget {
    pub(crate) addresses: Vec<String>,
    /// The machine for direct connections, in place of those that the addresses resolve to.
    pub(crate) at: Option<SocketAddr>,
    /// Datacenter that must answer; `None`: any.
    pub(crate) expect: Option<String>,
    /// Gateway that must answer, if several share an address; `None`: any.
    pub(crate) gateway: Option<String>,
    pub(crate) transports: Vec<DelayedTransport>,
    pub(crate) deadline: Duration,
    /// Whether an operator asks for the dial, so that a proxy is asked although it has refused.
    pub(crate) ignores_refusals: bool,
}

/// The TLS configurations for one purpose: a join, a link or flows.
pub(crate) struct ClientTls {
    pub(crate) quic: Arc<rustls::ClientConfig>,
    pub(crate) tcp: Arc<rustls::ClientConfig>,
}

/// One way to a gateway.
#[derive(Debug, Clone)]
pub(crate) struct Route {
    pub(crate) address: Address,
    /// QUIC, TCP or the proxy. A WebSocket takes one of the last two.
    pub(crate) kind: TransportKind,
    /// The machine to connect to, which may be the proxy.
    pub(crate) via: SocketAddr,
}

impl Route {
    /// Whether the connection passes no proxy that we know of.
    pub(crate) fn is_direct(&self) -> bool {
        self.kind != TransportKind::Proxy && !self.address.is_websocket()
    }

    /// The transport that operators see.
    pub(crate) fn transport(&self) -> TransportKind {
        if self.address.is_websocket() {
            TransportKind::WebSocket
        } else {
            self.kind
        }
    }
}

/// A connection after its handshakes.
pub(crate) enum Connection {
    Quic(quinn::Connection),
    Tls(Box<tokio_rustls::client::TlsStream<Box<dyn ByteStream>>>),
}

/// The winner of a race.
pub(crate) struct Winner {
    pub(crate) connection: Connection,
    pub(crate) route: Route,
    /// How it won, for operators.
    pub(crate) reason: String,
}

/// The error of each transport at each address.
#[derive(Debug, Default)]
pub(crate) struct Failures(pub(crate) BTreeMap<(TransportKind, String), DialError>);

impl Failures {
    /// Keeps the error that tells most: an explicit refusal tells more than a timeout.
    fn add(&mut self, kind: TransportKind, address: String, error: DialError) {
        let known = self
            .0
            .entry((kind, address))
            .or_insert_with(|| error.clone());
        if error.fault > known.fault {
            *known = error;
        }
    }

    fn by_transport(&self) -> BTreeMap<TransportKind, DialError> {
        let mut all = Vec::from_iter(&self.0);
        all.sort_by_key(|(_, error)| error.fault);
        all.into_iter()
            .map(|((kind, address), error)| (*kind, error.clone().about(address)))
            .collect()
    }

    pub(crate) fn summary(&self) -> DialError {
        if self.0.is_empty() {
            return DialError::new(
                Fault::Other,
                "gateway.transports allows no way to this address",
            );
        }
        let named = self
            .by_transport()
            .into_iter()
            .map(|(kind, error)| (kind.as_str(), error));
        super::summary(&named.collect())
    }
}

/// The settings of the way out, and what dials have learnt about it. A reload replaces both.
#[derive(Debug, Default)]
pub(super) struct EgressState {
    pub(super) egress: Egress,
    pub(super) refusals: Mutex<Refusals>,
    pub(super) outer_tls: OnceCell<Arc<rustls::ClientConfig>>,
    /// The keys are `host:port`. See [`super::attempt`].
    pub(super) wants_internal_name: Mutex<BTreeMap<String, (bool, std::time::Instant)>>,
}

/// Makes every connection to the gateway of another datacenter.
#[derive(Debug)]
pub(crate) struct Connector {
    pub(crate) endpoint: Result<quinn::Endpoint, DialError>,
    pub(super) settings: Arc<Settings>,
    pub(crate) qlog: Qlog,
    pub(crate) lookups: Lookups,
    pub(super) guard: Guard,
    state: ArcSwap<EgressState>,
}

impl Connector {
    pub(crate) fn new(
        endpoint: Result<quinn::Endpoint, DialError>,
        settings: Arc<Settings>,
        egress: Egress,
        qlog: Qlog,
        guard: Guard,
    ) -> Self {
        let (lookups, state) = Default::default();
        let connector = Self {
            endpoint,
            settings,
            qlog,
            lookups,
            guard,
            state,
        };
        connector.set_egress(egress);
        connector
    }

    pub(crate) fn set_egress(&self, egress: Egress) {
        self.state.store(Arc::new(EgressState {
            egress,
            ..EgressState::default()
        }));
    }

    pub(crate) fn proxy(&self) -> Option<Proxy> {
        self.state.load().egress.proxy.clone()
    }

    /// Races all transports to all addresses of a target, and returns the first connection.
    pub(crate) async fn connect(
        &self,
        target: &DialTarget,
        tls: &ClientTls,
    ) -> Result<Winner, Failures> {
        let race = Race {
            connector: self,
            state: self.state.load_full(),
            target,
            tls,
            advertised: Mutex::default(),
            stages: Mutex::default(),
            failures: Mutex::default(),
        };
        Box::pin(race.run()).await
    }
}

/// The state of one dial.
pub(super) struct Race<'a> {
    pub(super) connector: &'a Connector,
    pub(super) state: Arc<EgressState>,
    pub(super) target: &'a DialTarget,
    pub(super) tls: &'a ClientTls,
    /// The machines that are dialled on the word of a peer.
    advertised: Mutex<BTreeSet<SocketAddr>>,
    /// The errors for attempts that are still under way at the deadline.
    stages: Mutex<Failures>,
    failures: Mutex<Failures>,
}

impl Race<'_> {
    async fn run(self) -> Result<Winner, Failures> {
        let started = Instant::now();
        let addresses = self.addresses();
        let mut transports = self.target.transports.clone();
        transports.retain(|it| {
            addresses
                .iter()
                .any(|address| self.leads_to(it.kind, address))
        });
        // A transport that does not take part has no head start.
        let first = transports
            .iter()
            .map(|it| it.after)
            .min()
            .unwrap_or_default();
        transports.iter_mut().for_each(|it| it.after -= first);

        let mut lanes = Vec::new();
        for transport in &transports {
            let served = addresses
                .iter()
                .filter(|address| self.leads_to(transport.kind, address));
            for (place, address) in (0..).zip(served) {
                let start = started + transport.after + CONNECTION_ATTEMPT_DELAY * place;
                lanes.push(self.try_address(transport.kind, address, start));
            }
        }
        let won = timeout(self.target.deadline, first_success(lanes)).await;

        let mut failures = self.failures.into_inner();
        let Ok(Ok((connection, route))) = won else {
            for (key, error) in self.stages.into_inner().0 {
                // A machine without IPv6 has no route to some addresses of many names.
                if failures
                    .0
                    .get(&key)
                    .is_none_or(|it| it.fault == Fault::NoRoute)
                {
                    failures.0.insert(key, error);
                }
            }
            return Err(failures);
        };
        let errors = failures
            .by_transport()
            .into_iter()
            .map(|(kind, error)| (kind, error.text));
        let reason = match self.connector.settings.transports.quic {
            _ if route.address.is_websocket() => {
                format!("{} answered by {}", route.address, route.kind.as_str())
            }
            false => format!(
                "gateway.transports turns QUIC off; {} answered",
                route.kind.as_str()
            ),
            true => super::origin(
                route.kind,
                &transports,
                started.elapsed(),
                &errors.collect(),
                "",
            ),
        };
        Ok(Winner {
            connection,
            route,
            reason,
        })
    }

    fn addresses(&self) -> Vec<Address> {
        let mut all = Vec::new();
        for text in &self.target.addresses {
            let has_room =
                all.len() < MAX_DIALLED_ADDRESSES || self.connector.guard.is_configured(text);
            match text.parse() {
                Ok(address) if has_room && !all.contains(&address) => all.push(address),
                Ok(_) => {}
                Err(error) => {
                    let error = DialError::new(Fault::Name, format!("it is no address: {error}"));
                    self.failures
                        .lock()
                        .add(TransportKind::Tcp, text.clone(), error);
                }
            }
        }
        all
    }

    /// Whether this transport is used for this address.
    fn leads_to(&self, kind: TransportKind, address: &Address) -> bool {
        let Connector {
            guard, settings, ..
        } = self.connector;
        let authority = address.authority();
        settings.transports.allow(kind)
            && match kind {
                TransportKind::Quic => !address.is_websocket(),
                TransportKind::Proxy => {
                    self.proxy_for(kind)
                        .is_some_and(|proxy| proxy.serves(&authority))
                        && (guard.is_configured(&address.to_string())
                            || guard.allows_by_proxy(&authority))
                }
                _ => true,
            }
    }

    pub(super) fn proxy_for(&self, kind: TransportKind) -> Option<&Proxy> {
        self.state
            .egress
            .proxy
            .as_ref()
            .filter(|_| kind == TransportKind::Proxy)
    }

    /// Notes how far an attempt has come, as the error for the case that it gets no further.
    pub(super) fn note_stage(&self, route: &Route, error: DialError) {
        self.stages
            .lock()
            .add(route.kind, route.address.to_string(), error);
    }

    /// Races the machines of an address, or those of the proxy, up to the end of the handshakes.
    async fn try_address(
        &self,
        kind: TransportKind,
        address: &Address,
        start: Instant,
    ) -> Result<(Connection, Route), ()> {
        let within = self.target.deadline;
        let key = (kind, address.to_string());
        let proxy = self.proxy_for(kind);
        let name = &proxy.map_or_else(|| address.authority(), |proxy| proxy.address().to_owned());
        let of_proxy =
            |error: DialError| proxy.map_or(error.clone(), |proxy| proxy.unreachable(error));
        let fail = &|error| self.failures.lock().add(kind, address.to_string(), error);

        let unresolved = of_proxy(DialError::new(
            Fault::Name,
            format!("no answer from the resolver within {within:?}"),
        ));
        self.stages
            .lock()
            .0
            .entry(key.clone())
            .or_insert(unresolved.clone());
        let machines = match self.target.at.filter(|_| proxy.is_none()) {
            Some(at) => vec![at],
            None => {
                let found = self.connector.lookups.resolve(name).await;
                let found = found.map_err(|error| fail(of_proxy(error)))?;
                match proxy {
                    Some(_) => found,
                    None => self.permitted(address, found).map_err(fail)?,
                }
            }
        };
        if let Some(stage) = self
            .stages
            .lock()
            .0
            .get_mut(&key)
            .filter(|stage| **stage == unresolved)
        {
            *stage = DialError::new(Fault::Silent, format!("no answer within {within:?}"));
        }

        sleep_until(start).await;
        let attempt = |via| async move {
            let route = Route {
                address: address.clone(),
                kind,
                via,
            };
            let connection = self.attempt(&route).await.map_err(fail)?;
            self.connector.lookups.prefer(name, via);
            Ok::<_, ()>((connection, route))
        };
        let result = first_to_answer(machines, attempt).await;
        self.stages.lock().0.remove(&key);
        result.map_err(drop)
    }

    /// Leaves out the machines that no peer may make us dial.
    fn permitted(
        &self,
        address: &Address,
        mut found: Vec<SocketAddr>,
    ) -> Result<Vec<SocketAddr>, DialError> {
        let guard = &self.connector.guard;
        if guard.is_configured(&address.to_string()) {
            return Ok(found);
        }
        found.retain(|addr| guard.allows(*addr));
        if found.is_empty() {
            let text = "skipped: a peer advertised it, and it is an address of this machine";
            return Err(DialError::new(Fault::Other, text));
        }
        let mut dialled = self.advertised.lock();
        found.retain(|addr| {
            dialled.contains(addr) || dialled.len() < MAX_DIALLED_ADDRESSES && dialled.insert(*addr)
        });
        Ok(found)
    }
}

/// Returns the first success, or else the last error.
async fn first_success<T, E>(
    attempts: Vec<impl Future<Output = Result<T, E>>>,
) -> Result<T, Option<E>> {
    let mut attempts = FuturesUnordered::from_iter(attempts);
    let mut last = None;
    while let Some(result) = attempts.next().await {
        match result {
            Ok(won) => return Ok(won),
            Err(error) => last = Some(error),
        }
    }
    Err(last)
}

/// Dials the machines of one name with staggered starts.
pub(crate) async fn first_to_answer<T, E, F: Future<Output = Result<T, E>>>(
    mut machines: Vec<SocketAddr>,
    dial: impl Fn(SocketAddr) -> F,
) -> Result<T, Option<E>> {
    machines.truncate(MAX_DIALLED_ADDRESSES);
    let mut attempts = Vec::new();
    for (place, machine) in (0..).zip(machines) {
        let attempt = dial(machine);
        attempts.push(async move {
            if place > 0 {
                sleep(CONNECTION_ATTEMPT_DELAY * place).await;
            }
            attempt.await
        });
    }
    first_success(attempts).await
}

impl Proxy {
    /// Connects to a web server at `host:port` through the proxy.
    pub async fn connect(&self, target: &str) -> std::io::Result<TcpStream> {
        let found = Lookups::default().resolve(self.address()).await;
        let machines = found.map_err(|error| std::io::Error::other(self.unreachable(error)))?;
        let attempt = |machine| async move {
            let mut stream = sockets::connect(machine)
                .await
                .map_err(|error| self.unreachable(error))?;
            self.open_tunnel(&mut stream, target)
                .await
                .map_err(|error| error.about(target))?;
            Ok(stream)
        };
        let connected = first_to_answer(machines, attempt).await;
        connected.map_err(|error| {
            std::io::Error::other(error.unwrap_or_else(|| self.unreachable("no address")))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn one_of_several_machines_that_is_down_keeps_nobody_from_the_others() {
        let [silent, refuses, answers] =
            [1, 2, 3].map(|n| SocketAddr::from(([192, 0, 2, n], 3128)));
        let dial = move |addr| async move {
            match addr {
                _ if addr == silent => std::future::pending().await,
                _ if addr == refuses => Err("refused"),
                _ => Ok(addr),
            }
        };
        assert_eq!(
            first_to_answer(vec![silent, refuses, answers], dial).await,
            Ok(answers)
        );
        assert_eq!(
            first_to_answer(vec![refuses], dial).await,
            Err(Some("refused"))
        );
    }
}
