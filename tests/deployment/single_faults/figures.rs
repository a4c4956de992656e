//! The measurements of one fault. They are printed as a row of a table, and never asserted.

use std::fmt;
use std::net::Ipv4Addr;
use std::time::{Duration, Instant};

use super::program::Request;
use super::topology::Host;

pub(super) struct Figures {
    /// The longest time without a successful request.
    longest_gap: Duration,
    sent: usize,
    failed: usize,
    moved: usize,
    /// The requests that failed after the first recovery, if there was one.
    failed_again: Option<usize>,
}

impl Figures {
    pub(super) const HEADING: &str =
        "| Longest gap | Failed requests | Moved lookups | Failed after the recovery | Fault |";

    /// Measures the requests since a fault began. `usual` is the address that the name had before.
    pub(super) fn of(working: &[Host], usual: Ipv4Addr, requests: &[Request]) -> Self {
        let failures = |some: &[Request]| some.iter().filter(|it| !it.succeeded()).count();

        let successes = requests.iter().filter(|it| it.succeeded());
        let mut times: Vec<Instant> = successes.map(|it| it.ended).collect();
        // A gap may also open or close the observation.
        times.extend(requests.first().map(|it| it.began));
        times.extend(requests.last().map(|it| it.began));
        times.sort_unstable();
        let gaps = times.windows(2).map(|pair| pair[1] - pair[0]);
        let recovery = recovery(requests, working);
        Self {
            longest_gap: gaps.max().unwrap_or_default(),
            sent: requests.len(),
            failed: failures(requests),
            moved: requests.iter().filter(|it| it.moved_from(usual)).count(),
            failed_again: recovery.map(|position| failures(&requests[position..])),
        }
    }
}

/// The position of the first request that a working target served after a failure, or 0 if none
/// has failed.
fn recovery(requests: &[Request], working: &[Host]) -> Option<usize> {
    let Some(failure) = requests.iter().position(|it| !it.succeeded()) else {
        return Some(0);
    };
    (failure..requests.len()).find(|position| requests[*position].arrived_at(working))
}

impl fmt::Display for Figures {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let gap = self.longest_gap.as_secs_f64();
        write!(
            f,
            "| {gap:.1} s | {} of {} | {} |",
            self.failed, self.sent, self.moved
        )?;
        match self.failed_again {
            Some(count) => write!(f, " {count} |"),
            None => f.write_str(" No recovery |"),
        }
    }
}
