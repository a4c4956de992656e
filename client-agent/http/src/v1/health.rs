//! `/v1/health/*`: checks, and instances of services with their health.

mod inventory;
pub(crate) mod resolved;
pub(super) mod steering;
mod streamed;
mod variant;

use std::borrow::Borrow;
use std::sync::Arc;

use causeway_agent::resolver::runtime::{Resolver, Selection};
use causeway_agent::resolver::{Matcher, Place, Request, RuleError, TargetId, UNRESOLVED};
use causeway_api::filter_fields;
use causeway_api::render::{CheckJson, ServiceHealthJson};
use causeway_proto::catalog::ServiceHealth;
use causeway_proto::health::health_client::HealthClient;
use causeway_proto::health::{
    ChecksInStateRequest, ChecksReply, NodeChecksRequest, ServiceChecksRequest, ServiceHealthReply,
    ServiceHealthRequest,
};
use causeway_proto::meta::ResponseMeta;
use causeway_proto::name::ANY;
use causeway_proto::selector::{Selector, normalized};
use causeway_tunnel::Demand;
use causeway_tunnel::host::Host;

use self::streamed::Instances;
use crate::call::{Call, headed, read, view};
use crate::message::failure::Failure;
use crate::message::params::Options;
use crate::message::reply::{BACKEND, Reply};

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

impl From<RuleError> for Failure {
    fn from(error: RuleError) -> Self {
        Self::internal(error.to_string())
    }
}

/// The lookup that the path and the parameters describe.
pub(super) fn request(call: &Call<'_>, options: &Options) -> Result<Request, Failure> {
    let service = call.named("Missing service name")?;
    let filter = Some(call.params.get("filter")).filter(|text| !text.is_empty());
    let selector = Selector {
        tags: normalized(call.params.all("tag")),
        node_meta: call.params.node_meta(),
        filters: filter.into_iter().map(str::to_owned).collect(),
        only_passing: call.params.flag("passing")?,
        ..Selector::default()
    };
    let place = match options.meta.datacenter.as_deref() {
        Some(ANY) if call.ctx.resolver.is_some() => Place::Any,
        Some(name) => Place::Datacenter(name.to_lowercase().into()),
        None if call.params.get("dc").is_empty() => Place::Default,
        None => Place::Datacenter(call.ctx.info.datacenter.as_str().into()),
    };
    Ok(Request {
        service: service.to_lowercase().into(),
        subset: Arc::from(call.params.get("subset")),
        place,
        matcher: Matcher::new(selector)?,
    })
}

pub(crate) async fn service(call: &Call<'_>) -> Result<Reply, Failure> {
    let options = call.options()?;
    let request = request(call, &options)?;
    match &call.ctx.resolver {
        Some(resolver) => resolved::query(call, resolver, &request, options).await,
        None => {
            let selection = Selection::without_rules(&call.ctx.info.datacenter, &request)?;
            Ok(query_target(call, &selection, options, Role::Only)
                .await?
                .reply)
        }
    }
}

/// The part that a target has in a response.
#[derive(Clone, Copy, PartialEq)]
enum Role<'a> {
    /// It answers, whatever its health.
    Only,
    /// Another one takes over if it has no healthy instance.
    Replaceable,
    /// It is only listed, and this one answers.
    Bypassed(&'a TargetId),
}

/// Lists the instances of a target. Unhealthy ones are included unless the request has `passing`.
async fn instances<E: Borrow<ServiceHealth> + Sync>(
    call: &Call<'_>,
    selection: &Selection,
    entries: &[E],
    (options, is_current): (&Options, bool),
    role: Role<'_>,
) -> Result<Reply, Failure> {
    let target = &selection.target;
    let datacenter = &*target.id.datacenter;
    let named = selection.plan.request.matcher.selector();
    // A list with failing instances is for monitoring, and stays whole.
    let area = named
        .only_passing
        .then(|| {
            selection
                .plan
                .area(target, entries.iter().map(Borrow::borrow))
        })
        .flatten();
    let is_listed = |entry: &&ServiceHealth| {
        let is_near = area.as_ref().is_none_or(|area| area.contains(entry));
        // The request's own filter is applied to the entries as they are rendered.
        let is_in_subset =
            target.id.subset.is_empty() || target.matcher.check_scope(datacenter, entry).is_ok();
        let is_passing = |service| named.check_health(service, &entry.checks).is_ok();
        is_in_subset
            && is_near
            && (!named.only_passing || entry.service.as_ref().is_some_and(is_passing))
    };
    let marked: Vec<ServiceHealth>;
    let mut listed: Vec<&ServiceHealth> = entries
        .iter()
        .map(Borrow::borrow)
        .filter(is_listed)
        .collect();
    if let Role::Bypassed(by) = role {
        marked = listed
            .iter()
            .map(|entry| inventory::bypassed(entry, by))
            .collect();
        listed = marked.iter().collect();
    }

    let mut rendering = call.rendering(&options.meta);
    if let Some(tunnel) = call.tunnel_to(datacenter) {
        // The tunnel does not listen for instances that connections leave out.
        let only_passing = *target.named_subset != *UNRESOLVED
            && call
                .ctx
                .resolver
                .as_ref()
                .is_some_and(Resolver::dns_only_passing);
        let matcher = target.matcher.clone().with_only_passing(only_passing);
        let healthy = listed
            .iter()
            .copied()
            .filter(|entry| matcher.check(datacenter, entry).is_ok());
        let demand = Demand::of(healthy, is_current);
        rendering.virtual_address = call
            .virtual_address(tunnel, &Host::of_target(target, named.clone()), &demand)
            .await;
    }
    let entries = listed
        .iter()
        .filter_map(|entry| ServiceHealthJson::new(entry, rendering));
    call.list(
        entries,
        options.filter.as_ref(),
        &filter_fields::SERVICE_HEALTH,
    )
}

/// The response for one target.
struct Listing {
    reply: Reply,
    /// Whether the target can serve. That is checked only if it is [`Role::Replaceable`].
    can_serve: bool,
    /// The fingerprint of the agent's corrections, or 0.
    corrections: u64,
}

/// The request for the instances of a target.
fn server_request(call: &Call<'_>, selection: &Selection) -> ServiceHealthRequest {
    let target = &selection.target;
    ServiceHealthRequest {
        // Consul, behind a gateway, may need the spelling of the request.
        service: match target.id.service == selection.plan.request.service {
            true => call.rest.clone(),
            false => target.id.service.to_string(),
        },
        tags: call.params.all("tag").map(str::to_owned).collect(),
        node_meta: target.matcher.selector().node_meta.clone(),
        near: call.near(),
    }
}

/// Asks for the instances of a target, in the datacenter of the options.
async fn query_target(
    call: &Call<'_>,
    selection: &Selection,
    mut options: Options,
    role: Role<'_>,
) -> Result<Listing, Failure> {
    let target = &selection.target;
    let name = &*target.id.service;
    let request = server_request(call, selection);
    let local_views = call
        .ctx
        .resolver
        .as_ref()
        .filter(|_| !options.remote())
        .map(Resolver::views);
    if let Some(found) = view::service(
        call,
        &request.service,
        &request.tags,
        &request.node_meta,
        &options,
    )
    .await?
    {
        let frozen = local_views.filter(|_| found.age.is_some());
        let is_wanted =
            |entry: &ServiceHealth| view::matches(entry, &request.tags, &request.node_meta);
        let corrections = frozen.map_or(0, |views| views.corrections_of(name, is_wanted));
        let reply = instances(
            call,
            selection,
            &found.instances,
            (&options, found.age.is_none()),
            role,
        )
        .await?;
        return Ok(Listing {
            reply: view::headed(reply, &found, &options),
            can_serve: true,
            corrections,
        });
    }

    let (mut reply, answer) = match from_memory(call, &options, &request).await {
        Some(read) => read,
        None => match Box::pin(streamed::read(call, &mut options, request)).await? {
            (Instances::Server(reply), answer) => (reply, answer),
            (Instances::View(found), answer) => {
                let can_serve =
                    role != Role::Replaceable || found.iter().any(|entry| target.admits(entry));
                let list = instances(call, selection, &found, (&options, true), role).await?;
                let reply = headed(list, &answer, &options).header(BACKEND, "streaming");
                return Ok(Listing {
                    reply,
                    can_serve,
                    corrections: 0,
                });
            }
        },
    };
    // The view of a service that does not exist has the index of all names.
    let older = view::for_leader_if_older(call, name, (&options, &answer), |live| {
        if live.value.instances.is_empty() {
            0
        } else {
            live.index
        }
    });
    let mut answer = answer;
    if let Some(mut options) = older {
        let request = server_request(call, selection);
        if let Ok(newer) = Box::pin(from_server(call, &mut options, request)).await {
            (reply, answer) = newer;
        }
    }
    let frozen = local_views.filter(|_| !answer.known_leader);
    let corrections = frozen.map_or(0, |views| views.correct(&mut reply.instances));
    let can_serve =
        role != Role::Replaceable || reply.instances.iter().any(|entry| target.admits(entry));
    let list = instances(call, selection, &reply.instances, (&options, true), role).await?;
    Ok(Listing {
        reply: headed(list, &answer, &options),
        can_serve,
        corrections,
    })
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
