//! ACL tokens in the bodies of calls, which gateways forward unread to other datacenters.

use prost::Message;
use tonic::Status;

use super::rejection::Reason;
use crate::access::{ANONYMOUS_SECRET, HIDDEN};
use crate::acl::SetRequest;
use crate::acl::item::Item;
use crate::query::ApplyRequest;

const QUERY_APPLY_PATH: &str = "/causeway.query.v1.Queries/Apply";
const ACL_SET_PATH: &str = "/causeway.acl.v1.Acl/Set";
/// Bytes before the message of a gRPC frame: whether it is compressed, and its length.
const FRAME_HEADER_BYTES: usize = 5;

/// A token in the body of a client's call.
pub struct BodyToken {
    /// Its secret.
    pub secret: String,
    field: &'static str,
}

impl BodyToken {
    /// Whether calls of a method may have one.
    pub fn is_possible(path: &str) -> bool {
        matches!(path, QUERY_APPLY_PATH | ACL_SET_PATH)
    }

    /// Reads it from a gRPC frame; `None`: the call has none.
    pub fn read(path: &str, body: &[u8]) -> Result<Option<Self>, Status> {
        if !Self::is_possible(path) {
            return Ok(None);
        }
        let unreadable = || Reason::Invalid.status("the request cannot be read");
        let message = body
            .get(FRAME_HEADER_BYTES..)
            .filter(|_| body.first() == Some(&0))
            .ok_or_else(unreadable)?;
        let (field, secret) = if path == QUERY_APPLY_PATH {
            let request = ApplyRequest::decode(message).map_err(|_| unreadable())?;
            (
                "Token of this prepared query",
                request.query.unwrap_or_default().token,
            )
        } else {
            let request = SetRequest::decode(message).map_err(|_| unreadable())?;
            let Some(Item::Token(token)) = request.item.and_then(|item| item.item) else {
                return Ok(None);
            };
            ("SecretID of this token", token.secret_id)
        };
        let is_public = matches!(secret.as_str(), "" | ANONYMOUS_SECRET | HIDDEN);
        Ok((!is_public).then_some(Self { secret, field }))
    }

    /// The refusal to send it to another datacenter.
    pub fn refusal(&self, to: &str) -> Status {
        Reason::Invalid.status(format!(
            "the {} is valid in this datacenter, so it is not sent to {to}, and nothing was \
             written: leave it out, or send this request to an agent of {to}",
            self.field
        ))
    }
}
