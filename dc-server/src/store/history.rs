//! The history of a datacenter that others replicate, and the positions of its replicas. Pure.
//!
//! A name does not show that a source still has the data that a replica got from it. So each
//! leadership of the source begins an *epoch* with a random ID, and a replica stores the epoch and
//! the index that it has reached. An empty disk has no history. An old disk or a clone lacks the
//! replica's epoch, or ended it earlier, however much is written afterwards.
//!
//! Both records are entries of the federation's state, which every release can store. They need no
//! feature level, so the protection does not end the way back to an earlier release.

use causeway_proto::command::Command;
use prost::Message;

use super::state::State;

/// Epochs that are kept. A replica that has missed more elections of its source holds.
const MAX_EPOCHS: usize = 1024;
/// Name of the [`History`] in the federation's state.
pub(super) const HISTORY: &str = "history";
/// Prefix of the names of [`Progress`] records.
pub(crate) const POSITIONS: &str = "positions/";
/// Name of the identity that the gateways generate.
pub(super) const IDENTITY: &str = "identity";
/// Has the time at which the data of each secondary began.
const FOUNDINGS: &str = "foundings/";
const LOSS: &str = "started-empty";

/// The past of a source. It has no epochs until the first replica reads.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct History {
    /// Identifies the data, and travels with its snapshots.
    #[prost(string, tag = "1")]
    pub(crate) identity: String,
    /// Rises with each restore and each acceptance. It is at least the Unix time in milliseconds,
    /// since an old snapshot does not know the generations that came after it.
    #[prost(uint64, tag = "2")]
    pub(crate) generation: u64,
    /// The generation in which an operator last told replicas of any identity to follow.
    #[prost(uint64, tag = "3")]
    pub(crate) accepted: u64,
    /// The oldest comes first.
    #[prost(message, repeated, tag = "4")]
    epochs: Vec<Epoch>,
    /// The latest term of a primary that the last restore knew of.
    #[prost(uint64, tag = "5")]
    pub(crate) restored_term: u64,
}

#[derive(Clone, PartialEq, Message)]
struct Epoch {
    #[prost(fixed64, tag = "1")]
    id: u64,
    /// The [`State::replicated_index`] at which the previous epoch ended.
    #[prost(uint64, tag = "2")]
    start: u64,
}

/// A point in a [`History`].
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Position {
    #[prost(string, tag = "1")]
    pub(crate) identity: String,
    #[prost(uint64, tag = "2")]
    pub(crate) generation: u64,
    #[prost(fixed64, tag = "3")]
    pub(crate) epoch: u64,
    #[prost(uint64, tag = "4")]
    pub(crate) index: u64,
}

/// The progress of one replicated list. The replica stores it, and sends it with each read.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Progress {
    /// Names the list among those of the replica.
    #[prost(string, tag = "1")]
    pub(crate) list: String,
    /// The datacenter that has the originals.
    #[prost(string, tag = "2")]
    pub(crate) source: String,
    /// The term in which the source is the primary; `None`: the list has keys, which do not depend
    /// on that role.
    #[prost(uint64, optional, tag = "3")]
    pub(crate) term: Option<u64>,
    /// `None`: the replica has met no history yet, and adopts the first one.
    #[prost(message, optional, tag = "4")]
    pub(crate) position: Option<Position>,
}

impl History {
    /// The ID of the current epoch; `None`: no replica has ever read.
    pub(crate) fn epoch(&self) -> Option<u64> {
        self.epochs.last().map(|epoch| epoch.id)
    }

    /// Whether the oldest epochs may have been dropped.
    pub(super) fn is_truncated(&self) -> bool {
        self.epochs.len() >= MAX_EPOCHS
    }

    /// Ends the current epoch at an index.
    pub(crate) fn begin_epoch(&mut self, id: u64, start: u64) {
        self.epochs.push(Epoch { id, start });
        self.epochs
            .drain(..self.epochs.len().saturating_sub(MAX_EPOCHS));
    }

    /// Records a restore, which the replicas of this identity follow.
    pub(crate) fn restore(&mut self, now_ms: u64) {
        self.generation = now_ms.max(self.generation.saturating_add(1));
    }

    /// Records an acceptance, which all replicas follow.
    pub(crate) fn accept(&mut self, now_ms: u64) {
        self.restore(now_ms);
        self.accepted = self.generation;
    }

    /// The position of data at this index.
    pub(crate) fn position(&self, index: u64) -> Position {
        Position {
            identity: self.identity.clone(),
            generation: self.generation,
            epoch: self.epoch().unwrap_or_default(),
            index,
        }
    }

    /// Whether a source that is at this index has passed through a position.
    pub(super) fn contains(&self, position: &Position, index: u64) -> bool {
        let at = self
            .epochs
            .iter()
            .rposition(|epoch| epoch.id == position.epoch);
        at.is_some_and(|at| {
            position.index <= self.epochs.get(at + 1).map_or(index, |next| next.start)
        })
    }
}

impl Progress {
    /// The list of tokens, policies and roles.
    pub(crate) const ACLS: &str = "ACLs";
    /// The list of config entries.
    pub(crate) const CONFIG_ENTRIES: &str = "config entries";
    /// The list of prepared queries.
    pub(crate) const QUERIES: &str = "prepared queries";
}

impl State {
    /// The index of the last change of a table that others can replicate. Unlike the index of the
    /// log, it does not advance when a server merely starts.
    pub(crate) fn replicated_index(&self) -> u64 {
        let i = &self.indexes;
        [
            i.acl_tokens,
            i.acl_policies,
            i.acl_roles,
            i.configs,
            i.queries,
            i.kv,
            i.tombstones,
        ]
        .into_iter()
        .fold(0, u64::max)
    }

    /// This datacenter's history. It takes the identity of the gateways at first, which snapshots of
    /// earlier releases have as well; the identity is empty if there is none.
    pub(crate) fn history(&self) -> History {
        self.fact(HISTORY).unwrap_or_else(|| History {
            identity: self
                .fact_entry(IDENTITY)
                .map(|entry| String::from_utf8_lossy(&entry.value).into_owned())
                .unwrap_or_default(),
            ..History::default()
        })
    }

    /// The Unix time in milliseconds at which a gateway first wrote to this data; 0: long ago.
    pub(crate) fn founded_ms(&self) -> Option<u64> {
        self.fact_entry(IDENTITY).map(|entry| entry.modify_time_ms)
    }

    /// The [`Self::founded_ms`] of a secondary, unless it was removed or readmitted since.
    pub(crate) fn founding_of(&self, datacenter: &str) -> Option<u64> {
        let name = format!("{FOUNDINGS}{datacenter}");
        let is_valid =
            Some(self.fact_entry(&name)?.modify_index) > self.membership_index(datacenter);
        self.fact(&name).filter(|_| is_valid)
    }

    pub(crate) fn write_founding(&self, datacenter: &str, founded_ms: u64) -> Command {
        self.write_fact(&format!("{FOUNDINGS}{datacenter}"), &founded_ms)
    }

    /// The index at which the gateways stored the last removal or readmission of a datacenter.
    pub(crate) fn membership_index(&self, datacenter: &str) -> Option<u64> {
        Some(
            self.fact_entry(&format!("sites/{datacenter}"))?
                .modify_index,
        )
    }

    /// The source from which a list was last replicated.
    pub(crate) fn source_of(&self, list: &str) -> Option<String> {
        Some(self.fact::<Progress>(&format!("{POSITIONS}{list}"))?.source)
    }

    /// Whether the leader has noted that this data replaces lost data.
    pub(crate) fn is_loss_noted(&self) -> bool {
        self.fact_entry(LOSS).is_some()
    }

    pub(crate) fn note_loss(&self) -> Command {
        self.write_fact(LOSS, &true)
    }

    /// The command that replaces the history, unless it changes first.
    pub(crate) fn write_history(&self, history: &History) -> Command {
        self.write_fact(HISTORY, history)
    }

    /// The progress of a list. A promotion voids the position: the operator chose the new source.
    pub(crate) fn progress(&self, list: &str, source: &str, term: Option<u64>) -> Progress {
        let stored = self.fact::<Progress>(&format!("{POSITIONS}{list}"));
        stored
            .filter(|it| it.source == source && it.term == term)
            .unwrap_or_else(|| Progress {
                list: list.to_owned(),
                source: source.to_owned(),
                term,
                position: None,
            })
    }

    /// The command that stores the progress of a list.
    pub(crate) fn write_progress(&self, progress: &Progress) -> Command {
        self.write_fact(&format!("{POSITIONS}{}", progress.list), progress)
    }

    /// Whether the promoted primary is known to have taken over once. It does so before anybody else
    /// records a promotion by force.
    pub(crate) fn is_promotion_complete(&self) -> bool {
        self.promoted().is_some_and(|record| record.forced) || self.has_followed_promotion()
    }

    /// Whether this datacenter has replicated from the promoted primary, which therefore has taken
    /// over once.
    pub(crate) fn has_followed_promotion(&self) -> bool {
        self.promoted().is_some_and(|record| {
            [Progress::ACLS, Progress::CONFIG_ENTRIES]
                .iter()
                .any(|list| {
                    self.progress(list, &record.datacenter, Some(record.term))
                        .position
                        .is_some()
                })
        })
    }
}
