//! Tells the resolver which targets the client of a request can use, and at which addresses.

use std::time::Duration;

use causeway_agent::resolver::Way;
use causeway_agent::resolver::runtime::{Resolver, Selection};
use causeway_agent::views::{Inputs, Lookup, ServiceView};
use causeway_tunnel::{Addressing, Asker, Prospect, Remote};
use parking_lot::Mutex;

use crate::call::Call;
use crate::call::epochs::fingerprint;
use crate::call::view::now;

/// Delay of the response if the address differs as soon as a query begins. That may go on if the
/// client sees other instances than the view has, and it must not spin then.
const OTHER_ADDRESS_DELAY: Duration = Duration::from_secs(2);

/// The addressing of these instances of a target, once the agent listens for them. `None`: the
/// tunnel has no part in it.
pub(crate) async fn addressing(
    call: &Call<'_>,
    asker: Asker<'_>,
    to: &Selection,
    view: &ServiceView,
    is_current: bool,
) -> Option<Addressing> {
    let remote = asker.service(to, view, is_current)?;
    Some(Remote::decide(Some(remote), call.tunnel_deadline()).await)
}

/// The fingerprint of the addresses at which the client gets the rows of a remote target, and of the
/// rows that it does not get. `offered`: the result of [`addressing`].
pub(super) fn address_fingerprint(
    call: &Call<'_>,
    to: &Selection,
    offered: Option<Addressing>,
) -> Option<u64> {
    let asker = call.asker();
    let tunnel = asker.tunnel_to(&to.target.id.datacenter);
    let addressing = match offered {
        Some(addressing) => addressing,
        // A client on another machine gets the catalog's addresses, unless they lead to neighbours.
        None if tunnel.is_none() && to.is_chosen() => Addressing::Direct,
        None => return None,
    };
    let host = asker.host(to);
    let rows = tunnel.map(|tunnel| (tunnel.displaced_rows(&host), tunnel.refusing_rows(&host)));
    let omitted = asker.omitted_addresses(to, &addressing);
    Some(fingerprint((addressing, rows, omitted)))
}

pub(crate) async fn way(
    call: &Call<'_>,
    resolver: &Resolver,
    asker: Asker<'_>,
    to: Selection,
) -> Way {
    let id = &to.target.id;
    let Lookup::Warm(live) = resolver.views().cached_service(&id.datacenter, &id.service) else {
        return Way::Closed;
    };
    let addressing = addressing(call, asker, &to, &live.value, live.age(now()).is_none()).await;
    let prospect = Prospect {
        datacenter: &id.datacenter,
        service: &id.service,
        addressing: &addressing.unwrap_or(Addressing::Direct),
        instances: to
            .target
            .select(&live.value)
            .map(|one| &**one.instance)
            .collect(),
    };
    asker.way(&prospect).await
}

/// Takes a move back if the client cannot follow it. For a client that waits, this also
/// returns what could change the result. While those inputs exist, the tunnel keeps its listeners
/// for the client.
pub(super) async fn for_client(
    call: &Call<'_>,
    resolver: &Resolver,
    decided: &Selection,
    is_watch: bool,
) -> (Selection, Inputs) {
    let inputs = Mutex::new(Inputs::default());
    // Returns whether the tunnel lacks the name.
    let track = |to: &Selection| {
        is_watch
            && !to.plan.is_own(&to.target.id.datacenter)
            && !call.asker().track(to, &mut inputs.lock())
    };
    let tracked_way = async |to: Selection| {
        let (id, views) = (&to.target.id, resolver.views());
        views.tracked_service(&id.datacenter, &id.service, &mut inputs.lock());
        let is_new = track(&to);
        let way = way(call, resolver, call.asker(), to.clone()).await;
        if is_new {
            track(&to);
        }
        way
    };
    if decided.steering.is_none() {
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

/// The fingerprint of the addressing that a response would have now, if that is known.
async fn current_address(call: &Call<'_>, resolver: &Resolver, to: &Selection) -> Option<u64> {
    let id = &to.target.id;
    let Lookup::Warm(live) = resolver.views().cached_service(&id.datacenter, &id.service) else {
        return None;
    };
    let is_current = live.age(now()).is_none();
    let offered = addressing(call, call.asker(), to, &live.value, is_current).await;
    address_fingerprint(call, to, offered)
}

/// Completes when the client no longer gets `selection` for this decision, or gets it at another
/// address than the one with the fingerprint `address`. `ways`: the inputs of that selection.
pub(super) async fn until_steered_elsewhere(
    call: &Call<'_>,
    resolver: &Resolver,
    decided: &Selection,
    (selection, address): (&Selection, Option<u64>),
    mut ways: Inputs,
) {
    let has_moved = async || {
        address.is_some()
            && !selection.plan.is_own(&selection.target.id.datacenter)
            && Box::pin(current_address(call, resolver, selection))
                .await
                .is_some_and(|now| Some(now) != address)
    };
    if has_moved().await {
        return Box::pin(tokio::time::sleep(OTHER_ADDRESS_DELAY)).await;
    }
    loop {
        ways.changed().await;
        let (next, inputs) = Box::pin(for_client(call, resolver, decided, true)).await;
        if next.target.id != selection.target.id || has_moved().await {
            return;
        }
        ways = inputs;
    }
}
