//! `/v1/kv/*`: the key/value store.

use std::sync::Arc;

use causeway_api::render::{EntryJson, Seq};
use causeway_proto::kv::kv_client::KvClient;
use causeway_proto::kv::{ApplyRequest, Entry, GetRequest, KeysRequest, ListRequest, Verb};
use causeway_proto::meta::{Meta, ResponseMeta};
use causeway_proto::name::{ReservedKey, is_reserved_key};
use causeway_proto::rejection::Reason;
use http::{HeaderName, Method, StatusCode, header};

use crate::call::{Call, MAX_RESPONSE_BYTES, once, read};
use crate::message::failure::Failure;
use crate::message::params::Options;
use crate::message::reply::Reply;

/// Go's client returns it as a warning.
const WARNING: HeaderName = HeaderName::from_static("x-consul-kv-warning");

/// Futures of calls to other servers are large, and boxed. Reads from the server in this process
/// stay cheap.
pub(crate) async fn entry(call: &Call<'_>) -> Result<Reply, Failure> {
    // Servers cannot tell these requests from those of a gateway in the same process.
    let is_reserved = is_reserved_key(&call.rest);
    match *call.method {
        Method::PUT | Method::DELETE if is_reserved => Err(Failure::of(
            Reason::Denied,
            ReservedKey(call.rest.clone()).to_string(),
        )),
        Method::PUT => Box::pin(put(call)).await,
        Method::DELETE => Box::pin(delete(call)).await,
        // A list of reserved keys is always empty: the response is 404, with the index for a
        // blocking query.
        _ if is_reserved || call.params.has("keys") => Box::pin(keys(call)).await,
        _ if call.params.has("recurse") => Box::pin(list(call)).await,
        _ => get(call).await,
    }
}

/// 404 with the index, so that clients can block until the key exists.
fn absent(answer: &ResponseMeta) -> Reply {
    Reply::empty().status(StatusCode::NOT_FOUND).meta(answer)
}

async fn list(call: &Call<'_>) -> Result<Reply, Failure> {
    let mut options = call.options()?;
    let request = ListRequest {
        prefix: call.rest.clone(),
    };
    let (reply, answer) = read!(call, &mut options, KvClient<_>, list, request)?;
    if reply.entries.is_empty() {
        return Ok(absent(&answer));
    }
    Ok(call
        .json(&Seq(reply.entries.iter().map(EntryJson)))?
        .meta(&answer))
}

async fn get(call: &Call<'_>) -> Result<Reply, Failure> {
    let options = call.options()?;
    let key = call.named("Missing key name")?;
    let (entry, answer) = match from_memory(call, &options, key).await {
        Some(read) => read,
        None => Box::pin(from_server(call, options, key)).await?,
    };
    let Some(entry) = entry else {
        return Ok(absent(&answer));
    };
    if call.params.has("raw") {
        // As text that no browser executes.
        return Ok(Reply {
            body: entry.value.clone().into(),
            ..Reply::empty()
        }
        .header(header::CONTENT_TYPE, "text/plain")
        .header(header::X_CONTENT_TYPE_OPTIONS, "nosniff")
        .header(header::CONTENT_SECURITY_POLICY, "sandbox")
        .meta(&answer));
    }
    Ok(call.json(&[EntryJson(&entry)])?.meta(&answer))
}

/// The response of a server in this process, if it is as fresh as requested.
async fn from_memory(
    call: &Call<'_>,
    options: &Options,
    key: &str,
) -> Option<(Option<Arc<Entry>>, ResponseMeta)> {
    let (entry, answer) = call.ctx.in_process()?.kv_get(&options.meta, key).await?;
    if options
        .max_stale
        .is_some_and(|max| answer.last_contact > max)
    {
        return None;
    }
    Some((entry, answer))
}

async fn from_server(
    call: &Call<'_>,
    mut options: Options,
    key: &str,
) -> Result<(Option<Arc<Entry>>, ResponseMeta), Failure> {
    let request = GetRequest {
        key: key.to_owned(),
    };
    let (reply, answer) = read!(call, &mut options, KvClient<_>, get, request)?;
    Ok((reply.entry.map(Arc::new), answer))
}

async fn keys(call: &Call<'_>) -> Result<Reply, Failure> {
    let mut options = call.options()?;
    let request = KeysRequest {
        prefix: call.rest.clone(),
        separator: call.params.get("separator").to_owned(),
    };
    let (reply, answer) = read!(call, &mut options, KvClient<_>, keys, request)?;
    // As in Consul, an empty store gives an empty list, and an unknown prefix 404.
    if reply.keys.is_empty() && !call.rest.is_empty() {
        return Ok(absent(&answer));
    }
    Ok(call.json(&reply.keys)?.meta(&answer))
}

/// Refuses more than one of these parameters, in Consul's words.
fn exclusive(call: &Call<'_>, names: &[&str]) -> Result<(), Failure> {
    let found: Vec<String> = names
        .iter()
        .filter(|name| call.params.has(name))
        .map(|name| format!("{name}={}", call.params.get(name)))
        .collect();
    if found.len() > 1 {
        return Err(Failure::bad(format!(
            "Conflicting flags: {}",
            found.join("&")
        )));
    }
    Ok(())
}

async fn put(call: &Call<'_>) -> Result<Reply, Failure> {
    let meta = call.meta()?;
    let key = call.named("Missing key name")?.to_owned();
    exclusive(call, &["acquire", "cas", "release"])?;

    let flags = call.params.number("flags")?.unwrap_or(0);
    let cas = call.params.number("cas")?;
    let (verb, session) = if cas.is_some() {
        (Verb::Cas, "")
    } else if call.params.has("acquire") {
        (Verb::Lock, call.params.get("acquire"))
    } else if call.params.has("release") {
        (Verb::Unlock, call.params.get("release"))
    } else {
        (Verb::Set, "")
    };

    let warning = portability_warning(&key);
    let request = ApplyRequest {
        verb: verb.into(),
        key,
        value: call.body.to_vec(),
        flags,
        index: cas.unwrap_or(0),
        session: session.to_owned(),
    };

    let reply = apply(call, &meta, request).await?;
    Ok(match warning {
        Some(text) => reply.header(WARNING, &text),
        None => reply,
    })
}

/// Warns of a key that Consul refuses from 1.22 on, so that it could not be migrated there.
fn portability_warning(key: &str) -> Option<String> {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || matches!(c, ',' | '-' | '_' | '.' | '/');
    let what = match key.char_indices().find(|(_, c)| !is_plain(*c)) {
        Some((at, c)) => format!("'{}' at position {at}", c.escape_default()),
        None if key.contains("../") => "'../'".to_owned(),
        None if key.starts_with('/') => "'/' at position 0".to_owned(),
        None => return None,
    };
    Some(format!(
        "key contains {what}, which Consul 1.22 and later refuse; letters, digits and ,-_./ are \
         accepted everywhere"
    ))
}

/// Writes through the server in this process if it can, else through any other one.
async fn apply(call: &Call<'_>, meta: &Meta, request: ApplyRequest) -> Result<Reply, Failure> {
    let written = async {
        if let Some(memory) = call.ctx.in_process()
            && let Some(written) = memory.kv_apply(meta, &request).await
        {
            return written.map(tonic::Response::new);
        }
        let mut client =
            KvClient::new(call.channel()).max_decoding_message_size(MAX_RESPONSE_BYTES);
        Box::pin(client.apply(meta.request(request))).await
    };
    let (reply, _) = once(meta, written).await?;
    call.json(&reply.done)
}

async fn delete(call: &Call<'_>) -> Result<Reply, Failure> {
    let meta = call.meta()?;
    exclusive(call, &["cas", "recurse"])?;
    let cas = call.params.number("cas")?;
    let verb = if call.params.has("recurse") {
        Verb::DeleteTree
    } else {
        call.named("Missing key name")?;
        if cas.is_some() {
            Verb::DeleteCas
        } else {
            Verb::Delete
        }
    };
    let request = ApplyRequest {
        verb: verb.into(),
        key: call.rest.clone(),
        index: cas.unwrap_or(0),
        ..ApplyRequest::default()
    };
    apply(call, &meta, request).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_that_later_consuls_refuse_get_a_warning() {
        for (key, found) in [
            ("a/b-c_d.e,f", None),
            ("a b", Some("' ' at position 1")),
            ("a/../b", Some("'../'")),
            ("\u{e9}", Some("u{e9}")),
        ] {
            let warning = portability_warning(key);
            assert_eq!(warning.is_some(), found.is_some(), "{key}");
            assert!(
                warning
                    .is_none_or(|text| text.contains(found.unwrap_or_default()) && text.is_ascii()),
                "{key}"
            );
        }
    }
}
