//! Names the parts of a write that are accepted for compatibility with Consul and have no effect,
//! in the response and in the log.
//!
//! The notice is a header, since clients parse the body. Commands print it as a warning.

use std::collections::BTreeSet;

use causeway_api::config_entry::routing::Routing;
use causeway_api::decode::Fields;
use causeway_api::values;
use causeway_proto::config::Entry;
use causeway_proto::kinds;
use causeway_proto::operator::Autopilot;
use serde_json::{Map, Value};

use crate::message::reply::{NOTICE, Reply};

const NO_MESH: &str = "Causeway has no service mesh";

/// Adds the notice to the response of a successful write, behind any that it has, and logs it.
/// `name`: what was written.
pub(super) fn report(reply: Reply, name: &str, notice: Option<String>) -> Reply {
    let Some(notice) = notice else { return reply };
    tracing::warn!(
        name,
        notice,
        "accepted a write that has parts without effect"
    );

    let earlier = reply
        .headers
        .get(NOTICE)
        .and_then(|text| text.to_str().ok());
    let text = earlier.map_or_else(|| notice.clone(), |earlier| format!("{earlier}; {notice}"));
    reply.header(NOTICE, &text)
}

/// The notice for a config entry.
pub(super) fn of_config_entry(entry: &Entry) -> Option<String> {
    let kind = entry.kind.as_str();
    if kinds::WITHOUT_EFFECT.contains(&kind) {
        let advice = match kind {
            "service-intentions" => ", and this entry neither allows nor denies any connection",
            "exported-services" => {
                "; the servers' exports setting decides what other datacenters may use"
            }
            _ => "",
        };
        return Some(format!(
            "{kind} entries are stored, but have no effect: {NO_MESH}{advice}"
        ));
    }

    // `other` has the fields of a resolver that are only stored.
    let stored: Map<String, Value> = serde_json::from_str(&entry.other).unwrap_or_default();
    let is_unused =
        |name: &str| !["Meta", "Hash"].contains(&name) && !kinds::ROUTING_FIELDS.contains(&name);
    let mut unused: Vec<&str> = stored
        .iter()
        .filter(|(name, value)| is_unused(name) && is_set(value))
        .map(|(name, _)| name.as_str())
        .collect();
    if entry
        .resolver
        .as_ref()
        .is_some_and(|resolver| !matches!(resolver.connect_timeout.as_str(), "" | "0s"))
    {
        unused.push("ConnectTimeout");
    }
    let routing = Routing::of(entry).unwrap_or_default();
    let mut rules = routing.failover.values();
    if rules.any(|rule| rule.policy.as_ref().is_some_and(is_set)) {
        unused.push("Failover.Policy");
    }
    let mut notices = Vec::new();
    if routing.redirect.is_some_and(|to| to.leaves(&entry.name)) && entry.name != "*" {
        let resolver = entry.resolver.clone().unwrap_or_default();
        let replaced = [
            "Failover",
            "DefaultSubset",
            "Subsets",
            "OnlyPassing",
            "Hysteresis",
            "Shares",
            "LastResort",
        ]
        .into_iter();
        let is_given = [
            !routing.failover.is_empty(),
            !routing.default_subset.is_empty(),
            !routing.subsets.is_empty(),
            resolver.only_passing,
            !resolver.hysteresis.is_empty(),
            !routing.shares.is_empty(),
            routing.last_resort,
        ];
        let replaced: Vec<&str> = replaced
            .zip(is_given)
            .filter(|(_, is)| *is)
            .map(|(name, _)| name)
            .collect();
        let reason = "the entry of the service in Redirect applies instead";
        notices.push(listed(&replaced, reason));
    }
    notices.push(listed(&unused, NO_MESH));
    let notices: Vec<String> = notices.into_iter().flatten().collect();
    if notices.is_empty() {
        return None;
    }
    Some(notices.join("; "))
}

/// The notice for the definition of a service.
pub(super) fn of_service(service: &Value) -> Option<String> {
    let fields = Fields::of(service, true).ok()?;
    let mesh = ["Kind", "Connect", "Proxy", "AI"].into_iter();
    let unused: Vec<&str> = mesh
        .filter(|name| {
            fields
                .get(name)
                .is_some_and(|value| is_set(value) && value != "typical")
        })
        .collect();
    listed(&unused, NO_MESH)
}

/// The notice for the definitions of checks.
pub(super) fn of_checks(checks: &[&Value]) -> Option<String> {
    let fields = checks
        .iter()
        .filter_map(|check| Fields::of(check, true).ok());
    let unused = BTreeSet::from_iter(fields.flat_map(|check| values::unused_options(&check)));
    listed(&Vec::from_iter(unused), values::OTHER_KIND)
}

/// The notice for a configuration of autopilot.
pub(super) fn of_autopilot(config: &Autopilot) -> Option<String> {
    let fields = [
        ("RedundancyZoneTag", !config.redundancy_zone_tag.is_empty()),
        ("UpgradeVersionTag", !config.upgrade_version_tag.is_empty()),
        ("DisableUpgradeMigration", config.disable_upgrade_migration),
    ];
    let unused: Vec<&str> = fields
        .into_iter()
        .filter_map(|(name, is_set)| is_set.then_some(name))
        .collect();
    listed(
        &unused,
        "redundancy zones and upgrade migrations are features of Consul Enterprise",
    )
}

fn listed(fields: &[&str], reason: &str) -> Option<String> {
    if fields.is_empty() {
        return None;
    }
    let verb = if fields.len() == 1 { "has" } else { "have" };
    Some(format!("{} {verb} no effect: {reason}", fields.join(", ")))
}

/// Whether a value holds anything but the zero values that Go's clients send for unset fields.
fn is_set(value: &Value) -> bool {
    match value {
        Value::Null => false,
        Value::Bool(on) => *on,
        Value::Number(number) => number.as_f64() != Some(0.0),
        Value::String(text) => !matches!(text.as_str(), "" | "0s"),
        Value::Array(items) => items.iter().any(is_set),
        Value::Object(fields) => fields
            .iter()
            .any(|(name, value)| is_set(value) || is_sidecar(name, value)),
    }
}

/// An empty `SidecarService` asks for a sidecar with default settings.
fn is_sidecar(name: &str, value: &Value) -> bool {
    value.is_object() && name.replace('_', "").eq_ignore_ascii_case("SidecarService")
}

#[cfg(test)]
mod tests {
    use causeway_api::config_entry::config_entry;
    use serde_json::json;

    use super::*;

    #[test]
    fn only_fields_that_are_set_are_named() {
        let fields = |notice: Option<String>| {
            notice.map(|text| text.split(" ha").next().unwrap().to_owned())
        };
        for (service, expected) in [
            (
                json!({"Name": "a", "Kind": "", "Connect": {"Native": false}, "Proxy": {"Expose": {}}}),
                None,
            ),
            (
                json!({"Name": "a", "connect": {"sidecar_service": {}}}),
                Some("Connect"),
            ),
            (
                json!({"Kind": "connect-proxy", "Proxy": {"DestinationServiceName": "a"}}),
                Some("Kind, Proxy"),
            ),
        ] {
            assert_eq!(
                fields(of_service(&service)).as_deref(),
                expected,
                "{service}"
            );
        }

        for (mut entry, expected) in [
            (
                json!({"Meta": {"a": "b"}, "ConnectTimeout": "0s", "Failover": {"*": {"Targets": [{"Peer": "dc2"}]}}}),
                None,
            ),
            (
                json!({"LoadBalancer": {"Policy": "random"}, "ConnectTimeout": "5s"}),
                Some("LoadBalancer, ConnectTimeout"),
            ),
            (
                json!({"Failover": {"*": {"Datacenters": ["dc2"], "Policy": {"Mode": "sequential"}}}}),
                Some("Failover.Policy"),
            ),
        ] {
            entry["Kind"] = json!("service-resolver");
            assert_eq!(
                fields(of_config_entry(&config_entry(&entry).unwrap())).as_deref(),
                expected,
                "{entry}"
            );
        }
    }
}
