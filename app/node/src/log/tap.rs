//! Streams the log to followers (`agent/monitor`), each with its own level. A slow follower loses
//! lines and is told how many; the log never waits. Without followers there is no cost.

use std::fmt::Write;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, AtomicU64, Ordering};

use bytes::Bytes;
use causeway_server::consensus::RAFT_LOG_TARGET;
use parking_lot::RwLock;
use tokio::sync::mpsc;
use tracing::field::{Field, Visit};
use tracing::level_filters::LevelFilter;
use tracing::subscriber::Interest;
use tracing::{Event, Level, Metadata, Subscriber};
use tracing_subscriber::Layer;
use tracing_subscriber::filter::Filtered;
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::time::{FormatTime, SystemTime};
use tracing_subscriber::layer::{Context, Filter};
use tracing_subscriber::registry::LookupSpan;

/// Queue length of a follower, in lines.
const MAX_QUEUED_LINES: usize = 512;
/// Maximum number of followers.
const MAX_FOLLOWERS: usize = 16;

/// Registry of followers; clones share it.
#[derive(Clone, Default)]
pub struct Tap(Arc<Followers>);

#[derive(Default)]
struct Followers {
    all: RwLock<Vec<Follower>>,
    /// The most verbose level of all followers, by [`rank`]; 0: no followers.
    max_rank: AtomicU8,
}

struct Follower {
    level: Level,
    json: bool,
    lines: mpsc::Sender<Bytes>,
    dropped: AtomicU64,
}

fn rank(level: Level) -> u8 {
    match level {
        Level::ERROR => 1,
        Level::WARN => 2,
        Level::INFO => 3,
        Level::DEBUG => 4,
        Level::TRACE => 5,
    }
}

/// Whether a follower with this level gets an event. Libraries log one level less, as in the log.
fn wants(follows: u8, meta: &Metadata<'_>) -> bool {
    let ours = meta.target().starts_with("causeway");
    let limit = match follows {
        0 => 0,
        _ if ours => follows,
        4.. => 3,
        _ if meta.target().starts_with(RAFT_LOG_TARGET) => 0,
        _ => 1,
    };
    rank(*meta.level()) <= limit
}

impl Tap {
    /// The layer that receives all events.
    pub fn layer<S: Subscriber + for<'a> LookupSpan<'a>>(&self) -> Filtered<Self, Self, S> {
        self.clone().with_filter(self.clone())
    }

    /// Adds a follower until the receiver is dropped; `None`: too many followers.
    pub fn follow(&self, level: Level, json: bool) -> Option<mpsc::Receiver<Bytes>> {
        let (lines, follower) = mpsc::channel(MAX_QUEUED_LINES);
        {
            let mut all = self.0.all.write();
            all.retain(|follower| !follower.lines.is_closed());
            if all.len() >= MAX_FOLLOWERS {
                return None;
            }
            all.push(Follower {
                level,
                json,
                lines,
                dropped: AtomicU64::new(0),
            });
        }
        self.remove_closed();
        Some(follower)
    }

    /// Removes followers that left.
    fn remove_closed(&self) {
        let max_rank = {
            let mut all = self.0.all.write();
            all.retain(|follower| !follower.lines.is_closed());
            all.iter()
                .map(|follower| rank(follower.level))
                .max()
                .unwrap_or(0)
        };
        if self.0.max_rank.swap(max_rank, Ordering::AcqRel) != max_rank {
            // Each call site caches whether it is enabled.
            tracing::callsite::rebuild_interest_cache();
        }
    }

    /// Removes followers that left while nothing was logged. Call it regularly.
    pub fn upkeep(&self) {
        if self.0.max_rank.load(Ordering::Acquire) > 0 {
            self.remove_closed();
        }
    }
}

impl<S> Filter<S> for Tap {
    fn enabled(&self, meta: &Metadata<'_>, _: &Context<'_, S>) -> bool {
        // Also answers `tracing::enabled!`.
        !meta.is_span() && wants(self.0.max_rank.load(Ordering::Acquire), meta)
    }

    fn callsite_enabled(&self, meta: &'static Metadata<'static>) -> Interest {
        if !meta.is_span() && wants(self.0.max_rank.load(Ordering::Acquire), meta) {
            Interest::always()
        } else {
            Interest::never()
        }
    }

    fn max_level_hint(&self) -> Option<LevelFilter> {
        Some(match self.0.max_rank.load(Ordering::Acquire) {
            0 => LevelFilter::OFF,
            1 => LevelFilter::ERROR,
            2 => LevelFilter::WARN,
            3 => LevelFilter::INFO,
            4 => LevelFilter::DEBUG,
            _ => LevelFilter::TRACE,
        })
    }
}

impl<S: Subscriber> Layer<S> for Tap {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let mut text = None;
        let mut json = None;
        let all = self.0.all.read();
        for follower in all
            .iter()
            .filter(|follower| wants(rank(follower.level), event.metadata()))
        {
            let line = if follower.json {
                json.get_or_insert_with(|| Line::of(event).json())
            } else {
                text.get_or_insert_with(|| Line::of(event).text())
            };
            follower.send(line);
        }
    }
}

impl Follower {
    /// Sends a line without blocking.
    fn send(&self, line: &Bytes) {
        let lost = self.dropped.load(Ordering::Acquire);
        if lost > 0 {
            let warning = Line {
                level: Level::WARN,
                target: "causeway::monitor".into(),
                message: "lines were dropped, this follower is too slow".into(),
                fields: vec![("count", serde_json::Value::from(lost))],
            };
            let warning = if self.json {
                warning.json()
            } else {
                warning.text()
            };
            if self.lines.capacity() < 2 || self.lines.try_send(warning).is_err() {
                self.dropped.fetch_add(1, Ordering::AcqRel);
                return;
            }
            self.dropped.fetch_sub(lost, Ordering::AcqRel);
        }
        if self.lines.try_send(line.clone()).is_err() {
            self.dropped.fetch_add(1, Ordering::AcqRel);
        }
    }
}

/// One event.
struct Line {
    level: Level,
    /// Module path of the event.
    target: String,
    message: String,
    fields: Vec<(&'static str, serde_json::Value)>,
}

impl Visit for Line {
    fn record_debug(&mut self, field: &Field, value: &dyn std::fmt::Debug) {
        self.put(field, format!("{value:?}").into());
    }
    fn record_str(&mut self, field: &Field, value: &str) {
        self.put(field, value.into());
    }
    fn record_i64(&mut self, field: &Field, value: i64) {
        self.put(field, value.into());
    }
    fn record_u64(&mut self, field: &Field, value: u64) {
        self.put(field, value.into());
    }
    fn record_f64(&mut self, field: &Field, value: f64) {
        self.put(field, value.into());
    }
    fn record_bool(&mut self, field: &Field, value: bool) {
        self.put(field, value.into());
    }
}

impl Line {
    fn of(event: &Event<'_>) -> Self {
        let meta = event.metadata();
        let mut line = Self {
            level: *meta.level(),
            target: meta.target().into(),
            message: String::new(),
            fields: Vec::new(),
        };
        event.record(&mut line);
        line
    }

    fn put(&mut self, field: &Field, value: serde_json::Value) {
        if field.name() == "message" {
            self.message = value
                .as_str()
                .map_or_else(|| value.to_string(), str::to_owned);
        } else {
            self.fields.push((field.name(), value));
        }
    }

    fn time() -> String {
        let mut out = String::new();
        let _ = SystemTime.format_time(&mut Writer::new(&mut out));
        out
    }

    /// The component that logged the event, such as `causeway.gateway`.
    fn module_name(&self) -> String {
        let package = self.target.split("::").next().unwrap_or_default();
        match package {
            // To operators, the tunnel is a part of the agent.
            "causeway_tunnel" => "causeway.agent".to_owned(),
            _ => package.replace("causeway_", "causeway."),
        }
    }

    /// Formats as Consul does: `2026-11-21T19:32:39.129345Z [INFO]  causeway.node: ready: http=...`
    fn text(&self) -> Bytes {
        let level = match self.level {
            Level::ERROR => "[ERROR]",
            Level::WARN => "[WARN] ",
            Level::INFO => "[INFO] ",
            Level::DEBUG => "[DEBUG]",
            Level::TRACE => "[TRACE]",
        };

        let mut out = format!(
            "{} {level} {}: {}",
            Self::time(),
            self.module_name(),
            self.message.trim_end()
        );
        for (at, (name, value)) in self.fields.iter().enumerate() {
            let before = if at == 0 { ":" } else { "" };
            let _ = match value.as_str() {
                Some(text) if !text.contains([' ', '"', '\n']) => {
                    write!(out, "{before} {name}={text}")
                }
                _ => write!(out, "{before} {name}={value}"),
            };
        }

        // Each event is one line, whatever its fields contain.
        let mut out = out.replace('\n', "\\n").replace('\r', "\\r");
        out.push('\n');
        out.into()
    }

    fn json(&self) -> Bytes {
        let mut map = serde_json::Map::new();
        map.insert(
            "@level".into(),
            self.level.to_string().to_lowercase().into(),
        );
        map.insert("@message".into(), self.message.as_str().into());
        map.insert("@module".into(), self.module_name().into());
        map.insert("@timestamp".into(), Self::time().into());
        for (name, value) in &self.fields {
            map.insert((*name).into(), value.clone());
        }
        let mut out = serde_json::Value::Object(map).to_string();
        out.push('\n');
        out.into()
    }
}

#[cfg(test)]
mod tests {
    use tracing_subscriber::layer::SubscriberExt;

    use super::*;

    fn text(line: Bytes) -> String {
        String::from_utf8(line.to_vec()).unwrap()
    }

    #[test]
    fn the_tunnel_logs_as_the_agent() {
        let tap = Tap::default();
        let subscriber = tracing_subscriber::Registry::default().with(tap.layer());
        tracing::subscriber::with_default(subscriber, || {
            let mut info = tap.follow(Level::INFO, false).unwrap();
            tracing::info!(target: "causeway_tunnel::caller", "listening");
            let line = text(info.try_recv().unwrap());
            assert!(line.ends_with(" causeway.agent: listening\n"), "{line}");
        });
    }

    #[test]
    fn each_follower_has_a_level_and_a_form_of_its_own() {
        let tap = Tap::default();
        let subscriber = tracing_subscriber::Registry::default().with(tap.layer());
        tracing::subscriber::with_default(subscriber, || {
            tracing::error!(target: "causeway::a", "nobody hears this");
            let mut info = tap.follow(Level::INFO, false).unwrap();
            let mut all = tap.follow(Level::TRACE, true).unwrap();
            tracing::debug!(target: "causeway::a", n = 3, "low");
            tracing::info!(target: "causeway_gateway::a::b", site = "dc 2", ok = true, "the link\nis up");
            tracing::debug!(target: "h2::codec", "of a library");
            let line = text(info.try_recv().unwrap());
            assert!(
                line.ends_with(
                    " [INFO]  causeway.gateway: the link\\nis up: site=\"dc 2\" ok=true\n"
                ),
                "{line}"
            );
            assert!(info.try_recv().is_err());
            let json: serde_json::Value = serde_json::from_slice(&all.try_recv().unwrap()).unwrap();
            assert_eq!(
                (&json["@level"], &json["@message"], &json["n"]),
                (&"debug".into(), &"low".into(), &3.into())
            );
            assert!(json["@timestamp"].as_str().unwrap().ends_with('Z'));
            assert!(text(all.try_recv().unwrap()).contains("causeway.gateway"));
            assert!(all.try_recv().is_err());
            tracing::info!(target: "causeway::a", name = "web\rforged", "seen");
            assert!(text(info.try_recv().unwrap()).ends_with(": seen: name=web\\rforged\n"));
            drop((info, all));
            tap.upkeep();
            assert_eq!(
                tap.0.max_rank.load(Ordering::Acquire),
                0,
                "nothing is computed for nobody"
            );
        });
    }

    #[test]
    fn a_slow_follower_loses_lines_and_is_told() {
        let tap = Tap::default();
        let subscriber = tracing_subscriber::Registry::default().with(tap.layer());
        tracing::subscriber::with_default(subscriber, || {
            let mut slow = tap.follow(Level::INFO, false).unwrap();
            for n in 0..MAX_QUEUED_LINES + 7 {
                tracing::info!(target: "causeway::slow", n, "line");
            }
            let mut seen = 0;
            while slow.try_recv().is_ok() {
                seen += 1;
            }
            assert_eq!(seen, MAX_QUEUED_LINES);
            tracing::info!(target: "causeway::slow", "again");
            let warning = text(slow.try_recv().unwrap());
            assert!(
                warning.contains("[WARN]") && warning.ends_with("count=7\n"),
                "{warning}"
            );
            assert!(text(slow.try_recv().unwrap()).ends_with("causeway: again\n"));
            let followers: Vec<_> = (0..MAX_FOLLOWERS)
                .map(|_| tap.follow(Level::INFO, false))
                .collect();
            assert!(followers.last().unwrap().is_none() && followers[MAX_FOLLOWERS - 2].is_some());
        });
    }
}
