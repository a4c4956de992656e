//! Resolves a subscriber's token at the servers of this datacenter. The other datacenter checks a
//! token only when a stream is opened, so it cannot decide who joins a stream later, or who gets
//! the last content while it is unreachable.

use std::time::Duration;

use causeway_proto::access::ResolvedToken;
use causeway_proto::acl::ResolveRequest;
use causeway_proto::acl::acl_client::AclClient;
use causeway_proto::channel::Channel;
use causeway_proto::meta::{Consistency, Meta};
use causeway_proto::rejection::Reason;

/// Timeout for the leader, and then for any server. Agents wait two seconds for a subscription.
const RESOLVE_TIMEOUT: Duration = Duration::from_millis(500);

/// The permissions of a subscriber's token.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum TokenVersion {
    /// Access control is off in this datacenter.
    Unchecked,
    /// See [`ResolvedToken::version`].
    Known(u64),
    /// The token does not exist here, or no server answered. The other datacenter may still accept
    /// it.
    Unknown,
}

/// Asks the leader first: a follower may not have the change yet because of which an agent
/// subscribes again.
pub(super) async fn resolve(servers: &Channel, token: Option<&str>) -> TokenVersion {
    for consistency in [Consistency::Default, Consistency::Stale] {
        let meta = Meta {
            token: token.map(str::to_owned),
            consistency,
            ..Meta::default()
        };
        let mut client = AclClient::new(servers.clone());
        match tokio::time::timeout(
            RESOLVE_TIMEOUT,
            client.resolve(meta.request(ResolveRequest::default())),
        )
        .await
        {
            Ok(Ok(reply)) if !reply.get_ref().enabled => return TokenVersion::Unchecked,
            Ok(Ok(reply)) => {
                return TokenVersion::Known(ResolvedToken::new(reply.into_inner()).version());
            }
            Ok(Err(status)) if Reason::from_status(&status) == Reason::Denied => break,
            Ok(Err(_)) | Err(_) => {}
        }
    }
    TokenVersion::Unknown
}
