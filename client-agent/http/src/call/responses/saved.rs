//! Keeps the last responses to `?stale` reads of nodes, checks and names across a restart of the agent.
//!
//! The file has no token, and no keys or sessions. A response is found by a digest of its request
//! and its token, and is served only while the servers report that token as unchanged.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use causeway_agent::acl::Permissions;
use causeway_agent::views::Views;
use http::StatusCode;
use prost::Message;

use crate::call::Call;
use crate::call::coalesce::QueryKey;
use crate::message::reply::{BufferedReply, Reply};

#[derive(Message)]
struct SavedReply {
    #[prost(btree_map = "string, string", tag = "1")]
    headers: BTreeMap<String, String>,
    #[prost(bytes = "bytes", tag = "2")]
    body: Bytes,
}

/// The version of a token's permissions; 0: access control is off.
pub(super) fn version(permissions: Option<&Permissions>) -> u64 {
    permissions.map_or(0, |all| {
        (all.here.version() ^ all.elsewhere.version() << 1).max(1)
    })
}

fn views<'a>(call: &Call<'a>) -> Option<&'a Views> {
    if !call.discovery {
        return None;
    }
    Some(call.ctx.resolver.as_ref()?.views())
}

pub(super) fn keep(call: &Call<'_>, read: &QueryKey, reply: &Reply, version: u64) {
    if let Some(views) = views(call)
        && reply.status == StatusCode::OK
    {
        let headers = reply
            .headers
            .iter()
            .filter_map(|(name, value)| Some((name.to_string(), value.to_str().ok()?.to_owned())));
        let saved = SavedReply {
            headers: headers.collect(),
            body: reply.body.clone(),
        };
        views.save_response(&read.digest(), version, saved.encode_to_vec());
    }
}

pub(super) fn forget(call: &Call<'_>, read: &QueryKey) {
    if let Some(views) = views(call) {
        views.forget_response(&read.digest());
    }
}

/// The saved response, with its age and the [`version`] that may read it.
pub(super) fn get(call: &Call<'_>, read: &QueryKey) -> Option<(BufferedReply, Duration, u64)> {
    let (bytes, age, version) = views(call)?.saved_response(&read.digest())?;
    let saved = SavedReply::decode(Bytes::from(bytes)).ok()?;
    let mut reply = Reply::text(String::new());
    reply.body = saved.body;
    reply.headers = saved
        .headers
        .iter()
        .map(|(name, value)| Some((name.parse().ok()?, value.parse().ok()?)))
        .collect::<Option<_>>()?;
    Some((reply.whole()?, age, version))
}
