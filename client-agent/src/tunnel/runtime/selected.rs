//! Applies the rules to the names that the calling agent listens for.
//!
//! Filters are slow to compile and to evaluate, so that happens here, without the lock on the
//! tunnel's state. Under that lock, only [`Selected::evaluated`] may be called.

use std::collections::BTreeSet;
use std::sync::{Arc, OnceLock};

use arc_swap::ArcSwapOption;
use causeway_proto::selector::{LimitError, Selector, named_port};
use causeway_util::filter::FilterError;
use parking_lot::Mutex;
use rand::RngExt;

use crate::failover::Failover;
use crate::resolver::{
    Matcher, Place, Request, RuleError, Rules, Target, UNRESOLVED, order_by_weight,
};
use crate::tunnel::grants::Grants;
use crate::tunnel::host::Host;
use crate::tunnel::instances;
use crate::views::{Lookup, ServiceView, Views};

/// Why connections cannot follow a selection.
#[derive(Debug, Clone, thiserror::Error)]
pub(super) enum SelectionError {
    #[error(transparent)]
    Rule(#[from] RuleError),
    #[error(
        "this agent has not read the service-resolver entries yet; check its connection to its servers"
    )]
    RulesUnknown,
    #[error("its filter is invalid: {0}")]
    Filter(Arc<FilterError>),
    #[error(transparent)]
    Limit(#[from] LimitError),
    #[error(
        "its datacenter runs release 0.2.0, which cannot limit connections to a tag, filter or subset; upgrade that datacenter"
    )]
    EarlierRelease,
}

/// The meaning of a name under one version of the rules.
pub(super) struct Meaning {
    rules: Arc<Rules>,
    /// Whether the rules are not known yet. The target then has every instance that they might
    /// select, so that there are listeners at which connections can wait.
    pub(super) is_provisional: bool,
    dns_only_passing: bool,
    /// The service that connections go to. A redirect makes it another one than the name says.
    pub(super) service: Arc<str>,
    target: Result<Arc<Target>, SelectionError>,
}

impl Meaning {
    /// The selector that connections carry to a datacenter with these exports.
    pub(super) fn selector(&self, grants: &Grants) -> Result<&Selector, SelectionError> {
        if self.is_provisional {
            return Err(SelectionError::RulesUnknown);
        }
        let target = self.target.as_ref().map_err(Clone::clone)?;
        let selector = target.matcher.selector();
        if selector.is_narrow() && !grants.honours_selectors() {
            return Err(SelectionError::EarlierRelease);
        }
        Ok(selector)
    }

    /// Whether the name has a subset that the rules no longer define.
    pub(super) fn is_retired(&self) -> bool {
        matches!(
            self.target,
            Err(SelectionError::Rule(RuleError::UnknownSubset { .. }))
        )
    }

    /// The ports of the instances that it selects from a view.
    pub(super) fn ports(&self, view: &ServiceView) -> BTreeSet<u16> {
        let selected = self.target.iter().flat_map(|target| target.select(view));
        instances::ports(selected.map(|one| &**one.instance))
    }
}

/// A meaning, applied to a view.
pub(super) struct Evaluated {
    pub(super) meaning: Arc<Meaning>,
    view: Arc<ServiceView>,
    /// The ports of the selected instances.
    pub(super) ports: BTreeSet<u16>,
}

impl Evaluated {
    /// The port of an instance that is drawn by weight: the one that the name asks for, or else its
    /// default port.
    pub(super) fn draw_port(&self, rng: &mut impl RngExt) -> Option<u16> {
        let target = self.meaning.target.as_ref().ok()?;
        let ports = target.select(&self.view).filter_map(|one| {
            let service = one.instance.service.as_ref()?;
            let port =
                named_port(service, &target.matcher.selector().port_name).unwrap_or(service.port);
            Some((
                u16::try_from(port).ok().filter(|port| *port > 0)?,
                one.weight,
            ))
        });
        order_by_weight(ports, rng).first().copied()
    }
}

/// The instances that the name of a service stands for.
pub(super) struct Selected {
    host: Host,
    /// The lookup's own conditions.
    matcher: OnceLock<Result<Matcher, SelectionError>>,
    meaning: ArcSwapOption<Meaning>,
    /// Held during an evaluation, so that an older result never replaces a newer one.
    evaluating: Mutex<()>,
    evaluated: ArcSwapOption<Evaluated>,
}

impl Selected {
    pub(super) fn new(host: &Host) -> Self {
        Self {
            host: host.clone(),
            matcher: OnceLock::new(),
            meaning: ArcSwapOption::empty(),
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
            place: Place::Datacenter(host.datacenter.as_str().into()),
            matcher,
        };

        let target = rules.plan(&request)?.first;
        target.matcher.selector().check_limits()?;
        Ok(target)
    }

    /// The meaning under the current rules.
    pub(super) fn meaning(&self, failover: &Failover) -> Arc<Meaning> {
        // Read before the rules, which are stored before the wait for them ends.
        let is_provisional = failover.awaits_rules();
        let rules = failover.rules();
        let dns_only_passing = failover.dns_only_passing();
        let is_current = |old: &Arc<Meaning>| {
            Arc::ptr_eq(&old.rules, &rules)
                && old.is_provisional == is_provisional
                && old.dns_only_passing == dns_only_passing
        };
        if let Some(meaning) = self.meaning.load_full().filter(is_current) {
            return meaning;
        }

        let target = self.target(&rules, is_provisional, dns_only_passing);
        let meaning = Arc::new(Meaning {
            service: match &target {
                Ok(target) => target.id.service.clone(),
                Err(_) => self.host.name.as_str().into(),
            },
            target,
            rules,
            is_provisional,
            dns_only_passing,
        });
        self.meaning.store(Some(meaning.clone()));
        meaning
    }

    /// Applies the current rules to the current view, if either has changed.
    pub(super) fn evaluate(&self, failover: &Failover, views: &Views) {
        let _one = self.evaluating.lock();
        let meaning = self.meaning(failover);
        // Old content counts as well, since the path may soon be restored.
        let Lookup::Warm(live) = views.cached_service(&self.host.datacenter, &meaning.service)
        else {
            return self.evaluated.store(None);
        };
        let is_current = |old: Arc<Evaluated>| {
            Arc::ptr_eq(&old.meaning, &meaning) && Arc::ptr_eq(&old.view, &live.value)
        };
        if !self.evaluated().is_some_and(is_current) {
            self.evaluated.store(Some(Arc::new(Evaluated {
                ports: meaning.ports(&live.value),
                meaning,
                view: live.value,
            })));
        }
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
