//! Applies the agent's [`observations`] while its datacenter has no leader.

use std::sync::Arc;

use causeway_proto::catalog::ServiceHealth;

use super::{Views, key};
use crate::views::observations::{self, Observer};
use crate::views::view::NamesContent;
use crate::views::{LiveValue, ServiceView, ViewPin};

impl Views {
    /// Corrects stale views of this datacenter from now on. Only the first call has an effect.
    pub fn observe_with(&self, observer: Arc<dyn Observer>) {
        self.0.observer.get_or_init(|| observer);
    }

    /// Corrects the instances that a server of this datacenter has returned without a leader.
    /// Returns a fingerprint of the changes, which is 0 if there are none.
    pub fn correct(&self, instances: &mut [ServiceHealth]) -> u64 {
        let observer = self.0.observer.get();
        observer.map_or(0, |observer| {
            observations::correct(&**observer, instances, true)
        })
    }

    /// The fingerprint of the corrections that readers get with the view of a local service.
    pub fn corrections_of(&self, service: &str, is_wanted: impl Fn(&ServiceHealth) -> bool) -> u64 {
        let dc = self.datacenter();
        let live = self
            .0
            .services
            .get(&key(dc, service))
            .and_then(|slot| slot.live());
        live.map_or(0, |mut live| {
            Arc::make_mut(&mut live.value)
                .instances
                .retain(|entry| is_wanted(entry));
            self.correct_view(dc, &mut live)
        })
    }

    /// Completes when the agent's server lags behind its leader, or cannot be asked. That may be
    /// the case already. Returns whether it is certain.
    pub async fn until_frozen(&self) -> bool {
        if self.0.observer.get().is_none() {
            return std::future::pending().await;
        }
        let Ok(names) = self.open::<NamesContent>(self.datacenter(), "", "") else {
            return false;
        };
        let _pin = ViewPin::new(Arc::clone(&names.view_version));
        names.wait_until(|_| false).await;
        names.live().is_some_and(|live| !live.up || live.behind)
    }

    /// Whether the agent's observations apply to a view. It can then change without a new version.
    pub(crate) fn is_frozen(&self, dc: &str, live: &LiveValue<ServiceView>) -> bool {
        (!live.up || live.behind) && dc == self.0.datacenter
    }

    pub(super) fn observed(
        &self,
        dc: &str,
        mut live: LiveValue<ServiceView>,
    ) -> LiveValue<ServiceView> {
        self.correct_view(dc, &mut live);
        live
    }

    fn correct_view(&self, dc: &str, live: &mut LiveValue<ServiceView>) -> u64 {
        match self.0.observer.get().filter(|_| self.is_frozen(dc, live)) {
            Some(observer) => {
                let instances = &mut Arc::make_mut(&mut live.value).instances;
                observations::correct(&**observer, instances, live.up)
            }
            None => 0,
        }
    }
}
