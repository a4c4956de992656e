//! Judges before an outage whether failovers would work. Pure.
//!
//! Each datacenter that the rules lead to says which of its services a caller from here would reach
//! ([`Catalog`]). A [`Survey`] compares that with the rules, and with what the agents report of their
//! own connections. The health verdict and `what-if` both show its findings.
//!
//! Rules apply in all datacenters, including those that never use a service. So an obstacle is a fault
//! only if the service is registered here, or if another of its targets is open to this datacenter.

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
        let by_name = reply.services.into_iter().map(|it| (it.name.clone(), it));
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

    /// Those of the names of which it is not known whether they are hidden.
    pub fn doubtful(&self, names: &BTreeSet<String>) -> Vec<String> {
        let is_known = |name| self.listed.contains_key(name) || self.unlisted.contains_key(name);
        let doubtful = names.iter().filter(|name| self.hides && !is_known(*name));
        doubtful.cloned().collect()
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
            let known = self.unlisted.entry(hidden.name.clone());
            known.and_modify(|known| *known = Some(hidden));
        }
    }

    /// The same catalog, in which the services are blocked whose addresses lead to one of the `members` of
    /// the datacenter that has the catalog `here`, unless that member registers the service too.
    pub fn with_overlaps(self: Arc<Self>, here: &Self, members: &BTreeSet<IpAddr>) -> Arc<Self> {
        let mut marked = self.clone();
        for (name, service) in &self.listed {
            let is_lost = |address: &&String| {
                address
                    .parse()
                    .is_ok_and(|ip: IpAddr| members.contains(&ip.to_canonical()))
                    && !here
                        .find(name)
                        .is_some_and(|it| it.addresses.contains(address))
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
        all.filter(|it| it.obstacle() != Obstacle::None)
            .map(|it| &it.name)
    }

    fn find(&self, name: &str) -> Option<&ServiceReadiness> {
        let hidden = || self.unlisted.get(name)?.as_ref();
        self.listed.get(name).or_else(hidden)
    }

    fn is_open(&self, name: &str) -> bool {
        let found = self.find(name);
        found.is_some_and(|it| it.obstacle() == Obstacle::None || it.is_partial)
    }

    /// Whether the DNS token may read no instance there.
    pub fn shows_nothing(&self) -> bool {
        let mut all = self.listed.values();
        all.all(|it| it.obstacle() == Obstacle::NodeRead)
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
            if datacenters.iter().any(|it| it.datacenter == id.datacenter) {
                let services = found.entry(id.datacenter.clone()).or_default();
                services.extend((!plan.is_for_all()).then(|| id.service.to_string()));
            }
        }
    }
    found
}

fn targets(plan: &Plan, datacenters: &[KnownDatacenter]) -> (Vec<Arc<Target>>, Vec<RuleError>) {
    let (fallbacks, skipped) = plan.fallbacks(datacenters);
    let others = fallbacks.into_iter().map(|it| it.target);
    let all = std::iter::once(plan.first.clone()).chain(others);
    (all.collect(), skipped)
}

/// Connections that fail, as some agents report them.
#[derive(Debug, Default)]
pub struct Witnesses {
    pub nodes: Vec<String>,
    /// Whether the lookups of one of them have no other target.
    pub is_stranded: bool,
}

/// One obstacle on the way of one name.
#[derive(Debug)]
struct Flaw<'a> {
    cause: Cause,
    datacenter: Arc<str>,
    service: Arc<str>,
    /// The address of an instance that `networks` lacks, or that a machine here has too.
    address: &'a str,
    /// A note if the obstacle may be intended, and `Planned` if it surely is.
    severity: Severity,
}

/// Everything that is known of the failovers of one datacenter.
#[derive(Debug)]
pub struct Survey {
    /// That datacenter.
    pub own: Arc<str>,
    pub rules: Arc<Rules>,
    pub datacenters: Vec<KnownDatacenter>,
    /// The datacenters that have answered, including this one.
    pub catalogs: BTreeMap<Arc<str>, Arc<Catalog>>,
    /// The services that have no healthy instance here, each with the state of its targets.
    pub down: BTreeMap<String, Vec<Assessment>>,
    /// The reports of agents.
    pub reports: BTreeMap<Blocked, Witnesses>,
    /// The datacenters in which agents do not reach further services than the reports name.
    pub failing: Failing,
}

impl Survey {
    /// The findings, one for each cause. `is_whole` adds notes on the obstacles that seem intended.
    pub fn findings(&self, is_whole: bool) -> Vec<Finding> {
        let mut names = BTreeSet::from_iter(self.rules.names());
        let blocked = self.catalogs.values().flat_map(|it| it.blocked());
        let is_in_use = |name: &&String| self.catalogs.values().any(|it| it.is_open(name));
        names.extend(
            blocked
                .filter(|it| is_whole || is_in_use(it))
                .map(String::as_str),
        );
        names.extend(self.reports.keys().map(|it| it.service.as_str()));
        // Such names have no obstacle in a catalog, but `imports` or a typo may take their targets.
        if is_whole || self.has_unknown_target(ANY_SERVICE) {
            let listed = self.catalogs.values().flat_map(|it| it.listed.keys());
            names.extend(listed.map(String::as_str));
        }
        let mut flaws = Vec::from_iter(names.into_iter().flat_map(|name| self.flaws(name)));

        let mut findings = Vec::new();
        for (blocked, witnesses) in &self.reports {
            let severity = match witnesses.is_stranded {
                true => Severity::Failure,
                false => Severity::Warning,
            };
            let explains = |it: &&mut Flaw<'_>| {
                (&*it.datacenter, &*it.service) == (&blocked.datacenter, &blocked.service)
            };
            match flaws.iter_mut().find(explains) {
                Some(flaw) if severity.rank() < flaw.severity.rank() => flaw.severity = severity,
                Some(_) => {}
                None => findings.push(findings::of_report(blocked, &witnesses.nodes, severity)),
            }
        }

        let mut by_cause = BTreeMap::<_, Vec<_>>::new();
        for flaw in &flaws {
            let is_intended = flaw.severity.rank() > Severity::Warning.rank();
            if is_whole || !is_intended {
                let rank = is_intended.then(|| flaw.severity.rank());
                let key = (rank, &flaw.datacenter, flaw.cause);
                by_cause.entry(key).or_default().push(flaw);
            }
        }
        let of_cause = |flaws: &Vec<_>| findings::of_cause(&self.own, flaws);
        findings.extend(by_cause.values().filter_map(of_cause));
        findings
    }

    /// The working targets of a service that is down here, the best first. `None`: this datacenter
    /// cannot tell.
    pub fn substitutes(&self, service: &str) -> Option<Vec<&Target>> {
        let considered = self.down.get(service)?;
        let is_blocked = |target: &Target| {
            let (catalog, service) = (self.catalogs.get(&target.id.datacenter), &target.id.service);
            catalog.is_some_and(|it| it.find(service).is_some() && !it.is_open(service))
        };
        let mut ranked = Vec::from_iter(considered.iter().filter(|one| one.may_work()));
        ranked.sort_by_key(|one| Reverse(one.availability));
        let (mut working, mut follows_doubt) = (Vec::new(), false);
        for one in ranked {
            let is_outranked = follows_doubt && self.is_assumed(&one.target);
            if !is_blocked(&one.target) && !is_outranked {
                working.push(&*one.target);
            }
            follows_doubt |= self.is_doubtful(&one.target);
        }
        let is_known = !working.is_empty() || considered.iter().all(|it| it.availability.is_some());
        is_known.then_some(working)
    }

    fn find(&self, target: &Target) -> Option<&ServiceReadiness> {
        let catalog = self.catalogs.get(&target.id.datacenter)?;
        catalog.find(&target.id.service)
    }

    /// Whether callers get the addresses of a target although no route to them is known.
    fn is_doubtful(&self, target: &Target) -> bool {
        let found = self.find(target);
        found.is_some_and(|it| it.obstacle() == Obstacle::ConnectExport)
    }

    /// Whether the route to a target is assumed. Only then does another datacenter list addresses.
    fn is_assumed(&self, target: &Target) -> bool {
        let found = self
            .find(target)
            .filter(|_| target.id.datacenter != self.own);
        found.is_some_and(|it| it.obstacle() == Obstacle::None && !it.addresses.is_empty())
    }

    /// Whether an agent reports that its connections to a target fail.
    pub fn is_reported(&self, target: &Target) -> bool {
        self.reports_on(target).any(|it| it.port.is_none())
    }

    /// Whether an agent reports that its lookups lead to a target whose port it cannot offer.
    pub fn lacks_port(&self, target: &Target) -> bool {
        self.reports_on(target).any(|it| it.port.is_some())
    }

    fn reports_on(&self, target: &Target) -> impl Iterator<Item = &Blocked> {
        let (all, id) = (self.reports.keys(), &target.id);
        all.filter(|it| it.datacenter == *id.datacenter && it.service == *id.service)
    }

    fn is_known(&self, datacenter: &str) -> bool {
        *self.own == *datacenter
            || self
                .datacenters
                .iter()
                .any(|it| *it.datacenter == *datacenter)
    }

    fn has_unknown_target(&self, name: &str) -> bool {
        self.rules.plan(&Request::plain(name)).is_ok_and(|plan| {
            let (targets, skipped) = targets(&plan, &self.datacenters);
            targets.iter().any(|it| !self.is_known(&it.id.datacenter))
                || skipped
                    .iter()
                    .any(|it| matches!(it, RuleError::UnknownDatacenter(_)))
        })
    }

    fn is_open(&self, datacenter: &str, service: &str) -> bool {
        self.catalogs
            .get(datacenter)
            .is_some_and(|it| it.is_open(service))
    }

    /// Whether `federation quorum` has defined this service without an export. Programs use the
    /// member of their own datacenter, and only the members connect to each other.
    fn is_local_part_of_quorum(&self, service: &str) -> bool {
        let has_peers = |quorum: &str| self.is_open(&self.own, &format!("{quorum}-peer"));
        service.starts_with("quorum-")
            && (has_peers(service) || service.strip_suffix("-health").is_some_and(has_peers))
    }

    /// The obstacles on the ways of one name.
    fn flaws(&self, name: &str) -> Vec<Flaw<'_>> {
        let Ok(plan) = self.rules.plan(&Request::plain(name)) else {
            return Vec::new();
        };
        let (mut remote, skipped) = targets(&plan, &self.datacenters);
        remote.retain(|target| !plan.is_own(&target.id.datacenter));
        let is_open = |it: &&Arc<Target>| self.is_open(&it.id.datacenter, &it.id.service);
        let open = Vec::from_iter(remote.iter().filter(is_open));
        let is_here = self.is_open(&self.own, name);

        let is_drained = |target: &Target| plan.kept_percent(target).is_some();
        let is_needed = match self.down.contains_key(name) {
            true => self.substitutes(name).is_some_and(|it| it.is_empty()),
            false => is_drained(&plan.first) && open.iter().all(|it| is_drained(it)),
        };
        let severity = |is_fault: bool| match () {
            () if !is_fault || !is_here && open.is_empty() => Severity::Note,
            () if is_needed => Severity::Failure,
            () => Severity::Warning,
        };
        let flaw = |cause, datacenter: &Arc<str>, service: &Arc<str>, is_fault| Flaw {
            cause,
            datacenter: datacenter.clone(),
            service: service.clone(),
            address: "",
            severity: severity(is_fault),
        };

        // A hidden service may not exist at all, so only a rule that evidently expects it makes a fault.
        let is_blind = |target: &Arc<Target>| {
            let catalog = self.catalogs.get(&target.id.datacenter);
            !plan.is_for_all() || catalog.is_some_and(|it| it.shows_nothing())
        };
        let is_expected = |target: &Arc<Target>| {
            plan.names_datacenter(&target.id.datacenter) && is_blind(target)
                || open.is_empty() && remote.iter().all(is_blind)
        };

        // A datacenter may join later, so an unknown one is a fault only if the rule has no other.
        let is_lost = remote.iter().all(|it| !self.is_known(&it.id.datacenter));

        let (mut flaws, mut follows_doubt) = (Vec::new(), false);
        for target in &remote {
            let (datacenter, service) = (&target.id.datacenter, &target.id.service);
            if !self.is_known(datacenter) {
                flaws.push(flaw(Cause::Unknown, datacenter, service, is_lost));
            }
            if follows_doubt && self.is_assumed(target) {
                flaws.push(flaw(Cause::Outranked, datacenter, service, true));
            }
            follows_doubt |= self.is_doubtful(target);
            let Some(found) = self
                .find(target)
                .filter(|it| it.obstacle() != Obstacle::None)
            else {
                continue;
            };
            let is_fault = match found.obstacle() {
                // Nothing shows that the DNS token is meant to read this name.
                Obstacle::ServiceRead if !is_here && open.is_empty() => continue,
                // A datacenter may well keep everything to itself.
                Obstacle::ReadExport if plan.is_for_all() => false,
                Obstacle::ServiceRead | Obstacle::ReadExport => is_here && is_expected(target),
                _ => true,
            };
            let cause = match found.is_partial {
                true => Cause::SomeInstances(found.obstacle()),
                false => Cause::Obstacle(found.obstacle()),
            };
            flaws.push(Flaw {
                address: &found.address,
                severity: match plan.is_for_all() && self.is_local_part_of_quorum(name) {
                    true => Severity::Planned,
                    false => severity(is_fault),
                },
                ..flaw(cause, datacenter, service, is_fault)
            });
        }
        flaws.extend(skipped.iter().filter_map(|reason| match reason {
            RuleError::UnknownDatacenter(datacenter) => Some(flaw(
                Cause::Unknown,
                datacenter,
                &plan.first.id.service,
                is_lost,
            )),
            RuleError::NotImported(id) => Some(Flaw {
                severity: Severity::Planned,
                ..flaw(Cause::Imports, &id.datacenter, &id.service, false)
            }),
            _ => None,
        }));
        flaws
    }
}
