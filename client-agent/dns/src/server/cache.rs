//! Caches encoded DNS responses. Each worker has its own cache, so that workers share no data that
//! they write to.
//!
//! An entry is valid until the view that it was made from changes. It has the response in several
//! random orders, which are served in turn. The orders begin with one instance after the other, from
//! a random start, because a few shuffles would not spread the load.

use std::collections::HashMap;
use std::time::Instant;

use hickory_proto::rr::RecordType;

use crate::lookup::resolve::Source;
use crate::message::packet;
use crate::message::packet::FastQuery;
use crate::message::reply::Reply;

/// Maximum size of a cache in bytes.
const MAX_BYTES: usize = 16 << 20;
/// Maximum number of cached queries.
const MAX_ENTRIES: usize = 8192;
/// Approximate maximum size of an entry in bytes.
const MAX_ENTRY_BYTES: usize = 16 << 10;
/// Maximum number of orders of a response.
const MAX_ORDERS: usize = 64;
/// Number of times that each order is served before new ones are drawn.
const USES_PER_ORDER: usize = 64;

struct Entry {
    source: Source,
    /// Whether the case of a query can be written into the response: it contains no other name.
    any_case: bool,
    orders: Vec<Box<[u8]>>,
    target_orders: usize,
    /// The instance with which the last new order began, modulo their number.
    first: usize,
    next: usize,
    used: usize,
}

impl Entry {
    /// Size of its orders.
    fn bytes(&self) -> usize {
        self.orders.iter().map(|order| order.len()).sum()
    }

    /// Whether new orders must be drawn.
    fn is_used_up(&self) -> bool {
        self.target_orders > 1 && self.used >= self.target_orders * USES_PER_ORDER
    }

    /// Writes the next order into `answer`; `false`: there is none.
    fn serve(&mut self, query: &FastQuery<'_>, answer: &mut Vec<u8>) -> bool {
        let Some(ready) = self.orders.get(self.next % self.orders.len().max(1)) else {
            return false;
        };
        answer.clear();
        answer.extend_from_slice(ready);
        packet::rewrite_for(answer, query);
        self.next = self.next.wrapping_add(1);
        self.used += 1;
        true
    }
}

/// An ordinary query whose response is not in the cache, but may be added to it.
pub(super) struct CacheMiss<'a> {
    pub(super) key: &'a [u8],
    pub(super) query: &'a FastQuery<'a>,
    /// The instance with which its response begins, modulo their number.
    pub(super) first: usize,
}

/// Encoded responses by query.
#[derive(Default)]
pub(super) struct AnswerCache {
    entries: HashMap<Box<[u8]>, Entry>,
    /// Size of all keys and orders.
    bytes: usize,
}

impl AnswerCache {
    /// Writes a cached response into `answer`.
    ///
    /// # Errors
    /// No valid response is cached. Returns the instance with which a new one should begin, modulo
    /// their number; `None`: any.
    pub(super) fn serve(
        &mut self,
        key: &[u8],
        query: &FastQuery<'_>,
        now: Instant,
        answer: &mut Vec<u8>,
    ) -> Result<(), Option<usize>> {
        let Some(entry) = self.entries.get_mut(key) else {
            return Err(None);
        };
        if !entry.source.is_current() || entry.source.is_silent(now) {
            if let Some(old) = self.entries.remove(key) {
                self.bytes = self.bytes.saturating_sub(key.len() + old.bytes());
            }
            return Err(None);
        }
        let complete = entry.orders.len() >= entry.target_orders
            && (entry.any_case || packet::is_lower(query.name));
        if complete && entry.is_used_up() {
            self.bytes = self.bytes.saturating_sub(entry.bytes());
            entry.used = 0;
            entry.orders.clear();
        } else if complete && entry.serve(query, answer) {
            entry.source.touch(now);
            return Ok(());
        }
        entry.first = entry.first.wrapping_add(1);
        Err(Some(entry.first))
    }

    /// Adds a response, or another order of it. `compressed`: whether its names are.
    pub(super) fn insert(
        &mut self,
        CacheMiss { key, query, first }: CacheMiss<'_>,
        reply: &Reply,
        source: Source,
        message: Vec<u8>,
        compressed: bool,
    ) {
        let addresses = [RecordType::A, RecordType::AAAA];
        let any_case = compressed
            && reply.glue.is_empty()
            && reply
                .answers
                .iter()
                .all(|r| addresses.contains(&r.record_type()));
        if !(any_case || packet::is_lower(query.name)) || message.len() > MAX_ENTRY_BYTES {
            return;
        }

        if self.bytes + message.len() > MAX_BYTES || self.entries.len() >= MAX_ENTRIES {
            self.clear();
        }
        let target_orders = source
            .orders
            .min(MAX_ENTRY_BYTES / message.len().max(1))
            .clamp(1, MAX_ORDERS);
        match self.entries.get_mut(key) {
            Some(entry) => {
                if entry.orders.len() < entry.target_orders
                    && entry.source.version == source.version
                    && entry.source.is_current()
                {
                    self.bytes += message.len();
                    entry.orders.push(message.into());
                }
            }
            None => {
                self.bytes += key.len() + message.len();
                let orders = vec![message.into()];
                self.entries.insert(
                    key.into(),
                    Entry {
                        source,
                        any_case,
                        orders,
                        target_orders,
                        first,
                        next: 0,
                        used: 0,
                    },
                );
            }
        }
    }

    /// Evicts everything.
    pub(super) fn clear(&mut self) {
        self.entries.clear();
        self.bytes = 0;
    }
}

#[cfg(test)]
#[allow(clippy::disallowed_methods, reason = "any instant does")]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use causeway_agent::views::ViewVersion;
    use hickory_proto::op::ResponseCode;

    use super::*;

    const QUERY: FastQuery<'_> = FastQuery {
        id: 7,
        recursion_desired: true,
        checking_disabled: false,
        name: b"\x03web\0",
        qtype: 1,
        edns: None,
    };

    /// After a pause of the process, a query may be read before the view is marked as silent.
    #[test]
    fn a_silent_view_is_not_served_from_the_cache() {
        let now = Instant::now();
        let key = &b"key"[..];
        let view_version = Arc::new(ViewVersion::new(now));
        view_version.record_event(now);
        let mut cache = AnswerCache::default();
        let mut answer = Vec::new();
        let source = Source {
            view_version,
            version: 0,
            orders: 1,
            guard: None,
            addressing: None,
            local: None,
        };
        cache.insert(
            CacheMiss {
                key,
                query: &QUERY,
                first: 0,
            },
            &Reply::empty(ResponseCode::NoError),
            source,
            vec![0; 100],
            true,
        );
        assert_eq!(cache.serve(key, &QUERY, now, &mut answer), Ok(()));
        assert_eq!(
            cache.serve(key, &QUERY, now + Duration::from_secs(60), &mut answer),
            Err(None)
        );
    }

    #[test]
    fn orders_that_are_drawn_again_count_once() {
        let now = Instant::now();
        let key = &b"key"[..];
        let view_version = Arc::new(ViewVersion::new(now));
        let mut cache = AnswerCache::default();
        let mut answer = Vec::new();
        let mut drawn = 0;
        for _ in 0..20 * USES_PER_ORDER {
            if cache.serve(key, &QUERY, now, &mut answer).is_err() {
                let source = Source {
                    view_version: view_version.clone(),
                    version: 0,
                    orders: 3,
                    guard: None,
                    addressing: None,
                    local: None,
                };
                cache.insert(
                    CacheMiss {
                        key,
                        query: &QUERY,
                        first: 0,
                    },
                    &Reply::empty(ResponseCode::NoError),
                    source,
                    vec![0; 100],
                    true,
                );
                drawn += 1;
            }
        }
        assert!(drawn > 3, "{drawn} orders");
        assert_eq!(cache.bytes, key.len() + cache.entries[key].bytes());
    }
}
