//! `/v1/health/*`: checks, and instances of services with their health.

use std::borrow::Borrow;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use causeway_agent::failover::{ClientFailover, Failover, FailoverQuery};
use causeway_api::filter_fields;
use causeway_api::render::{CheckJson, Rendering, ServiceHealthJson};
use causeway_proto::access::Access;
use causeway_proto::catalog::ServiceHealth;
use causeway_proto::health::health_client::HealthClient;
use causeway_proto::health::{
    ChecksInStateRequest, ChecksReply, NodeChecksRequest, ServiceChecksRequest, ServiceHealthReply,
    ServiceHealthRequest,
};
use causeway_proto::meta::{Consistency, ResponseMeta};
use causeway_proto::name::ANY;
use causeway_proto::rejection::Reason;
use http::HeaderName;

use crate::call::{Call, headed, read, view};
use crate::message::failure::Failure;
use crate::message::params::Options;
use crate::message::reply::Reply;

/// Timeout for choosing the datacenter that answers.
const CHOICE_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for another datacenter to take over from one without a suitable instance, if the client
/// waits for changes anyway. It would take an empty response for the end of the service.
const TAKEOVER_TIMEOUT: Duration = Duration::from_secs(30);
/// The same for a client that does not wait for changes, or not for longer. An unreachable
/// datacenter must not hold it up.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum number of failovers during one request.
const MAX_FAILOVERS: usize = 8;
/// The datacenter that answered, for services that can fail over.
const DATACENTER: HeaderName = HeaderName::from_static("x-causeway-datacenter");

fn list(
    call: &Call<'_>,
    reply: &ChecksReply,
    answer: &ResponseMeta,
    options: &Options,
) -> Result<Reply, Failure> {
    let list = call.list(
        reply.checks.iter().map(CheckJson::new),
        options.filter.as_ref(),
        &filter_fields::CHECK,
    )?;
    Ok(headed(list, answer, options))
}

pub(crate) async fn node(call: &Call<'_>) -> Result<Reply, Failure> {
    let mut options = call.options()?;
    let request = NodeChecksRequest {
        node: call.named("Missing node name")?.to_owned(),
    };
    let (reply, answer) = read!(call, &mut options, HealthClient<_>, node_checks, request)?;
    list(call, &reply, &answer, &options)
}

pub(crate) async fn checks(call: &Call<'_>) -> Result<Reply, Failure> {
    let mut options = call.options()?;
    let request = ServiceChecksRequest {
        service: call.named("Missing service name")?.to_owned(),
        node_meta: call.params.node_meta(),
        near: call.near(),
    };
    let (reply, answer) = read!(call, &mut options, HealthClient<_>, service_checks, request)?;
    list(call, &reply, &answer, &options)
}

pub(crate) async fn state(call: &Call<'_>) -> Result<Reply, Failure> {
    let mut options = call.options()?;
    let request = ChecksInStateRequest {
        state: call.named("Missing check state")?.to_owned(),
        node_meta: call.params.node_meta(),
        near: call.near(),
    };
    let (reply, answer) = read!(
        call,
        &mut options,
        HealthClient<_>,
        checks_in_state,
        request
    )?;
    list(call, &reply, &answer, &options)
}

/// Whether every check of an instance passes.
fn passing(entry: &ServiceHealth) -> bool {
    entry.checks.iter().all(|check| check.status == "passing")
}

fn instances<E: Borrow<ServiceHealth>>(
    call: &Call<'_>,
    entries: &[E],
    only_passing: bool,
    options: &Options,
    rendering: Rendering<'_>,
) -> Result<Reply, Failure> {
    let entries = entries
        .iter()
        .map(Borrow::borrow)
        .filter(|entry| !only_passing || passing(entry))
        .filter_map(|entry| ServiceHealthJson::new(entry, rendering));
    call.list(
        entries,
        options.filter.as_ref(),
        &filter_fields::SERVICE_HEALTH,
    )
}

/// Parameters of `/v1/health/service/NAME`.
struct HealthQuery {
    name: String,
    only_passing: bool,
    tags: Vec<String>,
    node_meta: BTreeMap<String, String>,
}

pub(crate) async fn service(call: &Call<'_>) -> Result<Reply, Failure> {
    let options = call.options()?;
    let query = HealthQuery {
        name: call.named("Missing service name")?.to_owned(),
        only_passing: call.params.flag("passing")?,
        tags: call.params.all("tag").map(str::to_owned).collect(),
        node_meta: call.params.node_meta(),
    };
    let any = options.meta.datacenter.as_deref() == Some(ANY);
    // A request that names a datacenter does not fail over.
    match &call.ctx.failover {
        Some(failover) if any || call.params.get("dc").is_empty() => {
            query_with_failover(call, failover, &query, options, any).await
        }
        _ => query_datacenter(call, &query, options, None)
            .await
            .map(|found| found.0),
    }
}

/// Asks the datacenter in the options. Returns the response, and whether any instance satisfies
/// `fit`.
async fn query_datacenter(
    call: &Call<'_>,
    query: &HealthQuery,
    mut options: Options,
    fit: Option<&(dyn Fn(&ServiceHealth) -> bool + Sync)>,
) -> Result<(Reply, bool), Failure> {
    let HealthQuery {
        name,
        only_passing,
        tags,
        node_meta,
    } = query;
    if let Some(found) = view::service(call, name, tags, node_meta, &options).await? {
        let rendering = call
            .rendering_of_service(&options.meta, name, !found.instances.is_empty())
            .await;
        let reply = instances(call, &found.instances, *only_passing, &options, rendering)?;
        return Ok((view::headed(reply, &found, &options), true));
    }
    let request = ServiceHealthRequest {
        service: name.clone(),
        tags: tags.clone(),
        node_meta: node_meta.clone(),
        near: call.near(),
    };
    let (reply, answer) = match from_memory(call, &options, &request).await {
        Some(read) => read,
        None => Box::pin(from_server(call, &mut options, request)).await?,
    };
    let fits = fit.is_none_or(|fit| reply.instances.iter().any(fit));
    let rendering = call
        .rendering_of_service(&options.meta, name, !reply.instances.is_empty())
        .await;
    Ok((
        headed(
            instances(call, &reply.instances, *only_passing, &options, rendering)?,
            &answer,
            &options,
        ),
        fits,
    ))
}

/// The response of a server in this process, if it is as fresh as requested.
async fn from_memory(
    call: &Call<'_>,
    options: &Options,
    request: &ServiceHealthRequest,
) -> Option<(ServiceHealthReply, ResponseMeta)> {
    let (reply, answer) = call
        .ctx
        .memory
        .as_ref()?
        .service_health(&options.meta, request)
        .await?;
    options
        .max_stale
        .is_none_or(|max| answer.last_contact <= max)
        .then_some((reply, answer))
}

async fn from_server(
    call: &Call<'_>,
    options: &mut Options,
    request: ServiceHealthRequest,
) -> Result<(ServiceHealthReply, ResponseMeta), Failure> {
    read!(call, options, HealthClient<_>, service_health, request)
}

/// Decisions with the client's own token, for one service or for all. `None`: the agent's decisions
/// apply. They do if they rest on every instance, and tell the client nothing about a service that
/// is hidden from it.
pub(super) async fn client_failover(
    call: &Call<'_>,
    failover: &Failover,
    service: Option<&str>,
) -> Option<Arc<ClientFailover>> {
    let acls = call.ctx.acls.as_ref()?;
    let token = call.meta().ok()?.token;
    if token.as_deref() == acls.tokens().dns().as_deref() {
        return None;
    }

    // A token that does not exist gets no views: whichever datacenter is asked refuses it.
    let identity = acls.resolve(token.as_deref()).await.ok()?;
    let is_visible = service.is_none_or(|name| identity.authorizer.service(name, Access::Read));
    (!is_visible || !failover.sees_all_of(service)).then(|| failover.for_token(token))
}

/// Asks the datacenter that currently answers for the service. A blocking query returns when that
/// changes.
async fn query_with_failover(
    call: &Call<'_>,
    failover: &Failover,
    query: &HealthQuery,
    mut options: Options,
    any: bool,
) -> Result<Reply, Failure> {
    let lower = query.name.to_lowercase();
    let mut tags: Vec<String> = query.tags.iter().map(|tag| tag.to_lowercase()).collect();
    tags.sort();
    let failover_query = FailoverQuery {
        name: &lower,
        tags: &tags,
        strict: query.only_passing,
        any,
    };

    let own = match call.ctx.acls.is_some() && failover.applies_to(failover_query) {
        // Boxed to keep the future of other requests small.
        true => Box::pin(client_failover(call, failover, Some(&query.name))).await,
        false => None,
    };
    let failover: &Failover = own.as_deref().map_or(failover, |own| own);
    let fit: &(dyn Fn(&ServiceHealth) -> bool + Sync) =
        &|instance: &ServiceHealth| failover.is_suitable(failover_query, instance);

    options.meta.datacenter = None;
    let mut pick = failover
        .decide(failover_query, failover.deadline(CHOICE_TIMEOUT))
        .await;
    let min_index = options.meta.min_index;
    // Clients choose their own timeouts by `wait`.
    let wait = if min_index > 0 {
        options.meta.wait_time(0.0)
    } else {
        Duration::ZERO
    };
    let end = failover.deadline(wait.min(TAKEOVER_TIMEOUT));
    // A client that has followed a failover keeps getting indexes with a turn, so that they do not
    // fall when the service comes back.
    let has_turn = (1..TURN_COUNT).contains(&(min_index >> INDEX_BITS));

    for _ in 0..MAX_FAILOVERS {
        let blocking = options.meta.min_index > 0;
        // Without a turn, either no failover is configured, or no datacenter has the service yet.
        // Only the former has a guard.
        let may_move = pick.change_count.is_some() || min_index > 0 && pick.guard.is_none();
        let mut there_options = copy(&options);
        there_options.meta.datacenter = pick.datacenter.as_deref().map(str::to_owned);
        if let Some(turn) = pick
            .change_count
            .filter(|_| pick.datacenter.is_some() || has_turn)
        {
            // An index is valid only in the datacenter and turn that it came from.
            there_options.meta.min_index = inner_index(min_index, turn)
                .filter(|_| blocking)
                .unwrap_or_default();
            if pick.datacenter.is_some()
                && there_options.meta.consistency != Consistency::Consistent
                && there_options.meta.min_index == 0
            {
                // Failover keeps a view of it.
                there_options.cached = call.ctx.views.is_some();
            }
        }

        let reply = tokio::select! {
            reply = query_datacenter(call, query, there_options, may_move.then_some(fit)) => reply,
            () = failover.wait_for_change(failover_query, &pick), if blocking => {
                pick = failover.decide(failover_query, failover.deadline(CHOICE_TIMEOUT)).await;
                options.meta.min_index = 0;
                continue;
            }
        };

        let gone_at = match &reply {
            Ok((reply, false)) => Some(reply.index().unwrap_or_default()),
            _ => None,
        };
        let next = match gone_at {
            // Boxed to keep the future small: few requests wait for it.
            Some(index) => {
                Box::pin(failover.settle(
                    failover_query,
                    &pick,
                    index,
                    end.max(failover.deadline(SETTLE_TIMEOUT)),
                ))
                .await
            }
            None if pick.change_count.is_some() => {
                failover
                    .decide(failover_query, failover.deadline(CHOICE_TIMEOUT))
                    .await
            }
            None => return reply.map(|(reply, _)| reply),
        };

        if next.change_count.is_some() && next.datacenter != pick.datacenter {
            pick = next;
            options.meta.min_index = 0;
            continue;
        }
        if let Some(index) = gone_at
            && blocking
            && failover.is_back(failover_query, &pick, index)
        {
            options.meta.min_index = 0;
            continue;
        }

        let Some(turn) = pick.change_count else {
            return reply.map(|(reply, _)| reply);
        };
        if has_turn && min_index >> INDEX_BITS > turn_bits(turn) {
            // The index is from another agent, or from before a restart. A client that keeps its
            // highest index must not spin.
            tokio::time::sleep(wait.min(FOREIGN_INDEX_DELAY)).await;
        }
        let datacenter = pick.datacenter.as_deref().unwrap_or(failover.datacenter());
        return reply.map(|(reply, _)| {
            let reply = if pick.datacenter.is_some() || has_turn {
                outer_index(reply, turn)
            } else {
                reply
            };
            reply.header(DATACENTER, datacenter)
        });
    }
    Err(Failure::of(
        Reason::Unreachable,
        "the service fails over between datacenters too fast to answer; retry",
    ))
}

/// Options for one of several attempts.
fn copy(options: &Options) -> Options {
    Options {
        meta: options.meta.clone(),
        max_stale: options.max_stale,
        cached: options.cached,
        filter: options.filter.clone(),
    }
}

/// Low bits of an index that hold the other datacenter's index. The bits above are the turn.
/// Together 53 bits, which JSON clients keep exactly.
const INDEX_BITS: u32 = 40;
/// Delay of the response to an index of a turn that this agent has not reached.
const FOREIGN_INDEX_DELAY: Duration = Duration::from_secs(1);
/// Number of distinct turns.
const TURN_COUNT: u64 = 1 << 13;

/// The other datacenter's index, if the client's index is from this turn.
fn inner_index(index: u64, turn: u64) -> Option<u64> {
    (index >> INDEX_BITS == turn_bits(turn)).then_some(index & ((1 << INDEX_BITS) - 1))
}

/// Never 0: those bits are 0 in indexes of the local datacenter.
fn turn_bits(turn: u64) -> u64 {
    1 + turn % (TURN_COUNT - 1)
}

/// Makes the index valid in this turn only, so that blocking queries with an index of another turn
/// or datacenter return at once.
fn outer_index(reply: Reply, turn: u64) -> Reply {
    let index =
        turn_bits(turn) << INDEX_BITS | (reply.index().unwrap_or(1) & ((1 << INDEX_BITS) - 1));
    reply.header(crate::message::reply::INDEX, &index.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_index_is_of_one_turn() {
        for (turn, index) in [(0, 1), (1, 1), (1, 77), (8190, 5), (8191, 5)] {
            let reply = outer_index(
                Reply::empty().header(crate::message::reply::INDEX, &index.to_string()),
                turn,
            );
            let outer: u64 = reply.headers["x-consul-index"]
                .to_str()
                .unwrap()
                .parse()
                .unwrap();
            assert!(
                outer >> INDEX_BITS > 0 && outer < 1 << 53,
                "no index of our own"
            );
            assert_eq!(inner_index(outer, turn), Some(index));
            assert_eq!(inner_index(outer, turn + 1), None);
            assert_eq!(inner_index(index, turn), None);
        }
    }
}
