//! Receives jobs, runs them, and writes their results to the KV store.
#![allow(
    clippy::disallowed_methods,
    reason = "the one file of this feature that touches tasks, disk, randomness and processes"
)]

use std::path::PathBuf;
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use causeway_api::exec_job::{Call, ExecSpec, Run};
use causeway_proto::channel::Channel;
use causeway_proto::kv::kv_client::KvClient;
use causeway_proto::kv::{ApplyRequest, GetRequest, Verb};
use causeway_proto::meta::{Consistency, Meta};
use causeway_proto::rejection::Reason;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio::process::{Child, Command};
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::broadcast::{self};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::JobError;
use super::output::OutputBuffer;
use crate::events::Event;
use crate::process::Group;

/// Maximum number of concurrent jobs. Further ones are refused, and the client gets no answer from
/// this node.
const MAX_JOBS: usize = 16;
/// Timeout of a call to the servers.
const RPC_TIMEOUT: Duration = Duration::from_secs(10);
/// How long an incomplete chunk of output is buffered, as in Consul.
const FLUSH_DELAY: Duration = Duration::from_millis(500);
/// Exit code of a job that could not be started, as in Consul.
const EXIT_NOT_STARTED: i32 = 255;
/// Exit code of a job that was killed by a signal, as in Consul.
const EXIT_SIGNALLED: i32 = -1;

/// Dependencies of jobs.
#[derive(Clone)]
pub struct Dependencies {
    /// Channel to this datacenter's servers, with the agent's token.
    pub channel: Channel,
    /// Name of this node.
    pub node: String,
}

impl std::fmt::Debug for Dependencies {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Dependencies")
            .field("node", &self.node)
            .finish_non_exhaustive()
    }
}

/// Runs jobs until `stop`, which kills running ones.
pub async fn serve(
    dependencies: Dependencies,
    mut calls: broadcast::Receiver<Arc<Event>>,
    stop: CancellationToken,
) {
    let mut jobs = JoinSet::new();
    loop {
        tokio::select! {
            () = stop.cancelled() => break,
            Some(_) = jobs.join_next() => {}
            call = calls.recv() => match call {
                Ok(_) if jobs.len() >= MAX_JOBS => {
                    tracing::warn!(running = jobs.len(), "remote exec: job refused, too many are running");
                }
                Ok(event) => {
                    let dependencies = dependencies.clone();
                    jobs.spawn(async move {
                        if let Err(error) = dependencies.take(&event).await {
                            tracing::warn!(%error, "remote exec");
                        }
                    });
                }
                Err(RecvError::Lagged(missed)) => tracing::warn!(missed, "remote exec: jobs dropped, they arrived too fast"),
                Err(RecvError::Closed) => break,
            },
        }
    }
    jobs.shutdown().await;
}

impl Dependencies {
    async fn take(&self, event: &Event) -> Result<(), JobError> {
        let call = Call::read(&event.payload).map_err(JobError::Payload)?;
        let job = self.job(&call).await?;
        self.write(&call, "ack", Vec::new()).await?;
        let code = match self.run(&call, job).await {
            Ok(code) => code,
            Err(error @ JobError::Start { .. }) => {
                tracing::warn!(%error, "remote exec");
                EXIT_NOT_STARTED
            }
            Err(error) => return Err(error),
        };
        tracing::info!(session = call.session, code, "remote exec: job finished");
        self.write(&call, "exit", code.to_string().into_bytes())
            .await
    }

    /// Reads the job from any server first, since all agents read it at once, then from the leader
    /// if that server does not have it yet.
    async fn job(&self, call: &Call) -> Result<ExecSpec, JobError> {
        let key = call.job_key();
        for consistency in [Consistency::Stale, Consistency::Default] {
            let meta = Meta {
                consistency,
                ..Meta::default()
            };
            let mut client = KvClient::new(self.channel.clone());
            let reply = timeout(
                RPC_TIMEOUT,
                client.get(meta.request(GetRequest { key: key.clone() })),
            )
            .await;
            let failed = |reason| JobError::Store {
                key: key.clone(),
                what: "read",
                reason,
            };
            let reply = reply.map_err(|_| failed("no answer in time".to_owned()))?;
            if let Some(entry) = reply
                .map_err(|s| failed(s.message().to_owned()))?
                .into_inner()
                .entry
            {
                return ExecSpec::read(&entry.value)
                    .map_err(|reason| JobError::Garbled { key, reason });
            }
        }
        Err(JobError::Missing(key))
    }

    /// Writes one of the node's keys, which fails once the job's session has ended.
    async fn write(&self, call: &Call, what: &str, value: Vec<u8>) -> Result<(), JobError> {
        let key = call.node_key(&self.node, what);
        let request = ApplyRequest {
            verb: Verb::Lock.into(),
            key: key.clone(),
            value,
            session: call.session.clone(),
            ..ApplyRequest::default()
        };
        let mut client = KvClient::new(self.channel.clone());
        let failed = |reason| JobError::Store {
            key: key.clone(),
            what: "written",
            reason,
        };
        match timeout(RPC_TIMEOUT, client.apply(Meta::default().request(request))).await {
            Err(_) => Err(failed("no answer in time".to_owned())),
            // The only rule that can refuse this lock is the end of the session.
            Ok(Err(status)) if Reason::from_status(&status) == Reason::Refused => {
                Err(JobError::Over(key))
            }
            Ok(Err(status)) => Err(failed(status.message().to_owned())),
            Ok(Ok(reply)) if reply.get_ref().done => Ok(()),
            Ok(Ok(_)) => Err(JobError::Over(key)),
        }
    }

    /// Runs a job until it ends. Its process group is killed if its output can no longer be
    /// written.
    async fn run(&self, call: &Call, job: ExecSpec) -> Result<i32, JobError> {
        let (mut command, what, _file) = prepare(job.run).await?;
        tracing::info!(session = call.session, what, "remote exec: job started");
        command
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        command.process_group(0).kill_on_drop(true);
        let mut child = command
            .spawn()
            .map_err(|source| JobError::Start { what, source })?;
        let group = Group::of(&child);
        self.upload_output(call, &mut child, job.heartbeat).await?;
        let status = child.wait().await;
        group.release();
        Ok(status
            .ok()
            .map_or(1, |s| s.code().unwrap_or(EXIT_SIGNALLED)))
    }

    /// Writes the output as it arrives, and a heartbeat if there is none, until both pipes are
    /// closed.
    async fn upload_output(
        &self,
        call: &Call,
        child: &mut Child,
        heartbeat: Duration,
    ) -> Result<(), JobError> {
        let mut out = child.stdout.take();
        let mut err = child.stderr.take();
        let (mut from_out, mut from_err) = (vec![0; 4096], vec![0; 4096]);
        let mut buffer = OutputBuffer::default();
        let mut number = 0_u32;

        while out.is_some() || err.is_some() {
            let ready = tokio::select! {
                n = read(&mut out, &mut from_out) => buffer.add(from_out.get(..n).unwrap_or_default()),
                n = read(&mut err, &mut from_err) => buffer.add(from_err.get(..n).unwrap_or_default()),
                () = sleep(if buffer.pending() { FLUSH_DELAY } else { heartbeat }) => vec![buffer.flush()],
            };
            for chunk in ready {
                self.write(call, &format!("out/{number:05x}"), chunk)
                    .await?;
                number += 1;
            }
        }

        if buffer.pending() {
            self.write(call, &format!("out/{number:05x}"), buffer.flush())
                .await?;
        }
        Ok(())
    }
}

/// Number of bytes read; 0 if the pipe ended or failed, after which it is `None`.
async fn read(from: &mut Option<impl AsyncRead + Unpin>, into: &mut [u8]) -> usize {
    let Some(pipe) = from else {
        return std::future::pending().await;
    };
    let n = pipe.read(into).await.unwrap_or(0);
    if n == 0 {
        *from = None;
    }
    n
}

/// Temporary file of a script, removed with the job.
struct ScriptFile(PathBuf);

impl Drop for ScriptFile {
    fn drop(&mut self) {
        let _ = std::fs::remove_file(&self.0);
    }
}

/// The command of a job, its description for the log, and a file that must exist while it runs.
async fn prepare(run: Run) -> Result<(Command, String, Option<ScriptFile>), JobError> {
    let (line, file) = match run {
        Run::Program(program, args) => {
            let mut command = Command::new(&program);
            command.args(args);
            return Ok((command, program, None));
        }
        Run::Line(line) => (line, None),
        Run::Script(script) => {
            let path = std::env::temp_dir().join(format!("rexec{:016x}", rand::random::<u64>()));
            let failed = |source| JobError::Start {
                what: format!("script file {}", path.display()),
                source,
            };
            let mut options = tokio::fs::OpenOptions::new();
            let opened = options
                .write(true)
                .create_new(true)
                .mode(0o700)
                .open(&path)
                .await;
            let mut open = opened.map_err(failed)?;
            let file = ScriptFile(path.clone());
            open.write_all(&script).await.map_err(failed)?;
            // Closed before it runs, since a file that is open for writing cannot be executed.
            open.flush().await.map_err(failed)?;
            drop(open.into_std().await);
            (path.display().to_string(), Some(file))
        }
    };

    let shell = std::env::var("SHELL")
        .ok()
        .filter(|s| !s.is_empty())
        .unwrap_or_else(|| "/bin/sh".to_owned());
    let mut command = Command::new(shell);
    command.arg("-c").arg(&line);
    Ok((command, line, file))
}
