//! Wakes blocking queries and views when their data changes.
//!
//! All watchers of a topic share one channel, so that waking ten thousand of them takes one pass.
//! Watched prefixes are grouped by length: a changed key takes one lookup for each distinct length,
//! however many prefixes are watched.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;

use super::state::{ChangeSet, Name, State, fold};

/// A part of the state that can be watched.
#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Topic {
    /// A node, its services and its checks. Created by [`Topic::node`].
    Node(Arc<str>),
    /// The node table.
    Nodes,
    /// The health of one service name. Created by [`Topic::service`].
    Service(Arc<str>),
    /// Any instance of any service.
    Services,
    /// The set of service names.
    ServiceNames,
    /// Any check.
    Checks,
    /// The checks that have or had one status.
    Status(Arc<str>),
    /// One key.
    Key(Arc<str>),
    /// All keys with this prefix.
    Prefix(Arc<str>),
    /// Any session.
    Sessions,
    /// Any prepared query.
    Queries,
    /// Any config entry.
    Configs,
    /// Any network coordinate.
    Coordinates,
    /// Any token, policy or role.
    Acls,
    /// One token, by accessor ID.
    Token(Arc<str>),
    /// Any change of access control that [`Topic::Token`] does not report.
    Grants,
    /// The authority for agents, with its lock-outs.
    Authority,
    /// The journal.
    Journal,
    /// One session.
    Session(Arc<str>),
    /// The sessions of one node. Created by [`Topic::sessions_of`].
    SessionsOf(Arc<str>),
}

impl Topic {
    /// A node by name, case-insensitive.
    pub fn node(name: &str) -> Self {
        Self::Node(fold(name))
    }

    /// The topic of all changes that raise the index of this one's queries.
    pub fn of_index(&self) -> Self {
        match self {
            Self::Status(_) => Self::Checks,
            Self::Session(_) | Self::SessionsOf(_) => Self::Sessions,
            other => other.clone(),
        }
    }

    /// The sessions of a node, whose name is case-insensitive.
    pub fn sessions_of(node: &str) -> Self {
        Self::SessionsOf(fold(node))
    }

    /// A service by name, case-insensitive.
    pub fn service(name: &str) -> Self {
        Self::Service(fold(name))
    }
}

impl State {
    /// The topics that wake a query of one node. An ID may come to belong to another node, so a
    /// query that may name one watches the `tables`.
    pub fn node_topics(&self, name_or_id: &str, tables: &[Topic]) -> Vec<Topic> {
        let may_be_id = self.node_ids.contains_key(name_or_id)
            || name_or_id.split('-').map(str::len).eq([8, 4, 4, 4, 12]);
        if may_be_id && self.node(name_or_id).is_none() {
            return tables.to_vec();
        }
        vec![Topic::node(name_or_id)]
    }

    /// The index at which a saved state last replaced the data of all topics; 0: never.
    pub fn restored_at(&self) -> u64 {
        self.restored
    }
}

type Channels = BTreeMap<Topic, watch::Sender<()>>;

const SHARDS: usize = 16;

#[derive(Debug, Default)]
struct Prefixes {
    channels: BTreeMap<Box<[u8]>, watch::Sender<()>>,
    /// Number of watched prefixes for each length.
    lengths: BTreeMap<usize, usize>,
}

/// All watchers of a store.
#[derive(Debug, Default)]
pub(super) struct Watches {
    shards: [Mutex<Channels>; SHARDS],
    prefixes: Mutex<Prefixes>,
    topics: AtomicUsize,
}

impl Watches {
    pub(super) fn len(&self) -> usize {
        self.topics.load(Ordering::Relaxed)
    }

    fn shard(&self, topic: &Topic) -> MutexGuard<'_, Channels> {
        let mut hasher = DefaultHasher::new();
        topic.hash(&mut hasher);
        // A remainder by the array's own length is always a valid index.
        let place = usize::try_from(hasher.finish() % SHARDS as u64).unwrap_or(0);
        self.shards.get(place).unwrap_or(&self.shards[0]).lock()
    }

    fn subscribe(&self, topic: &Topic) -> watch::Receiver<()> {
        if let Topic::Prefix(prefix) = topic {
            let mut prefixes = self.prefixes.lock();
            if let Some(sender) = prefixes.channels.get(prefix.as_bytes()) {
                return sender.subscribe();
            }
            let (sender, receiver) = watch::channel(());
            prefixes.channels.insert(prefix.as_bytes().into(), sender);
            *prefixes.lengths.entry(prefix.len()).or_default() += 1;
            self.topics.fetch_add(1, Ordering::Relaxed);
            return receiver;
        }
        let mut shard = self.shard(topic);
        if let Some(sender) = shard.get(topic) {
            return sender.subscribe();
        }
        let (sender, receiver) = watch::channel(());
        shard.insert(topic.clone(), sender);
        self.topics.fetch_add(1, Ordering::Relaxed);
        receiver
    }

    /// Number of watchers of a topic.
    fn waiting(&self, topic: &Topic) -> usize {
        if let Topic::Prefix(prefix) = topic {
            return self
                .prefixes
                .lock()
                .channels
                .get(prefix.as_bytes())
                .map_or(0, watch::Sender::receiver_count);
        }
        self.shard(topic)
            .get(topic)
            .map_or(0, watch::Sender::receiver_count)
    }

    fn unsubscribe(&self, topic: &Topic, receiver: watch::Receiver<()>) {
        if let Topic::Prefix(prefix) = topic {
            let mut prefixes = self.prefixes.lock();
            drop(receiver);
            let idle = prefixes
                .channels
                .get(prefix.as_bytes())
                .is_some_and(|s| s.receiver_count() == 0);
            if idle {
                prefixes.channels.remove(prefix.as_bytes());
                self.topics.fetch_sub(1, Ordering::Relaxed);
                if let Some(count) = prefixes.lengths.get_mut(&prefix.len()) {
                    *count -= 1;
                    if *count == 0 {
                        prefixes.lengths.remove(&prefix.len());
                    }
                }
            }
            return;
        }
        let mut shard = self.shard(topic);
        drop(receiver);
        if shard.get(topic).is_some_and(|s| s.receiver_count() == 0) {
            shard.remove(topic);
            self.topics.fetch_sub(1, Ordering::Relaxed);
        }
    }

    fn wake_topic(&self, topic: &Topic) {
        if let Some(sender) = self.shard(topic).get(topic) {
            sender.send_replace(());
        }
    }

    /// Wakes the watchers of everything that changed. Called after the new state is published.
    pub(super) fn wake(&self, touched: &ChangeSet) {
        if touched.everything {
            return self.wake_all();
        }
        // Always takes the locks: they order this after the registration of any watcher that read
        // the previous state.
        let names = |set: &std::collections::BTreeSet<Name>, topic: fn(Name) -> Topic| {
            for name in set {
                self.wake_topic(&topic(Arc::clone(name)));
            }
        };
        names(&touched.nodes, Topic::Node);
        names(&touched.services, Topic::Service);
        names(&touched.keys, Topic::Key);
        names(&touched.sessions, Topic::Session);
        names(&touched.session_nodes, Topic::SessionsOf);
        names(&touched.statuses, Topic::Status);
        names(&touched.tokens, Topic::Token);

        let tables = [
            (touched.node_table, Topic::Nodes),
            (touched.service_table, Topic::Services),
            (touched.names, Topic::ServiceNames),
            (touched.checks, Topic::Checks),
            (touched.queries, Topic::Queries),
            (touched.configs, Topic::Configs),
            (touched.coordinates, Topic::Coordinates),
            (touched.acls || !touched.tokens.is_empty(), Topic::Acls),
            (touched.acls, Topic::Grants),
            (touched.authority, Topic::Authority),
            (touched.journal, Topic::Journal),
            (!touched.sessions.is_empty(), Topic::Sessions),
        ];
        for (_, topic) in tables.iter().filter(|(changed, _)| *changed) {
            self.wake_topic(topic);
        }

        if !touched.keys.is_empty() {
            let prefixes = self.prefixes.lock();
            for key in &touched.keys {
                for length in prefixes.lengths.keys() {
                    let Some(prefix) = key.as_bytes().get(..*length) else {
                        break;
                    };
                    if let Some(sender) = prefixes.channels.get(prefix) {
                        sender.send_replace(());
                    }
                }
            }
        }
    }

    /// Wakes all watchers, since the state was replaced.
    pub(super) fn wake_all(&self) {
        for shard in &self.shards {
            for sender in shard.lock().values() {
                sender.send_replace(());
            }
        }
        for sender in self.prefixes.lock().channels.values() {
            sender.send_replace(());
        }
    }
}

pub(super) fn register(watches: &Arc<Watches>, topics: &[Topic]) -> Watch {
    let entries = topics
        .iter()
        .map(|topic| (topic.clone(), watches.subscribe(topic)))
        .collect();
    Watch {
        watches: Arc::clone(watches),
        entries,
    }
}

/// A registration for changes, which ends when dropped.
#[derive(Debug)]
pub struct Watch {
    watches: Arc<Watches>,
    entries: Vec<(Topic, watch::Receiver<()>)>,
}

impl Watch {
    /// Number of watchers of the most watched of these topics, including this one.
    pub fn waiting(&self) -> usize {
        self.entries
            .iter()
            .map(|(topic, _)| self.watches.waiting(topic))
            .max()
            .unwrap_or_default()
    }

    /// Returns when one of the topics changed since the registration or the last return. May return
    /// without a change, but never misses one. Without topics it never returns.
    pub async fn changed(&mut self) {
        // A receiver fails only without its sender, which exists as long as there are receivers.
        if let [(_, only)] = self.entries.as_mut_slice() {
            let _ = only.changed().await;
            return;
        }
        if self.entries.is_empty() {
            return std::future::pending().await;
        }
        let waits = self
            .entries
            .iter_mut()
            .map(|(_, receiver)| Box::pin(receiver.changed()));
        let _ = futures::future::select_all(waits).await;
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        for (topic, receiver) in self.entries.drain(..) {
            self.watches.unsubscribe(&topic, receiver);
        }
    }
}
