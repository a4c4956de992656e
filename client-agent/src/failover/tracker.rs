//! The failover tracker: keeps the decisions of [`super::machine`] current, and tells DNS and HTTP
//! which datacenter a service is served from.
//!
//! This is the side of failover that has the clock, the tasks and the calls. It has three inputs:
//! the rules and imports, which it follows at the servers ([`rules`]); the datacenters with their
//! round-trip times, which it follows at a gateway once a rule or a lookup needs them
//! ([`datacenters`]); and the views of the service in the candidate datacenters.
//!
//! # The life of a choice
//!
//! A [`Choice`] is a machine with its last [`Decision`], for one service with one set of tags and
//! one notion of health. The choices of a service prefer the same datacenter, so that DNS and HTTP
//! agree. Clients whose token reads other instances than the agent's have choices of their own
//! ([`clients`]).
//!
//! 1. **Made** by the first lookup to which a rule applies. If the needed views are not open,
//!    [`Failover::cached_selection`] has no answer, and [`Failover::decide`] opens them and waits.
//!    No choice is kept for a service that exists nowhere, so made-up names take no memory here.
//! 2. **Evaluated** by every lookup and every tick. A decision records the versions of its inputs,
//!    and the machine runs only if one has changed, a timer is due, or a view had no content.
//! 3. **Moved** when the machine picks another datacenter. That invalidates the [`Guard`]s of
//!    cached answers, and wakes the blocking queries in [`Failover::wait_for_change`].
//! 4. **Dropped**, with the same effects, when the rules change or nobody has used it for a while.
//!
//! While the own datacenter serves, the views of the next three stay open, so that failing over to
//! them costs no network. Otherwise those of all candidates do.
//!
//! # Invariants
//!
//! - The published decision of a choice names the current datacenter of its machine, and waiters
//!   have been sent its number of changes. `Failover::check_invariants` asserts this in tests.
//! - There are at most [`MAX_CHOICES`] choices. Further lookups are decided each time.
//! - A guard's version is read before the datacenter, so a later move always invalidates it.
//!
//! # Timeouts
//!
//! | constant | value | reason |
//! |---|---|---|
//! | [`REEVALUATE_INTERVAL`] | 100 ms | bounds the time until cached answers and waiters see a move |
//! | [`FIRST_LOOKUP_TIMEOUT`] | 1 s | a silent datacenter must not hold up the first lookup |
//! | [`MIN_PREFETCH_INTERVAL`] | 1 s | views that cannot be opened are not tried at every tick |
//! | `DATACENTERS_QUERY_WAIT` | 5 s | bounds the age of round-trip times |
//! | [`CHOICE_IDLE_TIMEOUT`] | 10 min | a choice keeps views of other datacenters open |
//!
//! # Failures
//!
//! Without servers the last rules stay valid, and without a gateway the last datacenters do. Until
//! the servers have sent the imports once, no other datacenter is a candidate. A view that cannot
//! be read counts as a datacenter without instances, and is opened again. A view may lag behind a
//! server's response; [`Failover::settle`] waits for it, so that a client does not get an empty
//! answer while another datacenter is about to take over.
#![allow(
    clippy::disallowed_methods,
    reason = "reads the clock, draws jitter and owns the tasks"
)]

mod clients;
mod datacenters;
mod rules;

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use arc_swap::ArcSwap;
use causeway_proto::channel::Channel;
use causeway_proto::config::{Entry, Imports};
use causeway_util::tasks::Tasks;
use parking_lot::{Mutex, RwLock};
use tokio::sync::{Notify, watch};
use tokio::time::{sleep, timeout_at};
use tokio_util::sync::CancellationToken;

pub use self::clients::ClientFailover;
use self::clients::Clients;
use super::machine::{Availability, Candidate, Machine};
use super::{Definition, Definitions, KnownDatacenter, is_suitable};
use crate::views::{LiveValue, Lookup, ServiceView, ViewVersion, Views};

/// Interval at which idle choices are re-evaluated, and so the maximum delay of a reported change.
const REEVALUATE_INTERVAL: Duration = Duration::from_millis(100);
/// Timeout of a call, on top of the time for which it blocks.
const RPC_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the first lookup waits for other datacenters.
const FIRST_LOOKUP_TIMEOUT: Duration = Duration::from_secs(1);
/// Minimum time between attempts to open the views of a choice.
const MIN_PREFETCH_INTERVAL: Duration = Duration::from_secs(1);
/// Number of other datacenters whose views stay open while the own one answers.
const PREFETCHED_DATACENTERS: usize = 3;
/// Idle time after which a choice is dropped.
const CHOICE_IDLE_TIMEOUT: Duration = Duration::from_secs(600);
/// Maximum number of choices. Beyond it, lookups are decided each time.
const MAX_CHOICES: usize = 4096;
/// Maximum number of services with a rule of their own that are checked for a report of failovers.
const MAX_REPORTED_SERVICES: usize = 1000;
/// Maximum number of services for which such a report opens views of other datacenters.
const MAX_OPENED_FOR_REPORT: usize = 32;
/// Maximum size of a response with entries or datacenters.
const MAX_RESPONSE_BYTES: usize = 64 << 20;

/// A lookup to decide.
#[derive(Debug, Clone, Copy)]
pub struct FailoverQuery<'a> {
    /// Service name in lower case.
    pub name: &'a str,
    /// Required tags, in lower case.
    pub tags: &'a [String],
    /// Whether instances with warnings count as unhealthy.
    pub strict: bool,
    /// Whether to use the nearest datacenter, starting with the own, whatever the definitions are.
    pub any: bool,
}

/// Interval at which a service that exists nowhere is looked for again while a client waits.
const MISSING_SERVICE_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Delay before a datacenter that did not answer is asked again while a client waits for failover.
const SETTLE_RETRY_DELAY: Duration = Duration::from_millis(50);

/// Services that are served from other datacenters.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RemoteServices {
    /// Services with their datacenter.
    pub found: Vec<(String, Arc<str>)>,
    /// Services that are unavailable here, and that were not looked for elsewhere yet.
    pub unchecked: Vec<String>,
}

/// Invalidated when the datacenter of an answer may have changed.
#[derive(Debug, Clone)]
pub struct Guard {
    view_version: Arc<ViewVersion>,
    version: u64,
}

impl Guard {
    /// Whether the selected datacenter is still valid.
    pub fn is_valid(&self) -> bool {
        self.view_version.version() == self.version
    }

    /// Marks the choice as used.
    pub fn touch(&self, now: Instant) {
        self.view_version.touch(now);
    }
}

/// The lookup of a service without tags.
fn plain(name: &str) -> FailoverQuery<'_> {
    FailoverQuery {
        name,
        tags: &[],
        strict: false,
        any: false,
    }
}

/// The datacenter selected for a lookup.
#[derive(Debug, Clone)]
pub struct Selection {
    /// The datacenter; `None`: the own.
    pub datacenter: Option<Arc<str>>,
    /// `None`: the answer must not be cached.
    pub guard: Option<Guard>,
    /// Number of changes of datacenter; set if a definition or `any` applies.
    pub change_count: Option<u64>,
    changes: Option<watch::Receiver<u64>>,
}

impl Selection {
    fn own(guard: Option<Guard>) -> Self {
        Self {
            datacenter: None,
            guard,
            change_count: None,
            changes: None,
        }
    }
}

/// A decision, and the versions of its inputs.
#[derive(Debug, Default)]
struct Decision {
    datacenter: Option<Arc<str>>,
    change_count: u64,
    /// The views and their versions.
    from: Vec<(Arc<ViewVersion>, u64)>,
    /// Version of definitions and datacenters.
    inputs_version: u64,
    /// Whether some view had no content yet.
    unsettled: bool,
    /// When to decide again even without a change.
    wakeup: Option<Instant>,
}

impl Decision {
    fn is_current(&self, inputs_version: u64, now: Instant) -> bool {
        self.inputs_version == inputs_version
            && self.wakeup.is_none_or(|at| now < at)
            && self
                .from
                .iter()
                .all(|(view_version, version)| view_version.version() == *version)
    }
}

struct Choice {
    name: Box<str>,
    tags: Vec<String>,
    strict: bool,
    definition: Arc<Definition>,
    machine: Mutex<Machine>,
    /// The last datacenter that a choice of this service moved to, shared by all of them.
    shared: Arc<Mutex<Option<Arc<str>>>>,
    decided: ArcSwap<Decision>,
    view_version: Arc<ViewVersion>,
    changes: watch::Sender<u64>,
    prefetched_at: Mutex<Option<Instant>>,
}

impl Choice {
    fn query(&self) -> FailoverQuery<'_> {
        FailoverQuery {
            name: &self.name,
            tags: &self.tags,
            strict: self.strict,
            any: false,
        }
    }
}

/// The known datacenters. `known`: whether a gateway has reported them.
#[derive(Debug, Default)]
struct Datacenters {
    list: Vec<KnownDatacenter>,
    known: bool,
}

/// The fields in an [`Arc`], and `has_definitions`, are shared with the decisions for the tokens of
/// clients.
struct Inner {
    views: Views,
    channel: Channel,
    own: Arc<str>,
    definitions: Arc<ArcSwap<Definitions>>,
    /// Whether the servers have sent the definitions and imports. Until then nothing is imported.
    has_definitions: watch::Sender<bool>,
    datacenters: Arc<ArcSwap<Datacenters>>,
    choices: RwLock<HashMap<Box<str>, Arc<Choice>>>,
    /// Wakes the re-evaluation of choices, which rests while there are none.
    chosen: Notify,
    /// Services that were looked for in other datacenters only for a report.
    opened: Mutex<BTreeSet<String>>,
    /// Version of the definitions.
    definitions_version: Arc<ViewVersion>,
    /// Version of definitions and datacenters.
    inputs_version: Arc<AtomicU64>,
    /// Whether the datacenters are needed.
    needs_datacenters: Arc<AtomicBool>,
    wake: Arc<Notify>,
    any: Arc<Definition>,
    clients: Clients,
    started: Instant,
    tasks: Tasks,
    stop: CancellationToken,
}

/// Failover decisions. Cheap to clone.
#[derive(Clone)]
pub struct Failover(Arc<Inner>);

impl std::fmt::Debug for Failover {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Failover").finish_non_exhaustive()
    }
}

impl Failover {
    /// Follows the definitions of the servers behind `channel` until `stop`.
    pub fn start(channel: Channel, views: Views, stop: CancellationToken) -> Self {
        let failover = Self::idle(channel, views, stop);
        let inner = &failover.0;
        inner.has_definitions.send_replace(false);
        inner.tasks.spawn(inner.clone().follow_definitions());
        inner.tasks.spawn(inner.clone().follow_datacenters());
        inner.tasks.spawn(failover.clone().tick());
        inner.tasks.spawn(inner.clone().expire_clients());
        inner.tasks.close();
        failover
    }

    /// Without definitions or tasks.
    pub(crate) fn idle(channel: Channel, views: Views, stop: CancellationToken) -> Self {
        let started = Instant::now();
        let own = Arc::from(views.datacenter());
        Self(Arc::new(Inner {
            views,
            channel,
            own,
            definitions: Arc::default(),
            has_definitions: watch::Sender::new(true),
            datacenters: Arc::default(),
            choices: RwLock::default(),
            chosen: Notify::new(),
            opened: Mutex::default(),
            definitions_version: Arc::new(ViewVersion::new(started)),
            inputs_version: Arc::default(),
            needs_datacenters: Arc::default(),
            wake: Arc::default(),
            any: Arc::new(Definition::any()),
            clients: Clients::default(),
            started,
            tasks: Tasks::new(),
            stop,
        }))
    }

    /// Resolves when the stop token is cancelled and every task has ended.
    pub async fn stopped(&self) {
        self.0.stop.cancelled().await;
        self.0.tasks.wait().await;
    }

    /// The time after this duration, for callers without a clock.
    pub fn deadline(&self, within: Duration) -> Instant {
        Instant::now() + within
    }

    /// The agent's own datacenter.
    pub fn datacenter(&self) -> &str {
        &self.0.own
    }

    /// The datacenter for a lookup, if known from memory.
    pub fn cached_selection(&self, query: FailoverQuery<'_>, now: Instant) -> Option<Selection> {
        self.select(query, now, false)
    }

    /// As [`Failover::cached_selection`], but waits for the first snapshots of the views until the
    /// deadline.
    pub async fn decide(&self, query: FailoverQuery<'_>, deadline: Instant) -> Selection {
        if let Some(selection) = self.select(query, Instant::now(), false) {
            return selection;
        }
        let inner = &*self.0;
        let Some(definition) = inner.definition(query) else {
            return Selection::own(None);
        };
        if query.any {
            let mut has_definitions = inner.has_definitions.subscribe();
            let first = deadline.min(Instant::now() + FIRST_LOOKUP_TIMEOUT);
            let _ = timeout_at(
                first.into(),
                has_definitions.wait_for(|has_definitions| *has_definitions),
            )
            .await;
        }
        let _ = inner
            .views
            .live_service(&inner.own, query.name, deadline)
            .await;
        if !self.is_available_locally(query, definition.only_passing) {
            self.query_candidates(
                query,
                &definition,
                deadline.min(Instant::now() + FIRST_LOOKUP_TIMEOUT),
            )
            .await;
        }
        self.select(query, Instant::now(), true)
            .unwrap_or_else(|| Selection::own(None))
    }

    /// Waits for the first snapshots of the other datacenters that may answer. Returns whether one
    /// of them can: it has a suitable instance, or it neither answered nor refused.
    async fn query_candidates(
        &self,
        query: FailoverQuery<'_>,
        definition: &Definition,
        deadline: Instant,
    ) -> bool {
        let inner = &*self.0;
        if definition.is_measured() && !inner.datacenters.load().known {
            let _ = timeout_at(deadline.into(), inner.fetch_datacenters(0)).await;
        }
        let candidates = inner.candidates(definition, query.name);
        let lookups = candidates
            .iter()
            .map(|(dc, ..)| inner.views.live_service(dc, query.name, deadline));
        let found = futures::future::join_all(lookups).await;
        found.iter().any(|found| match found {
            Ok(live) => {
                has_suitable_instance(live, query.tags, query.strict || definition.only_passing)
            }
            Err(error) => error.is_transient(),
        })
    }

    /// Call this after the servers of the selected datacenter returned no suitable instance, as of
    /// `index`. Waits until another datacenter takes over, or until it is certain that none does:
    /// the agent's view lags behind the servers, and others may not have answered yet. After the
    /// deadline, returns the decision so far.
    pub async fn settle(
        &self,
        query: FailoverQuery<'_>,
        selection: &Selection,
        index: u64,
        deadline: Instant,
    ) -> Selection {
        let waits = async {
            tokio::select! {
                // One datacenter may take over before all have answered.
                () = self.wait_for_change(query, selection) => {}
                () = self.follow_up(query, selection, index, deadline) => {}
            }
        };
        let _ = timeout_at(deadline.into(), waits).await;
        self.decide(query, deadline).await
    }

    /// Whether the datacenter that was asked has a suitable instance again, in a view that is newer
    /// than `index`.
    pub fn is_back(&self, query: FailoverQuery<'_>, selection: &Selection, index: u64) -> bool {
        let inner = &*self.0;
        let strict = query.strict
            || inner
                .definition(query)
                .is_some_and(|definition| definition.only_passing);
        let from = selection.datacenter.as_ref().unwrap_or(&inner.own);
        let view = inner.views.cached_service(from, query.name);
        matches!(view, Lookup::Warm(live) if live.index > index && has_suitable_instance(&live, query.tags, strict))
    }

    async fn follow_up(
        &self,
        query: FailoverQuery<'_>,
        selection: &Selection,
        index: u64,
        deadline: Instant,
    ) {
        let inner = &*self.0;
        let from = selection.datacenter.as_ref().unwrap_or(&inner.own);
        while let Some(definition) = inner.definition(query) {
            let strict = query.strict || definition.only_passing;
            let is_up_to_date = |live: &LiveValue<ServiceView>| {
                live.index >= index || !has_suitable_instance(live, query.tags, strict)
            };
            inner
                .views
                .wait_for_service(from, query.name, is_up_to_date)
                .await;
            let known = match inner.views.cached_service(from, query.name) {
                Lookup::Warm(live) if has_suitable_instance(&live, query.tags, strict) => {
                    Some(live.index)
                }
                _ => None,
            };
            let may_move = match known {
                // With a view as new as the response, the instance is back, or the request has
                // conditions that failover does not know.
                Some(known) => known < index,
                // The own datacenter can take over from any other.
                None => {
                    selection.datacenter.is_some()
                        || self.query_candidates(query, &definition, deadline).await
                }
            };

            if !may_move || self.decide(query, deadline).await.datacenter != selection.datacenter {
                return;
            }
            sleep(SETTLE_RETRY_DELAY).await;
        }
    }

    /// Services that are currently served from other datacenters, among those with a rule of their
    /// own and those recently looked up by this agent.
    ///
    /// For services that were not looked up, this opens views of other datacenters, up to a limit.
    pub async fn remote_services(&self, deadline: Instant) -> RemoteServices {
        let inner = &*self.0;
        let mut known = BTreeSet::new();
        let mut names = BTreeSet::new();
        for choice in inner.choices.read().values() {
            known.insert(choice.name.to_string());
            if choice.decided.load().datacenter.is_some() {
                names.insert(choice.name.to_string());
            }
        }

        let defined: Vec<String> = inner
            .definitions
            .load()
            .names()
            .take(MAX_REPORTED_SERVICES)
            .map(str::to_owned)
            .collect();
        let here = defined
            .iter()
            .map(|name| inner.views.live_service(&inner.own, name, deadline));
        // Services that cannot be read here are looked for elsewhere.
        let _ = futures::future::join_all(here).await;
        names.extend(defined.into_iter().filter(|name| {
            let query = plain(name);
            !self.is_available_locally(
                query,
                inner.definition(query).is_some_and(|d| d.only_passing),
            )
        }));
        {
            let mut opened = inner.opened.lock();
            opened.retain(|name| names.contains(name));
            for name in names.iter().filter(|name| !known.contains(*name)) {
                if opened.len() < MAX_OPENED_FOR_REPORT {
                    opened.insert(name.clone());
                }
            }
            known.extend(opened.iter().cloned());
        }

        let (to_decide, unasked): (Vec<String>, Vec<String>) =
            names.into_iter().partition(|name| known.contains(name));
        let lookups = to_decide.iter().map(|name| async move {
            Some((
                name.clone(),
                self.decide(plain(name), deadline).await.datacenter?,
            ))
        });
        let found = futures::future::join_all(lookups)
            .await
            .into_iter()
            .flatten()
            .collect();
        RemoteServices {
            found,
            unchecked: unasked,
        }
    }

    /// Completes when failover selects another datacenter. Stays pending if the service has no
    /// failover rule.
    pub async fn wait_for_change(&self, query: FailoverQuery<'_>, selection: &Selection) {
        if let (Some(changes), Some(turn)) = (&selection.changes, selection.change_count) {
            // Fails if the choice was dropped; the caller then decides again.
            let _ = changes.clone().wait_for(|now| *now != turn).await;
            return;
        }
        if selection.guard.is_some() {
            return std::future::pending().await;
        }
        loop {
            sleep(MISSING_SERVICE_POLL_INTERVAL).await;
            if self
                .decide(query, Instant::now() + FIRST_LOOKUP_TIMEOUT)
                .await
                .change_count
                .is_some()
            {
                return;
            }
        }
    }

    /// Whether an instance qualifies for this lookup.
    pub fn is_suitable(
        &self,
        query: FailoverQuery<'_>,
        instance: &causeway_proto::catalog::ServiceHealth,
    ) -> bool {
        let only_passing = self.0.definition(query).is_some_and(|d| d.only_passing);
        is_suitable(instance, query.tags, query.strict || only_passing)
    }

    fn is_available_locally(&self, query: FailoverQuery<'_>, only_passing: bool) -> bool {
        match self.0.views.cached_service(&self.0.own, query.name) {
            Lookup::Warm(live) => {
                has_suitable_instance(&live, query.tags, query.strict || only_passing)
            }
            Lookup::Failed(_) | Lookup::Cold => false,
        }
    }

    /// `has_waited`: the caller has waited already, so missing content counts as unavailable.
    fn select(
        &self,
        query: FailoverQuery<'_>,
        now: Instant,
        has_waited: bool,
    ) -> Option<Selection> {
        let inner = &*self.0;
        let guard = Guard {
            version: inner.definitions_version.version(),
            view_version: inner.definitions_version.clone(),
        };
        let Some(definition) = inner.definition(query) else {
            return Some(Selection::own(Some(guard)));
        };
        if query.any {
            inner.request_datacenters();
            if !has_waited && !*inner.has_definitions.borrow() {
                return None;
            }
        }

        let key = key(query);
        let found = inner.choices.read().get(&*key).cloned();
        // A choice created just after new definitions arrived may still hold the old one.
        let current = |choice: &Arc<Choice>| Arc::ptr_eq(&choice.definition, &definition);
        if let Some(choice) = found.filter(current) {
            return Some(inner.selection_of(&choice, now));
        }

        // First lookup: decides only from known content, and keeps a choice only for services that
        // exist.
        let strict = query.strict || definition.only_passing;
        let own = match inner.views.cached_service(&inner.own, query.name) {
            Lookup::Warm(live) => Some(live),
            Lookup::Failed(_) => None,
            Lookup::Cold if has_waited => None,
            Lookup::Cold => return None,
        };
        if !own
            .as_ref()
            .is_some_and(|live| has_suitable_instance(live, query.tags, strict))
        {
            if definition.is_measured() && !inner.datacenters.load().known && !has_waited {
                return None;
            }
            let mut exists = own
                .as_ref()
                .is_some_and(|live| !live.value.instances.is_empty());
            for (dc, ..) in inner.candidates(&definition, query.name) {
                match inner.views.cached_service(&dc, query.name) {
                    Lookup::Warm(live) => exists |= !live.value.instances.is_empty(),
                    Lookup::Cold if !has_waited => return None,
                    Lookup::Cold | Lookup::Failed(_) => {}
                }
            }
            if !exists {
                return Some(Selection::own(None));
            }
        }

        let choice = {
            let mut choices = inner.choices.write();
            match choices
                .get(&*key)
                .filter(|other| Arc::ptr_eq(&other.definition, &definition))
            {
                Some(other) => other.clone(),
                None => {
                    let same = choices.values().find(|other| *other.name == *query.name);
                    let choice = Arc::new(Choice {
                        name: query.name.into(),
                        tags: query.tags.to_vec(),
                        strict,
                        definition,
                        machine: Mutex::default(),
                        shared: same.map(|other| other.shared.clone()).unwrap_or_default(),
                        decided: ArcSwap::from_pointee(Decision {
                            inputs_version: u64::MAX,
                            ..Decision::default()
                        }),
                        view_version: Arc::new(ViewVersion::new(inner.started)),
                        changes: watch::Sender::new(0),
                        prefetched_at: Mutex::new(None),
                    });
                    if choices.len() < MAX_CHOICES {
                        choices.insert(key.into(), choice.clone());
                        inner.chosen.notify_one();
                    }
                    choice
                }
            }
        };

        let selection = inner.selection_of(&choice, now);
        self.0.prefetch_views(&choice, now);
        Some(selection)
    }

    /// Re-evaluates idle choices, so that their timers advance, and keeps their views open.
    async fn tick(self) {
        let inner = &*self.0;
        let mut tick = tokio::time::interval(REEVALUATE_INTERVAL);
        tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            let next = async {
                // A choice that is made in between is notified already.
                if inner.choices.read().is_empty() {
                    inner.chosen.notified().await;
                }
                tick.tick().await
            };
            if inner.stop.run_until_cancelled(next).await.is_none() {
                return;
            }
            self.reevaluate(Instant::now());
        }
    }

    pub(super) fn reevaluate(&self, now: Instant) {
        let inner = &*self.0;
        let all: Vec<_> = {
            let choices = inner.choices.read();
            choices
                .iter()
                .map(|(key, choice)| (key.clone(), choice.clone()))
                .collect()
        };

        for (key, choice) in all {
            // New definitions drop only the choices for the agent's own token at once.
            let is_rule =
                |definition: &Arc<Definition>| Arc::ptr_eq(definition, &choice.definition);
            let is_outdated = !is_rule(&inner.any)
                && !inner
                    .definitions
                    .load()
                    .find(&choice.name)
                    .is_some_and(is_rule);
            if is_outdated || choice.view_version.idle_time(now) > CHOICE_IDLE_TIMEOUT {
                let mut choices = inner.choices.write();
                if choices
                    .get(&*key)
                    .is_some_and(|stored| Arc::ptr_eq(stored, &choice))
                {
                    choices.remove(&*key);
                }
                choice.view_version.invalidate();
                continue;
            }

            inner.update_decision(&choice, now);
            for (view_version, _) in &choice.decided.load().from {
                view_version.touch(now);
            }
            self.0.prefetch_views(&choice, now);
        }
    }

    /// Panics if an invariant of this module does not hold.
    #[cfg(any(test, fuzzing, feature = "testing"))]
    pub(super) fn check_invariants(&self) {
        let choices = self.0.choices.read();
        assert!(
            choices.len() <= MAX_CHOICES,
            "{} choices exceed the limit",
            choices.len()
        );

        for choice in choices.values() {
            // Decisions are published under this lock.
            let machine = choice.machine.lock();
            let decision = choice.decided.load();
            let name = &choice.name;
            assert_eq!(
                decision.datacenter.as_ref(),
                machine.current(),
                "the decision for {name} is not its machine's"
            );
            assert_eq!(
                decision.change_count,
                *choice.changes.borrow(),
                "waiters for {name} missed a change"
            );
        }
    }

    /// Applies new definitions.
    #[cfg(any(test, fuzzing, feature = "testing"))]
    pub fn define(&self, entries: &[Entry]) {
        self.0.define(entries, None);
    }

    /// Applies the datacenters known to the gateways.
    #[cfg(any(test, fuzzing, feature = "testing"))]
    pub fn set_datacenters(&self, list: Vec<KnownDatacenter>) {
        self.0.set_datacenters(list);
    }
}

/// The key of a choice. For plain lookups it is the name, without allocation.
fn key<'a>(query: FailoverQuery<'a>) -> std::borrow::Cow<'a, str> {
    if query.tags.is_empty() && !query.strict && !query.any {
        return query.name.into();
    }
    // Names contain no line feeds.
    let mut key = String::from(if query.any { "any\n" } else { "\n" });
    key.push_str(if query.strict { "strict\n" } else { "\n" });
    for tag in query.tags {
        key.push_str(tag);
        key.push('\n');
    }
    key.push_str(query.name);
    key.into()
}

fn has_suitable_instance(live: &LiveValue<ServiceView>, tags: &[String], strict: bool) -> bool {
    live.value
        .instances
        .iter()
        .any(|instance| is_suitable(instance, tags, strict))
}

impl Inner {
    fn definition(&self, query: FailoverQuery<'_>) -> Option<Arc<Definition>> {
        if query.any {
            Some(self.any.clone())
        } else {
            self.definitions.load().find(query.name).cloned()
        }
    }

    /// The other datacenters that may answer for a service.
    fn candidates(&self, definition: &Definition, service: &str) -> Vec<(Arc<str>, u64, bool)> {
        let definitions = self.definitions.load();
        let has_definitions = *self.has_definitions.borrow();
        definition.candidates(&self.datacenters.load().list, &self.own, |dc| {
            has_definitions && definitions.is_imported(dc, service)
        })
    }

    fn selection_of(&self, choice: &Choice, now: Instant) -> Selection {
        choice.view_version.touch(now);
        self.update_decision(choice, now);
        // Read before the datacenter, so that any later change invalidates the guard.
        let version = choice.view_version.version();
        let decided = choice.decided.load_full();
        Selection {
            datacenter: decided.datacenter.clone(),
            guard: Some(Guard {
                view_version: choice.view_version.clone(),
                version,
            }),
            change_count: Some(decided.change_count),
            changes: Some(choice.changes.subscribe()),
        }
    }

    /// Decides again if an input changed.
    fn update_decision(&self, choice: &Choice, now: Instant) {
        let inputs_version = self.inputs_version.load(Ordering::Acquire);
        let last = choice.decided.load();
        if !last.unsettled && last.is_current(inputs_version, now) {
            return;
        }
        drop(last);

        let mut machine = choice.machine.lock();
        let query = choice.query();
        let mut candidates = self.candidates(&choice.definition, &choice.name);
        let mut from = Vec::with_capacity(candidates.len() + 1);
        let mut unsettled = false;
        let mut availability_in =
            |dc: &str, linked: bool, own: bool| match self.views.cached_service(dc, query.name) {
                Lookup::Warm(live) => {
                    let fit = Availability::of(
                        has_suitable_instance(&live, query.tags, choice.strict),
                        live.up && linked,
                        own,
                    );
                    from.push((live.view_version, live.version));
                    fit
                }
                Lookup::Failed(_) | Lookup::Cold => {
                    unsettled = true;
                    Availability::No
                }
            };

        let mut availabilities = vec![Candidate {
            datacenter: None,
            availability: availability_in(&self.own, true, true),
            cost: 0,
        }];
        if machine.current().is_none()
            && availabilities
                .iter()
                .all(|own| own.availability == Availability::Yes)
        {
            // The other datacenters are not needed yet.
            candidates.truncate(PREFETCHED_DATACENTERS);
        }
        for (dc, cost, linked) in candidates {
            let fit = availability_in(&dc, linked, false);
            availabilities.push(Candidate {
                datacenter: Some(dc),
                availability: fit,
                cost,
            });
        }

        let begun = choice.decided.load().inputs_version != u64::MAX;
        machine.share(choice.shared.lock().clone());
        let wakeup = machine.step(
            now,
            choice.definition.hysteresis,
            choice.definition.is_measured(),
            &availabilities,
        );
        let datacenter = machine.current().cloned();

        let last = choice.decided.load();
        let moved = last.datacenter != datacenter;
        let turn = last.change_count + u64::from(moved);
        choice.decided.store(Arc::new(Decision {
            datacenter: datacenter.clone(),
            change_count: turn,
            from,
            inputs_version,
            unsettled,
            wakeup,
        }));

        if moved {
            if datacenter.is_some() {
                choice.shared.lock().clone_from(&datacenter);
            }
            choice.view_version.invalidate();
            choice.changes.send_replace(turn);
            if begun || datacenter.is_some() {
                let to = datacenter.as_deref().unwrap_or(&self.own);
                tracing::info!(service = %choice.name, datacenter = to, "service failed over to another datacenter");
                metrics::counter!("causeway_failover_changes").increment(1);
            }
        }
    }

    /// Opens missing views: of the next datacenters, or of all if the own one has no suitable
    /// instance.
    fn prefetch_views(self: &Arc<Self>, choice: &Choice, now: Instant) {
        if !choice.decided.load().unsettled {
            return;
        }
        {
            let mut prefetched_at = choice.prefetched_at.lock();
            if prefetched_at
                .is_some_and(|at| now.saturating_duration_since(at) < MIN_PREFETCH_INTERVAL)
            {
                return;
            }
            *prefetched_at = Some(now);
        }

        let away = choice.decided.load().datacenter.is_some();
        let has = matches!(self.views.cached_service(&self.own, &choice.name), Lookup::Warm(live) if has_suitable_instance(&live, &choice.tags, choice.strict));
        let max_prefetched = if has && !away {
            PREFETCHED_DATACENTERS
        } else {
            usize::MAX
        };
        let candidates = self.candidates(&choice.definition, &choice.name);
        let next = candidates.iter().take(max_prefetched).map(|(dc, ..)| dc);
        let cold: Vec<_> = std::iter::once(&self.own)
            .chain(next)
            .filter(|dc| !matches!(self.views.cached_service(dc, &choice.name), Lookup::Warm(_)))
            .cloned()
            .collect();
        let inner = self.clone();
        let name = choice.name.clone();
        self.tasks.spawn(async move {
            let deadline = Instant::now() + FIRST_LOOKUP_TIMEOUT * 2;
            let lookups = cold
                .iter()
                .map(|dc| inner.views.live_service(dc, &name, deadline));
            tokio::select! {
                () = inner.stop.cancelled() => {}
                _ = futures::future::join_all(lookups) => {}
            }
        });
    }

    fn request_datacenters(&self) {
        if !self.needs_datacenters.swap(true, Ordering::AcqRel) {
            self.wake.notify_one();
        }
    }

    fn define(&self, entries: &[Entry], imports: Option<Imports>) {
        let new = Definitions::of(entries, imports);
        if new == **self.definitions.load() {
            return self.mark_definitions_loaded();
        }
        tracing::info!(entries = entries.len(), "failover definitions reloaded");
        if !new.is_empty() {
            self.request_datacenters();
        }
        self.definitions.store(Arc::new(new));
        self.mark_definitions_loaded();
        // Choices hold their definition, so all are dropped, and cached answers are invalidated.
        let old = std::mem::take(&mut *self.choices.write());
        for choice in old.values() {
            choice.view_version.invalidate();
            choice.changes.send_modify(|turn| *turn += 1);
        }
        self.inputs_version.fetch_add(1, Ordering::AcqRel);
        self.definitions_version.invalidate();
    }

    /// Records that the definitions are those of the servers. Earlier choices are re-evaluated.
    fn mark_definitions_loaded(&self) {
        if !self.has_definitions.send_replace(true) {
            self.inputs_version.fetch_add(1, Ordering::AcqRel);
        }
    }
}
