//! Faults of a simulated federation, and their schedule.

use std::fmt;
use std::time::Duration;

use causeway_gateway_testkit::world::MAX_CLOCK_ERROR_MS;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::datacenter::{GATEWAY, GATEWAYS, HOST_COUNT, SERVER_COUNT};
use crate::simulation::{WARM_UP_TIME, datacenter_count};

/// Direction that is blocked.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) enum Direction {
    In,
    Out,
    Both,
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) enum FaultKind {
    /// Partition: these machines of the datacenter, one bit each, are cut off from the others.
    Partition(u8, Direction),
    /// Two machines are cut off from each other, and from no other.
    PairCut(usize, usize, Direction),
    /// The check of the service fails.
    ServiceFailure,
    /// The LAN loses, delays and duplicates packets.
    Storm,
    /// The processes of a machine stop and resume later, as after a VM pause.
    Paused(usize),
    Killed(usize),
    /// A machine is lost, and another one gets its slot and address.
    Replaced(usize),
    /// The wall clock of a machine jumps to this offset, milliseconds.
    Clock(usize, i64),
    /// The link to another datacenter is cut.
    Unlinked(usize, Direction),
    /// UDP to another datacenter is blocked.
    NoUdp(usize),
    /// The links to all other datacenters are cut, for one gateway or for all.
    Isolated(Option<usize>),
    /// The links between all datacenters lose packets.
    WanStorm,
    /// The datacenter is permanently removed from the federation.
    Removed,
}

/// A fault of a datacenter, with its start and duration.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) struct Fault {
    pub(crate) at: Duration,
    pub(crate) duration: Duration,
    pub(crate) datacenter: usize,
    pub(crate) what: FaultKind,
}

/// Displays a machine's role.
struct Machine(usize);

impl fmt::Display for Machine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            GATEWAY => f.write_str("the gateway"),
            at if at < SERVER_COUNT => write!(f, "server {at}"),
            _ => f.write_str("the agent"),
        }
    }
}

impl fmt::Display for Direction {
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
            Self::Partition(side, direction) => {
                let these = (0..HOST_COUNT).filter(|host| (side >> host) & 1 == 1);
                let these: Vec<String> = these.map(|host| Machine(host).to_string()).collect();
                write!(f, "{} {direction} the other machines", these.join(" with "))
            }
            Self::PairCut(one, other, direction) => {
                write!(f, "{} {direction} {}", Machine(*one), Machine(*other))
            }
            Self::ServiceFailure => f.write_str("the check of the service fails"),
            Self::Storm => f.write_str("the LAN loses, delays and doubles packets"),
            Self::Paused(host) => write!(f, "{} is paused", Machine(*host)),
            Self::Killed(host) => write!(f, "{} is down", Machine(*host)),
            Self::Replaced(host) => write!(f, "{} is lost, and replaced", Machine(*host)),
            Self::Clock(host, ahead) => {
                write!(
                    f,
                    "the clock of {} jumps to {:+} s",
                    Machine(*host),
                    ahead / 1000
                )
            }
            Self::Unlinked(other, direction) => write!(f, "it {direction} dc{other}"),
            Self::NoUdp(other) => write!(f, "no UDP gets through to dc{other}"),
            Self::Isolated(None) => f.write_str("it is cut off from all other datacenters"),
            Self::Isolated(Some(host)) => write!(
                f,
                "{} is cut off from all other datacenters",
                Machine(*host)
            ),
            Self::WanStorm => f.write_str("the ways between all datacenters lose packets"),
            Self::Removed => f.write_str("it is removed from the federation"),
        }
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "dc{}: {}", self.datacenter, self.what)?;
        match self.what {
            FaultKind::Clock(..) | FaultKind::Removed => Ok(()),
            _ => write!(f, " for {:.3} s", self.duration.as_secs_f64()),
        }
    }
}

/// The fault schedule of a seed, in order.
pub(crate) fn plan(seed: u64, time: Duration) -> Vec<Fault> {
    let mut rng = StdRng::seed_from_u64(seed ^ 0xfa17);
    let datacenters = datacenter_count(seed);
    let mut faults = Vec::new();
    let mut at = WARM_UP_TIME;
    while at < WARM_UP_TIME + time {
        // Some last long enough that a machine is marked as failed.
        let longest = if rng.random_bool(0.15) { 15_000 } else { 3_000 };
        let duration = Duration::from_millis(rng.random_range(20..longest));
        let datacenter = rng.random_range(0..datacenters);
        let other = (datacenter + rng.random_range(1..datacenters)) % datacenters;
        let host = rng.random_range(0..HOST_COUNT);
        let direction = [Direction::In, Direction::Out, Direction::Both][rng.random_range(0..3)];
        let gateway = GATEWAYS[rng.random_range(0..GATEWAYS.len())];
        let server = rng.random_range(0..SERVER_COUNT);
        let what = match rng.random_range(0..21) {
            0..4 => FaultKind::Partition(rng.random_range(1..(1 << HOST_COUNT) - 1), direction),
            4 => FaultKind::Storm,
            5..8 => FaultKind::Paused(host),
            8 => FaultKind::Replaced(host),
            9 | 10 => FaultKind::Killed(host),
            11 => FaultKind::Clock(
                host,
                rng.random_range(-MAX_CLOCK_ERROR_MS..MAX_CLOCK_ERROR_MS),
            ),
            12 | 13 => FaultKind::Unlinked(other, direction),
            14 => [
                FaultKind::NoUdp(other),
                FaultKind::Isolated(None),
                FaultKind::Isolated(Some(gateway)),
            ][rng.random_range(0..3)],
            15 => FaultKind::Killed(server),
            16 => FaultKind::PairCut(
                host,
                (host + rng.random_range(1..HOST_COUNT)) % HOST_COUNT,
                direction,
            ),
            17..20 => FaultKind::ServiceFailure,
            _ => FaultKind::WanStorm,
        };
        // The other datacenters do not need the last one to reach each other.
        let is_last = datacenters > 2 && rng.random_bool(0.05);
        let (datacenter, what) = if is_last {
            (datacenters - 1, FaultKind::Removed)
        } else {
            (datacenter, what)
        };
        faults.push(Fault {
            at,
            duration,
            datacenter,
            what,
        });
        at += Duration::from_millis(rng.random_range(10..1_500));
    }
    faults
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn faults_are_described_in_words() {
        let describe = |what| {
            Fault {
                at: Duration::ZERO,
                duration: Duration::from_millis(1500),
                datacenter: 1,
                what,
            }
            .to_string()
        };
        assert_eq!(
            describe(FaultKind::Partition(0b1001, Direction::In)),
            "dc1: server 0 with the gateway hears nothing of the other machines for 1.500 s"
        );
        assert_eq!(
            describe(FaultKind::Clock(4, -61_000)),
            "dc1: the clock of the agent jumps to -61 s"
        );
        assert_eq!(
            describe(FaultKind::Unlinked(0, Direction::Both)),
            "dc1: it is cut off from dc0 for 1.500 s"
        );
    }
}
