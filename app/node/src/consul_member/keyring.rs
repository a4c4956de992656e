//! Lets the gateways of a Consul datacenter take part in rotations, which servers lead elsewhere.
//! Consul's own keys and certificates stay as they are.

use causeway_gossip::Gossip;
use causeway_proto::channel::{Channel, Request};
use causeway_proto::federation::DirectoryRequest;
use causeway_proto::federation::directory_client::DirectoryClient;
use causeway_proto::member::Members;
use causeway_proto::meta::Meta;
use causeway_proto::method::ROTATE_GOSSIP;
use causeway_proto::peer::Role;
use causeway_proto::rejection::Reason;
use causeway_rpc::dial::Dialer;
use causeway_util::shell;
use tonic::Status;

use crate::shared::Shared;

/// Passes calls to the keyring of gossip, unless they would miss a gateway and so lock it out.
pub(super) fn channel(shared: &Shared, gossip: &Gossip, gateway: Channel) -> Channel {
    let plan = &shared.plan;
    let dialer = Dialer::new(
        shared.materials.gateway.clone(),
        &plan.datacenter,
        &plan.domain,
    );
    let (own, keyring, members) = (
        plan.node_name.clone(),
        gossip.keyring_channel(),
        gossip.members(),
    );
    Channel::from_fn(move |request: Request| {
        let (members, gateway) = (members.borrow().clone(), gateway.clone());
        // A hedged call reaches two gateways, whose rotations would remove each other's keys. So the
        // first one by name runs them all, and recognises a repeated call.
        let first = members
            .iter()
            .filter(|it| it.is_alive())
            .find_map(|it| Some((&it.name, it.gateway_addr()?)));
        let keyring = match first {
            Some((name, address)) if *name != own && request.uri().path() == ROTATE_GOSSIP => {
                dialer.dedicated_channel(address, Role::Gateway)
            }
            _ => keyring.clone(),
        };
        async move {
            match check_all_gossip(gateway, &members).await {
                Ok(()) => keyring.call(request).await,
                Err(status) => Ok(status.into_http()),
            }
        }
    })
}

/// Fails if the federation knows a gateway of this datacenter that gossip does not.
async fn check_all_gossip(gateway: Channel, members: &Members) -> Result<(), Status> {
    let request = Meta::default().request(DirectoryRequest::default());
    let directory = DirectoryClient::new(gateway).sites(request).await?;
    let statuses = directory.into_inner().gateways.into_iter();
    let own = statuses.filter(|it| it.local).filter_map(|it| it.record);
    let mut names = own.flat_map(|record| record.gateways).map(|it| it.name);
    match names.find(|name| members.iter().all(|member| member.name != *name)) {
        None => Ok(()),
        Some(name) => Err(Reason::Refused.status(format!(
            "the gateway {name} does not gossip with the others of its datacenter, and would miss \
             the change: give them one gossip key and retry_join or, if it is gone for good, run \
             `causeway federation gateway remove {}` on another one",
            shell::word(&name)
        ))),
    }
}
