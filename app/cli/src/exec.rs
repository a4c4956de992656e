//! `exec`: runs a command on many nodes. The job is a key held by a session; an event notifies the
//! agents, which write their results beside the job. Keys, texts and exit codes are Consul's.

use std::collections::BTreeSet;
use std::io::Read;
use std::process::ExitCode;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use causeway_agent::events::{Event, FilterError, Filters};
use causeway_api::documents::agent::{AgentConfig, FiredEvent};
use causeway_api::documents::catalog::ServiceHealth;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::args::child::Signals;
use super::args::printable::cell;
use super::args::{Command, Input, Outcome, Rest, flag, help, print_out};
use super::client::store::{self, BlockingOptions, Condition, join};
use super::client::{Api, ApiError, escape};

pub static COMMAND: Command = Command {
    name: "exec",
    operands: "[-|COMMAND...]",
    rest: Rest::Child,
    about: "Execute a command on Consul nodes",
    more: "Only agents with `disable_remote_exec = false` take part. Filters are regular \
           expressions. With `-`, the script is read from\nstandard input. Exit code 2: the \
           command failed on a node, or did not finish.",
    flags: &[
        flag("node", "regexp", "Run only on nodes with a matching name."),
        flag(
            "prefix",
            "string",
            "KV prefix for the job. Default: _rexec.",
        ),
        flag(
            "service",
            "regexp",
            "Run only on nodes with a service that has a matching ID.",
        ),
        flag("shell", "", "Run the command in a shell. Default: true."),
        flag(
            "tag",
            "regexp",
            "Run only where such a service has a matching tag; requires -service.",
        ),
        flag("verbose", "", "Print progress."),
        flag(
            "wait",
            "duration",
            "Time without output after which the job counts as finished. Default: 2s.",
        ),
        flag(
            "wait-repl",
            "duration",
            "Time to wait for the job to replicate to all servers. Default: 200ms.",
        ),
    ],
    http: true,
    run,
};

/// The event that agents listen for.
const EVENT: &str = "_rexec";
/// Timeout for each step of the cleanup.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(10);

/// The command to run, and the selected nodes.
#[derive(Debug)]
struct Execution {
    prefix: String,
    command: String,
    args: Vec<String>,
    script: Vec<u8>,
    wait: Duration,
    replication: Duration,
    /// Filters of the event, as a URL query.
    filters: String,
    verbose: bool,
}

impl Execution {
    fn read(input: &Input, stdin: &mut dyn Read) -> Result<Self, String> {
        let time = |name, default| {
            let nanos = input.duration(name, default)?;
            Ok::<_, String>(Duration::from_nanos(u64::try_from(nanos).unwrap_or(0)))
        };
        let (wait, replication) = (
            time("wait", 2_000_000_000)?,
            time("wait-repl", 200_000_000)?,
        );

        let shell = input.value("shell").is_none() || input.bool("shell");
        let mut command = input.operands.join(" ");
        let mut args = Vec::new();
        let mut script = Vec::new();
        if command == "-" {
            if !shell {
                return Err("Cannot configure -shell=false when reading from stdin".to_owned());
            }
            command.clear();
            stdin
                .read_to_end(&mut script)
                .map_err(|e| format!("Failed to read stdin: {e}"))?;
        } else if !shell {
            command.clear();
            args.clone_from(&input.operands);
        }
        if command.is_empty() && script.is_empty() && args.is_empty() {
            return Err(format!(
                "Must specify a command to execute\n\n{}",
                help(&COMMAND)
            ));
        }

        Ok(Self {
            prefix: input.value("prefix").unwrap_or(EVENT).to_owned(),
            command,
            args,
            script,
            wait,
            replication,
            filters: filters(input)?,
            verbose: input.bool("verbose"),
        })
    }

    /// The job in the format that agents expect.
    fn spec(&self) -> Value {
        let script = (!self.script.is_empty()).then(|| STANDARD.encode(&self.script));
        let args = (!self.args.is_empty()).then_some(&self.args);
        let wait = u64::try_from(self.wait.as_nanos()).unwrap_or(u64::MAX);
        json!({"Command": self.command, "Args": args, "Script": script, "Wait": wait})
    }
}

/// Validates the flags that select nodes.
fn filters(input: &Input) -> Result<String, String> {
    let flag_value = |flag| input.value(flag).unwrap_or_default().to_owned();
    let event = Event {
        node_filter: flag_value("node"),
        service_filter: flag_value("service"),
        tag_filter: flag_value("tag"),
        ..Event::default()
    };
    match Filters::of(&event) {
        Ok(_) => {}
        Err(FilterError::TagWithoutService) => {
            return Err("Cannot provide tag filter without service filter.".to_owned());
        }
        Err(FilterError::Invalid { which, reason }) => {
            return Err(format!(
                "Failed to compile {which} filter regexp: error parsing regexp: {reason}"
            ));
        }
    }
    let named = [
        ("node", &event.node_filter),
        ("service", &event.service_filter),
        ("tag", &event.tag_filter),
    ];
    let pairs = named
        .iter()
        .filter(|(_, v)| !v.is_empty())
        .map(|(k, v)| format!("{k}={}", escape(v, false)));
    Ok(pairs.collect::<Vec<_>>().join("&"))
}

/// Meaning of a key beside the job.
#[derive(Debug, PartialEq, Eq)]
enum JobEvent<'a> {
    Spec,
    Acknowledged(&'a str),
    Ended(&'a str),
    /// A chunk of output; empty: a heartbeat.
    Output(&'a str),
    Unknown,
}

/// Parses a key, relative to the job's directory.
fn parse_key(key: &str) -> JobEvent<'_> {
    if key == "job" {
        return JobEvent::Spec;
    }
    if let Some(node) = key.strip_suffix("/ack") {
        return JobEvent::Acknowledged(node);
    }
    if let Some(node) = key.strip_suffix("/exit") {
        return JobEvent::Ended(node);
    }
    match key.rsplit_once("/out/") {
        Some((node, _)) => JobEvent::Output(node),
        None => JobEvent::Unknown,
    }
}

/// Formats lines of a node as Consul does: its output indented, our messages with an arrow.
fn lines(node: &str, arrow: bool, text: &str) -> String {
    let mark = if arrow { "==>" } else { "   " };
    let node = cell(node);
    let all: String = text
        .split('\n')
        .map(|line| format!("{mark} {node}: {line}\n"))
        .collect();
    format!("{}\n", all.trim_end())
}

fn run(input: &Input) -> Outcome {
    let job = Execution::read(input, &mut std::io::stdin())?;

    let api = Api::new(input).map_err(|e| format!("Error connecting to Consul agent: {e}"))?;
    let own = api
        .agent_config()
        .map_err(|e| format!("Error querying Consul agent: {e}"))?;
    let elsewhere = input
        .value("datacenter")
        .filter(|dc| !dc.is_empty() && own.datacenter != **dc);

    api.block_on(async {
        let mut signals =
            Signals::listen().map_err(|e| format!("Cannot listen for signals: {e}"))?;
        let session = session(&api, &job, &own, elsewhere)
            .await
            .map_err(|e| format!("Failed to create session: {e}"))?;
        if job.verbose {
            print_out(&format!("Created remote execution session: {session}\n"));
        }

        let renewed = store::keep_session(&api, &session);
        let outcome = tokio::select! {
            outcome = run_job(&api, &job, &session) => outcome,
            lost = renewed => Err(format!("Session renew failed: {lost}")),
            _ = signals.next() => Ok(ExitCode::FAILURE),
        };

        // The session first: without it agents can no longer write keys.
        let _ = timeout(CLEANUP_TIMEOUT, store::destroy_session(&api, &session)).await;
        let _ = timeout(
            CLEANUP_TIMEOUT,
            store::delete_tree(&api, &join(&[&job.prefix, &session])),
        )
        .await;
        Ok(outcome?)
    })
}

/// Creates a session on the agent's node, or on a server in another datacenter.
async fn session(
    api: &Api,
    job: &Execution,
    own: &AgentConfig,
    elsewhere: Option<&str>,
) -> Result<String, ApiError> {
    let mut session = json!({"Name": "Remote Exec", "Behavior": "delete", "TTL": store::TTL});
    if let Some(dc) = elsewhere {
        if job.verbose {
            print_out("Remote exec in foreign datacenter, using Session TTL\n");
        }
        let servers: Vec<ServiceHealth> = api
            .request_async("GET", "/v1/health/service/consul?passing=1", "")
            .await?
            .document()?;
        let node = servers.into_iter().next().unwrap_or_default().node.node;
        if node.is_empty() {
            let text = "Failed to find Consul server in remote datacenter";
            return Err(ApiError::Settings(text.to_owned()));
        }
        if job.verbose {
            print_out(&format!("Binding session to remote node {node}@{dc}\n"));
        }
        session["Name"] = Value::from(format!(
            "Remote Exec via {}@{}",
            own.node_name, own.datacenter
        ));
        session["Node"] = Value::from(node);
        session["Checks"] = json!([]);
    }
    store::create_session(api, &session).await
}

async fn run_job(api: &Api, job: &Execution, session: &str) -> Result<ExitCode, String> {
    let dir = join(&[&job.prefix, session]);
    let spec = job.spec().to_string().into_bytes();
    match store::put(
        api,
        &format!("{dir}/job"),
        0,
        Condition::Acquire(session),
        spec,
    )
    .await
    {
        Ok(true) => {}
        Ok(false) => {
            return Err(format!(
                "Failed to create job file: failed to acquire key {dir}/job"
            ));
        }
        Err(e) => return Err(format!("Failed to create job file: {e}")),
    }
    if job.verbose {
        print_out("Uploaded remote execution spec\n");
    }
    // Waits until the job is replicated to all servers, which the agents may ask.
    sleep(job.replication).await;
    let payload = json!({"Prefix": job.prefix, "Session": session}).to_string();
    let fired = api
        .request_async(
            "PUT",
            &format!("/v1/event/fire/{EVENT}?{}", job.filters),
            payload,
        )
        .await;
    let event = fired
        .and_then(super::client::Answer::document::<FiredEvent>)
        .map_err(|e| format!("Failed to fire event: {e}"))?;
    if job.verbose {
        print_out(&format!("Fired remote execution event: {}\n", event.id));
    }
    let mut tally = Tally::default();
    follow(api, job, &dir, &mut tally).await?;
    Ok(if tally.bad > 0 || tally.ended < tally.taken {
        ExitCode::from(2)
    } else {
        ExitCode::SUCCESS
    })
}

/// Number of nodes that accepted the job, finished it, and failed.
#[derive(Debug, Default)]
struct Tally {
    taken: usize,
    ended: usize,
    bad: usize,
}

/// Prints results until no node has reported any for the configured time.
async fn follow(api: &Api, job: &Execution, dir: &str, tally: &mut Tally) -> Result<(), String> {
    let began = Instant::now();
    let mut index = 0;
    let mut seen = BTreeSet::new();
    let mut last = Instant::now();
    let dir = format!("{dir}/");

    loop {
        // Waits longer while nodes are still running the job.
        let limit = if tally.taken > tally.ended {
            job.wait * 2
        } else {
            job.wait
        };
        let when = BlockingOptions {
            index,
            wait: job.wait,
            consistent: false,
        };
        let keys = tokio::select! {
            keys = store::keys(api, &dir, when) => keys,
            () = sleep_until(last + limit) => break,
        };
        let (keys, now) = keys.map_err(|e| format!("Failed to read results: {e}"))?;

        if now == index {
            continue;
        }
        index = now;
        for key in keys {
            if seen.insert(key.clone())
                && print_result(
                    api,
                    job,
                    &key,
                    key.strip_prefix(&dir).unwrap_or(&key),
                    tally,
                )
                .await
            {
                last = Instant::now();
            }
        }
    }

    print_out(&format!(
        "{} / {} node(s) completed / acknowledged\n",
        tally.ended, tally.taken
    ));
    if job.verbose {
        print_out(&format!(
            "Completed in {:.2} seconds\n",
            began.elapsed().as_secs_f64()
        ));
    }
    Ok(())
}

/// Error for a key of the job, which has the name that a node gave itself.
fn unread(key: &str, reason: &dyn std::fmt::Display) -> String {
    format!("Failed to read key '{}': {reason}", cell(key))
}

/// Prints the contents of a key; `false`: it is no result of a node.
async fn print_result(
    api: &Api,
    job: &Execution,
    key: &str,
    short: &str,
    tally: &mut Tally,
) -> bool {
    let value = async || match store::get(api, key, BlockingOptions::default()).await {
        Ok((Some(pair), _)) => Some(pair.value),
        Ok((None, _)) => {
            eprintln!("{}", unread(key, &"it is gone"));
            None
        }
        Err(e) => {
            eprintln!("{}", unread(key, &e));
            None
        }
    };

    match parse_key(short) {
        JobEvent::Spec => false,
        JobEvent::Acknowledged(node) => {
            tally.taken += 1;
            if job.verbose {
                print_out(&lines(node, true, "acknowledged"));
            }
            true
        }
        JobEvent::Ended(node) => {
            let Some(value) = value().await else {
                return false;
            };
            let value = String::from_utf8_lossy(&value);
            let Ok(code) = value.parse::<i32>() else {
                eprintln!("Failed to parse exit code '{}'", cell(&value));
                return false;
            };
            tally.ended += 1;
            tally.bad += usize::from(code != 0);
            print_out(&lines(
                node,
                true,
                &format!("finished with exit code {code}"),
            ));
            true
        }
        JobEvent::Output(node) => {
            let Some(value) = value().await else {
                return false;
            };
            if !value.is_empty() {
                print_out(&lines(node, false, &String::from_utf8_lossy(&value)));
            } else if job.verbose {
                print_out(&lines(node, true, "heartbeat received"));
            }
            true
        }
        JobEvent::Unknown => {
            eprintln!("Unknown key '{}', ignoring.", cell(short));
            false
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn job(
        flags: &[(&'static str, &str)],
        operands: &[&str],
        stdin: &str,
    ) -> Result<Execution, String> {
        Execution::read(&Input::of(flags, operands), &mut stdin.as_bytes())
    }

    #[test]
    fn jobs_are_written_as_consul_does() {
        let spec = |job: Result<Execution, String>| job.unwrap().spec().to_string();
        assert_eq!(
            spec(job(&[], &["uptime", "-p"], "")),
            r#"{"Command":"uptime -p","Args":null,"Script":null,"Wait":2000000000}"#
        );
        assert_eq!(
            spec(job(
                &[("shell", "false"), ("wait", "1s")],
                &["uptime", "-p"],
                ""
            )),
            r#"{"Command":"","Args":["uptime","-p"],"Script":null,"Wait":1000000000}"#
        );
        assert_eq!(
            spec(job(&[], &["-"], "#!/bin/sh\n")),
            r#"{"Command":"","Args":null,"Script":"IyEvYmluL3NoCg==","Wait":2000000000}"#
        );
    }

    #[test]
    fn what_is_refused() {
        for (flags, operands, text) in [
            (&[][..], &[][..], "Must specify a command to execute"),
            (
                &[("shell", "false")],
                &["-"],
                "Cannot configure -shell=false when reading from stdin",
            ),
            (
                &[("tag", "a")],
                &["x"],
                "Cannot provide tag filter without service filter.",
            ),
            (
                &[("node", "(")],
                &["x"],
                "Failed to compile node filter regexp: error parsing regexp: missing closing ): \
                 `(`",
            ),
            (
                &[("wait", "x")],
                &["x"],
                "invalid value \"x\" for flag -wait: parse error",
            ),
        ] {
            let error = job(flags, operands, "").unwrap_err();
            assert_eq!(error.lines().next(), Some(text));
        }
        assert_eq!(
            job(&[("node", "^a b"), ("service", "web")], &["x"], "")
                .unwrap()
                .filters,
            "node=%5Ea%20b&service=web"
        );
    }

    #[test]
    fn keys_tell() {
        for (key, expected) in [
            ("job", JobEvent::Spec),
            ("n1/ack", JobEvent::Acknowledged("n1")),
            ("n1/exit", JobEvent::Ended("n1")),
            ("n1/out/00000", JobEvent::Output("n1")),
            ("n1/other", JobEvent::Unknown),
        ] {
            assert_eq!(parse_key(key), expected);
        }
    }

    #[test]
    fn lines_are_marked_as_consul_marks_them() {
        assert_eq!(
            lines("real", true, "acknowledged"),
            "==> real: acknowledged\n"
        );
        assert_eq!(lines("real", false, "hi\n"), "    real: hi\n    real:\n");
        assert_eq!(
            lines("a\u{1b}[2K", true, "acknowledged"),
            "==> a\\x1b[2K: acknowledged\n"
        );
        assert_eq!(
            unread("a\u{1b}[2K/exit", &"it is gone"),
            "Failed to read key 'a\\x1b[2K/exit': it is gone"
        );
    }
}
