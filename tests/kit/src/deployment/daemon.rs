//! Third-party programs on the machines of a deployment.

use std::fs;
use std::path::PathBuf;
use std::process::{Child, Command};

use super::Machine;
use crate::harness::{TEST_TIMEOUT, signal};

/// A program in one of the directories that `.ci/clients` fills.
pub fn installed_in(directory: &str, program: &str) -> PathBuf {
    let default = || crate::repository().join("target/clients");
    let path = std::env::var_os("CLIENTS_DIR")
        .map_or_else(default, PathBuf::from)
        .join(directory)
        .join(program);
    assert!(
        path.is_file(),
        "this test needs {}: run .ci/clients",
        path.display()
    );
    path
}

/// A program in the background. It is asked to stop on drop, so that it can end its own children.
pub struct Daemon(Child);

impl Daemon {
    pub fn start(machine: &Machine, mut command: Command, log: &str) -> Self {
        let log = fs::File::create(machine.home.join(log)).unwrap();
        command.stdout(log.try_clone().unwrap()).stderr(log);
        Self(machine.within(|| command.spawn()).unwrap())
    }

    pub fn pid(&self) -> u32 {
        self.0.id()
    }
}

impl Drop for Daemon {
    fn drop(&mut self) {
        // A shell's background jobs ignore SIGINT, and Patroni inherits that.
        signal(&self.0, "TERM");
        let began = std::time::Instant::now();
        while self.0.try_wait().unwrap().is_none() && began.elapsed() < TEST_TIMEOUT {
            crate::harness::poll_delay();
        }
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}
