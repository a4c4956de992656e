//! `/v1/health/*`: checks, and instances of services with their health.

mod listing;
mod read;
mod resolved;
mod rows;
pub(super) mod steering;

use std::sync::Arc;

use causeway_agent::resolver::runtime::Selection;
use causeway_agent::resolver::{Matcher, Place, Request, RuleError};
use causeway_api::filter_fields;
use causeway_api::render::CheckJson;
use causeway_proto::health::health_client::HealthClient;
use causeway_proto::health::{
    ChecksInStateRequest, ChecksReply, NodeChecksRequest, ServiceChecksRequest,
};
use causeway_proto::meta::ResponseMeta;
use causeway_proto::name::ANY;
use causeway_proto::selector::{Selector, normalized};

use self::listing::Query;
use crate::call::{Call, headed, read};
use crate::message::failure::Failure;
use crate::message::params::Options;
use crate::message::reply::Reply;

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
    let mut options = call.list_options()?;
    let request = NodeChecksRequest {
        node: call.named("Missing node name")?.to_owned(),
    };
    let (reply, answer) = read!(call, &mut options, HealthClient<_>, node_checks, request)?;
    list(call, &reply, &answer, &options)
}

pub(crate) async fn checks(call: &Call<'_>) -> Result<Reply, Failure> {
    let mut options = call.list_options()?;
    let request = ServiceChecksRequest {
        service: call.named("Missing service name")?.to_owned(),
        node_meta: call.params.node_meta(),
        near: call.near(),
    };
    let (reply, answer) = read!(call, &mut options, HealthClient<_>, service_checks, request)?;
    list(call, &reply, &answer, &options)
}

pub(crate) async fn state(call: &Call<'_>) -> Result<Reply, Failure> {
    let mut options = call.list_options()?;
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
        None => Box::pin(without_rules(call, &request, options)).await,
    }
}

/// Asks the servers for the service that the request names.
async fn without_rules(
    call: &Call<'_>,
    request: &Request,
    options: Options,
) -> Result<Reply, Failure> {
    let selection = Selection::without_rules(&call.ctx.info.datacenter, request)?;
    let query = Query::new(call, None, options);
    let listing = query
        .read(&selection, query.options.meta.min_index, 0)
        .await?;
    Ok(query.render(&selection, &listing).await?.0)
}
