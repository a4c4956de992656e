//! Applies a caller's `?filter=` to a response, after ACLs and `exports` have removed what it may not
//! see. In the other order, the caller could learn the content of hidden rows from their effect.

use bytes::Bytes;
use causeway_proto::catalog::{InventoryReply, NodesReply, ServiceNodesReply};
use causeway_proto::channel::Response;
use causeway_proto::health::{ChecksReply, ServiceHealthReply};
use causeway_proto::rejection::Reason;
use causeway_proto::rows::CatalogRow;
use causeway_util::filter::Filter;
use http_body_util::{BodyExt as _, Full};
use prost::Message;
use tonic::Status;
use tonic::body::Body;

use crate::access::frame;

type Select = fn(&Bytes, &Filter) -> Result<Bytes, Status>;

fn edit<M: Message + Default>(body: &Bytes, change: impl FnOnce(&mut M)) -> Result<Bytes, Status> {
    let mut reply = frame::message(body)?;
    change(&mut reply);
    Ok(frame::body(&reply))
}

fn select_for(path: &str) -> Option<Select> {
    Some(match path {
        "/causeway.catalog.v1.Catalog/ListNodes" => |body, filter| {
            edit(body, |it: &mut NodesReply| {
                it.nodes.retain(|row| filter.may_match(row))
            })
        },
        "/causeway.catalog.v1.Catalog/ServiceNodes" => |body, filter| {
            edit(body, |it: &mut ServiceNodesReply| {
                it.instances.retain(|row| {
                    let parts = row.node.as_ref().zip(row.service.as_ref());
                    parts.is_none_or(|(node, service)| filter.may_match(&CatalogRow(node, service)))
                });
            })
        },
        "/causeway.catalog.v1.Catalog/Inventory" => |body, filter| {
            edit(body, |it: &mut InventoryReply| {
                it.nodes.retain_mut(|row| {
                    if let Some(node) = &row.node {
                        row.services
                            .retain(|service| filter.may_match(&CatalogRow(node, service)));
                    }
                    !row.services.is_empty()
                });
            })
        },
        "/causeway.health.v1.Health/ServiceHealth" => |body, filter| {
            edit(body, |it: &mut ServiceHealthReply| {
                it.instances.retain(|row| filter.may_match(row))
            })
        },
        "/causeway.health.v1.Health/ChecksInState"
        | "/causeway.health.v1.Health/NodeChecks"
        | "/causeway.health.v1.Health/ServiceChecks" => |body, filter| {
            edit(body, |it: &mut ChecksReply| {
                it.checks.retain(|row| filter.may_match(row))
            })
        },
        _ => return None,
    })
}

/// Removes the rows that cannot match from the successful response to a method.
pub(super) async fn apply(path: &str, text: &str, response: Response) -> Result<Response, Status> {
    let Some(select) = select_for(path) else {
        return Ok(response);
    };
    let filter = Filter::parse(text)
        .map_err(|error| Reason::Invalid.status(format!("invalid filter: {error}")))?;
    let (parts, body) = response.into_parts();
    let whole = body.collect().await?;
    let trailers = whole.trailers().cloned();
    let body = Full::new(select(&whole.to_bytes(), &filter)?);
    let body = body.with_trailers(async move { trailers.map(Ok) });
    Ok(Response::from_parts(parts, Body::new(body)))
}
