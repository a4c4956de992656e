//! Sockets, clock and tasks of gossip. One task owns the [`Machine`]; the others send it commands
//! through a bounded channel.
#![allow(
    clippy::disallowed_methods,
    reason = "owns sockets and tasks, reads the clock and draws random numbers"
)]

mod arrivals;
mod discover;
mod file;
pub mod join;
mod keyring;
mod listener;
mod owner;
mod rotation;
mod tcp;

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, SystemTime};

use causeway_proto::coordinate::Coordinate;
use causeway_proto::member::{MemberStatus, Members, tag};
use causeway_util::clock::since_epoch;
use causeway_util::files::SavedContent;
use causeway_util::network::Network;
use causeway_util::quota::Quotas;
use causeway_util::tasks::Tasks;
pub use file::saved_addresses;
use futures::future::BoxFuture;
use owner::Owner;
use ring::rand::{SecureRandom, SystemRandom};
use tokio::net::{TcpListener, UdpSocket};
use tokio::sync::{Semaphore, broadcast, mpsc, oneshot, watch};
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;

use super::envelope::Envelope;
use super::event::{Event, FireError};
use super::keyring::{Report, Ring};
use super::machine::{ForceLeaveError, Machine};
use super::settings::SettingsBackend;
use super::wire::{Claim, Id, MAX_TAGS_BYTES, Snapshot, tags_len};
use super::{Config, JoinError, StartError};

/// Maximum number of incoming connections, and of outgoing ones.
const MAX_CONNECTIONS: usize = 32;
/// Maximum number of incoming connections from one address.
const MAX_CONNECTIONS_PER_ADDRESS: usize = 8;
/// Minimum time between two writes of the file of members.
const MIN_SAVE_INTERVAL: Duration = Duration::from_secs(10);
/// Capacity of the event channel. A subscriber that lags further behind misses the oldest events.
const EVENT_QUEUE_CAPACITY: usize = 1024;
const LEAVE_TIMEOUT: Duration = Duration::from_secs(3);
/// Time between gossip rounds while leaving.
const LEAVE_GOSSIP_INTERVAL: Duration = Duration::from_millis(50);

/// A request to the task that owns the machine.
enum Command {
    State(oneshot::Sender<Snapshot>),
    Offer(Snapshot, oneshot::Sender<OfferReply>),
    Merge(Snapshot, oneshot::Sender<Id>),
    Vacate(Id),
    Dispute(Claim),
    Claim(oneshot::Sender<Claim>),
    Move(IpAddr),
    Visitors(oneshot::Sender<Vec<IpAddr>>),
    Refused(SocketAddr),
    Packets(Vec<Vec<u8>>, Option<oneshot::Sender<Vec<Vec<u8>>>>),
    ForceLeave(String, bool, oneshot::Sender<Result<(), ForceLeaveError>>),
    Leave(LeaveStep, oneshot::Sender<bool>),
    Fire(Event, oneshot::Sender<Result<(), FireError>>),
}

/// Steps of leaving. The reply says whether all pending updates were transmitted.
#[derive(Debug, Clone, Copy)]
enum LeaveStep {
    Begin,
    Round,
    Down,
    End,
}

/// Reply to a member that offers its state.
enum OfferReply {
    State(Snapshot),
    Taken(Claim),
    Ask(Id),
    /// It must not join, for this reason.
    Foreign(String),
    Gone,
}

#[derive(Debug, Default)]
struct Counters {
    packets_in: AtomicU64,
    packets_out: AtomicU64,
    undecryptable: AtomicU64,
    malformed: AtomicU64,
    send_failed: AtomicU64,
    refused_connections: AtomicU64,
    name_conflict: AtomicU64,
    coordinate_resets: AtomicU64,
    health: AtomicU64,
    backlog: AtomicU64,
    is_unreached: AtomicBool,
}

/// State shared by the tasks.
struct Link {
    envelope: Envelope,
    random: SystemRandom,
    commands: mpsc::Sender<Command>,
    counters: Counters,
    /// Default port of addresses without one.
    port: u16,
    members: watch::Receiver<Members>,
    /// Held while the keyring changes.
    keys: tokio::sync::Mutex<()>,
    key_file: Option<PathBuf>,
    /// The keys of the configuration, over which the file takes precedence.
    configured_keys: Ring,
    /// The last rotation run by this node for a caller: the ID of the call and its result.
    rotated: tokio::sync::Mutex<Option<(u128, Report)>>,
    /// Set once the node has started.
    settings: OnceLock<Arc<dyn SettingsBackend>>,
    /// Networks from which gossip is accepted; empty: all.
    allowed: Vec<Network>,
    stop: CancellationToken,
}

impl Link {
    /// Seals a message with a random nonce. `None`: the operating system returned no random
    /// numbers.
    fn seal(&self, plain: &[u8]) -> Option<Vec<u8>> {
        let mut nonce = [0; 12];
        if self.envelope.encrypts() {
            self.random.fill(&mut nonce).ok()?;
        }
        Some(self.envelope.seal(nonce, plain))
    }

    /// If the owner has stopped, the command is dropped, which closes its reply channel.
    async fn send(&self, command: Command) {
        let _ = self
            .stop
            .run_until_cancelled(self.commands.send(command))
            .await;
    }

    /// Whether gossip from this address is accepted.
    fn admits(&self, from: IpAddr) -> bool {
        self.allowed.is_empty() || self.allowed.iter().any(|network| network.contains(&from))
    }

    fn count_undecryptable(&self) {
        self.counters.undecryptable.fetch_add(1, Relaxed);
    }
}

struct Inner {
    link: Arc<Link>,
    name: String,
    datacenter: String,
    coordinate: watch::Receiver<Option<Coordinate>>,
    members: watch::Receiver<Members>,
    tags: watch::Sender<BTreeMap<String, String>>,
    events: broadcast::Sender<Arc<Event>>,
    tracker: Tasks,
    tried_rejoin: CancellationToken,
}

/// Handle to running gossip. Clones share it. Gossip stops with the token given to
/// [`Gossip::start`].
#[derive(Clone)]
pub struct Gossip(Arc<Inner>);

impl std::fmt::Debug for Gossip {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Gossip(port {})", self.0.link.port)
    }
}

impl Gossip {
    /// Binds UDP and TCP on one port and starts. Members from the saved file are rejoined in the
    /// background.
    ///
    /// Boxed, so that the future is compiled with this crate instead of each program that uses it.
    pub fn start(
        config: Config,
        stop: CancellationToken,
    ) -> BoxFuture<'static, Result<Self, StartError>> {
        Box::pin(Self::open(config, stop))
    }

    async fn open(config: Config, stop: CancellationToken) -> Result<Self, StartError> {
        causeway_proto::name::node(&config.name)?;
        let tags = tags_len(&config.tags);
        if tags > MAX_TAGS_BYTES {
            return Err(StartError::Tags(tags));
        }

        let configured_keys = Ring::new(config.keys.clone());
        let ring = keyring::open(config.keyring.as_deref(), config.keys).await?;
        let (udp, listener, port) = bind(config.bind).await?;
        let mut advertise = config.advertise;
        if advertise.port() == 0 {
            advertise.set_port(port);
        }
        if advertise.ip().is_unspecified() || advertise.ip().is_multicast() {
            return Err(StartError::Advertise(advertise));
        }

        let known = load(config.snapshot.clone()).await;
        let unix_ms = since_epoch(SystemTime::now()).as_millis();
        let generation = u64::try_from(unix_ms)
            .unwrap_or(0)
            .max(known.generation.saturating_add(1));
        let random = SystemRandom::new();
        let mut seed = [0; 8];
        random.fill(&mut seed).map_err(|_| StartError::Chance)?;

        let start = Instant::now();
        let id = Id {
            name: config.name.as_str().into(),
            generation,
            addr: advertise,
        };
        let machine = Machine::new(
            id,
            config.tags.clone(),
            config.timing,
            u64::from_be_bytes(seed),
            Duration::ZERO,
        );
        let (commands, inbox) = mpsc::channel(256);
        let (members_tx, members) = watch::channel(Arc::new(machine.members()));
        let datacenter = config.tags.get(tag::DC).cloned().unwrap_or_default();
        let (coordinate_tx, coordinate) = watch::channel(machine.coordinate().cloned());
        let (tags, tags_rx) = watch::channel(config.tags);
        let link = Arc::new(Link {
            envelope: Envelope::new(
                ring.keys(),
                config.encrypt_verify_incoming,
                config.encrypt_verify_outgoing,
            ),
            random,
            commands,
            counters: Counters::default(),
            port: advertise.port(),
            members: members.clone(),
            keys: tokio::sync::Mutex::default(),
            key_file: config.keyring,
            configured_keys,
            rotated: tokio::sync::Mutex::default(),
            settings: OnceLock::new(),
            allowed: config.allowed,
            stop: stop.clone(),
        });

        let events = broadcast::Sender::new(EVENT_QUEUE_CAPACITY);
        let tracker = Tasks::new();
        let owner = Owner {
            events: events.clone(),
            machine,
            arrivals: arrivals::Arrivals::default(),
            start,
            udp,
            link: Arc::clone(&link),
            members: members_tx,
            coordinate: coordinate_tx,
            dial: Arc::new(Semaphore::new(MAX_CONNECTIONS)),
            tracker: tracker.clone(),
            file: config.snapshot,
            rejoin: config.rejoin_after_leave,
            saved: SavedContent::default(),
            file_at: start + MIN_SAVE_INTERVAL,
            writing: None,
        };

        tracker.spawn(owner.run(inbox, tags_rx));
        tracker.spawn(accept(Arc::clone(&link), listener, tracker.clone()));
        let name = config.name;
        let gossip = Self(Arc::new(Inner {
            link,
            name,
            datacenter,
            coordinate,
            members,
            tags,
            events,
            tracker,
            tried_rejoin: CancellationToken::new(),
        }));
        let tried = gossip.0.tried_rejoin.clone();
        if known.peers.is_empty() {
            tried.cancel();
        } else {
            let link = Arc::clone(&gossip.0.link);
            gossip
                .0
                .tracker
                .spawn(async move { join::rejoin(&link, known.peers, tried).await });
        }
        Ok(gossip)
    }

    /// Completes after the first attempt to reach the members that were saved before the restart.
    pub async fn tried_rejoin(&self) {
        self.0.tried_rejoin.cancelled().await;
    }

    /// Lets rotations change the settings of this node.
    pub fn set_settings(&self, settings: Arc<dyn SettingsBackend>) {
        // Called only once, at the end of the start.
        let _ = self.0.link.settings.set(settings);
    }

    /// All members sorted by name, including this node; replaced as a whole at each change.
    pub fn members(&self) -> watch::Receiver<Members> {
        self.0.members.clone()
    }

    /// This node's network coordinate; `None` if coordinates are disabled.
    pub fn coordinate(&self) -> Option<Coordinate> {
        self.0.coordinate.borrow().clone()
    }

    /// The advertised port.
    pub fn port(&self) -> u16 {
        self.0.link.port
    }

    /// Joins the nodes at these addresses (`host`, `host:port`, `ip`, `[v6]:port`; default port:
    /// our own). Names are resolved at each call, and all their addresses tried. Returns how many
    /// nodes answered; the error has the reason for each address. On return, both sides have merged
    /// their states.
    pub async fn join(&self, addrs: &[String], deadline: Duration) -> Result<usize, JoinError> {
        let joined = join::join(&self.0.link, addrs, deadline).await;
        for (addr, reason) in &joined.failures {
            tracing::warn!(%addr, why = %reason, "failed to join");
        }
        match joined.others + joined.ourselves {
            0 => Err(JoinError {
                failures: joined.failures,
            }),
            n => Ok(n),
        }
    }

    /// Leaves gossip, so that the other members list this node as `left`. Takes at most 3 s;
    /// afterwards this node is silent.
    pub async fn leave(&self) {
        let goodbye = async {
            self.leave_step(LeaveStep::Begin).await;
            self.rounds().await;
            self.leave_step(LeaveStep::Down).await;
            self.rounds().await;
        };
        // Reserves some time for the last step.
        let _ = timeout(LEAVE_TIMEOUT - Duration::from_millis(100), goodbye).await;
        let _ = timeout(Duration::from_millis(100), self.leave_step(LeaveStep::End)).await;
    }

    /// Asks the other members to wait longer before they declare this node failed. Takes at most
    /// 3 s.
    pub async fn announce_restart(&self) {
        self.set_tag(crate::machine::RESTARTING_TAG, "1");
        let _ = timeout(LEAVE_TIMEOUT, self.rounds()).await;
    }

    async fn rounds(&self) {
        for _ in 0..20 {
            tokio::time::sleep(LEAVE_GOSSIP_INTERVAL).await;
            if self.leave_step(LeaveStep::Round).await {
                return;
            }
        }
    }

    async fn leave_step(&self, step: LeaveStep) -> bool {
        let (tx, rx) = oneshot::channel();
        self.0.link.send(Command::Leave(step, tx)).await;
        rx.await.unwrap_or(true)
    }

    /// Marks a failed member as left; with `prune` removes it from the list. A member that is alive
    /// refutes it.
    pub async fn force_leave(&self, name: &str, prune: bool) -> Result<(), ForceLeaveError> {
        let (tx, rx) = oneshot::channel();
        self.0
            .link
            .send(Command::ForceLeave(name.to_owned(), prune, tx))
            .await;
        rx.await.unwrap_or(Err(ForceLeaveError::Stopped))
    }

    /// Sends an event to all live members, including this node. Events are deduplicated by their
    /// ID.
    pub async fn fire(&self, event: Event) -> Result<(), FireError> {
        let (tx, rx) = oneshot::channel();
        self.0.link.send(Command::Fire(event, tx)).await;
        rx.await.unwrap_or(Err(FireError::Stopped))
    }

    /// Subscribes to events received from now on.
    pub fn events(&self) -> broadcast::Receiver<Arc<Event>> {
        self.0.events.subscribe()
    }

    /// Replaces this node's tags. Tags beyond 512 bytes in all are not gossiped.
    pub fn set_tags(&self, tags: BTreeMap<String, String>) {
        let len = tags_len(&tags);
        if len > MAX_TAGS_BYTES {
            tracing::warn!(
                bytes = len,
                allowed = MAX_TAGS_BYTES,
                "node tags exceed the limit; some are not gossiped"
            );
        }
        self.0.tags.send_replace(tags);
    }

    /// Removes one of this node's tags.
    pub fn remove_tag(&self, name: &str) {
        self.0
            .tags
            .send_if_modified(|tags| tags.remove(name).is_some());
    }

    /// Sets one of this node's tags, unless the others leave no room for it.
    pub fn set_tag(&self, name: &str, value: &str) {
        self.0.tags.send_if_modified(|tags| {
            let mut more = tags.clone();
            more.insert(name.to_owned(), value.to_owned());
            let fits = tags_len(&more) <= MAX_TAGS_BYTES;
            if fits {
                *tags = more;
            } else {
                tracing::warn!(
                    tag = name,
                    allowed = MAX_TAGS_BYTES,
                    "node tags would exceed the limit; this one is not updated"
                );
            }
            fits
        });
    }

    /// Changes the address where other members reach this node.
    pub async fn move_to(&self, ip: IpAddr) {
        self.0.link.send(Command::Move(ip)).await;
    }

    /// The addresses of some members whose packets have arrived at this node's current address since the
    /// last call.
    pub async fn take_visitors(&self) -> Vec<IpAddr> {
        let (tx, rx) = oneshot::channel();
        self.0.link.send(Command::Visitors(tx)).await;
        rx.await.unwrap_or_default()
    }

    /// This node's address, if members answer its probes over TCP while nothing arrives there.
    pub fn unreached_address(&self) -> Option<IpAddr> {
        if !self.0.link.counters.is_unreached.load(Relaxed) {
            return None;
        }
        let members = self.0.members.borrow();
        let own = members.iter().find(|it| it.name == self.0.name)?;
        Some(own.ip())
    }

    /// Metrics for `/v1/agent/self` and `info`, with Serf's names where it has them.
    pub fn stats(&self) -> BTreeMap<String, String> {
        let members = self.0.members.borrow().clone();
        let count = |status| members.iter().filter(|m| m.status == status).count() as u64;
        let c = &self.0.link.counters;
        [
            ("members", members.len() as u64),
            ("alive", count(MemberStatus::Alive)),
            ("failed", count(MemberStatus::Failed)),
            ("left", count(MemberStatus::Left)),
            // 1: an older node has our name, so this one has left gossip.
            ("name_conflict", c.name_conflict.load(Relaxed)),
            ("health_score", c.health.load(Relaxed)),
            ("event_queue", c.backlog.load(Relaxed)),
            ("packets_received", c.packets_in.load(Relaxed)),
            ("packets_sent", c.packets_out.load(Relaxed)),
            ("packets_undecryptable", c.undecryptable.load(Relaxed)),
            ("packets_malformed", c.malformed.load(Relaxed)),
            ("packets_not_sent", c.send_failed.load(Relaxed)),
            ("connections_refused", c.refused_connections.load(Relaxed)),
            ("coordinate_resets", c.coordinate_resets.load(Relaxed)),
        ]
        .into_iter()
        .map(|(name, value)| (name.to_owned(), value.to_string()))
        .chain([(
            "encrypted".to_owned(),
            self.0.link.envelope.encrypts().to_string(),
        )])
        .collect()
    }

    /// Waits until all tasks have ended. Call it after cancelling the token.
    pub async fn stopped(&self) {
        self.0.tracker.close();
        self.0.tracker.wait().await;
    }

    fn link(&self) -> &Link {
        &self.0.link
    }
}

async fn load(path: Option<PathBuf>) -> file::SavedPeers {
    let Some(path) = path else {
        return file::SavedPeers::default();
    };
    let shown = path.display().to_string();
    match tokio::task::spawn_blocking(move || file::load(&path)).await {
        Ok(Ok(known)) => known,
        Ok(Err(error)) => {
            tracing::warn!(path = %shown, %error, "cannot read the saved members; starting without them");
            file::SavedPeers::default()
        }
        Err(_) => file::SavedPeers::default(),
    }
}

async fn bind(addr: SocketAddr) -> Result<(UdpSocket, TcpListener, u16), StartError> {
    let explain = |addr: SocketAddr, source: io::Error| match source.kind() {
        io::ErrorKind::AddrInUse => StartError::InUse(addr),
        io::ErrorKind::AddrNotAvailable => StartError::NotOurs(addr),
        _ => StartError::Bind { addr, source },
    };
    // With port 0 the system picks a free TCP port. The UDP port of that number may be taken, hence
    // several attempts.
    let mut attempts = if addr.port() == 0 { 10 } else { 1 };
    loop {
        attempts -= 1;
        let listener = TcpListener::bind(addr)
            .await
            .map_err(|e| explain(addr, e))?;
        let bound = listener.local_addr().map_err(|e| explain(addr, e))?;
        match UdpSocket::bind(bound).await {
            Ok(udp) => return Ok((udp, listener, bound.port())),
            Err(e) if attempts == 0 => return Err(explain(bound, e)),
            Err(_) => {}
        }
    }
}

async fn accept(link: Arc<Link>, listener: TcpListener, tracker: Tasks) {
    let quotas: Arc<Quotas<IpAddr>> = Arc::default();
    while let Some(accepted) = link
        .stop
        .run_until_cancelled(causeway_rpc::serve::accept(&listener))
        .await
    {
        match accepted {
            Ok((_, from)) if !link.admits(from.ip()) => {
                link.counters.refused_connections.fetch_add(1, Relaxed);
                tracing::debug!(%from, "dropped gossip from outside serf_lan_allowed_cidrs");
            }
            Ok((stream, from)) => {
                let from = from.ip().to_canonical();
                // The peer has not proved to have a key yet. On loopback, many nodes share one
                // address.
                let own = from == Ipv4Addr::LOCALHOST || from == Ipv6Addr::LOCALHOST;
                let each = if own {
                    MAX_CONNECTIONS
                } else {
                    MAX_CONNECTIONS_PER_ADDRESS
                };
                let Some(quota) = quotas.try_reserve(from, 1, each, MAX_CONNECTIONS) else {
                    link.counters.refused_connections.fetch_add(1, Relaxed);
                    causeway_rpc::serve::dropped_at_limit(
                        "gossip",
                        "concurrent connections",
                        Some(from),
                    );
                    continue;
                };
                let link = Arc::clone(&link);
                tracker.spawn(async move {
                    link.stop
                        .run_until_cancelled(listener::serve(&link, stream))
                        .await;
                    drop(quota);
                });
            }
            Err(error) => {
                // Usually too many open files, which passes. The delay avoids a busy loop.
                tracing::warn!(%error, "cannot accept gossip connections");
                link.stop
                    .run_until_cancelled(tokio::time::sleep(Duration::from_millis(100)))
                    .await;
            }
        }
    }
}

#[cfg(test)]
mod tests;
