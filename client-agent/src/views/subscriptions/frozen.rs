//! Applies the agent's [`observations`] while its datacenter has no leader.

use std::sync::Arc;

use causeway_proto::catalog::ServiceHealth;
use futures::StreamExt as _;

use super::Views;
use crate::views::observations::{self, Observer};
use crate::views::view::NamesContent;
use crate::views::{Inputs, LiveValue, ServiceView};

impl Views {
    /// Corrects stale views of this datacenter from now on. Only the first call has an effect.
    pub fn observe_with(&self, observer: Arc<dyn Observer>) {
        let changes = observer
            .changes()
            .take_until(self.0.stop.clone().cancelled_owned());
        if self.0.observer.set(observer).is_ok() {
            let version = self.0.observations_version.clone();
            self.0.tasks.spawn(changes.for_each(move |()| {
                version.invalidate();
                std::future::ready(())
            }));
        }
    }

    /// Corrects the instances that a server of this datacenter has returned without a leader.
    /// Returns a fingerprint of the changes, which is 0 if there are none.
    pub fn correct(&self, instances: &mut [ServiceHealth]) -> u64 {
        let observer = self.0.observer.get();
        observer.map_or(0, |observer| {
            observations::correct(&**observer, instances, true)
        })
    }

    /// Whether the agent's server lags behind its leader or cannot be asked, so that the agent's
    /// observations apply. Adds what would change that, or those observations, to `inputs`.
    pub fn is_catalog_frozen(&self, inputs: &mut Inputs) -> bool {
        let open = |_| self.open::<NamesContent>(self.datacenter(), "", "").ok();
        let Some(names) = self.0.observer.get().and_then(open) else {
            return false;
        };
        inputs.add(&names.view_version);
        let is_frozen = names.live().is_some_and(|live| !live.up || live.behind);
        if is_frozen {
            inputs.add(&self.0.observations_version);
        }
        is_frozen
    }

    /// Whether the agent's observations apply to a view.
    pub(super) fn is_frozen(&self, dc: &str, live: &LiveValue<ServiceView>) -> bool {
        (!live.up || live.behind) && dc == self.0.datacenter
    }

    pub(super) fn observed(
        &self,
        dc: &str,
        mut live: LiveValue<ServiceView>,
    ) -> LiveValue<ServiceView> {
        if let Some(observer) = self.0.observer.get().filter(|_| self.is_frozen(dc, &live)) {
            let instances = &mut Arc::make_mut(&mut live.value).instances;
            live.corrections = observations::correct(&**observer, instances, live.up);
        }
        live
    }
}
