//! Shares views of other datacenters: however many subscribers a remote topic has here, one stream
//! crosses the WAN.
//!
//! [`multiplexer`] follows the remote stream; [`topic`] keeps its last snapshot and the changes
//! since; subscribers receive these from memory, at their own pace. Events are kept as bytes:
//! [`wire`] reads only heartbeats, and where a snapshot begins and ends. A subscriber has a
//! position instead of a queue, so a slow one costs nothing.

mod freshness;
mod last_known;
pub(crate) mod multiplexer;
mod token;
pub mod topic;
pub mod wire;

use bytes::Bytes;
use causeway_proto::meta::Meta;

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
    /// ViewKey for a request; `None`: it cannot be shared, since it is no valid gRPC message or
    /// names no datacenter.
    pub(crate) fn of(meta: &Meta, request_body: &Bytes) -> Option<Self> {
        let datacenter = meta.datacenter.clone()?;
        (request_body.len() >= wire::PREFIX).then(|| Self {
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
