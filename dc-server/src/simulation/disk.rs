//! The data directory of a simulated server.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::{Dc, NAMES};
use crate::store::{State, Store};

/// The founder's keys that the branch replicates.
pub(super) const PREFIX: &str = "shared/";

/// A server's data directory, and what the judge knows about it.
#[derive(Clone)]
pub(super) struct Disk {
    pub(super) dc: Dc,
    pub(super) state: Arc<State>,
    pub(super) last_index: u64,
    pub(super) raft_term: u64,
    /// The snapshot from which an empty server starts.
    pub(super) startup: Option<Vec<u8>>,
    pub(super) past: Past,
}

impl Disk {
    pub(super) fn empty(dc: Dc) -> Self {
        Self {
            dc,
            state: Store::of(NAMES[dc]).state(),
            last_index: 0,
            raft_term: 0,
            startup: None,
            past: Past::default(),
        }
    }

    /// An empty disk after `snapshot restore -data-dir` with the snapshot of this one.
    pub(super) fn rebuilt(&self) -> Self {
        Self {
            startup: Some(self.snapshot()),
            ..Self::empty(self.dc)
        }
    }

    pub(super) fn snapshot(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        Store::write_snapshot(&self.state, &mut bytes).unwrap();
        bytes
    }
}

/// A row of a replicated list. No name is used twice.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Item {
    Token(String),
    Entry(String),
    Query(String),
    Key(String),
}

impl Item {
    pub(super) fn token(accessor: &str) -> Self {
        Self::Token(accessor[..8].to_owned())
    }

    /// Keys come from the founder, and all other items from the primary.
    pub(super) fn is_key(&self) -> bool {
        matches!(self, Self::Key(_))
    }
}

/// The judge's notes on a disk, which are copied and lost with it.
#[derive(Clone, Default)]
pub(super) struct Past {
    pub(super) items: Arc<BTreeSet<Item>>,
    /// The numbers of the choices from which this data descends.
    pub(super) choices: BTreeSet<usize>,
}
