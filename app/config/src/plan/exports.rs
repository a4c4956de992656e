//! Reads `exports`, `imports` and `kv_replication`.

use std::collections::BTreeSet;

use causeway_proto::access::Secret;
use causeway_proto::config::{Import, Imports};
use causeway_proto::findings::some_of;
use causeway_proto::name;
use causeway_proto::tunnel::CONNECT;
pub use causeway_server::access::exports::{Connect, Family, Policy, Rule, Sharing};
pub use causeway_server::replicate::keys::ReplicatedPrefix;
use causeway_server::replicate::keys::loops::overlap;
use causeway_util::network;

use super::reader::{Reader, for_each_object};
use crate::options::{ConfigError, Def, Settings, closest_match, table as t};

/// Keys of a block in `exports`.
const EXPORT_KEYS: &[&str] = &[
    "to",
    "services",
    "kv",
    "sessions",
    "operations",
    "methods",
    "replication",
    "rate",
    "ports",
    "udp_ports",
    "networks",
    "flows",
    "flows_per_client",
    "proxy_protocol",
    "listeners",
    "from_nodes",
];
/// Keys of a block in `imports`.
const IMPORT_KEYS: &[&str] = &["from", "services"];
/// Keys of a block in `kv_replication`.
const KV_REPLICATION_KEYS: &[&str] = &["from", "prefix", "to_prefix", "token"];

/// Permissions of other datacenters. Without configuration they may do everything but administer
/// this one, as in Consul (see [`Policy`]).
pub fn exports(s: &Settings, datacenter: &str) -> Result<Policy, ConfigError> {
    let mut policy = Policy::default();
    for (v, origin) in s.raw(&t::EXPORTS) {
        let mut rules = Vec::new();
        let mut connects = false;
        for_each_object(v, origin, t::EXPORTS.key, &mut |object| {
            let reader = Reader::new(origin, t::EXPORTS.key, object);
            reader.reject_unknown_keys(EXPORT_KEYS)?;
            let callers = datacenters(&reader, "to", datacenter)?;
            let (rule, connect) = block(&reader)?;
            connects |= connect.is_some();
            // Each datacenter gets a grant of its own, so that none learns the names of the others.
            for caller in callers {
                rules.extend(rule.clone().map(|rule| Rule {
                    datacenter: caller.clone(),
                    ..rule
                }));
                policy
                    .connect
                    .extend(connect.clone().map(|connect| Connect {
                        datacenter: caller,
                        ..connect
                    }));
            }
            Ok(())
        })?;
        // An empty list denies all calls. Blocks that only allow connections leave calls open.
        if !rules.is_empty() || !connects {
            policy.rules.get_or_insert_default().extend(rules);
        }
    }
    Ok(policy)
}

/// Reads `to` or `from`: the names of other datacenters, or prefixes that end in `*`.
fn datacenters(reader: &Reader<'_>, key: &str, own: &str) -> Result<Vec<String>, ConfigError> {
    let texts = reader.list(key)?;
    if texts.is_empty() || texts == [""] {
        return Err(reader.error(key, "is missing: name a datacenter, or \"*\" for every one"));
    }
    check_patterns(reader, key, &texts)?;

    let mut patterns = Vec::new();
    for text in &texts {
        if text != "*" {
            name::datacenter(text.trim_end_matches('*')).map_err(|e| reader.error(key, e))?;
        }
        patterns.push(text.to_ascii_lowercase());
    }
    // One list may serve all the datacenters in it, as "*" does.
    patterns.retain(|pattern| pattern != own);
    if patterns.is_empty() {
        let text = format!("is {own:?}, this datacenter itself; name another one");
        return Err(reader.error(key, text));
    }
    Ok(patterns)
}

/// Parses a block into permissions for calls and for connections, which name no datacenter yet.
fn block(reader: &Reader<'_>) -> Result<(Option<Rule>, Option<Connect>), ConfigError> {
    let services = reader.list("services")?;
    check_patterns(reader, "services", &services)?;
    let from_nodes = reader.list("from_nodes")?;
    check_patterns(reader, "from_nodes", &from_nodes)?;
    if from_nodes.is_empty() && reader.get("from_nodes").is_some() {
        return Err(reader.error(
            "from_nodes",
            "is empty: name the nodes that may connect, or remove the key to allow all",
        ));
    }

    let mut kv = reader.list("kv")?;
    for text in &mut kv {
        match text.as_str() {
            "*" => text.clear(),
            "" => {
                let text = "holds \"\"; write the beginning of the keys, or \"*\" for every key";
                return Err(reader.error("kv", text));
            }
            other if other.ends_with('*') => {
                return Err(reader.error(
                    "kv",
                    format!(
                        "holds {other:?}; a beginning of keys needs no * (\"*\" alone is every \
                         key)"
                    ),
                ));
            }
            _ => {}
        }
    }

    let mut read = false;
    let mut write = false;
    let mut connect = false;
    for text in reader.list("operations")? {
        match text.as_str() {
            "read" => read = true,
            "write" => write = true,
            CONNECT => connect = true,
            _ => {
                return Err(reader.error(
                    "operations",
                    format!("holds {text:?}; known are read, write and connect"),
                ));
            }
        }
    }

    let mut methods = Vec::new();
    for text in reader.list("methods")? {
        methods.push(Family::parse(&text).ok_or_else(|| {
            let known = || Family::ALL.iter().map(|f| f.as_str());
            let hint = closest_match(&text, known())
                .map(|k| format!("; did you mean {k:?}?"))
                .unwrap_or_default();
            reader.error(
                "methods",
                format!(
                    "holds {text:?}; known are {}{hint}",
                    known().collect::<Vec<_>>().join(", ")
                ),
            )
        })?);
    }

    let sessions = reader.bool("sessions")?;
    let has_replication = reader.get("replication").is_some();
    let rate = u32::try_from(reader.integer("rate", 1..=1_000_000)?).unwrap_or(0);
    if connect && services.is_empty() {
        return Err(reader.error(
            "services",
            "is missing: name what may be connected to (\"*\": every service)",
        ));
    }

    let ports = |key| -> Result<Vec<u16>, ConfigError> {
        Ok(reader
            .integers(key, 1..=65_535)?
            .into_iter()
            .filter_map(|port| u16::try_from(port).ok())
            .collect())
    };
    let parse_network = |text: &String| {
        network::parse(text).ok_or_else(|| {
            reader.error(
                "networks",
                format!("holds {text:?}; write networks as 10.0.0.0/8"),
            )
        })
    };
    let connections = Connect {
        datacenter: String::new(),
        services: services.clone(),
        ports: ports("ports")?,
        udp_ports: ports("udp_ports")?,
        networks: reader
            .list("networks")?
            .iter()
            .map(parse_network)
            .collect::<Result<_, _>>()?,
        flows: u32::try_from(reader.integer("flows", 1..=1_000_000)?).unwrap_or(0),
        flows_per_client: u32::try_from(reader.integer("flows_per_client", 1..=1_000_000)?)
            .unwrap_or(0),
        rate,
        proxy_protocol: reader.bool("proxy_protocol")?,
        listeners: reader.bool("listeners")?,
        from_nodes,
    };

    let limits = [
        ("ports", !connections.ports.is_empty()),
        ("udp_ports", !connections.udp_ports.is_empty()),
        ("networks", !connections.networks.is_empty()),
        ("flows", connections.flows > 0),
        ("flows_per_client", connections.flows_per_client > 0),
        ("proxy_protocol", connections.proxy_protocol),
        ("listeners", connections.listeners),
        ("from_nodes", !connections.from_nodes.is_empty()),
    ];
    if let Some((key, _)) = limits.iter().find(|(_, set)| *set && !connect) {
        return Err(reader.error(key, "has no effect without \"connect\" in \"operations\""));
    }

    let connects = connect.then_some(connections);
    if connect && !read && !write {
        let unused = [
            ("kv", !kv.is_empty()),
            ("sessions", sessions),
            ("methods", !methods.is_empty()),
            ("replication", has_replication),
        ];
        if let Some((key, _)) = unused.iter().find(|(_, set)| *set) {
            return Err(reader.error(
                key,
                "has no effect where \"operations\" is connect alone: write a block of its own \
                 for it",
            ));
        }
        return Ok((None, connects));
    }

    // The default is read access.
    Ok((
        Some(Rule {
            datacenter: String::new(),
            services,
            kv,
            sessions,
            read: read || !write,
            write,
            methods,
            rate,
            withholds_replication: has_replication && !reader.bool("replication")?,
        }),
        connects,
    ))
}

fn check_patterns(reader: &Reader<'_>, key: &str, patterns: &[String]) -> Result<(), ConfigError> {
    let bad = |text: &&String| {
        text.is_empty() || text.trim_end_matches('*').contains('*') || text.ends_with("**")
    };
    match patterns.iter().find(bad) {
        Some(text) => Err(reader.error(
            key,
            format!("holds {text:?}; write a name, or its beginning and one *"),
        )),
        None => Ok(()),
    }
}

/// Datacenters whose answers are accepted; `None`: not configured, so all are.
pub fn imports(s: &Settings, datacenter: &str) -> Result<Option<Imports>, ConfigError> {
    let mut imports: Option<Imports> = None;
    for (v, origin) in s.raw(&t::IMPORTS) {
        // An empty list accepts no other datacenter.
        let Imports { rules } = imports.get_or_insert_default();
        for_each_object(v, origin, t::IMPORTS.key, &mut |object| {
            let reader = Reader::new(origin, t::IMPORTS.key, object);
            reader.reject_unknown_keys(IMPORT_KEYS)?;
            let sources = datacenters(&reader, "from", datacenter)?;
            let services = reader.list("services")?;
            check_patterns(&reader, "services", &services)?;
            for from in sources {
                let services = services.clone();
                rules.push(Import { from, services });
            }
            Ok(())
        })?;
    }
    Ok(imports)
}

/// Key prefixes to replicate from other datacenters.
pub fn kv_replication(
    s: &Settings,
    datacenter: &str,
) -> Result<Vec<ReplicatedPrefix>, ConfigError> {
    let mut jobs: Vec<ReplicatedPrefix> = Vec::new();
    for (v, origin) in s.raw(&t::KV_REPLICATION) {
        for_each_object(v, origin, t::KV_REPLICATION.key, &mut |object| {
            let reader = Reader::new(origin, t::KV_REPLICATION.key, object);
            reader.reject_unknown_keys(KV_REPLICATION_KEYS)?;
            let from = match reader.string("from")?.as_str() {
                "" => {
                    return Err(
                        reader.error("from", "is missing: name the datacenter that has the keys")
                    );
                }
                text => name::datacenter(text).map_err(|e| reader.error("from", e))?,
            };
            if from == datacenter {
                return Err(reader.error(
                    "from",
                    format!("is {from:?}, this datacenter itself: keys are copied from others"),
                ));
            }

            let source = reader.string("prefix")?;
            if source.is_empty() {
                return Err(reader.error(
                    "prefix",
                    "is missing: write the beginning of the keys, such as \"shared/\"",
                ));
            }
            let target = Some(reader.string("to_prefix")?)
                .filter(|p| !p.is_empty())
                .unwrap_or_else(|| source.clone());
            if let Some(other) = jobs.iter().find(|other| overlap(&other.target, &target)) {
                let text = format!(
                    "copies to {target:?}, which overlaps {:?}, the copy from {}: each key can \
                     have one source",
                    other.target, other.from
                );
                return Err(reader.error("prefix", text));
            }

            let token = reader.string("token")?;
            if !Secret::is_valid(&token) {
                return Err(reader.error("token", "holds characters that a token cannot have"));
            }
            jobs.push(ReplicatedPrefix {
                from,
                source,
                target,
                token: token.into(),
            });
            Ok(())
        })?;
    }
    Ok(jobs)
}

/// Rejects these options on agents, where they would have no effect and give a false sense of
/// security.
pub fn servers_only(s: &Settings, server: bool) -> Result<(), ConfigError> {
    let set = |def: &'static Def| {
        s.raw(def)
            .next()
            .map(|(_, origin)| (def, origin.to_owned()))
    };
    // The gateway of a Consul datacenter applies `exports` in place of servers.
    let is_consuls = s.optional_string(&t::GATEWAY_CONSUL).is_some();
    if is_consuls && !exports(s, "")?.connect.is_empty() {
        let text = "allows \"connect\", but the gateway of a Consul datacenter carries no \
                    connections: remove that operation";
        return Err(s.error(&t::EXPORTS, text));
    }

    let exported = if is_consuls { None } else { set(&t::EXPORTS) };
    match exported
        .or_else(|| set(&t::IMPORTS))
        .or_else(|| set(&t::KV_REPLICATION))
    {
        Some((def, origin)) if !server => Err(ConfigError::new(
            origin,
            format!(
                "key {:?} has its effect on servers only: set it on every server of this \
                 datacenter",
                def.key
            ),
        )),
        _ => Ok(()),
    }
}

/// The datacenters, or their prefixes, that may replicate and promote without a method in the
/// exports.
fn implied_replicas<'a>(s: &Settings, policy: &'a Policy) -> BTreeSet<&'a str> {
    if !s.bool(&t::ACL_ENABLED) {
        return BTreeSet::new();
    }
    let patterns = policy
        .rules
        .iter()
        .flatten()
        .map(|rule| rule.datacenter.as_str());
    // As a name, a prefix matches the blocks that cover all of its datacenters.
    let implied = patterns.filter(|pattern| policy.rights(pattern, "").implies_replication());
    implied.collect()
}

/// Tells an operator who validates a server's files what its exports allow without saying so.
pub fn replication_note(s: &Settings, policy: &Policy) -> Option<String> {
    let replicas = Vec::from_iter(implied_replicas(s, policy).into_iter().map(str::to_owned));
    if replicas.is_empty() || s.optional_string(&t::GATEWAY_CONSUL).is_some() {
        return None;
    }
    Some(format!(
        "the \"exports\" to {} also allow the replication of ACLs and config entries with the \
         replication token, and promotions with an operator's proof. To refuse both to a \
         datacenter, add replication = false to its block",
        some_of(&replicas)
    ))
}

/// Warns a primary whose exports let no datacenter replicate its tokens or its config entries.
pub fn replication_warning(s: &Settings, policy: &Policy) -> Option<String> {
    let primary = s.optional_string(&t::PRIMARY_DATACENTER)?;
    let rules = policy.rules.as_ref()?;
    if !primary.eq_ignore_ascii_case(&s.string(&t::DATACENTER))
        || !implied_replicas(s, policy).is_empty()
    {
        return None;
    }

    let mut has_tokens = !s.bool(&t::ACL_ENABLED);
    let mut has_entries = false;
    for rule in rules.iter().filter(|rule| rule.read) {
        has_tokens |= rule.methods.contains(&Family::Acl);
        has_entries |= rule.methods.is_empty() || rule.methods.contains(&Family::Config);
    }
    if has_tokens && has_entries {
        return None;
    }
    let remedy = if s.bool(&t::ACL_ENABLED) {
        "add a block for them, such as exports { to = \"*\" }, and let none have replication = false"
    } else {
        "add a block for them with methods = [\"config\"]"
    };
    Some(format!(
        "the \"exports\" of this primary stop replication, so changes and revocations reach no \
         other datacenter; {remedy}"
    ))
}

#[cfg(test)]
mod tests {
    use causeway_server::access::exports::Op;

    use super::*;

    fn settings(text: &str) -> Settings {
        let mut settings = Settings::default();
        settings
            .read_text("x", text, !text.starts_with('{'))
            .unwrap();
        settings
    }

    #[test]
    fn exports_in_both_spellings() {
        let json = r#"{"exports":[{"to":"dc2","services":["web","api*"],"kv":["shared/"]},{"to":"*","kv":["*"],"sessions":true,"operations":["write"],"methods":["kv"],"rate":50}]}"#;
        let hcl = "exports {\n to = \"dc2\"\n services = [\"web\", \"api*\"]\n kv = \
                   [\"shared/\"]\n}\nexports {\n to = \"*\"\n kv = [\"*\"]\n sessions = true\n \
                   operations = [\"write\"]\n methods = [\"kv\"]\n rate = 50\n}";
        let want = vec![
            Rule {
                datacenter: "dc2".into(),
                services: vec!["web".into(), "api*".into()],
                kv: vec!["shared/".into()],
                read: true,
                ..Rule::default()
            },
            Rule {
                datacenter: "*".into(),
                kv: vec![String::new()],
                sessions: true,
                write: true,
                methods: vec![Family::Kv],
                rate: 50,
                ..Rule::default()
            },
        ];
        for text in [json, hcl] {
            assert_eq!(
                exports(&settings(text), "dc1").unwrap().rules.as_ref(),
                Some(&want),
                "{text}"
            );
        }
        assert_eq!(exports(&settings("{}"), "dc1").unwrap(), Policy::default());
        assert_eq!(
            exports(&settings(r#"{"exports":[]}"#), "dc1")
                .unwrap()
                .rules,
            Some(Vec::new()),
            "closed"
        );
    }

    #[test]
    fn connections_are_exported_apart_from_questions() {
        let read = |text: &str| exports(&settings(text), "dc1").map_err(|e| e.to_string());
        let connect = vec![Connect {
            datacenter: "dc2".into(),
            services: vec!["db".into()],
            ..Connect::default()
        }];
        let alone =
            "exports {\n to = \"dc2\"\n services = [\"db\"]\n operations = [\"connect\"]\n}\n";
        assert_eq!(
            read(alone),
            Ok(Policy {
                rules: None,
                connect: connect.clone()
            }),
            "closes nothing"
        );
        let both = read(&alone.replace("connect", "connect\", \"read")).unwrap();
        assert_eq!(
            (both.rules.map(|rules| rules.len()), &both.connect),
            (Some(1), &connect)
        );
        let beside = read(&format!("{alone}exports {{\n to = \"dc3\"\n}}\n")).unwrap();
        assert_eq!(
            (beside.rules.map(|rules| rules.len()), &beside.connect),
            (Some(1), &connect)
        );
        let nothing = read(r#"{"exports":{"to":"dc2","operations":["connect"]}}"#).unwrap_err();
        assert!(
            nothing.contains("name what may be connected to"),
            "{nothing}"
        );
        let unused = read(
            r#"{"exports":{"to":"dc2","services":["db"],"kv":["a"],"operations":["connect"]}}"#,
        );
        assert!(unused.is_err_and(|e| e.contains("exports.kv") && e.contains("has no effect")));
        let more = " ports = [4567, 4568]\n flows = 200\n flows_per_client = 20\n rate = 50\n}";
        let galera = read(&alone.replace('}', more)).unwrap();
        let expected = Connect {
            ports: vec![4567, 4568],
            flows: 200,
            flows_per_client: 20,
            rate: 50,
            ..connect[0].clone()
        };
        assert_eq!(galera.connect, [expected]);
        let idle = read(r#"{"exports":{"to":"dc2","services":["db"],"ports":[4567]}}"#);
        assert!(idle.is_err_and(|e| e.contains("exports.ports") && e.contains("has no effect")));
        let external = read(&alone.replace('}', " networks = [\"10.2.0.0/16\"]\n}")).unwrap();
        assert_eq!(
            external.connect[0].networks,
            [network::parse("10.2.0.0/16").unwrap()]
        );
        let host = read(&alone.replace('}', " networks = [\"10.2.0.7\"]\n}"));
        assert!(
            host.is_err_and(|e| e.contains("exports.networks") && e.contains("write networks as"))
        );
        let none = read(&alone.replace('}', " ports = [0]\n}"));
        assert!(none.is_err_and(|e| e.contains("it must be from 1 to 65535")));
    }

    #[test]
    fn from_nodes_never_allows_all_by_accident() {
        let read = |text: &str| exports(&settings(text), "dc1").map_err(|e| e.to_string());
        let with = |operation: &str, nodes: &str| {
            read(&format!(
                r#"{{"exports":{{"to":"dc2","services":["db"],"operations":["{operation}"],"from_nodes":{nodes}}}}}"#
            ))
        };
        let reply = with("connect", r#"["app-*"]"#)
            .unwrap()
            .to_reply("dc1", Some("dc2"));
        assert_eq!(reply.rules[0].from_nodes, ["app-*"]);
        assert_ne!(
            reply.rules[0].operations,
            [CONNECT],
            "release 0.2.0 would admit every node"
        );
        for (operation, nodes, expected) in [
            ("connect", "[]", "is empty"),
            ("connect", r#"["*-1"]"#, "one *"),
            ("read", r#"["app"]"#, "has no effect"),
        ] {
            let error = with(operation, nodes).unwrap_err();
            assert!(
                error.contains("exports.from_nodes") && error.contains(expected),
                "{error}"
            );
        }
    }

    #[test]
    fn errors_name_the_key_and_the_mend() {
        for (text, expected) in [
            (
                r#"{"services":["web"]}"#,
                r#"key "exports.to" is missing: name a datacenter, or "*" for every one"#,
            ),
            (r#"{"to":"dc1"}"#, "this datacenter itself"),
            (r#"{"to":"d/c"}"#, "only a-z"),
            (
                r#"{"to":"*","service":["web"]}"#,
                r#"invalid config key "exports.service"; did you mean "services"?"#,
            ),
            (
                r#"{"to":"*","services":["*web"]}"#,
                "its beginning and one *",
            ),
            (r#"{"to":"*","kv":["a/*"]}"#, "needs no *"),
            (
                r#"{"to":"*","operations":["all"]}"#,
                "known are read, write and connect",
            ),
            (r#"{"to":"*","rate":-1}"#, "it must be from 1"),
            (
                r#"{"to":"*","methods":["heath"]}"#,
                r#"did you mean "health"?"#,
            ),
        ] {
            let error = exports(&settings(&format!(r#"{{"exports":{text}}}"#)), "dc1")
                .unwrap_err()
                .to_string();
            assert!(error.contains(expected), "{error}");
        }
        for (text, expected) in [
            (
                r#"[{"prefix":"a/"}]"#,
                r#"key "kv_replication.from" is missing"#,
            ),
            (
                r#"[{"from":"DC1","prefix":"a/"}]"#,
                "this datacenter itself",
            ),
            (
                r#"[{"from":"dc2"}]"#,
                r#"key "kv_replication.prefix" is missing"#,
            ),
            (
                r#"[{"from":"dc2","prefix":"a/"},{"from":"dc3","prefix":"a/b/"}]"#,
                "each key can have one source",
            ),
            (
                r#"[{"from":"dc2","prefix":"a/","token":"a b"}]"#,
                "characters that a token cannot have",
            ),
            (
                r#"[{"from":"dc2","prefix":"a/"},{"from":"dc3","prefix":"b/","to_prefix":"a/"}]"#,
                "overlaps \"a/\"",
            ),
        ] {
            let error =
                kv_replication(&settings(&format!(r#"{{"kv_replication":{text}}}"#)), "dc1")
                    .unwrap_err()
                    .to_string();
            assert!(error.contains(expected), "{error}");
        }
        let error = servers_only(&settings(r#"{"exports":[]}"#), false)
            .unwrap_err()
            .to_string();
        assert!(error.contains("on servers only"), "{error}");
    }

    #[test]
    fn imports_name_datacenters_and_services() {
        let read = |text: &str| imports(&settings(text), "dc1").map_err(|e| e.to_string());
        assert_eq!(read("{}"), Ok(None));
        assert_eq!(
            read(r#"{"imports":[]}"#),
            Ok(Some(Imports::default())),
            "from nowhere"
        );
        let rules = vec![Import {
            from: "dc2".into(),
            services: vec!["web".into(), "api-*".into()],
        }];
        assert_eq!(
            read("imports {\n from = \"DC2\"\n services = [\"web\", \"api-*\"]\n}"),
            Ok(Some(Imports { rules }))
        );
        for (text, expected) in [
            (
                r#"{"services":["web"]}"#,
                r#"key "imports.from" is missing"#,
            ),
            (r#"{"from":"dc1"}"#, "this datacenter itself"),
            (
                r#"{"from":"*","services":["*web"]}"#,
                "its beginning and one *",
            ),
            (
                r#"{"from":"*","kv":["a"]}"#,
                r#"invalid config key "imports.kv""#,
            ),
        ] {
            let error = read(&format!(r#"{{"imports":{text}}}"#)).unwrap_err();
            assert!(error.contains(expected), "{error}");
        }
    }

    #[test]
    fn to_and_from_take_lists_and_prefixes() {
        let text = r#"
            exports { to = ["DC2", "dc1", "shop-*"] services = ["web"] operations = ["read", "connect"] }
            imports { from = ["dc2", "hub*"] services = ["web"] }"#;
        let policy = exports(&settings(text), "dc1").unwrap();
        let callers = policy.connect.iter().map(|it| it.datacenter.as_str());
        assert_eq!(Vec::from_iter(callers), ["dc2", "shop-*"]);
        let imports = imports(&settings(text), "dc1").unwrap();
        for (datacenter, is_exported, is_imported) in [
            ("dc2", true, true),
            ("shop-7", true, false),
            ("hub2", false, true),
            ("shop", false, false),
        ] {
            let rights = policy.rights(datacenter, "dc1");
            assert_eq!(rights.service(Family::View, Op::Read, "web"), is_exported);
            let found = causeway_proto::imports::is_imported(imports.as_ref(), datacenter, "web");
            assert_eq!(found, is_imported, "{datacenter}");
        }

        for (to, expected) in [
            ("[]", "is missing"),
            (r#"["dc2", ""]"#, "its beginning and one *"),
            (r#""*-1""#, "its beginning and one *"),
            (r#""dc2,dc3""#, r#"["dc2","dc3"]"#),
            (r#"["dc2,dc3"]"#, "only a-z"),
            (r#"["dc1"]"#, "this datacenter itself"),
        ] {
            let text = format!("exports {{ to = {to} }}");
            let error = exports(&settings(&text), "dc1").unwrap_err().to_string();
            assert!(
                error.contains("exports.to") && error.contains(expected),
                "{error}"
            );
        }
    }

    #[test]
    fn implied_replication_is_named_and_its_absence_warned_of() {
        let primary = r#"datacenter = "dc1" primary_datacenter = "dc1" acl { enabled = true }"#;
        let closed = r#"exports { to = "*" replication = false }"#;
        let web = r#"exports { to = ["dc2", "shop-*"] services = ["web"] }"#;
        for (blocks, named, is_warned) in [
            (String::new(), None, false),
            ("exports = []".to_owned(), None, true),
            (web.to_owned(), Some("dc2, shop-*"), false),
            (
                format!("{web} {}", closed.replace('*', "s*")),
                Some("dc2"),
                false,
            ),
            (format!("{web} {closed}"), None, true),
        ] {
            let settings = settings(&format!("{primary} {blocks}"));
            let policy = exports(&settings, "dc1").unwrap();
            let note = replication_note(&settings, &policy);
            let names = note.as_ref().and_then(|note| {
                Some(
                    note.strip_prefix("the \"exports\" to ")?
                        .split_once(" also")?
                        .0,
                )
            });
            assert_eq!(names, named, "{blocks}");
            assert_eq!(
                replication_warning(&settings, &policy).is_some(),
                is_warned,
                "{blocks}"
            );
        }
    }

    #[test]
    fn copies_keep_or_change_the_name() {
        let text = r#"{"kv_replication":[{"from":"dc2","prefix":"a/"},{"from":"dc2","prefix":"b/","to_prefix":"from-dc2/b/"}]}"#;
        let jobs = kv_replication(&settings(text), "dc1").unwrap();
        assert_eq!(
            (jobs[0].target.as_str(), jobs[1].target.as_str()),
            ("a/", "from-dc2/b/")
        );
        assert_eq!(jobs[0].token.get(), None);
    }

    #[test]
    fn a_copy_has_a_token_of_its_own_that_is_not_shown() {
        let text = r#"{"kv_replication":[{"from":"dc2","prefix":"a/","token":"s3cret"}]}"#;
        let jobs = kv_replication(&settings(text), "dc1").unwrap();
        assert_eq!(jobs[0].token.get(), Some("s3cret"));
        assert!(!format!("{jobs:?}").contains("s3cret"));
    }
}
