//! Bounded journal of recent changes: health, registrations, names of keys, leaders, ACL objects,
//! config entries and drains, each with its author.
//!
//! Each kind has its own limit, so that keys written every second do not evict an outage. Only the
//! last change of a key is kept. The journal is part of snapshots, so it is the same on every
//! server of one release. No command reads it, so what it records needs no feature level: release
//! 0.2.0 skips the authors and the last three kinds, in the log and in snapshots.

use std::sync::Arc;

use causeway_proto::command;
use causeway_proto::journal::change::Change as JournalChange;
use causeway_proto::journal::{Change, Kind, LeaderChange};
use causeway_proto::name::is_reserved_key;
use imbl::OrdMap;
use prost::Message as _;

/// The kinds, in the order of snapshots.
const KINDS: [Kind; 7] = [
    Kind::Health,
    Kind::Registration,
    Kind::Key,
    Kind::Leader,
    Kind::Acl,
    Kind::Config,
    Kind::Drain,
];
/// The place of leaders in [`KINDS`], the last kind that release 0.2.0 has.
const LEADERS: usize = 3;
/// Upper bound on the changes of each of [`KINDS`].
const MAX_CHANGES: [usize; KINDS.len()] = [4096, 4096, 2048, 256, 1024, 1024, 256];
/// Longest recorded part of a check's name and output, bytes.
const MAX_TEXT_BYTES: usize = 256;
/// Longest change, bytes.
const MAX_CHANGE_BYTES: usize = 5 << 10;

/// Upper bound on the encoded journal, bytes.
pub(super) const MAX_JOURNAL_BYTES: usize = {
    let [health, registrations, keys, leaders, acls, configs, drains] = MAX_CHANGES;
    (health + registrations + keys + leaders + acls + configs + drains) * (MAX_CHANGE_BYTES + 16)
};

/// Log index, and number of the change within that entry.
type Position = (u64, u32);

/// The changes of one kind.
#[derive(Debug, Clone, Default)]
struct Changes {
    by_position: OrdMap<Position, Arc<Change>>,
    /// Changes up to this index may be missing: evicted, or older than the journal.
    lost_through: u64,
}

/// The changes, by kind in the order of [`MAX_CHANGES`].
#[derive(Debug, Clone, Default)]
pub(super) struct Journal {
    kinds: [Changes; KINDS.len()],
    /// Position of each key's last change.
    keys: OrdMap<Arc<str>, Position>,
}

fn kind_index(change: &Change) -> Option<usize> {
    match change.change {
        Some(JournalChange::Health(_)) => Some(0),
        Some(JournalChange::Registration(_)) => Some(1),
        Some(JournalChange::Key(_)) => Some(2),
        Some(JournalChange::Leader(_)) => Some(LEADERS),
        Some(JournalChange::Acl(_)) => Some(4),
        Some(JournalChange::Config(_)) => Some(5),
        Some(JournalChange::Drain(_)) => Some(6),
        None => None,
    }
}

/// Whether a change concerns the federation's state. Such changes are recorded as earlier releases
/// record them, and never shown.
fn is_hidden(change: &Change) -> bool {
    matches!(&change.change, Some(JournalChange::Key(key)) if is_reserved_key(&key.key))
}

fn includes(kinds: &[i32], place: usize) -> bool {
    // Clients of release 0.2.0 name no kind. They would show the later kinds as empty rows.
    if kinds.is_empty() {
        return place <= LEADERS;
    }
    KINDS
        .get(place)
        .is_some_and(|kind| kinds.contains(&i32::from(*kind)))
}

impl Journal {
    /// Records a change, the `nth` of its log entry.
    pub(super) fn record_change(&mut self, nth: u32, change: Change) {
        let Some(place) = kind_index(&change) else {
            return;
        };
        let (Some(kind), Some(max)) = (self.kinds.get_mut(place), MAX_CHANGES.get(place)) else {
            return;
        };
        if change.encoded_len() > MAX_CHANGE_BYTES {
            kind.lost_through = kind.lost_through.max(change.index);
            return;
        }
        let position = (change.index, nth);
        if let Some(JournalChange::Key(key)) = &change.change
            && let Some(before) = self.keys.insert(key.key.as_str().into(), position)
        {
            kind.by_position.remove(&before);
        }
        kind.by_position.insert(position, Arc::new(change));
        while kind.by_position.len() > *max {
            let Some((position, oldest)) = kind.by_position.get_min().cloned() else {
                return;
            };
            kind.by_position.remove(&position);
            kind.lost_through = kind.lost_through.max(position.0);
            if let Some(JournalChange::Key(key)) = &oldest.change {
                self.keys.remove(key.key.as_str());
            }
        }
    }

    /// Records a new leader. Its log entry carries no time; [`Journal::date_leader`] adds it.
    pub(super) fn record_leader(&mut self, index: u64, node: &str) {
        let change = Some(JournalChange::Leader(LeaderChange {
            node: node.to_owned(),
        }));
        self.record_change(
            0,
            Change {
                index,
                time_ms: 0,
                author: None,
                change,
            },
        );
    }

    /// Dates the last leader by its first command, which it writes at once.
    pub(super) fn date_leader(&mut self, time_ms: u64) {
        let Some(leaders) = self.kinds.get_mut(LEADERS) else {
            return;
        };
        let undated = leaders
            .by_position
            .get_max()
            .filter(|(_, last)| last.time_ms == 0 && time_ms > 0);
        if let Some((position, last)) = undated.cloned() {
            leaders.by_position.insert(
                position,
                Arc::new(Change {
                    time_ms,
                    ..Change::clone(&last)
                }),
            );
        }
    }

    /// Encodes the journal for a snapshot.
    pub(super) fn record(&self) -> command::Journal {
        let mut changes: Vec<_> = self
            .kinds
            .iter()
            .flat_map(|kind| &kind.by_position)
            .collect();
        changes.sort_by_key(|(position, _)| **position);
        command::Journal {
            changes: changes
                .into_iter()
                .map(|(_, change)| Change::clone(change))
                .collect(),
            lost_through: self.kinds.iter().map(|kind| kind.lost_through).collect(),
        }
    }

    /// Restores the journal from a snapshot; `None`: the snapshot, with this index, is of a release
    /// without a journal.
    pub(super) fn restore(record: Option<command::Journal>, index: u64) -> Self {
        let mut journal = Self::default();
        let record = record.unwrap_or_default();
        let mut before = (0, 0);
        for change in record.changes {
            // Changes of one entry are adjacent.
            let nth = if before.0 == change.index {
                before.1 + 1
            } else {
                0
            };
            before = (change.index, nth);
            journal.record_change(nth, change);
        }
        // A kind that the snapshot's release does not record is missing up to its index.
        let lost_through = record
            .lost_through
            .into_iter()
            .chain(std::iter::repeat(index));
        for (kind, lost) in journal.kinds.iter_mut().zip(lost_through) {
            kind.lost_through = kind.lost_through.max(lost);
        }
        journal
    }

    /// The newest `limit` changes (0: all) of these kinds (see [`includes`]) after an index, oldest
    /// first. Also returns the index up to which changes may be missing, and the index for the next
    /// blocking query.
    pub(super) fn changes(
        &self,
        kinds: &[i32],
        after: u64,
        limit: usize,
    ) -> (Vec<Change>, u64, u64) {
        let selected = || {
            self.kinds
                .iter()
                .enumerate()
                .filter(move |(place, _)| includes(kinds, *place))
                .map(|(_, k)| k)
        };
        let max = if limit == 0 { usize::MAX } else { limit };
        let newer = selected().flat_map(|kind| {
            let newer = kind
                .by_position
                .iter()
                .rev()
                .take_while(move |((index, _), _)| *index > after);
            newer.filter(|(_, change)| !is_hidden(change)).take(max)
        });
        let mut changes: Vec<(&Position, &Arc<Change>)> = newer.collect();
        changes.sort_by_key(|(position, _)| **position);
        let older = changes.len().saturating_sub(max);
        let last = selected()
            .filter_map(|kind| kind.by_position.get_max())
            .map(|((index, _), _)| *index)
            .max();
        let lost = selected().map(|kind| kind.lost_through).max().unwrap_or(0);
        (
            changes
                .into_iter()
                .skip(older)
                .map(|(_, change)| Change::clone(change))
                .collect(),
            lost,
            last.unwrap_or(0).max(1),
        )
    }
}

/// Shortens a text to [`MAX_TEXT_BYTES`].
pub(super) fn shorten(text: &str) -> String {
    let end = (0..=text.len().min(MAX_TEXT_BYTES))
        .rev()
        .find(|end| text.is_char_boundary(*end));
    text.get(..end.unwrap_or_default())
        .unwrap_or_default()
        .to_owned()
}
