//! Every entry point of a process has a row in `docs/reference/permissions.md`, which says who
//! may use it.
//! These tests search all sources of the product, so they do not depend on the file that holds an
//! entry point, nor on how its lines are wrapped.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use causeway_proto::access::needs::{Need, TABLE};
use regex::Regex;

/// The directories that hold the product's crates.
const PRODUCT_DIRECTORIES: [&str; 8] = [
    "src",
    "app",
    "common",
    "proto",
    "certs",
    "dc-server",
    "client-agent",
    "wan-gateway",
];
/// Modules that bind a socket without serving anybody: they probe ports, or run the sample services
/// of `causeway dev`.
const NON_LISTENERS: [&str; 2] = ["app/node/src/ports", "app/cli/src/dev"];

fn root() -> &'static Path {
    causeway_testkit::repository()
}

/// A source file of the product.
struct Source {
    /// The path without `.rs`, which is the same for a module's file and its directory.
    module: String,
    /// The text without tests and comments.
    code: String,
}

impl Source {
    fn read(module: &str) -> Self {
        let text = fs::read_to_string(root().join(format!("{module}.rs"))).unwrap();
        let lines = text.split("\nmod tests {").next().unwrap().lines();
        let code = lines
            .filter(|line| !line.trim_start().starts_with("//"))
            .collect::<Vec<_>>()
            .join("\n");
        Self {
            module: module.to_owned(),
            code,
        }
    }

    fn listens(&self) -> bool {
        let calls = [
            "Listener::bind(",
            "Listener::from_std(",
            "Endpoint::new",
            "Endpoint::server",
        ];
        let has_backlog = self.code.contains(".listen(") && self.code.contains("BACKLOG");
        (has_backlog || calls.iter().any(|call| self.code.contains(call)))
            && !NON_LISTENERS
                .iter()
                .any(|module| Path::new(&self.module).starts_with(module))
    }

    /// The outermost module of this path whose name says that it is a cache.
    fn cache(&self) -> Option<String> {
        let start = ["cache", "saved", "last_"]
            .iter()
            .filter_map(|word| self.module.find(word))
            .min()?;
        let end = self.module[start..]
            .find('/')
            .map_or(self.module.len(), |length| start + length);
        Some(self.module[..end].to_owned())
    }
}

fn sources() -> Vec<Source> {
    let mut sources = Vec::new();
    let mut pending = PRODUCT_DIRECTORIES.map(str::to_owned).to_vec();
    while let Some(path) = pending.pop() {
        if ["test", "simulation", "fake", "fuzz"]
            .iter()
            .any(|word| path.contains(word))
        {
            continue;
        }
        if let Ok(entries) = fs::read_dir(root().join(&path)) {
            pending.extend(
                entries.map(|entry| format!("{path}/{}", entry.unwrap().file_name().display())),
            );
        } else if path.contains("src/") {
            sources.extend(path.strip_suffix(".rs").map(Source::read));
        }
    }
    sources
}

/// The first group of each match of the pattern in these texts.
fn captures<'a>(texts: impl IntoIterator<Item = &'a String>, pattern: &str) -> Vec<String> {
    let pattern = Regex::new(pattern).unwrap();
    let matches = texts
        .into_iter()
        .flat_map(|text| pattern.captures_iter(text));
    matches.map(|groups| groups[1].to_owned()).collect()
}

/// The words in backquotes in the tables of the page.
fn documented() -> BTreeSet<String> {
    let page = fs::read_to_string(root().join("docs/reference/permissions.md")).unwrap();
    let rows = page.lines().filter(|line| line.starts_with('|'));
    rows.flat_map(|row| row.split('`').skip(1).step_by(2))
        .map(str::to_owned)
        .collect()
}

/// The entry points by kind, each as the word that the page must have for it.
fn entry_points() -> Vec<(&'static str, Vec<String>)> {
    let sources = sources();
    let code = || sources.iter().map(|source| &source.code);

    let listening = sources
        .iter()
        .filter(|source| source.listens())
        .map(|source| source.module.clone());
    let alpn_values = captures(code(), r"ALPN: [^=;]*=([^;]*);");

    // A row of the HTTP API's table begins with the path, the methods and the rule:
    // `"/", GET, Right::Open`.
    let endpoint_row = r#""(/[^"]*)",\s+[A-Z_]+,\s+\w+::Open\b"#;
    let endpoint_rule = r#""/[^"]*",\s+[A-Z_]+,\s+\w+::(\w+)"#;

    // A method is named as in `Status/Leader`.
    let method = |path: &str| path.rsplit('.').next().unwrap().to_owned();
    let services = TABLE
        .iter()
        .map(|(path, _)| method(path).split('/').next().unwrap().to_owned());
    let open_methods = TABLE
        .iter()
        .filter(|(_, need)| matches!(need, Need::Open))
        .map(|(path, _)| method(path));
    let mut streams = captures(code(), r#""(/causeway\.[^"/]*/[^"/]*)""#);
    streams.retain(|path| !path.contains(".v1."));

    vec![
        (
            "listener",
            captures(code(), r#"\badd\w*\(\s*"(\w+\.\w+)",\s+(?:&|\w+\.\w)"#),
        ),
        ("module that listens", listening.collect()),
        ("protocol", captures(&alpn_values, r#""([^"]*)""#)),
        ("rule of HTTP endpoints", captures(code(), endpoint_rule)),
        (
            "HTTP endpoint without a token",
            captures(code(), endpoint_row),
        ),
        ("gRPC service", services.collect()),
        ("RPC method without a token", open_methods.collect()),
        ("stream", streams),
        (
            "cached copy",
            sources.iter().filter_map(Source::cache).collect(),
        ),
    ]
}

#[test]
fn every_way_into_a_process_has_a_row() {
    let documented = documented();
    let has_row =
        |word: &str| documented.contains(word) || documented.contains(&format!("{word}.rs"));

    let mut missing = BTreeSet::new();
    for (kind, words) in entry_points() {
        assert!(
            !words.is_empty(),
            "no {kind} was found in the sources: update this test"
        );
        missing.extend(
            words
                .iter()
                .filter(|word| !has_row(word))
                .map(|word| format!("{kind}: {word}")),
        );
    }
    assert!(
        missing.is_empty(),
        "say in docs/reference/permissions.md who may use these, and where that is checked: {missing:#?}"
    );
}

#[test]
fn the_places_of_the_checks_exist() {
    let is_path = |word: &str| {
        PRODUCT_DIRECTORIES
            .iter()
            .any(|directory| word.starts_with(&format!("{directory}/")))
    };
    let exists =
        |path: &str| root().join(path).exists() || root().join(format!("{path}.rs")).exists();

    let missing: Vec<String> = documented()
        .into_iter()
        .filter(|word| is_path(word) && !exists(word))
        .collect();
    assert!(
        missing.is_empty(),
        "docs/reference/permissions.md names paths that do not exist: {missing:#?}"
    );
}
