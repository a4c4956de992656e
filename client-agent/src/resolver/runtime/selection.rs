//! The result of a lookup: the target that answers, and the means to notice when another one does.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use crate::resolver::{Plan, Request, RuleError, Rules, Split, Steering, Target, TargetId, Way};
use crate::views::{Inputs, ViewVersion};

/// Invalidated when the target of an answer may have changed.
#[derive(Debug, Clone)]
pub struct Guard {
    view_version: Arc<ViewVersion>,
    version: u64,
}

impl Guard {
    pub(super) fn of(view_version: &Arc<ViewVersion>) -> Self {
        Self {
            version: view_version.version(),
            view_version: view_version.clone(),
        }
    }

    /// Whether the selected target is still valid.
    pub fn is_valid(&self) -> bool {
        self.view_version.version() == self.version
    }

    /// Marks the choice as used.
    pub fn touch(&self, now: Instant) {
        self.view_version.touch(now);
    }
}

/// The target that was selected for a request.
#[derive(Debug, Clone)]
pub struct Selection {
    pub target: Arc<Target>,
    /// Whether that is not the plan's first target.
    pub is_fallback: bool,
    /// The request, with the meaning that the rules give it.
    pub plan: Arc<Plan>,
    /// `None`: the answer must not be cached.
    pub guard: Option<Guard>,
    /// A number that changes with the target. It is set if a failover, a redirect or a subset
    /// applies.
    pub change_count: Option<u64>,
    /// Set if the lookups are divided. `target` is then the one at this agent's point.
    pub split: Option<Arc<Split>>,
    /// Set if the target depends on the caller; see [`Selection::for_caller`].
    pub steering: Option<Arc<Steering>>,
    pub(super) has_local_caller: Option<Arc<AtomicBool>>,
    /// What must change before another target can answer. While it is held, the choice is kept.
    pub(super) inputs: Inputs,
}

impl Selection {
    /// The first target of a plan, without a choice.
    pub(super) fn first(plan: Arc<Plan>, guard: Option<Guard>) -> Self {
        Self {
            target: plan.first.clone(),
            is_fallback: false,
            change_count: (plan.is_routed && !plan.can_fail_over()).then(|| plan.first_epoch()),
            plan,
            guard,
            split: None,
            steering: None,
            has_local_caller: None,
            inputs: Inputs::default(),
        }
    }

    /// The answer of an agent that follows no rules. `own` is its datacenter.
    pub fn without_rules(own: &str, request: &Request) -> Result<Self, RuleError> {
        let plan = Arc::new(Rules::unknown(own)).plan(request)?;
        let guard = Guard::of(&Arc::new(ViewVersion::new(Instant::now())));
        Ok(Self::first(Arc::new(plan), Some(guard)))
    }

    /// Records that a program of this machine has made the lookup, which will therefore need a virtual
    /// address in a failover.
    pub fn note_local_caller(&self) {
        if let Some(flag) = &self.has_local_caller {
            flag.store(true, Ordering::Relaxed);
        }
    }

    /// The same selection with this target. If that is another one, the answer is not cached.
    #[must_use]
    pub fn with_target(&self, target: &Arc<Target>) -> Self {
        Self {
            target: target.clone(),
            is_fallback: target.id != self.plan.first.id,
            guard: if target.id == self.target.id {
                self.guard.clone()
            } else {
                None
            },
            ..self.clone()
        }
    }

    /// Applies the [`Steering`] for a caller whose ways are in memory; `None`: one of them is not.
    pub fn for_known_caller(self, mut way: impl FnMut(&Self) -> Option<Way>) -> Option<Self> {
        let Some(steering) = &self.steering else {
            return Some(self);
        };
        let chosen = steering.choose(&self.target, |target| {
            way(&self.with_target(target)).ok_or(())
        });
        Some(self.with_target(chosen.ok()?))
    }

    /// Applies the [`Steering`] for a caller, and waits for the ways that matter.
    pub async fn for_caller<F: Future<Output = Way>>(self, way: impl Fn(Self) -> F) -> Self {
        let Some(steering) = &self.steering else {
            return self;
        };
        let mut known = BTreeMap::<TargetId, Way>::new();
        loop {
            let chosen = steering.choose(&self.target, |target| {
                known.get(&target.id).copied().ok_or_else(|| target.clone())
            });
            match chosen {
                Ok(target) => return self.with_target(target),
                Err(target) => {
                    // Boxed to keep the future small: few lookups are steered.
                    let found = Box::pin(way(self.with_target(&target))).await;
                    known.insert(target.id.clone(), found);
                }
            }
        }
    }

    /// Draws the target of one DNS answer, if the lookups are divided. Such an answer is not
    /// cached.
    #[must_use]
    pub fn drawn(mut self) -> Self {
        if let Some(target) = self
            .split
            .as_ref()
            .and_then(|split| split.at(rand::random()))
        {
            self.is_fallback = target.id != self.plan.first.id;
            self.target = target.clone();
            self.guard = None;
        }
        self
    }

    /// Whether the rules, and not the client, have chosen another datacenter.
    pub fn is_chosen(&self) -> bool {
        self.plan.chooses(&self.target)
    }

    /// Whether the target is another one than the request names by itself.
    pub fn is_diverted(&self) -> bool {
        self.is_fallback || self.plan.is_routed
    }

    /// The number of the period in which this target answers. It rises when the target or the rules
    /// change.
    pub fn epoch(&self) -> u64 {
        self.change_count.unwrap_or(self.plan.first_epoch())
    }
}
