//! A lookup in each datacenter that has kept its disk, whatever has happened to the others.
//!
//! The product's resolver applies the rule and the drains in that datacenter's store. A model stands
//! in for the agent and its views: every datacenter has one healthy instance.

use std::sync::Arc;
use std::time::Instant;

use causeway_agent::resolver::machine::Machine;
use causeway_agent::resolver::{KnownDatacenter, Request, Rules, Snapshot, Target, resolve};
use causeway_agent::views::ServiceView;
use causeway_agent::views::fake::instance;
use causeway_proto::config::Entry;

use super::disk::Item;
use super::runtime::now_ms;
use super::world::World;
use super::{ALL, Dc, NAMES};

/// Fails over to the datacenters in the order of their names.
pub(super) const SERVICE: &str = "web";
/// The accessor ID and the secret of the token for lookups.
pub(super) const DNS_TOKEN: &str = "dddddddd-0000-4000-8000-000000000000";

/// The datacenter that answers; `None`: the lookup is refused.
fn look_up(world: &World, dc: Dc) -> Option<Arc<str>> {
    let state = world.server(dc).state();
    state.acl_by_secret(DNS_TOKEN)?;
    let entries = Vec::from_iter(
        state
            .configs("service-resolver", SERVICE)
            .0
            .iter()
            .map(|it| Entry::clone(it)),
    );
    let mut rules = Rules::new(NAMES[dc], &entries, None);
    rules.drains = state.drains(now_ms());
    let plan = Arc::new(rules).plan(&Request::plain(SERVICE)).unwrap();

    let known = ALL.map(|other| KnownDatacenter {
        datacenter: NAMES[other].into(),
        rtt_us: None,
        linked: world.network.reaches(dc, other),
    });
    let view = Arc::new(ServiceView {
        instances: vec![Arc::new(instance(
            "node",
            "127.0.0.1",
            SERVICE,
            SERVICE,
            80,
        ))],
    });
    let view = |_: &Target| Some(Snapshot::of(Arc::clone(&view), true));
    let resolution = resolve(&plan, &known, &mut Machine::default(), Instant::now(), view);
    Some(Arc::clone(
        &resolution
            .split
            .at(0.5)
            .unwrap_or(&resolution.target)
            .id
            .datacenter,
    ))
}

/// Checks that each lookup stays at home, or leaves a drained datacenter for the first usable one.
pub(super) fn check(world: &World) {
    let mut judge = world.judge.lock();
    if judge.is_given_up(&Item::token(DNS_TOKEN)) || judge.is_given_up(&Item::Entry(SERVICE.into()))
    {
        return;
    }
    for dc in ALL {
        if judge.damaged.contains(&dc) {
            continue;
        }
        let is_usable =
            |other: &Dc| world.network.reaches(dc, *other) && !judge.drained[dc].contains(other);
        let expected = NAMES[[dc].into_iter().chain(ALL).find(is_usable).unwrap_or(dc)];
        let found = look_up(world, dc);
        if found.as_deref() != Some(expected) {
            judge.fail(format!(
                "a lookup in {} leads to {found:?} instead of {expected}",
                NAMES[dc]
            ));
        }
    }
}
