//! Failure detection of links: probes, suspicion, and the timers of each state.

use std::time::{Duration, Instant};

use super::demand::Distance;
use super::timeouts::{
    GREETING_TIMEOUT, IDLE_PROBE_INTERVAL, IDLE_PROBE_MARGIN, LOST_TIMEOUT, MAX_PATIENCE,
    MAX_PROBE_PAUSE, MISSES_FOR_RELAYED_GREETING, MISSES_TO_SUSPECT, PROBE_INTERVAL, PROBE_TIMEOUT,
    PROCESS_PAUSE_THRESHOLD, RELAY_PROBE_INTERVAL, STANDBY_PROBE_INTERVAL, SUSPECT_TIMEOUT,
    TCP_CLOSED_PROBE_DELAY, TCP_CLOSED_PROBE_TIMEOUT, USUAL_TIMER_DELAY,
};
use super::{ConnId, Effect, Links, State};
use crate::transport::CloseCode;

impl Links {
    /// Sets whether a relayed link was used lately; an idle one is probed less often.
    pub fn set_active(&mut self, now: Instant, conn: ConnId, active: bool) {
        let Some(conn) = self.conns.get_mut(&conn) else {
            return;
        };
        if active && !conn.active && conn.probe_sent_at.is_none() {
            conn.next_probe = conn.next_probe.min(now);
        }
        conn.active = active;
    }

    /// Processes the answer to a probe, which ends a visit.
    pub(super) fn on_probe_answered(&mut self, now: Instant, id: ConnId, rtt: Duration) {
        self.on_sign_of_life(now, id, rtt, now);
        let Some(conn) = self.conns.get(&id).filter(|c| !c.relayed()) else {
            return;
        };
        if !self.is_standby(id) {
            let kind = conn.kind;
            self.demand
                .note_distance(now, &conn.datacenter, Distance { kind, rtt });
        }

        if conn.is_visit {
            if let Some(dialing) = conn
                .dialled
                .as_ref()
                .and_then(|key| self.dialings.get_mut(key))
            {
                dialing.end_visit();
            }
            self.drop_conn(id, CloseCode::Superseded);
        }
    }

    /// Lets the peer's probe stand for our next one, on an idle link that the peer dialled. Only a
    /// probe at the slow pace counts: a peer that misses our answers probes sooner.
    pub(super) fn on_probed(&mut self, now: Instant, id: ConnId) {
        let Some(conn) = self.conns.get_mut(&id) else {
            return;
        };
        let previous = std::mem::replace(&mut conn.probed_at, now);
        let is_slow = now >= previous + IDLE_PROBE_INTERVAL * 3 / 4;
        let follows = conn.is_idle && conn.dialled.is_none() && !conn.relayed();
        if follows && is_slow && conn.state == State::Up && conn.misses == 0 {
            let overdue = now + IDLE_PROBE_INTERVAL + conn.rtt + IDLE_PROBE_MARGIN;
            let next = overdue.min(conn.last_heard + MAX_PROBE_PAUSE);
            conn.next_probe = conn.next_probe.max(next);
        }
    }

    /// Processes a sign of life that arrived between `since` and now.
    pub(super) fn on_sign_of_life(
        &mut self,
        now: Instant,
        id: ConnId,
        rtt: Duration,
        since: Instant,
    ) {
        let standby = self.is_standby(id);
        let Some(conn) = self.conns.get_mut(&id) else {
            return;
        };

        conn.rtt = rtt;
        conn.last_heard = now;
        let has_recovered = std::mem::take(&mut conn.misses) > 0;
        // Packets sent before the gateway died may arrive up to a round trip later. Anything after
        // that proves that it lives, and normal timeouts apply again.
        conn.tcp_closed_at = conn
            .tcp_closed_at
            .filter(|at| since < *at + TCP_CLOSED_PROBE_DELAY.max(rtt));

        // The outstanding probe counts as answered: schedule the next one.
        if conn.probe_sent_at.take().is_some() {
            let interval = match conn.relayed() {
                _ if conn.tcp_closed_at.is_some() => rtt.max(TCP_CLOSED_PROBE_DELAY),
                true if conn.active && !standby => RELAY_PROBE_INTERVAL,
                true => STANDBY_PROBE_INTERVAL,
                // After a silence the round trip has to be measured soon.
                false if standby && !has_recovered => STANDBY_PROBE_INTERVAL,
                false if conn.is_idle && !has_recovered => IDLE_PROBE_INTERVAL,
                false => PROBE_INTERVAL,
            };
            // A probe of the peer may have put ours off meanwhile.
            conn.next_probe = conn.next_probe.max(now + interval);
        }

        if matches!(conn.state, State::Suspected | State::Lost) {
            self.set_state(now, id, State::Up);
        }
    }

    /// Whether the connection is a standby: not QUIC, while QUIC to the same gateway works.
    pub(super) fn is_standby(&self, id: ConnId) -> bool {
        let Some(conn) = self.conns.get(&id).filter(|c| !c.kind.is_quic()) else {
            return false;
        };
        self.conns.values().any(|c| {
            c.kind.is_quic()
                && c.state == State::Up
                && c.datacenter == conn.datacenter
                && c.gateway == conn.gateway
        })
    }

    /// Handles the timers of all connections that are due.
    pub(super) fn on_tick(&mut self, now: Instant) {
        let late = self
            .conns
            .values()
            .map(|conn| now.saturating_duration_since(conn.due()))
            .max()
            .unwrap_or_default();
        self.discount_pause(now, late);
        let patience = self.patience(now, late);

        let due: Vec<ConnId> = self
            .conns
            .iter()
            .filter(|(_, c)| c.due() <= now)
            .map(|(id, _)| *id)
            .collect();
        for id in due {
            let Some(conn) = self.conns.get_mut(&id) else {
                continue;
            };

            // Close the connection if its state has timed out.
            let age = now.saturating_duration_since(conn.since);
            match conn.state {
                State::Greeting if age >= GREETING_TIMEOUT => {
                    self.drop_conn(id, CloseCode::Silent);
                    continue;
                }
                State::Draining if now >= conn.drained_at() => {
                    self.drop_conn(id, CloseCode::Stopping);
                    continue;
                }
                State::Lost if age >= LOST_TIMEOUT => {
                    self.drop_conn(id, CloseCode::Silent);
                    continue;
                }
                _ => {}
            }

            // Count a probe that was not answered in time.
            if conn
                .probe_sent_at
                .is_some_and(|probe_sent_at| probe_sent_at + conn.probe_timeout() <= now)
            {
                conn.misses = conn.misses.saturating_add(1);
                conn.probe_sent_at = None;
                conn.next_probe = now;
                if conn.state == State::Up {
                    self.probe_others(now, id);
                }
            }

            let missed = self
                .conns
                .get(&id)
                .is_some_and(|c| c.state == State::Up && c.misses > 0);
            let other_is_suspected = missed && self.other_just_suspected(now, id);
            let awaits_dial = self.state(id) == State::Suspected && self.is_dialled_again(id);
            let Some(conn) = self.conns.get_mut(&id) else {
                continue;
            };

            // Send the next probe.
            if conn.probe_sent_at.is_none() && conn.next_probe <= now {
                conn.probe_sent_at = Some(now);
                conn.patience = if conn.is_idle {
                    patience
                } else if self.demand.size.keeps_all_in_use() || late >= PROCESS_PAUSE_THRESHOLD {
                    Duration::ZERO
                } else {
                    // An overload that has ended must not delay the detection of a cut.
                    (late.saturating_sub(USUAL_TIMER_DELAY) * 4).min(MAX_PATIENCE)
                };
                self.effects.push(Effect::Probe(id));
            }

            let tcp_is_closed = conn.tcp_closed_at.is_some();
            // The peer gets time to answer, counted from the break of the TCP connection: the
            // network may just have recovered. QUIC's next retransmission comes after at most as
            // long as the silence lasted (RFC 9002, 6.2.1). A firewall that loses its state breaks
            // TCP, too: an end that can dial lets the first dial decide.
            let tcp_grace_is_over = !awaits_dial
                && conn.tcp_closed_at.is_some_and(|at| {
                    let silent = at.saturating_duration_since(conn.last_heard);
                    now >= at + TCP_CLOSED_PROBE_TIMEOUT.max(conn.rtt * 2).max(silent)
                });

            // Change the state if enough probes were missed.
            let greeting_misses = if conn.relayed() && !self.demand.size.keeps_all_in_use() {
                MISSES_FOR_RELAYED_GREETING
            } else {
                MISSES_TO_SUSPECT
            };
            if conn.state == State::Greeting
                && conn.dialled.is_some()
                && conn.misses >= greeting_misses
            {
                // The handshake got through, but nothing after it: UDP is partly blocked, or the
                // relay has lost its link.
                self.drop_conn(id, CloseCode::Silent);
            } else if conn.state == State::Up
                && (conn.misses >= MISSES_TO_SUSPECT
                    || (tcp_is_closed || other_is_suspected) && conn.misses > 0)
            {
                self.suspect(now, id);
                self.probe_others(now, id);
            } else if conn.state == State::Suspected
                && (now >= conn.silent_since + SUSPECT_TIMEOUT
                    || tcp_grace_is_over && conn.misses > MISSES_TO_SUSPECT)
            {
                self.set_state(now, id, State::Lost);
            }
        }
    }

    /// Extra time for the answers on idle links, given that timers fired `late` just now. A machine
    /// that is too busy for its timers reads answers late too. If it suspected its links, the dials
    /// and the gossip that follow would make it busier still.
    fn patience(&mut self, now: Instant, late: Duration) -> Duration {
        let remembered = self.lag.map_or(Duration::ZERO, |(lag, at)| {
            lag.saturating_sub(now.saturating_duration_since(at) / 20)
        });
        let lag = late.max(remembered).min(MAX_PATIENCE / 4);
        self.lag = Some((lag, now));
        lag * 4
    }

    /// Discounts a pause of this process, in which it read nothing: it is no silence of the peers.
    fn discount_pause(&mut self, now: Instant, late: Duration) {
        if late < PROCESS_PAUSE_THRESHOLD {
            return;
        }
        tracing::debug!(late_ms = late.as_millis(), "timers of links fired late");
        for conn in self.conns.values_mut() {
            // Operators are shown since when a connection is up, and no timer depends on it.
            let since = (conn.state != State::Up).then_some(&mut conn.since);
            let times = [
                &mut conn.last_heard,
                &mut conn.silent_since,
                &mut conn.next_probe,
            ];
            let optional = [
                &mut conn.probe_sent_at,
                &mut conn.tcp_closed_at,
                &mut conn.transferred,
            ];
            for at in times
                .into_iter()
                .chain(since)
                .chain(optional.into_iter().flatten())
            {
                *at = (*at + late).min(now);
            }
        }
    }

    /// Suspects a connection. A standby is probed rarely, so its silence is noticed later than that
    /// of the main connection. If it was last heard before that one fell silent, both count as
    /// silent since the same time, and calls on either fail together.
    fn suspect(&mut self, now: Instant, id: ConnId) {
        self.set_state(now, id, State::Suspected);
        let Some(conn) = self.conns.get(&id) else {
            return;
        };
        let beside = self.conns.values().filter(|c| {
            c.datacenter == conn.datacenter
                && c.gateway == conn.gateway
                && matches!(c.state, State::Suspected | State::Lost)
                && c.silent_since > conn.last_heard
        });
        let silent = beside
            .map(|c| c.silent_since)
            .min()
            .map_or(now, |since| since.min(now));
        if let Some(conn) = self.conns.get_mut(&id) {
            // A timer that is set into the past would count as a pause of this process.
            conn.silent_since = silent + (now - silent).saturating_sub(SUSPECT_TIMEOUT);
        }
    }

    /// Whether the gateway of this connection is being dialled, and no attempt has failed yet.
    fn is_dialled_again(&self, id: ConnId) -> bool {
        let to = self
            .conns
            .get(&id)
            .and_then(|conn| Some((conn.datacenter.as_str(), conn.gateway.as_deref()?)));
        to.is_some()
            && self
                .dialings
                .values()
                .any(|dialing| dialing.identity() == to && dialing.is_first_attempt())
    }

    /// Other connections to the same gateway; they are probed from the first missed probe on, since
    /// they may have to take over.
    pub(super) fn others_to_gateway(&self, id: ConnId) -> impl Iterator<Item = ConnId> {
        let conn = self.conns.get(&id);
        self.conns.iter().filter_map(move |(other, c)| {
            let conn = conn?;
            let same = conn.gateway.is_some()
                && c.gateway == conn.gateway
                && c.datacenter == conn.datacenter;
            (*other != id && same).then_some(*other)
        })
    }

    fn probe_others(&mut self, now: Instant, id: ConnId) {
        for other in self.others_to_gateway(id).collect::<Vec<_>>() {
            if let Some(other) = self
                .conns
                .get_mut(&other)
                .filter(|c| c.probe_sent_at.is_none())
            {
                other.next_probe = other.next_probe.min(now);
            }
        }
    }

    /// Whether another connection to the same gateway was suspected just now. Then a single missed
    /// probe is no accident: the network is down. A long-standing suspicion says nothing about
    /// connections that worked since.
    fn other_just_suspected(&self, now: Instant, id: ConnId) -> bool {
        let mut beside = self
            .others_to_gateway(id)
            .filter_map(|other| self.conns.get(&other));
        beside.any(|c| {
            let just_now = now.saturating_duration_since(c.since) < PROBE_TIMEOUT * 2;
            !c.relayed() && c.state == State::Suspected && just_now
        })
    }
}
