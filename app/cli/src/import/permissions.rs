//! Adapts the source's ACL items to the destination: translates legacy tokens, and limits
//! permissions to the imported datacenter. Pure.

use std::collections::{BTreeMap, BTreeSet};

use causeway_proto::access::{
    GLOBAL_MANAGEMENT, GLOBAL_MANAGEMENT_ID, GLOBAL_READ_ONLY_ID, Ruleset,
};
use serde_json::{Value, json};

use super::item::{Item, Items, Kind, list, without_unset};
use super::read::GRANTS;
use crate::acl::translate::legacy_rules;
use crate::client::text;

/// The datacenters in which imported permissions are valid.
pub(super) struct Scope<'a> {
    /// The name of the imported datacenter at the source.
    pub(super) source: &'a str,
    /// Its name at the destination.
    pub(super) destination: &'a str,
    /// `None`: permissions are copied without a limit.
    pub(super) valid: Option<Vec<String>>,
    /// Whether the destination has the built-in read-only policy, which Consul 1.8 lacks.
    pub(super) has_read_only: bool,
}

/// The results of [`adapt`] that the operator has to see.
#[derive(Default)]
pub(super) struct Remarks {
    pub(super) notes: Vec<String>,
    /// Tokens that cannot be copied, with the reasons, by key.
    pub(super) refused_tokens: BTreeMap<String, String>,
}

impl Scope<'_> {
    /// The datacenters in which a grant for `named` (empty: all) is valid at the destination.
    /// `None`: nowhere.
    fn narrow(&self, named: &[Value]) -> Option<Vec<String>> {
        let renamed = |name: &str| {
            if name.eq_ignore_ascii_case(self.source) {
                self.destination.to_owned()
            } else {
                name.to_lowercase()
            }
        };
        let mut named: Vec<String> = named
            .iter()
            .filter_map(Value::as_str)
            .map(renamed)
            .collect();
        let Some(valid) = &self.valid else {
            return Some(named);
        };
        if named.is_empty() {
            return Some(valid.clone());
        }

        named.retain(|name| valid.contains(name));
        if named.is_empty() { None } else { Some(named) }
    }

    /// Narrows the field `Datacenters`, and returns whether the grant is still valid somewhere.
    fn limit(&self, grant: &mut Value) -> bool {
        let Some(datacenters) = self.narrow(list(&grant["Datacenters"])) else {
            return false;
        };
        grant["Datacenters"] = datacenters.into();
        true
    }

    /// The policy that replaces a link to a built-in policy, which is valid in every datacenter.
    fn substitute(&self, link: &Value) -> Option<Item> {
        let (name, rules) = match link["ID"].as_str()? {
            GLOBAL_MANAGEMENT_ID if self.valid.is_some() => {
                ("global-management", GLOBAL_MANAGEMENT.to_owned())
            }
            GLOBAL_READ_ONLY_ID if self.valid.is_some() || !self.has_read_only => (
                "global-read-only",
                GLOBAL_MANAGEMENT.replace("write", "read"),
            ),
            _ => return None,
        };
        Some(policy(
            format!("{}-{name}", self.destination),
            &format!("Replaces {name} in imported tokens"),
            &rules,
        ))
    }

    /// Limits the identities and templated policies of a token or role.
    fn limit_identities(&self, body: &mut Value) {
        // A local token is valid in one datacenter anyway, and its identities must not name any.
        if body["Local"] != true {
            for field in ["ServiceIdentities", "TemplatedPolicies"] {
                if let Some(grants) = body.get_mut(field).and_then(Value::as_array_mut) {
                    grants.retain_mut(|grant| self.limit(grant));
                }
            }
        }

        if let Some(nodes) = body.get_mut("NodeIdentities").and_then(Value::as_array_mut) {
            nodes.retain_mut(|node| {
                let datacenter = self
                    .narrow(&[node["Datacenter"].clone()])
                    .and_then(|mut all| all.pop());
                datacenter
                    .map(|name| node["Datacenter"] = name.into())
                    .is_some()
            });
        }
    }
}

fn policy(name: String, description: &str, rules: &str) -> Item {
    let body = json!({"Name": name, "Description": description, "Rules": rules});
    Item::new(name, String::new(), body)
}

/// Adapts all ACL items of the source.
pub(super) fn adapt(all: &mut BTreeMap<Kind, Items>, scope: &Scope<'_>) -> Remarks {
    let mut remarks = Remarks::default();
    let mut policies = all.remove(&Kind::Policy).unwrap_or_default();

    for kind in [Kind::Role, Kind::Token] {
        for (key, item) in all.entry(kind).or_default() {
            if let Err(reason) = replace_links(item, &mut policies, scope) {
                remarks.refused_tokens.insert(key.clone(), reason);
            }
        }
    }

    let mut left_out = BTreeSet::new();
    policies.retain(|key, policy| {
        let is_valid = scope.limit(&mut policy.body);
        policy.body = without_unset(&policy.body);
        if !is_valid {
            remarks.notes.push(format!(
                "policies: {}: left out, since it is valid only in other datacenters",
                policy.name
            ));
            left_out.insert(key.clone());
        } else if let Some(flaw) = Ruleset::flaw(&text(&policy.body, "Rules")) {
            remarks.notes.push(format!(
                "policies: {}: it has a rule without effect: {flaw}",
                policy.name
            ));
        }
        is_valid
    });
    all.insert(Kind::Policy, policies);

    for kind in [Kind::Role, Kind::Token] {
        for item in all.entry(kind).or_default().values_mut() {
            if let Some(links) = item.body.get_mut("Policies").and_then(Value::as_array_mut) {
                links.retain(|link| !left_out.contains(&Kind::Policy.key(&text(link, "Name"))));
                links.sort_by_key(Value::to_string);
            }
            scope.limit_identities(&mut item.body);
            item.body = without_unset(&item.body);
        }
    }

    // The identities that a login grants cannot be limited to datacenters, but its token can.
    for method in all.entry(Kind::AuthMethod).or_default().values_mut() {
        if scope.valid.is_some() && method.body["TokenLocality"] == "global" {
            method.body["TokenLocality"] = "local".into();
            remarks.notes.push(format!(
                "auth methods: {}: its logins create local tokens instead of global ones",
                method.name
            ));
        }
    }
    remarks
}

/// Translates the rules of a legacy token, or returns the reason why the token cannot be copied.
pub(crate) fn translate_legacy(rules: &str) -> Result<String, String> {
    legacy_rules(rules).map_err(|error| {
        format!(
            "the rules of this legacy token cannot be translated: {error}. Give it policies with \
             `consul acl token update -upgrade-legacy`"
        )
    })
}

/// Replaces the rules of a legacy token, and links to built-in policies, with links to policies
/// that are added to `policies`. Returns the reason if a legacy token cannot be copied.
fn replace_links(item: &mut Item, policies: &mut Items, scope: &Scope<'_>) -> Result<(), String> {
    let mut link_to = |policy: Item| {
        let link = json!({"Name": policy.name});
        policies
            .entry(Kind::Policy.key(&policy.name))
            .or_insert(policy);
        link
    };
    let replaced = |link: &Value| {
        scope
            .substitute(link)
            .map_or_else(|| link.clone(), &mut link_to)
    };
    let mut links: Vec<Value> = list(&item.body["Policies"]).iter().map(replaced).collect();

    let rules = item
        .body
        .as_object_mut()
        .and_then(|fields| fields.remove("Rules"));
    if let Some(rules) = rules.as_ref().and_then(Value::as_str) {
        let rules = translate_legacy(rules)?;
        links.push(link_to(policy(
            format!("legacy-{}", item.id),
            "Rules of an imported legacy token",
            &rules,
        )));
    }
    item.body["Policies"] = links.into();
    Ok(())
}

/// The destination's anonymous token with the grants of the source's added. Every installation has
/// this token under the same accessor ID, and other clients depend on what it grants, so nothing is
/// ever taken from it.
pub(super) fn merged_anonymous(source: &Item, destination: &Item) -> Item {
    let mut body = destination.body.clone();
    for field in GRANTS {
        let mut grants = list(&body[field]).to_vec();
        let added: Vec<Value> = list(&source.body[field])
            .iter()
            .filter(|grant| !grants.contains(grant))
            .cloned()
            .collect();
        if !added.is_empty() {
            grants.extend(added);
            body[field] = grants.into();
        }
    }
    Item {
        body,
        ..source.clone()
    }
}

/// Describes the grants of a token in one line.
pub(super) fn grants(token: &Item) -> String {
    let all = GRANTS
        .iter()
        .filter(|field| !list(&token.body[**field]).is_empty());
    let all: Vec<String> = all
        .map(|field| format!("{field} {}", token.body[*field]))
        .collect();
    if all.is_empty() {
        "nothing".to_owned()
    } else {
        all.join(", ")
    }
}

#[cfg(test)]
mod tests {
    use super::super::item::by_name;
    use super::*;

    fn items(kind: Kind, bodies: Value) -> (Kind, Items) {
        let item = |body: &Value| Item::new(text(body, "Name"), text(body, "Name"), body.clone());
        (
            kind,
            by_name(kind, list(&bodies).iter().map(item).collect()),
        )
    }

    #[test]
    fn every_kind_of_grant_stays_in_the_imported_datacenter() {
        let token = json!({
            "Name": "t",
            "Policies": [{"ID": GLOBAL_MANAGEMENT_ID}, {"Name": "far"}, {"Name": "both"}],
            "ServiceIdentities": [{"ServiceName": "web"}, {"ServiceName": "db", "Datacenters": ["dc2"]}],
            "NodeIdentities": [{"NodeName": "a", "Datacenter": "old"}, {"NodeName": "b", "Datacenter": "dc2"}],
            "TemplatedPolicies": [{"TemplateName": "builtin/dns"}],
            "Rules": "key \"app/\" { policy = \"read\" }",
        });
        let local =
            json!({"Name": "l", "Local": true, "ServiceIdentities": [{"ServiceName": "web"}]});
        let policies = json!([{"Name": "far", "Datacenters": ["dc2"]}, {"Name": "both", "Datacenters": ["dc2", "old"]}]);
        let mut all = BTreeMap::from([
            items(Kind::Policy, policies),
            items(Kind::Token, json!([token, local])),
            items(
                Kind::AuthMethod,
                json!([{"Name": "ci", "TokenLocality": "global"}]),
            ),
        ]);

        let valid = Some(vec!["dc3".to_owned()]);
        let remarks = adapt(
            &mut all,
            &Scope {
                source: "old",
                destination: "dc3",
                valid,
                has_read_only: true,
            },
        );

        let expected = json!({
            "Name": "t",
            "Policies": [{"Name": "both"}, {"Name": "dc3-global-management"}, {"Name": "legacy-t"}],
            "ServiceIdentities": [{"ServiceName": "web", "Datacenters": ["dc3"]}],
            "NodeIdentities": [{"NodeName": "a", "Datacenter": "dc3"}],
            "TemplatedPolicies": [{"TemplateName": "builtin/dns", "Datacenters": ["dc3"]}],
        });
        assert_eq!(
            (&all[&Kind::Token]["t"].body, &all[&Kind::Token]["l"].body),
            (&expected, &local)
        );
        assert_eq!(all[&Kind::Policy].len(), 3);
        assert!(
            all[&Kind::Policy]
                .values()
                .all(|policy| policy.body["Datacenters"] == json!(["dc3"]))
        );
        assert_eq!(
            all[&Kind::Policy]["legacy-t"].body["Rules"],
            "key_prefix \"app/\" { policy = \"read\" }"
        );
        assert_eq!(all[&Kind::AuthMethod]["ci"].body["TokenLocality"], "local");
        assert_eq!(remarks.notes.len(), 2);
    }
}
