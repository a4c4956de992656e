//! Scheduling of dials: which targets and standby connections are dialled now, within the limits.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use super::dial::{Dialing, MAX_UNPROVEN_ADDRESSES};
use super::standby::Standby;
use super::timeouts::{MAX_REDIAL_SPREAD, REDIAL_SPREAD_PER_DATACENTER};
use super::{Conn, Effect, Links, State, Target};
use crate::transport::address::is_websocket;

/// Concurrent dials to gateways known from gossip. Configured targets are not limited.
pub const MAX_DIALS: usize = 32;
/// Concurrent dials to one datacenter.
pub const MAX_DIALS_PER_DATACENTER: usize = 2;
/// Concurrent dials to gateways that never answered: gossip may have invented them, and they must
/// not delay others.
pub const MAX_UNPROVEN_DIALS: usize = 16;

/// A standby connection to be dialled.
#[derive(Default)]
struct MissingLink {
    addresses: Vec<String>,
    /// Whether the other end is to dial first.
    peer_dials_first: bool,
    /// Whether QUIC is missing; else TCP.
    quic: bool,
}

impl Links {
    pub(super) fn set_targets(&mut self, now: Instant, targets: Vec<Target>) {
        let keys: BTreeSet<String> = targets.iter().map(|t| t.key.clone()).collect();
        self.dialings.retain(|key, _| keys.contains(key));
        for target in targets {
            match self.dialings.get_mut(&target.key) {
                Some(dialing) => dialing.update(now, target),
                None => {
                    let answered = self.remembered.contains(&target.key);
                    self.dialings.insert(
                        target.key.clone(),
                        Dialing::new(now, target, answered, &mut self.rng),
                    );
                }
            }
        }
    }

    /// Whether a dial is due.
    pub(super) fn dials_due(&self, now: Instant) -> bool {
        let mut due = self
            .dialings
            .values()
            .filter_map(Dialing::due)
            .chain(self.standbys.values().map(Standby::due));
        due.any(|due| due <= now)
    }

    /// The datacenters of the targets. Connections of spokes that only dial out affect no dial.
    fn dialable_datacenters(&self) -> BTreeSet<&str> {
        let identities = self.dialings.values().filter_map(Dialing::identity);
        identities.map(|(datacenter, _)| datacenter).collect()
    }

    /// Starts the dials that are due, within the limits.
    pub(super) fn schedule_dials(&mut self, now: Instant) {
        // A hub has as many connections as targets, so they are looked up and not searched.
        let mut dialled = BTreeMap::<&str, Vec<&Conn>>::new();
        let mut established = BTreeSet::new();
        let mut suspected = BTreeSet::new();
        let mut has_link = false;
        let dialable = self.dialable_datacenters();
        for conn in self.conns.values().filter(|c| !c.relayed()) {
            if let Some(key) = &conn.dialled
                && matches!(conn.state, State::Up | State::Greeting)
            {
                dialled.entry(key).or_default().push(conn);
            }
            if conn.state == State::Suspected {
                suspected.extend(conn.dialled.as_deref());
            }
            if let Some(gateway) = &conn.gateway
                && conn.state == State::Up
                && !conn.renew
            {
                has_link = true;
                if dialable.contains(conn.datacenter.as_str()) {
                    established.insert((conn.datacenter.as_str(), gateway.as_str()));
                }
            }
        }

        let spread = if self.demand.are_all_idle(now) {
            let size = self.demand.size;
            size.times(REDIAL_SPREAD_PER_DATACENTER, MAX_REDIAL_SPREAD)
        } else {
            Duration::ZERO
        };

        // A generated configuration may name many peers that a firewall hides.
        let needs_every_peer = self.demand.size.keeps_all_in_use() || !has_link;
        let spares = self.spares();
        let mut ready = Vec::new();
        for (key, dialing) in &mut self.dialings {
            dialing.is_spare = dialing.identity().is_some_and(|(datacenter, gateway)| {
                spares
                    .get(datacenter)
                    .is_some_and(|spare| spare.gateways.contains(gateway))
            });
            let own = dialled.get(key.as_str()).map_or(&[][..], Vec::as_slice);
            // A connection to be replaced is dialled anew even while another one to the gateway is
            // up.
            let linked = own.iter().any(|c| !c.renew)
                || own.is_empty()
                    && dialing
                        .identity()
                        .is_some_and(|to| established.contains(&to));
            if linked {
                dialing.set_connected(own.iter().all(|c| c.state == State::Up));
                continue;
            }

            dialing.advance(now, &mut self.rng);
            let is_wanted = match &dialing.target.discovered {
                Some((datacenter, _)) => self.demand.wants(datacenter),
                None => needs_every_peer || !dialing.is_unpromising(now),
            };
            dialing.set_wanted(now, is_wanted && !dialing.is_spare);
            // Spokes notice a silence at different times, so their first dials are spread already.
            // A call may be waiting at the other end for this one to try TCP.
            let follows_silence = dialing.is_first_attempt() && suspected.contains(key.as_str());
            if spread.is_zero() || !follows_silence {
                dialing.spread_over(spread, &mut self.rng);
            }
            if let Some((answered, since)) = dialing.ready(now) {
                ready.push((!answered, since, key.clone()));
            }
        }

        if !ready.is_empty() {
            // Gateways that answered before come first, then those that have waited longest.
            ready.sort();
            self.start_dials(now, ready.into_iter().map(|(.., key)| key));
        }
        self.dial_standbys(now);
    }

    /// Starts attempts in this order; those beyond a limit stay queued.
    fn start_dials(&mut self, now: Instant, ready: impl Iterator<Item = String>) {
        // Count the attempts in flight against each limit.
        let mut all = 0;
        let mut new = 0;
        let mut each = BTreeMap::<String, usize>::new();
        let mut new_addresses = BTreeMap::<String, usize>::new();
        for dialing in self.dialings.values() {
            let Some((datacenter, answered)) = dialing.attempt_in_flight() else {
                continue;
            };
            *new_addresses.entry(datacenter.to_owned()).or_default() += dialing.new_addresses();
            all += 1;
            new += usize::from(!answered);
            *each.entry(datacenter.to_owned()).or_default() += 1;
        }

        for key in ready {
            let Some(dialing) = self.dialings.get_mut(&key) else {
                continue;
            };
            if let Some((datacenter, _)) = dialing.target.discovered.clone() {
                let addresses = new_addresses.entry(datacenter.clone()).or_default();
                let there = each.entry(datacenter).or_default();
                let unproven_addresses = dialing.new_addresses();
                let is_full = *there >= MAX_DIALS_PER_DATACENTER
                    || unproven_addresses > 0
                        && *addresses + unproven_addresses > MAX_UNPROVEN_ADDRESSES;
                let answered = dialing.ready(now).is_some_and(|(answered, _)| answered);
                if all >= MAX_DIALS || is_full || !answered && new >= MAX_UNPROVEN_DIALS {
                    if dialing.queue()
                        && is_full
                        && let Some(datacenter) = dialing.datacenter()
                    {
                        self.effects.push(Effect::Queued(datacenter.to_owned()));
                    }
                    continue;
                }

                all += 1;
                new += usize::from(!answered);
                *there += 1;
                *addresses += unproven_addresses;
            }

            dialing.start(now, &mut self.attempts);
            self.effects.push(dialing.effect());
        }
    }

    /// Dials a TCP standby beside QUIC unless the datacenter is idle, and QUIC to return to beside
    /// TCP.
    fn dial_standbys(&mut self, now: Instant) {
        let dialable = self.dialable_datacenters();
        let up: BTreeSet<(&str, &str, bool)> = self
            .conns
            .values()
            .filter(|c| dialable.contains(c.datacenter.as_str()))
            .filter(|c| !c.relayed() && c.state == State::Up && !c.renew)
            .filter_map(|c| {
                Some((
                    c.datacenter.as_str(),
                    c.gateway.as_deref()?,
                    c.kind.is_quic(),
                ))
            })
            .collect();

        // Find the gateways that are linked over only one of QUIC and TCP.
        let mut missing: BTreeMap<(String, String), MissingLink> = BTreeMap::new();
        for dialing in self.dialings.values().filter(|d| !d.is_spare) {
            let Some((dc, gateway)) = dialing.identity() else {
                continue;
            };
            let quic = match (
                up.contains(&(dc, gateway, true)),
                up.contains(&(dc, gateway, false)),
            ) {
                (true, false) if !self.demand.is_idle(now, dc) => false,
                (false, true) if self.demand.wants(dc) => true,
                _ => continue,
            };
            if quic && dialing.target.addresses.iter().all(|it| is_websocket(it)) {
                continue;
            }
            let link = missing
                .entry((dc.to_owned(), gateway.to_owned()))
                .or_default();
            link.quic = quic;
            link.addresses
                .extend(dialing.target.addresses.iter().cloned());
            link.peer_dials_first |= dialing.target.peer_dials_first;
        }

        self.standbys.retain(|identity, standby| {
            missing
                .get(identity)
                .is_some_and(|link| link.quic == standby.quic)
        });
        for (
            identity,
            MissingLink {
                addresses,
                peer_dials_first,
                quic,
            },
        ) in missing
        {
            let rng = &mut self.rng;
            let standby = self
                .standbys
                .entry(identity.clone())
                .or_insert_with(|| Standby::new(now, quic, peer_dials_first, rng));
            self.effects.extend(standby.start(
                now,
                &identity,
                addresses,
                &mut self.attempts,
                &mut self.rng,
            ));
        }
    }
}
