//! Architecture tests: rules for dependencies, imports and source code that the compiler does not enforce. They read manifests and sources.
#![allow(clippy::disallowed_methods, reason = "tests touch the world")]

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

const ROLES: [&str; 3] = ["causeway-server", "causeway-agent", "causeway-gateway"];

fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

/// Whether a file contains only tests.
fn is_test(path: &Path) -> bool {
    let named = |name: &str| {
        name == "tests"
            || name == "testing"
            || name == "simulation"
            || name == "fake"
            || name == "fuzz"
            || name == "suite"
            || name.ends_with("_tests")
    };
    path.file_stem().is_some_and(|n| named(&n.to_string_lossy()))
        || path.components().any(|c| named(&c.as_os_str().to_string_lossy()))
}

/// All Rust sources in a folder except tests, with their paths from the repository root.
fn product(folder: &str) -> Vec<(PathBuf, String)> {
    sources(folder).into_iter().filter(|(path, _)| !is_test(path)).collect()
}

/// All Rust sources in a folder, with their paths from the repository root.
fn sources(folder: &str) -> Vec<(PathBuf, String)> {
    fn walk(dir: &Path, out: &mut Vec<(PathBuf, String)>) {
        let mut entries: Vec<_> = fs::read_dir(dir).unwrap().map(|e| e.unwrap().path()).collect();
        entries.sort();
        for path in entries {
            if path.is_dir() {
                if path.file_name().is_some_and(|n| n != "target") {
                    walk(&path, out);
                }
            } else if path.extension().is_some_and(|e| e == "rs") {
                let text = fs::read_to_string(&path).unwrap();
                out.push((path.strip_prefix(root()).unwrap().to_owned(), text));
            }
        }
    }
    let mut out = Vec::new();
    walk(&root().join(folder), &mut out);
    assert!(!out.is_empty(), "{folder} has no sources");
    out
}

/// The code of a source file, without tests and comments.
fn code(text: &str) -> String {
    let text = text.find("#[cfg(test)]\nmod tests {").map_or(text, |end| &text[..end]);
    let text = text.find("#[cfg(test)]\n#[allow").map_or(text, |end| &text[..end]);
    let mut lines = text.lines().filter(|line| !line.trim_start().starts_with("//"));
    let mut code = String::new();
    while let Some(line) = lines.next() {
        if line.trim_start() == "#[cfg(test)]" {
            // The last line of an item has the indentation of its first line, as the code is formatted.
            let margin = line.len() - line.trim_start().len();
            let ends = |line: &&str| {
                let is_inside = line.get(margin..).is_none_or(|rest| rest.is_empty() || rest.starts_with([' ', '#']));
                !is_inside && line.ends_with(['}', ';', ','])
            };
            lines.find(ends);
            continue;
        }
        code.push_str(line);
        code.push('\n');
    }
    code
}

fn dependencies(folder: &str) -> String {
    let manifest = fs::read_to_string(root().join(folder).join("Cargo.toml")).unwrap();
    let start = manifest.find("[dependencies]").unwrap();
    let rest = &manifest[start + 14..];
    rest.split("\n[").next().unwrap_or_default().to_owned()
}

#[test]
fn siblings_never_name_each_other_and_proto_names_nobody() {
    for (folder, own) in [("dc-server", ROLES[0]), ("client-agent", ROLES[1]), ("wan-gateway", ROLES[2])] {
        for other in ROLES.iter().filter(|r| **r != own) {
            assert!(!dependencies(folder).contains(other), "{folder} depends on its sibling {other}");
        }
    }
    for name in ROLES.iter().chain(&["causeway-certs", "tokio.", "quinn", "rustls", "axum", "openraft"]) {
        assert!(!dependencies("proto").contains(name), "proto depends on {name}");
    }
    for role in ROLES {
        assert!(!dependencies("certs").contains(role), "certs depends on {role}");
    }
}

#[test]
fn only_run_sees_all_roles() {
    for (path, text) in sources("src") {
        let named = ["causeway_server", "causeway_agent", "causeway_gateway"]
            .iter()
            .filter(|r| code(&text).contains(*r))
            .count();
        let allowed = if path.starts_with("src/node/src") { 3 } else { 1 };
        // The log module contains the names in strings, to set log levels.
        assert!(
            named <= allowed || path == Path::new("src/node/src/log.rs"),
            "{} names {named} roles; src/node/src alone wires them",
            path.display()
        );
    }
}

/// The modules of each folder in dependency order: a module must not import later ones, not even by a re-export.
const FLOORS: &[(&str, &[&str])] = &[
    (
        "proto/src",
        &[
            "backoff",
            "clock",
            "flow",
            "format",
            "name",
            "kinds",
            "member",
            "jobs",
            "vivaldi",
            "imports",
            "registration",
            "filter",
            "access",
            "limits",
            "call",
        ],
    ),
    (
        "proto/src/call",
        &["unary", "trace", "meta", "rejection", "body_token", "method", "peer", "door", "services", "in_process"],
    ),
    (
        "certs/src",
        &[
            "clock",
            "stream",
            "tasks",
            "error",
            "files",
            "verify",
            "issue_time",
            "issue",
            "trust",
            "tls",
            "link",
            "dial",
            "serve",
        ],
    ),
    ("certs/src/issue", &["signature", "authority", "certificates", "requests", "renewal"]),
    (
        "certs/src/trust",
        &[
            "tls_builders",
            "revocation",
            "agents",
            "expiry",
            "refused_callers",
            "material",
            "signed_statement",
            "succession",
        ],
    ),
    (
        "client-agent/src",
        &[
            "base64",
            "wan_address",
            "service_ports",
            "process",
            "metrics",
            "registry",
            "acl",
            "views",
            "servers",
            "gossip",
            "failover",
            "sync",
            "events",
            "coordinates",
            "reach",
            "dns",
            "http",
            "checks",
            "exec",
            "watches",
        ],
    ),
    (
        "client-agent/dns/src",
        &["message", "response_limit", "config", "lookup", "server", "encrypted", "driver", "reference"],
    ),
    ("client-agent/http/src", &["json", "message", "cache", "web_ui", "call", "v1", "records", "router", "server"]),
    ("src", &["version", "consul", "options", "plan", "log", "datadir", "run", "command"]),
    ("src/config/src/options", &["def", "table", "value", "load", "reference"]),
    (
        "src/node/src",
        &[
            "ports",
            "error",
            "systemd",
            "process_limits",
            "rate_limits",
            "certificates",
            "acl",
            "shared",
            "dns",
            "checks",
            "telemetry",
            "calls",
            "server",
            "gossip",
            "gateway",
            "remote_exec",
            "reach",
            "agent",
            "auto_encrypt",
            "renewal",
            "address",
            "http",
            "watches",
            "check",
            "reload",
            "rotation",
            "node",
            "consul_member",
            "start",
        ],
    ),
    (
        "src/cli/src",
        &[
            "cli",
            "client",
            "keygen",
            "acl",
            "agent",
            "catalog",
            "changes",
            "config",
            "debug",
            "dev",
            "event",
            "exec",
            "federation",
            "import",
            "info",
            "keyring",
            "kv",
            "lock",
            "man",
            "members",
            "membership",
            "monitor",
            "operator",
            "peering",
            "reach",
            "reference",
            "rtt",
            "services",
            "snapshot",
            "tls",
            "troubleshoot",
            "unsupported",
            "validate",
            "version",
            "watch",
        ],
    ),
];

/// The module path of a source file, from the crate root.
fn module(path: &Path) -> Vec<String> {
    let parts: Vec<String> = path.with_extension("").iter().map(|part| part.to_string_lossy().into_owned()).collect();
    let source = parts.iter().position(|part| part == "src").unwrap();
    let names = parts[source + 1..].to_vec();
    names.into_iter().filter(|name| !matches!(name.as_str(), "mod" | "lib" | "main")).collect()
}

/// Parses a path or a group of paths after `base`: pushes each with the name that it gets in the importing module. Returns the remaining text.
fn read<'a>(text: &'a str, base: &[String], out: &mut Vec<(String, Vec<String>)>) -> &'a str {
    let word =
        |text: &'a str| text.split_at(text.find(|c: char| !c.is_alphanumeric() && c != '_').unwrap_or(text.len()));
    let text = text.trim_start();
    if let Some(mut rest) = text.strip_prefix('{') {
        loop {
            rest = rest.trim_start_matches(|c: char| c == ',' || c.is_whitespace());
            if rest.is_empty() || rest.starts_with('}') {
                return rest.strip_prefix('}').unwrap_or(rest);
            }
            let after = read(rest, base, out);
            rest =
                if after.len() == rest.len() { &rest[rest.chars().next().map_or(0, char::len_utf8)..] } else { after };
        }
    }
    let (name, rest) = word(text);
    let path: Vec<String> = base.iter().cloned().chain((name != "self").then(|| name.to_owned())).collect();
    if let Some(rest) = rest.strip_prefix("::") {
        return read(rest, &path, out);
    }
    let (alias, rest) = rest.strip_prefix(" as ").map_or((path.last().map_or("", |name| name), rest), word);
    out.push((alias.to_owned(), path.clone()));
    rest
}

/// All paths to items of the same crate that the code contains, from the crate root.
fn named(module: &[String], code: &str) -> Vec<Vec<String>> {
    let mut out = Vec::new();
    for start in ["crate::", "super::"] {
        for (at, _) in code.match_indices(start) {
            if code[..at].ends_with(|c: char| c.is_alphanumeric() || "_:$".contains(c)) {
                continue;
            }
            let (base, rest) = from_root(module, &code[at..]);
            read(rest, &base, &mut out);
        }
    }
    out.into_iter().map(|(_, path)| path).collect()
}

/// Resolves the beginning of a path (`crate`, `self`, `super`); returns the module and the remaining path.
fn from_root<'a>(module: &[String], path: &'a str) -> (Vec<String>, &'a str) {
    if let Some(rest) = path.strip_prefix("crate::") {
        return (Vec::new(), rest);
    }
    let (mut base, mut rest) = (module.to_vec(), path.strip_prefix("self::").unwrap_or(path));
    while let Some(path) = rest.strip_prefix("super::") {
        base.pop();
        rest = path;
    }
    (base, rest)
}

/// The modules of a crate, without tests.
struct Modules {
    /// Path from the repository root, module path, code.
    files: Vec<(PathBuf, Vec<String>, String)>,
    /// The imports of each module: the local name, and the path from the crate root.
    uses: BTreeMap<Vec<String>, Vec<(String, Vec<String>)>>,
}

impl Modules {
    fn of(source: &str) -> Self {
        let read = |(path, text): (PathBuf, String)| (path.clone(), module(&path), code(&text));
        let mut modules = Self { files: product(source).into_iter().map(read).collect(), uses: BTreeMap::new() };
        let all: BTreeSet<Vec<String>> = modules.files.iter().map(|(_, module, _)| module.clone()).collect();
        for (_, module, code) in &modules.files {
            let mut uses = Vec::new();
            for line in code.split_inclusive(';') {
                let Some((before, path)) = line.rsplit_once("use ") else { continue };
                let visible = before.rsplit('\n').next().unwrap_or_default().trim();
                if !visible.is_empty() && !visible.starts_with("pub") {
                    continue;
                }
                let (base, rest) = from_root(module, path);
                let first = rest.split(|c: char| !c.is_alphanumeric() && c != '_').next().unwrap_or_default();
                let child: Vec<String> = module.iter().cloned().chain([first.to_owned()]).collect();
                if rest.len() < path.len() || all.contains(&child) {
                    self::read(rest, &base, &mut uses);
                }
            }
            modules.uses.insert(module.clone(), uses);
        }
        modules
    }

    /// The module that defines the item at a path, after following re-exports.
    fn home(&self, path: &[String]) -> Vec<String> {
        let mut path = path.to_vec();
        // Limit the length of a chain of re-exports, in case it is a cycle.
        for _ in 0..8 {
            let depth = (0..=path.len()).rev().find(|depth| self.uses.contains_key(&path[..*depth])).unwrap_or(0);
            let (module, rest) = path.split_at(depth);
            let Some(name) = rest.first() else { return path };
            let Some((_, target)) = self.uses.get(module).and_then(|uses| uses.iter().find(|(known, _)| known == name))
            else {
                return module.to_vec();
            };
            path = target.iter().chain(&rest[1..]).cloned().collect();
        }
        path
    }

    /// The imports of a file: the module that defines the item, and the path that the code uses.
    fn imports(&self, module: &[String], code: &str) -> Vec<(Vec<String>, Vec<String>)> {
        let mut paths = named(module, code);
        // Also paths that begin with an imported module: `use super::other;`, then `other::Item`.
        let uses = self.uses.get(module).into_iter().flatten();
        for (name, target) in uses.filter(|(_, path)| self.uses.contains_key(path)) {
            for (at, start) in code.match_indices(&format!("{name}::")) {
                if !code[..at].ends_with(|c: char| c.is_alphanumeric() || "_:$".contains(c)) {
                    let mut found = Vec::new();
                    read(&code[at + start.len()..], target, &mut found);
                    paths.extend(found.into_iter().map(|(_, path)| path));
                }
            }
        }
        paths.into_iter().map(|path| (self.home(&path), path)).collect()
    }
}

const SOURCES: [&str; 6] = ["src", "proto/src", "certs/src", "dc-server/src", "client-agent/src", "wan-gateway/src"];

/// Sibling modules that are known to import each other in a cycle: (folder, modules in alphabetical order). Do not add entries. When a
/// cycle is removed or gets smaller, remove or shorten its entry: the test fails until then.
const CIRCLES: &[(&str, &[&str])] = &[];

/// A module and a sibling that it imports, with the imports.
type Siblings = BTreeMap<(String, String), BTreeSet<String>>;

/// Sibling modules must not import each other in a cycle, at any depth.
///
/// An import is each path after `crate::`, `super::` or the name of an imported module, in `use` declarations and in code, that leads from
/// a file of one module (or its submodules) to an item of a sibling (or its submodules). A re-export counts for the module that defines the
/// item. Imports between a module and its own submodules do not count, and neither do tests.
#[test]
fn no_siblings_import_each_other_in_a_circle() {
    let mut found = Vec::new();
    for source in SOURCES {
        let modules = Modules::of(source);
        let mut graph: BTreeMap<Vec<String>, Siblings> = BTreeMap::new();
        for (path, module, code) in &modules.files {
            for (home, named) in modules.imports(module, code) {
                let same = module.iter().zip(&home).take_while(|(own, other)| own == other).count();
                if let (Some(own), Some(other)) = (module.get(same), home.get(same)) {
                    let mut import = format!("{} names {}", path.display(), named.join("::"));
                    if !named.starts_with(&home) {
                        import += &format!(", which is in {}", home.join("::"));
                    }
                    let edges = graph.entry(module[..same].to_vec()).or_default();
                    edges.entry((own.clone(), other.clone())).or_default().insert(import);
                }
            }
        }
        for (folder, edges) in graph {
            let reached = |from: &str| {
                let (mut seen, mut next) = (BTreeSet::new(), vec![from.to_owned()]);
                while let Some(at) = next.pop() {
                    let new = edges.keys().filter(|(own, _)| *own == at).map(|(_, other)| other.clone());
                    next.extend(new.filter(|other| seen.insert(other.clone())));
                }
                seen
            };
            let reach: BTreeMap<&str, BTreeSet<String>> =
                edges.keys().map(|(own, _)| (own.as_str(), reached(own))).collect();
            let mut circles = BTreeSet::new();
            for (name, others) in reach.iter().filter(|(name, others)| others.contains(**name)) {
                let back =
                    others.iter().filter(|other| reach.get(other.as_str()).is_some_and(|all| all.contains(*name)));
                circles.insert(back.cloned().collect::<Vec<String>>());
            }
            let folder = [source.to_owned()].into_iter().chain(folder).collect::<Vec<_>>().join("/");
            for circle in circles {
                let closing = edges.iter().filter(|((own, other), _)| circle.contains(own) && circle.contains(other));
                let imports: Vec<String> = closing.flat_map(|(_, imports)| imports.iter().cloned()).collect();
                found.push((folder.clone(), circle, imports));
            }
        }
    }
    let is_known =
        |folder: &str, circle: &[String]| CIRCLES.iter().any(|(of, known)| *of == folder && circle == *known);
    let mut wrong: Vec<String> = found
        .iter()
        .filter(|(folder, circle, _)| !is_known(folder, circle))
        .map(|(folder, circle, imports)| {
            format!("{folder}: {} import each other in a circle:\n    {}", circle.join(", "), imports.join("\n    "))
        })
        .collect();
    for (folder, known) in CIRCLES {
        if !found.iter().any(|(of, circle, _)| of == folder && circle == known) {
            wrong.push(format!("{folder}: {} are no longer a circle: shorten CIRCLES", known.join(", ")));
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[test]
fn no_module_names_one_that_stands_above_it() {
    let code = "use super::{b::{C, d}, e};\n crate::x::y(super::super::f);";
    let found: Vec<String> = named(&["m".into(), "a".into()], code).iter().map(|path| path.join("::")).collect();
    assert_eq!(found, ["x::y", "m::b::C", "m::b::d", "m::e", "f"]);

    let mut wrong = Vec::new();
    let crates = SOURCES.map(|source| (source, Modules::of(source)));
    for (folder, floors) in FLOORS {
        let (_, modules) = crates.iter().find(|(source, _)| Path::new(folder).starts_with(source)).unwrap();
        let root = module(Path::new(folder));
        let floor = |name: &String| floors.iter().position(|other| other == name);
        let mut seen = BTreeSet::new();
        for (path, module, code) in &modules.files {
            let Some(own) = module.strip_prefix(root.as_slice()).and_then(<[_]>::first) else { continue };
            if seen.insert(own) && floor(own).is_none() {
                wrong.push(format!("{folder}: list {own} in FLOORS, behind the modules that it imports"));
            }
            for (home, named) in modules.imports(module, code) {
                let Some(other) = home.strip_prefix(root.as_slice()).and_then(<[_]>::first) else { continue };
                if floor(other) > floor(own) {
                    let named = named.join("::");
                    wrong.push(format!("{} names {named}, of {other}, which stands above {own}", path.display()));
                }
            }
        }
        for name in floors.iter().filter(|name| !seen.iter().any(|seen| seen == *name)) {
            wrong.push(format!("{folder} has no module {name}"));
        }
    }
    wrong.dedup();
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

/// Checks, remote execution and watches use only the JSON types of the HTTP API.
#[test]
fn beside_the_http_api_only_its_documents_are_known() {
    for folder in ["checks", "exec", "watches"] {
        for (path, text) in product(&format!("client-agent/src/{folder}")) {
            for name in named(&module(&path), &code(&text)) {
                let is_known = name.first().is_none_or(|of| of != "http") || name.get(1).is_some_and(|of| of == "json");
                assert!(is_known, "{} names {}", path.display(), name.join("::"));
            }
        }
    }
}

#[test]
fn only_drivers_touch_the_world() {
    for folder in ["proto/src", "certs/src", "dc-server/src", "client-agent/src", "wan-gateway/src"] {
        for (path, text) in product(folder) {
            let is_driver = path.file_name().is_some_and(|n| n == "driver.rs")
                || path
                    .components()
                    .any(|c| c.as_os_str() == "driver" || c.as_os_str() == "tests" || c.as_os_str() == "testing");
            if is_driver {
                continue;
            }
            let code = code(&text);
            for word in [
                "allow(clippy::disallowed_methods",
                "Instant::now()",
                "SystemTime::now()",
                "tokio::spawn(",
                "thread::spawn(",
                "rand::rng()",
                "rand::random",
            ] {
                assert!(!code.contains(word), "{} says {word}; only driver.rs files touch the world", path.display());
            }
        }
    }
}

/// Crate, module, and the lower modules that it may import. Modules that are not listed are above all of these.
const LAYERS: &[(&str, &str, &[&str])] = &[
    ("dc-server", "route", &["access", "consensus", "gateways", "store"]),
    ("dc-server", "rpc", &["access", "replicate", "store", "feature"]),
    ("dc-server", "leader", &["access", "replicate", "consensus", "gateways", "store", "feature"]),
    ("dc-server", "access", &["gateways", "store", "feature"]),
    ("dc-server", "replicate", &["gateways", "store"]),
    ("dc-server", "consensus", &["store", "feature"]),
    ("dc-server", "gateways", &[]),
    ("dc-server", "store", &["feature"]),
    ("dc-server", "feature", &[]),
    ("wan-gateway", "calls", &["link", "directory", "transport", "config"]),
    ("wan-gateway", "federation", &["transport", "config"]),
    ("wan-gateway", "diagnostics", &["link", "directory", "transport", "config"]),
    ("wan-gateway", "link", &["transport"]),
    ("wan-gateway", "config", &["transport"]),
    ("wan-gateway", "transport", &[]),
    ("wan-gateway", "directory", &[]),
];

/// The modules of its crate that a file imports, by `crate::` or by as many `super::` as lead to the crate root.
fn modules_named(path: &Path, text: &str) -> Vec<String> {
    let below = path.components().skip_while(|c| c.as_os_str() != "src").skip(1).count();
    let code = code(text).replace(&"super::".repeat(below), "crate::");
    let name =
        |rest: &str| rest.split(|c: char| !c.is_alphanumeric() && c != '_').next().unwrap_or_default().to_owned();
    code.split("crate::").skip(1).map(name).collect()
}

#[test]
fn modules_name_only_what_is_below_them() {
    assert_eq!(
        modules_named(Path::new("x/src/a/b.rs"), "use super::c;\nuse super::super::d::E;\nuse crate::f;"),
        ["d", "f"]
    );
    for (folder, module, below) in LAYERS {
        let files = product(&format!("{folder}/src")).into_iter();
        for (path, text) in files.filter(|(path, _)| self::module(path).first().is_some_and(|name| name == module)) {
            for name in modules_named(&path, &text) {
                let allowed = name == *module || below.contains(&name.as_str());
                assert!(allowed, "{} names crate::{name}; {module} may name {below:?}", path.display());
            }
        }
    }
}

/// Readers scan lists of modules, options, commands and endpoints by their first words.
#[test]
fn texts_begin_with_their_subject() {
    let evades = |text: &str| {
        let word = text.split(|c: char| !c.is_alphabetic()).next().unwrap_or_default();
        matches!(word, "What" | "Who" | "Whoever" | "Whom" | "Whether" | "Which" | "How" | "When" | "Where" | "Why")
    };
    let tables = ["src/config/src/options/table.rs", "src/cli/src", "client-agent/http/src/router/endpoints.rs"];
    let mut wrong = Vec::new();
    for folder in ["src", "proto/src", "certs/src", "dc-server/src", "client-agent/src", "wan-gateway/src"] {
        for (path, text) in product(folder) {
            let first = text.lines().find_map(|line| line.strip_prefix("//! "));
            let texts = code(&text);
            let texts =
                texts.split('"').skip(1).step_by(2).filter(|_| tables.iter().any(|table| path.starts_with(table)));
            let found = first.into_iter().chain(texts).filter(|text| evades(text));
            wrong.extend(found.map(|text| format!("{}: {text}", path.display())));
        }
    }
    assert!(wrong.is_empty(), "name the thing, not what it is asked:\n{}", wrong.join("\n"));
}

#[test]
fn formats_are_known_in_one_place_each() {
    for (word, homes) in [
        // HTTP API requests and responses, filters, configuration files, JWTs, and `peers.json`, with which operators recover Raft.
        (
            "serde_json",
            &[
                "client-agent/http/src",
                "proto/util/src/filter.rs",
                "proto/util/src/hcl.rs",
                "dc-server/src/access/login",
                "dc-server/src/consensus/recovery",
            ][..],
        ),
        ("hickory_proto", &["client-agent/dns/src"]),
        // Decisions about permissions: one gate for all calls of a server.
        ("authorize::", &["dc-server/src/access", "dc-server/src/route/router/authorize.rs"]),
        // Links between datacenters, and DNS over QUIC.
        (
            "quinn::",
            &[
                "wan-gateway/src/transport",
                "wan-gateway/src/gateway",
                "wan-gateway/src/federation/join",
                "wan-gateway/src/calls/tunnel",
                "client-agent/dns/src/encrypted",
            ],
        ),
        (
            "openraft",
            &[
                "dc-server/src/consensus",
                "dc-server/src/leader",
                "dc-server/src/route/router",
                "dc-server/src/server/status.rs",
            ],
        ),
    ] {
        for folder in ["proto/src", "certs/src", "dc-server/src", "client-agent/src", "wan-gateway/src"] {
            for (path, text) in product(folder) {
                assert!(
                    !code(&text).contains(word) || homes.iter().any(|home| path.starts_with(home)),
                    "{} knows {word}, which lives in {homes:?}",
                    path.display()
                );
            }
        }
    }
}

#[test]
fn the_store_has_no_clock_no_chance_and_no_configuration() {
    for (path, text) in product("dc-server/src/store") {
        for word in ["Instant", "SystemTime", "rand::", "ServerConfig", "std::env"] {
            assert!(!code(&text).contains(word), "{} says {word}", path.display());
        }
    }
}

#[test]
fn nothing_is_left_behind() {
    for folder in ["src", "proto", "certs", "dc-server", "client-agent", "wan-gateway", "tests"] {
        for (path, text) in sources(folder) {
            if path == Path::new("tests/tidy.rs") {
                continue;
            }
            for word in ["todo!(", "unimplemented!(", "dbg!(", "#[ignore]", "FIXME", "XXX"] {
                assert!(!text.contains(word), "{} holds {word}", path.display());
            }
        }
    }
}

/// The scripts in `.ci` select ignored tests by their reasons, so a test with another reason would never run.
#[test]
fn ignored_tests_say_what_they_need_and_none_skips() {
    const NEEDS: [&str; 10] = [
        "root",
        "a browser",
        "Node",
        "IPv6",
        "openssl",
        "Consul",
        "clients",
        "an earlier release",
        "release 0.1.0",
        "release 0.2.0",
    ];
    for folder in ["src", "proto", "certs", "dc-server", "client-agent", "wan-gateway", "tests"] {
        for (path, text) in sources(folder).into_iter().filter(|(path, _)| path != Path::new("tests/tidy.rs")) {
            for line in text.lines().map(str::trim) {
                let says_it_skips = line.contains("println!(") && line.to_lowercase().contains("(\"skip");
                assert!(!says_it_skips, "{}: use #[ignore = \"needs ...\"] instead of {line}", path.display());

                let Some(reason) = line.strip_prefix("#[ignore = \"").and_then(|rest| rest.strip_suffix("\"]")) else {
                    continue;
                };
                let is_known = match reason.strip_prefix("needs ") {
                    Some(needs) => needs.split(" and ").all(|need| NEEDS.contains(&need)),
                    None => reason.starts_with("fails until ") || reason.starts_with("on request: "),
                };
                assert!(is_known, "{}: no script runs a test that {reason}; known needs: {NEEDS:?}", path.display());
            }
        }
    }
}

/// Invalid input from users, peers or disks must cause an error, not a panic.
#[test]
fn the_product_unwraps_nothing() {
    for folder in ["src", "proto/src", "certs/src", "dc-server/src", "client-agent/src", "wan-gateway/src"] {
        for (path, text) in product(folder) {
            for word in [".unwrap()", ".expect("] {
                assert!(!code(&text).contains(word), "{} says {word}", path.display());
            }
        }
    }
}

/// Error messages are for people and may change; code must distinguish errors by type.
#[test]
fn no_decision_reads_the_text_of_an_error() {
    for folder in ["src", "proto/src", "certs/src", "dc-server/src", "client-agent/src", "wan-gateway/src"] {
        for (path, text) in product(folder) {
            // Servers of 0.1.0 send some reasons only in the error message.
            if path == Path::new("proto/src/call/rejection.rs") {
                continue;
            }
            let code: String = code(&text).split_whitespace().collect();
            for text in ["message()", "message", "to_string()"] {
                for read in ["contains(", "starts_with(", "ends_with("] {
                    let word = format!("{text}.{read}");
                    assert!(!code.contains(&word), "{} says {word}; tell errors apart by type", path.display());
                }
            }
        }
    }
}

#[test]
fn tests_wait_for_conditions() {
    // The functions that may wait for a time, and the reasons. All other code waits for a condition with a deadline: `harness::wait`, a
    // channel, a watch.
    let allowed = [
        // The WAN emulator delays packets.
        ("sleep_until(", ["tests/kit/src/wan.rs"].as_slice()),
        // The interval between two checks of a condition, the rate of a load generator, and the delay of packets between threads.
        ("park_timeout(", &["tests/kit/src/harness.rs", "tests/kit/src/lab.rs"]),
        ("sleep(", &[]),
    ];
    for (path, text) in sources("tests") {
        for (word, homes) in allowed {
            let is_home = path == Path::new("tests/tidy.rs") || homes.iter().any(|home| path == Path::new(home));
            assert!(is_home || !text.contains(word), "{} says {word}; wait for a condition", path.display());
        }
    }
}

#[test]
fn a_file_is_one_thing() {
    for folder in ["src", "proto/src", "certs/src", "dc-server/src", "client-agent/src", "wan-gateway/src"] {
        for (path, text) in sources(folder) {
            let lines = text.lines().count();
            assert!(lines <= 1200, "{} has {lines} lines; is it still one thing?", path.display());
        }
    }
}

/// SECURITY.md lists tests for each promise, as `file.rs::test`: each of them must exist, and a mutation must break at least one per promise.
#[test]
fn every_promise_of_security_has_its_test() {
    let patches = fs::read_dir(root().join("tests/mutations")).unwrap().map(|entry| entry.unwrap().path());
    let patches = patches.filter(|path| path.extension().is_some_and(|end| end == "patch"));
    let found: Vec<String> = patches
        .flat_map(|path| {
            let text = fs::read_to_string(path).unwrap();
            let lines = text.lines().filter_map(|line| line.strip_prefix("found by: "));
            lines.map(|line| line.replace("::", " ")).collect::<Vec<_>>()
        })
        .collect();
    let text = fs::read_to_string(root().join("SECURITY.md")).unwrap();
    let promises = text.split("## Promises").nth(1).expect("the section of promises");
    let rows: Vec<&str> = promises.lines().filter(|l| l.starts_with("| ") && !l.starts_with("| promise")).collect();
    assert!(rows.len() > 20, "{} promises", rows.len());
    for row in rows {
        let named: Vec<(&str, &str)> = row.split('`').filter_map(|word| word.split_once(".rs::")).collect();
        assert!(!named.is_empty(), "no test is named: {row}");
        let breaks = |test: &str| found.iter().any(|line| line.split(' ').any(|word| word == test));
        assert!(named.iter().any(|(_, test)| breaks(test)), "no patch in tests/mutations breaks this promise: {row}");
        for (file, test) in named {
            let path = root().join(format!("{file}.rs"));
            let source = fs::read_to_string(&path).unwrap_or_else(|e| panic!("{}: {e}", path.display()));
            let found =
                source.lines().any(|l| l.trim_start().trim_start_matches("async ").starts_with(&format!("fn {test}(")));
            assert!(found, "{} has no test {test}", path.display());
        }
    }
}

/// A parser for SPDX license expressions: names, `AND`, `OR` (`/` in old manifests) and parentheses; `WITH` belongs to the preceding name.
struct Licence<'a> {
    words: std::iter::Peekable<std::vec::IntoIter<String>>,
    allowed: &'a [String],
}

impl Licence<'_> {
    fn allowed(text: &str, allowed: &[String]) -> bool {
        let text = text.replace('(', " ( ").replace(')', " ) ").replace('/', " OR ");
        let words: Vec<String> = text.split_whitespace().map(str::to_owned).collect();
        let mut licence = Licence { words: words.into_iter().peekable(), allowed };
        let any = licence.any();
        any && licence.words.next().is_none()
    }

    fn any(&mut self) -> bool {
        let mut ok = self.all();
        while self.words.next_if(|w| w == "OR").is_some() {
            ok |= self.all();
        }
        ok
    }

    fn all(&mut self) -> bool {
        let mut ok = self.one();
        while self.words.next_if(|w| w == "AND").is_some() {
            ok &= self.one();
        }
        ok
    }

    fn one(&mut self) -> bool {
        let Some(mut name) = self.words.next() else { return false };
        if name == "(" {
            let ok = self.any();
            return self.words.next().is_some_and(|w| w == ")") && ok;
        }
        if self.words.next_if(|w| w == "WITH").is_some() {
            name = format!("{name} WITH {}", self.words.next().unwrap_or_default());
        }
        // `+` means "or any later version".
        self.allowed.iter().any(|allowed| allowed == name.trim_end_matches('+'))
    }
}

/// Dependencies that the code does not use, which are there to select a version or features of an indirect dependency.
const CHOSEN: [&str; 1] = ["idna_adapter"];

#[test]
fn dependencies_are_used() {
    let sources_of = [
        ("", "src"),
        ("proto", "proto"),
        ("certs", "certs/src"),
        ("dc-server", "dc-server/src"),
        ("client-agent", "client-agent/src"),
        ("wan-gateway", "wan-gateway/src"),
    ];
    for (folder, files) in sources_of {
        let text: String = sources(files).into_iter().map(|(_, text)| code(&text)).collect();
        let wanted = dependencies(folder);
        let wanted = wanted.lines().filter_map(|line| line.split(['.', ' ', '=']).next());
        for name in wanted.filter(|name| !name.is_empty() && *name != "#" && !CHOSEN.contains(name)) {
            let named = if name == "rustls-webpki" { "webpki".to_owned() } else { name.replace('-', "_") };
            // The code that prost generates is not among the sources.
            let generated = folder == "proto" && ["prost", "tonic_prost"].contains(&named.as_str());
            assert!(
                generated || text.contains(&format!("{named}::")),
                "{folder}/Cargo.toml names {name}, no code does"
            );
        }
    }
}

/// `idna_adapter` is selected without Unicode tables, which hickory would need to parse Unicode names.
#[test]
fn dns_names_are_ascii_or_bytes() {
    for (path, text) in ["client-agent", "wan-gateway", "dc-server", "src"].into_iter().flat_map(product) {
        for reads in ["Name::from_utf8", "Name::from_str", "Name::parse", "from_str_relaxed"] {
            assert!(!code(&text).contains(reads), "{} calls {reads}: use Name::from_ascii", path.display());
        }
    }
}

/// The fuzz targets have a lock file of their own, which no other test uses.
#[test]
fn the_fuzz_targets_are_locked_with_what_they_need() {
    let lock = fs::read_to_string(root().join("fuzz/Cargo.lock")).unwrap();
    let crates = [
        ("proto", "proto"),
        ("certs", "certs"),
        ("dc-server", "server"),
        ("client-agent", "agent"),
        ("wan-gateway", "gateway"),
    ];
    for (folder, name) in crates {
        let package = lock.split("[[package]]").find(|p| p.contains(&format!("name = \"causeway-{name}\""))).unwrap();
        let wanted = dependencies(folder);
        let wanted =
            wanted.lines().filter_map(|line| line.split(['.', ' ', '=']).next()).filter(|n| !n.is_empty() && *n != "#");
        for dependency in wanted {
            let locked =
                [format!(" \"{dependency}\""), format!(" \"{dependency} ")].iter().any(|l| package.contains(l));
            assert!(locked, "{name} needs {dependency}: `cargo metadata` in fuzz/ writes it into fuzz/Cargo.lock");
        }
    }
}

/// The inputs in `fuzz/corpus/call` select RPCs by their index in the method table.
#[test]
fn fuzzed_calls_are_of_the_methods_that_they_were_made_for() {
    let table = fs::read_to_string(root().join("proto/src/call/method.rs")).unwrap();
    let rows = table.split("pub const TABLE").nth(1).and_then(|rows| rows.split("];").next()).unwrap();
    let rows: Vec<&str> = rows.lines().filter(|line| line.contains("row(")).collect();
    for (file, method) in [("register", "Catalog/Register"), ("kv", "Kv/Apply"), ("restore", "Snapshots/Restore")] {
        let input = fs::read(root().join("fuzz/corpus/call").join(file)).unwrap();
        let is = rows.get(usize::from(input[0])).copied().unwrap_or_default();
        assert!(is.contains(&format!(".{method}\"")), "fuzz/corpus/call/{file} calls {is}: run fuzz/seeds.py");
    }
}

/// `cargo install --git URL` searches all packages, and requires a package name if several have executables.
#[test]
fn one_package_has_executables() {
    for folder in ["fuzz", "proto", "certs", "dc-server", "client-agent", "wan-gateway"] {
        let manifest = fs::read_to_string(root().join(folder).join("Cargo.toml")).unwrap();
        let source = root().join(folder).join("src");
        assert!(!manifest.contains("[[bin]]") && !source.join("main.rs").exists(), "{folder} has an executable");
    }
}

/// The equivalent of `cargo deny check licenses sources` where cargo-deny is not installed, with the data that cargo has for this platform.
#[test]
fn dependencies_have_allowed_licences_and_come_from_crates_io() {
    let deny = fs::read_to_string(root().join("deny.toml")).unwrap();
    let list = deny.split("[licenses]").nth(1).and_then(|rest| rest.split_once('[')?.1.split_once(']')).unwrap().0;
    let allowed: Vec<String> = list.split(',').map(|name| name.trim().trim_matches('"').to_owned()).collect();
    assert!(Licence::allowed("(MIT OR GPL-3.0) AND Apache-2.0 WITH LLVM-exception", &allowed));
    assert!(!Licence::allowed("MIT AND GPL-3.0", &allowed) && !Licence::allowed("", &allowed));

    let cargo = std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
    let run = |program: &std::ffi::OsStr, args: &[&str]| {
        let out = std::process::Command::new(program).args(args).current_dir(root()).output().unwrap();
        assert!(out.status.success(), "{}", String::from_utf8_lossy(&out.stderr));
        String::from_utf8(out.stdout).unwrap()
    };
    let version = run("rustc".as_ref(), &["-vV"]);
    let host = version.lines().find_map(|l| l.strip_prefix("host: ")).unwrap();
    let args = ["metadata", "--format-version", "1", "--locked", "--offline", "--filter-platform", host];
    let metadata: serde_json::Value = serde_json::from_str(&run(&cargo, &args)).unwrap();
    let packages = metadata["packages"].as_array().unwrap();
    assert!(packages.len() > 100, "{}", packages.len());
    for package in packages {
        let (name, source) = (&package["name"], &package["source"]);
        let ours = source.is_null();
        let registry = "registry+https://github.com/rust-lang/crates.io-index";
        assert!(ours || source == registry, "{name} comes from {source}");
        let licence = package["license"].as_str().unwrap_or_default();
        assert!(
            Licence::allowed(licence, &allowed),
            "{name} has the licence {licence:?}; deny.toml lists what is allowed"
        );
    }
}

/// The message of a log macro, given its arguments.
fn log_text(arguments: &str) -> Option<&str> {
    let (mut depth, mut begins) = (0, true);
    let mut chars = arguments.char_indices();
    while let Some((at, c)) = chars.next() {
        match c {
            '"' => {
                let mut escaped = false;
                let mut ends = |c: char| {
                    let ends = c == '"' && !escaped;
                    escaped = c == '\\' && !escaped;
                    ends
                };
                let (end, _) = chars.by_ref().find(|(_, c)| ends(*c))?;
                if depth == 0 && begins {
                    return arguments.get(at + 1..end);
                }
            }
            '(' | '[' | '{' => depth += 1,
            ')' | ']' | '}' if depth == 0 => return None,
            ')' | ']' | '}' => depth -= 1,
            _ => {}
        }
        begins = depth == 0 && (c == ',' || begins && c.is_whitespace());
    }
    None
}

/// Users search and count log lines by message, so variable values must be fields.
#[test]
fn log_lines_have_constant_texts() {
    assert_eq!(log_text(r#"%error, n = f("a, b", "c"), "cannot \"go\" on")"#), Some(r#"cannot \"go\" on"#));
    assert_eq!(log_text(r#"name = "a")"#), None);
    let mut wrong = Vec::new();
    for folder in ["src", "proto/src", "certs/src", "dc-server/src", "client-agent/src", "wan-gateway/src"] {
        for (path, text) in product(folder) {
            let code = code(&text);
            for level in ["trace!(", "debug!(", "info!(", "warn!(", "error!("] {
                let texts = code.match_indices(level).filter_map(|(at, _)| log_text(&code[at + level.len()..]));
                let varying = texts.filter(|text| text.replace("{{", "").contains('{'));
                wrong.extend(varying.map(|text| format!("{}: {text}", path.display())));
            }
        }
    }
    assert!(wrong.is_empty(), "make the values fields:\n{}", wrong.join("\n"));
}
