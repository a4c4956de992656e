//! Audit records of calls, which servers and the gateways of Consul datacenters write alike.

use bytes::Bytes;
use causeway_proto::audit::{Event, Outcome, Pending, Record};
use causeway_proto::channel::Response;
use causeway_proto::journal::Author;
use causeway_proto::keyring::{OperateReply, OperateRequest, Verb};
use causeway_proto::kv::ApplyReply;
use causeway_proto::meta::{Meta, direct_caller};
use causeway_proto::method::{Kind, Method};
use causeway_proto::txn::TxnReply;
use http_body_util::{BodyExt as _, Full};
use tonic::Status;
use tonic::body::Body;

use super::frame::message;

/// Longest recorded name of a calling datacenter. Valid names are no longer.
const MAX_DATACENTER_CHARS: usize = 64;

/// The name of a method without its package, such as `Kv/Apply`.
pub(crate) fn short_name(method: &Method) -> &'static str {
    method.path.rsplit('.').next().unwrap_or_default()
}

/// The author of a call that has arrived in the datacenter `own`.
pub(crate) fn author(meta: &Meta, own: &str, accessor: Option<String>) -> Author {
    let datacenter = meta.from.as_deref().map_or(own, direct_caller);
    let source = meta.source.as_deref().cloned().unwrap_or_default();
    Author {
        accessor_id: accessor.unwrap_or_default(),
        datacenter: datacenter.chars().take(MAX_DATACENTER_CHARS).collect(),
        node: source.node,
        address: source.address.map(|ip| ip.to_string()).unwrap_or_default(),
        is_internal: false,
    }
}

/// The record of a denied call.
pub(crate) fn denial(method: &Method, author: Author, reason: &str) -> Record {
    let name = short_name(method);
    let is_write =
        method.kind == Kind::Write || name == "Events/Fire" || name.starts_with("Keyrings/");
    let event = if is_write { Event::Write } else { Event::Read };
    Record {
        outcome: Outcome::Denied(reason.to_owned()),
        ..Record::new(event, name, Vec::new(), author)
    }
}

/// Completes the record of a call that was not refused, and returns its response unchanged. Some
/// methods report a failure in their reply instead of their status.
pub(crate) async fn finish_by_reply(
    pending: Pending,
    method: &Method,
    response: Response,
) -> Result<Response, Status> {
    if !pending.is_audited() {
        return Ok(response);
    }
    let (parts, body) = response.into_parts();
    let whole = body.collect().await?;
    let trailers = whole.trailers().cloned();
    let reply = whole.to_bytes();

    let has_succeeded = match short_name(method) {
        "Kv/Apply" => message(&reply).map(|reply: ApplyReply| reply.done),
        "Txn/Apply" => message(&reply).map(|reply: TxnReply| reply.errors.is_empty()),
        name if name.starts_with("Keyrings/") => {
            message(&reply).map(|reply: OperateReply| reply.error.is_empty())
        }
        _ => Ok(true),
    };
    pending.finish(|record| {
        record.outcome = match has_succeeded {
            Ok(true) => Outcome::Ok,
            Ok(false) => Outcome::Failed,
            Err(_) => Outcome::Unknown,
        };
    });

    let body = Full::new(reply).with_trailers(async move { trailers.map(Ok) });
    Ok(Response::from_parts(parts, Body::new(body)))
}

/// Whether a call with this [`short_name`] changes the keys or other secrets of nodes.
pub(crate) fn changes_secrets(method: &str, body: &Bytes) -> bool {
    match method {
        "Keyrings/Replace" | "Keyrings/Rotate" => true,
        "Keyrings/Operate" => {
            message::<OperateRequest>(body).is_ok_and(|request| request.verb() != Verb::List)
        }
        _ => false,
    }
}
