//! Relay selection: which neighbour relays the link to a datacenter without a direct one, and when
//! to change it.
//!
//! [`Relays`] is sans-IO. The gateway's control loop passes the possible paths and the existing
//! relayed links to [`Relays::next_actions`], dials and closes what that returns, and reports the
//! result of each dial. The link state machine probes relayed links like any others.
//!
//! A gateway needs one relayed link to a datacenter, and the two ends must agree on it without
//! talking. So the end with the lesser name dials first, changes to cheaper paths, and decides
//! which of several links stays: by measuring separately, the ends might close both or neither. It
//! keeps a link for each gateway of the other datacenter, because a gateway that lost its only link
//! would dial again.
//!
//! # States of a target datacenter
//!
//! Each call of `next_actions` derives the state from its input.
//!
//! - **Missing.** No relayed link is up whose path still exists. The cheapest path that is not in
//!   backoff is dialled. The end with the greater name waits 300 ms for the other, unless its own
//!   link broke or a call waits for a link on demand.
//! - **Linked.** A link works. Another path is dialled if it is [`cheaper`] by a margin. A
//!   hold-down of 2 s to 60 s grows with each change, so that paths do not flap.
//! - **Silent.** A probe is overdue on every relayed link, or on the direct ones. To reroute within
//!   a second, the machine does not wait until they are certainly broken: it dials a path that
//!   avoids them, with a hold-down of its own.
//! - **Redundant.** Several links to one gateway have been up for a second, and all but one are
//!   closed. The oldest stays of those that are about as near as the nearest.
//! - **Direct.** There is a direct link. Once it has answered for three seconds, each end closes
//!   the relayed links that it dialled.
//! - **Idle.** In a large federation, or with more than [`MAX_EAGER_TARGETS`] datacenters to relay
//!   to, links are opened on demand, and closed after [`IDLE_TIMEOUT`] without calls: all pairs of
//!   fifty datacenters would need 1,225 links. A datacenter whose dials fail is dialled until one
//!   succeeds, since it is shown as unreachable until then.
//!
//! # Failures
//!
//! A path goes into backoff, from 200 ms to 10 s, when its dial fails or has no result in time, or
//! when the peer closes the new link. Other paths are tried meanwhile. The next dial of that path
//! has a longer timeout, so that a slow datacenter is linked in the end. A link of ours that works
//! ends the backoff of its path. A dial is forgotten once its path is gone, and late results are
//! recognised by the number of their attempt.
//!
//! # Invariants
//!
//! [`Relays::check_invariants`] asserts these:
//!
//! - At most [`MAX_TARGETS`] datacenters are served. Only those have a dial, and at most one.
//! - Each dial is over a path of at least two links. Its number is unique, and differs from those
//!   of direct dials.
//! - A datacenter with a direct link does not count as reachable through relays only.
//! - A path in backoff has failed at least once.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use causeway_util::backoff;
use rand::RngExt;
use rand::rngs::StdRng;

use crate::directory::path::{Route, Table};
use crate::link::{ConnId, FederationSize, IDLE_TIMEOUT, State};

/// Time for which the end with the greater name waits for the other to dial.
const PEER_DIALS_FIRST_DELAY: Duration = Duration::from_millis(300);
/// Time after which a direct link is stable; until then the relayed one is kept.
const DIRECT_LINK_STABLE_TIME: Duration = Duration::from_secs(3);
/// How long a failed path is avoided; doubles up to [`MAX_PATH_BACKOFF`].
const MIN_PATH_BACKOFF: Duration = Duration::from_millis(200);
const MAX_PATH_BACKOFF: Duration = Duration::from_secs(10);
/// Timeout for a dial. Four round trips are added, and the time for which its path was last
/// avoided, so that a slow datacenter is linked in the end.
const BASE_DIAL_TIMEOUT: Duration = Duration::from_millis(1000);
/// Most that is added.
const MAX_EXTRA_DIAL_TIME: Duration = Duration::from_secs(4);
/// Time after its deadline when a dial without a result counts as failed.
const DIAL_RESULT_GRACE: Duration = Duration::from_secs(1);
/// Shortest time between two changes of path; doubles up to [`MAX_HOLD_DOWN`], and starts again
/// after a pause as long as that.
const MIN_HOLD_DOWN: Duration = Duration::from_secs(2);
const MAX_HOLD_DOWN: Duration = Duration::from_secs(60);
/// Time for which two links must both work before one is closed.
const SURPLUS_LINK_DELAY: Duration = Duration::from_secs(1);
/// Datacenters that have relayed links ahead of demand.
pub const MAX_EAGER_TARGETS: usize = 16;
/// Datacenters with relayed links at a time.
pub const MAX_TARGETS: usize = 256;
/// First attempt number; distinguishes them from those of direct dials.
const FIRST_ATTEMPT: u64 = 1 << 63;

/// An existing relayed link.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Relay {
    /// Its connection.
    pub conn: ConnId,
    /// Datacenter at the other end.
    pub datacenter: String,
    /// Gateway at the other end; empty until it has greeted.
    pub gateway: String,
    /// Neighbour that relays it.
    pub via: String,
    /// Whether this end dialled it.
    pub ours: bool,
    /// Its state.
    pub state: State,
    /// Round trip, once measured.
    pub rtt: Option<Duration>,
    /// Time since the last call.
    pub idle: Duration,
    /// Number of links on its path when we dialled it; `None`: the other end did.
    pub hops: Option<u32>,
    /// Whether a probe is overdue.
    pub silent: bool,
}

/// An action for the control loop.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RelayAction {
    /// Ask the neighbour `via` for a stream to `target`, and report the result.
    Dial {
        /// Datacenter to link to.
        target: String,
        /// Next hop.
        via: String,
        /// Number of the attempt, by which late results are ignored.
        attempt: u64,
        /// Timeout.
        deadline: Duration,
    },
    /// Send no new calls on this link, let those in flight finish, and close it.
    Retire(ConnId),
}

/// Whether a new path is cheaper by enough to change.
pub fn cheaper(new: Duration, old: Duration) -> bool {
    new + new / 4 + Duration::from_millis(10) < old
}

#[derive(Debug)]
struct Attempt {
    number: u64,
    via: String,
    hops: u32,
    until: Instant,
}

#[derive(Debug)]
struct RelayTarget {
    /// The length of the path of each link that the other end dialled.
    accepted_hops: BTreeMap<ConnId, u32>,
    attempt: Option<Attempt>,
    /// Since when no relayed link works; `None`: one does.
    missing_since: Option<Instant>,
    /// Whether a link that we dialled broke: then there is no need to wait for the other end.
    broke: bool,
    /// Failed paths by relay: until when they are avoided, failures in a row, and the last error.
    avoid: BTreeMap<String, (Instant, u32, String)>,
    /// Earliest time of the next change of path.
    hold_down_until: Instant,
    /// Number of changes without a long pause; discovering the datacenter counts as the first.
    changes: u32,
    /// The same for paths opened beside a silent one.
    bypass_hold_down: (Instant, u32),
    /// Since when a direct link works.
    direct_since: Option<Instant>,
    /// Since when there are two relayed links to one gateway.
    redundant_since: Option<Instant>,
    /// When a call last requested a link.
    requested: Option<Instant>,
    /// Whether all paths lead through other datacenters.
    relayed: bool,
    /// Whether it has one of the [`MAX_TARGETS`] places, which an idle one does not need.
    is_served: bool,
}

impl RelayTarget {
    fn new(now: Instant) -> Self {
        Self {
            attempt: None,
            missing_since: None,
            broke: false,
            avoid: BTreeMap::new(),
            hold_down_until: now,
            changes: 1,
            bypass_hold_down: (now, 1),
            direct_since: None,
            redundant_since: None,
            accepted_hops: BTreeMap::new(),
            requested: None,
            relayed: false,
            is_served: false,
        }
    }

    fn is_requested(&self, now: Instant) -> bool {
        self.requested
            .is_some_and(|at| now.saturating_duration_since(at) < IDLE_TIMEOUT)
    }

    /// Selects a path that avoids silent links, unless one was opened recently.
    fn path_around_silence<'a>(
        &mut self,
        now: Instant,
        routes: &[&'a Route],
        silent: impl Fn(&str) -> bool,
    ) -> Option<&'a Route> {
        let (since, changes) = self.bypass_hold_down;
        let routes: Vec<&Route> = routes.iter().filter(|r| !silent(&r.via)).copied().collect();
        let route = self.select_path(now, &routes).filter(|_| now >= since)?;
        let changes = count_change(now, since, changes);
        self.bypass_hold_down = (
            now + backoff::delay_without_jitter(MIN_HOLD_DOWN, MAX_HOLD_DOWN, changes),
            changes,
        );
        Some(route)
    }

    /// Selects the cheapest path that is not being avoided.
    fn select_path<'a>(&self, now: Instant, routes: &[&'a Route]) -> Option<&'a Route> {
        routes
            .iter()
            .find(|route| {
                self.avoid
                    .get(&route.via)
                    .is_none_or(|(until, _, _)| *until <= now)
            })
            .copied()
    }
}

/// The state machine.
#[derive(Debug)]
pub struct Relays {
    own: String,
    size: FederationSize,
    targets: BTreeMap<String, RelayTarget>,
    attempts: u64,
    rng: StdRng,
}

impl Relays {
    /// Starts without links. `own`: our datacenter.
    pub fn new(own: &str, rng: StdRng) -> Self {
        Self {
            own: own.to_owned(),
            size: FederationSize::default(),
            targets: BTreeMap::new(),
            attempts: FIRST_ATTEMPT,
            rng,
        }
    }

    /// Sets the size of the federation.
    pub fn set_size(&mut self, size: FederationSize) {
        self.size = size;
    }

    /// Tracks the datacenters that only a relay reaches, so that [`Relays::promising`] and
    /// [`Relays::request`] know of one as soon as its direct link has closed.
    pub fn track(&mut self, now: Instant, table: &Table) {
        for (datacenter, _) in table.iter().filter(|(_, routes)| is_far(routes)) {
            if !self.targets.contains_key(datacenter) {
                self.targets
                    .insert(datacenter.clone(), RelayTarget::new(now));
            }
        }
        for (target, entry) in &mut self.targets {
            entry.relayed = table.get(target).is_some_and(|routes| is_far(routes));
            entry.direct_since = entry.direct_since.filter(|_| !entry.relayed);
        }
    }

    /// Returns the actions for now. `table`: paths over established direct links; `links`: relayed
    /// links in any state; `silent`: neighbours with an overdue probe.
    ///
    /// The table is the one that was last passed to [`Relays::track`].
    pub fn next_actions(
        &mut self,
        now: Instant,
        table: &Table,
        links: &[Relay],
        silent: &BTreeSet<String>,
    ) -> Vec<RelayAction> {
        // Also follow the neighbours that have a relayed link, or may need one.
        let linked = |dc: &str| links.iter().any(|l| l.datacenter == dc);
        self.targets
            .retain(|dc, entry| entry.relayed || table.contains_key(dc) || linked(dc));
        for dc in links.iter().map(|l| &l.datacenter).chain(silent) {
            if table.contains_key(dc) && !self.targets.contains_key(dc) {
                self.targets.insert(dc.clone(), RelayTarget::new(now));
            }
        }

        let is_eager = self.size.keeps_all_in_use()
            && table.values().filter(|routes| is_far(routes)).count() <= MAX_EAGER_TARGETS;

        self.assign_places(|target, entry| {
            is_eager
                || entry.relayed && entry.is_requested(now)
                || entry.attempt.is_some()
                || !entry.avoid.is_empty()
                || silent.contains(target)
                || linked(target)
        });

        let mut actions = Vec::new();
        for (target, entry) in self.targets.iter_mut().filter(|(_, entry)| entry.is_served) {
            let all = table.get(target).map_or(&[][..], Vec::as_slice);
            let routes: Vec<&Route> = all.iter().filter(|r| r.hops > 1).collect();
            // Links that were given up are ignored.
            let is_closing = |l: &Relay| matches!(l.state, State::Draining | State::Closed);
            let existing: Vec<&Relay> = links
                .iter()
                .filter(|l| l.datacenter == *target && !is_closing(l))
                .collect();
            let up: Vec<&Relay> = existing
                .iter()
                .filter(|l| l.state == State::Up)
                .copied()
                .collect();
            for link in up.iter().filter(|l| l.ours) {
                entry.avoid.remove(&link.via);
            }

            if all.iter().any(|r| r.hops == 1) {
                // A direct link is better, if it is stable.
                let since = *entry.direct_since.get_or_insert(now);
                if silent.contains(target) {
                    entry.direct_since = Some(now);
                    let dial = existing.is_empty() && entry.attempt.is_none();
                    if let Some(route) = dial
                        .then(|| {
                            entry.path_around_silence(now, &routes, |via| silent.contains(via))
                        })
                        .flatten()
                    {
                        actions.push(start_dial(now, entry, &mut self.attempts, target, route));
                    }
                } else if now.saturating_duration_since(since) >= DIRECT_LINK_STABLE_TIME {
                    entry.attempt = None;
                    entry.missing_since = None;
                    if !is_eager {
                        entry.avoid.clear();
                    }
                    actions.extend(
                        up.iter()
                            .filter(|l| l.ours)
                            .map(|l| RelayAction::Retire(l.conn)),
                    );
                }
                continue;
            }
            entry.direct_since = None;

            // Give up a dial whose result is overdue.
            if entry.attempt.as_ref().is_some_and(|a| now >= a.until) {
                let number = entry.attempt.as_ref().map_or(0, |a| a.number);
                fail_dial(
                    entry,
                    now,
                    number,
                    "no answer from the dialler".to_owned(),
                    &mut self.rng,
                );
            }
            // The neighbour that was asked is gone: do not wait for it.
            if entry
                .attempt
                .as_ref()
                .is_some_and(|a| routes.iter().all(|r| r.via != a.via))
            {
                entry.attempt = None;
            }

            // With links on demand, close ours once no call uses or requests one.
            let has_lesser_name = self.own.as_str() < target.as_str();
            let requested = entry.is_requested(now);
            let idle = up.iter().all(|l| l.idle >= IDLE_TIMEOUT);
            let is_failing = up.is_empty() && !entry.avoid.is_empty();
            if !is_eager && !requested && idle && !is_failing {
                entry.missing_since = None;
                entry.avoid.clear();
                actions.extend(
                    up.iter()
                        .filter(|l| l.ours)
                        .map(|l| RelayAction::Retire(l.conn)),
                );
                continue;
            }

            // When a call requests a link, do not wait for the other end, which may not need one.
            entry.broke |= !is_eager && requested;
            let to_dial = path_to_dial(
                now,
                entry,
                has_lesser_name,
                &routes,
                &up,
                silent,
                existing.iter().any(|l| l.ours),
            );
            // Wait for a link that is being established, unless its relay is gone. Only one end
            // waits for the other's.
            let is_greeting = existing.iter().any(|l| {
                l.state == State::Greeting
                    && (l.ours || !has_lesser_name)
                    && routes.iter().any(|r| r.via == l.via)
            });
            if let (Some(route), None, false) = (to_dial, &entry.attempt, is_greeting) {
                actions.push(start_dial(now, entry, &mut self.attempts, target, route));
            }

            // Once several links to a gateway have worked for a while, the end with the lesser name
            // keeps one.
            let mut by_gateway: BTreeMap<&str, Vec<&Relay>> = BTreeMap::new();
            for link in &up {
                by_gateway.entry(&link.gateway).or_default().push(link);
            }
            if by_gateway.len() == up.len() {
                entry.redundant_since = None;
            } else if now.saturating_duration_since(*entry.redundant_since.get_or_insert(now))
                >= SURPLUS_LINK_DELAY
            {
                entry.redundant_since = None;
                if has_lesser_name {
                    for links in by_gateway.values() {
                        actions.extend(surplus_links(&routes, links).map(RelayAction::Retire));
                    }
                }
            }
        }
        actions
    }

    /// Frees the places that are not needed, and gives free ones to datacenters that need one.
    fn assign_places(&mut self, needs_place: impl Fn(&str, &RelayTarget) -> bool) {
        for (target, entry) in &mut self.targets {
            if entry.is_served && !needs_place(target, entry) {
                entry.is_served = false;
                entry.missing_since = None;
                entry.direct_since = None;
            }
        }
        let free = MAX_TARGETS.saturating_sub(self.served());
        let all = self.targets.iter_mut();
        let waiting = all.filter(|(target, entry)| !entry.is_served && needs_place(target, entry));
        for (_, entry) in waiting.take(free) {
            entry.is_served = true;
        }
    }

    fn served(&self) -> usize {
        self.targets
            .values()
            .filter(|entry| entry.is_served)
            .count()
    }

    /// Notes that a call needed a link to a datacenter at this time.
    pub fn request(&mut self, at: Instant, target: &str) {
        if let Some(entry) = self.targets.get_mut(target) {
            entry.requested = entry.requested.max(Some(at));
        }
    }

    /// Datacenters without a direct link that a relay may reach shortly, and whether no dial has
    /// failed since the last success. A single failure says little, as on a busy machine, and the
    /// next dial follows at once.
    pub fn promising(&self, now: Instant) -> impl Iterator<Item = (&str, bool)> {
        let soon =
            move |(until, failures, _): &(Instant, u32, String)| *until <= now || *failures <= 1;
        let open =
            move |entry: &RelayTarget| entry.attempt.is_some() || entry.avoid.values().all(soon);
        let has_room = self.served() < MAX_TARGETS;
        let far = self.targets.iter().filter(|(_, entry)| entry.relayed);
        far.filter(move |(_, entry)| (entry.is_served || has_room) && open(entry))
            .map(|(target, entry)| (target.as_str(), entry.avoid.is_empty()))
    }

    /// Notes that a dial failed.
    pub fn failed(&mut self, now: Instant, target: &str, attempt: u64, reason: String) {
        if let Some(entry) = self.targets.get_mut(target) {
            fail_dial(entry, now, attempt, reason, &mut self.rng);
        }
    }

    /// Notes that the peer closed a new link, for instance because it rejects our certificate.
    /// Without a pause it would be dialled over and over.
    pub fn refused(&mut self, now: Instant, target: &str, via: &str, reason: String) {
        if let Some(entry) = self.targets.get_mut(target) {
            avoid_path(entry, now, via.to_owned(), reason, &mut self.rng);
        }
    }

    /// Notes that a dial succeeded; the connection is passed to [`Relays::next_actions`] from now
    /// on. Returns the number of links on its path, if known.
    pub fn connected(&mut self, target: &str, attempt: u64) -> Option<u32> {
        let entry = self.targets.get_mut(target)?;
        entry
            .attempt
            .take_if(|a| a.number == attempt)
            .map(|dial| dial.hops)
    }

    /// Error of the last dial through a neighbour, while that path is avoided.
    pub fn error(&self, now: Instant, target: &str, via: &str) -> Option<&str> {
        let (until, _, reason) = self.targets.get(target)?.avoid.get(via)?;
        (*until > now).then_some(reason.as_str())
    }

    /// Last error of all paths to a datacenter.
    pub fn last_error(&self, target: &str) -> Option<&str> {
        self.targets
            .get(target)?
            .avoid
            .values()
            .max_by_key(|(until, _, _)| *until)
            .map(|(_, _, reason)| reason.as_str())
    }

    /// When [`Relays::next_actions`] is due at the latest.
    pub fn next_wakeup(&self, now: Instant) -> Option<Instant> {
        let next_dial = |entry: &RelayTarget| {
            let missing_since = entry.missing_since?;
            let polite = missing_since + PEER_DIALS_FIRST_DELAY;
            let again = entry.avoid.values().map(|(until, _, _)| *until).min();
            [Some(polite), again]
                .into_iter()
                .flatten()
                .filter(|at| *at > now)
                .min()
        };
        self.targets
            .values()
            .filter(|entry| entry.attempt.is_none())
            .filter_map(next_dial)
            .min()
    }

    /// Checks the invariants of the module comment. Simulations call it after every step; the
    /// product never does.
    ///
    /// # Panics
    ///
    /// If an invariant is violated.
    pub fn check_invariants(&self) {
        assert!(
            self.served() <= MAX_TARGETS,
            "{} datacenters are served",
            self.served()
        );

        let mut numbers = BTreeSet::new();
        for (target, entry) in &self.targets {
            if let Some(Attempt { number, hops, .. }) = entry.attempt {
                let was_issued = number > FIRST_ATTEMPT && number <= self.attempts;
                assert!(
                    was_issued && numbers.insert(number),
                    "the dial to {target} has no number of its own"
                );
                assert!(entry.is_served, "{target} is dialled without a place");
                assert!(hops > 1, "the dial to {target} is not relayed");
            }
            assert!(
                !entry.relayed || entry.direct_since.is_none(),
                "{target} is both direct and relayed only"
            );
            for (via, (_, failures, _)) in &entry.avoid {
                assert!(
                    *failures > 0,
                    "the path to {target} through {via} is avoided without a failure"
                );
            }
        }
    }
}

/// Whether all of these paths lead through other datacenters.
fn is_far(routes: &[Route]) -> bool {
    !routes.is_empty() && routes.iter().all(|route| route.hops > 1)
}

/// Number of changes after another one now. `since`: earliest time that was set for it.
fn count_change(now: Instant, since: Instant, changes: u32) -> u32 {
    if now.saturating_duration_since(since) > MAX_HOLD_DOWN {
        1
    } else {
        changes.saturating_add(1)
    }
}

/// How long a path is avoided after so many failures.
fn path_backoff(failures: u32) -> Duration {
    backoff::delay_without_jitter(MIN_PATH_BACKOFF, MAX_PATH_BACKOFF, failures)
}

fn start_dial(
    now: Instant,
    entry: &mut RelayTarget,
    attempts: &mut u64,
    target: &str,
    route: &Route,
) -> RelayAction {
    *attempts += 1;
    // The cost is reported by others, so it is limited.
    let avoided = entry
        .avoid
        .get(&route.via)
        .map_or(Duration::ZERO, |(_, failures, _)| path_backoff(*failures));
    let deadline = BASE_DIAL_TIMEOUT + (route.cost * 4 + avoided).min(MAX_EXTRA_DIAL_TIME);
    let number = *attempts;
    let until = now + deadline + DIAL_RESULT_GRACE;
    entry.attempt = Some(Attempt {
        number,
        via: route.via.clone(),
        hops: route.hops,
        until,
    });
    RelayAction::Dial {
        target: target.to_owned(),
        via: route.via.clone(),
        attempt: number,
        deadline,
    }
}

/// Selects the path to dial now, if any.
fn path_to_dial<'a>(
    now: Instant,
    entry: &mut RelayTarget,
    has_lesser_name: bool,
    routes: &[&'a Route],
    up: &[&Relay],
    silent: &BTreeSet<String>,
    ours: bool,
) -> Option<&'a Route> {
    let route_of = |link: &Relay| routes.iter().find(|route| route.via == link.via).copied();
    let sound: Vec<&&Relay> = up.iter().filter(|l| route_of(l).is_some()).collect();
    let best = entry.select_path(now, routes);

    // Only the dialler knows a link's path. It is most likely the one that we knew at the time.
    let hops_of = |l: &Relay| {
        let earlier = entry.accepted_hops.get(&l.conn).copied();
        Some((l.conn, earlier.or(route_of(l).map(|route| route.hops))?))
    };
    entry.accepted_hops = up
        .iter()
        .filter(|l| !l.ours)
        .filter_map(|l| hops_of(l))
        .collect();

    if sound.is_empty() {
        // No link works, or its path is gone and it will break: dial at once, but not from both
        // ends.
        let since = *entry.missing_since.get_or_insert(now);
        entry.broke |= ours;
        let wait = !(has_lesser_name || entry.broke)
            && now.saturating_duration_since(since) < PEER_DIALS_FIRST_DELAY;
        return best.filter(|_| !wait);
    }
    entry.missing_since = None;
    entry.broke = false;

    // All links are silent: one end opens a path that avoids them.
    if sound.iter().all(|l| l.silent || silent.contains(&l.via)) {
        if !(has_lesser_name || ours) {
            return None;
        }
        return entry.path_around_silence(now, routes, |via| {
            silent.contains(via) || sound.iter().any(|l| l.via == via)
        });
    }

    // A link works: only the end with the lesser name changes to a cheaper path.
    let best = best?;
    let cost = |l: &Relay| {
        let reported_cost = route_of(l).map_or(Duration::ZERO, |route| route.cost);
        l.rtt.map_or(reported_cost, |rtt| rtt.max(reported_cost))
    };
    let current = sound.iter().map(|l| cost(l)).min()?;
    if !has_lesser_name || !cheaper(best.cost, current) || now < entry.hold_down_until {
        return None;
    }
    // With two hops, the link takes the only path through its relay; extra time is spent at its
    // ends.
    let hops = |l: &Relay| l.hops.or(entry.accepted_hops.get(&l.conn).copied());
    if sound
        .iter()
        .any(|l| l.via == best.via && hops(l) == Some(2))
    {
        return None;
    }

    entry.changes = count_change(now, entry.hold_down_until, entry.changes);
    entry.hold_down_until =
        now + backoff::delay_without_jitter(MIN_HOLD_DOWN, MAX_HOLD_DOWN, entry.changes);
    Some(best)
}

/// Of several working links, all but one. The oldest stays, among those whose path still exists and
/// that are about as near as the nearest.
fn surplus_links<'a>(routes: &[&Route], up: &'a [&'a Relay]) -> impl Iterator<Item = ConnId> + 'a {
    let sound = |l: &&&Relay| routes.iter().any(|route| route.via == l.via);
    let rtt = |l: &Relay| l.rtt.unwrap_or(Duration::MAX);
    let any_sound = up.iter().any(|l| sound(&l));
    let fit: Vec<&&Relay> = up.iter().filter(|l| sound(l) || !any_sound).collect();
    let nearest = fit.iter().map(|l| rtt(l)).min().unwrap_or_default();
    let stays = fit
        .iter()
        .filter(|l| rtt(l) == nearest || !cheaper(nearest, rtt(l)))
        .map(|l| l.conn)
        .min();
    up.iter()
        .map(|l| l.conn)
        .filter(move |conn| Some(*conn) != stays)
}

fn fail_dial(
    entry: &mut RelayTarget,
    now: Instant,
    attempt: u64,
    reason: String,
    rng: &mut StdRng,
) {
    if let Some(failed) = entry.attempt.take_if(|a| a.number == attempt) {
        avoid_path(entry, now, failed.via, reason, rng);
    }
}

fn avoid_path(
    entry: &mut RelayTarget,
    now: Instant,
    via: String,
    reason: String,
    rng: &mut StdRng,
) {
    let failures = entry
        .avoid
        .get(&via)
        .map_or(0, |(_, failures, _)| *failures)
        .saturating_add(1);
    let until = now + path_backoff(failures).mul_f64(rng.random_range(0.6..1.0));
    entry.avoid.insert(via, (until, failures, reason));
}

#[cfg(test)]
mod tests;
