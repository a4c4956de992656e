//! Rules for which crate and which module may import which.

use std::collections::{BTreeMap, BTreeSet};

use crate::imports::Modules;
use crate::sources::{code, dependencies, product_crates, whole_product};

/// Each crate of the product, and the crates that it may depend on besides `causeway-util`. The
/// three roles never depend on each other.
const CRATES: &[(&str, &[&str])] = &[
    ("common/util", &[]),
    ("proto", &[]),
    ("certs", &["proto"]),
    ("common/rpc", &["proto", "certs"]),
    ("dc-server", &["proto", "certs", "rpc"]),
    ("wan-gateway", &["proto", "certs", "rpc"]),
    ("common/gossip", &["proto", "certs", "rpc"]),
    ("client-agent/api", &["proto"]),
    ("client-agent", &["proto", "certs", "rpc", "gossip", "api"]),
    ("client-agent/tunnel", &["proto", "rpc", "api", "agent"]),
    (
        "client-agent/dns",
        &["proto", "certs", "rpc", "api", "agent", "tunnel"],
    ),
    (
        "client-agent/http",
        &["proto", "certs", "rpc", "api", "agent", "tunnel"],
    ),
    ("app/consul", &["proto", "certs", "rpc", "api", "agent"]),
    ("app/kubernetes", &["proto", "api"]),
];

/// The crates above the roles, in order: each may depend on all of [`CRATES`], and on those before
/// it.
const TOP_CRATES: [&str; 3] = ["app/config", "app/node", "app/cli"];

#[test]
fn crates_depend_only_on_those_below_them() {
    for directory in product_crates()
        .iter()
        .filter(|directory| !TOP_CRATES.contains(&directory.as_str()))
    {
        let entry = CRATES.iter().find(|(listed, _)| listed == directory);
        let (_, allowed) = entry.unwrap_or_else(|| panic!("list {directory} in CRATES"));
        for dependency in dependencies(directory) {
            let is_allowed = dependency
                .strip_prefix("causeway-")
                .is_none_or(|name| name == "util" || allowed.contains(&name));
            assert!(
                is_allowed,
                "{directory} depends on {dependency}; it may depend on {allowed:?}"
            );
        }
    }

    for library in ["tokio", "quinn", "rustls", "openraft"] {
        assert!(
            !dependencies("proto").iter().any(|name| name == library),
            "proto does no I/O, but depends on {library}"
        );
    }
}

#[test]
fn only_the_node_connects_the_roles() {
    for (path, text) in whole_product()
        .into_iter()
        .filter(|(path, _)| !path.starts_with("app/node"))
    {
        let code = code(&text);
        let roles = ["causeway_server", "causeway_agent", "causeway_gateway"];
        let named = roles.iter().filter(|role| code.contains(*role)).count();
        assert!(
            named <= 1,
            "{} names {named} roles; app/node alone connects them",
            path.display()
        );
    }
}

/// A module and a sibling that it imports, with the imports.
type Siblings = BTreeMap<(String, String), BTreeSet<String>>;

/// Sibling modules must not import each other in a cycle, at any depth.
///
/// An import is each path after `crate::`, `super::` or the name of an imported module, in `use`
/// declarations and in code, that leads from a file of one module (or its submodules) to an item of
/// a sibling (or its submodules). A re-export counts for the module that defines the item. Imports
/// between a module and its own submodules do not count, and neither do tests.
#[test]
fn no_siblings_import_each_other_in_a_cycle() {
    let mut found = Vec::new();
    for directory in product_crates() {
        let source = format!("{directory}/src");
        let modules = Modules::of(&source);
        let mut graph: BTreeMap<Vec<String>, Siblings> = BTreeMap::new();
        for (path, module, code) in &modules.files {
            for (home, named) in modules.imports(module, code) {
                let same = module
                    .iter()
                    .zip(&home)
                    .take_while(|(own, other)| own == other)
                    .count();
                if let (Some(own), Some(other)) = (module.get(same), home.get(same)) {
                    let mut import = format!("{} names {}", path.display(), named.join("::"));
                    if !named.starts_with(&home) {
                        import += &format!(", which is in {}", home.join("::"));
                    }
                    let edges = graph.entry(module[..same].to_vec()).or_default();
                    edges
                        .entry((own.clone(), other.clone()))
                        .or_default()
                        .insert(import);
                }
            }
        }
        for (parent, edges) in graph {
            let reached = |from: &str| {
                let (mut seen, mut next) = (BTreeSet::new(), vec![from.to_owned()]);
                while let Some(at) = next.pop() {
                    let new = edges
                        .keys()
                        .filter(|(own, _)| *own == at)
                        .map(|(_, other)| other.clone());
                    next.extend(new.filter(|other| seen.insert(other.clone())));
                }
                seen
            };
            let reach: BTreeMap<&str, BTreeSet<String>> = edges
                .keys()
                .map(|(own, _)| (own.as_str(), reached(own)))
                .collect();
            let mut cycles = BTreeSet::new();
            for (name, others) in reach
                .iter()
                .filter(|(name, others)| others.contains(**name))
            {
                let back = others.iter().filter(|other| {
                    reach
                        .get(other.as_str())
                        .is_some_and(|all| all.contains(*name))
                });
                cycles.insert(back.cloned().collect::<Vec<String>>());
            }
            let parent = [source.clone()]
                .into_iter()
                .chain(parent)
                .collect::<Vec<_>>()
                .join("/");
            for cycle in cycles {
                let closing = edges
                    .iter()
                    .filter(|((own, other), _)| cycle.contains(own) && cycle.contains(other));
                let imports: Vec<String> = closing
                    .flat_map(|(_, imports)| imports.iter().cloned())
                    .collect();
                found.push(format!(
                    "{parent}: {} import each other in a cycle:\n    {}",
                    cycle.join(", "),
                    imports.join("\n    ")
                ));
            }
        }
    }
    assert!(found.is_empty(), "{}", found.join("\n"));
}

/// Crate, module, and the lower modules that it may import. Modules that are not listed are above
/// all of these.
const LAYERS: &[(&str, &str, &[&str])] = &[
    (
        "dc-server",
        "route",
        &[
            "access",
            "audit",
            "consensus",
            "continuity",
            "gateways",
            "heartbeat",
            "store",
        ],
    ),
    (
        "dc-server",
        "rpc",
        &[
            "audit",
            "heartbeat",
            "restore",
            "moving",
            "primary",
            "access",
            "replicate",
            "store",
            "feature",
        ],
    ),
    (
        "dc-server",
        "leader",
        &[
            "restore",
            "moving",
            "primary",
            "access",
            "replicate",
            "consensus",
            "gateways",
            "store",
            "feature",
        ],
    ),
    (
        "dc-server",
        "primary",
        &[
            "access",
            "replicate",
            "continuity",
            "gateways",
            "store",
            "feature",
        ],
    ),
    (
        "dc-server",
        "access",
        &["replicate", "continuity", "gateways", "store", "feature"],
    ),
    ("dc-server", "restore", &["primary", "store"]),
    (
        "dc-server",
        "replicate",
        &["continuity", "gateways", "store"],
    ),
    ("dc-server", "continuity", &["store"]),
    ("dc-server", "consensus", &["audit", "store", "feature"]),
    ("dc-server", "audit", &["store"]),
    ("dc-server", "moving", &["store"]),
    ("dc-server", "gateways", &[]),
    ("dc-server", "heartbeat", &[]),
    ("dc-server", "store", &["feature"]),
    ("dc-server", "feature", &[]),
    (
        "wan-gateway",
        "calls",
        &["link", "directory", "transport", "config"],
    ),
    ("wan-gateway", "federation", &["transport", "config"]),
    (
        "wan-gateway",
        "diagnostics",
        &["link", "directory", "transport", "config"],
    ),
    ("wan-gateway", "link", &["transport"]),
    ("wan-gateway", "config", &["transport"]),
    ("wan-gateway", "transport", &[]),
    ("wan-gateway", "directory", &[]),
    (
        "client-agent/dns",
        "encrypted",
        &["server", "lookup", "config", "response_limit", "message"],
    ),
    (
        "client-agent/dns",
        "server",
        &["lookup", "config", "response_limit", "message"],
    ),
    (
        "client-agent/dns",
        "lookup",
        &["config", "zones", "response_limit", "message"],
    ),
    (
        "client-agent/dns",
        "config",
        &["zones", "response_limit", "message"],
    ),
    ("client-agent/dns", "zones", &["message"]),
    ("client-agent/dns", "response_limit", &["message"]),
    ("client-agent/dns", "message", &[]),
    (
        "client-agent/http",
        "router",
        &["records", "v1", "call", "web_ui", "message"],
    ),
    ("client-agent/http", "v1", &["call", "web_ui", "message"]),
    ("client-agent/http", "call", &["web_ui", "message"]),
    ("client-agent/http", "web_ui", &["message"]),
    ("client-agent/http", "message", &[]),
    (
        "client-agent/tunnel",
        "caller",
        &[
            "carrier",
            "flow",
            "frame",
            "exports",
            "instances",
            "address",
            "host",
        ],
    ),
    (
        "client-agent/tunnel",
        "receiver",
        &[
            "gateway",
            "carrier",
            "audit",
            "flow",
            "frame",
            "exports",
            "instances",
            "address",
            "host",
        ],
    ),
    (
        "client-agent/tunnel",
        "gateway",
        &["carrier", "audit", "frame", "exports"],
    ),
    ("client-agent/tunnel", "carrier", &["flow", "frame", "host"]),
    ("client-agent/tunnel", "flow", &["frame"]),
    ("app/config", "options", &["version"]),
];

#[test]
fn modules_import_only_what_is_below_them() {
    let mut wrong = BTreeSet::new();
    let mut crates = BTreeMap::new();
    for (directory, layer, below) in LAYERS {
        let modules = crates
            .entry(directory)
            .or_insert_with(|| Modules::of(&format!("{directory}/src")));
        let files: Vec<_> = modules
            .files
            .iter()
            .filter(|(_, module, _)| module.first().is_some_and(|name| name == layer))
            .collect();
        assert!(!files.is_empty(), "{directory} has no module {layer}");

        for (path, module, code) in files {
            for (home, _) in modules.imports(module, code) {
                if let Some(other) = home
                    .first()
                    .filter(|other| other != layer && !below.contains(&other.as_str()))
                {
                    wrong.insert(format!(
                        "{} imports {other}; {layer} may import {below:?}",
                        path.display()
                    ));
                }
            }
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}
