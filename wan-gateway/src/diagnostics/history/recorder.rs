//! Records the history of links, and saves it.
#![allow(
    clippy::disallowed_methods,
    reason = "reads the clock, and keeps the history on disk"
)]

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use causeway_proto::federation::v1::{DirectoryReply, GatewayStatus};
use causeway_util::clock::unix_ms;
use causeway_util::files;
use causeway_util::files::SaveRetries;
use prost::Message as _;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::History;

/// File in the data directory: an encoded `DirectoryReply` that contains only changes and members.
const FILE_NAME: &str = "wan-history.pb";
/// Shortest interval between saves. A new member is saved at once, because a crash would lose it.
const MIN_SAVE_INTERVAL: Duration = Duration::from_secs(5);
/// Interval between saves without a change. A restart dates the loss of the links by the last one.
const MAX_SAVE_INTERVAL: Duration = Duration::from_secs(30);

/// Records changes until `stop`.
pub(crate) async fn follow(
    mut statuses: watch::Receiver<Arc<Vec<GatewayStatus>>>,
    history: watch::Sender<History>,
    stop: CancellationToken,
) {
    loop {
        let shown = statuses.borrow_and_update().clone();
        // Empty before the first publication of the status.
        if !shown.is_empty() {
            history.send_if_modified(|history| history.record(unix_ms(SystemTime::now()), &shown));
        }
        tokio::select! {
            () = stop.cancelled() => return,
            changed = statuses.changed() => {
                if changed.is_err() {
                    return;
                }
            }
        }
    }
}

/// Loads the history of earlier runs. Blocks. A damaged file is set aside.
pub(crate) fn load(dir: &Path) -> History {
    let path = dir.join(FILE_NAME);
    let read = match std::fs::read(&path) {
        Ok(bytes) => DirectoryReply::decode(bytes.as_slice()).map_err(io::Error::other),
        Err(error) if error.kind() == io::ErrorKind::NotFound => return History::default(),
        Err(error) => Err(error),
    };
    match read {
        Ok(stored) => History {
            members: stored.lost_at_ms,
            ..History::resume(stored.changes, stored.changes_since_ms, stored.saved_ms)
        },
        Err(error) => {
            tracing::warn!(path = %path.display(), %error, "cannot read the history of links; a new one begins");
            files::keep_damaged(&path);
            History::default()
        }
    }
}

/// Saves the changes until `stop`, and again after a failure.
pub(crate) async fn save(
    mut history: watch::Receiver<History>,
    dir: PathBuf,
    stop: CancellationToken,
) {
    // What was loaded from the file need not be saved.
    let mut saved = 0;
    let mut retries = SaveRetries::default();
    let mut is_ending = false;
    while !is_ending {
        is_ending = tokio::select! {
            () = stop.cancelled() => true,
            changed = history.wait_for(|history| history.revision() != saved) => changed.is_err(),
            () = tokio::time::sleep(MAX_SAVE_INTERVAL) => false,
        };

        let (revision, (changes, changes_since_ms), lost_at_ms) = {
            let history = history.borrow();
            (
                history.revision(),
                history.changes(usize::MAX),
                history.members.clone(),
            )
        };
        // Until it has recorded something, the time of the last run is still needed.
        if revision == 0 {
            continue;
        }
        let path = dir.join(FILE_NAME);
        let member_count = lost_at_ms.len();

        let write = move || {
            let stored = DirectoryReply {
                changes,
                changes_since_ms,
                lost_at_ms,
                saved_ms: unix_ms(SystemTime::now()),
                ..DirectoryReply::default()
            };
            files::replace(&path, stored.encode_to_vec(), files::PRIVATE)
        };
        let written = tokio::task::spawn_blocking(write)
            .await
            .unwrap_or_else(|error| Err(io::Error::other(error)));
        match &written {
            Ok(()) => saved = revision,
            Err(error) if !retries.is_failing() => {
                tracing::warn!(dir = %dir.display(), %error, "cannot save the history of links; it is lost if this gateway ends now; retrying");
            }
            Err(_) => {}
        }

        let now = Instant::now();
        retries.record(now, written.is_ok());
        let next = retries.due_at().map_or(now + MIN_SAVE_INTERVAL, |next| {
            next.max(now + MIN_SAVE_INTERVAL)
        });
        tokio::select! {
            () = stop.cancelled() => {}
            () = tokio::time::sleep_until(next.into()) => {}
            Ok(_) = history.wait_for(|history| history.members.len() > member_count) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The paused clock advances only when no task has work left, which includes writing a file.
    #[tokio::test(start_paused = true)]
    async fn each_new_member_is_saved_without_a_delay() {
        let dir = tempfile::tempdir().unwrap();
        let (history, seen) = watch::channel(History::default());
        tokio::spawn(save(seen, dir.path().into(), CancellationToken::new()));

        for names in [&["dc2"][..], &["dc2", "dc3"]] {
            history.send_modify(|history| history.record_names(names));
            tokio::time::sleep(Duration::from_millis(1)).await;
            assert_eq!(Vec::from_iter(load(dir.path()).members.into_keys()), names);
        }
    }

    #[tokio::test]
    async fn the_history_survives_a_restart_and_a_damaged_file_is_ignored() {
        let parent = tempfile::tempdir().unwrap();
        let dir = parent.path().join("data");
        assert_eq!(load(&dir).changes(9), (vec![], 0));
        let (history, seen) = watch::channel(History::default());
        let stop = CancellationToken::new();
        let saving = tokio::spawn(save(seen, dir.clone(), stop.clone()));
        history.send_modify(|history| history.record_names(&["dc2"]));
        // The latest changes are saved on shutdown.
        stop.cancel();
        tokio::time::timeout(Duration::from_secs(60), saving)
            .await
            .unwrap()
            .unwrap();
        let (changes, since) = load(&dir).changes(9);
        assert_eq!(
            (changes.len(), changes[0].datacenter.as_str(), since),
            (1, "dc2", 1000)
        );
        std::fs::write(dir.join(FILE_NAME), b"\xff\xff\xff").unwrap();
        assert_eq!(load(&dir).changes(9), (vec![], 0));
    }
}
