//! Client for keys and sessions, used by `lock` and `exec`.

use std::time::Duration;

use causeway_api::documents::kv::Entry;
pub use causeway_api::exec_job::join;
use causeway_util::base64;
use serde_json::{Value, json};

use super::{Api, ApiError, escape};

/// TTL of sessions, in the API's format; Consul's.
pub const TTL: &str = "15s";
/// Interval of renewals: half the TTL.
pub const RENEW_INTERVAL: Duration = Duration::from_millis(7_500);
/// Time after which a session that was not renewed counts as lost: its TTL.
const SESSION_LOST_TIMEOUT: Duration = Duration::from_secs(15);
/// Pause before a failed renewal is retried.
const RENEW_RETRY_DELAY: Duration = Duration::from_secs(1);

/// A key and its value.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Pair {
    /// Key.
    pub key: String,
    /// Value.
    pub value: Vec<u8>,
    /// Flags, which mark keys of locks and semaphores.
    pub flags: u64,
    /// Session that holds it; empty: none.
    pub session: String,
    /// ModifyIndex; 0: it does not exist.
    pub modified: u64,
}

/// Options of a blocking query.
#[derive(Debug, Clone, Copy, Default)]
pub struct BlockingOptions {
    /// Respond once the index exceeds this one; 0: at once.
    pub index: u64,
    /// Maximum wait.
    pub wait: Duration,
    /// Whether to request the mode `consistent`.
    pub consistent: bool,
}

impl BlockingOptions {
    fn query(&self) -> String {
        let mut query = String::new();
        if self.index > 0 {
            query.push_str(&format!("&index={}", self.index));
        }
        if !self.wait.is_zero() {
            query.push_str(&format!("&wait={}ms", self.wait.as_millis().max(1)));
        }
        if self.consistent {
            query.push_str("&consistent");
        }
        query
    }
}

/// Condition of a write.
#[derive(Debug, Clone, Copy)]
pub enum Condition<'a> {
    /// No other session holds the lock; this one acquires it.
    Acquire(&'a str),
    /// The session holds the lock, and releases it.
    Release(&'a str),
    /// ModifyIndex is this one; 0: the key does not exist.
    Unchanged(u64),
}

/// Reads a key, and the index for the next blocking query.
pub async fn get(
    api: &Api,
    key: &str,
    when: BlockingOptions,
) -> Result<(Option<Pair>, u64), ApiError> {
    let path = format!("/v1/kv/{}?{}", escape(key, true), when.query());
    let (mut pairs, index) = pairs(api, &path).await?;
    Ok((pairs.pop(), index))
}

/// Reads all keys with this prefix.
pub async fn list(
    api: &Api,
    prefix: &str,
    when: BlockingOptions,
) -> Result<(Vec<Pair>, u64), ApiError> {
    pairs(
        api,
        &format!("/v1/kv/{}?recurse{}", escape(prefix, true), when.query()),
    )
    .await
}

async fn pairs(api: &Api, path: &str) -> Result<(Vec<Pair>, u64), ApiError> {
    let answer = api.request_async("GET", path, "").await?;
    let index = answer.index;
    if answer.code == 404 {
        return Ok((Vec::new(), index));
    }

    let pair = |entry: Entry| -> Result<Pair, ApiError> {
        let value = base64::decode(&entry.value);
        Ok(Pair {
            key: entry.key,
            value: value.map_err(|e| ApiError::Unreadable(format!("the value of a key: {e}")))?,
            flags: entry.flags,
            session: entry.session,
            modified: entry.modify_index,
        })
    };
    let pairs = answer
        .document::<Vec<Entry>>()?
        .into_iter()
        .map(pair)
        .collect::<Result<_, _>>()?;
    Ok((pairs, index))
}

/// Lists the keys with this prefix, and the index for the next blocking query.
pub async fn keys(
    api: &Api,
    prefix: &str,
    when: BlockingOptions,
) -> Result<(Vec<String>, u64), ApiError> {
    let answer = api
        .request_async(
            "GET",
            &format!("/v1/kv/{}?keys{}", escape(prefix, true), when.query()),
            "",
        )
        .await?;
    let index = answer.index;
    if answer.code == 404 {
        return Ok((Vec::new(), index));
    }
    Ok((answer.document()?, index))
}

/// Writes a key if the condition holds; returns whether it did.
pub async fn put(
    api: &Api,
    key: &str,
    flags: u64,
    condition: Condition<'_>,
    value: Vec<u8>,
) -> Result<bool, ApiError> {
    let condition = match condition {
        Condition::Acquire(session) => format!("acquire={session}"),
        Condition::Release(session) => format!("release={session}"),
        Condition::Unchanged(index) => format!("cas={index}"),
    };
    let answer = api
        .request_async(
            "PUT",
            &format!("/v1/kv/{}?flags={flags}&{condition}", escape(key, true)),
            value,
        )
        .await?;
    Ok(answer.ok()?.starts_with(b"true"))
}

/// Deletes a key; with `unchanged` only if that is its ModifyIndex.
pub async fn delete(api: &Api, key: &str, unchanged: Option<u64>) -> Result<bool, ApiError> {
    let condition = unchanged
        .map(|index| format!("cas={index}"))
        .unwrap_or_default();
    let answer = api
        .request_async(
            "DELETE",
            &format!("/v1/kv/{}?{condition}", escape(key, true)),
            "",
        )
        .await?;
    Ok(answer.ok()?.starts_with(b"true"))
}

/// Deletes all keys with this prefix.
pub async fn delete_tree(api: &Api, prefix: &str) -> Result<(), ApiError> {
    api.request_async(
        "DELETE",
        &format!("/v1/kv/{}?recurse", escape(prefix, true)),
        "",
    )
    .await?
    .ok()
    .map(|_| ())
}

/// Creates a session, and returns its ID.
pub async fn create_session(api: &Api, session: &Value) -> Result<String, ApiError> {
    let made = api
        .request_async("PUT", "/v1/session/create", session.to_string())
        .await?
        .json()?;
    match made["ID"].as_str() {
        Some(id) if !id.is_empty() => Ok(id.to_owned()),
        _ => Err(ApiError::Unreadable(
            json!({"a session without an ID": made}).to_string(),
        )),
    }
}

/// Destroys a session, which releases its locks.
pub async fn destroy_session(api: &Api, id: &str) -> Result<(), ApiError> {
    api.request_async(
        "PUT",
        &format!("/v1/session/destroy/{}", escape(id, false)),
        "",
    )
    .await?
    .ok()
    .map(|_| ())
}

/// Renews a session until it is lost: because it no longer exists, or was not renewed within its
/// TTL.
pub async fn keep_session(api: &Api, id: &str) -> ApiError {
    let path = format!("/v1/session/renew/{}", escape(id, false));
    let mut renewed = tokio::time::Instant::now();
    let mut wait = RENEW_INTERVAL;
    loop {
        tokio::time::sleep(wait).await;
        let answer =
            tokio::time::timeout(SESSION_LOST_TIMEOUT, api.request_async("PUT", &path, "")).await;
        wait = RENEW_RETRY_DELAY;
        let error = match answer {
            Ok(Ok(answer)) if answer.code == 404 => {
                return ApiError::Settings("the session is gone".to_owned());
            }
            Ok(answer) => match answer.and_then(super::Answer::ok) {
                Ok(_) => {
                    (renewed, wait) = (tokio::time::Instant::now(), RENEW_INTERVAL);
                    continue;
                }
                Err(error) => error,
            },
            Err(_) => ApiError::Settings("the session cannot be renewed in time".to_owned()),
        };
        if renewed.elapsed() >= SESSION_LOST_TIMEOUT {
            return error;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_say_when() {
        assert_eq!(BlockingOptions::default().query(), "");
        let when = BlockingOptions {
            index: 7,
            wait: Duration::from_secs(2),
            consistent: true,
        };
        assert_eq!(when.query(), "&index=7&wait=2000ms&consistent");
    }
}
