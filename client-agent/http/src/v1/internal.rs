//! `/v1/internal/*`: rights of other datacenters, replicated key prefixes, and services that are
//! read across datacenters.

pub(crate) mod connect;
pub(crate) mod link_status;
pub(crate) mod reach;
pub(crate) mod resolve;
mod sight;
pub(super) mod tallies;
pub(crate) mod ui;

use std::time::Duration;

use causeway_agent::resolver::runtime::RemoteServices;
use causeway_api::documents::exports::{Export, Exports, Replica};
use causeway_api::render::Seq;
use causeway_proto::access::{Access, HIDDEN, Kind, Permission};
use causeway_proto::status::status_client::StatusClient;
use causeway_proto::status::{ExportsRequest, Reader, ReplicationRequest};
use http::HeaderName;
use serde::Serialize;

use super::health::steering::way;
use crate::call::{Call, call_once};
use crate::message::failure::Failure;
use crate::message::reply::Reply;

/// Rights of all datacenters in this one, or, with `?dc=`, those of this one there.
pub(crate) async fn exports(call: &Call<'_>) -> Result<Reply, Failure> {
    let meta = call.meta()?;
    // The comparison asks every server, and waits for a silent one.
    let request = ExportsRequest {
        with_pending: call.params.flag("pending")?,
        ..ExportsRequest::default()
    };
    let (reply, _) = call_once!(call, meta, StatusClient<_>, exports, request)?;
    let mut rules = Vec::from_iter(reply.rules.iter().map(Export::from));
    let mut is_filtered = false;
    for rule in &mut rules {
        is_filtered |= hide_names(call, Kind::Service, &mut rule.services);
        is_filtered |= hide_names(call, Kind::Node, &mut rule.from_nodes);
    }
    let exports = Exports {
        datacenter: reply.datacenter,
        open: reply.open,
        rules,
        pending: reply.pending,
    };
    Ok(call.json(&exports)?.filtered(is_filtered))
}

/// Replaces the names and prefixes that the token may not read by one word, since an empty list has
/// another meaning. Returns whether there were any.
fn hide_names(call: &Call<'_>, kind: Kind, names: &mut Vec<String>) -> bool {
    let count = names.len();
    names.retain(|pattern| {
        let name = pattern.trim_end_matches('*');
        name.is_empty() || call.may(|token| token.allows(Permission::Of(kind, name, Access::Read)))
    });
    let is_filtered = names.len() < count;
    if is_filtered {
        names.push(HIDDEN.to_owned());
    }
    is_filtered
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct ReaderJson<'a> {
    datacenter: &'a str,
    /// Whether it follows changes. Otherwise it reads from time to time.
    follows: bool,
    /// Milliseconds since its last read began or ended.
    ago_ms: u64,
}

impl<'a> From<&'a Reader> for ReaderJson<'a> {
    fn from(reader: &'a Reader) -> Self {
        Self {
            datacenter: &reader.datacenter,
            follows: reader.follows,
            ago_ms: reader.ago_ms,
        }
    }
}

/// Other datacenters that read a service of this datacenter, or of `?dc=`.
pub(crate) async fn readers(call: &Call<'_>) -> Result<Reply, Failure> {
    let meta = call.meta()?;
    let request = ExportsRequest {
        readers_of: call.named("Missing service name")?.to_owned(),
        ..ExportsRequest::default()
    };
    let (reply, _) = call_once!(call, meta, StatusClient<_>, exports, request)?;
    call.json(&Seq(reply.readers.iter().map(ReaderJson::from)))
}

/// Number of services without a healthy instance here that no other datacenter has been asked for
/// yet.
const UNASKED: HeaderName = HeaderName::from_static("x-causeway-unasked");
/// Timeout for finding datacenters that have a service.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct RemoteServiceJson<'a> {
    service: &'a str,
    datacenter: &'a str,
}

/// Services of this datacenter that another one currently answers for.
pub(crate) async fn elsewhere(call: &Call<'_>) -> Result<Reply, Failure> {
    let Some(resolver) = &call.ctx.resolver else {
        return call.json(&Seq(std::iter::empty::<()>()));
    };
    let reader = resolver.reader(call.meta()?.token.as_deref()).await;
    let resolver = reader.resolver_of_all();

    let RemoteServices {
        mut found,
        unchecked: unasked,
    } = resolver
        .remote_services(resolver.deadline(LOOKUP_TIMEOUT), |to| {
            way(call, resolver, call.local_asker(), to)
        })
        .await;
    let is_seen = |service: &str| call.may(|authorizer| authorizer.service(service, Access::Read));
    found.retain(|(service, _)| is_seen(service));
    let unasked = unasked.iter().filter(|service| is_seen(service)).count();
    let reply = call.json(&Seq(found.iter().map(|(service, datacenter)| {
        RemoteServiceJson {
            service,
            datacenter,
        }
    })))?;
    Ok(reply.header(UNASKED, &unasked.to_string()))
}

pub(crate) async fn replication(call: &Call<'_>) -> Result<Reply, Failure> {
    let meta = call.meta()?;
    let (reply, _) = call_once!(
        call,
        meta,
        StatusClient<_>,
        replication,
        ReplicationRequest {}
    )?;
    call.json(&reply.copies.iter().map(Replica::from).collect::<Vec<_>>())
}
