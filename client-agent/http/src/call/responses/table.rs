//! A table of kept responses: who may read one, how old it is, and which one makes room.

use std::sync::Arc;
use std::time::{Duration, Instant};

use causeway_agent::acl::Permissions;
use causeway_proto::catalog::ServicesReply;
use causeway_proto::meta::ResponseMeta;
use lru::LruCache;
use parking_lot::Mutex;
use prost::Message;
use tokio_util::task::AbortOnDropHandle;

use crate::call::coalesce::QueryKey;
use crate::message::reply::BufferedReply;

/// The limit of a table. The least recently used response makes room.
const MAX_BYTES: usize = 16 << 20;
/// What a response counts at least, for its key and its headers. This allows 4,096 of them.
const MIN_BYTES: usize = 4 << 10;
/// The same for one that holds a blocking query at a server. This allows 256 of them.
const MIN_REFRESHED_BYTES: usize = 64 << 10;

/// The services of a datacenter.
pub(crate) type ServiceList = Arc<(ServicesReply, ResponseMeta)>;

#[derive(Debug, Clone)]
pub(super) enum Content {
    Reply(BufferedReply),
    /// It is not rendered, because each request adds the names that resolvers list at that moment.
    Services(ServiceList),
    Names(Arc<[String]>),
}

pub(super) struct Entry {
    pub(super) content: Content,
    /// The permissions that it was read with, if its key does not name them and ACLs are on.
    pub(super) permissions: Option<Permissions>,
    /// The last time at which it was known to be current; `None`: a refresh keeps it so.
    pub(super) current_at: Option<Instant>,
    pub(super) requested_at: Instant,
    /// The task that refreshes it, which ends with the entry.
    pub(super) refresh: Option<AbortOnDropHandle<Option<()>>>,
}

impl Entry {
    /// A response that has just arrived, and that nothing refreshes.
    pub(super) fn new(content: Content, permissions: Option<Permissions>, now: Instant) -> Self {
        Self {
            content,
            permissions,
            current_at: Some(now),
            requested_at: now,
            refresh: None,
        }
    }

    fn size(&self) -> usize {
        let bytes = match &self.content {
            Content::Reply(reply) => reply.size(),
            Content::Services(list) => list.0.encoded_len(),
            Content::Names(names) => names.iter().map(String::len).sum(),
        };
        match self.refresh {
            Some(_) => bytes.max(MIN_REFRESHED_BYTES),
            None => bytes.max(MIN_BYTES),
        }
    }
}

/// The responses that an agent keeps. Both kinds matter most in an outage, in which nothing can be
/// fetched again, so neither may evict the other.
#[derive(Default)]
pub struct Responses {
    pub(super) last: Mutex<Table>,
    pub(super) cached: Mutex<Table>,
}

pub(super) struct Table {
    entries: LruCache<QueryKey, Entry>,
    bytes: usize,
}

impl Default for Table {
    fn default() -> Self {
        let entries = LruCache::unbounded();
        Self { entries, bytes: 0 }
    }
}

impl Table {
    pub(super) fn remove(&mut self, read: &QueryKey) -> Option<Entry> {
        let entry = self.entries.pop(read)?;
        self.bytes -= entry.size();
        Some(entry)
    }

    /// The entry, whoever may read it. This does not count as a use.
    pub(super) fn peek(&self, read: &QueryKey) -> Option<&Entry> {
        self.entries.peek(read)
    }

    /// Adds or replaces an entry. One that would evict a quarter of the table is dropped.
    pub(super) fn keep(&mut self, read: QueryKey, entry: Entry) {
        self.remove(&read);
        let size = entry.size();
        if size > MAX_BYTES / 4 {
            return;
        }
        self.bytes += size;
        self.entries.put(read, entry);
        while self.bytes > MAX_BYTES
            && let Some((_, oldest)) = self.entries.pop_lru()
        {
            self.bytes -= oldest.size();
        }
    }

    /// The response with its age, if it is no older than `max_age` and was read with the same rights.
    pub(super) fn get(
        &mut self,
        now: Instant,
        read: &QueryKey,
        permissions: Option<&Permissions>,
        max_age: Duration,
    ) -> Option<(Content, Duration)> {
        let entry = self.entries.get_mut(read)?;
        entry.requested_at = now;
        let is_permitted = match (&entry.permissions, permissions) {
            (Some(then), Some(now)) => then.are_same(now),
            (then, now) => then.is_none() && now.is_none(),
        };
        let age = now.saturating_duration_since(entry.current_at.unwrap_or(now));
        if !is_permitted || age > max_age {
            return None;
        }
        Some((entry.content.clone(), age))
    }
}

#[cfg(test)]
#[allow(clippy::disallowed_methods, reason = "any instant does")]
mod tests {
    use causeway_proto::access::ResolvedToken;
    use causeway_proto::acl::ResolveReply;

    use super::*;
    use crate::message::params::Params;
    use crate::message::reply::Reply;

    fn read(key: usize) -> QueryKey {
        QueryKey::test("/v1/kv/", &key.to_string(), Params::parse("dc=dc2&stale"))
    }

    fn entry(size: usize, permissions: Option<Permissions>, now: Instant) -> Entry {
        let reply = Reply::text("x".repeat(size)).whole().unwrap();
        Entry::new(Content::Reply(reply), permissions, now)
    }

    #[test]
    fn an_answer_is_for_the_same_rights_and_not_for_ever() {
        let mut table = Table::default();
        let began = Instant::now();
        let permissions = |accessor: &str| {
            let token = Arc::new(ResolvedToken::new(ResolveReply {
                accessor_id: accessor.to_owned(),
                ..ResolveReply::default()
            }));
            Permissions {
                here: Arc::clone(&token),
                elsewhere: token,
            }
        };
        table.keep(read(0), entry(1, Some(permissions("first")), began));
        let later = began + Duration::from_secs(60);
        let mut age = |permissions: Option<&Permissions>, max_age| {
            let found = table.get(later, &read(0), permissions, Duration::from_secs(max_age));
            found.map(|(_, age)| age.as_secs())
        };
        assert_eq!(age(Some(&permissions("first")), 60), Some(60));
        assert_eq!(age(Some(&permissions("first")), 59), None);
        assert_eq!(age(Some(&permissions("other")), 60), None);
        assert_eq!(age(None, 60), None);
    }

    #[test]
    fn the_least_recently_used_is_evicted() {
        let mut table = Table::default();
        let now = Instant::now();
        let size = MAX_BYTES / 8;
        for key in 0..8 {
            table.keep(read(key), entry(size, None, now));
        }
        assert!(table.get(now, &read(0), None, Duration::MAX).is_some());
        table.keep(read(8), entry(size, None, now));
        assert!(table.peek(&read(0)).is_some(), "it was used");
        assert!(table.peek(&read(1)).is_none());
        assert_eq!(table.bytes, 8 * size);

        table.keep(read(9), entry(MAX_BYTES, None, now));
        assert!(table.peek(&read(9)).is_none(), "it would evict the others");
        assert_eq!(table.bytes, 8 * size);

        for key in 0..8192 {
            table.keep(read(key), entry(1, None, now));
        }
        assert_eq!(table.entries.len(), 4096);
        assert!(table.peek(&read(4095)).is_none());
        assert!(table.peek(&read(4096)).is_some());
    }
}
