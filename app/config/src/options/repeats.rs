//! Finds the values that one file sets twice, so that one of them is lost. Repeatable blocks and
//! lists add up, and a later file may override an earlier one.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use causeway_util::document::{RepeatedKey, is_lost};
use serde_json::{Map, Value};

use super::def::{Def, Kind, Support};
use super::error::{ConfigError, Mistake};
use super::table;

/// The blocks whose keys users choose, and in which case matters.
const FREE_FORM: [&str; 3] = ["meta", "header", "taggedaddresses"];
/// The blocks of which a service has one.
const SINGLE: [&str; 2] = ["weights", "locality"];

/// The spelling that all spellings of a key share.
fn plain(key: &str) -> String {
    key.replace('_', "").to_ascii_lowercase()
}

fn below(path: &[String], step: impl ToString) -> Vec<String> {
    [path, &[step.to_string()]].concat()
}

/// The repeated keys that a parser cannot see: those with two spellings, or in two blocks.
#[derive(Default)]
pub(super) struct Repeats<'a> {
    /// The values of the options, and of the entries of their maps.
    seen: BTreeMap<Vec<String>, &'a Value>,
    pub(super) found: Vec<RepeatedKey>,
}

impl<'a> Repeats<'a> {
    /// Looks at a value of an option. `key` is its dotted path as the file spells it.
    pub(super) fn option(&mut self, def: &Def, key: &str, value: &'a Value) {
        let path = |key: &str| Vec::from_iter(key.split('.').map(str::to_owned));
        match def.kind {
            _ if matches!(def.support, Support::NoEffect | Support::Unsupported) => {}
            Kind::List => {}
            // The decoder of config entries knows their blocks.
            Kind::Raw if def.key == table::CONFIG_ENTRIES.key => {}
            Kind::Raw => self.block(&path(key), value),
            Kind::Map => {
                for (name, value) in objects(value).flatten() {
                    self.set(below(&path(def.key), name), value);
                }
            }
            Kind::Text | Kind::Flag | Kind::Number | Kind::Duration => {
                self.set(path(def.key), value);
            }
        }
    }

    fn set(&mut self, path: Vec<String>, value: &'a Value) {
        match self.seen.entry(path) {
            _ if value.is_null() => {}
            Entry::Vacant(slot) => drop(slot.insert(value)),
            Entry::Occupied(mut slot) => {
                if is_lost(slot.insert(value), value) {
                    self.found.push(RepeatedKey::at(slot.key().clone()));
                }
            }
        }
    }

    /// Looks at a block, or at a list of them.
    fn block(&mut self, path: &[String], value: &'a Value) {
        for (position, item) in value.as_array().into_iter().flatten().enumerate() {
            self.block(&below(path, position), item);
        }
        let mut spellings = BTreeMap::new();
        for (key, value) in value.as_object().into_iter().flatten() {
            let name = plain(key);
            let path = below(path, key);
            let earlier = spellings.insert(name.clone(), value);
            let is_single = SINGLE.contains(&name.as_str());
            if earlier.is_some_and(|earlier| earlier != value) || (is_single && differ(value)) {
                self.found.push(RepeatedKey::at(path));
            } else if FREE_FORM.contains(&name.as_str()) {
                self.map(&path, value);
            } else {
                self.block(&path, value);
            }
        }
    }

    /// Looks at a free-form block, or at a list of them that add up.
    fn map(&mut self, path: &[String], value: &'a Value) {
        let mut entries = BTreeMap::new();
        for (name, value) in objects(value).flatten() {
            let path = below(path, name);
            let earlier = entries.insert(name, value);
            if earlier.is_some_and(|earlier| earlier != value) || differ(value) {
                self.found.push(RepeatedKey::at(path));
            } else {
                self.block(&path, value);
            }
        }
    }
}

/// An object, or those of a list.
fn objects(value: &Value) -> impl Iterator<Item = &Map<String, Value>> {
    let items = value
        .as_array()
        .map_or(std::slice::from_ref(value), |list| list);
    items.iter().filter_map(Value::as_object)
}

/// Whether a block is written several times, with different contents.
fn differ(value: &Value) -> bool {
    let first = objects(value).next();
    objects(value).any(|other| Some(other) != first)
}

/// Whether the lost value of a key may be one that keeps strangers out.
fn concerns_security(path: &[String]) -> bool {
    let path = plain(&path.join("."));
    let block = path.split('.').next().unwrap_or_default();
    let switches = [
        "acl",
        "acl.enabled",
        "acl.defaultpolicy",
        "acldefaultpolicy",
    ];
    switches.contains(&path.as_str())
        || ["encrypt", "exports", "imports", "tls"].contains(&block)
        || block.starts_with("verify")
}

/// The ID of the service that has lost a check to a repeated key.
fn unchecked_service(file: &Value, path: &[String]) -> Option<String> {
    let (key, within) = path.split_last()?;
    if !plain(within.first()?).starts_with("service") || !plain(key).starts_with("check") {
        return None;
    }
    let service = file
        .pointer(&format!("/{}", within.join("/")))?
        .as_object()?;
    ["id", "name"].into_iter().find_map(|field| {
        let (_, value) = service.iter().find(|(key, _)| plain(key) == field)?;
        Some(value.as_str()?.to_owned()).filter(|text| !text.is_empty())
    })
}

/// The mistake that a repeated key of a file is, or the error if no agent may start with it.
pub(super) fn mistake(
    origin: &str,
    file: &Value,
    key: &RepeatedKey,
) -> Result<Mistake, ConfigError> {
    let block = key.path.last().map(|key| plain(key)).unwrap_or_default();
    let advice = match block.as_str() {
        "service" | "services" | "check" | "checks" | "exports" | "imports" | "watches" => {
            ", and write several blocks in it as a list [ ... ]"
        }
        _ => "",
    };
    let error = ConfigError::new(origin, format!("{key}{advice}"));
    if concerns_security(&key.path) {
        return Err(error);
    }
    let mut withheld = Vec::from_iter(unchecked_service(file, &key.path));
    if key.path.len() == 1 && block.starts_with("check") {
        let fields = key.lost.iter().flat_map(objects).flatten();
        let owners = fields.filter(|(key, _)| plain(key) == "serviceid");
        withheld.extend(owners.filter_map(|(_, id)| Some(id.as_str()?.to_owned())));
    }
    Ok(Mistake { error, withheld })
}

#[cfg(test)]
mod tests {
    use crate::options::{Settings, table};

    use super::*;

    fn read(texts: &[&str]) -> Result<Settings, ConfigError> {
        let mut settings = Settings::default();
        for text in texts {
            settings.read_text("x", text, !text.starts_with('{'))?;
        }
        Ok(settings)
    }

    #[test]
    fn a_start_goes_on_with_the_last_value_unless_security_is_concerned() {
        let settings = read(&[r#"{"service": {"name": "a"}, "service": {"name": "b"}}"#]).unwrap();
        let (service, _) = settings.raw(&table::SERVICE).next().unwrap();
        assert_eq!(service["name"], "b");
        assert_eq!(
            settings.refuse_mistakes().unwrap_err().to_string(),
            "x: key \"service\" is set twice with different values; keep one, and write several \
             blocks in it as a list [ ... ]"
        );
        for text in [
            r#"{"acl": {"enabled": true}, "acl": {"token_ttl": "1s"}}"#,
            "acl { enabled = true } ACL { Enabled = false }",
            "verify_outgoing = true verify_outgoing = false",
            r#"exports { to = "a" To = "*" }"#,
        ] {
            assert!(read(&[text]).unwrap_err().what.contains("twice"), "{text}");
        }
    }

    #[test]
    fn a_service_that_has_lost_a_check_is_withheld() {
        for (text, withheld) in [
            (
                r#"{"services": [{"name": "a"}, {"name": "b", "check": {"ttl": "1s"}, "check": {}}]}"#,
                "b",
            ),
            (
                r#"Service { ID = "a1" name = "a" check { ttl = "1s" } Check { ttl = "2s" } }"#,
                "a1",
            ),
            (
                r#"{"check": {"service_id": "db"}, "check": {"service_id": "web"}}"#,
                "db",
            ),
            (r#"service { name = "a" port = 1 port = 2 }"#, ""),
        ] {
            assert_eq!(
                read(&[text]).unwrap().mistakes()[0].withheld.concat(),
                withheld
            );
        }
    }

    #[test]
    fn overrides_repeatable_blocks_and_free_form_keys_are_no_mistakes() {
        let file = r#"encrypt = "" encrypt = "key" datacenter = "a" datacenter = "a" retry_join = ["a"] retry_join = ["b"]
            ports { dns = 53 } ports { http = 80 } node_meta { rack = "1" Rack = "2" }
            service { name = "a" meta { a_b = "1" ab = "2" } check { ttl = "1s" } check { ttl = "2s" }
                tagged_addresses { lan { port = 1 } } tagged_addresses { wan { port = 2 } } }
            service { name = "b" check { header { A = ["1", "2"] a = ["3"] } } }"#;
        let later = r#"datacenter = "b" ports { dns = 54 } node_meta { rack = "3" }"#;
        assert_eq!(read(&[file, later]).unwrap().mistakes(), []);
    }
}
