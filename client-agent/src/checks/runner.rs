//! Runs checks when they are due, and reports the results to the registry.
#![allow(
    clippy::disallowed_methods,
    reason = "the one file of this feature that touches tasks, clock, disk and randomness"
)]

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use causeway_certs::in_force;
use causeway_certs::material::system_bundles;
use causeway_proto::catalog::NodeServicesRequest;
use causeway_proto::catalog::catalog_client::CatalogClient;
use causeway_proto::channel::Channel;
use causeway_proto::health::NodeChecksRequest;
use causeway_proto::health::health_client::HealthClient;
use causeway_proto::jobs::{self, Job};
use causeway_proto::meta::{Consistency, Meta};
use rand::rngs::StdRng;
use tokio::sync::{Semaphore, mpsc, oneshot};
use tokio::task::{AbortHandle, Id, JoinHandle, JoinSet};
use tokio::time::{Instant, sleep_until, timeout};
use tokio_util::sync::CancellationToken;

use super::schedule::{CheckUpdate, Run, Schedule};
use super::tls::Tls;
use super::{Outcome, alias, docker, grpc, h2ping, http, os_service, reap, script, tcp, udp};
use crate::registry::state::{bounded, output_limit};
use crate::registry::{CheckDefinition, CheckKind, Registry, RunRequest, Status};

/// Default timeout of scripts.
const DEFAULT_SCRIPT_TIMEOUT: Duration = Duration::from_secs(30);
/// Default timeout of other checks.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(10);

/// Settings of the checks.
#[derive(Debug, Clone)]
pub struct Settings {
    /// Name of this node, for aliases.
    pub node: String,
    /// Channel for aliases of other nodes; `None`: they stay critical.
    pub channel: Option<Channel>,
    /// PEM files of CAs that HTTPS and gRPC checks trust in addition to the system's.
    pub ca_files: Vec<PathBuf>,
    /// Client certificate for checks over TLS (`enable_agent_tls_for_checks`); `None`: none.
    pub agent_tls: Option<AgentTls>,
    /// Upper limit on the output to keep, in bytes, whatever a definition says; 0: 4096.
    pub output_max_size: usize,
    /// Path of Docker's socket.
    pub docker: PathBuf,
    /// Maximum number of checks that run concurrently; others wait.
    pub at_once: usize,
    /// Interval of the search for critical services to deregister.
    pub reap_every: Duration,
    /// Minimum time before a critical service is deregistered.
    pub reap_minimum: Duration,
}

impl Settings {
    /// Consul's defaults for this node.
    pub fn new(node: &str) -> Self {
        Self {
            node: node.to_owned(),
            channel: None,
            ca_files: Vec::new(),
            agent_tls: None,
            output_max_size: 0,
            docker: PathBuf::from("/var/run/docker.sock"),
            at_once: 128,
            reap_every: reap::REAP_INTERVAL,
            reap_minimum: reap::MIN_CRITICAL_TIME,
        }
    }
}

/// The agent's own certificate, for checks.
#[derive(Debug, Clone)]
pub struct AgentTls {
    /// PEM file of the certificate.
    pub cert: PathBuf,
    /// PEM file of its key.
    pub key: PathBuf,
    /// Default name to verify in the server's certificate; empty: the host in the check.
    pub server_name: String,
}

/// The checks cannot be started.
#[derive(Debug, thiserror::Error)]
#[error("cannot set up TLS for checks: {0}")]
pub struct StartError(String);

/// The runner of this agent's checks.
#[derive(Debug)]
pub struct Checks {
    task: JoinHandle<()>,
    tls: TlsInUse,
}

/// The TLS configuration of all checks. Changes apply to later runs.
#[derive(Clone)]
pub struct TlsInUse(Arc<ArcSwap<Tls>>);

impl std::fmt::Debug for TlsInUse {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("TlsInUse")
    }
}

/// A valid TLS configuration that is not applied yet.
pub struct StagedTls(Tls);

impl TlsInUse {
    /// Reads the CAs' files and, if given, the agent's certificate, without applying them.
    pub fn read(ca_files: &[PathBuf], own: Option<&AgentTls>) -> Result<StagedTls, StartError> {
        let authorities = authorities(ca_files);
        let tls = match own {
            None => Tls::new(&authorities),
            Some(own) => {
                let read = |path: &PathBuf| {
                    in_force::read_pem(path)
                        .map(String::into_bytes)
                        .map_err(|e| StartError(format!("{} cannot be read: {e}", path.display())))
                };
                let cert = read(&own.cert)?;
                let key = read(&own.key)?;
                Tls::with_client_certificate(
                    &authorities,
                    Some((&cert, &key)),
                    own.server_name.clone(),
                )
            }
        };
        tls.map(StagedTls).map_err(|e| StartError(e.to_string()))
    }

    /// Applies a configuration.
    pub fn set(&self, staged: StagedTls) {
        self.0.store(Arc::new(staged.0));
    }
}

impl Checks {
    /// Starts the runner, which ends with `stop` and kills its scripts. Reads the CAs' files first.
    pub fn start(
        registry: Registry,
        settings: Settings,
        stop: CancellationToken,
    ) -> Result<Self, StartError> {
        let StagedTls(tls) = TlsInUse::read(&settings.ca_files, settings.agent_tls.as_ref())?;
        let tls = TlsInUse(Arc::new(ArcSwap::from_pointee(tls)));
        let runner = Runner {
            slots: Arc::new(Semaphore::new(settings.at_once.max(1))),
            context: Arc::new(Context {
                tls: tls.clone(),
                channel: settings.channel.clone(),
                docker: settings.docker.clone(),
                output_max_size: settings.output_max_size,
            }),
            registry,
            settings,
            schedule: Schedule::default(),
            running: JoinSet::new(),
            job: jobs::job(
                "checks",
                "runs this agent's checks; queue: those under way, each once at a time",
                0,
            ),
            runs: HashMap::new(),
            waiting: HashMap::new(),
            aliases: Vec::new(),
            rng: rand::make_rng(),
        };
        Ok(Self {
            task: tokio::spawn(runner.run(stop)),
            tls,
        })
    }

    /// The TLS configuration, for changes.
    pub fn tls(&self) -> TlsInUse {
        self.tls.clone()
    }

    /// Waits until the runner has stopped and every script has ended.
    pub async fn stopped(self) {
        let _ = self.task.await;
    }
}

/// The system's CAs and those in these files, as PEM.
pub(crate) fn authorities(files: &[PathBuf]) -> Vec<Vec<u8>> {
    let system = system_bundles().map(|path| (std::fs::read(&path), path));
    let own = files.iter().map(|path| {
        (
            in_force::read_pem(path).map(String::into_bytes),
            path.clone(),
        )
    });
    let read = system.chain(own).filter_map(|(text, path)| {
        if let Err(error) = &text {
            tracing::warn!(file = %path.display(), %error, "cannot read the CA certificates for checks; TLS checks of servers that they signed will fail");
        }
        text.ok()
    });
    read.collect()
}

struct Context {
    tls: TlsInUse,
    channel: Option<Channel>,
    docker: PathBuf,
    output_max_size: usize,
}

struct Runner {
    registry: Registry,
    settings: Settings,
    slots: Arc<Semaphore>,
    context: Arc<Context>,
    schedule: Schedule,
    running: JoinSet<Outcome>,
    job: Job,
    runs: HashMap<Id, (Run, AbortHandle)>,
    /// Who waits for the next result of a check, by its ID.
    waiting: HashMap<String, Vec<oneshot::Sender<(Status, String)>>>,
    /// Aliases of this node's services: check ID and service ID.
    aliases: Vec<(String, String)>,
    rng: StdRng,
}

impl Runner {
    async fn run(mut self, stop: CancellationToken) {
        let _turn = self.job.begin();
        let mut changed = self.registry.changed();
        let mut requests = self.registry.run_requests();
        let mut definitions = None;
        let mut reap_at = Instant::now() + self.settings.reap_every;

        loop {
            changed.borrow_and_update();
            let local = self.registry.snapshot();
            if definitions.is_none() {
                self.schedule
                    .start(&local, Instant::now().into_std(), &mut self.rng);
            }
            if definitions != Some(local.definitions) {
                definitions = Some(local.definitions);
                self.define(&local);
            }

            for (id, service) in &self.aliases {
                let outcome = alias::local(&local, id, service, &self.settings.node);
                self.report(id, &outcome);
            }
            drop(local);
            self.start_due();

            let wake = self
                .schedule
                .next_wakeup()
                .map_or(reap_at, |at| Instant::from_std(at).min(reap_at));
            tokio::select! {
                () = stop.cancelled() => break,
                change = changed.changed() => {
                    if change.is_err() {
                        break;
                    }
                }
                Some(done) = self.running.join_next_with_id() => self.finish(done),
                Some(request) = next(&mut requests) => self.run_now(request),
                () = sleep_until(wake) => {
                    if Instant::now() >= reap_at {
                        reap_at = Instant::now() + self.settings.reap_every;
                        self.reap().await;
                    }
                }
            }
        }
        // Dropping the future of a script kills its process group.
        self.running.shutdown().await;
    }

    fn define(&mut self, local: &crate::registry::Local) {
        let now = Instant::now().into_std();
        let stopped = self.schedule.update(local, now, &mut self.rng);
        if !stopped.is_empty() {
            for (run, handle) in self.runs.values() {
                if stopped.contains(run) {
                    handle.abort();
                }
            }
        }

        // Callers that wait for a redefined check get the result of its new definition.
        for run in &stopped {
            if self.waiting.contains_key(&run.id) && !self.schedule.run_now(&run.id, now) {
                self.waiting.remove(&run.id);
            }
        }

        let here = |node: &str| node.is_empty() || node == self.settings.node;
        self.aliases = local
            .checks
            .iter()
            .filter_map(|(id, check)| match &check.definition.kind {
                CheckKind::Alias { node, service } if here(node) => {
                    Some((id.clone(), service.clone()))
                }
                _ => None,
            })
            .collect();
    }

    /// Drops the request if the check is not run here.
    fn run_now(&mut self, RunRequest { id, done }: RunRequest) {
        // It may have been registered just now.
        self.define(&self.registry.snapshot());
        if self.schedule.run_now(&id, Instant::now().into_std()) {
            let waiting = self.waiting.entry(id).or_default();
            // A check may run for longer than callers wait.
            waiting.retain(|done| !done.is_closed());
            waiting.push(done);
        }
    }

    fn start_due(&mut self) {
        let now = Instant::now().into_std();
        while let Some((run, definition)) = self.schedule.pop_due(now) {
            if matches!(definition.kind, CheckKind::Ttl) {
                let at = self.registry.expire_ttl(&run.id, now);
                // Any later update extends the deadline to at least one TTL from now.
                self.schedule.again(
                    run,
                    at.unwrap_or(now + definition.ttl.max(Duration::from_millis(1))),
                );
                continue;
            }
            let token = self
                .registry
                .peek()
                .checks
                .get(run.id.as_str())
                .map(|check| check.token.clone())
                .unwrap_or_default();
            let slots = self.slots.clone();
            let context = self.context.clone();
            let handle = self.running.spawn(async move {
                // The semaphore is never closed.
                let _slot = slots.acquire_owned().await.ok();
                run_once(&definition, token.get(), &context).await
            });
            self.runs.insert(handle.id(), (run, handle));
            self.job.set_queue_len(self.runs.len() as u64);
        }
    }

    fn finish(&mut self, done: Result<(Id, Outcome), tokio::task::JoinError>) {
        let (id, outcome) = match done {
            Ok(done) => done,
            Err(error) if error.is_cancelled() => (error.id(), Outcome::critical("stopped")),
            Err(error) => (
                error.id(),
                Outcome::critical("the check failed inside the agent; see the agent's log"),
            ),
        };
        let Some((run, _)) = self.runs.remove(&id) else {
            return;
        };
        self.job.record_success(Instant::now().into_std());
        self.job.set_queue_len(self.runs.len() as u64);

        let check_id = run.id.clone();
        let is_awaited = self.waiting.contains_key(&check_id);
        let result = (
            outcome.status,
            if is_awaited {
                outcome.output.clone()
            } else {
                String::new()
            },
        );
        match self
            .schedule
            .finished(run, outcome, Instant::now().into_std())
        {
            // A failure that counts only as a warning must not return an instance to DNS.
            CheckUpdate::Tell(outcome)
                if outcome.status != result.0 && self.is_critical(&check_id) => {}
            CheckUpdate::Tell(outcome) => self.report(&check_id, &outcome),
            CheckUpdate::Wait => {}
            // A run of the new definition follows.
            CheckUpdate::Stale => return,
        }

        for done in self.waiting.remove(&check_id).unwrap_or_default() {
            // Fails only if the caller is gone.
            let _ = done.send(result.clone());
        }
    }

    fn is_critical(&self, id: &str) -> bool {
        let local = self.registry.peek();
        local
            .checks
            .get(id)
            .is_some_and(|it| it.status == Status::Critical)
    }

    fn report(&self, id: &str, outcome: &Outcome) {
        // Fails only if the check was removed just now.
        let _ = self
            .registry
            .set_status(id, outcome.status, &outcome.output);
    }

    async fn reap(&self) {
        let due = reap::due(
            &self.registry.peek(),
            self.settings.reap_minimum,
            Instant::now().into_std(),
        );
        for (service, check) in due {
            tracing::warn!(
                service,
                check,
                "deregistered a service that was critical for longer than \
                 deregister_critical_service_after"
            );
            if let Err(error) = self.registry.remove_service(&service).await {
                tracing::error!(service, %error, "cannot deregister a critical service");
            }
        }
    }
}

async fn next(requests: &mut Option<mpsc::Receiver<RunRequest>>) -> Option<RunRequest> {
    requests.as_mut()?.recv().await
}

async fn run_once(definition: &CheckDefinition, token: Option<&str>, context: &Context) -> Outcome {
    let limit = output_limit(definition, context.output_max_size);
    let default = if matches!(
        definition.kind,
        CheckKind::Script(_) | CheckKind::Docker { .. }
    ) {
        DEFAULT_SCRIPT_TIMEOUT
    } else {
        DEFAULT_TIMEOUT
    };
    let within = if definition.timeout.is_zero() {
        default
    } else {
        definition.timeout
    };
    let in_use = context.tls.0.load_full();
    let (run, late): (_, String) = match &definition.kind {
        // Scripts handle their own timeout, since they have to kill processes and keep the output.
        CheckKind::Script(script) => return script::run(script, limit, within).await,
        CheckKind::OsService { unit } => {
            return os_service::run(os_service::SYSTEMCTL, unit, within).await;
        }
        // Most services do not answer an empty datagram.
        CheckKind::Udp { address } => {
            return timeout(within, udp::run(address))
                .await
                .unwrap_or_else(|_| udp::silent(address));
        }
        CheckKind::Tcp { address, tls } => (
            timeout(within, tcp::run(address, tls, &in_use)).await,
            tcp::dial_timeout(address),
        ),
        CheckKind::H2Ping { address, tls } => {
            let with = tls.enabled.then_some((&*in_use, tls.skip_verify));
            let run = h2ping::run(address, with, &tls.server_name);
            (
                timeout(within, run).await,
                format!("HTTP2 ping failed: dial tcp {address}: i/o timeout"),
            )
        }
        CheckKind::Docker {
            container,
            shell,
            script,
        } => {
            let run = docker::run(&context.docker, container, shell, script, limit);
            (
                timeout(within, run).await,
                format!(
                    "Timed out ({}) running check",
                    causeway_util::duration::format(within)
                ),
            )
        }
        CheckKind::Http(check) => return http::run(check, limit, &in_use, within).await,
        CheckKind::Grpc { address, tls } => {
            let run = grpc::run(address, tls, &in_use);
            (
                timeout(within, run).await,
                format!("gRPC check {address}: context deadline exceeded"),
            )
        }
        CheckKind::Alias { node, service } => (
            timeout(within, remote_alias(node, service, token, context)).await,
            format!("no answer about node {node} in time"),
        ),
        // Never scheduled.
        CheckKind::Ttl | CheckKind::Maintenance => {
            return Outcome::critical("checks of this type are not run");
        }
    };

    let outcome = run.unwrap_or_else(|_| Outcome::critical(late));
    // Docker checks limit their output themselves. The output of an alias contains that of
    // other checks.
    Outcome {
        output: if matches!(definition.kind, CheckKind::Docker { .. }) {
            outcome.output
        } else {
            bounded(&outcome.output, limit)
        },
        ..outcome
    }
}

async fn remote_alias(
    node: &str,
    service: &str,
    token: Option<&str>,
    context: &Context,
) -> Outcome {
    let Some(channel) = &context.channel else {
        return Outcome::critical("this agent has no way to ask for checks of other nodes");
    };
    let ask = |token: Option<&str>| {
        let meta = Meta {
            consistency: Consistency::Stale,
            token: token.map(str::to_owned),
            ..Meta::default()
        };
        async move { mirror(node, service, channel, &meta).await }
    };
    let mut found = ask(token).await;
    // A service's token often reads less than the default token.
    if token.is_some() && !matches!(found, Ok(Some(_))) {
        found = ask(None).await;
    }
    match found {
        Ok(Some(outcome)) => outcome,
        Ok(None) if service.is_empty() => Outcome::new(
            Status::Warning,
            format!("the check's token may not read node {node}"),
        ),
        Ok(None) => Outcome::critical(format!(
            "Service {service} could not be found on node {node}"
        )),
        Err(status) => Outcome::critical(format!(
            "cannot ask for the checks of node {node}: {}",
            status.message()
        )),
    }
}

/// The health of another node or of its service; `None`: this token does not see it.
async fn mirror(
    node: &str,
    service: &str,
    channel: &Channel,
    meta: &Meta,
) -> Result<Option<Outcome>, tonic::Status> {
    let request = meta.request(NodeChecksRequest {
        node: node.to_owned(),
    });
    let reply = HealthClient::new(channel.clone())
        .node_checks(request)
        .await?;
    let is_filtered = causeway_proto::meta::ResponseMeta::from_response(&reply).filtered;
    let checks = reply.into_inner().checks;
    let is_seen = match service {
        "" => !(is_filtered && checks.is_empty()),
        // A service without checks of its own may exist all the same.
        _ => {
            checks.iter().any(|c| c.service_id == service)
                || is_registered(node, service, channel, meta).await?
        }
    };
    Ok(is_seen.then(|| alias::worst(checks.iter(), service)))
}

/// Whether the catalog has a service of this ID on another node.
async fn is_registered(
    node: &str,
    service: &str,
    channel: &Channel,
    meta: &Meta,
) -> Result<bool, tonic::Status> {
    let request = meta.request(NodeServicesRequest {
        node: node.to_owned(),
    });
    let reply = CatalogClient::new(channel.clone())
        .node_services(request)
        .await?;
    Ok(reply
        .into_inner()
        .services
        .iter()
        .any(|registered| registered.id == service))
}

#[cfg(test)]
mod tests;
