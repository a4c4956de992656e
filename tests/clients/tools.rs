//! External programs: where they are, how to install them, and how to start and stop them.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use causeway_testkit::harness::{printed, wait};
use rustix::process::{Pid, Signal, kill_process, kill_process_group};

/// Fails a test that was asked for, since something that it needs is missing.
pub fn missing(client: &str, what: &str) -> ! {
    panic!("the test of {client} cannot run: {what}");
}

/// Folder in which `.ci/clients` installs programs without a system package.
pub fn clients_dir() -> PathBuf {
    std::env::var_os("CLIENTS_DIR").map_or_else(
        || causeway_testkit::repository().join("target/clients"),
        PathBuf::from,
    )
}

/// Path of a program.
pub fn find(program: &str) -> Option<PathBuf> {
    let own = clients_dir();
    let path = std::env::var_os("PATH").unwrap_or_default();
    let mut places = [
        "bullseye/usr/bin",
        "venv/bin",
        "resolved/lib/systemd",
        "bin",
    ]
    .map(|dir| own.join(dir))
    .to_vec();
    places.extend(std::env::split_paths(&path));
    places.extend(["/usr/sbin", "/sbin", "/usr/lib/systemd"].map(PathBuf::from));
    // Debian keeps PostgreSQL's server programs off the PATH.
    let releases = fs::read_dir("/usr/lib/postgresql")
        .into_iter()
        .flatten()
        .flatten();
    places.extend(releases.map(|release| release.path().join("bin")));
    places
        .into_iter()
        .map(|place| place.join(program))
        .find(|file| file.is_file())
}

/// Paths of these programs. If one is missing, the test fails and says how to install it.
pub fn need<const N: usize>(client: &str, programs: [&str; N], brings: &str) -> [PathBuf; N] {
    programs.map(|program| {
        find(program)
            .unwrap_or_else(|| missing(client, &format!("no {program}; {brings}, or .ci/clients")))
    })
}

/// A background process, killed on drop with its children.
pub struct Daemon {
    child: Child,
    log: PathBuf,
}

impl Daemon {
    /// Starts the command in its own process group, with its output in `log`.
    pub fn start(mut command: Command, log: &Path) -> Self {
        let out = File::create(log).unwrap();
        command
            .stdin(Stdio::null())
            .stdout(out.try_clone().unwrap())
            .stderr(out)
            .process_group(0);
        let child = command
            .spawn()
            .unwrap_or_else(|e| panic!("{command:?}: {e}"));
        Self {
            child,
            log: log.to_owned(),
        }
    }

    pub fn log(&self) -> String {
        fs::read_to_string(&self.log).unwrap_or_default()
    }

    /// Sends SIGKILL to the process group.
    pub fn kill(&mut self) {
        if let Some(group) = i32::try_from(self.child.id()).ok().and_then(Pid::from_raw) {
            let _ = kill_process_group(group, Signal::KILL);
        }
        let _ = self.child.wait();
    }

    /// Sends SIGTERM.
    pub fn terminate(&self) {
        if let Some(pid) = i32::try_from(self.child.id()).ok().and_then(Pid::from_raw) {
            let _ = kill_process(pid, Signal::TERM);
        }
    }

    /// Waits for a successful exit. Returns the output.
    fn finish(mut self, what: &str, within: Duration) -> String {
        let log = self.log.clone();
        let output = || fs::read_to_string(&log).unwrap_or_default();
        let status = wait(what, within, || {
            self.child.try_wait().unwrap().ok_or_else(output)
        });
        assert!(status.success(), "{what}: {status}\n{}", output());
        output()
    }
}

impl Drop for Daemon {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("--- {}\n{}", self.log.display(), tail(&self.log(), 40));
        }
        self.kill();
    }
}

fn tail(text: &str, lines: usize) -> String {
    let all: Vec<&str> = text.lines().collect();
    all[all.len().saturating_sub(lines)..].join("\n")
}

/// Runs a program that must succeed. Returns its output.
pub fn run(what: &str, command: Command, dir: &Path, within: Duration) -> String {
    Daemon::start(command, &dir.join(format!("{what}.log"))).finish(what, within)
}

/// Output of a short command, whatever its exit code.
pub fn output(program: &Path, args: impl IntoIterator<Item = impl AsRef<OsStr>>) -> String {
    let out = Command::new(program)
        .args(args)
        .stdin(Stdio::null())
        .output()
        .unwrap();
    printed(&out)
}
