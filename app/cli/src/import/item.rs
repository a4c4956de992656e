//! Items that `import` copies, their kinds, and the forms in which they are written and compared.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use causeway_consul::moving::items::indexes_of;
use ring::digest::SHA256;
use serde_json::Value;

use crate::client::text;

/// A kind of item.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Kind {
    Policy,
    Role,
    AuthMethod,
    BindingRule,
    Token,
    Key,
    Query,
    ConfigEntry,
    ExternalNode,
}

impl Kind {
    /// All kinds, ordered so that an item comes after those that it refers to.
    pub(super) const ALL: [Self; 9] = [
        Self::Policy,
        Self::Role,
        Self::AuthMethod,
        Self::BindingRule,
        Self::Token,
        Self::Key,
        Self::Query,
        Self::ConfigEntry,
        Self::ExternalNode,
    ];

    /// The name in the output, in the plural.
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Policy => "policies",
            Self::Role => "roles",
            Self::AuthMethod => "auth methods",
            Self::BindingRule => "binding rules",
            Self::Token => "tokens",
            Self::Key => "keys",
            Self::Query => "prepared queries",
            Self::ConfigEntry => "config entries",
            Self::ExternalNode => "external services",
        }
    }

    /// Whether items of this kind exist only with ACLs enabled.
    pub(super) fn is_acl(self) -> bool {
        self <= Self::Token
    }

    /// Whether the primary datacenter manages items of this kind for the whole federation.
    pub(super) fn is_shared(self) -> bool {
        matches!(
            self,
            Self::Policy | Self::Role | Self::Token | Self::ConfigEntry
        )
    }

    /// The key of an item in [`Items`]. Servers ignore the case of most names.
    pub(super) fn key(self, name: &str) -> String {
        if matches!(self, Self::Key | Self::BindingRule) {
            name.to_owned()
        } else {
            name.to_lowercase()
        }
    }
}

/// An item to copy, such as a policy, key or query.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Item {
    /// The name, which is the same at both ends.
    pub(crate) name: String,
    /// The ID at its own end.
    pub(crate) id: String,
    /// The contents to write, without the fields that each end generates.
    pub(crate) body: Value,
    /// The digest of the contents as they were read, before they were adapted to the destination.
    pub(super) version: String,
    /// The index of its last change.
    pub(super) index: u64,
    pub(super) create_index: u64,
    /// The reason why no flag lets `import` change this item at the destination.
    pub(super) protected: Option<&'static str>,
}

impl Item {
    pub(super) fn new(name: String, id: String, body: Value) -> Self {
        Self {
            name,
            id,
            version: digest(&body),
            body,
            index: 0,
            create_index: 0,
            protected: None,
        }
    }

    /// Takes the indexes from the item's entry in a list.
    pub(super) fn listed_as(self, entry: &Value) -> Self {
        let [create_index, index] = indexes_of(entry);
        Self {
            create_index,
            index,
            ..self
        }
    }

    /// Whether the primary datacenter manages this item.
    pub(super) fn is_shared(&self, kind: Kind) -> bool {
        kind.is_shared() && self.body["Local"] != true
    }

    /// Whether both have the same contents, apart from empty fields, which one end may omit and the
    /// other show.
    pub(super) fn equals(&self, other: &Self) -> bool {
        self.body == other.body || without_empty(&self.body, &[]) == without_empty(&other.body, &[])
    }

    /// The keys of the items that this ACL item refers to by name.
    pub(super) fn references(&self) -> Vec<(Kind, String)> {
        let links = |field: &str, kind: Kind| -> Vec<_> {
            list(&self.body[field])
                .iter()
                .map(|link| (kind, text(link, "Name")))
                .collect()
        };
        let mut all = [links("Policies", Kind::Policy), links("Roles", Kind::Role)].concat();
        all.push((Kind::AuthMethod, text(&self.body, "AuthMethod")));
        match self.body["BindType"].as_str() {
            Some("role") => all.push((Kind::Role, text(&self.body, "BindName"))),
            Some("policy") => all.push((Kind::Policy, text(&self.body, "BindName"))),
            _ => {}
        }

        all.into_iter()
            .filter(|(_, name)| !name.is_empty())
            .map(|(kind, name)| (kind, kind.key(&name)))
            .collect()
    }
}

/// The items of one kind at one end, by [`Kind::key`].
pub(crate) type Items = BTreeMap<String, Item>;

/// Indexes items by name. Binding rules and unnamed queries may share a name, and are then numbered
/// in the order of their contents.
pub(super) fn by_name(kind: Kind, mut all: Vec<Item>) -> Items {
    all.sort_by(|a, b| a.version.cmp(&b.version));

    let mut items = Items::new();
    for item in all {
        let name = kind.key(&item.name);
        let mut key = name.clone();
        let mut number = 1;
        while items.contains_key(&key) {
            number += 1;
            key = format!("{name} #{number}");
        }
        items.insert(key, item);
    }
    items
}

/// A digest of 128 bits, as text. The order of fields does not affect it.
pub(super) fn digest(value: &Value) -> String {
    let mut sorted = value.clone();
    sorted.sort_all_objects();
    URL_SAFE_NO_PAD
        .encode(&ring::digest::digest(&SHA256, sorted.to_string().as_bytes()).as_ref()[..16])
}

/// The elements of an array; none for `null`.
pub(crate) fn list(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

/// Fields whose contents users define, so that an empty value in them has a meaning.
const USER_DEFINED: &[&str] = &["Meta", "NodeMeta", "ServiceMeta", "Config", "Header"];

/// Removes fields that are `null`, `false`, 0 or empty, except below the fields named in
/// `verbatim`.
fn without_empty(value: &Value, verbatim: &[&str]) -> Value {
    let is_set = |value: &Value| match value {
        Value::Null => false,
        Value::Bool(set) => *set,
        Value::Number(number) => number.as_f64() != Some(0.0),
        Value::String(text) => !text.is_empty(),
        Value::Array(list) => !list.is_empty(),
        Value::Object(fields) => !fields.is_empty(),
    };
    let field = |(name, value): (&String, &Value)| {
        let value = match value {
            _ if verbatim.contains(&name.as_str()) => value.clone(),
            // A subset without conditions still has a name.
            Value::Object(subsets) if name == "Subsets" => subsets
                .iter()
                .map(|(name, subset)| (name.clone(), without_empty(subset, verbatim)))
                .collect(),
            _ => without_empty(value, verbatim),
        };
        is_set(&value).then(|| (name.clone(), value))
    };
    match value {
        Value::Object(fields) => Value::Object(fields.iter().filter_map(field).collect()),
        Value::Array(list) => list
            .iter()
            .map(|value| without_empty(value, verbatim))
            .collect(),
        other => other.clone(),
    }
}

/// Removes the unset fields of the API, which the other end's release may not know.
pub(super) fn without_unset(value: &Value) -> Value {
    without_empty(value, USER_DEFINED)
}

/// Selects those of the named fields that are set.
pub(super) fn pick(value: &Value, names: &[&str]) -> Value {
    without_unset(&Value::Object(
        names
            .iter()
            .map(|name| ((*name).to_owned(), value[*name].clone()))
            .collect(),
    ))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn item(body: Value) -> Item {
        Item::new("a".to_owned(), "id".to_owned(), body)
    }

    #[test]
    fn items_of_one_name_get_the_same_keys_in_any_order() {
        let one = item(json!(1));
        let other = item(json!(2));
        let items = by_name(
            Kind::BindingRule,
            vec![one.clone(), other.clone(), one.clone()],
        );
        assert_eq!(items.len(), 3);
        assert_eq!(
            items,
            by_name(Kind::BindingRule, vec![other, one.clone(), one])
        );
    }

    #[test]
    fn a_subset_without_a_filter_is_kept() {
        let entry = without_unset(&json!({"Subsets": {"all": {"Filter": ""}}}));
        assert_eq!(entry, json!({"Subsets": {"all": {}}}));
        assert!(!item(entry).equals(&item(json!({}))));
    }

    #[test]
    fn empty_values_of_users_are_written_but_are_no_difference() {
        let read = json!({"Port": 0, "Meta": {"a": ""}, "Config": {"retries": 0, "tls": false}, "Other": 1});
        let picked = pick(&read, &["Port", "Meta", "Config", "Missing"]);
        assert_eq!(
            picked,
            json!({"Meta": {"a": ""}, "Config": {"retries": 0, "tls": false}})
        );
        assert!(item(picked).equals(&item(json!({}))));
        assert_eq!(
            digest(&json!({"A": 1, "B": 2})),
            digest(&json!({"B": 2, "A": 1}))
        );
    }
}
