//! Resolves the imports between the modules of a crate, from the text of its sources.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use crate::sources::{code, product};

/// The module path of a source file, from the crate root.
pub(crate) fn module(path: &Path) -> Vec<String> {
    let parts: Vec<String> = path
        .with_extension("")
        .iter()
        .map(|part| part.to_string_lossy().into_owned())
        .collect();
    let source = parts.iter().rposition(|part| part == "src").unwrap();
    let names = parts[source + 1..].to_vec();
    names
        .into_iter()
        .filter(|name| !matches!(name.as_str(), "lib" | "main"))
        .collect()
}

/// Parses a path or a group of paths after `base`: pushes each with the name that it gets in the
/// importing module. Returns the remaining text.
fn read<'a>(text: &'a str, base: &[String], out: &mut Vec<(String, Vec<String>)>) -> &'a str {
    let word = |text: &'a str| {
        text.split_at(
            text.find(|c: char| !c.is_alphanumeric() && c != '_')
                .unwrap_or(text.len()),
        )
    };
    let text = text.trim_start();
    if let Some(mut rest) = text.strip_prefix('{') {
        loop {
            rest = rest.trim_start_matches(|c: char| c == ',' || c.is_whitespace());
            if rest.is_empty() || rest.starts_with('}') {
                return rest.strip_prefix('}').unwrap_or(rest);
            }
            let after = read(rest, base, out);
            rest = if after.len() == rest.len() {
                &rest[rest.chars().next().map_or(0, char::len_utf8)..]
            } else {
                after
            };
        }
    }
    let (name, rest) = word(text);
    let path: Vec<String> = base
        .iter()
        .cloned()
        .chain((name != "self").then(|| name.to_owned()))
        .collect();
    if let Some(rest) = rest.strip_prefix("::") {
        return read(rest, &path, out);
    }
    let (alias, rest) = rest
        .strip_prefix(" as ")
        .map_or((path.last().map_or("", |name| name), rest), word);
    out.push((alias.to_owned(), path.clone()));
    rest
}

/// All paths to items of the same crate that the code contains, from the crate root.
pub(crate) fn named(module: &[String], code: &str) -> Vec<Vec<String>> {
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

/// Resolves the beginning of a path (`crate`, `self`, `super`); returns the module and the
/// remaining path.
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
pub(crate) struct Modules {
    /// Path from the repository root, module path, code.
    pub(crate) files: Vec<(PathBuf, Vec<String>, String)>,
    /// The imports of each module: the local name, and the path from the crate root.
    uses: BTreeMap<Vec<String>, Vec<(String, Vec<String>)>>,
}

impl Modules {
    pub(crate) fn of(source: &str) -> Self {
        let read = |(path, text): (PathBuf, String)| (path.clone(), module(&path), code(&text));
        let mut modules = Self {
            files: product(source).into_iter().map(read).collect(),
            uses: BTreeMap::new(),
        };
        let all: BTreeSet<Vec<String>> = modules
            .files
            .iter()
            .map(|(_, module, _)| module.clone())
            .collect();
        for (_, module, code) in &modules.files {
            let mut uses = Vec::new();
            for line in code.split_inclusive(';') {
                let Some((before, path)) = line.rsplit_once("use ") else {
                    continue;
                };
                let visible = before.rsplit('\n').next().unwrap_or_default().trim();
                if !visible.is_empty() && !visible.starts_with("pub") {
                    continue;
                }
                let (base, rest) = from_root(module, path);
                let first = rest
                    .split(|c: char| !c.is_alphanumeric() && c != '_')
                    .next()
                    .unwrap_or_default();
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
            let depth = (0..=path.len())
                .rev()
                .find(|depth| self.uses.contains_key(&path[..*depth]))
                .unwrap_or(0);
            let (module, rest) = path.split_at(depth);
            let Some(name) = rest.first() else {
                return path;
            };
            let Some((_, target)) = self
                .uses
                .get(module)
                .and_then(|uses| uses.iter().find(|(known, _)| known == name))
            else {
                return module.to_vec();
            };
            path = target.iter().chain(&rest[1..]).cloned().collect();
        }
        path
    }

    /// The imports of a file: the module that defines the item, and the path that the code uses.
    pub(crate) fn imports(&self, module: &[String], code: &str) -> Vec<(Vec<String>, Vec<String>)> {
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
        paths
            .into_iter()
            .map(|path| (self.home(&path), path))
            .collect()
    }
}

#[test]
fn groups_and_relative_paths_are_resolved() {
    let code = "use super::{b::{C, d}, e};\n crate::x::y(super::super::f);";
    let found: Vec<String> = named(&["m".into(), "a".into()], code)
        .iter()
        .map(|path| path.join("::"))
        .collect();
    assert_eq!(found, ["x::y", "m::b::C", "m::b::d", "m::e", "f"]);
}
