//! Reads the file of saved views at the agent's start, and writes it while the agent runs.
#![allow(
    clippy::disallowed_methods,
    reason = "the clock and the file of saved views"
)]

use std::fs::File;
use std::io::{self, Read as _, Write as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant, SystemTime};

use bytes::Bytes;
use causeway_proto::view::{SavedView, TopicKind, ViewEvent};
use causeway_util::clock::{millis, since_epoch};
use causeway_util::files::SaveRetries;
use causeway_util::{boot_clock, files};
use parking_lot::{Mutex, MutexGuard};
use prost::Message;

use super::{MAX_BYTES, ViewCopies, ViewCopy};
use crate::acl::TokenState;
use crate::views::table::Reader;

/// Interval between two saves, which write only if something changed.
pub(in crate::views) const SAVE_INTERVAL: Duration = Duration::from_secs(15);
/// Interval at which the times of unchanged content are saved, so that its recorded age stays low.
pub(in crate::views) const CONFIRM_INTERVAL: Duration = Duration::from_secs(600);
/// The file is replaced once it exceeds one and a half times its content by this much.
const MAX_SLACK_BYTES: usize = 1 << 20;
/// The file in which release 0.5.0 saved responses.
const OLD_RESPONSES: &str = "remote-responses";

/// The saved views of one token, and the file that all tokens share if there is one.
#[derive(Debug, Default)]
pub(in crate::views) struct SavedFile {
    state: Arc<Mutex<State>>,
    /// The prefix of a client's keys; empty for the agent's own token.
    owner: String,
    /// Changes with the token.
    token_version: AtomicU64,
}

#[derive(Debug, Default)]
struct State {
    saved: ViewCopies,
    path: Option<PathBuf>,
    token_digest: Vec<u8>,
    file_bytes: usize,
    retries: SaveRetries,
}

fn unix_ms() -> u64 {
    let now = since_epoch(SystemTime::now());
    millis(now)
}

fn unix_ms_before(age: Duration) -> u64 {
    unix_ms().saturating_sub(millis(age))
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

    /// The part of the same store for a client's token.
    pub(in crate::views) fn for_client(&self, token: Option<&str>) -> Self {
        let hex = digest(token)
            .into_iter()
            .take(16)
            .map(|byte| format!("{byte:02x}"));
        Self {
            state: self.state.clone(),
            owner: hex.chain(["@".to_owned()]).collect(),
            token_version: AtomicU64::default(),
        }
    }

    fn key(&self, key: &str) -> String {
        format!("{}{key}", self.owner)
    }

    /// Loads the file, and writes to it from now on.
    pub(in crate::views) fn open(&self, path: PathBuf, token: Option<&str>) {
        let load = |path: &Path, token_digest: &[u8]| {
            let decoded = read(path)
                .and_then(|bytes| Ok((ViewCopies::decode(&bytes, token_digest)?, bytes.len())));
            decoded.unwrap_or_else(|error| {
                tracing::warn!(file = %path.display(), %error, "cannot read the saved views; unreachable datacenters have no answers until they return");
                files::keep_damaged(path);
                let needs_rewrite = true;
                (ViewCopies { needs_rewrite, ..ViewCopies::default() }, 0)
            })
        };
        let token_digest = digest(token);
        let (mut saved, file_bytes) = load(&path, &token_digest);
        let (responses, _) = load(&path.with_file_name(OLD_RESPONSES), &digest(None));
        for (key, response) in responses.views {
            saved.insert_copy(key, response);
            saved.needs_rewrite = true;
        }
        *self.lock() = State {
            saved,
            path: Some(path),
            token_digest,
            file_bytes,
            ..State::default()
        };
    }

    /// Discards the saved views if the token changed, since another one may have other rights.
    pub(in crate::views) fn set_token(&self, token: Option<&str>) {
        let mut state = self.lock();
        let token_digest = digest(token);
        if state.token_digest != token_digest {
            state.saved.discard_agents();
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
        let key = &self.key(key);
        let (event, age) = state.saved.recall(kind, key, unix_ms(), max_age)?;
        Some((
            event,
            boot_clock::now().checked_sub(age)?,
            state.saved.permissions(kind, key),
        ))
    }

    /// Whether a view has a saved copy.
    pub(in crate::views) fn has(&self, kind: TopicKind, key: &str) -> bool {
        self.lock()
            .saved
            .get(kind, &self.key(key), unix_ms())
            .is_some()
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
        Some((saved.to_vec(), age, saved.permissions))
    }

    /// Discards the copies that are too old to be served.
    pub(in crate::views) fn expire(&self, max_age: Duration) {
        self.lock().saved.evict(unix_ms_before(max_age));
    }

    /// Discards the views that the token may no longer read, so that they are gone also after a
    /// start without servers.
    pub(in crate::views) fn discard_unreadable(&self, token: &TokenState) {
        self.lock().saved.discard_unreadable(&self.owner, token);
    }

    /// Forgets a view whose subject no longer exists.
    pub(in crate::views) fn forget(&self, kind: TopicKind, key: &str) {
        self.lock().saved.forget(kind, &self.key(key));
    }

    /// Saves the content of a view, unless the token changed since it was opened. `age`: time since
    /// it was known to be current. `content`: the encoded field of a snapshot.
    pub(in crate::views) fn insert(
        &self,
        kind: TopicKind,
        key: &str,
        index: u64,
        age: Duration,
        content: &Bytes,
        Reader {
            token_version,
            permissions,
        }: Reader,
    ) {
        let head = ViewEvent {
            filtered: false,
            index,
            reset: true,
            complete: true,
            change: None,
        };
        let copy = ViewCopy {
            heard_unix_ms: unix_ms_before(age),
            permissions,
            head: head.encode_to_vec().into(),
            content: content.clone(),
        };
        let mut state = self.lock();
        // Compared under the lock, under which the version changes.
        if token_version == self.token_version() {
            (state.saved).insert_copy((kind.into(), self.key(key).into()), copy);
        }
    }

    /// Records that the saved content of a view was still current this long ago.
    pub(in crate::views) fn confirm(&self, kind: TopicKind, key: &str, age: Duration) {
        let key = (kind.into(), self.key(key).into());
        self.lock().saved.confirm(key, unix_ms_before(age));
    }

    /// Brings the file up to date, unless it has just failed. Blocking. `is_complete`: also with
    /// the changes that can wait.
    pub(in crate::views) fn write(&self, now: Instant, is_complete: bool) {
        let mut state = self.lock();
        if !is_complete && !state.retries.is_due(now) {
            return;
        }
        let Some(path) = state.path.clone() else {
            return;
        };
        let State {
            saved,
            token_digest,
            file_bytes,
            ..
        } = &mut *state;
        let content = saved.bytes + 64 * saved.views.len();
        let replaces = saved.needs_rewrite || *file_bytes > content + content / 2 + MAX_SLACK_BYTES;
        let bytes = match replaces {
            true => saved.encode(token_digest),
            false => saved.encode_changes(is_complete),
        };
        if bytes.is_empty() {
            return;
        }
        *file_bytes = bytes.len() + if replaces { 0 } else { *file_bytes };
        drop(state);

        let written = if replaces {
            let replaced = files::replace(&path, &bytes, files::PRIVATE);
            replaced.map(|()| drop(std::fs::remove_file(path.with_file_name(OLD_RESPONSES))))
        } else {
            let file = File::options().append(true).open(&path);
            file.and_then(|mut file| file.write_all(&bytes).and_then(|()| file.sync_data()))
        };
        let mut state = self.lock();
        state.saved.needs_rewrite |= written.is_err();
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
            let content = &ServiceContent::encode_snapshot(&ServiceView::default().into()).unwrap();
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

    /// Release 0.5.0 wrote its responses in the format of views, for no token.
    #[test]
    fn the_responses_of_0_5_0_move_into_the_file_and_are_not_written_again() {
        let directory = tempfile::tempdir().unwrap();
        let (path, old) = (
            directory.path().join("views"),
            directory.path().join(OLD_RESPONSES),
        );
        let response = SavedView {
            key: "digest".into(),
            heard_unix_ms: unix_ms(),
            event: vec![1; 100_000],
            permissions: 7,
            ..SavedView::default()
        };
        let file = causeway_proto::view::SavedViews {
            token_digest: digest(None),
            views: vec![response.clone()],
            confirmed: Vec::new(),
        };
        std::fs::write(&old, file.encode_to_vec()).unwrap();

        let open = || {
            let saved = SavedFile::default();
            saved.open(path.clone(), Some("dns"));
            saved.write(Instant::now(), true);
            saved
        };
        let saved = open();
        let (before, first) = (File::open(&path).unwrap(), std::fs::read(&path).unwrap());
        saved.insert_response("small", 7, vec![2]);
        saved.write(Instant::now(), true);
        // A file that was replaced would not have grown under this handle.
        let added = before.metadata().unwrap().len() - first.len() as u64;
        assert!((1..100).contains(&added) && !old.exists(), "{added}");
        let (bytes, _, permissions) = open().response("digest").unwrap();
        assert_eq!((bytes, permissions), (response.event, 7));
    }

    #[test]
    fn a_failed_save_is_repeated_without_a_change() {
        let temporary = tempfile::tempdir().unwrap();
        let dir = temporary.path().join("data");
        let path = dir.join("views");
        let saved = SavedFile::default();
        saved.open(path.clone(), None);
        let content = &ServiceContent::encode_snapshot(&ServiceView::default().into()).unwrap();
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
