//! Tells the resolver which targets the client of a request can use.

use causeway_agent::resolver::Way;
use causeway_agent::resolver::runtime::{Resolver, Selection};
use causeway_agent::views::Inputs;
use causeway_proto::selector::Selector;
use causeway_tunnel::host::Host;
use causeway_tunnel::{Addressing, Demand, Prospect, Tunnel};
use parking_lot::Mutex;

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

/// Takes a voluntary move back if the client cannot follow it. For a client that waits, this also
/// returns what could change the result. While those inputs exist, the tunnel keeps its listeners
/// for the client.
pub(super) async fn for_client(
    call: &Call<'_>,
    resolver: &Resolver,
    decided: &Selection,
    is_watch: bool,
) -> (Selection, Inputs) {
    let named = decided.plan.request.matcher.selector();
    let inputs = Mutex::new(Inputs::default());
    // Returns whether the tunnel lacks the name.
    let track = |to: &Selection| {
        let tunnel = call
            .tunnel_to(&to.target.id.datacenter)
            .filter(|_| is_watch);
        let host = || Host::of_target(&to.target, named.clone());
        tunnel.is_some_and(|tunnel| !tunnel.track(&host(), &mut inputs.lock()))
    };
    let tracked_way = async |to: Selection| {
        let (id, views) = (&to.target.id, resolver.views());
        views.tracked_service(&id.datacenter, &id.service, &mut inputs.lock());
        let is_new = track(&to);
        let way = way(call, resolver, call.tunnel(), named, to.clone()).await;
        if is_new {
            track(&to);
        }
        way
    };
    if !is_voluntary(decided) {
        // The name may have made room for another one before the client began to wait.
        if track(decided) {
            Box::pin(tracked_way(decided.clone())).await;
        }
        return (decided.clone(), inputs.into_inner());
    }
    // Boxed to keep the future of other queries small.
    let selection = Box::pin(decided.clone().for_caller(|to| tracked_way(to))).await;
    (selection, inputs.into_inner())
}

fn is_voluntary(decided: &Selection) -> bool {
    decided
        .steering
        .as_ref()
        .is_some_and(|steering| steering.is_voluntary)
}

/// Completes when `selection` is no longer the one that the client gets for this decision. `ways`:
/// the inputs of that selection.
pub(super) async fn until_steered_elsewhere(
    call: &Call<'_>,
    resolver: &Resolver,
    decided: &Selection,
    selection: &Selection,
    mut ways: Inputs,
) {
    loop {
        ways.changed().await;
        let (next, inputs) = Box::pin(for_client(call, resolver, decided, true)).await;
        if next.target.id != selection.target.id {
            return;
        }
        ways = inputs;
    }
}
