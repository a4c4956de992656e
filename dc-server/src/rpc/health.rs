//! Service `Health`.

use std::sync::Arc;

use causeway_proto::catalog::Check;
use causeway_proto::health::health_server::Health;
use causeway_proto::health::{
    ChecksInStateRequest, ChecksReply, NodeChecksRequest, ServiceChecksRequest, ServiceHealthReply,
    ServiceHealthRequest,
};
use causeway_proto::rejection::Reason;
use tonic::{Request, Response, Status};

use super::selection::selected;
use super::{Log, Service};
use crate::store::{CheckStatus, State, Topic};

fn reply<Q>(request: &Request<Q>, checks: &[Arc<Check>]) -> ChecksReply {
    ChecksReply {
        checks: selected(request, checks),
    }
}

/// Sorts checks by the distance of their nodes.
fn sorted(
    state: &State,
    near: &str,
    (mut checks, index): (Vec<Arc<Check>>, u64),
) -> (Vec<Arc<Check>>, u64) {
    state.sort_by_distance(near, &mut checks, |check| &check.node);
    (checks, index)
}

/// The requested instances by distance, and the index of the service.
pub(crate) fn instances(
    state: &State,
    request: &ServiceHealthRequest,
) -> (ServiceHealthReply, u64) {
    let ServiceHealthRequest {
        service,
        tags,
        node_meta,
        near,
    } = request;
    let (mut instances, index) = state.service_health(service, tags, node_meta);
    state.sort_by_distance(near, &mut instances, |i| &i.node.name);
    (
        ServiceHealthReply {
            instances: instances.iter().map(|i| i.to_message()).collect(),
        },
        index,
    )
}

#[tonic::async_trait]
impl<L: Log> Health for Service<L> {
    async fn service_health(
        &self,
        request: Request<ServiceHealthRequest>,
    ) -> Result<Response<ServiceHealthReply>, Status> {
        let query = request.get_ref();
        if query.service.is_empty() {
            return Err(Reason::Invalid.status("Missing service name"));
        }
        self.read(&request, &[Topic::service(&query.service)], |state| {
            instances(state, query)
        })
        .await
    }

    async fn node_checks(
        &self,
        request: Request<NodeChecksRequest>,
    ) -> Result<Response<ChecksReply>, Status> {
        let node = &request.get_ref().node;
        if node.is_empty() {
            return Err(Reason::Invalid.status("Missing node name"));
        }
        // The index is that of the table, as in Consul.
        let topics = self.store.state().node_topics(node, &[Topic::Checks]);
        let read = |state: &State| {
            let (checks, index) = state.node_checks(node);
            (reply(&request, &checks), index)
        };
        self.read_part(&request, &topics, read).await
    }

    async fn service_checks(
        &self,
        request: Request<ServiceChecksRequest>,
    ) -> Result<Response<ChecksReply>, Status> {
        let ServiceChecksRequest {
            service,
            node_meta,
            near,
        } = request.get_ref();
        if service.is_empty() {
            return Err(Reason::Invalid.status("Missing service name"));
        }
        let read = |state: &State| {
            let (checks, index) = sorted(state, near, state.service_checks(service, node_meta));
            (reply(&request, &checks), index)
        };
        self.read_part(&request, &[Topic::service(service)], read)
            .await
    }

    async fn checks_in_state(
        &self,
        request: Request<ChecksInStateRequest>,
    ) -> Result<Response<ChecksReply>, Status> {
        let ChecksInStateRequest {
            state: status,
            node_meta,
            near,
        } = request.get_ref();
        let status = CheckStatus::parse(status);
        // The index is that of the table, as in Consul.
        let topics = [status.topic(), Topic::Nodes];
        let topics = if node_meta.is_empty() {
            topics.get(..1)
        } else {
            topics.get(..)
        };
        let found = self.read(&request, topics.unwrap_or_default(), |state| {
            sorted(state, near, state.checks_in_state(&status, node_meta))
        });
        Ok(found.await?.map(|checks| reply(&request, &checks)))
    }
}
