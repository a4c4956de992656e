//! Shares views of other datacenters: however many subscribers a remote topic has here, one stream
//! crosses the WAN.
//!
//! [`multiplexer`] finds the topic of a subscriber, and [`follow`] keeps that topic current from a
//! [`remote`] stream. Subscribers read the [`topic`] from memory, at their own pace. Each has a
//! position instead of a queue, so a slow one costs nothing.
//!
//! # Thin lines
//!
//! * A subscription describes the gateway's copy, and gets only the rest ([`causeway_rpc::view`]).
//! * The subscriptions to one datacenter take turns in its [`lane`].
//! * A large snapshot has a stream of its own, which gives way to smaller responses. Its view joins
//!   a bundle afterwards.
//! * A view that waits while snapshots of its datacenter arrive is stale, but not broken. Its
//!   subscribers are told so, and do not ask again.

mod follow;
mod freshness;
mod lane;
mod last_known;
mod memory;
pub(crate) mod multiplexer;
mod remote;
mod shared;
mod token;
pub mod topic;

use bytes::Bytes;
use causeway_proto::meta::Meta;
use causeway_proto::view::{SubscribeRequest, TopicKind};
use causeway_rpc::view::PREFIX_BYTES;
use prost::Message;

use self::token::TokenVersion;

/// Identifies a shared stream; subscriptions with equal keys receive the same events.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(crate) struct ViewKey {
    pub(crate) datacenter: String,
    /// ACL token, which may affect what is visible.
    token: Option<String>,
    /// Its permissions when the stream was requested. Once they change, the token gets nothing that
    /// was read before.
    version: TokenVersion,
    /// The encoded request, which names the topic.
    request: Bytes,
}

impl ViewKey {
    /// ViewKey for a request; `None`: it cannot be shared, since it is no valid gRPC message,
    /// names no datacenter, or has a topic of a later release.
    pub(crate) fn of(meta: &Meta, request_body: &Bytes) -> Option<Self> {
        let datacenter = meta.datacenter.clone()?;
        let request = SubscribeRequest::decode(request_body.get(PREFIX_BYTES..)?);
        TopicKind::is_valid(request.unwrap_or_default().kind).then(|| Self {
            datacenter,
            token: meta.token.clone(),
            version: TokenVersion::Unchecked,
            request: request_body.clone(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_shared_and_what_is_not() {
        let meta = |dc: Option<&str>, token: Option<&str>| Meta {
            datacenter: dc.map(str::to_owned),
            token: token.map(str::to_owned),
            ..Meta::default()
        };
        let request_body = |name: &str| Bytes::from(format!("\0\0\0\0\0{name}"));
        let key_for = |dc, token, name| ViewKey::of(&meta(dc, token), &request_body(name));
        let web = key_for(Some("dc2"), Some("t"), "web");
        assert!(web.is_some() && web == key_for(Some("dc2"), Some("t"), "web"));
        for other in [
            key_for(Some("dc3"), Some("t"), "web"),
            key_for(Some("dc2"), Some("u"), "web"),
            key_for(Some("dc2"), None, "web"),
            key_for(Some("dc2"), Some("t"), "db"),
        ] {
            assert!(other.is_some() && other != web);
        }
        assert!(key_for(None, None, "web").is_none());
        assert!(ViewKey::of(&meta(Some("dc2"), None), &Bytes::new()).is_none());
    }
}
