//! Applies the rules to the names that the calling agent listens for.

use std::collections::BTreeSet;
use std::sync::Arc;

use causeway_proto::selector::{LimitError, Selector};
use causeway_util::filter::FilterError;

use crate::failover::Failover;
use crate::resolver::{Matcher, RuleError, Rules, Target, TargetId, UNRESOLVED};
use crate::tunnel::grants::Grants;
use crate::tunnel::host::Host;
use crate::tunnel::instances;
use crate::views::ServiceView;

/// Why connections cannot follow a selection.
#[derive(Debug, Clone, thiserror::Error)]
pub(super) enum SelectionError {
    #[error(transparent)]
    Rule(#[from] RuleError),
    #[error("its filter is invalid: {0}")]
    Filter(Arc<FilterError>),
    #[error(transparent)]
    Limit(#[from] LimitError),
    #[error(
        "its datacenter runs release 0.2.0, which cannot limit connections to a tag, filter or subset; upgrade that datacenter"
    )]
    EarlierRelease,
}

/// The meaning of a name under the current rules.
pub(super) struct Selected {
    rules: Arc<Rules>,
    dns_only_passing: bool,
    target: Result<Target, SelectionError>,
    /// The last view with the ports of its selected instances, since filters are slow.
    ports: Option<(Arc<ServiceView>, BTreeSet<u16>)>,
}

fn target_of(host: &Host, rules: &Rules, dns_only_passing: bool) -> Result<Target, SelectionError> {
    let scope = host.scope.as_deref().cloned().unwrap_or_default();
    let matcher =
        Matcher::new(scope.selector).map_err(|error| SelectionError::Filter(Arc::new(error)))?;
    // A prepared query has a health rule of its own.
    let matcher = matcher.with_only_passing(dns_only_passing && scope.subset != UNRESOLVED);
    let named = TargetId {
        datacenter: host.datacenter.as_str().into(),
        service: host.name.as_str().into(),
        subset: scope.subset.into(),
    };

    let target = rules.target(named, matcher)?;
    target.matcher.selector().check_limits()?;
    Ok(target)
}

impl Selected {
    /// The content of `slot`, which is made again if the rules have changed.
    pub(super) fn current<'a>(
        slot: &'a mut Option<Self>,
        host: &Host,
        failover: &Failover,
    ) -> &'a mut Self {
        let rules = failover.rules();
        let dns_only_passing = failover.dns_only_passing();
        slot.take_if(|old| {
            !Arc::ptr_eq(&old.rules, &rules) || old.dns_only_passing != dns_only_passing
        });
        slot.get_or_insert_with(|| Self {
            target: target_of(host, &rules, dns_only_passing),
            rules,
            dns_only_passing,
            ports: None,
        })
    }

    /// The selector that connections carry to a datacenter with these exports.
    pub(super) fn selector(&self, grants: &Grants) -> Result<&Selector, SelectionError> {
        let selector = self
            .target
            .as_ref()
            .map_err(Clone::clone)?
            .matcher
            .selector();
        if selector.is_narrow() && !grants.honours_selectors() {
            return Err(SelectionError::EarlierRelease);
        }
        Ok(selector)
    }

    /// The ports of the selected instances.
    pub(super) fn ports(&mut self, view: &Arc<ServiceView>) -> &BTreeSet<u16> {
        self.ports.take_if(|(old, _)| !Arc::ptr_eq(old, view));
        let (_, ports) = self.ports.get_or_insert_with(|| {
            let selected = self.target.iter().flat_map(|target| target.select(view));
            (
                view.clone(),
                instances::ports(selected.map(|one| &**one.instance)),
            )
        });
        ports
    }
}
