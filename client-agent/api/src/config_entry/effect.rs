//! Refuses a `service-resolver` of which a part could never take effect.
//!
//! Only new writes are checked. Earlier releases stored such entries, and those still load, replicate
//! and can be deleted.

use causeway_proto::config::Entry;
use causeway_proto::kinds;

use super::routing::{MAX_FALLBACKS, Routing};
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
        // One entry serves all datacenters, so it may list each of them. None falls back on itself.
        let mut targets = rule.listed();
        targets.retain(|to| {
            let is_other_subset = !to.service_subset.is_empty() && to.service_subset != *subset;
            !to.place().eq_ignore_ascii_case(datacenter)
                || to.leaves(&entry.name)
                || is_other_subset
        });
        let count = targets.len();
        // With `Nearest`, each datacenter follows those of the list that are nearest to it.
        if count > MAX_FALLBACKS && !rule.nearest {
            return Err(DecodeError(format!(
                "Failover[{subset:?}] lists {count} targets besides {datacenter} itself, and agents \
                 follow only the first {MAX_FALLBACKS}: shorten the list, or set Nearest = true"
            )));
        }
    }
    Ok(())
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
        for (mut fields, refusal) in [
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
