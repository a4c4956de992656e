//! Keeps a caller from a target that it cannot use, in a failure as in a drain.
//!
//! One decision serves all callers of an agent. If other targets could answer too, it carries a
//! [`Steering`], with which each lookup picks a target that its own caller can reach. A [`Way`] says
//! how well one caller reaches one target.

use std::cmp::Reverse;
use std::sync::Arc;

use super::{Assessment, Availability, Plan, Split, Target};

/// The use that one caller can make of a target's answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Way {
    /// It gets an address that it can connect to.
    Open,
    /// It gets an address in a datacenter that exports nothing with `connect`. A rule that leads there
    /// presupposes a route, but that is a guess.
    Assumed,
    /// It gets no record of the type that it asks for.
    NoRecord,
    /// It gets an address to which no route is known.
    Doubtful,
    /// It gets an error, or its connections are refused.
    Closed,
}

impl Way {
    /// Whether a target with this way keeps its place in the order of the rule.
    pub fn is_usable(self) -> bool {
        matches!(self, Self::Open | Self::Assumed)
    }
}

/// The alternatives to the chosen target.
#[derive(Debug, Clone)]
pub struct Steering {
    /// The healthy target that would answer without a drain, shares or the hysteresis.
    origin: Option<Arc<Target>>,
    /// The targets that have a part of the lookups, and are not drained.
    sharing: Vec<Arc<Target>>,
    /// All targets that work or may work, the most available first.
    working: Vec<Arc<Target>>,
    /// The other targets with an instance. They are still better than no answer.
    broken: Vec<Arc<Target>>,
    /// Whether a drain, a share or spilling over causes the move, and not a failure.
    pub is_voluntary: bool,
}

impl Steering {
    /// `None`: every caller gets the serving target.
    pub(super) fn of(
        plan: &Plan,
        considered: &[Assessment],
        serving: usize,
        split: &Split,
    ) -> Option<Self> {
        let passed = &considered[..serving];
        let chosen = &considered[serving];
        let drained = passed
            .iter()
            .find(|one| one.availability == Some(Availability::Drained));
        let is_divided = !split.parts().is_empty();
        let recovered = passed
            .first()
            .filter(|one| one.availability == Some(Availability::Yes));
        let origin = recovered.or(drained).or(is_divided.then_some(chosen));

        let mut ranked = Vec::from_iter(
            considered
                .iter()
                .filter(|one| one.availability > Some(Availability::No)),
        );
        ranked.sort_by_key(|one| Reverse(one.availability));
        let has_alternative = !plan.is_own(&chosen.target.id.datacenter) && ranked.len() > 1;
        if origin.is_none() && !has_alternative {
            return None;
        }

        let mut steering = Self {
            origin: origin.map(|one| one.target.clone()),
            sharing: Vec::new(),
            working: Vec::new(),
            broken: Vec::new(),
            is_voluntary: is_divided || drained.is_some(),
        };
        for one in ranked {
            if one.may_work() {
                steering.working.push(one.target.clone());
            } else {
                steering.broken.push(one.target.clone());
            }
        }
        for one in considered {
            let has_part = split
                .parts()
                .iter()
                .any(|(target, _)| *target == one.target);
            if has_part && one.availability == Some(Availability::Yes) {
                steering.sharing.push(one.target.clone());
            }
        }
        Some(steering)
    }

    /// Whether both offer the same targets. Their order may follow round-trip times.
    pub(crate) fn are_alike(a: Option<&Self>, b: Option<&Self>) -> bool {
        let same = |a: &[Arc<Target>], b: &[Arc<Target>]| {
            a.len() == b.len() && a.iter().all(|target| b.contains(target))
        };
        let (Some(a), Some(b)) = (a, b) else {
            return a.is_some() == b.is_some();
        };
        a.origin == b.origin
            && a.is_voluntary == b.is_voluntary
            && same(&a.sharing, &b.sharing)
            && same(&a.working, &b.working)
            && same(&a.broken, &b.broken)
    }

    /// The target for a caller for which `chosen` was decided or drawn. `way` is asked only about
    /// targets that matter, and its error ends the choice.
    pub fn choose<'a, E>(
        &'a self,
        chosen: &'a Arc<Target>,
        mut way: impl FnMut(&Arc<Target>) -> Result<Way, E>,
    ) -> Result<&'a Arc<Target>, E> {
        let to_chosen = way(chosen)?;
        if to_chosen.is_usable() {
            return Ok(chosen);
        }
        // Without a usable target, the caller keeps what it had. It may have a route that the agent
        // does not know of, so those that have failed over together return together.
        let origin = self.origin.as_ref();
        let last = match origin {
            Some(origin) if self.is_voluntary || to_chosen == Way::Closed => origin,
            _ => chosen,
        };
        let to_last = way(last)?;

        for target in self.sharing.iter().filter(|target| target.id != chosen.id) {
            if way(target)?.is_usable() {
                return Ok(target);
            }
        }

        // A standby must not attract lookups that had no answer before, such as those for AAAA.
        let had_answer = to_last != Way::NoRecord;
        let standbys = self
            .working
            .iter()
            .filter(|target| had_answer && (self.is_voluntary || Some(*target) != origin));
        // A target that does not work is still better than an error.
        let broken: &[Arc<Target>] = if to_last == Way::Closed {
            &self.broken
        } else {
            &[]
        };

        // One guess never outranks an earlier one.
        let mut doubtful = (to_chosen == Way::Doubtful).then_some(chosen);
        let mut has_passed_guess = false;
        for target in standbys
            .chain(broken)
            .filter(|target| target.id != chosen.id)
        {
            match way(target)? {
                Way::Open => return Ok(target),
                Way::Assumed if doubtful.is_none() => return Ok(target),
                Way::Assumed => has_passed_guess = true,
                Way::Doubtful => doubtful = doubtful.or(Some(target)),
                Way::NoRecord | Way::Closed => {}
            }
        }
        if has_passed_guess && !to_last.is_usable() {
            return Ok(doubtful.unwrap_or(last));
        }
        Ok(last)
    }
}
