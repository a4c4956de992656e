//! Runs the resolver in an agent: keeps its decisions current, and tells DNS and
//! HTTP which target answers a request. The views of the first and the next targets stay open, so
//! a failover costs no network.
//!
//! This is the side of the resolver that has the clock, the tasks and the calls. It has three
//! inputs: the rules and imports, which it follows at the servers ([`rules`]); the datacenters with
//! their round-trip times, which it follows at a gateway once a rule or a lookup needs them
//! ([`datacenters`]); and the views of the targets.
//!
//! # The life of a choice
//!
//! A request that cannot fail over depends on the rules alone, and needs no state. Every other one
//! has a [`Choice`]: a machine with its last [`Decision`]. The choices of a service prefer the same
//! target, so that DNS and HTTP agree. Clients whose token reads other instances than the agent's
//! have choices of their own ([`clients`]).
//!
//! 1. **Made** by the first lookup. If the needed views are not open,
//!    [`Resolver::cached_selection`] has no answer, and [`Resolver::decide`] opens them and waits.
//!    No choice is kept for a service that exists nowhere, so made-up names take no memory here.
//!    After a recent recovery, the choice starts from the journal ([`history`]).
//! 2. **Evaluated** by every lookup and every tick. A decision records the versions of its inputs,
//!    and the resolver runs only if one has changed, a timer is due, or a view had no content.
//! 3. **Moved** when the resolver picks another target. That invalidates the [`Guard`]s of cached
//!    answers, and wakes the blocking queries in [`Resolver::wait_for_change`].
//! 4. **Dropped**, with the same effects, when its rule changes or nobody has used it for a while.
//!
//! # Invariants
//!
//! - The published decision of a choice names the current target of its machine, unless the lookups
//!   are divided, and waiters have been sent its number of changes. `Resolver::check_invariants`
//!   asserts this in tests.
//! - There are at most [`choices::MAX_CHOICES`]. A new one displaces the least recently used one;
//!   if all have waiters, the lookup is decided each time and is not cached.
//! - A guard's version is read before the target, so a later move always invalidates it.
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
//! Without servers the last rules stay valid, also across a restart ([`rules_file`]), and without a
//! gateway the last datacenters do. An agent that has never had rules lets lookups wait and then
//! fail, since any answer could include instances that a subset excludes. A view that cannot be
//! read counts as a target without instances, and is opened again. But the serving target stays
//! while its view is only missing, or refused for a limit; see [`MAX_VIEW_WAIT`].
//! A view may lag behind a server's
//! response; [`Resolver::settle`] waits for it, so that a client does not get an empty answer while
//! another target is about to take over.
#![allow(
    clippy::disallowed_methods,
    reason = "reads the clock, draws jitter and owns the tasks"
)]

mod choices;
mod clients;
mod datacenters;
#[cfg(any(test, fuzzing, feature = "testing"))]
#[allow(missing_docs, reason = "test code")]
pub mod fake;
mod history;
mod report;
mod rules;
mod rules_file;
mod takeover;
#[cfg(test)]
mod tests;
mod variants;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use arc_swap::ArcSwap;
use causeway_proto::catalog::Locality;
use causeway_proto::channel::Channel;
use causeway_proto::config::EntriesReply;
use causeway_proto::rejection::Reason;
use causeway_util::tasks::Tasks;
use futures::future::join_all;
use parking_lot::{Mutex, RwLock};
use tokio::sync::{Notify, watch};
use tokio::time::timeout_at;
use tokio_util::sync::CancellationToken;

use self::choices::Choices;
pub use self::clients::ClientResolver;
use self::clients::Clients;
pub use self::report::{Explanation, RemoteServices};
pub use self::variants::{Variant, Variants};
use crate::resolver::machine::Machine;
use crate::resolver::{
    self, KnownDatacenter, Place, Plan, Request, RuleError, Rules, Snapshot, Split, Steering,
    Target, TargetId, Way,
};
use crate::views::{LiveValue, Lookup, ServiceView, ViewError, ViewPin, ViewVersion, Views};

/// Interval at which idle choices are re-evaluated, and so the usual delay of a reported change.
const REEVALUATE_INTERVAL: Duration = Duration::from_millis(100);
/// Timeout of a call, on top of the time for which it blocks.
const RPC_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the first lookup waits for the rules, and for other datacenters.
const FIRST_LOOKUP_TIMEOUT: Duration = Duration::from_secs(1);
/// Minimum time between attempts to open the views of a choice.
const MIN_PREFETCH_INTERVAL: Duration = Duration::from_secs(1);
/// The time after which a serving target without a view counts as failed, unless it is local
/// and the servers send other views.
const MAX_VIEW_WAIT: Duration = Duration::from_secs(15);
/// The number of choices that are re-evaluated before other tasks run.
const CHOICES_PER_YIELD: usize = 64;
/// After a long re-evaluation, the next waits this many times as long, up to the maximum.
const REST_FACTOR: u32 = 8;
const MAX_REST: Duration = Duration::from_secs(2);
/// Idle time after which a choice is dropped.
const CHOICE_IDLE_TIMEOUT: Duration = Duration::from_secs(600);
/// Maximum size of a response with entries or datacenters.
const MAX_RESPONSE_BYTES: usize = 64 << 20;
/// Number of turns that an agent can start at. Indexes have room for twice as many.
const STARTING_TURNS: u64 = 4096;

/// Invalidated when the target of an answer may have changed.
#[derive(Debug, Clone)]
pub struct Guard {
    view_version: Arc<ViewVersion>,
    version: u64,
}

impl Guard {
    fn of(view_version: &Arc<ViewVersion>) -> Self {
        Self {
            version: view_version.version(),
            view_version: view_version.clone(),
        }
    }

    /// Whether the selected target is still valid.
    pub fn is_valid(&self) -> bool {
        self.view_version.version() == self.version
    }

    /// Marks the choice as used.
    pub fn touch(&self, now: Instant) {
        self.view_version.touch(now);
    }
}

/// The target that was selected for a request.
#[derive(Debug, Clone)]
pub struct Selection {
    /// The target.
    pub target: Arc<Target>,
    /// Whether that is not the plan's first target.
    pub is_fallback: bool,
    /// The request, with the meaning that the rules give it.
    pub plan: Arc<Plan>,
    /// `None`: the answer must not be cached.
    pub guard: Option<Guard>,
    /// A number that changes with the target. It is set if a failover, a redirect or a subset
    /// applies.
    pub change_count: Option<u64>,
    /// Set if the lookups are divided. `target` is then the one at this agent's point.
    pub split: Option<Arc<Split>>,
    /// Set if the target depends on the caller; see [`Selection::for_caller`].
    pub steering: Option<Arc<Steering>>,
    changes: Option<watch::Receiver<u64>>,
}

impl Selection {
    /// The first target of a plan, without a choice.
    fn first(plan: Arc<Plan>, guard: Option<Guard>) -> Self {
        Self {
            target: plan.first.clone(),
            is_fallback: false,
            change_count: (plan.is_routed && !plan.can_fail_over()).then(|| plan.first_turn()),
            plan,
            guard,
            split: None,
            steering: None,
            changes: None,
        }
    }

    /// The answer of an agent that follows no rules. `own` is its datacenter.
    pub fn without_rules(own: &str, request: &Request) -> Result<Self, RuleError> {
        let plan = Arc::new(Rules::unknown(own)).plan(request)?;
        let guard = Guard::of(&Arc::new(ViewVersion::new(Instant::now())));
        Ok(Self::first(Arc::new(plan), Some(guard)))
    }

    /// The same selection with this target. If that is another one, the answer is not cached.
    #[must_use]
    pub fn with_target(&self, target: &Arc<Target>) -> Self {
        Self {
            target: target.clone(),
            is_fallback: target.id != self.plan.first.id,
            guard: self.guard.clone().filter(|_| target.id == self.target.id),
            ..self.clone()
        }
    }

    /// Applies the [`Steering`] for a caller whose ways are in memory; `None`: one of them is not.
    pub fn for_known_caller(self, mut way: impl FnMut(&Self) -> Option<Way>) -> Option<Self> {
        let Some(steering) = &self.steering else {
            return Some(self);
        };
        let chosen = steering.choose(&self.target, |target| {
            way(&self.with_target(target)).ok_or(())
        });
        Some(self.with_target(chosen.ok()?))
    }

    /// Applies the [`Steering`] for a caller, and waits for the ways that matter.
    pub async fn for_caller<F: Future<Output = Way>>(self, way: impl Fn(Self) -> F) -> Self {
        let Some(steering) = &self.steering else {
            return self;
        };
        let mut known = BTreeMap::<TargetId, Way>::new();
        loop {
            let chosen = steering.choose(&self.target, |target| {
                known.get(&target.id).copied().ok_or_else(|| target.clone())
            });
            match chosen {
                Ok(target) => return self.with_target(target),
                Err(target) => {
                    // Boxed to keep the future small: few lookups are steered.
                    let found = Box::pin(way(self.with_target(&target))).await;
                    known.insert(target.id.clone(), found);
                }
            }
        }
    }

    /// Draws the target of one DNS answer, if the lookups are divided. Such an answer is not
    /// cached.
    #[must_use]
    pub fn drawn(mut self) -> Self {
        if let Some(target) = self
            .split
            .as_ref()
            .and_then(|split| split.at(rand::random()))
        {
            self.is_fallback = target.id != self.plan.first.id;
            self.target = target.clone();
            self.guard = None;
        }
        self
    }

    /// Whether the target is another one than the request names by itself.
    pub fn is_diverted(&self) -> bool {
        self.is_fallback || self.plan.is_routed
    }

    /// The number of the period in which this target answers. It rises when the target or the rules
    /// change.
    pub fn turn(&self) -> u64 {
        self.change_count.unwrap_or(self.plan.first_turn())
    }
}

/// A decision, and the versions of its inputs.
#[derive(Debug, Clone)]
struct Decision {
    target: Arc<Target>,
    is_fallback: bool,
    split: Option<Arc<Split>>,
    steering: Option<Arc<Steering>>,
    change_count: u64,
    /// The views and their versions.
    from: Vec<(ViewPin, u64)>,
    /// Version of the datacenters; `None`: nothing was decided yet.
    inputs_version: Option<u64>,
    /// The targets whose views had no content.
    unknown: Vec<Arc<Target>>,
    /// Since when the view of the serving target has been awaited.
    awaited_since: Option<Instant>,
    /// When to decide again even without a change.
    wakeup: Option<Instant>,
}

impl Decision {
    fn lacks_own_view(&self) -> bool {
        self.unknown.iter().any(|one| one.id == self.target.id)
    }

    fn is_current(&self, inputs_version: u64, now: Instant) -> bool {
        self.unknown.is_empty()
            && self.inputs_version == Some(inputs_version)
            && self.wakeup.is_none_or(|at| now < at)
            && self
                .from
                .iter()
                .all(|(pin, version)| pin.view().version() == *version)
    }
}

struct Choice {
    plan: Arc<Plan>,
    machine: Mutex<Machine<TargetId>>,
    /// The last fallback that a choice of this service moved to, shared by all of them.
    shared: Arc<Mutex<Option<TargetId>>>,
    decided: ArcSwap<Decision>,
    view_version: Arc<ViewVersion>,
    changes: watch::Sender<u64>,
    prefetched_at: Mutex<Option<Instant>>,
}

impl Choice {
    fn new(plan: Arc<Plan>, shared: Arc<Mutex<Option<TargetId>>>, started: Instant) -> Self {
        let change_count = plan.first_turn();
        let undecided = Decision {
            target: plan.first.clone(),
            is_fallback: false,
            split: None,
            steering: None,
            change_count,
            from: Vec::new(),
            inputs_version: None,
            unknown: Vec::new(),
            awaited_since: None,
            wakeup: None,
        };
        Self {
            plan,
            machine: Mutex::default(),
            shared,
            decided: ArcSwap::from_pointee(undecided),
            view_version: Arc::new(ViewVersion::new(started)),
            changes: watch::Sender::new(change_count),
            prefetched_at: Mutex::new(None),
        }
    }

    /// The same choice under new rules, if the change does not concern it. Another service's entry
    /// or a drain elsewhere must not cut its hysteresis short.
    fn successor(&self, rules: &Arc<Rules>, started: Instant) -> Option<Self> {
        let plan = rules.plan(&self.plan.request).ok();
        let plan = Arc::new(plan.filter(|plan| plan.fails_over_like(&self.plan))?);
        let machine = self.machine.lock();
        let decided = self.decided.load();
        let is_affected =
            |target: &Arc<Target>| plan.kept_percent(target) != self.plan.kept_percent(target);
        if is_affected(&plan.first) || is_affected(&decided.target) {
            return None;
        }

        let next = Self::new(plan, self.shared.clone(), started);
        *next.machine.lock() = machine.clone();
        next.decided.store(Arc::new(Decision {
            target: decided.target.clone(),
            is_fallback: decided.is_fallback,
            split: decided.split.clone(),
            steering: decided.steering.clone(),
            change_count: next.plan.first_turn(),
            from: Vec::new(),
            inputs_version: None,
            unknown: Vec::new(),
            awaited_since: None,
            wakeup: None,
        }));
        Some(next)
    }
}

/// The known datacenters. `known`: whether a gateway has reported them.
#[derive(Debug, Default)]
struct Datacenters {
    list: Vec<KnownDatacenter>,
    known: bool,
}

/// How far the agent has come with reading the rules.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RulesState {
    /// The agent has none yet, and lookups wait.
    Awaited,
    /// The servers refuse to send any. Lookups go on without rules.
    Refused,
    /// The agent uses those that it saved before its restart.
    Saved,
    /// The servers have sent them.
    Loaded,
}

impl RulesState {
    fn is_loaded(self) -> bool {
        self == Self::Loaded
    }
}

/// The fields in an [`Arc`], and `rules_state`, are shared with the decisions for the tokens of
/// clients.
struct Inner {
    views: Views,
    channel: Channel,
    own: Arc<str>,
    /// The agent's node, which decides its point in a [`Split`].
    node: Arc<str>,
    rules: Arc<ArcSwap<Rules>>,
    /// Sent again whenever the rules change.
    rules_state: watch::Sender<RulesState>,
    datacenters: Arc<ArcSwap<Datacenters>>,
    choices: RwLock<Choices>,
    /// Wakes the re-evaluation of choices, which rests while there are none.
    chosen: Notify,
    /// Services that were looked for in other datacenters only for a report.
    opened: Mutex<BTreeSet<String>>,
    /// The requests whose [`history`] is being read. Each token is cancelled when that is done.
    resuming: Mutex<HashMap<Request, CancellationToken>>,
    rules_version: Arc<ViewVersion>,
    /// Version of the datacenters.
    inputs_version: Arc<AtomicU64>,
    /// The highest turn that any choice has reached.
    last_turn: Arc<AtomicU64>,
    /// Whether the datacenters are needed.
    needs_datacenters: Arc<AtomicBool>,
    wake: Arc<Notify>,
    /// The agent's `dns_config.only_passing`.
    dns_only_passing: Arc<AtomicBool>,
    clients: Clients,
    variants: Variants,
    started: Instant,
    tasks: Tasks,
    stop: CancellationToken,
}

/// Decides which target answers a lookup. Cheap to clone.
///
/// An agent starts one, which DNS, HTTP and the tunnel share, so that they agree. Its tasks end
/// with the token given to [`Resolver::start`].
///
/// While [`Resolver::awaits_rules`], a lookup first waits in [`Resolver::require_rules`]. It may
/// then try [`Resolver::cached_selection`], which never waits for the network, before
/// [`Resolver::decide`]. The [`Selection`] names a target, whose instances the caller reads itself.
/// A cached answer must be dropped when the selection's [`Guard`] is no longer valid.
#[derive(Clone)]
pub struct Resolver(Arc<Inner>);

impl std::fmt::Debug for Resolver {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Resolver").finish_non_exhaustive()
    }
}

impl Resolver {
    /// Follows the rules of the servers behind `channel` until `stop`, and saves them in `file`.
    pub fn start(
        channel: Channel,
        views: Views,
        (node, locality): (&str, Option<Locality>),
        file: Option<PathBuf>,
        stop: CancellationToken,
    ) -> Self {
        let resolver = Self::new(channel, views, node, stop);
        let inner = &resolver.0;
        let mut rules = Rules::unknown(&inner.own);
        rules.locality = locality;
        inner.rules.store(Arc::new(rules));
        inner.rules_state.send_replace(RulesState::Awaited);
        inner.tasks.spawn(inner.clone().follow_rules(file));
        inner.tasks.spawn(inner.clone().follow_datacenters());
        inner.tasks.spawn(resolver.clone().tick());
        inner.tasks.spawn(inner.clone().expire_clients());
        inner.tasks.close();
        resolver
    }

    /// Without rules or tasks.
    #[cfg(any(test, fuzzing, feature = "testing"))]
    pub fn idle(channel: Channel, views: Views, stop: CancellationToken) -> Self {
        Self::new(channel, views, "", stop)
    }

    fn new(channel: Channel, views: Views, node: &str, stop: CancellationToken) -> Self {
        let started = Instant::now();
        let own: Arc<str> = views.datacenter().into();
        Self(Arc::new(Inner {
            views,
            channel,
            rules: Arc::new(ArcSwap::from_pointee(Rules::new(&own, &[], None))),
            own,
            node: node.into(),
            rules_state: watch::Sender::new(RulesState::Loaded),
            datacenters: Arc::default(),
            choices: RwLock::default(),
            chosen: Notify::new(),
            opened: Mutex::default(),
            resuming: Mutex::default(),
            rules_version: Arc::new(ViewVersion::new(started)),
            inputs_version: Arc::default(),
            last_turn: Arc::default(),
            needs_datacenters: Arc::default(),
            wake: Arc::default(),
            dns_only_passing: Arc::default(),
            clients: Clients::default(),
            variants: Variants::default(),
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

    /// The views that the decisions rest on.
    pub fn views(&self) -> &Views {
        &self.0.views
    }

    /// The answers that differ from the catalog's or from the decision's.
    pub fn variants(&self) -> &Variants {
        &self.0.variants
    }

    /// The current rules.
    pub fn rules(&self) -> Arc<Rules> {
        self.0.rules.load_full()
    }

    /// Whether the agent still waits for its first rules.
    pub fn awaits_rules(&self) -> bool {
        *self.0.rules_state.borrow() == RulesState::Awaited
    }

    /// Waits briefly while [`Resolver::awaits_rules`] holds.
    pub async fn wait_for_rules(&self) {
        if self.awaits_rules() {
            let _ = self
                .require_rules(Instant::now() + FIRST_LOOKUP_TIMEOUT)
                .await;
        }
    }

    /// Waits until the agent has rules, and fails at the deadline.
    pub async fn require_rules(&self, deadline: Instant) -> Result<(), RuleError> {
        if !self.awaits_rules() {
            return Ok(());
        }
        let mut state = self.0.rules_state.subscribe();
        let read = state.wait_for(|state| *state != RulesState::Awaited);
        let read = timeout_at(deadline.into(), read).await;
        read.map(drop).map_err(|_| RuleError::NotKnown)
    }

    /// Records `dns_config.only_passing`, which applies to connections as well.
    pub fn set_dns_only_passing(&self, only_passing: bool) {
        self.0
            .dns_only_passing
            .store(only_passing, Ordering::Relaxed);
    }

    /// Whether this agent's DNS leaves out instances with warnings.
    pub fn dns_only_passing(&self) -> bool {
        self.0.dns_only_passing.load(Ordering::Relaxed)
    }

    /// The target for a request, if it is known from memory.
    pub fn cached_selection(
        &self,
        request: &Request,
        now: Instant,
    ) -> Result<Option<Selection>, RuleError> {
        if self.awaits_rules() {
            return Ok(None);
        }
        Ok(self.select(request, now, false)?.ok())
    }

    /// As [`Resolver::cached_selection`], but waits for the rules and for the first snapshots of
    /// the views until the deadline.
    pub async fn decide(
        &self,
        request: &Request,
        deadline: Instant,
    ) -> Result<Selection, RuleError> {
        self.require_rules(deadline).await?;
        let plan = match self.select(request, Instant::now(), false)? {
            Ok(selection) => return Ok(selection),
            Err(plan) => plan,
        };

        // Boxed to keep the future small: few requests wait here.
        Box::pin(self.0.open_views(&plan, deadline)).await;
        Box::pin(self.0.resume(plan, deadline)).await;
        self.select_known(request)
    }

    /// Selects from the views that have content now.
    fn select_known(&self, request: &Request) -> Result<Selection, RuleError> {
        let selected = self.select(request, Instant::now(), true)?;
        Ok(selected.unwrap_or_else(|plan| Selection::first(plan, None)))
    }

    /// The inner error is the plan whose views must be opened first. `has_waited`: the caller has
    /// waited already, so missing content counts as unavailable.
    fn select(
        &self,
        request: &Request,
        now: Instant,
        has_waited: bool,
    ) -> Result<Result<Selection, Arc<Plan>>, RuleError> {
        let inner = &*self.0;
        let guard = Guard::of(&inner.rules_version);
        let rules = inner.rules.load();
        // A choice created just after new rules arrived may still hold the old ones.
        let is_current = |choice: &&Arc<Choice>| choice.plan.is_of(&rules);
        let found = inner
            .choices
            .read()
            .get(request)
            .filter(is_current)
            .cloned();
        if let Some(choice) = found {
            return Ok(Ok(inner.selection_of(&choice, now)));
        }

        let plan = Arc::new(rules.plan(request)?);
        if !plan.can_fail_over() {
            return Ok(Ok(Selection::first(plan, Some(guard))));
        }
        if request.place == Place::Any {
            inner.request_datacenters();
        }
        match inner.exists_anywhere(&plan, has_waited) {
            None => return Ok(Err(plan)),
            Some(false) => return Ok(Ok(Selection::first(plan, None))),
            Some(true) if !has_waited && inner.may_have_just_recovered(&plan) => {
                return Ok(Err(plan));
            }
            Some(true) => {}
        }

        let (choice, is_kept) = inner.choice_for(plan, now);
        let mut selection = inner.selection_of(&choice, now);
        if !is_kept {
            // Nothing would invalidate the guard, or wake a waiter.
            (selection.guard, selection.changes) = (None, None);
        }
        self.0.prefetch_views(&choice, now);
        Ok(Ok(selection))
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
            // Thousands of choices must not starve the streams whose views they wait for.
            let mut busy = Duration::ZERO;
            for some in self
                .current_choices(Instant::now())
                .chunks(CHOICES_PER_YIELD)
            {
                let now = Instant::now();
                self.reevaluate_some(some, now);
                busy += now.elapsed();
                tokio::task::yield_now().await;
            }
            if busy * REST_FACTOR > REEVALUATE_INTERVAL {
                tick.reset_after(MAX_REST.min(busy * REST_FACTOR));
            }
        }
    }

    #[cfg(any(test, fuzzing, feature = "testing"))]
    pub(super) fn reevaluate(&self, now: Instant) {
        self.reevaluate_some(&self.current_choices(now), now);
    }

    fn current_choices(&self, now: Instant) -> Vec<Arc<Choice>> {
        let mut choices = self.0.choices.write();
        // New rules replace only the choices for the agent's own token at once.
        self.0.replace_outdated(&mut choices, now);
        choices.iter().map(|(_, choice)| choice.clone()).collect()
    }

    fn reevaluate_some(&self, some: &[Arc<Choice>], now: Instant) {
        let inner = &*self.0;
        for choice in some {
            if choice.view_version.idle_time(now) > CHOICE_IDLE_TIMEOUT {
                let request = &choice.plan.request;
                let mut choices = inner.choices.write();
                if choices
                    .get(request)
                    .is_some_and(|stored| Arc::ptr_eq(stored, choice))
                {
                    choices.remove(request);
                }
                choice.view_version.invalidate();
                continue;
            }

            inner.update_decision(choice, now);
            for (pin, _) in &choice.decided.load().from {
                pin.view().touch(now);
            }
            self.0.prefetch_views(choice, now);
        }
    }

    /// Panics if an invariant of this module does not hold.
    #[cfg(any(test, fuzzing, feature = "testing"))]
    pub(super) fn check_invariants(&self) {
        let choices = self.0.choices.read();
        choices.check_invariants();
        for (request, choice) in choices.iter() {
            // Decisions are published under this lock.
            let machine = choice.machine.lock();
            let decision = choice.decided.load();
            let name = &request.service;
            let fallback = decision.is_fallback.then_some(&decision.target.id);
            assert!(
                decision.inputs_version.is_none()
                    || decision.split.is_some()
                    || fallback == machine.current(),
                "the decision for {name} is not its machine's"
            );
            assert_eq!(
                decision.change_count,
                *choice.changes.borrow(),
                "waiters for {name} missed a change"
            );
        }
    }

    /// Applies new rules.
    #[cfg(any(test, fuzzing, feature = "testing"))]
    pub fn define(&self, entries: &[causeway_proto::config::Entry]) {
        self.define_with(entries, Vec::new());
    }

    /// Applies new rules and drains.
    #[cfg(any(test, fuzzing, feature = "testing"))]
    pub fn define_with(
        &self,
        entries: &[causeway_proto::config::Entry],
        drains: Vec<causeway_proto::config::Drain>,
    ) {
        let reply = EntriesReply {
            entries: entries.to_vec(),
            drains,
            ..EntriesReply::default()
        };
        self.0.define(reply, RulesState::Loaded);
    }

    /// Applies the datacenters known to the gateways.
    #[cfg(any(test, fuzzing, feature = "testing"))]
    pub fn set_datacenters(&self, list: Vec<KnownDatacenter>) {
        self.0.set_datacenters(list);
    }
}

fn has_instance(target: &Target, live: &LiveValue<ServiceView>) -> bool {
    target.select(&live.value).next().is_some()
}

impl Inner {
    fn lookup(&self, target: &Target) -> Lookup<ServiceView> {
        self.views
            .cached_service(&target.id.datacenter, &target.id.service)
    }

    fn cached_view(&self, target: &Target) -> Option<LiveValue<ServiceView>> {
        match self.lookup(target) {
            Lookup::Warm(live) => Some(live),
            Lookup::Failed(_) | Lookup::Cold => None,
        }
    }

    async fn live_view(
        &self,
        target: &Target,
        deadline: Instant,
    ) -> Result<LiveValue<ServiceView>, ViewError> {
        self.views
            .live_service(&target.id.datacenter, &target.id.service, deadline)
            .await
    }

    /// Drops or replaces the choices that hold earlier rules, and invalidates their answers.
    fn replace_outdated(&self, choices: &mut Choices, now: Instant) {
        let rules = self.rules.load_full();
        choices.update(&rules, |choice| {
            if choice.plan.is_of(&rules) {
                return true;
            }
            choice.view_version.invalidate();
            choice.changes.send_modify(|count| *count += 1);
            let Some(next) = choice.successor(&rules, self.started) else {
                return false;
            };
            next.view_version.touch(now);
            *choice = Arc::new(next);
            true
        });
    }

    /// The choice of a plan, and whether the table has room for it.
    fn choice_for(&self, plan: Arc<Plan>, now: Instant) -> (Arc<Choice>, bool) {
        let request = plan.request.clone();
        let mut choices = self.choices.write();
        self.replace_outdated(&mut choices, now);
        if let Some(choice) = choices.get(&request) {
            return (choice.clone(), true);
        }

        let shared = choices
            .of_service(&request.service)
            .next()
            .map(|other| other.shared.clone());
        let choice = Arc::new(Choice::new(plan, shared.unwrap_or_default(), self.started));
        let waiting = choices
            .of_service(&request.service)
            .filter(|other| other.plan.request.stands_for(&request))
            .map(|other| other.machine.lock().clone())
            .find(Machine::awaits_return);
        if let Some(machine) = waiting {
            *choice.machine.lock() = machine;
        }
        let is_kept = choices.make_room(&request, now);
        if is_kept {
            choice.view_version.touch(now);
            choices.insert(request, choice.clone());
            self.chosen.notify_one();
        }
        (choice, is_kept)
    }

    /// Whether any target of a plan has instances, healthy or not. `None`: the caller must wait for
    /// a view that the first decision needs.
    fn exists_anywhere(&self, plan: &Plan, has_waited: bool) -> Option<bool> {
        let content = |target: &Target| match self.lookup(target) {
            Lookup::Warm(live) => Some(Some(live)),
            Lookup::Cold if !has_waited => None,
            Lookup::Cold | Lookup::Failed(_) => Some(None),
        };
        let first = content(&plan.first)?;
        if first
            .as_ref()
            .is_some_and(|live| plan.is_served_by_first(&live.value))
        {
            return Some(true);
        }

        let datacenters = self.datacenters.load();
        if plan.is_by_distance() && !datacenters.known && !has_waited {
            return None;
        }
        let is_registered = |view: Option<LiveValue<ServiceView>>| {
            view.is_some_and(|live| !live.value.instances.is_empty())
        };
        let mut exists = is_registered(first);
        for fallback in plan.fallbacks(&datacenters.list).0 {
            exists |= is_registered(content(&fallback.target)?);
        }
        Some(exists)
    }

    /// Waits for the views that the first decision of a plan needs.
    async fn open_views(&self, plan: &Plan, deadline: Instant) {
        let soon = || deadline.min(Instant::now() + FIRST_LOOKUP_TIMEOUT);
        let is_here = plan.first.id.datacenter == self.own;
        let first = self
            .live_view(&plan.first, if is_here { deadline } else { soon() })
            .await;
        // The views of fallbacks would only delay one that waits for its turn.
        let is_late =
            is_here && matches!(first, Err(ViewError::Deadline)) && self.views.hears(&self.own);
        if !is_late && !first.is_ok_and(|live| plan.is_served_by_first(&live.value)) {
            self.query_fallbacks(plan, soon()).await;
        }
    }

    async fn wait_for_datacenters(&self, plan: &Plan, deadline: Instant) {
        if plan.is_by_distance() && !self.datacenters.load().known {
            let _ = timeout_at(deadline.into(), self.fetch_datacenters(0)).await;
        }
    }

    /// Waits for the first snapshots of the fallbacks. Returns whether one of them can take over:
    /// it has a suitable instance, or it neither answered nor refused.
    async fn query_fallbacks(&self, plan: &Plan, deadline: Instant) -> bool {
        self.wait_for_datacenters(plan, deadline).await;
        let (fallbacks, _) = plan.fallbacks(&self.datacenters.load().list);
        let views = fallbacks
            .iter()
            .map(|fallback| self.live_view(&fallback.target, deadline));
        let views = join_all(views).await;
        let first = self.cached_view(&plan.first);
        let accepts_old = !first.is_some_and(|live| plan.has_last_resort_in(&live.value));
        fallbacks
            .iter()
            .zip(views)
            .any(|(fallback, view)| match view {
                Ok(live) => (live.up || accepts_old) && has_instance(&fallback.target, &live),
                Err(error) => error.is_transient(),
            })
    }

    fn selection_of(&self, choice: &Choice, now: Instant) -> Selection {
        choice.view_version.touch(now);
        self.update_decision(choice, now);
        // Read before the target, so that any later change invalidates the guard.
        let guard = Guard::of(&choice.view_version);
        let decided = choice.decided.load();
        Selection {
            target: decided.target.clone(),
            is_fallback: decided.is_fallback,
            plan: choice.plan.clone(),
            guard: Some(guard),
            change_count: Some(decided.change_count),
            split: decided.split.clone(),
            steering: decided.steering.clone(),
            changes: Some(choice.changes.subscribe()),
        }
    }

    /// Decides again if an input changed.
    fn update_decision(&self, choice: &Choice, now: Instant) {
        let inputs_version = self.inputs_version.load(Ordering::Acquire);
        if choice.decided.load().is_current(inputs_version, now) {
            return;
        }

        let mut machine = choice.machine.lock();
        let last = choice.decided.load_full();
        if self.awaits_view(&last, now) {
            let mut held = Decision::clone(&last);
            held.awaited_since.get_or_insert(now);
            if !held.lacks_own_view() {
                held.unknown.push(held.target.clone());
            }
            return choice.decided.store(Arc::new(held));
        }
        machine.share(choice.shared.lock().clone());
        let mut from = Vec::new();
        let mut recheck = None;
        // A healthy service is not moved to a later target because its view has arrived first.
        let (mut can_wait, mut is_waiting) = (false, false);
        let view = |target: &Target| {
            let live = match self.lookup(target) {
                _ if is_waiting && target.id != last.target.id => return None,
                Lookup::Warm(live) => live,
                Lookup::Cold => {
                    is_waiting |= can_wait && self.views.hears(&target.id.datacenter);
                    return None;
                }
                Lookup::Failed(_) => return None,
            };
            can_wait |= last.split.is_none()
                && target.id == choice.plan.first.id
                && has_instance(target, &live);
            if self.views.is_frozen(&target.id.datacenter, &live) {
                recheck = Some(now + REEVALUATE_INTERVAL);
            }
            from.push((ViewPin::new(live.view_version), live.version));
            Some(Snapshot {
                view: live.value,
                is_current: live.up,
            })
        };
        let resolution = resolver::resolve(
            &choice.plan,
            &self.datacenters.load().list,
            &mut machine,
            now,
            view,
        );

        let at_point = resolution
            .split
            .at(self.point_for(&choice.plan.request.service))
            .cloned();
        let split = at_point.is_some().then(|| Arc::new(resolution.split));
        let target = at_point.unwrap_or(resolution.target);
        let is_fallback = target.id != choice.plan.first.id;
        let steering = resolution.steering.map(Arc::new);
        let is_steered_anew = match (&steering, &last.steering) {
            (Some(new), Some(old)) => !new.is_like(old),
            (new, old) => new.is_some() != old.is_some(),
        };
        // Callers that cannot follow a move may get another target, although the decision keeps its own.
        let moves_some = is_steered_anew
            && steering
                .iter()
                .chain(&last.steering)
                .any(|one| one.is_voluntary);
        let has_moved = last.target.id != target.id;
        let change_count = last.change_count + u64::from(has_moved || moves_some);
        let unknown = resolution
            .considered
            .into_iter()
            .filter(|one| one.availability.is_none());
        choice.decided.store(Arc::new(Decision {
            target: target.clone(),
            is_fallback,
            split,
            steering,
            change_count,
            from,
            inputs_version: Some(inputs_version),
            unknown: unknown.map(|one| one.target).collect(),
            awaited_since: last
                .awaited_since
                .filter(|_| !has_moved && self.cached_view(&target).is_none()),
            wakeup: resolution.wakeup.into_iter().chain(recheck).min(),
        }));

        if has_moved && is_fallback {
            *choice.shared.lock() = Some(target.id.clone());
        }
        if has_moved || is_steered_anew {
            choice.view_version.invalidate();
        }
        if has_moved || moves_some {
            self.last_turn.fetch_max(change_count, Ordering::AcqRel);
            choice.changes.send_replace(change_count);
        }
        if has_moved {
            let service = &choice.plan.request.service;
            let datacenter = &*target.id.datacenter;
            if datacenter == &*last.target.id.datacenter {
                tracing::info!(%service, to = %target.id, "service failed over to another service or subset");
            } else {
                tracing::info!(%service, datacenter, "service failed over to another datacenter");
            }
            metrics::counter!("causeway_failover_changes").increment(1);
        }
    }

    /// Whether nothing is known of the serving target, which is no reason to leave it. If its view
    /// cannot be opened, a failure follows.
    fn awaits_view(&self, decision: &Decision, now: Instant) -> bool {
        let is_here = decision.target.id.datacenter == self.own;
        let has_answered = decision.awaited_since.is_some()
            || decision.inputs_version.is_some() && !decision.lacks_own_view();
        let may_arrive = || {
            decision
                .awaited_since
                .is_none_or(|at| now < at + MAX_VIEW_WAIT)
                || is_here && self.views.hears(&self.own)
        };
        match self.lookup(&decision.target) {
            // Another datacenter that has never answered may be cut off.
            _ if !is_here && !has_answered => false,
            Lookup::Warm(_) => false,
            Lookup::Cold => may_arrive(),
            Lookup::Failed(ViewError::Deadline) => is_here && may_arrive(),
            Lookup::Failed(error) => error.reason() == Reason::Overloaded && may_arrive(),
        }
    }

    /// This agent's point in the split of a service, between 0 and 1.
    fn point_for(&self, service: &str) -> f64 {
        let mut hasher = DefaultHasher::new();
        (&*self.node, service).hash(&mut hasher);
        f64::from(hasher.finish() as u32) / (f64::from(u32::MAX) + 1.0)
    }

    /// Opens the views that the last decision lacked.
    fn prefetch_views(self: &Arc<Self>, choice: &Choice, now: Instant) {
        let decided = choice.decided.load();
        if decided.unknown.is_empty() {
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

        let inner = self.clone();
        let unknown = decided.unknown.clone();
        self.tasks.spawn(async move {
            let deadline = Instant::now() + FIRST_LOOKUP_TIMEOUT * 2;
            let lookups = unknown
                .iter()
                .map(|target| inner.live_view(target, deadline));
            inner.stop.run_until_cancelled(join_all(lookups)).await;
        });
    }

    fn request_datacenters(&self) {
        if !self.needs_datacenters.swap(true, Ordering::AcqRel) {
            self.wake.notify_one();
        }
    }

    fn define(&self, reply: EntriesReply, state: RulesState) {
        let entries = &reply.entries;
        let old = self.rules.load_full();
        let mut new = Rules::new(&self.own, entries, reply.imports);
        new.drains = reply.drains;
        new.drains
            .sort_by(|a, b| (&a.datacenter, &a.service).cmp(&(&b.datacenter, &b.service)));
        new.succeed(&old);
        let was_loaded = self.rules_state.borrow().is_loaded();
        if was_loaded && new == *old {
            return;
        }

        let last_turn = self.last_turn.load(Ordering::Acquire).max(old.first_turn);
        let newest = entries.iter().map(|entry| entry.modify_index).max();
        new.first_turn = if last_turn > 0 || old.has_routing() {
            // A choice of the old rules may move once more before it is dropped.
            last_turn + 2
        } else if new.has_routing() {
            // The entries may have changed while the agent was stopped, and clients keep their
            // turn.
            newest.unwrap_or_default() % STARTING_TURNS
        } else {
            0
        };
        if was_loaded || !entries.is_empty() {
            tracing::info!(entries = entries.len(), "failover definitions reloaded");
        }
        if new.may_lead_elsewhere() {
            self.request_datacenters();
        }
        self.rules.store(Arc::new(new));

        self.replace_outdated(&mut self.choices.write(), Instant::now());
        self.rules_version.invalidate();
        self.rules_state.send_replace(state);
    }
}
