//! Documents of remote execution, as `consul exec` writes them into events and keys.

use std::time::Duration;

use causeway_util::base64;
use serde::Deserialize;

/// Shortest interval between heartbeats of a job without output.
const MIN_HEARTBEAT_INTERVAL: Duration = Duration::from_millis(100);
/// Longest interval between them.
const MAX_HEARTBEAT_INTERVAL: Duration = Duration::from_secs(60);

/// Why the announcement or the description of a job is refused.
#[derive(Debug, thiserror::Error)]
pub enum ExecJobError {
    /// It is not the expected JSON.
    #[error(transparent)]
    Json(#[from] serde_json::Error),
    /// The session is not a UUID.
    #[error("{0:?} is no session")]
    InvalidSession(String),
    /// The script is not in base64.
    #[error("script: {0}")]
    Script(#[from] base64::Base64Error),
    /// The job has no command, arguments or script.
    #[error("nothing to run")]
    Empty,
}

/// Payload of the event that announces a job.
#[derive(Debug, Deserialize, PartialEq, Eq)]
#[serde(rename_all = "PascalCase")]
pub struct Call {
    /// The KV prefix below which jobs are stored.
    pub prefix: String,
    /// The session that holds the job, whose ID is also the name of its directory.
    pub session: String,
}

/// Joins parts of a key as Go's `path.Join`: empty and `.` parts are left out, `..` removes the
/// previous one.
pub fn join(parts: &[&str]) -> String {
    let mut out: Vec<&str> = Vec::new();
    for part in parts.iter().flat_map(|p| p.split('/')) {
        match part {
            "" | "." => {}
            ".." if out.last().is_some_and(|last| *last != "..") => {
                out.pop();
            }
            part => out.push(part),
        }
    }
    let rooted = parts
        .iter()
        .find(|p| !p.is_empty())
        .is_some_and(|p| p.starts_with('/'));
    format!("{}{}", if rooted { "/" } else { "" }, out.join("/"))
}

impl Call {
    /// The key that describes the job.
    pub fn job_key(&self) -> String {
        join(&[&self.prefix, &self.session, "job"])
    }

    /// A key in which a node reports on the job, such as `ack` or `exit`.
    pub fn node_key(&self, node: &str, what: &str) -> String {
        join(&[&self.prefix, &self.session, node, what])
    }

    /// Parses the payload of an event. The session must be a UUID, since it becomes part of keys.
    pub fn read(payload: &[u8]) -> Result<Self, ExecJobError> {
        let call: Self = serde_json::from_slice(payload)?;
        if causeway_util::uuid::parse(&call.session).is_none() {
            return Err(ExecJobError::InvalidSession(call.session));
        }
        Ok(call)
    }
}

/// Value of the key that describes a job.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct ExecJobJson {
    command: Option<String>,
    args: Option<Vec<String>>,
    script: Option<String>,
    wait: Option<i64>,
}

/// A job for remote execution.
#[derive(Debug, PartialEq, Eq)]
pub struct ExecSpec {
    /// What the job runs.
    pub run: Run,
    /// Interval between heartbeats.
    pub heartbeat: Duration,
}

/// What a job runs.
#[derive(Debug, PartialEq, Eq)]
pub enum Run {
    /// A script.
    Script(Vec<u8>),
    /// A shell command.
    Line(String),
    /// A program and its arguments.
    Program(String, Vec<String>),
}

impl ExecSpec {
    /// Parses the value of the key that describes a job.
    pub fn read(value: &[u8]) -> Result<Self, ExecJobError> {
        let written: ExecJobJson = serde_json::from_slice(value)?;
        let mut args = written.args.unwrap_or_default().into_iter();
        let script = base64::decode(written.script.unwrap_or_default())?;
        // In the order of precedence of Consul's agents.
        let run = match (args.next(), written.command.unwrap_or_default()) {
            (Some(program), _) => Run::Program(program, args.collect()),
            _ if !script.is_empty() => Run::Script(script),
            (_, line) if !line.is_empty() => Run::Line(line),
            _ => return Err(ExecJobError::Empty),
        };
        let wait = Duration::from_nanos(u64::try_from(written.wait.unwrap_or(0)).unwrap_or(0));
        Ok(Self {
            run,
            heartbeat: wait.clamp(MIN_HEARTBEAT_INTERVAL, MAX_HEARTBEAT_INTERVAL),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn calls() {
        let call =
            Call::read(br#"{"Prefix":"_rexec","Session":"7a5b51e4-5a35-fae9-8af2-3f4f27475140"}"#)
                .unwrap();
        assert_eq!((call.prefix.as_str(), call.session.len()), ("_rexec", 36));
        for bad in ["", "{}", r#"{"Prefix":"a","Session":"../../x"}"#] {
            assert!(Call::read(bad.as_bytes()).is_err(), "{bad}");
        }
    }

    /// Recorded from Consul 1.8.7.
    #[test]
    fn jobs() {
        let read = |text: &str| ExecSpec::read(text.as_bytes());
        let job =
            read(r#"{"Command":"uptime","Args":null,"Script":null,"Wait":2000000000}"#).unwrap();
        assert_eq!(
            job,
            ExecSpec {
                run: Run::Line("uptime".into()),
                heartbeat: Duration::from_secs(2)
            }
        );
        let job = read(r#"{"Command":"","Args":["ls","-l"],"Script":null,"Wait":1}"#).unwrap();
        assert_eq!(
            job,
            ExecSpec {
                run: Run::Program("ls".into(), vec!["-l".into()]),
                heartbeat: MIN_HEARTBEAT_INTERVAL
            }
        );
        let job = read(r#"{"Command":"","Args":null,"Script":"aGk=","Wait":-1}"#).unwrap();
        assert_eq!(job.run, Run::Script(b"hi".to_vec()));
        for bad in ["", "{}", r#"{"Command":""}"#, r#"{"Script":"%"}"#] {
            assert!(read(bad).is_err(), "{bad}");
        }
    }
}
