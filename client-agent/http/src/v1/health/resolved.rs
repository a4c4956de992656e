//! `/v1/health/service` with the rules of `service-resolver` entries: asks the target that answers
//! now, and gives blocking queries an index that changes with the target.

use std::sync::Arc;
use std::time::Duration;

use causeway_agent::acl::Permissions;
use causeway_agent::resolver::runtime::{ClientResolver, Resolver, Selection, Variant};
use causeway_agent::resolver::{Place, Request};
use causeway_proto::access::Access;
use causeway_proto::meta::{Consistency, MAX_WAIT};
use causeway_proto::rejection::Reason;
use http::HeaderName;

use super::steering::for_client;
use super::{Role, instances, inventory, query_target, variant};
use crate::call::{Call, view};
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
/// About as many steps as a query takes. They cost microseconds on an idle agent.
const YIELDS_PER_TURN: usize = 8;
/// The datacenter that answered, for services that can fail over.
const DATACENTER: HeaderName = HeaderName::from_static("x-causeway-datacenter");

/// The instances that a decision may rest on.
#[derive(Clone, Copy)]
pub(crate) enum Concerns<'a> {
    /// Those of one service.
    Service(&'a str),
    /// Those of any service. The caller removes the services that the client must not see.
    AllServices,
    /// Those to which a drain may move the client.
    Destinations,
    /// Some that the client may not be allowed to see.
    Hidden,
}

/// Decisions with the client's own token. `None`: the agent's decisions apply. They do if they rest
/// on every instance, and tell the client nothing about a service that is hidden from it.
pub(crate) async fn client_resolver(
    call: &Call<'_>,
    resolver: &Resolver,
    concerns: Concerns<'_>,
) -> Option<Arc<ClientResolver>> {
    let acls = call.ctx.acls.as_ref()?;
    let token = call.meta().ok()?.token;
    if token.as_deref() == acls.tokens().dns().as_deref() {
        return None;
    }

    // A token that does not exist gets no views: whichever datacenter is asked refuses it.
    let identity = acls.resolve(token.as_deref()).await.ok()?;
    let can_share = match concerns {
        Concerns::Service(name) => {
            identity.authorizer.service(name, Access::Read) && resolver.sees_all_of(Some(name))
        }
        Concerns::AllServices => resolver.sees_all_of(None),
        Concerns::Destinations => {
            let permissions = acls.permissions(token.as_deref(), Duration::MAX).await;
            resolver.sees_all_of(None)
                && permissions.is_ok_and(|all| all.read_every_instance(resolver.datacenter()))
        }
        Concerns::Hidden => false,
    };
    (!can_share).then(|| resolver.for_token(token))
}

/// As [`client_resolver`], for a request. One that cannot fail over needs no views.
async fn resolver_for(
    call: &Call<'_>,
    resolver: &Resolver,
    request: &Request,
) -> Option<Arc<ClientResolver>> {
    let plan = resolver
        .rules()
        .plan(request)
        .ok()
        .filter(|plan| plan.can_fail_over())?;
    // The outcome of a condition on nodes would tell about those that the client may not read.
    let selector = request.matcher.selector();
    let tests_nodes = selector.has_filters() || !selector.node_meta.is_empty();
    let concerns = if plan.names_other_services() || tests_nodes {
        Concerns::Hidden
    } else {
        Concerns::Service(&request.service)
    };
    // Boxed to keep the future of other requests small.
    Box::pin(client_resolver(call, resolver, concerns)).await
}

/// The options for asking one target. `turn`: the change count that the client's indexes carry.
fn options_for(
    call: &Call<'_>,
    options: &Options,
    selection: &Selection,
    turn: Option<u64>,
) -> Options {
    let mut there = options.clone();
    if !matches!(selection.plan.request.place, Place::Datacenter(_)) {
        let datacenter = &*selection.target.id.datacenter;
        there.meta.datacenter = (!selection.plan.is_own(datacenter)).then(|| datacenter.to_owned());
    }

    if let Some(turn) = turn {
        // An index is valid only for the target and the turn that it came from.
        there.meta.min_index = inner_index(options.meta.min_index, turn).unwrap_or_default();
        if selection.is_fallback
            && there.meta.consistency != Consistency::Consistent
            && there.meta.min_index == 0
        {
            // Failover keeps a view of it.
            there.cached = call.ctx.views.is_some();
        }
    }
    there
}

/// Waits for the first rules of the agent. If its servers cannot answer at all, the client gets
/// their own error, which programs recognise.
async fn await_rules(
    call: &Call<'_>,
    resolver: &Resolver,
    request: &Request,
    options: &Options,
) -> Result<(), Failure> {
    let probe = async {
        let whole = Request {
            subset: Arc::default(),
            ..request.clone()
        };
        let selection = Selection::without_rules(resolver.datacenter(), &whole)?;
        let mut there = options_for(call, options, &selection, None);
        there.meta.min_index = 0;
        query_target(call, &selection, there, Role::Only).await?;
        Ok(resolver
            .require_rules(resolver.deadline(CHOICE_TIMEOUT))
            .await?)
    };
    tokio::select! {
        Ok(()) = resolver.require_rules(resolver.deadline(MAX_WAIT)) => Ok(()),
        result = probe => result,
    }
}

/// Lets woken queries continue one at a time, behind all other work. A drain wakes thousands, which
/// would together delay the heartbeats of views until those count as broken.
async fn take_turn() {
    static TURN: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());
    let _turn = TURN.lock().await;
    for _ in 0..YIELDS_PER_TURN {
        tokio::task::yield_now().await;
    }
}

/// Asks the target that currently answers a request. A blocking query returns when that changes.
pub(super) async fn query(
    call: &Call<'_>,
    resolver: &Resolver,
    request: &Request,
    mut options: Options,
) -> Result<Reply, Failure> {
    if resolver.awaits_rules() {
        // Boxed to keep the future of other requests small.
        Box::pin(await_rules(call, resolver, request, &options)).await?;
    }
    let shared = resolver;
    let mut own = match call.ctx.acls {
        Some(_) => resolver_for(call, resolver, request).await,
        None => None,
    };
    let deadline = || shared.deadline(CHOICE_TIMEOUT);
    let resolver: &Resolver = own.as_deref().map_or(shared, |own| own);
    let mut selection = resolver.decide(request, deadline()).await?;
    let min_index = options.meta.min_index;
    // Clients choose their own timeouts by `wait`.
    let wait = if min_index > 0 {
        options.meta.wait_time(0.0)
    } else {
        Duration::ZERO
    };
    let end = resolver.deadline(wait.min(TAKEOVER_TIMEOUT));
    // A client that has followed a failover keeps getting indexes with a turn, so that they do not
    // fall when the service comes back.
    let has_turn = (1..TURN_COUNT).contains(&(min_index >> INDEX_BITS));

    for _ in 0..MAX_FAILOVERS {
        // A healthy datacenter must not be left for one in which this client sees nothing. A drain
        // may begin while the client waits.
        if own.is_none() && selection.plan.is_steered() {
            own = Box::pin(client_resolver(call, shared, Concerns::Destinations)).await;
            if let Some(own) = &own {
                selection = own.decide(request, deadline()).await?;
            }
        }
        let resolver: &Resolver = own.as_deref().map_or(shared, |own| own);
        let decide = || resolver.decide(request, deadline());
        let decided = selection;
        selection = for_client(call, resolver, decided.clone()).await;
        let key = || variant::key(call, &options);
        let own_target = (selection.target.id != decided.target.id).then_some(&selection.target.id);
        let last = shared
            .variants()
            .update(key, |variant| variant.target = own_target.cloned());
        let turn_of = |(variant, changes): &(Variant, u64)| {
            let is_needed = selection.is_diverted() || has_turn || variant.corrections != 0;
            is_needed.then(|| selection.turn() + changes)
        };

        let blocking = options.meta.min_index > 0;
        let turn = turn_of(&last);
        // There is no count while no datacenter has the service.
        let may_move = selection.plan.can_fail_over()
            && (selection.change_count.is_some()
                || min_index > 0
                || resolver.unread_fallback(&selection).is_some());
        let there = options_for(call, &options, &selection, turn);

        let read = async {
            if inventory::applies(&selection) {
                // Boxed to keep the future of other requests small.
                return Box::pin(inventory::query(call, &selection, there)).await;
            }
            let role = if may_move {
                Role::Replaceable
            } else {
                Role::Only
            };
            Ok((query_target(call, &selection, there, role).await?, 0))
        };
        let reply = tokio::select! {
            reply = read => Some(reply),
            () = resolver.wait_for_change(&selection), if blocking => None,
            () = variant::until_steered_elsewhere(call, resolver, &decided, &selection), if blocking => None,
            () = variant::until_corrected(call, shared.views(), &selection, &options, &last.0), if blocking => None,
        };
        let Some(reply) = reply else {
            take_turn().await;
            selection = decide().await?;
            options.meta.min_index = 0;
            continue;
        };

        let corrections = reply
            .as_ref()
            .map_or(last.0.corrections, |(listing, _)| listing.corrections);
        let turn = turn_of(
            &shared
                .variants()
                .update(key, |variant| variant.corrections = corrections),
        );
        let gone_at = match &reply {
            Ok((listing, _)) if !listing.can_serve => {
                Some(listing.reply.index().unwrap_or_default())
            }
            _ => None,
        };
        let next = match gone_at {
            Some(index) => {
                let deadline = end.max(resolver.deadline(SETTLE_TIMEOUT));
                // Boxed to keep the future small: few requests wait for it.
                Box::pin(resolver.settle(&selection, index, deadline)).await?
            }
            None if selection.change_count.is_some() => decide().await?,
            None if turn.is_some() => selection.clone(),
            None => return reply.map(|(listing, _)| listing.reply),
        };
        let target = for_client(call, resolver, next.clone()).await.target;

        if next.change_count.is_some() && target.id != selection.target.id {
            selection = next;
            options.meta.min_index = 0;
            continue;
        }
        if blocking && gone_at.is_some_and(|index| resolver.is_back(&selection, index)) {
            selection = decided;
            options.meta.min_index = 0;
            continue;
        }

        let (listing, local_index) = reply?;
        if !listing.can_serve
            && let Some(datacenter) = resolver.unread_fallback(&next)
        {
            return Err(Failure::of(
                Reason::Overloaded,
                format!(
                    "the service has no suitable instance here, and those of {datacenter} are not \
                     known yet; retry"
                ),
            ));
        }
        let mut reply = listing.reply;
        if let Some(turn) = turn {
            if has_turn && min_index >> INDEX_BITS > turn_bits(turn) {
                // The index is from another agent, or from before a restart. A client that keeps its
                // highest index must not spin.
                tokio::time::sleep(wait.min(FOREIGN_INDEX_DELAY)).await;
            }
            reply = outer_index(reply, local_index, turn);
        }
        if selection.change_count.is_some() {
            reply = reply.header(DATACENTER, &selection.target.id.datacenter);
        }
        return Ok(reply);
    }
    Err(Failure::of(
        Reason::Unreachable,
        "the service fails over between datacenters too fast to answer; retry",
    ))
}

/// Answers from the agent's view under the current rules, in place of a stored response of this
/// index and age. `None`: see [`view::newer_than`].
pub(crate) async fn from_newer_view(
    call: &Call<'_>,
    permissions: Option<&Permissions>,
    (index, age): (u64, Duration),
) -> Option<Reply> {
    let resolver = call.ctx.resolver.as_ref()?;
    let options = call.options().ok()?;
    let request = super::request(call, &options).ok()?;
    let own = resolver_for(call, resolver, &request).await;
    let resolver: &Resolver = own.as_deref().map_or(resolver, |own| own);
    let selection = resolver
        .decide(&request, resolver.deadline(SETTLE_TIMEOUT))
        .await
        .ok()?;
    let target = &selection.target;
    let (datacenter, service) = (&*target.id.datacenter, &*target.id.service);
    let mut found = view::newer_than(
        call,
        permissions,
        (datacenter, service),
        (index % (1 << INDEX_BITS), age),
    )?;
    found
        .instances
        .retain(|entry| target.matcher.check_scope(datacenter, entry).is_ok());
    let there = options_for(call, &options, &selection, None);
    let list = instances(
        call,
        &selection,
        &found.instances,
        (&there, false),
        Role::Only,
    )
    .await;
    let mut reply = view::headed(list.ok()?, &found, &there);
    if selection.is_diverted() || index >> INDEX_BITS > 0 {
        let key = || variant::key(call, &options);
        let (_, changes) = call.ctx.resolver.as_ref()?.variants().update(key, |_| {});
        reply = outer_index(reply, 0, selection.turn() + changes);
    }
    if selection.change_count.is_some() {
        reply = reply.header(DATACENTER, datacenter);
    }
    Some(reply)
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
/// or datacenter return at once. `added`: the index of a second part of the list.
fn outer_index(reply: Reply, added: u64, turn: u64) -> Reply {
    let inner = reply.index().unwrap_or(1).wrapping_add(added);
    let index = turn_bits(turn) << INDEX_BITS | (inner & ((1 << INDEX_BITS) - 1));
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
                0,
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
