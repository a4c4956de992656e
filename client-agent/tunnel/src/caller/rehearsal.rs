//! Opens and closes one connection to a target, as a program of this machine would after a failover.
//! Only an operator asks for that. It leaves no listener behind, and does not move any lookup.
#![allow(
    clippy::disallowed_methods,
    reason = "connects, and draws random numbers"
)]

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use causeway_agent::resolver::{Target, order_by_weight};
use causeway_agent::views::ServiceView;
use causeway_api::wan_address::service_address;
use causeway_proto::catalog::ServiceHealth;
use tokio::net::{TcpStream, lookup_host};
use tokio::time::{timeout, timeout_at};

use super::Tunnel;
use super::destination::unless_default;
use super::trial::{Evidence, MAX_TRIAL_CONNECTIONS, spread};
use super::ways::address;
use crate::exports::Exports;
use crate::frame;
use crate::instances::{self, Place};

/// Timeout for the exports of a datacenter.
const EXPORTS_WAIT: Duration = Duration::from_secs(3);
/// Timeout of a connection over a route.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// The reason why an attempt that has not failed proves less than it should.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Doubt {
    /// Nothing was tried.
    #[error("it has no port to connect to")]
    NoPort,
    /// Its machine has answered, but a datagram would prove nothing.
    #[error("its machine refuses TCP, and the port is exported for UDP")]
    Udp,
    /// The networks of two datacenters may overlap.
    #[error(
        "neither an export nor federation.routed_datacenters leads there, so another machine may have answered"
    )]
    AssumedRoute,
}

/// The reason why a program would not reach a target.
#[derive(Debug, thiserror::Error)]
pub enum RehearsalError {
    /// There is nothing to connect to.
    #[error("no healthy instance is known to the agent's DNS token")]
    NoInstance,
    /// The datacenter is silent.
    #[error("its datacenter does not report its exports")]
    ExportsUnknown,
    /// The datacenter accepts connections only to other services.
    #[error(
        "no export lets this machine connect, and federation.routed_datacenters declares no route"
    )]
    NotExported,
    /// The networks of the two datacenters overlap.
    #[error("its address {0} belongs to a machine of this datacenter; export it with \"connect\"")]
    Overlap(String),
    /// No program would get an address.
    #[error(
        "this machine cannot offer port {0}, which needs privileges or belongs to a local service, \
         even a stopped one; run `causeway reach enable` as root"
    )]
    Port(u16),
    /// The gateways, or the node beside the instance, gave this reason.
    #[error("{0}")]
    Tunnel(String),
    /// A connection to this address has failed.
    #[error("{0}, which needs a route: {1}")]
    Route(String, io::Error),
}

async fn connect_directly(host: &str, port: u16) -> io::Result<()> {
    let mut addresses = Vec::from_iter(lookup_host((host, port)).await?);
    addresses.retain(|at| !crate::address::is_reserved(at.ip().to_canonical()));
    if addresses.is_empty() {
        return Err(io::Error::other("no service can have such an address"));
    }
    TcpStream::connect(&*addresses).await.map(drop)
}

impl Tunnel {
    /// The exports of a target's datacenter. An operator may just have added it, so they are read again if
    /// they lack it.
    async fn exports_for(&self, target: &Target) -> Option<Arc<Exports>> {
        let datacenter = &target.id.datacenter;
        let deadline = Instant::now() + EXPORTS_WAIT;
        let known = self.0.await_exports(datacenter, deadline, true).await?;
        if known.allow(&target.id.service) {
            return Some(known);
        }
        let _ = timeout_at(deadline.into(), self.0.read_exports(datacenter, true)).await;
        self.0.await_exports(datacenter, deadline, false).await
    }

    /// Whether a target's datacenter admits other connections, but none from this machine to that target.
    pub async fn lacks_export(&self, target: &Target) -> bool {
        let id = &target.id;
        let parts = &self.0.parts;
        *id.datacenter != *parts.views.datacenter()
            && !self.has_route(&id.datacenter)
            && self.exports_for(target).await.is_some_and(|exports| {
                !exports.is_empty() && !exports.of_node(Some(&parts.node)).allow(&id.service)
            })
    }

    /// Connects to one of a target's healthy instances. `translates`: whether `translate_wan_addrs` is set.
    pub async fn rehearse(
        &self,
        target: &Target,
        view: &ServiceView,
        translates: bool,
    ) -> Result<Option<Doubt>, RehearsalError> {
        let datacenter = &*target.id.datacenter;
        let service = &*target.id.service;
        let is_remote = datacenter != self.0.parts.views.datacenter();
        let with_port = target.select(view).filter_map(|one| {
            let port = instances::endpoint(one.instance)?.port;
            Some(((&**one.instance, port), one.weight))
        });
        let drawn: Vec<(&ServiceHealth, u16)> = order_by_weight(with_port, &mut rand::rng());
        if drawn.is_empty() {
            if target.select(view).next().is_none() {
                return Err(RehearsalError::NoInstance);
            }
            return Ok(Some(Doubt::NoPort));
        }

        let mut exports = Arc::<Exports>::default();
        let needs_gateways = is_remote && !self.has_route(datacenter);
        if needs_gateways {
            let known = self.exports_for(target).await;
            exports = known.ok_or(RehearsalError::ExportsUnknown)?;
        }
        if exports.allow(service) {
            let ports = BTreeSet::from_iter(drawn.iter().map(|(_, port)| *port));
            if let Some(port) = self.0.taken_ports(ports).await.pop_first() {
                return Err(RehearsalError::Port(port));
            }
            return self.rehearse_flow(target, &exports, &drawn).await;
        }

        let translates = translates && is_remote;
        let mut overlap = None;
        let mut routed = Vec::new();
        for (instance, port) in drawn {
            let host = address(instance, translates);
            // If the datacenter exports other services, only a translated address counts as a route.
            if !exports.is_empty() && host == address(instance, false) {
                continue;
            }
            if self.leads_to_neighbour(datacenter, instance, translates) != Some(true) {
                routed.push((instance, port));
            } else if overlap.is_none() {
                overlap = Some(host);
            }
        }

        let mut error = match overlap {
            Some(host) => RehearsalError::Overlap(host.to_owned()),
            None => RehearsalError::NotExported,
        };
        for (instance, mut port) in routed.into_iter().take(MAX_TRIAL_CONNECTIONS) {
            if let Some(service) = &instance.service {
                let (_, translated_port) = service_address(service, translates);
                port = u16::try_from(translated_port).unwrap_or(port);
            }
            let host = address(instance, translates);
            let connected = timeout(CONNECT_TIMEOUT, connect_directly(host, port)).await;
            match connected.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into())) {
                Ok(()) if needs_gateways && host == address(instance, false) => {
                    return Ok(Some(Doubt::AssumedRoute));
                }
                Ok(()) => return Ok(None),
                Err(cause) => error = RehearsalError::Route(format!("{host}:{port}"), cause),
            }
        }
        Err(error)
    }

    /// Connects to one of the drawn instances through the gateways.
    async fn rehearse_flow(
        &self,
        target: &Target,
        exports: &Exports,
        drawn: &[(&ServiceHealth, u16)],
    ) -> Result<Option<Doubt>, RehearsalError> {
        let selector = target.matcher.selector();
        let mut places = Vec::new();
        for (instance, port) in drawn {
            if let Some(node) = &instance.node {
                places.push(Place::new(&node.name, *port));
            }
        }
        let flows = spread(places, |port| {
            Some(frame::Target {
                service: target.id.service.to_string(),
                port: port.into(),
                from_node: self.0.parts.node.clone(),
                selector: unless_default(selector.clone()),
                ..frame::Target::default()
            })
        });
        // No program waits, and a service such as MySQL counts each connection without data as an error.
        match self
            .0
            .make_trial(&target.id.datacenter, exports, &flows, CONNECT_TIMEOUT)
            .await
        {
            Some(Evidence::Accepted) => Ok(None),
            Some(Evidence::OnlyUdp(_)) => Ok(Some(Doubt::Udp)),
            Some(Evidence::Inconclusive(ended) | Evidence::Failed(ended)) => {
                let reason = ended.reason().unwrap_or("the connection ended early");
                Err(RehearsalError::Tunnel(reason.to_owned()))
            }
            None => Err(RehearsalError::NoInstance),
        }
    }
}
