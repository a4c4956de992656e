//! The actions of a seed, and their times.

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::{ALL, BRANCH, Dc, FOUNDER, STANDBY};

/// A rotation has ended after this time.
const ROTATION_MS: u64 = 100;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Action {
    /// Creates an item in each replicated list.
    Write(Dc),
    /// Deletes a user's token.
    Revoke(Dc),
    /// Replaces the datacenter's snapshot and the image of its disk, which date from the founding.
    BackUp(Dc),
    Restore(Dc),
    /// Restores the snapshot of the next datacenter.
    RestoreForeign(Dc),
    /// Starts an empty server from the snapshot.
    Rebuild(Dc),
    Restart(Dc),
    Wipe(Dc),
    /// Starts the server from the image of its disk.
    RollBack(Dc),
    /// Runs a clone, which the datacenter `misled` reaches for a while in place of the original.
    Duplicate {
        original: Dc,
        misled: Dc,
    },
    HandOver {
        at: Dc,
        to: Dc,
    },
    Force {
        at: Dc,
        to: Dc,
    },
    /// Replaces the datacenter's replication token.
    Rotate(Dc),
    Drain(Dc),
    /// Cuts a datacenter off from one other, or from both.
    Partition {
        dc: Dc,
        from: Option<Dc>,
        ms: u64,
    },
}

/// An action begins at its time, whether or not the earlier ones have ended.
#[derive(Debug, Clone, Copy)]
pub(super) struct Step {
    pub(super) at_ms: u64,
    pub(super) action: Action,
}

pub(super) fn draw(seed: u64) -> Vec<Step> {
    let mut rng = SmallRng::seed_from_u64(seed);
    let count = rng.random_range(3..=6);
    let mut at_ms = 30;
    let step = |_| {
        // A command takes some tens of milliseconds, so about half of them overlap.
        let longest_gap = if rng.random() { 40 } else { 300 };
        at_ms += rng.random_range(0..longest_gap);
        let dc = [FOUNDER, FOUNDER, FOUNDER, STANDBY, STANDBY, BRANCH][rng.random_range(0..6)];
        let other = (dc + rng.random_range(1..ALL.len())) % ALL.len();
        let action = match rng.random_range(0..21) {
            0 | 1 => Action::Write(dc),
            2 => Action::Revoke(dc),
            3 | 4 => Action::BackUp(dc),
            5 | 6 => Action::Restore(dc),
            7 => Action::RestoreForeign(dc),
            8 => Action::Rebuild(dc),
            9 => Action::Restart(dc),
            10 => Action::Wipe(dc),
            11 => Action::RollBack(dc),
            12 => Action::Duplicate {
                original: dc,
                misled: other,
            },
            13 => Action::HandOver { at: dc, to: other },
            // The branch lacks the tokens' secrets, so the manual advises against forcing it.
            14 => Action::Force {
                at: other,
                to: if dc == BRANCH { FOUNDER } else { STANDBY },
            },
            15 | 16 => Action::Rotate(other),
            17 => Action::Drain(dc),
            _ => Action::Partition {
                dc,
                from: rng.random::<bool>().then_some(other),
                ms: rng.random_range(20..600),
            },
        };
        Step { at_ms, action }
    };
    (0..count).map(step).collect()
}

/// Whether an operator may have to act after these steps. Otherwise the federation must recover by
/// itself.
pub(super) fn may_need_repair(steps: &[Step]) -> bool {
    let has = |is_it: fn(Action) -> bool| steps.iter().any(|step| is_it(step.action));
    let has_handover = has(|action| matches!(action, Action::HandOver { .. }));
    let has_backup = has(|action| action == Action::BackUp(FOUNDER));
    steps.iter().any(|step| match step.action {
        Action::Force { .. } => true,
        Action::Wipe(dc) | Action::RollBack(dc) | Action::Duplicate { original: dc, .. } => {
            dc == FOUNDER || has_handover
        }
        // The founder's configuration makes up for a rotation that lies between backup and loss.
        Action::Rebuild(_) => {
            has_handover
                || steps.iter().any(|other| {
                    matches!(other.action, Action::Rotate(_))
                        && (has_backup || other.at_ms + ROTATION_MS > step.at_ms)
                })
        }
        _ => false,
    })
}
