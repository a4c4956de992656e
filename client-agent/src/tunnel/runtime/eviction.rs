//! Limits the selections that the calling agent listens for. Clients can make them up, so one that
//! is not in use expires, and makes room for a new one before that.

use std::time::Duration;

use tokio::time::Instant;

use super::limits::{FileBudget, FileUse, OutOfFiles};
use super::metrics::Counts;
use super::{MAX_HOSTS, MAX_SELECTIONS, RemoteHost, State};
use crate::tunnel::host::Host;

/// Time for which lookups of a selection are answered from memory, where they leave no trace. After
/// that it is no longer published, so that the next lookup has to renew it.
pub(super) const RENEWAL_INTERVAL: Duration = Duration::from_secs(3600);
/// Time after that until a selection expires, if no program has ever connected to it.
pub(super) const UNUSED_TIMEOUT: Duration = Duration::from_secs(3600);
/// The same for one that has had connections, since programs may have stored its address.
pub(super) const IDLE_TIMEOUT: Duration = Duration::from_secs(7 * 24 * 3600);

/// The use that programs make of a name.
pub(super) struct Usage {
    /// The last lookup or connection that was noticed.
    used_at: Instant,
    /// The number of connections that had started by then.
    connections: u64,
    /// Whether it is from the last run, in which it may have had connections.
    pub(super) is_restored: bool,
    /// Whether a lookup has to renew it.
    pub(super) needs_renewal: bool,
}

impl Usage {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            used_at: now,
            connections: 0,
            is_restored: false,
            needs_renewal: false,
        }
    }

    /// Records a lookup. Returns whether the name has to be published again.
    pub(super) fn renew(&mut self, now: Instant) -> bool {
        self.used_at = now;
        std::mem::take(&mut self.needs_renewal)
    }

    /// Records the connections since the last call. Returns whether the name has expired.
    fn update(&mut self, counts: &Counts, now: Instant) -> bool {
        if counts.open > 0 || counts.total != self.connections {
            self.used_at = now;
            self.connections = counts.total;
        }
        let timeout = match self.is_restored || self.connections > 0 {
            true => IDLE_TIMEOUT,
            false => UNUSED_TIMEOUT,
        };
        self.needs_renewal = now >= self.used_at + RENEWAL_INTERVAL;
        now >= self.used_at + RENEWAL_INTERVAL + timeout
    }
}

impl State {
    /// The selections without open connections, those that are missed least first.
    fn idle_selections(&self, filter: impl Fn(&RemoteHost) -> bool) -> Vec<(&Host, &RemoteHost)> {
        let mut idle: Vec<_> = self
            .hosts
            .iter()
            .filter(|(host, of)| host.scope.is_some() && filter(of) && of.metrics.read().open == 0)
            .collect();
        idle.sort_by_cached_key(|(_, of)| (of.metrics.read().total > 0, of.usage.used_at));
        idle
    }

    /// Closes the listeners of a name, and frees its address and its files.
    fn forget(&mut self, host: &Host) {
        let Some(of) = self.hosts.remove(host) else {
            return;
        };
        tracing::debug!(%host, "stopped listening for a selection that is not in use");
        for listener in of.listeners.values().chain(of.udp.listeners.values()) {
            listener.stop.cancel();
        }
        self.claims.release(of.address, host);
    }

    /// Whether there is room for a new name. A selection that is not in use may be dropped for it.
    pub(super) fn make_room(&mut self, host: &Host) -> bool {
        let is_alike = |other: &&Host| other.scope.is_some() == host.scope.is_some();
        let alike = self.hosts.keys().filter(is_alike).count();
        if host.scope.is_none() {
            return alike < MAX_HOSTS;
        }
        if alike < MAX_SELECTIONS {
            return true;
        }

        let idle = self.idle_selections(|_| true);
        let Some(oldest) = idle.first().map(|(other, _)| Host::clone(other)) else {
            return false;
        };
        self.forget(&oldest);
        true
    }

    /// Gives a selection the files for this number of listeners, or none. Selections that are not
    /// in use are dropped if that frees enough.
    pub(super) fn reserve_listeners(
        &mut self,
        host: &Host,
        count: usize,
        budget: &FileBudget,
    ) -> Result<(), OutOfFiles> {
        let held = self
            .hosts
            .get_mut(host)
            .map(|of| std::mem::take(&mut of.files));
        let mut files = held.unwrap_or_default();
        files.truncate(count);
        while files.len() < count {
            match budget.reserve(FileUse::Listener) {
                Ok(file) => files.push(file),
                Err(error) if !self.free_files(count - files.len()) => return Err(error),
                Err(_) => {}
            }
        }
        if let Some(of) = self.hosts.get_mut(host) {
            of.files = files;
        }
        Ok(())
    }

    /// Drops idle selections that hold this number of files. Returns `false`, and drops none, if
    /// they hold fewer.
    fn free_files(&mut self, mut missing: usize) -> bool {
        let mut dropped = Vec::new();
        for (host, of) in self.idle_selections(|of| !of.files.is_empty()) {
            if missing == 0 {
                break;
            }
            missing = missing.saturating_sub(of.files.len());
            dropped.push(host.clone());
        }
        if missing > 0 {
            return false;
        }
        for host in &dropped {
            self.forget(host);
        }
        true
    }

    /// Drops the selections that have expired. Returns whether the published names have changed.
    pub(super) fn expire_selections(&mut self, now: Instant) -> bool {
        let mut expired = Vec::new();
        let mut has_changed = false;
        for (host, of) in self
            .hosts
            .iter_mut()
            .filter(|(host, _)| host.scope.is_some())
        {
            let needed_renewal = of.usage.needs_renewal;
            if of.usage.update(&of.metrics.read(), now) {
                expired.push(host.clone());
            }
            has_changed |= of.usage.needs_renewal != needed_renewal;
        }
        for host in &expired {
            self.forget(host);
        }
        has_changed || !expired.is_empty()
    }
}
