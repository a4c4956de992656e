//! Applies the selector of a flow to the instances of this datacenter.

use std::collections::HashMap;
use std::sync::Arc;

use causeway_proto::catalog::ServiceHealth;
use causeway_proto::selector::{Selector, hide_details};
use causeway_util::filter::FilterError;
use parking_lot::Mutex;

use crate::resolver::Matcher;
use crate::tunnel::frame::Target;
use crate::views::ServiceView;

/// Maximum number of selectors with filters whose results are kept.
const MAX_CACHED: usize = 256;

/// Instances with their weights.
pub(super) type Picked = Arc<[(Arc<ServiceHealth>, u16)]>;

/// The result of a selector with filters, which are too slow to run for every connection.
#[derive(Clone)]
struct Cached {
    matcher: Arc<Matcher>,
    view: Arc<ServiceView>,
    picked: Picked,
}

/// Finds the instances where flows may end.
pub(super) struct Picker {
    datacenter: String,
    cached: Mutex<HashMap<(String, Selector), Cached>>,
}

impl Picker {
    pub(super) fn new(datacenter: &str) -> Self {
        Self {
            datacenter: datacenter.to_owned(),
            cached: Mutex::default(),
        }
    }

    /// The instances of a view that a flow may end at.
    pub(super) fn pick(
        &self,
        target: &Target,
        view: &Arc<ServiceView>,
    ) -> Result<Picked, FilterError> {
        // A node that is named may be unhealthy: its cluster may still be starting it.
        if !target.node.is_empty() {
            let on_node = view
                .instances
                .iter()
                .filter(|instance| node_of(instance).eq_ignore_ascii_case(&target.node));
            return Ok(on_node.map(|instance| (instance.clone(), 1)).collect());
        }

        let selector = target.selector.as_deref().cloned().unwrap_or_default();
        if !selector.has_filters() {
            let matcher = Matcher::new(selector)?;
            let selected = matcher.select(&self.datacenter, view);
            return Ok(selected
                .map(|one| (one.instance.clone(), one.weight))
                .collect());
        }

        let key = (target.service.to_lowercase(), selector);
        let known = self.cached.lock().get(&key).cloned();
        let matcher = match known {
            Some(known) if Arc::ptr_eq(&known.view, view) => return Ok(known.picked),
            Some(known) => known.matcher,
            None => Arc::new(Matcher::new(key.1.clone())?),
        };

        // Otherwise a filter could test for text that the caller must not read.
        let as_exported = |instance: &Arc<ServiceHealth>| {
            let mut shown = ServiceHealth::clone(instance);
            hide_details(&mut shown.checks);
            let weight = matcher.check(&self.datacenter, &shown).ok()?;
            Some((instance.clone(), weight))
        };
        let picked: Picked = view.instances.iter().filter_map(as_exported).collect();

        let mut cached = self.cached.lock();
        if cached.len() >= MAX_CACHED {
            cached.clear();
        }
        cached.insert(
            key,
            Cached {
                matcher,
                view: view.clone(),
                picked: picked.clone(),
            },
        );
        Ok(picked)
    }
}

/// The name of an instance's node.
pub(super) fn node_of(instance: &ServiceHealth) -> &str {
    instance.node.as_ref().map_or("", |node| &node.name)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::views::fake::{check, instance};

    #[test]
    fn a_filter_cannot_test_the_output_of_a_nodes_check() {
        let mut one = instance("n1", "10.0.0.1", "db", "db", 5432);
        one.checks = vec![check("passing")];
        one.checks[0].service_name.clear();
        one.checks[0].output = "password=secret".into();
        let view = Arc::new(ServiceView {
            instances: vec![Arc::new(one)],
        });

        let count = |filter: &str| {
            let selector = Selector {
                filters: vec![filter.to_owned()],
                ..Selector::default()
            };
            let target = Target {
                service: "db".into(),
                selector: Some(Box::new(selector)),
                ..Target::default()
            };
            Picker::new("dc2").pick(&target, &view).unwrap().len()
        };
        assert_eq!(count("Checks.Status == passing"), 1);
        assert_eq!(count("Checks.Output contains secret"), 0);
    }
}
