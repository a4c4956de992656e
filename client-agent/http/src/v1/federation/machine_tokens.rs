//! `/v1/federation/machine-tokens`: the join tokens for machines.

use causeway_api::decode::{self, DecodeError, Fields};
use causeway_api::documents::federation::{MachineToken, Revocation};
use causeway_proto::acl::machines_client::MachinesClient;
use causeway_proto::acl::{self, CreateTokenRequest, ListTokensRequest, RevokeTokensRequest};
use http::{Method, StatusCode};

use crate::call::{Call, call_once};
use crate::message::failure::Failure;
use crate::message::reply::Reply;

const DEFAULT_LIFETIME_MS: u64 = 15 * 60_000;

fn decode_body(body: &[u8]) -> Result<CreateTokenRequest, DecodeError> {
    let value = decode::parse(body)?;
    let fields = Fields::of(&value, false)?;
    fields.only(&["Node", "Services", "Expires", "Addresses", "Readmit"])?;
    let lifetime_ms = match fields.get("Expires") {
        None => DEFAULT_LIFETIME_MS,
        Some(_) => fields
            .duration("Expires")?
            .as_millis()
            .try_into()
            .unwrap_or(u64::MAX),
    };
    Ok(CreateTokenRequest {
        node: fields.text("Node")?,
        services: fields.texts("Services")?,
        lifetime_ms,
        addresses: fields.texts("Addresses")?,
        readmit: fields.flag("Readmit")?,
    })
}

fn document(record: acl::MachineToken) -> MachineToken {
    MachineToken {
        id: record.id,
        token: String::new(),
        node: record.node,
        services: record.services,
        created: record.created_ms / 1000,
        expires: record.expires_ms / 1000,
    }
}

pub(crate) async fn answer(call: &Call<'_>) -> Result<Reply, Failure> {
    let meta = call.meta()?;
    match *call.method {
        Method::PUT => {
            let request = decode_body(&call.body)
                .map_err(|error| Failure::bad(format!("Request decode failed: {error}")))?;
            let (reply, _) = call_once!(call, meta, MachinesClient<_>, create_token, request)?;
            call.json(&MachineToken {
                token: reply.token,
                ..document(reply.record.unwrap_or_default())
            })
        }
        Method::DELETE => {
            let request = RevokeTokensRequest {
                id: call.params.get("id").to_owned(),
                all: call.params.has("all"),
                lock_out: call.params.get("lock-out").to_owned(),
            };
            let has_id = !request.id.is_empty();
            let locks_out = !request.lock_out.is_empty();
            if u8::from(has_id) + u8::from(request.all) + u8::from(locks_out) != 1
                || !matches!(call.params.get("all"), "" | "true")
            {
                return Err(Failure::bad(
                    "Name one join token with ?id=, all with ?all, or a machine with ?lock-out=",
                ));
            }
            let (reply, _) = call_once!(call, meta, MachinesClient<_>, revoke_tokens, request)?;
            if reply.revoked == 0 && has_id {
                return Err(Failure::new(
                    StatusCode::NOT_FOUND,
                    "this datacenter has no join token with that ID",
                ));
            }
            // An earlier release ignores the name, and succeeds.
            if locks_out && !reply.locked_out {
                return Err(Failure::new(
                    StatusCode::CONFLICT,
                    "a lock-out needs release 0.7.0 on all servers: upgrade the leader",
                ));
            }
            call.json(&Revocation {
                revoked: reply.revoked,
                machines: reply.machines,
                agents_ca_expires: reply.agents_ca_expires,
                spared: reply.spared,
                never_joined: reply.never_joined,
                last_lock_out: reply.last_lock_out,
            })
        }
        _ => {
            let (reply, _) = call_once!(
                call,
                meta,
                MachinesClient<_>,
                list_tokens,
                ListTokensRequest {}
            )?;
            call.json(&Vec::from_iter(reply.records.into_iter().map(document)))
        }
    }
}
