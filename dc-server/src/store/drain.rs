//! The drains that this datacenter follows. Their content was validated before.

use causeway_proto::config::Drain;
use causeway_proto::drain::MAX_DRAINS;
use causeway_proto::journal::change::Change as JournalChange;
use causeway_proto::journal::{Action, DrainChange};
use causeway_proto::operator::SetDrainRequest;

use super::state::{Refusal, State, Writer};

impl State {
    /// The drains that have not ended at this Unix time, each with the time that it has left.
    pub fn drains(&self, now_ms: u64) -> Vec<Drain> {
        let active = self.drains.iter().filter(|drain| drain.until_ms > now_ms);
        active
            .map(|drain| Drain {
                remaining_ms: drain.until_ms - now_ms,
                ..drain.clone()
            })
            .collect()
    }
}

impl Writer<'_> {
    /// Replaces or ends the drain of a datacenter and service. Returns whether there was one.
    pub(super) fn drain_set(&mut self, request: &SetDrainRequest) -> Result<bool, Refusal> {
        let new = request.drain.clone().unwrap_or_default();
        let active = self
            .state
            .drains
            .iter()
            .filter(|drain| drain.until_ms > request.now_ms);
        let (replaced, mut kept): (Vec<_>, Vec<_>) = active.cloned().partition(|drain| {
            (&drain.datacenter, &drain.service) == (&new.datacenter, &new.service)
        });
        if new.remaining_ms > 0 {
            if kept.len() >= MAX_DRAINS {
                return Err(Refusal::TooManyDrains);
            }
            let until_ms = request.now_ms.saturating_add(new.remaining_ms);
            kept.push(Drain {
                until_ms,
                remaining_ms: 0,
                ..new.clone()
            });
        }

        let action = match (replaced.is_empty(), new.remaining_ms) {
            (true, 0) => None,
            (true, _) => Some(Action::Added),
            (false, 0) => Some(Action::Removed),
            (false, _) => Some(Action::Changed),
        };
        if let Some(action) = action {
            self.record_change(JournalChange::Drain(DrainChange {
                action: action.into(),
                datacenter: new.datacenter,
                service_name: new.service,
            }));
        }

        self.state.drains = kept.into();
        // Agents receive the drains with the config entries.
        self.state.indexes.configs = self.index;
        self.touched.configs = true;
        Ok(!replaced.is_empty())
    }
}

#[cfg(test)]
mod tests {
    use causeway_proto::command::{Command, command};

    use super::super::Store;
    use super::*;

    fn set(store: &Store, now_ms: u64, service: &str, remaining_ms: u64) -> (bool, String) {
        let drain = Some(Drain {
            datacenter: "dc2".into(),
            service: service.into(),
            remaining_ms,
            ..Drain::default()
        });
        let command = Some(command::Command::Drain(SetDrainRequest { drain, now_ms }));
        let outcome = store
            .apply(
                now_ms,
                &Command {
                    call: None,
                    command,
                },
            )
            .outcome;
        (outcome.done, outcome.error)
    }

    #[test]
    fn drains_are_replaced_and_undone_and_expire_and_survive_a_snapshot() {
        let store = Store::new();
        let left = |store: &Store, now_ms| -> Vec<u64> {
            store
                .state()
                .drains(now_ms)
                .iter()
                .map(|drain| drain.remaining_ms)
                .collect()
        };
        assert!(!set(&store, 100, "", 50).0);
        assert!(!set(&store, 110, "web", 500).0);
        assert!(set(&store, 120, "", 80).0);
        assert_eq!(left(&store, 150), [460, 50]);
        assert_eq!(left(&store, 200), [410]);

        let mut bytes = Vec::new();
        Store::write_snapshot(&store.state(), &mut bytes).unwrap();
        let other = Store::new();
        other.restore(&mut bytes.as_slice()).unwrap();
        assert_eq!(left(&other, 150), [460, 50]);

        assert!(set(&store, 210, "web", 0).0);
        assert!(!set(&store, 220, "", 0).0, "it has expired");
        assert_eq!(left(&store, 0), [0; 0]);
    }

    #[test]
    fn the_number_of_drains_is_limited() {
        let store = Store::new();
        for n in 1..=MAX_DRAINS as u64 {
            assert_eq!(set(&store, n, &format!("s{n}"), 1000).1, "");
        }
        assert!(set(&store, 500, "more", 1000).1.contains("end one"));
        assert_eq!(set(&store, 501, "s1", 1000).1, "", "one can be prolonged");
    }
}
