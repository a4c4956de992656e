//! `/v1/catalog/*`: nodes, services and datacenters.

mod listed;
mod names;

use causeway_agent::resolver::Matcher;
use causeway_api::decode::{DecodeError, Fields};
use causeway_api::render::{NodeJson, Object, Rendering, Seq, ServiceJson, ServiceNodeJson};
use causeway_api::values;
use causeway_api::{decode, filter_fields};
use causeway_proto::catalog::catalog_client::CatalogClient;
use causeway_proto::catalog::{
    DatacentersRequest, DeregisterRequest, ListNodesRequest, NodeServicesRequest, RegisterRequest,
    ServiceNodesRequest,
};
use causeway_proto::health::ServiceHealthRequest;
use causeway_proto::selector::{Selector, normalized};
use causeway_tunnel::host::Host;
use serde::Serialize;

use super::no_effect;
use crate::call::coalesce::QueryKey;
use crate::call::responses::cached;
use crate::call::view::{Found, Read, now};
use crate::call::{
    Call, MAX_RESPONSE_BYTES, call_once, filtered_by_name, headed, once, read, view,
};
use crate::message::failure::Failure;
use crate::message::params::Options;
use crate::message::reply::Reply;

pub(crate) use self::listed::services;

fn malformed(error: DecodeError) -> Failure {
    Failure::bad(format!("Request decode failed: {error}"))
}

/// The datacenter of a write: from the URL, else from the body.
fn body_datacenter(call: &Call<'_>, fields: &Fields<'_>) -> Result<Option<String>, Failure> {
    let named = match call.params.get("dc") {
        "" => fields.text("Datacenter").map_err(malformed)?,
        dc => dc.to_owned(),
    };
    crate::message::params::datacenter(&named, &call.ctx.info.datacenter)
}

pub(crate) fn registration(fields: &Fields<'_>) -> Result<RegisterRequest, DecodeError> {
    fields.understood(&[
        "Datacenter",
        "ID",
        "Node",
        "Address",
        "TaggedAddresses",
        "NodeMeta",
        "Locality",
        "Service",
        "Check",
        "Checks",
        "SkipNodeUpdate",
        "Token",
    ])?;

    let node = decode::catalog_node(fields, "NodeMeta")?;
    let service = fields
        .object("Service")?
        .map(|f| decode::catalog_service(&f))
        .transpose()?;

    let mut checks = Vec::new();
    if let Some(check) = fields.object("Check")? {
        checks.push(decode::catalog_check(&check)?);
    }
    for value in fields.list("Checks")? {
        checks.push(decode::catalog_check(&Fields::of(value, false)?)?);
    }
    for check in &mut checks {
        if check.node.is_empty() {
            check.node.clone_from(&node.name);
        }
        if check.status.is_empty() {
            "critical".clone_into(&mut check.status);
        }
        if let Some(service) = service.as_ref().filter(|s| s.id == check.service_id) {
            check.service_name.clone_from(&service.name);
            check.service_tags.clone_from(&service.tags);
        }
    }

    Ok(RegisterRequest {
        node: Some(node),
        service,
        checks,
        skip_node_update: fields.flag("SkipNodeUpdate")?,
    })
}

pub(crate) async fn register(call: &Call<'_>) -> Result<Reply, Failure> {
    let mut meta = call.meta()?;
    let value = decode::parse(&call.body).map_err(malformed)?;
    let fields = Fields::of(&value, false).map_err(malformed)?;
    meta.datacenter = body_datacenter(call, &fields)?;
    let request = registration(&fields).map_err(malformed)?;
    match &request.node {
        Some(node) if node.name.is_empty() => return Err(Failure::internal("Must provide node")),
        Some(node) if node.address.is_empty() && !request.skip_node_update => {
            return Err(Failure::internal(
                "Must provide address if SkipNodeUpdate is not set",
            ));
        }
        _ => {}
    }
    if !call.params.flag("verbatim")? {
        values::registration(&request)
            .map_err(|error| Failure::bad(format!("Invalid registration: {error}")))?;
    }

    let notice = fields.get("Service").and_then(no_effect::of_service);
    let name = match &request.service {
        Some(service) if notice.is_some() => service.name.clone(),
        _ => String::new(),
    };

    // A server in this process writes if it can, else any other one.
    let written = async |request: RegisterRequest| {
        if let Some(memory) = call.ctx.in_process()
            && let Some(written) = memory.register(&meta, &request).await
        {
            return written.map(tonic::Response::new);
        }
        let mut client =
            CatalogClient::new(call.channel()).max_decoding_message_size(MAX_RESPONSE_BYTES);
        Box::pin(client.register(meta.request(request))).await
    };
    once(&meta, written(request)).await?;

    let reply = call.json(&true)?;
    Ok(no_effect::report(reply, &name, notice))
}

pub(crate) async fn deregister(call: &Call<'_>) -> Result<Reply, Failure> {
    let mut meta = call.meta()?;
    let value = decode::parse(&call.body).map_err(malformed)?;
    let fields = Fields::of(&value, false).map_err(malformed)?;
    meta.datacenter = body_datacenter(call, &fields)?;
    // Consul before 0.7 needed an address.
    fields
        .understood(&[
            "Datacenter",
            "Node",
            "Address",
            "ServiceID",
            "CheckID",
            "Token",
        ])
        .map_err(malformed)?;
    let request = DeregisterRequest {
        node: fields.text("Node").map_err(malformed)?,
        service_id: fields.text("ServiceID").map_err(malformed)?,
        check_id: fields.text("CheckID").map_err(malformed)?,
    };
    if request.node.is_empty() {
        return Err(Failure::internal("Must provide node"));
    }
    call_once!(call, meta, CatalogClient<_>, deregister, request)?;
    call.json(&true)
}

pub(crate) async fn datacenters(call: &Call<'_>) -> Result<Reply, Failure> {
    // Each datacenter answers with what it knows itself, so `dc` is ignored.
    let meta = causeway_proto::meta::Meta {
        datacenter: None,
        ..call.meta()?
    };
    let fresh = async {
        let request = DatacentersRequest {};
        let (reply, _) = call_once!(call, meta, CatalogClient<_>, datacenters, request)?;
        Ok(reply.datacenters)
    };
    if !call.params.has("cached") {
        return call.json(&fresh.await?);
    }
    // The list needs no permission, so all tokens share it.
    let read = QueryKey::of_cached("/v1/catalog/datacenters", String::new(), None);
    let responses = &call.ctx.responses;
    let (names, age) = responses
        .recent(call.now, read, call.headers, fresh)
        .await?;
    Ok(cached::headed(call.json(&*names)?, age))
}

pub(crate) async fn nodes(call: &Call<'_>) -> Result<Reply, Failure> {
    let mut options = call.list_options()?;
    let request = ListNodesRequest {
        node_meta: call.params.node_meta(),
        near: call.near(),
    };
    let (reply, answer) = read!(call, &mut options, CatalogClient<_>, list_nodes, request)?;
    let rendering = call.rendering(&options.meta);
    let list = call.list(
        reply.nodes.iter().map(|n| NodeJson(n, rendering)),
        options.filter.as_ref(),
        &filter_fields::NODE,
    )?;
    Ok(headed(list, &answer, &options))
}

/// How to show the instances of a service, with the virtual address of the listed ones. The catalog
/// ignores `service-resolver` entries, and its responses have no health, so the agent's view
/// decides.
async fn rendering_of_service<'a>(
    call: &'a Call<'_>,
    options: &'a Options,
    service: &str,
    has_instances: bool,
) -> Rendering<'a> {
    let rendering = call.rendering(&options.meta);
    let datacenter = rendering.datacenter.to_lowercase();
    let address = async {
        let tunnel = call.asker().tunnel_to(&datacenter)?;
        if !has_instances {
            return None;
        }
        let resolver = call.ctx.resolver.as_ref()?;
        let matcher = Matcher::new(Selector {
            tags: normalized(call.params.all("tag")),
            node_meta: call.params.node_meta(),
            catalog_filter: call.params.get("filter").to_owned(),
            ..Selector::default()
        })
        .ok()?;
        let subset = resolver.rules().whole_subset(&service.to_lowercase());
        let host = Host::selection(&datacenter, service, subset, matcher.selector().clone());
        tunnel
            .decide_by_view(&host, &matcher, call.tunnel_deadline())
            .await
            .virtual_address()
    };
    // Boxed to keep the future of local requests small.
    Rendering {
        virtual_address: Box::pin(address).await,
        ..rendering
    }
}

async fn list_found(read: &Read<'_>, found: &Found) -> Result<Reply, Failure> {
    let Read {
        call,
        options,
        request,
        ..
    } = read;
    let has_instances = !found.instances.is_empty();
    let rendering = rendering_of_service(call, options, &request.service, has_instances).await;
    let parts = found
        .instances
        .iter()
        .filter_map(|e| Some((e.node.as_ref()?, e.service.as_ref()?)));
    let entries = parts.map(|(node, service)| ServiceNodeJson(node, service, rendering));
    let list = call.list(
        entries,
        options.filter.as_ref(),
        &filter_fields::SERVICE_NODE,
    )?;
    Ok(found.headed(list, options.cached))
}

pub(crate) async fn service(call: &Call<'_>) -> Result<Reply, Failure> {
    let mut options = call.list_options()?;
    let service = call.named("Missing service name")?.to_owned();
    let request = ServiceNodesRequest {
        service: service.clone(),
        tags: call.params.all("tag").map(str::to_owned).collect(),
        node_meta: call.params.node_meta(),
        near: call.near(),
    };
    let reader = match &call.ctx.resolver {
        Some(resolver) if options.cached || options.remote() => {
            Some(resolver.reader(options.meta.token.as_deref()).await)
        }
        _ => None,
    };
    let of_view = reader.as_ref().map(|reader| Read {
        call,
        reader: Some(reader),
        request: ServiceHealthRequest {
            service: service.clone(),
            tags: request.tags.clone(),
            node_meta: request.node_meta.clone(),
            near: request.near.clone(),
        },
        options: options.clone(),
        is_watch: false,
        is_chosen: false,
        corrections: 0,
    });
    // The index of a view also rises with health, so blocking queries wait at a server.
    if options.meta.min_index == 0
        && let Some(read) = &of_view
        && let Some(found) = Box::pin(read.ask_view(now())).await
    {
        return Box::pin(list_found(read, &found)).await;
    }
    let result = read!(
        call,
        &mut options,
        CatalogClient<_>,
        service_nodes,
        &request
    );
    let (mut reply, mut answer) = match (result, &of_view) {
        (Err(failure), Some(read)) => {
            let found = Box::pin(read.last_known(failure)).await?;
            return Box::pin(list_found(read, &found)).await;
        }
        (result, _) => result?,
    };
    of_view.inspect(Read::keep_for_outage);
    let older = view::for_leader_if_older(call, &service, (&options, &answer), |live| {
        let services = live.value.instances.iter().flat_map(|one| &one.service);
        services
            .map(|service| service.modify_index)
            .max()
            .unwrap_or(0)
    });
    if let Some(mut options) = older
        && let Ok(newer) = read!(call, &mut options, CatalogClient<_>, service_nodes, request)
    {
        (reply, answer) = newer;
    }
    let rendering =
        rendering_of_service(call, &options, &service, !reply.instances.is_empty()).await;
    let entries = reply
        .instances
        .iter()
        .filter_map(|entry| ServiceNodeJson::new(entry, rendering));
    let list = call.list(
        entries,
        options.filter.as_ref(),
        &filter_fields::SERVICE_NODE,
    )?;
    Ok(headed(list, &answer, &options))
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct NodeServices<N, T> {
    node: N,
    services: T,
}

pub(crate) async fn node(call: &Call<'_>) -> Result<Reply, Failure> {
    let mut options = call.options()?;
    let request = NodeServicesRequest {
        node: call.named("Missing node name")?.to_owned(),
    };
    let (reply, answer) = read!(call, &mut options, CatalogClient<_>, node_services, request)?;
    let Some(node) = &reply.node else {
        return Ok(headed(call.json(&())?, &answer, &options));
    };
    let rendering = call.rendering(&options.meta);
    let entries = reply.services.iter().map(|service| {
        (
            &service.id,
            ServiceJson {
                service,
                rendering,
                tags_null: false,
            },
        )
    });
    let node = NodeJson(node, rendering);
    let body = match &options.filter {
        None => call.json(&NodeServices {
            node,
            services: Object(entries),
        })?,
        Some(filter) => {
            filter.check(&filter_fields::SERVICE)?;
            let matching = filtered_by_name(entries, filter)?;
            call.json(&NodeServices {
                node,
                services: Object(matching.iter().map(|(id, value)| (id, value))),
            })?
        }
    };
    Ok(headed(body, &answer, &options))
}

pub(crate) async fn node_services(call: &Call<'_>) -> Result<Reply, Failure> {
    let mut options = call.options()?;
    let request = NodeServicesRequest {
        node: call.named("Missing node name")?.to_owned(),
    };
    let (reply, answer) = read!(call, &mut options, CatalogClient<_>, node_services, request)?;
    let Some(node) = &reply.node else {
        return Ok(headed(
            call.json(&NodeServices {
                node: (),
                services: (),
            })?,
            &answer,
            &options,
        ));
    };
    let rendering = call.rendering(&options.meta);
    let entries = reply.services.iter().map(|service| {
        (
            &service.id,
            ServiceJson {
                service,
                rendering,
                tags_null: false,
            },
        )
    });
    let node = NodeJson(node, rendering);
    let body = match &options.filter {
        None => call.json(&NodeServices {
            node,
            services: Seq(entries.map(|(_, service)| service)),
        })?,
        Some(filter) => {
            filter.check(&filter_fields::SERVICE)?;
            let matching = filtered_by_name(entries, filter)?;
            call.json(&NodeServices {
                node,
                services: Seq(matching.iter().map(|(_, value)| value)),
            })?
        }
    };
    Ok(headed(body, &answer, &options))
}
