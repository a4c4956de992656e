//! Process metrics, aggregated into the intervals of `agent/metrics`.

mod recorder;
pub(crate) mod sinks;

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write as _;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use causeway_agent::metrics::names::MetricNames;
use causeway_agent::metrics::{INTERVAL_SECONDS, Metrics};
use causeway_config::options::{ConfigError, table as t};
use causeway_config::plan::{Plan, host_name};
use causeway_proto::channel::Channel;
use causeway_proto::member::{MemberStatus, Members};
use causeway_proto::meta::Meta;
use causeway_proto::status::StatsRequest;
use causeway_proto::status::status_client::StatusClient;
use causeway_util::clock::since_epoch;
use causeway_util::series::{self, Counts};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use self::recorder::Recorder;
use self::sinks::Sinks;
use super::shared::Shared;

/// Interval at which samples are folded into histograms, which would otherwise grow.
const UPKEEP_INTERVAL: Duration = Duration::from_secs(5);

/// Timeout for the statistics of the server in this process.
const STATS_TIMEOUT: Duration = Duration::from_secs(1);

/// Seconds since 1970.
pub fn now() -> u64 {
    since_epoch(SystemTime::now()).as_secs()
}

/// The gauge of the names that another datacenter answers for. `source` tells its two writers apart.
pub(super) fn moved_names() -> Counts<4> {
    Counts::new(
        "causeway_failover_moved",
        ["source", "local", "datacenter", "service"],
    )
}

/// Installs the recorder of metrics; `None`: there is already one.
pub(super) fn install() -> Option<Arc<Recorder>> {
    let recorder = Arc::new(Recorder::new());
    metrics::set_global_recorder(Arc::clone(&recorder)).ok()?;
    count_panics();
    Some(recorder)
}

/// A panic ends only its own task, so nothing else would show it.
fn count_panics() {
    let panics = metrics::counter!("causeway_panics_total");
    let print = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        panics.increment(1);
        print(panic);
        // The logger may be what has panicked. Tests look for this line.
        let _ = writeln!(
            std::io::stderr(),
            "This panic is a defect of Causeway. Please report it, and restart the process."
        );
    }));
}

/// Starts to measure the process, and to send each interval to the collectors. `server`: the server
/// of this process.
pub(super) fn start(
    shared: &Shared,
    recorder: Arc<Recorder>,
    naming: MetricNames,
    (server, members): (Option<Channel>, watch::Receiver<Members>),
    tap: crate::log::Tap,
    sinks: Sinks,
) -> Arc<Metrics> {
    let upkeep = Arc::clone(&recorder);
    shared.spawn(async move {
        loop {
            tokio::time::sleep(UPKEEP_INTERVAL).await;
            upkeep.fold();
        }
    });
    let read = move || {
        let mut samples = series::read();
        samples.extend(recorder.read());
        samples
    };
    let metrics = Arc::new(Metrics::new(Arc::new(read), naming, now()));
    shared.tasks.spawn(run(
        metrics.clone(),
        server,
        members,
        tap,
        sinks,
        shared.stop.clone(),
    ));
    metrics
}

pub fn naming(plan: &Plan) -> Result<MetricNames, ConfigError> {
    let s = &plan.settings;
    let rule = |text: String| {
        let bad = || {
            s.error(
                &t::TELEMETRY_PREFIX_FILTER,
                format!("holds {text:?}; begin it with + (show) or - (leave out)"),
            )
        };
        MetricNames::rule(&text).ok_or_else(bad)
    };
    let prefix = s.string(&t::TELEMETRY_METRICS_PREFIX);
    Ok(MetricNames {
        prefix,
        // Without the host's name, metrics of many machines can be aggregated.
        host: if s.bool(&t::TELEMETRY_DISABLE_HOSTNAME) {
            String::new()
        } else {
            host_name()
        },
        default: s.bool(&t::TELEMETRY_FILTER_DEFAULT),
        rules: s
            .list(&t::TELEMETRY_PREFIX_FILTER)
            .into_iter()
            .map(rule)
            .collect::<Result<_, _>>()?,
    })
}

/// Measures until `stop`. `server`: the server of this process; `sinks`: collectors.
async fn run(
    metrics: Arc<Metrics>,
    server: Option<Channel>,
    members: watch::Receiver<Members>,
    tap: crate::log::Tap,
    sinks: Sinks,
    stop: CancellationToken,
) {
    let mut members = members;
    let mut known = BTreeMap::new();

    // Intervals start at multiples of ten seconds, as in Consul.
    let first = Duration::from_secs(INTERVAL_SECONDS - now() % INTERVAL_SECONDS);
    let mut ticks = tokio::time::interval_at(
        tokio::time::Instant::now() + first,
        Duration::from_secs(INTERVAL_SECONDS),
    );
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Skip);
    measure(server.as_ref()).await;

    loop {
        count_member_changes(&mut known, &members.borrow_and_update().clone());
        tokio::select! {
            () = stop.cancelled() => return,
            changed = members.changed() => if changed.is_err() { return },
            _ = ticks.tick() => {
                measure(server.as_ref()).await;
                metrics.tick(now());
                tap.upkeep();
                if sinks.exist() {
                    sinks.send(&metrics.last_interval().0).await;
                }
            }
        }
    }
}

/// Counts changes of members since the last call.
fn count_member_changes(known: &mut BTreeMap<String, MemberStatus>, members: &Members) {
    let mut servers = 0u32;
    let mut clients = 0u32;
    for member in members.iter() {
        if member.is_alive() {
            if member.is_server() {
                servers += 1
            } else {
                clients += 1
            }
        }
        let before = known.insert(member.name.clone(), member.status);
        if before == Some(member.status) {
            continue;
        }
        match member.status {
            MemberStatus::Alive => metrics::counter!("consul_serf_member_join").increment(1),
            MemberStatus::Failed => metrics::counter!("consul_serf_member_failed").increment(1),
            MemberStatus::Left => metrics::counter!("consul_serf_member_left").increment(1),
            MemberStatus::Leaving => {}
        }
    }

    // All members are in `known`, so it is larger only if some were removed.
    if known.len() > members.len() {
        let names: BTreeSet<&str> = members.iter().map(|member| member.name.as_str()).collect();
        known.retain(|name, _| names.contains(name.as_str()));
    }

    metrics::gauge!("consul_members_servers").set(f64::from(servers));
    metrics::gauge!("consul_members_clients").set(f64::from(clients));
}

/// Resident and virtual memory in bytes, from `/proc/self/status`, which does not count in pages.
fn memory(status: &str) -> Option<(f64, f64)> {
    let bytes = |label: &str| {
        let value = status.lines().find_map(|line| line.strip_prefix(label))?;
        let kibibytes: f64 = value.strip_suffix("kB")?.trim().parse().ok()?;
        Some(kibibytes * 1024.0)
    };
    Some((bytes("VmRSS:")?, bytes("VmSize:")?))
}

async fn measure(server: Option<&Channel>) {
    if let Some((resident, all)) = tokio::fs::read_to_string("/proc/self/status")
        .await
        .ok()
        .as_deref()
        .and_then(memory)
    {
        metrics::gauge!("consul_runtime_alloc_bytes").set(resident);
        metrics::gauge!("consul_runtime_sys_bytes").set(all);
    }
    let tasks = u32::try_from(
        tokio::runtime::Handle::current()
            .metrics()
            .num_alive_tasks(),
    )
    .unwrap_or(u32::MAX);
    metrics::gauge!("consul_runtime_num_goroutines").set(f64::from(tasks));

    let Some(channel) = server else { return };
    let mut client = StatusClient::new(channel.clone());
    let call = client.stats(Meta::default().request(StatsRequest {}));
    let Ok(Ok(reply)) = tokio::time::timeout(STATS_TIMEOUT, call).await else {
        return;
    };
    let raft = reply.into_inner().raft;

    let number = |name: &str| raft.get(name).and_then(|text| text.parse::<f64>().ok());
    if let Some(index) = number("applied_index") {
        metrics::gauge!("consul_raft_applied_index").set(index);
    }
    if let Some(index) = number("last_log_index") {
        metrics::gauge!("consul_raft_last_index").set(index);
    }
    let leads = raft.get("state").is_some_and(|state| state == "Leader");
    metrics::gauge!("consul_server_isLeader").set(if leads { 1.0 } else { 0.0 });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_panic_on_any_thread_is_counted() {
        let recorder = Recorder::new();
        metrics::with_local_recorder(&recorder, count_panics);
        assert!(std::thread::spawn(|| panic!("on purpose")).join().is_err());
        let samples = recorder.read();
        assert_eq!(&*samples[0].key.name, "causeway_panics_total");
        assert!(matches!(samples[0].value, series::Value::Counter(1..)));
    }

    #[test]
    fn removed_members_are_forgotten() {
        let member = |name: &str| causeway_proto::member::Member {
            name: name.to_owned(),
            addr: ([127, 0, 0, 1], 1).into(),
            tags: BTreeMap::new(),
            status: MemberStatus::Alive,
        };
        let mut known = BTreeMap::new();
        count_member_changes(&mut known, &Arc::new(vec![member("a"), member("b")]));
        count_member_changes(&mut known, &Arc::new(vec![member("b"), member("c")]));
        assert_eq!(known.into_keys().collect::<Vec<_>>(), ["b", "c"]);
    }

    #[test]
    fn memory_is_read() {
        let status = "VmPeak:\t 900 kB\nVmSize:\t 400 kB\nVmHWM:\t  90 kB\nVmRSS:\t  80 kB\n";
        assert_eq!(memory(status), Some((81_920.0, 409_600.0)));
        assert_eq!(memory(""), None);
    }
}
