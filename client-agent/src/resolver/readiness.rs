//! Judges before an outage whether failovers would work. Pure.
//!
//! Each datacenter that the rules lead to says which of its services a caller from here would reach
//! ([`Catalog`]). A [`Survey`] compares that with the rules, and with what the agents report of their
//! own connections. The health verdict and `what-if` both show its findings.
//!
//! Rules apply in all datacenters, including those that never use a service. So an obstacle is a fault
//! only if the service is registered here, or if another of its targets is open to this datacenter.
//!
//! Three types lead from a catalog to a finding:
//!
//! - An [`Obstacle`] is what a catalog says about one of its services, such as a missing export. It is
//!   part of the protocol, and knows nothing of the rules.
//! - A `Cause` is any reason why a failover would not work: an obstacle, or something that only the
//!   rules show, such as a misspelt datacenter.
//! - An `AffectedTarget` is one target of one name's rule, with its cause and its severity. Those with
//!   the same datacenter and cause become one finding.

mod findings;
#[cfg(test)]
mod tests;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use causeway_proto::findings::trouble::{Blocked, Failing};
use causeway_proto::verdict::{Finding, Obstacle, ReadinessReply, ServiceReadiness, Severity};

use self::findings::Cause;
use super::rules::ANY_SERVICE;
use super::{Assessment, KnownDatacenter, Plan, Request, RuleError, Rules, Target};

/// The services of one datacenter, as the DNS token of this one finds them.
#[derive(Debug, Clone, Default)]
pub struct Catalog {
    /// The version of the answer that listed them.
    pub version: u64,
    listed: BTreeMap<String, ServiceReadiness>,
    /// Whether a name that is not listed may exist all the same.
    hides: bool,
    /// The unlisted names that it was asked about, each with the reason if it is hidden.
    unlisted: BTreeMap<String, Option<ServiceReadiness>>,
}

impl From<ReadinessReply> for Catalog {
    fn from(reply: ReadinessReply) -> Self {
        let by_name = reply
            .services
            .into_iter()
            .map(|service| (service.name.clone(), service));
        Self {
            version: reply.version,
            listed: by_name.collect(),
            hides: reply.hides,
            unlisted: BTreeMap::new(),
        }
    }
}

impl Catalog {
    /// The names that DNS answers for.
    pub fn published(&self) -> impl Iterator<Item = &String> {
        self.listed.keys().filter(|name| self.is_open(name))
    }

    /// Those of the `names` that may be hidden, and that the datacenter has not been asked about.
    pub fn doubtful(&self, names: &BTreeSet<String>) -> Vec<String> {
        if !self.hides {
            return Vec::new();
        }
        names
            .iter()
            .filter(|name| !self.listed.contains_key(*name) && !self.unlisted.contains_key(*name))
            .cloned()
            .collect()
    }

    /// Adds the answer about the `asked` names, and forgets those that are no longer `wanted`.
    pub fn clarify(
        &mut self,
        wanted: &BTreeSet<String>,
        asked: Vec<String>,
        reply: ReadinessReply,
    ) {
        if reply.version != self.version {
            *self = reply.into();
            return;
        }
        self.unlisted.retain(|name, _| wanted.contains(name));
        self.unlisted
            .extend(asked.into_iter().map(|name| (name, None)));
        for hidden in reply.services {
            if let Some(known) = self.unlisted.get_mut(&hidden.name) {
                *known = Some(hidden);
            }
        }
    }

    /// Marks the services whose addresses would lead a caller to a machine in its own datacenter.
    ///
    /// `here` is the catalog of the caller's datacenter, and `members` has the addresses of its machines.
    /// An address is harmless if that machine registers the service too.
    pub fn with_overlaps(self: Arc<Self>, here: &Self, members: &BTreeSet<IpAddr>) -> Arc<Self> {
        let mut marked = self.clone();
        for (name, service) in &self.listed {
            let is_lost = |address: &&String| {
                address
                    .parse()
                    .is_ok_and(|ip: IpAddr| members.contains(&ip.to_canonical()))
                    && !here
                        .find(name)
                        .is_some_and(|local| local.addresses.contains(address))
            };
            let lost = Vec::from_iter(service.addresses.iter().filter(is_lost));
            let Some(address) = lost.first() else {
                continue;
            };
            let blocked = ServiceReadiness {
                obstacle: Obstacle::Overlap.into(),
                address: (*address).clone(),
                is_partial: lost.len() < service.addresses.len(),
                ..service.clone()
            };
            Arc::make_mut(&mut marked)
                .listed
                .insert(name.clone(), blocked);
        }
        marked
    }

    /// The number of its names.
    pub fn size(&self) -> usize {
        self.listed.len() + self.unlisted.len()
    }

    /// The services that have an obstacle.
    fn blocked(&self) -> impl Iterator<Item = &String> {
        let all = self.listed.values().chain(self.unlisted.values().flatten());
        all.filter(|service| service.obstacle() != Obstacle::None)
            .map(|service| &service.name)
    }

    fn find(&self, name: &str) -> Option<&ServiceReadiness> {
        self.listed
            .get(name)
            .or_else(|| self.unlisted.get(name)?.as_ref())
    }

    fn is_open(&self, name: &str) -> bool {
        let found = self.find(name);
        found.is_some_and(|service| service.obstacle() == Obstacle::None || service.is_partial)
    }

    /// Whether the DNS token may read no instance there.
    pub fn shows_nothing(&self) -> bool {
        let mut all = self.listed.values();
        all.all(|service| service.obstacle() == Obstacle::NodeRead)
    }
}

/// The datacenters that the rules may lead to, each with the services that entries of their own name there.
pub fn destinations(
    rules: &Arc<Rules>,
    datacenters: &[KnownDatacenter],
) -> BTreeMap<Arc<str>, BTreeSet<String>> {
    let mut found = BTreeMap::<_, BTreeSet<_>>::new();
    let own = rules.names().map(|name| rules.plan(&Request::plain(name)));
    let for_all = rules.without_imports().plan(&Request::plain(ANY_SERVICE));
    for plan in own.chain([for_all]).flatten() {
        for target in targets(&plan, datacenters).0 {
            let id = &target.id;
            if datacenters
                .iter()
                .any(|known| known.datacenter == id.datacenter)
            {
                let services = found.entry(id.datacenter.clone()).or_default();
                if !plan.is_for_all() {
                    services.insert(id.service.to_string());
                }
            }
        }
    }
    found
}

/// All targets of a plan in their order, and the reasons why others were skipped.
fn targets(plan: &Plan, datacenters: &[KnownDatacenter]) -> (Vec<Arc<Target>>, Vec<RuleError>) {
    let (fallbacks, skipped) = plan.fallbacks(datacenters);
    let others = fallbacks.into_iter().map(|fallback| fallback.target);
    let all = std::iter::once(plan.first.clone()).chain(others);
    (all.collect(), skipped)
}

/// What the agents report about their failing connections to one target.
#[derive(Debug, Default)]
pub struct AgentReports {
    /// The agents that report it.
    pub nodes: Vec<String>,
    /// Whether the lookups of one of them have no other target.
    pub is_stranded: bool,
}

/// One target of one name's rule that callers could not use, or not fully.
#[derive(Debug)]
struct AffectedTarget<'a> {
    cause: Cause,
    datacenter: Arc<str>,
    service: Arc<str>,
    /// The address of an instance that `networks` lacks, or that a machine here has too.
    address: &'a str,
    /// A note if the obstacle may be intended, and `Planned` if it surely is.
    severity: Severity,
}

impl AffectedTarget<'_> {
    fn new(cause: Cause, datacenter: &Arc<str>, service: &Arc<str>, severity: Severity) -> Self {
        Self {
            cause,
            datacenter: datacenter.clone(),
            service: service.clone(),
            address: "",
            severity,
        }
    }
}

/// Everything that is known of the failovers of one datacenter.
#[derive(Debug)]
pub struct Survey {
    /// The datacenter whose callers would fail over.
    pub own: Arc<str>,
    pub rules: Arc<Rules>,
    pub datacenters: Vec<KnownDatacenter>,
    /// The datacenters that have answered, including this one.
    pub catalogs: BTreeMap<Arc<str>, Arc<Catalog>>,
    /// The services that have no healthy instance here, each with the state of its targets.
    pub down: BTreeMap<String, Vec<Assessment>>,
    /// The reports of agents.
    pub reports: BTreeMap<Blocked, AgentReports>,
    /// The datacenters in which agents do not reach further services than the reports name.
    pub failing: Failing,
}

impl Survey {
    /// The findings, one for each cause. `is_whole` adds notes on the obstacles that seem intended.
    pub fn findings(&self, is_whole: bool) -> Vec<Finding> {
        let mut names = BTreeSet::from_iter(self.rules.names());
        for name in self.catalogs.values().flat_map(|catalog| catalog.blocked()) {
            if is_whole || self.catalogs.values().any(|catalog| catalog.is_open(name)) {
                names.insert(name.as_str());
            }
        }
        names.extend(self.reports.keys().map(|blocked| blocked.service.as_str()));
        // The other names have no obstacle in a catalog, but `imports` or a typo may take their targets.
        if is_whole || self.has_unknown_target(ANY_SERVICE) {
            let listed = self
                .catalogs
                .values()
                .flat_map(|catalog| catalog.listed.keys());
            names.extend(listed.map(String::as_str));
        }
        let mut affected = Vec::from_iter(
            names
                .into_iter()
                .flat_map(|name| self.affected_targets(name)),
        );

        // A report that a known cause explains only raises the severity of that cause.
        let mut findings = Vec::new();
        for (blocked, reports) in &self.reports {
            let severity = match reports.is_stranded {
                true => Severity::Failure,
                false => Severity::Warning,
            };
            let explained = affected.iter_mut().find(|target| {
                *target.datacenter == *blocked.datacenter && *target.service == *blocked.service
            });
            match explained {
                Some(target) if severity.rank() < target.severity.rank() => {
                    target.severity = severity
                }
                Some(_) => {}
                None => findings.push(findings::of_report(blocked, &reports.nodes, severity)),
            }
        }

        let mut by_cause = BTreeMap::<_, Vec<_>>::new();
        for target in &affected {
            let is_intended = target.severity.rank() > Severity::Warning.rank();
            if is_whole || !is_intended {
                // Warnings and failures share a finding, and each milder severity has its own.
                let rank = is_intended.then_some(target.severity.rank());
                let key = (rank, &target.datacenter, target.cause);
                by_cause.entry(key).or_default().push(target);
            }
        }
        for group in by_cause.values() {
            findings.extend(findings::of_cause(&self.own, group));
        }
        findings
    }

    /// The working targets of a service that is down here, the best first. `None`: this datacenter
    /// cannot tell.
    pub fn substitutes(&self, service: &str) -> Option<Vec<&Target>> {
        let considered = self.down.get(service)?;
        let mut ranked = Vec::from_iter(considered.iter().filter(|one| one.may_work()));
        ranked.sort_by_key(|one| Reverse(one.availability));
        let mut working = Vec::new();
        let mut follows_doubt = false;
        for one in ranked {
            let is_outranked = follows_doubt && self.is_assumed(&one.target);
            if !self.is_blocked(&one.target) && !is_outranked {
                working.push(&*one.target);
            }
            follows_doubt |= self.is_doubtful(&one.target);
        }
        let is_known =
            !working.is_empty() || considered.iter().all(|one| one.availability.is_some());
        is_known.then_some(working)
    }

    fn find(&self, target: &Target) -> Option<&ServiceReadiness> {
        let catalog = self.catalogs.get(&target.id.datacenter)?;
        catalog.find(&target.id.service)
    }

    /// Whether an obstacle keeps callers from all instances of a target.
    fn is_blocked(&self, target: &Target) -> bool {
        self.find(target).is_some() && !self.is_open(&target.id.datacenter, &target.id.service)
    }

    /// Whether callers get the addresses of a target although no route to them is known.
    fn is_doubtful(&self, target: &Target) -> bool {
        let found = self.find(target);
        found.is_some_and(|service| service.obstacle() == Obstacle::ConnectExport)
    }

    /// Whether the route to a target is assumed. Only then does another datacenter list addresses.
    fn is_assumed(&self, target: &Target) -> bool {
        if target.id.datacenter == self.own {
            return false;
        }
        self.find(target).is_some_and(|service| {
            service.obstacle() == Obstacle::None && !service.addresses.is_empty()
        })
    }

    /// Whether an agent reports that its connections to a target fail.
    pub fn is_reported(&self, target: &Target) -> bool {
        self.reports_on(target)
            .any(|blocked| blocked.port.is_none())
    }

    /// Whether an agent reports that its lookups lead to a target whose port it cannot offer.
    pub fn lacks_port(&self, target: &Target) -> bool {
        self.reports_on(target)
            .any(|blocked| blocked.port.is_some())
    }

    fn reports_on(&self, target: &Target) -> impl Iterator<Item = &Blocked> {
        let id = &target.id;
        self.reports.keys().filter(|blocked| {
            blocked.datacenter == *id.datacenter && blocked.service == *id.service
        })
    }

    fn is_known(&self, datacenter: &str) -> bool {
        *self.own == *datacenter
            || self
                .datacenters
                .iter()
                .any(|known| *known.datacenter == *datacenter)
    }

    fn has_unknown_target(&self, name: &str) -> bool {
        self.rules.plan(&Request::plain(name)).is_ok_and(|plan| {
            let (targets, skipped) = targets(&plan, &self.datacenters);
            targets
                .iter()
                .any(|target| !self.is_known(&target.id.datacenter))
                || skipped
                    .iter()
                    .any(|error| matches!(error, RuleError::UnknownDatacenter(_)))
        })
    }

    fn is_open(&self, datacenter: &str, service: &str) -> bool {
        self.catalogs
            .get(datacenter)
            .is_some_and(|catalog| catalog.is_open(service))
    }

    /// Whether `federation quorum` has defined this service without an export. Programs use the
    /// member of their own datacenter, and only the members connect to each other.
    fn is_local_part_of_quorum(&self, service: &str) -> bool {
        let has_peers = |quorum: &str| self.is_open(&self.own, &format!("{quorum}-peer"));
        service.starts_with("quorum-")
            && (has_peers(service) || service.strip_suffix("-health").is_some_and(has_peers))
    }

    /// Whether a hidden service at this target is suspicious: the rule is written for that name, or
    /// the DNS token reads no instance in that datacenter at all.
    fn is_hiding_suspicious(&self, plan: &Plan, target: &Target) -> bool {
        let catalog = self.catalogs.get(&target.id.datacenter);
        !plan.is_for_all() || catalog.is_some_and(|catalog| catalog.shows_nothing())
    }

    /// The severity of a fault in the rule for a name. `open` has its targets in other datacenters that
    /// callers can reach.
    fn fault_severity(&self, name: &str, plan: &Plan, open: &[Arc<Target>]) -> Severity {
        // Nothing shows that this datacenter uses the name.
        if !self.is_open(&self.own, name) && open.is_empty() {
            return Severity::Note;
        }
        let is_needed_now = if self.down.contains_key(name) {
            self.substitutes(name)
                .is_some_and(|working| working.is_empty())
        } else {
            plan.kept_percent(&plan.first).is_some()
                && open
                    .iter()
                    .all(|target| plan.kept_percent(target).is_some())
        };
        if is_needed_now {
            Severity::Failure
        } else {
            Severity::Warning
        }
    }

    /// The targets of one name that callers could not use.
    fn affected_targets(&self, name: &str) -> Vec<AffectedTarget<'_>> {
        let Ok(plan) = self.rules.plan(&Request::plain(name)) else {
            return Vec::new();
        };
        let (mut remote, skipped) = targets(&plan, &self.datacenters);
        remote.retain(|target| !plan.is_own(&target.id.datacenter));
        let mut open = remote.clone();
        open.retain(|target| self.is_open(&target.id.datacenter, &target.id.service));
        let is_here = self.is_open(&self.own, name);
        let of_fault = self.fault_severity(name, &plan, &open);

        // A datacenter may join later, so an unknown one is a fault only if the rule has no other.
        let has_known = remote
            .iter()
            .any(|target| self.is_known(&target.id.datacenter));
        let of_unknown = if has_known { Severity::Note } else { of_fault };

        let mut affected = Vec::new();
        let mut follows_doubt = false;
        for target in &remote {
            let datacenter = &target.id.datacenter;
            let service = &target.id.service;
            if !self.is_known(datacenter) {
                affected.push(AffectedTarget::new(
                    Cause::Unknown,
                    datacenter,
                    service,
                    of_unknown,
                ));
            }
            if follows_doubt && self.is_assumed(target) {
                affected.push(AffectedTarget::new(
                    Cause::Outranked,
                    datacenter,
                    service,
                    of_fault,
                ));
            }
            follows_doubt |= self.is_doubtful(target);
            let Some(found) = self.find(target) else {
                continue;
            };
            let is_fault = match found.obstacle() {
                Obstacle::None => continue,
                // Nothing shows that the DNS token is meant to read this name.
                Obstacle::ServiceRead if !is_here && open.is_empty() => continue,
                // A datacenter may well keep everything to itself.
                Obstacle::ReadExport if plan.is_for_all() => false,
                // A hidden service may not exist at all, so only a rule that evidently expects it makes
                // a fault.
                Obstacle::ServiceRead | Obstacle::ReadExport => {
                    let is_expected_there = plan.names_datacenter(datacenter)
                        && self.is_hiding_suspicious(&plan, target);
                    let is_expected_somewhere = open.is_empty()
                        && remote
                            .iter()
                            .all(|other| self.is_hiding_suspicious(&plan, other));
                    is_here && (is_expected_there || is_expected_somewhere)
                }
                _ => true,
            };
            let cause = match found.is_partial {
                true => Cause::SomeInstances(found.obstacle()),
                false => Cause::Obstacle(found.obstacle()),
            };
            let severity = if plan.is_for_all() && self.is_local_part_of_quorum(name) {
                Severity::Planned
            } else if is_fault {
                of_fault
            } else {
                Severity::Note
            };
            affected.push(AffectedTarget {
                address: &found.address,
                ..AffectedTarget::new(cause, datacenter, service, severity)
            });
        }
        for reason in &skipped {
            match reason {
                RuleError::UnknownDatacenter(datacenter) => {
                    let service = &plan.first.id.service;
                    affected.push(AffectedTarget::new(
                        Cause::Unknown,
                        datacenter,
                        service,
                        of_unknown,
                    ));
                }
                RuleError::NotImported(id) => {
                    affected.push(AffectedTarget::new(
                        Cause::Imports,
                        &id.datacenter,
                        &id.service,
                        Severity::Planned,
                    ));
                }
                _ => {}
            }
        }
        affected
    }
}
