//! Push-pull exchange of the whole state.

use std::sync::Arc;
use std::time::Duration;

use causeway_proto::member::{MemberStatus, tag};

use super::{Effect, Machine, RECONNECT_INTERVAL, StateOffer};
use crate::table::Entry;
use crate::wire::{Claim, Id, Item, MemberSnapshot, Record, Snapshot, State, Update};

/// Number of members from which on a node that joins does not forward what it learns.
const QUIET_JOIN_THRESHOLD: usize = 100;

impl Machine {
    /// Our whole state, for an exchange.
    pub fn snapshot(&self, now: Duration) -> Snapshot {
        let own = MemberSnapshot {
            id: Arc::clone(&self.id),
            incarnation: self.incarnation,
            state: State::Alive,
            forced: false,
            age: 0,
            record: Some(Arc::clone(&self.record)),
        };

        let others = self.table.iter().filter_map(|entry| {
            let id = &entry.id;
            let down = !entry.is_active();
            let forced = if down {
                self.intents.forced(&id.name, id.generation)
            } else {
                None
            };
            let age = if down {
                self.down_for(entry, now)
            } else {
                Duration::ZERO
            };
            if forced == Some(true) || age > self.timing.reconnect_timeout {
                return None;
            }
            Some(MemberSnapshot {
                id: Arc::clone(id),
                incarnation: entry.incarnation,
                state: entry.state,
                forced: forced.is_some(),
                age: u32::try_from(age.as_secs()).unwrap_or(u32::MAX),
                record: entry.record.clone(),
            })
        });

        Snapshot {
            from: self.id().clone(),
            members: std::iter::once(own).chain(others).collect(),
            clock: self.event_history.clock(),
            events: self.event_history.recent(),
        }
    }

    /// Decides whether to exchange states with the sender of a snapshot.
    pub fn judge(&self, theirs: &Snapshot) -> StateOffer {
        let from = &theirs.from;
        if self.is_silent() {
            return StateOffer::Gone;
        }
        if let Some(datacenter) = self.foreign(theirs) {
            return StateOffer::Foreign(datacenter);
        }
        if let Some((id, owner)) = self.same_id(theirs) {
            return StateOffer::SameId { id, owner };
        }
        let own = self.id();
        if from.name == own.name {
            return if from.addr == own.addr {
                StateOffer::Welcome
            } else {
                StateOffer::Ours(self.claim())
            };
        }
        match self.table.get(&from.name) {
            Some(entry) if entry.is_active() && entry.id.addr != from.addr => {
                StateOffer::Ask((*entry.id).clone())
            }
            _ => StateOffer::Welcome,
        }
    }

    /// The datacenter of the snapshot's sender, if it is not ours. Two datacenters that gossip by
    /// mistake would be hard to separate again.
    pub fn foreign(&self, theirs: &Snapshot) -> Option<String> {
        let ours = self.record.tags.get(tag::DC)?;
        let theirs = author(theirs)?.tags.get(tag::DC)?;
        (theirs != ours).then(|| theirs.clone())
    }

    /// The snapshot's node ID and the other member that has it. Services belong to an ID, so they
    /// would move from one node to the other. Members that failed or left do not count, since their
    /// machine may have a new name.
    fn same_id(&self, theirs: &Snapshot) -> Option<(String, String)> {
        let id = |record: &Record| {
            record
                .tags
                .get(tag::ID)
                .filter(|id| !id.is_empty())
                .cloned()
        };
        let name = &theirs.from.name;
        let node_id = id(author(theirs)?)?;
        let own = std::iter::once((&self.id.name, &self.record));
        let alive = self
            .table
            .iter()
            .filter(|entry| entry.listed == Some(MemberStatus::Alive));
        let others = alive.filter_map(|entry| Some((&entry.id.name, entry.record.as_ref()?)));
        let mut all = own.chain(others);
        let (owner, _) =
            all.find(|(other, record)| *other != name && id(record).as_ref() == Some(&node_id))?;
        Some((node_id, owner.to_string()))
    }

    /// The holder of a name did not answer, so another node may have the name.
    pub fn release_name(&mut self, now: Duration, holder: &Id) {
        let down = Update {
            id: Arc::new(holder.clone()),
            incarnation: 0,
            state: State::Down,
            left: false,
        };
        self.apply(now, &down, Duration::ZERO, true);
    }

    /// Another node's claim to our name was confirmed by a third one. The node that started first
    /// keeps the name. Returns whether we gave it up.
    pub fn dispute(&mut self, now: Duration, other: &Claim) -> bool {
        if other.id.name != self.record.name || other.id.addr == self.id().addr || self.silent {
            return false;
        }
        if (self.started, self.id().addr) < (other.started, other.id.addr) {
            self.renew_above(now, other.id.generation);
            return false;
        }
        self.silence(now);
        true
    }

    /// After others had us as dead, we may have been cut off, and the members that we have as
    /// failed may be alive. Exchanges states with the member that told us. Otherwise only the few
    /// that were cut off would try to reach them, now and then.
    pub(super) fn catch_up(&mut self, now: Duration, with: &Id) {
        if now >= self.caught_up && self.since.values().any(|since| since.down.is_some()) {
            self.caught_up = now + RECONNECT_INTERVAL;
            let effect = Effect::Exchange {
                with: with.addr,
                expect: Some(with.name.to_string()),
            };
            self.effects.push_back(effect);
        }
    }

    /// Merges another node's state.
    pub fn merge(&mut self, now: Duration, snapshot: &Snapshot) {
        if self.is_silent() || self.foreign(snapshot).is_some() {
            return;
        }
        self.event_history.witness(snapshot.clock);
        // Forwards events that we missed, since others may have missed them as well.
        for event in &snapshot.events {
            if self.event_history.is_new(event) {
                self.apply_item(now, Item::Event((**event).clone()));
            }
        }

        // A node that knew no one does not forward: the members already know all this. Otherwise
        // each node that joins ten thousand would send all their records around again. Small states
        // are forwarded, which costs little and closes the gaps that chance leaves.
        let forward = self.active() > 0 || snapshot.members.len() < QUIET_JOIN_THRESHOLD;
        if !forward {
            self.table.reserve(snapshot.members.len());
        }

        let mut renew = None;
        for known in &snapshot.members {
            if known.id.name == self.id.name {
                let theirs = &known.id;
                let own = &self.id;
                if theirs.generation > own.generation
                    || (theirs.generation == own.generation
                        && (known.state == State::Down || theirs.addr != own.addr))
                {
                    renew = renew.max(Some(theirs.generation));
                }

                if let Some(record) = &known.record {
                    self.apply_record(now, record, forward);
                }
                if renew.is_none() {
                    let id = Arc::clone(&known.id);
                    let incarnation = known.incarnation;
                    self.apply(
                        now,
                        &Update {
                            id,
                            incarnation,
                            state: known.state,
                            left: false,
                        },
                        Duration::ZERO,
                        forward,
                    );
                }
            } else {
                self.merge_one(now, known, forward);
            }
        }

        if let Some(generation) = renew {
            self.renew_above(now, generation);
        }
    }

    fn merge_one(&mut self, now: Duration, known: &MemberSnapshot, forward: bool) {
        let id = &known.id;
        // The usual case: nothing new.
        let same = |entry: &Entry| {
            (&entry.id, entry.state, entry.incarnation, &entry.record)
                == (id, known.state, known.incarnation, &known.record)
        };
        let entry = self.table.get(&id.name);
        if entry.is_some_and(|entry| entry.is_active() && same(entry)) {
            return;
        }

        let live_generation = entry
            .filter(|entry| entry.is_active())
            .map(|entry| entry.id.generation);
        let record = known
            .record
            .as_ref()
            .filter(|record| record.name == id.name);
        // A joining node learns thousands of members at once, so it stores the record directly
        // instead of as an intent.
        let fresh = record.filter(|_| entry.is_none() && !forward);
        if let Some(record) = record.filter(|_| fresh.is_none()) {
            self.apply_record(now, record, forward);
        }

        let age = Duration::from_secs(known.age.into());
        if known.state == State::Down {
            let has_left = known.forced
                || known
                    .record
                    .as_ref()
                    .is_some_and(|r| r.leaving && r.generation >= id.generation);
            if live_generation.is_some_and(|generation| generation > id.generation)
                || age > self.timing.reconnect_timeout
            {
                return;
            }

            if live_generation == Some(id.generation) && !has_left {
                // We have it as alive. It has to renew its identity; if it is dead, our next probe
                // will show it.
                self.table.probe_next(&id.name);
                self.ring_next = false;
                self.apply_item(
                    now,
                    Item::Renew {
                        name: Arc::clone(&id.name),
                        generation: id.generation,
                    },
                );
                return;
            }

            if known.forced {
                self.apply_item(
                    now,
                    Item::Forced {
                        name: Arc::clone(&id.name),
                        generation: id.generation,
                        prune: false,
                    },
                );
            }
        }
        let update = Update {
            id: Arc::clone(id),
            incarnation: known.incarnation,
            state: known.state,
            left: false,
        };
        self.apply_with(now, &update, fresh, age, forward);
    }
}

/// The record of the snapshot's sender.
fn author(snapshot: &Snapshot) -> Option<&Record> {
    snapshot
        .members
        .iter()
        .find(|known| *known.id == snapshot.from)?
        .record
        .as_deref()
}
