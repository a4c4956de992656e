//! Checks at `gateway.lan_port` for the requests that no server has authorised: agents have
//! certificates for this port too.

use std::sync::Arc;

use causeway_proto::channel::{Channel, Request};
use causeway_proto::method::EXAMINE;
use causeway_proto::peer::{Peer, Role};
use causeway_proto::rejection::Reason;
use causeway_proto::tunnel;

/// Sends flows to `tunnel_admission`, which admits them, and keeps the diagnosis of links for
/// servers, which have checked its token.
pub(super) fn guarded(gateway: Channel, tunnel_admission: Channel, datacenter: &str) -> Channel {
    let datacenter: Arc<str> = datacenter.into();
    let refusal = Channel::closed(
        Reason::Denied.status("only servers may ask a gateway to diagnose its links"),
    );
    Channel::from_fn(move |request: Request| {
        let is_agent = |peer: &Peer| {
            peer.verified
                && ![Role::Server, Role::Gateway]
                    .into_iter()
                    .any(|role| peer.has_role(role, &datacenter))
        };
        let channel = match request.uri().path() {
            tunnel::OPEN => tunnel_admission.clone(),
            EXAMINE if request.extensions().get::<Peer>().is_some_and(is_agent) => refusal.clone(),
            _ => gateway.clone(),
        };
        async move { channel.call(request).await }
    })
}

#[cfg(test)]
mod tests {
    use causeway_proto::method::LIST_DATACENTERS;
    use causeway_proto::peer::Identity;

    use super::*;

    #[tokio::test]
    async fn agents_pass_no_check_by_calling_the_gateway_themselves() {
        let channel = guarded(
            Channel::closed(Reason::NoPath.status("")),
            Channel::closed(Reason::Overloaded.status("")),
            "dc1",
        );
        for (role, path, expected) in [
            (Role::Agent, tunnel::OPEN, Reason::Overloaded),
            (Role::Agent, EXAMINE, Reason::Denied),
            (Role::Agent, LIST_DATACENTERS, Reason::NoPath),
            (Role::Server, EXAMINE, Reason::NoPath),
        ] {
            let mut request = Request::default();
            *request.uri_mut() = path.parse().unwrap();
            let identities = vec![Identity {
                role,
                datacenter: "dc1".into(),
                domain: "consul".into(),
            }];
            request.extensions_mut().insert(Peer {
                identities,
                ..Peer::in_process()
            });
            let status =
                tonic::Status::from_header_map(channel.call(request).await.unwrap().headers())
                    .unwrap();
            assert_eq!(
                Reason::from_status(&status),
                expected,
                "{role:?} calls {path}"
            );
        }
    }
}
