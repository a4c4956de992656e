//! Implements the gRPC services of a gateway that fronts Consul.

use std::collections::HashMap;
use std::sync::Arc;

use causeway_api::documents::catalog::{
    Check, Node, NodeInventory, NodeServices, QueryResult, ServiceHealth, ServiceNode,
};
use causeway_api::documents::kv::Entry;
use causeway_api::documents::operator::{RaftConfiguration, RaftServer};
use causeway_proto::catalog::catalog_server::Catalog;
use causeway_proto::catalog::{self, StringList};
use causeway_proto::health::health_server::Health;
use causeway_proto::health::{self, ChecksReply};
use causeway_proto::kv::kv_server::Kv;
use causeway_proto::meta::Meta;
use causeway_proto::query::queries_server::Queries;
use causeway_proto::rejection::Reason;
use causeway_proto::status::status_server::Status as StatusMethods;
use causeway_proto::view::views_server::Views;
use causeway_proto::view::{SubscribeRequest, ViewEvent};
use causeway_proto::{journal, kv, query, status};
use causeway_util::percent::encode as escape;
use futures::future::{Ready, ready};
use futures::stream::BoxStream;
use serde::de::DeserializeOwned;
use tonic::{Request, Response, Status};

use super::client::ConsulResponse;
use super::health::matches_query;
use super::read::Read;
use super::watch::Watches;
use super::{refused, view};

/// Implements the generated service traits.
#[derive(Clone)]
pub(super) struct Service(pub(super) Arc<Watches>);

type Reply<T> = Result<Response<T>, Status>;

/// Implements generated traits by the method of [`Call`] that each line names.
macro_rules! implement {
    ($($service:ident { $($method:ident($request:ty) -> $reply:ty = $answer:ident;)* })*) => {$(
        #[tonic::async_trait]
        impl $service for Service {$(
            async fn $method(&self, request: Request<$request>) -> Reply<$reply> {
                let call = Call {
                    watches: &self.0,
                    meta: Meta::read(request.metadata().as_ref()),
                };
                call.$answer(request.get_ref()).await
            }
        )*}
    )*};
}

implement! {
    Catalog {
        list_nodes(catalog::ListNodesRequest) -> catalog::NodesReply = list_nodes;
        list_services(catalog::ListServicesRequest) -> catalog::ServicesReply = list_services;
        service_nodes(catalog::ServiceNodesRequest) -> catalog::ServiceNodesReply = service_nodes;
        node_services(catalog::NodeServicesRequest) -> catalog::NodeServicesReply = node_services;
        inventory(catalog::InventoryRequest) -> catalog::InventoryReply = inventory;
        datacenters(catalog::DatacentersRequest) -> catalog::DatacentersReply = datacenters;
        register(catalog::RegisterRequest) -> catalog::WriteReply = refuse;
        deregister(catalog::DeregisterRequest) -> catalog::WriteReply = refuse;
        changes(journal::ChangesRequest) -> journal::ChangesReply = refuse;
        summary(catalog::SummaryRequest) -> catalog::SummaryReply = refuse;
    }
    Health {
        service_health(health::ServiceHealthRequest) -> health::ServiceHealthReply = service_health;
        node_checks(health::NodeChecksRequest) -> ChecksReply = node_checks;
        service_checks(health::ServiceChecksRequest) -> ChecksReply = service_checks;
        checks_in_state(health::ChecksInStateRequest) -> ChecksReply = checks_in_state;
    }
    Kv {
        get(kv::GetRequest) -> kv::GetReply = get_key;
        list(kv::ListRequest) -> kv::ListReply = list_entries;
        keys(kv::KeysRequest) -> kv::KeysReply = list_keys;
        apply(kv::ApplyRequest) -> kv::ApplyReply = refuse;
    }
    Queries {
        execute(query::ExecuteRequest) -> query::ExecuteReply = execute;
        execute_remote(query::ExecuteRemoteRequest) -> query::ExecuteReply = execute_remote;
        apply(query::ApplyRequest) -> query::ApplyReply = refuse;
        get(query::GetRequest) -> query::QueriesReply = refuse;
        list(query::ListRequest) -> query::QueriesReply = refuse;
        explain(query::ExecuteRequest) -> query::ExplainReply = refuse;
    }
    StatusMethods {
        leader(status::LeaderRequest) -> status::LeaderReply = leader;
        peers(status::PeersRequest) -> status::PeersReply = peers;
        raft_configuration(status::RaftConfigurationRequest) -> status::RaftConfigurationReply = raft;
        exports(status::ExportsRequest) -> status::ExportsReply = refuse;
        files(status::FilesRequest) -> status::FilesReply = refuse;
        replication(status::ReplicationRequest) -> status::ReplicationReply = replication;
        stats(status::StatsRequest) -> status::StatsReply = stats;
    }
}

#[tonic::async_trait]
impl Views for Service {
    type SubscribeStream = BoxStream<'static, Result<ViewEvent, Status>>;

    async fn subscribe(&self, request: Request<SubscribeRequest>) -> Reply<Self::SubscribeStream> {
        let from = Meta::read(request.metadata().as_ref()).from;
        view::follow(Arc::clone(&self.0), request.get_ref(), from).await
    }
}

fn all<T, U: From<T>>(list: Vec<T>) -> Vec<U> {
    list.into_iter().map(U::from).collect()
}

/// One call that is being answered.
struct Call<'a> {
    watches: &'a Arc<Watches>,
    meta: Meta,
}

impl Call<'_> {
    fn datacenter(&self) -> String {
        self.watches.consul.datacenter.clone()
    }

    async fn document<T: DeserializeOwned + Default>(
        &self,
        read: Read,
    ) -> Result<ConsulResponse<T>, Status> {
        let found = self.watches.answer(read, &self.meta).await?;
        found.decode(|body| self.watches.consul.parse(body))
    }

    /// Reads a document, and converts it to the reply.
    async fn reply<T: DeserializeOwned + Default, U>(
        &self,
        read: Read,
        reply: impl FnOnce(T) -> U,
    ) -> Reply<U> {
        Ok(self.document(read).await?.response(reply))
    }

    fn refuse<T, U>(&self, _: &T) -> Ready<Reply<U>> {
        ready(Err(refused(&self.datacenter())))
    }

    async fn list_nodes(&self, params: &catalog::ListNodesRequest) -> Reply<catalog::NodesReply> {
        let read = Read::catalog("/v1/catalog/nodes").on_nodes(&params.near, &params.node_meta);
        let reply = |nodes: Vec<Node>| catalog::NodesReply { nodes: all(nodes) };
        self.reply(read, reply).await
    }

    async fn list_services(
        &self,
        params: &catalog::ListServicesRequest,
    ) -> Reply<catalog::ServicesReply> {
        let read = Read::catalog("/v1/catalog/services").on_nodes("", &params.node_meta);
        let sorted = |(name, tags): (String, Option<Vec<String>>)| {
            let mut values = tags.unwrap_or_default();
            values.sort();
            (name, StringList { values })
        };
        let reply = |services: HashMap<_, _>| catalog::ServicesReply {
            services: services.into_iter().map(sorted).collect(),
        };
        self.reply(read, reply).await
    }

    async fn service_nodes(
        &self,
        params: &catalog::ServiceNodesRequest,
    ) -> Reply<catalog::ServiceNodesReply> {
        let read = Read::service("/v1/catalog/service/", &params.service);
        let read = read
            .tagged(&params.tags)
            .on_nodes(&params.near, &params.node_meta);
        let reply = |rows: Vec<ServiceNode>| catalog::ServiceNodesReply {
            instances: all(rows),
        };
        self.reply(read, reply).await
    }

    async fn node_services(
        &self,
        params: &catalog::NodeServicesRequest,
    ) -> Reply<catalog::NodeServicesReply> {
        let reply = |found: NodeServices| catalog::NodeServicesReply {
            node: found.node.map(Into::into),
            services: found.services.into_values().map(Into::into).collect(),
        };
        self.reply(Read::node("/v1/catalog/node/", &params.node), reply)
            .await
    }

    async fn inventory(
        &self,
        params: &catalog::InventoryRequest,
    ) -> Reply<catalog::InventoryReply> {
        let reply = |nodes: Vec<NodeInventory>| catalog::InventoryReply {
            is_by_address: false,
            nodes: all(nodes),
            counts: None,
        };
        if params.node.is_empty() {
            return self
                .reply(Read::catalog("/v1/internal/ui/nodes"), reply)
                .await;
        }
        let read = Read::node("/v1/internal/ui/node/", &params.node);
        self.reply(read, |node: Option<_>| reply(node.into_iter().collect()))
            .await
    }

    fn datacenters(
        &self,
        _: &catalog::DatacentersRequest,
    ) -> Ready<Reply<catalog::DatacentersReply>> {
        let datacenters = vec![self.datacenter()];
        ready(Ok(Response::new(catalog::DatacentersReply { datacenters })))
    }

    async fn service_health(
        &self,
        params: &health::ServiceHealthRequest,
    ) -> Reply<health::ServiceHealthReply> {
        let read = Read::service("/v1/health/service/", &params.service);
        let read = read
            .tagged(&params.tags)
            .on_nodes(&params.near, &params.node_meta);
        let found: ConsulResponse<Vec<ServiceHealth>> = self.document(read).await?;
        Ok(found.response(|found| health::ServiceHealthReply {
            instances: all(found),
        }))
    }

    async fn checks(&self, read: Read) -> Reply<ChecksReply> {
        let reply = |found: Vec<Check>| ChecksReply { checks: all(found) };
        self.reply(read, reply).await
    }

    async fn node_checks(&self, params: &health::NodeChecksRequest) -> Reply<ChecksReply> {
        self.checks(Read::node("/v1/health/node/", &params.node))
            .await
    }

    async fn service_checks(&self, params: &health::ServiceChecksRequest) -> Reply<ChecksReply> {
        let read = Read::service("/v1/health/checks/", &params.service);
        self.checks(read.on_nodes(&params.near, &params.node_meta))
            .await
    }

    async fn checks_in_state(&self, params: &health::ChecksInStateRequest) -> Reply<ChecksReply> {
        let read = Read::catalog(&format!(
            "/v1/health/state/{}",
            escape(&params.state, false)
        ));
        self.checks(read.on_nodes(&params.near, &params.node_meta))
            .await
    }

    async fn entries(&self, read: Read) -> Result<ConsulResponse<Vec<kv::Entry>>, Status> {
        let damaged =
            |e| Reason::Internal.status(format!("a key's value is not as Consul encodes it: {e}"));
        let found: ConsulResponse<Vec<Entry>> = self.document(read).await?;
        found.decode(|list| {
            list.into_iter()
                .map(|entry| entry.try_into().map_err(damaged))
                .collect()
        })
    }

    async fn get_key(&self, params: &kv::GetRequest) -> Reply<kv::GetReply> {
        let found = self.entries(Read::keys(&params.key)).await?;
        Ok(found.response(|mut found| kv::GetReply { entry: found.pop() }))
    }

    async fn list_entries(&self, params: &kv::ListRequest) -> Reply<kv::ListReply> {
        let read = Read::keys(&params.prefix).with("recurse", "");
        Ok(self
            .entries(read)
            .await?
            .response(|entries| kv::ListReply { entries }))
    }

    async fn list_keys(&self, params: &kv::KeysRequest) -> Reply<kv::KeysReply> {
        let read = Read::keys(&params.prefix)
            .with("keys", "")
            .with_nonempty("separator", &params.separator);
        self.reply(read, |keys| kv::KeysReply { keys }).await
    }

    async fn execute(&self, params: &query::ExecuteRequest) -> Reply<query::ExecuteReply> {
        let name = escape(&params.id_or_name, false);
        let mut read = Read::immediate(&format!("/v1/query/{name}/execute"));
        if params.limit > 0 {
            read = read.with("limit", &params.limit.to_string());
        }
        // Special values such as `_agent` refer to the client's agent, not to this one.
        if !params.near.starts_with('_') {
            read = read.with_nonempty("near", &params.near);
        }
        let found: ConsulResponse<Option<QueryResult>> = self.document(read).await?;
        let found = found
            .decode(|found| found.ok_or_else(|| Reason::NotFound.status("Query not found")))?;
        Ok(found.response(|found| query::ExecuteReply {
            query: None,
            service: found.service,
            instances: all(found.nodes),
            dns_ttl: found.dns.ttl,
            datacenter: found.datacenter,
            failovers: found.failovers,
            unreachable: false,
            is_steered: false,
        }))
    }

    async fn execute_remote(
        &self,
        params: &query::ExecuteRemoteRequest,
    ) -> Reply<query::ExecuteReply> {
        let query = params.query.clone().unwrap_or_default();
        let wanted = query.service.unwrap_or_default();
        let limit = usize::try_from(params.limit)
            .ok()
            .filter(|limit| *limit > 0)
            .unwrap_or(usize::MAX);
        let reply = |found: Vec<ServiceHealth>| query::ExecuteReply {
            instances: found
                .into_iter()
                .map(catalog::ServiceHealth::from)
                .filter(|instance| matches_query(instance, &wanted))
                .take(limit)
                .collect(),
            service: wanted.service.clone(),
            dns_ttl: query.dns_ttl,
            datacenter: self.datacenter(),
            ..query::ExecuteReply::default()
        };
        self.reply(Read::service("/v1/health/service/", &wanted.service), reply)
            .await
    }

    async fn leader(&self, _: &status::LeaderRequest) -> Reply<status::LeaderReply> {
        let read = Read::immediate("/v1/status/leader");
        self.reply(read, |address| status::LeaderReply { address })
            .await
    }

    async fn peers(&self, _: &status::PeersRequest) -> Reply<status::PeersReply> {
        let reply = |addresses| status::PeersReply { addresses };
        self.reply(Read::immediate("/v1/status/peers"), reply).await
    }

    async fn raft(
        &self,
        _: &status::RaftConfigurationRequest,
    ) -> Reply<status::RaftConfigurationReply> {
        let server = |s: RaftServer| status::RaftServer {
            id: s.id,
            node: s.node,
            address: s.address,
            leader: s.leader,
            voter: s.voter,
            last_index: 0,
        };
        let reply = |found: RaftConfiguration| status::RaftConfigurationReply {
            servers: found.servers.into_iter().map(server).collect(),
            index: found.index,
            ..status::RaftConfigurationReply::default()
        };
        self.reply(Read::immediate("/v1/operator/raft/configuration"), reply)
            .await
    }

    fn replication(
        &self,
        _: &status::ReplicationRequest,
    ) -> Ready<Reply<status::ReplicationReply>> {
        ready(Ok(Response::new(status::ReplicationReply {
            datacenter: self.datacenter(),
            copies: Vec::new(),
        })))
    }

    #[allow(clippy::unused_self, reason = "every answer is a method")]
    fn stats(&self, _: &status::StatsRequest) -> Ready<Reply<status::StatsReply>> {
        ready(Ok(Response::new(status::StatsReply::default())))
    }
}
