//! Metrics in Consul's formats: JSON with the gauges, counters and samples of the last interval,
//! and Prometheus' text format with totals since the start.

pub mod catalog;
mod hidden;
pub mod names;

use std::collections::BTreeMap;
use std::sync::Arc;

use arc_swap::ArcSwap;
use bytes::Bytes;
use causeway_proto::access::Authorizer;
use causeway_util::series::{Sample, Summary, Value};
use parking_lot::{Mutex, MutexGuard};
use serde::Serialize;
use tokio::sync::mpsc;

use self::hidden::restrict;
use self::names::MetricNames;

/// Reads the current values of all series.
pub type ReadMetrics = Arc<dyn Fn() -> Vec<Sample> + Send + Sync>;

/// Length of an interval in seconds.
pub const INTERVAL_SECONDS: u64 = 10;

/// Consul's names of our metrics, as in its JSON. In Prometheus' names, `_` replaces all other
/// characters than letters and digits.
const NAMES: &[&str] = &[
    "consul.autopilot.failure_tolerance",
    "consul.autopilot.healthy",
    "consul.catalog.deregister",
    "consul.catalog.register",
    "consul.client.rpc.exceeded",
    "consul.dns.domain_query",
    "consul.kvs.apply",
    "consul.members.clients",
    "consul.members.servers",
    "consul.prepared-query.apply",
    "consul.raft.applied_index",
    "consul.raft.apply",
    "consul.raft.commitTime",
    "consul.raft.last_index",
    "consul.rpc.query",
    "consul.rpc.request",
    "consul.runtime.alloc_bytes",
    "consul.runtime.num_goroutines",
    "consul.runtime.sys_bytes",
    "consul.serf.member.failed",
    "consul.serf.member.join",
    "consul.serf.member.left",
    "consul.server.isLeader",
    "consul.session.apply",
    "consul.session_ttl.active",
    "consul.txn.apply",
];

/// A name and its labels.
type Key = (String, BTreeMap<String, String>);

/// Values of a summary.
#[derive(Debug, Default, Clone, Copy, PartialEq)]
struct SummaryMetric {
    count: u64,
    sum: f64,
    /// Minimum and maximum of the last minute.
    min: f64,
    max: f64,
}

/// All metrics at one moment. Counters are totals since the start.
#[derive(Debug, Default, Clone, PartialEq)]
struct MetricsSnapshot {
    gauges: BTreeMap<Key, f64>,
    counters: BTreeMap<Key, f64>,
    samples: BTreeMap<Key, SummaryMetric>,
}

#[allow(
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "`as` saturates; counts are whole"
)]
fn whole(value: f64) -> u64 {
    value as u64
}

#[allow(clippy::cast_precision_loss, reason = "a mean needs no more")]
fn float(value: u64) -> f64 {
    value as f64
}

impl MetricsSnapshot {
    fn of(samples: &[Sample]) -> Self {
        let mut snapshot = Self::default();
        for Sample { key, value } in samples {
            let labels = key.labels.iter();
            let labels = labels.map(|(label, value)| (label.to_string(), value.to_string()));
            let key = (key.name.to_string(), labels.collect());
            match value {
                Value::Gauge(value) => _ = snapshot.gauges.insert(key, *value),
                Value::Counter(total) => _ = snapshot.counters.insert(key, float(*total)),
                Value::Summary(summary) => {
                    let summary = SummaryMetric {
                        count: summary.count,
                        sum: summary.sum,
                        min: summary.quantiles.first().map_or(0.0, |(_, value)| *value),
                        max: summary.quantiles.last().map_or(0.0, |(_, value)| *value),
                    };
                    snapshot.samples.insert(key, summary);
                }
            }
        }
        snapshot
    }

    /// Metrics with another name or unit in Consul: the durations of requests by method and path,
    /// and of DNS queries, both in milliseconds.
    fn consuls(&self) -> Vec<(String, SummaryMetric)> {
        let mut http: BTreeMap<String, SummaryMetric> = BTreeMap::new();
        let mut dns = SummaryMetric::default();
        for ((name, labels), sample) in &self.samples {
            let sum = match name.as_str() {
                "consul_http_request_seconds" => {
                    let label = |name| labels.get(name).map_or("", String::as_str);
                    let path = label("path").trim_start_matches('/');
                    let parts = path
                        .split('/')
                        .map(|part| if part.is_empty() { "_" } else { part });
                    let path = parts.collect::<Vec<_>>().join(".");
                    http.entry(format!("consul.http.{}.{path}", label("method")))
                        .or_default()
                }
                "consul_dns_query_seconds" => &mut dns,
                _ => continue,
            };
            sum.min = if sum.count == 0 {
                sample.min * 1e3
            } else {
                sum.min.min(sample.min * 1e3)
            };
            sum.max = sum.max.max(sample.max * 1e3);
            sum.count += sample.count;
            sum.sum += sample.sum * 1e3;
        }

        if dns.count > 0 {
            // The duration is measured once for a batch of queries, but the count has to be that of
            // queries.
            let queries = self
                .counters
                .iter()
                .filter(|((name, _), _)| name == "consul_dns_queries")
                .map(|(_, n)| n);
            let measured = float(dns.count);
            let queries = queries.sum::<f64>();
            dns.sum = dns.sum / measured * queries;
            dns.count = whole(queries);
            http.insert("consul.dns.domain_query".into(), dns);
        }
        http.into_iter().collect()
    }
}

/// A name as in Prometheus' format.
fn underscored(name: &str) -> String {
    name.chars()
        .map(|c| if c.is_ascii_alphanumeric() { c } else { '_' })
        .collect()
}

/// A name as in Consul's JSON, if Consul has it.
fn dotted(name: &str) -> &str {
    NAMES
        .iter()
        .find(|known| known.len() == name.len() && underscored(known) == name)
        .unwrap_or(&name)
}

/// The metrics of one interval in Consul's JSON format.
#[derive(Debug, Default, Clone, PartialEq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct MetricsJson {
    timestamp: String,
    gauges: Vec<Gauge>,
    points: Vec<()>,
    counters: Vec<SampleJson>,
    samples: Vec<SampleJson>,
}

#[derive(Debug, Clone, PartialEq, Serialize)]
#[serde(rename_all = "PascalCase")]
struct Gauge {
    name: String,
    value: f64,
    labels: BTreeMap<String, String>,
}

/// A counter or sample of an interval.
#[derive(Debug, Default, Clone, PartialEq, Serialize)]
#[serde(rename_all = "PascalCase")]
struct SampleJson {
    name: String,
    count: u64,
    rate: f64,
    sum: f64,
    min: f64,
    max: f64,
    mean: f64,
    stddev: f64,
    labels: BTreeMap<String, String>,
}

/// Formats seconds since 1970 as `2026-11-21 19:32:00 +0000 UTC`.
pub fn utc(seconds: u64) -> String {
    let [year, month, day, h, m, s] = causeway_util::time::date_time(seconds);
    format!("{year:04}-{month:02}-{day:02} {h:02}:{m:02}:{s:02} +0000 UTC")
}

/// Kinds of metrics.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    /// Current value.
    Gauge,
    /// Number of events in the interval.
    Counter,
    /// Distribution of values in the interval.
    Sample,
}

/// A metric of an interval.
#[derive(Debug, Clone, PartialEq)]
pub struct Measurement {
    /// Kind of the metric.
    pub kind: Kind,
    /// Name; for gauges with the host, if configured.
    pub name: String,
    /// Name without the host.
    pub plain: String,
    /// Labels.
    pub labels: BTreeMap<String, String>,
    /// Number of events; 1 for a gauge.
    pub count: u64,
    /// Value of a gauge, otherwise the sum over the interval.
    pub sum: f64,
    min: f64,
    max: f64,
}

impl Measurement {
    fn sampled(self) -> SampleJson {
        let count = float(self.count);
        SampleJson {
            name: self.name,
            count: self.count,
            rate: self.sum / float(INTERVAL_SECONDS),
            sum: self.sum,
            min: self.min,
            max: self.max,
            mean: if self.kind == Kind::Counter {
                1.0
            } else {
                self.sum / count
            },
            stddev: 0.0,
            labels: self.labels,
        }
    }
}

/// The metrics of the interval between two snapshots, by kind and name.
fn between(
    before: &MetricsSnapshot,
    now: &MetricsSnapshot,
    naming: &MetricNames,
) -> Vec<Measurement> {
    let none = BTreeMap::new();
    let figure = |kind, name: &str, labels: &BTreeMap<String, String>, count, sum, (min, max)| {
        let name = dotted(name);
        let gauge = kind == Kind::Gauge;
        if !naming.shows(name, gauge) {
            return None;
        }
        Some(Measurement {
            kind,
            name: if gauge {
                naming.gauge(name)
            } else {
                naming.plain(name)
            },
            plain: naming.plain(name),
            labels: labels.clone(),
            count,
            sum,
            min,
            max,
        })
    };

    let sampled = |name: &str,
                   labels: &BTreeMap<String, String>,
                   now: SummaryMetric,
                   before: SummaryMetric| {
        let count = now.count.saturating_sub(before.count);
        let sum = now.sum - before.sum;
        if count == 0 {
            return None;
        }
        figure(Kind::Sample, name, labels, count, sum, (now.min, now.max))
    };

    let mut all: Vec<Measurement> = Vec::new();
    for ((name, labels), &value) in &now.gauges {
        // Only Prometheus's format can say that a value is unknown.
        if value.is_finite() {
            all.extend(figure(Kind::Gauge, name, labels, 1, value, (value, value)));
        }
    }
    for (key, total) in &now.counters {
        let sum = total - before.counters.get(key).copied().unwrap_or(0.0);
        if sum > 0.0 {
            all.extend(figure(
                Kind::Counter,
                &key.0,
                &key.1,
                whole(sum),
                sum,
                (1.0, 1.0),
            ));
        }
    }
    for (key, sample) in &now.samples {
        let earlier = before.samples.get(key).copied().unwrap_or_default();
        all.extend(sampled(&key.0, &key.1, *sample, earlier));
    }
    let known: BTreeMap<String, SummaryMetric> = before.consuls().into_iter().collect();
    for (name, sample) in now.consuls() {
        let earlier = known.get(&name).copied().unwrap_or_default();
        all.extend(sampled(&name, &none, sample, earlier));
    }
    all.sort_by(|a, b| (a.kind, &a.name).cmp(&(b.kind, &b.name)));
    all
}

/// The format of `agent/metrics`. `began`: seconds since 1970.
fn show(all: Vec<Measurement>, began: u64) -> MetricsJson {
    let mut shown = MetricsJson {
        timestamp: utc(began),
        ..MetricsJson::default()
    };
    for one in all {
        match one.kind {
            Kind::Gauge => shown.gauges.push(Gauge {
                name: one.name,
                value: one.sum,
                labels: one.labels,
            }),
            Kind::Counter => shown.counters.push(one.sampled()),
            Kind::Sample => shown.samples.push(one.sampled()),
        }
    }
    shown
}

/// Encodes an interval for a client.
pub(crate) type Write = fn(&MetricsJson) -> Bytes;

/// The metrics of this process.
pub struct Metrics {
    read: ReadMetrics,
    naming: ArcSwap<MetricNames>,
    state: Mutex<State>,
    followers: Mutex<Vec<Follower>>,
}

/// A client that receives each completed interval.
struct Follower {
    write: Write,
    token: Option<Authorizer>,
    lines: mpsc::Sender<Bytes>,
}

/// Maximum number of clients that follow the metrics.
const MAX_FOLLOWERS: usize = 16;
/// Number of intervals queued for a client before it is dropped.
const FOLLOWER_QUEUE_CAPACITY: usize = 6;

/// An interval is computed only when somebody asks for it. An agent has four series for each remote
/// name, and comparing thousands of them would be most of its work at rest.
#[derive(Clone)]
struct State {
    /// The start of the current interval.
    current: Reading,
    /// The start of the last completed one.
    previous: Option<Reading>,
}

#[derive(Clone)]
struct Reading {
    /// Seconds since 1970.
    at: u64,
    samples: Arc<[Sample]>,
}

impl Reading {
    fn new(now: u64, samples: Vec<Sample>) -> Self {
        Self {
            at: now - now % INTERVAL_SECONDS,
            samples: samples.into(),
        }
    }
}

impl Metrics {
    /// `now`: seconds since 1970.
    pub fn new(read: ReadMetrics, naming: MetricNames, now: u64) -> Self {
        let state = State {
            current: Reading::new(now, Vec::new()),
            previous: None,
        };
        Self {
            read,
            naming: ArcSwap::from_pointee(naming),
            state: Mutex::new(state),
            followers: Mutex::default(),
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Changes the names and filters.
    pub fn set_naming(&self, naming: MetricNames) {
        self.naming.store(Arc::new(naming));
    }

    /// Completes an interval. Call it every [`INTERVAL_SECONDS`] seconds.
    pub fn tick(&self, now: u64) {
        let reading = Reading::new(now, (self.read)());
        let mut state = self.state();
        state.previous = Some(std::mem::replace(&mut state.current, reading));
        drop(state);
        self.notify_followers();
    }

    /// Sends the last interval to the followers. Slow ones are dropped.
    fn notify_followers(&self) {
        self.followers.lock().retain(|follower| {
            let line = (follower.write)(&self.shown(follower.token.as_ref()));
            follower.lines.try_send(line).is_ok()
        });
    }

    /// Receives each completed interval in the format of [`Self::shown`]; `None`: too many clients
    /// already.
    pub fn follow(&self, write: Write, token: Option<Authorizer>) -> Option<mpsc::Receiver<Bytes>> {
        let mut followers = self.followers.lock();
        followers.retain(|follower| !follower.lines.is_closed());
        if followers.len() >= MAX_FOLLOWERS {
            return None;
        }
        let (lines, receiver) = mpsc::channel(FOLLOWER_QUEUE_CAPACITY);
        followers.push(Follower {
            write,
            token,
            lines,
        });
        Some(receiver)
    }

    /// The last completed interval, or the current one if it is the first, with its start.
    pub fn last_interval(&self) -> (Vec<Measurement>, u64) {
        self.interval_for(None)
    }

    fn interval_for(&self, token: Option<&Authorizer>) -> (Vec<Measurement>, u64) {
        let State { current, previous } = self.state().clone();
        let (start, end) = match previous {
            Some(previous) => (previous, current.samples),
            None => (current, (self.read)().into()),
        };
        let [before, after] =
            [&start.samples, &end].map(|all| MetricsSnapshot::of(&restrict(all, token)));
        (between(&before, &after, &self.naming.load()), start.at)
    }

    /// That interval in Consul's JSON format, without the names that a token may not read.
    pub fn shown(&self, token: Option<&Authorizer>) -> MetricsJson {
        let (all, began) = self.interval_for(token);
        show(all, began)
    }

    /// Prometheus' text format, with Consul's names in addition to ours, and a HELP line for each
    /// metric as in Consul. It lacks the names that a token may not read.
    pub fn prometheus(&self, token: Option<&Authorizer>) -> String {
        let naming = self.naming.load();
        let samples = restrict(&(self.read)(), token);
        let mut text = String::new();
        for family in samples.chunk_by(|one, next| one.key.name == next.key.name) {
            let Some(Sample { key, value }) = family.first() else {
                continue;
            };
            let name = dotted(&key.name);
            if naming.shows(name, matches!(value, Value::Gauge(_))) {
                let name = underscored(&naming.plain(name));
                let help = catalog::help(&key.name).unwrap_or(&name);
                write_family(&name, help, family, &mut text);
            }
        }

        for (name, SummaryMetric { count, sum, .. }) in MetricsSnapshot::of(&samples).consuls() {
            if !naming.shows(&name, false) {
                continue;
            }
            let name = underscored(&naming.plain(&name));
            let summary = Summary {
                count,
                sum,
                quantiles: Vec::new(),
            };
            let family = [Sample::new(&name, &[], Value::Summary(Box::new(summary)))];
            write_family(
                &name,
                "Time to answer, in milliseconds.",
                &family,
                &mut text,
            );
        }
        text
    }
}

/// Appends the samples of one metric in Prometheus' text format.
fn write_family(name: &str, help: &str, samples: &[Sample], text: &mut String) {
    let kind = match samples.first().map(|sample| &sample.value) {
        Some(Value::Counter(_)) => "counter",
        Some(Value::Gauge(_)) => "gauge",
        Some(Value::Summary(_)) => "summary",
        None => return,
    };
    text.push_str(&format!("# HELP {name} {help}\n# TYPE {name} {kind}\n"));
    for sample in samples {
        sample.write(name, text);
    }
    text.push('\n');
}

#[cfg(test)]
mod tests {
    use super::*;

    fn summary(count: u64, sum: f64) -> Value {
        Value::Summary(Box::new(Summary {
            count,
            sum,
            quantiles: vec![(0.0, 1.0), (1.0, 4.0)],
        }))
    }

    fn samples() -> Vec<Sample> {
        let requests = |code, value| {
            let labels = [("method", "GET"), ("path", "/v1/kv/"), ("code", code)];
            Sample::new("consul_http_request_seconds", &labels, value)
        };
        vec![
            Sample::new("consul_raft_apply", &[], Value::Counter(3)),
            Sample::new("c", &[], summary(4, 10.0)),
            Sample::new("a", &[], Value::Gauge(1.5)),
            Sample::new("b", &[("p", "x\",y")], Value::Counter(3)),
            Sample::new("consul_runtime_sys_bytes", &[], Value::Gauge(7.0)),
            requests("2xx", summary(5, 0.5)),
            requests("4xx", summary(1, 0.1)),
        ]
    }

    #[test]
    fn a_label_is_escaped_for_prometheus_only() {
        let metrics = metrics(Arc::new(Mutex::new(samples())));
        let (measured, _) = metrics.last_interval();
        let b = measured.iter().find(|one| one.name == "b").unwrap();
        assert_eq!(b.labels["p"], r#"x",y"#);
        let text = metrics.prometheus(None);
        assert!(text.contains(r#"b{p="x\",y"} 3"#), "{text}");
        assert!(text.contains("c{quantile=\"1\"} 4\nc_sum 10\nc_count 4\n"));
    }

    fn metrics(current: Arc<Mutex<Vec<Sample>>>) -> Metrics {
        let naming = MetricNames {
            host: "h".into(),
            ..MetricNames::default()
        };
        Metrics::new(
            Arc::new(move || current.lock().clone()),
            naming,
            1_795_289_525,
        )
    }

    #[test]
    fn followers_get_each_interval_and_slow_ones_are_dropped() {
        let write: Write = |shown| serde_json::to_vec(shown).unwrap().into();
        let metrics = Metrics::new(Arc::new(samples), MetricNames::default(), 100);
        let mut lines = metrics.follow(write, None).unwrap();
        metrics.tick(110);
        let line = lines.try_recv().unwrap();
        let shown: serde_json::Value = serde_json::from_slice(&line).unwrap();
        assert!(
            shown["Gauges"]
                .as_array()
                .is_some_and(|gauges| !gauges.is_empty())
        );
        (0..=FOLLOWER_QUEUE_CAPACITY).for_each(|_| metrics.tick(120));
        assert!((0..FOLLOWER_QUEUE_CAPACITY).all(|_| lines.try_recv().is_ok()));
        assert_eq!(
            lines.try_recv(),
            Err(mpsc::error::TryRecvError::Disconnected)
        );
        let all: Vec<_> = (0..MAX_FOLLOWERS)
            .map(|_| metrics.follow(write, None))
            .collect();
        assert!(all.iter().all(Option::is_some) && metrics.follow(write, None).is_none());
    }

    #[test]
    fn an_interval_counts_what_happened_in_it() {
        let current = Arc::new(Mutex::new(samples()));
        let metrics = metrics(current.clone());
        let show = || serde_json::to_value(metrics.shown(None)).unwrap();
        let named = |all: &serde_json::Value, kind: &str, name: &str| {
            all[kind]
                .as_array()
                .unwrap()
                .iter()
                .find(|m| m["Name"] == name)
                .cloned()
                .unwrap_or_default()
        };
        let running = show();
        assert_eq!(running["Timestamp"], "2026-11-21 19:32:00 +0000 UTC");
        assert_eq!(named(&running, "Counters", "consul.raft.apply")["Count"], 3);
        metrics.tick(1_795_289_530);
        current.lock()[0].value = Value::Counter(8);
        current.lock()[1].value = summary(6, 16.0);
        assert_eq!(
            show(),
            running,
            "the interval that ended, whatever came since"
        );
        metrics.tick(1_795_289_540);

        let next = show();
        assert_eq!(next["Timestamp"], "2026-11-21 19:32:10 +0000 UTC");
        let apply = named(&next, "Counters", "consul.raft.apply");
        assert_eq!(
            (&apply["Count"], &apply["Rate"], &apply["Mean"]),
            (&5.into(), &0.5.into(), &1.0.into())
        );
        assert_eq!(named(&next, "Samples", "c")["Mean"], 3.0);
        assert!(
            named(&next, "Counters", "b").is_null(),
            "what did not happen is not shown"
        );
        assert_eq!(
            named(&next, "Gauges", "consul.h.runtime.sys_bytes")["Value"],
            7.0
        );
        assert_eq!(named(&next, "Gauges", "a")["Value"], 1.5);
    }

    #[test]
    fn an_unknown_value_is_shown_to_prometheus_only() {
        let metrics = metrics(Arc::new(Mutex::new(vec![
            Sample::new("known", &[], Value::Gauge(0.0)),
            Sample::new("unknown", &[], Value::Gauge(f64::NAN)),
        ])));
        let names: Vec<String> = metrics
            .last_interval()
            .0
            .into_iter()
            .map(|m| m.name)
            .collect();
        assert_eq!(names, ["known"]);
        assert!(metrics.prometheus(None).contains("\nunknown NaN\n"));
    }

    #[test]
    fn requests_are_shown_as_consul_names_them() {
        let metrics = metrics(Arc::new(Mutex::new(samples())));
        let shown = serde_json::to_value(metrics.shown(None)).unwrap();
        let samples = shown["Samples"].as_array().unwrap();
        let kv = samples
            .iter()
            .find(|m| m["Name"] == "consul.http.GET.v1.kv._")
            .unwrap();
        assert_eq!((&kv["Count"], &kv["Sum"]), (&6.into(), &600.0.into()));
        let text = metrics.prometheus(None);
        assert!(
            text.contains(
                "# TYPE consul_http_GET_v1_kv__ summary\nconsul_http_GET_v1_kv___sum 600\n"
            ),
            "{text}"
        );
        assert!(
            text.contains("# HELP a a\n# TYPE a gauge")
                && text.contains("# HELP b b\n# TYPE b counter"),
            "{text}"
        );
        let types = text.lines().filter(|l| l.starts_with("# TYPE ")).count();
        assert_eq!(
            text.lines().filter(|l| l.starts_with("# HELP ")).count(),
            types
        );
    }

    #[test]
    fn what_is_not_wanted_is_not_shown_and_names_begin_as_configured() {
        let metrics = metrics(Arc::new(Mutex::new(samples())));
        let rules = vec![("dc.http".into(), false), ("a".into(), false)];
        metrics.set_naming(MetricNames {
            prefix: "dc".into(),
            rules,
            ..MetricNames::default()
        });
        let text = metrics.prometheus(None);
        assert!(
            text.contains(
                "# HELP dc_raft_apply Writes that this server committed as the leader.\n# TYPE \
                 dc_raft_apply counter\ndc_raft_apply 3\n"
            ),
            "{text}"
        );
        assert!(
            !text.contains("dc_http_GET") && !text.contains("\na 1.5") && !text.contains("HELP a "),
            "{text}"
        );
        let shown = serde_json::to_string(&metrics.shown(None)).unwrap();
        assert!(
            shown.contains("dc.raft.apply") && !shown.contains("dc.http.GET"),
            "{shown}"
        );
        metrics.tick(1_795_289_530);
        let (measured, _) = metrics.last_interval();
        let apply = measured.iter().find(|m| m.name == "dc.raft.apply").unwrap();
        assert_eq!(
            (apply.kind, apply.count, apply.sum),
            (Kind::Counter, 3, 3.0)
        );
    }

    #[test]
    fn times_are_written_as_go_does() {
        assert_eq!(utc(0), "1970-01-01 00:00:00 +0000 UTC");
        assert_eq!(utc(951_782_400), "2000-02-29 00:00:00 +0000 UTC");
        assert_eq!(utc(1_735_689_599), "2024-12-31 23:59:59 +0000 UTC");
    }
}
