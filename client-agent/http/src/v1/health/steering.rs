//! Tells the resolver which targets the client of a request can use.

use causeway_agent::resolver::Way;
use causeway_agent::resolver::runtime::{Resolver, Selection};
use causeway_proto::selector::Selector;
use causeway_tunnel::host::Host;
use causeway_tunnel::{Addressing, Demand, Prospect, Tunnel};

use crate::call::Call;

/// The way to a target for a client that gets the virtual addresses of `tunnel`. `named`: the
/// conditions of its request.
pub(crate) async fn way(
    call: &Call<'_>,
    resolver: &Resolver,
    tunnel: Option<&Tunnel>,
    named: &Selector,
    to: Selection,
) -> Way {
    let id = &to.target.id;
    let Some(view) = resolver.views().peek_service(&id.datacenter, &id.service) else {
        return Way::Closed;
    };
    let tunnel = tunnel.filter(|_| !to.plan.is_own(&id.datacenter));
    let instances: Vec<_> = to.target.select(&view).map(|one| &**one.instance).collect();
    let addressing = match tunnel {
        Some(tunnel) => {
            // The tunnel does not listen for instances that connections leave out.
            let matcher = to
                .target
                .matcher
                .clone()
                .with_only_passing(resolver.dns_only_passing());
            let demand = Demand::of(
                matcher
                    .select(&id.datacenter, &view)
                    .map(|one| &**one.instance),
                true,
            );
            let host = Host::of_target(&to.target, named.clone());
            tunnel.decide(&host, &demand, call.tunnel_deadline()).await
        }
        None => Addressing::Direct,
    };
    let prospect = Prospect {
        datacenter: &id.datacenter,
        service: &id.service,
        addressing: &addressing,
        instances,
    };
    call.asker().way(&prospect).await
}

/// Takes a voluntary move back if the client cannot follow it.
pub(super) async fn for_client(
    call: &Call<'_>,
    resolver: &Resolver,
    selection: Selection,
) -> Selection {
    if !selection
        .steering
        .as_ref()
        .is_some_and(|steering| steering.is_voluntary)
    {
        return selection;
    }
    let plan = selection.plan.clone();
    let named = plan.request.matcher.selector();
    selection
        .for_caller(|to| way(call, resolver, call.tunnel(), named, to))
        .await
}
