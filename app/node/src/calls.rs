//! Channels between the components of a node, and routing of an agent's calls to other datacenters.

use std::sync::{Arc, OnceLock};

use causeway_agent::acl as agent;
use causeway_proto::access::NOT_FOUND;
use causeway_proto::body_token::BodyToken;
use causeway_proto::channel::{Channel, Request, TransportError};
use causeway_proto::meta::{Meta, TOKEN};
use causeway_proto::method::LIST_DATACENTERS;
use causeway_proto::rejection::Reason;
use http_body_util::{BodyExt as _, Full};
use tonic::Status;
use tonic::body::Body;

/// A channel to a component that is built later.
#[derive(Clone, Default)]
pub(super) struct DeferredChannel(Arc<OnceLock<Channel>>);

impl DeferredChannel {
    pub(super) fn channel(&self) -> Channel {
        let inner = self.0.clone();
        Channel::from_fn(move |request| {
            let channel = inner.get().cloned();
            async move {
                match channel {
                    Some(channel) => channel.call(request).await,
                    None => Err(TransportError::unsent("this process is still starting")),
                }
            }
        })
    }

    pub(super) fn set(&self, channel: Channel) {
        let _ = self.0.set(channel);
    }
}

/// Routes calls of a gateway's own agent: those for other datacenters go directly to the gateway.
/// Through a server they would return to this gateway as calls that another datacenter forwarded.
/// For the same reason the gateway itself answers what it knows of the datacenters.
pub(super) fn route_via_gateway(gateway: Channel, servers: Channel, own: &str) -> Channel {
    let own: Arc<str> = own.into();
    Channel::from_fn(move |request: Request| {
        let is_remote = Meta::read(request.headers())
            .datacenter
            .is_some_and(|dc| !dc.eq_ignore_ascii_case(&own));
        let channel = if is_remote || request.uri().path() == LIST_DATACENTERS {
            gateway.clone()
        } else {
            servers.clone()
        };
        async move { channel.call(request).await }
    })
}

/// Filters calls that leave for other datacenters without passing a server: removes tokens that are
/// valid only in this datacenter, and refuses in bodies all that are valid here, except to the
/// primary datacenter: the configured one, or the one that the servers know.
pub(super) fn guard_outgoing_tokens(
    channel: Channel,
    acls: agent::Acls,
    own: &str,
    configured: Option<&str>,
) -> Channel {
    let own: Arc<str> = own.into();
    let configured: Option<Arc<str>> = configured.map(Into::into);
    Channel::from_fn(move |mut request: Request| {
        let channel = channel.clone();
        let acls = acls.clone();
        let own = own.clone();
        let configured = configured.clone();
        async move {
            let meta = Meta::read(request.headers());
            let Some(to) = meta.datacenter.filter(|dc| !dc.eq_ignore_ascii_case(&own)) else {
                return channel.call(request).await;
            };

            if let Some(secret) = meta.token {
                // A token that is unknown here may be valid there.
                match acls.resolve(Some(&secret)).await {
                    Ok(identity) if identity.local => drop(request.headers_mut().remove(TOKEN)),
                    Ok(_) | Err(agent::AclError::NotFound | agent::AclError::NotBootstrapped) => {}
                    // No server could resolve it, so it may be valid only here. It also must not
                    // grant access to cached data of an unreachable datacenter.
                    Err(agent::AclError::Unanswered(..)) => {
                        return Ok(Reason::Denied.status(NOT_FOUND).into_http());
                    }
                    Err(error) => return Ok(Reason::Denied.status(error.to_string()).into_http()),
                }
            }

            match check_body(request, &acls, &to, configured.as_deref()).await {
                Ok(request) => channel.call(request).await,
                Err(refused) => Ok(refused.into_http()),
            }
        }
    })
}

/// Refuses a call with a token in its body that is valid in this datacenter, as servers do.
async fn check_body(
    request: Request,
    acls: &agent::Acls,
    to: &str,
    configured: Option<&str>,
) -> Result<Request, Status> {
    if !BodyToken::is_possible(request.uri().path()) {
        return Ok(request);
    }

    let (head, body) = request.into_parts();
    let body = body.collect().await?.to_bytes();
    if let Some(token) = BodyToken::read(head.uri.path(), &body)? {
        let may_leave = match acls.resolve(Some(&token.secret)).await {
            Ok(identity) if identity.local => false,
            Ok(_) => {
                let is_it = |primary: &str| primary.eq_ignore_ascii_case(to);
                configured.is_some_and(is_it) || acls.primary().await.as_deref().is_some_and(is_it)
            }
            Err(agent::AclError::Unanswered(..)) => false,
            Err(_) => true,
        };
        if !may_leave {
            return Err(token.refusal(to));
        }
    }

    Ok(Request::from_parts(head, Body::new(Full::new(body))))
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use causeway_proto::access::Tokens;
    use causeway_proto::acl::{ReplicationReply, ResolveReply};
    use causeway_proto::channel::Response;
    use causeway_proto::query::queries_client::QueriesClient;
    use causeway_proto::query::{ApplyRequest, PreparedQuery};
    use prost::Message;

    use super::*;

    fn settings() -> agent::Settings {
        agent::Settings {
            datacenter: "dc1".into(),
            node: "n1".into(),
            down: agent::DownPolicy::Extend,
            ttl: std::time::Duration::ZERO,
            tokens: Tokens::default(),
        }
    }

    /// A channel to other datacenters that counts calls.
    fn out() -> (Channel, Arc<AtomicUsize>) {
        let calls = Arc::new(AtomicUsize::new(0));
        let count = calls.clone();
        let channel = Channel::from_fn(move |_: Request| {
            count.fetch_add(1, Ordering::SeqCst);
            async { Ok(Reason::Internal.status("").into_http()) }
        });
        (channel, calls)
    }

    /// Writes a prepared query with a token to a datacenter.
    async fn write_query(channel: Channel, to: &str) {
        let query = PreparedQuery {
            token: "local to dc1".into(),
            ..PreparedQuery::default()
        };
        let request = ApplyRequest {
            query: Some(query),
            ..ApplyRequest::default()
        };
        let request = Meta {
            datacenter: Some(to.into()),
            ..Meta::default()
        }
        .request(request);
        QueriesClient::new(channel)
            .apply(request)
            .await
            .unwrap_err();
    }

    fn grpc_response(message: &impl Message) -> Response {
        let mut body = vec![0];
        body.extend(u32::try_from(message.encoded_len()).unwrap().to_be_bytes());
        message.encode(&mut body).unwrap();
        let mut response = Response::new(Body::new(Full::new(body.into())));
        for (name, value) in [("content-type", "application/grpc"), ("grpc-status", "0")] {
            response
                .headers_mut()
                .insert(name, http::HeaderValue::from_static(value));
        }
        response
    }

    /// The role of the primary was moved from dc3 to dc2.
    #[tokio::test]
    async fn tokens_in_bodies_go_to_the_primary_that_the_servers_know() {
        let servers = Channel::from_fn(|request: Request| async move {
            Ok(match request.uri().path() {
                "/causeway.acl.v1.Acl/Resolve" => grpc_response(&ResolveReply {
                    enabled: true,
                    ..ResolveReply::default()
                }),
                _ => grpc_response(&ReplicationReply {
                    primary: "dc2".into(),
                    ..ReplicationReply::default()
                }),
            })
        });
        let (channel, calls) = out();
        let channel = guard_outgoing_tokens(
            channel,
            agent::Acls::new(servers, settings()),
            "dc1",
            Some("dc3"),
        );
        for (to, sent) in [("dc4", 0), ("dc2", 1), ("dc3", 2)] {
            write_query(channel.clone(), to).await;
            assert_eq!(calls.load(Ordering::SeqCst), sent, "{to}");
        }
    }

    /// While no server is reachable, unresolved tokens may be local ones: none of them leaves the
    /// datacenter.
    #[tokio::test]
    async fn no_token_leaves_the_site_that_nobody_can_say_anything_of() {
        let servers = |reason: Reason| {
            Channel::from_fn(move |_: Request| async move { Ok(reason.status("").into_http()) })
        };
        for (reason, leaves) in [
            (Reason::Unreachable, 0),
            (Reason::NoLeader, 0),
            (Reason::Denied, 1),
        ] {
            let (channel, calls) = out();
            let channel = guard_outgoing_tokens(
                channel,
                agent::Acls::new(servers(reason), settings()),
                "dc1",
                None,
            );
            let meta = Meta {
                datacenter: Some("dc2".into()),
                token: Some("local to dc1".into()),
                ..Meta::default()
            };
            let mut request = Request::new(tonic::body::Body::empty());
            meta.write(request.headers_mut());
            channel.call(request).await.unwrap();
            assert_eq!(calls.load(Ordering::SeqCst), leaves, "{reason:?}");
            write_query(channel, "dc2").await;
            assert_eq!(
                calls.load(Ordering::SeqCst),
                2 * leaves,
                "in the body, {reason:?}"
            );
        }
    }
}
