//! Validates a whole plan before anything is changed, for startup and `causeway validate`.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::path::PathBuf;

use causeway_agent::registry;
use causeway_agent::registry::Policy;
use causeway_config::options::{ConfigError, table as t};
use causeway_config::plan::{Listen, Plan};
use causeway_proto::peer::Role;

use super::telemetry::sinks::Sinks;
use super::{acl, agent, checks, dns, gossip, http, rate_limits, server, telemetry};

/// Validates the configuration of an agent. Returns warnings for the user.
///
/// The first invalid key, with its allowed values; or two listeners with the same address.
pub fn check(plan: &Plan) -> Result<Vec<String>, ConfigError> {
    let warnings = without_zones(plan)?;
    plan.settings.refuse_mistakes()?;
    dns::load_zones(plan)?
        .1
        .into_iter()
        .next()
        .map_or(Ok(warnings), Err)
}

/// As [`check`], for a start, which a zone file must not prevent.
pub(crate) fn without_zones(plan: &Plan) -> Result<Vec<String>, ConfigError> {
    crate::log::check(&plan.settings)?;
    registry::check_meta(&plan.node_meta)
        .map_err(|e| plan.settings.error(&t::NODE_META, format!("invalid: {e}")))?;
    // Host names of recursors need not resolve for a valid configuration.
    dns::config(plan, |_, port| Ok(vec![([0; 4], port).into()]))?;
    telemetry::naming(plan)?;
    agent::coordinate_pace(plan)?;
    checks::output_max_size(plan)?;
    gossip::config(plan, "")?;
    server::check_entries(plan)?;
    http::access(plan)?;
    http::response_headers(plan)?;
    http::max_header_bytes(plan)?;
    http::web_ui::settings(plan)?;
    rate_limits::LimitSettings::of(plan)?;
    Sinks::of(&plan.settings)?;
    acl::check(plan)?;
    check_distinct_addresses(plan)?;

    let mut warnings = plan.settings.warnings().to_vec();
    warnings.extend(rate_limits::negative_sizes(plan));
    warnings.extend(definitions(plan)?);
    warnings.extend(acl::definitions_without_token(plan));
    if !causeway_proto::name::is_dns(&plan.node_name) || plan.node_name.contains('.') {
        warnings.push(format!(
            "the node name {:?} cannot be found by DNS: a name of letters, digits and dashes can",
            plan.node_name
        ));
    }
    Ok(warnings)
}

/// Validates services and checks. Disabled scripts are only a warning, since the plan may be of
/// some files of an agent. [`check_scripts`] refuses them.
fn definitions(plan: &Plan) -> Result<Vec<String>, ConfigError> {
    let defined = &plan.definitions;
    let policy = Policy {
        enable_local_script_checks: true,
        ..Policy::default()
    };
    registry::check_definitions(&plan.node_name, policy, &defined.services, &defined.checks)
        .map_err(|e| ConfigError::new("configuration", e.to_string()))?;
    let of_services = defined.services.iter().flat_map(|service| {
        service
            .checks
            .iter()
            .map(|check| ("a check of the service", &service.name, check))
    });
    let all = of_services.chain(
        defined
            .checks
            .iter()
            .map(|check| ("the check", &check.name, check)),
    );
    let defects = all.filter_map(|(what, name, check)| {
        let defect = causeway_agent::checks::defect(&check.kind)?;
        Some(format!(
            "{what} {name:?} can never pass, so correct its definition: {defect}"
        ))
    });
    let scripts = check_scripts(plan).err().map(|error| error.what);
    Ok(defects.chain(scripts).collect())
}

/// Fails if a check runs a command that the plan does not allow. No agent starts with such a plan.
pub fn check_scripts(plan: &Plan) -> Result<(), ConfigError> {
    let s = &plan.settings;
    let is_allowed = s.bool(&t::ENABLE_SCRIPT_CHECKS) || s.bool(&t::ENABLE_LOCAL_SCRIPT_CHECKS);
    if is_allowed || !plan.definitions.scripts {
        return Ok(());
    }
    Err(ConfigError::new(
        "configuration",
        "a check runs a command, which an agent refuses unless script checks are enabled: set \
         \"enable_local_script_checks\" to true. If a flag of the agent enables them, give \
         `causeway validate` the flag -enable-local-script-checks",
    ))
}

/// Checks files, users and groups in the configuration on this machine, for `validate`; an agent
/// does so at startup. Missing ones are warnings.
pub fn check_machine(plan: &mut Plan) -> Result<Vec<String>, ConfigError> {
    let spared = super::certificates::disable_rpc_tls_if_https_only(plan);
    let rpc = plan
        .tls
        .as_ref()
        .map(|files| (files, plan.server.then_some(Role::Server)));
    let https = plan.https_tls.as_ref().map(|https| (&https.files, None));
    let dns = plan.encrypted_dns.as_ref().map(|dns| (&dns.files, None));
    let gateway = plan
        .gateway
        .as_ref()
        .map(|gateway| (&gateway.tls, Some(Role::Gateway)));

    let mut warnings = Vec::from_iter(spared);
    let mut lacks = |missing: Vec<&PathBuf>| {
        let names: Vec<String> = missing
            .iter()
            .map(|file| file.display().to_string())
            .collect();
        let here = std::env::current_dir().unwrap_or_default();
        let from = match missing.iter().all(|file| file.is_absolute()) {
            true => String::new(),
            false => format!(
                " in {}: an agent finds relative paths from where it is started",
                here.display()
            ),
        };
        warnings.push(format!(
            "the agent needs these files, which are not there: {}{from}",
            names.join(", ")
        ));
    };

    for (files, role) in [rpc, https, dns, gateway].into_iter().flatten() {
        let named = files.ca.iter().chain(&files.cert).chain(&files.key);
        let missing: Vec<_> = named.filter(|file| !file.exists()).collect();
        if !missing.is_empty() {
            lacks(missing);
            continue;
        }
        let read = super::certificates::load(plan, files);
        read.and_then(|material| {
            role.map_or(Ok(()), |role| material.require(role, &plan.datacenter))
        })
        .map_err(|e| ConfigError::new("certificates", e.to_string()))?;
    }

    if let Some(gateway) = &plan.gateway {
        if gateway.tls.ca.iter().all(|file| file.exists()) {
            super::gateway::authority(gateway)?;
        }
        warnings.extend(super::gateway::missing_key_warning(gateway));
    }
    if plan
        .http
        .iter()
        .any(|listen| matches!(listen, Listen::Unix(_)))
        && let Err(error) = http::unix::owner(&plan.unix)
    {
        warnings.push(format!("unix_sockets: {error}"));
    }
    warnings.dedup();
    Ok(warnings)
}

/// Checks that all listeners have different addresses.
fn check_distinct_addresses(plan: &Plan) -> Result<(), ConfigError> {
    let mut taken: HashMap<SocketAddr, &str> = HashMap::new();
    let http = plan.http.iter().filter_map(|listen| match listen {
        Listen::Tcp(addr) => Some(("HTTP", *addr)),
        Listen::Unix(..) => None,
    });
    let servers = plan
        .server
        .then(|| ("RPC", SocketAddr::new(plan.bind, plan.rpc_port)));
    let encrypted = plan.encrypted_dns.iter().flat_map(|dns| {
        let over_tls = dns.tls.iter().map(|addr| ("DNS over TLS", *addr));
        over_tls.chain(dns.https.iter().map(|addr| ("DNS over HTTPS", *addr)))
    });
    let gateway = plan.gateway.iter().flat_map(|gateway| {
        let links = gateway.listen.map(|addr| ("gateway", addr));
        links
            .into_iter()
            .chain([("gateway LAN", SocketAddr::new(plan.bind, gateway.lan_port))])
    });
    let all = (plan.dns.iter().map(|addr| ("DNS", *addr)))
        .chain(encrypted)
        .chain(gateway)
        .chain(http)
        .chain(plan.https.iter().map(|addr| ("HTTPS", *addr)))
        .chain(servers)
        .chain([("Serf LAN", plan.gossip_bind)]);

    for (name, addr) in all.filter(|(_, addr)| addr.port() != 0) {
        if let Some(other) = taken.insert(addr, name).filter(|other| *other != name) {
            let text = format!(
                "{name} address {addr} already configured for {other}: give one of them another \
                 port"
            );
            return Err(ConfigError::new("configuration", text));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::time::SystemTime;

    use causeway_certs::authority::Authority;
    use causeway_certs::certificates::{Kind, Subject};
    use causeway_config::plan::sources::Sources;

    use super::*;

    /// Checks of this machine, which agents repeat at startup.
    #[test]
    fn what_is_named_on_this_machine_is_looked_for() {
        let dir = tempfile::tempdir().unwrap();
        let write = |name: &str, text: &str| {
            std::fs::write(dir.path().join(name), text).unwrap();
            dir.path().join(name).display().to_string()
        };
        let [ours, other] =
            [(); 2].map(|()| Authority::create(30, &[], SystemTime::now()).unwrap());
        let subject = Subject {
            kind: Kind::Gateway,
            datacenter: "dc1".into(),
            domain: "consul".into(),
            node: None,
            additional_dns: vec![],
            additional_ips: vec![],
        };
        let issued = ours.issue(&subject, 1, SystemTime::now()).unwrap();
        let ca = write("ca.pem", ours.cert_pem());
        let cert = write("gateway.pem", &issued.cert_pem);
        let key = write("gateway-key.pem", &issued.key_pem);
        let found = |more: &str| {
            let text = format!(
                r#"{{"ca_file":{ca:?},"cert_file":{cert:?},"key_file":{key:?},"ports":{{"https":-1}},{more}}}"#
            );
            let paths = vec![write("x.json", &text).into()];
            let mut plan = Sources {
                paths,
                flags: vec![("advertise", "10.0.0.1".to_owned())],
                partial: true,
                ..Sources::default()
            }
            .read()
            .unwrap();
            check_machine(&mut plan)
                .map(|warnings| warnings.join("\n"))
                .map_err(|error| error.to_string())
        };
        let gateway = |key: &str| {
            found(&format!(
                r#""gateway":{{"listen":"none","ca_key_file":{key:?}}}"#
            ))
        };
        assert!(gateway(&write("ours.pem", ours.key_pem())).is_ok());
        assert!(
            gateway(&write("other.pem", other.key_pem()))
                .unwrap_err()
                .contains("other.pem, which does not go with")
        );
        let gone = gateway("/nowhere/ca-key.pem").unwrap();
        assert!(
            gone.contains("names /nowhere/ca-key.pem, which is not there: until it is back"),
            "{gone}"
        );
        let socket = r#""addresses":{"http":"unix:///run/x.sock"},"unix_sockets":{"user":"nobody-of-this-name"}"#;
        assert!(
            found(socket)
                .unwrap()
                .contains(r#"unix_sockets: /etc/passwd has no user "nobody-of-this-name""#)
        );
    }

    /// Result of `validate` for a file: its warnings, or the error.
    fn verdict(name: &str, bytes: &[u8]) -> Result<String, String> {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(name);
        std::fs::write(&path, bytes).unwrap();
        let plan = Sources {
            paths: vec![path],
            flags: vec![("advertise", "10.0.0.1".to_owned())],
            partial: true,
            ..Sources::default()
        }
        .read();
        let warnings = plan
            .and_then(|plan| check(&plan))
            .map_err(|error| error.to_string())?;
        Ok(warnings.join("\n"))
    }

    #[test]
    fn advice_on_missing_tokens_quotes_names() {
        let text = r#"{"node_name":"my node","acl":{"enabled":true,"default_policy":"deny"},
            "service":{"name":"my web"},"check":{"name":"disk","ttl":"10s"}}"#;
        let warnings = verdict("x.json", text.as_bytes()).unwrap();
        for identity in ["-service-identity 'my web'", "-node-identity 'my node:dc1'"] {
            let command = format!("`causeway acl token create -local {identity}`");
            assert!(warnings.contains(&command), "{warnings}");
        }
    }

    #[test]
    fn zones_are_validated_with_their_files() {
        let dir = tempfile::tempdir().unwrap();
        let write = |name: &str, text: &str| {
            std::fs::write(dir.path().join(name), text).unwrap();
            dir.path().join(name).display().to_string()
        };
        let good = write("good.zone", "@ SOA ns hostmaster 1 1h 10m 1d 1m\n");
        let bad = write(
            "bad.zone",
            "@ SOA ns hostmaster 1 1h 10m 1d 1m\nwww A 10.0.0\n",
        );
        let validate = |zones: &str| {
            let text = format!("alt_domain = \"sd.example\"\ndns_config {{\n{zones}\n}}");
            verdict(
                "zones.hcl",
                text.replace("GOOD", &good).replace("BAD", &bad).as_bytes(),
            )
        };

        validate(r#"zones = [{ name = "corp.example", file = "GOOD" }, { name = "lab", file = "GOOD" }]"#).unwrap();
        for (zones, expected) in [
            (
                r#"zones { name = "a" file = "BAD" }"#,
                r#"bad.zone:2: "10.0.0" is not an IPv4 address"#,
            ),
            (
                r#"zones { name = "a" file = "GOOD.old" }"#,
                "good.zone.old: No such file",
            ),
            (
                r#"zones { name = "a" }"#,
                r#""dns_config.zones.file" is missing"#,
            ),
            (
                r#"zones { file = "GOOD" }"#,
                r#""dns_config.zones.name" is missing"#,
            ),
            (
                r#"zones { name = "a" files = "GOOD" }"#,
                r#""dns_config.zones.files"; did you mean "file"?"#,
            ),
            (r#"zones = ["a"]"#, "must be an object"),
            (
                r#"zones = [{ name = "a", file = "GOOD" }, { name = "A.", file = "GOOD" }]"#,
                "is defined twice",
            ),
            (
                r#"zones { name = "db.consul" file = "GOOD" }"#,
                r#"overlaps "consul.""#,
            ),
            (
                r#"zones { name = "sd.example" file = "GOOD" }"#,
                r#"overlaps "sd.example.""#,
            ),
        ] {
            let error = validate(zones).expect_err(zones);
            assert!(
                error.contains(expected) && error.contains("zones.hcl"),
                "{zones}: {error}"
            );
        }
    }

    /// Files with common mistakes, and the expected error or warning; empty: accepted.
    #[test]
    fn files_as_people_write_them() {
        let utf16 = "{}"
            .encode_utf16()
            .fold(vec![0xff, 0xfe], |mut bytes, unit| {
                bytes.extend(unit.to_le_bytes());
                bytes
            });
        let taken: &[(&str, &[u8], &str)] = &[
            ("part.json", b"{}", r#"key "data_dir" is not set"#),
            ("bom.json", b"\xef\xbb\xbf{\"datacenter\":\"a\"}", ""),
            ("upper.HCL", b"datacenter = \"a\"", ""),
            ("check.json", br#"{"check":{"id":"mem","ttl":"30s"}}"#, ""),
            ("policy.json", br#"{"acl":{"enabled":true,"default_policy":""}}"#, ""),
            ("point.json", br#"{"ports":{"http":8500.0}}"#, ""),
            ("null.json", br#"{"acl":null,"ports":null}"#, ""),
            ("recursor.json", br#"{"recursors":["localhost:8600",""]}"#, ""),
            ("datadog.json", br#"{"telemetry":{"dogstatsd_addr":"unix:///run/dsd.socket"}}"#, ""),
            (
                "range.hcl",
                br#"client_addr = "{{range GetAllInterfaces | include \"type\" \"IPv4\" }}{{. | attr \"address\" }} {{end}}""#,
                "",
            ),
            ("ca.json", br#"{"server":true,"bootstrap_expect":1,"ca_file":"ca.pem"}"#, "RPC is in clear"),
            ("alone.json", br#"{"bootstrap":true}"#, r#""bootstrap" has no effect without "server": true"#),
            ("https.json", br#"{"ports":{"https":8501}}"#, "there is no HTTPS"),
            (
                "later.hcl",
                b"auto_reload_config = true raft_prevote_disabled = false server_rejoin_age_max = \"168h\"
                performance { grpc_keepalive_interval = \"30s\" grpc_keepalive_timeout = \"20s\" }
                telemetry { disable_per_tenancy_usage_metrics = true enable_host_metrics = true }
                tls { grpc { use_auto_cert = true } }
                service { name = \"web\" locality { region = \"a\" zone = \"b\" } }",
                "has no effect",
            ),
        ];
        for (name, bytes, warning) in taken {
            let output = verdict(name, bytes).unwrap_or_else(|error| panic!("{name}: {error}"));
            assert!(output.contains(warning), "{name}: {output}");
        }
        let refused: &[(&str, &[u8], &str)] = &[
            (
                "ttl.json",
                br#"{"service":{"name":"web","check":{"ttl":30}}}"#,
                r#"write "30s" for seconds"#,
            ),
            (
                "node.json",
                br#"{"dns_config":{"node_ttl":5}}"#,
                r#"write "5s" for seconds"#,
            ),
            (
                "tags.json",
                br#"{"service":{"name":"web","tags":"a,b"}}"#,
                r#"write ["a","b"]"#,
            ),
            (
                "args.json",
                br#"{"service":{"name":"a","check":{"args":"/bin/echo hi","interval":"9s"}}}"#,
                "is one text",
            ),
            ("utf16.json", &utf16, "is UTF-16: save it as UTF-8"),
            ("rpc.json", br#"{"ports":{"rpc":8400}}"#, "remove it"),
            (
                "label.hcl",
                b"service \"web\" {\n port = 80\n}",
                r#"write service { name = "web" ... }"#,
            ),
            (
                "auto.json",
                br#"{"ports":{"https":1},"auto_config":{"enabled":true}}"#,
                r#""auto_config" is enabled"#,
            ),
            (
                "ports.json",
                br#"{"cert_file":"c","key_file":"k","ports":{"https":8443,"dns_https":8443}}"#,
                "HTTPS address 127.0.0.1:8443 already configured for DNS over HTTPS",
            ),
            (
                "down.json",
                br#"{"acl":{"enabled":true,"down_policy":"extend"}}"#,
                r#""acl.down_policy" is "extend""#,
            ),
            (
                "token.json",
                br#"{"acl":{"tokens":{"agent":"a b"}}}"#,
                r#""acl.tokens.agent" holds characters"#,
            ),
            (
                "many.json",
                br#"{"datacentre":"a","nodename":"b"}"#,
                r#"did you mean "datacenter"?; invalid config key"#,
            ),
        ];
        for (name, bytes, text) in refused {
            let output = verdict(name, bytes).expect_err(name);
            assert!(output.contains(text), "{name}: {output}");
        }
    }
}
