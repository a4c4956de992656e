//! Saves the data of other datacenters, for a restart during an outage.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use causeway_proto::view::TopicKind;
use tokio::time::timeout;

use super::{Inner, Topic, Views};
use crate::views::saved::file::SAVE_INTERVAL;
use crate::views::table::{LiveValue, Reader};
use crate::views::view::{NamesContent, NodeContent, ServiceContent};

impl Views {
    /// Saves views of other datacenters in this file, and serves its content while those are
    /// unreachable. Call it once, after [`Views::set_token`].
    pub async fn save_in(&self, path: PathBuf) {
        let inner = self.0.clone();
        let open = move || {
            inner
                .saved_responses
                .open(path.with_file_name("remote-responses"), None);
            inner
                .saved
                .open(path, inner.token.load().as_deref().map(String::as_str))
        };
        // Fails only when the runtime shuts down.
        let _ = tokio::task::spawn_blocking(open).await;
        self.0.tasks.spawn(save(self.0.clone()));
    }

    /// Saves a response of another datacenter. `key` is a digest of the request and its token, and
    /// `permissions` the version of that token.
    pub fn save_response(&self, key: &str, permissions: u64, response: Vec<u8>) {
        self.0
            .saved_responses
            .insert_response(key, permissions, response);
    }

    /// Deletes a saved response.
    pub fn forget_response(&self, key: &str) {
        self.0.saved_responses.forget(TopicKind::Unspecified, key);
    }

    /// A saved response, with its age and the version of the token that may read it.
    pub fn saved_response(&self, key: &str) -> Option<(Vec<u8>, Duration, u64)> {
        self.0.saved_responses.response(key)
    }
}

/// Saves the views of other datacenters periodically, when the permissions of the token change, and
/// once more at shutdown.
async fn save(inner: Arc<Inner>) {
    let mut token_state = inner.token_state.subscribe();
    loop {
        let goes_on = inner
            .stop
            .run_until_cancelled(timeout(SAVE_INTERVAL, token_state.changed()))
            .await
            .is_some();
        let token = token_state.borrow_and_update().clone();
        let inner = inner.clone();
        let write = move || {
            save_copies::<ServiceContent>(&inner);
            save_copies::<NodeContent>(&inner);
            save_copies::<NamesContent>(&inner);
            inner.saved.discard_unreadable(&token);
            inner.saved.write(Instant::now(), !goes_on);
            inner.saved_responses.expire(inner.stale_limit());
            inner.saved_responses.write(Instant::now(), !goes_on);
        };
        let _ = tokio::task::spawn_blocking(write).await;
        if !goes_on {
            return;
        }
    }
}

fn save_copies<C: Topic>(inner: &Inner) {
    let mut all = Vec::new();
    C::table(inner).for_each(|key, slot| {
        let reader = slot.reader();
        all.extend(slot.live().map(|live| (key.to_owned(), live, reader)));
    });
    for (key, live, reader) in all {
        save_copy::<C>(inner, &key, &live, reader);
    }
}

/// Copies a view to the saved ones if it belongs to another datacenter. `reader`: that of its slot.
pub(super) fn save_copy<C: Topic>(
    inner: &Inner,
    key: &str,
    live: &LiveValue<C::Value>,
    reader: Reader,
) {
    if key
        .split_once('/')
        .is_some_and(|(dc, _)| dc != inner.datacenter)
    {
        let age = live.age(Instant::now()).unwrap_or_default();
        inner.saved.insert(
            C::KIND,
            key,
            live.index,
            age,
            C::to_snapshot(&live.value),
            reader,
        );
    }
}
