//! `/v1/operator/rotate/*`: rotates a datacenter's secrets. Its gossip key is generated there and
//! never leaves it. Tokens and the authority's key are replaced in the configuration of its
//! servers. Its members migrate from one certificate authority to the next.

use causeway_api::decode;
use causeway_api::decode::{DecodeError, Fields};
use causeway_api::documents::operator::Rotation;
use causeway_proto::keyring::keyrings_client::KeyringsClient;
use causeway_proto::keyring::{
    AuthorityChange, OperateReply, OperateRequest, ReplaceRequest, Replacement, RotateRequest, Verb,
};
use causeway_util::base64;
use http::StatusCode;
use prost::Message;

use crate::call::{Call, MAX_RESPONSE_BYTES, once};
use crate::message::failure::Failure;
use crate::message::reply::Reply;

/// Number of members that relay a request to a member that does not answer.
const RELAY_FACTOR: u32 = 3;

fn secrets(body: &[u8]) -> Result<ReplaceRequest, DecodeError> {
    let value = decode::parse(body)?;
    let fields = Fields::of(&value, false)?;
    fields.only(&["Secrets", "Sealed"])?;
    let secrets = fields.text_map("Secrets")?.into_iter();
    let secrets = secrets.map(|(old, new)| Replacement {
        old,
        new,
        ..Replacement::default()
    });
    let sealed = |text: String| match base64::decode(text) {
        Ok(sealed) => Ok(Replacement {
            sealed,
            ..Replacement::default()
        }),
        Err(error) => Err(DecodeError(error.to_string())),
    };
    let sealed = fields.texts("Sealed")?.into_iter().map(sealed);
    Ok(ReplaceRequest {
        secrets: secrets.map(Ok).chain(sealed).collect::<Result<_, _>>()?,
        here: false,
    })
}

/// The signed change of authority that the command line sends.
fn authority(body: &[u8]) -> Option<AuthorityChange> {
    AuthorityChange::decode(base64::decode(body).ok()?.as_slice()).ok()
}

/// The error, with a line for each member that failed.
fn failed(reply: &OperateReply) -> Failure {
    let each: String = reply
        .messages
        .iter()
        .map(|(node, reason)| format!("\n  {node}: {reason}"))
        .collect();
    let code = if reply.by_hand {
        StatusCode::CONFLICT
    } else {
        StatusCode::INTERNAL_SERVER_ERROR
    };
    Failure::new(code, format!("{}{each}", reply.error))
}

/// `/v1/operator/rotate/`.
pub(crate) async fn rotate(call: &Call<'_>) -> Result<Reply, Failure> {
    let meta = call.meta()?;
    let mut client =
        KeyringsClient::new(call.channel()).max_decoding_message_size(MAX_RESPONSE_BYTES);

    let result = match call.rest.as_str() {
        "gossip" => {
            let request = meta.request(RotateRequest {
                relay_factor: RELAY_FACTOR,
                without: call.params.get("without").to_owned(),
            });
            once(&meta, client.rotate(request)).await
        }
        "authority" => {
            let change = authority(&call.body)
                .ok_or_else(|| Failure::bad("the body is not a signed change of the CA"))?;
            let request = OperateRequest {
                verb: Verb::Authority.into(),
                relay_factor: RELAY_FACTOR,
                authority: Some(change),
                ..OperateRequest::default()
            };
            let request = meta.request(request);
            once(&meta, client.operate(request)).await
        }
        "secrets" => {
            let secrets = secrets(&call.body)
                .map_err(|e| Failure::bad(format!("Request decode failed: {e}")))?;
            let request = meta.request(secrets);
            once(&meta, client.replace(request)).await
        }
        _ => {
            return Err(Failure::new(
                StatusCode::NOT_FOUND,
                "rotate gossip, secrets or authority",
            ));
        }
    };

    let (reply, _) = result?;
    if !reply.error.is_empty() {
        return Err(failed(&reply));
    }
    call.json(&Rotation {
        datacenter: reply.datacenter,
        num_nodes: reply.nodes,
        // Clients do not have the other secrets.
        skipped: if call.rest == "secrets" {
            Vec::new()
        } else {
            reply.left_clients
        },
    })
}

#[cfg(test)]
mod tests {
    use ::base64::Engine;
    use ::base64::engine::general_purpose::STANDARD;

    use super::*;

    #[test]
    fn bodies_are_read_or_refused() {
        let read = secrets(br#"{"Secrets": {"a": "b"}}"#).unwrap();
        assert_eq!(
            read.secrets,
            [Replacement {
                old: "a".into(),
                new: "b".into(),
                ..Replacement::default()
            }]
        );
        assert_eq!(
            secrets(br#"{"Sealed": ["AQI="]}"#).unwrap().secrets[0].sealed,
            [1, 2]
        );
        assert!(secrets(br#"{"Secret": {}}"#).is_err() && secrets(b"[]").is_err());
        assert!(secrets(br#"{"Sealed": ["!"]}"#).is_err());
        let change = AuthorityChange {
            step: 1,
            old: b"a".to_vec(),
            ..AuthorityChange::default()
        };
        let body = STANDARD.encode(change.encode_to_vec());
        assert_eq!(authority(body.as_bytes()), Some(change));
        assert!(authority(b"!").is_none());
    }
}
