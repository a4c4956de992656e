//! Answers for the services that a datacenter's list of names lacks. They have no view.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::time::sleep;

use super::{Lookup, Views, key};
use crate::views::view::{Content, NamesContent, NamesView, ServiceContent};
use crate::views::{Inputs, LiveValue, ServiceView, ViewError, ViewVersion};

/// The pause before a list of names that has failed is opened again for an empty view.
const LIST_RETRY_DELAY: Duration = Duration::from_secs(5);

/// The versions on which it depends whether a name is listed. Names are hashed to 256 of them, so a new
/// service wakes few of those that wait for other names, and no name has an entry of its own.
#[derive(Default)]
pub(super) struct Listings {
    hasher: RandomState,
    versions: Mutex<BTreeMap<u8, Arc<ViewVersion>>>,
}

impl Listings {
    fn bucket(&self, key: &str) -> u8 {
        self.hasher.hash_one(key).to_le_bytes()[0]
    }

    /// Call this after a list has gained or lost the name with this key.
    pub(super) fn invalidate(&self, key: &str) {
        if let Some(version) = self.versions.lock().get(&self.bucket(key)) {
            version.invalidate();
        }
    }

    /// Call this after any other change of a list.
    pub(super) fn invalidate_all(&self) {
        (self.versions.lock().values()).for_each(|version| version.invalidate());
    }
}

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
    pub(super) fn listing(&self, dc: &str, name: &str) -> Inputs {
        let (listings, mut inputs) = (&self.0.listings, Inputs::default());
        let new = || Arc::new(ViewVersion::new(self.0.started));
        let bucket = listings.bucket(&key(dc, name));
        inputs.add(listings.versions.lock().entry(bucket).or_insert_with(new));
        if let Some(names) = self.0.names.get(&key(dc, "")) {
            inputs.hold(&names.view_version);
        }
        inputs
    }

    /// Completes when a current list of a datacenter's names lacks a service in this spelling.
    pub(super) async fn until_unlisted(&self, dc: &str, spelled: &str) {
        loop {
            let names = self.open::<NamesContent>(dc, "", "");
            let listing = self.listing(dc, &spelled.to_lowercase());
            match async { names?.ready().await }.await {
                Ok(list) if list.up && !list.behind && !list.value.has(spelled) => return,
                Ok(_) => listing.changed().await,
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
        inputs.extend(&self.listing(dc, name));
        // A saved copy may be newer than the list.
        if self.0.saved.has(ServiceContent::KIND, &key(dc, name)) {
            return None;
        }
        self.last_known_absence(dc, name, ViewError::Deadline).ok()
    }
}
