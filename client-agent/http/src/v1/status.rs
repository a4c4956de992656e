//! `/v1/status/*`: leader and servers.

use causeway_proto::status::status_client::StatusClient;
use causeway_proto::status::{LeaderRequest, PeersRequest};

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
