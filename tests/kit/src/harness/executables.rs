//! Finds the executables that tests start, and builds our own.

use std::env;
use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::LazyLock;

/// The executable under test. `CAUSEWAY_BIN` selects another build, such as an optimised one for
/// benchmarks.
pub fn causeway() -> &'static str {
    static PATH: LazyLock<String> = LazyLock::new(|| {
        let named = env::var("CAUSEWAY_BIN").or_else(|_| env::var("CARGO_BIN_EXE_causeway"));
        named.unwrap_or_else(|_| {
            // The test itself is in `build/PACKAGE/HASH/out`, below the profile's directory.
            let test = env::current_exe().unwrap();
            let directory = test.ancestors().nth(5).unwrap();
            if let Some(cargo) = env::var_os("CARGO") {
                build(&cargo, directory);
            }
            directory.join("causeway").display().to_string()
        })
    });
    &PATH
}

/// Brings the executable in a profile's directory up to date.
///
/// The tests that start processes are in a package of their own, so that a change of the product
/// does not compile them again. Cargo therefore does not know that they need the executable.
fn build(cargo: &OsStr, directory: &Path) {
    let profile = match directory.file_name().unwrap().to_str().unwrap() {
        "debug" => "dev",
        other => other,
    };
    let mut command = Command::new(cargo);
    command
        .args(["build", "--bin", "causeway", "--profile", profile])
        .arg("--target-dir")
        .arg(directory.parent().unwrap())
        .current_dir(crate::repository())
        .stdin(Stdio::null());

    // Cargo has described the test's package in these variables. The build script of ring watches
    // some of them, so they would cause a rebuild of nearly everything.
    // So would the variable with which `.ci/times` starts a test.
    command.env_remove("RUSTC_BOOTSTRAP");
    for (name, _) in env::vars_os() {
        let text = name.to_string_lossy();
        if text.starts_with("CARGO_PKG_") || text.starts_with("CARGO_MANIFEST_") {
            command.env_remove(&name);
        }
    }
    assert!(
        command.status().unwrap().success(),
        "the executable under test does not compile; see the errors above"
    );
}

/// Consul 1.8.7, for tests that are ignored with "needs Consul".
pub fn consul() -> String {
    std::env::var("CONSUL_BIN")
        .expect("this test needs Consul 1.8.7: set CONSUL_BIN, or run `.ci/nightly consul`")
}

/// The executable of an earlier release, for tests that are ignored because they need one.
pub fn earlier_release() -> PathBuf {
    let named = std::env::var_os("CAUSEWAY_OLD");
    named
        .expect(
            "this test needs an earlier release: set CAUSEWAY_OLD, or run `.ci/nightly upgrades`",
        )
        .into()
}

/// Creates an executable shell script. Another process writes it, because a child that another
/// thread is starting would inherit the open file, which then could not be executed.
pub fn write_script(path: &Path, commands: &str) {
    let write = r#"printf '#!/bin/sh\n%s\n' "$0" >"$1" && chmod 755 "$1""#;
    let status = Command::new("sh")
        .args(["-c", write, commands])
        .arg(path)
        .status();
    assert!(status.unwrap().success(), "cannot write {}", path.display());
}
