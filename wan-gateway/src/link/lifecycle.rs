//! Opening and closing of connections: the greeting, replacement by a newer connection, and
//! draining.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use rand::RngExt;

use super::dial::Dialing;
use super::timeouts::{MIN_LINK_LIFETIME, PROBE_INTERVAL, SIMULTANEOUS_DIAL_WINDOW};
use super::{Conn, ConnId, Effect, Links, State, discovered_key};
use crate::transport::{CloseCode, End, TransportKind};

impl Links {
    /// Admits a connection after its handshake, in [`State::Greeting`], unless it is not needed.
    pub(super) fn on_connected(
        &mut self,
        now: Instant,
        id: ConnId,
        dialled: Option<(String, u64)>,
        datacenter: String,
        kind: TransportKind,
    ) {
        if datacenter == self.own {
            if let Some((key, _)) = dialled
                && let Some(dialing) = self.dialings.get_mut(&key)
            {
                dialing.reached_own_datacenter(now, &mut self.rng);
            }
            self.effects.push(Effect::Close(id, CloseCode::OwnSite));
            return;
        }

        // The silent link recovered while we dialled: keep it, with its calls in flight.
        let identity = dialled
            .as_ref()
            .and_then(|(key, _)| self.dialings.get(key)?.identity());
        let has_recovered = identity.is_some_and(|(dc, gateway)| {
            self.conns.values().any(|c| {
                c.state == State::Up
                    && !c.renew
                    && c.kind.class() == kind.class()
                    && c.datacenter == dc
                    && c.gateway.as_deref() == Some(gateway)
            })
        });
        if has_recovered {
            self.effects.push(Effect::Close(id, CloseCode::Superseded));
            return;
        }

        let expected = dialled.as_ref().and_then(|(key, attempt)| {
            let standby = self
                .standbys
                .iter()
                .find(|(_, standby)| standby.is_attempt(*attempt));
            let discovered = self
                .dialings
                .get(key)
                .and_then(|dialing| dialing.target.discovered.as_ref());
            Some((
                *attempt,
                discovered
                    .or(standby.map(|(identity, _)| identity))?
                    .1
                    .clone(),
            ))
        });
        let is_visit = !self.demand.wants(&datacenter)
            && dialled
                .as_ref()
                .and_then(|(key, _)| self.dialings.get(key))
                .is_some_and(|dialing| dialing.target.discovered.is_some());
        let is_idle = self.demand.is_idle(now, &datacenter);
        let extra_life = if is_idle {
            MIN_LINK_LIFETIME.mul_f64(self.rng.random_range(0.0..3.0))
        } else {
            Duration::ZERO
        };
        let dialled = dialled.map(|(key, attempt)| {
            if let Some(dialing) = self.dialings.get_mut(&key) {
                dialing.connected(now, attempt, kind);
            }
            key
        });

        self.conns.insert(
            id,
            Conn {
                datacenter,
                kind,
                gateway: None,
                incarnation: 0,
                dialled,
                expected,
                state: State::Greeting,
                since: now,
                rtt: Duration::ZERO,
                last_heard: now,
                silent_since: now,
                probe_sent_at: None,
                misses: 0,
                next_probe: if kind == TransportKind::Relay || is_visit {
                    now
                } else {
                    now + PROBE_INTERVAL
                },
                active: kind == TransportKind::Relay,
                tcp_closed_at: None,
                renew: false,
                peer_is_draining: false,
                transferred: None,
                is_idle,
                has_streams: false,
                is_visit,
                probed_at: now,
                patience: Duration::ZERO,
                keep_until: now + MIN_LINK_LIFETIME + extra_life,
            },
        );
    }

    /// Puts a connection in use once the peer has named its gateway, and replaces older connections
    /// to that gateway.
    pub(super) fn on_greeting(
        &mut self,
        now: Instant,
        id: ConnId,
        gateway: String,
        incarnation: u64,
    ) {
        let Some(conn) = self.conns.get_mut(&id) else {
            return;
        };
        if conn.state != State::Greeting || conn.is_visit {
            return;
        }

        // Behind a shared address, another gateway may answer than the one that was dialled.
        if let Some((attempt, _)) = conn.expected.take_if(|(_, expected)| *expected != gateway)
            && !self.on_other_gateway(now, id, attempt, &gateway)
        {
            return;
        }

        let Some(conn) = self.conns.get_mut(&id) else {
            return;
        };
        conn.gateway = Some(gateway.clone());
        conn.incarnation = incarnation;
        let datacenter = conn.datacenter.clone();
        let dialled = conn.dialled.clone();
        let class = conn.kind.class();
        if let Some(dialing) = dialled.as_ref().and_then(|key| self.dialings.get_mut(key)) {
            dialing.set_identity(&datacenter, &gateway);
        }
        self.set_state(now, id, State::Up);

        // The newest connection replaces an older one dialled from the same end, and any that is
        // silent. Two that were dialled from both ends at once both stay: if each end chose one,
        // both might be closed.
        let older: Vec<ConnId> = self
            .conns
            .iter()
            .filter(|(other, c)| {
                **other != id
                    && c.datacenter == datacenter
                    && c.gateway.as_deref() == Some(gateway.as_str())
                    // A TCP connection stands beside QUIC, and a relayed link beside both.
                    && c.kind.class() == class
                    && (c.dialled.is_some() == dialled.is_some() || matches!(c.state, State::Suspected | State::Lost))
                    && c.state != State::Draining
            })
            .map(|(other, _)| *other)
            .collect();

        for other in older {
            let works = |c: &&Conn| {
                c.state == State::Up && c.incarnation == incarnation && incarnation != 0
            };
            let Some(old) = self.conns.get(&other).filter(works) else {
                self.drop_conn(other, CloseCode::Superseded);
                continue;
            };
            // The old connection recovered during the dial, or two targets led to one gateway: its
            // calls in flight may finish.
            if dialled.is_some() {
                self.set_state(now, other, State::Draining);
                self.effects.push(Effect::SendDrain(other));
            } else if now.saturating_duration_since(old.since) >= SIMULTANEOUS_DIAL_WINDOW {
                self.set_state(now, other, State::Draining);
            }
        }

        self.drain_replaced(now);
    }

    /// Handles an answer from another gateway of the datacenter, which shares the address; the
    /// expected one is down, or of an older release that the others do not forward to. Returns
    /// whether to keep the connection: only if it is the first to the gateway that answered.
    fn on_other_gateway(&mut self, now: Instant, id: ConnId, attempt: u64, gateway: &str) -> bool {
        let Some(conn) = self.conns.get(&id) else {
            return false;
        };
        let datacenter = conn.datacenter.clone();
        let class = conn.kind.class();

        if let Some(dialing) = conn
            .dialled
            .as_ref()
            .and_then(|key| self.dialings.get_mut(key))
        {
            dialing.other_gateway_answered(now, gateway, &mut self.rng);
        }
        for standby in self.standbys.values_mut() {
            standby.ended(
                now,
                attempt,
                "another gateway answered, which shares the address",
                &mut self.rng,
            );
        }

        let linked = self.conns.iter().any(|(other, c)| {
            let same = c.datacenter == datacenter
                && c.gateway.as_deref() == Some(gateway)
                && c.kind.class() == class;
            *other != id && same && c.state == State::Up && !c.renew
        });
        if linked {
            self.drop_conn(id, CloseCode::Superseded);
        } else if let Some(conn) = self.conns.get_mut(&id) {
            conn.dialled = Some(discovered_key(&datacenter, gateway));
        }
        !linked
    }

    /// Whether this end sends its greeting first. Not if several gateways share the dialled
    /// address: another one may answer that has a link already, and would replace it with this one.
    pub fn greets_first(&self, conn: ConnId) -> bool {
        let Some(conn) = self.conns.get(&conn).filter(|c| !c.is_visit) else {
            return false;
        };
        let Some((_, expected)) = &conn.expected else {
            return true;
        };
        !self.is_dialled_with_others(&conn.datacenter, expected)
    }

    /// Whether packets of the connection may pass through another gateway behind the same address.
    pub fn may_be_forwarded(&self, conn: ConnId) -> bool {
        self.conns
            .get(&conn)
            .is_some_and(|conn| self.is_behind_shared_address(conn))
    }

    /// As [`Links::may_be_forwarded`]. If it is TCP, it breaks with that gateway.
    fn is_behind_shared_address(&self, conn: &Conn) -> bool {
        match &conn.gateway {
            Some(gateway) if conn.dialled.is_some() => {
                self.is_dialled_with_others(&conn.datacenter, gateway)
            }
            _ => self.shares_address,
        }
    }

    /// Whether other gateways of the datacenter are dialled at an address of this one.
    fn is_dialled_with_others(&self, datacenter: &str, gateway: &str) -> bool {
        let there = || {
            self.dialings
                .values()
                .filter(|d| d.datacenter() == Some(datacenter))
        };
        let is_it = |d: &&Dialing| d.identity().is_some_and(|(_, name)| name == gateway);
        let dialled: BTreeSet<&String> = there()
            .filter(is_it)
            .flat_map(|d| &d.target.addresses)
            .collect();
        there()
            .filter(|d| !is_it(d))
            .flat_map(|d| &d.target.addresses)
            .any(|address| dialled.contains(address))
    }

    /// Closes a connection to a process that another one has replaced as its gateway.
    pub(crate) fn dismiss(&mut self, id: ConnId) {
        self.drop_conn(id, CloseCode::Stopping);
    }

    /// Drains links that have been replaced.
    pub(super) fn drain_replaced(&mut self, now: Instant) {
        if !self.conns.values().any(|c| c.renew) {
            return;
        }
        let up = |c: &&Conn| c.state == State::Up;
        let fresh: BTreeSet<(String, String, bool)> = self
            .conns
            .values()
            .filter(|c| up(c) && !c.renew)
            .filter_map(|c| Some((c.datacenter.clone(), c.gateway.clone()?, c.kind.is_quic())))
            .collect();
        let replaced = |c: &Conn| {
            c.gateway.as_ref().is_some_and(|g| {
                fresh.contains(&(c.datacenter.clone(), g.clone(), c.kind.is_quic()))
            })
        };

        let to_drain: Vec<ConnId> = self
            .conns
            .iter()
            .filter(|(_, c)| up(c) && c.renew && replaced(c))
            .map(|(id, _)| *id)
            .collect();
        for id in to_drain {
            self.set_state(now, id, State::Draining);
            self.effects.push(Effect::SendDrain(id));
        }
    }

    /// Drains connections that the peer has given up. An unidentified connection may be the
    /// replacement: until its greeting arrives, the old one stays in use, as calls would find no
    /// link.
    pub(super) fn follow_peer_drains(&mut self, now: Instant) {
        let awaits = |id: ConnId, old: &Conn| {
            self.conns.iter().any(|(other, c)| {
                *other != id
                    && c.state == State::Greeting
                    && c.datacenter == old.datacenter
                    && c.kind.class() == old.kind.class()
            })
        };
        let is_over = |id: ConnId, c: &Conn| {
            c.peer_is_draining && c.state != State::Draining && !awaits(id, c)
        };
        let to_drain: Vec<ConnId> = self
            .conns
            .iter()
            .filter(|(id, c)| is_over(**id, c))
            .map(|(id, _)| *id)
            .collect();
        for id in to_drain {
            self.set_state(now, id, State::Draining);
        }
    }

    /// Forgets a connection that the transport reports as closed, and tells its target how it
    /// ended.
    pub(super) fn on_closed(&mut self, now: Instant, id: ConnId, end: End, reason: String) {
        let Some(conn) = self.conns.remove(&id) else {
            return;
        };
        self.effects.push(Effect::State(id, State::Closed));

        let was_greeted_over_tcp =
            conn.kind.class() == TransportKind::Tcp.class() && conn.gateway.is_some();
        let may_be_forwarded = self.is_behind_shared_address(&conn);
        if may_be_forwarded && conn.state == State::Up {
            self.broken.insert(conn.datacenter.clone(), now);
        }

        if end == End::Gone && conn.state == State::Up && !conn.peer_is_draining && !conn.relayed()
        {
            self.failed.insert(conn.datacenter.clone());
        }

        if end == End::Gone
            && was_greeted_over_tcp
            && conn.state != State::Draining
            && !may_be_forwarded
        {
            // The kernel of a killed gateway closes TCP at once; probe QUIC to confirm.
            for other in self.conns.values_mut().filter(|c| {
                c.datacenter == conn.datacenter
                    && c.gateway == conn.gateway
                    && c.incarnation == conn.incarnation
                    && c.kind.is_quic()
            }) {
                other.tcp_closed_at = Some(now);
                other.probe_sent_at = None;
                other.next_probe = now;
            }
        }

        if let Some(dialing) = conn.dialled.and_then(|key| self.dialings.get_mut(&key)) {
            dialing.ended(now, end, reason, &mut self.rng);
        }
    }
}
