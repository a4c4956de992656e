//! Serves the last response of another datacenter to `?stale` reads while it cannot be reached.
//!
//! Programs that follow another datacenter use blocking queries with `?stale`. They accept old data
//! but count errors, and some exit after a few. Reads that must be current are refused at once.
#![allow(clippy::disallowed_methods, reason = "the clock of last answers")]

use std::time::{Duration, Instant};

use causeway_agent::acl::{AclError, Permissions};
use causeway_proto::rejection::Reason;

use super::saved;
use super::table::{Content, Entry, Responses};
use crate::call::coalesce::QueryKey;
use crate::call::{Call, view};
use crate::message::failure::Failure;
use crate::message::reply::{BufferedReply, Reply};

/// The endpoints whose last known instances are in views. Only release 0.5.0 saved their responses.
const WITH_VIEWS: [&str; 2] = ["/v1/health/service/", "/v1/catalog/service/"];

impl Responses {
    /// Returns the response unchanged, or the last one if the datacenter is unreachable and the
    /// client accepts a stale one.
    pub(crate) async fn or_last(
        &self,
        call: &Call<'_>,
        endpoint: &'static str,
        answer: Result<Reply, Failure>,
    ) -> Result<Reply, Failure> {
        let Some((read, oldest)) = QueryKey::of_remote(call, endpoint) else {
            return answer;
        };

        // A filtered read that must be current opens no view.
        let has_view = || {
            WITH_VIEWS.contains(&endpoint) && !(oldest.is_zero() && call.filter_text().is_some())
        };

        // A token that this datacenter cannot resolve neither stores nor gets a response.
        match answer {
            Ok(reply) if has_view() => {
                self.last.lock().remove(&read);
                saved::forget(call, &read);
                Ok(reply)
            }
            Ok(reply) => {
                let Some(whole) = reply.whole().filter(|_| reply.is_current()) else {
                    return Ok(reply);
                };
                let permissions = self.permissions_of(call, &read, &whole, reply.token_version);
                if let Ok(permissions) = permissions.await {
                    // A response that is saved is kept current, so that an answer never goes back.
                    if !oldest.is_zero() || saved::get(call, &read).is_some() {
                        saved::keep(call, &read, &reply, saved::version(permissions.as_ref()));
                    }
                    self.last.lock().keep(
                        read,
                        Entry::new(Content::Reply(whole), permissions, Instant::now()),
                    );
                }
                Ok(reply)
            }
            Err(failure)
                if !oldest.is_zero() && failure.reason == Some(Reason::Unreachable.as_str()) =>
            {
                let is_in_memory = self.last.lock().peek(&read).is_some();
                let saved = if is_in_memory {
                    None
                } else {
                    saved::get(call, &read)
                };
                if !is_in_memory && saved.is_none() {
                    return Err(failure);
                }
                let Ok(permissions) = current_permissions(call, &read, Duration::ZERO).await else {
                    return Err(failure);
                };
                let resolver = call.ctx.resolver.as_ref();
                let limit =
                    resolver.map_or(Duration::MAX, |resolver| resolver.views().stale_limit());
                let last = self.last.lock().get(
                    Instant::now(),
                    &read,
                    permissions.as_ref(),
                    oldest.min(limit),
                );
                if let Some((Content::Reply(whole), age)) = last {
                    return Ok(view::aged(whole.into(), age));
                }
                let Some((whole, age, version)) = saved else {
                    return Err(failure);
                };
                let may_read = version == saved::version(permissions.as_ref());
                if !may_read || age > oldest.min(limit) {
                    return Err(failure);
                }
                Ok(view::aged(whole.into(), age))
            }
            Err(failure) => {
                // A later outage must not bring back what the other datacenter has refused.
                let lasting = [Reason::Denied, Reason::NoPath].map(|reason| Some(reason.as_str()));
                if lasting.contains(&failure.reason) {
                    self.last.lock().remove(&read);
                    saved::forget(call, &read);
                }
                Err(failure)
            }
        }
    }

    /// The permissions that a response was read with; `None`: access control is off.
    async fn permissions_of(
        &self,
        call: &Call<'_>,
        read: &QueryKey,
        whole: &BufferedReply,
        token_version: Option<u64>,
    ) -> Result<Option<Permissions>, AclError> {
        let began = Instant::now();
        let Some(cached) = current_permissions(call, read, Duration::MAX).await? else {
            return Ok(None);
        };
        // A local token reads other datacenters as the anonymous one, whose version no server names.
        if token_version == Some(cached.here.version()) && !cached.here.is_local() {
            return Ok(Some(cached));
        }
        let stored = self
            .last
            .lock()
            .peek(read)
            .map(|entry| entry.content.clone());
        if matches!(stored, Some(Content::Reply(stored)) if stored.has_same_body(whole)) {
            return Ok(Some(cached));
        }
        // New content may be due to new permissions, which the cache does not have unless it has
        // just been filled.
        current_permissions(call, read, began.elapsed()).await
    }
}

/// The permissions of a read's token, as of at most `max_age` ago; `None`: access control is off.
async fn current_permissions(
    call: &Call<'_>,
    read: &QueryKey,
    max_age: Duration,
) -> Result<Option<Permissions>, AclError> {
    let Some(acls) = &call.ctx.acls else {
        return Ok(None);
    };
    // Boxed to keep the future of every request small.
    Box::pin(acls.permissions(read.token(), max_age))
        .await
        .map(Some)
}
