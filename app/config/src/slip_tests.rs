//! No slip with a key of a configuration file goes unnoticed.

use causeway_testkit::slips::{Subject, Syntax};
use serde_json::{Value, json};

use crate::options::def::Support;
use crate::options::{ConfigError, Def, Kind, Settings, table};
use crate::plan::plan;

const BOTH: &[Syntax] = &[Syntax::Json, Syntax::Hcl];

fn settings(text: &str, syntax: Syntax) -> Result<Settings, ConfigError> {
    let mut settings = Settings::default();
    settings.read_text("file", text, syntax == Syntax::Hcl)?;
    settings.refuse_mistakes()?;
    Ok(settings)
}

/// Whether a path is an option, or a block of options.
fn is_in_table(path: &str) -> bool {
    table::ALL.iter().any(|def| {
        let rest = def.key.strip_prefix(path);
        rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('.'))
    })
}

fn value_of(settings: &Settings, def: &Def) -> String {
    let plain = (
        settings.string(def),
        settings.optional_bool(def),
        settings.integer(def),
    );
    format!("{:?}", (plain, settings.list(def), settings.map(def)))
}

#[test]
fn slips_in_options_are_understood_or_named() {
    let mut unnoticed = Vec::new();
    for def in table::ALL {
        let sample = match (def.support, def.kind) {
            (Support::NoEffect | Support::Unsupported, _) | (_, Kind::Raw) => continue,
            (_, Kind::Text) => json!("a1"),
            (_, Kind::Flag) => json!(true),
            (_, Kind::Number) => json!(1),
            (_, Kind::Duration) => json!("1s"),
            (_, Kind::List) => json!(["a1"]),
            (_, Kind::Map) => json!({"a": "1"}),
        };
        let wrap = |inner, key: &str| json!({key: inner});
        let mut clean = def.key.rsplit('.').fold(sample, wrap);
        // A block that the key can slip into.
        if clean.get("autopilot").is_none() {
            clean["autopilot"] = json!({});
        }
        let read = |text: &str, syntax| {
            let settings = settings(text, syntax).map_err(|error| error.what)?;
            // Keys in `audit` are only named in a warning.
            match settings.warnings() {
                [] => Ok(value_of(&settings, def)),
                warnings => Err(warnings.concat()),
            }
        };
        let name = def.key.rsplit('.').next().unwrap();
        let subject = Subject {
            clean,
            syntaxes: BOTH,
            free_form: if def.kind == Kind::Map { &[name] } else { &[] },
            is_proper: &is_in_table,
            read: &read,
        };
        unnoticed.extend(subject.unnoticed_slips());
    }
    assert!(unnoticed.is_empty(), "{}", unnoticed.join("\n"));
}

/// All that the blocks of a server's file mean.
fn blocks(text: &str, syntax: Syntax) -> Result<String, ConfigError> {
    let mut settings = settings(text, syntax)?;
    let server = r#"server = true data_dir = "/d" bind_addr = "127.0.0.1" primary_datacenter = "dc1"
        acl { enabled = true tokens { initial_management = "root" } }"#;
    settings.read_text("server", server, true)?;
    let plan = plan(&settings)?;
    plan.settings.refuse_mistakes()?;
    let services = &plan.definitions.services;
    let tokens = services.iter().map(|it| &it.token);
    let tokens = tokens.chain(plan.definitions.checks.iter().map(|it| &it.token));
    let checks = services.iter().flat_map(|it| &it.checks);
    let headers = checks.filter_map(|check| match &check.kind {
        causeway_api::definition::CheckKind::Http(http) => Some((&http.header, &http.body)),
        _ => None,
    });
    Ok(format!(
        "{:?}",
        (
            (services, &plan.definitions.checks, &plan.watches.plans),
            (
                Vec::from_iter(tokens.map(|it| &it.0)),
                Vec::from_iter(headers)
            ),
            (&plan.sharing, &plan.kv_replication),
            (
                &plan.config_entries,
                &plan.initial_tokens,
                plan.zone_files()?
            ),
        )
    ))
}

fn documents() -> [Value; 9] {
    let http = json!({
        "id": "c1", "name": "c1", "notes": "n1", "status": "passing", "token": "t1",
        "http": "http://a1/", "method": "POST", "body": "b1", "header": {"Accept": ["a1"]},
        "tls_skip_verify": true, "tls_server_name": "a1", "disable_redirects": true,
        "interval": "10s", "timeout": "1s", "success_before_passing": 2,
        "failures_before_warning": 2, "failures_before_critical": 4,
        "deregister_critical_service_after": "10m", "output_max_size": 100,
    });
    let service = json!({
        "id": "web1", "name": "web1", "tags": ["v1"], "address": "10.0.0.1", "port": 80,
        "token": "t1", "meta": {"team": "a1"}, "enable_tag_override": true,
        "weights": {"passing": 3, "warning": 2}, "locality": {"region": "r1", "zone": "z1"},
        "tagged_addresses": {"wan": {"address": "192.0.2.1", "port": 81}},
        "check": http,
    });
    let resolver = json!({
        "kind": "service-resolver", "name": "web1",
        "failover": {"*": {"datacenters": ["far1"]}},
    });
    let token = json!({
        "name": "a1", "secret": "11111111-2222-3333-4444-555555555555",
        "rules": "key \"a1\" { policy = \"read\" }", "datacenters": ["dc1"],
    });
    [
        json!({"service": service}),
        json!({"services": [{"name": "db1", "ports": [{"name": "sql1", "port": 1, "default": true}],
            "checks": [{"tcp": "a:1", "tcp_use_tls": true, "interval": "10s"}]}]}),
        json!({"check": {"name": "disk1", "ttl": "10s", "token": "t1"}}),
        json!({"exports": {"to": "far1", "services": ["web1"], "kv": ["a1/"], "rate": 10}}),
        json!({"imports": {"from": "far1", "services": ["web1"]},
            "kv_replication": {"from": "far1", "prefix": "a1/", "to_prefix": "b1/"}}),
        json!({"watches": [{"type": "key", "key": "a1", "handler_type": "http",
            "http_handler_config": {"path": "http://a1/", "timeout": "1s"}}]}),
        json!({"dns_config": {"zones": [{"name": "a1.example", "file": "a1"}]}}),
        json!({"config_entries": {"bootstrap": [resolver]}}),
        json!({"acl": {"initial_tokens": [token]}}),
    ]
}

#[test]
fn slips_in_blocks_are_understood_or_named() {
    let proper = [
        "service.checks",
        "services.check",
        "services.port",
        "services.checks.name",
    ];
    let unnoticed = documents().map(|clean| {
        let subject = Subject {
            clean,
            syntaxes: BOTH,
            free_form: &["meta", "header", "tagged_addresses", "failover"],
            is_proper: &|path| is_in_table(path) || proper.contains(&path),
            read: &|text, syntax| blocks(text, syntax).map_err(|error| error.what),
        };
        subject.unnoticed_slips()
    });
    let unnoticed = unnoticed.concat();
    assert!(unnoticed.is_empty(), "{}", unnoticed.join("\n"));
}
