//! Decides how much of the agent's view of a target a caller may see.
//!
//! Reports on lookups rest on the views of the DNS token, which may read more than the caller.

use std::collections::BTreeSet;
use std::time::Duration;

use causeway_agent::resolver::TargetId;
use causeway_agent::resolver::runtime::Resolver;
use causeway_agent::views::{LiveValue, ServiceView};
use causeway_proto::access::Access;
use causeway_proto::catalog::ServiceHealth;

use crate::call::Call;
use crate::message::failure::Failure;

/// Timeout for the target's datacenter to say what the token may read.
const ASK_TIMEOUT: Duration = Duration::from_secs(3);

/// The caller's rights on one target.
pub(super) enum Sight {
    /// The service, and its instances on these nodes.
    Nodes(BTreeSet<String>),
    /// Not even whether the service exists there.
    Nothing,
}

impl Sight {
    /// The caller must be allowed to read the service in the agent's own datacenter.
    pub(super) async fn of(
        call: &Call<'_>,
        resolver: &Resolver,
        id: &TargetId,
        view: &LiveValue<ServiceView>,
    ) -> Result<Self, Failure> {
        if call.identity.is_none() || *id.datacenter == *resolver.datacenter() {
            let nodes = view.value.instances.iter().flat_map(|one| &one.node);
            let readable =
                nodes.filter(|node| call.may(|token| token.node(&node.name, Access::Read)));
            return Ok(Self::Nodes(
                readable.map(|node| node.name.clone()).collect(),
            ));
        }
        let reader = resolver.reader(call.meta()?.token.as_deref()).await;
        let nodes = Box::pin(reader.readable_nodes(id, view, resolver.deadline(ASK_TIMEOUT))).await;
        Ok(nodes.map_or(Self::Nothing, Self::Nodes))
    }

    pub(super) fn shows(&self, instance: &ServiceHealth) -> bool {
        match self {
            Self::Nodes(nodes) => instance.node.iter().all(|node| nodes.contains(&node.name)),
            Self::Nothing => false,
        }
    }

    /// Whether the caller may see the service and all its instances.
    pub(super) fn is_whole(&self, view: &ServiceView) -> bool {
        matches!(self, Self::Nodes(_)) && view.instances.iter().all(|instance| self.shows(instance))
    }
}
