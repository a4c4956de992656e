//! Rules for the tests themselves.

use std::fs;
use std::path::Path;

use crate::sources::{all_sources, manifest, members, root};

/// The scripts in `.ci` select ignored tests by their reasons, so a test with another reason would
/// never run.
#[test]
fn ignored_tests_say_what_they_need_and_none_skips() {
    const NEEDS: [&str; 8] = [
        "root",
        "a browser",
        "Node",
        "IPv6",
        "openssl",
        "Consul",
        "clients",
        "an earlier release",
    ];
    // A benchmark may leave out a rival that is not installed.
    let sources = all_sources().into_iter();
    for (path, text) in sources.filter(|(path, _)| !path.starts_with("benches")) {
        for line in text.lines().map(str::trim) {
            let says_it_skips =
                line.contains("println!(") && line.to_lowercase().contains("(\"skip");
            assert!(
                !says_it_skips,
                "{}: use #[ignore = \"needs ...\"] instead of {line}",
                path.display()
            );

            let Some(reason) = line
                .strip_prefix("#[ignore = \"")
                .and_then(|rest| rest.strip_suffix("\"]"))
            else {
                continue;
            };
            let is_known = match reason.strip_prefix("needs ") {
                Some(needs) => needs
                    .split(" and ")
                    .flat_map(|need| need.split(" or "))
                    .all(|need| NEEDS.contains(&need)),
                None => reason.starts_with("fails until ") || reason.starts_with("on request: "),
            };
            assert!(
                is_known,
                "{}: no script runs a test that {reason}; known needs: {NEEDS:?}",
                path.display()
            );
        }
    }
}

#[test]
fn tests_wait_for_conditions() {
    // The functions that may wait for a time, and the reasons. All other code waits for a condition
    // with a deadline: `harness::wait`, a channel, a watch.
    let allowed = [
        // The WAN emulator delays packets.
        ("sleep_until(", ["tests/kit/src/wan.rs"].as_slice()),
        // The interval between two checks of a condition, the rate of a load generator, and the
        // delay of packets between threads.
        (
            "park_timeout(",
            &["tests/kit/src/harness.rs", "tests/kit/src/lab.rs"],
        ),
        ("sleep(", &[]),
    ];
    // The gateways' kit runs inside tokio, and is shared with the gateway's own tests.
    let is_checked =
        |path: &Path| path.starts_with("tests") && !path.starts_with("tests/gateway-kit");
    for (path, text) in all_sources()
        .into_iter()
        .filter(|(path, _)| is_checked(path))
    {
        for (word, homes) in allowed {
            let is_home = homes.iter().any(|home| path == Path::new(home));
            assert!(
                is_home || !text.contains(word),
                "{} says {word}; wait for a condition",
                path.display()
            );
        }
    }
}

#[test]
fn tests_use_every_named_block_and_every_step_of_a_runbook() {
    let scripts = fs::read_dir(root().join("packaging")).unwrap();
    let scripts: String = scripts
        .map(|entry| entry.unwrap().path())
        .filter(|path| path.is_file())
        .map(|path| fs::read_to_string(path).unwrap())
        .collect();
    let in_scripts: Vec<&str> = scripts
        .lines()
        .filter(|line| line.contains("code_block "))
        .flat_map(|line| line.split([' ', ';', ')']))
        .collect();
    let sources = all_sources();
    for block in causeway_testkit::manual::all() {
        let quoted = format!("{:?}", block.name);
        assert!(
            in_scripts.contains(&block.name.as_str())
                || sources.iter().any(|(_, text)| text.contains(&quoted)),
            "no test uses the code block {quoted}"
        );
    }

    let runbooks = fs::read_to_string(root().join("docs/disasters.md")).unwrap();
    assert!(
        !runbooks.contains("```sh\n"),
        "a step in docs/disasters.md has no name, so no test runs it"
    );
}

/// `tests/promises.md` lists tests for each promise, as `file.rs::test`: each of them must exist, and a
/// mutation must break at least one per promise.
#[test]
fn every_promise_of_security_has_its_test() {
    let patches = fs::read_dir(root().join("tests/mutations"))
        .unwrap()
        .map(|entry| entry.unwrap().path());
    let patches = patches.filter(|path| path.extension().is_some_and(|end| end == "patch"));
    let found: Vec<String> = patches
        .flat_map(|path| {
            let text = fs::read_to_string(path).unwrap();
            let lines = text
                .lines()
                .filter_map(|line| line.strip_prefix("found by: "));
            lines
                .map(|line| line.replace("::", " "))
                .collect::<Vec<_>>()
        })
        .collect();
    // One unknown target keeps all mutations from running.
    let workspace = fs::read_to_string(root().join("Cargo.toml")).unwrap();
    for line in &found {
        let target = line.split(' ').next().unwrap();
        let is_in = |dir: &str| root().join(dir).join(target).join("main.rs").exists();
        let is_crate = workspace.contains(&format!("\ncauseway-{target} = "));
        assert!(
            is_crate || is_in("tests") || is_in("wan-gateway/tests"),
            "a mutation names no test executable: {line}"
        );
    }
    let promises = fs::read_to_string(root().join("tests/promises.md")).unwrap();
    let rows: Vec<&str> = promises
        .lines()
        .filter(|l| l.starts_with("| ") && !l.starts_with("| promise"))
        .collect();
    assert!(rows.len() > 20, "{} promises", rows.len());
    for row in rows {
        let named: Vec<(&str, &str)> = row
            .split('`')
            .filter_map(|word| word.split_once(".rs::"))
            .collect();
        assert!(!named.is_empty(), "no test is named: {row}");
        let breaks = |test: &str| {
            found
                .iter()
                .any(|line| line.split(' ').any(|word| word == test))
        };
        assert!(
            named.iter().any(|(_, test)| breaks(test)),
            "no patch in tests/mutations breaks this promise: {row}"
        );
        for (file, test) in named {
            let path = root().join(format!("{file}.rs"));
            let source =
                fs::read_to_string(&path).unwrap_or_else(|e| panic!("{}: {e}", path.display()));
            let found = source.lines().any(|l| {
                l.trim_start()
                    .trim_start_matches("async ")
                    .starts_with(&format!("fn {test}("))
            });
            assert!(found, "{} has no test {test}", path.display());
        }
    }
}

/// The inputs in `fuzz/corpus/call` select RPCs by their index in the method table.
#[test]
fn fuzzed_calls_are_of_the_methods_that_they_were_made_for() {
    let table = fs::read_to_string(root().join("proto/src/call/method.rs")).unwrap();
    let rows = table
        .split("pub const TABLE")
        .nth(1)
        .and_then(|rows| rows.split("];").next())
        .unwrap();
    let rows: Vec<&str> = rows.lines().filter(|line| line.contains("row(")).collect();
    for (file, method) in [
        ("register", "Catalog/Register"),
        ("kv", "Kv/Apply"),
        ("restore", "Snapshots/Restore"),
    ] {
        let input = fs::read(root().join("fuzz/corpus/call").join(file)).unwrap();
        let is = rows.get(usize::from(input[0])).copied().unwrap_or_default();
        assert!(
            is.contains(&format!(".{method}\"")),
            "fuzz/corpus/call/{file} calls {is}: run fuzz/seeds.py"
        );
    }
}

#[test]
fn the_line_that_an_agent_writes_after_a_panic_fails_a_test() {
    let dir = causeway_testkit::harness::Dir::new("panic");
    let path = dir.0.clone();
    std::fs::copy(root().join("app/node/src/telemetry.rs"), path.join("log.1")).unwrap();
    assert!(std::thread::spawn(move || drop(dir)).join().is_err());
    std::fs::remove_dir_all(path).unwrap();
}

/// Cargo finds no tests in `tests` by itself, and `cargo test` skips those with `test = false`.
#[test]
fn every_test_target_is_in_a_tier() {
    let script = fs::read_to_string(root().join(".ci/system")).unwrap();
    let list = script.lines().find(|line| line.starts_with("targets=("));
    let system: Vec<&str> = list.unwrap().split([' ', '(', ')']).collect();

    let mut declared = Vec::new();
    for directory in members().iter().map(String::as_str).chain(["", "tests"]) {
        for section in manifest(directory).split("\n[") {
            if section.starts_with("[test]]") {
                let name = section.split('"').nth(1).unwrap();
                let is_skipped = section.contains("\ntest = false");
                assert_eq!(system.contains(&name), is_skipped, "{name} in .ci/system");
                declared.push(root().join("tests").join(name));
            }
        }
    }
    for entry in fs::read_dir(root().join("tests")).unwrap() {
        let path = entry.unwrap().path();
        assert!(
            declared.contains(&path) || !path.join("main.rs").exists(),
            "list {} in tests/Cargo.toml",
            path.display()
        );
    }
}
