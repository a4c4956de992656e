//! Limits that keep the tunnel from using up the process: open files, and UDP sessions.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::hash::Hash;
use std::sync::Arc;

use causeway_util::quota::{QuotaGuard, Quotas};
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

/// Maximum number of UDP sessions that end at one node.
const MAX_SERVED_SESSIONS: usize = 5000;

/// The purpose of an open file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum FileUse {
    /// A TCP connection that another datacenter made.
    Incoming,
    /// A TCP connection that a program of this machine made.
    Outgoing,
    /// A listener of a selection.
    Listener,
    /// The same once a blocking query follows that selection, so that it was not made up.
    WatchedListener,
}

/// Counts an open file until it is dropped.
pub(crate) type FileGuard = QuotaGuard<FileUse>;

/// The open files that both ends of the tunnel may use together. Cheap to clone.
#[derive(Debug, Clone)]
pub struct FileBudget {
    used: Arc<Quotas<FileUse>>,
    files: usize,
}

impl FileBudget {
    /// A budget of this number of files.
    pub fn new(files: usize) -> Self {
        Self {
            used: Arc::default(),
            files,
        }
    }

    /// The number of UDP sessions of other datacenters, each of which has a socket.
    pub(crate) fn max_served_sessions(&self) -> usize {
        (self.files / 8).clamp(1, MAX_SERVED_SESSIONS)
    }

    /// Reserves a file. No purpose can take all of them.
    pub(crate) fn reserve(&self, purpose: FileUse) -> Result<FileGuard, OutOfFiles> {
        let total = self.files.saturating_sub(self.max_served_sessions());
        let share = match purpose {
            FileUse::Incoming | FileUse::Outgoing => total - total / 16,
            FileUse::Listener => total / 4,
            FileUse::WatchedListener => total / 4 * 3,
        };
        let reserved = self.used.try_reserve(purpose, 1, share, total);
        reserved.ok_or(match purpose {
            FileUse::Incoming | FileUse::Outgoing => OutOfFiles::Connections(total),
            FileUse::Listener | FileUse::WatchedListener => OutOfFiles::Listeners,
        })
    }
}

/// The tunnel has used its share of the open files.
#[derive(Debug, Clone, Copy, thiserror::Error)]
pub(crate) enum OutOfFiles {
    #[error(
        "the agent has reached its limit of {0} connections; raise its limit of open files \
         (LimitNOFILE)"
    )]
    Connections(usize),
    #[error(
        "the agent has no open files left to listen for selections; raise its limit of open files \
         (LimitNOFILE), or run `causeway reach enable`"
    )]
    Listeners,
}

struct Table<K> {
    next_number: u64,
    /// By the number of their start.
    all: BTreeMap<u64, (K, CancellationToken)>,
    by_key: HashMap<K, BTreeSet<u64>>,
}

impl<K: Eq + Hash> Table<K> {
    fn remove(&mut self, number: u64) -> Option<CancellationToken> {
        let (key, end) = self.all.remove(&number)?;
        let numbers = self.by_key.get_mut(&key)?;
        numbers.remove(&number);
        if numbers.is_empty() {
            self.by_key.remove(&key);
        }
        Some(end)
    }
}

/// Limits UDP sessions by ending the oldest.
///
/// Many programs open a socket for each datagram, and nothing tells when they close it. So a new
/// session is never refused, and a program that still uses an old one simply starts another.
pub(crate) struct Sessions<K>(Arc<Mutex<Table<K>>>);

/// Counts a session until it is dropped.
pub(crate) struct SessionGuard<K: Eq + Hash> {
    table: Arc<Mutex<Table<K>>>,
    number: u64,
}

impl<K> Default for Sessions<K> {
    fn default() -> Self {
        Self(Arc::new(Mutex::new(Table {
            next_number: 0,
            all: BTreeMap::new(),
            by_key: HashMap::new(),
        })))
    }
}

impl<K: Clone + Eq + Hash> Sessions<K> {
    /// Counts a new session. `end` is cancelled when it has to make room for a later one.
    pub(crate) fn admit(
        &self,
        key: K,
        max_per_key: usize,
        max_total: usize,
        end: CancellationToken,
    ) -> SessionGuard<K> {
        let mut table = self.0.lock();
        let oldest = match table.by_key.get(&key) {
            Some(numbers) if numbers.len() >= max_per_key => numbers.first().copied(),
            _ if table.all.len() >= max_total => table.all.keys().next().copied(),
            _ => None,
        };
        if let Some(end) = oldest.and_then(|number| table.remove(number)) {
            end.cancel();
        }

        let number = table.next_number;
        table.next_number += 1;
        table.by_key.entry(key.clone()).or_default().insert(number);
        table.all.insert(number, (key, end));
        SessionGuard {
            table: self.0.clone(),
            number,
        }
    }
}

impl<K: Eq + Hash> Drop for SessionGuard<K> {
    fn drop(&mut self) {
        self.table.lock().remove(self.number);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_datacenters_leave_files_to_local_programs_and_to_the_process() {
        let budget = FileBudget::new(384);
        let take_all =
            |purpose| std::iter::from_fn(|| budget.reserve(purpose).ok()).collect::<Vec<_>>();
        let incoming = take_all(FileUse::Incoming);
        let outgoing = take_all(FileUse::Outgoing);
        assert!(take_all(FileUse::Listener).is_empty());
        assert!(!outgoing.is_empty());
        assert_eq!(
            incoming.len() + outgoing.len() + budget.max_served_sessions(),
            384
        );
    }

    #[test]
    fn a_new_session_ends_the_oldest_of_its_key_or_of_all() {
        let sessions = Sessions::default();
        let ends: Vec<_> = (0..6).map(|_| CancellationToken::new()).collect();
        let admit = |key: &'static str, n: usize| sessions.admit(key, 2, 3, ends[n].clone());
        let ended = || {
            (0..6)
                .filter(|n| ends[*n].is_cancelled())
                .collect::<Vec<_>>()
        };

        let _first = [admit("log", 0), admit("dns", 1), admit("dns", 2)];
        let third = admit("dns", 3);
        assert_eq!(ended(), [1]);
        let _other = admit("ntp", 4);
        assert_eq!(ended(), [0, 1]);
        drop(third);
        let _last = admit("dns", 5);
        assert_eq!(ended(), [0, 1], "a session that has ended leaves room");
    }
}
