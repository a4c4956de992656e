//! Spreads the spokes of a hub over its gateways.
//!
//! Beyond a full mesh, a gateway dials only [`GATEWAYS_PER_DATACENTER`] gateways of another
//! datacenter. The rest are *spare*, and reach us through their siblings. Each datacenter ranks the
//! gateways by a hash of both names (rendezvous hashing), so a gateway that comes or goes moves only
//! its own share of the spokes. All gateways of a spoke make the same choice.
//!
//! A gateway that fails is still dialled, and the next one in rank takes its place meanwhile. All
//! gateways are dialled if no link works, or if a living one does not share links, such as one of
//! release 0.2.0.

use std::collections::{BTreeMap, BTreeSet};

use causeway_util::hash::stable_hash;

use super::dial::Dialing;
use super::{Links, State};

/// With two links, a gateway that dies interrupts nothing.
pub const GATEWAYS_PER_DATACENTER: usize = 2;

/// The spare gateways of one datacenter.
#[derive(Debug)]
pub(super) struct Spares {
    pub(super) gateways: BTreeSet<String>,
    /// Whether the chosen gateways are linked, so that links to the spare ones may close.
    pub(super) are_replaced: bool,
}

impl Links {
    /// The spare gateways of the wanted datacenters.
    pub(super) fn spares(&self) -> BTreeMap<String, Spares> {
        if self.demand.size.is_full_mesh() {
            return BTreeMap::new();
        }
        let mut by_datacenter = BTreeMap::<&str, Vec<(&str, &Dialing)>>::new();
        for dialing in self.dialings.values() {
            if let Some((datacenter, gateway)) = &dialing.target.discovered
                && self.demand.wants(datacenter)
            {
                by_datacenter
                    .entry(datacenter)
                    .or_default()
                    .push((gateway, dialing));
            }
        }
        by_datacenter.retain(|_, gateways| {
            gateways.len() > GATEWAYS_PER_DATACENTER
                && gateways
                    .iter()
                    .all(|(_, d)| d.target.shares_links || !d.target.seen)
        });

        let linked: BTreeSet<(&str, &str)> = self
            .conns
            .values()
            .filter(|c| c.state == State::Up && !c.relayed())
            .filter(|c| by_datacenter.contains_key(c.datacenter.as_str()))
            .filter_map(|c| Some((c.datacenter.as_str(), c.gateway.as_deref()?)))
            .collect();
        let mut spares = BTreeMap::new();
        for (datacenter, mut gateways) in by_datacenter {
            gateways.sort_by_key(|(gateway, _)| stable_hash(&[&self.own, gateway]));
            let is_linked = |gateway: &str| linked.contains(&(datacenter, gateway));
            spares
                .extend(choose(&gateways, is_linked).map(|chosen| (datacenter.to_owned(), chosen)));
        }
        spares
    }
}

/// Fills the places with working gateways in the order of their rank, and returns the rest.
fn choose(ranked: &[(&str, &Dialing)], is_linked: impl Fn(&str) -> bool) -> Option<Spares> {
    let has_link = ranked.iter().any(|(gateway, _)| is_linked(gateway));
    let mut rest = ranked.iter();
    let mut chosen = Vec::new();
    while chosen.len() < GATEWAYS_PER_DATACENTER {
        let (gateway, dialing) = rest.next()?;
        // A gateway that its siblings do not list is dead, or cannot relay to them.
        if dialing.target.seen && (is_linked(gateway) || !dialing.is_failing()) {
            chosen.push(*gateway);
        } else if !has_link {
            return None;
        }
    }
    let listed = rest.filter(|(_, dialing)| dialing.target.seen);
    Some(Spares {
        gateways: listed.map(|(gateway, _)| (*gateway).to_owned()).collect(),
        are_replaced: chosen.into_iter().all(is_linked),
    })
}
