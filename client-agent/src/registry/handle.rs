//! The registry: state behind a short lock, lock-free snapshots for readers, and a thread that
//! writes the files.
#![allow(
    clippy::disallowed_methods,
    reason = "the one file of this feature that touches clock, threads and disk"
)]

use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use arc_swap::{ArcSwap, Guard};
use causeway_api::definition::{CheckDefinition, Secret, ServiceDefinition, Source, Status};
use causeway_util::clock::since_epoch;
use causeway_util::files;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{mpsc, oneshot, watch};

use super::absence;
use super::file;
use super::layout::{self, Subdirectory};
use super::load::{self, OpenError, Unusable};
use super::state::holds::Faults;
use super::state::{ChangeError, Effect, Local, RegisterError, SavedState, State};
use crate::registry::policy::Policy;

/// Capacity of the write queue. Callers wait while it is full.
const WRITE_QUEUE_CAPACITY: usize = 1024;
/// Capacity of the queue of requests to run a check at once. Callers wait while it is full.
const RUN_QUEUE_CAPACITY: usize = 16;
/// Maximum wait for the result of such a run.
const RUN_TIMEOUT: Duration = Duration::from_secs(45);

/// A service or check of the configuration files that the registry would refuse.
#[derive(Debug, thiserror::Error)]
#[error("{kind} {id:?}: {source}")]
pub struct DefinitionError {
    kind: &'static str,
    id: String,
    source: RegisterError,
}

fn dry_run(
    mut state: State,
    services: &[ServiceDefinition],
    checks: &[CheckDefinition],
) -> Result<(), DefinitionError> {
    let now = now();
    for service in services {
        let id = if service.id.is_empty() {
            &service.name
        } else {
            &service.id
        };
        let taken = state.add_service(service.clone(), Source::Config, true, now);
        taken.map_err(|source| DefinitionError {
            kind: "service",
            id: id.clone(),
            source,
        })?;
    }
    for check in checks {
        let id = if check.id.is_empty() {
            &check.name
        } else {
            &check.id
        };
        state
            .add_check(check.clone(), Source::Config, now)
            .map_err(|source| DefinitionError {
                kind: "check",
                id: id.clone(),
                source,
            })?;
    }
    Ok(())
}

/// Checks whether a starting agent would accept these services and checks from its configuration
/// files.
///
/// # Errors
/// The first definition that would be refused, and the reason.
pub fn check_definitions(
    node: &str,
    policy: Policy,
    services: &[ServiceDefinition],
    checks: &[CheckDefinition],
) -> Result<(), DefinitionError> {
    dry_run(State::new(node.to_owned(), policy), services, checks)
}

/// Something that another program saved, for [`save_all`].
pub enum Registration {
    /// A service, without its checks.
    Service(Box<ServiceDefinition>),
    Check(Box<CheckDefinition>),
    /// The last result of a check.
    State(SavedState),
}

/// Saves registrations in a data directory as if the API had made them, before [`Registry::open`]
/// loads it. Logs and skips invalid ones.
pub fn save_all(dir: &Path, node: &str, registrations: Vec<Registration>) -> io::Result<()> {
    // The agent's policy for scripts applies when the files are loaded.
    let mut state = State::new(
        node.to_owned(),
        Policy {
            enable_script_checks: true,
            ..Policy::default()
        },
    );
    let now = now();
    let mut writes = Vec::new();
    for registration in registrations {
        let (id, added) = match registration {
            Registration::Service(it) => (
                it.id.clone(),
                state.add_service(*it, Source::Api, false, now).map(drop),
            ),
            Registration::Check(it) => (it.id.clone(), state.restore_check(*it, now)),
            Registration::State(saved) => {
                let bytes = Some(file::encode_saved(&saved, unix()));
                writes.push(FileWrite {
                    subdirectory: Subdirectory::States,
                    id: saved.check_id,
                    bytes,
                });
                continue;
            }
        };
        if let Err(error) = added {
            tracing::warn!(id, %error, "cannot take over a registration; register it again");
        }
    }

    let services = state
        .local()
        .services
        .values()
        .map(|service| Effect::WriteService(service.clone()));
    let checks = state
        .local()
        .checks
        .values()
        .map(|check| Effect::WriteCheck(check.clone()));
    writes.extend(services.chain(checks).map(|effect| write_of(&effect, now)));
    for subdirectory in Subdirectory::ALL {
        std::fs::create_dir_all(dir.join(subdirectory.name()))?;
    }
    writes
        .iter()
        .try_for_each(|write| write_one(dir, write, true))
}

/// The services and checks of this agent. Cheap to clone; clones share the state.
///
/// The node opens it, adds the definitions of its configuration, and calls
/// [`Registry::retain_config`]. At shutdown it calls [`Registry::flush`]. The registry never calls
/// a server: anti-entropy follows [`Registry::changed`] and writes to the catalog.
///
/// One thread writes the files in the order of the registrations. Readers see a change before it is
/// on disk, so after a failed write it is in effect but may not survive a restart.
#[derive(Clone)]
pub struct Registry {
    inner: Arc<Inner>,
}

struct Inner {
    state: Mutex<State>,
    published: ArcSwap<Local>,
    changed: watch::Sender<u64>,
    disk: Option<mpsc::Sender<QueuedWrite>>,
    data_dir: Option<PathBuf>,
    /// Until the services of the configuration are known, to which damaged checks may belong.
    unusable: Mutex<Unusable>,
    runs: mpsc::Sender<RunRequest>,
    /// Until the runner of checks takes it.
    run_requests: Mutex<Option<mpsc::Receiver<RunRequest>>>,
}

/// A request to run a check before it is due.
#[derive(Debug)]
pub struct RunRequest {
    pub id: String,
    /// Receives status and output of the run. Dropped if the check is not run by the agent.
    pub done: oneshot::Sender<(Status, String)>,
}

struct QueuedWrite {
    writes: Vec<FileWrite>,
    /// Whether to sync the files to disk before `done`.
    sync: bool,
    done: Option<oneshot::Sender<io::Result<()>>>,
}

struct FileWrite {
    subdirectory: Subdirectory,
    id: String,
    /// `None`: remove.
    bytes: Option<Vec<u8>>,
}

impl std::fmt::Debug for Registry {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let local = self.snapshot();
        write!(
            f,
            "Registry({} services, {} checks)",
            local.services.len(),
            local.checks.len()
        )
    }
}

fn now() -> Instant {
    tokio::time::Instant::now().into_std()
}

fn unix() -> Duration {
    since_epoch(SystemTime::now())
}

impl Registry {
    /// Opens the registry of this node and loads the API registrations from the last run. Reads the
    /// disk, so call it before serving requests. Without a data directory, nothing is saved.
    pub fn open(data_dir: Option<PathBuf>, node: &str, policy: Policy) -> Result<Self, OpenError> {
        let mut state = State::new(node.to_owned(), policy);
        let mut disk = None;
        let mut unusable = Unusable::default();
        if let Some(dir) = data_dir.clone() {
            for subdirectory in Subdirectory::ALL {
                let path = dir.join(subdirectory.name());
                std::fs::create_dir_all(&path)
                    .map_err(|source| OpenError::Directory { path, source })?;
            }
            state.was_away = absence::outdates_results(&dir);
            unusable = load::load(&dir, &mut state, now(), unix())?;
            absence::record(&dir, false);
            let (sender, jobs) = mpsc::channel(WRITE_QUEUE_CAPACITY);
            // The thread ends when the last clone of the registry is dropped and everything is
            // written.
            std::thread::Builder::new()
                .name("registry-disk".into())
                .spawn(move || write_queued(&dir, jobs))
                .map_err(OpenError::Thread)?;
            disk = Some(sender);
        }

        let published = ArcSwap::from_pointee(state.local().clone());
        let changed = watch::Sender::new(state.local().version);
        let (runs, run_requests) = mpsc::channel(RUN_QUEUE_CAPACITY);
        let run_requests = Mutex::new(Some(run_requests));
        Ok(Self {
            inner: Arc::new(Inner {
                state: Mutex::new(state),
                published,
                changed,
                disk,
                data_dir,
                unusable: Mutex::new(unusable),
                runs,
                run_requests,
            }),
        })
    }

    /// The current registrations. Takes no lock.
    pub fn snapshot(&self) -> Arc<Local> {
        self.inner.published.load_full()
    }

    /// As [`Registry::snapshot`], without changing the reference count. Only for short accesses.
    pub fn peek(&self) -> Guard<Arc<Local>> {
        self.inner.published.load()
    }

    /// Notified of each change that affects the catalog. The value is [`Local::version`].
    pub fn changed(&self) -> watch::Receiver<u64> {
        self.inner.changed.subscribe()
    }

    /// Registers a service with its checks, or replaces it. With `replace_existing_checks`, removes
    /// checks of the service that are not in the definition. After `Ok`, an API registration is
    /// synced to disk.
    pub async fn add_service(
        &self,
        definition: ServiceDefinition,
        source: Source,
        replace_existing_checks: bool,
    ) -> Result<(), RegisterError> {
        self.durably(
            |s| s.add_service(definition, source, replace_existing_checks, now()),
            RegisterError::Disk,
        )
        .await
    }

    /// Checks whether these services and checks from configuration files would be accepted, one
    /// after another, without a change. The error names the first that would be refused.
    pub fn dry_run(
        &self,
        services: &[ServiceDefinition],
        checks: &[CheckDefinition],
    ) -> Result<(), DefinitionError> {
        let state = self.lock().clone();
        dry_run(state, services, checks)
    }

    /// Removes a service with its checks; `false` if there was none, which is not an error, as in
    /// Consul 1.8.
    pub async fn remove_service(&self, id: &str) -> Result<bool, ChangeError> {
        let mut there = false;
        let change = |s: &mut State| {
            let effects = s.remove_service(id);
            there = effects.is_some();
            Ok(effects.unwrap_or_default())
        };
        self.durably(change, ChangeError::Disk).await?;
        Ok(there)
    }

    /// Registers a check of the node, or (with `service_id`) of a registered service.
    pub async fn add_check(
        &self,
        definition: CheckDefinition,
        source: Source,
    ) -> Result<(), RegisterError> {
        self.durably(
            |s| s.add_check(definition, source, now()),
            RegisterError::Disk,
        )
        .await
    }

    /// Removes a check; `false` if there was none, which is not an error, as in Consul 1.8.
    pub async fn remove_check(&self, id: &str) -> Result<bool, ChangeError> {
        let mut there = false;
        let change = |s: &mut State| {
            let effects = s.remove_check(id);
            there = effects.is_some();
            Ok(effects.unwrap_or_default())
        };
        self.durably(change, ChangeError::Disk).await?;
        Ok(there)
    }

    /// Puts the node into maintenance (a critical check with the reason) or takes it out.
    pub async fn set_node_maintenance(
        &self,
        enable: bool,
        reason: &str,
        token: Secret,
    ) -> Result<(), ChangeError> {
        self.durably(
            |s| s.set_maintenance(None, enable, reason, token, now()),
            ChangeError::Disk,
        )
        .await
    }

    /// Puts a service into maintenance (a critical check with the reason) or takes it out.
    pub async fn set_service_maintenance(
        &self,
        service_id: &str,
        enable: bool,
        reason: &str,
        token: Secret,
    ) -> Result<(), ChangeError> {
        self.durably(
            |s| s.set_maintenance(Some(service_id), enable, reason, token, now()),
            ChangeError::Disk,
        )
        .await
    }

    /// Call this after adding the configuration's services and checks, at the start and after each
    /// reload. Removes earlier ones from configuration files that are not in these lists, and saved
    /// checks without a service. Holds the services whose saved checks are damaged.
    pub async fn retain_config(
        &self,
        service_ids: &[String],
        check_ids: &[String],
    ) -> Result<(), ChangeError> {
        self.hold_for_damage().await;
        let exists = |subdirectory, name: &str| {
            let path = self.path(subdirectory, name);
            path.is_some_and(|path| path.exists() || files::aside(&path).exists())
        };
        let change = |state: &mut State| {
            let mut effects = state.retain_config(service_ids, check_ids);
            effects.extend(state.forget_deleted(exists));
            effects.extend(state.drop_orphans());
            Ok(effects)
        };
        self.durably(change, ChangeError::Disk).await
    }

    /// Keeps the services out of DNS whose saved checks or results are damaged. On a full disk, the
    /// files stay in place, so that the next start does the same.
    async fn hold_for_damage(&self) {
        let Unusable {
            checks,
            results,
            refused,
        } = std::mem::take(&mut *self.inner.unusable.lock());
        for check in refused {
            let hold = |s: &mut State| {
                s.hold_for_refused(check, now());
                Ok(Vec::new())
            };
            // Nothing is written, so this cannot fail.
            let _ = self.durably(hold, ChangeError::Disk).await;
        }
        for (name, owner) in checks {
            let hold = |s: &mut State| Ok(s.hold_for_damaged(&name, owner.as_deref(), now()));
            if self.durably(hold, ChangeError::Disk).await.is_ok()
                && let Some(path) = self.path(Subdirectory::Checks, &name)
            {
                load::set_aside(&path);
            }
        }
        for name in results {
            let doubt = |s: &mut State| {
                let effects = s.doubt_result(&name, now());
                // No check would ever replace this file.
                if effects.is_empty()
                    && let Some(path) = self.path(Subdirectory::States, &name)
                {
                    load::set_aside(&path);
                }
                Ok(effects)
            };
            // The writer has logged an error.
            let _ = self.durably(doubt, ChangeError::Disk).await;
        }
    }

    fn path(&self, subdirectory: Subdirectory, name: &str) -> Option<PathBuf> {
        let dir = self.inner.data_dir.as_ref()?;
        Some(dir.join(subdirectory.name()).join(name))
    }

    /// The faults of the registrations, for findings.
    pub fn faults(&self) -> Faults {
        self.lock().faults()
    }

    /// Updates a TTL check. The status is saved asynchronously, since it is only a hint for a
    /// restart.
    pub fn update_ttl(
        &self,
        check_id: &str,
        status: Status,
        output: &str,
    ) -> Result<(), ChangeError> {
        let now = now();
        let mut guard = self.lock();
        let (changed, effect) = guard.update_ttl(check_id, status, output, now)?;
        self.hint(&effect, now);
        self.publish(&guard, changed);
        Ok(())
    }

    /// Records the result of a check, for the runner of checks. A changed status is saved as by
    /// [`Registry::update_ttl`].
    pub fn set_status(
        &self,
        check_id: &str,
        status: Status,
        output: &str,
    ) -> Result<(), ChangeError> {
        self.change_status(check_id, |state, now| {
            state.set_status(check_id, status, output, now).map(|_| ())
        })
    }

    /// Makes a change that may affect a check's status, and saves a new status for a restart.
    fn change_status<T>(&self, check_id: &str, change: impl FnOnce(&mut State, Instant) -> T) -> T {
        let now = now();
        self.change(|state| {
            let status =
                |state: &State| state.local().checks.get(check_id).map(|check| check.status);
            let before = status(state);
            let answer = change(state, now);
            // Without a file, an initial status of "passing" would apply again after an absence.
            let is_first = before.is_some() && state.saved.insert(check_id.to_owned());
            if (status(state) != before || (is_first && before != Some(Status::Critical)))
                && let Some(check) = state.local().checks.get(check_id)
            {
                self.hint(&Effect::WriteState(check.clone()), now);
            }
            answer
        })
    }

    /// Runs a check now. Returns status and output of this run, which thresholds may keep from the
    /// check's own status.
    pub async fn run_check(&self, check_id: &str) -> Result<(Status, String), ChangeError> {
        if !self.peek().checks.contains_key(check_id) {
            return Err(ChangeError::NoCheck(check_id.to_owned()));
        }
        let (done, result) = oneshot::channel();
        let run = async {
            self.inner
                .runs
                .send(RunRequest {
                    id: check_id.to_owned(),
                    done,
                })
                .await
                .ok()?;
            result.await.ok()
        };
        match tokio::time::timeout(RUN_TIMEOUT, run).await {
            Ok(result) => result.ok_or_else(|| ChangeError::NotRun(check_id.to_owned())),
            Err(_) => Err(ChangeError::Running(check_id.to_owned())),
        }
    }

    /// The requests of [`Registry::run_check`], for the runner of checks; `None`: another one has
    /// them.
    pub fn run_requests(&self) -> Option<mpsc::Receiver<RunRequest>> {
        self.inner.run_requests.lock().take()
    }

    /// Saves a hint for a restart asynchronously; skipped if the write queue is full.
    fn hint(&self, effect: &Effect, now: Instant) {
        if let Some(permit) = self.inner.disk.as_ref().and_then(|d| d.try_reserve().ok()) {
            permit.send(QueuedWrite {
                writes: vec![write_of(effect, now)],
                sync: false,
                done: None,
            });
        }
    }

    /// Sets whether the output of checks is discarded.
    pub fn set_discard_output(&self, on: bool) {
        self.change(|state| state.set_discard_output(on));
    }

    /// Makes a TTL check critical if it has expired; otherwise returns its deadline. For the runner
    /// of checks.
    pub fn expire_ttl(&self, check_id: &str, now: Instant) -> Option<Instant> {
        self.change_status(check_id, |state, _| state.expire_ttl(check_id, now))
    }

    /// Adopts tags that others changed in the catalog, for anti-entropy.
    pub fn adopt_tags(&self, service_id: &str, tags: Vec<String>) {
        let now = now();
        let effects = self
            .change(|state| state.adopt_tags(service_id, tags))
            .unwrap_or_default();
        if !effects.is_empty()
            && let Some(permit) = self.inner.disk.as_ref().and_then(|d| d.try_reserve().ok())
        {
            permit.send(QueuedWrite {
                writes: effects.iter().map(|e| write_of(e, now)).collect(),
                sync: true,
                done: None,
            });
        }
    }

    /// Waits until all earlier changes are written, for a graceful shutdown.
    pub async fn flush(&self) {
        self.write_last(Vec::new()).await;
    }

    /// As [`Registry::flush`], for an agent that stays in DNS. If it returns quickly, its checks keep
    /// their results.
    pub async fn flush_for_restart(&self) {
        // Their files may still say "passing", after an absence or on a full disk.
        let local = self.snapshot();
        let failing = local
            .checks
            .values()
            .filter(|check| check.status != Status::Passing);
        let writes = failing.map(|check| write_of(&Effect::WriteState(check.clone()), now()));
        if self.write_last(writes.collect()).await.is_some()
            && let Some(dir) = &self.inner.data_dir
        {
            absence::record(dir, true);
        }
    }

    /// Returns `Some` once these files are written, after all earlier ones.
    async fn write_last(&self, writes: Vec<FileWrite>) -> Option<()> {
        let (done, written) = oneshot::channel();
        let job = QueuedWrite {
            writes,
            sync: false,
            done: Some(done),
        };
        self.inner.disk.as_ref()?.send(job).await.ok()?;
        written.await.ok()?.ok()
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        // A panic under the lock leaves a usable state, since each change is a sequence of complete
        // insertions.
        self.inner.state.lock()
    }

    fn publish(&self, state: &State, changed: bool) {
        self.inner.published.store(Arc::new(state.local().clone()));
        if changed {
            self.inner.changed.send_replace(state.local().version);
        }
    }

    fn change<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let mut guard = self.lock();
        let before = guard.local().version;
        let answer = change(&mut guard);
        if guard.local().version != before {
            self.publish(&guard, true);
        }
        answer
    }

    async fn durably<E>(
        &self,
        change: impl FnOnce(&mut State) -> Result<Vec<Effect>, E>,
        disk_error: impl FnOnce(String) -> E,
    ) -> Result<(), E> {
        let Some(disk) = &self.inner.disk else {
            return self.change(change).map(|_| ());
        };
        // Reserved before the lock and used under it, so that files change in the same order as the
        // state.
        let Ok(permit) = disk.reserve().await else {
            return Err(disk_error("the writer thread has stopped".into()));
        };
        let now = now();
        let (done, written) = oneshot::channel();
        {
            let mut guard = self.lock();
            let before = guard.local().version;
            let effects = change(&mut guard)?;
            if guard.local().version != before {
                self.publish(&guard, true);
            }
            if effects.is_empty() {
                return Ok(());
            }
            let writes = effects.iter().map(|e| write_of(e, now)).collect();
            permit.send(QueuedWrite {
                writes,
                sync: true,
                done: Some(done),
            });
        }

        match written.await {
            Ok(Ok(())) => Ok(()),
            Ok(Err(error)) => Err(disk_error(error.to_string())),
            Err(_) => Err(disk_error("the writer thread has stopped".into())),
        }
    }
}

fn write_of(effect: &Effect, now: Instant) -> FileWrite {
    let (subdirectory, id, bytes) = match effect {
        Effect::WriteService(s) => (
            Subdirectory::Services,
            &s.service.id,
            Some(file::encode_service(s)),
        ),
        Effect::RemoveService(id) => (Subdirectory::Services, id, None),
        Effect::WriteCheck(c) => (
            Subdirectory::Checks,
            &c.check.id,
            Some(file::encode_check(c)),
        ),
        Effect::RemoveCheck(id) => (Subdirectory::Checks, id, None),
        Effect::WriteState(c) => {
            let left = c
                .ttl_deadline
                .map(|d| d.saturating_duration_since(now))
                .unwrap_or_default();
            (
                Subdirectory::States,
                &c.check.id,
                Some(file::encode_state(c, left, unix())),
            )
        }
        Effect::RemoveState(id) => (Subdirectory::States, id, None),
    };
    FileWrite {
        subdirectory,
        id: id.clone(),
        bytes,
    }
}

fn write_queued(dir: &Path, mut jobs: mpsc::Receiver<QueuedWrite>) {
    while let Some(job) = jobs.blocking_recv() {
        let mut outcome = Ok(());
        for write in &job.writes {
            if let Err(error) = write_one(dir, write, job.sync) {
                tracing::error!(folder = write.subdirectory.name(), id = write.id, %error, "cannot write the registry; check free space and permissions of the data directory");
                outcome = Err(error);
            }
        }
        if let Some(done) = job.done {
            let _ = done.send(outcome);
        }
    }
}

fn write_one(dir: &Path, write: &FileWrite, sync: bool) -> io::Result<()> {
    let subdirectory = dir.join(write.subdirectory.name());
    let path = subdirectory.join(layout::name(&write.id));
    // A damaged registration is of no use once it has been made anew or removed.
    if write.subdirectory != Subdirectory::States {
        let _ = std::fs::remove_file(files::aside(&path));
    }
    // The files may contain tokens, so only this user may read them.
    match &write.bytes {
        Some(bytes) if sync => files::replace(&path, bytes, files::PRIVATE),
        // Status files change with every heartbeat and may be lost, so they are not synced.
        Some(bytes) => {
            let temporary = path.with_extension("tmp");
            let mut options = std::fs::OpenOptions::new();
            options
                .write(true)
                .create(true)
                .truncate(true)
                .mode(files::PRIVATE)
                .open(&temporary)?
                .write_all(bytes)?;
            std::fs::rename(&temporary, &path)
        }
        None => match std::fs::remove_file(&path) {
            Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(()),
            Ok(()) if sync => std::fs::File::open(&subdirectory)?.sync_all(),
            other => other,
        },
    }
}

#[cfg(test)]
mod tests;
