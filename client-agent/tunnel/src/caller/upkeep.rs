//! Starts the caller, and runs the task that keeps its names and the exports current.
#![allow(clippy::disallowed_methods, reason = "reads the clock")]

use std::sync::Arc;
use std::sync::atomic::Ordering;

use arc_swap::ArcSwap;
use causeway_agent::views::{ViewVersion, Views};
use causeway_util::files::SavedContent;
use causeway_util::tasks::Tasks;
use futures::StreamExt;
use parking_lot::Mutex;
use tokio::sync::{OnceCell, watch};
use tokio::time::{Instant, MissedTickBehavior, interval, timeout};
use tokio_util::sync::CancellationToken;

use super::name::Name;
use super::{
    EXPORTS_TIMEOUT, Inner, LocalPorts, RECONCILE_INTERVAL, REFRESH_INTERVAL, Tunnel, TunnelParts,
};
use crate::carrier::limits::Sessions;
use crate::carrier::memory_budget::Budgets;
use crate::host::{Host, Kind};

/// Maximum number of concurrent requests about names of one datacenter.
const MAX_CONCURRENT_REFRESHES: usize = 16;
/// The number of known nodes whose services one refresh reads, so that the cost on the link is the
/// same for any number of them. Those that no longer exist may return, and have their own share.
const NODES_PER_REFRESH: usize = 32;
const GONE_NODES_PER_REFRESH: usize = 2;
/// While nothing changes, only time can affect a name, so a scan may pause this long for each. With
/// the most names, that is still shorter than the gap after which a name no longer counts as watched.
const REST_PER_NAME: std::time::Duration = std::time::Duration::from_millis(2);

/// Interval at which the uses of names are checked for their end.
const USES_INTERVAL: std::time::Duration = std::time::Duration::from_secs(60);

/// Interval at which the agent looks at the addresses on which local services listen.
const LOCAL_SERVICES_INTERVAL: std::time::Duration = std::time::Duration::from_secs(5);

/// What the ports of all names depend on. While it stays the same, only unsettled names are
/// reconciled.
#[derive(PartialEq)]
struct Conditions {
    awaits_rules: bool,
    /// The versions of the rules and of the exports.
    rules: u64,
    exports: u64,
    only_passing: bool,
    is_redirected: bool,
    local: LocalPorts,
}

impl Tunnel {
    /// Starts with the names from the last run. Call it inside the runtime for the flows.
    /// Everything ends with `stop`.
    pub fn start(parts: TunnelParts, stop: CancellationToken) -> Self {
        let inner = Arc::new(Inner {
            parts,
            state: Mutex::default(),
            published: ArcSwap::default(),
            view_version: Arc::new(ViewVersion::new(std::time::Instant::now())),
            exports_version: Arc::new(ViewVersion::new(std::time::Instant::now())),
            flows: Arc::default(),
            sessions: Sessions::default(),
            budgets: Budgets::default(),
            uses: Default::default(),
            outliers: Default::default(),
            neighbours: Default::default(),
            redirected: watch::Sender::new(false),
            redirect_rule_detected: OnceCell::new(),
            saved: tokio::sync::Mutex::default(),
            tasks: Tasks::new(),
            stop,
        });
        inner.update_neighbours();
        inner.tasks.spawn(inner.clone().run());
        let this = inner.clone();
        inner
            .tasks
            .spawn(async move { this.stop.run_until_cancelled(this.prefetch_exports()).await });
        let tunnel = Self(inner);
        tunnel.start_listeners();
        tunnel.0.tasks.close();
        tunnel
    }

    /// Resolves when the stop token is cancelled and every task has ended.
    pub async fn stopped(&self) {
        self.0.stop.cancelled().await;
        self.0.tasks.wait().await;
    }
}

impl Inner {
    /// Keeps listeners and exports current.
    async fn run(self: Arc<Self>) {
        let mut shared_ports = self.restore_shared_ports().await;
        let saved = self.restore().await;
        *self.saved.lock().await = Some(SavedContent::new(saved));
        let mut exports_file = self.restore_exports().await;
        let mut tick = interval(RECONCILE_INTERVAL);
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut last = None;
        let mut rest = None;
        let mut uses_expired_at = Instant::now();
        let mut observe_at = Instant::now();
        let mut saved = (None, Instant::now());
        while self.stop.run_until_cancelled(tick.tick()).await.is_some() {
            self.update_neighbours();
            let conditions = self.conditions();
            let is_same = last.as_ref() == Some(&conditions);
            let now = Instant::now();
            if now >= uses_expired_at + USES_INTERVAL {
                uses_expired_at = now;
                self.expire_uses(now);
            }
            let may_listen =
                !conditions.local.is_empty() || self.parts.resolver.rules().may_lead_elsewhere();
            if may_listen && now >= observe_at {
                observe_at = now + LOCAL_SERVICES_INTERVAL;
                self.update_shared_ports(&mut shared_ports).await;
            }
            let changes = (Views::changes(), self.view_version.version());
            let is_resting =
                is_same && rest.is_some_and(|(seen, until)| seen == changes && now < until);
            let hosts: Vec<_> = if is_resting {
                Vec::new()
            } else {
                let is_due = |remote: &Name| !is_same || !remote.is_settled(&conditions.local, now);
                let state = self.state.lock();
                let due = state.hosts.iter().filter(|(_, remote)| is_due(remote));
                let due = Vec::from_iter(due.map(|(host, _)| host.clone()));
                rest = if due.is_empty() {
                    let until = now + REST_PER_NAME.mul_f64(state.hosts.len() as f64);
                    Some((changes, until))
                } else {
                    None
                };
                due
            };
            let local = &last.insert(conditions).local;
            for host in &hosts {
                self.evaluate(host);
                tokio::task::coop::consume_budget().await;
            }

            let now = Instant::now();
            let due: Vec<String> = {
                let state = &mut *self.state.lock();
                let mut has_changed = !is_resting && state.expire_selections(now);
                has_changed |= !is_resting && state.expire_gone(now, |host| self.is_listed(host));
                for host in &hosts {
                    has_changed |= self.reconcile(state, host, local);
                }
                if has_changed {
                    self.publish(state);
                }
                let published = self.published.load();
                let used = |name: &String| {
                    let was_queried = published.get(name).is_some_and(|remote_names| {
                        remote_names.was_queried.swap(false, Ordering::Relaxed)
                    });
                    was_queried || state.hosts.keys().any(|host| host.datacenter == *name)
                };
                let mut due = Vec::new();
                for (name, known) in state
                    .datacenters
                    .iter_mut()
                    .filter(|(_, known)| now >= known.refresh_at)
                {
                    let is_used = used(name);
                    if is_used || known.was_asked {
                        known.refresh_at = now + REFRESH_INTERVAL;
                    }
                    if is_used {
                        due.push(name.clone());
                    }
                }
                due
            };

            for datacenter in due {
                let inner = self.clone();
                self.tasks.spawn(async move {
                    timeout(EXPORTS_TIMEOUT * 5, inner.refresh(&datacenter)).await
                });
            }
            // Without a change, this only repeats a write that has failed.
            let version = Some(self.view_version.version());
            if version != saved.0 || now >= saved.1 + REFRESH_INTERVAL && !is_resting {
                saved = (version, now);
                self.save().await;
                if let Some(file) = &mut exports_file {
                    file.save(self.exports_in_use()).await;
                }
            }
        }
    }

    fn conditions(&self) -> Conditions {
        let resolver = &self.parts.resolver;
        let has_names = !self.state.lock().hosts.is_empty();
        Conditions {
            awaits_rules: resolver.awaits_rules(),
            rules: resolver.rules_version(),
            only_passing: resolver.dns_only_passing(),
            exports: self.exports_version.version(),
            is_redirected: *self.redirected.borrow(),
            local: if has_names {
                (self.parts.local_ports)()
            } else {
                LocalPorts::new()
            },
        }
    }

    /// Whether a name is that of a node which programs look up, and which the catalog has.
    fn is_listed(&self, host: &Host) -> bool {
        host.kind == Kind::Node && self.parts.views.shows_node(&host.datacenter, &host.name)
    }

    /// The services of a datacenter that lack their view, and those of its nodes whose turn it is.
    pub(super) fn names_to_refresh(&self, datacenter: &str) -> Vec<Host> {
        let state = self.state.lock();
        let mut due = Vec::new();
        let mut nodes = Vec::new();
        let mut gone = Vec::new();
        for (host, remote) in state
            .hosts
            .iter()
            .filter(|(host, _)| host.datacenter == datacenter)
        {
            match (&remote.registered, remote.gone_since) {
                (None, _)
                    if remote
                        .selected
                        .as_ref()
                        .is_some_and(|selected| selected.evaluated().is_some()) => {}
                (None, _) => due.push(host),
                // The longer a node is gone, the longer it waits for its next turn.
                (Some(_), Some(since)) if !self.is_listed(host) => {
                    gone.push((remote.read_at + (remote.read_at - since) / 4, host));
                }
                (Some(_), _) => nodes.push((remote.read_at, host)),
            }
        }
        let mut hosts = Vec::new();
        for (mut waiting, share) in [(gone, GONE_NODES_PER_REFRESH), (nodes, NODES_PER_REFRESH)] {
            waiting.sort_by_key(|(turn, _)| *turn);
            hosts.extend(waiting.into_iter().take(share).map(|(_, host)| host));
        }
        hosts.into_iter().chain(due).cloned().collect()
    }

    /// Reads a datacenter's exports again, and the services of its nodes, which no view follows.
    async fn refresh(self: &Arc<Self>, datacenter: &str) {
        self.read_exports(datacenter, true).await;
        let hosts = self.names_to_refresh(datacenter);
        let deadline = Instant::now().into_std() + EXPORTS_TIMEOUT * 2;
        let refreshes = futures::stream::iter(hosts).for_each_concurrent(
            MAX_CONCURRENT_REFRESHES,
            |host| async move {
                match self.selected(&host) {
                    Some(selected) => {
                        // Reopens a lost view. The next reconciliation uses its content.
                        let service = selected.planned(&self.parts.resolver).service.clone();
                        let views = &self.parts.views;
                        let _ = views
                            .live_service(&host.datacenter, &service, deadline)
                            .await;
                    }
                    None if host.kind == Kind::Node => {
                        if let Some(registered) = self.registered_services(&host, deadline).await {
                            self.listen(&host, Some(registered));
                        }
                    }
                    // The selection has expired.
                    None => {}
                }
            },
        );
        refreshes.await;
    }
}
