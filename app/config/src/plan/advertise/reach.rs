//! Decides when the members have failed to reach an address that the routes to them bypass.
//!
//! Such an address often works, and a node keeps it. But the host's own filter, a cloud's check of sources
//! or a firewall that sees only one direction may drop its packets, sometimes only those of TCP. So the node
//! probes the members from that address, and leaves it while only other sources get through.

use std::net::IpAddr;
use std::time::{Duration, Instant};

use super::{Basis, Choice, Hints, Host};

/// The interval of probes while their result is not about to change anything.
const PROBE_INTERVAL: Duration = Duration::from_secs(30);
/// The time for which probes must fail before an address is left, once one has succeeded. It outlasts
/// the restart of a switch's port or of a firewall.
const PATIENCE: Duration = Duration::from_secs(30);
/// The same if none has succeeded with these routes, which are then the likely cause. Still, one probe must
/// not decide.
const SHORT_PATIENCE: Duration = Duration::from_secs(1);

/// The result of a probe.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Finding {
    Reached,
    /// The members answer this host, but not at the address.
    Unreached,
    /// No member answers, which says nothing about the address.
    Unknown,
}

/// The address to probe from, and the members to probe.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Probe {
    pub source: IpAddr,
    pub members: Vec<IpAddr>,
}

/// Tracks whether the members reach an address that the routes to them bypass.
#[derive(Debug, Default)]
pub struct Reach {
    bypassed: Option<Bypassed>,
}

/// An address that no route to a member has as its source, and the state of its probes.
#[derive(Debug)]
struct Bypassed {
    probe: Probe,
    patience: Duration,
    next_probe: Instant,
    failing_since: Option<Instant>,
    is_left: bool,
}

impl Reach {
    /// Follows the host's routes. An address that one of them has as its source is never left, so a
    /// firewall alone moves nothing.
    pub fn watch(&mut self, now: Instant, current: &Choice, hints: &Hints, host: &Host) {
        let source = match self.unreached() {
            Some(ip) => ip,
            None if current.basis <= Basis::Proven => current.ip,
            // A node never leaves an address that is named or inherited.
            None => {
                self.bypassed = None;
                return;
            }
        };
        let members = hints.witnesses(host);
        if !is_bypassed(source, members, host) {
            self.bypassed = None;
            return;
        }

        let members = members.to_vec();
        if let Some(known) = &mut self.bypassed
            && known.probe.source == source
        {
            known.probe.members = members;
            return;
        }
        self.bypassed = Some(Bypassed {
            probe: Probe { source, members },
            patience: SHORT_PATIENCE,
            next_probe: now,
            failing_since: None,
            is_left: false,
        });
    }

    /// The probe that is due.
    pub fn due(&self, now: Instant) -> Option<Probe> {
        match &self.bypassed {
            Some(bypassed) if now >= bypassed.next_probe => Some(bypassed.probe.clone()),
            _ => None,
        }
    }

    /// Notes the result of the probe that was due.
    pub fn note(&mut self, now: Instant, finding: Finding) {
        let Some(bypassed) = &mut self.bypassed else {
            return;
        };
        match finding {
            Finding::Reached => {
                bypassed.failing_since = None;
                bypassed.is_left = false;
                bypassed.patience = PATIENCE;
            }
            Finding::Unreached => {
                let since = *bypassed.failing_since.get_or_insert(now);
                bypassed.is_left |= now >= since + bypassed.patience;
            }
            Finding::Unknown => bypassed.failing_since = None,
        }
        if finding == Finding::Reached || bypassed.is_left {
            bypassed.next_probe = now + PROBE_INTERVAL;
        }
    }

    /// The address that counts as absent.
    pub fn unreached(&self) -> Option<IpAddr> {
        match &self.bypassed {
            Some(bypassed) if bypassed.is_left => Some(bypassed.probe.source),
            _ => None,
        }
    }
}

/// Whether the host has this address and routes to the members, but none with the address as its source.
fn is_bypassed(ip: IpAddr, members: &[IpAddr], host: &Host) -> bool {
    let sources = Vec::from_iter(members.iter().filter_map(|member| host.source_for(*member)));
    host.address(ip).is_some()
        && !sources.is_empty()
        && sources.iter().all(|source| source.ip != ip)
}
