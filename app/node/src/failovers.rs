//! Collects what the leader needs for its findings on failovers: the rules and views of its own agent,
//! the catalogs of the datacenters that the rules lead to, and the reports of the other agents.
//!
//! Nothing is asked until somebody wants the verdict. A datacenter whose registrations, exports and
//! tokens have not changed then answers with a few bytes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use causeway_agent::resolver::readiness::{AgentReports, Catalog, Survey, destinations};
use causeway_agent::resolver::runtime::Resolver;
use causeway_agent::resolver::{Request, Target};
use causeway_config::options::table as t;
use causeway_proto::access::Tokens;
use causeway_proto::channel::{Channel, MAX_MESSAGE_BYTES};
use causeway_proto::findings::Kind;
use causeway_proto::findings::trouble::{Blocked, Failing, Outcome};
use causeway_proto::member::{Member, Members, lan_addresses};
use causeway_proto::meta::{Consistency, Meta};
use causeway_proto::previous_release;
use causeway_proto::rejection::Reason;
use causeway_proto::verdict::verdicts_client::VerdictsClient;
use causeway_proto::verdict::{
    Finding, Outlook, ReadinessReply, ReadinessRequest, ReportReply, ReportRequest, Severity,
};
use causeway_rpc::transfer::Transfer;
use futures::future::join_all;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::timeout_at;
use tonic::{Code, Status};

use crate::agent::Agent;
use crate::shared::Shared;

/// The time for which a report waits for catalogs and views. They may arrive for a later one.
const REPORT_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for an answer to begin.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);
/// The pause after an answer, for each service in it. It limits the work of the other datacenter, and
/// the traffic to about 4 kB/s.
const PAUSE_PER_SERVICE: Duration = Duration::from_millis(4);
/// The further pause for a datacenter without a finding, in a federation that closes idle links.
const IDLE_PAUSE: Duration = Duration::from_secs(600);
const MAX_DATACENTERS_WITH_OPEN_LINKS: usize = 20;
/// The time for which the last answer counts while further requests fail.
const MAX_FAILING_TIME: Duration = Duration::from_secs(120);

/// The last answer of one datacenter.
#[derive(Default)]
struct Source {
    /// Held during a request.
    turn: Arc<tokio::sync::Mutex<()>>,
    last: Mutex<Option<Answer>>,
    has_finding: AtomicBool,
}

impl Source {
    /// Whether the pause after the last answer is over. `idle_pause` is added to it while the
    /// datacenter has no finding.
    fn is_due(&self, idle_pause: Duration) -> bool {
        let has_finding = self.has_finding.load(Ordering::Relaxed);
        let pause = if has_finding {
            Duration::ZERO
        } else {
            idle_pause
        };
        let last = self.last.lock();
        last.as_ref()
            .is_none_or(|answer| Instant::now() >= answer.paused_until + pause)
    }
}

/// What one report has learnt about another datacenter.
struct Destination {
    name: Arc<str>,
    is_linked: bool,
    /// `None`: the datacenter has not answered yet.
    catalog: Option<Result<Arc<Catalog>, Status>>,
}

#[derive(Clone)]
struct Answer {
    catalog: Result<Arc<Catalog>, Status>,
    /// The earliest time for the next request.
    paused_until: Instant,
    /// Since when later requests have failed.
    failing_since: Option<Instant>,
}

/// The leader's knowledge of other datacenters.
pub(super) struct Failovers {
    shared: Arc<Shared>,
    resolver: Resolver,
    /// The channel to the servers, which adds the DNS token to each request.
    channel: Channel,
    members: watch::Receiver<Members>,
    sources: Mutex<BTreeMap<Arc<str>, Arc<Source>>>,
}

/// The failing connections that the members report by gossip, by their target.
fn reports(members: &[Member]) -> BTreeMap<Blocked, AgentReports> {
    let mut all = BTreeMap::<_, AgentReports>::new();
    for member in members {
        if let Some((outcome @ (Outcome::Avoiding | Outcome::Stranded), reason)) =
            Outcome::of(member)
            && let Some(blocked) = Blocked::parse(reason)
        {
            let reports = all.entry(blocked).or_default();
            reports.nodes.push(member.name.clone());
            reports.is_stranded |= outcome == Outcome::Stranded;
        }
    }
    all
}

fn is_down(finding: &Finding) -> bool {
    finding.is(Kind::Service)
        && finding.severity() == Severity::Failure
        && !finding.service.is_empty()
}

/// Says in the finding on a service that is down which datacenter serves it.
fn add_substitute(finding: &mut Finding, survey: &Survey) {
    let name = finding.service.to_lowercase();
    let plan = survey.rules.plan(&Request::plain(&name));
    let targets = survey.substitutes(&name);
    let lacks_rule = plan.is_ok_and(|plan| !plan.can_fail_over() && !plan.is_routed);
    let text = match targets.as_deref() {
        _ if lacks_rule => "it has no failover rule".to_owned(),
        None => "it is not known whether another datacenter serves it".to_owned(),
        Some([]) => "no other datacenter can serve it".to_owned(),
        Some([best, ..]) if *best.id.service != *name => {
            format!("another service in {} serves it", best.id.datacenter)
        }
        Some([best, ..]) if best.id.datacenter == survey.own => return,
        Some([best, others @ ..]) => {
            finding.served_by = best.id.datacenter.to_string();
            describe_substitute(survey, best, others)
        }
    };
    finding.detail = match finding.detail.as_str() {
        "" => text,
        evidence => format!("{evidence}, and {text}"),
    };
}

/// Says whether callers reach the best substitute, and otherwise which of the `others` they use.
fn describe_substitute(survey: &Survey, best: &Target, others: &[&Target]) -> String {
    let there = &best.id.datacenter;
    if survey.lacks_port(best) {
        return format!("{there} could serve it, but not every machine can offer its port");
    }
    if is_reached(survey, best) {
        return format!("{there} serves it");
    }
    if let Some(next) = others.iter().find(|other| is_reached(survey, other)) {
        let instead = &next.id.datacenter;
        return format!("{instead} serves it where connections to {there} fail");
    }
    if survey.is_reported(best) {
        return format!("only {there} could serve it, but connections to it fail");
    }
    format!("{there} could serve it, but connections to services there fail")
}

/// Whether no agent reports failing connections to a target or to its datacenter.
fn is_reached(survey: &Survey, target: &Target) -> bool {
    !survey.is_reported(target) && !survey.failing.contains(&target.id.datacenter)
}

/// The note on a linked datacenter that has not listed its services.
fn unchecked(own: &str, name: &str, error: Option<&Status>) -> Option<Finding> {
    let reason = match error {
        None => "it has not answered yet",
        Some(status) if status.code() == Code::Unimplemented => {
            "it runs a release before 0.7.0; upgrade it to 0.7.0 first"
        }
        // The datacenter runs Consul, which another note says.
        Some(status) if Reason::from_status(status) == Reason::Refused => return None,
        Some(status) => status.message(),
    };
    let summary = format!("the failovers from {own} to {name} are not checked");
    Some(
        Finding::new(Kind::Failover, Severity::Note, name, summary)
            .because(reason)
            .costs(
                "A missing export or permission goes unnoticed",
                format!("Try them with `causeway federation what-if -connect` in {own}"),
            ),
    )
}

impl Failovers {
    pub(super) fn new(
        shared: &Arc<Shared>,
        agent: &Agent,
        members: watch::Receiver<Members>,
    ) -> Arc<Self> {
        Arc::new(Self {
            shared: shared.clone(),
            resolver: agent.resolver.clone(),
            channel: shared.acl.with_token(agent.channel.clone(), Tokens::dns),
            members,
            sources: Mutex::default(),
        })
    }

    /// Adds the findings on failovers to the leader's report, and the outlook if it is requested.
    pub(super) async fn amend(
        self: Arc<Self>,
        mut report: ReportReply,
        request: ReportRequest,
    ) -> ReportReply {
        let deadline = Instant::now() + REPORT_TIMEOUT;
        let members = self.members.borrow().clone();
        let mut survey = Survey {
            own: self.resolver.datacenter().into(),
            rules: self.resolver.rules(),
            datacenters: Vec::new(),
            catalogs: BTreeMap::new(),
            down: BTreeMap::new(),
            reports: reports(&members),
            failing: members.iter().flat_map(Failing::of).collect(),
        };
        if self.resolver.awaits_rules() {
            return report;
        }
        let mut notes = Vec::new();
        if survey.rules.may_lead_elsewhere() {
            // Without this list, the gateways have a finding of their own.
            let Some(known) = self.resolver.known_datacenters() else {
                return report;
            };
            survey.datacenters = known;
            notes = Box::pin(self.fill(&mut survey, &report.findings, request, deadline)).await;
        }
        if request.failovers {
            let mut outlook = Outlook::default();
            for known in &survey.datacenters {
                if let Some(rtt_us) = known.rtt_us {
                    outlook.rtts_us.insert(known.datacenter.to_string(), rtt_us);
                }
            }
            report.outlook = Some(outlook);
            notes.push(previous_release::end_of_failovers(&survey.own));
        }
        for finding in report
            .findings
            .iter_mut()
            .filter(|finding| is_down(finding))
        {
            add_substitute(finding, &survey);
        }
        let found = survey.findings(request.failovers);
        for (name, source) in &*self.sources.lock() {
            let has_finding = found.iter().any(|finding| {
                finding.subject == **name && finding.severity().rank() <= Severity::Warning.rank()
            });
            source.has_finding.store(has_finding, Ordering::Relaxed);
        }
        report.findings.extend(found.into_iter().chain(notes));
        report
    }

    /// Adds the catalogs, and the targets of the services that are down. Returns notes on what is missing.
    async fn fill(
        self: &Arc<Self>,
        survey: &mut Survey,
        findings: &[Finding],
        request: ReportRequest,
        deadline: Instant,
    ) -> Vec<Finding> {
        let own = &survey.own.clone();
        let wanted = destinations(&survey.rules, &survey.datacenters);
        self.sources
            .lock()
            .retain(|name, _| name == own || wanted.contains_key(name));
        let here = match self
            .catalog(own, BTreeSet::new, Some(Duration::ZERO), deadline)
            .await
        {
            Some(Ok(catalog)) => catalog,
            other => {
                return Vec::from_iter(unchecked(
                    own,
                    "other datacenters",
                    other.and_then(Result::err).as_ref(),
                ));
            }
        };

        let is_idle =
            survey.datacenters.len() >= MAX_DATACENTERS_WITH_OPEN_LINKS && !request.failovers;
        let idle_pause = if is_idle { IDLE_PAUSE } else { Duration::ZERO };
        let mut requests = Vec::new();
        for (name, mut services) in wanted {
            let is_linked = survey
                .datacenters
                .iter()
                .any(|known| known.datacenter == name && known.linked);
            let pause = is_linked.then_some(idle_pause);
            let here = &here;
            requests.push(async move {
                // The names are copied only if a request is due.
                let all_services = move || {
                    services.extend(here.published().cloned());
                    services
                };
                let catalog = self.catalog(&name, all_services, pause, deadline).await;
                Destination {
                    name,
                    is_linked,
                    catalog,
                }
            });
        }
        let published = BTreeSet::from_iter(here.published());
        let mut assessments = Vec::new();
        for finding in findings {
            if !is_down(finding) {
                continue;
            }
            let name = finding.service.to_lowercase();
            if !published.contains(&name) {
                continue;
            }
            let Ok(plan) = survey.rules.plan(&Request::plain(&name)) else {
                continue;
            };
            assessments.push(async move {
                let targets = self.resolver.assess(&plan, deadline).await;
                (name, targets)
            });
        }
        let (answers, down) = tokio::join!(join_all(requests), join_all(assessments));

        survey.down = down.into_iter().collect();
        survey.catalogs.insert(own.clone(), here.clone());
        let members = self.members.borrow().clone();
        let members = BTreeSet::from_iter(lan_addresses(&members).map(|(address, _)| address));
        let mut notes = Vec::new();
        for Destination {
            name,
            is_linked,
            catalog,
        } in answers
        {
            match catalog {
                Some(Ok(catalog)) => {
                    let catalog = catalog.with_overlaps(&here, &members);
                    survey.catalogs.insert(name, catalog);
                }
                other if is_linked => {
                    notes.extend(unchecked(own, &name, other.and_then(Result::err).as_ref()))
                }
                _ => {}
            }
        }
        if notes.is_empty()
            && survey
                .catalogs
                .values()
                .all(|catalog| catalog.shows_nothing())
        {
            let blind = Status::permission_denied("the DNS token of the leader reads no instance");
            notes.extend(unchecked(own, "other datacenters", Some(&blind)));
        }
        notes
    }

    /// The catalog of a datacenter, which is as new as the deadline and the pauses allow. `idle_pause`
    /// applies to one without a finding, and `None` prevents a request.
    async fn catalog(
        self: &Arc<Self>,
        datacenter: &Arc<str>,
        wanted: impl FnOnce() -> BTreeSet<String>,
        idle_pause: Option<Duration>,
        deadline: Instant,
    ) -> Option<Result<Arc<Catalog>, Status>> {
        let source = self
            .sources
            .lock()
            .entry(datacenter.clone())
            .or_default()
            .clone();
        if let Some(idle_pause) = idle_pause
            && source.is_due(idle_pause)
        {
            if let Ok(turn) = source.turn.clone().try_lock_owned() {
                let this = self.clone();
                let datacenter = datacenter.clone();
                let source = source.clone();
                let wanted = wanted();
                self.shared.spawn(async move {
                    Box::pin(this.refresh(&datacenter, &wanted, &source)).await;
                    drop(turn);
                });
            }
            // The request runs in its own task, so a late answer still serves the next report.
            let _ = timeout_at(deadline.into(), source.turn.lock()).await;
        }
        source.last.lock().as_ref().map(|last| last.catalog.clone())
    }

    /// Asks a datacenter, and stores the outcome as its last answer.
    async fn refresh(&self, datacenter: &str, wanted: &BTreeSet<String>, source: &Source) {
        let last = source.last.lock().clone();
        let known = last.as_ref().and_then(|answer| answer.catalog.clone().ok());
        let mut catalog = self
            .fetch(datacenter, wanted, known.clone().unwrap_or_default())
            .await;
        let now = Instant::now();
        let mut failing_since = None;
        if catalog.is_err() {
            let since = last.and_then(|answer| answer.failing_since).unwrap_or(now);
            failing_since = Some(since);
            if let Some(known) = known
                && now < since + MAX_FAILING_TIME
            {
                catalog = Ok(known);
            }
        }
        let size = catalog.as_ref().map_or(0, |catalog| catalog.size());
        *source.last.lock() = Some(Answer {
            catalog,
            paused_until: now + PAUSE_PER_SERVICE.mul_f64(size as f64),
            failing_since,
        });
    }

    /// Brings a catalog up to date. A second request asks which of the `wanted` names are hidden.
    async fn fetch(
        &self,
        datacenter: &str,
        wanted: &BTreeSet<String>,
        mut catalog: Arc<Catalog>,
    ) -> Result<Arc<Catalog>, Status> {
        let reply = self.ask(datacenter, catalog.version, Vec::new()).await?;
        if reply.version != catalog.version {
            catalog = Arc::new(reply.into());
        }
        let doubtful = catalog.doubtful(wanted);
        if !doubtful.is_empty() {
            let reply = self
                .ask(datacenter, catalog.version, doubtful.clone())
                .await?;
            Arc::make_mut(&mut catalog).clarify(wanted, doubtful, reply);
        }
        Ok(catalog)
    }

    async fn ask(
        &self,
        datacenter: &str,
        known: u64,
        unlisted: Vec<String>,
    ) -> Result<ReadinessReply, Status> {
        let plan = &self.shared.plan;
        let members = self.members.borrow().clone();
        let request = ReadinessRequest {
            known,
            unlisted,
            has_route: crate::routes::is_routed(plan, &members, datacenter),
            uses_wan_addresses: plan.settings.bool(&t::TRANSLATE_WAN_ADDRS),
        };
        let meta = Meta {
            datacenter: Some(datacenter.to_owned()),
            consistency: Consistency::Stale,
            is_background: true,
            ..Meta::default()
        };
        let transfer = Transfer::default();
        let mut client = VerdictsClient::new(transfer.watch(self.channel.clone()))
            .max_decoding_message_size(MAX_MESSAGE_BYTES);
        match transfer
            .timeout(ANSWER_TIMEOUT, client.readiness(meta.request(request)))
            .await
        {
            Ok(reply) => reply.map(tonic::Response::into_inner),
            Err(_) => Err(Reason::Deadline.status("it does not answer")),
        }
    }
}
