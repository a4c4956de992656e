//! Applies a selector to instances, including its filter expressions.

use std::hash::{Hash, Hasher};
use std::sync::Arc;

use causeway_api::filter_fields::{SERVICE_HEALTH, SERVICE_NODE, Shape, first_mismatch};
use causeway_api::render::{Rendering, ServiceHealthJson, ServiceNodeJson};
use causeway_proto::catalog::ServiceHealth;
use causeway_proto::selector::{Exclusion, Selector};
use causeway_util::filter::{Filter, FilterError};
use causeway_util::pattern::Budget;
use rand::RngExt;

use super::area::Area;
use crate::views::ServiceView;

/// A selected instance.
#[derive(Debug, Clone, Copy)]
pub struct Weighted<'a> {
    /// The instance.
    pub instance: &'a Arc<ServiceHealth>,
    /// Its weight in its present state of health.
    pub weight: u16,
}

/// A [`Selector`] with its expressions compiled. Matchers with equal selectors are equal.
#[derive(Debug, Clone, Default)]
pub struct Matcher {
    selector: Selector,
    /// One for each of the selector's filters.
    filters: Vec<Arc<Filter>>,
    catalog_filter: Option<Arc<Filter>>,
    is_last_resort: bool,
    /// The area to which [`Matcher::select`] is confined.
    area: Option<Area>,
}

impl PartialEq for Matcher {
    fn eq(&self, other: &Self) -> bool {
        self.selector == other.selector
            && self.is_last_resort == other.is_last_resort
            && self.area == other.area
    }
}

impl Eq for Matcher {}

impl Hash for Matcher {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.selector.hash(state);
    }
}

fn compile(text: &str, shape: &Shape, budget: &mut Budget) -> Result<Arc<Filter>, FilterError> {
    let filter = Filter::parse_within(text, budget)?;
    filter.check(shape)?;
    Ok(Arc::new(filter))
}

impl Matcher {
    /// Compiles a selector.
    ///
    /// # Errors
    /// One of its expressions is invalid.
    pub fn new(selector: Selector) -> Result<Self, FilterError> {
        Self::with_budget(selector, &mut Budget::default())
    }

    /// Compiles one of several selectors whose patterns share a budget.
    pub(super) fn with_budget(
        selector: Selector,
        budget: &mut Budget,
    ) -> Result<Self, FilterError> {
        let filters = selector
            .filters
            .iter()
            .map(|text| compile(text, &SERVICE_HEALTH, budget))
            .collect::<Result<_, _>>()?;
        let catalog_filter = Some(&selector.catalog_filter).filter(|text| !text.is_empty());
        Ok(Self {
            filters,
            catalog_filter: catalog_filter
                .map(|text| compile(text, &SERVICE_NODE, budget))
                .transpose()?,
            is_last_resort: false,
            area: None,
            selector,
        })
    }

    /// The conditions of a DNS name. `tag` is in lower case, and `NAME.port` names a port.
    pub fn of_dns(tag: Option<&str>, only_passing: bool) -> Self {
        let mut selector = Selector {
            only_passing,
            ..Selector::default()
        };
        match tag.map(|tag| (tag, tag.strip_suffix(".port"))) {
            Some((_, Some(port))) => port.clone_into(&mut selector.port_name),
            Some((tag, None)) => selector.tags.push(tag.to_owned()),
            None => {}
        }
        Self {
            selector,
            ..Self::default()
        }
    }

    /// The conditions.
    pub fn selector(&self) -> &Selector {
        &self.selector
    }

    /// Excludes instances with warnings as well, if `only_passing` is set.
    #[must_use]
    pub fn with_only_passing(mut self, only_passing: bool) -> Self {
        self.selector.only_passing |= only_passing;
        self
    }

    /// Accepts failing instances as well, except for those in maintenance.
    #[must_use]
    pub(super) fn as_last_resort(&self) -> Self {
        Self {
            is_last_resort: true,
            ..self.clone()
        }
    }

    /// Selects only the instances in an area.
    #[must_use]
    pub(super) fn confined_to(&self, area: Area) -> Self {
        Self {
            area: Some(area),
            ..self.clone()
        }
    }

    /// Says how `LastResort` or `PrioritizeByLocality` has changed the selection, if one has.
    pub fn exception(&self) -> Option<String> {
        match &self.area {
            Some(area) => Some(format!(
                "Only the instances in {area} answer, since this agent is there (PrioritizeByLocality)."
            )),
            None => self.is_last_resort.then(|| {
                "No instance is healthy, so DNS returns failing ones (LastResort).".to_owned()
            }),
        }
    }

    /// Adds the filters and the health rule of a subset.
    #[must_use]
    pub(super) fn within(mut self, subset: &Self) -> Self {
        self.selector
            .filters
            .extend_from_slice(&subset.selector.filters);
        self.filters.extend_from_slice(&subset.filters);
        self.with_only_passing(subset.selector.only_passing)
    }

    /// Checks every condition but health. `datacenter` is that of the instance.
    pub fn check_scope(
        &self,
        datacenter: &str,
        instance: &ServiceHealth,
    ) -> Result<(), Exclusion<'_>> {
        let (Some(node), Some(service)) = (&instance.node, &instance.service) else {
            return Err(Exclusion::Incomplete);
        };
        self.selector.check_labels(node, service)?;

        let rendering = Rendering {
            datacenter,
            translate: false,
            virtual_address: None,
        };
        if !self.filters.is_empty() {
            let entry = ServiceHealthJson::new(instance, rendering);
            if let Some(at) = first_mismatch(&entry, self.filters.iter().map(|filter| &**filter)) {
                return Err(Exclusion::Filter(&self.selector.filters[at]));
            }
        }
        if let Some(filter) = self.catalog_filter.as_deref()
            && first_mismatch(&ServiceNodeJson(node, service, rendering), [filter]).is_some()
        {
            return Err(Exclusion::Filter(&self.selector.catalog_filter));
        }
        Ok(())
    }

    /// Checks every condition, and returns the weight of the instance.
    pub fn check<'a>(
        &'a self,
        datacenter: &str,
        instance: &'a ServiceHealth,
    ) -> Result<u16, Exclusion<'a>> {
        self.check_scope(datacenter, instance)?;
        let service = instance.service.as_ref().ok_or(Exclusion::Incomplete)?;
        let is_maintenance =
            |id: &str| id == "_node_maintenance" || id.starts_with("_service_maintenance:");
        let checks = instance
            .checks
            .iter()
            .filter(|check| !self.is_last_resort || is_maintenance(&check.id));
        self.selector.check_health(service, checks)
    }

    /// The instances of a view that satisfy every condition, in the order of the view.
    pub fn select<'a>(
        &'a self,
        datacenter: &'a str,
        view: &'a ServiceView,
    ) -> impl Iterator<Item = Weighted<'a>> {
        view.instances.iter().filter_map(move |instance| {
            let weight = self.check(datacenter, instance).ok()?;
            let is_near = self
                .area
                .as_ref()
                .is_none_or(|area| area.contains(instance));
            is_near.then_some(Weighted { instance, weight })
        })
    }
}

/// Returns items in a random order in which each comes first with a probability proportional to its
/// weight. Those of weight 0 come last.
pub fn order_by_weight<T>(
    items: impl IntoIterator<Item = (T, u16)>,
    rng: &mut impl RngExt,
) -> Vec<T> {
    // Of exponentially distributed times, each is the smallest in proportion to its rate.
    let with_time = |(item, weight): (T, u16)| {
        let time = -(1.0 - rng.random::<f64>()).ln() / f64::from(weight.max(1));
        (weight == 0, time, item)
    };
    let mut timed: Vec<_> = items.into_iter().map(with_time).collect();
    timed.sort_by(|a, b| a.0.cmp(&b.0).then(a.1.total_cmp(&b.1)));
    timed.into_iter().map(|(_, _, item)| item).collect()
}
