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
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf, Bytes};
use causeway_proto::view::{SavedView, SavedViews, TopicKind, ViewEvent};
use prost::Message;
use prost::encoding::{decode_key, decode_varint};

use crate::acl::TokenState;

/// Limits on the number and bytes of saved views. Beyond them, the datacenter that takes the most room
/// loses the copy that was current the longest ago. The copies of an unreachable datacenter are the oldest
/// and the most needed, and no others can displace them all.
const MAX_VIEWS: usize = 32_768;
const MAX_BYTES: usize = 64 << 20;
/// The number of the field [`SavedViews::views`].
const VIEWS_TAG: u32 = 2;
/// How far the clock may be set back before ages count as unknown, in milliseconds.
const CLOCK_STEP_MS: u64 = 60_000;

/// Copies of views, by kind and key.
#[derive(Debug, Default)]
struct ViewCopies {
    views: BTreeMap<Key, ViewCopy>,
    /// By datacenter. Responses count as one without a name.
    shares: BTreeMap<String, Share>,
    bytes: usize,
    /// The copies whose content the file lacks, or which it still has after their removal.
    changed: BTreeSet<Key>,
    /// Those that can wait: new times of confirmation, and responses.
    confirmed: BTreeSet<Key>,
    postponed: BTreeSet<Key>,
    /// Whether the file must be replaced, because it is damaged or has data that must go.
    needs_rewrite: bool,
}

/// A [`SavedView`] in memory.
#[derive(Debug, Clone, PartialEq)]
struct ViewCopy {
    heard_unix_ms: u64,
    permissions: u64,
    /// The encoded event is `head` and then `content`. The latter is shared with the open view, and
    /// with the copies of other tokens that have the same list.
    head: Bytes,
    content: Bytes,
}

impl ViewCopy {
    fn len(&self) -> usize {
        self.head.len() + self.content.len()
    }

    fn to_vec(&self) -> Vec<u8> {
        [&*self.head, &*self.content].concat()
    }

    fn event(&self) -> Option<ViewEvent> {
        ViewEvent::decode(Buf::chain(&*self.head, &*self.content)).ok()
    }

    fn has_event_of(&self, other: &Self) -> bool {
        self.len() == other.len() && self.to_vec() == other.to_vec()
    }

    fn encode(&self, key: &Key, file: &mut Vec<u8>) {
        let view = SavedView {
            heard_unix_ms: self.heard_unix_ms,
            event: self.to_vec(),
            permissions: self.permissions,
            ..without_content(key)
        };
        prost::encoding::message::encode(VIEWS_TAG, &view, file);
    }
}

fn without_content((kind, key): &Key) -> SavedView {
    SavedView {
        kind: *kind,
        key: key.to_string(),
        ..SavedView::default()
    }
}

/// The copies of one datacenter.
#[derive(Debug, Default)]
struct Share {
    /// Their keys, by the time at which they were last current.
    by_age: BTreeSet<(u64, Key)>,
    bytes: usize,
}

impl Share {
    /// The room that it takes under both limits.
    fn weight(&self) -> usize {
        self.bytes + self.by_age.len() * (MAX_BYTES / MAX_VIEWS)
    }
}

fn datacenter_of((_, name): &Key) -> &str {
    let before_name = name.split_once('/').map_or("", |(before, _)| before);
    before_name.rsplit('@').next().unwrap_or_default()
}

/// The kind of a copy, and its name.
type Key = (i32, Arc<str>);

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
                true => saved.remove(&(view.kind, view.key.into())),
                false => saved.insert(view),
            }
        }
        for view in file.confirmed {
            saved.confirm((view.kind, view.key.into()), view.heard_unix_ms);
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
        for (key, view) in &self.views {
            view.encode(key, &mut bytes);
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
        let mut bytes = Vec::new();
        for key in &changed {
            match self.views.get(key) {
                Some(view) => view.encode(key, &mut bytes),
                None => {
                    prost::encoding::message::encode(VIEWS_TAG, &without_content(key), &mut bytes)
                }
            }
        }
        let time = |key| {
            Some(SavedView {
                heard_unix_ms: self.views.get(key)?.heard_unix_ms,
                ..without_content(key)
            })
        };
        let times = SavedViews {
            confirmed: confirmed.difference(&changed).filter_map(time).collect(),
            ..SavedViews::default()
        };
        bytes.extend(times.encode_to_vec());
        bytes
    }

    fn insert(&mut self, view: SavedView) {
        let copy = ViewCopy {
            heard_unix_ms: view.heard_unix_ms,
            permissions: view.permissions,
            head: Bytes::new(),
            content: view.event.into(),
        };
        self.insert_copy((view.kind, view.key.into()), copy);
    }

    fn insert_copy(&mut self, key: Key, view: ViewCopy) {
        let old = self.views.get(&key);
        if old.is_some_and(|old| old.permissions == view.permissions && old.has_event_of(&view)) {
            return self.confirm(key, view.heard_unix_ms);
        }
        // A response may be large, and change all the time.
        let can_wait = old.is_some() && key.0 == i32::from(TopicKind::Unspecified);
        self.unlist(&key);
        match can_wait {
            true => self.postponed.insert(key.clone()),
            false => self.changed.insert(key.clone()),
        };
        self.bytes += view.len();
        let share = self
            .shares
            .entry(datacenter_of(&key).to_owned())
            .or_default();
        share.bytes += view.len();
        share.by_age.insert((view.heard_unix_ms, key.clone()));
        self.views.insert(key, view);
        self.evict(0);
    }

    /// Records a later time at which the content of a copy was current.
    fn confirm(&mut self, key: Key, heard_unix_ms: u64) {
        let view = self.views.get_mut(&key);
        if let Some(view) = view.filter(|view| view.heard_unix_ms < heard_unix_ms)
            && let Some(share) = self.shares.get_mut(datacenter_of(&key))
        {
            share.by_age.remove(&(view.heard_unix_ms, key.clone()));
            view.heard_unix_ms = heard_unix_ms;
            share.by_age.insert((heard_unix_ms, key.clone()));
            self.confirmed.insert(key);
        }
    }

    /// Removes the views of the agent's own token.
    fn discard_agents(&mut self) {
        let keys = Vec::from_iter(self.views.keys().filter(|key| is_agents(key)).cloned());
        keys.iter().for_each(|key| self.remove(key));
        self.needs_rewrite = true;
    }

    /// Removes the views that were last current before this time, and those beyond the limits.
    fn evict(&mut self, before_unix_ms: u64) {
        if before_unix_ms > 0 {
            let old = self.shares.values().flat_map(|share| {
                let is_old = |(heard_unix_ms, _): &&(u64, Key)| *heard_unix_ms < before_unix_ms;
                share.by_age.iter().take_while(is_old)
            });
            for (_, key) in Vec::from_iter(old.cloned()) {
                self.remove(&key);
            }
        }
        while (self.views.len() > MAX_VIEWS || self.bytes > MAX_BYTES)
            && let Some(largest) = self.shares.values().max_by_key(|share| share.weight())
            && let Some((_, oldest)) = largest.by_age.first()
        {
            self.remove(&oldest.clone());
        }
    }

    /// Returns whether there was such a copy.
    fn unlist(&mut self, key: &Key) -> bool {
        let Some(old) = self.views.remove(key) else {
            return false;
        };
        self.bytes -= old.len();
        if let Some(share) = self.shares.get_mut(datacenter_of(key)) {
            share.bytes -= old.len();
            share.by_age.remove(&(old.heard_unix_ms, key.clone()));
            if share.by_age.is_empty() {
                self.shares.remove(datacenter_of(key));
            }
        }
        true
    }

    fn remove(&mut self, key: &Key) {
        if self.unlist(key) {
            self.changed.insert(key.clone());
        }
    }

    /// Removes a view whose subject no longer exists.
    fn forget(&mut self, kind: TopicKind, key: &str) {
        self.remove(&(kind.into(), key.into()));
    }

    /// Removes the views that a token may no longer read. `owner`: the prefix of their keys.
    fn discard_unreadable(&mut self, owner: &str, token: &TokenState) {
        // Without an answer of the servers nothing is known to be revoked.
        if matches!(token, TokenState::Pending | TokenState::Unconfirmed) {
            return;
        }
        let is_unreadable = |(key, view): &(&Key, &ViewCopy)| {
            let content = || view.event()?.change;
            (!owner.is_empty() || is_agents(key))
                && !token.may_read_copy(datacenter_of(key), view.permissions, content)
        };
        let kinds = [
            TopicKind::ServiceHealth,
            TopicKind::Node,
            TopicKind::ServiceNames,
        ];
        let owned = kinds.map(i32::from).into_iter().flat_map(|kind| {
            let from_owner = self.views.range((kind, owner.into())..);
            from_owner.take_while(move |(key, _)| key.0 == kind && key.1.starts_with(owner))
        });
        let unreadable = owned.filter(is_unreadable);
        let unreadable = Vec::from_iter(unreadable.map(|(key, _)| key.clone()));
        // The tokens of clients may end all the time.
        self.needs_rewrite |= owner.is_empty() && !unreadable.is_empty();
        unreadable.iter().for_each(|key| self.remove(key));
    }

    /// The version of the permissions that allow the content of a view; 0: unknown.
    fn permissions(&self, kind: TopicKind, key: &str) -> u64 {
        self.views
            .get(&(kind.into(), key.into()))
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
        let event = view.event()?;
        (age <= max_age).then_some((event, age))
    }

    fn get(&self, kind: TopicKind, key: &str, now_unix_ms: u64) -> Option<(&ViewCopy, Duration)> {
        let view = self.views.get(&(kind.into(), key.into()))?;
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
    fn the_tokens_of_past_jobs_do_not_displace_the_copies_of_an_unreachable_datacenter() {
        let mut saved = ViewCopies::default();
        saved.insert(view("web", 1, 1));
        for job in 0..MAX_VIEWS {
            saved.insert(SavedView {
                key: format!("{job:x}@dc3/web"),
                ..view("", 1_000, 1)
            });
        }
        assert_eq!(saved.views.len(), MAX_VIEWS);
        assert!(
            saved
                .get(TopicKind::ServiceHealth, "dc2/web", 1_000)
                .is_some()
        );
        saved.evict(1_001);
        assert!(saved.shares.is_empty() && saved.bytes == 0);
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
