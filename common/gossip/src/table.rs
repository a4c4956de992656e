//! The member table. In a datacenter of ten thousand, each member has ten thousand entries, so
//! equal identities and records are shared. Entries are sorted by a hash of the name, so that a
//! lookup does not read other members' names, which are scattered in memory.

use std::sync::Arc;

use causeway_proto::member::MemberStatus;
use rand::RngExt;
use rand::rngs::SmallRng;
use rand::seq::SliceRandom;

use super::wire::{Id, MAX_MEMBERS, Record, State, Update};

/// Random draws for a live member before the table is scanned.
const MAX_RANDOM_DRAWS: usize = 16;

/// Another member.
#[derive(Debug)]
pub struct Entry {
    /// [`hash`] of the name.
    hash: u32,
    /// Name, generation and address.
    pub id: Arc<Id>,
    /// Its record, once received.
    pub record: Option<Arc<Record>>,
    /// Increased by the member itself to refute a suspicion.
    pub incarnation: u16,
    /// Its state, as far as known.
    pub state: State,
    /// Its status in the member list; `None`: not listed.
    pub listed: Option<MemberStatus>,
}

impl Entry {
    /// Whether it is not down.
    pub fn is_active(&self) -> bool {
        self.state != State::Down
    }

    /// Whether this generation announced that it leaves.
    pub fn leaving(&self) -> bool {
        self.record
            .as_ref()
            .is_some_and(|record| record.leaving && record.generation >= self.id.generation)
    }

    /// Applies an update if it is newer, and returns whether it is. Within a generation, a higher
    /// incarnation wins, then suspicion; down is final.
    fn learn(&mut self, update: &Update) -> bool {
        let is_newer = if self.id != update.id {
            update.id.beats(&self.id)
        } else {
            match (self.state, update.state) {
                (State::Down, _) => false,
                (_, State::Down) => true,
                (State::Alive, State::Suspect) => update.incarnation >= self.incarnation,
                _ => update.incarnation > self.incarnation,
            }
        };
        if is_newer {
            if self.id != update.id {
                self.id = Arc::clone(&update.id);
            }
            self.state = update.state;
            self.incarnation = update.incarnation;
        }
        is_newer
    }
}

/// Result of an update to the member table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum UpdateOutcome {
    /// New information about the member at this position.
    Changed(usize),
    /// Already known about the member at this position.
    Known(usize),
    /// About an earlier generation, or the table is full.
    Ignored,
}

/// FNV-1a. Names that are chosen to collide are compared, as many as a binary search visits.
fn hash(name: &str) -> u32 {
    name.bytes().fold(0x811c_9dc5, |hash, byte| {
        (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193)
    })
}

/// All other members, sorted by the hash of their name, then by name.
#[derive(Debug, Default)]
pub struct Table {
    all: Vec<Entry>,
    active_count: usize,
    /// Positions still to be probed in this round.
    round: Vec<u16>,
}

impl Table {
    /// All entries.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = &Entry> {
        self.all.iter()
    }

    /// Number of members that are not down.
    pub fn active_count(&self) -> usize {
        self.active_count
    }

    /// Reserves memory for more members.
    pub fn reserve(&mut self, more: usize) {
        self.all.reserve_exact(more.min(MAX_MEMBERS as usize));
    }

    /// Position of a name.
    pub fn find(&self, name: &str) -> Option<usize> {
        self.search(name).ok()
    }

    fn search(&self, name: &str) -> Result<usize, usize> {
        let hash = hash(name);
        self.all.binary_search_by(|entry| {
            entry
                .hash
                .cmp(&hash)
                .then_with(|| (*entry.id.name).cmp(name))
        })
    }

    /// The member of this name.
    pub fn get(&self, name: &str) -> Option<&Entry> {
        self.all.get(self.find(name)?)
    }

    /// The member at a position returned by [`Self::find`] or [`Self::learn`].
    pub fn at(&self, index: usize) -> Option<&Entry> {
        self.all.get(index)
    }

    /// As [`Self::at`], mutable. Change its state only through [`Self::learn`].
    pub fn at_mut(&mut self, index: usize) -> Option<&mut Entry> {
        self.all.get_mut(index)
    }

    /// Applies an update about a member. `record` is called if the member is new.
    pub fn learn(
        &mut self,
        update: &Update,
        record: impl FnOnce() -> Option<Arc<Record>>,
    ) -> UpdateOutcome {
        match self.search(&update.id.name) {
            Ok(index) => {
                let Some(entry) = self.all.get_mut(index) else {
                    return UpdateOutcome::Ignored;
                };
                let answered = entry.is_active();
                let is_newer = entry.learn(update);
                self.active_count += usize::from(entry.is_active());
                self.active_count -= usize::from(answered);
                match (is_newer, entry.id == update.id) {
                    (true, _) => UpdateOutcome::Changed(index),
                    (false, true) => UpdateOutcome::Known(index),
                    (false, false) => UpdateOutcome::Ignored,
                }
            }
            Err(_) if self.all.len() >= MAX_MEMBERS as usize => UpdateOutcome::Ignored,
            Err(index) => {
                let entry = Entry {
                    hash: hash(&update.id.name),
                    id: Arc::clone(&update.id),
                    record: record(),
                    incarnation: update.incarnation,
                    state: update.state,
                    listed: None,
                };
                self.active_count += usize::from(entry.is_active());
                self.all.insert(index, entry);
                UpdateOutcome::Changed(index)
            }
        }
    }

    /// Removes a member.
    pub fn remove(&mut self, name: &str) {
        if let Some(index) = self.find(name) {
            let entry = self.all.remove(index);
            self.active_count -= usize::from(entry.is_active());
        }
    }

    /// The next member to probe. Each has one turn in a round, in random order. Insertions and
    /// removals shift positions, so that a member may get two turns, or none until the next round.
    pub fn next(&mut self, rng: &mut SmallRng) -> Option<&Entry> {
        if self.active_count == 0 {
            return None;
        }
        loop {
            let Some(index) = self.round.pop() else {
                // [`MAX_MEMBERS`] fits into 16 bits.
                self.round = (0..self.all.len()).map(|index| index as u16).collect();
                self.round.shuffle(rng);
                continue;
            };
            if self
                .all
                .get(usize::from(index))
                .is_some_and(Entry::is_active)
            {
                return self.all.get(usize::from(index));
            }
        }
    }

    /// The next live member behind this name. The order by hash forms a ring, in which each member
    /// has one successor.
    pub fn successor(&self, name: &str) -> Option<&Entry> {
        let index = self.search(name).unwrap_or_else(|index| index);
        let (before, behind) = self.all.split_at_checked(index)?;
        behind.iter().chain(before).find(|entry| entry.is_active())
    }

    /// Gives a member the next turn.
    pub fn probe_next(&mut self, name: &str) {
        self.round.extend(self.find(name).map(|index| index as u16));
    }

    /// Random live members, without `except`.
    pub fn sample(&self, rng: &mut SmallRng, count: usize, except: Option<&Id>) -> Vec<Arc<Id>> {
        let mut chosen: Vec<Arc<Id>> = Vec::new();
        while chosen.len() < count.min(self.active_count) {
            let fits = |index: &usize| {
                self.all.get(*index).is_some_and(|e| {
                    e.is_active() && except != Some(&*e.id) && !chosen.contains(&e.id)
                })
            };
            let len = self.all.len();
            let mut drawn =
                std::iter::repeat_with(|| rng.random_range(0..len)).take(MAX_RANDOM_DRAWS);
            let found = drawn.find(fits).or_else(|| {
                let start = rng.random_range(0..len);
                (start..len).chain(0..start).find(fits)
            });
            let Some(entry) = found.and_then(|index| self.all.get(index)) else {
                break;
            };
            chosen.push(Arc::clone(&entry.id));
        }
        chosen
    }

    /// Panics unless the entries are sorted, bounded and counted correctly.
    pub(crate) fn check_invariants(&self) {
        let is_sorted = self
            .all
            .is_sorted_by(|a, b| a.hash < b.hash || a.hash == b.hash && a.id.name < b.id.name);
        assert!(is_sorted, "the table is not sorted, or has a name twice");
        assert!(
            self.all.len() <= MAX_MEMBERS as usize,
            "the table has too many members"
        );

        let active = self.all.iter().filter(|entry| entry.is_active()).count();
        assert_eq!(
            self.active_count, active,
            "the table miscounts its active members"
        );
    }
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;

    use super::*;

    fn update(name: &str, generation: u64, incarnation: u16, state: State) -> Update {
        let id = Id {
            name: name.into(),
            generation,
            addr: ([10, 0, 0, 1], 8301).into(),
        };
        Update {
            id: Arc::new(id),
            incarnation,
            state,
            left: false,
        }
    }

    #[test]
    fn an_entry_is_small() {
        assert_eq!(
            size_of::<Entry>(),
            24,
            "ten thousand members keep ten thousand of them each"
        );
    }

    #[test]
    fn what_counts_more() {
        use State::{Alive, Down, Suspect};
        // Updates about a member of generation 5 with incarnation 1, and whether they are newer.
        for (is, generation, incarnation, state, is_newer) in [
            (Alive, 5, 1, Alive, false),
            (Alive, 5, 2, Alive, true),
            (Alive, 5, 0, Suspect, false),
            (Alive, 5, 1, Suspect, true),
            (Alive, 5, 0, Down, true),
            (Suspect, 5, 1, Alive, false),
            (Suspect, 5, 2, Alive, true),
            (Suspect, 5, 1, Suspect, false),
            (Suspect, 5, 2, Suspect, true),
            (Down, 5, 9, Alive, false),
            (Down, 6, 0, Alive, true),
            (Alive, 4, 9, Down, false),
            (Alive, 6, 0, Down, true),
        ] {
            let mut table = Table::default();
            assert_eq!(
                table.learn(&update("a", 5, 1, is), || None),
                UpdateOutcome::Changed(0)
            );
            let learned = table.learn(&update("a", generation, incarnation, state), || None);
            let expected = match (is_newer, generation) {
                (true, _) => UpdateOutcome::Changed(0),
                (false, 5) => UpdateOutcome::Known(0),
                (false, _) => UpdateOutcome::Ignored,
            };
            assert_eq!(
                learned, expected,
                "{is:?} {generation} {incarnation} {state:?}"
            );
            let answers = if is_newer { state != Down } else { is != Down };
            assert_eq!(table.active_count(), usize::from(answers));
        }
    }

    #[test]
    fn each_has_its_turn_and_the_down_have_none() {
        let mut table = Table::default();
        let mut rng = SmallRng::seed_from_u64(1);
        assert!(table.next(&mut rng).is_none() && table.sample(&mut rng, 3, None).is_empty());
        for i in 0..100 {
            let state = if i % 4 == 0 {
                State::Down
            } else {
                State::Alive
            };
            table.learn(&update(&format!("n{i}"), 1, 0, state), || None);
        }

        for _ in 0..3 {
            let mut round: Vec<_> = (0..75)
                .map(|_| table.next(&mut rng).unwrap().id.name.clone())
                .collect();
            round.sort();
            round.dedup();
            assert_eq!(round.len(), 75);
        }

        let except = Arc::clone(&table.get("n1").unwrap().id);
        let all = table.sample(&mut rng, 100, Some(&except));
        assert_eq!(all.len(), 74, "all others that answer, each once");
        assert!(!all.contains(&except));
        table.probe_next("n7");
        assert_eq!(&*table.next(&mut rng).unwrap().id.name, "n7");
        table.remove("n1");
        assert_eq!(
            (table.active_count(), table.get("n1").is_none()),
            (74, true)
        );
    }

    #[test]
    fn each_is_behind_one_other() {
        let names: Vec<String> = (0..50).map(|i| format!("n{i}")).collect();
        let behind = names.iter().map(|own| {
            let mut table = Table::default();
            for name in names.iter().filter(|name| *name != own) {
                let state = if name == "n7" {
                    State::Down
                } else {
                    State::Alive
                };
                table.learn(&update(name, 1, 0, state), || None);
            }
            table.successor(own).unwrap().id.name.to_string()
        });
        let mut behind: Vec<String> = behind.collect();
        behind.sort();
        behind.dedup();
        assert_eq!(behind.len(), 49, "all but who is down");
        assert!(Table::default().successor("a").is_none());
    }

    #[test]
    fn names_with_one_hash_are_two_members() {
        let one = "costarring";
        let other = "liquid";
        assert_eq!(hash(one), hash(other));
        let mut table = Table::default();
        for (name, generation) in [(one, 1), (other, 2), ("a", 3), (other, 4)] {
            assert!(matches!(
                table.learn(&update(name, generation, 0, State::Alive), || None),
                UpdateOutcome::Changed(_)
            ));
        }
        let generation = |name| table.get(name).map(|entry| entry.id.generation);
        assert_eq!(
            [one, other, "a", "b"].map(generation),
            [Some(1), Some(4), Some(3), None]
        );
    }

    #[test]
    fn names_are_bounded() {
        let mut table = Table::default();
        for i in 0..MAX_MEMBERS + 10 {
            table.learn(&update(&format!("n{i:05}"), 1, 0, State::Alive), || None);
        }
        assert_eq!(table.iter().len(), MAX_MEMBERS as usize);
    }
}
