//! Applies received updates to the member list.

use std::sync::Arc;
use std::time::Duration;

use super::{Effect, Machine};
use crate::broadcast::Subject;
use crate::table::{Entry, UpdateOutcome};
use crate::wire::{Id, Item, Record, State, Update};

impl Machine {
    /// Applies an update about a member. Returns whether that generation is now considered alive.
    /// `age`: how long it has been down, if it is. `forward`: whether to forward the update if it
    /// is new.
    pub(super) fn apply(
        &mut self,
        now: Duration,
        update: &Update,
        age: Duration,
        forward: bool,
    ) -> bool {
        self.apply_with(now, update, None, age, forward)
    }

    /// As [`Self::apply`], with the record of a member that may be new.
    pub(super) fn apply_with(
        &mut self,
        now: Duration,
        update: &Update,
        record: Option<&Arc<Record>>,
        age: Duration,
        forward: bool,
    ) -> bool {
        let name = &update.id.name;
        if *name == self.id.name {
            self.apply_to_self(now, update);
            return false;
        }
        if update.left {
            self.intents.force(name, update.id.generation, false);
        }

        let before = self.table.active_count();
        let place = match self.table.learn(update, || {
            record.cloned().or_else(|| self.intents.take_record(name))
        }) {
            UpdateOutcome::Changed(place) => place,
            UpdateOutcome::Known(place) => {
                return self.table.at(place).is_some_and(Entry::is_active);
            }
            UpdateOutcome::Ignored => return false,
        };

        // The update settles our own suspicion.
        self.suspects.remove(name);
        if forward {
            self.broadcast_update(update);
        }
        match self.table.active_count() {
            after if after > before => {
                tracing::info!(member = %name, addr = %update.id.addr, "member alive");
                if before == 0 {
                    self.probe_at = now + self.timing.probe_interval;
                    self.gossip_at = now + self.timing.gossip_interval;
                }
            }
            after if after < before => {
                tracing::info!(member = %name, addr = %update.id.addr, "member failed");
                if after == 0 {
                    self.become_alone();
                }
            }
            _ => {}
        }

        // If alive, its address may have changed.
        self.list(now, place, age, update.state == State::Alive);
        update.state != State::Down
    }

    /// No other member is left. Drops the queued updates: they say that all are down, and would do
    /// harm at the first member that returns.
    fn become_alone(&mut self) {
        self.probe_at = Duration::MAX;
        self.gossip_at = Duration::MAX;
        self.probe = None;
        self.suspects.clear();
        self.liveness_updates.clear();
        self.items.clear();
        self.announce_self();
    }

    fn apply_to_self(&mut self, now: Duration, update: &Update) {
        if update.id != self.id {
            // An earlier generation of ours does not matter. A later one means that another node
            // has our name; see `tick`.
            self.rival = self.rival.max(Some(update.id.generation));
            return;
        }
        match update.state {
            State::Alive => {}
            State::Suspect if update.incarnation < self.incarnation => {}
            State::Suspect => match update.incarnation.checked_add(1) {
                Some(refutes) => {
                    self.incarnation = refutes;
                    self.broadcast_update(&self.alive_update());
                    self.gossip();
                }
                None => self.renew_above(now, self.id.generation),
            },
            State::Down => self.refute_death(now),
        }
    }

    /// A generation that is down stays down. We continue with the next one.
    pub(super) fn refute_death(&mut self, now: Duration) {
        tracing::warn!(
            generation = self.id.generation,
            "refuting a false report that this node failed"
        );
        self.renew_above(now, self.id.generation);
    }

    /// Takes a generation above this one and above our current one.
    pub(super) fn renew_above(&mut self, now: Duration, generation: u64) {
        let generation = generation.max(self.id.generation).saturating_add(1);
        self.id = Arc::new(Id {
            generation,
            ..self.id().clone()
        });
        self.incarnation = 0;
        // While other members had us as dead, they did not answer, which proves nothing about them.
        self.probe = None;
        self.suspects.clear();
        if self.active() > 0 {
            self.probe_at = now + self.timing.probe_interval;
        }
        self.change_record(|record| {
            record.generation = generation;
            // Above the versions of the earlier generation.
            record.version = record.version.max(generation);
        });
        self.gossip();
    }

    /// Changes our record and announces it.
    pub(super) fn change_record(&mut self, change: impl FnOnce(&mut Record)) {
        let record = Arc::make_mut(&mut self.record);
        record.version = record.version.saturating_add(1);
        change(record);
        self.announce_self();
        self.effects
            .push_back(Effect::Changed(Arc::clone(&self.id.name)));
    }

    /// Our own state as an update.
    pub(super) fn alive_update(&self) -> Update {
        Update {
            id: Arc::clone(&self.id),
            incarnation: self.incarnation,
            state: State::Alive,
            left: false,
        }
    }

    pub(super) fn announce_self(&mut self) {
        self.broadcast_update(&self.alive_update());
        self.broadcast_item(
            Subject::Record(Arc::clone(&self.id.name)),
            &Item::Record(Arc::clone(&self.record)),
        );
    }

    /// Queues an update about a member.
    pub(super) fn broadcast_update(&mut self, update: &Update) {
        let name = &update.id.name;
        let generation = update.id.generation;
        let left = update.state == State::Down
            && (update.left
                || self.intents.forced(name, generation).is_some()
                || self
                    .table
                    .get(name)
                    .is_some_and(|entry| entry.id == update.id && entry.leaving()));
        let bytes = Update {
            left,
            ..update.clone()
        }
        .encode();
        self.liveness_updates.add(
            Subject::Liveness(Arc::clone(name)),
            bytes,
            self.transmissions(),
        );
    }

    fn broadcast_item(&mut self, about: Subject, item: &Item) {
        let item = item.encode();
        let Ok(len) = u16::try_from(item.len()) else {
            return;
        };
        self.items.add(
            about,
            [&len.to_be_bytes()[..], &item].concat(),
            self.transmissions(),
        );
    }

    /// Applies any other item and forwards it if it is new.
    pub(super) fn apply_item(&mut self, now: Duration, item: Item) {
        match &item {
            Item::Record(record) => self.apply_record(now, record, true),
            Item::Forced {
                name,
                generation,
                prune,
            } => {
                if *name != self.id.name && self.intents.force(name, *generation, *prune) {
                    self.broadcast_item(Subject::Forced(Arc::clone(name)), &item);
                    if let Some(place) = self.table.find(name) {
                        self.list(now, place, Duration::ZERO, false);
                    }
                }
            }
            Item::Renew { name, generation } if *name == self.id.name => {
                if *generation >= self.id.generation {
                    self.renew_above(now, *generation);
                }
            }
            Item::Renew { name, generation } => {
                if self.intents.renew(name, *generation) {
                    self.broadcast_item(Subject::Renew(Arc::clone(name)), &item);
                }
            }
            Item::Event(event) => {
                if self.event_history.record(event.clone()) {
                    self.broadcast_item(Subject::Event(self.event_history.slot()), &item);
                    self.effects
                        .extend(self.event_history.take().into_iter().map(Effect::Event));
                }
            }
            // Concerns only the sender and the recipient.
            Item::Place(_) => {}
        }
    }

    /// Applies a member's record.
    pub(super) fn apply_record(&mut self, now: Duration, record: &Arc<Record>, forward: bool) {
        if record.name == self.id.name {
            // Only we publish our record. This one is from an earlier generation or from another
            // node with our name, so ours takes a higher version.
            if *record != self.record && record.version >= self.record.version {
                let version = record.version;
                self.change_record(|ours| ours.version = version.saturating_add(1));
            }
            return;
        }

        match self.table.find(&record.name) {
            Some(place) => {
                let Some(entry) = self.table.at_mut(place) else {
                    return;
                };
                let known = entry.record.as_ref();
                if known.is_some_and(|known| !record.beats(known)) {
                    return;
                }
                let altered = known.is_none_or(|known| known.tags != record.tags);
                entry.record = Some(Arc::clone(record));
                self.list(now, place, Duration::ZERO, altered);
            }
            None if self.intents.keep_record(record) => {}
            None => return,
        }

        if forward {
            self.broadcast_item(
                Subject::Record(Arc::clone(&record.name)),
                &Item::Record(Arc::clone(record)),
            );
        }
    }
}
