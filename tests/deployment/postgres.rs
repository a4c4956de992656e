//! Runs PostgreSQL under Patroni. `.ci/clients` installs both.

use std::fs;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};

use causeway_testkit::deployment::{Daemon, Machine, succeeded};
use serde_json::Value;

/// The directory of PostgreSQL's programs on Debian.
pub(crate) fn programs() -> PathBuf {
    let versions =
        fs::read_dir("/usr/lib/postgresql").expect("this test needs PostgreSQL: run .ci/clients");
    versions
        .map(|entry| entry.unwrap().path().join("bin"))
        .max()
        .unwrap()
}

/// Writes the configuration into `directory`, which everybody may write to, and starts Patroni.
pub(crate) fn start_patroni(
    machine: &Machine,
    directory: &Path,
    name: &str,
    config: &Value,
) -> Daemon {
    let file = directory.join(format!("{name}.yml"));
    fs::write(&file, config.to_string()).unwrap();

    // PostgreSQL refuses to run as root.
    let id = |what| {
        succeeded(
            &machine
                .command("id")
                .args([what, "postgres"])
                .output()
                .unwrap(),
        )
        .unwrap()
        .trim()
        .parse()
        .unwrap()
    };
    let mut command = machine.command("patroni");
    command
        .arg(file)
        .current_dir(directory)
        .env("HOME", directory)
        .uid(id("-u"))
        .gid(id("-g"));
    Daemon::start(machine, command, &format!("{name}.log"))
}
