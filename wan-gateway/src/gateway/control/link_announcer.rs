//! Limits how often our links and their round trips change our record. Every gateway verifies each
//! new version, so in a large federation a version is expensive.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use crate::directory::is_significant_change;
use crate::link::FederationSize;

/// Shortest interval between two changes of the neighbours.
const NEIGHBOURS_INTERVAL: Duration = Duration::from_secs(1);
/// Time for each datacenter of the federation over which round trips are observed, and its maximum.
const WINDOW_PER_DATACENTER: Duration = Duration::from_secs(1);
const MAX_WINDOW: Duration = Duration::from_secs(300);

/// The round trip to each neighbour.
pub type RoundTrips = BTreeMap<String, Duration>;

/// Decides what our record says about our links.
#[derive(Debug, Default)]
pub struct LinkAnnouncer {
    announced: RoundTrips,
    /// The earliest time at which the neighbours may change again, and whether they have to.
    next_change: Option<Instant>,
    is_change_pending: bool,
    /// The lowest round trips of the current window, which queues do not raise, and its end.
    lowest: RoundTrips,
    window_end: Option<Instant>,
}

impl LinkAnnouncer {
    /// Takes the current links, and returns those to announce. A small federation announces them
    /// as they are. Call it after each change, once a second, and at [`LinkAnnouncer::due_at`].
    pub fn update(
        &mut self,
        now: Instant,
        size: FederationSize,
        measured: RoundTrips,
    ) -> &RoundTrips {
        if size.is_small() {
            *self = Self {
                announced: measured,
                ..Self::default()
            };
            return &self.announced;
        }

        self.is_change_pending = !self.announced.keys().eq(measured.keys());
        if self.is_change_pending && self.next_change.is_none_or(|at| now >= at) {
            self.announced.retain(|name, _| measured.contains_key(name));
            for (name, rtt) in &measured {
                self.announced.entry(name.clone()).or_insert(*rtt);
            }
            self.next_change = Some(now + NEIGHBOURS_INTERVAL);
            self.is_change_pending = false;
        }

        for (name, rtt) in measured {
            let lowest = self.lowest.entry(name).or_insert(rtt);
            *lowest = rtt.min(*lowest);
        }
        let window = size.times(WINDOW_PER_DATACENTER, MAX_WINDOW);
        if now >= *self.window_end.get_or_insert(now + window) {
            self.window_end = None;
            for (name, lowest) in std::mem::take(&mut self.lowest) {
                if let Some(rtt) = self.announced.get_mut(&name)
                    && is_significant_change(*rtt, lowest)
                {
                    *rtt = lowest;
                }
            }
        }
        &self.announced
    }

    /// When a change of the neighbours that had to wait may be announced.
    pub fn due_at(&self) -> Option<Instant> {
        self.next_change.filter(|_| self.is_change_pending)
    }
}

#[cfg(test)]
#[allow(clippy::disallowed_methods, reason = "an instant to count from")]
mod tests {
    use super::*;

    const LARGE: FederationSize = FederationSize(50);

    fn ms(n: u64) -> Duration {
        Duration::from_millis(n)
    }

    fn links(of: &[(&str, u64)]) -> RoundTrips {
        of.iter()
            .map(|(dc, n)| ((*dc).to_owned(), ms(*n)))
            .collect()
    }

    #[test]
    fn the_first_change_of_neighbours_is_announced_at_once_and_further_ones_together() {
        let start = Instant::now();
        let mut announcer = LinkAnnouncer::default();
        let one = links(&[("b", 10)]);
        let two = links(&[("c", 20), ("d", 30)]);
        assert_eq!(announcer.update(start, LARGE, one.clone()), &one);
        assert_eq!(announcer.due_at(), None);
        assert_eq!(announcer.update(start + ms(10), LARGE, two.clone()), &one);
        assert_eq!(announcer.due_at(), Some(start + ms(1000)));
        assert_eq!(announcer.update(start + ms(1000), LARGE, two.clone()), &two);

        let small = FederationSize(3);
        assert_eq!(announcer.update(start + ms(1001), small, one.clone()), &one);
    }

    #[test]
    fn queueing_is_not_announced_and_a_longer_way_is() {
        let start = Instant::now();
        let mut announcer = LinkAnnouncer::default();
        let mut announced = |second: u64, rtt| {
            announcer.update(start + ms(second * 1000), LARGE, links(&[("b", rtt)]))["b"]
        };
        for second in 0..200 {
            let rtt = if second % 20 == 0 { 10 } else { 400 };
            assert_eq!(announced(second, rtt), ms(10));
        }
        let last = (200..310).map(|second| announced(second, 80)).last();
        assert_eq!(last, Some(ms(80)));
    }
}
