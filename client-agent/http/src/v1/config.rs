//! `/v1/config`: config entries. Of their kinds, only `service-resolver` has an effect, on failover
//! between datacenters. Those of the service mesh are stored unchanged, so that tools that write
//! them work.

use causeway_api::config_entry::{config_entry, effect, render};
use causeway_api::decode;
use causeway_api::decode::DecodeError;
use causeway_api::render::Seq;
use causeway_proto::config::config_client::ConfigClient;
use causeway_proto::config::{ApplyRequest, EntriesReply, Entry, ListRequest, Verb};
use causeway_proto::meta::ResponseMeta;
use http::{HeaderName, Method, StatusCode};

use super::no_effect;
use crate::call::{Call, call_once, read};
use crate::message::failure::Failure;
use crate::message::reply::Reply;

const PRIMARY: HeaderName = HeaderName::from_static("x-causeway-primary");
const AGE: HeaderName = HeaderName::from_static("x-causeway-replication-age-ms");

fn malformed(error: DecodeError) -> Failure {
    Failure::bad(format!("Bad request: Request decoding failed: {error}"))
}

/// `/v1/config`.
pub(crate) async fn write(call: &Call<'_>) -> Result<Reply, Failure> {
    let value = decode::parse(&call.body).map_err(malformed)?;
    let entry = config_entry(&value).map_err(malformed)?;
    let meta = call.meta()?;
    let datacenter = meta
        .datacenter
        .as_ref()
        .unwrap_or(&call.ctx.info.datacenter);
    effect::check(&entry, datacenter)
        .map_err(|error| Failure::bad(format!("Bad request: {error}")))?;
    let cas = call.params.number("cas")?;
    let verb = if cas.is_some() { Verb::Cas } else { Verb::Set };
    let name = format!("{}/{}", entry.kind, entry.name);
    let notice = no_effect::of_config_entry(&entry);
    let request = ApplyRequest {
        verb: verb.into(),
        entry: Some(entry),
        cas_index: cas.unwrap_or_default(),
        handed_on: false,
    };
    let (reply, _) = call_once!(call, meta, ConfigClient<_>, apply, request)?;
    let response = call.json(&reply.done)?;
    if !reply.done {
        return Ok(response);
    }
    Ok(no_effect::report(response, &name, notice))
}

/// Adds Consul's headers of a read, and the age of a replica.
fn headed(reply: Reply, answer: &ResponseMeta, found: &EntriesReply) -> Reply {
    let reply = reply.meta(answer);
    match &found.source {
        None => reply,
        Some(source) => {
            let reply = reply.header(PRIMARY, &source.datacenter);
            if source.known {
                reply.header(AGE, &source.age_ms.to_string())
            } else {
                reply
            }
        }
    }
}

/// `/v1/config/KIND` and `/v1/config/KIND/NAME`.
pub(crate) async fn one(call: &Call<'_>) -> Result<Reply, Failure> {
    let (kind, name) = call.rest.split_once('/').unwrap_or((&call.rest, ""));
    let kind = kind.to_owned();
    let name = name.to_owned();

    if call.method == Method::DELETE {
        if kind.is_empty() || name.is_empty() {
            return Err(Failure::not_found(
                "Must provide both a kind and name to delete",
            ));
        }
        let meta = call.meta()?;
        let entry = Some(Entry {
            kind,
            name,
            ..Entry::default()
        });
        let cas = call.params.number("cas")?;
        let verb = if cas.is_some() {
            Verb::DeleteCas
        } else {
            Verb::Delete
        };
        let request = ApplyRequest {
            verb: verb.into(),
            entry,
            cas_index: cas.unwrap_or_default(),
            ..ApplyRequest::default()
        };
        let (reply, _) = call_once!(call, meta, ConfigClient<_>, apply, request)?;
        return if cas.is_some() {
            call.json(&reply.done)
        } else {
            call.json(&serde_json::json!({}))
        };
    }

    if kind.is_empty() {
        return Err(Failure::not_found(
            "Must provide either a kind or both kind and name",
        ));
    }
    let mut options = call.options()?;
    let request = ListRequest {
        kind: kind.clone(),
        name: name.clone(),
        ..ListRequest::default()
    };
    let (reply, answer) = read!(call, &mut options, ConfigClient<_>, list, request)?;

    if name.is_empty() {
        return Ok(headed(
            call.json(&Seq(reply.entries.iter().map(render)))?,
            &answer,
            &reply,
        ));
    }
    match reply.entries.first() {
        Some(entry) => Ok(headed(call.json(&render(entry))?, &answer, &reply)),
        // With the index, so that clients can block until the entry exists.
        None => {
            let text = Reply::text(format!("Config entry not found for {kind:?} / {name:?}"));
            Ok(headed(text.status(StatusCode::NOT_FOUND), &answer, &reply))
        }
    }
}
