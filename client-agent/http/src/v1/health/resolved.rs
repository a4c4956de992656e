//! `/v1/health/service` with the rules of `service-resolver` entries: asks the target that answers
//! now, and gives blocking queries an index that changes with the target.

use std::sync::Arc;
use std::time::{Duration, Instant};

use causeway_agent::resolver::Request;
use causeway_agent::resolver::runtime::{Obstacle, Reader, Resolver, Selection};
use causeway_proto::meta::MAX_WAIT;
use causeway_proto::rejection::Reason;
use http::HeaderName;

use super::listing::{Listing, Query};
use super::steering::{for_client, until_steered_elsewhere};
use crate::call::Call;
use crate::call::epochs::{Asked, List, Seen};
use crate::call::view::now;
use crate::message::failure::Failure;
use crate::message::params::Options;
use crate::message::reply::Reply;

/// Timeout for choosing the datacenter that answers.
const CHOICE_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for another datacenter to take over from one without a suitable instance, if the client
/// waits for changes anyway or that datacenter is answering. The client would take an empty response
/// for the end of the service.
const TAKEOVER_TIMEOUT: Duration = Duration::from_secs(30);
/// The same in other cases. An unreachable datacenter must not hold the client up.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum number of times that the target changes while a response is read.
const MAX_FAILOVERS: usize = 8;
/// The datacenter that answered, for services that can fail over.
const DATACENTER: HeaderName = HeaderName::from_static("x-causeway-datacenter");

/// Asks the target that currently answers a request. A blocking query returns when that changes.
pub(super) async fn query(
    call: &Call<'_>,
    shared: &Resolver,
    request: &Request,
    options: Options,
) -> Result<Reply, Failure> {
    // Boxing keeps small the future that thousands of blocking queries wait in.
    if shared.awaits_rules() {
        Box::pin(await_rules(call, shared, request, options.clone())).await?;
    }
    let reader = reader_for(shared, request, &options).await;
    let query = Query::new(call, Some(&reader), options);

    let (mut failovers, mut is_due, mut last_index) = (0, false, None);
    while failovers < MAX_FAILOVERS {
        let (decided, resolver) = reader.decide(request, now() + CHOICE_TIMEOUT).await?;
        call.asker().note(&decided);
        let (selection, ways) = for_client(call, resolver, &decided, query.is_watch()).await;
        let asked = Asked {
            index: query.options.meta.min_index,
            epoch: selection.epoch(),
            is_diverted: selection.is_diverted(),
            target: (selection.target.id != decided.target.id).then(|| selection.target.id.clone()),
        };
        let mut seen = query.watcher().seen(&asked);
        if is_due {
            seen.index = 0;
        }

        let sent = (&selection, seen.additions);
        let listing = tokio::select! {
            biased;
            listing = query.read(&selection, seen.index, seen.corrections) => listing,
            () = resolver.wait_for_change(&selection), if seen.index > 0 => continue,
            () = until_steered_elsewhere(call, resolver, &decided, sent, ways), if seen.index > 0 => {
                is_due = true;
                continue;
            }
        };
        let index = listing.as_ref().ok().map(Listing::index);
        let is_new = std::mem::replace(&mut last_index, index) != index;
        if Box::pin(has_moved(&query, resolver, &selection, &listing, is_new)).await? {
            failovers += 1;
            continue;
        }
        return Box::pin(respond(
            &query,
            resolver,
            selection,
            listing,
            (&asked, seen),
        ))
        .await;
    }
    Err(Failure::of(
        Reason::Unreachable,
        "the service fails over between datacenters too fast to answer; retry",
    ))
}

/// Waits for the first rules of the agent. If its servers cannot answer at all, the client gets
/// their own error, which programs recognise.
async fn await_rules(
    call: &Call<'_>,
    resolver: &Resolver,
    request: &Request,
    mut options: Options,
) -> Result<(), Failure> {
    let probe = async {
        let whole = Request {
            subset: Arc::default(),
            ..request.clone()
        };
        let selection = Selection::without_rules(resolver.datacenter(), &whole)?;
        options.meta.min_index = 0;
        let reader = resolver.reader(options.meta.token.as_deref()).await;
        Query::new(call, Some(&reader), options)
            .read(&selection, 0, 0)
            .await?;
        Ok(resolver.require_rules(now() + CHOICE_TIMEOUT).await?)
    };
    tokio::select! {
        Ok(()) = resolver.require_rules(now() + MAX_WAIT) => Ok(()),
        result = probe => result,
    }
}

/// A plain read of this datacenter goes to a server, so that a program sees its own writes. The
/// agent need not follow the token for that.
async fn reader_for(resolver: &Resolver, request: &Request, options: &Options) -> Reader {
    let stays_here = || {
        let plan = resolver.rules().plan(request);
        plan.is_ok_and(|plan| !plan.can_fail_over() && plan.is_own(&plan.first.id.datacenter))
    };
    match options.meta.min_index == 0 && !options.cached && stays_here() {
        true => resolver.reader_without_views(),
        false => resolver.reader(options.meta.token.as_deref()).await,
    }
}

fn can_serve(selection: &Selection, listing: &Listing) -> bool {
    let mut instances = listing.serving.instances.iter();
    !selection.plan.can_fail_over() || instances.any(|entry| selection.target.admits(entry))
}

/// Whether a list is out of date before it is sent. If it has no suitable instance, this waits for
/// another target to take over. `is_new`: whether the last read had another index. If not, the client's
/// token hides the instances that the agent sees, and one more read would not show them either.
async fn has_moved(
    query: &Query<'_>,
    resolver: &Resolver,
    selection: &Selection,
    listing: &Result<Listing, Failure>,
    is_new: bool,
) -> Result<bool, Failure> {
    let is_arriving =
        |selection: &Selection| resolver.obstacle(selection) == Some(Obstacle::Arriving);
    // There is no count while no datacenter has the service.
    let may_move =
        || selection.change_count.is_some() || query.is_watch() || is_arriving(selection);
    let gone = listing
        .as_ref()
        .ok()
        .filter(|listing| !can_serve(selection, listing) && may_move());
    let gone_at = gone.map(|listing| listing.serving.answer.index);
    let next = match gone_at {
        Some(index) => {
            let limit = now() + TAKEOVER_TIMEOUT;
            let mut deadline: Instant = query.end.min(limit);
            loop {
                deadline = deadline.max(now() + SETTLE_TIMEOUT);
                let next = resolver.settle(selection, index, deadline).await?;
                let has_timed_out = (deadline..limit).contains(&now());
                if !has_timed_out || next.target.id != selection.target.id || !is_arriving(&next) {
                    break next;
                }
            }
        }
        None if selection.change_count.is_none() => return Ok(false),
        None => {
            resolver
                .decide(&selection.plan.request, now() + CHOICE_TIMEOUT)
                .await?
        }
    };
    let (steered, _) = for_client(query.call, resolver, &next, false).await;
    Ok(
        next.change_count.is_some() && steered.target.id != selection.target.id
            || query.is_watch()
                && is_new
                && gone_at.is_some_and(|index| resolver.is_back(selection, index)),
    )
}

/// Renders a list, with its index.
async fn respond(
    query: &Query<'_>,
    resolver: &Resolver,
    selection: Selection,
    listing: Result<Listing, Failure>,
    begun: (&Asked, Seen),
) -> Result<Reply, Failure> {
    let is_unread = listing.is_err();
    let (mut listing, shown) = match listing {
        Ok(listing) => (listing, selection.clone()),
        Err(failure) => (
            query.instead_of(&selection, failure).await?,
            selection.with_target(&selection.plan.first),
        ),
    };
    if !can_serve(&shown, &listing)
        && listing.bypassed.iter().all(|it| it.instances.is_empty())
        && super::rows::listed(&shown.plan, &shown.target, &listing.serving).is_empty()
        && let Some(refusal) = resolver.limit(&shown)
    {
        return Err(Failure::of(refusal.reason(), refusal.to_string()));
    }
    if !can_serve(&shown, &listing) && listing.serving.reason.is_none() {
        listing.serving.reason = resolver.obstacle(&shown).map(|obstacle| match obstacle {
            Obstacle::Arriving => Reason::Overloaded.as_str(),
            Obstacle::Unread(reason) => reason.as_str(),
        });
    }

    let (mut reply, additions) = query.render(&shown, &listing).await?;
    if selection.change_count.is_some() {
        reply = reply.header(DATACENTER, &shown.target.id.datacenter);
    }
    let list = List {
        index: listing.index(),
        corrections: listing.corrections(),
        additions,
        is_unread,
    };
    Ok(query.watcher().finish(reply, begun, list, query.end).await)
}
