//! The log file and its rotation, as in Consul: `log_file` is a prefix, each file name has its
//! creation time in nanoseconds, and a new file starts when the current one exceeds its size or
//! age. If another program, such as logrotate, renames or deletes the current file, the next line
//! goes to a file of the same name again.
#![allow(
    clippy::disallowed_methods,
    reason = "files of the log and the clock that names them"
)]

use std::fs::{File, Metadata, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use causeway_util::clock::since_epoch;

/// Settings of log rotation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Rotation {
    /// Maximum size in bytes; `None`: unlimited.
    pub bytes: Option<u64>,
    /// Maximum age.
    pub age: Duration,
    /// Number of old files to keep; `None`: all.
    pub keep: Option<usize>,
}

/// Directory and names of log files.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Names {
    dir: PathBuf,
    stem: String,
    extension: String,
}

impl Names {
    /// Parses the setting: `/var/log/` gives `/var/log/consul-TIME.log`, `/var/log/x.txt` gives
    /// `/var/log/x-TIME.txt`.
    fn of(setting: &str) -> Self {
        let (dir, name) =
            setting
                .rsplit_once('/')
                .map_or((".", setting), |(dir, name)| match dir {
                    "" => ("/", name),
                    dir => (dir, name),
                });
        let name = if name.is_empty() { "consul" } else { name };
        let (stem, extension) = match name.rsplit_once('.') {
            Some((stem, extension)) => (stem, format!(".{extension}")),
            None => (name, ".log".to_owned()),
        };
        Self {
            dir: dir.into(),
            stem: stem.to_owned(),
            extension,
        }
    }

    fn path(&self, time: u128) -> PathBuf {
        self.dir
            .join(format!("{}-{time}{}", self.stem, self.extension))
    }

    /// The time in a file name; `None`: not a log file.
    fn time(&self, name: &str) -> Option<u128> {
        let time = name
            .strip_prefix(&self.stem)?
            .strip_prefix('-')?
            .strip_suffix(&self.extension)?;
        time.parse().ok()
    }

    /// All log files, oldest first.
    fn list(&self) -> io::Result<Vec<PathBuf>> {
        let mut found: Vec<(u128, PathBuf)> = std::fs::read_dir(&self.dir)?
            .filter_map(|entry| {
                let entry = entry.ok()?;
                Some((self.time(entry.file_name().to_str()?)?, entry.path()))
            })
            .collect();
        found.sort();
        Ok(found.into_iter().map(|(_, path)| path).collect())
    }
}

/// Whether two settings name the same files.
pub fn is_same(first: &str, second: &str) -> bool {
    Names::of(first) == Names::of(second)
}

/// Whether both describe one file.
pub(super) fn is_same_file(first: &Metadata, second: &Metadata) -> bool {
    (first.dev(), first.ino()) == (second.dev(), second.ino())
}

/// The log file. Each write must be whole lines.
#[derive(Debug)]
pub struct LogFile {
    names: Names,
    rotation: Rotation,
    /// `None`: the file was taken away, and no other could be created yet.
    file: Option<File>,
    path: PathBuf,
    written: u64,
    created_at: SystemTime,
}

fn create(path: &Path) -> io::Result<File> {
    let mut options = OpenOptions::new();
    options.create(true).append(true);
    #[cfg(unix)]
    std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o640);
    options.open(path)
}

impl LogFile {
    /// Creates a file, and its directory if needed.
    pub fn open(setting: &str, rotation: Rotation) -> io::Result<Self> {
        let names = Names::of(setting);
        std::fs::create_dir_all(&names.dir)?;
        let created_at = SystemTime::now();
        let path = names.path(since_epoch(created_at).as_nanos());
        let file = create(&path)?;
        let this = Self {
            names,
            rotation,
            file: Some(file),
            path,
            written: 0,
            created_at,
        };
        this.prune();
        Ok(this)
    }

    /// Continues the newest file if it can, so that repeated restarts do not rotate the history away.
    pub fn resume(setting: &str, rotation: Rotation) -> io::Result<Self> {
        Self::newest(Names::of(setting), rotation).map_or_else(|| Self::open(setting, rotation), Ok)
    }

    /// Opens the newest file, unless it ends within a line or is dated in the future.
    fn newest(names: Names, rotation: Rotation) -> Option<Self> {
        let path = names.list().ok()?.pop()?;
        let nanos = names.time(path.file_name()?.to_str()?)?;
        let created_at = UNIX_EPOCH + Duration::from_nanos(nanos.try_into().ok()?);
        let file = OpenOptions::new()
            .read(true)
            .append(true)
            .open(&path)
            .ok()?;
        let written = file.metadata().ok()?.len();
        let mut last = *b"\n";
        file.read_at(&mut last, written.saturating_sub(1)).ok()?;
        (last == *b"\n" && created_at <= SystemTime::now()).then_some(Self {
            names,
            rotation,
            file: Some(file),
            path,
            written,
            created_at,
        })
    }

    /// The file that now has the current name, and its length.
    fn current(&mut self) -> io::Result<(&mut File, u64)> {
        // A deleted file is closed first, which frees its space on a full disk.
        if let Some(file) = self.file.take()
            && let (Ok(open), Ok(named)) = (file.metadata(), self.path.metadata())
            && is_same_file(&open, &named)
        {
            return Ok((self.file.insert(file), open.len()));
        }

        std::fs::create_dir_all(&self.names.dir)?;
        let file = create(&self.path).or_else(|error| {
            // The file in its place may belong to another user.
            self.rotate(SystemTime::now());
            self.file.take().ok_or(error)
        })?;
        self.written = file.metadata()?.len();
        Ok((self.file.insert(file), self.written))
    }

    /// Writes a line completely or not at all, even if the disk fills up in the middle of it.
    pub fn write_line(&mut self, line: &[u8]) -> io::Result<()> {
        let now = SystemTime::now();
        if self.is_due(now) {
            self.rotate(now);
        }
        let (file, length) = self.current()?;
        file.write_all(line).inspect_err(|_| {
            let _ = file.set_len(length);
        })?;
        self.written = length + line.len() as u64;
        Ok(())
    }

    fn is_due(&self, now: SystemTime) -> bool {
        let full = self.rotation.bytes.is_some_and(|max| self.written >= max);
        full || now.duration_since(self.created_at).unwrap_or_default() >= self.rotation.age
    }

    /// Starts the next file; if that fails, the current one continues.
    fn rotate(&mut self, now: SystemTime) {
        let path = self.names.path(since_epoch(now).as_nanos());
        let Ok(file) = create(&path) else { return };
        self.file = Some(file);
        self.path = path;
        self.written = 0;
        self.created_at = now;
        self.prune();
    }

    /// Removes old files beyond the configured number.
    fn prune(&self) {
        let (Some(keep), Ok(all)) = (self.rotation.keep, self.names.list()) else {
            return;
        };
        let old: Vec<_> = all.into_iter().filter(|path| *path != self.path).collect();
        for path in old.iter().take(old.len().saturating_sub(keep)) {
            let _ = std::fs::remove_file(path);
        }
    }
}

impl Write for LogFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.write_line(bytes).map(|()| bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_consuls() {
        for (setting, shown) in [
            ("/var/log/", "/var/log/consul-7.log"),
            ("/var/log/x.txt", "/var/log/x-7.txt"),
            ("/x", "/x-7.log"),
            ("x", "./x-7.log"),
            ("a/b.c.log", "a/b.c-7.log"),
        ] {
            let names = Names::of(setting);
            let path = names.path(7);
            assert_eq!(path, Path::new(shown), "{setting}");
            assert_eq!(
                names.time(path.file_name().unwrap().to_str().unwrap()),
                Some(7)
            );
        }
        assert_eq!(Names::of("/x.log").time("x-y.log"), None);
    }

    #[test]
    fn a_file_is_resumed_unless_it_is_torn_or_full() {
        let temp = tempfile::tempdir().unwrap();
        let setting = format!("{}/", temp.path().display());
        let rotation = Rotation {
            bytes: Some(4),
            age: Duration::from_secs(3600),
            keep: None,
        };
        for line in ["", "a\n", "b\n", "c", "d\n"] {
            LogFile::resume(&setting, rotation)
                .unwrap()
                .write_line(line.as_bytes())
                .unwrap();
        }
        let files = Names::of(&setting).list().unwrap();
        let texts = files
            .iter()
            .map(|path| std::fs::read_to_string(path).unwrap());
        assert_eq!(Vec::from_iter(texts), ["a\nb\n", "c", "d\n"]);
    }

    #[test]
    fn a_full_file_makes_room_and_the_oldest_go() {
        let temp = tempfile::tempdir().unwrap();
        let dir = temp.path();
        let setting = dir.join("deep/x.log");
        let rotation = |keep| Rotation {
            bytes: Some(10),
            age: Duration::from_secs(3600),
            keep,
        };
        let files = || Names::of(setting.to_str().unwrap()).list().unwrap();
        let mut log = LogFile::open(setting.to_str().unwrap(), rotation(Some(2))).unwrap();
        for _ in 0..5 {
            log.write_all(b"twelve bytes").unwrap();
        }
        assert_eq!(files().len(), 3, "two old ones and the present one");
        assert!(
            files()
                .iter()
                .all(|path| std::fs::metadata(path).unwrap().len() == 12)
        );
        drop(log);
        let mut log = LogFile::open(setting.to_str().unwrap(), rotation(Some(0))).unwrap();
        log.write_all(b"x").unwrap();
        assert_eq!(files(), [log.path.clone()], "none stays");
        log.rotation.age = Duration::ZERO;
        log.rotation.keep = None;
        log.write_all(b"y").unwrap();
        assert_eq!(files().len(), 2, "an old file is ended, whatever its size");
    }
}
