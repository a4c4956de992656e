//! Parses `watches` in configuration files.

use causeway_api::watch::{Plan, PlanError};
use causeway_util::redact;
use serde_json::Value;

use super::reader::for_each_object;
use crate::options::{ConfigError, Settings, table as t};

/// The watches in the files.
#[derive(Debug, Default, Clone, PartialEq)]
pub struct WatchPlans {
    pub plans: Vec<Plan>,
    /// Warnings for skipped watches and old spellings.
    pub warnings: Vec<String>,
}

/// Reads all watches.
pub fn read(settings: &Settings) -> Result<WatchPlans, ConfigError> {
    let mut out = WatchPlans::default();
    for (v, origin) in settings.raw(&t::WATCHES) {
        let key = t::WATCHES.key;
        for_each_object(v, origin, key, &mut |object| {
            if object.contains_key("handler") {
                out.warnings.push(format!(
                    "{origin}: key \"watches.handler\" is Consul's old spelling; write the \
                     command in \"args\""
                ));
            }
            match Plan::parse(object) {
                Ok(plan) => out.plans.push(plan),
                Err(error @ PlanError::Connect(_)) => {
                    out.warnings.push(format!(
                        "{origin}: key {key:?}: {error}: the mesh is left out; it is not watched"
                    ));
                }
                Err(error) => {
                    return Err(ConfigError::new(origin, format!("key {key:?}: {error}")));
                }
            }
            Ok(())
        })?;
    }
    out.warnings.dedup();
    Ok(out)
}

/// Keys of a watch and of its `http_handler_config` whose values are no secrets.
const HARMLESS: &[&str] = &[
    "type",
    "datacenter",
    "stale",
    "filter",
    "key",
    "prefix",
    "service",
    "tag",
    "passingonly",
    "state",
    "name",
    "handler_type",
    "method",
    "timeout",
    "tls_skip_verify",
];

/// A watch, or a list of them, as it may be shown. Every value that is not known to be harmless is
/// hidden: tokens, headers, the arguments of commands, and all of a URL but its host.
pub fn redacted(watch: &Value) -> Value {
    let field = |(key, value): (&String, &Value)| {
        let shown = match (key.as_str(), value) {
            (key, _) if HARMLESS.contains(&key) => value.clone(),
            ("http_handler_config", _) => redacted(value),
            ("path", Value::String(url)) => redact::origin(url).into(),
            ("args", Value::Array(args)) => args
                .iter()
                .enumerate()
                .map(|(at, arg)| {
                    if at == 0 {
                        arg.clone()
                    } else {
                        "hidden".into()
                    }
                })
                .collect(),
            _ => "hidden".into(),
        };
        (key.clone(), shown)
    };
    match watch {
        Value::Array(all) => all.iter().map(redacted).collect(),
        Value::Object(fields) => Value::Object(fields.iter().map(field).collect()),
        Value::Null => Value::Null,
        _ => "hidden".into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn watching(text: &str) -> Result<WatchPlans, String> {
        let mut settings = Settings::default();
        settings
            .read_text("x", text, !text.starts_with('{'))
            .unwrap();
        read(&settings).map_err(|e| e.to_string())
    }

    #[test]
    fn watches_in_both_spellings() {
        let json = r#"{"watches":[{"type":"key","key":"a","args":["run","-x"]},{"type":"connect_roots","args":["x"]}]}"#;
        let hcl = "watches = [{\n type = \"key\"\n key = \"a\"\n args = [\"run\", \
                   \"-x\"]\n}]\nwatches {\n type = \"connect_leaf\"\n args = [\"x\"]\n}";
        for text in [json, hcl.rsplit_once("\nwatches").unwrap().0] {
            assert_eq!(watching(text).unwrap().plans.len(), 1, "{text}");
        }
        assert_eq!(watching(json).unwrap().warnings.len(), 1);
        let old = watching(
            r#"{"watches":[{"type":"nodes","handler":"a b"},{"type":"services","handler":"c"}]}"#,
        )
        .unwrap();
        assert_eq!((old.plans.len(), old.warnings.len()), (2, 1));
        assert_eq!(
            watching(r#"{"watches":[{"type":"key","args":["x"]}]}"#).unwrap_err(),
            "x: key \"watches\": Must specify a single key to watch"
        );
    }
}
