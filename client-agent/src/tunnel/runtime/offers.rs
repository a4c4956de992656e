//! Offers services of other datacenters at ordinary addresses, to containers and to machines
//! without an agent. Operators configure these as `listeners`.
//!
//! A connection to an offer becomes a flow like one to the service's virtual address, with the same
//! limits, metrics and token.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr, SocketAddrV4};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use arc_swap::ArcSwap;
use causeway_util::network::Network;
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{Instant, sleep};

use super::flow_task::reset;
use super::names::exports_unknown;
use super::peers::{FAILURE_LOG_DELAY, INTERVAL};
use super::reconcile::{bind, is_used};
use super::{ACCEPT_RETRY_DELAY, Addressing, Inner, Tunnel};
use crate::tunnel::frame::Refusal;
use crate::tunnel::host::Host;

/// A service of another datacenter at an address of this machine.
#[derive(Debug)]
pub struct Offer {
    host: Host,
    address: SocketAddrV4,
    allow_from: Vec<Network>,
    is_listening: AtomicBool,
    /// The answer for DNS, which must not wait for the lock on the tunnel's state.
    addressing: ArcSwap<Addressing>,
}

impl Offer {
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
    /// Whether any offer is for this client.
    pub fn has_offer_for(&self, client: IpAddr) -> bool {
        self.0.parts.offers.iter().any(|offer| offer.admits(client))
    }

    /// Whether the configuration offers this selection to anybody.
    pub(super) fn is_offered(&self, host: &Host) -> bool {
        self.0.parts.offers.iter().any(|offer| offer.host == *host)
    }

    /// How a client on another machine addresses a selection; `None`: it is not offered to it.
    /// `assumed_ports`: those that the client may connect to, because its answer names no port.
    pub fn offered_addressing(
        &self,
        host: &Host,
        client: IpAddr,
        assumed_ports: &BTreeSet<u16>,
    ) -> Option<Addressing> {
        let offers = &self.0.parts.offers;
        let offer = offers
            .iter()
            .find(|offer| offer.admits(client) && offer.host == *host)?;
        let rival = assumed_ports.iter().find_map(|port| {
            let at = SocketAddrV4::new(*offer.address.ip(), *port);
            match offers.iter().find(|other| other.address == at) {
                Some(other) => (other.host != *host && other.admits(client))
                    .then(|| (at, other.host.to_string())),
                None => is_used(*at.ip(), *port).then(|| (at, "another program".to_owned())),
            }
        });
        Some(match rival {
            Some((at, other)) => {
                let reason = format!(
                    "its port at {at} leads to {other}; give the listener another address, or use SRV"
                );
                Addressing::Unavailable(reason.into())
            }
            None => Addressing::clone(&offer.addressing.load()),
        })
    }

    /// Serves the offers until the tunnel stops.
    pub(super) fn start_offers(&self) {
        for offer in &self.0.parts.offers {
            let (tunnel, offer) = (self.clone(), offer.clone());
            self.0.tasks.spawn(async move {
                let both =
                    async { tokio::join!(tunnel.follow_offer(&offer), tunnel.0.serve(&offer)) };
                tunnel.0.stop.run_until_cancelled(both).await
            });
        }
    }

    /// Keeps the instances and the exports of an offer known, and logs why it cannot be used.
    async fn follow_offer(&self, offer: &Offer) {
        let mut worked_at = Instant::now();
        let mut is_logged = false;
        loop {
            let (inner, host) = (&self.0, &offer.host);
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

            let addressing = inner.addressing_of(offer);
            offer.addressing.store(Arc::new(addressing.clone()));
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
                    tracing::warn!(service = %offer.host, address = %offer.address, %reason, "a listener cannot carry connections; retrying");
                }
                Some(_) => {}
            }
            sleep(INTERVAL).await;
        }
    }
}

impl Inner {
    fn addressing_of(&self, offer: &Offer) -> Addressing {
        let host = &offer.host;
        let published = self.published.load();
        let Some(grants) = published
            .get(&host.datacenter)
            .and_then(|names| names.grants())
        else {
            return exports_unknown(&host.datacenter);
        };
        let (selected, obstacle) = match self.state.lock().hosts.get(host) {
            // Ports that merely have no listener at the virtual address do not matter here.
            Some(remote) if remote.ports.is_empty() => (
                remote.selected.clone(),
                remote.failures(host).into_iter().next(),
            ),
            Some(remote) => (remote.selected.clone(), None),
            None => (None, None),
        };
        // A redirect may lead to another service than the name says.
        let meaning = selected.map(|selected| selected.meaning(&self.parts.failover));
        let Some(meaning) = meaning.filter(|meaning| !meaning.is_provisional) else {
            return Addressing::Unknown(
                format!("this agent does not know yet where {host} leads").into(),
            );
        };
        let service = &*meaning.service;
        let reason = if !grants
            .of_node(Some(&self.parts.node))
            .allow_listeners(service)
        {
            format!(
                "{} does not export {service} with \"connect\" and \"listeners = true\" to this node",
                host.datacenter
            )
        } else if let Some((_, obstacle)) = obstacle {
            obstacle
        } else if !offer.is_listening.load(Ordering::Relaxed) {
            format!(
                "this agent cannot listen on {}; its log has the reason",
                offer.address
            )
        } else {
            return Addressing::Offered(offer.address);
        };
        Addressing::Unavailable(reason.into())
    }

    /// Waits until the address can be bound. That of a container bridge may appear after the agent
    /// has started.
    async fn bind_offer(offer: &Offer) -> TcpListener {
        let mut is_logged = false;
        loop {
            match bind(*offer.address.ip(), offer.address.port()) {
                Ok(listener) => return listener,
                Err(error) if !std::mem::replace(&mut is_logged, true) => {
                    tracing::warn!(service = %offer.host, address = %offer.address, %error, "cannot open a listener; retrying");
                }
                Err(_) => {}
            }
            sleep(INTERVAL).await;
        }
    }

    async fn serve(self: &Arc<Self>, offer: &Offer) {
        let listener = Self::bind_offer(offer).await;
        offer.is_listening.store(true, Ordering::Relaxed);
        tracing::info!(service = %offer.host, address = %offer.address, "opened a listener");
        loop {
            match causeway_rpc::serve::accept(&listener).await {
                Ok((socket, client)) => self.carry(offer, socket, client),
                Err(error) => {
                    tracing::warn!(%error, "cannot accept a connection at a listener");
                    sleep(ACCEPT_RETRY_DELAY).await;
                }
            }
        }
    }

    /// Starts the flow of a client's connection, or resets it.
    fn carry(self: &Arc<Self>, offer: &Offer, socket: TcpStream, client: SocketAddr) {
        let host = &offer.host;
        let (kind, reason) = if !offer.admits(client.ip()) {
            (
                "not-allowed",
                format!(
                    "{} is not in \"allow_from\" of the listener at {}",
                    client.ip(),
                    offer.address
                ),
            )
        } else if let Addressing::Unavailable(reason) | Addressing::Unknown(reason) =
            self.addressing_of(offer)
        {
            ("not-exported", reason.to_string())
        } else {
            let evaluated = self
                .selected(host)
                .and_then(|selected| selected.evaluated());
            let port = evaluated.and_then(|evaluated| evaluated.draw_port(&mut rand::rng()));
            let accepting = port.and_then(|port| self.accept_loop(&self.state.lock(), host, port));
            match accepting {
                Some(accepting) => return accepting.spawn_flow(socket),
                None => (
                    Refusal::NoInstance.as_str(),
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
