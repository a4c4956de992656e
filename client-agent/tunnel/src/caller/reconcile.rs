//! Reconciles the ports of a remote service or node with its exports and its health.
#![allow(clippy::disallowed_methods, reason = "reads the clock")]

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::accept_loop::AcceptLoop;
use super::claims::Claims;
use super::destination::WITHDRAWAL_GRACE;
use super::dial::Path;
use super::local_services::SharedPorts;
use super::name::{Listening, Name, Ports};
use super::ports;
use super::published::Decided;
use super::sockets::{self, LISTEN_BACKLOG};
use super::{Inner, LocalPorts, State};
use crate::exports::Exports;
use crate::host::{Host, Kind};

/// How long to avoid a port that a local program used on all addresses, since the program may be
/// restarting.
const PORT_HOLD_OFF_TIME: Duration = Duration::from_secs(60);

/// Why the agent does not listen at a reserved port.
fn left_free(port: u16) -> String {
    format!("port {port} is left to a service that is registered on this machine and does not run")
}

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
    /// The ports of the instances that a name selects; `None`: its datacenter cannot be asked.
    fn of_service(remote: &Name, exports: &Exports) -> Option<Self> {
        let evaluated = remote.selected.as_ref()?.evaluated()?;
        let service = &evaluated.planned.service;
        if !exports.allow(service) {
            return Some(Self::default());
        }
        let own = evaluated.ports.clone();
        let obstacle = match evaluated.planned.selector() {
            Err(error) if !evaluated.planned.is_provisional => Some(error),
            _ => None,
        };
        if own.is_empty() || obstacle.is_some() {
            return Some(Self {
                registered: own,
                obstacle: obstacle.map(|error| error.to_string()),
                ..Self::default()
            });
        }
        let further: BTreeSet<u16> = exports.ports(service).difference(&own).copied().collect();
        let with_service = |ports: BTreeSet<u16>| {
            ports
                .into_iter()
                .map(|port| (port, service.clone()))
                .collect()
        };
        let ports = with_service(own.union(&further).copied().collect());
        Some(Self {
            ports,
            further,
            udp: with_service(exports.udp_ports(service)),
            registered: own,
            obstacle: None,
        })
    }

    /// The ports of the exported services on a node; `None`: they are not known yet.
    fn of_node(remote: &Name, exports: &Exports) -> Option<Self> {
        let exported = remote
            .registered
            .as_ref()?
            .iter()
            .filter(|(service, _)| exports.allow(service));
        let mut found = Self::default();
        for (service, own) in exported {
            let all = exports
                .ports(service)
                .into_iter()
                .chain(own.iter().copied());
            found.ports.extend(all.map(|port| (port, service.clone())));
            found.udp.extend(
                exports
                    .udp_ports(service)
                    .into_iter()
                    .map(|port| (port, service.clone())),
            );
        }
        Some(found)
    }

    /// Adds the ports that a fallback has lost a moment ago; see [`super::destination`].
    fn keep_withdrawn(
        &mut self,
        remote: &mut Name,
        exports: &Exports,
        is_fallback: impl Fn() -> bool,
    ) {
        let Some(evaluated) = remote
            .selected
            .as_ref()
            .and_then(|selected| selected.evaluated())
        else {
            return;
        };
        let service = &evaluated.planned.service;
        let now = Instant::now();
        let mut lost = Vec::new();
        for port in remote.tcp.ports.keys() {
            if !remote.further.contains(port) && !self.ports.contains_key(port) {
                lost.push(*port);
            }
        }
        if !lost.is_empty() && is_fallback() {
            for port in lost {
                remote.withdrawn.insert(port, now + WITHDRAWAL_GRACE);
            }
        }
        let may_stay = self.obstacle.is_none() && exports.allow(service);
        remote
            .withdrawn
            .retain(|port, end| may_stay && now < *end && !self.ports.contains_key(port));

        remote
            .roles
            .retain(|port, _| remote.withdrawn.contains_key(port));
        remote.roles.extend(evaluated.roles.clone());
        // A port is closed while nothing can stand in for it, but not forgotten: an old primary steps
        // down before the new one is promoted.
        if !evaluated.has_peers {
            return;
        }
        for port in remote.withdrawn.keys() {
            self.ports.insert(*port, service.clone());
            self.further.insert(*port);
        }
    }

    fn all(&self) -> BTreeSet<u16> {
        self.ports.keys().chain(self.udp.keys()).copied().collect()
    }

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
        let taken = claims.claim(address, host, self.all());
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
    /// Opens and closes the ports of a service or node according to its health and the exports.
    /// Returns whether the published names have changed.
    pub(super) fn reconcile(
        self: &Arc<Self>,
        state: &mut State,
        host: &Host,
        local: &LocalPorts,
    ) -> bool {
        let Some(datacenter) = state.datacenters.get(&host.datacenter) else {
            return false;
        };
        let (Some(exports), Some(remote)) = (&datacenter.exports, state.hosts.get_mut(host)) else {
            return false;
        };

        if let Some(evaluated) = remote
            .selected
            .as_ref()
            .and_then(|selected| selected.evaluated())
        {
            remote.set_exists(evaluated.exists, Instant::now());
        }

        let mut found = match host.kind {
            Kind::Service => ConnectablePorts::of_service(remote, exports),
            Kind::Node => ConnectablePorts::of_node(remote, exports),
        };
        if let Some(found) = &mut found {
            found.keep_withdrawn(remote, exports, || self.uses.only_plain(host).is_some());
        }
        if found.is_none() && remote.life.decided().is_none() {
            return false;
        }

        let is_exported = match host.kind {
            // A redirect may lead to another service than the name says.
            Kind::Service => {
                found.is_some()
                    || remote
                        .tcp
                        .ports
                        .values()
                        .all(|service| exports.allow(service))
            }
            Kind::Node => !exports.is_empty(),
        };
        let path = datacenter.path.clone();
        if let Some(found) = &found {
            self.leave_contested(state, host);
            self.leave_taken(state, host, &found.all());
        }
        let Some(remote) = state.hosts.get_mut(host) else {
            return false;
        };
        let is_redirected = self.is_redirected(remote);
        let reconciliation = Reconciliation {
            inner: self,
            host,
            address: remote.address,
            path,
            local,
            is_redirected,
            is_exported,
        };
        reconciliation.run(state, found)
    }
}

/// One reconciliation of a name, with the facts that all of its steps share.
struct Reconciliation<'a> {
    inner: &'a Arc<Inner>,
    host: &'a Host,
    address: Ipv4Addr,
    path: Arc<Path>,
    local: &'a LocalPorts,
    /// Whether the firewall rule serves all TCP ports, so that they need no sockets.
    is_redirected: bool,
    is_exported: bool,
}

impl Reconciliation<'_> {
    /// Without `found`, the name keeps its ports for as long as it is exported.
    fn run(&self, state: &mut State, mut found: Option<ConnectablePorts>) -> bool {
        let names = state.hosts.len();
        if let Some(found) = &mut found {
            self.check_limits(state, found);
        }
        let has_evicted = state.hosts.len() < names;
        let Some(remote) = state.hosts.get_mut(self.host) else {
            return has_evicted;
        };

        let is_known = found.is_some();
        let ports = match found {
            Some(found) => self.adopt(remote, &mut state.claims, found),
            None => {
                let known = remote.life.decided().map(|decided| decided.ports.clone());
                known.unwrap_or_default()
            }
        };
        if !self.is_exported {
            remote.tcp.ports.clear();
            remote.udp.ports.clear();
        }

        self.adjust_udp(remote, &mut state.shared_ports);
        let shared = if is_known {
            Some(&mut state.shared_ports)
        } else {
            None
        };
        self.adjust_tcp(remote, shared, &mut state.in_use);

        let addressing = remote.addressing(self.host, self.is_redirected);
        let has_changed = remote.life.decide(Decided { addressing, ports });
        if has_changed {
            remote.version.invalidate();
        }
        has_changed || has_evicted
    }

    /// Sets an obstacle if this machine cannot serve the ports. A selection reserves its files
    /// here, which may evict others.
    fn check_limits(&self, state: &mut State, found: &mut ConnectablePorts) {
        let tcp = if self.is_redirected {
            0
        } else {
            found.ports.len()
        };
        let is_local = self.local.values().flatten().any(|ip| *ip == self.address);
        if ports::are_too_many(tcp, found.udp.len()) {
            found.obstacle = Some(format!(
                "it has more than {} ports; run `causeway reach enable`",
                ports::MAX_PORTS
            ));
        } else if self.is_redirected && is_local && !found.ports.is_empty() {
            found.obstacle = Some(format!(
                "a service of this machine is registered at its address, {}; move that service",
                self.address
            ));
        }

        if self.host.scope.is_some() {
            let count = match found.obstacle {
                None => tcp + found.udp.len(),
                Some(_) => 0,
            };
            if let Err(error) = state.reserve_listeners(self.host, count, &self.inner.parts.files) {
                found.obstacle = Some(error.to_string());
            }
        }
    }

    /// Gives the name those ports that no obstacle and no other name denies it. Returns the ports
    /// of its instances, for which the decision holds.
    fn adopt(
        &self,
        remote: &mut Name,
        claims: &mut Claims,
        mut found: ConnectablePorts,
    ) -> BTreeSet<u16> {
        let host = self.host;
        if let Some(reason) = &found.obstacle {
            if remote.obstacle.is_none() {
                tracing::warn!(%host, reason, "not listening for a name of another datacenter");
            }
            found.clear();
        }
        remote.obstacle = found.obstacle.take();

        let taken = found.claim(claims, host, remote.address);
        if remote.taken.is_empty()
            && let Some((port, other)) = taken.first_key_value()
        {
            tracing::warn!(%host, %other, port, "two names have the same virtual address and port; rename one of them");
        }
        remote.taken = taken;

        remote.tcp.ports = found.ports;
        remote.further = found.further;
        remote.udp.ports = found.udp;
        found.registered
    }

    /// Opens and closes TCP sockets. `shared` is given if the name's ports have just been found.
    fn adjust_tcp(
        &self,
        remote: &mut Name,
        shared: Option<&mut SharedPorts>,
        in_use: &mut BTreeMap<u16, Instant>,
    ) {
        let Listening { ports, failed, .. } = &mut remote.tcp;
        failed.retain(|port, _| !self.is_redirected && ports.contains_key(port));

        let free = shared.map(|shared| self.spare_local_services(remote, shared));
        let listening = remote.tcp.open.keys().copied().collect();
        let needs_sockets = self.is_exported && !self.is_redirected;
        let change = ports::change(&listening, needs_sockets, free.as_ref());

        for port in change.close {
            if let Some(stop) = remote.tcp.open.remove(&port) {
                tracing::debug!(host = %self.host, port, "stopped listening");
                stop.cancel();
            }
        }
        for port in change.open {
            self.open_tcp(remote, port, in_use);
        }
    }

    /// Marks the TCP ports that are left to local services as failed, and returns the others.
    /// Without the rule, a socket could block a program that needs its port on all addresses.
    fn spare_local_services(&self, remote: &mut Name, shared: &mut SharedPorts) -> BTreeSet<u16> {
        let host = self.host;
        let all = remote.tcp.ports.keys().copied();
        let (reserved, free): (BTreeSet<u16>, BTreeSet<u16>) =
            all.partition(|port| !self.is_redirected && shared.is_reserved(self.local, *port));

        for port in reserved {
            if remote.tcp.failed.insert(port, left_free(port)).is_none() {
                tracing::warn!(%host, port, "a service that is registered on this machine may start at this port; run `causeway reach enable`");
            }
        }
        free
    }

    fn open_tcp(&self, remote: &mut Name, port: u16, in_use: &mut BTreeMap<u16, Instant>) {
        let Self { host, address, .. } = *self;
        let now = Instant::now();
        let bound = sockets::open(address, port);
        let is_recent = |seen: &Instant| now < *seen + PORT_HOLD_OFF_TIME;
        if bound.is_ok() && in_use.get(&port).is_some_and(is_recent) {
            remote.tcp.failed.entry(port).or_insert_with(|| {
                format!("port {port} is left to a program of this machine that had it a moment ago")
            });
            return;
        }

        match bound.and_then(|socket| socket.listen(LISTEN_BACKLOG)) {
            Ok(socket) => {
                tracing::debug!(%host, %address, port, "listening");
                let stop = self.spawn(self.accept_loop(remote, port).run(socket));
                remote.tcp.failed.remove(&port);
                remote.tcp.open.insert(port, stop);
            }
            Err(error) => {
                // A port that is taken only at this address, by another name or agent, does not
                // concern other names.
                if error.kind() == ErrorKind::AddrInUse && sockets::is_used_everywhere(port) {
                    in_use.insert(port, now);
                }
                let text = format!("cannot listen on {address}:{port}: {error}");
                if remote.tcp.failed.insert(port, text).is_none() {
                    tracing::warn!(
                        %host, %address, port, %error,
                        "cannot listen for a service or node of another datacenter; run `causeway reach enable`"
                    );
                }
            }
        }
    }

    /// Opens and closes UDP sockets. A firewall rule cannot replace them, since it would hide the
    /// destination of a datagram.
    fn adjust_udp(&self, remote: &mut Name, shared: &mut SharedPorts) {
        let Self { host, address, .. } = *self;
        let Listening {
            ports,
            open,
            failed,
        } = &mut remote.udp;
        let all = ports.keys().copied();
        let (reserved, free): (BTreeSet<u16>, BTreeSet<u16>) =
            all.partition(|port| shared.is_reserved_for_udp(self.local, *port));
        open.retain(|port, stop| {
            let is_free = free.contains(port);
            if !is_free {
                stop.cancel();
            }
            is_free
        });
        failed.retain(|port, _| ports.contains_key(port));
        for port in reserved {
            if failed.insert(port, left_free(port)).is_none() {
                tracing::warn!(%host, port, "not listening on a UDP port, because a service that is registered on this machine may start there");
            }
        }

        let is_missing = |port: &u16| !open.contains_key(port);
        let missing: Vec<u16> = free.into_iter().filter(is_missing).collect();
        for port in missing {
            match sockets::bind_udp(address, port) {
                Ok(socket) => {
                    let stop = self.spawn(self.accept_loop(remote, port).run_udp(socket));
                    remote.udp.failed.remove(&port);
                    remote.udp.open.insert(port, stop);
                }
                Err(error) => {
                    let text = format!("cannot listen on {address}:{port}, UDP: {error}");
                    if remote.udp.failed.insert(port, text).is_none() {
                        tracing::warn!(%host, %address, port, %error, "cannot listen on a UDP port");
                    }
                }
            }
        }
    }

    fn accept_loop(&self, remote: &Name, port: u16) -> AcceptLoop {
        AcceptLoop {
            inner: self.inner.clone(),
            host: Arc::new(self.host.clone()),
            port,
            path: self.path.clone(),
            metrics: remote.metrics.clone(),
        }
    }

    /// Serves a socket until the returned token is cancelled, or the tunnel stops.
    fn spawn(&self, serving: impl Future<Output = ()> + Send + 'static) -> CancellationToken {
        let stop = self.inner.stop.child_token();
        self.inner
            .tasks
            .spawn(stop.clone().run_until_cancelled_owned(serving));
        stop
    }
}
