//! Runs anti-entropy: reads the catalog, writes the differences, waits for the next change.
#![allow(
    clippy::disallowed_methods,
    reason = "the one file of this feature that touches tasks, clock and randomness"
)]

mod writer;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use causeway_proto::access::{TokenKind, Tokens};
use causeway_proto::catalog::catalog_client::CatalogClient;
use causeway_proto::catalog::{self, Locality};
use causeway_proto::channel::Channel;
use causeway_proto::health::health_client::HealthClient;
use causeway_proto::health::{self};
use causeway_proto::jobs::{self, Job};
use causeway_proto::member::{Members, tag};
use causeway_proto::meta::Meta;
use causeway_proto::rejection::Reason;
use futures::StreamExt;
use parking_lot::{Mutex, MutexGuard};
use rand::rngs::StdRng;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep_until, timeout};
use tokio_util::sync::CancellationToken;
use tonic::Status;
use writer::Progress;
pub use writer::Writer;

use super::diff::{Action, ForcedUpdates, Remote, Scope, diff};
use super::pace;
use crate::registry::Status::Critical;
use crate::registry::{Local, Registry, Secret, Source};
use crate::views::Views;

/// Timeout of a call.
const RPC_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of concurrent registrations.
const MAX_CONCURRENT_CALLS: usize = 8;

/// This node, as it is registered in the catalog.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct NodeInfo {
    /// UUID.
    pub id: String,
    /// Name.
    pub name: String,
    /// Address.
    pub address: String,
    /// `lan`, `wan`, `lan_ipv4`, ...
    pub tagged_addresses: BTreeMap<String, String>,
    /// Metadata.
    pub meta: BTreeMap<String, String>,
    /// Its locality, if known.
    pub locality: Option<Locality>,
    /// The agent's ACL secret, for entries without their own.
    pub token: Secret,
}

impl NodeInfo {
    fn node(&self) -> catalog::Node {
        catalog::Node {
            id: self.id.clone(),
            name: self.name.clone(),
            address: self.address.clone(),
            tagged_addresses: self.tagged_addresses.clone(),
            meta: self.meta.clone(),
            locality: self.locality.clone().map(Box::new),
            create_index: 0,
            modify_index: 0,
            modify_time_ms: 0,
        }
    }
}

/// Settings of anti-entropy.
#[derive(Debug, Clone)]
pub struct Settings {
    /// Consul's `check_update_interval`: delay for changes that concern only a check's output.
    /// Zero: none.
    pub check_update_interval: Duration,
    /// The agent's token registers the node; the default token registers services without their
    /// own.
    pub tokens: Tokens,
    /// Members of the datacenter. Their number scales the interval of comparisons, and a new server
    /// triggers a retry.
    pub members: Option<watch::Receiver<Members>>,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            check_update_interval: Duration::from_secs(300),
            tokens: Tokens::default(),
            members: None,
        }
    }
}

/// Keeps the catalog in sync with the registry.
#[derive(Debug, Clone)]
pub struct AntiEntropy {
    shared: Arc<Shared>,
}

#[derive(Debug, Default)]
struct Shared {
    in_sync: AtomicBool,
    paused: AtomicUsize,
    wake: Notify,
    full: AtomicBool,
    /// Registrations by clients since the last round, and their total number.
    again: Mutex<(ForcedUpdates, u64)>,
    /// Notified at each registration by a client.
    registered: Notify,
    /// This node, as it is registered in the catalog.
    node: Mutex<catalog::Node>,
    /// Number of [`Writer`]s.
    writers: AtomicUsize,
    /// Notified when a [`Writer`] is created.
    hurry: Notify,
    progress: watch::Sender<Progress>,
    /// Informed of every write that the catalog accepted.
    views: OnceLock<Views>,
    /// The last failure or refusal, until a comparison has passed without one.
    obstacle: Mutex<Option<String>>,
    obstacles: AtomicUsize,
}

impl Shared {
    fn record_obstacle(&self, status: &Status) {
        // The rest of a refusal may name a service, which not every reader of members may know.
        let text = match Reason::from_status(status) {
            Reason::Denied => status.message().split(':').next().unwrap_or_default(),
            _ if is_final(status) => "a registration is refused",
            _ => status.message(),
        };
        *self.obstacle.lock() = Some(text.to_owned());
        self.obstacles.fetch_add(1, Ordering::Relaxed);
    }

    fn again(&self) -> MutexGuard<'_, (ForcedUpdates, u64)> {
        self.again.lock()
    }

    fn node(&self) -> MutexGuard<'_, catalog::Node> {
        self.node.lock()
    }
}

/// Pauses anti-entropy until it is dropped.
#[derive(Debug)]
pub struct PauseGuard(Arc<Shared>);

impl Drop for PauseGuard {
    fn drop(&mut self) {
        if self.0.paused.fetch_sub(1, Ordering::SeqCst) == 1 {
            self.0.wake.notify_one();
        }
    }
}

impl AntiEntropy {
    /// Starts the task, which ends with `stop`.
    pub fn start(
        channel: Channel,
        registry: Registry,
        node: NodeInfo,
        settings: Settings,
        stop: CancellationToken,
    ) -> Self {
        let shared = Arc::new(Shared {
            node: Mutex::new(node.node()),
            ..Shared::default()
        });
        let task = Task {
            catalog: CatalogClient::new(channel.clone()).max_decoding_message_size(usize::MAX),
            health: HealthClient::new(channel).max_decoding_message_size(usize::MAX),
            token: node.token.clone(),
            node: node.node(),
            registry,
            settings,
            shared: shared.clone(),
            remote: None,
            output_due: HashMap::new(),
            rng: rand::make_rng(),
            job: jobs::job(
                "anti-entropy",
                "tells the catalog of this agent's services and checks",
                0,
            ),
        };

        tokio::spawn(async move {
            let job = task.job.clone();
            let _ = stop
                .run_until_cancelled(job.run(Box::pin(task.run())))
                .await;
        });
        Self { shared }
    }

    /// Whether the catalog matches the registry. Pending changes of mere output do not count.
    pub fn in_sync(&self) -> bool {
        self.shared.in_sync.load(Ordering::Acquire)
    }

    /// Sends nothing until the guard is dropped, while the agent loads its configuration. Pauses
    /// may overlap.
    #[must_use = "the pause ends when this is dropped"]
    pub fn pause(&self) -> PauseGuard {
        self.shared.paused.fetch_add(1, Ordering::SeqCst);
        PauseGuard(self.shared.clone())
    }

    /// Sets this node's metadata and updates the catalog at once.
    pub fn set_meta(&self, meta: BTreeMap<String, String>) {
        self.change_node(|node| node.meta = meta);
    }

    /// Sets this node's address and updates the catalog at once.
    pub fn set_address(&self, address: String, tagged_addresses: BTreeMap<String, String>) {
        self.change_node(|node| {
            node.address = address;
            node.tagged_addresses = tagged_addresses;
        });
    }

    fn change_node(&self, change: impl FnOnce(&mut catalog::Node)) {
        change(&mut self.shared.node());
        self.compare_now();
    }

    /// Announces a change of the registry by a client that waits for the catalog.
    pub fn writer(&self, registry: &Registry) -> Writer {
        Writer::new(self.shared.clone(), registry)
    }

    /// Sets the views that must include a [`Writer`]'s change before its wait ends.
    pub fn set_views(&self, views: Views) {
        // Called only once, while the agent is built.
        let _ = self.shared.views.set(views);
    }

    /// The reason why the catalog lacks some of this agent's state.
    pub fn obstacle(&self) -> Option<String> {
        self.shared.obstacle.lock().clone()
    }

    /// Compares with the catalog now, as after a restart.
    pub fn compare_now(&self) {
        self.shared.full.store(true, Ordering::SeqCst);
        self.shared.wake.notify_one();
    }
}

struct Task {
    catalog: CatalogClient<Channel>,
    health: HealthClient<Channel>,
    token: Secret,
    node: catalog::Node,
    registry: Registry,
    settings: Settings,
    shared: Arc<Shared>,
    /// The catalog's entries and the registry's state when they were compared; `None`: not read
    /// yet, or no longer trusted.
    remote: Option<(Remote, Arc<Local>)>,
    output_due: HashMap<String, Instant>,
    rng: StdRng,
    job: Job,
}

impl Task {
    async fn run(mut self) {
        let mut changed = self.registry.changed();
        let mut members = self.settings.members.clone();
        let mut retry = pace::Retry::default();
        retry.update_servers(self.servers());
        let mut next_full = Instant::now();

        loop {
            changed.borrow_and_update();
            if self.shared.paused.load(Ordering::SeqCst) > 0 {
                self.shared.wake.notified().await;
                continue;
            }
            self.node.clone_from(&self.shared.node());
            if self.shared.full.swap(false, Ordering::SeqCst) || Instant::now() >= next_full {
                self.remote = None;
            }

            let began = Instant::now();
            let version = self.registry.peek().version;
            let (again, registrations) = {
                let mut shared = self.shared.again();
                (std::mem::take(&mut shared.0), shared.1)
            };
            let known = !self.servers().is_empty();
            self.shared
                .progress
                .send_if_modified(|p| known && std::mem::take(&mut p.alone));
            let obstacles = self.shared.obstacles.load(Ordering::Relaxed);
            match self.round(&again).await {
                Ok(compared) => {
                    if compared && self.shared.obstacles.load(Ordering::Relaxed) == obstacles {
                        *self.shared.obstacle.lock() = None;
                    }
                    retry.succeeded();
                    // The round read the registry after `version`, so it sent at least that.
                    let progress = Progress {
                        version,
                        registrations,
                        ..Progress::default()
                    };
                    self.shared.progress.send_replace(progress);
                    self.job.record_success(Instant::now().into_std());
                    if compared {
                        let members = members.as_ref().map_or(1, |m| m.borrow().len());
                        next_full = Instant::now() + pace::next_full(members, &mut self.rng);
                    }
                }
                Err(status) => {
                    self.shared.record_obstacle(&status);
                    self.remote = None;
                    self.set_in_sync(false);
                    self.job
                        .record_failure(Instant::now().into_std(), status.message());
                    let delay = retry.failed(&mut self.rng);
                    let failures = retry.failures();
                    // Logs only the first failure and every 16th, so that an outage does not fill
                    // the log.
                    if failures == 1 || failures.is_multiple_of(16) {
                        tracing::warn!(
                            reason = Reason::from_status(&status).as_str(),
                            error = status.message(),
                            failures,
                            "cannot sync with the catalog; retrying"
                        );
                    }
                    let alone = members.is_some() && self.servers().is_empty();
                    self.shared.progress.send_modify(|p| {
                        p.failing_since = p.failing_since.or(Some(began));
                        p.alone = alone;
                    });
                    let mut until = Instant::now() + delay;
                    loop {
                        if self.shared.writers.load(Ordering::SeqCst) > 0 {
                            until = until.min(began + pace::MIN_RETRY_DELAY);
                        }
                        tokio::select! {
                            () = sleep_until(until) => break,
                            () = self.shared.wake.notified() => break,
                            () = self.shared.hurry.notified() => {}
                            () = member_change(&mut members) => if retry.update_servers(self.servers()) {
                                break;
                            }
                        }
                    }
                    continue;
                }
            }

            loop {
                // A new server, or one that lost its data, may not know this agent.
                if retry.update_servers(self.servers()) {
                    let count = members.as_ref().map_or(1, |m| m.borrow().len());
                    next_full =
                        next_full.min(Instant::now() + pace::after_server(count, &mut self.rng));
                }

                let due = self
                    .output_due
                    .values()
                    .min()
                    .copied()
                    .map_or(next_full, |due| due.min(next_full));
                tokio::select! {
                    () = sleep_until(due) => break,
                    () = self.shared.wake.notified() => break,
                    () = self.shared.registered.notified() => break,
                    () = member_change(&mut members) => {}
                    change = changed.changed() => {
                        if change.is_err() {
                            return;
                        }
                        // Clients see at once that the agent is out of sync.
                        self.set_in_sync(false);
                        self.debounce(began + pace::DEBOUNCE_INTERVAL).await;
                        break;
                    }
                }
            }
        }
    }

    /// Batches changes for a moment, unless a client waits for one of them.
    async fn debounce(&self, until: Instant) {
        while self.shared.writers.load(Ordering::SeqCst) == 0 {
            tokio::select! {
                () = sleep_until(until) => return,
                () = self.shared.hurry.notified() => {}
            }
        }
    }

    /// Live servers with their identities. A server is new again when it lost its data, restored a
    /// snapshot or was upgraded, since an upgraded one may accept what it rejected before.
    fn servers(&self) -> BTreeSet<String> {
        let Some(members) = &self.settings.members else {
            return BTreeSet::new();
        };
        let members = members.borrow();
        let alive = members.iter().filter(|m| m.is_server() && m.is_alive());
        let tags = [tag::RAFT, tag::RESTORED, tag::FEATURE_LEVEL];
        alive
            .map(|m| {
                format!(
                    "{} {} {}",
                    m.name,
                    m.id(),
                    tags.map(|name| m.tag(name)).join(" ")
                )
            })
            .collect()
    }

    fn set_in_sync(&self, in_sync: bool) {
        self.shared.in_sync.store(in_sync, Ordering::Release);
    }

    /// One comparison and the resulting writes. `Ok(true)`: it read the catalog itself, not this
    /// agent's record of it.
    async fn round(&mut self, again: &ForcedUpdates) -> Result<bool, Status> {
        let (mut remote, before) = match self.remote.take() {
            Some((remote, before)) => (remote, Some(before)),
            None => (self.read().await?, None),
        };
        let compared = before.is_none();
        let local = self.registry.snapshot();
        if !compared {
            remote.forget(again, &local);
        }

        let now = Instant::now();
        let immediate = self.settings.check_update_interval.is_zero();
        let waiting = &self.output_due;
        // Output found to differ after reading the catalog is left over from an earlier run: send
        // it now.
        let send = |id: &str| immediate || waiting.get(id).map_or(compared, |due| *due <= now);
        let scope = match &before {
            Some(before) => {
                let due = waiting
                    .iter()
                    .filter(|(_, due)| **due <= now)
                    .map(|(id, _)| id.as_str());
                Scope::between(before, &local)
                    .with_checks(due)
                    .with_again(&local, again)
            }
            None => Scope::all(&local, &remote),
        };

        let found = diff(&local, &remote, &self.node, &scope, send);
        // Compared checks whose output no longer waits.
        let still: BTreeSet<&str> = found.output_only.iter().map(String::as_str).collect();
        let waits_no_more = |id: &&str| waiting.contains_key(*id) && !still.contains(id);
        let over: Vec<String> = scope
            .checks()
            .filter(waits_no_more)
            .map(str::to_owned)
            .collect();
        for id in over {
            self.output_due.remove(&id);
        }

        for id in found.output_only {
            let rng = &mut self.rng;
            let interval = self.settings.check_update_interval;
            self.output_due
                .entry(id)
                .or_insert_with(|| now + pace::output_delay(interval, rng));
        }

        let outcome = self.carry_out(found.actions, &mut remote).await;
        outcome?;
        self.remote = Some((remote, local.clone()));
        // A concurrent change has increased the version.
        self.set_in_sync(self.registry.peek().version == local.version);
        Ok(compared)
    }

    async fn read(&self) -> Result<Remote, Status> {
        let meta = self.meta_of_node();
        let name = self.node.name.clone();
        let mut catalog = self.catalog.clone();
        let mut health = self.health.clone();
        let services = catalog.node_services(with_timeout(
            meta.request(catalog::NodeServicesRequest { node: name.clone() }),
        ));
        let checks = health.node_checks(with_timeout(
            meta.request(health::NodeChecksRequest { node: name }),
        ));
        let (services, checks) = timeout(RPC_TIMEOUT, async { tokio::try_join!(services, checks) })
            .await
            .map_err(|_| timed_out())??;
        let services = services.into_inner();
        Ok(Remote::read(
            services.node,
            services.services,
            checks.into_inner().checks,
        ))
    }

    /// Executes the actions: the node first, then services, then separate checks, several at a
    /// time. Stops at the first transport failure; a refusal affects only its own action.
    async fn carry_out(&self, actions: Vec<Action>, remote: &mut Remote) -> Result<(), Status> {
        let mut stages: [Vec<Action>; 3] = Default::default();
        for action in actions {
            let stage = match &action {
                Action::RegisterNode => 0,
                Action::RegisterService { .. } | Action::DeregisterService(_) => 1,
                Action::RegisterCheck(_)
                | Action::DeregisterCheck(_)
                | Action::AdoptTags { .. } => 2,
            };
            if let Some(stage) = stages.get_mut(stage) {
                stage.push(action);
            }
        }

        for stage in stages {
            let mut running = futures::stream::iter(stage)
                .map(|action| async { (self.act(&action).await, action) })
                .buffer_unordered(MAX_CONCURRENT_CALLS);
            while let Some((outcome, action)) = running.next().await {
                match outcome {
                    Ok(index) => {
                        if let Some(views) = self.shared.views.get() {
                            remote
                                .names(&action)
                                .into_iter()
                                .for_each(|name| views.record_write(name, index));
                        }
                    }
                    // Another node still has this name. A service would be registered on that node.
                    Err(status)
                        if action == Action::RegisterNode
                            && Reason::from_status(&status) == Reason::Refused =>
                    {
                        return Err(status);
                    }
                    Err(status) if is_final(&status) => {
                        self.shared.record_obstacle(&status);
                        let needs = (Reason::from_status(&status) == Reason::Denied)
                            .then(|| needed(&action));
                        tracing::warn!(what = %describe(&action), error = status.message(), needs, "the catalog refused a registration; retrying at the next sync");
                    }
                    Err(status) => return Err(status),
                }
                // Done, or refused and not worth a retry before the next comparison.
                remote.done(&action, &self.node);
            }
        }
        Ok(())
    }

    /// Executes an action. Returns the catalog's index of the write.
    async fn act(&self, action: &Action) -> Result<u64, Status> {
        let node = Some(self.node.clone());
        match action {
            Action::RegisterNode => {
                let request = catalog::RegisterRequest {
                    node,
                    ..catalog::RegisterRequest::default()
                };
                self.send(request, self.meta_of_node()).await
            }
            Action::RegisterService { service, checks } => {
                let request = catalog::RegisterRequest {
                    node,
                    service: Some(service.service.clone()),
                    checks: checks.iter().map(|c| c.check.clone()).collect(),
                    skip_node_update: true,
                };
                self.register(request, &service.token, service.source).await
            }
            Action::RegisterCheck(check) => {
                let checks = vec![check.check.clone()];
                let request = catalog::RegisterRequest {
                    node,
                    service: None,
                    checks,
                    skip_node_update: true,
                };
                match self
                    .register(request.clone(), &check.token, check.source)
                    .await
                {
                    // The service's token no longer exists. The failure must still be published,
                    // and the agent's token may do that.
                    Err(status)
                        if check.status == Critical
                            && Reason::from_status(&status) == Reason::Denied =>
                    {
                        self.send(request, self.meta_of_node())
                            .await
                            .map_err(|_| status)
                    }
                    done => done,
                }
            }
            Action::DeregisterService(id) => self.deregister(id.clone(), String::new()).await,
            Action::DeregisterCheck(id) => self.deregister(String::new(), id.clone()).await,
            Action::AdoptTags { service_id, tags } => {
                self.registry.adopt_tags(service_id, tags.clone());
                Ok(0)
            }
        }
    }

    async fn register(
        &self,
        request: catalog::RegisterRequest,
        token: &Secret,
        source: Source,
    ) -> Result<u64, Status> {
        self.send(request, self.meta(token, source)).await
    }

    async fn send(&self, request: catalog::RegisterRequest, meta: Meta) -> Result<u64, Status> {
        let request = with_timeout(meta.request(request));
        let reply = timeout(RPC_TIMEOUT, self.catalog.clone().register(request))
            .await
            .map_err(|_| timed_out())??;
        Ok(reply.into_inner().index)
    }

    async fn deregister(&self, service_id: String, check_id: String) -> Result<u64, Status> {
        let request = catalog::DeregisterRequest {
            node: self.node.name.clone(),
            service_id,
            check_id,
        };
        let request = with_timeout(self.meta_of_node().request(request));
        let reply = timeout(RPC_TIMEOUT, self.catalog.clone().deregister(request))
            .await
            .map_err(|_| timed_out())??;
        Ok(reply.into_inner().index)
    }

    fn meta(&self, token: &Secret, source: Source) -> Meta {
        let tokens = &self.settings.tokens;
        let own = || {
            let of_files = if source == Source::Config {
                tokens.get(TokenKind::ConfigFiles)
            } else {
                None
            };
            of_files
                .or_else(|| tokens.get(TokenKind::Default))
                .map(|token| token.to_string())
        };
        let token = token
            .get()
            .map(str::to_owned)
            .or_else(own)
            .or_else(|| self.token.get().map(str::to_owned));
        Meta {
            token,
            ..Meta::default()
        }
    }

    /// Metadata with the agent's own token.
    fn meta_of_node(&self) -> Meta {
        let own = self.settings.tokens.agent().map(|token| token.to_string());
        Meta {
            token: own.or_else(|| self.token.get().map(str::to_owned)),
            ..Meta::default()
        }
    }
}

/// Describes an action for the log.
fn describe(action: &Action) -> String {
    match action {
        Action::RegisterNode => "register node".to_owned(),
        Action::RegisterService { service, .. } => {
            format!("register service {}", service.service.id)
        }
        Action::RegisterCheck(check) => format!("register check {}", check.check.id),
        Action::DeregisterService(id) => format!("deregister service {id}"),
        Action::DeregisterCheck(id) => format!("deregister check {id}"),
        Action::AdoptTags { service_id, .. } => format!("adopt tags of {service_id}"),
    }
}

/// The setting whose token lacks the right for an action.
fn needed(action: &Action) -> &'static str {
    match action {
        Action::RegisterNode => "acl.tokens.agent with node:write",
        _ => {
            "a token with service:write or node:write in the definition, in \
             acl.tokens.config_file_service_registration for a file, or in acl.tokens.default"
        }
    }
}

fn with_timeout<T>(mut request: tonic::Request<T>) -> tonic::Request<T> {
    request.set_timeout(RPC_TIMEOUT);
    request
}

fn timed_out() -> Status {
    Reason::Deadline.status("no answer within 10 s")
}

/// Whether a retry would be refused again.
fn is_final(status: &Status) -> bool {
    matches!(
        Reason::from_status(status),
        Reason::Invalid | Reason::Refused | Reason::Denied | Reason::TooLarge | Reason::NotFound
    )
}

async fn member_change(members: &mut Option<watch::Receiver<Members>>) {
    if let Some(receiver) = members {
        if receiver.changed().await.is_ok() {
            return;
        }
        *members = None;
    }
    std::future::pending().await
}

#[cfg(test)]
mod tests;
