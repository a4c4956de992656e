//! The path of a connection from an agent to a machine of any datacenter, through the gateways as their tables lead.

use std::time::Duration;

use causeway_gateway_testkit::world::World;

use crate::datacenters::gateways;
use crate::site::{AGENT, GATEWAYS, Site};

/// The path of one connection.
pub(crate) struct Route {
    /// The agent's datacenter.
    from: usize,
    /// Datacenter and machine at the far end, and which start of it.
    to: (usize, usize),
    life: u64,
    /// Gateways on the path, the agent's first; none within a datacenter.
    gateways: Vec<usize>,
}

impl Route {
    /// Connects, if there is a path. Gateways are tried in order, from a random one; `chance`: 0 to 1.
    pub(crate) fn find(from: usize, to: (usize, usize), sites: &[Site], wan: &mut World, chance: f64) -> Option<Self> {
        let route = |gateways| Self { from, to, life: sites[to.0].life(to.1), gateways };
        let arrives = |route: &Self| sites[to.0].passes(route.ends(sites)[1], to.1);
        if from == to.0 {
            return Some(route(Vec::new())).filter(arrives);
        }
        let mut near: Vec<(usize, usize)> = gateways(wan, from, sites.len()).collect();
        let first = (chance * 100.0) as usize % near.len();
        near.rotate_left(first);
        near.retain(|(_, at)| sites[from].passes(AGENT, *at));
        let ways = near.into_iter().map(|(gateway, _)| wan.follow(gateway, sites[to.0].name()));
        ways.filter(|(_, arrives)| *arrives).map(|(way, _)| route(way)).find(arrives)
    }

    /// The machines of the first and the last gateway; without any, the agent's.
    fn ends(&self, sites: &[Site]) -> [usize; 2] {
        [self.gateways.first(), self.gateways.last()].map(|end| end.map_or(AGENT, |end| GATEWAYS[end / sites.len()]))
    }

    fn hops(&self) -> impl Iterator<Item = (usize, usize)> {
        self.gateways.windows(2).map(|hop| (hop[0], hop[1]))
    }

    /// The machine at the far end.
    pub(crate) fn host(&self) -> usize {
        self.to.1
    }

    /// Whether the far end and all links still exist. Otherwise the connection is lost, with all that is in flight.
    pub(crate) fn is_whole(&self, sites: &[Site], wan: &World) -> bool {
        sites[self.to.0].life(self.to.1) == self.life && self.hops().all(|(near, far)| wan.is_linked(near, far))
    }

    /// Whether data gets from the agent to the far end now.
    pub(crate) fn passes_out(&self, sites: &[Site], wan: &World) -> bool {
        let [near, far] = self.ends(sites);
        sites[self.from].passes(AGENT, near)
            && sites[self.to.0].passes(far, self.to.1)
            && self.hops().all(|(near, far)| wan.passes(near, far))
    }

    /// Whether data gets from the far end to the agent now.
    pub(crate) fn passes_in(&self, sites: &[Site], wan: &World) -> bool {
        let [near, far] = self.ends(sites);
        sites[self.to.0].passes(self.to.1, far)
            && sites[self.from].passes(near, AGENT)
            && self.hops().all(|(near, far)| wan.passes(far, near))
    }

    /// The delay one way.
    pub(crate) fn delay(&self, wan: &World) -> Duration {
        self.hops().map(|(near, far)| wan.delays[near][far]).sum()
    }
}
