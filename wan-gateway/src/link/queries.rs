//! Queries of the link state machine: which links there are, and why others are missing.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use super::timeouts::{FIRST_LINK_TIMEOUT, REDIAL_TIMEOUT};
use super::{Conn, ConnId, Links, State};

impl Links {
    /// Keys of the gateways known from gossip that were ever linked.
    pub fn answered(&self) -> Vec<String> {
        let answered = self
            .dialings
            .values()
            .filter(|d| d.target.discovered.is_some() && d.answered());
        answered.map(|d| d.target.key.clone()).collect()
    }

    /// Established connections: number, datacenter, gateway, round trip.
    pub fn up(&self) -> impl Iterator<Item = (ConnId, &str, &str, Duration)> {
        self.conns
            .iter()
            .filter(|(_, c)| c.state == State::Up)
            .filter_map(|(id, c)| Some((*id, c.datacenter.as_str(), c.gateway.as_deref()?, c.rtt)))
    }

    /// Round trip of an established connection.
    pub fn rtt(&self, conn: ConnId) -> Option<Duration> {
        let conn = self.conns.get(&conn)?;
        (conn.state == State::Up).then_some(conn.rtt)
    }

    /// State of a connection.
    pub fn state(&self, conn: ConnId) -> State {
        self.conns.get(&conn).map_or(State::Closed, |c| c.state)
    }

    /// Datacenters with an established direct link. Relayed links are left out, so that no relay
    /// path leads over another one.
    pub fn neighbours(&self) -> BTreeSet<String> {
        let direct = self
            .conns
            .values()
            .filter(|c| c.state == State::Up && c.gateway.is_some() && !c.relayed());
        direct.map(|c| c.datacenter.clone()).collect()
    }

    /// Whether an established connection has missed a probe.
    pub fn silent(&self, conn: ConnId) -> bool {
        self.conns
            .get(&conn)
            .is_some_and(|c| c.state == State::Up && c.misses > 0)
    }

    /// The peer's gateway, once it sent its greeting.
    pub fn gateway(&self, conn: ConnId) -> Option<&str> {
        self.conns.get(&conn)?.gateway.as_deref()
    }

    /// Whether gossip that arrived over one connection need not be sent over the other. Beyond a
    /// full mesh, all spokes would otherwise repeat each record to their hub's other gateways.
    /// A relayed peer gets each record over the direct links that carry the relayed one.
    pub fn share_gossip(&self, one: ConnId, other: ConnId) -> bool {
        let datacenter = |id| self.conns.get(&id).map(|c| &c.datacenter);
        let is_redundant = || {
            let is_relayed = |id| self.conns.get(&id).map(Conn::relayed);
            datacenter(one) == datacenter(other)
                || is_relayed(one) == Some(false) && is_relayed(other) == Some(true)
        };
        one == other || !self.demand.size.is_full_mesh() && is_redundant()
    }

    /// Whether this end dialled the connection.
    pub fn dialled(&self, conn: ConnId) -> bool {
        self.conns.get(&conn).is_some_and(|c| c.dialled.is_some())
    }

    /// When a connection entered its state.
    pub fn since(&self, conn: ConnId) -> Option<Instant> {
        self.conns.get(&conn).map(|c| c.since)
    }

    /// Datacenters with a suspected link.
    pub fn suspected(&self) -> BTreeSet<String> {
        self.conns
            .values()
            .filter(|c| c.state == State::Suspected)
            .map(|c| c.datacenter.clone())
            .collect()
    }

    /// Datacenters to which a link is dialled again ([`REDIAL_TIMEOUT`]) or for their first call
    /// ([`FIRST_LINK_TIMEOUT`]), and until when to wait for it.
    pub fn redialled(&mut self, now: Instant) -> BTreeMap<String, Instant> {
        let mut awaited = BTreeMap::new();
        for (since, timeout) in [
            (&mut self.broken, REDIAL_TIMEOUT),
            (&mut self.first_calls, FIRST_LINK_TIMEOUT),
        ] {
            since.retain(|_, at| now < *at + timeout);
            awaited.extend(since.iter().map(|(dc, at)| (dc.clone(), *at + timeout)));
        }
        awaited
    }

    /// Last error of dialling a datacenter, or `""`.
    pub fn last_error(&self, datacenter: &str) -> &str {
        self.dialings
            .values()
            .filter(|dialing| dialing.datacenter() == Some(datacenter) && !dialing.error.is_empty())
            .max_by_key(|dialing| dialing.explained)
            .map_or("", |dialing| dialing.error.as_str())
    }

    /// Last error of dialling a configured address that never answered, or `""`. `is_placed`:
    /// whether a known gateway advertises it.
    pub fn unplaced_error(&self, is_placed: impl Fn(&str) -> bool) -> &str {
        self.dialings
            .values()
            .find(|dialing| {
                dialing.datacenter().is_none()
                    && !dialing.error.is_empty()
                    && !is_placed(&dialing.target.key)
            })
            .map_or("", |dialing| dialing.error.as_str())
    }

    /// Last error of dialling this target, or `""`.
    pub fn target_error(&self, key: &str) -> &str {
        self.dialings
            .get(key)
            .map_or("", |dialing| dialing.error.as_str())
    }

    /// Last error of dialling this gateway or its standby connection, or `""`.
    pub fn gateway_error(&self, datacenter: &str, gateway: &str) -> &str {
        let identity = (datacenter.to_owned(), gateway.to_owned());
        let dialings = self
            .dialings
            .values()
            .filter(|dialing| dialing.identity() == Some((datacenter, gateway)));
        let standby = self.standbys.get(&identity).map(|s| s.error.as_str());
        dialings
            .map(|dialing| dialing.error.as_str())
            .chain(standby)
            .find(|e| !e.is_empty())
            .unwrap_or("")
    }
}
