//! The rules of `service-resolver` entries, and the plan that they give a request.

use std::borrow::Cow;
use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use causeway_api::config_entry::routing::{
    ANY_SUBSET, FailoverRule, MAX_FALLBACKS, Reference, Routing,
};
use causeway_proto::catalog::{Locality, ServiceHealth};
use causeway_proto::config::{Drain, Entry, Imports};
use causeway_proto::drain::{kept_percent, stays_local};
use causeway_proto::imports::is_imported;
use causeway_proto::kinds::SERVICE_RESOLVER;
use causeway_proto::selector::Selector;
use causeway_util::duration;
use causeway_util::filter::FilterError;
use causeway_util::pattern::Budget;

use super::{Area, KnownDatacenter, Matcher, Place, Request, Target, TargetId, UNRESOLVED};
use crate::views::ServiceView;

/// Default time for which a preferred target must be healthy before it answers again.
const DEFAULT_HYSTERESIS: Duration = Duration::from_secs(10);
/// The servers' own service. The entry for all services does not apply to it.
const SERVERS_SERVICE: &str = "consul";
/// The name of the entry for all services that have none of their own.
pub(super) const ANY_SERVICE: &str = "*";
/// Maximum number of redirects that are followed. A longer chain is taken for a loop.
const MAX_REDIRECTS: usize = 8;

/// Why the rules give a request no target.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RuleError {
    /// The agent has neither read the rules from its servers nor saved any.
    #[error(
        "this agent has not received the service-resolver entries from its servers yet; check \
         that it reaches them"
    )]
    NotKnown,
    /// The subset is not defined.
    #[error(
        "service {service:?} has no subset {subset:?}; add it to Subsets in its service-resolver"
    )]
    UnknownSubset { service: Arc<str>, subset: Arc<str> },
    /// The subset's filter cannot be compiled. Another release has accepted it.
    #[error("correct the subset {subset:?} in the service-resolver {entry:?}: {reason}")]
    InvalidSubset {
        entry: String,
        subset: Arc<str>,
        reason: Box<FilterError>,
    },
    /// The redirects from this service do not end.
    #[error("the redirects of service {0:?} form a loop; correct their service-resolver entries")]
    RedirectLoop(Arc<str>),
    /// The rules lead to a datacenter that must not answer.
    #[error(
        "\"imports\" does not allow {0}; add it on the servers, or change the service-resolver"
    )]
    NotImported(TargetId),
    /// The rule names a datacenter whose distance cannot be measured.
    #[error("the gateways know no datacenter {0:?}; check its spelling in the service-resolver")]
    UnknownDatacenter(Arc<str>),
    /// The rule has more targets than are followed.
    #[error("only the first {MAX_FALLBACKS} failover targets are followed")]
    TooManyTargets,
    /// A later release wrote the entry.
    #[error("this agent cannot read the service-resolver {entry:?}; upgrade the agent: {reason}")]
    Unreadable { entry: String, reason: String },
}

/// One entry.
#[derive(Debug)]
struct Rule {
    name: String,
    routing: Routing,
    /// Compiled when a lookup first needs one, so that other agents pay nothing for them.
    subsets: OnceLock<BTreeMap<String, Result<Matcher, FilterError>>>,
    hysteresis: Duration,
    only_passing: bool,
    /// The log index of the write.
    index: u64,
}

impl Rule {
    fn of(entry: &Entry) -> Result<Self, RuleError> {
        let unreadable = |reason: String| RuleError::Unreadable {
            entry: entry.name.clone(),
            reason,
        };
        let routing = Routing::of(entry).map_err(|error| unreadable(error.to_string()))?;
        let resolver = entry.resolver.clone().unwrap_or_default();
        let hysteresis = Some(&resolver.hysteresis).filter(|text| !text.is_empty());
        Ok(Self {
            name: entry.name.clone(),
            // An entry from a newer server may have a format that this release cannot parse.
            hysteresis: hysteresis
                .and_then(|text| duration::parse(text).ok())
                .unwrap_or(DEFAULT_HYSTERESIS),
            only_passing: resolver.only_passing,
            index: entry.modify_index,
            routing,
            subsets: OnceLock::new(),
        })
    }

    fn subset(&self, name: &str) -> Option<&Result<Matcher, FilterError>> {
        let compile = || {
            let mut budget = Budget::default();
            let mut subsets = BTreeMap::new();
            for (name, subset) in &self.routing.subsets {
                let filter = Some(subset.filter.clone()).filter(|text| !text.is_empty());
                let selector = Selector {
                    filters: filter.into_iter().collect(),
                    only_passing: subset.only_passing,
                    ..Selector::default()
                };
                subsets.insert(name.clone(), Matcher::with_budget(selector, &mut budget));
            }
            subsets
        };
        self.subsets.get_or_init(compile).get(name)
    }
}

impl PartialEq for Rule {
    fn eq(&self, other: &Self) -> bool {
        self.name == other.name
            && self.routing == other.routing
            && self.hysteresis == other.hysteresis
            && self.only_passing == other.only_passing
    }
}

/// The rules of all services, as one datacenter applies them.
#[derive(Debug, PartialEq)]
pub struct Rules {
    own: Arc<str>,
    /// By the name of the entry, in lower case.
    by_name: HashMap<Box<str>, Result<Arc<Rule>, RuleError>>,
    imports: Option<Imports>,
    /// The drains that are in effect. Their times do not count.
    pub drains: Vec<Drain>,
    /// The locality of the agent that applies them.
    pub locality: Option<Locality>,
    /// The epoch at which lookups start under these rules. An epoch numbers a period in which one
    /// target answers a lookup, and later rules start at a higher one.
    pub first_epoch: u64,
}

/// A target that takes over from the first one.
#[derive(Debug, Clone)]
pub struct Fallback {
    pub target: Arc<Target>,
    /// Its place in the list, or the round-trip time in microseconds. Lower is preferred.
    pub cost: u64,
}

/// The meaning that the rules give a request.
#[derive(Debug)]
pub struct Plan {
    pub request: Request,
    /// The target that answers while it has a healthy instance.
    pub first: Arc<Target>,
    /// The names of the entries that apply, in the order of their redirects.
    pub entries: Vec<String>,
    /// Time for which a preferred target must be healthy before it answers again.
    pub hysteresis: Duration,
    /// The log index at which the entry with the failover rule was written.
    pub(crate) rule_index: u64,
    /// Whether a redirect, a subset or `PrioritizeByLocality` applies.
    pub is_routed: bool,
    /// Whether the last of these does.
    pub prioritizes_by_locality: bool,
    has_last_resort: bool,
    failover: Option<FailoverRule>,
    /// The parts of the lookups that datacenters get; empty: the first target gets all.
    shares: BTreeMap<String, u32>,
    rules: Arc<Rules>,
}

/// A target, and the entries that led to it.
struct Route<'a> {
    target: Target,
    rules: Vec<&'a Rule>,
    is_redirected: bool,
}

/// Applies a reference to a datacenter, service and subset. A subset belongs to its service, so it
/// is dropped when the service changes.
fn follow(from: &TargetId, to: &Reference) -> TargetId {
    let or = |text: &str, otherwise: &Arc<str>| match text {
        "" => otherwise.clone(),
        text => text.to_lowercase().into(),
    };
    let kept_subset = if to.leaves(&from.service) {
        Arc::default()
    } else {
        from.subset.clone()
    };
    TargetId {
        datacenter: or(to.place(), &from.datacenter),
        service: or(&to.service, &from.service),
        subset: or(&to.service_subset, &kept_subset),
    }
}

impl Rules {
    /// Parses the servers' entries. `own` is this datacenter, and `imports` says which others may
    /// answer for its names.
    pub fn new(own: &str, entries: &[Entry], imports: Option<Imports>) -> Self {
        let resolvers = entries
            .iter()
            .filter(|entry| entry.kind == SERVICE_RESOLVER);
        let by_name = resolvers.map(|entry| {
            (
                entry.name.to_lowercase().into(),
                Rule::of(entry).map(Arc::new),
            )
        });
        Self {
            own: own.into(),
            by_name: by_name.collect(),
            imports,
            drains: Vec::new(),
            locality: None,
            first_epoch: 0,
        }
    }

    /// The rules of an agent that has not read any yet: no other datacenter may answer.
    pub fn unknown(own: &str) -> Self {
        Self::new(own, &[], Some(Imports::default()))
    }

    /// The entry for all services alone, with any datacenter allowed to answer.
    pub(super) fn without_imports(&self) -> Arc<Self> {
        let mut rules = Self::new(&self.own, &[], None);
        let for_all = self.by_name.get(ANY_SERVICE).cloned();
        rules
            .by_name
            .extend(for_all.map(|rule| (ANY_SERVICE.into(), rule)));
        Arc::new(rules)
    }

    /// Makes these rules the successors of `old`, after which they are equal unless they differ in
    /// content. Unchanged entries keep their compiled subsets.
    pub fn succeed(&mut self, old: &Self) {
        for (name, rule) in &mut self.by_name {
            if let Some(same) = old.by_name.get(name).filter(|old| **old == *rule) {
                rule.clone_from(same);
            }
        }
        self.first_epoch = old.first_epoch;
        self.locality.clone_from(&old.locality);
    }

    fn find(&self, service: &str) -> Result<Option<&Rule>, RuleError> {
        let mut found = self.by_name.get(service);
        if found.is_none() && service != SERVERS_SERVICE {
            found = self.by_name.get(ANY_SERVICE);
        }
        found
            .map(|rule| rule.as_deref().map_err(Clone::clone))
            .transpose()
    }

    fn leading_elsewhere(&self) -> impl Iterator<Item = &str> {
        let leads = |rule: &Rule| {
            rule.routing.redirect.is_some()
                || !rule.routing.failover.is_empty()
                || !rule.routing.shares.is_empty()
        };
        let rules = self
            .by_name
            .iter()
            .filter(move |(_, rule)| rule.as_deref().is_ok_and(leads));
        rules.map(|(name, _)| &**name)
    }

    /// The services whose own entry has a failover or a redirect.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.leading_elsewhere().filter(|name| *name != ANY_SERVICE)
    }

    /// The names of the entries with `Listed`, which may include that for all services.
    pub fn listed(&self) -> impl Iterator<Item = &str> {
        self.by_name
            .keys()
            .map(|name| &**name)
            .filter(|name| self.is_listed(name))
    }

    /// Whether the entry that applies to a service has `Listed`.
    pub fn is_listed(&self, service: &str) -> bool {
        matches!(self.find(service), Ok(Some(rule)) if rule.routing.listed)
    }

    /// Whether any entry has subsets, a redirect or `PrioritizeByLocality`.
    pub fn has_routing(&self) -> bool {
        let mut rules = self.by_name.values().flatten();
        rules.any(|rule| {
            rule.routing.redirect.is_some()
                || !rule.routing.subsets.is_empty()
                || rule.routing.prioritizes_by_locality
        })
    }

    /// Whether any entry has a failover or a redirect.
    pub fn may_lead_elsewhere(&self) -> bool {
        self.leading_elsewhere().next().is_some()
    }

    /// Whether the service, or the one that it is redirected to, has a subset of this name.
    pub fn has_subset(&self, service: &str, subset: &str) -> bool {
        let request = Request {
            subset: subset.into(),
            ..Request::plain(service)
        };
        subset != UNRESOLVED
            && !subset.is_empty()
            && matches!(
                self.route_of(&request),
                Ok(_) | Err(RuleError::InvalidSubset { .. })
            )
    }

    /// The subset that names all of a service's instances. It is empty where the plain name does,
    /// so that both share a virtual address.
    pub fn whole_subset(&self, service: &str) -> &'static str {
        let is_whole =
            |rule: &Rule| rule.routing.default_subset.is_empty() && rule.routing.redirect.is_none();
        match self.find(service) {
            Ok(rule) if rule.is_none_or(is_whole) => "",
            _ => UNRESOLVED,
        }
    }

    /// Applies the subset and the health rule of a service's entry, but not its redirect. The
    /// subset of `named` is as in a [`Request`].
    pub fn target(&self, named: TargetId, matcher: Matcher) -> Result<Target, RuleError> {
        let named_subset = named.subset.clone();
        if *named_subset == *UNRESOLVED {
            let id = TargetId {
                subset: Arc::default(),
                ..named
            };
            return Ok(Target {
                id,
                named_subset,
                matcher,
            });
        }

        let rule = self.find(&named.service)?;
        let mut matcher = matcher.with_only_passing(rule.is_some_and(|rule| rule.only_passing));
        let mut id = named;
        if let Some(rule) = rule
            && id.subset.is_empty()
        {
            id.subset = rule.routing.default_subset.as_str().into();
        }
        if !id.subset.is_empty() {
            let Some((rule, subset)) = rule.and_then(|rule| Some((rule, rule.subset(&id.subset)?)))
            else {
                return Err(RuleError::UnknownSubset {
                    service: id.service,
                    subset: id.subset,
                });
            };
            let subset = subset.as_ref().map_err(|error| RuleError::InvalidSubset {
                entry: rule.name.clone(),
                subset: id.subset.clone(),
                reason: Box::new(error.clone()),
            })?;
            matcher = matcher.within(subset);
        }
        Ok(Target {
            id,
            named_subset,
            matcher,
        })
    }

    /// Follows redirects. With `is_pinned`, they do not change the datacenter.
    fn route(
        &self,
        start: TargetId,
        is_pinned: bool,
        matcher: &Matcher,
    ) -> Result<Route<'_>, RuleError> {
        let mut at = start.clone();
        let mut rules = Vec::new();
        while let Some(rule) = self.find(&at.service)? {
            if rules.len() > MAX_REDIRECTS {
                return Err(RuleError::RedirectLoop(start.service));
            }
            rules.push(rule);
            let Some(redirect) = &rule.routing.redirect else {
                break;
            };

            let mut next = follow(&at, redirect);
            if is_pinned {
                next.datacenter = at.datacenter.clone();
            }
            // A subset that was asked for is never dropped silently.
            let stays =
                !start.subset.is_empty() || next.subset.is_empty() || next.service == at.service;
            if stays && !at.subset.is_empty() {
                next.subset = at.subset.clone();
            }
            let is_last = next.service == at.service;
            at = next;
            if is_last {
                break;
            }
        }

        let is_redirected = at != start;
        Ok(Route {
            target: self.target(at, matcher.clone())?,
            rules,
            is_redirected,
        })
    }

    fn route_of(&self, request: &Request) -> Result<Route<'_>, RuleError> {
        let datacenter = match &request.place {
            Place::Datacenter(name) => name.clone(),
            Place::Default | Place::Any => self.own.clone(),
        };
        let start = TargetId {
            datacenter,
            service: request.service.clone(),
            subset: request.subset.clone(),
        };
        if *request.subset != *UNRESOLVED {
            return self.route(start, request.place != Place::Default, &request.matcher);
        }

        let mut target = self.target(start, request.matcher.clone())?;
        target.named_subset = self.whole_subset(&request.service).into();
        Ok(Route {
            target,
            rules: Vec::new(),
            is_redirected: false,
        })
    }

    fn check_imported(&self, id: &TargetId) -> Result<(), RuleError> {
        if id.datacenter == self.own
            || is_imported(self.imports.as_ref(), &id.datacenter, &id.service)
        {
            Ok(())
        } else {
            Err(RuleError::NotImported(id.clone()))
        }
    }

    /// Applies the rules to a request.
    pub fn plan(self: &Arc<Self>, request: &Request) -> Result<Plan, RuleError> {
        let Route {
            target,
            rules,
            is_redirected,
        } = self.route_of(request)?;
        let last = rules.last();
        let (mut failover, hysteresis) = match request.place {
            Place::Datacenter(_) => (None, Duration::ZERO),
            Place::Any => (
                Some(FailoverRule {
                    nearest: true,
                    ..FailoverRule::default()
                }),
                Duration::ZERO,
            ),
            Place::Default => {
                self.check_imported(&target.id)?;
                let all = last.map(|rule| &rule.routing.failover);
                let failover =
                    all.and_then(|all| all.get(&*target.id.subset).or(all.get(ANY_SUBSET)));
                (
                    failover.cloned(),
                    last.map_or(DEFAULT_HYSTERESIS, |rule| rule.hysteresis),
                )
            }
        };

        let routing = last.map(|rule| &rule.routing);
        let shares = match routing {
            Some(routing) if request.place == Place::Default => routing.shares.clone(),
            _ => Default::default(),
        };
        // Shares move lookups between datacenters, so they imply a rule for failovers.
        if failover.is_none() && !shares.is_empty() {
            failover = Some(FailoverRule::default());
        }
        // A failed instance may still have the tag of a role that it has lost.
        let has_last_resort = routing.is_some_and(|routing| routing.last_resort)
            && !target.matcher.selector().is_narrow();
        let prioritizes_by_locality = self.locality.is_some()
            && !matches!(request.place, Place::Datacenter(_))
            && routing.is_some_and(|routing| routing.prioritizes_by_locality);
        let is_routed = is_redirected || !target.id.subset.is_empty() || prioritizes_by_locality;
        Ok(Plan {
            request: request.clone(),
            first: Arc::new(target),
            entries: rules.iter().map(|rule| rule.name.clone()).collect(),
            hysteresis,
            rule_index: last.map_or(0, |rule| rule.index),
            is_routed,
            has_last_resort,
            prioritizes_by_locality,
            failover,
            shares,
            rules: self.clone(),
        })
    }
}

impl Plan {
    /// Whether another target may take over from the first.
    pub fn can_fail_over(&self) -> bool {
        self.failover.is_some()
    }

    /// The percentage of the lookups that a drain leaves to a target; `None`: it is not drained.
    pub fn kept_percent(&self, target: &Target) -> Option<u32> {
        if !self.can_fail_over() {
            return None;
        }
        let TargetId {
            datacenter,
            service,
            ..
        } = &target.id;
        kept_percent(&self.rules.drains, datacenter, service)
    }

    /// Whether lookups may leave a target that has a healthy instance.
    pub fn is_steered(&self) -> bool {
        let spills = self
            .failover
            .as_ref()
            .is_some_and(|rule| rule.min_healthy.is_some());
        spills || !self.shares.is_empty() || self.kept_percent(&self.first).is_some()
    }

    /// The number that `Shares` gives a target. Other services and subsets have none.
    pub fn share_of(&self, target: &Target) -> u32 {
        let id = &target.id;
        if id.service != self.first.id.service || id.subset != self.first.id.subset {
            return 0;
        }
        self.shares.get(&*id.datacenter).copied().unwrap_or(0)
    }

    /// The datacenters in `Shares`, each with its number.
    pub fn shares(&self) -> &BTreeMap<String, u32> {
        &self.shares
    }

    /// Whether `Shares` is the only rule that names other targets.
    pub fn has_only_shares(&self) -> bool {
        let names_nothing = |rule: &FailoverRule| {
            !rule.nearest
                && rule.datacenters.is_empty()
                && rule.targets.is_empty()
                && rule.default == Reference::default()
        };
        !self.shares.is_empty() && self.failover.as_ref().is_none_or(names_nothing)
    }

    /// The sum of `Shares`.
    pub(super) fn total_shares(&self) -> f64 {
        self.shares.values().copied().map(f64::from).sum()
    }

    /// The part of its lookups that a target takes with the instances of a view, from 0 to 1.
    pub fn strength(&self, target: &Target, view: &ServiceView) -> f64 {
        self.strength_of(target, view.instances.iter().map(|instance| &**instance))
    }

    fn strength_of<'a>(
        &self,
        target: &Target,
        instances: impl Iterator<Item = &'a ServiceHealth> + Clone,
    ) -> f64 {
        let mut healthy = instances.clone().filter(|instance| target.admits(instance));
        let Some(min_healthy) = self.failover.as_ref().and_then(|rule| rule.min_healthy) else {
            return if healthy.next().is_some() { 1.0 } else { 0.0 };
        };
        let registered = instances.filter(|instance| {
            target
                .matcher
                .check_scope(&target.id.datacenter, instance)
                .is_ok()
        });
        min_healthy.strength(healthy.count(), registered.count())
    }

    /// The smallest area around this agent that can take all its lookups, if `PrioritizeByLocality`
    /// applies. It does not for other datacenters, whose gateways choose the instance.
    pub fn area<'a>(
        &self,
        target: &Target,
        instances: impl Iterator<Item = &'a ServiceHealth> + Clone,
    ) -> Option<Area> {
        if !self.prioritizes_by_locality || !self.is_own(&target.id.datacenter) {
            return None;
        }
        let locality = self.rules.locality.as_ref()?;
        Area::around(locality).find(|area| {
            let inside = instances.clone().filter(|instance| area.contains(instance));
            self.strength_of(target, inside) >= 1.0
        })
    }

    /// The conditions for a DNS answer: those of the target, unless `PrioritizeByLocality` or
    /// `LastResort` applies. The latter does not for other datacenters, whose gateways connect to
    /// healthy instances only.
    pub fn answer_matcher<'a>(&self, target: &'a Target, view: &ServiceView) -> Cow<'a, Matcher> {
        if let Some(area) = self.area(target, view.instances.iter().map(|instance| &**instance)) {
            return Cow::Owned(target.matcher.confined_to(area));
        }
        let is_last_resort = self.has_last_resort
            && self.is_own(&target.id.datacenter)
            && target.select(view).next().is_none();
        if is_last_resort {
            Cow::Owned(target.matcher.as_last_resort())
        } else {
            Cow::Borrowed(&target.matcher)
        }
    }

    /// Whether `LastResort` finds an instance in this view of the first target.
    pub fn has_last_resort_in(&self, view: &ServiceView) -> bool {
        let datacenter = &self.first.id.datacenter;
        self.has_last_resort
            && self.is_own(datacenter)
            && self
                .first
                .matcher
                .as_last_resort()
                .select(datacenter, view)
                .next()
                .is_some()
    }

    /// Whether a healthy instance in this view of the first target keeps all lookups there.
    pub fn stays_local(&self, view: &ServiceView) -> bool {
        self.is_own(&self.first.id.datacenter)
            && view
                .instances
                .iter()
                .any(|one| stays_local(one) && self.first.admits(one))
    }

    /// Whether the first target takes all lookups with this view, so that no other view matters.
    pub fn is_served_by_first(&self, view: &ServiceView) -> bool {
        self.shares.is_empty()
            && self.kept_percent(&self.first).is_none()
            && self.strength(&self.first, view) >= 1.0
            || self.stays_local(view)
    }

    /// Whether the round-trip time orders the fallbacks.
    pub fn is_by_distance(&self) -> bool {
        self.failover.as_ref().is_some_and(|rule| rule.nearest)
    }

    /// Whether the rule spells out this datacenter, and does not merely find it by its distance.
    pub(super) fn names_datacenter(&self, datacenter: &str) -> bool {
        let names = |to: &Reference| to.place().eq_ignore_ascii_case(datacenter);
        let lists = |rule: &FailoverRule| rule.listed().iter().chain([&rule.default]).any(names);
        *self.first.id.datacenter == *datacenter
            || self.shares.contains_key(datacenter)
            || self.failover.as_ref().is_some_and(lists)
    }

    /// Whether the entry for all services is the only one that applies.
    pub fn is_for_all(&self) -> bool {
        self.entries == [ANY_SERVICE]
    }

    /// Whether a target may be another service than the requested one.
    pub fn names_other_services(&self) -> bool {
        let service = &self.request.service;
        let leaves = |rule: &FailoverRule| {
            rule.targets
                .iter()
                .chain([&rule.default])
                .any(|to| to.leaves(service))
        };
        self.first.id.service != *service || self.failover.as_ref().is_some_and(leaves)
    }

    /// Whether this is the datacenter that applies the rules.
    pub fn is_own(&self, datacenter: &str) -> bool {
        *self.rules.own == *datacenter
    }

    /// Whether the rules, and not the client, have chosen a target in another datacenter.
    pub fn chooses(&self, target: &Target) -> bool {
        !matches!(self.request.place, Place::Datacenter(_)) && !self.is_own(&target.id.datacenter)
    }

    /// The [`Rules::first_epoch`] of its rules.
    pub fn first_epoch(&self) -> u64 {
        self.rules.first_epoch
    }

    /// Whether both have the same first target, and the same rule for leaving it.
    pub fn fails_over_like(&self, other: &Self) -> bool {
        self.first == other.first
            && self.failover == other.failover
            && self.shares == other.shares
            && self.hysteresis == other.hysteresis
    }

    /// Whether it was made from these very rules.
    pub fn is_of(&self, rules: &Arc<Rules>) -> bool {
        Arc::ptr_eq(&self.rules, rules)
    }

    /// The fallbacks in the order of preference, and the reasons why others cannot be used.
    pub fn fallbacks(&self, datacenters: &[KnownDatacenter]) -> (Vec<Fallback>, Vec<RuleError>) {
        self.fallbacks_including(None, datacenters)
    }

    /// As [`Plan::fallbacks`], but the target that is `serving` stays among them when others become
    /// nearer, because those may not have the service.
    pub fn fallbacks_including(
        &self,
        serving: Option<&TargetId>,
        datacenters: &[KnownDatacenter],
    ) -> (Vec<Fallback>, Vec<RuleError>) {
        let Some(rule) = &self.failover else {
            return Default::default();
        };
        let mut references = rule.listed();
        if references.is_empty() {
            references.push(rule.default.clone());
            if rule.nearest {
                let others = datacenters.iter().map(|known| &known.datacenter);
                for name in others.chain([&self.rules.own]) {
                    references.push(Reference {
                        datacenter: name.to_string(),
                        ..rule.default.clone()
                    });
                }
            }
        }

        // A datacenter with the share 0 is a standby.
        let mut shares: Vec<_> = self.shares.iter().collect();
        shares.sort_by_key(|(_, share)| **share == 0);
        let with_share = shares.into_iter().map(|(name, _)| Reference {
            datacenter: name.clone(),
            ..Reference::default()
        });
        references.extend(with_share);

        let from = TargetId {
            subset: self.first.named_subset.clone(),
            ..self.first.id.clone()
        };
        let named = references
            .iter()
            .map(|to| (follow(&from, to), !to.place().is_empty()));
        let mut named: Vec<_> = named.zip(0_u64..).collect();
        let mut errors = Vec::new();
        if rule.nearest {
            let by_name: HashMap<&str, _> = datacenters
                .iter()
                .map(|known| (&*known.datacenter, known))
                .collect();
            let distance = |name: &str| match by_name.get(name) {
                _ if self.is_own(name) => Some((false, 0)),
                known => known.map(|known| (!known.linked, known.rtt_us.unwrap_or(u64::MAX))),
            };
            let unknown = named.extract_if(.., |((id, _), _)| distance(&id.datacenter).is_none());
            errors.extend(unknown.map(|((id, _), _)| RuleError::UnknownDatacenter(id.datacenter)));
            named.sort_by_cached_key(|((id, _), _)| distance(&id.datacenter));
            for ((id, _), cost) in &mut named {
                *cost = distance(&id.datacenter).map_or(u64::MAX, |(_, rtt_us)| rtt_us);
            }
        }

        let mut fallbacks: Vec<Fallback> = Vec::new();
        for ((id, is_pinned), cost) in named {
            let is_always_followed = self.shares.contains_key(&*id.datacenter)
                || rule.nearest
                    && serving.is_some_and(|current| current.datacenter == id.datacenter);
            let is_itself = id == from;
            if fallbacks.len() >= MAX_FALLBACKS && !is_always_followed && !is_itself {
                if !errors.contains(&RuleError::TooManyTargets) {
                    errors.push(RuleError::TooManyTargets);
                }
                continue;
            }
            let is_new = |target: &Target| {
                target.id != self.first.id
                    && fallbacks.iter().all(|other| other.target.id != target.id)
            };
            match self.fallback(id, is_pinned) {
                Ok(target) if is_new(&target) => fallbacks.push(Fallback {
                    target: Arc::new(target),
                    cost,
                }),
                Ok(_) => {}
                Err(error) => errors.push(error),
            }
        }
        (fallbacks, errors)
    }

    /// The redirect of another service is followed. That of the first target's has been already.
    fn fallback(&self, id: TargetId, is_pinned: bool) -> Result<Target, RuleError> {
        let matcher = &self.request.matcher;
        let target = if id.service != self.first.id.service {
            self.rules.route(id, is_pinned, matcher)?.target
        } else if id.subset == self.first.named_subset {
            let id = TargetId {
                datacenter: id.datacenter,
                ..self.first.id.clone()
            };
            Target {
                id,
                ..Target::clone(&self.first)
            }
        } else {
            self.rules.target(id, matcher.clone())?
        };
        self.rules.check_imported(&target.id)?;
        Ok(target)
    }
}

#[cfg(test)]
mod tests {
    use causeway_api::config_entry::config_entry;
    use serde_json::json;

    use super::*;

    #[test]
    fn a_list_of_nine_is_followed_in_full_by_each_datacenter_on_it() {
        let nine = Vec::from_iter((1..=9).map(|n| format!("dc{n}")));
        let stored = [Entry {
            kind: SERVICE_RESOLVER.into(),
            name: "web".into(),
            other: json!({"Failover": {"*": {"Datacenters": nine}}}).to_string(),
            ..Entry::default()
        }];
        for (own, expected) in [
            ("dc1", vec![]),
            ("dc9", vec![]),
            ("dc10", vec![RuleError::TooManyTargets]),
        ] {
            let rules = Arc::new(Rules::new(own, &stored, None));
            let plan = rules.plan(&Request::plain("web")).unwrap();
            let (fallbacks, errors) = plan.fallbacks(&[]);
            assert_eq!((fallbacks.len(), errors), (8, expected), "{own}");
        }
    }

    #[test]
    fn an_entry_has_one_budget_and_is_compiled_once_on_demand() {
        let filter = [r"Node.Node matches `\w{20}`"; 32].join(" or ");
        let mut fields = json!({"Subsets": {"tagged": {"Filter": "a in Service.Tags"}}});
        for n in 0..63 {
            fields["Subsets"][format!("s{n:02}")] = json!({"Filter": filter});
        }
        let stored = [Entry {
            kind: SERVICE_RESOLVER.into(),
            name: "web".into(),
            other: fields.to_string(),
            ..Entry::default()
        }];
        fields["Kind"] = SERVICE_RESOLVER.into();
        fields["Name"] = "web".into();
        let refusal = config_entry(&fields).unwrap_err().to_string();
        assert!(refusal.contains("4 MiB together"), "{refusal}");

        // Release 0.3.0 has stored such entries.
        let rules = Arc::new(Rules::new("dc1", &stored, None));
        let is_compiled =
            |rules: &Rules| rules.find("web").unwrap().unwrap().subsets.get().is_some();
        let plan = |subset: &str| {
            rules.plan(&Request {
                subset: subset.into(),
                ..Request::plain("web")
            })
        };
        assert!(plan("").is_ok() && !is_compiled(&rules));
        assert!(plan("s00").is_ok() && plan("tagged").is_ok());
        assert!(matches!(plan("s62"), Err(RuleError::InvalidSubset { .. })));
        assert!(rules.has_subset("web", "s62"), "it is not taken for a tag");

        let mut next = Rules::new("dc1", &stored, None);
        next.succeed(&rules);
        assert!(is_compiled(&next));
    }
}
