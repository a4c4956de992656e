//! Tells DNS and HTTP how to address a remote name, and starts to listen for it if necessary.
#![allow(clippy::disallowed_methods, reason = "reads the clock")]

use std::sync::Arc;
use std::time::Duration;

use causeway_agent::resolver::Matcher;
use causeway_agent::views::{Inputs, LiveValue, ServiceView, ViewVersion};
use causeway_proto::query::ExecuteReply;
use tokio::time::{Instant, timeout};

use super::name::{Name, ServicePorts};
use super::published::{Addressing, Demand, exports_unknown};
use super::{EXPORTS_TIMEOUT, Inner, Tunnel};
use crate::host::{Host, Kind};
use crate::instances;

/// Timeout for the agent's view to get the instances that a server has just returned.
const CATCH_UP_TIMEOUT: Duration = Duration::from_millis(500);

impl Tunnel {
    /// How to address a service or node, if that is known from memory.
    pub fn cached_addressing(&self, host: &Host, demand: &Demand) -> Option<Addressing> {
        if self.has_route(&host.datacenter) {
            Some(Addressing::Direct)
        } else {
            self.0.cached_addressing(host, demand)
        }
    }

    pub(super) fn has_route(&self, datacenter: &str) -> bool {
        self.0
            .parts
            .routed
            .iter()
            .any(|routed| routed == datacenter)
    }

    /// Changes whenever a result of [`Tunnel::cached_addressing`] may have changed.
    pub fn view_version(&self) -> &Arc<ViewVersion> {
        &self.0.view_version
    }

    /// Adds what the addressing of a name depends on to the inputs of a blocking query. The name is
    /// not dropped while they exist. Returns whether the agent has that name.
    pub fn track(&self, host: &Host, inputs: &mut Inputs) -> bool {
        inputs.add(&self.0.exports_version);
        let mut state = self.0.state.lock();
        let Some(remote) = state.hosts.get_mut(host) else {
            return false;
        };
        remote.watch(&self.0.parts.files, Instant::now());
        inputs.add(&remote.version);
        true
    }

    /// Decides how to address a service or node: reads its datacenter's exports and starts to
    /// listen.
    pub async fn decide(
        &self,
        host: &Host,
        demand: &Demand,
        deadline: std::time::Instant,
    ) -> Addressing {
        if self.has_route(&host.datacenter) {
            Addressing::Direct
        } else {
            self.0.decide(host, demand, deadline).await
        }
    }

    /// As [`Tunnel::decide`], but even for a datacenter to which this machine has a route.
    pub async fn decide_without_route(
        &self,
        host: &Host,
        demand: &Demand,
        deadline: std::time::Instant,
    ) -> Addressing {
        self.0.decide(host, demand, deadline).await
    }

    /// As [`Tunnel::decide`], for an answer without health: the agent's view tells which of the
    /// instances that `matcher` selects are healthy.
    pub async fn decide_by_view(
        &self,
        host: &Host,
        matcher: &Matcher,
        deadline: std::time::Instant,
    ) -> Addressing {
        if self.has_route(&host.datacenter) {
            return Addressing::Direct;
        }
        // The view is not opened for a service that cannot be connected to.
        let soon = || deadline.min(std::time::Instant::now() + EXPORTS_TIMEOUT);
        let exports = self.0.await_exports(&host.datacenter, soon(), false).await;
        if !exports.is_some_and(|exports| exports.allow(&host.name)) {
            return Addressing::Direct;
        }

        match self
            .0
            .parts
            .views
            .live_service(&host.datacenter, &host.name, soon())
            .await
        {
            Ok(live) => {
                let selected = matcher.select(&host.datacenter, &live.value);
                let demand = Demand::of(selected.map(|one| &**one.instance), live.up);
                self.0.decide(host, &demand, deadline).await
            }
            Err(error) => Addressing::Unavailable(error.to_string().into()),
        }
    }

    /// As [`Tunnel::decide`], for the result of a prepared query. Its own conditions apply, and no
    /// `service-resolver`.
    pub async fn decide_for_query(
        &self,
        result: &ExecuteReply,
        deadline: std::time::Instant,
    ) -> Addressing {
        let demand = Demand::of(&result.instances, true);
        if demand.ports.is_empty() {
            return Addressing::Direct;
        }
        if let Some(host) = Host::of_query(result) {
            return self.decide(&host, &demand, deadline).await;
        }

        let plain = Host::new(&result.datacenter, Kind::Service, &result.service);
        match self.decide(&plain, &demand, deadline).await {
            Addressing::Virtual(_) => Addressing::Unavailable(
                "the server that ran the query is of an earlier release, and does not report its \
                 conditions; upgrade it"
                    .into(),
            ),
            other => other,
        }
    }
}

impl Inner {
    fn cached_addressing(&self, host: &Host, demand: &Demand) -> Option<Addressing> {
        self.published
            .load()
            .get(&host.datacenter)?
            .addressing(host, demand)
    }

    async fn decide(
        self: &Arc<Self>,
        host: &Host,
        demand: &Demand,
        deadline: std::time::Instant,
    ) -> Addressing {
        match self.cached_addressing(host, demand) {
            Some(addressing) => addressing,
            // Boxed to keep the future small: only the first lookup of a name waits.
            None => Box::pin(self.decide_anew(host, demand, deadline)).await,
        }
    }

    async fn decide_anew(
        self: &Arc<Self>,
        host: &Host,
        demand: &Demand,
        deadline: std::time::Instant,
    ) -> Addressing {
        // A datacenter that answers lookups is worth a longer wait than one that may be cut off.
        let soon = || {
            let wait = if demand.is_current {
                3 * EXPORTS_TIMEOUT
            } else {
                EXPORTS_TIMEOUT
            };
            deadline.min(Instant::now().into_std() + wait)
        };
        let exports = self
            .await_exports(&host.datacenter, soon(), demand.is_current)
            .await;
        if let Some(addressing) = self.cached_addressing(host, demand) {
            return addressing;
        }
        if exports.is_none() {
            return exports_unknown(&host.datacenter);
        }

        let unavailable = |reason: &str| {
            Addressing::Unavailable(format!("cannot connect to {host}: {reason}").into())
        };
        if let Some(scope) = &host.scope
            && let Err(error) = scope.selector.check_limits()
        {
            return unavailable(&error.to_string());
        }
        self.detect_redirect_rule().await;
        let registered = match host.kind {
            Kind::Service => {
                // The view tells the ports to listen on.
                let _ = self
                    .parts
                    .views
                    .live_service(&host.datacenter, &host.name, soon())
                    .await;
                None
            }
            Kind::Node => self.registered_services(host, soon()).await,
        };
        if !self.listen(host, registered) {
            return unavailable("this agent listens for too many names already");
        }

        if host.kind == Kind::Service && self.cached_addressing(host, demand).is_none() {
            // The answer may be a server's, and newer than the view.
            let has_ports =
                |live: &LiveValue<ServiceView>| self.selects_ports(host, &live.value, demand);
            let caught_up =
                self.parts
                    .views
                    .wait_for_service(&host.datacenter, &host.name, has_ports);
            let _ = timeout(CATCH_UP_TIMEOUT, caught_up).await;
            self.listen(host, None);
        }
        self.cached_addressing(host, demand).unwrap_or_else(|| {
            unavailable(
                "this agent cannot read its ports; check the link, and that the agent's DNS token \
                 may read it",
            )
        })
    }

    /// Whether the instances that a name selects from a view have all the ports of an answer.
    fn selects_ports(&self, host: &Host, view: &Arc<ServiceView>, demand: &Demand) -> bool {
        self.selected(host).is_none_or(|selected| {
            let ports = selected.planned(&self.parts.resolver).ports(view);
            demand.ports.is_subset(&ports)
        })
    }

    /// The services on a node; `None`: its datacenter does not answer.
    pub(super) async fn registered_services(
        &self,
        host: &Host,
        deadline: std::time::Instant,
    ) -> Option<Vec<ServicePorts>> {
        match self
            .parts
            .views
            .node_services(&host.datacenter, &host.name, deadline)
            .await
        {
            Ok(services) => {
                let ports = |service| instances::registered_ports(service).collect();
                Some(
                    services
                        .iter()
                        .map(|service| (service.name.to_lowercase().into(), ports(service)))
                        .collect(),
                )
            }
            Err(error) => {
                tracing::debug!(%host, %error, "cannot list the services of a node");
                None
            }
        }
    }

    /// Starts to listen for a service or node, as far as it is exported. Returns `false` if there
    /// are too many names.
    pub(super) fn listen(
        self: &Arc<Self>,
        host: &Host,
        registered: Option<Vec<ServicePorts>>,
    ) -> bool {
        {
            let mut state = self.state.lock();
            let is_new = !state.hosts.contains_key(host);
            let expected = state.hosts.len() + usize::from(is_new);
            if is_new && !state.make_room(host) {
                return false;
            }
            let remote = state
                .hosts
                .entry(host.clone())
                .or_insert_with(|| Name::new(host, Instant::now()));
            if let Some(services) = &registered {
                remote.read_at = Instant::now();
                remote.set_exists(!services.is_empty(), remote.read_at);
                remote.registered = registered;
            }
            // A selection may have been dropped for a new one, and must not be given out any more.
            if remote.life.renew(Instant::now()) || is_new {
                self.publish_name(&state, host, expected);
            }
        }

        self.evaluate(host);
        let mut state = self.state.lock();
        let expected = state.hosts.len();
        if self.reconcile(&mut state, host, &(self.parts.local_ports)()) {
            self.publish_name(&state, host, expected);
        }
        true
    }
}
