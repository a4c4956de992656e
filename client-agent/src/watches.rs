//! Watches: run a handler when the result of a read changes. [`causeway_api::watch`] defines them
//! and tracks their progress.
//!
//! Runs watches and their handlers.
#![allow(
    clippy::disallowed_methods,
    reason = "the one file of this feature that touches tasks, clock and processes"
)]

use std::future::Future;
use std::path::PathBuf;
use std::pin::Pin;
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwapOption;
use bytes::Bytes;
use causeway_api::watch::progress::Progress;
use causeway_api::watch::{Handler, Plan, ResponseError, Value};
use causeway_certs::in_force;
use causeway_util::redact;
use parking_lot::Mutex;
use tokio::io::AsyncWriteExt;
use tokio::process::Command;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, sleep, timeout};

use crate::checks;
use crate::checks::tls::Tls;
use crate::process::{Group, Tail, read_both};
use crate::registry::{HttpCheck, Secret, Status};

/// Longest wait of a blocking query.
const BLOCKING_QUERY_WAIT: Duration = Duration::from_secs(300);
/// Timeout of a query: the wait, its jitter and some seconds.
const QUERY_TIMEOUT: Duration = Duration::from_secs(345);
/// Minimum time between queries if the server answers without a change instead of waiting.
const MIN_QUERY_INTERVAL: Duration = Duration::from_secs(1);
/// Limit of a handler's output in the log, in bytes.
const MAX_OUTPUT_BYTES: usize = 4096;

/// A response of the HTTP API.
#[derive(Debug, Clone)]
pub struct Answer {
    /// Status code.
    pub status: u16,
    /// Index; 0: none.
    pub index: u64,
    /// Body.
    pub body: Bytes,
}

/// Explains why the query of a watch has no result.
#[derive(Debug, thiserror::Error)]
pub enum QueryError {
    /// The request could not be built, or the body of its response could not be read.
    #[error(transparent)]
    Request(Box<dyn std::error::Error + Send + Sync>),
    /// The HTTP API did not answer in time.
    #[error("no answer in time")]
    Timeout,
    /// The response holds no result.
    #[error(transparent)]
    Response(ResponseError),
}

type AnswerFuture = Pin<Box<dyn Future<Output = Result<Answer, QueryError>> + Send>>;
/// Sends a request to the HTTP API, given its path with the query, and a token.
pub type SendRequest = Arc<dyn Fn(String, Secret) -> AnswerFuture + Send + Sync>;

/// The watches of this agent. Dropping this ends them and kills running handlers.
pub struct Watches {
    send_request: SendRequest,
    handlers: Arc<HandlerContext>,
    running: Mutex<WatchTasks>,
}

#[derive(Default)]
struct WatchTasks {
    tasks: JoinSet<()>,
    plans: Vec<(Plan, AbortHandle)>,
}

/// Why a handler failed.
#[derive(Debug, thiserror::Error)]
enum HandlerError {
    #[error("it names no program")]
    NoProgram,
    #[error("fork/exec {program}: {source}")]
    Start {
        program: String,
        source: std::io::Error,
    },
    #[error("waiting for {program}: {source}")]
    Wait {
        program: String,
        source: std::io::Error,
    },
    #[error("{program}: {status}; it said {output:?}")]
    Exit {
        program: String,
        status: std::process::ExitStatus,
        output: String,
    },
    #[error("TLS cannot be set up")]
    Tls,
    /// The request failed. This is its output, without the path of the URL.
    #[error("{0}")]
    Http(String),
}

/// Dependencies of handlers.
struct HandlerContext {
    ca_files: Vec<PathBuf>,
    /// Created for the first HTTP handler, since it holds all the system's CAs. It is kept with
    /// the content of those files, which a rotation changes.
    tls: ArcSwapOption<(Vec<String>, Tls)>,
}

impl Watches {
    /// Starts without watches. `ca_files`: CAs that HTTP handlers trust in addition to the
    /// system's.
    pub fn new(send_request: SendRequest, ca_files: Vec<PathBuf>) -> Self {
        let handlers = Arc::new(HandlerContext {
            ca_files,
            tls: ArcSwapOption::empty(),
        });
        Self {
            send_request,
            handlers,
            running: Mutex::default(),
        }
    }

    /// Replaces the watches. Call it inside a Tokio runtime. Unchanged watches continue; the
    /// handlers of removed ones are killed.
    pub fn set(&self, plans: Vec<Plan>) {
        let mut running = self.running.lock();
        let mut before = std::mem::take(&mut running.plans);
        for plan in plans {
            let handle = match before.iter().position(|(other, _)| *other == plan) {
                Some(at) => before.swap_remove(at).1,
                None => running.tasks.spawn(follow(
                    plan.clone(),
                    self.send_request.clone(),
                    self.handlers.clone(),
                )),
            };
            running.plans.push((plan, handle));
        }
        for (_, handle) in before {
            handle.abort();
        }
        // Removes finished tasks.
        while running.tasks.try_join_next().is_some() {}
    }

    /// Ends all watches and waits for their tasks.
    pub async fn stop(&self) {
        let mut tasks = {
            let mut running = self.running.lock();
            running.plans.clear();
            std::mem::take(&mut running.tasks)
        };
        tasks.shutdown().await;
    }
}

async fn follow(plan: Plan, send_request: SendRequest, handlers: Arc<HandlerContext>) {
    let mut progress = Progress::default();
    loop {
        let began = Instant::now();
        let before = progress.index();
        let request = send_request(
            plan.watch.path(before, BLOCKING_QUERY_WAIT),
            plan.watch.token.clone(),
        );
        let answer = match timeout(QUERY_TIMEOUT, request).await {
            Ok(answer) => answer,
            Err(_) => Err(QueryError::Timeout),
        };
        let data = answer.and_then(|a| {
            Ok((
                a.index,
                plan.watch
                    .data(a.status, &a.body)
                    .map_err(QueryError::Response)?,
            ))
        });
        match data {
            Err(error) => {
                let wait = progress.on_failure();
                let error = error.to_string();
                tracing::error!(kind = plan.watch.kind.to_string(), retry = ?wait, error, "watch errored");
                sleep(wait).await;
            }
            Ok((index, data)) => {
                // Without an index the server cannot wait for a change, so the next query follows
                // soon.
                match progress.on_response(&plan.watch, index.max(1), data) {
                    Some(data) => handlers.handle(&plan, index, &data).await,
                    None if index <= before => {
                        sleep(MIN_QUERY_INTERVAL.saturating_sub(began.elapsed())).await
                    }
                    None => {}
                }
            }
        }
    }
}

impl HandlerContext {
    async fn handle(&self, plan: &Plan, index: u64, data: &Value) {
        // Go's encoder ends the document with a line break.
        let input = format!("{data}\n");
        let kind = plan.watch.kind.to_string();
        let outcome = match &plan.handler {
            Handler::Args(args) => match args.split_first() {
                Some((program, args)) => script(program, args, index, &input).await,
                None => Err(HandlerError::NoProgram),
            },
            Handler::Shell(line) => {
                script("/bin/sh", &["-c".to_owned(), line.clone()], index, &input).await
            }
            Handler::Http { request, timeout } => self.http(request, *timeout, index, input).await,
        };
        match outcome {
            Ok(output) => tracing::debug!(kind, output, "watch handler output"),
            Err(error) => tracing::error!(
                kind,
                error = error.to_string(),
                "failed to run watch handler"
            ),
        }
    }

    async fn http(
        &self,
        request: &HttpCheck,
        within: Duration,
        index: u64,
        body: String,
    ) -> Result<String, HandlerError> {
        let own = Vec::from_iter(self.ca_files.iter().flat_map(in_force::read_pem));
        let kept = self.tls.load_full().filter(|kept| kept.0 == own);
        let made = || {
            Some(Arc::new((
                own,
                Tls::new(&checks::authorities(&self.ca_files)).ok()?,
            )))
        };
        let current = kept.or_else(made).ok_or(HandlerError::Tls)?;
        self.tls.store(Some(current.clone()));
        let (_, tls) = &*current;
        let mut request = HttpCheck {
            body,
            ..request.clone()
        };
        for (name, value) in [
            ("Content-Type", "application/json".to_owned()),
            ("X-Consul-Index", index.to_string()),
        ] {
            if !request.header.keys().any(|k| k.eq_ignore_ascii_case(name)) {
                request.header.insert(name.to_owned(), vec![value]);
            }
        }

        if !request
            .header
            .keys()
            .any(|k| k.eq_ignore_ascii_case("user-agent"))
        {
            request
                .header
                .insert("User-Agent".to_owned(), vec!["Consul Watch".to_owned()]);
        }

        // The output goes to the log, and the path of a webhook is often its password.
        let without_path = |output: String| {
            output.replace(&redact::url(&request.url), &redact::origin(&request.url))
        };
        let outcome = checks::http::run(&request, MAX_OUTPUT_BYTES, tls, within).await;
        match outcome.status {
            Status::Passing => Ok(without_path(outcome.output)),
            _ => Err(HandlerError::Http(without_path(outcome.output))),
        }
    }
}

/// Runs a handler until it ends. Its process group is killed if this future is dropped earlier.
async fn script(
    program: &str,
    args: &[String],
    index: u64,
    input: &str,
) -> Result<String, HandlerError> {
    let mut command = Command::new(program);
    command.args(args).env("CONSUL_INDEX", index.to_string());
    command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    command.process_group(0).kill_on_drop(true);
    let mut child = command.spawn().map_err(|source| HandlerError::Start {
        program: program.to_owned(),
        source,
    })?;
    let group = Group::of(&child);
    let stdin = child.stdin.take();
    let stdout = child.stdout.take();
    let stderr = child.stderr.take();
    let mut tail = Tail::new(MAX_OUTPUT_BYTES);
    let write_input = async {
        if let Some(mut stdin) = stdin {
            // Fails if the handler does not read its input, which it need not.
            let _ = stdin.write_all(input.as_bytes()).await;
        }
    };

    tokio::join!(write_input, read_both(stdout, stderr, &mut tail));
    let status = child.wait().await.map_err(|source| HandlerError::Wait {
        program: program.to_owned(),
        source,
    })?;
    group.release();
    let output = tail.captured();
    if status.success() {
        Ok(output)
    } else {
        Err(HandlerError::Exit {
            program: program.to_owned(),
            status,
            output,
        })
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use serde_json::json;
    use tokio::sync::mpsc;

    use super::*;
    use crate::until;

    /// Returns these responses, then waits for ever. The channel receives the paths.
    fn fake(answers: &[(u64, &'static str)]) -> (SendRequest, mpsc::UnboundedReceiver<String>) {
        let answers = Arc::new(Mutex::new(answers.iter().copied().collect::<VecDeque<_>>()));
        let (requested, paths) = mpsc::unbounded_channel();
        let send_request: SendRequest = Arc::new(move |path, _| {
            let _ = requested.send(path);
            let next = answers.lock().pop_front();
            Box::pin(async move {
                match next {
                    Some((index, body)) => Ok(Answer {
                        status: 200,
                        index,
                        body: Bytes::from_static(body.as_bytes()),
                    }),
                    None => std::future::pending().await,
                }
            })
        });
        (send_request, paths)
    }

    fn plan(line: &str) -> Plan {
        Plan::parse(json!({"type":"nodes","handler":line}).as_object().unwrap()).unwrap()
    }

    #[tokio::test]
    async fn handlers_get_each_new_answer_and_end_with_the_watch() {
        let dir = tempfile::tempdir().unwrap();
        let out = dir.path().join("out");
        let pid = dir.path().join("pid");
        let (send_request, mut paths) = fake(&[(3, "[1]"), (4, "[1]"), (5, "[2]")]);
        let watches = Watches::new(send_request, Vec::new());
        let first = plan(&format!("(echo $CONSUL_INDEX; cat) >> {}", out.display()));
        watches.set(vec![first.clone()]);

        let read = |path: &PathBuf| std::fs::read_to_string(path).unwrap_or_default();
        until("both answers", || read(&out) == "3\n[1]\n5\n[2]\n").await;
        for index in [0, 3, 4, 5] {
            assert_eq!(
                paths.recv().await.unwrap(),
                format!("/v1/catalog/nodes?index={index}&wait=300s")
            );
        }

        // Setting the same watch again starts no new query.
        watches.set(vec![first]);
        assert!(paths.try_recv().is_err());
        watches.stop().await;
        // A hanging handler is killed when its watch ends.
        let (send_request, _paths) = fake(&[(3, "[]")]);
        let watches = Watches::new(send_request, Vec::new());
        watches.set(vec![plan(&format!(
            "echo $$ > {}; sleep 600",
            pid.display()
        ))]);
        until("the handler to start", || read(&pid).ends_with('\n')).await;

        let child = read(&pid).trim().to_owned();
        watches.set(Vec::new());
        until("the handler to be killed", || {
            std::fs::read_to_string(format!("/proc/{child}/stat"))
                .map_or(true, |stat| stat.contains(") Z "))
        })
        .await;
        watches.stop().await;
    }
}
