//! A running node: shutdown by signals, `leave` or the end of its parent process, and the order in
//! which components stop.

use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use causeway_agent::checks::Checks;
use causeway_config::options::table as t;
use causeway_config::plan::Plan;
use causeway_gateway::Gateway;
use causeway_gossip::Gossip;
use causeway_http::call::backend::Action;
use causeway_proto::member::Member;
use causeway_server::server::Server;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::mpsc;

use super::agent::Agent;
use super::reload::Reloader;
use super::server::temporary_data_dir;
use super::shared::Shared;
use super::systemd;
use crate::datadir::DataDir;

/// If set, the process ends when its standard input closes: for children that must not outlive
/// their parent.
pub const END_WITH_STDIN: &str = "CAUSEWAY_END_WITH_STDIN";

/// Timeout for stopping all components; a leaving server also waits until the others have removed
/// it.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(9);

/// The running components.
///
/// [`Node::run_until_shutdown`] stops them in order. The gateway and the server drain before the
/// shared token ends the other tasks, and the registry is flushed after that. These steps have
/// deadlines, so a component that hangs does not hold up the shutdown.
pub(super) struct Node {
    pub(super) shared: Arc<Shared>,
    pub(super) gossip: Gossip,
    pub(super) server: Option<Server>,
    pub(super) gateway: Option<Arc<Gateway>>,
    pub(super) agent: Arc<Agent>,
    pub(super) checks: Checks,
    pub(super) reloader: Arc<Reloader>,
    pub(super) ends: mpsc::Receiver<ShutdownReason>,
    pub(super) data_dir: DataDir,
}

/// Reason for a shutdown.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ShutdownReason {
    /// Stop without leaving: the node remains a member, which others will see as failed.
    Stop,
    /// Leave gracefully.
    Leave,
    /// Leave gracefully, as a gateway, if other gateways remain.
    LeaveToOthers,
    /// The node has already left.
    Left,
    /// The server failed; the supervisor should restart the process.
    Broken,
}

/// Decides how a signal ends the node. `leaves`: whether it shall leave; `is_set`: whether that is
/// configured, not the default. `others`: whether other gateways of its datacenter are alive;
/// `None`: it is no gateway.
///
/// By default the only gateway does not leave, like servers: most likely it restarts, and meanwhile
/// its datacenter is unreachable, not gone.
fn shutdown_reason_for_signal(leaves: bool, is_set: bool, others: Option<bool>) -> ShutdownReason {
    match (leaves, others) {
        (false, _) => ShutdownReason::Stop,
        (true, Some(false)) if !is_set => ShutdownReason::Stop,
        (true, Some(true)) if !is_set => ShutdownReason::LeaveToOthers,
        (true, _) => ShutdownReason::Leave,
    }
}

/// Whether other gateways of this datacenter are alive; `None`: this node is no gateway.
fn has_other_gateways(plan: &Plan, gossip: &Gossip) -> Option<bool> {
    let members = gossip.members().borrow().clone();
    let is_other = |member: &Member| {
        member.name != plan.node_name && member.is_alive() && member.gateway_addr().is_some()
    };
    plan.gateway.as_ref().map(|_| members.iter().any(is_other))
}

/// Handler for `leave`: leaves the datacenter before it ends the agent, so that the caller finds
/// this node among the members that left.
pub(super) fn leave_action(ended: mpsc::Sender<ShutdownReason>, gossip: Gossip) -> Action {
    Arc::new(move || {
        let ended = ended.clone();
        let gossip = gossip.clone();
        Box::pin(async move {
            gossip.leave().await;
            ended
                .try_send(ShutdownReason::Left)
                .map_err(|_| "the agent is already shutting down".to_owned())
        })
    })
}

impl Node {
    /// Runs until a signal, `leave` or (for children of `causeway dev` and tests) the end of
    /// standard input.
    pub(super) async fn run_until_shutdown(mut self, mut signals: Signals) -> ExitCode {
        let end = self.wait_for_shutdown(&mut signals).await;
        let how = match end {
            ShutdownReason::Stop => "without leaving the datacenter",
            ShutdownReason::Leave => "leaving the datacenter",
            ShutdownReason::LeaveToOthers => "leaving the datacenter if other gateways remain",
            ShutdownReason::Left => "after leaving the datacenter",
            ShutdownReason::Broken => "after a failure",
        };
        tracing::info!(end = how, "ending");
        systemd::notify(systemd::STOPPING);

        // Before it leaves the gossip pool: from then on the other gateways take no packets from
        // this one.
        if matches!(
            end,
            ShutdownReason::Stop | ShutdownReason::Leave | ShutdownReason::LeaveToOthers
        ) {
            self.wait_for_load_balancer(&mut signals).await;
        }
        if matches!(end, ShutdownReason::Leave | ShutdownReason::LeaveToOthers) {
            self.gossip.leave().await;
        }

        // Checked again: if all gateways stop together, none may leave.
        let leave = match end {
            ShutdownReason::Leave | ShutdownReason::Left => true,
            ShutdownReason::LeaveToOthers => {
                has_other_gateways(&self.shared.plan, &self.gossip) == Some(true)
            }
            ShutdownReason::Stop | ShutdownReason::Broken => false,
        };
        let gateway = self.gateway.take();
        let server = self.server.take();
        let drain_time = self
            .shared
            .plan
            .settings
            .duration(&t::PERF_LEAVE_DRAIN_TIME);
        let drain = async {
            if let Some(gateway) = gateway {
                if leave {
                    gateway.leave().await
                } else {
                    gateway.stop().await
                }
            }
            if let Some(server) = server {
                if leave {
                    server.leave().await;
                    server.drained(drain_time).await;
                }
                server.stop().await;
            }
        };
        let _ = tokio::time::timeout(DRAIN_TIMEOUT + drain_time, drain).await;

        self.shared.stop.cancel();
        self.shared.tasks.close();
        let _ = tokio::time::timeout(Duration::from_secs(1), self.shared.tasks.wait()).await;
        let _ = tokio::time::timeout(Duration::from_secs(1), async {
            if let Some(watches) = self.reloader.watches.get() {
                watches.stop().await;
            }
            self.agent.tunnel.save().await;
            self.checks.stopped().await;
            self.agent.views.stopped().await;
            match leave {
                true => self.agent.registry.flush().await,
                false => self.agent.registry.flush_for_restart().await,
            }
        })
        .await;

        if let Some(path) = self.shared.plan.settings.optional_string(&t::PID_FILE) {
            let _ = std::fs::remove_file(path);
        }
        if self.shared.plan.data_dir.is_none() && self.shared.plan.server {
            let _ = std::fs::remove_dir_all(temporary_data_dir(&self.data_dir.node_id));
        }
        tracing::info!("ended");
        if end == ShutdownReason::Broken {
            ExitCode::FAILURE
        } else {
            ExitCode::SUCCESS
        }
    }

    /// Gives a load balancer time to take this gateway out, unless the node is told to end once
    /// more.
    async fn wait_for_load_balancer(&mut self, signals: &mut Signals) {
        let time = self.shared.plan.settings.duration(&t::GATEWAY_DRAIN_TIME);
        if !time.is_zero()
            && self
                .gateway
                .as_ref()
                .is_some_and(|gateway| gateway.fail_health_checks())
        {
            tracing::info!(
                ?time,
                "closed the TCP port; forwarding for the other gateways until a load balancer has \
                 noticed"
            );
            let _ = tokio::time::timeout(time, self.wait_for_shutdown(signals)).await;
        }
    }

    async fn wait_for_shutdown(
        &mut self,
        Signals { int, term, hup }: &mut Signals,
    ) -> ShutdownReason {
        let orphaned = orphaned();
        tokio::pin!(orphaned);

        let plan = &self.shared.plan;
        let gossip = &self.gossip;
        let by_signal = |leaves, key| {
            shutdown_reason_for_signal(
                leaves,
                plan.settings.optional_bool(key).is_some(),
                has_other_gateways(plan, gossip),
            )
        };

        let server = self.server.as_ref();
        let broken = async {
            match server {
                Some(server) => server.broken().await,
                None => std::future::pending().await,
            }
        };
        tokio::pin!(broken);

        loop {
            tokio::select! {
                () = next(int) => {
                    // The systemd unit restarts a node with this signal and this setting.
                    if plan.settings.optional_bool(&t::SKIP_LEAVE_ON_INTERRUPT) == Some(true) {
                        gossip.announce_restart().await;
                    }
                    return by_signal(plan.leave_on_interrupt, &t::SKIP_LEAVE_ON_INTERRUPT);
                }
                () = next(term) => return by_signal(plan.leave_on_terminate, &t::LEAVE_ON_TERMINATE),
                Some(end) = self.ends.recv() => return end,
                () = &mut orphaned => return ShutdownReason::Stop,
                fault = &mut broken => {
                    tracing::error!(error = %fault, advice = fault.advice(), "this server cannot go on and ends");
                    return ShutdownReason::Broken;
                }
                () = next(hup) => {
                    if let Err(error) = self.reloader.reload().await {
                        tracing::error!(%error, "cannot reload the configuration; keeping the current one");
                    }
                }
            }
        }
    }
}

/// The signals that a node handles; `None`: the handler could not be installed.
pub(super) struct Signals {
    int: Option<Signal>,
    term: Option<Signal>,
    hup: Option<Signal>,
}

impl Signals {
    pub(super) fn listen() -> Self {
        let [int, term, hup] = [
            SignalKind::interrupt(),
            SignalKind::terminate(),
            SignalKind::hangup(),
        ]
        .map(|kind| signal(kind).ok());
        Self { int, term, hup }
    }
}

async fn next(signal: &mut Option<Signal>) {
    match signal {
        Some(signal) => {
            signal.recv().await;
        }
        None => std::future::pending().await,
    }
}

/// Completes when the parent process that set [`END_WITH_STDIN`] ends; otherwise never.
async fn orphaned() {
    if std::env::var_os(END_WITH_STDIN).is_none() {
        return std::future::pending().await;
    }
    let (sender, ended) = tokio::sync::oneshot::channel::<()>();
    // A separate thread, since reads of standard input cannot be cancelled; it ends with the
    // process.
    let waiting = std::thread::Builder::new()
        .name("parent".into())
        .spawn(move || {
            let _sender = sender;
            let _ = std::io::copy(&mut std::io::stdin(), &mut std::io::sink());
        });
    if waiting.is_err() {
        return std::future::pending().await;
    }
    let _ = ended.await;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_only_gateway_of_a_datacenter_leaves_by_a_signal_where_the_settings_say_so_alone() {
        let ends = |is_set| {
            [None, Some(true), Some(false)]
                .map(|others| shutdown_reason_for_signal(true, is_set, others))
        };
        assert_eq!(
            ends(false),
            [
                ShutdownReason::Leave,
                ShutdownReason::LeaveToOthers,
                ShutdownReason::Stop
            ]
        );
        assert_eq!(ends(true), [ShutdownReason::Leave; 3]);
        assert_eq!(
            shutdown_reason_for_signal(false, false, Some(true)),
            ShutdownReason::Stop
        );
    }
}
