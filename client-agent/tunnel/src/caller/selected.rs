//! Applies the rules to the names that the calling agent listens for.
//!
//! Filters are slow to compile and to evaluate, so that happens here, without the lock on the
//! tunnel's state. Under that lock, only [`Selected::evaluated`] and
//! [`Selected::is_current`] may be called.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock, Weak};

use arc_swap::ArcSwapOption;
use causeway_agent::resolver::runtime::Resolver;
use causeway_agent::resolver::{
    self, Matcher, Request, RuleError, Rules, Target, UNRESOLVED, order_by_weight,
};
use causeway_agent::views::{Inputs, ServiceView, Views};
use causeway_proto::catalog::ServiceHealth;
use causeway_proto::selector::{LimitError, Selector, has_tag, named_port, normalized};
use causeway_util::filter::FilterError;
use parking_lot::Mutex;
use rand::RngExt;

use super::holders::Drawable;
use crate::host::{Host, Row};
use crate::instances::{self, Place};

/// Why connections cannot follow a selection.
#[derive(Debug, Clone, thiserror::Error)]
pub(super) enum SelectionError {
    #[error(transparent)]
    Rule(#[from] RuleError),
    #[error(
        "this agent has not read the service-resolver entries yet; check its connection to its \
         servers"
    )]
    RulesUnknown,
    #[error("its filter is invalid: {0}")]
    Filter(Arc<FilterError>),
    #[error(transparent)]
    Limit(#[from] LimitError),
}

/// The target that one version of the rules plans for a name.
pub(super) struct Planned {
    rules: Arc<Rules>,
    /// Whether the rules are not known yet. The target then has every instance that they might
    /// select, so that there are listeners at which connections can wait.
    pub(super) is_provisional: bool,
    dns_only_passing: bool,
    /// The service that connections go to. A redirect makes it another one than the name says.
    pub(super) service: Arc<str>,
    pub(super) target: Result<Arc<Target>, SelectionError>,
    row: Option<Row>,
}

impl Planned {
    /// The selector that connections carry.
    pub(super) fn selector(&self) -> Result<&Selector, SelectionError> {
        if self.is_provisional {
            return Err(SelectionError::RulesUnknown);
        }
        let target = self.target.as_ref().map_err(Clone::clone)?;
        Ok(target.matcher.selector())
    }

    /// Whether the name has a subset that the rules no longer define.
    pub(super) fn is_retired(&self) -> bool {
        matches!(
            self.target,
            Err(SelectionError::Rule(RuleError::UnknownSubset { .. }))
        )
    }

    /// The healthy instances of a view, with their weights. For a row, those on any node that have its
    /// tags.
    fn peers<'a>(
        &'a self,
        view: &'a ServiceView,
    ) -> impl Iterator<Item = (&'a ServiceHealth, u16)> {
        let selected = self.target.iter().flat_map(|target| target.select(view));
        selected
            .map(|one| (&**one.instance, one.weight))
            .filter(|(one, _)| {
                let mut tags = self.row.iter().flat_map(|row| &row.tags);
                tags.all(|tag| {
                    one.service
                        .as_ref()
                        .is_some_and(|service| has_tag(service, tag))
                })
            })
    }

    /// The instances of a view that the name leads to.
    fn instances<'a>(&'a self, view: &'a ServiceView) -> Vec<&'a ServiceHealth> {
        let is_on = |row: &Row, one: &ServiceHealth| {
            let node = one.node.as_ref();
            node.is_some_and(|node| node.name.eq_ignore_ascii_case(&row.node))
        };
        match &self.row {
            Some(row) if row.is_exact => {
                let all = view.instances.iter().map(|one| &**one);
                all.filter(|one| is_on(row, one)).collect()
            }
            row => {
                let peers = self.peers(view).map(|(one, _)| one);
                peers
                    .filter(|one| row.iter().all(|row| is_on(row, one)))
                    .collect()
            }
        }
    }

    /// The instances of a view from which a flow's node is drawn.
    fn drawable(&self, view: &ServiceView) -> Arc<[Drawable]> {
        let all = self
            .peers(view)
            .filter_map(|(one, weight)| Drawable::new(one, weight));
        let is_on = |row: &Row, one: &Drawable| one.node.eq_ignore_ascii_case(&row.node);
        all.filter(|one| self.row.iter().all(|row| is_on(row, one)))
            .collect()
    }

    /// The ports of the instances that it selects from a view.
    pub(super) fn ports(&self, view: &ServiceView) -> BTreeSet<u16> {
        instances::ports(self.instances(view))
    }

    /// The place of an instance. `role`: the name of the port; empty: the one that the lookup asks for,
    /// or else the default port.
    fn place(&self, instance: &ServiceHealth, role: &str) -> Option<Place> {
        let target = self.target.as_ref().ok()?;
        let service = instance.service.as_ref()?;
        let port = match role {
            "" => named_port(service, &target.matcher.selector().port_name).unwrap_or(service.port),
            name => named_port(service, name)?,
        };
        let port = u16::try_from(port).ok().filter(|port| *port > 0)?;
        Some(Place::new(&instance.node.as_ref()?.name, port))
    }

    fn view(&self, views: &Views) -> Option<Arc<ServiceView>> {
        let id = &self.target.as_ref().ok()?.id;
        views.peek_service(&id.datacenter, &id.service)
    }

    /// The places of the healthy instances, drawn by weight.
    pub(super) fn draw_places(
        &self,
        views: &Views,
        role: &str,
        rng: &mut impl RngExt,
    ) -> Vec<Place> {
        let view = self.view(views).unwrap_or_default();
        let peers = self.peers(&view);
        let places = peers.filter_map(|(one, weight)| Some((self.place(one, role)?, weight)));
        order_by_weight(places, rng)
    }

    /// Draws an instance that has the tags and metadata of the first of the `refused` places, and is
    /// at none of them.
    pub(super) fn draw_substitute(
        &self,
        views: &Views,
        role: &str,
        refused: &[Place],
        rng: &mut impl RngExt,
    ) -> Option<Place> {
        let view = self.view(views)?;
        let peers = self.peers(&view);
        let peers = Vec::from_iter(
            peers.filter_map(|(one, weight)| Some((self.place(one, role)?, labels(one)?, weight))),
        );
        let covers = |refused: &Place, place: &Place| {
            refused.port == place.port && (refused.node.is_empty() || refused.node == place.node)
        };
        let first = refused.first()?;
        let mut meant = peers.iter().filter(|(place, ..)| covers(first, place));
        let (_, wanted, _) = meant.next()?;
        // The port of a service's address may stand for instances of several kinds.
        if meant.any(|(_, other, _)| other != wanted) {
            return None;
        }

        let mut others = Vec::new();
        for (place, labels, weight) in &peers {
            if labels == wanted && !refused.iter().any(|refused| covers(refused, place)) {
                others.push((place.clone(), *weight));
            }
        }
        order_by_weight(others, rng).into_iter().next()
    }
}

/// The tags and metadata, which say what an instance is for.
fn labels(instance: &ServiceHealth) -> Option<(Vec<String>, &BTreeMap<String, String>)> {
    let service = instance.service.as_ref()?;
    let tags = normalized(service.tags.iter().map(String::as_str));
    Some((tags, &service.meta))
}

/// The names of those ports that are no instance's default port.
pub(super) type Roles = BTreeMap<u16, String>;

fn roles(instances: &[&ServiceHealth]) -> Roles {
    let services = instances.iter().flat_map(|one| &one.service);
    let named = services.flat_map(|service| {
        service
            .ports
            .iter()
            .filter(|port| port.port != service.port)
    });
    named
        .filter_map(|port| Some((u16::try_from(port.port).ok()?, port.name.to_lowercase())))
        .collect()
}

/// A planned target, applied to a view.
pub(super) struct Evaluated {
    pub(super) planned: Arc<Planned>,
    /// It only identifies the content, which must not be kept decoded.
    view: Weak<ServiceView>,
    /// Whether the service has an instance, selected or not.
    pub(super) exists: bool,
    /// They keep the view open.
    inputs: Inputs,
    /// The ports of the selected instances.
    pub(super) ports: BTreeSet<u16>,
    pub(super) roles: Roles,
    pub(super) drawable: Arc<[Drawable]>,
    /// Whether any instance could stand in for one that is withdrawn.
    pub(super) has_peers: bool,
}

/// The instances that the name of a service stands for.
pub(super) struct Selected {
    host: Host,
    /// The lookup's own conditions.
    matcher: OnceLock<Result<Matcher, SelectionError>>,
    planned: ArcSwapOption<Planned>,
    /// Held during an evaluation, so that an older result never replaces a newer one.
    evaluating: Mutex<()>,
    evaluated: ArcSwapOption<Evaluated>,
}

impl Selected {
    pub(super) fn new(host: &Host) -> Self {
        Self {
            host: host.clone(),
            matcher: OnceLock::new(),
            planned: ArcSwapOption::empty(),
            evaluating: Mutex::new(()),
            evaluated: ArcSwapOption::empty(),
        }
    }

    fn target(
        &self,
        rules: &Arc<Rules>,
        is_provisional: bool,
        dns_only_passing: bool,
    ) -> Result<Arc<Target>, SelectionError> {
        let host = &self.host;
        let scope = host.scope.as_deref().cloned().unwrap_or_default();
        let compile = || {
            Matcher::new(scope.selector).map_err(|error| SelectionError::Filter(Arc::new(error)))
        };
        let matcher = self.matcher.get_or_init(compile).clone()?;
        // A prepared query has a health rule of its own.
        let matcher = matcher.with_only_passing(dns_only_passing && scope.subset != UNRESOLVED);
        let request = Request {
            service: host.name.as_str().into(),
            subset: if is_provisional {
                UNRESOLVED
            } else {
                &scope.subset
            }
            .into(),
            place: resolver::Place::Datacenter(host.datacenter.as_str().into()),
            matcher,
        };

        let target = rules.plan(&request)?.first;
        target.matcher.selector().check_limits()?;
        Ok(target)
    }

    /// The target under the current rules.
    pub(super) fn planned(&self, resolver: &Resolver) -> Arc<Planned> {
        // Read before the rules, which are stored before the wait for them ends.
        let is_provisional = resolver.awaits_rules();
        let rules = resolver.rules();
        let dns_only_passing = resolver.dns_only_passing();
        let is_current = |old: &Arc<Planned>| {
            Arc::ptr_eq(&old.rules, &rules)
                && old.is_provisional == is_provisional
                && old.dns_only_passing == dns_only_passing
        };
        if let Some(planned) = self.planned.load_full().filter(is_current) {
            return planned;
        }

        let target = self.target(&rules, is_provisional, dns_only_passing);
        let planned = Arc::new(Planned {
            service: match &target {
                Ok(target) => target.id.service.clone(),
                Err(_) => self.host.name.as_str().into(),
            },
            target,
            row: self.host.row().cloned(),
            rules,
            is_provisional,
            dns_only_passing,
        });
        self.planned.store(Some(planned.clone()));
        planned
    }

    /// Applies the current rules to the current view, if either has changed.
    pub(super) fn evaluate(&self, resolver: &Resolver, views: &Views) {
        let _one = self.evaluating.lock();
        let planned = self.planned(resolver);
        // Old content counts as well, since the path may soon be restored.
        let mut inputs = Inputs::default();
        let datacenter = &self.host.datacenter;
        let Some(live) = views.last_known_service(datacenter, &planned.service, &mut inputs) else {
            // A service that was gone has returned, and a program may still have its address.
            if self.evaluated.swap(None).is_some_and(|old| !old.exists) {
                views.prefetch(datacenter, Some(&planned.service));
            }
            return;
        };
        let same = self.evaluated().filter(|old| {
            Arc::ptr_eq(&old.planned, &planned) && old.view.as_ptr() == Arc::as_ptr(&live.value)
        });
        let drawable = match &same {
            Some(old) => old.drawable.clone(),
            None => planned.drawable(&live.value),
        };
        let (ports, roles, has_peers) = match same {
            Some(old) => (old.ports.clone(), old.roles.clone(), old.has_peers),
            None => {
                let selected = planned.instances(&live.value);
                let has_peers = planned.peers(&live.value).next().is_some();
                (
                    instances::ports(selected.iter().copied()),
                    roles(&selected),
                    has_peers,
                )
            }
        };
        self.evaluated.store(Some(Arc::new(Evaluated {
            ports,
            roles,
            drawable,
            has_peers,
            planned,
            view: Arc::downgrade(&live.value),
            exists: !live.value.instances.is_empty(),
            inputs,
        })));
    }

    /// Whether a selected instance has a port now, even if no evaluation has seen the last change.
    /// `None`: the instances are not known.
    pub(super) fn has_port(
        &self,
        planned: &Arc<Planned>,
        views: &Views,
        port: u16,
    ) -> Option<bool> {
        let view = views.peek_service(&self.host.datacenter, &planned.service)?;
        if let Some(last) = self.evaluated()
            && Arc::ptr_eq(&last.planned, planned)
            && last.view.as_ptr() == Arc::as_ptr(&view)
        {
            return Some(last.ports.contains(&port));
        }
        Some(planned.ports(&view).contains(&port))
    }

    /// Whether the view is unchanged since the last evaluation.
    pub(super) fn is_current(&self, now: std::time::Instant) -> bool {
        let last = self.evaluated.load();
        last.as_ref()
            .is_some_and(|last| last.inputs.are_current(now))
    }

    /// The result of the last evaluation; `None`: the datacenter cannot be asked.
    pub(super) fn evaluated(&self) -> Option<Arc<Evaluated>> {
        self.evaluated.load_full()
    }

    /// Holds up evaluations, as a slow filter does.
    #[cfg(test)]
    pub(super) fn stall(&self) -> parking_lot::MutexGuard<'_, ()> {
        self.evaluating.lock()
    }
}
