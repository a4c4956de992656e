//! Turns the name of a service into a request for the resolver, and finds the virtual address that
//! an answer needs.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Instant;

use causeway_agent::resolver::runtime::{Resolver, Selection};
use causeway_agent::resolver::{Matcher, Place, Request, RuleError};
use causeway_agent::views::{LiveValue, NodeView, ServiceView, ViewVersion};
use causeway_proto::name::ANY;
use causeway_proto::query::ExecuteReply;
use causeway_proto::selector::{Selector, has_tag, named_port};
use causeway_tunnel::host::{Host, Kind};
use causeway_tunnel::{Addressing, Demand, Tunnel};
use hickory_proto::rr::RecordType;

use super::answer::{QueryContext, Setup};

/// The parts of a name such as `primary.db.service.dc2`, in lower case.
#[derive(Debug, Clone, Copy)]
pub struct ServiceName<'a> {
    /// The service.
    pub service: &'a str,
    /// The labels before it.
    pub tag: Option<&'a str>,
    /// The datacenter.
    pub datacenter: Option<&'a str>,
}

impl ServiceName<'_> {
    /// `NAME.subset` names a subset if the service has one of that name, and otherwise a tag.
    fn request(&self, setup: &Setup, resolver: Option<&Resolver>) -> Request {
        let exists = |subset: &&str| {
            resolver.is_some_and(|resolver| resolver.rules().has_subset(self.service, subset))
        };
        let subset = self
            .tag
            .and_then(|tag| tag.strip_suffix(".subset"))
            .filter(exists);
        Request {
            service: self.service.into(),
            subset: subset.map(Arc::from).unwrap_or_default(),
            place: match self.datacenter {
                None => Place::Default,
                Some(ANY) if resolver.is_some() => Place::Any,
                Some(name) => Place::Datacenter(name.into()),
            },
            matcher: Matcher::of_dns(
                self.tag.filter(|_| subset.is_none()),
                setup.config.only_passing,
            ),
        }
    }

    /// The target, if it is known from memory.
    pub fn cached_selection(
        &self,
        setup: &Setup,
        resolver: Option<&Resolver>,
        now: Instant,
    ) -> Result<Option<Selection>, RuleError> {
        match resolver {
            Some(resolver) if resolver.awaits_rules() => Ok(None),
            Some(resolver) => Ok(resolver
                .cached_selection(&self.request(setup, Some(resolver)), now)?
                .map(Selection::drawn)),
            None => Selection::without_rules(&setup.config.datacenter, &self.request(setup, None))
                .map(Some),
        }
    }

    /// The target, after waiting for the rules and the views.
    pub async fn select(
        &self,
        setup: &Setup,
        resolver: Option<&Resolver>,
        deadline: Instant,
    ) -> Result<Selection, RuleError> {
        let Some(resolver) = resolver else {
            return Selection::without_rules(&setup.config.datacenter, &self.request(setup, None));
        };
        if self.tag.is_some_and(|tag| tag.ends_with(".subset")) {
            resolver.require_rules(deadline).await?;
        }
        resolver
            .decide(&self.request(setup, Some(resolver)), deadline)
            .await
            .map(Selection::drawn)
    }
}

/// An answer about another datacenter, which may need a virtual address or that of a listener.
pub struct Remote<'a> {
    tunnel: &'a Tunnel,
    host: Host,
    demand: Demand,
    /// Set for a client on another machine.
    at_listener: Option<Addressing>,
}

fn tunnel_to<'a>(setup: &'a Setup, context: &QueryContext, datacenter: &str) -> Option<&'a Tunnel> {
    let is_remote = context.local && !datacenter.eq_ignore_ascii_case(&setup.config.datacenter);
    setup.tunnel.as_ref().filter(|_| is_remote)
}

/// Whether only instances with a port of this name listen at its numbers. The service's own address
/// then serves the name, as it does in release 0.2.0.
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

impl<'a> Remote<'a> {
    /// `None`: the answer keeps the addresses of the catalog, or has none.
    pub fn service(
        setup: &'a Setup,
        context: &QueryContext,
        selection: &Selection,
        live: &LiveValue<ServiceView>,
        now: Instant,
    ) -> Option<Self> {
        let target = &selection.target;
        let Some(tunnel) = tunnel_to(setup, context, &target.id.datacenter) else {
            return Self::at_listener(setup.tunnel.as_ref()?, context, selection, &live.value);
        };
        let selected = target.select(&live.value).map(|one| &**one.instance);
        let demand = Demand::of(selected, live.age(now).is_none());
        if demand.ports.is_empty() {
            return None;
        }

        let mut selector = selection.plan.request.matcher.selector().clone();
        // The tunnel adds this agent's health rule itself, so that all machines have one address.
        selector.only_passing = false;
        if is_selected_by_number(&selector.port_name, &live.value) {
            selector.port_name.clear();
        }
        Some(Self {
            tunnel,
            host: Host::of_target(target, selector),
            demand,
            at_listener: None,
        })
    }

    /// The answer for a client to which a listener offers the target, or the name that leads to it.
    fn at_listener(
        tunnel: &'a Tunnel,
        context: &QueryContext,
        selection: &Selection,
        view: &ServiceView,
    ) -> Option<Self> {
        let client = context.from.filter(|_| !context.local)?;
        if !tunnel.has_listener_for(client) {
            return None;
        }
        let (request, target) = (&selection.plan.request, &selection.target);
        let selector = Selector {
            only_passing: false,
            ..request.matcher.selector().clone()
        };
        let assumed_ports: BTreeSet<u16> = target
            .select(view)
            .take_while(|_| matches!(context.qtype, RecordType::A | RecordType::ANY))
            .filter_map(|one| {
                let service = one.instance.service.as_ref()?;
                u16::try_from(named_port(service, &selector.port_name).unwrap_or(service.port)).ok()
            })
            .collect();
        let named = matches!(request.place, Place::Datacenter(_)).then(|| {
            Host::selection(
                &target.id.datacenter,
                &request.service,
                &request.subset,
                selector.clone(),
            )
        });
        named
            .into_iter()
            .chain([Host::of_target(target, selector)])
            .find_map(|host| {
                Some(Self {
                    at_listener: Some(tunnel.listener_addressing(&host, client, &assumed_ports)?),
                    tunnel,
                    host,
                    demand: Demand::default(),
                })
            })
    }

    /// As [`Remote::service`], for a node.
    pub fn node(
        setup: &'a Setup,
        context: &QueryContext,
        datacenter: &str,
        live: &LiveValue<NodeView>,
        now: Instant,
    ) -> Option<Self> {
        Some(Self {
            tunnel: tunnel_to(setup, context, datacenter)?,
            host: Host::new(datacenter, Kind::Node, &live.value.node.as_ref()?.name),
            demand: Demand::of([], live.age(now).is_none()),
            at_listener: None,
        })
    }

    /// The version of the addressing, which a cached answer depends on.
    pub fn version(&self) -> (Arc<ViewVersion>, u64) {
        let version = self.tunnel.view_version();
        (version.clone(), version.version())
    }

    /// The addressing, if it is known from memory.
    pub fn cached(&self) -> Option<Addressing> {
        self.at_listener
            .clone()
            .or_else(|| self.tunnel.cached_addressing(&self.host, &self.demand))
    }

    /// The addressing, once the agent listens.
    pub async fn decide(remote: Option<Self>, deadline: Instant) -> Addressing {
        match remote {
            Some(Self {
                at_listener: Some(at_listener),
                ..
            }) => at_listener,
            Some(remote) => {
                remote
                    .tunnel
                    .decide(&remote.host, &remote.demand, deadline)
                    .await
            }
            None => Addressing::Direct,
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
        }) = remote
        else {
            return Self::decide(remote, deadline).await;
        };
        let demand = Demand {
            is_current: true,
            ..demand
        };
        tunnel.decide_without_route(&host, &demand, deadline).await
    }
}

/// The addressing of a prepared query's result.
pub async fn of_query(
    setup: &Setup,
    context: &QueryContext,
    result: &ExecuteReply,
    deadline: Instant,
) -> Addressing {
    match tunnel_to(setup, context, &result.datacenter) {
        Some(tunnel) => tunnel.decide_for_query(result, deadline).await,
        None => Addressing::Direct,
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
