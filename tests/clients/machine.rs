//! A virtual machine made of Linux namespaces, with its own network, processes, `/etc`, `/run`,
//! `/usr/local` and `/var`. Configuration files of a manual work there unchanged, with their paths,
//! addresses and ports. Needs root.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{BufRead, BufReader, Read};
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

use crate::tools::missing;

/// Its init process; all others end with it. `$1`: directory for its writes.
const INIT: &str = r#"
set -e
read -r pid rest </proc/self/stat
mount -t proc proc /proc
mount -t tmpfs tmpfs "$1"
for folder in etc usr/local var; do
  mkdir -p "$1/$folder/new" "$1/$folder/work"
  mount -t overlay -o "lowerdir=/$folder,upperdir=$1/$folder/new,workdir=$1/$folder/work" overlay "/$folder"
done
mount -t tmpfs tmpfs /run
ip link set lo up
ip link add eth0 type veth peer name eth1
ip address add 192.0.2.10/24 dev eth0
ip address add 192.0.2.53/24 dev eth0
ip link set eth0 up
ip link set eth1 up
echo "$pid"
exec cat
"#;

/// The machine, with the addresses 192.0.2.10 and 192.0.2.53. Ends on drop.
pub struct Machine {
    init: Child,
    pid: String,
}

impl Machine {
    pub fn start(client: &str, dir: &Path) -> Self {
        let root = dir.join("machine");
        fs::create_dir_all(&root).unwrap();
        let started = Command::new("unshare")
            .args([
                "--net",
                "--mount",
                "--propagation",
                "private",
                "--pid",
                "--fork",
                "--kill-child",
            ])
            .args(["sh", "-c", INIT, "init"])
            .arg(&root)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn();
        let mut init =
            started.unwrap_or_else(|error| missing(client, &format!("unshare: {error}")));
        let mut pid = String::new();
        let _ = init
            .stdout
            .take()
            .map(|out| BufReader::new(out).read_line(&mut pid));
        let machine = Self {
            init,
            pid: pid.trim().to_owned(),
        };
        if machine.pid.is_empty() {
            machine.failed(client)
        } else {
            machine
        }
    }

    fn failed(mut self, client: &str) -> ! {
        let mut reason = String::new();
        let _ = self
            .init
            .stderr
            .take()
            .map(|mut err| err.read_to_string(&mut reason));
        missing(
            client,
            &format!("a machine of its own needs root: {}", reason.trim()),
        )
    }

    /// A command inside the machine.
    pub fn command(&self, program: impl AsRef<OsStr>) -> Command {
        let mut command = Command::new("nsenter");
        command
            .args(["--target", &self.pid, "--net", "--mount", "--pid", "--"])
            .arg(program);
        command
    }

    /// Runs a script that must succeed. Returns its output.
    pub fn run(&self, script: &str) -> String {
        let done = self
            .command("sh")
            .args(["-ec", script])
            .stdin(Stdio::null())
            .output()
            .unwrap();
        let output = String::from_utf8_lossy(&done.stdout).into_owned();
        assert!(
            done.status.success(),
            "{script}\n{output}{}",
            String::from_utf8_lossy(&done.stderr)
        );
        output
    }

    /// Writes a file.
    pub fn write(&self, path: &str, text: &str) {
        let path = PathBuf::from(format!("/proc/{}/root{path}", self.pid));
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    }

    /// Runs `work` on a thread in the machine's network.
    pub fn within(&self, work: impl FnOnce() + Send) {
        let network = File::open(format!("/proc/{}/ns/net", self.pid)).unwrap();
        std::thread::scope(|scope| {
            scope.spawn(|| {
                move_into_link_name_space(network.as_fd(), Some(LinkNameSpaceType::Network))
                    .unwrap();
                work();
            });
        });
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        let _ = self.init.kill();
        let _ = self.init.wait();
    }
}
