//! The list of a health query: the instances of the selected target, and in a list without `passing`
//! the local ones that it replaces.

use std::time::Instant;

use causeway_agent::resolver::runtime::{Reader, Selection};
use causeway_agent::resolver::{Place, Plan, Target};
use causeway_proto::health::ServiceHealthRequest;
use causeway_proto::meta::Consistency;

use crate::call::Call;
use crate::call::epochs::{Watcher, index_of_parts};
use crate::call::view::{Found, Read, now};
use crate::message::failure::Failure;
use crate::message::params::Options;

/// One request, whichever target answers it.
pub(super) struct Query<'a> {
    pub(super) call: &'a Call<'a>,
    reader: Option<&'a Reader>,
    pub(super) options: Options,
    pub(super) end: Instant,
}

/// The instances of a response.
pub(super) struct Listing {
    pub(super) serving: Found,
    /// The local instances while another target answers.
    pub(super) bypassed: Option<Found>,
    /// Whether the response has the headers of a cached one.
    pub(super) is_cached: bool,
}

impl Listing {
    /// The catalog's index.
    pub(super) fn index(&self) -> u64 {
        // Without instances, views and servers have different indexes.
        let local = self
            .bypassed
            .as_ref()
            .filter(|local| !local.instances.is_empty());
        index_of_parts(
            self.serving.answer.index,
            local.map(|local| local.answer.index),
        )
    }

    /// The fingerprint of the agent's corrections, or 0.
    pub(super) fn corrections(&self) -> u64 {
        self.bypassed.as_ref().unwrap_or(&self.serving).corrections
    }
}

/// Whether the list needs the local instances in addition to the target's.
fn has_two_parts(selection: &Selection) -> bool {
    let plan = &selection.plan;
    selection.is_fallback
        && plan.request.place == Place::Default
        && !plan.request.matcher.selector().only_passing
        && plan.is_own(&plan.first.id.datacenter)
}

impl<'a> Query<'a> {
    pub(super) fn new(call: &'a Call<'a>, reader: Option<&'a Reader>, options: Options) -> Self {
        let mut end = now();
        if options.meta.min_index > 0 {
            end += options.meta.wait_time(0.0);
        }
        Self {
            call,
            reader,
            options,
            end,
        }
    }

    pub(super) fn watcher(&self) -> Watcher<'_> {
        Watcher {
            call: self.call,
            meta: &self.options.meta,
        }
    }

    pub(super) fn is_watch(&self) -> bool {
        self.options.meta.min_index > 0
    }

    /// The read of a target. `known`: the index to wait on, or 0.
    fn read_of(&self, plan: &Plan, target: &Target, known: u64, corrections: u64) -> Read<'a> {
        let call = self.call;
        let is_chosen = plan.chooses(target);
        let mut options = self.options.clone();
        options.meta.min_index = known;
        if !matches!(plan.request.place, Place::Datacenter(_)) {
            options.meta.datacenter = is_chosen.then(|| target.id.datacenter.to_string());
        }
        let request = ServiceHealthRequest {
            // Consul, behind a gateway, may need the spelling of the request.
            service: match target.id.service == plan.request.service {
                true => call.rest.clone(),
                false => target.id.service.to_string(),
            },
            tags: call.params.all("tag").map(str::to_owned).collect(),
            node_meta: target.matcher.selector().node_meta.clone(),
            near: call.near(),
        };
        Read {
            call,
            reader: self.reader,
            request,
            options,
            is_watch: self.is_watch(),
            is_chosen,
            corrections: if is_chosen { 0 } else { corrections },
        }
    }

    /// The read of the first target while another one should answer.
    fn local_read(&self, plan: &Plan, known: u64, corrections: u64) -> Read<'a> {
        let mut read = self.read_of(plan, &plan.first, known, corrections);
        read.is_chosen = true;
        // A failover must work while this datacenter has no leader.
        if read.options.meta.consistency == Consistency::Default {
            read.options.meta.consistency = Consistency::Stale;
        }
        read
    }

    /// Reads the list of a selection. If the client has it, with the index `known` and with these
    /// corrections, this waits for a change.
    pub(super) async fn read(
        &self,
        selection: &Selection,
        known: u64,
        corrections: u64,
    ) -> Result<Listing, Failure> {
        let is_consistent = self.options.meta.consistency == Consistency::Consistent;
        let is_cached =
            self.options.cached || selection.is_fallback && known == 0 && !is_consistent;
        let Selection { plan, target, .. } = selection;
        if has_two_parts(selection) {
            // Boxed to keep the future of other requests small.
            return Box::pin(self.read_both(selection, (known, corrections), is_cached)).await;
        }
        let mut read = self.read_of(plan, target, known, corrections);
        // A failover keeps a view of its target, also of one in this datacenter.
        read.is_chosen |= selection.is_fallback;
        Ok(Listing {
            serving: read.instances(self.end).await?,
            bypassed: None,
            is_cached,
        })
    }

    async fn read_both(
        &self,
        selection: &Selection,
        (known, corrections): (u64, u64),
        is_cached: bool,
    ) -> Result<Listing, Failure> {
        let Selection { plan, target, .. } = selection;
        let serving = |index, corrections| {
            let mut read = self.read_of(plan, target, index, corrections);
            read.is_chosen = true;
            Box::pin(read.instances(self.end))
        };
        let local = |index| {
            Box::pin(
                self.local_read(plan, index, corrections)
                    .instances(self.end),
            )
        };
        let (found, bypassed) = tokio::try_join!(serving(0, 0), local(0))?;
        let mut local_index = bypassed.answer.index;
        let mut both = Listing {
            serving: found,
            bypassed: Some(bypassed),
            is_cached,
        };
        while both.index() == known && both.corrections() == corrections {
            let changed = serving(both.serving.answer.index.max(1), both.serving.corrections);
            tokio::select! {
                changed = changed => return Ok(Listing { serving: changed?, ..both }),
                changed = local(local_index.max(1)) => {
                    // Without local instances, any change of the catalog may have ended that wait.
                    let index = both.bypassed.insert(changed?).answer.index;
                    if std::mem::replace(&mut local_index, index) == index || now() >= self.end {
                        break;
                    }
                }
            }
        }
        Ok(both)
    }

    /// The local instances, in place of the failure of a datacenter that the client has not named.
    /// Many programs abandon their whole refresh after one error.
    pub(super) async fn instead_of(
        &self,
        selection: &Selection,
        failure: Failure,
    ) -> Result<Listing, Failure> {
        let Selection { plan, target, .. } = selection;
        // A redirect has no local list, and an empty one would say that the service is gone.
        let is_excused = plan.chooses(target)
            && plan.is_own(&plan.first.id.datacenter)
            && self.options.meta.consistency != Consistency::Consistent
            && failure.reason.is_some();
        if !is_excused {
            return Err(failure);
        }
        // The local servers check the token again.
        let local = self.local_read(plan, 0, 0).instances(self.end).await?;
        Ok(Listing {
            serving: Found {
                reason: failure.reason,
                ..local
            },
            bypassed: None,
            is_cached: self.options.cached,
        })
    }
}
