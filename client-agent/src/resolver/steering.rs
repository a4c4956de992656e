//! Keeps a caller from being moved to a target that it cannot use.
//!
//! One decision serves all callers of an agent. While it leads away from a healthy target, it
//! carries a [`Steering`], which each lookup applies with its own ways to the targets.

use std::sync::Arc;

use super::machine::Availability;
use super::{Assessment, Split, Target};

/// The use that one caller can make of a target's answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Way {
    /// It gets an address that it can connect to.
    Open,
    /// It gets no record of its type, or an address to which no route is known.
    Doubtful,
    /// It gets an error, or its connections are refused.
    Closed,
}

/// The alternatives to a move away from a healthy target.
#[derive(Debug, Clone)]
pub struct Steering {
    /// The target that would answer without the move.
    origin: Arc<Target>,
    /// The targets that have a part of the lookups, and are not drained.
    sharing: Vec<Arc<Target>>,
    /// All healthy targets that are not drained, in the order of preference.
    undrained: Vec<Arc<Target>>,
    /// Whether a drain, a share or spilling over causes the move. Otherwise the hysteresis does.
    pub is_voluntary: bool,
}

impl Steering {
    /// `None`: no healthy target is passed over.
    pub(super) fn of(considered: &[Assessment], serving: usize, split: &Split) -> Option<Self> {
        let is_undrained = |one: &&Assessment| one.availability == Some(Availability::Yes);
        let passed = &considered[..serving];
        let drained = passed
            .iter()
            .find(|one| one.availability == Some(Availability::Drained));
        let is_divided = !split.parts().is_empty();
        let recovered = passed.first().filter(is_undrained);
        let origin = recovered
            .or(drained)
            .or(is_divided.then(|| &considered[serving]))?;

        let undrained = considered
            .iter()
            .filter(is_undrained)
            .map(|one| one.target.clone());
        let has_part =
            |target: &Arc<Target>| split.parts().iter().any(|(other, _)| other.id == target.id);
        Some(Self {
            origin: origin.target.clone(),
            sharing: undrained.clone().filter(has_part).collect(),
            undrained: undrained.collect(),
            is_voluntary: is_divided || drained.is_some(),
        })
    }

    /// Whether both offer the same targets. Their order may follow round-trip times.
    pub(crate) fn is_like(&self, other: &Self) -> bool {
        let same = |a: &[Arc<Target>], b: &[Arc<Target>]| {
            a.len() == b.len() && a.iter().all(|target| b.contains(target))
        };
        self.origin == other.origin
            && self.is_voluntary == other.is_voluntary
            && same(&self.sharing, &other.sharing)
            && same(&self.undrained, &other.undrained)
    }

    /// The target for a caller for which `chosen` was decided or drawn. `way` is asked only about
    /// targets that matter, and its error ends the choice.
    pub fn choose<'a, E>(
        &'a self,
        chosen: &'a Arc<Target>,
        mut way: impl FnMut(&Arc<Target>) -> Result<Way, E>,
    ) -> Result<&'a Arc<Target>, E> {
        match (way(chosen)?, self.is_voluntary) {
            // Callers that have failed over together return together.
            (Way::Open, _) | (Way::Doubtful, false) => return Ok(chosen),
            (Way::Closed, false) => return Ok(&self.origin),
            (Way::Doubtful | Way::Closed, true) => {}
        }
        // A standby must not attract lookups that had no answer before, such as those for AAAA.
        let had_answer = way(&self.origin)? == Way::Open;
        let standbys = self.undrained.iter().filter(|_| had_answer);
        for target in self.sharing.iter().chain(standbys) {
            if target.id != chosen.id && way(target)? == Way::Open {
                return Ok(target);
            }
        }
        Ok(&self.origin)
    }
}
