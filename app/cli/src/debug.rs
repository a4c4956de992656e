//! `debug`: records diagnostic data of an agent over time into an archive with Consul's layout:
//! `agent.json`, `host.json`, `cluster.json`, `index.json`, and a directory for each interval with
//! `metrics.json` and `consul.log`. Secrets are removed: see [`scrub`].

mod scrub;

use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, SystemTime};
use std::{fs, io};

use causeway_api::documents::agent::AgentSelf;
use causeway_util::clock::since_epoch;
use causeway_util::duration::format as go;
use causeway_util::files;
use scrub::Scrub;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep_until, timeout};

use super::args::child::Signals;
use super::args::{Command, Input, Outcome, Rest, fail, flag, pretty, print_out};
use super::client::{Api, ApiError, document};

pub static COMMAND: Command = Command {
    name: "debug",
    operands: "",
    rest: Rest::Flags,
    about: "Record a debugging archive",
    more: "Writes information about the agent, its host and its datacenter, with metrics and log \
           over time, to OUTPUT.tar.gz. Tokens, keys and\npasswords are removed. Profiles (pprof) \
           are recorded from Consul agents only.",
    flags: &[
        flag(
            "archive",
            "",
            "Create an archive; otherwise, leave the directory. Default: true.",
        ),
        flag(
            "capture",
            "value",
            "Data to record: metrics, logs, pprof, host, agent, cluster; repeatable. Default: all.",
        ),
        flag(
            "duration",
            "duration",
            "Duration of the recording, at least 10s. Default: 2m0s.",
        ),
        flag(
            "interval",
            "duration",
            "Interval between metrics, at least 5s. Default: 30s.",
        ),
        flag(
            "output",
            "path",
            "Output path, without .tar.gz. Default: consul-debug-TIME.",
        ),
    ],
    http: true,
    run,
};

const SECOND: i64 = 1_000_000_000;
/// All targets, in Consul's order.
const ALL_TARGETS: [&str; 6] = ["metrics", "logs", "pprof", "host", "agent", "cluster"];
/// Version of the layout; Consul's.
const LAYOUT_VERSION: u32 = 1;
/// Maximum duration of a CPU profile.
const MAX_PROFILE_DURATION: Duration = Duration::from_secs(30);

#[derive(Debug, thiserror::Error)]
enum DebugError {
    #[error("Capture validation failed: {0}")]
    Invalid(String),
    #[error("Error creating index document: {0}")]
    Index(io::Error),
    #[error("Archive creation failed: {0}; what was taken is in {1}")]
    Archive(io::Error, String),
}

/// Options from the flags.
#[derive(Debug)]
struct DebugOptions {
    duration: Duration,
    interval: Duration,
    output: PathBuf,
    archive: bool,
    capture: Vec<String>,
}

impl DebugOptions {
    fn read(input: &Input, now: u64) -> Result<Self, DebugError> {
        let invalid = |text: String| DebugError::Invalid(text);
        let duration = input.duration("duration", 120 * SECOND).map_err(invalid)?;
        let interval = input.duration("interval", 30 * SECOND).map_err(invalid)?;
        let as_go = |nanos: i64| go(Duration::from_nanos(nanos.unsigned_abs()));

        // Consul's error says 10 s for both.
        if duration < 10 * SECOND {
            return Err(invalid("duration must be longer than 10s".to_owned()));
        }
        if interval < 5 * SECOND {
            return Err(invalid("interval must be longer than 10s".to_owned()));
        }
        if duration < interval {
            let text = format!(
                "duration ({}) must be longer than interval ({})",
                as_go(duration),
                as_go(interval)
            );
            return Err(invalid(text));
        }

        let capture = match input.values("capture") {
            [] => ALL_TARGETS.map(str::to_owned).to_vec(),
            some => some.to_vec(),
        };
        if let Some(other) = capture.iter().find(|c| !ALL_TARGETS.contains(&c.as_str())) {
            return Err(invalid(format!("target not found: {other}")));
        }

        let output = input
            .value("output")
            .map_or_else(|| format!("consul-debug-{now}"), str::to_owned);
        Ok(Self {
            duration: Duration::from_nanos(duration.unsigned_abs()),
            interval: Duration::from_nanos(interval.unsigned_abs()),
            output: PathBuf::from(output),
            archive: input.value("archive").is_none() || input.bool("archive"),
            capture,
        })
    }

    fn captures(&self, what: &str) -> bool {
        self.capture.iter().any(|c| c == what)
    }

    /// Name of the result, for messages.
    fn target(&self) -> String {
        format!(
            "{}{}",
            self.output.display(),
            if self.archive { ".tar.gz" } else { "" }
        )
    }
}

fn unix_now() -> u64 {
    since_epoch(SystemTime::now()).as_secs()
}

fn complain(text: &str) -> Outcome {
    fail(&format!("==> {text}"))
}

fn run(input: &Input) -> Outcome {
    if !input.operands.is_empty() {
        return complain("debug: Too many arguments provided, expected 0");
    }
    let api = match Api::new(input) {
        Ok(api) => api,
        Err(e) => return complain(&format!("Error connecting to Consul agent: {e}")),
    };
    match record(&api, input) {
        Ok(target) => {
            print_out(&format!("    Saved debug archive: {target}\n"));
            Ok(ExitCode::SUCCESS)
        }
        Err(e) => complain(&e.to_string()),
    }
}

fn record(api: &Api, input: &Input) -> Result<String, DebugError> {
    let mut options = DebugOptions::read(input, unix_now())?;
    let response = api
        .get("/v1/agent/self")
        .and_then(|own| Ok((document::<AgentSelf>(&own)?, own)));
    let (agent, own) = response.map_err(|e| {
        DebugError::Invalid(format!(
            "error querying target agent: {e}. verify connectivity and agent address"
        ))
    })?;

    let profiles = options.captures("pprof").then(|| profiled(api, &agent));
    if let Some(Err(reason)) = profiles {
        options.capture.retain(|c| c != "pprof");
        eprintln!("[WARN] Unable to capture pprof. {reason}");
    }

    // The directory must be new, so that no other files are overwritten or archived.
    if options.output.exists() {
        let text = format!(
            "output directory already exists: {}",
            options.output.display()
        );
        return Err(DebugError::Invalid(text));
    }
    // Even without secrets, the data is only for those whom the operator gives it to.
    fs::DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(&options.output)
        .map_err(|e| DebugError::Invalid(format!("could not create output directory: {e}")))?;

    let version = agent.config.version;
    print_out(&format!(
        "==> Starting debugger and capturing static information...\n     Agent Version: \
         '{version}'\n          Interval: '{}'\n          Duration: '{}'\n            Output: \
         '{}'\n           Capture: '{}'\n",
        go(options.interval),
        go(options.duration),
        options.target(),
        options.capture.join(", "),
    ));

    let recorder = Recorder {
        api,
        options: &options,
        scrub: Scrub::new(api.secrets()),
    };
    recorder.record_static(own);
    if ["metrics", "logs", "pprof"]
        .iter()
        .any(|w| options.captures(w))
    {
        api.block_on(async {
            match Signals::listen() {
                Ok(mut signals) => Box::pin(recorder.record_intervals(&mut signals)).await,
                Err(e) => eprintln!("==> Error encountered during collection: {e}"),
            }
        });
    }

    let index = json!({
        "Version": LAYOUT_VERSION, "AgentVersion": version, "Interval": go(options.interval), "Duration": go(options.duration),
        "Targets": options.capture,
    });
    recorder
        .json(&options.output.join("index.json"), index)
        .map_err(DebugError::Index)?;
    if options.archive {
        pack(&options.output)
            .map_err(|e| DebugError::Archive(e, options.output.display().to_string()))?;
    }
    Ok(options.target())
}

/// Checks that the agent offers profiles; `Err`: the reason.
fn profiled(api: &Api, agent: &AgentSelf) -> Result<(), String> {
    if agent.debug_config.enable_debug == Some(false) {
        return Err("Set enable_debug to true on target agent to enable profiling.".to_owned());
    }
    match api.request("GET", "/debug/pprof/cmdline", "") {
        Ok(answer) if answer.code == 200 => Ok(()),
        Ok(_) => Err("This agent is no Go program and has no such profiles.".to_owned()),
        Err(e) => Err(e.to_string()),
    }
}

struct Recorder<'a> {
    api: &'a Api,
    options: &'a DebugOptions,
    scrub: Scrub,
}

impl Recorder<'_> {
    fn json(&self, path: &Path, mut value: Value) -> io::Result<()> {
        self.scrub.value(&mut value);
        fs::write(path, pretty(&value, b"\t"))
    }

    /// Records data that does not change.
    fn record_static(&self, own: Value) {
        let capture = |what: &str, path: &str| {
            self.options
                .captures(what)
                .then(|| (format!("{what}.json"), self.api.get(path)))
        };
        let own = self
            .options
            .captures("agent")
            .then(|| ("agent.json".to_owned(), Ok(own)));
        let all = [
            capture("host", "/v1/agent/host"),
            own,
            capture("cluster", "/v1/agent/members?wan=1"),
        ];
        for (name, value) in all.into_iter().flatten() {
            let written = value.map_err(|e| e.to_string());
            let written = written.and_then(|v| {
                self.json(&self.options.output.join(name), v)
                    .map_err(|e| e.to_string())
            });
            if let Err(e) = written {
                eprintln!("Static capture failed: {e}");
            }
        }
    }

    /// Records changing data, once each interval.
    async fn record_intervals(&self, signals: &mut Signals) {
        let began = Instant::now();
        let utc = || causeway_agent::metrics::utc(unix_now());
        print_out(&format!("==> Beginning capture interval {} (0)\n", utc()));
        let mut count = 0_u32;
        while began.elapsed() < self.options.duration {
            count += 1;
            let next = (began + self.options.interval * count).min(began + self.options.duration);
            let taken = tokio::select! {
                taken = self.interval(next) => taken,
                _ = signals.next() => {
                    eprintln!("==> Error encountered during collection: stopping collection due to shutdown signal");
                    return;
                }
            };
            match taken {
                Ok(()) => print_out(&format!("==> Capture successful {} ({count})\n", utc())),
                Err(e) => eprintln!("==> Error encountered during collection: {e}"),
            }
        }
    }

    async fn interval(&self, until: Instant) -> Result<(), DebugFault> {
        let dir = self.options.output.join(unix_now().to_string());
        fs::create_dir_all(&dir)?;
        let metrics = async {
            if !self.options.captures("metrics") {
                return Ok(());
            }
            let metrics = self
                .api
                .request_async("GET", "/v1/agent/metrics", "")
                .await?
                .json()?;
            Ok::<_, DebugFault>(self.json(&dir.join("metrics.json"), metrics)?)
        };
        let profiles = async {
            if self.options.captures("pprof") {
                self.profiles(&dir, until).await
            } else {
                Ok(())
            }
        };
        let logs = async {
            if self.options.captures("logs") {
                self.log(&dir.join("consul.log"), until).await
            } else {
                Ok(())
            }
        };
        let (metrics, profiles, logs, ()) =
            tokio::join!(metrics, profiles, logs, sleep_until(until));
        metrics.and(profiles).and(logs)
    }

    async fn log(&self, path: &Path, until: Instant) -> Result<(), DebugFault> {
        let mut lines = Vec::new();
        let left = until.saturating_duration_since(Instant::now());
        let mut keep = |chunk: &[u8]| lines.extend_from_slice(chunk);
        let followed = timeout(
            left,
            self.api
                .stream("/v1/agent/monitor?loglevel=debug", &mut keep),
        )
        .await;
        // The log is streamed until the timeout.
        followed.unwrap_or(Ok(()))?;
        Ok(fs::write(
            path,
            self.scrub.text(&String::from_utf8_lossy(&lines)),
        )?)
    }

    async fn profiles(&self, dir: &Path, until: Instant) -> Result<(), DebugFault> {
        let seconds = until
            .saturating_duration_since(Instant::now())
            .min(MAX_PROFILE_DURATION)
            .as_secs()
            .max(1);
        let take = async |name: &str, path: String| {
            let profile = self.api.request_async("GET", &path, "").await?.ok()?;
            Ok::<_, DebugFault>(fs::write(dir.join(name), profile)?)
        };
        take("heap.prof", "/debug/pprof/heap".to_owned()).await?;
        take("goroutine.prof", "/debug/pprof/goroutine".to_owned()).await?;
        let (cpu, trace) = tokio::join!(
            take(
                "profile.prof",
                format!("/debug/pprof/profile?seconds={seconds}")
            ),
            take("trace.out", format!("/debug/pprof/trace?seconds={seconds}"))
        );
        cpu.and(trace)
    }
}

/// Error of an interval, which does not stop the recording.
#[derive(Debug, thiserror::Error)]
enum DebugFault {
    #[error(transparent)]
    Api(#[from] ApiError),
    #[error(transparent)]
    Disk(#[from] io::Error),
}

/// Packs the directory into an archive beside it, and removes the directory.
fn pack(dir: &Path) -> io::Result<()> {
    let name = dir
        .file_name()
        .ok_or_else(|| io::Error::other("the output has no name"))?;
    let mut target = dir.as_os_str().to_owned();
    target.push(".tar.gz");
    let target = PathBuf::from(target);
    let file = fs::File::options()
        .write(true)
        .create_new(true)
        .mode(files::PRIVATE)
        .open(&target)?;
    let packed = (|| {
        let gzip = flate2::write::GzEncoder::new(file, flate2::Compression::default());
        let mut archive = tar::Builder::new(gzip);
        archive.append_dir_all(name, dir)?;
        archive.into_inner()?.finish()?.sync_all()
    })();
    match packed {
        Ok(()) => fs::remove_dir_all(dir),
        Err(e) => {
            let _ = fs::remove_file(&target);
            Err(e)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flags_are_judged_in_consuls_words() {
        let read = |flags: &[(&'static str, &str)]| DebugOptions::read(&Input::of(flags, &[]), 7);
        for (flags, text) in [
            (
                &[("duration", "9s")][..],
                "duration must be longer than 10s",
            ),
            (&[("interval", "4s")], "interval must be longer than 10s"),
            (
                &[("duration", "20s"), ("interval", "25s")],
                "duration (20s) must be longer than interval (25s)",
            ),
            (&[("capture", "x")], "target not found: x"),
        ] {
            assert_eq!(
                read(flags).unwrap_err().to_string(),
                format!("Capture validation failed: {text}")
            );
        }
        let options = read(&[]).unwrap();
        assert_eq!(
            (options.target().as_str(), options.capture.len()),
            ("consul-debug-7.tar.gz", 6)
        );
        assert_eq!(
            read(&[("archive", "false")]).unwrap().target(),
            "consul-debug-7"
        );
    }
}
