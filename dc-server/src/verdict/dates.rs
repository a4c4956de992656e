//! Finds out since when a finding holds.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use causeway_proto::verdict::Finding;
use parking_lot::Mutex;

/// The time within which two observers notice the same fault.
const MAX_DELAY_MS: u64 = 60_000;

/// Dates the findings that have no time of their own by their first appearance.
#[derive(Default)]
pub(super) struct FirstSeen(Mutex<BTreeMap<(String, String, i32), u64>>);

impl FirstSeen {
    /// `earlier`: another observer, which may have seen a finding before it first appears here.
    pub(super) fn date(&self, findings: &mut [Finding], earlier: Option<&Self>, now_ms: u64) {
        let mut seen = self.0.lock();
        let before = std::mem::take(&mut *seen);
        for finding in findings.iter_mut().filter(|it| it.since_ms == 0) {
            let key = (
                finding.name.clone(),
                finding.subject.clone(),
                finding.severity,
            );
            let elsewhere = earlier.and_then(|other| other.0.lock().get(&key).copied());
            // A fault may have ended and returned between two questions.
            let has_lasted = |own: &u64| elsewhere.is_none_or(|at| at <= own + MAX_DELAY_MS);
            let own = before.get(&key).copied().filter(has_lasted);
            finding.since_ms = own.or(elsewhere).unwrap_or(now_ms);
            seen.insert(key, finding.since_ms);
        }
    }
}

/// Keeps the first of the findings that several servers or gateways report, with the earliest date.
pub(super) fn merge(findings: Vec<Finding>) -> Vec<Finding> {
    let mut places = BTreeMap::new();
    let mut merged: Vec<Finding> = Vec::new();
    for finding in findings {
        match places.entry(finding.summary.clone()) {
            Entry::Vacant(place) => {
                place.insert(merged.len());
                merged.push(finding);
            }
            Entry::Occupied(place) => {
                if let Some(first) = merged.get_mut(*place.get()) {
                    let known = [first.since_ms, finding.since_ms]
                        .into_iter()
                        .filter(|at| *at > 0);
                    first.since_ms = known.min().unwrap_or(0);
                }
            }
        }
    }
    merged
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_question_does_not_date_a_finding_that_was_seen_before() {
        let (upkeep, asked) = (FirstSeen::default(), FirstSeen::default());
        upkeep.date(&mut [Finding::no_leader("a")], None, 10);
        let mut all = ["a", "b"].map(Finding::no_leader);
        asked.date(&mut all, Some(&upkeep), 50);
        assert_eq!(all.map(|it| it.since_ms), [10, 50]);

        upkeep.date(&mut [], None, 100);
        upkeep.date(&mut [Finding::no_leader("a")], None, 900_000);
        let mut returned = [Finding::no_leader("a")];
        asked.date(&mut returned, Some(&upkeep), 950_000);
        assert_eq!(returned[0].since_ms, 900_000);
    }

    #[test]
    fn equal_findings_have_the_earliest_known_date() {
        let all = [50, 0, 20, 30].map(|at| Finding::no_leader("a").since(at));
        assert_eq!(merge(all.to_vec()), [Finding::no_leader("a").since(20)]);
    }
}
