//! Last responses to reads of other datacenters, served to `?stale` reads while those cannot be
//! reached.
//!
//! Programs that follow another datacenter use blocking queries with `?stale`. They accept old data
//! but count errors, and some exit after a few. Reads that must be current are refused at once.

mod saved;
pub(crate) mod store;

use std::time::{Duration, Instant};

use causeway_agent::acl::Permissions;
use lru::LruCache;

use super::coalesce::QueryKey;
use crate::message::reply::BufferedReply;

/// Limits on the stored responses, in bytes and in number. The least recently used one is evicted.
const MAX_BYTES: usize = 16 << 20;
const MAX_ANSWERS: usize = 4096;

struct Entry {
    answer: BufferedReply,
    /// Permissions that it was read with; `None`: access control is off.
    permissions: Option<Permissions>,
    at: Instant,
}

struct Answers {
    entries: LruCache<QueryKey, Entry>,
    bytes: usize,
}

impl Default for Answers {
    fn default() -> Self {
        let entries = LruCache::unbounded();
        Self { entries, bytes: 0 }
    }
}

impl Answers {
    fn remove(&mut self, read: &QueryKey) {
        if let Some(entry) = self.entries.pop(read) {
            self.bytes -= entry.answer.size();
        }
    }

    /// The stored response, whoever may read it.
    fn peek(&self, read: &QueryKey) -> Option<BufferedReply> {
        self.entries.peek(read).map(|entry| entry.answer.clone())
    }

    fn keep(
        &mut self,
        at: Instant,
        read: QueryKey,
        answer: BufferedReply,
        permissions: Option<Permissions>,
    ) {
        self.remove(&read);
        if answer.size() > MAX_BYTES / 4 {
            return;
        }
        self.bytes += answer.size();
        let entry = Entry {
            answer,
            permissions,
            at,
        };
        self.entries.put(read, entry);
        while (self.bytes > MAX_BYTES || self.entries.len() > MAX_ANSWERS)
            && let Some((_, oldest)) = self.entries.pop_lru()
        {
            self.bytes -= oldest.answer.size();
        }
    }

    /// The last response with its age, if it is no older than `max_age` and was read with the same
    /// rights.
    fn get(
        &mut self,
        now: Instant,
        read: &QueryKey,
        permissions: Option<&Permissions>,
        max_age: Duration,
    ) -> Option<(BufferedReply, Duration)> {
        let entry = self.entries.get(read)?;
        let is_permitted = match (&entry.permissions, permissions) {
            (Some(then), Some(now)) => then.are_same(now),
            (then, now) => then.is_none() && now.is_none(),
        };
        let age = now.saturating_duration_since(entry.at);
        (is_permitted && age <= max_age).then(|| (entry.answer.clone(), age))
    }
}

#[cfg(test)]
#[allow(clippy::disallowed_methods, reason = "any instant does")]
mod tests {
    use std::sync::Arc;

    use causeway_proto::access::ResolvedToken;
    use causeway_proto::acl::ResolveReply;

    use super::*;
    use crate::message::params::Params;
    use crate::message::reply::Reply;

    fn read(key: &str) -> QueryKey {
        QueryKey::test("/v1/kv/", key, Params::parse("dc=dc2&stale"))
    }

    fn answer(size: usize) -> BufferedReply {
        Reply::text("x".repeat(size)).whole().unwrap()
    }

    #[test]
    fn an_answer_is_for_the_same_rights_and_not_for_ever() {
        let mut answers = Answers::default();
        let t = Instant::now();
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
        answers.keep(t, read("a"), answer(1), Some(permissions("ann")));
        let later = t + Duration::from_secs(60);
        let mut get = |permissions: Option<&Permissions>, max_age| {
            answers
                .get(later, &read("a"), permissions, Duration::from_secs(max_age))
                .map(|(_, age)| age.as_secs())
        };
        assert_eq!(get(Some(&permissions("ann")), 60), Some(60));
        assert_eq!(get(Some(&permissions("ann")), 59), None);
        assert_eq!(
            (get(Some(&permissions("bob")), 60), get(None, 60)),
            (None, None)
        );
    }

    #[test]
    fn the_least_recently_used_is_evicted() {
        let mut answers = Answers::default();
        let mut now = Instant::now();
        let size = MAX_BYTES / 8;
        for n in 0..8 {
            now += Duration::from_secs(1);
            answers.keep(now, read(&n.to_string()), answer(size), None);
        }
        now += Duration::from_secs(1);
        assert!(answers.get(now, &read("0"), None, Duration::MAX).is_some());
        answers.keep(now, read("8"), answer(size), None);
        assert!(
            answers.get(now, &read("0"), None, Duration::MAX).is_some(),
            "it was used"
        );
        assert!(answers.get(now, &read("1"), None, Duration::MAX).is_none());
        assert_eq!(answers.bytes, 8 * size);
        answers.keep(now, read("9"), answer(MAX_BYTES), None);
        assert_eq!(
            answers.bytes,
            8 * size,
            "what would evict most of the others is not kept"
        );
        for n in 0..2 * MAX_ANSWERS {
            answers.keep(now, read(&n.to_string()), answer(1), None);
        }
        assert_eq!(answers.entries.len(), MAX_ANSWERS);
        assert!(
            answers
                .get(
                    now,
                    &read(&(MAX_ANSWERS - 1).to_string()),
                    None,
                    Duration::MAX
                )
                .is_none()
        );
        assert!(
            answers
                .get(now, &read(&MAX_ANSWERS.to_string()), None, Duration::MAX)
                .is_some()
        );
    }
}
