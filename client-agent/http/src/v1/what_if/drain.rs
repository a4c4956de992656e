//! Says what the author of a drain should know. Pure.

use causeway_api::documents::forecast::Forecast;
use causeway_proto::findings::some_of;

use super::forecast::NO_RULE;

/// The number of faults, and of services that stay, which get a warning each.
const MAX_WARNINGS: usize = 10;

/// Leaves out the moves and the faults that a drain of one service does not meet.
pub(super) fn keep_only(forecast: &mut Forecast, service: &str) {
    forecast.moved.retain(|name, _| name == service);
    forecast.away.retain(|name, _| name == service);
    forecast.unmoved.retain(|name, _| name == service);
    forecast.held.retain(|name, _| name == service);
    forecast.unlisted.retain(|name| name == service);
    forecast.broken.retain(|finding| {
        finding.services.is_empty() || finding.services.iter().any(|name| name == service)
    });
}

/// `service` is empty for a drain of all services.
pub(super) fn add_warnings(forecast: &mut Forecast, drained: &str, service: &str) {
    let mut warnings = Vec::new();
    // Once the work has begun, the instances are down, and the drain keeps their lookups from returning.
    let has_effect = !forecast.moved.is_empty() || !forecast.away.is_empty();
    forecast.moves_nothing = !has_effect && !may_move_unseen(forecast, drained);
    if forecast.moves_nothing {
        let reason = why_nothing_moves(forecast, drained, service);
        warnings.push(format!(
            "the drain moves nothing, except for prepared queries: {reason}"
        ));
    }
    for (name, reason) in &forecast.unknown {
        warnings.push(format!(
            "it is not known in full what moves, because of {name}: {reason}"
        ));
    }
    if let Some(reason) = forecast.unchecked.get(drained)
        && !forecast.unknown.contains_key(drained)
    {
        warnings.push(format!("more services may stay in {drained}: {reason}"));
    }
    for finding in forecast.broken.iter().take(MAX_WARNINGS) {
        warnings.push(finding.with_advice());
    }
    for (name, reason) in forecast.held.iter().take(MAX_WARNINGS) {
        warnings.push(format!("{name} stays in {drained}: {reason}"));
    }
    if forecast.held.len() > MAX_WARNINGS {
        warnings.push(format!(
            "{} more services stay; `causeway federation what-if -all {drained}` lists them",
            forecast.held.len() - MAX_WARNINGS
        ));
    }
    if !forecast.unlisted.is_empty() {
        forecast.notes.push(format!(
            "a clean stop in {drained} removes these services from its list, and so from load \
             balancers such as Traefik, unless their service-resolver has Listed = true: {}",
            some_of(&forecast.unlisted)
        ));
    }
    forecast.warnings = warnings;
}

/// Whether a datacenter that is not known could have a service that moves, or its target.
fn may_move_unseen(forecast: &Forecast, drained: &str) -> bool {
    if forecast.unknown.contains_key(drained) {
        return true;
    }
    let lacks_target = forecast.unmoved.values().any(|reason| reason != NO_RULE);
    lacks_target && !forecast.unknown.is_empty()
}

fn why_nothing_moves(forecast: &Forecast, drained: &str, service: &str) -> String {
    if service.is_empty() {
        return format!("no healthy service of {drained} has a working target elsewhere");
    }
    if let Some(reason) = forecast.unmoved.get(service).or(forecast.held.get(service)) {
        return format!("{service} stays, because {reason}");
    }
    if service.contains([',', ' ']) {
        return format!("there is no service named {service:?}. Start one drain for each service");
    }
    format!("no lookup of {service:?} leads to a healthy instance in {drained}. Check the name")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn warnings(service: &str, unknown: &[&str]) -> (bool, Vec<String>) {
        let mut forecast = Forecast {
            moved: [("web".into(), "to dc1".into())].into(),
            unmoved: [
                ("db".into(), NO_RULE.into()),
                ("api".into(), "no target".into()),
            ]
            .into(),
            ..Forecast::default()
        };
        for name in unknown {
            let reason = "it is unreachable".to_owned();
            forecast.unknown.insert((*name).to_owned(), reason);
        }
        if !service.is_empty() {
            keep_only(&mut forecast, service);
        }
        add_warnings(&mut forecast, "dc2", service);
        (forecast.moves_nothing, forecast.warnings)
    }

    #[test]
    fn a_drain_that_moves_nothing_says_why() {
        assert_eq!(warnings("", &[]), (false, Vec::new()));
        assert_eq!(warnings("web", &[]), (false, Vec::new()));
        for (service, reason) in [
            ("db", "db stays, because it has no failover rule"),
            ("wbe", "Check the name"),
            ("web, db", "Start one drain for each service"),
        ] {
            let (moves_nothing, warnings) = warnings(service, &[]);
            assert!(
                moves_nothing && warnings[0].ends_with(reason),
                "{warnings:?}"
            );
        }
    }

    #[test]
    fn a_drain_is_not_idle_once_its_instances_are_stopped() {
        let mut forecast = Forecast {
            away: [("web".into(), "web.service.dc1".into())].into(),
            ..Forecast::default()
        };
        add_warnings(&mut forecast, "dc2", "");
        assert!(!forecast.moves_nothing && forecast.warnings.is_empty());
    }

    #[test]
    fn a_datacenter_that_is_not_known_is_not_taken_for_an_empty_one() {
        let expected = "it is not known in full what moves, because of dc1: it is unreachable";
        assert_eq!(
            warnings("api", &["dc1"]),
            (false, vec![expected.to_owned()])
        );
        assert!(!warnings("wbe", &["dc2"]).0);
        assert!(warnings("db", &["dc1"]).0, "no target could change that");
    }
}
