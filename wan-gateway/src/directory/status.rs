//! Status of all datacenters for operators and servers.

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::time::{Duration, Instant};

use causeway_proto::federation::v1::{
    Candidate, GatewayRecord, GatewayState, GatewayStatus, LinkStatus,
};
use causeway_util::clock::{micros, millis};

use super::{Directory, NameStatus};

/// Status of the links to one datacenter.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LinkView {
    /// Whether one of them is established.
    pub up: bool,
    /// Smoothed round trip of the best link; zero: not measured.
    pub rtt: Duration,
    /// The datacenter's clock minus ours, in milliseconds; for display only.
    pub skew_ms: i64,
    /// Path of the best link, such as `quic`.
    pub path: String,
    /// All paths that were considered.
    pub candidates: Vec<Candidate>,
    pub last_error: String,
    /// All links; the one that takes calls first.
    pub links: Vec<LinkStatus>,
    pub warnings: Vec<String>,
    /// Conflict with another datacenter of the same name.
    pub name_taken: String,
}

/// Tracks since when each datacenter has been in its state.
#[derive(Debug, Default)]
pub struct Status {
    since: BTreeMap<String, (GatewayState, Instant)>,
}

impl Status {
    /// Status of all datacenters: our own first, then by state and round trip.
    pub fn show(
        &mut self,
        now: Instant,
        directory: &Directory,
        links: &BTreeMap<String, LinkView>,
    ) -> Vec<GatewayStatus> {
        self.dated(now, Self::list(directory, links.clone()))
    }

    /// The first half of [`Status::show`]: the status of all datacenters without times, in no
    /// order.
    pub fn list(
        directory: &Directory,
        mut links: BTreeMap<String, LinkView>,
    ) -> Vec<GatewayStatus> {
        let own = directory.own().datacenter.clone();
        let mut all = directory.counted(&BTreeSet::new());
        all.insert(&own, NameStatus::Yes);

        // A refused datacenter may have no record.
        let uncounted = links
            .iter()
            .filter(|(dc, link)| !all.contains_key(dc.as_str()) && !link.name_taken.is_empty());
        let uncounted: Vec<String> = uncounted.map(|(dc, _)| dc.clone()).collect();
        all.extend(uncounted.iter().map(|dc| (dc.as_str(), NameStatus::Yes)));

        let names = OnceCell::new();
        let mut out: Vec<GatewayStatus> = Vec::with_capacity(all.len());
        for (dc, known) in all {
            let link = links.get_mut(dc).map(std::mem::take).unwrap_or_default();
            let local = dc == own;
            let state = match known {
                _ if local || link.up => GatewayState::Linked,
                NameStatus::Left => GatewayState::Left,
                _ => GatewayState::Unreachable,
            };

            out.push(GatewayStatus {
                record: directory.merged_with(dc, &names).or_else(|| {
                    Some(GatewayRecord {
                        datacenter: dc.to_owned(),
                        ..GatewayRecord::default()
                    })
                }),
                state: state.into(),
                local,
                rtt_us: if local { 0 } else { micros(link.rtt) },
                clock_skew_ms: link.skew_ms,
                path: link.path,
                last_error: link.last_error,
                candidates: link.candidates,
                links: link.links,
                warnings: link.warnings,
                name_taken: link.name_taken,
                since_ms: 0,
                has_removed_us: false,
            });
        }
        out
    }

    /// The second half of [`Status::show`]: adds for how long each datacenter has been in its
    /// state, and sorts them.
    pub fn dated(&mut self, now: Instant, mut statuses: Vec<GatewayStatus>) -> Vec<GatewayStatus> {
        let mut before = std::mem::take(&mut self.since);
        for status in &mut statuses {
            let Some(name) = status
                .record
                .as_ref()
                .map(|record| record.datacenter.clone())
            else {
                continue;
            };
            let since = before
                .remove(&name)
                .filter(|(state, _)| *state == status.state())
                .map_or(now, |(_, at)| at);
            status.since_ms = millis(now.saturating_duration_since(since));
            self.since.insert(name, (status.state(), since));
        }

        // A status is large, and this sort moves each one only once.
        statuses.sort_by_cached_key(|s| {
            (
                !s.local,
                s.state,
                if s.rtt_us == 0 { u64::MAX } else { s.rtt_us },
            )
        });
        statuses
    }
}

/// A hash that changes when a datacenter appears, disappears or changes its state; never 0.
/// Gateways with the same view return the same value.
pub fn index(statuses: &[GatewayStatus]) -> u64 {
    let mut states: Vec<_> = statuses
        .iter()
        .filter_map(|s| Some((s.record.as_ref()?.datacenter.as_str(), s.state, s.local)))
        .collect();
    states.sort_unstable();
    let mut hasher = DefaultHasher::new();
    states.hash(&mut hasher);
    hasher.finish().max(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[allow(clippy::disallowed_methods, reason = "an instant to count from")]
    fn states_and_their_age() {
        let now = Instant::now();
        let mut directory = Directory::new("a", "g", 1, vec![]);
        let record = |dc: &str, left| GatewayRecord {
            datacenter: dc.into(),
            gateway: "g".into(),
            incarnation: 1,
            version: 1,
            left,
            ..GatewayRecord::default()
        };

        for (from, dc, left) in [
            ("b", "b", false),
            ("c", "c", false),
            ("d", "d", true),
            ("b", "made-up", false),
        ] {
            directory.merge_unsigned(now, 1, from, vec![record(dc, left)]);
        }
        let up = LinkView {
            up: true,
            rtt: Duration::from_millis(5),
            ..LinkView::default()
        };
        let mut status = Status::default();
        let links = BTreeMap::from([("c".to_owned(), up)]);
        status.show(now, &directory, &links);

        let listed = status.show(now + Duration::from_secs(3), &directory, &links);
        let states: Vec<_> = listed
            .iter()
            .map(|s| {
                (
                    s.record.as_ref().unwrap().datacenter.as_str(),
                    s.state(),
                    s.since_ms,
                )
            })
            .collect();
        assert_eq!(
            states,
            [
                ("a", GatewayState::Linked, 3000),
                ("c", GatewayState::Linked, 3000),
                ("b", GatewayState::Unreachable, 3000),
                ("d", GatewayState::Left, 3000)
            ]
        );

        let listed = status.show(now + Duration::from_secs(4), &directory, &BTreeMap::new());
        let c = listed
            .iter()
            .find(|s| s.record.as_ref().unwrap().datacenter == "c")
            .unwrap();
        assert_eq!((c.state(), c.since_ms), (GatewayState::Unreachable, 0));
    }

    #[test]
    #[allow(clippy::disallowed_methods, reason = "any instant")]
    fn a_disputed_name_is_shown_where_nothing_else_is_known_of_it() {
        let directory = Directory::new("a", "g", 1, vec![]);
        let refused = LinkView {
            name_taken: "two datacenters answer to it".into(),
            ..LinkView::default()
        };
        let links = BTreeMap::from([
            ("b".to_owned(), refused),
            ("c".to_owned(), LinkView::default()),
        ]);
        let status = Status::default().show(Instant::now(), &directory, &links);
        let names: Vec<_> = status
            .iter()
            .map(|s| (s.record.as_ref().unwrap().datacenter.as_str(), s.state()))
            .collect();
        assert_eq!(
            names,
            [
                ("a", GatewayState::Linked),
                ("b", GatewayState::Unreachable)
            ]
        );
        assert_eq!(status[1].name_taken, "two datacenters answer to it");
    }
}
