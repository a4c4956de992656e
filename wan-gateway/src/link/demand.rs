//! Decides which datacenters are in use, and to which a large federation keeps direct links.
//!
//! A datacenter is *in use* while it has calls, views or flows with this gateway, and for
//! [`ACTIVE_PERIOD`] afterwards. It is also in use while this gateway relays a link for it that is
//! in use. Beyond a full mesh, it is *wanted*, and so dialled, for one of these reasons only:
//!
//! | reason | which datacenters |
//! |---|---|
//! | configured | those that answer at an address of `gateway.peers` |
//! | standing | [`STANDING_LINKS`] others, chosen at random and kept until they fail. They keep the federation connected without its hub |
//! | used | those that are in use, or had calls, views or flows within [`IDLE_TIMEOUT`] |
//! | replicated | those that had a call of replication within [`IDLE_TIMEOUT`]. Such calls do not put a datacenter in use |
//! | sought | up to [`MAX_SOUGHT`] to which no path leads |
//!
//! A datacenter that is dialled without success for [`DIAL_PATIENCE`] has *failed*, and gives up
//! its place among the standing or the sought ones.
//!
//! All others are *visited*, one at a time: a visit is a handshake and one probe. It measures the
//! round trip, by which callers choose the nearest datacenter, and shows that one that failed
//! answers again.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IteratorRandom;

use super::size::FederationSize;
use crate::transport::TransportKind;

/// Time after a call during which a datacenter counts as in use.
pub const ACTIVE_PERIOD: Duration = Duration::from_secs(30);
/// Time after a call during which the links that it caused stay open.
pub const IDLE_TIMEOUT: Duration = Duration::from_secs(300);
/// Datacenters that a gateway dials without a call, besides the configured ones.
pub const STANDING_LINKS: usize = 2;
/// Datacenters without a path that are dialled at a time.
const MAX_SOUGHT: usize = 2;
/// Time without a path after which a datacenter is sought. Gossip announces a new path sooner.
const SEARCH_DELAY: Duration = Duration::from_secs(3);
/// Time after which a datacenter that does not answer has failed. It allows for two dials.
const DIAL_PATIENCE: Duration = Duration::from_secs(4);
/// Time for which a link stays open after it last relayed something. An idle relayed link is probed
/// more often than that.
const RELAYING_PERIOD: Duration = Duration::from_secs(10);
/// Shortest delay before the first visit: round trips mean little while gateways start.
const FIRST_VISIT_DELAY: Duration = Duration::from_secs(5);
/// Shortest interval between visits.
const VISIT_INTERVAL: Duration = Duration::from_secs(2);
/// That interval once all datacenters have been visited.
const REVISIT_INTERVAL: Duration = Duration::from_secs(60);
/// Longest interval between visits of a datacenter without a path. Below that, the interval is a
/// quarter of the time without one.
const MAX_SEARCH_INTERVAL: Duration = Duration::from_secs(300);

/// What is known of the paths to a datacenter.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PathSummary {
    /// Round trip of the first path.
    pub cost: Duration,
    /// Whether a short path leads through other datacenters, so that a direct link is not needed.
    pub has_detour: bool,
}

/// The datacenters to which a path leads.
pub type Reachable = BTreeMap<String, PathSummary>;

/// The last measurement of a direct connection to a datacenter.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Distance {
    /// Transport of the connection.
    pub kind: TransportKind,
    /// Its round trip.
    pub rtt: Duration,
}

/// A datacenter that has an address.
#[derive(Debug, Default)]
struct Peer {
    distance: Option<Distance>,
    /// Since when it is dialled or visited without an answer.
    dialled_since: Option<Instant>,
    is_visited: bool,
    /// When it last answered, or failed again.
    tried_at: Option<Instant>,
    failed_since: Option<Instant>,
    pathless_since: Option<Instant>,
}

impl Peer {
    fn answered(&mut self, now: Instant) {
        self.dialled_since = None;
        self.is_visited = false;
        self.tried_at = Some(now);
        self.failed_since = None;
    }

    /// Follows a datacenter without a direct link.
    fn advance(&mut self, now: Instant, is_wanted: bool, has_path: bool) {
        if !has_path {
            self.pathless_since.get_or_insert(now);
        } else if let Some(outage) = self.pathless_since.take()
            && self.failed_since.take_if(|at| *at >= outage).is_some()
        {
            // It was down or cut off, so the failure says nothing about the direct way.
            self.tried_at = self.tried_at.filter(|_| self.distance.is_some());
        }

        if !is_wanted && !self.is_visited {
            self.dialled_since = None;
        } else if now >= *self.dialled_since.get_or_insert(now) + DIAL_PATIENCE {
            self.dialled_since = None;
            self.is_visited = false;
            // One failure may be due to a busy machine, so it is visited once more.
            self.tried_at = self.failed_since.map(|_| now);
            self.failed_since.get_or_insert(now);
        }
    }

    /// If it has failed and has no path: when to visit it next.
    fn search_at(&self) -> Option<Instant> {
        let tried_at = self.tried_at.max(Some(self.failed_since?))?;
        let outage = tried_at.saturating_duration_since(self.pathless_since?);
        Some(tried_at + (outage / 4).min(MAX_SEARCH_INTERVAL))
    }
}

/// The input of [`Demand::review`].
pub(super) struct Situation<'a> {
    /// Datacenters that have an address.
    pub(super) dialable: BTreeSet<&'a str>,
    /// Datacenters that answered at a configured address.
    pub(super) configured: BTreeSet<String>,
    /// Datacenters with an established direct link.
    pub(super) linked: BTreeSet<String>,
    pub(super) reachable: &'a Reachable,
}

/// The state machine.
#[derive(Debug, Default)]
pub(super) struct Demand {
    pub(super) size: FederationSize,
    /// When each datacenter was last in use, within [`IDLE_TIMEOUT`].
    used: BTreeMap<String, Instant>,
    /// The same for calls of replication.
    replicated: BTreeMap<String, Instant>,
    /// When a link to each last relayed something, within [`RELAYING_PERIOD`].
    relaying: BTreeMap<String, Instant>,
    /// The same for relayed links that are in use.
    relayed_use: BTreeMap<String, Instant>,
    peers: BTreeMap<String, Peer>,
    configured: BTreeSet<String>,
    standing: BTreeSet<String>,
    sought: BTreeSet<String>,
    /// The earliest time of the next visit, and of the next one to a datacenter that had one.
    visits_at: Option<(Instant, Instant)>,
}

/// Sets the time of a datacenter without allocating its name again.
fn stamp(times: &mut BTreeMap<String, Instant>, datacenter: &str, now: Instant) {
    match times.get_mut(datacenter) {
        Some(at) => *at = now,
        None => drop(times.insert(datacenter.to_owned(), now)),
    }
}

impl Demand {
    pub(super) fn note_use(&mut self, now: Instant, datacenter: &str) {
        stamp(&mut self.used, datacenter, now);
    }

    pub(super) fn note_background_use(&mut self, now: Instant, datacenter: &str) {
        stamp(&mut self.replicated, datacenter, now);
    }

    pub(super) fn note_relaying(&mut self, now: Instant, datacenter: &str) {
        stamp(&mut self.relaying, datacenter, now);
    }

    pub(super) fn note_relayed_use(&mut self, now: Instant, datacenter: &str) {
        stamp(&mut self.relayed_use, datacenter, now);
    }

    /// Notes the round trip of a direct connection.
    pub(super) fn note_distance(&mut self, now: Instant, datacenter: &str, distance: Distance) {
        if let Some(peer) = self.peers.get_mut(datacenter) {
            peer.distance = Some(distance);
            peer.answered(now);
        }
    }

    /// The datacenters that had calls within [`IDLE_TIMEOUT`], each with the time of its last call
    /// of either kind.
    pub(super) fn used(&self) -> impl Iterator<Item = (&str, Instant)> {
        self.used
            .iter()
            .chain(&self.replicated)
            .map(|(name, at)| (name.as_str(), *at))
    }

    /// Whether the federation is large, and this datacenter is not in use.
    pub(super) fn is_idle(&self, now: Instant, datacenter: &str) -> bool {
        let last = self.used.get(datacenter);
        !self.size.keeps_all_in_use()
            && !self.relayed_use.contains_key(datacenter)
            && last.is_none_or(|at| now >= *at + ACTIVE_PERIOD)
    }

    /// Whether all datacenters are idle.
    pub(super) fn are_all_idle(&self, now: Instant) -> bool {
        !self.size.keeps_all_in_use()
            && self.relayed_use.is_empty()
            && self.used.values().all(|at| now >= *at + ACTIVE_PERIOD)
    }

    /// Whether a standby to this datacenter stays open.
    pub(super) fn keeps_standby(&self, datacenter: &str) -> bool {
        self.size.keeps_all_in_use()
            || self.used.contains_key(datacenter)
            || self.relayed_use.contains_key(datacenter)
    }

    /// Whether this datacenter is to be dialled.
    pub(super) fn wants(&self, datacenter: &str) -> bool {
        self.size.is_full_mesh()
            || self.replicated.contains_key(datacenter)
            || self.used.contains_key(datacenter)
            || self.relayed_use.contains_key(datacenter)
            || [&self.configured, &self.standing, &self.sought]
                .iter()
                .any(|set| set.contains(datacenter))
    }

    /// Whether the links that we dialled to this datacenter stay open, even if another path exists.
    pub(super) fn keeps(&self, datacenter: &str) -> bool {
        self.wants(datacenter) || self.relaying.contains_key(datacenter)
    }

    /// The last measurement of this datacenter, unless a dial has failed since.
    pub(super) fn distance(&self, datacenter: &str) -> Option<Distance> {
        let peer = self.peers.get(datacenter)?;
        peer.distance.filter(|_| peer.failed_since.is_none())
    }

    /// Updates the wanted datacenters. Returns the one to visit now, if any.
    pub(super) fn review(
        &mut self,
        now: Instant,
        situation: Situation<'_>,
        rng: &mut StdRng,
    ) -> Option<String> {
        self.used.retain(|_, at| now < *at + IDLE_TIMEOUT);
        self.replicated.retain(|_, at| now < *at + IDLE_TIMEOUT);
        self.relaying.retain(|_, at| now < *at + RELAYING_PERIOD);
        self.relayed_use.retain(|_, at| now < *at + RELAYING_PERIOD);
        self.configured = situation.configured;

        let mut peers = std::mem::take(&mut self.peers);
        peers.retain(|name, _| situation.dialable.contains(name.as_str()));
        for name in situation.dialable {
            if !peers.contains_key(name) {
                peers.insert(name.to_owned(), Peer::default());
            }
        }
        for (name, peer) in &mut peers {
            if situation.linked.contains(name) {
                peer.answered(now);
                peer.pathless_since = None;
            } else {
                let has_path = situation.reachable.contains_key(name);
                peer.advance(now, self.wants(name), has_path);
            }
        }
        self.peers = peers;

        if self.size.is_full_mesh() {
            self.standing.clear();
            self.sought.clear();
            return None;
        }
        self.choose_standing(rng);
        self.choose_sought(now, rng);
        self.choose_visit(now, situation.reachable, rng)
    }

    fn choose_standing(&mut self, rng: &mut StdRng) {
        let is_eligible = |name: &String| {
            let peer = self.peers.get(name);
            peer.is_some_and(|peer| peer.failed_since.is_none()) && !self.configured.contains(name)
        };
        self.standing.retain(is_eligible);
        // A datacenter without a path may be down. After a restart, none has one.
        let has_path = |peer: &Peer| peer.pathless_since.is_none();
        fill(
            &mut self.standing,
            STANDING_LINKS,
            &self.peers,
            rng,
            |name, peer| is_eligible(name).then(|| has_path(peer)),
        );
    }

    fn choose_sought(&mut self, now: Instant, rng: &mut StdRng) {
        let is_eligible = |peer: &Peer| {
            let is_lost = peer
                .pathless_since
                .is_some_and(|at| now >= at + SEARCH_DELAY);
            is_lost && peer.failed_since.is_none()
        };
        self.sought
            .retain(|name| self.peers.get(name).is_some_and(is_eligible));
        fill(&mut self.sought, MAX_SOUGHT, &self.peers, rng, |_, peer| {
            is_eligible(peer).then_some(peer.distance.is_some())
        });
    }

    /// Prefers datacenters without a path, then those that were never tried, the nearest first.
    fn choose_visit(
        &mut self,
        now: Instant,
        reachable: &Reachable,
        rng: &mut StdRng,
    ) -> Option<String> {
        let (visit_at, mut revisit_at) = *self.visits_at.get_or_insert_with(|| {
            let first = now + FIRST_VISIT_DELAY.mul_f64(rng.random_range(1.0..2.0));
            (first, first)
        });
        if now < visit_at {
            return None;
        }

        let candidates = || {
            let all = self.peers.iter();
            all.filter(|(name, peer)| !peer.is_visited && !self.wants(name))
        };
        let lost = candidates()
            .filter_map(|(name, peer)| Some((peer.search_at().filter(|at| *at <= now)?, name)));
        let untried = candidates()
            .filter(|(_, peer)| peer.tried_at.is_none())
            .filter_map(|(name, peer)| {
                Some(((peer.failed_since, reachable.get(name)?.cost), name))
            });
        let tried = candidates().filter_map(|(name, peer)| Some((peer.tried_at?, name)));

        let name = lost
            .min()
            .map(|(_, name)| name)
            .or_else(|| untried.min().map(|(_, name)| name))
            .or_else(|| {
                let oldest = (now >= revisit_at).then(|| tried.min()).flatten();
                oldest.map(|(_, name)| name)
            })?
            .clone();
        revisit_at = now + REVISIT_INTERVAL.mul_f64(rng.random_range(0.75..1.25));
        self.visits_at = Some((now + VISIT_INTERVAL, revisit_at));

        let peer = self.peers.get_mut(&name)?;
        peer.is_visited = true;
        peer.dialled_since = Some(now);
        Some(name)
    }

    /// Panics if more datacenters are dialled without a call than the limits allow.
    pub(super) fn check_invariants(&self) {
        assert!(
            self.standing.len() <= STANDING_LINKS && self.sought.len() <= MAX_SOUGHT,
            "too many datacenters are dialled without a call: {:?}, {:?}",
            self.standing,
            self.sought
        );
    }
}

/// Adds random peers to a set until it has `count`. `rank` returns `None` for those that are not
/// eligible, and otherwise whether one is preferred.
fn fill(
    chosen: &mut BTreeSet<String>,
    count: usize,
    peers: &BTreeMap<String, Peer>,
    rng: &mut StdRng,
    rank: impl Fn(&String, &Peer) -> Option<bool>,
) {
    for is_preferred in [true, false] {
        while chosen.len() < count {
            let open = peers.iter().filter(|(name, peer)| {
                rank(name, peer) == Some(is_preferred) && !chosen.contains(*name)
            });
            let Some((name, _)) = open.choose(rng) else {
                break;
            };
            chosen.insert(name.clone());
        }
    }
}
