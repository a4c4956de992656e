//! Wakes a blocking health query when its answer changes at this agent alone: the client can now
//! follow a drain, or no longer can, or the agent corrects a list while there is no leader.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::time::Duration;

use causeway_agent::resolver::runtime::{Resolver, Selection, Variant};
use causeway_agent::views::Views;
use causeway_proto::meta::Consistency;
use futures::FutureExt;
use tokio::time::sleep;

use super::steering::for_client;
use super::{from_server, inventory, server_request};
use crate::call::Call;
use crate::message::params::Options;

/// Interval at which a query is examined during a drain, or while there is no leader.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The longest pause between reads that find nothing. They must not hinder a server that recovers.
const MAX_PAUSE: Duration = Duration::from_secs(8);

/// Identifies the requests of one watcher.
pub(super) fn key(call: &Call<'_>, options: &Options) -> u64 {
    let params = call.params.without(&["index", "wait"]);
    let mut hasher = DefaultHasher::new();
    (
        &call.rest,
        params,
        &options.meta.token,
        call.tunnel().is_some(),
    )
        .hash(&mut hasher);
    hasher.finish()
}

/// Completes when `selection` is no longer the one that the client gets for this decision.
pub(super) async fn until_steered_elsewhere(
    call: &Call<'_>,
    resolver: &Resolver,
    decided: &Selection,
    selection: &Selection,
) {
    if decided.steering.is_none() {
        return std::future::pending().await;
    }
    loop {
        sleep(POLL_INTERVAL).await;
        // Boxed to keep the future of other queries small.
        if Box::pin(for_client(call, resolver, decided.clone()))
            .await
            .target
            .id
            != selection.target.id
        {
            return;
        }
    }
}

/// Completes when the local instances of the answer have other corrections than in `last`.
pub(super) async fn until_corrected(
    call: &Call<'_>,
    views: &Views,
    selection: &Selection,
    options: &Options,
    last: &Variant,
) {
    let has_two_parts = inventory::applies(selection);
    let is_local = has_two_parts || selection.plan.is_own(&selection.target.id.datacenter);
    // Other reads fail without a leader.
    let is_stale = has_two_parts || options.meta.consistency == Consistency::Stale;
    if !is_local || !is_stale && last.corrections == 0 {
        return std::future::pending().await;
    }
    let mut pause = POLL_INTERVAL;
    loop {
        let is_due = last.corrections != 0 || views.until_frozen().await;
        sleep(pause).await;
        // Boxed to keep the future of other queries small.
        if is_due && Box::pin(differs(call, views, selection, options, last)).await {
            return;
        }
        pause = MAX_PAUSE.min(2 * pause);
    }
}

/// Reads the local instances once, and compares their corrections for as long as the catalog is
/// frozen. Servers without a leader get no further requests meanwhile.
async fn differs(
    call: &Call<'_>,
    views: &Views,
    selection: &Selection,
    options: &Options,
    last: &Variant,
) -> bool {
    let request = match inventory::applies(selection) {
        true => server_request(call, &selection.with_target(&selection.plan.first)),
        false => server_request(call, selection),
    };
    let mut options = options.clone();
    (options.meta.datacenter, options.meta.min_index) = (None, 0);
    options.meta.consistency = Consistency::Stale;
    let Ok((reply, answer)) = from_server(call, &mut options, request).await else {
        return false;
    };
    if answer.known_leader {
        return last.corrections != 0;
    }
    while views.correct(&mut reply.instances.clone()) == last.corrections {
        sleep(POLL_INTERVAL).await;
        if views.until_frozen().now_or_never() != Some(true) {
            return false;
        }
    }
    true
}
