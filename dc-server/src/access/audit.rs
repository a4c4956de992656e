//! Audit records of calls, which servers and the gateways of Consul datacenters write alike.

use bytes::Bytes;
use causeway_proto::audit::{Event, Outcome, Record};
use causeway_proto::journal::Author;
use causeway_proto::keyring::{OperateRequest, Verb};
use causeway_proto::meta::{Meta, direct_caller};
use causeway_proto::method::{Kind, Method};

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
