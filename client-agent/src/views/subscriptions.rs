//! Opens the streams that keep views current, and answers lookups from their table.
#![allow(
    clippy::disallowed_methods,
    reason = "reads the clock, draws random numbers and owns the task of the streams"
)]

mod absence;
mod codec;
mod follow;
mod frozen;
pub(super) mod outage;
mod saving;
mod token;
mod view_tasks;
mod window;
mod written;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant};

use arc_swap::ArcSwapOption;
use causeway_proto::channel::Channel;
use causeway_proto::jobs;
use causeway_proto::meta::{Consistency, Meta};
use causeway_proto::rejection::Reason;
use causeway_proto::trace::Trace;
use causeway_util::boot_clock;
use causeway_util::clock::millis;
use causeway_util::tasks::Tasks;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::{Notify, mpsc, watch};
use tokio::time::{sleep, timeout, timeout_at};
use tokio_util::sync::CancellationToken;

use self::absence::absent_service;
use self::follow::Follower;
use self::outage::Outages;
use self::window::Windows;
use super::expiring_cache::ExpiringCache;
use super::observations::Observer;
use super::reverse::{Catalog, Owners, Reverse};
use super::saved::file::SavedFile;
use super::table::{LiveValue, Slot, Table};
use super::version::{Inputs, ViewVersion};
use super::view::{
    Content, NamesContent, NamesView, NodeContent, NodeView, ServiceContent, ServiceView,
};
use super::{ViewError, ViewValue};
use crate::acl::{Acls, TokenState};

/// Default limit on the staleness of an unreachable datacenter's answers. RFC 8767 recommends one
/// to three days.
const DEFAULT_STALE_LIMIT: Duration = Duration::from_secs(72 * 3600);
/// Interval of the metrics on the age of views.
const METRICS_INTERVAL: Duration = Duration::from_secs(2);
/// Is added to that for each view, so that counting them takes a bounded share of a core.
const REST_PER_VIEW: Duration = Duration::from_micros(500);
/// How long the first lookup of a name waits for the servers while the list of names is stale.
const STALE_NAMES_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a view that nobody waits for may take to find the spelling of its name.
const PREFETCH_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a limit explains why views are missing. It outlasts the longest pause between attempts.
const LIMIT_TTL: Duration = Duration::from_secs(10);

/// Limits on the memory of views.
#[derive(Debug, Clone)]
pub struct Limits {
    /// Maximum number of views of services for one token. The least recently used one is evicted,
    /// unless a failover decision rests on it.
    pub views: usize,
    /// Idle time after which a view is dropped.
    pub idle: Duration,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            views: 32_768,
            idle: Duration::from_secs(600),
        }
    }
}

/// Result of a lookup in memory.
#[derive(Debug)]
pub enum Lookup<T> {
    Warm(LiveValue<T>),
    /// A recent attempt failed, and the failure is still cached.
    Failed(ViewError),
    /// Unknown: the caller has to wait for the servers.
    Cold,
}

struct Inner {
    channel: Channel,
    datacenter: String,
    limits: Limits,
    /// Indexes of this agent's own writes, by the key of their service.
    written: Mutex<ExpiringCache<u64>>,
    token: ArcSwapOption<String>,
    /// Notified when the token is replaced by another one.
    token_replaced: Notify,
    token_state: watch::Sender<TokenState>,
    /// Changes with the token and with its state.
    permissions_version: Arc<ViewVersion>,
    /// The version of the permissions with which the saved copies were last compared.
    checked_version: AtomicU64,
    /// By the leader, and by any server.
    confirmations: [token::Confirmations; 2],
    /// Resolves tokens; not set if access control is off.
    acls: OnceLock<Acls>,
    /// The views for the tokens of clients, which are saved with these.
    clients: Mutex<Vec<Weak<Inner>>>,
    services: Table<ServiceView>,
    nodes: Table<NodeView>,
    names: Table<NamesView>,
    failures: Mutex<ExpiringCache<ViewError>>,
    absences: Mutex<ExpiringCache<u64>>,
    /// Passes new views to the driver, which runs them.
    opened: mpsc::UnboundedSender<view_tasks::ViewTask>,
    outages: Outages,
    /// See [`Views::ages`].
    ages: Mutex<Vec<(String, Duration)>>,
    windows: Windows,
    observer: OnceLock<Arc<dyn Observer>>,
    /// Changes with what the observer sees.
    observations_version: Arc<ViewVersion>,
    reverse: Reverse,
    /// Copies of views of other datacenters.
    saved: SavedFile,
    absent_version: Arc<ViewVersion>,
    /// Milliseconds; see [`Views::set_stale_limit`].
    stale_limit: Arc<AtomicU64>,
    started: Instant,
    stop: CancellationToken,
    tasks: Tasks,
    /// Runtime of the streams, whichever runtime a lookup comes from.
    home: Handle,
}

trait Topic: Content {
    fn table(inner: &Inner) -> &Table<Self::Value>;
    /// It has no default, because each crate that opens a view would compile the follower again.
    fn task(follower: Follower<Self>) -> view_tasks::ViewTask;
}
impl Topic for ServiceContent {
    fn table(inner: &Inner) -> &Table<ServiceView> {
        &inner.services
    }
    fn task(follower: Follower<Self>) -> view_tasks::ViewTask {
        follower.into_task()
    }
}
impl Topic for NodeContent {
    fn table(inner: &Inner) -> &Table<NodeView> {
        &inner.nodes
    }
    fn task(follower: Follower<Self>) -> view_tasks::ViewTask {
        follower.into_task()
    }
}
impl Topic for NamesContent {
    fn table(inner: &Inner) -> &Table<NamesView> {
        &inner.names
    }
    fn task(follower: Follower<Self>) -> view_tasks::ViewTask {
        follower.into_task()
    }
}

/// All views of this agent. Cheap to clone.
///
/// After [`Views::start`], its owner calls [`Views::set_token`] and then [`Views::save_in`]. All
/// clones read with that one token, so whoever answers a client with another token must check that
/// client's permissions.
///
/// A reader tries [`Views::cached_service`], which never waits, and then [`Views::live_service`],
/// which opens the view. Readers never close a view. [`crate::views`] says when one is dropped.
#[derive(Clone)]
pub struct Views(Arc<Inner>, Option<Trace>);

impl std::fmt::Debug for Views {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Views")
            .field("services", &self.0.services.len())
            .field("nodes", &self.0.nodes.len())
            .field("names", &self.0.names.len())
            .finish_non_exhaustive()
    }
}

impl Views {
    /// Starts with no view. `datacenter` is the agent's own; `channel` leads to its servers. All
    /// streams end with `stop`.
    pub fn start(
        channel: Channel,
        datacenter: String,
        limits: Limits,
        stop: CancellationToken,
    ) -> Self {
        let views = Self::new(channel, datacenter, limits, stop, None);
        views.0.tasks.spawn(report_metrics(views.0.clone()));
        views
    }

    /// `client`: the agent's own views and a client's token, if these are for that client.
    fn new(
        channel: Channel,
        datacenter: String,
        limits: Limits,
        stop: CancellationToken,
        client: Option<(&Inner, Option<&str>)>,
    ) -> Self {
        let max_views = limits.views;
        let started = Instant::now();
        let version = || Arc::new(ViewVersion::new(started));
        let agent = client.map(|(agent, _)| agent);
        let (opened, new_tasks) = mpsc::unbounded_channel();
        let inner = Arc::new(Inner {
            channel,
            datacenter: datacenter.to_lowercase(),
            written: Mutex::new(ExpiringCache::new(4096)),
            token: ArcSwapOption::from_pointee(
                client.and_then(|(_, token)| token.map(str::to_owned)),
            ),
            token_replaced: Notify::new(),
            token_state: watch::Sender::new(TokenState::Unchecked),
            permissions_version: version(),
            checked_version: AtomicU64::new(0),
            confirmations: Default::default(),
            acls: agent.map_or_else(OnceLock::new, |agent| agent.acls.clone()),
            clients: Mutex::default(),
            services: Table::new(max_views),
            nodes: Table::new(max_views.min(4096)),
            names: Table::new(max_views.min(1024)),
            failures: Mutex::new(ExpiringCache::new(4096)),
            absences: Mutex::new(ExpiringCache::new(4096)),
            opened,
            outages: Outages::default(),
            ages: Mutex::default(),
            windows: Windows::default(),
            observer: agent.map_or_else(OnceLock::new, |agent| agent.observer.clone()),
            observations_version: agent
                .map_or_else(version, |agent| agent.observations_version.clone()),
            reverse: Reverse::default(),
            saved: client.map_or_else(SavedFile::default, |(agent, token)| {
                agent.saved.for_client(token)
            }),
            absent_version: version(),
            stale_limit: agent.map_or_else(
                || Arc::new(millis(DEFAULT_STALE_LIMIT).into()),
                |agent| agent.stale_limit.clone(),
            ),
            started,
            tasks: Tasks::new(),
            limits,
            stop,
            home: agent.map_or_else(Handle::current, |agent| agent.home.clone()),
        });

        inner
            .tasks
            .spawn_on(view_tasks::run(inner.clone(), new_tasks), &inner.home);
        inner.tasks.close();
        Self(inner, None)
    }

    /// The same views for a request with this trace. Streams opened for it belong to the trace.
    #[must_use]
    pub fn with_trace(&self, trace: Trace) -> Self {
        Self(self.0.clone(), Some(trace))
    }

    /// Reads with this ACL token from now on. Drops every view, since another token may have other
    /// rights.
    pub fn set_token(&self, token: Option<String>) {
        let token = token.map(Arc::new);
        // Before its version changes, so that views with the new version are read with the new
        // token.
        if self.0.token.swap(token.clone()) != token {
            self.0.token_replaced.notify_one();
            self.0.permissions_version.invalidate();
        }
        self.0.saved.set_token(token.as_deref().map(String::as_str));
        self.0.close_all();
    }

    /// Sets how stale answers of an unreachable datacenter may be
    /// (`federation.stale_if_unreachable`).
    pub fn set_stale_limit(&self, limit: Duration) {
        self.0.stale_limit.store(millis(limit), Ordering::Relaxed);
    }

    /// See [`Views::set_stale_limit`].
    pub fn stale_limit(&self) -> Duration {
        self.0.stale_limit()
    }

    /// The agent's own datacenter.
    pub fn datacenter(&self) -> &str {
        &self.0.datacenter
    }

    /// Number of open views.
    pub fn len(&self) -> usize {
        self.0.services.len() + self.0.nodes.len() + self.0.names.len()
    }

    /// The number of changes of all views of this process. While it stays the same, a scan of views of
    /// other datacenters would find nothing new.
    pub fn changes() -> u64 {
        super::table::CHANGES.load(Ordering::Acquire)
    }

    /// Whether no view is open.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Resolves when the stop token is cancelled and every task has ended.
    pub async fn stopped(&self) {
        self.0.stop.cancelled().await;
        self.0.tasks.wait().await;
    }

    /// Whether a datacenter is sending views.
    pub fn hears(&self, dc: &str) -> bool {
        let names = self.0.names.get(&key(dc, ""));
        names
            .and_then(|slot| slot.live())
            .is_some_and(|live| live.up)
    }

    /// The refusal, if a limit has just kept out a view of a datacenter.
    pub(crate) fn limit(&self, dc: &str) -> Option<ViewError> {
        (self.0.failures.lock()).get(Instant::now(), &format!("limit {dc}"))
    }

    /// Whether the agent has lost touch with the leader of its own datacenter. The first call opens
    /// the view that tells.
    pub fn is_isolated(&self) -> bool {
        let now = Instant::now();
        let names = self.open::<NamesContent>(self.datacenter(), "", "").ok();
        names
            .and_then(|slot| slot.live())
            .is_some_and(|live| live.age(now).is_some())
    }

    /// A service from memory, if its view is open.
    pub fn peek_service(&self, dc: &str, name: &str) -> Option<Arc<ServiceView>> {
        match self.cached_service(dc, name) {
            Lookup::Warm(live) => Some(live.value),
            Lookup::Failed(_) | Lookup::Cold => None,
        }
    }

    /// Looks a service up in memory. A service that does not exist has no instances. `dc` and
    /// `name` are in lower case.
    pub fn cached_service(&self, dc: &str, name: &str) -> Lookup<ServiceView> {
        let inner = &*self.0;
        let key = key(dc, name);
        let now = Instant::now();
        if let Some(live) = inner.services.get(&key).and_then(|s| s.live()) {
            live.view_version.touch(now);
            return inner.check_age(now, dc, self.observed(dc, live));
        }

        let names = inner.names.get(&self::key(dc, "")).and_then(|s| s.live());
        if let Some(names) = names.filter(|n| n.up) {
            names.view_version.touch(now);
            // A list older than this agent's last write to the service cannot prove that it does
            // not exist.
            if names.value.find(name).is_none() && names.index >= inner.written(&key) {
                // An outage must not bring back a copy from before its removal.
                if dc != inner.datacenter {
                    inner.saved.forget(ServiceContent::KIND, &key);
                }
                return Lookup::Warm(absent_service(&names));
            }
        } else if let Some(index) = inner.absences.lock().get(now, &key)
            && index >= inner.written(&key)
        {
            return Lookup::Warm(inner.absent(index));
        }
        inner
            .failure::<ServiceContent>(now, dc, &key)
            .map_or(Lookup::Cold, Lookup::Failed)
    }

    /// As [`Views::cached_service`], and adds everything on which the result depends to `inputs`.
    pub fn tracked_service(
        &self,
        dc: &str,
        name: &str,
        inputs: &mut Inputs,
    ) -> Lookup<ServiceView> {
        let inner = &*self.0;
        let observations = inner.observations_version.version();
        let opening = inner.services.get(&key(dc, name));
        let opening = opening.map(|slot| (slot.view_version.version(), slot));
        let listing = match opening {
            Some(_) => None,
            None => self.listing(dc, name),
        };
        let found = self.cached_service(dc, name);
        match (&found, opening) {
            (Lookup::Warm(live), _) if Arc::ptr_eq(&live.view_version, &inner.absent_version) => {
                inputs.expire_at(Instant::now() + follow::ABSENCE_TTL);
            }
            (Lookup::Warm(live), _) => {
                match listing.filter(|listing| listing.holds(&live.view_version)) {
                    Some(listing) => inputs.extend(&listing),
                    None => inputs.add_version(&live.view_version, live.version),
                }
                if self.is_frozen(dc, live) {
                    inputs.add_version(&inner.observations_version, observations);
                }
                if dc != inner.datacenter
                    && let Some(age) = live.age(Instant::now())
                    && let Some(at) =
                        Instant::now().checked_add(inner.stale_limit().saturating_sub(age))
                {
                    inputs.expire_at(at + Duration::from_millis(1));
                }
            }
            (_, Some((version, slot))) => inputs.add_version(&slot.view_version, version),
            (_, None) => {}
        }
        found
    }

    /// Starts to open the view of a service, or with `None` the list of names, and does not wait.
    pub fn prefetch(&self, dc: &str, name: Option<&str>) {
        let Some(name) = name else {
            return drop(self.open::<NamesContent>(dc, "", ""));
        };
        let is_opening = self.0.services.get(&key(dc, name)).is_some();
        if matches!(self.cached_service(dc, name), Lookup::Cold) && !is_opening {
            let views = self.clone();
            let dc = dc.to_owned();
            let name = name.to_owned();
            let deadline = Instant::now() + PREFETCH_TIMEOUT;
            let open = async move { drop(views.live_service(&dc, &name, deadline).await) };
            self.0.tasks.spawn_on(open, &self.0.home);
        }
    }

    /// Whether an open view shows a node. This does not count as a use of that view.
    pub fn shows_node(&self, dc: &str, name: &str) -> bool {
        let live = self
            .0
            .nodes
            .get(&key(dc, name))
            .and_then(|slot| slot.live());
        live.is_some_and(|live| live.value.node.is_some())
    }

    /// Looks a node up in memory. `dc` and `name` are in lower case.
    pub fn cached_node(&self, dc: &str, name: &str) -> Lookup<NodeView> {
        let inner = &*self.0;
        let key = key(dc, name);
        let now = Instant::now();
        if let Some(live) = inner.nodes.get(&key).and_then(|s| s.live()) {
            live.view_version.touch(now);
            return inner.check_age(now, dc, live);
        }
        if let Some(index) = inner.absences.lock().get(now, &format!("node {key}")) {
            return Lookup::Warm(inner.absent(index));
        }
        inner
            .failure::<NodeContent>(now, dc, &key)
            .map_or(Lookup::Cold, Lookup::Failed)
    }

    /// A service from its view; waits for the first snapshot. `dc`: `None` for the agent's own. No
    /// instances: the service does not exist, or lost its last one.
    pub async fn service(
        &self,
        dc: Option<&str>,
        name: &str,
        deadline: Instant,
    ) -> Result<ViewValue<ServiceView>, ViewError> {
        let live = self.live_service(&self.dc(dc), name, deadline).await?;
        Ok(live.with_age(Instant::now()))
    }

    /// Waits until the open view of a service meets the condition. Returns early if there is no
    /// view, or its stream is down or silent. `dc` and `name` are in lower case.
    pub async fn wait_for_service(
        &self,
        dc: &str,
        name: &str,
        condition: impl Fn(&LiveValue<ServiceView>) -> bool,
    ) {
        if let Some(slot) = self.0.services.get(&key(dc, name)) {
            slot.wait_until(condition).await;
        }
    }

    /// A node, from its view; waits for the first snapshot.
    pub async fn node(
        &self,
        dc: Option<&str>,
        name: &str,
        deadline: Instant,
    ) -> Result<ViewValue<NodeView>, ViewError> {
        let live = self.live_node(&self.dc(dc), name, deadline).await?;
        Ok(live.with_age(Instant::now()))
    }

    /// The names of all services of a datacenter; waits for the first snapshot.
    pub async fn service_names(
        &self,
        dc: Option<&str>,
        deadline: Instant,
    ) -> Result<ViewValue<NamesView>, ViewError> {
        let dc = self.dc(dc);
        let now = Instant::now();
        let slot_key = key(&dc, "");
        let live = match self.0.names.get(&slot_key).and_then(|s| s.live()) {
            Some(live) => live,
            None => {
                if let Some(error) = self.0.failure::<NamesContent>(now, &dc, &slot_key) {
                    return Err(error);
                }
                let slot = self.open::<NamesContent>(&dc, "", "")?;
                with_deadline(deadline, slot.ready()).await?
            }
        };
        live.view_version.touch(now);
        match self.0.check_age(now, &dc, live) {
            Lookup::Failed(error) => Err(error),
            Lookup::Warm(live) => Ok(live.with_age(now)),
            Lookup::Cold => Err(ViewError::Stopped),
        }
    }

    /// Adds the view of a datacenter's names to `inputs`. Returns `false` if it is not open.
    pub fn track_names(&self, dc: &str, inputs: &mut Inputs) -> bool {
        let slot = self.0.names.get(&key(dc, ""));
        slot.inspect(|slot| inputs.add(&slot.view_version))
            .is_some()
    }

    /// [`Views::service`], with the version of the view.
    pub async fn live_service(
        &self,
        dc: &str,
        name: &str,
        deadline: Instant,
    ) -> Result<LiveValue<ServiceView>, ViewError> {
        let name = name.to_lowercase();
        match self.cached_service(dc, &name) {
            Lookup::Warm(live) => return Ok(live),
            Lookup::Failed(error) => return Err(error),
            Lookup::Cold => {}
        }
        let live = with_deadline(deadline, self.first_service(dc, &name)).await?;
        Ok(self.observed(dc, live))
    }

    /// The first lookup of a name opens its view and the list of all names at the same time.
    async fn first_service(
        &self,
        dc: &str,
        name: &str,
    ) -> Result<LiveValue<ServiceView>, ViewError> {
        let names = self.open::<NamesContent>(dc, "", "")?;
        let spelled = names.live().and_then(|n| n.value.find(name).cloned());
        let requested_spelling = spelled.as_deref().unwrap_or(name);
        let service = self.open::<ServiceContent>(dc, name, requested_spelling)?;
        let known = tokio::select! {
            // The names first: once they are known, a concurrent lookup may already have closed the
            // service's stream.
            biased;
            names = names.ready() => match names {
                // The list may be older than this agent's last write. The service's own stream is
                // not.
                Ok(names) if names.value.find(name).is_none() && self.0.written(&key(dc, name)) > names.index => {
                    return service.ready().await;
                }
                Ok(names) => names,
                Err(_) => return service.ready().await,
            },
            service = service.ready() => match service {
                Ok(live) if !live.value.instances.is_empty() || spelled.is_some() => return Ok(live),
                Ok(live) => {
                    // The list of names knows whether there is another spelling, or whether the token
                    // only sees none of the instances.
                    match names.ready().await {
                        Ok(names) if names.value.find(name).is_some() => names,
                        _ => return Ok(live),
                    }
                }
                // A concurrent lookup may have received the names in between, and closed the stream
                // because of them.
                Err(error) => match names.live() {
                    Some(names) => names,
                    None => return Err(error),
                },
            },
        };

        match known.value.find(name) {
            None => {
                let slot_key = key(dc, name);
                // A stale list cannot prove that the name does not exist: it may be new, so ask the
                // servers.
                if known.age(Instant::now()).is_some() {
                    return match timeout(STALE_NAMES_TIMEOUT, service.ready()).await {
                        Ok(Ok(live)) => Ok(live),
                        Ok(Err(_)) | Err(_) => Ok(absent_service(&known)),
                    };
                }
                if service.live().is_none() {
                    self.0.services.remove(&slot_key, &service);
                    service.fail(ViewError::Deadline);
                    service.close();
                    self.0.saved.forget(ServiceContent::KIND, &slot_key);
                }
                Ok(absent_service(&known))
            }
            Some(spelling) if **spelling != *requested_spelling => {
                self.0.services.remove(&key(dc, name), &service);
                service.close();
                let service = self.open::<ServiceContent>(dc, name, spelling)?;
                service.ready().await
            }
            // An empty view has ended if its snapshot came before the names.
            Some(spelling) => {
                self.open::<ServiceContent>(dc, name, spelling)?
                    .ready()
                    .await
            }
        }
    }

    /// [`Views::node`], with the version of the view.
    pub async fn live_node(
        &self,
        dc: &str,
        name: &str,
        deadline: Instant,
    ) -> Result<LiveValue<NodeView>, ViewError> {
        let lower = name.to_lowercase();
        match self.cached_node(dc, &lower) {
            Lookup::Warm(live) => return Ok(live),
            Lookup::Failed(error) => return Err(error),
            Lookup::Cold => {}
        }
        let slot = self.open::<NodeContent>(dc, &lower, name)?;
        with_deadline(deadline, slot.ready()).await
    }

    /// Nodes or services with this address in the agent's own datacenter. The answer is cached
    /// briefly.
    pub async fn reverse_lookup(&self, ip: IpAddr, deadline: Instant) -> Result<Owners, ViewError> {
        let (channel, meta) = self.local();
        let catalog = Catalog {
            channel,
            meta,
            datacenter: self.datacenter(),
        };
        with_deadline(deadline, self.0.reverse.reverse_lookup(ip, &catalog)).await
    }

    /// Channel and metadata for calls to the agent's own datacenter.
    pub(super) fn local(&self) -> (Channel, Meta) {
        let token = self.0.token.load().as_deref().cloned();
        (
            self.0.channel.clone(),
            Meta {
                token,
                consistency: Consistency::Stale,
                trace: self.1,
                ..Meta::default()
            },
        )
    }

    fn dc(&self, dc: Option<&str>) -> String {
        dc.map_or_else(|| self.0.datacenter.clone(), str::to_lowercase)
    }

    fn open<C: Topic>(
        &self,
        dc: &str,
        name: &str,
        spelled: &str,
    ) -> Result<Arc<Slot<C::Value>>, ViewError> {
        let inner = &self.0;
        if inner.stop.is_cancelled() {
            return Err(ViewError::Stopped);
        }
        let now = Instant::now();
        let key = key(dc, name);
        let suspended = || boot_clock::now().saturating_duration_since(Instant::now());
        let new = || Slot::new(inner.started, suspended, inner.saved.token_version());
        let (slot, new) = C::table(inner).get_or_new(&key, new).ok_or_else(|| {
            let text = "this agent has no room for more views; spread the lookups over more agents";
            let error = ViewError::Other {
                reason: Reason::Overloaded,
                text: text.to_owned(),
            };
            inner.record_limit("views", dc, &error);
            error
        })?;
        slot.view_version.touch(now);
        if new {
            let follower = Follower::<C>::new(self.clone(), key, spelled, slot.clone());
            // Once the views have stopped, the follower is dropped, which fails its slot.
            let _ = inner.opened.send(C::task(follower));
        }
        Ok(slot)
    }
}

impl Inner {
    /// Turns content beyond the staleness limit into a failure.
    fn check_age<T>(&self, now: Instant, dc: &str, live: LiveValue<T>) -> Lookup<T> {
        match live.age(now) {
            Some(age) if dc != self.datacenter && age > self.stale_limit() => {
                Lookup::Failed(ViewError::TooOld {
                    dc: dc.to_owned(),
                    age,
                })
            }
            _ => Lookup::Warm(live),
        }
    }

    fn live_clients(&self) -> Vec<Arc<Self>> {
        let mut clients = self.clients.lock();
        clients.retain(|client| client.strong_count() > 0);
        clients.iter().filter_map(Weak::upgrade).collect()
    }

    /// Whether the list of a datacenter's names has a service in this spelling.
    fn lists(&self, dc: &str, spelled: &str) -> bool {
        let names = self.names.get(&key(dc, "")).and_then(|slot| slot.live());
        names.is_some_and(|names| names.value.has(spelled))
    }

    /// Records that a limit has refused a view of a datacenter.
    fn record_limit(&self, limit: &'static str, dc: &str, error: &ViewError) {
        crate::limits::reached(limit, &error.to_string());
        let key = format!("limit {dc}");
        let error = error.clone();
        self.failures
            .lock()
            .insert(Instant::now(), &key, error, LIMIT_TTL);
    }

    fn stale_limit(&self) -> Duration {
        Duration::from_millis(self.stale_limit.load(Ordering::Relaxed))
    }

    /// A recent failure of a view or of its datacenter. The latter does not hide a saved copy.
    fn failure<C: Content>(&self, now: Instant, dc: &str, key: &str) -> Option<ViewError> {
        let failures = self.failures.lock();
        let own = failures.get(now, &fact_key::<C>(key));
        let general = failures.get(now, dc);
        drop(failures);
        if own.is_some() {
            return own;
        }
        let general = general?;
        if self.saved.has(C::KIND, key) {
            return None;
        }
        Some(general)
    }

    fn absent<T: Default>(&self, index: u64) -> LiveValue<T> {
        LiveValue {
            value: Arc::new(T::default()),
            index,
            filtered: false,
            up: true,
            behind: false,
            confirmed_at: None,
            down: None,
            view_version: self.absent_version.clone(),
            version: self.absent_version.version(),
            corrections: 0,
        }
    }
}

fn key(dc: &str, name: &str) -> String {
    let mut key = String::with_capacity(dc.len() + 1 + name.len());
    key.push_str(dc);
    key.push('/');
    key.push_str(name);
    key
}

/// Key in the caches of failures and absences, which all kinds of topic share.
fn fact_key<C: Content>(key: &str) -> String {
    use causeway_proto::view::TopicKind;
    match C::KIND {
        TopicKind::Node => format!("node {key}"),
        TopicKind::ServiceNames => format!("names {key}"),
        TopicKind::ServiceHealth | TopicKind::Unspecified => key.to_owned(),
    }
}

async fn with_deadline<T>(
    deadline: Instant,
    work: impl Future<Output = Result<T, ViewError>>,
) -> Result<T, ViewError> {
    timeout_at(deadline.into(), work)
        .await
        .unwrap_or(Err(ViewError::Deadline))
}

impl Views {
    /// The datacenters whose service names the agent follows.
    pub fn datacenters(&self) -> Vec<String> {
        let mut all = BTreeMap::new();
        count_views(&self.0.names, Instant::now(), &mut all);
        all.into_keys().collect()
    }

    /// The age of the oldest view of each datacenter, when the views were last counted.
    pub fn ages(&self) -> Vec<(String, Duration)> {
        self.0.ages.lock().clone()
    }
}

fn count_all_views(inner: &Inner, now: Instant, into: &mut BTreeMap<String, (u32, Duration)>) {
    count_views(&inner.services, now, into);
    count_views(&inner.nodes, now, into);
    count_views(&inner.names, now, into);
    for client in inner.live_clients() {
        count_all_views(&client, now, into);
    }
}

/// Reports the number of views and the age of the oldest one, for each datacenter.
async fn report_metrics(inner: Arc<Inner>) {
    let job = jobs::job(
        "views",
        "keeps live copies of services; queue: how many there are",
        inner.limits.views as u64,
    );
    let _turn = job.begin();
    let mut by_datacenter: BTreeMap<String, (u32, Duration)> = BTreeMap::new();
    while inner
        .stop
        .run_until_cancelled(sleep(
            METRICS_INTERVAL + REST_PER_VIEW.mul_f64(inner.services.len() as f64),
        ))
        .await
        .is_some()
    {
        let now = Instant::now();
        by_datacenter
            .values_mut()
            .for_each(|seen| *seen = (0, Duration::ZERO));
        count_all_views(&inner, now, &mut by_datacenter);
        for (dc, (views, oldest)) in &by_datacenter {
            metrics::gauge!("causeway_views", "datacenter" => dc.clone()).set(f64::from(*views));
            metrics::gauge!("causeway_views_oldest_age_seconds", "datacenter" => dc.clone())
                .set(oldest.as_secs_f64());
        }
        *inner.ages.lock() = by_datacenter
            .iter()
            .map(|(dc, (_, age))| (dc.clone(), *age))
            .collect();
        job.set_queue_len(by_datacenter.values().map(|seen| u64::from(seen.0)).sum());
        job.record_success(now);
    }
}

/// Counts only views with content, so that made-up datacenters get no metrics.
fn count_views<T>(table: &Table<T>, now: Instant, into: &mut BTreeMap<String, (u32, Duration)>) {
    table.for_each(|key, slot| {
        let (Some(live), Some((dc, _))) = (slot.status(), key.split_once('/')) else {
            return;
        };
        let age = live.age(now).unwrap_or_default();
        match into.get_mut(dc) {
            Some((views, oldest)) => {
                *views += 1;
                *oldest = age.max(*oldest);
            }
            None => _ = into.insert(dc.to_owned(), (1, age)),
        }
    });
}
