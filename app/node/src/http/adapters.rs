//! Adapters from the agent's components to its HTTP API.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use causeway_agent::registry::{ChangeError, Local, RegisterError, Registry};
use causeway_agent::sync::{AntiEntropy, Writer};
use causeway_api::definition::{CheckDefinition, Secret, ServiceDefinition, Source, Status};
use causeway_gossip::Gossip;
use causeway_http::call::backend::{BackendError, LocalMembers, LocalRegistry};
use causeway_proto::coordinate::Coordinate;
use causeway_proto::member::Members;
use futures::future::BoxFuture;

/// Adapter for the registry. Changes return when the catalog has them, as in Consul.
pub struct RegistryAdapter {
    /// This agent's services and checks.
    pub registry: Registry,
    /// Synchronises them with the catalog.
    pub sync: Arc<AntiEntropy>,
}

impl RegistryAdapter {
    /// Applies a change and waits until the catalog has it.
    async fn write<T, E>(&self, change: impl Future<Output = Result<T, E>>) -> Result<(), E> {
        self.write_by(self.sync.writer(&self.registry), change)
            .await
    }

    async fn write_by<T, E>(
        &self,
        writer: Writer,
        change: impl Future<Output = Result<T, E>>,
    ) -> Result<(), E> {
        change.await?;
        writer.synced().await;
        Ok(())
    }
}

fn register_error(e: RegisterError) -> BackendError {
    match e {
        RegisterError::Invalid(_) => BackendError::Invalid(e.to_string()),
        RegisterError::Refused(_) | RegisterError::Disk(_) => BackendError::Failed(e.to_string()),
    }
}

fn change_error(e: ChangeError) -> BackendError {
    match e {
        ChangeError::NoService(_) | ChangeError::NoCheck(_) => {
            BackendError::NotFound(e.to_string())
        }
        ChangeError::NotRun(_) => BackendError::Invalid(e.to_string()),
        ChangeError::NoTtl(_) | ChangeError::Running(_) | ChangeError::Disk(_) => {
            BackendError::Failed(e.to_string())
        }
    }
}

impl LocalRegistry for RegistryAdapter {
    fn snapshot(&self) -> Arc<Local> {
        self.registry.snapshot()
    }

    fn changed(&self) -> BoxFuture<'static, ()> {
        let mut changed = self.registry.changed();
        changed.mark_unchanged();
        Box::pin(async move {
            let _ = changed.changed().await;
        })
    }

    fn add_service(
        &self,
        definition: ServiceDefinition,
        replace: bool,
    ) -> BoxFuture<'_, Result<(), BackendError>> {
        Box::pin(async move {
            let id = if definition.id.is_empty() {
                &definition.name
            } else {
                &definition.id
            };
            let writer = self
                .sync
                .writer(&self.registry)
                .registers_service(id.clone());
            self.write_by(
                writer,
                self.registry.add_service(definition, Source::Api, replace),
            )
            .await
            .map_err(register_error)
        })
    }

    fn remove_service(&self, id: String) -> BoxFuture<'_, Result<(), BackendError>> {
        Box::pin(async move {
            self.write(self.registry.remove_service(&id))
                .await
                .map_err(change_error)
        })
    }

    fn add_check(&self, definition: CheckDefinition) -> BoxFuture<'_, Result<(), BackendError>> {
        Box::pin(async move {
            let id = if definition.id.is_empty() {
                &definition.name
            } else {
                &definition.id
            };
            let writer = self.sync.writer(&self.registry).registers_check(id.clone());
            self.write_by(writer, self.registry.add_check(definition, Source::Api))
                .await
                .map_err(register_error)
        })
    }

    fn remove_check(&self, id: String) -> BoxFuture<'_, Result<(), BackendError>> {
        Box::pin(async move {
            self.write(self.registry.remove_check(&id))
                .await
                .map_err(change_error)
        })
    }

    fn update_ttl(
        &self,
        id: String,
        status: Status,
        output: String,
    ) -> BoxFuture<'_, Result<(), BackendError>> {
        Box::pin(async move {
            self.write(async { self.registry.update_ttl(&id, status, &output) })
                .await
                .map_err(change_error)
        })
    }

    fn run_check(&self, id: String) -> BoxFuture<'_, Result<(Status, String), BackendError>> {
        Box::pin(async move { self.registry.run_check(&id).await.map_err(change_error) })
    }

    fn node_maintenance(
        &self,
        reason: Option<String>,
        token: Secret,
    ) -> BoxFuture<'_, Result<(), BackendError>> {
        Box::pin(async move {
            let text = reason.as_deref().unwrap_or_default();
            self.write(
                self.registry
                    .set_node_maintenance(reason.is_some(), text, token),
            )
            .await
            .map_err(change_error)
        })
    }

    fn service_maintenance(
        &self,
        id: String,
        reason: Option<String>,
        token: Secret,
    ) -> BoxFuture<'_, Result<(), BackendError>> {
        Box::pin(async move {
            let text = reason.as_deref().unwrap_or_default();
            let change = self
                .registry
                .set_service_maintenance(&id, reason.is_some(), text, token);
            self.write(change).await.map_err(change_error)
        })
    }
}

/// Adapter for LAN gossip.
pub struct MembersAdapter(pub Gossip);

impl LocalMembers for MembersAdapter {
    fn members(&self) -> Members {
        self.0.members().borrow().clone()
    }

    fn changed<'a>(&'a self, since: &'a Members) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            if self
                .0
                .members()
                .wait_for(|now| !Arc::ptr_eq(now, since))
                .await
                .is_err()
            {
                // Gossip has stopped, so there are no more changes.
                std::future::pending().await
            }
        })
    }

    fn join(
        &self,
        addresses: Vec<String>,
        deadline: Duration,
    ) -> BoxFuture<'_, Result<usize, BackendError>> {
        Box::pin(async move {
            self.0
                .join(&addresses, deadline)
                .await
                .map_err(|e| BackendError::Failed(e.to_string()))
        })
    }

    fn force_leave(&self, node: String, prune: bool) -> BoxFuture<'_, Result<(), BackendError>> {
        Box::pin(async move {
            self.0
                .force_leave(&node, prune)
                .await
                .map_err(|e| BackendError::Failed(e.to_string()))
        })
    }

    fn coordinate(&self) -> Option<Coordinate> {
        self.0.coordinate()
    }

    fn stats(&self) -> BTreeMap<String, String> {
        self.0.stats()
    }
}
