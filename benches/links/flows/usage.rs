//! CPU time and context switches of the processes that forward data.

use std::fmt::{self, Display};
use std::fs;

#[derive(Clone, Copy)]
struct Process {
    pid: u32,
    /// In seconds.
    cpu: f64,
    switches: f64,
}

impl Process {
    fn read(pid: u32) -> Self {
        let stat = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
        let fields: Vec<&str> = stat
            .rsplit(')')
            .next()
            .unwrap_or_default()
            .split_whitespace()
            .collect();
        let ticks: f64 = [11, 12]
            .iter()
            .filter_map(|at| fields.get(*at)?.parse::<f64>().ok())
            .sum();
        let of_thread = |thread: fs::DirEntry| -> f64 {
            let status = fs::read_to_string(thread.path().join("status")).unwrap_or_default();
            status
                .lines()
                .filter_map(|line| {
                    line.split_once("ctxt_switches:")?
                        .1
                        .trim()
                        .parse::<f64>()
                        .ok()
                })
                .sum()
        };
        let switches = fs::read_dir(format!("/proc/{pid}/task"))
            .into_iter()
            .flatten()
            .flatten()
            .map(of_thread)
            .sum();
        // A clock tick is 10 ms on Linux.
        Self {
            pid,
            cpu: ticks / 100.0,
            switches,
        }
    }
}

/// What some processes have used.
pub(super) struct Usage(Vec<Process>);

impl Usage {
    pub(super) fn of(pids: &[u32]) -> Self {
        Self(pids.iter().copied().map(Process::read).collect())
    }

    /// What they have used since this was read.
    pub(super) fn since(&self) -> Self {
        let since = |before: &Process| {
            let now = Process::read(before.pid);
            Process {
                cpu: now.cpu - before.cpu,
                switches: now.switches - before.switches,
                ..now
            }
        };
        Self(self.0.iter().map(since).collect())
    }

    /// The usage for each unit of work.
    pub(super) fn per(&self, units: f64) -> Self {
        Self(
            self.0
                .iter()
                .map(|all| Process {
                    cpu: all.cpu / units,
                    switches: all.switches / units,
                    ..*all
                })
                .collect(),
        )
    }

    /// The CPU time of all.
    pub(super) fn cpu(&self) -> f64 {
        self.0.iter().map(|process| process.cpu).sum()
    }
}

impl Display for Usage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (cpu, switches): (Vec<f64>, Vec<f64>) =
            self.0.iter().map(|p| (p.cpu, p.switches / 1000.0)).unzip();
        write!(
            f,
            "{:16}by process: {cpu:.2?}; context switches (thousands for a GB): {switches:.1?}",
            ""
        )
    }
}
