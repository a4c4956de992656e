//! Logging to standard output (text or JSON), a file and syslog. The level can be changed at run
//! time.

pub(crate) mod audit;
pub(crate) mod queue;
mod rotate;
mod stream;
mod tap;

use std::io::Write;
use std::os::unix::net::UnixDatagram;
use std::path::Path;
use std::sync::Arc;

use causeway_config::options::{ConfigError, Settings, table as t};
use causeway_server::consensus::RAFT_LOG_TARGET;
pub use tap::Tap;
use tracing_subscriber::filter::EnvFilter;
use tracing_subscriber::fmt::MakeWriter;
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;
use tracing_subscriber::{Layer, Registry, reload};

use self::rotate::{LogFile, Rotation};
use self::stream::Stream;

/// The level of the running log could not be changed.
#[derive(Debug, thiserror::Error)]
#[error("the level of the log cannot be changed: {0}")]
pub struct LevelError(#[source] reload::Error);

/// Changes the level of a running log.
#[derive(Clone)]
pub struct Level {
    filter: reload::Handle<EnvFilter, Registry>,
    tap: Tap,
}

impl Level {
    /// Sets a level from [`filter`].
    pub fn set(&self, filter: EnvFilter) -> Result<(), LevelError> {
        self.filter.reload(filter).map_err(LevelError)
    }

    /// Gives access to the log for followers, each with its own level.
    pub fn tap(&self) -> Tap {
        self.tap.clone()
    }
}

/// The configured level.
pub fn filter(settings: &Settings) -> Result<EnvFilter, ConfigError> {
    let level = match settings.string(&t::LOG_LEVEL).to_ascii_uppercase().as_str() {
        "TRACE" => "trace",
        "DEBUG" => "debug",
        "INFO" => "info",
        "WARN" | "WARNING" => "warn",
        "ERR" | "ERROR" => "error",
        other => {
            return Err(settings.error(
                &t::LOG_LEVEL,
                format!("is {other:?}; it must be TRACE, DEBUG, INFO, WARN or ERR"),
            ));
        }
    };

    // Libraries log one level less, so that a log at INFO is about Causeway. The Raft library logs
    // errors even at a clean shutdown, and the server itself reports those that stop Raft.
    let libraries = if matches!(level, "trace" | "debug") {
        "info".to_owned()
    } else {
        format!("error,{RAFT_LOG_TARGET}=off")
    };
    let ours = [
        "causeway",
        "causeway_proto",
        "causeway_certs",
        "causeway_server",
        "causeway_agent",
        "causeway_gateway",
    ]
    .map(|name| format!("{name}={level}"))
    .join(",");
    EnvFilter::try_new(format!("{libraries},{ours}")).map_err(|e| settings.error(&t::LOG_LEVEL, e))
}

/// Settings of log rotation. As in Consul, 0 bytes mean unlimited, 0 files mean all, and -1 none.
fn rotation(settings: &Settings) -> Result<Rotation, ConfigError> {
    let bytes = settings.integer_in(&t::LOG_ROTATE_BYTES, 0..=i64::MAX)?;
    let files = settings.integer_in(&t::LOG_ROTATE_MAX_FILES, -1..=1_000_000)?;
    let age = settings.duration(&t::LOG_ROTATE_DURATION);
    Ok(Rotation {
        bytes: u64::try_from(bytes).ok().filter(|bytes| *bytes > 0),
        age: if age.is_zero() {
            std::time::Duration::from_secs(86_400)
        } else {
            age
        },
        keep: match files {
            0 => None,
            files => Some(usize::try_from(files).unwrap_or(0)),
        },
    })
}

/// Validates the settings of the log.
pub fn check(settings: &Settings) -> Result<(), ConfigError> {
    filter(settings)?;
    audit::path(settings)?;
    rotation(settings).map(|_| ())
}

/// Installs the log. Called once.
pub fn start(settings: &Settings) -> Result<Level, ConfigError> {
    let (filter, handle) = reload::Layer::new(filter(settings)?);
    let json = settings.bool(&t::LOG_JSON);

    let file: Option<Box<dyn std::io::Write + Send>> = match settings.optional_string(&t::LOG_FILE)
    {
        None => None,
        Some(path) => match Stream::behind(&path) {
            // Every line goes there anyway.
            Some(Stream::Output) => None,
            Some(stream) => Some(stream.writer()),
            None => {
                let file = LogFile::open(&path, rotation(settings)?);
                Some(Box::new(file.map_err(|e| {
                    settings.error(&t::LOG_FILE, format!("{path:?} cannot be opened: {e}"))
                })?))
            }
        },
    };

    let syslog = if settings.bool(&t::ENABLE_SYSLOG) {
        Syslog::open(&settings.string(&t::SYSLOG_FACILITY), &SYSLOG_SOCKETS)
    } else {
        Ok(None)
    };
    let syslog = syslog.map_err(|e| settings.error(&t::SYSLOG_FACILITY, e))?;
    let missing_syslog = settings.bool(&t::ENABLE_SYSLOG) && syslog.is_none();

    let queued = |output| {
        queue::Queue::start(output)
            .map_err(|e| settings.error(&t::LOG_LEVEL, format!("the log cannot be started: {e}")))
    };
    let mut layers: Vec<Box<dyn Layer<_> + Send + Sync>> = Vec::new();
    let format =
        tracing_subscriber::fmt::layer().with_writer(OneLine(queued(Stream::Output.writer())?));
    layers.push(if json {
        format.json().boxed()
    } else {
        format.with_ansi(false).with_target(false).boxed()
    });
    if let Some(file) = file {
        let format = tracing_subscriber::fmt::layer()
            .with_ansi(false)
            .with_writer(OneLine(queued(file)?));
        layers.push(if json {
            format.json().boxed()
        } else {
            format.with_target(false).boxed()
        });
    }
    if let Some(syslog) = syslog {
        layers.push(
            tracing_subscriber::fmt::layer()
                .with_ansi(false)
                .with_target(false)
                .without_time()
                .with_level(false)
                .with_writer(OneLine(syslog))
                .boxed(),
        );
    }

    let tap = Tap::default();
    // The level applies to these layers only; followers have their own.
    let started = Registry::default()
        .with(layers.with_filter(filter))
        .with(tap.layer())
        .try_init();
    started
        .map_err(|e| settings.error(&t::LOG_LEVEL, format!("the log cannot be started: {e}")))?;
    if missing_syslog {
        tracing::warn!(
            "enable_syslog is on, but no socket answers at /dev/log or /var/run/syslog; logging \
             without syslog"
        );
    }
    Ok(Level {
        filter: handle,
        tap,
    })
}

/// Writes each event as one line: names and errors contain input of others, which must not forge
/// lines.
struct OneLine<M>(M);

impl<'a, M: MakeWriter<'a>> MakeWriter<'a> for OneLine<M> {
    type Writer = OneLine<M::Writer>;

    fn make_writer(&'a self) -> Self::Writer {
        OneLine(self.0.make_writer())
    }

    fn make_writer_for(&'a self, meta: &tracing::Metadata<'_>) -> Self::Writer {
        OneLine(self.0.make_writer_for(meta))
    }
}

impl<W: Write> Write for OneLine<W> {
    /// Writes an event, which ends in a newline.
    fn write(&mut self, event: &[u8]) -> std::io::Result<usize> {
        let text = event.strip_suffix(b"\n").unwrap_or(event);
        if text.iter().any(|byte| matches!(byte, b'\n' | b'\r')) {
            let text = String::from_utf8_lossy(text)
                .replace('\n', "\\n")
                .replace('\r', "\\r")
                + "\n";
            self.0.write_all(text.as_bytes())?;
        } else {
            self.0.write_all(event)?;
        }
        Ok(event.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        self.0.flush()
    }
}

/// Sockets of syslog daemons: Linux, macOS, FreeBSD.
const SYSLOG_SOCKETS: [&str; 3] = ["/dev/log", "/var/run/syslog", "/var/run/log"];

/// A name that no syslog facility has. The text continues the name of the option.
#[derive(Debug, thiserror::Error)]
#[error("is {0:?}; it must be one of LOCAL0 to LOCAL7, DAEMON, USER, ...")]
struct UnknownFacility(String);

/// Sends lines to the local syslog daemon (RFC 3164, one datagram a line). Never blocks: without a
/// daemon lines are lost. The path is resolved for each line, so a restarted daemon gets the next
/// one.
struct Syslog {
    socket: Arc<UnixDatagram>,
    path: Arc<Path>,
    facility: u8,
}

impl Syslog {
    /// Connects to the first of `sockets` with a listener; `None`: there is none.
    fn open(facility: &str, sockets: &[&str]) -> Result<Option<Self>, UnknownFacility> {
        let names = [
            "KERN", "USER", "MAIL", "DAEMON", "AUTH", "SYSLOG", "LPR", "NEWS", "UUCP", "CRON",
            "AUTHPRIV", "FTP", "", "", "", "", "LOCAL0", "LOCAL1", "LOCAL2", "LOCAL3", "LOCAL4",
            "LOCAL5", "LOCAL6", "LOCAL7",
        ];
        let name = facility.to_ascii_uppercase();
        let facility = names
            .iter()
            .position(|n| !n.is_empty() && *n == name)
            .ok_or_else(|| UnknownFacility(facility.to_owned()))?;
        let Ok(socket) = UnixDatagram::unbound() else {
            return Ok(None);
        };
        let listens =
            |path: &&&str| UnixDatagram::unbound().is_ok_and(|probe| probe.connect(path).is_ok());
        let Some(path) = sockets.iter().find(listens) else {
            return Ok(None);
        };
        if socket.set_nonblocking(true).is_err() {
            return Ok(None);
        }
        let facility = u8::try_from(facility).unwrap_or(16);
        Ok(Some(Self {
            socket: Arc::new(socket),
            path: Path::new(path).into(),
            facility,
        }))
    }

    fn line(&self, severity: u8) -> SyslogLine {
        SyslogLine {
            socket: self.socket.clone(),
            path: self.path.clone(),
            priority: self.facility * 8 + severity,
            line: Vec::new(),
        }
    }
}

impl<'a> MakeWriter<'a> for Syslog {
    type Writer = SyslogLine;

    fn make_writer(&'a self) -> Self::Writer {
        self.line(6)
    }

    fn make_writer_for(&'a self, meta: &tracing::Metadata<'_>) -> Self::Writer {
        let severity = match *meta.level() {
            tracing::Level::ERROR => 3,
            tracing::Level::WARN => 4,
            tracing::Level::INFO => 6,
            tracing::Level::DEBUG | tracing::Level::TRACE => 7,
        };
        self.line(severity)
    }
}

/// A line, sent when dropped.
struct SyslogLine {
    socket: Arc<UnixDatagram>,
    path: Arc<Path>,
    priority: u8,
    line: Vec<u8>,
}

impl Write for SyslogLine {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        self.line.extend_from_slice(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

impl Drop for SyslogLine {
    fn drop(&mut self) {
        let mut packet =
            format!("<{}>causeway[{}]: ", self.priority, std::process::id()).into_bytes();
        packet.extend_from_slice(self.line.trim_ascii_end());
        packet.truncate(2048);
        let _ = self.socket.send_to(&packet, &self.path);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;
    use std::time::Duration;

    use super::*;

    fn daemon(path: &Path) -> UnixDatagram {
        let socket = UnixDatagram::bind(path).unwrap();
        socket
            .set_read_timeout(Some(Duration::from_secs(60)))
            .unwrap();
        socket
    }

    fn received(daemon: &UnixDatagram) -> String {
        let mut packet = [0; 4096];
        let length = daemon.recv(&mut packet).unwrap();
        String::from_utf8(packet[..length].to_vec()).unwrap()
    }

    #[test]
    fn syslog_gets_each_line_with_its_severity_and_the_daemon_may_restart() {
        let temp = tempfile::tempdir().unwrap();
        let dir = temp.path();
        let path = dir.join("log");
        let at = path.to_str().unwrap();
        assert!(
            Syslog::open("LOCAL3", &[at]).unwrap().is_none(),
            "nobody listens yet"
        );
        let first = daemon(&path);
        let syslog = Syslog::open("local3", &["/nonexistent/log", at])
            .unwrap()
            .unwrap();
        let layer = tracing_subscriber::fmt::layer()
            .with_ansi(false)
            .without_time()
            .with_level(false);
        let subscriber = Registry::default().with(layer.with_writer(syslog));
        let head = |priority: u8| format!("<{priority}>causeway[{}]: ", std::process::id());
        tracing::subscriber::with_default(subscriber, || {
            tracing::warn!(site = "dc2", "the link is down");
            let line = received(&first);
            // LOCAL3 is facility 19, a warning has severity 4 (RFC 3164, 4.1.1).
            assert!(line.starts_with(&head(19 * 8 + 4)), "{line}");
            assert!(line.ends_with(r#"the link is down site="dc2""#), "{line}");
            drop(first);
            std::fs::remove_file(&path).unwrap();
            tracing::error!("lost, and nobody waits for it");
            let second = daemon(&path);
            tracing::error!("again");
            let line = received(&second);
            assert!(
                line.starts_with(&head(19 * 8 + 3)) && line.ends_with("again"),
                "{line}"
            );
        });
    }

    #[test]
    fn what_others_name_things_makes_no_line_of_its_own() {
        let temp = tempfile::tempdir().unwrap();
        let path = temp.path().join("log");
        let file = std::fs::File::create(&path).unwrap();
        let layer = tracing_subscriber::fmt::layer()
            .with_ansi(false)
            .with_writer(OneLine(Mutex::new(file)));
        tracing::subscriber::with_default(Registry::default().with(layer), || {
            tracing::warn!(service = %"web\r\n2026-01-01T00:00:00Z  INFO forged", "critical\nforged, too");
            tracing::warn!("as ever");
        });
        let log = std::fs::read_to_string(&path).unwrap();
        assert!(
            log.lines().count() == 2 && log.ends_with("as ever\n") && !log.contains('\r'),
            "{log}"
        );
    }

    #[test]
    fn the_raft_library_is_logged_only_for_debugging() {
        for (level, is_logged) in [(tracing::Level::INFO, false), (tracing::Level::DEBUG, true)] {
            let mut settings = Settings::default();
            settings.set_flag(&t::LOG_LEVEL, level.as_str()).unwrap();
            let file = tempfile::NamedTempFile::new().unwrap();
            let layer = tracing_subscriber::fmt::layer()
                .with_writer(file.reopen().unwrap())
                .with_filter(filter(&settings).unwrap());
            let tap = Tap::default();
            let mut monitor = tap.follow(level, false).unwrap();
            tracing::subscriber::with_default(
                Registry::default().with(layer).with(tap.layer()),
                || {
                    tracing::error!(target: RAFT_LOG_TARGET, "raft stopped");
                    tracing::error!(target: "quinn", "another library");
                },
            );
            let log = std::fs::read_to_string(file.path()).unwrap();
            assert!(log.contains("another library"), "{log}");
            assert_eq!(log.contains("raft stopped"), is_logged, "{log}");
            assert_eq!(
                monitor.try_recv().unwrap().ends_with(b"raft stopped\n"),
                is_logged
            );
        }
    }

    #[test]
    fn a_facility_nobody_knows_is_refused() {
        let refused = Syslog::open("LOCAL9", &SYSLOG_SOCKETS)
            .err()
            .unwrap()
            .to_string();
        assert!(
            refused.contains("LOCAL9") && refused.contains("LOCAL0 to LOCAL7"),
            "{refused}"
        );
    }
}
