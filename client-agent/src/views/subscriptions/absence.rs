//! Answers for the services that a datacenter's list of names lacks. They have no view.

use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::time::sleep;

use super::{Lookup, Views, key};
use crate::views::table::Slot;
use crate::views::view::{Content, NamesContent, NamesView, ServiceContent};
use crate::views::{Inputs, LiveValue, ServiceView, ViewError};

/// How long the view of a service stays after its last instance, so that a restart needs no new stream.
const EMPTY_LINGER_TIME: Duration = Duration::from_secs(10);
/// The pause before a list of names that has failed is opened again for an empty view.
const LIST_RETRY_DELAY: Duration = Duration::from_secs(5);

/// The view of a service that a list lacks.
pub(super) fn absent_service(names: &LiveValue<NamesView>) -> LiveValue<ServiceView> {
    LiveValue {
        value: Arc::new(ServiceView::default()),
        index: names.index,
        filtered: false,
        up: names.up,
        behind: names.behind,
        confirmed_at: names.confirmed_at,
        down: names.down,
        view_version: names.view_version.clone(),
        version: names.version,
        corrections: 0,
    }
}

impl Views {
    /// What decides whether a name is listed. It keeps the list open, and the list is read afterwards.
    pub(super) fn listing(&self, dc: &str, name: &str) -> Option<Inputs> {
        let names = self.0.names.get(&key(dc, ""))?;
        Some(self.listing_in(&names, name))
    }

    fn listing_in(&self, names: &Slot<NamesView>, name: &str) -> Inputs {
        let mut inputs = Inputs::default();
        inputs.add(&names.part(name, self.0.started));
        inputs.hold(&names.view_version);
        inputs
    }

    /// Completes when the view of a service that has just become empty can end, because a current list of
    /// its datacenter's names lacks it in this spelling.
    pub(super) async fn until_unlisted(&self, dc: &str, spelled: &str) {
        sleep(EMPTY_LINGER_TIME).await;
        loop {
            let wait = async {
                let names = self.open::<NamesContent>(dc, "", "")?;
                let listing = self.listing_in(&names, &spelled.to_lowercase());
                Ok::<_, ViewError>((names.ready().await?, listing))
            };
            match wait.await {
                Ok((list, _)) if list.up && !list.behind && !list.value.has(spelled) => return,
                Ok((_, listing)) => listing.changed().await,
                Err(_) => sleep(LIST_RETRY_DELAY).await,
            }
        }
    }

    /// A service without instances in place of the failure of its view, if the last known list of
    /// names lacks it. No view is kept of such a service, so an outage has only that list.
    pub(crate) fn last_known_absence(
        &self,
        dc: &str,
        name: &str,
        failure: ViewError,
    ) -> Result<LiveValue<ServiceView>, ViewError> {
        let (inner, now) = (&*self.0, Instant::now());
        let names = inner.names.get(&key(dc, "")).and_then(|slot| slot.live());
        let Some(names) = names.filter(|names| {
            !matches!(failure, ViewError::Denied | ViewError::NoPath(_))
                && names.value.find(name).is_none()
                && names.index >= inner.written(&key(dc, name))
        }) else {
            return Err(failure);
        };
        names.view_version.touch(now);
        match inner.check_age(now, dc, absent_service(&names)) {
            Lookup::Warm(live) => Ok(live),
            Lookup::Failed(error) => Err(error),
            Lookup::Cold => Err(failure),
        }
    }

    /// As [`Views::tracked_service`], for a holder that no lookup waits for. During an outage, a service
    /// that was last known to be gone stays gone, so that it costs no attempts.
    pub fn last_known_service(
        &self,
        dc: &str,
        name: &str,
        inputs: &mut Inputs,
    ) -> Option<LiveValue<ServiceView>> {
        if let Lookup::Warm(live) = self.tracked_service(dc, name, inputs) {
            return Some(live);
        }
        inputs.extend(&self.listing(dc, name)?);
        // A saved copy may be newer than the list.
        if self.0.saved.has(ServiceContent::KIND, &key(dc, name)) {
            return None;
        }
        self.last_known_absence(dc, name, ViewError::Deadline).ok()
    }
}
