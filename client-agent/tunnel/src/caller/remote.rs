//! Decides at which address a caller gets the instances of another datacenter. DNS and HTTP both
//! ask [`Asker::service`].

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Instant;

use causeway_agent::resolver::runtime::Selection;
use causeway_agent::resolver::{Matcher, Place, Plan, UNRESOLVED};
use causeway_agent::views::{Inputs, ServiceView, ViewVersion};
use causeway_proto::query::ExecuteReply;
use causeway_proto::selector::{Selector, has_tag, named_port};

use super::{Addressing, Asker, Demand, Origin, Tunnel};
use crate::host::{Host, Kind};

/// An answer about another datacenter, which may need a virtual address or that of a listener.
pub struct Remote<'a> {
    tunnel: &'a Tunnel,
    host: Host,
    demand: Demand,
    /// Set for a client on another machine.
    at_listener: Option<Addressing>,
    /// The lookup of a service.
    plan: Option<Arc<Plan>>,
}

/// Whether only instances with a port of this name listen at its numbers. The service's own address
/// then serves the name.
fn is_selected_by_number(port_name: &str, view: &ServiceView) -> bool {
    if port_name.is_empty() {
        return false;
    }
    let services = || {
        view.instances
            .iter()
            .filter_map(|instance| instance.service.as_ref())
    };
    let numbers: BTreeSet<i32> = services()
        .filter_map(|service| named_port(service, port_name))
        .collect();
    let as_tag = format!("{port_name}.port");
    services().all(|service| {
        let mut own = service
            .ports
            .iter()
            .map(|port| port.port)
            .chain([service.port]);
        let named = named_port(service, port_name);
        !has_tag(service, &as_tag)
            && own.all(|port| named == Some(port) || !numbers.contains(&port))
    })
}

impl<'a> Asker<'a> {
    /// The tunnel, if the caller can use its virtual addresses for this datacenter.
    pub fn tunnel_to(&self, datacenter: &str) -> Option<&'a Tunnel> {
        if self.origin != Origin::ThisMachine || datacenter.eq_ignore_ascii_case(self.own) {
            return None;
        }
        self.tunnel
    }

    /// Records a lookup, so that the agent can warn if its failover would have no address here.
    pub fn note(&self, selection: &Selection) {
        if self.origin == Origin::ThisMachine {
            selection.note_local_caller();
        }
    }

    /// The lookup's own conditions. The tunnel adds the agent's health rule itself, so that all
    /// machines have one address.
    fn named(&self, selection: &Selection) -> Selector {
        Selector {
            only_passing: self.names_passing,
            ..selection.plan.request.matcher.selector().clone()
        }
    }

    /// The name of a target's instances in this lookup.
    pub fn host(&self, selection: &Selection) -> Host {
        Host::of_target(&selection.target, self.named(selection))
    }

    /// The answer with the instances of a target. `None`: it keeps the addresses of the catalog, or
    /// has none.
    pub fn service(
        &self,
        selection: &Selection,
        view: &ServiceView,
        is_current: bool,
    ) -> Option<Remote<'a>> {
        let target = &selection.target;
        let Some(tunnel) = self.tunnel_to(&target.id.datacenter) else {
            return self.at_listener(selection, view);
        };
        let demand_of = |matcher: &Matcher| {
            let selected = matcher.select(&target.id.datacenter, view);
            Demand::of(selected.map(|one| &**one.instance), is_current)
        };
        // The tunnel does not listen for instances that connections leave out.
        let mut matcher = Cow::Borrowed(&target.matcher);
        if tunnel.0.parts.resolver.dns_only_passing() && *target.named_subset != *UNRESOLVED {
            matcher = Cow::Owned(matcher.into_owned().with_only_passing(true));
        }
        let mut demand = demand_of(&matcher);
        if demand.ports.is_empty() && !matches!(selection.plan.request.place, Place::Datacenter(_))
        {
            // If there are only such instances, the caller must learn that it cannot reach them.
            demand = demand_of(&target.matcher);
        }
        if demand.ports.is_empty() {
            return None;
        }

        let mut selector = self.named(selection);
        if is_selected_by_number(&selector.port_name, view) {
            selector.port_name.clear();
        }
        Some(Remote {
            tunnel,
            host: Host::of_target(target, selector),
            demand,
            at_listener: None,
            plan: Some(selection.plan.clone()),
        })
    }

    /// The answer for a client to which a listener offers the target, or the name that leads to it.
    fn at_listener(&self, selection: &Selection, view: &ServiceView) -> Option<Remote<'a>> {
        let (Some(tunnel), Origin::Admitted(client)) = (self.tunnel, self.origin) else {
            return None;
        };
        let request = &selection.plan.request;
        let target = &selection.target;
        let selector = Selector {
            only_passing: false,
            ..request.matcher.selector().clone()
        };
        let mut assumed_ports = BTreeSet::new();
        if self.assumes_port {
            for one in target.select(view) {
                let Some(service) = &one.instance.service else {
                    continue;
                };
                let port = named_port(service, &selector.port_name).unwrap_or(service.port);
                assumed_ports.extend(u16::try_from(port).ok());
            }
        }
        let mut named = None;
        if matches!(request.place, Place::Datacenter(_)) {
            named = Some(Host::selection(
                &target.id.datacenter,
                &request.service,
                &request.subset,
                selector.clone(),
            ));
        }
        named
            .into_iter()
            .chain([Host::of_target(target, selector)])
            .find_map(|host| {
                Some(Remote {
                    at_listener: Some(tunnel.listener_addressing(&host, client, &assumed_ports)?),
                    tunnel,
                    host,
                    demand: Demand::default(),
                    plan: Some(selection.plan.clone()),
                })
            })
    }

    /// As [`Asker::service`], for a node.
    pub fn node(&self, datacenter: &str, name: &str, is_current: bool) -> Option<Remote<'a>> {
        Some(Remote {
            tunnel: self.tunnel_to(datacenter)?,
            host: Host::new(datacenter, Kind::Node, name),
            demand: Demand::of([], is_current),
            at_listener: None,
            plan: None,
        })
    }

    /// The addressing of a prepared query's result.
    pub async fn query(&self, result: &ExecuteReply, deadline: Instant) -> Addressing {
        match self.tunnel_to(&result.datacenter) {
            Some(tunnel) => tunnel.decide_for_query(result, deadline).await,
            None => Addressing::Direct,
        }
    }

    /// Adds what the addressing of a target depends on to the inputs of a blocking query. Returns
    /// `false` if the tunnel does not have its name yet.
    pub fn track(&self, to: &Selection, inputs: &mut Inputs) -> bool {
        if let Some(tunnel) = self.tunnel_to(&to.target.id.datacenter) {
            let host = self.host(to);
            tunnel.track_rows(&host, inputs);
            return tunnel.track(&host, inputs);
        }
        if let Some(tunnel) = self.tunnel {
            inputs.add(&tunnel.0.exports_version);
        }
        true
    }
}

impl Remote<'_> {
    /// The version of the addressing, which a cached answer depends on.
    pub fn version(&self) -> (Arc<ViewVersion>, u64) {
        let version = self.tunnel.view_version();
        (version.clone(), version.version())
    }

    /// The addressing, if it is known from memory.
    pub fn cached(&self) -> Option<Addressing> {
        let found = self.at_listener.clone();
        let found = found.or_else(|| self.tunnel.cached_addressing(&self.host, &self.demand));
        found.inspect(|addressing| self.record_use(addressing))
    }

    /// The addressing, once the agent listens.
    pub async fn decide(remote: Option<Self>, deadline: Instant) -> Addressing {
        let Some(remote) = remote else {
            return Addressing::Direct;
        };
        let addressing = match remote.at_listener.clone() {
            Some(at_listener) => at_listener,
            None => {
                remote
                    .tunnel
                    .decide(&remote.host, &remote.demand, deadline)
                    .await
            }
        };
        remote.record_use(&addressing);
        addressing
    }

    fn record_use(&self, addressing: &Addressing) {
        if let (Some(plan), Addressing::Virtual(_) | Addressing::Listener(_)) =
            (&self.plan, addressing)
        {
            self.tunnel.0.uses.record(&self.host, plan);
        }
    }

    /// As [`Remote::decide`], for a `.virtual.` name. It has a virtual address even where there is
    /// a route, and only the datacenter's exports can show that it has none.
    pub async fn decide_virtual(remote: Option<Self>, deadline: Instant) -> Addressing {
        let Some(Self {
            tunnel,
            host,
            demand,
            at_listener: None,
            plan,
        }) = remote
        else {
            return Self::decide(remote, deadline).await;
        };
        let demand = Demand {
            is_current: true,
            ..demand
        };
        let addressing = tunnel.decide_without_route(&host, &demand, deadline).await;
        if let (Some(plan), Addressing::Virtual(_)) = (plan, &addressing) {
            tunnel.0.uses.record(&host, &plan);
        }
        addressing
    }
}

#[cfg(test)]
mod tests {
    use causeway_agent::views::fake::instance;
    use causeway_proto::catalog::ServicePort;

    use super::*;

    #[test]
    fn a_port_name_needs_its_own_address_if_its_number_has_another_use() {
        let view = |ports: &[(&str, i32)]| {
            let with_port = |&(name, port): &(&str, i32)| {
                let mut entry = instance("n1", "10.0.0.1", name, "web", port);
                entry.service.as_mut().unwrap().ports = vec![ServicePort {
                    name: name.into(),
                    port,
                    ..ServicePort::default()
                }];
                Arc::new(entry)
            };
            ServiceView {
                instances: ports.iter().map(with_port).collect(),
            }
        };
        assert!(is_selected_by_number(
            "http",
            &view(&[("http", 80), ("admin", 81)])
        ));
        assert!(!is_selected_by_number(
            "http",
            &view(&[("http", 80), ("admin", 80)])
        ));
    }
}
