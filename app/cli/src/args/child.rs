//! Child processes of `watch` and `lock`, and the signals that end these commands.

use std::io;
use std::process::ExitStatus;
use std::time::Duration;

use rustix::process::{Pid, Signal as Number, kill_process, kill_process_group};
use tokio::process::{Child, Command};
use tokio::signal::unix::{Signal, SignalKind, signal};

/// Time between SIGTERM and SIGKILL; Consul's. Well below the lock delay of 15 s.
pub const KILL_GRACE_PERIOD: Duration = Duration::from_secs(5);

/// Signals that end a command.
pub struct Signals {
    int: Signal,
    term: Signal,
}

impl Signals {
    /// Installs handlers, so that the signals no longer end the process.
    pub fn listen() -> io::Result<Self> {
        Ok(Self {
            int: signal(SignalKind::interrupt())?,
            term: signal(SignalKind::terminate())?,
        })
    }

    /// Waits for the next signal.
    pub async fn next(&mut self) -> Number {
        tokio::select! {
            _ = self.int.recv() => Number::INT,
            _ = self.term.recv() => Number::TERM,
        }
    }
}

/// Builds the command from the operands: a line for the shell ($SHELL, or /bin/sh), or a program
/// and its arguments.
pub fn command(operands: &[String], shell: bool) -> Result<Command, &'static str> {
    if shell {
        let shell = std::env::var("SHELL")
            .ok()
            .filter(|s| !s.is_empty())
            .unwrap_or_else(|| "/bin/sh".to_owned());
        let mut command = Command::new(shell);
        command.arg("-c").arg(operands.join(" "));
        return Ok(command);
    }
    let (program, args) = operands.split_first().ok_or("need an executable to run")?;
    let mut command = Command::new(program);
    command.args(args);
    Ok(command)
}

/// Target of a signal.
#[derive(Debug, Clone, Copy)]
pub enum Target {
    /// Only the process, which shares our terminal.
    Process(Pid),
    /// The process group that it leads.
    Group(Pid),
}

impl Target {
    /// A running child; `group`: it leads a process group.
    pub fn of(child: &Child, group: bool) -> Option<Self> {
        let pid = child
            .id()
            .and_then(|id| i32::try_from(id).ok())
            .and_then(Pid::from_raw)?;
        Some(if group {
            Self::Group(pid)
        } else {
            Self::Process(pid)
        })
    }

    /// The process ID.
    pub fn pid(self) -> i32 {
        let (Self::Process(pid) | Self::Group(pid)) = self;
        pid.as_raw_nonzero().get()
    }

    /// Sends a signal. A process that has ended is no error.
    pub fn send(self, number: Number) -> io::Result<()> {
        let sent = match self {
            Self::Process(pid) => kill_process(pid, number),
            Self::Group(pid) => kill_process_group(pid, number),
        };
        match sent {
            Err(rustix::io::Errno::SRCH) | Ok(()) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }
}

/// How a child failed, worded like Go's errors; `None`: it succeeded.
pub fn failure(status: ExitStatus) -> Option<String> {
    use std::os::unix::process::ExitStatusExt;
    match (status.code(), status.signal()) {
        (Some(0), _) => None,
        (Some(code), _) => Some(format!("exit status {code}")),
        (None, number) => Some(format!(
            "signal: {}",
            signal_name(number.unwrap_or_default())
        )),
    }
}

/// Names of common signals, as printed by Go's `syscall.Signal`.
fn signal_name(number: i32) -> String {
    let name = match number {
        1 => "hangup",
        2 => "interrupt",
        3 => "quit",
        4 => "illegal instruction",
        6 => "aborted",
        8 => "floating point exception",
        9 => "killed",
        11 => "segmentation fault",
        13 => "broken pipe",
        14 => "alarm clock",
        15 => "terminated",
        other => return format!("signal {other}"),
    };
    name.to_owned()
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::ExitStatusExt;

    use super::*;

    #[test]
    fn ends_in_gos_words() {
        // Raw wait status: the exit code is the second byte, a signal the first.
        for (raw, words) in [
            (0, None),
            (3 << 8, Some("exit status 3")),
            (9, Some("signal: killed")),
            (15, Some("signal: terminated")),
            (40, Some("signal: signal 40")),
        ] {
            assert_eq!(failure(ExitStatus::from_raw(raw)).as_deref(), words);
        }
    }

    #[test]
    fn operands_as_a_line_or_as_they_are() {
        let operands = ["echo", "a b"].map(str::to_owned);
        let args = |shell| {
            let command = command(&operands, shell).unwrap();
            command
                .as_std()
                .get_args()
                .map(|a| a.to_string_lossy().into_owned())
                .collect::<Vec<_>>()
        };
        assert_eq!(args(true), ["-c", "echo a b"]);
        assert_eq!(args(false), ["a b"]);
        assert!(command(&[], false).is_err());
    }
}
