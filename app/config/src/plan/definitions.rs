//! Parses services and checks in configuration files, as Consul spells them: `service`, `services`,
//! `check`, `checks`.

use std::collections::{BTreeMap, HashSet};
use std::time::Duration;

use causeway_api::definition::fields::{self, DefinitionFields};
use causeway_api::definition::{
    CheckDefinition, CheckKind, Locality, ServiceAddress, ServiceDefinition, ServicePort, Status,
    Weights,
};
use causeway_api::{service_ports, values};
use causeway_proto::config::Entry;
use causeway_proto::kinds::WITHOUT_EFFECT;
use serde_json::Value;

use super::mistakes::Inspection;
use super::reader::{Reader, for_each_object, is_same_key};
use crate::options::{ConfigError, Def, Kind, Mistake, Settings, table};

/// Services and separate checks, in the order of reading.
#[derive(Debug, Default, Clone, PartialEq)]
pub struct Definitions {
    /// `service` and `services`.
    pub services: Vec<ServiceDefinition>,
    /// `check` and `checks` outside of services.
    pub checks: Vec<CheckDefinition>,
    /// Whether a check runs a command.
    pub scripts: bool,
    /// Warnings for keys without effect.
    pub warnings: Vec<String>,
    /// Mistakes that do not stop a start.
    pub mistakes: Vec<Mistake>,
}

/// The values of an option. A file counts once, even if it was named beside its directory.
fn once_per_file<'a>(settings: &'a Settings, option: &'a Def) -> Vec<(&'a Value, &'a str)> {
    let mut seen = HashSet::new();
    let is_new = |(value, origin): &(&Value, &str)| {
        let file = std::fs::canonicalize(origin).unwrap_or_else(|_| origin.into());
        seen.insert((file, value.to_string()))
    };
    settings.raw(option).filter(is_new).collect()
}

/// Reads all definitions.
pub fn read(settings: &Settings) -> Result<Definitions, ConfigError> {
    let mut out = Definitions::default();
    let mut inspection = Inspection::default();
    for option in [&table::SERVICE, &table::SERVICES] {
        for (v, origin) in once_per_file(settings, option) {
            for_each_object(v, origin, option.key, &mut |object| {
                let reader = Reader::new(origin, option.key, object);
                let service = reader.service()?;
                inspection.service(origin, &reader, &service)?;
                out.services.push(service);
                for key in ["check", "checks"] {
                    let unused = reader.blocks(key, |check| Ok(check.unused_options()))?;
                    out.warnings.extend(unused.concat());
                }
                for (key, reason) in WITHOUT_EFFECT_IN_SERVICES
                    .iter()
                    .filter(|(key, _)| reader.get(key).is_some())
                {
                    out.warnings.push(format!(
                        "{origin}: key \"{}.{key}\" has no effect: {reason}",
                        option.key
                    ));
                }
                Ok(())
            })?;
        }
    }

    for option in [&table::CHECK, &table::CHECKS] {
        for (v, origin) in once_per_file(settings, option) {
            for_each_object(v, origin, option.key, &mut |object| {
                let reader = Reader::new(origin, option.key, object);
                let check = reader.check(false)?;
                inspection.check(origin, &reader, &check);
                out.checks.push(check);
                out.warnings.extend(reader.unused_options());
                Ok(())
            })?;
        }
    }

    let is_script =
        |c: &CheckDefinition| matches!(c.kind, CheckKind::Script(_) | CheckKind::Docker { .. });
    out.warnings.extend(unknown_aliases(&out));
    out.warnings.dedup();
    out.mistakes.extend(inspection.mistakes);
    out.scripts = out.checks.iter().any(is_script)
        || out.services.iter().flat_map(|s| &s.checks).any(is_script);
    Ok(out)
}

/// Warnings for aliases of local services that no file defines. A request may still register those.
fn unknown_aliases(all: &Definitions) -> Vec<String> {
    let mut ids = HashSet::new();
    for service in &all.services {
        let has_id = !service.id.is_empty();
        ids.insert(if has_id { &service.id } else { &service.name });
    }
    let mut warnings = Vec::new();
    let of_services = all.services.iter().flat_map(|service| &service.checks);
    for check in all.checks.iter().chain(of_services) {
        let CheckKind::Alias { node, service } = &check.kind else {
            continue;
        };
        if node.is_empty() && !ids.contains(service) {
            warnings.push(format!(
                "\"alias_service\" is {service:?}, but no file defines a service with that ID; the \
                 check is critical until one is registered"
            ));
        }
    }
    warnings
}

/// The configured location of this node.
pub fn node_locality(settings: &Settings) -> Option<Locality> {
    let region = settings.string(&table::LOCALITY_REGION);
    let zone = settings.string(&table::LOCALITY_ZONE);
    Some(Locality { region, zone }).filter(|locality| *locality != Locality::default())
}

/// Reads the config entries in the files. Kinds without effect are stored, with a warning, so that
/// files written for Consul work. A start leaves an invalid entry out.
pub fn config_entries(
    settings: &Settings,
    datacenter: &str,
    warned: &mut Settings,
) -> Result<Vec<Entry>, ConfigError> {
    let mut out = Vec::new();
    for (v, origin) in settings.raw(&table::CONFIG_ENTRIES) {
        let key = table::CONFIG_ENTRIES.key;
        for_each_object(v, origin, key, &mut |object| {
            let fail =
                |e: &dyn std::fmt::Display| ConfigError::new(origin, format!("key {key:?}: {e}"));
            let kind = Reader::new(origin, key, object).string("kind")?;
            if WITHOUT_EFFECT.contains(&kind.as_str()) {
                warned.warn(format!(
                    "{origin}: key {key:?} has an entry of kind {kind:?}; it is kept and given \
                     back, and only service-resolver has an effect"
                ));
            }
            match causeway_api::config_entry::config_entry(&Value::Object(object.clone())) {
                Ok(entry) => {
                    if let Err(error) =
                        causeway_api::config_entry::effect::check(&entry, datacenter)
                    {
                        warned.tolerate(fail(&format!("the entry {:?}: {error}", entry.name)));
                    }
                    out.push(entry);
                }
                Err(error) => warned.tolerate(fail(&error)),
            }
            Ok(())
        })?;
    }
    Ok(out)
}

/// Keys of a service without effect, and the reason; accepted for compatibility with Consul.
const WITHOUT_EFFECT_IN_SERVICES: [(&str, &str); 4] = [
    ("connect", "Causeway has no service mesh."),
    ("proxy", "Causeway has no service mesh."),
    ("namespace", "Enterprise: there is one namespace."),
    (
        "ai",
        "Causeway has no service mesh, and this says what its proxies do for a model.",
    ),
];

const SERVICE_KEYS: &[&str] = &[
    "id",
    "name",
    "tags",
    "address",
    "port",
    "ports",
    "tagged_addresses",
    "meta",
    "weights",
    "enable_tag_override",
    "token",
    "check",
    "checks",
    "kind",
    "socket_path",
    "connect",
    "proxy",
    "namespace",
    "locality",
    "ai",
];
const CHECK_KEYS: &[&str] = &[
    "id",
    "check_id",
    "name",
    "notes",
    "service_id",
    "token",
    "status",
    "script",
    "args",
    "scriptargs",
    "shell",
    "docker_container_id",
    "http",
    "header",
    "method",
    "body",
    "tls_skip_verify",
    "tls_server_name",
    "disable_redirects",
    "tcp",
    "tcp_use_tls",
    "udp",
    "grpc",
    "grpc_use_tls",
    "h2ping",
    "h2ping_use_tls",
    "os_service",
    "ttl",
    "interval",
    "timeout",
    "alias_node",
    "alias_service",
    "success_before_passing",
    "failures_before_warning",
    "failures_before_critical",
    "deregister_critical_service_after",
    "output_max_size",
];

impl Reader<'_> {
    /// Rejects the syntax of Nomad and Terraform: `service "web" { ... }`.
    fn refuse_label(&self) -> Result<(), ConfigError> {
        let mut members = self.object.iter();
        let (Some((label, Value::Object(_) | Value::Array(_))), None) =
            (members.next(), members.next())
        else {
            return Ok(());
        };
        if SERVICE_KEYS.iter().any(|known| is_same_key(known, label)) {
            return Ok(());
        }
        let text = format!(
            "key {:?} has the label {label:?}: write service {{ name = {label:?} ... }}",
            self.path
        );
        Err(ConfigError::new(self.origin, text))
    }

    /// Warnings for the keys of a check that its kind does not have.
    fn unused_options(&self) -> Vec<String> {
        let text = format!("has no effect: {}", values::OTHER_KIND);
        let warning = |name| self.error(key_of(name), &text).to_string();
        values::unused_options(self)
            .into_iter()
            .map(warning)
            .collect()
    }

    fn service(&self) -> Result<ServiceDefinition, ConfigError> {
        self.refuse_label()?;
        self.reject_unknown_keys(SERVICE_KEYS)?;

        let mut checks = self.blocks("check", |check| check.check(true))?;
        checks.extend(self.blocks("checks", |check| check.check(true))?);

        let tagged = self.blocks("tagged_addresses", |all| {
            let mut tagged = Vec::new();
            for (name, value) in all.object {
                for_each_object(value, self.origin, &all.path, &mut |object| {
                    let inner = Reader::new(self.origin, &format!("{}.{name}", all.path), object);
                    inner.reject_unknown_keys(&["address", "port"])?;
                    let port = inner.sixteen_bits("port", 0)?;
                    let address = inner.string("address")?;
                    tagged.push((name.clone(), ServiceAddress { address, port }));
                    Ok(())
                })?;
            }
            Ok(tagged)
        })?;

        let ports = self.blocks("ports", |inner| {
            inner.reject_unknown_keys(&["name", "port", "default"])?;
            Ok(ServicePort {
                port: inner.sixteen_bits("port", 1)?,
                name: inner.string("name")?,
                default: inner.bool("default")?,
            })
        })?;
        let port = self.sixteen_bits("port", 0)?;
        service_ports::default_port(port, &ports)
            .map_err(|text| self.error("ports", format!("cannot be: {text}")))?;

        let mut weights = self.blocks("weights", |inner| {
            inner.reject_unknown_keys(&["passing", "warning"])?;
            let weight = |key| inner.get(key).map_or(Ok(1), |_| inner.sixteen_bits(key, 0));
            Ok(Weights {
                passing: weight("passing")?,
                warning: weight("warning")?,
            })
        })?;
        let mut locality = self.blocks("locality", |inner| {
            inner.reject_unknown_keys(&["region", "zone"])?;
            Ok(Locality {
                region: inner.string("region")?,
                zone: inner.string("zone")?,
            })
        })?;

        if self.string("name")?.is_empty() {
            return Err(self.error("name", "is missing: a service needs a name"));
        }
        Ok(ServiceDefinition {
            port,
            ports,
            tagged_addresses: tagged.into_iter().flatten().collect(),
            weights: weights.pop(),
            locality: locality.pop().filter(|read| *read != Locality::default()),
            checks,
            ..fields::service(self)?
        })
    }

    /// A port or a weight, which have the same upper limit.
    fn sixteen_bits(&self, key: &str, least: i64) -> Result<i32, ConfigError> {
        Ok(i32::try_from(self.integer(key, least..=65535)?).unwrap_or(0))
    }

    fn check(&self, of_service: bool) -> Result<CheckDefinition, ConfigError> {
        self.reject_unknown_keys(CHECK_KEYS)?;
        let status = match self.string("status")?.as_str() {
            "" => None,
            text => Some(Status::parse(text).ok_or_else(|| {
                let why = format!("is {text:?}; it must be passing, warning or critical");
                self.error("status", why)
            })?),
        };
        let mut check = CheckDefinition {
            id: match self.string("id")? {
                id if id.is_empty() => self.string("check_id")?,
                id => id,
            },
            status,
            output_max_size: self.count("OutputMaxSize")? as usize,
            ..fields::check(self)?
        };
        // For a check of the node the ID suffices.
        if !of_service && check.name.is_empty() {
            check.name.clone_from(&check.id);
        }
        if !of_service && check.name.is_empty() {
            return Err(self.error("name", "is missing: a check needs a name"));
        }

        match check.kind {
            CheckKind::Ttl if check.ttl.is_zero() => Err(ConfigError::new(
                self.origin,
                format!(
                    "key {:?} says nothing to do: set one of args, http, tcp, ttl, grpc, h2ping, \
                     udp, os_service, alias_service",
                    self.path
                ),
            )),
            CheckKind::Ttl | CheckKind::Alias { .. } => Ok(check),
            _ if check.interval.is_zero() => Err(self.error(
                "interval",
                "is missing: say how often the check runs, such as \"10s\"",
            )),
            _ => Ok(check),
        }
    }
}

/// The spelling in files of a field of the API, for errors.
fn key_of(name: &str) -> &str {
    let mut keys = CHECK_KEYS.iter().chain(SERVICE_KEYS);
    keys.find(|key| is_same_key(key, name)).unwrap_or(&name)
}

impl DefinitionFields for Reader<'_> {
    type Error = ConfigError;

    fn has(&self, name: &str) -> bool {
        self.get(name).is_some()
    }

    fn text(&self, name: &str) -> Result<String, ConfigError> {
        self.string(key_of(name))
    }

    fn texts(&self, name: &str) -> Result<Vec<String>, ConfigError> {
        self.list(key_of(name))
    }

    fn text_map(&self, name: &str) -> Result<BTreeMap<String, String>, ConfigError> {
        let map = self.typed(key_of(name), Kind::Map)?.unwrap_or_default();
        let entries = map.as_object().into_iter().flatten();
        Ok(entries
            .filter_map(|(key, value)| Some((key.clone(), value.as_str()?.to_owned())))
            .collect())
    }

    fn flag(&self, name: &str) -> Result<bool, ConfigError> {
        self.bool(key_of(name))
    }

    fn count(&self, name: &str) -> Result<u32, ConfigError> {
        Ok(u32::try_from(self.integer(key_of(name), 0..=1_000_000)?).unwrap_or(0))
    }

    fn duration(&self, name: &str) -> Result<Duration, ConfigError> {
        let nanos = self.typed(key_of(name), Kind::Duration)?;
        Ok(Duration::from_nanos(
            nanos.and_then(|v| v.as_u64()).unwrap_or(0),
        ))
    }

    fn header(&self) -> Result<BTreeMap<String, Vec<String>>, ConfigError> {
        let Some(value) = self.get("header") else {
            return Ok(BTreeMap::new());
        };
        let object = value
            .as_object()
            .ok_or_else(|| self.error("header", "must be an object of lists"))?;
        let inner = Reader::new(self.origin, &format!("{}.header", self.path), object);
        let values = |name: &String| match inner.get(name) {
            // A single value may contain commas.
            Some(Value::String(value)) => Ok((name.clone(), vec![value.clone()])),
            _ => Ok((name.clone(), inner.list(name)?)),
        };
        object.keys().map(values).collect()
    }
}

#[cfg(test)]
mod tests {
    use causeway_api::definition::ScriptCheck;

    use super::*;

    fn read_json(text: &str) -> Result<Definitions, ConfigError> {
        let mut settings = Settings::default();
        settings.read_text("x.json", text, false)?;
        read(&settings)
    }

    #[test]
    fn configurations_from_the_field() {
        let d = read_json(
            r#"{"service":{"name":"elasticsearch","port":9200,"check":{"script":"curl -s http://127.0.0.1:9200","interval":"10s"}}}"#,
        )
        .unwrap();
        assert_eq!(d.services[0].name, "elasticsearch");
        assert!(d.scripts);
        assert!(
            matches!(&d.services[0].checks[0].kind, CheckKind::Script(ScriptCheck::Shell(s)) if s.starts_with("curl"))
        );
        let d = read_json(
            r#"{"service":{"name":"galeradb","tags":["icinga-galera"],"check":{"id":"mysql","name":"Check mysql port listening","tcp":"localhost:3306","interval":"10s","timeout":"1s"}}}"#,
        )
        .unwrap();
        let check = &d.services[0].checks[0];
        assert_eq!(
            (check.id.as_str(), check.timeout),
            ("mysql", Duration::from_secs(1))
        );
        assert!(!d.scripts);
    }

    #[test]
    fn both_spellings_of_several() {
        let d = read_json(
            r#"{"services":[{"name":"a","checks":[{"ttl":"5s"},{"tcp":"h:1","interval":"1s"}]},{"name":"b"}],"checks":[{"name":"c","ttl":"9s"}]}"#,
        )
        .unwrap();
        assert_eq!(
            (d.services.len(), d.services[0].checks.len(), d.checks.len()),
            (2, 2, 1)
        );
    }

    #[test]
    fn entries_in_either_spelling() {
        let entries = |text: &str, hcl| {
            let mut settings = Settings::default();
            settings.read_text("x", text, hcl).unwrap();
            let entries = config_entries(&settings.clone(), "dc1", &mut settings).unwrap();
            let refusal = settings.refuse_mistakes().map_err(|e| e.to_string());
            refusal.map(|()| entries)
        };
        let json = r#"{"config_entries":{"bootstrap":[{"Kind":"service-resolver","Name":"web","Failover":{"*":{"Datacenters":["dc2"]}}}]}}"#;
        let hcl = "config_entries { bootstrap = [ { kind = \"service-resolver\", name = \"web\", \
                   failover = { \"*\" = { datacenters = [\"dc2\"] } } } ] }";
        assert_eq!(entries(json, false).unwrap(), entries(hcl, true).unwrap());
        assert_eq!(entries(json, false).unwrap()[0].name, "web");
        let kept = entries(
            r#"{"config_entries":{"bootstrap":[{"Kind":"proxy-defaults","Name":"global"}]}}"#,
            false,
        );
        assert_eq!(kept.unwrap()[0].kind, "proxy-defaults");
        let bad = entries(
            r#"{"config_entries":{"bootstrap":[{"Kind":"proxy-default","Name":"global"}]}}"#,
            false,
        );
        assert!(
            bad.unwrap_err()
                .contains("invalid config entry kind: proxy-default")
        );
    }

    #[test]
    fn what_has_no_effect_is_said_once_a_key() {
        let d = read_json(
            r#"{"service":{"name":"a","connect":{"native":true},"namespace":"default"}}"#,
        )
        .unwrap();
        assert_eq!(d.warnings.len(), 2, "{:?}", d.warnings);
        assert!(
            d.warnings[0].contains("x.json") && d.warnings[0].contains("service.connect"),
            "{:?}",
            d.warnings
        );
        let mut settings = Settings::default();
        let text = r#"config_entries { bootstrap = [{ kind = "proxy-defaults" name = "global" }, { kind = "service-resolver" name = "web" }] }"#;
        settings.read_text("x.hcl", text, true).unwrap();
        let entries = config_entries(&settings.clone(), "dc1", &mut settings).unwrap();
        let warnings = settings.warnings();
        assert_eq!((entries.len(), warnings.len()), (2, 1));
        assert!(
            warnings[0].contains("proxy-defaults") && warnings[0].starts_with("x.hcl: "),
            "{warnings:?}"
        );
    }

    /// Small definitions as users type them, with the results of Consul.
    #[test]
    fn definitions_mean_what_they_say() {
        let weights = |text: &str| read_json(text).map(|d| d.services[0].weights);
        let half = weights(r#"{"service":{"name":"a","weights":{"passing":10}}}"#);
        assert_eq!(
            half,
            Ok(Some(Weights {
                passing: 10,
                warning: 1
            }))
        );
        let d = read_json(r#"{"check":{"id":"mem","ttl":"30s"}}"#).unwrap();
        assert_eq!(
            (d.checks[0].id.as_str(), d.checks[0].name.as_str()),
            ("mem", "mem")
        );
        let d = read_json(
            r#"{"check":{"name":"a","http":"http://a/","interval":"9s","header":{"Accept":"text/plain, */*","X":["1","2"]}}}"#,
        );
        let Ok(CheckKind::Http(http)) = d.map(|d| d.checks[0].kind.clone()) else {
            panic!("no HTTP check")
        };
        assert_eq!(http.header["Accept"], ["text/plain, */*"]);
        assert_eq!(http.header["X"], ["1", "2"]);
        for (text, expected) in [
            (
                r#"{"service":{"name":"a","check":{"ttl":30}}}"#,
                r#"key "service.check.ttl" is 30 without a unit; write "30s" for seconds"#,
            ),
            (
                r#"{"check":{"name":"a","tcp":"a:1","interval":10}}"#,
                r#"key "check.interval" is 10 without a unit; write "10s" for seconds"#,
            ),
            (
                r#"{"service":{"name":"a","tags":"a,b"}}"#,
                r#"key "service.tags" is one text, and a list is wanted: write ["a","b"]"#,
            ),
            (
                r#"{"check":{"name":"a","args":"/bin/echo hello","interval":"9s"}}"#,
                r#"key "check.args" is one text, and a list is wanted: write ["/bin/echo","hello"]"#,
            ),
            (
                r#"{"service":{"web":{"port":80}}}"#,
                r#"key "service" has the label "web": write service { name = "web" ... }"#,
            ),
            (
                r#"{"service":{"name":"a","ports":[{"name":"http","port":80}]}}"#,
                r#"key "service.ports" cannot be: one of the Ports must be marked as Default"#,
            ),
        ] {
            assert_eq!(read_json(text).unwrap_err().what, expected, "{text}");
        }
    }

    #[test]
    fn services_with_several_ports() {
        let ports = r#"[{"name":"grpc","port":9090},{"name":"http","port":8080,"default":true}]"#;
        let web = read_json(&format!(
            r#"{{"service":{{"name":"web","ports":{ports}}}}}"#
        ))
        .unwrap()
        .services
        .remove(0);
        let ports: Vec<_> = web
            .ports
            .iter()
            .map(|port| (port.name.as_str(), port.port, port.default))
            .collect();
        assert_eq!(ports, [("grpc", 9090, false), ("http", 8080, true)]);
    }

    #[test]
    fn places_of_nodes_and_services() {
        let text = r#"{"locality":{"region":"eu"},"services":[{"name":"a","locality":{"region":"us","zone":"us-1"}},
            {"name":"b","locality":{}}]}"#;
        let mut settings = Settings::default();
        settings.read_text("x.json", text, false).unwrap();
        let at = |region: &str, zone: &str| {
            Some(Locality {
                region: region.into(),
                zone: zone.into(),
            })
        };
        assert_eq!(node_locality(&settings), at("eu", ""));
        assert_eq!(node_locality(&Settings::default()), None);
        let services = read(&settings).unwrap().services;
        assert_eq!(
            [&services[0].locality, &services[1].locality],
            [&at("us", "us-1"), &None]
        );
    }

    #[test]
    fn keys_without_underscores() {
        let d = read_json(r#"{"check":{"name":"a","serviceid":"s","TTL":"1s","DeregisterCriticalServiceAfter":"1m"}}"#)
            .unwrap();
        assert_eq!(
            (d.checks[0].service_id.as_str(), d.checks[0].ttl),
            ("s", Duration::from_secs(1))
        );
        assert_eq!(
            d.checks[0].deregister_critical_service_after,
            Duration::from_secs(60)
        );
    }

    #[test]
    fn errors_name_the_key() {
        for (text, expected) in [
            (
                r#"{"service":{"nam":"a"}}"#,
                r#"x.json: invalid config key "service.nam"; did you mean "name"?"#,
            ),
            (
                r#"{"service":{"port":1}}"#,
                r#"x.json: key "service.name" is missing: a service needs a name"#,
            ),
            (
                r#"{"service":{"name":"a","port":99999}}"#,
                r#"x.json: key "service.port" is 99999; it must be from 0 to 65535"#,
            ),
            (
                r#"{"service":{"name":"a","check":{"tcp":"h:1"}}}"#,
                r#"x.json: key "service.check.interval" is missing: say how often the check runs, such as "10s""#,
            ),
            (
                r#"{"check":{"name":"x","ttl":"soon"}}"#,
                r#"x.json: key "check.ttl" "soon" is not a duration; write it as "10s", "500ms" or "1h30m""#,
            ),
        ] {
            assert_eq!(read_json(text).unwrap_err().to_string(), expected);
        }
    }
}
