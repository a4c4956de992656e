//! Writes the audit log.
//!
//! Requests only put lines into a bounded queue, and one thread writes them, so a full or stalled
//! disk delays nothing else. Lines that do not fit into the queue or onto the disk are lost. The
//! process then logs an error, counts them in a metric, and notes the gap in the file once it can.

use std::collections::VecDeque;
use std::io::{self, ErrorKind, Write};
use std::sync::OnceLock;
use std::time::{Duration, Instant, SystemTime};

use causeway_config::options::{ConfigError, Settings, table as t};
use causeway_proto::audit::{self, Event, Outcome, Record};
use causeway_util::clock::unix_ms;
use parking_lot::{Condvar, Mutex};
use serde_json::json;

use super::rotate::{self, LogFile, Rotation};
use super::stream::Stream;

/// Capacity of the queue. Refusals may fill only half, since anybody can cause them.
const MAX_QUEUED_BYTES: usize = 16 << 20;
/// Lines are written together up to this size, which a pipe takes in one piece even after the note
/// about a gap.
const BATCH_BYTES: usize = 3968;
/// The writer rests this long when it has caught up, so that it is not woken for each line.
const REST: Duration = Duration::from_millis(5);
/// Longest name or reason in a line. Clients choose them.
const MAX_TEXT_CHARS: usize = 4200;
/// Minimum interval between errors in the process's log.
const ERROR_INTERVAL: Duration = Duration::from_secs(60);
/// Time that a stopping process waits for the queued lines.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

static QUEUE: OnceLock<Queue> = OnceLock::new();

/// The configured prefix of the files; `None`: there is no audit log.
pub(super) fn path(settings: &Settings) -> Result<Option<String>, ConfigError> {
    let Some(mut path) = settings.optional_string(&t::AUDIT_PATH) else {
        return Ok(None);
    };
    if path.ends_with('/') {
        path.push_str("audit.json");
    }
    if settings
        .optional_string(&t::LOG_FILE)
        .is_some_and(|log| rotate::is_same(&log, &path))
    {
        return Err(settings.error(
            &t::AUDIT_PATH,
            "names the same files as \"log_file\": choose another name",
        ));
    }
    Ok(Some(path))
}

/// Starts the audit log, if one is configured. Its thread ends with the process.
pub(crate) fn start(settings: &Settings) -> Result<(), ConfigError> {
    let Some(path) = path(settings)? else {
        return Ok(());
    };
    let failed = |error| {
        settings.error(
            &t::AUDIT_PATH,
            format!("{path:?} cannot be opened: {error}"),
        )
    };
    let rotation = super::rotation(settings)?;
    let mut output = match Stream::behind(&path) {
        Some(stream) => stream.writer(),
        None => Box::new(Files::open(&path, rotation).map_err(failed)?),
    };
    let queue = QUEUE.get_or_init(Queue::default);
    let thread = std::thread::Builder::new().name("audit-log".to_owned());
    thread
        .spawn(move || {
            loop {
                queue.write_next(|lines| output.write_all(lines.as_bytes()));
                if queue.state.lock().lines.is_empty() {
                    std::thread::sleep(REST);
                }
            }
        })
        .map_err(failed)?;
    // An alert on the increase needs the value before the first loss.
    count_lost(0);
    audit::install(|record| queue.push(record));
    Ok(())
}

/// Waits briefly until the queued lines are written.
pub(crate) fn flush() {
    let Some(queue) = QUEUE.get() else { return };
    let mut state = queue.state.lock();
    queue
        .emptied
        .wait_while_for(&mut state, |state| state.bytes > 0, FLUSH_TIMEOUT);
    if state.bytes > 0 || state.lost > 0 {
        tracing::error!(
            lost = state.lost,
            queued = state.lines.len(),
            "stopping with lines missing from the audit log"
        );
    }
}

fn count_lost(lines: u64) {
    metrics::counter!("causeway_audit_lost_lines_total").increment(lines);
}

fn now() -> String {
    causeway_util::time::format(unix_ms(SystemTime::now()).saturating_mul(1_000_000))
}

fn render(record: Record) -> String {
    let shorten = |text: &String| text.chars().take(MAX_TEXT_CHARS).collect::<String>();
    let event = match record.event {
        Event::Write => "write",
        Event::Read => "read",
        Event::Connection => "connection",
    };
    let outcome = match record.outcome {
        Outcome::Ok => "ok",
        Outcome::Failed => "failed",
        Outcome::Unknown => "unknown",
        Outcome::Denied(_) => "denied",
    };
    let mut line = json!({
        "Time": now(),
        "Event": event,
        "Outcome": outcome,
        "Operation": shorten(&record.operation),
        "Objects": Vec::from_iter(record.objects.iter().map(shorten)),
        "Author": record.author,
    });
    if record.index > 0 {
        line["Index"] = record.index.into();
    }
    if let Outcome::Denied(reason) = &record.outcome {
        line["Reason"] = shorten(reason).into();
    }
    format!("{line}\n")
}

/// The files of the audit log. Each write must be whole lines.
struct Files {
    path: String,
    rotation: Rotation,
    /// `None`: the disk has been full since the start.
    file: Option<LogFile>,
}

impl Files {
    fn open(path: &str, rotation: Rotation) -> io::Result<Self> {
        let file = match LogFile::resume(path, rotation) {
            Ok(file) => Some(file),
            // A full disk must not keep a server from restarting either.
            Err(error)
                if matches!(
                    error.kind(),
                    ErrorKind::StorageFull | ErrorKind::QuotaExceeded
                ) =>
            {
                tracing::error!(%error, path, "cannot create the audit log; retrying with each line");
                None
            }
            Err(error) => return Err(error),
        };
        Ok(Self {
            path: path.to_owned(),
            rotation,
            file,
        })
    }
}

impl Write for Files {
    fn write(&mut self, lines: &[u8]) -> io::Result<usize> {
        let file = match self.file.take() {
            Some(file) => file,
            None => LogFile::open(&self.path, self.rotation)?,
        };
        self.file.insert(file).write(lines)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// The lines that wait for the disk. The lock is never held during a write.
#[derive(Default)]
struct Queue {
    state: Mutex<QueueState>,
    filled: Condvar,
    emptied: Condvar,
}

#[derive(Default)]
struct QueueState {
    lines: VecDeque<String>,
    /// Size of the lines, including those that are being written.
    bytes: usize,
    /// Lost lines that the file does not mention yet.
    lost: u64,
    last_error: Option<Instant>,
}

impl Queue {
    fn push(&self, record: Record) {
        let limit = match record.outcome {
            Outcome::Denied(_) => MAX_QUEUED_BYTES / 2,
            _ => MAX_QUEUED_BYTES,
        };
        let line = render(record);
        let mut state = self.state.lock();
        if state.bytes + line.len() > limit {
            drop(state);
            return self.lose(1, "the disk does not keep up");
        }
        state.bytes += line.len();
        state.lines.push_back(line);
        self.filled.notify_one();
    }

    /// Waits for lines and writes a batch of them, after a note about any lines that were lost.
    fn write_next(&self, write: impl FnOnce(&str) -> io::Result<()>) {
        let (mut text, mut count) = (String::new(), 0);
        let lost = {
            let mut state = self.state.lock();
            self.filled
                .wait_while(&mut state, |state| state.lines.is_empty());
            while let Some(line) = state.lines.front()
                && (count == 0 || text.len() + line.len() <= BATCH_BYTES)
            {
                text.push_str(line);
                state.lines.pop_front();
                count += 1;
            }
            state.lost
        };
        let size = text.len();
        if lost > 0 {
            let gap = json!({ "Time": now(), "Event": "lost", "Lines": lost });
            text = format!("{gap}\n{text}");
        }
        match write(&text) {
            Ok(()) => self.state.lock().lost -= lost,
            Err(error) => self.lose(count, &error.to_string()),
        }
        self.state.lock().bytes -= size;
        self.emptied.notify_all();
    }

    fn lose(&self, lines: u64, error: &str) {
        count_lost(lines);
        let mut state = self.state.lock();
        state.lost += lines;
        if state
            .last_error
            .is_none_or(|at| at.elapsed() >= ERROR_INTERVAL)
        {
            state.last_error = Some(Instant::now());
            drop(state);
            tracing::error!(
                error,
                "the audit log is losing lines; check the disk of \"audit.path\""
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;

    fn record(object: &str, outcome: Outcome) -> Record {
        Record {
            outcome,
            ..Record::new(
                Event::Write,
                "kv.set",
                vec![object.to_owned()],
                Default::default(),
            )
        }
    }

    fn written(queue: &Queue) -> Vec<Value> {
        let mut lines = Vec::new();
        queue.write_next(|text| {
            lines.extend(text.lines().map(|line| line.parse::<Value>().unwrap()));
            Ok(())
        });
        lines
    }

    #[test]
    fn a_gap_is_noted_once_when_the_disk_has_room_again() {
        let queue = Queue::default();
        for object in ["a", "b"] {
            queue.push(record(object, Outcome::Ok));
        }
        queue.write_next(|_| Err(ErrorKind::StorageFull.into()));
        for object in ["two\nlines", &"d".repeat(BATCH_BYTES)] {
            queue.push(record(object, Outcome::Ok));
        }
        let lines = written(&queue);
        assert_eq!(lines[0]["Lines"], 2);
        assert_eq!(lines[1]["Objects"][0], "two\nlines");
        assert_eq!(written(&queue).len(), 1);
        assert_eq!(queue.state.lock().bytes, 0);
    }

    #[test]
    fn a_stalled_disk_blocks_nobody_and_refusals_leave_room_for_writes() {
        let queue = Queue::default();
        let name = "x".repeat(4000);
        queue.push(record("first", Outcome::Ok));
        queue.write_next(|_| {
            for _ in 0..MAX_QUEUED_BYTES / name.len() {
                queue.push(record(&name, Outcome::Denied(String::new())));
            }
            queue.push(record(&name, Outcome::Ok));
            Ok(())
        });
        let state = queue.state.lock();
        assert!(state.lost > 0 && state.bytes < MAX_QUEUED_BYTES);
        assert!(state.lines.back().unwrap().contains(r#""Outcome":"ok""#));
    }
}
