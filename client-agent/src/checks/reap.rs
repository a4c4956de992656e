//! Deregistration of services whose check has been critical for too long.

use std::time::{Duration, Instant};

use crate::registry::Local;

/// Minimum time a check must have been critical, as in Consul.
pub const MIN_CRITICAL_TIME: Duration = Duration::from_secs(60);
/// Interval of the search, as in Consul.
pub const REAP_INTERVAL: Duration = Duration::from_secs(30);

/// IDs of the services to deregister now, each with the decisive check.
pub fn due(local: &Local, minimum: Duration, now: Instant) -> Vec<(String, String)> {
    let mut due: Vec<_> = local
        .checks
        .values()
        .filter(|c| {
            !c.check.service_id.is_empty()
                && !c.definition.deregister_critical_service_after.is_zero()
        })
        .filter(|c| {
            let after = c.definition.deregister_critical_service_after.max(minimum);
            c.critical_since
                .is_some_and(|since| now.saturating_duration_since(since) >= after)
        })
        .map(|c| (c.check.service_id.clone(), c.check.id.clone()))
        .collect();
    // By service first: checks are in the order of their own IDs.
    due.sort_unstable();
    due.dedup_by(|a, b| a.0 == b.0);
    due
}

#[cfg(test)]
mod tests {
    #![allow(clippy::disallowed_methods, reason = "tests start from the present")]

    use super::*;
    use crate::registry::state::State;
    use crate::registry::{CheckDefinition, Policy, ServiceDefinition, Source, Status};

    #[test]
    fn services_go_when_critical_for_long_and_not_before() {
        let t0 = Instant::now();
        let second = Duration::from_secs(1);
        let mut state = State::new("n".into(), Policy::default());
        for (id, after) in [("short", 5), ("long", 120), ("never", 0)] {
            let check = CheckDefinition {
                ttl: 9 * second,
                deregister_critical_service_after: after * second,
                ..CheckDefinition::default()
            };
            let service = ServiceDefinition {
                name: id.into(),
                checks: vec![check],
                ..ServiceDefinition::default()
            };
            state.add_service(service, Source::Api, false, t0).unwrap();
        }

        let ids = |state: &State, s: u32| {
            due(state.local(), MIN_CRITICAL_TIME, t0 + s * second)
                .into_iter()
                .map(|d| d.0)
                .collect::<Vec<_>>()
        };
        assert!(ids(&state, 59).is_empty(), "five seconds count as a minute");
        assert_eq!(ids(&state, 60), ["short"]);
        assert_eq!(ids(&state, 120), ["long", "short"]);
        state
            .update_ttl("service:long", Status::Passing, "", t0 + 100 * second)
            .unwrap();
        assert_eq!(ids(&state, 120), ["short"]);
        assert_eq!(
            due(state.local(), 5 * second, t0 + 5 * second).len(),
            1,
            "tests may set it lower"
        );
    }

    #[test]
    fn a_service_with_several_critical_checks_goes_once() {
        let t0 = Instant::now();
        let second = Duration::from_secs(1);
        let mut state = State::new("n".into(), Policy::default());
        for (name, ids) in [("a", vec!["1", "3"]), ("b", vec!["2"])] {
            let check = |id: &str| CheckDefinition {
                id: id.into(),
                ttl: second,
                deregister_critical_service_after: second,
                ..CheckDefinition::default()
            };
            let checks = ids.into_iter().map(check).collect();
            let service = ServiceDefinition {
                name: name.into(),
                checks,
                ..ServiceDefinition::default()
            };
            state.add_service(service, Source::Api, false, t0).unwrap();
        }
        let due: Vec<_> = due(state.local(), second, t0 + second)
            .into_iter()
            .map(|(service, _)| service)
            .collect();
        assert_eq!(due, ["a", "b"]);
    }
}
