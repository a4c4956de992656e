//! The lasting list of the federation's members.
//!
//! The records of a datacenter expire after three days, but it stays a member until an operator
//! removes it. Each gateway saves the names with its [`History`]. The servers store them too, so
//! that a new gateway or a restored datacenter knows a member that is away. The list only grows,
//! and [removals](crate::federation::membership) are subtracted where it is read.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use tokio::sync::Notify;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use crate::diagnostics::history::{History, MAX_MEMBERS};
use crate::federation::shared_state::{ROOT, SharedState, StoreError};

/// The shortest time between two exchanges with the servers. A new member is stored at once,
/// because a crash would lose it.
const MIN_INTERVAL: Duration = Duration::from_secs(2);
/// The longest one. A restore may have changed the stored list.
const MAX_INTERVAL: Duration = Duration::from_secs(60);

/// Follows the name in the stored list if all gateways of that member have left.
const LEFT: &str = " left";

/// The other members, each with whether its gateways have left.
pub(super) type Roster = BTreeMap<String, bool>;

/// The list at the servers.
#[derive(Debug, Clone)]
pub(super) struct StoredRoster {
    state: SharedState,
    outdated: Arc<Notify>,
}

impl StoredRoster {
    pub(super) fn new(state: SharedState) -> Self {
        Self {
            state,
            outdated: Arc::default(),
        }
    }

    /// A stored member that this gateway does not know yet, as after a restore. It then catches up.
    pub(super) async fn unknown(
        &self,
        is_known: impl Fn(&str) -> bool,
    ) -> Result<Option<String>, StoreError> {
        let stored = self
            .state
            .get(&format!("{ROOT}members"))
            .await?
            .map(|entry| entry.value)
            .unwrap_or_default();
        let stored = String::from_utf8_lossy(&stored);
        let mut names = stored
            .lines()
            .take(MAX_MEMBERS)
            .map(|line| line.trim_end_matches(LEFT));
        Ok(names
            .find(|name| !is_known(name))
            .inspect(|_| self.outdated.notify_one())
            .map(str::to_owned))
    }
}

/// Passes the names of all other members to `notify`, until that returns `false`.
pub(super) async fn keep(
    mut history: watch::Receiver<History>,
    stored: StoredRoster,
    notify: impl Fn(Roster) -> BoxFuture<'static, bool>,
) {
    let mut roster = Roster::new();
    loop {
        roster = updated(roster, &history.borrow());
        let known = roster.clone();
        if !notify(known.clone()).await {
            return;
        }
        let is_stored = exchange(&stored.state, &mut roster, &history)
            .await
            .unwrap_or_else(|error| {
                tracing::debug!(%error, "cannot ask the servers for the members of the federation");
                false
            });
        if roster != known && !notify(roster.clone()).await {
            return;
        }
        let has_new_member = |history: &History| {
            history
                .members()
                .any(|(name, _)| !roster.contains_key(name))
        };
        tokio::select! {
            () = sleep(MIN_INTERVAL) => {}
            Ok(_) = history.wait_for(has_new_member) => continue,
        }
        if is_stored {
            let has_news = |history: &History| {
                history.members().any(|(name, seen)| {
                    roster
                        .get(name)
                        .is_none_or(|has_left| seen == Some(!has_left))
                })
            };
            tokio::select! {
                _ = timeout(MAX_INTERVAL, history.wait_for(has_news)) => {}
                () = stored.outdated.notified() => {}
            }
        }
    }
}

fn updated(mut roster: Roster, history: &History) -> Roster {
    for (name, seen) in history.members() {
        let has_left = roster.entry(name.clone()).or_default();
        *has_left = seen.unwrap_or(*has_left);
    }
    roster
}

/// Makes both lists their union; `false`: another gateway wrote first.
async fn exchange(
    shared_state: &SharedState,
    roster: &mut Roster,
    history: &watch::Receiver<History>,
) -> Result<bool, StoreError> {
    let key = format!("{ROOT}members");
    let (stored, index) = shared_state
        .get(&key)
        .await?
        .map(|entry| (entry.value, entry.index))
        .unwrap_or_default();
    let stored = String::from_utf8_lossy(&stored);
    roster.extend(
        stored
            .lines()
            .take(MAX_MEMBERS)
            .map(|line| (line.trim_end_matches(LEFT).to_owned(), line.ends_with(LEFT))),
    );
    *roster = updated(std::mem::take(roster), &history.borrow());

    let lines = roster
        .iter()
        .take(MAX_MEMBERS)
        .map(|(name, has_left)| format!("{name}{}", if *has_left { LEFT } else { "" }));
    let text = Vec::from_iter(lines).join("\n");
    Ok(text == stored || shared_state.put(&key, text.into_bytes(), index).await?)
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    /// The paused clock advances only when no task has work left.
    #[tokio::test(start_paused = true)]
    async fn each_new_member_is_stored_without_a_delay() {
        let state = SharedState::memory();
        let (history, seen) = watch::channel(History::default());
        let stored = StoredRoster::new(state.clone());
        tokio::spawn(keep(seen, stored, |_| async { true }.boxed()));

        for names in [&["dc2"][..], &["dc2", "dc3"]] {
            history.send_modify(|history| history.record_names(names));
            sleep(Duration::from_millis(1)).await;
            let entry = state.get(&format!("{ROOT}members")).await.unwrap();
            assert_eq!(entry.unwrap().value, names.join("\n").as_bytes());
        }
    }
}
