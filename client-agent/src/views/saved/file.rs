//! Reads the file of saved views at the agent's start, and writes it while the agent runs.
#![allow(
    clippy::disallowed_methods,
    reason = "the clock and the file of saved views"
)]

use std::fs::File;
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant, SystemTime};

use causeway_proto::view::view_event::Change;
use causeway_proto::view::{SavedView, TopicKind, ViewEvent};
use causeway_util::files::SaveRetries;
use causeway_util::{boot_clock, files};
use parking_lot::{Mutex, MutexGuard};
use prost::Message;

use super::{MAX_BYTES, ViewCopies};
use crate::acl::TokenState;
use crate::views::table::Reader;

/// Interval between two saves, which write only if something changed.
pub(in crate::views) const SAVE_INTERVAL: Duration = Duration::from_secs(15);
/// Unchanged content is saved again after this time, so that its recorded age stays low.
const REWRITE_INTERVAL: Duration = Duration::from_secs(600);

/// The saved views, and their file if there is one.
#[derive(Debug, Default)]
pub(in crate::views) struct SavedFile {
    state: Mutex<State>,
    /// Changes with the agent's token.
    token_version: AtomicU64,
}

#[derive(Debug, Default)]
struct State {
    saved: ViewCopies,
    path: Option<PathBuf>,
    token_digest: Vec<u8>,
    written: Option<Instant>,
    retries: SaveRetries,
}

fn unix_ms() -> u64 {
    let now = SystemTime::now()
        .duration_since(SystemTime::UNIX_EPOCH)
        .unwrap_or_default();
    u64::try_from(now.as_millis()).unwrap_or(u64::MAX)
}

fn digest(token: Option<&str>) -> Vec<u8> {
    ring::digest::digest(&ring::digest::SHA256, token.unwrap_or_default().as_bytes())
        .as_ref()
        .to_vec()
}

fn read(path: &Path) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    match File::open(path) {
        Ok(file) => file
            .take(2 * MAX_BYTES as u64)
            .read_to_end(&mut bytes)
            .map(|_| bytes),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(bytes),
        Err(error) => Err(error),
    }
}

impl SavedFile {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Loads the file, and writes to it from now on.
    pub(in crate::views) fn open(&self, path: PathBuf, token: Option<&str>) {
        let token_digest = digest(token);
        let failed = |error: &dyn std::fmt::Display| {
            tracing::warn!(file = %path.display(), %error, "cannot read the saved views; unreachable datacenters have no answers until they return");
            ViewCopies::default()
        };
        let saved = match read(&path) {
            Ok(bytes) => {
                ViewCopies::decode(&bytes, &token_digest).unwrap_or_else(|error| failed(&error))
            }
            Err(error) => failed(&error),
        };
        *self.lock() = State {
            saved,
            path: Some(path),
            token_digest,
            ..State::default()
        };
    }

    /// Discards the saved views if the token changed, since another one may have other rights.
    pub(in crate::views) fn set_token(&self, token: Option<&str>) {
        let (mut state, token_digest) = (self.lock(), digest(token));
        if state.token_digest != token_digest {
            state.saved = ViewCopies {
                changed: true,
                ..ViewCopies::default()
            };
            state.token_digest = token_digest;
            self.token_version.fetch_add(1, Ordering::AcqRel);
        }
    }

    /// Version of the agent's token, for [`SavedFile::insert`].
    pub(in crate::views) fn token_version(&self) -> u64 {
        self.token_version.load(Ordering::Acquire)
    }

    /// The saved content of a view, when it was last known to be current, by [`boot_clock::now`],
    /// and the version of the permissions that allow it.
    pub(in crate::views) fn recall(
        &self,
        kind: TopicKind,
        key: &str,
        max_age: Duration,
    ) -> Option<(ViewEvent, Instant, u64)> {
        let state = self.lock();
        let (event, age) = state.saved.recall(kind, key, unix_ms(), max_age)?;
        Some((
            event,
            boot_clock::now().checked_sub(age)?,
            state.saved.permissions(kind, key),
        ))
    }

    /// Whether a view has a saved copy.
    pub(in crate::views) fn has(&self, kind: TopicKind, key: &str) -> bool {
        self.lock().saved.get(kind, key, unix_ms()).is_some()
    }

    /// Saves a response in place of a view.
    pub(in crate::views) fn insert_response(&self, key: &str, permissions: u64, response: Vec<u8>) {
        let mut state = self.lock();
        if state.path.is_some() && response.len() <= MAX_BYTES / 4 {
            state.saved.insert(SavedView {
                kind: TopicKind::Unspecified.into(),
                key: key.to_owned(),
                heard_unix_ms: unix_ms(),
                event: response,
                permissions,
            });
        }
    }

    /// Such a response, with its age and its permissions.
    pub(in crate::views) fn response(&self, key: &str) -> Option<(Vec<u8>, Duration, u64)> {
        let state = self.lock();
        let (saved, age) = state.saved.get(TopicKind::Unspecified, key, unix_ms())?;
        Some((saved.event.clone(), age, saved.permissions))
    }

    /// Discards the copies that are too old to be served.
    pub(in crate::views) fn expire(&self, max_age: Duration) {
        let max_age = u64::try_from(max_age.as_millis()).unwrap_or(u64::MAX);
        self.lock().saved.evict(unix_ms().saturating_sub(max_age));
    }

    /// Discards the views that the token may no longer read, so that they are gone also after a
    /// start without servers.
    pub(in crate::views) fn discard_unreadable(&self, token: &TokenState) {
        self.lock().saved.discard_unreadable(token);
    }

    /// Forgets a view whose subject no longer exists.
    pub(in crate::views) fn forget(&self, kind: TopicKind, key: &str) {
        self.lock().saved.forget(kind, key);
    }

    /// Saves the content of a view, unless the token changed since it was opened. `age`: time since
    /// it was known to be current.
    pub(in crate::views) fn insert(
        &self,
        kind: TopicKind,
        key: &str,
        index: u64,
        age: Duration,
        content: Change,
        Reader {
            token_version,
            permissions,
        }: Reader,
    ) {
        let event = ViewEvent {
            index,
            reset: true,
            complete: true,
            change: Some(content),
        }
        .encode_to_vec();
        let heard_unix_ms =
            unix_ms().saturating_sub(u64::try_from(age.as_millis()).unwrap_or(u64::MAX));
        let mut state = self.lock();
        // Compared under the lock, under which the version changes.
        if token_version == self.token_version() {
            state.saved.insert(SavedView {
                kind: kind.into(),
                key: key.to_owned(),
                heard_unix_ms,
                event,
                permissions,
            });
        }
    }

    /// Writes the file if it is due, and again after a failure. Blocking. `last`: at shutdown.
    pub(in crate::views) fn write(&self, now: Instant, last: bool) {
        let (path, bytes) = {
            let mut state = self.lock();
            let is_old = |at| now.saturating_duration_since(at) >= REWRITE_INTERVAL;
            let old = state.written.is_none_or(is_old) && !state.saved.views.is_empty();
            let due = (state.saved.changed || old) && state.retries.is_due(now);
            let Some(path) = state.path.clone().filter(|_| due || last) else {
                return;
            };
            state.saved.changed = false;
            state.written = Some(now);
            (path, state.saved.encode(&state.token_digest))
        };
        let written = files::replace(&path, &bytes, files::PRIVATE);
        let mut state = self.lock();
        state.saved.changed |= written.is_err();
        if let Err(error) = &written
            && !state.retries.is_failing()
        {
            tracing::warn!(file = %path.display(), %error, "cannot save the views of other datacenters; retrying");
        }
        state.retries.record(now, written.is_ok());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::views::view::{Content as _, ServiceContent, ServiceView};

    /// The copy of a view may be on its way when the token changes.
    #[test]
    fn views_read_with_the_old_token_are_not_saved_under_the_new_one() {
        let saved = SavedFile::default();
        let is_saved_after = |token_version| {
            let kind = TopicKind::ServiceHealth;
            let content = ServiceContent::to_snapshot(&ServiceView::default());
            saved.insert(
                kind,
                "dc2/web",
                7,
                Duration::ZERO,
                content,
                Reader {
                    token_version,
                    permissions: 0,
                },
            );
            saved
                .recall(kind, "dc2/web", Duration::from_secs(3600))
                .is_some()
        };
        saved.set_token(Some("old"));
        let old = saved.token_version();
        assert!(is_saved_after(old));
        saved.set_token(Some("new"));
        assert!(!is_saved_after(old));
        assert!(is_saved_after(saved.token_version()));
    }

    #[test]
    fn a_failed_save_is_repeated_without_a_change() {
        let temporary = tempfile::tempdir().unwrap();
        let dir = temporary.path().join("data");
        let path = dir.join("views");
        let saved = SavedFile::default();
        saved.open(path.clone(), None);
        let content = ServiceContent::to_snapshot(&ServiceView::default());
        saved.insert(
            TopicKind::ServiceHealth,
            "dc2/web",
            7,
            Duration::ZERO,
            content,
            Reader {
                token_version: saved.token_version(),
                permissions: 0,
            },
        );

        // A file where the directory should be.
        std::fs::write(&dir, "").unwrap();
        let start = Instant::now();
        saved.write(start, false);
        std::fs::remove_file(&dir).unwrap();
        saved.write(start, false);
        assert!(!path.exists(), "it pauses first");
        saved.write(start + Duration::from_secs(60), false);
        assert!(path.exists());
    }
}
