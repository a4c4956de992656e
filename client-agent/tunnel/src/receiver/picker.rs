//! Applies the selector of a flow to the instances of this datacenter.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use causeway_agent::resolver::Matcher;
use causeway_agent::views::ServiceView;
use causeway_proto::catalog::ServiceHealth;
use causeway_proto::selector::{LimitError, Selector, hide_details};
use causeway_util::filter::FilterError;
use lru::LruCache;
use parking_lot::Mutex;

use crate::frame::Target;

/// Maximum number of selectors with filters whose results are kept.
const MAX_CACHED: usize = 1024;
/// Maximum number of regular expressions in them, since each may take a megabyte.
const MAX_CACHED_PATTERNS: usize = 256;

/// The time that a datacenter is charged for a selector that is not cached.
const SELECTOR_COST: Duration = Duration::from_millis(10);
/// The further charge for each of its regular expressions.
const PATTERN_COST: Duration = Duration::from_millis(100);
/// The further charge for each instance that it is applied to.
const INSTANCE_COST: Duration = Duration::from_micros(200);
/// The time by which a datacenter's charges may run ahead of the clock.
const MAX_DEBT: Duration = Duration::from_secs(5);

/// Why the selector of a flow is not applied.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum PickError {
    #[error("the selection is refused: {0}")]
    Limit(#[from] LimitError),
    #[error("the filter is invalid: {0}")]
    Filter(#[from] FilterError),
    #[error("{0} has reached its limit of new filters a second; use fewer different ones")]
    Rate(String),
}

/// Instances with their weights.
pub(super) type Picked = Arc<[(Arc<ServiceHealth>, u16)]>;

/// The result of a selector with filters, which are too slow to run for every connection.
#[derive(Clone)]
struct Cached {
    matcher: Arc<Matcher>,
    view: Arc<ServiceView>,
    picked: Picked,
    patterns: usize,
}

/// A service in lower case, and a selector.
type Key = (String, Selector);

/// Finds the instances where flows may end.
pub(super) struct Picker {
    datacenter: String,
    cached: Mutex<LruCache<Key, Cached>>,
    /// The time at which each calling datacenter has paid for its new selectors.
    paid_at: Mutex<HashMap<String, Instant>>,
}

impl Picker {
    pub(super) fn new(datacenter: &str) -> Self {
        Self {
            datacenter: datacenter.to_owned(),
            cached: Mutex::new(LruCache::unbounded()),
            paid_at: Mutex::default(),
        }
    }

    /// The instances of a view that a flow of the datacenter `from` may end at.
    pub(super) fn pick(
        &self,
        from: &str,
        target: &Target,
        view: &Arc<ServiceView>,
        now: Instant,
    ) -> Result<Picked, PickError> {
        // A node that is named may be unhealthy: its cluster may still be starting it.
        if !target.node.is_empty() {
            let on_node = view
                .instances
                .iter()
                .filter(|instance| node_of(instance).eq_ignore_ascii_case(&target.node));
            return Ok(on_node.map(|instance| (instance.clone(), 1)).collect());
        }

        let selector = target.selector.as_deref().cloned().unwrap_or_default();
        selector.check_limits()?;
        if !selector.has_filters() {
            let matcher = Matcher::new(selector)?;
            let selected = matcher.select(&self.datacenter, view);
            return Ok(selected
                .map(|one| (one.instance.clone(), one.weight))
                .collect());
        }

        let patterns = selector.max_patterns();
        let key = (target.service.to_lowercase(), selector);
        let known = self.cached.lock().get(&key).cloned();
        let matcher = match known {
            Some(known) if Arc::ptr_eq(&known.view, view) => return Ok(known.picked),
            Some(known) => known.matcher,
            None => {
                self.charge(from, patterns, view.instances.len(), now)?;
                Arc::new(Matcher::new(key.1.clone())?)
            }
        };

        // Otherwise a filter could test for text that the caller must not read.
        let as_exported = |instance: &Arc<ServiceHealth>| {
            let mut shown = ServiceHealth::clone(instance);
            hide_details(&mut shown.checks);
            let weight = matcher.check(&self.datacenter, &shown).ok()?;
            Some((instance.clone(), weight))
        };
        let picked: Picked = view.instances.iter().filter_map(as_exported).collect();

        let result = Cached {
            matcher,
            view: view.clone(),
            picked: picked.clone(),
            patterns,
        };
        self.store(key, result);
        Ok(picked)
    }

    /// Limits the rate at which a datacenter has selectors compiled, by the work that they take.
    fn charge(
        &self,
        from: &str,
        patterns: usize,
        instances: usize,
        now: Instant,
    ) -> Result<(), PickError> {
        let mut all = self.paid_at.lock();
        all.retain(|_, paid_at| now < *paid_at);
        let paid_at = all.entry(from.to_owned()).or_insert(now);
        if *paid_at >= now + MAX_DEBT {
            return Err(PickError::Rate(from.to_owned()));
        }
        let times = |count| u32::try_from(count).unwrap_or(u32::MAX);
        *paid_at +=
            SELECTOR_COST + PATTERN_COST * times(patterns) + INSTANCE_COST * times(instances);
        Ok(())
    }

    /// Keeps a result, and drops those that were used least recently if the cache is too large.
    fn store(&self, key: Key, result: Cached) {
        let mut cached = self.cached.lock();
        cached.put(key, result);
        loop {
            let is_full = cached.len() > MAX_CACHED;
            let patterns: usize = cached.iter().map(|(_, one)| one.patterns).sum();
            let oldest = cached
                .iter()
                .rfind(|(_, one)| is_full || patterns > MAX_CACHED_PATTERNS && one.patterns > 0);
            let Some(key) = oldest.map(|(key, _)| key.clone()) else {
                return;
            };
            cached.pop(&key);
        }
    }
}

/// The name of an instance's node.
pub(super) fn node_of(instance: &ServiceHealth) -> &str {
    instance.node.as_ref().map_or("", |node| &node.name)
}

#[cfg(test)]
#[allow(clippy::disallowed_methods, reason = "a test reads the clock")]
mod tests {
    use causeway_agent::views::fake::{check, instance};

    use super::*;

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
            let picked = Picker::new("dc2").pick("dc1", &target(&[filter]), &view, Instant::now());
            picked.unwrap().len()
        };
        assert_eq!(count("Checks.Status == passing"), 1);
        assert_eq!(count("Checks.Output contains secret"), 0);
    }

    fn target(filters: &[&str]) -> Target {
        let selector = Selector {
            filters: filters.iter().map(|text| (*text).to_owned()).collect(),
            ..Selector::default()
        };
        Target {
            service: "db".into(),
            selector: Some(Box::new(selector)),
            ..Target::default()
        }
    }

    fn no_instances() -> Arc<ServiceView> {
        Arc::new(ServiceView {
            instances: Vec::new(),
        })
    }

    fn patterns(count: usize, pattern: &str) -> String {
        vec![format!("Node.Node matches `{pattern}`"); count].join(" or ")
    }

    #[test]
    fn limits_apply_before_anything_is_compiled() {
        let error = |target: &Target| {
            let picked = Picker::new("dc2").pick("dc1", target, &no_instances(), Instant::now());
            picked.err()
        };
        // These patterns are invalid, so an attempt to compile them would give another error.
        let (one, half) = (patterns(1, "("), patterns(17, "("));
        let long = patterns(1, &"(".repeat(2048));
        let mut with_catalog_filter = target(&[&one, &one]);
        with_catalog_filter
            .selector
            .as_mut()
            .unwrap()
            .catalog_filter = one.clone();
        for (target, limit) in [
            (target(&[&long]), LimitError::Bytes),
            (target(&[&one, &one, &one]), LimitError::Filters),
            (with_catalog_filter, LimitError::Filters),
            (target(&[&half, &half]), LimitError::Patterns),
        ] {
            assert_eq!(error(&target), Some(PickError::Limit(limit)));
        }
        assert_eq!(
            error(&target(&[&patterns(16, "a"), &patterns(16, "b")])),
            None
        );
    }

    #[test]
    fn a_datacenter_has_new_filters_compiled_at_a_limited_rate() {
        let (picker, view, start) = (Picker::new("dc2"), no_instances(), Instant::now());
        let pick = |from, pattern: &str, now| {
            picker
                .pick(from, &target(&[&patterns(10, pattern)]), &view, now)
                .err()
        };
        assert_eq!(pick("dc1", "known", start), None);
        // Invalid filters are never cached, and count each time.
        for _ in 0..4 {
            assert!(matches!(
                pick("dc1", "(", start),
                Some(PickError::Filter(_))
            ));
        }
        assert_eq!(
            pick("dc1", "new", start),
            Some(PickError::Rate("dc1".to_owned()))
        );
        assert_eq!(pick("dc1", "known", start), None);
        assert_eq!(pick("dc3", "other", start), None);
        assert_eq!(pick("dc1", "new", start + Duration::from_secs(1)), None);
    }

    #[test]
    fn the_cache_holds_a_limited_number_of_patterns_and_keeps_those_in_use() {
        let (picker, view, start) = (Picker::new("dc2"), no_instances(), Instant::now());
        let used = target(&[&patterns(1, "used")]);
        for n in 0..20 {
            let now = start + MAX_DEBT * n;
            let new = target(&[&patterns(32, &n.to_string())]);
            picker.pick("dc1", &used, &view, now).unwrap();
            picker.pick("dc3", &new, &view, now).unwrap();
            assert_eq!(
                picker.paid_at.lock().contains_key("dc1"),
                n == 0,
                "compiled again"
            );
        }
        let kept: usize = picker
            .cached
            .lock()
            .iter()
            .map(|(_, one)| one.patterns)
            .sum();
        assert!(kept <= MAX_CACHED_PATTERNS, "{kept}");
    }
}
