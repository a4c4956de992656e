//! Join and leave intents, as Serf calls them: members that were forced out, members that have to
//! renew their identity, and records that arrived before their member. Bounded, since names can be
//! made up.

use std::collections::HashMap;
use std::sync::Arc;

use super::wire::{MAX_MEMBERS, Record};

/// The intents, by name.
#[derive(Debug, Default)]
pub struct Intents {
    early: HashMap<Arc<str>, Arc<Record>>,
    forced: HashMap<Arc<str>, (u64, bool)>,
    renews: HashMap<Arc<str>, u64>,
}

/// Stores the value if it is greater than the current one. Returns whether it did.
fn keep<V: PartialOrd>(map: &mut HashMap<Arc<str>, V>, name: &Arc<str>, value: V) -> bool {
    let full = map.len() >= MAX_MEMBERS as usize;
    match map.get_mut(name) {
        Some(known) if *known >= value => false,
        Some(known) => {
            *known = value;
            true
        }
        None if full => false,
        None => {
            map.insert(Arc::clone(name), value);
            true
        }
    }
}

impl Intents {
    /// An operator forced out the generations of this name up to the given one; `prune` also hides
    /// them from the list. Returns whether this is new.
    pub fn force(&mut self, name: &Arc<str>, generation: u64, prune: bool) -> bool {
        keep(&mut self.forced, name, (generation, prune))
    }

    /// Whether this generation was forced out; `Some(true)`: and is hidden from the list.
    pub fn forced(&self, name: &str, generation: u64) -> Option<bool> {
        self.forced
            .get(name)
            .filter(|(upto, _)| *upto >= generation)
            .map(|(_, prune)| *prune)
    }

    /// Asks a generation to renew its identity. Returns whether this is new.
    pub fn renew(&mut self, name: &Arc<str>, generation: u64) -> bool {
        keep(&mut self.renews, name, generation)
    }

    /// Keeps a record until its member is known. Returns whether it is new.
    pub fn keep_record(&mut self, record: &Arc<Record>) -> bool {
        let full = self.early.len() >= MAX_MEMBERS as usize;
        let is_newer = self
            .early
            .get(&record.name)
            .map_or(!full, |known| record.beats(known));
        if is_newer {
            self.early
                .insert(Arc::clone(&record.name), Arc::clone(record));
        }
        is_newer
    }

    /// Takes the record of a member that is now known.
    pub fn take_record(&mut self, name: &str) -> Option<Arc<Record>> {
        self.early.remove(name)
    }

    /// Forgets all names but these, and all early records, which will be requested again.
    pub fn retain(&mut self, keep: impl Fn(&str) -> bool) {
        self.early.clear();
        self.forced.retain(|name, _| keep(name));
        self.renews.retain(|name, _| keep(name));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(name: &str, version: u64) -> Arc<Record> {
        Arc::new(Record {
            name: name.into(),
            generation: 1,
            version,
            leaving: false,
            tags: Arc::default(),
        })
    }

    #[test]
    fn only_new_intents_spread() {
        let mut intents = Intents::default();
        let a = Arc::from("a");
        assert!(intents.keep_record(&record("a", 2)));
        assert!(!intents.keep_record(&record("a", 2)) && !intents.keep_record(&record("a", 1)));
        assert!(intents.keep_record(&record("a", 3)));
        assert_eq!(intents.take_record("a"), Some(record("a", 3)));
        assert_eq!(intents.take_record("a"), None);
        assert!(
            intents.force(&a, 1, false)
                && !intents.force(&a, 1, false)
                && intents.force(&a, 1, true)
        );
        assert_eq!(
            (intents.forced("a", 1), intents.forced("a", 2)),
            (Some(true), None)
        );
        assert!(intents.renew(&a, 4) && !intents.renew(&a, 4) && !intents.renew(&a, 3));
    }

    #[test]
    fn names_are_bounded() {
        let mut intents = Intents::default();
        for i in 0..MAX_MEMBERS + 10 {
            let name = Arc::from(format!("n{i}"));
            intents.keep_record(&record(&name, 1));
            intents.force(&name, 1, false);
            intents.renew(&name, 1);
        }
        let max = MAX_MEMBERS as usize;
        assert_eq!(
            (
                intents.early.len(),
                intents.forced.len(),
                intents.renews.len()
            ),
            (max, max, max)
        );
        intents.retain(|name| name == "n1");
        assert_eq!(
            (
                intents.early.len(),
                intents.forced.len(),
                intents.renews.len()
            ),
            (0, 1, 1)
        );
    }
}
