//! Replication in a simulated datacenter: executes the effects of each server's Raft, and checks
//! the invariants of the log and the stores.
//!
//! Raft, its disk and the loop that applies entries are models. The store is the product's.

use std::time::Duration;

use causeway_proto::command::Command;
use causeway_proto::command::command::Command as Kind;
use causeway_server::consensus::staleness::Call;
use causeway_server::store::{Event, Store, Topic};
use causeway_testkit::raft_model::{Effect, Entry, Snapshot};
use futures::FutureExt;
use rand::RngExt;

use super::locks::LOCK_KEY;
use super::{
    Datacenter, DatacenterEvent, HOST_COUNT, KEYS, MIN_NETWORK_DELAY, MIN_SESSION_LIFETIME,
    Payload, SERVICE, index_of,
};
use crate::tokens;

impl Datacenter {
    /// Executes the effects of a server's Raft.
    pub(super) fn drive_raft(&mut self, at: usize) {
        self.next.set(None);
        let incarnation = self.hosts[at].incarnation;
        loop {
            let Some(server) = &self.hosts[at].server else {
                return;
            };
            let id = server.raft.id();
            if server.raft.leads() {
                let term = server.raft.term();
                match self.leaders.get(&term) {
                    Some(leader) => assert_eq!(
                        *leader, id,
                        "{}: two servers lead in term {term}",
                        self.name
                    ),
                    None => {
                        self.leaders.insert(term, id);
                        self.event(format_args!("server {at} leads in term {term}"));
                    }
                }
            }
            let effects = self.hosts[at]
                .server
                .as_mut()
                .map_or_else(Vec::new, |server| server.raft.effects());
            if effects.is_empty() {
                return;
            }
            for effect in effects {
                match effect {
                    Effect::Send(to, envelope) => {
                        self.send(at, to % HOST_COUNT, Payload::Raft(id, to, envelope))
                    }
                    Effect::Sync(write) => {
                        let slow = self.rng.random_bool(0.01);
                        let time = if slow {
                            self.random_delay(5_000, 200_000)
                        } else {
                            self.random_delay(100, 2_000)
                        };
                        self.push(
                            time,
                            DatacenterEvent::Synced {
                                at,
                                incarnation,
                                write,
                            },
                        );
                    }
                    Effect::Apply(index, entry) => self.apply(at, index, &entry),
                    Effect::Restore(snapshot) => self.restore(at, &snapshot),
                    Effect::Readable(number) => self.read(at, number),
                    Effect::Heard {
                        leader,
                        sent,
                        committed,
                    } => self.on_leader_contact(at, leader, sent, committed),
                }
            }
        }
    }

    fn apply(&mut self, at: usize, index: u64, entry: &Entry<Command>) {
        let is_first = !self.log.contains_key(&index);
        let term = *self.log.entry(index).or_insert(entry.term);
        assert_eq!(
            term, entry.term,
            "{}: server {at} applied another entry {index}",
            self.name
        );
        let Some(server) = &mut self.hosts[at].server else {
            return;
        };
        let outcome = match &entry.command {
            Some(command) => {
                let applied = server.store.apply(index, command);
                for event in applied.events {
                    match &event {
                        Event::SessionDestroyed { id } if is_first => {
                            self.lock.ended(id, index, self.now);
                            let since = self
                                .sessions
                                .remove(id)
                                .map_or(MIN_SESSION_LIFETIME, |renewed| self.now - renewed);
                            let name = &self.name;
                            assert!(
                                since >= MIN_SESSION_LIFETIME,
                                "{name}: session {id} ends {since:?} after it was renewed"
                            );
                        }
                        Event::LockDelay { .. } => server.delayed_by = Some(index),
                        _ => {}
                    }
                    server.expiry.apply_event(self.start + self.now, event);
                }
                if let Some(Kind::Kv(request)) = &command.command
                    && request.key == LOCK_KEY
                    && is_first
                    && applied.outcome.done
                {
                    self.lock.written(request);
                }
                Some(applied.outcome)
            }
            None => {
                server.store.advance(index);
                None
            }
        };
        let write = server
            .writes
            .remove(&index)
            .filter(|(term, ..)| *term == entry.term);
        let join = server
            .joins
            .remove(&index)
            .filter(|(term, ..)| *term == entry.term);
        if let Some(Kind::Register(request)) = entry
            .command
            .as_ref()
            .and_then(|command| command.command.as_ref())
            && let Some(service) = request
                .service
                .as_ref()
                .filter(|service| service.name == SERVICE)
        {
            let is_healthy = request.checks.iter().all(|check| check.status == "passing");
            self.instances.insert(index, (service.port, is_healthy));
        }

        if let Some(Kind::Acl(change)) = entry
            .command
            .as_ref()
            .and_then(|command| command.command.as_ref())
            && is_first
        {
            let returned = tokens::set(change).find(|token| self.deleted.contains(*token));
            assert_eq!(
                returned, None,
                "{}: entry {index} brings back a token that was deleted here",
                self.name
            );
            self.deleted
                .extend(change.delete.iter().map(|reference| reference.id.clone()));
        }

        if let Some(outcome) = outcome {
            if let Some((_, key, began)) = write {
                self.on_write_acknowledged(at, key, began, &outcome);
            }
            if let Some((_, request, answer)) = join.filter(|_| outcome.done) {
                self.respond_to_join(request, answer);
            }
        }

        self.check_store(at);
        let Some(server) = &mut self.hosts[at].server else {
            return;
        };
        if server.raft.log_length() > self.max_log_entries && server.raft.applied() == index {
            let mut state = Vec::new();
            Store::write_snapshot(&server.store.state(), &mut state)
                .expect("memory takes a snapshot");
            server.raft.compact(state);
        }
    }

    fn restore(&mut self, at: usize, snapshot: &Snapshot) {
        self.event(format_args!(
            "server {at} was given a snapshot up to {}",
            snapshot.index
        ));
        if let Some(server) = &self.hosts[at].server {
            server
                .store
                .restore(&mut snapshot.state.as_slice())
                .expect("a server reads the leader's snapshot");
            self.check_store(at);
        }
    }

    /// Checks a store's invariants after each change.
    fn check_store(&mut self, at: usize) {
        let Some(server) = &mut self.hosts[at].server else {
            return;
        };
        let state = server.store.state();
        let own = KEYS.map(|key| index_of(&state, key));
        if own[0] != server.seen {
            let is_notified = server.watch.changed().now_or_never().is_some();
            assert!(
                is_notified,
                "{}: whoever waits at server {at} had to be told of the change of {}",
                self.name, KEYS[0]
            );
            server.watch = server.store.watch(&[Topic::Key(KEYS[0].into())]);
            server.seen = own[0];
        }
        let applied = state.index();
        let others = self.states.entry(applied).or_insert(own);
        assert_eq!(
            *others, own,
            "{}: server {at} has other keys than another after entry {applied}",
            self.name
        );
    }

    /// A follower heard its leader, and reports up to which time it has everything acknowledged.
    fn on_leader_contact(
        &mut self,
        at: usize,
        (term, leader): (u64, usize),
        sent: Duration,
        committed: Option<u64>,
    ) {
        let ms = |time: Duration| time.as_millis() as u64 + 1;
        let Some(server) = &mut self.hosts[at].server else {
            return;
        };
        let call = Call {
            leader: (term, leader as u64),
            sent: ms(sent),
            came: ms(self.now),
            committed,
        };
        server.current = server.staleness.record_call(call, server.raft.applied());
        let Some(current_ms) = server.current else {
            return;
        };
        let then = Duration::from_millis(current_ms).saturating_sub(MIN_NETWORK_DELAY);
        let before = self.acknowledged.partition_point(|(at, _)| *at < then);
        let newest = before
            .checked_sub(1)
            .map_or(0, |last| self.acknowledged[last].1);
        let has = server.store.state().index();
        assert!(
            has >= newest,
            "{}: server {at} says that it has all up to {then:?}, and has {has}; {newest} was acknowledged before that",
            self.name
        );
    }
}
