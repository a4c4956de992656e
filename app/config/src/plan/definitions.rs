//! Parses services and checks in configuration files, as Consul spells them: `service`, `services`,
//! `check`, `checks`.

use std::collections::BTreeMap;
use std::time::Duration;

use causeway_api::definition::{
    CheckDefinition, CheckKind, CheckTls, HttpCheck, Locality, ScriptCheck, Secret, ServiceAddress,
    ServiceDefinition, ServicePort, Status, Weights,
};
use causeway_api::service_ports;
use causeway_proto::config::Entry;
use causeway_proto::kinds::WITHOUT_EFFECT;
use serde_json::{Map, Value};

use crate::options::{ConfigError, Settings, closest_match, table, value};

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
}

/// Reads all definitions.
pub fn read(settings: &Settings) -> Result<Definitions, ConfigError> {
    let mut out = Definitions::default();
    for option in [&table::SERVICE, &table::SERVICES] {
        for (v, origin) in settings.raw(option) {
            for_each_object(v, origin, option.key, &mut |object| {
                let reader = Reader::new(origin, option.key, object);
                out.services.push(reader.service()?);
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
        for (v, origin) in settings.raw(option) {
            for_each_object(v, origin, option.key, &mut |object| {
                out.checks
                    .push(Reader::new(origin, option.key, object).check(false)?);
                Ok(())
            })?;
        }
    }

    let is_script =
        |c: &CheckDefinition| matches!(c.kind, CheckKind::Script(_) | CheckKind::Docker { .. });
    out.warnings.dedup();
    out.scripts = out.checks.iter().any(is_script)
        || out.services.iter().flat_map(|s| &s.checks).any(is_script);
    Ok(out)
}

/// The configured location of this node.
pub fn node_locality(settings: &Settings) -> Option<Locality> {
    let region = settings.string(&table::LOCALITY_REGION);
    let zone = settings.string(&table::LOCALITY_ZONE);
    Some(Locality { region, zone }).filter(|locality| *locality != Locality::default())
}

/// Reads the config entries in the files. Kinds without effect are stored, with a warning, so that
/// files written for Consul work.
pub fn config_entries(settings: &Settings) -> Result<(Vec<Entry>, Vec<String>), ConfigError> {
    let mut out = Vec::new();
    let mut warnings = Vec::new();
    for (v, origin) in settings.raw(&table::CONFIG_ENTRIES) {
        let key = table::CONFIG_ENTRIES.key;
        for_each_object(v, origin, key, &mut |object| {
            let fail =
                |e: &dyn std::fmt::Display| ConfigError::new(origin, format!("key {key:?}: {e}"));
            let kind = Reader::new(origin, key, object).string("kind")?;
            if WITHOUT_EFFECT.contains(&kind.as_str()) {
                warnings.push(format!(
                    "{origin}: key {key:?} has an entry of kind {kind:?}; it is kept and given \
                     back, and only service-resolver has an effect"
                ));
            }
            let entry = causeway_api::config_entry::config_entry(&Value::Object(object.clone()))
                .map_err(|e| fail(&e))?;
            out.push(entry);
            Ok(())
        })?;
    }
    Ok((out, warnings))
}

/// Callback for an object.
pub(crate) type Visit<'a> = dyn FnMut(&Map<String, Value>) -> Result<(), ConfigError> + 'a;

/// Calls `f` for an object, or for each object of a list.
pub(crate) fn for_each_object(
    v: &Value,
    origin: &str,
    key: &str,
    f: &mut Visit<'_>,
) -> Result<(), ConfigError> {
    match v {
        Value::Object(object) => f(object),
        Value::Array(items) => items
            .iter()
            .try_for_each(|item| for_each_object(item, origin, key, f)),
        Value::Null => Ok(()),
        _ => Err(ConfigError::new(
            origin,
            format!("key {key:?} must be an object {{ ... }} or a list of them"),
        )),
    }
}

/// Reads the keys of an object, with errors that name its file and path.
pub(crate) struct Reader<'a> {
    origin: &'a str,
    path: String,
    object: &'a Map<String, Value>,
}

fn is_same_key(a: &str, b: &str) -> bool {
    let plain = |text: &'_ str| {
        text.bytes()
            .filter(|b| *b != b'_')
            .map(|b| b.to_ascii_lowercase())
            .collect::<Vec<u8>>()
    };
    a == b || plain(a) == plain(b)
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

impl<'a> Reader<'a> {
    pub(crate) fn new(origin: &'a str, path: &str, object: &'a Map<String, Value>) -> Self {
        Self {
            origin,
            path: path.to_owned(),
            object,
        }
    }

    pub(crate) fn error(&self, key: &str, what: impl std::fmt::Display) -> ConfigError {
        ConfigError::new(self.origin, format!("key \"{}.{key}\" {what}", self.path))
    }

    pub(crate) fn reject_unknown_keys(&self, known: &[&str]) -> Result<(), ConfigError> {
        for key in self.object.keys() {
            if !known.iter().any(|k| is_same_key(k, key)) {
                let hint = closest_match(key, known.iter().copied())
                    .map(|k| format!("; did you mean {k:?}?"))
                    .unwrap_or_else(|| "; remove it".to_owned());
                return Err(ConfigError::new(
                    self.origin,
                    format!("invalid config key \"{}.{key}\"{hint}", self.path),
                ));
            }
        }
        Ok(())
    }

    /// Keys are case-insensitive, and underscores are optional, as in Consul.
    pub(crate) fn get(&self, key: &str) -> Option<&'a Value> {
        self.object
            .get(key)
            .or_else(|| {
                self.object
                    .iter()
                    .find(|(k, _)| is_same_key(k, key))
                    .map(|(_, v)| v)
            })
            .filter(|v| !v.is_null())
    }

    fn typed(&self, key: &str, kind: crate::options::Kind) -> Result<Option<Value>, ConfigError> {
        self.get(key)
            .map(|v| value::check(kind, v).map_err(|e| self.error(key, e)))
            .transpose()
    }

    pub(crate) fn string(&self, key: &str) -> Result<String, ConfigError> {
        Ok(self
            .typed(key, crate::options::Kind::Text)?
            .and_then(|v| v.as_str().map(str::to_owned))
            .unwrap_or_default())
    }

    pub(crate) fn list(&self, key: &str) -> Result<Vec<String>, ConfigError> {
        let v = self.typed(key, crate::options::Kind::List)?;
        Ok(v.and_then(|v| {
            Some(
                v.as_array()?
                    .iter()
                    .filter_map(|t| t.as_str().map(str::to_owned))
                    .collect(),
            )
        })
        .unwrap_or_default())
    }

    fn map(&self, key: &str) -> Result<BTreeMap<String, String>, ConfigError> {
        let v = self.typed(key, crate::options::Kind::Map)?;
        Ok(v.and_then(|v| {
            Some(
                v.as_object()?
                    .iter()
                    .filter_map(|(k, v)| Some((k.clone(), v.as_str()?.to_owned())))
                    .collect(),
            )
        })
        .unwrap_or_default())
    }

    pub(crate) fn integer(
        &self,
        key: &str,
        range: std::ops::RangeInclusive<i64>,
    ) -> Result<i64, ConfigError> {
        let n = self
            .typed(key, crate::options::Kind::Number)?
            .and_then(|v| v.as_i64())
            .unwrap_or(0);
        if n != 0 && !range.contains(&n) {
            return Err(self.error(
                key,
                format!(
                    "is {n}; it must be from {} to {}",
                    range.start(),
                    range.end()
                ),
            ));
        }
        Ok(n)
    }

    /// A list of numbers, or a single one.
    pub(crate) fn integers(
        &self,
        key: &str,
        range: std::ops::RangeInclusive<i64>,
    ) -> Result<Vec<i64>, ConfigError> {
        let values = match self.get(key) {
            None => return Ok(Vec::new()),
            Some(Value::Array(all)) => all.as_slice(),
            Some(one) => std::slice::from_ref(one),
        };
        let number = |v: &Value| {
            let n =
                value::check(crate::options::Kind::Number, v).map_err(|e| self.error(key, e))?;
            let n = n.as_i64().filter(|n| range.contains(n));
            n.ok_or_else(|| {
                self.error(
                    key,
                    format!(
                        "holds {v}; it must be from {} to {}",
                        range.start(),
                        range.end()
                    ),
                )
            })
        };
        values.iter().map(number).collect()
    }

    pub(crate) fn bool(&self, key: &str) -> Result<bool, ConfigError> {
        Ok(self
            .typed(key, crate::options::Kind::Flag)?
            .and_then(|v| v.as_bool())
            .unwrap_or(false))
    }

    fn duration(&self, key: &str) -> Result<Duration, ConfigError> {
        let v = self.typed(key, crate::options::Kind::Duration)?;
        Ok(Duration::from_nanos(
            v.and_then(|v| v.as_u64()).unwrap_or(0),
        ))
    }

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

    fn service(&self) -> Result<ServiceDefinition, ConfigError> {
        self.refuse_label()?;
        self.reject_unknown_keys(SERVICE_KEYS)?;

        let mut checks = Vec::new();
        for key in ["check", "checks"] {
            if let Some(v) = self.get(key) {
                let path = format!("{}.{key}", self.path);
                for_each_object(v, self.origin, &path, &mut |object| {
                    checks.push(Reader::new(self.origin, &path, object).check(true)?);
                    Ok(())
                })?;
            }
        }

        let mut tagged = BTreeMap::new();
        if let Some(v) = self.get("tagged_addresses") {
            let path = format!("{}.tagged_addresses", self.path);
            for_each_object(v, self.origin, &path, &mut |object| {
                for (name, v) in object {
                    for_each_object(v, self.origin, &path, &mut |inner| {
                        let inner = Reader::new(self.origin, &format!("{path}.{name}"), inner);
                        inner.reject_unknown_keys(&["address", "port"])?;
                        let port = i32::try_from(inner.integer("port", 0..=65535)?).unwrap_or(0);
                        tagged.insert(
                            name.clone(),
                            ServiceAddress {
                                address: inner.string("address")?,
                                port,
                            },
                        );
                        Ok(())
                    })?;
                }
                Ok(())
            })?;
        }

        let mut ports = Vec::new();
        if let Some(v) = self.get("ports") {
            let path = format!("{}.ports", self.path);
            for_each_object(v, self.origin, &path, &mut |object| {
                let inner = Reader::new(self.origin, &path, object);
                inner.reject_unknown_keys(&["name", "port", "default"])?;
                let port = i32::try_from(inner.integer("port", 1..=65535)?).unwrap_or(0);
                ports.push(ServicePort {
                    name: inner.string("name")?,
                    port,
                    default: inner.bool("default")?,
                });
                Ok(())
            })?;
        }
        let port = i32::try_from(self.integer("port", 0..=65535)?).unwrap_or(0);
        service_ports::default_port(port, &ports)
            .map_err(|text| self.error("ports", format!("cannot be: {text}")))?;

        let mut weights = None;
        if let Some(v) = self.get("weights") {
            let path = format!("{}.weights", self.path);
            for_each_object(v, self.origin, &path, &mut |object| {
                let inner = Reader::new(self.origin, &path, object);
                inner.reject_unknown_keys(&["passing", "warning"])?;
                let read = |key: &str| match inner.get(key) {
                    Some(_) => Ok(i32::try_from(inner.integer(key, 0..=65535)?).unwrap_or(1)),
                    None => Ok(1),
                };
                weights = Some(Weights {
                    passing: read("passing")?,
                    warning: read("warning")?,
                });
                Ok(())
            })?;
        }

        let mut locality = None;
        if let Some(v) = self.get("locality") {
            let path = format!("{}.locality", self.path);
            for_each_object(v, self.origin, &path, &mut |object| {
                let inner = Reader::new(self.origin, &path, object);
                inner.reject_unknown_keys(&["region", "zone"])?;
                let read = Locality {
                    region: inner.string("region")?,
                    zone: inner.string("zone")?,
                };
                locality = Some(read).filter(|read| *read != Locality::default());
                Ok(())
            })?;
        }

        let name = self.string("name")?;
        if name.is_empty() {
            return Err(self.error("name", "is missing: a service needs a name"));
        }

        Ok(ServiceDefinition {
            id: self.string("id")?,
            name,
            tags: self.list("tags")?,
            address: self.string("address")?,
            port,
            ports,
            tagged_addresses: tagged,
            meta: self.map("meta")?,
            weights,
            enable_tag_override: self.bool("enable_tag_override")?,
            kind: self.string("kind")?,
            socket_path: self.string("socket_path")?,
            locality,
            token: Secret(self.string("token")?),
            checks,
        })
    }

    fn check(&self, of_service: bool) -> Result<CheckDefinition, ConfigError> {
        self.reject_unknown_keys(CHECK_KEYS)?;
        let status = self.string("status")?;
        let status = match status.as_str() {
            "" => None,
            s => Some(Status::parse(s).ok_or_else(|| {
                self.error(
                    "status",
                    format!("is {s:?}; it must be passing, warning or critical"),
                )
            })?),
        };
        let small = |key: &str| {
            Ok::<u32, ConfigError>(u32::try_from(self.integer(key, 0..=1_000_000)?).unwrap_or(0))
        };
        let id = match self.string("id")? {
            id if id.is_empty() => self.string("check_id")?,
            id => id,
        };

        let check = CheckDefinition {
            // For a check of the node the ID suffices.
            name: match self.string("name")? {
                name if name.is_empty() && !of_service => id.clone(),
                name => name,
            },
            id,
            notes: self.string("notes")?,
            service_id: self.string("service_id")?,
            kind: self.kind()?,
            interval: self.duration("interval")?,
            timeout: self.duration("timeout")?,
            ttl: self.duration("ttl")?,
            status,
            success_before_passing: small("success_before_passing")?,
            failures_before_warning: small("failures_before_warning")?,
            failures_before_critical: small("failures_before_critical")?,
            deregister_critical_service_after: self
                .duration("deregister_critical_service_after")?,
            output_max_size: small("output_max_size")? as usize,
            token: Secret(self.string("token")?),
        };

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

    fn kind(&self) -> Result<CheckKind, ConfigError> {
        let args = match self.list("args")? {
            args if args.is_empty() => self.list("scriptargs")?,
            args => args,
        };

        let script = self.string("script")?;
        let http = self.string("http")?;
        let tcp = self.string("tcp")?;
        let udp = self.string("udp")?;
        let grpc = self.string("grpc")?;
        let alias_node = self.string("alias_node")?;
        let alias_service = self.string("alias_service")?;
        let h2ping = self.string("h2ping")?;
        let unit = self.string("os_service")?;

        let tls = |on| {
            let skip_verify = self.bool("tls_skip_verify")?;
            let server_name = self.string("tls_server_name")?;
            Ok::<_, ConfigError>(CheckTls {
                enabled: on,
                skip_verify,
                server_name,
            })
        };

        let script = match (args.is_empty(), script.is_empty()) {
            (false, _) => Some(ScriptCheck::Args(args)),
            (true, false) => Some(ScriptCheck::Shell(script)),
            (true, true) => None,
        };

        Ok(if let Some(script) = script {
            match self.string("docker_container_id")? {
                container if container.is_empty() => CheckKind::Script(script),
                container => CheckKind::Docker {
                    container,
                    shell: self.string("shell")?,
                    script,
                },
            }
        } else if !http.is_empty() {
            let mut header = BTreeMap::new();
            if let Some(v) = self.get("header") {
                let object = v
                    .as_object()
                    .ok_or_else(|| self.error("header", "must be an object of lists"))?;
                let inner = Reader::new(self.origin, &format!("{}.header", self.path), object);
                for name in object.keys() {
                    // Values may contain commas.
                    let values = match inner.get(name) {
                        Some(Value::String(value)) => vec![value.clone()],
                        _ => inner.list(name)?,
                    };
                    header.insert(name.clone(), values);
                }
            }
            CheckKind::Http(HttpCheck {
                url: http,
                method: self.string("method")?,
                header,
                body: self.string("body")?,
                tls_skip_verify: self.bool("tls_skip_verify")?,
                tls_server_name: self.string("tls_server_name")?,
                disable_redirects: self.bool("disable_redirects")?,
            })
        } else if !tcp.is_empty() {
            CheckKind::Tcp {
                address: tcp,
                tls: tls(self.bool("tcp_use_tls")?)?,
            }
        } else if !udp.is_empty() {
            CheckKind::Udp { address: udp }
        } else if !grpc.is_empty() {
            CheckKind::Grpc {
                address: grpc,
                tls: tls(self.bool("grpc_use_tls")?)?,
            }
        } else if !h2ping.is_empty() {
            // Unlike the others, it uses TLS by default.
            let on = self.get("h2ping_use_tls").is_none() || self.bool("h2ping_use_tls")?;
            CheckKind::H2Ping {
                address: h2ping,
                tls: tls(on)?,
            }
        } else if !unit.is_empty() {
            CheckKind::OsService { unit }
        } else if !alias_node.is_empty() || !alias_service.is_empty() {
            CheckKind::Alias {
                node: alias_node,
                service: alias_service,
            }
        } else {
            CheckKind::Ttl
        })
    }
}

#[cfg(test)]
mod tests {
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
            config_entries(&settings)
                .map(|(entries, _)| entries)
                .map_err(|e| e.to_string())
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
        let (entries, warnings) = config_entries(&settings).unwrap();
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
