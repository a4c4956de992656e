//! The member list as clients see it, and how long members have been down.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use causeway_proto::member::{Member, MemberStatus};
use rand::RngExt;

use super::{Effect, LEFT_MEMBER_RETENTION, Machine, RECORD_GRACE_PERIOD, RECORD_REQUEST_DELAY};
use crate::table::Entry;

/// When a member without a record was first seen, and when a member went down.
#[derive(Debug, Clone, Copy)]
pub(super) struct MemberTimes {
    generation: u64,
    seen: Duration,
    pub(super) down: Option<Duration>,
    record_requested: bool,
}

impl Machine {
    /// All listed members sorted by name, including this one.
    pub fn members(&self) -> Vec<Member> {
        let mut all: Vec<Member> = self
            .table
            .iter()
            .filter_map(to_member)
            .chain([self.own()])
            .collect();
        all.sort_unstable_by(|a, b| a.name.cmp(&b.name));
        all
    }

    /// The member of this name, if it is listed.
    pub fn member(&self, name: &str) -> Option<Member> {
        if *name == *self.id.name {
            Some(self.own())
        } else {
            to_member(self.table.get(name)?)
        }
    }

    /// The status of another member; `None`: it is not listed.
    pub fn listed(&self, name: &str) -> Option<MemberStatus> {
        self.table.get(name)?.listed
    }

    /// Members to contact after a restart, by name and address: all that did not leave.
    pub fn peers(&self) -> impl Iterator<Item = (&str, SocketAddr)> {
        let worth = |entry: &&Entry| {
            matches!(
                entry.listed,
                Some(MemberStatus::Alive | MemberStatus::Failed)
            )
        };
        self.table
            .iter()
            .filter(worth)
            .map(|entry| (&*entry.id.name, entry.id.addr))
    }

    fn own(&self) -> Member {
        Member {
            name: self.id.name.to_string(),
            addr: self.id.addr,
            tags: (*self.record.tags).clone(),
            status: match (self.record.leaving, self.silent) {
                (false, _) => MemberStatus::Alive,
                (true, false) => MemberStatus::Leaving,
                (true, true) => MemberStatus::Left,
            },
        }
    }

    /// How long this entry has been down.
    pub(super) fn down_for(&self, entry: &Entry, now: Duration) -> Duration {
        let since = self
            .since
            .get(&entry.id.name)
            .filter(|since| since.generation == entry.id.generation);
        since
            .and_then(|since| since.down)
            .map_or(Duration::ZERO, |at| now.saturating_sub(at))
    }

    /// See [`Machine::check_invariants`].
    pub(super) fn check_down_times(&self) {
        let mut down = 0;
        for (name, times) in &self.since {
            let is_down = self.table.get(name).map(|entry| !entry.is_active());
            assert_eq!(
                is_down,
                Some(times.down.is_some()),
                "the times of {name} do not fit its entry"
            );
            down += usize::from(times.down.is_some());
        }
        assert_eq!(
            down + self.active(),
            self.table.iter().len(),
            "a member is down without a time"
        );
    }

    /// How long a member with this status is listed.
    fn limit(&self, status: MemberStatus) -> Duration {
        match status {
            MemberStatus::Left => LEFT_MEMBER_RETENTION.min(self.timing.reconnect_timeout),
            _ => self.timing.reconnect_timeout,
        }
    }

    fn status(&self, entry: &Entry, now: Duration) -> Option<MemberStatus> {
        if self.silent && !self.record.leaving {
            // We gave up our name and left gossip.
            return None;
        }
        let since = self.since.get(&entry.id.name);
        if entry.record.is_none()
            && since.is_some_and(|since| now.saturating_sub(since.seen) < RECORD_GRACE_PERIOD)
        {
            return None;
        }
        let down = !entry.is_active();
        let forced = if down {
            self.intents.forced(&entry.id.name, entry.id.generation)
        } else {
            None
        };
        let status = match (down, entry.leaving() || forced.is_some()) {
            (false, false) => MemberStatus::Alive,
            (false, true) => MemberStatus::Leaving,
            (true, true) => MemberStatus::Left,
            (true, false) => MemberStatus::Failed,
        };
        let hidden = forced == Some(true) || self.down_for(entry, now) > self.limit(status);
        (!hidden).then_some(status)
    }

    /// Updates how a member is listed, and reports a change. `age`: how long it had been down when
    /// we learned of it. `altered`: whether its address or tags may have changed.
    pub(super) fn list(&mut self, now: Duration, place: usize, age: Duration, altered: bool) {
        let Some(entry) = self.table.at(place) else {
            return;
        };
        let name = Arc::clone(&entry.id.name);
        let generation = entry.id.generation;
        let down = !entry.is_active();
        if down || entry.record.is_none() {
            let fresh = MemberTimes {
                generation,
                seen: now,
                down: None,
                record_requested: false,
            };
            let since = self.since.entry(Arc::clone(&name)).or_insert(fresh);
            if since.generation != generation {
                since.generation = generation;
                since.down = None;
            }
            since.down = down.then(|| since.down.unwrap_or(now.saturating_sub(age)));
            // Schedules the changes that come with time alone.
            let lacks = [
                since.seen + RECORD_REQUEST_DELAY,
                since.seen + RECORD_GRACE_PERIOD,
            ];
            let lacks = lacks
                .into_iter()
                .filter(|at| entry.record.is_none() && *at > now);
            let ends = since
                .down
                .map(|at| at + self.timing.reconnect_timeout.min(LEFT_MEMBER_RETENTION));
            let ends = ends
                .into_iter()
                .chain(since.down.map(|at| at + self.timing.reconnect_timeout));
            let ends = ends
                .map(|at| at + Duration::from_millis(1))
                .filter(|at| *at > now);
            self.list_at = lacks.chain(ends).fold(self.list_at, Duration::min);
        } else if !self.since.is_empty() {
            self.since.remove(&name);
        }

        let status = self.status(entry, now);
        let Some(entry) = self.table.at_mut(place) else {
            return;
        };
        if entry.listed != status || (altered && status.is_some()) {
            entry.listed = status;
            self.effects.push_back(Effect::Changed(name));
        }
    }

    /// Updates how all members are listed, including this one.
    pub(super) fn list_all(&mut self, now: Duration) {
        let count = self.table.iter().len();
        for place in 0..count {
            self.list(now, place, Duration::ZERO, false);
        }
        self.effects
            .push_back(Effect::Changed(Arc::clone(&self.id.name)));
    }

    /// Updates members whose listing changes with time, and asks some that lack a record for their
    /// state.
    pub(super) fn refresh_listing(&mut self, now: Duration) {
        self.list_at = Duration::MAX;
        let mut to_request = Vec::new();
        for (name, since) in &mut self.since {
            let lacks = self
                .table
                .get(name)
                .filter(|entry| entry.is_active() && entry.record.is_none());
            if let Some(entry) = lacks.filter(|_| {
                !since.record_requested && now.saturating_sub(since.seen) >= RECORD_REQUEST_DELAY
            }) {
                since.record_requested = true;
                to_request.push(entry.id.addr);
            }
        }
        self.effects.extend(
            to_request
                .into_iter()
                .take(3)
                .map(|with| Effect::Exchange { with, expect: None }),
        );
        let names: Vec<Arc<str>> = self.since.keys().cloned().collect();
        for name in names {
            if let Some(place) = self.table.find(&name) {
                self.list(now, place, Duration::ZERO, false);
            }
        }
    }

    /// Exchanges states with a failed member. Together, the members try each failed one about once
    /// per interval.
    pub(super) fn reconnect_failed_member(&mut self) {
        let entries = self.since.keys().filter_map(|name| self.table.get(name));
        let failed: Vec<&Entry> = entries
            .filter(|entry| entry.listed == Some(MemberStatus::Failed))
            .collect();
        if failed.is_empty() || self.rng.random_range(0..=self.table.active_count()) >= failed.len()
        {
            return;
        }
        if let Some(entry) = failed.get(self.rng.random_range(0..failed.len())) {
            let effect = Effect::Exchange {
                with: entry.id.addr,
                expect: Some(entry.id.name.to_string()),
            };
            self.effects.push_back(effect);
        }
    }
}

fn to_member(entry: &Entry) -> Option<Member> {
    Some(Member {
        name: entry.id.name.to_string(),
        addr: entry.id.addr,
        tags: entry
            .record
            .as_ref()
            .map(|record| (*record.tags).clone())
            .unwrap_or_default(),
        status: entry.listed?,
    })
}
