//! A machine of a deployment as a container that runs Debian with systemd.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use causeway_testkit::deployment::{Machine, succeeded};
use causeway_testkit::harness::{TEST_TIMEOUT, wait};
use causeway_testkit::repository;

pub(super) struct Container {
    /// The script that owns it.
    keeper: Child,
    home: PathBuf,
}

/// A file that `.ci/nightly setup` has made.
fn package(is_it: impl Fn(&str) -> bool) -> PathBuf {
    let directory = repository().join("target/packages");
    let all = fs::read_dir(directory).into_iter().flatten().flatten();
    all.filter(|entry| is_it(entry.file_name().to_str().unwrap()))
        .max_by_key(|entry| entry.metadata().unwrap().modified().unwrap())
        .expect("run .ci/nightly setup")
        .path()
}

impl Container {
    /// Boots the machine's disk, which is a new Debian at first.
    pub(super) fn boot(machine: &Machine) -> Self {
        let keeper = Command::new("bash")
            .arg(repository().join("tests/deployment/machines/setup/container.sh"))
            .args([&machine.name, &machine.space.as_ref().unwrap().name])
            .arg(package(|name| name == "debian-with-systemd"))
            .current_dir(&machine.home)
            .stdin(Stdio::piped())
            .spawn()
            .unwrap();
        let container = Self {
            keeper,
            home: machine.home.clone(),
        };
        wait(&format!("{} to boot", machine.name), TEST_TIMEOUT, || {
            container.run("systemctl is-active multi-user.target")
        });
        container
    }

    /// Boots a new disk, and installs the `.deb`.
    pub(super) fn with_package(machine: &Machine) -> Self {
        let _ = fs::remove_dir_all(machine.home.join("disk"));
        let container = Self::boot(machine);
        container.upload(&package(|name| name.ends_with(".deb")), "/causeway.deb");
        container.must("dpkg --install /causeway.deb && rm /causeway.deb");
        container
    }

    fn command(&self, script: &str) -> Command {
        let mut command = Command::new("sh");
        command.arg(self.home.join("enter")).arg(script);
        command.stdin(Stdio::null());
        command
    }

    /// Returns the standard output of a script, or all output if it fails.
    pub(super) fn run(&self, script: &str) -> Result<String, String> {
        succeeded(&self.command(script).output().unwrap())
    }

    #[track_caller]
    pub(super) fn must(&self, script: &str) -> String {
        match self.run(script) {
            Ok(output) => output,
            Err(output) => panic!("{script}: {output}"),
        }
    }

    pub(super) fn upload(&self, file: &Path, to: &str) {
        let mut command = self.command(&format!("mkdir -p $(dirname {to}); cat >{to}"));
        command.stdin(fs::File::open(file).unwrap());
        succeeded(&command.output().unwrap()).unwrap();
    }

    /// The times of all files that `setup` could change, and the processes that it could restart.
    pub(super) fn state(&self) -> String {
        self.must(
            "find /etc /usr/local -printf '%p %C@\\n' | sort; \
             systemctl show --property MainPID,ActiveState causeway causeway-reach dnsmasq systemd-resolved",
        )
    }
}

impl Drop for Container {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let log = self
                .run("journalctl --no-pager")
                .unwrap_or_else(|error| error);
            let _ = fs::write(self.home.join("journal"), log);
        }
        // This closes its standard input.
        let _ = self.keeper.wait();
    }
}
