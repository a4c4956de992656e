//! Keeps the latest snapshots in a directory, and reports the last one to monitoring.

use std::io;
use std::path::{Path, PathBuf};

use causeway_util::{files, time};

/// The name of a snapshot that was saved at this Unix time. Names sort by time.
pub(super) fn file_name(seconds: u64, index: u64) -> String {
    let [year, month, day, hour, minute, second] = time::date_time(seconds);
    format!("causeway-{year:04}{month:02}{day:02}T{hour:02}{minute:02}{second:02}Z-{index}.snap")
}

/// The time and the index in a name of [`file_name`] after `prefix`; `None` for any other file.
pub(super) fn parse(file: &Path, prefix: &str) -> Option<(String, u64)> {
    let (time, index) = file
        .file_name()?
        .to_str()?
        .strip_prefix(prefix)?
        .strip_prefix("causeway-")?
        .strip_suffix(".snap")?
        .split_once("Z-")?;
    let fits = |(at, c): (usize, char)| {
        if at == 8 {
            c == 'T'
        } else {
            c.is_ascii_digit()
        }
    };
    let index = index.parse().ok()?;
    (time.len() == 15 && time.chars().enumerate().all(fits)).then(|| (time.to_owned(), index))
}

/// Lists the snapshots that have a name of [`file_name`] after `prefix`, the oldest first.
pub(super) fn list(directory: &Path, prefix: &str) -> io::Result<Vec<PathBuf>> {
    let mut all = Vec::new();
    for entry in std::fs::read_dir(directory)? {
        let path = entry?.path();
        all.extend(parse(&path, prefix).map(|order| (order, path)));
    }
    all.sort();
    Ok(all.into_iter().map(|(_, path)| path).collect())
}

/// Deletes the oldest snapshots beside `newest` until `count` are left. That one stays even if the
/// clock has been set back.
pub(super) fn prune(directory: &Path, newest: &Path, count: usize) -> io::Result<()> {
    let mut others = list(directory, "")?;
    others.retain(|path| path != newest);
    let mut oldest = others.iter().rev().skip(count.saturating_sub(1));
    oldest.try_for_each(std::fs::remove_file)
}

/// Writes the metrics of a saved snapshot in Prometheus's text format. The label `target` has the
/// command's operand, so that one machine can report several backups.
pub(super) fn write_metrics(
    path: &Path,
    target: &Path,
    seconds: u64,
    bytes: usize,
) -> io::Result<()> {
    let target = target
        .to_string_lossy()
        .replace('\\', "\\\\")
        .replace('"', "\\\"")
        .replace('\n', "\\n");
    let gauge = |name: &str, help: &str, value: u64| {
        format!(
            "# HELP {name} {help}\n# TYPE {name} gauge\n{name}{{target=\"{target}\"}} {value}\n"
        )
    };
    let text = gauge(
        "causeway_backup_last_success_timestamp_seconds",
        "Time at which the last verified snapshot was saved.",
        seconds,
    ) + &gauge(
        "causeway_backup_size_bytes",
        "Size of that snapshot.",
        bytes as u64,
    );
    files::replace(path, text, files::PUBLIC)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_oldest_snapshots_are_deleted() {
        let directory = tempfile::tempdir().unwrap();
        assert_eq!(file_name(86_400, 7), "causeway-19700102T000000Z-7.snap");
        // The clock was set back before the last one was saved.
        let kept = [
            file_name(200, 10),
            file_name(300, 2),
            file_name(50, 3),
            "causeway-before-upgrade.snap".to_owned(),
        ];
        for name in kept.iter().chain(&[file_name(100, 8), file_name(200, 9)]) {
            std::fs::write(directory.path().join(name), "").unwrap();
        }
        prune(directory.path(), &directory.path().join(&kept[2]), 3).unwrap();
        assert_eq!(
            std::fs::read_dir(directory.path()).unwrap().count(),
            kept.len()
        );
        assert!(kept.iter().all(|name| directory.path().join(name).exists()));
    }
}
