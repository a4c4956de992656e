//! Blocking health queries whose instances come from a view, so that only changes cross the network.
//!
//! The query still waits at a server, which checks the token, proves its leadership and chooses the
//! index. But for a large service it responds without the instances, and the agent takes them from
//! a current view that has reached that index. So the response is at least as new as the server's
//! own would have been. Without such a view, the server is asked for the instances.

use std::sync::Arc;
use std::time::Duration;

use causeway_agent::resolver::runtime::Resolver;
use causeway_agent::views::{LiveValue, Lookup, ServiceView};
use causeway_proto::catalog::ServiceHealth;
use causeway_proto::health::{ServiceHealthReply, ServiceHealthRequest};
use causeway_proto::meta::{Consistency, Omit, ResponseMeta};

use super::from_server;
use crate::call::{Call, view};
use crate::message::failure::Failure;
use crate::message::params::Options;

/// Timeout for a view to reach the server's index.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);
/// The shortest wait of a blocking query; zero would mean the default.
pub(super) const MIN_WAIT: Duration = Duration::from_millis(1);

/// The instances of a response, by where they come from.
pub(super) enum Instances {
    Server(ServiceHealthReply),
    View(Vec<Arc<ServiceHealth>>),
}

/// Reads the instances of a service.
pub(super) async fn read(
    call: &Call<'_>,
    options: &mut Options,
    request: ServiceHealthRequest,
) -> Result<(Instances, ResponseMeta), Failure> {
    // Views do not know distances.
    if let Some(resolver) = &call.ctx.resolver
        && call.ctx.reads.use_streaming
        && options.meta.min_index > 0
        && options.meta.consistency != Consistency::Consistent
        && request.near.is_empty()
    {
        let read = Box::pin(with_view(call, resolver, options, &request)).await;
        // Any further read with these options needs the instances.
        options.meta.omit = Omit::Never;
        if let Some(read) = read? {
            return Ok(read);
        }
    }
    let (reply, answer) = from_server(call, options, request).await?;
    Ok((Instances::Server(reply), answer))
}

/// `None`: the query is due, but no view can answer it.
async fn with_view(
    call: &Call<'_>,
    shared: &Resolver,
    options: &mut Options,
    request: &ServiceHealthRequest,
) -> Result<Option<(Instances, ResponseMeta)>, Failure> {
    let now = || shared.deadline(Duration::ZERO);
    let end = shared.deadline(options.meta.wait_time(0.0));
    let left = || Some(end.saturating_duration_since(now()).max(MIN_WAIT));
    let dc = options
        .meta
        .datacenter
        .as_deref()
        .unwrap_or(shared.datacenter())
        .to_lowercase();
    let name = request.service.to_lowercase();
    let token = options.meta.token.clone();
    // Servers omit instances only for a token that may read all of them.
    let can_share = || {
        call.ctx.acls.as_ref().is_none_or(|acls| {
            token.as_deref() == acls.tokens().dns().as_deref()
                || shared.sees_all_of(Some(&request.service))
        })
    };

    let is_shared = can_share();
    let open = shared.views().peek_service(&dc, &name);
    let is_open = is_shared && open.is_some_and(|view| !view.instances.is_empty());
    options.meta.omit = if is_open { Omit::WhenDue } else { Omit::AtOnce };
    let (mut reply, mut answer) = from_server(call, options, request.clone()).await?;
    if reply.omitted == 0 {
        return Ok(Some((Instances::Server(reply), answer)));
    }

    let own = (!is_shared).then(|| shared.for_token(token.clone()));
    let views = own.as_deref().map_or(shared, |own| own).views();
    if !is_open && answer.index <= options.meta.min_index {
        // This starts the view, which fills while the query waits.
        let _ = views.live_service(&dc, &name, now()).await;
        (options.meta.omit, options.meta.wait) = (Omit::WhenDue, left());
        (reply, answer) = from_server(call, options, request.clone()).await?;
        if reply.omitted == 0 {
            return Ok(Some((Instances::Server(reply), answer)));
        }
    }

    let caught_up = async {
        let deadline = shared.deadline(CATCH_UP_TIMEOUT);
        if views.live_service(&dc, &name, deadline).await.is_ok() {
            views
                .wait_for_service(&dc, &name, |live| live.index >= answer.index)
                .await;
        }
    };
    let _ = tokio::time::timeout(CATCH_UP_TIMEOUT, caught_up).await;
    let has_it = |live: &LiveValue<ServiceView>| match live.value.instances.len() as u64 {
        // The list of names answers for an unknown service, with an index of its own.
        0 => false,
        count => live.index > answer.index || (live.index, count) == (answer.index, reply.omitted),
    };
    match views.cached_service(&dc, &name) {
        Lookup::Warm(live)
            if answer.known_leader
                && live.age(now()).is_none()
                && has_it(&live)
                && is_shared == can_share() =>
        {
            answer.index = live.index;
            Ok(Some((
                Instances::View(select(&live.value, request)),
                answer,
            )))
        }
        _ => {
            // The next server may lag behind this one, and must not respond with a lower index.
            let has_changed = answer.index > options.meta.min_index;
            options.meta.wait = if has_changed { left() } else { Some(MIN_WAIT) };
            Ok(None)
        }
    }
}

/// The requested instances.
fn select(service: &ServiceView, request: &ServiceHealthRequest) -> Vec<Arc<ServiceHealth>> {
    let mut instances = service.instances.clone();
    instances.retain(|entry| view::matches(entry, &request.tags, &request.node_meta));
    instances
}
