//! Saves views of other datacenters on disk, so that an agent that restarts while a link is down
//! can still answer for them.
//!
//! Saved views are used only when a view is opened and its datacenter cannot be reached. A
//! second file of the same form has the HTTP responses that other tokens have read.

pub(super) mod file;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use causeway_proto::view::{SavedView, SavedViews, TopicKind, ViewEvent};
use prost::Message;

use crate::acl::TokenState;

/// Limits on the number and bytes of saved views. The ones that were current the longest ago are
/// evicted.
const MAX_VIEWS: usize = 32_768;
const MAX_BYTES: usize = 64 << 20;
/// How far the clock may be set back before ages count as unknown, in milliseconds.
const CLOCK_STEP_MS: u64 = 60_000;

/// Copies of views, by kind and key.
#[derive(Debug, Default)]
struct ViewCopies {
    views: BTreeMap<(i32, String), SavedView>,
    /// Their keys, by the time at which they were last current.
    by_age: BTreeSet<(u64, (i32, String))>,
    bytes: usize,
    /// Whether the file is out of date.
    changed: bool,
}

impl ViewCopies {
    /// Decodes a file. Ignores its views if they were read with another token, which may have other
    /// rights.
    fn decode(file: &[u8], token_digest: &[u8]) -> Result<Self, prost::DecodeError> {
        let file = SavedViews::decode(file)?;
        let mut saved = Self::default();
        if file.token_digest == token_digest {
            for view in file.views {
                saved.insert(view);
            }
        }
        saved.changed = false;
        Ok(saved)
    }

    fn encode(&self, token_digest: &[u8]) -> Vec<u8> {
        let views = self.views.values().cloned().collect();
        SavedViews {
            token_digest: token_digest.to_vec(),
            views,
        }
        .encode_to_vec()
    }

    fn insert(&mut self, view: SavedView) {
        let key = (view.kind, view.key.clone());
        let same = self
            .views
            .get(&key)
            .is_some_and(|old| old.event == view.event && old.permissions == view.permissions);
        self.changed |= !same;
        self.remove(&key);
        self.bytes += view.event.len();
        self.by_age.insert((view.heard_unix_ms, key.clone()));
        self.views.insert(key, view);
        self.evict(0);
    }

    /// Removes the views that were last current before this time, and the oldest beyond the limits.
    fn evict(&mut self, before_unix_ms: u64) {
        while let Some((heard_unix_ms, oldest)) = self.by_age.first()
            && (*heard_unix_ms < before_unix_ms
                || self.views.len() > MAX_VIEWS
                || self.bytes > MAX_BYTES)
        {
            self.remove(&oldest.clone());
            self.changed = true;
        }
    }

    fn remove(&mut self, key: &(i32, String)) {
        if let Some(old) = self.views.remove(key) {
            self.bytes -= old.event.len();
            self.by_age.remove(&(old.heard_unix_ms, key.clone()));
        }
    }

    /// Removes a view whose subject no longer exists.
    fn forget(&mut self, kind: TopicKind, key: &str) {
        let key = (kind.into(), key.to_owned());
        self.changed |= self.views.contains_key(&key);
        self.remove(&key);
    }

    /// Removes the views that the token may no longer read.
    fn discard_unreadable(&mut self, token: &TokenState) {
        // Without an answer of the servers nothing is known to be revoked.
        if matches!(token, TokenState::Pending | TokenState::Unconfirmed) {
            return;
        }
        let is_readable = |view: &SavedView| {
            let datacenter = view.key.split('/').next().unwrap_or_default();
            token.may_read_copy(datacenter, view.permissions, || {
                ViewEvent::decode(view.event.as_slice()).ok()?.change
            })
        };
        let unreadable: Vec<_> = self
            .views
            .iter()
            .filter(|(_, view)| !is_readable(view))
            .map(|(key, _)| key.clone())
            .collect();
        self.changed |= !unreadable.is_empty();
        unreadable.iter().for_each(|key| self.remove(key));
    }

    /// The version of the permissions that allow the content of a view; 0: unknown.
    fn permissions(&self, kind: TopicKind, key: &str) -> u64 {
        self.views
            .get(&(kind.into(), key.to_owned()))
            .map_or(0, |view| view.permissions)
    }

    /// The content of a view and its age, if that is at most `max_age`.
    fn recall(
        &self,
        kind: TopicKind,
        key: &str,
        now_unix_ms: u64,
        max_age: Duration,
    ) -> Option<(ViewEvent, Duration)> {
        let (view, age) = self.get(kind, key, now_unix_ms)?;
        let event = ViewEvent::decode(view.event.as_slice()).ok()?;
        (age <= max_age).then_some((event, age))
    }

    /// A copy and its age.
    fn get(&self, kind: TopicKind, key: &str, now_unix_ms: u64) -> Option<(&SavedView, Duration)> {
        let view = self.views.get(&(kind.into(), key.to_owned()))?;
        // A time in the future means that the clock was set back or is not set yet: the age is
        // unknown.
        if view.heard_unix_ms > now_unix_ms.saturating_add(CLOCK_STEP_MS) {
            return None;
        }
        let age = Duration::from_millis(now_unix_ms.saturating_sub(view.heard_unix_ms));
        Some((view, age))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn view(name: &str, heard_unix_ms: u64, index: u64) -> SavedView {
        let event = ViewEvent {
            index,
            ..ViewEvent::default()
        }
        .encode_to_vec();
        SavedView {
            kind: TopicKind::ServiceHealth.into(),
            key: format!("dc2/{name}"),
            heard_unix_ms,
            event,
            permissions: 0,
        }
    }

    #[test]
    fn there_and_back_for_the_same_token() {
        let mut saved = ViewCopies::default();
        saved.insert(view("web", 1_000, 7));
        saved.insert(view("db", 1_000, 8));
        saved.forget(TopicKind::ServiceHealth, "dc2/db");
        let file = saved.encode(b"token");
        let read = ViewCopies::decode(&file, b"token").unwrap();
        let recall = |saved: &ViewCopies, name: &str, max_age| {
            let found = saved.recall(
                TopicKind::ServiceHealth,
                name,
                61_000,
                Duration::from_secs(max_age),
            );
            found.map(|(event, age)| (event.index, age.as_secs()))
        };
        assert_eq!(recall(&read, "dc2/web", 60), Some((7, 60)));
        assert_eq!(
            (recall(&read, "dc2/web", 59), recall(&read, "dc2/db", 60)),
            (None, None)
        );

        let mut early = ViewCopies::default();
        early.insert(view("web", 600_000, 7));
        assert_eq!(
            recall(&early, "dc2/web", 3600),
            None,
            "heard nine minutes from now: the clock is wrong, and the age unknown"
        );
        assert!(
            ViewCopies::decode(&file, b"another")
                .unwrap()
                .views
                .is_empty()
        );
        assert!(
            ViewCopies::decode(&file[..file.len() - 3], b"token").is_err(),
            "a torn file"
        );
    }

    #[test]
    fn only_other_content_is_a_change_and_the_oldest_is_evicted() {
        let mut saved = ViewCopies::default();
        for n in 0..=MAX_VIEWS as u64 {
            saved.insert(view(&n.to_string(), 1_000 + n, 1));
        }
        assert_eq!(saved.views.len(), MAX_VIEWS);
        assert!(
            saved
                .recall(TopicKind::ServiceHealth, "dc2/0", 0, Duration::MAX)
                .is_none()
        );
        saved.changed = false;
        saved.insert(view("5", 90_000, 1));
        assert!(!saved.changed, "it is only newer");
        saved.insert(view("5", 90_000, 2));
        assert!(saved.changed);
    }
}
