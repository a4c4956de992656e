//! Semaphore: each contender holds `PREFIX/SESSION` by its session, and `PREFIX/.lock` lists the
//! current holders.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::{LockError, LockOptions};
use crate::client::store::{BlockingOptions, Condition, Pair, join};
use crate::client::{Api, store};

/// Flags of a semaphore's keys; Consul's.
pub const FLAGS: u64 = 16_210_313_421_097_356_768;

/// Contents of `PREFIX/.lock`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Slots {
    limit: u64,
    #[serde(default)]
    holders: BTreeMap<String, bool>,
}

/// State of the semaphore, derived from its keys.
#[derive(Debug, PartialEq, Eq)]
struct SemaphoreState {
    slots: Slots,
    /// ModifyIndex of `PREFIX/.lock`; 0: it does not exist.
    modified: u64,
}

impl SemaphoreState {
    /// Ignores holders whose sessions no longer exist.
    fn of(pairs: &[Pair], prefix: &str, limit: u64) -> Result<Self, LockError> {
        let key = join(&[prefix, super::KEY]);
        let lock = pairs.iter().find(|p| p.key == key);
        if lock.is_some_and(|p| p.flags != FLAGS) {
            return Err(LockError::NoSemaphore);
        }
        let mut slots = match lock {
            Some(pair) if !pair.value.is_empty() => serde_json::from_slice(&pair.value)
                .map_err(|e| LockError::Garbled(e.to_string()))?,
            _ => Slots {
                limit,
                holders: BTreeMap::new(),
            },
        };
        let alive: BTreeSet<&str> = pairs
            .iter()
            .map(|p| p.session.as_str())
            .filter(|s| !s.is_empty())
            .collect();
        slots
            .holders
            .retain(|holder, _| alive.contains(holder.as_str()));
        Ok(Self {
            slots,
            modified: lock.map_or(0, |p| p.modified),
        })
    }

    fn full(&self) -> bool {
        self.slots.holders.len() as u64 >= self.slots.limit
    }

    async fn write(&self, api: &Api, prefix: &str) -> Result<bool, LockError> {
        let value =
            serde_json::to_vec(&self.slots).map_err(|e| LockError::Garbled(e.to_string()))?;
        let key = join(&[prefix, super::KEY]);
        let written = store::put(api, &key, FLAGS, Condition::Unchanged(self.modified), value);
        written.await.map_err(|e| LockError::Api("update lock", e))
    }
}

async fn read_state(
    api: &Api,
    prefix: &str,
    limit: u64,
    when: BlockingOptions,
) -> Result<(SemaphoreState, u64), LockError> {
    let (pairs, index) = store::list(api, prefix, when)
        .await
        .map_err(|e| LockError::Api("read prefix", e))?;
    Ok((SemaphoreState::of(&pairs, prefix, limit)?, index))
}

/// Acquires a slot; `None`: timed out.
pub async fn acquire(
    api: &Api,
    prefix: &str,
    limit: u64,
    session: &str,
    options: &LockOptions,
) -> Result<Option<()>, LockError> {
    let began = Instant::now();
    let entry = join(&[prefix, session]);
    match store::put(api, &entry, FLAGS, Condition::Acquire(session), Vec::new()).await {
        Ok(true) => {}
        Ok(false) => return Err(LockError::NoEntry),
        Err(e) => return Err(LockError::Api("make contender entry", e)),
    }

    let mut index = 0;
    for attempt in 0_u64.. {
        let Some(wait) = options.wait(attempt, began.elapsed()) else {
            return Ok(None);
        };
        let (mut state, now) = read_state(
            api,
            prefix,
            limit,
            BlockingOptions {
                index,
                wait,
                consistent: false,
            },
        )
        .await?;
        if state.slots.limit != limit {
            return Err(LockError::Limit {
                theirs: state.slots.limit,
                ours: limit,
            });
        }
        if state.full() {
            index = now;
            continue;
        }
        state.slots.holders.insert(session.to_owned(), true);
        if state.write(api, prefix).await? {
            return Ok(Some(()));
        }
        // Changed concurrently: retry at once.
        index = 0;
    }
    Ok(None)
}

/// Whether the session has a slot, and the index for the next blocking query.
pub async fn check_held(
    api: &Api,
    prefix: &str,
    limit: u64,
    session: &str,
    when: BlockingOptions,
) -> Result<(bool, u64), LockError> {
    let (state, index) = read_state(api, prefix, limit, when).await?;
    Ok((state.slots.holders.contains_key(session), index))
}

/// Releases the slot.
pub async fn release(api: &Api, prefix: &str, limit: u64, session: &str) -> Result<(), LockError> {
    loop {
        let (mut state, _) = read_state(api, prefix, limit, BlockingOptions::default()).await?;
        if state.slots.holders.remove(session).is_none() || state.write(api, prefix).await? {
            break;
        }
    }
    let gone = store::delete(api, &join(&[prefix, session]), None).await;
    gone.map(|_| ())
        .map_err(|e| LockError::Api("remove contender entry", e))
}

/// Deletes `PREFIX/.lock` if it has no holders.
pub async fn clean(api: &Api, prefix: &str, limit: u64) -> Result<(), LockError> {
    let (state, _) = read_state(api, prefix, limit, BlockingOptions::default()).await?;
    if state.modified == 0 {
        return Ok(());
    }
    if !state.slots.holders.is_empty() {
        return Err(LockError::InUse);
    }
    let gone = store::delete(api, &join(&[prefix, super::KEY]), Some(state.modified)).await;
    match gone.map_err(|e| LockError::Api("remove semaphore", e))? {
        true => Ok(()),
        false => Err(LockError::InUse),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pair(key: &str, value: &str, flags: u64, session: &str) -> Pair {
        Pair {
            key: key.into(),
            value: value.into(),
            flags,
            session: session.into(),
            modified: 5,
        }
    }

    /// As written by Consul 1.8.7.
    const WRITTEN: &str = r#"{"Limit":2,"Holders":{"a":true,"b":true}}"#;

    #[test]
    fn holders_whose_session_is_gone_do_not_count() {
        let mut pairs = vec![
            pair("s/.lock", WRITTEN, FLAGS, ""),
            pair("s/a", "", FLAGS, "a"),
            pair("s/b", "", FLAGS, "b"),
        ];
        let state = SemaphoreState::of(&pairs, "s", 2).unwrap();
        assert!(state.full() && state.modified == 5);
        assert_eq!(serde_json::to_string(&state.slots).unwrap(), WRITTEN);
        pairs.pop();
        let state = SemaphoreState::of(&pairs, "s", 2).unwrap();
        assert!(!state.full() && state.slots.holders.contains_key("a"));
    }

    #[test]
    fn what_is_there_already() {
        let empty = SemaphoreState::of(&[], "s", 3).unwrap();
        assert_eq!(
            (empty.modified, empty.slots.limit, empty.full()),
            (0, 3, false)
        );
        let lock = [pair("s/.lock", "", super::super::mutex::FLAGS, "")];
        assert!(matches!(
            SemaphoreState::of(&lock, "s", 3),
            Err(LockError::NoSemaphore)
        ));
        let garbled = [pair("s/.lock", "{", FLAGS, "")];
        assert!(matches!(
            SemaphoreState::of(&garbled, "s", 3),
            Err(LockError::Garbled(_))
        ));
        // Another key with the same prefix is not the lock.
        assert_eq!(
            SemaphoreState::of(&[pair("s/.lock2", "{", 0, "")], "s", 3)
                .unwrap()
                .modified,
            0
        );
    }
}
