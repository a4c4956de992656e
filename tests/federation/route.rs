//! The path of a connection from an agent to a machine of any datacenter, through the gateways as
//! their tables lead.
//!
//! This is a model of the forwarding by servers and gateways. Only the choice of each link is the
//! product's.

use std::time::Duration;

use causeway_gateway_testkit::world::World;

use crate::datacenter::{AGENT, Datacenter, GATEWAYS};
use crate::simulation::gateways;

/// The path of one connection.
pub(crate) struct Route {
    /// The agent's datacenter.
    from: usize,
    /// Datacenter and machine at the far end, and which start of it.
    to: (usize, usize),
    incarnation: u64,
    /// Gateways on the path, the agent's first; none within a datacenter.
    gateways: Vec<usize>,
}

impl Route {
    /// Connects, if there is a path. Gateways are tried in order, from a random one; `random`: 0 to 1.
    pub(crate) fn find(
        from: usize,
        to: (usize, usize),
        datacenters: &[Datacenter],
        wan: &mut World,
        random: f64,
    ) -> Option<Self> {
        Self::starting_at((random * 100.0) as usize, from, to, datacenters, wan)
    }

    /// The same, from the gateway with this position on.
    pub(crate) fn starting_at(
        first: usize,
        from: usize,
        to: (usize, usize),
        datacenters: &[Datacenter],
        wan: &mut World,
    ) -> Option<Self> {
        let route = |gateways| Self {
            from,
            to,
            incarnation: datacenters[to.0].incarnation(to.1),
            gateways,
        };
        let arrives = |route: &Self| datacenters[to.0].passes(route.ends(datacenters)[1], to.1);
        if from == to.0 {
            return Some(route(Vec::new())).filter(arrives);
        }
        let mut near: Vec<(usize, usize)> = gateways(wan, from, datacenters.len()).collect();
        let first = first % near.len();
        near.rotate_left(first);
        near.retain(|(_, at)| datacenters[from].passes(AGENT, *at));
        let paths = near
            .into_iter()
            .map(|(gateway, _)| wan.follow(gateway, datacenters[to.0].name()));
        paths
            .filter(|(_, arrives)| *arrives)
            .map(|(path, _)| route(path))
            .find(arrives)
    }

    /// The machines of the first and the last gateway; without any, the agent's.
    fn ends(&self, datacenters: &[Datacenter]) -> [usize; 2] {
        [self.gateways.first(), self.gateways.last()]
            .map(|end| end.map_or(AGENT, |end| GATEWAYS[end / datacenters.len()]))
    }

    fn hops(&self) -> impl Iterator<Item = (usize, usize)> {
        self.gateways.windows(2).map(|hop| (hop[0], hop[1]))
    }

    /// The machine at the far end.
    pub(crate) fn host(&self) -> usize {
        self.to.1
    }

    /// Whether the far end and all links still exist. Otherwise the connection is lost, with all
    /// that is in flight.
    pub(crate) fn is_intact(&self, datacenters: &[Datacenter], wan: &World) -> bool {
        datacenters[self.to.0].incarnation(self.to.1) == self.incarnation
            && self.hops().all(|(near, far)| wan.is_linked(near, far))
    }

    /// Whether data gets from the agent to the far end now.
    pub(crate) fn passes_out(&self, datacenters: &[Datacenter], wan: &World) -> bool {
        let [near, far] = self.ends(datacenters);
        datacenters[self.from].passes(AGENT, near)
            && datacenters[self.to.0].passes(far, self.to.1)
            && self.hops().all(|(near, far)| wan.passes(near, far))
    }

    /// Whether data gets from the far end to the agent now.
    pub(crate) fn passes_in(&self, datacenters: &[Datacenter], wan: &World) -> bool {
        let [near, far] = self.ends(datacenters);
        datacenters[self.to.0].passes(self.to.1, far)
            && datacenters[self.from].passes(near, AGENT)
            && self.hops().all(|(near, far)| wan.passes(far, near))
    }

    /// The delay one way.
    pub(crate) fn delay(&self, wan: &World) -> Duration {
        self.hops().map(|(near, far)| wan.delays[near][far]).sum()
    }
}
