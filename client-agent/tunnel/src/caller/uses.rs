//! Remembers how programs have come to the address of a remote service: by a plain name that has moved
//! there, or by naming its datacenter. Both get the same address, but only the first kind follows
//! deploys, failed connections and dead sites.
#![allow(clippy::disallowed_methods, reason = "reads the clock")]

use std::collections::HashMap;
use std::time::Duration;

use causeway_agent::resolver::{Place, Plan, Request};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::Inner;
use crate::host::Host;

/// The time for which a lookup that names the datacenter is remembered.
const NAMED_TIMEOUT: Duration = Duration::from_secs(3600);

#[derive(Default)]
struct Use {
    /// The last lookup that a rule has led here.
    plain: Option<Request>,
    /// The time of the last lookup that has named the datacenter.
    named_at: Option<Instant>,
}

/// The uses of the names that the agent listens for. A row counts as its selection.
#[derive(Default)]
pub(super) struct Uses(Mutex<HashMap<Host, Use>>);

impl Uses {
    /// Records a lookup that has got the address of a name.
    pub(super) fn record(&self, host: &Host, plan: &Plan) {
        let is_named = matches!(plan.request.place, Place::Datacenter(_));
        if !is_named && !plan.can_fail_over() {
            return;
        }
        let mut all = self.0.lock();
        if !all.contains_key(host) {
            all.insert(host.clone(), Use::default());
        }
        let Some(known) = all.get_mut(host) else {
            return;
        };
        if is_named {
            known.named_at = Some(Instant::now());
        } else if known.plain.as_ref() != Some(&plan.request) {
            known.plain = Some(plan.request.clone());
        }
    }

    /// Whether a plain name has led here.
    pub(super) fn is_fallback(&self, host: &Host) -> bool {
        let all = self.0.lock();
        let known = all.get(&host.with_row(None));
        known.is_some_and(|known| known.plain.is_some())
    }

    /// The plain lookup that has led here, unless a program may have named the datacenter.
    pub(super) fn only_plain(&self, host: &Host) -> Option<Request> {
        let all = self.0.lock();
        let known = all.get(&host.with_row(None))?;
        let is_named = known.named_at.is_some() || host.row().is_some_and(|row| row.is_exact);
        if is_named {
            return None;
        }
        known.plain.clone()
    }
}

impl Inner {
    /// Forgets the uses of names that are gone, plain names that have returned, and old lookups that
    /// have named a datacenter.
    pub(super) fn expire_uses(&self, now: Instant) {
        let mut returned = Vec::new();
        for (host, known) in self.uses.0.lock().iter() {
            if let Some(request) = &known.plain {
                returned.push((host.clone(), request.clone()));
            }
        }
        returned.retain(|(_, request)| !self.is_diverted(request));

        let state = self.state.lock();
        let mut all = self.uses.0.lock();
        all.retain(|host, _| state.hosts.contains_key(host));
        for (host, _) in returned {
            all.entry(host).and_modify(|known| known.plain = None);
        }
        let mut has_expired = false;
        for known in all.values_mut() {
            if known.named_at.is_some_and(|at| now >= at + NAMED_TIMEOUT) {
                known.named_at = None;
                has_expired = true;
            }
        }
        // Cached DNS answers leave no trace, so the next lookup must not find one.
        if has_expired {
            self.view_version.invalidate();
        }
    }

    /// The lookup by which a new connection has come to this address, if that was a plain name.
    pub(super) fn plain_name_of(&self, host: &Host) -> Option<Request> {
        self.uses
            .only_plain(host)
            .filter(|request| self.is_diverted(request))
    }

    /// Whether a plain name may lead to another datacenter now.
    fn is_diverted(&self, request: &Request) -> bool {
        let now = std::time::Instant::now();
        let selection = self.parts.resolver.cached_selection(request, now);
        matches!(selection, Ok(Some(selection)) if selection.is_diverted() || selection.split.is_some())
    }

    /// Whether a plain name now leads to another datacenter than this one.
    pub(super) fn has_left(&self, request: &Request, datacenter: &str) -> bool {
        let now = std::time::Instant::now();
        let selection = self.parts.resolver.cached_selection(request, now);
        matches!(selection, Ok(Some(selection)) if *selection.target.id.datacenter != *datacenter)
    }
}
