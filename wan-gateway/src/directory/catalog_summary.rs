//! Limits how often the summary of our catalog is gossiped.

pub(crate) mod follower;

use std::time::{Duration, Instant};

use causeway_proto::federation::v1::CatalogSummary;

/// Shortest interval between announcements.
const MIN_INTERVAL: Duration = Duration::from_secs(1);
/// Added interval for each datacenter. With fifty datacenters whose catalogs change all the time, a
/// hub forwards a few hundred messages a second.
const INTERVAL_PER_DATACENTER: Duration = Duration::from_millis(100);
/// Interval for changes of the index alone, which show that the summary is current.
const INDEX_INTERVAL: Duration = Duration::from_secs(30);

/// Interval at which an unchanged summary is repeated, in case it was lost. Every gateway receives
/// each repetition, so in a large federation the interval is a multiple of the shortest one.
const REPEAT_INTERVAL: Duration = Duration::from_secs(300);
const REPEAT_FACTOR: u32 = 250;

/// What the servers export of the catalog.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) enum ExportedSummary {
    /// Its summary, and the list of servers.
    Summary(CatalogSummary),
    /// The list of servers only: they do not report a summary.
    Servers,
    /// Nothing: the catalog is not exported to every datacenter.
    Nothing,
}

/// Limits the rate of announcements: keeps the last summary announced, and the newest one.
#[derive(Debug, Default)]
pub(crate) struct AnnouncementLimiter {
    announced: Option<(Instant, CatalogSummary)>,
    newest: Option<CatalogSummary>,
}

impl AnnouncementLimiter {
    /// Updates the newest summary. Older ones are ignored, since a server may lag behind.
    pub(crate) fn update(&mut self, catalog: CatalogSummary) {
        if self
            .newest
            .as_ref()
            .is_none_or(|newest| newest.index <= catalog.index)
        {
            self.newest = Some(catalog);
        }
    }

    /// When the next announcement is due; `None`: there is no summary.
    pub(crate) fn due(&self, datacenters: usize) -> Option<Due> {
        let newest = self.newest.as_ref()?;
        let Some((at, announced)) = &self.announced else {
            return Some(Due::Now);
        };
        let least = MIN_INTERVAL.max(
            INTERVAL_PER_DATACENTER.saturating_mul(u32::try_from(datacenters).unwrap_or(u32::MAX)),
        );
        match () {
            () if newest == announced => {
                Some(Due::At(*at + REPEAT_INTERVAL.max(least * REPEAT_FACTOR)))
            }
            () if (CatalogSummary {
                index: 0,
                ..*newest
            }) != (CatalogSummary {
                index: 0,
                ..*announced
            }) =>
            {
                Some(Due::At(*at + least))
            }
            () => Some(Due::At(*at + INDEX_INTERVAL.max(least))),
        }
    }

    /// Returns the summary to announce, if that is due.
    pub(crate) fn take(&mut self, now: Instant, datacenters: usize) -> Option<CatalogSummary> {
        match self.due(datacenters)? {
            Due::At(at) if now < at => return None,
            Due::Now | Due::At(_) => {}
        }
        let newest = self.newest?;
        self.announced = Some((now, newest));
        Some(newest)
    }
}

/// Time of the next announcement.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Due {
    Now,
    At(Instant),
}

#[cfg(test)]
mod tests {
    use super::*;

    fn catalog(index: u64, services: u32) -> CatalogSummary {
        CatalogSummary {
            index,
            digest: u64::from(services),
            services,
            ..CatalogSummary::default()
        }
    }

    #[test]
    #[allow(clippy::disallowed_methods, reason = "an instant to count from")]
    fn told_at_once_then_seldom() {
        let start = Instant::now();
        let at = |ms: u64| start + Duration::from_millis(ms);
        let mut pace = AnnouncementLimiter::default();
        assert_eq!(pace.take(at(0), 2), None);

        pace.update(catalog(5, 1));
        assert_eq!(pace.take(at(0), 2), Some(catalog(5, 1)));
        assert_eq!(pace.due(2), Some(Due::At(at(300_000))));
        pace.update(catalog(6, 2));
        assert_eq!(pace.take(at(999), 2), None);

        pace.update(catalog(7, 3));
        assert_eq!(pace.take(at(1000), 2), Some(catalog(7, 3)));
        // From a server that lags behind.
        pace.update(catalog(6, 2));
        assert_eq!(pace.due(2), Some(Due::At(at(301_000))));

        // Only the index changes.
        pace.update(catalog(8, 3));
        assert_eq!(pace.take(at(30_999), 2), None);
        assert_eq!(pace.take(at(31_000), 2), Some(catalog(8, 3)));

        // With many datacenters.
        pace.update(catalog(9, 4));
        assert_eq!(pace.take(at(35_999), 50), None);
        assert_eq!(pace.take(at(36_000), 50), Some(catalog(9, 4)));
    }

    /// However often the catalog changes, at most one announcement is made each second, and the
    /// last state is announced in the end.
    #[test]
    #[allow(clippy::disallowed_methods, reason = "an instant to count from")]
    fn never_a_storm() {
        use rand::{RngExt, SeedableRng};
        for seed in 0..50 {
            let mut rng = rand::rngs::StdRng::seed_from_u64(seed);
            let start = Instant::now();
            let mut pace = AnnouncementLimiter::default();
            let mut announced = 0;
            let mut last = None;
            for ms in 0..20_000 {
                if ms < 15_000 && rng.random_bool(0.05) {
                    let newest = catalog(ms + 1, rng.random_range(0..3));
                    pace.update(newest);
                    last = Some(newest);
                }
                announced += u32::from(pace.take(start + Duration::from_millis(ms), 3).is_some());
            }
            assert!(announced <= 16, "seed {seed}: told {announced} times");
            let same = |a: CatalogSummary, b: CatalogSummary| {
                (a.digest, a.services) == (b.digest, b.services)
            };
            assert!(
                pace.announced
                    .zip(last)
                    .is_some_and(|((_, a), b)| same(a, b)),
                "seed {seed}"
            );
        }
    }
}
