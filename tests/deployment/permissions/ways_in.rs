//! Every way into a process has a row in `docs/permissions.md`, which says who may use it. These tests read the sources.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

const SOURCES: [&str; 6] = ["src", "proto/src", "certs/src", "dc-server/src", "client-agent/src", "wan-gateway/src"];
/// Files that bind a socket without serving anybody: they probe ports, or run the sample services of `causeway dev`.
const NO_LISTENERS: [&str; 3] = ["src/node/src/ports.rs", "src/cli/src/dev/layout.rs", "src/cli/src/dev/samples.rs"];

fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

/// The code of a file, without its tests and comments.
fn code(path: &str) -> String {
    let text = fs::read_to_string(root().join(path)).unwrap();
    let lines = text.split("\nmod tests {").next().unwrap().lines();
    lines.filter(|line| !line.trim_start().starts_with("//")).collect::<Vec<_>>().join("\n")
}

/// The paths of the product's source files.
fn files() -> Vec<String> {
    let (mut found, mut pending) = (Vec::new(), SOURCES.map(str::to_owned).to_vec());
    while let Some(path) = pending.pop() {
        if ["test", "simulation", "fake", "fuzz"].iter().any(|word| path.contains(word)) {
            continue;
        }
        match fs::read_dir(root().join(&path)) {
            Ok(entries) => {
                pending.extend(entries.map(|entry| format!("{path}/{}", entry.unwrap().file_name().display())))
            }
            Err(_) => found.extend(path.ends_with(".rs").then_some(path)),
        }
    }
    found
}

/// The string literals on the lines that contain `marker`, each line's in order.
fn literals<'a>(code: &'a str, marker: &'a str) -> impl Iterator<Item = Vec<&'a str>> {
    code.lines().filter(move |line| line.contains(marker)).map(|line| line.split('"').skip(1).step_by(2).collect())
}

/// The words in backquotes in the tables of the page.
fn documented() -> BTreeSet<String> {
    let page = fs::read_to_string(root().join("docs/permissions.md")).unwrap();
    let rows = page.lines().filter(|line| line.starts_with('|'));
    rows.flat_map(|row| row.split('`').skip(1).step_by(2)).map(str::to_owned).collect()
}

/// The ways in, by kind, each with the word that the page must have for it.
fn ways_in() -> Vec<(&'static str, Vec<String>)> {
    let all: Vec<(String, String)> = files().into_iter().map(|path| (code(&path), path)).collect();
    let everywhere = |marker: &str| -> Vec<String> {
        all.iter().flat_map(|(code, _)| literals(code, marker).flatten()).map(str::to_owned).collect()
    };
    let first = |path: &str, marker: &str| -> Vec<String> {
        literals(&code(path), marker).filter_map(|line| Some((*line.first()?).to_owned())).collect()
    };
    let method = |path: &String| path.rsplit('.').next().unwrap().to_owned();

    let opens = ["Listener::bind(", "Listener::from_std(", ".listen(BACKLOG", "Endpoint::new", "Endpoint::server"];
    let listens = |(code, path): &&(String, String)| {
        opens.iter().any(|call| code.contains(call)) && !NO_LISTENERS.contains(&path.as_str())
    };
    // A cache is named by its file, or by its directory if it has one.
    let copy = |path: &String| {
        let start = ["cache", "saved", "last_"].iter().filter_map(|word| path.find(word)).min()?;
        Some(path[start..].find('/').map_or_else(|| path.clone(), |end| path[..start + end].to_owned()))
    };
    let (acl, endpoints) = ("dc-server/src/access/acl/authorize.rs", "client-agent/http/src/router/endpoints.rs");
    let rules = code(endpoints);
    let rules = rules.split("Right::").skip(1).map(|rest| rest.chars().take_while(char::is_ascii_alphabetic).collect());
    let streams = everywhere("\"/causeway.")
        .into_iter()
        .filter(|path| path.starts_with("/causeway.") && path.matches('/').count() == 2 && !path.contains(".v1."));
    vec![
        ("listener", first("src/config/src/plan/listeners.rs", " add(")),
        ("file that listens", all.iter().filter(listens).map(|(_, path)| path.clone()).collect()),
        ("protocol", everywhere("ALPN: ")),
        ("rule of HTTP endpoints", rules.collect()),
        ("HTTP endpoint without a token", first(endpoints, "Right::Open")),
        (
            "gRPC service",
            first(acl, "(\"/causeway.").iter().map(|path| method(path).split('/').next().unwrap().to_owned()).collect(),
        ),
        ("RPC method without a token", first(acl, "\", Need::Open)").iter().map(method).collect()),
        ("stream", streams.collect()),
        ("cached copy", all.iter().filter_map(|(_, path)| copy(path)).collect()),
    ]
}

#[test]
fn every_way_into_a_process_has_a_row() {
    let documented = documented();
    let mut missing = BTreeSet::new();
    for (kind, ways) in ways_in() {
        assert!(!ways.is_empty(), "no {kind} was found in the sources: update this test");
        missing.extend(ways.iter().filter(|way| !documented.contains(*way)).map(|way| format!("{kind}: {way}")));
    }
    assert!(
        missing.is_empty(),
        "say in docs/permissions.md who may use these, and where that is checked: {missing:#?}"
    );
}

#[test]
fn the_places_of_the_checks_exist() {
    let is_gone = |word: &&String| {
        SOURCES.iter().any(|source| word.starts_with(&format!("{source}/"))) && !root().join(word).exists()
    };
    let documented = documented();
    assert_eq!(documented.iter().filter(is_gone).collect::<Vec<_>>(), Vec::<&String>::new());
}
