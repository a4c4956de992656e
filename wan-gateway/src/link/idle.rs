//! Applies the demand for datacenters to the connections: slows down idle links, closes those that
//! are not needed, and wakes them for a call.

use std::time::{Duration, Instant};

use super::demand::{Distance, Reachable, Situation};
use super::size::FederationSize;
use super::timeouts::MAX_PROBE_PAUSE;
use super::{Conn, ConnId, Effect, Links, State};

/// Longest usual time between two calls of [`Links::review`].
const REVIEW_INTERVAL: Duration = Duration::from_millis(1200);

impl Links {
    /// Sets the size of the federation. Call it before the targets of a larger one are passed.
    pub fn set_size(&mut self, size: FederationSize) {
        self.demand.size = size;
    }

    /// The size of the federation.
    pub fn size(&self) -> FederationSize {
        self.demand.size
    }

    /// Notes that a datacenter has calls, views or flows with this gateway, or that a call needs a
    /// link to it. If it was idle, it is dialled, and its links are probed at once.
    pub fn note_use(&mut self, now: Instant, datacenter: &str) {
        let was_idle = self.demand.is_idle(now, datacenter);
        self.demand.note_use(now, datacenter);
        if was_idle {
            self.wake(now);
        }
    }

    /// Lets calls to a datacenter that is linked on demand wait until the returned time, although
    /// dials fail or a new link breaks. The wait starts with its first call, and also when its path
    /// vanishes, as happens for a moment while a link on it changes from UDP to TCP.
    pub fn await_link(&mut self, now: Instant, datacenter: &str) -> Instant {
        self.first_calls.insert(datacenter.to_owned(), now);
        now + super::FIRST_LINK_TIMEOUT
    }

    /// Starts that wait for a call, if it is the first. Call this before [`Links::note_use`].
    pub fn await_first_link(&mut self, now: Instant, datacenter: &str) {
        if self.demand.is_idle(now, datacenter) {
            self.await_link(now, datacenter);
        }
    }

    /// Whether such a wait is running.
    pub fn awaits_first_link(&self, now: Instant, datacenter: &str) -> bool {
        self.first_calls
            .get(datacenter)
            .is_some_and(|since| now < *since + super::FIRST_LINK_TIMEOUT)
    }

    /// Notes that replication needs a link to this datacenter. It is dialled, but stays idle.
    pub fn note_background_use(&mut self, now: Instant, datacenter: &str) {
        let was_wanted = self.demand.wants(datacenter);
        self.demand.note_background_use(now, datacenter);
        if !was_wanted {
            self.schedule_dials(now);
        }
    }

    /// Notes that a link to this datacenter carries a relayed link of others that is in use. For a
    /// short time, that has the effect of [`Links::note_use`].
    pub fn note_relayed_use(&mut self, now: Instant, datacenter: &str) {
        let was_idle = self.demand.is_idle(now, datacenter);
        self.demand.note_relayed_use(now, datacenter);
        if was_idle {
            self.wake(now);
        }
    }

    fn wake(&mut self, now: Instant) {
        self.mark_idle(now);
        self.schedule_dials(now);
    }

    /// Sets whether a connection carries relayed links or calls of the peer. A standby stays open
    /// while it does, since a relayed link cannot move to another connection.
    pub fn set_has_streams(&mut self, conn: ConnId, has_streams: bool) {
        if let Some(conn) = self.conns.get_mut(&conn) {
            conn.has_streams = has_streams;
        }
    }

    /// Notes that a link to this datacenter carries a relayed link, so that it stays open.
    pub fn note_relaying(&mut self, now: Instant, datacenter: &str) {
        self.demand.note_relaying(now, datacenter);
    }

    /// Whether the federation is large, and this datacenter is not in use.
    pub fn is_idle(&self, now: Instant, datacenter: &str) -> bool {
        self.demand.is_idle(now, datacenter)
    }

    /// The datacenters whose links stay open for their calls, and when each had its last call.
    pub fn used(&self) -> impl Iterator<Item = (&str, Instant)> {
        self.demand.used()
    }

    /// Whether this is an established link to an idle datacenter that awaits no answer. Nothing
    /// depends on its acknowledgements.
    pub fn is_resting(&self, conn: ConnId) -> bool {
        self.conns
            .get(&conn)
            .is_some_and(|c| c.is_idle && c.state == State::Up && c.probe_sent_at.is_none())
    }

    /// Whether this is an established link to an idle datacenter that has missed no probe.
    pub fn is_idle_and_well(&self, conn: ConnId) -> bool {
        self.conns
            .get(&conn)
            .is_some_and(|c| c.is_idle && c.state == State::Up && c.misses == 0)
    }

    /// Whether this end dialled a link for a datacenter in use, and awaits the greeting. That does
    /// not hold for a configured address, at which any datacenter may answer.
    pub fn is_opening_on_demand(&self, now: Instant, conn: ConnId) -> bool {
        self.conns.get(&conn).is_some_and(|c| {
            c.state == State::Greeting
                && (c.expected.is_some() || c.relayed() && c.dialled.is_some())
                && self.greets_first(conn)
                && !self.demand.size.keeps_all_in_use()
                && !self.demand.is_idle(now, &c.datacenter)
        })
    }

    /// Whether this was the last direct link to its gateway, and drains in a federation that closes
    /// the links that it does not need.
    pub fn is_released(&self, conn: ConnId) -> bool {
        let is_in_place = |other: ConnId| {
            let other = self.conns.get(&other);
            other.is_some_and(|c| !c.relayed() && c.state != State::Draining)
        };
        let direct = self.conns.get(&conn).filter(|c| !c.relayed());
        direct.is_some_and(|c| c.state == State::Draining)
            && !self.demand.size.is_full_mesh()
            && !self.others_to_gateway(conn).any(is_in_place)
    }

    /// Whether this connection only measures the round trip, and never becomes a link.
    pub fn is_visit(&self, conn: ConnId) -> bool {
        self.conns.get(&conn).is_some_and(|c| c.is_visit)
    }

    /// Whether this datacenter is dialled without waiting for a call.
    pub fn is_wanted(&self, datacenter: &str) -> bool {
        self.demand.wants(datacenter)
    }

    /// Whether a direct link to this datacenter fell silent or broke, and no link has come up
    /// since. That is forgotten once no path leads there.
    pub fn has_failed(&self, datacenter: &str) -> bool {
        self.failed.contains(datacenter)
    }

    /// The datacenters that a call would have dialled, or has had dialled without a result so far.
    /// One with several gateways may be named more than once.
    pub fn untried(&self) -> impl Iterator<Item = &str> {
        let untried = self.dialings.values().filter(|d| d.is_untried());
        untried.filter_map(|d| d.datacenter())
    }

    /// The last measurement of a direct connection to this datacenter, unless a dial has failed
    /// since.
    pub fn distance(&self, datacenter: &str) -> Option<Distance> {
        self.demand.distance(datacenter)
    }

    /// Decides which datacenters to dial and which links to close. Call it once a second.
    pub fn review(&mut self, now: Instant, reachable: &Reachable) {
        self.failed.retain(|name| reachable.contains_key(name));
        let targets = |are_discovered: bool| {
            let all = self.dialings.values();
            all.filter(move |d| d.target.discovered.is_some() == are_discovered)
                .filter_map(|d| d.datacenter())
        };
        let situation = Situation {
            dialable: targets(true).collect(),
            configured: targets(false).map(str::to_owned).collect(),
            linked: self.neighbours(),
            reachable,
        };
        if let Some(visited) = self.demand.review(now, situation, &mut self.rng) {
            for dialing in self.dialings.values_mut() {
                if dialing.datacenter() == Some(&visited) {
                    dialing.visit();
                }
            }
        }

        // A small federation has nothing to change, unless it was larger a moment ago.
        let was_large = self.conns.values().any(|c| c.is_idle)
            || self.dialings.values().any(|d| d.is_dormant());
        if !self.demand.size.keeps_all_in_use() || was_large {
            self.mark_idle(now);
            self.gather_probes(now);
            self.drain_unneeded(now, reachable);
            self.schedule_dials(now);
        }
    }

    /// Updates which connections are idle, and probes those that no longer are.
    fn mark_idle(&mut self, now: Instant) {
        for conn in self.conns.values_mut() {
            let is_idle = self.demand.is_idle(now, &conn.datacenter);
            if std::mem::replace(&mut conn.is_idle, is_idle) && !is_idle {
                // An outstanding probe may have a long timeout, so a new one replaces it. With the
                // time of the old one, its timer would seem late and the gateway overloaded.
                conn.probe_sent_at = None;
                conn.next_probe = now;
            }
        }
    }

    /// Sends the rare probes of accepted idle links together. With a timer for each, a hub would
    /// wake up more often the more spokes it has, and go through all of them each time.
    fn gather_probes(&mut self, now: Instant) {
        for conn in self.conns.values_mut() {
            if conn.is_idle && conn.last_heard + MAX_PROBE_PAUSE <= now + REVIEW_INTERVAL {
                conn.next_probe = conn.next_probe.min(now);
            }
        }
    }

    /// Drains the direct connections that we dialled and no longer need. The links of only one
    /// datacenter go at a time, since the detour to the next may lead over them.
    fn drain_unneeded(&mut self, now: Instant, reachable: &Reachable) {
        let ours = || {
            self.conns.iter().filter(|(_, c)| {
                c.dialled.is_some() && !c.relayed() && c.state == State::Up && now >= c.keep_until
            })
        };
        let is_unneeded = |c: &Conn| {
            !self.demand.keeps(&c.datacenter)
                && reachable.get(&c.datacenter).is_some_and(|r| r.has_detour)
        };
        let unneeded = ours().map(|(_, c)| c).find(|c| is_unneeded(c));
        let spares = self.spares();
        let is_replaced = |c: &Conn| {
            let spare = spares.get(&c.datacenter).filter(|spare| spare.are_replaced);
            spare
                .zip(c.gateway.as_ref())
                .is_some_and(|(spare, gateway)| spare.gateways.contains(gateway))
        };

        let to_drain: Vec<ConnId> = ours()
            .filter(|(id, c)| {
                unneeded.is_some_and(|first| first.datacenter == c.datacenter)
                    || is_replaced(c) && !c.has_streams
                    || !self.demand.keeps_standby(&c.datacenter)
                        && !c.has_streams
                        && self.is_standby(**id)
            })
            .map(|(id, _)| *id)
            .collect();
        for id in to_drain {
            self.set_state(now, id, State::Draining);
            self.effects.push(Effect::SendDrain(id));
        }
    }
}
