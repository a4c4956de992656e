//! Saves the data of other datacenters, for a restart during an outage.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use causeway_proto::view::TopicKind;
use tokio::time::timeout;

use super::{Inner, Topic, Views};
use crate::views::saved::file::{CONFIRM_INTERVAL, SAVE_INTERVAL};
use crate::views::table::Slot;
use crate::views::view::{NamesContent, NodeContent, ServiceContent};

impl Views {
    /// Saves views of other datacenters in this file, and serves its content while those are
    /// unreachable. Call it once, after [`Views::set_token`].
    pub async fn save_in(&self, path: PathBuf) {
        let inner = self.0.clone();
        let open = move || {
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
        self.0.saved.insert_response(key, permissions, response);
    }

    /// Deletes a saved response.
    pub fn forget_response(&self, key: &str) {
        self.0.saved.forget(TopicKind::Unspecified, key);
    }

    /// A saved response, with its age and the version of the token that may read it.
    pub fn saved_response(&self, key: &str) -> Option<(Vec<u8>, Duration, u64)> {
        self.0.saved.response(key)
    }
}

/// The value of [`Slot::saved`] after [`forget_copy`].
const FORGOTTEN: Option<(u64, u64)> = Some((u64::MAX, 0));

/// What is saved of a view whose content has not changed.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Saving {
    OnlyChanges,
    WithAge,
}

/// Saves the views of other datacenters periodically, when the permissions of the token change, and
/// once more at shutdown.
async fn save(inner: Arc<Inner>) {
    let mut token_state = inner.token_state.subscribe();
    let mut confirmed_at = Instant::now();
    loop {
        let goes_on = inner
            .stop
            .run_until_cancelled(timeout(SAVE_INTERVAL, token_state.changed()))
            .await
            .is_some();
        let mut saving = Saving::OnlyChanges;
        if !goes_on || confirmed_at.elapsed() >= CONFIRM_INTERVAL {
            (saving, confirmed_at) = (Saving::WithAge, Instant::now());
        }
        let inner = inner.clone();
        let write = move || {
            for views in inner.live_clients().iter().chain([&inner]) {
                save_copies::<ServiceContent>(views, saving);
                save_copies::<NodeContent>(views, saving);
                save_copies::<NamesContent>(views, saving);
                let version = views.permissions_version.version();
                if views.checked_version.swap(version, Ordering::Relaxed) != version {
                    let token = views.token_state.borrow().clone();
                    views.saved.discard_unreadable(&token);
                }
            }
            // The times of open views may be as old as the last confirmation.
            inner
                .saved
                .expire(inner.stale_limit().saturating_add(2 * CONFIRM_INTERVAL));
            inner.saved.write(Instant::now(), saving == Saving::WithAge);
        };
        let _ = tokio::task::spawn_blocking(write).await;
        if !goes_on {
            return;
        }
    }
}

fn save_copies<C: Topic>(inner: &Inner, saving: Saving) {
    let mut all = Vec::new();
    C::table(inner).for_each(|key, slot| {
        if is_remote(inner, key) && (saving == Saving::WithAge || !is_saved(slot)) {
            all.push((key.to_owned(), slot.clone()));
        }
    });
    for (key, slot) in all {
        save_copy::<C>(inner, &key, &slot, saving);
    }
}

fn is_remote(inner: &Inner, key: &str) -> bool {
    key.split_once('/')
        .is_some_and(|(dc, _)| dc != inner.datacenter)
}

fn is_saved<T>(slot: &Slot<T>) -> bool {
    *slot.saved.lock() == Some((slot.view_version.version(), slot.reader().permissions))
}

/// Copies a view to the saved ones if it belongs to another datacenter.
pub(super) fn save_copy<C: Topic>(inner: &Inner, key: &str, slot: &Slot<C::Value>, saving: Saving) {
    // Held throughout, so that older content cannot replace newer content, or follow its removal.
    let mut saved = slot.saved.lock();
    let reader = slot.reader();
    let Some(live) = slot
        .status()
        .filter(|_| is_remote(inner, key) && *saved != FORGOTTEN)
    else {
        return;
    };
    let age = live.age(Instant::now()).unwrap_or_default();
    let version = Some((live.version, reader.permissions));
    if std::mem::replace(&mut *saved, version) != version || !inner.saved.has(C::KIND, key) {
        let Some(live) = slot.read(|stored| C::encode_snapshot(stored).map(Arc::new)) else {
            return;
        };
        (inner.saved).insert(C::KIND, key, live.index, age, &live.value, reader);
    } else if saving == Saving::WithAge {
        inner.saved.confirm(C::KIND, key, age);
    }
}

/// Deletes the copy of a view that is about to end, because its content must not be served again.
pub(super) fn forget_copy<C: Topic>(inner: &Inner, key: &str, slot: &Slot<C::Value>) {
    let mut saved = slot.saved.lock();
    *saved = FORGOTTEN;
    inner.saved.forget(C::KIND, key);
}

/// Whether [`forget_copy`] was called for a view.
pub(super) fn is_forgotten<T>(slot: &Slot<T>) -> bool {
    *slot.saved.lock() == FORGOTTEN
}
