//! Computes the findings of this datacenter, which `health`, `doctor`, the web interface and the
//! metric `causeway_findings` present.
//!
//! Any server can report, so a datacenter without a leader still does. That server asks its
//! gateways about the links, and every server about itself. The leader adds what concerns the whole
//! datacenter. A report calls no other datacenter, except the standbys, those that a role or a
//! failover rule names, and those of which an agent has old views.
#![allow(
    clippy::disallowed_methods,
    reason = "reads the clock, and remembers in a file that DNS was published"
)]

mod dates;
mod exports;
mod hashes;
mod links;
mod lookups;
mod members;
mod policies;
mod readiness;
mod replicas;
mod services;

use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant, SystemTime};

use causeway_proto::access::{Authorizer, DefaultPolicy, Ruleset};
use causeway_proto::channel::{Channel, MAX_MESSAGE_BYTES};
use causeway_proto::findings::Kind;
use causeway_proto::meta::Meta;
use causeway_proto::rejection::Reason;
use causeway_proto::verdict::verdicts_client::VerdictsClient;
use causeway_proto::verdict::verdicts_server::Verdicts;
use causeway_proto::verdict::{
    Finding, HashReply, HashRequest, ReadinessReply, ReadinessRequest, ReportReply, ReportRequest,
    Severity,
};
use causeway_util::clock::unix_ms;
use causeway_util::{duration, shell};
use futures::future::{BoxFuture, join_all};
use parking_lot::Mutex;
use tokio::time::timeout;
use tonic::{Request, Response, Status};

use self::dates::FirstSeen;
use self::hashes::Comparison;
use self::lookups::Lookups;
use crate::access::acl::Credential;
use crate::consensus::{Consensus, Leadership};
use crate::leader::agreement::Agreement;
use crate::leader::autopilot::monitor::Pilot;
use crate::leader::peers::admission::{Obstacle, Outsider};
use crate::primary::Primary;
use crate::replicate::keys::ReplicatedPrefixes;
use crate::store::State;

/// Time for one question to a gateway, to the primary or to another datacenter.
const QUESTION_TIMEOUT: Duration = Duration::from_secs(3);
/// Time for another server's part, which includes such questions.
const PART_TIMEOUT: Duration = Duration::from_secs(7);
/// Interval at which the work that does not wait for a question is considered.
const UPKEEP_INTERVAL: Duration = Duration::from_secs(30);

/// A smaller difference between two clocks is not reported, because delays on a saturated link can
/// look like one.
const MAX_CLOCK_SKEW_MS: u64 = 60_000;

type LaterFindings = BoxFuture<'static, Vec<Finding>>;
type LaterReport = BoxFuture<'static, ReportReply>;

/// The process in which the server runs.
pub struct Process {
    pub findings: Box<dyn Fn() -> LaterFindings + Send + Sync>,
    /// Adds to the leader's report what the agent's resolver knows of failovers.
    pub failovers: Box<dyn Fn(ReportReply, ReportRequest) -> LaterReport + Send + Sync>,
    /// Whether it is a gateway with the key of the CA.
    pub has_ca_key: bool,
    /// Its `bootstrap_expect` as of the last reload.
    pub expected_servers: Arc<AtomicUsize>,
}

fn skewed_clock(name: &str, own: &str, skew_ms: u64) -> Option<Finding> {
    if skew_ms <= MAX_CLOCK_SKEW_MS {
        return None;
    }
    let summary = format!("the clocks of {name} and {own} differ");
    let skew = duration::format(Duration::from_secs(skew_ms / 1000));
    let finding = Finding::new(Kind::Clock, Severity::Warning, name, summary)
        .because(format!("by {skew}"))
        .costs(
            "Tokens, drains and certificates begin and end at the wrong time",
            "Synchronise the clocks with NTP",
        );
    Some(finding)
}

fn now_ms() -> u64 {
    unix_ms(SystemTime::now())
}

/// Another server of the datacenter.
struct Peer {
    name: String,
    channel: Channel,
}

fn peers(consensus: &Consensus) -> Vec<Peer> {
    let membership = consensus.membership();
    let others = membership.nodes().filter(|(id, _)| **id != consensus.id());
    others
        .map(|(id, peer)| Peer {
            name: peer.node.clone(),
            channel: consensus
                .network()
                .channel(*id, Some(peer))
                .unwrap_or_else(|| {
                    Channel::closed(Reason::Unreachable.status("its address is not known"))
                }),
        })
        .collect()
}

/// The service `Verdicts`.
pub struct Inspector {
    node: String,
    consensus: Arc<Consensus>,
    pilot: Arc<Pilot>,
    primary: Arc<Primary>,
    prefixes: ReplicatedPrefixes,
    agreement: Arc<Agreement>,
    lookups: Lookups,
    comparison: Comparison,
    process: OnceLock<Process>,
    /// The names of the other datacenters, as a gateway last reported them.
    other_datacenters: Mutex<Vec<String>>,
    seen_in_upkeep: FirstSeen,
    seen_in_part: FirstSeen,
    seen_in_report: FirstSeen,
}

impl Inspector {
    pub(crate) fn new(
        node: &str,
        data_dir: &Path,
        consensus: Arc<Consensus>,
        pilot: Arc<Pilot>,
        primary: Arc<Primary>,
        prefixes: ReplicatedPrefixes,
        agreement: Arc<Agreement>,
    ) -> Self {
        Self {
            node: node.to_owned(),
            consensus,
            pilot,
            primary,
            prefixes,
            agreement,
            lookups: Lookups::new(node, data_dir),
            comparison: Comparison::default(),
            process: OnceLock::new(),
            other_datacenters: Mutex::default(),
            seen_in_upkeep: FirstSeen::default(),
            seen_in_part: FirstSeen::default(),
            seen_in_report: FirstSeen::default(),
        }
    }

    /// Includes the findings on this process from now on. Until it is dropped, it also compares the
    /// servers' states, notes whether DNS is published, and dates new findings.
    pub fn run(&self, process: Process) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            self.process.get_or_init(|| process);
            let parts = &self.primary.parts;
            let mut dated_at = Instant::now();
            loop {
                let is_asked = timeout(UPKEEP_INTERVAL, self.comparison.asked.notified())
                    .await
                    .is_ok();
                if dated_at.elapsed() >= UPKEEP_INTERVAL {
                    dated_at = Instant::now();
                    Box::pin(self.date_findings()).await;
                }
                self.note_loss().await;
                self.comparison
                    .run_if_due(&self.node, &self.consensus, &parts.store, is_asked)
                    .await;
            }
        })
    }

    /// Notes when the findings began that this server sees by itself. Otherwise the first question
    /// would date them.
    async fn date_findings(&self) {
        let parts = &self.primary.parts;
        let mut all = self.own_findings().await;
        let (of_links, _) = links::findings(&self.primary, &self.other_datacenters).await;
        all.extend(of_links);
        let members = parts.gateways.members.borrow().clone();
        all.extend(members::reports(&members, |_| true));
        all.extend(members::dead_gateways(&members));
        all.extend(members::old_releases(&members, &parts.datacenter));
        all.extend(drains(&parts.store.state(), &parts.datacenter));
        if self.consensus.live_leader().is_none() {
            all.push(Finding::no_leader(&parts.datacenter));
        }
        self.seen_in_upkeep.date(&mut all, None, now_ms());
    }

    /// Stores that this datacenter started empty, since the evidence does not outlast a promotion.
    async fn note_loss(&self) {
        let state = self.primary.parts.store.state();
        // A datacenter that joins under an old name first has to learn of its readmission.
        let is_linked = self
            .primary
            .config_source()
            .is_some_and(|source| source.known);
        let age = state
            .founded_ms()
            .map(|at| Duration::from_millis(now_ms().saturating_sub(at)));
        if is_linked
            && age > Some(2 * UPKEEP_INTERVAL)
            && !state.is_loss_noted()
            && self.primary.started_empty()
        {
            // Only the leader succeeds, and it tries again.
            let _ = timeout(
                QUESTION_TIMEOUT,
                Box::pin(self.consensus.propose(&state.note_loss())),
            )
            .await;
        }
    }

    /// The findings of this datacenter, with the worst first.
    pub fn whole(&self, request: ReportRequest) -> BoxFuture<'_, Result<ReportReply, Status>> {
        Box::pin(async move {
            let parts = &self.primary.parts;
            let ask = |peer: Peer| async move {
                let mut client =
                    VerdictsClient::new(peer.channel).max_decoding_message_size(MAX_MESSAGE_BYTES);
                let answer = timeout(PART_TIMEOUT, client.inspect(request)).await;
                (
                    peer.name,
                    answer.unwrap_or_else(|_| Err(Reason::Deadline.status("no answer in time"))),
                )
            };
            let others = join_all(peers(&self.consensus).into_iter().map(ask));
            let (mut report, others, (links, datacenters), pending) = tokio::join!(
                Box::pin(self.part(request)),
                others,
                Box::pin(links::findings(&self.primary, &self.other_datacenters)),
                Box::pin(self.agreement.pending())
            );
            report.findings.extend(exports::differing_files(&pending));
            let members = parts.gateways.members.borrow().clone();
            let troubles = Box::pin(members::troubles(parts, &members, &datacenters, &links)).await;
            let lock_outs =
                crate::access::machines::revocation::unfinished(&parts.store.state(), &members);
            report.findings.extend(lock_outs);
            let exports = self.agreement.exports.in_force();
            let misspelt = readiness::unknown_importers(&exports, &parts.datacenter, &datacenters);
            report.findings.extend(misspelt);
            report.datacenters = datacenters;
            report.standby = self.primary.standby().unwrap_or_default();
            report.is_standby = report.standby == parts.datacenter;

            for (name, answer) in others {
                match answer.map(Response::into_inner) {
                    Ok(part) => {
                        if part.time_ms > 0 {
                            let skew_ms = part.time_ms.abs_diff(report.time_ms);
                            report
                                .findings
                                .extend(skewed_clock(&name, &self.node, skew_ms));
                        }
                        report.findings.extend(part.findings);
                        report.checks.extend(part.checks);
                        report.has_leader |= part.has_leader;
                        report.outlook = report.outlook.or(part.outlook);
                    }
                    // It may not know the question, and has a finding for its release.
                    Err(_) if members::old_release_of(&members, &name).is_some() => {}
                    Err(status) => report
                        .findings
                        .push(unhealthy_server(&name).because(status.message())),
                }
            }
            if !report.has_leader
                && let Some(leader) = self.leader_name()
                && let Some(finding) = members::old_leader(&members, &leader, &parts.datacenter)
            {
                report.has_leader = true;
                report.findings.push(finding);
            }
            if !report.has_leader {
                let own = &parts.datacenter;
                let finding = match self.pilot.awaited.lock().clone() {
                    Some(awaited) => Finding {
                        advice: awaited.advice,
                        ..Finding::no_leader(own).because(awaited.reason)
                    },
                    None => members::no_leader(&members, own, peers(&self.consensus).len() + 1),
                };
                report.findings.insert(0, finding);
            }

            report.findings.extend(links.into_iter().chain(troubles));
            report.findings.extend(members::dead_gateways(&members));
            let old_releases = members::old_releases(&members, &parts.datacenter);
            report.findings.extend(old_releases);
            report.findings = dates::merge(report.findings);
            report
                .findings
                .sort_by_key(|finding| finding.severity().rank());
            self.seen_in_report
                .date(&mut report.findings, Some(&self.seen_in_upkeep), now_ms());
            if parts.acls.is_some() {
                report.primary = self.primary.record().datacenter;
            }
            Ok(report)
        })
    }

    /// The name of the leader from which this server has heard lately.
    fn leader_name(&self) -> Option<String> {
        let leader = self.consensus.live_leader()?;
        let membership = self.consensus.membership();
        Some(membership.get_node(&leader)?.node.clone())
    }

    /// This server's part of the report.
    async fn part(&self, request: ReportRequest) -> ReportReply {
        let (part, own, refusals) = tokio::join!(
            Box::pin(self.leaders_part(request)),
            Box::pin(self.own_findings()),
            Box::pin(self.refusals_of_standbys())
        );
        let mut part = part.unwrap_or_default();
        part.time_ms = now_ms();
        part.findings.splice(0..0, own);
        part.findings.extend(refusals);
        if !request.checks {
            part.checks.clear();
        }
        self.seen_in_part
            .date(&mut part.findings, Some(&self.seen_in_upkeep), now_ms());
        part
    }

    /// The exports that would keep this datacenter from following a promoted standby. Only the
    /// leader replicates, and so knows the standbys of the primary.
    async fn refusals_of_standbys(&self) -> Vec<Finding> {
        if !matches!(self.consensus.leadership(), Leadership::Here(_)) {
            return Vec::new();
        }
        exports::standbys(&self.primary, &self.agreement.exports.in_force()).await
    }

    /// The findings that every server computes for itself.
    async fn own_findings(&self) -> Vec<Finding> {
        let process = async {
            match self.process.get() {
                Some(process) => timeout(QUESTION_TIMEOUT, (process.findings)())
                    .await
                    .unwrap_or_else(|_| {
                        let summary = format!(
                            "the configuration of {} could not be checked in time",
                            self.node
                        );
                        vec![
                            Finding::new(
                                Kind::Configuration,
                                Severity::Unknown,
                                &self.node,
                                summary,
                            )
                            .costs(
                                "A mistake in it goes unnoticed",
                                "Run `causeway validate` there, and check the names of its \
                                 recursors",
                            ),
                        ]
                    }),
                None => vec![unhealthy_server(&self.node).because("it is still starting")],
            }
        };
        let (process, lookups) =
            tokio::join!(process, Box::pin(self.lookups.finding(&self.primary)));
        let mut findings = Vec::from_iter(lookups.into_iter().chain(process));
        let has_ca_key = self.process.get().is_some_and(|process| process.has_ca_key);
        findings.extend(replicas::standby(&self.primary, has_ca_key));
        if let Some(process) = self.process.get() {
            let voters = self.consensus.membership().voter_ids().count();
            let expected = process.expected_servers.load(Ordering::Relaxed);
            let own = &self.primary.parts.datacenter;
            findings.extend(members::missing_servers(own, voters, expected));
        }
        findings
    }

    /// The findings on the whole datacenter; `None`: this server cannot prove that it leads.
    async fn leaders_part(&self, request: ReportRequest) -> Option<ReportReply> {
        let Leadership::Here(term) = self.consensus.leadership() else {
            return None;
        };
        timeout(QUESTION_TIMEOUT, self.consensus.make_current(true))
            .await
            .ok()?
            .ok()?;
        self.comparison.asked.notify_one();

        let parts = &self.primary.parts;
        let state = parts.store.state();
        let mut findings = replicas::findings(&self.primary, &self.prefixes);
        findings.extend(self.comparison.finding(term));
        for server in self
            .pilot
            .health()
            .servers
            .iter()
            .filter(|server| !server.healthy)
        {
            findings.push(unhealthy_server(&server.name).since(server.stable_since_ms));
        }
        findings.extend(self.pilot.outsiders.lock().iter().map(outsider));
        findings.extend(drains(&state, &parts.datacenter));
        findings.extend(policies::findings(&state));
        let (of_services, checks) = services::findings(parts, &state).await;
        findings.extend(of_services);
        let mut report = ReportReply {
            findings,
            checks,
            has_leader: true,
            ..ReportReply::default()
        };
        if let Some(process) = self.process.get() {
            report = (process.failovers)(report, request).await;
        }
        if let Some(outlook) = &mut report.outlook
            && request.counts
        {
            outlook.counts = Some(state.service_counts(true).0);
        }
        Some(report)
    }

    /// The permissions of a token, which are none if it is refused; `None`: access control is off.
    async fn permissions(&self, token: Credential<'_>) -> Result<Option<Authorizer>, Status> {
        let Some(acls) = &self.primary.parts.acls else {
            return Ok(None);
        };
        match timeout(QUESTION_TIMEOUT, Box::pin(acls.resolve(token))).await {
            Ok(Ok(identity)) => Ok(Some(Authorizer::clone(&identity.authorizer))),
            Ok(Err(status)) if Reason::from_status(&status) == Reason::Denied => Ok(Some(
                Authorizer::new(&Ruleset::default(), DefaultPolicy::Deny),
            )),
            Ok(Err(status)) => Err(status),
            Err(_) => Err(Reason::Deadline.status("the token could not be checked in time")),
        }
    }
}

fn drains(state: &State, own: &str) -> Vec<Finding> {
    let findings = state.drains(now_ms()).into_iter().map(|drain| {
        let there = &drain.datacenter;
        let (subject, operands) = match drain.service.as_str() {
            "" => (there.clone(), there.clone()),
            service => (
                format!("{service} in {there}"),
                format!("-service {} {there}", shell::word(service)),
            ),
        };
        let left = duration::format(Duration::from_secs(drain.remaining_ms / 1000));
        let finding = Finding::new(
            Kind::Drain,
            Severity::Planned,
            &subject,
            format!("{subject} is drained"),
        )
        .because(drain.reason)
        .costs(
            format!("Lookups from {own} avoid it for another {left}"),
            format!(
                "When the work is done, end it with `causeway federation drain -undo {operands}`"
            ),
        );
        Finding {
            service: drain.service,
            ..finding
        }
    });
    findings.collect()
}

fn outsider(server: &Outsider) -> Finding {
    let name = &server.name;
    let (severity, summary, cost, advice) = match server.obstacle {
        Obstacle::Foreign => (
            Severity::Failure,
            "has the data of another cluster",
            "Agents that ask it get that cluster's answers",
            "Either cluster may have the data that you need, so follow \"Two clusters share a \
             datacenter\" in docs/disasters.md",
        ),
        Obstacle::Silent => (
            Severity::Warning,
            "does not answer the leader",
            "It gets no data, and does not vote",
            "Open its \"ports.server\" to the other servers, and check its certificate",
        ),
        Obstacle::Contested => (
            Severity::Warning,
            "sees the leaders of two clusters",
            "It gets no data, and does not vote",
            "Give the two clusters different gossip keys",
        ),
    };
    Finding::new(
        Kind::Server,
        severity,
        name,
        format!("the server {name} {summary}"),
    )
    .because(&server.evidence)
    .costs(cost, advice)
}

fn unhealthy_server(name: &str) -> Finding {
    Finding::new(
        Kind::Server,
        Severity::Warning,
        name,
        format!("the server {name} is down or behind"),
    )
    .costs(
        "Its datacenter tolerates one server failure less",
        "Start it, or replace it if it is lost. `causeway operator autopilot state` shows the \
         details",
    )
}

#[tonic::async_trait]
impl Verdicts for Inspector {
    async fn hash(&self, request: Request<HashRequest>) -> Result<Response<HashReply>, Status> {
        let state = self.primary.parts.store.state_at(request.get_ref().index);
        Ok(Response::new(hashes::hash(state).await))
    }

    async fn inspect(
        &self,
        request: Request<ReportRequest>,
    ) -> Result<Response<ReportReply>, Status> {
        Ok(Response::new(self.part(request.into_inner()).await))
    }

    async fn readiness(
        &self,
        request: Request<ReadinessRequest>,
    ) -> Result<Response<ReadinessReply>, Status> {
        let parts = &self.primary.parts;
        let meta = Meta::read(request.metadata().as_ref());
        let own = parts
            .acls
            .as_ref()
            .and_then(|acls| acls.settings().tokens.dns());
        let token = self.permissions(Credential::of(&meta)).await?;
        let own_token = self
            .permissions(Credential::new(own.as_deref(), false))
            .await?;
        let exports = self.agreement.exports.in_force();
        let question = readiness::Question {
            request: request.get_ref(),
            state: &parts.store.state(),
            exports: &exports,
            from: meta.from.as_deref(),
            token: token.as_ref(),
            own_token: own_token.as_ref(),
        };
        Ok(Response::new(question.answer()))
    }

    async fn report(
        &self,
        request: Request<ReportRequest>,
    ) -> Result<Response<ReportReply>, Status> {
        self.whole(request.into_inner()).await.map(Response::new)
    }
}
