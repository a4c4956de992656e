//! Makes a client's write wait until the catalog and the views include it.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::{Instant, timeout_at};

use super::super::diff::{ForcedUpdates, names_changed};
use super::Shared;
use crate::registry::{Local, Registry};

/// Longest wait. It outlasts an election; Consul's agent waits for 7 s.
const SYNC_TIMEOUT: Duration = Duration::from_secs(5);
/// Longest wait once the catalog has been unreachable for more than [`SYNC_TIMEOUT`]. Clients that
/// report their health every few seconds must not fall behind.
const OUTAGE_SYNC_TIMEOUT: Duration = Duration::from_secs(1);

/// How far the catalog is up to date with the registry.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Progress {
    /// Version of the registry that was sent, or refused for good.
    pub version: u64,
    /// Number of registrations by clients that were sent, changed or not.
    pub registrations: u64,
    /// Start of the first attempt in the current series of failures.
    pub failing_since: Option<Instant>,
    /// No server is known, so waiting is pointless.
    pub alone: bool,
}

/// A client that changes the registry and waits for the catalog. While one exists, changes are sent
/// without delay.
#[derive(Debug)]
#[must_use = "changes are sent without delay until this is dropped"]
pub struct Writer {
    shared: Arc<Shared>,
    registry: Registry,
    before: Arc<Local>,
    /// Number of registrations to wait for.
    registrations: u64,
    /// ID of the service that it registers, or empty.
    service: String,
}

impl Writer {
    pub(super) fn new(shared: Arc<Shared>, registry: &Registry) -> Self {
        shared.writers.fetch_add(1, Ordering::SeqCst);
        shared.hurry.notify_one();
        Self {
            shared,
            registry: registry.clone(),
            before: registry.snapshot(),
            registrations: 0,
            service: String::new(),
        }
    }

    /// The change registers a service. It is sent even if it is registered already, since others
    /// may have removed it from the catalog.
    pub fn registers_service(mut self, id: String) -> Self {
        self.service.clone_from(&id);
        self.registers(|again| again.services.insert(id))
    }

    /// As [`Self::registers_service`], for a check.
    pub fn registers_check(self, id: String) -> Self {
        self.registers(|again| again.checks.insert(id))
    }

    fn registers(mut self, add: impl FnOnce(&mut ForcedUpdates) -> bool) -> Self {
        self.registrations = {
            let mut shared = self.shared.again();
            add(&mut shared.0);
            shared.1 += 1;
            shared.1
        };
        self
    }

    /// Waits until the catalog has the changes made since this writer was created. If the servers
    /// are unreachable, returns within seconds: the change is in force here, and is sent as soon as
    /// possible.
    pub async fn synced(self) {
        let started = Instant::now();
        let after = self.registry.snapshot();
        let mut progress = self.shared.progress.subscribe();
        if progress.borrow().registrations < self.registrations {
            // Without a change in the registry, nothing else starts a round.
            self.shared.registered.notify_one();
        }

        loop {
            let now = *progress.borrow_and_update();
            if now.version >= after.version && now.registrations >= self.registrations {
                break;
            }
            let outage = now
                .failing_since
                .is_some_and(|since| started.saturating_duration_since(since) > SYNC_TIMEOUT);
            let max_wait = if outage {
                OUTAGE_SYNC_TIMEOUT
            } else {
                SYNC_TIMEOUT
            };
            if now.alone
                || !matches!(
                    timeout_at(started + max_wait, progress.changed()).await,
                    Ok(Ok(()))
                )
            {
                return;
            }
        }

        if let Some(views) = self.shared.views.get() {
            let mut names = names_changed(&self.before, &after);
            names.extend(
                after
                    .services
                    .get(&self.service)
                    .map(|local| local.service.name.as_str()),
            );
            let shown = views.wait_for_writes(names);
            // The servers have the write already; only its event is in flight.
            let _ = timeout_at(started + SYNC_TIMEOUT, shown).await;
        }
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        self.shared.writers.fetch_sub(1, Ordering::SeqCst);
    }
}
