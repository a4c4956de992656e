//! `/v1/operator/keyring`: the gossip keys of this datacenter, or of the one that `?dc=` names.
//!
//! Consul's command covers all datacenters. Here each has gossip keys of its own and may have
//! another operator. So a change, with its new key and the client's token, reaches only the
//! requested datacenter. A list without a token includes other datacenters whose `exports` name
//! `keyring`.
//!
//! Consul returns nothing if a single datacenter does not answer. Here a list has the known keys,
//! and the errors of the other datacenters. As in Consul, a change that did not reach all members
//! fails and names those that it did not reach.

use causeway_api::decode;
use causeway_api::decode::{DecodeError, Fields};
use causeway_api::documents::operator::Keyring;
use causeway_proto::catalog::DatacentersRequest;
use causeway_proto::catalog::catalog_client::CatalogClient;
use causeway_proto::keyring::keyrings_client::KeyringsClient;
use causeway_proto::keyring::{OperateReply, OperateRequest, Verb};
use causeway_proto::meta::Meta;
use causeway_util::boolean;
use http::Method;

use crate::call::{Call, call_once};
use crate::message::failure::Failure;
use crate::message::params::Params;
use crate::message::reply::Reply;

/// Errors in Consul's format; `None`: there are none.
fn errors(replies: &[OperateReply]) -> Option<String> {
    let mut all = Vec::new();
    for reply in replies.iter().filter(|r| !r.error.is_empty()) {
        all.push(format!("{} (LAN) error: {}", reply.datacenter, reply.error));
        all.extend(
            reply
                .messages
                .iter()
                .map(|(node, text)| format!("{node}: {text}")),
        );
    }
    let plural = if all.len() == 1 { "" } else { "s" };
    let lines: String = all.iter().map(|line| format!("\t* {line}\n")).collect();
    (!all.is_empty()).then(|| format!("{} error{plural} occurred:\n{lines}\n", all.len()))
}

fn relay_factor(params: &Params) -> Result<u32, Failure> {
    let text = params.get("relay-factor");
    if text.is_empty() {
        return Ok(0);
    }
    let number: i64 = text.parse().map_err(|_| {
        Failure::bad(format!(
            "Bad request: Error parsing relay factor: strconv.Atoi: parsing {text:?}: invalid \
             syntax"
        ))
    })?;
    let range = "Bad request: Invalid relay-factor: Relay factor must be in range: [0, 5]";
    u32::try_from(number)
        .ok()
        .filter(|n| *n <= 5)
        .ok_or_else(|| Failure::bad(range))
}

fn local_only(params: &Params, verb: Verb) -> Result<bool, Failure> {
    let text = params.get("local-only");
    if text.is_empty() {
        return Ok(false);
    }
    let only = boolean::parse(text).ok_or_else(|| {
        Failure::bad(format!(
            "Bad request: Error parsing local-only: strconv.ParseBool: parsing {text:?}: invalid \
             syntax"
        ))
    })?;
    if only && verb != Verb::List {
        return Err(Failure::bad(
            "Bad request: Invalid use of local-only: local-only can only be set for list requests",
        ));
    }
    Ok(only)
}

fn key(body: &[u8]) -> Result<String, DecodeError> {
    let value = decode::parse(body)?;
    let fields = Fields::of(&value, false)?;
    fields.only(&["Key", "Token", "RelayFactor", "LocalOnly"])?;
    fields.text("Key")
}

/// Asks one datacenter; an error becomes part of the reply. `None`: another datacenter that does
/// not export its keyring, and was not `named`.
async fn of_datacenter(
    call: &Call<'_>,
    meta: Meta,
    request: OperateRequest,
    named: bool,
) -> Option<OperateReply> {
    let foreign = meta.datacenter.is_some();
    let datacenter = meta
        .datacenter
        .clone()
        .unwrap_or_else(|| call.ctx.info.datacenter.clone());
    match call_once!(call, meta, KeyringsClient<_>, operate, request) {
        Ok((reply, _)) => Some(reply),
        Err(failure) if foreign && !named && failure.not_exported => {
            tracing::info!(
                datacenter,
                "skipped a datacenter that does not export its gossip keyring"
            );
            None
        }
        Err(failure) => Some(OperateReply {
            datacenter,
            error: failure.text,
            ..OperateReply::default()
        }),
    }
}

/// `/v1/operator/keyring`.
pub(crate) async fn keyring(call: &Call<'_>) -> Result<Reply, Failure> {
    let verb = match *call.method {
        Method::POST => Verb::Install,
        Method::PUT => Verb::Use,
        Method::DELETE => Verb::Remove,
        _ => Verb::List,
    };
    let malformed = |error| Failure::bad(format!("Bad request: Request decode failed: {error}"));
    let key = if verb == Verb::List {
        String::new()
    } else {
        key(&call.body).map_err(malformed)?
    };
    let relay_factor = relay_factor(&call.params)?;

    let requested = call.meta()?;
    let own = Meta {
        datacenter: None,
        ..requested.clone()
    };
    // A request that names a datacenter covers only that one, and reports a refusal.
    let named = call.params.has("dc");
    let mut metas = vec![if named { requested } else { own.clone() }];
    if !local_only(&call.params, verb)? && !named && verb == Verb::List && own.token.is_none() {
        let (all, _) = call_once!(
            call,
            own,
            CatalogClient<_>,
            datacenters,
            DatacentersRequest {}
        )?;
        let others = all
            .datacenters
            .into_iter()
            .filter(|dc| *dc != call.ctx.info.datacenter);
        metas.extend(others.map(|dc| Meta {
            datacenter: Some(dc),
            ..own.clone()
        }));
    }

    let request = OperateRequest {
        verb: verb.into(),
        key,
        relay_factor,
        authority: None,
    };
    let pending = metas
        .into_iter()
        .map(|meta| of_datacenter(call, meta, request.clone(), named));
    let replies: Vec<_> = futures::future::join_all(pending)
        .await
        .into_iter()
        .flatten()
        .collect();

    let nothing = replies.iter().all(|reply| reply.keys.is_empty());
    if let Some(text) = errors(&replies).filter(|_| verb != Verb::List || nothing) {
        return Err(Failure::internal(text));
    }
    if verb != Verb::List {
        return Ok(Reply::empty());
    }

    let pools: Vec<_> = replies
        .iter()
        .map(|reply| Keyring {
            wan: false,
            datacenter: reply.datacenter.clone(),
            segment: String::new(),
            messages: reply.messages.clone(),
            keys: reply.keys.clone(),
            primary_keys: reply.primary_keys.clone(),
            num_nodes: reply.nodes,
            error: reply.error.clone(),
            away: reply.away.clone(),
            left_clients: reply.left_clients.clone(),
        })
        .collect();
    call.json(&pools)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    #[test]
    fn errors_as_consul_lists_them() {
        let good = OperateReply {
            datacenter: "dc1".into(),
            ..OperateReply::default()
        };
        assert_eq!(errors(std::slice::from_ref(&good)), None);
        let bad = OperateReply {
            datacenter: "dc2".into(),
            error: "1/2 nodes reported failure".into(),
            messages: [(
                "n1".to_owned(),
                "Removing the primary key is not allowed".to_owned(),
            )]
            .into(),
            ..OperateReply::default()
        };
        let expected = "2 errors occurred:\n\t* dc2 (LAN) error: 1/2 nodes reported failure\n\t* \
                        n1: Removing the primary key is not allowed\n\n";
        assert_eq!(errors(&[good, bad.clone()]).as_deref(), Some(expected));
        let alone = OperateReply {
            messages: BTreeMap::new(),
            ..bad
        };
        assert!(errors(&[alone]).unwrap().starts_with("1 error occurred:\n"));
    }

    #[test]
    fn parameters_and_consuls_texts() {
        let relay = |q: &str| relay_factor(&Params::parse(q)).map_err(|f| f.text);
        assert_eq!([relay(""), relay("relay-factor=5")], [Ok(0), Ok(5)]);
        let text = "Bad request: Invalid relay-factor: Relay factor must be in range: [0, 5]";
        assert_eq!(
            [relay("relay-factor=6"), relay("relay-factor=-1")],
            [Err(text.into()), Err(text.into())]
        );
        let text =
            "Bad request: Error parsing relay factor: strconv.Atoi: parsing \"x\": invalid syntax";
        assert_eq!(relay("relay-factor=x"), Err(text.into()));
        let local = |q: &str, verb| local_only(&Params::parse(q), verb).map_err(|f| f.text);
        assert_eq!(
            [
                local("local-only", Verb::Use),
                local("local-only=1", Verb::List)
            ],
            [Ok(false), Ok(true)]
        );
        let text =
            "Bad request: Invalid use of local-only: local-only can only be set for list requests";
        assert_eq!(local("local-only=true", Verb::Install), Err(text.into()));
        assert!(key(b"{\"key\": \"a\"}").is_ok_and(|k| k == "a") && key(b"{\"Foo\": 1}").is_err());
    }
}
