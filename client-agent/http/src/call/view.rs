//! Reads instances from views in the agent's memory. That needs no network, and works while their
//! datacenter is unreachable. Responses carry their age, and the reason if they are not current.
#![allow(clippy::disallowed_methods, reason = "the clock of reads from views")]

use std::sync::Arc;
use std::time::{Duration, Instant};

use causeway_agent::resolver::runtime::{Instances, Reader, Sought};
use causeway_agent::views::{Inputs, LiveValue, Lookup, ServiceView, ViewError};
use causeway_proto::catalog::ServiceHealth;
use causeway_proto::health::ServiceHealthRequest;
use causeway_proto::health::health_client::HealthClient;
use causeway_proto::meta::{Consistency, ResponseMeta};
use causeway_proto::rejection::Reason;
use http::{HeaderName, header};
use tokio::time::timeout_at;

use super::{Call, read};
use crate::message::failure::Failure;
use crate::message::params::Options;
use crate::message::reply::{BACKEND, Reply};

/// Timeout for a view's first snapshot, and the same for a client that waits for changes anyway.
const FIRST_SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(5);
const WATCHED_SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a blocking query waits for a view that lags behind its client, or has lost its stream,
/// before it goes to a server.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);
/// Timeout for a leader to improve on a stale read. It may have failed a moment ago.
const LEADER_TIMEOUT: Duration = Duration::from_secs(1);
/// Keeps the instances out of a response of which only the index is needed.
const NO_SUCH_TAG: &str = "causeway-no-instances";
const CACHE: HeaderName = HeaderName::from_static("x-cache");
/// Milliseconds since the view lost contact with its datacenter; 0 while it is connected.
const AGE: HeaderName = HeaderName::from_static("x-causeway-view-age");

pub(crate) fn now() -> Instant {
    Instant::now()
}

/// The instances of one service in one datacenter.
#[derive(Debug, Default)]
pub(crate) struct Found {
    pub(crate) instances: Vec<Arc<ServiceHealth>>,
    pub(crate) answer: ResponseMeta,
    pub(crate) consistency: Consistency,
    /// The fingerprint of the agent's corrections, or 0.
    pub(crate) corrections: u64,
    /// Set if a view has answered: whether it was open before.
    pub(crate) is_hit: Option<bool>,
    /// Why a datacenter has not answered itself.
    pub(crate) reason: Option<&'static str>,
}

impl Found {
    /// Whether their datacenter confirms the instances now.
    pub(crate) fn is_current(&self) -> bool {
        self.is_hit.is_none() || self.answer.known_leader
    }

    /// Adds the headers of the read. Consul sends those of its cache only if that was asked for.
    pub(crate) fn headed(&self, reply: Reply, is_cached: bool) -> Reply {
        let age = self.answer.last_contact;
        let mut reply = reply.meta(&self.answer).effective(self.consistency);
        if self.is_hit.is_some() || self.reason.is_some() {
            reply = reply.header(AGE, &age.as_millis().to_string());
        }
        if let Some(is_hit) = self.is_hit {
            reply = reply.header(BACKEND, "streaming");
            if is_cached {
                reply = reply.header(CACHE, if is_hit { "HIT" } else { "MISS" });
            }
            if is_cached && is_hit {
                reply = reply.header(header::AGE, &age.as_secs().to_string());
            }
        }
        match self.reason {
            Some(reason) => reply.reason(reason),
            None => reply,
        }
    }
}

/// A read of the instances of one service in one datacenter.
#[derive(Clone)]
pub(crate) struct Read<'a> {
    pub(crate) call: &'a Call<'a>,
    /// `None`: the agent has no views.
    pub(crate) reader: Option<&'a Reader>,
    pub(crate) request: ServiceHealthRequest,
    pub(crate) options: Options,
    /// Whether the client sent an index, which may be of another target than this one.
    pub(crate) is_watch: bool,
    /// Whether the agent has chosen to answer from another datacenter. The client has asked for
    /// neither part of that answer, so the failure of one must not become its error.
    pub(crate) is_chosen: bool,
    /// The fingerprint of the corrections that the client has seen.
    pub(crate) corrections: u64,
}

impl Read<'_> {
    fn names(&self) -> (String, String) {
        let own = &self.call.ctx.info.datacenter;
        let datacenter = self.options.meta.datacenter.as_ref().unwrap_or(own);
        (
            datacenter.to_lowercase(),
            self.request.service.to_lowercase(),
        )
    }

    fn sought<'a>(&self, names: &'a (String, String), reports_hidden: bool) -> Sought<'a> {
        Sought {
            datacenter: &names.0,
            service: &names.1,
            is_chosen: self.is_chosen,
            reports_hidden,
        }
    }

    /// Whether the last known instances may stand in for a datacenter that does not answer.
    fn accepts_last_known(&self) -> bool {
        match self.options.meta.consistency {
            Consistency::Consistent => false,
            Consistency::Stale if self.options.remote() => true,
            Consistency::Stale | Consistency::Default => self.is_chosen || self.options.cached,
        }
    }

    fn accepts_age(&self, age: Duration) -> bool {
        let options = &self.options;
        options.cached || self.is_chosen || options.max_stale.is_none_or(|max| age <= max)
    }

    /// Whether a view in this state is as good as a server's response.
    fn accepts(&self, live: &LiveValue<ServiceView>) -> bool {
        let is_stale = self.options.meta.consistency == Consistency::Stale;
        live.age(now()).is_none_or(|age| {
            // Servers may answer where a view is refused for a limit.
            self.accepts_age(age)
                && live.down != Some(Reason::Overloaded)
                && (self.accepts_last_known() || is_stale && live.up)
        })
    }

    async fn look(
        &self,
        reports_hidden: bool,
        inputs: &mut Inputs,
    ) -> Result<Option<Instances>, ViewError> {
        let Some(reader) = self.reader else {
            return Ok(None);
        };
        let wait = match self.options.meta.wait {
            Some(wait) if self.is_watch => wait,
            _ => Duration::ZERO,
        };
        let deadline = now() + wait.clamp(FIRST_SNAPSHOT_TIMEOUT, WATCHED_SNAPSHOT_TIMEOUT);
        let names = self.names();
        let sought = self.sought(&names, reports_hidden);
        // Boxed to keep the future of a waiting query small.
        Box::pin(reader.instances(sought, deadline, inputs)).await
    }

    fn found(&self, seen: &Instances) -> Found {
        let (instances, filtered) = seen.select(|one| matches(one, &self.request));
        let live = seen.live();
        let age = live.age(now());
        Found {
            instances,
            answer: ResponseMeta {
                index: live.index,
                known_leader: age.is_none(),
                last_contact: age.unwrap_or_default(),
                filtered,
                token_version: None,
            },
            consistency: self.options.meta.consistency,
            corrections: live.corrections,
            is_hit: Some(seen.is_hit),
            reason: if age.is_some() {
                live.down.map(Reason::as_str)
            } else {
                None
            },
        }
    }

    /// Whether what has been read may be sent. The agent learns of a revocation a moment after the
    /// servers, so it asks them again, as the leader if the client wants that. All queries that are
    /// due together share one small call. Only reads that never reach a server go without it.
    async fn is_allowed(&self) -> bool {
        let is_from_memory =
            |reader: &&Reader| !self.is_watch && (self.options.cached || reader.is_agents());
        let Some(reader) = self.reader.filter(|reader| !is_from_memory(reader)) else {
            return true;
        };
        let consistency = match self.accepts_last_known() {
            true => Consistency::Stale,
            false => self.options.meta.consistency,
        };
        let is_unchanged = Box::pin(reader.confirm(consistency)).await;
        is_unchanged.unwrap_or(self.accepts_last_known())
    }

    /// The leader's index of the service, which does not depend on the tags of the query.
    async fn index_at_leader(&self) -> Option<u64> {
        let request = ServiceHealthRequest {
            service: self.request.service.clone(),
            tags: vec![NO_SUCH_TAG.to_owned()],
            ..ServiceHealthRequest::default()
        };
        let mut options = self.options.clone();
        options.meta.min_index = 0;
        let read = read!(
            self.call,
            &mut options,
            HealthClient<_>,
            service_health,
            request
        );
        read.ok().map(|(_, answer)| answer.index)
    }

    /// Answers from a view. A blocking query waits on it until it is due, or until `end`. `None`: a
    /// server must answer.
    pub(crate) async fn ask_view(&self, end: Instant) -> Option<Found> {
        let meta = &self.options.meta;
        let may_answer = match self.is_watch {
            true => {
                self.call.ctx.reads.use_streaming && meta.consistency != Consistency::Consistent
            }
            false => self.accepts_last_known(),
        };
        // Views do not know distances.
        if !may_answer || !self.request.near.is_empty() {
            return None;
        }
        // A client without a token is never told of hidden results, and released programs with the
        // agent's token are not told by its cache.
        let reports_hidden = meta.token.is_some() && (self.is_watch || !self.reader?.is_agents());

        let known = meta.min_index;
        let mut catch_up_by = None;
        // A default read that is due on arrival must see the writes that came before it.
        let mut needs_barrier =
            known > 0 && meta.consistency == Consistency::Default && !self.accepts_last_known();
        let mut lowest = known;
        loop {
            let mut inputs = Inputs::default();
            let seen = self.look(reports_hidden, &mut inputs).await.ok()??;
            let live = seen.live();
            let is_over = known == 0 || now() >= end;
            let is_current = live.age(now()).is_none();
            // For a service without instances, the servers have another index than its view.
            if self.is_watch && !self.is_chosen && is_current && seen.is_empty() {
                return None;
            }

            if std::mem::take(&mut needs_barrier) && is_current && live.index > known {
                lowest = Box::pin(self.index_at_leader()).await?.max(known);
            }

            // The index of a chosen target comes from its view, so any other one is a change.
            let lags = is_current && live.index < lowest && !self.is_chosen;
            if self.accepts(live) && !lags {
                let has_changed = live.index > known
                    || self.is_chosen && is_current && live.index != known
                    || live.corrections != self.corrections;
                if has_changed || is_over {
                    if !self.is_allowed().await {
                        return None;
                    }
                    return Some(self.found(&seen));
                }
                catch_up_by = None;
            } else {
                let by = *catch_up_by.get_or_insert(now() + CATCH_UP_TIMEOUT);
                if is_over || now() >= by || live.down == Some(Reason::Unreachable) {
                    return None;
                }
                inputs.expire_at(by);
            }
            drop(seen);
            let _ = timeout_at(end.into(), inputs.changed()).await;
        }
    }

    /// The last known instances in place of a server's failure, if the client accepts them.
    pub(crate) async fn last_known(&self, failure: Failure) -> Result<Found, Failure> {
        let is = |reason: Reason| failure.reason == Some(reason.as_str());
        let is_outage = is(Reason::Unreachable) || self.is_chosen;
        if is(Reason::Denied)
            || !is_outage && failure.reason.is_none()
            || !self.accepts_last_known()
        {
            return Err(failure);
        }
        match self.look(false, &mut Inputs::default()).await {
            Ok(Some(seen))
                if seen
                    .live()
                    .age(now())
                    // Any failure is an outage if the view has lost its stream too.
                    .map_or(is_outage, |age| self.accepts_age(age))
                    && self.is_allowed().await =>
            {
                Ok(Found {
                    reason: failure.reason,
                    ..self.found(&seen)
                })
            }
            Err(error @ ViewError::TooOld { .. }) => {
                Err(Failure::of(error.reason(), error.to_string()))
            }
            _ => Err(failure),
        }
    }

    /// Call this after a server has answered, so that a later outage finds instances that are at
    /// least as new. A filtered read that must be current is not worth fetching all instances for.
    pub(crate) fn keep_for_outage(&self) {
        let is_worthwhile = self.options.filter.is_none() || self.accepts_last_known();
        if let Some(reader) = self.reader
            && self.options.remote()
            && is_worthwhile
        {
            reader.prefetch(self.sought(&self.names(), false));
        }
    }
}

/// Whether the instance has the requested tags (in any case, as in Consul), and its node the
/// requested metadata.
fn matches(entry: &ServiceHealth, request: &ServiceHealthRequest) -> bool {
    let ServiceHealthRequest {
        tags, node_meta, ..
    } = request;
    let has = |tag: &String| {
        entry.service.as_ref().is_some_and(|s| {
            s.tags
                .iter()
                .any(|t| t == tag || t.to_lowercase() == tag.to_lowercase())
        })
    };
    tags.iter().all(has)
        && node_meta.iter().all(|(k, v)| {
            entry
                .node
                .as_ref()
                .is_some_and(|n| n.meta.get(k) == Some(v))
        })
}

/// The options for asking the leader, if a follower has answered a stale read with older data than
/// the agent's view has. `newest`: the index of the view's last change that the read would show.
pub(crate) fn for_leader_if_older(
    call: &Call<'_>,
    service: &str,
    (options, answer): (&Options, &ResponseMeta),
    newest: fn(&LiveValue<ServiceView>) -> u64,
) -> Option<Options> {
    if options.meta.consistency != Consistency::Stale || answer.last_contact.is_zero() {
        return None;
    }
    let resolver = call.ctx.resolver.as_ref()?;
    let datacenter = options
        .meta
        .datacenter
        .as_deref()
        .unwrap_or(resolver.datacenter());
    let Lookup::Warm(live) = resolver
        .views()
        .cached_service(&datacenter.to_lowercase(), &service.to_lowercase())
    else {
        return None;
    };
    if !live.up || live.behind || newest(&live) <= answer.index {
        return None;
    }
    let mut options = options.clone();
    options.meta.consistency = Consistency::Default;
    options.meta.min_index = 0;
    options.meta.timeout = Some(LEADER_TIMEOUT);
    Some(options)
}

/// Marks a stored response of this age, served while its datacenter is unreachable.
pub(crate) fn aged(reply: Reply, age: Duration) -> Reply {
    let answer = ResponseMeta {
        known_leader: false,
        last_contact: age,
        ..ResponseMeta::default()
    };
    let reply = reply
        .made_stale()
        .contact(&answer)
        .header(AGE, &age.as_millis().to_string());
    reply.reason(Reason::Unreachable.as_str())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cached_response_has_the_age_of_its_view() {
        let found = Found {
            answer: ResponseMeta {
                last_contact: Duration::from_secs(7),
                ..ResponseMeta::default()
            },
            is_hit: Some(true),
            ..Found::default()
        };
        let headers = found.headed(Reply::empty(), true).headers;
        assert_eq!(
            [&headers[CACHE], &headers[header::AGE], &headers[AGE]],
            ["HIT", "7", "7000"]
        );
        assert!(
            !found
                .headed(Reply::empty(), false)
                .headers
                .contains_key(CACHE)
        );
    }
}
