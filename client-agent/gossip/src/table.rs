//! The member table. In a datacenter of ten thousand, each member has ten thousand entries, so equal identities and records are
//! shared. Entries are sorted by a hash of the name, so that a lookup does not read other members' names, which are scattered in
//! memory.

use std::sync::Arc;

use causeway_proto::member::MemberStatus;
use rand::RngExt;
use rand::rngs::SmallRng;
use rand::seq::SliceRandom;

use super::wire::{Id, MAX_MEMBERS, Record, State, Update};

/// Random draws for a live member before the table is scanned.
const DRAWS: usize = 16;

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
    pub fn answers(&self) -> bool {
        self.state != State::Down
    }

    /// Whether this generation announced that it leaves.
    pub fn leaving(&self) -> bool {
        self.record.as_ref().is_some_and(|record| record.leaving && record.generation >= self.id.generation)
    }

    /// Applies an update if it is newer, and returns whether it is. Within a generation, a higher incarnation wins, then
    /// suspicion; down is final.
    fn learn(&mut self, said: &Update) -> bool {
        let news = if self.id != said.id {
            said.id.beats(&self.id)
        } else {
            match (self.state, said.state) {
                (State::Down, _) => false,
                (_, State::Down) => true,
                (State::Alive, State::Suspect) => said.incarnation >= self.incarnation,
                _ => said.incarnation > self.incarnation,
            }
        };
        if news {
            if self.id != said.id {
                self.id = Arc::clone(&said.id);
            }
            (self.state, self.incarnation) = (said.state, said.incarnation);
        }
        news
    }
}

/// Result of an update to the member table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum UpdateOutcome {
    /// New information about the member at this position.
    News(usize),
    /// Already known about the member at this position.
    Known(usize),
    /// About an earlier generation, or the table is full.
    Past,
}

/// FNV-1a. Names that are chosen to collide are compared, as many as a binary search visits.
fn hash(name: &str) -> u32 {
    name.bytes().fold(0x811c_9dc5, |hash, byte| (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193))
}

/// All other members, sorted by the hash of their name, then by name.
#[derive(Debug, Default)]
pub struct Table {
    all: Vec<Entry>,
    answering: usize,
    /// Positions still to be probed in this round.
    round: Vec<u16>,
}

impl Table {
    /// All entries.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = &Entry> {
        self.all.iter()
    }

    /// Number of members that are not down.
    pub fn answering(&self) -> usize {
        self.answering
    }

    /// Reserves memory for more members.
    pub fn reserve(&mut self, more: usize) {
        self.all.reserve_exact(more.min(MAX_MEMBERS as usize));
    }

    /// Position of a name.
    pub fn find(&self, name: &str) -> Option<usize> {
        self.place(name).ok()
    }

    fn place(&self, name: &str) -> Result<usize, usize> {
        let hash = hash(name);
        self.all.binary_search_by(|entry| entry.hash.cmp(&hash).then_with(|| (*entry.id.name).cmp(name)))
    }

    /// The member of this name.
    pub fn get(&self, name: &str) -> Option<&Entry> {
        self.all.get(self.find(name)?)
    }

    /// The member at a position returned by [`Self::find`] or [`Self::learn`].
    pub fn at(&self, place: usize) -> Option<&Entry> {
        self.all.get(place)
    }

    /// As [`Self::at`], mutable. Change its state only through [`Self::learn`].
    pub fn at_mut(&mut self, place: usize) -> Option<&mut Entry> {
        self.all.get_mut(place)
    }

    /// Applies an update about a member. `record` is called if the member is new.
    pub fn learn(&mut self, said: &Update, record: impl FnOnce() -> Option<Arc<Record>>) -> UpdateOutcome {
        match self.place(&said.id.name) {
            Ok(place) => {
                let Some(entry) = self.all.get_mut(place) else { return UpdateOutcome::Past };
                let answered = entry.answers();
                let news = entry.learn(said);
                self.answering += usize::from(entry.answers());
                self.answering -= usize::from(answered);
                match (news, entry.id == said.id) {
                    (true, _) => UpdateOutcome::News(place),
                    (false, true) => UpdateOutcome::Known(place),
                    (false, false) => UpdateOutcome::Past,
                }
            }
            Err(_) if self.all.len() >= MAX_MEMBERS as usize => UpdateOutcome::Past,
            Err(place) => {
                let entry = Entry {
                    hash: hash(&said.id.name),
                    id: Arc::clone(&said.id),
                    record: record(),
                    incarnation: said.incarnation,
                    state: said.state,
                    listed: None,
                };
                self.answering += usize::from(entry.answers());
                self.all.insert(place, entry);
                UpdateOutcome::News(place)
            }
        }
    }

    /// Removes a member.
    pub fn remove(&mut self, name: &str) {
        if let Some(place) = self.find(name) {
            let entry = self.all.remove(place);
            self.answering -= usize::from(entry.answers());
        }
    }

    /// The next member to probe. Each has one turn in a round, in random order. Insertions and removals shift positions, so that
    /// a member may get two turns, or none until the next round.
    pub fn next(&mut self, rng: &mut SmallRng) -> Option<&Entry> {
        if self.answering == 0 {
            return None;
        }
        loop {
            let Some(place) = self.round.pop() else {
                // [`MAX_MEMBERS`] fits into 16 bits.
                self.round = (0..self.all.len()).map(|place| place as u16).collect();
                self.round.shuffle(rng);
                continue;
            };
            if self.all.get(usize::from(place)).is_some_and(Entry::answers) {
                return self.all.get(usize::from(place));
            }
        }
    }

    /// The next live member behind this name. The order by hash forms a ring, in which each member has one successor.
    pub fn successor(&self, name: &str) -> Option<&Entry> {
        let place = self.place(name).unwrap_or_else(|place| place);
        let (before, behind) = self.all.split_at_checked(place)?;
        behind.iter().chain(before).find(|entry| entry.answers())
    }

    /// Gives a member the next turn.
    pub fn probe_next(&mut self, name: &str) {
        self.round.extend(self.find(name).map(|place| place as u16));
    }

    /// Random live members, without `but`.
    pub fn sample(&self, rng: &mut SmallRng, wanted: usize, but: Option<&Id>) -> Vec<Arc<Id>> {
        let mut chosen: Vec<Arc<Id>> = Vec::new();
        while chosen.len() < wanted.min(self.answering) {
            let fits = |place: &usize| {
                self.all.get(*place).is_some_and(|e| e.answers() && but != Some(&*e.id) && !chosen.contains(&e.id))
            };
            let len = self.all.len();
            let mut drawn = std::iter::repeat_with(|| rng.random_range(0..len)).take(DRAWS);
            let found = drawn.find(fits).or_else(|| {
                let start = rng.random_range(0..len);
                (start..len).chain(0..start).find(fits)
            });
            let Some(entry) = found.and_then(|place| self.all.get(place)) else { break };
            chosen.push(Arc::clone(&entry.id));
        }
        chosen
    }
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;

    use super::*;

    fn said(name: &str, generation: u64, incarnation: u16, state: State) -> Update {
        let id = Id { name: name.into(), generation, addr: ([10, 0, 0, 1], 8301).into() };
        Update { id: Arc::new(id), incarnation, state, left: false }
    }

    #[test]
    fn an_entry_is_small() {
        assert_eq!(size_of::<Entry>(), 24, "ten thousand members keep ten thousand of them each");
    }

    #[test]
    fn what_counts_more() {
        use State::{Alive, Down, Suspect};
        // Updates about a member of generation 5 with incarnation 1, and whether they are news.
        for (is, generation, incarnation, state, news) in [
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
            assert_eq!(table.learn(&said("a", 5, 1, is), || None), UpdateOutcome::News(0));
            let learned = table.learn(&said("a", generation, incarnation, state), || None);
            let wanted = match (news, generation) {
                (true, _) => UpdateOutcome::News(0),
                (false, 5) => UpdateOutcome::Known(0),
                (false, _) => UpdateOutcome::Past,
            };
            assert_eq!(learned, wanted, "{is:?} {generation} {incarnation} {state:?}");
            let answers = if news { state != Down } else { is != Down };
            assert_eq!(table.answering(), usize::from(answers));
        }
    }

    #[test]
    fn each_has_its_turn_and_the_down_have_none() {
        let (mut table, mut rng) = (Table::default(), SmallRng::seed_from_u64(1));
        assert!(table.next(&mut rng).is_none() && table.sample(&mut rng, 3, None).is_empty());
        for i in 0..100 {
            let state = if i % 4 == 0 { State::Down } else { State::Alive };
            table.learn(&said(&format!("n{i}"), 1, 0, state), || None);
        }
        for _ in 0..3 {
            let mut round: Vec<_> = (0..75).map(|_| table.next(&mut rng).unwrap().id.name.clone()).collect();
            round.sort();
            round.dedup();
            assert_eq!(round.len(), 75);
        }
        let but = Arc::clone(&table.get("n1").unwrap().id);
        let all = table.sample(&mut rng, 100, Some(&but));
        assert_eq!(all.len(), 74, "all others that answer, each once");
        assert!(!all.contains(&but));
        table.probe_next("n7");
        assert_eq!(&*table.next(&mut rng).unwrap().id.name, "n7");
        table.remove("n1");
        assert_eq!((table.answering(), table.get("n1").is_none()), (74, true));
    }

    #[test]
    fn each_is_behind_one_other() {
        let names: Vec<String> = (0..50).map(|i| format!("n{i}")).collect();
        let behind = names.iter().map(|own| {
            let mut table = Table::default();
            for name in names.iter().filter(|name| *name != own) {
                let state = if name == "n7" { State::Down } else { State::Alive };
                table.learn(&said(name, 1, 0, state), || None);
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
        let (one, other) = ("costarring", "liquid");
        assert_eq!(hash(one), hash(other));
        let mut table = Table::default();
        for (name, generation) in [(one, 1), (other, 2), ("a", 3), (other, 4)] {
            assert!(matches!(table.learn(&said(name, generation, 0, State::Alive), || None), UpdateOutcome::News(_)));
        }
        let generation = |name| table.get(name).map(|entry| entry.id.generation);
        assert_eq!([one, other, "a", "b"].map(generation), [Some(1), Some(4), Some(3), None]);
    }

    #[test]
    fn names_are_bounded() {
        let mut table = Table::default();
        for i in 0..MAX_MEMBERS + 10 {
            table.learn(&said(&format!("n{i:05}"), 1, 0, State::Alive), || None);
        }
        assert_eq!(table.iter().len(), MAX_MEMBERS as usize);
    }
}
