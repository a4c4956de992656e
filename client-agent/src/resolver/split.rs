//! Divides the lookups of a request between several targets.
//!
//! Clients ignore the order of DNS records, so each answer has one target alone, which is drawn for
//! it. Lists of the HTTP API must not change between requests, so each agent has a fixed point in
//! the split.

use std::sync::Arc;

use super::{Assessment, Availability, Plan, Target};

/// Targets with their parts of the lookups, which add up to 1. It is empty if one target has all.
#[derive(Debug, Clone, Default)]
pub struct Split(Vec<(Arc<Target>, f64)>);

impl Split {
    /// `serving`: the position of the target that the failover has chosen. `spill`: that of the one
    /// that takes what it cannot.
    pub(super) fn of(
        plan: &Plan,
        considered: &[Assessment],
        serving: usize,
        spill: Option<usize>,
    ) -> Self {
        let mut parts = by_shares(plan, considered);
        if parts.iter().all(|part| *part == 0.0) {
            parts = by_preference(plan, considered, serving, spill);
        }

        let sum: f64 = parts.iter().sum();
        let is_whole = parts[serving] == sum;
        let targets = considered
            .iter()
            .zip(parts)
            .filter(|(_, part)| *part > 0.0 && !is_whole);
        let mut parts: Vec<_> = targets
            .map(|(one, part)| (one.target.clone(), part / sum))
            .collect();
        // The order of preference may follow round-trip times, and an agent's point must not.
        parts.sort_by(|a, b| a.0.id.cmp(&b.0.id));
        Self(parts)
    }

    pub fn parts(&self) -> &[(Arc<Target>, f64)] {
        &self.0
    }

    /// The target at a point between 0 and 1; `None`: the lookups are not divided.
    pub fn at(&self, mut point: f64) -> Option<&Arc<Target>> {
        let found = self.0.iter().find(|(_, part)| {
            point -= part;
            point < 0.0
        });
        found.or(self.0.last()).map(|(target, _)| target)
    }
}

/// The part of its usual lookups that a target can take.
fn capacity(plan: &Plan, one: &Assessment) -> f64 {
    match one.availability {
        Some(Availability::Yes) => one.strength,
        Some(Availability::Drained) => {
            one.strength * f64::from(plan.kept_percent(&one.target).unwrap_or(0)) / 100.0
        }
        _ => 0.0,
    }
}

/// The configured shares. What a target cannot take goes to those that can take their whole share,
/// in proportion.
fn by_shares(plan: &Plan, considered: &[Assessment]) -> Vec<f64> {
    let share = |one: &Assessment| f64::from(plan.share_of(&one.target));
    let is_whole = |one: &&Assessment| capacity(plan, one) >= 1.0;
    let whole: f64 = considered.iter().filter(is_whole).map(share).sum();
    if whole == 0.0 {
        return Vec::new();
    }

    let taken: f64 = considered
        .iter()
        .map(|one| share(one) * capacity(plan, one))
        .sum();
    let growth = 1.0 + (plan.total_shares() - taken) / whole;
    let part = |one| {
        share(one)
            * if is_whole(&one) {
                growth
            } else {
                capacity(plan, one)
            }
    };
    considered.iter().map(part).collect()
}

/// Drained targets before the serving one keep their part. If the serving one is short of
/// instances, the rest goes to a target that is not, so two weak datacenters never swap their load.
fn by_preference(
    plan: &Plan,
    considered: &[Assessment],
    serving: usize,
    spill: Option<usize>,
) -> Vec<f64> {
    let mut parts = vec![0.0; considered.len()];
    let mut left = 1.0;
    if considered[serving].availability == Some(Availability::Yes) {
        let before = considered.iter().zip(&mut parts).take(serving);
        for (one, part) in before.filter(|(one, _)| one.availability == Some(Availability::Drained))
        {
            *part = left * capacity(plan, one);
            left -= *part;
        }

        if let Some(strong) = spill {
            let spilled = left * (1.0 - considered[serving].strength);
            parts[strong] += spilled;
            left -= spilled;
        }
    }
    parts[serving] += left;
    parts
}
