//! Finds the services that `Listed` keeps in the list of names, with the instances behind them.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use causeway_proto::access::Access;
use causeway_proto::catalog::ServiceHealth;
use futures::future::join_all;

use super::{FIRST_LOOKUP_TIMEOUT, REOPEN_DELAY, Reader, Resolver, Sought};
use crate::resolver::rules::ANY_SERVICE;
use crate::resolver::{Plan, Request, Target};
use crate::views::{Inputs, ViewError};

/// Timeout for the first snapshot of a datacenter that is answering. A load balancer deletes the
/// route of a name that is missing.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(30);

/// The target behind a listed name.
#[derive(Debug)]
pub struct ListedService {
    /// Its datacenter.
    pub datacenter: Arc<str>,
    /// Its instances that the token may read, healthy or not.
    pub instances: Vec<Arc<ServiceHealth>>,
}

impl Resolver {
    /// Whether any entry has `Listed`. Adds the rules to `inputs`.
    pub fn lists_names(&self, inputs: &mut Inputs) -> bool {
        inputs.add(&self.0.rules_version);
        self.rules().listed().next().is_some()
    }

    fn targets_of(&self, plan: &Plan) -> Vec<Arc<Target>> {
        let (fallbacks, _) = plan.fallbacks(&self.0.datacenters.load().list);
        let fallbacks = fallbacks.into_iter().map(|fallback| fallback.target);
        std::iter::once(plan.first.clone())
            .chain(fallbacks)
            .collect()
    }

    fn snapshot_deadline(&self, datacenter: &str) -> std::time::Instant {
        self.deadline(match self.views().hears(datacenter) {
            true => SNAPSHOT_TIMEOUT,
            false => FIRST_LOOKUP_TIMEOUT,
        })
    }
}

impl Reader {
    /// The names to which `Listed` applies, in lower case, and the reason if some are not known.
    pub async fn listed_names(&self, inputs: &mut Inputs) -> (BTreeSet<String>, Option<ViewError>) {
        let shared = &self.shared;
        inputs.add(&shared.0.datacenters_version);
        let rules = shared.rules();
        let mut names: BTreeSet<String> = rules.listed().map(str::to_owned).collect();
        let mut error = None;
        if names.remove(ANY_SERVICE)
            && let Some(views) = self.own_views()
        {
            let deadline = shared.deadline(FIRST_LOOKUP_TIMEOUT);
            // Without the imports, which apply to each name by itself.
            let mut places = BTreeSet::new();
            if let Ok(plan) = rules.without_imports().plan(&Request::plain(ANY_SERVICE)) {
                shared.0.wait_for_datacenters(&plan, deadline).await;
                places.extend(
                    shared
                        .targets_of(&plan)
                        .iter()
                        .map(|to| to.id.datacenter.clone()),
                );
            }
            places.remove(shared.datacenter());
            for place in &places {
                if !views.track_names(place, inputs) {
                    inputs.expire_at(shared.deadline(REOPEN_DELAY));
                }
            }
            let lists = places
                .iter()
                .map(|place| views.service_names(Some(place), shared.snapshot_deadline(place)));
            for list in join_all(lists).await {
                match list {
                    Ok(list) => names.extend(list.value.iter().map(|name| name.to_lowercase())),
                    Err(failure) => error = Some(failure),
                }
            }
        }
        names.retain(|name| rules.is_listed(name));
        (names, error)
    }

    /// The target that answers for a name, or else the first one with instances. `None`: there is
    /// none that the token can see.
    pub async fn listed_service(
        &self,
        name: &str,
        inputs: &mut Inputs,
    ) -> Result<Option<ListedService>, ViewError> {
        inputs.add(&self.shared.0.rules_version);
        let deadline = self.shared.deadline(SNAPSHOT_TIMEOUT);
        // The lookup of a name with a broken rule fails, which would stop a client's whole refresh.
        let Ok((selection, _)) = self.decide(&Request::plain(name), deadline).await else {
            return Ok(None);
        };
        inputs.extend(&selection.inputs);
        let mut targets = self.shared.targets_of(&selection.plan);
        targets.retain(|other| other.id != selection.target.id);
        let mut result = Ok(None);
        for target in std::iter::once(selection.target).chain(targets) {
            let datacenter = &target.id.datacenter;
            let sought = Sought {
                datacenter,
                service: &target.id.service,
                is_chosen: true,
                reports_hidden: false,
            };
            let deadline = self.shared.snapshot_deadline(datacenter);
            match self.instances(sought, deadline, inputs).await {
                Ok(Some(found)) => {
                    let (instances, _) =
                        found.select(|one| target.matcher.check_scope(datacenter, one).is_ok());
                    if !instances.is_empty() {
                        return Ok(Some(ListedService {
                            datacenter: datacenter.clone(),
                            instances,
                        }));
                    }
                }
                Ok(None) => {}
                Err(error) => {
                    inputs.expire_at(self.shared.deadline(REOPEN_DELAY));
                    result = Err(error);
                }
            }
        }
        result
    }

    /// Whether the token may know that this datacenter has a name.
    pub fn may_list(&self, name: &str) -> bool {
        let token = self
            .own_views()
            .and_then(|views| super::reader::permissions(views, &mut Inputs::default()));
        self.shared.views().acls().is_none()
            || token.is_some_and(|token| token.at(None).service(name, Access::Read))
    }
}
