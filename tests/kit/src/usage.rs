//! CPU time, memory and disk space that processes use. Requests per CPU-second are comparable
//! between machines with different load; requests per second are not.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

/// User and system CPU time of the processes, in seconds.
pub fn cpu(pids: &[u32]) -> f64 {
    pids.iter().filter_map(|pid| seconds(*pid, OWN_TIME)).sum()
}

/// The same for the children that this process has waited for.
pub fn cpu_of_ended_children() -> f64 {
    seconds(std::process::id(), CHILDREN_TIME).unwrap()
}

/// The positions of `utime` and `cutime` after the name in proc_pid_stat(5). The system time follows each.
const OWN_TIME: usize = 11;
const CHILDREN_TIME: usize = 13;

fn seconds(pid: u32, position: usize) -> Option<f64> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    let mut fields = stat.rsplit_once(')')?.1.split_whitespace().skip(position);
    let user: f64 = fields.next()?.parse().ok()?;
    let system: f64 = fields.next()?.parse().ok()?;
    Some((user + system) / 100.0)
}

/// Runs a load; returns its result and the CPU time that these processes used, in seconds.
pub fn measured<T>(pids: &[u32], load: impl FnOnce() -> T) -> (T, f64) {
    let before = cpu(pids);
    let result = load();
    (result, (cpu(pids) - before).max(0.01))
}

/// Runs a load; returns its result and the share of all cores' time that was not idle, in percent.
pub fn busy<T>(load: impl FnOnce() -> T) -> (T, f64) {
    // proc_stat(5): user, nice, system, idle, iowait, irq, softirq, steal.
    let ticks = || {
        let stat = fs::read_to_string("/proc/stat").unwrap_or_default();
        let all: Vec<f64> = stat
            .split_whitespace()
            .skip(1)
            .take(8)
            .filter_map(|n| n.parse().ok())
            .collect();
        (
            all.iter().skip(3).take(2).sum::<f64>(),
            all.iter().sum::<f64>(),
        )
    };
    let before = ticks();
    let result = load();
    let after = ticks();
    (
        result,
        100.0 * (1.0 - (after.0 - before.0) / (after.1 - before.1)),
    )
}

/// A field of `/proc/PID/status` in kB, such as `RssAnon`.
pub fn status_kb(pid: u32, field: &str) -> f64 {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
    let line = status
        .lines()
        .find_map(|line| line.strip_prefix(field)?.strip_prefix(':'));
    line.and_then(|line| line.split_whitespace().next()?.parse().ok())
        .unwrap_or(f64::NAN)
}

/// Resident memory of the processes, in kB.
pub fn rss_kb(pids: &[u32]) -> f64 {
    pids.iter().map(|pid| status_kb(*pid, "VmRSS")).sum()
}

/// The disk space of a file or directory, in MB. Files that disappear meanwhile do not count.
pub fn disk_mb(path: &Path) -> f64 {
    let own = fs::metadata(path).map_or(0, |metadata| metadata.blocks() * 512);
    let entries = fs::read_dir(path).into_iter().flatten().flatten();
    own as f64 / 1e6 + entries.map(|entry| disk_mb(&entry.path())).sum::<f64>()
}

/// Lets this process open as many files as the system permits. Returns that number, if there is one.
pub fn raise_file_limit() -> Option<u64> {
    use rustix::process::{Resource, getrlimit, setrlimit};
    let mut limit = getrlimit(Resource::Nofile);
    limit.current = limit.maximum;
    setrlimit(Resource::Nofile, limit).unwrap();
    limit.current
}
