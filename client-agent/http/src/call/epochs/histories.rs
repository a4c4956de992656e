//! Keeps the [`History`] of each request whose response has differed from the usual one.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Instant;

use causeway_proto::meta::Meta;
use parking_lot::RwLock;

use super::{Asked, History, List, Seen, fingerprint};
use crate::call::Call;
use crate::call::view::now;
use crate::message::reply::{INDEX, Reply};

/// Beyond this number of requests, all are forgotten. Their indexes then fall once, as after a
/// restart.
const MAX_REQUESTS: usize = 65_536;

/// Histories by the hash of their request.
#[derive(Debug, Clone, Default)]
pub struct Histories(Arc<RwLock<HashMap<u64, History>>>);

/// All requests that differ only in `index` and `wait`. They share one history.
#[derive(Clone, Copy)]
pub(crate) struct Watcher<'a> {
    pub(crate) call: &'a Call<'a>,
    pub(crate) meta: &'a Meta,
}

impl Watcher<'_> {
    fn all(&self) -> &RwLock<HashMap<u64, History>> {
        &self.call.ctx.histories.0
    }

    fn key(&self) -> u64 {
        let Self { call, meta } = self;
        let params = call.params.without(&["index", "wait"]);
        fingerprint((&call.rest, params, &meta.token, call.asker().origin))
    }

    /// Computes the key only if any request has a history.
    fn history(&self) -> History {
        let all = Some(self.all().read()).filter(|all| !all.is_empty());
        all.and_then(|all| all.get(&self.key()).cloned())
            .unwrap_or_default()
    }

    /// See [`History::seen`].
    pub(crate) fn seen(&self, asked: &Asked) -> Seen {
        self.history().seen(asked)
    }

    /// Gives a response its index, and returns it when it may be sent. `end`: the end of the wait.
    pub(crate) async fn finish(
        &self,
        reply: Reply,
        (asked, seen): (&Asked, Seen),
        list: List,
        end: Instant,
    ) -> Reply {
        let last = self.history();
        let (next, mut index) = last.respond(asked, seen, list);
        if next != last {
            let mut all = self.all().write();
            if all.len() >= MAX_REQUESTS {
                all.clear();
            }
            // Another request may have changed it meanwhile.
            let history = all.entry(self.key()).or_default();
            (*history, index) = history.respond(asked, seen, list);
        }
        if !index.delay.is_zero() {
            tokio::time::sleep_until(end.min(now() + index.delay).into()).await;
        }
        reply.header(INDEX, &index.value.to_string())
    }
}
