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

/// See the module.
#[derive(Debug, Default)]
pub struct Reach(Option<Bypassed>);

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
        let may_leave = (current.basis <= Basis::Proven).then_some(current.ip);
        let members = hints.witnesses(host);
        let sources = Vec::from_iter(members.iter().filter_map(|ip| host.source_for(*ip)));
        let is_bypassed = |ip: &IpAddr| {
            let is_source = sources.iter().any(|it| it.ip == *ip);
            host.address(*ip).is_some() && !sources.is_empty() && !is_source
        };
        let Some(source) = self.unreached().or(may_leave).filter(is_bypassed) else {
            self.0 = None;
            return;
        };

        let members = members.to_vec();
        if let Some(known) = self.0.as_mut().filter(|it| it.probe.source == source) {
            known.probe.members = members;
            return;
        }
        self.0 = Some(Bypassed {
            probe: Probe { source, members },
            patience: SHORT_PATIENCE,
            next_probe: now,
            failing_since: None,
            is_left: false,
        });
    }

    /// The probe that is due.
    pub fn due(&self, now: Instant) -> Option<Probe> {
        let due = self.0.as_ref().filter(|it| now >= it.next_probe)?;
        Some(due.probe.clone())
    }

    /// Notes the result of the probe that was due.
    pub fn note(&mut self, now: Instant, finding: Finding) {
        let Some(bypassed) = &mut self.0 else {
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
        let left = self.0.as_ref().filter(|it| it.is_left)?;
        Some(left.probe.source)
    }
}
