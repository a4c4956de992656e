//! Service `Catalog`.

use causeway_proto::catalog::catalog_server::Catalog;
use causeway_proto::catalog::{
    DatacentersReply, DatacentersRequest, DeregisterRequest, InventoryReply, InventoryRequest,
    ListNodesRequest, ListServicesRequest, Node, NodeServicesReply, NodeServicesRequest,
    NodesReply, RegisterRequest, Service as Instance, ServiceNodesReply, ServiceNodesRequest,
    ServicesReply, SummaryReply, SummaryRequest, WriteReply,
};
use causeway_proto::command::command::Command;
use causeway_proto::consul::MIRROR_META;
use causeway_proto::journal::{Authors, ChangesReply, ChangesRequest};
use causeway_proto::rejection::Reason;
use tonic::{Request, Response, Status};

use super::moving::Consul;
use super::selection::selected;
use super::{Handlers, Log, Service, call_id};
use crate::store::{KeyedWrite, Topic};

/// Longest name or ID of a node, service or check, bytes.
const MAX_NAME_BYTES: usize = 512;

fn check_length(what: &str, name: &str) -> Result<(), Status> {
    if name.len() <= MAX_NAME_BYTES {
        return Ok(());
    }
    Err(Reason::Refused.status(format!(
        "{what} is {} bytes long; {MAX_NAME_BYTES} are allowed",
        name.len()
    )))
}

pub(super) fn check_node_id(id: &str) -> Result<(), Status> {
    match id.len() {
        0 | 36 => Ok(()),
        _ => Err(Reason::Refused.status("Bad node ID: uuid string is wrong length")),
    }
}

/// Consul's validation of a registration, in the same order.
fn check(request: &RegisterRequest) -> Result<(), Status> {
    let node = request.node.as_ref().filter(|node| !node.name.is_empty());
    let Some(node) = node else {
        return Err(Reason::Refused.status("Must provide node"));
    };
    if node.address.is_empty() && !request.skip_node_update {
        return Err(Reason::Refused.status("Must provide address if SkipNodeUpdate is not set"));
    }
    check_node_id(&node.id)?;
    check_length("node name", &node.name)?;
    if let Some(service) = &request.service {
        if service.name.is_empty() {
            return Err(Reason::Refused.status("Must provide service name with ID"));
        }
        check_length("service name", &service.name)?;
        check_length("service ID", &service.id)?;
    }
    request
        .checks
        .iter()
        .try_for_each(|check| check_length("check ID", &check.id))
}

impl<L: Log> Handlers<L> {
    /// Registers a node, and the given service and checks on it.
    pub(crate) async fn register(
        &self,
        call: Option<KeyedWrite>,
        request: RegisterRequest,
    ) -> Result<WriteReply, Status> {
        check(&request)?;
        if self.is_node_in_consul(request.node.as_ref().map_or("", |node| &node.name)) {
            let mut request = request.clone();
            // A client may write back the metadata that it has read here.
            request
                .node
                .get_or_insert_default()
                .meta
                .remove(MIRROR_META);
            let write = |consul: Consul| async move { consul.register(&request).await };
            if Box::pin(self.write_to_consul(call, write)).await?.is_some() {
                return Ok(WriteReply::default());
            }
        }
        let outcome = self.write(call, Command::Register(request)).await?;
        Ok(WriteReply {
            index: outcome.index,
        })
    }
}

#[tonic::async_trait]
impl<L: Log> Catalog for Service<L> {
    async fn register(
        &self,
        request: Request<RegisterRequest>,
    ) -> Result<Response<WriteReply>, Status> {
        let call = call_id(&request);
        Ok(Response::new(
            Handlers::register(self, call, request.into_inner()).await?,
        ))
    }

    async fn deregister(
        &self,
        request: Request<DeregisterRequest>,
    ) -> Result<Response<WriteReply>, Status> {
        let call = call_id(&request);
        let request = request.into_inner();
        if request.node.is_empty() {
            return Err(Reason::Refused.status("Must provide node"));
        }
        if self.is_node_in_consul(&request.node) {
            let request = &request;
            let write = |consul: Consul| async move { consul.deregister(request).await };
            if Box::pin(self.write_to_consul(call, write)).await?.is_some() {
                return Ok(Response::new(WriteReply::default()));
            }
        }
        let outcome = self.write(call, Command::Deregister(request)).await?;
        Ok(Response::new(WriteReply {
            index: outcome.index,
        }))
    }

    async fn list_nodes(
        &self,
        request: Request<ListNodesRequest>,
    ) -> Result<Response<NodesReply>, Status> {
        let ListNodesRequest {
            node_meta: meta,
            near,
        } = request.get_ref();
        let found = self.read(&request, &[Topic::Nodes], |state| {
            let (mut nodes, index) = state.nodes(meta);
            state.sort_by_distance(near, &mut nodes, |node| &node.name);
            (nodes, index)
        });
        Ok(found.await?.map(|nodes| NodesReply {
            nodes: selected(&request, &nodes),
        }))
    }

    async fn list_services(
        &self,
        request: Request<ListServicesRequest>,
    ) -> Result<Response<ServicesReply>, Status> {
        let meta = &request.get_ref().node_meta;
        let topics = [Topic::Services, Topic::Nodes];
        // Without a filter no data of nodes is read.
        let topics = if meta.is_empty() {
            topics.get(..1)
        } else {
            topics.get(..)
        };
        self.read(&request, topics.unwrap_or_default(), |state| {
            let (services, index) = state.services(meta);
            (ServicesReply { services }, index)
        })
        .await
    }

    async fn service_nodes(
        &self,
        request: Request<ServiceNodesRequest>,
    ) -> Result<Response<ServiceNodesReply>, Status> {
        let ServiceNodesRequest {
            service,
            tags,
            node_meta,
            near,
        } = request.get_ref();
        if service.is_empty() {
            return Err(Reason::Invalid.status("Missing service name"));
        }
        self.read_part(&request, &[Topic::service(service)], |state| {
            let (mut instances, index) = state.service_nodes(service, tags, node_meta);
            state.sort_by_distance(near, &mut instances, |i| {
                i.node.as_ref().map_or("", |node| &node.name)
            });
            (ServiceNodesReply { instances }, index)
        })
        .await
    }

    async fn node_services(
        &self,
        request: Request<NodeServicesRequest>,
    ) -> Result<Response<NodeServicesReply>, Status> {
        let name = &request.get_ref().node;
        if name.is_empty() {
            return Err(Reason::Invalid.status("Missing node name"));
        }
        // The index is that of the tables, as in Consul.
        let tables = [Topic::Nodes, Topic::Services];
        let topics = self.store.state().node_topics(name, &tables);
        self.read_part(&request, &topics, |state| {
            let (row, index) = state.node_services(name);
            let reply = row.map_or_else(NodeServicesReply::default, |row| NodeServicesReply {
                node: Some(Node::clone(row.node())),
                services: row
                    .services()
                    .map(|service| Instance::clone(service))
                    .collect(),
            });
            (reply, index)
        })
        .await
    }

    async fn inventory(
        &self,
        request: Request<InventoryRequest>,
    ) -> Result<Response<InventoryReply>, Status> {
        let query = request.get_ref();
        let address = match query.address.as_str() {
            "" => None,
            text => Some(
                text.parse()
                    .map_err(|_| Reason::Invalid.status("Invalid IP address"))?,
            ),
        };
        let topics = [Topic::Nodes, Topic::Services, Topic::Checks];
        self.read(&request, &topics, |state| {
            let mut reply = InventoryReply::default();
            if let Some(ip) = address {
                reply.nodes = state.holders(ip);
                reply.is_by_address = true;
                return (reply, state.inventory_index());
            }
            if query.counts && query.node.is_empty() {
                let (counts, index) = state.service_counts(query.brief);
                reply.counts = Some(counts);
                return (reply, index);
            }
            let (rows, index) = state.inventory(&query.node);
            reply.nodes = rows.iter().map(|row| row.to_inventory()).collect();
            (reply, index)
        })
        .await
    }

    async fn changes(
        &self,
        request: Request<ChangesRequest>,
    ) -> Result<Response<ChangesReply>, Status> {
        let ChangesRequest {
            kinds,
            limit,
            after,
            service,
        } = request.get_ref();
        let limit = usize::try_from(*limit).unwrap_or(usize::MAX);
        self.read(&request, &[Topic::Journal], |state| {
            let (mut changes, complete_after, index) = state.changes(kinds, *after, limit);
            changes.retain(|change| service.is_empty() || change.may_affect(service));
            (
                ChangesReply {
                    changes,
                    complete_after,
                    authors: Authors::Shown.into(),
                },
                index,
            )
        })
        .await
    }

    async fn summary(
        &self,
        request: Request<SummaryRequest>,
    ) -> Result<Response<SummaryReply>, Status> {
        let mut exports = self.exports.watch();
        loop {
            // Gateways publish the summary to every datacenter; if denied, they omit the servers'
            // names as well.
            if !exports.borrow_and_update().shows_catalog() {
                let text =
                    "the catalog is not exported to every datacenter: nothing is told of its size";
                return Err(Reason::Denied.status(text));
            }
            let read = self.read(&request, &[Topic::Services, Topic::Checks], |state| {
                let summary = state.summary();
                (summary, summary.index)
            });
            tokio::select! {
                reply = read => return reply,
                Ok(()) = exports.changed() => {}
            }
        }
    }

    async fn datacenters(
        &self,
        _: Request<DatacentersRequest>,
    ) -> Result<Response<DatacentersReply>, Status> {
        let unknown = || {
            Reason::Unreachable.status(
                "the other datacenters are not known: no gateway of this datacenter responds",
            )
        };
        Ok(Response::new(DatacentersReply {
            datacenters: self.log.datacenters().await.ok_or_else(unknown)?,
        }))
    }
}
