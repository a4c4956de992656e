//! Proves the name of a calling node, which `from_nodes` in another datacenter's exports relies on.
//!
//! An agent sends its name and its agent token with each flow. Its gateway removes the token, and
//! keeps the name only if the token may write that node. A flow without a name still passes, but
//! matches no rule with `from_nodes`. A gateway without access control keeps every name.

use std::sync::Arc;
use std::time::Duration;

use causeway_agent::acl::{Acls, TokenIdentity};
use causeway_proto::access::{Access, Tokens};
use causeway_proto::channel::{Channel, Request};
use causeway_proto::peer::{Peer, Role};
use causeway_proto::tunnel::{self, CALLER, CALLER_TOKEN};
use causeway_util::tasks::Tasks;
use http::HeaderValue;
use tokio::sync::oneshot;
use tokio::time::timeout;
use tokio_util::future::FutureExt;
use tokio_util::sync::CancellationToken;

/// Time that a flow waits for the servers to resolve a token that is new to this gateway.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(1);
/// The same for a token that they have resolved before, so that their outage delays flows little.
const REFRESH_TIMEOUT: Duration = Duration::from_millis(100);

/// Adds this agent's name and token to the flows that it sends to a gateway.
pub fn naming_caller(gateway: Channel, node: &str, tokens: Tokens) -> Channel {
    let name = HeaderValue::from_bytes(node.as_bytes()).ok();
    Channel::from_fn(move |mut request: Request| {
        if let Some(name) = &name {
            request.headers_mut().insert(CALLER, name.clone());
        }
        if let Some(Ok(mut token)) = tokens
            .agent()
            .map(|token| HeaderValue::from_bytes(token.as_bytes()))
        {
            token.set_sensitive(true);
            request.headers_mut().insert(CALLER_TOKEN, token);
        }
        let gateway = gateway.clone();
        async move { gateway.call(request).await }
    })
}

/// Removes the unproven names from the flows of this datacenter. Its tasks end with `stop`.
pub fn vouching(
    next: Channel,
    acls: Acls,
    datacenter: String,
    tasks: Tasks,
    stop: CancellationToken,
) -> Channel {
    let voucher = Arc::new(Voucher {
        acls,
        datacenter,
        tasks,
        stop,
    });
    Channel::from_fn(move |request: Request| {
        let next = next.clone();
        let voucher = voucher.clone();
        async move {
            let (mut head, body) = request.into_parts();
            if !voucher.is_proven(&head).await {
                head.headers.remove(CALLER);
            }
            head.headers.remove(CALLER_TOKEN);
            next.call(Request::from_parts(head, body)).await
        }
    })
}

struct Voucher {
    acls: Acls,
    datacenter: String,
    tasks: Tasks,
    stop: CancellationToken,
}

impl Voucher {
    async fn is_proven(&self, head: &http::request::Parts) -> bool {
        let Some(node) = tunnel::caller(&head.headers) else {
            return false;
        };
        // Another gateway passes on a flow that it has checked. An agent would name a service.
        let is_gateway = |peer: &Peer| peer.has_role(Role::Gateway, &self.datacenter);
        if !head.headers.contains_key(tunnel::SERVICE)
            && head.extensions.get().is_some_and(is_gateway)
        {
            return true;
        }
        let secret = head
            .headers
            .get(CALLER_TOKEN)
            .and_then(|token| token.to_str().ok());
        let identity = self.resolve(secret).await;
        identity.is_some_and(|identity| identity.authorizer.node(node, Access::Write))
    }

    /// Resolves a token in a task, so that a late response still reaches the cache.
    async fn resolve(&self, secret: Option<&str>) -> Option<Arc<TokenIdentity>> {
        let patience = match self.acls.last_known(secret) {
            Some(_) => REFRESH_TIMEOUT,
            None => RESOLVE_TIMEOUT,
        };
        let (sender, resolved) = oneshot::channel();
        let acls = self.acls.clone();
        let owned = secret.map(str::to_owned);
        let resolve = async move {
            let _ = sender.send(acls.resolve(owned.as_deref()).await.ok());
        };
        self.tasks
            .spawn(resolve.with_cancellation_token_owned(self.stop.clone()));
        match timeout(patience, resolved).await {
            Ok(identity) => identity.ok().flatten(),
            Err(_) => self.acls.last_known(secret),
        }
    }
}
