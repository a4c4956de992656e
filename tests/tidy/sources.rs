//! Finds the crates of the workspace, and reads their sources and manifests.

use std::fs;
use std::path::{Path, PathBuf};

pub(crate) fn root() -> &'static Path {
    causeway_testkit::repository()
}

/// Whether a file contains only tests.
pub(crate) fn is_test(path: &Path) -> bool {
    let named = |name: &str| {
        name == "tests"
            || name == "testing"
            || name == "simulation"
            || name == "fake"
            || name == "fuzz"
            || name == "suite"
            || name.ends_with("_tests")
    };
    path.file_stem()
        .is_some_and(|n| named(&n.to_string_lossy()))
        || path
            .components()
            .any(|c| named(&c.as_os_str().to_string_lossy()))
}

/// All Rust sources in a directory except tests, with their paths from the repository root.
pub(crate) fn product(directory: &str) -> Vec<(PathBuf, String)> {
    sources(directory)
        .into_iter()
        .filter(|(path, _)| !is_test(path))
        .collect()
}

/// All Rust sources in a directory, with their paths from the repository root.
pub(crate) fn sources(directory: &str) -> Vec<(PathBuf, String)> {
    fn walk(dir: &Path, out: &mut Vec<(PathBuf, String)>) {
        let mut entries: Vec<_> = fs::read_dir(dir)
            .unwrap()
            .map(|e| e.unwrap().path())
            .collect();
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
    walk(&root().join(directory), &mut out);
    assert!(!out.is_empty(), "{directory} has no sources");
    out
}

/// The code of a source file, without tests and comments.
pub(crate) fn code(text: &str) -> String {
    let text = text
        .find("#[cfg(test)]\nmod tests {")
        .map_or(text, |end| &text[..end]);
    let text = text
        .find("#[cfg(test)]\n#[allow")
        .map_or(text, |end| &text[..end]);
    let mut lines = text
        .lines()
        .filter(|line| !line.trim_start().starts_with("//"));
    let mut code = String::new();
    while let Some(line) = lines.next() {
        if line.trim_start() == "#[cfg(test)]" {
            // The last line of an item has the indentation of its first line, as the code is
            // formatted.
            let margin = line.len() - line.trim_start().len();
            let ends = |line: &&str| {
                let is_inside = line
                    .get(margin..)
                    .is_none_or(|rest| rest.is_empty() || rest.starts_with([' ', '#']));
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

/// The directories of all libraries.
pub(crate) fn members() -> Vec<String> {
    let manifest = manifest("");
    let list = manifest
        .split_once("members = [")
        .unwrap()
        .1
        .split_once(']')
        .unwrap()
        .0;
    list.split('"')
        .skip(1)
        .step_by(2)
        .filter(|directory| *directory != "tests")
        .map(str::to_owned)
        .collect()
}

/// The directories of the crates that are part of the product.
pub(crate) fn product_crates() -> Vec<String> {
    members()
        .into_iter()
        .filter(|directory| !directory.starts_with("tests/"))
        .collect()
}

/// The sources of the whole product, without tests.
pub(crate) fn whole_product() -> Vec<(PathBuf, String)> {
    product_crates()
        .iter()
        .flat_map(|directory| product(&format!("{directory}/src")))
        .collect()
}

/// All Rust sources of the workspace, except those of these rules, which quote what is forbidden.
pub(crate) fn all_sources() -> Vec<(PathBuf, String)> {
    let directories = [
        "src",
        "app",
        "common",
        "proto",
        "certs",
        "dc-server",
        "client-agent",
        "wan-gateway",
        "tests",
        "benches",
    ];
    directories
        .into_iter()
        .flat_map(sources)
        .filter(|(path, _)| !path.starts_with("tests/tidy"))
        .collect()
}

/// The manifest of the crate in a directory.
pub(crate) fn manifest(directory: &str) -> String {
    fs::read_to_string(root().join(directory).join("Cargo.toml")).unwrap()
}

/// The names in the section `[dependencies]` of the crate in a directory.
pub(crate) fn dependencies(directory: &str) -> Vec<String> {
    let manifest = manifest(directory);
    let section = manifest
        .split_once("\n[dependencies]")
        .unwrap()
        .1
        .split("\n[")
        .next()
        .unwrap();
    let names = section
        .lines()
        .filter_map(|line| line.split(['.', ' ', '=']).next());
    names
        .filter(|name| !name.is_empty() && *name != "#")
        .map(str::to_owned)
        .collect()
}
