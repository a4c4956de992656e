//! Faults of a simulated federation, and their schedule.

use std::fmt;
use std::time::Duration;

use causeway_gateway_testkit::world::CLOCKS;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::datacenters::{START, sites};
use crate::site::{GATEWAY, GATEWAYS, HOSTS, SERVERS};

/// Direction that is blocked.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) enum Way {
    In,
    Out,
    Both,
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) enum FaultKind {
    /// Partition: these machines of the datacenter, one bit each, are cut off from the others.
    Parted(u8, Way),
    /// Two machines are cut off from each other, and from no other.
    Apart(usize, usize, Way),
    /// The check of the service fails.
    Ill,
    /// The LAN loses, delays and duplicates packets.
    Storm,
    /// The processes of a machine stop and resume later, as after a VM pause.
    Paused(usize),
    Killed(usize),
    /// A machine is lost, and another one gets its slot and address.
    Replaced(usize),
    /// A server of the first release is restarted with the current one.
    Upgraded(usize),
    /// The wall clock of a machine jumps to this offset, milliseconds.
    Clock(usize, i64),
    /// The link to another datacenter is cut.
    Unlinked(usize, Way),
    /// UDP to another datacenter is blocked.
    NoUdp(usize),
    /// The links to all other datacenters are cut, for one gateway or for all.
    Alone(Option<usize>),
    /// The links between all datacenters lose packets.
    WanStorm,
    /// The datacenter is permanently removed from the federation.
    Removed,
}

/// A fault of a datacenter, with its start and duration.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) struct Fault {
    pub(crate) at: Duration,
    pub(crate) lasts: Duration,
    pub(crate) site: usize,
    pub(crate) what: FaultKind,
}

/// Displays a machine's role.
struct Machine(usize);

impl fmt::Display for Machine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            GATEWAY => f.write_str("the gateway"),
            at if at < SERVERS => write!(f, "server {at}"),
            _ => f.write_str("the agent"),
        }
    }
}

impl fmt::Display for Way {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::In => "hears nothing of",
            Self::Out => "is not heard by",
            Self::Both => "is cut off from",
        })
    }
}

impl fmt::Display for FaultKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Parted(side, way) => {
                let these = (0..HOSTS).filter(|host| (side >> host) & 1 == 1);
                let these: Vec<String> = these.map(|host| Machine(host).to_string()).collect();
                write!(f, "{} {way} the other machines", these.join(" with "))
            }
            Self::Apart(one, other, way) => write!(f, "{} {way} {}", Machine(*one), Machine(*other)),
            Self::Ill => f.write_str("the check of the service fails"),
            Self::Storm => f.write_str("the LAN loses, delays and doubles packets"),
            Self::Paused(host) => write!(f, "{} is paused", Machine(*host)),
            Self::Killed(host) => write!(f, "{} is down", Machine(*host)),
            Self::Replaced(host) => write!(f, "{} is lost, and replaced", Machine(*host)),
            Self::Upgraded(host) => write!(f, "an upgrade keeps {} down", Machine(*host)),
            Self::Clock(host, ahead) => {
                write!(f, "the clock of {} jumps to {:+} s", Machine(*host), ahead / 1000)
            }
            Self::Unlinked(other, way) => write!(f, "it {way} dc{other}"),
            Self::NoUdp(other) => write!(f, "no UDP gets through to dc{other}"),
            Self::Alone(None) => f.write_str("it is cut off from all other datacenters"),
            Self::Alone(Some(host)) => write!(f, "{} is cut off from all other datacenters", Machine(*host)),
            Self::WanStorm => f.write_str("the ways between all datacenters lose packets"),
            Self::Removed => f.write_str("it is removed from the federation"),
        }
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "dc{}: {}", self.site, self.what)?;
        match self.what {
            FaultKind::Clock(..) | FaultKind::Removed => Ok(()),
            _ => write!(f, " for {:.3} s", self.lasts.as_secs_f64()),
        }
    }
}

/// The fault schedule of a seed, in order.
pub(crate) fn plan(seed: u64, time: Duration) -> Vec<Fault> {
    let mut rng = StdRng::seed_from_u64(seed ^ 0xfa17);
    let sites = sites(seed);
    let mut faults = Vec::new();
    let mut at = START;
    while at < START + time {
        // Some last long enough that a machine is marked as failed.
        let longest = if rng.random_bool(0.15) { 15_000 } else { 3_000 };
        let lasts = Duration::from_millis(rng.random_range(20..longest));
        let site = rng.random_range(0..sites);
        let other = (site + rng.random_range(1..sites)) % sites;
        let host = rng.random_range(0..HOSTS);
        let way = [Way::In, Way::Out, Way::Both][rng.random_range(0..3)];
        let gateway = GATEWAYS[rng.random_range(0..GATEWAYS.len())];
        let server = rng.random_range(0..SERVERS);
        let what = match rng.random_range(0..21) {
            0..4 => FaultKind::Parted(rng.random_range(1..(1 << HOSTS) - 1), way),
            4 => FaultKind::Storm,
            5..8 => FaultKind::Paused(host),
            8 => FaultKind::Replaced(host),
            9 | 10 => FaultKind::Killed(host),
            11 => FaultKind::Clock(host, rng.random_range(-CLOCKS..CLOCKS)),
            12 | 13 => FaultKind::Unlinked(other, way),
            14 => [FaultKind::NoUdp(other), FaultKind::Alone(None), FaultKind::Alone(Some(gateway))]
                [rng.random_range(0..3)],
            15 => FaultKind::Upgraded(server),
            16 => FaultKind::Apart(host, (host + rng.random_range(1..HOSTS)) % HOSTS, way),
            17..20 => FaultKind::Ill,
            _ => FaultKind::WanStorm,
        };
        // The other datacenters do not need the last one to reach each other.
        let is_last = sites > 2 && rng.random_bool(0.05);
        let (site, what) = if is_last { (sites - 1, FaultKind::Removed) } else { (site, what) };
        faults.push(Fault { at, lasts, site, what });
        at += Duration::from_millis(rng.random_range(10..1_500));
    }
    faults
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn faults_are_told_in_words() {
        let told = |what| Fault { at: Duration::ZERO, lasts: Duration::from_millis(1500), site: 1, what }.to_string();
        assert_eq!(
            told(FaultKind::Parted(0b1001, Way::In)),
            "dc1: server 0 with the gateway hears nothing of the other machines for 1.500 s"
        );
        assert_eq!(told(FaultKind::Clock(4, -61_000)), "dc1: the clock of the agent jumps to -61 s");
        assert_eq!(told(FaultKind::Unlinked(0, Way::Both)), "dc1: it is cut off from dc0 for 1.500 s");
    }
}
