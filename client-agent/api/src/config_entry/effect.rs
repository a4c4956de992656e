//! Refuses a `service-resolver` of which a part could never take effect.
//!
//! Only new writes are checked. Earlier releases stored such entries, and those still load, replicate
//! and can be deleted.

use causeway_proto::config::Entry;
use causeway_proto::kinds;

use super::routing::{ANY_SUBSET, FailoverRule, MAX_FALLBACKS, Reference, Routing};
use super::steering::META_KEYS;
use crate::decode::DecodeError;
use crate::values;

/// Checks an entry that is about to be written in `datacenter`.
pub fn check(entry: &Entry, datacenter: &str) -> Result<(), DecodeError> {
    if entry.kind != kinds::SERVICE_RESOLVER {
        return Ok(());
    }
    if entry.name != "*" {
        check_service("Name", &entry.name)?;
    }
    values::config_entry(entry, &META_KEYS).map_err(|error| DecodeError(error.to_string()))?;
    let routing = Routing::of(entry)?;
    for target in routing.targets() {
        check_service("Service", &target.service)?;
    }
    for (subset, rule) in &routing.failover {
        let targets = distinct_targets(entry, &routing, subset, rule, datacenter);
        let count = targets.len();
        // Agents also follow each target with a share, and with `Nearest` those nearest to them.
        let has_share = |to: &Reference| routing.shares.contains_key(&to.datacenter);
        if !rule.nearest && !targets.iter().skip(MAX_FALLBACKS).all(has_share) {
            return Err(DecodeError(format!(
                "Failover[{subset:?}] lists {count} targets besides {datacenter} itself, and agents \
                 follow only the first {MAX_FALLBACKS}: shorten the list, or set Nearest = true"
            )));
        }
    }
    Ok(())
}

/// The targets of the rule for `subset`, each once, as `datacenter` follows them.
fn distinct_targets(
    entry: &Entry,
    routing: &Routing,
    subset: &str,
    rule: &FailoverRule,
    datacenter: &str,
) -> Vec<Reference> {
    let own_subset = if subset == ANY_SUBSET {
        routing.default_subset.as_str()
    } else {
        subset
    };
    let mut targets = Vec::new();
    for listed in rule.listed() {
        let to = Reference {
            datacenter: listed.place().to_lowercase(),
            peer: String::new(),
            ..listed
        };
        // One entry serves all datacenters, so it may list each of them. None falls back on itself.
        let is_itself = to.datacenter.eq_ignore_ascii_case(datacenter)
            && !to.leaves(&entry.name)
            && (to.service_subset.is_empty() || to.service_subset == own_subset);
        if !is_itself && !targets.contains(&to) {
            targets.push(to);
        }
    }
    targets
}

/// Services may have almost any name, so this refuses only what is meant as something else.
fn check_service(field: &str, name: &str) -> Result<(), DecodeError> {
    let lower = name.to_lowercase();
    let fault = if name.contains('*') {
        "is a pattern: name one service. Only the Name \"*\" stands for all that have no entry"
    } else if lower.contains(".service.") && lower.trim_end_matches('.').ends_with(".consul") {
        "is a DNS name: write only the name of the service"
    } else {
        return Ok(());
    };
    Err(DecodeError(format!("{field} {name:?} {fault}")))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::super::config_entry;
    use super::*;

    #[test]
    fn an_entry_without_effect_is_refused_but_still_parses() {
        let datacenters = |count| Vec::from_iter((1..=count).map(|n| format!("dc{n}")));
        let failover = |rule: Value| json!({"Failover": {"*": rule}});
        let other = json!([{"Service": "db"}]);
        let own = json!([{"Datacenter": "home"}]);
        let of_v1 = |subset: &str| {
            let mut list = datacenters(8);
            list.push("home".to_owned());
            json!({
                "Subsets": {"v1": {}, "v2": {}},
                "Failover": {"v1": {"ServiceSubset": subset, "Datacenters": list}},
            })
        };
        let mut of_default = of_v1("v1");
        of_default["DefaultSubset"] = json!("v1");
        of_default["Failover"] = json!({"*": of_default["Failover"]["v1"]});
        let nine = datacenters(9);
        let with_share = |name: &str| json!({"Failover": {"*": {"Datacenters": nine}}, "Shares": {"home": 1, name: 1}});
        let repeated = [&nine[..8], &nine[..1]].concat();
        for (mut fields, refusal) in [
            (of_default, None),
            (with_share(&nine[8]), None),
            (with_share(&nine[0]), Some("lists 9 targets")),
            (failover(json!({"Datacenters": repeated})), None),
            (of_v1("v1"), None),
            (of_v1("v2"), Some("lists 9 targets")),
            (json!({"Name": "*"}), None),
            (json!({"Name": "my.service.v2"}), None),
            (json!({"Name": "web-*"}), Some("is a pattern")),
            (json!({"Name": "web.service.consul"}), Some("is a DNS name")),
            (
                json!({"Redirect": {"Service": "db.service.dc2.consul."}}),
                Some("is a DNS name"),
            ),
            (failover(json!({"Service": "*"})), Some("is a pattern")),
            (failover(json!({"Datacenters": datacenters(8)})), None),
            (
                failover(json!({"Datacenters": datacenters(9), "Nearest": true})),
                None,
            ),
            (
                failover(json!({"Datacenters": datacenters(8), "Targets": own})),
                None,
            ),
            (
                failover(json!({"Datacenters": datacenters(9)})),
                Some("lists 9 targets"),
            ),
            (
                failover(json!({"Datacenters": datacenters(8), "Targets": other})),
                Some("lists 9 targets"),
            ),
        ] {
            fields["Kind"] = kinds::SERVICE_RESOLVER.into();
            if fields["Name"].is_null() {
                fields["Name"] = "web".into();
            }
            let entry = config_entry(&fields).unwrap();
            assert!(Routing::of(&entry).is_ok(), "{fields}");
            match (check(&entry, "home"), refusal) {
                (Ok(()), None) => {}
                (Err(error), Some(text)) if error.0.contains(text) => {}
                (result, _) => panic!("{fields}: {result:?}"),
            }
        }
    }
}
