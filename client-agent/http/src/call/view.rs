//! Reads from views in the agent's memory: `?cached`, and `?stale` of another datacenter. They need
//! no network and work while the datacenter is unreachable. Responses carry their age, and the
//! reason if they are not current.

use std::collections::BTreeMap;
use std::time::Duration;

use causeway_agent::acl::Permissions;
use causeway_agent::views::{LiveValue, Lookup, ServiceView};
use causeway_proto::access::Access;
use causeway_proto::catalog::ServiceHealth;
use causeway_proto::meta::{Consistency, ResponseMeta};
use causeway_proto::rejection::Reason;
use http::{HeaderName, header};

use super::Call;
use super::backend::CachedService;
use crate::message::failure::Failure;
use crate::message::params::Options;
use crate::message::reply::Reply;

/// Timeout for a view's first snapshot.
const FIRST_SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for a leader to improve on a stale read. It may have failed a moment ago.
const LEADER_TIMEOUT: Duration = Duration::from_secs(1);
const CACHE: HeaderName = HeaderName::from_static("x-cache");
/// Milliseconds since the view lost contact with its datacenter; 0 while it is connected.
pub(crate) const AGE: HeaderName = HeaderName::from_static("x-causeway-view-age");
const REASON: HeaderName = HeaderName::from_static("x-causeway-reason");

/// Whether the instance has these tags (in any case, as in Consul) and its node this metadata.
pub(crate) fn matches(
    entry: &ServiceHealth,
    tags: &[String],
    node_meta: &BTreeMap<String, String>,
) -> bool {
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

/// Instances of a service from its view; `None`: a server must answer this read.
pub(crate) async fn service(
    call: &Call<'_>,
    name: &str,
    tags: &[String],
    node_meta: &BTreeMap<String, String>,
    options: &Options,
) -> Result<Option<CachedService>, Failure> {
    let meta = &options.meta;
    let stale = meta.consistency == Consistency::Stale && options.remote();
    // Views do not know distances and never block: blocking reads go to a server, unless it is
    // unreachable.
    let waits = meta.min_index > 0;
    let fits = (stale || options.cached && !waits) && call.params.get("near").is_empty();
    // Views are read with the agent's token. A client with another token may have other rights, so
    // the servers answer.
    let own = || call.ctx.tokens.as_ref().and_then(|port| port.tokens.dns());
    let fits = fits && (call.ctx.acls.is_none() || meta.token.as_deref() == own().as_deref());

    let Some(views) = call.ctx.views.as_ref().filter(|_| fits) else {
        return Ok(None);
    };
    let mut found = match views
        .service(
            meta.datacenter.as_deref(),
            name,
            meta.token.as_deref(),
            FIRST_SNAPSHOT_TIMEOUT,
        )
        .await
    {
        Ok(found) => found,
        // Servers may answer where no view can be opened.
        Err(status) if !options.cached && Reason::from_status(&status) != Reason::Unreachable => {
            return Ok(None);
        }
        Err(status) => return Err(Failure::from_status(&status, options.remote())),
    };

    if waits && found.age.is_none() {
        return Ok(None);
    }
    if !options.cached
        && options
            .max_stale
            .is_some_and(|max_age| found.age.is_some_and(|age| age > max_age))
    {
        return Ok(None);
    }

    if !tags.is_empty() || !node_meta.is_empty() {
        found
            .instances
            .retain(|entry| matches(entry, tags, node_meta));
    }
    Ok(Some(found))
}

/// The instances that a client may read in an open view, in place of a stored response of this
/// index and age. `None`: the view is older, or may lack instances that the client can see.
pub(crate) fn newer_than(
    call: &Call<'_>,
    permissions: Option<&Permissions>,
    (datacenter, service): (&str, &str),
    (index, age): (u64, Duration),
) -> Option<CachedService> {
    let resolver = call.ctx.resolver.as_ref()?;
    let Lookup::Warm(live) = resolver.views().cached_service(datacenter, service) else {
        return None;
    };
    let view_age = live
        .age(resolver.deadline(Duration::ZERO))
        .unwrap_or_default();
    if view_age > age && live.index < index {
        return None;
    }

    let mut instances = live.value.instances.clone();
    if let Some(permissions) = permissions {
        if !resolver.sees_all_of(Some(service)) {
            return None;
        }
        let token = permissions
            .authorizer(resolver.datacenter(), datacenter)
            .ok()?;
        instances.retain(|one| {
            one.node
                .iter()
                .all(|node| token.node(&node.name, Access::Read))
                && one
                    .service
                    .iter()
                    .all(|service| token.service(&service.name, Access::Read))
        });
    }
    Some(CachedService {
        instances,
        index: live.index,
        age: Some(view_age.min(age)),
        down: Some(Reason::Unreachable),
        hit: true,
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
    (live.up && !live.behind && newest(&live) > answer.index).then(|| {
        let mut options = options.clone();
        (options.meta.consistency, options.meta.min_index) = (Consistency::Default, 0);
        options.meta.timeout = Some(LEADER_TIMEOUT);
        options
    })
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
    reply.header(REASON, Reason::Unreachable.as_str())
}

/// Adds the headers of a read from a view.
pub(crate) fn headed(reply: Reply, found: &CachedService, options: &Options) -> Reply {
    let age = found.age.unwrap_or_default();
    let answer = ResponseMeta {
        index: found.index,
        known_leader: found.age.is_none(),
        last_contact: age,
        filtered: false,
    };
    let mut reply =
        super::headed(reply, &answer, options).header(AGE, &age.as_millis().to_string());
    reply = reply.header(crate::message::reply::BACKEND, "streaming");
    // Consul sends cache headers only to `?cached`.
    if options.cached {
        reply = reply.header(CACHE, if found.hit { "HIT" } else { "MISS" });
        if found.hit {
            reply = reply.header(header::AGE, &age.as_secs().to_string());
        }
    }
    match found.down {
        Some(reason) => reply.header(REASON, reason.as_str()),
        None => reply,
    }
}
