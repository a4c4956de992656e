//! The record of one remote service or node that the agent listens for.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use causeway_agent::views::ViewVersion;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::LocalPorts;
use super::life::Life;
use super::published::Addressing;
use super::selected::{Roles, Selected};
use crate::address;
use crate::carrier::limits::{FileBudget, FileGuard, FileUse};
use crate::carrier::metrics::{Counts, Metrics, Side};
use crate::host::{Host, Kind};

/// Interval of checks whether the rule leaves the address of a name out.
pub(super) const EXCEPTION_PROBE_INTERVAL: Duration = Duration::from_secs(60);
/// How long a name counts as watched after a blocking query, since its client sends the next one.
const WATCH_GAP: Duration = Duration::from_secs(60);

/// Name (in lower case) and ports of a service on a node.
pub(super) type ServicePorts = (Arc<str>, Vec<u16>);

/// Ports, each with the exported service that it belongs to.
pub(super) type Ports = BTreeMap<u16, Arc<str>>;

/// The state of a remote service or node, for operators.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NameStatus {
    /// The service or node.
    pub host: Host,
    /// Its virtual address.
    pub address: Ipv4Addr,
    /// Whether this agent alone has given it that address, because another name had the usual one.
    pub is_displaced: bool,
    /// TCP ports with a listener.
    pub ports: Vec<u16>,
    pub udp_ports: Vec<u16>,
    /// Ports without a listener, with the reason. Port 0 stands for all.
    pub failed: Vec<(u16, String)>,
    /// Metrics of its flows.
    pub counts: Counts,
}

/// The ports of a name for one protocol.
#[derive(Default)]
pub(super) struct Listening {
    /// Ports that should accept connections.
    pub(super) ports: Ports,
    /// Those with a socket. Cancelling the token closes the socket, but ends no flow.
    pub(super) open: BTreeMap<u16, CancellationToken>,
    /// Those that need a socket and have none, with the reason.
    pub(super) failed: BTreeMap<u16, String>,
}

/// A service or node to listen for.
///
/// [`State`](super::State) owns it, and its [`Life`] says whether lookups see it. `selected` and
/// `registered` are the inputs from its datacenter. [`super::reconcile`] derives all fields after
/// them, and nothing else changes those.
pub(super) struct Name {
    pub(super) address: Ipv4Addr,
    /// The salt of that address; see [`super::collisions`].
    pub(super) salt: u8,

    pub(super) life: Life,
    pub(super) metrics: Arc<Metrics>,
    /// Changes with its decision, and when it is forgotten. Blocking queries hold it.
    pub(super) version: Arc<ViewVersion>,
    /// When a blocking query was last seen to hold it.
    pub(super) watched_at: Option<Instant>,
    /// Since when its datacenter has had no instance for it, healthy or not.
    pub(super) gone_since: Option<Instant>,
    /// When the services of a node were last read.
    pub(super) read_at: Instant,

    /// The instances behind a service's name; `None` for a node.
    pub(super) selected: Option<Arc<Selected>>,
    /// Services registered on a node, once known.
    pub(super) registered: Option<Vec<ServicePorts>>,

    pub(super) tcp: Listening,
    pub(super) udp: Listening,
    /// The TCP ports that are exported in addition to the service's own, and the withdrawn ones.
    pub(super) further: BTreeSet<u16>,
    /// Ports that have lost their last healthy instance, with the time at which they close.
    pub(super) withdrawn: BTreeMap<u16, Instant>,
    pub(super) roles: Roles,
    /// Ports that another name with the same address has.
    pub(super) taken: BTreeMap<u16, Host>,
    /// The files that a selection has reserved for its sockets.
    pub(super) files: Vec<FileGuard>,
    /// Whether the firewall rule leaves its address out, and when that was found.
    pub(super) exception: Option<(bool, Instant)>,
    /// Why no port is listened on, if that is a fault.
    pub(super) obstacle: Option<String>,
    /// When an instance has last accepted a TCP connection.
    pub(super) accepted_at: Option<Instant>,
}

impl Name {
    pub(super) fn new(host: &Host, now: Instant) -> Self {
        Self {
            address: address::of(host),
            salt: 0,
            life: Life::new(now),
            metrics: Arc::new(Metrics::new(Side::Caller, host)),
            selected: (host.kind == Kind::Service).then(|| Arc::new(Selected::new(host))),
            version: Arc::new(ViewVersion::new(now.into_std())),
            watched_at: None,
            gone_since: None,
            read_at: now,
            registered: None,
            tcp: Listening::default(),
            udp: Listening::default(),
            further: BTreeSet::new(),
            withdrawn: BTreeMap::new(),
            roles: Roles::new(),
            taken: BTreeMap::new(),
            files: Vec::new(),
            exception: None,
            obstacle: None,
            accepted_at: None,
        }
    }

    /// Records a blocking query. The first one moves its files out of the small share of selections.
    pub(super) fn watch(&mut self, budget: &FileBudget, now: Instant) {
        if self.watched_at.replace(now).is_none() {
            for file in &mut self.files {
                if let Ok(other) = budget.reserve(FileUse::WatchedListener) {
                    *file = other;
                }
            }
        }
    }

    /// Whether a connection or a blocking query uses it.
    pub(super) fn is_in_use(&self, now: Instant) -> bool {
        self.version.is_pinned()
            || self.watched_at.is_some_and(|at| now < at + WATCH_GAP)
            || self.metrics.read().open > 0
    }

    /// Whether a reconciliation would change nothing, as long as the rules, the exports and this
    /// machine's services stay the same. Sockets that others hold give no sign when they are free.
    pub(super) fn is_settled(&self, local: &LocalPorts, now: Instant) -> bool {
        self.selected
            .as_ref()
            .is_some_and(|selected| selected.is_current(now.into_std()))
            && self.life.decided().is_some()
            && self.obstacle.is_none()
            && self.taken.is_empty()
            && self.withdrawn.is_empty()
            && self.tcp.failed.is_empty()
            && self.udp.failed.is_empty()
            && !self.tcp.ports.keys().any(|port| local.contains_key(port))
            && self
                .exception
                .is_none_or(|(_, at)| now <= at + EXCEPTION_PROBE_INTERVAL)
    }

    /// Records whether its datacenter has an instance for it.
    pub(super) fn set_exists(&mut self, exists: bool, now: Instant) {
        if exists == self.gone_since.is_some() {
            self.metrics.show();
        }
        if exists {
            self.gone_since = None;
        } else if self.gone_since.is_none() {
            self.gone_since = Some(now);
        }
    }

    /// The answer that its ports allow now. `is_redirected`: the firewall rule serves them.
    pub(super) fn addressing(&self, host: &Host, is_redirected: bool) -> Addressing {
        // A service needs all its own ports. A node is useful with any.
        let is_own = |port| !self.further.contains(port);
        let lacks = host.kind == Kind::Service && self.tcp.failed.keys().any(is_own);
        let works = if is_redirected {
            !self.tcp.ports.is_empty()
        } else {
            !lacks && !self.tcp.open.is_empty()
        };
        if works {
            return Addressing::Virtual(self.address);
        }

        match self.failures(host).into_iter().next() {
            Some((_, reason)) => Addressing::Unavailable(reason.into()),
            // Nothing is exported, or no instance is selected.
            None => Addressing::Direct,
        }
    }

    pub(super) fn status(&self, host: &Host) -> NameStatus {
        let works = |port: &u16| !self.tcp.failed.contains_key(port);
        NameStatus {
            host: host.clone(),
            address: self.address,
            is_displaced: self.salt > super::collisions::CONTESTED_SALT,
            ports: self.tcp.ports.keys().copied().filter(works).collect(),
            udp_ports: self.udp.open.keys().copied().collect(),
            failed: self.failures(host),
            counts: self.metrics.read(),
        }
    }

    /// Ports that accept no connections, with the reason.
    pub(super) fn failures(&self, host: &Host) -> Vec<(u16, String)> {
        let failed = self
            .tcp
            .failed
            .iter()
            .chain(&self.udp.failed)
            .map(|(port, reason)| (*port, reason.clone()));
        let text = |port, other| {
            format!(
                "{other} has the same address, {}:{port}; rename one of them",
                self.address
            )
        };
        let obstacle = self
            .obstacle
            .iter()
            .map(|reason| (0, format!("cannot connect to {host}: {reason}")));
        obstacle
            .chain(failed)
            .chain(
                self.taken
                    .iter()
                    .map(|(port, other)| (*port, text(port, other))),
            )
            .collect()
    }
}
