//! Ends the job of `lock` if that command dies or is stopped, and so no longer renews its session.
//!
//! No signal handler runs after SIGKILL or SIGSTOP. So a second process, outside the terminal's
//! process group, reads a pipe from `lock`: the job's process ID, again every second.

use std::io;
use std::process::{ExitCode, Stdio};
use std::sync::mpsc;
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, test_kill_process, test_kill_process_group};
use tokio::io::AsyncWriteExt;
use tokio::process::{Child, Command};

use crate::args::child::{KILL_GRACE_PERIOD, Target};

/// The variable that makes the executable a guard.
const ROLE: &str = "CAUSEWAY_LOCK_GUARD";
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
/// With [`KILL_GRACE_PERIOD`], this is well below the time in which a session expires.
const MAX_SILENCE: Duration = Duration::from_secs(10);

/// The guard's process. If this is dropped, the guard ends the job.
pub(super) struct Guard(Child);

impl Guard {
    pub(super) fn start() -> io::Result<Self> {
        // An upgrade may have replaced the file while the command waited for the lock.
        let own = std::path::Path::new("/proc/self/exe");
        let mut command = Command::new(if own.exists() {
            own.to_owned()
        } else {
            std::env::current_exe()?
        });
        command
            .arg0("causeway-lock-guard")
            .env(ROLE, "1")
            .process_group(0);
        command
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null());
        command.spawn().map(Self)
    }

    /// Names the job, and sends heartbeats until it is dropped.
    pub(super) async fn watch(&mut self, job: Option<Target>) -> std::convert::Infallible {
        let line = match job {
            Some(group @ Target::Group(_)) => format!("-{}\n", group.pid()),
            job => format!("{}\n", job.map_or(0, Target::pid)),
        };
        while let Some(pipe) = &mut self.0.stdin
            && pipe.write_all(line.as_bytes()).await.is_ok()
        {
            tokio::time::sleep(HEARTBEAT_INTERVAL).await;
        }
        std::future::pending().await
    }

    /// Ends the guard after the job.
    pub(super) async fn dismiss(mut self) {
        let _ = self.0.kill().await;
    }
}

/// Acts as the guard, if this process is one.
pub(crate) fn serve() -> Option<ExitCode> {
    std::env::var_os(ROLE)?;
    let (sender, heartbeats) = mpsc::sync_channel(1);
    std::thread::spawn(move || {
        io::stdin()
            .lines()
            .map_while(Result::ok)
            .try_for_each(|line| sender.send(line))
    });

    let number: i32 = heartbeats
        .recv()
        .ok()
        .and_then(|line| line.parse().ok())
        .unwrap_or(0);
    let Some(pid) = Pid::from_raw(number.saturating_abs()).filter(|pid| !pid.is_init()) else {
        return Some(ExitCode::FAILURE);
    };
    let job = if number < 0 {
        Target::Group(pid)
    } else {
        Target::Process(pid)
    };
    while heartbeats.recv_timeout(MAX_SILENCE).is_ok() {}

    let _ = job.send(Signal::TERM);
    let until = Instant::now() + KILL_GRACE_PERIOD;
    let exists = if number < 0 {
        test_kill_process_group
    } else {
        test_kill_process
    };
    while exists(pid).is_ok() {
        if Instant::now() >= until {
            let _ = job.send(Signal::KILL);
            break;
        }
        std::thread::sleep(Duration::from_millis(50));
    }
    Some(ExitCode::SUCCESS)
}
