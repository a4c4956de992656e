//! Failure detection: probes one member after the other, and suspects those that do not answer.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use causeway_proto::coordinate::Coordinate;

use super::{Effect, HEALTH_RECOVERY_INTERVAL, MAX_HEALTH, Machine, RESTARTING_TAG};
use crate::table::Entry;
use crate::wire::{Header, Id, Message, State, Update};

/// Time for a suspect that has announced a restart. A closed port would otherwise make it fail
/// within a second, which ends its sessions.
const RESTART_GRACE_PERIOD: Duration = Duration::from_secs(15);
/// Number of members asked for an indirect probe.
const INDIRECT_PROBES: usize = 3;
/// Maximum number of suspects notified at a time.
const MAX_NOTIFIED: usize = 16;

/// The last probe.
pub(super) struct Probe {
    id: Arc<Id>,
    incarnation: u16,
    number: u8,
    packet: Vec<u8>,
    sent: Duration,
    /// When to fall back to indirect probes and TCP; `None`: already done.
    fallback_at: Option<Duration>,
    answered: bool,
}

/// A member that did not answer a probe, with its deadline to refute the failure.
pub(super) struct Suspicion {
    id: Arc<Id>,
    incarnation: u16,
    since: Duration,
    until: Duration,
}

impl Suspicion {
    fn update(&self) -> Update {
        Update {
            id: Arc::clone(&self.id),
            incarnation: self.incarnation,
            state: State::Suspect,
            left: false,
        }
    }
}

impl Machine {
    /// When the next protocol timer is due.
    pub(super) fn next_protocol_timer(&self) -> Duration {
        let otherwise = self.probe.as_ref().and_then(|probe| probe.fallback_at);
        let suspects = self.suspects.values().map(|suspicion| suspicion.until);
        otherwise
            .into_iter()
            .chain(suspects)
            .fold(self.probe_at.min(self.gossip_at), Duration::min)
    }

    /// If our timers are late, this process was not running. Moves all timers, so that the lost
    /// time does not count against anyone.
    pub(super) fn discount_pauses(&mut self, now: Duration) {
        let late = now.saturating_sub(self.next_protocol_timer());
        if !self.timing.lifeguard || late <= self.timing.probe_timeout / 2 {
            return;
        }
        self.health = (self.health + 1).min(MAX_HEALTH);
        self.calm_at = now + HEALTH_RECOVERY_INTERVAL;
        self.probe_at = self.probe_at.saturating_add(late);
        self.gossip_at = self.gossip_at.saturating_add(late);
        if let Some(at) = self
            .probe
            .as_mut()
            .and_then(|probe| probe.fallback_at.as_mut())
        {
            *at += late;
        }
        self.suspects
            .values_mut()
            .for_each(|suspicion| suspicion.until += late);
        tracing::debug!(
            late_ms = late.as_millis() as u64,
            health = self.health,
            "gossip timers fired late"
        );
    }

    /// Scales a timeout by our local health.
    pub(super) fn scaled_by_health(&self, time: Duration) -> Duration {
        time * (1 + self.health)
    }

    /// Evaluates the last probe and starts the next one.
    pub(super) fn probe_next(&mut self, now: Duration) {
        if let Some(probe) = self.probe.take().filter(|probe| !probe.answered) {
            self.suspect(now, &probe.id, probe.incarnation, None);
        }
        // Every second probe goes to our successor in the ring. Thus each member is probed every
        // other interval for certain, instead of after a random time.
        self.ring_next = !self.ring_next;

        let probe_target = |entry: &Entry| (Arc::clone(&entry.id), entry.incarnation, entry.state);
        let successor = if self.ring_next {
            None
        } else {
            self.table.successor(&self.id.name).map(probe_target)
        };
        let next = successor.or_else(|| self.table.next(&mut self.rng).map(probe_target));
        let Some((id, incarnation, state)) = next else {
            return;
        };
        // A suspect learns of the suspicion first, and its answer refutes it.
        let suspected = state == State::Suspect && self.timing.lifeguard;
        let suspected = suspected.then(|| Update {
            id: Arc::clone(&id),
            incarnation,
            state: State::Suspect,
            left: false,
        });

        // 0 marks probes whose answers are not counted.
        self.number = self.number.checked_add(1).unwrap_or(1);
        let packet = self.packet(&id, Message::Ping(self.number), suspected.as_ref());
        self.effects.push_back(Effect::Send {
            to: id.addr,
            packet: packet.clone(),
        });
        let fallback_at = Some(now + self.scaled_by_health(self.timing.probe_timeout));
        self.probe = Some(Probe {
            id,
            incarnation,
            number: self.number,
            packet,
            sent: now,
            fallback_at,
            answered: false,
        });
    }

    /// Falls back if no answer came in time: asks others to probe, and repeats the probe over TCP.
    pub(super) fn probe_indirectly(&mut self, now: Duration) {
        let Some(probe) = self
            .probe
            .as_mut()
            .filter(|probe| probe.fallback_at.is_some_and(|at| at <= now))
        else {
            return;
        };
        probe.fallback_at = None;
        if probe.answered {
            return;
        }
        let id = Arc::clone(&probe.id);
        let number = probe.number;
        let packet = std::mem::take(&mut probe.packet);
        for helper in self.table.sample(&mut self.rng, INDIRECT_PROBES, Some(&id)) {
            self.send(&helper, Message::PingFor((*id).clone(), number));
        }
        self.effects.push_back(Effect::ByTcp {
            to: id.addr,
            packet,
        });
    }

    /// An answer came, with the coordinate of its sender.
    pub(super) fn answered(
        &mut self,
        now: Duration,
        from: &Arc<Id>,
        number: u8,
        place: Option<Coordinate>,
    ) {
        let Some(probe) = self
            .probe
            .as_mut()
            .filter(|probe| probe.number == number && probe.id == *from)
        else {
            return;
        };
        // An answer that was late or came over TCP does not measure the round trip.
        let rtt = (!probe.answered && probe.fallback_at.is_some())
            .then(|| now.saturating_sub(probe.sent));
        probe.answered = true;
        if let (Some(rtt), Some(place)) = (rtt, place) {
            self.update_coordinate(from, &place, rtt);
        }
    }

    /// An answer came through another member.
    pub(super) fn acknowledged_indirectly(&mut self, target: &Id, number: u8) {
        if let Some(probe) = self
            .probe
            .as_mut()
            .filter(|probe| probe.number == number && *probe.id == *target)
        {
            probe.answered = true;
        }
    }

    /// Suspects a member that did not answer. `max_time`: upper limit on its time to refute it.
    fn suspect(
        &mut self,
        now: Duration,
        id: &Arc<Id>,
        incarnation: u16,
        max_time: Option<Duration>,
    ) {
        let current = |entry: &&Entry| {
            entry.id == *id && entry.is_active() && entry.incarnation == incarnation
        };
        if self.table.get(&id.name).filter(current).is_none() {
            return;
        }
        // The usual time already allows for a short stall of this process.
        let time = self.suspicion_timeout();
        let time = time.max(self.scaled_by_health(time / 2));
        let until = now + time.min(max_time.unwrap_or(Duration::MAX));
        let suspicion = Suspicion {
            id: Arc::clone(id),
            incarnation,
            since: now,
            until,
        };
        let update = suspicion.update();
        self.apply(now, &update, Duration::ZERO, true);
        // Our own suspicion may exist already.
        self.suspects
            .entry(Arc::clone(&id.name))
            .or_insert(suspicion);
        if self.timing.lifeguard && max_time.is_none() {
            let packet = self.challenge(&update);
            self.effects.push_back(Effect::ByTcp {
                to: id.addr,
                packet,
            });
        }
    }

    /// Declares suspects down whose time is over.
    pub(super) fn end_suspicions(&mut self, now: Duration) {
        let over = self
            .suspects
            .iter()
            .filter(|(_, suspicion)| suspicion.until <= now);
        let over: Vec<Arc<str>> = over.map(|(name, _)| Arc::clone(name)).collect();
        for name in over {
            let Some(suspicion) = self.suspects.remove(&name) else {
                continue;
            };
            let until = suspicion.since + RESTART_GRACE_PERIOD;
            if now < until && self.is_restarting(&suspicion.id) {
                self.suspects.insert(name, Suspicion { until, ..suspicion });
                continue;
            }
            let down = Update {
                state: State::Down,
                ..suspicion.update()
            };
            self.apply(now, &down, Duration::ZERO, true);
            // Lets it react if it is alive.
            self.send(&suspicion.id, Message::Dead);
            self.gossip();
        }
    }

    fn is_restarting(&self, id: &Id) -> bool {
        let record = self
            .table
            .get(&id.name)
            .and_then(|entry| entry.record.as_ref());
        record.is_some_and(|record| {
            record.generation == id.generation && record.tags.contains_key(RESTARTING_TAG)
        })
    }

    /// How long a silent suspect has to refute its failure. With the defaults it has 4.5 s after the
    /// second of its probe, so that a pause of 5 s does not count as a failure. The time grows above
    /// 30 members, since updates take longer to spread.
    fn suspicion_timeout(&self) -> Duration {
        let log = ((self.active() + 2) as f64).log10();
        let intervals = self.timing.probe_interval * self.timing.suspicion_mult.max(1);
        intervals.mul_f64((log - 0.5).max(1.0)) + self.timing.probe_timeout
    }

    /// The host of this address refused a connection. A member there that did not answer a probe is
    /// suspected at once, and a suspect there has at most one probe timeout left.
    pub fn refused(&mut self, now: Duration, addr: SocketAddr) {
        if self.is_silent() {
            return;
        }
        let max_time = self.timing.probe_timeout;
        let unanswered = |probe: &mut Probe| {
            probe.id.addr == addr && probe.fallback_at.is_none() && !probe.answered
        };
        if let Some(probe) = self.probe.take_if(unanswered) {
            self.suspect(now, &probe.id, probe.incarnation, Some(max_time));
        }
        for suspicion in self
            .suspects
            .values_mut()
            .filter(|suspicion| suspicion.id.addr == addr)
        {
            suspicion.until = suspicion.until.min(now + max_time);
        }
    }

    /// A probe that tells a suspect about the suspicion. Its answer refutes it at once.
    fn challenge(&self, update: &Update) -> Vec<u8> {
        let from = self.id().clone();
        let to = (*update.id).clone();
        let header = Header {
            message: Message::Ping(0),
            from,
            incarnation: self.incarnation,
            to,
        };
        [
            header.encode(),
            1_u16.to_be_bytes().to_vec(),
            update.encode(),
        ]
        .concat()
    }

    /// See [`Machine::check_invariants`].
    pub(super) fn check_suspects(&self) {
        for (name, suspicion) in &self.suspects {
            let known = self.table.get(name).map(|entry| (&entry.id, entry.state));
            assert_eq!(
                known,
                Some((&suspicion.id, State::Suspect)),
                "the suspicion of {name} is outdated"
            );
        }
    }

    /// Notifies the members that we suspect.
    pub(super) fn notify_suspects(&mut self) {
        let suspicions: Vec<Update> = self
            .suspects
            .values()
            .take(MAX_NOTIFIED)
            .map(Suspicion::update)
            .collect();
        let packets = suspicions.iter().map(|update| Effect::Send {
            to: update.id.addr,
            packet: self.challenge(update),
        });
        self.effects.extend(packets.collect::<Vec<_>>());
    }
}
