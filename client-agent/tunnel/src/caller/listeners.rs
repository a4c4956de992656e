//! The `listeners` of the configuration: services of other datacenters at ordinary addresses, for
//! containers and machines without an agent.
//!
//! A connection to a listener becomes a flow like one to the service's virtual address, with the
//! same limits, metrics and token.
#![allow(
    clippy::disallowed_methods,
    reason = "reads the clock and draws random numbers"
)]

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr, SocketAddrV4};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use arc_swap::ArcSwap;
use causeway_util::network::Network;
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{Instant, sleep};

use super::peers::{FAILURE_LOG_DELAY, INTERVAL};
use super::published::exports_unknown;
use super::sockets::{bind, is_used};
use super::{ACCEPT_RETRY_DELAY, Addressing, Inner, Tunnel};
use crate::carrier::program::reset;
use crate::frame::{Miss, Refusal};
use crate::host::Host;

/// A service of another datacenter at an address of this machine.
#[derive(Debug)]
pub struct Listener {
    host: Host,
    address: SocketAddrV4,
    allow_from: Vec<Network>,
    is_listening: AtomicBool,
    /// The answer for DNS, which must not wait for the lock on the tunnel's state.
    addressing: ArcSwap<Addressing>,
}

impl Listener {
    /// Offers a selection to the clients in these networks.
    pub fn new(host: Host, address: SocketAddrV4, allow_from: Vec<Network>) -> Self {
        Self {
            addressing: ArcSwap::from_pointee(exports_unknown(&host.datacenter)),
            host,
            address,
            allow_from,
            is_listening: AtomicBool::new(false),
        }
    }

    fn admits(&self, client: IpAddr) -> bool {
        let client = client.to_canonical();
        self.allow_from
            .iter()
            .any(|network| network.contains(&client))
    }
}

impl Tunnel {
    /// Whether any listener is for this client.
    pub fn has_listener_for(&self, client: IpAddr) -> bool {
        self.0
            .parts
            .listeners
            .iter()
            .any(|listener| listener.admits(client))
    }

    /// Whether the configuration offers this selection to anybody.
    pub(super) fn has_listener(&self, host: &Host) -> bool {
        self.0
            .parts
            .listeners
            .iter()
            .any(|listener| listener.host == *host)
    }

    /// How a client on another machine addresses a selection; `None`: it is not offered to it.
    /// `assumed_ports`: those that the client may connect to, because its answer names no port.
    pub(super) fn listener_addressing(
        &self,
        host: &Host,
        client: IpAddr,
        assumed_ports: &BTreeSet<u16>,
    ) -> Option<Addressing> {
        let listeners = &self.0.parts.listeners;
        let listener = listeners
            .iter()
            .find(|listener| listener.admits(client) && listener.host == *host)?;
        for port in assumed_ports {
            let at = SocketAddrV4::new(*listener.address.ip(), *port);
            let other = match listeners.iter().find(|other| other.address == at) {
                Some(other) if other.host != *host && other.admits(client) => {
                    other.host.to_string()
                }
                None if is_used(*at.ip(), *port) => "another program".to_owned(),
                _ => continue,
            };
            let reason = format!(
                "its port at {at} leads to {other}; give the listener another address, or use SRV"
            );
            return Some(Addressing::Unavailable(reason.into()));
        }
        Some(Addressing::clone(&listener.addressing.load()))
    }

    /// Serves the listeners until the tunnel stops.
    pub(super) fn start_listeners(&self) {
        for listener in &self.0.parts.listeners {
            let tunnel = self.clone();
            let listener = listener.clone();
            self.0.tasks.spawn(async move {
                let both = async {
                    tokio::join!(tunnel.follow_listener(&listener), tunnel.0.serve(&listener))
                };
                tunnel.0.stop.run_until_cancelled(both).await
            });
        }
    }

    /// Keeps the instances and the exports of a listener known, and logs why it cannot be used.
    async fn follow_listener(&self, listener: &Listener) {
        let mut worked_at = Instant::now();
        let mut is_logged = false;
        loop {
            let inner = &self.0;
            let host = &listener.host;
            inner
                .await_exports(
                    &host.datacenter,
                    (Instant::now() + INTERVAL).into_std(),
                    true,
                )
                .await;
            inner.detect_redirect_rule().await;
            let followed = self.follow(host).await;
            // The name is kept even while it leads nowhere, so that its refusals are counted.
            inner.listen(host, None);

            let addressing = inner.addressing_of(listener);
            if *listener.addressing.swap(Arc::new(addressing.clone())) != addressing {
                inner.exports_version.invalidate();
            }
            let reason = match addressing {
                Addressing::Unavailable(reason) | Addressing::Unknown(reason) => {
                    Some((*reason).into())
                }
                _ => followed.err(),
            };
            match reason {
                None => (worked_at, is_logged) = (Instant::now(), false),
                Some(reason) if !is_logged && worked_at.elapsed() >= FAILURE_LOG_DELAY => {
                    is_logged = true;
                    tracing::warn!(service = %listener.host, address = %listener.address, %reason, "a listener cannot carry connections; retrying");
                }
                Some(_) => {}
            }
            sleep(INTERVAL).await;
        }
    }
}

impl Inner {
    fn addressing_of(&self, listener: &Listener) -> Addressing {
        let host = &listener.host;
        let published = self.published.load();
        let Some(exports) = published
            .get(&host.datacenter)
            .and_then(|names| names.exports())
        else {
            return exports_unknown(&host.datacenter);
        };
        let (selected, obstacle) = match self.state.lock().hosts.get(host) {
            // Ports that merely have no listener at the virtual address do not matter here.
            Some(remote) if remote.tcp.ports.is_empty() => (
                remote.selected.clone(),
                remote.failures(host).into_iter().next(),
            ),
            Some(remote) => (remote.selected.clone(), None),
            None => (None, None),
        };
        // A redirect may lead to another service than the name says.
        let planned = selected.map(|selected| selected.planned(&self.parts.resolver));
        let Some(planned) = planned.filter(|planned| !planned.is_provisional) else {
            return Addressing::Unknown(
                format!("this agent does not know yet where {host} leads").into(),
            );
        };
        let service = &*planned.service;
        let reason = if !exports
            .of_node(Some(&self.parts.node))
            .allow_listeners(service)
        {
            format!(
                "{} does not export {service} with \"connect\" and \"listeners = true\" to this \
                 node",
                host.datacenter
            )
        } else if let Some((_, obstacle)) = obstacle {
            obstacle
        } else if !listener.is_listening.load(Ordering::Relaxed) {
            format!(
                "this agent cannot listen on {}; its log has the reason",
                listener.address
            )
        } else {
            return Addressing::Listener(listener.address);
        };
        Addressing::Unavailable(reason.into())
    }

    /// Waits until the address can be bound. That of a container bridge may appear after the agent
    /// has started.
    async fn bind_listener(listener: &Listener) -> TcpListener {
        let mut is_logged = false;
        loop {
            match bind(*listener.address.ip(), listener.address.port()) {
                Ok(bound) => return bound,
                Err(error) if !std::mem::replace(&mut is_logged, true) => {
                    tracing::warn!(service = %listener.host, address = %listener.address, %error, "cannot open a listener; retrying");
                }
                Err(_) => {}
            }
            sleep(INTERVAL).await;
        }
    }

    async fn serve(self: &Arc<Self>, listener: &Listener) {
        let bound = Self::bind_listener(listener).await;
        listener.is_listening.store(true, Ordering::Relaxed);
        tracing::info!(service = %listener.host, address = %listener.address, "opened a listener");
        loop {
            match causeway_rpc::serve::accept(&bound).await {
                Ok((socket, client)) => self.carry(listener, socket, client),
                Err(error) => {
                    tracing::warn!(%error, "cannot accept a connection at a listener");
                    sleep(ACCEPT_RETRY_DELAY).await;
                }
            }
        }
    }

    /// Starts the flow of a client's connection, or resets it.
    fn carry(self: &Arc<Self>, listener: &Listener, socket: TcpStream, client: SocketAddr) {
        let host = &listener.host;
        let (kind, reason) = if !listener.admits(client.ip()) {
            (
                "not-allowed",
                format!(
                    "{} is not in \"allow_from\" of the listener at {}",
                    client.ip(),
                    listener.address
                ),
            )
        } else if let Addressing::Unavailable(reason) | Addressing::Unknown(reason) =
            self.addressing_of(listener)
        {
            ("not-exported", reason.to_string())
        } else {
            let evaluated = self
                .selected(host)
                .and_then(|selected| selected.evaluated());
            let port = evaluated.and_then(|evaluated| {
                let places = evaluated
                    .planned
                    .draw_places(&self.parts.views, "", &mut rand::rng());
                places.first().map(|place| place.port)
            });
            let accepting = port.and_then(|port| self.accept_loop(&self.state.lock(), host, port));
            match accepting {
                Some(accepting) => return accepting.spawn_flow(socket),
                None => (
                    Refusal::NoInstance(Miss::Untried).as_str(),
                    "it has no healthy instance".to_owned(),
                ),
            }
        };

        tracing::debug!(%host, %client, reason, "refused a connection at a listener");
        if let Some(remote) = self.state.lock().hosts.get(host) {
            remote.metrics.refuse(kind, reason);
        }
        reset(socket);
    }
}
