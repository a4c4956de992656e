//! `lock`: runs a child process while it holds a lock or a slot of a semaphore. Keys, flags,
//! sessions, texts and exit codes are Consul's, so both products' commands exclude each other.

pub(crate) mod guard;
mod mutex;
mod semaphore;

use std::process::{ExitCode, Stdio};
use std::time::Duration;

use serde_json::{Value, json};
use tokio::process::Child;
use tokio::time::{sleep, timeout};

use super::args::child::{KILL_GRACE_PERIOD, Signals, Target};
use super::args::{Command, Input, Outcome, Rest, child, fail, flag, print_out};
use super::client::store::{self, BlockingOptions, join};
use super::client::{Api, ApiError};

pub static COMMAND: Command = Command {
    name: "lock",
    operands: "PREFIX CHILD...",
    rest: Rest::Child,
    about: "Run a command while holding a lock",
    more: "Waits for the lock at PREFIX, runs the command, and releases the lock. If the lock is \
           lost, or `lock` dies or is suspended,\nthe command gets SIGTERM, and SIGKILL after 5 \
           s. Flags behind PREFIX belong to the command.",
    flags: &[
        flag(
            "child-exit-code",
            "",
            "Exit with 2 if the command fails. Default: false.",
        ),
        flag(
            "monitor-retry",
            "int",
            "Errors of the agent in sequence, a second apart, that are no loss. Default: 3.",
        ),
        flag("n", "int", "Number of concurrent holders. Default: 1."),
        flag(
            "name",
            "string",
            "Name of the session. Default: derived from the command and the prefix.",
        ),
        flag("pass-stdin", "", "Pass standard input to the command."),
        flag(
            "shell",
            "",
            "Run the command in a shell ($SHELL or /bin/sh). Default: true.",
        ),
        flag(
            "timeout",
            "duration",
            "Timeout for acquiring the lock. Default: 0, unlimited.",
        ),
        flag("try", "duration", "Old spelling of -timeout."),
        flag("verbose", "", "Print progress."),
    ],
    http: true,
    run,
};

/// Last part of the key that locks and semaphores share, so that using one as the other is
/// detected.
const KEY: &str = ".lock";
/// Maximum wait of a blocking query while acquiring.
const ACQUIRE_QUERY_WAIT: Duration = Duration::from_secs(15);
/// Maximum wait of a blocking query while holding.
const MONITOR_QUERY_WAIT: Duration = Duration::from_secs(45);
/// Pause after a failed query.
const RETRY_DELAY: Duration = Duration::from_secs(1);
const RELEASE_TIMEOUT: Duration = Duration::from_secs(20);

/// Error while acquiring or releasing, worded like Consul's.
#[derive(Debug, thiserror::Error)]
enum LockError {
    #[error("failed to {0}: {1}")]
    Api(&'static str, ApiError),
    #[error("Existing key does not match lock use")]
    NoLock,
    #[error("Existing key does not match semaphore use")]
    NoSemaphore,
    #[error("semaphore limit conflict (lock: {theirs}, local: {ours})")]
    Limit { theirs: u64, ours: u64 },
    #[error("failed to make contender entry: it belongs to another session")]
    NoEntry,
    #[error("lock decoding failed: {0}")]
    Garbled(String),
    #[error("Lock in use")]
    InUse,
    #[error("no answer in time")]
    Late,
}

impl LockError {
    /// Whether the error is temporary: of a server or the network.
    fn is_transient(&self) -> bool {
        matches!(
            self,
            Self::Api(
                _,
                ApiError::Refused { code: 500.., .. } | ApiError::Unreachable { .. }
            )
        )
    }
}

/// Options from the flags.
struct LockOptions {
    limit: u64,
    retries: u64,
    name: String,
    shell: bool,
    pass_stdin: bool,
    child_code: bool,
    verbose: bool,
    /// Timeout for acquiring; `None`: unlimited.
    timeout: Option<Duration>,
    prefix: String,
    child: Vec<String>,
}

impl LockOptions {
    fn read(input: &Input) -> Result<Self, String> {
        let limit = input.integer("n", 1)?;
        let retries = input.integer("monitor-retry", 3)?;
        let timeout = match input.duration("timeout", 0)? {
            0 => input.duration("try", 0)?,
            timeout => timeout,
        };

        if limit <= 0 {
            return Err("Lock holder limit must be positive".to_owned());
        }
        let [prefix, child @ ..] = input.operands.as_slice() else {
            return Err("Key prefix and child command must be specified".to_owned());
        };
        if child.is_empty() {
            return Err("Key prefix and child command must be specified".to_owned());
        }

        let timeout = u64::try_from(timeout).map_err(|_| "Timeout must be positive".to_owned())?;
        let prefix = prefix.strip_prefix('/').unwrap_or(prefix).to_owned();
        let name = match input.value("name").filter(|n| !n.is_empty()) {
            Some(name) => name.to_owned(),
            None => format!("Consul lock for '{}' at '{prefix}'", child.join(" ")),
        };

        Ok(Self {
            limit: limit.unsigned_abs(),
            retries: u64::try_from(retries)
                .map_err(|_| "Number for 'monitor-retry' must be >= 0".to_owned())?,
            name,
            shell: input.value("shell").is_none() || input.bool("shell"),
            pass_stdin: input.bool("pass-stdin"),
            child_code: input.bool("child-exit-code"),
            verbose: input.bool("verbose"),
            timeout: Some(Duration::from_nanos(timeout)).filter(|t| !t.is_zero()),
            prefix,
            child: child.to_vec(),
        })
    }

    /// Maximum wait of the next query; `None`: timed out. The first query is always allowed.
    fn wait(&self, attempt: u64, elapsed: Duration) -> Option<Duration> {
        match self.timeout {
            Some(timeout) if attempt > 0 && elapsed >= timeout => None,
            Some(timeout) => Some(
                timeout
                    .saturating_sub(elapsed)
                    .clamp(Duration::from_millis(1), ACQUIRE_QUERY_WAIT),
            ),
            None => Some(ACQUIRE_QUERY_WAIT),
        }
    }

    fn print_verbose(&self, text: &str) {
        if self.verbose {
            print_out(&format!("{text}\n"));
        }
    }
}

fn run(input: &Input) -> Outcome {
    let options = LockOptions::read(input)?;
    let api = Api::new(input).map_err(|e| format!("Error connecting to Consul agent: {e}"))?;
    api.get("/v1/agent/self")
        .map_err(|e| format!("Error querying Consul agent: {e}"))?;
    api.block_on(async {
        match Signals::listen() {
            Ok(signals) => Box::pin(hold(&api, &options, signals)).await,
            Err(e) => fail(&format!("Cannot listen for signals: {e}")),
        }
    })
}

/// A lock or semaphore.
struct Lock<'a> {
    api: &'a Api,
    options: &'a LockOptions,
    key: String,
    session: String,
}

impl<'a> Lock<'a> {
    async fn prepare(api: &'a Api, options: &'a LockOptions) -> Result<Self, ApiError> {
        let mut session = json!({"Name": options.name, "TTL": store::TTL});
        if options.limit > 1 {
            // A contender's key is deleted with its session.
            session["Behavior"] = Value::from("delete");
        }
        let session = store::create_session(api, &session).await?;
        Ok(Self {
            api,
            options,
            key: join(&[&options.prefix, KEY]),
            session,
        })
    }

    fn single(&self) -> bool {
        self.options.limit == 1
    }

    async fn acquire(&self) -> Result<Option<()>, LockError> {
        let api = self.api;
        let options = self.options;
        match self.single() {
            true => mutex::acquire(api, &self.key, &self.session, options).await,
            false => {
                semaphore::acquire(api, &options.prefix, options.limit, &self.session, options)
                    .await
            }
        }
    }

    async fn check_held(&self, when: BlockingOptions) -> Result<(bool, u64), LockError> {
        match self.single() {
            true => mutex::check_held(self.api, &self.key, &self.session, when).await,
            false => {
                semaphore::check_held(
                    self.api,
                    &self.options.prefix,
                    self.options.limit,
                    &self.session,
                    when,
                )
                .await
            }
        }
    }

    /// Returns when the lock is lost, or its state unknown for too long.
    async fn watch(&self) {
        let mut index = 0;
        let mut retries = self.options.retries;
        loop {
            match self
                .check_held(BlockingOptions {
                    index,
                    wait: MONITOR_QUERY_WAIT,
                    consistent: true,
                })
                .await
            {
                Ok((false, _)) => return,
                Ok((true, now)) => (index, retries) = (now, self.options.retries),
                Err(e) if e.is_transient() && retries > 0 => {
                    (index, retries) = (0, retries - 1);
                    sleep(RETRY_DELAY).await;
                }
                Err(_) => return,
            }
        }
    }

    async fn release(&self) -> Result<(), LockError> {
        let api = self.api;
        let options = self.options;
        let released = async {
            match self.single() {
                true => mutex::release(api, &self.key, &self.session).await,
                false => {
                    semaphore::release(api, &options.prefix, options.limit, &self.session).await
                }
            }
        };
        let released = timeout(RELEASE_TIMEOUT, released)
            .await
            .unwrap_or(Err(LockError::Late));
        // Also releases a lock that could not be released otherwise.
        let _ = timeout(RELEASE_TIMEOUT, store::destroy_session(api, &self.session)).await;
        released
    }

    async fn clean(&self) -> Result<(), LockError> {
        let cleaned = async {
            match self.single() {
                true => mutex::clean(self.api, &self.key).await,
                false => semaphore::clean(self.api, &self.options.prefix, self.options.limit).await,
            }
        };
        timeout(RELEASE_TIMEOUT, cleaned)
            .await
            .unwrap_or(Err(LockError::Late))
    }
}

async fn hold(api: &Api, options: &LockOptions, mut signals: Signals) -> Outcome {
    match options.limit {
        1 => options.print_verbose(&format!(
            "Setting up lock at path: {}",
            join(&[&options.prefix, KEY])
        )),
        n => options.print_verbose(&format!(
            "Setting up semaphore (limit {n}) at prefix: {}",
            options.prefix
        )),
    }
    options.print_verbose("Attempting lock acquisition");

    let lock = Lock::prepare(api, options)
        .await
        .map_err(|e| format!("Lock acquisition failed: failed to create session: {e}"))?;
    let renewed = store::keep_session(api, &lock.session);
    tokio::pin!(renewed);
    let acquired = tokio::select! {
        acquired = lock.acquire() => acquired,
        _ = signals.next() => Ok(None),
        lost = &mut renewed => Err(LockError::Api("renew session", lost)),
    };
    match acquired {
        Ok(Some(())) => {}
        other => {
            // Also deletes a contender's key.
            let _ = timeout(RELEASE_TIMEOUT, store::destroy_session(api, &lock.session)).await;
            return fail(&match other {
                Err(e) => format!("Lock acquisition failed: {e}"),
                Ok(_) => "Shutdown triggered or timeout during lock acquisition".to_owned(),
            });
        }
    }

    let failed = {
        let lost = async {
            tokio::select! {
                () = lock.watch() => {}
                _ = &mut renewed => {}
            }
        };
        tokio::pin!(lost);
        run_child(options, &mut signals, &mut lost).await
    };

    lock.release()
        .await
        .map_err(|e| format!("Lock release failed: {e}"))?;
    match lock.clean().await {
        Ok(()) => options.print_verbose("Cleanup succeeded"),
        Err(LockError::InUse) => options.print_verbose("Cleanup aborted, lock in use"),
        Err(e) => return fail(&format!("Lock cleanup failed: {e}")),
    }
    if failed && options.child_code {
        Ok(ExitCode::from(2))
    } else {
        Ok(ExitCode::SUCCESS)
    }
}

/// Runs the child; returns whether it failed by itself. Kills it if the lock is lost.
async fn run_child(
    options: &LockOptions,
    signals: &mut Signals,
    lost: &mut (impl Future<Output = ()> + Unpin),
) -> bool {
    options.print_verbose("Starting handler");
    let mut command = match child::command(&options.child, options.shell) {
        Ok(command) => command,
        Err(e) => {
            eprintln!("Error executing handler: {e}");
            return true;
        }
    };

    command.env("CONSUL_LOCK_HELD", "true").kill_on_drop(true);
    if options.pass_stdin {
        options.print_verbose("Stdin passed to handler process");
        // In our process group, since others may not read from the terminal.
        command.stdin(Stdio::inherit());
    } else {
        // In its own process group, to kill its descendants, too.
        command.stdin(Stdio::null()).process_group(0);
    }

    let (mut guard, mut child) =
        match guard::Guard::start().and_then(|guard| Ok((guard, command.spawn()?))) {
            Ok(both) => both,
            Err(e) => {
                eprintln!("Error starting handler: {e}");
                return true;
            }
        };
    let target = Target::of(&child, !options.pass_stdin);

    let has_failed = tokio::select! {
        biased;
        never = guard.watch(target) => match never {},
        ended = child.wait() => {
            let failure = match ended {
                Ok(status) => child::failure(status),
                Err(e) => Some(e.to_string()),
            };
            if let Some(failure) = &failure {
                eprintln!("Error running handler: {failure}");
            }
            options.print_verbose("Child terminated, releasing lock");
            failure.is_some()
        }
        number = signals.next() => {
            options.print_verbose("Shutdown triggered, killing child");
            forward(target, number);
            end(options, &mut child, target).await;
            false
        }
        () = lost => {
            options.print_verbose("Lock lost, killing child");
            end(options, &mut child, target).await;
            false
        }
    };
    guard.dismiss().await;
    has_failed
}

fn forward(target: Option<Target>, number: rustix::process::Signal) {
    if let Some(Err(e)) = target.map(|t| t.send(number)) {
        eprintln!("Warning, could not forward signal: {e}");
    }
}

/// Sends SIGTERM, and SIGKILL after a grace period.
async fn end(options: &LockOptions, child: &mut Child, target: Option<Target>) {
    let Some(target) = target else {
        return options.print_verbose("No child process to kill");
    };
    options.print_verbose(&format!("Terminating child pid {}", target.pid()));
    if let Err(e) = target.send(rustix::process::Signal::TERM) {
        eprintln!("Failed to terminate {}: {e}", target.pid());
    }
    if timeout(KILL_GRACE_PERIOD, child.wait()).await.is_ok() {
        options.print_verbose("Child terminated");
        // Remaining processes of its group would act as if they held the lock.
        let _ = target.send(rustix::process::Signal::KILL);
        return;
    }
    options.print_verbose(&format!(
        "Child did not exit after grace period of {}s",
        KILL_GRACE_PERIOD.as_secs()
    ));
    options.print_verbose(&format!("Killing child pid {}", target.pid()));
    if let Err(e) = target.send(rustix::process::Signal::KILL) {
        eprintln!("Failed to kill {}: {e}", target.pid());
    }
    let _ = timeout(KILL_GRACE_PERIOD, child.wait()).await;
}

#[cfg(test)]
mod tests {
    use super::*;

    fn options(flags: &[(&'static str, &str)], operands: &[&str]) -> Result<LockOptions, String> {
        LockOptions::read(&Input::of(flags, operands))
    }

    #[test]
    fn flags_are_judged_in_consuls_words() {
        for (flags, operands, text) in [
            (
                &[("n", "0")][..],
                &["k", "true"][..],
                "Lock holder limit must be positive",
            ),
            (
                &[],
                &["k"],
                "Key prefix and child command must be specified",
            ),
            (
                &[("timeout", "-1s")],
                &["k", "true"],
                "Timeout must be positive",
            ),
            (
                &[("monitor-retry", "-1")],
                &["k", "true"],
                "Number for 'monitor-retry' must be >= 0",
            ),
            (
                &[("n", "x")],
                &["k", "true"],
                "invalid value \"x\" for flag -n: parse error",
            ),
            (
                &[("try", "x")],
                &["k", "true"],
                "invalid value \"x\" for flag -try: parse error",
            ),
        ] {
            assert_eq!(options(flags, operands).err().as_deref(), Some(text));
        }
        let lock = options(&[("try", "2s")], &["/a/b", "sh", "-c", "x"])
            .ok()
            .unwrap();
        assert_eq!(
            (lock.name.as_str(), lock.prefix.as_str(), lock.timeout),
            (
                "Consul lock for 'sh -c x' at 'a/b'",
                "a/b",
                Some(Duration::from_secs(2))
            )
        );
        assert!(lock.shell && !lock.child_code && lock.retries == 3);
    }

    #[test]
    fn the_first_query_ignores_the_timeout() {
        let lock = options(&[("timeout", "2s")], &["k", "true"]).ok().unwrap();
        let ms = Duration::from_millis;
        assert_eq!(lock.wait(0, ms(5000)), Some(ms(1)));
        assert_eq!(lock.wait(1, ms(500)), Some(ms(1500)));
        assert_eq!(lock.wait(1, ms(2000)), None);
        let patient = options(&[], &["k", "true"]).ok().unwrap();
        assert_eq!(
            patient.wait(9, Duration::from_secs(9999)),
            Some(ACQUIRE_QUERY_WAIT)
        );
    }

    #[test]
    fn only_server_and_network_errors_are_transient() {
        let refused = |code| {
            LockError::Api(
                "read lock",
                ApiError::Refused {
                    code,
                    body: String::new(),
                },
            )
        };
        assert!(
            refused(500).is_transient()
                && refused(503).is_transient()
                && !refused(403).is_transient()
        );
        assert!(!LockError::NoLock.is_transient());
    }
}
