//! Reconciles the listeners of a remote service or node with its exports and its health.

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use tokio::net::{TcpListener, TcpSocket, UdpSocket};
use tokio::time::Instant;

use super::accept_loop::AcceptLoop;
use super::dial::Path;
use super::names::{Addressing, Decided};
use super::{Inner, Listener, LocalPorts, Ports, RemoteHost, State, UdpListeners};
use crate::tunnel::claims::Claims;
use crate::tunnel::grants::Grants;
use crate::tunnel::host::{Host, Kind};
use crate::tunnel::listeners::UsedBy;
use crate::tunnel::{address, listeners};

/// How long to avoid a port that a local program used on all addresses, since the program may be
/// restarting.
const PORT_HOLD_OFF_TIME: Duration = Duration::from_secs(60);
/// Backlog of a listener.
const LISTEN_BACKLOG: u32 = 1024;

/// Ports of a service or node that currently accept connections.
#[derive(Default)]
struct ConnectablePorts {
    ports: Ports,
    /// Ports exported in addition to the service's own.
    further: BTreeSet<u16>,
    udp: Ports,
    /// The ports of the selected instances, even if none of them can be used.
    registered: BTreeSet<u16>,
    /// Why none can be used.
    obstacle: Option<String>,
}

impl ConnectablePorts {
    fn clear(&mut self) {
        self.ports.clear();
        self.further.clear();
        self.udp.clear();
    }

    /// Removes the ports that another name with the same address has, and returns them. A service
    /// needs all its own ports.
    fn claim(
        &mut self,
        claims: &mut Claims,
        host: &Host,
        address: Ipv4Addr,
    ) -> BTreeMap<u16, Host> {
        let taken = claims.claim(
            address,
            host,
            self.ports.keys().chain(self.udp.keys()).copied().collect(),
        );
        let is_own = |port| self.ports.contains_key(port) && !self.further.contains(port);
        if host.kind == Kind::Service && taken.keys().any(is_own) {
            self.clear();
        }
        self.ports.retain(|port, _| !taken.contains_key(port));
        self.udp.retain(|port, _| !taken.contains_key(port));
        taken
    }
}

impl Inner {
    /// The ports that accept connections; `None`: the datacenter cannot be asked.
    fn connectable_ports(
        host: &Host,
        remote: &RemoteHost,
        grants: &Grants,
    ) -> Option<ConnectablePorts> {
        match host.kind {
            Kind::Service => {
                let evaluated = remote.selected.as_ref()?.evaluated()?;
                let service = &evaluated.meaning.service;
                if !grants.allow(service) {
                    return Some(ConnectablePorts::default());
                }
                let own = evaluated.ports.clone();
                let obstacle = evaluated
                    .meaning
                    .selector(grants)
                    .err()
                    .filter(|_| !evaluated.meaning.is_provisional);
                if own.is_empty() || obstacle.is_some() {
                    return Some(ConnectablePorts {
                        registered: own,
                        obstacle: obstacle.map(|error| error.to_string()),
                        ..ConnectablePorts::default()
                    });
                }
                let further: BTreeSet<u16> =
                    grants.ports(service).difference(&own).copied().collect();
                let with_service = |ports: BTreeSet<u16>| {
                    ports
                        .into_iter()
                        .map(|port| (port, service.clone()))
                        .collect()
                };
                let ports = with_service(own.union(&further).copied().collect());
                Some(ConnectablePorts {
                    ports,
                    further,
                    udp: with_service(grants.udp_ports(service)),
                    registered: own,
                    obstacle: None,
                })
            }
            Kind::Node => {
                let exported = remote
                    .registered
                    .as_ref()?
                    .iter()
                    .filter(|(service, _)| grants.allow(service));
                let mut found = ConnectablePorts::default();
                for (service, own) in exported {
                    let all = grants.ports(service).into_iter().chain(own.iter().copied());
                    found.ports.extend(all.map(|port| (port, service.clone())));
                    found.udp.extend(
                        grants
                            .udp_ports(service)
                            .into_iter()
                            .map(|port| (port, service.clone())),
                    );
                }
                Some(found)
            }
        }
    }

    /// Opens and closes the listeners of a service or node according to its health and the exports.
    /// Returns whether the published names have changed.
    pub(super) fn reconcile(
        self: &Arc<Self>,
        state: &mut State,
        host: &Host,
        local: &LocalPorts,
    ) -> bool {
        let Some((grants, path)) = state
            .datacenters
            .get(&host.datacenter)
            .and_then(|of| Some((of.grants.clone()?, of.path.clone())))
        else {
            return false;
        };
        let Some(remote) = state.hosts.get_mut(host) else {
            return false;
        };
        let redirected = self.is_redirected(remote);
        let remote = &state.hosts[host];
        let mut found = Self::connectable_ports(host, remote, &grants);
        if found.is_none() && remote.decided.is_none() {
            return false;
        }

        let exported = match host.kind {
            // A redirect may lead to another service than the name says.
            Kind::Service => {
                found.is_some() || remote.ports.values().all(|service| grants.allow(service))
            }
            Kind::Node => !grants.is_empty(),
        };
        // With a firewall rule, a single listener serves all TCP ports.
        let tcp = |found: &ConnectablePorts| if redirected { 0 } else { found.ports.len() };
        let names = state.hosts.len();
        if let Some(found) = &mut found {
            let is_local = local.values().flatten().any(|ip| *ip == remote.address);
            if listeners::are_too_many(tcp(found), found.udp.len()) {
                found.obstacle = Some(format!(
                    "it has more than {} ports; run `causeway reach enable`",
                    listeners::MAX_PORTS
                ));
            } else if redirected && is_local && !found.ports.is_empty() {
                found.obstacle = Some(format!(
                    "a service of this machine is registered at its address, {}; move that service",
                    remote.address
                ));
            }
            if host.scope.is_some() {
                let count = match found.obstacle {
                    None => tcp(found) + found.udp.len(),
                    Some(_) => 0,
                };
                if let Err(error) = state.reserve_listeners(host, count, &self.parts.files) {
                    found.obstacle = Some(error.to_string());
                }
            }
        }
        let has_evicted = state.hosts.len() < names;
        let Some(remote) = state.hosts.get_mut(host) else {
            return has_evicted;
        };

        if let Some(found) = &mut found {
            if let Some(reason) = &found.obstacle {
                if remote.obstacle.is_none() {
                    tracing::warn!(%host, reason, "not listening for a name of another datacenter");
                }
                found.clear();
            }
            remote.obstacle = found.obstacle.take();

            let taken = found.claim(&mut state.claims, host, remote.address);
            if let Some((port, other)) = taken.first_key_value().filter(|_| remote.taken.is_empty())
            {
                tracing::warn!(%host, %other, port, "two names have the same virtual address and port; rename one of them");
            }
            remote.taken = taken;
        }

        let listening: BTreeSet<u16> = remote.listeners.keys().copied().collect();
        // Without the rule, a listener could block a local program that needs the same port on all
        // addresses.
        let all = found.iter().flat_map(|found| found.ports.keys().copied());
        let (reserved, free): (BTreeSet<u16>, BTreeSet<u16>) = all.partition(|port| {
            let by = if redirected {
                UsedBy::Nobody
            } else {
                used_by(local, *port)
            };
            listeners::is_reserved(*port, by, listening.contains(port), &mut remote.beside)
        });
        let change = listeners::change(
            &listening,
            exported && !redirected,
            found.is_some().then_some(&free),
        );
        let known = remote.decided.as_ref().map(|decided| decided.ports.clone());
        let mut registered = known.unwrap_or_default();
        if let Some(found) = found {
            registered = found.registered;
            remote.ports = found.ports;
            remote.further = found.further;
            remote.udp.ports = found.udp;
        }

        if !exported {
            remote.ports.clear();
            remote.udp.ports.clear();
        }
        self.reconcile_udp(remote, host, &path);
        remote
            .failed
            .retain(|port, _| !redirected && remote.ports.contains_key(port));
        for port in reserved {
            let text = format!(
                "port {port} is left to a service that is registered on this machine and does not run"
            );
            if remote.failed.insert(port, text).is_none() {
                tracing::warn!(%host, port, "a service that is registered on this machine may start at this port; run `causeway reach enable`");
            }
        }

        for port in change.close {
            if let Some(listener) = remote.listeners.remove(&port) {
                tracing::debug!(%host, port, "stopped listening");
                listener.stop.cancel();
            }
        }

        for port in change.open {
            let now = Instant::now();
            let opened = match open(remote.address, port) {
                Ok(_)
                    if state
                        .in_use
                        .get(&port)
                        .is_some_and(|seen| now < *seen + PORT_HOLD_OFF_TIME) =>
                {
                    let text = || {
                        format!(
                            "port {port} is left to a program of this machine that had it a moment ago"
                        )
                    };
                    remote.failed.entry(port).or_insert_with(text);
                    continue;
                }
                opened => opened.and_then(|socket| socket.listen(LISTEN_BACKLOG)),
            };
            match opened {
                Ok(socket) => {
                    tracing::debug!(%host, address = %remote.address, port, "listening");
                    remote.failed.remove(&port);
                    let stop = self.stop.child_token();
                    remote
                        .listeners
                        .insert(port, Listener { stop: stop.clone() });
                    let inner = self.clone();
                    let path = path.clone();
                    let metrics = remote.metrics.clone();
                    let accepting = AcceptLoop {
                        inner,
                        host: Arc::new(host.clone()),
                        port,
                        path,
                        metrics,
                    };
                    self.tasks.spawn(async move {
                        stop.run_until_cancelled(accepting.run(socket)).await
                    });
                }
                Err(error) => {
                    // A port that is taken only at this address, by another name or agent, does not
                    // concern other names.
                    if error.kind() == ErrorKind::AddrInUse && is_used_everywhere(port) {
                        state.in_use.insert(port, now);
                    }
                    let text = format!("cannot listen on {}:{port}: {error}", remote.address);
                    if remote.failed.insert(port, text).is_none() {
                        tracing::warn!(
                            %host, address = %remote.address, port, %error,
                            "cannot listen for a service or node of another datacenter; run `causeway reach enable`"
                        );
                    }
                }
            }
        }

        // A service needs all its own ports. A node is useful with any.
        let lacks = host.kind == Kind::Service
            && remote
                .failed
                .keys()
                .any(|port| !remote.further.contains(port));
        let works = if redirected {
            !remote.ports.is_empty()
        } else {
            !lacks && !remote.listeners.is_empty()
        };
        remote.is_advertised |= works;
        let addressing = match works {
            true => Addressing::Virtual(remote.address),
            false => match remote.failures(host).into_iter().next() {
                Some((_, reason)) => Addressing::Unavailable(reason.into()),
                // Nothing is exported, or no instance is selected.
                None => Addressing::Direct,
            },
        };
        let decided = Some(Decided {
            addressing,
            ports: registered,
        });
        let has_changed = remote.decided != decided;
        remote.decided = decided;
        has_changed || has_evicted
    }

    /// As [`Inner::reconcile`], for UDP. A firewall rule cannot help there, since it would hide the
    /// destination of a datagram.
    fn reconcile_udp(self: &Arc<Self>, remote: &mut RemoteHost, host: &Host, path: &Arc<Path>) {
        let (
            address,
            UdpListeners {
                ports,
                listeners,
                failed,
            },
        ) = (remote.address, &mut remote.udp);
        listeners.retain(|port, listener| {
            let is_exported = ports.contains_key(port);
            if !is_exported {
                listener.stop.cancel();
            }
            is_exported
        });

        failed.retain(|port, _| ports.contains_key(port));
        for port in ports
            .keys()
            .filter(|port| !listeners.contains_key(port))
            .copied()
            .collect::<Vec<u16>>()
        {
            match bind_udp(address, port) {
                Ok(socket) => {
                    failed.remove(&port);
                    let stop = self.stop.child_token();
                    listeners.insert(port, Listener { stop: stop.clone() });
                    let inner = self.clone();
                    let path = path.clone();
                    let metrics = remote.metrics.clone();
                    let accepting = AcceptLoop {
                        inner,
                        host: Arc::new(host.clone()),
                        port,
                        path,
                        metrics,
                    };
                    self.tasks.spawn(async move {
                        stop.run_until_cancelled(accepting.run_udp(socket)).await
                    });
                }
                Err(error) => {
                    let text = format!("cannot listen on {address}:{port}, UDP: {error}");
                    if failed.insert(port, text).is_none() {
                        tracing::warn!(%host, %address, port, %error, "cannot listen on a UDP port");
                    }
                }
            }
        }
    }
}

fn bind_udp(address: Ipv4Addr, port: u16) -> std::io::Result<UdpSocket> {
    let socket = std::net::UdpSocket::bind((address, port))?;
    socket.set_nonblocking(true)?;
    UdpSocket::from_std(socket)
}

/// Binds a port without listening yet, so that a program that starts at the same moment can still
/// take it.
fn open(address: impl Into<IpAddr>, port: u16) -> std::io::Result<TcpSocket> {
    let at = SocketAddr::new(address.into(), port);
    let socket = if at.is_ipv4() {
        TcpSocket::new_v4()?
    } else {
        TcpSocket::new_v6()?
    };
    // Needed after a restart, while old connections are in TIME_WAIT.
    socket.set_reuseaddr(true)?;
    socket.bind(at)?;
    Ok(socket)
}

pub(super) fn bind(address: Ipv4Addr, port: u16) -> std::io::Result<TcpListener> {
    open(address, port)?.listen(LISTEN_BACKLOG)
}

/// Whether a program listens on this port of an address.
pub(super) fn is_used(address: Ipv4Addr, port: u16) -> bool {
    open(address, port).is_err_and(|error| error.kind() == ErrorKind::AddrInUse)
}

/// Whether a program listens on this port of all addresses.
fn is_used_everywhere(port: u16) -> bool {
    is_used(address::PROBE_ADDRESS, port)
}

/// The state of local services that are registered with this port.
fn used_by(local: &LocalPorts, port: u16) -> UsedBy {
    let mut by = UsedBy::Nobody;
    for ip in local.get(&port).into_iter().flatten() {
        match open(*ip, port) {
            Ok(_) => return UsedBy::Stopped,
            Err(error) if error.kind() == ErrorKind::AddrInUse => by = UsedBy::Running,
            // Usually not an address of this machine.
            Err(_) => {}
        }
    }
    by
}
