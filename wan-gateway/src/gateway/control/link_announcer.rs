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

/// Time for which a gateway that has lost all its links keeps its record, while nobody can hear of
/// a change anyway. Otherwise a restart of a hub would send the record of every spoke to every other
/// spoke.
const ISOLATION_GRACE: Duration = Duration::from_secs(600);
/// The rest of that time once a sibling has a link. It outlasts a redial.
const SIBLING_GRACE: Duration = Duration::from_secs(4);

/// The round trip to each neighbour.
pub(super) type RoundTrips = BTreeMap<String, Duration>;

/// Decides what our record says about our links.
#[derive(Debug, Default)]
pub(super) struct LinkAnnouncer {
    announced: RoundTrips,
    /// The earliest time at which the neighbours may change again, and whether they have to.
    next_change: Option<Instant>,
    is_change_pending: bool,
    /// The lowest round trips of the current window, which queues do not raise, and its end.
    lowest: RoundTrips,
    window_end: Option<Instant>,
    /// Since when there is no link.
    isolated_since: Option<Instant>,
    /// Since when a sibling has a link.
    sibling_linked_since: Option<Instant>,
}

impl LinkAnnouncer {
    /// Takes the current links, and returns those to announce. A small federation announces them
    /// as they are. Call it after each change, once a second, and at [`LinkAnnouncer::due_at`].
    pub(super) fn update(
        &mut self,
        now: Instant,
        size: FederationSize,
        measured: RoundTrips,
    ) -> &RoundTrips {
        if size.gossips_eagerly() {
            *self = Self {
                announced: measured,
                ..Self::default()
            };
            return &self.announced;
        }

        if !measured.is_empty() {
            self.isolated_since = None;
        } else if now < self.end_of_grace(now) {
            self.is_change_pending = false;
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

    /// Sets whether another gateway of our datacenter has a direct link.
    pub(super) fn set_sibling_linked(&mut self, now: Instant, is_linked: bool) {
        self.sibling_linked_since = is_linked.then(|| self.sibling_linked_since.unwrap_or(now));
    }

    /// The time at which a gateway without links says so.
    fn end_of_grace(&mut self, now: Instant) -> Instant {
        let isolated = *self.isolated_since.get_or_insert(now);
        match self.sibling_linked_since {
            Some(linked) => linked.max(isolated) + SIBLING_GRACE,
            None => isolated + ISOLATION_GRACE,
        }
    }

    /// When a change of the neighbours that had to wait may be announced.
    pub(super) fn due_at(&self) -> Option<Instant> {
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

    fn links(pairs: &[(&str, u64)]) -> RoundTrips {
        pairs
            .iter()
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
    fn the_loss_of_all_links_is_announced_only_when_a_sibling_can_pass_it_on() {
        let start = Instant::now();
        let mut announcer = LinkAnnouncer::default();
        let (hub, none) = (links(&[("hub", 10)]), links(&[]));
        announcer.update(start, LARGE, hub.clone());
        for (second, is_linked, expected) in [(2, false, &hub), (60, true, &hub), (64, true, &none)]
        {
            let now = start + ms(second * 1000);
            announcer.set_sibling_linked(now, is_linked);
            assert_eq!(announcer.update(now, LARGE, none.clone()), expected);
        }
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
