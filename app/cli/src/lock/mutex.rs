//! Exclusive lock: the key `PREFIX/.lock`, held by a session.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::{LockError, LockOptions};
use crate::client::store::{BlockingOptions, Condition};
use crate::client::{Api, store};

/// Flags of a lock's key; Consul's.
pub const FLAGS: u64 = 3_304_740_253_564_472_344;
/// Pause between attempts during the lock delay.
const LOCK_DELAY_RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// Acquires the lock; `None`: timed out.
pub async fn acquire(
    api: &Api,
    key: &str,
    session: &str,
    options: &LockOptions,
) -> Result<Option<()>, LockError> {
    let began = Instant::now();
    let mut index = 0;

    for attempt in 0_u64.. {
        let Some(wait) = options.wait(attempt, began.elapsed()) else {
            return Ok(None);
        };
        let when = BlockingOptions {
            index,
            wait,
            consistent: false,
        };
        let (pair, now) = store::get(api, key, when)
            .await
            .map_err(|e| LockError::Api("read lock", e))?;
        if let Some(pair) = pair {
            if pair.flags != FLAGS {
                return Err(LockError::NoLock);
            }
            if !pair.session.is_empty() && pair.session != session {
                index = now;
                continue;
            }
        }

        let got = store::put(api, key, FLAGS, Condition::Acquire(session), Vec::new()).await;
        if got.map_err(|e| LockError::Api("acquire lock", e))? {
            return Ok(Some(()));
        }

        // Another session acquired it first, or the lock delay is in effect.
        let (pair, now) = store::get(api, key, BlockingOptions::default())
            .await
            .map_err(|e| LockError::Api("read lock", e))?;
        if pair.is_some_and(|p| !p.session.is_empty()) {
            index = now;
            continue;
        }
        index = 0;
        let left = options
            .timeout
            .map_or(LOCK_DELAY_RETRY_INTERVAL, |timeout| {
                timeout.saturating_sub(began.elapsed())
            });
        sleep(left.min(LOCK_DELAY_RETRY_INTERVAL)).await;
    }
    Ok(None)
}

/// Whether the session holds the lock, and the index for the next blocking query.
pub async fn check_held(
    api: &Api,
    key: &str,
    session: &str,
    when: BlockingOptions,
) -> Result<(bool, u64), LockError> {
    let (pair, index) = store::get(api, key, when)
        .await
        .map_err(|e| LockError::Api("read lock", e))?;
    Ok((pair.is_some_and(|p| p.session == session), index))
}

/// Releases the lock.
pub async fn release(api: &Api, key: &str, session: &str) -> Result<(), LockError> {
    let released = store::put(api, key, FLAGS, Condition::Release(session), Vec::new()).await;
    released
        .map(|_| ())
        .map_err(|e| LockError::Api("release lock", e))
}

/// Deletes the key if it is unused.
pub async fn clean(api: &Api, key: &str) -> Result<(), LockError> {
    let (pair, _) = store::get(api, key, BlockingOptions::default())
        .await
        .map_err(|e| LockError::Api("read lock", e))?;
    let Some(pair) = pair else { return Ok(()) };
    if pair.flags != FLAGS {
        return Err(LockError::NoLock);
    }
    if !pair.session.is_empty() {
        return Err(LockError::InUse);
    }
    match store::delete(api, key, Some(pair.modified))
        .await
        .map_err(|e| LockError::Api("remove lock", e))?
    {
        true => Ok(()),
        false => Err(LockError::InUse),
    }
}
