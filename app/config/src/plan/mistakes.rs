//! Finds the [mistakes](Mistake) in the values of definitions and in lists of names.

use std::collections::BTreeMap;

use causeway_api::definition::{CheckDefinition, ServiceDefinition};
use causeway_api::values;
use causeway_proto::name;

use super::reader::{Reader, for_each_object};
use crate::options::{ConfigError, Mistake, Settings, table as t};

/// The first definition with an ID, and its file.
struct First<'a, T> {
    origin: &'a str,
    definition: T,
}

/// Inspects the services and checks of one set of files, in the order of reading.
#[derive(Default)]
pub(super) struct Inspection<'a> {
    services: BTreeMap<String, First<'a, ServiceDefinition>>,
    checks: BTreeMap<String, First<'a, CheckDefinition>>,
    pub(super) mistakes: Vec<Mistake>,
}

impl<'a> Inspection<'a> {
    pub(super) fn service(
        &mut self,
        origin: &'a str,
        reader: &Reader<'_>,
        service: &ServiceDefinition,
    ) -> Result<(), ConfigError> {
        let mut service = service.clone();
        service.complete();
        let id = service.id.clone();
        let error = |error| ConfigError::new(origin, format!("service {id:?}: {error}"));

        let location = values::location(&service.address, service.port, &service.tagged_addresses);
        if let Err(fault) = location {
            self.mistakes.push(Mistake {
                error: error(fault),
                withheld: vec![id.clone()],
            });
        }
        // Despite these, the service is checked and its answers are right.
        let mut others = vec![values::service_meta(&service.meta)];
        for key in ["check", "checks"] {
            others.extend(reader.blocks(key, |check| Ok(values::one_kind(check)))?);
        }
        let others = others.into_iter().filter_map(Result::err);
        self.mistakes
            .extend(others.map(|fault| error(fault).into()));
        for key in ["check", "checks"] {
            let found = reader.blocks(key, |check| contradiction(check, Some(&id)))?;
            self.mistakes.extend(found.into_iter().flatten());
        }

        if let Some(first) = self.services.get(&id) {
            let withheld = if first.definition == service {
                Vec::new()
            } else {
                vec![id.clone()]
            };
            self.mistakes.push(Mistake {
                error: repeated("service", &id, origin, first.origin),
                withheld,
            });
            return Ok(());
        }
        for check in &service.checks {
            self.claim_id(origin, check.clone());
        }
        let definition = service;
        self.services.insert(id, First { origin, definition });
        Ok(())
    }

    /// Inspects a check outside of a service.
    pub(super) fn check(&mut self, origin: &'a str, reader: &Reader<'_>, check: &CheckDefinition) {
        let mut check = check.clone();
        if check.id.is_empty() {
            check.id.clone_from(&check.name);
        }
        if let Err(error) = values::one_kind(reader) {
            let text = format!("check {:?}: {error}", check.id);
            self.mistakes.push(ConfigError::new(origin, text).into());
        }
        // The check has been read, so its keys have the right types.
        self.mistakes
            .extend(contradiction(reader, None).unwrap_or_default());
        self.claim_id(origin, check);
    }

    fn claim_id(&mut self, origin: &'a str, definition: CheckDefinition) {
        if let Err(error) = values::check_id(&definition.id) {
            self.mistakes
                .push(ConfigError::new(origin, error.to_string()).into());
        }
        let Some(first) = self.checks.get(&definition.id) else {
            let id = definition.id.clone();
            self.checks.insert(id, First { origin, definition });
            return;
        };
        // A conflict between checks of the node withholds nothing, since that would be everything.
        let owners = [&first.definition.service_id, &definition.service_id].into_iter();
        let conflicting = owners.filter(|id| !id.is_empty() && first.definition != definition);
        self.mistakes.push(Mistake {
            error: repeated("check", &definition.id, origin, first.origin),
            withheld: conflicting.cloned().collect(),
        });
    }
}

/// A key of a check that another key overrides. `service`: the ID of the service that it stands in.
fn contradiction(
    check: &Reader<'_>,
    service: Option<&str>,
) -> Result<Option<Mistake>, ConfigError> {
    let id = check.string("id")?;
    let other = check.string("check_id")?;
    if !id.is_empty() && !other.is_empty() && id != other {
        let text = format!("is {other:?}, but \"id\" is {id:?}; keep one");
        return Ok(Some(check.error("check_id", text).into()));
    }
    let owner = check.string("service_id")?;
    let Some(service) = service else {
        return Ok(None);
    };
    if owner.is_empty() || owner == service {
        return Ok(None);
    }
    let text = format!(
        "is {owner:?}, but the check stands in the service {service:?}; remove the key, or move the check"
    );
    Ok(Some(check.error("service_id", text).into()))
}

fn repeated(what: &str, id: &str, origin: &str, first: &str) -> ConfigError {
    let other = if first == origin { "this file" } else { first };
    let text = format!(
        "a {what} has the ID {id:?}, as another in {other} does, so one would replace the other; \
         give each its own \"id\""
    );
    ConfigError::new(origin, text)
}

/// Records the names in lists that nothing can have, and warns of odd ones that something could.
pub(super) fn names(s: &Settings, found: &mut Settings) -> Result<(), ConfigError> {
    for text in s.list(&t::FEDERATION_ROUTED) {
        if let Err(error) = name::datacenter(&text) {
            let text = format!("must list datacenters, as [\"dc1\", \"dc2\"] does: {error}");
            found.tolerate(s.error(&t::FEDERATION_ROUTED, text));
        }
    }
    for (def, key) in [
        (&t::EXPORTS, "services"),
        (&t::EXPORTS, "from_nodes"),
        (&t::IMPORTS, "services"),
    ] {
        for (value, origin) in s.raw(def) {
            for_each_object(value, origin, def.key, &mut |object| {
                let reader = Reader::new(origin, def.key, object);
                for text in reader.list(key)? {
                    pattern(&reader, key, &text, found);
                }
                Ok(())
            })?;
        }
    }
    Ok(())
}

/// A malformed pattern matches nothing, so it grants nothing and need not stop a start.
fn pattern(reader: &Reader<'_>, key: &str, text: &str, found: &mut Settings) {
    if text.contains(',') || text.trim() != text {
        let names = Vec::from_iter(text.split(',').map(str::trim));
        found.tolerate(reader.error(key, format!("holds {text:?}; write {names:?}")));
    } else if text.contains(' ') || text.contains(".service.") || text.contains(".node.") {
        let advice = "which matches only that exact name; list each name alone, without a domain";
        let warning = reader.error(key, format!("holds {text:?}, {advice}"));
        found.warn(warning.to_string());
    }
}

#[cfg(test)]
mod tests {
    use crate::options::Settings;
    use crate::plan::{Plan, plan};

    /// The plan of a server with these files, which are named `0.hcl`, `1.hcl` and so on.
    fn planned(files: &[&str]) -> Result<Plan, String> {
        let mut settings = Settings::default();
        let base = r#"data_dir = "/d" bind_addr = "127.0.0.1" server = true"#;
        settings.read_text("base.hcl", base, true).unwrap();
        for (number, text) in files.iter().enumerate() {
            let origin = format!("{number}.hcl");
            settings.read_text(&origin, text, true).unwrap();
        }
        plan(&settings).map_err(|error| error.to_string())
    }

    #[test]
    fn a_start_goes_on_and_withholds_only_services_whose_answers_could_be_wrong() {
        let db = r#"service { name = "db" check { id = "alive" ttl = "9s" } }"#;
        let web = &db.replace("db", "web");
        let table: &[(&[&str], &str, &[&str])] = &[
            (
                &[db, web],
                r#"1.hcl: a check has the ID "alive", as another in 0.hcl"#,
                &["db", "web"],
            ),
            (&[db, db], r#"a service has the ID "db""#, &[]),
            (
                &[&db.replace("alive", "serfHealth")],
                "machine is dead",
                &[],
            ),
            (
                &[&db.replace("ttl", "check_id = \"b\" ttl")],
                "keep one",
                &[],
            ),
            (
                &[&db.replace("ttl", "service_id = \"b\" ttl")],
                "move the check",
                &[],
            ),
            (
                &[r#"services = [{ name = "a" port = 1 }, { name = "a" port = 2 }]"#],
                r#"a service has the ID "a", as another in this file"#,
                &["a"],
            ),
            (
                &[db, r#"check { name = "alive" ttl = "9s" }"#],
                r#"ID "alive""#,
                &["db"],
            ),
            (
                &[r#"checks = [{ name = "a" ttl = "1s" }, { name = "a" ttl = "2s" }]"#],
                r#"ID "a""#,
                &[],
            ),
            (
                &[r#"service { name = "a" address = "10.1.0.11:80" }"#],
                r#"service "a": Address is "10.1.0.11:80""#,
                &["a"],
            ),
            (
                &[
                    r#"service { name = "a" check { http = "http://a/" tcp = "a:1" interval = "9s" } }"#,
                ],
                "both HTTP and TCP",
                &[],
            ),
            (
                &[r#"check { name = "a" udp = "a:1" tcp = "a:1" interval = "9s" }"#],
                "both TCP and UDP",
                &[],
            ),
            (
                &[r#"service { name = "a" meta = { causeway-one-off = "dc1" } }"#],
                "causeway-one-off",
                &[],
            ),
            (
                &[
                    r#"config_entries { bootstrap = [{ kind = "service-resolver" name = "a" meta = { causeway-min-healty = "2" } }] }"#,
                ],
                "causeway-min-healty",
                &[],
            ),
            (
                &[r#"exports { to = "*" services = ["web,db"] }"#],
                r#""exports.services" holds "web,db"; write ["web", "db"]"#,
                &[],
            ),
            (
                &[r#"imports { from = "*" services = ["web "] }"#],
                r#"write ["web"]"#,
                &[],
            ),
            (
                &[r#"federation { routed_datacenters = ["hub,dr"] }"#],
                "hub,dr",
                &[],
            ),
        ];
        for (files, expected, withheld) in table {
            let settings = planned(files).unwrap().settings;
            let error = settings.refuse_mistakes().expect_err(expected).to_string();
            assert!(error.contains(expected), "{error}");
            let found = settings.mistakes().iter().flat_map(|it| &it.withheld);
            assert_eq!(Vec::from_iter(found), *withheld, "{error}");
        }
    }

    #[test]
    fn a_mistake_that_concerns_security_stops_a_start() {
        for (file, expected) in [
            ("verify_outgoing = true", r#""verify_outgoing" needs"#),
            (
                "tls { defaults { verify_server_hostname = true } }",
                r#""tls.defaults.verify_server_hostname" needs"#,
            ),
            (r#"acl { default_policy = "deny" }"#, r#""acl.enabled""#),
            (r#"acl_default_policy = "deny""#, r#""acl.enabled""#),
            (r#"exports { to = "*" kv = [""] }"#, r#""exports.kv" holds"#),
        ] {
            let error = planned(&[file]).err().expect(file);
            assert!(error.contains(expected), "{error}");
        }
    }

    #[test]
    fn deliberate_settings_are_no_mistakes() {
        for file in [
            r#"acl { enabled = false default_policy = "deny" }"#,
            r#"acl_datacenter = "dc1" acl_default_policy = "deny""#,
            "tls { defaults { verify_outgoing = true } internal_rpc { verify_outgoing = false } }",
            r#"exports { to = "later" services = ["api-*", "*"] kv = ["*"] }"#,
            r#"services = [{ name = "a" check { ttl = "9s" } }, { name = "a" id = "b" check { ttl = "9s" } }]"#,
        ] {
            let settings = planned(&[file]).unwrap().settings;
            assert_eq!(settings.refuse_mistakes(), Ok(()), "{file}");
        }

        let odd = planned(&[r#"exports { to = "*" services = ["web.service.consul"] }"#]);
        let mut settings = odd.unwrap().settings;
        assert!(settings.warnings().concat().contains("without a domain"));
        // Units name a file and its directory.
        for _ in 0..2 {
            let text = r#"service { name = "a" }"#;
            settings.read_text("a.hcl", text, true).unwrap();
        }
        assert_eq!(plan(&settings).unwrap().settings.refuse_mistakes(), Ok(()));
    }
}
