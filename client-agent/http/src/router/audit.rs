//! Reports to the audit log the requests that this agent decides itself. Servers report the others.

use std::net::IpAddr;

use causeway_api::decode::{self, Fields};
use causeway_proto::audit::{self, Event, Outcome, Pending, Record};
use causeway_proto::journal::Author;
use http::{Method, StatusCode};

use super::endpoints::{Endpoint, Right};
use crate::call::Call;
use crate::call::backend::Context;
use crate::message::failure::Failure;
use crate::message::reply::Reply;

/// Endpoints that take a POST, but only answer a question.
const QUESTIONS: [&str; 3] = [
    "/v1/acl/templated-policy/preview/",
    "/v1/agent/connect/authorize",
    "/v1/internal/acl/authorize",
];

fn of_request(
    ctx: &Context,
    method: &Method,
    endpoint: Option<&Endpoint>,
    from: Option<IpAddr>,
) -> Record {
    let path = endpoint.map_or("/", |endpoint| endpoint.path);
    let event = if is_write(method, path) {
        Event::Write
    } else {
        Event::Read
    };
    let author = Author {
        datacenter: ctx.info.datacenter.clone(),
        node: ctx.info.node_name.clone(),
        address: from
            .map(|ip| ip.to_canonical().to_string())
            .unwrap_or_default(),
        ..Author::default()
    };
    Record::new(event, &format!("{method} {path}"), Vec::new(), author)
}

fn of_call(call: &Call<'_>, endpoint: &Endpoint) -> Record {
    let mut record = of_request(call.ctx, call.method, Some(endpoint), call.from);
    if let Some(identity) = &call.identity {
        record.author.accessor_id = match identity.accessor.as_str() {
            "" => "agent-recovery".to_owned(),
            accessor => accessor.to_owned(),
        };
    }
    // Paths for the servers may end in a secret: a legacy token, or the ID of a session or a query.
    // A client may also put a token's secret in the place of its kind.
    let is_word = call
        .rest
        .chars()
        .all(|c| c.is_ascii_lowercase() || c == '_');
    let may_be_secret =
        endpoint.right == Right::Servers || (endpoint.path == "/v1/agent/token/" && !is_word);
    if !may_be_secret && !call.rest.is_empty() {
        record.objects.push(call.rest.clone());
    }
    if matches!(
        endpoint.path,
        "/v1/agent/service/register" | "/v1/agent/check/register"
    ) {
        record.objects.extend(registered_id(&call.body));
    }
    record
}

/// The ID in the definition of a service or a check.
fn registered_id(body: &[u8]) -> Option<String> {
    let body = decode::parse(body).ok()?;
    let fields = Fields::of(&body, false).ok()?;
    ["ID", "CheckID", "Name"]
        .iter()
        .filter_map(|name| fields.text(name).ok())
        .find(|id| !id.is_empty())
}

fn is_write(method: &Method, path: &str) -> bool {
    !method.is_safe() && !QUESTIONS.contains(&path)
}

fn denied(record: Record, failure: &Failure) -> Record {
    Record {
        outcome: Outcome::Denied(failure.text.clone()),
        ..record
    }
}

/// Records a request that `http_config` does not allow.
pub(super) fn blocked(
    ctx: &Context,
    method: &Method,
    endpoint: Option<&Endpoint>,
    from: Option<IpAddr>,
    failure: &Failure,
) {
    audit::record(|| denied(of_request(ctx, method, endpoint, from), failure));
}

/// Records a request that did not reach its handler, if its token was the reason.
pub(super) fn not_admitted(call: &Call<'_>, endpoint: &Endpoint, failure: &Failure) {
    // A valid token without permission for the keyring gets status 500, as in Consul.
    if failure.code == StatusCode::FORBIDDEN || call.identity.is_some() {
        audit::record(|| denied(of_call(call, endpoint), failure));
    }
}

/// Begins the record of a write that this agent authorises.
pub(super) fn begin(call: &Call<'_>, endpoint: &Endpoint) -> Pending {
    Pending::begin(|| {
        let is_own = !matches!(endpoint.right, Right::Servers | Right::Snapshot);
        (is_own && is_write(call.method, endpoint.path)).then(|| of_call(call, endpoint))
    })
}

/// Completes the record of a write, or records that the handler denied the request.
pub(super) fn finish(
    pending: Pending,
    call: &Call<'_>,
    endpoint: &Endpoint,
    result: &Result<Reply, Failure>,
) {
    // The refusal of a server has a reason, and is recorded there.
    let is_own = |failure: &Failure| failure.reason.is_none() || endpoint.right != Right::Servers;
    match result {
        Err(failure) if failure.code == StatusCode::FORBIDDEN && is_own(failure) => {
            pending.discard();
            audit::record(|| denied(of_call(call, endpoint), failure));
        }
        Ok(reply) if reply.status.is_success() => {
            pending.finish(|record| record.outcome = Outcome::Ok)
        }
        _ => pending.finish(|record| record.outcome = Outcome::Failed),
    }
}
