//! `/v1/status/*`: leader and servers.

use causeway_proto::status::status_client::StatusClient;
use causeway_proto::status::{LeaderRequest, PeersRequest};
use http::StatusCode;

use crate::call::{Call, call_once};
use crate::message::failure::Failure;
use crate::message::reply::Reply;

pub(crate) async fn leader(call: &Call<'_>) -> Result<Reply, Failure> {
    let meta = call.meta()?;
    let (reply, _) = call_once!(call, meta, StatusClient<_>, leader, LeaderRequest {})?;
    call.json(&reply.address)
}

pub(crate) async fn peers(call: &Call<'_>) -> Result<Reply, Failure> {
    let meta = call.meta()?;
    let (reply, _) = call_once!(call, meta, StatusClient<_>, peers, PeersRequest {})?;
    call.json(&reply.addresses)
}

/// An HTTP check takes the status 429 for a warning.
pub(crate) async fn health(call: &Call<'_>) -> Result<Reply, Failure> {
    let meta = call.meta()?;
    let (reply, _) = call_once!(call, meta, StatusClient<_>, leader, LeaderRequest {})?;
    let (status, text) = match (reply.address.is_empty(), call.ctx.notice.load().is_some()) {
        (true, _) => (StatusCode::SERVICE_UNAVAILABLE, "There is no leader."),
        (false, true) => (
            StatusCode::TOO_MANY_REQUESTS,
            "The certificates need an operator.",
        ),
        (false, false) => (StatusCode::OK, "There is a leader."),
    };
    Ok(Reply::text(text).status(status))
}
