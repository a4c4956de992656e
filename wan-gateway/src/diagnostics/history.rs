//! History of the links to other datacenters, for operators, and the names of all that were seen.

pub(crate) mod recorder;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::hash::{DefaultHasher, Hash, Hasher};

use causeway_proto::federation::v1::{GatewayState, GatewayStatus, PathChange};

/// Most changes kept.
const MAX_CHANGES: usize = 10_000;
/// Most datacenters remembered; more than a federation has.
pub(crate) const MAX_MEMBERS: usize = 4096;
/// Time for which changes are kept, in milliseconds.
const RETENTION_MS: u64 = 24 * 3600 * 1000;

/// State of a datacenter, and the path to it.
#[derive(Debug, PartialEq, Eq)]
struct LastSeen {
    state: GatewayState,
    path: String,
    /// Whether the reason is known.
    explained: bool,
}

/// Reason for an unreachable datacenter right after a restart.
const RESTART_REASON: &str = "this gateway was restarted";
/// Reason for the end of the links of the run before.
const STOP_REASON: &str = "this gateway stopped";

/// Changes of state and path, as seen by this gateway.
#[derive(Debug, Default)]
pub struct History {
    changes: VecDeque<PathChange>,
    /// Incremented when the changes differ.
    revision: u64,
    /// Whether nothing was recorded since the restart.
    resumed: bool,
    /// The last time at which the previous run saved its history, in Unix milliseconds; 0: unknown.
    stopped_ms: u64,
    last_seen: BTreeMap<String, LastSeen>,
    /// Every datacenter that was ever listed, with the Unix time in milliseconds at which it was
    /// lost; 0: it is linked. Unlike its records, an entry never expires.
    members: BTreeMap<String, u64>,
    /// Earlier changes may be missing; Unix milliseconds.
    since: u64,
    digest: u64,
    index: u64,
}

impl History {
    /// Restores the result of [`History::changes`] after a restart.
    pub fn resume(changes: Vec<PathChange>, since: u64, stopped_ms: u64) -> Self {
        let entry = |change: &PathChange| {
            let seen = LastSeen {
                state: change.state(),
                path: change.path.clone(),
                explained: true,
            };
            (change.datacenter.clone(), seen)
        };
        let last_seen = changes.iter().map(entry).collect();
        let index = changes
            .iter()
            .map(|change| change.index)
            .max()
            .unwrap_or_default();
        Self {
            resumed: !changes.is_empty(),
            stopped_ms,
            last_seen,
            changes: changes.into(),
            since,
            index,
            ..Self::default()
        }
    }

    /// Records the status of all datacenters; returns whether it has changed.
    pub fn record(&mut self, unix_ms: u64, statuses: &[GatewayStatus]) -> bool {
        let digest = digest(statuses);
        if digest == self.digest {
            return false;
        }

        self.digest = digest;
        // Based on the time, so that it also grows across restarts.
        self.index = unix_ms.max(self.index + 1);
        if self.since == 0 {
            self.since = unix_ms;
        }

        for status in statuses.iter().filter(|status| !status.local) {
            self.record_change(unix_ms, status);
        }
        self.resumed = false;
        self.record_members(unix_ms, statuses);

        let shown: BTreeSet<&str> = statuses
            .iter()
            .filter_map(|s| Some(s.record.as_ref()?.datacenter.as_str()))
            .collect();
        self.last_seen
            .retain(|name, _| shown.contains(name.as_str()));
        while self.changes.len() > MAX_CHANGES
            || self
                .changes
                .front()
                .is_some_and(|first| first.time_ms + RETENTION_MS < unix_ms)
        {
            self.changes.pop_front();
            self.revision += 1;
            self.since = self.changes.front().map_or(unix_ms, |first| first.time_ms);
        }
        true
    }

    fn record_members(&mut self, unix_ms: u64, statuses: &[GatewayStatus]) {
        let mut linked = BTreeSet::new();
        for status in statuses.iter().filter(|status| !status.local) {
            let Some(record) = &status.record else {
                continue;
            };
            if status.state() == GatewayState::Linked {
                linked.insert(&record.datacenter);
            }
            let is_new =
                !record.gateways.is_empty() && !self.members.contains_key(&record.datacenter);
            if is_new && self.members.len() < MAX_MEMBERS {
                self.members.insert(record.datacenter.clone(), 0);
                self.revision += 1;
            }
        }
        for (name, lost_at) in &mut self.members {
            if linked.contains(name) != (*lost_at == 0) {
                *lost_at = if *lost_at == 0 { unix_ms } else { 0 };
                self.revision += 1;
            }
        }
    }

    /// The datacenters that were ever listed, each with whether its gateways have left; `None`: it
    /// is unreachable, so that is not known.
    pub(crate) fn members(&self) -> impl Iterator<Item = (&String, Option<bool>)> {
        self.members.keys().map(|name| {
            let state = self
                .last_seen
                .get(name)
                .map(|seen| seen.state)
                .filter(|state| *state != GatewayState::Unreachable);
            (name, state.map(|state| state == GatewayState::Left))
        })
    }

    /// The datacenters that were listed once and are not linked now, with the time of their loss.
    pub fn lost(&self) -> BTreeMap<String, u64> {
        let lost = self.members.iter().filter(|(_, at)| **at > 0);
        lost.map(|(name, at)| (name.clone(), *at)).collect()
    }

    fn record_change(&mut self, unix_ms: u64, status: &GatewayStatus) {
        let Some(record) = &status.record else { return };
        let state = status.state();
        let path = path(status);
        let reason = reason(status);
        let seen = LastSeen {
            state,
            path: path.to_owned(),
            explained: !reason.is_empty(),
        };
        let before = self.last_seen.get(&record.datacenter);

        if let Some(before) =
            before.filter(|before| before.state == seen.state && before.path == seen.path)
        {
            // The reason for a lost link is often known a moment later.
            if !before.explained && seen.explained {
                let last = self
                    .changes
                    .iter_mut()
                    .rev()
                    .find(|change| change.datacenter == record.datacenter);
                if let Some(last) = last {
                    reason.clone_into(&mut last.reason);
                    last.index = self.index;
                    self.revision += 1;
                }
                self.last_seen.insert(record.datacenter.clone(), seen);
            }
            return;
        }

        let restarted = self.resumed && reason.is_empty() && state == GatewayState::Unreachable;
        let mut change = PathChange {
            datacenter: record.datacenter.clone(),
            time_ms: unix_ms,
            was: before
                .map_or(GatewayState::Unspecified, |before| before.state)
                .into(),
            was_path: before.map(|before| before.path.clone()).unwrap_or_default(),
            state: state.into(),
            path: seen.path.clone(),
            reason: if restarted { RESTART_REASON } else { reason }.to_owned(),
            index: self.index,
        };
        // Another gateway may have had a link while this one did not run, so that time is unknown.
        if restarted && self.stopped_ms > 0 && before.is_some() {
            let stop = PathChange {
                time_ms: self.stopped_ms.min(unix_ms),
                reason: STOP_REASON.to_owned(),
                ..change.clone()
            };
            let at = self
                .changes
                .partition_point(|earlier| earlier.time_ms <= stop.time_ms);
            self.changes.insert(at, stop);
            change.set_was(GatewayState::Unspecified);
            change.was_path.clear();
        }
        self.revision += 1;
        self.changes.push_back(change);
        self.last_seen.insert(record.datacenter.clone(), seen);
    }

    /// Grows with each change of the status, including links and the datacenters' own records.
    /// Round trips and counters are ignored.
    pub fn index(&self) -> u64 {
        self.index
    }

    /// Changes when [`History::changes`] returns something else.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// The latest changes, oldest first, limited to this number; and the time since which none is
    /// missing, in Unix milliseconds.
    pub fn changes(&self, limit: usize) -> (Vec<PathChange>, u64) {
        let left_out = self.changes.len().saturating_sub(limit);
        let since = if left_out == 0 {
            self.since
        } else {
            self.changes.get(left_out).map_or(0, |first| first.time_ms)
        };
        (self.changes.iter().skip(left_out).cloned().collect(), since)
    }
}

/// Transport of the link, or its relay.
fn path(status: &GatewayStatus) -> &str {
    match status.state() {
        GatewayState::Linked => status.path.split(',').next().unwrap_or_default(),
        _ => "",
    }
}

/// Reason for the current state or path.
fn reason(status: &GatewayStatus) -> &str {
    if status.state() != GatewayState::Linked {
        return &status.last_error;
    }
    let link = status.links.iter().find(|link| link.chosen);
    let candidate = status.candidates.iter().find(|candidate| candidate.chosen);
    match (link, candidate) {
        (Some(link), _) if link.transport != "quic" && !link.fallback_reason.is_empty() => {
            &link.fallback_reason
        }
        (Some(link), _) => &link.reason,
        (None, Some(candidate)) => &candidate.reason,
        (None, None) => "",
    }
}

/// Hash of the status without measured values.
fn digest(statuses: &[GatewayStatus]) -> u64 {
    let mut sorted: Vec<_> = statuses
        .iter()
        .filter_map(|status| Some((status.record.as_ref()?, status)))
        .collect();
    sorted.sort_by_key(|(record, _)| &record.datacenter);
    let mut hasher = DefaultHasher::new();
    for (record, status) in sorted {
        (
            &record.datacenter,
            status.state,
            path(status),
            reason(status),
        )
            .hash(&mut hasher);
        (
            record.gateways.len(),
            record.servers.len(),
            &record.neighbours,
            status.warnings.len(),
        )
            .hash(&mut hasher);
        record
            .catalog
            .map(|catalog| (catalog.index, catalog.digest))
            .hash(&mut hasher);
        for candidate in status
            .candidates
            .iter()
            .filter(|candidate| candidate.chosen)
        {
            (&candidate.path, &candidate.via, &candidate.gateway).hash(&mut hasher);
        }
        for link in &status.links {
            (
                link.id,
                &link.gateway,
                &link.transport,
                &link.state,
                link.chosen,
                link.fallbacks,
            )
                .hash(&mut hasher);
        }
    }
    hasher.finish()
}

#[cfg(test)]
mod tests {
    use causeway_proto::federation::v1::{Gateway, GatewayRecord, LinkStatus};

    use super::*;

    impl History {
        /// Records that these datacenters are linked, with one gateway each.
        pub(crate) fn record_names(&mut self, names: &[&str]) {
            let linked = |name: &&str| GatewayStatus {
                record: Some(GatewayRecord {
                    datacenter: (*name).to_owned(),
                    gateways: vec![Gateway::default()],
                    ..GatewayRecord::default()
                }),
                ..status(GatewayState::Linked, "quic", "")
            };
            self.record(1000, &Vec::from_iter(names.iter().map(linked)));
        }
    }

    fn status(state: GatewayState, path: &str, reason: &str) -> GatewayStatus {
        let record = GatewayRecord {
            datacenter: "dc2".into(),
            ..GatewayRecord::default()
        };
        let link = LinkStatus {
            chosen: true,
            transport: path.into(),
            fallback_reason: reason.into(),
            ..LinkStatus::default()
        };
        GatewayStatus {
            record: Some(record),
            state: state.into(),
            path: path.into(),
            last_error: reason.into(),
            links: vec![link],
            ..GatewayStatus::default()
        }
    }

    #[test]
    fn an_outage_is_still_to_be_read_when_it_is_over() {
        let mut history = History::default();
        let linked = GatewayState::Linked;
        let cut = GatewayState::Unreachable;
        let shown = [
            (1000, status(linked, "quic", "")),
            (2000, status(linked, "tcp", "no answer to probes")),
            (3000, status(cut, "", "")),
            (3100, status(cut, "", "connection refused")),
            (4000, status(linked, "quic", "")),
        ];
        for (at, current) in shown {
            assert!(history.record(at, std::slice::from_ref(&current)));
            assert_eq!(history.index(), at);
            let same = GatewayStatus {
                rtt_us: 7,
                since_ms: 9,
                ..current
            };
            assert!(
                !history.record(at + 50, &[same]),
                "a round trip is no change"
            );
        }
        let (changes, since) = history.changes(10);
        let summary: Vec<_> = changes
            .iter()
            .map(|c| (c.time_ms, c.was_path.as_str(), c.path.as_str(), &*c.reason))
            .collect();
        assert_eq!(
            summary,
            [
                (1000, "", "quic", ""),
                (2000, "quic", "tcp", "no answer to probes"),
                (3000, "tcp", "", "connection refused"),
                (4000, "", "quic", ""),
            ]
        );
        assert_eq!(
            (since, changes[0].was(), changes[3].was()),
            (1000, GatewayState::Unspecified, cut)
        );
        // The reason that became known later counts as a new change.
        assert_eq!(
            changes
                .iter()
                .map(|change| change.index)
                .collect::<Vec<_>>(),
            [1000, 2000, 3100, 4000]
        );
        let (last, since) = history.changes(2);
        assert_eq!((last.len(), last[0].time_ms, since), (2, 3000, 3000));
    }

    #[test]
    fn a_restart_loses_nothing_and_is_recorded_itself() {
        let mut history = History::default();
        history.record(1000, &[status(GatewayState::Linked, "quic", "")]);
        history.record(
            2000,
            &[status(GatewayState::Linked, "tcp", "no answer to probes")],
        );
        let (before, since) = history.changes(usize::MAX);
        let resume = || History::resume(before.clone(), since, 0);

        let mut same = resume();
        same.record(
            3000,
            &[status(GatewayState::Linked, "tcp", "no answer to probes")],
        );
        assert_eq!(
            (same.changes(usize::MAX), same.revision()),
            ((before.clone(), 1000), 0)
        );

        let mut history = resume();
        history.record(3000, &[status(GatewayState::Unreachable, "", "")]);
        history.record(4000, &[status(GatewayState::Linked, "quic", "")]);
        let (changes, since) = history.changes(usize::MAX);
        assert_eq!((changes.len(), since), (4, 1000));
        assert_eq!(
            (changes[2].was(), &*changes[2].was_path, &*changes[2].reason),
            (GatewayState::Linked, "tcp", RESTART_REASON)
        );
        assert_eq!(
            (changes[3].was(), &*changes[3].reason),
            (GatewayState::Unreachable, "")
        );
    }

    #[test]
    fn the_time_in_which_the_gateway_did_not_run_is_unknown() {
        let mut history = History::default();
        history.record(1000, &[status(GatewayState::Linked, "quic", "")]);
        let mut history = History::resume(history.changes(9).0, 1000, 2500);
        history.record(3000, &[status(GatewayState::Unreachable, "", "")]);
        let (changes, _) = history.changes(2);
        assert_eq!(
            Vec::from_iter(changes.iter().map(|it| (it.time_ms, it.was()))),
            [
                (2500, GatewayState::Linked),
                (3000, GatewayState::Unspecified)
            ]
        );
    }

    #[test]
    fn what_is_old_or_too_much_is_forgotten() {
        let mut history = History::default();
        for n in 1..=MAX_CHANGES as u64 + 5 {
            let path = if n % 2 == 0 { "quic" } else { "tcp" };
            history.record(n, &[status(GatewayState::Linked, path, "")]);
        }
        let (changes, since) = history.changes(usize::MAX);
        assert_eq!((changes.len(), since), (MAX_CHANGES, 6));
        history.record(
            RETENTION_MS + 100 + MAX_CHANGES as u64,
            &[status(GatewayState::Left, "", "")],
        );
        let (changes, since) = history.changes(usize::MAX);
        assert_eq!(
            (changes.len(), since),
            (1, RETENTION_MS + 100 + MAX_CHANGES as u64)
        );
    }
}
