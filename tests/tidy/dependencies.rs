//! Rules for manifests and dependencies.

use std::fs;

use crate::sources::{code, dependencies, manifest, members, root, sources};

/// Dependencies that the code does not use, which are there to select a version or features of an
/// indirect dependency.
const CHOSEN: [&str; 1] = ["idna_adapter"];

#[test]
fn dependencies_are_used() {
    for directory in members() {
        let text: String = sources(&format!("{directory}/src"))
            .iter()
            .map(|(_, text)| code(text))
            .collect();
        for name in dependencies(&directory)
            .iter()
            .filter(|name| !CHOSEN.contains(&name.as_str()))
        {
            let named = if name == "rustls-webpki" {
                "webpki".to_owned()
            } else {
                name.replace('-', "_")
            };
            // The code that prost generates is not among the sources.
            let is_generated =
                directory == "proto" && ["prost", "tonic_prost"].contains(&named.as_str());
            assert!(
                is_generated || text.contains(&format!("{named}::")),
                "{directory}/Cargo.toml names {name}, no code does"
            );
        }
    }
}

/// The fuzz targets have a lock file of their own, which no other test uses.
#[test]
fn the_fuzz_targets_are_locked_with_what_they_need() {
    let lock = fs::read_to_string(root().join("fuzz/Cargo.lock")).unwrap();
    let mut checked = 0;
    for directory in members() {
        let manifest = manifest(&directory);
        let name = manifest
            .lines()
            .find(|line| line.starts_with("name = "))
            .unwrap();
        let Some(package) = lock
            .split("[[package]]")
            .find(|package| package.contains(name))
        else {
            continue;
        };
        checked += 1;
        for dependency in dependencies(&directory) {
            let is_locked = [format!(" \"{dependency}\""), format!(" \"{dependency} ")]
                .iter()
                .any(|entry| package.contains(entry));
            assert!(
                is_locked,
                "{directory} needs {dependency}: `cargo metadata` in fuzz/ writes it into fuzz/Cargo.lock"
            );
        }
    }
    assert!(
        checked >= 10,
        "fuzz/Cargo.lock has only {checked} of our crates"
    );
}

/// `cargo install --git URL` searches all packages, and requires a package name if several have
/// executables.
#[test]
fn one_package_has_executables() {
    for directory in members().into_iter().chain(["fuzz".to_owned()]) {
        let has_main = root().join(&directory).join("src/main.rs").exists();
        assert!(
            !manifest(&directory).contains("[[bin]]") && !has_main,
            "{directory} has an executable"
        );
    }
}

/// The packages that a package needs, each with its features.
fn tree(package: &str, edges: &str) -> String {
    let output = std::process::Command::new(env!("CARGO"))
        .args(["tree", "--locked", "--offline", "--prefix", "none"])
        .args([
            "--format",
            "{lib} {f}",
            "--package",
            package,
            "--edges",
            edges,
        ])
        .current_dir(root())
        .output()
        .unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

#[test]
fn the_installed_executable_has_no_feature_of_the_tests() {
    let installed = tree("causeway", "normal");
    let tested = tree("causeway", "normal,dev");
    for feature in ["test-util", "testing", "simulation"] {
        assert!(tested.contains(feature), "{feature} was renamed");
        assert!(!installed.contains(feature), "the product has {feature}");
    }
}

#[test]
fn a_change_of_a_role_does_not_compile_the_process_tests_again() {
    let needed = tree("causeway-tests", "normal,dev");
    assert!(needed.contains("causeway_testkit "));
    for role in ["causeway_server ", "causeway_gateway ", "causeway_agent "] {
        assert!(!needed.contains(role), "tests/Cargo.toml leads to {role}");
    }
}

/// A parser for SPDX license expressions: names, `AND`, `OR` (`/` in old manifests) and
/// parentheses; `WITH` belongs to the preceding name.
struct Licence<'a> {
    words: std::iter::Peekable<std::vec::IntoIter<String>>,
    allowed: &'a [String],
}

impl Licence<'_> {
    fn allowed(text: &str, allowed: &[String]) -> bool {
        let text = text
            .replace('(', " ( ")
            .replace(')', " ) ")
            .replace('/', " OR ");
        let words: Vec<String> = text.split_whitespace().map(str::to_owned).collect();
        let mut licence = Licence {
            words: words.into_iter().peekable(),
            allowed,
        };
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
        let Some(mut name) = self.words.next() else {
            return false;
        };
        if name == "(" {
            let ok = self.any();
            return self.words.next().is_some_and(|w| w == ")") && ok;
        }
        if self.words.next_if(|w| w == "WITH").is_some() {
            name = format!("{name} WITH {}", self.words.next().unwrap_or_default());
        }
        // `+` means "or any later version".
        self.allowed
            .iter()
            .any(|allowed| allowed == name.trim_end_matches('+'))
    }
}

/// The equivalent of `cargo deny check licenses sources` where cargo-deny is not installed, with
/// the data that cargo has for this platform.
#[test]
fn dependencies_have_allowed_licences_and_come_from_crates_io() {
    let deny = fs::read_to_string(root().join("deny.toml")).unwrap();
    let list = deny
        .split("[licenses]")
        .nth(1)
        .and_then(|rest| rest.split_once('[')?.1.split_once(']'))
        .unwrap()
        .0;
    let allowed: Vec<String> = list
        .split(',')
        .map(|name| name.trim().trim_matches('"').to_owned())
        .collect();
    assert!(Licence::allowed(
        "(MIT OR GPL-3.0) AND Apache-2.0 WITH LLVM-exception",
        &allowed
    ));
    assert!(!Licence::allowed("MIT AND GPL-3.0", &allowed) && !Licence::allowed("", &allowed));

    let cargo = std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
    let run = |program: &std::ffi::OsStr, args: &[&str]| {
        let out = std::process::Command::new(program)
            .args(args)
            .current_dir(root())
            .output()
            .unwrap();
        assert!(
            out.status.success(),
            "{}",
            String::from_utf8_lossy(&out.stderr)
        );
        String::from_utf8(out.stdout).unwrap()
    };
    let version = run("rustc".as_ref(), &["-vV"]);
    let host = version
        .lines()
        .find_map(|l| l.strip_prefix("host: "))
        .unwrap();
    let args = [
        "metadata",
        "--format-version",
        "1",
        "--locked",
        "--offline",
        "--filter-platform",
        host,
    ];
    let metadata: serde_json::Value = serde_json::from_str(&run(&cargo, &args)).unwrap();
    let packages = metadata["packages"].as_array().unwrap();
    assert!(packages.len() > 100, "{}", packages.len());
    for package in packages {
        let (name, source) = (&package["name"], &package["source"]);
        let ours = source.is_null();
        let registry = "registry+https://github.com/rust-lang/crates.io-index";
        if let Some(version) = package["rust_version"].as_str() {
            let minor = |version: &str| version.split('.').nth(1).unwrap().parse::<u32>().unwrap();
            let minimum = env!("CARGO_PKG_RUST_VERSION");
            assert!(
                minor(version) <= minor(minimum),
                "{name} needs Rust {version}, but we promise {minimum}"
            );
        }
        assert!(ours || source == registry, "{name} comes from {source}");
        let licence = package["license"].as_str().unwrap_or_default();
        assert!(
            Licence::allowed(licence, &allowed),
            "{name} has the licence {licence:?}; deny.toml lists what is allowed"
        );
    }
}
