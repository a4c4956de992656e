//! Saves views of other datacenters on disk, so that an agent that restarts while a link is down
//! can still answer for them.
//!
//! Saved views are used only when a view is opened and its datacenter cannot be reached. One store
//! has those of the agent's own token and those of its clients, whose keys begin with a digest of
//! their token. It also has the responses to `?stale` reads for which there are no views, such as
//! lists of nodes.
//!
//! Changes are appended to the file, so that their cost does not depend on its size.

pub(super) mod file;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use causeway_proto::view::{SavedView, SavedViews, TopicKind, ViewEvent};
use prost::Message;
use prost::encoding::{decode_key, decode_varint};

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
    views: BTreeMap<Key, SavedView>,
    /// Their keys, by the time at which they were last current.
    by_age: BTreeSet<(u64, Key)>,
    bytes: usize,
    /// The copies whose content the file lacks, or which it still has after their removal.
    changed: BTreeSet<Key>,
    /// Those that can wait: new times of confirmation, and responses.
    confirmed: BTreeSet<Key>,
    postponed: BTreeSet<Key>,
    /// Whether the file must be replaced, because it is damaged or has data that must go.
    needs_rewrite: bool,
}

/// The kind of a copy, and its name.
type Key = (i32, String);

/// Whether a copy was read with the agent's own token.
fn is_agents((kind, name): &Key) -> bool {
    let datacenter = name.split('/').next().unwrap_or_default();
    *kind != i32::from(TopicKind::Unspecified) && !datacenter.contains('@')
}

/// The length of the whole fields at the start of a message. A crash may have torn the last one.
fn whole_fields(file: &[u8]) -> usize {
    let mut rest = file;
    loop {
        let mut field = rest;
        let length = decode_key(&mut field).and_then(|_| decode_varint(&mut field));
        match length
            .ok()
            .and_then(|length| field.get(usize::try_from(length).ok()?..))
        {
            Some(next) => rest = next,
            None => return file.len() - rest.len(),
        }
    }
}

impl ViewCopies {
    /// Decodes a file. Ignores the agent's own views if they were read with another token, which
    /// may have other rights.
    fn decode(bytes: &[u8], token_digest: &[u8]) -> Result<Self, prost::DecodeError> {
        let whole = whole_fields(bytes);
        let file = SavedViews::decode(bytes.get(..whole).unwrap_or_default())?;
        let mut saved = Self::default();
        for view in file.views {
            match view.event.is_empty() {
                true => saved.remove(&(view.kind, view.key)),
                false => saved.insert(view),
            }
        }
        for view in file.confirmed {
            saved.confirm((view.kind, view.key), view.heard_unix_ms);
        }
        if file.token_digest != token_digest {
            saved.discard_agents();
        }
        saved.needs_rewrite |= whole < bytes.len();
        saved.mark_written();
        Ok(saved)
    }

    fn mark_written(&mut self) {
        (self.changed, self.confirmed, self.postponed) = Default::default();
    }

    /// The whole file.
    fn encode(&mut self, token_digest: &[u8]) -> Vec<u8> {
        self.mark_written();
        self.needs_rewrite = false;
        let header = SavedViews {
            token_digest: token_digest.to_vec(),
            ..SavedViews::default()
        };
        let mut bytes = header.encode_to_vec();
        bytes.reserve(self.bytes + 64 * self.views.len());
        for view in self.views.values() {
            prost::encoding::message::encode(2, view, &mut bytes);
        }
        bytes
    }

    /// The bytes to append to the file. `is_complete`: also for the changes that can wait.
    fn encode_changes(&mut self, is_complete: bool) -> Vec<u8> {
        let mut changed = std::mem::take(&mut self.changed);
        let mut confirmed = BTreeSet::new();
        if is_complete {
            changed.append(&mut self.postponed);
            confirmed.append(&mut self.confirmed);
        }
        let bare = |(kind, key): &Key| SavedView {
            kind: *kind,
            key: key.clone(),
            ..SavedView::default()
        };
        let content = |key| self.views.get(key).cloned().unwrap_or_else(|| bare(key));
        let time = |key| {
            Some(SavedView {
                heard_unix_ms: self.views.get(key)?.heard_unix_ms,
                ..bare(key)
            })
        };
        let changes = SavedViews {
            token_digest: Vec::new(),
            views: changed.iter().map(content).collect(),
            confirmed: confirmed.difference(&changed).filter_map(time).collect(),
        };
        changes.encode_to_vec()
    }

    fn insert(&mut self, view: SavedView) {
        let key = (view.kind, view.key.clone());
        let old = self.views.get(&key);
        if old.is_some_and(|old| old.event == view.event && old.permissions == view.permissions) {
            return self.confirm(key, view.heard_unix_ms);
        }
        // A response may be large, and change all the time.
        let can_wait = old.is_some() && view.kind == i32::from(TopicKind::Unspecified);
        self.unlist(&key);
        match can_wait {
            true => self.postponed.insert(key.clone()),
            false => self.changed.insert(key.clone()),
        };
        self.bytes += view.event.len();
        self.by_age.insert((view.heard_unix_ms, key.clone()));
        self.views.insert(key, view);
        self.evict(0);
    }

    /// Records a later time at which the content of a copy was current.
    fn confirm(&mut self, key: Key, heard_unix_ms: u64) {
        let view = self.views.get_mut(&key);
        if let Some(view) = view.filter(|view| view.heard_unix_ms < heard_unix_ms) {
            self.by_age.remove(&(view.heard_unix_ms, key.clone()));
            view.heard_unix_ms = heard_unix_ms;
            self.by_age.insert((heard_unix_ms, key.clone()));
            self.confirmed.insert(key);
        }
    }

    /// Removes the views of the agent's own token.
    fn discard_agents(&mut self) {
        let keys = Vec::from_iter(self.views.keys().filter(|key| is_agents(key)).cloned());
        keys.iter().for_each(|key| self.remove(key));
        self.needs_rewrite = true;
    }

    /// Removes the views that were last current before this time, and the oldest beyond the limits.
    fn evict(&mut self, before_unix_ms: u64) {
        while let Some((heard_unix_ms, oldest)) = self.by_age.first()
            && (*heard_unix_ms < before_unix_ms
                || self.views.len() > MAX_VIEWS
                || self.bytes > MAX_BYTES)
        {
            self.remove(&oldest.clone());
        }
    }

    /// Returns whether there was such a copy.
    fn unlist(&mut self, key: &Key) -> bool {
        let Some(old) = self.views.remove(key) else {
            return false;
        };
        self.bytes -= old.event.len();
        self.by_age.remove(&(old.heard_unix_ms, key.clone()));
        true
    }

    fn remove(&mut self, key: &Key) {
        if self.unlist(key) {
            self.changed.insert(key.clone());
        }
    }

    /// Removes a view whose subject no longer exists.
    fn forget(&mut self, kind: TopicKind, key: &str) {
        self.remove(&(kind.into(), key.to_owned()));
    }

    /// Removes the views that a token may no longer read. `owner`: the prefix of their keys.
    fn discard_unreadable(&mut self, owner: &str, token: &TokenState) {
        // Without an answer of the servers nothing is known to be revoked.
        if matches!(token, TokenState::Pending | TokenState::Unconfirmed) {
            return;
        }
        let is_unreadable = |(key, view): &(&Key, &SavedView)| {
            let Some(name) = key.1.strip_prefix(owner) else {
                return false;
            };
            let datacenter = name.split('/').next().unwrap_or_default();
            let content = || ViewEvent::decode(view.event.as_slice()).ok()?.change;
            (!owner.is_empty() || is_agents(key))
                && !token.may_read_copy(datacenter, view.permissions, content)
        };
        let unreadable = self.views.iter().filter(is_unreadable);
        let unreadable = Vec::from_iter(unreadable.map(|(key, _)| key.clone()));
        // The tokens of clients may end all the time.
        self.needs_rewrite |= owner.is_empty() && !unreadable.is_empty();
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
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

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
    }

    #[test]
    fn a_file_with_appended_changes_has_the_content_of_the_store_even_if_its_end_is_torn() {
        for seed in 0..30 {
            let mut rng = StdRng::seed_from_u64(seed);
            let mut saved = ViewCopies::default();
            let mut file = saved.encode(b"token");
            for time in 0..60 {
                let name = rng.random_range(0..6).to_string();
                match rng.random_range(0..4) {
                    0 => saved.forget(TopicKind::ServiceHealth, &format!("dc2/{name}")),
                    _ => saved.insert(view(&name, time, rng.random_range(1..3))),
                }
                file.extend(saved.encode_changes(rng.random_bool(0.3)));
            }
            file.extend(saved.encode_changes(true));
            let read = ViewCopies::decode(&file, b"token").unwrap();
            assert!(
                read.views == saved.views && !read.needs_rewrite,
                "seed {seed}"
            );

            let before = saved.views.clone();
            saved.insert(view("new", 100, 1));
            let change = saved.encode_changes(false);
            assert!(change.len() < 32);
            file.extend(&change[..rng.random_range(1..change.len())]);
            let read = ViewCopies::decode(&file, b"token").unwrap();
            assert!(read.views == before && read.needs_rewrite, "seed {seed}");
        }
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
        saved.mark_written();
        saved.insert(view("5", 90_000, 1));
        assert!(saved.changed.is_empty(), "it is only newer");
        saved.insert(view("5", 90_000, 2));
        assert_eq!(saved.changed.len(), 1);
    }
}
