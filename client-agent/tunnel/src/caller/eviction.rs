//! Limits the names that the calling agent listens for. Clients can make selections up, so one that
//! is not in use expires, and makes room for a new one before that. So does any other name once it
//! no longer exists.
#![allow(clippy::disallowed_methods, reason = "reads the clock")]

use std::time::Duration;

use causeway_agent::limits;
use tokio::time::Instant;

use super::life::{Aged, IDLE_TIMEOUT};
use super::name::Name;
use super::{MAX_HOSTS, MAX_SELECTIONS, REFRESH_INTERVAL, State};
use crate::carrier::limits::{FileBudget, FileUse, OutOfFiles};
use crate::host::Host;

/// How long a name that no longer exists keeps its series after the last attempt to connect to it.
const METRICS_LINGER_TIME: Duration = Duration::from_secs(600);

impl State {
    /// The selections that are not in use, those that are missed least first.
    fn idle_selections(&self, filter: impl Fn(&Name) -> bool) -> Vec<(&Host, &Name)> {
        let now = Instant::now();
        let mut idle: Vec<_> = self
            .hosts
            .iter()
            .filter(|(host, remote)| {
                host.scope.is_some() && filter(remote) && !remote.is_in_use(now)
            })
            .collect();
        idle.sort_by_cached_key(|(_, remote)| {
            (remote.metrics.read().total > 0, remote.life.used_at())
        });
        idle
    }

    /// The nodes and plain names that no longer exist, and have no open connections.
    fn gone(&self) -> impl Iterator<Item = (&Host, &Name)> {
        self.hosts.iter().filter(|(host, remote)| {
            host.scope.is_none() && remote.gone_since.is_some() && remote.metrics.read().open == 0
        })
    }

    /// Ends their metrics, and drops those whose addresses no program can still expect. `is_listed`: whether the
    /// catalog has a node without services. Returns whether there were any.
    pub(super) fn expire_gone(&mut self, now: Instant, is_listed: impl Fn(&Host) -> bool) -> bool {
        for remote in self.hosts.values().filter(|it| it.gone_since.is_some()) {
            remote.metrics.end_if_idle(METRICS_LINGER_TIME);
        }
        let has_expired = |(host, remote): &(&Host, &Name)| {
            let timeout = match remote.life.is_advertised() {
                true => IDLE_TIMEOUT,
                false => REFRESH_INTERVAL,
            };
            remote
                .gone_since
                .is_some_and(|since| now >= since + timeout)
                && !is_listed(host)
        };
        let expired: Vec<Host> = self
            .gone()
            .filter(has_expired)
            .map(|(host, _)| host.clone())
            .collect();
        expired.iter().for_each(|host| self.forget(host));
        !expired.is_empty()
    }

    /// Closes the listeners of a name, and frees its address and its files.
    fn forget(&mut self, host: &Host) {
        let Some(remote) = self.hosts.remove(host) else {
            return;
        };
        tracing::debug!(%host, "stopped listening for a name that is not in use");
        for stop in remote.tcp.open.values().chain(remote.udp.open.values()) {
            stop.cancel();
        }
        self.claims.release(remote.address, host);
        remote.version.invalidate();
    }

    /// Whether there is room for a new name. One that is not in use may be dropped for it.
    pub(super) fn make_room(&mut self, host: &Host) -> bool {
        if self.hosts.len() < MAX_HOSTS.min(MAX_SELECTIONS) {
            return true;
        }
        let is_alike = |other: &&Host| other.scope.is_some() == host.scope.is_some();
        let alike = self.hosts.keys().filter(is_alike).count();
        let oldest = match host.scope {
            None if alike < MAX_HOSTS => return true,
            Some(_) if alike < MAX_SELECTIONS => return true,
            None => self.gone().min_by_key(|(_, remote)| remote.gone_since),
            Some(_) => self.idle_selections(|_| true).first().copied(),
        };
        limits::reached(
            "names",
            "this agent listens for too many names; unused ones make room",
        );
        let Some(oldest) = oldest.map(|(other, _)| other.clone()) else {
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
            .map(|remote| std::mem::take(&mut remote.files));
        let mut files = held.unwrap_or_default();
        files.truncate(count);
        let purpose = match self.hosts.get(host).and_then(|remote| remote.watched_at) {
            Some(_) => FileUse::WatchedListener,
            None => FileUse::Listener,
        };
        while files.len() < count {
            match budget.reserve(purpose) {
                Ok(file) => files.push(file),
                Err(error) if !self.free_files(count - files.len()) => return Err(error),
                Err(_) => {}
            }
        }
        if let Some(remote) = self.hosts.get_mut(host) {
            remote.files = files;
        }
        Ok(())
    }

    /// Drops idle selections that hold this number of files. Returns `false`, and drops none, if
    /// they hold fewer.
    fn free_files(&mut self, mut missing: usize) -> bool {
        limits::reached(
            "files",
            "listeners have used up their files; raise LimitNOFILE, or run `causeway reach enable`",
        );
        let mut dropped = Vec::new();
        for (host, remote) in self.idle_selections(|remote| !remote.files.is_empty()) {
            if missing == 0 {
                break;
            }
            missing = missing.saturating_sub(remote.files.len());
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
        for (host, remote) in self
            .hosts
            .iter_mut()
            .filter(|(host, _)| host.scope.is_some())
        {
            if remote.version.is_pinned() {
                remote.watched_at = Some(now);
            }
            match remote.life.age(&remote.metrics.read(), now) {
                Aged::Unchanged => {}
                Aged::Changed => has_changed = true,
                Aged::Expired => expired.push(host.clone()),
            }
        }
        for host in &expired {
            self.forget(host);
        }
        has_changed || !expired.is_empty()
    }
}
